//! Makes changes durable, through batches in the log and through checkpoints.
//!
//! Queued requests are committed together. [`plan`] decides which requests a batch includes. [`batch`] allocates its
//! blocks, writes it, and applies it to the index once it is durable. Only then do the requests get their responses.

pub(crate) mod batch;
pub(crate) mod checkpoint;
mod linger;
pub(crate) mod plan;
pub(crate) mod staging;

/// Position of the end of the durable log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogPosition {
    /// Sequence number of the last durable commit.
    pub(crate) seq: u64,
    /// CRC of the log record of commit `seq`.
    pub(crate) crc: u32,
}
