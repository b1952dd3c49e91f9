//! Limits and timeouts of a volume's data path.

use std::time::Duration;

use super::api::OP_BYTES_MAX;

/// Concurrency and read-ahead limits of one volume's data path. Tests can set them very low.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VolumeLimits {
    /// Maximum number of operations in progress. Further operations wait in order.
    pub ops_max: usize,
    /// Maximum total payload bytes of the operations in progress. A single operation is always admitted.
    pub op_bytes_max: u64,
    /// Maximum number of pieces (per-chunk parts of operations) in progress.
    pub pieces_max: usize,
    /// Maximum number of pieces (per-chunk parts) of a single operation in progress.
    pub pieces_of_op_max: usize,
    /// Number of queued operations at which `has_room` becomes false, so that the export stops submitting.
    pub waiting_max: usize,
    /// Settings for read-ahead.
    pub ahead: ReadAheadLimits,
}

/// Settings for reading ahead of a guest that reads sequentially.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadAheadLimits {
    /// Size of one read-ahead request in bytes: a power of two, from one block to 1 MiB. Read-ahead starts after the
    /// guest has read this many bytes sequentially.
    pub window_bytes: u64,
    /// Maximum read-ahead distance, in bytes.
    pub bytes_max: u64,
    /// Minimum size of a non-sequential read that ends a sequential scan. Smaller reads are ignored, because they may
    /// come from another program.
    pub ending_bytes: u64,
    /// Idle timeout of a sequential scan. The scan ends after one to two times this duration without progress.
    pub timeout: Duration,
}

impl VolumeLimits {
    /// The limits used in production.
    pub const DEFAULT: VolumeLimits = VolumeLimits {
        ops_max: 512,
        op_bytes_max: 64 << 20,
        pieces_max: 1024,
        pieces_of_op_max: 64,
        waiting_max: 64,
        ahead: ReadAheadLimits {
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

/// Maximum time for which a write waits for free space, on a volume with `on_full = wait`.
pub const SPACE_WAIT_MAX: Duration = Duration::from_secs(600);
/// Interval at which writes that wait for free space are retried.
pub const SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Number of bytes of waiting writes retried per interval, until one succeeds. The last write may exceed this limit.
pub const SPACE_RETRY_BYTES: u64 = 1 << 20;

/// Size of one operation for the IOPS limit. A larger request counts once for each started multiple of this size.
pub const BYTES_PER_IO: u64 = 256 << 10;
/// Minimum capacity of a token bucket, as a duration at its rate. Ensures that a late timer costs the guest no
/// throughput.
pub const BUCKET_TIME: Duration = Duration::from_millis(100);
/// Granularity of the wake-up times of rate-limited volumes, so that one timeout serves many of them.
pub const THROTTLE_TICK: Duration = Duration::from_millis(1);

/// Maximum number of read-ahead requests in flight per volume.
pub const WINDOWS_READING_MAX: usize = 8;
/// Length of the read-ahead pause after a guest had a deep queue, in multiples of [`ReadAheadLimits::bytes_max`] read
/// sequentially.
pub const AHEAD_PAUSE_FACTOR: u64 = 8;

/// Maximum number of chunks that one block status reply covers.
pub const STATUS_CHUNKS_MAX: u64 = 64;

const _: () = assert!(VolumeLimits::DEFAULT.op_bytes_max >= OP_BYTES_MAX as u64);
// A piece with partial blocks has up to two reads in flight; any other piece has one operation.
const _: () =
    assert!(2 * VolumeLimits::DEFAULT.pieces_max <= cairn_proto::replication::ReplicationLimits::DEFAULT.queued_max);
