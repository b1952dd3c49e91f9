//! Handling of damaged and lost blocks (rules 36 to 39). A member that can't read a block is treated as lacking it, and
//! gets a copy. DESIGN.md, "Damage", lists what a damaged block still counts for. Reads of lost blocks are handled in
//! `read_out_of_members`.

use std::collections::BTreeSet;

use crate::block::{BlockState, Content};
use crate::ids::{ChunkIndex, Layer};
use crate::planted::Planted;
use crate::replication::api::Notice;
use crate::replication::attachment::context::Context;
use crate::replication::attachment::members::MemberId;
use crate::replication::group::compare::Comparison;
use crate::replication::group::{Group, Role, Slot, SlotMask};
use crate::replication::limits::DAMAGE_NOTED_MAX;
use crate::units::BlockRange;
use crate::views::ViewTable;

/// The known damaged blocks of one member, so that each is logged and counted only once. The set is bounded; further
/// blocks are still repaired, but not counted.
#[derive(Default)]
pub(crate) struct DamagedBlocks {
    blocks: BTreeSet<(ChunkIndex, Layer, u32)>,
}

impl DamagedBlocks {
    /// Returns the number of recorded damaged blocks.
    pub(crate) fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Adds a block. Returns false if it is already recorded or the set is full.
    fn insert(&mut self, layer: Layer, block: BlockRange) -> bool {
        self.blocks.len() < DAMAGE_NOTED_MAX && self.blocks.insert((block.chunk(), layer, block.start()))
    }

    /// Drops the damaged-block entries of snapshots that are no longer in `table`. The device reports such a block
    /// again if a later snapshot or the volume's current state inherited it.
    pub(crate) fn keep_views(&mut self, table: &ViewTable) {
        self.blocks.retain(|(_, layer, _)| table.view(*layer).is_some());
    }

    /// Removes the blocks of `range` from the member's set of damaged blocks, and returns how many were removed.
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
    /// Handles a device's report of unreadable blocks in this group. Reports may be repeated, and may list blocks that
    /// are already being repaired.
    pub(crate) fn handle_damage_report(&mut self, cx: &mut Context, member: MemberId, runs: &[(Layer, BlockRange)]) {
        let Some(slot) = self.slots(|replica| replica.member == member).iter().next() else {
            return;
        };
        let replica = &self.replicas[slot];
        if !self.phase.is_serving() || !replica.joined || replica.role == Role::Out {
            // Safe to ignore: a comparison lists damaged blocks anyway, and the device repeats its report.
            return;
        }
        if matches!(runs, [(layer, _)] if *layer == Layer::HEAD) {
            return self.note_lost_index(cx, slot);
        }
        for (layer, range) in runs {
            if cx.settings.layout.group_of(range.chunk()) != self.index {
                let message = format!(
                    "the device reported damage in blocks {range}, which do not belong to group {}",
                    self.index
                );
                return cx.log_refusal(member, message);
            }
            // The report may be based on an older view table, so map the layer to its current view.
            if let Some(view) = cx.views.table.view_of_layer(*layer) {
                self.note_damage(cx, slot, view, *range);
            }
        }
        self.touch(cx);
    }

    /// Records damaged blocks on a member during normal I/O. From now on the member is treated as lacking them, so they
    /// are copied to it again.
    pub(crate) fn note_damage(&mut self, cx: &mut Context, slot: Slot, layer: Layer, range: BlockRange) {
        let last = self.is_last(cx, slot);
        for block in blocks_of(range) {
            if self.lost.intersects(layer, block) {
                continue;
            }
            if last {
                // No other member can supply the block, so it becomes lost as soon as a joining member needs it (rule
                // 38).
                self.replicas[slot].dirty.remove(layer, block);
            } else {
                self.mark_dirty(slot, layer, block);
            }
            self.report_damage(cx, slot, layer, block);
        }
    }

    /// Records that a member has read these blocks successfully. Any that were considered lost (unreadable on every
    /// replica) no longer are, and are scheduled to be copied to the members in `others`.
    pub(crate) fn mark_readable(&mut self, cx: &mut Context, others: SlotMask, layer: Layer, range: BlockRange) {
        if !self.lost.intersects(layer, range) {
            return;
        }
        for block in blocks_of(range) {
            let was_lost = self.lost.intersects(layer, block);
            self.lost.remove(layer, block);
            // If the entire chunk is marked as lost, a single block can't be removed from the set.
            if was_lost && !self.lost.intersects(layer, block) {
                for other in others.iter() {
                    self.mark_dirty(other, layer, block);
                }
            }
        }
        self.touch(cx);
    }

    /// Stops treating as lost (unreadable on every replica) the blocks that a copy's source read successfully during a
    /// replica comparison, even if it had listed them as damaged. Otherwise: 1. A read error is transient, and the copy
    /// is good. 2. A device joins. 3. Guest reads of the block fail, because reads of lost blocks fail immediately
    /// while a device joins.
    pub(super) fn mark_readable_by_copy(&mut self, cx: &mut Context, target: Slot, job: u64, states: &[BlockState]) {
        let compared = self.phase.comparison().map_or(SlotMask::NONE, Comparison::participants);
        // A member that may have a lost block keeps its own version, which may be newer, so it must be compared first.
        let is_open = self.replicas.values().any(|replica| replica.may_hold_lost_blocks);
        if !compared.contains(target) || is_open || cx.has_bug(Planted::FoundStaysLost) {
            return;
        }
        let job = &self.replicas[target].jobs[&job];
        let others = compared.minus(SlotMask::one(job.source)).minus(SlotMask::one(target));
        let layer = job.layer;
        for (block, state) in blocks_of(job.range).zip(states) {
            if state.content != Content::Damaged {
                self.mark_readable(cx, others, layer, block);
            }
        }
    }

    /// Counts and logs a damaged block, unless it was already recorded.
    pub(crate) fn report_damage(&mut self, cx: &mut Context, slot: Slot, layer: Layer, block: BlockRange) {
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

    /// Counts and logs the damaged blocks that a comparison found on a member.
    pub(crate) fn report_damaged_range(&mut self, cx: &mut Context, slot: Slot, found: &[(Layer, BlockRange)]) {
        for (layer, range) in found {
            blocks_of(*range).for_each(|block| self.report_damage(cx, slot, *layer, block));
        }
    }

    /// Counts and logs as repaired any damaged blocks in `range`, now that a copy of it is durable on the member.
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

    /// Returns true if a member is the last usable one, so that any block it can't read is lost (rule 38). Every other
    /// in-sync member must have been unavailable for too long. The member must also have received every acknowledged
    /// write, which is guaranteed if each write quorum includes all in-sync members.
    pub(crate) fn is_last(&self, cx: &Context, slot: Slot) -> bool {
        let others = self.in_sync.minus(SlotMask::one(slot));
        self.in_sync.contains(slot)
            && !self.replicas[slot].resync
            && self.seal_quorum(cx) == 1
            && others.minus(self.abandoned_members(cx)).is_empty()
    }

    /// Returns the usable in-sync members that may hold a good copy of blocks currently marked as lost.
    pub(crate) fn recovery_candidates(&self, cx: &Context) -> SlotMask {
        if self.lost.is_empty() || !self.phase.is_serving() {
            return SlotMask::NONE;
        }
        let finders = self.slots(|replica| replica.joined && replica.may_hold_lost_blocks);
        // A member that has lost commits would be left out of the comparison until it is refilled (rule FD4).
        let finders = finders.and(self.in_sync).minus(self.reverted());
        finders.minus(self.abandoned_members(cx))
    }

    /// Returns true if there is damage that may soon be repaired from a member that has only briefly been unavailable.
    pub(crate) fn may_be_repaired_soon(&self, cx: &Context) -> bool {
        let has_damage = |slot: Slot| self.replicas[slot].damaged.len() > 0;
        let away = self
            .slots(|replica| !replica.joined || replica.unresponsive)
            .and(self.in_sync);
        self.in_sync.iter().any(has_damage) && !away.minus(self.abandoned_members(cx)).is_empty()
    }
}

/// Returns the number of the snapshot in which `block`, a block of the volume's current state, was written. If it was
/// written since the last snapshot, returns the number of the current writable state (rule V7).
pub(crate) fn birth_view(cx: &Context, block: &BlockState) -> Layer {
    cx.views.table.view_of_version(block.version).unwrap_or(cx.head())
}

/// Iterates over `range` as single-block ranges.
pub(crate) fn blocks_of(range: BlockRange) -> impl Iterator<Item = BlockRange> {
    (range.start()..range.end())
        .map(move |start| BlockRange::new(range.chunk(), start, 1).expect("it lies within the range"))
}
