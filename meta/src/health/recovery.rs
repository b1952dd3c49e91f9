//! Health checks of a metadata recovery, and of metadata that may be an old copy.

use cairn_api::admin::Problem;
use cairn_api::{Code, ProblemCode};

use crate::leader::ClusterView;

/// Passes the recovery-related problems for `cairn status` to the callback `report`.
pub(super) fn check(cluster: &ClusterView<'_>, report: &mut impl FnMut(Problem)) {
    let state = cluster.state;
    if let Err(refusal) = state.check_not_recovering().and_then(|()| cluster.check_not_behind()) {
        let is_behind = refusal.code == Code::MetadataBehind;
        return report(Problem::new(
            if is_behind {
                ProblemCode::MetadataBehind
            } else {
                ProblemCode::Recovering
            },
            refusal.message,
        ));
    }
    let unclaimed = state.watchlist().unclaimed.iter().take(crate::limits::TROUBLED_MAX);
    let clones = state
        .watchlist()
        .clones
        .values()
        .take_while(|_| state.recovery().has_begun);
    let origins = clones.filter_map(|all| Some((state.volumes()[all.first()?].history.origin?, all.len())));
    for (code, count, what) in [
        (
            ProblemCode::OriginMissing,
            origins
                .filter(|(origin, _)| !origin.is_backup() && state.source_of(origin).is_none())
                .map(|(_, count)| count)
                .sum::<usize>(),
            "cloned from a snapshot that the metadata recovery did not restore",
        ),
        (
            ProblemCode::AttachmentUnknown,
            unclaimed
                .filter(|id| cluster.leader.observations().is_held(**id, cluster.state, cluster.now))
                .count(),
            "whose client has not reported since the metadata recovery and may need a new credential",
        ),
        (
            ProblemCode::VolumesNotServed,
            state.discovered().len(),
            "that have been offline since the metadata recovery",
        ),
        (
            ProblemCode::NewerReplica,
            state.recovery().newer.len(),
            "with a replica that may have newer data than is being served since the metadata recovery",
        ),
    ] {
        if count > 0 {
            report(
                Problem::new(
                    code,
                    format!("volumes {what}: {count}; see `cairn meta recover status`"),
                )
                .with_extent(count as u64),
            );
        }
    }
}

/// Returns a problem while a process keeps a recovered cluster below the feature level of its devices (rule U4).
pub(super) fn level_behind(cluster: &ClusterView<'_>) -> Option<Problem> {
    let state = cluster.state;
    let level = state.level_to_regain().filter(|_| !state.is_recovering())?;
    let message = format!(
        "the cluster was at feature level {level} before its metadata was recovered, and can't return to it: {}",
        cluster.check_ready().err()?.message
    );
    Some(Problem::new(ProblemCode::VersionsMixed, message))
}
