//! Recent writes of which no compared member has a good copy (rules FD5 and FD6).
//!
//! Such a write is *undecided*: it may have been acknowledged, or not. The comparison does not end while one is left, so
//! no missing member is ejected, and guests are served early (rule 69). There are two kinds:
//!
//! - A write in *doubt* was incomplete in a member's last batch before a crash. The member has the earlier content.
//! - A *damaged* write has replaced the earlier content, and can't be read. If all members are present, a *review*
//!   reads the blocks from all of them, and finds out whether enough of them had the write to acknowledge it.

use std::collections::BTreeMap;

use super::compare::Comparison;
use super::content::{MergedReads, OldContent};
use super::copy::damage::blocks_of;
use super::{Group, Slot, SlotMask, WriteState};
use crate::block::{BlockState, Content};
use crate::coverage::{self, Mark};
use crate::doubt::Doubt;
use crate::ids::{ChunkIndex, Layer, Version};
use crate::limits::FRAME_BLOCKS_MAX;
use crate::message::ReadResponse;
use crate::planted::Planted;
use crate::replication::attachment::context::Context;
use crate::replication::limits::UNDECIDED_DAMAGE_MAX;
use crate::units::BlockRange;

/// The undecided writes of a comparison.
#[derive(Default)]
pub(super) struct UndecidedWrites {
    /// The writes in doubt, by chunk, each with its view and the member that has reported it.
    doubts: BTreeMap<ChunkIndex, Vec<(Slot, Layer, Doubt)>>,
    /// The damaged writes, which all belong to the head. They don't overlap.
    damaged: Vec<Doubt>,
}

/// Returns the parts of `write` outside `range`.
fn outside(write: Doubt, range: BlockRange) -> impl Iterator<Item = Doubt> {
    let own = write.range;
    let parts = match own.intersection(&range) {
        None => [Some(own), None],
        Some(both) => [
            BlockRange::new(own.chunk(), own.start(), both.start() - own.start()),
            BlockRange::new(own.chunk(), both.end(), own.end() - both.end()),
        ],
    };
    parts.into_iter().flatten().map(move |range| Doubt { range, ..write })
}

impl UndecidedWrites {
    /// Forgets the doubts about the blocks `range` of `view` that are not newer than `version`.
    pub(super) fn supersede_doubts(&mut self, view: Layer, range: BlockRange, version: Version) {
        let is_void = |(_, layer, doubt): &(Slot, Layer, Doubt)| {
            *layer == view && doubt.version <= version && doubt.range.overlaps(&range)
        };
        let Some(doubts) = self.doubts.get_mut(&range.chunk()) else {
            return;
        };
        while let Some(at) = doubts.iter().position(is_void) {
            let (slot, layer, doubt) = doubts.swap_remove(at);
            doubts.extend(outside(doubt, range).map(|rest| (slot, layer, rest)));
        }
    }

    fn remove_damaged(&mut self, range: BlockRange) {
        self.damaged = self.damaged.iter().flat_map(|write| outside(*write, range)).collect();
    }

    fn add_damaged(&mut self, write: Doubt) {
        self.remove_damaged(write.range);
        let Doubt { range, version } = write;
        let is_before = |last: &&mut Doubt| {
            (last.version, last.range.chunk(), last.range.end()) == (version, range.chunk(), range.start())
        };
        match self.damaged.last_mut().filter(is_before) {
            Some(last) => {
                let both = BlockRange::new(range.chunk(), last.range.start(), last.range.count() + range.count());
                last.range = both.expect("both are within the chunk");
            }
            None => self.damaged.push(write),
        }
    }

    /// Returns true if some write is damaged and undecided.
    pub(super) fn has_damaged(&self) -> bool {
        !self.damaged.is_empty()
    }

    /// Returns true if the comparison must pause until some damaged writes are decided.
    pub(super) fn is_full(&self) -> bool {
        self.damaged.len() >= UNDECIDED_DAMAGE_MAX
    }

    /// Returns the undecided writes, oldest first. A write that several members doubt is listed once.
    pub(super) fn list(&self) -> Vec<Doubt> {
        let doubts = self.doubts.values().flatten().map(|(.., doubt)| doubt);
        let mut writes: Vec<Doubt> = doubts.chain(&self.damaged).copied().collect();
        writes.sort_unstable_by_key(|write| (write.version, write.range.chunk(), write.range.start()));
        writes.dedup();
        writes
    }

    /// Iterates over the earlier contents that the damaged writes have replaced. Their versions are unknown, so zero.
    pub(super) fn replaced_contents(&self) -> impl Iterator<Item = Doubt> {
        let version = Version::ZERO;
        self.damaged.iter().map(move |write| Doubt { version, ..*write })
    }
}

impl Group {
    /// Returns the writes in doubt with which a comparison of `participants` begins. `above` is the version up to which
    /// it skips blocks.
    pub(super) fn initial_undecided(&self, cx: &Context, participants: SlotMask, above: Version) -> UndecidedWrites {
        let mut undecided = UndecidedWrites::default();
        // If no member is missing, none can bring a good copy, and the earlier content stays.
        if self.in_sync.minus(self.present()).is_empty() || cx.has_bug(Planted::DoubtIgnored) {
            return undecided;
        }
        for slot in participants.iter() {
            let doubts = self.replicas[slot].doubts.writes().iter();
            for doubt in doubts.filter(|doubt| doubt.version > above) {
                // A version without a view was rolled back.
                if let Some(view) = cx.views.table.view_of_version(doubt.version) {
                    let of_chunk = undecided.doubts.entry(doubt.range.chunk()).or_default();
                    of_chunk.push((slot, view, *doubt));
                }
            }
        }
        undecided
    }

    /// Returns true if the wait for the in-sync members outside `members` has been ended (rule FD8).
    pub(super) fn has_given_up_on_others(&self, members: SlotMask) -> bool {
        self.in_sync.minus(members).minus(self.startup.given_up).is_empty()
    }

    /// Returns true if the running comparison has writes that may have been acknowledged, and of which its members have
    /// no good copy.
    pub(super) fn has_undecided_writes(&self, cx: &Context) -> bool {
        let Some(comparison) = self.phase.comparison() else {
            return false;
        };
        let participants = comparison.participants();
        let doubting = comparison.undecided.doubts.values().flatten().map(|(slot, ..)| *slot);
        let doubting: SlotMask = doubting.collect();
        let witnesses = participants.minus(doubting).minus(self.reverted());
        let are_enough = witnesses.len() >= self.seal_quorum(cx);
        comparison.undecided.has_damaged()
            || !(doubting.is_empty() || are_enough || self.has_given_up_on_others(participants))
    }

    /// Returns the missing members that may have a good copy of an undecided write. Empty until the comparison has got
    /// as far as it can without them.
    pub(super) fn awaited_for_undecided_writes(&self, cx: &Context) -> SlotMask {
        let is_stuck = |it: &&Comparison| it.is_merged() || it.undecided.is_full();
        match self.phase.comparison().filter(is_stuck) {
            Some(comparison) if self.has_undecided_writes(cx) => self.in_sync.minus(comparison.participants()),
            _ => SlotMask::NONE,
        }
    }

    /// Gives skipped members another chance if the comparison waits for them. They can't be ejected, and nothing else
    /// would ask them for their blocks again.
    pub(super) fn recall_awaited_members(&mut self, cx: &mut Context) {
        let skipped = self.slots(|replica| replica.joined && replica.skipped.is_some());
        let is_due = |comparison: &Comparison| cx.waited(comparison.began) >= cx.limits.eject_after;
        if self.phase.comparison().is_some_and(is_due) {
            for slot in self.awaited_for_undecided_writes(cx).and(skipped).iter() {
                self.replicas[slot].skipped = None;
                self.touch(cx);
            }
        }
    }

    /// Returns true if an early read may return the newest versions in `merged`, the responses of the members
    /// `responded` for `range`: no member outside can have a newer, acknowledged one that these have lost.
    pub(super) fn is_beyond_doubt(
        &self,
        cx: &Context,
        responded: SlotMask,
        range: BlockRange,
        merged: &MergedReads,
    ) -> bool {
        if self.may_be_behind_watermark(cx, responded) {
            return false;
        }
        let doubts = |slot: Slot| &self.replicas[slot].doubts;
        let doubting = responded
            .iter()
            .filter(|slot| doubts(*slot).has_write_above(range, Version::ZERO));
        let doubting: SlotMask = doubting.collect();
        if doubting.is_empty() || self.has_given_up_on_others(responded) || cx.has_bug(Planted::DoubtIgnored) {
            return true;
        }
        blocks_of(range).zip(merged.states()).all(|(block, newest)| {
            let lacking = doubting
                .iter()
                .filter(|slot| doubts(*slot).has_write_above(block, newest.version));
            responded.len() - lacking.count() >= self.seal_quorum(cx)
        })
    }

    /// Forgets the undecided writes that an acknowledged write to `range` has replaced.
    pub(super) fn overwrite_undecided(&mut self, cx: &mut Context, view: Layer, range: BlockRange, version: Version) {
        if let Some(comparison) = self.phase.comparison_mut() {
            comparison.undecided.supersede_doubts(view, range, version);
            comparison.undecided.remove_damaged(range);
            self.touch(cx);
        }
    }

    /// Returns true if the write `version` in `view`, which no compared member can read, may never have been
    /// acknowledged. Its blocks must not be declared lost then: the loss markers would replace the acknowledged content.
    pub(super) fn may_be_unacknowledged(&self, cx: &Context, view: Layer, version: Version) -> bool {
        let Some(participants) = self.phase.comparison().map(Comparison::participants) else {
            return false;
        };
        let watermarks = self.in_sync.iter().map(|slot| self.replicas[slot].stable);
        let stable = watermarks.fold(self.stable.max(Version::OF_ORIGIN), Version::max);
        let is_open = |write: &WriteState| !write.acknowledged;
        let is_own = version.generation() == cx.holder.generation;
        // The last three conditions say whether members that lack the write could prove anything.
        view == cx.head()
            && version > stable
            && (!is_own || self.io.writes.get(&version.seq().get()).is_some_and(is_open))
            && !cx.has_bug(Planted::UnacknowledgedDamageKept)
            && self.seal_quorum(cx) < self.in_sync.len()
            && self.reverted().is_empty()
            && (participants == self.in_sync || !self.has_given_up_on_others(participants))
    }

    /// Records a damaged write as undecided. Its blocks are not copied meanwhile. If there is no room for it, they stay
    /// dirty, and the next attempt to copy them finds the damage again.
    pub(super) fn add_undecided_damage(&mut self, cx: &mut Context, write: Doubt) {
        let Some(comparison) = self.phase.comparison_mut().filter(|it| !it.undecided.is_full()) else {
            return;
        };
        comparison.undecided.add_damaged(write);
        for slot in self.writers().iter() {
            let replica = &mut self.replicas[slot];
            replica.dirty.remove(cx.head(), write.range);
            for job in replica.jobs.values_mut() {
                job.supersede(cx.head(), write.range);
            }
        }
        self.serve_early_from(cx, cx.now);
    }

    /// Starts the review of the next damaged write, if all members take part in the comparison and no other is running.
    pub(super) fn review_damaged_writes(&mut self, cx: &mut Context) {
        let Some(comparison) = self.phase.comparison().filter(|it| it.undecided.has_damaged()) else {
            return;
        };
        if comparison.participants() != self.in_sync || self.io.early.has_review() || !cx.is_active() {
            return;
        }
        let first_part = |write: &Doubt| {
            let range = write.range;
            BlockRange::new(range.chunk(), range.start(), range.count().min(FRAME_BLOCKS_MAX))
        };
        let is_idle = |range: &BlockRange| !self.is_written(*range) && !self.io.early.overlaps(*range);
        let next = comparison.undecided.damaged.iter().filter_map(first_part).find(is_idle);
        match next.filter(|_| cx.now >= self.startup.review_paused && self.is_early(cx)) {
            Some(range) => self.start_review(cx, range),
            None => self.arm_retry(cx),
        }
    }

    /// Decides the damaged writes in `range` from the `responses` of all in-sync members. Declares lost the blocks whose
    /// write may have been acknowledged, and returns the content to write back over the others.
    pub(super) fn decide_damaged_writes(
        &mut self,
        cx: &mut Context,
        range: BlockRange,
        mut responses: Vec<(Slot, ReadResponse)>,
    ) -> OldContent {
        let needed = self.seal_quorum(cx);
        for (i, block) in blocks_of(range).enumerate() {
            let states = || responses.iter().map(|(slot, response)| (*slot, response.blocks[i]));
            let newest = states().map(|(_, state)| state.version).max().unwrap_or_default();
            let lacking = states().filter(|(_, state)| state.version < newest);
            let lacking: SlotMask = lacking.map(|(slot, _)| slot).collect();
            let is_readable =
                |version| states().any(|(_, state)| state.version == version && state.content != Content::Damaged);
            let previous = states().map(|(_, state)| state.version).filter(|it| *it < newest).max();
            if is_readable(newest) {
                continue;
            }
            if lacking.len() >= needed && previous.is_some_and(is_readable) {
                // The write had no quorum, so nobody has read it or has been told that it is durable.
                coverage::hit(Mark::UnacknowledgedDamageReplaced);
                for (_, response) in responses.iter_mut().filter(|(slot, _)| !lacking.contains(*slot)) {
                    response.blocks[i] = BlockState::ABSENT;
                }
                continue;
            }
            self.note_lost(cx, cx.head(), block, newest);
            for slot in lacking.iter() {
                self.replicas[slot].dirty.insert(cx.head(), block);
            }
            if let Some(comparison) = self.phase.comparison_mut() {
                comparison.undecided.remove_damaged(block);
            }
        }
        let mut merged = MergedReads::default();
        responses.iter().for_each(|(_, response)| merged.add(response));
        merged.content(range, |block| block.state.content != Content::Damaged)
    }
}
