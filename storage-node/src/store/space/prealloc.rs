//! Preallocation for a device that is a sparse file. A file system allocates a block only on its first write and may be
//! full by then, and a failed write would stop the store. The store therefore uses only blocks that the file system has
//! preallocated. If preallocation fails, the device counts as full for the time being.

use std::ops::Range;

use cairn_proto::time::Time;

use crate::store::limits::{ROOM_PAUSE, StoreLimits};
use crate::store::space::SpaceMap;

/// State of preallocation in the sparse file that backs the device.
#[derive(Debug, Default)]
pub(super) struct Preallocation {
    /// All blocks before this one are preallocated.
    preallocated_end: u64,
    /// Number of free blocks that a waiting request needs, which the next preallocation must cover.
    needed: u64,
    /// Time at which to retry preallocation, if the last attempt failed for lack of space.
    retry_at: Option<Time>,
}

impl Preallocation {
    /// Whether the last preallocation fell short because the file system is full.
    fn is_refused(&self) -> bool {
        self.retry_at.is_some()
    }
}

/// Situation in which the store requests preallocation of its backing file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PreallocReason {
    /// Normal operation of an open store.
    Running,
    /// Opening the device. The log continues at its previous position, which may be far beyond the space in use.
    Opening,
}

impl SpaceMap {
    /// Restricts allocation to the part of the backing file that has already been used, and thus is allocated. Returns
    /// whether that is the entire device.
    pub(crate) fn limit_to_preallocated(&mut self) -> bool {
        self.prealloc.preallocated_end = self.zero_ahead.used_end();
        if self.prealloc.preallocated_end >= self.allocator.space().end {
            return true;
        }
        self.set_end(self.prealloc.preallocated_end);
        false
    }

    /// Returns the number of free blocks that are not preallocated yet but are expected to be. Zero while the file
    /// system is full.
    pub(crate) fn expected_prealloc(&self) -> u64 {
        if self.prealloc.is_refused() {
            0
        } else {
            self.allocator.beyond()
        }
    }

    /// Records that a request is waiting for `blocks` free blocks, so that the next preallocation covers them.
    pub(crate) fn note_needed(&mut self, blocks: u64) {
        self.prealloc.needed = blocks;
    }

    /// Whether preallocation may be requested now: part of the file is still unallocated, and no retry delay is
    /// pending.
    pub(crate) fn may_request_prealloc(&self, now: Time) -> bool {
        let is_enough = self.prealloc.preallocated_end >= self.allocator.space().end;
        !is_enough && self.prealloc.retry_at.is_none_or(|at| at <= now)
    }

    /// Returns the blocks to preallocate now, in ascending order, if any. `reserve` is the number of blocks reserved
    /// for the log, checkpoints and overwrites.
    pub(crate) fn prealloc_request(
        &self,
        reserve: u64,
        limits: &StoreLimits,
        purpose: PreallocReason,
    ) -> Option<Range<u64>> {
        let ahead = u64::from(limits.prealloc_ahead_blocks);
        // Keep the reserve preallocated in addition to the space for upcoming writes.
        let missing = (reserve + ahead).max(self.prealloc.needed).saturating_sub(self.free());
        let log = match purpose {
            PreallocReason::Opening => self.log_end(),
            PreallocReason::Running => 0,
        };
        let needed = log.max(self.zero_ahead.used_end() + ahead);
        let needed = needed.max(self.prealloc.preallocated_end + missing);
        let more = (needed + ahead).min(self.allocator.space().end);
        (needed > self.prealloc.preallocated_end).then_some(self.prealloc.preallocated_end..more)
    }

    /// Records that the request for `wanted` has preallocated all blocks before `end`. Returns `true` if a shortfall
    /// has newly made the device full.
    pub(crate) fn set_preallocated(&mut self, now: Time, wanted: Range<u64>, end: u64) -> bool {
        let was_refused = self.prealloc.is_refused();
        self.prealloc.needed = 0;
        self.prealloc.preallocated_end = end.clamp(wanted.start, self.allocator.space().end);
        self.prealloc.retry_at = (self.prealloc.preallocated_end < wanted.end).then(|| now + ROOM_PAUSE);
        self.set_end(self.prealloc.preallocated_end);
        self.prealloc.is_refused() && !was_refused
    }

    /// Releases the blocks reserved in advance for the log that lie beyond the preallocated part of the backing file;
    /// they were reserved before its size was known. Returns whether the blocks at which the log must continue are
    /// preallocated.
    pub(crate) fn trim_log_to_prealloc(&mut self) -> bool {
        self.trim_log(self.prealloc.preallocated_end)
    }
}
