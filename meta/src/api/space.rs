//! The gRPC service `Space` (placement profiles, balancing and `cairn explain heal`), and the capacity information in
//! the cluster status.

use cairn_api::admin::*;
use cairn_api::{Code, ProblemCode};
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use tonic::Status;

use super::call::Call;
use super::convert::{invalid, spread, to_failure_domain};
use super::volumes::{edits, to_u8};
use crate::heal::balance::{BalanceResult, Phase};
use crate::heal::decide::AvailabilityMap;
use crate::heal::{HealSettings, explain};
use crate::limits::{BALANCE_MOVES, DEFAULT_REPLICAS, FORECAST_DAYS, NEARLY_FULL_PERCENT};
use crate::server::driver::Context;
use crate::state::access::{Access, Rpc};
use crate::state::labels::edited;
use crate::state::model::Spread;
use crate::state::profiles::{self, Medium};
use crate::state::space::{self, Fullness};
use crate::state::{Refusal, State, command};

service! {
    "cairn.admin.v1.Space" {
        ListProfiles: unary(list_profiles),
        SetProfile: unary(set_profile),
        DeleteProfile: unary(delete_profile),
        GetBalance: unary(get_balance),
        ExplainHeal: unary(explain_heal),
    }
}

/// Parses a storage medium from `name`. Returns `None` if `name` equals the keyword given in `none`.
pub(super) fn medium(name: &str, none: &str) -> Result<Option<Medium>, Refusal> {
    match Medium::from_name(name) {
        None if name != none => Err(invalid(format!("a medium is nvme, ssd, hdd, file or {none}"))),
        medium => Ok(medium),
    }
}

fn to_profiles(state: &State) -> Profiles {
    let profiles = state.settings().profiles.iter().map(|(name, profile)| Profile {
        name: name.clone(),
        medium: profile.medium.map(|medium| medium.to_string()),
        labels: profile.labels.clone(),
        replicas: profile.replicas.into(),
        write_quorum: profile.write_quorum.into(),
        failure_domain: to_failure_domain(profile.spread).into(),
        volumes: state.volumes_in_profile(name),
        limits: Limits::of(profile.qos),
    });
    Profiles {
        profiles: profiles.collect(),
    }
}

async fn list_profiles(call: Call, _: ListProfilesRequest) -> Result<Profiles, Status> {
    call.read(|world, _| Ok(to_profiles(world.state))).await
}

async fn set_profile(call: Call, request: SetProfileRequest) -> Result<Profile, Status> {
    let name = request.name.clone();
    let response = call.propose(
        |world, _| changed_profile(world.state, request).map(Into::into),
        move |_, world| {
            let mut all = to_profiles(world.state).profiles.into_iter();
            all.find(|profile| profile.name == name).unwrap_or_default()
        },
    );
    response.await
}

fn changed_profile(state: &State, request: SetProfileRequest) -> Result<command::SetProfile, Refusal> {
    let name = request.name;
    let default = profiles::Profile {
        medium: None,
        labels: Default::default(),
        replicas: DEFAULT_REPLICAS,
        write_quorum: DEFAULT_REPLICAS / 2 + 1,
        spread: Spread::Host,
        qos: Default::default(),
    };
    let old = if request.create {
        &default
    } else {
        state.profile(&name)?
    };
    let quorum = request
        .write_quorum
        .or(request.replicas.map(|replicas| replicas / 2 + 1));
    let new = profiles::Profile {
        medium: request.medium.map_or(Ok(old.medium), |name| medium(&name, "any"))?,
        labels: edited(
            &old.labels,
            &edits(request.set_labels.into_iter(), request.remove_labels),
        ),
        replicas: request
            .replicas
            .map_or(Ok(old.replicas), |it| to_u8(it, "number of replicas"))?,
        write_quorum: quorum.map_or(Ok(old.write_quorum), |it| to_u8(it, "write quorum"))?,
        spread: match request.failure_domain {
            0 => old.spread,
            number => spread(number)?,
        },
        qos: request.limits.unwrap_or_default().applied_to(old.qos),
    };
    if request.create && state.profile(&name).is_ok_and(|known| *known != new) {
        let message = format!("there is another profile `{name}` already: change it with `cairn profile set {name}`");
        return Err(Refusal::new(Code::NameTaken, message));
    }
    let profile = Some(new);
    Ok(command::SetProfile { name, profile })
}

async fn delete_profile(call: Call, DeleteProfileRequest { name }: DeleteProfileRequest) -> Result<Profiles, Status> {
    let delete = command::SetProfile { name, profile: None };
    call.propose(|_, _| Ok(delete.into()), |_, world| to_profiles(world.state))
        .await
}

fn node_of(state: &State, device: &DeviceId) -> String {
    let node = state.device(device).and_then(|device| state.node(device.node));
    node.map(|node| node.name.clone()).unwrap_or_default()
}

async fn get_balance(call: Call, _: GetBalanceRequest) -> Result<Balance, Status> {
    let read = call.read(|world, access| {
        let state = world.state;
        let view = &world.leader.heal;
        let moves = state
            .resolve(state.groups_in_transition())
            .filter_map(|(id, volume, group)| {
                let moving = group
                    .optional_move()
                    .filter(|_| world.may_access(access, Rpc::GetVolume, id.volume))?;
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
            pools: survey(world).0,
            moves: moves.take(BALANCE_MOVES.1).collect(),
        })
    });
    read.await
}

async fn explain_heal(mut call: Call, request: ExplainHealRequest) -> Result<ExplainHealResponse, Status> {
    let only = request
        .volume
        .map(|volume| call.target_volume(Some(volume)))
        .transpose()?;
    let read = call.read(move |world, access| {
        let state = world.state;
        state.check_not_recovering()?;
        let only = only.map(|volume| state.find(&volume)).transpose()?.map(|(id, _)| id);
        let is_visible = |id| world.may_access(access, Rpc::ExplainHeal, id);
        let (found, more) = explain::explain(state, &world.leader.heal, world.now, only, is_visible);
        let replicas = found.into_iter().map(|it| ReplicaExplanation {
            volume: state.volumes()[&it.group.volume].display_name(),
            group: it.group.index.0.into(),
            device: it.device.uuid.to_string(),
            node: node_of(state, &it.device),
            replicas_reachable: it.reachable as u32,
            replicas_wanted: state.volumes()[&it.group.volume].replicas.into(),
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
            pools: survey(world).0,
            some_unknown: world.is_anything_unknown(),
        })
    });
    read.await
}

/// Returns how much of the size of volume `id` is backed by capacity in its pool, which may be overcommitted. `None` if
/// the volume does not exist.
pub(super) fn coverage(state: &State, id: VolumeId) -> Option<Coverage> {
    let commitment = state.commitment(state.medium_of(id));
    Some(Coverage {
        covered_bytes: commitment.covered_bytes(state.volumes().get(&id)?.size_bytes),
        promised_bytes: commitment.promised_bytes,
        capacity_bytes: commitment.capacity_bytes,
        overcommitted: commitment.exceeds(state.settings().overcommit_percent),
    })
}

/// Returns the capacity and balancing status of each storage pool, and the pools' problems. Valid only on the leader.
pub(super) fn survey(world: &Context<'_>) -> (Vec<Pool>, Vec<Problem>) {
    let state = world.state;
    let view = &world.leader.heal;
    let standings = AvailabilityMap::new(state, view, world.now, &HealSettings::of(state));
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
            full_in_days: state.days_until_full(&pool, world.clocks().stamp_ms()),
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
    let has_room = space::percent(pool.used_bytes, pool.capacity_bytes) < NEARLY_FULL_PERCENT;
    let cure = match shown.balance() {
        BalanceState::Paused if has_room => "Other devices have room: run `cairn balance resume`",
        BalanceState::Moving | BalanceState::Freeing if has_room => "Cairn moves replicas to emptier devices",
        BalanceState::Blocked if has_room => {
            "The emptier devices can't help, and `cairn balance status` says why. Add a device beside it, or a node"
        }
        BalanceState::Waiting if has_room => {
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
pub(super) fn misplaced(world: &Context<'_>, access: &Access) -> Option<Problem> {
    let mut groups = world.leader.heal.balancing.misplaced.without_target.iter();
    let group = groups.find(|id| world.may_access(access, Rpc::GetVolume, id.volume))?;
    let name = world.state.volumes()[&group.volume].display_name();
    let message = format!(
        "replicas do not fit their volume's medium or profile, such as those of `{name}`, and no device can take them. \
         `cairn explain heal` says why"
    );
    Some(Problem::new(ProblemCode::ReplicasMisplaced, message))
}

/// Updates the storage pool metrics. They are 0 on a server that is not the leader.
pub(super) fn update_metrics(world: &Context<'_>) {
    let pools = if world.is_leader { survey(world).0 } else { Vec::new() };
    for medium in Medium::ALL.map(Medium::as_str) {
        let pool = pools
            .iter()
            .find(|pool| pool.medium() == medium)
            .cloned()
            .unwrap_or_default();
        let set = |name: &'static str, value: f64| metrics::gauge!(name, "medium" => medium).set(value);
        set("cairn_meta_pool_capacity_bytes", pool.capacity_bytes as f64);
        set("cairn_meta_pool_used_bytes", pool.used_bytes as f64);
        set("cairn_meta_pool_promised_bytes", pool.promised_bytes as f64);
        set("cairn_meta_pool_writable_bytes", pool.writable_bytes as f64);
        set("cairn_meta_pool_fullest_ratio", f64::from(pool.fullest_percent) / 100.0);
        set(
            "cairn_meta_balance_remaining_bytes",
            pool.balance_remaining_bytes as f64,
        );
    }
}
