//! Slows down the guessing of passwords, without ever disabling an account.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::limits::{FAILED_SIGN_IN_INTERVAL, THROTTLED_SUBJECTS_MAX};

/// A leaky bucket of failed attempts for each subject, such as a name or an address. A subject may fail `burst` times
/// at once, and then once in each [`FAILED_SIGN_IN_INTERVAL`].
///
/// Times are durations since any fixed instant of a monotonic clock.
#[derive(Debug)]
pub struct Throttle {
    burst: u32,
    /// For each subject, the time at which its bucket is empty again.
    empty_at: BTreeMap<String, Duration>,
}

impl Throttle {
    /// Creates a throttle that allows each subject `burst` failures without a delay.
    pub fn new(burst: u32) -> Throttle {
        Throttle {
            burst,
            empty_at: BTreeMap::new(),
        }
    }

    /// Counts an attempt of `subject` as failed, until it is [refunded](Self::refund). Counting first keeps parallel
    /// attempts within the limit.
    ///
    /// # Errors
    /// The time until the next attempt is allowed. A refused attempt is not counted, so it does not prolong the delay.
    pub fn charge(&mut self, subject: &str, now: Duration) -> Result<(), Duration> {
        let empty_at = self.empty_at.get(subject).map_or(now, |at| now.max(*at)) + FAILED_SIGN_IN_INTERVAL;
        let delay = empty_at.saturating_sub(now + FAILED_SIGN_IN_INTERVAL * self.burst);
        if !delay.is_zero() {
            return Err(delay);
        }
        if self.empty_at.len() >= THROTTLED_SUBJECTS_MAX && !self.empty_at.contains_key(subject) {
            // Forget the emptiest bucket, so that a flood of new subjects does not release a throttled one.
            let emptiest = self.empty_at.iter().min_by_key(|(_, at)| **at);
            if let Some(emptiest) = emptiest.map(|(subject, _)| subject.clone()) {
                self.empty_at.remove(&emptiest);
            }
        }
        self.empty_at.insert(subject.to_string(), empty_at);
        Ok(())
    }

    /// Takes back one attempt of `subject` that did not fail. Earlier failures still count: otherwise the owner of one
    /// account could sign in between guesses at another.
    pub fn refund(&mut self, subject: &str) {
        if let Some(at) = self.empty_at.get_mut(subject) {
            *at = at.saturating_sub(FAILED_SIGN_IN_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::from_secs(1000);

    #[test]
    fn throttle_allows_a_burst_then_one_attempt_per_interval() {
        let mut throttle = Throttle::new(2);
        assert_eq!(throttle.charge("a", START), Ok(()));
        for _ in 0..10 {
            assert_eq!(throttle.charge("a", START), Ok(()));
            throttle.refund("a");
        }
        assert_eq!(throttle.charge("a", START), Ok(()));
        for _ in 0..10 {
            assert_eq!(throttle.charge("a", START), Err(FAILED_SIGN_IN_INTERVAL));
        }
        assert_eq!(throttle.charge("b", START), Ok(()));
        let later = START + FAILED_SIGN_IN_INTERVAL;
        assert_eq!(throttle.charge("a", later), Ok(()));
        assert_eq!(throttle.charge("a", later), Err(FAILED_SIGN_IN_INTERVAL));
    }

    #[test]
    fn throttle_table_is_bounded_and_overflow_does_not_reset_a_throttled_subject() {
        let mut throttle = Throttle::new(2);
        for _ in 0..2 {
            assert_eq!(throttle.charge("a", START), Ok(()));
        }
        for number in 0..THROTTLED_SUBJECTS_MAX + 10 {
            assert_eq!(throttle.charge(&number.to_string(), START), Ok(()));
        }
        assert_eq!(throttle.empty_at.len(), THROTTLED_SUBJECTS_MAX);
        assert!(throttle.charge("a", START).is_err());
    }
}
