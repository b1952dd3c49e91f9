//! How long a thread that serves I/O looks for work before it sleeps.
//!
//! Going to sleep and being woken costs a few microseconds and what the CPU's caches held, on each of the four
//! hops of a read. So a thread whose waits have been short goes on looking for a while, and lets others run between two
//! looks; one that waited for long sleeps at once, so that an idle volume costs nothing. The window follows what the
//! last waits would have needed, as the halt polling of KVM does (`Documentation/virt/kvm/halt-polling.rst` of Linux).
//!
//! Where a write takes the device longer than a thread would look, looking gains nothing, and takes the CPU from
//! the threads of the other devices that have it too. Devices without a volatile cache are quicker than that: there it
//! goes on. Nor does a thread look while it has many requests in hand: it is woken for several of them at once then,
//! and others have a use for the CPU.

use std::io;
use std::time::Duration;

use cairn_proto::time::Time;

use crate::clock;

/// Looks for at most so long, unless told otherwise: what a read takes on a quick device, there and back.
pub const BUSY_POLL_DEFAULT: Duration = Duration::from_micros(200);

/// With more requests in hand than this nothing is looked for.
const REQUESTS_MAX: usize = 8;
/// Where a window that was closed begins.
const WINDOW_MIN: Duration = Duration::from_micros(10);
/// When letting others run takes longer than this, somebody else needs the CPU.
const YIELD_MAX: Duration = Duration::from_micros(500);
/// For how long nothing is looked for then: a thread that sleeps is preferred by the scheduler when it is woken, one
/// that gave way is not. Twice as long each time that it happens again soon.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// For how long nothing is looked for after such a write: longer than one takes, so a thread that goes on writing does
/// not look.
const SLOW_WRITE_PAUSE: Duration = Duration::from_millis(1);

/// The window of one thread: how long it looks before it sleeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BusyPoll {
    most: Duration,
    window: Duration,
    pause: Duration,
    paused_until: Time,
    slow_until: Time,
}

impl BusyPoll {
    /// Never looks for longer than `most`; never at all if that is zero.
    pub fn up_to(most: Duration) -> BusyPoll {
        BusyPoll {
            most,
            window: Duration::ZERO,
            pause: Duration::ZERO,
            paused_until: Time::ZERO,
            slow_until: Time::ZERO,
        }
    }

    /// How long to look now, with so many requests that somebody waits for; zero to sleep at once.
    pub fn window(&self, now: Time, requests: usize) -> Duration {
        if requests > REQUESTS_MAX || now < self.paused_until.max(self.slow_until) {
            Duration::ZERO
        } else {
            self.window
        }
    }

    /// Looks for news, from `began` on and for at most as long as the [`window`](BusyPoll::window) says, and lets
    /// others run between two looks. Gives the time at which it has stopped.
    ///
    /// # Errors
    /// Those of a look.
    pub fn look(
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
            if !self.yielded(now, now.saturating_since(before)) {
                break;
            }
        }
        Ok(now)
    }

    /// Between two looks others were let run, which took so long. Gives whether to go on looking.
    fn yielded(&mut self, now: Time, time: Duration) -> bool {
        if time <= YIELD_MAX {
            return true;
        }
        let is_soon = now < self.paused_until + self.pause * 4;
        self.pause = if is_soon { self.pause * 2 } else { PAUSE_MIN }.clamp(PAUSE_MIN, PAUSE_MAX);
        self.paused_until = now + self.pause;
        false
    }

    /// A write was answered that took its device so long.
    pub fn wrote(&mut self, now: Time, time: Duration) {
        if time > self.most {
            self.slow_until = now + SLOW_WRITE_PAUSE;
        }
    }

    /// A wait has ended after so long, awake and asleep together.
    pub fn waited(&mut self, time: Duration) {
        if time > self.most {
            self.window = Duration::ZERO;
        } else if time > self.window {
            self.window = (self.window * 2).clamp(WINDOW_MIN.min(self.most), self.most);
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
    fn short_waits_open_the_window_and_one_long_wait_closes_it() {
        let mut poll = BusyPoll::up_to(us(200));
        let now = Time::ZERO;
        assert_eq!(poll.window(now, 1), us(0), "it sleeps until it knows better");
        let windows: Vec<_> = (0..6)
            .map(|_| {
                poll.waited(us(150));
                poll.window(now, 1)
            })
            .collect();
        assert_eq!(windows, [us(10), us(20), us(40), us(80), us(160), us(160)]);
        poll.waited(us(200));
        assert_eq!(poll.window(now, 1), us(200), "never above the most");
        poll.waited(us(201));
        assert_eq!(poll.window(now, 1), us(0));
    }

    #[test]
    fn who_has_many_requests_in_hand_does_not_look() {
        let mut poll = BusyPoll::up_to(us(200));
        poll.waited(us(5));
        let windows = [0, 8, 9].map(|requests| poll.window(Time::ZERO, requests));
        assert_eq!(windows, [us(10), us(10), us(0)]);
    }

    #[test]
    fn who_is_told_not_to_never_looks() {
        let mut poll = BusyPoll::up_to(Duration::ZERO);
        for wait in [0, 1, 100] {
            poll.waited(us(wait));
            assert_eq!(poll.window(Time::ZERO, 1), us(0));
        }
    }

    #[test]
    fn a_processor_that_others_need_is_left_to_them() {
        let mut poll = BusyPoll::up_to(us(200));
        poll.waited(us(5));
        let now = Time::from_nanos(7);
        assert!(poll.yielded(now, us(80)), "another thread that serves I/O");
        assert_eq!(poll.window(now, 1), us(10));
        assert!(!poll.yielded(now, us(3_000)), "a time slice of one that computes");
        assert_eq!(poll.window(now + us(9_999), 1), us(0));
        assert_eq!(poll.window(now + us(10_000), 1), us(10));
    }

    #[test]
    fn who_writes_to_a_slow_device_does_not_look() {
        let mut poll = BusyPoll::up_to(us(200));
        poll.waited(us(5));
        let now = Time::from_nanos(7);
        assert_eq!(poll.window(now, 1), us(10));
        poll.wrote(now, us(200));
        assert_eq!(poll.window(now, 1), us(10), "a quick device");
        poll.wrote(now, us(201));
        poll.waited(us(15));
        assert_eq!(poll.window(now + us(999), 1), us(0));
        assert_eq!(
            poll.window(now + us(1_000), 1),
            us(20),
            "reads alone are looked for again"
        );
    }

    #[test]
    fn where_others_always_need_the_processor_it_is_tried_once_a_second() {
        let mut poll = BusyPoll::up_to(us(200));
        poll.waited(us(5));
        let mut now = Time::ZERO;
        let mut pause_after = |mut now: Time| {
            assert!(!poll.yielded(now, us(3_000)));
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
