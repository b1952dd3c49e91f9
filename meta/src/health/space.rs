//! The capacity and balance of each storage pool, and the health checks about them: full devices and misplaced replicas.

use cairn_api::ProblemCode;
use cairn_api::admin::*;
use cairn_proto::ids::DeviceId;
use cairn_proto::units::ByteSize;

use crate::leader::ClusterView;
use crate::leader::heal::HealSettings;
use crate::leader::heal::balance::{BalanceResult, Phase};
use crate::leader::heal::decide::AvailabilityMap;
use crate::limits::{FORECAST_DAYS, NEARLY_FULL_PERCENT};
use crate::state::access::{Access, Rpc};
use crate::state::space::Fullness;
use crate::state::{State, space};

/// Returns the capacity and balancing status of each storage pool, and the pools' problems. Valid only on the leader.
pub(crate) fn survey(cluster: &ClusterView<'_>) -> (Vec<Pool>, Vec<Problem>) {
    let state = cluster.state;
    let view = cluster.leader.observations();
    let standings = AvailabilityMap::new(state, view, cluster.now, &HealSettings::of(state));
    let mut pools = Vec::new();
    let mut problems = Vec::new();
    let leftover = |device: &_| view.usage.leftover_bytes(state, device);
    for pool in state.pools(|device| standings.is_lost(device), leftover) {
        let verdict = view.balancing.pools.get(&pool.medium);
        let (balance, balance_message) = balance_of(state, verdict);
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
        };
        problems.extend(problem(state, &pool, &shown).map(|it| it.about(shown.medium())));
        pools.push(shown);
    }
    (pools, problems)
}

fn balance_of(state: &State, verdict: Option<&BalanceResult>) -> (BalanceState, String) {
    let is_paused = state.settings().balance_paused;
    let Some(verdict) = verdict.filter(|it| is_paused || it.phase != Phase::Paused) else {
        return (
            BalanceState::Unspecified,
            "unknown: the leader looks in a moment".to_string(),
        );
    };
    let (kind, message) = match if is_paused { Phase::Paused } else { verdict.phase } {
        Phase::Balanced => (BalanceState::Balanced, "balanced".into()),
        Phase::Moving => (
            BalanceState::Moving,
            format!("moving, about {} left", ByteSize(verdict.remaining_bytes)),
        ),
        Phase::Freeing => (
            BalanceState::Freeing,
            "devices free the space of moved or deleted replicas".into(),
        ),
        Phase::Paused => (BalanceState::Paused, "paused until `cairn balance resume`".into()),
        Phase::AwaitsRepairs => (BalanceState::Waiting, "waits for repairs and drains".into()),
        Phase::AwaitsDevices => (
            BalanceState::Waiting,
            "waits for devices that are down or have just started".into(),
        ),
        Phase::Blocked => (BalanceState::Blocked, "no move would help".into()),
    };
    let why = verdict
        .blocked
        .as_ref()
        .map(|(device, obstacles)| match obstacles.counts.is_empty() {
            true => format!(": {} has no replica of a healthy group", state.describe_device(device)),
            false => format!(": no replica can leave {} ({obstacles})", state.describe_device(device)),
        });
    let (low, high) = verdict.levels;
    (
        kind,
        format!(
            "{message} (levels {low} to {high} % of the weighted capacity){}",
            why.unwrap_or_default()
        ),
    )
}

fn problem(state: &State, pool: &space::Pool, shown: &Pool) -> Option<Problem> {
    let has_space = space::percent(pool.used_bytes, pool.capacity_bytes) < NEARLY_FULL_PERCENT;
    let cure = match shown.balance() {
        BalanceState::Paused if has_space => "Other devices have room: run `cairn balance resume`",
        BalanceState::Moving | BalanceState::Freeing if has_space => "Cairn moves replicas to emptier devices",
        BalanceState::Blocked if has_space => {
            "The emptier devices can't help, and `cairn balance status` says why. Add a device beside it, or a node"
        }
        BalanceState::Waiting if has_space => {
            "Other devices have room, and `cairn balance status` says what Cairn waits for"
        }
        _ => "Add devices, or delete what is not needed",
    };
    let device = state.describe_device(&pool.fullest);
    let percent = shown.fullest_percent;
    let others = match pool.nearly_full.saturating_sub(1) {
        0 => String::new(),
        count => format!(" ({count} more at {NEARLY_FULL_PERCENT} % or above)"),
    };
    let (code, effect) = match state.devices()[&pool.fullest].fullness() {
        Fullness::Full => (ProblemCode::PoolFull, ", and refuses new data"),
        _ if pool.is_closed => (ProblemCode::PoolFull, ", so new volumes have no place"),
        Fullness::Closed | Fullness::NearlyFull => (ProblemCode::NearlyFull, ""),
        Fullness::Normal => {
            let days = shown.full_in_days.filter(|days| *days < FORECAST_DAYS)?;
            let message = format!(
                "the {} devices are full in about {days} days. Add devices",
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

/// Returns a problem if replicas violate their volume's profile and no device can take them. Considers only volumes
/// that the caller may see.
pub(crate) fn misplaced(cluster: &ClusterView<'_>, access: &Access) -> Option<Problem> {
    let mut groups = cluster.leader.observations().balancing.misplaced.without_target.iter();
    let group = groups.find(|id| cluster.may_access(access, Rpc::GetVolume, id.volume))?;
    let name = cluster.state.volumes()[&group.volume].display_name();
    let message = format!(
        "replicas do not fit their volume's medium or profile, such as those of `{name}`, and no device can take them. \
         `cairn explain heal` says why"
    );
    Some(Problem::new(ProblemCode::ReplicasMisplaced, message))
}

pub(crate) fn node_of(state: &State, device: &DeviceId) -> String {
    let node = state.device(device).and_then(|device| state.node(device.node));
    node.map(|node| node.name.clone()).unwrap_or_default()
}
