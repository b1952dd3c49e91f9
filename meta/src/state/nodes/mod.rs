//! Lifecycle of nodes and devices after registration: hardware details, maintenance and removal.
//!
//! A removed node leaves no record. A removed device keeps its record for [`GONE_KEPT_MS`], so that a node started by
//! mistake cannot register it again.

pub mod devices;
mod drain;
mod job_space;
pub mod space;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::{CommitSeq, DeviceId, GroupId, NodeId};

use crate::limits::{GONE_KEPT_MS, MAINTENANCE_MS_MAX};
use crate::state::cluster::restarts::Server;
use crate::state::cluster::twins::IdentityKind;
use crate::state::codec::record;
use crate::state::command::{DeviceRegistration, RegisterNode};
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::{Device, DeviceState, Drain, Node};
use crate::state::nodes::devices::incarnation_range;
use crate::state::policy::profiles::Medium;
use crate::state::replicas::outage::Outage;
use crate::state::{DeviceOutcome, Outcome, Refusal, State};

record! {
    /// Hardware details of the disk behind a device. Unknown strings are empty.
    #[derive(Default)]
    pub struct Hardware {
        /// Path of the disk, as given in its node's configuration.
        pub path: String,
        /// Name of the disk in `/dev/disk/by-id`.
        pub by_id: String,
        /// The manufacturer's model name.
        pub model: String,
        /// Serial number of the disk.
        pub serial: String,
        /// Detected type of storage medium: `nvme`, `ssd`, `hdd` or `file`.
        pub medium: String,
        /// Size in bytes of the block device or file.
        pub size_bytes: u64,
        /// IOPS measured when the device was formatted; 0 if not measured.
        pub iops: u32,
    }
}

record! {
    /// The parts of a device's record that are preserved when the device registers again.
    #[derive(Default)]
    pub struct DeviceAttributes {
        /// Hardware details of the disk. They are replicated because operators need them to locate dead disks, which
        /// send no heartbeats.
        pub hardware: Hardware,
        /// Set while an operator is draining this device.
        pub draining: Option<Drain>,
        /// Total time for which successive leaders have waited for the unresponsive device to return, in milliseconds.
        pub absent_ms: u64,
        /// Unix time in milliseconds at which the device was removed or replaced.
        pub gone_ms: Option<u64>,
        /// Storage medium set by an operator, overriding the detected one. See [`Device::medium`].
        pub medium: Option<Medium>,
        /// Placement weight set by an operator, if any. It scales the share of data that the device gets relative to
        /// its capacity. See [`Device::weight`].
        pub weight: Option<u32>,
        /// IOPS capacity set by an operator, or 0 if not set. See [`Device::iops`].
        pub iops: u32,
    }
}

record! {
    /// Command that starts or cancels draining a device, which moves all its replicas to other devices.
    pub struct DrainDevice {
        pub device: DeviceId,
        /// `true` to start draining the device, `false` to cancel.
        pub drain: bool,
        /// Devices that the proposer sees as unresponsive, and that therefore cannot receive the drained replicas.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// Command that removes a node and its devices. Refused while any group lists one of the devices.
    pub struct RemoveNode {
        pub node: NodeId,
    }
}

record! {
    /// Command that removes a device. Refused while any group lists it.
    pub struct RemoveDevice {
        pub device: DeviceId,
    }
}

record! {
    /// Command that starts or ends maintenance mode, in which a node may be down without triggering a rebuild or an
    /// alert.
    pub struct SetMaintenance {
        pub node: NodeId,
        /// Maximum duration of the maintenance in milliseconds. 0 ends the maintenance.
        pub duration_ms: u64,
        /// Whether to proceed even if a volume would become unavailable without the node.
        pub force: bool,
        /// Devices that the proposer sees as unresponsive. The availability check treats them as down.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// Command that ends expired maintenance windows and expired permissions to restart a server, and drops the records
    /// of devices removed or replaced long ago.
    pub struct Expire {
        /// The leader's Unix time in milliseconds.
        pub now_ms: u64,
    }
}

record! {
    /// Command that records the hardware details of disks (such as path, model and serial number) reported in
    /// heartbeats. The leader has already limited the string lengths.
    pub struct NoteHardware {
        /// New hardware details of the devices for which they have changed.
        pub devices: BTreeMap<DeviceId, Hardware>,
    }
}

impl Device {
    /// Returns the commit up to which a loss of the device's commits is noticed, whatever else fails (rule FD16). After
    /// one loss, each restart of the device counts as another.
    pub fn stored_commit(&self) -> CommitSeq {
        match self.lost_writes {
            true => CommitSeq::UNPROVABLE,
            false => self.commit_seq,
        }
    }

    /// Returns whether the device is out of service, or the leader has recorded that it is waiting for it.
    pub(crate) fn is_absent(&self) -> bool {
        self.state != DeviceState::Active || self.attributes.absent_ms > 0
    }

    /// Returns whether the device has been neither replaced nor removed.
    pub fn is_in_use(&self) -> bool {
        matches!(self.state, DeviceState::Active | DeviceState::Failed)
    }

    pub(super) fn retire(&mut self, state: DeviceState, time_ms: u64) {
        (self.state, self.attributes.draining) = (state, None);
        self.attributes.gone_ms.get_or_insert(time_ms);
    }
}

impl State {
    /// Looks up a storage node by id.
    ///
    /// # Errors
    /// `node-not-found`.
    pub fn node(&self, id: NodeId) -> Result<&Node, Refusal> {
        self.nodes.get(&id).ok_or_else(|| {
            let text = format!("storage node with id {id} not found: see `cairn node list`");
            Refusal::new(Code::NodeNotFound, text)
        })
    }

    /// Looks up a device by id, including removed devices.
    ///
    /// # Errors
    /// `device-not-found`.
    pub fn device(&self, id: &DeviceId) -> Result<&Device, Refusal> {
        self.devices.get(id).ok_or_else(|| {
            let text = format!("device {id} not found: see `cairn device list`");
            Refusal::new(Code::DeviceNotFound, text)
        })
    }

    /// Returns whether the node that serves `device` is in maintenance.
    pub fn is_in_maintenance(&self, device: &DeviceId) -> bool {
        let node = self.devices.get(device).and_then(|device| self.nodes.get(&device.node));
        node.is_some_and(|node| node.maintenance_until_ms.is_some())
    }

    /// Describes the end of the maintenance of node `id` and how to bring it about, in words that follow "until".
    pub(crate) fn describe_maintenance_end(&self, id: NodeId) -> String {
        let name = self.nodes.get(&id).map_or("?", |node| &node.name);
        match self.host_maintenance_of(id) {
            Some((host, _)) => {
                format!("host `{host}` is out of maintenance (to end it, run `cairn host maintenance {host} --end`)")
            }
            None if self.upgrade.reserved.contains_key(&Server::Node(id)) => {
                format!(
                    "a reserved restart is over: {}",
                    self.describe_reservation(Server::Node(id))
                )
            }
            None => {
                format!("node `{name}` is out of maintenance (to end it, run `cairn node maintenance {name} --end`)")
            }
        }
    }

    pub(super) fn remove_node(&mut self, time_ms: u64, command: &RemoveNode) -> Result<Outcome, Refusal> {
        let id = command.node;
        let name = self.node(command.node)?.name.clone();
        self.check_keeps_nothing(|device| self.devices.get(device).is_some_and(|device| device.node == id))?;
        check_empty(self.replicas_on(id).count(), &format!("node drain {name}"))?;
        for device in Vec::from_iter(self.lookup().devices_by_node.of(id).copied()) {
            let device = self.devices.get_mut(&device).expect("it was just found");
            device.retire(DeviceState::Removed, time_ms);
        }
        self.nodes.remove(&id);
        self.hosts.retired_nodes.remove(&id);
        self.forget_twins(IdentityKind::Node, &name);
        self.upgrade.reserved.remove(&Server::Node(id));
        self.log_node_event(Event::new(time_ms, EventDetails::NodeRemoved { node: name }), id);
        Ok(Outcome::Done)
    }

    pub(super) fn remove_device(&mut self, time_ms: u64, command: &RemoveDevice) -> Result<Outcome, Refusal> {
        let id = command.device;
        if self.device(&id)?.state == DeviceState::Removed {
            return Ok(Outcome::Done);
        }
        self.check_keeps_nothing(|device| *device == id)?;
        // The disk's earlier incarnations are removed with it.
        let goes = |other: &DeviceId, device: &Device| *other == id || !device.is_in_use();
        let going = self.devices_with(id.uuid).filter(|(other, device)| goes(other, device));
        let copies = going.flat_map(|(other, _)| self.replicas_on_device(*other));
        check_empty(copies.count(), &format!("device drain {}", id.uuid))?;
        self.devices.change_range(incarnation_range(id.uuid), |other, device| {
            if goes(other, device) {
                device.retire(DeviceState::Removed, time_ms);
            }
        });
        let device = self.device_name(&id);
        self.log_device_event(Event::new(time_ms, EventDetails::DeviceRemoved { device }), id);
        Ok(Outcome::Done)
    }

    /// Returns whether a registration lists at least one device, and all listed devices have been removed by an
    /// operator.
    pub(super) fn has_only_removed(&self, command: &RegisterNode) -> bool {
        let mut known = command.devices.iter().map(|device| self.devices.get(&device.id));
        !command.devices.is_empty() && known.all(|known| known.is_some_and(|known| known.state == DeviceState::Removed))
    }

    /// Builds the response to the registration of a node whose devices have all been removed by an operator: every
    /// device is refused. The node is not registered either, because it would be reported as down again once it is
    /// stopped.
    pub(super) fn refuse_removed_node(&self, command: &RegisterNode) -> Outcome {
        let refuse = |device: &DeviceRegistration| {
            let text = format!(
                "{} was removed from the cluster by an operator: stop this node, or configure it with a blank device",
                self.describe_device(&device.id)
            );
            DeviceOutcome {
                id: device.id,
                refusal: Some(Refusal::new(Code::DeviceSuperseded, text)),
                lost_writes: false,
            }
        };
        Outcome::Registered {
            node: NodeId(0),
            devices: command.devices.iter().map(refuse).collect(),
        }
    }

    /// Checks that all volumes stay available if `node` stops. `is_sound` says whether a device's replica of a group
    /// can be relied on.
    ///
    /// # Errors
    /// `would-stop`.
    pub fn check_may_stop(&self, node: NodeId, is_sound: impl Fn(GroupId, &DeviceId) -> bool) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        let outage = Outage::new(self, self.devices_of(node).map(|(id, _)| *id), is_sound);
        if outage.stopped.is_empty() {
            return Ok(());
        }
        let text = format!(
            "{} would become unavailable without this node: {}, or use --force",
            self.name_volumes(&outage.stopped),
            outage.advice().as_deref().unwrap_or("drain this node")
        );
        Err(Refusal::new(Code::WouldStop, text))
    }

    pub(super) fn set_maintenance(&mut self, time_ms: u64, command: &SetMaintenance) -> Result<Outcome, Refusal> {
        let id = command.node;
        let name = self.node(command.node)?.name.clone();
        if command.duration_ms == 0 {
            self.end_maintenance(time_ms, id, EventCause::Operator);
            return Ok(Outcome::Done);
        }
        if command.duration_ms > MAINTENANCE_MS_MAX {
            let days = MAINTENANCE_MS_MAX / 86_400_000;
            let text =
                format!("maintenance can last at most {days} days: drain the node if it will be offline for longer");
            return Err(Refusal::new(Code::InvalidArgument, text));
        }
        // The leader's check before proposing is not enough:
        //
        // 1. Two operators request maintenance for two nodes at once.
        // 2. Both requests pass that check.
        // 3. Both nodes stop, and so do the volumes with replicas on both.
        if !command.force {
            let unresponsive: BTreeSet<&DeviceId> = command.unresponsive.iter().collect();
            self.check_may_stop(id, |_, device| !unresponsive.contains(device))?;
        }
        self.set_maintenance_end(id, Some(time_ms.saturating_add(command.duration_ms)));
        let details = EventDetails::MaintenanceBegan {
            node: name,
            duration_ms: command.duration_ms,
        };
        self.log_node_event(Event::new(time_ms, details), id);
        Ok(Outcome::Done)
    }

    pub(super) fn end_maintenance(&mut self, time_ms: u64, id: NodeId, cause: EventCause) {
        let was_in_maintenance = self.node(id).is_ok_and(|node| node.maintenance_until_ms.is_some());
        self.set_maintenance_end(id, None);
        if let Some(node) = self.nodes.get(&id)
            && was_in_maintenance
            && node.maintenance_until_ms.is_none()
        {
            let details = EventDetails::MaintenanceEnded {
                node: node.name.clone(),
            };
            self.log_node_event(Event::new(time_ms, details).with_cause(cause), id);
        }
    }

    /// Returns the `Expire` command that the leader should propose at Unix time `now_ms` (milliseconds), or `None` if
    /// nothing has expired.
    pub fn due_expiry(&self, now_ms: u64) -> Option<Expire> {
        let (nodes, devices) = self.expired(now_ms);
        let is_unused = self.has_expired_reservation(now_ms);
        (is_unused || !nodes.is_empty() || !devices.is_empty()).then_some(Expire { now_ms })
    }

    fn expired(&self, now_ms: u64) -> (Vec<NodeId>, Vec<DeviceId>) {
        let is_over = |node: &Node| node.maintenance_until_ms.is_some_and(|until| until <= now_ms);
        let is_old = |device: &Device| {
            device
                .attributes
                .gone_ms
                .is_some_and(|gone| now_ms.saturating_sub(gone) >= GONE_KEPT_MS)
        };
        let nodes = self.nodes.iter().filter(|(_, node)| is_over(node));
        let old = self
            .devices
            .iter()
            .filter(|(_, device)| is_old(device))
            .map(|(id, _)| *id);
        let unnamed = old.filter(|id| self.replicas_on_device(*id).next().is_none());
        (nodes.map(|(id, _)| *id).collect(), unnamed.collect())
    }

    pub(super) fn expire(&mut self, time_ms: u64, command: &Expire) -> Result<Outcome, Refusal> {
        let (nodes, devices) = self.expired(command.now_ms);
        self.expire_reservations(command.now_ms);
        for id in nodes {
            self.end_maintenance(time_ms, id, EventCause::MaintenanceExpired);
        }
        for id in devices {
            self.devices.remove(&id);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn note_hardware(&mut self, command: &NoteHardware) -> Result<Outcome, Refusal> {
        for (id, hardware) in &command.devices {
            if let Some(device) = self.devices.get_mut(id) {
                device.attributes.hardware.clone_from(hardware);
            }
        }
        Ok(Outcome::Done)
    }
}

fn check_empty(copies: usize, drain: &str) -> Result<(), Refusal> {
    if copies == 0 {
        return Ok(());
    }
    let text = format!(
        "cannot remove a node or device that still has replicas ({copies}): run `cairn {drain}`, and wait until \
         `cairn status` shows that the drain is complete"
    );
    Err(Refusal::new(Code::HoldsReplicas, text))
}
