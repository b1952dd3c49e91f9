//! The I/O errors that guests have received (rules E1 to E3 in `proto/RULES.md`).
//!
//! The errors are part of the replicated state because otherwise:
//!
//! 1. A write fails, and the guest's file system turns read-only. So the guest gets no further error.
//! 2. The leader changes, or the export restarts.
//! 3. Nothing reports the error again, and the cluster counts as healthy.

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::guests::{Claim, ClaimKind};
use cairn_proto::ids::{ClientId, GuestName, VolumeId};

use crate::limits::{GUEST_ERRORS_PER_VOLUME_MAX, WAIT_EVENTS_MAX};
use crate::state::codec::parts::tables;
use crate::state::codec::{numbered, record};
use crate::state::collections::map::Map;
use crate::state::command::{Command, GuestCommand, VolumeRef};
use crate::state::events::{Event, EventDetails};
use crate::state::guests::Liveness;
use crate::state::model::Volume;
use crate::state::{Outcome, Refusal, State};

tables! {
    /// The replicated records about the errors of guests.
    pub(crate) struct GuestErrorState {
        /// The I/O errors that guests have received, by volume. No list is empty.
        by_volume: Map<VolumeId, Vec<GuestError>>,
        /// For each volume, the last guest that has lost it because it seemed dead. Unlike those of an evicted guest,
        /// its errors count.
        displaced: Map<VolumeId, GuestName>,
    }
}

impl GuestErrorState {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let GuestErrorState {
            // From the backup, or lost: these only report.
            by_volume: _,
            displaced: _,
        } = self;
    }
}

numbered! {
    /// The reason why a guest's request has failed.
    pub enum ErrorCause {
        /// No replica has a readable copy of a block.
        Damaged = 1,
        /// The volume's devices are full.
        Space = 2,
        /// The volume's tenant has reached its quota of used bytes.
        Quota = 3,
        /// The cluster has taken the volume from the guest, because the guest seemed dead.
        Fenced = 4,
        /// The guest's export was refused the volume or its key.
        Refused = 5,
    }
}

record! {
    /// The errors with one cause that one guest has received from a volume.
    pub struct GuestError {
        pub guest: GuestName,
        /// Description of the guest and its export, as the export has reported it.
        pub description: String,
        /// Whether the guest reads without owning the volume, as from a snapshot or a read-only export.
        pub is_reader: bool,
        pub cause: ErrorCause,
        /// False if the volume's tenant could have caused or forged the errors (rule E3).
        pub is_critical: bool,
        /// Number of failed requests.
        pub count: u64,
        /// Unix time in milliseconds at which the first error was reported.
        pub first_ms: u64,
        /// Unix time in milliseconds at which the last error was reported.
        pub last_ms: u64,
        /// Sender and number of the last report that is included, so that a retry is not counted twice.
        pub report: (ClientId, u64),
    }
}

record! {
    /// Command with which the leader records the errors that clients have reported.
    pub struct NoteGuestErrors {
        pub errors: Vec<(VolumeId, GuestError)>,
    }
}

record! {
    /// Command that removes the recorded errors of a volume's guests.
    pub struct AcknowledgeGuestErrors {
        pub volume: VolumeRef,
    }
}

impl ErrorCause {
    /// Returns the cause as a clause for messages.
    pub fn describe(self) -> &'static str {
        match self {
            ErrorCause::Damaged => "no replica has a readable copy of a block",
            ErrorCause::Space => "the volume's devices were full",
            ErrorCause::Quota => "its tenant had reached the space quota",
            ErrorCause::Fenced => "it has lost the volume while its export was unreachable",
            ErrorCause::Refused => "its export was refused the volume or the encryption key",
        }
    }
}

impl State {
    /// Returns the recorded errors of guests by volume, oldest first. During and after a metadata recovery, it may
    /// include volumes that are not in service.
    pub fn guest_errors(&self) -> &Map<VolumeId, Vec<GuestError>> {
        &self.guest_errors.by_volume
    }

    /// Whether `error` counts: its guest was not evicted from volume `id`, and has not been restarted (rule E2).
    pub(crate) fn is_error_relevant(&self, id: VolumeId, error: &GuestError) -> bool {
        let Some(volume) = self.volumes.get(&id).filter(|volume| volume.trash.is_none()) else {
            return false;
        };
        let guests = &volume.guests;
        if error.cause == ErrorCause::Fenced {
            let displaced = self.guest_errors.displaced.get(&id);
            return displaced.is_some_and(|name| guests.shared || *name == error.guest);
        }
        match guests.lost.iter().find(|loser| loser.name == error.guest) {
            _ if error.is_reader || guests.shared || self.target(id).is_some() => true,
            Some(loser) => loser.is_side_reader || loser.follows,
            None => owner_of(volume).is_none_or(|owner| owner == error.guest),
        }
    }

    /// Whether `tenant` has a credential with which it can attach its volumes itself, and so make any report about
    /// them.
    pub(crate) fn runs_own_exports(&self, tenant: &str) -> bool {
        self.lookup().hypervisors_by_tenant.of(tenant).next().is_some()
    }

    pub(in crate::state) fn note_guest_errors(
        &mut self,
        time_ms: u64,
        command: &NoteGuestErrors,
    ) -> Result<Outcome, Refusal> {
        let mut new_count = 0;
        for (id, error) in &command.errors {
            if !self.is_error_relevant(*id, error) {
                continue;
            }
            let is_new = merge(self.guest_errors.by_volume.get_or_insert_with(*id, Vec::new), error);
            if !is_new || !error.is_critical {
                continue;
            }
            new_count += 1;
            if new_count <= WAIT_EVENTS_MAX {
                let details = EventDetails::GuestErrors {
                    guest: error.description.clone(),
                    cause: error.cause,
                };
                self.log_event(Event::new(time_ms, details).of_volume(*id, &self.volumes[id].name));
            }
        }
        if let guests @ 1.. = new_count.saturating_sub(WAIT_EVENTS_MAX) as u64 {
            self.log_event(Event::new(time_ms, EventDetails::MoreGuestErrors { guests }));
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn acknowledge_guest_errors(
        &mut self,
        time_ms: u64,
        command: &AcknowledgeGuestErrors,
    ) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        let name = volume.name.clone();
        let Some(errors) = self.guest_errors.by_volume.remove(&id) else {
            let message = format!("volume `{name}` has no guest errors: `cairn health guests` lists those that do");
            return Err(Refusal::new(Code::InvalidArgument, message));
        };
        let errors = errors.iter().map(|error| error.count).fold(0, u64::saturating_add);
        self.log_event(Event::new(time_ms, EventDetails::GuestErrorsAcknowledged { errors }).of_volume(id, &name));
        Ok(Outcome::Done)
    }

    /// Ends errors and notes displaced guests, according to the way in which `command` has changed the volumes since
    /// `before`. Comparing the records covers every command that can take a volume from a guest.
    pub(in crate::state) fn follow_guests(&mut self, before: &Map<VolumeId, Volume>, command: &Command) {
        let after = self.volumes.clone();
        for (id, old, new) in after.changes_since(before) {
            let Some(new) = new.filter(|volume| volume.trash.is_none()) else {
                self.guest_errors.by_volume.remove(id);
                self.guest_errors.displaced.remove(id);
                continue;
            };
            let Some(old) = old else { continue };
            let has_new_turn = new.guests.turn != old.guests.turn;
            match command {
                // An initiator that changes its path has not restarted, so its errors remain.
                Command::Guest(GuestCommand::ArbitrateClaim(claim))
                    if has_new_turn && claim.claim.kind != ClaimKind::Path =>
                {
                    let is_dead = claim.liveness == Liveness::Dead && claim.turn == old.guests.turn;
                    self.follow_grant(*id, old, &claim.claim, is_dead);
                }
                Command::Guest(GuestCommand::ArbitrateClaim(claim)) => self.follow_departure(*id, old, &claim.claim),
                Command::Guest(GuestCommand::Attach(attach)) if attach.repair_worker => {
                    let was_served = old.is_guest_held() || (old.guests.shared && old.is_held_for_guest());
                    if was_served && !old.is_evicted() {
                        self.guest_errors
                            .displaced
                            .insert(*id, owner_of(old).unwrap_or(GuestName::NONE));
                    }
                }
                _ if has_new_turn => drop(self.guest_errors.displaced.remove(id)),
                _ => {}
            }
        }
    }

    /// Handles a grant of the volume `old` to the guest of `claim`. `is_dead` says whether the leader considered the
    /// former guest dead.
    fn follow_grant(&mut self, id: VolumeId, old: &Volume, claim: &Claim, is_dead: bool) {
        let name = claim.guest.name;
        let former = owner_of(old);
        // An anonymous guest that reconnects can't be distinguished from a new one.
        let is_anonymous = name == GuestName::NONE;
        let is_other = former != Some(name);
        match former {
            Some(former) if is_dead && is_other => drop(self.guest_errors.displaced.insert(id, former)),
            // The displaced guest had got the volume back, and now loses it for another reason.
            _ if old.is_held_for_guest()
                && (old.guests.shared || (is_other && self.guest_errors.displaced.get(&id) == former.as_ref())) =>
            {
                self.guest_errors.displaced.remove(&id);
            }
            _ => {}
        }
        // A guest that is migrated or resumed keeps its memory, and with that the effect of the errors.
        let follows = old.guests.lost.iter().any(|loser| loser.name == name && loser.follows);
        let is_command = claim.kind == ClaimKind::TakeIfUnused;
        if is_other && !follows && claim.rings.is_none() && !is_command && !old.guests.shared {
            self.retain_errors(id, |error| is_anonymous && error.guest == name);
        }
    }

    /// Ends the errors of a guest that stops after another one has taken its place.
    fn follow_departure(&mut self, id: VolumeId, old: &Volume, claim: &Claim) {
        let name = claim.guest.name;
        let has_stopped = matches!(claim.kind, ClaimKind::Disconnect | ClaimKind::Exited);
        if has_stopped && owner_of(old) != Some(name) && self.guest_errors.displaced.get(&id) == Some(&name) {
            self.guest_errors.displaced.remove(&id);
            self.retain_errors(id, |error| error.guest != name);
        }
    }

    fn retain_errors(&mut self, id: VolumeId, keep: impl Fn(&GuestError) -> bool) {
        let mut errors = self.guest_errors.by_volume.remove(&id).unwrap_or_default();
        coverage::hit_if(!errors.iter().all(&keep), Mark::GuestErrorsEnded);
        errors.retain(keep);
        if !errors.is_empty() {
            self.guest_errors.by_volume.insert(id, errors);
        }
    }
}

/// Returns the name of the guest that has `volume`, which is `GuestName::NONE` for an anonymous one.
fn owner_of(volume: &Volume) -> Option<GuestName> {
    volume.guests.guest.as_ref().map(|owner| owner.guest.name)
}

/// Adds `error` to the records of one volume. Returns whether it got a record of its own.
fn merge(records: &mut Vec<GuestError>, error: &GuestError) -> bool {
    let key = |it: &GuestError| (it.guest, it.cause, it.is_critical);
    if let Some(known) = records.iter_mut().find(|known| key(known) == key(error)) {
        if known.report != error.report {
            known.count = known.count.saturating_add(error.count);
            known.last_ms = error.last_ms;
            known.report = error.report;
        }
        return false;
    }
    if records.len() >= GUEST_ERRORS_PER_VOLUME_MAX {
        // A tenant's reports must not evict a critical record.
        match records.iter().position(|known| !known.is_critical) {
            Some(index) => drop(records.remove(index)),
            None if error.is_critical => drop(records.remove(0)),
            None => return false,
        }
    }
    records.push(error.clone());
    true
}
