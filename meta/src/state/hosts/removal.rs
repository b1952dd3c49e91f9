//! The removal of a host: an optional drain, and then one command that revokes all its credentials (rules HO3, HO4 and
//! HO6).

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};
use cairn_trust::Role;

use super::HostParts;
use crate::limits::{PRINCIPAL_NAME_BYTES_MAX, REMOVED_HOSTS_KEPT};
use crate::state::cluster::twins::IdentityKind;
use crate::state::codec::record;
use crate::state::command::{DrainNode, RemoveNode};
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::DeviceState;
use crate::state::replicas::outage::Outage;
use crate::state::{Outcome, Refusal, State};

/// Maximum number of volumes that a refusal names.
const NAMES_MAX: usize = 3;

record! {
    /// Record of a host that is being drained for its removal.
    pub struct HostDrain {
        /// Unix time in milliseconds at which the drain started.
        pub since_ms: u64,
        /// The nodes that are being drained.
        pub nodes: BTreeSet<NodeId>,
        /// Whether the removal was requested with the cluster key, which snapshot locks do not restrict.
        pub by_key_owner: bool,
    }
}

record! {
    /// Record of a host that was removed.
    pub struct RemovedHost {
        /// Unix time in milliseconds at which its credentials were revoked.
        pub time_ms: u64,
        pub parts: HostParts,
    }
}

record! {
    /// Command that starts or cancels the removal of a running host. The leader finishes the removal once the host's
    /// nodes are empty.
    pub struct DrainHost {
        /// Name of the host.
        pub host: String,
        pub parts: HostParts,
        /// `true` to start the removal, `false` to cancel it.
        pub drain: bool,
        /// Whether the caller has the cluster key.
        pub by_key_owner: bool,
        /// Devices that the proposer sees as unresponsive, and that therefore cannot receive replicas.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// Command that revokes the credentials of a host, and removes or retires its services.
    pub struct RemoveHost {
        /// Name of the host.
        pub host: String,
        pub parts: HostParts,
        /// Whether the removal was requested with the cluster key.
        pub by_key_owner: bool,
        /// Whether to proceed even if a volume becomes unavailable.
        pub accept_loss: bool,
        /// Number of volumes that the proposer has seen attached on the host. The command is refused if there are more,
        /// because a guest has then started since the check. `None` for a forced removal.
        pub attached_max: Option<u64>,
        /// Devices that the proposer sees as unresponsive.
        pub unresponsive: BTreeSet<DeviceId>,
    }
}

record! {
    /// Command with which the leader removes a drained host. It does nothing if the removal was cancelled meanwhile.
    pub struct FinishHostDrain {
        pub removal: RemoveHost,
    }
}

impl State {
    /// Names the first of `volumes` for a message.
    pub(crate) fn name_volumes(&self, volumes: &BTreeSet<VolumeId>) -> String {
        let names = volumes
            .iter()
            .take(NAMES_MAX)
            .map(|id| format!("`{}`", self.volumes[id].display_name()));
        let names = Vec::from_iter(names).join(", ");
        match volumes.len() {
            1 => format!("volume {names}"),
            0..=NAMES_MAX => format!("volumes {names}"),
            count => format!("volumes {names} and {} more", count - NAMES_MAX),
        }
    }

    /// Returns the volumes that a host has attached, other than for a repair.
    pub(crate) fn volumes_of_host(&self, parts: &HostParts) -> BTreeSet<VolumeId> {
        let held = parts
            .credentials
            .iter()
            .flat_map(|name| self.lookup().volumes_by_holder.of(name));
        let mut volumes = BTreeSet::from_iter(held.copied());
        for export in parts.exports.iter().filter_map(|name| self.exports.get(name)) {
            let is_holder = |id: &VolumeId| {
                let holder = self.volumes[id].holder.as_ref();
                holder.is_some_and(|holder| export.ids.contains(&holder.client.0))
            };
            volumes.extend(self.volumes_of_export(export).into_iter().filter(is_holder));
        }
        volumes.retain(|id| self.volumes[id].holder.as_ref().is_some_and(|it| !it.repair_worker));
        volumes
    }

    /// Checks that no volume needs the devices of a host. `is_sound` says whether a device's replica of a group can be
    /// relied on.
    pub(crate) fn check_host_dispensable(
        &self,
        host: &str,
        parts: &HostParts,
        is_sound: impl Fn(GroupId, &DeviceId) -> bool,
    ) -> Result<(), Refusal> {
        let devices = BTreeSet::from_iter(self.devices_of_nodes(parts.nodes.iter().copied()));
        self.check_keeps_nothing(|device| devices.contains(device))?;
        let mut needed = Outage::new(self, devices.iter().copied(), is_sound).stopped;
        for device in &devices {
            let rescued = self
                .groups_on(device)
                .iter()
                .filter(|id| self.groups[*id].rescue.contains(device));
            needed.extend(rescued.map(|id| id.volume));
        }
        if needed.is_empty() {
            return Ok(());
        }
        let message = format!(
            "too few replicas of {} are online on other hosts than `{host}`: start the hosts that are down, or add a \
             host and wait until `cairn status` shows that the replicas are rebuilt. To give up the data, use \
             --accept-loss",
            self.name_volumes(&needed)
        );
        Err(Refusal::new(Code::WouldStop, message))
    }

    /// Runs the checks that do not depend on where the replicas are.
    fn check_removable(&self, host: &str, parts: &HostParts) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        let stays = |id: &u64| !parts.members.contains(id) && !self.hosts.retired_members.contains(id);
        if !parts.members.is_empty() && !self.members().keys().any(stays) {
            let message = format!("host `{host}` runs the only metadata server: add another metadata host first");
            return Err(Refusal::new(Code::MemberNeeded, message));
        }
        let principals = parts.credentials.iter().filter_map(|name| self.principals.get(name));
        self.check_room_to_revoke(principals.map(|it| it.keys().count()).sum())
    }

    /// Checks that `command` would be applied.
    pub(crate) fn check_remove_host(&self, command: &RemoveHost) -> Result<(), Refusal> {
        let RemoveHost { host, parts, .. } = command;
        self.check_removable(host, parts)?;
        if command
            .attached_max
            .is_some_and(|max| self.volumes_of_host(parts).len() as u64 > max)
        {
            let message = format!("host `{host}` has just attached a volume: try again");
            return Err(Refusal::new(Code::Busy, message));
        }
        if !command.by_key_owner {
            self.check_may_remove(self.devices_of_nodes(parts.nodes.iter().copied()))?;
            parts
                .credentials
                .iter()
                .try_for_each(|name| self.check_may_exclude(name))?;
        }
        match command.accept_loss {
            true => Ok(()),
            false => self.check_host_dispensable(host, parts, |_, device| !command.unresponsive.contains(device)),
        }
    }

    /// Checks that `command` would be applied.
    pub(crate) fn check_drain_host(&self, command: &DrainHost) -> Result<(), Refusal> {
        self.clone().drain_host(0, command).map(drop)
    }

    pub(in crate::state) fn drain_host(&mut self, time_ms: u64, command: &DrainHost) -> Result<Outcome, Refusal> {
        let DrainHost { host, parts, .. } = command;
        let earlier = self.hosts.drains.get(host).cloned();
        if command.drain {
            self.check_removable(host, parts)?;
        } else if earlier.is_none() {
            return Ok(Outcome::Done);
        }
        // The drain of a later node may be refused, and then nothing must have changed.
        let mut next = self.clone();
        let mut unresponsive = command.unresponsive.clone();
        unresponsive.extend(self.devices_of_nodes(parts.nodes.iter().copied()));
        for &node in &parts.nodes {
            let drain = DrainNode {
                node,
                drain: command.drain,
                unresponsive: unresponsive.clone(),
            };
            next.drain_node(time_ms, &drain)?;
        }
        *self = next;
        if !command.drain {
            self.hosts.drains.remove(host);
            self.log_event(Event::new(
                time_ms,
                EventDetails::HostRemovalCancelled { host: host.clone() },
            ));
            return Ok(Outcome::Done);
        }
        // A host that reports another name during the drain must not take its credentials with it.
        for credential in parts.credentials.iter().filter(|it| self.principals.contains_key(*it)) {
            self.hosts.credentials.insert(credential.clone(), host.clone());
        }
        self.close_window(time_ms, host, EventCause::Operator);
        self.hosts.removed.remove(host);
        let drain = HostDrain {
            since_ms: earlier.as_ref().map_or(time_ms, |it| it.since_ms),
            nodes: parts.nodes.clone(),
            by_key_owner: command.by_key_owner,
        };
        self.hosts.drains.insert(host.clone(), drain);
        if earlier.is_none() {
            self.log_event(Event::new(
                time_ms,
                EventDetails::HostRemovalBegan { host: host.clone() },
            ));
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn finish_host_drain(
        &mut self,
        time_ms: u64,
        command: &RemoveHost,
    ) -> Result<Outcome, Refusal> {
        let is_drained =
            self.hosts.drains.contains_key(&command.host) && self.replicas_on_nodes(&command.parts.nodes) == 0;
        match is_drained {
            true => self.remove_host(time_ms, command),
            false => Ok(Outcome::Done),
        }
    }

    pub(in crate::state) fn remove_host(&mut self, time_ms: u64, command: &RemoveHost) -> Result<Outcome, Refusal> {
        self.check_remove_host(command)?;
        let RemoveHost { host, parts, .. } = command;
        self.close_window(time_ms, host, EventCause::Operator);
        self.hosts.drains.remove(host);
        let mut occupied = parts.nodes.clone();
        occupied.retain(|&node| self.remove_node(time_ms, &RemoveNode { node }).is_err());
        let mut has_cluster_key = !parts.members.is_empty();
        for name in &parts.credentials {
            // The checks have passed, so this fails only for a credential that has just been revoked.
            if let Ok(principal) = self.revoke_with_devices(time_ms, name, true, &[]) {
                has_cluster_key |= principal.profile.roles.has(Role::Meta);
            }
        }
        for node in occupied {
            self.retire_node(node);
        }
        for name in &parts.exports {
            self.forget_export(name);
        }
        let members = Vec::from_iter(parts.members.iter().filter(|id| self.members().contains_key(id)));
        self.hosts.retired_members.extend(members);
        if has_cluster_key {
            self.expose_root(host);
        }
        self.record_removed(time_ms, host, parts.clone());
        self.log_event(Event::new(time_ms, EventDetails::HostRemoved { host: host.clone() }));
        Ok(Outcome::Done)
    }

    /// Keeps the record of a node that groups still list, but frees its name and that of its credential (rule HO6).
    fn retire_node(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let new_name = format!("{:.PRINCIPAL_NAME_BYTES_MAX$}.removed-{id}", node.name);
        let old_name = std::mem::replace(&mut node.name, new_name);
        // No credential can have this name, so the devices stay revoked.
        let principal = format!("{}@removed", node.principal);
        node.principal.clone_from(&principal);
        node.draining = None;
        node.maintenance_until_ms = None;
        self.forget_twins(IdentityKind::Node, &old_name);
        for device in Vec::from_iter(self.devices_of_nodes([id])) {
            let device = self.devices.get_mut(&device).expect("it was just found");
            device.principal.clone_from(&principal);
            if device.state == DeviceState::Active {
                device.state = DeviceState::Failed;
                device.problem = "its host was removed".to_string();
            }
        }
        self.hosts.retired_nodes.insert(id);
    }

    fn record_removed(&mut self, time_ms: u64, host: &str, parts: HostParts) {
        let removed = &mut self.hosts.removed;
        let oldest = removed
            .iter()
            .min_by_key(|(_, it)| it.time_ms)
            .map(|(name, _)| name.clone());
        if let Some(oldest) = oldest.filter(|_| removed.len() >= REMOVED_HOSTS_KEPT) {
            removed.remove(&oldest);
        }
        removed.insert(host.to_string(), RemovedHost { time_ms, parts });
    }
}
