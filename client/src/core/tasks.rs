//! Forwards snapshot tasks and lineage updates (a volume's snapshots and origin) from the metadata servers to the
//! volume's coordinator.

use cairn_proto::ids::Generation;
use cairn_proto::replication;
use cairn_proto::tasks::{Step, Task};

use super::ClientCore;
use super::api::{Encryption, GroupConfig, Lineage, VolumeHandle};
use super::volume::Volume;

impl Volume {
    /// Returns the volume's snapshot and origin metadata, `lineage`, with any request to copy the origin's data into
    /// the clone removed if this client can't fulfil it. A client that only repairs volumes lacks the keys to do that
    /// for an encrypted clone.
    pub(super) fn feasible(&self, mut lineage: Lineage) -> Lineage {
        lineage.flattens &= !self.is_repair || self.description.encryption == Encryption::None;
        lineage
    }
}

impl ClientCore {
    /// Passes a task from the metadata leader, such as taking a snapshot, to the volume that it names. If this client
    /// does not have write access under the task's generation number yet, the task is dropped, and the leader resends
    /// it.
    pub(super) fn take_task(&mut self, task: &Task) {
        for (handle, volume) in self
            .volumes
            .iter_mut()
            .filter(|(_, volume)| volume.description.id == task.volume)
        {
            let is_repair = volume.is_repair;
            let Some(attachment) = volume
                .attachment()
                .filter(|it| it.coordinator.generation() == task.generation)
            else {
                continue;
            };
            attachment.refresh.is_wanted |= task.revision > attachment.revision();
            attachment.blocks_rollback |= is_repair && task.step == Step::Settle;
            let event = replication::Event::Task(task.clone(), attachment.capabilities.descriptor_size);
            attachment.coordinator.handle(self.now, event);
            self.touched.insert(*handle);
        }
    }

    /// Applies `lineage`, the volume's snapshots and clone origin, from a metadata response. The snapshots are ignored
    /// unless `seen`, the latest generation number in that response, is the one under which this client has write
    /// access.
    pub(super) fn take_lineage(
        &mut self,
        handle: VolumeHandle,
        seen: Generation,
        groups: &[GroupConfig],
        lineage: Lineage,
    ) {
        let Some((volume, group)) = self.volumes.get_mut(&handle).zip(groups.first()) else {
            return;
        };
        let has_origin = lineage.origin_size.is_some();
        let event = replication::Event::Lineage(group.origin.incarnation, volume.feasible(lineage));
        // Ignore the lineage of a later generation: its snapshot table may have cuts unknown to this holder.
        if let Some(coordinator) = volume
            .coordinator()
            .filter(|coordinator| coordinator.generation() == seen)
        {
            coordinator.handle(self.now, event);
        }
        if !has_origin {
            self.origin_ended(handle);
        }
    }

    /// Closes a volume that this client holds only for repair as soon as its replicas have identical content, if a
    /// rollback is waiting for its release, or if neither the leader nor the coordinator has work left (rule RW1).
    pub(super) fn check_settled(&mut self, handle: VolumeHandle) {
        let Some(attachment) = self.volumes.get_mut(&handle).and_then(Volume::attachment) else {
            return;
        };
        let is_done = attachment.releases_when_done
            && !attachment.coordinator.has_background_work()
            && attachment.is_healthy_or_degraded();
        if (attachment.blocks_rollback || is_done) && attachment.has_equal_replicas() {
            self.close(handle);
        }
    }
}
