//! The service of clients and operators.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_api::v1::control_server::Control;
use cairn_api::v1::*;
use cairn_api::{Code, v1};
use cairn_proto::capability::{Grant, Rights};
use cairn_proto::card::DeviceCard;
use cairn_proto::ids::{DeviceId, Epoch, GroupIndex, GuestTurn, NodeId, Revision, TableRevision, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::limits::CHUNK_BYTES;
use cairn_trust::Authority;
use tonic::{Request, Response, Status};

use super::backups::Backups;
use super::call::{Call, Calls, refuse};
use super::convert::*;
use super::creation::{created, creation};
use super::driver::{World, unix_ms};
use super::events::list_events;
use super::holders::{advise, give_causes};
use super::{catalog, convert, explain, health, life, principals, recovery, snapshots, sources, tasks};
use crate::backup::Backup;
use crate::limits::{ATTACHMENT_REPORTS_MAX, CHANGES_MAX, DEVICES_PER_NODE_MAX, PIECE_BYTES_MAX, TEXT_BYTES_MAX};
use crate::state::access::Rpc;
use crate::state::command::{
    Command, Selector, {self},
};
use crate::state::recovery::holder_unknown;
use crate::state::{Outcome, Refusal, model};

pub(super) struct ControlService {
    pub(super) calls: Calls,
    pub(super) authority: Authority,
    pub(super) backups: Arc<Backups>,
}

type Answered<T> = Result<Response<T>, Status>;

pub(super) fn volume_of(outcome: Outcome) -> v1::Volume {
    match outcome {
        Outcome::Volume(id, volume) => to_volume(id, &volume),
        other => unreachable!("not the outcome of a command on a volume: {other:?}"),
    }
}

/// How many groups each device is a member of.
fn group_counts(world: &World<'_>) -> BTreeMap<DeviceId, u64> {
    let mut counts = BTreeMap::new();
    for group in world.state.groups().values() {
        for device in group.in_sync.iter().chain(&group.joining) {
            *counts.entry(*device).or_default() += 1;
        }
    }
    counts
}

pub(super) async fn change_volume(call: &Call, command: impl Into<Command>) -> Result<v1::Volume, Status> {
    let command = command.into();
    call.propose(|_, _| Ok(command), |outcome, _| volume_of(outcome)).await
}

/// A right to a volume under its last generation, for one key.
pub(super) fn grant(
    world: &World<'_>,
    id: VolumeId,
    volume: &model::Volume,
    rights: Rights,
    key: Fingerprint,
) -> Grant {
    let chunks = volume.extent_bytes().div_ceil(CHUNK_BYTES);
    Grant {
        volume: id,
        generation: volume.generation,
        rights,
        chunks: u32::try_from(chunks).expect("the size of volumes is bounded"),
        floor: 0,
        key,
        incarnation: world.state.incarnation(),
    }
}

/// Signatures are made here, so that they do not hold up the driver's thread.
impl ControlService {
    pub(super) fn capability(&self, grant: Option<Grant>) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Some(grant) = grant {
            grant
                .sign(self.authority.root(), self.authority.cluster())
                .encode(&mut bytes);
        }
        bytes
    }

    fn descriptor(&self, grant: Option<Grant>, volume: &model::Volume) -> Vec<u8> {
        let (root, cluster) = (self.authority.root(), self.authority.cluster());
        grant
            .map(|grant| {
                volume
                    .descriptor(grant.volume, root, cluster, grant.incarnation)
                    .to_bytes()
            })
            .unwrap_or_default()
    }

    fn sign_cards(&self, devices: &mut [v1::Device]) {
        for device in devices.iter_mut().filter(|device| !device.keys.is_empty()) {
            let keys: Vec<_> = device
                .keys
                .iter()
                .filter_map(|key| Fingerprint::from_slice(key))
                .collect();
            let id = device_id(device.id.as_ref()).expect("the id is from the state");
            let (root, cluster) = (self.authority.root(), self.authority.cluster());
            DeviceCard::sign(root, cluster, id, &keys, &device.addresses[0]).encode(&mut device.card);
        }
    }
}

/// Writes the event of a probe, unless this reader has one in the last hour. The capability leaves only after that.
async fn note_probe(call: &Call, id: VolumeId) -> Result<(), Status> {
    let is_news = call.look(move |world, access| Ok(world.soft.keys.is_probe_news(&access.name, id, world.now)));
    if is_news.await? {
        let (note, reader) = (
            command::NoteProbe {
                volume: Selector::Id(id),
            },
            call.caller.name.clone(),
        );
        let noted = move |_, world: &mut World<'_>| world.soft.keys.noted_probe(reader, id, world.now);
        call.propose(|_, _| Ok(note.into()), noted).await?;
    }
    Ok(())
}

#[tonic::async_trait]
impl Control for ControlService {
    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Answered<CreateVolumeResponse> {
        let (call, request) = self.calls.begin(Rpc::CreateVolume, request)?;
        let answer = call.propose(
            move |world, access| creation(request, world, access).map(Command::from),
            created,
        );
        Ok(Response::new(answer.await?))
    }

    async fn get_volume(&self, request: Request<GetVolumeRequest>) -> Answered<GetVolumeResponse> {
        let (mut call, request) = self.calls.begin(Rpc::GetVolume, request)?;
        let selector = call.about(request.volume)?;
        let read = call.read(move |world, _| {
            let id = world.state.find(&selector)?.0;
            let groups = world
                .state
                .groups_of(id)
                .map(|(index, group)| to_group(index, group))
                .collect();
            Ok(GetVolumeResponse {
                volume: Some(catalog::with_usage(world, id)),
                groups,
            })
        });
        read.await.map(Response::new)
    }

    async fn list_volumes(&self, request: Request<ListVolumesRequest>) -> Answered<ListVolumesResponse> {
        let (call, request) = self.calls.begin(Rpc::ListVolumes, request)?;
        catalog::list_volumes(call, request).await.map(Response::new)
    }

    async fn update_volume(&self, request: Request<UpdateVolumeRequest>) -> Answered<Volume> {
        let (call, request) = self.calls.begin(Rpc::UpdateVolume, request)?;
        catalog::update(call, request).await.map(Response::new)
    }

    async fn trash_volume(&self, request: Request<DeleteVolumeRequest>) -> Answered<Volume> {
        let (call, request) = self.calls.begin(Rpc::TrashVolume, request)?;
        catalog::trash(call, request).await.map(Response::new)
    }

    async fn restore_volume(&self, request: Request<RestoreVolumeRequest>) -> Answered<Volume> {
        let (call, request) = self.calls.begin(Rpc::RestoreVolume, request)?;
        catalog::restore(call, request).await.map(Response::new)
    }

    async fn purge_volume(&self, request: Request<GetVolumeRequest>) -> Answered<Volume> {
        let (call, request) = self.calls.begin(Rpc::PurgeVolume, request)?;
        catalog::purge(call, request).await.map(Response::new)
    }

    async fn change_schedules(&self, request: Request<ChangeSchedulesRequest>) -> Answered<LabelSchedules> {
        let (call, request) = self.calls.begin(Rpc::ChangeSchedules, request)?;
        catalog::change_schedules(call, request).await.map(Response::new)
    }

    async fn list_trash(&self, request: Request<ListTrashRequest>) -> Answered<ListTrashResponse> {
        let (call, request) = self.calls.begin(Rpc::ListTrash, request)?;
        catalog::list_trash(call, request).await.map(Response::new)
    }

    async fn list_schedules(&self, request: Request<ListSchedulesRequest>) -> Answered<LabelSchedules> {
        let (call, _) = self.calls.begin(Rpc::ListSchedules, request)?;
        catalog::list_schedules(call).await.map(Response::new)
    }

    async fn grow_volume(&self, request: Request<GrowVolumeRequest>) -> Answered<GrowVolumeResponse> {
        let (mut call, request) = self.calls.begin(Rpc::GrowVolume, request)?;
        let volume = call.about(request.volume)?;
        let volume = change_volume(
            &call,
            command::GrowVolume {
                volume,
                size_bytes: request.size_bytes,
            },
        )
        .await?;
        Ok(Response::new(GrowVolumeResponse { volume: Some(volume) }))
    }

    async fn set_volume(&self, request: Request<SetVolumeRequest>) -> Answered<SetVolumeResponse> {
        let (mut call, request) = self.calls.begin(Rpc::SetVolume, request)?;
        let (volume, shared, force) = (call.about(request.volume)?, request.shared, request.force);
        let volume = Some(change_volume(&call, command::SetVolume { volume, shared, force }).await?);
        Ok(Response::new(SetVolumeResponse { volume }))
    }

    async fn claim_volume(&self, request: Request<ClaimVolumeRequest>) -> Answered<ClaimVolumeResponse> {
        let (mut call, mut request) = self.calls.begin(Rpc::ClaimVolume, request)?;
        let volume = call.about(request.volume.take())?;
        let claim = request
            .known()
            .ok_or_else(|| invalid("a field of the claim is missing or invalid"));
        let answer = call.propose(
            |_, _| Ok(command::ClaimVolume { volume, claim: claim? }.into()),
            |outcome, _| match outcome {
                Outcome::Ruled(ruling) => ClaimVolumeResponse::from(ruling),
                other => unreachable!("not the outcome of a claim: {other:?}"),
            },
        );
        answer.await.map(Response::new)
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> Answered<DeleteVolumeResponse> {
        let (call, request) = self.calls.begin(Rpc::DeleteVolume, request)?;
        catalog::delete(call, request).await.map(Response::new)
    }

    async fn attach(&self, request: Request<AttachRequest>) -> Answered<AttachResponse> {
        let (mut call, request) = self.calls.begin(Rpc::Attach, request)?;
        let mut attach = command::Attach {
            volume: call.about(request.volume)?,
            client: client_id(&request.client_id).map_err(refuse)?,
            address: request.address,
            force: request.force,
            repair_worker: request.repair_worker,
            displace: None,
            turn: request.guest_turn.map(GuestTurn),
            process: crate::state::model::Process {
                name: request.process,
                is_command: request.command,
            },
            after: request.after.map(generation).transpose().map_err(refuse)?,
        };
        let (key, cluster) = (call.caller.key, self.authority.cluster());
        let answer = call.propose(
            move |world, _| {
                let (volume, known) = world.state.find(&attach.volume)?;
                world.check_grant_is_new(volume)?;
                if known.unclaimed && !attach.force && world.soft.heal.is_held(volume, world.now) {
                    return Err(holder_unknown());
                }
                if attach.repair_worker {
                    attach.displace = world.soft.heal.displaceable(volume, world.state, world.now);
                }
                Ok(attach.into())
            },
            move |outcome, world| {
                let Outcome::Attached { id, volume, groups } = outcome else {
                    unreachable!("not the outcome of an attachment: {outcome:?}")
                };
                let answer = AttachResponse {
                    volume: Some(to_volume(id, &volume)),
                    generation: volume.generation.get(),
                    groups: groups
                        .iter()
                        .zip(0..)
                        .map(|(group, index)| to_group(GroupIndex(index), group))
                        .collect(),
                    devices: devices_of(groups.iter(), world),
                    cluster_id: cluster.0.to_vec(),
                    feature_level: world.state.feature_level(),
                    views: Some((&volume.views()).into()),
                    ..AttachResponse::default()
                };
                (answer, grant(world, id, &volume, Rights::Write, key), volume)
            },
        );
        let (mut answer, grant, volume) = answer.await?;
        answer.descriptor = self.descriptor(Some(grant), &volume);
        answer.incarnation = self.calls.succession().card_bytes();
        answer.capability = self.capability(Some(grant));
        self.sign_cards(&mut answer.devices);
        Ok(Response::new(answer))
    }

    async fn detach(&self, request: Request<DetachRequest>) -> Answered<DetachResponse> {
        let (mut call, request) = self.calls.begin(Rpc::Detach, request)?;
        let detach = command::Detach {
            volume: call.about(request.volume)?,
            generation: generation(request.generation).map_err(refuse)?,
            copies_equal: request.copies_equal,
            revision: Revision(request.revision),
            told: request.told_revision.map(TableRevision),
            next_write: request.next_write,
        };
        let answer = call.propose(|_, _| Ok(detach.into()), |_, _| DetachResponse {});
        answer.await.map(Response::new)
    }

    async fn set_volume_key(&self, request: Request<SetVolumeKeyRequest>) -> Answered<SetVolumeKeyResponse> {
        let (mut call, request) = self.calls.begin(Rpc::SetVolumeKey, request)?;
        let set = command::SetVolumeKey {
            volume: call.about(request.volume)?,
            generation: generation(request.generation).map_err(refuse)?,
            key: volume_key(request.key),
        };
        let volume = Some(change_volume(&call, set).await?);
        Ok(Response::new(SetVolumeKeyResponse { volume }))
    }

    async fn rekey_volume(&self, request: Request<RekeyVolumeRequest>) -> Answered<RekeyVolumeResponse> {
        let (mut call, request) = self.calls.begin(Rpc::RekeyVolume, request)?;
        let rekey = command::RekeyVolume {
            volume: call.about(request.volume)?,
            old: volume_key(request.old),
            new: volume_key(request.new),
        };
        let volume = Some(change_volume(&call, rekey).await?);
        Ok(Response::new(RekeyVolumeResponse { volume }))
    }

    async fn get_groups(&self, request: Request<GetGroupsRequest>) -> Answered<GetGroupsResponse> {
        let (mut call, request) = self.calls.begin(Rpc::GetGroups, request)?;
        let (selector, key) = (call.about(request.volume)?, call.caller.key);
        let read = call.read(move |world, access| {
            let (id, volume) = world.state.find(&selector)?;
            if volume.unclaimed && !request.client_id.is_empty() && !request.probe {
                return Err(holder_unknown());
            }
            // Two processes with one credential must not write under one generation.
            let is_asker = volume
                .holder
                .as_ref()
                .is_some_and(|holder| holder.client.0[..] == request.client_id);
            let write = (is_asker && world.holds(access, id)).then(|| grant(world, id, volume, Rights::Write, key));
            let may_probe = request.probe
                && volume.trash.is_none()
                && volume.holder.is_some()
                && access.reaches(Rpc::Attach, &volume.tenant, false);
            let probe = may_probe.then(|| grant(world, id, volume, Rights::Read, key));
            let (record, volume) = (volume.clone(), Some(catalog::with_usage(world, id)));
            let groups = world
                .state
                .groups_of(id)
                .map(|(index, group)| to_group(index, group))
                .collect();
            let devices = devices_of(world.state.groups_of(id).map(|(_, group)| group), world);
            let answer = GetGroupsResponse {
                volume,
                groups,
                devices,
                // Clients ask all the time while a device is away, and need no more than where the copies are.
                health: request.health.then(|| health::volume(world, id)).flatten(),
                views: Some((&record.views()).into()),
                ..GetGroupsResponse::default()
            };
            Ok((answer, write, probe, record))
        });
        let (mut answer, write, probe, record) = read.await?;
        answer.descriptor = self.descriptor(write, &record);
        answer.incarnation = self.calls.succession().card_bytes();
        if let Some(probe) = &probe {
            note_probe(&call, probe.volume).await?;
        }
        (answer.capability, answer.read_capability) = (self.capability(write), self.capability(probe));
        self.sign_cards(&mut answer.devices);
        Ok(Response::new(answer))
    }

    async fn configure_groups(&self, request: Request<ConfigureGroupsRequest>) -> Answered<ConfigureGroupsResponse> {
        let (mut call, request) = self.calls.begin(Rpc::ConfigureGroups, request)?;
        let change = |change: GroupChange| {
            if change.cause.len() > TEXT_BYTES_MAX {
                return Err(invalid(format!("a cause has at most {TEXT_BYTES_MAX} bytes")));
            }
            Ok(command::GroupChange {
                index: group_index(change.index)?,
                epoch: Epoch(change.epoch),
                in_sync: device_ids(&change.in_sync)?,
                joining: device_ids(&change.joining)?,
                cause: change.cause,
            })
        };
        if request.changes.len() > CHANGES_MAX {
            return Err(refuse(invalid(format!(
                "at most {CHANGES_MAX} groups can be changed at once"
            ))));
        }
        let changes: Result<Vec<_>, Refusal> = request.changes.into_iter().map(change).collect();
        let mut configure = command::ConfigureGroups {
            volume: call.about(request.volume)?,
            generation: generation(request.generation).map_err(refuse)?,
            changes: changes.map_err(refuse)?,
        };
        let answer = call.propose(
            move |world, _| {
                give_causes(world, &mut configure);
                Ok(configure.into())
            },
            |outcome, _| {
                let Outcome::Configured(outcomes) = outcome else {
                    unreachable!("not the outcome of a configuration: {outcome:?}")
                };
                let outcome = |(index, group, refusal): (GroupIndex, _, Option<Refusal>)| GroupOutcome {
                    config: Some(to_group(index, &group)),
                    code: refusal
                        .as_ref()
                        .map(|refusal| refusal.code.as_str().to_string())
                        .unwrap_or_default(),
                    message: refusal.map(|refusal| refusal.message).unwrap_or_default(),
                };
                ConfigureGroupsResponse {
                    outcomes: outcomes.into_iter().map(outcome).collect(),
                }
            },
        );
        answer.await.map(Response::new)
    }

    async fn create_snapshots(&self, request: Request<CreateSnapshotsRequest>) -> Answered<CreateSnapshotsResponse> {
        let (call, request) = self.calls.begin(Rpc::CreateSnapshots, request)?;
        snapshots::create(call, request).await.map(Response::new)
    }

    async fn delete_snapshots(&self, request: Request<DeleteSnapshotsRequest>) -> Answered<DeleteSnapshotsResponse> {
        let (call, request) = self.calls.begin(Rpc::DeleteSnapshots, request)?;
        snapshots::delete(call, request).await.map(Response::new)
    }

    async fn list_snapshots(&self, request: Request<ListSnapshotsRequest>) -> Answered<ListSnapshotsResponse> {
        let (call, request) = self.calls.begin(Rpc::ListSnapshots, request)?;
        snapshots::list(call, request).await.map(Response::new)
    }

    async fn roll_back(&self, request: Request<RollBackRequest>) -> Answered<RollBackResponse> {
        let (call, request) = self.calls.begin(Rpc::RollBack, request)?;
        snapshots::roll_back(call, request).await.map(Response::new)
    }

    async fn clone_volume(&self, request: Request<CloneVolumeRequest>) -> Answered<CreateVolumeResponse> {
        let (call, request) = self.calls.begin(Rpc::CloneVolume, request)?;
        sources::clone(call, request).await.map(Response::new)
    }

    async fn flatten_volume(&self, request: Request<FlattenVolumeRequest>) -> Answered<FlattenVolumeResponse> {
        let (call, request) = self.calls.begin(Rpc::FlattenVolume, request)?;
        sources::flatten(call, request).await.map(Response::new)
    }

    async fn open_snapshot(&self, request: Request<OpenSnapshotRequest>) -> Answered<OpenSnapshotResponse> {
        let (call, request) = self.calls.begin(Rpc::OpenSnapshot, request)?;
        sources::open(self, call, request).await.map(Response::new)
    }

    async fn report_reading(&self, request: Request<ReportReadingRequest>) -> Answered<ReportReadingResponse> {
        let (call, request) = self.calls.begin(Rpc::ReportReading, request)?;
        sources::report_reading(call, request).await.map(Response::new)
    }

    async fn answer_task(&self, request: Request<AnswerTaskRequest>) -> Answered<AnswerTaskResponse> {
        let (call, request) = self.calls.begin(Rpc::AnswerTask, request)?;
        tasks::answer(call, request).await.map(Response::new)
    }

    async fn end_attempt(&self, request: Request<EndAttemptRequest>) -> Answered<VolumeViews> {
        let (call, request) = self.calls.begin(Rpc::EndAttempt, request)?;
        tasks::end_attempt(call, request).await.map(Response::new)
    }

    async fn close_spans(&self, request: Request<CloseSpansRequest>) -> Answered<VolumeViews> {
        let (call, request) = self.calls.begin(Rpc::CloseSpans, request)?;
        tasks::close_spans(call, request).await.map(Response::new)
    }

    async fn end_origin(&self, request: Request<EndOriginRequest>) -> Answered<Volume> {
        let (call, request) = self.calls.begin(Rpc::EndOrigin, request)?;
        sources::end_origin(call, request).await.map(Response::new)
    }

    async fn list_nodes(&self, request: Request<ListNodesRequest>) -> Answered<ListNodesResponse> {
        let (call, request) = self.calls.begin(Rpc::ListNodes, request)?;
        let read = call.read(move |world, _| {
            let counts = group_counts(world);
            let mut devices: BTreeMap<NodeId, Vec<v1::Device>> = BTreeMap::new();
            for (id, device) in world.state.devices() {
                let groups = counts.get(id).copied().unwrap_or_default();
                devices
                    .entry(device.node)
                    .or_default()
                    .extend(to_listed_device(id, world, groups));
            }
            let after = (
                std::ops::Bound::Excluded(NodeId(request.after)),
                std::ops::Bound::Unbounded,
            );
            let mut found = world.state.nodes().range(after);
            let nodes = found.by_ref().take(page(request.limit));
            let nodes = nodes.map(|(id, node)| to_node(*id, node, world, devices.remove(id).unwrap_or_default()));
            Ok(ListNodesResponse {
                nodes: nodes.collect(),
                more: found.next().is_some(),
            })
        });
        read.await.map(Response::new)
    }

    async fn list_devices(&self, request: Request<ListDevicesRequest>) -> Answered<ListDevicesResponse> {
        let (call, request) = self.calls.begin(Rpc::ListDevices, request)?;
        let after = request
            .after
            .as_ref()
            .map(|id| device_id(Some(id)))
            .transpose()
            .map_err(refuse)?;
        let read = call.read(move |world, _| {
            let counts = group_counts(world);
            let after = after.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
            let found = world.state.devices().range((after, std::ops::Bound::Unbounded));
            let mut found = found.filter(|(_, device)| device.state != model::DeviceState::Removed);
            let devices = found.by_ref().take(page(request.limit));
            let devices =
                devices.filter_map(|(id, _)| to_listed_device(id, world, counts.get(id).copied().unwrap_or_default()));
            Ok(ListDevicesResponse {
                devices: devices.collect(),
                more: found.next().is_some(),
            })
        });
        read.await.map(Response::new)
    }

    async fn drain_node(&self, request: Request<DrainNodeRequest>) -> Answered<DrainNodeResponse> {
        let (call, request) = self.calls.begin(Rpc::DrainNode, request)?;
        let DrainNodeRequest { node_id, drain } = request;
        let node = NodeId(node_id);
        let answer = call.propose(
            move |world, _| {
                let silent = world.soft.known_silent(world.state, world.now)?;
                Ok(command::DrainNode { node, drain, silent }.into())
            },
            move |_, world| DrainNodeResponse {
                copies: world.state.copies_on(node).count() as u64,
            },
        );
        answer.await.map(Response::new)
    }

    async fn drain_device(&self, request: Request<DrainDeviceRequest>) -> Answered<DrainNodeResponse> {
        let (call, request) = self.calls.begin(Rpc::DrainDevice, request)?;
        life::drain_device(call, request).await.map(Response::new)
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> Answered<RemoveResponse> {
        let (call, request) = self.calls.begin(Rpc::RemoveNode, request)?;
        life::remove_node(call, request).await.map(Response::new)
    }

    async fn remove_device(&self, request: Request<RemoveDeviceRequest>) -> Answered<RemoveResponse> {
        let (call, request) = self.calls.begin(Rpc::RemoveDevice, request)?;
        life::remove_device(call, request).await.map(Response::new)
    }

    async fn locate_device(&self, request: Request<LocateDeviceRequest>) -> Answered<LocateDeviceResponse> {
        let (call, request) = self.calls.begin(Rpc::LocateDevice, request)?;
        life::locate_device(call, request).await.map(Response::new)
    }

    async fn set_maintenance(&self, request: Request<SetMaintenanceRequest>) -> Answered<Maintenance> {
        let (call, request) = self.calls.begin(Rpc::SetMaintenance, request)?;
        life::set_maintenance(call, request).await.map(Response::new)
    }

    async fn change_settings(&self, request: Request<Settings>) -> Answered<Settings> {
        let (call, request) = self.calls.begin(Rpc::ChangeSettings, request)?;
        life::change_settings(call, request).await.map(Response::new)
    }

    async fn explain_stop(&self, request: Request<ExplainStopRequest>) -> Answered<ExplainStopResponse> {
        let (call, request) = self.calls.begin(Rpc::ExplainStop, request)?;
        let read = call.read(move |world, access| explain::stop(world, access, &request));
        read.await.map(Response::new)
    }

    async fn scrub_devices(&self, request: Request<ScrubDevicesRequest>) -> Answered<ScrubDevicesResponse> {
        let (call, request) = self.calls.begin(Rpc::ScrubDevices, request)?;
        if request.devices.len() > DEVICES_PER_NODE_MAX {
            return Err(refuse(invalid(format!(
                "at most {DEVICES_PER_NODE_MAX} devices can be named at a time"
            ))));
        }
        let devices: Result<Vec<_>, Refusal> = request.devices.iter().map(|id| device_id(Some(id))).collect();
        let devices = devices.map_err(refuse)?;
        let asked = call.look(move |world, _| {
            world.check_leads()?;
            let in_use = |id: &DeviceId| {
                let device = world.state.devices().get(id);
                device.is_some_and(|device| {
                    matches!(device.state, model::DeviceState::Active | model::DeviceState::Failed)
                })
            };
            if let Some(id) = devices.iter().find(|id| !in_use(id)) {
                return Err(Refusal::new(
                    Code::DeviceNotFound,
                    format!("device {id} is not in use: `cairn node show` tells which are"),
                ));
            }
            devices.into_iter().for_each(|id| world.soft.want_scrub(id));
            Ok(ScrubDevicesResponse {})
        });
        asked.await.map(Response::new)
    }

    async fn report_attachments(
        &self,
        request: Request<ReportAttachmentsRequest>,
    ) -> Answered<ReportAttachmentsResponse> {
        let (call, request) = self.calls.begin(Rpc::ReportAttachments, request)?;
        if request.reports.len().max(request.waits.len()) > ATTACHMENT_REPORTS_MAX {
            return Err(refuse(invalid(format!(
                "at most {ATTACHMENT_REPORTS_MAX} attachments can be reported at a time"
            ))));
        }
        let reports: Result<Vec<_>, Refusal> = request.reports.iter().map(attachment_report).collect();
        let reports = reports.map_err(refuse)?;
        let answer = call.look(move |world, access| {
            world.check_leads()?;
            for wait in request.waits {
                super::waits::heard(world, access, wait);
            }
            let advice = reports
                .into_iter()
                .zip(request.reports)
                .map(|((volume, report), told)| {
                    if world.holds(access, volume) {
                        let heal = &mut world.soft.heal;
                        heal.heard_flatten(volume, told.flattened_bytes, world.now);
                        heal.heard_attachment(volume, report.clone(), world.state, world.now);
                    }
                    advise(world, access, volume, &report)
                });
            Ok(ReportAttachmentsResponse {
                advice: advice.collect(),
                members: convert::addresses(world),
            })
        });
        answer.await.map(Response::new)
    }

    async fn list_events(&self, request: Request<ListEventsRequest>) -> Answered<ListEventsResponse> {
        let (call, request) = self.calls.begin(Rpc::ListEvents, request)?;
        let read = call.read(move |world, access| Ok(list_events(world, access, &request)));
        read.await.map(Response::new)
    }

    async fn status(&self, request: Request<StatusRequest>) -> Answered<StatusResponse> {
        let (call, _) = self.calls.begin(Rpc::Status, request)?;
        let mut status = call.look(|world, access| Ok(health::status(world, access))).await?;
        status.problems.extend(self.backups.problem(unix_ms() / 1000));
        Ok(Response::new(status))
    }

    async fn get_incarnation(&self, request: Request<GetIncarnationRequest>) -> Answered<GetIncarnationResponse> {
        self.calls.begin(Rpc::GetIncarnation, request)?;
        Ok(Response::new(GetIncarnationResponse {
            incarnation: self.calls.succession().card_bytes(),
        }))
    }

    type BackupStream = tokio_stream::Iter<std::vec::IntoIter<Result<BackupPiece, Status>>>;

    async fn backup(&self, request: Request<BackupRequest>) -> Answered<Self::BackupStream> {
        let (call, _) = self.calls.begin(Rpc::Backup, request)?;
        let bytes = call.read(|world, _| Ok(Backup::encode(world.state, unix_ms()))).await?;
        let pieces = bytes
            .chunks(PIECE_BYTES_MAX)
            .map(|data| Ok(BackupPiece { data: data.to_vec() }));
        Ok(Response::new(tokio_stream::iter(Vec::from_iter(pieces))))
    }

    async fn report_holding(&self, request: Request<HoldingRequest>) -> Answered<HoldingResponse> {
        let (call, request) = self.calls.begin(Rpc::ReportHolding, request)?;
        recovery::holding(call, self.calls.identity(), request)
            .await
            .map(Response::new)
    }

    async fn get_recovery(&self, request: Request<GetRecoveryRequest>) -> Answered<Recovery> {
        let (call, _) = self.calls.begin(Rpc::GetRecovery, request)?;
        call.read(|world, _| Ok(recovery::overview(world)))
            .await
            .map(Response::new)
    }

    async fn finish_recovery(&self, request: Request<FinishRecoveryRequest>) -> Answered<Recovery> {
        let (call, request) = self.calls.begin(Rpc::FinishRecovery, request)?;
        recovery::finish(call, request).await.map(Response::new)
    }

    async fn adopt_volume(&self, request: Request<AdoptVolumeRequest>) -> Answered<v1::Volume> {
        let (call, request) = self.calls.begin(Rpc::AdoptVolume, request)?;
        recovery::adopt(call, request).await.map(Response::new)
    }

    async fn discard_found(&self, request: Request<DiscardFoundRequest>) -> Answered<Recovery> {
        let (call, request) = self.calls.begin(Rpc::DiscardFound, request)?;
        recovery::discard(call, request).await.map(Response::new)
    }

    type AttendStream = principals::Notices;

    async fn attend(&self, request: Request<AttendRequest>) -> Answered<principals::Notices> {
        let (call, request) = self.calls.begin(Rpc::Attend, request)?;
        principals::attend(self.calls.clone(), call, request)
            .await
            .map(Response::new)
    }

    async fn create_principal(&self, request: Request<CreatePrincipalRequest>) -> Answered<IssuedCredential> {
        let (call, request) = self.calls.begin(Rpc::CreatePrincipal, request)?;
        principals::create(call, &self.authority, request)
            .await
            .map(Response::new)
    }

    async fn rotate_principal(&self, request: Request<RotatePrincipalRequest>) -> Answered<IssuedCredential> {
        let (call, request) = self.calls.begin(Rpc::RotatePrincipal, request)?;
        principals::rotate(call, &self.authority, request)
            .await
            .map(Response::new)
    }

    async fn finish_rotation(&self, request: Request<FinishRotationRequest>) -> Answered<Principal> {
        let (call, request) = self.calls.begin(Rpc::FinishRotation, request)?;
        principals::finish_rotation(call, request).await.map(Response::new)
    }

    async fn revoke_principal(&self, request: Request<RevokePrincipalRequest>) -> Answered<Principal> {
        let (call, request) = self.calls.begin(Rpc::RevokePrincipal, request)?;
        principals::revoke(call, request).await.map(Response::new)
    }

    async fn list_principals(&self, request: Request<ListPrincipalsRequest>) -> Answered<ListPrincipalsResponse> {
        let (call, request) = self.calls.begin(Rpc::ListPrincipals, request)?;
        principals::list(call, request).await.map(Response::new)
    }

    async fn assign_device(&self, request: Request<AssignDeviceRequest>) -> Answered<AssignDeviceResponse> {
        let (call, request) = self.calls.begin(Rpc::AssignDevice, request)?;
        principals::assign_device(call, request).await.map(Response::new)
    }

    async fn refresh_credential(
        &self,
        request: Request<RefreshCredentialRequest>,
    ) -> Answered<RefreshCredentialResponse> {
        let (call, _) = self.calls.begin(Rpc::RefreshCredential, request)?;
        Ok(Response::new(RefreshCredentialResponse {
            members: call.look(|world, _| Ok(convert::addresses(world))).await?,
            root_certificate: self.authority.root_certificate().0,
        }))
    }
}
