//! Retention by age, and by day, week and month.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::planted::Planted;

use crate::zone::LocalTime;
use crate::{Cadence, DAY_MS, Zone};

/// A snapshot or backup that a schedule has made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestorePoint {
    /// Unix time in milliseconds of the snapshot.
    pub taken_ms: u64,
    /// Whether no block is known to be lost or damaged.
    pub is_good: bool,
}

/// The retention rules of a schedule that depend on time. Each rule only keeps: a point stays if any rule selects it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TimeRules {
    /// Keeps the points that are younger than this many milliseconds.
    pub within_ms: Option<u64>,
    /// Keeps one point for each of the last so many days that have any.
    pub daily: u32,
    /// Keeps one point for each of the last so many weeks that have any. A week begins on Monday.
    pub weekly: u32,
    /// Keeps one point for each of the last so many months that have any.
    pub monthly: u32,
    /// Name of the zone whose calendar counts; empty for UTC.
    pub time_zone: String,
    /// Interval of the schedule in milliseconds.
    pub every_ms: u64,
    /// Start time of the schedule as for [`Cadence::new`], if it has one.
    pub start_ms: Option<u64>,
    /// Current Unix time in milliseconds. `None` if the metadata servers do not agree on it.
    pub now_ms: Option<u64>,
    /// A planted bug, for the simulator.
    pub planted: Planted,
}

impl TimeRules {
    /// Returns whether no rule is set.
    pub fn is_empty(&self) -> bool {
        self.within_ms.is_none() && [self.daily, self.weekly, self.monthly] == [0; 3]
    }

    /// Returns the indexes of the `points` that the rules keep. Keeps all if there is a rule, and the time or the zone
    /// is unknown.
    pub fn kept(&self, points: &[RestorePoint]) -> BTreeSet<usize> {
        if self.is_empty() {
            return BTreeSet::new();
        }
        let Some((now_ms, zone)) = self.now_ms.zip(Zone::named(&self.time_zone)) else {
            return (0..points.len()).collect();
        };
        // A point from the future was stamped by a wrong clock. It stays, and takes no other point's place.
        let (mut past, future): (Vec<_>, Vec<_>) = points
            .iter()
            .copied()
            .enumerate()
            .partition(|(_, point)| point.taken_ms <= now_ms);
        past.sort_by_key(|(_, point)| point.taken_ms);
        let mut kept = BTreeSet::from_iter(future.into_iter().map(|(index, _)| index));
        kept.extend(self.young(&past, now_ms));
        let dates = Vec::from_iter(past.iter().map(|(_, point)| self.date_of(&zone, point.taken_ms)));
        let units: [fn(LocalTime) -> i64; 3] = [LocalTime::day, LocalTime::week, LocalTime::month];
        for (count, unit) in [self.daily, self.weekly, self.monthly].into_iter().zip(units) {
            // Each period is represented by its newest good point or, without one, by its newest.
            let mut best = BTreeMap::<i64, (usize, bool)>::new();
            for ((index, point), date) in past.iter().zip(&dates) {
                let chosen = best.entry(unit(*date)).or_insert((*index, false));
                if point.is_good || !chosen.1 {
                    *chosen = (*index, point.is_good);
                }
            }
            kept.extend(best.values().rev().take(count as usize).map(|(index, _)| *index));
        }
        kept
    }

    /// Returns the indexes of the points in `past`, which is sorted by time, that `within_ms` keeps.
    ///
    /// A point ages from the last run that it stands for. If it aged from its own time:
    ///
    /// 1. A volume is not written for a year, so the schedule skips it.
    /// 2. Ransomware encrypts the volume, and the schedule backs that up.
    /// 3. The only earlier backup is a year old, and is deleted at once.
    fn young(&self, past: &[(usize, RestorePoint)], now_ms: u64) -> Vec<usize> {
        let Some(within_ms) = self.within_ms else {
            return Vec::new();
        };
        let young = past.iter().enumerate().filter(|(position, (_, point))| {
            let next_ms = past.get(position + 1).map_or(0, |(_, next)| next.taken_ms);
            now_ms - point.taken_ms.max(next_ms.saturating_sub(self.every_ms)) < within_ms
        });
        young.map(|(_, (index, _))| *index).collect()
    }

    /// Returns the local time whose date a point counts for. A nightly run belongs to the day of its start, so that
    /// one that is delayed past midnight does not compete with the next night's.
    fn date_of(&self, zone: &Zone, taken_ms: u64) -> LocalTime {
        let zone = match self.planted.is(Planted::RetentionDaysInUtc) {
            true => return Zone::utc().reached(taken_ms),
            false => zone.clone(),
        };
        match self.start_ms.filter(|_| self.every_ms >= DAY_MS) {
            Some(start_ms) => Cadence::new(zone, start_ms, self.every_ms).last_start(taken_ms),
            None => zone.reached(taken_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HOUR_MS, unix_ms};

    fn good(taken_ms: u64) -> RestorePoint {
        RestorePoint {
            taken_ms,
            is_good: true,
        }
    }

    fn rules(now: &str) -> TimeRules {
        TimeRules {
            time_zone: "Europe/Berlin".into(),
            every_ms: DAY_MS,
            now_ms: Some(unix_ms(now)),
            ..TimeRules::default()
        }
    }

    fn kept(rules: &TimeRules, points: &[RestorePoint]) -> Vec<usize> {
        rules.kept(points).into_iter().collect()
    }

    #[test]
    fn retention_keeps_the_last_nightly_point_of_each_day_week_and_month() {
        let mut rules = TimeRules {
            daily: 3,
            weekly: 2,
            monthly: 4,
            ..rules("2026-01-01T00:00:00Z")
        };
        let mut points = Vec::new();
        for day in 0..365 {
            let now_ms = unix_ms("2026-01-01T12:00:00Z") + day * DAY_MS;
            rules.now_ms = Some(now_ms);
            points.push(good(now_ms));
            points = kept(&rules, &points).into_iter().map(|index| points[index]).collect();
        }
        let days = ["09-30", "10-31", "11-30", "12-27", "12-29", "12-30", "12-31"];
        assert_eq!(points, days.map(|day| good(unix_ms(&format!("2026-{day}T12:00:00Z")))));
    }

    /// restic#2233
    #[test]
    fn retention_days_follow_the_time_zone_across_offset_changes() {
        let rules = TimeRules {
            daily: 9,
            ..rules("2026-04-01T00:00:00Z")
        };
        let points = ["03-28T22:30", "03-28T23:30", "03-29T21:30", "03-29T22:30"];
        let points = points.map(|time| good(unix_ms(&format!("2026-{time}:00Z"))));
        assert_eq!(kept(&rules, &points), [0, 2, 3]);
    }

    #[test]
    fn a_run_that_is_delayed_past_midnight_counts_for_the_day_of_its_start() {
        let rules = TimeRules {
            daily: 2,
            start_ms: Some(23 * HOUR_MS),
            ..rules("2026-02-01T00:00:00Z")
        };
        let points = ["2026-01-09T22:00:00Z", "2026-01-10T23:30:00Z", "2026-01-11T22:00:00Z"];
        assert_eq!(kept(&rules, &points.map(|it| good(unix_ms(it)))), [1, 2]);
    }

    #[test]
    fn retention_keeps_newest_good_point_per_period_or_newest_if_none_is_good() {
        let rules = TimeRules {
            daily: 2,
            ..rules("2026-02-01T00:00:00Z")
        };
        let points = [(0, true), (1, false), (24, false), (25, false)].map(|(hour, is_good)| RestorePoint {
            taken_ms: unix_ms("2026-01-10T10:00:00Z") + hour * HOUR_MS,
            is_good,
        });
        assert_eq!(kept(&rules, &points), [0, 3]);
    }

    #[test]
    fn retention_counts_age_of_last_point_before_a_pause_from_the_end_of_the_pause() {
        let mut rules = TimeRules {
            within_ms: Some(7 * DAY_MS),
            ..rules("2026-01-01T00:00:00Z")
        };
        let points = [1, 2, 400].map(|day| good(day * DAY_MS));
        for (day, expected) in [(400, vec![1, 2]), (405, vec![1, 2]), (406, vec![2]), (407, vec![])] {
            rules.now_ms = Some(day * DAY_MS);
            assert_eq!(kept(&rules, &points), expected, "day {day}");
        }
    }

    #[test]
    fn retention_deletes_nothing_when_the_clock_is_uncertain() {
        let sure = TimeRules {
            daily: 1,
            ..rules("2026-01-10T12:00:00Z")
        };
        let points = ["09", "10", "12"].map(|day| good(unix_ms(&format!("2026-01-{day}T10:00:00Z"))));
        assert_eq!(kept(&sure, &points), [1, 2], "the last one is from the future");
        let without_time = TimeRules {
            now_ms: None,
            ..sure.clone()
        };
        let without_zone = TimeRules {
            time_zone: "Mars/Gale".into(),
            ..sure
        };
        for rules in [without_time, without_zone] {
            assert_eq!(kept(&rules, &points), [0, 1, 2]);
        }
    }
}
