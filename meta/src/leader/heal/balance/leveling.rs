//! Evens out the fill levels of the devices in one storage pool.
//!
//! The devices' used bytes only trigger balancing. Moves are chosen by *planned* bytes: the size of the replicas that a
//! device will have once all moves finish. *Why:* 1. A replica has moved. 2. Its old device frees the space half a
//! minute later. 3. Until then that device seems as full as before, and too many replicas are moved off it. 4. Replicas
//! move back.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::{DeviceId, GroupId};
use cairn_proto::planted::Planted;

use super::room::{self, Relief};
use super::{Round, unwritten};
use crate::limits::{
    BALANCE_DEVICES, BALANCE_FILL_PERCENT, BALANCE_POINTS, BALANCE_REPLICAS_MAX, BALANCE_SOURCES_MAX, CLOSED_PERCENT,
};
use crate::state::model::{Device, DeviceState, MovePurpose, State};
use crate::state::nodes::space::{Fullness, percent};
use crate::state::placement::{Obstacle, Obstacles, Site, Vacancy};
use crate::state::policy::profiles::Medium;

/// One percentage point of a device's fill level. A fill level is the device's used bytes divided by its capacity
/// (scaled by the operator's weight for the device), expressed in millionths.
pub(super) const POINT: u64 = 10_000;

/// The current state of balancing in a storage pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Phase {
    /// The devices' fill levels are close enough; nothing needs to move.
    #[default]
    Balanced,
    Moving,
    /// All moves are done, but devices have yet to free the space of the old replicas.
    Freeing,
    Paused,
    AwaitsRepairs,
    /// Waiting for a device that is down, has just started, or has not reported its replicas.
    AwaitsDevices,
    /// The pool is uneven, but no permitted move would improve it.
    Blocked,
}

/// Result of one balancing round for a storage pool.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct BalanceResult {
    pub(crate) phase: Phase,
    /// Lowest and highest fill level among the pool's devices, in percent of a device's capacity as scaled by its
    /// operator-set weight.
    pub(crate) levels: (u64, u64),
    /// Estimated number of bytes that have yet to move.
    pub(crate) remaining_bytes: u64,
    /// Set if balancing is blocked: the fullest device, and the reasons why other devices cannot take any of its
    /// replicas.
    pub(crate) blocked: Option<(DeviceId, Obstacles)>,
}

#[derive(Clone, Copy)]
pub(super) struct PoolDevice<'a> {
    pub(super) id: DeviceId,
    pub(super) device: &'a Device,
    /// Number of bytes on the device. For an entry of `Pool::compared`, the amount that it will hold once all replica
    /// moves in progress finish; otherwise the amount that it uses now.
    pub(super) bytes: u64,
}

impl PoolDevice<'_> {
    pub(super) fn level_of(&self, bytes: u64) -> u64 {
        let level = u128::from(bytes) * u128::from(100 * POINT) / u128::from(self.device.weighted_bytes());
        // Cap the level so that adding several levels cannot overflow.
        level.min(u32::MAX.into()) as u64
    }

    pub(super) fn level(&self) -> u64 {
        self.level_of(self.bytes)
    }

    pub(super) fn percent_with(&self, more: u64) -> u64 {
        percent(self.bytes.saturating_add(more), self.device.capacity_bytes)
    }

    fn overflows(&self) -> bool {
        self.device.fullness() >= Fullness::Closed && self.percent_with(0) >= BALANCE_FILL_PERCENT
    }
}

/// Working state for balancing one storage pool during one round.
pub(super) struct Pool<'a> {
    medium: Option<Medium>,
    /// All devices of the pool, emptiest first, except those whose weight (the operator's factor for how much data a
    /// device should get) is 0.
    all: Vec<PoolDevice<'a>>,
    /// Lowest and highest fill level among the pool's devices, in millionths, computed from their currently used bytes.
    extremes: (u64, u64),
    is_uneven: bool,
    /// Whether the previous round found balancing in progress.
    has_begun: bool,
    /// The sample of devices between which replicas may move in this round.
    compared: Vec<PoolDevice<'a>>,
    lacks_reports: bool,
    blocked: Option<(DeviceId, Obstacles)>,
}

/// Groups the devices into pools by storage medium. `before` has the previous round's results, which show where
/// balancing is already in progress.
pub(super) fn pools<'a>(
    round: &Round<'a>,
    before: &BTreeMap<Option<Medium>, BalanceResult>,
) -> BTreeMap<Option<Medium>, Pool<'a>> {
    let mut by_medium: BTreeMap<Option<Medium>, Vec<PoolDevice<'a>>> = BTreeMap::new();
    for (&id, device) in round.state.devices() {
        if device.state == DeviceState::Active && !device.lost_writes {
            let bytes = device.used_bytes;
            by_medium
                .entry(device.medium())
                .or_default()
                .push(PoolDevice { id, device, bytes });
        }
    }
    let pool = |(medium, members)| {
        let has_ended = |it: &BalanceResult| matches!(it.phase, Phase::Balanced | Phase::Freeing | Phase::Blocked);
        (
            medium,
            Pool::new(round, medium, members, !before.get(&medium).is_none_or(has_ended)),
        )
    };
    by_medium.into_iter().map(pool).collect()
}

impl<'a> Pool<'a> {
    fn new(round: &Round<'a>, medium: Option<Medium>, mut all: Vec<PoolDevice<'a>>, has_begun: bool) -> Pool<'a> {
        let closed = Vec::from_iter(
            all.iter()
                .copied()
                .filter(|it| it.device.fullness() >= Fullness::Closed),
        );
        all.retain(|member| member.device.weight() > 0);
        all.sort_by_cached_key(PoolDevice::level);
        let stays = |it: &&PoolDevice<'a>| !round.availability.is_lost(&it.id) && !round.state.is_draining(&it.id);
        let ends = [all.iter().find(stays), all.iter().rfind(stays)];
        let [low, high] = ends.map(|member| member.map_or(0, PoolDevice::level));
        let is_uneven = has_begun || moves_in(round, medium).count() > 0 || high - low > BALANCE_POINTS.0 * POINT;
        let mut compared = Vec::new();
        let mut lacks_reports = false;
        let mut seen = BTreeSet::new();
        if is_uneven || !closed.is_empty() {
            let free = all
                .iter()
                .filter(stays)
                .filter(|it| round.traffic.has_free_slot(&it.id));
            let outer = free
                .clone()
                .take(BALANCE_DEVICES)
                .chain(free.rev().take(BALANCE_DEVICES));
            // Also sample other devices: if the fullest and the emptiest cannot exchange anything, they must not block
            // the rest.
            let others = [&all, &closed].map(|list| sample(list.iter(), BALANCE_DEVICES, round.number));
            let chosen = ends
                .into_iter()
                .flatten()
                .chain(outer)
                .chain(others.into_iter().flatten().filter(stays));
            for member in chosen.filter(|member| seen.insert(member.id)) {
                match planned_bytes(round, &member.id) {
                    Some(bytes) => compared.push(PoolDevice { bytes, ..*member }),
                    None => lacks_reports = true,
                }
            }
        }
        Pool {
            medium,
            all,
            extremes: (low, high),
            is_uneven,
            has_begun,
            compared,
            lacks_reports,
            blocked: None,
        }
    }

    /// Moves replicas off devices that are nearly too full to accept writes. These moves do not wait for repairs,
    /// because a repair may need the space.
    pub(super) fn relieve_full_devices(&mut self, round: &mut Round<'a>, relief: &mut BTreeMap<DeviceId, Relief>) {
        if !round.state.settings().balance_paused {
            self.exchange(round, MovePurpose::Full, |from, _| from.overflows());
        }
        room::assess(round, &self.compared, self.lacks_reports, relief);
        self.compared.retain(|member| member.device.weight() > 0);
    }

    /// Starts replica moves from fuller devices to emptier ones, and returns the pool's balancing status.
    pub(super) fn level(mut self, round: &mut Round<'a>) -> BalanceResult {
        let begun_before = round.begun.len();
        let unwritten_awaits = unwritten::level(round, &self.all, self.has_begun);
        for moved in &round.begun[begun_before..] {
            let id = GroupId {
                volume: moved.volume,
                index: moved.index,
            };
            self.shift(
                moved.from,
                moved.to,
                round.observations.usage.replica_bytes(id, &moved.from).unwrap_or(0),
            );
        }
        let (low, high) = self.planned_extremes();
        let is_due = self.is_uneven && high - low > BALANCE_POINTS.1 * POINT;
        let is_paused = round.state.settings().balance_paused;
        let awaits_devices = self.lacks_reports || !self.compared.iter().all(|it| round.is_steady(&it.id));
        let is_moving = |round: &Round<'a>, medium| moves_in(round, medium).count() > 0;
        if is_due && !is_paused && !round.traffic.has_repairs && !round.observations.planted.is(Planted::LeftUnbalanced)
        {
            let differ =
                |from: &PoolDevice<'_>, to: &PoolDevice<'_>| from.level() > to.level() + BALANCE_POINTS.1 * POINT;
            // Prefer moves across the midpoint. Otherwise two full devices would exchange replicas while the empty ones
            // are busy, and those replicas would move twice.
            let middle = low.midpoint(high);
            self.exchange(round, MovePurpose::Balance, |from, to| {
                differ(from, to) && (to.level()..=from.level()).contains(&middle)
            });
            if !is_moving(round, self.medium) && !awaits_devices {
                self.exchange(round, MovePurpose::Balance, differ);
            }
        }
        let is_wide = |(low, high): (u64, u64)| high - low > BALANCE_POINTS.0 * POINT;
        let frees = |it: &PoolDevice<'_>| round.observations.usage.leftover_bytes(round.state, &it.id) > 0;
        let phase = match is_due || (self.is_uneven && self.lacks_reports) {
            _ if is_paused => Phase::Paused,
            _ if is_moving(round, self.medium) => Phase::Moving,
            true if round.traffic.has_repairs => Phase::AwaitsRepairs,
            true if awaits_devices => Phase::AwaitsDevices,
            _ if is_wide(self.extremes) && self.compared.iter().any(frees) => Phase::Freeing,
            _ if is_wide((low, high)) => Phase::Blocked,
            _ if is_wide(self.extremes) => Phase::Freeing,
            _ => unwritten_awaits.unwrap_or(Phase::Balanced),
        };
        let under_way = moves_in(round, self.medium).filter_map(|id| round.observations.usage.stored_bytes(id));
        let to_come = if is_due && !matches!(phase, Phase::Blocked | Phase::Balanced | Phase::Freeing) {
            self.surplus_bytes(round)
        } else {
            0
        };
        BalanceResult {
            phase,
            levels: (
                percent(self.extremes.0, 100 * POINT),
                percent(self.extremes.1, 100 * POINT),
            ),
            remaining_bytes: under_way.fold(to_come, u64::saturating_add),
            blocked: self.blocked.filter(|_| phase == Phase::Blocked),
        }
    }

    /// Accounts for a move of `bytes` bytes that has just started.
    fn shift(&mut self, from: DeviceId, to: DeviceId, bytes: u64) {
        for member in &mut self.compared {
            if member.id == from {
                member.bytes = member.bytes.saturating_sub(bytes);
            } else if member.id == to {
                member.bytes = member.bytes.saturating_add(bytes);
            }
        }
    }

    fn planned_extremes(&self) -> (u64, u64) {
        let levels = self.compared.iter().map(PoolDevice::level);
        (levels.clone().min().unwrap_or(0), levels.max().unwrap_or(0))
    }

    /// Returns the total number of bytes by which devices exceed the pool's mean fill level.
    fn surplus_bytes(&self, round: &Round<'a>) -> u64 {
        let planned = BTreeMap::from_iter(self.compared.iter().map(|it| (it.id, it.bytes)));
        let counted = self.all.iter().filter(|it| !round.availability.is_lost(&it.id));
        let pairs = counted.map(|it| {
            (
                *planned.get(&it.id).unwrap_or(&it.bytes) as f64,
                it.device.weighted_bytes() as f64,
            )
        });
        let (bytes, room) = pairs.clone().fold((0.0, 0.0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        pairs.map(|it| (it.0 - it.1 * bytes / room).max(0.0)).sum::<f64>() as u64
    }

    /// Starts replica moves between the device pairs that `is_pair` allows, beginning with the fullest source and the
    /// emptiest target.
    fn exchange(
        &mut self,
        round: &mut Round<'a>,
        purpose: MovePurpose,
        is_pair: impl Fn(&PoolDevice<'_>, &PoolDevice<'_>) -> bool,
    ) {
        let mut stuck = BTreeSet::new();
        while stuck.len() < BALANCE_SOURCES_MAX {
            self.compared.sort_by_key(|member| (member.level(), member.id));
            let is_source = |it: &&PoolDevice<'a>| {
                !stuck.contains(&it.id) && round.traffic.has_free_slot(&it.id) && is_pair(it, &self.compared[0])
            };
            let sources = Vec::from_iter(self.compared.iter().rev().filter(is_source));
            // After a failure, rotate through the sources so that none starves behind those that are stuck.
            let turn = if stuck.is_empty() {
                0
            } else {
                round.number % sources.len().max(1)
            };
            let Some(&&from) = sources.get(turn) else { return };
            match self.best_move(round, &from, purpose, &is_pair) {
                Ok((id, vacancy, to)) => {
                    let cause = format!(
                        "balancing: the source device is {} % full, the target device {} %",
                        from.percent_with(0),
                        to.percent_with(0)
                    );
                    round.spares.reserve(&vacancy, to.id);
                    round.begin(id, (from.id, to.id), purpose, cause);
                    self.shift(from.id, to.id, vacancy.bytes);
                }
                Err(obstacles) => {
                    self.blocked.get_or_insert((from.id, obstacles));
                    stuck.insert(from.id);
                }
            }
        }
    }

    /// Chooses the next balancing move off device `from`: the emptiest device that can take one of its replicas, and
    /// the replica whose move evens out the two most. Among similar gains, prefers a move that puts the group on a
    /// combination of devices that other groups already use. If no move is possible, returns the reasons.
    fn best_move(
        &self,
        round: &Round<'a>,
        from: &PoolDevice<'a>,
        purpose: MovePurpose,
        is_pair: impl Fn(&PoolDevice<'_>, &PoolDevice<'_>) -> bool,
    ) -> Result<(GroupId, Vacancy<'a>, PoolDevice<'a>), Obstacles> {
        let mut offers = movable_replicas(round, &from.id);
        let mut obstacles = Obstacles::default();
        for to in self.compared.iter().filter(|to| to.id != from.id) {
            let judge = |vacancy: &Vacancy<'a>| {
                round.spares.check_eligible(vacancy, &to.id)?;
                Obstacle::Maintenance.when(round.state.is_in_maintenance(&to.id))?;
                Obstacle::Down.when(!round.is_steady(&to.id))?;
                Obstacle::NoGain.when(!is_pair(from, to))?;
                let gain = gain(from, to, vacancy.bytes, purpose, round.observations.planted)?;
                Obstacle::Busy.when(!round.traffic.has_free_slot(&to.id))?;
                Ok(Reverse((
                    gain.checked_ilog2(),
                    round.spares.is_known_set(vacancy, &to.id),
                    gain,
                )))
            };
            // Pick the best replica, or else the obstacle of the replica that passed the most checks.
            let verdicts = offers
                .iter()
                .map(|(_, vacancy)| judge(vacancy).map_err(Reverse::<Obstacle>));
            let Some((verdict, at)) = verdicts.zip(0..).min() else {
                break;
            };
            if obstacles.count(verdict.map_err(|obstacle| obstacle.0)).is_some() {
                let (id, vacancy) = offers.swap_remove(at);
                return Ok((id, vacancy, *to));
            }
        }
        Err(obstacles)
    }
}

/// Scores how much moving `bytes` bytes from `from` to `to` improves the balance. Scores are comparable only for the
/// same pair of devices.
fn gain(
    from: &PoolDevice<'_>,
    to: &PoolDevice<'_>,
    bytes: u64,
    purpose: MovePurpose,
    planted: Planted,
) -> Result<u128, Obstacle> {
    if purpose == MovePurpose::Full {
        return Obstacle::NoRoom
            .when(to.percent_with(bytes) >= CLOSED_PERCENT - 1)
            .map(|()| bytes.into());
    }
    // Replicas leave a full device until it is below this level, so the same limit here keeps weights from moving them
    // back.
    Obstacle::NoRoom.when(to.percent_with(bytes) >= BALANCE_FILL_PERCENT)?;
    let gap = from.level() - to.level();
    let step = from.level_of(bytes) + to.level_of(bytes);
    // The sum of squares falls while `step < 2 × gap`. The margin keeps a guest's writes from reversing the move.
    Obstacle::NoGain.when(2 * step > 3 * gap && !planted.is(Planted::BalanceOvershoots))?;
    Ok(u128::from(bytes) * u128::from((2 * gap).saturating_sub(step)))
}

/// Returns a sample of the non-empty replicas on device `from`.
pub(super) fn replicas_with_data(round: &Round<'_>, from: &DeviceId) -> Vec<GroupId> {
    let has_data = |id: &GroupId| {
        round
            .observations
            .usage
            .stored_bytes(*id)
            .is_some_and(|bytes| bytes > 0)
    };
    let groups = Vec::from_iter(round.state.groups_on(from).iter().copied().filter(has_data));
    sample(groups.into_iter(), BALANCE_REPLICAS_MAX, round.number).collect()
}

/// Returns a sample of the non-empty replicas that may move off device `from` now.
fn movable_replicas<'a>(round: &Round<'a>, from: &DeviceId) -> Vec<(GroupId, Vacancy<'a>)> {
    let sampled = replicas_with_data(round, from).into_iter();
    let movable = sampled.filter(|id| round.may_move(*id, from));
    movable.map(|id| (id, vacancy_for_space(round, id, from))).collect()
}

/// Returns the requirements for a device that takes the replica of group `id` in order to free space on `from`.
pub(super) fn vacancy_for_space<'a>(round: &Round<'a>, id: GroupId, from: &DeviceId) -> Vacancy<'a> {
    let site = Site::of(round.state, from).filter(|_| !round.observations.planted.is(Planted::BalanceCloser));
    // The one percentage point of margin covers the replica's index.
    round
        .vacancy(id, *from)
        .keeping_floor(id.volume)
        .no_closer_than(site)
        .below(CLOSED_PERCENT - 1)
}

/// Samples at most `count` evenly spaced items. The offset rotates with `round`, so every item is eventually chosen.
pub(super) fn sample<I: ExactSizeIterator>(items: I, count: usize, round: usize) -> impl Iterator<Item = I::Item> {
    let step = items.len().div_ceil(count).max(1);
    items.skip(round % step).step_by(step)
}

fn moves_in(round: &Round<'_>, medium: Option<Medium>) -> impl Iterator<Item = GroupId> {
    let moves = round.traffic.moves.iter();
    moves.filter_map(move |(id, to)| (round.state.devices()[to].medium() == medium).then_some(*id))
}

/// Returns the total size of the replicas that `device` will have once all moves finish, or `None` if one of their
/// sizes has not been reported yet.
fn planned_bytes(round: &Round<'_>, device: &DeviceId) -> Option<u64> {
    let usage = &round.observations.usage;
    let has_reported = usage.has_full_report(device);
    planned_replicas(round.state, device).try_fold(0u64, |sum, id| {
        Some(sum.saturating_add(usage.replica_bytes(id, device).or(has_reported.then_some(0))?))
    })
}

/// Iterates over the groups of which `device` will have a replica once all moves finish.
pub(super) fn planned_replicas<'a>(state: &'a State, device: &'a DeviceId) -> impl Iterator<Item = GroupId> + 'a {
    let leaves = move |id: &GroupId| {
        let volume = &state.volumes()[&id.volume];
        let group = &state.groups()[id];
        let is_surplus = group.in_sync.len() >= volume.replicas.into() && !group.in_sync.contains(device);
        group
            .moving
            .as_ref()
            .map_or(is_surplus, |moving| moving.from == *device)
    };
    let groups = state.groups_on(device).iter().copied();
    groups.filter(move |id| !state.unhealthy_groups().contains(id) || !leaves(id))
}
