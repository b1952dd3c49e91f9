//! A rate limit without bursts.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::stores::lock;

pub(super) struct Pacer {
    /// 0 means no limit.
    units_per_second: u64,
    /// The time at which all units that were consumed so far are within the limit.
    next_at: Mutex<Instant>,
}

impl Pacer {
    pub(super) fn new(units_per_second: u64) -> Pacer {
        Pacer {
            units_per_second,
            next_at: Mutex::new(Instant::now()),
        }
    }

    /// Counts `units`, and waits until the earlier ones are within the limit.
    pub(super) async fn consume(&self, units: u64) {
        if self.units_per_second != 0 {
            sleep_until(self.reserve(units, Instant::now())).await;
        }
    }

    fn reserve(&self, units: u64, now: Instant) -> Instant {
        let mut next_at = lock(&self.next_at);
        let start = now.max(*next_at);
        *next_at = start + Duration::from_secs_f64(units as f64 / self.units_per_second as f64);
        start
    }
}
