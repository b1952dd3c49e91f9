//! Forward pointers of the log: the location of the next record, and the possible locations of the record after it.
//! Recovery uses the latter to detect a lost record.

use std::ops::Range;

use cairn_proto::codec::DecodeError;

use crate::store::format::place::check_place;
use crate::store::limits::{BATCH_BLOCKS_MAX, RECORD_PAGES_MAX};

/// Maximum distance in blocks from one log record to the first page of the next, unless the log moves on to another
/// extent of the device. It covers the largest record and its data.
const LOG_WINDOW_BLOCKS: u32 = RECORD_PAGES_MAX as u32 + BATCH_BLOCKS_MAX;

/// Forward pointers in a log record or checkpoint that bound the locations of the next two records. All these blocks
/// are allocated to the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogAhead {
    /// Device location of the next log record.
    pub(crate) next: u64,
    /// Number of blocks after `next` in the contiguous extent that the log is currently filling. If the log record
    /// after the next one stays in this extent, it starts in one of these blocks.
    pub(crate) run_left: u32,
    /// First block of the extent reserved for the log to continue in. The log record after the next one starts here if
    /// it does not stay in the current extent.
    pub(crate) next_run: u64,
}

impl LogAhead {
    /// Whether these forward pointers allow the log record after the next one to start at device block `place`.
    pub(crate) fn allows(&self, place: u64) -> bool {
        self.window().contains(&place) || place == self.next_run
    }

    /// Returns the device blocks at which the log record after the next one may start if it stays in the extent that
    /// the log is currently filling.
    pub(crate) fn window(&self) -> Range<u64> {
        let first = self.next + 1;
        first..first + u64::from(self.run_left.min(LOG_WINDOW_BLOCKS))
    }

    /// Returns all device blocks at which the log record after the next one may start.
    pub(crate) fn places(&self) -> impl Iterator<Item = u64> {
        self.window().chain([self.next_run])
    }

    /// Checks that all locations lie in the allocatable area, which ends before `end`, and that the log's next extent
    /// does not start inside its current one.
    pub(crate) fn check(&self, end: u64) -> Result<(), DecodeError> {
        check_place(self.next, end)?;
        check_place(self.next_run, end)?;
        let run = self.next..=self.next.saturating_add(self.run_left.into());
        if *run.end() >= end || run.contains(&self.next_run) {
            return Err(DecodeError::Invalid("run of the log"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lookahead_searches_a_bounded_set_of_valid_locations() {
        let ahead = LogAhead {
            next: 10,
            run_left: 3,
            next_run: 50,
        };
        let places: Vec<u64> = ahead.places().collect();
        assert_eq!(places, [11, 12, 13, 50]);
        assert!((0..100).all(|place| ahead.allows(place) == places.contains(&place)));
        let long = LogAhead {
            run_left: 100_000,
            next_run: 5,
            ..ahead
        };
        assert_eq!(long.places().count() as u32, LOG_WINDOW_BLOCKS + 1);
    }

    #[test]
    fn log_lookahead_outside_space_or_overlapping_is_rejected() {
        let ahead = LogAhead {
            next: 10,
            run_left: 3,
            next_run: 50,
        };
        assert_eq!(ahead.check(51), Ok(()));
        for end in [4, 10, 50] {
            assert!(ahead.check(end).is_err(), "the space ends before {end}");
        }
        for next_run in 10..=13 {
            assert!(LogAhead { next_run, ..ahead }.check(100).is_err());
        }
        let run_left = u32::MAX;
        assert!(LogAhead { run_left, ..ahead }.check(100).is_err());
    }
}
