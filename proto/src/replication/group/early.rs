//! Early I/O (rules 69 to 71): guests are served while the members are still compared, or waited for.
//!
//! A write needs no comparison, because its generation is higher than all that members have. A read asks every member
//! of `I`, and takes the newest version of each block from at least `S(I)` answers. Unless all of `I` agree, it writes
//! that content back under this generation before it returns it. Otherwise:
//!
//! 1. H1 dies when `v` is on c alone.
//! 2. H2 hears a and b, returns the old value, and dies before c is ejected.
//! 3. H3 hears b and c, and `v` is back.
//!
//! None of this depends on how far the comparison is. What can't be done early is *deferred* until the group is served.

use std::collections::{BTreeMap, VecDeque};

use super::content::{Answers, Newest, OldContent};
use super::read::bad_blocks;
use super::{Ask, Group, Mask, Phase, Slot, Waiter};
use crate::block::Content;
use crate::frame::Class;
use crate::message::{Blocks, Message, Read, ReadAnswer};
use crate::replication::api::{Notice, OpToken, Operation, Outcome, RequestId};
use crate::replication::attachment::Timer;
use crate::replication::attachment::context::Context;
use crate::replication::limits::{EARLY_WRITE_BLOCKS_MAX, LIST_TIMEOUT};
use crate::replication::lineage::{OriginBlocks, OriginRead};
use crate::time::Time;
use crate::units::BlockRange;

/// The early operations of a group, other than writes.
#[derive(Default)]
pub(super) struct Early {
    /// No two of them overlap: each might write another content back.
    reads: BTreeMap<u64, EarlyRead>,
    /// Operations that could not be done early. They are tried again after a pause.
    deferred: VecDeque<(OpToken, Operation)>,
}

impl Early {
    /// How many operations.
    pub(super) fn len(&self) -> usize {
        self.reads.len() + self.deferred.len()
    }

    /// Whether an early read has a block of this range. Nothing else may touch the block then.
    pub(super) fn overlaps(&self, range: BlockRange) -> bool {
        self.reads.values().any(|read| read.range.overlaps(&range))
    }

    /// Ends them all.
    pub(super) fn into_ops(self) -> impl Iterator<Item = OpToken> {
        let reads = self.reads.into_values().map(|read| read.op);
        reads.chain(self.deferred.into_iter().map(|(op, _)| op))
    }
}

struct EarlyRead {
    op: OpToken,
    range: BlockRange,
    /// The number of the first request that was sent after it began.
    began: RequestId,
    began_at: Time,
    /// Members that were asked.
    asked: Mask,
    /// Those of them that owe their answer.
    awaited: Mask,
    /// Those of them that gave a good answer.
    heard: Mask,
    answers: Answers,
    stage: Stage,
}

enum Stage {
    /// Members are asked.
    Asking,
    /// These blocks of the write-back are read from the origin.
    Origin(OriginRead, BlockRange, OldContent),
    /// So many writes of the write-back are not acknowledged yet.
    Writing { left: usize },
}

impl Group {
    /// Guests are served from then on at the latest, whether the members are equal or not.
    pub(super) fn serve_early_from(&mut self, cx: &mut Context, at: Time) {
        if self.opening.early_at.is_none_or(|known| at < known) && !cx.limits.no_early_io() {
            self.opening.early_at = Some(at);
            cx.timers.set_if_earlier(Timer::Early(self.index), at);
        }
    }

    /// Whether an operation may begin now, though the group is not served.
    fn is_early(&self, cx: &Context) -> bool {
        matches!(self.phase, Phase::Waiting | Phase::Comparing(_))
            && self.opening.early_at.is_some_and(|at| at <= cx.now)
            && self.ignored.is_empty()
            && self.is_write_quorum(&cx.settings, self.joined().and(self.informed))
    }

    /// Whether somebody waits until the group is served, if these members do not answer. Otherwise the group can be
    /// patient with them (rule 73).
    pub(super) fn is_awaited(&self, cx: &Context, silent: Mask) -> bool {
        let can_write = self.is_write_quorum(&cx.settings, self.joined().minus(silent));
        self.opening.is_awaited || (self.is_busy() && !can_write) || cx.limits.impatient()
    }

    /// A snapshot, a rollback or a reader of snapshots waits until the group is served.
    pub(crate) fn hurry(&mut self) {
        self.opening.is_awaited |= !self.phase.is_serving();
    }

    /// Some early read has waited long enough, or can ask another member. Or early I/O begins.
    pub(crate) fn look_at_early(&mut self, cx: &mut Context) {
        let reads: Vec<u64> = self.io.early.reads.keys().copied().collect();
        reads.into_iter().for_each(|read| self.decide_early(cx, read));
        self.touch(cx);
    }

    /// Starts the queued operations that can start.
    pub(super) fn go_on_early(&mut self, cx: &mut Context) {
        if self.io.queued.is_empty() {
            return;
        }
        let is_served = self.phase.is_serving() && !self.io.draining;
        if !is_served && !self.is_early(cx) {
            if let Some(at) = self.opening.early_at.filter(|at| *at > cx.now) {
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

    /// While a member is missing, a write that another one refuses can't be undone. The comparison must copy it there,
    /// out of that device's small reserve. So few blocks are open at a time.
    fn takes_early_data(&self) -> bool {
        let open = || self.io.open_writes.iter().map(|range| range.count()).sum::<u32>();
        self.witnesses() == self.in_sync || open() < EARLY_WRITE_BLOCKS_MAX
    }

    fn start_early(&mut self, cx: &mut Context, op: OpToken, operation: Operation) {
        let is_long = |at: Time| cx.now.saturating_since(at) >= LIST_TIMEOUT;
        let is_long = self.opening.early_at.is_some_and(is_long);
        match operation {
            Operation::Read { range } if !self.lost.touches(range) => self.start_early_read(cx, op, range),
            // Each refused write may cost a full member some of its reserve.
            Operation::Write { .. } if !self.has_full_member(cx) => self.start(cx, op, operation),
            Operation::Zero { .. } | Operation::Discard { .. } | Operation::Confirm { .. } => {
                self.start(cx, op, operation);
            }
            // These two answers are always right.
            Operation::Blank { .. } => cx.done(op, Ok(Outcome::Blank(false))),
            Operation::Status { range } if is_long => cx.done(op, Ok(Outcome::Status(vec![(range.count(), true)]))),
            // Clones ask for lists that no guest waits for.
            Operation::List { .. } if !is_long => {
                self.io.early.deferred.push_back((op, operation));
                self.arm_retry(cx);
            }
            _ => self.defer(cx, op, operation),
        }
    }

    /// Whether a quorum may need a member that was full a while ago.
    fn has_full_member(&self, cx: &Context) -> bool {
        let with_room = self.slots(|replica| replica.joined && cx.now >= replica.health.full_until);
        !self.is_write_quorum(&cx.settings, with_room)
    }

    fn defer(&mut self, cx: &mut Context, op: OpToken, operation: Operation) {
        self.io.early.deferred.push_back((op, operation));
        self.hurry();
        self.arm_retry(cx);
    }

    fn defer_read(&mut self, cx: &mut Context, read: u64) {
        let EarlyRead { op, range, .. } = self.io.early.reads.remove(&read).expect("the caller has it");
        self.defer(cx, op, Operation::Read { range });
        self.touch(cx);
    }

    /// Deferred operations are queued again.
    pub(super) fn queue_deferred(&mut self) {
        self.io.queued.append(&mut self.io.early.deferred);
    }

    /// Early reads that have written nothing begin anew: the answers that they have were of other members, or may be
    /// newer than the base.
    pub(super) fn queue_early_reads(&mut self) {
        self.io.early.reads.retain(|_, read| {
            let is_writing = matches!(read.stage, Stage::Writing { .. });
            if !is_writing {
                let range = read.range;
                self.io.queued.push_back((read.op, Operation::Read { range }));
            }
            is_writing
        });
    }

    /// Members of `I` whose answers count: they have not lost anything that they had acknowledged (rule 27). A copy
    /// that was made at this attach counts only if all are so: then the volume is new.
    pub(super) fn witnesses(&self) -> Mask {
        let joined = self.joined().and(self.in_sync);
        let with_past = joined.minus(self.slots(|replica| replica.is_new));
        let trusted = if with_past.is_empty() { joined } else { with_past };
        trusted.minus(self.slots(|replica| replica.has_forgotten))
    }

    fn start_early_read(&mut self, cx: &mut Context, op: OpToken, range: BlockRange) {
        let read = self.io.next_read;
        self.io.next_read += 1;
        let state = EarlyRead {
            op,
            range,
            began: cx.requests.next(),
            began_at: cx.now,
            asked: Mask::NONE,
            awaited: Mask::NONE,
            heard: Mask::NONE,
            answers: Answers::default(),
            stage: Stage::Asking,
        };
        self.io.early.reads.insert(read, state);
        let prompt = self.witnesses().minus(self.slots(|replica| replica.is_late));
        self.ask_early(cx, read, prompt);
        self.decide_early(cx, read);
    }

    fn ask_early(&mut self, cx: &mut Context, read: u64, to: Mask) {
        let state = self.io.early.reads.get_mut(&read).expect("the caller has it");
        let to = to.minus(state.asked);
        if to.is_empty() {
            return;
        }
        (state.asked, state.awaited) = (state.asked.or(to), state.awaited.or(to));
        let message = Message::Read(Read {
            holder: cx.holder,
            group: self.index,
            layer: cx.head(),
            range: state.range,
            blocks: Blocks::Shown,
        });
        self.send(cx, to, Class::Guest, message, Ask::EarlyRead { read });
    }

    /// A member has answered an early read; `None` if it has refused, or will not answer.
    pub(super) fn early_answered(&mut self, cx: &mut Context, read: u64, slot: Slot, answer: Option<ReadAnswer>) {
        self.replicas[slot].is_late = false;
        let state = self.io.early.reads.get_mut(&read);
        let Some(state) = state.filter(|state| matches!(state.stage, Stage::Asking)) else {
            return;
        };
        state.awaited.remove(slot);
        // What was spoilt on the way is no answer (rule 39).
        let is_good = |answer: &ReadAnswer| {
            let is_damaged = |block: &u32| answer.blocks[*block as usize].content == Content::Damaged;
            answer.blocks.len() == state.range.count() as usize
                && bad_blocks(cx.settings.id, state.range, answer).iter().all(is_damaged)
        };
        if let Some(answer) = answer.filter(is_good) {
            state.heard.insert(slot);
            state.answers.add(&answer);
        }
        self.decide_early(cx, read);
    }

    /// Goes on with a read whose members have all answered, or were waited for long enough.
    fn decide_early(&mut self, cx: &mut Context, read: u64) {
        let state = self.io.early.reads.get(&read);
        let Some(state) = state.filter(|state| matches!(state.stage, Stage::Asking)) else {
            return;
        };
        let (awaited, heard) = (state.awaited, state.heard);
        let needed = match cx.limits.early_read_of_one() {
            true => 1,
            false => cx.settings.quorums.seal(self.in_sync.len()),
        };
        let until = cx.after_waiting(state.began_at, cx.limits.reconcile_timeout);
        let is_overdue = until <= cx.now;
        if !awaited.is_empty() && !is_overdue {
            cx.timers.set_if_earlier(Timer::Early(self.index), until);
            if heard.or(awaited).len() >= needed {
                return;
            }
        }
        if heard.len() >= needed {
            // Later reads do not wait for these members, until they have answered.
            awaited.iter().for_each(|slot| self.replicas[slot].is_late = true);
            return self.settle(cx, read);
        }
        self.ask_early(cx, read, self.witnesses());
        if heard.or(self.io.early.reads[&read].awaited).len() < needed {
            self.defer_read(cx, read);
        }
    }

    /// Returns the newest versions if no later holder can find others. Else writes them back first (rule 70).
    fn settle(&mut self, cx: &mut Context, read: u64) {
        let state = &self.io.early.reads[&read];
        if state.answers.has_damage() {
            // Only a comparison tells whether the block is lost (rule 37).
            return self.defer_read(cx, read);
        }
        let is_everybody =
            self.vouchers().minus(state.heard).is_empty() && self.opening.repairs.are_covered_by(state.heard);
        // No write of these blocks is open (rule 15). So a version of this generation was acknowledged.
        let is_settled = |block: &Newest| {
            (is_everybody && block.is_agreed)
                || block.state.version.generation() == cx.holder.generation
                || cx.limits.no_write_back()
        };
        match state.answers.content(state.range, |block| !is_settled(block)) {
            content if content.is_empty() => self.end_early(cx, read),
            content => self.write_back(cx, read, content),
        }
    }

    /// Writes content back, or first asks the origin for a part of it.
    fn write_back(&mut self, cx: &mut Context, read: u64, content: OldContent) {
        if self.has_full_member(cx) || self.next_seq > cx.limits.writes_max || !self.is_early(cx) {
            return self.defer_read(cx, read);
        }
        let asked = content.wanted(cx).map(|range| (self.read_origin(cx, range), range));
        let state = self.io.early.reads.get_mut(&read).expect("the caller has it");
        if let Some((asked, range)) = asked {
            state.stage = Stage::Origin(asked, range, content);
            return;
        }
        let writes = content.into_writes();
        state.stage = Stage::Writing { left: writes.len() };
        if self.written_back == 0 {
            cx.notice(Notice::WritesBack { group: self.index });
        }
        for (range, data) in writes {
            self.written_back += u64::from(range.count());
            self.start_write(cx, Waiter::Read(read), cx.head(), range, data);
        }
    }

    /// The early read that has asked this of the origin.
    pub(super) fn early_asker(&self, asked: OriginRead) -> Option<u64> {
        let is_asker = |state: &EarlyRead| matches!(state.stage, Stage::Origin(own, ..) if own == asked);
        let mut reads = self.io.early.reads.iter();
        reads.find(|(_, state)| is_asker(state)).map(|(read, _)| *read)
    }

    /// The origin has answered an early read.
    pub(super) fn early_origin_read(&mut self, cx: &mut Context, read: u64, blocks: Option<OriginBlocks>) {
        let state = self.io.early.reads.get_mut(&read).expect("the caller has it");
        match (std::mem::replace(&mut state.stage, Stage::Asking), blocks) {
            (Stage::Origin(_, range, mut content), Some(blocks)) => {
                content.take_origin(range, blocks);
                self.write_back(cx, read, content);
            }
            _ => self.defer_read(cx, read),
        }
    }

    /// A write of a write-back is acknowledged.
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
        self.return_read(cx, state.op, state.range, state.began, state.answers.outcome());
        self.touch(cx);
    }
}
