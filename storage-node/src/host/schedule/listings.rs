//! Holds the lists of a comparison to a part of the time while guests are about.
//!
//! A list that walks the index keeps disk and thread busy, and has no size to judge it by. So time counts: lists go to
//! the store in rounds, and each round is followed by a pause that is a multiple of its length.

use cairn_proto::time::Time;

use crate::host::limits::{DEPTH_INTERVAL, LIST_PAUSE_FACTOR, LIST_PAUSE_MAX};

#[derive(Default)]
pub(super) struct Listings {
    /// How many the store has.
    in_store: usize,
    /// When their round began.
    round_began: Time,
    /// When the next round may begin.
    pause_ends: Time,
    /// Until then guests count as present.
    guests_until: Time,
}

impl Listings {
    pub(super) fn allow(&self, now: Time) -> bool {
        match self.in_store {
            _ if now >= self.guests_until => true,
            0 => now >= self.pause_ends,
            _ => now == self.round_began,
        }
    }

    /// When the pause ends, if there is one.
    pub(super) fn wake(&self, now: Time) -> Option<Time> {
        Some(self.pause_ends.min(self.guests_until)).filter(|at| *at > now)
    }

    pub(super) fn began(&mut self, now: Time) {
        if self.in_store == 0 {
            self.round_began = now;
        }
        self.in_store += 1;
    }

    pub(super) fn ended(&mut self, now: Time) {
        self.in_store -= 1;
        if self.in_store == 0 {
            self.pause_ends = now + (now.saturating_since(self.round_began) * LIST_PAUSE_FACTOR).min(LIST_PAUSE_MAX);
        }
    }

    pub(super) fn guest_ended(&mut self, now: Time) {
        self.guests_until = now + DEPTH_INTERVAL;
    }
}
