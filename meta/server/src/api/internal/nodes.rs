//! The gRPC service `StorageNodes`, which storage nodes call to register, send heartbeats, and report their replicas
//! and space usage.

use cairn_api::FreeText;
use cairn_api::internal::*;
use cairn_meta::convert::{cluster_id, device_id, domain, found_volume, invalid, run_id};
use cairn_meta::leader::ClusterView;
use cairn_meta::leader::nodes::{check_node, check_own};
use cairn_meta::leader::twins::Screening;
use cairn_meta::limits::{ADDRESSES_MAX, DEVICES_PER_NODE_MAX, INVENTORY_PAGE_MAX, NODE_HEARTBEAT_MS};
use cairn_meta::state::access::Access;
use cairn_meta::state::command::DeviceRegistration;
use cairn_meta::state::{Refusal, command};
use cairn_proto::ids::{ClusterIncarnation, CommitSeq, NodeId};
use cairn_proto::level::Level;
use cairn_proto::limits::FOUND_PAGE_MAX;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::internal::relay;
use crate::api::internal::revoked::{get_revoked, restore_revoked};

service! {
    "cairn.internal.v1.StorageNodes" {
        RegisterNode: unary(register_node),
        Heartbeat: unary(heartbeat),
        ReportInventory: unary(report_inventory),
        ReportFound: unary(report_found),
        GetRevoked: unary(get_revoked),
        ReportUsage: unary(report_usage),
        GetPolicy: unary(get_policy),
    }
}

fn registration(device: &RegisterDevice) -> Result<DeviceRegistration, Refusal> {
    if device.addresses.len() > ADDRESSES_MAX {
        return Err(invalid(format!("a device may have at most {ADDRESSES_MAX} addresses")));
    }
    Ok(DeviceRegistration {
        id: device_id(device.id.as_ref())?,
        addresses: device.addresses.clone(),
        capacity_bytes: device.capacity_bytes,
        used_bytes: device.used_bytes,
        commit_seq: CommitSeq(device.commit_seq),
        cluster: cluster_id(&device.cluster_id)?,
        displace: false,
        confirms_lost_writes: device.confirms_lost_writes,
        is_unverified: device.unverified,
        known_commit: Default::default(),
    })
}

/// Decodes a volume record that a node sends to prove that its device knows newer metadata than this server, which may
/// have been started from an old copy. Keeps only the parts signed by the cluster's root key, so that a node cannot
/// forge the proof (rule T1).
async fn signed_part(
    call: &Call,
    reported: Option<&FoundVolume>,
) -> Result<Option<cairn_proto::volume_report::VolumeReport>, Status> {
    let Some(reported) = reported else { return Ok(None) };
    let mut found = found_volume(reported).map_err(refusal_status)?;
    let own = call.calls.identity();
    found.retain_signed(&own.roots(), own.cluster());
    // Yield after checking signatures, because heartbeats share this thread.
    tokio::task::yield_now().await;
    Ok(Some(found))
}

fn command_of(request: &RegisterNodeRequest) -> Result<command::RegisterNode, Refusal> {
    if request.devices.len() > DEVICES_PER_NODE_MAX {
        return Err(invalid(format!(
            "a node may have at most {DEVICES_PER_NODE_MAX} devices"
        )));
    }
    Ok(command::RegisterNode {
        name: request.name.clone(),
        run: run_id(&request.run_id)?,
        domain: domain(request.location.clone()),
        version: FreeText(&request.version).to_line(),
        feature_level: request.feature_level,
        devices: request.devices.iter().map(registration).collect::<Result<_, _>>()?,
    })
}

async fn register_node(call: Call, request: RegisterNodeRequest) -> Result<RegisterNodeResponse, Status> {
    let claimed = command_of(&request).map_err(refusal_status)?;
    let sender = call.sender(request.instance_id);
    let screening =
        call.update_leader(move |leader, cx, access| leader.screen_registration(cx, access, &sender, &claimed));
    let Screening { admitted, withheld } = screening.await?;
    let mut response = match admitted {
        Some(register) => propose_registration(&call, &request, register).await?,
        None => RegisterNodeResponse {
            heartbeat_interval_ms: NODE_HEARTBEAT_MS,
            ..RegisterNodeResponse::default()
        },
    };
    response.incarnation = call.calls.succession().card_bytes();
    response
        .devices
        .extend(withheld.into_iter().map(|(id, refusal)| DeviceOutcome {
            id: Some(id.into()),
            code: refusal.code.as_str().to_string(),
            message: refusal.message,
            lost_writes: false,
        }));
    Ok(response)
}

/// Proposes `register`, which has the admitted devices of `request`.
async fn propose_registration(
    call: &Call,
    request: &RegisterNodeRequest,
    register: command::RegisterNode,
) -> Result<RegisterNodeResponse, Status> {
    let mut last_volumes = Vec::new();
    for device in &register.devices {
        let requested = request.devices.iter().find(|it| it.id == Some(device.id.into()));
        let signed = signed_part(call, requested.and_then(|it| it.last_volume.as_ref())).await?;
        last_volumes.push(signed.filter(|it| !it.groups.is_empty()).map(|it| it.volume));
    }
    let run = register.run;
    let response = call.propose_and_update(
        |_, _| Ok(register.into()),
        move |outcome, leader, cx| leader.handle_registered(cx, outcome, run, last_volumes),
    );
    response.await
}

async fn heartbeat(call: Call, request: HeartbeatRequest) -> Result<HeartbeatResponse, Status> {
    if let Some(rejected) = &request.rejected {
        let claimed = command_of(rejected).map_err(refusal_status)?;
        let sender = call.sender(rejected.instance_id);
        let recorded = call.update_leader(move |leader, cx, access| {
            leader.handle_rejected_registration(cx, access, &sender, &claimed)
        });
        return recorded.await.map(|()| HeartbeatResponse::default());
    }
    if request.relay {
        return relay::forward(call, request).await;
    }
    let incarnation = call.calls.succession().card_bytes();
    call.update_leader(move |leader, cx, access| leader.handle_heartbeat(cx, access, &request, incarnation))
        .await
}

async fn get_policy(call: Call, request: GetPolicyRequest) -> Result<Policy, Status> {
    let response = call.read_local(move |cluster, access| cluster.node_policy(access, &request));
    response.await
}

async fn report_usage(call: Call, request: ReportUsageRequest) -> Result<ReportUsageResponse, Status> {
    let response = call.update_leader(move |leader, cx, access| {
        leader
            .handle_usage(cx, access, &request)
            .map(|()| ReportUsageResponse {})
    });
    response.await
}

async fn report_found(call: Call, request: ReportFoundRequest) -> Result<ReportFoundResponse, Status> {
    if request.volumes.len() > FOUND_PAGE_MAX {
        return Err(refusal_status(invalid(format!(
            "a page of a recovery report may contain at most {FOUND_PAGE_MAX} volumes"
        ))));
    }
    let node = NodeId(request.node_id);
    let run = run_id(&request.run_id).map_err(refusal_status)?;
    let volumes = request.volumes.iter().map(found_volume);
    let mut found = command::NoteFound {
        level: Level(request.feature_level),
        device: device_id(request.device.as_ref()).map_err(refusal_status)?,
        incarnation: ClusterIncarnation(request.incarnation),
        volumes: volumes.collect::<Result<_, _>>().map_err(refusal_status)?,
        last: request.last,
    };
    restore_revoked(&call, &request.revoked).await?;
    // Recovery trusts unsigned reports only if the root that signed the records is lost.
    let former = call.read_local(|cluster, _| {
        let recovery = cluster.state.recovery();
        Ok((!recovery.has_new_root).then(|| recovery.former_roots.clone()))
    });
    if let Some(former) = former.await? {
        let own = call.calls.identity();
        let roots = cairn_proto::keys::Roots([own.roots().0, former].concat());
        let cluster = own.cluster();
        let mut forged = 0;
        for volume in &mut found.volumes {
            forged += u32::from(!volume.retain_signed(&roots, cluster));
            // A page has thousands of signatures, and heartbeats share this thread.
            tokio::task::yield_now().await;
        }
        if forged > 0 {
            tracing::warn!(
                by = call.caller.name,
                volumes = forged,
                "ignoring volume reports that are not signed with the cluster key"
            );
        }
    }
    let make = move |cluster: &ClusterView<'_>, access: &Access| {
        check_node(cluster, access, node, run)?;
        check_own(cluster, access, node, &found.device).map(|()| found.into())
    };
    call.propose(make, |_, _| ReportFoundResponse {}).await
}

async fn report_inventory(call: Call, request: ReportInventoryRequest) -> Result<ReportInventoryResponse, Status> {
    if request.groups.len() > INVENTORY_PAGE_MAX {
        return Err(refusal_status(invalid(format!(
            "a page of a device inventory may contain at most {INVENTORY_PAGE_MAX} groups"
        ))));
    }
    let proof = signed_part(&call, request.proof.as_ref()).await?;
    // Use a linearizable read, so that the state includes any `Join` that reached the device before it began this page.
    let response = call.read_and_update_leader(move |leader, cx, access| {
        leader.handle_inventory(cx, access, &request, proof.as_ref())
    });
    response.await
}
