//! The answer to `cairn explain stop`.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::admin;
use cairn_api::admin::{ExplainStopRequest, ExplainStopResponse, VolumeNames};
use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};

use crate::api::convert::members;
use crate::api::nodes::device_named;
use crate::limits::UNHEALTHY_MAX;
use crate::server::driver::World;
use crate::state::access::{Access, Rpc};
use crate::state::stop::Outage;
use crate::state::{Refusal, State};

/// A trial on one machine uses these for all its processes. They tell no hosts apart.
const LOCAL_HOSTS: [&str; 3] = ["127.0.0.1", "[::1]", "localhost"];

pub(crate) fn stop(
    world: &World<'_>,
    access: &Access,
    request: &ExplainStopRequest,
) -> Result<ExplainStopResponse, Refusal> {
    world.state.check_not_recovering()?;
    let state = world.state;
    let nodes: BTreeSet<NodeId> = request.node_ids.iter().map(|id| NodeId(*id)).collect();
    nodes.iter().try_for_each(|id| state.node(*id).map(drop))?;
    let single = request
        .device
        .as_ref()
        .map(|uuid| device_named(state, uuid))
        .transpose()?;
    let stops = |id: &DeviceId| single == Some(*id) || nodes.contains(&state.devices()[id].node);
    let devices = nodes.iter().flat_map(|node| state.devices_of(*node)).map(|(id, _)| *id);
    let mut outage = Outage::new(state, devices.chain(single), |group, device| {
        world.is_sound(group, device)
    });

    let beside = members_beside(state);
    let members_of = |node: &NodeId| beside.get(node).cloned().unwrap_or_default();
    let others = state.nodes().iter().filter(|(id, _)| !nodes.contains(id));
    let (away, others): (Vec<_>, Vec<_>) = others.partition(|(_, node)| node.maintenance_until_ms.is_some());
    let hit: BTreeSet<u64> = nodes.iter().flat_map(members_of).collect();
    let mut down = hit.clone();
    down.extend(away.iter().flat_map(|(id, _)| members_of(id)));
    down.extend(
        members(world)
            .iter()
            .filter(|member| member.state() != admin::State::Up)
            .map(|member| member.id),
    );
    let leaves_majority = |down: &BTreeSet<u64>| down.len() * 2 < state.members().len();

    let mut answer = ExplainStopResponse {
        stopped: Some(names(world, access, &with_clones(world, &outage.stopped, stops))),
        one_replica_left: Some(names(world, access, &outage.one_replica_left)),
        metadata_stops: !hit.is_empty() && !leaves_majority(&down),
        member_ids: hit.into_iter().collect(),
        more: Vec::new(),
        in_maintenance: away.iter().map(|(_, node)| node.name.clone()).collect(),
        some_unknown: world.is_anything_unknown(),
    };
    if request.more && outage.stopped.is_empty() {
        for (id, node) in others {
            let with_it = &down | &members_of(id);
            if world.soft.is_alive(*id, world.now) && leaves_majority(&with_it) && outage.try_stop(*id) {
                down = with_it;
                answer.more.push(node.name.clone());
            }
        }
    }
    Ok(answer)
}

/// A clone stops too if a group of an origin has no replica left.
fn with_clones(
    world: &World<'_>,
    stopped: &BTreeSet<VolumeId>,
    stops: impl Fn(&DeviceId) -> bool,
) -> BTreeSet<VolumeId> {
    let is_unreadable = |&volume: &VolumeId| {
        world.state.groups_of(volume).any(|(index, group)| {
            group
                .in_sync
                .iter()
                .all(|device| stops(device) || !world.is_sound(GroupId { volume, index }, device))
        })
    };
    stopped | &world.state.clones_of(stopped.iter().copied().filter(is_unreadable))
}

/// For each node, the metadata servers whose addresses name its host.
fn members_beside(state: &State) -> BTreeMap<NodeId, BTreeSet<u64>> {
    let mut beside: BTreeMap<NodeId, BTreeSet<u64>> = BTreeMap::new();
    for (id, member) in state.members() {
        let host = host_of(&member.address);
        if LOCAL_HOSTS.contains(&host) {
            continue;
        }
        for device in state.devices().values().filter(|device| device.is_in_use()) {
            let is_named = state.node(device.node).is_ok_and(|node| node.domain.host == host);
            if is_named || device.addresses.iter().any(|address| host_of(address) == host) {
                beside.entry(device.node).or_default().insert(*id);
            }
        }
    }
    beside
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn names(world: &World<'_>, access: &Access, volumes: &BTreeSet<VolumeId>) -> VolumeNames {
    let visible = volumes.iter().filter(|id| world.reaches(access, Rpc::GetVolume, **id));
    VolumeNames {
        count: volumes.len() as u64,
        names: visible
            .take(UNHEALTHY_MAX)
            .map(|id| world.state.volumes()[id].name.clone())
            .collect(),
    }
}
