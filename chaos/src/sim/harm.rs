//! Decides whether a guest may get an error for a damaged block. Only one device in a seed corrupts data, so the block
//! must be repaired from the other replicas unless that device had the only copy.

use std::ops::Range;

use cairn_meta::state::model::Group;
use cairn_proto::ids::{ChunkIndex, GroupId, VolumeId};
use cairn_proto::limits::BLOCKS_PER_CHUNK;

use super::excuses::{LAST_COPY_DAMAGED, ONLY_REPLICA_DAMAGED, OPEN_WRITE_DAMAGED};
use super::process::Process;
use super::world::World;
use crate::checker::history::images::ImageId;
use crate::checker::history::{End, Op, OpKind, OpNumber};
use crate::checker::pattern::Content;

impl World {
    /// Iterates over the operations that may have produced `content`: the writes whose numbers it contains, and each
    /// unacknowledged zeroing operation whose sectors are all zero in it.
    fn writers_of<'a>(&'a self, content: &'a Content) -> impl Iterator<Item = OpNumber> + 'a {
        let zeroing = self.history.ops().iter().filter(move |op| {
            (op.volume, op.kind) == (content.volume, OpKind::Zero)
                && op.blocks().contains(&content.block)
                && !matches!(op.ended, Some((.., End::Done(_))))
                && content.is_zero_in(op.sector, op.sectors)
        });
        content.writers.iter().copied().chain(zeroing.map(|op| op.number))
    }

    /// Whether the simulator damaged or undid what `op` wrote to `block` on this node.
    pub(super) fn has_rotted(&self, node: u8, op: &Op, block: u64) -> bool {
        let disk = &self.disks[usize::from(node)];
        let is_of_op = |content: &Content| {
            content.volume == op.volume && content.block == block && content.writers.contains(&op.number)
        };
        disk.harmed.iter().any(is_of_op) || disk.reverted_at.is_some_and(|at| at >= op.called.1)
    }

    /// Whether an operation may be told that a block is damaged. That is allowed only if the newest content may be
    /// on a single device that corrupts data or fails to read. A write that was never acknowledged may have reached no
    /// other device, and an older copy must not take its place (rule 37). A volume may also have only one replica.
    pub(super) fn may_be_damaged(&self, number: OpNumber) -> bool {
        let op = self.history.op(number);
        let blocks = op.blocks();
        let here = |content: &&Content| content.volume == op.volume && blocks.contains(&content.block);
        let victim = &self.disks[usize::from(self.victim())];
        let is_open = victim.harmed.iter().filter(here).any(|content| {
            let mut writers = self.writers_of(content);
            writers.any(|writer| self.history.is_open_and_newest(writer, content.block, number))
        });
        let is_open =
            (self.options.rot && !self.options.has_bad_disk() && is_open) || self.has_unreadable_open_write(number);
        self.excused
            .by(ONLY_REPLICA_DAMAGED, self.has_one_bad_copy(op.volume, &blocks))
            || self.has_lost_last_copy(&blocks, |content| self.history.volume_may_contain(op.volume, content))
            || (is_open && self.may_lose_open_write(op.volume))
            || (self.history.was_restored(op.volume) && self.may_inherit_damage(op.volume, &blocks))
    }

    /// Whether a member of the group fails to read now, and the newest write to a block of operation `number` may be an
    /// unacknowledged one of an earlier attachment, which only that member has.
    fn has_unreadable_open_write(&self, number: OpNumber) -> bool {
        let op = self.history.op(number);
        let volume = self.index_of(op.volume);
        let fails_to_read = |node: &u8| {
            let disk = &self.disks[usize::from(*node)];
            disk.had_read_errors && (disk.has_errors() || disk.is_hurt())
        };
        op.blocks().any(|block| {
            let members = self.in_sync_nodes(self.group_at(volume, block));
            let is_open_write = |write: &Op| {
                (write.volume, write.kind) == (op.volume, OpKind::Write)
                    && write.blocks().contains(&block)
                    && self.history.is_open_and_newest(write.number, block, number)
            };
            members.iter().flatten().any(fails_to_read) && self.history.ops().iter().any(is_open_write)
        })
    }

    /// Like `may_be_damaged`, for blocks that are read from a snapshot, or that a clone or a rollback has inherited
    /// from one. A later write to the volume does not repair a block of a snapshot.
    pub(super) fn may_inherit_damage(&self, volume: VolumeId, blocks: &Range<u64>) -> bool {
        let line = self.history.line_of(volume);
        let has_one_bad_copy = line.iter().any(|id| self.has_one_bad_copy(*id, blocks));
        self.excused.by(ONLY_REPLICA_DAMAGED, has_one_bad_copy) || self.has_harmed_only_copy(volume, blocks)
    }

    /// Records the corrupted contents that have no copy left, in the groups that consist of the survivors of an
    /// accepted loss. Such a write may have been acknowledged together with a lost device, so no older content may
    /// replace it.
    ///
    /// It is too late for that when a guest reads them: the group may have been rebuilt by then. A rebuild can take
    /// less than a second, so this runs after each step.
    pub(super) fn record_last_copies(&mut self) {
        let applied = self.meta_states().map(|(applied, _)| applied).max().unwrap_or_default();
        let progress = (self.disks[usize::from(self.victim())].harmed.len(), applied);
        if std::mem::replace(&mut self.bad_disk.last_copies_as_of, progress) == progress {
            return;
        }
        let Some(state) = self.newest_state() else { return };
        let faulty = self.setup.device(self.victim());
        // A single survivor is not marked for a comparison (rule FD21).
        let has_only_survivors =
            |group: &Group| group.origin.must_compare_all || (group.origin.loss_accepted && group.in_sync.len() == 1);
        if !state.groups().values().any(has_only_survivors) {
            return;
        }
        let is_last_copy = |content: &&Content| {
            let id = self.group_at(self.index_of(content.volume), content.block);
            state.groups().get(&id).is_some_and(|group| {
                // The faulty disk counts too, because its copy may have been repaired.
                let mut nodes = 0..self.options.nodes;
                has_only_survivors(group)
                    && group.in_sync.contains(&faulty)
                    && !self.bad_disk.last_copies.contains(content)
                    && !nodes.any(|node| self.has_copy(node, id, content))
            })
        };
        let harmed = self.disks[usize::from(self.victim())].harmed.iter();
        let found = Vec::from_iter(harmed.filter(is_last_copy).cloned());
        self.bad_disk.last_copies.extend(found);
    }

    /// Whether the last copy of one of these blocks was corrupted while it had a content that `is_relevant` accepts.
    fn has_lost_last_copy(&self, blocks: &Range<u64>, is_relevant: impl Fn(&Content) -> bool) -> bool {
        let mut corrupted = self.bad_disk.last_copies.iter();
        let is_lost = corrupted.any(|content| blocks.contains(&content.block) && is_relevant(content));
        self.excused.by(LAST_COPY_DAMAGED, is_lost)
    }

    /// Whether these blocks of a snapshot may have a content whose last copy was corrupted.
    pub(super) fn snapshot_has_lost_last_copy(&self, image: ImageId, blocks: &Range<u64>) -> bool {
        self.has_lost_last_copy(blocks, |content| self.history.image_may_contain(image, content))
    }

    /// Whether a block of `volume`, or of any of its snapshots, may have a content whose last copy was corrupted.
    pub(super) fn any_layer_has_lost_last_copy(&self, volume: VolumeId, block: u64) -> bool {
        self.has_lost_last_copy(&(block..block + 1), |content| {
            self.history.volume_may_contain(volume, content) || self.history.any_image_may_contain(volume, content)
        })
    }

    /// Whether a block of `volume` may be lost if an unacknowledged write to it is damaged. That is allowed if the
    /// volume may run on one replica, or if a wait for a device has timed out. Otherwise the holder must write the
    /// earlier content back, or wait for the missing member (rule FD6).
    pub(super) fn may_lose_open_write(&self, volume: VolumeId) -> bool {
        let record = &self.volumes[self.index_of(volume)].created.volume;
        self.excused.by(ONLY_REPLICA_DAMAGED, record.allow_single_replica)
            || self.excused.by(OPEN_WRITE_DAMAGED, self.has_wait_timed_out(volume))
    }

    /// Whether the faulty disk has damaged a write to these blocks of which it may have had the only copy, because the
    /// write was never acknowledged, or the volume may run on one replica. The other members then mark the block as
    /// lost (rule 37), and a snapshot keeps that mark.
    pub(super) fn has_harmed_only_copy(&self, volume: VolumeId, blocks: &Range<u64>) -> bool {
        let line = self.history.line_of(volume);
        let record = &self.volumes[self.index_of(volume)].created.volume;
        let may_be_only_copy = |writer: OpNumber| {
            record.allow_single_replica || !matches!(self.history.op(writer).ended, Some((.., End::Done(_))))
        };
        let is_lost = |content: &Content| {
            line.contains(&content.volume)
                && blocks.contains(&content.block)
                && self.writers_of(content).any(may_be_only_copy)
        };
        !self.options.has_bad_disk()
            && self.disks[usize::from(self.victim())].harmed.iter().any(is_lost)
            && line.iter().any(|id| self.may_lose_open_write(*id))
    }

    /// Whether the faulty disk has damaged a write of this block that was never acknowledged. The other replicas may
    /// then have older content, and the block stays damaged until it is overwritten.
    pub(super) fn is_unacknowledged_write_harmed(&self, volume: VolumeId, chunk: u32, block: u32) -> bool {
        let block = u64::from(chunk) * u64::from(BLOCKS_PER_CHUNK) + u64::from(block);
        let mut harmed = self.disks[usize::from(self.victim())].harmed.iter();
        harmed.any(|content| {
            let mut writers = self.writers_of(content);
            content.volume == volume
                && content.block == block
                && writers.any(|writer| self.history.is_open_at_the_end(writer, block))
        })
    }

    /// Whether the corrupting device has damaged what may be the newest content of one of these blocks.
    pub(super) fn is_newest_corrupted(&self, volume: VolumeId, blocks: &Range<u64>) -> bool {
        self.newest_corrupted(volume, blocks.clone()).next().is_some()
    }

    /// Iterates over the contents of `blocks` that the corrupting device has damaged, and that may be the newest ones.
    pub(super) fn newest_corrupted(&self, volume: VolumeId, blocks: Range<u64>) -> impl Iterator<Item = &Content> {
        let is_newest = move |content: &&Content| {
            let is_current = |writer: &OpNumber| !self.history.is_replaced(*writer, volume, content.block);
            content.volume == volume && blocks.contains(&content.block) && content.writers.iter().any(is_current)
        };
        let harmed = self.disks[usize::from(self.victim())].harmed.iter();
        harmed.filter(|_| self.options.rot).filter(is_newest)
    }

    /// Whether these blocks of a volume that can run on one replica may have their only copy on a device that fails or
    /// corrupts data.
    fn has_one_bad_copy(&self, of: VolumeId, blocks: &Range<u64>) -> bool {
        let Some(volume) = self.volumes.iter().find(|volume| volume.created.id == of) else {
            return false;
        };
        if !volume.created.volume.allow_single_replica && volume.created.volume.replicas > 1 {
            return false;
        }
        // A damaged block may have been copied to other devices since, and stays damaged until it is overwritten. This
        // does not apply to seeds with the limits of `bad_disk`: there each write has a second copy when a fault hits,
        // so the damage must have been repaired.
        let may_be_corrupt = self.options.rot && !self.options.has_bad_disk();
        if may_be_corrupt && self.is_newest_corrupted(of, blocks) {
            return true;
        }
        let is_bad = |node: u8| {
            let disk = &self.disks[usize::from(node)];
            // A disk that was failing still counts after its node has gone down, because a holder does not notice a
            // power cut at once.
            let died_hurt = disk.was_hurt && self.slots[&Process::Node(node)].actor.is_none();
            died_hurt || disk.is_hurt() || disk.has_errors() || (may_be_corrupt && node == self.victim())
        };
        chunks_of(blocks).any(|chunk| {
            let index = volume.created.volume.layout.group_of(chunk);
            let id = GroupId { volume: of, index };
            let known = self.meta_states().filter_map(|(_, state)| state.groups().get(&id));
            let newest = known.max_by_key(|group| group.epoch).map(|group| &group.in_sync);
            // While the metadata is lost, no server knows the group.
            let newest = newest.or_else(|| self.recoveries.seen.last_in_sync(id));
            let stopped = self
                .states_at_death
                .values()
                .filter_map(|state| state.groups().get(&id));
            let newest = newest.or_else(|| Some(&stopped.max_by_key(|group| group.epoch)?.in_sync));
            match newest.map(|in_sync| &in_sync[..]) {
                Some([only]) => self.setup.node_of(only).is_none_or(is_bad),
                _ => false,
            }
        })
    }
}

/// Iterates over the chunks that contain at least one of `blocks`.
fn chunks_of(blocks: &Range<u64>) -> impl Iterator<Item = ChunkIndex> {
    let chunk_of = |block: u64| (block / u64::from(BLOCKS_PER_CHUNK)) as u32;
    let chunks = (!blocks.is_empty()).then(|| chunk_of(blocks.start)..=chunk_of(blocks.end - 1));
    chunks.into_iter().flatten().map(ChunkIndex)
}
