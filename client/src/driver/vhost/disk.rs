//! How a vhost-user guest gets its volume, and how it gives the volume up.

use cairn_proto::ids::{GuestName, RingPosition};
use cairn_proto::time::Time;

use super::{Connection, Over};
use crate::core::api::VolumeDescription;
use crate::driver::Core;
use crate::driver::access::volume_of;
use crate::driver::limits::{DESCRIBE_DEADLINE, DESCRIBE_PAUSE, HANDOVER_DEADLINE};
use crate::driver::meta::{Job, OpenError};
use crate::driver::thread::{Asker, Driver, Origin};
use crate::driver::volumes::{User, disk_id};
use crate::fencing::api::{GuestEvent, SessionId};
use crate::vhost;
use crate::volume::api::VolumeOp;

/// The volume of a connection.
pub(super) enum Disk {
    /// Nothing needs it yet.
    Closed,
    /// Meta is asked; again at this time, if the last question got no answer.
    Opening(Option<Time>),
    /// The connection has come from another thread, to open this volume here.
    Arrived(Box<VolumeDescription>),
    Open(Box<VolumeDescription>),
    /// The running guest's volume is gone. All requests fail.
    Gone,
}

/// The guest's standing at the gate. A session outlasts pauses and resets, so these need no metadata server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Session {
    None,
    /// It begins when the volume is open, with the rings there.
    Wanted(Option<RingPosition>),
    /// The export's own first read runs.
    Claiming(SessionId),
    Serving(SessionId),
    /// It has ended for a migration. The hypervisor waits for meta's note, at most until then.
    HandingOver(SessionId, Time),
}

impl Connection {
    /// Whether this guest may have the volume. A running guest keeps its volume after a rename. But the hypervisor can
    /// forge the id in the marks, so meta must know its process as that volume's guest. An ID proves nothing: other
    /// volumes may have guests with the same one.
    fn may_have(&self, volume: &VolumeDescription) -> bool {
        let is_guest = |name| self.guest.process.is_some() && volume.guest.as_ref().is_some_and(|it| it.name == name);
        let is_entitled = match self.opened {
            Some(opened) => opened == disk_id(volume),
            None => volume.name == self.disk_name || is_guest(self.guest.name),
        };
        is_entitled && self.device.volume().is_none_or(|id| id == volume.id)
    }

    fn allowed(&self, volume: VolumeDescription) -> Result<VolumeDescription, OpenError> {
        match self.may_have(&volume) {
            true => Ok(volume),
            false => Err(OpenError::NotFound(self.disk_name.clone())),
        }
    }

    fn is_snapshot(&self) -> bool {
        volume_of(&self.disk_name) != self.disk_name
    }

    /// Ends the wait for meta's note of the handover.
    fn end_handover(&mut self) {
        self.session = Session::None;
        self.device.handed_over();
    }
}

impl<C: Core> Driver<C> {
    pub(super) fn open_disk(&mut self, key: usize, connection: &mut Connection) {
        let (name, serial) = (connection.disk_name.clone(), connection.serial);
        let ticket = self.asks.insert(Asker::Vhost { key, serial });
        let job = match connection.device.volume().filter(|_| !connection.is_snapshot()) {
            Some(id) => Job::DescribeId { ticket, id },
            None => Job::Describe {
                ticket,
                name,
                deadline: DESCRIBE_DEADLINE,
            },
        };
        let again = self.ask(job).is_err().then(|| {
            self.asks.remove(ticket);
            self.now + DESCRIBE_PAUSE
        });
        connection.disk = Disk::Opening(again);
    }

    /// Whether the connection may have this volume. No other may have a key command run.
    pub(in crate::driver) fn vhost_may_open(&mut self, key: usize, serial: u64, volume: &VolumeDescription) -> bool {
        self.connection(key)
            .is_some_and(|connection| connection.serial == serial && connection.may_have(volume))
    }

    pub(in crate::driver) fn vhost_described(
        &mut self,
        key: usize,
        serial: u64,
        answer: Result<VolumeDescription, OpenError>,
    ) {
        let Some(mut connection) = self.take_connection(key, serial) else {
            return;
        };
        let answer = answer.and_then(|volume| connection.allowed(volume));
        let home = answer.as_ref().ok().and_then(|volume| self.peers.elsewhere(volume.id));
        match (answer, home) {
            (Ok(volume), Some(home)) => self.send_vhost(key, connection, home, volume),
            (answer, _) => match self.take_disk(key, &mut connection, answer) {
                Ok(()) => self.with_vhost(key, connection, false),
                Err(over) => self.end_vhost(key, connection, &over),
            },
        }
    }

    /// Opens the volume for which a connection has come to this thread, if it has.
    pub(super) fn open_arrived(&mut self, key: usize, connection: &mut Connection) -> Result<(), Over> {
        match &connection.disk {
            Disk::Arrived(volume) => {
                // Its marks may have come meanwhile.
                let answer = connection.allowed((**volume).clone());
                self.take_disk(key, connection, answer)
            }
            _ => Ok(()),
        }
    }

    /// Acts on the answer to the connection's question for its volume.
    fn take_disk(
        &mut self,
        key: usize,
        connection: &mut Connection,
        answer: Result<VolumeDescription, OpenError>,
    ) -> Result<(), Over> {
        let opened = answer.and_then(|volume| self.enter(User::Guest(key), &volume).map(|()| volume));
        // A hypervisor that waits for the size has not started its guest. It is better refused than kept waiting.
        let is_running = connection.session != Session::None;
        match opened {
            Ok(volume) => {
                connection.device.set_disk(vhost::Disk {
                    volume: volume.id,
                    bytes: volume.size.0,
                });
                (connection.opened, connection.disk) = (Some(disk_id(&volume)), Disk::Open(Box::new(volume)));
            }
            Err(error @ OpenError::NotFound(_)) if is_running && connection.device.wants_message() => {
                tracing::warn!(socket = connection.name, "the guest gets I/O errors: {error}");
                connection.disk = Disk::Gone;
            }
            Err(error)
                if matches!(error, OpenError::Unreachable(_)) || (is_running && connection.device.wants_message()) =>
            {
                if self.may_log() {
                    tracing::warn!(socket = connection.name, "the guest waits: {error}");
                }
                connection.disk = Disk::Opening(Some(self.now + DESCRIBE_PAUSE));
            }
            Err(error) => return Err(Over::Refused(error.to_string())),
        }
        if let Session::Wanted(rings) = connection.session {
            self.begin_session(key, connection, rings);
        }
        Ok(())
    }

    /// The rings have started there.
    pub(super) fn begin_session(&mut self, key: usize, connection: &mut Connection, rings: Option<RingPosition>) {
        match (connection.session, &connection.disk) {
            (Session::Claiming(_), _) => {}
            (Session::Serving(_), _) | (_, Disk::Gone) => connection.device.serve(),
            (_, Disk::Open(volume)) if self.volumes.handle_of_user(User::Guest(key)).is_some() => {
                let session = SessionId(self.peers.next_serial());
                if !connection.is_snapshot() {
                    // Meta can't tell a guest without a name from its own target.
                    let rings = rings.filter(|_| connection.guest.name != GuestName::NONE);
                    self.arrive(session, volume, connection.guest.clone(), connection.mode, rings);
                }
                self.claim_disk(key, connection, session);
            }
            (_, disk) => {
                let is_closed = matches!(disk, Disk::Closed);
                connection.session = Session::Wanted(rings);
                if is_closed {
                    self.open_disk(key, connection);
                }
            }
        }
    }

    /// A read has the gate claim the disk, before the guest's first request. So meta knows the name of each guest whose
    /// rings have moved, and a guest can be migrated without any I/O (D6).
    fn claim_disk(&mut self, key: usize, connection: &mut Connection, session: SessionId) {
        let volume = self.volumes.handle_of_user(User::Guest(key));
        let Some(volume) = volume.filter(|_| !self.settings.read_only && !connection.is_snapshot()) else {
            connection.session = Session::Serving(session);
            return connection.device.serve();
        };
        connection.session = Session::Claiming(session);
        let origin = Origin::Vhost {
            key,
            serial: connection.serial,
            token: None,
        };
        self.submit(volume, session, VolumeOp::Read { offset: 0, length: 1 }, false, origin);
    }

    /// The rings have stopped there for a migration. Leaving the volume releases it, so the target need not wait.
    pub(super) fn hand_over(&mut self, key: usize, connection: &mut Connection, rings: Option<RingPosition>) {
        let (Session::Serving(session), Some(volume)) = (connection.session, self.volumes.id_of_user(User::Guest(key)))
        else {
            return connection.device.handed_over();
        };
        let event = GuestEvent::Stopped {
            session,
            rings,
            is_handover: true,
        };
        self.tell_gate(volume, event);
        self.leave(User::Guest(key));
        connection.disk = Disk::Closed;
        connection.session = Session::HandingOver(session, self.now + HANDOVER_DEADLINE);
    }

    pub(in crate::driver) fn handed_over(&mut self, session: SessionId) {
        for key in self.vhost.connections.clone() {
            if let Some(connection) = self.connection(key)
                && matches!(connection.session, Session::HandingOver(own, _) if own == session)
            {
                connection.end_handover();
                self.resumed.insert(key);
            }
        }
    }

    /// Ends the session of a connection that is over. Only a guest that has stopped its rings says goodbye (D2). One
    /// whose rings are idle hands over, and so does a paused one when the export ends: a paused VM may be migrated, and
    /// the next export never sees its rings stop.
    pub(super) fn end_session(&mut self, key: usize, connection: &Connection, over: &Over) {
        let is_named = connection.guest.name != GuestName::NONE;
        let (rings, is_stopped) = connection.device.at_rest().unzip();
        let is_goodbye = matches!((over, is_stopped), (Over::Closed, Some(true)));
        let is_handover = is_named
            && matches!(
                (over, is_stopped),
                (Over::Closed, Some(false)) | (Over::Shutdown, Some(true))
            );
        let mut absent = connection.opened.map(|(volume, _)| (volume, connection.guest.name));
        if let Session::Claiming(session) | Session::Serving(session) = connection.session
            && let Some(volume) = self.volumes.id_of_user(User::Guest(key))
        {
            let event = match rings {
                Some(rings) if is_goodbye || is_handover => GuestEvent::Stopped {
                    session,
                    rings,
                    is_handover,
                },
                _ => GuestEvent::Left {
                    session,
                    said_goodbye: false,
                },
            };
            self.tell_gate(volume, event);
            absent.take_if(|_| is_goodbye);
        }
        // The end of a process is noticed anyway. The process may also use the volume over another socket.
        let absent = absent.filter(|_| connection.name != connection.disk_name);
        if let Some((volume, guest)) = connection.sitting.leave(absent) {
            self.guest_ended(volume, guest);
        }
        self.leave(User::Guest(key));
    }

    /// Does what is due for a connection, and follows its volume's size.
    pub(super) fn check_disk(&mut self, key: usize, connection: &mut Connection) {
        if matches!(connection.session, Session::HandingOver(_, until) if until <= self.now) {
            let socket = &connection.name;
            tracing::warn!(
                socket,
                "the metadata servers have not noted the handover: the target waits for them"
            );
            connection.end_handover();
        }
        if connection.removed_until.take_if(|until| *until <= self.now).is_some() {
            connection.device.drop_removed_memory();
        }
        match &connection.disk {
            Disk::Opening(Some(at)) if *at <= self.now => self.open_disk(key, connection),
            Disk::Open(volume) => {
                let handle = self.volumes.handle_of_user(User::Guest(key));
                if let Some(bytes) = handle.and_then(|handle| self.core.size(handle)) {
                    let volume = volume.id;
                    connection.device.set_disk(vhost::Disk { volume, bytes });
                }
            }
            _ => {}
        }
    }
}
