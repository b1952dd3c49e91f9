//! The `raft::Storage` implementation: an in-memory copy of the uncompacted log and the latest snapshot.

use raft::eraftpb::{ConfState, Entry, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

use crate::log::LogContents;
use crate::log::mark::Position;

/// In-memory copy of the log store, which the Raft library reads. `MetaNode` keeps it in sync with the store.
#[derive(Clone, Debug)]
pub(super) struct LogMirror {
    pub(super) stored: LogContents,
    pub(super) conf_state: ConfState,
    /// Approximate total size in bytes of the retained log entries.
    bytes: u64,
}

impl LogMirror {
    pub(super) fn new(stored: LogContents, conf_state: ConfState) -> LogMirror {
        let bytes = stored.entries.iter().map(size).sum();
        LogMirror {
            stored,
            conf_state,
            bytes,
        }
    }

    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let keep = (first.index - self.stored.truncated.0 - 1) as usize;
        assert!(keep <= self.stored.entries.len(), "a log without gaps");
        self.bytes -= self.stored.entries.drain(keep..).map(|entry| size(&entry)).sum::<u64>();
        self.stored.entries.extend_from_slice(entries);
        self.bytes += entries.iter().map(size).sum::<u64>();
    }

    pub(super) fn install(&mut self, snapshot: Snapshot) {
        self.stored.truncated = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        self.conf_state = snapshot.get_metadata().get_conf_state().clone();
        self.stored.snapshot = snapshot;
        self.stored.entries.clear();
        self.bytes = 0;
    }

    pub(super) fn compact(&mut self, index: u64, term: u64) {
        let count = index.saturating_sub(self.stored.truncated.0) as usize;
        self.bytes -= self
            .stored
            .entries
            .drain(..count)
            .map(|entry| size(&entry))
            .sum::<u64>();
        self.stored.truncated = (index, term);
    }

    pub(super) fn last(&self) -> u64 {
        self.stored.truncated.0 + self.stored.entries.len() as u64
    }

    /// Returns the position of the entry at `index`, which must be in the log or the last one compacted away.
    pub(super) fn position(&self, index: u64) -> Position {
        let term = self.at(index).map_or(self.stored.truncated.1, |entry| entry.term);
        Position { term, index }
    }

    pub(super) fn last_position(&self) -> Position {
        self.position(self.last())
    }

    /// Returns the approximate total size in bytes of the retained log entries.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn at(&self, index: u64) -> Option<&Entry> {
        let place = index.checked_sub(self.stored.truncated.0 + 1)?;
        self.stored.entries.get(place as usize)
    }
}

fn size(entry: &Entry) -> u64 {
    64 + (entry.data.len() + entry.context.len()) as u64
}

impl Storage for LogMirror {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.stored.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.stored.truncated.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last() + 1,
            "entries up to {high} of a log that ends at {}",
            self.last()
        );
        let base = self.stored.truncated.0 + 1;
        let range = &self.stored.entries[(low - base) as usize..(high - base) as usize];
        let max_size = max_size.into().unwrap_or(u64::MAX);
        let mut total = 0;
        let within = |entry: &&Entry| {
            let first = total == 0;
            total += size(entry);
            first || total <= max_size
        };
        Ok(range.iter().take_while(within).cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.stored.truncated.0 {
            return Ok(self.stored.truncated.1);
        }
        if index < self.stored.truncated.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        self.at(index)
            .map(|entry| entry.term)
            .ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.stored.truncated.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let snapshot = &self.stored.snapshot;
        // A new member can only use a snapshot that lists it as a voter. Such a snapshot is still being written.
        if !snapshot.get_metadata().get_conf_state().voters.contains(&to)
            || snapshot.get_metadata().index < request_index
        {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        Ok(snapshot.clone())
    }
}
