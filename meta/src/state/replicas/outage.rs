//! Computes which volumes would become unavailable if some devices stopped. `cairn explain stop` and the maintenance
//! check share this computation.

use std::collections::BTreeSet;

use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};

use crate::limits::STOP_VISITS_MAX;
use crate::state::State;
use crate::state::model::DeviceState;

/// The effect on volume availability of a hypothetical outage of some devices.
pub struct Outage<'a, F> {
    /// Volumes that would become unavailable: one of their groups has a replica on the stopped devices, and lacks a
    /// quorum without them.
    pub stopped: BTreeSet<VolumeId>,
    /// Volumes that would stay available, but with a group reduced to a single replica.
    pub one_replica_left: BTreeSet<VolumeId>,
    state: &'a State,
    is_sound: F,
    devices: BTreeSet<DeviceId>,
    /// Number of replica groups examined so far by [`try_stop`](Self::try_stop), which checks whether one more node can
    /// be stopped. Used to bound the cost of those checks.
    visits: usize,
}

impl<'a, F: Fn(GroupId, &DeviceId) -> bool> Outage<'a, F> {
    /// Computes the effect of stopping `devices`, by counting the replicas that remain.
    ///
    /// A replica remains if it is in sync, `is_sound` is true for it, its device is active, and its node is neither in
    /// maintenance nor reserved for a restart. A group needs enough replicas to acknowledge a write, and enough for the
    /// next client that attaches to fence the previous one.
    pub fn new(state: &'a State, devices: impl IntoIterator<Item = DeviceId>, is_sound: F) -> Self {
        let mut outage = Outage {
            stopped: BTreeSet::new(),
            one_replica_left: BTreeSet::new(),
            state,
            is_sound,
            devices: devices.into_iter().collect(),
            visits: 0,
        };
        for device in &outage.devices {
            for id in state
                .groups_on(device)
                .iter()
                .filter(|id| state.groups[*id].in_sync.contains(device))
            {
                match outage.remaining(*id).count() {
                    left if left < outage.needed(*id) => outage.stopped.insert(id.volume),
                    1 => outage.one_replica_left.insert(id.volume),
                    _ => false,
                };
            }
        }
        outage
            .one_replica_left
            .retain(|volume| !outage.stopped.contains(volume));
        outage
    }

    /// Adds the devices of `node` to the hypothetical outage if all groups on them would keep their quorum. Returns
    /// `false` if they would not, or if `STOP_VISITS_MAX` groups have already been examined.
    pub fn try_stop(&mut self, node: NodeId) -> bool {
        if self.visits >= STOP_VISITS_MAX {
            return false;
        }
        let own = Vec::from_iter(self.state.devices_of(node).map(|(id, _)| *id));
        for id in own.iter().flat_map(|device| self.state.groups_on(device)) {
            self.visits += 1;
            let (going, staying): (Vec<&DeviceId>, _) = self.remaining(*id).partition(|device| own.contains(device));
            if !going.is_empty() && staying.len() < self.needed(*id) {
                return false;
            }
        }
        self.devices.extend(own);
        true
    }

    /// Says how to bring back a replica that the first of the `stopped` volumes lacks. Returns `None` if it lacks none,
    /// and has too few in any case.
    pub fn advice(&self) -> Option<String> {
        self.advice_for(*self.stopped.first()?)
    }

    /// Like [`advice`](Self::advice), for any of the `stopped` volumes.
    pub fn advice_for(&self, volume: VolumeId) -> Option<String> {
        let state = self.state;
        let groups = state
            .groups_of(volume)
            .map(|(index, it)| (GroupId { volume, index }, it));
        let short = groups.filter(|(id, _)| self.remaining(*id).count() < self.needed(*id));
        let mut absent = short.flat_map(|(id, group)| {
            let is_absent = move |it: &&DeviceId| !self.devices.contains(it) && self.remaining(id).all(|r| r != *it);
            group.listed_devices().filter(is_absent)
        });
        let device = absent.next()?;
        Some(match state.may_device_stop(device) {
            true => format!(
                "wait until {}",
                state.describe_maintenance_end(state.devices[device].node)
            ),
            false => format!(
                "wait until the replica on {} is up and in sync, or rebuilt (`cairn explain heal` shows what it needs)",
                state.describe_device(device)
            ),
        })
    }

    fn remaining(&self, id: GroupId) -> impl Iterator<Item = &DeviceId> {
        self.state.groups[&id].in_sync.iter().filter(move |member| {
            !self.devices.contains(member)
                && self.state.devices[*member].state == DeviceState::Active
                && !self.state.may_device_stop(member)
                && (self.is_sound)(id, member)
        })
    }

    fn needed(&self, id: GroupId) -> usize {
        let volume = &self.state.volumes[&id.volume];
        let sealed = self.state.groups[&id].seal_quorum(volume);
        volume.quorums().in_sync_min().max(sealed)
    }
}
