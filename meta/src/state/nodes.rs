//! The life of nodes and devices after their registration: hardware, maintenance, removal.
//!
//! A removed node leaves no record. A removed device keeps its record for [`GONE_KEPT_MS`], so that a node which is
//! started by mistake does not bring it back.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, GroupId, NodeId};

use crate::limits::{GONE_KEPT_MS, MAINTENANCE_MS_MAX};
use crate::state::codec::record;
use crate::state::command::{DeviceRegistration, RegisterNode};
use crate::state::devices::formats;
use crate::state::events::{Event, EventKind};
use crate::state::model::{Device, DeviceState, Drain, Node};
use crate::state::profiles::Medium;
use crate::state::restarts::Server;
use crate::state::stop::Outage;
use crate::state::{DeviceOutcome, Outcome, Refusal, State};

record! {
    /// The disk behind a device. A text is empty if it is unknown.
    #[derive(Default)]
    pub struct Hardware {
        /// As in the configuration of its node.
        pub path: String,
        /// Its name in `/dev/disk/by-id`.
        pub by_id: String,
        /// The maker's name for the model.
        pub model: String,
        /// The serial number.
        pub serial: String,
        /// `nvme`, `ssd`, `hdd` or `file`.
        pub medium: String,
        /// Of the block device or file.
        pub size_bytes: u64,
        /// As measured when it was formatted; 0 if it was not.
        pub iops: u32,
    }
}

record! {
    /// What a new registration of a device leaves as it is.
    #[derive(Default)]
    pub struct DeviceLife {
        /// It is in the state because operators look for dead disks, which send no heartbeats.
        pub hardware: Hardware,
        /// An operator empties this device.
        pub draining: Option<Drain>,
        /// How long leaders have waited for it, in milliseconds.
        pub absent_ms: u64,
        /// Unix time in milliseconds at which it was removed or replaced.
        pub gone_ms: Option<u64>,
        /// As an operator has told: see [`Device::medium`].
        pub medium: Option<Medium>,
        /// Likewise: see [`Device::weight`].
        pub weight: Option<u32>,
        /// Likewise, or 0: see [`Device::iops`].
        pub iops: u32,
    }
}

record! {
    /// Empties a device, or ends that.
    pub struct DrainDevice {
        /// Which one.
        pub device: DeviceId,
        /// Whether it is to hold nothing.
        pub drain: bool,
        /// Devices that the proposer does not hear. They can't take a replica.
        pub silent: Vec<DeviceId>,
    }
}

record! {
    /// Removes a node and its devices, unless a group names one of them.
    pub struct RemoveNode {
        /// Which one.
        pub node: NodeId,
    }
}

record! {
    /// Removes a device, unless a group names it.
    pub struct RemoveDevice {
        /// Which one.
        pub device: DeviceId,
    }
}

record! {
    /// Lets a node be away without a rebuild or an alert.
    pub struct SetMaintenance {
        /// Which one.
        pub node: NodeId,
        /// For how long at the most. 0 ends the maintenance.
        pub duration_ms: u64,
        /// Even if a volume would stop without the node.
        pub force: bool,
        /// Devices that the proposer does not hear. They count as stopped.
        pub silent: Vec<DeviceId>,
    }
}

record! {
    /// Ends maintenance and reservations whose time is over, and drops the records of devices that are long gone.
    pub struct Expire {
        /// The leader's Unix time in milliseconds.
        pub now_ms: u64,
    }
}

record! {
    /// What heartbeats have said about disks. The leader has bounded the texts.
    pub struct NoteHardware {
        /// Those that have changed.
        pub devices: BTreeMap<DeviceId, Hardware>,
    }
}

impl Device {
    /// Whether it was neither replaced nor removed.
    pub fn is_in_use(&self) -> bool {
        matches!(self.state, DeviceState::Active | DeviceState::Failed)
    }

    pub(super) fn retire(&mut self, state: DeviceState, time_ms: u64) {
        (self.state, self.life.draining) = (state, None);
        self.life.gone_ms.get_or_insert(time_ms);
    }
}

impl State {
    /// A storage node.
    ///
    /// # Errors
    /// `node-not-found`.
    pub fn node(&self, id: NodeId) -> Result<&Node, Refusal> {
        self.nodes.get(&id).ok_or_else(|| {
            let words = format!("there is no storage node with the id {id}: `cairn node list` shows those that exist");
            Refusal::new(Code::NodeNotFound, words)
        })
    }

    /// A device, also a removed one.
    ///
    /// # Errors
    /// `device-not-found`.
    pub fn device(&self, id: &DeviceId) -> Result<&Device, Refusal> {
        self.devices.get(id).ok_or_else(|| {
            let words = format!("there is no device {id}: `cairn device list` shows those that exist");
            Refusal::new(Code::DeviceNotFound, words)
        })
    }

    /// Whether the node of the device is in maintenance.
    pub fn is_in_maintenance(&self, device: &DeviceId) -> bool {
        let node = self.devices.get(device).and_then(|device| self.nodes.get(&device.node));
        node.is_some_and(|node| node.maintenance_until_ms.is_some())
    }

    pub(super) fn remove_node(&mut self, time_ms: u64, command: &RemoveNode) -> Result<Outcome, Refusal> {
        let (id, name) = (command.node, self.node(command.node)?.name.clone());
        self.check_keeps_nothing(|device| self.devices.get(device).is_some_and(|device| device.node == id))?;
        check_empty(self.replicas_on(id).count(), &format!("node drain {name}"))?;
        for device in Vec::from_iter(self.lookup().devices_by_node.of(id).copied()) {
            let device = self.devices.get_mut(&device).expect("it was just found");
            device.retire(DeviceState::Removed, time_ms);
        }
        self.nodes.remove(&id);
        self.upgrade.reserved.remove(&Server::Node(id));
        let message = format!("storage node `{name}` was removed, with its devices");
        self.note_node(Event::new(time_ms, EventKind::NodeRemoved, message), id);
        Ok(Outcome::Done)
    }

    pub(super) fn remove_device(&mut self, time_ms: u64, command: &RemoveDevice) -> Result<Outcome, Refusal> {
        let id = command.device;
        if self.device(&id)?.state == DeviceState::Removed {
            return Ok(Outcome::Done);
        }
        self.check_keeps_nothing(|device| *device == id)?;
        // Its earlier formats go with it.
        let goes = |other: &DeviceId, device: &Device| *other == id || !device.is_in_use();
        let going = self.devices_with(id.uuid).filter(|(other, device)| goes(other, device));
        let copies = going.flat_map(|(other, _)| self.replicas_on_device(*other));
        check_empty(copies.count(), &format!("device drain {}", id.uuid))?;
        self.devices.change_range(formats(id.uuid), |other, device| {
            if goes(other, device) {
                device.retire(DeviceState::Removed, time_ms);
            }
        });
        let message = format!("{} was removed", self.device_message(&id));
        self.note_device(Event::new(time_ms, EventKind::DeviceRemoved, message), id);
        Ok(Outcome::Done)
    }

    /// Whether a node brings removed devices, and no others.
    pub(super) fn has_only_removed(&self, command: &RegisterNode) -> bool {
        let mut known = command.devices.iter().map(|device| self.devices.get(&device.id));
        !command.devices.is_empty() && known.all(|known| known.is_some_and(|known| known.state == DeviceState::Removed))
    }

    /// Refuses each device of such a node. The node gets no record, because that would be an alarm again.
    pub(super) fn turn_away(&self, command: &RegisterNode) -> Outcome {
        let refuse = |device: &DeviceRegistration| {
            let words = format!(
                "an operator has removed device {}: stop this node, or give it a blank device",
                device.id
            );
            DeviceOutcome {
                id: device.id,
                refusal: Some(Refusal::new(Code::DeviceSuperseded, words)),
                forgot: false,
            }
        };
        Outcome::Registered {
            node: NodeId(0),
            devices: command.devices.iter().map(refuse).collect(),
        }
    }

    /// Checks that all volumes go on without the node.
    ///
    /// # Errors
    /// `would-stop`.
    pub fn check_may_stop(&self, node: NodeId, is_sound: impl Fn(GroupId, &DeviceId) -> bool) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        let stopped = Outage::new(self, self.devices_of(node).map(|(id, _)| *id), is_sound).stopped;
        let Some(first) = stopped.first() else { return Ok(()) };
        let others = match stopped.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let words = format!(
            "volume `{}`{others} would stop without it: wait until the other nodes are back and out of maintenance, \
             drain this one, or say --force",
            self.volumes[first].name
        );
        Err(Refusal::new(Code::WouldStop, words))
    }

    pub(super) fn set_maintenance(&mut self, time_ms: u64, command: &SetMaintenance) -> Result<Outcome, Refusal> {
        let (id, name) = (command.node, self.node(command.node)?.name.clone());
        if command.duration_ms == 0 {
            self.end_maintenance(time_ms, id, "an operator wants it");
            return Ok(Outcome::Done);
        }
        if command.duration_ms > MAINTENANCE_MS_MAX {
            let days = MAINTENANCE_MS_MAX / 86_400_000;
            let words = format!("maintenance lasts at most {days} days: drain a node that stays away for longer");
            return Err(Refusal::new(Code::InvalidArgument, words));
        }
        // The leader's own check is not enough. 1. Two operators ask at once, for two nodes. 2. Both pass that check.
        // 3. Both nodes stop, and so do the volumes with replicas on both.
        if !command.force {
            let silent: BTreeSet<&DeviceId> = command.silent.iter().collect();
            self.check_may_stop(id, |_, device| !silent.contains(device))?;
        }
        let node = self.nodes.get_mut(&id).expect("it was just there");
        node.maintenance_until_ms = Some(time_ms.saturating_add(command.duration_ms));
        let message = format!(
            "storage node `{name}` is in maintenance for {} s",
            command.duration_ms / 1000
        );
        self.note_node(Event::new(time_ms, EventKind::MaintenanceBegan, message), id);
        Ok(Outcome::Done)
    }

    pub(super) fn end_maintenance(&mut self, time_ms: u64, id: NodeId, cause: &str) {
        self.upgrade.reserved.remove(&Server::Node(id));
        if let Some(node) = self.nodes.get_mut(&id)
            && node.maintenance_until_ms.take().is_some()
        {
            let message = format!("the maintenance of storage node `{}` has ended", node.name);
            self.note_node(
                Event::new(time_ms, EventKind::MaintenanceEnded, message).because(cause),
                id,
            );
        }
    }

    /// The command that the leader should propose at this Unix time in milliseconds, if anything has expired.
    pub fn due_expiry(&self, now_ms: u64) -> Option<Expire> {
        let (nodes, devices) = self.expired(now_ms);
        let is_unused = self.upgrade.reserved.values().any(|it| it.until_ms <= now_ms);
        (is_unused || !nodes.is_empty() || !devices.is_empty()).then_some(Expire { now_ms })
    }

    fn expired(&self, now_ms: u64) -> (Vec<NodeId>, Vec<DeviceId>) {
        let is_over = |node: &Node| node.maintenance_until_ms.is_some_and(|until| until <= now_ms);
        let is_old = |device: &Device| {
            device
                .life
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
        self.upgrade.reserved.retain(|_, it| it.until_ms > command.now_ms);
        for id in nodes {
            self.end_maintenance(time_ms, id, "its time is over");
        }
        for id in devices {
            self.devices.remove(&id);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn note_hardware(&mut self, command: &NoteHardware) -> Result<Outcome, Refusal> {
        for (id, hardware) in &command.devices {
            if let Some(device) = self.devices.get_mut(id) {
                device.life.hardware.clone_from(hardware);
            }
        }
        Ok(Outcome::Done)
    }
}

fn check_empty(copies: usize, drain: &str) -> Result<(), Refusal> {
    if copies == 0 {
        return Ok(());
    }
    let words = format!(
        "it still has replicas ({copies}): run `cairn {drain}`, and wait until `cairn status` says that it holds nothing"
    );
    Err(Refusal::new(Code::HoldsReplicas, words))
}
