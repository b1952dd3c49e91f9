//! Reservations: which servers may restart now (rule U5).

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};

use super::codec::{self, record};
use super::events::{Event, EventKind};
use super::stop::Outage;
use super::upgrade::Who;
use super::{Outcome, Refusal, State};

/// A process whose restart needs a reservation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Server {
    /// A metadata server.
    Meta(u64),
    /// A storage node.
    Node(NodeId),
}

impl codec::Code for Server {
    fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Server::Meta(id) => (1_u8, id).encode(out),
            Server::Node(id) => (2_u8, id).encode(out),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match (reader.u8()?, reader.u64()?) {
            (1, id) => Ok(Server::Meta(id)),
            (2, id) => Ok(Server::Node(NodeId(id))),
            _ => Err(DecodeError::Invalid("server")),
        }
    }
}

record! {
    /// One caller may restart a server once.
    pub struct Reservation {
        /// The caller has drawn it.
        pub token: u64,
        /// Unix time in milliseconds.
        pub until_ms: u64,
    }
}

record! {
    /// Reserves the restart of all these servers, or of none. Nodes go into maintenance.
    #[derive(Default)]
    pub struct ReserveRestart {
        /// Those of one host.
        pub servers: BTreeSet<Server>,
        /// See [`Reservation::token`].
        pub token: u64,
        /// For how long at the most.
        pub duration_ms: u64,
        /// Lets volumes stop that have all their replicas.
        pub allow_pause: bool,
        /// Devices that the proposer does not hear. They count as stopped.
        pub silent: BTreeSet<DeviceId>,
    }
}

record! {
    /// Ends reservations.
    pub struct CancelRestart {
        /// Those of one host.
        pub servers: BTreeSet<Server>,
    }
}

pub(crate) fn must_wait<T>(words: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::new(Code::WouldStop, words))
}

impl State {
    pub(crate) fn who(&self, server: Server) -> Who<'_> {
        match server {
            Server::Meta(id) => Who::Meta(id),
            Server::Node(id) => Who::Node(id, self.nodes.get(&id).map_or("?", |node| &node.name)),
        }
    }

    /// Whether this very request was granted. Its answer may have been lost.
    pub(crate) fn has_granted(&self, wish: &ReserveRestart) -> bool {
        let is_own = |server| {
            self.upgrade
                .reserved
                .get(server)
                .is_some_and(|it| it.token == wish.token)
        };
        wish.servers.iter().all(is_own)
    }

    /// Refuses if there is a server whose reservation is in the way.
    pub(super) fn await_restart(&self, server: Option<Server>) -> Result<(), Refusal> {
        let Some(who) = server.map(|it| self.who(it)) else {
            return Ok(());
        };
        must_wait(format!(
            "{who} has not restarted yet (if it won't: `cairn upgrade wait {who} --cancel`)"
        ))
    }

    /// Checks that no reservation is in the way, and that all volumes go on without these servers.
    pub(crate) fn check_restart_of(
        &self,
        wish: &ReserveRestart,
        is_sound: impl Fn(GroupId, &DeviceId) -> bool,
    ) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        let (mut own, mut rivals) = (Vec::new(), wish.servers.clone());
        for server in &wish.servers {
            match *server {
                Server::Meta(_) => rivals.extend(self.members.keys().copied().map(Server::Meta)),
                Server::Node(id) => own.extend(self.devices_of(id).map(|(id, _)| *id)),
            }
        }
        let groups = own.iter().flat_map(|device| self.groups_on(device));
        let peers = groups.flat_map(|id| self.groups[id].named());
        rivals.extend(peers.map(|device| Server::Node(self.devices[device].node)));
        let is_taken = |server: &Server| {
            self.upgrade
                .reserved
                .get(server)
                .is_some_and(|it| it.token != wish.token)
        };
        self.await_restart(rivals.into_iter().find(is_taken))?;
        let is_whole = |volume: VolumeId| {
            self.groups_of(volume).all(|(index, group)| {
                let counts = |it: &&DeviceId| {
                    own.contains(it) || (is_sound(GroupId { volume, index }, it) && !self.is_in_maintenance(it))
                };
                group.in_sync.iter().filter(counts).count() >= usize::from(self.volumes[&volume].replicas)
            })
        };
        for id in Outage::new(self, own.iter().copied(), &is_sound).stopped {
            let why = match is_whole(id) {
                true if wish.allow_pause => continue,
                true => "it has too few replicas (see --allow-pause)",
                false => "another replica is down, in maintenance, or not known to be in sync yet",
            };
            return must_wait(format!("volume `{}` would pause: {why}", self.volumes[&id].name));
        }
        Ok(())
    }

    pub(super) fn reserve_restart(&mut self, time_ms: u64, command: &ReserveRestart) -> Result<Outcome, Refusal> {
        if self.has_granted(command) {
            return Ok(Outcome::Done);
        }
        self.check_restart_of(command, |_, device| !command.silent.contains(device))?;
        let (token, until_ms) = (command.token, time_ms.saturating_add(command.duration_ms));
        for &server in &command.servers {
            self.upgrade.reserved.insert(server, Reservation { token, until_ms });
            let message = format!(
                "{} may restart within {} s",
                self.who(server),
                command.duration_ms / 1000
            );
            let mut event = Event::new(time_ms, EventKind::RestartReserved, message);
            if let Server::Node(id) = server
                && let Some(node) = self.nodes.get_mut(&id)
            {
                node.maintenance_until_ms = node.maintenance_until_ms.max(Some(until_ms));
                event.node = Some(id);
            }
            self.note(event);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn cancel_restart(&mut self, time_ms: u64, command: &CancelRestart) -> Result<Outcome, Refusal> {
        for server in &command.servers {
            // An operator's own maintenance stays.
            if let (Some(reservation), Server::Node(id)) = (self.upgrade.reserved.remove(server), server)
                && self
                    .node(*id)
                    .is_ok_and(|it| it.maintenance_until_ms == Some(reservation.until_ms))
            {
                self.end_maintenance(time_ms, *id, "its restart was cancelled");
            }
        }
        Ok(Outcome::Done)
    }
}
