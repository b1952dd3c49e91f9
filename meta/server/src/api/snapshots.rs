//! The gRPC service `Snapshots`: creates, lists, locks, publishes and deletes snapshots, and rolls volumes back.

use std::ops::Bound::Included;
use std::time::Duration;

use cairn_api::admin::*;
use cairn_api::client::code_of;
use cairn_api::{Code, admin};
use cairn_meta::convert::{check_count, generation, invalid, page_size, request_id, to_volume};
use cairn_meta::leader::ClusterView;
use cairn_meta::leader::readers::check_not_read;
use cairn_meta::leader::snapshot_jobs::JobRequest;
use cairn_meta::limits::{
    DELETIONS_AT_ONCE_MAX, JOB_REQUEST_WAIT_MS, MARK_POLL_MS, RELEASE_GRACE_MS, TASK_REPEAT_MS, VOLUMES_AT_ONCE_MAX,
};
use cairn_meta::queries::snapshots::{layer_of, to_snapshot};
use cairn_meta::state::access::{Access, Rpc};
use cairn_meta::state::codec::Codec as _;
use cairn_meta::state::command::VolumeRef;
use cairn_meta::state::history::{RequestId, RollbackTarget, SnapshotOptions};
use cairn_meta::state::volumes::reclaim::Demand;
use cairn_meta::state::{Refusal, command};
use cairn_proto::ids::{Layer, VolumeId};
use tokio::time::Instant;
use tonic::Status;

use crate::api::call::Call;
use crate::api::internal::tasks::submit_and_wait;
use crate::api::reclaim::with_reclaim;

service! {
    "cairn.admin.v1.Snapshots" {
        CreateSnapshots: unary(create_snapshots),
        ListSnapshots: unary(list_snapshots),
        RollBack: unary(roll_back),
        LockSnapshot: unary(lock_snapshot),
        UnlockSnapshots: unary(unlock_snapshots),
        PublishSnapshot: unary(publish_snapshot),
        DeleteSnapshots: unary(delete_snapshots),
    }
}

/// Derives a request id from the snapshot names (128-bit FNV-1a), for callers that supply no id.
fn id_of_names(names: &[(VolumeId, String)]) -> [u8; 16] {
    let bytes = names.to_vec().encode_with_level();
    let step = |hash: u128, byte: u8| (hash ^ u128::from(byte)).wrapping_mul((1 << 88) + 0x13b);
    bytes
        .into_iter()
        .fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, step)
        .to_be_bytes()
}

async fn create_snapshots(call: Call, request: CreateSnapshotsRequest) -> Result<CreateSnapshotsResponse, Status> {
    let read = call.read(move |cluster, access| {
        check_count(request.snapshots.len(), VOLUMES_AT_ONCE_MAX)?;
        let mut names = Vec::new();
        for snapshot in request.snapshots {
            let (id, _) = cluster.volume_of(access, Rpc::CreateSnapshots, &snapshot)?;
            cluster.check_grant_is_new(id)?;
            names.push((id, snapshot.name));
        }
        let details = SnapshotOptions {
            id: RequestId(if request.id.is_empty() {
                id_of_names(&names)
            } else {
                request_id(&request.id)?
            }),
            labels: request.labels,
            lifetime_ms: request.lifetime_ms,
            freeze: request.freeze,
            ..SnapshotOptions::default()
        };
        Ok((names, details))
    });
    let (names, details) = read.await?;
    let end = Instant::now() + Duration::from_millis(JOB_REQUEST_WAIT_MS);
    let demand = Demand::Snapshots(names.clone(), details.clone());
    let job = JobRequest::Snapshots {
        names: names.clone(),
        details,
    };
    if let Some(waits_for) = with_reclaim(&call, demand, || submit_and_wait(&call, job.clone())).await? {
        return Ok(CreateSnapshotsResponse {
            waits_for: Some(waits_for),
            ..Default::default()
        });
    }
    loop {
        let names = names.clone();
        let response = call
            .update_leader(move |leader, cx, _| leader.poll_confirmation(cx, &names))
            .await?;
        if response.waits_for.is_none() || Instant::now() >= end {
            return Ok(response);
        }
        tokio::time::sleep(Duration::from_millis(MARK_POLL_MS)).await;
    }
}

async fn roll_back(call: Call, request: RollBackRequest) -> Result<RollBackResponse, Status> {
    let is_check = call.is_dry_run;
    let read = call.read(move |cluster, access| {
        check_count(request.targets.len(), VOLUMES_AT_ONCE_MAX)?;
        let mut targets = Vec::new();
        for target in request.targets {
            let snapshot = target.snapshot.unwrap_or_default();
            let (id, volume) = cluster.volume_of(access, Rpc::RollBack, &snapshot)?;
            cluster.check_grant_is_new(id)?;
            targets.push(RollbackTarget {
                volume: id,
                snapshot: layer_of(volume, &snapshot)?,
                generation: generation(target.generation)?,
                head: Layer(target.head),
            });
        }
        let rollback = command::RollBack {
            id: RequestId(request_id(&request.id)?),
            targets,
            force: request.force,
            keep_undone: !request.discard_undone,
        };
        if is_check {
            cluster.state.check_rollback(&rollback)?;
            return Err(crate::api::call::dry_run_status());
        }
        Ok(rollback)
    });
    let rollback = read.await?;
    let attempt = || submit_and_wait(&call, JobRequest::RollBack(rollback.clone()));
    if let Some(waits_for) = with_reclaim(&call, Demand::RollBack(rollback.clone()), attempt).await? {
        return Ok(RollBackResponse {
            waits_for: Some(waits_for),
            ..Default::default()
        });
    }
    let done = call.read_local(move |cluster, _| {
        let mut response = RollBackResponse::default();
        for target in rollback.targets {
            let (id, volume) = cluster.state.find(&VolumeRef::Id(target.volume))?;
            response.volumes.push(to_volume(id, volume));
            response.undone.extend(
                volume
                    .history
                    .rollback
                    .as_ref()
                    .and_then(|last| to_snapshot(cluster, id, last.undone)),
            );
        }
        Ok(response)
    });
    done.await
}

async fn lock_snapshot(call: Call, request: LockSnapshotRequest) -> Result<Snapshot, Status> {
    let length_ms = request.length_ms;
    let lock = move |snapshot| command::LockSnapshot { snapshot, length_ms }.into();
    change(call, Rpc::LockSnapshot, request.snapshot, lock).await
}

async fn unlock_snapshots(call: Call, request: UnlockSnapshotsRequest) -> Result<UnlockSnapshotsResponse, Status> {
    let read = call.read(move |cluster, access| {
        if request.snapshots.is_empty() {
            return Err(invalid("specify the snapshots to unlock"));
        }
        check_count(request.snapshots.len(), DELETIONS_AT_ONCE_MAX)?;
        let mut snapshots = Vec::new();
        for snapshot in &request.snapshots {
            let (id, volume) = cluster.volume_of(access, Rpc::UnlockSnapshots, snapshot)?;
            snapshots.push((id, layer_of(volume, snapshot)?));
        }
        Ok(snapshots)
    });
    let snapshots = read.await?;
    let unlock = command::UnlockSnapshots {
        snapshots: snapshots.clone(),
    };
    let unlocked = move |_, cluster: &ClusterView<'_>| UnlockSnapshotsResponse {
        snapshots: Vec::from_iter(
            snapshots
                .iter()
                .filter_map(|(id, layer)| to_snapshot(cluster, *id, *layer)),
        ),
    };
    call.propose(|_, _| Ok(unlock.into()), unlocked).await
}

async fn publish_snapshot(call: Call, request: PublishSnapshotRequest) -> Result<Snapshot, Status> {
    let public = request.public;
    let publish = move |snapshot| command::PublishSnapshot { snapshot, public }.into();
    change(call, Rpc::PublishSnapshot, request.snapshot, publish).await
}

/// Proposes the command that `make` builds for one snapshot, and returns the updated snapshot.
async fn change(
    call: Call,
    rpc: Rpc,
    wanted: Option<SnapshotSelector>,
    make: impl FnOnce((VolumeId, Layer)) -> command::Command,
) -> Result<Snapshot, Status> {
    let wanted = wanted.unwrap_or_default();
    let read = call.read(move |cluster, access| {
        let (id, volume) = cluster.volume_of(access, rpc, &wanted)?;
        Ok((id, layer_of(volume, &wanted)?))
    });
    let (id, layer) = read.await?;
    let command = make((id, layer));
    call.propose(
        |_, _| Ok(command),
        move |_, cluster| to_snapshot(cluster, id, layer).unwrap_or_default(),
    )
    .await
}

async fn delete_snapshots(call: Call, request: DeleteSnapshotsRequest) -> Result<DeleteSnapshotsResponse, Status> {
    // Retry briefly: a reader that has just closed the snapshot may not have reported that yet.
    let end = Instant::now() + Duration::from_millis(RELEASE_GRACE_MS);
    let (command, snapshots) = loop {
        let request = request.clone();
        match call
            .read(move |cluster, access| deletion(cluster, access, &request))
            .await
        {
            Err(status) if code_of(&status) == Some(Code::SnapshotInUse) && Instant::now() < end => {
                tokio::time::sleep(Duration::from_millis(TASK_REPEAT_MS)).await;
            }
            result => break result?,
        }
    };
    call.propose(|_, _| Ok(command.into()), |_, _| DeleteSnapshotsResponse { snapshots })
        .await
}

fn deletion(
    cluster: &ClusterView<'_>,
    access: &Access,
    request: &DeleteSnapshotsRequest,
) -> Result<(command::DeleteSnapshots, Vec<admin::Snapshot>), Refusal> {
    check_count(request.snapshots.len(), DELETIONS_AT_ONCE_MAX)?;
    let mut snapshots = Vec::new();
    let mut found = Vec::new();
    for snapshot in &request.snapshots {
        let (id, volume) = cluster.volume_of(access, Rpc::DeleteSnapshots, snapshot)?;
        // An old copy of the metadata may not know all clones.
        cluster.check_ids_are_new()?;
        cluster.check_grant_is_new(id)?;
        let layer = layer_of(volume, snapshot)?;
        if !request.force
            && let Ok(known) = volume.snapshot(layer)
        {
            check_not_read(cluster, (id, layer), &format!("{}@{}", volume.name, known.name))?;
        }
        snapshots.push((id, layer));
        found.extend(to_snapshot(cluster, id, layer));
    }
    let DeleteSnapshotsRequest {
        keep_bookmark,
        when_unused,
        force,
        ..
    } = *request;
    Ok((
        command::DeleteSnapshots {
            snapshots,
            keep_bookmark,
            when_unused,
            force,
            cause: String::new(),
        },
        found,
    ))
}

async fn list_snapshots(mut call: Call, mut request: ListSnapshotsRequest) -> Result<ListSnapshotsResponse, Status> {
    let only = request
        .volume
        .take()
        .map(|volume| call.target_volume(Some(volume)))
        .transpose()?;
    let read = call.read(move |cluster, access| {
        cluster.state.check_not_recovering()?;
        let after = request.after.map(|key| (VolumeId(key.volume_id), Layer(key.layer)));
        let listing = &cluster.state.lookup().listings.with_snapshots;
        let from = Included(after.unwrap_or_default().0);
        let taken_by = request
            .request_id
            .as_deref()
            .map(request_id)
            .transpose()?
            .map(RequestId);
        // The first volume may have no snapshot left to list.
        let count = page_size(request.limit) + 2;
        let ids = match (&only, taken_by) {
            (Some(only), _) => vec![cluster.state.find(only)?.0],
            (None, None) => cluster.listed(access, Rpc::ListSnapshots, listing, from, count),
            (None, Some(taken_by)) => {
                let all = cluster.state.lookup().volumes_by_request.of(taken_by).copied();
                all.skip_while(|id| *id < after.unwrap_or_default().0)
                    .filter(|id| cluster.may_access(access, Rpc::ListSnapshots, *id))
                    .filter(|id| cluster.state.volumes()[id].offers_snapshots())
                    .take(count)
                    .collect()
            }
        };
        let volumes = ids.iter().map(|id| (id, &cluster.state.volumes()[id]));
        let keys = volumes.flat_map(|(id, volume)| {
            let is_own = cluster.may_access(access, Rpc::ListSnapshots, *id);
            let all = volume.history.snapshots.iter();
            all.filter(move |(_, it)| is_own || it.public)
                .filter(move |(_, it)| taken_by.is_none() || it.open_request() == taken_by)
                .map(|(layer, _)| (*id, *layer))
        });
        let mut keys = keys.filter(|key| Some(*key) > after);
        let snapshots = keys
            .by_ref()
            .take(page_size(request.limit))
            .filter_map(|(id, layer)| to_snapshot(cluster, id, layer))
            .collect();
        Ok(ListSnapshotsResponse {
            snapshots,
            more: keys.next().is_some(),
        })
    });
    read.await
}
