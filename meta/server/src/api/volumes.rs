//! The gRPC service `Volumes`: creates, lists, changes, clones and deletes volumes, and manages the trash and the
//! snapshot schedules.

use std::ops::Bound::{Excluded, Included};

use cairn_api::admin;
use cairn_api::admin::*;
use cairn_meta::state::identity::IdentitySource;
use cairn_proto::identity::Serial;

use cairn_meta::convert::{
    compression, effective_compression, from_cluster_schedule, from_schedule, invalid, on_full, page_size, parse,
    spread, to_on_full, to_placement, to_schedules, to_volume, volume_key,
};
use cairn_meta::leader::ClusterView;
use cairn_meta::leader::readers::check_not_open;
use cairn_meta::leader::retention::lowering::Losses;
use cairn_meta::limits::{FLATTEN_FREE_PERCENT_MIN, PAGE_BYTES_MAX, PAGE_MAX, PAGE_VISITS_MAX};
use cairn_meta::queries::snapshots::layer_of;
use cairn_meta::queries::volumes::with_usage;
use cairn_meta::state::access::{Access, Rpc};
use cairn_meta::state::command::{Command, VolumeRef};
use cairn_meta::state::volumes::labels::Edits;
use cairn_meta::state::volumes::reclaim::{Demand, is_shortage};
use cairn_meta::state::{Outcome, Refusal, command, history};
use cairn_meta::{health, queries};
use cairn_proto::ids::{Layer, VolumeId};
use cairn_proto::layout::Layout;
use cairn_proto::limits::CHUNK_BYTES;
use prost::Message as _;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::reclaim::with_reclaim;
use crate::api::recovery;
use crate::api::targets::{allow_host, deny_host};

service! {
    "cairn.admin.v1.Volumes" {
        CreateVolume: unary(create_volume),
        GetVolume: unary(get_volume),
        ListVolumes: unary(list_volumes),
        ResizeVolume: unary(resize_volume),
        EvictVolume: unary(evict_volume),
        AllowHost: unary(allow_host),
        DenyHost: unary(deny_host),
        UpdateVolume: unary(update_volume),
        SetVolumeLimits: unary(set_volume_limits),
        RekeyVolume: unary(rekey_volume),
        CloneVolume: unary(clone_volume),
        FlattenVolume: unary(flatten_volume),
        CompactVolume: unary(compact_volume),
        TrashVolume: unary(trash_volume),
        RestoreVolume: unary(restore_volume),
        PurgeVolume: unary(purge_volume),
        DeleteVolume: unary(delete_volume),
        ListTrash: unary(list_trash),
        ChangeSchedules: unary(change_schedules),
        ListSchedules: unary(list_schedules),
    }
}

pub(crate) fn volume_of(outcome: Outcome) -> admin::Volume {
    match outcome {
        Outcome::Volume(id, volume) => to_volume(id, &volume),
        other => unreachable!("not the outcome of a command on a volume: {other:?}"),
    }
}

pub(crate) async fn change_volume(call: &Call, command: impl Into<Command>) -> Result<admin::Volume, Status> {
    let command = command.into();
    call.propose(|_, _| Ok(command), |outcome, _| volume_of(outcome)).await
}

async fn create_volume(call: Call, request: CreateVolumeRequest) -> Result<Volume, Status> {
    let first = request.clone();
    let create = move |cluster: &ClusterView<'_>, access: &Access| {
        creation(first, Default::default(), cluster, access).map(Command::from)
    };
    // Only a request that lacks resources pays for the additional read.
    match call.propose(create, created).await {
        Err(status) if cairn_api::client::code_of(&status).is_some_and(is_shortage) => {
            let read = call.read(move |cluster, access| creation(request, Default::default(), cluster, access));
            let command = read.await?.into();
            propose_with_reclaim(&call, command, created).await
        }
        result => result,
    }
}

/// Proposes `command`, and purges volumes from the trash if it needs their resources (rule TR1).
async fn propose_with_reclaim(
    call: &Call,
    command: Command,
    respond: fn(Outcome, &ClusterView<'_>) -> Volume,
) -> Result<Volume, Status> {
    let attempt = || {
        let command = command.clone();
        call.propose(|_, _| Ok(command), respond)
    };
    with_reclaim(call, Demand::Command(Box::new(command.clone())), attempt).await
}

/// Returns `base` with the settings that `request` specifies.
fn requested_settings(
    request: &CreateVolumeRequest,
    base: command::VolumeSettings,
    cluster: &ClusterView<'_>,
) -> Result<command::VolumeSettings, Refusal> {
    let mut settings = command::VolumeSettings {
        allow_single_replica: request.allow_single_replica || base.allow_single_replica,
        on_full: on_full(request.on_full)?.unwrap_or(base.on_full),
        compression: compression(request.compression)?.unwrap_or(base.compression),
        kek: request.kek.clone().or(base.kek),
        shared: request.shared || base.shared,
        labels: base.labels.into_iter().chain(request.labels.clone()).collect(),
        profile: String::new(),
        ..base
    };
    let has_placement = (request.replicas, request.write_quorum, request.failure_domain) != (0, 0, 0);
    if has_placement && !request.profile.is_empty() {
        return Err(invalid(
            "the number of replicas, write quorum and failure domain can't be specified together with a profile, \
             which sets them",
        ));
    }
    let profile = [&request.profile, &base.profile]
        .into_iter()
        .find(|name| !name.is_empty());
    if let Some(name) = profile.filter(|_| !has_placement) {
        return Ok(settings.with_profile(name, cluster.state.profile(name)?));
    }
    if request.replicas != 0 {
        settings.replicas = to_u8(request.replicas, "number of replicas")?;
        settings.write_quorum = settings.replicas / 2 + 1;
    }
    if request.write_quorum != 0 {
        settings.write_quorum = to_u8(request.write_quorum, "write quorum")?;
    }
    if request.failure_domain != 0 {
        settings.spread = spread(request.failure_domain)?;
    }
    Ok(settings)
}

/// Returns the command for `request`. The settings that it does not specify are those of `base`.
fn creation(
    request: CreateVolumeRequest,
    base: command::VolumeSettings,
    cluster: &ClusterView<'_>,
    access: &Access,
) -> Result<command::CreateVolume, Refusal> {
    let settings = requested_settings(&request, base, cluster)?;
    if !request.group_bytes.is_multiple_of(CHUNK_BYTES) {
        return Err(invalid("the group size must be a multiple of the chunk size, 64 MiB"));
    }
    cluster.check_ids_are_new()?;
    let tenant = match (request.name.split_once('/'), &access.tenants[..]) {
        _ if !request.tenant.is_empty() => request.tenant,
        (Some((tenant, _)), _) => tenant.to_string(),
        (None, [only]) => only.clone(),
        (None, _) => String::new(),
    };
    Ok(command::CreateVolume {
        name: cairn_api::names::full_name(&tenant, &request.name),
        identity: serial(request.serial)?.map_or(IdentitySource::Fresh, IdentitySource::WithSerial),
        tenant,
        size_bytes: request.size_bytes,
        layout: (request.group_bytes > 0).then(|| Layout::choose(request.size_bytes, request.group_bytes)),
        settings,
        force: request.force,
        unresponsive: Vec::new(),
    })
}

fn serial(text: Option<String>) -> Result<Option<Serial>, Refusal> {
    let parsed = text.map(|it| it.parse::<Serial>()).transpose();
    parsed.map_err(|error| invalid(error.to_string()))
}

fn created(outcome: Outcome, cluster: &ClusterView<'_>) -> Volume {
    let volume = volume_with_profile(outcome, cluster);
    Volume {
        replicas_missing: Some(cluster.state.replicas_missing(VolumeId(volume.id)) as u32),
        coverage: queries::space::coverage(cluster.state, VolumeId(volume.id)),
        medium: cluster.state.medium_of(VolumeId(volume.id)).map(|it| it.to_string()),
        ..volume
    }
}

/// Like [`volume_of`], and applies the `on_full` and compression settings of the volume's profile.
fn volume_with_profile(outcome: Outcome, cluster: &ClusterView<'_>) -> Volume {
    let mut volume = volume_of(outcome);
    if let Some(record) = cluster.state.volumes().get(&VolumeId(volume.id)) {
        volume.set_effective_on_full(to_on_full(cluster.state.on_full_of(record)));
        volume.set_effective_compression(effective_compression(cluster.state, record));
    }
    volume
}

/// Converts a request field to `u8`. `what` names the field in the error if `number` is too large.
pub(super) fn to_u8(number: u32, what: &str) -> Result<u8, Refusal> {
    u8::try_from(number).map_err(|_| invalid(format!("{number} is too large for the {what}")))
}

async fn clone_volume(call: Call, request: CloneVolumeRequest) -> Result<Volume, Status> {
    let wanted = request.source.unwrap_or_default();
    let mut new = request.volume.unwrap_or_default();
    let read = call.read(move |cluster, access| {
        let (id, source) = cluster.volume_of(access, Rpc::CloneVolume, &wanted)?;
        let is_named = !request.present_state || wanted.layer.is_some() || !wanted.name.is_empty();
        let layer = is_named.then(|| layer_of(source, &wanted)).transpose()?;
        if new.size_bytes == 0 {
            let snapshot = layer.map(|layer| source.snapshot(layer)).transpose()?;
            new.size_bytes = snapshot.map_or(source.size_bytes, |it| it.size_bytes);
        }
        if new.tenant.is_empty() && !new.name.contains('/') && access.permits(Rpc::CreateVolume, &source.tenant, false)
        {
            new.tenant.clone_from(&source.tenant);
        }
        let volume = creation(new, cluster.state.settings_for_clone(source), cluster, access)?;
        Ok(match layer {
            Some(layer) if !request.present_state => Command::from(command::CloneVolume {
                source: (id, layer),
                volume,
            }),
            taken => Command::from(command::CloneHead {
                source: id,
                taken,
                volume,
            }),
        })
    });
    let command = read.await?;
    propose_with_reclaim(&call, command, created).await
}

async fn flatten_volume(mut call: Call, request: FlattenVolumeRequest) -> Result<FlattenVolumeResponse, Status> {
    let selector = call.target_volume(request.volume)?;
    let read = call.read(move |cluster, _| {
        let (id, volume) = cluster.state.find_live(&selector)?;
        let is_under_way = volume.history.flatten && volume.holder.is_some();
        if volume.history.origin.is_some() && !is_under_way {
            cluster.state.check_space(id, FLATTEN_FREE_PERCENT_MIN)?;
        }
        let flattened_bytes = queries::volumes::flattened_bytes(cluster, id);
        Ok((
            to_volume(id, volume),
            flattened_bytes,
            queries::volumes::flatten_obstacle(cluster, id),
            queries::volumes::failed_flatten_passes(cluster, id),
        ))
    });
    let (mut volume, flattened_bytes, obstacle, failed_passes) = read.await?;
    if volume.origin.is_some() && !volume.flatten {
        volume = change_volume(
            &call,
            command::FlattenVolume {
                volume: VolumeRef::Id(VolumeId(volume.id)),
            },
        )
        .await?;
    }
    Ok(FlattenVolumeResponse {
        volume: Some(volume),
        flattened_bytes,
        waiting_for: obstacle.unwrap_or_default().to_string(),
        failed_passes,
    })
}

async fn compact_volume(mut call: Call, request: CompactVolumeRequest) -> Result<Volume, Status> {
    let volume = call.target_volume(request.volume)?;
    let respond = |outcome: Outcome, cluster: &ClusterView<'_>| {
        let volume = volume_of(outcome);
        // A later command of the same batch may have deleted the volume.
        match cluster.state.volumes().contains_key(&VolumeId(volume.id)) {
            true => with_usage(cluster, VolumeId(volume.id)),
            false => volume,
        }
    };
    call.propose(|_, _| Ok(command::StartCompaction { volume }.into()), respond)
        .await
}

async fn get_volume(mut call: Call, request: GetVolumeRequest) -> Result<Volume, Status> {
    let selector = call.target_volume(request.volume)?;
    let read = call.read(move |cluster, access| {
        let id = cluster.state.find(&selector)?.0;
        let mut volume = with_usage(cluster, id);
        if request.details && cluster.may_access(access, Rpc::GetGroups, id) {
            volume.health = health::volumes::volume(cluster, id);
            volume.placement = Some(to_placement(cluster, id));
        }
        if request.details {
            volume.protection = health::protection::of_volume(cluster, access, id);
            volume.former_keys = cluster.state.former_keys(id).iter().rev().map(to_former_key).collect();
        }
        if let Some(origin) = volume.origin.as_mut().filter(|_| request.details) {
            let source = cluster.state.volumes().get(&VolumeId(origin.volume_id));
            let source = source.filter(|source| access.permits_volume(Rpc::ListSnapshots, source, false));
            origin.name = source.and_then(|source| {
                let snapshot = source.history.snapshots.get(&Layer(origin.layer))?;
                Some(format!(
                    "{}@{}",
                    source.api_name(VolumeId(origin.volume_id)),
                    snapshot.name
                ))
            });
        }
        Ok(volume)
    });
    read.await
}

fn to_former_key(former: &cairn_meta::state::protection::FormerKey) -> FormerKey {
    FormerKey {
        key: Some(VolumeKey {
            kek: former.key.kek.clone(),
            wrapped: former.key.wrapped.clone(),
        }),
        expires_unix_ms: former.until_ms,
    }
}

async fn resize_volume(mut call: Call, request: ResizeVolumeRequest) -> Result<Volume, Status> {
    let volume = call.target_volume(request.volume)?;
    let size_bytes = request.size_bytes;
    let grow = command::GrowVolume {
        force: request.force,
        volume,
        size_bytes,
        unresponsive: Vec::new(),
    };
    let resized = |outcome: Outcome, cluster: &ClusterView<'_>| {
        let volume = created(outcome, cluster);
        Volume {
            guest_keeps_size: cluster.guest_keeps_size(VolumeId(volume.id)),
            ..volume
        }
    };
    propose_with_reclaim(&call, grow.into(), resized).await
}

async fn set_volume_limits(mut call: Call, request: SetVolumeLimitsRequest) -> Result<Volume, Status> {
    let volume = call.target_volume(request.volume)?;
    let set = move |cluster: &ClusterView<'_>, _: &Access| {
        let old = if request.clear {
            Default::default()
        } else {
            cluster.state.find(&volume)?.1.qos.own
        };
        let own = request.limits.unwrap_or_default().applied_to(old);
        Ok(command::SetVolumeLimits { volume, own }.into())
    };
    call.propose(set, |outcome, _| volume_of(outcome)).await
}

async fn evict_volume(mut call: Call, request: EvictVolumeRequest) -> Result<Volume, Status> {
    let volume = call.target_volume(request.volume)?;
    let turn = cairn_proto::ids::GuestTurn(request.guest_turn);
    change_volume(&call, command::EvictVolume { volume, turn }).await
}

async fn rekey_volume(mut call: Call, request: RekeyVolumeRequest) -> Result<Volume, Status> {
    let rekey = command::RekeyVolume {
        volume: call.target_volume(request.volume)?,
        old: volume_key(request.old),
        new: volume_key(request.new),
    };
    change_volume(&call, rekey).await
}

async fn list_volumes(call: Call, request: ListVolumesRequest) -> Result<ListVolumesResponse, Status> {
    let read = call.read(move |cluster, access| {
        cluster.state.check_not_recovering()?;
        let all = &cluster.state.lookup().listings;
        let limit = page_size(request.limit);
        let listing = if request.scheduled { &all.scheduled } else { &all.live };
        let from = match request.after < request.prefix {
            true => Included(request.prefix.clone()),
            false => Excluded(request.after),
        };
        let names = cluster.listed(access, Rpc::ListVolumes, listing, from, limit + 1);
        let names = names.iter().take_while(|name| name.starts_with(&request.prefix));
        let (volumes, more) = page_of(cluster, names.map(|name| cluster.state.names()[name]), limit);
        let found = cluster
            .state
            .discovered()
            .iter()
            .take(if more { 0 } else { PAGE_VISITS_MAX })
            .filter(|(_, found)| {
                let tenant = found.record.as_ref().map_or("", |volume| &volume.tenant);
                found.name().unwrap_or_default().starts_with(&request.prefix)
                    && access.permits(Rpc::ListVolumes, tenant, false)
            });
        let not_served = found
            .take(PAGE_MAX)
            .map(|(id, found)| recovery::to_found(cluster.state, *id, found));
        Ok(ListVolumesResponse {
            volumes,
            more,
            not_served: not_served.collect(),
        })
    });
    read.await
}

async fn list_trash(call: Call, request: ListTrashRequest) -> Result<ListTrashResponse, Status> {
    let read = call.read(move |cluster, access| {
        cluster.state.check_not_recovering()?;
        let trash = &cluster.state.lookup().listings.trash;
        let from = Excluded(VolumeId(request.after));
        let ids = cluster.listed(access, Rpc::ListTrash, trash, from, PAGE_MAX + 1);
        let (volumes, more) = page_of(cluster, ids.into_iter(), PAGE_MAX);
        Ok(ListTrashResponse { volumes, more })
    });
    read.await
}

/// Builds one page of volumes from `ids`, limited to `limit` items and about `PAGE_BYTES_MAX` bytes. Also returns
/// whether more follow.
fn page_of(cluster: &ClusterView<'_>, ids: impl Iterator<Item = VolumeId>, limit: usize) -> (Vec<Volume>, bool) {
    let mut volumes = Vec::new();
    let mut bytes = 0;
    for id in ids {
        if volumes.len() >= limit || bytes >= PAGE_BYTES_MAX {
            return (volumes, true);
        }
        let volume = with_usage(cluster, id);
        bytes += volume.encoded_len();
        volumes.push(volume);
    }
    (volumes, false)
}

async fn update_volume(mut call: Call, request: UpdateVolumeRequest) -> Result<Volume, Status> {
    super::backups::check_stores(&call, &request.set_schedules).await?;
    let step = |step: ImportStep| {
        let import = history::Import {
            client: parse(&step.client_id, "the client id")?,
            undo: step.undo_layer.map(Layer),
        };
        let finish = step.finish;
        let size_bytes = step.size_bytes;
        Ok(history::ImportStep {
            import,
            finish,
            size_bytes,
        })
    };
    let count = |number: Option<u32>, what| number.map(|it| to_u8(it, what)).transpose().map_err(refusal_status);
    let update = command::UpdateVolume {
        import: request.import.map(step).transpose().map_err(refusal_status)?,
        volume: call.target_volume(request.volume)?,
        name: request.name,
        serial: serial(request.serial).map_err(refusal_status)?,
        force: request.force,
        unresponsive: Vec::new(),
        settings: command::SettingsPatch {
            replicas: count(request.replicas, "number of replicas")?,
            write_quorum: count(request.write_quorum, "write quorum")?,
            compression: compression(request.compression).map_err(refusal_status)?,
            shared: request.shared,
            tcp_takeover: request.tcp_takeover,
            tcp_without_id: request.tcp_without_id,
            on_full: on_full(request.on_full).map_err(refusal_status)?,
            profile: request.profile,
            description: request.description,
            labels: edits(request.set_labels.into_iter(), request.remove_labels),
            schedules: schedule_edits(&request.set_schedules, request.remove_schedules, from_schedule)?,
        },
    };
    let may_change_rules = !update.settings.labels.is_empty() || !update.settings.schedules.is_empty();
    if may_change_rules && !request.confirm_deletion {
        super::lowering::check(&call, update.clone(), Losses::of_update).await?;
    }
    let make = move |cluster: &ClusterView<'_>, _: &Access| {
        if (update.name.is_some() || update.serial.is_some()) && !update.force {
            cluster.check_unplugged(&update.volume, false)?;
        }
        Ok(update.into())
    };
    call.propose(make, volume_with_profile).await
}

async fn trash_volume(mut call: Call, request: TrashVolumeRequest) -> Result<Volume, Status> {
    let volume = call.target_volume(request.volume)?;
    let force = request.force;
    let when_unused = request.when_unused;
    let make = move |cluster: &ClusterView<'_>, _: &Access| {
        if !force {
            check_not_open(cluster, &volume, when_unused)?;
        }

        Ok(command::TrashVolume {
            volume,
            force,
            when_unused,
            dead: None,
        }
        .into())
    };
    call.propose(make, |outcome, _| volume_of(outcome)).await
}

async fn delete_volume(mut call: Call, request: DeleteVolumeRequest) -> Result<Volume, Status> {
    let volume = call.target_volume(request.volume)?;
    let force = request.force;
    let make = move |cluster: &ClusterView<'_>, _: &Access| {
        if !force {
            check_not_open(cluster, &volume, false)?;
        }
        Ok(command::DeleteVolume { volume, force }.into())
    };
    call.propose(make, |outcome, _| volume_of(outcome)).await
}

async fn restore_volume(mut call: Call, request: RestoreVolumeRequest) -> Result<Volume, Status> {
    let volume = call.target_volume(request.volume)?;
    let name = request.name;
    change_volume(&call, command::RestoreVolume { volume, name }).await
}

async fn purge_volume(mut call: Call, request: PurgeVolumeRequest) -> Result<Volume, Status> {
    let volume = call.target_volume(request.volume)?;
    let response = call.propose(
        |cluster, _| {
            cluster.check_may_delete(cluster.state.find(&volume)?.0)?;
            let stay = cluster.state.find(&volume)?.1.trash;
            let cause = "the volume was purged from the trash".to_string();
            Ok(command::PurgeVolume {
                volume,
                trash_record: stay,
                cause,
            }
            .into())
        },
        |outcome, _| volume_of(outcome),
    );
    response.await
}

async fn change_schedules(call: Call, request: ChangeSchedulesRequest) -> Result<Schedules, Status> {
    super::backups::check_stores(&call, &request.set).await?;
    let schedules = schedule_edits(&request.set, request.remove, from_cluster_schedule)?;
    let change: Command = match request.cancel_expiry {
        None => {
            let change = command::ChangeSchedules { schedules };
            if !request.confirm_deletion {
                super::lowering::check(&call, change.clone(), Losses::of_schedules).await?;
            }
            change.into()
        }
        Some(volume) if schedules.is_empty() => command::CancelExpiry { volume }.into(),
        Some(_) => {
            let message = "`cancel_expiry` can't be combined with changes of schedules: send two requests";
            return Err(refusal_status(invalid(message)));
        }
    };
    call.propose(|_, _| Ok(change), |_, cluster| to_schedules(cluster.state, |_| true))
        .await
}

async fn list_schedules(call: Call, _: ListSchedulesRequest) -> Result<Schedules, Status> {
    let read = call.read(|cluster, access| {
        let is_visible = |tenant: &str| access.permits(Rpc::ListSchedules, tenant, false);
        Ok(to_schedules(cluster.state, is_visible))
    });
    read.await
}

fn schedule_edits<T>(
    set: &[Schedule],
    remove: Vec<String>,
    convert: fn(&Schedule) -> Result<T, Refusal>,
) -> Result<Edits<T>, Status> {
    let set = set.iter().map(|it| Ok((it.name.clone(), convert(it)?)));
    let set = set.collect::<Result<Vec<_>, Refusal>>().map_err(refusal_status)?;
    Ok(edits(set.into_iter(), remove))
}

pub(super) fn edits<T>(set: impl Iterator<Item = (String, T)>, remove: Vec<String>) -> Edits<T> {
    let removed = remove.into_iter().map(|key| (key, None));
    removed.chain(set.map(|(key, value)| (key, Some(value)))).collect()
}
