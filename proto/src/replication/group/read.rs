//! Reads (rules 16 and 17). The fastest member that holds the newest acknowledged version of every block is asked, and
//! another one too if the answer is late. What comes is verified. Whether it may be returned is decided in `vouch`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::blank::Check;
use super::copy::damage::{birth_view, blocks_of};
use super::write::block_of;
use super::{Ask, Group, Lost, Mask, Slot};
use crate::block::{BlockState, Content, Cursor};
use crate::checksum::block_checksum;
use crate::frame::Class;
use crate::ids::{Layer, Version, VolumeId};
use crate::limits::BLOCK_BYTES;
use crate::message::{Blocks, Collect, Collected, Message, Read, ReadAnswer};
use crate::replication::api::{Listed, OpError, OpToken, Operation, Outcome, ReadOutcome, RequestId};
use crate::replication::attachment::Timer;
use crate::replication::attachment::context::Context;
use crate::table::Key;
use crate::time::Time;
use crate::units::BlockRange;

/// A read that has not ended.
pub(super) struct ReadState {
    pub(super) op: OpToken,
    pub(super) range: BlockRange,
    /// The number of the first request that was sent after it began.
    pub(super) began: RequestId,
    /// Members that were asked and have not answered.
    pub(super) asked: Mask,
    /// Members that were asked and gave no good answer for all of it.
    pub(super) tried: Mask,
    /// Those that have a damaged block of it; only the others are asked again later.
    pub(super) damaged: Mask,
    /// When it was submitted to a group that is served.
    pub(super) submitted_at: Time,
    /// Answers with a wrong checksum from members that call the blocks good (rule 39).
    doubts: u8,
    pub(super) asked_at: Time,
    pub(super) hedge_at: Option<Time>,
    /// The good blocks so far, once an answer did not have all of them.
    good: Option<Vec<Option<(BlockState, Bytes)>>>,
    /// For members that hold only a part of it: which blocks each of them held when it was asked.
    parts: BTreeMap<Slot, Vec<bool>>,
    /// For a status: what each member that was asked has listed so far. The first complete list is the answer.
    status: Option<BTreeMap<Slot, StatusSoFar>>,
    /// For a status that is an [`Operation::List`].
    above: Option<Version>,
    /// Lost blocks that answers have shown to be part of the head, each with the view in which it was born.
    lost: Vec<(Layer, BlockRange)>,
    /// Whether it is an [`Operation::ReadAhead`].
    is_ahead: bool,
    /// For the question whether the blocks are blank.
    pub(super) blank: Option<Check>,
    pub(super) result: Option<Result<Outcome, OpError>>,
}

impl ReadState {
    fn new(op: OpToken, range: BlockRange, began: RequestId, now: Time) -> ReadState {
        ReadState {
            op,
            range,
            began,
            asked: Mask::NONE,
            tried: Mask::NONE,
            damaged: Mask::NONE,
            doubts: 0,
            submitted_at: now,
            asked_at: now,
            hedge_at: None,
            good: None,
            lost: Vec::new(),
            parts: BTreeMap::new(),
            status: None,
            above: None,
            is_ahead: false,
            blank: None,
            result: None,
        }
    }

    /// Whether it is known to need a lost block. Only an answer tells whether the head inherits one.
    fn is_lost(&self, cx: &Context, lost: &Lost) -> bool {
        let is_still_lost = |(layer, block): &(Layer, BlockRange)| {
            cx.views
                .table
                .view_of_layer(*layer)
                .is_some_and(|view| lost.intersects(view, *block))
        };
        self.status.is_none() && (lost.is_sure(cx.head(), self.range) || self.lost.iter().any(is_still_lost))
    }

    /// Notes which blocks of an answer are lost. `part` has those that the member holds, unless it holds all.
    fn note_lost(&mut self, cx: &Context, lost: &mut Lost, answer: &ReadAnswer, part: Option<&[bool]>) {
        let blocks = blocks_of(self.range).zip(&answer.blocks).enumerate();
        for (_, (block, state)) in blocks.filter(|(i, _)| part.is_none_or(|part| part[*i])) {
            let layer = birth_view(cx, state);
            lost.saw(layer, block, state.version);
            if lost.intersects(layer, block) && !self.lost.contains(&(layer, block)) {
                self.lost.push((layer, block));
            }
        }
    }
}

/// How often a read is sent again after a wrong checksum before that member counts as tried.
const DOUBTS_MAX: u8 = 3;

/// The fewest blocks of a long read.
const LONG_BLOCKS_MIN: u32 = 32;
/// A stripe of 1 MiB: all long reads of it go to the same member.
const STRIPE_BLOCKS: u32 = 256;

/// Why a member gave no answer to a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadFailure {
    /// Its connection is over.
    Lost,
    /// It can't answer now.
    Later,
    /// Its device can't read the blocks.
    Unreadable,
}

struct StatusSoFar {
    from: Cursor,
    runs: Vec<(u32, Listed)>,
    /// The first block that is not in `runs`.
    next: u32,
}

impl StatusSoFar {
    fn new(range: BlockRange, layer: Layer) -> StatusSoFar {
        StatusSoFar {
            from: Cursor {
                chunk: range.chunk(),
                layer,
                block: range.start(),
            },
            runs: Vec::new(),
            next: range.start(),
        }
    }

    /// Where the next page starts. The head may have another number than at the last page.
    fn ask(&mut self, head: Layer) -> Cursor {
        self.from.layer = head;
        self.from
    }

    fn push(&mut self, until: u32, listed: Listed) {
        let count = until.saturating_sub(self.next);
        if count == 0 {
            return;
        }
        self.next = until;
        match self.runs.last_mut() {
            Some((last, kind)) if *kind == listed => *last += count,
            _ => self.runs.push((count, listed)),
        }
    }
}

impl Group {
    pub(super) fn start_read(&mut self, cx: &mut Context, op: OpToken, operation: &Operation) {
        let range = operation.range();
        assert!(
            self.phase.is_serving() || matches!(operation, Operation::Confirm { .. }),
            "one member is read only in a served group"
        );
        let above = match operation {
            Operation::List { above, .. } => Some(*above),
            _ => None,
        };
        assert!(
            above.is_some() || !self.is_written(range),
            "a read of {range} was submitted while a write to it was in flight"
        );
        let read = self.io.next_read;
        self.io.next_read += 1;
        let state = ReadState {
            status: matches!(operation, Operation::Status { .. } | Operation::List { .. }).then(BTreeMap::new),
            above,
            is_ahead: matches!(operation, Operation::ReadAhead { .. }),
            blank: matches!(operation, Operation::Blank { .. }).then(|| Check::new(self.next_seq)),
            result: matches!(operation, Operation::Confirm { .. }).then_some(Ok(Outcome::Confirmed)),
            ..ReadState::new(op, range, cx.requests.next(), cx.now)
        };
        let is_known = state.result.is_some();
        self.io.reads.insert(read, state);
        if is_known {
            return self.finish_read(cx, read);
        }
        self.ask_read(cx, read);
    }

    /// Returns what an early read has found, once enough members vouch for a read that began with this request number.
    pub(super) fn return_read(
        &mut self,
        cx: &mut Context,
        op: OpToken,
        range: BlockRange,
        began: RequestId,
        found: ReadOutcome,
    ) {
        let read = self.io.next_read;
        self.io.next_read += 1;
        let state = ReadState {
            result: Some(Ok(Outcome::Read(found))),
            ..ReadState::new(op, range, began, cx.now)
        };
        self.io.reads.insert(read, state);
        self.finish_read(cx, read);
    }

    /// Asks the fastest member that may answer and was not asked yet.
    pub(super) fn ask_read(&mut self, cx: &mut Context, read: u64) {
        let Some(state) = self.io.reads.get(&read) else { return };
        if state.result.is_some() {
            return;
        }
        if state.blank.is_some() {
            return self.ask_blank(cx, read);
        }
        let is_lost = state.is_lost(cx, &self.lost);
        if is_lost && (!self.may_find_lost() || cx.limits.lost_too_early()) {
            return self.read_out_of_members(cx, read);
        }
        let mut holders = self.head_holders(cx, state.range);
        if cx.limits.read_from_lagging() {
            let lagging = self.joined().and(self.in_sync).minus(holders);
            holders = if lagging.is_empty() { holders } else { lagging };
        }
        let candidates = holders.minus(state.tried).minus(state.asked);
        let Some(slot) = self.best_reader(cx, candidates, state.range) else {
            return self.ask_for_parts(cx, read);
        };
        if state.asked.is_empty() && state.tried.is_empty() {
            let began = state.began;
            self.prepare_to_vouch(cx, began, slot);
        }
        self.ask_reader(cx, read, slot);
    }

    /// No other member holds all of it. Members that do so together are asked, each for its part: the fastest first,
    /// and no more than needed. A status comes from the member that holds most, and the rest counts as data.
    fn ask_for_parts(&mut self, cx: &mut Context, read: u64) {
        let state = &self.io.reads[&read];
        let others = self.joined().and(self.sources()).minus(state.tried).minus(state.asked);
        let with_part = |slot| (slot, self.held(cx, slot, state.range));
        let mut parts: Vec<(Slot, Vec<bool>)> = others.iter().map(with_part).collect();
        let is_enough = if state.status.is_some() {
            parts.sort_by_key(|(_, held)| held.iter().filter(|held| !**held).count());
            parts.truncate(1);
            parts.iter().any(|(_, held)| held.contains(&true))
        } else {
            parts.sort_by_key(|(slot, _)| cx.members[self.replicas[*slot].member].latency.expected_ns());
            let mut missing = match &state.good {
                Some(good) => good.iter().map(Option::is_none).collect(),
                None => vec![true; state.range.count() as usize],
            };
            parts.retain(|(_, held)| cover(&mut missing, held));
            !missing.contains(&true)
        };
        if !is_enough {
            return self.read_out_of_members(cx, read);
        }
        let began = state.began;
        self.prepare_to_vouch(cx, began, parts[0].0);
        for (slot, held) in parts {
            let state = self.io.reads.get_mut(&read).expect("it was there");
            state.parts.insert(slot, held);
            self.ask_reader(cx, read, slot);
        }
    }

    /// Sends a read to this member; for a status, the request for the next page of its list.
    fn ask_reader(&mut self, cx: &mut Context, read: u64, slot: Slot) {
        let layer = cx.head();
        let (holder, index) = (cx.holder, self.index);
        let state = self.io.reads.get_mut(&read).expect("the caller looked");
        let range = state.range;
        let message = match &mut state.status {
            None => Message::Read(Read {
                holder,
                group: index,
                layer,
                range,
                blocks: Blocks::Shown,
            }),
            Some(lists) => Message::Collect(Collect {
                holder,
                group: index,
                from: lists
                    .entry(slot)
                    .or_insert_with(|| StatusSoFar::new(range, layer))
                    .ask(layer),
                to: Cursor::behind(layer, &range),
                above: state.above.unwrap_or_default(),
                blocks: Blocks::Shown,
            }),
        };
        self.send(cx, Mask::one(slot), Class::Guest, message, Ask::Read { read });
        let hedge_after = {
            let member = &cx.members[self.replicas[slot].member];
            member.latency.hedge_after(&cx.limits)
        };
        let is_lost = self.lost.touches(range);
        let state = self.io.reads.get_mut(&read).expect("it was there");
        state.asked.insert(slot);
        state.asked_at = cx.now;
        // A list may take a device longer than the reads by which latency is measured, and so may blocks that it could
        // not read before.
        let takes_long = state.status.is_some() || is_lost;
        let hedge_after = if takes_long { cx.limits.hedge_max } else { hedge_after };
        state.hedge_at = Some(cx.now + hedge_after);
        cx.timers.set_if_earlier(Timer::Hedge(self.index), cx.now + hedge_after);
    }

    /// The member to ask: the fastest. But long reads of the same part of a volume go to the same member, unless it is
    /// much slower. So sequential reads use all devices, and each device finds what it has compacted for them.
    pub(super) fn best_reader(&self, cx: &Context, candidates: Mask, range: BlockRange) -> Option<Slot> {
        let expected_ns = |slot: Slot| {
            let member = &cx.members[self.replicas[slot].member];
            member.latency.expected_ns()
        };
        let fastest = candidates.iter().min_by_key(|slot| (expected_ns(*slot), *slot))?;
        if range.count() < LONG_BLOCKS_MIN {
            return Some(fastest);
        }
        let stripe = (range.chunk().0 + range.start() / STRIPE_BLOCKS) as usize;
        let slots = self.replicas.len();
        let usual = candidates.iter().min_by_key(|slot| (slot.place() + stripe) % slots)?;
        // Zero says that nothing was measured yet.
        let least = expected_ns(fastest);
        let is_slow = least > 0 && expected_ns(usual) > least.saturating_mul(2);
        Some(if is_slow { fastest } else { usual })
    }

    /// Asks other members for reads that take unusually long. All reads share a timer, because nearly all have ended
    /// when it is due.
    pub(crate) fn hedge_reads(&mut self, cx: &mut Context) {
        let now = cx.now;
        let due = self
            .io
            .reads
            .iter()
            .filter(|(_, state)| state.hedge_at.is_some_and(|at| at <= now));
        let due: Vec<u64> = due.map(|(read, _)| *read).collect();
        due.into_iter().for_each(|read| self.hedge_read(cx, read));
        let next = self.io.reads.values().filter_map(|state| state.hedge_at).min();
        if let Some(at) = next {
            cx.timers.set_if_earlier(Timer::Hedge(self.index), at);
        }
    }

    /// No member is left to ask. If all have a damaged block, no good copy exists, and the read fails. If the block is
    /// known to be lost, the read fails too. But it waits for a missing member that may have the block, and for one that
    /// is away and not given up yet.
    fn read_out_of_members(&mut self, cx: &mut Context, read: u64) {
        let all = self.in_sync;
        // A member that is away may be able to read a lost block by now, because an error may pass.
        let away = match self.may_find_lost() {
            true => all.minus(self.joined()).minus(self.given_up(cx)),
            false => Mask::NONE,
        };
        let state = self.io.reads.get_mut(&read).expect("the caller has it");
        if state.is_ahead {
            // A member that is only slow gets the longest hedge. Otherwise the guest would read the same blocks again.
            let until = state.asked_at + cx.limits.hedge_max;
            if !state.asked.is_empty() && cx.now < until {
                state.hedge_at = Some(until);
                return cx.timers.set_if_earlier(Timer::Hedge(self.index), until);
            }
            state.result = Some(Ok(Outcome::Skipped));
            return self.finish_read(cx, read);
        }
        let may_come = all.iter().any(|slot| self.replicas[slot].may_have_lost);
        let is_lost = state.is_lost(cx, &self.lost) && !may_come;
        if is_lost && !away.minus(state.damaged).is_empty() {
            // No event wakes the read when the member is given up. So a timer does.
            self.io.reads_wait = true;
            return self.arm_retry(cx);
        }
        if is_lost || all.minus(state.damaged).is_empty() && state.asked.is_empty() {
            state.result = Some(Err(OpError::Damaged));
            return self.finish_read(cx, read);
        }
        self.io.reads_wait |= state.asked.is_empty();
    }

    /// The members that were asked take unusually long: asks another one.
    fn hedge_read(&mut self, cx: &mut Context, read: u64) {
        let Some(state) = self.io.reads.get_mut(&read) else {
            return;
        };
        state.hedge_at = None;
        if state.result.is_some() {
            return;
        }
        let (asked, since) = (state.asked, state.asked_at);
        let silent: Duration = cx.now.saturating_since(since);
        for slot in asked.iter() {
            let member = self.replicas[slot].member;
            cx.members[member].latency.silent_for(silent);
        }
        self.ask_read(cx, read);
    }

    /// Puts all reads back into the queue of operations, even if members were asked for them.
    pub(super) fn queue_reads(&mut self, cx: &mut Context) {
        self.io.held_reads.clear();
        // The comparison that follows may raise the base.
        self.io.blank = None;
        for state in std::mem::take(&mut self.io.reads).into_values() {
            let range = state.range;
            let operation = match state.status {
                None if state.is_ahead => {
                    cx.done(state.op, Ok(Outcome::Skipped));
                    continue;
                }
                None if state.blank.is_some() => Operation::Blank { range },
                None if state.result == Some(Ok(Outcome::Confirmed)) => Operation::Confirm { range },
                None => Operation::Read { range },
                Some(_) => state
                    .above
                    .map_or(Operation::Status { range }, |above| Operation::List { range, above }),
            };
            self.io.queued.push_back((state.op, operation));
        }
    }

    /// Whether a read has waited for a while for a block that no member of `I` is known to hold. That happens when
    /// all their dirty maps are coarse there.
    pub(crate) fn has_starved_read(&self, cx: &Context) -> bool {
        let is_held = |block: BlockRange| {
            let is_shown = |layer| cx.inherits(cx.head(), layer);
            let mut members = self.in_sync.iter();
            members.any(|slot| self.replicas[slot].holds_all(block, is_shown))
        };
        let is_starved = |state: &ReadState| {
            state.asked.is_empty()
                && state.result.is_none()
                && state.status.is_none()
                && cx.now.saturating_since(state.submitted_at) >= cx.limits.health_interval
                && !blocks_of(state.range).all(is_held)
        };
        self.io.reads_wait && self.io.reads.values().any(is_starved)
    }

    /// Asks a member for every read that has no open request.
    pub(super) fn ask_idle_reads(&mut self, cx: &mut Context) {
        self.io.reads_wait = false;
        let idle: Vec<u64> = {
            let reads = self.io.reads.iter();
            let idle = reads.filter(|(_, state)| state.asked.is_empty() && state.result.is_none());
            idle.map(|(read, _)| *read).collect()
        };
        for read in idle {
            self.ask_read(cx, read);
        }
        self.finish_held_reads(cx);
    }

    /// Whether reads wait until members vouch for them.
    pub(crate) fn holds_reads(&self) -> bool {
        !self.io.held_reads.is_empty()
    }

    /// Ends reads that have their result, if enough members vouch for them by now.
    pub(crate) fn finish_held_reads(&mut self, cx: &mut Context) {
        if self.io.held_reads.is_empty() {
            return;
        }
        let held: Vec<u64> = self.io.held_reads.iter().copied().collect();
        for read in held {
            self.finish_read(cx, read);
        }
    }

    /// A member's answer to a read.
    pub(super) fn read_answered(&mut self, cx: &mut Context, read: u64, slot: Slot, answer: ReadAnswer) {
        let volume = cx.settings.id;
        let may_find_lost = self.may_find_lost();
        let Some(state) = self.io.reads.get_mut(&read) else {
            return;
        };
        state.asked.remove(slot);
        let part = state.parts.remove(&slot);
        if state.result.is_some() {
            return;
        }
        let touches_lost = self.lost.touches(state.range);
        if touches_lost {
            state.note_lost(cx, &mut self.lost, &answer, part.as_deref());
        }
        if !may_find_lost && state.is_lost(cx, &self.lost) {
            return self.ask_read(cx, read);
        }
        if state.blank.is_some() || answer.blocks.len() != state.range.count() as usize {
            return self.read_failed(cx, read, slot, ReadFailure::Later);
        }
        let mut bad = bad_blocks(volume, state.range, &answer);
        if let Some(part) = &part {
            bad.retain(|i| part[*i as usize]);
        }
        if cx.limits.answer_unverified() {
            bad.retain(|i| answer.blocks[*i as usize].content == Content::Damaged);
        }
        // The member has verified what it sent, so the content was spoilt on the way: this member is asked again, then
        // others are. A block that a member calls good is never noted as damaged for that (rule 39).
        let denied = |block: &u32| answer.blocks[*block as usize].content != Content::Damaged;
        if bad.iter().any(denied) && state.doubts < DOUBTS_MAX {
            state.doubts += 1;
            return self.ask_read(cx, read);
        }
        if !bad.is_empty() && bad.iter().all(denied) {
            return self.read_failed(cx, read, slot, ReadFailure::Later);
        }
        if bad.is_empty() && state.good.is_none() && part.is_none() && !touches_lost {
            let (blocks, bytes) = (answer.blocks, answer.bytes);
            state.result = Some(Ok(Outcome::Read(ReadOutcome { blocks, bytes })));
            return self.finish_read(cx, read);
        }
        self.merge(cx, read, slot, answer, &bad, part.as_deref());
    }

    /// Puts the good blocks of several members together. From one that holds only a part, only that part is used.
    fn merge(
        &mut self,
        cx: &mut Context,
        read: u64,
        slot: Slot,
        answer: ReadAnswer,
        bad: &[u32],
        part: Option<&[bool]>,
    ) {
        let range = self.io.reads[&read].range;
        for (i, block) in blocks_of(range).enumerate() {
            if part.is_some_and(|part| !part[i]) {
                continue;
            }
            let layer = birth_view(cx, &answer.blocks[i]);
            if !bad.contains(&(i as u32)) {
                self.found_again(cx, self.in_sync.minus(Mask::one(slot)), layer, block);
            } else if answer.blocks[i].content == Content::Damaged {
                self.note_damage(cx, slot, layer, block);
            }
        }
        self.touch(cx);
        let state = self.io.reads.get_mut(&read).expect("the caller has it");
        let count = state.range.count() as usize;
        let good = state.good.get_or_insert_with(|| vec![None; count]);
        let mut data = 0;
        for (i, block) in answer.blocks.iter().enumerate() {
            let content = if let Content::Data(_) = block.content {
                data += 1;
                block_of(&answer.bytes, data - 1).unwrap_or_default()
            } else {
                Bytes::new()
            };
            let is_held = part.is_none_or(|part| part[i]);
            if is_held && !bad.contains(&(i as u32)) && good[i].is_none() {
                good[i] = Some((*block, content));
            }
        }
        if !bad.is_empty() {
            state.tried.insert(slot);
        }
        if part.is_none() {
            state.damaged.insert(slot);
        }
        if good.iter().any(Option::is_none) {
            if !bad.is_empty() {
                // A member that held only a part may have more of it later.
                self.arm_retry(cx);
            } else if !state.asked.is_empty() {
                // The rest is on its way.
                return;
            }
            return self.ask_read(cx, read);
        }
        let blocks = good.iter().flatten().map(|(block, _)| *block).collect();
        let bytes = good.iter().flatten().map(|(_, bytes)| bytes.clone());
        let bytes = bytes.filter(|bytes| !bytes.is_empty()).collect();
        state.result = Some(Ok(Outcome::Read(ReadOutcome { blocks, bytes })));
        self.finish_read(cx, read);
    }

    /// A page of a member's list, for a status.
    pub(super) fn status_answered(&mut self, cx: &mut Context, read: u64, slot: Slot, page: &Collected) {
        let Some(state) = self.io.reads.get_mut(&read) else {
            return;
        };
        state.asked.remove(slot);
        if state.result.is_some() {
            return;
        }
        if state.blank.is_some() {
            return self.blank_listed(cx, read, slot, page);
        }
        let range = state.range;
        let Some(status) = state.status.as_mut().and_then(|lists| lists.get_mut(&slot)) else {
            return;
        };
        let (from, layer) = (status.from, status.from.layer);
        for run in &page.runs {
            let Some(part) = run.range.intersection(&range).filter(|_| run.layer == layer) else {
                continue;
            };
            status.push(part.start(), Listed::Nothing);
            status.push(part.end(), Listed::of(run.state.content));
        }
        let more = page.next.filter(|next| {
            (next.chunk, next.layer) == (range.chunk(), layer) && next.block < range.end() && *next > from
        });
        if let Some(next) = more {
            status.from = next;
            return self.go_on_listing(cx, read, slot);
        }
        status.push(range.end(), Listed::Nothing);
        let mut runs = std::mem::take(&mut status.runs);
        if let Some(held) = state.parts.remove(&slot) {
            runs = with_unlisted(&runs, &held);
        }
        state.result = Some(Ok(match state.above {
            None => Outcome::Status(with_data(&runs)),
            // The member may have an old version of a lost block. A rollback may have left the line of `above`.
            Some(above) if self.lost.touches(range) || !is_on_path(cx, above) => {
                Outcome::Listed(vec![(range.count(), Listed::Data)])
            }
            Some(_) => Outcome::Listed(runs),
        }));
        self.finish_read(cx, read);
    }

    /// The next page comes from the same member: pages of different members don't fit together.
    fn go_on_listing(&mut self, cx: &mut Context, read: u64, slot: Slot) {
        let state = &self.io.reads[&read];
        if state.parts.contains_key(&slot) || self.head_holders(cx, state.range).contains(slot) {
            self.ask_reader(cx, read, slot);
        } else {
            self.read_failed(cx, read, slot, ReadFailure::Lost);
        }
    }

    /// A member could not answer a read.
    pub(super) fn read_failed(&mut self, cx: &mut Context, read: u64, slot: Slot, failure: ReadFailure) {
        let Some(state) = self.io.reads.get_mut(&read) else {
            return;
        };
        state.asked.remove(slot);
        state.parts.remove(&slot);
        if state.blank.is_some() && state.result.is_none() {
            return self.end_blank(cx, read, false);
        }
        match failure {
            ReadFailure::Lost => {}
            ReadFailure::Later => state.tried.insert(slot),
            ReadFailure::Unreadable => {
                state.tried.insert(slot);
                state.damaged.insert(slot);
            }
        }
        if let Some(lists) = &mut state.status {
            lists.remove(&slot);
        }
        if state.asked.is_empty() {
            self.ask_read(cx, read);
        }
        if failure == ReadFailure::Later {
            self.arm_retry(cx);
        }
    }

    /// Members that could not answer a while ago are asked again.
    pub(super) fn retry_reads(&mut self, cx: &mut Context) {
        for state in self.io.reads.values_mut() {
            if state.asked.is_empty() {
                state.tried = state.damaged;
            }
        }
        self.ask_idle_reads(cx);
    }

    /// Ends a read that has its result, if enough members vouch for it; asks them otherwise.
    pub(super) fn finish_read(&mut self, cx: &mut Context, read: u64) {
        let Some(state) = self.io.reads.get(&read) else {
            return;
        };
        if state.result.is_none() {
            return;
        }
        let began = state.began;
        if !state.is_ahead && !self.is_vouched(cx, began) {
            self.io.held_reads.insert(read);
            cx.may_hold_reads = true;
            self.watch(cx);
            return self.ask_to_vouch(cx, began, None);
        }
        assert!(cx.fenced.is_none(), "nothing is read after a newer attachment was seen");
        self.io.held_reads.remove(&read);
        let state = self.io.reads.remove(&read).expect("it was there");
        let has_no_blocks = matches!(state.result, Some(Ok(Outcome::Confirmed | Outcome::Skipped)));
        if state.status.is_none() && state.blank.is_none() && !has_no_blocks {
            cx.note_guest(true, state.range.count(), state.submitted_at);
        }
        cx.done(state.op, state.result.expect("checked above"));
        self.renew_grants(cx);
    }
}

/// Takes the blocks that a member holds out of `missing`. Returns whether there were any.
fn cover(missing: &mut [bool], held: &[bool]) -> bool {
    let mut helps = false;
    for (missing, held) in missing.iter_mut().zip(held) {
        helps |= *missing && *held;
        *missing &= !held;
    }
    helps
}

/// Whether a version belongs to the head, or to a view from which it descends.
fn is_on_path(cx: &Context, version: Version) -> bool {
    let table = &cx.views.table;
    table
        .view_of_version(version)
        .is_some_and(|view| table.descends_from(table.head(), view))
}

/// A list as runs with and without data.
fn with_data(runs: &[(u32, Listed)]) -> Vec<(u32, bool)> {
    let alike = runs.chunk_by(|a, b| (a.1 == Listed::Data) == (b.1 == Listed::Data));
    alike
        .map(|runs| (runs.iter().map(|run| run.0).sum(), runs[0].1 == Listed::Data))
        .collect()
}

/// The list of a member that holds only a part: the rest may not be a hole, so it counts as data.
fn with_unlisted(runs: &[(u32, Listed)], held: &[bool]) -> Vec<(u32, Listed)> {
    let listed = runs
        .iter()
        .flat_map(|(count, data)| std::iter::repeat_n(*data, *count as usize));
    let data: Vec<Listed> = listed
        .zip(held)
        .map(|(kind, held)| if *held { kind } else { Listed::Data })
        .collect();
    let runs = data.chunk_by(|a, b| a == b);
    runs.map(|run| (run.len() as u32, run[0])).collect()
}

/// The blocks of an answer that can't be used: damaged at the member, or with a wrong checksum.
pub(super) fn bad_blocks(volume: VolumeId, range: BlockRange, answer: &ReadAnswer) -> Vec<u32> {
    let mut bad = Vec::new();
    let mut data = answer.bytes.iter().flat_map(|piece| piece.chunks_exact(BLOCK_BYTES));
    for (block, i) in answer.blocks.iter().zip(0..range.count()) {
        let good = match block.content {
            Content::Absent | Content::Zero => true,
            Content::Damaged => false,
            Content::Data(checksum) => data
                .next()
                .is_some_and(|content| block_checksum(volume, range.volume_block(i), content) == checksum),
        };
        if !good {
            bad.push(i);
        }
    }
    bad
}
