//! Throttles the block listings of replica comparisons while guests are active.
//!
//! A listing walks the index and keeps both disk and thread busy, but has no size from which to estimate its cost. So
//! it is throttled by time: listings are submitted in rounds, and each round is followed by a pause that is a multiple
//! of its duration.

use cairn_proto::time::Time;

use crate::host::limits::{DEPTH_INTERVAL, LIST_PAUSE_FACTOR, LIST_PAUSE_MAX};

#[derive(Default)]
pub(super) struct ListingThrottle {
    /// Number of block listings (requests that list a replica's block versions, for comparing replicas) in flight in
    /// the store.
    in_store: usize,
    /// Start time of the current batch of index scans, which clients request in order to compare replicas. While guests
    /// are active, such scans are submitted in batches with pauses between them.
    round_began: Time,
    /// Earliest time at which the next round of block listings (for comparing replicas) may begin while guests are
    /// active.
    pause_ends: Time,
    /// Time until which guests count as active, so that the index scans for comparing replicas are throttled. Each
    /// completed guest request extends it.
    guests_until: Time,
}

impl ListingThrottle {
    pub(super) fn allow(&self, now: Time) -> bool {
        match self.in_store {
            _ if now >= self.guests_until => true,
            0 => now >= self.pause_ends,
            _ => now == self.round_began,
        }
    }

    /// Returns the time at which the index scans for comparing replicas may resume after being paused in favour of
    /// guest I/O, or `None` if they are not paused.
    pub(super) fn next_wake(&self, now: Time) -> Option<Time> {
        Some(self.pause_ends.min(self.guests_until)).filter(|at| *at > now)
    }

    pub(super) fn record_submit(&mut self, now: Time) {
        if self.in_store == 0 {
            self.round_began = now;
        }
        self.in_store += 1;
    }

    pub(super) fn record_completion(&mut self, now: Time) {
        self.in_store -= 1;
        if self.in_store == 0 {
            self.pause_ends = now + (now.saturating_since(self.round_began) * LIST_PAUSE_FACTOR).min(LIST_PAUSE_MAX);
        }
    }

    pub(super) fn record_guest_done(&mut self, now: Time) {
        self.guests_until = now + DEPTH_INTERVAL;
    }
}
