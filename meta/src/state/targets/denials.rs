//! Denies initiators, and decides when a denied one can't write any more (rule NV2).

use cairn_api::Code;
use cairn_proto::ids::{Generation, GuestName, VolumeId};
use cairn_proto::nvme::INITIATORS_MAX;

use super::allow::check_nqn;
use super::{Initiator, Target, initiator_name};
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::EventDetails;
use crate::state::guests::Guests;
use crate::state::model::Volume;
use crate::state::{Outcome, Refusal, State};

const TAKER: &str = "`cairn volume deny`";
/// Stands for the NQN of a stray if no host was named.
const UNKNOWN_NQN: &str = "nqn.unknown";

record! {
    /// The progress of a denial that is not complete.
    #[derive(Copy)]
    pub struct Denial {
        /// The Unix time in milliseconds at which the initiator was denied.
        pub since_ms: u64,
        /// The first generation that is known not to serve the initiator. No later one does.
        pub fenced_by: Option<Generation>,
    }
}

record! {
    /// Command that begins the denial of initiators.
    pub struct DenyInitiator {
        /// The volume to change.
        pub volume: VolumeRef,
        /// The host to deny; `None` for all.
        pub nqn: Option<String>,
        /// The initiators that the holder still serves although a metadata recovery has lost their entries. The leader
        /// adds them. Any of them may be this host, so all are denied. [`GuestName::NONE`] stands for those that the
        /// holder may not have reported yet.
        pub strays: Vec<GuestName>,
    }
}

record! {
    /// Command with which the leader advances the denials that no holder confirms.
    #[derive(Default)]
    pub struct AdvanceDenials {
        /// The volumes in which the given generation has sealed all groups.
        pub sealed: Vec<(VolumeId, Generation)>,
        /// The volumes whose holder of the given generation is to be fenced by a repair worker.
        pub overdue: Vec<(VolumeId, Generation)>,
    }
}

impl DenyInitiator {
    /// Creates the command that denies the host `nqn`, or all hosts.
    pub fn new(volume: VolumeRef, nqn: Option<String>) -> DenyInitiator {
        DenyInitiator {
            volume,
            nqn,
            strays: Vec::new(),
        }
    }
}

impl Initiator {
    /// Returns whether the denial of this initiator is complete once generation `sealed` has sealed all groups.
    pub(crate) fn is_fenced_by(&self, sealed: Generation) -> bool {
        self.denial
            .and_then(|it| it.fenced_by)
            .is_some_and(|first| first <= sealed)
    }
}

impl Target {
    /// Denies the initiator `name`, if it is allowed. The new turn voids the grants that have no attachment yet.
    pub fn deny(&mut self, guests: &mut Guests, name: GuestName, time_ms: u64) {
        if let Some(initiator) = self
            .initiators
            .iter_mut()
            .find(|it| it.name == name && it.denial.is_none())
        {
            initiator.denial = Some(Denial {
                since_ms: time_ms,
                fenced_by: None,
            });
            guests.next_turn();
            self.complete(guests, |it| !it.was_granted);
        }
    }

    /// Lists `strays` as denied entries of `host`, so that everything that waits for that host waits for them.
    pub(super) fn deny_strays(&mut self, guests: &mut Guests, strays: &[GuestName], host: &Initiator, time_ms: u64) {
        for name in strays {
            if self.initiator(*name).is_none() && self.initiators.len() < 2 * INITIATORS_MAX {
                self.initiators.push(Initiator {
                    family: host.family.clone(),
                    was_granted: true,
                    ..Initiator::new(&host.nqn, *name)
                });
                self.deny(guests, *name, time_ms);
            }
        }
    }

    /// Records that `generation` serves none of the denied initiators. That holds for a repair worker, and for an
    /// attachment in the current turn. It does not hold for a renewal, which keeps the holder's sessions.
    pub fn note_fence(&mut self, generation: Generation) {
        for denial in self.initiators.iter_mut().filter_map(|it| it.denial.as_mut()) {
            denial.fenced_by.get_or_insert(generation);
        }
    }

    /// Completes the denials that are enforced now that generation `sealed` has sealed all groups.
    pub fn complete_fenced(&mut self, guests: &mut Guests, sealed: Generation) {
        self.complete(guests, |it| it.is_fenced_by(sealed));
    }

    /// Removes the denied initiators that `is_complete` selects. The volume becomes vacant with the last initiator.
    pub(super) fn complete(&mut self, guests: &mut Guests, is_complete: impl Fn(&Initiator) -> bool) {
        let had_any = !self.initiators.is_empty();
        self.initiators.retain(|it| it.denial.is_none() || !is_complete(it));
        if had_any && self.initiators.is_empty() {
            guests.guest = None;
        }
    }
}

impl State {
    pub(in crate::state) fn deny_initiator(
        &mut self,
        time_ms: u64,
        command: &DenyInitiator,
    ) -> Result<Outcome, Refusal> {
        let nqn = command.nqn.as_deref();
        nqn.map_or(Ok(()), check_nqn)?;
        let (id, volume) = self.find(&command.volume)?;
        let listed = self.target(id).map_or(0, |target| target.initiators.len());
        let has_other_guest = listed == 0 && volume.guests.is_taken();
        let strays = Vec::from_iter(command.strays.iter().copied().filter(|it| *it != GuestName::NONE));
        let must_wait =
            !has_other_guest && self.may_have_strays(id) && (listed > 0 || command.strays.contains(&GuestName::NONE));
        if must_wait && listed >= 2 * INITIATORS_MAX && !self.has_entry_to_await(id, nqn) {
            let message = format!("volume `{}` has too many pending denials: try again", volume.name);
            return Err(Refusal::new(Code::Busy, message));
        }
        let host = Initiator::new(nqn.unwrap_or(UNKNOWN_NQN), GuestName::NONE);
        if !strays.is_empty() && !has_other_guest {
            self.targets.by_volume.get_or_insert_with(id, Target::default);
            self.change_target(time_ms, id, |target, volume| {
                target.deny_strays(&mut volume.guests, &strays, &host, time_ms);
            });
        }
        if must_wait && !self.has_entry_to_await(id, nqn) {
            // A placeholder, which is denied below. Its name is that of the event of its denial, so the holder can
            // learn it only from a response that closes the strays too.
            let name = initiator_name(self.incarnation, self.last_event() + 1);
            let target = self.targets.by_volume.get_or_insert_with(id, Target::default);
            target.initiators.push(Initiator { name, ..host });
        }
        self.deny_initiators(time_ms, id, nqn);
        Ok(self.outcome_of(id))
    }

    /// Returns whether the host `nqn`, or any host, has an entry whose denial covers the strays of volume `id`. A
    /// denial from a backup does not: the holder may have confirmed it already, without closing them.
    fn has_entry_to_await(&self, id: VolumeId, nqn: Option<&str>) -> bool {
        let mut entries = self.target(id).into_iter().flat_map(|target| &target.initiators);
        entries.any(|it| nqn.is_none_or(|nqn| it.nqn == nqn) && (it.denial.is_none() || !it.is_unconfirmed))
    }

    /// Denies the host `nqn` of volume `id`, or all its hosts.
    pub(in crate::state) fn deny_initiators(&mut self, time_ms: u64, id: VolumeId, nqn: Option<&str>) {
        let may_have_strays = self.recovery.has_begun;
        let allowed = self.target(id).into_iter().flat_map(Target::allowed);
        for initiator in Vec::from_iter(allowed.filter(|it| nqn.is_none_or(|nqn| it.nqn == nqn)).cloned()) {
            self.log_volume_event(id, time_ms, EventDetails::InitiatorDenied { host: initiator.nqn });
            self.change_target(time_ms, id, |target, volume| {
                if let Some(listed) = target.initiators.iter_mut().find(|it| it.name == initiator.name) {
                    // The host may write under a lost name that the holder has not reported yet.
                    listed.was_granted |= may_have_strays;
                    // This tells the denial from one that a backup has brought back.
                    listed.is_unconfirmed = false;
                }
                target.deny(&mut volume.guests, initiator.name, time_ms)
            });
        }
    }

    pub(in crate::state) fn advance_denials(
        &mut self,
        time_ms: u64,
        command: &AdvanceDenials,
    ) -> Result<Outcome, Refusal> {
        for (id, sealed) in &command.sealed {
            self.change_target(time_ms, *id, |target, volume| {
                target.complete_fenced(&mut volume.guests, *sealed)
            });
        }
        for (id, generation) in &command.overdue {
            self.change_target(time_ms, *id, |target, volume| {
                if volume.generation == *generation && volume.is_held_for_guest() && target.denied().next().is_some() {
                    volume.evict(TAKER, time_ms);
                }
            });
        }
        Ok(Outcome::Done)
    }

    /// Advances the denials of volume `id` after its holder has changed. `is_granted` says whether the new holder has
    /// attached the volume for a claim of the current turn.
    pub(in crate::state) fn follow_holder(&mut self, time_ms: u64, id: VolumeId, is_granted: bool) {
        self.change_target(time_ms, id, |target, volume| {
            if is_granted {
                target.note_fence(volume.generation);
            }
        });
    }

    /// Applies `change` to the target `id`, and then everything that follows for its denials. Returns `None` if there
    /// is no such target.
    pub(super) fn change_target<T>(
        &mut self,
        time_ms: u64,
        id: VolumeId,
        change: impl FnOnce(&mut Target, &mut Volume) -> T,
    ) -> Option<T> {
        let target = self.targets.by_volume.get_mut(&id)?;
        let volume = self.volumes.get_mut(&id)?;
        let mut completed = Vec::from_iter(target.denied().cloned());
        let was_evicted = volume.is_evicted();
        let result = change(target, volume);
        if volume.is_at_rest() {
            target.complete(&mut volume.guests, |_| true);
        } else if volume.holder.as_ref().is_some_and(|holder| holder.repair_worker) {
            target.note_fence(volume.generation);
        }
        // A new turn must not cancel an eviction that is still needed. The holder of the last initiator counts as
        // evicted too, so that the next host need not wait until that holder has detached.
        let needs_fence = target.denied().next().is_some() || volume.guests.guest.is_none();
        if (was_evicted && needs_fence) || (target.initiators.is_empty() && volume.is_held_for_guest()) {
            volume.history.evicted = Some(volume.guests.turn);
        }
        completed.retain(|it| target.initiator(it.name).is_none());
        if target.initiators.is_empty() {
            self.targets.by_volume.remove(&id);
        }
        for initiator in completed {
            self.log_volume_event(id, time_ms, EventDetails::InitiatorFenced { host: initiator.nqn });
        }
        Some(result)
    }
}
