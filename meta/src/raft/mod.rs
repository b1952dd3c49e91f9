//! The Raft adapter: a sans-I/O [`MetaNode`] around `raft::RawNode`, driven in one thread.

mod api;
mod inbound;
pub mod message;
mod node;
mod storage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use api::{Answer, Applied, MetaAction, MetaStatus, NodeConfig, NodeError, PeerProgress, StepError, Ticket};
pub use node::MetaNode;
use raft::eraftpb::Snapshot;

use crate::log::Stored;
use crate::state::model::{Member, State};

/// The first log of a simulated cluster, whose members all begin together.
pub fn bootstrap(members: BTreeMap<u64, Member>) -> Stored {
    bootstrap_with(&State::new(members))
}

/// The first log of a cluster that begins with this state.
pub fn bootstrap_with(state: &State) -> Stored {
    Stored::bootstrap(Snapshot {
        data: state.encode().into(),
        ..first_snapshot(state)
    })
}

/// Raft's record of a first state, without data.
pub(crate) fn first_snapshot(state: &State) -> Snapshot {
    let mut snapshot = Snapshot::default();
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (1, 1);
    metadata.mut_conf_state().voters = state.members().keys().copied().collect();
    snapshot
}
