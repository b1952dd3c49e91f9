//! Has the devices verify the in-sync replicas of volumes that are to get fewer replicas (rule RC6), and the only
//! replica of a group before the one that it has replaced is dropped (rule 74).
//!
//! The tasks of the first kind follow from the replicated state, and devices repeat their progress in each heartbeat. So
//! a new leader continues where the last one stopped. It starts those of the second kind again.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::internal::{VerificationProgress, VerifyReplica};
use cairn_proto::ids::{DeviceId, GroupId, GroupIndex, Revision, VolumeId};
use cairn_proto::time::Time;

use super::observations::Observations;
use crate::limits::{LOWERING_VERIFICATIONS_MAX, VERIFICATIONS_MAX, VERIFIED_KEPT_MS};
use crate::state::State;
use crate::state::command::{Command, FinishVerification};
use crate::state::nodes::space::percent;

/// The verifications that this leader has requested, and their recent results.
#[derive(Debug, Default)]
pub(crate) struct Verifications {
    /// The replicas that are being verified. `None` until this leader has chosen them.
    tasks: Option<BTreeMap<(DeviceId, GroupId), Task>>,
    /// The in-sync replicas that were found intact within `VERIFIED_KEPT_MS`, each with the time of that result.
    intact: BTreeMap<(DeviceId, GroupId), Time>,
}

#[derive(Clone, Copy, Debug)]
struct Task {
    revision: Revision,
    /// The progress in the device's last heartbeat. All zero if it reported none.
    progress: VerificationProgress,
}

/// The obstacle to the verification of one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum VerificationState {
    /// Other volumes come first.
    Queued,
    DeviceDown,
    /// The device is reading the replica. The value is the progress in percent.
    Reading(u8),
    /// The replica has damage that has yet to be repaired.
    Damaged,
    Intact,
}

impl Verifications {
    /// Chooses up to `VERIFICATIONS_MAX` replicas to verify: those of the oldest volumes that are being lowered, and
    /// then `only_replicas`. Returns these volumes.
    fn plan(&mut self, state: &State, only_replicas: &[(DeviceId, GroupId)]) -> Vec<(VolumeId, Revision)> {
        let known = self.tasks.take().unwrap_or_default();
        let tasks = self.tasks.insert(BTreeMap::new());
        let mut volumes = Vec::new();
        for id in state.changing_volumes() {
            let Some(revision) = state.volumes()[&id].verification() else {
                continue;
            };
            if tasks.len() + in_sync_replicas(state, id).count() > LOWERING_VERIFICATIONS_MAX {
                break;
            }
            for replica in in_sync_replicas(state, id) {
                let kept = known.get(&replica).filter(|task| task.revision == revision);
                let progress = kept.map(|task| task.progress).unwrap_or_default();
                tasks.insert(replica, Task { revision, progress });
            }
            volumes.push((id, revision));
        }
        // Running tasks come first, so that none loses its progress to a new one.
        let (running, new): (Vec<_>, Vec<_>) = only_replicas.iter().copied().partition(|it| known.contains_key(it));
        for replica in running.into_iter().chain(new).take(VERIFICATIONS_MAX - tasks.len()) {
            let fresh = Task {
                revision: state.volumes()[&replica.1.volume].revision,
                progress: VerificationProgress::default(),
            };
            tasks.entry(replica).or_insert(*known.get(&replica).unwrap_or(&fresh));
        }
        volumes
    }

    /// Remembers the replicas that their devices report as intact, and forgets results that no longer count.
    fn record_intact(&mut self, state: &State, now: Time) {
        let finished = self.tasks.iter().flatten().filter(|(_, task)| task.progress.intact);
        self.intact.extend(finished.map(|(replica, _)| (*replica, now)));
        self.intact.retain(|(device, id), at| {
            state
                .groups()
                .get(id)
                .is_some_and(|group| group.in_sync.contains(device))
                && now.saturating_since(*at) < Duration::from_millis(VERIFIED_KEPT_MS)
        });
    }

    /// Returns the only in-sync replica of group `id`, unless it has just been verified or the group has several.
    pub(super) fn unverified_only_replica(&self, state: &State, id: GroupId) -> Option<(DeviceId, GroupId)> {
        match state.groups().get(&id)?.in_sync[..] {
            [only] => Some((only, id)).filter(|replica| !self.intact.contains_key(replica)),
            _ => None,
        }
    }

    /// Records the progress in a heartbeat of `device`, and returns the device's tasks.
    pub(crate) fn exchange(
        &mut self,
        state: &State,
        device: DeviceId,
        reports: &[VerificationProgress],
    ) -> Vec<VerifyReplica> {
        // A device forgets the progress of a task that a response omits, so even the first response must be complete.
        if self.tasks.is_none() {
            self.plan(state, &[]);
        }
        let [first, last] = [(0, 0), (u64::MAX, u8::MAX)].map(|(volume, index)| {
            let (volume, index) = (VolumeId(volume), GroupIndex(index));
            (device, GroupId { volume, index })
        });
        let reports = reports.iter().take(VERIFICATIONS_MAX);
        let reports = BTreeMap::from_iter(reports.map(|it| ((it.volume_id, it.index, it.revision), *it)));
        let own = self.tasks.iter_mut().flat_map(|tasks| tasks.range_mut(first..=last));
        own.map(|((_, group), task)| {
            let (volume_id, index, revision) = (group.volume.0, u32::from(group.index.0), task.revision.0);
            task.progress = reports.get(&(volume_id, index, revision)).copied().unwrap_or_default();
            VerifyReplica {
                device: Some(device.into()),
                volume_id,
                index,
                revision,
            }
        })
        .collect()
    }

    fn progress(&self, state: &State, replica: (DeviceId, GroupId)) -> Option<VerificationProgress> {
        let task = self.tasks.as_ref()?.get(&replica)?;
        (state.volumes()[&replica.1.volume].verification() == Some(task.revision)).then_some(task.progress)
    }

    /// Returns the share of the blocks of volume `id` that the devices have read, in percent.
    pub(crate) fn percent(&self, state: &State, id: VolumeId) -> u8 {
        let reports = Vec::from_iter(in_sync_replicas(state, id).filter_map(|it| self.progress(state, it)));
        percent_of(&reports)
    }
}

impl Observations {
    /// Updates the tasks of the devices, and returns a command for each volume whose replicas are all intact.
    pub(super) fn finish_verifications(&mut self, state: &State, now: Time) -> Vec<Command> {
        self.verifications.record_intact(state, now);
        let replaced = self.late.keys();
        let mut only_replicas =
            Vec::from_iter(replaced.filter_map(|(id, _)| self.verifications.unverified_only_replica(state, *id)));
        only_replicas.dedup();
        let mut volumes = self.verifications.plan(state, &only_replicas);
        let is_intact = |replica| self.verification_state(state, replica, now) == VerificationState::Intact;
        volumes.retain(|(id, _)| in_sync_replicas(state, *id).all(is_intact));
        let finish = |(volume, revision)| FinishVerification {
            volume,
            revision,
            epochs: state.groups_of(volume).map(|(_, group)| group.epoch).collect(),
        };
        volumes.into_iter().map(finish).map(Command::from).collect()
    }

    /// Returns the state of an in-sync replica of a volume that is being verified.
    pub(super) fn verification_state(
        &self,
        state: &State,
        replica: (DeviceId, GroupId),
        now: Time,
    ) -> VerificationState {
        match self.verifications.progress(state, replica) {
            _ if !self.is_served(&replica.0, now) => VerificationState::DeviceDown,
            None => VerificationState::Queued,
            Some(progress) if progress.damaged => VerificationState::Damaged,
            Some(progress) if progress.intact => VerificationState::Intact,
            Some(progress) => VerificationState::Reading(percent_of(&[progress])),
        }
    }
}

fn in_sync_replicas(state: &State, volume: VolumeId) -> impl Iterator<Item = (DeviceId, GroupId)> {
    let groups = state.groups_of(volume);
    groups.flat_map(move |(index, group)| group.in_sync.iter().map(move |it| (*it, GroupId { volume, index })))
}

/// Returns at most 99, because a verification that is reported has not finished.
fn percent_of(reports: &[VerificationProgress]) -> u8 {
    let sum = |of: fn(&VerificationProgress) -> u64| reports.iter().map(of).fold(0, u64::saturating_add);
    match sum(|it| it.total_blocks) {
        0 => 0,
        total => percent(sum(|it| it.checked_blocks), total).min(99) as u8,
    }
}
