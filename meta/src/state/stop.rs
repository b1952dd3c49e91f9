//! Which volumes would stop if some devices stopped. `cairn explain stop` and maintenance use the same count.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};

use crate::state::State;
use crate::state::model::DeviceState;

/// The cluster without some devices.
#[derive(Debug, Default)]
pub struct Outage {
    /// Volumes with a group that has a replica on these devices, and lacks its quorum without them.
    pub stopped: BTreeSet<VolumeId>,
    /// Other volumes with such a group that keeps a single replica.
    pub one_replica_left: BTreeSet<VolumeId>,
    /// How many more replicas each group can miss. Groups without a quorum have no entry.
    slack: BTreeMap<GroupId, usize>,
    /// How many of the remaining replicas of each group a node has.
    remaining: BTreeMap<NodeId, BTreeMap<GroupId, usize>>,
}

impl Outage {
    /// Counts the replicas that remain without the devices for which `stops` holds.
    ///
    /// A replica remains if it is in sync, `is_sound` holds for it, its device is active, and its node is not in
    /// maintenance. A group needs enough replicas to acknowledge a write, and enough for the seal of its next holder.
    pub fn new(
        state: &State,
        stops: impl Fn(&DeviceId) -> bool,
        is_sound: impl Fn(GroupId, &DeviceId) -> bool,
    ) -> Outage {
        let mut outage = Outage::default();
        for (id, group) in state.groups() {
            let mut left = 0;
            for member in &group.in_sync {
                let device = &state.devices[member];
                let is_there = device.state == DeviceState::Active && !state.is_in_maintenance(member);
                if is_there && !stops(member) && is_sound(*id, member) {
                    left += 1;
                    *outage.remaining.entry(device.node).or_default().entry(*id).or_default() += 1;
                }
            }
            let quorums = state.volumes[&id.volume].quorums();
            let needed = quorums.in_sync_min().max(quorums.seal(group.in_sync.len()));
            let is_hit = group.in_sync.iter().any(&stops);
            if left >= needed {
                outage.slack.insert(*id, left - needed);
            }
            if is_hit && left < needed {
                outage.stopped.insert(id.volume);
            } else if is_hit && left == 1 {
                outage.one_replica_left.insert(id.volume);
            }
        }
        outage
            .one_replica_left
            .retain(|volume| !outage.stopped.contains(volume));
        outage
    }

    /// Stops this node too, if all its groups keep their quorum. Returns whether they do.
    pub fn try_stop(&mut self, node: NodeId) -> bool {
        let mut copies = self.remaining.get(&node).into_iter().flatten();
        if !copies.all(|(id, count)| self.slack.get(id).is_some_and(|slack| slack >= count)) {
            return false;
        }
        for (id, count) in self.remaining.remove(&node).unwrap_or_default() {
            self.slack.entry(id).and_modify(|slack| *slack -= count);
        }
        true
    }
}
