//! Changes a volume's number of replicas and write quorum while it is in use (rules RC1 to RC7 in `proto/RULES.md`).
//!
//! A change that removes replicas is *verified* first: the devices read all in-sync replicas, and the holder repairs
//! what is damaged. Then every change has three steps:
//!
//! 1. It is *announced*. The holder acknowledges writes under the higher of the two write quorums, and stores a
//!    descriptor with the lower values on the devices. Everybody else still relies on the old quorum.
//! 2. It is *confirmed* by the holder, or by a release with equal replicas. Now every acknowledged write is on the
//!    higher quorum, or on all members of a smaller group. Replicas are added or removed.
//! 3. It is *finished* when each group has the new number of replicas.
//!
//! Invariant: `Volume::replicas` and `Volume::write_quorum` are a valid pair at all times, each group lists that many
//! devices, and no holder acknowledges a write on fewer members than that quorum requires.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, Epoch, Generation, GroupId, Revision, VolumeId};
use cairn_proto::replication::ReplicaPolicy;

pub use self::verification::FinishVerification;
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventDetails};
use crate::state::model::{DeviceState, Group, State, Volume};
use crate::state::placement::Placer;
use crate::state::policy::profiles::Profile;
use crate::state::volumes::check_copies;
use crate::state::{Outcome, Refusal};

mod cancel;
#[cfg(test)]
pub(crate) mod tests;
mod verification;

record! {
    /// A number of replicas with its write quorum.
    #[derive(Copy)]
    pub struct Redundancy {
        /// Number of replicas of each group, `R`.
        pub replicas: u8,
        /// Number of replicas that must have a write before it is acknowledged, `W`.
        pub write_quorum: u8,
    }
}

record! {
    /// A change of a volume's redundancy that is in progress.
    #[derive(Copy)]
    pub struct ReplicaChange {
        /// The redundancy that the volume has when the change is finished.
        pub target: Redundancy,
        /// The redundancy that the volume had when no change was in progress. A lock keeps the volume from ending below
        /// it.
        pub former: Redundancy,
        /// Number of members that each group should have now. It becomes the target's with the confirmation.
        pub desired_replicas: u8,
        /// Every acknowledged write is on this many in-sync members of its group, or on all if they are fewer.
        pub guaranteed_quorum: u8,
        /// The volume's revision that has announced the target. `None` before that, and once it is confirmed.
        pub announced: Option<Revision>,
        /// The volume's revision that has requested a verification of the replicas, while that is in progress.
        pub verification: Option<Revision>,
    }
}

record! {
    /// Command with which a holder confirms an announced change of redundancy (rules RC3 and RC4).
    pub struct ConfirmQuorum {
        /// The attached volume.
        pub volume: VolumeRef,
        /// The generation of the holder's grant.
        pub generation: Generation,
        /// The volume's revision whose quorums the holder has adopted.
        pub revision: Revision,
        /// Whether the node of an in-sync replica reports damaged blocks in the volume. The leader fills this in.
        pub is_damaged: bool,
    }
}

record! {
    /// Command with which the leader assigns one more device to a group, for a volume that gets more replicas.
    pub struct AddReplica {
        /// The group that lacks a member.
        pub group: GroupId,
        /// The group's epoch for which the device was chosen.
        pub epoch: Epoch,
        /// The device that the holder is to fill.
        pub spare: DeviceId,
    }
}

impl Redundancy {
    /// Returns `replicas` with a majority as the write quorum.
    pub fn majority(replicas: u8) -> Redundancy {
        Redundancy {
            replicas,
            write_quorum: replicas / 2 + 1,
        }
    }

    /// Returns the lower number of replicas with the lower write quorum. That is a valid pair if both are.
    #[must_use]
    pub fn lower_bound(self, other: Redundancy) -> Redundancy {
        Redundancy {
            replicas: self.replicas.min(other.replicas),
            write_quorum: self.write_quorum.min(other.write_quorum),
        }
    }

    /// Returns true if neither the number of replicas nor the write quorum is below that of `other`.
    pub(crate) fn is_at_least(self, other: Redundancy) -> bool {
        self.lower_bound(other) == other
    }
}

impl ReplicaChange {
    /// Returns true if replicas may be added or removed for the target.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.verification.is_none() && self.announced.is_none()
    }

    fn lowers_members(&self) -> bool {
        self.target.replicas < self.desired_replicas
    }
}

impl Profile {
    /// Returns the redundancy of the profile's volumes.
    pub fn redundancy(&self) -> Redundancy {
        Redundancy {
            replicas: self.replicas,
            write_quorum: self.write_quorum,
        }
    }
}

impl Volume {
    /// Returns the redundancy that the volume is certain to have, also while it changes.
    pub fn redundancy(&self) -> Redundancy {
        Redundancy {
            replicas: self.replicas,
            write_quorum: self.write_quorum,
        }
    }

    /// Returns the redundancy that was requested last.
    pub fn target_redundancy(&self) -> Redundancy {
        self.replica_change.map_or(self.redundancy(), |change| change.target)
    }

    /// Returns the redundancy that the volume had before the change in progress, if any.
    pub(in crate::state) fn former_redundancy(&self) -> Redundancy {
        self.replica_change.map_or(self.redundancy(), |change| change.former)
    }

    /// Whether `group` has so few members in sync that its former members must keep their replicas.
    pub(crate) fn keeps_old_replicas(&self, group: &Group) -> bool {
        // A lowering that was cancelled half-way needs its former replicas again (rule RC7).
        let wanted = self.former_redundancy().lower_bound(self.target_redundancy());
        group.in_sync.len() < usize::from(self.replicas.max(wanted.replicas))
    }

    /// Returns the revision that has requested a verification of the replicas, while a change waits for it.
    pub fn verification(&self) -> Option<Revision> {
        self.replica_change?.verification
    }

    /// Returns the number of members that each group should have now.
    pub fn desired_replicas(&self) -> u8 {
        self.replica_change
            .map_or(self.replicas, |change| change.desired_replicas)
    }

    /// Returns the number of replicas and the quorums that the volume's holder must use.
    pub fn replica_policy(&self) -> ReplicaPolicy {
        ReplicaPolicy {
            revision: self.revision,
            replicas: self.desired_replicas(),
            quorums: self.quorums(),
            needs_confirmation: self.replica_change.is_some_and(|change| change.announced.is_some()),
        }
    }

    /// Returns this record as a recovery of the metadata may rely on it: without a change in progress, and with the
    /// lower of the old and the new values (rule RC4). A pending eviction becomes a revocation of the holder.
    pub(in crate::state) fn for_recovery(&self) -> Volume {
        let certain = self.redundancy();
        let announced = self.verification().map_or(self.target_redundancy(), |_| certain);
        // After a recovery the guaranteed quorum may be the lowest of all.
        let guaranteed = Redundancy::majority(2 * self.quorums().write_quorum - 1);
        let lower = certain.lower_bound(announced).lower_bound(guaranteed);
        // A lowering that is being verified has changed no value yet, but its cancellation must be reported.
        let is_lowering = lower != certain || !self.target_redundancy().is_at_least(certain);
        Volume {
            replicas: lower.replicas,
            write_quorum: lower.write_quorum,
            replica_change: None,
            lowered_from: is_lowering.then_some(certain),
            // A recovery starts a new turn, which would cancel the eviction.
            holder_revoked: self.holder_revoked || self.is_evicted(),
            losses: crate::state::recovery::Losses {
                redundancy: self.losses.redundancy || !certain.is_at_least(self.target_redundancy()),
                ..self.losses
            },
            ..self.clone()
        }
    }

    /// Returns true if `group` has the members that the confirmed change needs to finish.
    pub(crate) fn has_target_members(&self, group: &Group) -> bool {
        let target = self.target_redundancy();
        let wanted = usize::from(target.replicas);
        // A change that raises nothing does not wait for the repair of a degraded group.
        group.in_sync.len() == wanted || (group.in_sync.len() < wanted && self.redundancy() == target)
    }
}

impl State {
    /// Iterates over the volumes whose redundancy is changing.
    pub fn changing_volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.watchlist().changing.iter().copied()
    }

    /// Checks that volume `id`, with the placement settings of `volume`, can get the redundancy `target`.
    pub(in crate::state) fn check_redundancy(
        &self,
        id: VolumeId,
        volume: &Volume,
        target: Redundancy,
        unresponsive: &[DeviceId],
        force: bool,
    ) -> Result<(), Refusal> {
        check_copies(target.replicas, target.write_quorum)?;
        self.check_may_lower(id, target, unresponsive)?;
        let added = target.replicas.saturating_sub(volume.target_redundancy().replicas);
        if added == 0 || target.replicas <= volume.replicas {
            return Ok(());
        }
        let medium = self.settings.profiles.get(&volume.profile).and_then(|it| it.medium);
        let medium = medium.or(self.medium_of(id));
        let raised = Volume {
            replicas: target.replicas,
            write_quorum: target.write_quorum,
            ..volume.clone()
        };
        // All groups have the same requirements, so the placement of one shows what the cluster lacks.
        Placer::new(self, Some(id), &raised, medium, unresponsive).place_from(&raised, raised.group_count() - 1)?;
        match force {
            true => Ok(()),
            false => self.check_overcommit(medium, volume.extent_bytes(), added),
        }
    }

    /// Checks that volume `id` can spare the replicas, or the part of its write quorum, that `target` takes from it.
    fn check_may_lower(&self, id: VolumeId, target: Redundancy, unresponsive: &[DeviceId]) -> Result<(), Refusal> {
        let volume = &self.volumes[&id];
        if target == volume.target_redundancy() {
            return Ok(());
        }
        if !target.is_at_least(volume.former_redundancy()) {
            self.check_unprotected(
                id,
                "its number of replicas and its write quorum can't be lowered until the lock ends",
            )?;
        }
        if target.is_at_least(volume.redundancy()) {
            return Ok(());
        }
        let works = |member: &&DeviceId| {
            let device = &self.devices[*member];
            device.state == DeviceState::Active && !device.unresponsive && !unresponsive.contains(member)
        };
        let kept = usize::from(target.replicas.min(volume.replicas));
        let needed = kept.max(volume.quorums().in_sync_min());
        for (index, group) in self.groups_of(id) {
            let working = group.in_sync.iter().filter(works).count();
            if working >= needed {
                continue;
            }
            let is_missing = |device: &&DeviceId| !group.in_sync.contains(device) || !works(device);
            let missing = group.listed_devices().find(is_missing);
            let missing = missing.map_or("another device".to_string(), |it| self.describe_device(it));
            let message = format!(
                "volume `{}` can't spare a replica now: this change needs {needed} in sync on working devices, but \
                 group {index} has {working}. The one on {missing} is down or out of date: resolve what `cairn \
                 explain heal` reports, and try again",
                volume.name
            );
            return Err(Refusal::new(Code::NotEnoughDevices, message));
        }
        Ok(())
    }

    /// Returns the volumes that must change with the profile `name` if it gets the definition `new`.
    ///
    /// # Errors
    /// One of them can't spare a replica, or the additional replicas exceed the overcommit limit.
    pub(in crate::state) fn plan_profile_redundancy(
        &self,
        name: &str,
        new: &Profile,
    ) -> Result<Vec<VolumeId>, Refusal> {
        let target = new.redundancy();
        let old = self.settings.profiles.get(name);
        if old.is_none_or(|old| old.redundancy() == target) {
            return Ok(Vec::new());
        }
        let mut ids = Vec::new();
        let mut added_bytes: BTreeMap<_, u64> = BTreeMap::new();
        for (id, volume) in self
            .volumes
            .iter()
            .filter(|(_, it)| it.profile == name && it.trash.is_none())
        {
            self.check_may_lower(*id, target, &[])?;
            if let added @ 1.. = target.replicas.saturating_sub(volume.target_redundancy().replicas) {
                let sum = added_bytes.entry(new.medium.or(self.medium_of(*id))).or_default();
                *sum = sum.saturating_add(volume.extent_bytes() * u64::from(added));
            }
            ids.push(*id);
        }
        for (medium, bytes) in added_bytes {
            self.check_overcommit(medium, bytes, 1)?;
        }
        Ok(ids)
    }

    /// Starts to change the redundancy of volume `id` to `target`. The caller has checked it.
    pub(in crate::state) fn change_redundancy(&mut self, time_ms: u64, id: VolumeId, target: Redundancy) {
        if target == self.volumes[&id].target_redundancy() {
            return;
        }
        let details = EventDetails::VolumeReplicasSet {
            replicas: target.replicas,
            write_quorum: target.write_quorum,
        };
        self.log_volume_event(id, time_ms, details);
        self.set_target(time_ms, id, target);
    }

    fn set_target(&mut self, time_ms: u64, id: VolumeId, target: Redundancy) {
        let volume = &self.volumes[&id];
        let change = ReplicaChange {
            target,
            former: volume.former_redundancy(),
            desired_replicas: volume.desired_replicas(),
            guaranteed_quorum: volume.quorums().write_quorum,
            announced: None,
            verification: None,
        };
        match self.needs_verification(id, change) {
            true => self.request_verification(id, change),
            false => self.announce(time_ms, id, change),
        }
    }

    fn announce(&mut self, time_ms: u64, id: VolumeId, mut change: ReplicaChange) {
        let volume = self.volumes.get_mut(&id).expect("the caller has found it");
        volume.revise_urgently();
        (change.announced, change.verification) = (Some(volume.revision), None);
        volume.replica_change = Some(change);
        // A target within the confirmed bounds needs no holder, so a change that is stuck can always be taken back.
        if change.target.is_at_least(volume.redundancy()) && change.target.write_quorum <= change.guaranteed_quorum {
            self.confirm_change(id, change);
        }
        self.advance_redundancy(time_ms, id);
    }

    pub(in crate::state) fn confirm_quorum(
        &mut self,
        time_ms: u64,
        command: &ConfirmQuorum,
    ) -> Result<Outcome, Refusal> {
        let (id, volume) = self.held_mut(&command.volume, command.generation)?;
        // The confirmation of an earlier announcement says nothing about the present one.
        let is_confirmed = |change: &ReplicaChange| change.announced.is_some_and(|it| it <= command.revision);
        if let Some(change) = volume.replica_change.filter(is_confirmed) {
            self.note_survivors_compared(id);
            // Damage since the verification may have left the only intact copy on a replica that would go (rule RC6).
            if command.is_damaged && self.needs_verification(id, change) {
                self.request_verification(id, change);
            } else {
                self.confirm_change(id, change);
                self.advance_redundancy(time_ms, id);
            }
        }
        Ok(Outcome::Volume(id, self.volumes[&id].clone()))
    }

    /// Takes the steps of the change of volume `id` that have become possible.
    pub(in crate::state) fn advance_redundancy(&mut self, time_ms: u64, id: VolumeId) {
        let volume = &self.volumes[&id];
        let Some(change) = volume.replica_change.filter(|it| it.verification.is_none()) else {
            return;
        };
        if change.announced.is_some() {
            // The announcement has cleared this flag, unless the volume was never attached.
            if !volume.replicas_equal {
                return;
            }
            self.confirm_change(id, change);
        }
        let volume = &self.volumes[&id];
        if self.groups_of(id).all(|(_, group)| volume.has_target_members(group)) {
            let details = EventDetails::VolumeReplicasChanged {
                replicas: change.target.replicas,
                write_quorum: change.target.write_quorum,
            };
            let event = Event::new(time_ms, details).of_volume(id, &volume.name);
            self.log_event(event);
            self.take_step(id, change.target, None);
        }
    }

    fn confirm_change(&mut self, id: VolumeId, change: ReplicaChange) {
        let confirmed = ReplicaChange {
            desired_replicas: change.target.replicas,
            guaranteed_quorum: change.guaranteed_quorum.max(change.target.write_quorum),
            announced: None,
            ..change
        };
        let lower = self.volumes[&id].redundancy().lower_bound(change.target);
        self.take_step(id, lower, Some(confirmed));
    }

    /// Gives volume `id` the values of the next step of its change, and adjusts its groups to them.
    fn take_step(&mut self, id: VolumeId, certain: Redundancy, change: Option<ReplicaChange>) {
        let volume = self.volumes.get_mut(&id).expect("the caller has found it");
        let former_quorum = volume.quorums().write_quorum;
        let lowers_members = volume.replica_change.is_some_and(|it| it.lowers_members());
        let is_raised = !volume.redundancy().is_at_least(certain);
        volume.replicas = certain.replicas;
        volume.write_quorum = certain.write_quorum;
        match is_raised {
            // With the former descriptor, a recovery of the metadata would remove the new replicas.
            true => volume.revise_urgently(),
            false => volume.revise(),
        }
        volume.replica_change = change;
        let has_other_quorum = self.volumes[&id].quorums().write_quorum != former_quorum;
        for (group_id, old) in self.remove_groups(id) {
            let mut group = adjusted(self, &old, &self.volumes[&id], lowers_members);
            // A new epoch makes probes start over with the new quorum (rule RC5).
            if has_other_quorum || group != old {
                group.epoch = Epoch(old.epoch.0 + 1);
            }
            self.put_group(group_id, group);
        }
        self.releases += 1;
    }

    pub(in crate::state) fn add_replica(&mut self, command: &AddReplica) -> Result<Outcome, Refusal> {
        let id = command.group;
        let (volume, now) = self.group_at(id, command.epoch, "")?;
        if !now.lacks_member(volume) {
            let message = format!("group {id} needs no further replica");
            return Err(Refusal::new(Code::InvalidConfiguration, message));
        }
        self.check_spare(id, volume, now, now, (None, command.spare))?;
        let mut next = now.clone();
        next.epoch = Epoch(now.epoch.0 + 1);
        next.stale.push(command.spare);
        next.rebuilding.push(command.spare);
        next.rebuilding.sort_unstable();
        self.put_group(id, next.clone());
        Ok(Outcome::Configured(vec![(id.index, next, None)]))
    }
}

impl Group {
    /// Returns true if `volume` is getting more replicas, and this group is ready for a device that it still lacks.
    pub(crate) fn lacks_member(&self, volume: &Volume) -> bool {
        let listed = self.in_sync.len() + self.joining.len() + self.stale.len();
        // The source of a move whose target is in sync may be able to leave only when there is another member.
        let is_copying = self.moving.as_ref().is_some_and(|it| !self.in_sync.contains(&it.to));
        listed < usize::from(volume.desired_replicas()) && !is_copying
    }
}

/// Returns `group` without the entries that the redundancy of `volume` has made pointless. Keeps the in-sync set.
/// `is_lowered` says that this step has lowered the number of members.
fn adjusted(state: &State, group: &Group, volume: &Volume, is_lowered: bool) -> Group {
    let mut next = group.clone();
    let desired = usize::from(volume.desired_replicas());
    if next.in_sync.len() >= usize::from(volume.write_quorum) {
        next.rescue.clear();
    }
    // The source of a finished move stays if it is no longer surplus, and has a failure domain to itself.
    let in_sync = &group.in_sync;
    next.moving
        .take_if(|it| in_sync.contains(&it.to) && !state.must_source_leave(volume, in_sync, it.from, it.to));
    if next.in_sync.len() >= desired && next.moving.is_none() {
        let unneeded = std::mem::take(&mut next.rebuilding);
        // Only in-sync members were verified, so no other may be admitted and then stay in their place (rule RC6).
        let stays = |device: &DeviceId| !is_lowered && !unneeded.contains(device);
        next.joining.retain(stays);
        next.stale.retain(stays);
    }
    next
}
