//! What the cluster remembers of backups in stores: jobs, the id of each store, and the last success of each series.
//! The list of backups is only in the store. Invariants:
//!
//! 1. The command that takes a job's snapshot queues the job. The command that ends the job releases the snapshot.
//! 2. A series has at most one bookmark: that of its last success (rule BK5).
//! 3. A restore's volume gets its name in the command that ends the job with success, and at no other time.
//! 4. No job id is used twice, even after a recovery. Each open job has its store.

mod end;
mod queue;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;

use cairn_api::names::RESTORING;
use cairn_api::{Code, admin};
use cairn_proto::ids::{Layer, VolumeId};
use cairn_trust::Role;
pub use end::{CancelJob, DropSeries, FinishJob, ForgetStore};
pub use queue::QueueJob;
pub(crate) use queue::{check_store_name, snapshot_name};

use super::Refusal;
use super::access::{Access, Caller, Rpc};
use super::codec::{numbered, record};
use super::history::RequestId;
use super::map::Map;
use super::model::{State, Volume};

/// Stands for the metadata. No volume has this id.
pub const METADATA_ID: VolumeId = VolumeId(0);

/// A volume, and the [`Store::number`] of a store.
pub type SeriesKey = (VolumeId, u64);

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Offsite {
    pub(crate) stores: Map<String, Store>,
    /// Those of deleted volumes and forgotten stores stay until the leader comes by.
    pub(crate) series: Map<SeriesKey, Series>,
    pub(crate) last_job: u64,
    pub(crate) open: Map<u64, Job>,
    pub(crate) ended: Map<u64, Job>,
}

record! {
    /// A store that has had a job.
    #[derive(Default)]
    pub struct Store {
        /// The id of its first job. A store that gets the name of a forgotten one inherits no series.
        pub number: u64,
        /// What its first success has found there (rule BK9); empty until then.
        pub id: String,
        /// When it got its first job, as Unix time in milliseconds.
        pub since_ms: u64,
        /// Whether this cluster has made a run there.
        pub is_written: bool,
        /// How its last sweep has ended.
        pub sweep: Option<End>,
        /// By the id of the series.
        pub damaged: BTreeMap<String, Damage>,
    }
}

record! {
    /// What a mover has found in a series.
    pub struct Damage {
        /// The name of its volume; empty if its catalog can't be read.
        pub volume: String,
        /// For people.
        pub message: String,
    }
}

record! {
    /// The backups of one volume in one store. Times are Unix times in milliseconds.
    #[derive(Default)]
    pub struct Series {
        /// Its id in the store; empty before the first success.
        pub id: String,
        /// The last confirmed run (rule BK9).
        pub run: String,
        /// When it got its first job.
        pub since_ms: u64,
        /// The time in the last name that was given to a backup.
        pub named_ms: u64,
        /// The bookmark of the last success.
        pub mark: Option<Layer>,
        /// The last success, unless that backup was deleted.
        pub last: Option<Saved>,
        /// The last success of each schedule.
        pub scheduled: BTreeMap<String, Saved>,
        /// What the last success could not read (rule BK11).
        pub lost_bytes: u64,
        /// When and why the last backup has failed.
        pub failure: Option<(u64, Failure)>,
    }
}

record! {
    /// The state of a volume that a backup has.
    pub struct Saved {
        /// The backup's name.
        pub backup: String,
        /// The last time at which the volume is known to have had this state.
        pub time_ms: u64,
        /// The volume's count of changes, and its size. `None` if the backup may lack something.
        pub content: Option<(u64, u64)>,
    }
}

numbered! {
    /// What a job does.
    #[derive(Default)]
    pub enum JobKind {
        /// Copies a snapshot, or the metadata.
        #[default]
        Backup = 1,
        /// Makes a new volume.
        Restore = 2,
        /// Deletes a backup.
        Delete = 3,
        /// Reads backups.
        Verify = 4,
        /// Deletes what no backup of the store needs.
        Sweep = 5,
    }
}

record! {
    /// What a job shall do. A text that does not apply is empty.
    #[derive(Default)]
    pub struct Order {
        /// Which work.
        pub kind: JobKind,
        /// The name of the store.
        pub store: String,
        /// The id of the series. A backup goes to the series that its volume has when it runs.
        pub series: String,
        /// The name of the volume that owns the series. It tells the tenant.
        pub volume: String,
        /// That volume, if it is of this cluster.
        pub owner: Option<VolumeId>,
        /// The name of the backup.
        pub backup: String,
        /// The schedule that asks.
        pub schedule: String,
        /// How many backups that schedule keeps.
        pub keep: u32,
        /// The backup shares nothing with earlier ones.
        pub full: bool,
        /// Of a restore.
        pub restore: Option<Restore>,
    }
}

record! {
    /// How a backup is restored.
    #[derive(Default)]
    pub struct Restore {
        /// The name of the new volume.
        pub target: String,
        /// It becomes the owner of the series.
        pub take_over: bool,
        /// Reads what the store had at this Unix time in milliseconds.
        pub as_of_ms: Option<u64>,
        /// It has no encryption.
        pub decrypt: bool,
        /// Damaged blocks become zeroes.
        pub skip_damaged: bool,
        /// Its KEK, if not that of the old volume.
        pub kek: Option<String>,
        /// Its profile, if not the settings of the old volume.
        pub profile: Option<String>,
    }
}

record! {
    /// Work for a mover.
    pub struct Job {
        /// What to do.
        pub order: Order,
        /// The request that made it.
        pub request: RequestId,
        /// How many jobs that request has made.
        pub group_volumes: u32,
        /// The snapshot of the owner that was taken for it.
        pub snapshot: Option<Layer>,
        /// The volume that a mover has last created for a restore.
        pub partial: Option<VolumeId>,
        /// The principal that has asked; empty for the leader.
        pub creator: String,
        /// Unix time of the proposer, in milliseconds.
        pub created_ms: u64,
        /// `None` while it is open.
        pub end: Option<End>,
    }
}

record! {
    /// How a job has ended.
    #[derive(Default)]
    pub struct End {
        /// Unix time of the proposer, in milliseconds.
        pub time_ms: u64,
        /// `None` for a success.
        pub failure: Option<Failure>,
        /// Read from the volume, or written to it.
        pub volume_bytes: u64,
        /// Uploaded, downloaded or swept.
        pub store_bytes: u64,
        /// Unreadable in the cluster, or zeroes in the place of data.
        pub lost_bytes: u64,
        /// For people.
        pub note: String,
    }
}

record! {
    /// Why a job has not succeeded.
    pub struct Failure {
        /// The text of a [`Code`].
        pub code: String,
        /// For people.
        pub message: String,
    }
}

impl Store {
    /// Why the last sweep has failed. Damage is a problem of its own.
    pub(crate) fn sweep_failure(&self) -> Option<&Failure> {
        let failure = self.sweep.as_ref()?.failure.as_ref();
        failure.filter(|it| !it.is(Code::Cancelled) && !it.is(Code::BackupDamaged))
    }
}

impl Failure {
    pub(crate) fn is(&self, code: Code) -> bool {
        self.code == code.as_str()
    }
}

impl From<Refusal> for Failure {
    fn from(Refusal { code, message }: Refusal) -> Failure {
        Failure {
            code: code.as_str().to_string(),
            message,
        }
    }
}

impl Series {
    /// When and why the last backup has failed, unless it was only cancelled.
    pub(crate) fn failing(&self) -> Option<&(u64, Failure)> {
        self.failure.as_ref().filter(|(_, it)| !it.is(Code::Cancelled))
    }

    /// Has each schedule make its next backup even if nobody writes the volume.
    fn distrust(&mut self) {
        self.scheduled
            .values_mut()
            .chain(&mut self.last)
            .for_each(|it| it.content = None);
    }
}

impl Saved {
    /// Whether the volume is known to have this state still.
    pub(crate) fn is_current(&self, volume: Option<&Volume>) -> bool {
        volume.is_some_and(|volume| {
            let changes = volume.history.changes;
            changes.open.is_none() && self.content == Some((changes.count, volume.size_bytes))
        })
    }
}

impl JobKind {
    pub(crate) fn shown(self) -> admin::JobKind {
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

/// The tenant in the name of a volume; empty for none.
pub(crate) fn tenant_of(volume: &str) -> &str {
    volume.split_once('/').map_or("", |(tenant, _)| tenant)
}

impl Order {
    pub(crate) fn target(&self) -> Option<&str> {
        self.restore.as_ref().map(|restore| restore.target.as_str())
    }

    /// Rule BK14: whether the caller reaches the series, and the new volume of a restore.
    pub(crate) fn is_within(&self, access: &Access, rpc: Rpc) -> bool {
        let mut names = self.target().into_iter().chain([self.volume.as_str()]);
        names.all(|name| access.reaches(rpc, tenant_of(name), false))
    }
}

impl Offsite {
    pub(crate) fn job(&self, id: u64) -> Result<&Job, Refusal> {
        self.open
            .get(&id)
            .or_else(|| self.ended.get(&id))
            .ok_or_else(|| no_job(id))
    }

    /// The jobs that a principal's request has made, in order.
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

    /// The series of a volume, each with the name of its store.
    pub(crate) fn series_of(&self, volume: VolumeId) -> impl Iterator<Item = (&str, &Series)> {
        let stores = self.stores.iter();
        stores.filter_map(move |(name, store)| Some((name.as_str(), self.series.get(&(volume, store.number))?)))
    }

    /// The open restore that fills a volume of this name.
    pub(super) fn restore_into(&self, name: &str) -> Option<u64> {
        let target = name.strip_suffix(RESTORING)?;
        self.open
            .iter()
            .find(|(_, job)| job.order.target() == Some(target))
            .map(|(id, _)| *id)
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let is_open = |job: &Job| job.end.is_none() && self.stores.contains_key(&job.order.store);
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
    /// Whether an open restore has made this volume. Movers may change no others.
    pub(super) fn is_being_restored(&self, id: VolumeId, volume: &Volume) -> bool {
        self.offsite
            .restore_into(&volume.name)
            .is_some_and(|job| self.offsite.open[&job].partial == Some(id))
    }

    /// Gives a new volume to its restore, if a mover has created it. A user's volume is never the job's to delete.
    pub(super) fn note_creator(&mut self, time_ms: u64, caller: &Caller, id: VolumeId) {
        if let Some(job) = self.offsite.restore_into(&self.volumes[&id].name)
            && self.access(caller, time_ms).is_ok_and(|it| it.roles.has(Role::Mover))
        {
            self.offsite.open.get_mut(&job).expect("it was just found").partial = Some(id);
        }
    }

    /// Whether the volume of the series was deleted, or its store forgotten.
    pub(crate) fn is_orphan(&self, (volume, number): SeriesKey) -> bool {
        self.is_deleted(volume) || self.offsite.stores.values().all(|store| store.number != number)
    }
}
