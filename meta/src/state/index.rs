//! The groups and their index. Placement and healing read the index, so that they need not visit all groups.
//!
//! The index is not encoded. It depends only on the groups and volumes that exist, never on how they came to be.
//! Otherwise a member that starts from a snapshot would place volumes differently from the others.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::LazyLock;

use cairn_proto::ids::{DeviceId, GroupId, GroupIndex, VolumeId};
use cairn_proto::layout::Layout;

use crate::limits::SELF_CHECK_RECORDS_MAX;
use crate::state::map::{Map, Set};
use crate::state::model::{Group, State, Volume};

/// All groups. Other modules read them as a map, and change them only through [`State::put_group`] and
/// [`State::remove_groups`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Groups {
    map: Map<GroupId, Group>,
    index: Index,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Index {
    /// The shape with which the groups of each volume are counted.
    shapes: Map<VolumeId, Shape>,
    /// Has only devices that a group names.
    devices: Map<DeviceId, Duties>,
    /// For the same devices, the bytes that their groups take if the volumes are filled.
    promises: Map<DeviceId, u128>,
    not_whole: Set<GroupId>,
    under_way: Set<GroupId>,
}

/// What the index needs of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Shape {
    layout: Layout,
    extent_bytes: u64,
    replicas: usize,
    floor_iops: u64,
}

/// What the groups ask of one device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Duties {
    /// In how many groups it is in sync or joining.
    memberships: u64,
    /// The groups that name it.
    groups: Set<GroupId>,
    /// The sum of the floors of these volumes.
    pub(super) floor_iops: u64,
    /// Its replica sets, each sorted, and how many groups use each.
    pub(super) copysets: BTreeMap<Vec<DeviceId>, u32>,
}

impl Duties {
    /// Whether a group of the volume names the device.
    pub(super) fn has_volume(&self, volume: VolumeId) -> bool {
        let first = GroupId {
            volume,
            index: GroupIndex(0),
        };
        self.groups.range(first..).next().is_some_and(|id| id.volume == volume)
    }
}

static NO_DUTIES: LazyLock<Duties> = LazyLock::new(Duties::default);

impl Deref for Groups {
    type Target = Map<GroupId, Group>;

    fn deref(&self) -> &Self::Target {
        &self.map
    }
}

impl Groups {
    /// Groups without an index. [`State::reindex`] must follow.
    pub(super) fn unindexed(map: Map<GroupId, Group>) -> Groups {
        Groups {
            map,
            index: Index::default(),
        }
    }
}

impl State {
    /// Adds or replaces a group. Its volume must exist.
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

    /// Counts the groups of a volume anew. It must follow each change of the volume's size, floor or number of
    /// replicas.
    pub(crate) fn reindex_volume(&mut self, volume: VolumeId) {
        for (id, group) in self.remove_groups(volume) {
            self.put_group(id, group);
        }
    }

    /// Computes anew all that is derived and not encoded. Each group must have its volume.
    pub(crate) fn reindex(&mut self) {
        self.names = self
            .volumes
            .iter()
            .filter(|(_, volume)| volume.trash.is_none())
            .map(|(id, volume)| (volume.name.clone(), *id))
            .collect();
        self.groups.index = Index::of(self);
        self.follow_changes();
    }

    /// Repeats the volumes and their groups until there are so many. No index follows, so the
    /// result can only be stored.
    pub(crate) fn repeat_volumes(&mut self, count: usize) {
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
                    ..volume.clone()
                },
            );
            let groups = pattern.groups_of(*id);
            self.groups
                .map
                .extend(groups.map(|(index, group)| (GroupId { volume: new, index }, group.clone())));
        }
    }

    /// Whether the index equals one that is computed anew.
    pub(super) fn is_indexed(&self) -> bool {
        self.groups.index == Index::of(self)
    }

    /// Whether to make the checks that visit the whole state: only with debug assertions, and while it is small.
    pub(crate) fn checks_itself(&self) -> bool {
        cfg!(debug_assertions) && self.groups.len() + self.devices.len() <= SELF_CHECK_RECORDS_MAX
    }

    /// The groups that name the device in any role, in order.
    pub fn groups_on(&self, device: &DeviceId) -> &Set<GroupId> {
        &self.duties(device).groups
    }

    /// In how many groups the device is in sync or joining.
    pub(crate) fn memberships(&self, device: &DeviceId) -> u64 {
        self.duties(device).memberships
    }

    /// All groups except those that have exactly `R` members, all in sync.
    pub fn groups_not_whole(&self) -> &Set<GroupId> {
        &self.groups.index.not_whole
    }

    /// The groups in which a spare is filled, or a replica moves.
    pub fn groups_under_way(&self) -> &Set<GroupId> {
        &self.groups.index.under_way
    }

    /// Looks up groups that exist, each with its volume.
    pub(crate) fn resolve<'a>(
        &self,
        ids: impl IntoIterator<Item = &'a GroupId>,
    ) -> impl Iterator<Item = (GroupId, &Volume, &Group)> {
        ids.into_iter()
            .map(|id| (*id, &self.volumes[&id.volume], &self.groups[id]))
    }

    /// What is promised on each device that a group names.
    pub(super) fn promises(&self) -> &Map<DeviceId, u128> {
        &self.groups.index.promises
    }

    pub(super) fn promised_bytes(&self, device: &DeviceId) -> u128 {
        self.promises().get(device).copied().unwrap_or(0)
    }

    pub(super) fn duties(&self, device: &DeviceId) -> &Duties {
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
        let shape = *self.shapes.get_or_insert_with(id.volume, || Shape {
            layout: volume.layout,
            extent_bytes: volume.extent_bytes(),
            replicas: volume.replicas.into(),
            floor_iops: volume.qos.floor(),
        });
        let named = named(group);
        if named.len() != shape.replicas || named != group.in_sync {
            self.not_whole.insert(id);
        }
        if !group.rebuilding.is_empty() || group.moving.is_some() {
            self.under_way.insert(id);
        }
        for device in &named {
            let duties = self.devices.get_or_insert_with(*device, Duties::default);
            duties.memberships += u64::from(group.has(device));
            if shape.floor_iops > 0 && !duties.has_volume(id.volume) {
                duties.floor_iops += shape.floor_iops;
            }
            duties.groups.insert(id);
            *self.promises.get_or_insert_with(*device, || 0) +=
                u128::from(shape.layout.bytes_of(id.index, shape.extent_bytes));
            // While a replica moves, the group names a device more and counts for no replica set.
            if named.len() == shape.replicas {
                *duties.copysets.entry(named.clone()).or_default() += 1;
            }
        }
    }

    fn subtract(&mut self, id: GroupId, group: &Group) {
        let (shape, named) = (self.shapes[&id.volume], named(group));
        self.not_whole.remove(&id);
        self.under_way.remove(&id);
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

/// The devices that the group names, sorted, each once.
fn named(group: &Group) -> Vec<DeviceId> {
    let mut named: Vec<DeviceId> = group.named().copied().collect();
    named.sort_unstable();
    named.dedup();
    named
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::{Fixture, GIB, attach, create, device};

    #[test]
    fn the_index_follows_a_group_and_a_change_that_bypasses_it_is_noticed() {
        let mut fixture = Fixture::new(4);
        fixture.apply(create("v", GIB)).unwrap();
        fixture.apply(attach("v", 1, false)).unwrap();
        assert!(fixture.0.groups_not_whole().is_empty() && fixture.0.groups_on(&device(4)).is_empty());
        assert_eq!(fixture.configure(1, 1, &[1, 2], &[4]), Ok(None));
        let state = &mut fixture.0;
        assert_eq!(
            (state.groups_not_whole().len(), state.groups_on(&device(4)).len()),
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
