//! Simulates the snapshot handling of the metadata leader's service: connects the production [`SnapshotJobs`] to Raft
//! and to the holders.

use std::collections::BTreeMap;

use cairn_meta::leader::snapshot_jobs::{Action, JobRequest, Progress, Proposal, SnapshotJobs};
use cairn_meta::raft::{self, Ticket};
use cairn_meta::state::Refusal;
use cairn_meta::state::command::{Command, VolumeRef};
use cairn_meta::state::model::State;
use cairn_proto::ids::{Layer, VolumeId};

use super::{Ctx, MetaActor, Output, placed, unix_ms};
use crate::sim::msg::{Answer, Msg};
use crate::sim::setup::process_of;

/// A user's request to the metadata leader. Any such request may be retried.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Order {
    /// Snapshots, or a rollback.
    Wish(JobRequest),
    /// Anything that is one command.
    Command(Command),
}

/// The party that is waiting for the outcome of a Raft proposal.
pub(super) enum Proposer {
    SnapshotJobs(Proposal),
    Order(usize),
}

#[derive(Default)]
pub(super) struct Orders {
    pub(super) snapshot_jobs: SnapshotJobs,
    pub(super) proposed: BTreeMap<Ticket, Proposer>,
}

impl MetaActor {
    /// Whether it takes itself for the leader.
    pub fn leads(&self) -> bool {
        self.node.is_ready_leader()
    }

    pub(super) fn take_order(&mut self, ctx: &mut Ctx<'_>, number: usize, order: Order) {
        match order {
            _ if !self.leads() => {}
            Order::Wish(wish) => match self.orders.snapshot_jobs.submit(self.node.state(), ctx.now, None, wish) {
                Progress::Done => ctx.out.push(Output::OrderEnded(number, Ok(()))),
                Progress::Refused(refusal) => ctx.out.push(Output::OrderEnded(number, Err(refusal))),
                Progress::Waiting(words) => ctx.note(format_args!("order {number} waits for {words}")),
            },
            Order::Command(command) => self.propose_for(ctx, Proposer::Order(number), command),
        }
    }

    fn propose_for(&mut self, ctx: &mut Ctx<'_>, proposer: Proposer, command: Command) {
        let ticket = self.ticket();
        let command = self.healing.complete(self.node.state(), ctx.now, command);
        ctx.note(format_args!("proposes {command:?}"));
        self.orders.proposed.insert(ticket, proposer);
        self.node.propose(ticket, unix_ms(ctx.now), command);
    }

    pub(super) fn proposal_ended(&mut self, ctx: &mut Ctx<'_>, proposer: Proposer, answer: raft::RequestOutcome) {
        match (proposer, answer) {
            (Proposer::Order(number), raft::RequestOutcome::Applied(result)) => {
                ctx.out.push(Output::OrderEnded(number, result.map(drop)))
            }
            (Proposer::SnapshotJobs(proposal), raft::RequestOutcome::Applied(result)) => {
                self.orders.snapshot_jobs.applied(proposal, *result)
            }
            (
                Proposer::SnapshotJobs(proposal),
                raft::RequestOutcome::Refused(refusal) | raft::RequestOutcome::Unknown(refusal),
            ) => {
                self.orders.snapshot_jobs.applied(proposal, Err(refusal));
            }
            _ => {}
        }
    }

    /// Lets the snapshot scheduler work until it has nothing to do, or the log is being written.
    pub(super) fn run_snapshot_jobs(&mut self, ctx: &mut Ctx<'_>) {
        while self.writing_until.is_none() && self.leads() {
            let actions = self
                .orders
                .snapshot_jobs
                .step(self.node.state(), &mut self.healing.view, ctx.now);
            if actions.is_empty() {
                return;
            }
            for action in actions {
                match action {
                    Action::Propose { proposal, command, .. } => {
                        self.propose_for(ctx, Proposer::SnapshotJobs(proposal), command)
                    }
                    Action::SendTask { client, task, .. } => ctx.send(process_of(client), Msg::Task(client, task)),
                    Action::Ended(_) => {}
                }
            }
            self.drive(ctx);
        }
    }
}

/// The snapshot, if one is named, and then the origins of the volume.
pub(super) fn sources(state: &State, id: VolumeId, snapshot: Option<Layer>) -> Result<Answer, Refusal> {
    let (_, volume) = state.find(&VolumeRef::Id(id))?;
    snapshot.map(|layer| volume.snapshot(layer)).transpose()?;
    let origins = state
        .origins_of(id)
        .into_iter()
        .map(|origin| (origin.volume, origin.layer));
    let chain = snapshot.map(|layer| (id, layer)).into_iter().chain(origins);
    let chain: Vec<_> = chain
        .filter_map(|(id, layer)| Some((placed(state, id)?, layer)))
        .collect();
    let origin_size = chain
        .last()
        .map_or(volume, |(last, _)| &last.volume)
        .history
        .origin
        .map(|origin| cairn_proto::units::ByteSize(origin.size_bytes));
    let end = cairn_client::core::api::ChainEnd::of(origin_size, state.is_origin_gone(id));
    Ok(Answer::Sources { chain, end })
}
