//! Seeds that test space balancing: devices of unequal size are added, reweighted, drained and filled while the seed's
//! other faults occur.
//!
//! Guests write far too little to fill a device, so nodes report a randomly chosen size for each replica and a matching
//! capacity. The moves themselves copy the real blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_meta::state::State;
use cairn_meta::state::command::{MoveMember, UpdateDevice};
use cairn_meta::state::model::{DeviceState, Group};
use cairn_proto::ids::{DeviceId, GroupId};
use cairn_testkit::rng::mix;

use super::actors::{Actor, Input, operator};
use super::ending::Goal;
use super::process::Process;
use super::world::World;
use crate::checker::history::Violation;

/// Virtual time in which balancing must end, once all faults have ended.
const BALANCE_BOUND: Duration = Duration::from_secs(600);
/// Time without a move after which balancing counts as finished. It covers the wait for devices that have just started.
const QUIET: Duration = Duration::from_secs(25);
/// Replaces `QUIET` if there are racks, because the leader moves replicas apart only after a minute.
const QUIET_WITH_RACKS: Duration = Duration::from_secs(80);
/// Maximum number of groups that get a fictitious size, in each of the first three volumes.
pub(super) const SIZED_GROUPS: u8 = 3;
const UNIT_BYTES: u64 = 1 << 20;
/// Empty replicas must leave a device only if its volumes could fill it to this percentage (rule L5).
const FILLABLE_PERCENT: f64 = 80.0;

/// Parameters from which a seed's fictitious replica sizes and device capacities are derived.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    pub(super) seed: u64,
    /// For each of the first three volumes, the number of groups that get a fictitious size: at most [`SIZED_GROUPS`].
    pub(super) groups: [u8; 3],
    /// Number of racks that the nodes report. Volumes still require only distinct hosts.
    pub(super) racks: u8,
}

impl Sizes {
    /// Returns the fictitious size of each replica of group `id`, in bytes.
    pub(super) fn of_group(&self, id: GroupId) -> u64 {
        match self.groups.get(id.volume.0 as usize - 1) {
            Some(groups) if id.index.0 < *groups => self.drawn(id.volume.0, id.index.0),
            _ => 0,
        }
    }

    fn drawn(&self, volume: u64, index: u8) -> u64 {
        let drawn = mix(self.seed ^ (volume << 40) ^ (u64::from(index) << 32));
        // Make some groups empty, like the groups of a thinly provisioned volume that were never written.
        let is_empty = index > 0 && (drawn >> 32).is_multiple_of(2);
        if is_empty { 0 } else { (1 + drawn % 3) * UNIT_BYTES }
    }

    /// Returns the fictitious capacity of `device` in bytes. Even the smallest device is only 80 % full with a replica
    /// of every group, so a rebuild never fails for lack of space.
    pub(super) fn of_device(&self, device: &DeviceId) -> u64 {
        let groups = (1..)
            .zip(self.groups)
            .flat_map(|(volume, groups)| (0..groups).map(move |index| (volume, index)));
        let all: u64 = groups.map(|(volume, index)| self.drawn(volume, index)).sum();
        all * [5, 5, 7, 12][(mix(self.seed ^ (u64::from(device.uuid.0[15]) << 48)) % 4) as usize] / 4
    }

    /// Returns the bytes that `device` will hold once the moves in progress have ended.
    fn on(&self, state: &State, device: &DeviceId) -> u64 {
        let stays = |group: &Group| match &group.moving {
            Some(moving) if moving.from == *device => false,
            moving => group.in_sync.contains(device) || moving.as_ref().is_some_and(|it| it.to == *device),
        };
        let groups = state.groups().iter().filter(|(_, group)| stays(group));
        groups.map(|(id, _)| self.of_group(*id)).sum()
    }
}

/// Counts the in-sync members of `group`, other than `leaving`, that share a rack with `device`, and those that share
/// its host.
fn shared_fate(state: &State, group: &Group, leaving: &DeviceId, device: &DeviceId) -> [usize; 2] {
    let domain = |id: &DeviceId| state.nodes().get(&state.devices()[id].node).map(|node| &node.domain);
    let others = group
        .in_sync
        .iter()
        .filter(|it| *it != leaving)
        .filter_map(|it| domain(it).zip(domain(device)));
    [
        others.clone().filter(|(a, b)| a.rack == b.rack).count(),
        others.filter(|(a, b)| a == b).count(),
    ]
}

/// Returns the bytes that `device` would hold if its volumes were completely written.
fn promised(state: &State, device: &DeviceId) -> u64 {
    let groups = state
        .groups()
        .iter()
        .filter(|(_, group)| group.in_sync.contains(device));
    groups
        .map(|(id, _)| state.volumes()[&id.volume].group_bytes(id.index))
        .sum()
}

/// The space of a device, in bytes, and its weight in percent.
#[derive(Debug)]
struct Load {
    capacity: u64,
    weight: f64,
    used: u64,
    promised: u64,
}

impl Load {
    fn level(&self, bytes: u64) -> f64 {
        bytes as f64 * 1e4 / self.capacity as f64 / self.weight
    }

    /// Whether it clearly helps to move a replica that uses `bytes`, of a group of `size` bytes, to `target`.
    fn is_evened_out_with(&self, target: &Load, bytes: u64, size: u64) -> bool {
        let evens_out = |high: u64, low: u64, bytes: u64| {
            self.level(high) > target.level(low) + 10.1
                && self.level(high.saturating_sub(bytes)) >= target.level(low + bytes)
        };
        let unwritten = |load: &Load| load.promised.saturating_sub(load.used);
        match bytes {
            // Replicas may be larger than their groups, as with snapshots, and don't shrink when they are written.
            0 => {
                self.level(self.promised.max(self.used)) >= FILLABLE_PERCENT
                    && evens_out(self.promised, target.promised.max(target.used), size)
                    && evens_out(unwritten(self), unwritten(target), size)
            }
            _ => evens_out(self.used, target.used, bytes),
        }
    }
}

fn is_less_safe(state: &State, group: &Group, from: &DeviceId, to: &DeviceId) -> bool {
    let [before, after] = [from, to].map(|device| shared_fate(state, group, from, device));
    after[0] > before[0] || after[1] > before[1]
}

/// Checks a balancing move that the leader proposes in `state`. Returns a description if the move is unsafe or would
/// overfill its target.
pub(super) fn judge_move(state: &State, sizes: &Sizes, command: &MoveMember) -> Option<String> {
    let MoveMember {
        volume,
        index,
        from,
        to,
        ..
    } = *command;
    let id = GroupId { volume, index };
    let group = &state.groups()[&id];
    let target = &state.devices()[&to];
    let fault = if group.in_sync.len() < state.volumes()[&volume].replicas.into() {
        "its group lacks a replica"
    } else if is_less_safe(state, group, &from, &to) {
        "the replica comes closer to another"
    } else if (target.used_bytes.max(sizes.on(state, &to)) + sizes.of_group(id)) * 10 > target.capacity_bytes * 9 {
        "it fills the device above 90 %"
    } else {
        return None;
    };
    Some(format!("{fault}: {command:?} of {group:?}"))
}

impl World {
    /// Lets the operator change the weight of a random device.
    pub(super) fn reweight(&mut self) -> Result<(), Violation> {
        *self.faulting.counts.entry("reweighted").or_default() += 1;
        let node = self.faulting.rng.below(self.options.nodes.into()) as u8;
        let command = UpdateDevice {
            device: self.setup.device(node),
            weight: Some(*self.faulting.rng.pick(&[20, 50, 80, 100])),
            medium: None,
            iops: None,
        };
        self.deliver(
            Process::Operator,
            Input::Operator(operator::OperatorRequest::Try(Box::new(command.into()))),
        )
    }

    /// Checks that balancing ends after the faults, moves no replica back and forth, and omits no move that would
    /// clearly help.
    pub(super) fn come_to_balance(&mut self) -> Result<(), Violation> {
        let Some(sizes) = self.options.sizes else { return Ok(()) };
        let quiet = if sizes.racks.max(self.options.racks) > 0 {
            QUIET_WITH_RACKS
        } else {
            QUIET
        };
        // A move to a disk that was replaced stays open until the leader stops waiting for that disk.
        let end = self.now() + BALANCE_BOUND + self.replacement_delay();
        let mut changed = self.now();
        let mut begun = BTreeMap::new();
        let mut last = BTreeSet::new();
        loop {
            self.pass(Duration::from_secs(1))?;
            let Some(state) = self.newest_state().cloned() else {
                continue;
            };
            let beyond = self.beyond_help();
            let groups = state.groups().iter().filter(|(id, _)| !beyond.contains_key(id));
            let moves = BTreeSet::from_iter(
                groups
                    .clone()
                    .filter_map(|(id, it)| Some((*id, it.moving.as_ref()?.to))),
            );
            for (id, to) in moves.difference(&last) {
                // Allow two moves of a group to the same device: the first may have begun during the faults, and the
                // moves of other groups may justify a second.
                let times: &mut u8 = begun.entry((*id, *to)).or_default();
                *times += 1;
                if *times > 2 {
                    return Err(self.broken(
                        "no replica moves to and fro",
                        format!("group {id} moves to {to} a third time"),
                    ));
                }
            }
            if !moves.is_empty() {
                changed = self.now();
            }
            last = moves;
            let missing = match self.now().saturating_since(changed) < quiet {
                true => Some(format!("replicas still move: {last:?}")),
                false => groups
                    .clone()
                    .find_map(|(id, group)| self.helpful_move(&state, &sizes, *id, group)),
            };
            match missing {
                None => return self.reach(Goal::Members),
                Some(words) if self.now() >= end => return Err(self.broken("devices are balanced in the end", words)),
                Some(_) => {}
            }
        }
    }

    /// Describes a safe move of a replica of `group` that the leader should have made, if there is one. The source must
    /// be fuller than the target by over 10 percentage points, and at least as full after the move. For an empty
    /// replica, this must hold both for the provisioned space of the devices and for its unwritten part (rule L5).
    fn helpful_move(&self, state: &State, sizes: &Sizes, id: GroupId, group: &Group) -> Option<String> {
        let is_usable = |device: &DeviceId| {
            self.setup
                .node_of(device)
                .is_some_and(|node| self.may_hold(state, node))
                && state
                    .devices()
                    .get(device)
                    .is_some_and(|it| it.state == DeviceState::Active && !it.lost_writes)
                && !state.kept_copies().any(|kept| kept == device)
        };
        let is_damaged = self.slots.values().any(|slot| match &slot.actor {
            Some(Actor::Node(node)) => node.status().is_some_and(|it| !it.damaged_volumes.is_empty()),
            _ => false,
        });
        let bytes = sizes.of_group(id);
        if is_damaged || state.unhealthy_groups().contains(&id) || !group.in_sync.iter().all(is_usable) {
            return None;
        }
        let targets = state
            .devices()
            .keys()
            .filter(|to| is_usable(to) && !group.in_sync.contains(to));
        let mut pairs = targets.flat_map(|to| group.in_sync.iter().map(move |from| (from, to)));
        let load = |device: &DeviceId| Load {
            capacity: sizes.of_device(device),
            weight: state.devices()[device].weight().into(),
            used: sizes.on(state, device),
            promised: promised(state, device),
        };
        let (from, to) = pairs.find(|(from, to)| {
            let size = state.volumes()[&id.volume].group_bytes(id.index);
            load(from).is_evened_out_with(&load(to), bytes, size)
                && !is_less_safe(state, group, from, to)
                && (self.options.racks == 0 || shared_fate(state, group, from, to)[0] == 0)
        })?;
        Some(format!(
            "group {id} could move from {from} ({:?}) to {to} ({:?})",
            load(from),
            load(to)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_replica_need_not_move_to_a_device_that_holds_more_than_it_has_promised() {
        let load = |used: u64, promised: u64| Load {
            capacity: 7 * UNIT_BYTES / 2,
            weight: 100.0,
            used: used * UNIT_BYTES,
            promised: promised * UNIT_BYTES,
        };
        assert!(load(0, 3).is_evened_out_with(&load(1, 1), 0, UNIT_BYTES));
        assert!(!load(0, 3).is_evened_out_with(&load(2, 1), 0, UNIT_BYTES));
    }

    #[test]
    fn empty_replica_must_move_only_off_a_device_that_its_volumes_could_fill_to_80_percent() {
        let load = |promised: u64| Load {
            capacity: 100 * UNIT_BYTES,
            weight: 100.0,
            used: 0,
            promised: promised * UNIT_BYTES,
        };
        assert!(load(80).is_evened_out_with(&load(0), 0, UNIT_BYTES));
        assert!(!load(79).is_evened_out_with(&load(0), 0, UNIT_BYTES));
    }
}
