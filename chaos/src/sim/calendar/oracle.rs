//! The checkers' own calendar and retention rules. They share no code with `cairn-calendar`, and know each zone only
//! from a table.

use std::collections::BTreeSet;

pub(super) const MINUTE: u64 = 60_000;
pub(super) const HOUR: u64 = 60 * MINUTE;
pub(super) const DAY: u64 = 24 * HOUR;
/// The date 1 January 2024, a Monday, in days since the Unix epoch.
const NEW_YEAR: u64 = 19_723;
const DAYS_OF_MONTHS: [u64; 12] = [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];

/// A change of a time zone to or from daylight saving time in 2024.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockChange {
    pub(super) zone: &'static str,
    pub(super) unix_ms: u64,
    /// The zone's offset from UTC in minutes, before and after the change.
    offsets: [i64; 2],
}

const fn change(zone: &'static str, unix_s: u64, offsets: [i64; 2]) -> ClockChange {
    ClockChange {
        zone,
        unix_ms: unix_s * 1000,
        offsets,
    }
}

pub(super) const CHANGES: [ClockChange; 6] = [
    // 31 March, from 02:00 to 03:00.
    change("Europe/Berlin", 1_711_846_800, [60, 120]),
    // 27 October, from 03:00 to 02:00.
    change("Europe/Berlin", 1_729_990_800, [120, 60]),
    // 10 March, from 02:00 to 03:00.
    change("America/New_York", 1_710_054_000, [-300, -240]),
    // 3 November, from 02:00 to 01:00.
    change("America/New_York", 1_730_613_600, [-240, -300]),
    // 7 April, from 03:00 to 02:00.
    change("Australia/Sydney", 1_712_419_200, [660, 600]),
    // 8 September, from 00:00 to 01:00.
    change("America/Santiago", 1_725_768_000, [-240, -180]),
];

/// A snapshot or backup of a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Point {
    pub(super) taken_ms: u64,
    pub(super) is_good: bool,
}

/// The settings of a schedule that runs once a day.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) change: ClockChange,
    /// Local start time in minutes after midnight.
    pub(super) minute: u64,
    pub(super) window_ms: u64,
    pub(super) keep: u32,
    pub(super) within_ms: u64,
    /// Numbers of days, weeks and months to keep.
    pub(super) periods: [u32; 3],
}

impl Rules {
    /// Returns the Unix time in milliseconds at which the window of the local day with the number `day` opens.
    pub(super) fn start_of(&self, day: u64) -> u64 {
        let local_ms = day * DAY + self.minute * MINUTE;
        let in_utc = |offset: i64| local_ms.saturating_add_signed(-offset * MINUTE as i64);
        let [before, after] = self.change.offsets.map(in_utc);
        match before < self.change.unix_ms {
            true => before,
            false => after.max(self.change.unix_ms),
        }
    }

    /// Returns the number of the local day whose window was the last to open by `unix_ms`.
    pub(super) fn day_of(&self, unix_ms: u64) -> u64 {
        let mut days = (0..=unix_ms / DAY + 1).rev();
        days.find(|day| self.start_of(*day) <= unix_ms).unwrap_or(0)
    }

    pub(super) fn is_open(&self, unix_ms: u64) -> bool {
        unix_ms - self.start_of(self.day_of(unix_ms)) < self.window_ms
    }

    /// Returns the numbers of the day, the week and the month of `point`.
    fn periods_of(&self, point: &Point) -> [u64; 3] {
        let day = self.day_of(point.taken_ms).saturating_sub(NEW_YEAR);
        let ends = DAYS_OF_MONTHS.iter().cycle().scan(0, |end, days| {
            *end += days;
            Some(*end)
        });
        [day, day / 7, ends.take_while(|end| *end <= day).count() as u64]
    }

    /// Returns the retention rule that forbids deleting `all[index]` at `now_ms`, if there is one. `all` is in the
    /// order of creation.
    pub(super) fn reason_to_keep(&self, all: &[Point], index: usize, now_ms: u64) -> Option<&'static str> {
        let point = all[index];
        if all.iter().rposition(|it| it.is_good) == Some(index) {
            return Some("the newest good one");
        }
        let newer = all.iter().filter(|it| it.taken_ms > point.taken_ms);
        if index + 1 == all.len() || newer.count() < self.keep as usize {
            return Some("one of the newest");
        }
        if now_ms < point.taken_ms + self.within_ms {
            return Some("too young");
        }
        let names = ["the best of its day", "the best of its week", "the best of its month"];
        let is_best = |unit: &usize| {
            let period = |it: &Point| self.periods_of(it)[*unit];
            let later = BTreeSet::from_iter(all.iter().map(period).filter(|it| *it > period(&point)));
            let mut rivals = all.iter().filter(|it| period(it) == period(&point));
            later.len() < self.periods[*unit] as usize
                && rivals.all(|it| (it.is_good, it.taken_ms) <= (point.is_good, point.taken_ms))
        };
        (0..names.len()).find(is_best).map(|unit| names[unit])
    }

    /// Returns a snapshot or backup in `all` that retention should have deleted by `now_ms`, if there is one.
    pub(super) fn overdue(&self, all: &[Point], now_ms: u64) -> Option<Point> {
        let is_overdue = |index: &usize| {
            let point = all[*index];
            let newer = || all.iter().filter(|it| it.taken_ms > point.taken_ms);
            // An unchanged volume gets no new snapshot or backup, so a point also stands for the runs skipped after it.
            // Its age counts from the last of those, which is a day before the next point.
            let next_ms = newer().map(|it| it.taken_ms).min().unwrap_or(0);
            let is_excused =
                now_ms + DAY < next_ms + self.within_ms || (point.is_good && !newer().any(|it| it.is_good));
            !is_excused && self.reason_to_keep(all, *index, now_ms).is_none()
        };
        (0..all.len()).find(is_overdue).map(|index| all[index])
    }
}
