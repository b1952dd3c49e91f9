//! The calls of those who read snapshots: readers and clones.

use cairn_api::v1::{
    *, {self},
};
use cairn_proto::capability::{Grant, Rights};
use cairn_proto::ids::{Epoch, Generation, Layer, VolumeId};
use cairn_proto::keys::Fingerprint;
use tonic::Status;

use super::call::{Call, refuse};
use super::control::{ControlService, change_volume, grant};
use super::convert::{client_id, devices_of, generation, invalid, to_group, to_volume};
use super::creation::{created, creation};
use super::driver::World;
use super::snapshots::{check_count, layer_of, to_snapshot};
use crate::limits::{FLATTEN_FREE_PERCENT_MIN, OPEN_SNAPSHOTS_MAX, TEXT_BYTES_MAX};
use crate::state::access::Rpc;
use crate::state::command::{
    Selector, {self},
};
use crate::state::model;

pub(super) async fn open(
    service: &ControlService,
    call: Call,
    request: OpenSnapshotRequest,
) -> Result<OpenSnapshotResponse, Status> {
    let (wanted, key) = (request.snapshot.unwrap_or_default(), call.caller.key);
    let read = call.read(move |world, access| {
        let (id, volume) = world.volume_of(access, Rpc::OpenSnapshot, &wanted)?;
        let mut chain = Vec::new();
        if wanted.layer.is_some() || !wanted.name.is_empty() {
            let layer = layer_of(volume, &wanted)?;
            world.state.find_live(&Selector::Id(id))?.1.snapshot(layer)?;
            chain.push((id, layer));
        }
        let snapshot = chain.first().and_then(|(id, layer)| to_snapshot(world, *id, *layer));
        // Whoever may read a clone may read its origins.
        chain.extend(
            world
                .state
                .origins_of(id)
                .iter()
                .map(|origin| (origin.volume, origin.layer)),
        );
        let (sources, grants): (_, Vec<_>) = chain
            .into_iter()
            .map(|(id, layer)| source(world, id, layer, key))
            .unzip();
        let answer = OpenSnapshotResponse {
            snapshot,
            sources,
            origin_gone: world.state.is_origin_gone(id),
            table: volume.history.table.to_bytes(),
            incarnation: Vec::new(),
            volume: Some(for_readers(id, volume)),
        };
        Ok((answer, grants))
    });
    let (mut answer, grants) = read.await?;
    for (source, grant) in answer.sources.iter_mut().zip(grants) {
        source.capability = service.capability(Some(grant));
    }
    answer.incarnation = service.calls.succession().card_bytes();
    Ok(answer)
}

fn source(world: &mut World<'_>, id: VolumeId, layer: Layer, key: Fingerprint) -> (SnapshotSource, Grant) {
    let state = world.state;
    let volume = &state.volumes()[&id];
    let snapshot = &volume.history.snapshots[&layer];
    world.soft.heal.heard_reader(state, id, world.now);
    let source = SnapshotSource {
        volume: Some(for_readers(id, volume)),
        layer: layer.0,
        cut: snapshot.cut.to_bits(),
        size_bytes: snapshot.size_bytes,
        groups: state
            .groups_of(id)
            .map(|(index, group)| to_group(index, group))
            .collect(),
        devices: devices_of(state.groups_of(id).map(|(_, group)| group), world),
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

/// The reader may be of another tenant.
fn for_readers(id: VolumeId, volume: &model::Volume) -> v1::Volume {
    v1::Volume {
        holder: None,
        guest: None,
        labels: Vec::new(),
        description: String::new(),
        schedules: Vec::new(),
        ..to_volume(id, volume)
    }
}

pub(super) async fn report_reading(call: Call, request: ReportReadingRequest) -> Result<ReportReadingResponse, Status> {
    let heard = call.look(move |world, access| {
        world.check_leads()?;
        check_count(request.open.len(), OPEN_SNAPSHOTS_MAX)?;
        if request.address.len() > TEXT_BYTES_MAX {
            return Err(invalid(format!(
                "a client may say at most {TEXT_BYTES_MAX} bytes of itself"
            )));
        }
        // Other tenants must not keep the snapshots of a public volume from expiring.
        let is_own = |(id, layer): &(VolumeId, Layer)| {
            let volume = world
                .state
                .volumes()
                .get(id)
                .filter(|volume| volume.history.snapshots.contains_key(layer));
            volume.is_some_and(|volume| access.reaches(Rpc::OpenSnapshot, &volume.tenant, false))
        };
        let open = request
            .open
            .iter()
            .map(|key| (VolumeId(key.volume_id), Layer(key.layer)))
            .filter(is_own)
            .collect();
        let who = (access.name.clone(), client_id(&request.client_id)?);
        world.soft.readers.heard(who, request.address, open, world.now);
        Ok(ReportReadingResponse {})
    });
    heard.await
}

pub(super) async fn clone(call: Call, request: CloneVolumeRequest) -> Result<CreateVolumeResponse, Status> {
    let (wanted, mut new) = (request.source.unwrap_or_default(), request.volume.unwrap_or_default());
    let read = call.read(move |world, access| {
        let (id, source) = world.volume_of(access, Rpc::CloneVolume, &wanted)?;
        let layer = layer_of(source, &wanted)?;
        if new.size_bytes == 0 {
            new.size_bytes = source.snapshot(layer)?.size_bytes;
        }
        if (new.replicas, new.write_quorum) == (0, 0) {
            (new.replicas, new.write_quorum) = (source.replicas.into(), source.write_quorum.into());
        }
        if new.tenant.is_empty() && access.reaches(Rpc::CreateVolume, &source.tenant, false) {
            new.tenant.clone_from(&source.tenant);
        }
        let has_spread = new.spread != 0;
        let mut volume = creation(new, world, access)?;
        if !has_spread {
            volume.spread = source.spread;
        }
        Ok(command::CloneVolume {
            source: (id, layer),
            volume,
        })
    });
    let command = read.await?;
    call.propose(|_, _| Ok(command.into()), created).await
}

pub(super) async fn flatten(mut call: Call, request: FlattenVolumeRequest) -> Result<FlattenVolumeResponse, Status> {
    let selector = call.about(request.volume)?;
    let read = call.read(move |world, _| {
        let (id, volume) = world.state.find_live(&selector)?;
        let is_under_way = volume.history.flatten && volume.holder.is_some();
        if volume.history.origin.is_some() && !is_under_way {
            world.state.check_space(id, FLATTEN_FREE_PERCENT_MIN)?;
        }
        Ok((to_volume(id, volume), world.soft.heal.flattened_bytes(id)))
    });
    let (mut volume, flattened_bytes) = read.await?;
    if volume.origin.is_some() && !volume.flatten {
        volume = change_volume(
            &call,
            command::FlattenVolume {
                volume: Selector::Id(VolumeId(volume.id)),
            },
        )
        .await?;
    }
    Ok(FlattenVolumeResponse {
        volume: Some(volume),
        flattened_bytes,
    })
}

pub(super) async fn end_origin(mut call: Call, request: EndOriginRequest) -> Result<v1::Volume, Status> {
    let command = command::EndOrigin {
        volume: call.about(request.volume)?,
        generation: generation(request.generation).map_err(refuse)?,
        epochs: request.epochs.into_iter().map(Epoch).collect(),
    };
    change_volume(&call, command).await
}
