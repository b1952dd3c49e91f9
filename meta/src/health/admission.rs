//! Health check of admission: locked snapshots that wait for a node that is not admitted, or depend on one.

use std::collections::BTreeMap;

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;
use cairn_proto::ids::GroupId;

use crate::health::volumes::conditions;
use crate::leader::ClusterView;
use crate::leader::heal::condition::{RepairState, VolumeCondition};
use crate::limits::ADMISSION_SEARCHES_MAX;
use crate::state::access::{Access, Rpc};

/// Returns one problem for each credential whose admission a locked snapshot needs. `unhealthy` must have only volumes
/// that the caller may see.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access, unhealthy: &[VolumeCondition]) -> Vec<Problem> {
    let state = cluster.state;
    let mut reasons = BTreeMap::new();
    let protected = unhealthy.iter().filter(|it| state.needs_admission(it.volume));
    let lost = protected.flat_map(|condition| {
        let repairs = condition.repairs.iter().filter(|it| it.state == RepairState::NoSpare);
        repairs.map(move |repair| (condition.volume, repair.index, repair.device))
    });
    let mut evaluator = None;
    for (volume, index, device) in lost.take(ADMISSION_SEARCHES_MAX) {
        let evaluator = evaluator.get_or_insert_with(|| conditions(cluster));
        if let Some(spare) = evaluator.unadmitted_spare(GroupId { volume, index }, device) {
            let reason = format!(
                "a rebuild of volume `{}`, which a locked snapshot needs, waits for the admission of credential",
                state.volumes()[&volume].display_name()
            );
            reasons.insert(state.devices()[&spare].principal.as_str(), (reason, ""));
        }
    }
    let exposed = cluster.leader.retention().exposed();
    for id in exposed.filter(|id| cluster.may_access(access, Rpc::GetVolume, *id)) {
        for name in state.exposing_principals(id) {
            let reason = format!(
                "a locked snapshot of volume `{}` depends on a node that is not admitted, and uses credential",
                state.volumes()[&id].display_name()
            );
            reasons.entry(name).or_insert((reason, ". Otherwise drain the node"));
        }
    }
    let problems = reasons.into_iter().map(|(name, (reason, alternative))| {
        let message = format!(
            "{reason} `{name}`. If that is a real host of yours, run `cairn access admit {name}` on a metadata \
             host{alternative}"
        );
        Problem::new(ProblemCode::AdmissionNeeded, message).about(name)
    });
    problems.collect()
}
