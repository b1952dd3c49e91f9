//! Bounds of a volume's data path.

use std::time::Duration;

use super::api::OP_BYTES_MAX;

/// Bounds of one volume's data path. They can be set tiny for tests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VolumeLimits {
    /// Operations that are worked on at a time; the others wait in order.
    pub ops_max: usize,
    /// Bytes of data of those operations. One operation is always let through.
    pub op_bytes_max: u64,
    /// Pieces of operations that are worked on at a time.
    pub pieces_max: usize,
    /// Pieces of one operation that are worked on at a time.
    pub pieces_of_op_max: usize,
    /// Operations that may wait before a well-behaved export stops to submit; see `has_room`.
    pub waiting_max: usize,
    /// Bounds of read-ahead.
    pub ahead: AheadLimits,
}

/// Bounds of read-ahead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AheadLimits {
    /// Bytes that are read ahead in one request: a power of two, from a block to 1 MiB. Read-ahead starts after the
    /// guest has read this many bytes in order.
    pub window_bytes: u64,
    /// How far the layer reads ahead, in bytes.
    pub bytes_max: u64,
    /// A read elsewhere ends a scan if it has so many bytes. Smaller ones may be another program's.
    pub ending_bytes: u64,
    /// A scan that stands still ends after one to two times this duration.
    pub timeout: Duration,
}

impl VolumeLimits {
    /// What production uses.
    pub const DEFAULT: VolumeLimits = VolumeLimits {
        ops_max: 512,
        op_bytes_max: 64 << 20,
        pieces_max: 1024,
        pieces_of_op_max: 64,
        waiting_max: 64,
        ahead: AheadLimits {
            window_bytes: 256 << 10,
            bytes_max: 1 << 20,
            ending_bytes: 64 << 10,
            timeout: Duration::from_secs(1),
        },
    };
}

impl Default for VolumeLimits {
    fn default() -> VolumeLimits {
        VolumeLimits::DEFAULT
    }
}

/// How long a write waits for space, if its volume says so.
pub const SPACE_WAIT_MAX: Duration = Duration::from_secs(600);
/// How often such writes are tried again.
pub const SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes that are tried each time until one write succeeds. One write may pass it.
pub const SPACE_RETRY_BYTES: u64 = 1 << 20;

/// For a limit, each started so many bytes count as one operation.
pub const BYTES_PER_IO: u64 = 256 << 10;
/// A bucket holds at least what its rate brings in this time. So a late timer costs the guest nothing.
pub const BUCKET_TIME: Duration = Duration::from_millis(100);
/// Throttled volumes wake at multiples of this, so that one timeout serves many of them.
pub const THROTTLE_TICK: Duration = Duration::from_millis(1);

/// Reads ahead of one volume that are under way at a time.
pub const WINDOWS_READING_MAX: usize = 8;
/// After a guest had a deep queue, read-ahead pauses for so many times [`AheadLimits::bytes_max`] of its scan.
pub const AHEAD_PAUSE_FACTOR: u64 = 8;

/// Chunks that one block-status answer covers at the most.
pub const STATUS_CHUNKS_MAX: u64 = 64;

const _: () = assert!(VolumeLimits::DEFAULT.op_bytes_max >= OP_BYTES_MAX as u64);
// A partial piece has two reads under way at a time, and nothing else has more than one operation.
const _: () =
    assert!(2 * VolumeLimits::DEFAULT.pieces_max <= cairn_proto::replication::ReplicationLimits::DEFAULT.queued_max);
