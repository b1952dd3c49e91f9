//! Parameters and errors of formatting and opening a store, and the state and statistics that it reports.

use std::fmt;
use std::time::Duration;

use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::disk::DiskError;
use cairn_proto::ids::{ClusterId, DeviceUuid, Epoch, GroupId, Incarnation};
use cairn_proto::level::{Level, LevelError};

use crate::store::limits::LOST_PARTS_NOTED_MAX;

/// Identity and settings with which a device is formatted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FormatParams {
    /// Cluster that the device will belong to.
    pub cluster: ClusterId,
    /// Randomly generated UUID of the device.
    pub device: DeviceUuid,
    /// Distinguishes this formatting of the device from earlier ones. Either random or incremented.
    pub incarnation: Incarnation,
    /// Feature level of the program that formats the device.
    pub program_level: Level,
    /// Checksum algorithm for the device's data blocks.
    pub checksum: ChecksumAlgorithm,
}

/// Identity that a device must have in order to be opened. A `None` field accepts any value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OpenExpectation {
    /// Cluster that the device must belong to.
    pub cluster: Option<ClusterId>,
    /// UUID that the device must have.
    pub device: Option<DeviceUuid>,
}

/// Reason why a device cannot be opened or formatted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OpenError {
    /// The device is blank or only partly formatted, and must be formatted first.
    #[error("the device is not formatted: format it first")]
    Blank,
    /// The device holds non-Cairn data.
    #[error(
        "the device is not a Cairn device, and contains {description}: check the path; to erase and use it anyway, \
         run `cairn device format`"
    )]
    Foreign {
        /// Human-readable description of the detected content.
        description: String,
    },
    /// The device is smaller than its store.
    #[error(
        "the device has shrunk: it has {found} blocks of 4096 bytes, but Cairn uses {expected}; restore its size, \
         or replace it with `cairn device replace`"
    )]
    Truncated {
        /// Size of the store in blocks.
        expected: u64,
        /// Current size of the device in blocks.
        found: u64,
    },
    /// Metadata that is essential for opening the device is damaged or cannot be decoded.
    #[error("the device is damaged: {description}; replace it (other devices hold the other replicas of its data)")]
    Damaged {
        /// Human-readable description of the damage.
        description: String,
    },
    /// This program is too old or too new for the device's feature level.
    #[error(transparent)]
    Level(#[from] LevelError),
    /// The device belongs to a different cluster than expected.
    #[error(
        "the device belongs to cluster {found}, but the credential to cluster {expected}: check which disk is at \
         this path; if the cluster's metadata was lost, use the old credential and run `cairn meta recover`"
    )]
    OtherCluster {
        /// Cluster that the caller expected.
        expected: ClusterId,
        /// Cluster recorded in the device's superblock.
        found: ClusterId,
    },
    /// The device has a different UUID than expected.
    #[error("found device {found}, but expected device {expected}: check which disk is at this path")]
    OtherDevice {
        /// UUID that the caller expected.
        expected: DeviceUuid,
        /// UUID recorded in the device's superblock.
        found: DeviceUuid,
    },
    /// A block of the log cannot be read, and it may contain acknowledged writes.
    #[error(
        "can't read block {place} of the device's write-ahead log ({error}): the block may hold acknowledged writes, \
         so the device is not opened; check the disk and its cable, or replace it (other devices hold the other \
         replicas of its data)"
    )]
    LogUnreadable {
        /// Number of the unreadable device block.
        place: u64,
        /// Error returned by the device.
        error: DiskError,
    },
    /// An acknowledged commit is missing from the log, as proven by the presence of a later one.
    #[error(
        "the device is damaged: commit {commit} is missing from its write-ahead log at block {place}, although the \
         later commit {seen} exists, so acknowledged writes are lost on this device; reformat it (cairn device \
         format) or replace it, and its data is rebuilt from the replicas on other devices"
    )]
    LogDamaged {
        /// Device block at which the missing commit's record should be.
        place: u64,
        /// Sequence number of the missing commit.
        commit: u64,
        /// Sequence number of the later commit that was found.
        seen: u64,
    },
    /// A disk operation required for opening or formatting has failed.
    #[error("{error}, while {operation}: check the disk and its cable")]
    Device {
        /// Description of the step that failed, such as "reading the superblocks".
        operation: &'static str,
        /// Error returned by the device.
        error: DiskError,
    },
    /// The device's size is outside the supported range.
    #[error(
        "unsupported device size: {blocks} blocks of 4096 bytes; it must have between {} and {} blocks",
        crate::store::limits::DEVICE_BLOCKS_MIN,
        crate::store::limits::DEVICE_BLOCKS_MAX
    )]
    Length {
        /// Size of the device in blocks.
        blocks: u64,
    },
}

/// Lifecycle state of a store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoreState {
    /// Recovery is in progress, and requests are not served yet.
    Opening(Progress),
    /// The store is serving requests.
    Open,
    /// A write or flush has failed. The store still serves reads, but acknowledges no change until it is reopened.
    Poisoned(DiskError),
    /// The device could not be opened.
    Refused(OpenError),
}

/// Progress of recovery while a store is being opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Number of blocks of the checkpoint's directory and of the free-space map's journal that recovery has read so
    /// far.
    pub metadata_blocks: u64,
    /// Total number of blocks of the checkpoint's directory and of the free-space map's journal. Zero until a
    /// checkpoint has been chosen.
    pub metadata_blocks_total: u64,
    /// Number of log batches replayed so far. The total is not known in advance.
    pub batches: u64,
    /// Device block and error of a failed index read that replay is currently retrying, if any.
    pub waits_for: Option<(u64, DiskError)>,
    /// Number of index pages read so far while sweeping for leaked blocks. Zero unless a lost part of the index was
    /// discarded earlier.
    pub index_pages: u64,
    /// Total number of index pages that the sweep for leaked blocks must read.
    pub index_pages_total: u64,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {} checkpoint blocks read, {} write-ahead log batches replayed",
            self.metadata_blocks, self.metadata_blocks_total, self.batches
        )?;
        if let Some((place, error)) = self.waits_for {
            write!(f, ", retrying the read of index block {place} ({error})")?;
        }
        if self.index_pages_total > 0 {
            write!(
                f,
                ", {} of {} index pages scanned for orphaned blocks",
                self.index_pages, self.index_pages_total
            )?;
        }
        Ok(())
    }
}

/// Index pages and leaves that were found lost while opening a device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LostParts {
    /// Total number of lost pages and leaves.
    pub count: u64,
    /// Device block and read error of each lost part, up to `LOST_PARTS_NOTED_MAX`. The error is `None` if the block
    /// was readable but corrupt.
    pub noted: Vec<(u64, Option<DiskError>)>,
}

impl LostParts {
    pub(super) fn note(&mut self, place: u64, error: Option<DiskError>) {
        self.count += 1;
        if self.noted.len() < LOST_PARTS_NOTED_MAX {
            self.noted.push((place, error));
        }
    }
}

impl fmt::Display for LostParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} pages of the device's block index are lost:", self.count)?;
        for (place, error) in &self.noted {
            match error {
                Some(error) => write!(f, " block {place} can't be read ({error});")?,
                None => write!(f, " block {place} is corrupt;")?,
            }
        }
        f.write_str(" requests for the affected blocks fail until the replica is rebuilt from other replicas")
    }
}

/// Summary of this device's replica of one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaInfo {
    pub group: GroupId,
    /// Role of the replica in its group, as set by the caller. Opaque to the store.
    pub role: u8,
    /// Epoch of the last group configuration that included this replica.
    pub epoch: Epoch,
    /// Number of data blocks in the replica.
    pub blocks_used: u64,
}

/// Capacity and space usage of a device, in blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// Total number of allocatable blocks: the device minus the superblocks and checkpoint headers.
    pub capacity: u64,
    /// Number of blocks that are currently free, including the reserved ones.
    pub free: u64,
    /// Number of blocks that are not free only because the last two checkpoints need them: their log, and metadata that
    /// has been replaced. An idle device may keep them for a long time, but frees them when a write needs the space.
    pub releasable: u64,
    /// Number of blocks reserved for the log, checkpoints and overwrites. New data can use `free - reserved`.
    pub reserved: u64,
    /// Number of device blocks that hold data, raw or compressed.
    pub data: u64,
    /// Number of volume blocks that are stored compressed.
    pub compressed: u64,
    /// Number of the `data` blocks that hold the `compressed` ones.
    pub containers: u64,
}

impl Space {
    /// Returns the number of blocks that the data would take without compression.
    pub fn raw_data(&self) -> u64 {
        self.data
            .saturating_add(self.compressed)
            .saturating_sub(self.containers)
    }

    /// Returns the number of blocks available for volumes, which is the capacity that a node reports.
    pub fn usable(&self) -> u64 {
        self.capacity.saturating_sub(self.reserved)
    }

    /// Returns the number of the [`usable`](Self::usable) blocks that are neither free nor releasable.
    pub fn used(&self) -> u64 {
        let available = (self.free + self.releasable).saturating_sub(self.reserved);
        self.usable().saturating_sub(available)
    }
}

/// Whether a store discards its free space, or why it does not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiscardState {
    /// The store's limits turn discards off, as they do for a file.
    #[default]
    Off,
    /// Long runs of free blocks are discarded.
    Active,
    /// A discard has failed with this error. The store sends no more until it is reopened.
    Refused(DiskError),
    /// The disk is slow at discards, and gets none for [`DISCARD_SUSPENSION`](super::limits::DISCARD_SUSPENSION).
    /// Holds the duration of the last one.
    Suspended(Duration),
}

/// Statistics of a store. The fields are counters since opening, except for the gauges described as current values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Number of batches committed.
    pub batches: u64,
    /// Number of requests included in batches.
    pub batch_requests: u64,
    /// Number of data blocks written in batches.
    pub blocks_written: u64,
    /// Number of log pages written, excluding data.
    pub record_pages: u64,
    /// Number of write operations submitted to the device.
    pub device_writes: u64,
    /// Number of slices in which reads and writes were submitted, because a quiet guest was active.
    pub device_slices: u64,
    /// Number of the `blocks_written` that were written before their batch.
    pub blocks_staged: u64,
    /// Number of flushes submitted to the device.
    pub device_flushes: u64,
    /// Number of discards submitted to the device.
    pub device_discards: u64,
    /// Number of free blocks that the device has discarded successfully.
    pub blocks_discarded: u64,
    /// Current state of discarding free space.
    pub discard_state: DiscardState,
    /// Number of read operations submitted to the device.
    pub device_reads: u64,
    /// Number of blocks read from the device, for any purpose.
    pub device_blocks_read: u64,
    /// Number of data and index blocks read from the device, by [`Class`](cairn_proto::frame::Class) of the request.
    /// Compaction counts as scrub, and reads not caused by a request count as client I/O. Reads during recovery are
    /// excluded.
    pub device_blocks_read_for: [u64; 3],
    /// Number of data blocks read from the device for read requests.
    pub blocks_read: u64,
    /// Number of data blocks freed by overwrites, discards and dropped replicas.
    pub blocks_freed: u64,
    /// Number of leaked blocks that recovery has found and freed. Blocks leak when the part of the index that
    /// references them is lost.
    pub blocks_swept: u64,
    /// Number of data blocks moved by compaction.
    pub blocks_moved: u64,
    /// Number of the `blocks_moved` that compaction moved only to create large free extents, rather than to defragment
    /// them.
    pub blocks_moved_for_runs: u64,
    /// Number of the `blocks_moved` that were returned to their homes.
    pub blocks_returned: u64,
    /// Number of raw blocks that were moved into containers.
    pub blocks_compressed: u64,
    /// Number of compressed blocks that were copied into new containers, to free the garbage in their old ones.
    pub blocks_repacked: u64,
    /// Number of containers written.
    pub containers_written: u64,
    /// Number of blocks decoded for read requests.
    pub blocks_decompressed: u64,
    /// Number of blocks that the codec could not shrink by an eighth.
    pub blocks_incompressible: u64,
    /// Number of blocks that failed their check after compression, and so stayed as they were. Any such block indicates
    /// faulty memory or a bug in the codec.
    pub codec_mismatches: u64,
    /// Number of data blocks verified by the scrub.
    pub blocks_scrubbed: u64,
    /// Number of blocks found damaged by reads and by the scrub.
    pub blocks_damaged: u64,
    /// The part of `blocks_damaged` that has no data, because a repair has copied a block that was already lost.
    pub loss_markers_found: u64,
    /// Number of known damaged blocks that have since been rewritten or removed.
    pub blocks_repaired: u64,
    /// Number of requests acknowledged without a write, because they were duplicates or already superseded.
    pub superseded: u64,
    /// Number of requests refused because the device was full.
    pub no_space: u64,
    /// Number of checkpoints completed.
    pub checkpoints: u64,
    /// Number of blocks written by checkpoints.
    pub checkpoint_blocks: u64,
    /// Number of empty batches written when the log was idle, to confirm the preceding batch.
    pub confirmations: u64,
    /// Number of blocks of a backing file that were zeroed ahead of the allocator.
    pub zeroed_ahead: u64,
    /// Number of small writes whose index entries were buffered in their chunk, without accessing their index page.
    pub writes_buffered: u64,
    /// Number of background merges of buffered small writes into their index pages.
    pub merges: u64,
    /// Current number of buffered index entries of small writes that are not yet merged into their index pages. Each
    /// may keep one replaced block allocated, which counts as data until the merge.
    pub changes_buffered: u64,
    /// Current number of device blocks occupied by index pages and leaves.
    pub index_blocks: u64,
    /// Number of index page blocks loaded from the device.
    pub index_loads: u64,
    /// Number of index pages evicted from memory.
    pub index_evictions: u64,
    /// Number of index leaves loaded from the device.
    pub leaf_loads: u64,
    /// Number of index leaves evicted from memory.
    pub leaf_evictions: u64,
    /// Current number of index pages in memory.
    pub index_pages_resident: u64,
    /// Current number of dirty index pages, which the next checkpoint will write.
    pub index_pages_dirty: u64,
    /// Current total number of index leaves.
    pub leaves: u64,
    /// Current number of index leaves in memory.
    pub leaves_resident: u64,
    /// Current number of dirty index leaves, which the next checkpoint will write.
    pub leaves_dirty: u64,
    /// Current memory use of the index in bytes: pages, leaves, and the table of leaves.
    pub index_bytes_resident: u64,
    /// Number of read requests whose index entries were already in memory.
    pub index_hits: u64,
    /// Number of read requests that had to wait for a part of the index to be loaded.
    pub index_misses: u64,
    /// Current number of entries in the list of recent changes (the store's bounded log of its latest writes).
    pub recent_changes: u64,
    /// Current approximate number of free blocks in large contiguous extents (by default, 1 MiB or more).
    pub long_run_blocks: u64,
    /// Number of free-space map pages read since opening finished.
    pub map_loads: u64,
    /// Number of free-space map pages evicted from memory.
    pub map_evictions: u64,
    /// Current memory use of the free-space map in bytes. It reduces the memory available to the index.
    pub map_bytes_resident: u64,
    /// Number of log batches replayed during recovery.
    pub replayed: u64,
    /// Number of records of the last batch that recovery skipped, because their data did not match its checksums.
    pub skipped_at_open: u64,
    /// 1 if recovery found proof that the log has lost a commit at its end, and otherwise 0.
    pub lost_at_open: u64,
    /// Number of damaged superblock copies found during recovery, which used a valid copy instead.
    pub superblocks_damaged: u64,
    /// Number of damaged superblock copies rewritten since opening.
    pub superblocks_repaired: u64,
    /// Number of damaged checkpoints found during recovery, which used the other checkpoint instead.
    pub checkpoints_damaged: u64,
    /// Number of index pages and leaves that recovery found corrupt, or unreadable despite retries.
    pub index_parts_lost: u64,
    /// Number of copies of free-space map blocks found damaged when they were needed. A checkpoint rewrites them.
    pub map_copies_damaged: u64,
}
