//! What a volume can be asked, and what it answers: the seam between exports and the data path.

use bytes::Bytes;
use cairn_proto::ids::Version;

/// Pairs an answer with its request. Chosen by the caller, unique among its requests in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OpId(pub u64);

/// One operation on a volume. Offsets and lengths are in bytes, within the volume; anything else is
/// answered with [`VolumeError::Invalid`]. Reads and writes are at most [`OP_BYTES_MAX`]; the others at most the
/// volume.
#[derive(Clone, Debug)]
pub enum VolumeOp {
    /// Read.
    Read {
        /// From where.
        offset: u64,
        /// How much.
        length: u32,
    },
    /// Write. Durable when answered, so a flush has nothing left to do.
    Write {
        /// To where.
        offset: u64,
        /// What. Block-aligned memory at a block-aligned offset goes to the wire without a copy.
        data: Bytes,
    },
    /// Everything answered before is durable when this is answered.
    Flush,
    /// Give the space back; whole blocks within read as zeroes afterwards, partial blocks at the ends are zeroed too.
    Discard {
        /// From where.
        offset: u64,
        /// How much.
        length: u64,
    },
    /// Make it read as zeroes.
    WriteZeroes {
        /// From where.
        offset: u64,
        /// How much.
        length: u64,
        /// Whether space may be given back (else blocks that had data stay recorded as zero).
        may_discard: bool,
    },
    /// Tell data from holes.
    BlockStatus {
        /// From where.
        offset: u64,
        /// How much.
        length: u64,
    },
    /// Tell what was written, zeroed or discarded since a snapshot. Answered like a block status: `data` means changed.
    Changes {
        /// From where.
        offset: u64,
        /// How much.
        length: u64,
        /// The cut of the snapshot. The disk must descend from it.
        above: Version,
    },
}

impl VolumeOp {
    /// Whether it changes the volume.
    pub fn writes(&self) -> bool {
        matches!(
            self,
            VolumeOp::Write { .. } | VolumeOp::Discard { .. } | VolumeOp::WriteZeroes { .. }
        )
    }
}

/// Bytes of one read or write at the most.
pub const OP_BYTES_MAX: u32 = 32 << 20;

/// What an operation gave.
#[derive(Clone, Debug)]
pub enum VolumeReply {
    /// Done: write, flush, discard, write-zeroes.
    Done,
    /// What was read, as pieces that follow each other.
    Read(Vec<Bytes>),
    /// Runs of data and holes that follow each other from the offset on; at least one, at most
    /// [`STATUS_EXTENTS_MAX`], and then possibly less than was asked.
    BlockStatus(Vec<StatusExtent>),
}

/// A run of bytes that are all data or all hole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StatusExtent {
    /// How long.
    pub length: u64,
    /// Whether there is data. A hole reads as zeroes.
    pub data: bool,
}

/// Runs in one block-status answer at the most.
pub const STATUS_EXTENTS_MAX: usize = 1024;

/// Why an operation was not done. Nothing else ever ends one: while a quorum is out of reach it waits.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum VolumeError {
    /// It is outside the volume, or too long.
    #[error("invalid request: {0}")]
    Invalid(&'static str),
    /// The devices of its group are full.
    #[error("the devices that hold this part of the volume are full: add devices")]
    NoSpace,
    /// A newer attachment has taken the volume over; every operation from now on ends like this.
    #[error("another client has taken the volume over: `cairn events` tells which")]
    Fenced,
    /// The disk belongs to another guest, for this reason (`lost-disk`).
    #[error("this guest may not use the disk: {0}; stop it, or start it anew")]
    Lost(String),
    /// The volume was deleted, or the client was refused it.
    #[error("the volume can't be used: {0}")]
    Gone(String),
    /// No copy can read the newest version of a block (rule 37).
    #[error("every replica of the block is damaged")]
    Damaged,
    /// The client is shutting down.
    #[error("the client is shutting down")]
    Shutdown,
}

/// Counts of bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AheadBytes {
    /// Those that were read ahead.
    pub read: u64,
    /// Those that guests got out of them.
    pub used: u64,
}
