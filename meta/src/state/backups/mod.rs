//! Replicated state for backups in external stores: the jobs, the id of each store, and the last successful backup of
//! each series (one volume's backups in one store). The list of backups exists only in the store. Invariants:
//!
//! 1. The command that takes a job's snapshot also queues the job. The command that finishes the job releases the
//!    snapshot.
//! 2. A series has at most one bookmark, that of its last successful backup (rule BK5).
//! 3. A restored volume gets its final name in the command that finishes the job successfully, and at no other time.
//! 4. Job ids are never reused, even after a metadata recovery. Every open job's store exists.

mod finish;
mod queue;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

use cairn_api::names::RESTORING;
use cairn_api::{Code, admin};
use cairn_proto::ids::{Layer, VolumeId};
use cairn_trust::Role;
pub use finish::{CancelJob, DropSeries, FinishJob, ForgetStore};
pub use queue::QueueJob;
pub(crate) use queue::{check_store_name, snapshot_name};

use super::Refusal;
use super::access::{Access, Caller, Rpc};
use super::codec::{numbered, record};
use super::history::RequestId;
use super::map::Map;
use super::model::{State, Volume};

/// Pseudo volume id that denotes the cluster's metadata in backup jobs and series. No real volume has this id.
pub const METADATA_ID: VolumeId = VolumeId(0);

/// Key of a backup series: the volume id, and the [`Store::number`] of the backup store.
pub type SeriesKey = (VolumeId, u64);

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct BackupState {
    pub(crate) stores: Map<String, Store>,
    /// Backup series by volume and store. Series of deleted volumes and removed stores remain until the leader cleans
    /// them up.
    pub(crate) series: Map<SeriesKey, Series>,
    pub(crate) last_job: u64,
    pub(crate) open: Map<u64, Job>,
    pub(crate) ended: Map<u64, Job>,
}

record! {
    /// Record of an external backup store, created with the store's first job.
    #[derive(Default)]
    pub struct Store {
        /// Unique number of the store: the id of its first job. So a store that reuses the name of a removed one
        /// inherits no series.
        pub number: u64,
        /// The store's own id, as found there by the first successful job (rule BK9); empty until then.
        pub id: String,
        /// Unix time in milliseconds at which the store's first job was queued.
        pub since_ms: u64,
        /// Whether this cluster has written a backup run to the store.
        pub is_written: bool,
        /// Result of the store's last sweep (garbage collection), if any.
        pub sweep: Option<JobResult>,
        /// Damage that movers have found in the store, by series id.
        pub damaged: BTreeMap<String, Damage>,
    }
}

record! {
    /// Damage that a mover has found in a backup series.
    pub struct Damage {
        /// Name of the series' volume; empty if the series' catalog cannot be read.
        pub volume: String,
        /// Human-readable description of the damage.
        pub message: String,
    }
}

record! {
    /// A backup series: the backups of one volume in one store. All times are Unix times in milliseconds.
    #[derive(Default)]
    pub struct Series {
        /// Id of the series in the store; empty before the first successful backup.
        pub id: String,
        /// Id of the last backup run that the cluster has confirmed (rule BK9).
        pub run: String,
        /// Unix time in milliseconds at which the series' first job was queued.
        pub since_ms: u64,
        /// Timestamp used in the most recently assigned backup name, as Unix time in milliseconds.
        pub named_ms: u64,
        /// Layer of the bookmark left by the last successful backup, the base for the next incremental one.
        pub bookmark: Option<Layer>,
        /// The last successful backup, unless it has been deleted.
        pub last: Option<BackupRecord>,
        /// The last successful backup of each schedule, by schedule name.
        pub scheduled: BTreeMap<String, BackupRecord>,
        /// Bytes of the volume that the last successful backup could not read (rule BK11).
        pub lost_bytes: u64,
        /// Time (Unix milliseconds) and cause of the failure, if the last backup failed.
        pub failure: Option<(u64, JobFailureReason)>,
    }
}

record! {
    /// Describes which state of a volume a successful backup contains.
    pub struct BackupRecord {
        /// The backup's name.
        pub backup: String,
        /// Latest Unix time in milliseconds at which the volume is known to have matched the backup.
        pub time_ms: u64,
        /// The volume's change count and size in bytes at the time of the backup. `None` if the backup may be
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
    }
}

record! {
    /// Parameters of a backup-store job. Strings that do not apply to the job's kind are empty.
    #[derive(Default)]
    pub struct JobSpec {
        pub kind: JobKind,
        /// Name of the backup store.
        pub store: String,
        /// Id of the backup series. A backup job instead uses whichever series its volume has when the job runs.
        pub series: String,
        /// Full name of the volume that owns the series. The name also determines the tenant.
        pub volume: String,
        /// Id of the volume that owns the series, if that volume belongs to this cluster.
        pub owner: Option<VolumeId>,
        /// Name of the backup to create, restore, delete or verify.
        pub backup: String,
        /// Name of the schedule that requested the job; empty for none.
        pub schedule: String,
        /// Number of backups that the requesting schedule retains.
        pub keep: u32,
        /// Whether to make a full backup, which shares no data with earlier ones.
        pub full: bool,
        /// Options of a restore job; `None` for other kinds.
        pub restore: Option<RestoreOptions>,
    }
}

record! {
    /// Options for restoring a backup into a new volume.
    #[derive(Default)]
    pub struct RestoreOptions {
        /// Name of the volume to create.
        pub target: String,
        /// Whether the new volume becomes the owner of the backup series.
        pub take_over: bool,
        /// If set, reads the store's contents as of this Unix time in milliseconds.
        pub as_of_ms: Option<u64>,
        /// Whether to create the new volume without encryption.
        pub decrypt: bool,
        /// Whether damaged blocks are restored as zeroes instead of failing the job.
        pub skip_damaged: bool,
        /// Key-encryption key for the new volume; `None` uses that of the original volume.
        pub kek: Option<String>,
        /// Placement profile for the new volume; `None` uses the original volume's settings.
        pub profile: Option<String>,
    }
}

record! {
    /// A backup-store job (backup, restore, delete, verify or sweep), executed by a mover process.
    pub struct Job {
        /// The job's kind and parameters.
        pub spec: JobSpec,
        /// Id of the request that created the job.
        pub request: RequestId,
        /// Number of jobs created by the same request, one per volume.
        pub group_volumes: u32,
        /// Layer of the snapshot that was taken for this job, in the volume `spec.owner`.
        pub snapshot: Option<Layer>,
        /// For a restore: the partially filled volume that a mover most recently created for it.
        pub partial: Option<VolumeId>,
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
        /// Bytes uploaded to, downloaded from, or swept from the store.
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
    /// Returns the failure of the store's last sweep. Ignores cancellation, and damaged backups, which are reported as
    /// a separate problem.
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
    pub(crate) fn failing(&self) -> Option<&(u64, JobFailureReason)> {
        self.failure.as_ref().filter(|(_, it)| !it.is(Code::Cancelled))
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
    pub(crate) fn is_current(&self, volume: Option<&Volume>) -> bool {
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
        }
    }

    pub(crate) fn rpc(self) -> Rpc {
        match self {
            JobKind::Backup => Rpc::CreateBackups,
            JobKind::Restore => Rpc::RestoreBackup,
            JobKind::Delete => Rpc::DeleteBackup,
            JobKind::Verify => Rpc::VerifyBackups,
            JobKind::Sweep => Rpc::SweepStore,
        }
    }
}

/// Returns the tenant part of a full volume name (`TENANT/NAME`); empty if there is none.
pub(crate) fn tenant_of(volume: &str) -> &str {
    volume.split_once('/').map_or("", |(tenant, _)| tenant)
}

impl JobSpec {
    pub(crate) fn target(&self) -> Option<&str> {
        self.restore.as_ref().map(|restore| restore.target.as_str())
    }

    /// Returns whether the caller may access the tenant of the job's series and, for a restore, that of the new volume
    /// (rule BK14).
    pub(crate) fn is_within(&self, access: &Access, rpc: Rpc) -> bool {
        let mut names = self.target().into_iter().chain([self.volume.as_str()]);
        names.all(|name| access.permits(rpc, tenant_of(name), false))
    }
}

impl BackupState {
    pub(crate) fn job(&self, id: u64) -> Result<&Job, Refusal> {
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

    fn series_mut(&mut self, store: &str, volume: VolumeId) -> Option<&mut Series> {
        self.series.get_mut(&(volume, self.stores.get(store)?.number))
    }

    /// Iterates over the backup series of `volume`, each with the name of its store.
    pub(crate) fn series_of(&self, volume: VolumeId) -> impl Iterator<Item = (&str, &Series)> {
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
            Some((id, _)) => Err(format!("job {id} is in the wrong list, or lacks its store")),
            None => Ok(()),
        }
    }
}

pub(crate) fn no_job(id: u64) -> Refusal {
    Refusal::new(
        Code::JobNotFound,
        format!("there is no job {id}: see `cairn backup jobs --all`"),
    )
}

impl State {
    /// Returns whether an open restore job created this volume. Movers may not change any other volume.
    pub(super) fn is_being_restored(&self, id: VolumeId, volume: &Volume) -> bool {
        self.backups
            .restore_into(&volume.name)
            .is_some_and(|job| self.backups.open[&job].partial == Some(id))
    }

    /// Links a newly created volume to its restore job, but only if a mover created it. A job must never delete a
    /// user's volume.
    pub(super) fn note_creator(&mut self, time_ms: u64, caller: &Caller, id: VolumeId) {
        if let Some(job) = self.backups.restore_into(&self.volumes[&id].name)
            && self.access(caller, time_ms).is_ok_and(|it| it.roles.has(Role::Mover))
        {
            self.backups.open.get_mut(&job).expect("it was just found").partial = Some(id);
        }
    }

    /// Returns whether the series' volume has been deleted, or its store has been removed.
    pub(crate) fn is_orphan(&self, (volume, number): SeriesKey) -> bool {
        self.is_deleted(volume) || self.backups.stores.values().all(|store| store.number != number)
    }
}
