//! Damaged and lost blocks (rules 36 to 39). A member that can't read a block counts as one that lacks it, and gets a
//! copy. DESIGN.md, "Damage", says what the block still counts for. A read of a lost block ends in
//! `read_out_of_members`.

use std::collections::BTreeSet;

use crate::block::{BlockState, Content};
use crate::ids::{ChunkIndex, Layer};
use crate::replication::api::Notice;
use crate::replication::attachment::context::Context;
use crate::replication::attachment::members::MemberId;
use crate::replication::group::compare::Comparison;
use crate::replication::group::{Group, Mask, Role, Slot};
use crate::replication::limits::DAMAGE_NOTED_MAX;
use crate::units::BlockRange;
use crate::views::ViewTable;

/// Known damaged blocks of one member, so that each is logged and counted once. Their number is bounded: further ones
/// are copied too, but not counted.
#[derive(Default)]
pub(crate) struct Noted {
    blocks: BTreeSet<(ChunkIndex, Layer, u32)>,
}

impl Noted {
    /// How many.
    pub(crate) fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Adds a block. False if it is known, or there is no room.
    fn insert(&mut self, layer: Layer, block: BlockRange) -> bool {
        self.blocks.len() < DAMAGE_NOTED_MAX && self.blocks.insert((block.chunk(), layer, block.start()))
    }

    /// Forgets the blocks of views that are gone. The device names them again if an heir shows them.
    pub(crate) fn keep_views(&mut self, table: &ViewTable) {
        self.blocks.retain(|(_, layer, _)| table.view(*layer).is_some());
    }

    /// Takes out the blocks of a range, and returns how many there were.
    pub(crate) fn take(&mut self, layer: Layer, range: BlockRange) -> u64 {
        if self.blocks.is_empty() {
            return 0;
        }
        let within = (range.chunk(), layer, range.start())..(range.chunk(), layer, range.end());
        let before = self.blocks.len();
        self.blocks.retain(|block| !within.contains(block));
        (before - self.blocks.len()) as u64
    }
}

impl Group {
    /// A device says which blocks of the group it can't read. It may say so again, and of blocks that are being copied.
    pub(crate) fn told_damaged(&mut self, cx: &mut Context, member: MemberId, runs: &[(Layer, BlockRange)]) {
        let Some(slot) = self.slots(|replica| replica.member == member).iter().next() else {
            return;
        };
        let replica = &self.replicas[slot];
        if !self.phase.is_serving() || !replica.joined || replica.role == Role::Out {
            // During a comparison members list their damage. Otherwise the device says it again.
            return;
        }
        for (layer, range) in runs {
            if cx.settings.layout.group_of(range.chunk()) != self.index {
                let words = format!("it says that {range} is damaged, which is not of group {}", self.index);
                return cx.refused(member, words);
            }
            // The device may have had an older table.
            if let Some(view) = cx.views.table.view_of_layer(*layer) {
                self.note_damage(cx, slot, view, *range);
            }
        }
        self.touch(cx);
    }

    /// Blocks are damaged on a member of a served group: from now on it counts as one that lacks them.
    pub(crate) fn note_damage(&mut self, cx: &mut Context, slot: Slot, layer: Layer, range: BlockRange) {
        let last = self.is_last(cx, slot);
        for block in blocks_of(range) {
            if self.lost.intersects(layer, block) {
                continue;
            }
            if last {
                // No other member is waited for: it is lost as soon as a joining member needs it (rule 38).
                self.replicas[slot].dirty.remove(layer, block);
            } else {
                self.miss(slot, layer, block);
            }
            self.tell_damage(cx, slot, layer, block);
        }
    }

    /// A member has read these blocks. Those that counted as lost are lost no more, and the `others` lack them.
    pub(crate) fn found_again(&mut self, cx: &mut Context, others: Mask, layer: Layer, range: BlockRange) {
        if !self.lost.intersects(layer, range) {
            return;
        }
        for block in blocks_of(range) {
            let was_lost = self.lost.intersects(layer, block);
            self.lost.remove(layer, block);
            // If the whole chunk counts as lost, no single block can be taken out.
            if was_lost && !self.lost.intersects(layer, block) {
                for other in others.iter() {
                    self.miss(other, layer, block);
                }
            }
        }
        self.touch(cx);
    }

    /// A comparison copies these blocks. Those that the source has read are not lost, even if it listed them as damaged.
    /// Otherwise: 1. A read error passes, and the copy is good. 2. A device joins. 3. Guests' reads of the block fail,
    /// because reads of lost blocks fail at once while a device joins.
    pub(super) fn found_by_copy(&mut self, cx: &mut Context, target: Slot, job: u64, states: &[BlockState]) {
        let compared = self.phase.comparison().map_or(Mask::NONE, Comparison::participants);
        // A member that may have a lost block keeps its version, which may be newer. It must be compared first.
        let is_open = self.replicas.values().any(|replica| replica.may_have_lost);
        if !compared.contains(target) || is_open || cx.limits.found_stays_lost() {
            return;
        }
        let job = &self.replicas[target].jobs[&job];
        let others = compared.minus(Mask::one(job.source)).minus(Mask::one(target));
        let layer = job.layer;
        for (block, state) in blocks_of(job.range).zip(states) {
            if state.content != Content::Damaged {
                self.found_again(cx, others, layer, block);
            }
        }
    }

    /// Counts a damaged block, and tells the log, once.
    pub(crate) fn tell_damage(&mut self, cx: &mut Context, slot: Slot, layer: Layer, block: BlockRange) {
        if !self.replicas[slot].damaged.insert(layer, block) {
            return;
        }
        self.damage_found += 1;
        let device = cx.members[self.replicas[slot].member].device;
        cx.notice(Notice::Damage {
            group: self.index,
            device,
            range: block,
        });
    }

    /// The same for what a comparison has shown.
    pub(crate) fn tell_damages(&mut self, cx: &mut Context, slot: Slot, found: &[(Layer, BlockRange)]) {
        for (layer, range) in found {
            blocks_of(*range).for_each(|block| self.tell_damage(cx, slot, *layer, block));
        }
    }

    /// A copy of these blocks is durable on a member: damage there is repaired.
    pub(crate) fn damage_copied(&mut self, cx: &mut Context, slot: Slot, layer: Layer, range: BlockRange) {
        let blocks = self.replicas[slot].damaged.take(layer, range);
        if blocks == 0 {
            return;
        }
        self.damage_repaired += blocks;
        let device = cx.members[self.replicas[slot].member].device;
        cx.notice(Notice::Repaired {
            group: self.index,
            device,
            blocks,
        });
    }

    /// Whether a member is the *last* (rule 38): no other member of `I` can be asked any more. It must have been told
    /// of everything acknowledged: that is so if any one member of `I` completes an attachment.
    pub(crate) fn is_last(&self, cx: &Context, slot: Slot) -> bool {
        let others = self.in_sync.minus(Mask::one(slot));
        self.in_sync.contains(slot)
            && !self.replicas[slot].resync
            && cx.settings.quorums.seal(self.in_sync.len()) == 1
            && others.minus(self.given_up(cx)).is_empty()
    }

    /// Members of `I` that can be asked, and may have lost blocks.
    pub(crate) fn finders(&self, cx: &Context) -> Mask {
        if self.lost.is_empty() || !self.phase.is_serving() {
            return Mask::NONE;
        }
        let finders = self.slots(|replica| replica.joined && replica.may_have_lost);
        finders.and(self.in_sync).minus(self.given_up(cx))
    }

    /// Whether damage may soon be repaired from a member that has been away only for a short time.
    pub(crate) fn may_be_repaired_soon(&self, cx: &Context) -> bool {
        let has_damage = |slot: Slot| self.replicas[slot].damaged.len() > 0;
        let away = self
            .slots(|replica| !replica.joined || replica.silent)
            .and(self.in_sync);
        self.in_sync.iter().any(has_damage) && !away.minus(self.given_up(cx)).is_empty()
    }
}

/// The view in which a block that the head shows was born (rule V7).
pub(crate) fn birth_view(cx: &Context, block: &BlockState) -> Layer {
    cx.views.table.view_of_version(block.version).unwrap_or(cx.head())
}

/// The blocks of a range, one by one.
pub(crate) fn blocks_of(range: BlockRange) -> impl Iterator<Item = BlockRange> {
    (range.start()..range.end())
        .map(move |start| BlockRange::new(range.chunk(), start, 1).expect("it lies within the range"))
}
