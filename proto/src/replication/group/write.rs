//! The write path of a group (rules 12 to 14). A write is sent to all members in parallel, and is acknowledged once it
//! is durable on a quorum: see `acknowledge`. Members that miss it get its blocks added to their dirty maps.

use bytes::Bytes;

use super::content::{MergedReads, OldContent};
use super::undo::Undo;
use super::{Group, GroupQuery, Role, Slot, SlotMask};
use crate::collections::SeqMap;
use crate::coverage::{self, Mark};
use crate::frame::Class;
use crate::ids::{Layer, Seq, Version};
use crate::message::{Message, Write, WriteData, WritePurpose};
use crate::planted::{BUILT_IN, Planted};
use crate::replication::api::{Action, Notice, OpError, OpToken, Operation, Outcome};
use crate::replication::attachment::context::Context;
use crate::time::Time;
use crate::units::BlockRange;

/// The party to notify when a write finishes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Waiter {
    /// The write was requested by the guest I/O operation with this token.
    Op(OpToken),
    /// The write is part of rolling back an earlier write that failed for lack of space. Holds the sequence number of
    /// the failed write.
    Undo(u64),
    /// The write stores part of a read's result on a quorum, so that later reads return the same data even though the
    /// replicas have not been reconciled yet. Holds the id of that read.
    Read(u64),
}

/// State of a write that is unacknowledged or still awaits some member's response.
pub(super) struct WriteState {
    pub(super) waiter: Waiter,
    /// Id of the snapshot, or of the volume's current writable state, that contains this write. When that snapshot is
    /// deleted, this changes to the child that inherits its blocks.
    pub(super) layer: Layer,
    pub(super) range: BlockRange,
    pub(super) bytes: u64,
    /// Time at which the write was first sent.
    pub(super) began: Time,
    /// The request, which is identical on every resend (rule 1). Dropped on acknowledgement; members that still lack
    /// the write get copies instead.
    pub(super) message: Option<Write>,
    pub(super) acknowledged: bool,
    /// Members to which the write was sent on the current connection and that have not responded.
    pub(super) pending: SlotMask,
    /// Members to which the write must still be sent, or resent because their connection closed.
    pub(super) unsent: SlotMask,
    pub(super) durable: SlotMask,
    /// Members that rejected the write for lack of space.
    pub(super) refused: SlotMask,
    /// Members to which the write was sent on a connection that has since closed. They may have it, or may still apply
    /// it.
    pub(super) doubtful: SlotMask,
    /// The members on which this write, while open, has replaced an acknowledged write that they lacked.
    pub(super) hides_missed_write: SlotMask,
    /// True if a member that may have the write has left the group. If it rejoins, it may be the only one with this
    /// content.
    pub(super) left_with: bool,
    pub(super) undo: Option<Undo>,
    /// While undoing this write: the old content, collected from members' read responses.
    pub(super) merged: MergedReads,
    /// While undoing this write: the old content, held while part of it is read from the clone's origin.
    pub(super) old: OldContent,
}

impl WriteState {
    /// Returns the members that may not have this write yet.
    ///
    /// Nobody needs a write whose old content is being restored: the restoring writes cover its blocks, and say who
    /// lacks them. A member that rejected it must remain a copy source, because their quorum may need a joining member.
    pub(super) fn awaited(&self) -> SlotMask {
        if self.acknowledged || matches!(self.undo, Some(Undo::Writing { .. })) {
            self.pending
        } else {
            self.pending.or(self.unsent).or(self.refused)
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.acknowledged && self.pending.is_empty()
    }
}

impl Group {
    /// Starts a write, zero or discard operation submitted by the volume layer.
    pub(super) fn start_operation_write(&mut self, cx: &mut Context, op: OpToken, operation: Operation) {
        let (range, data) = match operation {
            Operation::Write {
                range,
                bytes,
                checksums,
            } => (range, WriteData::Data { bytes, checksums }),
            Operation::Zero { range } => (range, WriteData::Zero),
            Operation::Discard { range } => (range, WriteData::Discard),
            _ => unreachable!("not a write"),
        };
        assert!(
            !self.is_written(range),
            "a write to {range} was submitted while another one to it was in flight"
        );
        if self.next_seq > cx.limits.writes_max {
            return cx.done(op, Err(OpError::SeqExhausted));
        }
        self.start_write(cx, Waiter::Op(op), cx.head(), range, data);
    }

    /// Assigns the next sequence number to a write and sends the write to all of the group's replicas.
    pub(super) fn start_write(
        &mut self,
        cx: &mut Context,
        waiter: Waiter,
        layer: Layer,
        range: BlockRange,
        data: WriteData,
    ) {
        let generation = cx.holder.generation;
        assert!(
            self.phase.is_complete() || matches!(waiter, Waiter::Undo(_)),
            "a write starts before the attachment is complete"
        );
        let is_in_head = layer == cx.head();
        let seq = match is_in_head {
            true => self.next_seq,
            false => self
                .below_cut
                .next()
                .expect("a cut leaves a number for each open block"),
        };
        self.next_seq += u64::from(is_in_head);
        if seq == cx.limits.renew_after {
            cx.actions.push_back(Action::Renew);
        }
        let number = Seq::new(seq).expect("writes are refused before there is no number left");
        let bytes = match &data {
            WriteData::Data { bytes, .. } => bytes.len() as u64,
            WriteData::Zero | WriteData::Discard => 0,
        };
        let message = Write {
            holder: cx.holder,
            group: self.index,
            layer,
            range,
            version: Version::new(generation, number),
            stable: Version::ZERO,
            data,
            purpose: match waiter {
                Waiter::Undo(_) => WritePurpose::Undo,
                _ if cx.limits.is_job => WritePurpose::Job,
                _ => WritePurpose::Guest,
            },
        };
        let state = WriteState {
            waiter,
            layer,
            range,
            bytes,
            began: cx.now,
            message: Some(message),
            acknowledged: false,
            pending: SlotMask::NONE,
            unsent: self.writers(),
            durable: SlotMask::NONE,
            refused: SlotMask::NONE,
            doubtful: SlotMask::NONE,
            hides_missed_write: SlotMask::NONE,
            left_with: false,
            undo: None,
            merged: MergedReads::default(),
            old: OldContent::default(),
        };
        match is_in_head {
            true => self.io.writes.insert(seq, state),
            false => self.io.writes.insert_sorted(seq, state),
        }
        self.io.open_writes.push(range);
        self.send_write(cx, seq);
        self.schedule_health_check(cx);
    }

    /// Sends a write to the members in its `unsent` set. A member that has fallen behind, with too many unanswered
    /// writes, gets it only if the others can't form a quorum.
    pub(super) fn send_write(&mut self, cx: &mut Context, seq: u64) {
        let Some(write) = self.io.writes.get(&seq) else { return };
        let Some(message) = write.message.as_ref().filter(|_| write.undo.is_none()) else {
            return;
        };
        let joined = self.joined();
        let behind = self.slots(|replica| replica.behind);
        let mut to = write.unsent.and(joined).minus(behind);
        if !self.is_write_quorum(&cx.settings, to.or(write.pending).or(write.durable).and(self.informed)) {
            to = write.unsent.and(joined);
        }
        let first = self.first_recipients(cx, write);
        let to = first.map_or(to, |first| to.and(first));
        if first.is_some() {
            self.arm_retry(cx);
        }
        if to.is_empty() {
            return;
        }
        // Choose the watermark's recipients on every send: a member that has reconnected may have lost writes since the
        // last one.
        let (advertised, stable) = match Seq::new(seq - 1).filter(|_| cx.has_bug(Planted::StableTooEarly)) {
            Some(last) => (to, Version::new(cx.holder.generation, last)),
            None if cx.has_bug(Planted::JoinerToldStable) => (to, self.stable),
            None => (to.and(self.stable_members()), self.stable),
        };
        let layer = cx.views.late_head.unwrap_or(write.layer);
        let bytes = write.bytes;
        for (to, stable) in [(advertised, stable), (to.minus(advertised), Version::ZERO)] {
            if !to.is_empty() {
                let message = Message::Write(Write {
                    stable,
                    layer,
                    ..message.clone()
                });
                self.send(cx, to, Class::Guest, message, GroupQuery::Write { seq, bytes });
            }
        }
        let write = self.io.writes.get_mut(&seq).expect("it was there");
        write.unsent = write.unsent.minus(to);
        write.pending = write.pending.or(to);
        for slot in to.iter() {
            self.replicas[slot].outstanding += 1;
        }
    }

    /// Sends all unacknowledged writes to the members that still need them, after a member has returned or was lost.
    pub(super) fn send_open_writes(&mut self, cx: &mut Context) {
        let open: Vec<u64> = {
            let writes = self.io.writes.iter();
            let open = writes.filter(|(_, write)| !write.acknowledged && !write.unsent.is_empty());
            open.map(|(seq, _)| *seq).collect()
        };
        for seq in open {
            self.send_write(cx, seq);
        }
    }

    /// Handles a member's response that write `seq`, or a newer one, is durable (rule 13).
    pub(super) fn write_durable(&mut self, cx: &mut Context, seq: u64, slot: Slot) {
        self.account_write_response(cx, slot);
        let Some(write) = self.io.writes.get_mut(&seq) else {
            return;
        };
        if !write.pending.remove(slot) {
            return;
        }
        write.durable.insert(slot);
        let layer = write.layer;
        let range = write.range;
        let bytes = write.bytes;
        let acknowledged = write.acknowledged;
        let replica = &self.replicas[slot];
        let has_unsent = !write.unsent.is_empty();
        let has_missed = !acknowledged && !replica.is_complete() && !replica.holds(layer, range);
        let has_passed = !acknowledged && self.has_passed_write(seq, slot, range);
        coverage::hit_if(has_passed, Mark::OpenWritePassesAcknowledged);
        if has_missed || (has_passed && !cx.has_bug(Planted::PassedWriteCounts)) {
            let write = self.io.writes.get_mut(&seq).expect("it was there");
            write.hides_missed_write.insert(slot);
        }
        // The write may have been withheld from the other members until this recently full one accepted it.
        if has_unsent && self.replicas[slot].health.full_until > Time::ZERO {
            self.send_write(cx, seq);
        }
        if acknowledged {
            let replica = &mut self.replicas[slot];
            replica.lag_ops -= 1;
            replica.lag_bytes -= bytes;
        }
        self.mark_clean(slot, layer, range);
        let complete = |slot: Slot| self.replicas[slot].is_complete();
        if self.io.reads_wait || !self.writers().iter().all(complete) {
            // Copies or reads may have been waiting for this member.
            self.touch(cx);
        }
        self.end_if_done(cx, seq);
    }

    /// Returns true if write `seq` of the blocks `range` is durable on the member in `slot` before an acknowledged
    /// write that it overlaps (rule BL1). The member will report the older write as durable without storing these
    /// blocks. It does so after the newer one, and both responses keep their order.
    fn has_passed_write(&self, seq: u64, slot: Slot, range: BlockRange) -> bool {
        let mut older = self.io.writes.iter().take_while(|(other, _)| **other < seq);
        let is_late = |write: &WriteState| write.acknowledged && write.pending.contains(slot);
        self.replicas[slot].lag_ops > 0 && older.any(|(_, write)| is_late(write) && write.range.overlaps(&range))
    }

    /// Accounts for a member's response to a write, successful or not. If the member was behind and has now nearly
    /// caught up, it gets writes again, including unacknowledged ones: another member needed for their quorum may have
    /// become unresponsive.
    pub(super) fn account_write_response(&mut self, cx: &mut Context, slot: Slot) {
        if self.ends_being_behind(cx, slot) {
            self.send_open_writes(cx);
        }
    }

    /// Counts a write request to a member as finished, whatever its outcome. Returns true if the member was excluded
    /// from new writes for having too many outstanding, and may now receive them again.
    ///
    /// Rejections count too. An excluded member may get no further write, so it would otherwise stay excluded forever.
    fn ends_being_behind(&mut self, cx: &mut Context, slot: Slot) -> bool {
        let resume_at = cx.limits.lag_ops_max / 8;
        let replica = &mut self.replicas[slot];
        replica.outstanding -= 1;
        let resumes = replica.behind && replica.outstanding <= resume_at;
        if resumes {
            replica.behind = false;
            self.touch(cx);
        }
        resumes
    }

    /// Handles a write that a member rejected temporarily or whose connection closed. An unacknowledged write is resent
    /// after a pause or once the member has rejoined. For an acknowledged one, its blocks are recorded as missing on
    /// the member, and copied later.
    pub(super) fn write_lost(&mut self, cx: &mut Context, seq: u64, slot: Slot) {
        self.ends_being_behind(cx, slot);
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
        } else {
            write.unsent.insert(slot);
            write.doubtful.insert(slot);
        }
        self.touch(cx);
        self.end_if_done(cx, seq);
    }

    /// Acknowledges a write that has reached its quorum, and drops its state once every member has responded.
    pub(super) fn end_if_done(&mut self, cx: &mut Context, seq: u64) {
        let Some(write) = self.io.writes.get(&seq) else {
            return;
        };
        if !write.acknowledged {
            // Once the undo is being written, the write must fail, even if a quorum that has since shrunk now has it.
            let undone = matches!(write.undo, Some(Undo::Writing { .. }));
            if self.is_durable(cx, write.durable) && !undone {
                self.acknowledge(cx, seq);
            } else if !write.refused.is_empty() {
                self.decide_refused(cx, seq);
            }
            return;
        }
        if write.is_over() {
            self.io.writes.discard(&seq);
            self.advance_stable(cx.holder.generation);
            self.touch(cx);
        }
    }

    /// Returns true if a write that is durable on the members in `durable` should be acknowledged (rules 12 and 64).
    fn is_durable(&self, cx: &Context, durable: SlotMask) -> bool {
        if cx.has_bug(Planted::AckAtOneCopy) {
            return !durable.is_empty();
        }
        if cx.has_bug(Planted::JoinerCounted) {
            return durable.len() >= cx.settings.quorums.write(self.in_sync.len());
        }
        self.is_write_quorum(&cx.settings, durable.and(self.informed))
    }

    /// Acknowledges a write that is durable on a quorum (rule 12). Every successful write completes here.
    fn acknowledge(&mut self, cx: &mut Context, seq: u64) {
        let write = self.io.writes.get_mut(&seq).expect("the caller has it");
        assert!(
            cx.fenced.is_none(),
            "nothing is acknowledged after a newer attachment was seen"
        );
        let waiter = write.waiter;
        let layer = write.layer;
        let range = write.range;
        let bytes = write.bytes;
        let began = write.began;
        write.acknowledged = true;
        write.message = None;
        write.undo = None;
        let has_held_up_change = !std::mem::replace(&mut write.hides_missed_write, SlotMask::NONE).is_empty();
        let missed = write.unsent.or(write.refused);
        let pending = write.pending;
        self.last_written = Some((self.config.epoch, self.config.origin));
        self.close_write(range);
        self.lost.remove(layer, range);
        if !self.phase.is_serving() {
            let number = Seq::new(seq).expect("write numbers are bounded");
            self.overwrite_undecided(cx, layer, range, Version::new(cx.holder.generation, number));
        }
        for slot in missed.iter() {
            self.mark_dirty(slot, layer, range);
        }
        for slot in pending.iter() {
            let replica = &mut self.replicas[slot];
            replica.lag_ops += 1;
            replica.lag_bytes += bytes;
            if replica.lag_ops > cx.limits.lag_ops_max || replica.lag_bytes > cx.limits.lag_bytes_max {
                self.fall_behind(cx, slot);
            }
        }
        if !pending.is_empty() {
            self.schedule_health_check(cx);
        }
        cx.note_guest(false, range.count(), began);
        self.end_write(cx, waiter, Ok(()));
        self.end_if_done(cx, seq);
        if !missed.is_empty() || has_held_up_change {
            self.touch(cx);
        }
    }

    /// Reports a write's result to the operation, undo or read that started it.
    pub(super) fn end_write(&mut self, cx: &mut Context, waiter: Waiter, result: Result<(), OpError>) {
        match waiter {
            Waiter::Op(op) => cx.done(op, result.map(|()| Outcome::Written)),
            Waiter::Undo(of) => self.undone_part(cx, of),
            Waiter::Read(read) => self.written_back_part(cx, read),
        }
        if self.io.draining {
            self.touch(cx);
        }
    }

    /// Stops sending writes to a member that has too many outstanding. The blocks it misses are copied later (rule 14).
    fn fall_behind(&mut self, cx: &mut Context, slot: Slot) {
        coverage::hit(Mark::MemberFallsBehind);
        self.stop_awaiting_writes(slot);
        self.replicas[slot].behind = true;
        self.touch(cx);
        self.log_behind(cx, slot);
    }

    /// Stops waiting for a member's responses to writes that are already acknowledged to the guest, and records their
    /// blocks as missing on it, to be copied later.
    pub(super) fn stop_awaiting_writes(&mut self, slot: Slot) {
        let pending: Vec<(Layer, BlockRange)> = {
            let writes = self.io.writes.values();
            let late = writes.filter(|write| write.acknowledged && write.pending.contains(slot));
            late.map(|write| (write.layer, write.range)).collect()
        };
        for (layer, range) in pending {
            self.mark_dirty(slot, layer, range);
        }
        let replica = &self.replicas[slot];
        assert_eq!(
            (replica.lag_ops, replica.lag_bytes),
            (0, 0),
            "no acknowledged write is awaited any more"
        );
    }

    /// Returns the most recent write sequence number that this group has assigned. All future guest writes get higher
    /// ones.
    pub(super) fn last_version(&self, cx: &Context) -> Version {
        let last = Seq::new(self.next_seq - 1).expect("write numbers are bounded");
        Version::new(cx.holder.generation, last)
    }

    /// Returns true if a comparison of the replicas may skip the blocks of the write `version`, because the client
    /// already tracks which replicas missed that write. This is so for a finished write that started after the
    /// comparison did; `cut` is the last write sequence number assigned before the comparison.
    ///
    /// An unacknowledged write must be compared like any other (rule 71). Otherwise:
    ///
    /// 1. Write `u` is acknowledged by replicas a and c.
    /// 2. Write `v` replaces it on a, and is in flight to b.
    /// 3. The comparison skips the block, and c is ejected.
    /// 4. The client dies. The next one reaches only b, which has neither write.
    pub(super) fn is_tracked(writes: &SeqMap<WriteState>, cx: &Context, version: Version, cut: Version) -> bool {
        let is_open = || {
            writes
                .get(&version.seq().get())
                .is_some_and(|write| !write.acknowledged)
        };
        coverage::hit_if(BUILT_IN && version > cut && is_open(), Mark::OpenWriteCompared);
        version > cut && (!is_open() || cx.has_bug(Planted::OpenWriteNotCompared))
    }

    /// Logs, once, that an in-sync member has fallen behind.
    pub(super) fn log_behind(&mut self, cx: &mut Context, slot: Slot) {
        let replica = &mut self.replicas[slot];
        let advertised = replica.behind_logged || replica.role != Role::InSync;
        if self.phase.is_serving() && !advertised {
            replica.behind_logged = true;
            let group = self.index;
            let device = cx.members[replica.member].device;
            cx.notice(Notice::Behind { group, device });
        }
    }
}

/// Returns block number `index` of a response's data, which is split into `pieces`.
pub(super) fn block_of(pieces: &[Bytes], index: usize) -> Option<Bytes> {
    let mut offset = index * crate::limits::BLOCK_BYTES;
    for piece in pieces {
        if offset < piece.len() {
            return Some(piece.slice(offset..offset + crate::limits::BLOCK_BYTES));
        }
        offset -= piece.len();
    }
    None
}
