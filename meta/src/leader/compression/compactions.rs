//! Follows the running compactions, and ends them. Devices repeat their progress, so a new leader learns it again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::admin;
use cairn_api::internal::CompactionProgress;
use cairn_proto::ids::{DeviceId, GroupId, GroupIndex, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;
use cairn_proto::units::ByteSize;

use crate::leader::{Context, Leader};
use crate::limits::{COMPACTION_STALL_MS, COMPACTIONS_MAX};
use crate::state::State;
use crate::state::command::{Command, EndCompaction};
use crate::state::nodes::space::percent;
use crate::state::volumes::compression::{CompactionFailure, EndedCompaction};

/// The progress of the running compactions, by their ids.
#[derive(Debug, Default)]
pub(crate) struct Compactions(BTreeMap<u64, Progress>);

#[derive(Debug)]
struct Progress {
    devices: BTreeMap<DeviceId, CompactionProgress>,
    advanced_at: Time,
}

impl Compactions {
    /// Records the progress of `device`. Ignores compactions that are not running, or do not concern the device.
    pub(crate) fn record(&mut self, state: &State, device: DeviceId, reports: &[CompactionProgress], now: Time) {
        for report in reports.iter().take(COMPACTIONS_MAX) {
            let volume = VolumeId(report.volume_id);
            let [first, last] = [0, u8::MAX].map(|index| GroupId {
                volume,
                index: GroupIndex(index),
            });
            let has_replica = state.groups_on(&device).range(first..=last).next().is_some();
            if has_replica && state.compression.running.get(&volume) == Some(&report.id) {
                let progress = self.progress(report.id, now);
                let last = progress.devices.insert(device, *report);
                if last.is_none_or(|last| !last.done && last.examined_blocks < report.examined_blocks) {
                    progress.advanced_at = now;
                }
            }
        }
    }

    fn progress(&mut self, id: u64, now: Time) -> &mut Progress {
        self.0.entry(id).or_insert_with(|| Progress {
            devices: BTreeMap::new(),
            advanced_at: now,
        })
    }
}

impl Leader {
    /// Checks that the existing volume `id` can be compacted, and that each of its groups has a replica to work on.
    pub(crate) fn check_compactable(&self, cx: &Context<'_>, id: VolumeId) -> Result<(), CompactionFailure> {
        cx.state.check_compactable(&cx.state.volumes()[&id])?;
        let working = self.compacting_devices(cx, id);
        let mut groups = cx.state.groups_of(id);
        match groups.all(|(_, group)| group.in_sync.iter().any(|it| working.contains(it))) {
            true => Ok(()),
            false => Err(CompactionFailure::ReplicaDown),
        }
    }

    /// Returns the devices that a compaction of `volume` waits for: those with an in-sync replica that are up. The
    /// others compress their replicas like any cold data, when they are back or rebuilt.
    fn compacting_devices(&self, cx: &Context<'_>, volume: VolumeId) -> BTreeSet<DeviceId> {
        let in_sync = cx.state.groups_of(volume).flat_map(|(_, group)| &group.in_sync);
        let is_up = |it: &&DeviceId| self.is_served(it, cx.now) && !self.report(it).is_some_and(|it| it.failed);
        in_sync.filter(is_up).copied().collect()
    }

    /// Returns the commands that end the compactions which have finished or can't finish.
    pub(crate) fn plan_compactions(&mut self, cx: &Context<'_>) -> Vec<Command> {
        let running = &cx.state.compression.running;
        self.term
            .compactions
            .0
            .retain(|id, _| running.values().any(|it| it == id));
        let mut commands = Vec::new();
        for (&volume, &id) in running {
            let obstacle = self.check_compactable(cx, volume).err();
            let devices = self.compacting_devices(cx, volume);
            let progress = self.term.compactions.progress(id, cx.now);
            let is_stalled =
                cx.now.saturating_since(progress.advanced_at) >= Duration::from_millis(COMPACTION_STALL_MS);
            let failure = obstacle.or(is_stalled.then_some(CompactionFailure::Stalled));
            let is_done = |device: &DeviceId| progress.devices.get(device).is_some_and(|it| it.done);
            if failure.is_some() || devices.iter().all(is_done) {
                let left = devices
                    .iter()
                    .filter_map(|it| Some(progress.devices.get(it)?.left_blocks));
                let left_bytes = left.fold(0, u64::saturating_add).saturating_mul(BLOCK_BYTES as u64);
                let failure = failure.or((left_bytes > 0).then_some(CompactionFailure::Incomplete));
                let ended = EndedCompaction {
                    id,
                    failure,
                    left_bytes,
                };
                commands.push(EndCompaction { volume, ended }.into());
            }
        }
        commands
    }

    /// Describes the latest compaction of `volume`, if it has had one.
    pub(crate) fn compaction_of(&self, state: &State, volume: VolumeId) -> Option<admin::Compaction> {
        let Some(&id) = state.compression.running.get(&volume) else {
            return state.compression.ended.get(&volume).map(|ended| admin::Compaction {
                id: ended.id,
                running: false,
                percent: if ended.failure.is_none() { 100 } else { 0 },
                error: ended.failure.map(|why| match ended.left_bytes {
                    0 => why.to_string(),
                    bytes => format!("{} of its replicas stay uncompressed, because {why}", ByteSize(bytes)),
                }),
            });
        };
        let sum = |of: fn(&CompactionProgress) -> u64| {
            let reports = self
                .term
                .compactions
                .0
                .get(&id)
                .into_iter()
                .flat_map(|it| it.devices.values());
            reports.map(of).fold(0, u64::saturating_add)
        };
        Some(admin::Compaction {
            id,
            running: true,
            percent: percent(sum(|it| it.examined_blocks), sum(|it| it.total_blocks)).min(99) as u32,
            error: None,
        })
    }
}
