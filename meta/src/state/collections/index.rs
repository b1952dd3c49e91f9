//! Stores all groups together with an index by device and by health. Placement and healing use the index to avoid
//! scanning every group.
//!
//! The index is not encoded in snapshots. It must depend only on the current groups and volumes, never on their
//! history. Otherwise a member that starts from a snapshot would place volumes differently from the others.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::LazyLock;

use cairn_proto::identity::DiskIdentity;
use cairn_proto::ids::{DeviceId, GroupId, GroupIndex, VolumeId};
use cairn_proto::layout::Layout;

use crate::limits::SELF_CHECK_RECORDS_MAX;
use crate::state::codec::parts::tables;
use crate::state::collections::map::{Map, Set};
use crate::state::model::{Group, State, Volume};

tables! {
    /// The groups of all volumes, with their index. Other modules read them as a map, and change them only through
    /// [`State::put_group`] and [`State::remove_groups`].
    pub(crate) struct Groups {
        map: Map<GroupId, Group>,
    }
    unstored {
        index: Index,
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Index {
    /// The size, layout, replica count and guaranteed IOPS of each volume at the time its groups were indexed. Kept so
    /// that removing a group from the index subtracts the same amounts that were added, even if the volume has changed
    /// since.
    shapes: Map<VolumeId, VolumeShape>,
    /// The groups and committed load of each device. Contains only devices that at least one group lists.
    devices: Map<DeviceId, DeviceEntry>,
    /// Bytes promised on each device in `devices`: the space its groups would take if their volumes were completely
    /// written.
    promises: Map<DeviceId, u128>,
    unhealthy: Set<GroupId>,
    in_transition: Set<GroupId>,
}

/// The properties of a volume that the group index depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct VolumeShape {
    layout: Layout,
    extent_bytes: u64,
    replicas: usize,
    floor_iops: u64,
}

/// Index entry of one device: the groups that use it, and the load that they commit it to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::state) struct DeviceEntry {
    /// Number of groups in which the device is in sync or joining.
    memberships: u64,
    /// The groups that list the device in any role.
    groups: Set<GroupId>,
    /// Sum of the guaranteed minimum IOPS (floors) of the volumes that have a group on the device.
    pub(in crate::state) floor_iops: u64,
    /// The sorted replica sets that include the device, each with the number of groups that use it.
    pub(in crate::state) copysets: BTreeMap<Vec<DeviceId>, u32>,
}

impl DeviceEntry {
    /// Returns whether any group of `volume` lists the device.
    pub(in crate::state) fn has_volume(&self, volume: VolumeId) -> bool {
        let first = GroupId {
            volume,
            index: GroupIndex(0),
        };
        self.groups.range(first..).next().is_some_and(|id| id.volume == volume)
    }
}

static NO_DUTIES: LazyLock<DeviceEntry> = LazyLock::new(DeviceEntry::default);

impl Deref for Groups {
    type Target = Map<GroupId, Group>;

    fn deref(&self) -> &Self::Target {
        &self.map
    }
}

impl State {
    /// Adds or replaces a group, and updates the index. The group's volume must exist.
    pub(crate) fn put_group(&mut self, id: GroupId, group: Group) {
        let Groups { map, index } = &mut self.groups;
        if let Some(old) = map.get(&id) {
            index.subtract(id, old);
        }
        index.add(id, &group, &self.volumes[&id.volume]);
        map.insert(id, group);
    }

    /// Removes all groups of a volume, and returns them.
    pub(crate) fn remove_groups(&mut self, volume: VolumeId) -> Vec<(GroupId, Group)> {
        let ids: Vec<GroupId> = self
            .groups_of(volume)
            .map(|(index, _)| GroupId { volume, index })
            .collect();
        let Groups { map, index } = &mut self.groups;
        let removed: Vec<_> = ids.iter().filter_map(|id| Some((*id, map.remove(id)?))).collect();
        for (id, group) in &removed {
            index.subtract(*id, group);
        }
        index.shapes.remove(&volume);
        removed
    }

    /// Reindexes the groups of `volume`. Must be called after every change of the volume's size, guaranteed minimum
    /// IOPS or replica count.
    pub(crate) fn reindex_volume(&mut self, volume: VolumeId) {
        for (id, group) in self.remove_groups(volume) {
            self.put_group(id, group);
        }
    }

    /// Rebuilds all derived data that Raft snapshots do not encode: the map of volume names, the group index and the
    /// lookup tables. Every group's volume must exist.
    pub(crate) fn reindex(&mut self) {
        self.names = self
            .volumes
            .iter()
            .filter(|(_, volume)| volume.trash.is_none())
            .map(|(id, volume)| (volume.name.clone(), *id))
            .collect();
        self.groups.index = Index::of(self);
        self.update_lookup();
    }

    /// Duplicates existing volumes and their groups until the state has `count` volumes. The indexes are not updated,
    /// so the result is only good for encoding.
    pub fn repeat_volumes(&mut self, count: usize) {
        let pattern = self.clone();
        for (id, volume) in pattern
            .volumes
            .iter()
            .cycle()
            .take(count.saturating_sub(pattern.volumes.len()))
        {
            self.last_volume += 1;
            let new = VolumeId(self.last_volume);
            self.volumes.insert(
                new,
                Volume {
                    name: format!("copy-{new}"),
                    identity: DiskIdentity::derive(&new.0.to_le_bytes()),
                    replica_change: None,
                    mirror: None,
                    ..volume.clone()
                },
            );
            let groups = pattern.groups_of(*id);
            self.groups
                .map
                .extend(groups.map(|(index, group)| (GroupId { volume: new, index }, group.clone())));
        }
    }

    /// Returns whether the incrementally maintained index equals one rebuilt from scratch.
    pub(in crate::state) fn is_indexed(&self) -> bool {
        self.groups.index == Index::of(self)
    }

    /// Returns whether to run the self-checks that scan the whole state. True only with debug assertions, and while the
    /// state is small.
    pub(crate) fn self_checks_enabled(&self) -> bool {
        cfg!(debug_assertions) && self.groups.len() + self.devices.len() <= SELF_CHECK_RECORDS_MAX
    }

    /// Returns the ordered set of groups that list `device` in any role.
    pub fn groups_on(&self, device: &DeviceId) -> &Set<GroupId> {
        &self.device_entry(device).groups
    }

    /// Returns the number of groups in which `device` is in sync or joining.
    pub fn memberships(&self, device: &DeviceId) -> u64 {
        self.device_entry(device).memberships
    }

    /// Returns the groups that are not fully healthy: all except those that list exactly `R` (the replica count)
    /// members, all in sync.
    pub fn unhealthy_groups(&self) -> &Set<GroupId> {
        &self.groups.index.unhealthy
    }

    /// Returns the groups in which a spare is being filled or a replica is being moved.
    pub fn groups_in_transition(&self) -> &Set<GroupId> {
        &self.groups.index.in_transition
    }

    /// Resolves each group id to its volume and group. All groups in `ids` must exist.
    pub(crate) fn resolve<'a>(
        &self,
        ids: impl IntoIterator<Item = &'a GroupId>,
    ) -> impl Iterator<Item = (GroupId, &Volume, &Group)> {
        ids.into_iter()
            .map(|id| (*id, &self.volumes[&id.volume], &self.groups[id]))
    }

    /// Returns the bytes promised on each device that has replicas: the space that these replicas would take if their
    /// volumes were completely written.
    pub(super) fn promises(&self) -> &Map<DeviceId, u128> {
        &self.groups.index.promises
    }

    pub(crate) fn promised_bytes(&self, device: &DeviceId) -> u128 {
        self.promises().get(device).copied().unwrap_or(0)
    }

    pub(in crate::state) fn device_entry(&self, device: &DeviceId) -> &DeviceEntry {
        self.groups.index.devices.get(device).unwrap_or(&NO_DUTIES)
    }
}

impl Index {
    fn of(state: &State) -> Index {
        let mut index = Index::default();
        for (id, group) in state.groups() {
            index.add(*id, group, &state.volumes[&id.volume]);
        }
        index
    }

    fn add(&mut self, id: GroupId, group: &Group, volume: &Volume) {
        let shape = *self.shapes.get_or_insert_with(id.volume, || VolumeShape {
            layout: volume.layout,
            extent_bytes: volume.extent_bytes(),
            replicas: volume.desired_replicas().into(),
            floor_iops: volume.qos.floor(),
        });
        let named = listed_devices(group);
        if named.len() != shape.replicas || named != group.in_sync {
            self.unhealthy.insert(id);
        }
        if !group.rebuilding.is_empty() || group.moving.is_some() {
            self.in_transition.insert(id);
        }
        for device in &named {
            let duties = self.devices.get_or_insert_with(*device, DeviceEntry::default);
            duties.memberships += u64::from(group.has(device));
            if shape.floor_iops > 0 && !duties.has_volume(id.volume) {
                duties.floor_iops += shape.floor_iops;
            }
            duties.groups.insert(id);
            *self.promises.get_or_insert_with(*device, || 0) +=
                u128::from(shape.layout.bytes_of(id.index, shape.extent_bytes));
            // While a replica moves, the group lists an extra device and does not count towards any replica set.
            if named.len() == shape.replicas {
                *duties.copysets.entry(named.clone()).or_default() += 1;
            }
        }
    }

    fn subtract(&mut self, id: GroupId, group: &Group) {
        let shape = self.shapes[&id.volume];
        let named = listed_devices(group);
        self.unhealthy.remove(&id);
        self.in_transition.remove(&id);
        for device in &named {
            let duties = self.devices.get_mut(device).expect("the group was added");
            duties.memberships -= u64::from(group.has(device));
            duties.groups.remove(&id);
            *self.promises.get_mut(device).expect("the group was added") -=
                u128::from(shape.layout.bytes_of(id.index, shape.extent_bytes));
            if shape.floor_iops > 0 && !duties.has_volume(id.volume) {
                duties.floor_iops -= shape.floor_iops;
            }
            if named.len() == shape.replicas {
                let count = duties.copysets.get_mut(&named).expect("the group was added");
                *count -= 1;
                if *count == 0 {
                    duties.copysets.remove(&named);
                }
            }
            if duties.groups.is_empty() {
                self.devices.remove(device);
                self.promises.remove(device);
            }
        }
    }
}

/// Returns the devices that `group` lists in any role, sorted and deduplicated.
fn listed_devices(group: &Group) -> Vec<DeviceId> {
    let mut named: Vec<DeviceId> = group.listed_devices().copied().collect();
    named.sort_unstable();
    named.dedup();
    named
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::{Fixture, GIB, attach, create, device};

    #[test]
    fn group_index_tracks_configuration_changes_and_detects_unindexed_changes() {
        let mut fixture = Fixture::new(4);
        fixture.apply(create("v", GIB)).unwrap();
        fixture.apply(attach("v", 1, false)).unwrap();
        assert!(fixture.0.unhealthy_groups().is_empty() && fixture.0.groups_on(&device(4)).is_empty());
        assert_eq!(fixture.configure(1, 1, &[1, 2], &[4]), Ok(None));
        let state = &mut fixture.0;
        assert_eq!(
            (state.unhealthy_groups().len(), state.groups_on(&device(4)).len()),
            (1, 1)
        );

        state.volumes.get_mut(&VolumeId(1)).unwrap().size_bytes = 2 * GIB;
        assert!(!state.is_indexed());
        state.reindex();
        assert_eq!(state.promised_bytes(&device(4)), u128::from(2 * GIB));
        state.remove_groups(VolumeId(1));
        assert_eq!(state.groups, Groups::default());
    }
}
