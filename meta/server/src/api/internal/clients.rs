//! The gRPC service `Clients`, which volume clients call to attach and detach volumes, change replica groups and report
//! their status.

use cairn_api::admin::Volume;
use cairn_api::internal::*;
use cairn_api::{Code, FreeText, internal};
use cairn_meta::convert::{
    client_id, device_id, device_ids, found_volume, generation, group_index, invalid, routes_of, to_group, to_volume,
    uuid, volume_key,
};
use cairn_meta::convert::{to_on_full, to_room};
use cairn_meta::leader::ClusterView;
use cairn_meta::leader::keys::ReadTarget;
use cairn_meta::limits::{CHANGES_MAX, TEXT_BYTES_MAX};
use cairn_meta::queries::volumes::with_usage;
use cairn_meta::state::access::Rpc;
use cairn_meta::state::recovery::{NoteHolding, holder_unknown};
use cairn_meta::state::{Outcome, Refusal, command, model};
use cairn_proto::capability::{Capability, Grant, Rights};
use cairn_proto::card::DeviceCard;
use cairn_proto::codec::Reader;
use cairn_proto::ids::{
    Epoch, Generation, GroupId, GroupIndex, GuestName, GuestTurn, Revision, TableRevision, VolumeId,
};
use cairn_proto::keys::Fingerprint;
use cairn_proto::limits::CHUNK_BYTES;
use cairn_proto::message::Holder;
use cairn_proto::tasks;
use tonic::Status;

use crate::api::call::{Call, ServiceContext, refusal_status};
use crate::api::internal::guests::report_guests;
use crate::api::internal::readers::{audit_read, confirm_quorum, end_origin, open_snapshot, report_reading};
use crate::api::internal::tasks::{close_spans, end_attempt, handle_task_response, watch};
use crate::api::volumes::change_volume;

service! {
    "cairn.internal.v1.Clients" {
        ClaimVolume: unary(claim_volume),
        Attach: unary(attach),
        Detach: unary(detach),
        SetVolumeKey: unary(set_volume_key),
        GetGroups: unary(get_groups),
        ConfigureGroups: unary(configure_groups),
        ReportAttachments: unary(report_attachments),
        OpenSnapshot: unary(open_snapshot),
        ReportReading: unary(report_reading),
        ReportGuests: unary(report_guests),
        Watch: server_streaming(watch),
        ReportTasks: unary(handle_task_response),
        EndAttempt: unary(end_attempt),
        CloseSpans: unary(close_spans),
        EndOrigin: unary(end_origin),
        ConfirmQuorum: unary(confirm_quorum),
        GetIncarnation: unary(get_incarnation),
        ReportHolding: unary(report_holding),
    }
}

/// Builds the unsigned content of an access token that storage devices check. The token gives the client with `key` the
/// `rights` on volume `id`, and carries the volume's current fencing number, `generation`.
pub(crate) fn grant(
    cluster: &ClusterView<'_>,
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
        while_public: false,
        is_trusted: rights == Rights::Write && cluster.state.has_trusted_holder(volume),
        chunks: u32::try_from(chunks).expect("the size of volumes is bounded"),
        share: volume.qos.effective().share,
        key,
        incarnation: cluster.state.incarnation(),
    }
}

/// Helpers that sign capabilities and configurations with the cluster's root key. They run in the gRPC handlers so that
/// signing does not block the Raft driver thread.
impl ServiceContext {
    pub(crate) fn capability(&self, grant: Option<Grant>) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Some(grant) = grant {
            grant
                .sign(self.authority().root(), self.identity().cluster())
                .encode(&mut bytes);
        }
        bytes
    }

    fn descriptor(&self, grant: Option<Grant>, volume: &model::Volume) -> Vec<u8> {
        let authority = self.authority();
        let root = authority.root();
        let cluster = authority.cluster();
        grant
            .map(|grant| {
                volume
                    .descriptor(grant.volume, root, cluster, grant.incarnation)
                    .to_bytes()
            })
            .unwrap_or_default()
    }

    fn sign_groups<'a>(
        &self,
        id: VolumeId,
        volume: &model::Volume,
        groups: impl IntoIterator<Item = &'a mut internal::GroupConfig>,
    ) {
        let has_table = !volume.history.table.is_first();
        for group in groups {
            let (Ok(index), Ok(config)) = (group_index(group.index), group.to_config()) else {
                continue;
            };
            let id = GroupId { volume: id, index };
            let signed = config.sign(
                self.authority().root(),
                self.authority().cluster(),
                id,
                volume.layout,
                has_table,
            );
            group.proof = internal::GroupConfig::new(index, &signed).proof;
        }
    }

    pub(super) fn sign_views(
        &self,
        volume: VolumeId,
        generation: Generation,
        views: tasks::VolumeViews,
    ) -> VolumeViews {
        (&views.sign(
            self.authority().root(),
            self.authority().cluster(),
            Holder { volume, generation },
        ))
            .into()
    }

    fn sign_cards(&self, devices: &mut [internal::DeviceRoute]) {
        for device in devices.iter_mut().filter(|device| !device.keys.is_empty()) {
            let keys: Vec<_> = device
                .keys
                .iter()
                .filter_map(|key| Fingerprint::from_slice(key))
                .collect();
            let id = device_id(device.id.as_ref()).expect("the id is from the state");
            let authority = self.authority();
            let root = authority.root();
            let cluster = authority.cluster();
            DeviceCard::sign(root, cluster, id, &keys, &device.addresses[0]).encode(&mut device.card);
        }
    }
}

async fn claim_volume(mut call: Call, mut request: ClaimVolumeRequest) -> Result<ClaimVolumeResponse, Status> {
    let volume = call.target_volume(request.volume.take())?;
    let terms = request.terms();
    let claim = request
        .to_claim()
        .ok_or_else(|| invalid("the request to claim the volume has a missing or invalid field"));
    let response = call.propose(
        move |_, _| Ok(command::ArbitrateClaim::new(volume, claim?, terms).into()),
        |outcome, _| match outcome {
            Outcome::ClaimDecided(ruling) => ClaimVolumeResponse::from(ruling),
            other => unreachable!("not the outcome of a claim: {other:?}"),
        },
    );
    response.await
}

async fn attach(mut call: Call, request: AttachRequest) -> Result<AttachResponse, Status> {
    let device = request.device_guest_id.map(|id| uuid(&id, "the guest id"));
    let attach = command::Attach {
        volume: call.target_volume(request.volume)?,
        client: client_id(&request.client_id).map_err(refusal_status)?,
        address: FreeText(&request.address).to_line(),
        force: request.force,
        repair_worker: request.repair_worker,
        displace: None,
        turn: request.guest_turn.map(GuestTurn),
        device: device.transpose().map_err(refusal_status)?.map(GuestName),
        process: cairn_meta::state::model::Process {
            name: FreeText(&request.process).to_line(),
            is_command: request.command,
            level: call.level(),
        },
        after: request.after.map(generation).transpose().map_err(refusal_status)?,
    };
    let key = call.caller.key;
    let cluster_id = call.calls.identity().cluster();
    let response = call.propose(
        |_, _| Ok(attach.into()),
        move |outcome, cluster| {
            let Outcome::Attached { id, volume, groups } = outcome else {
                unreachable!("not the outcome of an attachment: {outcome:?}")
            };
            let mut described = to_volume(id, &volume);
            described.set_effective_on_full(to_on_full(cluster.state.on_full_of(&volume)));
            let response = AttachResponse {
                volume: Some(described),
                generation: volume.generation.get(),
                groups: groups
                    .iter()
                    .zip(0..)
                    .map(|(group, index)| to_group(GroupIndex(index), group))
                    .collect(),
                devices: routes_of(groups.iter(), cluster),
                cluster_id: cluster_id.0.to_vec(),
                feature_level: cluster.state.feature_level().0,

                ..AttachResponse::default()
            };
            (response, grant(cluster, id, &volume, Rights::Write, key), volume)
        },
    );
    let (mut response, grant, volume) = response.await?;
    // Sign the capability first: the holder uses it to detect whether anything it has was signed by a former root.
    response.capability = call.calls.capability(Some(grant));
    response.views = Some(call.calls.sign_views(grant.volume, grant.generation, volume.views()));
    call.calls.sign_groups(grant.volume, &volume, &mut response.groups);
    response.descriptor = call.calls.descriptor(Some(grant), &volume);
    response.incarnation = call.calls.succession().card_bytes();

    call.calls.sign_cards(&mut response.devices);
    Ok(response)
}

async fn detach(mut call: Call, request: DetachRequest) -> Result<DetachResponse, Status> {
    let detach = command::Detach {
        volume: call.target_volume(request.volume)?,
        generation: generation(request.generation).map_err(refusal_status)?,
        replicas_equal: request.replicas_equal,
        revision: Revision(request.revision),
        table_revision: request.table_revision.map(TableRevision),
        next_write: request.next_write,
    };
    let response = call.propose(|_, _| Ok(detach.into()), |_, _| DetachResponse {});
    response.await
}

async fn set_volume_key(mut call: Call, request: SetVolumeKeyRequest) -> Result<Volume, Status> {
    let set = command::SetVolumeKey {
        volume: call.target_volume(request.volume)?,
        generation: generation(request.generation).map_err(refusal_status)?,
        key: volume_key(request.key),
    };
    change_volume(&call, set).await
}

async fn get_groups(mut call: Call, request: GetGroupsRequest) -> Result<GetGroupsResponse, Status> {
    let selector = call.target_volume(request.volume)?;
    let key = call.caller.key;
    let read = call.read(move |cluster, access| {
        let (id, volume) = cluster.state.find(&selector)?;
        if volume.unclaimed && !request.client_id.is_empty() && !request.probe {
            return Err(holder_unknown());
        }
        // Compare the client id too: two processes that share a credential must not write under the same generation.
        let is_requester = volume
            .holder
            .as_ref()
            .is_some_and(|holder| holder.client.0[..] == request.client_id);
        let write = (is_requester && cluster.holds(access, id)).then(|| grant(cluster, id, volume, Rights::Write, key));
        let may_probe = request.probe
            && volume.trash.is_none()
            && !volume.is_follower()
            && volume.holder.is_some()
            && access.permits(Rpc::Attach, &volume.tenant, false);
        let probe = may_probe.then(|| grant(cluster, id, volume, Rights::Read, key));
        let record = volume.clone();
        let volume = Some(with_usage(cluster, id));
        let groups = cluster
            .state
            .groups_of(id)
            .map(|(index, group)| to_group(index, group))
            .collect();
        let devices = routes_of(cluster.state.groups_of(id).map(|(_, group)| group), cluster);
        let response = GetGroupsResponse {
            volume,
            groups,
            devices,
            views: Some((&record.views()).into()),
            room: Vec::from_iter(cluster.room_of(id).into_iter().map(|room| to_room(room).into())),
            ..GetGroupsResponse::default()
        };
        Ok((response, write, probe, record))
    });
    let (mut response, write, probe, record) = read.await?;
    response.descriptor = call.calls.descriptor(write, &record);
    response.incarnation = call.calls.succession().card_bytes();
    if let Some(probe) = &probe {
        audit_read(&call, ReadTarget::Probe(probe.volume)).await?;
    }
    (response.capability, response.read_capability) = (call.calls.capability(write), call.calls.capability(probe));
    if let Some(grant) = write {
        response.views = Some(call.calls.sign_views(grant.volume, grant.generation, record.views()));
    }
    if let Some(grant) = write.or(probe) {
        call.calls.sign_groups(grant.volume, &record, &mut response.groups);
    }

    call.calls.sign_cards(&mut response.devices);
    Ok(response)
}

async fn configure_groups(mut call: Call, request: ConfigureGroupsRequest) -> Result<ConfigureGroupsResponse, Status> {
    let change = |change: GroupChange| {
        if change.cause.len() > TEXT_BYTES_MAX {
            return Err(invalid(format!("`cause` must be at most {TEXT_BYTES_MAX} bytes long")));
        }
        Ok(command::GroupChange {
            index: group_index(change.index)?,
            epoch: Epoch(change.epoch),
            in_sync: device_ids(&change.in_sync)?,
            joining: device_ids(&change.joining)?,
            cause: FreeText(&change.cause).to_line(),
        })
    };
    if request.changes.len() > CHANGES_MAX {
        return Err(refusal_status(invalid(format!(
            "at most {CHANGES_MAX} groups can be changed at once"
        ))));
    }
    let changes: Result<Vec<_>, Refusal> = request.changes.into_iter().map(change).collect();
    let configure = command::ConfigureGroups {
        volume: call.target_volume(request.volume)?,
        generation: generation(request.generation).map_err(refusal_status)?,
        changes: changes.map_err(refusal_status)?,
    };
    let selector = configure.volume.clone();
    let response = call.propose(
        |_, _| Ok(configure.into()),
        move |outcome, cluster| {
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
            let volume = cluster.state.find(&selector).map(|(id, volume)| (id, volume.clone()));
            (Vec::from_iter(outcomes.into_iter().map(outcome)), volume)
        },
    );
    let (mut outcomes, volume) = response.await?;
    let (id, volume) = volume.map_err(refusal_status)?;
    call.calls
        .sign_groups(id, &volume, outcomes.iter_mut().flat_map(|outcome| &mut outcome.config));
    Ok(ConfigureGroupsResponse { outcomes })
}

async fn report_attachments(
    call: Call,
    request: ReportAttachmentsRequest,
) -> Result<ReportAttachmentsResponse, Status> {
    let response = call.update_leader(move |leader, cx, access| leader.handle_attachment_reports(cx, access, request));
    response.await
}

async fn get_incarnation(call: Call, _: GetIncarnationRequest) -> Result<GetIncarnationResponse, Status> {
    Ok(GetIncarnationResponse {
        incarnation: call.calls.succession().card_bytes(),
    })
}

async fn report_holding(call: Call, request: ReportHoldingRequest) -> Result<ReportHoldingResponse, Status> {
    let level = call.level();
    let own = call.calls.identity();
    let capability = Capability::decode(&mut Reader::new(&request.capability));
    let capability = capability
        .map_err(|error| refusal_status(invalid(format!("invalid capability (attachment token): {error}"))))?;
    let mut volume = found_volume(&request.volume.unwrap_or_default()).map_err(refusal_status)?;
    volume
        .table
        .take_if(|raw_report| raw_report.stamp.generation != volume.sealed);
    volume.retain_signed(&own.roots(), own.cluster());
    let is_proof = capability.is_valid(&own.roots(), own.cluster())
        && (capability.volume, capability.generation, capability.rights)
            == (volume.volume, volume.sealed, Rights::Write);
    let key = call.caller.key;
    let noted = call.propose(
        move |cluster, access| {
            let known = cluster.state.principals().get(&access.name);
            let mut keys = known.into_iter().flat_map(|known| known.keys()).chain([key]);
            if !is_proof || keys.all(|key| key != capability.key) {
                let message = format!(
                    "`{}` presented no valid proof of its attachment to volume {}: reattach the volume",
                    access.name, volume.volume
                );
                return Err(Refusal::new(Code::Denied, message));
            }
            let address = FreeText(&request.address).to_line();
            let repair_worker = request.repair_worker && access.roles.has(cairn_trust::Role::Node);
            Ok(NoteHolding {
                level,
                client: client_id(&request.client_id)?,
                address,
                repair_worker,
                volume,
            }
            .into())
        },
        |outcome, _| match outcome {
            Outcome::HolderDeferred(reason) => Err(reason),
            _ => Ok(ReportHoldingResponse {}),
        },
    );
    noted.await?.map_err(refusal_status)
}
