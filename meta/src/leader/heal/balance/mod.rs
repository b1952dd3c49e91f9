//! Balancing: replica moves that are not needed for any group's safety. In order of priority, replicas move off full
//! devices, onto devices that match their volume's profile (its placement policy), from devices on which thin volumes
//! may still write much to those on which they may write little, and from fuller devices to emptier ones.
//!
//! Invariants (rules L1 to L6 in `meta/DESIGN.md`):
//! 1. Only a healthy group moves a replica, and a move for space never makes it share a failure domain with more of the
//!    other replicas.
//! 2. A move leaves its target below the fill level at which replicas would be moved off it again.
//! 3. Each move that evens out a pool lowers the sum of squares of its fill levels, so no placement ever repeats.
//! 4. No repair waits for a balancing move.
//! 5. A move that evens out unwritten space never makes a move for the fill levels necessary.
//! 6. Writes fail for lack of space only if no move can make room.

mod leveling;
mod misplaced;
mod room;
mod unwritten;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::ids::{DeviceId, GroupId};
use cairn_proto::time::Time;

pub(crate) use self::leveling::{BalanceResult, Phase};
pub(crate) use self::misplaced::misplaced_device;
use super::decide::{AvailabilityMap, reachable_replicas};
use super::moves::{healthy_groups, usable};
use super::observations::Observations;
use crate::limits::{
    BALANCE_DEVICES_PER_SECOND, BALANCE_EMPTY_MOVES, BALANCE_MOVE_REMEMBERED_MS, BALANCE_MOVES,
    BALANCE_MOVES_PER_DEVICE, BALANCE_SETTLE_MS, BALANCE_STEADY_MS, SPARE_SEARCHES_MAX,
};
use crate::state::command::{Command, MoveMember, ReplaceMember, ReplicaCommand};
use crate::state::model::{MovePurpose, State};
use crate::state::nodes::space::Fullness;
use crate::state::placement::{PlacementRule, SpareSelector, Vacancy};
use crate::state::policy::profiles::Medium;

/// The leader's in-memory balancing state. A new leader starts with an empty one.
#[derive(Debug, Default)]
pub(crate) struct Balancer {
    /// Result of the last balancing round for each pool, keyed by storage medium.
    pub(crate) pools: BTreeMap<Option<Medium>, BalanceResult>,
    pub(crate) misplaced: misplaced::MisplacedScan,
    /// For each device that is too full for new replicas, whether moves can make room on it.
    relief: BTreeMap<DeviceId, room::Relief>,
    /// Number of devices in the cluster when `relief` was last updated. A new device invalidates those results.
    assessed_devices: usize,
    /// The groups in which balancing has begun a move within `BALANCE_MOVE_REMEMBERED_MS`, with the time of the last.
    moved: BTreeMap<GroupId, Time>,
    /// Time until which further moves of data are likely, because one has just been in progress.
    unsettled_until: Time,
    /// Time at which the devices' fill levels are next compared.
    due: Time,
    rounds: usize,
}

/// The replica moves and repairs in progress, which limit how many balancing moves may start.
#[derive(Default)]
pub(super) struct ActiveMoves {
    /// Number of balancing moves from or to each device that copy data.
    per_device: BTreeMap<DeviceId, usize>,
    /// Group and target device of each balancing move in progress.
    moves: Vec<(GroupId, DeviceId)>,
    /// Number of entries of `moves` whose replica is empty.
    empty_moves: usize,
    /// Devices off which data is moving.
    sources: BTreeSet<DeviceId>,
    moves_max: usize,
    /// Whether a repair or a drain is in progress or could make progress. Most balancing moves wait for these.
    pub(super) has_repairs: bool,
}

impl ActiveMoves {
    pub(super) fn new(state: &State, standings: &AvailabilityMap, is_empty: impl Fn(GroupId) -> bool) -> ActiveMoves {
        let mut traffic = ActiveMoves {
            moves_max: (state.groups().len() / 100).clamp(BALANCE_MOVES.0, BALANCE_MOVES.1),
            ..ActiveMoves::default()
        };
        let can_be_filled = |id: &DeviceId| standings.is_up(id) && state.devices()[id].fullness() < Fullness::Full;
        let some_others = state.unhealthy_groups().iter().take(SPARE_SEARCHES_MAX);
        let ids = BTreeSet::from_iter(state.groups_in_transition().iter().chain(some_others));
        for (id, volume, group) in state.resolve(ids) {
            match group.optional_move() {
                _ if reachable_replicas(volume, group, standings).is_none() => {}
                Some(moving) => traffic.add(id, (moving.from, moving.to), is_empty(id)),
                None => traffic.has_repairs |= group.joining.iter().chain(&group.rebuilding).any(can_be_filled),
            }
        }
        traffic
    }

    fn add(&mut self, id: GroupId, (from, to): (DeviceId, DeviceId), is_empty: bool) {
        self.moves.push((id, to));
        if is_empty {
            self.empty_moves += 1;
            return;
        }
        self.sources.insert(from);
        for device in [from, to] {
            *self.per_device.entry(device).or_default() += 1;
        }
    }

    /// Whether the concurrency limits allow another balancing move from or to `device`.
    pub(super) fn has_free_slot(&self, device: &DeviceId) -> bool {
        let own = self.per_device.get(device).copied().unwrap_or(0);
        self.moves.len() - self.empty_moves < self.moves_max && own < BALANCE_MOVES_PER_DEVICE
    }

    fn admits_empty_move(&self) -> bool {
        self.empty_moves < BALANCE_EMPTY_MOVES
    }
}

/// Working state for one round of balancing decisions.
struct Round<'a> {
    state: &'a State,
    observations: &'a Observations,
    availability: &'a AvailabilityMap,
    now: Time,
    /// Sequence number of this balancing round, used to sample different devices and groups each time.
    number: usize,
    spares: SpareSelector<'a>,
    traffic: ActiveMoves,
    begun: Vec<MoveMember>,
    /// Groups for which a replica move or replacement has already been chosen in this balancing round, and which must
    /// not get a second one.
    changing: BTreeSet<GroupId>,
    /// The groups that have moved recently, if data is moving too. See [`Round::awaits_other_moves`].
    moved: Option<&'a BTreeMap<GroupId, Time>>,
}

/// Returns the commands for the balancing moves to start now. `healing` has the commands already chosen in this round,
/// which take priority.
pub(super) fn balance(
    state: &State,
    view: &mut Observations,
    standings: &AvailabilityMap,
    now: Time,
    healing: &[Command],
) -> Vec<Command> {
    if state.is_recovering() {
        return Vec::new();
    }
    let mut memory = std::mem::take(&mut view.balancing);
    let mut moved = std::mem::take(&mut memory.moved);
    let mut round = Round {
        state,
        moved: (now < memory.unsettled_until).then_some(&moved),
        observations: view,
        availability: standings,
        now,
        number: memory.rounds,
        spares: usable(state, view, now),
        traffic: ActiveMoves::new(state, standings, |id| view.usage.known_bytes(state, id) == Some(0)),
        begun: Vec::new(),
        changing: BTreeSet::new(),
    };
    healing.iter().for_each(|command| round.yield_to(command));
    if now >= memory.due {
        let mut pools = leveling::pools(&round, &memory.pools);
        if std::mem::replace(&mut memory.assessed_devices, state.devices().len()) < state.devices().len() {
            memory.relief.clear();
        }
        memory.relief.retain(|id, _| {
            state
                .devices()
                .get(id)
                .is_some_and(|it| it.fullness() >= Fullness::Closed)
        });
        pools
            .values_mut()
            .for_each(|pool| pool.relieve_full_devices(&mut round, &mut memory.relief));
        memory.misplaced.advance(&mut round);
        let verdicts = pools.into_iter().map(|(medium, pool)| (medium, pool.level(&mut round)));
        memory.pools = verdicts.collect();
        memory.rounds += 1;
        memory.due = now + Duration::from_secs(state.devices().len() as u64) / BALANCE_DEVICES_PER_SECOND;
    } else {
        memory.misplaced.advance(&mut round);
    }
    let begun = std::mem::take(&mut round.begun);
    if round.traffic.moves.len() > round.traffic.empty_moves {
        memory.unsettled_until = now.max(memory.due) + Duration::from_millis(BALANCE_SETTLE_MS);
    }
    drop(round);
    moved.retain(|_, at| now < *at + Duration::from_millis(BALANCE_MOVE_REMEMBERED_MS));
    let group_of = |it: &MoveMember| GroupId {
        volume: it.volume,
        index: it.index,
    };
    moved.extend(begun.iter().map(|it| (group_of(it), now)));
    view.balancing = Balancer { moved, ..memory };
    for &MoveMember {
        volume,
        index,
        from,
        to,
        ..
    } in &begun
    {
        view.usage.record_move(state, GroupId { volume, index }, from, to);
    }
    begun.into_iter().map(Command::from).collect()
}

impl<'a> Round<'a> {
    fn yield_to(&mut self, command: &Command) {
        if let Command::Replica(ReplicaCommand::MoveMember(MoveMember { volume, index, to, .. }))
        | Command::Replica(ReplicaCommand::ReplaceMember(ReplaceMember {
            volume,
            index,
            spare: Some(to),
            ..
        })) = *command
        {
            self.changing.insert(GroupId { volume, index });
            self.traffic.has_repairs = true;
            // Block further moves to `to`: the state does not yet show how much free space it will have left.
            self.traffic.per_device.insert(to, BALANCE_MOVES_PER_DEVICE);
        }
    }

    /// Whether `device` has been up for `BALANCE_STEADY_MS` and is not in maintenance, so that balancing may use it.
    /// Because of the delay, nodes that are added at about the same time start to receive replicas together.
    fn is_steady(&self, device: &DeviceId) -> bool {
        let served = self.observations.served_for(device, self.now);
        served.is_some_and(|served| served >= Duration::from_millis(BALANCE_STEADY_MS))
            && !self.state.is_in_maintenance(device)
    }

    /// Whether group `id` must not move again for the sake of unwritten space, until the moves of data have ended. Each
    /// of them shifts unwritten space too, so an empty replica would go to and fro as their counterweight (rule L5).
    fn awaits_other_moves(&self, id: GroupId) -> bool {
        self.moved.is_some_and(|moved| moved.contains_key(&id))
    }

    /// Whether group `id` is healthy enough for balancing to move its replica off device `from`. All other replicas
    /// must be complete. The one on `from` may lack blocks, because that device may be too full to accept writes.
    fn may_move(&self, id: GroupId, from: &DeviceId) -> bool {
        let is_sound = |member: &DeviceId| {
            self.is_steady(member) && (member == from || !self.observations.lacks(self.state, id, member))
        };
        !self.changing.contains(&id)
            && !self.observations.is_damaged(id.volume)
            && healthy_groups(self.state, self.availability, [&id]).any(|(_, volume, group)| {
                group.in_sync.len() == usize::from(volume.replicas) && group.in_sync.iter().all(is_sound)
            })
    }

    /// Returns the requirements for a device that is to take over the replica of group `id` from device `from`. The
    /// required space is the replica's full reported size. A repair caps that size at the bytes used on the current
    /// devices, but balancing must not: that figure lags after a move, so the replica would seem small enough to move
    /// back.
    fn vacancy(&self, id: GroupId, from: DeviceId) -> Vacancy<'a> {
        self.spares
            .vacancy(id, from)
            .of_size(self.observations.usage.replica_bytes(id, &from))
    }

    fn begin(&mut self, id: GroupId, (from, to): (DeviceId, DeviceId), purpose: MovePurpose, cause: String) {
        let is_empty = self.observations.usage.known_bytes(self.state, id) == Some(0);
        self.traffic.add(id, (from, to), is_empty);
        self.changing.insert(id);
        self.begun.push(MoveMember {
            volume: id.volume,
            index: id.index,
            epoch: self.state.groups()[&id].epoch,
            from,
            to,
            purpose,
            cause,
        });
    }
}

/// Whether the balancing move in progress in group `id` should continue.
///
/// The move is cancelled when the group loses a replica, because it would delay the repair: 1. The replica on device a
/// is moving to d, and member c is ejected. 2. c returns immediately. 3. Counting d, the group already has its full
/// number of members (`R`), so c cannot rejoin until d is complete.
pub(super) fn should_continue(state: &State, standings: &AvailabilityMap, id: GroupId) -> bool {
    let volume = &state.volumes()[&id.volume];
    let group = &state.groups()[&id];
    let Some(moving) = &group.moving else { return false };
    let rule = PlacementRule::of(state, id.volume);
    let others_stay = group
        .in_sync
        .iter()
        .all(|it| *it == moving.from || !standings.is_lost(it));
    !state.settings().balance_paused
        && others_stay
        && group.in_sync.len() >= usize::from(volume.replicas)
        && rule.admit(state, &moving.to, &state.devices()[&moving.to]).is_ok()
}
