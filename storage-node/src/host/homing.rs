//! Paces homing, which returns overwritten blocks to their neighbours, so that it uses only time that requests leave
//! unused (rule HM6).

use cairn_proto::time::Time;

use super::limits::{HOMING_LOAD_INTERVAL, HOMING_PAUSE_MAX, HOMING_PAUSE_MIN, Medium, RETRY_PAUSE};

/// Load of a device that has no time left. Loads and shares of time are fractions of this.
pub(super) const FULL_LOAD: u64 = 1024;

/// Measures the load that clients put on a device, and derives from it when the next step of homing may start.
#[derive(Debug)]
pub(super) struct HomingPacer {
    medium: Medium,
    /// Whether the store has blocks to return.
    is_wanted: bool,
    /// Whether a flush or a seek of the device delays all its other requests.
    is_serial: bool,
    /// Number of clients' writes and copies in the store.
    writes: u64,
    /// Total scheduling cost of clients' other requests in the store.
    read_cost: u64,
    /// Start of the current measurement interval.
    interval_start: Time,
    /// Time up to which `load_nanos` is computed.
    measured_until: Time,
    /// Integral of the load over the current interval.
    load_nanos: u64,
    /// Average load in the previous interval.
    load: u64,
    /// Start of the step in flight, if any.
    since: Option<Time>,
    /// Earliest start of the next step.
    next: Time,
}

impl HomingPacer {
    pub(super) fn new(now: Time, medium: Medium) -> HomingPacer {
        HomingPacer {
            medium,
            is_wanted: false,
            is_serial: false,
            writes: 0,
            read_cost: 0,
            interval_start: now,
            measured_until: now,
            load_nanos: 0,
            load: 0,
            since: None,
            next: now,
        }
    }

    /// Records whether the store has blocks to return.
    pub(super) fn set_wanted(&mut self, is_wanted: bool) {
        self.is_wanted = is_wanted;
    }

    /// Records whether a flush or a seek of the device delays all its other requests.
    pub(super) fn set_serial(&mut self, is_serial: bool) {
        self.is_serial = is_serial;
    }

    /// Whether the next step would start now, if the load allowed it.
    pub(super) fn is_due(&self, now: Time) -> bool {
        self.next_wake().is_some_and(|at| at <= now)
    }

    /// Whether homing has work, or a step in flight.
    pub(super) fn is_active(&self) -> bool {
        self.is_wanted || self.is_in_flight()
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.since.is_some()
    }

    /// Records that a client's request with the scheduling cost `cost` was submitted to the store.
    pub(super) fn record_submit(&mut self, now: Time, is_write: bool, cost: u64) {
        self.measure(now);
        match is_write {
            true => self.writes += 1,
            false => self.read_cost += cost,
        }
    }

    /// Records the completion of a request that was passed to `record_submit`.
    pub(super) fn record_completion(&mut self, now: Time, is_write: bool, cost: u64) {
        self.measure(now);
        match is_write {
            true => self.writes -= 1,
            false => self.read_cost -= cost,
        }
    }

    /// Returns the load at this moment. One write is a full load, because only one commit is in flight at a time. Flash
    /// serves many reads at once.
    fn current_load(&self) -> u64 {
        if self.writes > 0 || (self.is_serial && self.read_cost > 0) {
            return FULL_LOAD;
        }
        (self.read_cost * FULL_LOAD / self.medium.heavy_cost()).min(FULL_LOAD)
    }

    /// Returns the recent average load of clients, as a fraction of [`FULL_LOAD`].
    pub(super) fn load(&mut self, now: Time) -> u64 {
        self.measure(now);
        self.load
    }

    fn measure(&mut self, now: Time) {
        let nanos = now.saturating_since(self.measured_until).as_nanos() as u64;
        self.load_nanos = self
            .load_nanos
            .saturating_add(nanos.saturating_mul(self.current_load()));
        self.measured_until = now;
        let interval = now.saturating_since(self.interval_start);
        if interval >= HOMING_LOAD_INTERVAL {
            self.load = std::mem::take(&mut self.load_nanos).div_ceil(interval.as_nanos() as u64);
            self.interval_start = now;
        }
    }

    /// Returns the share of the time that homing may take: half of an idle device's, and otherwise half of what the
    /// load leaves of that.
    fn share(&self) -> u64 {
        match self.load {
            0 => FULL_LOAD / 2,
            load => (FULL_LOAD / 2).saturating_sub(load) / 2,
        }
    }

    /// Starts a step if one is due, and returns whether it did.
    pub(super) fn begin_step(&mut self, now: Time) -> bool {
        if !self.is_due(now) {
            return false;
        }
        self.measure(now);
        match self.share() {
            0 => self.next = now + HOMING_LOAD_INTERVAL,
            _ => self.since = Some(now),
        }
        self.is_in_flight()
    }

    /// Ends the step in flight, and schedules the next one.
    pub(super) fn finish_step(&mut self, now: Time, has_failed: bool) {
        let took = now.saturating_since(self.since.take().expect("a step is in flight"));
        self.measure(now);
        let share = self.share().max(1) as u32;
        let pause = (took * (FULL_LOAD as u32 - share) / share).clamp(HOMING_PAUSE_MIN, HOMING_PAUSE_MAX);
        self.next = now + if has_failed { RETRY_PAUSE } else { pause };
    }

    /// Returns the time at which `begin_step` should next be called.
    pub(super) fn next_wake(&self) -> Option<Time> {
        (self.is_wanted && self.since.is_none()).then_some(self.next)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the percentage of ten seconds that steps of 1 ms take, beside one request that is in the store for
    /// `busy_percent` of each millisecond.
    fn percent_taken(is_serial: bool, is_write: bool, busy_percent: u64) -> u64 {
        let mut pacer = HomingPacer::new(Time::ZERO, Medium::Flash);
        pacer.set_wanted(true);
        pacer.set_serial(is_serial);
        let mut step_end = None;
        let mut steps = 0;
        for tick in 0..1_000_000 {
            let now = Time::ZERO + Duration::from_micros(tick * 10);
            if tick % 100 == 0 {
                pacer.record_submit(now, is_write, Medium::Flash.cost(1));
            }
            if tick % 100 == busy_percent {
                pacer.record_completion(now, is_write, Medium::Flash.cost(1));
            }
            if step_end.take_if(|end| *end == tick).is_some() {
                pacer.finish_step(now, false);
            }
            if pacer.begin_step(now) {
                step_end = Some(tick + 100);
                steps += 1;
            }
        }
        (steps + 50) / 100
    }

    #[test]
    fn homing_time_share_drops_to_zero_as_guest_write_load_rises() {
        assert_eq!(
            [0, 10, 30, 60].map(|busy| percent_taken(false, true, busy)),
            [50, 20, 10, 0]
        );
    }

    #[test]
    fn heavy_read_load_stops_homing_only_on_devices_that_serialise_io() {
        assert_eq!(percent_taken(true, false, 90), 0);
        assert_eq!(percent_taken(false, false, 90), 22);
    }
}
