//! Locations of devices in the failure domain hierarchy, and the distance between locations.

use cairn_proto::ids::{DeviceId, DeviceUuid, NodeId};

use crate::state::model::{Device, Node, Spread, State};

/// The location of a device, or one of the failure domains that contain it. Unnamed rooms count as one room, and
/// likewise for racks. Unnamed hosts are distinguished by their node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Site<'a> {
    device: Option<DeviceUuid>,
    host: Option<Host<'a>>,
    rack: Option<&'a str>,
    room: Option<&'a str>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Host<'a> {
    Named(&'a str),
    OfNode(NodeId),
}

impl<'a> Site<'a> {
    /// Returns the location of a node's host.
    pub(crate) fn of_node(id: NodeId, node: &'a Node) -> Site<'a> {
        let named = |name: &'a str| Some(name).filter(|name| !name.is_empty());
        Site {
            device: None,
            host: Some(named(&node.domain.host).map_or(Host::OfNode(id), Host::Named)),
            rack: named(&node.domain.rack),
            room: named(&node.domain.room),
        }
    }

    /// Returns the location of `device`, or `None` if the device or its node is unknown.
    pub(crate) fn of(state: &'a State, device: &DeviceId) -> Option<Site<'a>> {
        Site::on(state, state.devices.get(device)?.node, device)
    }

    /// Returns the location of `device`, which `node` serves, or `None` if the node is unknown.
    pub(super) fn on(state: &'a State, node: NodeId, device: &DeviceId) -> Option<Site<'a>> {
        Some(Site {
            device: Some(device.uuid),
            ..Site::of_node(node, state.nodes.get(&node)?)
        })
    }

    /// Returns the location of a device, given its record and the record of its node.
    pub(crate) fn of_device(id: &DeviceId, device: &Device, node: &'a Node) -> Site<'a> {
        Site {
            device: Some(id.uuid),
            ..Site::of_node(device.node, node)
        }
    }

    /// Returns the failure domain at level `spread` that contains this location. Two replicas must not share it.
    pub(crate) fn domain(&self, spread: Spread) -> Site<'a> {
        Site {
            device: self.device.filter(|_| spread == Spread::Device),
            host: self.host.filter(|_| spread <= Spread::Host),
            rack: self.rack.filter(|_| spread <= Spread::Rack),
            room: self.room,
        }
    }

    /// Returns how many levels (room, rack, host) the two locations share: 0 for different rooms, up to 3 for the same
    /// host.
    pub(crate) fn closeness(&self, other: &Site<'_>) -> usize {
        if self.room != other.room {
            0
        } else if self.rack != other.rack {
            1
        } else if self.host != other.host {
            2
        } else {
            3
        }
    }

    /// Returns whether this location shares its room, rack or host with more of `others` than `old` does.
    pub(crate) fn is_closer_than(&self, old: &Site<'_>, others: &[Site<'_>]) -> bool {
        let sharing = |site: &Site<'_>, level| others.iter().filter(|other| site.closeness(other) >= level).count();
        (1..=3).any(|level| sharing(self, level) > sharing(old, level))
    }

    /// Returns the largest number of failure domain levels (room, rack, host) that this location shares with any of
    /// `others`; 0 if `others` is empty.
    pub(crate) fn nearest(&self, others: &[Site<'_>]) -> usize {
        others.iter().map(|other| self.closeness(other)).max().unwrap_or(0)
    }
}
