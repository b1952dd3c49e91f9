//! The calls by which operators drain, remove, find and maintain nodes and devices, and change settings.

use cairn_api::v1::*;
use cairn_proto::ids::NodeId;
use tonic::Status;

use super::call::{Call, refuse};
use super::convert::device_id;
use crate::state::{State, command};

pub(super) async fn drain_device(call: Call, request: DrainDeviceRequest) -> Result<DrainNodeResponse, Status> {
    let (device, drain) = (device_id(request.device.as_ref()).map_err(refuse)?, request.drain);
    let answer = call.propose(
        move |world, _| {
            let silent = world.soft.known_silent(world.state, world.now)?;
            Ok(command::DrainDevice { device, drain, silent }.into())
        },
        move |_, world| DrainNodeResponse {
            copies: world.state.copies_on_device(device).count() as u64,
        },
    );
    answer.await
}

pub(super) async fn remove_node(call: Call, request: RemoveNodeRequest) -> Result<RemoveResponse, Status> {
    let remove = command::RemoveNode {
        node: NodeId(request.node_id),
    };
    call.propose(|_, _| Ok(remove.into()), |_, _| RemoveResponse {}).await
}

pub(super) async fn remove_device(call: Call, request: RemoveDeviceRequest) -> Result<RemoveResponse, Status> {
    let remove = command::RemoveDevice {
        device: device_id(request.device.as_ref()).map_err(refuse)?,
    };
    call.propose(|_, _| Ok(remove.into()), |_, _| RemoveResponse {}).await
}

pub(super) async fn locate_device(call: Call, request: LocateDeviceRequest) -> Result<LocateDeviceResponse, Status> {
    let device = device_id(request.device.as_ref()).map_err(refuse)?;
    let answer = call.look(move |world, _| {
        world.check_leads()?;
        world.state.device(&device)?;
        let light = world.soft.disks.switch(device, request.on, world.now);
        Ok(LocateDeviceResponse { light })
    });
    answer.await
}

pub(super) async fn set_maintenance(call: Call, request: SetMaintenanceRequest) -> Result<Maintenance, Status> {
    let (node, duration_ms, force) = (NodeId(request.node_id), request.duration_ms, request.force);
    let answer = call.propose(
        move |world, _| {
            let mut silent = Vec::new();
            if duration_ms > 0 && !force {
                silent = world.soft.known_silent(world.state, world.now)?;
                // Only the leader knows which copies lack blocks.
                world
                    .state
                    .check_may_stop(node, |group, device| world.is_sound(group, device))?;
            }
            Ok(command::SetMaintenance {
                node,
                duration_ms,
                force,
                silent,
            }
            .into())
        },
        move |_, world| maintenance_of(world.state, node),
    );
    answer.await
}

pub(super) fn maintenance_of(state: &State, id: NodeId) -> Maintenance {
    let node = state.nodes().get(&id);
    Maintenance {
        node_id: id.0,
        node: node.map(|node| node.name.clone()).unwrap_or_default(),
        until_unix_ms: node.and_then(|node| node.maintenance_until_ms),
    }
}

pub(super) async fn change_settings(call: Call, request: Settings) -> Result<Settings, Status> {
    let change = command::ChangeSettings {
        rebuild_after_ms: request.rebuild_after_ms,
        trash_keep_ms: request.trash_keep_ms,
        purge_when_full: request.purge_when_full,
    };
    let answer = call.propose(
        |_, _| Ok(change.into()),
        |_, world| Settings {
            rebuild_after_ms: Some(world.state.settings().rebuild_after_ms),
            trash_keep_ms: Some(world.state.settings().trash_keep_ms),
            purge_when_full: Some(world.state.settings().purge_when_full),
        },
    );
    answer.await
}
