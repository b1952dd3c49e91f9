//! Names the volumes of those problems that cover many volumes at once, so that an alert can have a volume as its
//! subject.

use std::collections::BTreeSet;

use cairn_api::admin::Problem;
use cairn_api::{Code, ProblemCode};
use cairn_proto::ids::VolumeId;

use crate::leader::ClusterView;
use crate::leader::heal::condition::{GroupCondition, RepairState, VolumeCondition};
use crate::limits::PROBLEM_VOLUMES_MAX;
use crate::state::access::{Access, Rpc};

/// Fills in the volumes of each problem that has no subject. Takes the first ones by name, so that the selection is
/// stable while a repair proceeds.
pub(super) fn name_volumes(
    cluster: &ClusterView<'_>,
    access: &Access,
    unhealthy: &[VolumeCondition],
    problems: &mut [Problem],
) {
    for problem in problems.iter_mut().filter(|it| it.subject.is_empty()) {
        let ids = ProblemCode::parse(&problem.code).map_or(Vec::new(), |code| affected(cluster, unhealthy, code));
        let visible = ids.iter().filter(|id| cluster.may_access(access, Rpc::GetVolume, **id));
        let names = BTreeSet::from_iter(visible.map(|id| cluster.state.volumes()[id].display_name()));
        problem.volumes = names.into_iter().take(PROBLEM_VOLUMES_MAX).collect();
    }
}

fn affected(cluster: &ClusterView<'_>, unhealthy: &[VolumeCondition], code: ProblemCode) -> Vec<VolumeId> {
    let volumes = |is_affected: &dyn Fn(&VolumeCondition) -> bool| {
        Vec::from_iter(unhealthy.iter().filter(|it| is_affected(it)).map(|it| it.volume))
    };
    let with_group = |is_affected: fn(&GroupCondition) -> bool| volumes(&|it| it.groups.iter().any(is_affected));
    match code {
        ProblemCode::VolumesUnavailable => with_group(|group| group.below_quorum),
        ProblemCode::OneReplicaLeft => with_group(GroupCondition::has_one_left),
        ProblemCode::VolumesDegraded => with_group(GroupCondition::is_degraded),
        ProblemCode::NoSpare => volumes(&|it| it.repairs.iter().any(|repair| repair.state == RepairState::NoSpare)),
        ProblemCode::VolumesDamaged => volumes(&|it| it.damaged),
        ProblemCode::RepairWorkerAtWork => volumes(&|it| it.repair_worker),
        ProblemCode::OriginUnreachable => {
            let origins = with_group(|group| group.reachable == 0);
            Vec::from_iter(cluster.state.clones_of(origins))
        }
        ProblemCode::ScheduleFailing => {
            let failing = cluster.leader.retention().failing();
            Vec::from_iter(
                failing
                    .filter(|(_, why)| why.code != Code::QuotaExceeded)
                    .map(|(id, _)| id),
            )
        }
        ProblemCode::ReplicasMisplaced => {
            let groups = &cluster.leader.observations().balancing.misplaced.without_target;
            Vec::from_iter(groups.iter().map(|group| group.volume))
        }
        _ => Vec::new(),
    }
}
