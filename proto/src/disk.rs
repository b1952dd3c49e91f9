//! Interface between the storage logic and a disk: the operations it submits and their completions.
//!
//! A [`DiskOp`] maps one to one to an operation of the node's I/O engine, or in the simulator to an entry in a
//! time-ordered heap. The driver owns an operation's buffers from submission until completion.
//!
//! Operations may complete in any order. A write is durable only after the completion of a flush that was *submitted
//! after the write had completed*. Exceptions: a write with `durable` set, and any write to a disk without a volatile
//! cache, is durable as soon as it completes.

use std::fmt;

use bytes::Bytes;

/// A block address on a disk, counted in 4 KiB blocks from its start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct DeviceBlock(pub u64);

impl fmt::Display for DeviceBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{}", self.0)
    }
}

/// Id that matches a disk completion to its operation. Chosen by the storage logic; unique among its in-flight
/// operations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DiskToken(pub u64);

/// An I/O operation to submit to a disk.
#[derive(Clone, Debug)]
pub enum DiskOp {
    /// Read `blocks` blocks.
    Read {
        /// Id that is returned in the completion.
        token: DiskToken,
        /// Address of the first block to read.
        at: DeviceBlock,
        /// Number of blocks to read; at least one.
        blocks: u32,
    },
    /// Write `buffers` contiguously starting at `at`, as one vectored operation.
    Write {
        /// Id that is returned in the completion.
        token: DiskToken,
        /// Address of the first block to write.
        at: DeviceBlock,
        /// Data to write: 1 to [`WRITE_BUFFERS_MAX`] buffers, each block-aligned and a whole number of blocks long.
        buffers: Vec<Bytes>,
        /// If set, this write is durable when it completes. Other writes are not affected.
        durable: bool,
    },
    /// Make every write that has completed durable.
    Flush {
        /// Id that is returned in the completion.
        token: DiskToken,
    },
    /// Declare the content of `blocks` blocks unneeded. The disk may destroy it at any time until the completion, also
    /// if the operation fails, and with it any write to these blocks meanwhile. Makes nothing durable.
    Discard {
        /// Id that is returned in the completion.
        token: DiskToken,
        /// Address of the first block to discard.
        at: DeviceBlock,
        /// Number of blocks to discard; at least one.
        blocks: u32,
    },
}

impl DiskOp {
    /// Returns the id that the operation's completion carries.
    pub fn token(&self) -> DiskToken {
        match self {
            DiskOp::Read { token, .. }
            | DiskOp::Write { token, .. }
            | DiskOp::Flush { token }
            | DiskOp::Discard { token, .. } => *token,
        }
    }
}

/// Maximum number of buffers in one write (the kernel's `IOV_MAX` is 1024).
pub const WRITE_BUFFERS_MAX: usize = 512;

/// Completion of a [`DiskOp`].
#[derive(Clone, Debug)]
pub struct DiskCompletion {
    /// Token of the completed operation.
    pub token: DiskToken,
    /// On success, the data of a read (block-aligned, of the requested length); empty for other operations.
    pub result: Result<Bytes, DiskError>,
}

/// I/O error from a disk. After a failed write or flush, the on-disk state of the affected data is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("device error: {}", std::io::Error::from_raw_os_error(*.errno))]
pub struct DiskError {
    /// The operating system's error number, or `EIO` if there is no specific one.
    pub errno: i32,
}

/// Properties of a disk that the storage logic depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskGeometry {
    /// Capacity in whole blocks.
    pub blocks: u64,
    /// Whether completed writes are lost when power fails before a flush.
    pub volatile_cache: bool,
}
