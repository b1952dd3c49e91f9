//! Limits a kind of request to a share of the device's time while guests are active.
//!
//! Some requests delay guests in a way that their size does not show: the block listings of a comparison keep both disk
//! and thread busy, and on some devices each copy stops all other I/O for a flush or a seek. Such requests are
//! submitted in rounds, and each round is followed by a pause that is a multiple of its duration.

use std::time::Duration;

use cairn_proto::time::Time;

use crate::host::limits::{ROUND_PAUSE_FACTOR, ROUND_PAUSE_MAX};

#[derive(Default)]
pub(super) struct DutyCycle {
    /// Number of limited requests in the store.
    in_store: usize,
    round_began: Time,
    /// Earliest time at which the next round may begin while guests are active.
    pause_ends: Time,
    /// Number of requests in the store that keep guests active.
    guests_in_store: usize,
    /// Time until which guests count as active without such a request.
    guests_until: Time,
}

impl DutyCycle {
    pub(super) fn allow(&self, now: Time) -> bool {
        match self.in_store {
            _ if self.guests_in_store == 0 && now >= self.guests_until => true,
            0 => now >= self.pause_ends,
            _ => now == self.round_began,
        }
    }

    /// Returns the time at which the current pause ends, or `None` if there is none.
    pub(super) fn next_wake(&self, now: Time) -> Option<Time> {
        let end = match self.guests_in_store {
            0 => self.pause_ends.min(self.guests_until),
            _ => self.pause_ends,
        };
        Some(end).filter(|at| *at > now)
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
            self.pause_ends = now + (now.saturating_since(self.round_began) * ROUND_PAUSE_FACTOR).min(ROUND_PAUSE_MAX);
        }
    }

    /// Counts guests as active until the matching call of [`DutyCycle::record_guest_done`].
    pub(super) fn record_guest_submit(&mut self) {
        self.guests_in_store += 1;
    }

    pub(super) fn record_guest_done(&mut self) {
        self.guests_in_store -= 1;
    }

    /// Counts guests as active for the next `duration`.
    pub(super) fn expect_guests(&mut self, now: Time, duration: Duration) {
        self.guests_until = now + duration;
    }
}
