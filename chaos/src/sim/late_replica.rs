//! Checks for a double fault: one replica of a block is corrupted, and the only intact one is on a device that was down
//! for so long that a rebuild replaced it. Reads of the block fail while that device is away (rule 38), and its return
//! must repair the block (rule 74).

use std::ops::Range;
use std::time::Duration;

use cairn_meta::state::State;
use cairn_meta::state::events::EventDetails;
use cairn_proto::ids::{ChunkIndex, DeviceUuid, GroupId, VolumeId};
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::units::BlockRange;

use super::excuses::Excuse;
use super::process::Process;
use super::world::World;
use crate::checker::history::OpNumber;
use crate::checker::pattern::{Content, content_of};

/// Virtual time in which a replaced device that has returned must be a member again, and supply its blocks.
const REINSTATE_BOUND: Duration = Duration::from_secs(30);

impl World {
    /// Whether operation `number` needs a block whose newest content is corrupted on one of two replicas, while a
    /// rebuild has replaced the other one.
    pub(super) fn awaits_late_replica(&self, number: OpNumber) -> bool {
        let op = self.history.op(number);
        op.blocks().any(|block| {
            let mut corrupted = self.newest_corrupted(op.volume, block..block + 1);
            corrupted.any(|content| !self.is_on_steady_member(content))
                && self.has_replaced_intact_replica(op.volume, block)
        })
    }

    /// Whether an in-sync member with a sound disk has `content`, and has been running for `REINSTATE_BOUND`.
    fn is_on_steady_member(&self, content: &Content) -> bool {
        let group = self.group_at(self.index_of(content.volume), content.block);
        let is_steady = |node: &u8| {
            let slot = &self.slots[&Process::Node(*node)];
            *node != self.victim() && slot.actor.is_some() && slot.started_at + REINSTATE_BOUND <= self.now()
        };
        let members = self.in_sync_nodes(group).into_iter().flatten();
        members
            .filter(is_steady)
            .any(|node| self.has_copy(node, group, content))
    }

    /// Whether the replica of `group` on `node` has an intact copy of `content`.
    pub(super) fn has_copy(&self, node: u8, group: GroupId, content: &Content) -> bool {
        let blocks_per_chunk = u64::from(BLOCKS_PER_CHUNK);
        let chunk = ChunkIndex((content.block / blocks_per_chunk) as u32);
        let range = BlockRange::new(chunk, (content.block % blocks_per_chunk) as u32, 1).expect("one block of a chunk");
        let stored = || {
            let mut opened = self.setup.inspect(node, &self.disks[usize::from(node)]).ok()?;
            let (_, bytes) = opened.block(group, range).ok()?;
            content_of(bytes[..].try_into().ok()?)
        };
        stored().is_some_and(|it| it == *content)
    }

    /// Like [`awaits_late_replica`](Self::awaits_late_replica), for `blocks` of a snapshot of `volume`. A snapshot may
    /// have any earlier content of a block.
    pub(super) fn snapshot_awaits_late_replica(&self, volume: VolumeId, blocks: &Range<u64>) -> bool {
        let mut corrupted = self.disks[usize::from(self.victim())].harmed.iter();
        corrupted.any(|content| {
            content.volume == volume
                && blocks.contains(&content.block)
                && self.has_replaced_intact_replica(volume, content.block)
        })
    }

    /// Whether operation `number` may fail because a wait for a missing device has timed out: the newest content of one
    /// of its blocks is corrupted, and some node that may still return has not been back for `REINSTATE_BOUND` yet.
    pub(super) fn follows_timed_out_wait(&self, number: OpNumber) -> bool {
        let op = self.history.op(number);
        let is_there = |node: u8| self.losses.gone.contains(&node) || self.has_long_been_back(node);
        self.is_newest_corrupted(op.volume, &op.blocks())
            && self.has_wait_timed_out(op.volume)
            && !(0..self.options.nodes).all(is_there)
    }

    /// Counts a failed read of a block that a missing device still has. Unlike an error of the kind `Damaged`, it does
    /// not allow any damage to remain at the end of the seed.
    pub(super) fn count_error_until_return(&mut self, excuse: Excuse) {
        self.excused.by(excuse, true);
        *self.errors.entry("DamagedUntilReturn".to_string()).or_default() += 1;
    }

    /// Whether a rebuild may have replaced the only intact replica of `block`. That is so if the leader has taken a
    /// replica off a healthy device that was down or declared lost (rule FD8), and that device has not been back for
    /// `REINSTATE_BOUND` yet. With more than two replicas only a device that was declared lost counts, because other
    /// faults leave time to repair the block.
    fn has_replaced_intact_replica(&self, volume: VolumeId, block: u64) -> bool {
        let position = self.index_of(volume);
        let may_have_two = self.volumes[position].created.volume.replicas <= 2;
        let group = self.group_at(position, block);
        let corrupting = self.setup.device(self.victim()).uuid;
        let is_intact_and_away = |uuid: DeviceUuid| {
            let is_back = |node| self.setup.device(node).uuid == uuid && self.has_long_been_back(node);
            uuid != corrupting && self.recoveries.seen.was_in_sync(group, uuid) && !(0..self.options.nodes).any(is_back)
        };
        // A recovery loses the events of earlier incarnations of the metadata.
        let mut states = self.newest_state().into_iter().chain(&self.recoveries.lost_states);
        states.any(|state| devices_given_up(state, group, may_have_two).any(is_intact_and_away))
    }

    /// Whether `node` has been running for `REINSTATE_BOUND` since all faults ended.
    fn has_long_been_back(&self, node: u8) -> bool {
        let slot = self.slots.get(&Process::Node(node)).filter(|slot| slot.actor.is_some());
        slot.zip(self.faulting.healed_at)
            .is_some_and(|(slot, healed_at)| slot.started_at.max(healed_at) + REINSTATE_BOUND <= self.now())
    }
}

/// Iterates over the devices that the events of `state` show to have left `group` because they were declared
/// lost. With `includes_down`, also over those that had been down for `rebuild-after`.
fn devices_given_up(state: &State, group: GroupId, includes_down: bool) -> impl Iterator<Item = DeviceUuid> {
    // A device that a recovery has declared lost counts as failed, so the cause of its move does not say "down".
    let was_declared_lost = |uuid: DeviceUuid, left_at: u64| {
        let earlier = state.events().rev().filter(|(id, _)| *id < left_at);
        let mut changes = earlier.filter_map(|(_, event)| match &event.details {
            EventDetails::DeviceDeclaredLost { device } if device.uuid == uuid => Some(true),
            EventDetails::DeviceRecovered { device } if device.uuid == uuid => Some(false),
            _ => None,
        });
        changes.next() == Some(true)
    };
    state.events().filter_map(move |(id, event)| {
        // An in-sync replica is moved. An ejected one is replaced, or released if the group is complete without it.
        let (index, uuid) = match &event.details {
            EventDetails::Moving { group, from, .. } => (*group, from.uuid),
            EventDetails::Replaced { group, lost, .. } => (*group, lost.uuid),
            EventDetails::Released { group, device } => (*group, device.uuid),
            _ => return None,
        };
        let was_down = || includes_down && event.cause().starts_with("the device was down for");
        let is_given_up =
            (event.volume, index) == (Some(group.volume), group.index) && (was_down() || was_declared_lost(uuid, id));
        is_given_up.then_some(uuid)
    })
}

#[cfg(test)]
pub(super) mod tests;
