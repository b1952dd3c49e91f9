//! Paces the store's compression of cold data (rule CP10).
//!
//! Its steps bypass the scheduler's queues. Otherwise writes that wait for compression could fill the store's queue
//! depth, and keep out the very step that they wait for. The store's gate still treats their I/O as background I/O.

use std::time::Duration;

use cairn_proto::time::Time;

use super::background::transfer_time;
use super::homing::FULL_LOAD;
use super::limits::{
    COMPRESSION_BUSY_PART, COMPRESSION_PAUSE_MAX, COMPRESSION_PAUSE_MIN, COMPRESSION_RATE_DEFAULT,
    COMPRESSION_TIGHT_PART,
};
use crate::store::api::{CompressionDemand, Urgency};

/// Decides when the next step of compression may start.
#[derive(Debug, Default)]
pub(super) struct CompressionPacer {
    /// The store's latest demand, or `None` if it has no work queued.
    pub(super) demand: Option<CompressionDemand>,
    /// Start of the step in flight, if any.
    since: Option<Time>,
    /// End of the last step.
    finished_at: Time,
    /// Pause after the last step while space is ample.
    routine_pause: Duration,
    /// Pause after the last step while space is tight.
    tight_pause: Duration,
}

impl CompressionPacer {
    pub(super) fn is_in_flight(&self) -> bool {
        self.since.is_some()
    }

    /// Returns the time at which `begin_step` should next be called.
    pub(super) fn next_wake(&self) -> Option<Time> {
        let demand = self.demand.filter(|_| !self.is_in_flight())?;
        let pause = match demand.urgency {
            Urgency::Routine => self.routine_pause,
            Urgency::Tight => self.tight_pause,
            Urgency::Blocking => Duration::ZERO,
        };
        Some(demand.due_at.max(self.finished_at + pause.max(COMPRESSION_PAUSE_MIN)))
    }

    /// Starts a step if one is due, and returns whether it did.
    pub(super) fn begin_step(&mut self, now: Time) -> bool {
        let is_due = self.next_wake().is_some_and(|at| at <= now);
        if is_due {
            self.since = Some(now);
        }
        is_due
    }

    /// Ends the step in flight, which has examined `blocks` blocks. `rate` is the configured limit in bytes per second,
    /// and `load` is that of clients' requests, as a fraction of [`FULL_LOAD`].
    pub(super) fn finish_step(&mut self, now: Time, blocks: u64, rate: u64, load: u64) {
        let took = now.saturating_since(self.since.take().expect("a step is in flight"));
        // A reader at queue depth 1 is only a small load on flash, but shares the CPUs with the codec.
        let unused = FULL_LOAD.saturating_sub(load * 32);
        let pause_for = |part: u64| {
            let share = unused.max(FULL_LOAD / part) as u32;
            (took * (FULL_LOAD as u32 - share) / share).min(COMPRESSION_PAUSE_MAX)
        };
        // A rate of zero stops only the automatic compression of raw data.
        let rate = if rate == 0 { COMPRESSION_RATE_DEFAULT } else { rate };
        self.finished_at = now;
        self.routine_pause = pause_for(COMPRESSION_BUSY_PART).max(transfer_time(blocks, rate).saturating_sub(took));
        self.tight_pause = pause_for(COMPRESSION_TIGHT_PART);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the pause in milliseconds after a step that took 10 ms for 1 MiB, at a rate of 20 MiB/s.
    fn pause_ms(urgency: Urgency, load: u64) -> u128 {
        let mut pacer = CompressionPacer {
            demand: Some(CompressionDemand {
                due_at: Time::ZERO,
                urgency,
            }),
            ..CompressionPacer::default()
        };
        let start = Time::ZERO + Duration::from_secs(1);
        let end = start + Duration::from_millis(10);
        assert!(pacer.begin_step(start) && !pacer.begin_step(end));
        pacer.finish_step(end, 256, 20 << 20, load);
        pacer.next_wake().unwrap().saturating_since(end).as_millis()
    }

    #[test]
    fn compression_rate_follows_setting_load_and_space_pressure() {
        let pauses = |urgency| [0, FULL_LOAD].map(|load| pause_ms(urgency, load));
        assert_eq!(pauses(Urgency::Routine), [40, 70]);
        assert_eq!(pauses(Urgency::Tight), [0, 30]);
        assert_eq!(pauses(Urgency::Blocking), [0, 0]);
    }
}
