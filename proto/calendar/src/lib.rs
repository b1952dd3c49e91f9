//! The calendar arithmetic of schedules: time zones, start times, and retention by age and by day, week and month.
//!
//! The metadata leader uses this crate for start times and snapshots, and the mover for backups. The replicated state
//! machine must never use it: programs of two versions may have different rules for one zone, and would diverge (rule
//! SC1 in `meta/DESIGN.md`). The rules are built into the program, so this crate reads no file and no clock.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod cadence;
mod retention;
mod zone;

pub use cadence::Cadence;
pub use retention::{RestorePoint, TimeRules};
pub use zone::Zone;

/// Length of a minute in milliseconds.
pub const MINUTE_MS: u64 = 60_000;
/// Length of an hour in milliseconds.
pub const HOUR_MS: u64 = 60 * MINUTE_MS;
/// Length in milliseconds of a day on which the clocks do not change.
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// Length in milliseconds of a week in which the clocks do not change.
pub const WEEK_MS: u64 = 7 * DAY_MS;

/// Parses an RFC 3339 time into Unix milliseconds.
#[cfg(test)]
fn unix_ms(text: &str) -> u64 {
    text.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64
}
