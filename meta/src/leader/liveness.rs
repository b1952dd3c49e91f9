//! Distinguishes *not known yet* from *down*. A new leader that has had no message from a server, node, device or
//! holder cannot call it unresponsive until a timeout has passed.

use std::time::Duration;

use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};

use crate::convert::to_device;
use crate::health::devices::is_full;
use crate::leader::ClusterView;
use crate::limits::{FIRST_REPORTS_MS, NODE_SILENCE_MS};

impl ClusterView<'_> {
    /// Whether this server cannot yet judge the cluster's health, because it has not heard from all servers, nodes and
    /// clients. Always true on a follower; true on a new leader for at most 5 s.
    pub(crate) fn is_anything_unknown(&self) -> bool {
        let state = self.state;
        let watchlist = self.state.watchlist();
        let is_new = self.now.saturating_since(self.leader.term.observations.leader_since)
            < Duration::from_millis(NODE_SILENCE_MS);
        let mut held = watchlist
            .clients
            .values()
            .flat_map(|held| &held.volumes)
            .chain(&watchlist.in_repair);
        !self.is_leader
            || state.members().keys().any(|id| self.is_member_unknown(*id))
            || (is_new && self.needed_exports(cairn_api::admin::State::Unknown).next().is_some())
            || (is_new && state.nodes().keys().any(|id| self.is_node_unknown(*id)))
            || (is_new && state.devices().keys().any(|id| self.is_device_unknown(id)))
            || (self.awaits_reports() && held.any(|id| self.is_holder_unknown(*id)))
    }

    pub(crate) fn is_member_unknown(&self, id: u64) -> bool {
        let seen = self.leader.members.get(&id);
        let was_seen = id == self.status.id
            || seen.is_some_and(|seen| seen.last_seen >= self.leader.term.observations.leader_since);
        !was_seen && !self.leader.knows_members(self.now)
    }

    pub(crate) fn is_node_unknown(&self, id: NodeId) -> bool {
        self.leader.term.observations.is_node_unknown(id, self.now)
            && self
                .state
                .node(id)
                .is_ok_and(|node| self.state.principals.contains_key(&node.principal))
    }

    pub(crate) fn is_device_unknown(&self, id: &DeviceId) -> bool {
        self.leader.term.observations.is_unknown(id, self.now)
            && self
                .state
                .device(id)
                .is_ok_and(|device| device.is_in_use() && !self.state.is_device_revoked(device))
    }

    pub(crate) fn is_volume_unknown(&self, id: VolumeId) -> bool {
        let mut members = self.state.groups_of(id).flat_map(|(_, group)| &group.in_sync);
        members.any(|device| self.is_device_unknown(device)) || self.is_unchecked(id)
    }

    /// Whether the replicas of volume `id` may differ, and no attached client is reporting to this leader which blocks
    /// they lack.
    fn is_unchecked(&self, id: VolumeId) -> bool {
        let unequal = self.state.volumes().get(&id).filter(|volume| !volume.replicas_equal);
        unequal.is_some_and(|volume| volume.holder.is_none() || self.is_holder_unknown(id))
    }

    /// Whether `device` appears in recent heartbeats to this leader.
    pub(crate) fn is_device_live(&self, device: &DeviceId) -> bool {
        self.leader.term.observations.served_for(device, self.now).is_some()
    }

    /// Whether the replica of `group` on `device` is reachable, accepts writes and lacks no blocks.
    ///
    /// If it is unknown whether the replica lacks blocks, because no client has compared it with the others, it counts
    /// as healthy unless its device is full: the next client to attach the volume will copy any missing blocks to it.
    pub fn is_replica_healthy(&self, group: GroupId, device: &DeviceId) -> bool {
        let has_failed = self.leader.report(device).is_some_and(|report| report.failed);
        let may_be_stuck = self.is_unchecked(group.volume) && to_device(device, self).as_ref().is_some_and(is_full);
        self.is_device_live(device)
            && !has_failed
            && !may_be_stuck
            && !self.leader.term.observations.lacks(self.state, group, device)
    }

    fn awaits_reports(&self) -> bool {
        self.now.saturating_since(self.leader.term.observations.leader_since) < Duration::from_millis(FIRST_REPORTS_MS)
    }

    fn is_holder_unknown(&self, id: VolumeId) -> bool {
        let is_held = self
            .state
            .volumes()
            .get(&id)
            .is_some_and(|volume| volume.holder.is_some());
        is_held && self.leader.term.observations.attachment(id).is_none()
    }
}
