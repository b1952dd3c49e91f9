//! All limits and tuning parameters of the store. Tests and the simulator use very small values for the configurable
//! ones.

use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_proto::ids::DeviceUuid;
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, FRAME_BLOCKS_MAX};
use cairn_proto::planted::Planted;

use crate::store::index::resident::PAGE_MEMORY;

/// Maximum number of data blocks in one write, copy or read.
pub const REQUEST_BLOCKS_MAX: u32 = FRAME_BLOCKS_MAX;
/// Maximum size in bytes of the content of a note (an opaque metadata blob), chosen so that the note and its headers
/// fit into one block of a checkpoint's directory.
pub const NOTE_BYTES_MAX: usize = 3968;
/// Number of entries in an index page, one per block.
pub const PAGE_ENTRIES: u32 = 256;
/// Maximum number of damaged blocks that a store remembers. When it is exceeded, all are forgotten; the next read of
/// such a block detects the damage again.
pub const DAMAGED_KNOWN_MAX: usize = 4096;
/// Maximum number of index pages that one scrub or compaction request examines.
pub const WALK_WINDOWS_MAX: usize = 64;
/// Maximum number of free-space map pages that one scrub request verifies. Each page has two copies on the device.
pub const SCRUB_MAP_PAGES_MAX: usize = 8;
/// Maximum number of chunks without index pages that one scrub or compaction request skips before it responds.
pub const WALK_CHUNKS_MAX: usize = 4096;
/// Fragmentation threshold for compaction: data is worth moving only if its extents average fewer than this number of
/// blocks.
pub const MOVE_EXTENT_BLOCKS: u32 = 32;
/// Minimum number of extents for the data of an index page to count as fragmented.
pub const MOVE_EXTENTS_MIN: u32 = 4;
/// Maximum number of extents into which compaction moves the data of one index page.
pub const MOVE_RUNS_MAX: u32 = 4;
/// Maximum number of concurrent `CompactRead` requests, which defragment data that a read has just returned. Each holds
/// up to 1 MiB of data in memory until it is written.
pub const COMPACT_READS_MAX: usize = 8;
/// Compaction empties a region of the device, to create contiguous free space, only if at least 1/`CLEAR_FREE_PART` of
/// its blocks are free. Emptying fuller regions costs more than it gains.
pub const CLEAR_FREE_PART: u32 = 16;
/// Maximum number of device regions that compaction empties in one round to create contiguous free space (1 TiB).
pub const CLEAR_REGIONS_MAX: u64 = 1 << 18;
/// Backoff after emptying device regions has gained too little contiguous free space for large writes: the next attempt
/// waits until 1/`CLEAR_REST_PART` of the device's size has been written.
pub const CLEAR_REST_PART: u64 = 16;
/// Maximum number of device regions that one compaction request examines while selecting the regions to empty.
pub const SURVEY_REGIONS_MAX: u32 = 4096;
/// Number of commit batches that a compaction move, whose data is already copied, may fail to get its log records into
/// before it is abandoned.
pub const MOVE_BATCHES_MAX: u32 = 64;
/// Compaction does not move blocks that may be shared by more index pages (of different snapshots) than this, because
/// each of those pages would have to change.
pub const MOVE_PAGES_MAX: usize = 64;
/// Maximum number of blocks that compaction moves for each block that was written, except to serve large writes.
pub const MOVES_PER_WRITE_MAX: u64 = 2;
/// Default number of blocks of an index page that must have the same base (place minus slot) to make a home.
pub const HOME_BLOCKS_MIN: u32 = 12;
/// Number of slots by which a home reaches beyond its first and its last block.
pub const HOME_REACH_BLOCKS: u8 = 16;
/// Maximum size in blocks of a write or copy that makes its index page due for homing.
pub const SMALL_WRITE_BLOCKS_MAX: u32 = 15;
/// Number of blocks of small writes, for each due index page, after which a pass of homing begins.
pub const HOMING_WRITES_PER_PAGE: u64 = 8;
/// A pass of homing also begins when small writes have taken 1/`HOMING_FREE_PART` as much space as is free.
pub const HOMING_FREE_PART: u64 = 4;
/// Maximum number of chunks (4 TiB) with pages that are due for homing. They take about 6 MiB of memory.
pub const HOMING_CHUNKS_MAX: usize = 1 << 16;
/// Maximum number of index pages whose blocks one step of homing moves.
pub const HOMING_STEP_PAGES: usize = 8;
/// Maximum number of index pages that one step of homing examines.
pub const HOMING_STEP_WINDOWS: u32 = 16;
/// Number of blocks to move from which a step of homing opens no further index page.
pub const HOMING_STEP_BLOCKS: usize = 64;

/// Maximum size in bytes of a compressed block. A block that saves less than an eighth stays raw.
pub const FRAME_BYTES_MAX: usize = BLOCK_BYTES / 8 * 7;
/// Maximum number of blocks of a read request that the device's thread decodes itself (rule CP5).
pub const INLINE_DECODE_BLOCKS_MAX: usize = 8;
/// Number of raw blocks, and of containers, by which compression judges an index page.
pub const COMPRESSION_SAMPLE_BLOCKS: usize = 8;
/// Maximum number of index pages that one step of compression visits.
pub const COMPRESSION_STEP_WINDOWS: usize = 16;
/// Maximum number of chunks that one queue of compression lists individually. They take about 24 MiB of memory. Further
/// changes cause a scan of their replica.
pub const COMPRESSION_CHUNKS_MAX: usize = 1 << 18;
/// Maximum number of time intervals into which one queue of compression divides its changes.
pub const COMPRESSION_INTERVALS_MAX: usize = 16;
/// Length in blocks from which a free run wastes little space at its end when it is filled with containers.
pub const CONTAINER_RUN_BLOCKS: u32 = 32;
/// Fullness in percent above which data is cold sooner, and compression has no rate limit (rule CP10).
pub const TIGHT_PERCENT: u64 = 80;
/// Time after the creation of a replica from which a current policy is assumed to know it.
pub const POLICY_DELAY_MAX: Duration = Duration::from_secs(3);
/// Maximum number of blocks (128 MiB) that a write may lack and still wait. Compression can't free more in time.
pub const RELIEF_BLOCKS_MAX: u64 = 32 << 10;
/// Number of blocks by which the copies to a tight device may run ahead of their compression (rule CP9).
pub const COPY_DEBT_BLOCKS_MAX: u32 = 2 * PAGE_ENTRIES;
/// Number of blocks that may be copied for each step of compression. A step that pays frees at least as many.
pub const COPY_CREDIT_BLOCKS: u32 = PAGE_ENTRIES / 4;
/// Number of free gaps among which a small write takes the shortest, while runs are kept for containers (rule CP6).
pub const BEST_FIT_GAPS: usize = 16;
/// Maximum time for which a write waits for compression to free space. Holders eject a member after twice as long.
pub const RELIEF_WAIT_MAX: Duration = Duration::from_secs(5);
/// Time without any gain from compression after which writes no longer wait for it.
pub const RELIEF_STALL_MAX: Duration = Duration::from_secs(2);
/// Number of times that `volume compact` returns to the pages of a replica in which it has left blocks.
pub const COMPACT_RETRIES_MAX: u32 = 3;
/// Number of such pages from which a retry visits the whole replica instead.
pub const COMPACT_RETRY_PAGES_MAX: usize = 1024;
/// Time for which all data counts as cold after a write has found no space.
pub const SHORTAGE_KEPT: Duration = Duration::from_secs(1);
/// Percentage of the headroom that overwrites of compressed blocks must leave to repairs (rule CP12).
pub const HEADROOM_KEPT_PERCENT: u64 = 60;

/// Maximum number of unneeded blocks between two needed ones over which a device read continues.
pub const READ_GAP_BLOCKS_MAX: u64 = 2;
/// The gaps that a request reads add at most 1/`READ_GAPS_PART` to its data.
pub const READ_GAPS_PART: u64 = 4;
/// Number of attempts to read an index page while freeing the blocks of deleted snapshots, before the page is skipped.
pub const REMOVE_READ_TRIES: u32 = 3;
/// Maximum number of replicas whose sync progress one `SetViews` request may report in its `synced_through` list: one
/// for each replication group that a volume can have.
pub const SYNCED_MARKS_MAX: usize = 256;
/// Maximum number of index leaves that changing one chunk dirties. The chunk's leaf may split into three if the chunk
/// fills most of it.
pub(super) const LEAVES_PER_CHANGE: u32 = 3;
/// Number of checkpoints after which all blocks that only old checkpoints or the log still held have been freed. A
/// request that lacks free space gains nothing by waiting for more.
pub(super) const CHECKPOINTS_FOR_SPACE: u64 = 3;
/// Maximum number of index entries of small writes that a chunk buffers before they are merged into its index pages: as
/// many as fit into an index leaf together with the chunk's page list.
pub const CHUNK_CHANGES_MAX: usize = 180;
/// Maximum size in blocks of a write whose index entries are buffered in its chunk and merged into the index page
/// later. A larger write justifies updating the index page directly.
pub const BUFFERED_BLOCKS_MAX: u32 = 8;
/// Maximum number of chunks whose nearly full buffer of small writes one commit batch merges into the index pages.
pub(super) const MERGES_PER_BATCH_MAX: usize = 64;
/// Maximum number of index pages that stay decompressed in memory after a change. Bounded because starting a checkpoint
/// has to examine each of them.
const OPEN_PAGES_MAX: usize = 4096;
/// Maximum factor by which the log written between two checkpoints may exceed `checkpoint_log_pages`. Large checkpoints
/// are spaced further apart to amortize their cost.
pub(super) const LOG_STRETCH_MAX: u64 = 4;
/// Maximum number of index pages that one block listing (`Collect` request) examines when it lists only the blocks
/// written after a given nonzero version. That takes a few milliseconds of the device's thread.
pub(super) const COLLECT_PAGES_MAX: usize = 4096;
/// Maximum number of index pages and leaves, 1 MiB in total, that one block listing (`Collect` request) loads before it
/// responds with a cursor for continuing.
pub(super) const COLLECT_LOADS_MAX: usize = 256;
/// Maximum number of index pages and leaves that one block listing (`Collect` request) loads concurrently.
pub(super) const COLLECT_PARTS_AHEAD: usize = 16;
/// Maximum number of index pages that a block listing (`Collect` request) looks ahead to find pages to prefetch.
pub(super) const COLLECT_LOOKS_AHEAD: usize = 256;
/// Maximum length of the queue of index pages that block listings (`Collect` requests) have finished with. These pages
/// are evicted before all others.
pub(super) const COLLECT_PASSED_MAX: usize = 256;
/// Maximum size in blocks of a segment of the list of recent changes. Sorting one takes less than a millisecond.
pub(super) const RECENT_SEGMENT_BLOCKS_MAX: usize = 64;
/// Maximum number of changes per chunk that a block listing (`Collect` request) takes from the in-memory list of recent
/// changes. If there are more, it reads the chunk's index pages instead.
pub(super) const RECENT_CHUNK_CHANGES_MAX: usize = 8192;
/// Size in bytes of one entry in the list of recent changes, both in memory and on the device.
pub const RECENT_CHANGE_BYTES: usize = crate::store::index::recent::CHANGE_BYTES;
/// Number of index pages that cover one chunk.
pub const PAGES_PER_CHUNK: u32 = BLOCKS_PER_CHUNK / PAGE_ENTRIES;
/// Size of one index entry, in bytes.
pub const ENTRY_BYTES: usize = 16;
/// Maximum number of log pages (4 KiB blocks) in the record of one batch.
pub const RECORD_PAGES_MAX: usize = 16;
/// Hard limit on the data blocks in one batch, regardless of `StoreLimits`. Recovery searches this far for the record
/// that follows a damaged one.
pub const BATCH_BLOCKS_MAX: u32 = 1024;
/// Maximum number of blocks in one read during recovery, and the size of the log read-ahead.
pub const RECOVERY_READ_BLOCKS_MAX: u32 = 64;
/// Index size in blocks above which recovery skips the sweep for leaked blocks, which has to read the entire index.
pub const SWEEP_INDEX_BLOCKS_MAX: u64 = 16 << 10;
/// Maximum number of free-space map pages that recovery reads in order to sweep for leaked blocks.
pub const SWEEP_MAP_PAGES: usize = 1024;
/// Number of index leaves that recovery reads at a time while sweeping for leaked blocks.
pub const SWEEP_LEAVES: usize = 32;
/// Number of index pages that recovery reads at a time while sweeping for leaked blocks. See also [`SWEEP_LEAVES`].
pub const SWEEP_PAGES: usize = 512;
/// Maximum number of leaked blocks that one recovery frees, since it lists them in memory. The next recovery continues
/// with the rest.
pub const SWEEP_BLOCKS_MAX: usize = 1 << 20;
/// Backoff delays for retrying a failed read of an index page or leaf during log replay. If the last retry fails, that
/// part is lost.
pub const REPLAY_READ_PAUSES: [Duration; 5] = [
    Duration::from_millis(50),
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(4),
    Duration::from_secs(10),
];
/// Delay before retrying preallocation after the file system has run out of space.
pub const ROOM_PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of lost index pages and leaves whose locations recovery records.
pub const LOST_PARTS_NOTED_MAX: usize = 16;
/// Maximum number of batches that replay applies in one step. The index pages that they need are read together.
pub const REPLAY_BATCHES_MAX: usize = 64;
/// Maximum number of device blocks that one page of the free-space map describes.
pub const MAP_PAGE_BLOCKS: u64 = BLOCK_BYTES as u64 * 8;
/// Maximum number of pages in the free-space map.
pub const MAP_PAGES_MAX: u64 = DEVICE_BLOCKS_MAX.div_ceil(MAP_PAGE_BLOCKS);
/// Threshold for rewriting a free-space map page in full instead of journaling more edits to it: the number of its
/// edits exceeds 1/`MAP_EDITS_PART` of the number of blocks that it describes.
pub const MAP_EDITS_PART: u64 = 32;
/// Fixed memory cost in bytes of each free-space map page, even an unused one: its summary and its entries in tables
/// and trees.
pub const MAP_PAGE_MEMORY: usize = 64;
/// Bytes of free-space map memory that are not deducted from the index's memory limit, because every device needs a few
/// map pages.
pub const MAP_MEMORY_UNCOUNTED: usize = 2 << 20;
/// Divisor for the fraction of a device that always stays free: one block in `MAP_SLACK_PART`. This ensures that a few
/// free-space map pages, all that may be in memory, have enough free blocks for a checkpoint.
pub const MAP_SLACK_PART: u64 = 2048;
/// Maximum number of free-space map page reads in flight once the store is open.
pub const MAP_LOADS_MAX: usize = 8;
/// Number of free-space map pages considered when choosing one to evict. Also the maximum number of attempts in one
/// round to choose a page to load.
pub const MAP_LOOKS_MAX: usize = 16;
/// Maximum number of free-space map pages that recovery normally reads. The same number of pages may stay in memory
/// afterwards, however low the index's memory limit is.
pub const MAP_PAGES_AT_OPENING: usize = 64;
/// Number of free-space map journal blocks that recovery reads at a time. Each block is stored twice; for a journal
/// longer than this, recovery reads the second copies only if a first one is bad.
pub const MAP_JOURNAL_STEP: usize = 1024;
/// Minimum length of a free extent that counts as large enough for large writes, expressed as a divisor of the
/// allocator's region size. The result is 1 MiB by default.
pub const LONG_RUN_PART: u64 = 4;
/// Minimum size of a write that may use the free extents reserved for large writes, expressed as a divisor of the
/// allocator's region size. The result is 64 KiB by default.
pub const LONG_WRITE_PART: u32 = 64;
/// Large free extents are withheld from small writes, and kept for large ones, only while they total at most
/// 1/`SPARED_FREE_PART` of the free space. See also `SPARED_DEVICE_PART`.
pub const SPARED_FREE_PART: u64 = 4;
/// Large free extents are withheld from small writes, and kept for large ones, only while they total at most
/// 1/`SPARED_DEVICE_PART` of the device. See also `SPARED_FREE_PART`.
pub const SPARED_DEVICE_PART: u64 = 32;
/// Maximum number of blocks in one discard (16 MiB). A drive may serve nothing else until it has finished one.
pub const DISCARD_BLOCKS_MAX: u32 = 4096;
/// Number of steps in which the age of freed blocks is tracked. A discard may be due one step later than
/// [`StoreLimits::discard_after`].
pub const DISCARD_AGE_STEPS: u32 = 4;
/// Pause after a discard on a busy device, as a multiple of its duration. An idle device pauses for one duration.
pub const DISCARD_PAUSE_FACTOR: u32 = 31;
/// Time without a read or write after which a device counts as idle for the pace of discards.
pub const DISCARD_IDLE_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of regions that one step of the search for a discard examines.
pub const DISCARD_SEARCH_REGIONS: usize = 32;
/// Pause after a step of the search for a discard that has found nothing.
pub const DISCARD_SEARCH_PAUSE: Duration = Duration::from_millis(10);
/// Pause after the search for a discard has requested a page of the free-space map.
pub const DISCARD_LOAD_PAUSE: Duration = Duration::from_millis(50);
/// Duration from which a discard counts as slow.
pub const DISCARD_SLOW: Duration = Duration::from_millis(100);
/// Number of slow discards among the last eight that suspends discards.
pub const DISCARD_SLOW_COUNT: u32 = 3;
/// Duration from which a single discard suspends discards.
pub const DISCARD_STALL: Duration = Duration::from_secs(1);
/// Time for which a disk that is slow at discards gets none.
pub const DISCARD_SUSPENSION: Duration = Duration::from_secs(24 * 3600);
/// Minimum size of a device that can be formatted, in blocks (1 MiB).
pub const DEVICE_BLOCKS_MIN: u64 = 256;
/// Maximum number of blocks that the store uses on a device (just under 240 TiB). An index entry has 36 bits for a
/// block number, and the highest values denote compressed blocks and blocks without data.
pub const DEVICE_BLOCKS_MAX: u64 = (15 << 32) - 256;
/// Minimum number of blocks by which a store grows (1 MiB). A smaller step could add more to the reserve for the
/// free-space map than to the free space.
pub const GROWTH_BLOCKS_MIN: u64 = 256;

/// Lower bound for the number of dirty index pages that triggers a checkpoint, however low the index's memory limit is.
const DIRTY_PAGES_MIN: usize = 64;

/// Default capacity, in entries, of the list of recent changes (the store's log of its latest writes), unless memory is
/// short. Covers 100 s at 20,000 writes per second.
pub const RECENT_CHANGES_MAX: usize = 1 << 21;
/// Delay between two steps of background eviction after the index's memory limit was lowered.
pub(super) const SHRINK_PAUSE: Duration = Duration::from_millis(1);

/// Time for which a guest counts as active after its last request.
pub(super) const GUEST_ACTIVE: Duration = Duration::from_millis(100);
/// Maximum time for which the gate holds back an operation. Far below the timeouts of clients.
pub(super) const GATE_HOLD_MAX: Duration = Duration::from_millis(500);
/// Number of blocks of guests that pass the gate for each block of background I/O, while both wait.
pub(super) const GATE_GUEST_WEIGHT: u32 = 4;
/// Number of slices into which a large window is divided.
pub(super) const WINDOW_SLICES: u32 = 8;
/// Maximum number of blocks that a short slice counts as in its window.
pub(super) const REQUEST_COST_MAX: u32 = 4;
/// Length of a batch, in shortest slices, above which it goes through the gate.
pub(super) const UNSLICED_BATCH_SLICES: u32 = 4;
/// Maximum length in blocks of a guest's read that never goes through the gate.
pub(super) const UNSLICED_READ_BLOCKS: u32 = 8;
/// Duration from which a flush or a commit counts as slow.
pub(super) const SLOW_FLUSH: Duration = Duration::from_micros(500);
/// After a slow commit, the next batch waits for at most 1/`LINGER_PART` of its duration.
pub(super) const LINGER_PART: u32 = 8;
/// Maximum time for which a batch waits after a slow commit.
pub(super) const LINGER_MAX: Duration = Duration::from_millis(2);
/// Maximum number of data blocks in a commit after which the next batch waits.
pub(super) const LINGER_BLOCKS_MAX: u32 = 128;
/// Number of slow commits without a wait, after a wait during which no guest's write has arrived.
pub(super) const LINGER_BACKOFF_COMMITS: u32 = 15;
/// Maximum number of blocks that the discards of one batch free while another volume's guest is active.
pub(super) const BATCH_FREED_BLOCKS_MAX: u32 = BLOCKS_PER_CHUNK;
/// Number of samples whose median is a figure of the device's profile.
pub(super) const PROFILE_SAMPLES: usize = 9;
/// Factor from which the change of a figure of the device's profile is logged.
pub(super) const PROFILE_CHANGE_FACTOR: u32 = 4;
/// Latencies of reads and of writes that are assumed until they are measured.
pub(super) const ASSUMED_LATENCY: [Duration; 2] = [Duration::from_micros(100), Duration::from_micros(30)];
/// Device time for a block that is assumed until it is measured: that of a fast drive, so that nothing is throttled.
pub(super) const ASSUMED_BLOCK_TIME: Duration = Duration::from_micros(1);
/// Latencies that a working device can have.
pub(super) const PLAUSIBLE_LATENCY: RangeInclusive<Duration> = Duration::from_nanos(500)..=Duration::from_millis(250);
/// Times for a block that a working device can have: from 200 GB/s down to 400 kB/s.
pub(super) const PLAUSIBLE_BLOCK_TIME: RangeInclusive<Duration> = Duration::from_nanos(20)..=Duration::from_millis(10);

/// Bounds on the slices in which bulk I/O goes to the device while a quiet guest is active.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SliceLimits {
    /// Length of a slice in blocks, from 1 to [`REQUEST_BLOCKS_MAX`]. A device with a large window gets longer ones.
    pub slice_blocks: u32,
    /// Maximum number of blocks in slices at the device, for reads and for writes each, whatever its profile says.
    pub window_blocks_max: u32,
}

impl Default for SliceLimits {
    fn default() -> SliceLimits {
        SliceLimits {
            slice_blocks: 16,
            window_blocks_max: 2048,
        }
    }
}

/// The memory limits of a store that can be changed at run time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryShare {
    /// Memory limit of the index in bytes; see [`StoreLimits::index_memory_max`].
    pub index_bytes: usize,
    /// Capacity, in entries, of the in-memory list of the latest writes; see [`StoreLimits::recent_changes_max`].
    pub recent_changes: usize,
}

/// Thresholds of homing, which returns overwritten blocks to their neighbours.
#[derive(Clone, Copy, Debug)]
pub struct HomingLimits {
    /// Number of blocks of an index page that must have the same base (place minus slot) to make a home.
    pub home_blocks_min: u32,
    /// Minimum number of blocks of small writes between two passes.
    pub pass_blocks_min: u64,
    /// Number of blocks of small writes, for each due page of a chunk, from which the chunk does not wait for a pass.
    pub urgent_blocks_per_page: u64,
}

/// The minimum ages at which data is cold, and so gets compressed. Data may stay raw half as long again.
#[derive(Clone, Copy, Debug)]
pub struct CompressionLimits {
    /// Minimum age of a write.
    pub cold_after: Duration,
    /// Minimum age of a write on a device that is fuller than [`TIGHT_PERCENT`].
    pub cold_after_when_tight: Duration,
    /// Minimum age of a copy from another replica, unless space is tight. It lets the rest of the page arrive.
    pub copies_cold_after: Duration,
}

/// Resource limits and tuning parameters of one store.
#[derive(Clone, Debug)]
pub struct StoreLimits {
    /// Maximum number of requests waiting for a batch or for index pages. Exceeding it indicates a bug in the caller's
    /// admission control.
    pub queued_requests_max: usize,
    /// Maximum number of queued requests considered for one batch.
    pub batch_requests_max: usize,
    /// Maximum number of data blocks in one batch, in `REQUEST_BLOCKS_MAX ..= BATCH_BLOCKS_MAX`.
    pub batch_blocks_max: u32,
    /// Maximum number of log pages in one batch's record, in `1 ..= RECORD_PAGES_MAX`. Must be at least 2 for the
    /// largest copy to fit.
    pub batch_record_pages_max: usize,
    /// Minimum number of data blocks of a write or copy that is written before its batch, beside a quiet guest.
    pub staged_blocks_min: u32,
    pub slices: SliceLimits,
    /// Number of blocks that the log allocates from free space at a time.
    pub run_blocks: u32,
    /// Size in blocks of a region, a power of two. Regions are the unit in which the allocator searches for free space
    /// and compaction clears it.
    pub region_blocks: u32,
    /// Number of blocks that one free-space map page describes: a power of two in `64 ..= MAP_PAGE_BLOCKS`. A device
    /// keeps the value used by its first checkpoint.
    pub map_page_blocks: u64,
    /// Number of free-space map pages in memory (8 KiB each) above which some are evicted. Reduced if they would take
    /// more than an eighth of the index's memory.
    pub map_pages_resident: usize,
    /// Minimum number of bytes of page states that a checkpoint restates in the journal of the free-space map.
    pub map_restate_bytes: u64,
    /// Number of log pages written since the last checkpoint that triggers the next one. If the checkpoint would write
    /// more index leaves and directory blocks than this, it waits for one log page per such block instead, up to four
    /// times this value.
    pub checkpoint_log_pages: u64,
    /// Number of dirty index page blocks, or dirty leaves, that triggers a checkpoint. Reduced if they would fill half
    /// of the index's memory; the other half is for changes made during the checkpoint. A higher value lets more writes
    /// share a checkpoint, but makes recovery read more blocks.
    pub checkpoint_dirty_pages: usize,
    /// Encoded size in bytes above which an index leaf is split, capped at what fits into a block. A leaf with a single
    /// chunk is never split.
    pub leaf_bytes_max: usize,
    /// Maximum number of packed index pages that share one device block.
    pub block_pages_max: u32,
    /// Minimum size of the index, in pages, from which the entries of small writes are buffered and merged into their
    /// pages later. A smaller index is cheap to write in full, and without buffering its block counts stay exact.
    pub buffer_from_pages: usize,
    /// Maximum number of index entries of small writes that a chunk buffers before they are merged into its index
    /// pages, in `0 ..= CHUNK_CHANGES_MAX`.
    pub chunk_changes_max: usize,
    /// Number of checkpoint blocks that are encoded in one step, between other events.
    pub checkpoint_step_blocks: usize,
    /// Maximum number of checkpoint writes in flight.
    pub checkpoint_writes_in_flight: usize,
    /// Maximum number of reads in flight during recovery.
    pub recovery_reads_in_flight: usize,
    /// Maximum number of reads in flight for the scrub, and separately for each page of compaction and homing.
    pub walk_reads_in_flight: usize,
    /// Thresholds for returning overwritten blocks to their homes.
    pub homing: HomingLimits,
    /// Ages at which data gets compressed.
    pub compression: CompressionLimits,
    /// Memory limit of the index in bytes, above which clean parts are evicted. Covers index pages, leaves with their
    /// buffered changes, the table of leaves, and the copies held for a checkpoint.
    pub index_memory_max: usize,
    /// Number of index pages of dropped replicas and deleted snapshots whose space one commit batch reclaims, or an
    /// eighth of this if the batch also has requests. The pages that all snapshots have for the same blocks are
    /// processed together, even if that exceeds the limit.
    pub reclaim_pages_max: usize,
    /// Number of free blocks that new data may not use, so that a full device still accepts overwrites. Repair copies
    /// may use half of them, and so may zeroing or discards that create more index pages than they free blocks. Should
    /// therefore be at least twice [`REQUEST_BLOCKS_MAX`].
    pub overwrite_reserve_blocks: u64,
    /// Percentage of the capacity, excluding all reserves, that new data from clients may not use. Copies between
    /// replicas may use it.
    pub headroom_percent: u64,
    /// Further percentage of that capacity which Cairn's own jobs must leave to guests (rule RM1).
    pub job_margin_percent: u64,
    /// Capacity, in entries, of the list of recent changes, which all groups share and which lets replicas be compared
    /// quickly. Each write or copy adds one entry of [`RECENT_CHANGE_BYTES`]. If a replica lags further behind than the
    /// list reaches, the comparison scans the index instead.
    pub recent_changes_max: usize,
    /// Delay after which an idle device starts a checkpoint to persist a new stable watermark, which records how far a
    /// group's writes have reached all of its replicas.
    pub stable_checkpoint_after: Duration,
    /// Scales how long a busy device defers a checkpoint whose only purpose is to persist how far each group's replicas
    /// are in sync. The device waits one `stable_checkpoint_after` for every `stable_checkpoint_blocks` blocks that its
    /// last checkpoint wrote.
    pub stable_checkpoint_blocks: u64,
    /// Idle time after which the log writes an empty batch, which proves to recovery that the last batch was durable.
    pub confirm_after: Duration,
    /// Whether the device is a sparse file that is allocated incrementally. If so, the store writes only to blocks that
    /// have been preallocated; see [`Store::prealloc_request`](super::Store::prealloc_request).
    pub preallocates: bool,
    /// Number of blocks of a sparse file to preallocate beyond the used space and the reserves for the log, checkpoints
    /// and overwrites.
    pub prealloc_ahead_blocks: u32,
    /// Whether to write zeroes ahead of the allocator. Useful for files, where the first write to an unwritten extent
    /// is slow.
    pub zero_ahead: bool,
    /// Size in blocks of each write of zeroes ahead of the allocator.
    pub zero_ahead_blocks: u32,
    /// Maximum distance of the zeroed area ahead of the used area, in units of `zero_ahead_blocks`. The log allocates
    /// two extents before it uses them, so zeroing must reach well beyond both to benefit the log.
    pub zero_ahead_runs: u32,
    /// Whether to discard long runs of free blocks. Not for a file: a discard would undo `preallocates` and
    /// `zero_ahead`.
    pub discards: bool,
    /// Time for which blocks must have been free before they are discarded. Also the longest pause between two steps
    /// of that work. Must not be zero.
    pub discard_after: Duration,
    /// Feature level of the program. The store opens no device above it, and raises none beyond it.
    pub program_level: Level,
    /// Deliberate bug to enable in the store or in the replica host above it, to check that tests detect it.
    pub planted: Planted,
}

impl Default for StoreLimits {
    fn default() -> StoreLimits {
        StoreLimits {
            queued_requests_max: 16 << 10,
            batch_requests_max: 512,
            batch_blocks_max: BATCH_BLOCKS_MAX,
            batch_record_pages_max: RECORD_PAGES_MAX,
            staged_blocks_min: 16,
            slices: SliceLimits::default(),
            run_blocks: 2048,
            region_blocks: 1024,
            map_page_blocks: MAP_PAGE_BLOCKS,
            map_pages_resident: 16 << 10,
            map_restate_bytes: BLOCK_BYTES as u64 / 2,
            checkpoint_log_pages: 4096,
            checkpoint_dirty_pages: 32 << 10,
            leaf_bytes_max: crate::store::index::leaf::LEAF_CAPACITY,
            block_pages_max: PAGES_PER_CHUNK,
            buffer_from_pages: OPEN_PAGES_MAX + 1,
            chunk_changes_max: CHUNK_CHANGES_MAX,
            checkpoint_step_blocks: 32,
            checkpoint_writes_in_flight: 8,
            recovery_reads_in_flight: 32,
            walk_reads_in_flight: 4,
            homing: HomingLimits {
                home_blocks_min: HOME_BLOCKS_MIN,
                pass_blocks_min: 1024,
                urgent_blocks_per_page: 32,
            },
            compression: CompressionLimits {
                cold_after: Duration::from_secs(3600),
                cold_after_when_tight: Duration::from_secs(60),
                copies_cold_after: Duration::from_secs(10),
            },
            index_memory_max: 64 << 20,
            reclaim_pages_max: 64,
            overwrite_reserve_blocks: 1024,
            headroom_percent: 0,
            job_margin_percent: 0,
            recent_changes_max: RECENT_CHANGES_MAX,
            stable_checkpoint_after: Duration::from_secs(10),
            stable_checkpoint_blocks: 1024,
            confirm_after: Duration::from_millis(100),
            preallocates: false,
            prealloc_ahead_blocks: 8 << 10,
            zero_ahead: false,
            zero_ahead_blocks: 256,
            zero_ahead_runs: 32,
            discards: false,
            discard_after: Duration::from_secs(60),
            program_level: FEATURE_LEVEL,
            planted: Planted::Nothing,
        }
    }
}

impl StoreLimits {
    /// Sets `index_memory_max` and `recent_changes_max` from `share`.
    pub fn set_memory(&mut self, share: MemoryShare) {
        (self.index_memory_max, self.recent_changes_max) = (share.index_bytes, share.recent_changes);
    }

    /// Returns the number of free-space map pages in memory above which some are evicted.
    pub(super) fn map_pages_max(&self) -> usize {
        let eighth = self.index_memory_max / 8 / (2 * BLOCK_BYTES);
        self.map_pages_resident.min(eighth.max(MAP_PAGES_AT_OPENING))
    }

    /// Returns the number of dirty index pages, or leaves, that triggers a checkpoint.
    pub(super) fn dirty_pages_max(&self) -> usize {
        let half = self.index_memory_max / 2 / PAGE_MEMORY;
        self.checkpoint_dirty_pages.min(half.max(DIRTY_PAGES_MIN))
    }

    /// Returns the maximum bytes of index memory that may be waiting for a checkpoint, including the one in progress.
    pub(super) fn unstored_memory_max(&self) -> usize {
        self.index_memory_max.max(2 * DIRTY_PAGES_MIN * PAGE_MEMORY)
    }

    /// Returns the maximum number of index pages that stay unpacked after a change.
    pub(super) fn open_pages_max(&self) -> usize {
        OPEN_PAGES_MAX.min(self.index_memory_max / 4 / PAGE_MEMORY)
    }

    /// Returns the minimum length of a long run of free blocks.
    pub(super) fn long_run_blocks(&self) -> u32 {
        self.region_blocks.div_ceil(LONG_RUN_PART as u32)
    }

    pub(super) fn chunk_changes_max(&self) -> usize {
        self.chunk_changes_max.min(CHUNK_CHANGES_MAX)
    }

    /// Returns these limits with the checkpoint thresholds lowered by up to a quarter, based on the UUID of `device`.
    /// The replicas of a group receive the same writes, so they would otherwise checkpoint simultaneously and delay
    /// every write that waits for two of three.
    pub fn staggered(self, device: DeviceUuid) -> StoreLimits {
        let (low, high) = device.0.split_at(8);
        let share = |bytes: &[u8]| bytes.iter().fold(0, |sum, byte| (sum << 8 | u64::from(*byte)) % 1024);
        let less = |limit: u64, share: u64| limit - limit * share / 4096;
        StoreLimits {
            checkpoint_log_pages: less(self.checkpoint_log_pages, share(low)),
            checkpoint_dirty_pages: less(self.checkpoint_dirty_pages as u64, share(high)) as usize,
            ..self
        }
    }

    /// Returns very small limits for tests and the simulator, so that the log wraps, checkpoints run and small devices
    /// fill up within a few requests.
    pub fn tiny() -> StoreLimits {
        StoreLimits {
            batch_requests_max: 16,
            batch_record_pages_max: 4,
            staged_blocks_min: 3,
            slices: SliceLimits {
                slice_blocks: 4,
                window_blocks_max: 32,
            },
            run_blocks: 16,
            region_blocks: 32,
            checkpoint_log_pages: 12,
            checkpoint_dirty_pages: 4,
            leaf_bytes_max: 200,
            block_pages_max: 3,
            buffer_from_pages: 0,
            chunk_changes_max: 8,
            checkpoint_step_blocks: 2,
            checkpoint_writes_in_flight: 2,
            recovery_reads_in_flight: 4,
            walk_reads_in_flight: 2,
            homing: HomingLimits {
                home_blocks_min: 3,
                pass_blocks_min: 4,
                urgent_blocks_per_page: 2,
            },
            index_memory_max: 40 << 10,
            reclaim_pages_max: 3,
            overwrite_reserve_blocks: 256,
            prealloc_ahead_blocks: 128,
            zero_ahead_blocks: 16,
            zero_ahead_runs: 4,
            recent_changes_max: 64,
            ..StoreLimits::default()
        }
    }
}

const _: () = assert!(PAGE_ENTRIES as usize * ENTRY_BYTES == BLOCK_BYTES);
const _: () = assert!(PAGES_PER_CHUNK <= 64);
const _: () = assert!(REQUEST_BLOCKS_MAX <= BATCH_BLOCKS_MAX);
const _: () = assert!(
    MOVE_RUNS_MAX <= PAGE_ENTRIES / MOVE_EXTENT_BLOCKS,
    "what was moved is not fragmented"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_thresholds_are_staggered_across_devices_and_never_exceed_the_limit() {
        let limits = StoreLimits::default();
        let of = |byte| limits.clone().staggered(DeviceUuid([byte; 16]));
        let logs: std::collections::BTreeSet<u64> = (0..=255).map(|byte| of(byte).checkpoint_log_pages).collect();
        assert!(logs.len() > 200, "{logs:?}");
        let first = logs.first().expect("some");
        let last = logs.last().expect("some");
        assert!(*first >= limits.checkpoint_log_pages * 3 / 4 && *last <= limits.checkpoint_log_pages);
        let dirty: Vec<usize> = (0..=255).map(|byte| of(byte).checkpoint_dirty_pages).collect();
        let least = limits.checkpoint_dirty_pages * 3 / 4;
        assert!(
            dirty
                .iter()
                .all(|pages| (least..=limits.checkpoint_dirty_pages).contains(pages))
        );
    }
}
