//! An in-memory log store for the simulator. It can lose unflushed writes and inject flush failures.

use raft::eraftpb::{Entry, HardState, Snapshot};

use crate::log::mark::Mark;
use crate::log::{LogContents, LogError, LogStore};
use crate::state::State;

/// A write that has not been flushed.
#[derive(Clone, Debug)]
enum BufferedWrite {
    Vote {
        term: u64,
        vote: u64,
    },
    /// Removes the entries from this index onward.
    Truncate(u64),
    Append(Entry),
    Commit(u64),
    Compact(u64, u64),
}

/// A log store in memory.
#[derive(Clone, Debug, Default)]
pub struct MemoryLogStore {
    durable: LogContents,
    buffered: Vec<BufferedWrite>,
    mark: Mark,
    /// The mark that a power failure leaves.
    durable_mark: Mark,
    flushes: u64,
    fail_flush: bool,
    /// The snapshot being written, and the number of polls left until it becomes durable.
    writing: Option<(Snapshot, u32)>,
    snapshot_polls: u32,
}

impl MemoryLogStore {
    /// Creates a store whose durable contents are `stored`.
    pub fn new(stored: LogContents) -> MemoryLogStore {
        MemoryLogStore {
            durable: stored,
            ..MemoryLogStore::default()
        }
    }

    /// Simulates a power failure in which only the first `kept` unflushed writes survive.
    pub fn crash(&mut self, kept: usize) {
        let buffered = std::mem::take(&mut self.buffered);
        for write in buffered.into_iter().take(kept) {
            apply(&mut self.durable, write);
        }
        self.mark = self.durable_mark.clone();
        self.fail_flush = false;
    }

    /// Returns the number of unflushed writes, which a crash could lose.
    pub fn unflushed(&self) -> usize {
        self.buffered.len()
    }

    /// Returns the number of successful flushes so far.
    pub fn flushes(&self) -> u64 {
        self.flushes
    }

    /// Makes all flushes fail until the next simulated crash.
    pub fn fail_flushes(&mut self) {
        self.fail_flush = true;
    }

    /// Makes each future snapshot become durable only after `polls` additional calls of `poll_snapshot`.
    pub fn delay_snapshots(&mut self, polls: u32) {
        self.snapshot_polls = polls;
    }

    /// Returns the durable contents: what would remain if a crash lost all unflushed writes now.
    pub fn durable(&self) -> &LogContents {
        &self.durable
    }

    fn check(&self) -> Result<(), LogError> {
        if self.fail_flush {
            return Err(LogError::io(
                "can't flush the Raft log",
                std::io::Error::other("injected"),
            ));
        }
        Ok(())
    }
}

fn apply(stored: &mut LogContents, write: BufferedWrite) {
    match write {
        BufferedWrite::Vote { term, vote } => {
            stored.hard_state.term = term;
            stored.hard_state.vote = vote;
        }
        BufferedWrite::Truncate(index) => {
            let end = stored.truncated.0 + 1 + stored.entries.len() as u64;
            assert!(index > stored.truncated.0 && index <= end, "a log without gaps");
            stored.entries.truncate((index - stored.truncated.0 - 1) as usize);
        }
        BufferedWrite::Append(entry) => stored.entries.push(entry),
        BufferedWrite::Commit(index) => stored.hard_state.commit = index,
        BufferedWrite::Compact(index, term) => {
            let count = index.saturating_sub(stored.truncated.0) as usize;
            stored.entries.drain(..count.min(stored.entries.len()));
            stored.truncated = (index, term);
        }
    }
}

impl LogStore for MemoryLogStore {
    fn load(&mut self) -> Result<LogContents, LogError> {
        self.buffered.clear();
        self.writing = None;
        Ok(self.durable.clone())
    }

    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), LogError> {
        // These are the steps of the store on disk, so that a crash can fall between any two of them.
        let steps = &mut self.buffered;
        steps.extend(hard_state.map(|it| BufferedWrite::Vote {
            term: it.term,
            vote: it.vote,
        }));
        steps.extend(entries.first().map(|first| BufferedWrite::Truncate(first.index)));
        steps.extend(entries.iter().cloned().map(BufferedWrite::Append));
        steps.extend(hard_state.map(|it| BufferedWrite::Commit(it.commit)));
        Ok(())
    }

    fn compact(&mut self, index: u64, term: u64) -> Result<(), LogError> {
        self.buffered.push(BufferedWrite::Compact(index, term));
        Ok(())
    }

    fn load_state(&mut self) -> Result<State, LogError> {
        State::decode(&self.durable.snapshot.data)
            .map_err(|error| LogError::damaged(format!("the Raft snapshot ({error})")))
    }

    fn begin_snapshot(&mut self, mut snapshot: Snapshot, state: &State) -> Result<(), LogError> {
        snapshot.data = state.encode().into();
        self.writing = Some((snapshot, self.snapshot_polls));
        Ok(())
    }

    fn poll_snapshot(&mut self) -> Result<Option<Snapshot>, LogError> {
        match self.writing.take() {
            Some((snapshot, 0)) => {
                self.check()?;
                self.durable.snapshot = snapshot.clone();
                return Ok(Some(snapshot));
            }
            other => self.writing = other.map(|(snapshot, polls)| (snapshot, polls - 1)),
        }
        Ok(None)
    }

    fn snapshot_bytes(&self) -> u64 {
        self.durable.snapshot.data.len() as u64
    }

    fn install_snapshot(&mut self, snapshot: &Snapshot, hard_state: &HardState) -> Result<(), LogError> {
        self.check()?;
        self.buffered.clear();
        self.writing = None;
        self.durable = LogContents {
            hard_state: hard_state.clone(),
            ..LogContents::bootstrap(snapshot.clone())
        };
        Ok(())
    }

    fn flush(&mut self) -> Result<(), LogError> {
        self.check()?;
        for write in std::mem::take(&mut self.buffered) {
            apply(&mut self.durable, write);
        }
        self.flushes += 1;
        Ok(())
    }

    fn mark(&self) -> &Mark {
        &self.mark
    }

    fn write_mark(&mut self, mark: &Mark) -> Result<(), LogError> {
        self.mark.clone_from(mark);
        Ok(())
    }

    fn sync_mark(&mut self) -> Result<(), LogError> {
        self.durable_mark.clone_from(&self.mark);
        Ok(())
    }
}
