//! The gRPC service `StorageNodes`, which storage nodes call to register, send heartbeats, and report their replicas
//! and space usage.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::FreeText;
use cairn_api::internal::*;
use cairn_proto::ids::{
    ClusterIncarnation, CommitSeq, DeviceId, DeviceUuid, Epoch, Generation, GroupId, GroupIndex, Layer, NodeId,
    VolumeId,
};
use cairn_proto::limits::{BLOCK_BYTES, FOUND_PAGE_MAX};
use tonic::Status;

use super::relay;
use super::revoked::{get_revoked, restore_revoked, revoked_list};
use crate::api::call::{Call, refusal_status};
use crate::api::convert::*;
use crate::api::{convert, recovery};
use crate::limits::{
    ADDRESSES_MAX, DAMAGED_VOLUMES_MAX, DEVICES_PER_NODE_MAX, HELD_VOLUMES_MAX, INVENTORY_PAGE_MAX, NODE_HEARTBEAT_MS,
    RESTART_SETTLE_MS, USAGE_PAGE_MAX,
};
use crate::retention::ViewBytes;
use crate::server::driver::Context;
use crate::server::leader::InventoryStamp;
use crate::state::access::Access;
use crate::state::command::{self, DeviceRegistration};
use crate::state::recovery::NO_RUN;
use crate::state::{Outcome, Refusal};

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

/// Checks that this server is the leader, and that node `id` was registered by the caller's principal and by the
/// calling process. `run` identifies one start of the node's process, so a process that a later one has superseded is
/// rejected.
fn check_node(world: &Context<'_>, access: &Access, id: NodeId, run: [u8; 16]) -> Result<(), Refusal> {
    world.check_leader()?;
    match world.state.nodes().get(&id).filter(|node| node.run != NO_RUN) {
        None => Err(Refusal::new(
            Code::NodeNotFound,
            format!("no storage node has the id {id}: register it again"),
        )),
        Some(node) if node.principal != access.name => Err(Refusal::new(
            Code::Denied,
            format!(
                "`{}` may not speak for node `{}`: use that node's credential",
                access.name, node.name
            ),
        )),
        Some(node) if node.run != run => Err(Refusal::new(
            Code::NodeSuperseded,
            format!(
                "another process has registered as node `{}` since: stop one of the two, or give it another name",
                node.name
            ),
        )),
        Some(_) => Ok(()),
    }
}

/// Whether `device` belongs to `node` and to the caller's principal. A node may report only on its own devices.
fn is_own(world: &Context<'_>, access: &Access, node: NodeId, device: &DeviceId) -> bool {
    let known = world.state.devices().get(device);
    known.is_some_and(|known| known.node == node && known.principal == access.name)
}

fn check_own(world: &Context<'_>, access: &Access, node: NodeId, device: &DeviceId) -> Result<(), Refusal> {
    if is_own(world, access, node, device) {
        return Ok(());
    }
    let message = format!("`{}` may not speak for device {device}: register it first", access.name);
    Err(Refusal::new(Code::Denied, message))
}

fn registration(device: &RegisterDevice) -> Result<DeviceRegistration, Refusal> {
    if device.addresses.len() > ADDRESSES_MAX {
        return Err(invalid(format!("a device has at most {ADDRESSES_MAX} addresses")));
    }
    Ok(DeviceRegistration {
        id: device_id(device.id.as_ref())?,
        addresses: device.addresses.clone(),
        capacity_bytes: device.capacity_bytes,
        used_bytes: device.used_bytes,
        commit_seq: CommitSeq(device.commit_seq),
        cluster: cluster_id(&device.cluster_id)?,
        displace: false,
        confirms_forgot: device.confirms_forgot,
    })
}

/// Whether no node serves the device `uuid` any more, so that `node` may take it over, as when a disk is moved between
/// hosts. A newly elected leader does not know this yet and returns a retryable error, because a final rejection would
/// make `node` stop trying to register the device.
fn may_displace(world: &Context<'_>, node: &str, uuid: DeviceUuid) -> Result<bool, Refusal> {
    let formats = world.state.devices_with(uuid);
    let mut is_free = true;
    for (id, device) in formats {
        let is_elsewhere = world
            .state
            .nodes()
            .get(&device.node)
            .is_none_or(|known| known.name != node);
        if is_elsewhere {
            world.leader.check_known(id, world.now)?;
        }
        is_free &= !world.leader.is_served(id, world.now);
    }
    Ok(is_free)
}

/// Decodes a volume record that a node sends to prove that its device knows newer metadata than this server, which may
/// have been started from an old copy. Keeps only the parts signed by the cluster's root key, so that a node cannot
/// forge the proof (rule T1).
async fn signed_part(
    call: &Call,
    reported: Option<&FoundVolume>,
) -> Result<Option<cairn_proto::volume_report::VolumeReport>, Status> {
    let Some(reported) = reported else { return Ok(None) };
    let mut found = recovery::found_volume(reported).map_err(refusal_status)?;
    let own = call.calls.identity();
    found.retain_signed(&own.roots(), own.cluster());
    // Yield after checking signatures, because heartbeats share this thread.
    tokio::task::yield_now().await;
    Ok(Some(found))
}

async fn register_node(call: Call, request: RegisterNodeRequest) -> Result<RegisterNodeResponse, Status> {
    if request.devices.len() > DEVICES_PER_NODE_MAX {
        return Err(refusal_status(invalid(format!(
            "a node serves at most {DEVICES_PER_NODE_MAX} devices"
        ))));
    }
    let devices: Result<Vec<_>, Refusal> = request.devices.iter().map(registration).collect();
    let mut register = command::RegisterNode {
        name: request.name,
        run: run_id(&request.run_id).map_err(refusal_status)?,
        domain: domain(request.location),
        version: FreeText(&request.version).to_line(),
        feature_level: request.feature_level,
        devices: devices.map_err(refusal_status)?,
    };
    let mut last_volumes = Vec::new();
    for device in &request.devices {
        let signed = signed_part(&call, device.last_volume.as_ref()).await?;
        last_volumes.push(signed.filter(|it| !it.groups.is_empty()).map(|it| it.volume));
    }
    let run = register.run;
    let incarnation = call.calls.succession().card_bytes();
    let response = call.propose(
        move |world, _| {
            for device in &mut register.devices {
                device.displace = may_displace(world, &register.name, device.id.uuid)?;
            }
            Ok(register.into())
        },
        move |outcome, world| {
            let Outcome::Registered { node, devices } = outcome else {
                unreachable!("not the outcome of a registration: {outcome:?}")
            };
            let proven = devices
                .iter()
                .zip(last_volumes)
                .filter(|(device, _)| device.refusal.is_none());
            let proven = proven.map(|(device, last)| (device.id, last));
            world.leader.evidence.record_registration(world.state, node, proven);
            let served = devices.iter().filter(|device| device.refusal.is_none());
            let served: BTreeSet<DeviceId> = served.map(|device| device.id).collect();
            let state = world.state;
            let now = world.now;
            if !world.leader.heal.has_shut_down(node, run) {
                world.leader.handle_heartbeat(node, now);
                world.leader.heal.handle_start(node, &served, state, now);
                let settle = Duration::from_millis(RESTART_SETTLE_MS);
                world
                    .leader
                    .registered
                    .retain(|_, at| now.saturating_since(*at) < settle);
                world.leader.registered.insert(node, now);
            }
            let device = |device: crate::state::DeviceOutcome| DeviceOutcome {
                id: Some(device.id.into()),
                code: device
                    .refusal
                    .as_ref()
                    .map(|refusal| refusal.code.as_str().to_string())
                    .unwrap_or_default(),
                message: device.refusal.map(|refusal| refusal.message).unwrap_or_default(),
                forgot: device.lost_writes,
            };
            RegisterNodeResponse {
                incarnation,
                node_id: node.0,
                cluster_id: world
                    .state
                    .cluster()
                    .map(|cluster| cluster.0.to_vec())
                    .unwrap_or_default(),
                feature_level: world.state.feature_level().0,
                heartbeat_interval_ms: NODE_HEARTBEAT_MS,
                devices: devices.into_iter().map(device).collect(),
            }
        },
    );
    response.await
}

async fn heartbeat(call: Call, request: HeartbeatRequest) -> Result<HeartbeatResponse, Status> {
    if request.relay {
        return relay::forward(call, request).await;
    }
    let incarnation = call.calls.succession().card_bytes();
    call.read_local(move |world, access| process_heartbeat(world, access, &request, incarnation))
        .await
}

/// Processes a storage node's heartbeat on the leader, whether it came directly or was forwarded by a Raft follower,
/// and builds the response.
pub(super) fn process_heartbeat(
    world: &mut Context<'_>,
    access: &Access,
    request: &HeartbeatRequest,
    incarnation: Vec<u8>,
) -> Result<HeartbeatResponse, Refusal> {
    if request.devices.len().max(request.lights.len()) > DEVICES_PER_NODE_MAX {
        return Err(invalid(format!("a node serves at most {DEVICES_PER_NODE_MAX} devices")));
    }
    let none = HeldChanges::default();
    let held = request.held.as_ref().unwrap_or(&none);
    if held.added.len() + held.removed.len() > HELD_VOLUMES_MAX || request.damaged.len() > DAMAGED_VOLUMES_MAX {
        return Err(invalid(format!(
            "a heartbeat names at most {HELD_VOLUMES_MAX} volumes that are held and {DAMAGED_VOLUMES_MAX} with damage"
        )));
    }
    let node = NodeId(request.node_id);
    let run = run_id(&request.run_id)?;
    let state = world.state;
    let now = world.now;
    check_node(world, access, node, run)?;
    if request.leaving || world.leader.heal.has_shut_down(node, run) {
        world.leader.heal.handle_shutdown(node, run, state, now);
        return Ok(HeartbeatResponse::default());
    }
    let last_volume = request.devices.iter().map(|device| device.last_volume_id).max();
    world
        .leader
        .evidence
        .check_proof_requested(state, node, last_volume.unwrap_or(0))?;
    world.leader.handle_heartbeat(node, now);
    world
        .leader
        .heal
        .record_damaged(node, request.damaged.iter().copied().map(VolumeId), state);
    let task = |(volume, generation): (VolumeId, Generation)| RepairTask {
        volume_id: volume.0,
        generation_seen: generation.get(),
    };
    world
        .leader
        .root_steps
        .nodes
        .insert(node, cairn_trust::RootStep(request.root_step));
    let leader = state.members().get(&world.status.id);
    let mut response = HeartbeatResponse {
        incarnation,
        heartbeat_interval_ms: NODE_HEARTBEAT_MS,
        held_digest: world.leader.heal.record_held(node, held, state, now),
        locate: world.leader.disks.sync_leds(state, node, &request.lights, now),
        members: convert::addresses(world),
        policy_digest: world.leader.retention.policies.of(node).map(|policy| policy.digest),
        relay: relay::relay_of(world, node).unwrap_or_default(),
        leader: leader.map(|member| member.address.clone()).unwrap_or_default(),
        revoked: Some(revoked_list(state)),
        feature_level: state.feature_level().0,
        repair_tasks: world.leader.heal.tasks_of(node).into_iter().map(task).collect(),
        ..HeartbeatResponse::default()
    };
    exchange_marks(world, access, request, &mut response);
    let may_list = world.leader.listings.has_capacity(now);
    for device in &request.devices {
        let report = device_report(device)?;
        let id = report.id;
        if !is_own(world, access, node, &id) {
            continue;
        }
        let leader_state = &mut *world.leader;
        leader_state.record_served(id, now);
        leader_state.mark_if_urgent(&report, state);
        let looked = InventoryStamp::at(&id, device.inventory_digest, state, &leader_state.heal);
        let wants_inventory = leader_state.record_device(report, looked, now);
        let wants_usage = !leader_state.heal.usage.has_full_report(&id);
        for (is_wanted, list) in [
            (wants_inventory, &mut response.send_inventory),
            (wants_usage, &mut response.send_usage),
        ] {
            if is_wanted && may_list {
                leader_state.listings.charge(state.groups_on(&id).len(), now);
                list.push(id.into());
            }
        }
        leader_state.disks.record_hardware(state, id, device.hardware.as_ref());
        leader_state
            .evidence
            .record_last_volume(state, id, device.last_volume_id);
        leader_state.record_write_cache(&id, device.write_cache());
        leader_state.set_io_engine(
            &id,
            super::movers::single_line(&device.io_engine, crate::limits::TEXT_BYTES_MAX),
        );
        leader_state.record_memory(&id, device.memory);
        response
            .send_found
            .extend(state.awaits_replica_report(&id).then(|| id.into()));
        response
            .scrub
            .extend(leader_state.record_scrub(&id, device.scrub).then(|| id.into()));
    }
    Ok(response)
}

async fn get_policy(call: Call, request: GetPolicyRequest) -> Result<Policy, Status> {
    let response = call.read_local(move |world, access| {
        let node = NodeId(request.node_id);
        check_node(world, access, node, run_id(&request.run_id)?)?;
        let policy = world.leader.retention.policies.of(node);
        let policy = policy.ok_or_else(|| Refusal::new(Code::Busy, "a new leader has no policy yet: try again"))?;
        let key = |(id, layer): &(VolumeId, Layer)| cairn_api::admin::SnapshotKey {
            volume_id: id.0,
            layer: layer.0,
        };
        Ok(Policy {
            digest: policy.digest,
            full_volume_ids: policy.full.iter().map(|id| id.0).collect(),
            public: policy.public.iter().map(key).collect(),
        })
    });
    response.await
}

fn exchange_marks(
    world: &mut Context<'_>,
    access: &Access,
    request: &HeartbeatRequest,
    response: &mut HeartbeatResponse,
) {
    let node = NodeId(request.node_id);
    let own = Vec::from_iter(
        request
            .marks
            .iter()
            .filter_map(Mark::to_mark)
            .filter(|(device, _)| is_own(world, access, node, device)),
    );
    let (queries, interval_ms) = world.leader.heal.handle_marks(world.state, node, own, world.now);
    response.send_marks = queries.iter().map(|(device, mark)| Mark::new(*device, mark)).collect();
    response.heartbeat_interval_ms = interval_ms;
}

async fn report_usage(call: Call, request: ReportUsageRequest) -> Result<ReportUsageResponse, Status> {
    let response = call.read_local(move |world, access| {
        let node = NodeId(request.node_id);
        let device = device_id(request.device.as_ref())?;
        check_node(world, access, node, run_id(&request.run_id)?)?;
        check_own(world, access, node, &device)?;
        record_usage(world, device, &request).map(|()| ReportUsageResponse {})
    });
    response.await
}

async fn report_found(call: Call, request: ReportFoundRequest) -> Result<ReportFoundResponse, Status> {
    if request.volumes.len() > FOUND_PAGE_MAX {
        return Err(refusal_status(invalid(format!(
            "a page has at most {FOUND_PAGE_MAX} volumes"
        ))));
    }
    let node = NodeId(request.node_id);
    let run = run_id(&request.run_id).map_err(refusal_status)?;
    let volumes = request.volumes.iter().map(recovery::found_volume);
    let mut found = command::NoteFound {
        device: device_id(request.device.as_ref()).map_err(refusal_status)?,
        incarnation: ClusterIncarnation(request.incarnation),
        volumes: volumes.collect::<Result<_, _>>().map_err(refusal_status)?,
        last: request.last,
    };
    restore_revoked(&call, &request.revoked).await?;
    // Recovery trusts unsigned reports only if the root that signed the records is lost.
    let former = call.read_local(|world, _| {
        let recovery = world.state.recovery();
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
                "ignoring reports that the root has not signed"
            );
        }
    }
    let make = move |world: &mut Context<'_>, access: &Access| {
        check_node(world, access, node, run)?;
        check_own(world, access, node, &found.device).map(|()| found.into())
    };
    call.propose(make, |_, _| ReportFoundResponse {}).await
}

async fn report_inventory(call: Call, request: ReportInventoryRequest) -> Result<ReportInventoryResponse, Status> {
    if request.groups.len() > INVENTORY_PAGE_MAX {
        return Err(refusal_status(invalid(format!(
            "a page of an inventory has at most {INVENTORY_PAGE_MAX} groups"
        ))));
    }
    let run = run_id(&request.run_id).map_err(refusal_status)?;
    let device = device_id(request.device.as_ref()).map_err(refusal_status)?;
    let proof = signed_part(&call, request.proof.as_ref()).await?;
    // Use a linearizable read, so that the state includes any `Join` that reached the device before it began this page.
    let response = call.read(move |world, access| {
        check_node(world, access, NodeId(request.node_id), run)?;
        check_own(world, access, NodeId(request.node_id), &device)?;
        if let Some(id) = world
            .leader
            .evidence
            .record_inventory(world.state, device, &request, proof.as_ref())
        {
            return Ok(ReportInventoryResponse {
                drop: Vec::new(),
                prove_volume_id: Some(id.0),
            });
        }
        let looked = InventoryStamp::at(&device, request.inventory_digest, world.state, &world.leader.heal);
        world
            .leader
            .record_inventory(device, request.page, request.last, looked, world.now);
        let mut is_unneeded = |held: &HeldGroup| {
            let volume = VolumeId(held.volume_id);
            let Ok(index) = u8::try_from(held.index).map(GroupIndex) else {
                return world.state.is_deleted(volume);
            };
            let id = GroupId { volume, index };
            let last = Epoch(held.epoch);
            let heal = &mut world.leader.heal;
            let is_unneeded = heal.is_unneeded(world.state, id, &device, last, world.now);
            let group = world.state.groups().get(&id);
            if !is_unneeded && group.is_some_and(|group| group.listed_devices().all(|named| *named != device)) {
                world.leader.schedule_inventory(&device);
            }
            is_unneeded
        };
        Ok(ReportInventoryResponse {
            prove_volume_id: None,
            drop: request
                .groups
                .iter()
                .filter(|held| is_unneeded(held))
                .copied()
                .collect(),
        })
    });
    response.await
}

/// Records one page of a device's space usage report. The caller must have checked that the device belongs to the
/// sender.
fn record_usage(world: &mut Context<'_>, device: DeviceId, request: &ReportUsageRequest) -> Result<(), Refusal> {
    let views: usize = request.replicas.iter().map(|replica| replica.views.len()).sum();
    if views.max(request.replicas.len()) > USAGE_PAGE_MAX {
        return Err(invalid(format!(
            "a page has at most {USAGE_PAGE_MAX} replicas and views"
        )));
    }
    if request.first {
        world.leader.heal.usage.begin_report(device);
    }
    for replica in &request.replicas {
        let id = GroupId {
            volume: VolumeId(replica.volume_id),
            index: group_index(replica.index)?,
        };
        let views = replica.views.iter().map(|view| {
            let [new, exclusive] =
                [view.new_blocks, view.exclusive_blocks].map(|blocks| blocks.saturating_mul(BLOCK_BYTES as u64));
            (Layer(view.layer), ViewBytes { new, exclusive })
        });
        world
            .leader
            .heal
            .usage
            .record(world.state, &device, id, views.collect(), world.now);
    }
    if request.last {
        world.leader.heal.usage.end_report(device);
    }
    Ok(())
}
