//! Tracks the groups that wait for a device which may have the only good copy of some data, and decides when such a
//! wait ends (rule FD8 in `proto/RULES.md`).
//!
//! A wait that needs an operator can last for days, and a node has few repair workers. So the leader remembers such a
//! wait after its holder has left, and the worker is paused like any other that makes no progress. A worker is assigned
//! again as soon as it could end the wait: the awaited devices have returned, or an operator has accepted the loss.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::ids::{DeviceId, Generation, GroupId, GroupIndex, VolumeId};
use cairn_proto::replication::{GroupPhase, GroupWait, WaitCause};
use cairn_proto::time::Time;

use super::decide::{AvailabilityMap, HealSettings};
use super::observations::{AttachmentReport, Observations};
use crate::limits::{PATH_PROBLEM_MS, TENANT_WAIT_MIN_MS, WAIT_ENDS_MAX, WAIT_OMITTED_MS, WAIT_SILENCE_MS};
use crate::state::State;
use crate::state::command::EndWaits;
use crate::state::nodes::space::Fullness;
use crate::state::replicas::waits::{WaitEnd, WaitEnding, groups_of};

/// The last wait that a holder has reported for a group.
#[derive(Clone, Debug)]
pub(crate) struct ReportedWait {
    /// The attachment that has reported the wait.
    pub(crate) generation: Generation,
    pub(crate) wait: GroupWait,
    first_seen: Time,
    last_seen: Time,
    /// Time of the first later report without this wait. A holder reports a wait only once it has lasted for a moment,
    /// so one that needs an operator is kept a little longer. Its problem would otherwise end with each new holder.
    omitted_since: Option<Time>,
    /// The last time at which the holder may have been cut off from an awaited device that was up (rule FD17). A new
    /// leader does not know that yet, so it assumes so at the first report.
    cut_off_at: Option<Time>,
    /// Whether all awaited devices were up at the last report.
    were_awaited_up: bool,
    /// Whether the next holder could end the wait, so that a repair worker should attach the volume.
    wants_holder: bool,
}

impl ReportedWait {
    /// Whether the holder that has reported the wait still has the volume, and keeps reporting.
    pub(crate) fn is_live(&self, id: GroupId, state: &State, now: Time) -> bool {
        let volume = state.volumes().get(&id.volume);
        volume.is_some_and(|it| it.generation == self.generation && it.holder.is_some())
            && self.omitted_since.is_none()
            && now.saturating_since(self.last_seen) < Duration::from_millis(WAIT_SILENCE_MS)
    }

    /// Returns the time since the wait began.
    pub(crate) fn waited(&self, now: Time) -> Duration {
        self.wait.waited.saturating_add(now.saturating_since(self.last_seen))
    }

    /// Returns the part of a command that ends this wait of group `id`.
    pub(crate) fn end(&self, id: GroupId, ending: WaitEnding) -> WaitEnd {
        WaitEnd {
            group: id,
            generation: self.generation,
            number: self.wait.number,
            subject: (&self.wait).into(),
            writes: self.wait.writes.clone(),
            blocks: self.wait.blocks,
            ending,
        }
    }

    fn has_ended(&self, id: GroupId, state: &State) -> bool {
        // Once a newer replica is kept, its record in the state stands for the wait.
        let is_kept = |device| state.keeps_replica(id, device);
        state.has_wait_ended(id, self.generation, self.wait.number)
            || (self.wait.cause == WaitCause::NewerReplica && self.wait.awaited.iter().all(is_kept))
    }

    fn has_timed_out(&self, id: GroupId, state: &State, availability: &AvailabilityMap, now: Time) -> bool {
        let is_lost = |device| availability.is_given_up(device) || !state.devices().contains_key(device);
        let is_too_soon = now.saturating_since(self.first_seen) < Duration::from_millis(TENANT_WAIT_MIN_MS);
        // The end of such a wait makes nodes save blocks, in space that all tenants share.
        let would_search_running_device = self.wait.cause == WaitCause::UndecidedWrites
            && self.wait.awaited.iter().any(|device| availability.is_up(device));
        let may_be_forged =
            state.runs_own_exports(&state.volumes()[&id.volume].tenant) && (is_too_soon || would_search_running_device);
        let timeout = HealSettings::of(state).timeout();
        // The timeout starts again when a path works again, because the device has yet to be compared. Its minimum
        // leaves time to report a failing path.
        let was_cut_off = self.wait.cause == WaitCause::DamagedBlocks
            && self
                .cut_off_at
                .is_some_and(|at| now < at + timeout.max(Duration::from_millis(PATH_PROBLEM_MS)));
        !self.wait.cause.needs_operator()
            && !may_be_forged
            && (self.wait.awaited.iter().all(is_lost) || (self.waited(now) >= timeout && !was_cut_off))
    }
}

impl Observations {
    /// Records the `waits` that came with a holder's `report` on `volume`, and forgets the volume's other waits.
    pub(crate) fn record_waits(
        &mut self,
        volume: VolumeId,
        report: &AttachmentReport,
        waits: &BTreeMap<GroupIndex, GroupWait>,
        state: &State,
        now: Time,
    ) {
        if state.generation_of(volume) != Some(report.generation) {
            return;
        }
        let mut over = Vec::new();
        let known = self.waits.range_mut(groups_of(volume));
        for (id, it) in known.filter(|(id, _)| !waits.contains_key(&id.index)) {
            match (it.wait.cause, report.groups.get(&id.index).map(|group| group.phase)) {
                (WaitCause::DamagedBlocks | WaitCause::UndecidedWrites, _)
                | (WaitCause::LostCommits, None | Some(GroupPhase::Serving)) => over.push(*id),
                // A new holder can't know whether the group must wait until it has reached the members.
                (_, Some(GroupPhase::Sealing)) => {}
                _ => it.omitted_since = it.omitted_since.or(Some(now)),
            }
        }
        for id in over {
            self.waits.remove(&id);
        }
        for (&index, wait) in waits {
            let id = GroupId { volume, index };
            if !state.groups().contains_key(&id) {
                continue;
            }
            let is_same = |it: &&ReportedWait| (it.generation, it.wait.number) == (report.generation, wait.number);
            let earlier = self.waits.get(&id).filter(is_same);
            let mut awaited = wait.awaited.iter();
            let may_be_cut_off = match earlier {
                Some(_) => awaited.any(|device| self.has_failing_path(state, id, device, now)),
                None => awaited.any(|device| self.is_served(device, now)),
            };
            let reported = ReportedWait {
                generation: report.generation,
                wait: wait.clone(),
                first_seen: earlier.map_or(now, |it| it.first_seen),
                cut_off_at: may_be_cut_off.then_some(now).or(earlier.and_then(|it| it.cut_off_at)),
                last_seen: now,
                omitted_since: None,
                were_awaited_up: wait.awaited.iter().all(|device| self.is_served(device, now)),
                wants_holder: false,
            };
            self.waits.insert(id, reported);
        }
    }

    /// Whether `device` runs, but has no room for the blocks that it needs to rejoin a group.
    pub(crate) fn is_up_but_full(&self, state: &State, device: &DeviceId, now: Time) -> bool {
        let known = state.devices().get(device);
        self.is_served(device, now) && known.is_some_and(|it| it.fullness() == Fullness::Full)
    }

    /// Returns the wait of group `id`, unless it has ended.
    pub(crate) fn open_wait(&self, id: GroupId, state: &State) -> Option<&ReportedWait> {
        self.waits.get(&id).filter(|it| !it.has_ended(id, state))
    }

    /// Whether group `id` waits for writes that only the joining `device` may have, such as the destination of a move
    /// (rule FD4). No rescue set lists that device, so its removal would end the wait without an operator.
    pub(crate) fn is_awaited_joiner(&self, state: &State, id: GroupId, device: &DeviceId) -> bool {
        let wait = self.open_wait(id, state).map(|it| &it.wait);
        let group = state.groups().get(&id);
        wait.is_some_and(|it| it.cause == WaitCause::LostCommits && it.awaited.contains(device))
            && group.is_some_and(|it| it.joining.contains(device) && !it.rescue.contains(device))
    }

    /// Iterates over the waits of the groups in `range` that have not ended.
    pub(crate) fn open_waits<'a>(
        &'a self,
        range: impl std::ops::RangeBounds<GroupId>,
        state: &'a State,
    ) -> impl Iterator<Item = (GroupId, &'a ReportedWait)> {
        let all = self.waits.range(range).map(|(id, it)| (*id, it));
        all.filter(|(id, it)| state.groups().contains_key(id) && !it.has_ended(*id, state))
    }

    /// Whether a holder of `volume` is needed to report one of its waits, or to receive the end of one.
    pub(super) fn has_wait_for_holder(&self, volume: VolumeId, state: &State, now: Time) -> bool {
        let mut waits = self.waits.range(groups_of(volume));
        waits.any(|(id, it)| it.wants_holder || it.is_live(*id, state, now))
    }

    /// Whether the holder of `volume` reports a wait that will time out. A repair worker must stay until then.
    pub(super) fn has_timed_wait(&self, volume: VolumeId, state: &State, now: Time) -> bool {
        let mut waits = self.open_waits(groups_of(volume), state);
        waits.any(|(id, it)| !it.wait.cause.needs_operator() && it.is_live(id, state, now))
    }

    /// Forgets the waits that no longer matter, and resumes the repair of volumes whose next holder could end a wait.
    /// Returns the command that ends the waits whose time is over and protects newer replicas, if there are any.
    pub(crate) fn review_waits(&mut self, state: &State, now: Time, unix_ms: u64) -> Option<EndWaits> {
        if self.waits.is_empty() {
            return None;
        }
        let availability = AvailabilityMap::new(state, self, now, &HealSettings::of(state));
        let (mut ends, mut newer_replicas) = (Vec::new(), Vec::new());
        self.waits.retain(|&id, it| {
            let is_over = it
                .omitted_since
                .is_some_and(|since| now >= since + Duration::from_millis(WAIT_OMITTED_MS));
            if is_over || !state.groups().contains_key(&id) {
                return false;
            }
            if it.wait.cause == WaitCause::NewerReplica && it.wait.awaited.iter().all(|it| state.keeps_replica(id, it))
            {
                return false;
            }
            let is_accepted = state.has_deferred_acceptance(id, &(&it.wait).into(), unix_ms);
            if it.wait.cause == WaitCause::NewerReplica && !is_accepted && !it.has_ended(id, state) {
                let unprotected = it
                    .wait
                    .awaited
                    .iter()
                    .filter(|device| state.can_keep_replica(id, device));
                newer_replicas.extend(unprotected.map(|device| (id, *device)));
            }
            if it.is_live(id, state, now) {
                let ending = match is_accepted {
                    true => Some(WaitEnding::Resumed),
                    false => it
                        .has_timed_out(id, state, &availability, now)
                        .then_some(WaitEnding::TimedOut),
                };
                ends.extend(
                    ending
                        .filter(|_| !it.has_ended(id, state))
                        .map(|ending| it.end(id, ending)),
                );
                return true;
            }
            let have_returned = it.wait.cause == WaitCause::LostCommits
                && !it.were_awaited_up
                && it.wait.awaited.iter().all(|device| availability.is_up(device));
            let wants_holder = is_accepted || have_returned;
            if wants_holder && !it.wants_holder {
                self.paused.remove(&id.volume);
            }
            it.wants_holder = wants_holder;
            it.wait.cause.needs_operator() && (is_accepted || !it.has_ended(id, state))
        });
        ends.truncate(WAIT_ENDS_MAX);
        newer_replicas.truncate(WAIT_ENDS_MAX);
        (!ends.is_empty() || !newer_replicas.is_empty()).then_some(EndWaits {
            waits: ends,
            newer_replicas,
        })
    }

    /// Iterates over the volumes that a repair worker should attach because it could end a wait.
    pub(super) fn volumes_wanting_holder(&self) -> impl Iterator<Item = VolumeId> {
        self.waits
            .iter()
            .filter(|(_, it)| it.wants_holder)
            .map(|(id, _)| id.volume)
    }
}
