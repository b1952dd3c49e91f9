//! Exponential backoff between retries.

use std::time::Duration;

use cairn_proto::time::Time;

use super::limits::CoreLimits;

/// Exponential backoff: the delay doubles up to a limit, and is reset after a success.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    pause: Duration,
}

impl Backoff {
    /// Records a failure at `now`, and returns the time of the next attempt.
    pub(super) fn next(&mut self, now: Time, limits: &CoreLimits) -> Time {
        self.next_within(now, (limits.retry_min, limits.retry_max))
    }

    /// Returns the time of the next attempt, with the delay clamped between `shortest` and `longest`.
    pub(super) fn next_within(&mut self, now: Time, (shortest, longest): (Duration, Duration)) -> Time {
        self.pause = (self.pause * 2).clamp(shortest, longest);
        now + self.pause
    }

    pub(super) fn reset(&mut self) {
        self.pause = Duration::ZERO;
    }
}
