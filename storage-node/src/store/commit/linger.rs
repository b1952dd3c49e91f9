//! Delays a batch briefly after a slow commit, so that the guests that it has served can join the next one (rule DS7).
//!
//! Otherwise: 1. Two guests write one block at a time. 2. The second arrives during the first one's commit, and its own
//! begins when that ends. 3. The first returns a round trip later, and waits for two commits. So do both, for ever.

use std::time::Duration;

use cairn_proto::time::Time;

use crate::store::limits::{LINGER_BACKOFF_COMMITS, LINGER_MAX, LINGER_PART, SLOW_FLUSH};

#[derive(Debug, Default)]
pub(super) struct Linger {
    until: Option<Time>,
    /// Number of guests' writes that the last commit has acknowledged.
    expected: u32,
    arrived: u32,
    /// Number of slow commits after which the log does not wait, because the last wait was in vain.
    commits_to_skip: u32,
}

impl Linger {
    pub(super) fn until(&self) -> Option<Time> {
        self.until
    }

    /// Records a small commit that has taken `took`, and has acknowledged `guest_writes` writes of guests.
    pub(super) fn record_commit(&mut self, now: Time, took: Duration, guest_writes: u32) {
        if took < SLOW_FLUSH || guest_writes == 0 {
            return;
        }
        if self.commits_to_skip > 0 {
            self.commits_to_skip -= 1;
            return;
        }
        self.until = Some(now + (took / LINGER_PART).min(LINGER_MAX));
        self.expected = guest_writes;
        self.arrived = 0;
    }

    pub(super) fn record_guest_write(&mut self) {
        self.arrived = self.arrived.saturating_add(1);
    }

    /// Whether the next batch must still wait. `has_requests` means that the wait delays a request.
    pub(super) fn holds(&mut self, now: Time, has_requests: bool) -> bool {
        let has_ended = self
            .until
            .take_if(|until| now >= *until || self.arrived >= self.expected);
        if has_ended.is_some() && has_requests && self.arrived == 0 {
            self.commits_to_skip = LINGER_BACKOFF_COMMITS;
        }
        self.until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: Duration = Duration::from_micros(1600);

    #[test]
    fn batch_lingers_for_expected_writes_at_most_an_eighth_of_commit_time() {
        let mut linger = Linger::default();
        linger.record_commit(Time::ZERO, Duration::from_micros(499), 2);
        assert!(!linger.holds(Time::ZERO, true));
        linger.record_commit(Time::ZERO, COMMIT, 2);
        assert_eq!(linger.until(), Some(Time::ZERO + COMMIT / 8));
        linger.record_guest_write();
        assert!(linger.holds(Time::ZERO, true));
        linger.record_guest_write();
        assert!(!linger.holds(Time::ZERO, true));
        linger.record_commit(Time::ZERO, Duration::from_secs(10), 1);
        assert_eq!(linger.until(), Some(Time::ZERO + LINGER_MAX));
    }

    #[test]
    fn group_commit_delay_backs_off_when_no_further_writes_arrive() {
        let mut linger = Linger::default();
        let mut waits = 0;
        for _ in 0..4 * (LINGER_BACKOFF_COMMITS + 1) {
            linger.record_commit(Time::ZERO, COMMIT, 1);
            waits += u32::from(linger.holds(Time::ZERO, true));
            assert!(!linger.holds(Time::ZERO + COMMIT, true));
        }
        assert_eq!(waits, 4);
    }
}
