//! Where devices stand, and how close they are to each other.

use cairn_proto::ids::{DeviceId, DeviceUuid, NodeId};

use crate::state::model::{Device, Node, Spread, State};

/// Where a device stands, or one of the failure domains around it. Rooms and racks without a name count as the same
/// one. Hosts without a name differ by their node.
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
    /// The host of a node.
    pub(crate) fn of_node(id: NodeId, node: &'a Node) -> Site<'a> {
        let named = |name: &'a str| Some(name).filter(|name| !name.is_empty());
        Site {
            device: None,
            host: Some(named(&node.domain.host).map_or(Host::OfNode(id), Host::Named)),
            rack: named(&node.domain.rack),
            room: named(&node.domain.room),
        }
    }

    /// `None` if the device or its node is unknown.
    pub(crate) fn of(state: &'a State, device: &DeviceId) -> Option<Site<'a>> {
        Site::on(state, state.devices.get(device)?.node, device)
    }

    /// The same for a device whose node the caller knows.
    pub(super) fn on(state: &'a State, node: NodeId, device: &DeviceId) -> Option<Site<'a>> {
        Some(Site {
            device: Some(device.uuid),
            ..Site::of_node(node, state.nodes.get(&node)?)
        })
    }

    /// The same for a caller that has the records.
    pub(crate) fn of_device(id: &DeviceId, device: &Device, node: &'a Node) -> Site<'a> {
        Site {
            device: Some(id.uuid),
            ..Site::of_node(device.node, node)
        }
    }

    /// The failure domain that two replicas must not share under this spread.
    pub(crate) fn domain(&self, spread: Spread) -> Site<'a> {
        Site {
            device: self.device.filter(|_| spread == Spread::Device),
            host: self.host.filter(|_| spread <= Spread::Host),
            rack: self.rack.filter(|_| spread <= Spread::Rack),
            room: self.room,
        }
    }

    /// How many of room, rack and host the two share, counted from the room.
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

    /// Whether it shares its room, its rack or its host with more of the others than `old` does.
    pub(crate) fn is_closer_than(&self, old: &Site<'_>, others: &[Site<'_>]) -> bool {
        let sharing = |site: &Site<'_>, level| others.iter().filter(|other| site.closeness(other) >= level).count();
        (1..=3).any(|level| sharing(self, level) > sharing(old, level))
    }

    /// Its closeness to the nearest of the others.
    pub(crate) fn nearest(&self, others: &[Site<'_>]) -> usize {
        others.iter().map(|other| self.closeness(other)).max().unwrap_or(0)
    }
}
