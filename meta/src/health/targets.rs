//! Health checks of remote hosts: missing paths, denials that don't complete, and lists that predate a recovery.

use std::collections::BTreeSet;

use cairn_api::ProblemCode;
use cairn_api::admin::{Problem, State};
use cairn_proto::ids::VolumeId;

use crate::leader::ClusterView;
use crate::limits::{DENIAL_OVERDUE_MS, UNHEALTHY_MAX};
use crate::state::access::{Access, Rpc};
use crate::state::targets::{Initiator, Target, describe_initiators};

/// Returns the problems of the remote hosts that the caller may see, each with its volume.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access) -> Vec<(VolumeId, Problem)> {
    let lookup = cluster.state.lookup();
    let mut problems = Vec::new();
    let mut add = |code, findings: &mut dyn Iterator<Item = (VolumeId, String)>| {
        let mut seen = BTreeSet::new();
        for (id, message) in findings.filter(|(id, _)| seen.insert(*id)).take(UNHEALTHY_MAX) {
            problems.push((
                id,
                Problem::new(code, message).about(&cluster.state.volumes()[&id].name),
            ));
        }
    };
    let is_visible = |id: &&VolumeId| cluster.may_access(access, Rpc::GetVolume, **id);
    let missing = cluster.missing_paths().filter(|it| is_visible(&&it.volume)).map(|it| {
        let message = format!(
            "host `{}` can't access volume `{}`: it is not connected to the serving export `{}`, and a move to export \
             `{}` would cut off {}. Connect each host to all paths",
            it.waiting.nqn,
            cluster.state.volumes()[&it.volume].name,
            cluster.state.targets()[&it.volume].served_by,
            it.export,
            describe_initiators(it.stranded),
        );
        (it.volume, message)
    });
    let unreachable = lookup.targets_without_paths.iter().filter(is_visible).map(|id| {
        let name = &cluster.state.volumes()[id].name;
        (
            *id,
            format!("all exports of volume `{name}` were removed. Run `cairn volume allow {name}` again"),
        )
    });
    add(ProblemCode::NvmePathMissing, &mut missing.chain(unreachable));
    let pending = lookup.targets_with_denials.iter().filter(is_visible);
    add(
        ProblemCode::NvmeDenialPending,
        &mut pending.filter_map(|id| Some((*id, overdue_denial(cluster, *id)?))),
    );
    let outdated = lookup
        .unconfirmed_targets
        .iter()
        .chain(cluster.volumes_with_strays())
        .filter(is_visible);
    add(
        ProblemCode::NvmeHostsUnconfirmed,
        &mut outdated.filter_map(|id| Some((*id, unconfirmed(cluster, *id)?))),
    );
    problems.extend(paths_down(cluster, access));
    problems
}

/// Returns a problem for each export that is a path and does not serve NVMe, with one of its volumes.
fn paths_down(cluster: &ClusterView<'_>, access: &Access) -> Vec<(VolumeId, Problem)> {
    let lookup = cluster.state.lookup();
    let down = lookup
        .targets_per_path
        .keys()
        .filter(|name| cluster.portal_state(name) == State::Down);
    let problems = down.filter_map(|name| {
        let id = *lookup
            .targets_by_path
            .of(name)
            .find(|id| cluster.may_access(access, Rpc::GetVolume, **id))?;
        let message = format!(
            "export `{name}` does not serve NVMe, so volumes such as `{}` have lost a path. Start the export, or run \
             `cairn export remove {name}` if it is gone for good",
            cluster.state.volumes()[&id].name
        );
        Some((id, Problem::new(ProblemCode::NvmePathDown, message).about(name)))
    });
    problems.take(UNHEALTHY_MAX).collect()
}

fn overdue_denial(cluster: &ClusterView<'_>, id: VolumeId) -> Option<String> {
    let limit_ms = cluster.clocks().stamp_ms().saturating_sub(DENIAL_OVERDUE_MS);
    let is_overdue = |it: &&Initiator| it.denial.is_some_and(|denial| denial.since_ms <= limit_ms);
    let mut overdue = cluster.state.target(id)?.denied().filter(is_overdue).peekable();
    overdue.peek()?;
    Some(format!(
        "the denied {} may still write to volume `{}`, because its export has neither confirmed the denial nor been \
         fenced. Check the volume's nodes",
        describe_initiators(overdue),
        cluster.state.volumes()[&id].name
    ))
}

fn unconfirmed(cluster: &ClusterView<'_>, id: VolumeId) -> Option<String> {
    let allowed = cluster.state.target(id).into_iter().flat_map(Target::allowed);
    let mut listed = allowed.filter(|it| it.is_unconfirmed).peekable();
    let hosts = match listed.peek() {
        Some(_) => describe_initiators(listed),
        None if cluster.strays(id).is_empty() => return None,
        None => "hosts that are connected but not listed".to_string(),
    };
    let name = &cluster.state.volumes()[&id].name;
    Some(format!(
        "since the metadata recovery, {hosts} can't reconnect to volume `{name}`. Run `cairn volume allow {name}` \
         again for each host that needs the volume, and deny the others"
    ))
}
