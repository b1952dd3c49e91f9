//! The gRPC service `Nodes`: lists, updates, drains and removes storage nodes and their devices, and manages
//! maintenance mode.

use std::ops::Bound::{Excluded, Unbounded};

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_meta::convert::{device_named, invalid, maintenance_of, page_size, parse, to_device, to_node};
use cairn_meta::leader::ClusterView;
use cairn_meta::limits::{DEVICES_PER_NODE_MAX, PAGE_MAX};
use cairn_meta::queries;
use cairn_meta::state::model::DeviceState;
use cairn_meta::state::{Refusal, State, command};
use cairn_proto::ids::{DeviceId, DeviceUuid, Incarnation, NodeId};
use tonic::Status;

use crate::api::call::{Call, refusal_status};

service! {
    "cairn.admin.v1.Nodes" {
        ListNodes: unary(list_nodes),
        ListDevices: unary(list_devices),
        ScrubDevices: unary(scrub_devices),
        DrainNode: unary(drain_node),
        DrainDevice: unary(drain_device),
        RemoveNode: unary(remove_node),
        RemoveDevice: unary(remove_device),
        LocateDevice: unary(locate_device),
        SetMaintenance: unary(set_maintenance),
        UpdateNode: unary(update_node),
        UpdateDevice: unary(update_device),
        ExplainStop: unary(explain_stop),
    }
}

fn name_of(state: &State, node: NodeId) -> String {
    state.node(node).map(|node| node.name.clone()).unwrap_or_default()
}

/// Iterates over the devices that have not been removed, in UUID order, starting after `after`.
fn devices<'a>(cluster: &'a ClusterView<'_>, after: Option<DeviceUuid>) -> impl Iterator<Item = Device> + 'a {
    let incarnation = Incarnation(u64::MAX);
    let after = after.map_or(Unbounded, |uuid| Excluded(DeviceId { uuid, incarnation }));
    let all = cluster.state.devices().range((after, Unbounded));
    all.filter_map(|(id, _)| listed_device(cluster, id))
}

/// Builds the list entry for a device, or returns `None` if the device was removed.
fn listed_device(cluster: &ClusterView<'_>, id: &DeviceId) -> Option<Device> {
    (cluster.state.devices()[id].state != DeviceState::Removed).then_some(())?;
    Some(Device {
        groups: cluster.state.memberships(id),
        ..to_device(id, cluster)?
    })
}

async fn list_nodes(call: Call, request: ListNodesRequest) -> Result<ListNodesResponse, Status> {
    let read = call.read(move |cluster, _| {
        let mut found = cluster
            .state
            .nodes()
            .range((Excluded(NodeId(request.after)), Unbounded));
        let mut nodes = Vec::new();
        let mut device_count = 0;
        while nodes.len() < page_size(request.limit)
            && device_count < PAGE_MAX
            && let Some((id, node)) = found.next()
        {
            let devices = Vec::from_iter(
                cluster
                    .state
                    .devices_of(*id)
                    .filter_map(|(id, _)| listed_device(cluster, id)),
            );
            device_count += devices.len();
            nodes.push(to_node(*id, node, cluster, devices));
        }
        Ok(ListNodesResponse {
            nodes,
            more: found.next().is_some(),
        })
    });
    read.await
}

async fn list_devices(call: Call, request: ListDevicesRequest) -> Result<ListDevicesResponse, Status> {
    let read = call.read(move |cluster, _| {
        let after = Some(&request.after).filter(|after| !after.is_empty());
        let after = after.map(|after| parse(after, "the device UUID")).transpose()?;
        let mut found = devices(cluster, after).peekable();
        let mut devices = Vec::from_iter(found.by_ref().take(page_size(request.limit)));
        while let Some(format) = found.next_if(|next| devices.last().is_some_and(|last| last.uuid == next.uuid)) {
            devices.push(format);
        }
        Ok(ListDevicesResponse {
            devices,
            more: found.next().is_some(),
        })
    });
    read.await
}

async fn scrub_devices(call: Call, request: ScrubDevicesRequest) -> Result<ScrubDevicesResponse, Status> {
    let devices = request.devices;
    if devices.len() > DEVICES_PER_NODE_MAX {
        return Err(refusal_status(invalid(format!(
            "at most {DEVICES_PER_NODE_MAX} devices can be specified per request"
        ))));
    }
    let requested = call.update_leader(move |leader, cx, _| {
        cx.check_leader()?;
        let ids = devices.iter().map(|uuid| device_named(cx.state, uuid));
        let ids: Vec<DeviceId> = ids.collect::<Result<_, _>>()?;
        if let Some(id) = ids.iter().find(|id| !cx.state.devices()[id].is_in_use()) {
            let device = cx.state.describe_device(id);
            let message = format!("{device} is not in use: `cairn node show` lists the devices in use");
            return Err(Refusal::new(Code::DeviceNotFound, message));
        }
        ids.into_iter().for_each(|id| leader.request_scrub(id));
        Ok(ScrubDevicesResponse { devices })
    });
    requested.await
}

async fn drain_node(
    call: Call,
    DrainNodeRequest { node_id, drain }: DrainNodeRequest,
) -> Result<DrainNodeResponse, Status> {
    let node = NodeId(node_id);
    let response = call.propose(
        move |_, _| {
            Ok(command::DrainNode {
                node,
                drain,
                unresponsive: Vec::new(),
            }
            .into())
        },
        move |_, cluster| DrainNodeResponse {
            node: name_of(cluster.state, node),
            node_id,
            draining: drain,
            replicas: cluster.state.replicas_on(node).count() as u64,
        },
    );
    response.await
}

pub(super) async fn drain_device(call: Call, request: DrainDeviceRequest) -> Result<DrainDeviceResponse, Status> {
    let device = call
        .read(move |cluster, _| device_named(cluster.state, &request.device))
        .await?;
    let drain = request.drain;
    let response = call.propose(
        move |_, _| {
            Ok(command::DrainDevice {
                device,
                drain,
                unresponsive: Vec::new(),
            }
            .into())
        },
        move |_, cluster| DrainDeviceResponse {
            device: device.uuid.to_string(),
            draining: drain,
            replicas: cluster.state.replicas_on_device(device).count() as u64,
        },
    );
    response.await
}

async fn update_node(call: Call, request: UpdateNodeRequest) -> Result<UpdateNodeResponse, Status> {
    let node = NodeId(request.node_id);
    let labels = super::volumes::edits(request.set_labels.into_iter(), request.remove_labels);
    let response = call.propose(
        move |_, _| Ok(command::UpdateNode { node, labels }.into()),
        move |_, cluster| UpdateNodeResponse {
            node: name_of(cluster.state, node),
            node_id: node.0,
            labels: cluster
                .state
                .node(node)
                .map(|node| node.labels.clone())
                .unwrap_or_default(),
        },
    );
    response.await
}

async fn update_device(
    call: Call,
    UpdateDeviceRequest {
        device,
        weight,
        medium,
        iops,
    }: UpdateDeviceRequest,
) -> Result<Device, Status> {
    let device = call
        .read(move |cluster, _| device_named(cluster.state, &device))
        .await?;
    let medium = medium
        .map(|name| super::space::medium(&name, "auto"))
        .transpose()
        .map_err(refusal_status)?;
    let response = call.propose(
        move |_, _| {
            Ok(command::UpdateDevice {
                device,
                weight,
                medium,
                iops,
            }
            .into())
        },
        move |_, cluster| Device {
            groups: cluster
                .state
                .replicas_on_device(device)
                .filter(|(_, group, _)| group.has(&device))
                .count() as u64,
            ..to_device(&device, cluster).unwrap_or_default()
        },
    );
    response.await
}

async fn remove_node(
    call: Call,
    RemoveNodeRequest { node_id }: RemoveNodeRequest,
) -> Result<RemoveNodeResponse, Status> {
    let remove = command::RemoveNode { node: NodeId(node_id) };
    let node = call
        .read(move |cluster, _| Ok(name_of(cluster.state, NodeId(node_id))))
        .await?;
    call.propose(
        |_, _| Ok(remove.into()),
        move |_, _| RemoveNodeResponse { node, node_id },
    )
    .await
}

pub(super) async fn remove_device(call: Call, request: RemoveDeviceRequest) -> Result<RemoveDeviceResponse, Status> {
    let device = call
        .read(move |cluster, _| device_named(cluster.state, &request.device))
        .await?;
    let removed = RemoveDeviceResponse {
        device: device.uuid.to_string(),
    };
    call.propose(move |_, _| Ok(command::RemoveDevice { device }.into()), |_, _| removed)
        .await
}

async fn locate_device(call: Call, request: LocateDeviceRequest) -> Result<LocateDeviceResponse, Status> {
    let response = call.update_leader(move |leader, cx, _| {
        cx.check_leader()?;
        let device = device_named(cx.state, &request.device)?;
        let light = leader.switch_led(device, request.on, cx.now);
        Ok(LocateDeviceResponse {
            answered: light.is_some(),
            error: light.map(|light| light.error).filter(|error| !error.is_empty()),
        })
    });
    response.await
}

async fn set_maintenance(call: Call, request: SetMaintenanceRequest) -> Result<Maintenance, Status> {
    let node = NodeId(request.node_id);
    let response = call.propose(
        move |cluster, _| cluster.node_maintenance_command(&request),
        move |_, cluster| maintenance_of(cluster.state, node),
    );
    response.await
}

async fn explain_stop(call: Call, request: ExplainStopRequest) -> Result<ExplainStopResponse, Status> {
    call.read(move |cluster, access| queries::stop::predict_stop(cluster, access, &request))
        .await
}
