//! One backup from which a volume is being filled: its downloads, its damage and its pin.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cairn_api::admin::{self, VolumeSelector};
use cairn_api::internal::{BackupOrigin, FinishJobRequest, ReportOriginDamageRequest};
use cairn_api::{ClientError, Code};
use cairn_backup::limits::DAMAGED_OBJECTS_MAX;
use cairn_backup::{BackupImage, ImageBlock, IndexCache, SeriesId, Store};
use cairn_client::keys::VolumeKey;
use cairn_proto::ids::{ChunkIndex, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, FRAME_BLOCKS_MAX};
use cairn_proto::units::BlockRange;
use futures_util::future::BoxFuture;
use tokio::sync::{Mutex as AsyncMutex, Notify, OnceCell, Semaphore};
use tokio::time::timeout;

use super::cache::{Cache, CacheLimits, Cached, Key};
use crate::job_error::{JobError, truncate};
use crate::limits::{
    BLOCK_CACHE_BYTES, CACHE_ENTRY_BYTES_MIN, FILL_LOADS_MAX, FILL_UNIT_BLOCKS, FILL_UNIT_RESERVED, FILL_UNITS_AHEAD,
    GUEST_LOADS_MAX, GUEST_UNIT_BLOCKS, LIST_CACHE_BYTES, ORIGIN_ERROR_KEPT, PIN_INTERVAL, PIN_RETRY, PINS_AT_ONCE,
};
use crate::maintenance::parse;
use crate::stores::lock;
use crate::{Mover, record_findings};

/// An aligned range of blocks, in the form in which the volume's devices store them.
type Unit = Vec<ImageBlock>;
/// The blocks of a chunk that are not known to be zero.
type BlockList = Vec<Range<u32>>;

impl Cached for Unit {
    fn bytes(&self) -> usize {
        self.iter().filter(|it| matches!(it, ImageBlock::Data(_))).count() * BLOCK_BYTES
    }

    fn is_final(&self) -> bool {
        !self.contains(&ImageBlock::Damaged)
    }
}

impl Cached for BlockList {
    fn bytes(&self) -> usize {
        size_of_val(&self[..])
    }

    fn is_final(&self) -> bool {
        true
    }
}

/// The kind of reader, which selects the cache, the size of its units, and whether the store's `rate` applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Guest,
    Fill,
}

/// The caches and limits that the served backups of one store share.
pub(super) struct StoreCaches {
    guests: Cache<Unit>,
    fills: Cache<Unit>,
    lists: Cache<BlockList>,
    indexes: Arc<IndexCache>,
    pins: Semaphore,
}

impl Default for StoreCaches {
    fn default() -> StoreCaches {
        let guests = CacheLimits {
            bytes_max: BLOCK_CACHE_BYTES,
            value_bytes: GUEST_UNIT_BLOCKS as usize * BLOCK_BYTES,
            loads_max: GUEST_LOADS_MAX,
            reserved: Duration::ZERO,
        };
        StoreCaches {
            fills: Cache::new(CacheLimits {
                value_bytes: FILL_UNIT_BLOCKS as usize * BLOCK_BYTES,
                loads_max: FILL_LOADS_MAX,
                reserved: FILL_UNIT_RESERVED,
                ..guests
            }),
            lists: Cache::new(CacheLimits {
                bytes_max: LIST_CACHE_BYTES,
                value_bytes: CACHE_ENTRY_BYTES_MIN,
                ..guests
            }),
            guests: Cache::new(guests),
            indexes: Arc::default(),
            pins: Semaphore::new(PINS_AT_ONCE),
        }
    }
}

/// The handles of a backup. They are replaced after an error, so that changed settings and secrets take effect.
#[derive(Default)]
struct Handles {
    image: OnceCell<BackupImage>,
    rate_limited: OnceCell<Store>,
}

pub(super) struct Origin {
    pub(super) spec: BackupOrigin,
    pub(super) caches: Arc<StoreCaches>,
    mover: Mover,
    /// Distinguishes the cache entries of this value from those of an earlier `spec` of the same volume.
    serial: u64,
    key: OnceCell<Option<VolumeKey>>,
    handles: Mutex<Arc<Handles>>,
    /// Held while a map is looked up, so that concurrent reads do not each download it.
    map_lock: AsyncMutex<()>,
    /// The damage that the cluster has recorded.
    reported: AsyncMutex<BTreeSet<String>>,
    last_error: Mutex<Option<(Instant, String)>>,
    closed: Notify,
}

impl Origin {
    pub(super) fn new(mover: Mover, spec: BackupOrigin, serial: u64, caches: Arc<StoreCaches>) -> Origin {
        Origin {
            spec,
            caches,
            mover,
            serial,
            key: OnceCell::new(),
            handles: Mutex::default(),
            map_lock: AsyncMutex::default(),
            reported: AsyncMutex::default(),
            last_error: Mutex::default(),
            closed: Notify::new(),
        }
    }

    /// Stops the downloads, and the renewal of the pin.
    pub(super) fn close(&self) {
        self.caches.guests.remove_all(self.serial);
        self.caches.fills.remove_all(self.serial);
        self.caches.lists.remove_all(self.serial);
        self.closed.notify_one();
    }

    /// Returns the reason why reads wait.
    pub(super) fn error(&self) -> Option<String> {
        let (at, message) = lock(&self.last_error).clone()?;
        (at.elapsed() < ORIGIN_ERROR_KEPT).then_some(message)
    }

    pub(super) fn record_error(&self, message: String) {
        if self.error().is_none() {
            tracing::warn!(
                volume = self.spec.volume_id,
                store = self.spec.store,
                "reads of a backup wait: {message}"
            );
        }
        *lock(&self.last_error) = Some((Instant::now(), truncate(message)));
    }

    /// Returns the blocks of `range`, or `None` if the client must retry.
    pub(super) async fn read(self: &Arc<Self>, range: BlockRange, is_background: bool) -> Option<Vec<ImageBlock>> {
        // A client also reads in the background for a guest, while it compares replicas or undoes a write. So only a
        // read of the largest size may wait for the rate limit.
        let is_fetched =
            || units_of(range, FILL_UNIT_BLOCKS).all(|unit| self.caches.fills.has_value(self.key_of(unit)));
        let (lane, cache, unit_blocks) = match is_background && (range.count() == FRAME_BLOCKS_MAX || is_fetched()) {
            true => (Lane::Fill, &self.caches.fills, FILL_UNIT_BLOCKS),
            false => (Lane::Guest, &self.caches.guests, GUEST_UNIT_BLOCKS),
        };
        let mut loads = Vec::new();
        for unit in units_of(range, unit_blocks) {
            loads.push((unit, cache.get(self.key_of(unit), self.load_unit(lane, unit))?));
        }
        if lane == Lane::Fill {
            self.prefetch_after(loads.last()?.0);
        }
        let mut blocks = Vec::new();
        for (unit, load) in loads {
            let loaded = load.value().await?;
            let part = unit.intersection(&range)?;
            blocks.extend_from_slice(&loaded[(part.start() - unit.start()) as usize..][..part.count() as usize]);
            if lane == Lane::Fill && part.end() == unit.end() && loaded.is_final() {
                cache.remove(self.key_of(unit));
            }
        }
        Some(blocks)
    }

    /// Lists the blocks of `chunk` that may have data, or returns `None` if the client must retry.
    pub(super) async fn list(self: &Arc<Self>, chunk: ChunkIndex) -> Option<Arc<BlockList>> {
        let origin = self.clone();
        let load = Box::pin(async move { origin.checked(origin.fetch_list(chunk).await) });
        self.caches
            .lists
            .get((self.serial, chunk.0.into()), load)?
            .value()
            .await
    }

    /// Fetches the units that follow `unit` in its chunk. The next chunk may belong to another group.
    fn prefetch_after(self: &Arc<Self>, unit: BlockRange) {
        let starts = (0..FILL_UNITS_AHEAD).map(|index| unit.end() + index * FILL_UNIT_BLOCKS);
        for next in starts.filter_map(|start| BlockRange::new(unit.chunk(), start, FILL_UNIT_BLOCKS)) {
            self.caches
                .fills
                .prefetch(self.key_of(next), self.load_unit(Lane::Fill, next));
        }
    }

    fn key_of(&self, unit: BlockRange) -> Key {
        (self.serial, unit.volume_block(0))
    }

    fn load_unit(self: &Arc<Self>, lane: Lane, unit: BlockRange) -> BoxFuture<'static, Option<Unit>> {
        let origin = self.clone();
        Box::pin(async move { origin.checked(Box::pin(origin.fetch_unit(lane, unit)).await) })
    }

    fn checked<T>(&self, result: Result<T, JobError>) -> Option<T> {
        let record = |error: JobError| {
            *lock(&self.handles) = Arc::default();
            self.record_error(error.message);
        };
        result.map_err(record).ok()
    }

    async fn fetch_list(&self, chunk: ChunkIndex) -> Result<BlockList, JobError> {
        let handles = lock(&self.handles).clone();
        let image = self.image(&handles).await?;
        let _guard = self.map_lock.lock().await;
        Ok(image.used_blocks(chunk).await?)
    }

    async fn fetch_unit(&self, lane: Lane, unit: BlockRange) -> Result<Unit, JobError> {
        let key = self.key.get_or_try_init(|| self.unwrap_key()).await?;
        self.fetch_list(unit.chunk()).await?;
        let handles = lock(&self.handles).clone();
        let image = self.image(&handles).await?;
        let through = match lane {
            Lane::Guest => image.store(),
            Lane::Fill => {
                handles
                    .rate_limited
                    .get_or_try_init(|| self.open_store(lane, self.spec.as_of_unix_ms))
                    .await?
            }
        };
        let mut read = image.read(through, unit).await?;
        for damage in read.damage {
            self.report_damage(image.store(), damage).await?;
        }
        // A unit without data needs no request, so it says nothing about the store.
        if read.blocks.iter().any(|it| *it != ImageBlock::Zero) {
            *lock(&self.last_error) = None;
        }
        for (block, number) in read.blocks.iter_mut().zip(unit.volume_block(0)..) {
            match (&*block, key) {
                (ImageBlock::Damaged, _) if self.spec.skip_damaged => *block = ImageBlock::Zero,
                (ImageBlock::Data(plain), Some(key)) => {
                    let mut encrypted = [0; BLOCK_BYTES];
                    key.encrypt(number, &plain.as_chunks().0[0], &mut encrypted);
                    *block = ImageBlock::Data(encrypted.to_vec().into());
                }
                _ => {}
            }
        }
        Ok(read.blocks)
    }

    /// Records damage in the cluster, before any client sees its effect (IR6), and in the catalog (BI4).
    async fn report_damage(&self, store: &Store, message: String) -> Result<(), JobError> {
        let mut reported = self.reported.lock().await;
        if reported.contains(&message) {
            return Ok(());
        }
        let request = ReportOriginDamageRequest {
            volume_id: self.spec.volume_id,
            message: message.clone(),
            zeroed: self.spec.skip_damaged,
        };
        tracing::warn!(
            volume = request.volume_id,
            zeroed = request.zeroed,
            "can't read {message}"
        );
        self.mover.meta.report_origin_damage(request).await?;
        Box::pin(record_findings(store, &mut FinishJobRequest::default())).await;
        if reported.len() == DAMAGED_OBJECTS_MAX {
            reported.clear();
        }
        reported.insert(message);
        Ok(())
    }

    async fn volume(&self) -> Result<admin::Volume, ClientError> {
        self.mover
            .meta
            .get_volume(VolumeSelector::id(self.spec.volume_id).into())
            .await
    }

    async fn unwrap_key(&self) -> Result<Option<VolumeKey>, ClientError> {
        self.mover
            .keys
            .unwrap_key(self.mover.meta.identity().cluster(), &self.volume().await?)
            .await
    }

    async fn image<'a>(&self, handles: &'a Handles) -> Result<&'a BackupImage, JobError> {
        let open = || async {
            let store = self.open_store(Lane::Guest, self.spec.as_of_unix_ms).await?;
            let indexes = self.caches.indexes.clone();
            Ok(store
                .image(parse(&self.spec.series)?, parse(&self.spec.run)?, indexes)
                .await?)
        };
        handles.image.get_or_try_init(open).await
    }

    fn open_store(&self, lane: Lane, as_of_unix_ms: Option<u64>) -> BoxFuture<'_, Result<Store, JobError>> {
        Box::pin(async move {
            let entry = self.mover.stores.get(&self.spec.store)?;
            match lane {
                Lane::Guest => {
                    entry
                        .open_for_list(&self.mover.keys, &self.spec.store_id, as_of_unix_ms)
                        .await
                }
                Lane::Fill => entry.open(&self.mover.keys, &self.spec.store_id, as_of_unix_ms).await,
            }
        })
    }

    /// Opens the backup ahead of the first read, and keeps it pinned until the volume is filled or deleted (IR5).
    pub(super) async fn keep_pinned(self: Arc<Self>) {
        self.checked(
            self.key
                .get_or_try_init(|| self.unwrap_key())
                .await
                .map_err(JobError::from),
        );
        self.list(ChunkIndex(0)).await;
        loop {
            let pause = if self.set_pinned(true).await {
                PIN_INTERVAL
            } else {
                PIN_RETRY
            };
            if timeout(pause, self.closed.notified()).await.is_ok() {
                break;
            }
        }
        // The leader also omits a volume that a metadata recovery has not linked to its backup yet.
        if self
            .volume()
            .await
            .map_or_else(|error| error.code == Code::VolumeNotFound, |it| it.origin.is_none())
        {
            self.set_pinned(false).await;
        }
    }

    /// Puts a pin, or deletes the volume's pins. Returns whether that has succeeded.
    async fn set_pinned(&self, is_pinned: bool) -> bool {
        let _permit = self.caches.pins.acquire().await;
        let user = SeriesId {
            cluster: self.mover.meta.identity().cluster(),
            volume: VolumeId(self.spec.volume_id),
        };
        let change = async {
            let store = self.open_store(Lane::Guest, None).await?;
            let series = parse(&self.spec.series)?;
            let run = parse(&self.spec.run)?;
            let changed = match is_pinned {
                true => store.pin(series, run, user).await,
                false => store.unpin(series, run, user).await,
            };
            changed.map_err(JobError::from)
        };
        let result = change.await;
        if let Err(error) = &result {
            tracing::warn!(
                volume = user.volume.0,
                "can't update the pin of a backup: {}",
                error.message
            );
        }
        result.is_ok()
    }
}

/// Iterates over the aligned units of `blocks` blocks that overlap `range`.
fn units_of(range: BlockRange, blocks: u32) -> impl Iterator<Item = BlockRange> {
    let indexes = range.start() / blocks..range.end().div_ceil(blocks);
    indexes.map(move |index| BlockRange::new(range.chunk(), index * blocks, blocks).expect("units divide a chunk"))
}
