//! Waits for a condition, with a timeout.
//!
//! Many conditions start a process. Polled at a fixed short interval, such a wait would take most of a CPU from the
//! cluster that it waits for. So the pause after each poll is proportional to the CPU time of that poll.

use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use rustix::time::{ClockId, clock_gettime};

/// The pause after a poll, as a multiple of the poll's CPU time. A wait then uses about 5 % of a CPU.
const PAUSE_PER_CPU_TIME: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Keeps a wait responsive after an unusually expensive poll.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Calls `condition` until it returns a value, or returns `None` once `bound` has passed. Calls it at least once.
pub fn wait_for<T>(bound: Duration, condition: impl FnMut() -> Option<T>) -> Option<T> {
    poll(bound, PAUSE_MAX, condition)
}

/// Returns whether `condition` has become true within `bound`.
pub fn wait_until(bound: Duration, mut condition: impl FnMut() -> bool) -> bool {
    wait_for(bound, || condition().then_some(())).is_some()
}

/// Like [`wait_for`], but pauses only 10 ms, whatever a poll costs. Use it to time an event, to catch a brief state, or
/// if `condition` itself does the work that ends the wait.
pub fn busy_wait_for<T>(bound: Duration, condition: impl FnMut() -> Option<T>) -> Option<T> {
    poll(bound, PAUSE_MIN, condition)
}

/// Like [`wait_until`], at the pace of [`busy_wait_for`].
pub fn busy_wait_until(bound: Duration, mut condition: impl FnMut() -> bool) -> bool {
    busy_wait_for(bound, || condition().then_some(())).is_some()
}

fn poll<T>(bound: Duration, pause_max: Duration, mut condition: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + bound;
    loop {
        let (started, cpu_before) = (Instant::now(), cpu_time());
        if let Some(value) = condition() {
            return Some(value);
        }
        let remaining = deadline.checked_duration_since(Instant::now())?;
        // The CPU time includes children that other threads have just reaped, so the poll's duration caps it.
        let cost = cpu_time().saturating_sub(cpu_before).min(started.elapsed());
        std::thread::sleep((cost * PAUSE_PER_CPU_TIME).clamp(PAUSE_MIN, pause_max).min(remaining));
    }
}

/// Returns the CPU time of the calling thread, plus that of all children that this process has reaped.
fn cpu_time() -> Duration {
    let children = getrusage(UsageWho::RUSAGE_CHILDREN).expect("a process may read its own resource usage");
    let children_us = (children.user_time() + children.system_time()).num_microseconds();
    thread_cpu_time() + Duration::from_micros(children_us as u64)
}

fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_returns_when_the_condition_holds_or_the_timeout_expires() {
        let mut calls = 0;
        let third = wait_for(Duration::from_secs(10), || {
            calls += 1;
            (calls == 3).then_some(calls)
        });
        assert_eq!(third, Some(3));
        assert!(!wait_until(Duration::ZERO, || false));
    }

    #[test]
    fn wait_polls_an_expensive_condition_rarely() {
        let mut polls = 0;
        wait_until(Duration::from_secs(1), || {
            polls += 1;
            let end = thread_cpu_time() + Duration::from_millis(20);
            while thread_cpu_time() < end {}
            false
        });
        // A poll and its pause take at least 420 ms. The last poll is at the deadline.
        assert!(polls <= 4, "{polls} polls");
    }
}
