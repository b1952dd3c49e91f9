//! Handlers for the RPCs of clients that read snapshots, either directly or as the origin of a clone.

use cairn_api::admin;
use cairn_api::internal::*;
use cairn_meta::convert::{generation, routes_of, to_group, to_volume};
use cairn_meta::leader::ClusterView;
use cairn_meta::leader::keys::ReadTarget;
use cairn_meta::queries::snapshots::{layer_of, to_snapshot};
use cairn_meta::state::access::Rpc;
use cairn_meta::state::command::VolumeRef;
use cairn_meta::state::{command, model};
use cairn_proto::capability::{Grant, Rights};
use cairn_proto::identity::Serial;
use cairn_proto::ids::{Epoch, Generation, Layer, Revision, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_trust::Role;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::internal::clients::grant;
use crate::api::volumes::change_volume;

pub(crate) async fn open_snapshot(call: Call, request: OpenSnapshotRequest) -> Result<OpenSnapshotResponse, Status> {
    let wanted = request.snapshot.unwrap_or_default();
    let key = call.caller.key;
    let read = call.read_and_update_leader(move |leader, cx, access| {
        let cluster = &leader.view(cx);
        let (id, volume) = cluster.volume_of(access, Rpc::OpenSnapshot, &wanted)?;
        let mut chain = Vec::new();
        if wanted.layer.is_some() || !wanted.name.is_empty() {
            let layer = layer_of(volume, &wanted)?;
            cluster.state.find_for_snapshot(id)?.snapshot(layer)?;
            chain.push((id, layer));
        }
        let snapshot = chain.first().and_then(|(id, layer)| to_snapshot(cluster, *id, *layer));
        let layer = chain.first().map(|(_, layer)| *layer);
        // A holder that opens its volume's origins needs no audit event: the event of its attachment covers that.
        let trail = (layer.is_some() || !cluster.holds(access, id)).then_some(ReadTarget::Snapshot(id, layer));
        // The event of a mirror's creation covers the reads of its points by movers.
        let trail =
            trail.filter(|_| !(access.roles.has(Role::Mover) && snapshot.as_ref().is_some_and(|it| it.mirror_point)));
        // Permission to read a clone includes its origins.
        chain.extend(
            cluster
                .state
                .origins_of(id)
                .iter()
                .map(|origin| (origin.volume, origin.layer)),
        );
        let while_public = !cluster.may_access(access, Rpc::OpenSnapshot, id);
        let last = chain.last().map_or(id, |(id, _)| *id);
        let (sources, grants): (_, Vec<_>) = chain
            .into_iter()
            .map(|(id, layer)| source(cluster, id, layer, key))
            .chain(backup_source(cluster, last, key))
            .map(|(source, grant)| (source, Grant { while_public, ..grant }))
            .unzip();
        let response = OpenSnapshotResponse {
            snapshot,
            sources,
            origin_gone: cluster.state.is_origin_gone(id),
            table: volume.history.table.to_bytes(),
            incarnation: Vec::new(),
            volume: Some(to_reader_volume(id, volume)),
        };
        for grant in &grants {
            leader.handle_snapshot_opened(cx, grant.volume);
        }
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
        .read_local(move |cluster, _| Ok(cluster.leader.needs_read_audit(key, read, cluster.now)))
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
    call.propose_and_update(
        |_, _| Ok(note),
        move |_, leader, cx| leader.record_read_audit(key, read, cx.now),
    )
    .await
}

fn source(cluster: &ClusterView<'_>, id: VolumeId, layer: Layer, key: Fingerprint) -> (SnapshotSource, Grant) {
    let state = cluster.state;
    let volume = &state.volumes()[&id];
    let snapshot = &volume.history.snapshots[&layer];

    let source = SnapshotSource {
        volume: Some(to_reader_volume(id, volume)),
        layer: layer.0,
        cut: snapshot.cut.to_bits(),
        size_bytes: snapshot.size_bytes,
        groups: state
            .groups_of(id)
            .map(|(index, group)| to_group(index, group))
            .collect(),
        devices: routes_of(state.groups_of(id).map(|(_, group)| group), cluster),
        capability: Vec::new(),
    };
    (
        source,
        Grant {
            generation: Generation::NONE,
            ..grant(cluster, id, volume, Rights::Snapshot(layer), key)
        },
    )
}

/// Returns the backup from which volume `id` is being filled. Movers serve it with the key and the checksums of that
/// volume (rule IR4).
fn backup_source(cluster: &ClusterView<'_>, id: VolumeId, key: Fingerprint) -> Option<(SnapshotSource, Grant)> {
    let mut source = cluster.backup_source(id)?;
    let volume = &cluster.state.volumes()[&id];
    source.volume = Some(admin::Volume {
        origin: None,
        ..to_reader_volume(id, volume)
    });
    let grant = grant(cluster, id, volume, Rights::Snapshot(Layer(source.layer)), key);
    Some((source, grant))
}

/// Converts a volume for a snapshot reader. Omits private details, because the reader may belong to another tenant.
fn to_reader_volume(id: VolumeId, volume: &model::Volume) -> admin::Volume {
    admin::Volume {
        attachment: None,
        guest: None,
        labels: Default::default(),
        description: String::new(),
        schedules: Vec::new(),
        // The reader derives the serial numbers of snapshots from this one.
        serial: Serial::derive(volume.identity.uuid.to_string().as_bytes()).to_string(),
        uuid: String::new(),
        ..to_volume(id, volume)
    }
}

pub(crate) async fn report_reading(call: Call, request: ReportReadingRequest) -> Result<ReportReadingResponse, Status> {
    let recorded = call.update_leader(move |leader, cx, access| leader.handle_reader_report(cx, access, &request));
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

pub(crate) async fn confirm_quorum(mut call: Call, request: ConfirmQuorumRequest) -> Result<admin::Volume, Status> {
    let command = command::ConfirmQuorum {
        volume: call.target_volume(request.volume)?,
        generation: generation(request.generation).map_err(refusal_status)?,
        revision: Revision(request.revision),
        is_damaged: false,
    };
    change_volume(&call, command).await
}
