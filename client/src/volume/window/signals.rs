//! The signals that the volumes of one export exchange about their window, also across threads.
//!
//! All signals are statistics in atomic counters. A stale or torn reading costs one wrong adjustment of a share, so no
//! ordering is needed, and no thread ever waits for another.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use cairn_proto::time::Time;

use crate::volume::limits::CENSUS_PERIOD;

/// A handle to the signals from which the loud volumes of one export derive their shares of its window (rule EW1).
/// Clones refer to the same signals. All holders must use the same clock.
#[derive(Clone, Debug, Default)]
pub struct SharedWindow(Arc<Signals>);

#[derive(Debug, Default)]
struct Signals {
    quiet_responses: AtomicU64,
    quiet_excess_ns: AtomicI64,
    quiet_at_ns: AtomicU64,
    /// The loud volumes of the last two census periods. Each slot has the low 32 bits of its period's number in the
    /// upper half, and the sum of the volumes' weights in the lower half.
    census: [AtomicU64; 2],
}

/// Wrapping totals over the responses to quiet volumes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QuietTotals {
    pub(super) responses: u64,
    /// Sum of the nanoseconds by which the responses exceeded the tolerated delay; negative for timely responses.
    pub(super) excess_ns: i64,
}

/// The number of a period in which the loud volumes are counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CensusPeriod(u32);

impl CensusPeriod {
    pub(super) fn at(now: Time) -> CensusPeriod {
        CensusPeriod((now.as_nanos() / CENSUS_PERIOD.as_nanos() as u64) as u32)
    }

    fn slot(self) -> usize {
        self.0 as usize % 2
    }

    /// Returns the weight that the census entry `entry` records for this period.
    fn weight_in(self, entry: u64) -> u32 {
        if (entry >> 32) as u32 == self.0 {
            entry as u32
        } else {
            0
        }
    }
}

impl SharedWindow {
    pub(super) fn record_quiet_response(&self, now: Time, excess_ns: i64) {
        self.0.quiet_at_ns.fetch_max(now.as_nanos(), Relaxed);
        self.0.quiet_excess_ns.fetch_add(excess_ns, Relaxed);
        self.0.quiet_responses.fetch_add(1, Relaxed);
    }

    pub(super) fn quiet_totals(&self) -> QuietTotals {
        QuietTotals {
            responses: self.0.quiet_responses.load(Relaxed),
            excess_ns: self.0.quiet_excess_ns.load(Relaxed),
        }
    }

    /// Returns the time of the latest response to a quiet volume.
    pub(super) fn quiet_at(&self) -> Time {
        Time::from_nanos(self.0.quiet_at_ns.load(Relaxed))
    }

    /// Counts a loud volume. Each volume may do so once in a period.
    pub(super) fn count_loud(&self, period: CensusPeriod, weight: u16) {
        let slot = &self.0.census[period.slot()];
        let added = |entry| u64::from(period.0) << 32 | u64::from(period.weight_in(entry) + u32::from(weight));
        let mut entry = slot.load(Relaxed);
        while let Err(current) = slot.compare_exchange_weak(entry, added(entry), Relaxed, Relaxed) {
            entry = current;
        }
    }

    /// Returns the total weight of the loud volumes. A volume that has gone drops out by itself after two periods.
    pub(super) fn loud_weight(&self, period: CensusPeriod) -> u32 {
        let weight = |period: CensusPeriod| period.weight_in(self.0.census[period.slot()].load(Relaxed));
        weight(period).max(weight(CensusPeriod(period.0.wrapping_sub(1))))
    }
}
