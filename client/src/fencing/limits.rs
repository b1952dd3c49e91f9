//! Bounds of the gate. The limits of each connection bound the operations that wait.

use std::time::Duration;

/// The pause before a claim without an answer is sent again: the first time, and later.
pub const CLAIM_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// How long a reader beside another guest waits for meta, before a mark stands in for meta's note.
pub const READER_TIMEOUT: Duration = Duration::from_millis(500);
/// Guests without a session that an attached volume remembers. A forgotten reader counts as lost.
pub const ABSENT_MAX: usize = 64;
/// Goodbyes of one volume that wait for meta. Meta keeps the names of further ones.
pub const GOODBYES_MAX: usize = 256;
/// How long a moved guest waits for its handover (D6). A source that was paused first hands over only when it ends.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two of its claims.
pub const HANDOVER_PAUSE: Duration = Duration::from_millis(100);
/// How often a follower asks whether the followed guest has said goodbye (D8).
pub const FOLLOWER_PAUSE: Duration = Duration::from_secs(1);
