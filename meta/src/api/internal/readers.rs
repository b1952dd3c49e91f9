//! Handlers for the RPCs of clients that read snapshots, either directly or as the origin of a clone.

use cairn_api::FreeText;
use cairn_api::admin;
use cairn_api::internal::*;
use cairn_proto::capability::{Grant, Rights};
use cairn_proto::ids::{Epoch, Generation, Layer, VolumeId};
use cairn_proto::keys::Fingerprint;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::convert::{client_id, generation, invalid, routes_of, to_group, to_volume};
use crate::api::internal::clients::grant;
use crate::api::snapshots::{check_count, layer_of, to_snapshot};
use crate::api::volumes::change_volume;
use crate::limits::{OPEN_SNAPSHOTS_MAX, TEXT_BYTES_MAX};
use crate::server::driver::Context;
use crate::server::key_use::ReadTarget;
use crate::state::access::Rpc;
use crate::state::command::{self, VolumeRef};
use crate::state::model;

pub(crate) async fn open_snapshot(call: Call, request: OpenSnapshotRequest) -> Result<OpenSnapshotResponse, Status> {
    let wanted = request.snapshot.unwrap_or_default();
    let key = call.caller.key;
    let read = call.read(move |world, access| {
        let (id, volume) = world.volume_of(access, Rpc::OpenSnapshot, &wanted)?;
        let mut chain = Vec::new();
        if wanted.layer.is_some() || !wanted.name.is_empty() {
            let layer = layer_of(volume, &wanted)?;
            world.state.find_for_snapshot(id)?.snapshot(layer)?;
            chain.push((id, layer));
        }
        let snapshot = chain.first().and_then(|(id, layer)| to_snapshot(world, *id, *layer));
        let layer = chain.first().map(|(_, layer)| *layer);
        // A holder that opens its volume's origins needs no audit event: the event of its attachment covers that.
        let trail = (layer.is_some() || !world.holds(access, id)).then_some(ReadTarget::Snapshot(id, layer));
        // Permission to read a clone includes its origins.
        chain.extend(
            world
                .state
                .origins_of(id)
                .iter()
                .map(|origin| (origin.volume, origin.layer)),
        );
        let while_public = !world.may_access(access, Rpc::OpenSnapshot, id);
        let (sources, grants): (_, Vec<_>) = chain
            .into_iter()
            .map(|(id, layer)| source(world, id, layer, key))
            .map(|(source, grant)| (source, Grant { while_public, ..grant }))
            .unzip();
        let response = OpenSnapshotResponse {
            snapshot,
            sources,
            origin_gone: world.state.is_origin_gone(id),
            table: volume.history.table.to_bytes(),
            incarnation: Vec::new(),
            volume: Some(to_reader_volume(id, volume)),
        };
        Ok((response, grants, trail))
    });
    let (mut response, grants, trail) = read.await?;
    if let Some(read) = trail.filter(|_| !grants.is_empty()) {
        audit_read(&call, read).await?;
    }
    for (source, grant) in response.sources.iter_mut().zip(grants) {
        source.capability = call.calls.capability(Some(grant));
    }
    response.incarnation = call.calls.succession().card_bytes();
    Ok(response)
}

/// Commits an audit event which records that the caller reads the snapshot or volume in `read`, unless the same access
/// by the caller's key was logged in the last hour. Call this before returning the access tokens (capabilities) for the
/// read.
pub(super) async fn audit_read(call: &Call, read: ReadTarget) -> Result<(), Status> {
    let key = call.caller.key;
    if !call
        .read_local(move |world, _| Ok(world.leader.keys.needs_read_audit(key, read, world.now)))
        .await?
    {
        return Ok(());
    }
    let note: command::Command = match read {
        ReadTarget::Probe(id) => command::NoteProbe {
            volume: VolumeRef::Id(id),
        }
        .into(),
        ReadTarget::Snapshot(volume, layer) => command::NoteRead { volume, layer }.into(),
    };
    call.propose(
        |_, _| Ok(note),
        move |_, world| world.leader.keys.record_read_audit(key, read, world.now),
    )
    .await
}

fn source(world: &mut Context<'_>, id: VolumeId, layer: Layer, key: Fingerprint) -> (SnapshotSource, Grant) {
    let state = world.state;
    let volume = &state.volumes()[&id];
    let snapshot = &volume.history.snapshots[&layer];
    world.leader.heal.record_reader(state, id, world.now);
    let source = SnapshotSource {
        volume: Some(to_reader_volume(id, volume)),
        layer: layer.0,
        cut: snapshot.cut.to_bits(),
        size_bytes: snapshot.size_bytes,
        groups: state
            .groups_of(id)
            .map(|(index, group)| to_group(index, group))
            .collect(),
        devices: routes_of(state.groups_of(id).map(|(_, group)| group), world),
        capability: Vec::new(),
    };
    (
        source,
        Grant {
            generation: Generation::NONE,
            ..grant(world, id, volume, Rights::Snapshot(layer), key)
        },
    )
}

/// Converts a volume for a snapshot reader. Omits private details, because the reader may belong to another tenant.
fn to_reader_volume(id: VolumeId, volume: &model::Volume) -> admin::Volume {
    admin::Volume {
        attachment: None,
        guest: None,
        labels: Default::default(),
        description: String::new(),
        schedules: Vec::new(),
        ..to_volume(id, volume)
    }
}

pub(crate) async fn report_reading(call: Call, request: ReportReadingRequest) -> Result<ReportReadingResponse, Status> {
    let recorded = call.read_local(move |world, access| {
        world.check_leader()?;
        check_count(request.open.len(), OPEN_SNAPSHOTS_MAX)?;
        if request.address.len() > TEXT_BYTES_MAX {
            return Err(invalid(format!(
                "a client may say at most {TEXT_BYTES_MAX} bytes of itself"
            )));
        }
        // Other tenants must not keep a public snapshot from expiring.
        let is_own = |(id, layer): &(VolumeId, Layer)| {
            let volume = world
                .state
                .volumes()
                .get(id)
                .filter(|volume| volume.history.snapshots.contains_key(layer));
            volume.is_some_and(|volume| access.permits(Rpc::OpenSnapshot, &volume.tenant, false))
        };
        let open = request
            .open
            .iter()
            .map(|key| (VolumeId(key.volume_id), Layer(key.layer)))
            .filter(is_own)
            .collect();
        let who = (access.name.clone(), client_id(&request.client_id)?);
        world
            .leader
            .readers
            .record(who, FreeText(&request.address).to_line(), open, world.now);
        Ok(ReportReadingResponse {})
    });
    recorded.await
}

pub(crate) async fn end_origin(mut call: Call, request: EndOriginRequest) -> Result<admin::Volume, Status> {
    let command = command::EndOrigin {
        volume: call.target_volume(request.volume)?,
        generation: generation(request.generation).map_err(refusal_status)?,
        epochs: request.epochs.into_iter().map(Epoch).collect(),
    };
    change_volume(&call, command).await
}
