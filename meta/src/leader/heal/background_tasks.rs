//! Schedules the tasks other than repairs for which a storage node attaches an unused volume as its repair worker:
//! sending the volume's list of snapshots to its devices, flattening a clone (copying in its origin's data), and
//! providing a holder for a snapshot request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::decide::{AvailabilityMap, HealSettings, reachable_replicas};
use super::observations::Observations;
use super::task_slots::Rank;
use crate::limits::{
    FLATTEN_FREE_PERCENT_MIN, HOLDER_WANTED_MS, JOB_FULL_PERCENT, NEARLY_FULL_PERCENT, REPAIR_PAUSE_MS,
};
use crate::state::Refusal;
use crate::state::model::{Group, State, Volume};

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
    /// For each such clone whose origin has unreadable blocks: the number of its holder's passes that have left them.
    failed_passes: BTreeMap<VolumeId, u32>,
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
    /// as copying a clone's parent data into the clone. Returns the clones that can be flattened, which may have a
    /// more urgent rank in `needy`.
    pub(super) fn add_to(
        &mut self,
        needy: &mut BTreeMap<VolumeId, Rank>,
        volumes: &BTreeSet<VolumeId>,
        state: &State,
        standings: &AvailabilityMap,
        now: Time,
        planted: Planted,
    ) -> Vec<VolumeId> {
        let mut flattens = Vec::new();
        self.requested.retain(|_, until| *until > now);
        self.backoff.retain(|_, until| *until > now);
        let is_flattening = |id: &VolumeId| state.volumes().get(id).is_some_and(|volume| volume.history.flatten);
        self.flattened.retain(|id, _| is_flattening(id));
        self.failed_passes.retain(|id, _| is_flattening(id));
        for (id, volume) in volumes.iter().map(|id| (id, &state.volumes()[id])) {
            let Some(rank) = self.rank(state, id, volume, planted) else {
                continue;
            };
            // A repair worker ejects unresponsive members, which is acceptable only if somebody waits for its work
            // (rule RW3).
            let is_space_wanted = rank == Rank::TableSync && is_short_of_space(state, *id, volume);
            let is_possible = state.groups_of(*id).all(|(_, group)| match rank {
                Rank::Urgent => reachable_replicas(volume, group, standings).is_some(),
                Rank::Flatten => can_write(volume, group, standings),
                Rank::TableSync if is_space_wanted => can_write(volume, group, standings),
                Rank::Repair(_) | Rank::TableSync | Rank::Balancing => {
                    group.in_sync.iter().all(|device| standings.is_up(device))
                }
            });
            if is_possible {
                let known = needy.entry(*id).or_insert(rank);
                *known = rank.min(*known);
                flattens.extend((rank == Rank::Flatten).then_some(*id));
            }
        }
        flattens
    }

    pub(super) fn rank(&self, state: &State, id: &VolumeId, volume: &Volume, planted: Planted) -> Option<Rank> {
        let is_untold = volume.history.is_table_pending() && !planted.is(Planted::LeftUntold);
        // Urgent because guests wait until an import is undone. An importer that is still alive keeps its volume.
        let is_to_undo = volume.history.import.is_some() && !volume.replicas_equal;
        if volume.is_evicted() || is_to_undo || (self.is_requested(id) && (is_untold || !volume.replicas_equal)) {
            Some(Rank::Urgent)
        } else if self.backoff.contains_key(id) {
            None
        } else if volume.history.flatten
            && volume.key.is_none()
            && state.is_readable(*id)
            && !state.tenants().get(&volume.tenant).is_some_and(|tenant| tenant.is_full)
            && state.check_space(*id, FLATTEN_FREE_PERCENT_MIN).is_ok()
        {
            Some(Rank::Flatten)
        } else {
            // A volume whose replicas may differ gets a repair worker anyway.
            (is_untold && volume.is_at_rest()).then_some(Rank::TableSync)
        }
    }
}

/// Whether a device of `volume` is nearly full, or its tenant has reached its quota. Devices free the space of a
/// deleted snapshot only when they get the new table.
fn is_short_of_space(state: &State, id: VolumeId, volume: &Volume) -> bool {
    let mut members = state.groups_of(id).flat_map(|(_, group)| &group.in_sync);
    members.any(|device| state.devices()[device].used_percent() >= NEARLY_FULL_PERCENT)
        || state.tenants().get(&volume.tenant).is_some_and(|tenant| tenant.is_full)
}

/// Whether a new holder of `volume` could write to `group`, if it ejected the members that are not up.
fn can_write(volume: &Volume, group: &Group, standings: &AvailabilityMap) -> bool {
    reachable_replicas(volume, group, standings).is_some_and(|replicas| replicas >= volume.quorums().in_sync_min())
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

    /// Records how many passes of the holder of `volume` over its origin have left only unreadable blocks.
    pub(crate) fn record_failed_flatten_passes(&mut self, volume: VolumeId, passes: u32) {
        match passes {
            0 => self.background_tasks.failed_passes.remove(&volume),
            _ => self.background_tasks.failed_passes.insert(volume, passes),
        };
    }

    /// Returns how many passes of the holder of `volume` over its origin have left only unreadable blocks.
    pub fn failed_flatten_passes(&self, volume: VolumeId) -> u32 {
        self.background_tasks.failed_passes.get(&volume).copied().unwrap_or(0)
    }

    /// Returns what the flattening of clone `id` is waiting for, as the end of a sentence that begins with "waiting
    /// for". Returns `None` if nothing that the leader knows of holds it up.
    pub fn flatten_obstacle(&self, state: &State, id: VolumeId, now: Time) -> Option<&'static str> {
        let volume = state.volumes().get(&id).filter(|it| it.history.flatten)?;
        let standings = AvailabilityMap::new(state, self, now, &HealSettings::of(state));
        let is_paused = self.paused.get(&id).is_some_and(|(until, _)| *until > now);
        if !state
            .groups_of(id)
            .all(|(_, group)| can_write(volume, group, &standings))
        {
            Some("more of its replicas to come online: see `cairn status`")
        } else if state.tenants().get(&volume.tenant).is_some_and(|tenant| tenant.is_full) {
            Some("its tenant to get below its quota")
        } else if state.fullest_percent(id) >= JOB_FULL_PERCENT - 1 {
            // A device stops a few blocks short of the limit.
            Some("free space, because it leaves the rest of a nearly full device to guests: see `cairn status`")
        } else if self.tasks.contains_key(&id) || self.is_held(id, state, now) {
            None
        } else if volume.is_held_for_guest() && self.displaceable(id, state, now).is_none() {
            Some("its client, which is not responding: a storage node takes over when it counts as dead")
        } else if volume.key.is_some() {
            Some("a guest to attach it, because storage nodes have no keys")
        } else if is_paused || self.background_tasks.backoff.contains_key(&id) {
            Some("its next attempt, because the last one made no progress: see `cairn status`")
        } else {
            Some("a storage node, because each flattens one clone at a time")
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
