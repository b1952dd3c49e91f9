//! Lets a volume continue from its surviving replicas, after so many were permanently lost that no holder can attach it
//! or eject them (rule FD19 in `proto/RULES.md`).

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, DeviceUuid, Epoch, GroupId, VolumeId};
use cairn_proto::planted::Planted;

use super::groups::next_config;
use super::waits::AffectedRanges;
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventDetails};
use crate::state::model::{DeviceState, Group, State, Volume};
use crate::state::{Outcome, Refusal};

/// What a fenced guest is told has taken its volume.
const TAKER: &str = "`cairn volume adopt --accept-loss`";

record! {
    /// Command with which an operator gives up the replicas of lost devices, and any acknowledged writes that only they
    /// have. It changes only the groups that can't be served otherwise, and fences the volume's guest.
    pub struct AbandonReplicas {
        pub volume: VolumeId,
        /// The devices that the operator declares lost. They must be powered off.
        pub lost: Vec<DeviceUuid>,
        /// Those of `lost` that are up, but reject the comparison for which a group needs all its members (rule FD21).
        /// They are given up only in such groups. The leader fills this in.
        pub rejecting: Vec<DeviceId>,
    }
}

impl State {
    pub(in crate::state) fn abandon_replicas(
        &mut self,
        time_ms: u64,
        command: &AbandonReplicas,
    ) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&VolumeRef::Id(command.volume))?;
        let lost = BTreeSet::from_iter(command.lost.iter().copied());
        let changed = self.groups_without(id, volume, &lost, &command.rejecting)?;
        if changed.is_empty() {
            let text = format!(
                "volume `{}` does not depend on these devices alone, so there is no loss to accept: name all its lost \
                 devices, or run `cairn device drain` to rebuild their replicas now",
                volume.name
            );
            return match self.has_given_up_any(id, &lost) {
                true => Ok(self.outcome_of(id)),
                false => Err(Refusal::new(Code::InvalidArgument, text)),
            };
        }
        let (generation, name) = (volume.next_generation()?, volume.name.clone());

        self.deny_initiators(time_ms, id, None);
        let volume = self.volumes.get_mut(&id).expect("it was just found");
        // The guest may have read writes that are now lost, and its holder would wait for them. Using up a generation
        // ends that attachment before it sees the new members. A repair worker then seals the devices against it.
        if !self.planted.is(Planted::AbandonKeepsHolder) {
            volume.guests.take_disk(TAKER, time_ms);
            (volume.generation, volume.holder, volume.unclaimed) = (generation, None, false);
            (volume.replicas_equal, volume.holder_revoked) = (false, true);
            volume.history.record_grant(generation, true);
        }
        // A device that returns after all may have writes below its watermark that the others lack (rule 72).
        volume.note_rewritten();
        volume.revise_urgently();
        self.note_reverted(id);

        for (group_id, group) in changed {
            let mut abandoned = self.groups[&group_id].in_sync.clone();
            abandoned.retain(|device| !group.in_sync.contains(device));
            self.put_group(group_id, group);
            for device in abandoned {
                let details = EventDetails::LossAccepted {
                    group: group_id.index,
                    device: self.device_name(&device),
                    ranges: AffectedRanges::default(),
                };
                let mut event = Event::new(time_ms, details).of_volume(id, &name);
                event.group = Some(group_id.index);
                self.log_device_event(event, device);
            }
        }
        Ok(self.outcome_of(id))
    }

    /// Whether the next holder must compare all `survivors` of an accepted loss in a group (rule FD21). A single
    /// survivor is compared anyway.
    pub(in crate::state) fn must_compare_survivors(&self, survivors: &[DeviceId]) -> bool {
        survivors.len() > 1 && !self.planted.is(Planted::SurvivorNotAwaited)
    }

    /// Records that the last holder of volume `id` has compared the members of all its groups (rule FD21).
    pub(in crate::state) fn note_survivors_compared(&mut self, id: VolumeId) {
        let groups = self.groups_of(id).filter(|(_, group)| group.origin.must_compare_all);
        for (index, mut group) in Vec::from_iter(groups.map(|(index, group)| (index, group.clone()))) {
            (group.epoch, group.origin.must_compare_all) = (Epoch(group.epoch.0 + 1), false);
            self.put_group(GroupId { volume: id, index }, group);
        }
    }

    /// Whether an operator has already given up one of the devices `lost`, for volume `id` or in a recovery. The
    /// request is then a retry after a lost response.
    fn has_given_up_any(&self, id: VolumeId, lost: &BTreeSet<DeviceUuid>) -> bool {
        let mut events = self.events().filter(|(_, event)| event.volume == Some(id));
        let is_about_lost = |details: &EventDetails| match details {
            EventDetails::LossAccepted { device, .. } => lost.contains(&device.uuid),
            _ => false,
        };
        events.any(|(_, event)| is_about_lost(&event.details))
            || self.recovery.lost.iter().any(|device| lost.contains(&device.uuid))
    }

    /// Returns the new configuration of each group of volume `id` that can't be served without the devices `lost`.
    ///
    /// # Errors
    /// A lost member is up, or such a group has no other member, or one that is down.
    fn groups_without(
        &self,
        id: VolumeId,
        volume: &Volume,
        lost: &BTreeSet<DeviceUuid>,
        rejecting: &[DeviceId],
    ) -> Result<Vec<(GroupId, Group)>, Refusal> {
        let (name, quorums) = (&volume.name, volume.quorums());
        let is_up = |id: &&DeviceId| {
            let device = self.devices.get(*id);
            device.is_some_and(|it| it.state == DeviceState::Active && !it.unresponsive)
        };
        let mut changed = Vec::new();
        for (index, now) in self.groups_of(id) {
            let is_gone = |id: &&DeviceId| match rejecting.contains(id) {
                true => now.origin.must_compare_all,
                false => lost.contains(&id.uuid),
            };
            let (gone, left): (Vec<DeviceId>, Vec<DeviceId>) = now.in_sync.iter().partition(is_gone);
            if let Some(device) = gone.iter().find(|id| is_up(id) && !rejecting.contains(id)) {
                let device = self.describe_device(device);
                let text = format!(
                    "{device} can't be declared lost, because it is up, or was a few seconds ago: see `cairn device \
                     list`"
                );
                return Err(Refusal::new(Code::HoldsReplicas, text));
            }
            // A holder can do without the lost members if it can attach, and needs at most one stand-in (rule 33).
            let heals_itself = left.len() >= now.seal_quorum(volume) && left.len() + 1 >= quorums.in_sync_min();
            if gone.is_empty() || heals_itself {
                continue;
            }
            // Survivors may lack each other's writes, so the group would wait for one that is down (rule FD21).
            if let Some(device) = left.iter().find(|device| !is_up(device)) {
                let device = self.describe_device(device);
                let text = format!("{device} is down too: bring it back online, or declare it lost as well");
                return Err(Refusal::new(Code::NotEnoughDevices, text));
            }
            if left.is_empty() {
                let text = format!(
                    "group {index} of volume `{name}` has no other in-sync replica: bring a device back online, or \
                     restore a backup"
                );
                return Err(Refusal::new(Code::NotEnoughDevices, text));
            }
            let mut next = next_config(self, now, volume, left, now.joining.clone());
            // A holder would wait for a rescue set, and its devices could not be removed.
            next.rescue.clear();
            next.origin.must_compare_all = self.must_compare_survivors(&next.in_sync);
            changed.push((GroupId { volume: id, index }, next));
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::GroupIndex;

    use super::*;
    use crate::state::command::{CreateVolume, Detach, DeviceNote, NoteDevices};
    use crate::state::replicas::redundancy::tests::create_with;
    use crate::state::tests::{Fixture, attach, device};

    const GROUP: GroupId = GroupId {
        volume: VolumeId(1),
        index: GroupIndex(0),
    };

    /// Returns a cluster whose only volume is attached, and in which the devices `down` are unresponsive.
    fn cluster(volume: CreateVolume, down: &[u8]) -> Fixture {
        let mut fixture = Fixture::new(volume.settings.replicas);
        fixture.apply(volume).unwrap();
        fixture.apply(attach("v", 1, false)).unwrap();
        go_down(&mut fixture, down);
        fixture
    }

    fn go_down(fixture: &mut Fixture, down: &[u8]) {
        let note = |number: &u8| DeviceNote {
            id: device(*number),
            unresponsive: true,
            absent_ms: 0,
            cause: String::new(),
        };
        let devices = down.iter().map(note).collect();
        fixture.apply(NoteDevices { devices }).unwrap();
    }

    fn abandon(lost: &[u8]) -> AbandonReplicas {
        AbandonReplicas {
            volume: GROUP.volume,
            lost: lost.iter().map(|number| device(*number).uuid).collect(),
            rejecting: Vec::new(),
        }
    }

    #[test]
    fn survivor_becomes_the_only_member_and_the_holder_is_fenced() {
        let mut fixture = cluster(create_with(3), &[1, 2]);
        let held = fixture.0.volumes()[&GROUP.volume].generation;
        fixture.apply(abandon(&[1, 2])).unwrap();

        let group = &fixture.0.groups()[&GROUP];
        assert_eq!((group.epoch, &group.in_sync[..]), (Epoch(2), &[device(3)][..]));
        assert_eq!(group.stale, [device(1), device(2)]);
        assert!(group.rescue.is_empty());
        let volume = &fixture.0.volumes()[&GROUP.volume];
        assert!(volume.generation > held && volume.history.rewritten > held);
        assert!(volume.holder.is_none() && volume.holder_revoked);

        let before = volume.clone();
        fixture.apply(abandon(&[1, 2])).unwrap();
        assert_eq!(fixture.0.volumes()[&GROUP.volume], before, "a retry changes nothing");
    }

    #[test]
    fn former_holder_cannot_change_the_group_unless_the_planted_bug_keeps_it() {
        for planted in [Planted::Nothing, Planted::AbandonKeepsHolder] {
            let mut fixture = cluster(create_with(3), &[1, 2]);
            fixture.0.planted = planted;
            fixture.apply(abandon(&[1, 2])).unwrap();
            let is_accepted = fixture.configure(1, 2, &[3], &[1]).is_ok();
            assert_eq!(is_accepted, planted.is(Planted::AbandonKeepsHolder), "{planted}");
        }
    }

    #[test]
    fn replicas_are_abandoned_only_if_the_group_cannot_heal_itself_and_has_a_survivor() {
        for (replicas, down, lost, refusal) in [
            (3, &[1, 2][..], &[1][..], Some(Code::InvalidArgument)),
            (3, &[1], &[1, 2], Some(Code::HoldsReplicas)),
            (3, &[1, 2, 3], &[1, 2], Some(Code::NotEnoughDevices)),
            (3, &[1, 2, 3], &[1, 2, 3], Some(Code::NotEnoughDevices)),
            (2, &[1], &[1], Some(Code::InvalidArgument)),
            (5, &[1, 2], &[1, 2], Some(Code::InvalidArgument)),
            (5, &[1, 2, 3, 4], &[1, 2, 3], Some(Code::NotEnoughDevices)),
            (5, &[1, 2, 3], &[1, 2, 3], None),
        ] {
            let result = cluster(create_with(replicas), down).apply(abandon(lost));
            assert_eq!(result.err().map(|it| it.code), refusal, "{replicas} {down:?} {lost:?}");
        }
    }

    #[test]
    fn all_survivors_are_needed_until_a_holder_has_changed_the_group() {
        let mut fixture = cluster(create_with(5), &[1, 2, 3]);
        let needed = |it: &Fixture| it.0.groups()[&GROUP].seal_quorum(&it.0.volumes()[&GROUP.volume]);
        fixture.apply(abandon(&[1, 2, 3])).unwrap();
        assert_eq!(needed(&fixture), 2);

        fixture.apply(attach("v", 1, true)).unwrap();
        assert_eq!(needed(&fixture), 2, "the holder may die before it has compared them");
        let generation = fixture.0.volumes()[&GROUP.volume].generation;
        fixture.configure(generation.get(), 2, &[4, 5], &[1]).unwrap();
        assert_eq!(needed(&fixture), 1);
    }

    #[test]
    fn survivor_that_fails_before_its_comparison_can_be_given_up_too() {
        let mut volume = create_with(5);
        volume.settings.allow_single_replica = true;
        let mut fixture = cluster(volume, &[1, 2, 3]);
        fixture.apply(abandon(&[1, 2, 3])).unwrap();
        go_down(&mut fixture, &[4]);
        fixture.apply(abandon(&[4])).unwrap();
        let group = &fixture.0.groups()[&GROUP];
        assert_eq!(
            (&group.in_sync[..], group.origin.must_compare_all),
            (&[device(5)][..], false)
        );
    }

    #[test]
    fn survivor_that_rejects_its_comparison_can_be_given_up_although_it_is_up() {
        let mut fixture = cluster(create_with(5), &[1, 2, 3]);
        fixture.apply(abandon(&[1, 2, 3])).unwrap();
        assert_eq!(fixture.apply(abandon(&[4])).unwrap_err().code, Code::HoldsReplicas);
        let rejecting = vec![device(4)];
        fixture
            .apply(AbandonReplicas {
                rejecting,
                ..abandon(&[4])
            })
            .unwrap();
        assert_eq!(fixture.0.groups()[&GROUP].in_sync, [device(5)]);
    }

    #[test]
    fn only_a_release_with_equal_replicas_ends_the_need_for_all_survivors() {
        for replicas_equal in [false, true] {
            let mut fixture = cluster(create_with(5), &[1, 2, 3]);
            fixture.apply(abandon(&[1, 2, 3])).unwrap();
            fixture.apply(attach("v", 1, true)).unwrap();
            let volume = &fixture.0.volumes()[&GROUP.volume];
            let release = Detach {
                volume: VolumeRef::Id(GROUP.volume),
                generation: volume.generation,
                replicas_equal,
                revision: volume.revision,
                table_revision: None,
                next_write: Default::default(),
            };
            fixture.apply(release).unwrap();
            assert_eq!(fixture.0.groups()[&GROUP].origin.must_compare_all, !replicas_equal);
        }
    }

    #[test]
    fn group_that_writes_to_all_replicas_abandons_two_because_one_stand_in_is_too_few() {
        let mut volume = create_with(3);
        volume.settings.write_quorum = 3;
        let mut fixture = cluster(volume, &[1, 2]);
        fixture.apply(abandon(&[1, 2])).unwrap();
        assert_eq!(fixture.0.groups()[&GROUP].in_sync, [device(3)]);
    }
}
