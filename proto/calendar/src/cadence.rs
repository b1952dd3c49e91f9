//! Start times that recur by the clocks of a time zone.

use crate::zone::{LocalTime, Zone};

/// A series of start times in local time, such as every day at 02:00.
///
/// Each start happens once. A start in the hour that daylight saving time skips happens at the moment of the change. A
/// start in the hour that is repeated happens the first time.
#[derive(Clone, Debug)]
pub struct Cadence {
    zone: Zone,
    start_ms: i64,
    every_ms: i64,
}

impl Cadence {
    /// Creates the starts that are `every_ms` of local time apart, and of which one is `start_ms` after 00:00 on a
    /// Monday.
    pub fn new(zone: Zone, start_ms: u64, every_ms: u64) -> Cadence {
        // Schedules stay far below this limit. It keeps any values in a message from causing an overflow.
        let every_ms = every_ms.clamp(1, 1 << 40);
        Cadence {
            zone,
            start_ms: (start_ms % every_ms) as i64,
            every_ms: every_ms as i64,
        }
    }

    /// Returns the number of the last start at or before `unix_ms`. It never decreases as time passes.
    pub fn period(&self, unix_ms: u64) -> i64 {
        (self.zone.reached(unix_ms).0 - self.start_ms).div_euclid(self.every_ms)
    }

    /// Returns whether less than `length_ms` have passed at `unix_ms` since the last start.
    pub fn is_within(&self, unix_ms: u64, length_ms: u64) -> bool {
        self.period(unix_ms.saturating_sub(length_ms)) != self.period(unix_ms)
    }

    pub(crate) fn last_start(&self, unix_ms: u64) -> LocalTime {
        LocalTime(self.period(unix_ms) * self.every_ms + self.start_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DAY_MS, HOUR_MS, MINUTE_MS, WEEK_MS, unix_ms};

    fn cadence(zone: &str, start_minute: u64, every_ms: u64) -> Cadence {
        Cadence::new(Zone::named(zone).unwrap(), start_minute * MINUTE_MS, every_ms)
    }

    #[track_caller]
    fn assert_starts(cadence: &Cadence, expected: &[&str]) {
        let expected = Vec::from_iter(expected.iter().map(|it| unix_ms(it)));
        let minutes = (expected[0] - HOUR_MS..expected[expected.len() - 1] + 2 * HOUR_MS).step_by(MINUTE_MS as usize);
        let starts = minutes.filter(|ms| cadence.period(*ms) != cadence.period(ms - 1));
        assert_eq!(Vec::from_iter(starts), expected);
    }

    #[test]
    fn dst_gap_fires_at_the_transition_and_dst_overlap_fires_once() {
        let berlin = cadence("Europe/Berlin", 150, DAY_MS);
        assert_starts(
            &berlin,
            &["2026-03-28T01:30:00Z", "2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"],
        );
        assert_starts(
            &berlin,
            &["2026-10-24T00:30:00Z", "2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"],
        );
    }

    #[test]
    fn cadence_handles_midnight_half_hour_and_whole_day_offset_changes() {
        assert_starts(
            &cadence("America/Sao_Paulo", 0, DAY_MS),
            &["2017-10-14T03:00:00Z", "2017-10-15T03:00:00Z", "2017-10-16T02:00:00Z"],
        );
        assert_starts(
            &cadence("Australia/Lord_Howe", 105, DAY_MS),
            &["2026-04-04T14:45:00Z", "2026-04-05T15:15:00Z"],
        );
        // Samoa had no 30 December 2011.
        assert_starts(
            &cadence("Pacific/Apia", 720, DAY_MS),
            &["2011-12-29T22:00:00Z", "2011-12-30T10:00:00Z", "2011-12-30T22:00:00Z"],
        );
    }

    #[test]
    fn weekly_and_hourly_intervals_are_anchored_to_start_time() {
        let saturdays = cadence("America/New_York", 5 * 1440 + 120, WEEK_MS);
        assert_starts(&saturdays, &["2026-03-07T07:00:00Z", "2026-03-14T06:00:00Z"]);
        assert_starts(
            &cadence("Asia/Kolkata", 14 * 60, 12 * HOUR_MS),
            &["2026-01-01T08:30:00Z", "2026-01-01T20:30:00Z"],
        );
    }

    #[test]
    fn time_window_keeps_its_length_when_it_starts_in_a_dst_gap() {
        let berlin = cadence("Europe/Berlin", 120, DAY_MS);
        let start_ms = unix_ms("2026-03-29T01:00:00Z");
        let length_ms = 30 * MINUTE_MS;
        let times = [start_ms - 1, start_ms, start_ms + length_ms - 1, start_ms + length_ms];
        assert_eq!(
            times.map(|ms| berlin.is_within(ms, length_ms)),
            [false, true, true, false]
        );
    }
}
