//! Selects what the leader deletes automatically: expired snapshots and trash, abandoned imports, ended locks, and data
//! purged to free space.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_calendar::RestorePoint;
use cairn_proto::ids::{DeviceId, Layer, VolumeId};
use cairn_proto::planted::Planted;

use super::PlanInputs;
use crate::limits::{RETENTION_COMMANDS_MAX, ROOM_FREE_PERCENT, ROOM_REPLICAS_MAX};
use crate::state::State;
use crate::state::command::{Command, DeleteSnapshots, DropFormerKeys, EndLocks, PurgeVolume, UndoImport, VolumeRef};
use crate::state::history::{Snapshot, SnapshotKind, SnapshotOptions};
use crate::state::model::{Device, DeviceState};
use crate::state::schedules::Schedule;
use crate::state::volumes::reclaim::{Demand, ReclaimPlanner};

/// A candidate for automatic deletion: a volume id and the number of one of its snapshots. Without a snapshot number,
/// the candidate is the whole volume, which is in the trash.
type Victim = (VolumeId, Option<Layer>);

impl PlanInputs<'_> {
    /// Returns commands that undo the imports into volumes `ids` whose clients have gone away.
    pub(super) fn abandoned_imports(&self, ids: Vec<VolumeId>) -> impl Iterator<Item = Command> {
        ids.into_iter().filter_map(|id| {
            let (id, volume) = self.state.volumes().get_key_value(&id)?;
            let is_due = |_: &_| !(self.is_in_doubt)(*id) && !self.state.is_restore_target(*id);
            let import = volume.abandoned_import().filter(is_due)?;
            Some(UndoImport { volume: *id, import }.into())
        })
    }

    /// Returns commands that remove the expired snapshot locks (protection against deletion) of the volumes `ids`. A
    /// lock must have expired by both the wall clock and the elapsed time that leaders have committed to the Raft log,
    /// so that a wrong wall clock cannot end it early.
    pub(super) fn ended_locks(&self, ids: Vec<VolumeId>) -> impl Iterator<Item = Command> {
        let ended = ids.into_iter().filter_map(|volume| {
            let agreed_ms = self.unix_ms.filter(|_| !(self.is_in_doubt)(volume))?;
            let snapshots = self.state.volumes().get(&volume)?.history.snapshots.values();
            let is_due = snapshots
                .filter_map(|it| it.lock)
                .any(|it| it.is_over(agreed_ms, self.state.lock_clock_ms()));
            is_due.then(|| EndLocks { volume, agreed_ms }.into())
        });
        ended.take(RETENTION_COMMANDS_MAX)
    }

    /// Returns commands that drop the former keys of the volumes `ids` whose time is over.
    pub(super) fn outdated_keys(&self, ids: Vec<VolumeId>) -> impl Iterator<Item = Command> {
        let outdated = ids.into_iter().filter_map(|volume| {
            let agreed_ms = self.unix_ms?;
            let is_due = self.state.former_keys(volume).iter().any(|it| it.until_ms <= agreed_ms);
            is_due.then(|| DropFormerKeys { volume, agreed_ms }.into())
        });
        outdated.take(RETENTION_COMMANDS_MAX)
    }

    /// Returns commands that delete, among the volumes `ids`, those whose time in the trash is over, and snapshots that
    /// have expired or that their schedule no longer keeps. A trashed volume keeps its snapshots, so a restore brings
    /// them back. The exception is a retained volume (deleted, but kept because its snapshots are still usable), whose
    /// snapshots do expire.
    pub(super) fn outdated(&self, ids: Vec<VolumeId>) -> impl Iterator<Item = Command> {
        let sure = ids.into_iter().filter(|id| !(self.is_in_doubt)(*id));
        let volumes = sure.filter_map(|id| self.state.volumes().get_key_value(&id));
        volumes.flat_map(move |(id, volume)| {
            let is_over = |end: Option<u64>| end.zip(self.unix_ms).is_some_and(|(end, now)| end <= now);
            if let Some(stay) = volume.trash.filter(|_| !volume.is_retained()) {
                let is_due = is_over(stay.until_ms) && !self.state.is_protected(*id);
                return Vec::from_iter(is_due.then(|| self.delete((*id, None), "the trash retention period expired")));
            }
            let expired = deletable(self.state, *id).filter(|(_, snapshot)| is_over(snapshot.expires_ms));
            let mut outdated =
                BTreeMap::from_iter(expired.map(|(layer, _)| (layer, "the snapshot expired".to_string())));
            for (name, schedule) in self.state.snapshot_schedules(volume) {
                let surplus = self.surplus(*id, name, schedule);
                let cause = || match schedule.time_rules(None).is_empty() {
                    true => format!("schedule `{name}` keeps only the newest {}", schedule.keep),
                    false => format!("no retention rule of schedule `{name}` keeps it"),
                };
                outdated.extend(surplus.into_iter().map(|layer| (layer, cause())));
            }
            outdated.retain(|layer, _| !volume.history.snapshots[layer].is_or_will_be_locked(self.unix_ms));
            let unread = outdated.into_iter().filter(|(layer, _)| !(self.is_read)(*id, *layer));
            unread
                .map(|(layer, cause)| self.delete((*id, Some(layer)), &cause))
                .collect()
        })
    }

    /// Returns the snapshots of volume `id` that the schedule `name` has taken, and no longer keeps.
    fn surplus(&self, id: VolumeId, name: &str, schedule: &Schedule) -> Vec<Layer> {
        let own = Vec::from_iter(by_priority(self.state, id, name));
        let points = Vec::from_iter(own.iter().map(|(_, it)| RestorePoint {
            taken_ms: it.taken_ms,
            is_good: true,
        }));
        let kept = schedule.time_rules(self.unix_ms).kept(&points);
        let older = own.into_iter().enumerate().skip(schedule.keep_newest() as usize);
        let surplus = older.filter(|(index, (_, it))| !kept.contains(index) && !it.is_cloned());
        surplus.map(|(_, (layer, _))| layer).collect()
    }

    /// Returns commands that delete just enough trashed volumes and scheduled snapshots for each full device to regain
    /// `ROOM_FREE_PERCENT` percent of free space. `from` is the device at which the search resumes.
    pub(super) fn free_space(&self, from: &mut DeviceId) -> Vec<Command> {
        let lacking = |device: &Device| {
            let free = device.capacity_bytes.saturating_sub(device.used_bytes);
            (device.capacity_bytes / 100 * ROOM_FREE_PERCENT).saturating_sub(free)
        };
        let devices = self.state.devices().iter();
        let working = devices.filter(|(_, device)| device.state == DeviceState::Active && !device.unresponsive);
        let full = BTreeMap::from_iter(working.filter(|(_, device)| lacking(device) > 0));
        // One node may be wrong or compromised, so a second node with a replica of the volume must be full too.
        let is_confirmed = |volume: VolumeId, first: &Device| {
            let mut members = self.state.groups_of(volume).flat_map(|(_, group)| &group.in_sync);
            members.any(|member| full.get(member).is_some_and(|other| other.node != first.node))
        };
        let mut chosen = BTreeSet::new();
        let mut commands = Vec::new();
        let first = std::mem::take(from);
        let mut visited = 0;
        for (id, device) in full.iter().skip_while(|(id, _)| ***id < first) {
            if visited >= ROOM_REPLICAS_MAX {
                *from = **id;
                break;
            }
            visited += self.state.groups_on(id).len();
            let mut lacking = lacking(device);
            let message = self.state.describe_device(id);
            let cause =
                format!("{message} had less than {ROOM_FREE_PERCENT} % free space, and purge-when-full is enabled");
            for (victim, bytes) in self
                .victims_on(id)
                .filter(|((volume, _), _)| is_confirmed(*volume, device))
            {
                if lacking == 0 || commands.len() >= RETENTION_COMMANDS_MAX {
                    break;
                }
                commands.extend(chosen.insert(victim).then(|| self.delete(victim, &cause)));
                lacking = lacking.saturating_sub(bytes);
            }
        }
        commands
    }

    /// Returns commands that purge just enough volumes deleted with `when_unused`, oldest first, for each full tenant
    /// to fall below its quota of used bytes (rule TR2).
    pub(super) fn free_quotas(&self) -> Vec<Command> {
        let state = self.state;
        let full = state.tenants().iter().filter(|(_, tenant)| tenant.is_full);
        let mut used = BTreeMap::from_iter(full.map(|(name, _)| (name, self.usage.tenants.used_bytes(name))));
        if used.is_empty() {
            return Vec::new();
        }
        let candidates = state.watchlist().ageing.iter().filter_map(|id| {
            let volume = &state.volumes()[id];
            let since_ms = volume.trash.filter(|_| used.contains_key(&volume.tenant))?.since_ms;
            let may_purge = state.is_reclaimable(*id) && !volume.is_retained() && !(self.is_in_doubt)(*id);
            may_purge.then_some((since_ms, *id))
        });
        let cause = "it was deleted with --when-unused, its tenant was full, and purge-when-full is enabled";
        let mut commands = Vec::new();
        for (_, id) in BTreeSet::from_iter(candidates) {
            let tenant = &state.volumes()[&id].tenant;
            let bytes = self.usage.sum(state, id, None, None).unwrap_or_default().new;
            if let Some(used) = used.get_mut(tenant)
                && state.tenants()[tenant].quotas.is_filled_by(*used)
                && bytes > 0
                && commands.len() < RETENTION_COMMANDS_MAX
            {
                *used = used.saturating_sub(bytes);
                commands.push(self.delete((id, None), cause));
            }
        }
        commands
    }

    /// Returns the early purges after which volume `id` can get one more snapshot (rule TR1).
    pub(super) fn free_snapshot_place(&self, id: VolumeId) -> Vec<Command> {
        let Some((volume, time_ms)) = self.state.volumes().get(&id).zip(self.unix_ms) else {
            return Vec::new();
        };
        let names = vec![(id, volume.history.free_name("scheduled"))];
        let planner = ReclaimPlanner {
            demand: &Demand::Snapshots(names, SnapshotOptions::default()),
            by: None,
            time_ms,
            planted: Planted::Nothing,
        };
        let purges = planner.plan(self.state);
        let is_in_doubt = |it: &PurgeVolume| self.state.find(&it.volume).is_ok_and(|(id, _)| (self.is_in_doubt)(id));
        if purges.iter().any(is_in_doubt) {
            return Vec::new();
        }
        let purges = purges.into_iter().take(RETENTION_COMMANDS_MAX);
        purges.map(Command::from).collect()
    }

    /// Returns the deletions known to free space on `device`, with the bytes that each frees. Snapshots of the
    /// fastest-growing volume come first, then the trash, then other volumes' snapshots, each oldest first.
    fn victims_on(&self, device: &DeviceId) -> impl Iterator<Item = (Victim, u64)> {
        let volumes = BTreeSet::from_iter(self.state.groups_on(device).iter().map(|group| group.volume));
        let growth = |id: &VolumeId| (self.usage.growth(self.state, *id, self.now), Reverse(*id));
        let live = volumes.iter().filter(|id| self.state.volumes()[id].trash.is_none());
        let growing = live.max_by_key(|id| growth(id)).filter(|id| growth(id).0 > 0).copied();
        let mut victims = BTreeSet::new();
        for id in volumes.into_iter().filter(|id| !(self.is_in_doubt)(*id)) {
            let volume = &self.state.volumes()[&id];
            let usage = |layer| self.usage.sum(self.state, id, layer, Some(device)).unwrap_or_default();
            // Take only one snapshot per volume at a time, because the space that two would free together is unknown.
            let spare = deletable(self.state, id).filter(|(layer, snapshot)| {
                let is_newest = by_priority(self.state, id, &snapshot.schedule)
                    .next()
                    .is_some_and(|it| it.0 == *layer);
                !snapshot.schedule.is_empty() && !is_newest && !snapshot.is_cloned() && !(self.is_read)(id, *layer)
            });
            let spare = spare.filter(|(_, snapshot)| !snapshot.is_or_will_be_locked(self.unix_ms));
            let mut spare = spare.map(|(layer, it)| (it.taken_ms, Some(layer), usage(Some(layer)).exclusive));
            let victim = match volume.trash {
                Some(_) if volume.is_retained() || self.state.is_protected(id) => None,
                Some(stay) => stay.until_ms.map(|_| (stay.since_ms, None, usage(None).new)),
                // The devices have not carried out the last deletion yet, which may be enough.
                None if volume.history.is_table_pending() && !volume.is_held_for_guest() => None,
                None => spare.find(|(.., bytes)| *bytes > 0),
            };
            let Some((time_ms, layer, bytes)) = victim.filter(|(.., bytes)| *bytes > 0) else {
                continue;
            };
            let bytes = self.usage.estimate_stored(self.state, id, bytes);
            if growing == Some(id) {
                // No other volume loses anything while the fastest-growing one has a snapshot to delete.
                return vec![((id, layer), bytes)].into_iter();
            }
            victims.insert((layer.is_some(), time_ms, ((id, layer), bytes)));
        }
        Vec::from_iter(victims.into_iter().map(|(.., victim)| victim)).into_iter()
    }

    fn delete(&self, (id, layer): Victim, cause: &str) -> Command {
        let cause = cause.to_string();
        match layer {
            Some(layer) => DeleteSnapshots {
                snapshots: vec![(id, layer)],
                when_unused: true,
                cause,
                ..Default::default()
            }
            .into(),
            None => PurgeVolume {
                volume: VolumeRef::Id(id),
                trash_record: self.state.volumes()[&id].trash,
                cause,
            }
            .into(),
        }
    }
}

/// Iterates over the snapshots of volume `id` that the leader may consider for automatic deletion, oldest first.
/// Skips those that may be in use without the leader's knowledge, because a recovery of lost metadata may have
/// missed their clones or the client that has attached the volume.
fn deletable(state: &State, id: VolumeId) -> impl DoubleEndedIterator<Item = (Layer, &Snapshot)> {
    let volume = &state.volumes()[&id];
    let all = volume.history.snapshots.iter().map(|(layer, it)| (*layer, it));
    all.filter(|(_, snapshot)| {
        snapshot.kind == SnapshotKind::Live && !snapshot.is_point() && !snapshot.may_have_clones && !volume.unclaimed
    })
}

/// Iterates over the snapshots that `schedule` has taken of volume `id`, those most worth keeping first. Newer ones
/// come first, except that snapshots with the same content as a newer one come last. Otherwise identical snapshots
/// of a guest that only reads would push out all the distinct ones.
pub(super) fn by_priority<'a>(
    state: &'a State,
    id: VolumeId,
    schedule: &str,
) -> impl Iterator<Item = (Layer, &'a Snapshot)> {
    let mut different = Vec::<(Layer, &Snapshot)>::new();
    let mut equal = Vec::new();
    for (layer, snapshot) in deletable(state, id).rev().filter(|(_, it)| it.schedule == schedule) {
        match different.last().is_some_and(|(_, newer)| newer.equals(snapshot)) {
            true => equal.push((layer, snapshot)),
            false => different.push((layer, snapshot)),
        }
    }
    different.into_iter().chain(equal)
}
