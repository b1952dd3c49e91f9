//! Limits of the mirror protocol. Those of messages are part of the protocol between two clusters.

use std::time::Duration;

use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::planted::Planted;

/// Maximum number of blocks in one read request.
pub(crate) const BATCH_BLOCKS_MAX: u64 = 256;
/// Maximum size in bytes of an encoded request: a release with the reasons of all skipped volumes.
pub const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Maximum size in bytes of an encoded response: a batch that does not compress, with its overhead.
pub const RESPONSE_BYTES_MAX: usize = BATCH_BLOCKS_MAX as usize * BLOCK_BYTES + (64 << 10);
/// Maximum number of runs in each set of blocks of a list.
pub(crate) const LIST_RUNS_MAX: usize = 16_384;
/// Maximum number of queries to the local cluster for one list, so that a round advances its cursor regularly.
pub(crate) const LIST_QUERIES_MAX: usize = 16;
/// Number of read requests that a round has in flight.
pub const BATCHES_AT_ONCE: usize = 6;
/// Number of local reads, writes or discards that one batch has in flight.
pub(crate) const OPERATIONS_AT_ONCE: usize = 8;
/// Number of reads after which a responder checks again that the peer may read the point.
pub(crate) const READS_PER_CHECK: u32 = 64;

/// Sizes and intervals of the protocol. The model lowers them, so that tiny volumes need many requests.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// Number of blocks in one read request: 1 to 256. A changed run of this length is also searched for holes.
    pub batch_blocks: u64,
    /// Number of runs in one list: 1 to 16,384.
    pub list_runs: usize,
    /// Time after which a round saves its cursor.
    pub cursor_interval: Duration,
    /// The planted bug to enable.
    pub planted: Planted,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            batch_blocks: BATCH_BLOCKS_MAX,
            list_runs: LIST_RUNS_MAX,
            cursor_interval: Duration::from_secs(10),
            planted: Planted::Nothing,
        }
    }
}
