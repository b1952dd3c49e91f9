//! System clocks. The monotonic clock keeps running while the machine is suspended, so that read grants expire during a
//! suspend too.

use std::time::Duration;

use cairn_proto::time::Time;
use rustix::time::{ClockId, clock_gettime};

/// Returns the time since boot (`CLOCK_BOOTTIME`).
pub fn now() -> Time {
    let time = clock_gettime(ClockId::Boottime);
    Time::from_nanos(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

/// Returns the wall-clock time since the Unix epoch, or `None` if the clock was never set.
pub fn unix_time() -> Option<Duration> {
    const YEAR: u64 = 365 * 24 * 3600;
    let time = Duration::try_from(clock_gettime(ClockId::Realtime)).ok()?;
    (time.as_secs() > YEAR).then_some(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_monotonic() {
        let first = now();
        assert!(first > Time::ZERO);
        assert!(now() >= first);
    }
}
