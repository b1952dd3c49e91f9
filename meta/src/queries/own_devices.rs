//! The devices of one node, for the commands that add and replace disks on its host.

use cairn_api::internal::ListOwnDevicesResponse;

use crate::convert::to_device;
use crate::health::progress::drains;
use crate::leader::ClusterView;
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};

/// Lists the devices of the node `name` with their drains, including the removed ones. An unknown node has none.
///
/// # Errors
/// `denied`, if the node belongs to another credential and the caller may not list all devices.
pub fn list(cluster: &ClusterView<'_>, access: &Access, name: &str) -> Result<ListOwnDevicesResponse, Refusal> {
    let state = cluster.state;
    let Some((node_id, node)) = state.nodes().iter().find(|(_, node)| node.name == name) else {
        return Ok(ListOwnDevicesResponse::default());
    };
    if node.principal != access.name {
        access.check(Rpc::ListDevices)?;
    }
    let devices = Vec::from_iter(state.devices_of(*node_id).filter_map(|(id, _)| to_device(id, cluster)));
    let mut drains = match devices.iter().any(|device| device.draining) {
        true => drains(cluster),
        false => Vec::new(),
    };
    drains.retain(|drain| drain.node_id == node_id.0);
    Ok(ListOwnDevicesResponse { devices, drains })
}
