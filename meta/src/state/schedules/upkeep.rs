//! The state of the jobs that backup schedules run besides backups: regular verification, and the expiry of backups.
//! Invariants:
//!
//! 1. `deleted` has only volumes that are permanently deleted. A volume in the trash still exists (rule SC5).
//! 2. A record of a deleted volume ends when its backups have expired, when its schedule no longer says that they
//!    expire, when an operator cancels it, when another volume takes the series over, or in a recovery.

use cairn_api::{Code, FreeText};
use cairn_proto::ids::VolumeId;

use super::Schedule;
use crate::limits::SERIES_FAILURE_BYTES_MAX;
use crate::state::backups::{Job, JobFailureReason, JobKind, JobResult, JobSpec};
use crate::state::codec::parts::tables;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

record! {
    /// A recurring job on the backups of one volume in one store.
    #[derive(Default, PartialOrd, Ord)]
    pub struct UpkeepTask {
        pub volume: VolumeId,
        /// Name of the store.
        pub store: String,
        /// `Verify` or `Expire`.
        pub kind: JobKind,
        /// Name of the schedule whose backups expire. Empty for a verification, which covers the entire series.
        pub schedule: String,
    }
}

record! {
    /// The backups that one schedule has made of a deleted volume, and that will expire.
    pub struct DeletedBackups {
        /// Full name that the volume had.
        pub volume: String,
        /// Id of the backup series.
        pub series: String,
        /// Unix time in milliseconds at which the volume was permanently deleted.
        pub deleted_ms: u64,
        /// Time in milliseconds for which the backups stay after that.
        pub kept_ms: u64,
        /// Whether the schedule belongs to the cluster, so that it can still be changed.
        pub is_shared: bool,
    }
}

record! {
    /// Command that cancels the expiry of a deleted volume's backups.
    pub struct CancelExpiry {
        /// Full name that the volume had. The command covers all deleted volumes of this name.
        pub volume: String,
    }
}

tables! {
    /// The results of upkeep tasks, and the backups of deleted volumes that will expire.
    pub struct UpkeepState {
        /// Unix time in milliseconds at which each task last completed.
        pub done: Map<UpkeepTask, u64>,
        /// Unix time in milliseconds and cause of the failure, for each task whose last job has failed.
        pub failed: Map<UpkeepTask, (u64, JobFailureReason)>,
        /// The tasks that will delete the backups of deleted volumes.
        pub deleted: Map<UpkeepTask, DeletedBackups>,
    }
}

impl UpkeepTask {
    /// Returns the task that verifies the backups of `volume` in `store`.
    pub fn verification(volume: VolumeId, store: &str) -> UpkeepTask {
        UpkeepTask {
            volume,
            store: store.to_string(),
            kind: JobKind::Verify,
            schedule: String::new(),
        }
    }

    /// Returns the task that deletes the expired backups of `volume` that `schedule` has made in `store`.
    pub fn expiry(volume: VolumeId, store: &str, schedule: &str) -> UpkeepTask {
        UpkeepTask {
            kind: JobKind::Expire,
            schedule: schedule.to_string(),
            ..UpkeepTask::verification(volume, store)
        }
    }

    /// Returns the task that a job performs. A verification by an operator counts too, if it covers the entire series.
    pub(crate) fn of(spec: &JobSpec) -> Option<UpkeepTask> {
        match spec.kind {
            JobKind::Verify if spec.backup.is_empty() => Some(UpkeepTask::verification(spec.owner?, &spec.store)),
            JobKind::Expire => Some(UpkeepTask::expiry(spec.owner?, &spec.store, &spec.schedule)),
            _ => None,
        }
    }

    /// Returns a key that sorts before all tasks of `volume`.
    pub(crate) fn first_of(volume: VolumeId) -> UpkeepTask {
        UpkeepTask {
            volume,
            ..UpkeepTask::default()
        }
    }
}

impl DeletedBackups {
    /// Returns the Unix time in milliseconds at which the backups expire.
    pub fn expires_ms(&self) -> u64 {
        self.deleted_ms.saturating_add(self.kept_ms)
    }
}

impl UpkeepState {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let UpkeepState {
            // From the backup, or lost: the tasks then run again.
            done: _,
            failed: _,
            // Lost on purpose: an operator may have cancelled an expiry since the backup.
            deleted,
        } = self;
        deleted.clear();
    }

    fn remove(&mut self, task: &UpkeepTask) {
        self.done.remove(task);
        self.failed.remove(task);
        self.deleted.remove(task);
    }

    /// Returns the tasks of `volume` that have a result.
    fn with_results(&self, volume: VolumeId) -> Vec<UpkeepTask> {
        let tasks = UpkeepTask::first_of(volume)..UpkeepTask::first_of(VolumeId(volume.0.saturating_add(1)));
        let done = self.done.range(tasks.clone()).map(|(task, _)| task.clone());
        done.chain(self.failed.range(tasks).map(|(task, _)| task.clone()))
            .collect()
    }

    /// Cancels the pending expiries that match `is_meant`, and returns their number.
    fn cancel(&mut self, is_meant: impl Fn(&UpkeepTask, &DeletedBackups) -> bool) -> usize {
        let meant = self.deleted.iter().filter(|(task, backups)| is_meant(task, backups));
        let tasks = Vec::from_iter(meant.map(|(task, _)| task.clone()));
        tasks.iter().for_each(|task| self.remove(task));
        tasks.len()
    }

    /// Applies the change or removal of the cluster's schedule `name` to the volumes that are already deleted.
    pub(super) fn follow_schedule(&mut self, name: &str, new: Option<&Schedule>) {
        let is_affected = |task: &UpkeepTask, backups: &DeletedBackups| backups.is_shared && task.schedule == name;
        let kept_ms = |task: &UpkeepTask| {
            let same_store = new.filter(|it| it.store.as_ref() == Some(&task.store));
            same_store?.options.expire_deleted_ms
        };
        self.cancel(|task, backups| is_affected(task, backups) && kept_ms(task).is_none());
        self.deleted.change_range(.., |task, backups| {
            if is_affected(task, backups) {
                backups.kept_ms = kept_ms(task).unwrap_or(backups.kept_ms);
            }
        });
    }

    pub(in crate::state) fn forget_store(&mut self, store: &str) {
        let all = self.done.keys().chain(self.failed.keys()).chain(self.deleted.keys());
        for task in Vec::from_iter(all.filter(|task| task.store == store).cloned()) {
            self.remove(&task);
        }
    }
}

impl State {
    /// Returns the state of regular verification and of the expiry of backups.
    pub fn upkeep(&self) -> &UpkeepState {
        &self.upkeep
    }

    /// Returns whether `job` is to delete all backups that its schedule has made of a deleted volume. That is no longer
    /// so if the expiry has been cancelled or postponed since the job was queued, or while a restore needs them.
    pub(crate) fn is_final_expiry(&self, job: &Job) -> bool {
        let pending = UpkeepTask::of(&job.spec).and_then(|task| self.upkeep.deleted.get(&task));
        job.spec.drops_all()
            && pending.is_some_and(|it| it.expires_ms() <= job.created_ms)
            && !self.is_restoring_from(&job.spec.store, &job.spec.series)
    }

    /// Returns whether a restore from `series` in `store` is queued or running. No schedule deletes a backup of that
    /// series meanwhile (rule SC6).
    pub(crate) fn is_restoring_from(&self, store: &str, series: &str) -> bool {
        // A volume in the trash relies on its pin (rule IR5), so that it does not stop the retention for days.
        let filling = self
            .filling_volumes()
            .filter(|(id, _)| self.volumes[id].trash.is_none());
        let open = self.backups.open.values().map(|job| &job.spec);
        let mut specs = open.chain(filling.map(|(_, origin)| &origin.spec));
        specs.any(|it| it.kind == JobKind::Restore && it.store == store && it.series == series)
    }

    /// Returns whether a schedule still requires `task`.
    pub(crate) fn is_required(&self, task: &UpkeepTask) -> bool {
        let requires = |(name, store, schedule): (&str, &str, &Schedule)| {
            let is_set = match task.kind {
                JobKind::Verify => schedule.options.verify_every_ms.is_some(),
                _ => name == task.schedule && schedule.options.keep_within_ms.is_some(),
            };
            is_set && store == task.store
        };
        let is_trashed = self.volumes.get(&task.volume).is_some_and(|it| it.trash.is_some());
        self.upkeep.deleted.contains_key(task)
            || (!is_trashed && self.backup_schedules(task.volume).into_iter().any(requires))
    }

    /// Records which backups of volume `id` will expire. Call it just before the volume's record is removed.
    pub(in crate::state) fn start_expiry(&mut self, time_ms: u64, id: VolumeId) {
        for task in self.upkeep.with_results(id) {
            self.upkeep.remove(&task);
        }
        let volume = &self.volumes[&id];
        let successor = self.names.get(&volume.name).filter(|other| **other != id);
        let expiring = self.backup_schedules(id).into_iter().filter_map(|(name, store, it)| {
            let series = &self.backups.series_in(store, id)?.id;
            let successor = successor.and_then(|other| self.backups.series_in(store, *other));
            let backups = DeletedBackups {
                volume: volume.name.clone(),
                series: series.clone(),
                deleted_ms: time_ms,
                kept_ms: it.options.expire_deleted_ms?,
                is_shared: !volume.attributes.schedules.contains_key(name),
            };
            let is_own = !series.is_empty() && successor.is_none_or(|it| it.id != *series);
            is_own.then(|| (UpkeepTask::expiry(id, store, name), backups))
        });
        let expiring = Vec::from_iter(expiring);
        self.upkeep.deleted.extend(expiring);
    }

    /// Records the result of a job, if it performs an upkeep task or has taken a series over.
    pub(in crate::state) fn note_upkeep(&mut self, job: &Job, end: &JobResult) {
        let spec = &job.spec;
        if end.failure.is_none() && spec.restore.as_ref().is_some_and(|it| it.take_over) {
            self.upkeep
                .cancel(|task, backups| task.store == spec.store && backups.series == spec.series);
        }
        let Some(task) = UpkeepTask::of(spec) else { return };
        let is_deleted = self.is_deleted(task.volume);
        // A job that was queued before the deletion has kept the newest backup, so it does not end the task.
        if is_deleted && !self.is_final_expiry(job) {
            return;
        }
        for other in self.upkeep.with_results(task.volume) {
            if other.kind == JobKind::Expire && !self.is_required(&other) {
                self.upkeep.remove(&other);
            }
        }
        // A verification that finds damage has done its work, and the damage is a problem of its own.
        let is_finding = |it: &JobFailureReason| task.kind == JobKind::Verify && it.is(Code::BackupDamaged);
        match end.failure.clone().filter(|it| !is_finding(it)) {
            Some(_) if spec.schedule.is_empty() => {}
            Some(mut failure) => {
                failure.message = FreeText(&failure.message).truncate(SERIES_FAILURE_BYTES_MAX).to_line();
                self.upkeep.failed.insert(task, (end.time_ms, failure));
            }
            None if is_deleted => self.upkeep.remove(&task),
            None => {
                self.upkeep.failed.remove(&task);
                self.upkeep.done.insert(task, end.time_ms);
            }
        }
    }

    pub(in crate::state) fn cancel_expiry(&mut self, time_ms: u64, command: &CancelExpiry) -> Result<Outcome, Refusal> {
        if self.upkeep.cancel(|_, backups| backups.volume == command.volume) > 0 {
            let volume = command.volume.clone();
            self.log_event(Event::new(time_ms, EventDetails::ExpiryCancelled { deleted: volume }));
        }
        Ok(Outcome::Done)
    }
}

impl JobSpec {
    /// Returns whether the job deletes all backups that its schedule has made of a deleted volume.
    pub(crate) fn drops_all(&self) -> bool {
        self.kind == JobKind::Expire && self.full
    }
}
