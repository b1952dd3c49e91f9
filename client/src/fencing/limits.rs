//! Timeouts and limits of the gate that decides which guest may use a volume. The number of waiting operations is
//! bounded by each connection's own limits.

use std::time::Duration;

/// Delays before a failed claim for a disk is resent: after the first failure, and after later ones.
pub const CLAIM_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// Time for which a guest that wants to read alongside the disk's owner waits for the metadata servers. After it, a
/// local marker file records the reader instead.
pub const READER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of disconnected guests that an attached volume remembers. A forgotten reader counts as having lost
/// the disk.
pub const ABSENT_MAX: usize = 64;
/// Maximum number of queued notices per volume that a guest has left. Further notices are dropped, so those guests stay
/// on record.
pub const GOODBYES_MAX: usize = 256;
/// Time for which a migrated guest waits for the source's handover (D6). A source that was paused first hands over only
/// when it exits.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between the claims of a migrated guest that waits for the source's handover.
pub const HANDOVER_PAUSE: Duration = Duration::from_millis(100);
/// Interval at which a block device that reads alongside another guest checks whether that guest has given up the disk
/// (D8).
pub const FOLLOWER_PAUSE: Duration = Duration::from_secs(1);
