//! The holder's side of taking a snapshot. An *attempt* lasts from closing the head (the volume's writable state) at a
//! cut, the last write version that the snapshot includes, until meta commits the snapshot (rules V9, V11 and V17).
//!
//! 1. The head is closed once all groups have finished comparing their replicas. Until then an older holder may still
//!    write.
//! 2. In a multi-volume snapshot, write acknowledgements are held back until all volumes have closed their heads. That
//!    also holds back reads of these writes (rule 15).
//! 3. The holder is ready once every write below the cut has finished. Before that it may abort the attempt on its own.
//! 4. After that, only a view table (list of snapshots) from meta can end the attempt.

use std::time::Duration;

use super::{Coordinator, Timer};
use crate::coverage::{self, Mark};
use crate::ids::{GroupIndex, Layer, Seq, Version};
use crate::planted::Planted;
use crate::replication::api::{Action, Outcome};
use crate::replication::limits::HOLD_MAX;
use crate::tasks::{Reply, Step, Task, TaskResponse};
use crate::time::Time;
use crate::units::ByteSize;
use crate::views::ViewTable;

/// State of the client's attempts to snapshot an attached volume: the one in progress and the last one that ended.
#[derive(Default)]
pub(super) struct Attempts {
    open: Option<Attempt>,
    /// Snapshot number and outcome of the last snapshot attempt that ended. No new attempt may use this number or a
    /// lower one.
    ended: Option<(Layer, Reply)>,
    /// Snapshot number of a request that is waiting for all replica groups to finish comparing their replicas, and the
    /// time at which it started waiting.
    waiting: Option<(Layer, Time)>,
}

#[derive(Clone, Copy)]
struct Attempt {
    /// Snapshot number that identifies this attempt. The writes that follow the snapshot are stored under this number.
    number: Layer,
    cut: Version,
    /// Size of the volume at the instant of the snapshot.
    size: ByteSize,
    stage: Stage,
    /// Deadline of the snapshot attempt's current stage.
    until: Time,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Write acknowledgements are held back until every volume of a multi-volume snapshot has fixed its snapshot point,
    /// so that the snapshots are consistent with each other.
    Holding,
    /// Waiting for the in-flight writes that belong to the snapshot to finish.
    Writing,
    /// The client has reported the snapshot as complete, so the metadata service may commit it at any moment.
    Ready,
}

/// Reply that aborts a snapshot attempt and makes the metadata leader start another one.
const TRY_AGAIN: Reply = Reply::Aborted { group: None };

impl Attempts {
    /// Forbids snapshot attempts with a snapshot number up to `number`. An attempt stores later writes under its
    /// number, and an earlier client of the volume may already have written under these (rule V11).
    pub(super) fn forbid(&mut self, number: Layer) {
        self.ended = Some((number, TRY_AGAIN));
    }

    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the snapshot number of the attempt in progress, if it was reported as ready and the metadata service has
    /// not committed it in time.
    pub(super) fn overdue(&self, now: Time) -> Option<Layer> {
        let overdue = self
            .open
            .filter(|attempt| attempt.stage == Stage::Ready && attempt.until <= now);
        overdue.map(|attempt| attempt.number)
    }
}

impl Coordinator {
    /// Executes a task from the metadata leader: one step of taking a snapshot, or an update of the volume's list of
    /// snapshots. `size` is the volume size; no write has gone beyond it.
    pub(super) fn handle_task(&mut self, task: Task, size: ByteSize) {
        if task.generation != self.cx.holder.generation || !self.cx.is_active() {
            return;
        }
        let number = task.views.last_number;
        self.adopt_views(task.views);
        if number != self.cx.views.lineage.views.last_number {
            return;
        }
        if task.step != Step::Refresh {
            self.shorten_waits();
        }
        let ended = self.attempts.ended.filter(|(ended, _)| *ended >= number);
        match (task.step, self.attempts.open, ended) {
            (Step::Refresh | Step::Settle, ..) => {}
            (Step::Prepare, ..) => {
                if self.check_served(number) {
                    self.respond(number, Reply::Prepared);
                }
            }
            (Step::Resume, Some(attempt), _) if attempt.stage == Stage::Holding => {
                self.release_held_acks();
                self.enter_stage(attempt, Stage::Writing, self.cx.limits.attempt_timeout);
            }
            (_, Some(attempt), _) => self.report_stage(attempt),
            (_, None, Some((_, reply))) => self.respond(number, reply),
            (Step::Resume, None, None) => self.abort_attempt(number, TRY_AGAIN),
            (Step::Close { hold }, None, None) => {
                if self.check_served(number) {
                    self.close_head(number, hold, size);
                }
            }
        }
    }

    /// Returns true if all groups have finished comparing their replicas, so that the snapshot attempt `number` can
    /// start. If not, the leader repeats its task; after `attempt_timeout` the attempt is aborted with a reply that
    /// names an unfinished group.
    fn check_served(&mut self, number: Layer) -> bool {
        let waiting = self.attempts.waiting.take().filter(|(waits, _)| *waits == number);
        let Some(group) = self.unready_group(Version::ZERO) else {
            return true;
        };
        let since = waiting.map_or(self.cx.now, |(_, since)| since);
        if self.cx.now < since + self.cx.limits.attempt_timeout {
            self.attempts.waiting = Some((number, since));
        } else if !self.attempts.is_open() {
            self.abort_attempt(number, Reply::Aborted { group: Some(group) });
        }
        false
    }

    fn unready_group(&self, cut: Version) -> Option<GroupIndex> {
        self.groups
            .keys()
            .find(|g| !self.groups[*g].has_ended_writes(cut.seq()))
    }

    /// Returns the write sequence number that would be the boundary of a snapshot taken now, which would include all
    /// writes up to it; `None` if the numbers are exhausted. The result is one above the boundary of this client's last
    /// snapshot (or 1, if there was none) only if nothing was written since.
    pub fn next_cut(&self) -> Option<Seq> {
        let last = self.groups.values().map(|group| group.lowest_cut()).max();
        last.filter(|last| *last < self.cx.limits.writes_max).and_then(Seq::new)
    }

    fn close_head(&mut self, number: Layer, hold: Option<Duration>, size: ByteSize) {
        let Some(last) = self.next_cut() else {
            return self.abort_attempt(number, TRY_AGAIN);
        };
        let cut = Version::new(self.cx.holder.generation, last);
        let Ok(table) = self.cx.views.table.close_head(number, cut) else {
            return self.abort_attempt(number, TRY_AGAIN);
        };
        for g in self.groups.keys() {
            self.groups[g].continue_above(&mut self.cx, last);
        }
        self.growth.last_cut = Some(last);
        self.switch_table(table);
        let (stage, timeout) = match hold {
            Some(hold) => (Stage::Holding, hold.min(HOLD_MAX)),
            None => (Stage::Writing, self.cx.limits.attempt_timeout),
        };
        if stage == Stage::Holding && !self.cx.has_bug(Planted::AckBeforeAllClosed) {
            self.cx.held_back = Some(Vec::new());
        }
        let until = self.cx.now;
        self.enter_stage(
            Attempt {
                number,
                cut,
                size,
                stage,
                until,
            },
            stage,
            timeout,
        );
    }

    fn enter_stage(&mut self, attempt: Attempt, stage: Stage, timeout: Duration) {
        let until = self.cx.now + timeout;
        let attempt = Attempt {
            stage,
            until,
            ..attempt
        };
        self.attempts.open = Some(attempt);
        self.cx.timers.set(Timer::Attempt, until);
        self.report_stage(attempt);
    }

    fn report_stage(&mut self, attempt: Attempt) {
        match attempt.stage {
            Stage::Holding => self.respond(attempt.number, Reply::Closed),
            Stage::Writing => {}
            Stage::Ready => self.respond(attempt.number, attempt.ready()),
        }
    }

    /// Reports the snapshot in progress to the metadata service as ready to commit, once every write that belongs to it
    /// has finished (rule V9).
    pub(super) fn check_ready(&mut self) {
        if let Some(attempt) = self.attempts.open
            && attempt.stage == Stage::Writing
            && self.cx.is_active()
            && (self.unready_group(attempt.cut).is_none() || self.cx.has_bug(Planted::EarlyProposal))
        {
            self.enter_stage(attempt, Stage::Ready, self.cx.limits.attempt_timeout);
            self.cx.schedule_view_check();
        }
    }

    /// Handles the timeout of a snapshot attempt's current stage: aborts the attempt or, if it was already reported as
    /// ready to commit, arranges for the metadata service to end it.
    pub(super) fn attempt_timeout(&mut self) {
        let Some(attempt) = self.attempts.open else { return };
        match attempt.stage {
            Stage::Holding => self.abort_attempt(attempt.number, Reply::HoldExpired),
            Stage::Writing => {
                let group = self.unready_group(attempt.cut);
                self.abort_attempt(attempt.number, Reply::Aborted { group });
            }
            Stage::Ready => {
                coverage::hit(Mark::ReadyAttemptOverdue);
                self.cx.schedule_view_check();
            }
        }
    }

    /// Aborts the snapshot in progress because the client is detaching from the volume, unless the snapshot was already
    /// reported to the metadata service as ready to commit.
    pub(super) fn abandon_attempt(&mut self) {
        if let Some(attempt) = self.attempts.open.filter(|attempt| attempt.stage != Stage::Ready)
            && self.cx.fenced.is_none()
        {
            self.abort_attempt(attempt.number, TRY_AGAIN);
        }
    }

    fn abort_attempt(&mut self, number: Layer, reply: Reply) {
        let is_ready = self.attempts.open.is_some_and(|attempt| attempt.stage == Stage::Ready);
        assert!(!is_ready, "attempt {number} may be committed, and is given up");
        self.end_attempt(number, reply);
        self.respond(number, reply);
        self.switch_table(self.cx.views.lineage.views.table.clone());
    }

    fn end_attempt(&mut self, number: Layer, reply: Reply) {
        (self.attempts.open, self.attempts.ended) = (None, Some((number, reply)));
        self.cx.timers.cancel(Timer::Attempt);
        self.release_held_acks();
    }

    /// Returns the metadata service's table of the volume's snapshots, extended by the snapshot in progress. Ends that
    /// snapshot attempt if the metadata service has committed or superseded it (rule V17).
    pub(super) fn table_with_attempt(&mut self) -> ViewTable {
        let views = self.cx.views.lineage.views.clone();
        match self.attempts.open {
            None => {}
            Some(attempt) if views.table.head() == attempt.number => self.end_attempt(attempt.number, attempt.ready()),
            Some(attempt) if views.last_number > attempt.number => self.end_attempt(attempt.number, TRY_AGAIN),
            Some(attempt) => match views.table.close_head(attempt.number, attempt.cut) {
                Ok(table) => return table,
                // Meta can't commit this attempt either. Keep the current table until meta ends the attempt.
                Err(_) => return self.cx.views.table.clone(),
            },
        }
        views.table
    }

    /// Acknowledges the writes that were held back during a multi-volume snapshot.
    pub(super) fn release_held_acks(&mut self) {
        for op in self.cx.held_back.take().unwrap_or_default() {
            self.cx.done(op, Ok(Outcome::Written));
        }
    }

    fn respond(&mut self, number: Layer, reply: Reply) {
        let volume = self.cx.holder.volume;
        let generation = self.cx.holder.generation;
        self.cx.actions.push_back(Action::TaskResponse(TaskResponse {
            volume,
            generation,
            number,
            reply,
        }));
    }
}

impl Attempt {
    fn ready(&self) -> Reply {
        Reply::Ready {
            cut: self.cut,
            size_bytes: self.size.0,
        }
    }
}
