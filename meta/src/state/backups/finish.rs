//! Finishes and cancels backup-store jobs, and records their results in the stores and series.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::limits::DAMAGED_SERIES_MAX;
use cairn_api::names::RESTORING;
use cairn_api::{Code, FreeText};
use cairn_proto::ids::{Layer, VolumeId};

use super::queue::content_of;
use super::{BackupRecord, Damage, Job, JobFailureReason, JobKind, JobResult, JobSpec, Series, SeriesKey, no_job};
use crate::limits::{ENDED_JOBS_KEPT, SERIES_FAILURE_BYTES_MAX};
use crate::state::codec::record;
use crate::state::command::{DeleteSnapshots, DeleteVolume, UpdateVolume, VolumeRef};
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::history::{ImportStep, SnapshotKind};
use crate::state::identity::IdentitySource;
use crate::state::{Outcome, Refusal, State};

record! {
    /// Command with which a mover (a process that executes backup jobs) reports that a job has finished. Idempotent.
    #[derive(Default)]
    pub struct FinishJob {
        /// Id of the finished job.
        pub id: u64,
        /// Result of the job. Its `time_ms` is ignored and replaced by the command's time.
        pub end: Box<JobResult>,
        /// Id that the job found written in the backup store. Must match the id that earlier jobs found under the same
        /// store name.
        pub store_id: String,
        /// Id of the backup series (one volume's backups in the store) that the job worked on.
        pub series: String,
        /// Id of the change that the job made to the volume's backups in the store, such as adding or deleting a
        /// backup. Empty if it made none.
        pub run: String,
        /// Damaged backups that the job found, keyed by the id of the backup series (one volume's backups).
        pub damage: BTreeMap<String, Damage>,
        /// The keys of `damage` whose series needs a full backup (rule BI4).
        pub needs_full_backup: BTreeSet<String>,
        /// For a restore job: the temporary volume that the backup was restored into.
        pub restored: VolumeId,
        /// For a restore job: what that volume keeps of the original's identity, if anything. It gets that only now, so
        /// that a failed restore takes nothing from the original.
        pub identity: Option<IdentitySource>,
    }
}

record! {
    /// Command that cancels a backup-store job. Does nothing if the job has already finished.
    pub struct CancelJob {
        /// Id of the job to cancel.
        pub id: u64,
    }
}

record! {
    /// Command that removes a backup store's record and cancels its jobs.
    pub struct ForgetStore {
        /// Name of the store.
        pub name: String,
    }
}

record! {
    /// Command that removes the backup records of volumes that were deleted, or of stores that were removed. Also
    /// removes the bookmarks that those records kept as the base for the next incremental backup.
    pub struct DropSeries {
        /// Keys (volume id and store number) of the backup series to remove.
        pub keys: Vec<SeriesKey>,
    }
}

fn cancelled(time_ms: u64, why: &str) -> JobResult {
    JobResult {
        time_ms,
        failure: Some(Refusal::new(Code::Cancelled, why).into()),
        ..JobResult::default()
    }
}

impl State {
    pub(in crate::state) fn finish_job(&mut self, time_ms: u64, command: &FinishJob) -> Result<Outcome, Refusal> {
        let job = self.backups.job(command.id)?.clone();
        if let Some(end) = &job.end {
            return if end.failure == command.end.failure {
                Ok(Outcome::Done)
            } else {
                Err(no_job(command.id))
            };
        }
        let mut end = JobResult {
            time_ms,
            ..JobResult::clone(&command.end)
        };
        if end.failure.is_none() {
            end.failure = self
                .note_success(time_ms, &job, command)
                .err()
                .map(JobFailureReason::from);
        }
        if end.failure.is_none() {
            self.note_full_backup(&job.spec);
            self.warn_of_lost_identity(&job.spec, command, &mut end);
        }
        let is_read = end.failure.as_ref().is_none_or(|it| it.is(Code::BackupDamaged));
        self.note_damage(&job.spec, is_read, &command.damage);
        self.request_full_backups(&job.spec, is_read, command);
        self.end_job(command.id, end);
        Ok(Outcome::Done)
    }

    fn note_success(&mut self, time_ms: u64, job: &Job, command: &FinishJob) -> Result<(), Refusal> {
        let order = &job.spec;
        let store = self.backups.stores.get_mut(&order.store).expect("invariant 4");
        if store.id.is_empty() {
            store.id.clone_from(&command.store_id);
        }
        // Two movers may have different stores configured under one name, and each may get a job before the store's id
        // is known.
        if store.id != command.store_id {
            let message = format!(
                "movers are configured with different backup stores under the name `{}`: compare the store URLs in \
                 their configurations",
                order.store
            );
            return Err(Refusal::new(Code::StoreMissing, message));
        }
        store.is_written |= !command.run.is_empty();
        let number = store.number;
        let deletes_series = order.kind == JobKind::Delete && order.backup.is_empty();
        if deletes_series {
            store.damaged.remove(&order.series);
            store.needs_full_backup.remove(&order.series);
        }
        if self.is_resumption(command)? {
            return Ok(());
        }
        if let Some(id) = self.overwritten_by(command.id) {
            return self.finish_in_place(time_ms, id);
        }
        if let Some(restore) = &order.restore {
            self.name_restored(time_ms, &restore.target, command.restored)?;
            if let Some(source) = command.identity {
                self.restore_identity(time_ms, order, command.restored, source);
            }
            if restore.take_over {
                let id = order.series.clone();
                let run = command.run.clone();
                let old = order.owner.and_then(|old| self.backups.series.get_mut(&(old, number)));
                let named_ms = old.as_ref().map_or(0, |old| old.named_ms).max(job.created_ms);
                let schedules = old.as_ref().map(|old| old.schedules.clone()).unwrap_or_default();
                old.into_iter().for_each(Series::mark_incomplete);
                let expected = self.backups.series.get(&(command.restored, number));
                let series = Series {
                    id,
                    run,
                    since_ms: time_ms,
                    named_ms,
                    schedules,
                    scheduled: expected.map(|it| it.scheduled.clone()).unwrap_or_default(),
                    ..Series::default()
                };
                self.backups.series.insert((command.restored, number), series);
            }
            return Ok(());
        }
        let Some((owner, series)) = order
            .owner
            .and_then(|id| Some((id, self.backups.series.get_mut(&(id, number))?)))
        else {
            return Ok(());
        };
        if !command.run.is_empty() {
            (series.id, series.run) = (command.series.clone(), command.run.clone());
        }
        match order.kind {
            JobKind::Backup => self.record_backup(owner, job, command.end.lost_bytes),
            JobKind::Delete if deletes_series => self.forget_backups(&order.store, owner),
            JobKind::Delete => {
                let is_gone = |saved: &&mut BackupRecord| saved.backup == order.backup;
                series
                    .scheduled
                    .values_mut()
                    .filter(is_gone)
                    .for_each(|it| it.content = None);
                if series.last.take_if(|last| last.backup == order.backup).is_some() {
                    series.lost_bytes = 0;
                }
            }
            JobKind::Restore | JobKind::Verify | JobKind::Sweep | JobKind::Expire => {}
        }
        Ok(())
    }

    /// Gives a restored volume its final name, and marks the import of its data as finished. The backup worker that
    /// executes the restore must not do this itself, because:
    ///
    /// 1. The worker renames the volume, and dies.
    /// 2. A VM starts using the volume.
    /// 3. The next worker finds the name taken, and the job fails although it is complete.
    fn name_restored(&mut self, time_ms: u64, target: &str, id: VolumeId) -> Result<(), Refusal> {
        let volume = self.partial_volume(target).filter(|partial| *partial == id);
        let Some(import) = volume.and_then(|id| self.volumes[&id].history.import) else {
            let message = format!(
                "the mover is no longer attached to the restore target `{target}{RESTORING}`: restore the backup again"
            );
            return Err(Refusal::new(Code::JobFailed, message));
        };
        let update = UpdateVolume {
            name: Some(target.to_string()),
            serial: None,
            force: true,
            import: Some(ImportStep {
                import,
                finish: true,
                size_bytes: 0,
            }),
            ..UpdateVolume::new(VolumeRef::Id(id), Default::default())
        };
        self.update_volume(time_ms, &update).map(drop)
    }

    pub(super) fn partial_volume(&self, target: &str) -> Option<VolumeId> {
        let id = *self.names.get(&format!("{target}{RESTORING}"))?;
        self.is_being_restored(id, &self.volumes[&id]).then_some(id)
    }

    fn record_backup(&mut self, owner: VolumeId, job: &Job, lost_bytes: u64) {
        let snapshot = job
            .snapshot
            .and_then(|layer| self.volumes.get(&owner)?.history.snapshots.get(&layer));
        let saved = BackupRecord {
            backup: job.spec.backup.clone(),
            time_ms: job.created_ms,
            content: snapshot.and_then(content_of).filter(|_| lost_bytes == 0),
        };
        let schedules = Vec::from_iter(
            self.backup_schedules(owner)
                .into_iter()
                .map(|(name, ..)| name.to_string()),
        );
        // A manual backup must not erase the evidence that the scheduled ones have stopped (rule ID5).
        let keeps_former = schedules.is_empty();
        let series = self
            .backups
            .series_mut(&job.spec.store, owner)
            .expect("it was just found");
        series.scheduled.insert(job.spec.schedule.clone(), saved.clone());
        series
            .scheduled
            .retain(|name, _| schedules.contains(name) || (keeps_former && !name.is_empty()));
        (series.last, series.lost_bytes, series.failure) = (Some(saved), lost_bytes, None);
        let old = std::mem::replace(&mut series.bookmark, job.snapshot);
        self.drop_bookmark(owner, old);
    }

    pub(super) fn drop_bookmark(&mut self, id: VolumeId, mark: Option<Layer>) {
        if let Some(volume) = mark.and_then(|_| self.volumes.get_mut(&id)) {
            volume
                .history
                .snapshots
                .retain(|layer, it| Some(*layer) != mark || it.kind != SnapshotKind::Bookmark);
        }
    }

    /// Records the damaged backups that a job found in its store. Previously recorded damage is cleared only by a job
    /// that verified all backups of the volume. A sweep (garbage collection) cannot clear it, because it does not read
    /// the backed-up data.
    pub(super) fn note_damage(&mut self, order: &JobSpec, is_read: bool, found: &BTreeMap<String, Damage>) {
        let damaged = &mut self.backups.stores.get_mut(&order.store).expect("invariant 4").damaged;
        if is_read && order.kind == JobKind::Verify && order.backup.is_empty() {
            damaged.retain(|series, _| !order.series.is_empty() && *series != order.series);
        }
        for (series, damage) in found {
            if damaged.len() < DAMAGED_SERIES_MAX || damaged.contains_key(series) {
                damaged.insert(series.clone(), damage.clone());
            }
        }
        // Rule BK12: the next scheduled backup must upload the damaged data again, even if the volume is unchanged.
        for (id, damage) in found {
            let owner = order.owner.or_else(|| self.names.get(&damage.volume).copied());
            let series = owner.and_then(|owner| self.backups.series_mut(&order.store, owner));
            if let Some(series) = series.filter(|series| series.id == *id) {
                series.mark_incomplete();
            }
        }
    }

    fn end_job(&mut self, id: u64, end: JobResult) {
        let time_ms = end.time_ms;
        if let Some(partial) = self.backups.open[&id]
            .spec
            .target()
            .and_then(|it| self.partial_volume(it))
        {
            let volume = VolumeRef::Id(partial);
            let force = true;
            // If the deletion is refused, the health problem `volume-unfinished` reports the leftover volume.
            if self.delete_volume(time_ms, &DeleteVolume { volume, force }).is_ok() {
                self.set_last_event_cause(EventCause::RestoreIncomplete);
            }
        }
        let job = self.backups.open.remove(&id).expect("the job is open");
        self.end_set_job(&job, &end);
        self.release_job(id);
        let order = &job.spec;
        let is_backup = job.spec.kind == JobKind::Backup;
        if let Some((owner, layer)) = order.owner.zip(job.snapshot) {
            let delete = DeleteSnapshots {
                snapshots: vec![(owner, layer)],
                keep_bookmark: is_backup && end.failure.is_none(),
                ..Default::default()
            };
            // The snapshot may have been locked or cloned in the meantime.
            if self
                .delete_snapshots_with_cause(time_ms, &delete, Some(EventCause::JobEnded { job: id }))
                .is_err()
            {
                self.expire_snapshot(owner, layer);
            }
        }
        if order.kind == JobKind::Sweep {
            self.backups.stores.get_mut(&order.store).expect("invariant 4").sweep = Some(end.clone());
        }
        if let Some(mut failure) = end.failure.clone() {
            let details = match failure.is(Code::Cancelled) {
                true => EventDetails::JobCancelled {
                    job: order.job_name(id),
                },
                false => EventDetails::JobFailed {
                    job: order.job_name(id),
                },
            };
            self.log_event(
                order
                    .event(time_ms, details)
                    .with_cause(EventCause::text(&failure.message)),
            );
            if let Some(series) = order
                .owner
                .filter(|_| is_backup)
                .and_then(|id| self.backups.series_mut(&order.store, id))
            {
                failure.message = FreeText(&failure.message).truncate(SERIES_FAILURE_BYTES_MAX).to_line();
                series.failure = Some((time_ms, failure));
            }
        } else if !job.creator.is_empty() || order.drops_all() {
            let details = EventDetails::JobDone {
                job: order.job_name(id),
            };
            self.log_event(order.event(time_ms, details).with_cause(EventCause::text(&end.note)));
        }
        self.note_upkeep(&job, &end);
        self.retain_ended_job(id, job, end);
    }

    /// Adds a job to the bounded list of finished jobs. When the list is full, the creator with the most entries loses
    /// its oldest, so that nightly schedules do not push out a result that a caller is waiting for.
    fn retain_ended_job(&mut self, id: u64, job: Job, end: JobResult) {
        let ended = &mut self.backups.ended;
        if ended.len() >= ENDED_JOBS_KEPT {
            let mut counts = BTreeMap::<&str, usize>::new();
            ended
                .values()
                .for_each(|job| *counts.entry(&job.creator).or_default() += 1);
            let most = counts
                .into_iter()
                .max_by_key(|(_, count)| *count)
                .map(|(creator, _)| creator);
            let own = ended.iter().filter(|(_, job)| Some(job.creator.as_str()) == most);
            let oldest = own.min_by_key(|(_, job)| job.end.as_ref().map(|end| end.time_ms));
            let oldest = *oldest.expect("the list is full").0;
            ended.remove(&oldest);
        }
        ended.insert(id, Job { end: Some(end), ..job });
    }

    /// Marks a snapshot as expired, so that the leader deletes it as soon as possible.
    pub(super) fn expire_snapshot(&mut self, id: VolumeId, layer: Layer) {
        let snapshot = self
            .volumes
            .get_mut(&id)
            .and_then(|it| it.history.snapshots.get_mut(&layer));
        if let Some(snapshot) = snapshot.filter(|it| it.kind == SnapshotKind::Live) {
            snapshot.expires_ms = Some(0);
        }
    }

    pub(in crate::state) fn cancel_job(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &CancelJob,
    ) -> Result<Outcome, Refusal> {
        if self.backups.job(command.id)?.end.is_none() {
            self.end_job(command.id, cancelled(time_ms, &format!("cancelled by `{by}`")));
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn forget_store(&mut self, time_ms: u64, command: &ForgetStore) -> Result<Outcome, Refusal> {
        self.check_backup_unused(&command.name, "", "")?;
        let own = self
            .backups
            .open
            .iter()
            .filter(|(_, job)| job.spec.store == command.name);
        for id in Vec::from_iter(own.map(|(id, _)| *id)) {
            self.end_job(
                id,
                cancelled(time_ms, "the job's backup store was removed from the cluster"),
            );
        }
        self.upkeep.forget_store(&command.name);
        self.store_usage.forget(&command.name);
        if self.backups.stores.remove(&command.name).is_some() {
            self.backups.recorded_from = self.last_volume.saturating_add(1);
            let store = command.name.clone();
            self.log_event(Event::new(time_ms, EventDetails::StoreForgotten { store }));
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn drop_series(&mut self, command: &DropSeries) -> Result<Outcome, Refusal> {
        for key in &command.keys {
            if self.is_orphan(*key)
                && let Some(series) = self.backups.series.remove(key)
            {
                self.drop_bookmark(key.0, series.bookmark);
            }
        }
        Ok(Outcome::Done)
    }

    /// Cancels all open backup jobs at the start of a metadata recovery, because jobs in an old copy of the metadata
    /// may have finished or been cancelled since. Their snapshots are only marked as expired: deleting them now would
    /// change the volumes' snapshot lists, of which the devices may have newer revisions.
    pub(in crate::state) fn abandon_jobs(&mut self, time_ms: u64, first_id: u64) {
        for (id, job) in &std::mem::take(&mut self.backups.open) {
            self.release_job(*id);
            if let Some((owner, layer)) = job.spec.owner.zip(job.snapshot) {
                self.expire_snapshot(owner, layer);
            }
            self.retain_ended_job(
                *id,
                job.clone(),
                cancelled(time_ms, "the job was interrupted by a metadata recovery"),
            );
        }
        self.backups.last_job = self.backups.last_job.max(first_id);
        self.backups.recorded_from = first_id.saturating_add(1);
    }
}
