//! Health checks of the network: paths between running processes that fail, and copies that have stalled.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::ProblemCode;
use cairn_api::admin::{Problem, Severity};

use super::NAMES_MAX;
use crate::leader::ClusterView;
use crate::leader::heal::paths::{Failure, Origin, PathReport, Target};
use crate::limits::TROUBLED_MAX;
use crate::state::access::{Access, Rpc};

/// The failing paths that one problem describes, each with the report that has it, by the name of its other end.
type PathsByPeer<'a> = BTreeMap<String, (&'a PathReport, &'a Failure)>;

/// Returns one problem for each target that some origins can't reach, and one for each origin that is cut off from
/// most nodes (rule NP1). So a single wrong address or a single firewall is a single problem.
pub(super) fn failing(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let state = cluster.state;
    let mut by_target = BTreeMap::<Target, PathsByPeer<'_>>::new();
    let mut by_origin = BTreeMap::<(String, &str), PathsByPeer<'_>>::new();
    // A host in maintenance may be starting or stopping, so that it seems up and accepts no connection.
    let is_planned = |target: Target| match target {
        Target::Member(id) => state.is_member_in_maintenance(id),
        Target::Node(id) => state.host_maintenance_of(id).is_some(),
    };
    for (origin, report) in cluster.leader.observations().paths.reports(cluster.now) {
        let (subject, is_shown) = match origin {
            Origin::Member(id) => (id.to_string(), cluster.is_member_up(*id)),
            Origin::Node(id) => (
                Target::Node(*id).subject(state),
                cluster.leader.is_alive(*id, cluster.now),
            ),
            Origin::Client(principal, _) => (
                principal.clone(),
                access.tenants.is_empty() || *principal == access.name,
            ),
        };
        for failure in report
            .failures
            .iter()
            .filter(|it| is_shown && it.is_lasting() && !is_planned(it.target))
        {
            let (paths, peer) = match report.is_cut_off {
                true => {
                    let paths = by_origin.entry((subject.clone(), &report.name)).or_default();
                    (paths, format!("{} at {}", failure.target.name(state), failure.address))
                }
                false => (by_target.entry(failure.target).or_default(), report.name.clone()),
            };
            let known = paths.entry(peer).or_insert((report, failure));
            if failure.fault > known.1.fault {
                *known = (report, failure);
            }
        }
    }
    let targets = by_target.into_iter().filter_map(|(target, paths)| {
        let address = &paths.values().next()?.1.address;
        let start = format!(
            "{} is up, but its address {address} is unreachable from",
            target.name(state)
        );
        Some(problem(&start, &paths, "")?.about(target.subject(state)))
    });
    let origins = by_origin.into_iter().filter_map(|((subject, name), paths)| {
        let effect = ". The fault is probably at that host, so no replica is moved because of it";
        Some(
            problem(
                &format!("{name} is cut off from most nodes. It can't reach"),
                &paths,
                effect,
            )?
            .about(subject),
        )
    });
    targets.chain(origins).collect()
}

fn problem(start: &str, paths: &PathsByPeer<'_>, effect: &str) -> Option<Problem> {
    let fault = paths.values().map(|(_, failure)| failure.fault).max()?;
    let named = paths.iter().take(NAMES_MAX).map(|(peer, (_, failure))| {
        let seconds = failure.duration().as_secs();
        format!("{peer} (for {seconds} s: {})", failure.fault.symptom())
    });
    let named = Vec::from_iter(named).join(", ");
    let others = match paths.len().saturating_sub(NAMES_MAX) {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let message = format!("{start} {named}{others}{effect}. {}", fault.advice());
    let mut problem = Problem::new(ProblemCode::PathFailing, message).with_extent(paths.len() as u64);
    // A tenant's process can report anything, and must not be able to page the operator.
    if paths.values().all(|(report, _)| report.is_from_tenant) {
        problem.set_severity(Severity::Notice);
    }
    Some(problem)
}

/// Returns a problem for each volume that the caller may see, and whose rebuild or move has stalled.
pub(super) fn stalled_copies(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let state = cluster.state;
    let mut volumes = BTreeSet::new();
    let stalled = state.groups_in_transition().iter().take(TROUBLED_MAX).filter_map(|id| {
        let device = cluster.leader.observations().stalled_copy(state, *id, cluster.now)?;
        if !cluster.may_access(access, Rpc::GetVolume, id.volume) || !volumes.insert(id.volume) {
            return None;
        }
        let name = state.volumes()[&id.volume].display_name();
        let message = format!(
            "copying a replica of volume `{name}` to {} has made no progress for at least a minute. `cairn explain \
             heal` shows what it waits for",
            state.describe_device(&device)
        );
        Some(Problem::new(ProblemCode::CopyStalled, message).about(name))
    });
    stalled.collect()
}
