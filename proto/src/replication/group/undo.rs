//! Handles writes that members reject because they are full (rule 40).
//!
//! A write is never acknowledged without its quorum. But an error must not leave the replicas with different contents
//! either: a later read could return the new content from the member that accepted it, and then the old content. The
//! guest therefore gets the error only once the write is visible nowhere. Either no member accepted it, or the old
//! content was rewritten over it, durably on a quorum, before any read could see it. DESIGN.md, "Full devices", has the
//! steps.

use super::content::{MergedReads, OldContent};
use super::{Group, GroupQuery, Slot, SlotMask, Waiter, WriteState};
use crate::coverage::{self, Mark};
use crate::frame::Class;
use crate::ids::Version;
use crate::message::{Blocks, Message, Read, ReadResponse, Verifier, WriteData, WritePurpose};
use crate::replication::api::{Notice, OpError};
use crate::replication::attachment::Timer;
use crate::replication::attachment::context::Context;
use crate::replication::limits::{FULL_NOTICE_INTERVAL, FULL_REMEMBERED};
use crate::replication::lineage::{OriginBlocks, OriginRead};
use crate::units::BlockRange;

/// Progress of rolling back a write that replicas rejected for lack of space, by restoring the blocks' previous
/// content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Undo {
    /// Reading the old content from members that rejected the write. Holds those that have not responded yet.
    Reading(SlotMask),
    /// Reading the old content of this range from the clone's origin snapshot, because it was never written in the
    /// clone.
    Origin(OriginRead, BlockRange),
    /// Restoring the blocks' previous content with new writes, whose higher sequence numbers supersede the failed
    /// write.
    Writing {
        /// Number of restoring writes that are not durable yet.
        left: usize,
    },
}

impl Group {
    /// Returns the replicas that must receive `write` before the others: those that were recently out of space, if the
    /// quorum needs them.
    ///
    /// If they reject the write, no other replica has it, so nothing has to be rolled back. That matters because a
    /// rollback takes new space where the old blocks are compressed, or shared with a snapshot or clone origin. Without
    /// this ordering:
    ///
    /// 1. Replicas b and c are full, while a accepts writes.
    /// 2. Each rollback takes space from the reserve of b and c.
    /// 3. The reserve runs out, and the guest hangs.
    pub(super) fn first_recipients(&self, cx: &Context, write: &WriteState) -> Option<SlotMask> {
        // Hold the others back only briefly: a member that still lacks a write can't be a copy source, and the quorum
        // may need a joining member.
        if cx.now >= write.began + cx.limits.retry_pause || write.bytes == 0 || !matches!(write.waiter, Waiter::Op(_)) {
            return None;
        }
        let full = self
            .slots(|replica| cx.now < replica.health.full_until)
            .minus(write.durable)
            .and(self.confirmers());
        (!full.is_empty() && !self.is_write_quorum(&cx.settings, self.confirmers().minus(full))).then_some(full)
    }

    /// Handles a member's rejection of write `seq` for lack of space.
    pub(super) fn write_refused(&mut self, cx: &mut Context, seq: u64, slot: Slot) {
        self.account_write_response(cx, slot);
        self.log_full(cx, slot);
        self.replicas[slot].health.full_until = cx.now + FULL_REMEMBERED;
        let Some(write) = self.io.writes.get_mut(&seq) else {
            return;
        };
        if !write.pending.remove(slot) {
            return;
        }
        if write.acknowledged {
            let layer = write.layer;
            let range = write.range;
            let bytes = write.bytes;
            let replica = &mut self.replicas[slot];
            replica.lag_ops -= 1;
            replica.lag_bytes -= bytes;
            self.mark_dirty(slot, layer, range);
            self.log_behind(cx, slot);
        } else {
            write.refused.insert(slot);
            if let (Waiter::Read(_), Some(message)) = (write.waiter, &mut write.message) {
                // A read must not fail for lack of space, so let its write-back use the reserve. No further write-back
                // starts, so the reserve suffices.
                message.purpose = WritePurpose::Undo;
            }
            // Resend, so that a member that is behind also gets the data if the others can no longer form a quorum.
            self.send_write(cx, seq);
        }
        self.arm_retry(cx);
        self.end_if_done(cx, seq);
    }

    /// Decides how to proceed with a write that some replica rejected for lack of space: keep waiting for the other
    /// replicas, fail the write, or roll it back first.
    pub(super) fn decide_refused(&mut self, cx: &mut Context, seq: u64) {
        let write = &self.io.writes[&seq];
        let others = self.confirmers().minus(write.refused);
        if self.is_write_quorum(&cx.settings, others) || !write.pending.is_empty() || write.undo.is_some() {
            // The write may still reach its quorum, or it is not known yet which members have it.
            return;
        }
        let Waiter::Op(op) = write.waiter else {
            return self.arm_retry(cx);
        };
        if write.durable.is_empty() && write.doubtful.is_empty() && !write.left_with {
            return self.abandon_write(cx, seq, op);
        }
        let layer = write.layer;
        let range = write.range;
        let is_data = matches!(write.message.as_ref().map(|m| &m.data), Some(WriteData::Data { .. }));
        let sources = self.old_sources(cx, seq);
        if !is_data || sources.is_empty() {
            // No member is certain to have the old content, so the write keeps waiting for its quorum.
            self.shorten_waits();
            return self.arm_retry(cx);
        }
        let read = Message::Read(Read {
            holder: cx.holder,
            group: self.index,
            layer,
            range,
            blocks: Blocks::Visible,
            verifier: Verifier::Device,
        });
        let write = self.io.writes.get_mut(&seq).expect("it was there");
        (write.undo, write.merged) = (Some(Undo::Reading(sources)), MergedReads::default());
        self.send(cx, sources, Class::Guest, read, GroupQuery::UndoRead { seq });
    }

    /// Returns the members from which to read the content that a rejected write replaced; empty if no member is certain
    /// to have it. Until the replica comparison has finished, no single member is known to be up to date, so enough
    /// members to overlap every write quorum must be read (rule 71).
    fn old_sources(&self, cx: &Context, seq: u64) -> SlotMask {
        let write = &self.io.writes[&seq];
        let layer = write.layer;
        let range = write.range;
        let untouched = write.refused.minus(write.doubtful);
        if !self.phase.is_serving() {
            let doubting = self.slots(|replica| replica.doubts.has_write_above(range, Version::ZERO));
            let sources = untouched.and(self.witnesses()).minus(doubting);
            let is_enough = sources.len() >= self.seal_quorum(cx);
            return if is_enough { sources } else { SlotMask::NONE };
        }
        let others = self.io.writes.iter().filter(|(other, _)| **other != seq);
        let awaited = others
            .filter(|(_, write)| write.range.overlaps(&range))
            .fold(SlotMask::NONE, |mask, (_, write)| mask.or(write.awaited()));
        let holds = self.slots(|replica| replica.joined && replica.holds_all(range, |born| cx.inherits(layer, born)));
        let sources = untouched.minus(awaited).and(self.readable()).and(holds);
        sources.iter().take(1).collect()
    }

    fn abandon_write(&mut self, cx: &mut Context, seq: u64, op: super::OpToken) {
        let write = self.io.writes.remove(&seq).expect("the caller has it");
        self.close_write(write.range);
        self.end_write(cx, Waiter::Op(op), Err(OpError::NoSpace));
        self.touch(cx);
    }

    /// Handles a member's response with the old content of a rejected write. After the last response, starts restoring
    /// that content.
    pub(super) fn undo_read(&mut self, cx: &mut Context, seq: u64, slot: Slot, response: Option<ReadResponse>) {
        let volume = cx.settings.id;
        let Some(write) = self.io.writes.get_mut(&seq) else {
            return;
        };
        let Some(Undo::Reading(mut awaited)) = write.undo else {
            return;
        };
        if !awaited.remove(slot) {
            return;
        }
        write.undo = None;
        let range = write.range;
        let version = write.message.as_ref().expect("it is not acknowledged").version;
        let good = response.filter(|response| {
            response.bad_blocks(volume, range).is_empty()
                && response.blocks.len() == range.count() as usize
                && response.blocks.iter().all(|block| block.version < version)
        });
        let Some(response) = good else {
            return self.arm_retry(cx);
        };
        write.merged.add(&response);
        if !awaited.is_empty() {
            write.undo = Some(Undo::Reading(awaited));
            return;
        }
        let old = std::mem::take(&mut write.merged).content(range, |_| true);
        self.restore_old_content(cx, seq, old);
    }

    /// Restores the old content of rejected write `seq`, first reading any missing part from the clone's origin.
    fn restore_old_content(&mut self, cx: &mut Context, seq: u64, old: OldContent) {
        let wanted = old.next_origin_range(cx);
        let origin_read = wanted.map(|range| Undo::Origin(self.read_origin(cx, range), range));
        let write = self.io.writes.get_mut(&seq).expect("the caller has it");
        if origin_read.is_some() {
            (write.undo, write.old) = (origin_read, old);
            return;
        }
        let parts = old.into_writes();
        let layer = write.layer;
        write.undo = Some(Undo::Writing { left: parts.len() });
        for (part, data) in parts {
            self.start_write(cx, Waiter::Undo(seq), layer, part, data);
        }
    }

    /// Continues the undo of a rejected write that was waiting for `read`, a read of its old content from the clone's
    /// origin snapshot. Does nothing if there is no such write.
    pub(super) fn undo_origin_read(&mut self, cx: &mut Context, read: OriginRead, blocks: Option<OriginBlocks>) {
        let requester = self.io.writes.iter().find_map(|(seq, write)| match write.undo {
            Some(Undo::Origin(origin_read, range)) if origin_read == read => Some((*seq, range)),
            _ => None,
        });
        let Some((seq, range)) = requester else { return };
        let write = self.io.writes.get_mut(&seq).expect("it was there");
        let mut old = std::mem::take(&mut write.old);
        write.undo = None;
        let Some(blocks) = blocks else {
            return self.arm_retry(cx);
        };
        old.take_origin(range, blocks);
        self.restore_old_content(cx, seq, old);
    }

    /// Records that one of the writes that restore the old content of rejected write `seq` is durable on a quorum.
    /// After the last one, fails the rejected write with `NoSpace`.
    pub(super) fn undone_part(&mut self, cx: &mut Context, seq: u64) {
        let write = self.io.writes.get_mut(&seq).expect("it is being undone");
        let Some(Undo::Writing { left }) = &mut write.undo else {
            panic!("write {seq} is not being undone: {:?}", write.undo);
        };
        *left -= 1;
        if *left > 0 {
            return;
        }
        let Waiter::Op(op) = write.waiter else {
            panic!("a write of old content is never undone itself");
        };
        coverage::hit(Mark::RefusedWriteUndone);
        self.abandon_write(cx, seq, op);
    }

    /// Handles the retry timer: resends rejected writes, and retries reads, copies and deferred operations.
    pub(crate) fn retry(&mut self, cx: &mut Context) {
        let mut again = false;
        for write in self.io.writes.values_mut() {
            if write.acknowledged || write.undo.is_some() {
                continue;
            }
            if write.pending.is_empty() {
                write.unsent = write.unsent.or(write.refused);
                write.refused = SlotMask::NONE;
            } else {
                // Wait for the other members, which may reject it too. Resending earlier could prevent ever learning
                // that all of them reject it.
                again |= !write.refused.is_empty();
            }
        }
        if again {
            self.arm_retry(cx);
        }
        self.send_open_writes(cx);
        self.retry_reads(cx);
        self.queue_deferred();
        self.update_phase(cx);
        self.touch(cx);
    }

    pub(super) fn arm_retry(&self, cx: &mut Context) {
        cx.timers
            .set_if_earlier(Timer::Group(self.index), cx.now + cx.limits.retry_pause);
    }

    pub(super) fn log_full(&mut self, cx: &mut Context, slot: Slot) {
        let replica = &mut self.replicas[slot];
        if cx.now >= replica.next_full_notice {
            replica.next_full_notice = cx.now + FULL_NOTICE_INTERVAL;
            let device = cx.members[replica.member].device;
            let group = self.index;
            cx.notice(Notice::Full { group, device });
        }
    }
}
