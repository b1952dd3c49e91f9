//! Sizes a volume's groups, and adds groups when the volume grows (rule G1).
//!
//! Invariant: a volume has exactly the groups that its layout requires for the largest size that it has ever had.

use cairn_proto::ids::{DeviceId, Epoch, GroupId, GroupIndex, VolumeId};
use cairn_proto::replication::Provenance;

use crate::limits::GROUPS_PER_DEVICE;
use crate::state::Refusal;
use crate::state::events::{Event, EventDetails};
use crate::state::model::{Group, State, Volume};
use crate::state::placement::{GroupPlacement, Placer};
use crate::state::policy::tenants::QuotaUsage;

/// A validated plan for growing a volume: the new size, and the devices chosen for the additional groups.
pub(in crate::state) struct Growth {
    size_bytes: u64,
    placed: Vec<GroupPlacement>,
}

impl Volume {
    /// Returns the number of groups of the volume. A rollback to a smaller size does not reduce it.
    pub fn group_count(&self) -> u8 {
        self.layout.group_count(self.extent_bytes())
    }

    /// Returns the size in bytes of group `index` when the volume is completely written.
    pub fn group_bytes(&self, index: GroupIndex) -> u64 {
        self.layout.bytes_of(index, self.extent_bytes())
    }
}

/// Returns the target size in bytes of each replication group of a new volume: the lower quartile of the device
/// `capacities`, divided by `GROUPS_PER_DEVICE`. Using the quartile instead of the minimum keeps one tiny device from
/// multiplying the number of groups of all volumes.
pub(super) fn target_group_bytes(capacities: impl Iterator<Item = u64>) -> u64 {
    let mut sizes = Vec::from_iter(capacities);
    sizes.sort_unstable();
    sizes.get(sizes.len() / 4).map_or(0, |bytes| bytes / GROUPS_PER_DEVICE)
}

impl State {
    /// Appends one new group to `volume` for each entry of `placed`.
    pub(super) fn add_groups(&mut self, volume: VolumeId, placed: Vec<GroupPlacement>) {
        let first = self.groups_of(volume).count() as u8;
        let epoch = self.first_epoch(volume);
        let origin = self.first_origin(volume);
        for (GroupPlacement { in_sync, stale }, index) in placed.into_iter().zip((first..).map(GroupIndex)) {
            let group = Group {
                epoch,
                origin,
                in_sync,
                joining: vec![],
                stale,
                rescue: vec![],
                rebuilding: vec![],
                moving: None,
            };
            self.put_group(GroupId { volume, index }, group);
        }
    }

    /// Returns the initial epoch for a group that is added to `volume`: the highest epoch among its existing groups.
    /// Epoch 1 could be too low: a metadata recovery may have lost a group with the same index, whose epochs the
    /// devices still remember. The recovery raised the other groups' epochs above all that it saw (rule M5).
    pub(in crate::state) fn first_epoch(&self, volume: VolumeId) -> Epoch {
        self.groups_of(volume)
            .map(|(_, group)| group.epoch)
            .fold(Epoch(1), Epoch::max)
    }

    /// Returns the `Provenance` for a replica group that is added when `volume` grows. If the volume has been through a
    /// metadata recovery, that may have missed a whole group with the new group's index. A device that returns late
    /// with that group's data must keep it (rule M5).
    pub(in crate::state) fn first_origin(&self, volume: VolumeId) -> Provenance {
        let origins = || self.groups_of(volume).map(|(_, group)| group.origin);
        let is_recovered = origins().any(|origin| origin.is_recovered()) && self.keeps_missed_groups();
        Provenance {
            incarnation: self.incarnation,
            found: if is_recovered { Provenance::NOT_FOUND } else { Epoch(0) },
            loss_accepted: origins().any(|origin| origin.loss_accepted),
            must_compare_all: false,
        }
    }

    /// Validates growing volume `id` to `size_bytes` and places the additional groups, without changing the state.
    pub(in crate::state) fn plan_growth(
        &self,
        id: VolumeId,
        size_bytes: u64,
        force: bool,
        unresponsive: &[DeviceId],
    ) -> Result<Growth, Refusal> {
        crate::state::volumes::check_size(size_bytes)?;
        let volume = &self.volumes[&id];
        let medium = self.medium_of(id);
        let provisioned_bytes = size_bytes.saturating_sub(volume.extent_bytes()).into();
        self.check_quotas(
            &volume.tenant,
            QuotaUsage {
                provisioned_bytes,
                ..QuotaUsage::default()
            },
        )?;
        if !force {
            self.check_overcommit(
                medium,
                size_bytes.saturating_sub(volume.extent_bytes()),
                volume.replicas,
            )?;
        }
        let grown = Volume {
            size_bytes,
            ..volume.clone()
        };
        // A device that keeps a newer replica from before a recovery may have data in a new group, so it is not in sync
        // with empty replicas. The same holds for a device that has not reported its replicas yet.
        let is_recovered = self.first_origin(id).is_recovered();
        let unreported = self
            .devices
            .keys()
            .filter(|it| is_recovered && self.awaits_replica_report(it));
        let keeping = self.recovery.newer.get(&id).into_iter().flatten().chain(unreported);
        let unresponsive = Vec::from_iter(unresponsive.iter().chain(keeping).copied());
        let placed =
            Placer::new(self, Some(id), volume, medium, &unresponsive).place_from(&grown, volume.group_count())?;
        Ok(Growth { size_bytes, placed })
    }

    pub(in crate::state) fn grow(&mut self, time_ms: u64, id: VolumeId, Growth { size_bytes, placed }: Growth) {
        let volume = self.volumes.get_mut(&id).expect("the caller has found it");
        let name = volume.name.clone();
        let old_bytes = std::mem::replace(&mut volume.size_bytes, size_bytes);
        volume.revise_urgently();
        self.reindex_volume(id);
        self.add_groups(id, placed);
        let details = EventDetails::VolumeGrown {
            old_bytes,
            new_bytes: size_bytes,
        };
        self.log_event(Event::new(time_ms, details).of_volume(id, &name));
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::Code;
    use cairn_proto::limits::CHUNK_BYTES;

    use super::*;
    use crate::state::command::{DeviceRegistration, GrowVolume};
    use crate::state::tests::{Fixture, GIB, by_name, create, device, node, registration};

    const V: VolumeId = VolumeId(1);

    fn volume_on(capacities: &[u64], size_bytes: u64) -> Fixture {
        let mut fixture = Fixture::new(0);
        for (&capacity_bytes, number) in capacities.iter().zip(1..) {
            let devices = vec![DeviceRegistration {
                capacity_bytes,
                ..registration(device(number))
            }];
            let name = format!("n{number}");
            fixture.apply(node(&name, ["", "", &name], devices)).unwrap();
        }
        fixture.apply(create("v", size_bytes)).unwrap();
        fixture
    }

    fn grow(size_bytes: u64, unresponsive: &[u8]) -> GrowVolume {
        GrowVolume {
            force: true,
            volume: by_name("v"),
            size_bytes,
            unresponsive: unresponsive.iter().copied().map(device).collect(),
        }
    }

    #[test]
    fn number_of_groups_per_volume_depends_on_device_capacity() {
        let groups = |capacities: &[u64], size| volume_on(capacities, size).0.groups_of(V).count();
        assert_eq!(groups(&[2 * GIB; 3], GIB), 16);
        assert_eq!(groups(&[2048 * GIB; 3], 100 * GIB), 2);
        assert_eq!(groups(&[GIB, 2048 * GIB, 2048 * GIB, 2048 * GIB], 100 * GIB), 2);
    }

    #[test]
    fn resize_places_new_groups_on_live_devices_or_is_refused_without_change() {
        let mut fixture = volume_on(&[2 * GIB; 4], 4096);
        let first = fixture.0.groups_of(V).next().unwrap().1.clone();
        fixture.apply(grow(CHUNK_BYTES, &[1, 2, 3])).unwrap();
        assert_eq!(fixture.refused(grow(GIB, &[1, 2, 3])), Code::NotEnoughDevices);
        assert_eq!(fixture.0.volumes[&V].size_bytes, CHUNK_BYTES);
        for step in 5..=256 {
            fixture.apply(grow(step * GIB / 64, &[1])).unwrap();
        }
        let groups = Vec::from_iter(fixture.0.groups_of(V).map(|(_, group)| group));
        assert_eq!((groups.len(), groups[0]), (41, &first));
        assert!(groups[1..].iter().all(|group| group.in_sync == [2, 3, 4].map(device)));
    }
}
