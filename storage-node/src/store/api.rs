//! Requests, responses, errors and actions of the store.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
pub use cairn_proto::block::{ApplyMode, BlockState, Content, Cursor, Run};
use cairn_proto::checksum::Checksums;
use cairn_proto::disk::{DiskError, DiskOp};
use cairn_proto::ids::{ChunkIndex, CommitSeq, Epoch, Generation, GroupId, GroupIndex, Layer, Version, VolumeId};
use cairn_proto::message::{Verifier, WritePurpose};
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;
use cairn_proto::views::StampedTable;

pub use crate::store::background::scrub::{DamagedBlock, DamagedMetadata, MetadataKind};
pub use crate::store::background::window::DamageCause;
pub use crate::store::doubts::{CommitCheck, DoubtChange, DoubtTable};
pub use crate::store::format::note::{Note, NoteSubject};
pub use crate::store::format::scrub_state::{ScrubCursor, ScrubState};

/// Id that matches a response to its request. Chosen by the caller; must be unique among the requests in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// Payload of a write request: data, zeroes or a discard.
#[derive(Clone, Debug)]
pub enum WriteContent {
    /// Data for the entire range, with a checksum for each block.
    Data {
        /// Block-aligned data, exactly as long as the range.
        bytes: Bytes,
        /// One checksum per block, already verified by the caller.
        checksums: Checksums,
    },
    /// Fills the range with zeroes, without storing data blocks.
    Zero,
    /// Deallocates the range. The discard's write sequence number is kept as a tombstone, so that older data can't
    /// reappear.
    Discard,
}

/// A request to the store. Requests that change state get their response only once the change is durable.
#[derive(Clone, Debug)]
pub enum StoreRequest {
    /// Persists the fencing token of a volume's new writer, unless a higher one is already recorded. The token is used
    /// to reject earlier writers.
    Seal {
        /// Volume whose fencing token is recorded. It need not have data on this device.
        volume: VolumeId,
        generation: Generation,
    },
    /// Removes what the store keeps about a deleted volume: its fencing token, its metadata record and its table of
    /// snapshots. Applies only if this device has no replica of the volume.
    RemoveSeal { volume: VolumeId },
    /// Creates the replica of a group if it does not exist, and sets its role. Writes never create a replica
    /// implicitly.
    CreateReplica {
        group: GroupId,
        /// Role of the replica in its group. The store persists the value without interpreting it.
        role: u8,
        /// Epoch of the group configuration that assigns the role. A request with an older epoch has no effect.
        epoch: Epoch,
        /// The encoded group configuration, which the store keeps with the replica as an opaque record. The request
        /// counts as newer than the stored state if this record's counter of metadata recoveries is higher, or if that
        /// is equal and `epoch` is higher.
        config: Note,
    },
    /// Stores a small opaque metadata record about the cluster, or about a volume whose fencing token this device
    /// holds, unless a newer record is already stored.
    PutNote { subject: NoteSubject, note: Note },
    /// Drops a group's replica. The replica disappears once the request is durable. Its space is reclaimed in the
    /// background, and a new replica of the group is refused until that has finished. The volume's fencing token is
    /// kept. Has no effect if a later configuration has meanwhile assigned the replica to this device.
    DropReplica {
        group: GroupId,
        /// Epoch of the last group configuration that may have included this replica.
        epoch: Epoch,
    },
    /// Replaces a volume's view table, which describes its snapshots and its writable head, without checking which of
    /// the two tables is newer. The space of deleted snapshots is reclaimed in the background. The caller must order
    /// this request relative to other requests for the volume.
    ///
    /// If the stored index of a replica does not fit the snapshot history in the new table, its blocks can no longer be
    /// attributed to snapshots, so the replica is marked as lost. If in that case the new table has a lower revision
    /// than the stored one, the request is refused instead.
    SetViews {
        /// Volume that the table belongs to. It need not have a replica on this device.
        volume: VolumeId,
        table: StampedTable,
        /// For each listed group, the write sequence number up to which its replica now has every write. Groups without
        /// a replica on this device are ignored.
        synced_through: Vec<(GroupIndex, Version)>,
        /// Whether to start a checkpoint of everything durable so far. The response does not wait for the checkpoint.
        wants_checkpoint: bool,
    },
    /// Replaces the individual tombstones of older discards in a 64 MiB chunk with one lower bound: every unallocated
    /// block there then has a write sequence number of at least `version`. Has no effect if the volume has a table of
    /// snapshots, because each discard must then keep its own number.
    RaiseFloor {
        /// Target group. Its replica must exist on this device.
        group: GroupId,
        layer: Layer,
        chunk: ChunkIndex,
        /// New lower bound on the write sequence number of the chunk's unallocated blocks.
        version: Version,
    },
    /// Writes a range of blocks, tagging them all with one write sequence number.
    Write {
        /// Target group. Its replica must exist on this device.
        group: GroupId,
        /// Id of the snapshot, or of the volume's current state, to write to.
        layer: Layer,
        /// Blocks to write: up to 256 for data, up to an entire chunk for zeroes and discards.
        range: BlockRange,
        /// Write sequence number stored with every block of the range. Replicas compare these numbers to find the
        /// newest data.
        version: Version,
        content: WriteContent,
        /// Decides how much of the free space the write may use.
        purpose: WritePurpose,
    },
    /// Writes blocks copied from another replica, each with the sequence number of its original write.
    Copy {
        /// Target group. Its replica must exist on this device.
        group: GroupId,
        /// Id of the snapshot, or of the volume's current state, to write to.
        layer: Layer,
        /// Blocks to write, at most 256.
        range: BlockRange,
        /// New state of each block of the range, with its write sequence number on the source replica. Each `Data`
        /// entry consumes the next block of `bytes`. `Damaged` records a write whose data no replica can read any more.
        blocks: Vec<BlockState>,
        /// Content of the `Data` blocks, in order and block-aligned.
        bytes: Bytes,
        /// Condition under which a copied block replaces the existing one.
        apply: ApplyMode,
    },
    /// Copies a hole (a range of absent or zero blocks) from another replica, without transferring data.
    CopyHole {
        /// Target group. Its replica must exist on this device.
        group: GroupId,
        /// Id of the snapshot, or of the volume's current state, to write to.
        layer: Layer,
        /// Blocks to write, up to an entire chunk.
        range: BlockRange,
        /// New state of every block of the range: `Absent` or `Zero`. Its write sequence number may be zero, which
        /// means never written.
        block: BlockState,
        /// Condition under which the hole replaces an existing block.
        apply: ApplyMode,
    },
    /// Reads a range of at most 256 blocks.
    Read {
        group: GroupId,
        /// Id of the snapshot, or of the volume's current state, to read from.
        layer: Layer,
        range: BlockRange,
        /// If `true`, returns only blocks that were written in the requested snapshot or current state itself. Blocks
        /// inherited from older snapshots are reported as never written (rule V13).
        born_only: bool,
        /// With [`Verifier::Reader`], raw blocks may be returned unverified, unless the range has known damage. Blocks
        /// that the device can't read are reported as damaged in either case.
        verifier: Verifier,
    },
    /// Lists the blocks of a group's replica between two cursors, with their write sequence numbers, for example to
    /// compare replicas. Ordered by chunk, then snapshot, then block.
    Collect {
        group: GroupId,
        /// Start of the listing, inclusive.
        from: Cursor,
        /// End of the listing, exclusive.
        to: Cursor,
        /// Only blocks whose write sequence number is higher than this are listed.
        above: Version,
        /// Maximum number of entries in the response. Each entry (a `Run`) describes a range of consecutive blocks.
        runs_max: usize,
        /// If `true`, lists each block once, under the snapshot or current state in which it was written, plus all
        /// damaged blocks. If `false`, lists every block visible in the snapshot or current state `from.layer`,
        /// including those inherited from older snapshots.
        born_only: bool,
    },
    /// Runs one step of the scrub. A pass verifies the superblocks, checkpoints and free-space map first, then each
    /// index page and its data blocks in order. Only one scrub request may be in flight.
    Scrub {
        /// Start position: [`ScrubCursor::START`], or the `next` cursor of the previous response, which may also be
        /// `START`.
        from: ScrubCursor,
        /// Number of data blocks after which the step ends. Up to 255 more are checked to finish the current index
        /// page.
        blocks_max: u32,
    },
    /// Runs one step of compaction: defragments the data of at most one index page (256 blocks), the first fragmented
    /// one found. Only one such request may be in flight. If free space is itself too fragmented to receive the data,
    /// the requests between two scans of the device move other data to create large free extents.
    Compact {
        /// Start position: [`ScrubCursor::START`], or the `next` cursor of the previous response, which may also be
        /// `START`.
        from: ScrubCursor,
    },
    /// Runs one step of defragmenting free space: moves data out of mostly empty regions of the device to create large
    /// free extents, for as long as [the store needs more](super::Store::wants_regions_cleared). Moves at most the
    /// blocks of one index page. Has the same response as [`StoreRequest::Compact`], and cannot run concurrently with
    /// it.
    ClearRegions,
    /// Runs one step of homing, for as long as [the store has such work](super::Store::wants_homing): moves overwritten
    /// blocks of a few index pages back into the holes among their neighbours. Has the same response as
    /// [`StoreRequest::Compact`], without extents and cursor. Only one such request may be in flight.
    ReturnHome,
    /// Runs one step of compression, when [the store has such work](super::Store::compression_demand): compresses the
    /// cold blocks of at most one index page, or rewrites its containers without their garbage. Only one such request
    /// may be in flight.
    Compress,
    /// Defragments data that a read has found scattered, reusing the content returned by that read, provided that large
    /// free extents are available. Blocks overwritten since the read are not moved, and nothing is moved if a block
    /// does not match its checksum. Has the same response as [`StoreRequest::Compact`]. At most `COMPACT_READS_MAX` may
    /// be in flight.
    CompactRead {
        group: GroupId,
        /// Id of the snapshot, or of the volume's current state, that was read.
        layer: Layer,
        /// Range that was read.
        range: BlockRange,
        /// Block states returned by the read; see [`StoreReply::Read`].
        blocks: Vec<BlockState>,
        /// Data returned by the read; see [`StoreReply::Read`].
        bytes: Vec<Bytes>,
    },
    /// Changes the doubts about the device or one of its replicas.
    ChangeDoubts(DoubtChange),
    /// Persists the scrub progress, so that it survives a restart.
    SaveScrub {
        /// Progress to persist. [`Store::scrub_state`](super::Store::scrub_state) returns it afterwards.
        state: ScrubState,
    },
}

impl StoreRequest {
    /// Returns the write sequence numbers of the blocks in a write or copy request. Empty for other requests.
    pub fn versions(&self) -> impl Iterator<Item = Version> {
        let (one, many): (_, &[BlockState]) = match self {
            StoreRequest::Write { version, .. } => (Some(*version), &[]),
            StoreRequest::CopyHole { block, .. } => (Some(block.version), &[]),
            StoreRequest::Copy { blocks, .. } => (None, blocks),
            _ => (None, &[]),
        };
        many.iter().map(|block| block.version).chain(one)
    }
}

/// Number of data blocks that one view (a snapshot or the writable head of a volume) occupies in one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ViewUsage {
    pub view: Layer,
    /// Number of blocks written in this view (snapshot or writable head), as opposed to inherited from older snapshots.
    /// The sum over all views is the replica's total data.
    pub new: u64,
    /// Number of data blocks that deleting this snapshot would free; a subset of the `new` blocks. Zero if it has
    /// several children in the snapshot tree, because deletion then only hides it (rule V4).
    pub exclusive: u64,
}

/// The amount of compressed data in a view, a replica or a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CompressedUsage {
    /// Number of volume blocks that are stored compressed.
    pub blocks: u64,
    /// Number of device blocks that hold them, including garbage.
    pub containers: u64,
}

/// The metadata service's instructions about which volumes to compress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompressionPolicy {
    /// Volumes whose raw blocks stay raw, because they are encrypted or have compression turned off.
    pub excluded: BTreeSet<VolumeId>,
    /// The id of each volume's open `volume compact` request. A new id starts a pass that treats all data as cold.
    pub compact: BTreeMap<VolumeId, u64>,
}

/// Progress of a `volume compact` request on one replica. A restart of the device starts the pass again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactProgress {
    /// Id of the request, from [`CompressionPolicy::compact`].
    pub request: u64,
    /// Number of the replica's volume blocks that the pass has visited. A retry counts its blocks again.
    pub examined_blocks: u64,
    /// Number of those blocks that the pass could not rewrite, for example for lack of space.
    pub left_blocks: u64,
    /// Whether the pass and its retries have ended.
    pub is_done: bool,
}

/// The time and the priority of the next step of compression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompressionDemand {
    /// Time from which [`StoreRequest::Compress`] has work. It may be in the past.
    pub due_at: Time,
    pub urgency: Urgency,
}

/// How much a device depends on the space that compression frees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// The device has ample space.
    Routine,
    /// The device is over 80 % full.
    Tight,
    /// Writes or copies are waiting for the pass.
    Blocking,
}

/// Response to a `StoreRequest`.
#[derive(Clone, Debug)]
pub enum StoreReply {
    /// The requested change, such as a write or a new fencing token, is durable, or a change that superseded it is.
    Durable {
        /// Commit that made the change durable.
        commit: CommitSeq,
        /// Time that the request was queued before its batch was written, in microseconds.
        queue_us: u32,
        /// Time that the device took to write the batch, in microseconds.
        write_us: u32,
        /// Duration of the flush in microseconds. Zero if the device has no volatile cache.
        flush_us: u32,
    },
    /// Response to `StoreRequest::Read`.
    Read {
        /// State of each block of the range. A block is `Damaged` if its checksum did not match or the device could not
        /// read it.
        blocks: Vec<BlockState>,
        /// Content of the `Data` blocks, in order. Each buffer holds complete blocks that are contiguous on the device,
        /// so there are at least as many buffers as device reads.
        bytes: Vec<Bytes>,
    },
    /// Response to `StoreRequest::Collect`.
    Collected {
        /// The listed extents in order, each with its write sequence number and without checksums.
        runs: Vec<Run>,
        /// Cursor for the next request, or `None` at the end of the group. Each request does a bounded amount of work,
        /// so more may follow even if `runs` is short or empty.
        next: Option<Cursor>,
    },
    /// Response to `Compact`, `ClearRegions`, `ReturnHome` and `CompactRead`.
    Compacted {
        /// Number of 256-block ranges examined for fragmentation. Each corresponds to one index page.
        windows: u32,
        /// Number of blocks moved.
        moved: u32,
        /// Number of contiguous device extents that the moved data occupied before the move.
        extents_before: u32,
        /// Number of contiguous device extents that the moved data occupies after the move, assuming no concurrent
        /// overwrite.
        extents_after: u32,
        /// Whether there is too little free space to move anything.
        is_full: bool,
        /// Blocks that were found damaged and therefore not moved. The store has recorded the damage, so it now accepts
        /// a copy of the same write from another replica as a repair.
        damaged: Vec<DamagedBlock>,
        /// Cursor for the next request, or `None` if the scan is complete and further compaction would gain nothing.
        next: Option<ScrubCursor>,
    },
    /// Response to `StoreRequest::Compress`.
    Compressed {
        /// Number of data blocks read, plus one for each index page visited.
        examined: u32,
        /// Number of blocks moved into new containers.
        moved: u32,
        /// Blocks that were found damaged and therefore not moved. The store has recorded the damage.
        damaged: Vec<DamagedBlock>,
    },
    /// Response to `StoreRequest::Scrub`.
    Scrubbed {
        /// Number of data blocks read and verified against their checksums.
        checked: u32,
        /// Data blocks that were found damaged. The store has recorded the damage, so it now accepts a copy of the same
        /// write from another replica as a repair.
        damaged: Vec<DamagedBlock>,
        /// Damage found in the store's own metadata.
        metadata: Vec<DamagedMetadata>,
        /// Cursor for the next request, or `None` if the scrub pass is complete.
        next: Option<ScrubCursor>,
    },
    /// The request failed and has no effect, now or after a restart. The exception is [`StoreError::Poisoned`]: a
    /// change that was in flight when the device failed may be either fully present or fully absent after reopening.
    Failed(StoreError),
}

/// Reason for the failure of a store request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreError {
    /// The store is not open (yet): see `Store::state`.
    #[error("the device is still starting up")]
    Opening,
    /// This device has no replica of the group.
    #[error("the device has no replica of the group")]
    NoReplica,
    /// The request names a snapshot or writable state that this device does not know for the volume, or carries a write
    /// sequence number outside the range that belongs to it.
    #[error("the request refers to a snapshot state of the volume that the device does not have")]
    UnknownView,
    /// The device is full.
    #[error("the device is full: free up space on it, or add devices")]
    NoSpace,
    /// The store has stopped acknowledging after a failed write or flush, until it is reopened.
    #[error("the device was taken offline after a failed write: {0}")]
    Poisoned(DiskError),
    /// The index entries of the requested blocks cannot be read from the device. Other blocks may still be readable.
    #[error("the blocks can't be read: {0}")]
    Unreadable(DiskError),
    /// The on-disk index of the requested blocks is damaged. They can be neither read nor written until the replica is
    /// dropped and recreated.
    #[error("the device's index for these blocks is damaged: rebuild this replica")]
    IndexDamaged,
    /// More requests are queued than the limits allow.
    #[error("too many requests are queued")]
    Busy,
    /// The space of the group's dropped replica is still being reclaimed. A new replica can be created once that has
    /// finished.
    #[error("the space of the group's previous replica on this device is still being reclaimed")]
    Reclaiming,
    /// The request is malformed or exceeds a limit, which indicates a bug in the caller or a peer.
    #[error("invalid request: {0}")]
    Invalid(&'static str),
}

/// An action that the store's owner must carry out.
#[derive(Clone, Debug)]
pub enum StoreAction {
    /// Submit this operation to the device.
    Disk(DiskOp),
    /// Deliver this response to the sender of the request with this ticket.
    Reply(Ticket, StoreReply),
}
