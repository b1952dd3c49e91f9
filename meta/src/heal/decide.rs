//! What the leader does about devices that are silent, failed or gone. It decides once a second, from the state and
//! from what it has heard.
//!
//! Safety does not depend on these decisions. [`State::apply`] checks every change of a group, and
//! [`View::displaceable`] says whom a repair worker may displace. A wrong decision costs time, or a replica too many.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::absence::notes;
use super::balance::balance;
use super::chores::{BALANCING, places};
use super::moves::{moves, usable};
use super::view::{Task, View};
use crate::limits::{
    NODE_SILENCE_MS, REBUILD_AFTER_MS, REBUILDS_MAX, REPAIR_PAUSE_MS, REPAIR_STUCK_MS, SURVEY_VOLUMES_MAX, SWEEP_MAX,
    TASKS_PER_PLACE_MAX, UNEQUAL_REPLICAS_PAUSE_MS,
};
use crate::state::command::{Command, MoveMember, NoteDevices, ReplaceMember};
use crate::state::model::{DeviceState, Group, Purpose, State, Volume};
use crate::state::placement::Spares;
use crate::state::space::Fullness;

/// What an operator decides about healing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HealSettings {
    /// How long a device may be down before its replicas are rebuilt elsewhere.
    pub rebuild_after: Duration,
}

impl HealSettings {
    /// The settings that the state has.
    pub fn of(state: &State) -> HealSettings {
        HealSettings {
            rebuild_after: ms(state.settings().rebuild_after_ms),
        }
    }

    /// How long a silent device is waited for: at least the [`NODE_SILENCE_MS`] after which it counts as silent.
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

/// How a device is, for those that have replicas on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    /// It is heard of, and can be written.
    Well,
    /// It is silent, and has time to come back.
    Away,
    /// It is not waited for any more.
    Lost,
}

/// How each device is.
pub(crate) struct Standings {
    pub(super) unwell: BTreeMap<DeviceId, Standing>,
    /// The groups that this round of healing visits.
    visited: BTreeSet<GroupId>,
    /// Replicas that can't be compared though their device may be well. Their group is not served.
    pub(super) refusing: BTreeSet<(GroupId, DeviceId)>,
    /// Replicas that may have blocks which their group has lost.
    may_mend: BTreeSet<(GroupId, DeviceId)>,
}

impl Standings {
    pub(crate) fn new(state: &State, view: &View, now: Time, settings: &HealSettings) -> Standings {
        let timeout = settings.timeout();
        let standing = |id: &DeviceId, device: &crate::state::model::Device| match device.state {
            DeviceState::Failed | DeviceState::Replaced | DeviceState::Removed => Standing::Lost,
            DeviceState::Active if view.is_served(id, now) => Standing::Well,
            DeviceState::Active if state.is_in_maintenance(id) => Standing::Away,
            // An operator drains a dead disk to end the wait for it.
            DeviceState::Active if device.silent && device.life.draining.is_some() => Standing::Lost,
            DeviceState::Active if view.absence(id, device, now) >= timeout => Standing::Lost,
            DeviceState::Active => Standing::Away,
        };
        let doubtful = view
            .hearing(state, now)
            .filter(|(_, device, is_heard)| !is_heard || device.state != DeviceState::Active);
        let all = doubtful.map(|(id, device, _)| (*id, standing(id, device)));
        Standings {
            visited: BTreeSet::new(),
            unwell: all.filter(|(_, standing)| *standing != Standing::Well).collect(),
            refusing: view.refusing(now),
            may_mend: view
                .late
                .iter()
                .filter(|(_, waits)| **waits)
                .map(|(key, _)| *key)
                .collect(),
        }
    }

    pub(crate) fn of(&self, device: &DeviceId) -> Standing {
        self.unwell.get(device).copied().unwrap_or(Standing::Well)
    }

    pub(crate) fn is_well(&self, device: &DeviceId) -> bool {
        self.of(device) == Standing::Well
    }

    pub(super) fn refuses(&self, id: GroupId, device: &DeviceId) -> bool {
        self.refusing.contains(&(id, *device))
    }

    /// The groups that this round of healing visits: all that may need it, unless there is a backlog.
    pub(crate) fn troubled<'a>(&self, state: &'a State) -> BTreeSet<&'a GroupId> {
        let existing = self.visited.iter().filter_map(|id| state.groups().get_key_value(id));
        let troubled: BTreeSet<&GroupId> = existing.map(|(id, _)| id).collect();
        if state.checks_itself() {
            for (id, volume, group) in state.resolve(state.groups().keys().filter(|id| !troubled.contains(id))) {
                let is_calm = want(state, id, volume, group, self).is_none() && !is_actionable(volume, group, self);
                assert!(is_calm, "healing overlooks group {id}: {group:?}");
            }
        }
        troubled
    }

    pub(crate) fn is_lost(&self, device: &DeviceId) -> bool {
        self.of(device) == Standing::Lost
    }
}

/// What the leader should propose now, in order. The nodes that shall repair volumes are noted in the view.
pub fn decide(state: &State, view: &mut View, now: Time, settings: &HealSettings) -> Vec<Command> {
    view.timeout = settings.timeout();
    view.follow(state, now);
    view.usage.forget_deleted(state);
    let mut standings = Standings::new(state, view, now, settings);
    standings.visited = view.next_groups(state, &standings, now);
    assign(state, view, &standings, now);
    let mut commands: Vec<Command> = Vec::new();
    let notes = notes(state, view, now);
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
    commands
}

/// A change that a group needs.
pub(super) enum Want {
    /// A spare must replace this member.
    Spare(DeviceId),
    /// A spare must replace this member, which stays in sync until the spare is.
    Move(DeviceId),
    /// The group has enough replicas without this member.
    Release(DeviceId),
}

/// The next change that a group needs, if any. One at a time, since each changes the epoch.
fn want(state: &State, id: GroupId, volume: &Volume, group: &Group, standings: &Standings) -> Option<Want> {
    let is_idle = group.joining.is_empty() && group.stale.is_empty() && group.moving.is_none();
    if let Some(lost) = kept_though_lost(id, volume, group, standings).filter(|_| is_idle) {
        return Some(Want::Move(lost));
    }
    // During a move the group has one replica more.
    let replicas = usize::from(volume.replicas) + usize::from(group.moving.is_some());
    let others = group.joining.iter().chain(&group.stale);
    // Filling a device that is drained or full would be in vain too.
    // A placeholder has no data that is worth waiting for.
    let is_lost = |device: &DeviceId| {
        standings.is_lost(device)
            || ((state.is_draining(device) || is_full(state, standings, device))
                && !standings.may_mend.contains(&(id, *device)))
            || (state.may_be_newer(id, device) && !state.wants_found(device))
            || (group.is_placeholder(device) && standings.of(device) == Standing::Away)
    };
    let lost: Vec<DeviceId> = others.clone().filter(|device| is_lost(device)).copied().collect();
    let rest = others.clone().count() - lost.len();
    let can_go = |device: &&DeviceId| !group.rescue.contains(device);
    if group.in_sync.len() + rest >= replicas {
        // Lost members can go. If enough are in sync, stale ones can go too.
        let all_in_sync = group.in_sync.len() >= replicas;
        let surplus = group.stale.iter().filter(|_| all_in_sync);
        return lost.iter().chain(surplus).find(can_go).copied().map(Want::Release);
    }
    // Members of the rescue set keep their replicas, and a spare comes beside them.
    let lost = *lost.iter().min_by_key(|device| is_full(state, standings, device))?;
    // Balancing chooses its targets itself.
    match group.optional_move().is_some() && is_only_target(volume, group, &lost) {
        true => Some(Want::Release(lost)),
        false => Some(Want::Spare(lost)),
    }
}

fn is_full(state: &State, standings: &Standings, device: &DeviceId) -> bool {
    standings.is_well(device) && state.devices()[device].fullness() == Fullness::Full
}

/// A lost member that can't be ejected, though the group has all its replicas. That happens in volumes that need all
/// replicas to acknowledge a write. Nothing can be written there until another device has replaced the lost one.
///
/// A replica that refuses to be compared counts as lost, if all the other replicas are well.
pub(super) fn kept_though_lost(id: GroupId, volume: &Volume, group: &Group, standings: &Standings) -> Option<DeviceId> {
    let is_full = group.in_sync.len() >= usize::from(volume.replicas);
    if !is_full || group.in_sync.len() > volume.quorums().in_sync_min() {
        return None;
    }
    let refusing = || {
        let (refusing, others): (Vec<DeviceId>, _) = group.in_sync.iter().partition(|it| standings.refuses(id, it));
        let can_fill = !others.is_empty() && others.iter().all(|device| standings.is_well(device));
        refusing.first().copied().filter(|_| can_fill)
    };
    let lost = group.in_sync.iter().find(|device| standings.is_lost(device));
    lost.copied().or_else(refusing)
}

/// Whether the device is the target of a move, and the group names enough devices without it.
fn is_only_target(volume: &Volume, group: &Group, device: &DeviceId) -> bool {
    let is_target = group.moving.as_ref().is_some_and(|moving| moving.to == *device) && !group.rescue.contains(device);
    is_target && group.in_sync.len() + group.joining.len() + group.stale.len() > usize::from(volume.replicas)
}

/// The groups that need a change, and the rebuilds that they wait for.
pub(super) struct Queue<'a> {
    /// Each with its replicas within reach, those with the fewest first.
    pub(super) wanted: Vec<(usize, GroupId, &'a Volume, &'a Group, Want)>,
    /// Spares that are being filled, on each device.
    filling: BTreeMap<DeviceId, usize>,
    pub(super) under_way: usize,
}

impl<'a> Queue<'a> {
    pub(super) fn new<'b>(
        state: &'a State,
        view: &View,
        standings: &Standings,
        groups: impl IntoIterator<Item = &'b GroupId>,
    ) -> Queue<'a> {
        let mut wanted = Vec::new();
        let mut filling: BTreeMap<DeviceId, usize> = BTreeMap::new();
        for (id, volume, group) in state.resolve(groups) {
            let want = want(state, id, volume, group, standings);
            if want.is_none() && group.rebuilding.is_empty() {
                continue;
            }
            let copies = replicas_within_reach(volume, group, standings);
            if copies.is_some() && group.optional_move().is_none() {
                for device in &group.rebuilding {
                    *filling.entry(*device).or_default() += 1;
                }
            }
            match (want, copies) {
                // A spare could not be filled: too few members are within reach.
                (None, _) | (Some(Want::Spare(_) | Want::Move(_)), None) => {}
                (Some(Want::Move(_)), _) if view.planted.is(Planted::LeftLost) => {}
                // One spare is not enough for this group to be written again. Other groups need it more.
                (Some(Want::Move(_)), Some(copies)) if copies + 1 < volume.quorums().in_sync_min() => {}
                (Some(want), copies) => wanted.push((copies.unwrap_or(0), id, volume, group, want)),
            }
        }
        wanted.sort_by_key(|(copies, id, ..)| (*copies, *id));
        let under_way = filling
            .iter()
            .filter(|(device, _)| !standings.is_lost(device))
            .map(|(_, count)| count)
            .sum();
        Queue {
            wanted,
            filling,
            under_way,
        }
    }

    /// Whether one more spare may be filled on the device.
    pub(super) fn has_turn(&self, device: &DeviceId) -> bool {
        self.filling.get(device).is_none_or(|count| *count < REBUILDS_MAX.1)
    }
}

/// The members that are replaced now: groups with the fewest replicas first, and no more at once than the limits allow.
fn replacements(state: &State, view: &View, standings: &Standings, now: Time) -> Vec<Command> {
    let mut queue = Queue::new(state, view, standings, standings.troubled(state));
    let mut spares: Option<Spares<'_>> = None;
    let mut replacements = Vec::new();
    for (_, id, volume, group, want) in std::mem::take(&mut queue.wanted) {
        if replacements.len() >= REBUILDS_MAX.0 {
            break;
        }
        let is_move = matches!(want, Want::Move(_));
        let (lost, spare) = match want {
            Want::Release(lost) => (lost, None),
            Want::Spare(_) | Want::Move(_) if queue.under_way >= REBUILDS_MAX.0 => continue,
            Want::Spare(lost) | Want::Move(lost) => {
                let spares = spares.get_or_insert_with(|| usable(state, view, now));
                // A member without a spare must not hold up the others: one may be free in their failure domains.
                let others = group.joining.iter().chain(&group.stale).copied();
                let is_next = |it: &DeviceId| *it != lost && standings.is_lost(it) && group.moving.is_none();
                let mut all = [lost].into_iter().chain(others.filter(is_next));
                let has_turn = |device: &DeviceId| queue.has_turn(device);
                match all.find_map(|it| Some((it, spares.choose(&spares.vacancy(id, it), has_turn)?))) {
                    Some((lost, spare)) => {
                        *queue.filling.entry(spare).or_default() += 1;
                        queue.under_way += 1;
                        (lost, Some(spare))
                    }
                    // The move ends. A new one may go to the failure domain of the leaving copy, which a spare may not.
                    None if is_only_target(volume, group, &lost) => (lost, None),
                    None => continue,
                }
            }
        };
        let cause = match standings.refuses(id, &lost) {
            true => "its replica can't be compared with the others".to_string(),
            false => why_lost(state, view, standings, group, &lost, now),
        };
        let (volume, index, epoch) = (id.volume, id.index, group.epoch);
        replacements.push(match spare.filter(|_| is_move) {
            Some(to) => Command::from(MoveMember {
                volume,
                index,
                epoch,
                from: lost,
                to,
                purpose: Purpose::Safety,
                cause,
            }),
            None => Command::from(ReplaceMember {
                volume,
                index,
                epoch,
                lost,
                spare,
                cause,
            }),
        });
    }
    replacements
}

pub(super) fn why_lost(
    state: &State,
    view: &View,
    standings: &Standings,
    group: &Group,
    device: &DeviceId,
    now: Time,
) -> String {
    if state.keeps_newer_copy(device) {
        return "it keeps a replica that may be newer".to_string();
    }
    if group.is_placeholder(device) {
        return "it was absent when the volume was created".to_string();
    }
    if !standings.is_lost(device) {
        return match state.is_draining(device) {
            true => "it is to hold nothing".to_string(),
            false if is_full(state, standings, device) => "it is full".to_string(),
            false => "the group has all its replicas on others".to_string(),
        };
    }
    match state.devices().get(device).map(|device| device.state) {
        Some(DeviceState::Failed) => "it can't acknowledge writes".to_string(),
        Some(DeviceState::Replaced) => "it was formatted anew".to_string(),
        Some(DeviceState::Removed) => "it was taken out".to_string(),
        _ => format!(
            "it was down for {} s",
            view.absence(device, &state.devices()[device], now).as_secs()
        ),
    }
}

/// Whether a coordinator could do something for the group now.
fn is_actionable(volume: &Volume, group: &Group, standings: &Standings) -> bool {
    let fill = group.joining.iter().chain(&group.stale);
    let replicas = usize::from(volume.replicas);
    let missing = group.in_sync.len() < replicas || !group.joining.is_empty() || group.moving.is_some();
    if missing && fill.clone().any(|device| standings.is_well(device)) {
        return true;
    }
    // A spare has replaced a member that was still needed then, and the group has one replica too many.
    if group.in_sync.len() > replicas && group.in_sync.iter().all(|device| standings.is_well(device)) {
        return true;
    }
    // A lost member must be ejected before a spare can replace it.
    group.in_sync.len() > volume.quorums().in_sync_min() && group.in_sync.iter().any(|device| standings.is_lost(device))
}

/// The replicas within reach of a group that waits for a spare or for a repair worker.
pub(super) fn urgency(state: &State, view: &View, standings: &Standings, id: GroupId, now: Time) -> Option<usize> {
    let (group, volume) = (state.groups().get(&id)?, &state.volumes()[&id.volume]);
    let needs_worker = || {
        let is_paused = view.paused.get(&id.volume).is_some_and(|(until, _)| *until > now);
        is_actionable(volume, group, standings)
            && !is_paused
            && !view.tasks.contains_key(&id.volume)
            && may_be_repaired(state, view, id.volume, now)
    };
    replicas_within_reach(volume, group, standings)
        .filter(|_| want(state, id, volume, group, standings).is_some() || needs_worker())
}

/// Chooses the nodes that repair volumes which no living guest holds. Volumes with the fewest replicas come first.
fn assign(state: &State, view: &mut View, standings: &Standings, now: Time) {
    let volumes = view.next_volumes(state, now);
    let mut needy = needy(state, view, standings, &volumes, now);
    if state.checks_itself() && state.volumes().len() <= SWEEP_MAX {
        for (id, volume) in state.volumes().iter().filter(|(id, _)| !volumes.contains(id)) {
            let has_chore = view.chores.rank(state, id, volume, view.planted).is_some();
            assert!(
                !has_chore && !view.needs_equal_replicas(*id, state, now),
                "healing overlooks volume {id}"
            );
        }
    }
    let paused = view
        .backlog
        .paused
        .next(|from| view.paused.range(from..).map(|(id, _)| *id));
    for volume in paused {
        if need(state, view, standings, volume, now).is_none() {
            view.paused.remove(&volume);
        }
    }
    view.chores
        .add_to(&mut needy, &volumes, state, standings, now, view.planted);
    needy.retain(|volume, _| may_be_repaired(state, view, *volume, now));
    end_tasks(view, &needy, now);
    renew_tasks(state, view, now);
    let mut load: BTreeMap<NodeId, usize> = BTreeMap::new();
    for task in view.tasks.values() {
        *load.entry(task.node).or_default() += 1;
    }
    let is_free = |volume: &VolumeId, view: &View| {
        let paused = view.paused.get(volume).is_some_and(|(until, _)| *until > now);
        (!paused || view.chores.is_wanted(volume))
            && !view.tasks.contains_key(volume)
            && may_be_repaired(state, view, *volume, now)
    };
    let mut order: Vec<(usize, VolumeId)> = needy.into_iter().map(|(volume, copies)| (copies, volume)).collect();
    order.sort_unstable();
    for (rank, volume) in order {
        if !is_free(&volume, view) {
            continue;
        }
        // A node that already repairs the volume, perhaps for an earlier leader, goes on.
        let at_work = view.attachment(volume).and_then(|report| report.repair_worker);
        let mut able = match view.tasks.len() < places(rank) * TASKS_PER_PLACE_MAX {
            true => able_nodes(state, view, standings, volume, now),
            false => BTreeSet::new(),
        };
        able.retain(|node| load.get(node).copied().unwrap_or(0) < places(rank) || at_work == Some(*node));
        let best = |node: &NodeId| (at_work != Some(*node), load.get(node).copied().unwrap_or(0), *node);
        let Some(node) = able.into_iter().min_by_key(best) else {
            view.backlog.waiting.push(volume);
            continue;
        };
        *load.entry(node).or_default() += 1;
        let task = Task {
            node,
            generation_seen: state.volumes()[&volume].generation,
            since: now,
            over: None,
        };
        view.tasks.insert(volume, task);
    }
    view.backlog.waiting.truncate(SURVEY_VOLUMES_MAX);
    view.tasks_by_node = view.tasks.iter().map(|(id, task)| (task.node, *id)).collect();
}

/// How many in-sync members of a group are within reach. `None` if they are too few for a coordinator to serve the
/// group.
///
/// A client that serves a group leaves too few members to everybody else. So no repair worker is asked for a volume of
/// which a client serves all groups, however long the client is out of hearing.
///
/// Groups with too few members don't count for the limits of healing. Otherwise: 1. Many groups lose all replicas but one
/// for good. 2. They have the fewest replicas, so they get all the spares, which can never be filled. 3. No other group
/// gets a spare any more.
pub(super) fn replicas_within_reach(volume: &Volume, group: &Group, standings: &Standings) -> Option<usize> {
    let copies = group.in_sync.iter().filter(|device| standings.is_well(device)).count();
    (copies >= volume.quorums().seal(group.in_sync.len())).then_some(copies)
}

/// The volumes of this round for which a repair worker could do something, each with its [`need`].
fn needy(
    state: &State,
    view: &View,
    standings: &Standings,
    volumes: &BTreeSet<VolumeId>,
    now: Time,
) -> BTreeMap<VolumeId, usize> {
    let actionable = state
        .resolve(standings.troubled(state))
        .filter(|(_, volume, group)| is_actionable(volume, group, standings));
    let all = BTreeSet::from_iter(actionable.map(|(id, ..)| id.volume).chain(volumes.iter().copied()));
    let free = all.into_iter().filter(|id| may_be_repaired(state, view, *id, now));
    free.filter_map(|id| Some((id, need(state, view, standings, id, now)?)))
        .collect()
}

/// The replicas of the worst group of a volume for which a coordinator could do something. Balancing comes after all.
fn need(state: &State, view: &View, standings: &Standings, id: VolumeId, now: Time) -> Option<usize> {
    let volume = state.volumes().get(&id)?;
    let is_unequal = !view.has_reporting_guest(id, volume, now) && view.needs_equal_replicas(id, state, now);
    // While a member is away the volume waits for it: a coordinator that started now would have to eject it.
    // But a revoked holder must be fenced now.
    let mut members = state.groups_of(id).flat_map(|(_, group)| &group.in_sync);
    let needs_all = view.is_damaged(id)
        || (is_unequal && (volume.holder_revoked || members.all(|device| standings.is_well(device))));
    let groups = state
        .groups_of(id)
        .filter(|(_, group)| needs_all || is_actionable(volume, group, standings));
    let rank = |group: &Group, replicas: usize| match group.optional_move() {
        Some(_) if replicas >= volume.replicas.into() && !view.is_damaged(id) => BALANCING,
        _ => replicas,
    };
    groups
        .filter_map(|(_, group)| Some(rank(group, replicas_within_reach(volume, group, standings)?)))
        .min()
}

/// Whether a repair worker may attach the volume: nobody holds it, or its holder counts as dead, or is a repair worker
/// that this leader knows. The leader soon hears of repair workers that an earlier leader has chosen.
fn may_be_repaired(state: &State, view: &View, volume: VolumeId, now: Time) -> bool {
    let Some(holder) = &state.volumes()[&volume].holder else {
        return !state.volumes()[&volume].unclaimed || view.displaceable(volume, state, now).is_some();
    };
    let at_work = view.attachment(volume).and_then(|report| report.repair_worker);
    let is_at_work = at_work.is_some_and(|node| view.is_alive(node, now)) || view.tasks.contains_key(&volume);
    (holder.repair_worker && is_at_work) || view.displaceable(volume, state, now).is_some()
}

/// Ends tasks that are done, that somebody else has taken over, or that make no progress.
fn end_tasks(view: &mut View, needy: &BTreeMap<VolumeId, usize>, now: Time) {
    let mut stuck = Vec::new();
    for (volume, task) in &view.tasks {
        let (moved, compares) = view.progress(*volume).unwrap_or((task.since, false));
        let still = now.saturating_since(moved.max(task.since).max(view.chores.moved(volume)));
        let bound = if compares { REPAIR_STUCK_MS.1 } else { REPAIR_STUCK_MS.0 };
        if needy.contains_key(volume) && still >= ms(bound) {
            stuck.push(*volume);
        }
    }
    for volume in stuck {
        let before = view.paused.get(&volume).map_or(Duration::ZERO, |(_, pause)| *pause);
        let pause = (before * 2).clamp(ms(REPAIR_PAUSE_MS.0), ms(REPAIR_PAUSE_MS.1));
        view.paused.insert(volume, (now + pause, pause));
        view.chores.rest(volume, now);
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

/// Gives tasks anew that their repair worker takes for done.
///
/// A repair worker does a task once, and knows it by the last generation that was granted when the task was given. Its
/// own grant is the next one. Two cases leave a task that nobody does:
/// - A later grant exists, and the volume is free. 1. A guest takes the volume, so the worker ends its task. 2. The
///   guest releases the volume, or a forced rollback takes it from the guest, before this function runs again.
/// - The worker has released the volume, and something is left to do. It did not know of that yet, for example of a
///   replica that was to move since a moment ago.
fn renew_tasks(state: &State, view: &mut View, now: Time) {
    for (volume, task) in &mut view.tasks {
        let is_free = |known: &&Volume| known.holder.is_none() || known.is_evicted();
        let Some(known) = state.volumes().get(volume).filter(is_free) else {
            continue;
        };
        let own = known.generation_floor.max(task.generation_seen.get() + 1);
        if known.generation.get() > own {
            (task.generation_seen, task.over) = (known.generation, None);
        } else if known.generation.get() == own {
            let over = *task.over.get_or_insert(now);
            if now.saturating_since(over) >= ms(UNEQUAL_REPLICAS_PAUSE_MS) || view.chores.is_wanted(volume) {
                (task.generation_seen, task.since, task.over) = (known.generation, now, None);
            }
        }
    }
}

/// The nodes that can repair the volume: they are alive, and serve an in-sync copy of it.
fn able_nodes(state: &State, view: &View, standings: &Standings, volume: VolumeId, now: Time) -> BTreeSet<NodeId> {
    let in_sync = state.groups_of(volume).flat_map(|(_, group)| &group.in_sync);
    let nodes = in_sync
        .filter(|device| standings.is_well(device))
        .filter_map(|device| state.devices().get(device))
        .map(|device| device.node);
    nodes
        .filter(|node| view.is_alive(*node, now) && view.heard_ms_ago(*node, now).is_some())
        .collect()
}
