//! Completes the comparison of `state/safeguards/` with what only the leader observes, and reports the shortfalls that
//! have no problem code of their own. The others come from the checks that raise their problems, so the two agree.

use std::collections::BTreeSet;

use cairn_api::admin::{Health, Problem, Safeguard, SafeguardKind, Shortfall};
use cairn_api::{Code, ProblemCode};
use cairn_proto::ids::VolumeId;

use super::{backups, few_replicas, mirrors, volumes};
use crate::convert;
use crate::leader::ClusterView;
use crate::limits::UNHEALTHY_MAX;
use crate::state::State;
use crate::state::access::{Access, Rpc};
use crate::state::collections::watchlist::SweepCursor;
use crate::state::safeguards::KINDS;

/// The leader's search for volumes with shortfalls. It visits all volumes, so it needs to know no cause.
#[derive(Debug, Default)]
pub(crate) struct ShortfallSurvey {
    found: BTreeSet<VolumeId>,
    live: SweepCursor<VolumeId>,
    rechecked: SweepCursor<VolumeId>,
}

impl ShortfallSurvey {
    /// Visits the next page of volumes.
    pub(crate) fn step(&mut self, state: &State) {
        let mut ids = self.live.next_of(&state.watchlist().live);
        ids.extend(self.rechecked.next(|from| self.found.range(from..).copied()));
        for id in ids {
            match state.shortfalls(id).is_empty() {
                true => self.found.remove(&id),
                false => self.found.insert(id),
            };
        }
    }
}

/// Returns a problem for each volume with such shortfalls that the caller may see.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let state = cluster.state;
    let found = cluster.leader.backups().shortfalls.found.iter();
    let visible = found.filter(|id| cluster.may_access(access, Rpc::GetVolume, **id));
    let problems = visible.take(UNHEALTHY_MAX).filter_map(|id| {
        let messages = Vec::from_iter(state.shortfalls(*id).into_iter().map(|(_, message)| message));
        let volume = state.volumes().get(id).filter(|_| !messages.is_empty())?;
        let problem = Problem::new(ProblemCode::ProtectionLacking, messages.join("; "));
        Some(problem.about(&volume.name).with_extent(messages.len() as u64))
    });
    problems.collect()
}

/// Returns each kind of protection that is requested for volume `id` or that it lacks, with all its shortfalls.
pub fn of_volume(cluster: &ClusterView<'_>, access: &Access, id: VolumeId) -> Vec<Safeguard> {
    let state = cluster.state;
    if state.volumes().get(&id).is_none_or(|it| it.trash.is_some()) {
        return Vec::new();
    }
    let derived = state.shortfalls(id);
    let safeguards = KINDS.into_iter().filter_map(|kind| {
        let own = derived.iter().filter(|(of, _)| *of == kind);
        let own = own.map(|(_, message)| Problem::new(ProblemCode::ProtectionLacking, message.clone()));
        let problems = own.chain(observed(cluster, access, id, kind));
        let shortfalls = Vec::from_iter(problems.map(|Problem { code, message, .. }| Shortfall { code, message }));
        let requested = state.requested_protection(id, kind);
        (requested.is_some() || !shortfalls.is_empty()).then(|| Safeguard {
            kind: kind.into(),
            requested: requested.unwrap_or_else(|| noun(kind).to_string()),
            shortfalls,
        })
    });
    safeguards.collect()
}

fn noun(kind: SafeguardKind) -> &'static str {
    match kind {
        SafeguardKind::Replicas => "replicas",
        SafeguardKind::Encryption => "encryption",
        SafeguardKind::Snapshots => "snapshots",
        SafeguardKind::Locks => "locks",
        SafeguardKind::Backups => "backups",
        SafeguardKind::Mirror => "mirror",
        SafeguardKind::Unspecified => "protection",
    }
}

/// Returns the other problems that mean a shortfall of this `kind` for volume `id`.
fn observed(cluster: &ClusterView<'_>, access: &Access, id: VolumeId, kind: SafeguardKind) -> Vec<Problem> {
    let volume = &cluster.state.volumes()[&id];
    let lost = |is_lost: bool| {
        let message = format!("a metadata recovery has lost {}", volume.losses.description()?);
        is_lost.then(|| Problem::new(ProblemCode::VolumeUnfinished, message))
    };
    let (rpc, mut problems) = match kind {
        SafeguardKind::Replicas => {
            let others = [
                few_replicas::of_volume(cluster.state, id),
                lost(volume.losses.redundancy),
            ];
            let all = missing_replicas(cluster, id).chain(others.into_iter().flatten());
            (Rpc::GetVolume, Vec::from_iter(all))
        }
        SafeguardKind::Snapshots => {
            let all = [failing_schedule(cluster, id, kind), lost(volume.losses.schedules)];
            (Rpc::GetVolume, Vec::from_iter(all.into_iter().flatten()))
        }
        SafeguardKind::Backups => {
            let mut all = backups::of_volume(cluster, id);
            all.extend(failing_schedule(cluster, id, kind));
            (Rpc::ListSeries, all)
        }
        SafeguardKind::Mirror => {
            let mirror = cluster.state.mirror_of(volume);
            let problems = mirror.map(|it| mirrors::of_mirror(cluster, it));
            (Rpc::ListMirrors, problems.unwrap_or_default())
        }
        SafeguardKind::Encryption | SafeguardKind::Locks | SafeguardKind::Unspecified => return Vec::new(),
    };
    if !access.permits(rpc, &volume.tenant, false) {
        for problem in &mut problems {
            problem.message = "an operator can see the details in `cairn status`".to_string();
        }
    }
    problems
}

fn missing_replicas<'a>(cluster: &'a ClusterView<'_>, id: VolumeId) -> impl Iterator<Item = Problem> + 'a {
    let state = cluster.state;
    let origins = state.origins_of(id).into_iter().map(|it| it.volume);
    std::iter::once(id).chain(origins).filter_map(move |source| {
        let condition = volumes::conditions(cluster).volume(source)?;
        let (code, word) = match convert::to_volume_health(&condition, state, false).state() {
            Health::Degraded => (ProblemCode::VolumesDegraded, "degraded"),
            Health::Unavailable => (ProblemCode::VolumesUnavailable, "unavailable"),
            Health::Healthy | Health::Unknown | Health::Unspecified => return None,
        };
        let subject = match source == id {
            true => "the volume".to_string(),
            false => state.volumes()[&source].as_origin_of(&state.volumes()[&id]),
        };
        Some(Problem::new(code, format!("{subject} is {word}: see `cairn status`")))
    })
}

/// A backup begins with a snapshot, so a snapshot that fails is a shortfall of each `kind` that has a schedule.
fn failing_schedule(cluster: &ClusterView<'_>, id: VolumeId, kind: SafeguardKind) -> Option<Problem> {
    cluster.state.requested_protection(id, kind)?;
    let (_, why) = cluster.leader.retention().failing().find(|(failed, _)| *failed == id)?;
    let code = match why.code {
        Code::QuotaExceeded => ProblemCode::TenantFull,
        _ => ProblemCode::ScheduleFailing,
    };
    Some(Problem::new(
        code,
        format!("scheduled {} are failing: {}", noun(kind), why.message),
    ))
}
