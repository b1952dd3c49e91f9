//! Early I/O (rules 69 to 71): serves guests while the group is still comparing its replicas or waiting for missing
//! members.
//!
//! A write needs no comparison, because its generation is higher than that of any stored version. A read queries every
//! in-sync member, and takes the newest version of each block from at least a seal quorum, `S(I)`, of responses. Unless
//! all in-sync members agree, it writes that content back under this generation before returning it. Otherwise, with
//! holders H1 to H3 and members a, b, c:
//!
//! 1. H1 dies while write `v` is on c alone.
//! 2. H2 reads a and b, returns the old value, and dies before c is ejected.
//! 3. H3 reads b and c, and `v` reappears.
//!
//! None of this depends on the progress of the comparison. Operations that can't run early are *deferred* until the
//! group is served.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::content::{MergedReads, NewestBlock, OldContent};
use super::{Group, GroupQuery, Phase, Slot, SlotMask, Waiter};
use crate::coverage::{self, Mark};
use crate::frame::Class;
use crate::message::{Blocks, Message, Read, ReadResponse, Verifier};
use crate::planted::Planted;
use crate::replication::api::{BlockChange, Notice, OpToken, Operation, Outcome, RequestId};
use crate::replication::attachment::Timer;
use crate::replication::attachment::context::Context;
use crate::replication::limits::WRITE_BACK_BASES_MAX;
use crate::replication::limits::{EARLY_WRITE_BLOCKS_MAX, LIST_TIMEOUT, STALL_MIN, STALL_RESPONSE_FACTOR};
use crate::replication::lineage::{OriginBlocks, OriginRead};
use crate::time::Time;
use crate::units::BlockRange;

/// A group's early reads (those running before its replica comparison has finished) and deferred operations.
#[derive(Default)]
pub(super) struct EarlyIo {
    /// In-flight reads that started before the group's replica comparison finished, by read number. They never overlap,
    /// because each may rewrite its blocks, and two could write different content.
    reads: BTreeMap<u64, EarlyRead>,
    /// Operations that could not run before the group's replica comparison finished. They are retried after a pause.
    deferred: VecDeque<(OpToken, Operation)>,
}

impl EarlyIo {
    /// Returns the number of reads running during the replica comparison, plus the operations deferred until it has
    /// finished.
    pub(super) fn len(&self) -> usize {
        self.reads.len() + self.deferred.len()
    }

    /// Returns true if a read that started during the replica comparison is in flight and overlaps `range`. Such a read
    /// may rewrite its blocks, so no other operation may start on them meanwhile.
    pub(super) fn overlaps(&self, range: BlockRange) -> bool {
        self.reads.values().any(|read| read.range.overlaps(&range))
    }

    /// Consumes the state and yields the tokens of all its operations: the reads running during the replica comparison,
    /// and those deferred until it has finished.
    pub(super) fn into_ops(self) -> impl Iterator<Item = OpToken> {
        let reads = self.reads.into_values().filter_map(|read| read.reader.op());
        reads.chain(self.deferred.into_iter().map(|(op, _)| op))
    }

    /// Returns true if a damaged write is being reviewed (rule FD6).
    pub(super) fn has_review(&self) -> bool {
        self.reads.values().any(|read| read.reader.op().is_none())
    }

    /// Drops the review of a comparison that has ended, unless it has begun to write.
    pub(super) fn abandon_review(&mut self) {
        self.reads
            .retain(|_, read| read.reader.op().is_some() || matches!(read.stage, Stage::Writing { .. }));
    }
}

/// The party on whose behalf an early read runs.
enum Reader {
    Guest(OpToken),
    /// The review of a damaged write (rule FD6), with the responses so far. It needs one from each in-sync member.
    Review(Vec<(Slot, ReadResponse)>),
}

impl Reader {
    fn op(&self) -> Option<OpToken> {
        match self {
            Reader::Guest(op) => Some(*op),
            Reader::Review(_) => None,
        }
    }
}

struct EarlyRead {
    reader: Reader,
    range: BlockRange,
    /// Id of the first request sent after this read started.
    began: RequestId,
    began_at: Time,
    /// Time that the read had taken when enough members had responded.
    quorum_time: Option<Duration>,
    /// Members to which the read was sent.
    queried: SlotMask,
    /// Members whose response is still outstanding.
    awaited: SlotMask,
    /// Members that returned a usable response.
    responded: SlotMask,
    merged: MergedReads,
    stage: Stage,
}

enum Stage {
    /// Waiting for the members' read responses.
    Reading,
    /// The read must rewrite blocks that a clone has never written, and is first reading this range of them from the
    /// clone's parent snapshot.
    Origin(OriginRead, BlockRange, OldContent),
    /// The read is rewriting blocks on which the replicas may disagree; `left` writes are not acknowledged yet.
    Writing { left: usize },
}

impl Group {
    /// Returns the blocks of the early read `read`, unless it has ended.
    pub(super) fn early_read_range(&self, read: u64) -> Option<BlockRange> {
        self.io.early.reads.get(&read).map(|state| state.range)
    }

    /// Schedules guest I/O to start no later than `at`, even if the comparison of the group's replicas has not finished
    /// by then.
    pub(super) fn serve_early_from(&mut self, cx: &mut Context, at: Time) {
        if self.startup.early_at.is_none_or(|known| at < known) && !cx.has_bug(Planted::NoEarlyIo) {
            self.startup.early_at = Some(at);
            cx.timers.set_if_earlier(Timer::Early(self.index), at);
        }
    }

    /// Returns true if guest operations may start now, although the comparison of the group's replicas has not
    /// finished.
    pub(super) fn is_early(&self, cx: &Context) -> bool {
        matches!(self.phase, Phase::Waiting | Phase::Comparing(_))
            && self.startup.early_at.is_some_and(|at| at <= cx.now)
            && self.ignored.is_empty()
            && self.is_write_quorum(&cx.settings, self.joined().and(self.informed))
    }

    /// Returns true if a guest or snapshot request would be blocked until the replica comparison finishes, assuming
    /// that the members in `unresponsive` never respond. If not, these members get a longer timeout (rule 73).
    pub(super) fn is_awaited(&self, cx: &Context, unresponsive: SlotMask) -> bool {
        let can_write = self.is_write_quorum(&cx.settings, self.joined().minus(unresponsive));
        self.startup.is_awaited || (self.is_busy() && !can_write) || cx.has_bug(Planted::Impatient)
    }

    /// Records that a snapshot, rollback or snapshot reader is waiting for the group's replica comparison to finish,
    /// which shortens the timeouts for missing members.
    pub(crate) fn shorten_waits(&mut self) {
        self.startup.is_awaited |= !self.phase.is_serving();
    }

    /// Handles the timer for I/O during the replica comparison: re-evaluates reads that timed out or can query another
    /// member, and starts queued I/O once its wait is over.
    pub(crate) fn handle_early_timer(&mut self, cx: &mut Context) {
        let reads: Vec<u64> = self.io.early.reads.keys().copied().collect();
        reads.into_iter().for_each(|read| self.decide_early(cx, read));
        self.touch(cx);
    }

    /// Starts all queued operations that can run now, whether the group's replica comparison has finished or is still
    /// running.
    pub(super) fn advance_early(&mut self, cx: &mut Context) {
        if self.io.queued.is_empty() {
            return;
        }
        let is_served = self.phase.is_serving() && !self.io.draining;
        if !is_served && !self.is_early(cx) {
            if let Some(at) = self.startup.early_at.filter(|at| *at > cx.now) {
                cx.timers.set_if_earlier(Timer::Early(self.index), at);
            }
            return;
        }
        for (op, operation) in std::mem::take(&mut self.io.queued) {
            if self.io.early.overlaps(operation.range()) {
                self.io.queued.push_back((op, operation));
            } else if is_served {
                self.start(cx, op, operation);
            } else if matches!(operation, Operation::Write { .. }) && !self.takes_early_data() {
                self.io.queued.push_back((op, operation));
            } else {
                self.start_early(cx, op, operation);
            }
        }
    }

    /// Returns true if another data write may start before the replica comparison has finished. While a member is
    /// missing, a write that a full member rejects can't be undone; the comparison must copy it there, using that
    /// device's small reserve of free space. The number of blocks in unacknowledged writes is therefore limited.
    fn takes_early_data(&self) -> bool {
        let open = || self.io.open_writes.iter().map(|range| range.count()).sum::<u32>();
        self.witnesses() == self.in_sync || open() < EARLY_WRITE_BLOCKS_MAX
    }

    /// Returns true if the group has been served early for [`LIST_TIMEOUT`].
    fn is_early_for_long(&self, cx: &Context) -> bool {
        let is_long = |at: Time| cx.now.saturating_since(at) >= LIST_TIMEOUT;
        self.startup.early_at.is_some_and(is_long)
    }

    /// Returns true if the waits that an attach may cause are over, so that promise 4 applies. A first comparison can
    /// last for hours, so its end is not the criterion.
    fn has_running_guest(&self, cx: &Context) -> bool {
        self.startup.is_repeated || self.is_early_for_long(cx)
    }

    fn start_early(&mut self, cx: &mut Context, op: OpToken, operation: Operation) {
        let is_long = self.is_early_for_long(cx);
        // Writes to its blocks wait behind a block status, so it must not wait once a guest is running.
        let is_status_due = self.has_running_guest(cx);
        match operation {
            Operation::Read { range } if !self.lost.touches(range) => self.start_early_read(cx, op, range),
            // Each rejected write may use up part of a full member's reserve.
            Operation::Write { .. } if !self.has_full_member(cx) => self.start(cx, op, operation),
            Operation::Zero { .. } | Operation::Discard { .. } | Operation::Confirm { .. } => {
                self.start(cx, op, operation);
            }
            // These conservative results ("not blank", "has data") are always safe.
            Operation::Blank { .. } => cx.done(op, Ok(Outcome::Blank(false))),
            Operation::Status { range } if is_status_due => {
                cx.done(op, Ok(Outcome::Status(vec![(range.count(), true)])))
            }
            Operation::List {
                range, is_status: true, ..
            } if is_status_due => {
                cx.done(op, Ok(Outcome::Listed(vec![(range.count(), BlockChange::Data)])));
            }
            // Clones request lists that no guest waits for, so don't shorten the timeouts yet.
            Operation::List { .. } if !is_long => {
                self.io.early.deferred.push_back((op, operation));
                self.arm_retry(cx);
            }
            _ => self.defer(cx, op, operation),
        }
    }

    /// Returns true if a write quorum can't be formed without a member that was recently full.
    fn has_full_member(&self, cx: &Context) -> bool {
        let with_room = self.slots(|replica| replica.joined && cx.now >= replica.health.full_until);
        !self.is_write_quorum(&cx.settings, with_room)
    }

    fn defer(&mut self, cx: &mut Context, op: OpToken, operation: Operation) {
        self.io.early.deferred.push_back((op, operation));
        self.shorten_waits();
        self.arm_retry(cx);
    }

    fn defer_read(&mut self, cx: &mut Context, read: u64) {
        let EarlyRead { reader, range, .. } = self.io.early.reads.remove(&read).expect("the caller has it");
        match reader {
            Reader::Guest(op) => self.defer(cx, op, Operation::Read { range }),
            Reader::Review(_) => self.startup.review_paused = cx.now + cx.limits.retry_pause,
        }
        self.touch(cx);
    }

    /// Moves the operations that were deferred during the replica comparison back into the group's queue, to be
    /// retried.
    pub(super) fn queue_deferred(&mut self) {
        self.io.queued.append(&mut self.io.early.deferred);
    }

    /// Requeues the reads that started during the replica comparison and have not begun rewriting their blocks. The
    /// responses they have collected may come from an outdated member set, or contain newer data than the comparison
    /// chose to keep.
    pub(super) fn queue_early_reads(&mut self) {
        self.io.early.reads.retain(|_, read| {
            let is_writing = matches!(read.stage, Stage::Writing { .. });
            if let Some(op) = read.reader.op().filter(|_| !is_writing) {
                let range = read.range;
                self.io.queued.push_back((op, Operation::Read { range }));
            }
            is_writing
        });
    }

    /// Returns the in-sync replicas whose read responses are trustworthy: those that have not lost acknowledged writes
    /// (rule 27). Empty replicas that were created when this client attached count only if all replicas were, in which
    /// case the volume is new.
    pub(super) fn witnesses(&self) -> SlotMask {
        let joined = self.joined().and(self.in_sync);
        let with_past = joined.minus(self.slots(|replica| replica.is_new));
        let trusted = if with_past.is_empty() { joined } else { with_past };
        trusted.minus(self.slots(|replica| replica.has_lost_commits))
    }

    fn start_early_read(&mut self, cx: &mut Context, op: OpToken, range: BlockRange) {
        let read = self.add_early_read(cx, Reader::Guest(op), range);
        let prompt = self.witnesses().minus(self.slots(|replica| replica.is_late));
        self.send_early_read(cx, read, prompt);
        self.decide_early(cx, read);
    }

    /// Reads `range`, which has a damaged write, from all in-sync members (rule FD6).
    pub(super) fn start_review(&mut self, cx: &mut Context, range: BlockRange) {
        let read = self.add_early_read(cx, Reader::Review(Vec::new()), range);
        self.send_early_read(cx, read, self.in_sync);
    }

    /// Decides the damaged writes that the review `read` is about, once no response is outstanding.
    fn decide_review(&mut self, cx: &mut Context, read: u64) {
        let state = self.io.early.reads.get_mut(&read).expect("the caller has it");
        let (Reader::Review(responses), true) = (&mut state.reader, state.awaited.is_empty()) else {
            return;
        };
        let (range, responses) = (state.range, std::mem::take(responses));
        if state.responded != self.in_sync || !self.phase.is_comparing() {
            return self.defer_read(cx, read);
        }
        match self.decide_damaged_writes(cx, range, responses) {
            content if content.is_empty() => self.end_early(cx, read),
            content => self.write_back(cx, read, content),
        }
    }

    fn add_early_read(&mut self, cx: &Context, reader: Reader, range: BlockRange) -> u64 {
        let read = self.io.next_read;
        self.io.next_read += 1;
        let state = EarlyRead {
            reader,
            range,
            began: cx.requests.next(),
            began_at: cx.now,
            quorum_time: None,
            queried: SlotMask::NONE,
            awaited: SlotMask::NONE,
            responded: SlotMask::NONE,
            merged: MergedReads::default(),
            stage: Stage::Reading,
        };
        self.io.early.reads.insert(read, state);
        read
    }

    fn send_early_read(&mut self, cx: &mut Context, read: u64, to: SlotMask) {
        let state = self.io.early.reads.get_mut(&read).expect("the caller has it");
        let to = to.minus(state.queried);
        if to.is_empty() {
            return;
        }
        (state.queried, state.awaited) = (state.queried.or(to), state.awaited.or(to));
        let message = Message::Read(Read {
            holder: cx.holder,
            group: self.index,
            layer: cx.head(),
            range: state.range,
            blocks: Blocks::Visible,
            verifier: Verifier::Device,
        });
        self.send(cx, to, Class::Guest, message, GroupQuery::EarlyRead { read });
    }

    /// Handles a member's response to a read issued during the replica comparison. `response` is `None` if the member
    /// rejected the read or will not respond.
    pub(super) fn handle_early_response(
        &mut self,
        cx: &mut Context,
        read: u64,
        slot: Slot,
        response: Option<ReadResponse>,
    ) {
        self.replicas[slot].is_late = false;
        let state = self.io.early.reads.get_mut(&read);
        let Some(state) = state.filter(|state| matches!(state.stage, Stage::Reading)) else {
            return;
        };
        state.awaited.remove(slot);
        // A response that was corrupted in transit counts as no response (rule 39).
        let is_good = |response: &ReadResponse| {
            response.blocks.len() == state.range.count() as usize
                && response.first_mismatch(cx.settings.id, state.range).is_none()
        };
        if let Some(response) = response.filter(is_good) {
            state.responded.insert(slot);
            match &mut state.reader {
                Reader::Guest(_) => state.merged.add(&response),
                Reader::Review(responses) => responses.push((slot, response)),
            }
        }
        self.decide_early(cx, read);
    }

    /// Decides what to do with a read that the guest issued while the replicas were still being compared after an
    /// attach, once all queried replicas have responded or timed out: return the data, query more replicas, or wait for
    /// the comparison.
    fn decide_early(&mut self, cx: &mut Context, read: u64) {
        let state = self.io.early.reads.get(&read);
        let Some(state) = state.filter(|state| matches!(state.stage, Stage::Reading)) else {
            return;
        };
        if matches!(state.reader, Reader::Review(_)) {
            return self.decide_review(cx, read);
        }
        let awaited = state.awaited;
        let responded = state.responded;
        let needed = match cx.has_bug(Planted::EarlyReadOfOne) {
            true => 1,
            false => self.seal_quorum(cx),
        };
        let began_at = state.began_at;
        if responded.len() >= needed {
            let state = self.io.early.reads.get_mut(&read).expect("it was there");
            state.quorum_time.get_or_insert(cx.waited(began_at));
        }
        let until = cx.after_waiting(began_at, self.early_read_timeout(cx, read));
        let is_overdue = until <= cx.now;
        if !awaited.is_empty() && !is_overdue {
            cx.timers.set_if_earlier(Timer::Early(self.index), until);
            if responded.or(awaited).len() >= needed {
                return;
            }
        }
        if responded.len() >= needed {
            // Later reads do not wait for these members until they have responded.
            awaited.iter().for_each(|slot| self.replicas[slot].is_late = true);
            return self.settle(cx, read);
        }
        self.send_early_read(cx, read, self.witnesses());
        if responded.or(self.io.early.reads[&read].awaited).len() < needed {
            self.defer_read(cx, read);
        }
    }

    /// Returns the time for which the early read `read` waits for all members. Their responses may save a write-back,
    /// but a running guest must not wait for one stalled member if the others can decide the read (promise 4).
    fn early_read_timeout(&self, cx: &Context, read: u64) -> Duration {
        let state = &self.io.early.reads[&read];
        let can_go_on = self.has_running_guest(cx)
            && !state.merged.has_damage()
            && self.is_undamaged()
            && !self.has_full_member(cx);
        match state.quorum_time.filter(|_| can_go_on) {
            Some(took) => STALL_MIN
                .max(took * STALL_RESPONSE_FACTOR)
                .min(cx.limits.reconcile_timeout),
            None => cx.limits.reconcile_timeout,
        }
    }

    /// Completes a read issued during the replica comparison with the newest data received, provided that no client
    /// that attaches the volume later could read different data. Otherwise first rewrites these blocks on a quorum,
    /// which makes the result final (rule 70).
    fn settle(&mut self, cx: &mut Context, read: u64) {
        let state = &self.io.early.reads[&read];
        if state.merged.has_damage() || !self.is_beyond_doubt(cx, state.responded, state.range, &state.merged) {
            // Only a full comparison can determine whether the block is lost (rules 37 and FD5).
            return self.defer_read(cx, read);
        }
        let is_everybody =
            self.confirmers().minus(state.responded).is_empty() && self.startup.repairs.are_covered_by(state.responded);
        // No write of these blocks is in flight (rule 15), so any version of this generation was acknowledged.
        let is_settled = |block: &NewestBlock| {
            (is_everybody && block.is_agreed)
                || block.state.version.generation() == cx.holder.generation
                || cx.has_bug(Planted::NoWriteBack)
        };
        match state.merged.content(state.range, |block| !is_settled(block)) {
            content if content.is_empty() => self.end_early(cx, read),
            content => self.write_back(cx, read, content),
        }
    }

    /// Starts rewriting `content` on a quorum, to make the result of a read issued during the replica comparison final.
    /// In a clone, first reads any never-written part of `content` from the parent snapshot.
    fn write_back(&mut self, cx: &mut Context, read: u64, content: OldContent) {
        // A guest's read can wait for the comparison instead, but the comparison waits for a review.
        let lacks_room = self.has_full_member(cx) && self.io.early.reads[&read].reader.op().is_some();
        if lacks_room || self.next_seq > cx.limits.writes_max || !self.is_early(cx) {
            return self.defer_read(cx, read);
        }
        coverage::hit(Mark::EarlyReadWritesBack);
        let origin_read = content
            .next_origin_range(cx)
            .map(|range| (self.read_origin(cx, range), range));
        let state = self.io.early.reads.get_mut(&read).expect("the caller has it");
        if let Some((origin_read, range)) = origin_read {
            state.stage = Stage::Origin(origin_read, range, content);
            return;
        }
        let writes = content.into_writes();
        state.stage = Stage::Writing { left: writes.len() };
        let found = (state.range.start()..).zip(state.merged.states().map(|block| block.version));
        let found = Vec::from_iter(found.filter(|_| state.reader.op().is_some()));
        if self.written_back == 0 {
            cx.notice(Notice::WritesBack { group: self.index });
        }
        for (range, data) in writes {
            self.written_back += u64::from(range.count());
            let replaced = found
                .iter()
                .filter(|(block, _)| (range.start()..range.end()).contains(block));
            let base = replaced.map(|(_, version)| *version).max();
            if let Some(base) = base.filter(|_| self.write_back_bases.len() < WRITE_BACK_BASES_MAX) {
                self.write_back_bases.insert(self.next_seq, base);
            }
            self.start_write(cx, Waiter::Read(read), cx.head(), range, data);
        }
    }

    /// Returns the number of the guest read, issued during the replica comparison, that is waiting for `origin_read`, a
    /// read from the clone's parent snapshot. `None` if there is no such read.
    pub(super) fn early_read_for_origin(&self, origin_read: OriginRead) -> Option<u64> {
        let is_requester = |state: &EarlyRead| matches!(state.stage, Stage::Origin(own, ..) if own == origin_read);
        let mut reads = self.io.early.reads.iter();
        reads.find(|(_, state)| is_requester(state)).map(|(read, _)| *read)
    }

    /// Supplies `blocks` from the clone's parent snapshot to a read issued during the replica comparison, which needs
    /// them to rewrite its range. Defers the read if `blocks` is `None`.
    pub(super) fn early_origin_read(&mut self, cx: &mut Context, read: u64, blocks: Option<OriginBlocks>) {
        let state = self.io.early.reads.get_mut(&read).expect("the caller has it");
        match (std::mem::replace(&mut state.stage, Stage::Reading), blocks) {
            (Stage::Origin(_, range, mut content), Some(blocks)) => {
                content.take_origin(range, blocks);
                self.write_back(cx, read, content);
            }
            _ => self.defer_read(cx, read),
        }
    }

    /// Handles the acknowledgement of one of the writes by which a read, issued during the replica comparison, makes
    /// its result final. Completes the read after the last one.
    pub(super) fn written_back_part(&mut self, cx: &mut Context, read: u64) {
        let state = self.io.early.reads.get_mut(&read).expect("it waits for its writes");
        let Stage::Writing { left } = &mut state.stage else {
            panic!("read {read} writes nothing back");
        };
        *left -= 1;
        if *left == 0 {
            self.end_early(cx, read);
        }
    }

    fn end_early(&mut self, cx: &mut Context, read: u64) {
        let state = self.io.early.reads.remove(&read).expect("the caller has it");
        if let Some(op) = state.reader.op() {
            self.return_read(cx, op, state.range, state.began, state.merged.outcome());
        }
        self.touch(cx);
    }
}
