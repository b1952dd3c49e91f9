//! Implements `cairn explain stop`: predicts how stopping some hosts or a device would affect volumes, guests and the
//! metadata quorum.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::admin::{self, ExplainStopRequest, ExplainStopResponse, VolumeNames};
use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};

use crate::convert::{device_named, members};
use crate::leader::ClusterView;
use crate::limits::UNHEALTHY_MAX;
use crate::state::access::{Access, Rpc};
use crate::state::cluster::exports::Export;
use crate::state::hosts::{host_of, hosts_of_node};
use crate::state::replicas::outage::Outage;
use crate::state::{Refusal, State};

/// Loopback host names. All processes of a single-machine test cluster use them, so they do not identify a host.
pub(crate) const LOCAL_HOSTS: [&str; 3] = ["127.0.0.1", "[::1]", "localhost"];

/// Predicts what would stop if the hosts or the device in `request` went down now.
pub fn predict_stop(
    cluster: &ClusterView<'_>,
    access: &Access,
    request: &ExplainStopRequest,
) -> Result<ExplainStopResponse, Refusal> {
    cluster.state.check_not_recovering()?;
    let state = cluster.state;
    let exports = ExportsByHost::of(state);
    let (nodes, served) = exports.stopping(cluster, request)?;
    let single = request
        .device
        .as_ref()
        .map(|uuid| device_named(state, uuid))
        .transpose()?;
    let stops = |id: &DeviceId| single == Some(*id) || nodes.contains(&state.devices()[id].node);
    let devices = nodes.iter().flat_map(|node| state.devices_of(*node)).map(|(id, _)| *id);
    let mut outage = Outage::new(state, devices.chain(single), |group, device| {
        cluster.is_replica_healthy(group, device)
    });

    let beside = colocated_members(state);
    let members_of = |node: &NodeId| beside.get(node).cloned().unwrap_or_default();
    let others = state.nodes().iter().filter(|(id, _)| !nodes.contains(id));
    let (away, others): (Vec<_>, Vec<_>) = others.partition(|(_, node)| node.maintenance_until_ms.is_some());
    let hit: BTreeSet<u64> = nodes.iter().flat_map(members_of).collect();
    let mut down = hit.clone();
    down.extend(away.iter().flat_map(|(id, _)| members_of(id)));
    down.extend(
        members(cluster)
            .iter()
            .filter(|member| member.state() != admin::State::Up || state.is_member_in_maintenance(member.id))
            .map(|member| member.id),
    );
    let leaves_majority = |down: &BTreeSet<u64>| down.len() * 2 < state.members().len();

    let mut response = ExplainStopResponse {
        stopped: Some(names(cluster, access, &with_clones(cluster, &outage.stopped, stops))),
        one_replica_left: Some(names(cluster, access, &outage.one_replica_left)),
        metadata_stops: !hit.is_empty() && !leaves_majority(&down),
        member_ids: hit.into_iter().collect(),
        more: Vec::new(),
        guest_count: served.len() as u64,
        guests: crate::queries::exports::guests(cluster, access, &served),
        in_maintenance: away.iter().map(|(_, node)| node.name.clone()).collect(),
        some_unknown: cluster.is_anything_unknown(),
    };
    if request.more && outage.stopped.is_empty() {
        for (id, node) in others {
            let with_it = &down | &members_of(id);
            let is_idle = !exports.on_host_of(*id).any(|export| state.has_guests(export));
            if cluster.leader.is_alive(*id, cluster.now) && is_idle && leaves_majority(&with_it) && outage.try_stop(*id)
            {
                down = with_it;
                response.more.push(node.name.clone());
            }
        }
    }
    Ok(response)
}

/// Index of the exports (the processes that serve volumes to VMs) by host name and by IP address.
struct ExportsByHost<'a> {
    state: &'a State,
    exports: BTreeMap<&'a str, Vec<&'a Export>>,
}

impl<'a> ExportsByHost<'a> {
    fn of(state: &'a State) -> Self {
        let mut exports: BTreeMap<&str, Vec<&Export>> = BTreeMap::new();
        for export in state.exports.values() {
            for host in hosts_of_export(export) {
                exports.entry(host).or_default().push(export);
            }
        }
        ExportsByHost { state, exports }
    }

    fn on(&self, host: &str) -> &[&'a Export] {
        self.exports.get(host).map_or(&[], Vec::as_slice)
    }

    fn on_host_of(&self, node: NodeId) -> impl Iterator<Item = &'a Export> {
        hosts_of_node(self.state, node).flat_map(|host| self.on(host)).copied()
    }

    /// Returns the nodes on the hosts that `request` would stop, and the volumes served by the exports on those hosts.
    /// Omits the volumes whose remote hosts would continue on another path.
    fn stopping(
        &self,
        cluster: &ClusterView<'_>,
        request: &ExplainStopRequest,
    ) -> Result<(BTreeSet<NodeId>, BTreeSet<VolumeId>), Refusal> {
        let state = self.state;
        let mut nodes = BTreeSet::from_iter(request.node_ids.iter().map(|id| NodeId(*id)));
        nodes.iter().try_for_each(|id| state.node(*id).map(drop))?;
        let named = BTreeSet::from_iter(&request.exports).into_iter().map(|name| {
            state.exports.get(name).ok_or_else(|| {
                let message =
                    format!("node or export `{name}` not found: see `cairn node list` and `cairn export list`");
                Refusal::new(cairn_api::Code::NodeNotFound, message)
            })
        });
        let mut exports = named.collect::<Result<Vec<_>, _>>()?;
        let mut hosts = BTreeSet::from_iter(exports.iter().copied().flat_map(hosts_of_export));
        if !hosts.is_empty() {
            nodes.extend(
                state
                    .nodes()
                    .keys()
                    .filter(|id| hosts_of_node(state, **id).any(|host| hosts.contains(host))),
            );
        }
        hosts.extend(nodes.iter().flat_map(|id| hosts_of_node(state, *id)));
        exports.extend(hosts.iter().flat_map(|host| self.on(host)).copied());
        let served = exports.iter().flat_map(|it| state.volumes_of_export(it));
        Ok((
            nodes,
            served.filter(|id| !cluster.can_fail_over(*id, &exports)).collect(),
        ))
    }
}

pub(crate) fn hosts_of_export(export: &Export) -> impl Iterator<Item = &str> {
    [export.host.as_str(), host_of(&export.from)]
        .into_iter()
        .filter(|host| !LOCAL_HOSTS.contains(host))
}

/// Returns the volumes in `stopped`, which a simulated outage makes unavailable, plus the clones that would become
/// unavailable with them. A clone is affected if a volume that it was cloned from has a group with no readable replica
/// left. `stops` tells whether a device is part of the outage.
pub(crate) fn with_clones(
    cluster: &ClusterView<'_>,
    stopped: &BTreeSet<VolumeId>,
    stops: impl Fn(&DeviceId) -> bool,
) -> BTreeSet<VolumeId> {
    let is_unreadable = |&volume: &VolumeId| {
        cluster.state.groups_of(volume).any(|(index, group)| {
            group
                .in_sync
                .iter()
                .all(|device| stops(device) || !cluster.is_replica_healthy(GroupId { volume, index }, device))
        })
    };
    stopped | &cluster.state.clones_of(stopped.iter().copied().filter(is_unreadable))
}

/// Maps each node to the metadata servers on the same host, as judged by their addresses.
fn colocated_members(state: &State) -> BTreeMap<NodeId, BTreeSet<u64>> {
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

fn names(cluster: &ClusterView<'_>, access: &Access, volumes: &BTreeSet<VolumeId>) -> VolumeNames {
    let visible = volumes
        .iter()
        .filter(|id| cluster.may_access(access, Rpc::GetVolume, **id));
    VolumeNames {
        count: volumes.len() as u64,
        names: visible
            .take(UNHEALTHY_MAX)
            .map(|id| cluster.state.volumes()[id].name.clone())
            .collect(),
    }
}
