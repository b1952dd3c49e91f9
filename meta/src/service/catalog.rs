//! The calls that list volumes, and those about names, labels, schedules, the trash and usage.

use std::ops::Bound::{Excluded, Unbounded};

use cairn_api::Code;
use cairn_api::v1::*;
use cairn_proto::ids::{DeviceId, GroupId, Layer, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use prost::Message as _;
use tonic::Status;

use super::call::{Call, refuse};
use super::control::{change_volume, volume_of};
use super::convert::{client_id, group_index, invalid, page, to_volume};
use super::driver::World;
use super::recovery;
use crate::limits::{COMMAND_SILENCE_MS, PAGE_BYTES_MAX, PAGE_MAX, UNHEALTHY_MAX, USAGE_PAGE_MAX};
use crate::state::access::{Access, Rpc};
use crate::state::catalog::{
    Edits, {self},
};
use crate::state::{Refusal, State, command, history};
use crate::upkeep::{Moment, ViewBytes};

pub(super) async fn list_volumes(call: Call, request: ListVolumesRequest) -> Result<ListVolumesResponse, Status> {
    let read = call.read(move |world, access| {
        world.state.check_not_recovering()?;
        let ids = world
            .state
            .names()
            .range((Excluded(request.after), Unbounded))
            .map(|(_, id)| *id);
        let ids = ids.filter(|id| world.reaches(access, Rpc::ListVolumes, *id));
        let (volumes, more) = page_of(world, ids, page(request.limit));
        let found = world.state.found().iter().filter(|(_, found)| {
            let tenant = found.record.as_ref().map_or("", |volume| &volume.tenant);
            !more && access.reaches(Rpc::ListVolumes, tenant, false)
        });
        let not_served = found
            .take(PAGE_MAX)
            .map(|(id, found)| recovery::to_found(world.state, *id, found));
        Ok(ListVolumesResponse {
            volumes,
            more,
            not_served: not_served.collect(),
        })
    });
    read.await
}

pub(super) async fn list_trash(call: Call, request: ListTrashRequest) -> Result<ListTrashResponse, Status> {
    let read = call.read(move |world, access| {
        world.state.check_not_recovering()?;
        let all = world
            .state
            .volumes()
            .range((Excluded(VolumeId(request.after)), Unbounded));
        let trashed = all.filter(|(id, volume)| volume.trash.is_some() && world.reaches(access, Rpc::ListTrash, **id));
        let (volumes, more) = page_of(world, trashed.map(|(id, _)| *id), PAGE_MAX);
        Ok(ListTrashResponse { volumes, more })
    });
    read.await
}

/// The first volumes, and whether more follow.
fn page_of(world: &World<'_>, ids: impl Iterator<Item = VolumeId>, limit: usize) -> (Vec<Volume>, bool) {
    let (mut volumes, mut bytes) = (Vec::new(), 0);
    for id in ids {
        if volumes.len() >= limit || bytes >= PAGE_BYTES_MAX {
            return (volumes, true);
        }
        let volume = with_usage(world, id);
        bytes += volume.encoded_len();
        volumes.push(volume);
    }
    (volumes, false)
}

/// A volume that exists, with what the nodes have reported of it.
pub(super) fn with_usage(world: &World<'_>, id: VolumeId) -> Volume {
    Volume {
        used_bytes: world.soft.usage.of_volume(world.state, id),
        ..to_volume(id, &world.state.volumes()[&id])
    }
}

pub(super) async fn update(mut call: Call, request: UpdateVolumeRequest) -> Result<Volume, Status> {
    let labels = request.set_labels.into_iter().map(|label| (label.key, label.value));
    let step = |step: ImportStep| {
        let import = history::Import {
            client: client_id(&step.client_id)?,
            undo: step.undo_layer.map(Layer),
        };
        let (finish, size_bytes) = (step.finish, step.size_bytes);
        Ok(history::ImportStep {
            import,
            finish,
            size_bytes,
        })
    };
    let update = command::UpdateVolume {
        import: request.import.map(step).transpose().map_err(refuse)?,
        volume: call.about(request.volume)?,
        name: request.name,
        force: request.force,
        public: request.public,
        description: request.description,
        labels: edits(labels, request.remove_labels),
        schedules: edits(
            request.set_schedules.into_iter().map(schedule),
            request.remove_schedules,
        ),
    };
    change_volume(&call, update).await
}

pub(super) async fn trash(call: Call, request: DeleteVolumeRequest) -> Result<Volume, Status> {
    remove(call, request, |volume, force| {
        command::TrashVolume { volume, force }.into()
    })
    .await
}

pub(super) async fn delete(call: Call, request: DeleteVolumeRequest) -> Result<DeleteVolumeResponse, Status> {
    let volume = remove(call, request, |volume, force| {
        command::DeleteVolume { volume, force }.into()
    })
    .await?;
    Ok(DeleteVolumeResponse { volume: Some(volume) })
}

/// Proposes either of the two, unless somebody reads a snapshot of the volume.
async fn remove(
    mut call: Call,
    request: DeleteVolumeRequest,
    make: fn(command::Selector, bool) -> command::Command,
) -> Result<Volume, Status> {
    let (selector, force) = (call.about(request.volume)?, request.force);
    let answer = call.propose(
        move |world, _| {
            let (id, volume) = world.state.find(&selector)?;
            let mut layers = volume.history.snapshots.keys().filter(|_| !force);
            if let Some(reader) = layers.find_map(|layer| world.soft.readers.reader_of((id, *layer), world.now)) {
                let words = format!(
                    "a snapshot of `{}` is open in {reader}: close it there, or say --force",
                    volume.name
                );
                return Err(Refusal::new(Code::SnapshotInUse, words));
            }
            Ok(make(selector, force))
        },
        |outcome, _| volume_of(outcome),
    );
    answer.await
}

pub(super) async fn restore(mut call: Call, request: RestoreVolumeRequest) -> Result<Volume, Status> {
    let (volume, name) = (call.about(request.volume)?, request.name);
    change_volume(&call, command::RestoreVolume { volume, name }).await
}

pub(super) async fn purge(mut call: Call, request: GetVolumeRequest) -> Result<Volume, Status> {
    let volume = call.about(request.volume)?;
    let answer = call.propose(
        |world, _| {
            check_not_behind(world, world.state.find(&volume)?.0)?;
            let (stay, cause) = (
                world.state.find(&volume)?.1.trash,
                "it was purged from the trash".to_string(),
            );
            Ok(command::PurgeVolume { volume, stay, cause }.into())
        },
        |outcome, _| volume_of(outcome),
    );
    answer.await
}

pub(super) async fn change_schedules(call: Call, request: ChangeSchedulesRequest) -> Result<LabelSchedules, Status> {
    let set = request.set.into_iter().map(|on| {
        let Label { key, value } = on.label.unwrap_or_default();
        let (name, schedule) = schedule(on.schedule.unwrap_or_default());
        (name, catalog::LabelSchedule { key, value, schedule })
    });
    let change = command::ChangeSchedules {
        schedules: edits(set, request.remove),
    };
    call.propose(|_, _| Ok(change.into()), |_, world| label_schedules(world.state))
        .await
}

pub(super) async fn list_schedules(call: Call) -> Result<LabelSchedules, Status> {
    call.read(|world, _| Ok(label_schedules(world.state))).await
}

fn label_schedules(state: &State) -> LabelSchedules {
    let schedules = state.label_schedules().iter().map(|(name, on)| LabelSchedule {
        label: Some(to_label((&on.key, &on.value))),
        schedule: Some(to_schedule((name, &on.schedule))),
    });
    LabelSchedules {
        schedules: schedules.collect(),
    }
}

/// Notes a page of a device's usage. The caller has checked that the device is the sender's.
pub(super) fn heard_usage(world: &mut World<'_>, device: DeviceId, request: &UsageRequest) -> Result<(), Refusal> {
    let views: usize = request.replicas.iter().map(|replica| replica.views.len()).sum();
    if views.max(request.replicas.len()) > USAGE_PAGE_MAX {
        return Err(invalid(format!(
            "a page has at most {USAGE_PAGE_MAX} replicas and views"
        )));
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
            .soft
            .usage
            .heard(world.state, &device, id, views.collect(), world.now);
    }
    world.soft.usage.heard_page(device, request.first, request.last);
    Ok(())
}

/// Runs the leader's upkeep, and returns what it wants proposed.
pub(super) fn upkeep(world: &mut World<'_>) -> Vec<command::Command> {
    // They leave the world for a moment, because the planner looks at the rest of it.
    let (mut upkeep, mut conductor) = (
        std::mem::take(&mut world.soft.upkeep),
        std::mem::take(&mut world.soft.conductor),
    );
    let moment = Moment {
        state: world.state,
        usage: &world.soft.usage,
        is_read: &|id, layer| world.soft.readers.reader_of((id, layer), world.now).is_some(),
        is_in_doubt: &|id| check_not_behind(world, id).is_err(),
        now: world.now,
        unix_ms: world.clocks().agreed_ms(),
    };
    let plan = upkeep.plan(&moment, &mut conductor);
    (world.soft.upkeep, world.soft.conductor) = (upkeep, conductor);
    metrics::counter!("cairn_meta_schedule_failures_total").increment(plan.failures.len() as u64);
    plan.failures.iter().for_each(|failure| tracing::warn!("{failure}"));
    plan.commands
}

/// Tells of scheduled snapshots that fail, as far as the caller may look at their volumes.
pub(super) fn problem(world: &World<'_>, access: &Access) -> Option<Problem> {
    let mut failing = world
        .soft
        .upkeep
        .failing()
        .filter(|(id, _)| world.reaches(access, Rpc::GetVolume, *id));
    let (id, why) = failing.next()?;
    let more = match failing.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let message = format!(
        "scheduled snapshots fail for volume `{}`{more}: {why}",
        world.state.volumes()[&id].name
    );
    Some(Problem {
        code: "schedule-failing".to_string(),
        message,
    })
}

/// Tells of volumes that a command has left unfinished, as far as the caller may look at them.
pub(super) fn unfinished(world: &World<'_>, access: &Access) -> Vec<Problem> {
    let settled_ms = world.clocks().passed_ms().saturating_sub(COMMAND_SILENCE_MS);
    let left = world.state.volumes().iter().filter_map(|(id, volume)| {
        let name = &volume.name;
        let is_partial = name.ends_with(".copying") || name.contains(".importing-");
        let is_marked = volume.history.import.is_some() || (is_partial && volume.created_ms <= settled_ms);
        if !is_marked || volume.trash.is_some() || !world.reaches(access, Rpc::GetVolume, *id) {
            return None;
        }
        if volume.is_held_for_guest() && world.soft.heal.displaceable(*id, world.state, world.now).is_none() {
            return None;
        }
        let message = match volume.history.import {
            Some(_) => format!("an import into volume `{name}` has ended before it was complete: it is being undone"),
            None => format!(
                "a command has left volume `{name}` unfinished: run it again, or run `cairn volume delete {name} --now`"
            ),
        };
        let code = "volume-unfinished".to_string();
        Some(Problem { code, message })
    });
    left.take(UNHEALTHY_MAX).collect()
}

/// An old copy of the metadata may lack a restore or a clone, so it must delete nothing.
fn check_not_behind(world: &World<'_>, id: VolumeId) -> Result<(), Refusal> {
    world.check_ids_are_new().and_then(|()| world.check_grant_is_new(id))
}

fn edits<T>(set: impl Iterator<Item = (String, T)>, remove: Vec<String>) -> Edits<T> {
    let removed = remove.into_iter().map(|key| (key, None));
    removed.chain(set.map(|(key, value)| (key, Some(value)))).collect()
}

fn schedule(Schedule { name, every_ms, keep }: Schedule) -> (String, catalog::Schedule) {
    (name, catalog::Schedule { every_ms, keep })
}

pub(super) fn to_schedule((name, schedule): (&String, &catalog::Schedule)) -> Schedule {
    Schedule {
        name: name.clone(),
        every_ms: schedule.every_ms,
        keep: schedule.keep,
    }
}

pub(super) fn to_label((key, value): (&String, &String)) -> Label {
    Label {
        key: key.clone(),
        value: value.clone(),
    }
}
