//! Records the requests and responses of all guests of a run in one total order, and keeps statistics on them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_proto::ids::{ChunkIndex, Generation, VolumeId};
use cairn_proto::layout::Layout;
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::time::Time;

use crate::checker::history::{Checked, History, OpKind, OpNumber, Violation};
use crate::checker::linear::BlockContent;
use crate::checker::pattern::SECTORS_PER_BLOCK;

/// Maximum number of operations in flight on one block. The time to check a history is exponential in it.
const OVERLAP_MAX: u32 = 4;
/// Maximum number of error messages that are kept.
const WORDS_MAX: usize = 20;

/// Operation counts and worst-case latencies for one part of a run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Operations invoked.
    pub ops: u64,
    /// Operations completed.
    pub done: u64,
    /// Operations whose connection broke before the reply.
    pub unanswered: u64,
    /// Operations that failed although no error was expected.
    pub errors: u64,
    /// Expected errors of fenced guests.
    pub fenced: u64,
    /// Messages of the first errors.
    pub words: Vec<String>,
    /// The longest time for which a guest with pending work got no reply at all.
    pub longest_stall: Duration,
    /// The longest time from a request to its reply.
    pub longest_io: Duration,
}

impl Tally {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &Tally) {
        self.ops += other.ops;
        self.done += other.done;
        self.unanswered += other.unanswered;
        self.errors += other.errors;
        self.fenced += other.fenced;
        let room = WORDS_MAX.saturating_sub(self.words.len());
        self.words.extend(other.words.iter().take(room).cloned());
        self.longest_stall = self.longest_stall.max(other.longest_stall);
        self.longest_io = self.longest_io.max(other.longest_io);
    }
}

#[derive(Default)]
struct Inner {
    history: History,
    layouts: BTreeMap<VolumeId, Layout>,
    /// Number of operations in flight, by block.
    busy: BTreeMap<(VolumeId, u64), u32>,
    broken: Option<Violation>,
    tally: Tally,
}

/// The totally ordered history of all guest requests and responses in a run.
pub struct Ledger {
    origin: Instant,
    inner: Mutex<Inner>,
}

/// The range of an operation: first sector and number of sectors.
pub type Sectors = (u64, u64);

fn blocks((sector, sectors): Sectors) -> std::ops::Range<u64> {
    let per_block = SECTORS_PER_BLOCK as u64;
    sector / per_block..(sector + sectors).div_ceil(per_block)
}

impl Default for Ledger {
    fn default() -> Ledger {
        Ledger {
            origin: Instant::now(),
            inner: Mutex::default(),
        }
    }
}

impl Ledger {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Time {
        Time::ZERO + self.origin.elapsed()
    }

    /// Time since the ledger was opened.
    pub fn elapsed(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Registers a volume with its layout of groups.
    pub fn add_volume(&self, volume: VolumeId, layout: Layout) {
        self.lock().layouts.insert(volume, layout);
    }

    /// Records that `session` has attached. Each session is one attachment, and its number serves as its generation, so
    /// higher numbers are newer.
    pub fn attached(&self, session: u32) {
        self.lock().history.attached(session, generation(session));
    }

    /// Records the invocation of an operation. Returns `None` if one of its blocks has too many operations in flight,
    /// so that the guest should choose another.
    pub fn call(&self, session: u32, volume: VolumeId, kind: OpKind, place: Sectors) -> Option<OpNumber> {
        let now = self.now();
        let mut inner = self.lock();
        if kind != OpKind::Other {
            let range = blocks(place);
            let crowded = inner.busy.range((volume, range.start)..(volume, range.end));
            if crowded.into_iter().any(|(_, count)| *count >= OVERLAP_MAX) {
                return None;
            }
            for block in range {
                *inner.busy.entry((volume, block)).or_default() += 1;
            }
        }
        inner.tally.ops += 1;
        Some(inner.history.call(now, session, volume, kind, place))
    }

    /// Records a successful reply. `stalled` is the time for which the guest had received no reply before it.
    pub fn done(&self, number: OpNumber, read: Vec<u8>, stalled: Duration) {
        let now = self.now();
        let mut inner = self.lock();
        let session = inner.end(number);
        inner.tally.done += 1;
        inner.tally.longest_stall = inner.tally.longest_stall.max(stalled);
        inner.tally.longest_io = inner
            .tally
            .longest_io
            .max(now.saturating_since(inner.history.op(number).called.1));
        let content = [Bytes::from(read)];
        let read: &[Bytes] = if content[0].is_empty() { &[] } else { &content };
        if let Err(broken) = inner.history.done(now, number, generation(session), read)
            && inner.broken.is_none()
        {
            let op = inner.history.op(number);
            let volume = op.volume;
            let block = blocks((op.sector, op.sectors)).start;
            let story = inner.history.story(volume, block);
            inner.broken = Some(Violation { story, ..broken });
        }
    }

    /// Records that the connection broke before the reply.
    pub fn unanswered(&self, number: OpNumber) {
        let now = self.now();
        let mut inner = self.lock();
        inner.end(number);
        inner.tally.unanswered += 1;
        inner.history.failed(now, number, "the connection broke".to_string());
    }

    /// Records an error reply. `is_fenced` says that the error was expected.
    pub fn failed(&self, number: OpNumber, error: u32, is_fenced: bool) {
        let now = self.now();
        let mut inner = self.lock();
        inner.end(number);
        inner.history.failed(now, number, format!("error {error}"));
        if is_fenced {
            inner.tally.fenced += 1;
            return;
        }
        inner.tally.errors += 1;
        if inner.tally.words.len() < WORDS_MAX {
            let words = inner.history.op(number).to_string();
            inner.tally.words.push(words);
        }
    }

    /// Returns the counts since the last call, and resets them.
    pub fn take_tally(&self) -> Tally {
        std::mem::take(&mut self.lock().tally)
    }

    /// Returns the violation if a guest has read data that was never written.
    pub fn broken(&self) -> Option<Violation> {
        self.lock().broken.clone()
    }

    /// Checks the history since the last `settle`.
    pub fn check(&self) -> Result<Checked, Violation> {
        let inner = self.lock();
        if let Some(broken) = &inner.broken {
            return Err(broken.clone());
        }
        let group_of = |volume: VolumeId, block: u64| {
            let chunk = ChunkIndex((block / u64::from(BLOCKS_PER_CHUNK)) as u32);
            inner.layouts.get(&volume).map_or(0, |layout| layout.group_of(chunk).0)
        };
        inner.history.check(&group_of)
    }

    /// Drops the checked history, and starts again from the block contents in `held`. No operation may be in flight,
    /// and each one without a response must belong to a session that has been replaced.
    pub fn settle(&self, held: BTreeMap<(VolumeId, u64), BlockContent>) {
        let mut inner = self.lock();
        assert!(inner.busy.is_empty(), "operations are under way");
        inner.history.settle(held);
    }

    /// Returns the content that a completed read of whole blocks saw in each block.
    pub fn seen(&self, number: OpNumber) -> Vec<(u64, BlockContent)> {
        let inner = self.lock();
        let op = inner.history.op(number);
        let range = blocks((op.sector, op.sectors));
        let (contents, _) = op.seen.as_chunks::<SECTORS_PER_BLOCK>();
        range.zip(contents.iter().copied()).collect()
    }

    /// Formats all operations since the last `settle`, one per line.
    pub fn lines(&self) -> Vec<String> {
        let inner = self.lock();
        inner.history.ops().iter().map(ToString::to_string).collect()
    }
}

impl Inner {
    /// Marks an operation as no longer in flight, and returns its session.
    fn end(&mut self, number: OpNumber) -> u32 {
        let op = self.history.op(number);
        let session = op.session;
        let volume = op.volume;
        let kind = op.kind;
        let range = blocks((op.sector, op.sectors));
        if kind != OpKind::Other {
            for block in range {
                let count = self.busy.get_mut(&(volume, block)).expect("counted when it was called");
                *count -= 1;
                if *count == 0 {
                    self.busy.remove(&(volume, block));
                }
            }
        }
        session
    }
}

fn generation(session: u32) -> Generation {
    Generation::new(session).expect("sessions are counted from one")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::pattern::fill;

    const V: VolumeId = VolumeId(1);

    #[test]
    fn ledger_detects_a_lost_write_after_its_history_is_settled() {
        let ledger = Ledger::default();
        let write = ledger.call(1, V, OpKind::Write, (0, 8)).unwrap();
        ledger.done(write, Vec::new(), Duration::ZERO);
        let read = |writer: Option<OpNumber>| {
            let number = ledger.call(1, V, OpKind::Read, (0, 8)).unwrap();
            let content = writer.map_or(vec![0; 4096], |writer| fill(V, 0, 8, writer).to_vec());
            ledger.done(number, content, Duration::ZERO);
            number
        };
        let seen = ledger.seen(read(Some(write)));
        assert_eq!(seen, [(0, [write; SECTORS_PER_BLOCK])]);
        assert!(ledger.check().is_ok());
        ledger.settle(seen.into_iter().map(|(block, held)| ((V, block), held)).collect());
        read(Some(write));
        assert!(ledger.check().is_ok());
        read(None);
        assert!(ledger.check().is_err());
    }

    #[test]
    fn read_of_never_written_data_is_reported_with_history_and_errors_are_counted() {
        let ledger = Ledger::default();
        let write = ledger.call(1, V, OpKind::Write, (0, 8)).unwrap();
        ledger.failed(write, 5, false);
        let other = ledger.call(1, V, OpKind::Write, (0, 8)).unwrap();
        ledger.unanswered(other);
        let read = ledger.call(1, V, OpKind::Read, (0, 8)).unwrap();
        ledger.done(read, vec![7; 4096], Duration::from_secs(2));
        let broken = ledger.check().unwrap_err();
        assert_eq!(broken.story.len(), 3);
        let tally = ledger.take_tally();
        assert_eq!((tally.ops, tally.done, tally.errors, tally.unanswered), (3, 1, 1, 1));
        assert_eq!((tally.words.len(), tally.longest_stall.as_secs()), (1, 2));
    }

    #[test]
    fn ledger_refuses_operation_on_block_with_too_many_overlaps() {
        let ledger = Ledger::default();
        for _ in 0..OVERLAP_MAX {
            assert!(ledger.call(1, V, OpKind::Read, (3, 9)).is_some());
        }
        assert_eq!(ledger.call(1, V, OpKind::Read, (8, 1)), None);
        assert!(ledger.call(1, V, OpKind::Read, (16, 8)).is_some());
        assert!(ledger.call(1, V, OpKind::Other, (0, 0)).is_some());
    }
}
