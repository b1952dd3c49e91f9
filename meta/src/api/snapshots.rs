//! The gRPC service `Snapshots`: creates, lists, locks, publishes and deletes snapshots, and rolls volumes back.

use std::ops::Bound::Included;
use std::time::Duration;

use cairn_api::admin::*;
use cairn_api::client::code_of;
use cairn_api::{Code, admin};
use cairn_proto::ids::{Layer, VolumeId};
use tokio::time::Instant;
use tonic::Status;

use crate::api::call::Call;
use crate::api::convert::{generation, invalid, non_empty, page_size, request_id, selector, to_volume, uuid_text};
use crate::api::internal::tasks::submit_and_wait;
use crate::limits::{
    DELETIONS_AT_ONCE_MAX, FIRST_REPORTS_MS, JOB_REQUEST_WAIT_MS, MARK_POLL_MS, RELEASE_GRACE_MS, TASK_REPEAT_MS,
    VOLUMES_AT_ONCE_MAX,
};
use crate::server::driver::Context;
use crate::snapshot_jobs::JobRequest;
use crate::state::access::{Access, Rpc};
use crate::state::codec::Codec as _;
use crate::state::command::{self, VolumeRef};
use crate::state::history::{self, RequestId, RollbackTarget, SnapshotKind, SnapshotOptions};
use crate::state::{Refusal, model};

service! {
    "cairn.admin.v1.Snapshots" {
        CreateSnapshots: unary(create_snapshots),
        ListSnapshots: unary(list_snapshots),
        RollBack: unary(roll_back),
        LockSnapshot: unary(lock_snapshot),
        PublishSnapshot: unary(publish_snapshot),
        DeleteSnapshots: unary(delete_snapshots),
    }
}

impl<'a> Context<'a> {
    /// Returns the volume of `snapshot` if the caller may access the volume or the snapshot is public. Otherwise fails.
    pub(crate) fn volume_of(
        &self,
        access: &Access,
        rpc: Rpc,
        snapshot: &SnapshotSelector,
    ) -> Result<(VolumeId, &'a model::Volume), Refusal> {
        let volume = selector(snapshot.volume.clone())?;
        access.check_volume(self.state, rpc, &volume, |id| self.repairs(access, id))?;
        let (id, found) = self.state.find(&volume)?;
        let is_public = || layer_of(found, snapshot).is_ok_and(|layer| self.state.is_public(id, layer));
        match self.may_access(access, rpc, id) || is_public() {
            true => Ok((id, found)),
            false => Err(access.not_found(&volume)),
        }
    }
}

/// Resolves `snapshot` to its layer number, which identifies a snapshot within its volume. The number may belong to a
/// bookmark (the record of a deleted snapshot). If the caller gave a number instead of a name, it is returned without
/// checking that it exists.
pub(crate) fn layer_of(volume: &model::Volume, snapshot: &SnapshotSelector) -> Result<Layer, Refusal> {
    let named = || volume.history.named(&snapshot.name).map(|(layer, _)| layer);
    snapshot
        .layer
        .map(Layer)
        .or_else(named)
        .ok_or_else(|| volume.no_snapshot(&format!("`{:.128}`", snapshot.name)))
}

/// Whether the devices have yet to confirm that they have all data of `snapshot` and accept no further writes to it.
/// Also checks the leader's in-memory records, which learn of a confirmation shortly before the replicated state.
pub(super) fn is_unconfirmed(world: &Context<'_>, id: VolumeId, snapshot: &history::Snapshot) -> bool {
    snapshot.is_unconfirmed() && world.leader.heal.frozen_cut(world.state, id) < snapshot.cut
}

pub(crate) fn to_snapshot(world: &Context<'_>, id: VolumeId, layer: Layer) -> Option<admin::Snapshot> {
    let volume = world.state.volumes().get(&id)?;
    let snapshot = volume.history.snapshots.get(&layer)?;
    let bytes = match snapshot.kind {
        SnapshotKind::Bookmark => Some(Default::default()),
        SnapshotKind::Live | SnapshotKind::Hidden => world.leader.heal.usage.of_view(world.state, id, layer),
    };
    Some(admin::Snapshot {
        id: uuid_text(snapshot.id(id, layer)),
        volume_id: id.0,
        volume: volume.api_name(id),
        name: snapshot.name.clone(),
        layer: layer.0,
        cut: snapshot.cut.to_bits(),
        size_bytes: snapshot.size_bytes,
        taken_unix_ms: snapshot.taken_ms,
        clones: snapshot.clones.len() as u32,
        consistency_group_id: snapshot.is_multi_volume.then(|| uuid_text(snapshot.request.0)),
        schedule: non_empty(&snapshot.schedule),
        expires_unix_ms: snapshot.expires_ms,
        locked_until_unix_ms: snapshot.lock.map(|lock| lock.until_ms),
        public: snapshot.public,
        frozen: snapshot.is_frozen,
        freeze_failure: snapshot.freeze_failure.clone(),
        unconfirmed: is_unconfirmed(world, id, snapshot),
        labels: snapshot.labels.clone(),
        creator: non_empty(&snapshot.creator),
        bookmark: snapshot.kind == SnapshotKind::Bookmark,
        view: snapshot.view.map(|view| view.0),
        hidden: snapshot.kind == SnapshotKind::Hidden,
        may_have_clones: snapshot.may_have_clones,
        new_bytes: bytes.map(|bytes| bytes.new),
        exclusive_bytes: bytes.map(|bytes| bytes.exclusive),
    })
}

pub(crate) fn check_count(count: usize, limit: usize) -> Result<(), Refusal> {
    if count <= limit {
        Ok(())
    } else {
        Err(invalid(format!("name at most {limit} snapshots at a time")))
    }
}

/// Derives a request id from the snapshot names (128-bit FNV-1a), for callers that supply no id.
fn id_of_names(names: &[(VolumeId, String)]) -> [u8; 16] {
    let mut bytes = Vec::new();
    names.iter().for_each(|name| name.encode(&mut bytes));
    let step = |hash: u128, byte: u8| (hash ^ u128::from(byte)).wrapping_mul((1 << 88) + 0x13b);
    bytes
        .into_iter()
        .fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, step)
        .to_be_bytes()
}

async fn create_snapshots(call: Call, request: CreateSnapshotsRequest) -> Result<CreateSnapshotsResponse, Status> {
    let read = call.read(move |world, access| {
        check_count(request.snapshots.len(), VOLUMES_AT_ONCE_MAX)?;
        let mut names = Vec::new();
        for snapshot in request.snapshots {
            let (id, _) = world.volume_of(access, Rpc::CreateSnapshots, &snapshot)?;
            world.check_grant_is_new(id)?;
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
    if let Some(waits_for) = submit_and_wait(
        &call,
        JobRequest::Snapshots {
            names: names.clone(),
            details,
        },
    )
    .await?
    {
        return Ok(CreateSnapshotsResponse {
            waits_for: Some(waits_for),
            ..Default::default()
        });
    }
    loop {
        let names = names.clone();
        let response = call
            .read_local(move |world, _| confirmed_response(world, &names))
            .await?;
        if response.waits_for.is_none() || Instant::now() >= end {
            return Ok(response);
        }
        tokio::time::sleep(Duration::from_millis(MARK_POLL_MS)).await;
    }
}

/// Builds the `CreateSnapshots` response for the committed snapshots `names`. A snapshot counts as taken only once its
/// devices have confirmed that they hold all its data and accept no further writes to it (rule T2). Until then the
/// response has only `waits_for`.
fn confirmed_response(
    world: &mut Context<'_>,
    names: &[(VolumeId, String)],
) -> Result<CreateSnapshotsResponse, Refusal> {
    world.check_leader()?;
    let state = world.state;
    let mut response = CreateSnapshotsResponse::default();
    for (id, name) in names {
        let (_, volume) = state.find(&VolumeRef::Id(*id))?;
        let (layer, snapshot) = volume
            .history
            .named(name)
            .ok_or_else(|| volume.no_snapshot(&format!("`{name}` any more")))?;
        if is_unconfirmed(world, *id, snapshot) {
            world.leader.heal.request_frozen(state, *id, world.now);
            response.waits_for = Some(format!("the devices of volume `{}` to confirm it", volume.name));
        }
        response.snapshots.extend(to_snapshot(world, *id, layer));
    }
    if response.waits_for.is_some() {
        response.snapshots.clear();
    }
    Ok(response)
}

async fn roll_back(call: Call, request: RollBackRequest) -> Result<RollBackResponse, Status> {
    let is_check = call.is_dry_run;
    let read = call.read(move |world, access| {
        check_count(request.targets.len(), VOLUMES_AT_ONCE_MAX)?;
        let mut targets = Vec::new();
        for target in request.targets {
            let snapshot = target.snapshot.unwrap_or_default();
            let (id, volume) = world.volume_of(access, Rpc::RollBack, &snapshot)?;
            world.check_grant_is_new(id)?;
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
            world.state.check_rollback(&rollback)?;
            return Err(crate::api::call::dry_run_status());
        }
        Ok(rollback)
    });
    let rollback = read.await?;
    if let Some(waits_for) = submit_and_wait(&call, JobRequest::RollBack(rollback.clone())).await? {
        return Ok(RollBackResponse {
            waits_for: Some(waits_for),
            ..Default::default()
        });
    }
    let done = call.read_local(move |world, _| {
        let mut response = RollBackResponse::default();
        for target in rollback.targets {
            let (id, volume) = world.state.find(&VolumeRef::Id(target.volume))?;
            response.volumes.push(to_volume(id, volume));
            response.undone.extend(
                volume
                    .history
                    .rollback
                    .as_ref()
                    .and_then(|last| to_snapshot(world, id, last.undone)),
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
    let read = call.read(move |world, access| {
        let (id, volume) = world.volume_of(access, rpc, &wanted)?;
        Ok((id, layer_of(volume, &wanted)?))
    });
    let (id, layer) = read.await?;
    let command = make((id, layer));
    call.propose(
        |_, _| Ok(command),
        move |_, world| to_snapshot(world, id, layer).unwrap_or_default(),
    )
    .await
}

async fn delete_snapshots(call: Call, request: DeleteSnapshotsRequest) -> Result<DeleteSnapshotsResponse, Status> {
    // Retry briefly: a reader that has just closed the snapshot may not have reported that yet.
    let end = Instant::now() + Duration::from_millis(RELEASE_GRACE_MS);
    let (command, snapshots) = loop {
        let request = request.clone();
        match call.read(move |world, access| deletion(world, access, &request)).await {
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
    world: &Context<'_>,
    access: &Access,
    request: &DeleteSnapshotsRequest,
) -> Result<(command::DeleteSnapshots, Vec<admin::Snapshot>), Refusal> {
    check_count(request.snapshots.len(), DELETIONS_AT_ONCE_MAX)?;
    let mut snapshots = Vec::new();
    let mut found = Vec::new();
    for snapshot in &request.snapshots {
        let (id, volume) = world.volume_of(access, Rpc::DeleteSnapshots, snapshot)?;
        // An old copy of the metadata may not know all clones.
        world.check_ids_are_new()?;
        world.check_grant_is_new(id)?;
        let layer = layer_of(volume, snapshot)?;
        if !request.force
            && let Ok(known) = volume.snapshot(layer)
        {
            check_not_read(world, (id, layer), &format!("{}@{}", volume.name, known.name))?;
        }
        snapshots.push((id, layer));
        found.extend(to_snapshot(world, id, layer));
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

fn check_not_read(world: &Context<'_>, snapshot: (VolumeId, Layer), name: &str) -> Result<(), Refusal> {
    if let Some(reader) = world.leader.readers.reader_of(snapshot, world.now) {
        return Err(Refusal::new(
            Code::SnapshotInUse,
            format!("snapshot `{name}` is open in {reader}: close it there, or say --force"),
        ));
    }
    if world.now.saturating_since(world.leader.heal.leader_since) < Duration::from_millis(FIRST_REPORTS_MS) {
        return Err(Refusal::new(
            Code::Busy,
            "a new leader is just finding out who reads snapshots: try again",
        ));
    }
    Ok(())
}

async fn list_snapshots(mut call: Call, mut request: ListSnapshotsRequest) -> Result<ListSnapshotsResponse, Status> {
    let only = request
        .volume
        .take()
        .map(|volume| call.target_volume(Some(volume)))
        .transpose()?;
    let read = call.read(move |world, access| {
        world.state.check_not_recovering()?;
        let after = request.after.map(|key| (VolumeId(key.volume_id), Layer(key.layer)));
        let listing = &world.state.lookup().listings.with_snapshots;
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
            (Some(only), _) => vec![world.state.find(only)?.0],
            (None, None) => world.listed(access, Rpc::ListSnapshots, listing, from, count),
            (None, Some(taken_by)) => {
                let all = world.state.lookup().volumes_by_request.of(taken_by).copied();
                all.skip_while(|id| *id < after.unwrap_or_default().0)
                    .filter(|id| world.may_access(access, Rpc::ListSnapshots, *id))
                    .filter(|id| world.state.volumes()[id].offers_snapshots())
                    .take(count)
                    .collect()
            }
        };
        let volumes = ids.iter().map(|id| (id, &world.state.volumes()[id]));
        let keys = volumes.flat_map(|(id, volume)| {
            let is_own = world.may_access(access, Rpc::ListSnapshots, *id);
            let all = volume.history.snapshots.iter();
            all.filter(move |(_, it)| is_own || it.public)
                .filter(move |(_, it)| taken_by.is_none() || it.open_request() == taken_by)
                .map(|(layer, _)| (*id, *layer))
        });
        let mut keys = keys.filter(|key| Some(*key) > after);
        let snapshots = keys
            .by_ref()
            .take(page_size(request.limit))
            .filter_map(|(id, layer)| to_snapshot(world, id, layer))
            .collect();
        Ok(ListSnapshotsResponse {
            snapshots,
            more: keys.next().is_some(),
        })
    });
    read.await
}
