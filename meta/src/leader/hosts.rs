//! Checks a host's setup, and decides whether a host may shut down now.
//!
//! *Why the leader records which hosts are leaving:* 1. Two of three hosts shut down at once. 2. Each is told that the
//! other two are enough. 3. Both stop, and the guests on the third host cannot write their last blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::admin;
use cairn_api::internal::*;
use cairn_proto::ids::{DeviceId, NodeId, VolumeId};
use cairn_proto::time::Time;
use cairn_trust::Role;

use crate::convert::members;
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{LEAVING_MS, META_MEMBERS_MAX};
use crate::queries::stop::with_clones;
use crate::state::access::{Access, Rpc};
use crate::state::cluster::restarts::Server;
use crate::state::model::DeviceState;
use crate::state::replicas::outage::Outage;
use crate::state::{Refusal, State};

/// The leader's in-memory record of the shutdowns it has approved and the member ids it has offered to hosts. Advisory
/// only: data safety does not depend on it.
#[derive(Debug, Default)]
pub(crate) struct HostApprovals {
    /// Nodes whose shutdown was approved, with the time until which each counts as stopped.
    leaving_nodes: BTreeMap<NodeId, Time>,
    leaving_members: BTreeMap<u64, Time>,
    /// Raft member ids offered to joining hosts, by caller name, so that hosts that join concurrently get different
    /// ids.
    offered_ids: BTreeMap<String, u64>,
}

impl HostApprovals {
    fn offer_id(&mut self, state: &State, caller: &str) -> u64 {
        let offered = &mut self.offered_ids;
        offered.retain(|_, id| !state.members().contains_key(id) && !state.was_member(*id));
        let used = state
            .members()
            .keys()
            .chain(state.former_members())
            .chain(offered.values());
        let next = used.max().map_or(1, |highest| highest.saturating_add(1));
        if offered.len() > META_MEMBERS_MAX {
            offered.pop_first();
        }
        *offered.entry(caller.to_string()).or_insert(next)
    }
}

fn node_named(state: &State, name: &str) -> Option<NodeId> {
    state.lookup().nodes_by_name.of(name).next().copied()
}

impl Leader {
    /// Returns what the cluster knows about a host that is being set up, and offers it a member id if it wants one.
    ///
    /// # Errors
    /// This server is not the leader, or the caller may not ask about that node.
    pub fn handle_host_check(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: &CheckHostRequest,
    ) -> Result<CheckHostResponse, Refusal> {
        cx.check_leader()?;
        if !request.address.is_empty() || !request.node.is_empty() {
            access.check(Rpc::Leave)?;
        }
        let state = cx.state;
        let node = node_named(cx.state, &request.node);
        let devices = node.into_iter().flat_map(|node| state.devices_of(node));
        let up = devices.filter(|(id, device)| device.state == DeviceState::Active && self.view(cx).is_device_live(id));
        let up = Vec::from_iter(up.map(|(id, _)| id));
        let io_engines = BTreeSet::from_iter(up.iter().filter_map(|id| self.io_engine(id)));
        let gets_id = request.wants_member_id && access.roles.has(Role::Operator);
        // Until a reserved node has restarted, the leader's observations are those of its previous run.
        let reservation = |node: NodeId| state.upgrade.reserved.get(&Server::Node(node));
        let has_restarted = |node| reservation(node).is_none_or(|it| it.has_restarted);
        let has_caught_up = |node| has_restarted(node) && self.view(cx).has_caught_up([node].into_iter());
        Ok(CheckHostResponse {
            has_caught_up: request.wants_caught_up && node.is_some_and(has_caught_up),
            unix_ms: self.view(cx).clocks().stamp_ms(),
            unreachable: None,
            credentials: self.view(cx).credential_uses(access, &request.credentials)?,
            node_principal: node.map(|node| state.nodes()[&node].principal.clone()),
            devices_up: up.len() as u32,
            paths: match request.wants_paths {
                true => self.view(cx).all_path_targets(),
                false => Vec::new(),
            },
            io_engines: io_engines.into_iter().map(str::to_string).collect(),
            member_id: gets_id.then(|| self.hosts.offer_id(state, &access.name)),
        })
    }

    /// Decides whether a host may shut down now. If so, it counts as stopped for the next hosts that ask.
    ///
    /// # Errors
    /// This server is not the leader, or the caller may not speak for that host.
    pub fn handle_leave(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: &LeaveRequest,
    ) -> Result<LeaveResponse, Refusal> {
        cx.check_leader()?;
        let state = cx.state;
        let now = cx.now;
        let node = node_named(state, &request.node);
        let member = Some(request.member_id).filter(|id| state.members().contains_key(id));
        if member.is_some() || node.is_some_and(|node| state.nodes()[&node].principal != access.name) {
            access.check(Rpc::SetMaintenance)?;
        }
        self.hosts.leaving_nodes.retain(|_, until| *until > now);
        self.hosts.leaving_members.retain(|_, until| *until > now);
        let needed = shutdown_blocker(&self.view(cx), node, member);
        if needed.is_none() {
            let approvals = &mut self.hosts;
            let until = now + Duration::from_millis(LEAVING_MS);
            approvals.leaving_nodes.extend(node.map(|node| (node, until)));
            approvals.leaving_members.extend(member.map(|member| (member, until)));
        }
        Ok(LeaveResponse { needed })
    }
}

/// Returns the reason why running VMs still need the storage node `node` or the metadata server `member`, or `None` if
/// both may shut down.
fn shutdown_blocker(cluster: &ClusterView<'_>, node: Option<NodeId>, member: Option<u64>) -> Option<String> {
    let state = cluster.state;
    let approvals = &cluster.leader.hosts;
    let mut held = state
        .watchlist()
        .clients
        .values()
        .flat_map(|held| &held.volumes)
        .peekable();
    held.peek()?;
    if cluster.is_anything_unknown() {
        return Some("a newly elected leader is still checking which nodes and clients are up".to_string());
    }
    // A guest that has just attached has not reported yet, so every guest counts as alive until it is known to be dead.
    let has_guest = |id: &VolumeId| {
        state.volumes()[id].is_held_for_guest()
            && cluster
                .leader
                .term
                .observations
                .displaceable(*id, state, cluster.now)
                .is_none()
    };
    held.find(|id| has_guest(id))?;

    let is_leaving = |id: &DeviceId| approvals.leaving_nodes.contains_key(&state.devices()[id].node);
    let own = node
        .into_iter()
        .flat_map(|node| state.devices_of(node))
        .map(|(id, _)| *id);
    let own = Vec::from_iter(own.filter(|id| cluster.is_device_live(id)));
    let outage = Outage::new(state, own.clone(), |group, id| {
        !is_leaving(id) && cluster.is_replica_healthy(group, id)
    });
    let stopped = with_clones(cluster, &outage.stopped, |id| own.contains(id) || is_leaving(id));
    let count = stopped.iter().filter(|id| has_guest(id)).count();
    if count > 0 {
        return Some(format!("volumes in use would become unavailable ({count})"));
    }

    // Meta must keep its quorum: exports call it to release their volumes, and waiting hosts call it to leave.
    let mut staying = members(cluster);
    staying.retain(|it| it.state() == admin::State::Up && !approvals.leaving_members.contains_key(&it.id));
    let is_needed = staying.iter().any(|it| Some(it.id) == member) && (staying.len() - 1) * 2 <= state.members().len();
    is_needed.then(|| "volumes are in use, and the metadata servers would lose quorum".to_string())
}
