//! Builds the cluster status for `cairn status`: the counters, the list of health problems, and the matching metrics.

use std::collections::BTreeSet;

use cairn_api::admin::{ClientAttachments, ClusterStatus, Drain, DrainState, Health, Problem, VolumeHealth};
use cairn_api::{ProblemCode, admin};
use cairn_proto::ids::{DeviceId, NodeId, VolumeId};

use crate::api::space;
use crate::api::{convert, nodes, rebuild_estimate};
use crate::heal::HealSettings;
use crate::heal::condition::{GroupCondition, HealthEvaluator, RepairState, Survey, Totals, VolumeCondition, time_for};
use crate::limits::FULL_PERCENT;
use crate::limits::{EAGER_DEVICES_MAX, SPARE_SEARCHES_MAX, UNHEALTHY_MAX};
use crate::server::driver::{Context, unix_ms};
use crate::server::waits;
use crate::state::access::{Access, Rpc};
use crate::state::model::{self, Device, DeviceState};
use crate::state::space::percent;

/// Maximum number of attached clients listed in one status response.
const HOLDERS_MAX: usize = 100;
/// Maximum number of volume names shown for one problem or one client.
const NAMES_MAX: usize = 3;

/// Builds the cluster status. The counters cover the whole cluster, but only volumes that the caller may see are named.
pub(crate) fn status(world: &mut Context<'_>, access: &Access) -> ClusterStatus {
    let mut status = with_problems(world, access);
    if world.is_leader {
        status.drains = drains(world);
        (status.client_count, status.attachments) = holders(world, access);
    }
    status.set_state(match status.groups_unavailable {
        _ if world.is_anything_unknown() => Health::Unknown,
        1.. => Health::Unavailable,
        0 if status
            .problems
            .iter()
            .all(|it| it.severity() == admin::Severity::Notice) =>
        {
            Health::Healthy
        }
        0 => Health::Degraded,
    });
    super::problems::classify(world, access, &mut status);
    status
}

/// Returns the cluster status with its counters and all health problems, including those that an operator has muted.
pub(super) fn with_problems(world: &Context<'_>, access: &Access) -> ClusterStatus {
    let mut status = survey(world, access);
    let backups = world.leader.problems.backups.as_ref();
    status
        .problems
        .extend(backups.and_then(|it| it.problem(unix_ms() / 1000)));
    status.problems = super::problems::limit_per_code(status.problems);
    status
}

fn survey(world: &Context<'_>, access: &Access) -> ClusterStatus {
    let state = world.state;
    let in_maintenance = state
        .nodes()
        .iter()
        .filter(|(_, node)| node.maintenance_until_ms.is_some());
    let mut response = ClusterStatus {
        cluster_id: state.cluster().map(|cluster| cluster.to_string()),
        answered_by: world.status.id,
        leader_id: Some(world.status.leader).filter(|id| *id != 0),
        leader_address: state
            .members()
            .get(&world.status.leader)
            .map(|leader| leader.address.clone()),
        members: convert::members(world),
        term: world.status.term,
        commit_index: world.status.commit,
        applied_index: world.status.applied,
        feature_level: state.feature_level().0,
        volumes: state.names().len() as u64,
        nodes: state.nodes().len() as u64,
        settings: Some(convert::to_settings(state)),
        devices_up: world.is_leader.then_some(0),
        maintenance: in_maintenance
            .map(|(id, _)| nodes::maintenance_of(state, *id))
            .collect(),
        version: cairn_api::version().to_string(),
        versions: super::upgrades::versions(world),
        ..ClusterStatus::default()
    };
    for (id, device) in state
        .devices()
        .iter()
        .filter(|(_, device)| device.is_in_use() && !state.is_device_revoked(device))
    {
        let report = world.leader.report(id);
        response.devices += 1;
        response.devices_up = response.devices_up.map(|up| up + u64::from(world.is_device_live(id)));
        response.devices_unknown += u64::from(!world.is_leader || world.is_device_unknown(id));
        response.capacity_bytes += report.map_or(device.capacity_bytes, |report| report.capacity_bytes);
        response.used_bytes += report.map_or(device.used_bytes, |report| report.used_bytes);
    }
    if !world.is_leader {
        response.groups = state.groups().len() as u64;
        response.problems = problems(world, &Totals::default(), &[]);
        return response;
    }
    let Survey {
        totals,
        mut unhealthy,
        is_partial,
    } = conditions(world).survey_with(|view, it| rebuild_estimate::estimate(view, world.now, it));
    response.volumes_unhealthy = totals.unhealthy_volumes;
    response.repair_remaining_bytes = totals.lacking_bytes;
    response.move_remaining_bytes = totals.moving_bytes;
    response.repair_remaining_ms = time_for(totals.lacking_bytes, totals.bytes_per_second);
    let is_cut = totals.unhealthy_volumes > unhealthy.len() as u64;
    let clones = clone_problem(world, access, &unhealthy);
    unhealthy.retain(|condition| world.may_access(access, Rpc::GetVolume, condition.volume));
    response.problems = problems(world, &totals, &unhealthy);
    if is_partial || is_cut {
        let message = match is_partial {
            true => {
                "the leader still counts the volumes that are not healthy, so the numbers are too low: ask again soon"
                    .to_string()
            }
            false => format!(
                "{} volumes are not healthy, and {} of them unavailable. The other problems count only the worst",
                totals.unhealthy_volumes, totals.unavailable_volumes
            ),
        };
        let code = if is_partial {
            ProblemCode::HealthUnknown
        } else {
            ProblemCode::VolumesDegraded
        };
        response
            .problems
            .extend((is_partial || totals.degraded > totals.in_maintenance).then(|| Problem::new(code, message)));
    }
    response.waits = waits::all(world, access);
    response.problems.extend(waits::problems(world, &response.waits));
    response.waits.truncate(UNHEALTHY_MAX);
    response.problems.extend(clones);
    response.problems.extend(super::upgrades::problem(&response.versions));
    response.problems.extend(super::slow::problems(world));
    response.problems.extend(super::exports::problems(world, access));
    let (pools, of_pools) = space::survey(world);
    response.pools = pools;
    response
        .problems
        .extend(of_pools.into_iter().chain(space::misplaced(world, access)));
    response.problems.extend(crate::api::volumes::problem(world, access));
    response.problems.extend(crate::api::volumes::unfinished(world, access));
    response
        .problems
        .extend(super::backups::monitor::problems(world, access));
    response.problems.extend(super::tenants::problems(world, access));
    response.groups = totals.groups;
    response.groups_degraded = totals.degraded;
    response.groups_unavailable = totals.below_quorum;
    response.repairs = totals.repairs;
    let shown = unhealthy.iter().take(UNHEALTHY_MAX);
    response.unhealthy = shown
        .map(|condition| convert::to_volume_health(condition, state, false))
        .collect();
    response
}

/// Returns the number of clients that hold volumes visible to the caller, and the `HOLDERS_MAX` clients that hold the
/// most.
fn holders(world: &Context<'_>, access: &Access) -> (u64, Vec<ClientAttachments>) {
    let reaches = |tenant: &str| access.permits(Rpc::GetVolume, tenant, false);
    let counted = world.state.watchlist().clients.values().map(|held| {
        let counts = held.tenants.iter().filter(|(tenant, _)| reaches(tenant));
        (counts.map(|(_, count)| count).sum::<u64>(), &held.volumes)
    });
    let mut counted = Vec::from_iter(counted.filter(|(count, _)| *count > 0));
    counted.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
    let mut holders = Vec::from_iter(counted.iter().take(HOLDERS_MAX).filter_map(|(count, ids)| {
        let volumes = ids
            .iter()
            .map(|id| &world.state.volumes()[id])
            .filter(|it| reaches(&it.tenant));
        let volumes = Vec::from_iter(volumes.take(NAMES_MAX));
        Some(ClientAttachments {
            client: volumes.first()?.holder.as_ref()?.address.clone(),
            volume_count: *count,
            volumes: volumes.iter().map(|volume| volume.name.clone()).collect(),
        })
    }));
    holders.sort_by_key(|held| (std::cmp::Reverse(held.volume_count), held.client.clone()));
    (counted.len() as u64, holders)
}

/// Inspects the next batch of volumes in the leader's incremental count of unhealthy volumes. Returns whether there is
/// a backlog, that is, too many unhealthy volumes to inspect in one pass.
pub(crate) fn advance_survey(world: &mut Context<'_>) -> bool {
    let leader = &mut *world.leader;
    let now = world.now;
    leader
        .heal
        .advance_survey(world.state, now, &HealSettings::of(world.state), |view, it| {
            rebuild_estimate::estimate(view, now, it)
        })
}

/// Returns a problem if clones are blocked because their origin volume is unreadable. That can happen even if a clone
/// has all its own replicas.
fn clone_problem(world: &Context<'_>, access: &Access, unhealthy: &[VolumeCondition]) -> Option<Problem> {
    let unreadable = unhealthy
        .iter()
        .filter(|condition| condition.groups.iter().any(|group| group.reachable == 0));
    let mut clones = world.state.clones_of(unreadable.map(|condition| condition.volume));
    clones.retain(|id| world.may_access(access, Rpc::GetVolume, *id));
    let count = clones.len();
    let name = &world.state.volumes()[clones.first()?].name;
    let message =
        format!("clones that wait for their origin: {count}, such as `{name}`. Bring back the nodes that are down");
    Some(Problem::new(ProblemCode::OriginUnreachable, message).with_extent(count as u64))
}

/// Returns the progress of each node or device that is being drained.
fn drains(world: &Context<'_>) -> Vec<Drain> {
    if world.state.is_recovering() {
        // During a recovery no group is served, so every node would appear empty.
        return Vec::new();
    }
    let state = world.state;
    let mut conditions = conditions(world);
    let draining = state
        .nodes()
        .iter()
        .filter_map(|(id, node)| Some((*id, None, node.draining.as_ref()?)));
    let devices = state
        .devices()
        .iter()
        .filter_map(|(id, device)| Some((device.node, Some(*id), device.attributes.draining.as_ref()?)));
    let moves = Vec::from_iter(
        state
            .resolve(state.groups_in_transition())
            .filter_map(|(.., group)| group.moving.as_ref()),
    );
    let mut searches = 0..SPARE_SEARCHES_MAX;
    let drain = |(id, only, draining): (NodeId, Option<DeviceId>, &model::Drain)| {
        let mut drain = Drain {
            node_id: id.0,
            node: state.node(id).map(|node| node.name.clone()).unwrap_or_default(),
            device: only.map(|id| id.uuid.to_string()),
            since_unix_ms: draining.since_ms,
            replicas_at_start: draining.copies,
            ..Drain::default()
        };
        for (device, _) in state
            .devices_of(id)
            .filter(|(device, _)| only.is_none_or(|only| only == **device))
        {
            drain.replicas_left += state.groups_on(device).len() as u64;
            drain.replicas_moving += moves.iter().filter(|moving| moving.from == *device).count() as u64;
            let waiting = state.resolve(state.groups_on(device)).filter(|(.., group)| {
                group.has(device) && group.moving.as_ref().is_none_or(|moving| moving.from != *device)
            });
            for ((group, ..), _) in waiting.zip(&mut searches) {
                drain.replicas_without_place += u64::from(!conditions.has_spare(group, device));
            }
        }
        let is_here = |device: &&DeviceId| {
            only.is_none_or(|only| only == **device) && state.device(device).is_ok_and(|device| device.node == id)
        };
        let kept = state.kept_copies().chain(world.leader.heal.kept_for_lost_blocks(state));
        drain.replicas_left += kept.filter(is_here).count() as u64;
        drain.set_state(
            match (drain.replicas_left, drain.replicas_moving, drain.replicas_without_place) {
                (0, ..) => DrainState::Empty,
                (_, 0, 1..) => DrainState::NoPlace,
                _ => DrainState::Draining,
            },
        );
        drain
    };
    draining.chain(devices).map(drain).collect()
}

fn problems(world: &Context<'_>, totals: &Totals, unhealthy: &[VolumeCondition]) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut say = |problem| problems.push(problem);
    if world.status.leader == 0 {
        say(Problem::new(
            ProblemCode::NoLeader,
            "no metadata server leads: volumes in use go on, nothing can be changed; start the others until a majority \
             runs"
                .to_string(),
        ));
    } else if world.is_anything_unknown() {
        let why = match world.is_leader {
            true => "a new leader has not heard everybody yet",
            false => "the leader does not answer",
        };
        say(Problem::new(
            ProblemCode::HealthUnknown,
            format!("{why}: ask again in 5 s"),
        ));
    }
    if !world.is_leader {
        return problems;
    }
    crate::api::recovery::problems(world, &mut say);
    member_problems(world, &mut say);
    for (id, node) in world
        .state
        .nodes()
        .iter()
        // A node whose credential was revoked is not expected to return.
        .filter(|(_, node)| world.state.principals.contains_key(&node.principal))
        .filter(|(id, node)| node.maintenance_until_ms.is_none() && !world.leader.is_alive(**id, world.now))
    {
        let last_seen_ms = world.leader.last_seen_ms_ago(*id, world.now);
        let since = last_seen_ms.map_or("since this leader took over".to_string(), |ms| {
            format!("for {} s", ms / 1000)
        });
        say(Problem::new(
            ProblemCode::NodeDown,
            format!(
                "node `{}` is down (no heartbeat {since}). Check its host, and start it or remove it",
                node.name
            ),
        )
        .about(&node.name));
    }
    let in_use = world.state.devices().values().filter(|device| device.is_in_use());
    let equipped = BTreeSet::from_iter(in_use.map(|device| device.node));
    for (id, node) in world.state.nodes() {
        let is_expected = node.maintenance_until_ms.is_some() || node.draining.is_some();
        if !equipped.contains(id) && !is_expected && world.leader.is_alive(*id, world.now) {
            let name = &node.name;
            let cure = format!("put in a blank disk, or stop the node and run `cairn node remove {name}`");
            say(Problem::new(
                ProblemCode::NodeWithoutDevice,
                format!("storage node `{name}` has no device: {cure}"),
            )
            .about(name));
        }
    }
    for (id, device) in world.state.devices() {
        if let Some((code, message)) = device_problem(world, id, device) {
            let damage = world.leader.scrub(id).filter(|_| code == ProblemCode::DeviceDamaged);
            let extent = damage.map_or(1, |it| it.damaged_blocks.saturating_add(it.damaged_metadata));
            say(Problem::new(code, message).about(id.uuid).with_extent(extent));
        }
    }
    volume_problems(world, totals, unhealthy, &mut say);
    problems
}

fn member_problems(world: &Context<'_>, say: &mut impl FnMut(Problem)) {
    let slow = world.leader.problems.changes.problem(world.now);
    world.clocks().problems().into_iter().chain(slow).for_each(&mut *say);
    for member in convert::members(world)
        .iter()
        .filter(|member| member.state() == admin::State::Down)
    {
        let id = member.id;
        let address = &member.address;
        say(Problem::new(
            ProblemCode::MetaDown,
            format!("metadata server {id} ({address}) is down. Start it, or remove it"),
        )
        .about(id));
    }
    let members = world.state.members();
    // A single server on loopback is a test setup: no other host could join it.
    let is_local = |address: &str| {
        address
            .parse::<std::net::SocketAddr>()
            .is_ok_and(|it| it.ip().is_loopback())
    };
    let is_trial = members.len() == 1 && members.values().all(|it| is_local(&it.address));
    if let missing @ 1.. = 3_u64.saturating_sub(members.len() as u64)
        && !is_trial
    {
        let message = format!(
            "the cluster has {} of 3 metadata servers, so none may fail. Add {missing} more",
            members.len()
        );
        say(Problem::new(ProblemCode::MetaFew, message).with_extent(missing));
    }
}

/// Returns advice for the operator on the next step to remove the lost device `id`. Suggests a command only if meta
/// would accept it now.
fn removal_advice(world: &Context<'_>, id: &DeviceId) -> String {
    let unresponsive = || world.leader.unresponsive(world.state, world.now);
    if world.state.replicas_on_device(*id).next().is_none() {
        format!("run `cairn device remove {}`", id.uuid)
    } else if world.state.devices().len() > EAGER_DEVICES_MAX {
        // Skip the drain check: it searches a target for every replica, and a large cluster may have many lost devices.
        format!("try to give it up with `cairn device drain {}`", id.uuid)
    } else if world.state.check_drain(*id, &unresponsive()).is_ok() {
        format!("give it up with `cairn device drain {}`", id.uuid)
    } else {
        "put in a blank disk: no other device can take its replicas".to_string()
    }
}

fn device_problem(world: &Context<'_>, id: &DeviceId, device: &Device) -> Option<(ProblemCode, String)> {
    if matches!(device.state, DeviceState::Replaced | DeviceState::Removed) {
        // The device's own fault no longer matters, only whether its replicas have been rebuilt elsewhere.
        return None;
    }
    let scrub = world.leader.scrub(id).unwrap_or_default();
    let has_failed = device.state == DeviceState::Failed || world.leader.report(id).is_some_and(|it| it.failed);
    let is_damaged = scrub.damaged_blocks + scrub.damaged_metadata > 0;
    // Nearly all devices return here, so `status` does the expensive work below for only a few.
    if !(has_failed
        || is_damaged
        || scrub.overdue
        || device.lost_writes
        || device.unresponsive
        || world.state.is_device_revoked(device))
    {
        return None;
    }
    let found = convert::to_device(id, world)?;
    let node = world.state.nodes().get(&device.node).map_or("?", |node| &node.name);
    if world.state.is_device_revoked(device) {
        let text = format!(
            "device {id} of node `{node}` is shut out, because `{}` was revoked: its replicas are made elsewhere",
            device.principal
        );
        return (!world.state.groups_on(id).is_empty()).then_some((ProblemCode::DeviceRevoked, text));
    }
    if device.lost_writes {
        return Some((
            ProblemCode::DeviceLostWrites,
            format!(
                "device {id} of node `{node}`: {}; replace it, or format it anew",
                device.problem
            ),
        ));
    }
    if found.state() == admin::State::Failed {
        return Some((
            ProblemCode::DeviceFailed,
            format!(
                "device {id} of node `{node}` can't acknowledge writes ({}). The node opens it anew once its disk \
                 takes writes. If the disk is lost, {}",
                found.error(),
                removal_advice(world, id)
            ),
        ));
    }
    // An unresponsive node is reported separately, and an operator who drains the device already knows about it.
    let is_expected =
        !found.draining && !world.state.is_in_maintenance(id) && world.leader.is_alive(device.node, world.now);
    if device.unresponsive && is_expected && !world.leader.is_served(id, world.now) {
        let text = format!(
            "node `{node}` does not serve device {id} ({}): bring the disk back, or {}",
            device.attributes.hardware.path,
            removal_advice(world, id)
        );
        return Some((ProblemCode::DeviceDown, text));
    }
    // Ignore the scrub results of a device that is not up: it may be gone permanently, along with its damage.
    let scrub = found.scrub.filter(|_| found.state() == admin::State::Up);
    if let Some(scrub) = scrub.filter(|scrub| scrub.damaged_blocks + scrub.damaged_metadata > 0) {
        let metadata = match scrub.damaged_metadata {
            0 => String::new(),
            parts => format!(" and {parts} parts of its own metadata"),
        };
        return Some((
            ProblemCode::DeviceDamaged,
            format!(
                "device {id} of node `{node}` holds {} blocks that can't be read as they were written{metadata}: other \
                 replicas are read instead; check the disk",
                scrub.damaged_blocks
            ),
        ));
    }
    let scrub = scrub.filter(|scrub| scrub.overdue)?;
    let percent = (scrub.checked_blocks.saturating_mul(100) / scrub.data_blocks.max(1)).min(99);
    let message = format!(
        "the scrub of device {id} of node `{node}` has not ended within its interval ({percent} % done). Raise \
         `scrub_rate` or `scrub_interval`, or check the disk"
    );
    Some((ProblemCode::ScrubOverdue, message))
}

/// Whether the device is so full that it rejects writes that need new blocks.
pub(crate) fn is_full(device: &cairn_api::admin::Device) -> bool {
    percent(device.used_bytes, device.capacity_bytes) >= FULL_PERCENT
}

/// Returns the health of volume `id` and of all its groups, or `None` if the volume does not exist.
pub(crate) fn volume(world: &Context<'_>, id: VolumeId) -> Option<VolumeHealth> {
    let mut condition = conditions(world).volume(id)?;
    rebuild_estimate::estimate(&world.leader.heal, world.now, &mut condition);
    let mut health = VolumeHealth {
        wait: waits::of_volume(world, id),
        device_full: convert::live_devices(world, id).iter().any(is_full),
        ..convert::to_volume_health(&condition, world.state, true)
    };
    match health.state() {
        Health::Healthy | Health::Unknown if health.wait.is_some() => health.set_state(Health::Degraded),
        Health::Healthy if world.is_volume_unknown(id) => health.set_state(Health::Unknown),
        _ => {}
    }
    Some(health)
}

fn conditions<'a>(world: &'a Context<'_>) -> HealthEvaluator<'a> {
    HealthEvaluator::new(
        world.state,
        &world.leader.heal,
        world.now,
        &HealSettings::of(world.state),
    )
}

/// Formats the names of up to `NAMES_MAX` of `volumes` for a message, followed by a count of the rest.
fn names<'a>(world: &Context<'_>, volumes: impl Iterator<Item = &'a VolumeCondition>) -> String {
    let names: Vec<String> = volumes
        .filter_map(|condition| world.state.volumes().get(&condition.volume))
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
    world: &Context<'_>,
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
        Some((world.state.volumes().get(&volume.volume)?, worst))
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

/// Passes the volume-related health problems (unavailable, degraded, damaged and so on) to the callback `say`.
fn volume_problems(world: &Context<'_>, totals: &Totals, unhealthy: &[VolumeCondition], say: &mut impl FnMut(Problem)) {
    let that = |filter: fn(&&VolumeCondition) -> bool| names(world, unhealthy.iter().filter(filter));
    if totals.below_quorum > 0 {
        let volumes = describe_volumes(world, unhealthy, |group| group.below_quorum, "unavailable");
        let cure = "I/O waits until enough replicas are back. Bring back the nodes and devices that are down";
        say(
            Problem::new(ProblemCode::VolumesUnavailable, format!("{volumes}. {cure}"))
                .with_extent(totals.below_quorum),
        );
    }
    if totals.one_left > 0 {
        let volumes = describe_volumes(world, unhealthy, GroupCondition::has_one_left, "down to one replica");
        let cure = "One more failure may lose data. Bring back the nodes and devices that are down";
        say(Problem::new(ProblemCode::OneReplicaLeft, format!("{volumes}. {cure}")).with_extent(totals.one_left));
    }
    if totals.degraded > totals.in_maintenance {
        let volumes = describe_volumes(world, unhealthy, GroupCondition::is_degraded, "degraded");
        let cure = match (totals.filling, HealSettings::of(world.state).timeout().as_secs()) {
            (0, after) => format!("Cairn rebuilds a replica elsewhere after its device has been down for {after} s"),
            _ => "Cairn is filling the missing replicas".to_string(),
        };
        say(Problem::new(ProblemCode::VolumesDegraded, format!("{volumes}. {cure}"))
            .with_extent(totals.degraded - totals.in_maintenance));
    }
    if totals.no_spare > 0 {
        let no_spare = |condition: &&VolumeCondition| {
            let mut repairs = condition.repairs.iter();
            repairs.any(|repair| repair.state == RepairState::NoSpare)
        };
        say(Problem::new(
            ProblemCode::NoSpare,
            format!(
                "{} replicas of {} are lost, and no other device can take them: \
                 add a node, or bring the old ones back. `cairn explain heal` says more",
                totals.no_spare,
                that(no_spare)
            ),
        )
        .with_extent(totals.no_spare));
    }
    if totals.damaged_volumes > 0 {
        say(Problem::new(
            ProblemCode::VolumesDamaged,
            format!(
                "blocks of {} are damaged on some device and not repaired yet: other replicas are read instead",
                that(|condition| condition.damaged)
            ),
        )
        .with_extent(totals.damaged_volumes));
    }
    // A repair worker that only moves or compares replicas is not a problem.
    let cared_for =
        |it: &&VolumeCondition| it.repair_worker && (it.damaged || it.groups.iter().any(|group| group.is_degraded()));
    if totals.repair_workers > 0 && unhealthy.iter().any(|condition| cared_for(&condition)) {
        say(Problem::new(
            ProblemCode::RepairWorkerAtWork,
            format!(
                "nobody uses {}: a node fills up the replicas meanwhile, and gives way to any client",
                that(cared_for)
            ),
        ));
    }
}

/// Updates the Prometheus gauges for cluster health.
pub(crate) fn update_metrics(world: &Context<'_>) {
    let totals = match world.is_leader {
        true => conditions(world).survey().0,
        false => Totals::default(),
    };
    let set = |name: &'static str, value: u64| metrics::gauge!(name).set(value as f64);
    set("cairn_meta_groups", totals.groups);
    set("cairn_meta_groups_degraded", totals.degraded - totals.in_maintenance);
    set("cairn_meta_groups_unavailable", totals.below_quorum);
    set("cairn_meta_volumes_unhealthy", totals.unhealthy_volumes);
    set("cairn_meta_volumes_damaged", totals.damaged_volumes);
    set("cairn_meta_repairs", totals.repairs);
    set("cairn_meta_repairs_without_spare", totals.no_spare);
    set("cairn_meta_repair_workers", totals.repair_workers);
    set("cairn_meta_repair_bytes_per_second", totals.bytes_per_second);
    let (waiting, longest) = world.leader.waits.totals();
    set("cairn_meta_volumes_waiting", waiting as u64);
    set("cairn_meta_longest_wait_seconds", longest.as_secs());
    set(
        "cairn_meta_clock_problems",
        if world.is_leader {
            world.clocks().problems().len() as u64
        } else {
            0
        },
    );
    space::update_metrics(world);
    super::backups::monitor::update_metrics(world);
    super::exports::update_metrics(world);
    super::upgrades::update_metrics(world);
    super::tenants::update_metrics(world);
    set("cairn_meta_events", world.state.last_event());
}
