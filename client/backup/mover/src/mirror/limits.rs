//! Limits and timeouts of the connections between two clusters.

use std::time::Duration;

use cairn_api::limits::{PROBES_PER_PEER_MAX, ROUNDS_PER_PEER_MAX};
use cairn_mirror::limits::BATCHES_AT_ONCE;

/// Interval at which the pairing files are read, and at which a failed `bind` is retried.
pub(super) const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for resolving one address of a peer, connecting to it, and authenticating.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a server shows that it is still working on a request.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a single byte after which a connection counts as broken. A slow link is never a failure.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a client reuses an idle connection. The server closes it after `SILENCE_TIMEOUT`.
pub(super) const IDLE_REUSE: Duration = Duration::from_secs(15);
/// Deadline of one step at the leader, which may have to wait until a dead replica is ejected.
pub(super) const STEP_DEADLINE: Duration = Duration::from_secs(60);
/// Timeout for a whole probe.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of bytes that are written and flushed within one `SILENCE_TIMEOUT`.
pub(super) const WRITE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of connections from one peer: enough for three busy movers. Each has a thread and about 3 MiB.
pub(super) const CONNECTIONS_PER_PEER_MAX: usize = 3 * (ROUNDS_PER_PEER_MAX * BATCHES_AT_ONCE + PROBES_PER_PEER_MAX);
/// Maximum rate of the metadata queries that one peer causes through one mover.
pub(super) const QUERIES_PER_SECOND_MAX: u64 = 200;
/// Number of queries that a change of the metadata, or opening a disk, counts as.
pub(super) const QUERIES_PER_CHANGE: u64 = 4;
