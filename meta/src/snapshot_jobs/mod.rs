//! How the leader takes snapshots and rolls volumes back: it asks holders, calls repair workers, and proposes. Pure.
//!
//! Nothing here is durable. A caller repeats its wish until it has an answer, so a new leader simply begins anew. The
//! state checks each command. Safety depends on this module in two points only:
//!
//! 1. A number goes to one holder, for one attempt (rule V11).
//! 2. No holder hears [`Step::GoOn`] before all holders of the attempt have closed their heads.

mod attempt;
mod freeze;
mod job;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_proto::ids::{ClientId, ExportId, VolumeId};
use cairn_proto::tasks::{Step, Task, TaskAnswer};
use cairn_proto::time::Time;
pub(crate) use freeze::{FreezeNews, FreezeOrder};
use job::Job;

use crate::heal::View;
use crate::limits::{REFRESHES, TASK_REPEAT_MS, WISH_KEPT_MS, WISHES_MAX};
use crate::state::access::Caller;
use crate::state::command::{Command, RollBack};
use crate::state::events::EventKind;
use crate::state::history::{Details, RequestId};
use crate::state::{Outcome, Refusal, State};

/// What somebody wants of the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wish {
    /// Snapshots of one instant.
    Snapshots {
        /// The volumes, each with the name of its snapshot.
        names: Vec<(VolumeId, String)>,
        /// What the snapshots share.
        details: Details,
    },
    /// A rollback.
    RollBack(RollBack),
}

/// How far a wish is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    /// It is committed.
    Done,
    /// The leader waits for what these words say.
    Waiting(String),
    /// It was not carried out.
    Refused(Refusal),
}

/// Pairs a proposal with its outcome.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Proposal(u64);

/// What the leader shall do.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "actions are carried out at once, and never stored"
)]
pub enum Action {
    /// Propose a command, and pass its outcome to [`SnapshotJobs::applied`].
    Propose {
        /// Names the outcome.
        proposal: Proposal,
        /// In whose name.
        by: Option<Caller>,
        /// The command.
        command: Command,
    },
    /// Send a task to a holder. It may be lost.
    Tell {
        /// The holder's process.
        client: ClientId,
        /// Its principal.
        principal: String,
        /// The task.
        task: Task,
    },
    /// Wake those who wait for this wish.
    Ended(RequestId),
}

/// The wishes that the leader works on.
#[derive(Debug, Default)]
pub struct SnapshotJobs {
    jobs: BTreeMap<RequestId, Job>,
    last_proposal: Proposal,
    /// The last event of the state that was looked at.
    last_event: u64,
    /// Volumes whose holders shall hear of a change: when next, and how often they were told.
    refreshes: BTreeMap<VolumeId, (Time, u8)>,
}

/// What a job may use during one step.
struct Turn<'a> {
    state: &'a State,
    view: &'a mut View,
    now: Time,
    /// The volumes with an attempt under way. A second attempt would end the first one with its number.
    busy: BTreeSet<VolumeId>,
    last_proposal: &'a mut Proposal,
    actions: Vec<Action>,
}

impl Wish {
    /// Its request.
    pub fn id(&self) -> RequestId {
        match self {
            Wish::Snapshots { details, .. } => details.id,
            Wish::RollBack(rollback) => rollback.id,
        }
    }

    fn is_done(&self, state: &State) -> bool {
        match self {
            Wish::Snapshots { names, details } => state.has_taken(names, details),
            Wish::RollBack(rollback) => state.has_rolled_back(rollback),
        }
    }
}

impl SnapshotJobs {
    /// The leader is known anew. Outcomes of earlier proposals may still come, and end no wish.
    pub fn reset(&mut self, state: &State) {
        *self = SnapshotJobs {
            last_proposal: self.last_proposal,
            last_event: state.last_event(),
            ..SnapshotJobs::default()
        };
    }

    /// Begins to work on a wish, or says how far it is. The work ends [`WISH_KEPT_MS`] after the last call.
    pub fn ask(&mut self, state: &State, now: Time, by: Option<Caller>, wish: Wish) -> Progress {
        let id = wish.id();
        if !self.jobs.contains_key(&id) {
            if wish.is_done(state) {
                return Progress::Done;
            }
            let name = by.as_ref().map(|by| &by.name);
            let own = self
                .jobs
                .values()
                .filter(|job| job.by.as_ref().map(|by| &by.name) == name);
            if self.jobs.len() >= WISHES_MAX.0 || own.count() >= WISHES_MAX.1 {
                return Progress::Refused(Refusal::new(Code::Busy, "many snapshots are being taken: try again"));
            }
        }
        let job = self.jobs.entry(id).or_insert_with(|| Job::new(wish.clone(), by, now));
        if job.wish != wish {
            return Progress::Refused(Refusal::new(
                Code::InvalidArgument,
                "another request has this id: generate a new one",
            ));
        }
        job.asked = now;
        let progress = job.progress(state);
        if job.is_over() {
            self.jobs.remove(&id);
        }
        progress
    }

    /// Takes an answer. The caller has checked that it comes from the principal that holds the volume.
    pub fn heard(&mut self, answer: TaskAnswer) {
        self.jobs.values_mut().for_each(|job| job.heard(&answer));
    }

    /// The open orders to freeze guests of this export.
    pub(crate) fn freeze_orders(
        &mut self,
        principal: &str,
        export: ExportId,
    ) -> impl Iterator<Item = &mut FreezeOrder> {
        let freezes = self.jobs.values_mut().filter_map(|job| job.freeze.as_mut());
        let orders = freezes.flat_map(|freeze| freeze.open_orders());
        orders.filter(move |order| order.principal == principal && order.guest.export == export)
    }

    /// Takes the outcome of a proposal. An unknown outcome comes as its refusal.
    pub fn applied(&mut self, proposal: Proposal, outcome: Result<Outcome, Refusal>) {
        // Only `EndAttempt` has this outcome, and no job waits for it.
        if let Ok(Outcome::Volume(id, _)) = outcome {
            self.refreshes.insert(id, (Time::ZERO, 0));
        } else if let Some(job) = self.jobs.values_mut().find(|job| job.proposal == Some(proposal)) {
            (job.proposal, job.outcome) = (None, Some(outcome));
        }
    }

    /// Does what is due. The leader calls it after each of the other calls, each applied command and each tick.
    pub fn step(&mut self, state: &State, view: &mut View, now: Time) -> Vec<Action> {
        self.follow(state);
        let busy = self.jobs.values().flat_map(Job::attempted).collect();
        let mut turn = Turn {
            state,
            view,
            now,
            busy,
            last_proposal: &mut self.last_proposal,
            actions: Vec::new(),
        };
        self.refreshes.retain(|id, (due, count)| {
            if *due <= now {
                // A repair worker shall not go on flattening a clone in the trash.
                let is_trash = state
                    .volumes()
                    .get(id)
                    .is_some_and(|it| it.trash.is_some() && it.history.origin.is_some());
                turn.tell(*id, if is_trash { Step::Settle } else { Step::Refresh });
                (*due, *count) = (turn.next_repetition(), *count + 1);
            }
            *count < REFRESHES
        });
        self.jobs.retain(|_, job| {
            let is_wanted = now.saturating_since(job.asked) < Duration::from_millis(WISH_KEPT_MS);
            if is_wanted {
                job.step(&mut turn)
            } else {
                job.stop(&mut turn)
            }
            is_wanted
        });
        turn.actions
    }

    /// Finds in the events which holders have news, whoever has proposed the change.
    fn follow(&mut self, state: &State) {
        for (_, event) in state.events_after(self.last_event) {
            let changed = event.volume.and_then(|id| match event.kind {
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
    }
}

impl Turn<'_> {
    fn propose(&mut self, by: Option<Caller>, command: impl Into<Command>) -> Proposal {
        self.last_proposal.0 += 1;
        self.actions.push(Action::Propose {
            proposal: *self.last_proposal,
            by,
            command: command.into(),
        });
        *self.last_proposal
    }

    /// Sends a task to the volume's holder, if it has one.
    fn tell(&mut self, id: VolumeId, step: Step) {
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
            self.actions.push(Action::Tell {
                client: holder.client,
                principal: holder.principal.clone(),
                task,
            });
        }
    }

    fn next_repetition(&self) -> Time {
        self.now + Duration::from_millis(TASK_REPEAT_MS)
    }
}
