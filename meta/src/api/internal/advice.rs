//! Builds the leader's responses to the status reports of volume holders (the clients attached for writing), and adds a
//! human-readable cause to each replica ejection that a holder proposes.

use cairn_api::internal::AttachmentAdvice;
use cairn_proto::ids::{DeviceId, Epoch, GroupId, GroupIndex, VolumeId};

use crate::heal::AttachmentReport;
use crate::server::driver::Context;
use crate::state::access::{Access, Rpc};
use crate::state::command;

/// Builds the response to the status `report` of a volume's holder. It has the volume's current generation and metadata
/// revision, the groups whose configuration the holder should fetch again, and whether a holder that is only repairing
/// the volume must release it.
pub(crate) fn advise(
    world: &Context<'_>,
    access: &Access,
    volume: VolumeId,
    report: &AttachmentReport,
) -> AttachmentAdvice {
    if world.state.awaits_holder(volume, report.generation) {
        return AttachmentAdvice {
            volume_id: volume.0,
            generation: report.generation.get(),
            recovering: true,
            ..AttachmentAdvice::default()
        };
    }
    let known = world
        .state
        .volumes()
        .get(&volume)
        .filter(|_| world.may_access(access, Rpc::ReportAttachments, volume));
    let is_last = known.is_some_and(|known| known.generation == report.generation);
    let is_wanted = |node| world.leader.heal.is_repaired_by(volume, node);
    // The holder must learn a node's new key before it has to reconnect, because meta may be down by then.
    let is_rotating = |device: &DeviceId| world.state.is_rotating(device);
    let newer = |index: &GroupIndex, epoch: Epoch| {
        let group = world.state.groups().get(&GroupId { volume, index: *index });
        known.is_some() && group.is_some_and(|group| group.epoch > epoch || group.listed_devices().any(is_rotating))
    };
    let look = report.groups.iter().filter(|(index, group)| newer(index, group.epoch));
    AttachmentAdvice {
        volume_id: volume.0,
        give_way: report.repair_worker.is_some_and(|node| !is_last || !is_wanted(node)),
        look: look.map(|(index, _)| index.0.into()).collect(),
        generation: known.map_or(0, |known| known.generation.get()),
        revision: known.map_or(0, |known| known.revision.0),
        recovering: false,
    }
}

/// Fills in the cause of each replica ejection in `configure` for which the client gave none, as far as the leader
/// knows it.
pub(crate) fn fill_causes(world: &Context<'_>, configure: &mut command::ConfigureGroups) {
    let Ok((volume, record)) = world.state.find(&configure.volume) else {
        return;
    };
    for change in configure.changes.iter_mut().filter(|change| change.cause.is_empty()) {
        let id = GroupId {
            volume,
            index: change.index,
        };
        let Some(group) = world.state.groups().get(&id) else {
            continue;
        };
        let ejected = group.in_sync.iter().find(|device| !change.in_sync.contains(device));
        // The source device of a move stays in sync while too few others can write. It is ejected later, on its own
        // (rule 35).
        let costs_no_replica = change.in_sync.len() >= group.in_sync.len().min(record.replicas.into());
        change.cause = match ejected {
            None => continue,
            Some(device) if costs_no_replica && group.moving.as_ref().is_some_and(|it| it.from == *device) => {
                "its replica has moved".to_string()
            }
            Some(device) if world.state.is_device_revoked(&world.state.devices()[device]) => {
                "its credential was revoked".to_string()
            }
            Some(device) if world.leader.report(device).is_some_and(|report| report.failed) => {
                "it can't acknowledge writes".to_string()
            }
            Some(device) if !world.leader.is_served(device, world.now) => "it is down".to_string(),
            Some(_) => "its client finds it cut off, slow or behind".to_string(),
        };
    }
}
