//! Checkpoints: persist the store's state as of one commit, while batches continue.
//!
//! A checkpoint starts between two batches. The structures that it must write are frozen rather than copied (see
//! `freeze.rs`; the free-space map does the same). They are then encoded a few blocks at a time: index pages, leaves,
//! free-space map pages, and finally the root, which lists the leaves and map pages. The two checkpoint headers are
//! written alternately, and everything that the older checkpoint needs (its metadata and the log after it) is kept
//! until the newer one is superseded. Either checkpoint therefore recovers the same state, and damage to one loses
//! nothing.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;

use crate::store::InlineVec;
use crate::store::commit::LogPosition;
use crate::store::context::Context;
use crate::store::format::checkpoint_header::CheckpointHeader;
use crate::store::format::directory::{DirectoryWriter, blocks_max, recent_blocks_max};
use crate::store::format::record::{Extent, take_first};
use crate::store::index::Index;
use crate::store::index::chunk::{ChunkKey, PagePointer};
use crate::store::index::freeze::LeafRef;
use crate::store::io::Purpose;
use crate::store::limits::{LOG_STRETCH_MAX, RECORD_PAGES_MAX};
use crate::store::space::SpaceMap;
use crate::store::space::map::{MapPage, MapPointer};

/// A checkpoint being written.
#[derive(Debug)]
struct Checkpoint {
    header: CheckpointHeader,
    stage: Stage,
    /// Device blocks allocated for the index leaves that this checkpoint has yet to write.
    leaf_places: VecDeque<Extent>,
    /// On-disk location of each index leaf that this checkpoint has written, by the leaf's first key.
    leaf_pointers: BTreeMap<ChunkKey, PagePointer>,
    writer: DirectoryWriter,
    /// Number of extra blocks that the checkpoint's root (its top-level directory) may need in order to refer to the
    /// list of recent writes. They are in addition to the space reserved for every checkpoint.
    spare_blocks: u64,
    /// Device locations of the blocks of the checkpoint's root (its top-level directory) that have been encoded so far.
    directory: Vec<u64>,
    /// Device location already allocated for the next block of the checkpoint's root (its top-level directory). The
    /// root is a chain in which each block points to the next.
    directory_next: Option<u64>,
    /// Encoded free-space map blocks that have no device location yet: complete map pages (`Some`) and journal blocks
    /// (`None`).
    map_pages: Vec<(Option<MapPage>, Bytes)>,
    to_write: VecDeque<QueuedBlock>,
    in_flight: usize,
    blocks: u64,
    /// Metadata blocks that the previous checkpoint uses and this one does not.
    stale: Vec<u64>,
}

/// An encoded checkpoint block that is queued for writing.
#[derive(Debug)]
struct QueuedBlock {
    place: u64,
    block: Bytes,
    /// Whether this block must start a new write, rather than be coalesced with the blocks queued before it.
    starts_new_write: bool,
}

/// Stage of writing a checkpoint. Each stage depends on the results of the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Pages,
    Leaves,
    Map,
    /// Appending the full current state of some free-space map pages to the map's journal of edits, so that old journal
    /// blocks become obsolete and can be dropped.
    Rejournal,
    /// Encoding the list of index leaves in the checkpoint's root (its top-level directory), continuing at this key.
    ListLeaves(ChunkKey),
    /// Encoding the list of the free-space map's journal blocks in the checkpoint's root (its top-level directory),
    /// continuing at this position.
    ListMap(usize),
    /// Everything is encoded; waiting for the writes to complete.
    Writing,
    /// All blocks are written; the flush and then the header write remain.
    Committing,
}

/// Checkpoint manager: decides when to start a checkpoint, writes it, and tracks the blocks that checkpoints keep
/// allocated.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    in_progress: Option<Box<Checkpoint>>,
    /// Sequence number of the last durable checkpoint.
    sequence: u64,
    /// Last commit covered by the last durable checkpoint.
    covered: u64,
    /// Device blocks that hold the root (top-level directory) of the last durable checkpoint.
    directory: Vec<u64>,
    /// Metadata blocks used only by the second-to-last checkpoint. The next durable checkpoint frees them.
    held: Vec<u64>,
    /// Log pages that cannot be freed yet because recovery from one of the two checkpoints would replay them, as
    /// (commit, device blocks), oldest first.
    log_pages: VecDeque<(u64, InlineVec<u64>)>,
    log_page_count: u64,
    /// Number of log pages written since the last checkpoint started.
    log_pages_since: u64,
    /// Whether only one checkpoint exists on the device, because opening has erased the other header slot.
    has_single_checkpoint: bool,
    /// Whether a request is waiting for the space that a checkpoint frees.
    wanted_for_space: bool,
    /// Whether the next checkpoint rewrites the entire list of recent changes.
    relocates_recent: bool,
    /// Whether a checkpoint is needed because the index exceeds its memory limit, largely with dirty parts that cannot
    /// be evicted.
    wanted_for_memory: bool,
    /// Commit that a caller has asked to have covered by a checkpoint.
    wanted_commit: u64,
    /// Number of index pages examined to remove deleted snapshots since the last checkpoint started. Log replay after a
    /// crash would have to hold all of them in memory, so a high count triggers a checkpoint.
    pages_read: usize,
    /// Timer for a checkpoint whose only purpose is to persist the stable watermarks, which record how far each group's
    /// writes have reached all of its replicas. Any other checkpoint cancels the timer.
    stable_due: Option<StableTimer>,
    /// Number of blocks that the last checkpoint wrote.
    last_blocks: u64,
    /// Whether a checkpoint is needed now to persist the stable watermarks, which record how far each group's writes
    /// have reached all of its replicas. Set when `stable_due` expires or the device is closing.
    wanted_for_stable: bool,
}

/// Timer for deciding whether to write a checkpoint only to persist the stable watermarks, which record how far each
/// group's writes have reached all of its replicas.
#[derive(Clone, Copy, Debug)]
struct StableTimer {
    at: Time,
    /// Number of timer periods for which an optional checkpoint has been deferred, including the one that ends at `at`.
    /// The longer the wait, the larger the checkpoint that is considered worth writing.
    period: u64,
    /// Value of `log_pages_since` when the timer was started. Comparing it on expiry shows whether the device was idle
    /// meanwhile.
    log_pages: u64,
}

/// The checkpoint from which recovery has opened the device.
#[derive(Debug)]
pub(crate) struct RecoveredCheckpoint {
    pub(crate) sequence: u64,
    /// Last commit covered by the checkpoint.
    pub(crate) covered: u64,
    /// Device blocks that hold the checkpoint's root (its top-level directory).
    pub(crate) directory: Vec<u64>,
    /// Log pages written after the checkpoint, as (commit, device blocks).
    pub(crate) log_pages: Vec<(u64, InlineVec<u64>)>,
}

/// Number of blocks always kept free for the log: enough for one batch's record and the next.
const LOG_RESERVE_BLOCKS: u64 = 2 * RECORD_PAGES_MAX as u64;

/// Maximum number of blocks in one checkpoint write.
const CHECKPOINT_WRITE_BLOCKS_MAX: usize = 64;

/// Number of free-space map pages whose device blocks are allocated together, so that a checkpoint can write them with
/// large sequential writes.
const MAP_PAGES_TOGETHER: usize = CHECKPOINT_WRITE_BLOCKS_MAX / 2;

/// Number of entries of the checkpoint's root (its top-level directory) that are encoded in one step. They take about
/// as long as encoding one block.
const LIST_STEP: usize = 128;

impl Checkpoints {
    pub(crate) fn new(found: RecoveredCheckpoint) -> Checkpoints {
        let log_page_count = found.log_pages.iter().map(|(_, pages)| pages.len() as u64).sum();
        Checkpoints {
            in_progress: None,
            sequence: found.sequence,
            covered: found.covered,
            directory: found.directory,
            held: Vec::new(),
            log_pages: found.log_pages.into(),
            log_page_count,
            log_pages_since: log_page_count,
            has_single_checkpoint: true,
            wanted_for_space: false,
            relocates_recent: false,
            wanted_for_memory: false,
            wanted_commit: 0,
            pages_read: 0,
            stable_due: None,
            last_blocks: 0,
            wanted_for_stable: false,
        }
    }

    /// Returns the sequence number of the last durable checkpoint.
    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the last commit covered by the last durable checkpoint.
    pub(crate) fn covered(&self) -> u64 {
        self.covered
    }

    /// Returns the device blocks that hold the root (top-level directory) of the last durable checkpoint.
    pub(crate) fn directory(&self) -> &[u64] {
        &self.directory
    }

    /// Returns the metadata blocks used only by the second-to-last checkpoint.
    pub(crate) fn held(&self) -> &[u64] {
        &self.held
    }

    /// Returns the device locations of the log pages that cannot be freed yet, because recovery from one of the two
    /// checkpoints would replay them.
    pub(crate) fn log_pages(&self) -> impl Iterator<Item = u64> {
        self.log_pages.iter().flat_map(|(_, pages)| pages.iter().copied())
    }

    /// Whether a checkpoint is in progress.
    pub(crate) fn is_writing(&self) -> bool {
        self.in_progress.is_some()
    }

    /// Returns the number of blocks that must stay free so that the log, the checkpoint in progress and the next
    /// checkpoint can always be written.
    ///
    /// Overwrites make packed index pages grow, up to one block per page. A full device must still accept overwrites,
    /// so the reserve covers that growth too.
    pub(crate) fn reserve(&self, index: &Index, space: &SpaceMap) -> u64 {
        let parts = index.parts();
        let growth = (parts.pages.saturating_sub(parts.pages_dirty) as u64).saturating_sub(space.index_blocks());
        self.blocks_max(index, space) + growth + LOG_RESERVE_BLOCKS
    }

    /// Returns the number of free blocks beyond the log and checkpoint reserve, including blocks of a sparse file that
    /// are yet to be preallocated.
    pub(crate) fn spare_blocks(&self, cx: &Context) -> u64 {
        (cx.space.free() + cx.space.expected_prealloc()).saturating_sub(self.reserve(&cx.index, &cx.space))
    }

    /// Whether enough of the log and checkpoint reserve is free to open the device. Allows for a few log blocks being
    /// in use, so that a full device passes.
    pub(crate) fn has_reserve_to_open(&self, cx: &Context) -> bool {
        cx.space.free() >= self.blocks_max(&cx.index, &cx.space) + LOG_RESERVE_BLOCKS / 2
    }

    /// Returns the number of blocks that must stay free for the checkpoint in progress and the next one.
    fn blocks_max(&self, index: &Index, space: &SpaceMap) -> u64 {
        self.blocks_with_map(index, space, space.map_reserve())
    }

    /// Returns the number of free blocks, reserved for the log and for checkpoints, that must lie in free-space map
    /// pages held in memory, so that they can be allocated without a disk read; see `space/paging.rs`.
    pub(crate) fn resident_reserve(&self, index: &Index, space: &SpaceMap) -> u64 {
        self.blocks_with_map(index, space, space.map_blocks_next()) + LOG_RESERVE_BLOCKS
    }

    /// Returns the number of blocks that checkpoints need, given that the next one takes `map_next` blocks for the
    /// free-space map.
    fn blocks_with_map(&self, index: &Index, space: &SpaceMap, map_next: u64) -> u64 {
        let parts = index.parts();
        let changed = parts.pages_dirty + parts.leaves_dirty;
        let map = map_next + self.map_blocks_left(space);
        let root = 2 * blocks_max(index, space.map().journal_blocks_max());
        let spare = self.in_progress.as_ref().map_or(0, |written| written.spare_blocks);
        changed as u64 + map + root + spare
    }

    /// Returns the number of blocks that the checkpoint in progress still needs for the free-space map.
    fn map_blocks_left(&self, space: &SpaceMap) -> u64 {
        let waiting = self.in_progress.as_ref().map_or(0, |written| written.map_pages.len());
        2 * waiting as u64 + space.map_blocks_left()
    }

    /// Returns the number of blocks that the checkpoint in progress and the next two will free.
    pub(crate) fn to_be_freed(&self, space: &SpaceMap) -> u64 {
        // Map pages that the current checkpoint has yet to write will free as many blocks as they take. Without
        // counting them, a full device would refuse requests that only need to wait for the checkpoint to finish.
        self.releasable(space) + self.map_blocks_left(space)
    }

    /// Returns the number of allocated blocks that only existing checkpoints need: their log, and replaced metadata.
    pub(crate) fn releasable(&self, space: &SpaceMap) -> u64 {
        let written = self.in_progress.as_ref().map_or(0, |written| written.stale.len());
        self.log_page_count + (space.stale().len() + self.held.len() + written) as u64
    }

    /// Requests a checkpoint, because a request is waiting for the space that it frees.
    pub(crate) fn request_for_space(&mut self) {
        self.wanted_for_space = true;
    }

    /// Requests a checkpoint that writes the list of recent changes to new blocks, so that the old ones become free.
    pub(crate) fn request_relocation(&mut self) {
        self.wanted_for_space = true;
        self.relocates_recent = true;
    }

    /// Sets whether a checkpoint is needed because the index exceeds its memory limit, largely with dirty parts that
    /// cannot be evicted.
    pub(crate) fn set_wanted_for_memory(&mut self, is_wanted: bool) {
        self.wanted_for_memory = is_wanted;
    }

    /// Requests a checkpoint that covers the durable commit `commit`.
    pub(crate) fn request_up_to(&mut self, commit: u64) {
        self.wanted_commit = commit;
    }

    /// Schedules a checkpoint, even if little has been written, soon after a group's stable watermark rises. The
    /// watermark records how far the group's writes have reached all of its replicas.
    ///
    /// After a restart, replicas must be compared from the watermarks of the last checkpoint onwards, so recent
    /// watermarks shorten the comparison. A busy device waits longer the more its checkpoints cost; otherwise a large
    /// device would write more for checkpoints than for its clients.
    pub(crate) fn schedule_for_stables(&mut self, now: Time, cx: &Context) {
        let is_waiting = self.stable_due.is_some_and(|due| due.at > now);
        if is_waiting || self.wanted_for_stable || !cx.index.recent().has_new_stable() {
            return;
        }
        let ended = self.stable_due.take();
        self.wanted_for_stable = ended.is_some_and(|due| {
            // Allow for the one empty batch that confirms the last write.
            let is_idle = self.log_pages_since <= due.log_pages + 1;
            is_idle || self.last_blocks <= due.period * cx.limits.stable_checkpoint_blocks
        });
        self.stable_due = (!self.wanted_for_stable).then(|| StableTimer {
            at: now + cx.limits.stable_checkpoint_after,
            period: ended.map_or(1, |due| due.period + 1),
            log_pages: self.log_pages_since,
        });
    }

    /// Returns the time at which [`Checkpoints::schedule_for_stables`] must next be called, if any.
    pub(crate) fn stable_due(&self) -> Option<Time> {
        self.stable_due.map(|due| due.at)
    }

    /// Requests a checkpoint before the device is closed, to persist the stable watermarks, which record how far each
    /// group's writes have reached all of its replicas. Returns whether such a checkpoint is durable.
    pub(crate) fn request_for_stables(&mut self, cx: &Context) -> bool {
        self.wanted_for_stable |= cx.index.recent().has_new_stable();
        !self.wanted_for_stable && !self.is_writing()
    }

    /// Records that a log record examines `pages` index pages without changing them, which adds to the cost of replay.
    pub(crate) fn note_pages_read(&mut self, pages: usize) {
        self.pages_read += pages;
    }

    /// Whether a checkpoint should start as soon as possible.
    pub(crate) fn is_wanted(&self, cx: &Context) -> bool {
        let log_pages = self.log_pages_since;
        let parts = cx.index.parts();
        // Amortize a large checkpoint over more log writes.
        let least = cx.limits.checkpoint_log_pages;
        let large = (parts.leaves_dirty + self.directory.len()) as u64;
        log_pages >= large.clamp(least, least.saturating_mul(LOG_STRETCH_MAX))
            || (log_pages > 0 && cx.space.free() < self.reserve(&cx.index, &cx.space))
            || parts.blocks_dirty.max(parts.leaves_dirty) >= cx.limits.dirty_pages_max()
            || cx.index.dirty_memory() >= cx.limits.unstored_memory_max() / 2
            || self.has_single_checkpoint
            || cx.space.wants_checkpoint(&cx.limits)
            || self.wanted_for_space
            || self.wanted_for_memory
            || self.wanted_for_stable
            || self.wanted_commit > self.covered
            || self.pages_read >= cx.limits.dirty_pages_max()
    }

    /// Whether index changes must wait for the checkpoint in progress to finish. This backpressure bounds memory: dirty
    /// pages stay in memory until the next checkpoint, and a slow device may commit many batches during one checkpoint.
    pub(crate) fn needs_backpressure(&self, cx: &Context) -> bool {
        let is_much = cx.index.unstored_blocks() >= 3 * cx.limits.dirty_pages_max()
            || cx.index.unstored_memory() >= cx.limits.unstored_memory_max();
        self.in_progress.is_some() && is_much
    }

    /// Records that the batch `commit` is durable and occupies the log pages `record_pages`.
    pub(crate) fn note_batch(&mut self, commit: u64, record_pages: InlineVec<u64>) {
        let pages = record_pages.len() as u64;
        self.log_page_count += pages;
        self.log_pages_since += pages;
        self.log_pages.push_back((commit, record_pages));
        if let Some(checkpoint) = &mut self.in_progress {
            checkpoint.header.last_durable = commit;
        }
    }

    /// Starts a checkpoint as of log position `log` if one is due. No batch may be in flight.
    pub(crate) fn maybe_start(&mut self, cx: &mut Context, log: LogPosition) {
        if self.in_progress.is_some() || !self.is_wanted(cx) {
            return;
        }
        // On a full device there may be no space for this checkpoint until in-flight reads release the blocks that
        // earlier checkpoints freed.
        if cx.space.quarantined() > 0 && cx.space.free() < self.blocks_max(&cx.index, &cx.space) {
            return;
        }
        self.wanted_for_space = false;
        self.wanted_for_memory = false;
        self.wanted_for_stable = false;
        self.log_pages_since = 0;
        self.pages_read = 0;
        self.stable_due = None;
        let (recent, spare_blocks) = self.store_recent(cx);
        self.relocates_recent = false;
        let parts = cx.index.parts();
        let page_blocks = cx.index.dirty_blocks();
        let page_places = allocate_metadata(&mut cx.space, page_blocks.len());
        let leaf_places = allocate_metadata(&mut cx.space, parts.leaves_dirty);
        let places = page_places.iter().flat_map(|extent| extent.places());
        cx.space.mark_index(places);
        cx.space.map_mut().freeze();
        let mut writer = DirectoryWriter::default();
        let changes = spare_blocks.is_some().then(|| cx.index.recent());
        writer.index(&cx.index, &cx.index.loss_markers.checkpoint_flags(changes));
        match changes {
            Some(changes) => writer.recent(changes),
            None => writer.loss_markers(&cx.index),
        }
        cx.index.freeze(page_blocks, page_places);
        cx.space.add_stale(std::mem::take(&mut self.directory));
        let header = CheckpointHeader {
            device: cx.identity.device,
            sequence: self.sequence + 1,
            covered: log.seq,
            covered_crc: log.crc,
            last_durable: log.seq,
            ahead: cx.space.ahead(),
            directory: 0,
            directory_blocks: 0,
            seals: cx.index.seals().len() as u64,
            replicas: cx.index.replicas().len() as u64,
            leaves: 0,
            map_blocks: 0,
            map_page_blocks: cx.space.map().page_blocks() as u32,
            data_blocks: cx.space.data_blocks(),
            index_blocks: cx.space.index_blocks(),
            used_end: cx.space.used_end(&cx.limits),
        };
        self.in_progress = Some(Box::new(Checkpoint {
            header,
            stage: Stage::Pages,
            leaf_places: leaf_places.into(),

            leaf_pointers: BTreeMap::new(),
            writer,
            spare_blocks: spare_blocks.unwrap_or(0),
            directory: Vec::new(),
            directory_next: None,
            map_pages: Vec::new(),
            to_write: recent,
            in_flight: 0,
            blocks: 0,
            stale: cx.space.take_stale(),
        }));
    }

    /// Allocates and encodes checkpoint blocks for the new entries in the list of recent changes (the store's bounded
    /// log of its latest writes). Returns these blocks, and the maximum number of blocks that references to the list
    /// take in the checkpoint's root. A nearly full device omits the list (`None`), which only slows down the
    /// comparison with other replicas after a restart.
    fn store_recent(&self, cx: &mut Context) -> (VecDeque<QueuedBlock>, Option<u64>) {
        // Move the list's blocks out of the regions that compaction is clearing.
        cx.index
            .recent_mut()
            .rewrite(|place| self.relocates_recent || cx.space.allocator.is_closed(place));
        let blocks = cx.index.recent().blocks_to_write();
        let in_root = recent_blocks_max(cx.index.recent());
        let others = self.reserve(&cx.index, &cx.space) + cx.limits.overwrite_reserve_blocks;
        let has_room = cx.space.free()
            >= others + u64::from(cx.limits.batch_blocks_max) + 2 * (blocks as u64 + in_root)
            && cx.space.request_available(blocks as u64 + in_root);
        let mut to_write = VecDeque::new();
        if has_room {
            let places = allocate_metadata(&mut cx.space, blocks);
            let blocks = cx.index.recent_mut().store(places.iter().flat_map(|run| run.places()));
            let apart = false;
            to_write.extend(blocks.into_iter().map(|(place, block)| QueuedBlock {
                place,
                block,
                starts_new_write: apart,
            }));
        } else {
            cx.index.recent_mut().release_blocks();
        }
        cx.space.add_stale(cx.index.recent_mut().take_stale());
        (to_write, has_room.then_some(in_root))
    }

    /// Advances the checkpoint in progress: encodes a few blocks and writes them, up to the queue depth
    /// `checkpoint_writes_in_flight`.
    pub(crate) fn advance(&mut self, cx: &mut Context) {
        let Some(checkpoint) = &mut self.in_progress else {
            return;
        };
        let mut steps = cx.limits.checkpoint_step_blocks;
        while checkpoint.in_flight < cx.limits.checkpoint_writes_in_flight {
            while steps > 0 && checkpoint.encode_step(cx) {
                steps -= 1;
            }
            let Some((place, buffers)) = checkpoint.next_write() else {
                // The encoding steps produced nothing to write, or the checkpoint is fully encoded.
                if steps == 0 && checkpoint.in_flight == 0 && checkpoint.stage != Stage::Committing {
                    steps = 1;
                    continue;
                }
                break;
            };
            checkpoint.in_flight += 1;
            cx.io.begin_write(Purpose::CheckpointWrite, place, buffers);
        }
        let is_written =
            checkpoint.stage == Stage::Writing && checkpoint.in_flight == 0 && checkpoint.to_write.is_empty();
        if is_written {
            checkpoint.stage = Stage::Committing;
            if cx.has_volatile_cache {
                cx.io.begin_flush(Purpose::CheckpointFlush);
            } else {
                self.flushed(cx);
            }
        }
    }

    fn in_progress_mut(&mut self) -> &mut Checkpoint {
        self.in_progress.as_mut().expect("a checkpoint is being written")
    }

    pub(crate) fn write_done(&mut self) {
        self.in_progress_mut().in_flight -= 1;
    }

    /// Writes the checkpoint header. Called once all blocks that the header refers to are durable.
    pub(crate) fn flushed(&mut self, cx: &mut Context) {
        let header = self.in_progress_mut().header;
        let place = header.slot().place().0;
        cx.io.begin_write(Purpose::HeaderWrite, place, vec![header.encode()]);
    }

    /// Completes the checkpoint once its header is durable, and frees the metadata and log pages that neither of the
    /// two remaining checkpoints needs.
    pub(crate) fn durable(&mut self, cx: &mut Context) {
        let checkpoint = *self.in_progress.take().expect("a checkpoint was being written");
        let mut free = std::mem::replace(&mut self.held, checkpoint.stale);
        while self.log_pages.front().is_some_and(|(seq, _)| *seq <= self.covered) {
            let (_, pages) = self.log_pages.pop_front().expect("it has a front");
            self.log_page_count -= pages.len() as u64;
            free.extend(pages);
        }
        self.sequence = checkpoint.header.sequence;
        self.covered = checkpoint.header.covered;
        self.directory = checkpoint.directory;
        self.has_single_checkpoint = false;
        self.last_blocks = checkpoint.blocks;
        cx.index.checkpoint_stored();
        cx.space.map_mut().checkpoint_stored();
        cx.space.free_after_reads(free.into());
        cx.io.counters.checkpoints += 1;
        cx.io.counters.checkpoint_blocks += checkpoint.blocks + 1;
    }

    /// Abandons the checkpoint in progress after a device write error has stopped the store.
    pub(crate) fn stop(&mut self) {
        self.in_progress = None;
        self.stable_due = None;
    }
}

fn allocate_metadata(space: &mut SpaceMap, count: usize) -> Vec<Extent> {
    let mut extents = Vec::with_capacity(1);
    let mut left = count as u32;
    while left > 0 {
        let extent = space.allocate_outside_log(left);
        left -= extent.count;
        space.note_used(extent.end());
        extents.push(extent);
    }
    extents
}

fn allocate_one(space: &mut SpaceMap) -> u64 {
    allocate_metadata(space, 1)[0].place
}

impl Checkpoint {
    /// Encodes about one more block of the checkpoint. Returns `false` if nothing is left to encode.
    fn encode_step(&mut self, cx: &mut Context) -> bool {
        match self.stage {
            Stage::Pages => {
                if !cx.index.encode_next_pages() {
                    self.stage = Stage::Leaves;
                }
                for (place, block) in cx.index.take_encoded_pages() {
                    self.queue(place, block);
                }
            }
            Stage::Leaves => match cx.index.encode_next_leaf() {
                Some((key, block, crc)) => {
                    let place = take_first(&mut self.leaf_places).expect("a place for each leaf");
                    let home = PagePointer { place, crc };
                    self.leaf_pointers.insert(key, home);
                    self.queue(place, block.freeze());
                    if !cx.index.leaf_encoded(key, home) {
                        cx.space.add_stale([place]);
                    }
                }
                None => {
                    // Release the blocks allocated for leaves that turned out to be empty.
                    while let Some(place) = take_first(&mut self.leaf_places) {
                        cx.space.allocator.release(place);
                    }
                    self.stage = Stage::Map;
                }
            },
            Stage::Map | Stage::Rejournal => self.encode_map(&mut cx.space, cx.limits.map_restate_bytes),
            Stage::ListLeaves(from) => self.list_leaves(cx, from),
            Stage::ListMap(from) => {
                let journal = cx.space.map().journal.blocks();
                let to = journal.len().min(from + LIST_STEP);
                journal
                    .range(from..to)
                    .for_each(|block| self.writer.map_journal(*block));
                self.header.map_blocks = to as u64;
                let is_end = to == journal.len();
                self.write_root(&mut cx.space, is_end);
                self.stage = if is_end { Stage::Writing } else { Stage::ListMap(to) };
            }
            Stage::Writing | Stage::Committing => return false,
        }
        true
    }

    /// Adds entries for up to `LIST_STEP` index leaves to the checkpoint's root (its top-level directory), starting at
    /// key `from`.
    fn list_leaves(&mut self, cx: &mut Context, from: ChunkKey) {
        let mut leaves = cx.index.frozen_leaves(from);
        for (key, found) in leaves.by_ref().take(LIST_STEP) {
            let Some((listed, size)) = found else { continue };
            let listed = match listed {
                LeafRef::Frozen => LeafRef::Stored(self.leaf_pointers[&key]),
                listed => listed,
            };
            self.writer.leaf(key, listed, size);
            self.header.leaves += 1;
        }
        self.stage = leaves
            .next()
            .map_or(Stage::ListMap(0), |(key, _)| Stage::ListLeaves(key));
        self.write_root(&mut cx.space, false);
    }

    /// Encodes about one block of the free-space map for the checkpoint: first the changed pages, then the journal
    /// entries that repeat the full state of some pages so that old journal blocks can be dropped.
    fn encode_map(&mut self, space: &mut SpaceMap, restate_bytes: u64) {
        let goes_on = match self.stage {
            Stage::Map => space.map_mut().encode_next(),
            _ => space.map_mut().rejournal_next(restate_bytes),
        };
        if let Some((page, content)) = space.map_mut().take_encoded() {
            match content {
                Some(block) => self.map_pages.push((Some(page), block)),
                None => self.set_map_pointer(space, page, None),
            }
        }
        while let Some(block) = space.map_mut().journal.take_block() {
            self.map_pages.push((None, block));
        }
        if !goes_on || self.map_pages.len() >= MAP_PAGES_TOGETHER {
            self.place_map_pages(space);
        }
        match (goes_on, self.stage) {
            (true, _) => {}
            (false, Stage::Map) => self.stage = Stage::Rejournal,
            (false, _) => {
                self.stale.extend(space.map_mut().end_journal());
                self.stage = Stage::ListLeaves(ChunkKey::MIN);
            }
        }
    }

    /// Allocates two device blocks for each encoded free-space map block and queues the writes. The two copies never
    /// share a write, so a lost or misdirected write leaves one intact.
    fn place_map_pages(&mut self, space: &mut SpaceMap) {
        let pages = std::mem::take(&mut self.map_pages);
        let mut places: [VecDeque<Extent>; 2] = [(); 2].map(|()| allocate_metadata(space, pages.len()).into());
        let homes: Vec<[u64; 2]> = pages
            .iter()
            .map(|_| {
                places
                    .each_mut()
                    .map(|places| take_first(places).expect("a place for each page"))
            })
            .collect();
        for copy in 0..2 {
            for (i, (places, (_, block))) in homes.iter().zip(&pages).enumerate() {
                self.to_write.push_back(QueuedBlock {
                    place: places[copy],
                    block: block.clone(),
                    starts_new_write: i == 0,
                });
            }
        }
        for (places, (page, block)) in homes.into_iter().zip(pages) {
            let crc = crc32fast::hash(&block);
            match page {
                Some(page) => self.set_map_pointer(space, page, Some(MapPointer { places, crc })),
                None => space.map_mut().journal.placed(MapPointer { places, crc }),
            }
        }
    }

    fn set_map_pointer(&mut self, space: &mut SpaceMap, page: MapPage, home: Option<MapPointer>) {
        let old = space.map_mut().set_pointer(page, home);
        self.stale.extend(old.into_iter().flat_map(|home| home.places));
    }

    /// Encodes and queues the blocks of the checkpoint's root (its top-level directory) that are full. With `is_end`,
    /// also the last, partial one.
    fn write_root(&mut self, space: &mut SpaceMap, is_end: bool) {
        while self.writer.blocks() > usize::from(!is_end) {
            let place = self.directory_next.take().unwrap_or_else(|| allocate_one(space));
            if !is_end || self.writer.blocks() > 1 {
                self.directory_next = Some(allocate_one(space));
            }
            let index = self.directory.len() as u32;
            let next = self.directory_next.unwrap_or(0);
            let block = self.writer.encode_first(self.header.root_id(), index, next);
            self.queue(place, block);
            self.directory.push(place);
        }
        self.header.directory = self.directory.first().copied().unwrap_or(0);
        self.header.directory_blocks = self.directory.len() as u32;
    }

    fn queue(&mut self, place: u64, block: Bytes) {
        self.to_write.push_back(QueuedBlock {
            place,
            block,
            starts_new_write: false,
        });
    }

    /// Dequeues the next disk write, coalescing contiguous blocks. Returns its first device block and its buffers.
    fn next_write(&mut self) -> Option<(u64, Vec<Bytes>)> {
        let QueuedBlock { place, block, .. } = self.to_write.pop_front()?;
        let mut buffers = vec![block];
        while buffers.len() < CHECKPOINT_WRITE_BLOCKS_MAX {
            match self.to_write.front() {
                Some(next) if !next.starts_new_write && next.place == place + buffers.len() as u64 => {}
                _ => break,
            }
            buffers.extend(self.to_write.pop_front().map(|next| next.block));
        }
        debug_assert!(buffers.iter().all(|block| block.len() == BLOCK_BYTES));
        self.blocks += buffers.len() as u64;
        Some((place, buffers))
    }
}
