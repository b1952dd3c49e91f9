//! Balancing progress, the reasons why replicas are not healed, and how much of a volume is backed by capacity.

use cairn_api::admin::*;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::BLOCK_BYTES;

use crate::health::space::{node_of, survey};
use crate::leader::ClusterView;
use crate::leader::heal::explain;
use crate::limits::BALANCE_MOVES;
use crate::state::access::{Access, Rpc};
use crate::state::command::VolumeRef;
use crate::state::{Refusal, State};

/// Returns each pool's balance, and the replica moves in progress that the caller may see.
pub fn balance(cluster: &ClusterView<'_>, access: &Access) -> Result<Balance, Refusal> {
    let state = cluster.state;
    let view = cluster.leader.observations();
    let moves = state
        .resolve(state.groups_in_transition())
        .filter_map(|(id, volume, group)| {
            let moving = group
                .optional_move()
                .filter(|_| cluster.may_access(access, Rpc::GetVolume, id.volume))?;
            let report = view
                .attachment(id.volume)
                .and_then(|it| it.groups.get(&id.index)?.members.get(&moving.to));
            Some(ReplicaMove {
                volume: volume.display_name(),
                group: id.index.0.into(),
                from_device: moving.from.uuid.to_string(),
                from_node: node_of(state, &moving.from),
                to_device: moving.to.uuid.to_string(),
                to_node: node_of(state, &moving.to),
                purpose: format!("{:?}", moving.purpose).to_lowercase(),
                size_bytes: view.usage.of_group(id),
                copied_bytes: report.map_or(0, |it| it.copied_blocks.saturating_mul(BLOCK_BYTES as u64)),
            })
        });
    Ok(Balance {
        paused: state.settings().balance_paused,
        pools: survey(cluster).0,
        moves: moves.take(BALANCE_MOVES.1).collect(),
    })
}

/// Explains why each missing replica, of the volume `only` or of all volumes, has not been replaced yet.
pub fn explain_heal(
    cluster: &ClusterView<'_>,
    access: &Access,
    only: Option<VolumeRef>,
) -> Result<ExplainHealResponse, Refusal> {
    let state = cluster.state;
    state.check_not_recovering()?;
    let only = only.map(|volume| state.find(&volume)).transpose()?.map(|(id, _)| id);
    let is_visible = |id| cluster.may_access(access, Rpc::ExplainHeal, id);
    let (found, more) = explain::explain(state, cluster.leader.observations(), cluster.now, only, is_visible);
    let replicas = found.into_iter().map(|it| ReplicaExplanation {
        volume: state.volumes()[&it.group.volume].display_name(),
        group: it.group.index.0.into(),
        device: it.device.uuid.to_string(),
        node: node_of(state, &it.device),
        replicas_reachable: it.reachable as u32,
        replicas_wanted: state.volumes()[&it.group.volume].target_redundancy().replicas.into(),
        reason: it.diagnosis.reason.to_string(),
        message: it.diagnosis.message,
        advice: it.diagnosis.advice,
        obstacles: it
            .diagnosis
            .obstacles
            .counts
            .iter()
            .map(|(it, count)| (it.text().0.to_string(), *count))
            .collect(),
    });
    Ok(ExplainHealResponse {
        replicas: replicas.collect(),
        more,
        pools: survey(cluster).0,
        some_unknown: cluster.is_anything_unknown(),
    })
}

/// Returns how much of the size of volume `id` is backed by capacity in its pool, which may be overcommitted. `None` if
/// the volume does not exist.
pub fn coverage(state: &State, id: VolumeId) -> Option<Coverage> {
    let commitment = state.commitment(state.medium_of(id));
    Some(Coverage {
        covered_bytes: commitment.covered_bytes(state.volumes().get(&id)?.size_bytes),
        promised_bytes: commitment.promised_bytes,
        capacity_bytes: commitment.capacity_bytes,
        overcommitted: commitment.exceeds(state.settings().overcommit_percent),
    })
}
