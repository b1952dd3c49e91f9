//! The local cluster for one round, or for one connection of a peer. Both use one disk at a time, so only that one is
//! open.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_api::Code;
use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::{GetMirrorStateRequest, MirrorState, PointSnapshot, StepMirrorRequest, StepMirrorResponse};
use cairn_backup::{Extents, async_trait};
use cairn_client::driver::OpenError;
use cairn_client::{ChangeBase, Client, Volume};
use cairn_mirror::{Disk, Error, Result, Site};
use cairn_proto::ids::{ClientId, Layer};
use cairn_proto::limits::SECTOR_BYTES;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

use super::limits::{QUERIES_PER_CHANGE, STEP_DEADLINE};
use super::peers::PeerEntry;
use crate::Mover;
use crate::adapter::{read_unless_damaged, snapshots_of, to_extents, with_timeout};
use crate::job_error::JobError;
use crate::limits::CLOSE_BOUND;

pub(super) struct ClusterSite<'a> {
    mover: &'a Mover,
    owner: SiteOwner<'a>,
    client: OnceCell<Arc<Client>>,
    open: Mutex<Option<Rc<OpenDisk>>>,
    started_at: Instant,
    /// Whether the round has failed to copy a member.
    pub(super) has_skipped: Cell<bool>,
}

enum SiteOwner<'a> {
    /// A round of the mirror with this name.
    Round(&'a str),
    Peer(&'a PeerEntry),
}

struct OpenDisk {
    disk: Disk,
    volume: Volume,
    /// The base of the last list, with its layer.
    base: Mutex<Option<(u32, ChangeBase)>>,
}

impl From<JobError> for Error {
    fn from(error: JobError) -> Error {
        Error::new(error.code, error.message)
    }
}

impl<'a> ClusterSite<'a> {
    pub(super) fn for_round(mover: &'a Mover, mirror: &'a str) -> Self {
        ClusterSite::new(mover, SiteOwner::Round(mirror))
    }

    pub(super) fn for_peer(mover: &'a Mover, peer: &'a PeerEntry) -> Self {
        ClusterSite::new(mover, SiteOwner::Peer(peer))
    }

    fn new(mover: &'a Mover, owner: SiteOwner<'a>) -> Self {
        ClusterSite {
            mover,
            owner,
            client: OnceCell::new(),
            open: Mutex::default(),
            started_at: Instant::now(),
            has_skipped: Cell::default(),
        }
    }

    /// Closes the open disk, and stops the client unless another connection shares it.
    pub(super) async fn shut_down(self) {
        self.close().await;
        if let Some(client) = self.client.into_inner().and_then(Arc::into_inner) {
            // After a failure the leader treats the client as dead.
            let _ = timeout(CLOSE_BOUND, client.shut_down()).await;
        }
    }

    async fn pace(&self, queries: u64) {
        if let SiteOwner::Peer(peer) = self.owner {
            peer.queries.consume(queries).await;
        }
    }

    async fn running_client(&self) -> Result<&Arc<Client>> {
        let start = async || match self.owner {
            SiteOwner::Round(mirror) => self.start_client(&format!("mirror {mirror}")).await,
            SiteOwner::Peer(peer) => {
                let mut shared = peer.reader.lock().await;
                let client = match shared.upgrade() {
                    Some(client) => client,
                    None => self.start_client(&format!("peer {}", peer.name)).await?,
                };
                *shared = Arc::downgrade(&client);
                Ok(client)
            }
        };
        self.client.get_or_try_init(start).await
    }

    async fn start_client(&self, purpose: &str) -> Result<Arc<Client>> {
        let Mover { meta, name, keys, .. } = self.mover;
        let description = format!("{purpose} on mover {name:.64}");
        let client = Client::start_in_background(meta.clone(), &description, keys.clone()).await;
        client
            .map(Arc::new)
            .map_err(|error| Error::new(Code::Unreachable, error.to_string()))
    }

    async fn opened(&self, disk: &Disk) -> Result<Rc<OpenDisk>> {
        let mut slot = self.open.lock().await;
        if let Some(open) = slot.as_ref().filter(|open| open.disk == *disk) {
            return Ok(open.clone());
        }
        close(slot.take()).await;
        let open = OpenDisk {
            disk: disk.clone(),
            volume: self.open_volume(disk).await?,
            base: Mutex::default(),
        };
        Ok(slot.insert(Rc::new(open)).clone())
    }

    async fn open_volume(&self, disk: &Disk) -> Result<Volume> {
        self.pace(QUERIES_PER_CHANGE).await;
        let client = self.running_client().await?;
        let opened = match &disk.snapshot {
            Some(snapshot) => client.open_read_only(&format!("{}@{}", disk.name, snapshot.name)).await,
            None => client.open(&disk.name).await,
        };
        let volume = opened.map_err(JobError::from)?;
        if volume.id() != (disk.volume, disk.snapshot.as_ref().map(|it| Layer(it.layer))) {
            return Err(Error::new(
                Code::Busy,
                format!("`{}` was renamed during the round", volume.name()),
            ));
        }
        if disk.snapshot.is_none() {
            // The first operation attaches the volume, which fences the previous round before any list is made.
            with_timeout(&volume, volume.block_status(0, SECTOR_BYTES as u64)).await?;
        }
        Ok(volume)
    }

    async fn change_base(&self, volume: &Volume, since: &PointSnapshot) -> Result<ChangeBase> {
        self.pace(QUERIES_PER_CHANGE).await;
        let unusable = || {
            Error::new(
                Code::MarkUnusable,
                format!("`{}` has no usable common point", volume.name()),
            )
        };
        let changes = match volume.changes_since(&since.name).await {
            Err(OpenError::NotFound(_) | OpenError::MarkUnusable(_)) => return Err(unusable()),
            changes => changes.map_err(JobError::from)?,
        };
        // A list relative to another snapshot that has taken the name would miss changes.
        let mut all = snapshots_of(&self.mover.meta, volume.id().0.0).await?;
        let is_same = all.any(|it| it.layer == since.layer && it.name == since.name);
        is_same.then(|| changes.into_base()).ok_or_else(unusable)
    }
}

async fn close(open: Option<Rc<OpenDisk>>) {
    if let Some(open) = open.and_then(Rc::into_inner) {
        // After a timeout the leader revokes the attachment.
        let _ = timeout(CLOSE_BOUND, open.volume.close()).await;
    }
}

#[async_trait(?Send)]
impl Site for ClusterSite<'_> {
    async fn client(&self) -> Result<ClientId> {
        Ok(self.running_client().await?.id())
    }

    async fn state(&self, request: GetMirrorStateRequest) -> Result<MirrorState> {
        self.pace(1).await;
        Ok(self.mover.meta.get_mirror_state(request).await?)
    }

    async fn step(&self, request: StepMirrorRequest) -> Result<StepMirrorResponse> {
        self.pace(QUERIES_PER_CHANGE).await;
        if matches!(request.step, Some(Step::SkipMember(_))) {
            self.has_skipped.set(true);
        }
        Ok(self
            .mover
            .meta
            .clone()
            .with_deadline(STEP_DEADLINE)
            .step_mirror(request)
            .await?)
    }

    async fn extents(&self, disk: &Disk, since: Option<&PointSnapshot>, range: Range<u64>) -> Result<Extents> {
        let open = self.opened(disk).await?;
        let volume = &open.volume;
        let length = range.end - range.start;
        let Some(since) = since else {
            return Ok(to_extents(
                range.start,
                with_timeout(volume, volume.block_status(range.start, length)).await?,
            ));
        };
        let mut cached = open.base.lock().await;
        let (_, base) = match cached.take().filter(|(layer, _)| *layer == since.layer) {
            Some(known) => cached.insert(known),
            None => cached.insert((since.layer, self.change_base(volume, since).await?)),
        };
        let runs = with_timeout(volume, base.list(volume, range.start, length)).await?;
        Ok(to_extents(range.start, runs))
    }

    async fn read(&self, disk: &Disk, range: Range<u64>) -> Result<Option<Bytes>> {
        let volume = &self.opened(disk).await?.volume;
        Ok(with_timeout(volume, read_unless_damaged(volume, range)).await?)
    }

    async fn write(&self, disk: &Disk, offset: u64, data: Bytes) -> Result<()> {
        let volume = &self.opened(disk).await?.volume;
        Ok(with_timeout(volume, volume.write(offset, data)).await?)
    }

    async fn clear(&self, disk: &Disk, range: Range<u64>) -> Result<()> {
        let volume = &self.opened(disk).await?.volume;
        Ok(with_timeout(volume, volume.write_zeroes(range.start, range.end - range.start, true)).await?)
    }

    async fn close(&self) {
        close(self.open.lock().await.take()).await;
    }

    fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }
}
