//! Decides how to heal after devices become unresponsive, fail or are removed: which members to replace with spares,
//! and which nodes to assign as repair workers. The leader runs this once a second, on the replicated state and the
//! reports it has received.
//!
//! Safety does not depend on these decisions. [`State::apply`] checks every change of a group, and
//! [`Observations::displaceable`] determines which holder a repair worker may displace. A wrong decision only costs
//! time or a surplus replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::absence::absence_updates;
use super::balance::balance;
use super::late_replicas::{is_awaited, is_former_member, may_return, move_back, stays_listed};
use super::moves::{moves, usable};
use super::observations::{Observations, Task};
use super::task_slots::{Rank, TaskLoad};
use crate::limits::{
    NODE_SILENCE_MS, REBUILD_AFTER_MS, REBUILDS_MAX, REPAIR_PAUSE_MS, REPAIR_STUCK_MS, SURVEY_VOLUMES_MAX, SWEEP_MAX,
    UNEQUAL_REPLICAS_PAUSE_MS,
};
use crate::state::command::AddReplica;
use crate::state::command::{Command, MoveMember, NoteDevices, ReplaceMember};
use crate::state::model::{DeviceState, Group, MovePurpose, State, Volume};
use crate::state::nodes::space::Fullness;
use crate::state::placement::{SpareSelector, is_crowded_out, shares_domain};

/// Operator-configurable settings for healing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HealSettings {
    /// Time for which a device may be down before its replicas are rebuilt elsewhere.
    pub rebuild_after: Duration,
}

impl HealSettings {
    /// Reads the healing settings from the replicated state.
    pub fn of(state: &State) -> HealSettings {
        HealSettings {
            rebuild_after: ms(state.settings().rebuild_after_ms),
        }
    }

    /// Returns how long to wait for an unresponsive device before rebuilding. At least [`NODE_SILENCE_MS`], the time
    /// after which a device counts as unresponsive.
    pub fn timeout(&self) -> Duration {
        self.rebuild_after.max(ms(NODE_SILENCE_MS))
    }
}

impl Default for HealSettings {
    fn default() -> HealSettings {
        HealSettings {
            rebuild_after: ms(REBUILD_AFTER_MS.0),
        }
    }
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Availability of a device, as healing sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Availability {
    /// The device appears in recent heartbeats and accepts writes.
    Up,
    /// The device is unresponsive, but the leader is still waiting for it to return.
    Down,
    /// The device has failed, was removed or replaced, or has been down too long. Its replicas are rebuilt elsewhere.
    Lost,
}

/// Availability of every device at one point in time, as input to a healing round.
pub(crate) struct AvailabilityMap {
    pub(super) unhealthy: BTreeMap<DeviceId, Availability>,
    /// The lost devices that have only failed, and that their nodes [may reopen](Observations::may_reopen).
    reopenable: BTreeSet<DeviceId>,
    /// The groups that the current round of the leader's once-a-second healing inspects.
    visited: BTreeSet<GroupId>,
    /// In-sync replicas that keep rejecting the attached client's requests to compare their contents with the other
    /// replicas, even though their device may be healthy. Their group serves no I/O, or can't repair them.
    pub(super) refusing: BTreeSet<(GroupId, DeviceId)>,
    /// Old replicas on devices that returned after being replaced. They may have good copies of blocks that are damaged
    /// on the group's current members, so they may rejoin even on a draining device.
    may_repair: BTreeSet<(GroupId, DeviceId)>,
    /// The replicas in `may_repair` whose device is down, unreachable or full.
    absent: BTreeSet<(GroupId, DeviceId)>,
    /// Replicas on devices that are up, but that a failing network path has made useless for too long (rule NP2).
    pub(super) unreachable: BTreeSet<(GroupId, DeviceId)>,
    /// Stale members on devices that are up, but that have been failing to rejoin for too long.
    unable_to_rejoin: BTreeSet<(GroupId, DeviceId)>,
}

impl AvailabilityMap {
    pub(crate) fn new(state: &State, view: &Observations, now: Time, settings: &HealSettings) -> AvailabilityMap {
        let timeout = settings.timeout();
        let standing = |id: &DeviceId, device: &crate::state::model::Device| match device.state {
            DeviceState::Failed | DeviceState::Replaced | DeviceState::Removed => Availability::Lost,
            DeviceState::Active if view.is_served(id, now) => Availability::Up,
            // A maintenance stops the clock of the wait, so a drain would never get past a missing disk (rule HO8).
            DeviceState::Active if state.is_in_maintenance(id) => {
                match device.unresponsive && state.is_draining(id) && view.is_alive(device.node, now) {
                    true => Availability::Lost,
                    false => Availability::Down,
                }
            }
            // Draining a dead disk is how an operator ends the wait for it.
            DeviceState::Active if device.unresponsive && device.attributes.draining.is_some() => Availability::Lost,
            DeviceState::Active if view.absence(id, device, now) >= timeout => Availability::Lost,
            DeviceState::Active => Availability::Down,
        };
        let doubtful = view
            .device_liveness(state, now)
            .filter(|(_, device, is_live)| !is_live || device.state != DeviceState::Active);
        let all = doubtful.map(|(id, device, _)| (*id, standing(id, device)));
        let unhealthy = BTreeMap::from_iter(all.filter(|(_, standing)| *standing != Availability::Up));
        let reopenable = unhealthy.keys().filter(|id| view.may_reopen(state, id, now));
        AvailabilityMap {
            visited: BTreeSet::new(),
            reopenable: reopenable.copied().collect(),
            unhealthy,
            refusing: view.refusing(now),
            unreachable: view.paths.overdue.clone(),
            unable_to_rejoin: view.rejoins.overdue.clone(),
            may_repair: uncompared_late_replicas(view),
            absent: view.absent_late_replicas(state, now),
        }
    }

    pub(crate) fn of(&self, device: &DeviceId) -> Availability {
        self.unhealthy.get(device).copied().unwrap_or(Availability::Up)
    }

    pub(crate) fn is_up(&self, device: &DeviceId) -> bool {
        self.of(device) == Availability::Up
    }

    /// Whether group `id` has no change in progress or pending. A former member that stays listed for the reads that
    /// wait for it does not count, because that can last indefinitely (rule FD17).
    pub(super) fn is_idle(&self, id: GroupId, group: &Group) -> bool {
        group.moving.is_none() && self.has_nobody_to_fill(id, group)
    }

    fn has_nobody_to_fill(&self, id: GroupId, group: &Group) -> bool {
        let is_absent = |device: &DeviceId| is_former_member(group, device) && self.absent.contains(&(id, *device));
        group.joining.is_empty() && group.stale.iter().all(is_absent)
    }

    pub(super) fn is_unreachable(&self, id: GroupId, device: &DeviceId) -> bool {
        self.unreachable.contains(&(id, *device))
    }

    pub(super) fn refuses(&self, id: GroupId, device: &DeviceId) -> bool {
        self.refusing.contains(&(id, *device))
    }

    /// Returns the groups that this healing round inspects: all that may need healing, or a subset if there are too
    /// many.
    pub(crate) fn troubled<'a>(&self, state: &'a State) -> BTreeSet<&'a GroupId> {
        let existing = self.visited.iter().filter_map(|id| state.groups().get_key_value(id));
        let troubled: BTreeSet<&GroupId> = existing.map(|(id, _)| id).collect();
        if state.self_checks_enabled() {
            for (id, volume, group) in state.resolve(state.groups().keys().filter(|id| !troubled.contains(id))) {
                let is_calm =
                    needed_change(state, id, volume, group, self).is_none() && !is_actionable(volume, group, self);
                assert!(is_calm, "healing overlooks group {id}: {group:?}");
            }
        }
        troubled
    }

    pub(crate) fn is_lost(&self, device: &DeviceId) -> bool {
        self.of(device) == Availability::Lost
    }

    /// Whether `device` is lost, and nothing should wait for its data any more. The replicas of a failed device are
    /// rebuilt at once, but it may still return with the only good copy of a block (rule FD20).
    pub(super) fn is_given_up(&self, device: &DeviceId) -> bool {
        self.is_lost(device) && !self.reopenable.contains(device)
    }
}

/// Returns the replicas that may have good copies of lost blocks, and have not been compared with their group yet.
fn uncompared_late_replicas(view: &Observations) -> BTreeSet<(GroupId, DeviceId)> {
    let uncompared = view.late.iter().filter(|(_, waits)| **waits);
    uncompared.map(|(key, _)| *key).collect()
}

/// Runs one round of the leader's once-a-second healing and returns the commands that the leader should propose, in
/// order. Records in `view` which nodes are assigned to repair which volumes.
pub fn decide(state: &State, view: &mut Observations, now: Time, settings: &HealSettings) -> Vec<Command> {
    view.timeout = settings.timeout();
    view.follow(state, now);
    view.usage.forget_deleted(state);
    view.forget_damage_of_dead_nodes(state, now);
    view.review_paths(state, now);
    let mut standings = AvailabilityMap::new(state, view, now, settings);
    standings.visited = view.next_groups(state, &standings, now);
    view.note_absent_replicas(state, &standings, &standings.visited, now);
    standings.may_repair = uncompared_late_replicas(view);
    standings.absent = view.absent_late_replicas(state, now);
    view.review_rejoins(state, &standings.visited, now);
    standings.unable_to_rejoin.clone_from(&view.rejoins.overdue);
    assign(state, view, &standings, now);
    let mut commands: Vec<Command> = Vec::new();
    let notes = absence_updates(state, view, now);
    if !notes.is_empty() {
        commands.push(NoteDevices { devices: notes }.into());
    }
    let replaced = replacements(state, view, &standings, now);
    let is_calm = replaced.is_empty();
    commands.extend(replaced);
    if is_calm {
        commands.extend(moves(state, view, &standings, now));
    }
    commands.extend(balance(state, view, &standings, now, &commands));
    commands.extend(view.finish_verifications(state, now));
    commands
}

/// A membership change that a replica group needs.
pub(super) enum MembershipChange {
    /// Replace this joining or stale member with a spare device.
    Replace(DeviceId),
    /// Replace this member with a spare device, but keep it in the in-sync set until the spare is in sync.
    Move(DeviceId),
    /// Remove this member, because the group has enough replicas without it.
    Remove(DeviceId),
    /// Add a spare device, because the volume gets more replicas.
    Add,
}

/// Returns the next membership change that the group needs, if any. Changes are made one at a time, because each raises
/// the group's epoch, which invalidates any other change based on the old epoch.
fn needed_change(
    state: &State,
    id: GroupId,
    volume: &Volume,
    group: &Group,
    standings: &AvailabilityMap,
) -> Option<MembershipChange> {
    let can_move = || !group.has_running_move(volume) && standings.has_nobody_to_fill(id, group);
    if let Some(lost) = unejectable_lost_member(id, volume, group, standings).filter(|_| can_move()) {
        return Some(MembershipChange::Move(lost));
    }
    // During a move the group has one extra replica.
    let replicas = usize::from(volume.desired_replicas()) + usize::from(group.moving.is_some());
    let others = group.joining.iter().chain(&group.stale);
    let is_replaced = |device: &&DeviceId| {
        is_crowded_out(state, id, device, &group.in_sync)
            && !standings.is_unreachable(id, device)
            && !standings.may_repair.contains(&(id, **device))
    };
    // Once such a device is no longer listed, it can be chosen as a spare for the member that has taken its place.
    if let Some(replaced) = group.stale.iter().find(is_replaced) {
        return Some(MembershipChange::Remove(*replaced));
    }
    // Two useless devices in one failure domain would each rule out the spares of the other.
    let is_duplicate = |device: &&DeviceId| {
        let is_gone = standings.is_lost(device) && !may_return(state, standings, id, device);
        let takes_no_data = is_full(state, standings, device) || state.is_draining(device);
        group.in_sync.len() + others.clone().count() > replicas
            && (is_gone || (takes_no_data && group.rebuilding.contains(device)))
            && !group.rescue.contains(device)
            && group.moving.is_none()
            && shares_domain(state, volume, device, &group.stale)
    };
    if let Some(duplicate) = group.stale.iter().find(is_duplicate) {
        return Some(MembershipChange::Remove(*duplicate));
    }
    let is_lost = |device: &DeviceId| is_useless(state, (id, group), standings, device);
    let lost: Vec<DeviceId> = others.clone().filter(|device| is_lost(device)).copied().collect();
    let rest = others.clone().count() - lost.len();
    let can_go = |device: &&DeviceId| !group.rescue.contains(device);
    // A former member that is up but can't rejoin may stay listed indefinitely (rules FD17 and FD18), so it must not
    // hold up the others.
    let may_stay = |device: &DeviceId| {
        let has_no_place = is_full(state, standings, device) || is_crowded_out(state, id, device, &group.in_sync);
        let cannot_join = has_no_place || standings.reopenable.contains(device);
        let is_needed = cannot_join && standings.may_repair.contains(&(id, *device));
        (standings.is_unreachable(id, device) || is_needed) && is_former_member(group, device)
    };
    if group.in_sync.len() + rest >= replicas {
        // Lost members can be removed. If enough members are in sync, so can stale ones, except the target of a move.
        // Its removal would cancel the move, and a drain would then start it again. Such a group has too many in-sync
        // members, and its holder ejects one of them.
        let all_in_sync = group.in_sync.len() >= replicas;
        let is_target = |device: &DeviceId| group.moving.as_ref().is_some_and(|moving| moving.to == *device);
        let surplus = group.stale.iter().filter(|device| all_in_sync && !is_target(device));
        return lost
            .iter()
            .chain(surplus)
            .filter(can_go)
            .min_by_key(|device| may_stay(device))
            .copied()
            .map(MembershipChange::Remove);
    }
    if lost.is_empty() && group.lacks_member(volume) {
        return Some(MembershipChange::Add);
    }
    // Members of the rescue set keep their replicas, and a spare is added alongside them.
    let lost = *lost
        .iter()
        .min_by_key(|device| (is_full(state, standings, device), may_stay(device)))?;
    // Cancel a balancing move instead of choosing a spare, because balancing picks its own targets.
    match group.optional_move().is_some() && is_only_target(volume, group, &lost) {
        true => Some(MembershipChange::Remove(lost)),
        false => Some(MembershipChange::Replace(lost)),
    }
}

/// Whether the joining or stale `device` is not expected to become an in-sync member of group `id`.
///
/// That includes draining and full devices, because filling them is pointless, and an absent placeholder, which has no
/// data worth waiting for.
fn is_useless(state: &State, (id, group): (GroupId, &Group), standings: &AvailabilityMap, device: &DeviceId) -> bool {
    standings.unable_to_rejoin.contains(&(id, *device)) || is_ruled_out(state, (id, group), standings, device)
}

/// Like [`is_useless`], but false for a device that has only failed to join so far, and may still succeed.
fn is_ruled_out(state: &State, (id, group): (GroupId, &Group), standings: &AvailabilityMap, device: &DeviceId) -> bool {
    standings.is_lost(device)
        || standings.is_unreachable(id, device)
        || is_full(state, standings, device)
        || (state.is_draining(device) && !standings.may_repair.contains(&(id, *device)))
        || state.is_barred_as_newer(id, device)
        || state.is_barred_by_late_writes(id, device)
        || (group.is_placeholder(device) && standings.of(device) == Availability::Down)
        || is_unadmitted_target(state, id, group, device)
        || (group.stale.contains(device) && is_crowded_out(state, id, device, &group.in_sync))
}

/// Whether `device` was chosen for a replica before a lock came to need the volume, and is not admitted (rule LK5).
fn is_unadmitted_target(state: &State, id: GroupId, group: &Group, device: &DeviceId) -> bool {
    group.rebuilding.contains(device) && state.lacks_admission(id.volume, device)
}

fn is_full(state: &State, standings: &AvailabilityMap, device: &DeviceId) -> bool {
    standings.is_up(device) && state.devices()[device].fullness() == Fullness::Full
}

/// Returns an in-sync member of the group whose device is lost but which the attached client cannot remove from the
/// in-sync set, although the group has its full number of replicas. That happens in volumes whose write quorum is all
/// replicas, where writes are then blocked until another device replaces the member. It also happens in a larger group
/// that has lost so many members at once that fewer than a write quorum would remain (rule 20).
///
/// A replica that keeps rejecting the client's requests to compare its contents counts as lost if all other replicas
/// are up.
pub(super) fn unejectable_lost_member(
    id: GroupId,
    volume: &Volume,
    group: &Group,
    standings: &AvailabilityMap,
) -> Option<DeviceId> {
    let is_full = group.in_sync.len() >= usize::from(volume.replicas);
    if !is_full {
        return None;
    }
    let needed = volume.quorums().in_sync_min();
    if group.in_sync.len() > needed {
        let mut lost = group.in_sync.iter().filter(|device| standings.is_lost(device));
        let remaining = group.in_sync.len() - lost.clone().count();
        return lost.next().copied().filter(|_| remaining < needed);
    }
    let refusing = || {
        let (refusing, others): (Vec<DeviceId>, _) = group.in_sync.iter().partition(|it| standings.refuses(id, it));
        let can_fill = !others.is_empty() && others.iter().all(|device| standings.is_up(device));
        refusing.first().copied().filter(|_| can_fill)
    };
    let lost = group.in_sync.iter().find(|device| standings.is_lost(device));
    let unreachable = || {
        group
            .in_sync
            .iter()
            .find(|it| standings.is_unreachable(id, it))
            .copied()
    };
    lost.copied().or_else(refusing).or_else(unreachable)
}

/// Returns a lost in-sync member that blocks the writes of a degraded group, in which no other device can stand in.
/// Such a member can't be ejected, because the group has only as many members as its write quorum needs.
fn lost_member_of_degraded_quorum(
    state: &State,
    id: GroupId,
    volume: &Volume,
    group: &Group,
    standings: &AvailabilityMap,
) -> Option<DeviceId> {
    let is_gone = |device: &DeviceId| standings.is_lost(device) || standings.is_unreachable(id, device);
    let is_stuck = group.in_sync.len() < usize::from(volume.replicas)
        && group.in_sync.len() <= volume.quorums().in_sync_min()
        && group.moving.is_none()
        && (group.joining.iter().chain(&group.stale)).all(|it| is_useless(state, (id, group), standings, it));
    group.in_sync.iter().copied().find(is_gone).filter(|_| is_stuck)
}

/// Whether `device` is in the group only as the target of a replica move, so that the group keeps enough members if the
/// move is cancelled and `device` removed.
fn is_only_target(volume: &Volume, group: &Group, device: &DeviceId) -> bool {
    let is_target = group.moving.as_ref().is_some_and(|moving| moving.to == *device) && !group.rescue.contains(device);
    let listed = group.in_sync.len() + group.joining.len() + group.stale.len();
    is_target && !group.in_sync.contains(device) && listed > usize::from(volume.replicas)
}

/// The queue of groups that need a membership change, and the rebuilds in progress that limit how many may start.
pub(super) struct ChangeQueue<'a> {
    /// Groups that need a change, each preceded by its number of reachable replicas, fewest first.
    pub(super) pending: Vec<(usize, GroupId, &'a Volume, &'a Group, MembershipChange)>,
    /// Number of rebuilds in progress on each target device.
    filling: BTreeMap<DeviceId, usize>,
    pub(super) in_progress: usize,
}

impl<'a> ChangeQueue<'a> {
    pub(super) fn new<'b>(
        state: &'a State,
        view: &Observations,
        standings: &AvailabilityMap,
        groups: impl IntoIterator<Item = &'b GroupId>,
    ) -> ChangeQueue<'a> {
        let mut wanted = Vec::new();
        let mut filling: BTreeMap<DeviceId, usize> = BTreeMap::new();
        for (id, volume, group) in state.resolve(groups) {
            let want = needed_change(state, id, volume, group, standings);
            if want.is_none() && group.rebuilding.is_empty() {
                continue;
            }
            let copies = reachable_replicas(volume, group, standings);
            if copies.is_some() && group.optional_move().is_none() {
                for device in group.rebuilding.iter().filter(|it| !standings.is_unreachable(id, it)) {
                    *filling.entry(*device).or_default() += 1;
                }
            }
            match (want, copies) {
                // Too few members are reachable to copy data to a spare.
                (None, _)
                | (Some(MembershipChange::Replace(_) | MembershipChange::Move(_) | MembershipChange::Add), None) => {}
                (Some(MembershipChange::Replace(device) | MembershipChange::Remove(device)), _)
                    if view.is_awaited_joiner(state, id, &device) => {}
                // No replica is missing, so all repairs come first.
                (Some(MembershipChange::Add), Some(_)) => {
                    wanted.push((usize::MAX, id, volume, group, MembershipChange::Add))
                }
                (Some(MembershipChange::Move(_)), _) if view.planted.is(Planted::LeftLost) => {}
                // One spare would not make this group writable again, so other groups need it more.
                (Some(MembershipChange::Move(_)), Some(copies)) if copies + 1 < volume.quorums().in_sync_min() => {}
                (Some(want), copies) => wanted.push((copies.unwrap_or(0), id, volume, group, want)),
            }
        }
        wanted.sort_by_key(|(copies, id, ..)| (*copies, *id));
        let under_way = filling
            .iter()
            .filter(|(device, _)| !standings.is_lost(device))
            .map(|(_, count)| count)
            .sum();
        ChangeQueue {
            pending: wanted,
            filling,
            in_progress: under_way,
        }
    }

    /// Returns the command that gives `group` an additional replica, if there is a device for it. Half of the slots for
    /// rebuilds stay free for repairs.
    fn add_replica(&mut self, spares: &mut SpareSelector<'_>, id: GroupId, group: &Group) -> Option<Command> {
        if self.in_progress >= REBUILDS_MAX.0 / 2 {
            return None;
        }
        let has_turn = |device: &DeviceId| self.filling.get(device).is_none_or(|count| *count < REBUILDS_MAX.1 / 2);
        let spare = spares.choose_uncached(&spares.addition(id), has_turn)?;
        *self.filling.entry(spare).or_default() += 1;
        self.in_progress += 1;
        Some(
            AddReplica {
                group: id,
                epoch: group.epoch,
                spare,
            }
            .into(),
        )
    }

    /// Whether the per-device limit allows one more rebuild onto `device`.
    pub(super) fn has_free_slot(&self, device: &DeviceId) -> bool {
        self.filling.get(device).is_none_or(|count| *count < REBUILDS_MAX.1)
    }
}

/// Returns the commands that replace or remove group members now. Groups with the fewest replicas come first, up to the
/// limits on concurrent rebuilds.
fn replacements(state: &State, view: &Observations, standings: &AvailabilityMap, now: Time) -> Vec<Command> {
    let mut queue = ChangeQueue::new(state, view, standings, standings.troubled(state));
    let mut spares: Option<SpareSelector<'_>> = None;
    let mut replacements = Vec::new();
    let mut searches = 0..crate::limits::SPARE_SEARCHES_MAX;
    for (_, id, volume, group, want) in std::mem::take(&mut queue.pending) {
        if replacements.len() >= REBUILDS_MAX.0 {
            break;
        }
        let mut is_move = matches!(want, MembershipChange::Move(_));
        let stays_listed = |device: &DeviceId| stays_listed(state, view, standings, (id, group), device, now);
        let blocking = unejectable_lost_member(id, volume, group, standings);
        let (lost, spare) = match want {
            MembershipChange::Add if searches.next().is_none() => break,
            MembershipChange::Add => {
                let spares = spares.get_or_insert_with(|| usable(state, view, now));
                replacements.extend(queue.add_replica(spares, id, group));
                continue;
            }
            // A lost member that blocks writes is replaced only in an idle group, so only known damage may delay this.
            MembershipChange::Remove(awaited)
                if is_awaited(state, view, standings, (id, group), &awaited, now)
                    && (blocking.is_none() || view.may_repair(id, &awaited)) =>
            {
                let has_turn = queue.in_progress < REBUILDS_MAX.0 && queue.has_free_slot(&awaited);
                let is_unreachable = view.has_failing_path(state, id, &awaited, now);
                coverage::hit_if(is_unreachable, Mark::UnreachableMemberAwaited);
                let is_back = !view.is_new(now)
                    && view.served_for(&awaited, now).is_some()
                    && !view.is_kept_from_joining(state, id, &awaited, now);
                // A degraded group is being rebuilt, or else `reinstatements` brings the device back.
                let can_move = group.moving.is_none() && group.in_sync.len() >= usize::from(volume.replicas);
                if !is_back || !view.may_repair(id, &awaited) || !can_move || !has_turn {
                    continue;
                }
                // A holder lets a device join a complete group only as the destination of a move.
                if let Some(command) = move_back(state, (id, group), awaited, blocking) {
                    *queue.filling.entry(awaited).or_default() += 1;
                    queue.in_progress += 1;
                    replacements.push(command);
                    continue;
                }
                (awaited, None)
            }
            // The next heartbeats show whether reads wait for this device.
            MembershipChange::Remove(device) | MembershipChange::Replace(device)
                if is_former_member(group, &device)
                    && !standings.is_given_up(&device)
                    && view.is_damage_unknown(group, now) =>
            {
                continue;
            }
            MembershipChange::Remove(lost) => (lost, None),
            MembershipChange::Replace(_) | MembershipChange::Move(_) if queue.in_progress >= REBUILDS_MAX.0 => continue,
            MembershipChange::Replace(lost) | MembershipChange::Move(lost) => {
                let spares = spares.get_or_insert_with(|| usable(state, view, now));
                // A lost member without a spare must not block the other lost members, whose failure domains may have
                // one.
                let others = group.joining.iter().chain(&group.stale).copied();
                let is_gone = |it: &DeviceId| standings.is_lost(it) || standings.is_unreachable(id, it);
                let is_next = |it: &DeviceId| *it != lost && is_gone(it) && group.moving.is_none() && !is_move;
                let is_lost_too = |it: &DeviceId| *it != lost && is_move && standings.is_lost(it);
                let members = group.in_sync.iter().copied().filter(is_lost_too);
                let mut all = [lost].into_iter().chain(others.filter(is_next)).chain(members);
                let has_turn = |device: &DeviceId| queue.has_free_slot(device);
                let with_spare = |lost: DeviceId| {
                    let vacancy = match stays_listed(&lost) {
                        true => spares.vacancy_beside(id, lost),
                        false => spares.vacancy(id, lost),
                    };
                    Some((lost, spares.choose(&vacancy, has_turn)?))
                };
                let mut found = all.find_map(with_spare);
                // Nor must it block an in-sync member for whose replacement the guest's writes wait.
                if let (None, Some(from)) = (
                    found,
                    lost_member_of_degraded_quorum(state, id, volume, group, standings),
                ) {
                    found = spares.choose(&spares.vacancy(id, from), has_turn).map(|to| (from, to));
                    is_move |= found.is_some();
                }
                let target = group.moving.as_ref().map(|moving| moving.to);
                let lost_target = target.filter(|it| {
                    !is_move && is_ruled_out(state, (id, group), standings, it) && is_only_target(volume, group, it)
                });
                match found {
                    Some((lost, spare)) => {
                        *queue.filling.entry(spare).or_default() += 1;
                        queue.in_progress += 1;
                        (lost, Some(spare))
                    }
                    // Cancel the move. A new move may target the failure domain of the leaving replica, which a spare
                    // may not.
                    None if lost_target.is_some() => (lost_target.unwrap_or(lost), None),
                    // Writes are blocked, and the only spares share a failure domain with an absent former member.
                    None if is_move && !spares.has(id, lost) => {
                        match group.stale.iter().find(|it| spares.has(id, **it)) {
                            Some(absent) => (*absent, None),
                            None => continue,
                        }
                    }
                    None => continue,
                }
            }
        };
        let cause = match standings.refuses(id, &lost) {
            true => "the replica on the device can't be compared with the other replicas".to_string(),
            false => loss_reason(state, view, standings, (id, group), &lost, now),
        };
        let volume = id.volume;
        let index = id.index;
        let epoch = group.epoch;
        replacements.push(match spare.filter(|_| is_move) {
            Some(to) => Command::from(MoveMember {
                volume,
                index,
                epoch,
                from: lost,
                to,
                purpose: MovePurpose::Safety,
                cause,
            }),
            None => Command::from(ReplaceMember {
                volume,
                index,
                epoch,
                lost,
                spare,
                // Without a spare, the only purpose of the command for a former member is to remove it from the list.
                keeps_listed: stays_listed(&lost) && (spare.is_some() || !is_former_member(group, &lost)),
                cause,
            }),
        });
    }
    replacements
}

pub(super) fn loss_reason(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    (id, group): (GroupId, &Group),
    device: &DeviceId,
    now: Time,
) -> String {
    if standings.is_unreachable(id, device) {
        return "the device is up, but a network path that its replica needs is failing".to_string();
    }
    if state.keeps_newer_copy(device) || state.is_barred_by_late_writes(id, device) {
        return "the device holds a replica that may have newer data".to_string();
    }
    if group.is_placeholder(device) {
        return "the device was down when the volume was created".to_string();
    }
    if !standings.is_lost(device) {
        return match state.is_draining(device) {
            true => "the device is being drained".to_string(),
            false if is_unadmitted_target(state, id, group, device) => {
                "a locked snapshot needs the volume, and the device's node is not admitted".to_string()
            }
            false if is_full(state, standings, device) => "the device is full".to_string(),
            false if is_crowded_out(state, id, device, &group.in_sync) => {
                "another device has taken its place in its failure domain".to_string()
            }
            false if standings.unable_to_rejoin.contains(&(id, *device)) => {
                "the device is up, but its replica keeps failing to resync".to_string()
            }
            false => "the group already has all its replicas on other devices".to_string(),
        };
    }
    match state.devices().get(device).map(|device| device.state) {
        Some(DeviceState::Failed) => "the device can't complete writes".to_string(),
        Some(DeviceState::Replaced) => "the device was reformatted".to_string(),
        Some(DeviceState::Removed) => "the device was removed".to_string(),
        _ => format!(
            "the device was down for {} s",
            view.absence(device, &state.devices()[device], now).as_secs()
        ),
    }
}

/// Whether a client that attached the volume could improve the group now, by copying data to a member that lacks it, or
/// by ejecting a lost or surplus member.
fn is_actionable(volume: &Volume, group: &Group, standings: &AvailabilityMap) -> bool {
    let fill = group.joining.iter().chain(&group.stale);
    let replicas = usize::from(volume.desired_replicas());
    let missing = group.in_sync.len() < replicas || !group.joining.is_empty() || group.moving.is_some();
    if missing && fill.clone().any(|device| standings.is_up(device)) {
        return true;
    }
    // A spare has replaced a member that was still needed at the time, so the group has one replica too many.
    let has_moved = group.moving.as_ref().is_some_and(|it| group.in_sync.contains(&it.to));
    let has_surplus = group.in_sync.len() > replicas
        || (has_moved && group.in_sync.len() > volume.quorums().write(group.in_sync.len()));
    if has_surplus && group.in_sync.iter().all(|device| standings.is_up(device)) {
        return true;
    }
    // A lost member must be ejected before a spare can replace it. A lowering waits until all members are verified, so
    // it needs the ejection of one that is only down as well (rule RW3).
    let awaits_verification = volume.replica_change.is_some_and(|it| it.verification.is_some());
    let must_leave = |device| standings.is_lost(device) || (awaits_verification && !standings.is_up(device));
    group.in_sync.len() > volume.quorums().in_sync_min() && group.in_sync.iter().any(must_leave)
}

/// Returns the repair urgency of group `id` as its number of reachable replicas; fewer is more urgent. `None` unless
/// the group is waiting for a spare device or for a storage node to be assigned to repair it.
pub(super) fn urgency(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    id: GroupId,
    now: Time,
) -> Option<usize> {
    let group = state.groups().get(&id)?;
    let volume = &state.volumes()[&id.volume];
    let needs_worker = || {
        let is_paused = view.paused.get(&id.volume).is_some_and(|(until, _)| *until > now);
        is_actionable(volume, group, standings)
            && !is_paused
            && !view.tasks.contains_key(&id.volume)
            && may_be_repaired(state, view, id.volume, now)
    };
    reachable_replicas(volume, group, standings)
        .filter(|_| needed_change(state, id, volume, group, standings).is_some() || needs_worker())
}

/// Assigns a storage node to attach and repair each volume that needs it and that no live VM is using. Volumes with the
/// fewest replicas come first.
fn assign(state: &State, view: &mut Observations, standings: &AvailabilityMap, now: Time) {
    let volumes = view.next_volumes(state, now);
    let mut needy = volumes_needing_worker(state, view, standings, &volumes, now);
    if state.self_checks_enabled() && state.volumes().len() <= SWEEP_MAX {
        for (id, volume) in state.volumes().iter().filter(|(id, _)| !volumes.contains(id)) {
            // A held clone is flattened by its holder, and is visited once that has fallen silent.
            let rank = view.background_tasks.rank(state, id, volume, view.planted);
            let has_background_task = rank.is_some_and(|rank| rank != Rank::Flatten || volume.holder.is_none());
            assert!(
                !has_background_task && !view.needs_equal_replicas(*id, state, now),
                "healing overlooks volume {id}"
            );
        }
    }
    let paused = view
        .backlog
        .paused
        .next(|from| view.paused.range(from..).map(|(id, _)| *id));
    for volume in paused {
        if repair_rank(state, view, standings, volume, now).is_none() {
            view.paused.remove(&volume);
        }
    }
    let flattens = view
        .background_tasks
        .add_to(&mut needy, &volumes, state, standings, now, view.planted);
    needy.retain(|volume, _| may_be_repaired(state, view, *volume, now));
    end_tasks(state, view, &needy, now);
    end_cut_off_tasks(state, view, standings, now);
    resume_reachable_repairs(state, view, standings, now);
    renew_tasks(state, view, now);
    for volume in Vec::from_iter(view.tasks.keys().copied()) {
        let has_repairs = has_repairs(state, view, standings, volume, now);
        view.tasks.entry(volume).and_modify(|it| it.has_repairs = has_repairs);
    }
    let mut loads: BTreeMap<NodeId, TaskLoad> = BTreeMap::new();
    let mut cluster_load = TaskLoad::default();
    for task in view.tasks.values() {
        loads.entry(task.node).or_default().add(task.is_flatten);
        cluster_load.add(task.is_flatten);
    }
    let is_free = |volume: &VolumeId, view: &Observations| {
        let paused = view.paused.get(volume).is_some_and(|(until, _)| *until > now);
        (!paused || view.background_tasks.is_requested(volume))
            && !view.tasks.contains_key(volume)
            && may_be_repaired(state, view, *volume, now)
    };
    let mut order: Vec<(Rank, VolumeId)> = needy.into_iter().map(|(volume, rank)| (rank, volume)).collect();
    // A clone that needs a repair too takes whichever slot is free.
    order.extend(flattens.into_iter().map(|volume| (Rank::Flatten, volume)));
    order.sort_unstable();
    order.dedup();
    for (rank, volume) in order {
        if !is_free(&volume, view) {
            continue;
        }
        // Prefer the node that is already repairing the volume, perhaps for an earlier leader.
        let at_work = view.attachment(volume).and_then(|report| report.repair_worker);
        let mut able = match cluster_load.cluster_admits(rank) {
            true => eligible_nodes(state, view, standings, volume, now),
            false => BTreeSet::new(),
        };
        // A node that reaches fewer replicas would eject healthy ones, so wait for a busy node instead (rule NP5).
        let unreachable = |node: &NodeId| view.unreachable_from(state, *node, volume);
        let fewest_unreachable = able.iter().map(unreachable).min();
        able.retain(|node| Some(unreachable(node)) == fewest_unreachable);
        let load = |node: &NodeId| loads.get(node).copied().unwrap_or_default();
        able.retain(|node| load(node).node_admits(rank) || at_work == Some(*node));
        let best = |node: &NodeId| (at_work != Some(*node), load(node).total(), *node);
        let Some(node) = able.into_iter().min_by_key(best) else {
            view.backlog.waiting.push(volume);
            continue;
        };
        let is_flatten = rank == Rank::Flatten;
        loads.entry(node).or_default().add(is_flatten);
        cluster_load.add(is_flatten);
        let task = Task {
            node,
            generation_seen: state.volumes()[&volume].generation,
            since: now,
            released_at: None,
            has_repairs: has_repairs(state, view, standings, volume, now),
            is_flatten,
        };
        view.tasks.insert(volume, task);
    }
    view.backlog.waiting.truncate(SURVEY_VOLUMES_MAX);
    view.tasks_by_node = view.tasks.iter().map(|(id, task)| (task.node, *id)).collect();
}

/// Returns the number of reachable in-sync members of `group`, or `None` if they are too few for a repair. A client
/// that attaches the volume must first fence earlier clients on a quorum of these members.
///
/// That quorum overlaps every write quorum. So if a client is cut off from the metadata servers together with the
/// members that it writes to, the remaining members are too few, and no node is assigned to repair its volume, however
/// long the partition lasts.
///
/// Groups for which this returns `None` do not count towards the limits on concurrent rebuilds. Otherwise: 1. Many
/// groups permanently lose all replicas but one. 2. They have the fewest replicas, so they get all the spares, which
/// can never be filled. 3. No other group gets a spare any more.
pub(super) fn reachable_replicas(volume: &Volume, group: &Group, standings: &AvailabilityMap) -> Option<usize> {
    let copies = group.in_sync.iter().filter(|device| standings.is_up(device)).count();
    (copies >= group.seal_quorum(volume)).then_some(copies)
}

/// Returns the volumes that a storage node should attach and repair, among `volumes` and the volumes of the groups that
/// this healing round inspects. Each comes with its [`repair_rank`].
fn volumes_needing_worker(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    volumes: &BTreeSet<VolumeId>,
    now: Time,
) -> BTreeMap<VolumeId, Rank> {
    let actionable = state
        .resolve(standings.troubled(state))
        .filter(|(_, volume, group)| is_actionable(volume, group, standings));
    let all = BTreeSet::from_iter(actionable.map(|(id, ..)| id.volume).chain(volumes.iter().copied()));
    let free = all.into_iter().filter(|id| may_be_repaired(state, view, *id, now));
    free.filter_map(|id| Some((id, repair_rank(state, view, standings, id, now)?)))
        .collect()
}

/// Returns the rank with which volume `id` should be repaired, which is that of its worst repairable group. `None` if
/// there is no work.
fn repair_rank(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    id: VolumeId,
    now: Time,
) -> Option<Rank> {
    let volume = state.volumes().get(&id)?;
    let is_unequal = !view.has_reporting_guest(id, volume, state, now) && view.needs_equal_replicas(id, state, now);
    // Wait for unresponsive members, because a coordinator that started now would have to eject them. A revoked holder,
    // however, must be fenced immediately.
    let mut members = state.groups_of(id).flat_map(|(_, group)| &group.in_sync);
    let needs_all = has_damage_or_wait(state, view, id, now)
        || (is_unequal && (volume.holder_revoked || members.all(|device| standings.is_up(device))));
    let groups = state
        .groups_of(id)
        .filter(|(_, group)| needs_all || is_actionable(volume, group, standings));
    let rank = |group: &Group, replicas: usize| match group.optional_move() {
        Some(_) if replicas >= volume.replicas.into() && !view.is_damaged(id) => Rank::Balancing,
        _ => Rank::Repair(replicas),
    };
    groups
        .filter_map(|(_, group)| Some(rank(group, reachable_replicas(volume, group, standings)?)))
        .min()
}

/// Whether volume `id` has a replica that a repair worker can fill, eject or repair now. A replica that is only missing
/// is none, as long as no device is up that could take its place.
fn has_repairs(state: &State, view: &Observations, standings: &AvailabilityMap, id: VolumeId, now: Time) -> bool {
    let volume = &state.volumes()[&id];
    let mut groups = state.groups_of(id);
    has_damage_or_wait(state, view, id, now)
        || groups.any(|(_, group)| is_actionable(volume, group, standings))
        || view.planted.is(Planted::WorkerAwaitsMissing)
}

/// Whether volume `id` has damaged blocks, or a wait for a replica that only a holder can end.
fn has_damage_or_wait(state: &State, view: &Observations, id: VolumeId, now: Time) -> bool {
    view.is_damaged(id) || view.has_wait_for_holder(id, state, now)
}

/// Whether a storage node may attach `volume` to repair it without displacing a live user. True if no client has the
/// volume attached, if that client counts as dead, or if that client is itself a repairing node known to this leader. A
/// new leader learns of repairs that an earlier leader assigned from the nodes' reports.
fn may_be_repaired(state: &State, view: &Observations, volume: VolumeId, now: Time) -> bool {
    let Some(holder) = &state.volumes()[&volume].holder else {
        return !state.volumes()[&volume].unclaimed || view.displaceable(volume, state, now).is_some();
    };
    let at_work = view.attachment(volume).and_then(|report| report.repair_worker);
    let is_at_work = at_work.is_some_and(|node| view.is_alive(node, now)) || view.tasks.contains_key(&volume);
    (holder.repair_worker && is_at_work) || view.displaceable(volume, state, now).is_some()
}

/// Removes repair tasks that are done, were taken over by another client, have lost their node, or make no progress.
fn end_tasks(state: &State, view: &mut Observations, needy: &BTreeMap<VolumeId, Rank>, now: Time) {
    let mut stuck = Vec::new();
    for (volume, task) in &view.tasks {
        let (moved, compares) = view.progress(*volume).unwrap_or((task.since, false));
        let still = now.saturating_since(moved.max(task.since).max(view.background_tasks.last_progress(volume)));
        let bound = if compares { REPAIR_STUCK_MS.1 } else { REPAIR_STUCK_MS.0 };
        if needy.contains_key(volume) && still >= ms(bound) && !view.has_timed_wait(*volume, state, now) {
            stuck.push(*volume);
        }
    }
    for volume in stuck {
        let before = view.paused.get(&volume).map_or(Duration::ZERO, |(_, pause)| *pause);
        let pause = (before * 2).clamp(ms(REPAIR_PAUSE_MS.0), ms(REPAIR_PAUSE_MS.1));
        view.paused.insert(volume, (now + pause, pause));
        view.background_tasks.back_off(volume, now);
        view.tasks.remove(&volume);
    }
    let alive: BTreeSet<NodeId> = view
        .tasks
        .values()
        .map(|task| task.node)
        .filter(|node| view.is_alive(*node, now))
        .collect();
    view.tasks
        .retain(|volume, task| needy.contains_key(volume) && alive.contains(&task.node));
}

/// Removes the repair tasks of nodes that reach fewer of the volume's replicas than another node does (rule NP5).
fn end_cut_off_tasks(state: &State, view: &mut Observations, standings: &AvailabilityMap, now: Time) {
    let has_better_node = |volume: VolumeId, node: NodeId| {
        let own = view.unreachable_from(state, node, volume);
        let is_better = |other: &NodeId| view.unreachable_from(state, *other, volume) < own;
        own > 0
            && eligible_nodes(state, view, standings, volume, now)
                .iter()
                .any(is_better)
    };
    let ended = view
        .tasks
        .iter()
        .filter(|(volume, task)| has_better_node(**volume, task.node));
    for volume in Vec::from_iter(ended.map(|(volume, _)| *volume)) {
        view.tasks.remove(&volume);
    }
}

/// Ends the backoff of repairs that a failing path has stalled, once some node reaches all replicas of the volume.
fn resume_reachable_repairs(state: &State, view: &mut Observations, standings: &AvailabilityMap, now: Time) {
    let mut blocked = std::mem::take(&mut view.paths.blocked_repairs);
    let tasks = view.tasks.iter();
    blocked.extend(
        tasks
            .filter(|(id, task)| view.unreachable_from(state, task.node, **id) > 0)
            .map(|(id, _)| *id),
    );
    blocked.retain(|volume| {
        let nodes = eligible_nodes(state, view, standings, *volume, now);
        if nodes
            .iter()
            .any(|node| view.unreachable_from(state, *node, *volume) == 0)
        {
            view.paused.remove(volume);
        }
        view.paused.contains_key(volume) || view.tasks.contains_key(volume)
    });
    view.paths.blocked_repairs = blocked;
}

/// Reissues the repair tasks that are still needed but that the assigned storage node considers done.
///
/// A node runs each task once. It identifies the task by the volume's generation, a counter that grows each time a
/// client attaches the volume, as of the assignment. Updating that number therefore makes it a new task. Two cases need
/// that:
/// - Another client has attached the volume since, and has left again. 1. A VM attaches the volume, so the node ends
///   its task. 2. The VM detaches, or a forced rollback takes the volume from it, before this function runs again.
/// - The node has detached the volume, but work remains that it did not know about, such as a replica move that was
///   decided a moment ago.
fn renew_tasks(state: &State, view: &mut Observations, now: Time) {
    for (volume, task) in &mut view.tasks {
        let is_free = |known: &&Volume| known.holder.is_none() || known.is_evicted();
        let Some(known) = state.volumes().get(volume).filter(is_free) else {
            continue;
        };
        let own = known.generation_floor.max(task.generation_seen.get() + 1);
        if known.generation.get() > own {
            coverage::hit(Mark::RepairTaskRenewed);
            (task.generation_seen, task.released_at) = (known.generation, None);
        } else if known.generation.get() == own {
            let over = *task.released_at.get_or_insert(now);
            if now.saturating_since(over) >= ms(UNEQUAL_REPLICAS_PAUSE_MS) || view.background_tasks.is_requested(volume)
            {
                (task.generation_seen, task.since, task.released_at) = (known.generation, now, None);
            }
        }
    }
}

/// Returns the nodes that can repair `volume`: those that are alive and serve one of its in-sync replicas.
fn eligible_nodes(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    volume: VolumeId,
    now: Time,
) -> BTreeSet<NodeId> {
    let in_sync = state.groups_of(volume).flat_map(|(_, group)| &group.in_sync);
    let nodes = in_sync
        .filter(|device| standings.is_up(device))
        .filter_map(|device| state.devices().get(device))
        .map(|device| device.node);
    nodes
        .filter(|node| view.is_alive(*node, now) && view.last_seen_ms_ago(*node, now).is_some())
        .collect()
}
