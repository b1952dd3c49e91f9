//! The capacity and balance of each storage pool, and the health checks about them: full devices and misplaced
//! replicas.

use cairn_api::ProblemCode;
use cairn_api::admin::*;
use cairn_proto::ids::DeviceId;
use cairn_proto::units::ByteSize;

use super::compression::{Savings, overwrite_problem};
use crate::leader::ClusterView;
use crate::leader::heal::HealSettings;
use crate::leader::heal::balance::{BalanceResult, Phase};
use crate::leader::heal::decide::AvailabilityMap;
use crate::limits::{FORECAST_DAYS, NEARLY_FULL_PERCENT};
use crate::state::State;
use crate::state::access::{Access, Rpc};
use crate::state::nodes::space;
use crate::state::nodes::space::Fullness;

/// Returns the capacity and balancing status of each storage pool, and the pools' problems. Valid only on the leader.
pub(crate) fn survey(cluster: &ClusterView<'_>) -> (Vec<Pool>, Vec<Problem>) {
    let state = cluster.state;
    let view = cluster.leader.observations();
    let standings = AvailabilityMap::new(state, view, cluster.now, &HealSettings::of(state));
    let mut pools = Vec::new();
    let mut problems = Vec::new();
    let leftover = |device: &_| view.usage.leftover_bytes(state, device);
    let all_savings = Savings::by_medium(cluster, |device| standings.is_lost(device));
    for pool in state.pools(|device| standings.is_lost(device), leftover) {
        let verdict = view.balancing.pools.get(&pool.medium);
        let (balance, balance_message) = balance_of(state, verdict);
        let savings = all_savings.get(&pool.medium).copied().unwrap_or_default();
        let shown = Pool {
            medium: pool.medium.map(|medium| medium.to_string()),
            capacity_bytes: pool.capacity_bytes,
            used_bytes: pool.used_bytes,
            promised_bytes: state.commitment(pool.medium).promised_bytes,
            writable_bytes: pool.writable_bytes,
            replicas: pool.replicas as u32,
            fullest_device: pool.fullest.uuid.to_string(),
            fullest_node: node_of(state, &pool.fullest),
            fullest_percent: state.devices()[&pool.fullest].used_percent().min(100) as u32,
            full_in_days: state.days_until_full(&pool, cluster.clocks().stamp_ms()),
            balance: balance.into(),
            balance_message,
            balance_remaining_bytes: verdict.map_or(0, |verdict| verdict.remaining_bytes),
            data_bytes: savings.data_bytes,
            compressed_bytes: savings.compressed_bytes,
            saved_bytes: savings.saved_bytes,
            uncompressed_used_bytes: pool.used_bytes.saturating_add(savings.saved_bytes),
            estimated_writable_bytes: savings.data_fitting(pool.writable_bytes),
        };
        problems.extend(problem(state, &pool, &shown).map(|it| it.about(shown.medium())));
        problems.extend(overwrite_problem(&shown));
        pools.push(shown);
    }
    (pools, problems)
}

fn balance_of(state: &State, verdict: Option<&BalanceResult>) -> (BalanceState, String) {
    let is_paused = state.settings().balance_paused;
    let Some(verdict) = verdict.filter(|it| is_paused || it.phase != Phase::Paused) else {
        return (
            BalanceState::Unspecified,
            "unknown: the leader has not evaluated the balance yet".to_string(),
        );
    };
    let (kind, message) = match if is_paused { Phase::Paused } else { verdict.phase } {
        Phase::Balanced => (BalanceState::Balanced, "balanced".into()),
        Phase::Moving => (
            BalanceState::Moving,
            format!("moving replicas, about {} left", ByteSize(verdict.remaining_bytes)),
        ),
        Phase::Freeing => (
            BalanceState::Freeing,
            "devices are freeing the space of moved or deleted replicas".into(),
        ),
        Phase::Paused => (
            BalanceState::Paused,
            "paused; resume with `cairn balance resume`".into(),
        ),
        Phase::AwaitsRepairs => (BalanceState::Waiting, "waiting for repairs and drains to finish".into()),
        Phase::AwaitsDevices => (
            BalanceState::Waiting,
            "waiting for devices that are down or have just started".into(),
        ),
        Phase::Blocked => (
            BalanceState::Blocked,
            "no permitted replica move would improve the balance".into(),
        ),
    };
    let why = verdict
        .blocked
        .as_ref()
        .map(|(device, obstacles)| match obstacles.counts.is_empty() {
            true => format!(
                ": {} has no replica that can be moved (only replicas of healthy groups can)",
                state.describe_device(device)
            ),
            false => format!(
                ": no replica can be moved off {} ({obstacles})",
                state.describe_device(device)
            ),
        });
    let (low, high) = verdict.levels;
    (
        kind,
        format!(
            "{message} (device utilization {low} to {high} % of weighted capacity){}",
            why.unwrap_or_default()
        ),
    )
}

fn problem(state: &State, pool: &space::Pool, shown: &Pool) -> Option<Problem> {
    let has_space = pool.up_used_percent < NEARLY_FULL_PERCENT;
    let cure = match shown.balance() {
        BalanceState::Paused if has_space => {
            "Other devices have free space, but balancing is paused: run `cairn balance resume`"
        }
        BalanceState::Moving | BalanceState::Freeing if has_space => {
            "Cairn is moving replicas to devices with more free space"
        }
        BalanceState::Blocked if has_space => {
            "Replicas can't be moved to the devices with free space: `cairn balance status` shows why. Add a device \
             to the same node, or add a node"
        }
        BalanceState::Waiting if has_space => {
            "Other devices have free space, but balancing is waiting: `cairn balance status` shows why"
        }
        _ => "Add devices, or delete unneeded volumes and snapshots",
    };
    let device = state.describe_device(&pool.fullest);
    let percent = shown.fullest_percent;
    let others = match pool.nearly_full.saturating_sub(1) {
        0 => String::new(),
        count => format!(" ({count} more devices are at least {NEARLY_FULL_PERCENT} % full)"),
    };
    let (code, effect) = match state.devices()[&pool.fullest].fullness() {
        Fullness::Full => (ProblemCode::PoolFull, " and rejects new data"),
        _ if pool.is_closed => (ProblemCode::PoolFull, ", so new volumes can't be placed"),
        Fullness::Closed | Fullness::NearlyFull => (ProblemCode::NearlyFull, ""),
        Fullness::Normal => {
            let days = shown.full_in_days.filter(|days| *days < FORECAST_DAYS)?;
            let message = format!(
                "the {} devices will be full in about {days} days at the current growth rate. Add devices",
                shown.medium()
            );
            return Some(Problem::new(ProblemCode::NearlyFull, message));
        }
    };
    // Round down to a multiple of 5 %, so that the next write does not make the problem worse and end its mute.
    Some(
        Problem::new(code, format!("{device} is {percent} % full{others}{effect}. {cure}"))
            .with_extent((percent - percent % 5).into()),
    )
}

/// Returns a health problem if replicas are on devices that violate their volume's placement rules and no suitable
/// device can take them. Considers only volumes that the caller may see.
pub(crate) fn misplaced(cluster: &ClusterView<'_>, access: &Access) -> Option<Problem> {
    let mut groups = cluster.leader.observations().balancing.misplaced.without_target.iter();
    let group = groups.find(|id| cluster.may_access(access, Rpc::GetVolume, id.volume))?;
    let name = cluster.state.volumes()[&group.volume].display_name();
    let message = format!(
        "some replicas, such as those of volume `{name}`, are on devices that do not match the volume's medium or \
         profile, and no suitable device is available. `cairn explain heal` shows why"
    );
    Some(Problem::new(ProblemCode::ReplicasMisplaced, message))
}

pub(crate) fn node_of(state: &State, device: &DeviceId) -> String {
    let node = state.device(device).and_then(|device| state.node(device.node));
    node.map(|node| node.name.clone()).unwrap_or_default()
}
