//! A cluster around the real leader: hosts with disks that fill, and repair workers that take one step each second.

use std::collections::BTreeSet;

use cairn_api::internal::{ReplicaUsage, ReportUsageRequest, ViewUsage};
use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};
use cairn_proto::layout::Layout;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_trust::Role;

use super::repairs::next_change;
use crate::convert::device_id;
use crate::leader::testing::{Rig, disk};
use crate::state::State;
use crate::state::command::{
    Attach, ConfigureGroups, CreateVolume, Detach, GroupChange, NoteMemberCredential, RegisterHost, VolumeRef,
};
use crate::state::model::DeviceState;
use crate::state::tests::{GIB, attach, create, device};

/// The host on which all operations act. It has node 1, whose first disk is `device(1)`, and [`MEMBER`].
pub(super) const HOST: &str = "n1";
/// The metadata server of [`HOST`]. It is not the leader.
pub(super) const MEMBER: u64 = 3;
/// Each volume has one group, and each of its replicas takes this much space: an eighth of a disk.
const REPLICA_BYTES: u64 = 128 * GIB;
const VOLUMES: u8 = 2;

/// What happens to the cluster while the first operation is in progress.
#[derive(Clone, Copy, Debug)]
pub(super) enum Condition {
    Healthy,
    /// The first disk of [`HOST`] returns I/O errors.
    FailedDisk,
    /// That disk disappears.
    MissingDisk,
    /// All disks that exist now fill up.
    FullDevices,
}

pub(super) struct World {
    pub(super) rig: Rig,
    /// The hints that the operator has followed.
    pub(super) hints: Vec<String>,
    /// The numbers of the nodes that have been started.
    pub(super) nodes: Vec<u8>,
    /// The disk that was added to [`HOST`] last.
    pub(super) new_disk: Option<DeviceId>,
    /// The hosts that a rolling upgrade has restarted.
    pub(super) upgraded: usize,
    /// Whether copies make no progress, so that the first operation lasts until the second one begins.
    is_copying_slow: bool,
    full: BTreeSet<DeviceId>,
    last_disk: u8,
}

impl World {
    /// Returns a healthy cluster of `hosts` hosts. All volumes are on the first three.
    pub(super) fn new(hosts: u8) -> World {
        let mut rig = Rig::new(3);
        rig.fixture.0.settings.rebuild_after_ms = 20_000;
        for number in 1..=VOLUMES {
            rig.apply(CreateVolume {
                layout: Some(Layout::fixed(1)),
                ..create(&format!("v{number}"), REPLICA_BYTES)
            });
        }
        rig.add_principal("m3", 250, Role::Meta);
        rig.apply(RegisterHost {
            host: HOST.into(),
            credentials: ["m3".into()].into(),
        });
        rig.apply(NoteMemberCredential {
            member: MEMBER,
            credential: "m3".into(),
        });
        (2..=3).for_each(|id| rig.replicate_to(id));
        let mut world = World {
            rig,
            hints: Vec::new(),
            nodes: vec![1, 2, 3],
            new_disk: None,
            upgraded: 0,
            is_copying_slow: false,
            full: BTreeSet::new(),
            last_disk: 100,
        };
        for id in Vec::from_iter(world.state().volumes().keys().copied()) {
            world.hold(id, Vec::new());
        }
        (3..hosts).for_each(|_| world.add_host());
        world.pass(2).unwrap();
        world
    }

    pub(super) fn state(&self) -> &State {
        self.rig.state()
    }

    pub(super) fn has_node(&self, number: u8) -> bool {
        self.state().nodes().contains_key(&NodeId(number.into()))
    }

    pub(super) fn add_host(&mut self) {
        let number = self.nodes.len() as u8 + 1;
        self.nodes.push(number);
        self.rig.add_node(number);
    }

    /// Gives node `number` another disk while it runs.
    pub(super) fn add_disk(&mut self, number: u8) -> DeviceId {
        self.last_disk += 1;
        self.rig.node(number).heartbeat.devices.push(disk(self.last_disk));
        self.with_working_disks(number, |rig| _ = rig.register(number, false));
        device(self.last_disk)
    }

    /// Takes `id` out of its host.
    pub(super) fn pull_disk(&mut self, id: DeviceId) {
        for &number in &self.nodes {
            let disks = &mut self.rig.node(number).heartbeat.devices;
            disks.retain(|it| it.id != Some(id.into()));
        }
    }

    /// A node reports a failed disk in its heartbeats, but does not register it.
    fn with_working_disks(&mut self, number: u8, register: impl FnOnce(&mut Rig)) {
        let all = self.rig.node(number).heartbeat.devices.clone();
        self.rig.node(number).heartbeat.devices.retain(|it| !it.failed);
        register(&mut self.rig);
        self.rig.node(number).heartbeat.devices = all;
    }

    /// Restarts the servers of host `number`. A guest writes to the first volume meanwhile, and ejects their replica.
    pub(super) fn reboot(&mut self, number: u8) {
        if number == 1 {
            *self.rig.member_restarts.entry(MEMBER).or_default() += 1;
        }
        if !self.has_node(number) {
            return;
        }
        let (index, group) = self.state().groups_of(VolumeId(1)).next().unwrap();
        let stays = |id: &DeviceId| self.state().devices()[id].node != NodeId(number.into());
        let change = GroupChange {
            index,
            epoch: group.epoch,
            in_sync: group.in_sync.iter().copied().filter(stays).collect(),
            joining: group.joining.iter().copied().filter(stays).collect(),
            cause: String::new(),
        };
        self.hold(VolumeId(1), vec![change]);
        self.with_working_disks(number, |rig| rig.start_node(number));
    }

    /// Lets the moves of the first operation begin, and then brings `condition` about.
    pub(super) fn strike(&mut self, condition: Condition) -> Result<(), String> {
        self.is_copying_slow = true;
        self.pass(2)?;
        match condition {
            Condition::Healthy => {}
            Condition::FailedDisk => {
                let disks = self.rig.node(1).heartbeat.devices.iter_mut();
                disks
                    .filter(|it| it.id == Some(device(1).into()))
                    .for_each(|it| it.failed = true);
            }
            Condition::MissingDisk => self.pull_disk(device(1)),
            Condition::FullDevices => self.full = self.state().devices().keys().copied().collect(),
        }
        // The leader takes 5 s to miss a disk.
        self.pass(if matches!(condition, Condition::MissingDisk) {
            6
        } else {
            2
        })?;
        self.is_copying_slow = false;
        Ok(())
    }

    /// Deletes data, so that the disks are no longer full.
    pub(super) fn free_space(&mut self) {
        self.full.clear();
    }

    /// Lets `seconds` pass. Fails if the operations have put a volume or the metadata service at risk.
    pub(super) fn pass(&mut self, seconds: u64) -> Result<(), String> {
        for _ in 0..seconds {
            // The node of a removed host is shut down.
            for number in self.nodes.clone() {
                match self.has_node(number) {
                    true => self.report_usage(number),
                    false => self.rig.stop_node(number),
                }
            }
            self.rig.pass(1);
            self.run_workers();
            self.check_quorums()?;
        }
        Ok(())
    }

    fn check_quorums(&self) -> Result<(), String> {
        let state = self.state();
        for (id, group) in state.groups() {
            let stays = |it: &&DeviceId| self.works(it) && !state.is_in_maintenance(it);
            if group.in_sync.iter().filter(stays).count() < 2 {
                return Err(format!("group {id} may lose its quorum: {group:?}"));
            }
        }
        Ok(())
    }

    /// Whether the disk of device `id` is in its host, and has not failed.
    pub(super) fn works(&self, id: &DeviceId) -> bool {
        self.state().devices()[id].state == DeviceState::Active && self.rig.leader.is_served(id, self.rig.now)
    }

    fn report_usage(&mut self, number: u8) {
        let mut heartbeat = self.rig.node(number).heartbeat.clone();
        let caller = self.rig.node(number).caller.clone();
        for disk in &mut heartbeat.devices {
            let id = device_id(disk.id.as_ref()).unwrap();
            let state = self.state();
            let stored = state
                .groups_on(&id)
                .iter()
                .filter(|it| state.groups()[*it].in_sync.contains(&id));
            let replicas = Vec::from_iter(stored.map(usage_of));
            disk.used_bytes = match self.full.contains(&id) {
                true => disk.capacity_bytes / 100 * 96,
                false => replicas.len() as u64 * REPLICA_BYTES,
            };
            let request = ReportUsageRequest {
                node_id: heartbeat.node_id,
                run_id: heartbeat.run_id.clone(),
                device: disk.id.clone(),
                replicas,
                first: true,
                last: true,
                ..ReportUsageRequest::default()
            };
            self.rig
                .call_as(&caller, |leader, cx, access| leader.handle_usage(cx, access, &request))
                .unwrap();
        }
        self.rig.node(number).heartbeat = heartbeat;
    }

    /// Takes the next step for each volume that the leader has assigned to a node.
    fn run_workers(&mut self) {
        let nodes = self.state().nodes().keys();
        let tasks = Vec::from_iter(nodes.flat_map(|id| self.rig.leader.repair_tasks(*id)));
        for id in tasks.iter().map(|task| VolumeId(task.volume_id)) {
            let changes = self.state().groups_of(id).filter_map(|(index, group)| {
                // A full disk still takes the few writes that it has missed, but no whole replica.
                let has_room = |it: &DeviceId| !(self.full.contains(it) && group.rebuilding.contains(it));
                let is_copied = |it: &DeviceId| has_room(it) && !self.is_copying_slow;
                next_change(index, group, 3, |it| self.works(it), is_copied)
            });
            let changes = Vec::from_iter(changes);
            if !changes.is_empty() {
                self.hold(id, changes);
            }
        }
    }

    /// Attaches volume `id`, proposes `changes`, and releases the volume with equal replicas.
    fn hold(&mut self, id: VolumeId, changes: Vec<GroupChange>) {
        let volume = VolumeRef::Id(id);
        self.rig.apply_unprepared(Attach {
            volume: volume.clone(),
            repair_worker: true,
            ..attach("", 1, false)
        });
        let generation = self.state().volumes()[&id].generation;
        if !changes.is_empty() {
            self.rig.apply_unprepared(ConfigureGroups {
                volume: volume.clone(),
                generation,
                changes,
            });
        }
        let record = &self.state().volumes()[&id];
        self.rig.apply_unprepared(Detach {
            volume,
            generation,
            replicas_equal: true,
            revision: record.revision,
            table_revision: None,
            next_write: None,
        });
    }
}

fn usage_of(id: &GroupId) -> ReplicaUsage {
    let blocks = REPLICA_BYTES / BLOCK_BYTES as u64;
    ReplicaUsage {
        volume_id: id.volume.0,
        index: id.index.0.into(),
        views: vec![ViewUsage {
            layer: 0,
            new_blocks: blocks,
            exclusive_blocks: blocks,
        }],
        stored_blocks: None,
    }
}
