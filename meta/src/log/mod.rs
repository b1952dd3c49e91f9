//! Where a metadata server keeps what it must not forget: its Raft log, its vote, its last snapshot.

mod closing;
mod durable;
pub(crate) mod file;
pub mod memory;
pub mod sled;
pub(crate) mod snapshot_file;

use raft::eraftpb::{Entry, HardState, Snapshot};

use crate::state::State;

/// All that a store holds, as it is read at start.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Stored {
    /// Term, vote and commit.
    pub hard_state: HardState,
    /// The last snapshot; empty (index 0) when there is none. It has no data if the store keeps the state in a file.
    pub snapshot: Snapshot,
    /// Index and term of the last entry that was compacted away. Not above the snapshot.
    pub truncated: (u64, u64),
    /// The entries after it, without a gap.
    pub entries: Vec<Entry>,
}

impl Stored {
    /// A store as the first members of a cluster begin it: all with the same snapshot, at index 1 of term 1. Since
    /// nobody's log reaches back before it, whoever joins later begins with a snapshot, which names the members.
    pub fn bootstrap(snapshot: Snapshot) -> Stored {
        let truncated = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        let mut hard_state = HardState::default();
        (hard_state.commit, hard_state.term) = truncated;
        Stored {
            hard_state,
            snapshot,
            truncated,
            entries: vec![],
        }
    }
}

/// What a metadata server writes to. Writes may be buffered until [`flush`](LogStore::flush), except those that say
/// that they are durable. After an error a store is not used any more: what a failed flush left behind is not known.
pub trait LogStore {
    /// Reads everything. Called once, at start.
    fn load(&mut self) -> Result<Stored, LogError>;

    /// Writes entries and a hard state as one. Entries of the log from the index of the first one on are replaced.
    /// Buffered.
    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), LogError>;

    /// Drops the entries up to and including this index, whose term is given. Buffered.
    fn compact(&mut self, index: u64, term: u64) -> Result<(), LogError>;

    /// The state of the snapshot that [`load`](LogStore::load) has found.
    fn load_state(&mut self) -> Result<State, LogError>;

    /// Begins to keep a snapshot of the own state in place of the one before. The log stays.
    fn begin_snapshot(&mut self, snapshot: Snapshot, state: &State) -> Result<(), LogError>;

    /// Returns that snapshot once, when it is durable.
    fn poll_snapshot(&mut self) -> Result<Option<Snapshot>, LogError>;

    /// The size of the last durable snapshot.
    fn snapshot_bytes(&self) -> u64;

    /// Frees a state without holding up the caller.
    fn release(&mut self, _state: State) {}

    /// Replaces everything by a snapshot that the leader has sent. Durable when it returns; after a crash in between
    /// there is either the old or the new. An own snapshot that is not finished is given up.
    fn install_snapshot(&mut self, snapshot: &Snapshot, hard_state: &HardState) -> Result<(), LogError>;

    /// Everything written before is durable when it returns.
    fn flush(&mut self) -> Result<(), LogError>;
}

/// Why a log can't be used.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The system refused something.
    #[error("{what}: {source}")]
    Io {
        /// What was done, and to what.
        what: String,
        /// Why it failed.
        source: std::io::Error,
    },
    /// Something is not as it was written.
    #[error(
        "{what} is damaged: this metadata server can't go on with its directory; remove it from the cluster \
                 and add a new one with another id, which gets everything from the others"
    )]
    Damaged {
        /// What, and where.
        what: String,
    },
    /// It is no file that this member can use: another version or member wrote it, or it is no sound backup.
    #[error("{what}")]
    Foreign {
        /// What is wrong.
        what: String,
    },
    /// Its feature level does not fit this program.
    #[error("{0}: {1}")]
    Level(String, cairn_proto::level::LevelError),
}

impl LogError {
    pub(crate) fn io(what: impl Into<String>, source: std::io::Error) -> LogError {
        LogError::Io {
            what: what.into(),
            source,
        }
    }

    pub(crate) fn damaged(what: impl Into<String>) -> LogError {
        LogError::Damaged { what: what.into() }
    }
}
