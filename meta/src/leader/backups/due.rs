//! Determines which scheduled backups and store sweeps are due. A schedule takes a snapshot only while the store's job
//! queue is short, so even 100,000 due volumes cost no jobs or snapshots until the movers get to them.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::planted::Planted;

use super::movers::Movers;
use crate::state::sets::VolumeSet;

use crate::limits::{
    BACKUP_RETRY_MS, RETENTION_COMMANDS_MAX, SCHEDULED_JOBS_MAX, SCHEDULED_JOBS_RESERVED, STORE_SWEEP_MS,
    UNCONFIRMED_JOB_MS, WINDOW_JOBS_PER_MOVER,
};
use crate::state::backups::{BackupRecord, FinishJob, JobKind, JobResult, JobSpec, METADATA_ID, QueueJob, tenant_of};
use crate::state::history::RequestId;
use crate::state::schedules::{Schedule, Timing};
use crate::state::{Refusal, State};

/// Summary of the queued and running backup jobs of each backup store, used to decide whether a schedule may add more.
/// Covers only stores that a running backup worker serves.
#[derive(Debug, Default)]
pub struct Queues {
    stores: BTreeMap<String, Queue>,
    planted: Planted,
    /// The devices that are known to be down. A set leaves out the members that need them (rule VS7).
    pub(crate) unresponsive: Vec<DeviceId>,
}

#[derive(Debug, Default)]
struct Queue {
    volumes: BTreeSet<VolumeId>,
    scheduled: usize,
    /// Tenants that have a scheduled job in the queue.
    tenants: BTreeSet<String>,
    has_sweep: bool,
    /// Number of running movers that serve the store.
    movers: usize,
    /// Number of backups whose schedule has a window, by tenant.
    with_window: BTreeMap<String, usize>,
}

/// A scheduled backup that is due.
#[derive(Debug)]
pub(crate) struct DueBackup {
    pub(crate) order: JobSpec,
    /// Whether the guests' file systems are to be frozen.
    pub(crate) freeze: bool,
    /// The volumes to back up at the same instant. `None` if the volume is backed up alone.
    pub(crate) set: Option<VolumeSet>,
}

impl Queue {
    /// Returns whether a mover would soon start another backup of `tenant`, as a schedule with a window requires.
    fn is_short_for(&self, tenant: &str) -> bool {
        self.with_window.get(tenant).copied().unwrap_or(0) < self.movers * WINDOW_JOBS_PER_MOVER
    }

    /// Returns whether a schedule may add a job for the volume `id`. Some places are reserved, because a tenant with
    /// thousands of due volumes would otherwise take each place that becomes free.
    fn has_room_for(&self, state: &State, id: VolumeId) -> bool {
        let is_new_tenant = || {
            state
                .volumes()
                .get(&id)
                .is_some_and(|it| !self.tenants.contains(&it.tenant))
        };
        id == METADATA_ID
            || self.scheduled < SCHEDULED_JOBS_MAX
            || (self.scheduled < SCHEDULED_JOBS_MAX + SCHEDULED_JOBS_RESERVED && is_new_tenant())
    }
}

impl Queues {
    pub(crate) fn new(state: &State, movers: &Movers) -> Queues {
        let mut queues = BTreeMap::<String, Queue>::new();
        for store in movers.all().flat_map(|mover| &mover.stores) {
            queues.entry(store.clone()).or_default().movers += 1;
        }
        for order in state.backups.open.values().map(|job| &job.spec) {
            if let Some(queue) = queues.get_mut(&order.store) {
                queue
                    .volumes
                    .extend(order.owner.filter(|_| order.kind == JobKind::Backup));
                queue.scheduled += usize::from(!order.schedule.is_empty());
                if !order.schedule.is_empty() {
                    queue.tenants.insert(tenant_of(&order.volume).to_string());
                }
                queue.has_sweep |= order.kind == JobKind::Sweep;
                let owner = order.owner.filter(|_| order.kind == JobKind::Backup);
                let schedule = owner.and_then(|id| state.backup_schedule(id, &order.store, &order.schedule));
                if schedule.is_some_and(|it| it.options.window.is_some()) {
                    *queue
                        .with_window
                        .entry(tenant_of(&order.volume).to_string())
                        .or_default() += 1;
                }
            }
        }
        Queues {
            stores: queues,
            planted: movers.planted(),
            unresponsive: Vec::new(),
        }
    }

    /// Returns the periods and the window of `schedule`.
    pub(crate) fn timing(&self, schedule: &Schedule) -> Timing {
        schedule.timing(self.planted)
    }

    /// Returns the most overdue scheduled backup of volume `id`. `None` if none is due.
    pub(crate) fn due_backup(&self, state: &State, id: VolumeId, now_ms: u64) -> Option<DueBackup> {
        let due = state
            .backup_schedules(id)
            .into_iter()
            .filter_map(|(name, store, schedule)| {
                let queue = self.stores.get(store).filter(|it| it.has_room_for(state, id))?;
                let timing = self.timing(schedule);
                let tenant = state.volumes().get(&id).map_or("", |it| it.tenant.as_str());
                let may_start =
                    schedule.options.window.is_none() || (timing.is_open(now_ms) && queue.is_short_for(tenant));
                if !may_start {
                    return None;
                }
                let set = schedule.options.group_by.as_ref().and_then(|_| state.set_of(id, name));
                let set = set.filter(|_| !self.planted.is(Planted::SetTakenApart));
                let members = set
                    .as_ref()
                    .map_or(std::slice::from_ref(&id), |it| it.volumes.as_slice());
                let is_blocked = |member: &VolumeId| {
                    let failure = state
                        .backups
                        .series_in(store, *member)
                        .and_then(|it| it.failure.as_ref());
                    let pause_ms = BACKUP_RETRY_MS.min(schedule.every_ms);
                    let rests = failure.is_some_and(|(time_ms, _)| time_ms.abs_diff(now_ms) < pause_ms);
                    rests || queue.volumes.contains(member)
                };
                // Rule VS1: the members of a set share their periods.
                let slot = |unix_ms| timing.period(members[0], unix_ms);
                let is_current = |it: &BackupRecord| {
                    it.is_current(state.volumes().get(&id))
                        && set.as_ref().is_none_or(|set| state.is_set_complete(set, name))
                };
                let is_old = |it: &BackupRecord| slot(it.time_ms) != slot(now_ms) && !is_current(it);
                let series = state.backups.series_in(store, id);
                let saved = series.and_then(|it| it.scheduled.get(name));
                let has_joined = set
                    .as_ref()
                    .is_some_and(|set| state.set_history(id, name).is_none_or(|it| it.name != set.name));
                // Only a successful backup clears `backup-failing`, so run one even for an idle volume whose manual
                // backup failed.
                let is_needed =
                    has_joined || saved.is_none_or(is_old) || series.is_some_and(|it| it.failing().is_some());
                let is_due = is_needed && !members.iter().any(is_blocked);
                is_due.then(|| (saved.map(|it| it.time_ms), name, store, schedule, set))
            });
        let (_, name, store, schedule, set) = due.min_by_key(|(saved_ms, ..)| *saved_ms)?;
        let order = JobSpec {
            store: store.to_string(),
            schedule: name.to_string(),
            ..JobSpec::default()
        };
        Some(DueBackup {
            order,
            freeze: schedule.freeze,
            set,
        })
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
                && self.stores.get(*name).is_some_and(|it| !it.has_sweep)
                && last_ms.abs_diff(now_ms) >= pause_ms
        });
        let sweeps = unswept.map(|(name, _)| JobSpec {
            kind: JobKind::Sweep,
            store: name.clone(),
            ..JobSpec::default()
        });
        let orders = sweeps.chain(self.due_backup(state, METADATA_ID, now_ms).map(|due| due.order));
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

/// Returns commands that fail the queued backups of the tenants that have reached their backup quota.
pub(crate) fn over_quota(state: &State, movers: &Movers) -> Vec<FinishJob> {
    let failed = state.backups.open.iter().filter_map(|(id, job)| {
        let refusal = state.check_job_quota(&job.spec).err()?;
        movers.holder_of(*id).is_none().then(|| FinishJob {
            id: *id,
            end: Box::new(JobResult {
                failure: Some(refusal.into()),
                ..JobResult::default()
            }),
            ..FinishJob::default()
        })
    });
    failed.take(RETENTION_COMMANDS_MAX).collect()
}
