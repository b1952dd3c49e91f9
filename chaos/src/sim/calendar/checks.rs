//! The checks for seeds that test calendar schedules: runs start in their time window, and retention deletes the right
//! snapshots and backups.

use cairn_api::admin::JobKind;
use cairn_api::internal::MoverJob;
use cairn_backup::{Backup, Expiry, Label, Owner, Retention};
use cairn_meta::limits::{BACKUP_RETRY_MS, CLOCK_TOLERANCE_MS};
use cairn_meta::state::backups::{self, BackupRecord};
use cairn_meta::state::history::{RequestId, Snapshot, SnapshotKind};
use cairn_meta::state::model::{State, Volume};
use cairn_meta::state::schedules::upkeep::UpkeepTask;
use cairn_proto::ids::{Layer, VolumeId};
use cairn_proto::units::utc;

use super::oracle::Point;
use super::{BACKUPS, DELETED_KEPT_MS, SNAPSHOTS};
use crate::checker::history::Violation;
use crate::sim::actors::mover::STORE;
use crate::sim::schedules::{has_late_table, stays_in_trash};
use crate::sim::world::World;

const IN_WINDOW: &str = "a run starts only in its window, and once";
const RETAINED: &str = "nothing is deleted before its time";
/// Maximum difference between the leader's time and the true time, in milliseconds. Clocks within the tolerance count
/// as agreeing, and the leader uses an old reading for some seconds after the simulator skips time ahead.
const SLACK_MS: u64 = 2 * CLOCK_TOLERANCE_MS;

/// Returns the Unix time in milliseconds, by the leader's clock, at which the leader created the request `id`. The
/// upper half of the id holds that time.
fn decided_ms(id: RequestId) -> u64 {
    (u128::from_be_bytes(id.0) >> 64) as u64
}

fn scheduled(volume: &Volume) -> impl Iterator<Item = (&Layer, &Snapshot)> {
    let all = volume.history.snapshots.iter();
    all.filter(|(_, it)| it.kind == SnapshotKind::Live && it.schedule == SNAPSHOTS)
}

fn snapshot_points(volume: &Volume) -> Vec<Point> {
    let point = |(_, it): (&Layer, &Snapshot)| Point {
        taken_ms: it.taken_ms,
        is_good: true,
    };
    scheduled(volume).map(point).collect()
}

fn backup_points(backups: &[Backup]) -> Vec<Point> {
    let point = |it: &Backup| Point {
        taken_ms: it.label.taken_unix_ms,
        is_good: it.lost_bytes == 0,
    };
    backups.iter().map(point).collect()
}

fn last_backup(state: &State, id: VolumeId) -> Option<&BackupRecord> {
    let (_, series) = state.backups().series_of(id).next()?;
    series.scheduled.get(BACKUPS)
}

impl World {
    /// Checks the scheduled runs and deletions that have happened between the states `old` and `new`.
    pub(in crate::sim) fn check_calendar(&mut self, old: &State, new: &State) -> Result<(), Violation> {
        for (id, before) in old.volumes() {
            match new.volumes().get(id) {
                Some(after) if has_late_table(before, after) => {}
                Some(after) => self.check_snapshots(*id, before, after)?,
                None => {
                    let until_ms = before.trash.and_then(|it| it.until_ms).unwrap_or(0);
                    self.calendar.purged_ms.insert(*id, until_ms);
                }
            }
        }
        for (_, job) in new
            .backups()
            .open
            .iter()
            .filter(|(id, _)| old.backups().job(**id).is_err())
        {
            let Some(id) = job.spec.owner else { continue };
            match job.spec.kind {
                backups::JobKind::Backup => {
                    // A failed backup is retried within the same window, so a second start is allowed after a failure.
                    let has_failed = old.backups().series_of(id).any(|(_, it)| it.failing().is_some());
                    let last_ms = last_backup(old, id).filter(|_| !has_failed).map(|it| it.time_ms);
                    self.check_start("a backup", id, job.request, last_ms)?;
                }
                backups::JobKind::Verify => self.check_start("a verification", id, job.request, None)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn check_snapshots(&mut self, id: VolumeId, before: &Volume, after: &Volume) -> Result<(), Violation> {
        let last = scheduled(before).last();
        if let Some((_, new)) = scheduled(after).find(|(layer, _)| last.is_none_or(|last| last.0 < *layer)) {
            self.check_start("a snapshot", id, new.request, last.map(|(_, it)| it.taken_ms))?;
        }
        // The new entries may have both taken a snapshot and deleted older ones. Judge the deletions against the old
        // and the new snapshots together.
        let mut both = before.clone();
        both.history
            .snapshots
            .extend(scheduled(after).map(|(layer, it)| (*layer, it.clone())));
        let points = snapshot_points(&both);
        for (index, (layer, _)) in scheduled(&both).enumerate() {
            if after.snapshot(*layer).is_err() {
                self.check_dropped(SNAPSHOTS, id, &points, index)?;
            }
        }
        Ok(())
    }

    /// Checks that the scheduled run with the id `request` started inside its window, and is the first in that window.
    /// `last_ms` is the timestamp of the schedule's previous run.
    fn check_start(
        &mut self,
        run: &str,
        id: VolumeId,
        request: RequestId,
        last_ms: Option<u64>,
    ) -> Result<(), Violation> {
        let rules = self.calendar.rules;
        let start_ms = decided_ms(request);
        let now_ms = self.true_ms();
        let mut visited = self.calendar.visited.iter();
        let fault = if !visited.any(|it| (it.start - SLACK_MS..it.end.min(now_ms) + SLACK_MS).contains(&start_ms)) {
            "which has never been the true time"
        } else if !rules.is_open(start_ms) {
            "outside the window"
        } else if last_ms.is_some_and(|last_ms| rules.day_of(last_ms) == rules.day_of(start_ms)) {
            "for the second time in this window"
        } else {
            self.count_timed_work("calendar-runs", "calendar-runs-after-recovery");
            return Ok(());
        };
        let message = format!("{run} of volume {id} starts at {}, {fault}: {rules:?}", utc(start_ms));
        Err(self.broken(IN_WINDOW, message))
    }

    fn check_dropped(&mut self, schedule: &str, id: VolumeId, all: &[Point], index: usize) -> Result<(), Violation> {
        let rules = self.calendar.rules_of(schedule);
        let Some(reason) = rules.reason_to_keep(all, index, self.true_ms() + SLACK_MS) else {
            self.count_for_schedules("calendar-dropped");
            return Ok(());
        };
        let message = format!(
            "`{schedule}` deletes that of {} of volume {id}, which is {reason}: {rules:?}, {all:?}",
            utc(all[index].taken_ms)
        );
        Err(self.broken(RETAINED, message))
    }

    /// Applies a job that a mover has completed to the catalog of the simulated backup store, and checks that retention
    /// deletes no backup too early.
    pub(in crate::sim) fn store_job(&mut self, job: &MoverJob, lost_bytes: u64) -> Result<(), Violation> {
        let id = VolumeId(job.volume_id);
        let owner = Owner {
            volume: id,
            ..Owner::default()
        };
        let sent = job.retention.clone().unwrap_or_default();
        let mut retention = Retention {
            keep: job.keep,
            rules: sent.time_rules(),
            ..Retention::default()
        };
        retention.rules.planted = self.options.planted;
        let is_purged = self.calendar.purged_ms.contains_key(&id);
        let catalog = self.calendar.catalogs.entry(id).or_default();
        catalog.owner = owner.clone();
        let mut all = catalog.backups.clone();
        let dropped = match job.kind() {
            JobKind::Backup if !is_purged => {
                let label = Label {
                    name: job.backup.clone(),
                    taken_unix_ms: job.created_unix_ms,
                    schedule: Some(job.schedule.clone()),
                    ..Label::default()
                };
                let backup = Backup {
                    label,
                    lost_bytes,
                    ..Backup::default()
                };
                all.push(backup.clone());
                // `add` fails if another mover has already stored this job's backup. Nothing is deleted then.
                catalog
                    .add(backup, Some(&retention).filter(|it| it.keep > 0))
                    .unwrap_or_default()
            }
            JobKind::Expire if sent.drop_all => {
                catalog.expire(&owner, &job.schedule, &Expiry::All);
                return self.check_final_expiry(id, job.id);
            }
            JobKind::Expire if job.keep > 0 => catalog.expire(&owner, &job.schedule, &Expiry::Outdated(retention)),
            _ => Vec::new(),
        };
        let points = backup_points(&all);
        let mut indexes = (0..all.len()).filter(|index| dropped.contains(&all[*index].label.name));
        indexes.try_for_each(|index| self.check_dropped(BACKUPS, id, &points, index))
    }

    fn check_final_expiry(&mut self, id: VolumeId, job: u64) -> Result<(), Violation> {
        // A mover may complete a job before it learns that a metadata recovery has cancelled it. The ids of the jobs
        // after a recovery are above the number of its incarnation.
        let is_cancelled = job <= self.schedules.checked.incarnation().0;
        let purged = if is_cancelled {
            &self.calendar.formerly_purged_ms
        } else {
            &self.calendar.purged_ms
        };
        let purged_ms = purged.get(&id).copied();
        if purged_ms.is_none_or(|ms| self.true_ms() + SLACK_MS < ms + DELETED_KEPT_MS) {
            let message = format!(
                "all backups of volume {id} are deleted; it was purged at {:?}",
                purged_ms.map(utc)
            );
            return Err(self.broken(RETAINED, message));
        }
        self.count_for_schedules("deleted-expired");
        Ok(())
    }

    /// Describes a run that is due in the present window and has not happened, or a job that has not ended.
    pub(super) fn missing_run(&self) -> Option<String> {
        let state = &self.schedules.checked;
        let rules = self.calendar.rules;
        let now_ms = self.true_ms();
        if let Some(job) = state.backups().open.values().next() {
            return Some(format!("a job is still open: {job:?}"));
        }
        let is_today = |unix_ms: u64| rules.day_of(unix_ms) == rules.day_of(now_ms);
        for (id, volume) in state.volumes() {
            if volume.trash.and_then(|it| it.until_ms).is_some_and(|it| it <= now_ms) {
                return Some(format!("volume {id} is still in the trash"));
            }
            if volume.trash.is_some() || !rules.is_open(now_ms) {
                continue;
            }
            let last = scheduled(volume).last();
            if last.is_none_or(|(_, it)| !is_today(it.taken_ms) && volume.may_differ_from(it)) {
                return Some(format!("volume {id} has no snapshot at {}: {rules:?}", utc(now_ms)));
            }
            let failure = state.backups().series_of(*id).find_map(|(_, it)| it.failure.as_ref());
            // A failed backup is retried only after a pause that counts from the failure's timestamp. A wrong clock may
            // have put that timestamp close to the present time, and then no backup is due yet.
            let is_pausing = failure.is_some_and(|(failed_ms, _)| failed_ms.abs_diff(now_ms) < BACKUP_RETRY_MS);
            if !is_pausing
                && last_backup(state, *id).is_none_or(|it| !is_today(it.time_ms) && !it.is_current(Some(volume)))
            {
                return Some(format!("volume {id} has no backup at {}: {rules:?}", utc(now_ms)));
            }
        }
        None
    }

    /// Describes a verification or deletion that should have happened by the end of the seed, and has not.
    pub(super) fn missing_upkeep(&self) -> Option<String> {
        let calendar = &self.calendar;
        let state = &self.schedules.checked;
        let now_ms = self.true_ms();
        let stop_ms = calendar.visited.last()?.start;
        for (id, volume) in state.volumes().iter().filter(|(_, it)| !stays_in_trash(it)) {
            // Schedules don't delete a snapshot of which a metadata recovery may have missed a clone.
            let mut deletable = volume.clone();
            deletable.history.snapshots.retain(|_, it| !it.may_have_clones);
            let backups = calendar
                .catalogs
                .get(id)
                .map_or(Vec::new(), |it| backup_points(&it.backups));
            if backups.is_empty() {
                return Some(format!("the store has no backup of volume {id}"));
            }
            for (schedule, all) in [(BACKUPS, backups), (SNAPSHOTS, snapshot_points(&deletable))] {
                let rules = calendar.rules_of(schedule);
                if let Some(point) = rules.overdue(&all, now_ms) {
                    return Some(format!(
                        "`{schedule}` still has {point:?} of volume {id}: {rules:?}, {all:?}"
                    ));
                }
            }
            let verified_ms = state.upkeep().done.get(&UpkeepTask::verification(*id, STORE));
            if verified_ms.is_none_or(|it| *it < stop_ms) {
                return Some(format!("the backups of volume {id} are not verified"));
            }
        }
        let mut purged = calendar.purged_ms.keys();
        let pending = purged.find(|id| {
            // Skip a volume whose only backup finished after the volume was purged. The cluster does not know of that
            // backup, and so can't expire it.
            let jobs = state
                .backups()
                .ended
                .values()
                .filter(|job| job.spec.owner == Some(**id));
            let mut backups = jobs.filter(|job| job.spec.kind == backups::JobKind::Backup);
            let is_known = backups.any(|job| {
                job.end
                    .as_ref()
                    .is_some_and(|end| end.failure.is_none() && end.time_ms < calendar.purged_ms[*id])
            });
            is_known && calendar.catalogs.get(*id).is_some_and(|it| !it.backups.is_empty())
        });
        pending.map(|id| format!("the backups of the deleted volume {id} have not expired"))
    }
}
