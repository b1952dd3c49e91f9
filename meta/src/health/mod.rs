//! The health checks behind `cairn status`. Each is a pure function from a [`ClusterView`] to problems, in the file of
//! its subject. `survey` below calls all of them.
//!
//! A problem has a stable code, a subject (such as a node or a volume), an extent that grows when it gets worse, and a
//! message that says what to do. Start times and mutes are added by the leader, in `leader/problems.rs`.

mod admission;
mod affected;
pub(crate) mod backups;
mod compression;
pub(crate) mod devices;
mod disk_space;
mod disks;
mod few_replicas;
mod filling;
pub(crate) mod gauges;
mod guests;
mod headroom;
mod hosts;
mod mirrors;
mod nodes;
mod paths;
pub(crate) mod problem_gauges;
pub(crate) mod progress;
pub mod protection;
pub(crate) mod rebuild_estimate;
mod rebuild_outlook;
mod receivers;
mod recovery;
mod servers;
mod services;
mod slow_volumes;
pub(crate) mod space;
mod targets;
mod tenants;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod upkeep;
mod verifications;
pub mod volumes;

use std::collections::BTreeMap;

use cairn_api::admin::{ClusterStatus, Health, Problem};
use cairn_api::{ProblemCode, admin};
use cairn_proto::planted::Planted;
use cairn_trust::{Role, Roles};

use crate::convert;
use crate::health::volumes::conditions;
use crate::leader::heal::condition::{Survey, time_for};
use crate::leader::{ClusterView, waits};
use crate::limits::{PROBLEMS_PER_CODE_MAX, UNHEALTHY_MAX};
use crate::state::access::{Access, Rpc};

/// Maximum number of volume names shown for one problem or one client.
const NAMES_MAX: usize = 3;

/// Returns the permissions of an operator who sees all volumes, for evaluating the health of the whole cluster.
pub fn operator() -> Access {
    Access {
        name: String::new(),
        roles: Roles::of(&[Role::Operator]),
        tenants: Vec::new(),
    }
}

/// Builds the cluster status. The counters cover the whole cluster, but only volumes that the caller may see are named.
pub fn status(cluster: &ClusterView<'_>, access: &Access) -> ClusterStatus {
    let mut status = with_problems(cluster, access);
    let now_ms = cluster.clocks().stamp_ms();
    for mirror in cluster.state.mirrors().values() {
        status.mirrors += 1;
        status.mirrors_primary += u64::from(mirror.role == crate::state::mirrors::MirrorRole::Primary);
        status.mirror_lag_ms = status.mirror_lag_ms.max(Some(mirror.lag_ms(now_ms)));
    }
    if cluster.is_leader {
        status.drains = progress::drains(cluster);
        (status.client_count, status.attachments) = progress::holders(cluster, access);
    }
    status.set_state(match status.groups_unavailable {
        _ if cluster.is_anything_unknown() => Health::Unknown,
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

    status
}

/// Returns the cluster status with its counters and all health problems, including those that an operator has muted.
pub fn with_problems(cluster: &ClusterView<'_>, access: &Access) -> ClusterStatus {
    let mut status = survey(cluster, access);
    status.problems.extend(servers::old_metadata_backup(cluster));
    status.problems = limit_per_code(status.problems);
    status
}

fn survey(cluster: &ClusterView<'_>, access: &Access) -> ClusterStatus {
    let state = cluster.state;
    let in_maintenance = state
        .nodes()
        .iter()
        .filter(|(_, node)| node.maintenance_until_ms.is_some());
    let mut response = ClusterStatus {
        cluster_id: state.cluster().map(|cluster| cluster.to_string()),
        cluster_name: state.cluster_name(),
        answered_by: cluster.status.id,
        leader_id: Some(cluster.status.leader).filter(|id| *id != 0),
        leader_address: state
            .members()
            .get(&cluster.status.leader)
            .map(|leader| leader.address.clone()),
        members: convert::members(cluster),
        term: cluster.status.term,
        commit_index: cluster.status.commit,
        applied_index: cluster.status.applied,
        feature_level: state.feature_level().0,
        volumes: state.names().len() as u64,
        nodes: state.nodes().len() as u64,
        settings: Some(convert::to_settings(state)),
        devices_up: cluster.is_leader.then_some(0),
        maintenance: in_maintenance
            .map(|(id, _)| convert::maintenance_of(state, *id))
            .collect(),
        hosts_in_maintenance: crate::queries::hosts::in_maintenance(state),
        hosts_in_removal: state.hosts.drains.keys().cloned().collect(),
        version: cairn_api::version().to_string(),
        versions: servers::versions(cluster),
        ..ClusterStatus::default()
    };
    for (id, device) in state
        .devices()
        .iter()
        .filter(|(_, device)| device.is_in_use() && !state.is_device_revoked(device))
    {
        let report = cluster.leader.report(id);
        response.devices += 1;
        let is_up = convert::device_state(id, device, cluster) == admin::State::Up;
        response.devices_up = response.devices_up.map(|up| up + u64::from(is_up));
        // The flush of a file includes the journal of its file system, and says little about the drive.
        let has_slow_flush = cluster.leader.performance(id).is_some_and(|it| it.slow_flush)
            && device.attributes.hardware.medium != "file";
        response.devices_with_slow_flush += u64::from(is_up && has_slow_flush);
        response.devices_unknown += u64::from(!cluster.is_leader || cluster.is_device_unknown(id));
        response.capacity_bytes += report.map_or(device.capacity_bytes, |report| report.capacity_bytes);
        response.used_bytes += report.map_or(device.used_bytes, |report| report.used_bytes);
    }
    response.problems.extend(servers::leadership(cluster));
    if !cluster.is_leader {
        response.groups = state.groups().len() as u64;

        return response;
    }
    let Survey {
        totals,
        mut unhealthy,
        is_partial,
    } = conditions(cluster).survey_with(|view, it| rebuild_estimate::estimate(view, cluster.now, it));
    response.volumes_unhealthy = totals.unhealthy_volumes;
    response.repair_remaining_bytes = totals.lacking_bytes;
    response.move_remaining_bytes = totals.moving_bytes;
    response.repair_remaining_ms = time_for(totals.lacking_bytes, totals.bytes_per_second);
    let is_cut = totals.unhealthy_volumes > unhealthy.len() as u64;
    let clones = volumes::blocked_clones(cluster, access, &unhealthy);
    unhealthy.retain(|condition| cluster.may_access(access, Rpc::GetVolume, condition.volume));
    response.waits = waits::all(cluster, access);
    let (pools, pool_problems) = space::survey(cluster);
    response.pools = pools;

    let outlooks = rebuild_outlook::Outlooks::of(cluster, &unhealthy);
    response.slow_volumes = slow_volumes::names(cluster, access);
    let problems = &mut response.problems;
    let mut report = |problem| problems.push(problem);
    recovery::check(cluster, &mut report);
    servers::check(cluster, &mut report);
    disk_space::check(cluster, &mut report);
    nodes::check(cluster, &mut report);
    devices::check(cluster, &mut report);
    volumes::check(cluster, &totals, &unhealthy, &outlooks, &mut report);
    problems.extend(volumes::incomplete_count(&totals, is_partial, is_cut));
    problems.extend(guests::check(cluster, access, &response.waits));
    problems.extend(admission::check(cluster, access, &unhealthy));
    problems.extend(clones);
    problems.extend(recovery::level_behind(cluster).or_else(|| servers::mixed_versions(&response.versions)));
    problems.extend(devices::slow(cluster));
    problems.extend(disks::check(cluster));
    problems.extend(headroom::check(cluster));
    problems.extend(cluster.leader.twin_problems(cluster.now));
    problems.extend(paths::failing(cluster, access));
    problems.extend(paths::stalled_copies(cluster, access));
    problems.extend(slow_volumes::check(cluster, access));
    problems.extend(services::check(cluster, access));
    problems.extend(pool_problems);
    problems.extend(space::misplaced(cluster, access));
    problems.extend(volumes::failing_schedules(cluster, access));
    problems.extend(volumes::unfinished(cluster, access));
    problems.extend(few_replicas::check(cluster, access));
    problems.extend(protection::check(cluster, access));
    problems.extend(backups::check(cluster, access));
    problems.extend(mirrors::check(cluster, access));
    problems.extend(tenants::check(cluster, access));
    problems.extend(receivers::check(cluster, access));
    problems.extend(hosts::check(cluster, access));
    affected::name_volumes(cluster, access, &unhealthy, problems);

    response.waits.truncate(UNHEALTHY_MAX);
    response.groups = totals.groups;
    response.groups_degraded = match cluster.leader.planted().is(Planted::DegradedNotReported) {
        true => 0,
        false => totals.degraded,
    };
    response.groups_unavailable = totals.below_quorum;
    response.repairs = totals.repairs;
    let shown = unhealthy.iter().take(UNHEALTHY_MAX);
    response.unhealthy = shown
        .map(|condition| outlooks.annotate(condition, convert::to_volume_health(condition, state, false)))
        .collect();
    response
}

/// Keeps at most `PROBLEMS_PER_CODE_MAX` health problems for each problem code and summarizes the rest, so that a
/// hundred dead nodes do not hide an unavailable volume. Sorts the result with the most severe first.
pub(crate) fn limit_per_code(mut problems: Vec<Problem>) -> Vec<Problem> {
    let mut counts = BTreeMap::<String, usize>::new();
    problems.retain(|problem| {
        let count = counts.entry(problem.code.clone()).or_default();
        *count += 1;
        *count <= PROBLEMS_PER_CODE_MAX
    });
    for (code, count) in counts {
        if let (Some(code), more @ 1..) = (ProblemCode::parse(&code), count.saturating_sub(PROBLEMS_PER_CODE_MAX)) {
            problems.push(Problem::new(code, format!("and {more} more")).with_extent(more as u64));
        }
    }
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    problems
}
