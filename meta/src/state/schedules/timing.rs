//! Decides when a schedule runs. Only the leader calls this module, never the state machine (rule SC1).
//!
//! A schedule divides time into periods. A run is due if the window is open, and the last run is from a different
//! period. Missed periods therefore cause only one catch-up run, and a run stamped by a wrong clock blocks nothing.

use cairn_calendar::{Cadence, DAY_MS, HOUR_MS, MINUTE_MS, TimeRules, Zone};
use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;

use super::{Schedule, StartWindow};

/// The periods and the window of a schedule, with its time zone looked up.
#[derive(Clone, Debug)]
pub enum Timing {
    /// Periods of a fixed length, with a different offset for each volume. The window is always open.
    Spread {
        /// Length of a period in milliseconds.
        every_ms: u64,
    },
    /// Periods that begin at local times, for all volumes at once.
    Local {
        /// The beginnings of the periods.
        starts: Cadence,
        /// Time in milliseconds after each beginning for which the window is open.
        window_ms: u64,
    },
}

impl Timing {
    /// Returns the number of the period of volume `id` that contains `unix_ms`.
    pub fn period(&self, id: VolumeId, unix_ms: u64) -> i64 {
        match self {
            Timing::Spread { every_ms } => {
                let shift_ms = ((u128::from(Timing::hash(id)) * u128::from(*every_ms)) >> 64) as u64;
                (unix_ms.saturating_add(shift_ms) / every_ms) as i64
            }
            Timing::Local { starts, .. } => starts.period(unix_ms),
        }
    }

    /// Returns whether a run may start at `unix_ms`.
    pub fn is_open(&self, unix_ms: u64) -> bool {
        match self {
            Timing::Spread { .. } => true,
            Timing::Local { starts, window_ms } => starts.is_within(unix_ms, *window_ms),
        }
    }

    /// Hashes a volume id by multiplying it by the golden ratio, which spreads consecutive ids evenly.
    pub(crate) fn hash(id: VolumeId) -> u64 {
        id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

impl StartWindow {
    /// Returns the time of one start, in milliseconds after 00:00 on a Monday.
    fn start_ms(&self) -> u64 {
        u64::from(self.weekday.unwrap_or(0)) * DAY_MS + u64::from(self.minute) * MINUTE_MS
    }
}

impl Schedule {
    /// Returns the schedule's periods and window. If a newer program has accepted a zone that this one does not know,
    /// UTC is used: a backup at the wrong hour is better than none.
    pub fn timing(&self, planted: Planted) -> Timing {
        let every_ms = self.every_ms;
        let Some(window) = self.options.window else {
            return Timing::Spread { every_ms };
        };
        let zone = Zone::named(&self.options.time_zone).unwrap_or_else(Zone::utc);
        Timing::Local {
            starts: Cadence::new(zone.with_planted(planted), window.start_ms(), every_ms),
            window_ms: window.length_ms,
        }
    }

    /// Returns the retention rules that apply in addition to `keep`. `now_ms` is the agreed Unix time, if there is one.
    pub fn time_rules(&self, now_ms: Option<u64>) -> TimeRules {
        let options = &self.options;
        TimeRules {
            within_ms: options.keep_within_ms,
            daily: options.keep_daily,
            weekly: options.keep_weekly,
            monthly: options.keep_monthly,
            time_zone: options.time_zone.clone(),
            every_ms: self.every_ms,
            start_ms: options.window.map(|it| it.start_ms()),
            now_ms,
            planted: Planted::Nothing,
        }
    }

    /// Returns the number of newest snapshots or backups that are retained whatever their age.
    pub(crate) fn keep_newest(&self) -> u32 {
        self.keep.max(1)
    }

    /// Returns the age in milliseconds beyond which the last backup of a changed volume is late: two intervals and,
    /// with a start time, the hour that the end of daylight saving time may add.
    pub(crate) fn late_after_ms(&self) -> u64 {
        2 * self.every_ms + self.options.window.map_or(0, |_| HOUR_MS)
    }
}
