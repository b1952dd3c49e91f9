//! The operator's side of groups that wait for a device (rule FD8 in `proto/RULES.md`): the description of each wait,
//! and the command that accepts a loss. `heal/replica_waits.rs` tracks the waits.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_api::admin::{AdoptVolumeRequest, ReplicaWait, ReplicaWaitCause, ReplicaWaitId, VolumeRange};
use cairn_proto::ids::{DeviceId, DeviceUuid, GroupId, VolumeId};
use cairn_proto::limits::{GROUPS_PER_VOLUME_MAX, MEMBERS_MAX};
use cairn_proto::replication::{GroupWait, WaitCause};
use cairn_proto::time::Time;

use crate::convert::{generation, group_index, invalid};
use crate::leader::ClusterView;
use crate::leader::heal::replica_waits::ReportedWait;
use crate::leader::heal::{HealSettings, Observations};
use crate::state::command::{AbandonReplicas, AcceptLoss, VolumeRef};
use crate::state::model::DeviceState;
use crate::state::replicas::waits::{AffectedRanges, WaitEnding, byte_ranges, changed_waits, groups_of};
use crate::state::{Refusal, State};

/// Returns the waits of the groups of volume `id`, those that need an operator first.
pub fn of_volume(cluster: &ClusterView<'_>, id: VolumeId) -> Vec<ReplicaWait> {
    let waits = cluster.leader.observations().open_waits(groups_of(id), cluster.state);
    let mut waits = Vec::from_iter(waits.map(|(id, reported)| describe(cluster, id, reported)));
    waits.sort_by_key(|wait| !wait.needs_operator);
    waits
}

/// Returns what the blocked guest of volume `id` waits for, if a group of the volume waits for a device.
pub(super) fn awaited_by_guest(cluster: &ClusterView<'_>, id: VolumeId) -> Option<String> {
    let waits = cluster.leader.observations().open_waits(groups_of(id), cluster.state);
    // The wait for a newer replica blocks no I/O.
    let blocking = waits.filter(|(_, it)| it.wait.cause != WaitCause::NewerReplica);
    let (_, reported) = blocking.min_by_key(|(_, it)| !it.wait.cause.needs_operator())?;
    let awaited = device_list(cluster.state, &reported.wait.awaited);
    Some(match reported.wait.is_loss_of_only_member() {
        true => format!("an operator, because {awaited} has lost acknowledged writes"),
        false => format!("{awaited}, which may have the only good copy of the data"),
    })
}

/// Returns what a reader of volume `id` waits for if it has found only damaged copies of a block, in the volume or in
/// one of its origins (rule FD13). Such a reader reports no device, so the leader infers them from the damage.
pub(super) fn awaited_by_reader(cluster: &ClusterView<'_>, id: VolumeId) -> Option<String> {
    let (state, observations) = (cluster.state, cluster.leader.observations());
    let origin_of = |id: &VolumeId| Some(state.volumes().get(id)?.history.origin?.volume);
    let damaged = std::iter::successors(Some(id), origin_of).filter(|id| observations.has_damage(*id));
    let groups = damaged.flat_map(|id| state.groups_of(id));
    let listed = groups.flat_map(|(_, group)| group.listed_devices().copied());
    let down = BTreeSet::from_iter(listed.filter(|device| !observations.is_served(device, cluster.now)));
    let names = Vec::from_iter(down.iter().take(MEMBERS_MAX).map(|it| state.describe_device(it)));
    (!names.is_empty()).then(|| format!("{}, which may have the only good copy of the data", names.join(" or ")))
}

fn is_active(state: &State, device: &DeviceId) -> bool {
    state
        .devices()
        .get(device)
        .is_some_and(|it| it.state == DeviceState::Active)
}

fn device_list(state: &State, devices: &[DeviceId]) -> String {
    Vec::from_iter(devices.iter().map(|device| state.describe_device(device))).join(" and ")
}

/// The parts of the messages about a wait.
pub(super) struct WaitText {
    /// What the group does. Its subject is left out.
    pub(super) finding: String,
    pub(super) remedy: String,
    /// The effect of ending the wait without the awaited devices.
    at_stake: String,
}

/// Puts `wait` of group `id` into words.
pub(super) fn text_of(state: &State, view: &Observations, now: Time, id: GroupId, wait: &GroupWait) -> WaitText {
    let awaited = device_list(state, &wait.awaited);
    let ranges = AffectedRanges::new(wait.writes.iter().map(|write| write.range), wait.blocks);
    let (finding, at_stake) = match wait.cause {
        WaitCause::DamagedBlocks => (
            format!("waits for {awaited}, which may have the only good copy of {ranges}"),
            format!("reads of {ranges} fail until {awaited} returns or the blocks are overwritten"),
        ),
        WaitCause::UndecidedWrites => (
            format!("waits for {awaited}, which may have the only good copy of recent writes to {ranges}"),
            format!("recent writes to {ranges} are undone, although they may be acknowledged and intact on {awaited}"),
        ),
        WaitCause::LostCommits if wait.is_loss_of_only_member() => (
            format!("waits for an operator: its only in-sync replica, on {awaited}, has lost acknowledged writes"),
            format!("{ranges} may return to older data"),
        ),
        WaitCause::LostCommits => (
            format!(
                "waits for {awaited}, which may have the only copy of acknowledged writes that {} has lost",
                device_list(state, &wait.lost_commits)
            ),
            format!("{ranges} may return to older data, and the newer data on {awaited} is erased if it returns"),
        ),
        WaitCause::NewerReplica => (
            format!("serves older data: only {awaited} has acknowledged writes that the other replicas have lost"),
            format!("the newer data on {awaited} is erased, in {ranges}"),
        ),
    };
    let accept = state.accept_loss_command(id.volume);
    let is_up = |device| view.is_served(device, now) && is_active(state, device);
    let is_in_sync = |device| state.groups()[&id].in_sync.contains(device);
    let has_own_export = state.runs_own_exports(&state.volumes()[&id.volume].tenant);
    let remedy = match wait.cause {
        WaitCause::UndecidedWrites if has_own_export && wait.awaited.iter().any(is_up) => format!(
            "The device is up, but the tenant's export can't reach it. This wait has no timeout: repair that network \
             path, or run {accept}"
        ),
        WaitCause::DamagedBlocks if wait.awaited.iter().any(|it| view.has_failing_path(state, id, it, now)) => format!(
            "The device is up, but the volume's export can't reach it. This wait has no timeout: repair that network \
             path, or run {accept}"
        ),
        WaitCause::DamagedBlocks if wait.awaited.iter().all(|it| view.is_up_but_full(state, it, now)) => format!(
            "The device is up, but too full to rejoin its group: free up space on it. Otherwise the wait ends after \
             {} s (`rebuild-after`)",
            HealSettings::of(state).timeout().as_secs()
        ),
        WaitCause::DamagedBlocks | WaitCause::UndecidedWrites => format!(
            "Bring the device back online. Otherwise the wait ends when the device is removed, or after {} s \
             (`rebuild-after`)",
            HealSettings::of(state).timeout().as_secs()
        ),
        WaitCause::LostCommits if wait.is_loss_of_only_member() => {
            format!("To continue with older data, run {accept}. Then check the guest's data, or restore a backup")
        }
        WaitCause::LostCommits if wait.awaited.iter().all(|it| view.is_awaited_joiner(state, id, it)) => format!(
            "That device was still receiving its copy, which may be incomplete, so it can't take over even if it is \
             online. Copy its disk if you need it. To continue with older data, which then replaces that copy, run \
             {accept}"
        ),
        WaitCause::LostCommits if !wait.awaited.iter().any(is_in_sync) => format!(
            "That replica was already out of sync, so it can't be put back into service. Copy its disk if you need \
             it. To continue with older data, run {accept}"
        ),
        WaitCause::LostCommits => format!("Bring the device back online. If it is permanently lost, run {accept}"),
        WaitCause::NewerReplica => {
            format!("Check the guest's data, and copy that disk if you need it. Then run {accept}")
        }
    };
    WaitText {
        finding,
        remedy,
        at_stake,
    }
}

fn describe(cluster: &ClusterView<'_>, id: GroupId, reported: &ReportedWait) -> ReplicaWait {
    let (state, wait, group) = (cluster.state, &reported.wait, id.index);
    let volume = state.volumes()[&id.volume].display_name();
    let text = text_of(state, cluster.leader.observations(), cluster.now, id, wait);
    let block_ranges = || wait.writes.iter().map(|write| write.range);
    let ranges = AffectedRanges::new(block_ranges(), wait.blocks);
    let uuids = |devices: &[DeviceId]| devices.iter().map(|device| device.uuid.to_string()).collect();
    let to_range = |(offset_bytes, length_bytes)| VolumeRange {
        offset_bytes,
        length_bytes,
    };
    ReplicaWait {
        id: Some(ReplicaWaitId {
            group: group.0.into(),
            generation: reported.generation.get(),
            number: wait.number,
        }),
        cause: ReplicaWaitCause::from(wait.cause).into(),
        awaited_devices: uuids(&wait.awaited),
        lost_writes_devices: uuids(&wait.lost_commits),
        needs_operator: wait.cause.needs_operator(),
        ranges: byte_ranges(block_ranges()).into_iter().map(to_range).collect(),
        affected_bytes: ranges.bytes,
        waited_ms: u64::try_from(reported.waited(cluster.now).as_millis()).unwrap_or(u64::MAX),
        message: format!("group {group} of volume `{volume}` {}", text.finding),
        remedy: text.remedy,
        at_stake: format!("group {group}: {}", text.at_stake),
    }
}

/// Returns the command that ends the waits and discards the late writes which `request` names, and no others.
///
/// # Errors
/// The request is malformed or lacks `accept_loss`, or one of its waits is no longer reported.
pub fn accept_loss(cluster: &ClusterView<'_>, request: &AdoptVolumeRequest) -> Result<AcceptLoss, Refusal> {
    let state = cluster.state;
    let (volume, record) = state.find(&VolumeRef::Id(VolumeId(request.volume_id)))?;
    if !request.accept_loss || request.end_waits.len() > usize::from(GROUPS_PER_VOLUME_MAX) {
        return Err(invalid(
            "`end_waits` and `discard_late_writes` require `accept_loss`, and a group has only one wait",
        ));
    }
    let mut waits = Vec::new();
    for shown in &request.end_waits {
        let (index, generation) = (group_index(shown.group)?, generation(shown.generation)?);
        let id = GroupId { volume, index };
        // This is a retry after a lost response.
        if state.has_wait_ended(id, generation, shown.number) {
            continue;
        }
        let reported = cluster.leader.observations().open_wait(id, state);
        let reported = reported.filter(|it| (it.generation, it.wait.number) == (generation, shown.number));
        let reported = reported.ok_or_else(|| changed_waits(&record.name))?;
        let ending = match reported.is_live(id, state, cluster.now) {
            true => WaitEnding::Accepted,
            false => WaitEnding::Deferred,
        };
        waits.push(reported.end(id, ending));
    }
    Ok(AcceptLoss {
        volume,
        waits,
        late_writes: request.discard_late_writes.clone(),
    })
}

/// Returns the command that lets `volume` continue without the devices `lost` (rule FD19).
///
/// # Errors
/// One of them is up, and does not block a group under rule FD21. The replicated state learns only after some seconds
/// that a device has returned.
pub fn abandon_replicas(
    cluster: &ClusterView<'_>,
    volume: VolumeId,
    lost: Vec<DeviceUuid>,
) -> Result<AbandonReplicas, Refusal> {
    let (state, observations) = (cluster.state, cluster.leader.observations());
    let is_up = |device: &DeviceId| is_active(state, device) && observations.served_for(device, cluster.now).is_some();
    let survivors = observations
        .rejecting_survivors()
        .filter(|(id, ..)| id.volume == volume);
    let named = survivors
        .map(|(_, device, _)| device)
        .filter(|it| lost.contains(&it.uuid) && is_up(it));
    let rejecting = Vec::from_iter(BTreeSet::from_iter(named));
    let mut members = state.groups_of(volume).flat_map(|(_, group)| &group.in_sync);
    if let Some(device) = members.find(|it| lost.contains(&it.uuid) && is_up(it) && !rejecting.contains(it)) {
        let text = format!(
            "{} can't be declared lost, because it is up",
            state.describe_device(device)
        );
        return Err(Refusal::new(Code::HoldsReplicas, text));
    }
    Ok(AbandonReplicas {
        volume,
        lost,
        rejecting,
    })
}
