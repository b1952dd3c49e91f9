//! Adaptive busy polling: decides how long an I/O thread polls for work before it sleeps.
//!
//! Sleeping and waking costs a few microseconds and the contents of the CPU caches, on each of the four hops of a read.
//! So a thread whose recent waits were short keeps polling for a while, yielding the CPU between polls. After a long
//! wait it sleeps at once, so that an idle volume costs nothing. The polling window adapts to the recent waits, like
//! halt polling in KVM (`Documentation/virt/kvm/halt-polling.rst` in Linux).
//!
//! If a write takes the device longer than the thread would poll, polling gains nothing and takes CPU from the threads
//! of the other devices that handle the same write. Devices without a volatile cache are faster than that, so polling
//! continues with them. A thread also does not poll while it has many requests in flight: each wakeup then handles
//! several of them, and other threads need the CPU.

use std::io;
use std::time::Duration;

use cairn_proto::time::Time;

use crate::clock;

/// Default maximum time for which a thread busy-polls before it sleeps: the round-trip time of a read on a fast device.
pub const BUSY_POLL_DEFAULT: Duration = Duration::from_micros(200);

/// Polling is disabled while more requests than this are in flight.
const REQUESTS_MAX: usize = 8;
/// Shortest nonzero time for which a thread busy-polls before it sleeps. The adaptive polling window starts at this
/// value when it grows from zero.
const WINDOW_MIN: Duration = Duration::from_micros(10);
/// A yield that takes longer than this indicates that another thread needs the CPU.
const YIELD_MAX: Duration = Duration::from_micros(500);
/// Initial time for which polling is suspended after a slow yield. It doubles if slow yields recur soon. Sleeping is
/// better under contention, because the scheduler favours a woken thread over one that yielded.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time for which busy polling is suspended after a disk write that took longer than the maximum polling window. The
/// pause is longer than such a write takes, so a thread that keeps writing to a slow disk never polls.
const SLOW_WRITE_PAUSE: Duration = Duration::from_millis(1);

/// Busy-polling state of one thread, which decides how long the thread polls before it sleeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BusyPoll {
    max_window: Duration,
    window: Duration,
    pause: Duration,
    paused_until: Time,
    slow_until: Time,
}

impl BusyPoll {
    /// Creates a state that polls for at most `max_window` at a time. Zero disables polling.
    pub fn up_to(most: Duration) -> BusyPoll {
        BusyPoll {
            max_window: most,
            window: Duration::ZERO,
            pause: Duration::ZERO,
            paused_until: Time::ZERO,
            slow_until: Time::ZERO,
        }
    }

    /// Returns how long to poll, given that `requests` requests are in flight. Zero means sleep at once.
    pub fn window(&self, now: Time, requests: usize) -> Duration {
        if requests > REQUESTS_MAX || now < self.paused_until.max(self.slow_until) {
            Duration::ZERO
        } else {
            self.window
        }
    }

    /// Polls `has_news`, yielding the CPU between calls, until it returns true or the [`window`](BusyPoll::window) that
    /// started at `began` ends. Returns the time at which polling stopped.
    ///
    /// # Errors
    /// Any error from `has_news`.
    pub fn poll(
        &mut self,
        began: Time,
        window: Duration,
        mut has_news: impl FnMut() -> io::Result<bool>,
    ) -> io::Result<Time> {
        let mut now = began;
        while now < began + window && !has_news()? {
            let before = now;
            std::thread::yield_now();
            now = clock::now();
            if !self.record_yield(now, now.saturating_since(before)) {
                break;
            }
        }
        Ok(now)
    }

    /// Records that a yield between two polls took `time`. Returns whether to continue polling.
    fn record_yield(&mut self, now: Time, time: Duration) -> bool {
        if time <= YIELD_MAX {
            return true;
        }
        let is_soon = now < self.paused_until + self.pause * 4;
        self.pause = if is_soon { self.pause * 2 } else { PAUSE_MIN }.clamp(PAUSE_MIN, PAUSE_MAX);
        self.paused_until = now + self.pause;
        false
    }

    /// Records that a completed write took `time` on its device. A slow write suspends polling briefly.
    pub fn record_write(&mut self, now: Time, time: Duration) {
        if time > self.max_window {
            self.slow_until = now + SLOW_WRITE_PAUSE;
        }
    }

    /// Adapts the polling window to a wait that lasted `time`, counting both polling and sleeping.
    pub fn record_wait(&mut self, time: Duration) {
        if time > self.max_window {
            self.window = Duration::ZERO;
        } else if time > self.window {
            self.window = (self.window * 2).clamp(WINDOW_MIN.min(self.max_window), self.max_window);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    #[test]
    fn busy_poll_window_grows_with_short_waits_and_resets_after_a_long_wait() {
        let mut poll = BusyPoll::up_to(us(200));
        let now = Time::ZERO;
        assert_eq!(poll.window(now, 1), us(0), "it sleeps until it knows better");
        let windows: Vec<_> = (0..6)
            .map(|_| {
                poll.record_wait(us(150));
                poll.window(now, 1)
            })
            .collect();
        assert_eq!(windows, [us(10), us(20), us(40), us(80), us(160), us(160)]);
        poll.record_wait(us(200));
        assert_eq!(poll.window(now, 1), us(200), "never above the most");
        poll.record_wait(us(201));
        assert_eq!(poll.window(now, 1), us(0));
    }

    #[test]
    fn no_busy_poll_with_many_requests_in_flight() {
        let mut poll = BusyPoll::up_to(us(200));
        poll.record_wait(us(5));
        let windows = [0, 8, 9].map(|requests| poll.window(Time::ZERO, requests));
        assert_eq!(windows, [us(10), us(10), us(0)]);
    }

    #[test]
    fn disabled_busy_poll_never_polls() {
        let mut poll = BusyPoll::up_to(Duration::ZERO);
        for wait in [0, 1, 100] {
            poll.record_wait(us(wait));
            assert_eq!(poll.window(Time::ZERO, 1), us(0));
        }
    }

    #[test]
    fn busy_poll_yields_a_contended_cpu() {
        let mut poll = BusyPoll::up_to(us(200));
        poll.record_wait(us(5));
        let now = Time::from_nanos(7);
        assert!(poll.record_yield(now, us(80)), "another thread that serves I/O");
        assert_eq!(poll.window(now, 1), us(10));
        assert!(!poll.record_yield(now, us(3_000)), "a time slice of one that computes");
        assert_eq!(poll.window(now + us(9_999), 1), us(0));
        assert_eq!(poll.window(now + us(10_000), 1), us(10));
    }

    #[test]
    fn no_busy_poll_for_writes_to_a_slow_device() {
        let mut poll = BusyPoll::up_to(us(200));
        poll.record_wait(us(5));
        let now = Time::from_nanos(7);
        assert_eq!(poll.window(now, 1), us(10));
        poll.record_write(now, us(200));
        assert_eq!(poll.window(now, 1), us(10), "a quick device");
        poll.record_write(now, us(201));
        poll.record_wait(us(15));
        assert_eq!(poll.window(now + us(999), 1), us(0));
        assert_eq!(
            poll.window(now + us(1_000), 1),
            us(20),
            "reads alone are looked for again"
        );
    }

    #[test]
    fn busy_poll_on_a_contended_cpu_is_retried_once_a_second() {
        let mut poll = BusyPoll::up_to(us(200));
        poll.record_wait(us(5));
        let mut now = Time::ZERO;
        let mut pause_after = |mut now: Time| {
            assert!(!poll.record_yield(now, us(3_000)));
            let begun = now;
            while poll.window(now, 1).is_zero() {
                now += us(1_000);
            }
            (now, (now - begun).as_millis())
        };
        let mut pauses = Vec::new();
        for _ in 0..9 {
            let (until, pause) = pause_after(now);
            now = until;
            pauses.push(pause);
        }
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 640, 1000, 1000]);
        assert_eq!(pause_after(now + us(5_000_000)).1, 10, "it was rare");
    }
}
