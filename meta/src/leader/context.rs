//! The inputs that accompany every call of the leader, and the read-only view that combines them with its soft state.

use cairn_api::Code;
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;

use crate::leader::Leader;
use crate::log::LogStore;
use crate::raft::{MetaNode, MetaStatus};
use crate::state::Refusal;
use crate::state::access::{Access, Caller, Rpc};
use crate::state::model::State;

/// The moment at which the [`Leader`] is called: the replicated state, Raft's status and both clocks.
#[derive(Clone, Debug)]
pub struct Context<'a> {
    /// The state after the last log entry that this server has applied.
    pub state: &'a State,
    /// This server's Raft status.
    pub status: MetaStatus,
    /// Whether this server is the leader and has applied everything that earlier leaders committed.
    pub is_leader: bool,
    /// The monotonic clock, for timeouts.
    pub now: Time,
    /// This server's wall clock, as Unix time in milliseconds. It may be wrong, so decisions use
    /// [`ClusterView::clocks`].
    pub unix_ms: u64,
}

impl<'a> Context<'a> {
    /// Returns the context of the Raft member `node` at the given times.
    pub fn of<L: LogStore>(node: &'a MetaNode<L>, now: Time, unix_ms: u64) -> Context<'a> {
        Context {
            state: node.state(),
            status: node.status(),
            is_leader: node.is_ready_leader(),
            now,
            unix_ms,
        }
    }

    /// Fails unless this server is the leader and is ready to serve.
    pub fn check_leader(&self) -> Result<(), Refusal> {
        check_leader(self.is_leader, &self.status)
    }
}

fn check_leader(is_leader: bool, status: &MetaStatus) -> Result<(), Refusal> {
    if is_leader {
        return Ok(());
    }
    if status.leader == status.id {
        return Err(Refusal::new(
            Code::NotReady,
            "a newly elected leader is still taking over: try again",
        ));
    }
    Err(Refusal::new(
        Code::NotLeader,
        "this metadata server is not the leader: send the request to the leader",
    ))
}

/// The cluster as one metadata server knows it at one moment: a [`Context`] together with the soft state. Health checks
/// and read-only requests are functions of this view.
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    pub leader: &'a Leader,
    pub state: &'a State,
    pub status: &'a MetaStatus,
    pub is_leader: bool,
    pub now: Time,
    pub unix_ms: u64,
}

impl Leader {
    /// Returns the read-only view of the cluster in the context `cx`.
    pub fn view<'a>(&'a self, cx: &'a Context<'_>) -> ClusterView<'a> {
        ClusterView {
            leader: self,
            state: cx.state,
            status: &cx.status,
            is_leader: cx.is_leader,
            now: cx.now,
            unix_ms: cx.unix_ms,
        }
    }

    /// Returns the permissions of `caller`. On the leader, also records that the caller's key was used.
    ///
    /// # Errors
    /// The caller's key is unknown, revoked or expired.
    pub fn admit(&mut self, cx: &Context<'_>, caller: &Caller) -> Result<Access, Refusal> {
        self.start_over_if_paused(cx);
        let access = cx.state.access(caller, self.view(cx).clocks().expiry_ms())?;
        if cx.is_leader {
            self.term.keys.record_use(cx.state, caller);
        }
        Ok(access)
    }
}

impl ClusterView<'_> {
    /// Fails unless this server is the leader and is ready to serve.
    pub fn check_leader(&self) -> Result<(), Refusal> {
        check_leader(self.is_leader, self.status)
    }

    /// Whether `access` permits `rpc` on volume `id`. False if the volume does not exist.
    pub fn may_access(&self, access: &Access, rpc: Rpc, id: VolumeId) -> bool {
        let volume = self.state.volumes().get(&id);
        volume.is_some_and(|volume| access.permits(rpc, &volume.tenant, self.repairs(access, id)))
    }

    /// Returns whether the caller has volume `id` attached for writing.
    pub fn holds(&self, access: &Access, id: VolumeId) -> bool {
        let holder = self.state.volumes().get(&id).and_then(|volume| volume.holder.as_ref());
        holder.is_some_and(|holder| holder.principal == access.name)
    }

    /// Returns whether one of the caller's nodes is assigned to repair volume `id`, or the caller still has the volume
    /// attached for writing.
    pub fn repairs(&self, access: &Access, id: VolumeId) -> bool {
        let node = self
            .leader
            .term
            .observations
            .tasks
            .get(&id)
            .and_then(|task| self.state.nodes().get(&task.node));
        node.is_some_and(|node| node.principal == access.name) || self.holds(access, id)
    }
}
