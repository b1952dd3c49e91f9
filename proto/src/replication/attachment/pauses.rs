//! Times in which the holder did not run: its process was stopped, or its host had no CPU for it. They count against
//! no member (rule 73). A timer that is handled late shows such a pause.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use super::context::Context;
use crate::replication::limits::{PAUSE_MIN, PAUSES_MAX};
use crate::time::Time;

/// The latest pauses, in order. They do not overlap.
#[derive(Default)]
pub(crate) struct Pauses(VecDeque<Range<Time>>);

impl Pauses {
    /// The holder runs at `now`, and should have run at `due`.
    pub(super) fn note(&mut self, due: Time, now: Time) {
        if now.saturating_since(due) < PAUSE_MIN {
            return;
        }
        if self.0.len() == PAUSES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(due..now);
    }

    fn since(&self, since: Time) -> Duration {
        let later = self.0.iter().rev().take_while(|pause| pause.end > since);
        later
            .map(|pause| pause.end.saturating_since(pause.start.max(since)))
            .sum()
    }
}

impl Context {
    /// For how long the holder has run since then. Members are judged by this time; read grants never are.
    pub(crate) fn waited(&self, since: Time) -> Duration {
        self.now.saturating_since(since) - self.pauses.since(since)
    }

    /// When the holder will have [waited](Self::waited) for so long, unless it pauses again.
    pub(crate) fn after_waiting(&self, since: Time, span: Duration) -> Time {
        since + self.pauses.since(since) + span
    }
}
