//! Estimates how long a small read would take on a member, and decides when that estimate needs a new measurement
//! (rules RD1 and RD2).

use std::time::Duration;

use crate::replication::hedging::{HedgeBudget, ResponseTimes};
use crate::replication::limits::{
    LONG_READ_BLOCKS_MIN, READ_OUTLIER_FACTOR, READ_PARALLELISM_MAX, TRIAL_INTERVAL, TRIAL_READS_MIN,
};
use crate::time::Time;

/// Weight of a new sample in the moving averages.
const SAMPLE_WEIGHT: f64 = 1.0 / 8.0;
/// Factor by which each read on an idle member lowers the service time. Only reads under load measure that time, so a
/// value that is too high would otherwise keep the load away for ever.
const SERVICE_DECAY: f64 = 15.0 / 16.0;

/// The size and circumstances of a read in flight, from which its response updates the member's [`ReadLoad`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReadTicket {
    blocks: u32,
    /// Number of blocks of the member's other reads that were in flight when this one was sent.
    blocks_ahead: u32,
}

impl ReadTicket {
    pub(crate) fn is_long(&self) -> bool {
        is_long(self.blocks)
    }
}

/// Returns true if a read of `blocks` blocks is placed by its offset rather than by the members' load.
pub(crate) fn is_long(blocks: u32) -> bool {
    blocks >= LONG_READ_BLOCKS_MIN
}

/// The time of a member's last read of one size class, and the number of such reads that have gone elsewhere since.
#[derive(Clone, Copy, Debug, Default)]
struct LastRead {
    sent_at: Time,
    passed_over: u32,
}

/// The reads that a member has in flight for this attachment, and a linear model of its response time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadLoad {
    blocks_in_flight: u32,
    /// Response time of a small read on the idle member, in nanoseconds. Zero until it is measured.
    latency_ns: f64,
    /// Additional response time for each block in flight, in nanoseconds.
    service_ns: f64,
    /// Index 0 for small reads, 1 for long ones: a member that serves only one class is not measured for the other.
    last: [LastRead; 2],
    has_trial_in_flight: bool,
    /// Unlike the other estimates, this one does not rise while a response is missing.
    pub(crate) response_times: ResponseTimes,
    /// Time of the first request after a time without any in flight.
    busy_since: Time,
}

impl ReadLoad {
    /// Returns the expected response time of another small read, in nanoseconds. A member that was never measured
    /// ranks first for one read, and last until that read ends.
    pub(crate) fn expected_wait_ns(&self) -> u64 {
        match self.blocks_in_flight {
            blocks @ 1.. if self.latency_ns == 0.0 => u64::MAX / 2 + u64::from(blocks),
            blocks => self.wait_ns(blocks) as u64,
        }
    }

    pub(crate) fn blocks_in_flight(&self) -> u32 {
        self.blocks_in_flight
    }

    /// Returns the time at which the member was last sent a read of any size.
    pub(crate) fn last_sent_at(&self) -> Time {
        self.last[0].sent_at.max(self.last[1].sent_at)
    }

    /// Returns true if the member has no read in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.blocks_in_flight == 0 && !self.has_trial_in_flight
    }

    /// Returns the time since which the member has responded to no read, if it has some in flight.
    pub(crate) fn silent_since(&self) -> Option<Time> {
        (self.blocks_in_flight > 0).then(|| self.busy_since.max(self.response_times.responded_at()))
    }

    fn wait_ns(&self, blocks_ahead: u32) -> f64 {
        let service_ns = self.service_ns.max(self.latency_ns / f64::from(READ_PARALLELISM_MAX));
        self.latency_ns + service_ns * f64::from(blocks_ahead)
    }

    /// Records that a read of `blocks` blocks is sent. The ticket must be passed to `end` exactly once.
    pub(crate) fn begin(&mut self, now: Time, blocks: u32) -> ReadTicket {
        let blocks_ahead = self.blocks_in_flight;
        if blocks_ahead == 0 {
            self.busy_since = now;
        }
        self.blocks_in_flight += blocks;
        self.last[usize::from(is_long(blocks))] = LastRead {
            sent_at: now,
            passed_over: 0,
        };
        ReadTicket { blocks, blocks_ahead }
    }

    /// Records that a read has ended. `took` is its response time, or `None` if it has failed.
    pub(crate) fn end(&mut self, ticket: ReadTicket, took: Option<Duration>) {
        self.blocks_in_flight -= ticket.blocks;
        if let Some(took) = took.filter(|_| !ticket.is_long()) {
            self.sample(ticket.blocks_ahead, nanos(took));
        }
    }

    fn sample(&mut self, blocks_ahead: u32, took_ns: f64) {
        if self.latency_ns == 0.0 {
            self.latency_ns = took_ns;
            return;
        }
        let ahead = f64::from(blocks_ahead);
        let took_ns = took_ns.min(self.wait_ns(blocks_ahead) * f64::from(READ_OUTLIER_FACTOR));
        let correction_ns = (took_ns - self.latency_ns - self.service_ns * ahead) * SAMPLE_WEIGHT;
        if blocks_ahead == 0 {
            self.latency_ns += correction_ns;
            self.service_ns *= SERVICE_DECAY;
            return;
        }
        // A response that is faster than even a service time of zero explains lowers the latency.
        let queueing_ns = self.service_ns * ahead + correction_ns;
        self.service_ns = queueing_ns.max(0.0) / ahead;
        self.latency_ns += queueing_ns.min(0.0);
    }

    /// Raises the latency to at least `span`, the time for which a request has gone without a response.
    pub(crate) fn record_no_response(&mut self, span: Duration) {
        self.latency_ns = self.latency_ns.max(nanos(span));
    }

    /// Records that a read of `blocks` blocks goes to another member. If this member is due for a trial read and
    /// `budget` allows it, begins one and returns its ticket, which must be passed to `end_trial` exactly once.
    pub(crate) fn pass_over(&mut self, now: Time, blocks: u32, budget: &mut HedgeBudget) -> Option<ReadTicket> {
        let last = &mut self.last[usize::from(is_long(blocks))];
        last.passed_over = last.passed_over.saturating_add(1);
        let is_due = last.passed_over >= TRIAL_READS_MIN && now.saturating_since(last.sent_at) >= TRIAL_INTERVAL;
        if !is_due || self.has_trial_in_flight || !budget.try_trial(blocks) {
            return None;
        }
        self.has_trial_in_flight = true;
        Some(self.begin(now, blocks))
    }

    /// Records that the trial read has ended, like `end`. The response time replaces the outdated estimate.
    pub(crate) fn end_trial(&mut self, ticket: ReadTicket, took: Option<Duration>) {
        self.has_trial_in_flight = false;
        if took.is_some() && !ticket.is_long() {
            self.latency_ns = 0.0;
            self.service_ns = 0.0;
        }
        self.end(ticket, took);
    }
}

fn nanos(span: Duration) -> f64 {
    span.as_secs_f64() * 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(load: &mut ReadLoad, micros: u64) {
        let ticket = load.begin(Time::ZERO, 1);
        load.end(ticket, Some(Duration::from_micros(micros)));
    }

    /// Sends `depth` reads at once to a member that takes 100 µs, and `service_us` more for each earlier read.
    fn burst(load: &mut ReadLoad, depth: u64, service_us: u64) {
        let tickets: Vec<ReadTicket> = (0..depth).map(|_| load.begin(Time::ZERO, 1)).collect();
        for (ticket, ahead) in tickets.into_iter().zip(0..) {
            load.end(ticket, Some(Duration::from_micros(100 + service_us * ahead)));
        }
    }

    #[test]
    fn latency_and_service_time_are_learned_separately() {
        let mut load = ReadLoad::default();
        (0..10).for_each(|_| burst(&mut load, 32, 10));
        assert!((99_000..101_000).contains(&load.expected_wait_ns()), "{load:?}");
        load.begin(Time::ZERO, 20);
        assert!((290_000..310_000).contains(&load.expected_wait_ns()), "{load:?}");
    }

    #[test]
    fn latency_estimate_dampens_one_outlier_but_follows_sustained_slowness() {
        let mut load = ReadLoad::default();
        read(&mut load, 100);
        read(&mut load, 4000);
        assert!(load.expected_wait_ns() < 140_000, "{load:?}");
        (0..5).for_each(|_| read(&mut load, 4000));
        assert!(load.expected_wait_ns() > 600_000, "{load:?}");
    }

    #[test]
    fn service_time_estimate_of_an_avoided_member_decays() {
        let mut load = ReadLoad::default();
        (0..10).for_each(|_| burst(&mut load, 32, 1000));
        (0..200).for_each(|_| read(&mut load, 100));
        load.begin(Time::ZERO, 1);
        assert!(load.expected_wait_ns() < 110_000, "{load:?}");
    }

    #[test]
    fn large_reads_do_not_postpone_the_latency_probe_for_small_reads() {
        let mut load = ReadLoad::default();
        let now = Time::ZERO + TRIAL_INTERVAL;
        load.begin(now, LONG_READ_BLOCKS_MIN);
        let trials = (0..10 * TRIAL_READS_MIN).filter_map(|_| load.pass_over(now, 1, &mut HedgeBudget::default()));
        assert_eq!(trials.count(), 1);
    }
}
