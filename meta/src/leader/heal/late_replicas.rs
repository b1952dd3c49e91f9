//! Handles late replicas: replicas on devices that return after other devices have replaced them (rule 74).
//!
//! A late replica is needed only if the group has lost blocks in the meantime, because it may have the last good
//! copies. It then replaces a member once, and the holder compares it with the others. Until then it is never dropped,
//! not even from a draining device. *Why:* 1. A replica moves from c to d, and d loses a block. 2. c has the only good
//! copy. 3. c is being drained, so it would not be readmitted, and would drop its replica.
//!
//! Only a read finds such a loss. So if d is the group's only member, it reads its whole replica before c drops its own.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{DeviceId, Epoch, GroupId};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::decide::AvailabilityMap;
use super::moves::{CopyCounts, begin, healthy_groups, usable};
use super::observations::Observations;
use crate::limits::{DRAINS_MAX, LATE_COPIES_MAX, NODE_HEARTBEAT_MS, NODE_SILENCE_MS, REINSTATE_AFTER_MS};
use crate::state::command::{Command, MoveMember};
use crate::state::model::{DeviceState, Group, MovePurpose, State, Volume};
use crate::state::placement::{is_crowded_out, shares_domain};

/// The cause of a move that puts a late replica back into its group.
const REINSTATEMENT_CAUSE: &str = "the volume has corrupt blocks, and the target device may have intact copies of them";

impl Observations {
    /// Whether `device` may drop its replica of group `id`. `last` is the epoch of the last group configuration that
    /// included the device.
    pub fn is_unneeded(&mut self, state: &State, id: GroupId, device: &DeviceId, last: Epoch, now: Time) -> bool {
        self.usage.record_listed(state, id, device);
        if !state.may_drop_replica(id, device, last) {
            self.note_crowded_out(state, id, device);
            return state.is_deleted(id.volume) || state.is_discarded_group(id, device, last);
        }
        let has_config = self.quorum_has_config(state, id);
        if !self.may_have_lost(state, id, device, now) {
            return has_config;
        }
        if self.late.len() < LATE_COPIES_MAX {
            self.late.entry((id, *device)).or_insert(true);
        }
        // A verification never ends if a block is lost for good, and the comparison has then covered that damage.
        let is_verified = self.verifications.unverified_only_replica(state, id).is_none()
            || self.is_damage_reported(state, id, device);
        let is_compared = is_verified && !have_all_lost_writes(state, id);
        has_config && is_compared && self.late.get(&(id, *device)) == Some(&false)
    }

    /// Records the old replica on `device` if the degraded group `id` has damage, and a member has taken the device's
    /// place in its failure domain. Such a device is no spare for the missing replica, so only a move brings it back.
    fn note_crowded_out(&mut self, state: &State, id: GroupId, device: &DeviceId) {
        let Some((volume, group)) = state.volumes().get(&id.volume).zip(state.groups().get(&id)) else {
            return;
        };
        if !is_complete(volume, group)
            && group.listed_devices().all(|listed| listed != device)
            && shares_domain(state, volume, device, &group.in_sync)
            && self.is_damage_reported(state, id, device)
            && self.late.len() < LATE_COPIES_MAX
        {
            self.late.entry((id, *device)).or_insert(true);
        }
    }

    /// Keeps the replica that `device` has just handed over to the only member of group `id`. A drain would otherwise
    /// count the device as empty until it has listed its replicas again.
    pub(super) fn note_replaced(&mut self, state: &State, id: GroupId, device: DeviceId) {
        let is_unverified = self.verifications.unverified_only_replica(state, id).is_some();
        if is_unverified && state.volumes()[&id.volume].replicas == 1 && self.late.len() < LATE_COPIES_MAX {
            self.late.entry((id, device)).or_insert(true);
        }
    }

    /// Records the ejected members of `groups` that are down, failed, unreachable, full or about to be removed while
    /// their volume has damage. Reads of lost blocks need them (rules FD7 and FD18), so they must be compared, even if
    /// others have filled the group by then. Forgets those that are given up, so that an operator can remove them.
    pub(super) fn note_absent_replicas(
        &mut self,
        state: &State,
        standings: &AvailabilityMap,
        groups: &BTreeSet<GroupId>,
        now: Time,
    ) {
        self.completed
            .retain(|id, (epoch, _)| state.groups().get(id).is_some_and(|group| group.epoch == *epoch));
        for (id, volume, group) in state.resolve(groups.iter().filter(|id| state.groups().contains_key(id))) {
            // An earlier leader may have begun the move that brings a former member back.
            if let Some(moving) = group
                .moving
                .as_ref()
                .filter(|it| it.purpose == MovePurpose::Reinstatement)
                && !group.in_sync.contains(&moving.to)
                && self.late.len() < LATE_COPIES_MAX
                && (self.is_damage_reported(state, id, &moving.to) || self.is_damage_unknown(group, now))
            {
                self.late.insert((id, moving.to), true);
            }
            let is_complete = is_complete(volume, group);
            for device in group.stale.iter().filter(|it| is_former_member(group, it)) {
                if standings.is_given_up(device) {
                    self.late.remove(&(id, *device));
                    continue;
                }
                if is_complete {
                    self.completed.entry(id).or_insert((group.epoch, now));
                }
                if self.late.len() >= LATE_COPIES_MAX || !self.is_damage_reported(state, id, device) {
                    continue;
                }
                let is_absent = self.served_for(device, now).is_none() || standings.is_lost(device);
                if is_absent || self.has_failing_path(state, id, device, now) {
                    self.late.insert((id, *device), true);
                } else if state.is_draining(device) && self.fails_to_rejoin(id, device) {
                    // The drain would never end. Rule 74 keeps the device's data.
                    self.late.remove(&(id, *device));
                } else if (is_complete
                    || state.is_draining(device)
                    || is_crowded_out(state, id, device, &group.in_sync))
                    && !self.is_up_but_full(state, device, now)
                {
                    self.late.entry((id, *device)).or_insert(true);
                }
            }
            let unsynced = group.joining.iter().chain(&group.stale);
            for device in unsynced.filter(|it| !group.rebuilding.contains(it) && !group.is_placeholder(it)) {
                // A drain frees up space, after which rule 74 brings the replica back.
                if (self.is_up_but_full(state, device, now) || self.may_reopen(state, device, now))
                    && !state.is_draining(device)
                    && self.late.len() < LATE_COPIES_MAX
                    && self.is_damage_reported(state, id, device)
                {
                    self.late.entry((id, *device)).or_insert(true);
                }
            }
        }
    }

    /// Whether a write quorum of members is known to have the current configuration of group `id`. Until then a former
    /// member must not drop its replica, because this could happen:
    /// 1. A write `v` is on devices a and c. The move from c to d is committed, and the attached client dies before it
    ///    notifies the members.
    /// 2. c drops its replica. All metadata is lost, and its recovery from the devices finds the old configuration {a,
    ///    b, c}.
    /// 3. The next client reaches only b and the empty c, so `v` is lost.
    fn quorum_has_config(&self, state: &State, id: GroupId) -> bool {
        let volume = &state.volumes()[&id.volume];
        let group = &state.groups()[&id];
        let reported = self
            .attachment(id.volume)
            .and_then(|report| report.groups.get(&id.index));
        let members = reported
            .filter(|it| it.epoch == group.epoch)
            .into_iter()
            .flat_map(|it| &it.members);
        let up_to_date = members.filter(|(device, progress)| progress.complete && group.in_sync.contains(device));
        (volume.holder.is_none() && volume.replicas_equal)
            || self.healthy_in(id) == Some(group.epoch)
            || up_to_date.count() >= usize::from(volume.write_quorum)
    }

    /// Whether blocks of group `id` may be damaged on all its members. Ruling that out takes a recent heartbeat for
    /// each member, because a single member may have the only durable record of the loss. An only
    /// member must also have read all its blocks.
    fn may_have_lost(&self, state: &State, id: GroupId, device: &DeviceId, now: Time) -> bool {
        let mut members = state.groups().get(&id).into_iter().flat_map(|group| &group.in_sync);
        let is_unreported =
            |member: &DeviceId| self.served_for(member, now).is_none() || self.awaiting_heartbeat.contains(member);
        self.is_damage_reported(state, id, device)
            || members.any(is_unreported)
            || self.verifications.unverified_only_replica(state, id).is_some()
            || have_all_lost_writes(state, id)
    }

    /// Whether the node of a device that group `id` lists has reported the volume as damaged, or has sent a list of
    /// damaged volumes that may be truncated.
    ///
    /// Ignores damage in the leftover replica on `device` itself. That is no reason to keep the replica, and is never
    /// repaired there.
    pub(super) fn is_damage_reported(&self, state: &State, id: GroupId, device: &DeviceId) -> bool {
        state.groups().get(&id).is_some_and(|group| {
            let others = group
                .listed_devices()
                .filter(|it| *it != device || group.in_sync.contains(it));
            let mut nodes = others.filter_map(|it| Some(state.devices().get(it)?.node));
            nodes.any(|node| self.has_damage_on(id.volume, node) || self.is_damage_list_full(node))
        })
    }

    /// Whether a member of `group` may have damage that it has had no chance to report, because its node or this leader
    /// has just started.
    pub(super) fn is_damage_unknown(&self, group: &Group, now: Time) -> bool {
        let has_just_started = |member| self.awaiting_heartbeat.contains(member) && self.is_served(member, now);
        let mut members = group.in_sync.iter();
        members.any(|member| self.is_unknown(member, now) || has_just_started(member))
    }

    /// Whether a member of `group` has not reported to this leader, and is not lost yet. It may have the only record of
    /// a lost block, because the other members forget their damage when they restart. Maintenance does not extend this
    /// wait.
    pub(super) fn has_unheard_member(&self, state: &State, group: &Group, now: Time) -> bool {
        let mut unheard = group.in_sync.iter().filter(|id| self.last_heartbeat(id).is_none());
        unheard.any(|id| {
            state.devices().get(id).is_some_and(|device| {
                let waited = self.absence(id, device, now).max(self.time_since_seen(id, now));
                let is_drained = device.unresponsive && device.attributes.draining.is_some();
                device.state == DeviceState::Active && !is_drained && waited < self.timeout
            })
        })
    }

    /// Whether each running member of the complete group `id` has sent a heartbeat since its last change. Only then has
    /// it reported the lost blocks that the copy to a new member has found.
    fn has_heard_from_members(&self, id: GroupId, group: &Group, now: Time) -> bool {
        let seen = self.completed.get(&id).filter(|(epoch, _)| *epoch == group.epoch);
        seen.is_some_and(|(_, completed_at)| {
            // A heartbeat that arrives earlier may have been on its way already.
            let earliest = *completed_at + Duration::from_millis(NODE_HEARTBEAT_MS.into());
            let is_current = |member: &DeviceId| self.last_heartbeat(member).is_some_and(|at| at >= earliest);
            let mut running = group.in_sync.iter().filter(|member| self.is_served(member, now));
            running.all(is_current)
        })
    }

    /// Whether `device` has an old replica of group `id` that may contain good copies of blocks damaged on the current
    /// members, and has not yet been compared with them.
    pub(super) fn may_repair(&self, id: GroupId, device: &DeviceId) -> bool {
        self.late.get(&(id, *device)) == Some(&true)
    }

    /// Returns the replicas that [may repair](Self::may_repair) their group, but can't be compared with it now, because
    /// their device is down, unreachable or full.
    pub(super) fn absent_late_replicas(&self, state: &State, now: Time) -> BTreeSet<(GroupId, DeviceId)> {
        let uncompared = self.late.iter().filter(|(_, waits)| **waits).map(|(key, _)| *key);
        let is_absent = |(id, device): &(GroupId, DeviceId)| {
            self.served_for(device, now).is_none() || self.is_kept_from_joining(state, *id, device, now)
        };
        uncompared.filter(is_absent).collect()
    }

    /// Whether a failing network path, a lack of space or a failed write keeps `device` from rejoining group `id`.
    pub(super) fn is_kept_from_joining(&self, state: &State, id: GroupId, device: &DeviceId, now: Time) -> bool {
        self.has_failing_path(state, id, device, now)
            || self.is_up_but_full(state, device, now)
            || self.may_reopen(state, device, now)
    }

    /// Whether `device` has failed, and may work again with its data, as after the reset of a controller. That is not
    /// expected once an operator has given it up, or its node has not reported it for `rebuild-after`.
    pub(super) fn may_reopen(&self, state: &State, id: &DeviceId, now: Time) -> bool {
        state.devices().get(id).is_some_and(|device| {
            device.state == DeviceState::Failed
                && !self.planted.is(Planted::FailedNotAwaited)
                && !state.is_draining(id)
                && !state.is_device_revoked(device)
                && !state.recovery().lost.contains(id)
                && self.absence(id, device, now) < self.timeout
        })
    }

    /// Iterates over the devices whose replica is no longer a member of its group, but is kept because it may have good
    /// copies of blocks that the group has lost. Yields one item per replica.
    pub fn kept_for_lost_blocks<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a DeviceId> {
        let is_named = |id, device| {
            state
                .groups()
                .get(id)
                .is_none_or(|group| group.listed_devices().any(|it| it == device))
        };
        let kept = self.late.iter().filter(|(_, waits)| **waits);
        kept.filter_map(move |((id, device), _)| (!is_named(id, device)).then_some(device))
    }

    /// Updates the record of late replicas: old replicas on replaced devices, kept in case they have blocks that their
    /// group has lost. Forgets those whose group has no damage.
    ///
    /// In the remaining groups, marks the in-sync devices as already compared, so that they are not brought back if
    /// they are replaced later. Otherwise two devices would replace each other forever when a block is permanently
    /// lost. A device that is down or unreachable loses this mark, because the others may lose more blocks meanwhile.
    pub(super) fn follow_late(&mut self, state: &State, now: Time) {
        let mut late = std::mem::take(&mut self.late);
        late.retain(|(id, device), _| state.groups().contains_key(id) && self.may_have_lost(state, *id, device, now));
        let groups: Vec<GroupId> = late.keys().map(|(id, _)| *id).collect();
        for id in groups {
            for device in &state.groups()[&id].in_sync {
                if self.is_in_use(id, device, now) {
                    late.insert((id, *device), false);
                } else if late.get(&(id, *device)) == Some(&false) {
                    late.remove(&(id, *device));
                }
            }
        }
        late.retain(|key, waits| *waits || (self.is_served(&key.1, now) && !self.paths.overdue.contains(key)));
        let damaged = late
            .keys()
            .filter(|(id, device)| late[&(*id, *device)] && self.is_damage_reported(state, *id, device));
        self.damaged_since = damaged
            .map(|(id, _)| (*id, self.damaged_since.get(id).copied().unwrap_or(now)))
            .collect();
        self.late = late;
    }

    /// Whether the holder of group `id` has had the chance to compare its member `device`. A member that has just
    /// restarted is still in sync, but the holder may eject it before it has reconnected.
    fn is_in_use(&self, id: GroupId, device: &DeviceId, now: Time) -> bool {
        let report = self.attachment(id.volume).and_then(|it| it.groups.get(&id.index));
        let progress = report.and_then(|it| it.members.get(device));
        let steady = Duration::from_millis(NODE_SILENCE_MS);
        self.served_for(device, now).is_some_and(|served| served >= steady) && progress.is_none_or(|it| it.connected)
    }
}

/// Whether `device` was ejected from `group`, as opposed to a device that has yet to get the group's data.
pub(super) fn is_former_member(group: &Group, device: &DeviceId) -> bool {
    group.stale.contains(device) && !group.rebuilding.contains(device) && !group.is_placeholder(device)
}

/// Whether reads of lost blocks of group `id` may be waiting for its ejected member `device`. They fail as soon as the
/// configuration no longer lists that device (rule FD7).
pub(super) fn is_awaited(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    (id, group): (GroupId, &Group),
    device: &DeviceId,
    now: Time,
) -> bool {
    let has_unheard_member = view.has_unheard_member(state, group, now);
    let may_have_unreported_loss = match is_complete(&state.volumes()[&id.volume], group) {
        true => has_unheard_member || !view.has_heard_from_members(id, group, now),
        false if state.volumes()[&id.volume].desired_replicas() <= 2 => {
            view.is_kept_from_joining(state, id, device, now)
        }
        // The removal of a device that is crowded out comes before any rebuild, so it must not wait.
        false if has_unheard_member && !is_crowded_out(state, id, device, &group.in_sync) => {
            view.is_kept_from_joining(state, id, device, now)
        }
        false => view.has_failing_path(state, id, device, now),
    };
    // A new leader has yet to learn which devices are down, and which volumes have damage.
    may_rejoin(state, standings, id, device)
        && is_former_member(group, device)
        && (view.may_repair(id, device) || view.is_unknown(device, now) || may_have_unreported_loss)
}

fn is_complete(volume: &Volume, group: &Group) -> bool {
    group.in_sync.len() >= usize::from(volume.desired_replicas())
}

/// Whether `device`, which is not in sync, must stay listed in group `id` when a spare takes its place (rules FD17 and
/// FD18).
///
/// That is so if the device is unreachable, full or failed, or has lost its place in its failure domain, and may have
/// the only good copy of a block. With two replicas, that is not known before the other one has been copied.
pub(super) fn stays_listed(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    (id, group): (GroupId, &Group),
    device: &DeviceId,
    now: Time,
) -> bool {
    let has_single_source = is_former_member(group, device) && state.volumes()[&id.volume].desired_replicas() <= 2;
    !group.in_sync.contains(device)
        && may_rejoin(state, standings, id, device)
        && (view.is_kept_from_joining(state, id, device, now) || is_crowded_out(state, id, device, &group.in_sync))
        && (view.may_repair(id, device) || has_single_source)
}

fn may_rejoin(state: &State, standings: &AvailabilityMap, id: GroupId, device: &DeviceId) -> bool {
    (!standings.is_lost(device) || may_return(state, standings, id, device))
        && !state.is_barred_as_newer(id, device)
        && !state.is_barred_by_late_writes(id, device)
}

/// Whether group `id` may keep its lost `device` listed, because that has only failed (rule FD20). Two such devices in
/// one failure domain would rule out each other's spares, so neither is kept until one has been removed.
pub(super) fn may_return(state: &State, standings: &AvailabilityMap, id: GroupId, device: &DeviceId) -> bool {
    let group = &state.groups()[&id];
    let has_data = |it: &DeviceId| !group.rebuilding.contains(it) && !group.is_placeholder(it);
    let is_kept = |it: &DeviceId| standings.is_lost(it) && !standings.is_given_up(it) && has_data(it);
    let kept = Vec::from_iter(group.joining.iter().chain(&group.stale).copied().filter(is_kept));
    kept.contains(device) && !shares_domain(state, &state.volumes()[&id.volume], device, &kept)
}

/// Returns the move that puts the former member `device` back into group `id`. It takes the place of the member
/// `leaving`, or of any member if that is `None`. Returns `None` if it can't take that place.
pub(super) fn move_back(
    state: &State,
    (id, group): (GroupId, &Group),
    device: DeviceId,
    leaving: Option<DeviceId>,
) -> Option<Command> {
    let volume = &state.volumes()[&id.volume];
    let mut unlisted = group.clone();
    unlisted.stale.retain(|it| *it != device);
    let mut members = group
        .in_sync
        .iter()
        .copied()
        .filter(|it| leaving.is_none_or(|leaving| leaving == *it));
    let from = members.find(|from| {
        let mut without = unlisted.clone();
        without.in_sync.retain(|it| it != from);
        state
            .check_spare(id, volume, &unlisted, &without, (Some(*from), device))
            .is_ok()
    })?;
    coverage::hit(Mark::LateReplicaReinstated);
    let command = MoveMember {
        volume: id.volume,
        index: id.index,
        epoch: group.epoch,
        from,
        to: device,
        purpose: MovePurpose::Reinstatement,
        cause: REINSTATEMENT_CAUSE.to_string(),
    };
    Some(command.into())
}

/// Whether the disks of all members of group `id` have lost writes. No read finds such a loss, because it leaves no
/// damage.
fn have_all_lost_writes(state: &State, id: GroupId) -> bool {
    let has_lost_writes = |device| state.devices().get(device).is_some_and(|it| it.lost_writes);
    let group = state.groups().get(&id);
    group.is_some_and(|group| group.in_sync.iter().all(has_lost_writes))
}

/// Returns moves that put a returned replica back into its group in place of a member, so that lost blocks can be
/// recovered from it.
pub(super) fn reinstatements(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    now: Time,
    load: &mut CopyCounts,
) -> Vec<Command> {
    let mut commands = Vec::new();
    if view.late.values().all(|waits| !waits) {
        return commands;
    }
    let mut spares = usable(state, view, now);
    // Damage that comes and goes would otherwise start and cancel the same move again and again.
    let is_lasting = |since: &Time| now.saturating_since(*since) >= Duration::from_millis(REINSTATE_AFTER_MS);
    let lasting = view.damaged_since.iter().filter(|(_, since)| is_lasting(since));
    let ids: BTreeSet<&GroupId> = lasting.map(|(id, _)| id).collect();
    for (id, volume, group) in state.resolve(ids.iter().copied()) {
        if load.moving < DRAINS_MAX
            && let Some(command) = move_back_into_degraded(state, view, standings, (id, volume, group), now)
        {
            load.moving += 1;
            commands.push(command);
        }
    }
    for (id, _, group) in healthy_groups(state, standings, ids) {
        if load.moving >= DRAINS_MAX {
            break;
        }
        // Possible damage keeps a replica, but only reported damage moves it. Otherwise each new leader would undo the
        // last moves.
        let may = |device: &DeviceId| view.may_repair(id, device) && view.is_damage_reported(state, id, device);
        let chosen = group.in_sync.iter().find_map(|from| {
            let to = spares.choose_uncached(&spares.vacancy(id, *from).for_late_replica(), may)?;
            Some((*from, to))
        });
        coverage::hit_if(chosen.is_some(), Mark::LateReplicaReinstated);
        let reason = (MovePurpose::Reinstatement, REINSTATEMENT_CAUSE);
        commands.extend(chosen.map(|places| begin(load, id, group, places, reason)));
    }
    commands
}

/// Returns the move that puts a former member back into the degraded group `id`, in place of the member that has taken
/// its place in its failure domain. The group's lost blocks would otherwise wait for a spare in another domain.
fn move_back_into_degraded(
    state: &State,
    view: &Observations,
    standings: &AvailabilityMap,
    (id, volume, group): (GroupId, &Volume, &Group),
    now: Time,
) -> Option<Command> {
    // Below its write quorum, the group would keep both devices (rule 35).
    let is_degraded = (volume.write_quorum.into()..volume.replicas.into()).contains(&group.in_sync.len());
    if !is_degraded || !group.joining.is_empty() || group.moving.is_some() {
        return None;
    }
    let from_first = view.late.range((id, DeviceId::default())..).map(|(key, _)| key);
    let of_group = from_first.take_while(|(of, _)| *of == id).map(|(_, device)| device);
    let mut returned = of_group.filter(|device| {
        view.may_repair(id, device)
            && view.served_for(device, now).is_some()
            && !view.is_kept_from_joining(state, id, device, now)
            && may_rejoin(state, standings, id, device)
            && !group.in_sync.contains(device)
            && !group.rebuilding.contains(device)
            // A listed device that is not crowded out simply rejoins.
            && (!group.stale.contains(device) || is_crowded_out(state, id, device, &group.in_sync))
    });
    returned.find_map(|device| {
        let mut members = group.in_sync.iter().copied();
        let from = members.find(|member| shares_domain(state, volume, device, &[*member]))?;
        // The move could otherwise end with these two as the only members.
        let are_others_up = group.in_sync.iter().all(|it| *it == from || standings.is_up(it));
        are_others_up.then(|| move_back(state, (id, group), *device, Some(from)))?
    })
}
