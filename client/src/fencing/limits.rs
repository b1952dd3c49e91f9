//! Timeouts and limits of the gate that decides which guest may use a volume. The number of waiting operations is
//! bounded by each connection's own limits.

use std::time::Duration;

/// Delays before a failed request to the metadata servers about a disk's ownership is resent: after the first failure,
/// and after later ones.
pub const CLAIM_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// Time for which a VM that wants to read a disk owned by another VM waits for the metadata servers to record it as a
/// reader. After that, the export records it in a local marker file instead and serves the read.
pub const READER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of disconnected guests that the export remembers for an attached volume. If a guest that was reading
/// alongside the disk's owner is forgotten, it is refused when it reconnects, because its reads may be stale.
pub const ABSENT_MAX: usize = 64;
/// Maximum number of queued notices per volume that tell the metadata servers that a guest has left. Further notices
/// are dropped, so the servers keep those guests on record.
pub const GOODBYES_MAX: usize = 256;
/// Time for which the target of a live migration waits for the source to report that it has stopped using the disk (the
/// handover, D6). A source VM that was paused first reports this only when it exits.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the target of a live migration asks the metadata servers for the disk again, while the source has
/// not yet reported that it has stopped using it.
pub const HANDOVER_PAUSE: Duration = Duration::from_millis(100);
/// Interval at which a block device that reads alongside another guest checks whether that guest has given up the disk
/// (D8).
pub const FOLLOWER_PAUSE: Duration = Duration::from_secs(1);
/// Interval at which a new guest repeats its claim while the leader finds out whether the disk's guest is alive (D10).
pub const CONTEST_PAUSE: Duration = Duration::from_millis(250);

/// Time within which a remote host must respond to the challenge on a path. The path is closed afterwards (NV5).
pub const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(2);
