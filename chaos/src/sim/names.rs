//! Simulated guests that have names, and are therefore subject to guest fencing. They reconnect after their client
//! restarts, and a guest that has lost its disk in the meantime must not be served.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_meta::state::State;
use cairn_proto::ids::{ClusterIncarnation, Generation, VolumeId};
use cairn_proto::limits::LOST_GUESTS_MAX;
use cairn_testkit::rng::Rng;

use super::actors::Input;
use super::actors::client::ClientRequest;
use super::faulting::Strike;
use super::process::Process;
use super::world::{Event, SessionPhase, World};
use crate::checker::history::Violation;

/// Time for which the client of a superseded guest is down when it is restarted.
const RESTART_PAUSE: Duration = Duration::from_millis(50);
/// A guest reconnects only if it began within this many of the latest sessions. The metadata remembers only a limited
/// number of guests that lost a disk, and so could not fence an older one.
const RECENT_SESSIONS: usize = LOST_GUESTS_MAX / 4;

/// Identity of the named guest behind a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Named {
    /// The volume that the guest uses.
    pub volume: VolumeId,
    /// The index of the guest's first session, which serves as its name.
    pub first_session: usize,
    /// Whether the guest disconnects without a clean exit, and so may reconnect.
    pub comes_back: bool,
    /// If the guest is the target of a vhost-user migration: the session from which it was migrated.
    pub source: Option<usize>,
    /// Whether the guest may take the disk from a guest that is still alive, as if an operator had forced that.
    /// Otherwise it must wait until the other guest is dead (rule D10).
    pub is_forced: bool,
}

pub(super) struct Names {
    rng: Rng,
    /// The guest of each session, by the session's index.
    pub(super) guests: Vec<Named>,
    /// For each volume, the session that was served under each generation.
    served: BTreeMap<VolumeId, BTreeMap<Generation, usize>>,
    /// The incarnation of the metadata in which each guest was last served, and the session of that time.
    last_served: BTreeMap<usize, (ClusterIncarnation, usize)>,
}

impl Names {
    pub(super) fn new(seed: u64) -> Names {
        Names {
            rng: Rng::stream(seed, "returns"),
            guests: Vec::new(),
            served: BTreeMap::new(),
            last_served: BTreeMap::new(),
        }
    }

    /// Returns the number of vhost-user migrations whose target was served.
    pub(super) fn served_targets(&self) -> u64 {
        let served = self.served.values().flat_map(BTreeMap::values);
        let sources: BTreeSet<usize> = served.filter_map(|session| self.guests[*session].source).collect();
        sources.len() as u64
    }

    fn draw_guest(&mut self, volume: VolumeId, source: Option<usize>) {
        self.guests.push(Named {
            volume,
            first_session: self.guests.len(),
            comes_back: self.rng.permille(800),
            source,
            is_forced: true,
        });
    }

    /// Finds a migration target that was served although another session had used the disk since the target's source.
    /// That is a violation, because the migrated VM's memory does not reflect that session's writes. Returns the target
    /// and that session. `served` lists the sessions in the order of their grants.
    fn outdated_target(&self, served: &[usize]) -> Option<(usize, usize)> {
        let name = |session: usize| self.guests[session].first_session;
        served.windows(2).enumerate().find_map(|(at, pair)| {
            let before = pair[0];
            let target = pair[1];
            let source = self.guests[target].source.filter(|_| name(before) != name(target))?;
            let is_source = |session: &usize| name(*session) == name(source) && *session <= source;
            (!is_source(&before) && served[..at].iter().any(is_source)).then_some((target, before))
        })
    }
}

impl World {
    /// Assigns a guest to the new session `index`, and tells the client its name. Creates a new guest, unless the
    /// caller has already added one that reconnects or is a migration target.
    pub(super) fn name_guest(&mut self, index: usize) -> Result<(), Violation> {
        if !self.options.names {
            return Ok(());
        }
        if self.names.guests.len() == index {
            self.names
                .draw_guest(self.volumes[self.sessions[index].volume].created.id, None);
        }
        self.plug(index)?;
        let session = &self.sessions[index];
        let request = ClientRequest::Name(session.handle, self.names.guests[index]);
        self.deliver(Process::Client(session.client), Input::Guest(request))
    }

    /// Begins to migrate the guest of session `source`. Its target is the next session that is opened.
    pub(super) fn name_target(&mut self, source: usize) -> Result<(), Violation> {
        // Only vhost-user guests are migrated here. `migrate_device` migrates block devices.
        if !self.options.vhost || self.devices.is_device(self.names.guests[source].first_session) {
            return Ok(());
        }
        self.names.draw_guest(self.names.guests[source].volume, Some(source));
        let session = &self.sessions[source];
        self.deliver(
            Process::Client(session.client),
            Input::Guest(ClientRequest::Migrate(session.handle)),
        )
    }

    /// Picks a recent guest, and reconnects it if it has no session. If a newer guest has taken its disk, sometimes
    /// restarts its client instead, to test that the guest stays fenced.
    pub(super) fn bring_guest_back(&mut self) -> Result<(), Violation> {
        let names = &mut self.names;
        if names.guests.is_empty() {
            return Ok(());
        }
        let guest = *names
            .rng
            .pick(&names.guests[names.guests.len().saturating_sub(RECENT_SESSIONS)..]);
        let of_guest = || {
            self.sessions
                .iter()
                .zip(&names.guests)
                .filter(|(_, other)| **other == guest)
        };
        let is_away = of_guest().all(|(session, _)| session.phase == SessionPhase::Over);
        let first = &self.sessions[guest.first_session];
        let client = first.client;
        let volume = first.volume;
        let last_served = names
            .served
            .get(&guest.volume)
            .and_then(|served| served.values().next_back());
        let is_zombie = last_served.is_some_and(|last| names.guests[*last].first_session > guest.first_session);
        if !guest.comes_back || guest.first_session + RECENT_SESSIONS < names.guests.len() {
            return Ok(());
        }
        if is_zombie && names.rng.permille(150) {
            let process = Process::Client(client);
            self.kill(process, false);
            self.schedule
                .at(self.now() + RESTART_PAUSE, Event::Nemesis(Strike::Restart(process)));
        } else if is_away && self.free_clients(volume).contains(&client) {
            self.names.guests.push(guest);
            self.open(client, volume)?;
        }
        Ok(())
    }

    /// Counts the first operation after a recovery of the metadata, of each guest that was also served before it.
    fn count_service_after_recovery(&mut self, session: usize) {
        let state = self.newest_state().filter(|state| !state.is_recovering());
        let (Some(guest), Some(incarnation)) = (self.names.guests.get(session), state.map(State::incarnation)) else {
            return;
        };
        let before = self
            .names
            .last_served
            .insert(guest.first_session, (incarnation, session));
        if let Some((_, former_session)) = before.filter(|(former, _)| *former < incarnation) {
            let name = match session == former_session {
                true => "named-guest-stays-through-recovery",
                false => "named-guest-reconnects-across-recovery",
            };
            *self.faulting.counts.entry(name).or_default() += 1;
        }
    }

    /// Records that `session` was served under `generation`, and checks that no other guest was served between two
    /// grants of one guest.
    pub(super) fn check_guest(&mut self, session: usize, generation: Generation) -> Result<(), Violation> {
        self.count_service_after_recovery(session);
        let Some(guest) = self
            .names
            .guests
            .get(session)
            .filter(|_| generation != Generation::NONE)
        else {
            return Ok(());
        };
        let served = self.names.served.entry(guest.volume).or_default();
        if served.insert(generation, session).is_some() {
            return Ok(());
        }
        let served: Vec<usize> = served.values().copied().collect();
        if let Some((target, between)) = self.names.outdated_target(&served) {
            let words = format!("session {between} was served between the source of session {target} and that session");
            return Err(self.broken("a migrated guest finds the disk as it has left it", words));
        }
        let mut order: Vec<usize> = served.iter().map(|it| self.names.guests[*it].first_session).collect();
        order.dedup();
        if (1..order.len()).all(|at| !order[..at].contains(&order[at])) {
            return Ok(());
        }
        let words = format!("volume {} has served guests {order:?} in this order", guest.volume);
        Err(self.broken("a guest that has lost its disk never gets it back", words))
    }

    /// Whether another guest has opened the session's volume.
    pub(super) fn has_rival(&self, session: usize) -> bool {
        let guests = &self.names.guests;
        guests
            .iter()
            .any(|other| other.volume == guests[session].volume && *other != guests[session])
    }
}
