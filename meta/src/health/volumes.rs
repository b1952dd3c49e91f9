//! Health checks of volumes: missing or damaged replicas, blocked clones, failing schedules and unfinished imports.

use cairn_api::admin::{Health, Problem, RebuildOutlook, VolumeHealth};
use cairn_api::{Code, ProblemCode};
use cairn_proto::ids::{DeviceId, GroupId, VolumeId};

use crate::convert;
use crate::health::devices::is_full;
use crate::health::rebuild_outlook::Outlooks;
use crate::health::{NAMES_MAX, rebuild_estimate};
use crate::leader::guest_errors;
use crate::leader::heal::HealSettings;
use crate::leader::heal::condition::{GroupCondition, HealthEvaluator, RepairState, Totals, VolumeCondition};
use crate::leader::heal::survivors::Rejection;
use crate::leader::{ClusterView, late_writes, replica_waits, waits};
use crate::limits::{COMMAND_SILENCE_MS, UNHEALTHY_MAX};
use crate::state::access::{Access, Rpc};
use crate::state::model::DeviceState;

/// Returns the health of volume `id` and of all its groups, or `None` if the volume does not exist.
pub fn volume(cluster: &ClusterView<'_>, id: VolumeId) -> Option<VolumeHealth> {
    let mut condition = conditions(cluster).volume(id)?;
    rebuild_estimate::estimate(cluster.leader.observations(), cluster.now, &mut condition);
    let outlooks = Outlooks::of(cluster, std::slice::from_ref(&condition));
    let mut health = VolumeHealth {
        wait: waits::of_volume(cluster, id),
        replica_waits: replica_waits::of_volume(cluster, id),
        late_writes: late_writes::of_volume(cluster.state, id),
        errors: guest_errors::of_volume(cluster, id),
        device_full: convert::live_devices(cluster, id).iter().any(is_full),
        ..outlooks.annotate(&condition, convert::to_volume_health(&condition, cluster.state, true))
    };
    match health.state() {
        Health::Healthy | Health::Unknown if health.wait.is_some() || !health.errors.is_empty() => {
            health.set_state(Health::Degraded)
        }
        Health::Healthy if cluster.is_volume_unknown(id) => health.set_state(Health::Unknown),
        _ => {}
    }
    Some(health)
}

pub(crate) fn conditions<'a>(cluster: &'a ClusterView<'_>) -> HealthEvaluator<'a> {
    HealthEvaluator::new(
        cluster.state,
        cluster.leader.observations(),
        cluster.now,
        &HealSettings::of(cluster.state),
    )
}

/// Passes the volume-related health problems (unavailable, degraded, damaged and so on) to the callback `report`.
pub(super) fn check(
    cluster: &ClusterView<'_>,
    totals: &Totals,
    unhealthy: &[VolumeCondition],
    outlooks: &Outlooks,
    report: &mut impl FnMut(Problem),
) {
    let that = |filter: fn(&&VolumeCondition) -> bool| names(cluster, unhealthy.iter().filter(filter));
    if totals.below_quorum > 0 {
        let volumes = describe_volumes(cluster, unhealthy, |group| group.below_quorum, "unavailable");
        let cure = unavailable_remedy(cluster, unhealthy);
        report(
            Problem::new(ProblemCode::VolumesUnavailable, format!("{volumes}. {cure}"))
                .with_extent(totals.below_quorum),
        );
    }
    if totals.one_left > 0 {
        let volumes = describe_volumes(cluster, unhealthy, GroupCondition::has_one_left, "down to one replica");
        let cure = match are_missing_replicas_up(cluster, unhealthy) {
            // A holder ejects a dead device seconds before the leader misses it, so this does not say that it is up.
            true => "`cairn explain heal` shows what the repair of the other replicas waits for",
            false => "Bring the nodes and devices that are down back online",
        };
        let message = format!("{volumes}. One more failure may cause data loss. {cure}");
        report(Problem::new(ProblemCode::OneReplicaLeft, message).with_extent(totals.one_left));
    }
    if totals.degraded > totals.in_maintenance {
        let volumes = describe_volumes(cluster, unhealthy, GroupCondition::is_degraded, "degraded");
        let cure = degraded_remedy(cluster, totals, outlooks);
        report(
            Problem::new(ProblemCode::VolumesDegraded, format!("{volumes}. {cure}"))
                .with_extent(totals.degraded - totals.in_maintenance),
        );
    }
    if totals.no_spare > 0 {
        let no_spare = |condition: &&VolumeCondition| {
            let mut repairs = condition.repairs.iter();
            repairs.any(|repair| repair.state == RepairState::NoSpare)
        };
        report(
            Problem::new(
                ProblemCode::NoSpare,
                format!(
                    "lost replicas: {}, of {}. No other device can hold them: add a node, or bring the failed \
                     nodes back online. See `cairn explain heal` for details",
                    totals.no_spare,
                    that(no_spare)
                ),
            )
            .with_extent(totals.no_spare),
        );
    }
    if totals.damaged_volumes > 0 {
        report(
            Problem::new(
                ProblemCode::VolumesDamaged,
                format!(
                    "some blocks of {} are corrupt on a device and not repaired yet: {}",
                    that(|condition| condition.damaged),
                    damage_effect(cluster, unhealthy)
                ),
            )
            .with_extent(totals.damaged_volumes),
        );
    }
    // A repair worker that only moves or compares replicas is not a problem.
    let cared_for =
        |it: &&VolumeCondition| it.repair_worker && (it.damaged || it.groups.iter().any(|group| group.is_degraded()));
    if totals.repair_workers > 0 && unhealthy.iter().any(|condition| cared_for(&condition)) {
        report(Problem::new(
            ProblemCode::RepairWorkerAtWork,
            format!(
                "a storage node is repairing the replicas of {} in the background while no guest is attached; any \
                 client can still attach at any time",
                that(cared_for)
            ),
        ));
    }
}

/// Describes what will make the unavailable ones among the `unhealthy` volumes available.
fn unavailable_remedy(cluster: &ClusterView<'_>, unhealthy: &[VolumeCondition]) -> String {
    const BRING_BACK: &str = "Bring the nodes and devices that are down back online. If they are permanently lost, see \
                              `cairn volume adopt --help`";
    let (state, observations) = (cluster.state, cluster.leader.observations());
    let is_shown = |id: &GroupId| unhealthy.iter().any(|it| it.volume == id.volume);
    let Some((id, device, why)) = observations.rejecting_survivors().find(|(id, ..)| is_shown(id)) else {
        return format!("I/O is blocked until enough replicas are available. {BRING_BACK}");
    };
    let (name, survivor) = (
        state.volumes()[&id.volume].display_name(),
        state.describe_device(&device),
    );
    let cure = match why {
        Rejection::Full => format!("{survivor} is too full for that: free up space on it"),
        Rejection::Unreadable => format!(
            "{survivor} rejects that. If its disk is unreadable, give it up too: run {} with `--lost {:.8}`",
            state.accept_loss_command(id.volume),
            device.uuid.to_string()
        ),
    };
    let has_member_down = |volume: &VolumeCondition| {
        let is_unavailable = |index| volume.groups.iter().any(|it| it.index == index && it.below_quorum);
        let groups = state
            .groups_of(volume.volume)
            .filter(|(index, _)| is_unavailable(*index));
        let mut members = groups.flat_map(|(_, group)| &group.in_sync);
        members.any(|it| !observations.is_served(it, cluster.now))
    };
    let rest = match unhealthy.iter().any(has_member_down) {
        true => format!(". {BRING_BACK}"),
        false => String::new(),
    };
    format!("I/O of `{name}` is blocked until all survivors of its accepted loss have the same data, and {cure}{rest}")
}

/// Whether some of `volumes` have a group with one replica left, and all missing replicas of these groups are on
/// devices that appear to be up. Such a replica may be catching up, or have a damaged index.
fn are_missing_replicas_up(cluster: &ClusterView<'_>, volumes: &[VolumeCondition]) -> bool {
    let repairs = volumes.iter().flat_map(|volume| {
        let has_one_left = |index| volume.groups.iter().any(|it| it.index == index && it.has_one_left());
        volume.repairs.iter().filter(move |repair| has_one_left(repair.index))
    });
    let mut repairs = repairs.peekable();
    let is_up = |device: &DeviceId| {
        let is_active = cluster.state.devices().get(device).map(|it| it.state) == Some(DeviceState::Active);
        is_active && cluster.leader.observations().is_served(device, cluster.now)
    };
    repairs.peek().is_some() && repairs.all(|repair| is_up(&repair.device))
}

/// Describes the worst effect that the damage in the `unhealthy` volumes has on their reads.
fn damage_effect(cluster: &ClusterView<'_>, unhealthy: &[VolumeCondition]) -> &'static str {
    let (state, observations) = (cluster.state, cluster.leader.observations());
    let damaged = || unhealthy.iter().filter(|it| it.damaged);
    // Nodes name only the volume, so their damage may be in different blocks.
    let lacks_intact_replica = |volume: VolumeId| {
        let is_intact = |device: &DeviceId| {
            let node = state.devices().get(device).map(|it| it.node);
            observations.is_served(device, cluster.now)
                && node.is_some_and(|node| !observations.has_damage_on(volume, node))
        };
        state
            .groups_of(volume)
            .any(|(_, group)| !group.in_sync.iter().any(is_intact))
    };
    if damaged().any(|it| it.groups.iter().any(|group| group.awaits_device)) {
        "reads of them may wait for a device that has the only good copy. `cairn explain heal` names it"
    } else if damaged().any(|it| it.fewest_replicas() < 2) {
        "reads of them may fail or wait, because no other replica is available"
    } else if damaged().any(|it| lacks_intact_replica(it.volume)) {
        "reads of them may fail or wait, because all available replicas have damage"
    } else {
        "reads use the other replicas, and fail only if all are damaged"
    }
}

/// Describes what will restore the missing replicas of degraded volumes.
fn degraded_remedy(cluster: &ClusterView<'_>, totals: &Totals, outlooks: &Outlooks) -> String {
    let can_rebuild = outlooks.contains(RebuildOutlook::Possible);
    let lacks_spare = totals.no_spare > 0 || outlooks.contains(RebuildOutlook::NoSpare);
    let after = HealSettings::of(cluster.state).timeout().as_secs();
    let add_node = "bring the nodes and devices that are down back online, or add a node";
    match (can_rebuild || totals.filling > 0, lacks_spare) {
        (true, true) => format!("No other device can hold some of the missing replicas: {add_node}"),
        (false, true) => format!("No other device can hold the missing replicas: {add_node}"),
        (true, false) if totals.filling > 0 => "Cairn is rebuilding the missing replicas".to_string(),
        (true, false) => {
            format!("Cairn rebuilds a replica on another device once its device has been down for {after} s")
        }
        (false, false) => "`cairn explain heal` shows what their repair is waiting for".to_string(),
    }
}

/// Formats the names of up to `NAMES_MAX` of `volumes` for a message, followed by a count of the rest.
fn names<'a>(cluster: &ClusterView<'_>, volumes: impl Iterator<Item = &'a VolumeCondition>) -> String {
    let names: Vec<String> = volumes
        .filter_map(|condition| cluster.state.volumes().get(&condition.volume))
        .map(|volume| format!("`{}`", volume.display_name()))
        .collect();
    match names.len() {
        0 => "volumes of other tenants".to_string(),
        count @ 1..=NAMES_MAX => names[..count].join(", "),
        count => format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX),
    }
}

/// Describes the volumes that have a group matching `is_hit`. Example: "2 volumes are degraded: `a` (2 of 3 replicas),
/// `b` (1 of 3 replicas)".
fn describe_volumes(
    cluster: &ClusterView<'_>,
    unhealthy: &[VolumeCondition],
    is_hit: fn(&GroupCondition) -> bool,
    state: &str,
) -> String {
    let hit = unhealthy.iter().filter_map(|volume| {
        let worst = volume
            .groups
            .iter()
            .filter(|group| is_hit(group))
            .min_by_key(|group| group.reachable)?;
        Some((cluster.state.volumes().get(&volume.volume)?, worst))
    });
    let named = hit.clone().take(NAMES_MAX).map(|(volume, worst)| {
        format!(
            "`{}` ({} of {} replicas)",
            volume.display_name(),
            worst.reachable,
            worst.desired
        )
    });
    let named = Vec::from_iter(named).join(", ");
    match hit.count() {
        0 => format!("volumes of other tenants are {state}"),
        1 => format!("1 volume is {state}: {named}"),
        count @ ..=NAMES_MAX => format!("{count} volumes are {state}: {named}"),
        count => format!("{count} volumes are {state}: {named} and {} more", count - NAMES_MAX),
    }
}

/// Returns a problem if the other problems do not cover all unhealthy volumes: the count is still in progress
/// (`is_partial`), or only the worst volumes were kept (`is_cut`).
pub(super) fn incomplete_count(totals: &Totals, is_partial: bool, is_cut: bool) -> Option<Problem> {
    let message = match is_partial {
        true => {
            "the leader is still counting unhealthy volumes, so the reported numbers are too low: check again shortly"
                .to_string()
        }
        false => format!(
            "{} volumes are unhealthy, of which {} are unavailable. The other health problems count only the worst \
             affected volumes",
            totals.unhealthy_volumes, totals.unavailable_volumes
        ),
    };
    let code = if is_partial {
        ProblemCode::HealthUnknown
    } else {
        ProblemCode::VolumesDegraded
    };
    (is_partial || (is_cut && totals.degraded > totals.in_maintenance)).then(|| Problem::new(code, message))
}

/// Returns a problem if clones are blocked because their origin volume is unreadable. That can happen even if a clone
/// has all its own replicas.
pub(super) fn blocked_clones(
    cluster: &ClusterView<'_>,
    access: &Access,
    unhealthy: &[VolumeCondition],
) -> Option<Problem> {
    let unreadable = unhealthy.iter().filter(|condition| {
        condition
            .groups
            .iter()
            .any(|group| group.reachable == 0 && !group.is_unconfirmed)
    });
    let mut clones = cluster.state.clones_of(unreadable.map(|condition| condition.volume));
    clones.retain(|id| cluster.may_access(access, Rpc::GetVolume, *id));
    let count = clones.len();
    let name = &cluster.state.volumes()[clones.first()?].name;
    let message = format!(
        "clones blocked because their origin snapshot is unreachable: {count}, such as `{name}`. Bring the nodes \
             that are down back online"
    );
    Some(Problem::new(ProblemCode::OriginUnreachable, message).with_extent(count as u64))
}

/// Returns a problem for each volume with lost or discarded writes that a device has brought back (rules FD9 and
/// FD11). Covers only volumes that the caller may see.
pub(super) fn with_late_writes(cluster: &ClusterView<'_>, access: &Access) -> Vec<(VolumeId, Problem)> {
    let volumes = late_writes::volumes(cluster.state).into_iter();
    let problems = volumes
        .filter(|id| cluster.may_access(access, Rpc::GetVolume, *id))
        .map(|id| {
            let (name, all) = (
                &cluster.state.volumes()[&id].name,
                late_writes::of_volume(cluster.state, id),
            );
            let more = match all.len() {
                1 => String::new(),
                _ => format!(" (`cairn volume show {name}` lists more)"),
            };
            let message = format!("{}{more}. {}", all[0].message, all[0].remedy);
            let code = match cluster.state.kept_replicas_of(id).next().is_some() {
                true => ProblemCode::WritesMissing,
                false => ProblemCode::NewerReplica,
            };
            let problem = Problem::new(code, message).about(name);
            (id, problem.with_extent(all.len() as u64))
        });
    problems.take(UNHEALTHY_MAX).collect()
}

/// Returns a problem if the snapshots of schedules are failing for volumes that the caller may see.
pub(super) fn failing_schedules(cluster: &ClusterView<'_>, access: &Access) -> Option<Problem> {
    let mut failing = cluster
        .leader
        .retention()
        .failing()
        .filter(|(_, why)| why.code != Code::QuotaExceeded)
        .filter(|(id, _)| cluster.may_access(access, Rpc::GetVolume, *id));
    let (id, why) = failing.next()?;
    let others = failing.count() as u64;
    let more = match others {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let volume = &cluster.state.volumes()[&id];
    let has_snapshots = cluster.state.snapshot_schedules(volume).next().is_some();
    let what = match (has_snapshots, cluster.state.backup_schedules(id).is_empty()) {
        (_, true) => "snapshots",
        (false, false) => "backups",
        (true, false) => "snapshots and backups",
    };
    let message = format!(
        "scheduled {what} are failing for volume `{}`{more}: {}",
        volume.name, why.message
    );
    Some(Problem::new(ProblemCode::ScheduleFailing, message).with_extent(1 + others))
}

/// Returns a problem for each volume that an interrupted import, a CLI command or a metadata recovery has left
/// unfinished. Covers only volumes that the caller may see.
pub(crate) fn unfinished(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let settled_ms = cluster.clocks().expiry_ms().saturating_sub(COMMAND_SILENCE_MS);
    let left = cluster.state.watchlist().unfinished.iter().filter_map(|id| {
        let volume = &cluster.state.volumes()[id];
        let name = &volume.name;
        if volume.history.import.is_none() && !volume.is_partial() {
            let message = format!(
                "the metadata recovery has kept the data of volume `{name}`, but lost {}: set that again, then run \
                 `cairn volume adopt id:{} --acknowledge {}`",
                volume.losses.description()?,
                id.0,
                volume.losses.argument()
            );
            let problem = Problem::new(ProblemCode::VolumeUnfinished, message).about(name);
            return cluster.may_access(access, Rpc::GetVolume, *id).then_some(problem);
        }
        let is_marked = volume.history.import.is_some() || volume.created_ms <= settled_ms;
        if !is_marked || cluster.state.is_restore_target(*id) || !cluster.may_access(access, Rpc::GetVolume, *id) {
            return None;
        }
        if volume.is_held_for_guest()
            && cluster
                .leader
                .observations()
                .displaceable(*id, cluster.state, cluster.now)
                .is_none()
        {
            return None;
        }
        let message = match volume.history.import {
            Some(_) => format!("an import into volume `{name}` was interrupted and is being rolled back"),
            None if name.ends_with(cairn_api::names::RESTORING) => format!(
                "volume `{name}` is incomplete because its restore was interrupted: run `cairn volume delete {name} \
                 --now`, and repeat the restore"
            ),
            None => format!(
                "volume `{name}` is incomplete because the command that was creating it was interrupted: run that \
                 command again, or run `cairn volume delete {name} --now`"
            ),
        };
        Some(Problem::new(ProblemCode::VolumeUnfinished, message).about(name))
    });
    left.take(UNHEALTHY_MAX).collect()
}
