//! What a store can be asked, and what it answers.

use bytes::Bytes;
pub use cairn_proto::block::{Apply, BlockState, Content, Cursor, Run};
use cairn_proto::checksum::Checksums;
use cairn_proto::disk::{DiskError, DiskOp};
use cairn_proto::ids::{ChunkIndex, CommitSeq, Epoch, Generation, GroupId, GroupIndex, Layer, Version, VolumeId};
use cairn_proto::units::BlockRange;
use cairn_proto::views::StampedTable;

pub use crate::store::background::scrub::{DamagedBlock, DamagedMetadata, MetadataKind};
pub use crate::store::background::window::Why;
pub use crate::store::format::note::{Note, Subject};
pub use crate::store::format::scrub_state::{ScrubCursor, ScrubState};

/// Pairs an answer with its request. Chosen by the caller, unique among the requests in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// What a write puts into its range.
#[derive(Clone, Debug)]
pub enum WriteContent {
    /// Bytes, block-aligned, as long as the range, and the checksum of each block.
    Data {
        /// The bytes.
        bytes: Bytes,
        /// One per block. The caller has verified them.
        checksums: Checksums,
    },
    /// Zeroes, run-length.
    Zero,
    /// Absence, run-length; the version is kept as a tombstone.
    Discard,
}

/// Something to do. All but reads are answered when they are durable.
#[derive(Clone, Debug)]
pub enum StoreRequest {
    /// Make this the highest generation seen of the volume, unless a higher one is held already.
    Seal {
        /// Which volume; it need not have data here.
        volume: VolumeId,
        /// The generation.
        generation: Generation,
    },
    /// Forget the highest generation seen of a deleted volume, its note and its table, if no replica of it is here.
    ForgetSeal {
        /// Which volume.
        volume: VolumeId,
    },
    /// Create the replica of a group, if it is not there yet, and set its role. A write never creates one.
    CreateReplica {
        /// Which group.
        group: GroupId,
        /// What the store keeps of it, opaque here.
        role: u8,
        /// The configuration that says so. What an older one says changes nothing.
        epoch: Epoch,
        /// That configuration, as the group's note. Its incarnation is compared before the epoch.
        config: Note,
    },
    /// Keep a note about the cluster or a sealed volume, unless a newer one is held.
    KeepNote {
        /// What it is about.
        subject: Subject,
        /// The note.
        note: Note,
    },
    /// Forget a group's replica. It is gone when this is durable; its space is given back in the background, and a new
    /// replica of the group is refused until then. Seals stay. Nothing is done if a later configuration has named it
    /// meanwhile.
    DropReplica {
        /// Which group.
        group: GroupId,
        /// The last configuration that may have named it.
        epoch: Epoch,
    },
    /// Keep this table of a volume in place of the last one, whatever their stamps are. The space of views that are gone
    /// is given back in the background. The caller keeps a new table in order with other requests about the volume.
    /// A replica that does not fit the table counts as lost. If the table has a lower revision, it is refused instead.
    Views {
        /// Which volume; it need not have a replica here.
        volume: VolumeId,
        /// The table.
        table: StampedTable,
        /// The version up to which each of these replicas is whole from now on. Groups without a replica are ignored.
        whole: Vec<(GroupIndex, Version)>,
        /// Begin a checkpoint with all that is durable now. The answer does not wait for it.
        wants_checkpoint: bool,
    },
    /// Absent blocks of a chunk get at least this version: tombstones below it need not be kept one by one. Nothing
    /// is done in a volume that has a table.
    RaiseFloor {
        /// Which group; its replica must exist.
        group: GroupId,
        /// Which layer.
        layer: Layer,
        /// Which chunk.
        chunk: ChunkIndex,
        /// The version.
        version: Version,
    },
    /// Write a range under one version.
    Write {
        /// Which group; its replica must exist.
        group: GroupId,
        /// Into which view.
        layer: Layer,
        /// Where; all of one chunk is allowed for zeroes and discards, 256 blocks for data.
        range: BlockRange,
        /// The version of every block of it.
        version: Version,
        /// What.
        content: WriteContent,
        /// It puts back what a refused write has replaced, and may use the reserve for overwrites.
        puts_back: bool,
    },
    /// Write blocks as another replica has them, each with a version of its own.
    Copy {
        /// Which group; its replica must exist.
        group: GroupId,
        /// Into which view.
        layer: Layer,
        /// Where; at most 256 blocks.
        range: BlockRange,
        /// What each block of the range is to become, and the version that it had at its source. `Data` takes the next
        /// block of `bytes`; `Damaged` is a version that nobody can read any more.
        blocks: Vec<BlockState>,
        /// The content of the blocks that are `Data`, in order, block-aligned.
        bytes: Bytes,
        /// When it applies.
        apply: Apply,
    },
    /// Make a range the hole that it is on another replica, run-length.
    CopyHole {
        /// Which group; its replica must exist.
        group: GroupId,
        /// Into which view.
        layer: Layer,
        /// Where; all of one chunk is allowed.
        range: BlockRange,
        /// What each block is to become: `Absent` or `Zero`. The version may be zero: never written.
        block: BlockState,
        /// To which blocks it applies.
        apply: Apply,
    },
    /// Read a range; at most 256 blocks.
    Read {
        /// Which group.
        group: GroupId,
        /// From which view.
        layer: Layer,
        /// Where.
        range: BlockRange,
        /// Inherited blocks are answered as never written (rule V13).
        born_only: bool,
    },
    /// List what the group's replica holds, in order of (chunk, layer, block), from one place to another.
    Collect {
        /// Which group.
        group: GroupId,
        /// From where on.
        from: Cursor,
        /// Up to where, exclusive.
        to: Cursor,
        /// Only versions above this one.
        above: Version,
        /// Runs at the most.
        runs_max: usize,
        /// Each block in the view where it was born, and all damaged ones. Else all that the view `from.layer` shows.
        born_only: bool,
    },
    /// Verify what the device holds, a part of it: superblocks, checkpoints and free-space map first, then the index
    /// page and the data of each block, in order. One at a time.
    Scrub {
        /// Where to begin; [`ScrubCursor::START`], or where the last one says: that may be the start again.
        from: ScrubCursor,
        /// It ends when so many blocks of data were checked; up to 255 more, to the end of an index page.
        blocks_max: u32,
    },
    /// Move data together that is fragmented: of at most one index page (256 blocks), the first one found. One at a
    /// time. Where free space has no long runs, requests make some between two walks over the device.
    Compact {
        /// Where to begin; [`ScrubCursor::START`], or where the last one says: that may be the start again.
        from: ScrubCursor,
    },
    /// One step of making long free runs, while [they are wanted](super::Store::wants_regions_cleared): moves at most
    /// the blocks of one index page. Answered as [`StoreRequest::Compact`], and not beside it.
    ClearRegions,
    /// Move data together that a read has found scattered, if there are long runs for it, from what the read has
    /// returned. Blocks that were written since stay where they are. Answered as [`StoreRequest::Compact`];
    /// `COMPACT_READS_MAX` at a time.
    CompactRead {
        /// Which group.
        group: GroupId,
        /// From which view.
        layer: Layer,
        /// What was read.
        range: BlockRange,
        /// See [`StoreReply::Read`].
        blocks: Vec<BlockState>,
        /// See [`StoreReply::Read`].
        bytes: Vec<Bytes>,
    },
    /// Keep how far the scrub is, so that it is known after a restart.
    SaveScrub {
        /// What [`Store::scrub_state`](super::Store::scrub_state) says from then on.
        state: ScrubState,
    },
}

impl StoreRequest {
    /// The versions that a write or a copy brings.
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

/// The blocks of data that a view has in one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ViewUsage {
    /// Which view.
    pub view: Layer,
    /// Blocks that were born in it. Their sum over all views is all data of the replica.
    pub new: u64,
    /// Those of them that its deletion would free. With several children that is none (rule V4).
    pub exclusive: u64,
}

/// The end of a request.
#[derive(Clone, Debug)]
pub enum StoreReply {
    /// A seal, replica record, write or copy is durable, or what superseded it is.
    Durable {
        /// The commit that made it so.
        commit: CommitSeq,
        /// Microseconds it waited before its batch was written.
        queue_us: u32,
        /// Microseconds the device took to write the batch.
        write_us: u32,
        /// Microseconds the flush took; zero without volatile cache.
        flush_us: u32,
    },
    /// What was read.
    Read {
        /// One per block of the range. A block whose checksum did not match, or that the device can't read, is
        /// `Damaged` here.
        blocks: Vec<BlockState>,
        /// The content of the blocks that are `Data`, in order; every buffer is whole blocks, which stand together on
        /// the device: it has as many as the pieces that the device had to read, or more.
        bytes: Vec<Bytes>,
    },
    /// What was listed.
    Collected {
        /// In order, and without checksums.
        runs: Vec<Run>,
        /// Where to continue; `None` at the end of the group. A request does a bounded amount of work, so there may
        /// be more also after few runs, or none.
        next: Option<Cursor>,
    },
    /// What was moved.
    Compacted {
        /// Index pages looked at.
        windows: u32,
        /// Blocks that stand elsewhere now.
        moved: u32,
        /// Runs of places that the data of the page was in.
        extents_before: u32,
        /// Runs that it is in now, if nothing of it was written meanwhile.
        extents_after: u32,
        /// Whether there is too little free space to move anything.
        is_full: bool,
        /// Blocks that were found damaged, and not moved. A copy of the same version mends them from now on.
        damaged: Vec<DamagedBlock>,
        /// Where to continue; `None` when all was looked at and nothing more is gained.
        next: Option<ScrubCursor>,
    },
    /// What was verified.
    Scrubbed {
        /// Blocks of data that were read and compared.
        checked: u32,
        /// Those that are damaged. A copy of the same version mends them from now on.
        damaged: Vec<DamagedBlock>,
        /// What is damaged of what the store keeps for itself.
        metadata: Vec<DamagedMetadata>,
        /// Where to continue; `None` when all was verified.
        next: Option<ScrubCursor>,
    },
    /// It was not done. Nothing of it will show, now or after a restart, except after [`StoreError::Poisoned`]: what
    /// was being written when the device failed may show or not after it is opened anew, as a whole.
    Failed(StoreError),
}

/// Why a request was not done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreError {
    /// The store is not open (yet): see `Store::state`.
    #[error("the store is not open yet")]
    Opening,
    /// The group has no replica here.
    #[error("the device has no replica of the group")]
    NoReplica,
    /// The volume's table has no such view, or a version of the request belongs to another view.
    #[error("the request does not fit the device's table of views")]
    UnknownView,
    /// The device is full.
    #[error("the device is full: free space on it, or add devices")]
    NoSpace,
    /// The store has stopped acknowledging after a failed write or flush, until it is reopened.
    #[error("the store stopped after a failed write: {0}")]
    Poisoned(DiskError),
    /// What the store needs to know about these blocks can't be read from the device. Others may be readable.
    #[error("the blocks can't be read: {0}")]
    Unreadable(DiskError),
    /// What the store knows about these blocks is damaged at the device: they can be neither read nor written until the
    /// replica is dropped and made anew.
    #[error("the index of these blocks is damaged: rebuild this replica")]
    IndexDamaged,
    /// More requests are queued than the limits allow.
    #[error("too many requests are queued")]
    Busy,
    /// The space of the group's old replica is being given back: a new one can be created after that.
    #[error("the space of the group's old replica is still being given back")]
    Reclaiming,
    /// The request is outside what the store allows (the caller's bug or a peer's).
    #[error("the request is not valid: {0}")]
    Invalid(&'static str),
}

/// What the store wants done.
#[derive(Clone, Debug)]
pub enum StoreAction {
    /// Give this to the device.
    Disk(DiskOp),
    /// Give this to whoever asked.
    Reply(Ticket, StoreReply),
}
