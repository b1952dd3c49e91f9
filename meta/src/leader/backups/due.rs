//! Determines which scheduled backups and store sweeps are due. A schedule takes a snapshot only while the store's job
//! queue is short, so even 100,000 due volumes cost no jobs or snapshots until the movers get to them.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::VolumeId;

use super::movers::Movers;
use crate::leader::retention::slot;
use crate::limits::{BACKUP_RETRY_MS, RETENTION_COMMANDS_MAX, SCHEDULED_JOBS_MAX, STORE_SWEEP_MS, UNCONFIRMED_JOB_MS};
use crate::state::backups::{BackupRecord, FinishJob, JobKind, JobResult, JobSpec, METADATA_ID, QueueJob};
use crate::state::history::RequestId;
use crate::state::{Refusal, State};

/// Summary of the queued and running backup jobs of each backup store, used to decide whether a schedule may add more.
/// Covers only stores that a running backup worker serves.
#[derive(Debug, Default)]
pub struct Queues(BTreeMap<String, Queue>);

#[derive(Debug, Default)]
struct Queue {
    volumes: BTreeSet<VolumeId>,
    scheduled: usize,
    has_sweep: bool,
}

impl Queues {
    pub(crate) fn new(state: &State, movers: &Movers) -> Queues {
        let stores = movers.all().flat_map(|mover| &mover.stores);
        let mut queues = BTreeMap::from_iter(stores.map(|name| (name.clone(), Queue::default())));
        for order in state.backups.open.values().map(|job| &job.spec) {
            if let Some(queue) = queues.get_mut(&order.store) {
                queue
                    .volumes
                    .extend(order.owner.filter(|_| order.kind == JobKind::Backup));
                queue.scheduled += usize::from(!order.schedule.is_empty());
                queue.has_sweep |= order.kind == JobKind::Sweep;
            }
        }
        Queues(queues)
    }

    /// Returns the most overdue scheduled backup of volume `id`, and whether it should freeze the guest's file systems.
    /// `None` if none is due.
    pub(crate) fn due_backup(&self, state: &State, id: VolumeId, now_ms: u64) -> Option<(JobSpec, bool)> {
        let due = state
            .backup_schedules(id)
            .into_iter()
            .filter_map(|(name, store, schedule)| {
                let queue = self
                    .0
                    .get(store)
                    .filter(|it| it.scheduled < SCHEDULED_JOBS_MAX || id == METADATA_ID)?;
                let series = state.backups.series_in(store, id);
                let failed_ms = series.and_then(|it| it.failure.as_ref()).map(|(time_ms, _)| *time_ms);
                let rests = failed_ms.is_some_and(|it| it.abs_diff(now_ms) < BACKUP_RETRY_MS.min(schedule.every_ms));
                let slot = |unix_ms| slot(id, schedule.every_ms, unix_ms);
                let is_old =
                    |it: &BackupRecord| slot(it.time_ms) != slot(now_ms) && !it.is_current(state.volumes().get(&id));
                let saved = series.and_then(|it| it.scheduled.get(name));
                // Only a successful backup clears `backup-failing`, so run one even for an idle volume whose manual
                // backup failed.
                let is_needed = saved.is_none_or(is_old) || series.is_some_and(|it| it.failing().is_some());
                let is_due = !rests && !queue.volumes.contains(&id) && is_needed;
                is_due.then(|| (saved.map(|it| it.time_ms), name, store, schedule))
            });
        let (_, name, store, schedule) = due.min_by_key(|(saved_ms, ..)| *saved_ms)?;
        let order = JobSpec {
            store: store.to_string(),
            schedule: name.to_string(),
            keep: schedule.keep,
            ..JobSpec::default()
        };
        Some((order, schedule.freeze))
    }

    /// Returns commands that enqueue the due jobs that need no volume snapshot: the scheduled backup of the cluster's
    /// metadata, and sweeps (garbage collection) of backup stores.
    pub(crate) fn due_jobs(&self, state: &State, now_ms: u64) -> Vec<QueueJob> {
        let unswept = state.backups.stores.iter().filter(|(name, store)| {
            let (last_ms, pause_ms) = match &store.sweep {
                Some(end) if store.sweep_failure().is_some() => (end.time_ms, STORE_SWEEP_MS.1),
                Some(end) => (end.time_ms, STORE_SWEEP_MS.0),
                None => (store.since_ms, STORE_SWEEP_MS.0),
            };
            // Do not sweep a store that this cluster has only restored from: its credentials may be read-only.
            store.is_written
                && self.0.get(*name).is_some_and(|it| !it.has_sweep)
                && last_ms.abs_diff(now_ms) >= pause_ms
        });
        let sweeps = unswept.map(|(name, _)| JobSpec {
            kind: JobKind::Sweep,
            store: name.clone(),
            ..JobSpec::default()
        });
        let orders = sweeps.chain(self.due_backup(state, METADATA_ID, now_ms).map(|(order, _)| order));
        let job = |(order, number): (JobSpec, u128)| QueueJob {
            request: RequestId(((u128::from(now_ms) << 64) | number).to_be_bytes()),
            spec: Box::new(order),
        };
        orders.zip(0..).map(job).collect()
    }
}

/// Returns commands that fail the scheduled backup jobs whose snapshots the devices have not confirmed within
/// `UNCONFIRMED_JOB_MS`. Without that: 1. A few hundred volumes are unavailable. 2. Their jobs cannot start, and fill
/// the store's queue. 3. No healthy volume gets a backup.
pub(crate) fn stalled(state: &State, now_ms: u64) -> Vec<FinishJob> {
    let stalled = state.backups.open.iter().filter(|(_, job)| {
        let snapshot = || {
            state
                .volumes()
                .get(&job.spec.owner?)?
                .history
                .snapshots
                .get(&job.snapshot?)
        };
        job.creator.is_empty()
            && now_ms.saturating_sub(job.created_ms) >= UNCONFIRMED_JOB_MS
            && snapshot().is_some_and(|it| it.is_unconfirmed())
    });
    let why = Refusal::new(
        Code::GroupWaits,
        "the volume's devices have not confirmed the snapshot: see `cairn status`",
    );
    let end = Box::new(JobResult {
        failure: Some(why.into()),
        ..JobResult::default()
    });
    stalled
        .take(RETENTION_COMMANDS_MAX)
        .map(|(id, _)| FinishJob {
            id: *id,
            end: end.clone(),
            ..FinishJob::default()
        })
        .collect()
}
