//! Evens out the *unwritten* bytes of a pool's devices: the space that their replicas may still take (rule L5).
//!
//! *Why:* 1. A thin volume has many empty replicas on three devices. 2. Three more devices are added, and half of the
//! data moves there. 3. The guest writes on, to the empty replicas. 4. The old devices are full while the new ones are
//! half empty, and each replica that must move now is a full one.
//!
//! Only empty and nearly empty replicas move for this purpose, so it costs little or no copying.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::{DeviceId, GroupId};
use cairn_proto::planted::Planted;

use super::Round;
use super::leveling::{POINT, Phase, PoolDevice, planned_replicas, sample, vacancy_for_space};
use crate::limits::{
    BALANCE_DEVICES, BALANCE_FILL_PERCENT, BALANCE_POINTS, BALANCE_REPLICAS_MAX, BALANCE_SOURCES_MAX,
    NEARLY_EMPTY_DIVISOR, NEARLY_FULL_PERCENT,
};
use crate::state::model::MovePurpose;

/// A device with its used and unwritten bytes.
#[derive(Clone, Copy)]
struct Load<'a> {
    member: PoolDevice<'a>,
    unwritten: u128,
}

impl Load<'_> {
    /// Converts `bytes` to a fill level of this device. Unwritten bytes can be any multiple of the capacity.
    fn level_of(&self, bytes: u128) -> u128 {
        bytes.saturating_mul(u128::from(100 * POINT)) / u128::from(self.member.device.weighted_bytes())
    }

    fn level(&self) -> u128 {
        self.level_of(self.unwritten)
    }

    /// Returns the fill level that the device would reach if its volumes were completely written.
    fn final_level(&self) -> u128 {
        self.level_of(self.unwritten + u128::from(self.member.bytes))
    }

    /// Returns the number of points by which this device is ahead of `other`, both in unwritten bytes and in its final
    /// level. A device on which the volumes cannot come near the capacity is ahead of none.
    fn lead_over(&self, other: &Load<'_>) -> u128 {
        if self.final_level() < u128::from(NEARLY_FULL_PERCENT * POINT) {
            return 0;
        }
        let unwritten = self.level().saturating_sub(other.level());
        unwritten.min(self.final_level().saturating_sub(other.final_level()))
    }
}

/// The used and unwritten bytes of one replica.
#[derive(Clone, Copy)]
struct Replica {
    id: GroupId,
    /// The bytes after compression.
    used: u64,
    /// The bytes before compression, which a move copies.
    raw: u64,
    /// The bytes by which the replica can grow. They include what compression saves, since overwrites can undo that.
    unwritten: u64,
}

impl Replica {
    fn of(round: &Round<'_>, id: GroupId, device: &DeviceId) -> Option<Replica> {
        let usage = &round.observations.usage;
        let used = usage
            .replica_bytes(id, device)
            .or_else(|| usage.known_bytes(round.state, id))?;
        let size = round.state.volumes()[&id.volume].group_bytes(id.index);
        let unwritten = size.saturating_sub(used);
        let raw = usage.of_group(id).unwrap_or(0);
        Some(Replica {
            id,
            used,
            raw,
            unwritten,
        })
    }

    fn is_nearly_empty(&self) -> bool {
        self.raw <= self.used.saturating_add(self.unwritten) / NEARLY_EMPTY_DIVISOR
    }

    /// Returns a rank under which the first replicas are evenly spaced over their volume (Fibonacci hashing), so that
    /// a guest that writes sequentially alternates between the old and the new devices.
    fn rank(&self) -> u16 {
        u16::from(self.id.index.0).wrapping_mul(40_503)
    }
}

/// Starts moves that even out the unwritten bytes of the devices in `all`. Returns the phase in which the pool waits,
/// if such moves may be necessary but cannot start yet.
pub(super) fn level<'a>(round: &mut Round<'a>, all: &[PoolDevice<'a>], has_begun: bool) -> Option<Phase> {
    if round.state.settings().balance_paused || round.observations.planted.is(Planted::UnwrittenIgnored) {
        return None;
    }
    let candidates = candidates(round, all, has_begun)?;
    if round.traffic.has_repairs {
        return Some(Phase::AwaitsRepairs);
    }
    let mut loads = Vec::from_iter(candidates.iter().filter_map(|it| planned_load(round, *it)));
    let awaits_devices = loads.len() < candidates.len() || !candidates.iter().all(|it| round.is_steady(&it.id));
    loads.retain(|it| round.is_steady(&it.member.id));
    let mut stuck = BTreeSet::new();
    while stuck.len() < BALANCE_SOURCES_MAX && round.traffic.admits_empty_move() {
        loads.sort_by_key(|it| (it.level(), it.member.id));
        let is_source = |from: &&Load<'a>| {
            !stuck.contains(&from.member.id) && loads.iter().any(|to| from.lead_over(to) > points(BALANCE_POINTS.1))
        };
        let sources = Vec::from_iter(loads.iter().rev().filter(is_source));
        // After a failure, rotate through the sources so that none starves behind those that are stuck.
        let turn = round.number * stuck.len().min(1) % sources.len().max(1);
        let Some(&&from) = sources.get(turn) else { break };
        let Some((replica, to)) = best_move(round, &from, &loads) else {
            stuck.insert(from.member.id);
            continue;
        };
        let ends = (from.member.id, to.member.id);
        let cause = format!(
            "balancing: volumes may still write {} % of the source device's capacity, and {} % of the target's",
            from.level() / points(1),
            to.level() / points(1)
        );
        let vacancy = vacancy_for_space(round, replica.id, &ends.0).of_size(Some(replica.used));
        round.spares.reserve(&vacancy, ends.1);
        round.begin(replica.id, ends, MovePurpose::Balance, cause);
        loads.iter_mut().for_each(|load| shift(load, replica, ends));
    }
    awaits_devices.then_some(Phase::AwaitsDevices)
}

fn points(count: u64) -> u128 {
    u128::from(count * POINT)
}

/// Returns a sample of the devices to compare, or `None` if the pool is even. Uses only totals that the state has for
/// each device, so an even pool costs no pass over its replicas.
fn candidates<'a>(round: &Round<'a>, all: &[PoolDevice<'a>], has_begun: bool) -> Option<Vec<PoolDevice<'a>>> {
    let stays = |it: &&PoolDevice<'a>| !round.availability.is_lost(&it.id) && !round.state.is_draining(&it.id);
    let estimate = |member: &PoolDevice<'a>| Load {
        member: *member,
        unwritten: round
            .state
            .promised_bytes(&member.id)
            .saturating_sub(member.bytes.into()),
    };
    let mut loads = Vec::from_iter(all.iter().filter(stays).map(estimate));
    loads.sort_by_cached_key(Load::level);
    let outer = loads.iter().take(BALANCE_DEVICES);
    let outer = outer.chain(loads.iter().rev().take(BALANCE_DEVICES));
    let chosen = outer.chain(sample(loads.iter(), BALANCE_DEVICES, round.number));
    let chosen = BTreeMap::from_iter(chosen.map(|it| (it.member.id, it)));
    let threshold = points(if has_begun { BALANCE_POINTS.1 } else { BALANCE_POINTS.0 });
    let leads = |from: &&Load<'a>| chosen.values().any(|to| from.lead_over(to) > threshold);
    let is_uneven = chosen.values().any(leads);
    is_uneven.then(|| chosen.values().map(|it| it.member).collect())
}

/// Returns the load that `member` will have once all moves finish, or `None` if a size has not been reported yet.
fn planned_load<'a>(round: &Round<'a>, member: PoolDevice<'a>) -> Option<Load<'a>> {
    let mut load = Load {
        member: PoolDevice { bytes: 0, ..member },
        unwritten: 0,
    };
    for id in planned_replicas(round.state, &member.id) {
        let replica = Replica::of(round, id, &member.id)?;
        load.member.bytes = load.member.bytes.saturating_add(replica.used);
        load.unwritten += u128::from(replica.unwritten);
    }
    for moved in &round.begun {
        let id = GroupId {
            volume: moved.volume,
            index: moved.index,
        };
        shift(&mut load, Replica::of(round, id, &moved.from)?, (moved.from, moved.to));
    }
    Some(load)
}

/// Updates `load` for a move of `replica`.
fn shift(load: &mut Load<'_>, replica: Replica, (from, to): (DeviceId, DeviceId)) {
    if load.member.id == from {
        load.member.bytes = load.member.bytes.saturating_sub(replica.used);
        load.unwritten = load.unwritten.saturating_sub(replica.unwritten.into());
    } else if load.member.id == to {
        load.member.bytes = load.member.bytes.saturating_add(replica.used);
        load.unwritten += u128::from(replica.unwritten);
    }
}

/// Chooses a replica to move off `from`, and the first device in `loads` that can take one.
fn best_move<'a>(round: &Round<'a>, from: &Load<'a>, loads: &[Load<'a>]) -> Option<(Replica, Load<'a>)> {
    let source = from.member.id;
    let replicas = round.state.groups_on(&source).iter();
    let replicas = replicas.filter_map(|id| Replica::of(round, *id, &source));
    let is_free = |id: GroupId| !round.changing.contains(&id) && !round.awaits_other_moves(id);
    let replicas = Vec::from_iter(replicas.filter(|it| it.is_nearly_empty() && is_free(it.id)));
    let offers = sample(replicas.into_iter(), BALANCE_REPLICAS_MAX, round.number)
        .filter(|it| round.state.groups()[&it.id].in_sync.contains(&source) && round.may_move(it.id, &source))
        .map(|it| (it, vacancy_for_space(round, it.id, &source).of_size(Some(it.used))));
    let offers = Vec::from_iter(offers);
    let mut targets = loads.iter().filter(|to| from.lead_over(to) > points(BALANCE_POINTS.1));
    targets.find_map(|to| {
        let target = &to.member.id;
        let has_slots = round.traffic.has_free_slot(&source) && round.traffic.has_free_slot(target);
        let possible = offers.iter().filter(|(replica, vacancy)| {
            (replica.used == 0 || has_slots)
                && helps(*replica, from, to, loads)
                && round.spares.check_eligible(vacancy, target).is_ok()
        });
        let best = possible.min_by_key(|(replica, vacancy)| {
            (
                replica.used > 0,
                Reverse(replica.unwritten.checked_ilog2()),
                !round.spares.is_known_set(vacancy, target),
                replica.rank(),
            )
        });
        best.map(|(replica, _)| (*replica, *to))
    })
}

/// Whether moving `replica` evens out the unwritten bytes without making the fill levels of `loads` uneven.
fn helps(replica: Replica, from: &Load<'_>, to: &Load<'_>, loads: &[Load<'_>]) -> bool {
    let step = from.level_of(replica.unwritten.into()) + to.level_of(replica.unwritten.into());
    // The margin is that of the fill levels: the sum of squares falls while the step is less than twice the lead.
    if 2 * step > 3 * from.lead_over(to) || to.member.percent_with(replica.used) >= BALANCE_FILL_PERCENT {
        return false;
    }
    let from_after = from.member.level_of(from.member.bytes.saturating_sub(replica.used));
    let to_after = to.member.level_of(to.member.bytes.saturating_add(replica.used));
    let levels = loads.iter().map(|it| it.member.level()).chain([from_after, to_after]);
    let spread = levels.clone().max().unwrap_or(0) - levels.min().unwrap_or(0);
    replica.used == 0 || to_after <= from_after || spread <= BALANCE_POINTS.1 * POINT
}
