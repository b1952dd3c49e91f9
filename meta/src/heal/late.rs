//! Replicas on devices that come back after others have replaced them.
//!
//! Such a replica is needed only if the group has lost blocks meanwhile: it may have the last good ones. So it takes the
//! place of a member once, and the holder compares it with the others. Until then it is never dropped, also not from a
//! device that is drained. *Why:* 1. A replica moves from c to d, and d loses a block. 2. c has the only good one. 3. c is
//! to hold nothing, so it gets no place, and drops its replica.

use std::collections::BTreeSet;

use cairn_proto::ids::{DeviceId, Epoch, GroupId};
use cairn_proto::time::Time;

use super::decide::Standings;
use super::moves::{Load, begin, usable, whole_groups};
use super::view::View;
use crate::limits::{DAMAGED_VOLUMES_MAX, DRAINS_MAX, LATE_COPIES_MAX};
use crate::state::command::Command;
use crate::state::model::State;

impl View {
    /// Whether a device may drop its replica of the group, which a configuration named `last`.
    pub fn is_unneeded(&mut self, state: &State, id: GroupId, device: &DeviceId, last: Epoch, now: Time) -> bool {
        if !state.is_unnamed(id, device, last) {
            return state.is_deleted(id.volume);
        }
        let are_told = self.members_are_told(state, id);
        if !self.may_have_lost(state, id, device, now) {
            return are_told;
        }
        if self.late.len() < LATE_COPIES_MAX {
            self.late.entry((id, *device)).or_insert(true);
        }
        are_told && self.late.get(&(id, *device)) == Some(&false)
    }

    /// Whether a write quorum is known to have the group's configuration. Until then no replica may go:
    /// 1. `v` is on a and c. The move from c to d is committed, and the holder dies before it tells the members.
    /// 2. c drops its replica. All metadata is lost, and the recovery finds {a, b, c}.
    /// 3. The next holder hears b and the empty c: `v` is gone.
    fn members_are_told(&self, state: &State, id: GroupId) -> bool {
        let (volume, group) = (&state.volumes()[&id.volume], &state.groups()[&id]);
        let reported = self
            .attachment(id.volume)
            .and_then(|report| report.groups.get(&id.index));
        let members = reported
            .filter(|it| it.epoch == group.epoch)
            .into_iter()
            .flat_map(|it| &it.members);
        let told = members.filter(|(device, progress)| progress.complete && group.in_sync.contains(device));
        (volume.holder.is_none() && volume.replicas_equal)
            || self.healthy_in(id) == Some(group.epoch)
            || told.count() >= usize::from(volume.write_quorum)
    }

    /// Whether blocks of the group may be damaged on all members. A new leader can't rule that out before it has heard
    /// of each member.
    fn may_have_lost(&self, state: &State, id: GroupId, device: &DeviceId, now: Time) -> bool {
        let mut members = state.groups().get(&id).into_iter().flat_map(|group| &group.in_sync);
        self.has_heard_of_damage(state, id, device) || members.any(|device| self.is_unknown(device, now))
    }

    /// Whether a node has named the volume as damaged, or as many volumes as one heartbeat holds.
    ///
    /// Damage in the replica that `device` has left is no reason to keep that replica. Nobody repairs it there.
    fn has_heard_of_damage(&self, state: &State, id: GroupId, device: &DeviceId) -> bool {
        let is_cut_short = self.damaged().any(|(_, volumes)| volumes.len() >= DAMAGED_VOLUMES_MAX);
        let members = state.groups().get(&id).into_iter().flat_map(|group| &group.in_sync);
        let node_of = |device: &DeviceId| state.devices().get(device).map(|known| known.node);
        let own = node_of(device).filter(|own| members.clone().all(|member| node_of(member) != Some(*own)));
        let mut damaged = self.damage.get(&id.volume).into_iter().flatten();
        damaged.any(|node| Some(*node) != own) || is_cut_short
    }

    /// Whether the device may have blocks that the group has lost, and was not compared with the others yet.
    pub(super) fn may_mend(&self, id: GroupId, device: &DeviceId) -> bool {
        self.late.get(&(id, *device)) == Some(&true)
    }

    /// The device of each replica that is kept, and that no group names.
    pub fn kept_for_lost_blocks<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a DeviceId> {
        let is_named = |id, device| {
            state
                .groups()
                .get(id)
                .is_none_or(|group| group.named().any(|it| it == device))
        };
        let kept = self.late.iter().filter(|(_, waits)| **waits);
        kept.filter_map(move |((id, device), _)| (!is_named(id, device)).then_some(device))
    }

    /// Forgets replicas of groups that have lost nothing.
    ///
    /// A device that is in sync has had its turn, also when it is replaced later. Otherwise two devices would replace
    /// each other for ever where a block is lost for good.
    pub(super) fn follow_late(&mut self, state: &State, now: Time) {
        let mut late = std::mem::take(&mut self.late);
        late.retain(|(id, device), _| state.groups().contains_key(id) && self.may_have_lost(state, *id, device, now));
        let groups: Vec<GroupId> = late.keys().map(|(id, _)| *id).collect();
        for id in groups {
            let members = state.groups()[&id].in_sync.iter();
            late.extend(members.map(|device| ((id, *device), false)));
        }
        self.late = late;
    }
}

/// Moves by which a replica that came back takes the place of a member.
pub(super) fn returns(state: &State, view: &View, standings: &Standings, now: Time, load: &mut Load) -> Vec<Command> {
    let mut commands = Vec::new();
    if view.late.values().all(|waits| !waits) {
        return commands;
    }
    let mut spares = usable(state, view, now);
    let waiting = view.late.iter().filter(|(_, waits)| **waits);
    let ids: BTreeSet<&GroupId> = waiting.map(|((id, _), _)| id).collect();
    for (id, _, group) in whole_groups(state, standings, ids) {
        if load.moving >= DRAINS_MAX {
            break;
        }
        // A doubt keeps a replica, but moves none: each new leader would undo the last moves.
        let may = |device: &DeviceId| view.may_mend(id, device) && view.has_heard_of_damage(state, id, device);
        let chosen = group.in_sync.iter().find_map(|from| {
            let to = spares.choose_anew(&spares.vacancy(id, *from).for_late_replica(), may)?;
            Some((*from, to))
        });
        let cause = "blocks of the volume are damaged, and it may have them";
        commands.extend(chosen.map(|places| begin(load, id, group, places, cause)));
    }
    commands
}
