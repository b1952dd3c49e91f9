//! Checks whether blocks are *blank*: they already read as zeroes, so a zeroing write can be skipped (rule 54).
//!
//! A positive result counts as a read, and obeys the rules for reads. A negative result only causes a write, which is
//! always correct. Any doubt or failure therefore gives a negative result immediately, and zeroing still overwrites
//! unreadable blocks.

use std::ops::Range;

use super::{Group, GroupQuery, Slot, SlotMask};
use crate::block::{Content, Cursor};
use crate::frame::Class;
use crate::ids::{ChunkIndex, Layer, Version};
use crate::limits::BLOCKS_PER_CHUNK;
use crate::message::{Blocks, Collect, Collected, Message};
use crate::planted::Planted;
use crate::replication::api::Outcome;
use crate::replication::attachment::Timer;
use crate::replication::attachment::context::Context;
use crate::replication::limits::{BLANK_AHEAD_CHUNKS, BLANK_RUNS_MAX};
use crate::units::BlockRange;

/// Placeholder snapshot number for all block list positions in this file. They all refer to the volume's current
/// writable state, whose real number changes if a snapshot is taken while a check for zeroes is in flight.
const LAYER: Layer = Layer(0);

/// Extra state of a read that checks whether its blocks are blank (absent or zero).
#[derive(Clone, Copy)]
pub(super) struct BlankCheck {
    /// The replica group's next write sequence number at the time when the check for zeroes started. If it has changed
    /// since, a write has intervened and the result can't be reused.
    next_seq: u64,
    /// Replicas that were asked to list not only the blocks being checked for zeroes, but also the following chunks, so
    /// that later checks can be answered from the cache.
    ahead: SlotMask,
}

impl BlankCheck {
    pub(super) fn new(next_seq: u64) -> BlankCheck {
        BlankCheck {
            next_seq,
            ahead: SlotMask::NONE,
        }
    }
}

/// Cached result of the last check that found a range of the group's blocks blank (absent or zero).
pub(super) struct BlankCache {
    blocks: Range<Cursor>,
    /// The group's next write sequence number when the blocks were checked. The cached result is valid only until a
    /// write uses this number.
    next_seq: u64,
}

impl Group {
    /// Continues checking whether the blocks of `read` already read as zeroes: completes the check from the cached
    /// result if possible, otherwise queries one more member.
    pub(super) fn query_blank(&mut self, cx: &mut Context, read: u64) {
        let range = self.io.reads[&read].range;
        let queried = self.io.reads[&read].queried;
        let holders = self.head_holders(cx, range);
        let is_sure = self.is_write_quorum(&cx.settings, holders) && !self.lost.touches(range);
        // In a clone, an absent block reads as the origin's data rather than as zeroes.
        if !is_sure || cx.origin_blocks() > 0 {
            return self.end_blank(cx, read, false);
        }
        let from = start_of(LAYER, range);
        let behind = Cursor::after(LAYER, &range);
        let holds = |finding: &&BlankCache| finding.next_seq == self.next_seq || cx.has_bug(Planted::BlankAfterWrite);
        let finding = self.io.blank.as_ref().filter(holds);
        if finding.is_some_and(|finding| finding.blocks.start <= from && behind <= finding.blocks.end) {
            return self.end_blank(cx, read, true);
        }
        let Some(slot) = self.best_reader(cx, holders.minus(queried), range) else {
            // An entire quorum has been queried. Keep waiting, since a write would need one of these members too.
            return;
        };
        // Listing ahead pays off only for a client that sweeps over the volume.
        let is_sweep = finding.is_some() && range.end() == BLOCKS_PER_CHUNK;
        let knows_all = self.io.writes.is_empty() && self.replicas[slot].is_complete() && self.lost.is_empty();
        let member = &cx.members[self.member_at(slot)];
        let hedge_at = cx.now + member.latency.hedge_after(&cx.limits);
        let state = self.io.reads.get_mut(&read).expect("it was there");
        let check = state.blank.as_mut().expect("the caller looked");
        if is_sweep && knows_all {
            check.ahead.insert(slot);
        }
        let list = Collect {
            holder: cx.holder,
            group: self.index,
            from: start_of(cx.head(), range),
            to: list_end(cx, cx.head(), range, check.ahead.contains(slot)),
            above: Version::ZERO,
            blocks: Blocks::Visible,
        };
        state.queried.insert(slot);
        (state.sent_at, state.hedge_at) = (cx.now, Some(hedge_at));
        cx.timers.set_if_earlier(Timer::Hedge(self.index), hedge_at);
        self.send(
            cx,
            SlotMask::one(slot),
            Class::Guest,
            Message::Collect(list),
            GroupQuery::Read { read, ticket: None },
        );
    }

    /// Completes the check whether the blocks of `read` already read as zeroes, using the first page of a member's
    /// block list.
    pub(super) fn blank_listed(&mut self, cx: &mut Context, read: u64, slot: Slot, page: &Collected) {
        let state = &self.io.reads[&read];
        let range = state.range;
        let BlankCheck { next_seq, ahead } = state.blank.expect("the caller looked");
        let end = blank_until(page, list_end(cx, LAYER, range, ahead.contains(slot)));
        let is_blank = Cursor::after(LAYER, &range) <= end;
        if is_blank {
            let blocks = start_of(LAYER, range)..end;
            self.io.blank = Some(BlankCache { blocks, next_seq });
        }
        self.end_blank(cx, read, is_blank);
    }

    /// Completes the check whether the blocks of `read` already read as zeroes. A positive result counts as a read, so
    /// it must wait for the replicas to confirm that no other client has taken over the volume; a negative one need
    /// not.
    pub(super) fn end_blank(&mut self, cx: &mut Context, read: u64, is_blank: bool) {
        let result = Ok(Outcome::Blank(is_blank));
        if is_blank {
            self.io.reads.get_mut(&read).expect("the caller has it").result = Some(result);
            return self.finish_read(cx, read);
        }
        let state = self.io.reads.remove(&read).expect("the caller has it");
        cx.done(state.op, result);
    }
}

fn start_of(layer: Layer, range: BlockRange) -> Cursor {
    Cursor {
        chunk: range.chunk(),
        layer,
        block: range.start(),
    }
}

/// Returns the position at which to end the block listing that checks whether `range` reads as zeroes. If `looks_ahead`
/// is set, the listing extends over the following chunks.
fn list_end(cx: &Context, layer: Layer, range: BlockRange, looks_ahead: bool) -> Cursor {
    if !looks_ahead {
        return Cursor::after(layer, &range);
    }
    let chunks = BLANK_AHEAD_CHUNKS * cx.settings.layout.stride_at(range.chunk());
    Cursor::after(layer, &BlockRange::full_chunk(ChunkIndex(range.chunk().0 + chunks)))
}

/// Returns the first position at which `page`, a member's block list, does not prove the block to be absent or zero; at
/// most `requested_until`.
fn blank_until(page: &Collected, requested_until: Cursor) -> Cursor {
    let others = page.runs.iter().enumerate().filter(|(count, run)| {
        *count >= BLANK_RUNS_MAX || !matches!(run.state.content, Content::Absent | Content::Zero)
    });
    others
        .map(|(_, run)| start_of(LAYER, run.range))
        .chain(page.next.map(|next| Cursor { layer: LAYER, ..next }))
        .fold(requested_until, Cursor::min)
}
