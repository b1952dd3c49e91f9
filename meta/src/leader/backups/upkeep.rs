//! Determines which regular verifications and expiries of backups are due, and gives each job its retention rules.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::internal::JobRetention;
use cairn_api::names::METADATA;
use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;

use super::movers::Movers;
use crate::limits::{EXPIRY_EVERY_MS, EXPIRY_JOBS_MAX, UPKEEP_RETRY_MS};
use crate::state::State;
use crate::state::backups::{Job, JobKind, JobSpec, METADATA_ID, QueueJob, SeriesKey};
use crate::state::collections::watchlist::SweepCursor;
use crate::state::history::RequestId;
use crate::state::schedules::Timing;
use crate::state::schedules::upkeep::UpkeepTask;

/// First number in the request ids of upkeep jobs. The leader's other jobs of the same millisecond have lower ones.
const FIRST_REQUEST: u128 = 1 << 32;

/// The leader's position in its scans for due upkeep.
#[derive(Debug, Default)]
pub(crate) struct UpkeepPlanner {
    series: SweepCursor<SeriesKey>,
    deleted: SweepCursor<VolumeId>,
}

impl UpkeepPlanner {
    /// Returns the commands that queue the due jobs of the next batch of volumes. `now_ms` is the agreed Unix time.
    pub(crate) fn step(&mut self, state: &State, movers: &Movers, now_ms: u64) -> Vec<QueueJob> {
        let series = self
            .series
            .next(|from| state.backups.series.range(from..).map(|(key, _)| *key));
        let deleted = self.deleted.next(|from| {
            let later = state.upkeep.deleted.range(UpkeepTask::first_of(from)..);
            later.map(|(task, _)| task.volume)
        });
        let ids = BTreeSet::from_iter(series.into_iter().map(|(id, _)| id).chain(deleted));
        let due = ids.into_iter().flat_map(|id| {
            let mut due = due_for_existing(state, id, now_ms, movers.planted());
            due.extend(due_for_deleted(state, id, now_ms));
            due
        });
        let mut room = Room::new(state, movers);
        let job = |(spec, number): (JobSpec, u128)| QueueJob {
            request: RequestId(((u128::from(now_ms) << 64) | number).to_be_bytes()),
            spec: Box::new(spec),
        };
        due.filter(|spec| spec.kind != JobKind::Expire || !state.is_restoring_from(&spec.store, &spec.series))
            .filter(|spec| room.admit(spec))
            .zip(FIRST_REQUEST..)
            .map(job)
            .collect()
    }
}

/// The open jobs that limit new upkeep jobs.
struct Room<'a> {
    movers: &'a Movers,
    /// The volumes that have an open job, each with the name of the job's store.
    busy: BTreeSet<(VolumeId, String)>,
    /// Number of open jobs of schedules, by store name and kind.
    counts: BTreeMap<(String, JobKind), usize>,
}

impl<'a> Room<'a> {
    fn new(state: &State, movers: &'a Movers) -> Room<'a> {
        let mut room = Room {
            movers,
            busy: BTreeSet::new(),
            counts: BTreeMap::new(),
        };
        state.backups.open.values().for_each(|job| room.add(&job.spec));
        room
    }

    fn add(&mut self, spec: &JobSpec) {
        self.busy.extend(spec.owner.map(|id| (id, spec.store.clone())));
        *self.counts.entry((spec.store.clone(), spec.kind)).or_default() += usize::from(!spec.schedule.is_empty());
    }

    /// Counts the job as open if there is room for it, and returns whether there was.
    fn admit(&mut self, spec: &JobSpec) -> bool {
        let movers = self.movers.all().filter(|it| it.stores.contains(&spec.store)).count();
        let limit = match spec.kind {
            // A verification may take hours. With one for each mover, backups keep the other slots.
            JobKind::Verify => movers,
            _ => movers.min(1) * EXPIRY_JOBS_MAX,
        };
        let open = self.counts.get(&(spec.store.clone(), spec.kind)).copied().unwrap_or(0);
        let is_busy = spec
            .owner
            .is_some_and(|id| self.busy.contains(&(id, spec.store.clone())));
        let has_room = open < limit && !is_busy;
        if has_room {
            self.add(spec);
        }
        has_room
    }
}

/// Returns whether `task` has failed too recently to be retried. `every_ms` is its regular interval.
fn is_resting(state: &State, task: &UpkeepTask, every_ms: u64, now_ms: u64) -> bool {
    let failure = state.upkeep.failed.get(task);
    failure.is_some_and(|(failed_ms, _)| failed_ms.abs_diff(now_ms) < UPKEEP_RETRY_MS.min(every_ms))
}

/// Returns the due jobs of volume `id`, or of the metadata. A volume in the trash has none.
fn due_for_existing(state: &State, id: VolumeId, now_ms: u64, planted: Planted) -> Vec<JobSpec> {
    let volume = match state.volumes().get(&id) {
        Some(volume) if volume.trash.is_none() => volume.name.as_str(),
        None if id == METADATA_ID => METADATA,
        _ => return Vec::new(),
    };
    let mut due = Vec::new();
    for (name, store, schedule) in state.backup_schedules(id) {
        let Some(series) = state.backups.series_in(store, id).filter(|it| !it.id.is_empty()) else {
            continue;
        };
        let is_due = |task: UpkeepTask, every_ms: u64| {
            let timing = Timing::Spread { every_ms };
            let done_ms = state.upkeep.done.get(&task).copied().unwrap_or(series.since_ms);
            timing.period(id, done_ms) != timing.period(id, now_ms) && !is_resting(state, &task, every_ms, now_ms)
        };
        let spec = |kind| JobSpec {
            kind,
            store: store.to_string(),
            series: series.id.clone(),
            volume: volume.to_string(),
            owner: Some(id),
            schedule: name.to_string(),
            ..JobSpec::default()
        };
        // Only age can make a backup expire without a new one. The other rules are applied by each backup.
        if let Some(within_ms) = schedule.options.keep_within_ms {
            let every_ms = (within_ms / 4).clamp(*EXPIRY_EVERY_MS.start(), *EXPIRY_EVERY_MS.end());
            due.extend(is_due(UpkeepTask::expiry(id, store, name), every_ms).then(|| spec(JobKind::Expire)));
        }
        if let Some(every_ms) = schedule.options.verify_every_ms
            && is_due(UpkeepTask::verification(id, store), every_ms)
            && schedule.timing(planted).is_open(now_ms)
        {
            due.push(spec(JobKind::Verify));
        }
    }
    due
}

/// Returns the jobs that delete the expired backups of the deleted volume `id`.
fn due_for_deleted(state: &State, id: VolumeId, now_ms: u64) -> Vec<JobSpec> {
    let later = state.upkeep.deleted.range(UpkeepTask::first_of(id)..);
    let due = later
        .take_while(|(task, _)| task.volume == id)
        .filter(|(task, it)| it.expires_ms() <= now_ms && !is_resting(state, task, it.kept_ms, now_ms));
    due.map(|(task, backups)| JobSpec {
        kind: JobKind::Expire,
        store: task.store.clone(),
        series: backups.series.clone(),
        volume: backups.volume.clone(),
        owner: Some(id),
        schedule: task.schedule.clone(),
        full: true,
        ..JobSpec::default()
    })
    .collect()
}

/// Returns the number of newest backups that a job keeps, and its other retention rules. With 0 and no `drop_all`, the
/// job deletes nothing. `now_ms` is the agreed Unix time, if there is one.
///
/// The rules are those that the schedule has now. With those of the time when the job was queued, an operator could
/// correct a wrong rule, and still lose backups to the jobs that wait in the queue.
pub(super) fn retention_of(state: &State, job: &Job, now_ms: Option<u64>) -> (u32, Option<JobRetention>) {
    let spec = &job.spec;
    if state.is_final_expiry(job) {
        let retention = JobRetention {
            drop_all: true,
            now_unix_ms: Some(job.created_ms),
            ..JobRetention::default()
        };
        return (0, Some(retention));
    }
    let owner = spec
        .owner
        .filter(|_| matches!(spec.kind, JobKind::Backup | JobKind::Expire));
    let series = owner.and_then(|id| state.backups.series_in(&spec.store, id));
    let is_trashed = owner.is_some_and(|id| state.volumes().get(&id).is_some_and(|it| it.trash.is_some()));
    let is_restoring = series.is_some_and(|it| state.is_restoring_from(&spec.store, &it.id));
    if is_restoring || (is_trashed && spec.kind == JobKind::Expire) {
        return (0, None);
    }
    match owner.and_then(|id| state.backup_schedule(id, &spec.store, &spec.schedule)) {
        Some(schedule) => {
            let keeps_all = owner.is_some_and(|id| state.may_have_lost_complete_set(id, &spec.schedule));
            let keep = if keeps_all { u32::MAX } else { schedule.keep_newest() };
            (keep, Some(schedule.time_rules(now_ms).into()))
        }
        None => (0, None),
    }
}
