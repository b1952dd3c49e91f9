//! Applies a holder's changes to group membership by compare-and-set, and enforces the replication rules that the
//! metadata service can check: a change names the current epoch and generation (rule 18), admits only existing members
//! to the in-sync set (the checkable part of rule 19), and leaves enough members in sync (rule 20).

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::*;
use cairn_proto::limits::MEMBERS_MAX;

use crate::limits::{CHANGES_MAX, STALE_MAX};
use crate::state::command::{ConfigureGroups, GroupChange};
use crate::state::events::{Event, EventCause, EventDetails, EventKind};
use crate::state::model::{DeviceState, Group, Move, State, Volume};
use crate::state::placement::{is_crowded_out, shares_domain};
use crate::state::{Outcome, Refusal};

impl State {
    pub(in crate::state) fn configure_groups(
        &mut self,
        time_ms: u64,
        command: &ConfigureGroups,
    ) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find_for_holder(&command.volume, command.generation)?;
        let refuse = |code, why: String| Err(Refusal::new(code, why));
        if command.generation != volume.generation || command.generation == Generation::NONE {
            // Rule 18: an old holder H1 must not eject a member after a newer holder H2 has been granted the volume and
            // has read that member's group.
            return refuse(
                Code::StaleGeneration,
                format!(
                    "attachment generation {} of volume `{}` is stale (the current generation is {}): reattach the \
                     volume",
                    command.generation, volume.name, volume.generation
                ),
            );
        }
        let mut indexes: Vec<GroupIndex> = command.changes.iter().map(|change| change.index).collect();
        indexes.sort_unstable();
        indexes.dedup();
        if command.changes.is_empty() || indexes.len() != command.changes.len() || indexes.len() > CHANGES_MAX {
            return refuse(
                Code::InvalidArgument,
                format!("a request must contain 1 to {CHANGES_MAX} changes, each for a different group"),
            );
        }
        if let Some(index) = indexes.iter().find(|index| index.0 >= volume.group_count()) {
            let count = volume.group_count();
            return refuse(
                Code::InvalidArgument,
                format!(
                    "group {index} does not exist: volume `{}` has {count} groups",
                    volume.name
                ),
            );
        }
        let volume = volume.clone();
        let mut moves = MemberChanges::default();
        let outcomes = command.changes.iter().map(|change| {
            let refusal = self.configure_group(id, &volume, change, &mut moves).err();
            let group = self.groups[&GroupId {
                volume: id,
                index: change.index,
            }]
                .clone();
            (change.index, group, refusal)
        });
        let outcomes = outcomes.collect();
        if moves.keys().any(|(kind, ..)| *kind == EventKind::Admitted) {
            self.verify_admitted(id);
        }
        self.log_member_changes(time_ms, id, &volume.name, moves);
        self.advance_redundancy(time_ms, id);
        Ok(Outcome::Configured(outcomes))
    }

    /// Checks that every device that the client's `command` adds to a replica group as a joining member was chosen for
    /// that group by the metadata service (rule T3). Otherwise a compromised client could fill up any device in the
    /// cluster.
    pub(in crate::state) fn check_chosen(&self, command: &ConfigureGroups) -> Result<(), Refusal> {
        let (volume, _) = self.find(&command.volume)?;
        for change in &command.changes {
            let id = GroupId {
                volume,
                index: change.index,
            };
            if let Some(now) = self.groups.get(&id).filter(|now| now.epoch == change.epoch)
                && let Some(device) = change
                    .joining
                    .iter()
                    .find(|device| now.listed_devices().all(|named| named != *device))
            {
                let text = format!(
                    "group {id}: {} was not assigned to this group by the metadata servers: resync one of the \
                     group's stale replicas instead",
                    self.describe_device(device)
                );
                return Err(Refusal::new(Code::Denied, text));
            }
        }
        Ok(())
    }

    /// Logs one event per device, kind of membership change and cause, regardless of how many groups are affected.
    fn log_member_changes(&mut self, time_ms: u64, id: VolumeId, name: &str, moves: MemberChanges) {
        for ((kind, device_id, cause), groups) in moves {
            let device = self.device_name(&device_id);
            let group = (groups.len() == 1).then(|| groups[0]);
            let details = match kind {
                EventKind::Ejected => EventDetails::Ejected { device, groups },
                EventKind::Joining => EventDetails::Joining { device, groups },
                EventKind::Admitted => EventDetails::Admitted { device, groups },
                _ => EventDetails::JoinEnded { device, groups },
            };
            let mut event = Event::new(time_ms, details)
                .of_volume(id, name)
                .with_cause(EventCause::text(&cause));
            event.group = group;
            self.log_device_event(event, device_id);
        }
    }

    fn configure_group(
        &mut self,
        id: VolumeId,
        volume: &Volume,
        change: &GroupChange,
        moves: &mut MemberChanges,
    ) -> Result<(), Refusal> {
        let id = GroupId {
            volume: id,
            index: change.index,
        };
        let sorted = |list: &[DeviceId]| {
            let mut list = list.to_vec();
            list.sort_unstable();
            list
        };
        let in_sync = sorted(&change.in_sync);
        let joining = sorted(&change.joining);
        let now = &self.groups[&id];
        if now.epoch != change.epoch {
            // A retry after a lost response is not an error. The generation check shows that no other holder acted in
            // between.
            let repeated = change.epoch.0.checked_add(1) == Some(now.epoch.0);
            if repeated && now.in_sync == in_sync && now.joining == joining {
                return Ok(());
            }
            return Err(Refusal::new(
                Code::StaleEpoch,
                format!(
                    "group {id} has changed (current epoch {}, requested epoch {}): reload its configuration and try \
                     again",
                    now.epoch, change.epoch
                ),
            ));
        }
        self.check_sets(id, volume, now, &in_sync, &joining)?;
        let mut group = next_config(self, now, volume, in_sync, joining);
        // A holder requests no change before it has compared `S(I)` members (rule FD21).
        group.origin.must_compare_all = false;
        for (kind, device) in member_changes(now, &group) {
            let cause = change.cause.clone();
            moves.entry((kind, device, cause)).or_default().push(change.index);
        }
        let replicas = usize::from(volume.replicas);
        self.releases += u64::from(now.in_sync.len() < replicas && group.in_sync.len() >= replicas);
        for device in &group.in_sync {
            self.release_kept_replica(id, *device);
        }
        self.put_group(id, group);
        Ok(())
    }

    /// Moves `device` from the joining set of group `id` to its stale devices, if it is joining.
    pub(super) fn end_join(&mut self, id: GroupId, device: DeviceId) {
        let now = &self.groups[&id];
        if now.joining.contains(&device) {
            let joining = Vec::from_iter(now.joining.iter().copied().filter(|it| *it != device));
            let group = next_config(self, now, &self.volumes[&id.volume], now.in_sync.clone(), joining);
            self.put_group(id, group);
        }
    }

    /// Whether the target `to` of a move is among `in_sync`, and its source `from` has yet to be ejected (rule 35).
    ///
    /// That is so if the group has a surplus member, or if the two share a failure domain and a complete group can do
    /// without one of them. They alone could otherwise acknowledge writes, in a group that looks complete.
    pub(in crate::state) fn must_source_leave(
        &self,
        volume: &Volume,
        in_sync: &[DeviceId],
        from: DeviceId,
        to: DeviceId,
    ) -> bool {
        let has_surplus = in_sync.len() > usize::from(volume.desired_replicas());
        let is_crowded =
            || volume.desired_replicas() > volume.write_quorum && shares_domain(self, volume, &from, &[to]);
        in_sync.contains(&to) && (has_surplus || is_crowded())
    }

    fn check_sets(
        &self,
        id: GroupId,
        volume: &Volume,
        now: &Group,
        in_sync: &[DeviceId],
        joining: &[DeviceId],
    ) -> Result<(), Refusal> {
        let refuse = |why: String| Err(Refusal::new(Code::InvalidConfiguration, format!("group {id}: {why}")));
        let mut all = [in_sync, joining].concat();
        let count = all.len();
        all.sort_unstable();
        all.dedup();
        if all.len() != count {
            return refuse("the same device is listed twice".to_string());
        }
        if count > MEMBERS_MAX {
            return refuse(format!("too many replicas: {count}, the limit is {MEMBERS_MAX}"));
        }
        if in_sync.is_empty() {
            return refuse("at least one replica must be in sync".to_string());
        }
        if let Some(device) = in_sync.iter().find(|device| !now.has(device)) {
            return refuse(format!(
                "the replica on {} cannot be marked in sync, because it is neither in sync nor joining: resync it \
                 first",
                self.describe_device(device)
            ));
        }
        let ejects = now.in_sync.iter().any(|device| !in_sync.contains(device));
        if ejects && in_sync.len() < volume.quorums().in_sync_min() {
            return refuse(format!(
                "marking the replica out of sync would leave {} in sync, fewer than the write quorum of {}",
                in_sync.len(),
                volume.write_quorum
            ));
        }
        for device in joining.iter().filter(|device| !now.joining.contains(device)) {
            match self.devices.get(device).map(|found| found.state) {
                Some(_) if self.may_be_newer(id, device) && !now.has(device) => {
                    return refuse(format!(
                        "{} may have a newer replica than the recovered one: see `cairn meta recover status`",
                        self.describe_device(device)
                    ));
                }
                Some(_) if self.may_have_late_writes(id, device) => {
                    return refuse(format!(
                        "{} may have writes that the group has lost or discarded, so it cannot join yet",
                        self.describe_device(device)
                    ));
                }
                Some(_) if is_crowded_out(self, id, device, &all) => {
                    return refuse(format!(
                        "{} cannot join the group: another replica has taken its place in its failure domain",
                        self.describe_device(device)
                    ));
                }
                Some(DeviceState::Active) => {}
                Some(state) => {
                    let name = self.describe_device(device);
                    return refuse(format!("{name} cannot join the group: its state is {state:?}"));
                }
                None => {
                    return Err(Refusal::new(
                        Code::DeviceNotFound,
                        format!("group {id}: device {device} is not registered, so it cannot join the group"),
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Membership changes to log: maps (kind of change, device, cause) to the affected groups.
type MemberChanges = BTreeMap<(EventKind, DeviceId, String), Vec<GroupIndex>>;

/// Lists the membership changes (ejected, joining, admitted, join ended) of each device between the configurations
/// `now` and `next`.
fn member_changes(now: &Group, next: &Group) -> Vec<(EventKind, DeviceId)> {
    let mut moved = Vec::new();
    for device in &now.in_sync {
        if !next.in_sync.contains(device) {
            moved.push((EventKind::Ejected, *device));
        }
    }
    for device in &now.joining {
        if !next.has(device) {
            moved.push((EventKind::JoinEnded, *device));
        }
    }
    for device in &next.in_sync {
        if !now.in_sync.contains(device) {
            moved.push((EventKind::Admitted, *device));
        }
    }
    for device in &next.joining {
        if !now.joining.contains(device) {
            moved.push((EventKind::Joining, *device));
        }
    }
    moved
}

/// Builds the group configuration that succeeds `now`, given the new `in_sync` and `joining` sets. Increments the
/// epoch, and updates the list of out-of-sync members, the rescue set (the last in-sync set that had a write quorum)
/// and any replica move in progress.
pub(super) fn next_config(
    state: &State,
    now: &Group,
    volume: &Volume,
    in_sync: Vec<DeviceId>,
    joining: Vec<DeviceId>,
) -> Group {
    let quorum = usize::from(volume.write_quorum);
    let is_member = |device: &DeviceId| in_sync.contains(device) || joining.contains(device);
    // Rule 20: remember the last in-sync set that had a write quorum until the group has a quorum again.
    let rescue = if in_sync.len() >= quorum {
        vec![]
    } else if now.in_sync.len() >= quorum {
        now.in_sync.clone()
    } else {
        now.rescue.clone()
    };
    let mut stale: Vec<DeviceId> = Vec::new();
    for device in now
        .stale
        .iter()
        .chain(&now.in_sync)
        .chain(&now.joining)
        .chain(&now.rescue)
    {
        if !is_member(device) && !stale.contains(device) {
            stale.push(*device);
        }
    }
    let forgotten = stale.len().saturating_sub(STALE_MAX);
    stale.drain(..forgotten);
    let mut rebuilding = now.rebuilding.clone();
    rebuilding.retain(|device| joining.contains(device) || stale.contains(device));
    // If the old member was still needed when the new one became in sync, the move stays open. The old member is
    // ejected once there are enough others.
    let is_open = |moving: &Move| {
        let waits = joining.contains(&moving.to) || stale.contains(&moving.to);
        in_sync.contains(&moving.from) && (waits || state.must_source_leave(volume, &in_sync, moving.from, moving.to))
    };
    // A second lost member in the target's failure domain may have returned. The holder must eject that one, and not
    // just any surplus member.
    let with_next_source = |moving: Move| {
        let is_surplus = in_sync.len() > usize::from(volume.desired_replicas()) && in_sync.contains(&moving.to);
        let is_source = |it: &&DeviceId| is_surplus && shares_domain(state, volume, it, &[moving.to]);
        in_sync
            .iter()
            .find(is_source)
            .map(|from| Move { from: *from, ..moving })
    };
    let moving = now
        .moving
        .clone()
        .and_then(|it| if is_open(&it) { Some(it) } else { with_next_source(it) });
    Group {
        epoch: Epoch(now.epoch.0 + 1),
        origin: now.origin,
        moving,
        rebuilding,
        in_sync,
        joining,
        stale,
        rescue,
    }
}
