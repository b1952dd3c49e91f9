//! The driver's part in ensuring that only one guest uses a disk: identifies guests, and executes the actions of the
//! volumes' [gates](crate::fencing).

use std::fmt::Display;

use cairn_proto::guests::ClaimTerms;
use cairn_proto::guests::Guest;
use cairn_proto::ids::{GuestName, RingPosition, VolumeId};

use super::host::LocalGuest;
use super::limits::GUEST_ID_SHOWN_MAX;
use super::meta::Job;
use super::thread::Driver;
use crate::core::api::{Event, VolumeDescription};
use crate::fencing::api::{Arrival, ClaimMode, GuestAction, GuestEvent};
use crate::frontend::{self, CloseCause};

impl Driver {
    /// Builds a guest's identity from its `id`, or else from its `process`. `caller` describes a guest that has
    /// neither.
    pub(super) fn name_guest(&self, id: Option<&str>, process: Option<u32>, caller: impl Display) -> Guest {
        let seen = process.and_then(|process| Some((process, self.host.name_of(process)?)));
        let (name, process, description) = match (id, seen) {
            (Some(id), _) => {
                let shown: String = id.escape_debug().take(GUEST_ID_SHOWN_MAX).collect();
                (GuestName::of_id(id), None, format!("guest `{shown}`"))
            }
            (None, Some((process, (name, program)))) => (name, Some(process), format!("{program} (process {process})")),
            (None, None) => (GuestName::NONE, None, format!("an unidentified guest ({caller})")),
        };
        Guest {
            name,
            process,
            description,
            ..Guest::default()
        }
    }

    /// Builds the `Arrival` record that registers a new session of `guest` with the logic that lets only one VM or tool
    /// use a disk. `volume` must have been fetched before the guest sent any request, because its counter of ownership
    /// changes is used to detect whether another guest has had the disk since.
    pub(super) fn arrival(
        &mut self,
        volume: &VolumeDescription,
        mut guest: Guest,
        mode: ClaimMode,
        rings: Option<RingPosition>,
        terms: ClaimTerms,
    ) -> Arrival {
        guest.export = self.host.export;
        // The guest on record may have exited while this export was down.
        if let Some(known) = volume.guest.as_ref().filter(|known| known.export == self.host.export)
            && let Some(process) = known.process
        {
            self.watch(volume.id, known.name, process);
        }
        if let Some(process) = guest.process {
            self.host.find_mark(LocalGuest {
                volume: volume.id,
                name: guest.name,
                process,
            });
        }
        let is_marked = self.host.mark_of(volume.id, guest.name).is_some();
        Arrival {
            guest,
            mode,
            turn: volume.turn,
            is_marked,
            rings,
            terms,
        }
    }

    pub(super) fn notify_gate(&mut self, volume: VolumeId, event: GuestEvent) {
        self.core.handle(self.now, Event::Guest(volume, Box::new(event)));
    }

    pub(super) fn apply_gate_action(&mut self, volume: VolumeId, action: GuestAction) {
        match action {
            GuestAction::Claim(claim, terms) => match self.enqueue_job(Job::Claim(volume, claim, terms)) {
                Ok(()) => self.claims += 1,
                Err(error) => self.notify_gate(volume, GuestEvent::Ruling(Err(error))),
            },
            GuestAction::Close(session) => self.notify_session(session, frontend::Event::Close(CloseCause::Outdated)),
            GuestAction::HandedOver(session) => self.notify_session(session, frontend::Event::HandedOver),
            GuestAction::Device(session, state) => self.notify_session(session, frontend::Event::Device(state)),
            GuestAction::Path(session, notice) => self.notify_session(session, frontend::Event::Path(notice)),
            GuestAction::Watch(name, process) => self.watch(volume, name, process),
            GuestAction::Mark(name, process) => match self.host.mark(LocalGuest { volume, name, process }) {
                Ok(()) => self.notify_gate(volume, GuestEvent::Marked(name)),
                Err(error) => tracing::warn!(
                    %error, process,
                    "can't create the marker file for a guest that only reads; its reads wait for the metadata servers"
                ),
            },
            GuestAction::Unmark(name) => self.host.unmark(volume, name),
            GuestAction::Warn(description) => tracing::warn!(volume = self.volumes.name_of_id(volume), "{description}"),
        }
    }

    fn watch(&mut self, volume: VolumeId, name: GuestName, process: u32) {
        self.host.watch(LocalGuest { volume, name, process });
        self.check_processes(1);
    }

    /// Checks whether the next `count` watched guest processes have exited, and reports each exit to the core, so that
    /// the guest's volume becomes free for another guest.
    pub(super) fn check_processes(&mut self, count: usize) {
        for guest in self.host.ended(count) {
            self.notify_gate(guest.volume, GuestEvent::Ended(guest.name));
        }
    }
}
