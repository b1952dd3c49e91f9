//! Measures the turns of the driver thread: the iterations of its event loop. No request and no Raft message is handled
//! until a turn has ended, so a long turn is a pause of the server.
//!
//! The CPU time and the flush time of a turn show its cause. In the remaining time the thread has waited for a CPU, for
//! memory, or for a write into the page cache.

use std::time::Duration;

use cairn_meta::leader::Tick;
use cairn_meta::limits::{DUTIES_YIELD_MS_MAX, REQUESTS_TURN_MS_MAX, SLOW_TURN_LOG_INTERVAL_MS, SLOW_TURN_MS, TURN_MS};
use cairn_proto::time::Time;
use cairn_wire::histogram::DurationHistogram;
use rustix::time::{ClockId, clock_gettime};

/// The wall times of one turn and of its parts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TurnTimes {
    pub(crate) total: Duration,
    /// Time spent on queued requests and Raft messages.
    pub(crate) requests: Duration,
    /// Time spent waiting until the disk has made the log, the vote or the name of a snapshot durable.
    pub(crate) flush: Duration,
}

/// Publishes the times of the turns as metrics, and logs slow turns. Only the driver thread may use it.
pub(crate) struct TurnMeter {
    total_seconds: DurationHistogram,
    cpu_seconds: DurationHistogram,
    flush_seconds: DurationHistogram,
    /// The thread's CPU time at the end of the previous turn.
    cpu_before: Duration,
    /// Wall time of the leader's duties in the current turn.
    duties: Duration,
    /// Time before which the leader's duties do not run again.
    duties_yield_until: Time,
    /// Names of the long duties that the current turn has run.
    long_duties: Vec<&'static str>,
    /// Time that the previous turn has spent on everything but requests.
    own_work: Duration,
    /// End and duration of the turn that was logged last.
    logged: (Time, Duration),
}

impl TurnMeter {
    pub(crate) fn new() -> TurnMeter {
        TurnMeter {
            total_seconds: DurationHistogram::new("cairn_meta_turn_seconds", Vec::new()),
            cpu_seconds: DurationHistogram::new("cairn_meta_turn_cpu_seconds", Vec::new()),
            flush_seconds: DurationHistogram::new("cairn_meta_turn_flush_seconds", Vec::new()),
            cpu_before: Duration::ZERO,
            duties: Duration::ZERO,
            duties_yield_until: Time::ZERO,
            long_duties: Vec::new(),
            own_work: Duration::ZERO,
            logged: (Time::ZERO, Duration::ZERO),
        }
    }

    /// Excludes the CPU time that the calling thread has used so far. Call it before the first turn.
    pub(crate) fn start(&mut self) {
        self.cpu_before = thread_cpu_time();
    }

    /// Returns how long the next turn may handle requests. They get half of the thread's time even on a slow disk, but
    /// one long turn must not make the next one long too (rule PA2).
    pub(crate) fn request_budget(&self) -> Duration {
        let [shortest, longest] = [TURN_MS, REQUESTS_TURN_MS_MAX].map(Duration::from_millis);
        self.own_work.clamp(shortest, longest)
    }

    /// Whether the leader's duties may run. They yield to requests for as long as their last run took (rule PA5).
    pub(crate) fn may_run_duties(&self, now: Time) -> bool {
        now >= self.duties_yield_until
    }

    /// Records the leader's tick of the current turn, which took `duration` and has ended at `now`.
    pub(crate) fn record_duties(&mut self, tick: Tick, duration: Duration, now: Time) {
        self.duties = duration;
        self.duties_yield_until = now + duration.min(Duration::from_millis(DUTIES_YIELD_MS_MAX));
        self.long_duties.extend(tick.ran_gauges.then_some("gauges"));
        self.long_duties.extend(tick.ran_review.then_some("problems"));
        self.long_duties.extend(tick.ran_healing.then_some("healing"));
    }

    /// Records the turn that has ended at `now`.
    pub(crate) fn finish(&mut self, times: TurnTimes, now: Time) {
        let cpu_now = thread_cpu_time();
        let cpu = cpu_now.saturating_sub(std::mem::replace(&mut self.cpu_before, cpu_now));
        self.total_seconds.record(times.total);
        self.cpu_seconds.record(cpu);
        self.flush_seconds.record(times.flush);
        self.own_work = times.total.saturating_sub(times.requests);
        if self.should_log(times.total, now) {
            self.logged = (now, times.total);
            // A busy machine is enough to cause this, so it is not a warning. `meta-slow` reports lasting slowness.
            tracing::info!(
                total_ms = times.total.as_millis() as u64,
                cpu_ms = cpu.as_millis() as u64,
                flush_ms = times.flush.as_millis() as u64,
                requests_ms = times.requests.as_millis() as u64,
                duties_ms = self.duties.as_millis() as u64,
                duties = self.long_duties.join(","),
                "slow turn of the event loop"
            );
        }
        self.duties = Duration::ZERO;
        self.long_duties.clear();
    }

    /// Whether a turn is slow, and either the first such turn for a while or much slower than the last logged one.
    fn should_log(&self, total: Duration, now: Time) -> bool {
        let (logged_at, logged_total) = self.logged;
        let has_paused = now.saturating_since(logged_at) >= Duration::from_millis(SLOW_TURN_LOG_INTERVAL_MS);
        total >= Duration::from_millis(SLOW_TURN_MS) && (has_paused || total > logged_total + logged_total / 4)
    }

    pub(crate) fn publish(&mut self) {
        self.total_seconds.publish();
        self.cpu_seconds.publish();
        self.flush_seconds.publish();
    }
}

fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flushing(total_ms: u64) -> TurnTimes {
        TurnTimes {
            total: Duration::from_millis(total_ms),
            requests: Duration::ZERO,
            flush: Duration::from_millis(total_ms),
        }
    }

    #[test]
    fn request_budget_after_a_long_turn_is_capped() {
        let mut meter = TurnMeter::new();
        for (total_ms, budget_ms) in [(1, TURN_MS), (20, 20), (900, REQUESTS_TURN_MS_MAX)] {
            meter.finish(flushing(total_ms), Time::ZERO);
            assert_eq!(meter.request_budget(), Duration::from_millis(budget_ms));
        }
    }

    #[test]
    fn background_duties_pause_for_as_long_as_they_ran_up_to_a_limit() {
        let at = |ms| Time::ZERO + Duration::from_millis(ms);
        for (ran_ms, yield_ms) in [(300, 300), (60_000, DUTIES_YIELD_MS_MAX)] {
            let mut meter = TurnMeter::new();
            assert!(meter.may_run_duties(at(0)));
            meter.record_duties(Tick::default(), Duration::from_millis(ran_ms), at(ran_ms));
            assert!(!meter.may_run_duties(at(ran_ms + yield_ms - 1)));
            assert!(meter.may_run_duties(at(ran_ms + yield_ms)));
        }
    }

    #[test]
    fn slow_turns_are_logged_at_a_bounded_rate() {
        let mut meter = TurnMeter::new();
        let mut is_logged = |total_ms, at_s| {
            let now = Time::ZERO + Duration::from_secs(at_s);
            meter.finish(flushing(total_ms), now);
            meter.logged.0 == now
        };
        assert!(!is_logged(SLOW_TURN_MS - 1, 1));
        assert!(is_logged(200, 2));
        assert!(!is_logged(210, 3));
        assert!(is_logged(900, 4));
        assert!(!is_logged(200, 5));
        assert!(is_logged(200, 4 + SLOW_TURN_LOG_INTERVAL_MS / 1000));
    }
}
