//! The recent failures of one network path, and the verdict that follows from them.

use std::time::Duration;

use cairn_api::internal::{PathFailure, PathFault};
use cairn_proto::time::Time;

use super::limits::{FLAPPING_INTERRUPTIONS, STABLE_AFTER};

/// The recent failures of one network path.
///
/// A path that is down counts as failing until it has carried a large message again. A path that keeps going down
/// counts as failing in between too, because each recovery would otherwise restart the leader's wait.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PathHistory {
    /// The latest fault, while the path is down.
    outage: Option<PathFault>,
    /// Number of outages and of periods with heavy loss since the path was last stable.
    interruptions: u32,
    has_packet_loss: bool,
    /// End of the last interruption.
    failed_at: Time,
}

impl PathHistory {
    /// Records that the path is down. Further failures before the next success belong to the same outage.
    pub(crate) fn record_failure(&mut self, now: Time, fault: PathFault) {
        if self.outage.is_none() {
            self.interrupt(now);
        }
        self.outage = Some(fault);
    }

    /// Records that the path works, but has lost many packets.
    pub(crate) fn record_packet_loss(&mut self, now: Time) {
        self.interrupt(now);
        self.has_packet_loss = true;
    }

    pub(crate) fn record_success(&mut self, now: Time) {
        if self.outage.take().is_some() {
            self.failed_at = now;
        }
    }

    /// Records that the peer has restarted, which explains the interruptions so far.
    pub(crate) fn record_restart(&mut self) {
        self.interruptions = 0;
    }

    fn interrupt(&mut self, now: Time) {
        if self.is_stable(now) {
            *self = PathHistory::default();
        }
        self.interruptions = self.interruptions.saturating_add(1);
        self.failed_at = now;
    }

    pub(crate) fn is_down(&self) -> bool {
        self.outage.is_some()
    }

    pub(crate) fn is_stable(&self, now: Time) -> bool {
        !self.is_down() && (self.interruptions == 0 || now.saturating_since(self.failed_at) >= STABLE_AFTER)
    }

    /// Returns the report of this path to `address`, without the identity of the far end. `None` if the path works.
    pub(crate) fn failure(&self, now: Time, address: &str) -> Option<PathFailure> {
        let (fault, working) = match self.outage {
            Some(fault) => (fault, Duration::ZERO),
            None if self.is_stable(now) || self.interruptions < FLAPPING_INTERRUPTIONS => return None,
            None if self.has_packet_loss => (PathFault::PacketLoss, now.saturating_since(self.failed_at)),
            None => (PathFault::Flapping, now.saturating_since(self.failed_at)),
        };
        Some(PathFailure {
            address: address.to_string(),
            fault: fault.into(),
            working_ms: working.as_millis() as u64,
            ..PathFailure::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    fn verdict(history: &PathHistory, seconds: u64) -> Option<(PathFault, u64)> {
        history
            .failure(at(seconds), "a:1")
            .map(|it| (it.fault(), it.working_ms))
    }

    fn with_outages(starts: &[u64]) -> PathHistory {
        let mut history = PathHistory::default();
        for start in starts {
            history.record_failure(at(*start), PathFault::NoResponse);
            history.record_failure(at(*start), PathFault::NoConnection);
            assert_eq!(verdict(&history, *start), Some((PathFault::NoConnection, 0)));
            history.record_success(at(start + 1));
        }
        history
    }

    #[test]
    fn a_path_flaps_from_its_third_outage_until_it_is_stable() {
        assert_eq!(verdict(&with_outages(&[0, 10]), 12), None);
        let history = with_outages(&[0, 10, 20]);
        assert_eq!(verdict(&history, 25), Some((PathFault::Flapping, 4000)));
        assert_eq!(verdict(&history, 21 + STABLE_AFTER.as_secs()), None);
    }

    #[test]
    fn rare_outages_and_peer_restarts_do_not_count_as_flapping() {
        assert_eq!(verdict(&with_outages(&[0, 100, 200]), 202), None);
        let mut history = with_outages(&[0, 10, 20]);
        history.record_restart();
        assert_eq!(verdict(&history, 22), None);
    }

    #[test]
    fn repeated_packet_loss_marks_a_path_faulty_without_an_outage() {
        let mut history = PathHistory::default();
        for seconds in [0, 5, 10] {
            assert_eq!(verdict(&history, seconds), None);
            history.record_packet_loss(at(seconds));
        }
        assert_eq!(verdict(&history, 11), Some((PathFault::PacketLoss, 1000)));
    }
}
