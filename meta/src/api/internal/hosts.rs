//! The gRPC service `Hosts`: checks a host's setup, and decides whether a host may shut down now.
//!
//! *Why the leader records which hosts are leaving:* 1. Two of three hosts shut down at once. 2. Each is told that the
//! other two are enough. 3. Both stop, and the guests on the third host cannot write their last blocks.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use cairn_api::admin;
use cairn_api::internal::*;
use cairn_proto::ids::{DeviceId, NodeId, VolumeId};
use cairn_proto::time::Time;
use cairn_trust::Role;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::convert::{invalid, members};
use crate::api::explain::with_clones;
use crate::limits::{CONNECT_BACK_MS, LEAVING_MS, META_MEMBERS_MAX};
use crate::server::driver::Context;
use crate::state::access::{Access, Rpc};
use crate::state::model::DeviceState;
use crate::state::outage::Outage;
use crate::state::{Refusal, State};

service! {
    "cairn.internal.v1.Hosts" {
        CheckHost: unary(check_host),
        Leave: unary(leave),
    }
}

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
            .chain(&state.former_members)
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

async fn check_host(call: Call, request: CheckHostRequest) -> Result<CheckHostResponse, Status> {
    let address = Some(&request.address).filter(|address| !address.is_empty());
    let address = address.map(|address| address.parse::<SocketAddr>()).transpose();
    let address = address.map_err(|_| refusal_status(invalid("write the address as IP:PORT")))?;
    let read = call.read(move |world, access| {
        world.check_leader()?;
        if address.is_some() || !request.node.is_empty() {
            access.check(Rpc::Leave)?;
        }
        let state = world.state;
        let node = node_named(world.state, &request.node);
        let devices = node.into_iter().flat_map(|node| state.devices_of(node));
        let up = devices.filter(|(id, device)| device.state == DeviceState::Active && world.is_device_live(id));
        let up = Vec::from_iter(up.map(|(id, _)| id));
        let io_engines = BTreeSet::from_iter(up.iter().filter_map(|id| world.leader.io_engine(id)));
        let gets_id = request.wants_member_id && access.roles.has(Role::Operator);
        Ok(CheckHostResponse {
            unix_ms: world.clocks().stamp_ms(),
            unreachable: None,
            node_principal: node.map(|node| state.nodes()[&node].principal.clone()),
            devices_up: up.len() as u32,
            io_engines: io_engines.into_iter().map(str::to_string).collect(),
            member_id: gets_id.then(|| world.leader.hosts.offer_id(state, &access.name)),
        })
    });
    let mut response = read.await?;
    if let Some(address) = address {
        let connect = tokio::net::TcpStream::connect(address);
        response.unreachable = match tokio::time::timeout(Duration::from_millis(CONNECT_BACK_MS), connect).await {
            Ok(connected) => connected.err().map(|error| error.to_string()),
            Err(_) => Some("no answer".to_string()),
        };
    }
    Ok(response)
}

async fn leave(call: Call, request: LeaveRequest) -> Result<LeaveResponse, Status> {
    call.read(move |world, access| decide_leave(world, access, &request))
        .await
}

fn decide_leave(world: &mut Context<'_>, access: &Access, request: &LeaveRequest) -> Result<LeaveResponse, Refusal> {
    world.check_leader()?;
    let state = world.state;
    let now = world.now;
    let node = node_named(state, &request.node);
    let member = Some(request.member_id).filter(|id| state.members().contains_key(id));
    if member.is_some() || node.is_some_and(|node| state.nodes()[&node].principal != access.name) {
        access.check(Rpc::SetMaintenance)?;
    }
    world.leader.hosts.leaving_nodes.retain(|_, until| *until > now);
    world.leader.hosts.leaving_members.retain(|_, until| *until > now);
    let needed = shutdown_blocker(world, node, member);
    if needed.is_none() {
        let approvals = &mut world.leader.hosts;
        let until = now + Duration::from_millis(LEAVING_MS);
        approvals.leaving_nodes.extend(node.map(|node| (node, until)));
        approvals.leaving_members.extend(member.map(|member| (member, until)));
    }
    Ok(LeaveResponse { needed })
}

/// Returns the reason why running guests still need `node` or the metadata server `member`, or `None` if both may stop.
fn shutdown_blocker(world: &Context<'_>, node: Option<NodeId>, member: Option<u64>) -> Option<String> {
    let state = world.state;
    let approvals = &world.leader.hosts;
    let mut held = state
        .watchlist()
        .clients
        .values()
        .flat_map(|held| &held.volumes)
        .peekable();
    held.peek()?;
    if world.is_anything_unknown() {
        return Some("a new leader is finding out who is there".to_string());
    }
    // A guest that has just attached has not reported yet, so every guest counts as alive until it is known to be dead.
    let has_guest = |id: &VolumeId| {
        state.volumes()[id].is_held_for_guest() && world.leader.heal.displaceable(*id, state, world.now).is_none()
    };
    held.find(|id| has_guest(id))?;

    let is_leaving = |id: &DeviceId| approvals.leaving_nodes.contains_key(&state.devices()[id].node);
    let own = node
        .into_iter()
        .flat_map(|node| state.devices_of(node))
        .map(|(id, _)| *id);
    let own = Vec::from_iter(own.filter(|id| world.is_device_live(id)));
    let outage = Outage::new(state, own.clone(), |group, id| {
        !is_leaving(id) && world.is_replica_healthy(group, id)
    });
    let stopped = with_clones(world, &outage.stopped, |id| own.contains(id) || is_leaving(id));
    let count = stopped.iter().filter(|id| has_guest(id)).count();
    if count > 0 {
        return Some(format!("volumes in use would stop ({count})"));
    }

    // Meta must keep its quorum: exports call it to release their volumes, and waiting hosts call it to leave.
    let mut staying = members(world);
    staying.retain(|it| it.state() == admin::State::Up && !approvals.leaving_members.contains_key(&it.id));
    let is_needed = staying.iter().any(|it| Some(it.id) == member) && (staying.len() - 1) * 2 <= state.members().len();
    is_needed.then(|| "volumes are in use, and the metadata servers would lose their majority".to_string())
}
