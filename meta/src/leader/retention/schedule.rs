//! Starts the scheduled snapshots that are due by their schedule's [`Timing`], including those for backups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;

use super::PlanInputs;
use super::domains::DomainReads;
use crate::leader::backups::due::DueBackup;
use crate::leader::snapshot_jobs::{JobRequest, Progress, SnapshotJobs};
use crate::limits::{SCHEDULE_PAUSE_MS, SCHEDULE_TIMEOUT_MS, SCHEDULED_AT_ONCE_MAX, SWEEP_MAX, VOLUMES_AT_ONCE_MAX};
use crate::state::Refusal;
use crate::state::backups::snapshot_name;
use crate::state::collections::watchlist::SweepCursor;
use crate::state::history::{RequestId, SnapshotKind, SnapshotOptions, utc_stamp};
use crate::state::model::Volume;
use crate::state::schedules::Timing;

#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// Scheduled snapshots in progress, each with its deadline, by the volume that was found to be due.
    in_progress: BTreeMap<VolumeId, (DueSnapshots, Time)>,
    /// Volumes whose scheduled snapshot has failed and is still due, with the time of the next retry and the error.
    pub(super) failing: BTreeMap<VolumeId, (Time, Refusal)>,
    /// Volume at which the scan for due snapshots resumes, so that failing volumes cannot starve the others.
    cursor: VolumeId,
    rechecked: SweepCursor<VolumeId>,
}

/// The snapshots that a schedule must take at one instant.
#[derive(Debug)]
struct DueSnapshots {
    request: JobRequest,
    volumes: Vec<VolumeId>,
    /// Whether the request must wait until the XML of the volumes' domain has been read.
    awaits_domain: bool,
}

impl Scheduler {
    /// Starts the scheduled snapshots that are due and polls those in progress. Returns a log message for each one that
    /// has failed.
    pub(super) fn step(
        &mut self,
        moment: &PlanInputs<'_>,
        domains: &mut DomainReads,
        snapshot_jobs: &mut SnapshotJobs,
    ) -> Vec<String> {
        let now = moment.now;
        let volumes = moment.state.volumes();
        for id in self
            .rechecked
            .next(|from| self.failing.range(from..).map(|(id, _)| *id))
        {
            if volumes.get(&id).is_none_or(|volume| due(moment, id, volume).is_none()) {
                self.failing.remove(&id);
            }
        }
        let mut failed = self.start_due(moment, domains);
        self.in_progress.retain(|_, (due, until)| {
            due.awaits_domain &= due.volumes.iter().any(|id| domains.is_pending(moment.state, *id));
            if due.awaits_domain {
                return true;
            }
            let why = match snapshot_jobs.submit(moment.state, now, None, due.request.clone()) {
                Progress::Done => return false,
                Progress::Waiting(_) if now < *until => return true,
                Progress::Waiting(what) => Refusal::new(Code::Timeout, format!("timed out waiting for {what}")),
                Progress::Refused(refusal) => refusal,
            };
            failed.extend(due.volumes.iter().map(|id| (*id, why.clone())));
            false
        });
        let mut messages = Vec::new();
        for (id, why) in failed {
            let name = volumes.get(&id).map(|volume| &volume.name);
            messages.extend(name.map(|name| format!("scheduled snapshot of volume `{name}` failed: {}", why.message)));
            self.failing
                .insert(id, (now + Duration::from_millis(SCHEDULE_PAUSE_MS), why));
        }
        messages
    }

    /// Scans the next volumes for due snapshots. Returns the volumes whose snapshots can't be requested.
    fn start_due(&mut self, moment: &PlanInputs<'_>, domains: &mut DomainReads) -> Vec<(VolumeId, Refusal)> {
        let now = moment.now;
        let state = moment.state;
        let mut failed = Vec::new();
        let mut busy = BTreeSet::from_iter(self.in_progress.values().flat_map(|(due, _)| &due.volumes).copied());
        let ids = state.maybe_scheduled();
        for (visited, id) in ids.range(self.cursor..).chain(ids.range(..self.cursor)).enumerate() {
            if busy.len() >= SCHEDULED_AT_ONCE_MAX || visited >= SWEEP_MAX {
                self.cursor = *id;
                break;
            }
            domains.refresh(state, *id, now);
            if busy.contains(id) || self.failing.get(id).is_some_and(|(again, _)| *again > now) {
                continue;
            }
            match due(moment, *id, &state.volumes()[id]) {
                Some(Ok(due)) if due.volumes.iter().all(|id| !busy.contains(id)) => {
                    if due.awaits_domain {
                        due.volumes.iter().for_each(|id| domains.start(state, *id, now));
                    }
                    busy.extend(&due.volumes);
                    self.in_progress
                        .insert(*id, (due, now + Duration::from_millis(SCHEDULE_TIMEOUT_MS)));
                }
                Some(Err(why)) => failed.push((*id, why)),
                Some(Ok(_)) | None => {}
            }
        }
        failed
    }
}

fn due(moment: &PlanInputs<'_>, id: VolumeId, volume: &Volume) -> Option<Result<DueSnapshots, Refusal>> {
    let now_ms = moment
        .unix_ms
        .filter(|_| volume.trash.is_none() && volume.history.import.is_none())?;
    let request = RequestId(((u128::from(now_ms) << 64) | u128::from(Timing::hash(id))).to_be_bytes());
    let snapshot = || {
        let (name, details) = due_snapshot(moment, id, volume, now_ms)?;
        let request = JobRequest::Snapshots {
            names: vec![(id, name)],
            details: SnapshotOptions { id: request, ..details },
        };
        Some(DueSnapshots {
            request,
            volumes: vec![id],
            awaits_domain: false,
        })
    };
    // Check backups first: in a large cluster a frequent snapshot is due on every scan and would starve them.
    let backup = moment.queues.due_backup(moment.state, id, now_ms);
    let due = match backup.map(|it| backup_snapshots(moment, id, request, it)) {
        Some(Ok(due)) => due,
        // A backup that is refused stays due, and must not starve the snapshots either.
        Some(Err(why)) => match snapshot() {
            Some(due) => due,
            None => return Some(Err(why)),
        },
        None => snapshot()?,
    };
    let is_sure = !due.volumes.iter().any(|id| (moment.is_in_doubt)(*id));
    is_sure.then_some(Ok(due))
}

/// Returns the snapshots for the `backup` that is due for volume `id`, or the reason why that volume can't take one.
/// The other members of its set that can't are left out (rule VS7).
fn backup_snapshots(
    moment: &PlanInputs<'_>,
    id: VolumeId,
    request: RequestId,
    backup: DueBackup,
) -> Result<DueSnapshots, Refusal> {
    let state = moment.state;
    if let Some(set) = backup.set.as_ref().filter(|it| it.is_too_large) {
        let message = format!(
            "set `{}` has more than {VOLUMES_AT_ONCE_MAX} volumes: give --group-by a label that has a different value \
             for each VM",
            set.name
        );
        return Err(Refusal::new(Code::TooMany, message));
    }
    let name = snapshot_name(&backup.order.store, request);
    let mut details = SnapshotOptions {
        id: request,
        freeze: backup.freeze,
        job: Some(Box::new(backup.order)),
        ..SnapshotOptions::default()
    };
    let check_snapshot = |id: VolumeId| state.check_snapshots(&[(id, name.clone())], &details);
    let check_member = |id: VolumeId| {
        check_snapshot(id)?;
        state.check_write_quorum(id, &moment.queues.unresponsive)
    };
    check_snapshot(id)?;
    let awaits_domain = backup.set.is_some();
    let mut volumes = backup.set.map_or(vec![id], |it| it.volumes);
    let mut refused = BTreeMap::from_iter(volumes.iter().filter_map(|id| Some((*id, check_member(*id).err()?))));
    // If all members are unavailable, the request waits for their devices as any other does.
    if refused.len() < volumes.len() {
        if let Some(why) = refused.remove(&id) {
            return Err(why);
        }
        volumes.retain(|id| !refused.contains_key(id));
        details.omitted = refused.into_iter().map(|(id, why)| (id, why.into())).collect();
    }
    let names = volumes.iter().map(|id| (*id, name.clone())).collect();
    Ok(DueSnapshots {
        request: JobRequest::Snapshots { names, details },
        volumes,
        awaits_domain,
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
        let timing = moment.queues.timing(schedule);
        let slot = |unix_ms| timing.period(id, unix_ms);
        timing.is_open(now_ms)
            && last.is_none_or(|last| slot(last.taken_ms) != slot(now_ms) && volume.may_differ_from(last))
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
