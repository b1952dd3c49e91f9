//! Time zones, and the local time in them.

use cairn_proto::planted::Planted;
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone, TimeZoneDatabase};

use crate::DAY_MS;

/// The latest Unix time in milliseconds that is converted, in the year 9999. A wrong clock may give any value.
const UNIX_MS_MAX: u64 = 253_380_000_000_000;
/// The Monday before the Unix epoch, which was a Thursday, in milliseconds since the epoch.
const FIRST_MONDAY_MS: i64 = -3 * DAY_MS as i64;

/// A time zone of the IANA database.
#[derive(Clone, Debug)]
pub struct Zone {
    rules: TimeZone,
    planted: Planted,
}

/// A reading of a zone's clocks, in milliseconds since 00:00 on the Monday before the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LocalTime(pub(crate) i64);

impl Zone {
    /// Returns UTC.
    pub fn utc() -> Zone {
        Zone {
            rules: TimeZone::UTC,
            planted: Planted::Nothing,
        }
    }

    /// Looks up a zone such as `Europe/Berlin`, ignoring case. The empty name means UTC. Returns `None` if this program
    /// does not know the zone.
    pub fn named(name: &str) -> Option<Zone> {
        if name.is_empty() {
            return Some(Zone::utc());
        }
        let rules = TimeZoneDatabase::bundled().get(name).ok()?;
        rules.iana_name().is_some().then_some(Zone {
            rules,
            planted: Planted::Nothing,
        })
    }

    /// Returns the zone's name as the database spells it.
    pub fn name(&self) -> &str {
        self.rules.iana_name().unwrap_or("UTC")
    }

    /// Enables a planted bug, for the simulator.
    pub fn with_planted(self, planted: Planted) -> Zone {
        Zone { planted, ..self }
    }

    /// Returns the latest local time that the zone's clocks have shown up to `unix_ms`. While an hour is repeated at
    /// the end of daylight saving time, the result stands still, so that no start time and no day comes twice.
    pub(crate) fn reached(&self, unix_ms: u64) -> LocalTime {
        let unix_ms = unix_ms.min(UNIX_MS_MAX) as i64;
        let shown = self.shown(unix_ms);
        // `preceding` excludes its argument, and changes happen at whole seconds.
        let next_second = timestamp((unix_ms / 1000 + 1) * 1000);
        match self.rules.preceding(next_second).next() {
            Some(change) if !self.planted.is(Planted::RepeatedHourRunsTwice) => {
                shown.max(self.shown(change.timestamp().as_millisecond() - 1000).plus(999))
            }
            _ => shown,
        }
    }

    fn shown(&self, unix_ms: i64) -> LocalTime {
        let offset_at_ms = match self.planted.is(Planted::DaylightSavingIgnored) {
            true => 0,
            false => unix_ms,
        };
        let offset_ms = i64::from(self.rules.to_offset(timestamp(offset_at_ms)).seconds()) * 1000;
        LocalTime(unix_ms + offset_ms - FIRST_MONDAY_MS)
    }
}

impl LocalTime {
    fn plus(self, ms: i64) -> LocalTime {
        LocalTime(self.0 + ms)
    }

    pub(crate) fn day(self) -> i64 {
        self.0.div_euclid(DAY_MS as i64)
    }

    /// Returns the number of the week, which begins on Monday.
    pub(crate) fn week(self) -> i64 {
        self.day().div_euclid(7)
    }

    pub(crate) fn month(self) -> i64 {
        let date = Offset::UTC.to_datetime(timestamp(self.0 + FIRST_MONDAY_MS));
        i64::from(date.year()) * 12 + i64::from(date.month())
    }
}

fn timestamp(unix_ms: i64) -> Timestamp {
    Timestamp::from_millisecond(unix_ms).expect("`UNIX_MS_MAX` leaves room for any offset")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unix_ms;

    #[test]
    fn time_zone_lookup_accepts_only_names_in_the_tz_database() {
        assert_eq!(Zone::named("europe/berlin").unwrap().name(), "Europe/Berlin");
        assert_eq!(Zone::named("").unwrap().name(), "UTC");
        for name in ["Europe/Atlantis", "../../etc/passwd", "Etc/Unknown", "+02:00"] {
            assert!(Zone::named(name).is_none(), "{name}");
        }
    }

    #[test]
    fn local_time_is_monotonic() {
        let zone = Zone::named("Europe/Berlin").unwrap();
        let change_ms = unix_ms("2026-10-25T01:00:00Z");
        let before = zone.reached(change_ms - 1);
        for later_ms in [0, 1, 999, 1000, 3_599_999] {
            assert_eq!(zone.reached(change_ms + later_ms), before, "{later_ms}");
        }
        assert_eq!(zone.reached(change_ms + 3_600_000), before.plus(1));
        assert!(zone.reached(u64::MAX).month() > zone.reached(0).month());
    }
}
