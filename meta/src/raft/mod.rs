//! The Raft adapter: a sans-I/O [`MetaNode`] around `raft::RawNode`, driven in one thread.

mod api;
pub mod envelope;
mod inbound;
pub mod message;
mod node;
mod storage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use api::{
    AppliedChange, MetaAction, MetaStatus, NodeConfig, NodeError, PeerProgress, RequestOutcome, StepError, Ticket,
};
pub use node::MetaNode;
use raft::eraftpb::Snapshot;

use crate::log::LogContents;
use crate::state::model::{Member, State};

/// Returns the initial log contents for a simulated cluster whose `members` all start together.
pub fn bootstrap(members: BTreeMap<u64, Member>) -> LogContents {
    bootstrap_with(&State::new(members))
}

/// Returns the initial log contents for a cluster that starts from `state`.
pub fn bootstrap_with(state: &State) -> LogContents {
    LogContents::bootstrap(Snapshot {
        data: state.encode().into(),
        ..first_snapshot(state)
    })
}

/// Returns Raft's snapshot record (index 1, term 1, voters) for a cluster's initial `state`, without the state data.
pub fn first_snapshot(state: &State) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (1, 1);
    metadata.mut_conf_state().voters = state.members().keys().copied().collect();
    snapshot
}
