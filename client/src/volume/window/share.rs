//! One volume's share of its export's window: classifies the volume as quiet or loud, and adjusts the share to the
//! measured round trips (rules EW1 to EW3).

use std::time::Duration;

use cairn_proto::time::Time;

use super::signals::{CensusPeriod, QuietTotals, SharedWindow};
use crate::volume::limits::{
    LOUD_HOLD, PIECES_PER_SHARE, QUIET_DELAY_TOLERATED, QUIET_HOLD, WINDOW_INTERVAL, WindowLimits,
};

/// The timing of the response that completed a read or write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RoundTrip {
    /// Time from sending the request until its response was handled.
    pub(crate) total: Duration,
    /// The part of `total` that the storage node reports for its queue, its device and the flush.
    pub(crate) at_node: Duration,
    /// The part of `total` by which the time in the network exceeded the baseline of its path.
    pub(crate) queued: Duration,
}

/// The load that an export's own volumes put on its network paths.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PathLoad {
    /// No volume is loud.
    Light,
    /// The measuring volume is loud, and its share can't fall any further.
    Minimal,
    /// Loud volumes may have built a queue.
    Heavy,
}

/// The controller of one volume's share.
pub(super) struct WindowShare {
    limits: WindowLimits,
    shared: SharedWindow,
    pub(super) weight: u16,
    /// The cost that the volume may have in flight while it is limited. Kept between periods of limiting, so that an
    /// occasional quiet request does not restart the search.
    bytes: u64,
    /// The lower bound of `bytes` at the last adjustment.
    bytes_min: u64,
    loud_until: Time,
    /// Time until which another volume of the export counts as quiet.
    neighbour_until: Time,
    /// Whether the latest responses to other, quiet volumes were delayed on average.
    is_neighbour_delayed: bool,
    /// The totals at the last reading, plus the responses that this volume has added since.
    seen: QuietTotals,
    counted_in: Option<CensusPeriod>,
    interval: Interval,
}

/// A loud volume's measurements since the last adjustment of its share.
#[derive(Default)]
struct Interval {
    end: Time,
    peak_bytes: u64,
    total: Duration,
    queued: Duration,
}

impl WindowShare {
    pub(super) fn new(limits: WindowLimits, shared: SharedWindow, weight: u16) -> WindowShare {
        WindowShare {
            limits,
            shared,
            weight,
            bytes: limits.bytes_min,
            bytes_min: limits.bytes_min,
            loud_until: Time::ZERO,
            neighbour_until: Time::ZERO,
            is_neighbour_delayed: false,
            seen: QuietTotals::default(),
            counted_in: None,
            interval: Interval::default(),
        }
    }

    /// Returns the share if it limits the volume now. `backlog` is the cost of the volume's admitted operations, and
    /// `in_flight` the part of it that has passed the window.
    pub(super) fn limit(&mut self, now: Time, backlog: u64, in_flight: u64) -> Option<u64> {
        if backlog < self.limits.loud_bytes {
            return None;
        }
        self.loud_until = now + LOUD_HOLD;
        self.interval.peak_bytes = self.interval.peak_bytes.max(in_flight);
        if now >= self.interval.end {
            self.end_interval(now);
        }
        (now < self.neighbour_until).then_some(self.bytes)
    }

    /// Returns the size to which a limited volume's requests are cut.
    pub(super) fn piece_bytes(&self) -> u64 {
        1 << (self.bytes / PIECES_PER_SHARE).max(self.limits.piece_bytes_min).ilog2()
    }

    pub(super) fn path_load(&self, now: Time) -> PathLoad {
        if now >= self.loud_until && self.shared.loud_weight(CensusPeriod::at(now)) == 0 {
            PathLoad::Light
        } else if now < self.loud_until.min(self.neighbour_until) && self.bytes <= self.bytes_min {
            PathLoad::Minimal
        } else {
            PathLoad::Heavy
        }
    }

    /// Records the round trip of one of the volume's requests.
    pub(super) fn record(&mut self, now: Time, backlog: u64, trip: RoundTrip) {
        if backlog >= self.limits.loud_bytes {
            self.loud_until = now + LOUD_HOLD;
        }
        if now < self.loud_until {
            self.interval.total += trip.total;
            self.interval.queued += trip.queued;
            return;
        }
        let delay = trip.queued.saturating_sub(trip.at_node / 4);
        let excess_ns = delay.as_nanos() as i64 - QUIET_DELAY_TOLERATED.as_nanos() as i64;
        // A volume is not its own neighbour. Otherwise a lone guest that pauses would limit its next burst.
        self.read_signals();
        self.shared.record_quiet_response(now, excess_ns);
        self.seen.responses = self.seen.responses.wrapping_add(1);
        self.seen.excess_ns = self.seen.excess_ns.wrapping_add(excess_ns);
    }

    /// Evaluates the responses that other, quiet volumes have received since the last call.
    fn read_signals(&mut self) {
        let totals = self.shared.quiet_totals();
        if totals.responses != self.seen.responses {
            self.neighbour_until = self.shared.quiet_at() + QUIET_HOLD;
            self.is_neighbour_delayed = totals.excess_ns.wrapping_sub(self.seen.excess_ns) > 0;
            self.seen = totals;
        }
    }

    fn end_interval(&mut self, now: Time) {
        let next = Interval {
            end: now + WINDOW_INTERVAL,
            ..Interval::default()
        };
        let interval = std::mem::replace(&mut self.interval, next);
        let period = CensusPeriod::at(now);
        if self.counted_in.replace(period) != Some(period) {
            self.shared.count_loud(period, self.weight);
        }
        self.read_signals();
        if now < self.neighbour_until {
            self.adjust(&interval, self.shared.loud_weight(period));
        }
    }

    fn adjust(&mut self, interval: &Interval, loud_weight: u32) {
        let weight = u64::from(self.weight);
        let own_part = self.limits.bytes_min * weight / u64::from(loud_weight).max(weight);
        if self.is_neighbour_delayed && interval.queued > interval.total / 4 {
            self.bytes = self.bytes.min(interval.peak_bytes) / 4 * 3;
        } else if interval.peak_bytes >= self.bytes {
            // The constant part of the step makes the shares of several volumes converge to their weights.
            let divisor = if interval.queued < interval.total / 16 { 4 } else { 16 };
            self.bytes += self.bytes / divisor + own_part / 16;
        }
        self.bytes_min = own_part.max(self.limits.piece_bytes_min);
        self.bytes = self.bytes.max(self.bytes_min);
    }
}
