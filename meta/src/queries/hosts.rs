//! Describes hosts, with their services, credentials and guests.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use cairn_api::admin::{self, Host, HostCredential, HostService, ListHostsResponse};
use cairn_proto::ids::{NodeId, VolumeId};
use cairn_trust::Role;

use crate::convert;
use crate::leader::ClusterView;
use crate::leader::backups::movers::Mover;
use crate::limits::{EXPORT_SILENCE_MS, HOST_PAGE_MAX, HOST_PARTS_SHOWN_MAX, PRINCIPAL_LIST_MAX};
use crate::state::access::Access;
use crate::state::hosts::{HostParts, Inventory};
use crate::state::{Refusal, State};

/// Returns one page of the hosts whose names sort after `after`.
///
/// # Errors
/// This server is not the leader.
pub fn list(cluster: &ClusterView<'_>, access: &Access, after: &str) -> Result<ListHostsResponse, Refusal> {
    cluster.check_leader()?;
    let inventory = cluster.inventory();
    let mut rest = inventory
        .hosts
        .range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
    let page = rest.by_ref().take(HOST_PAGE_MAX);
    Ok(ListHostsResponse {
        hosts: page
            .map(|(name, parts)| describe(cluster, access, &inventory, name, parts))
            .collect(),
        more: rest.next().is_some(),
    })
}

/// Returns the host with this name, or with a node or credential of this name.
///
/// # Errors
/// This server is not the leader, or `host-not-found`.
pub fn get(cluster: &ClusterView<'_>, access: &Access, name: &str) -> Result<Host, Refusal> {
    cluster.check_leader()?;
    let inventory = cluster.inventory();
    let (name, parts) = inventory.find(cluster.state, name)?;
    Ok(Host {
        guests: super::exports::guests(cluster, access, &cluster.state.volumes_of_host(parts)),
        ..describe(cluster, access, &inventory, name, parts)
    })
}

/// Returns the hosts in maintenance, for the cluster status.
pub(crate) fn in_maintenance(state: &State) -> Vec<admin::HostMaintenance> {
    let windows = state.hosts.maintenance.iter().map(|(host, window)| {
        let nodes = window.processes.nodes.keys().filter_map(|id| state.nodes.get(id));
        admin::HostMaintenance {
            host: host.clone(),
            until_unix_ms: window.until_ms,
            nodes: nodes.map(|node| node.name.clone()).collect(),
        }
    });
    windows.collect()
}

fn describe(cluster: &ClusterView<'_>, access: &Access, inventory: &Inventory, name: &str, parts: &HostParts) -> Host {
    let state = cluster.state;
    let mut services = cluster.services_of(inventory, name, parts);
    let mut credentials = credentials(state, inventory, name, parts);
    let is_meta = |it: &HostCredential| it.roles.iter().any(|role| role == Role::Meta.as_str());
    let mut host = Host {
        name: name.to_string(),
        state: combined_state(&services).into(),
        has_cluster_key: !parts.members.is_empty() || credentials.iter().any(is_meta),
        replicas: state.replicas_on_nodes(&parts.nodes) as u64,
        volume_count: state.volumes_of_host(parts).len() as u64,
        maintenance_until_unix_ms: state.hosts.maintenance.get(name).map(|window| window.until_ms),
        removal: state.hosts.drains.get(name).map(|drain| admin::HostRemoval {
            since_unix_ms: drain.since_ms,
            waits_for: cluster.removal_blocker(access, name, parts),
        }),
        ..Host::default()
    };
    for id in state.devices_of_nodes(parts.nodes.iter().copied()) {
        let device = &state.devices[&id];
        if device.is_in_use() {
            let report = cluster.leader.report(&id);
            host.devices += 1;
            host.capacity_bytes += report.map_or(device.capacity_bytes, |it| it.capacity_bytes);
            host.used_bytes += report.map_or(device.used_bytes, |it| it.used_bytes);
        }
    }
    // A tenant may see nodes and exports, but not the credentials of the cluster.
    credentials.truncate(if access.tenants.is_empty() {
        HOST_PARTS_SHOWN_MAX
    } else {
        0
    });
    services.truncate(HOST_PARTS_SHOWN_MAX);
    if !access.tenants.is_empty() {
        services.iter_mut().for_each(|service| service.credential.clear());
    }
    Host {
        services,
        credentials,
        ..host
    }
}

fn credentials(state: &State, inventory: &Inventory, host: &str, parts: &HostParts) -> Vec<HostCredential> {
    let shared = inventory.shared_by(host).map(|(name, _)| name);
    let describe = |name: &String| {
        let others = inventory.users[name].iter().filter(|other| *other != host);
        HostCredential {
            name: name.clone(),
            roles: state.principals[name]
                .profile
                .roles
                .iter()
                .map(|role| role.to_string())
                .collect(),
            shared_with: others.take(PRINCIPAL_LIST_MAX).cloned().collect(),
        }
    };
    parts.credentials.iter().chain(shared).map(describe).collect()
}

/// Returns the state of a host with these services.
pub(crate) fn combined_state(services: &[HostService]) -> admin::State {
    let has = |state| services.iter().any(|service| service.state() == state);
    match services {
        _ if has(admin::State::Up) => admin::State::Up,
        [_, ..] if !has(admin::State::Unknown) => admin::State::Down,
        _ => admin::State::Unknown,
    }
}

impl ClusterView<'_> {
    pub(crate) fn inventory(&self) -> Inventory {
        let movers = self.leader.backups().movers.by_principal();
        let movers = Vec::from_iter(movers.map(|(principal, mover)| (principal, mover.host.as_str())));
        Inventory::of(self.state, &movers)
    }

    pub(crate) fn node_state(&self, id: NodeId) -> admin::State {
        match self.leader.is_alive(id, self.now) {
            _ if self.is_node_unknown(id) => admin::State::Unknown,
            true => admin::State::Up,
            false => admin::State::Down,
        }
    }

    /// Describes the services of the host `name`.
    pub(crate) fn services_of(&self, inventory: &Inventory, name: &str, parts: &HostParts) -> Vec<HostService> {
        let state = self.state;
        let members = convert::members(self)
            .into_iter()
            .filter(|it| parts.members.contains(&it.id));
        let members = members.map(|member| HostService {
            kind: "meta".into(),
            name: member.id.to_string(),
            state: member.state,
            credential: state.hosts.members.get(&member.id).cloned().unwrap_or_default(),
            version: state
                .upgrade
                .members
                .get(&member.id)
                .map(|it| it.version.clone())
                .unwrap_or_default(),
            address: member.address,
        });
        let nodes = parts.nodes.iter().map(|id| {
            let node = &state.nodes[id];
            let devices = state.devices_of(*id).filter(|(_, device)| device.is_in_use());
            HostService {
                kind: "node".into(),
                name: node.name.clone(),
                state: self.node_state(*id).into(),
                credential: node.principal.clone(),
                address: devices
                    .flat_map(|(_, it)| &it.addresses)
                    .next()
                    .cloned()
                    .unwrap_or_default(),
                version: node.version.clone(),
            }
        });
        let exports = parts.exports.iter().map(|name| {
            let export = &state.exports[name];
            HostService {
                kind: "export".into(),
                name: name.clone(),
                state: self.export_state(name).into(),
                credential: export.principal.clone(),
                address: export.listen.clone(),
                version: export.version.clone(),
            }
        });
        let movers = self
            .movers_of(inventory, name)
            .into_iter()
            .map(|(principal, mover)| HostService {
                kind: "mover".into(),
                name: mover.host.clone(),
                state: self.mover_state(mover).into(),
                credential: principal.to_string(),
                address: String::new(),
                version: mover.version.clone(),
            });
        members.chain(nodes).chain(exports).chain(movers).collect()
    }

    /// A mover stays listed for its whole lease, which must not make a dead host look alive.
    fn mover_state(&self, mover: &Mover) -> admin::State {
        match self.now.saturating_since(mover.last_seen) < Duration::from_millis(EXPORT_SILENCE_MS) {
            true => admin::State::Up,
            false => admin::State::Down,
        }
    }

    /// Returns the movers of `host`, each with the name of its credential.
    pub(crate) fn movers_of(&self, inventory: &Inventory, host: &str) -> Vec<(&str, &Mover)> {
        let movers = self.leader.backups().movers.by_principal();
        let own = movers.filter(|(principal, mover)| {
            let key = (principal.to_string(), mover.host.clone());
            inventory.movers.get(&key).is_some_and(|found| found == host)
        });
        own.collect()
    }

    /// Returns the volumes that a running process of a host has attached.
    pub(crate) fn running_guests(&self, parts: &HostParts) -> BTreeSet<VolumeId> {
        let state = self.state;
        let mut volumes = state.volumes_of_host(parts);
        for name in parts
            .exports
            .iter()
            .filter(|name| self.export_state(name) == admin::State::Down)
        {
            let ids = &state.exports[name].ids;
            volumes.retain(|id| {
                state.volumes[id]
                    .holder
                    .as_ref()
                    .is_none_or(|it| !ids.contains(&it.client.0))
            });
        }
        volumes.retain(|id| self.leader.observations().displaceable(*id, state, self.now).is_none());
        volumes
    }
}
