//! Detects the health problem `meta-slow`: metadata changes that keep committing slowly. The latency includes the disks
//! of a majority, their network, and the leader's CPU.

use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;
use cairn_proto::time::Time;

use crate::limits::{SLOW_CHANGE_MS, SLOW_CHANGES_KEPT_MS, SLOW_CHANGES_MIN};

/// Statistics of the consecutive slow metadata changes since the last fast one.
#[derive(Default, Debug)]
pub(crate) struct SlowChanges {
    count: u64,
    total_ms: u64,
    /// Completion times of the first and the last slow change.
    span: Option<(Time, Time)>,
}

impl SlowChanges {
    pub(crate) fn record(&mut self, took: Duration, now: Time) {
        let took_ms = took.as_millis() as u64;
        *self = match self.recent(now) {
            _ if took_ms <= SLOW_CHANGE_MS => SlowChanges::default(),
            None => SlowChanges {
                count: 1,
                total_ms: took_ms,
                span: Some((now, now)),
            },
            Some((first, _)) => SlowChanges {
                count: self.count + 1,
                total_ms: self.total_ms + took_ms,
                span: Some((first, now)),
            },
        };
    }

    pub(crate) fn problem(&self, now: Time) -> Option<Problem> {
        let (first, last) = self.recent(now)?;
        let (count_min, span_ms) = SLOW_CHANGES_MIN;
        let message = format!(
            "metadata commits are slow: the last {} took {} ms on average. Check the disks, CPUs and network of the \
             metadata servers",
            self.count,
            self.total_ms / self.count
        );
        let lasts = self.count >= count_min && last.saturating_since(first) >= Duration::from_millis(span_ms);
        lasts.then(|| Problem::new(ProblemCode::MetaSlow, message))
    }

    fn recent(&self, now: Time) -> Option<(Time, Time)> {
        self.span
            .filter(|(_, last)| now.saturating_since(*last) < Duration::from_millis(SLOW_CHANGES_KEPT_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_changes_problem_needs_repeated_delays_and_clears_on_a_fast_change_or_timeout() {
        let mut changes = SlowChanges::default();
        let at = |s| Time::ZERO + Duration::from_secs(s);
        (0..100).for_each(|_| changes.record(Duration::from_secs(2), at(2)));
        assert!(changes.problem(at(20)).is_none());
        changes.record(Duration::from_secs(2), at(20));
        assert!(changes.problem(at(20)).is_some() && changes.problem(at(140)).is_none());
        changes.record(Duration::from_millis(5), at(21));
        assert!(changes.problem(at(21)).is_none());
    }
}
