//! Schedules the tasks other than repairs for which a storage node attaches an unused volume as its repair worker:
//! sending the volume's list of snapshots to its devices, flattening a clone (copying in its origin's data), and
//! providing a holder for a snapshot request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::decide::{AvailabilityMap, reachable_replicas};
use super::observations::Observations;
use crate::limits::{
    FLATTEN_FREE_PERCENT_MIN, HOLDER_WANTED_MS, REPAIR_PAUSE_MS, REPAIRS_PER_NODE_MAX, URGENT_TASKS_PER_NODE_MAX,
};
use crate::state::Refusal;

use crate::state::model::{State, Volume};

/// Highest priority in the queue of volumes that wait for a storage node to repair them; lower values go first. An
/// ordinary repair gets a value between `URGENT` and `TABLE_SYNC_RANK`, according to its number of reachable replicas.
const URGENT: usize = 0;
const TABLE_SYNC_RANK: usize = usize::MAX - 1;
const FLATTENING: usize = usize::MAX;
/// Priority of a volume that waits for a storage node to move one of its replicas for capacity balancing. Tasks of this
/// lowest priority go only to idle nodes, so that each node keeps capacity for a repair.
pub(super) const BALANCING: usize = FLATTENING;

/// Returns the per-node concurrency limit for background tasks, such as repairs, of priority `rank`: a storage node is
/// assigned such a task only while its total number of tasks is below the limit.
pub(super) fn task_limit(rank: usize) -> usize {
    match rank {
        URGENT => URGENT_TASKS_PER_NODE_MAX,
        FLATTENING => 1,
        _ => REPAIRS_PER_NODE_MAX,
    }
}

/// The leader's in-memory state for the work other than repairs that it assigns to storage nodes, such as copying the
/// remaining data of a clone's parent snapshot into the clone.
#[derive(Debug, Default)]
pub(super) struct BackgroundTasks {
    /// Volumes that a storage node should attach urgently, because a pending request, such as a snapshot, can only be
    /// executed by an attached client. The value is the time at which the entry expires.
    requested: BTreeMap<VolumeId, Time>,
    /// Volumes on which the last assigned storage node made no progress, each with the time before which its task is
    /// not retried.
    backoff: BTreeMap<VolumeId, Time>,
    /// For each clone that is being flattened (filled with its origin's data): the number of bytes done, and the time
    /// at which that number last changed.
    flattened: BTreeMap<VolumeId, (u64, Time)>,
}

impl BackgroundTasks {
    pub(super) fn is_requested(&self, volume: &VolumeId) -> bool {
        self.requested.contains_key(volume)
    }

    pub(super) fn requested(&self) -> impl Iterator<Item = &VolumeId> {
        self.requested.keys()
    }

    pub(super) fn back_off(&mut self, volume: VolumeId, now: Time) {
        self.backoff
            .insert(volume, now + Duration::from_millis(REPAIR_PAUSE_MS.0));
    }

    pub(super) fn last_progress(&self, volume: &VolumeId) -> Time {
        self.flattened.get(volume).map_or(Time::ZERO, |(_, moved)| *moved)
    }

    /// Adds to `needy` each of `volumes` that a storage node must attach for background work other than a repair, such
    /// as copying a clone's parent data into the clone. The value in `needy` is the volume's priority; lower goes
    /// first.
    pub(super) fn add_to(
        &mut self,
        needy: &mut BTreeMap<VolumeId, usize>,
        volumes: &BTreeSet<VolumeId>,
        state: &State,
        standings: &AvailabilityMap,
        now: Time,
        planted: Planted,
    ) {
        self.requested.retain(|_, until| *until > now);
        self.backoff.retain(|_, until| *until > now);
        self.flattened
            .retain(|id, _| state.volumes().get(id).is_some_and(|volume| volume.history.flatten));
        for (id, volume) in volumes.iter().map(|id| (id, &state.volumes()[id])) {
            let Some(rank) = self.rank(state, id, volume, planted) else {
                continue;
            };
            // A repair worker ejects unresponsive members, which is acceptable only if a request is waiting.
            let is_possible = state.groups_of(*id).all(|(_, group)| match rank {
                URGENT => reachable_replicas(volume, group, standings).is_some(),
                _ => group.in_sync.iter().all(|device| standings.is_up(device)),
            });
            if is_possible {
                let known = needy.entry(*id).or_insert(rank);
                *known = rank.min(*known);
            }
        }
    }

    pub(super) fn rank(&self, state: &State, id: &VolumeId, volume: &Volume, planted: Planted) -> Option<usize> {
        let is_untold = volume.history.is_table_pending() && !planted.is(Planted::LeftUntold);
        // Urgent because guests wait until an import is undone. An importer that is still alive keeps its volume.
        let is_to_undo = volume.history.import.is_some() && !volume.replicas_equal;
        if volume.is_evicted() || is_to_undo || (self.is_requested(id) && (is_untold || !volume.replicas_equal)) {
            Some(URGENT)
        } else if !volume.is_at_rest() || self.backoff.contains_key(id) {
            // A volume whose replicas may differ gets a repair worker anyway.
            None
        } else if volume.history.flatten
            && volume.key.is_none()
            && !state.tenants().get(&volume.tenant).is_some_and(|tenant| tenant.is_full)
            && state.check_space(*id, FLATTEN_FREE_PERCENT_MIN).is_ok()
        {
            Some(FLATTENING)
        } else {
            is_untold.then_some(TABLE_SYNC_RANK)
        }
    }
}

impl Observations {
    /// Checks that `principal` may attach `volume` in the role of a repair worker, a storage node that repairs a volume
    /// that no client is using. The check matters because that role may also access volumes in the trash (rule T4).
    ///
    /// # Errors
    /// `denied`, unless the leader has assigned the volume's repair to one of the principal's nodes, or the principal
    /// has already attached the volume in that role.
    pub fn check_repair_worker(&self, state: &State, volume: VolumeId, principal: &str) -> Result<(), Refusal> {
        let node = self.tasks.get(&volume).and_then(|task| state.nodes().get(&task.node));
        let holder = state.volumes().get(&volume).and_then(|volume| volume.holder.as_ref());
        if node.is_some_and(|node| node.principal == principal)
            || holder.is_some_and(|holder| holder.repair_worker && holder.principal == principal)
            || self.planted.is(Planted::RepairWithoutTask)
        {
            return Ok(());
        }
        let message =
            format!("`{principal}` was not assigned to repair volume {volume}: attach the volume as a regular client");
        Err(Refusal::new(Code::Denied, message))
    }

    /// Records that a pending request, such as a snapshot, needs a live client to have `volume` attached. If there is
    /// none, the leader assigns a storage node to attach the volume, with top priority.
    pub(crate) fn request_holder(&mut self, volume: VolumeId, now: Time) {
        self.background_tasks
            .requested
            .insert(volume, now + Duration::from_millis(HOLDER_WANTED_MS));
    }

    /// Records that a client wants to read a snapshot of `volume`. If the volume's devices do not yet have its latest
    /// list of snapshots, arranges for the volume to be attached. Only the attached client sends that list and confirms
    /// that a replica has all of a snapshot's data, and until then the replica does not serve the snapshot.
    pub fn record_reader(&mut self, state: &State, volume: VolumeId, now: Time) {
        if state
            .volumes()
            .get(&volume)
            .is_some_and(|known| known.history.is_table_pending())
        {
            self.request_holder(volume, now);
        }
    }

    /// Records a client's progress in flattening the clone `volume`, that is, copying the data of its parent snapshot
    /// into it. `bytes` is the number of bytes done.
    pub fn record_flatten_progress(&mut self, volume: VolumeId, bytes: u64, now: Time) {
        if self.flattened_bytes(volume) != bytes {
            self.background_tasks.flattened.insert(volume, (bytes, now));
        }
    }

    /// Returns the time at which this leader has last seen the flattening of `volume` advance, or else was elected.
    pub(crate) fn flatten_advanced_at(&self, volume: VolumeId) -> Time {
        self.background_tasks.last_progress(&volume).max(self.leader_since)
    }

    /// Returns the progress in bytes of flattening the clone `volume` (copying its origin's data into it), as last
    /// reported to this leader. Returns 0 if none was reported.
    pub fn flattened_bytes(&self, volume: VolumeId) -> u64 {
        self.background_tasks
            .flattened
            .get(&volume)
            .map_or(0, |(bytes, _)| *bytes)
    }
}
