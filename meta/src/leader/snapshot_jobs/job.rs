//! Drives one snapshot or rollback request through all its attempts. A job has at most one proposal in flight.

use std::time::Duration;

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::VolumeId;
use cairn_proto::tasks::{Step, TaskResponse};
use cairn_proto::time::Time;

use super::attempt::{Attempt, NextStep};
use super::freeze::Freeze;
use super::{Action, JobRequest, Progress, Proposal, StepContext};
use crate::limits::{HOLD_BACK_MS, RELEASE_GRACE_MS};
use crate::state::access::Caller;
use crate::state::command::{CreateSnapshots, EvictGuests, RollBack};
use crate::state::{Outcome, Refusal, State};

#[derive(Debug)]
pub(super) struct Job {
    pub(super) request: JobRequest,
    pub(super) by: Option<Caller>,
    /// Time at which the caller last polled the request.
    pub(super) polled_at: Time,
    /// The job's proposal in flight, if any.
    pub(super) proposal: Option<Proposal>,
    /// Outcome of the last proposal, stored until the next step processes it.
    pub(super) outcome: Option<Result<Outcome, Refusal>>,
    /// Whether the Raft proposal in flight is the final one, which commits the snapshots or the rollback.
    commits: bool,
    began: Time,
    /// Earliest time at which the job next checks whether its volumes are ready for a new snapshot attempt or for the
    /// rollback.
    due: Time,
    attempt: Option<Attempt>,
    pub(super) freeze: Option<Freeze>,
    /// Number of attempts at a multi-volume snapshot that have failed because one client's write pause timed out before
    /// all the other clients had paused. Selects the next, longer pause from `HOLD_BACK_MS`.
    early_resumes: usize,
    /// A volume that blocks this snapshot or rollback job until a live client has it attached, or until it is detached
    /// with all its replicas known to be identical.
    awaited: Option<VolumeId>,
    end: Option<Result<(), Refusal>>,
}

impl Job {
    pub(super) fn new(request: JobRequest, by: Option<Caller>, now: Time) -> Job {
        Job {
            request,
            by,
            polled_at: now,
            proposal: None,
            outcome: None,
            commits: false,
            began: now,
            due: now,
            attempt: None,
            freeze: None,
            early_resumes: 0,
            awaited: None,
            end: None,
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.end.is_some()
    }

    pub(super) fn attempted(&self) -> impl Iterator<Item = VolumeId> {
        self.attempt.iter().flat_map(Attempt::volumes)
    }

    pub(super) fn progress(&self, state: &State) -> Progress {
        if let Some(end) = self.end.clone() {
            return end.map_or_else(Progress::Refused, |()| Progress::Done);
        }
        let awaited = self.attempt.as_ref().map_or(self.awaited, Attempt::awaited);
        let Some(volume) = awaited.and_then(|id| state.volumes().get(&id)) else {
            let what = self.freeze.as_ref().map_or(
                "earlier snapshot operations to finish",
                |_| "the hosts to freeze the guests' file systems",
            );
            return Progress::Waiting(what.to_string());
        };
        Progress::Waiting(match volume.holder.as_ref().filter(|_| !volume.is_evicted()) {
            Some(holder) => format!("{}, which has attached volume `{}`", holder.address, volume.name),
            None => format!(
                "a repair worker to synchronize the replicas of volume `{}`",
                volume.name
            ),
        })
    }

    pub(super) fn handle_response(&mut self, response: &TaskResponse) {
        if let Some(attempt) = &mut self.attempt {
            attempt.handle_response(response);
        }
    }

    pub(super) fn step(&mut self, turn: &mut StepContext<'_>) {
        if self.is_finished() || self.proposal.is_some() {
            return;
        }
        match self.advance(turn) {
            Ok(false) => return,
            Ok(true) => (self.attempt, self.end) = (None, Some(Ok(()))),
            Err(refusal) => self.end = Some(Err(refusal)),
        }
        self.stop(turn);
    }

    pub(super) fn stop(&mut self, turn: &mut StepContext<'_>) {
        self.end_attempt(turn);
        self.freeze = None;
        turn.actions.push(Action::Ended(self.request.id()));
    }

    fn end_attempt(&mut self, turn: &mut StepContext<'_>) {
        self.due = turn.next_resend();
        if let Some(attempt) = self.attempt.take() {
            attempt.end(turn);
            self.freeze.iter_mut().for_each(Freeze::attempt_ended);
        }
    }

    /// Processes the outcome of the job's last Raft proposal, and starts or continues an attempt at the snapshot or
    /// rollback. Returns whether the request is complete.
    fn advance(&mut self, turn: &mut StepContext<'_>) -> Result<bool, Refusal> {
        match (self.outcome.take(), std::mem::take(&mut self.commits)) {
            (Some(Ok(_)), true) => return Ok(true),
            (Some(Ok(Outcome::Numbered(numbers))), _) => {
                self.attempt.iter_mut().for_each(|it| it.set_layer_numbers(&numbers))
            }
            (Some(Err(refusal)), _) if is_final(refusal.code) => return Err(refusal),
            (Some(Err(_)), _) => self.end_attempt(turn),
            (Some(Ok(_)) | None, _) => {}
        }
        if self.attempt.is_none() && self.due <= turn.now {
            // A proposal whose outcome was not known may have been committed.
            if self.request.is_done(turn.state) {
                return Ok(true);
            }
            (self.due, self.awaited) = (turn.next_resend(), None);
            match self.request.clone() {
                JobRequest::Snapshots { names, details } => {
                    turn.state.check_snapshots(&names, &details)?;
                    self.begin_attempt(turn, &names, details.freeze);
                }
                JobRequest::RollBack(rollback) => self.roll_back(turn, rollback)?,
            }
        }
        self.continue_attempt(turn).map(|()| false)
    }

    fn begin_attempt(&mut self, turn: &mut StepContext<'_>, names: &[(VolumeId, String)], freezes: bool) {
        for (id, _) in names {
            let volume = &turn.state.volumes()[id];
            // Do not start an attempt while a holder is dead. *Why:* 1. Attempts keep the repair workers of the other
            // volumes attached. 2. Their node has no slot for another worker. 3. The dead holder is never displaced.
            let is_dead = turn.observations.displaceable(*id, turn.state, turn.now).is_some();
            coverage::hit_if(is_dead, Mark::SnapshotAwaitsDeadHolder);
            if is_dead || (volume.holder.is_none() && !volume.is_at_rest()) {
                turn.observations.request_holder(*id, turn.now);
                self.awaited = Some(*id);
            }
        }
        if self.awaited.is_none() && names.iter().all(|(id, _)| !turn.busy.contains(id)) {
            let begin = || Freeze::new(turn.state, turn.now, self.request.id(), names);
            if freezes && self.freeze.get_or_insert_with(begin).is_waiting(turn.now) {
                return;
            }
            let hold = Duration::from_millis(HOLD_BACK_MS[self.early_resumes]);
            self.attempt = Some(Attempt::new(turn.state, names, hold));
            turn.busy.extend(self.attempted());
        }
    }

    fn continue_attempt(&mut self, turn: &mut StepContext<'_>) -> Result<(), Refusal> {
        let (Some(attempt), JobRequest::Snapshots { details, .. }) = (&mut self.attempt, &self.request) else {
            return Ok(());
        };
        match attempt.step(turn) {
            NextStep::Wait => {}
            NextStep::Number(command) => self.proposal = Some(turn.propose(None, command)),
            NextStep::Commit(snapshots) => {
                let mut details = details.clone();
                if let Some(freeze) = &mut self.freeze {
                    let Some(unfrozen) = freeze.thaw(turn.state, turn.now) else {
                        return Ok(());
                    };
                    details.unfrozen = unfrozen;
                }
                let command = CreateSnapshots { snapshots, details };
                (self.proposal, self.commits) = (Some(turn.propose(self.by.clone(), command)), true);
            }
            NextStep::Restart => self.end_attempt(turn),
            NextStep::ResumedEarly if self.early_resumes + 1 < HOLD_BACK_MS.len() => {
                self.early_resumes += 1;
                self.end_attempt(turn);
            }
            NextStep::ResumedEarly => {
                let message = "the volumes' clients respond too slowly to take all snapshots at the same instant: \
                    try again, or snapshot the volumes one by one";
                return Err(Refusal::new(Code::NotAtOneInstant, message));
            }
            NextStep::GroupBlocked(id, group) => {
                let name = &turn.state.volumes()[&id].name;
                let message = format!(
                    "group {group} of volume `{name}` is waiting for its replicas to become available: see `cairn \
                     status`"
                );
                return Err(Refusal::new(Code::GroupWaits, message));
            }
        }
        Ok(())
    }

    fn roll_back(&mut self, turn: &mut StepContext<'_>, rollback: RollBack) -> Result<(), Refusal> {
        let is_early = turn.now.saturating_since(self.began) < Duration::from_millis(RELEASE_GRACE_MS);
        match turn.state.check_rollback(&rollback) {
            Err(refusal) if refusal.code == Code::VolumeAttached && is_early => return Ok(()),
            checked => checked?,
        }
        let mut evicts = false;
        for id in rollback.targets.iter().map(|target| target.volume) {
            let volume = &turn.state.volumes()[&id];
            if volume.is_at_rest() {
                continue;
            }
            self.awaited = Some(id);
            turn.observations.request_holder(id, turn.now);
            match volume.is_held_for_guest() {
                true => evicts |= !volume.is_evicted(),
                false => turn.send_task(id, Step::Settle),
            }
        }
        if evicts {
            self.proposal = Some(turn.propose(self.by.clone(), EvictGuests { rollback }));
        } else if self.awaited.is_none() {
            (self.proposal, self.commits) = (Some(turn.propose(self.by.clone(), rollback)), true);
        }
        Ok(())
    }
}

/// Whether a proposal rejected with `code` fails the job. After any other error the job re-reads the state and retries.
fn is_final(code: Code) -> bool {
    matches!(
        code,
        Code::Denied | Code::Unauthenticated | Code::VolumeNotFound | Code::InvalidArgument | Code::InvalidSize
    )
}
