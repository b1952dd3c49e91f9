//! Derives a device's profile from the service times of its operations.
//!
//! The profile bounds the I/O, so the bounds must not feed back into it:
//!
//! - A latency counts only if the operation was alone at the device. Otherwise a larger window would raise the latency,
//!   and that would enlarge the window.
//! - A bandwidth below the present one counts only if the device had plenty of work that no window held back. Otherwise
//!   a small window would lower the bandwidth, and that would shrink the window.

use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_proto::disk::{DiskOp, DiskToken};
use cairn_proto::time::Time;

use super::{DeviceProfile, Direction, TransferProfile};
use crate::store::io::blocks_of;
use crate::store::limits::{
    ASSUMED_LATENCY, PLAUSIBLE_BLOCK_TIME, PLAUSIBLE_LATENCY, PROFILE_SAMPLES, REQUEST_BLOCKS_MAX, SLOW_FLUSH,
};

/// Maximum length in blocks of an operation whose duration counts as a latency.
const SMALL_BLOCKS_MAX: u32 = 4;
/// Maximum length in blocks of an operation that shows whether a flush holds up other I/O.
const BESIDE_FLUSH_BLOCKS_MAX: u32 = 32;
/// Minimum number of blocks in a busy period from which a bandwidth is computed.
const PERIOD_BLOCKS_MIN: u64 = 64;
/// Minimum number of concurrent small operations from which IOPS are computed.
const PERIOD_DEPTH_MIN: u64 = 16;
/// A busy period is cut when it has this many times its peak concurrency of operations, so that those in flight at its
/// ends hardly matter.
const PERIOD_TURNS: u64 = 64;
/// Number of opposite observations that it takes at most to change the verdict on a flush.
const VERDICT_WEIGHT_MAX: i8 = 4;

/// Observes all operations at a device. Keeps no state for each operation, so that it costs the data path little.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    in_flight: u64,
    /// The operation in flight, if no other has been at the device since it began.
    solo: Option<SoloOperation>,
    period: BusyPeriod,
    watched_flush: Option<WatchedFlush>,
    transfers: [TransferEstimates; 2],
    flush: Estimate,
    /// Number of flushes that held up another operation, minus those that did not.
    blocking_flushes: Option<i8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Transfer(Direction),
    DurableWrite,
    Flush,
    Discard,
}

#[derive(Debug)]
struct SoloOperation {
    kind: Kind,
    since: Time,
}

/// The operations submitted during a time in which the device was never idle.
#[derive(Debug, Default)]
struct BusyPeriod {
    since: Time,
    operations: [u64; 2],
    blocks: [u64; 2],
    depth_max: u64,
    has_slices: bool,
    /// Whether the period began with operations in flight.
    is_continuation: bool,
    /// Whether the device also spent time on something else than successful transfers.
    is_disturbed: bool,
}

/// A flush in flight, and the first small operation submitted after it.
#[derive(Debug)]
struct WatchedFlush {
    token: DiskToken,
    since: Time,
    beside: Option<DiskToken>,
    /// Whether nothing but the flush could delay the operation `beside`.
    is_only_cause: bool,
    beside_done_at: Option<Time>,
}

#[derive(Debug, Default)]
struct TransferEstimates {
    latency: Estimate,
    block_time: Estimate,
    request_time: Estimate,
}

/// The median of the latest samples of one figure.
#[derive(Debug, Default)]
struct Estimate {
    samples: [Duration; PROFILE_SAMPLES],
    count: usize,
    median: Option<Duration>,
}

impl Meter {
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    /// Records that `op` goes to the device. `is_slice` means that a window has admitted it.
    pub(crate) fn record_submit(&mut self, now: Time, op: &DiskOp, is_slice: bool) {
        let (token, kind) = match op {
            DiskOp::Read { token, .. } => (*token, Kind::Transfer(Direction::Read)),
            DiskOp::Write { token, durable, .. } if *durable => (*token, Kind::DurableWrite),
            DiskOp::Write { token, .. } => (*token, Kind::Transfer(Direction::Write)),
            DiskOp::Flush { token } => (*token, Kind::Flush),
            DiskOp::Discard { token, .. } => (*token, Kind::Discard),
        };
        let blocks = blocks_of(op);
        if self.is_idle() {
            self.period = BusyPeriod {
                since: now,
                ..BusyPeriod::default()
            };
        }
        self.solo = (self.is_idle() && blocks <= SMALL_BLOCKS_MAX).then_some(SoloOperation { kind, since: now });
        self.watch_flush(now, token, kind, blocks);
        self.in_flight += 1;
        let period = &mut self.period;
        period.depth_max = period.depth_max.max(self.in_flight);
        period.has_slices |= is_slice;
        if let Kind::Transfer(direction) = kind {
            period.operations[direction as usize] += 1;
            period.blocks[direction as usize] += u64::from(blocks);
        } else {
            period.is_disturbed = true;
        }
    }

    pub(crate) fn record_completion(&mut self, now: Time, token: DiskToken, is_ok: bool) {
        self.in_flight -= 1;
        self.period.is_disturbed |= !is_ok;
        if let Some(solo) = self.solo.take().filter(|_| is_ok) {
            self.add_latency(solo.kind, now.saturating_since(solo.since));
        }
        if let Some(flush) = self.watched_flush.as_mut().filter(|flush| flush.beside == Some(token)) {
            flush.beside_done_at = Some(now);
        }
        if let Some(flush) = self.watched_flush.take_if(|flush| flush.token == token) {
            self.judge_flush(now, &flush);
        }
        if self.period.operations.iter().sum::<u64>() >= PERIOD_TURNS * self.period.depth_max {
            self.end_period(now);
            self.period = BusyPeriod {
                since: now,
                depth_max: self.in_flight,
                is_continuation: true,
                ..BusyPeriod::default()
            };
        } else if self.is_idle() && !self.period.is_continuation {
            self.end_period(now);
        }
    }

    fn add_latency(&mut self, kind: Kind, time: Duration) {
        match kind {
            Kind::Transfer(direction) => self.transfers[direction as usize].latency.add(time),
            Kind::DurableWrite => self
                .flush
                .add(time.saturating_sub(self.latency(Direction::Write as usize))),
            Kind::Flush => self.flush.add(time),
            Kind::Discard => {}
        }
    }

    fn latency(&self, direction: usize) -> Duration {
        (self.transfers[direction].latency.median).unwrap_or(ASSUMED_LATENCY[direction])
    }

    fn watch_flush(&mut self, now: Time, token: DiskToken, kind: Kind, blocks: u32) {
        match (&mut self.watched_flush, kind) {
            (None, Kind::Flush) => {
                self.watched_flush = Some(WatchedFlush {
                    token,
                    since: now,
                    beside: None,
                    is_only_cause: false,
                    beside_done_at: None,
                });
            }
            // An operation that begins late ends after the flush on any device.
            (Some(flush), Kind::Transfer(_))
                if flush.beside.is_none()
                    && blocks <= BESIDE_FLUSH_BLOCKS_MAX
                    && now.saturating_since(flush.since) <= self.flush.median.unwrap_or_default() / 4 =>
            {
                flush.beside = Some(token);
                flush.is_only_cause = self.in_flight == 1;
            }
            _ => {}
        }
    }

    fn judge_flush(&mut self, now: Time, flush: &WatchedFlush) {
        let took = now.saturating_since(flush.since);
        let is_overtaken = flush.beside_done_at.is_some_and(|at| at + took / 4 < now);
        if took >= SLOW_FLUSH && (is_overtaken || flush.is_only_cause) {
            let count = self.blocking_flushes.unwrap_or(0) + if is_overtaken { -1 } else { 1 };
            self.blocking_flushes = Some(count.clamp(-VERDICT_WEIGHT_MAX, VERDICT_WEIGHT_MAX));
        }
    }

    /// Takes a sample of the bandwidth or the IOPS, if the period had nearly only reads, or nearly only writes.
    fn end_period(&mut self, now: Time) {
        let period = &self.period;
        let direction = usize::from(period.blocks[1] > period.blocks[0]);
        let blocks = period.blocks[direction];
        let operations = period.operations[direction];
        if period.is_disturbed || blocks < PERIOD_DEPTH_MIN || period.blocks[1 - direction] > blocks / 8 {
            return;
        }
        let span = now.saturating_since(period.since);
        let busy = span.saturating_sub(self.latency(direction)).max(span / 2);
        let time_for_each = |count: u64| Duration::from_nanos((busy.as_nanos() / u128::from(count)) as u64);
        let estimates = &mut self.transfers[direction];
        if blocks <= 2 * operations && period.depth_max >= PERIOD_DEPTH_MIN {
            estimates.request_time.add(time_for_each(operations));
        } else if blocks >= PERIOD_BLOCKS_MIN && blocks >= 8 * operations {
            let is_saturated =
                !period.has_slices && blocks * period.depth_max / operations >= REQUEST_BLOCKS_MAX.into();
            let time = time_for_each(blocks);
            if is_saturated || estimates.block_time.median.is_none_or(|known| time < known) {
                estimates.block_time.add(time);
            }
        }
    }

    pub(crate) fn profile(&self) -> DeviceProfile {
        let mut is_clamped = false;
        let mut plausible = |estimate: &Estimate, range: RangeInclusive<Duration>| {
            let median = estimate.median?;
            // One or two samples may be outliers, which are not worth a report.
            is_clamped |= estimate.count > 2 && !range.contains(&median);
            Some(median.clamp(*range.start(), *range.end()))
        };
        let [read, write] = self.transfers.each_ref().map(|estimates| TransferProfile {
            latency: plausible(&estimates.latency, PLAUSIBLE_LATENCY),
            block_time: plausible(&estimates.block_time, PLAUSIBLE_BLOCK_TIME),
            request_time: estimates.request_time.median,
        });
        let flush = plausible(&self.flush, Duration::ZERO..=*PLAUSIBLE_LATENCY.end());
        DeviceProfile {
            read,
            write,
            flush,
            flush_blocks_io: self.blocking_flushes.map(|count| count >= 0),
            is_clamped,
        }
    }
}

impl Estimate {
    fn add(&mut self, sample: Duration) {
        // The clock has not advanced, so the sample says nothing.
        if sample.is_zero() {
            return;
        }
        self.samples[self.count % PROFILE_SAMPLES] = sample;
        self.count += 1;
        if self.count < PROFILE_SAMPLES || self.count.is_multiple_of(PROFILE_SAMPLES) {
            let mut samples = self.samples;
            let known = &mut samples[..self.count.min(PROFILE_SAMPLES)];
            let middle = (known.len() - 1) / 2;
            self.median = Some(*known.select_nth_unstable(middle).1);
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::disk::DeviceBlock;

    use super::*;

    #[derive(Default)]
    struct Rig {
        meter: Meter,
        now: Time,
    }

    impl Rig {
        /// Runs `depth` concurrent reads, which all end after `micros`.
        fn read(&mut self, depth: u64, blocks: u32, is_slice: bool, micros: u64) -> TransferProfile {
            for _ in 0..2 * PROFILE_SAMPLES {
                for token in 0..depth {
                    self.meter.record_submit(self.now, &read(token, blocks), is_slice);
                }
                self.now += Duration::from_micros(micros);
                for token in 0..depth {
                    self.meter.record_completion(self.now, DiskToken(token), true);
                }
            }
            self.meter.profile().read
        }
    }

    fn read(token: u64, blocks: u32) -> DiskOp {
        DiskOp::Read {
            token: DiskToken(token),
            at: DeviceBlock(0),
            blocks,
        }
    }

    #[test]
    fn device_profile_learns_from_service_times_but_ignores_queueing_and_throttling() {
        let mut rig = Rig::default();
        rig.read(1, 1, false, 100);
        let first = rig.read(1, 256, false, 356);
        assert_eq!(first.latency, Some(Duration::from_micros(100)));
        assert_eq!(first.block_time, Some(Duration::from_micros(1)));
        assert_eq!(rig.read(4, 1, false, 5000), first, "a queue is no latency");
        assert_eq!(rig.read(16, 16, true, 5000), first, "a window limits the bandwidth");
        assert_eq!(rig.read(1, 64, false, 5000), first, "so does a light load");
        let before = rig.meter.profile();
        assert_eq!(
            rig.read(1, 256, false, 2660).block_time,
            Some(Duration::from_micros(10))
        );
        assert!(rig.meter.profile().differs_from(&before));
        assert_eq!(rig.read(16, 16, true, 612).block_time, Some(Duration::from_micros(2)));
        assert_eq!(rig.read(32, 1, false, 420).iops(), Some(100_000));
    }

    #[test]
    fn implausible_latency_is_clamped_until_it_is_measured_again() {
        let mut rig = Rig::default();
        assert_eq!(
            rig.read(1, 1, false, 60_000_000).latency,
            Some(*PLAUSIBLE_LATENCY.end())
        );
        assert!(rig.meter.profile().is_clamped);
        rig.read(1, 1, false, 100);
        assert!(!rig.meter.profile().is_clamped);
    }

    #[test]
    fn read_concurrent_with_a_flush_detects_whether_flushes_block_other_io() {
        for (order, stalls) in [([(0, 1500), (1, 100)], true), ([(1, 100), (0, 1400)], false)] {
            let mut rig = Rig::default();
            let flush = DiskOp::Flush { token: DiskToken(0) };
            rig.meter.record_submit(rig.now, &flush, false);
            rig.now += Duration::from_micros(1500);
            rig.meter.record_completion(rig.now, DiskToken(0), true);
            assert!(rig.meter.profile().stalls_on_flush(), "assumed until it is measured");
            rig.meter.record_submit(rig.now, &flush, false);
            rig.meter.record_submit(rig.now, &read(1, 1), false);
            for (token, micros) in order {
                rig.now += Duration::from_micros(micros);
                rig.meter.record_completion(rig.now, DiskToken(token), true);
            }
            assert_eq!(rig.meter.profile().flush_blocks_io, Some(stalls));
            assert_eq!(rig.meter.profile().stalls_on_flush(), stalls);
        }
    }
}
