//! Replicated state for backups in external stores: the jobs, the id of each store, and the last successful backup of
//! each series (one volume's backups in one store). The list of backups exists only in the store. Invariants:
//!
//! 1. The command that takes a job's snapshot also queues the job. The command that finishes the job releases the
//!    snapshot.
//! 2. A series has at most one bookmark (the marker of a deleted snapshot, used to list the blocks changed since), that
//!    of its last successful backup (rule BK5).
//! 3. A restored volume gets its final name in the command that finishes the job successfully, and at no other time.
//! 4. Job ids are never reused, even after a metadata recovery. Every open job's store exists.

mod finish;
pub(crate) mod full_backups;
mod identity;
mod in_place;
pub mod instant;
#[cfg(test)]
mod instant_tests;
mod queue;
pub mod quota;
mod resume;
#[cfg(test)]
mod resume_tests;
mod settings;
#[cfg(test)]
pub(crate) mod tests;
pub mod usage;

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::names::RESTORING;
use cairn_api::{Code, admin};
use cairn_proto::identity::DiskIdentity;
use cairn_proto::ids::{Layer, VolumeId};
use cairn_trust::Role;
pub use finish::{CancelJob, DropSeries, FinishJob, ForgetStore};
pub use in_place::{Overwrite, QueueRestoreInPlace};
pub use queue::QueueJob;
pub use queue::check_store_name;
pub use queue::snapshot_name;
pub(crate) use resume::check_checkpoint;
pub use resume::{ClaimTarget, SaveCheckpoint};
pub use settings::ExpectBackups;

use super::Refusal;
use super::access::{Access, Caller, Rpc};
use super::codec::{numbered, record};
use super::collections::map::Map;
use super::history::RequestId;
use super::model::{State, Volume};
use crate::state::codec::parts::tables;

/// Pseudo volume id that denotes the cluster's metadata in backup jobs and backup records. No real volume has this id.
pub const METADATA_ID: VolumeId = VolumeId(0);

/// Key of a backup series (the backups of one volume in one store): the volume id, and the [`Store::number`] of the
/// backup store.
pub type SeriesKey = (VolumeId, u64);

tables! {
    pub struct BackupState {
        pub stores: Map<String, Store>,
        /// Record of each volume's backups in each store. Records of deleted volumes and removed stores remain until
        /// the leader cleans them up.
        pub series: Map<SeriesKey, Series>,
        pub(crate) last_job: u64,
        pub open: Map<u64, Job>,
        pub ended: Map<u64, Job>,
        /// The last checkpoint of each open job that has one.
        checkpoints: Map<u64, Vec<u8>>,
        /// The existing volumes that open restore jobs overwrite.
        overwrites: Map<VolumeId, Overwrite>,
        /// The backups from which volumes are being filled.
        origins: Map<VolumeId, instant::BackupOrigin>,
        /// The volumes with lower ids are older than the last recovery or removal of a store. They may have backups of
        /// which `series` has no record.
        recorded_from: u64,
    }
}

record! {
    /// Record of an external backup store, created with the store's first job.
    #[derive(Default)]
    pub struct Store {
        /// Unique number of the backup store: the id of its first job. Backup records are keyed by this number instead
        /// of the store's name, so a store that reuses the name of a removed one inherits none of its records.
        pub number: u64,
        /// Id that is written in the backup store itself, as read by the first successful job; empty until then. Later
        /// jobs must find the same id, so that a wrong or empty store is detected (rule BK9).
        pub id: String,
        /// Unix time in milliseconds at which the store's first job was queued.
        pub since_ms: u64,
        /// Whether any job of this cluster has successfully changed the backups in this store.
        pub is_written: bool,
        /// Result of the store's last sweep (garbage collection), if any.
        pub sweep: Option<JobResult>,
        /// Damaged backups that jobs have found in the store, keyed by the id under which the store keeps the affected
        /// volume's backups.
        pub damaged: BTreeMap<String, Damage>,
        /// The series whose next backup must be a full one, by id, each with the damage that requires it (rule BI4).
        /// The store has this record, because it must outlast a volume whose series another volume takes over.
        pub needs_full_backup: BTreeMap<String, Damage>,
    }
}

record! {
    /// Corrupt or missing data that a backup-store job has found in the backups of one volume.
    pub struct Damage {
        /// Name of the volume whose backups are damaged; empty if the catalog that lists those backups cannot be read.
        pub volume: String,
        /// Human-readable description of the damage.
        pub message: String,
    }
}

record! {
    /// A backup series: the backups of one volume in one store. All times are Unix times in milliseconds.
    #[derive(Default)]
    pub struct Series {
        /// Id under which the backup store keeps this volume's backups; empty before the first successful backup.
        pub id: String,
        /// Id of the last change to this volume's backups in the store, such as adding or deleting a backup, that the
        /// cluster knows to have completed. Later jobs require the store to contain that change, which detects a store
        /// that has lost recent updates (rule BK9).
        pub run: String,
        /// Unix time in milliseconds at which the first job for this volume and backup store was queued.
        pub since_ms: u64,
        /// Timestamp in the name of the most recently queued backup, as Unix time in milliseconds. Backups are named by
        /// timestamp, so the next one must use a later second.
        pub named_ms: u64,
        /// Number of the snapshot from which the last successful backup was made. The snapshot's position in the
        /// volume's history is kept as a bookmark after its data is deleted, so that the next incremental backup can
        /// list the blocks changed since.
        pub bookmark: Option<Layer>,
        /// The last successful backup, unless it has been deleted.
        pub last: Option<BackupRecord>,
        /// The last successful backup of each schedule, by schedule name.
        pub scheduled: BTreeMap<String, BackupRecord>,
        /// Names of all schedules that may have made a backup of the series, including removed ones (rule SC7).
        pub schedules: BTreeSet<String>,
        /// Bytes of the volume that the last successful backup could not read (rule BK11).
        pub lost_bytes: u64,
        /// Time (Unix milliseconds) and cause of the failure, if the last backup failed.
        pub failure: Option<(u64, JobFailureReason)>,
        /// The identity that the volume has lost to a restore or a promotion, until it takes it back (rule SN2).
        pub lost_identity: Option<DiskIdentity>,
    }
}

record! {
    /// Describes which state of a volume a successful backup contains.
    pub struct BackupRecord {
        /// The backup's name.
        pub backup: String,
        /// Latest Unix time in milliseconds at which the volume is known to have matched the backup.
        pub time_ms: u64,
        /// The volume's change count (a counter that stays the same while the volume is not written) and size in bytes
        /// at the time of the backup, used to skip backups of an unchanged volume. `None` if the backup may be
        /// incomplete.
        pub content: Option<(u64, u64)>,
    }
}

numbered! {
    /// The type of work that a backup-store job performs.
    #[derive(Default)]
    pub enum JobKind {
        /// Copies a snapshot, or the cluster's metadata, to the store.
        #[default]
        Backup = 1,
        /// Creates a new volume from a backup.
        Restore = 2,
        /// Deletes a backup.
        Delete = 3,
        /// Reads backups to check their integrity.
        Verify = 4,
        /// Garbage-collects the store: deletes data that no backup needs.
        Sweep = 5,
        /// Deletes the backups of a schedule that are too old, or whose volume is deleted.
        Expire = 55,
    }
}

record! {
    /// Parameters of a backup-store job. Strings that do not apply to the job's kind are empty.
    #[derive(Default)]
    pub struct JobSpec {
        pub kind: JobKind,
        /// Name of the backup store.
        pub store: String,
        /// Id of the backup series (one volume's backups in the store) that the job works on. A job that creates a
        /// backup uses whichever series its volume has when the job executes; if this is set, it first takes that
        /// series back from another owner.
        pub series: String,
        /// Full name of the volume whose backups the job works on. The name also determines the tenant.
        pub volume: String,
        /// Id of the volume whose backups the job works on, if that volume belongs to this cluster.
        pub owner: Option<VolumeId>,
        /// Name of the backup to create, restore, delete or verify. Empty to delete or verify all backups.
        pub backup: String,
        /// Name of the schedule that requested the job; empty for none.
        pub schedule: String,
        /// For a backup: whether it shares no data with earlier ones. For a restore: whether the new volume also gets
        /// the labels, limits and schedules of the original.
        /// For an expiry: whether it deletes all backups of the schedule, because the volume is deleted.
        pub full: bool,
        /// Options of a restore job; `None` for other kinds.
        pub restore: Option<RestoreOptions>,
        /// For a manual backup: the number of further volumes that were requested with it, but refused (rule VS7).
        pub omitted_volumes: u8,
    }
}

record! {
    /// Options for restoring a backup into a new volume.
    #[derive(Default)]
    pub struct RestoreOptions {
        /// Name of the volume to create.
        pub target: String,
        /// Whether the new volume continues the original volume's chain of backups, so that its next backup is an
        /// increment on the restored one.
        pub take_over: bool,
        /// Whether the new volume gets the original's serial number even if it does not replace the original.
        pub keep_serial: bool,
        /// If set, the restore reads the backup store as it was at this Unix time in milliseconds, using the store's
        /// object versioning.
        pub as_of_ms: Option<u64>,
        /// Whether to create the new volume without encryption.
        pub decrypt: bool,
        /// Whether damaged blocks are restored as zeroes instead of failing the job.
        pub skip_damaged: bool,
        /// Name of the key-encryption key for the new volume; `None` uses that of the original volume.
        pub kek: Option<String>,
        /// Name of the placement profile (a named set of replication and device-selection settings) for the new volume;
        /// `None` uses the original volume's settings.
        pub profile: Option<String>,
    }
}

record! {
    /// A job on an external backup store: a backup, restore, deletion, verification or garbage collection. Executed by
    /// a backup worker process.
    pub struct Job {
        /// The job's kind and parameters.
        pub spec: JobSpec,
        /// Id of the request that created the job.
        pub request: RequestId,
        /// Number of jobs created by the same request, one per volume.
        pub group_volumes: u32,
        /// Number of the snapshot that was taken of the volume `spec.owner` for this backup job. `None` if the job
        /// needs no snapshot.
        pub snapshot: Option<Layer>,
        /// For a restore job: the temporary volume that the backup is being restored into. If the job was retried, this
        /// is the most recently created one.
        pub partial: Option<VolumeId>,
        /// Set if the job is an instant restore.
        pub instant: Option<instant::InstantJob>,
        /// Name of the principal that requested the job; empty if the leader did.
        pub creator: String,
        /// Time at which the job was queued, as the proposer's Unix time in milliseconds.
        pub created_ms: u64,
        /// Result of the job; `None` while it is queued or running.
        pub end: Option<JobResult>,
    }
}

record! {
    /// Result of a finished backup-store job.
    #[derive(Default)]
    pub struct JobResult {
        /// Time at which the job finished, as the proposer's Unix time in milliseconds.
        pub time_ms: u64,
        /// Reason why the job failed; `None` if it succeeded.
        pub failure: Option<JobFailureReason>,
        /// Bytes read from the volume or written to it.
        pub volume_bytes: u64,
        /// Bytes uploaded to the backup store, downloaded from it, or deleted from it by garbage collection.
        pub store_bytes: u64,
        /// Bytes that were unreadable in the cluster during a backup, or replaced by zeroes during a restore.
        pub lost_bytes: u64,
        /// Human-readable remark about the result.
        pub note: String,
    }
}

record! {
    /// Reason why a backup-store job did not succeed.
    pub struct JobFailureReason {
        /// The error [`Code`], in its string form.
        pub code: String,
        /// Human-readable error message.
        pub message: String,
    }
}

impl Store {
    /// Returns the reason why the store's last sweep (garbage collection) failed, if it did. Ignores a cancelled sweep,
    /// and a failure caused by damaged backups, which are reported as a separate problem.
    pub(crate) fn sweep_failure(&self) -> Option<&JobFailureReason> {
        let failure = self.sweep.as_ref()?.failure.as_ref();
        failure.filter(|it| !it.is(Code::Cancelled) && !it.is(Code::BackupDamaged))
    }
}

impl JobFailureReason {
    pub(crate) fn is(&self, code: Code) -> bool {
        self.code == code.as_str()
    }
}

impl From<Refusal> for JobFailureReason {
    fn from(Refusal { code, message }: Refusal) -> JobFailureReason {
        JobFailureReason {
            code: code.as_str().to_string(),
            message,
        }
    }
}

impl Series {
    /// Returns the time and cause of the last backup's failure, unless it succeeded or was only cancelled.
    pub fn failing(&self) -> Option<&(u64, JobFailureReason)> {
        self.failure.as_ref().filter(|(_, it)| !it.is(Code::Cancelled))
    }

    /// Returns whether the record suggests that the schedule `name` has made backups of this series.
    pub(crate) fn knows_schedule(&self, name: &str) -> bool {
        self.schedules.contains(name)
            || self.scheduled.contains_key(name)
            || self.schedules.len() >= crate::limits::SERIES_SCHEDULES_MAX
    }

    /// Marks the recorded backups as possibly incomplete, so that each schedule makes its next backup even if the
    /// volume is unchanged.
    fn mark_incomplete(&mut self) {
        self.scheduled
            .values_mut()
            .chain(&mut self.last)
            .for_each(|it| it.content = None);
    }
}

impl BackupRecord {
    /// Returns whether `volume` is known to be unchanged since this backup.
    pub fn is_current(&self, volume: Option<&Volume>) -> bool {
        volume.is_some_and(|volume| {
            let changes = volume.history.changes;
            changes.open.is_none() && self.content == Some((changes.count, volume.size_bytes))
        })
    }
}

impl JobKind {
    pub(crate) fn to_proto(self) -> admin::JobKind {
        match self {
            JobKind::Backup => admin::JobKind::Backup,
            JobKind::Restore => admin::JobKind::Restore,
            JobKind::Delete => admin::JobKind::Delete,
            JobKind::Verify => admin::JobKind::Verify,
            JobKind::Sweep => admin::JobKind::Sweep,
            JobKind::Expire => admin::JobKind::Expire,
        }
    }

    /// Returns the RPC whose permission a caller needs for a job of this kind.
    pub fn rpc(self) -> Rpc {
        match self {
            JobKind::Backup => Rpc::CreateBackups,
            JobKind::Restore => Rpc::RestoreBackup,
            JobKind::Delete | JobKind::Expire => Rpc::DeleteBackup,
            JobKind::Verify => Rpc::VerifyBackups,
            JobKind::Sweep => Rpc::SweepStore,
        }
    }
}

/// Returns the tenant part of a full volume name (`TENANT/NAME`); empty if there is none.
pub fn tenant_of(volume: &str) -> &str {
    volume.split_once('/').map_or("", |(tenant, _)| tenant)
}

impl JobSpec {
    /// Returns whether the job is a backup that first takes its series back from another volume (rule ID2).
    pub(crate) fn takes_back(&self) -> bool {
        self.kind == JobKind::Backup && self.owner.is_some() && !self.series.is_empty()
    }

    pub(crate) fn target(&self) -> Option<&str> {
        self.restore.as_ref().map(|restore| restore.target.as_str())
    }

    /// Returns whether `access` permits `rpc` for the tenant whose backups the job works on and, for a restore, also
    /// for the tenant of the new volume (rule BK14).
    pub fn is_within(&self, access: &Access, rpc: Rpc) -> bool {
        let mut names = self.target().into_iter().chain([self.volume.as_str()]);
        names.all(|name| access.permits(rpc, tenant_of(name), false))
    }
}

impl BackupState {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let BackupState {
            // From the backup, or lost. The backups themselves are in their stores.
            stores: _,
            series: _,
            ended: _,
            // From the backup. Otherwise reads of the unfilled part block, and `origin-missing` is reported.
            origins: _,
            // Derived from the incarnation, in `abandon_jobs`.
            last_job: _,
            recorded_from: _,
            // Lost: `abandon_jobs` cancels the jobs, and their volumes are rolled back or reported (M12).
            open: _,
            checkpoints,
            overwrites,
        } = self;
        checkpoints.clear();
        overwrites.clear();
    }

    /// Returns the last checkpoint of the open job `id`.
    pub(crate) fn checkpoint(&self, id: u64) -> Option<&Vec<u8>> {
        self.checkpoints.get(&id)
    }

    /// Returns whether an open restore job overwrites volume `id`.
    pub(super) fn is_overwriting(&self, id: VolumeId) -> bool {
        self.overwrites.contains_key(&id)
    }

    /// Drops the location of the backup from which volume `id` was being filled.
    pub(super) fn forget_origin(&mut self, id: VolumeId) {
        self.origins.remove(&id);
    }

    /// Returns the open or ended job `id`. Fails if it is unknown, or has been dropped from the history.
    pub fn job(&self, id: u64) -> Result<&Job, Refusal> {
        self.open
            .get(&id)
            .or_else(|| self.ended.get(&id))
            .ok_or_else(|| no_job(id))
    }

    /// Returns the sorted ids of the jobs that principal `creator` created with `request`.
    pub(crate) fn jobs_of(&self, creator: &str, request: RequestId) -> Vec<u64> {
        let all = self.open.iter().chain(&self.ended);
        let own = all.filter(|(_, job)| job.request == request && job.creator == creator);
        let mut ids = Vec::from_iter(own.map(|(id, _)| *id));
        ids.sort_unstable();
        ids
    }

    pub(crate) fn series_in(&self, store: &str, volume: VolumeId) -> Option<&Series> {
        self.series.get(&(volume, self.stores.get(store)?.number))
    }

    /// Returns whether volume `id` may have backups that the records of its series do not show.
    pub(crate) fn may_lack_records(&self, id: VolumeId) -> bool {
        id.0 < self.recorded_from
    }

    fn series_mut(&mut self, store: &str, volume: VolumeId) -> Option<&mut Series> {
        self.series.get_mut(&(volume, self.stores.get(store)?.number))
    }

    /// Iterates over the backup series of `volume`, each with the name of its store.
    pub fn series_of(&self, volume: VolumeId) -> impl Iterator<Item = (&str, &Series)> {
        let stores = self.stores.iter();
        stores.filter_map(move |(name, store)| Some((name.as_str(), self.series.get(&(volume, store.number))?)))
    }

    /// Returns the id of the open restore job whose temporary volume is called `name`.
    pub(super) fn restore_into(&self, name: &str) -> Option<u64> {
        let target = name.strip_suffix(RESTORING)?;
        self.open
            .iter()
            .find(|(_, job)| job.spec.target() == Some(target))
            .map(|(id, _)| *id)
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let is_open = |job: &Job| job.end.is_none() && self.stores.contains_key(&job.spec.store);
        let open = self
            .open
            .iter()
            .map(|(id, job)| (*id, is_open(job) && !self.ended.contains_key(id)));
        let mut all = open.chain(self.ended.iter().map(|(id, job)| (*id, job.end.is_some())));
        match all.find(|(id, is_right)| !is_right || *id > self.last_job) {
            Some((id, _)) => Err(format!(
                "job {id} is in the wrong job list, or refers to an unknown backup store"
            )),
            None => Ok(()),
        }
    }
}

pub(crate) fn no_job(id: u64) -> Refusal {
    Refusal::new(
        Code::JobNotFound,
        format!("job {id} not found: see `cairn backup jobs --all`"),
    )
}

impl State {
    /// Returns whether an unfinished restore job created this volume. Movers (the processes that execute backup jobs)
    /// may change only such volumes.
    pub(super) fn is_being_restored(&self, id: VolumeId, volume: &Volume) -> bool {
        self.backups
            .restore_into(&volume.name)
            .is_some_and(|job| self.backups.open[&job].partial == Some(id))
    }

    /// Records a newly created volume as the temporary volume of its restore job, but only if the caller is a mover (a
    /// process that executes backup jobs). A failed job deletes its temporary volume, which must never be a user's
    /// volume.
    pub(super) fn note_creator(&mut self, time_ms: u64, caller: &Caller, id: VolumeId) {
        if let Some(job) = self.backups.restore_into(&self.volumes[&id].name)
            && self.access(caller, time_ms).is_ok_and(|it| it.roles.has(Role::Mover))
        {
            self.backups.open.get_mut(&job).expect("it was just found").partial = Some(id);
            self.reserve_instant_target(job, id);
        }
    }

    /// Iterates over the queued and running backups of volume `id`, with the ids of their jobs.
    pub(super) fn open_backups_of(&self, id: VolumeId) -> impl Iterator<Item = (&u64, &Job)> {
        let open = self.backups.open.iter();
        open.filter(move |(_, job)| job.spec.kind == JobKind::Backup && job.spec.owner == Some(id))
    }

    /// Fails if a backup that somebody has requested still needs volume `id`, which is about to be deleted. A scheduled
    /// backup does not count, because a long queue would block each deletion.
    pub(super) fn check_no_requested_backup(&self, id: VolumeId) -> Result<(), Refusal> {
        let Some((job, _)) = self.open_backups_of(id).find(|(_, job)| job.spec.schedule.is_empty()) else {
            return Ok(());
        };
        let message = format!(
            "volume `{}` is being backed up: wait with `cairn backup jobs --wait {job}`, or run `cairn backup cancel \
             {job}`",
            self.volumes[&id].name
        );
        Err(Refusal::new(Code::SnapshotInUse, message))
    }

    /// Returns whether a backup series (one volume's backups in one store) is orphaned: its volume has been deleted, or
    /// its store has been removed.
    pub(crate) fn is_orphan(&self, (volume, number): SeriesKey) -> bool {
        self.is_deleted(volume) || self.backups.stores.values().all(|store| store.number != number)
    }
}
