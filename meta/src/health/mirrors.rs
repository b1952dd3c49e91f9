//! The problems of mirrors.

use std::time::Duration;

use cairn_api::admin::Problem;
use cairn_api::{ProblemCode, admin};

use crate::leader::ClusterView;
use crate::limits::{MIRROR_FAILURES_REPORTED, MIRROR_TICKET_MS};
use crate::queries::mirrors::{failure_of, skipped_volumes, takes_guests};
use crate::state::access::{Access, Rpc};
use crate::state::mirrors::{Mirror, MirrorRole};

/// Returns the problems of the mirrors that the caller may see.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let mirrors = cluster
        .state
        .mirrors()
        .values()
        .filter(|_| !cluster.state.is_recovering());
    let visible = mirrors.filter(|it| access.permits(Rpc::ListMirrors, &it.tenant, false));
    visible.flat_map(|mirror| of_mirror(cluster, mirror)).collect()
}

/// Returns the problems of `mirror`.
pub(super) fn of_mirror(cluster: &ClusterView<'_>, mirror: &Mirror) -> Vec<Problem> {
    let now_ms = cluster.clocks().stamp_ms();
    let found = [
        roles(cluster, mirror),
        failing(cluster, mirror).or_else(|| incomplete(cluster, mirror)),
        late(mirror, now_ms),
    ];
    found.into_iter().flatten().map(|it| it.about(&mirror.name)).collect()
}

fn roles(cluster: &ClusterView<'_>, mirror: &Mirror) -> Option<Problem> {
    let Mirror { name, peer, .. } = mirror;
    let status = cluster.leader.mirrors().status(mirror);
    let peer_role = status.and_then(|it| it.peer_role).map(|(role, _)| role);
    if peer_role == Some(admin::MirrorRole::Primary) && takes_guests(cluster.state, mirror) {
        let message = format!(
            "both this cluster and peer `{peer}` take guests for mirror `{name}`, so their data may diverge: stop the \
             guests of one side, and run `cairn mirror demote {name}` there"
        );
        return Some(Problem::new(ProblemCode::MirrorSplit, message));
    }
    let is_recent = status.is_none_or(|it| cluster.now < it.changed_at + Duration::from_millis(MIRROR_TICKET_MS));
    let is_switching = mirror.ticket.is_some() || (mirror.offer.is_some() && is_recent);
    // The peer may have died before any probe could find it still following.
    let lacks_primary = peer_role.map_or(mirror.offer.is_some_and(|it| !it.is_taken), |role| {
        role != admin::MirrorRole::Primary
    });
    let message = match mirror.role {
        MirrorRole::Recovered => format!(
            "mirror `{name}` has stopped after a metadata recovery: run `cairn mirror demote {name}` if peer `{peer}` \
             is the primary, or else `cairn mirror promote {name} --force`"
        ),
        MirrorRole::Follower if peer_role == Some(admin::MirrorRole::Recovered) => format!(
            "mirror `{name}` has stopped after a metadata recovery at peer `{peer}`, whose guests may still run: see \
             `cairn status` there"
        ),
        MirrorRole::Follower if lacks_primary && !is_switching => format!(
            "neither this cluster nor peer `{peer}` is the primary of mirror `{name}`: promote the side that had \
             guests last with `cairn mirror promote {name} --force`"
        ),
        _ => return None,
    };
    Some(Problem::new(ProblemCode::MirrorNoPrimary, message))
}

fn failing(cluster: &ClusterView<'_>, mirror: &Mirror) -> Option<Problem> {
    let (failure, _) =
        failure_of(cluster, mirror).filter(|(_, count)| count.is_none_or(|count| count >= MIRROR_FAILURES_REPORTED))?;
    let message = format!(
        "mirror `{}` is failing: {} ({})",
        mirror.name, failure.message, failure.code
    );
    Some(Problem::new(ProblemCode::MirrorFailing, message))
}

fn incomplete(cluster: &ClusterView<'_>, mirror: &Mirror) -> Option<Problem> {
    let skipped = skipped_volumes(cluster.state, mirror);
    let more = match skipped.len() {
        0 => return None,
        1 => String::new(),
        count => format!("{count} volumes, for example "),
    };
    let message = format!(
        "mirror `{}` is incomplete, because its rounds skip {more}{}",
        mirror.name,
        skipped[0].describe()
    );
    Some(Problem::new(ProblemCode::MirrorFailing, message).with_extent(skipped.len() as u64))
}

fn late(mirror: &Mirror, now_ms: u64) -> Option<Problem> {
    let lag_ms = Some(mirror.lag_ms(now_ms))
        .filter(|lag| *lag > 2 * mirror.settings.every_ms && mirror.role != MirrorRole::Recovered)?;
    let state = match mirror.replicated {
        Some(_) => format!("is {} minutes behind", lag_ms / 60_000),
        None => "has no complete point yet".to_string(),
    };
    let message = format!(
        "the follower of mirror `{0}` {state}: see `cairn mirror show {0}` at the follower",
        mirror.name
    );
    Some(Problem::new(ProblemCode::MirrorLate, message))
}
