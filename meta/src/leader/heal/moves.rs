//! Decides on moves of healthy replicas. It moves replicas off nodes and devices that an operator drains, and spreads
//! out replicas that share a failure domain unnecessarily because a device or node was relocated. Both rank below
//! repairs: neither touches a group that lacks a replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::ids::{DeviceId, GroupId};
use cairn_proto::limits::MEMBERS_MAX;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::backlog::{Keys, merged};
use super::balance;
use super::decide::{AvailabilityMap, reachable_replicas, unejectable_lost_member};
use super::late_replicas::reinstatements;
use super::observations::Observations;
use crate::limits::{
    BALANCE_FILL_PERCENT, DRAINS_MAX, REBUILDS_MAX, SPARE_SEARCHES_MAX, SPREAD_GROUPS_MAX, SPREAD_INTERVAL_MS,
    SPREAD_LOOKS_MAX, SPREAD_STEADY_MS, SPREADS_MAX,
};
use crate::state::command::{Command, MoveMember, ReplaceMember};
use crate::state::model::{DeviceState, Group, Move, MovePurpose, Spread, State, Volume};
use crate::state::placement::{Site, SpareSelector};

/// Returns how close `device` is to the nearest in-sync member of `group` other than `from`. A higher value means more
/// shared failure domains.
fn nearest(state: &State, group: &Group, from: &DeviceId, device: &DeviceId) -> usize {
    Site::of(state, device).map_or(0, |site| site.nearest(&other_sites(state, group, from)))
}

/// Returns the locations (room, rack and host) of the in-sync members of `group` other than `member`.
fn other_sites<'a>(state: &'a State, group: &Group, member: &DeviceId) -> Vec<Site<'a>> {
    let others = group.in_sync.iter().filter(|other| *other != member);
    others.filter_map(|other| Site::of(state, other)).collect()
}

/// Whether the replica move `moving` in group `id` should continue, or be cancelled.
///
/// A move off a lost device continues until a heartbeat actually lists that device again, because a new leader
/// initially assumes that all devices are up. Any other move is cancelled if the group has a lost member that cannot be
/// ejected, so that this member can be replaced first: while it stays in the in-sync set, too few members respond for
/// the move to complete.
fn should_continue(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    now: Time,
    id: &GroupId,
    moving: &Move,
) -> bool {
    let volume = &state.volumes()[&id.volume];
    let group = &state.groups()[id];
    let Move { from, to, .. } = moving;
    let is_lost = standings.is_lost(from) || standings.refuses(*id, from) || standings.is_unreachable(*id, from);
    if is_lost || view.served_for(from, now).is_none() || view.may_repair(*id, to) {
        return true;
    }
    if group.optional_move().is_some() {
        return balance::should_continue(state, standings, *id)
            && unejectable_lost_member(*id, volume, group, standings).is_none();
    }
    let is_closer = nearest(state, group, from, to) < nearest(state, group, from, from);
    // A recovery of the metadata forgets that a move was to bring back the only good copy of a lost block (rule FD7).
    let may_bring_back = view.is_damage_reported(state, *id, to) || view.is_damage_unknown(group, now);
    (state.is_draining(from) || is_closer || may_bring_back)
        && unejectable_lost_member(*id, volume, group, standings).is_none()
}

/// Counts of the rebuilds and moves in progress, which limit how many more may start.
pub(super) struct CopyCounts {
    /// Number of replicas being copied onto each device.
    filling: BTreeMap<DeviceId, usize>,
    /// Number of groups with a replica move in progress.
    pub(super) moving: usize,
    /// Number of spares being filled to replace a lost replica.
    rebuilding: usize,
}

impl CopyCounts {
    /// Counts the rebuilds and moves in progress. Skips groups with too few reachable replicas for any data to be
    /// copied, and balancing moves, which yield to repairs.
    fn new(state: &State, standings: &AvailabilityMap) -> CopyCounts {
        let mut load = CopyCounts {
            filling: BTreeMap::new(),
            moving: 0,
            rebuilding: 0,
        };
        for (_, volume, group) in state.resolve(state.groups_in_transition()) {
            if group.rebuilding.is_empty()
                || group.optional_move().is_some()
                || reachable_replicas(volume, group, standings).is_none()
            {
                continue;
            }
            let moves = usize::from(group.moving.is_some());
            load.moving += moves;
            load.rebuilding += group.rebuilding.len() - moves.min(group.rebuilding.len());
            for device in &group.rebuilding {
                *load.filling.entry(*device).or_default() += 1;
            }
        }
        load
    }
}

/// Returns the commands that start new replica moves and cancel those that are no longer wanted.
pub(super) fn moves(state: &State, view: &mut Observations, standings: &AvailabilityMap, now: Time) -> Vec<Command> {
    let mut commands: Vec<Command> = cancellations(state, view, standings, now).map(Command::from).collect();
    let mut load = CopyCounts::new(state, standings);
    commands.extend(reinstatements(state, view, standings, now, &mut load));
    if state.devices().keys().any(|id| state.is_draining(id)) && !view.planted.is(Planted::LeftOnDrained) {
        commands.extend(drains(state, view, standings, now, &mut load));
        // Spreading waits for drain moves in progress, but not for a drained node that stays empty or whose replicas
        // have no target: that can last indefinitely.
        if load.moving > 0 {
            return commands;
        }
    }
    if view.planted.is(Planted::LeftClose) {
        return commands;
    }
    let pause = Duration::from_millis(SPREAD_INTERVAL_MS);
    let due = view.spread_at.is_none_or(|at| now.saturating_since(at) >= pause);
    if due && load.rebuilding == 0 {
        let from = view.spread_from.take();
        let (begun, rest) = spreads(state, view, standings, now, &mut load, from);
        commands.extend(begun);
        (view.spread_at, view.spread_from) = (Some(now), rest);
    }
    commands
}

/// Returns commands that move replicas off draining nodes and devices.
fn drains(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    now: Time,
    load: &mut CopyCounts,
) -> Vec<Command> {
    let mut spares = None;
    let mut commands = Vec::new();
    let draining = state.devices().keys().filter(|device| state.is_draining(device));
    // The devices may hold far more groups than one round visits, so their lists are merged lazily.
    let lists = draining.map(|device| Box::new(state.groups_on(device).iter()) as Keys<'_, &GroupId>);
    let ids = merged(lists.collect());
    let is_draining = |device: &&DeviceId| state.is_draining(device);
    let wanted =
        healthy_groups(state, standings, ids).filter(|(.., group)| group.in_sync.iter().any(|it| is_draining(&it)));
    for (id, _, group) in wanted.take(SPARE_SEARCHES_MAX) {
        if load.moving >= DRAINS_MAX || load.moving + load.rebuilding >= REBUILDS_MAX.0 {
            break;
        }
        let spares = spares.get_or_insert_with(|| usable(state, view, now));
        // A member that has no target must not hold up another draining member of the group.
        let chosen = group.in_sync.iter().filter(is_draining).find_map(|from| {
            let to = spares.choose(&spares.vacancy(id, *from), |device| has_free_slot(load, device))?;
            Some((*from, to))
        });
        let reason = (MovePurpose::Safety, "the device is being drained");
        commands.extend(chosen.map(|places| begin(load, id, group, places, reason)));
    }
    commands
}

/// Returns commands that move replicas into more distant failure domains. Scans a slice of the groups starting at
/// `from`, and also returns the group at which to resume.
fn spreads(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    now: Time,
    load: &mut CopyCounts,
    from: Option<GroupId>,
) -> (Vec<Command>, Option<GroupId>) {
    let is_steady = |device: &DeviceId| {
        let served = view.served_for(device, now);
        served.is_some_and(|served| served >= Duration::from_millis(SPREAD_STEADY_MS))
    };
    let landmarks = sample_domains(state);
    let mut spares = None;
    let mut commands = Vec::new();
    let searches_max = (SPREAD_LOOKS_MAX / state.devices().len().max(1)).min(SPARE_SEARCHES_MAX);
    let mut ids = state.groups().range(from.unwrap_or_default()..).map(|(id, _)| id);
    let groups = healthy_groups(state, standings, ids.by_ref().take(SPREAD_GROUPS_MAX));
    let uneven =
        groups.filter(|(_, _, group)| is_uneven(state, group, &landmarks) && group.in_sync.iter().all(is_steady));
    for (searches, (id, _, group)) in uneven.enumerate() {
        if searches >= searches_max.max(1) || load.moving >= SPREADS_MAX {
            return (commands, Some(id));
        }
        let spares = spares.get_or_insert_with(|| usable(state, view, now));
        let chosen = group.in_sync.iter().find_map(|from| {
            let close = nearest(state, group, from, from);
            let others = other_sites(state, group, from);
            let able = |device: &DeviceId| {
                let is_further = Site::of(state, device).is_some_and(|site| site.nearest(&others) < close);
                is_further && is_steady(device) && has_free_slot(load, device)
            };
            let vacancy = spares.vacancy(id, *from).below(BALANCE_FILL_PERCENT);
            Some((*from, spares.choose_uncached(&vacancy, able)?))
        });
        if let Some(places) = chosen {
            let cause = "spreading replicas: this one shares a host, rack or room with another, and a device further \
                away has free space";
            commands.push(begin(load, id, group, places, (MovePurpose::Safety, cause)));
        }
    }
    (commands, ids.next().copied())
}

/// Whether two replicas share a room, rack or host, though the cluster has one that the group does not use.
fn is_uneven(state: &State, group: &Group, landmarks: &[Vec<Site<'_>>; 3]) -> bool {
    let sites: Vec<Site<'_>> = group.in_sync.iter().filter_map(|id| Site::of(state, id)).collect();
    let closest = (1..sites.len())
        .map(|at| sites[at].nearest(&sites[..at]))
        .max()
        .unwrap_or(0);
    closest > 0 && landmarks[closest - 1].iter().any(|site| site.nearest(&sites) < closest)
}

/// Returns three lists with a sample of the cluster's distinct rooms, racks and hosts. Each list is either complete or
/// longer than a group can have members, which is enough to tell whether a failure domain exists that a group does not
/// use.
fn sample_domains(state: &State) -> [Vec<Site<'_>>; 3] {
    [Spread::Room, Spread::Rack, Spread::Host].map(|level| {
        let mut seen = BTreeSet::new();
        let nodes = state.nodes().iter().filter(|(_, node)| node.draining.is_none());
        let sites = nodes.map(|(id, node)| Site::of_node(*id, node));
        sites
            .filter(|site| seen.insert(site.domain(level)))
            .take(MEMBERS_MAX + 1)
            .collect()
    })
}

/// Returns the devices that can take a replica. Includes only those that a recent heartbeat to this leader has actually
/// listed.
pub(super) fn usable<'a>(state: &'a State, view: &'a Observations, now: Time) -> SpareSelector<'a> {
    let is_active = |device: &DeviceId| {
        state
            .devices()
            .get(device)
            .is_some_and(|it| it.state == DeviceState::Active)
    };
    SpareSelector::new(
        state,
        move |device| view.served_for(device, now).is_none(),
        |id| view.usage.credible_bytes(state, id),
    )
    .avoiding(move |id, device| view.is_unreachable(state, id, device, now))
    .reusing(move |id| {
        // The state lists a device as unresponsive for a while after its return, when old replicas are dropped again.
        let is_kept = state.groups().get(&id).is_some_and(|group| {
            state.volumes()[&id.volume].keeps_old_replicas(group)
                || group
                    .in_sync
                    .iter()
                    .any(|member| !view.is_served(member, now) || !is_active(member))
        });
        match is_kept {
            true => view.usage.kept_replicas(state, id),
            false => BTreeMap::new(),
        }
    })
}

fn has_free_slot(load: &CopyCounts, device: &DeviceId) -> bool {
    load.filling.get(device).is_none_or(|count| *count < REBUILDS_MAX.1)
}

pub(super) fn begin(
    load: &mut CopyCounts,
    id: GroupId,
    group: &Group,
    (from, to): (DeviceId, DeviceId),
    (purpose, cause): (MovePurpose, &str),
) -> Command {
    load.moving += 1;
    *load.filling.entry(to).or_default() += 1;
    let command = MoveMember {
        volume: id.volume,
        index: id.index,
        epoch: group.epoch,
        from,
        to,
        purpose,
        cause: cause.to_string(),
    };
    command.into()
}

/// Filters `ids` to the healthy groups: those with all replicas in sync and reachable, and no join or move pending.
/// They may list former members that can't return yet.
pub(super) fn healthy_groups<'a>(
    state: &'a State,
    standings: &AvailabilityMap,
    ids: impl IntoIterator<Item = &'a GroupId>,
) -> impl Iterator<Item = (GroupId, &'a Volume, &'a Group)> {
    state.resolve(ids).filter(|(id, volume, group)| {
        let all = group.in_sync.len() >= usize::from(volume.replicas);
        standings.is_idle(*id, group) && all && group.in_sync.iter().all(|device| standings.is_up(device))
    })
}

/// Returns commands that cancel moves that are no longer wanted, by removing the target device from the group.
fn cancellations(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    now: Time,
) -> impl Iterator<Item = ReplaceMember> {
    state
        .resolve(state.groups_in_transition())
        .filter_map(move |(id, _, group)| {
            let moving = group
                .moving
                .as_ref()
                .filter(|moving| !group.in_sync.contains(&moving.to))
                .filter(|moving| !view.is_awaited_joiner(state, id, &moving.to))
                .filter(|moving| !should_continue(state, view, standings, now, &id, moving))?;
            Some(ReplaceMember {
                volume: id.volume,
                index: id.index,
                epoch: group.epoch,
                lost: moving.to,
                spare: None,
                keeps_listed: false,
                cause: "the move was cancelled; the replica stays on its current device".to_string(),
            })
        })
}
