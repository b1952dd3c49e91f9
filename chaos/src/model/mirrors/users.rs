//! The actions of guests and users on single volumes. Each records the contents that the guest expects afterwards.

use std::ops::Range;

use cairn_meta::state::command::{DeleteSnapshots, DeleteVolume, GrowVolume, RollBack, VolumeRef};
use cairn_meta::state::history::{RollbackTarget, SnapshotOptions};
use cairn_meta::state::{Refusal, samples};
use cairn_proto::ids::{Layer, VolumeId};

use super::checker::preserves;
use super::cluster::GUEST;
use super::replicas::{Image, SECTOR, SECTORS_PER_BLOCK};
use super::require;
use super::world::{PERMANENT_MEMBER, Side, World};

impl World {
    /// Changes the expected contents of a volume after the cluster has accepted a user's request.
    fn expect_change(&mut self, side: Side, id: VolumeId, change: impl FnOnce(&mut Image)) {
        let takes_guests = self.checker.sites[side].expected.get_mut(&id).map(change).is_some();
        self.record(require(
            takes_guests,
            "a follower accepts a guest, a snapshot, a rollback or a new size",
        ));
    }

    pub(super) fn create_volume(&mut self, side: Side, name: &str) -> Result<VolumeId, Refusal> {
        let sectors = *self.rng.pick(&[8, 11, 24, 29]);
        self.clusters[side].apply(samples::create_volume(name, sectors * SECTOR))?;
        let id = self.clusters[side].state.names()[name];
        self.checker.sites[side].expected.insert(id, vec![0; sectors as usize]);
        Ok(id)
    }

    pub(super) fn delete_volume(&mut self, side: Side, id: VolumeId) -> Result<(), Refusal> {
        self.clusters[side].apply(DeleteVolume {
            volume: VolumeRef::Id(id),
            force: true,
        })?;
        self.checker.sites[side].forget(id);
        Ok(())
    }

    /// Writes or discards a random range.
    pub(super) fn write(&mut self, side: Side, id: VolumeId) -> Result<(), Refusal> {
        let count = (self.clusters[side].volume(id).size_bytes / SECTOR) as usize;
        let unit = *self.rng.pick(&[1, SECTORS_PER_BLOCK, SECTORS_PER_BLOCK]);
        let start = self.rng.index(count.div_ceil(unit)) * unit;
        let end = count.min(start + unit * self.rng.pick(&[1, 1, 3]));
        let value = if self.rng.chance(1, 4) {
            0
        } else {
            self.rng.within(1, 255) as u8
        };
        self.fill(side, id, start..end, value)
    }

    pub(super) fn fill(&mut self, side: Side, id: VolumeId, sectors: Range<usize>, value: u8) -> Result<(), Refusal> {
        let cluster = &mut self.clusters[side];
        if !cluster.has_guest(id) {
            cluster.attach(None, id, GUEST)?;
        }
        let (volume, replicas) = cluster.devices(id);
        replicas.write(volume, sectors.start as u64 * SECTOR, &vec![value; sectors.len()]);
        let name = volume.name.clone();
        self.log(
            side,
            format_args!("a guest fills the sectors {sectors:?} of {name} with {value}"),
        );
        self.expect_change(side, id, |image| image[sectors].fill(value));
        Ok(())
    }

    /// Grows a volume, and sometimes writes its new end.
    pub(super) fn grow(&mut self, side: Side, id: VolumeId) -> Result<(), Refusal> {
        let size_bytes = self.clusters[side].volume(id).size_bytes + self.rng.pick(&[2, 8, 13]) * SECTOR;
        self.clusters[side].apply(GrowVolume {
            volume: VolumeRef::Id(id),
            size_bytes,
            force: false,
            unresponsive: Vec::new(),
        })?;
        let count = (size_bytes / SECTOR) as usize;
        self.expect_change(side, id, |image| image.resize(count, 0));
        if self.rng.chance(1, 2) {
            self.fill(side, id, count - 1..count, u8::MAX)
        } else {
            Ok(())
        }
    }

    pub(super) fn snapshot(&mut self, side: Side, id: VolumeId) -> Result<(), Refusal> {
        let names = vec![(id, format!("user-{}", self.next_number()))];
        let details = SnapshotOptions {
            id: self.request_id(),
            ..SnapshotOptions::default()
        };
        self.clusters[side].take_snapshots(names, details)?;
        self.expect_change(side, id, |_| ());
        Ok(())
    }

    /// Chooses a snapshot, which may belong to a point.
    fn choose_snapshot(&mut self, side: Side, id: VolumeId) -> Option<(Layer, Image)> {
        let layer = self.choose(&Vec::from_iter(
            self.clusters[side].volume(id).history.snapshots.keys().copied(),
        ))?;
        let name = self.clusters[side].volume(id).history.snapshots[&layer].name.clone();
        self.log(side, format_args!("the snapshot is {name}"));
        Some((layer, self.clusters[side].view(id, layer).image()))
    }

    pub(super) fn roll_back(&mut self, side: Side, id: VolumeId) -> Result<(), Refusal> {
        let Some((snapshot, restored)) = self.choose_snapshot(side, id) else {
            return Ok(());
        };
        let request = self.request_id();
        let cluster = &mut self.clusters[side];
        cluster.stop_guest(id)?;
        cluster.settle(id)?;
        let volume = cluster.volume(id);
        let targets = vec![RollbackTarget {
            volume: id,
            snapshot,
            generation: volume.generation,
            head: volume.layer,
        }];
        cluster.apply(RollBack {
            id: request,
            targets,
            force: false,
            keep_undone: self.rng.chance(1, 3),
        })?;
        self.expect_change(side, id, |image| *image = restored);
        Ok(())
    }

    pub(super) fn delete_snapshot(&mut self, side: Side, id: VolumeId) -> Result<(), Refusal> {
        let Some((layer, deleted)) = self.choose_snapshot(side, id) else {
            return Ok(());
        };
        self.clusters[side].apply(DeleteSnapshots {
            snapshots: vec![(id, layer)],
            ..DeleteSnapshots::default()
        })?;
        self.checker.sites[side]
            .unreplicated
            .retain(|(own, it)| *own != id || !preserves(&deleted, &it.image));
        Ok(())
    }

    pub(super) fn damage(&mut self, side: Side, id: VolumeId) -> Result<(), Refusal> {
        let block = self.rng.below(self.clusters[side].head(id).blocks().end);
        let (volume, replicas) = self.clusters[side].devices(id);
        replicas.damage(volume, block);
        self.checker.has_damage = true;
        self.checker.is_permanent_member_damaged |= self.clusters[side].volume(id).name == PERMANENT_MEMBER;
        Ok(())
    }
}
