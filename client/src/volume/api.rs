//! The I/O operations on a volume, with their replies and errors: the interface between exports and the data path.

use bytes::Bytes;
use cairn_proto::ids::Version;

pub use super::hashed::HashedWrite;

/// Matches a reply to its operation. Chosen by the caller, and unique among its operations in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OpId(pub u64);

/// One I/O operation on a volume. Offsets and lengths are in bytes, and must lie within the volume. Reads and writes
/// are at most [`OP_BYTES_MAX`] long; other operations may span the whole volume. Violations fail with
/// [`VolumeError::Invalid`].
#[derive(Clone, Debug)]
pub enum VolumeOp {
    /// Reads a range of bytes.
    Read {
        /// Byte offset in the volume at which to start reading.
        offset: u64,
        /// Number of bytes to read.
        length: u32,
    },
    /// Writes a range of bytes. The write is durable when it is acknowledged, so no flush is needed.
    Write {
        /// Byte offset in the volume at which to start writing.
        offset: u64,
        /// The data to write. Block-aligned memory at a block-aligned offset is sent without copying.
        data: Bytes,
    },
    /// Like `Write`, for whole blocks whose hashes are known already. An encrypted volume ignores the hashes.
    HashedWrite(Box<HashedWrite>),
    /// Writes a range only if it has the expected content, atomically. The reply is `Done` or `Mismatch`.
    CompareAndWrite(Box<Comparison>),
    /// Flushes the volume: when it is acknowledged, all previously acknowledged writes are durable.
    Flush,
    /// Frees the space of a range. The whole range reads as zeroes afterwards, including partial blocks at its ends.
    Discard {
        /// Byte offset of the range to discard.
        offset: u64,
        /// Number of bytes to discard.
        length: u64,
    },
    /// Sets a range to zeroes.
    WriteZeroes {
        /// Byte offset of the range to zero.
        offset: u64,
        /// Number of bytes to zero.
        length: u64,
        /// Whether the range may be discarded. Otherwise blocks that had data stay recorded as zero blocks.
        may_discard: bool,
    },
    /// Queries which parts of a range hold data and which are holes.
    BlockStatus {
        /// Byte offset of the range to query.
        offset: u64,
        /// Number of bytes to query.
        length: u64,
    },
    /// Queries which parts of a range were written, zeroed or discarded since a snapshot. The reply is a `BlockStatus`
    /// in which `data` means changed.
    Changes {
        /// Byte offset of the range to query.
        offset: u64,
        /// Number of bytes to query.
        length: u64,
        /// Position in the volume's sequence of writes at which the base snapshot was taken; blocks written later count
        /// as changed. The disk must descend from that snapshot.
        above: Version,
    },
}

/// The arguments of [`VolumeOp::CompareAndWrite`]. The range must not be empty, and must lie within one 4 KiB block.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// Byte offset of the range in the volume.
    pub offset: u64,
    /// The content that the range must have.
    pub expected: Bytes,
    /// The new content, of the same length.
    pub data: Bytes,
}

impl VolumeOp {
    /// Returns whether the operation modifies the volume.
    pub fn writes(&self) -> bool {
        matches!(
            self,
            VolumeOp::Write { .. }
                | VolumeOp::HashedWrite(_)
                | VolumeOp::CompareAndWrite(_)
                | VolumeOp::Discard { .. }
                | VolumeOp::WriteZeroes { .. }
        )
    }
}

/// Maximum size of one read or write, in bytes.
pub const OP_BYTES_MAX: u32 = 32 << 20;

/// The result of a successful volume operation.
#[derive(Clone, Debug)]
pub enum VolumeReply {
    /// A write, flush, discard or write-zeroes operation has completed.
    Done,
    /// A compare-and-write has found other content than expected, and has written nothing.
    Mismatch,
    /// The data that was read, as consecutive buffers.
    Read(Vec<Bytes>),
    /// Consecutive extents of data and holes, starting at the requested offset. There is at least one. There are at
    /// most [`STATUS_EXTENTS_MAX`], so they may cover less than the requested length.
    BlockStatus(Vec<StatusExtent>),
}

/// A contiguous range that is either all data or all hole.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StatusExtent {
    /// Length of the extent, in bytes.
    pub length: u64,
    /// Whether the extent holds data. A hole reads as zeroes.
    pub data: bool,
}

/// Maximum number of extents in one block status reply.
pub const STATUS_EXTENTS_MAX: usize = 1024;

/// The reason why a volume operation failed. There is no timeout: an operation waits as long as no quorum is reachable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum VolumeError {
    /// The request is invalid, for example outside the volume or too long.
    #[error("invalid request: {0}")]
    Invalid(&'static str),
    /// The devices that store this part of the volume are full. For the client of a command or a background job, they
    /// have only the space left that is kept for guests.
    #[error("the devices that hold this part of the volume are full: add devices")]
    NoSpace,
    /// This client has lost its write access, because an operator has evicted it, or the metadata servers have since
    /// granted the volume again. All further operations fail with this error.
    #[error("this client was evicted, or another has taken over the volume: see `cairn events`")]
    Fenced,
    /// Another VM or tool now owns the disk, for the given reason (`lost-disk`).
    #[error("this guest is fenced from the volume: {0}; stop or restart the guest")]
    Lost(String),
    /// The volume was deleted, or the client was refused access to it.
    #[error("the volume can't be used: {0}")]
    Gone(String),
    /// The latest content of a block is unreadable on every replica (rule 37).
    #[error("the block is unreadable: all of its replicas are damaged")]
    Damaged,
    /// The client is shutting down.
    #[error("the client is shutting down")]
    Shutdown,
}

impl VolumeError {
    /// Describes the error for the user of a job such as an import, which runs out of space before guests do.
    pub fn job_message(&self) -> String {
        match self {
            VolumeError::NoSpace => format!(
                "no space is left for jobs, which stop when a device is {} % full or the tenant has reached its quota: \
                 free up space, or add devices",
                cairn_proto::limits::JOB_FULL_PERCENT
            ),
            other => other.to_string(),
        }
    }
}

/// The terms on which operations that are already queued may exceed their volume's rate limits (rule Q5).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Waiver {
    /// The operations are not counted. Only for jobs that a guest can't start, such as a take-over of the export.
    Free,
    /// The operations are counted, so later ones wait longer, and the overdraft is bounded. For jobs that a guest or
    /// its tenant can start at will, such as a reset of the disk.
    OnCredit,
}

/// Byte counters that show how effective read-ahead is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReadAheadBytes {
    /// Number of bytes that were read ahead.
    pub read: u64,
    /// Number of read-ahead bytes that were returned to guests.
    pub used: u64,
}
