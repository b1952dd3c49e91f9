//! The cluster side of a mover job: adapts a snapshot as the source of a backup, or a volume as the target of a
//! restore.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use cairn_api::admin::VolumeSelector;
use cairn_api::{Code, MetaClient, admin};
use cairn_backup::{Error, ErrorKind, Extents, Source, Uuid, async_trait};
use cairn_client::driver::OpenError;
use cairn_client::volume::api::{StatusExtent, VolumeError};
use cairn_client::{Changes, Volume};

use crate::job_error::JobError;
use crate::limits::IO_BOUND;
use crate::stores::lock;

pub(crate) struct VolumeAdapter<'a> {
    meta: &'a MetaClient,
    volume: &'a Volume,
    bases: Mutex<BTreeMap<[u8; 16], Arc<Changes<'a>>>>,
    /// The first error from the cluster. Kept here because the error returned by the backup or restore code does not
    /// distinguish cluster failures from object store failures.
    first_error: OnceLock<JobError>,
}

/// Returns the snapshots and bookmarks of a volume, excluding hidden ones.
pub(crate) async fn snapshots_of(
    meta: &MetaClient,
    volume_id: u64,
) -> Result<impl Iterator<Item = admin::Snapshot>, JobError> {
    let all = meta.all_snapshots(VolumeSelector::id(volume_id)).await?;
    Ok(all.snapshots.into_iter().filter(|it| !it.hidden))
}

/// Runs a volume operation with a timeout. Volume I/O waits forever while too few replicas respond, but a job must
/// not, because it would hold up the jobs queued behind it.
pub(crate) async fn with_timeout<T>(
    volume: &Volume,
    operation: impl Future<Output = Result<T, VolumeError>>,
) -> Result<T, JobError> {
    let (code, why) = match tokio::time::timeout(IO_BOUND, operation).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error @ VolumeError::NoSpace)) => (Code::NoSpace, error.job_message()),
        // The leader may have declared this mover dead. The next attempt finds out what state remains.
        Ok(Err(error @ (VolumeError::Fenced | VolumeError::Lost(_) | VolumeError::Gone(_)))) => {
            (Code::Busy, error.to_string())
        }
        Ok(Err(error)) => (Code::JobFailed, error.to_string()),
        Err(_) => (
            Code::Timeout,
            "too few replicas of the volume are responding: run `cairn status` to see which devices are down"
                .to_string(),
        ),
    };
    Err(JobError::new(code, format!("`{}`: {why}", volume.name())))
}

/// Reads a byte range. Returns `None` if the cluster has lost a block of it.
pub(crate) async fn read_unless_damaged(volume: &Volume, range: Range<u64>) -> Result<Option<Bytes>, VolumeError> {
    match volume.read(range.start, (range.end - range.start) as u32).await {
        Err(VolumeError::Damaged) => Ok(None),
        other => other.map(Some),
    }
}

/// Converts consecutive `runs` that start at the byte `offset`.
pub(crate) fn to_extents(offset: u64, runs: Vec<StatusExtent>) -> Extents {
    let mut ranges = Vec::new();
    let mut end = offset;
    for run in runs {
        ranges.extend(run.data.then_some(end..end + run.length));
        end += run.length;
    }
    Extents { ranges, end }
}

impl<'a> VolumeAdapter<'a> {
    pub(crate) fn new(meta: &'a MetaClient, volume: &'a Volume) -> VolumeAdapter<'a> {
        VolumeAdapter {
            meta,
            volume,
            bases: Mutex::default(),
            first_error: OnceLock::new(),
        }
    }

    /// Returns the root cause of `error`: the first cluster failure recorded by this adapter if there was one, and
    /// otherwise `error` itself.
    pub(crate) fn root_cause(&self, error: Error) -> JobError {
        self.first_error.get().cloned().unwrap_or_else(|| error.into())
    }

    fn fail(&self, fault: JobError) -> Error {
        Error::new(
            ErrorKind::Failed,
            self.first_error.get_or_init(|| fault).message.clone(),
        )
    }

    async fn with_timeout<T>(&self, operation: impl Future<Output = Result<T, VolumeError>>) -> Result<T, Error> {
        with_timeout(self.volume, operation)
            .await
            .map_err(|fault| self.fail(fault))
    }

    pub(crate) async fn write(&self, offset: u64, data: Bytes) -> Result<(), Error> {
        self.with_timeout(self.volume.write(offset, data)).await
    }

    pub(crate) async fn write_zeroes(&self, range: Range<u64>) -> Result<(), Error> {
        self.with_timeout(self.volume.write_zeroes(range.start, range.end - range.start, true))
            .await
    }

    async fn name_of(&self, snapshot: Uuid) -> Result<Option<String>, JobError> {
        let mut all = snapshots_of(self.meta, self.volume.id().0.0).await?;
        let id = snapshot.to_string();
        Ok(all.find(|it| it.id == id).map(|it| it.name))
    }

    /// Returns a handle that lists the volume's blocks changed since `snapshot`, for an incremental backup. Returns
    /// `None` if the snapshot was deleted without leaving a change-tracking bookmark, or if it is on another branch of
    /// the volume's history.
    async fn changes_since(&self, snapshot: Uuid) -> Result<Option<Arc<Changes<'a>>>, JobError> {
        if let Some(known) = lock(&self.bases).get(&snapshot.0) {
            return Ok(Some(known.clone()));
        }
        let Some(name) = self.name_of(snapshot).await? else {
            return Ok(None);
        };
        let changes = match self.volume.changes_since(&name).await {
            Err(OpenError::NotFound(_) | OpenError::MarkUnusable(_)) => return Ok(None),
            changes => Arc::new(changes?),
        };
        // A newer snapshot may have taken the name in the meantime, and a list relative to that one would miss changes
        // (BK5).
        if self.name_of(snapshot).await? != Some(name) {
            return Ok(None);
        }
        lock(&self.bases).insert(snapshot.0, changes.clone());
        Ok(Some(changes))
    }
}

#[async_trait]
impl Source for VolumeAdapter<'_> {
    async fn has_base(&self, snapshot: Uuid) -> Result<bool, Error> {
        Ok(self
            .changes_since(snapshot)
            .await
            .map_err(|fault| self.fail(fault))?
            .is_some())
    }

    async fn extents(&self, since: Option<Uuid>, range: Range<u64>) -> Result<Extents, Error> {
        let offset = range.start;
        let length = range.end - range.start;
        let runs = match since {
            None => self.with_timeout(self.volume.block_status(offset, length)).await?,
            Some(since) => {
                let changes = lock(&self.bases)
                    .get(&since.0)
                    .cloned()
                    .expect("`has_base` has found it");
                self.with_timeout(changes.list(offset, length)).await?
            }
        };
        Ok(to_extents(offset, runs))
    }

    async fn read(&self, range: Range<u64>) -> Result<Option<Bytes>, Error> {
        self.with_timeout(read_unless_damaged(self.volume, range)).await
    }
}
