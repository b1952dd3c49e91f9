//! Records every client operation on the volumes with its result, and checks the consistency guarantees over the
//! complete history.

pub mod images;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use cairn_proto::ids::{Generation, VolumeId};
use cairn_proto::limits::SECTOR_BYTES;
use cairn_proto::time::Time;

use super::linear::{self, BlockContent, BlockOp, Effect, Instant, Sectors, Verdict};
use super::pattern::{SECTORS_PER_BLOCK, Writer, ZEROES, writer_in};

/// Sequence number of a client operation in the history, starting at 1.
pub type OpNumber = Writer;

/// Operations with more blocks than this are checked only in blocks that shorter operations touch too.
const LONG_BLOCKS: u64 = 1024;

/// The kind of a client operation, as far as the checker is concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpKind {
    /// Reads sectors.
    Read,
    /// Writes a pattern that identifies the operation.
    Write,
    /// Zeroes sectors, by a discard or by writing zeroes.
    Zero,
    /// Has no effect on block contents: a flush, or a block status query.
    Other,
}

/// Outcome of a client operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum End {
    /// Succeeded under this generation.
    Done(Generation),
    /// Failed with this error. The operation may or may not have taken effect.
    Error(String),
}

/// One client operation in the history, with its invocation and its result.
#[derive(Clone, Debug)]
pub struct Op {
    /// Sequence number in the history.
    pub number: OpNumber,
    /// The client session that issued the operation. The caller assigns the numbers.
    pub session: u32,
    /// The target volume.
    pub volume: VolumeId,
    /// The kind of operation.
    pub kind: OpKind,
    /// First sector.
    pub sector: u64,
    /// Length in sectors.
    pub sectors: u64,
    /// Time of the invocation, as a logical timestamp and in virtual time.
    pub called: (Instant, Time),
    /// The session's generation at the invocation, or `None` if the session had not attached yet.
    pub called_under: Option<Generation>,
    /// Time and outcome of the response.
    pub ended: Option<(Instant, Time, End)>,
    /// For a completed read: the writer of each sector.
    pub seen: Vec<Writer>,
}

impl Op {
    /// The blocks that the operation touches, wholly or in part.
    pub fn blocks(&self) -> Range<u64> {
        let per_block = SECTORS_PER_BLOCK as u64;
        self.sector / per_block..(self.sector + self.sectors).div_ceil(per_block)
    }

    /// The sectors of `block` that the operation covers, and their positions within the operation.
    fn part(&self, block: u64) -> (Sectors, impl Iterator<Item = (usize, usize)> + use<>) {
        let start = block * SECTORS_PER_BLOCK as u64;
        let from = self.sector;
        let to = self.sector + self.sectors;
        let covered = (0..SECTORS_PER_BLOCK).filter_map(move |s| {
            let sector = start + s as u64;
            (from..to).contains(&sector).then(|| (s, (sector - from) as usize))
        });
        let bits = covered.clone().fold(0, |bits, (s, _)| bits | 1 << s);
        (bits, covered)
    }

    fn done(&self) -> Option<(Instant, Generation)> {
        match self.ended {
            Some((at, _, End::Done(generation))) => Some((at, generation)),
            _ => None,
        }
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Op {
            number,
            session,
            volume,
            kind,
            sector,
            sectors,
            ..
        } = self;
        write!(
            f,
            "op {number} session {session} volume {volume} {kind:?} sectors {sector}+{sectors}"
        )?;
        write!(f, " called #{} {:?}", self.called.0, self.called.1)?;
        match &self.ended {
            None => write!(f, ", no answer")?,
            Some((at, time, End::Done(generation))) => {
                write!(f, ", done #{at} {time:?} under generation {generation}")?
            }
            Some((at, time, End::Error(words))) => write!(f, ", failed #{at} {time:?}: {words}")?,
        }
        if !self.seen.is_empty() {
            write!(f, ", saw {:?}", self.seen)?;
        }
        Ok(())
    }
}

/// A violation of one of Cairn's guarantees (*promises*), with the evidence for it.
#[derive(Clone, Debug)]
pub struct Violation {
    /// Stable name of the violated guarantee.
    pub promise: &'static str,
    /// Description of the violation.
    pub message: String,
    /// Time of the violation.
    pub at: Time,
    /// The operations that show the violation.
    pub story: Vec<String>,
}

/// The history of all client operations in one test run.
#[derive(Default)]
pub struct History {
    /// The highest operation number that `settle` has dropped from the history.
    settled: OpNumber,
    /// Contents of the non-zero blocks at the last `settle`.
    held: BTreeMap<(VolumeId, u64), BlockContent>,
    ops: Vec<Op>,
    instant: Instant,
    sessions: BTreeMap<u32, Attachments>,
    /// Sessions whose reads may have written their blocks back (rule 70).
    writing_back: BTreeSet<u32>,
    images: images::Images,
}

/// Generations of the first and the latest attachment of a client session.
#[derive(Clone, Copy)]
struct Attachments {
    first: Generation,
    latest: Generation,
}

impl History {
    /// The operations since the last [`settle`](Self::settle), by number.
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Whether the write `writer` may be the newest content of `block` although no client has observed it. That
    /// requires that the write was never acknowledged, and that no later attachment has completed an operation on the
    /// block, which would have made all members equal. The write must also belong to another session than `asker`, the
    /// operation being checked.
    pub fn is_open_and_newest(&self, writer: OpNumber, block: u64, asker: OpNumber) -> bool {
        let asker = self.op(asker);
        let is_other = |write: &Op| (write.volume, write.session) != (asker.volume, asker.session);
        self.is_open_at_the_end(writer, block) && is_other(self.op(writer))
    }

    /// Like `is_open_and_newest`, but without an operation that asks. For checks at the end of the run, when all
    /// attachments have ended.
    pub fn is_open_at_the_end(&self, writer: OpNumber, block: u64) -> bool {
        if writer <= self.settled || (writer - self.settled) as usize > self.ops.len() {
            return false;
        }
        let write = self.op(writer);
        if matches!(write.ended, Some((_, _, End::Done(_)))) {
            return false;
        }
        let Some(Attachments { latest, .. }) = self.sessions.get(&write.session) else {
            return false;
        };
        let mut later = self.ops.iter().filter(|op| op.volume == write.volume);
        !later.any(|op| {
            let newer = op.done().is_some_and(|(_, by)| by > *latest);
            newer && op.kind != OpKind::Other && op.blocks().contains(&block)
        })
    }

    /// Whether `block` was overwritten by an acknowledged operation that was invoked after `writer` had ended.
    pub fn is_replaced(&self, writer: OpNumber, volume: VolumeId, block: u64) -> bool {
        let later = self.span_of(writer).1..Instant::MAX;
        self.overwrites_within(volume, block, later).next().is_some()
    }

    /// Returns when `writer` was invoked, and when it ended or else `Instant::MAX`. Both are 0 if it was dropped.
    fn span_of(&self, writer: OpNumber) -> (Instant, Instant) {
        let index = writer.checked_sub(self.settled + 1);
        let op = index.and_then(|index| self.ops.get(index as usize));
        op.map_or((0, 0), |op| {
            (op.called.0, op.ended.as_ref().map_or(Instant::MAX, |(at, ..)| *at))
        })
    }

    /// Iterates over the operations that change `block`, and were invoked and acknowledged within `window`.
    fn overwrites_within(&self, volume: VolumeId, block: u64, window: Range<Instant>) -> impl Iterator<Item = &Op> {
        self.ops.iter().filter(move |op| {
            matches!(op.kind, OpKind::Write | OpKind::Zero)
                && op.volume == volume
                && op.called.0 > window.start
                && matches!(op.ended, Some((at, _, End::Done(_))) if at < window.end)
                && op.blocks().contains(&block)
        })
    }

    /// Returns the operation with this number, which [`settle`](Self::settle) must not have dropped yet.
    pub fn op(&self, number: OpNumber) -> &Op {
        &self.ops[(number - self.settled) as usize - 1]
    }

    fn op_mut(&mut self, number: OpNumber) -> &mut Op {
        &mut self.ops[(number - self.settled) as usize - 1]
    }

    /// Drops all operations after they have been checked. From now on blocks start with the contents in `held`, or with
    /// zeroes if they are not listed. Every operation must have ended, or belong to a superseded attachment, so that
    /// none can take effect later.
    pub fn settle(&mut self, held: BTreeMap<(VolumeId, u64), BlockContent>) {
        self.settled += OpNumber::try_from(self.ops.len()).expect("histories are short");
        self.ops.clear();
        self.held = held;
    }

    fn tick(&mut self) -> Instant {
        self.instant += 1;
        self.instant
    }

    /// Records the invocation of an operation, and returns its number.
    pub fn call(&mut self, now: Time, session: u32, volume: VolumeId, kind: OpKind, place: (u64, u64)) -> OpNumber {
        let called = (self.tick(), now);
        let count = OpNumber::try_from(self.ops.len() + 1).expect("histories are short");
        let number = self.settled.checked_add(count).expect("fewer operations than numbers");
        let (sector, sectors) = place;
        self.ops.push(Op {
            number,
            session,
            volume,
            kind,
            sector,
            sectors,
            called,
            called_under: self.sessions.get(&session).map(|had| had.latest),
            ended: None,
            seen: Vec::new(),
        });
        number
    }

    /// Records that `session` has attached with `generation`.
    pub fn attached(&mut self, session: u32, generation: Generation) {
        let first = self.sessions.get(&session).map_or(generation, |had| had.first);
        let latest = generation;
        self.sessions.insert(session, Attachments { first, latest });
    }

    /// Records that the reads of `session` write blocks back. Changed-block lists may include these blocks.
    pub fn writes_back(&mut self, session: u32) {
        self.writing_back.insert(session);
    }

    /// Records a successful response. Fails if a read returns data that was never written to that location.
    pub fn done(
        &mut self,
        now: Time,
        number: OpNumber,
        generation: Generation,
        read: &[Bytes],
    ) -> Result<(), Violation> {
        let at = self.tick();
        let op = self.op_mut(number);
        assert!(op.ended.is_none(), "operation {number} was answered twice");
        op.ended = Some((at, now, End::Done(generation)));
        let session = op.session;
        self.attached(session, generation);
        self.note_seen(now, number, read)
    }

    /// Records the writer of each sector of a read.
    fn note_seen(&mut self, now: Time, number: OpNumber, read: &[Bytes]) -> Result<(), Violation> {
        let line = self.line_of(self.op(number).volume);
        let op = self.op_mut(number);
        if op.kind != OpKind::Read {
            return Ok(());
        }
        let broken = |message| {
            Err(Violation {
                promise: "reads return what was written",
                message,
                at: now,
                story: vec![],
            })
        };
        let length: usize = read.iter().map(Bytes::len).sum();
        if length as u64 != op.sectors * SECTOR_BYTES as u64 {
            return broken(format!(
                "operation {number} asked for {} sectors and got {length} bytes",
                op.sectors
            ));
        }
        let joined;
        let content: &[u8] = match read {
            [one] => one,
            many => {
                joined = many.concat();
                &joined
            }
        };
        for (sector, number) in content.as_chunks::<SECTOR_BYTES>().0.iter().zip(op.sector..) {
            match writer_in(&line, number, sector) {
                Ok(writer) => op.seen.push(writer),
                Err(words) => return broken(format!("operation {}: {words}", op.number)),
            }
        }
        Ok(())
    }

    /// Records a read that was served as a probe, without an attachment. A probe may see an unacknowledged write that
    /// vanishes later, so it is left out of the linearizability check. But it must not see data that the session
    /// `source` had already overwritten.
    pub fn probed(
        &mut self,
        now: Time,
        number: OpNumber,
        read: &[Bytes],
        source: Option<u32>,
    ) -> Result<(), Violation> {
        self.failed(now, number, "it was done as a probe".to_string());
        self.note_seen(now, number, read)?;
        let seen = std::mem::take(&mut self.op_mut(number).seen);
        let probe = self.op(number);
        let is_before = |first: &Op, second: &Op| first.done().is_some_and(|(at, _)| at < second.called.0);
        let writes = self
            .ops
            .iter()
            .filter(|op| Some(op.session) == source && op.kind == OpKind::Write && is_before(op, probe));
        for write in writes {
            let covered = write.sector..write.sector + write.sectors;
            let mut writers = seen
                .iter()
                .zip(probe.sector..)
                .filter(|(_, sector)| covered.contains(sector));
            if writers.any(|(writer, _)| *writer != ZEROES && is_before(self.op(*writer), write)) {
                return Err(Violation {
                    promise: "a follower reads what its source has written",
                    message: format!("{probe} saw {seen:?} after {write}"),
                    at: now,
                    story: vec![],
                });
            }
        }
        Ok(())
    }

    /// Records an error response.
    pub fn failed(&mut self, now: Time, number: OpNumber, words: String) {
        let at = self.tick();
        let op = self.op_mut(number);
        assert!(op.ended.is_none(), "operation {number} was answered twice");
        op.ended = Some((at, now, End::Error(words)));
    }

    /// Checks the whole history: each block behaves as a register, and no older holder gets an acknowledgement after a
    /// newer one. `group_of` maps a block to its group.
    pub fn check(&self, group_of: &dyn Fn(VolumeId, u64) -> u8) -> Result<Checked, Violation> {
        let first = self.first_completions(group_of);
        self.one_writer_at_a_time(&first, group_of)?;
        let mut blocks = self.by_block(&first, group_of);
        let undecided = self.add_restores(&mut blocks);
        let mut checked = Checked {
            blocks: blocks.len(),
            undecided,
        };
        for ((volume, block), ops) in &blocks {
            match linear::check(ops) {
                Verdict::Linearizable => {}
                Verdict::Undecided => checked.undecided += 1,
                Verdict::Violated(violation) => {
                    let time = self
                        .op(violation.op)
                        .ended
                        .as_ref()
                        .map_or(Time::ZERO, |(_, time, _)| *time);
                    return Err(Violation {
                        promise: "reads are linearizable, and what was acknowledged stays",
                        message: format!("volume {volume} block {block}: {}", violation.words),
                        at: time,
                        story: self.story(*volume, *block),
                    });
                }
            }
        }
        checked.undecided += self.check_images(&blocks)?;
        Ok(checked)
    }

    /// Returns, for each group, the time at which each generation first completed an operation in it.
    fn first_completions(&self, group_of: &dyn Fn(VolumeId, u64) -> u8) -> Completions {
        let mut first = Completions::new();
        for op in self.ops.iter().filter(|op| op.kind != OpKind::Other) {
            let Some((at, generation)) = op.done() else { continue };
            for group in groups_of(op, group_of) {
                let entry = first.entry((op.volume, group)).or_default();
                let instant = entry.entry(generation).or_insert(at);
                *instant = at.min(*instant);
            }
        }
        first
    }

    fn one_writer_at_a_time(
        &self,
        first: &Completions,
        group_of: &dyn Fn(VolumeId, u64) -> u8,
    ) -> Result<(), Violation> {
        for op in &self.ops {
            let Some((_, generation)) = op.done() else { continue };
            if !matches!(op.kind, OpKind::Write | OpKind::Zero) {
                continue;
            }
            for group in groups_of(op, group_of) {
                let newer = newer_completion(first, op.volume, group, generation);
                if let Some((by, at)) = newer.filter(|(_, at)| *at < op.called.0) {
                    return Err(Violation {
                        promise: "one writer at a time",
                        message: format!(
                            "generation {by} had completed an operation at #{at} before this was called: {op}"
                        ),
                        at: op.ended.as_ref().map_or(Time::ZERO, |(_, time, _)| *time),
                        story: vec![],
                    });
                }
            }
        }
        Ok(())
    }

    fn by_block(
        &self,
        first: &Completions,
        group_of: &dyn Fn(VolumeId, u64) -> u8,
    ) -> BTreeMap<(VolumeId, u64), Vec<BlockOp>> {
        let mut blocks: BTreeMap<(VolumeId, u64), Vec<BlockOp>> = BTreeMap::new();
        let is_long = |op: &&Op| op.blocks().end - op.blocks().start > LONG_BLOCKS;
        let of_blocks = || self.ops.iter().filter(|op| op.kind != OpKind::Other);
        for op in of_blocks().filter(|op| !is_long(op)) {
            for block in op.blocks() {
                let entry = blocks.entry((op.volume, block)).or_default();
                entry.push(self.block_op(op, block, first, group_of));
            }
        }
        for place in self.blocks_of_images() {
            blocks.entry(place).or_default();
        }
        for op in of_blocks().filter(is_long) {
            let range = op.blocks();
            for ((_, block), ops) in blocks.range_mut((op.volume, range.start)..(op.volume, range.end)) {
                ops.push(self.block_op(op, *block, first, group_of));
            }
        }
        for (place, ops) in &mut blocks {
            let Some(held) = self.held.get(place) else { continue };
            let mut writers = held.to_vec();
            writers.sort_unstable();
            writers.dedup();
            ops.extend(writers.into_iter().map(|writer| written_before(held, writer)));
        }
        blocks
    }

    fn block_op(&self, op: &Op, block: u64, first: &Completions, group_of: &dyn Fn(VolumeId, u64) -> u8) -> BlockOp {
        let (sectors, places) = op.part(block);
        let effect = match op.kind {
            OpKind::Read => {
                let mut seen: BlockContent = [ZEROES; SECTORS_PER_BLOCK];
                for (in_block, in_op) in places {
                    seen[in_block] = op.seen.get(in_op).copied().unwrap_or(ZEROES);
                }
                Effect::Read { sectors, seen }
            }
            OpKind::Write => Effect::Write {
                sectors,
                writer: op.number,
            },
            OpKind::Zero | OpKind::Other => Effect::Write {
                sectors,
                writer: ZEROES,
            },
        };
        let answered = op.done().map(|(at, _)| at);
        // Once a newer attachment has completed an operation in the group, the outcome of an older attachment's pending
        // operations is final.
        let session = self.sessions.get(&op.session);
        let generation = op.done().map(|(_, generation)| generation);
        let generation = generation.or(session.map(|had| had.latest));
        // An operation that was called before its session had an attachment can have taken effect under the first one.
        let since = op.called_under.or(session.map(|had| had.first));
        let closes = generation.and_then(|generation| {
            let newer = newer_completion(first, op.volume, group_of(op.volume, block), generation);
            newer.map(|(_, at)| at)
        });
        // An acknowledged write must also have taken effect before a newer attachment completed an operation, however
        // late its response arrived.
        let bound = closes.filter(|at| *at > op.called.0 && matches!(effect, Effect::Write { .. }));
        let answered = answered.map(|at| bound.map_or(at, |bound| at.min(bound)));
        BlockOp {
            op: op.number,
            effect,
            called: op.called.0,
            answered,
            closes: closes.filter(|_| answered.is_none()),
            generation: generation.map_or(0, Generation::get),
            since: since.map_or(0, Generation::get),
        }
    }

    /// Formats all operations that touch a block, for a failure report.
    pub fn story(&self, volume: VolumeId, block: u64) -> Vec<String> {
        let ops = self
            .ops
            .iter()
            .filter(|op| op.volume == volume && op.kind != OpKind::Other);
        ops.filter(|op| op.blocks().contains(&block))
            .map(Op::to_string)
            .chain(self.story_of_images(volume, block))
            .collect()
    }
}

/// Returns a synthetic write for the sectors that `writer` had in the block's initial content.
fn written_before(held: &BlockContent, writer: Writer) -> BlockOp {
    let own = (0..SECTORS_PER_BLOCK).filter(|s| held[*s] == writer);
    BlockOp {
        op: writer,
        effect: Effect::Write {
            sectors: own.fold(0, |bits, s| bits | 1 << s),
            writer,
        },
        called: 0,
        answered: Some(0),
        closes: None,
        generation: 0,
        since: 0,
    }
}

type Completions = BTreeMap<(VolumeId, u8), BTreeMap<Generation, Instant>>;

/// Returns the first completion in `group` by a generation newer than `generation`: that newer generation, and the
/// time.
fn newer_completion(
    first: &Completions,
    volume: VolumeId,
    group: u8,
    generation: Generation,
) -> Option<(Generation, Instant)> {
    let of_group = first.get(&(volume, group))?;
    let newer = of_group.iter().filter(|(by, _)| **by > generation);
    newer.map(|(by, at)| (*by, *at)).min_by_key(|(_, at)| *at)
}

/// The groups that an operation touches. For a long operation, only the groups of its two ends.
fn groups_of(op: &Op, group_of: &dyn Fn(VolumeId, u64) -> u8) -> Vec<u8> {
    let range = op.blocks();
    let mut groups = vec![
        group_of(op.volume, range.start),
        group_of(op.volume, range.end.saturating_sub(1)),
    ];
    groups.dedup();
    groups
}

/// Statistics of a history check that found no violation.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Checked {
    /// Number of blocks with a history.
    pub blocks: usize,
    /// Number of blocks with too many concurrent operations to decide.
    pub undecided: usize,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::pattern::fill;

    const VOLUME: VolumeId = VolumeId(1);

    fn g(number: u32) -> Generation {
        Generation::new(number).unwrap()
    }

    fn check(history: &History) -> Result<Checked, &'static str> {
        history.check(&|_, _| 0).map_err(|broken| broken.promise)
    }

    fn write(history: &mut History, session: u32, place: (u64, u64)) -> OpNumber {
        history.call(Time::ZERO, session, VOLUME, OpKind::Write, place)
    }

    fn read(history: &mut History, place: (u64, u64), writers: &[OpNumber]) {
        let number = history.call(Time::ZERO, 9, VOLUME, OpKind::Read, place);
        let content: Vec<Bytes> = writers
            .iter()
            .zip(place.0..)
            .map(|(writer, sector)| match *writer {
                ZEROES => Bytes::from_static(&[0; SECTOR_BYTES]),
                writer => fill(VOLUME, sector, 1, writer),
            })
            .collect();
        history.done(Time::ZERO, number, g(9), &content).unwrap();
    }

    #[test]
    fn write_is_open_and_newest_only_if_unacknowledged_and_untouched_by_later_attachments() {
        let mut history = History::default();
        history.attached(1, g(1));
        let acknowledged = write(&mut history, 1, (0, 8));
        history.done(Time::ZERO, acknowledged, g(1), &[]).unwrap();
        let open = write(&mut history, 1, (0, 8));
        let failed = write(&mut history, 1, (8, 8));
        history.failed(Time::ZERO, failed, "it is over".to_string());
        let same = history.call(Time::ZERO, 1, VOLUME, OpKind::Read, (0, 8));
        history.attached(2, g(2));
        let asker = history.call(Time::ZERO, 2, VOLUME, OpKind::Read, (0, 16));
        let is = |history: &History, writer, block| history.is_open_and_newest(writer, block, asker);
        assert!(is(&history, open, 0) && is(&history, failed, 1));
        assert!(!is(&history, acknowledged, 0), "a quorum has it");
        assert!(
            !history.is_open_and_newest(open, 0, same),
            "its own attachment knows of it"
        );
        assert!(!is(&history, 999, 0), "nobody wrote that");
        read(&mut history, (8, 8), &[0; 8]);
        assert!(
            !is(&history, failed, 1),
            "a later attachment has read the block: all members were equal"
        );
        assert!(is(&history, open, 0), "another block");
        let over = write(&mut history, 9, (0, 8));
        history.done(Time::ZERO, over, g(9), &[]).unwrap();
        assert!(!is(&history, open, 0), "overwritten");
    }

    #[test]
    fn multi_block_operations_are_checked_per_block() {
        let mut history = History::default();
        let first = write(&mut history, 1, (4, 8));
        history.done(Time::ZERO, first, g(1), &[]).unwrap();
        read(&mut history, (3, 10), &[0, 1, 1, 1, 1, 1, 1, 1, 1, 0]);
        assert_eq!(
            check(&history),
            Ok(Checked {
                blocks: 2,
                undecided: 0
            })
        );
        read(&mut history, (10, 2), &[1, 0]);
        assert!(check(&history).is_err(), "the last sector of the write is lost");
    }

    #[test]
    fn acknowledging_an_old_holders_write_issued_after_a_takeover_is_a_violation() {
        let mut history = History::default();
        let early = write(&mut history, 1, (0, 8));
        let newer = write(&mut history, 2, (8, 8));
        history.done(Time::ZERO, newer, g(2), &[]).unwrap();
        history.done(Time::ZERO, early, g(1), &[]).unwrap();
        assert!(check(&history).is_ok(), "it was called before");
        let late = write(&mut history, 1, (0, 8));
        history.done(Time::ZERO, late, g(1), &[]).unwrap();
        assert_eq!(check(&history), Err("one writer at a time"));
    }

    #[test]
    fn pending_write_of_older_holder_cannot_appear_after_newer_holder_starts() {
        let mut history = History::default();
        let open = write(&mut history, 1, (0, 8));
        history.attached(1, g(1));
        read(&mut history, (0, 8), &[0; 8]);
        read(&mut history, (0, 8), &[open; 8]);
        assert!(check(&history).is_err());
    }

    #[test]
    fn late_acknowledged_write_of_older_holder_must_be_visible_to_newer_one() {
        let mut history = History::default();
        let late = write(&mut history, 1, (0, 8));
        history.attached(1, g(1));
        let other = write(&mut history, 2, (8, 8));
        history.done(Time::ZERO, other, g(9), &[]).unwrap();
        history.done(Time::ZERO, late, g(1), &[]).unwrap();
        read(&mut history, (0, 8), &[late; 8]);
        assert!(check(&history).is_ok());
        read(&mut history, (0, 8), &[0; 8]);
        assert!(check(&history).is_err());
    }

    /// Regression test: the checker once reported a false violation for such an operation in the simulator.
    #[test]
    fn an_operation_called_before_any_attachment_can_take_effect_under_the_first_one() {
        let mut history = History::default();
        let early = write(&mut history, 1, (0, 8));
        history.attached(1, g(1));
        let newer = write(&mut history, 2, (0, 4));
        history.done(Time::ZERO, newer, g(2), &[]).unwrap();
        history.attached(1, g(3));
        history.failed(Time::ZERO, early, "the volume is in use elsewhere".to_string());
        read(
            &mut history,
            (0, 8),
            &[newer, newer, newer, newer, early, early, early, early],
        );
        assert!(check(&history).is_ok());
        read(&mut history, (0, 8), &[early; 8]);
        assert!(check(&history).is_err(), "what was acknowledged stays");
    }

    #[test]
    fn whole_volume_discard_is_checked_only_on_blocks_that_other_operations_touch() {
        let mut history = History::default();
        let first = write(&mut history, 1, (0, 8));
        history.done(Time::ZERO, first, g(1), &[]).unwrap();
        let all = history.call(Time::ZERO, 1, VOLUME, OpKind::Zero, (0, 1 << 30));
        history.done(Time::ZERO, all, g(1), &[]).unwrap();
        read(&mut history, (0, 8), &[0; 8]);
        assert_eq!(
            check(&history),
            Ok(Checked {
                blocks: 1,
                undecided: 0
            })
        );
        read(&mut history, (0, 8), &[first; 8]);
        assert!(check(&history).is_err());
    }

    #[test]
    fn checking_continues_from_the_contents_recorded_when_history_is_settled() {
        let mut history = History::default();
        let first = write(&mut history, 1, (0, 4));
        let second = write(&mut history, 1, (4, 4));
        history.done(Time::ZERO, first, g(1), &[]).unwrap();
        history.done(Time::ZERO, second, g(1), &[]).unwrap();
        assert!(check(&history).is_ok());
        let held = [first, first, first, first, second, second, second, second];
        history.settle(BTreeMap::from([((VOLUME, 0), held)]));
        read(&mut history, (0, 8), &held);
        let third = write(&mut history, 9, (0, 1));
        assert_eq!(third, 4, "numbers go on");
        history.done(Time::ZERO, third, g(9), &[]).unwrap();
        read(&mut history, (0, 5), &[third, first, first, first, second]);
        assert!(check(&history).is_ok());
        read(&mut history, (7, 1), &[first]);
        assert!(check(&history).is_err());
    }

    #[test]
    fn read_returning_data_of_another_sector_is_an_immediate_violation() {
        let mut history = History::default();
        let number = history.call(Time::ZERO, 1, VOLUME, OpKind::Read, (5, 1));
        let broken = history
            .done(Time::ZERO, number, g(1), &[fill(VOLUME, 6, 1, 1)])
            .unwrap_err();
        assert!(broken.message.contains("sector 6"), "{}", broken.message);
    }
}
