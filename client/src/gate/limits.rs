//! Bounds of the gate. The limits of each connection bound the operations that wait.

use std::time::Duration;

/// The pause before a claim without an answer is sent again: the first time, and later.
pub const CLAIM_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// How long a reader beside another guest waits for meta, before a mark stands in for meta's note.
pub const READER_PATIENCE: Duration = Duration::from_millis(500);
/// Guests without a session that an attached volume remembers. A forgotten reader counts as lost.
pub const ABSENT_MAX: usize = 64;
/// Goodbyes of one volume that wait for meta. Meta keeps the names of further ones.
pub const GOODBYES_MAX: usize = 256;
