//! Writes (rules 12 to 14). A write goes to all members at once, and is acknowledged when a quorum has it durably: see
//! `acknowledge`. What the other members lack goes into their dirty maps.

use bytes::Bytes;

use super::content::{Answers, OldContent};
use super::undo::Undo;
use super::{Ask, Group, Mask, Role, Slot};
use crate::collections::Numbered;
use crate::frame::Class;
use crate::ids::{Layer, Seq, Version};
use crate::message::{Message, Write, WriteData};
use crate::replication::api::{Action, Notice, OpError, OpToken, Operation, Outcome};
use crate::replication::attachment::context::Context;
use crate::time::Time;
use crate::units::BlockRange;

/// What waits for the end of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Waiter {
    /// The volume layer.
    Op(OpToken),
    /// A refused write, whose old content this one restores in part.
    Undo(u64),
    /// An early read, whose content this one writes back in part.
    Read(u64),
}

/// A write that some member has not answered.
pub(super) struct WriteState {
    pub(super) waiter: Waiter,
    /// Its view in the current table.
    pub(super) layer: Layer,
    pub(super) range: BlockRange,
    pub(super) bytes: u64,
    /// When it was first sent.
    pub(super) began: Time,
    /// What is sent, the same bytes each time (rule 1). `None` once acknowledged: members that lack it get copies.
    pub(super) message: Option<Write>,
    pub(super) acknowledged: bool,
    /// Members that were sent it on the current connection and have not answered.
    pub(super) pending: Mask,
    /// Members that were not sent it, or on a connection that is over.
    pub(super) owed: Mask,
    pub(super) durable: Mask,
    /// Members that have answered that there is no space.
    pub(super) refused: Mask,
    /// Members that were sent it on a connection that is over: they may have it, or still apply it.
    pub(super) doubtful: Mask,
    /// Whether a member that may have it has left the group: if it joins again, it may show what no other has.
    pub(super) left_with: bool,
    pub(super) undo: Option<Undo>,
    /// The old content, while members are asked for it.
    pub(super) answers: Answers,
    /// The old content, while a part of it is read from the origin.
    pub(super) old: OldContent,
}

impl WriteState {
    /// Members that may not have it yet.
    pub(super) fn awaited(&self) -> Mask {
        if self.acknowledged {
            self.pending
        } else {
            self.pending.or(self.owed).or(self.refused)
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.acknowledged && self.pending.is_empty()
    }
}

impl Group {
    /// Starts a write of the volume layer.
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
            return cx.done(op, Err(OpError::UsedUp));
        }
        self.start_write(cx, Waiter::Op(op), cx.head(), range, data);
    }

    /// Gives a write its version and sends it to all members.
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
            puts_back: matches!(waiter, Waiter::Undo(_)),
        };
        let state = WriteState {
            waiter,
            layer,
            range,
            bytes,
            began: cx.now,
            message: Some(message),
            acknowledged: false,
            pending: Mask::NONE,
            owed: self.writers(),
            durable: Mask::NONE,
            refused: Mask::NONE,
            doubtful: Mask::NONE,
            left_with: false,
            undo: None,
            answers: Answers::default(),
            old: OldContent::default(),
        };
        match is_in_head {
            true => self.io.writes.insert(seq, state),
            false => self.io.writes.insert_between(seq, state),
        }
        self.io.open_writes.push(range);
        self.send_write(cx, seq);
        self.watch(cx);
    }

    /// Sends a write to the members in `owed`. A member that is behind gets it only if the others make no quorum.
    pub(super) fn send_write(&mut self, cx: &mut Context, seq: u64) {
        let Some(write) = self.io.writes.get(&seq) else { return };
        let Some(message) = write.message.as_ref().filter(|_| write.undo.is_none()) else {
            return;
        };
        let joined = self.joined();
        let behind = self.slots(|replica| replica.behind);
        let mut to = write.owed.and(joined).minus(behind);
        if !self.is_write_quorum(&cx.settings, to.or(write.pending).or(write.durable).and(self.informed)) {
            to = write.owed.and(joined);
        }
        let first = self.first_takers(cx, write);
        let to = first.map_or(to, |first| to.and(first));
        if first.is_some() {
            self.arm_retry(cx);
        }
        if to.is_empty() {
            return;
        }
        // As things are now: a member that comes back may have forgotten what it was told before.
        let (told, stable) = match Seq::new(seq - 1).filter(|_| cx.limits.stable_too_early()) {
            Some(last) => (to, Version::new(cx.holder.generation, last)),
            None if cx.limits.joiner_told_stable() => (to, self.stable),
            None => (to.and(self.stable_members()), self.stable),
        };
        let (layer, bytes) = (cx.views.late_head.unwrap_or(write.layer), write.bytes);
        for (to, stable) in [(told, stable), (to.minus(told), Version::ZERO)] {
            if !to.is_empty() {
                let message = Message::Write(Write {
                    stable,
                    layer,
                    ..message.clone()
                });
                self.send(cx, to, Class::Guest, message, Ask::Write { seq, bytes });
            }
        }
        let write = self.io.writes.get_mut(&seq).expect("it was there");
        write.owed = write.owed.minus(to);
        write.pending = write.pending.or(to);
        for slot in to.iter() {
            self.replicas[slot].unanswered += 1;
        }
    }

    /// Sends open writes to members in `owed`, after one came back or was lost.
    pub(super) fn send_open_writes(&mut self, cx: &mut Context) {
        let open: Vec<u64> = {
            let writes = self.io.writes.iter();
            let open = writes.filter(|(_, write)| !write.acknowledged && !write.owed.is_empty());
            open.map(|(seq, _)| *seq).collect()
        };
        for seq in open {
            self.send_write(cx, seq);
        }
    }

    /// A member has a write durably, or a newer one (rule 13).
    pub(super) fn write_durable(&mut self, cx: &mut Context, seq: u64, slot: Slot) {
        self.write_answered(cx, slot);
        let Some(write) = self.io.writes.get_mut(&seq) else {
            return;
        };
        if !write.pending.remove(slot) {
            return;
        }
        write.durable.insert(slot);
        let (layer, range, bytes, acknowledged) = (write.layer, write.range, write.bytes, write.acknowledged);
        // Members may have been left out until a full one has taken the write.
        if !write.owed.is_empty() && self.replicas[slot].health.full_until > Time::ZERO {
            self.send_write(cx, seq);
        }
        if acknowledged {
            let replica = &mut self.replicas[slot];
            replica.lag_ops -= 1;
            replica.lag_bytes -= bytes;
        }
        self.has_now(slot, layer, range);
        let complete = |slot: Slot| self.replicas[slot].is_complete();
        if self.io.reads_wait || !self.writers().iter().all(complete) {
            // Copies or reads may have waited for this member.
            self.touch(cx);
        }
        self.end_if_done(cx, seq);
    }

    /// A member has answered a write request, or refused it. If it was behind and has now answered nearly everything,
    /// it gets data again, that of open writes too: another member that was to make their quorum may have fallen
    /// silent.
    pub(super) fn write_answered(&mut self, cx: &mut Context, slot: Slot) {
        if self.ends_being_behind(cx, slot) {
            self.send_open_writes(cx);
        }
    }

    /// Counts a write request as over, however it has ended. Returns whether the member was behind until now.
    ///
    /// A refusal counts too. A member that is behind may get no further write, so it would stay behind for ever.
    fn ends_being_behind(&mut self, cx: &mut Context, slot: Slot) -> bool {
        let resume_at = cx.limits.lag_ops_max / 8;
        let replica = &mut self.replicas[slot];
        replica.unanswered -= 1;
        let resumes = replica.behind && replica.unanswered <= resume_at;
        if resumes {
            replica.behind = false;
            self.touch(cx);
        }
        resumes
    }

    /// A member has refused a write for now, or its connection is over. Open writes go to it again after a pause, or
    /// when it has joined again.
    pub(super) fn write_lost(&mut self, cx: &mut Context, seq: u64, slot: Slot) {
        self.ends_being_behind(cx, slot);
        let Some(write) = self.io.writes.get_mut(&seq) else {
            return;
        };
        if !write.pending.remove(slot) {
            return;
        }
        if write.acknowledged {
            let (layer, range, bytes) = (write.layer, write.range, write.bytes);
            let replica = &mut self.replicas[slot];
            replica.lag_ops -= 1;
            replica.lag_bytes -= bytes;
            self.miss(slot, layer, range);
        } else {
            write.owed.insert(slot);
            write.doubtful.insert(slot);
        }
        self.touch(cx);
        self.end_if_done(cx, seq);
    }

    /// Acknowledges a write that has its quorum, and drops one that every member has answered.
    pub(super) fn end_if_done(&mut self, cx: &mut Context, seq: u64) {
        let Some(write) = self.io.writes.get(&seq) else {
            return;
        };
        if !write.acknowledged {
            // A write that is being undone ends with its undo, even if a smaller quorum has it by now.
            let undone = matches!(write.undo, Some(Undo::Writing { .. }));
            if self.is_durable(cx, write.durable) && !undone {
                self.acknowledge(cx, seq);
            } else if !write.refused.is_empty() {
                self.decide_refused(cx, seq);
            }
            return;
        }
        if write.is_over() {
            self.io.writes.remove(&seq);
            self.advance_stable(cx.holder.generation);
            self.touch(cx);
        }
    }

    /// Whether a write that these members have durably is to be acknowledged (rules 12 and 64).
    fn is_durable(&self, cx: &Context, durable: Mask) -> bool {
        if cx.limits.ack_at_one_copy() {
            return !durable.is_empty();
        }
        if cx.limits.joiner_counted() {
            return durable.len() >= cx.settings.quorums.write(self.in_sync.len());
        }
        self.is_write_quorum(&cx.settings, durable.and(self.informed))
    }

    /// A quorum has a write durably: every write that succeeds is acknowledged here (rule 12).
    fn acknowledge(&mut self, cx: &mut Context, seq: u64) {
        let write = self.io.writes.get_mut(&seq).expect("the caller has it");
        assert!(
            cx.fenced.is_none(),
            "nothing is acknowledged after a newer attachment was seen"
        );
        let (waiter, layer, range, bytes) = (write.waiter, write.layer, write.range, write.bytes);
        let began = write.began;
        write.acknowledged = true;
        write.message = None;
        write.undo = None;
        let (missed, pending) = (write.owed.or(write.refused), write.pending);
        self.close_write(range);
        self.lost.remove(layer, range);
        for slot in missed.iter() {
            self.miss(slot, layer, range);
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
            self.watch(cx);
        }
        cx.note_guest(false, range.count(), began);
        self.end_write(cx, waiter, Ok(()));
        self.end_if_done(cx, seq);
        if !missed.is_empty() {
            self.touch(cx);
        }
    }

    /// Tells the waiter of a write how it ended.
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

    /// A member leaves too much unanswered: it gets no more data, and what it lacks is copied later (rule 14).
    fn fall_behind(&mut self, cx: &mut Context, slot: Slot) {
        self.forgo_answers(slot);
        self.replicas[slot].behind = true;
        self.touch(cx);
        self.tell_behind(cx, slot);
    }

    /// Stops waiting for a member's answers to acknowledged writes, and notes that it lacks them.
    pub(super) fn forgo_answers(&mut self, slot: Slot) {
        let pending: Vec<(Layer, BlockRange)> = {
            let writes = self.io.writes.values();
            let late = writes.filter(|write| write.acknowledged && write.pending.contains(slot));
            late.map(|write| (write.layer, write.range)).collect()
        };
        for (layer, range) in pending {
            self.miss(slot, layer, range);
        }
        let replica = &self.replicas[slot];
        assert_eq!(
            (replica.lag_ops, replica.lag_bytes),
            (0, 0),
            "no acknowledged write is awaited any more"
        );
    }

    /// The version below all writes that are still to come.
    pub(super) fn last_version(&self, cx: &Context) -> Version {
        let last = Seq::new(self.next_seq - 1).expect("write numbers are bounded");
        Version::new(cx.holder.generation, last)
    }

    /// Whether a comparison may pass over a version, because the dirty maps say who lacks it: it is a write that
    /// has ended, and began after the comparison did, above `cut`.
    ///
    /// An open write counts like any other version (rule 71). Otherwise: 1. `u` is acknowledged by a and c. 2. `v`
    /// replaces it on a, and is on its way to b. 3. The comparison passes over the block, and c is ejected. 4. The
    /// holder dies. The next one hears b alone, which has neither.
    pub(super) fn is_tracked(writes: &Numbered<WriteState>, cx: &Context, version: Version, cut: Version) -> bool {
        let is_open = || {
            writes
                .get(&version.seq().get())
                .is_some_and(|write| !write.acknowledged)
        };
        version > cut && (!is_open() || cx.limits.open_write_not_compared())
    }

    /// Tells the log once that a member lacks something.
    pub(super) fn tell_behind(&mut self, cx: &mut Context, slot: Slot) {
        let replica = &mut self.replicas[slot];
        let told = replica.told_behind || replica.role != Role::InSync;
        if self.phase.is_serving() && !told {
            replica.told_behind = true;
            let (group, device) = (self.index, cx.members[replica.member].device);
            cx.notice(Notice::Behind { group, device });
        }
    }
}

/// The content of one block of an answer's pieces.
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
