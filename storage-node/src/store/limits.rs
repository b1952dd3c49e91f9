//! Every bound of the store in one place. Tests and the simulator make them tiny.

use std::time::Duration;

use cairn_proto::ids::DeviceUuid;
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, FRAME_BLOCKS_MAX};
use cairn_proto::planted::Planted;

use crate::store::index::resident::PAGE_MEMORY;

/// Blocks of data in one write, copy or read at the most.
pub const REQUEST_BLOCKS_MAX: u32 = FRAME_BLOCKS_MAX;
/// Bytes of a note at the most: with its heads it fits one block of a checkpoint's root.
pub const NOTE_BYTES_MAX: usize = 3968;
/// Entries of an index page.
pub const PAGE_ENTRIES: u32 = 256;
/// Damaged blocks that a store remembers it has found at the most. Beyond it forgets them all: the next read of one
/// finds it again.
pub const DAMAGED_KNOWN_MAX: usize = 4096;
/// Index pages that one request of the scrub or of compaction looks at, at the most.
pub const WALK_WINDOWS_MAX: usize = 64;
/// Pages of the free-space map that one request of the scrub looks at, at the most: each stands on the device twice.
pub const SCRUB_MAP_PAGES_MAX: usize = 8;
/// Chunks without index pages that it skips at the most.
pub const WALK_CHUNKS_MAX: usize = 4096;
/// Data is fragmented if it has more than one extent for so many blocks…
pub const MOVE_EXTENT_BLOCKS: u32 = 32;
/// … and at least so many extents.
pub const MOVE_EXTENTS_MIN: u32 = 4;
/// Extents that the data of an index page is moved into at the most.
pub const MOVE_RUNS_MAX: u32 = 4;
/// Reads whose data is moved together at the same time, at the most. Each holds its data (1 MiB) until it is written.
pub const COMPACT_READS_MAX: usize = 8;
/// Of a region that is cleared, at least one block in so many is free: emptying fuller ones costs more than it brings.
pub const CLEAR_FREE_PART: u32 = 16;
/// Regions that are cleared together at the most: 1 TiB.
pub const CLEAR_REGIONS_MAX: u64 = 1 << 18;
/// When clearing regions for long writes has not paid, it rests until this part of the device was written.
pub const CLEAR_REST_PART: u64 = 16;
/// Regions that one request of compaction counts, or closes, at the most.
pub const SURVEY_REGIONS_MAX: u32 = 4096;
/// Batches that go without a move that waits, before it is given up.
pub const MOVE_BATCHES_MAX: u32 = 64;
/// Blocks that may stand in more index pages than this are not moved: each of these pages would change.
pub const MOVE_PAGES_MAX: usize = 8;
/// How often the removal of deleted views tries to read an index page before it does without.
pub const REMOVE_READ_TRIES: u32 = 3;
/// Marks that come with a table at the most: one for each group that a volume can have.
pub const WHOLE_MARKS_MAX: usize = 256;
/// A change of a chunk changes its leaf, and may split it: in three, if the chunk fills most of a leaf.
pub(super) const LEAVES_PER_CHANGE: u32 = 3;
/// After so many checkpoints all that can be given back is given back.
pub(super) const CHECKPOINTS_FOR_SPACE: u64 = 3;
/// Buffered changes of a chunk at the most: as many as fit a leaf beside its pages.
pub const CHUNK_CHANGES_MAX: usize = 180;
/// Blocks of a write that is buffered at the most. A larger one pays for its index page.
pub const BUFFERED_BLOCKS_MAX: u32 = 8;
/// Nearly full buffers that one batch merges at the most.
pub(super) const MERGES_PER_BATCH_MAX: usize = 64;
/// Index pages that stay in their plain form after a change, at the most. A checkpoint begins with a look at each.
const OPEN_PAGES_MAX: usize = 4096;
/// How many times longer the log may become between two checkpoints, if these are large.
pub(super) const LOG_STRETCH_MAX: u64 = 4;
/// Index pages that one listing of what is new looks at: some milliseconds of the device's thread.
pub(super) const COLLECT_PAGES_MAX: usize = 4096;
/// Parts of the index that one listing loads in all (1 MiB): then it answers, and says where to continue.
pub(super) const COLLECT_LOADS_MAX: usize = 256;
/// Parts of the index that one listing loads at a time.
pub(super) const COLLECT_PARTS_AHEAD: usize = 16;
/// Index pages that it looks at to find those that it will need.
pub(super) const COLLECT_LOOKS_AHEAD: usize = 256;
/// Index pages that listings have loaded and are done with, of which the index remembers so many: they leave memory
/// first.
pub(super) const COLLECT_PASSED_MAX: usize = 256;
/// Blocks of a segment of the list of recent changes: sorting one takes less than a millisecond.
pub(super) const RECENT_SEGMENT_BLOCKS_MAX: usize = 64;
/// Changes of a chunk that a listing takes from that list. With more of them it reads the chunk's index pages.
pub(super) const RECENT_CHUNK_CHANGES_MAX: usize = 8192;
/// Bytes of memory, and of the device, for an entry of that list.
pub const RECENT_CHANGE_BYTES: usize = crate::store::index::recent::CHANGE_BYTES;
/// Index pages of a chunk.
pub const PAGES_PER_CHUNK: u32 = BLOCKS_PER_CHUNK / PAGE_ENTRIES;
/// Bytes of an index entry.
pub const ENTRY_BYTES: usize = 16;
/// Pages of one batch's record at the most.
pub const RECORD_PAGES_MAX: usize = 16;
/// Blocks of data of one batch at the most, whatever the limits say: recovery looks that far for a record after a
/// damaged one.
pub const BATCH_BLOCKS_MAX: u32 = 1024;
/// Blocks of one read of opening at the most, and how far it reads the log ahead.
pub const RECOVERY_READ_BLOCKS_MAX: u32 = 64;
/// Blocks of an index above which opening does not look for blocks that nobody needs: it would have to read them all.
pub const SWEEP_INDEX_BLOCKS_MAX: u64 = 16 << 10;
/// Pages of the free-space map that opening reads for that at the most.
pub const SWEEP_MAP_PAGES: usize = 1024;
/// Leaves, and index pages, that opening reads together when it looks for blocks that nobody needs.
pub const SWEEP_LEAVES: usize = 32;
/// See [`SWEEP_LEAVES`].
pub const SWEEP_PAGES: usize = 512;
/// Such blocks that one opening gives back at the most: it keeps a list of them. The next opening continues.
pub const SWEEP_BLOCKS_MAX: usize = 1 << 20;
/// Pauses after which opening tries again to read a part of the index that replay needs; after the last one in vain the
/// part is lost.
pub const REPLAY_READ_PAUSES: [Duration; 5] = [
    Duration::from_millis(50),
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(4),
    Duration::from_secs(10),
];
/// How long a file system that has no room is left alone before it is asked again.
pub const ROOM_PAUSE: Duration = Duration::from_secs(1);
/// Parts of the index that opening has lost, of which it is noted where they stand, at the most.
pub const LOST_PARTS_NOTED_MAX: usize = 16;
/// Batches that opening applies at a time at the most, with the index pages that they need read together.
pub const REPLAY_BATCHES_MAX: usize = 64;
/// Device blocks that one page of the free-space map describes at the most.
pub const MAP_PAGE_BLOCKS: u64 = BLOCK_BYTES as u64 * 8;
/// Pages that the map has at the most.
pub const MAP_PAGES_MAX: u64 = DEVICE_BLOCKS_MAX.div_ceil(MAP_PAGE_BLOCKS);
/// A page of the map is written whole when it has more than one edit for so many of its blocks.
pub const MAP_EDITS_PART: u64 = 32;
/// Bytes of memory for each page of the map, used or not: its summary, and its places in tables and trees.
pub const MAP_PAGE_MEMORY: usize = 64;
/// Bytes of the map's memory that are not taken from that of the index: any device needs a few pages.
pub const MAP_MEMORY_UNCOUNTED: usize = 2 << 20;
/// One block in so many of a device stays free, so that a few pages of the map have enough blocks for a checkpoint.
pub const MAP_SLACK_PART: u64 = 2048;
/// Pages of the map that are being read at the most, once the store is open.
pub const MAP_LOADS_MAX: usize = 8;
/// Pages of the map among which the next to be evicted is chosen, and choices of one to be loaded at a time.
pub const MAP_LOOKS_MAX: usize = 16;
/// Pages of the map that opening reads at the most, and that may be in memory however little the index has.
pub const MAP_PAGES_AT_OPENING: usize = 64;
/// Blocks of the map's journal that opening reads together. Of a longer one it reads second copies only where needed.
pub const MAP_JOURNAL_STEP: usize = 1024;
/// A free run is long if it is at least this part of a region: 1 MiB.
pub const LONG_RUN_PART: u64 = 4;
/// A write is long if it is at least this part of a region: 64 KiB.
pub const LONG_WRITE_PART: u32 = 64;
/// Long runs are kept for long writes when they are at most this part of what is free, …
pub const SPARED_FREE_PART: u64 = 4;
/// … and this part of the device.
pub const SPARED_DEVICE_PART: u64 = 32;
/// The shortest device that can be formatted, in blocks (1 MiB).
pub const DEVICE_BLOCKS_MIN: u64 = 256;
/// The longest part of a device that is used, in blocks (just under 256 TiB): an index entry has 36 bits for a place,
/// and the last numbers are reserved.
pub const DEVICE_BLOCKS_MAX: u64 = (1 << 36) - 256;

/// Changed index pages that there may be however little memory the index has.
const DIRTY_PAGES_MIN: usize = 64;

/// Entries in the list of recent changes unless memory is short: 100 s at 20,000 writes a second.
pub const RECENT_CHANGES_MAX: usize = 1 << 21;
/// The pause between two steps of eviction after the index has got less memory.
pub(super) const SHRINK_PAUSE: Duration = Duration::from_millis(1);

/// The bounds of a store's memory that may change while it runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryShare {
    /// See [`StoreLimits::index_memory_max`].
    pub index_bytes: usize,
    /// See [`StoreLimits::recent_changes_max`].
    pub recent_changes: usize,
}

/// What one store may use and how it paces itself.
#[derive(Clone, Debug)]
pub struct StoreLimits {
    /// Requests that wait for a batch or for index pages at the most; more are a bug of the caller, who admits them.
    pub queued_requests_max: usize,
    /// Requests looked at for one batch at the most.
    pub batch_requests_max: usize,
    /// Blocks of data in one batch at the most, `REQUEST_BLOCKS_MAX ..= BATCH_BLOCKS_MAX`.
    pub batch_blocks_max: u32,
    /// Record pages of one batch at the most, `1 ..= RECORD_PAGES_MAX`. At least 2, so that the largest copy fits.
    pub batch_record_pages_max: usize,
    /// Blocks that the log takes at a time from free space.
    pub run_blocks: u32,
    /// Blocks of a region of the device, a power of two: free space is looked for, and cleared by compaction, region
    /// by region.
    pub region_blocks: u32,
    /// Blocks that a page of the free-space map describes: a power of two, `64 ..= MAP_PAGE_BLOCKS`. A device keeps the
    /// size that its first checkpoint had.
    pub map_page_blocks: u64,
    /// Pages of the map in memory, with 8 KiB each, above which some are evicted; fewer if these would take more than
    /// an eighth of the index's memory.
    pub map_pages_resident: usize,
    /// A checkpoint starts when this many record pages were written since the last one. A checkpoint that writes more
    /// leaves and blocks of the root waits for as many record pages, up to four times this number.
    pub checkpoint_log_pages: u64,
    /// A checkpoint starts when this many blocks of index pages, or leaves of the directory, were changed, or fewer if
    /// those fill half of the index's memory: the other half is left for what they become while the checkpoint is
    /// written. The more there may be, the more writes share a checkpoint, and the more blocks opening reads.
    pub checkpoint_dirty_pages: usize,
    /// Bytes of chunks above which a leaf of the directory is split; at most what fits a block. One chunk is never
    /// split.
    pub leaf_bytes_max: usize,
    /// Index pages that share a block at the most.
    pub block_pages_max: u32,
    /// Index pages from which on small writes are buffered. A smaller index is cheap to write whole, and its counts of
    /// blocks stay exact.
    pub buffer_from_pages: usize,
    /// Buffered changes of a chunk at the most, `0 ..= CHUNK_CHANGES_MAX`.
    pub chunk_changes_max: usize,
    /// Blocks of a checkpoint that are encoded at a time.
    pub checkpoint_step_blocks: usize,
    /// Writes of a checkpoint in flight at the most.
    pub checkpoint_writes_in_flight: usize,
    /// Reads in flight at the most while recovering.
    pub recovery_reads_in_flight: usize,
    /// Reads in flight at the most of the scrub, and as many of compaction.
    pub walk_reads_in_flight: usize,
    /// Bytes of memory that the index may take before what the device has as well is evicted: index pages, leaves with
    /// their buffered changes, the table of the leaves, and what a checkpoint keeps of them.
    pub index_memory_max: usize,
    /// Index pages of dropped replicas and deleted views that one batch looks at; an eighth of it beside requests. The
    /// pages that all layers have for the same blocks go together, also if they are more.
    pub reclaim_pages_max: usize,
    /// Free blocks that new data may not use, so that a full device can still be overwritten. Holes that take more
    /// index pages than they give back blocks, and repair copies, may use half of them; so at least twice
    /// [`REQUEST_BLOCKS_MAX`].
    pub overwrite_reserve_blocks: u64,
    /// Percent of the capacity without all reserves that guests' new data may not use. Copies between replicas may.
    pub headroom_percent: u64,
    /// Entries in the list of recent changes at the most, for all groups together: one for each write or copy, of
    /// [`RECENT_CHANGE_BYTES`] each. A member that is further behind is compared by a walk over the index.
    pub recent_changes_max: usize,
    /// How long after a new stable watermark a checkpoint begins on a device that is idle…
    pub stable_checkpoint_after: Duration,
    /// … and a busy one waits that long for each so many blocks of its last checkpoint.
    pub stable_checkpoint_blocks: u64,
    /// How long the log must be idle before the last batch is confirmed by an empty one.
    pub confirm_after: Duration,
    /// The device is a file that takes its room from a file system bit by bit: nothing is written where that was not
    /// promised before, see [`Store::room_wanted`](super::Store::room_wanted).
    pub takes_room: bool,
    /// Blocks for which room is promised beyond what is used, and beyond what log, checkpoints and overwrites may need.
    pub room_ahead_blocks: u32,
    /// Write zeroes ahead of the allocator: for files, whose unwritten extents are slow to write first.
    pub zero_ahead: bool,
    /// Blocks of one write of zeroes ahead.
    pub zero_ahead_blocks: u32,
    /// How many such writes the zeroed part may be ahead of the used part. The log's run and the one reserved after it
    /// are taken before they are used: the zeroed part must reach well beyond both, or the log never sees it.
    pub zero_ahead_runs: u32,
    /// A planted bug, of the store or of its host.
    pub planted: Planted,
}

impl Default for StoreLimits {
    fn default() -> StoreLimits {
        StoreLimits {
            queued_requests_max: 16 << 10,
            batch_requests_max: 512,
            batch_blocks_max: BATCH_BLOCKS_MAX,
            batch_record_pages_max: RECORD_PAGES_MAX,
            run_blocks: 2048,
            region_blocks: 1024,
            map_page_blocks: MAP_PAGE_BLOCKS,
            map_pages_resident: 16 << 10,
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
            index_memory_max: 64 << 20,
            reclaim_pages_max: 64,
            overwrite_reserve_blocks: 1024,
            headroom_percent: 0,
            recent_changes_max: RECENT_CHANGES_MAX,
            stable_checkpoint_after: Duration::from_secs(10),
            stable_checkpoint_blocks: 1024,
            confirm_after: Duration::from_millis(100),
            takes_room: false,
            room_ahead_blocks: 8 << 10,
            zero_ahead: false,
            zero_ahead_blocks: 256,
            zero_ahead_runs: 32,
            planted: Planted::Nothing,
        }
    }
}

impl StoreLimits {
    /// Takes both bounds.
    pub fn set_memory(&mut self, share: MemoryShare) {
        (self.index_memory_max, self.recent_changes_max) = (share.index_bytes, share.recent_changes);
    }

    /// Pages of the free-space map in memory above which some are evicted.
    pub(super) fn map_pages_max(&self) -> usize {
        let eighth = self.index_memory_max / 8 / (2 * BLOCK_BYTES);
        self.map_pages_resident.min(eighth.max(MAP_PAGES_AT_OPENING))
    }

    /// Changed index pages, or leaves, at which a checkpoint starts.
    pub(super) fn dirty_pages_max(&self) -> usize {
        let half = self.index_memory_max / 2 / PAGE_MEMORY;
        self.checkpoint_dirty_pages.min(half.max(DIRTY_PAGES_MIN))
    }

    /// Bytes of the index that may wait for a checkpoint in memory, also for the one being written.
    pub(super) fn unstored_memory_max(&self) -> usize {
        self.index_memory_max.max(2 * DIRTY_PAGES_MIN * PAGE_MEMORY)
    }

    /// Index pages that stay in their plain form after a change.
    pub(super) fn open_pages_max(&self) -> usize {
        OPEN_PAGES_MAX.min(self.index_memory_max / 4 / PAGE_MEMORY)
    }

    pub(super) fn chunk_changes_max(&self) -> usize {
        self.chunk_changes_max.min(CHUNK_CHANGES_MAX)
    }

    /// The same, with checkpoints up to a quarter more often, by a measure of the device's own. The copies of a group
    /// get the same writes: they would begin their checkpoints at the same moment, and a write that waits for two of
    /// three would feel each of them.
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

    /// Limits so small that logs wrap and checkpoints happen within a few requests, and small devices fill up: for
    /// tests and the simulator.
    pub fn tiny() -> StoreLimits {
        StoreLimits {
            batch_requests_max: 16,
            batch_record_pages_max: 4,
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
            index_memory_max: 40 << 10,
            reclaim_pages_max: 3,
            overwrite_reserve_blocks: 256,
            room_ahead_blocks: 128,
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
    fn devices_begin_their_checkpoints_at_different_times_and_never_late() {
        let limits = StoreLimits::default();
        let of = |byte| limits.clone().staggered(DeviceUuid([byte; 16]));
        let logs: std::collections::BTreeSet<u64> = (0..=255).map(|byte| of(byte).checkpoint_log_pages).collect();
        assert!(logs.len() > 200, "{logs:?}");
        let (first, last) = (logs.first().expect("some"), logs.last().expect("some"));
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
