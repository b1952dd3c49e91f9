//! The snapshot scheduler, with which the leader takes snapshots and rolls volumes back. It sends tasks to holders,
//! requests repair workers and proposes commands. This module does no I/O.
//!
//! Nothing here is durable. A caller repeats its request (a `JobRequest`) until it gets a result, so a new leader
//! simply starts over. The state machine validates each command. Safety depends on this module in only two points:
//!
//! 1. A layer number, which labels the writes that follow a snapshot, is given to only one holder, for only one attempt
//!    (rule V11).
//! 2. In a snapshot of several volumes, no holder is told to resume writes ([`Step::Resume`]) before all holders have
//!    paused writes and fixed their snapshot's content.

mod attempt;
mod freeze;
mod job;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_proto::ids::{ClientId, ExportId, VolumeId};
use cairn_proto::tasks::{Step, Task, TaskResponse};
use cairn_proto::time::Time;
pub(crate) use freeze::{FreezeOrder, FreezeResponse};
use job::Job;

use crate::leader::heal::Observations;
use crate::limits::{JOB_REQUEST_TTL_MS, JOB_REQUESTS_MAX, REFRESHES, TASK_REPEAT_MS};
use crate::state::access::Caller;
use crate::state::collections::map::Map;
use crate::state::command::{Command, RollBack};
use crate::state::events::EventKind;
use crate::state::history::{RequestId, SnapshotOptions};
use crate::state::mirrors::Mirror;
use crate::state::{Outcome, Refusal, State};

/// A request to the leader to take snapshots or to roll volumes back.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JobRequest {
    /// Take snapshots of one or more volumes at a single point in time.
    Snapshots {
        /// The volumes, each with the name of its snapshot.
        names: Vec<(VolumeId, String)>,
        /// Request id, labels and other options shared by all the snapshots.
        details: SnapshotOptions,
    },
    /// Roll one or more volumes back to snapshots.
    RollBack(RollBack),
}

/// Status of a snapshot or rollback request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The snapshots or the rollback have been committed.
    Done,
    /// The request is in progress. The text describes what the leader is waiting for.
    Waiting(String),
    /// The request has failed with this error and was not carried out.
    Refused(Refusal),
}

/// Id that matches a command proposed by the snapshot scheduler with its outcome.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Proposal(u64);

/// An action that the snapshot scheduler asks the leader to carry out.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "actions are carried out at once, and never stored"
)]
pub enum Action {
    /// Propose a command, and pass its outcome to [`SnapshotJobs::applied`].
    Propose {
        /// Id to pass back together with the command's outcome.
        proposal: Proposal,
        /// The caller on whose behalf the command is proposed, or `None` for the leader itself.
        by: Option<Caller>,
        /// The command to propose to Raft.
        command: Command,
    },
    /// Send the client that has attached a volume an instruction for taking a snapshot, or a notification that the
    /// volume has changed. Delivery is best effort.
    SendTask {
        /// Id of the client process that receives the task.
        client: ClientId,
        /// Authenticated name of the client that receives the task.
        principal: String,
        /// The message for the client that has attached the volume: a step of taking a snapshot, or a notification that
        /// the volume has changed.
        task: Task,
    },
    /// Wake the callers that are waiting for the request with this id, which has ended.
    Ended(RequestId),
}

/// The leader's scheduler for snapshot and rollback requests. It coordinates the clients that have attached the
/// volumes.
///
/// Owns one `Job` for each request in progress, and the pending change notifications for clients. It does no I/O,
/// reads no clock and keeps nothing durable: after a leader change, callers repeat their requests.
///
/// Inputs:
/// - `submit`: a caller submits or polls a request.
/// - `handle_response`: a client responds to a task.
/// - `applied`: a proposed command has an outcome.
/// - `freeze_orders`: a VM host fetches its orders to freeze guest file systems, and records its responses.
/// - `reset`: the leader has changed.
///
/// The driver calls `step` after inputs and on each tick, and carries out the returned actions: propose a command, send
/// a task to a client, or wake the waiting callers. Tasks may be lost, so they are resent until the client responds.
///
/// Example, one snapshot of two volumes that VMs are writing:
/// 1. `submit` creates the job and returns `Progress::Waiting`.
/// 2. `step` sends `Step::Prepare` to both clients, to check that they are alive.
/// 3. When both have responded, it proposes `NumberLayers`, which allocates for each volume the number that will label
///    its writes after the snapshot.
/// 4. It sends `Step::Close`. Each client pauses writes and turns its volume's current contents into the snapshot.
/// 5. When both have done so, it sends `Step::Resume`. The clients resume writes and respond `Ready` with the sequence
///    number of the last write that each snapshot includes.
/// 6. It proposes `CreateSnapshots`. Once that is applied, it emits `Action::Ended`, and the next `submit` returns
///    `Progress::Done`.
///
/// If one of the volumes is attached or detached in between, the attempt is aborted and a new one starts.
#[derive(Debug, Default)]
pub struct SnapshotJobs {
    jobs: BTreeMap<RequestId, Job>,
    last_proposal: Proposal,
    /// Id of the last cluster event that the scheduler has checked for volume changes, such as a new or deleted
    /// snapshot, of which the attached client must be notified.
    last_event: u64,
    /// Volumes whose attached client must be notified of a change, such as a deleted snapshot, with the time of the
    /// next notification and the number sent so far.
    refreshes: BTreeMap<VolumeId, (Time, u8)>,
    /// The mirrors as of the last step. Their points change snapshots without events.
    mirrors: Map<String, Mirror>,
    /// Volumes whose repair workers the next step asks to release them.
    settling: BTreeSet<VolumeId>,
}

/// The context available to a snapshot or rollback job during one scheduler step.
struct StepContext<'a> {
    state: &'a State,
    observations: &'a mut Observations,
    now: Time,
    /// Volumes with a snapshot attempt in progress. No second attempt may start on them, because allocating a new
    /// snapshot number for it would abort the first.
    busy: BTreeSet<VolumeId>,
    last_proposal: &'a mut Proposal,
    actions: Vec<Action>,
}

impl JobRequest {
    /// Returns the request id, which makes retries idempotent.
    pub fn id(&self) -> RequestId {
        match self {
            JobRequest::Snapshots { details, .. } => details.id,
            JobRequest::RollBack(rollback) => rollback.id,
        }
    }

    fn is_done(&self, state: &State) -> bool {
        match self {
            JobRequest::Snapshots { names, details } => state.has_taken(names, details),
            JobRequest::RollBack(rollback) => state.has_rolled_back(rollback),
        }
    }
}

impl SnapshotJobs {
    /// Drops all jobs after a leader change. Outcomes of earlier proposals may still arrive, but complete no request.
    pub fn reset(&mut self, state: &State) {
        *self = SnapshotJobs {
            last_proposal: self.last_proposal,
            last_event: state.last_event(),
            mirrors: state.mirrors().clone(),
            ..SnapshotJobs::default()
        };
    }

    /// Starts working on `request`, or returns its status if it is already known. The job is abandoned
    /// [`JOB_REQUEST_TTL_MS`] after the last call.
    pub fn submit(&mut self, state: &State, now: Time, by: Option<Caller>, request: JobRequest) -> Progress {
        let id = request.id();
        if !self.jobs.contains_key(&id) {
            if request.is_done(state) {
                return Progress::Done;
            }
            let name = by.as_ref().map(|by| &by.name);
            let own = self
                .jobs
                .values()
                .filter(|job| job.by.as_ref().map(|by| &by.name) == name);
            if self.jobs.len() >= JOB_REQUESTS_MAX.0 || own.count() >= JOB_REQUESTS_MAX.1 {
                return Progress::Refused(Refusal::new(
                    Code::Busy,
                    "too many snapshots are in progress: try again",
                ));
            }
        }
        let job = self
            .jobs
            .entry(id)
            .or_insert_with(|| Job::new(request.clone(), by, now));
        if job.request != request {
            return Progress::Refused(Refusal::new(
                Code::InvalidArgument,
                "this request id was already used by a different request: generate a new one",
            ));
        }
        job.polled_at = now;
        let progress = job.progress(state);
        if job.is_finished() {
            self.jobs.remove(&id);
        }
        progress
    }

    /// Processes a client's response to a step of taking a snapshot. The caller must have checked that it comes from
    /// the principal that has attached the volume.
    pub fn handle_response(&mut self, response: TaskResponse) {
        self.jobs.values_mut().for_each(|job| job.handle_response(&response));
    }

    /// Iterates over the pending orders to freeze or thaw the file systems of the VMs whose volumes the process
    /// `export` serves.
    pub(crate) fn freeze_orders(
        &mut self,
        principal: &str,
        export: ExportId,
    ) -> impl Iterator<Item = &mut FreezeOrder> {
        let freezes = self.jobs.values_mut().filter_map(|job| job.freeze.as_mut());
        let orders = freezes.flat_map(|freeze| freeze.open_orders());
        orders.filter(move |order| order.principal == principal && order.guest.export == export)
    }

    /// Has the next step ask the repair worker of volume `id` to release it early, as for a rollback.
    pub(crate) fn settle(&mut self, id: VolumeId) {
        self.settling.insert(id);
    }

    /// Records the outcome of `proposal`. An unknown outcome is passed as an error.
    pub fn applied(&mut self, proposal: Proposal, outcome: Result<Outcome, Refusal>) {
        // Only `EndAttempt` has this outcome, and no job waits for it.
        if let Ok(Outcome::Volume(id, _)) = outcome {
            self.refreshes.insert(id, (Time::ZERO, 0));
        } else if let Some(job) = self.jobs.values_mut().find(|job| job.proposal == Some(proposal)) {
            (job.proposal, job.outcome) = (None, Some(outcome));
        }
    }

    /// Advances all jobs and returns the actions to carry out. The leader calls it after every other method, every
    /// applied command and every tick.
    pub fn step(&mut self, state: &State, view: &mut Observations, now: Time) -> Vec<Action> {
        // This runs at every tick, and usually there is nothing to follow.
        if state.last_event() != self.last_event || !state.mirrors().is_empty() || !self.mirrors.is_empty() {
            self.follow(state);
        }
        let busy = self.jobs.values().flat_map(Job::attempted).collect();
        let mut turn = StepContext {
            state,
            observations: view,
            now,
            busy,
            last_proposal: &mut self.last_proposal,
            actions: Vec::new(),
        };
        self.refreshes.retain(|id, (due, count)| {
            if *due <= now {
                // A repair worker must stop flattening a clone that is in the trash.
                let is_trash = state
                    .volumes()
                    .get(id)
                    .is_some_and(|it| it.trash.is_some() && it.history.origin.is_some());
                turn.send_task(*id, if is_trash { Step::Settle } else { Step::Refresh });
                (*due, *count) = (turn.next_resend(), *count + 1);
            }
            *count < REFRESHES
        });
        for id in std::mem::take(&mut self.settling) {
            turn.send_task(id, Step::Settle);
        }
        self.jobs.retain(|_, job| {
            let is_wanted = now.saturating_since(job.polled_at) < Duration::from_millis(JOB_REQUEST_TTL_MS);
            if is_wanted {
                job.step(&mut turn)
            } else {
                job.stop(&mut turn)
            }
            is_wanted
        });
        turn.actions
    }

    /// Scans new cluster events for volume changes, such as a snapshot taken or deleted, and schedules a notification
    /// to the client that has attached each affected volume. This also covers changes that the scheduler did not
    /// propose.
    fn follow(&mut self, state: &State) {
        for (_, event) in state.events_after(self.last_event) {
            let changed = event.volume.and_then(|id| match event.kind() {
                EventKind::SnapshotTaken
                | EventKind::SnapshotDeleted
                | EventKind::FlattenBegan
                | EventKind::VolumeLimited
                | EventKind::VolumeTrashed
                | EventKind::Flattened => Some(id),
                EventKind::VolumeCloned => Some(state.volumes().get(&id)?.history.origin?.volume),
                _ => None,
            });
            self.refreshes.extend(changed.map(|id| (id, (Time::ZERO, 0))));
        }
        self.last_event = state.last_event();
        let seen = std::mem::replace(&mut self.mirrors, state.mirrors().clone());
        for (_, old, new) in state.mirrors().changes_since(&seen) {
            if let Some(old) = old.filter(|old| new.is_none_or(|new| new.points != old.points)) {
                self.refreshes
                    .extend(old.members.values().map(|id| (*id, (Time::ZERO, 0))));
            }
        }
    }
}

impl StepContext<'_> {
    fn propose(&mut self, by: Option<Caller>, command: impl Into<Command>) -> Proposal {
        self.last_proposal.0 += 1;
        self.actions.push(Action::Propose {
            proposal: *self.last_proposal,
            by,
            command: command.into(),
        });
        *self.last_proposal
    }

    /// Sends the snapshot instruction `step` to the client that has attached volume `id`, if there is one.
    fn send_task(&mut self, id: VolumeId, step: Step) {
        if let Some(volume) = self.state.volumes().get(&id)
            && let Some(holder) = &volume.holder
        {
            let task = Task {
                volume: id,
                generation: volume.generation,
                revision: volume.revision,
                views: volume.views(),
                step,
            };
            self.actions.push(Action::SendTask {
                client: holder.client,
                principal: holder.principal.clone(),
                task,
            });
        }
    }

    fn next_resend(&self) -> Time {
        self.now + Duration::from_millis(TASK_REPEAT_MS)
    }
}
