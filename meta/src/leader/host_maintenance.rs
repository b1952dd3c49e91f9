//! The leader's part in the maintenance of a host: it checks the request, and ends the maintenance once the host is
//! back and has caught up (rule HO2).

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::admin::{self, SetHostMaintenanceRequest, SetMaintenanceRequest};
use cairn_proto::ids::{DeviceId, NodeId};

use super::ClusterView;
use crate::convert;
use crate::limits::HOST_SETTLE_MS;
use crate::state::Refusal;
use crate::state::command::{Command, SetMaintenance};
use crate::state::hosts::{EndHostMaintenance, HostParts, HostProcesses, Inventory, StartHostMaintenance};
use crate::state::model::DeviceState;

impl ClusterView<'_> {
    /// Builds the command that starts or ends the maintenance of a host.
    ///
    /// # Errors
    /// `host-not-found`, `would-stop`, or `busy` while a new leader does not know what is up.
    pub fn host_maintenance_command(&self, request: &SetHostMaintenanceRequest) -> Result<Command, Refusal> {
        let inventory = self.inventory();
        let (host, parts) = inventory.find(self.state, &request.name)?;
        let host = host.clone();
        if request.duration_ms == 0 {
            return Ok(EndHostMaintenance { host, until_ms: None }.into());
        }
        self.check_hosts_known()?;
        let members = convert::members(self).into_iter();
        let command = StartHostMaintenance {
            processes: self.processes_of(&inventory, &host, parts),
            host,
            duration_ms: request.duration_ms,
            force: request.force,
            unresponsive: BTreeSet::from_iter(self.leader.unresponsive(self.state, self.now)),
            down_members: members
                .filter(|it| it.state() != admin::State::Up)
                .map(|it| it.id)
                .collect(),
        };
        if !command.force {
            // Only the leader knows which replicas lack blocks.
            self.state
                .check_host_may_stop(&command, |group, device| self.is_replica_healthy(group, device))?;
        }
        Ok(command.into())
    }

    /// Builds the command that starts or ends the maintenance of a node alone.
    ///
    /// # Errors
    /// `would-stop`, or `busy` while a new leader does not know what is up.
    pub fn node_maintenance_command(&self, request: &SetMaintenanceRequest) -> Result<Command, Refusal> {
        let mut command = SetMaintenance {
            node: NodeId(request.node_id),
            duration_ms: request.duration_ms,
            force: request.force,
            unresponsive: Vec::new(),
        };
        if command.duration_ms > 0 && !command.force {
            command.unresponsive = self.leader.known_unresponsive(self.state, self.now)?;
            // Only the leader knows which replicas lack blocks.
            self.state
                .check_may_stop(command.node, |group, device| self.is_replica_healthy(group, device))?;
        }
        Ok(command.into())
    }

    fn processes_of(&self, inventory: &Inventory, host: &str, parts: &HostParts) -> HostProcesses {
        let state = self.state;
        let exports = parts
            .exports
            .iter()
            .filter(|name| self.export_state(name) != admin::State::Down);
        let movers = self.movers_of(inventory, host).into_iter();
        HostProcesses {
            nodes: parts.nodes.iter().map(|id| (*id, state.nodes[id].run)).collect(),
            members: parts.members.iter().map(|id| (*id, self.member_run(*id))).collect(),
            exports: exports
                .map(|name| (name.clone(), state.exports[name].ids.clone()))
                .collect(),
            stores: movers.flat_map(|(_, mover)| mover.stores.iter().cloned()).collect(),
        }
    }

    fn member_run(&self, id: u64) -> u64 {
        self.state.upgrade.members.get(&id).map_or(0, |program| program.run)
    }

    /// Returns the commands that end each maintenance whose time is over, or whose host is back.
    pub(super) fn due_maintenance_ends(&self) -> Vec<Command> {
        let windows = self.state.hosts.maintenance.iter();
        let over = windows.filter(|(_, window)| {
            let is_expired = self
                .clocks()
                .agreed_ms()
                .is_some_and(|now_ms| window.until_ms <= now_ms);
            let nodes = window.processes.nodes.keys().copied();
            is_expired || (self.has_restarted(&window.processes) && self.has_caught_up(nodes))
        });
        let ends = over.map(|(host, window)| EndHostMaintenance {
            host: host.clone(),
            until_ms: Some(window.until_ms),
        });
        ends.map(Command::from).collect()
    }

    /// Whether all of `processes` have restarted and are up. Those that have been removed since do not count.
    fn has_restarted(&self, processes: &HostProcesses) -> bool {
        let state = self.state;
        let nodes = processes
            .nodes
            .iter()
            .filter_map(|(id, run)| Some(state.nodes.get(id)?.run != *run && self.node_state(*id) == admin::State::Up));
        let members = processes
            .members
            .iter()
            .filter(|(id, _)| state.members().contains_key(id));
        let members = members.map(|(id, run)| {
            self.member_run(*id) != *run && (*id == self.status.id || self.leader.is_member_alive(*id, self.now))
        });
        let exports = processes.exports.iter().filter_map(|(name, ids)| {
            Some(state.exports.get(name)?.ids != *ids && self.export_state(name) == admin::State::Up)
        });
        let all = Vec::from_iter(nodes.chain(members).chain(exports));
        let movers = &self.leader.term.backups.movers;
        !all.is_empty() && !all.contains(&false) && processes.stores.iter().all(|store| movers.serves_store(store))
    }

    /// Whether no group lacks a replica because of a downtime of `nodes`.
    pub(super) fn has_caught_up(&self, nodes: impl Iterator<Item = NodeId>) -> bool {
        let state = self.state;
        // A holder needs time to reconnect, and to report what the replica has missed.
        let settle = Duration::from_millis(HOST_SETTLE_MS);
        let is_complete = |device: DeviceId| {
            let served = self.leader.term.observations.served_for(&device, self.now);
            // The node is up, so a device that has failed or is missing is a problem that the operator must see.
            let Some(served) = served.filter(|_| state.devices[&device].state == DeviceState::Active) else {
                return self.is_settled(&device);
            };
            served >= settle
                && state.groups_on(&device).iter().all(|id| {
                    let group = &state.groups[id];
                    match group.in_sync.contains(&device) {
                        true => self.is_replica_healthy(*id, &device),
                        false => group.in_sync.len() >= usize::from(state.volumes[&id.volume].replicas),
                    }
                })
        };
        !self.is_anything_unknown() && state.devices_of_nodes(nodes).all(is_complete)
    }

    /// Whether the node of `device` has had time to open it since its registration.
    fn is_settled(&self, device: &DeviceId) -> bool {
        let registered = self.leader.registered.get(&self.state.devices[device].node);
        registered.is_none_or(|at| self.now.saturating_since(*at) >= Duration::from_millis(HOST_SETTLE_MS))
    }
}
