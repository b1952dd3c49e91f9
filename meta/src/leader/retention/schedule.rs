//! Decides when scheduled snapshots are taken.
//!
//! A schedule divides time into slots, with a different offset for each volume. A snapshot is due if the last one is
//! from a different slot. Missed slots therefore cause only one catch-up snapshot, and a snapshot stamped by a wrong
//! clock blocks nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;

use super::PlanInputs;
use crate::leader::snapshot_jobs::{JobRequest, Progress, SnapshotJobs};
use crate::limits::{SCHEDULE_PAUSE_MS, SCHEDULE_TIMEOUT_MS, SCHEDULED_AT_ONCE_MAX, SWEEP_MAX};
use crate::state::Refusal;
use crate::state::backups::snapshot_name;
use crate::state::history::{RequestId, SnapshotKind, SnapshotOptions, utc_stamp};
use crate::state::model::Volume;
use crate::state::watchlist::SweepCursor;

#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// Scheduled snapshots in progress, each with its deadline.
    in_progress: BTreeMap<VolumeId, (JobRequest, Time)>,
    /// Volumes whose scheduled snapshot has failed and is still due, with the time of the next retry and the error.
    pub(super) failing: BTreeMap<VolumeId, (Time, Refusal)>,
    /// Volume at which the scan for due snapshots resumes, so that failing volumes cannot starve the others.
    cursor: VolumeId,
    rechecked: SweepCursor<VolumeId>,
}

impl Scheduler {
    /// Starts the scheduled snapshots that are due and polls those in progress. Returns a log message for each one that
    /// has failed.
    pub(super) fn step(&mut self, moment: &PlanInputs<'_>, snapshot_jobs: &mut SnapshotJobs) -> Vec<String> {
        let now = moment.now;
        let volumes = moment.state.volumes();
        let mut failures = Vec::new();
        for id in self
            .rechecked
            .next(|from| self.failing.range(from..).map(|(id, _)| *id))
        {
            if volumes.get(&id).is_none_or(|volume| due(moment, id, volume).is_none()) {
                self.failing.remove(&id);
            }
        }
        let ids = moment.state.maybe_scheduled();
        for (visited, id) in ids.range(self.cursor..).chain(ids.range(..self.cursor)).enumerate() {
            if self.in_progress.len() >= SCHEDULED_AT_ONCE_MAX || visited >= SWEEP_MAX {
                self.cursor = *id;
                break;
            }
            if !self.in_progress.contains_key(id)
                && self.failing.get(id).is_none_or(|(again, _)| *again <= now)
                && let Some(request) = due(moment, *id, &volumes[id])
            {
                self.in_progress
                    .insert(*id, (request, now + Duration::from_millis(SCHEDULE_TIMEOUT_MS)));
            }
        }
        self.in_progress.retain(|id, (request, until)| {
            let why = match snapshot_jobs.submit(moment.state, now, None, request.clone()) {
                Progress::Done => return false,
                Progress::Waiting(_) if now < *until => return true,
                Progress::Waiting(what) => {
                    Refusal::new(cairn_api::Code::Timeout, format!("timed out waiting for {what}"))
                }
                Progress::Refused(refusal) => refusal,
            };
            failures.extend(
                volumes
                    .get(id)
                    .map(|volume| format!("scheduled snapshot of volume `{}` failed: {}", volume.name, why.message)),
            );
            self.failing
                .insert(*id, (now + Duration::from_millis(SCHEDULE_PAUSE_MS), why));
            false
        });
        failures
    }
}

fn due(moment: &PlanInputs<'_>, id: VolumeId, volume: &Volume) -> Option<JobRequest> {
    let now_ms = moment
        .unix_ms
        .filter(|_| volume.trash.is_none() && volume.history.import.is_none())?;
    let request = RequestId(((u128::from(now_ms) << 64) | u128::from(hash_id(id))).to_be_bytes());
    let backup = moment
        .queues
        .due_backup(moment.state, id, now_ms)
        .map(|(order, freeze)| {
            let name = snapshot_name(&order.store, request);
            (
                name,
                SnapshotOptions {
                    freeze,
                    job: Some(Box::new(order)),
                    ..SnapshotOptions::default()
                },
            )
        });
    // Check backups first: in a large cluster a frequent snapshot is due on every scan and would starve them.
    let (name, details) = backup.or_else(|| due_snapshot(moment, id, volume, now_ms))?;
    (!(moment.is_in_doubt)(id)).then(|| JobRequest::Snapshots {
        names: vec![(id, name)],
        details: SnapshotOptions { id: request, ..details },
    })
}

fn due_snapshot(
    moment: &PlanInputs<'_>,
    id: VolumeId,
    volume: &Volume,
    now_ms: u64,
) -> Option<(String, SnapshotOptions)> {
    let (schedule, settings) = moment.state.snapshot_schedules(volume).find(|(name, schedule)| {
        let last = volume
            .history
            .snapshots
            .values()
            .rfind(|it| it.kind == SnapshotKind::Live && it.schedule == *name);
        let slot = |unix_ms| slot(id, schedule.every_ms, unix_ms);
        last.is_none_or(|last| slot(last.taken_ms) != slot(now_ms) && volume.may_differ_from(last))
    })?;
    // Truncate the timestamp to whole minutes.
    let name = volume.history.free_name(&format!("auto-{:.13}Z", utc_stamp(now_ms)));
    let details = SnapshotOptions {
        schedule: schedule.to_string(),
        lock_ms: settings.lock_ms,
        freeze: settings.freeze,
        ..SnapshotOptions::default()
    };
    Some((name, details))
}

/// Hashes a volume id by multiplying it by the golden ratio, which spreads consecutive ids evenly.
fn hash_id(id: VolumeId) -> u64 {
    id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

pub(crate) fn slot(id: VolumeId, every_ms: u64, unix_ms: u64) -> u64 {
    let shift_ms = ((u128::from(hash_id(id)) * u128::from(every_ms)) >> 64) as u64;
    unix_ms.saturating_add(shift_ms) / every_ms
}
