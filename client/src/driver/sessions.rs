//! The driver's part of "one disk, one guest": it names guests, and does what their [gates](crate::fencing) want.

use std::fmt::Display;

use cairn_proto::guests::Guest;
use cairn_proto::ids::{GuestName, RingPosition, VolumeId};

use super::Core;
use super::host::LocalGuest;
use super::limits::GUEST_ID_SHOWN_MAX;
use super::mailbox::{Command, UserId};
use super::meta::Job;
use super::thread::Driver;
use super::volumes::User;
use crate::core::api::{Event, VolumeDescription};
use crate::fencing::api::{Arrival, ClaimMode, GuestAction, GuestEvent, SessionId};

/// The guest that the volumes of the library belong to.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Program {
    /// A command: it has no name, and takes only volumes that are not in use.
    #[default]
    Command,
    /// Its name ends with the client, so it says goodbye however it leaves.
    Drawn(GuestName),
    /// It may restart under this name, so only `close` is a goodbye.
    Named(GuestName),
}

impl<C: Core> Driver<C> {
    /// Names a guest by its ID, or else by its process. `caller` describes one that has neither.
    pub(super) fn name_guest(&self, id: Option<&str>, process: Option<u32>, caller: impl Display) -> Guest {
        let seen = process.and_then(|process| Some((process, self.host.name_of(process)?)));
        let (name, process, words) = match (id, seen) {
            (Some(id), _) => {
                let shown: String = id.escape_debug().take(GUEST_ID_SHOWN_MAX).collect();
                (GuestName::of_id(id), None, format!("guest `{shown}`"))
            }
            (None, Some((process, (name, program)))) => (name, Some(process), format!("{program} (process {process})")),
            (None, None) => (GuestName::NONE, None, format!("a guest without a name ({caller})")),
        };
        Guest {
            name,
            process,
            words,
            ..Guest::default()
        }
    }

    /// Begins a session. The guest must not have sent a request before `volume` was read.
    pub(super) fn arrive(
        &mut self,
        session: SessionId,
        volume: &VolumeDescription,
        mut guest: Guest,
        mode: ClaimMode,
        rings: Option<RingPosition>,
    ) {
        guest.export = self.host.export;
        // The guest that meta knows may have ended while this export was down.
        if let Some(known) = volume.guest.as_ref().filter(|known| known.export == self.host.export)
            && let Some(process) = known.process
        {
            self.watch(volume.id, known.name, process);
        }
        let is_marked = self.host.mark_of(volume.id, guest.name).is_some();
        let arrival = Arrival {
            guest,
            mode,
            turn: volume.turn,
            is_marked,
            rings,
        };
        self.tell_gate(volume.id, GuestEvent::Arrived(session, arrival));
    }

    pub(super) fn program_arrives(&mut self, user: UserId, volume: &VolumeDescription) {
        if volume.kind.snapshot().is_some() {
            return;
        }
        let (name, mode) = match self.settings.program {
            Program::Command => (GuestName::NONE, ClaimMode::Command),
            Program::Drawn(name) | Program::Named(name) => (name, ClaimMode::Direct),
        };
        let words = format!("process {}", std::process::id());
        self.arrive(
            SessionId(user.0),
            volume,
            Guest {
                name,
                words,
                ..Guest::default()
            },
            mode,
            None,
        );
    }

    pub(super) fn program_leaves(&mut self, user: UserId, is_closed: bool) {
        let said_goodbye = is_closed || !matches!(self.settings.program, Program::Named(_));
        self.depart(User::Library(user), SessionId(user.0), said_goodbye);
    }

    /// Ends the session of a user that is about to leave its volume.
    pub(super) fn depart(&mut self, user: User, session: SessionId, said_goodbye: bool) {
        if let Some(volume) = self.volumes.id_of_user(user) {
            self.tell_gate(volume, GuestEvent::Left { session, said_goodbye });
        }
    }

    pub(super) fn tell_gate(&mut self, volume: VolumeId, event: GuestEvent) {
        self.core.handle(self.now, Event::Guest(volume, Box::new(event)));
    }

    /// Tells the gate of a volume, on whichever thread, that a guest has ended for good.
    pub(super) fn guest_ended(&mut self, volume: VolumeId, name: GuestName) {
        match self.peers.elsewhere(volume) {
            Some(home) => self.peers.send(home, Command::GuestEnded(volume, name)),
            None => self.tell_gate(volume, GuestEvent::Ended(name)),
        }
    }

    pub(super) fn do_for_gate(&mut self, volume: VolumeId, action: GuestAction) {
        match action {
            GuestAction::Claim(claim) => match self.ask(Job::Claim(volume, claim)) {
                Ok(()) => self.claims += 1,
                Err(error) => self.tell_gate(volume, GuestEvent::Ruled(Err(error))),
            },
            GuestAction::Close(session) => self.close_outdated(session),
            GuestAction::HandedOver(session) => self.handed_over(session),
            GuestAction::Watch(name, process) => self.watch(volume, name, process),
            GuestAction::Mark(name, process) => match self.host.mark(LocalGuest { volume, name, process }) {
                Ok(()) => self.tell_gate(volume, GuestEvent::Marked(name)),
                Err(error) => tracing::warn!(%error, process, "can't mark a reader: it waits for the metadata servers"),
            },
            GuestAction::Unmark(name) => self.host.unmark(volume, name),
            GuestAction::Warn(words) => tracing::warn!(volume = self.volumes.name_of_id(volume), "{words}"),
        }
    }

    fn watch(&mut self, volume: VolumeId, name: GuestName, process: u32) {
        self.host.watch(LocalGuest { volume, name, process });
        self.look_at_processes(1);
    }

    /// Looks whether the next `count` watched processes have ended.
    pub(super) fn look_at_processes(&mut self, count: usize) {
        for guest in self.host.ended(count) {
            self.tell_gate(guest.volume, GuestEvent::Ended(guest.name));
        }
    }
}
