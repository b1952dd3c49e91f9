//! The interface to a metadata server's durable storage: its Raft log, its vote and its latest snapshot. The store on
//! disk is in `cairn-meta-server`.

pub mod mark;
pub mod memory;

use raft::eraftpb::{Entry, HardState, Snapshot};

use crate::log::mark::Mark;
use crate::state::State;

/// Everything that a log store holds, as loaded at startup.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct LogContents {
    /// Raft's hard state: current term, vote and commit index.
    pub hard_state: HardState,
    /// The latest Raft snapshot; empty (index 0) if there is none. Its `data` is empty if the store keeps the state in
    /// a file.
    pub snapshot: Snapshot,
    /// Index and term of the last log entry removed by compaction. The index never exceeds the snapshot's index.
    pub truncated: (u64, u64),
    /// The log entries that follow the `truncated` index, without gaps.
    pub entries: Vec<Entry>,
}

impl LogContents {
    /// Builds the initial store contents for the founding members of a cluster, which all start from the same snapshot
    /// at index 1, term 1. No log reaches back before that snapshot, so a member that joins later always starts from a
    /// snapshot, which lists the members.
    pub fn bootstrap(snapshot: Snapshot) -> LogContents {
        let truncated = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        let mut hard_state = HardState::default();
        (hard_state.commit, hard_state.term) = truncated;
        LogContents {
            hard_state,
            snapshot,
            truncated,
            entries: vec![],
        }
    }
}

/// Durable storage for the Raft log and snapshots of a metadata server. Writes may be buffered until
/// [`flush`](LogStore::flush), unless the method is documented as durable. A store must not be used after an error,
/// because the on-disk state after a failed flush is unknown.
pub trait LogStore {
    /// Loads the hard state, the snapshot record and the log entries. Called once, at startup.
    fn load(&mut self) -> Result<LogContents, LogError>;

    /// Removes any existing entries from the index of the first new entry onward, appends `entries`, and then stores
    /// `hard_state`. Buffered until the next flush. A crash may interrupt these steps anywhere, but keeps their order,
    /// and stores a new term and vote first.
    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), LogError>;

    /// Removes the log entries up to and including `index`; `term` is the term of that entry. Buffered until the next
    /// flush.
    fn compact(&mut self, index: u64, term: u64) -> Result<(), LogError>;

    /// Decodes the metadata state from the snapshot that [`load`](LogStore::load) found.
    fn load_state(&mut self) -> Result<State, LogError>;

    /// Starts writing a snapshot of this member's own state, which will replace the previous snapshot. Does not
    /// truncate the log.
    fn begin_snapshot(&mut self, snapshot: Snapshot, state: &State) -> Result<(), LogError>;

    /// Returns the snapshot started by `begin_snapshot` exactly once, when it has become durable. Returns `None`
    /// otherwise.
    fn poll_snapshot(&mut self) -> Result<Option<Snapshot>, LogError>;

    /// Returns the size in bytes of the latest durable snapshot.
    fn snapshot_bytes(&self) -> u64;

    /// Frees a possibly large `State` without blocking the caller.
    fn release(&mut self, _state: State) {}

    /// Replaces the log and the current snapshot with a snapshot received from the leader. Durable on return, and
    /// atomic across a crash. Cancels any local snapshot that is still being written.
    fn install_snapshot(&mut self, snapshot: &Snapshot, hard_state: &HardState) -> Result<(), LogError>;

    /// Makes all earlier writes durable before returning.
    fn flush(&mut self) -> Result<(), LogError>;

    /// Returns the high-water mark that was last written, or found at startup. It is empty if none could be read.
    fn mark(&self) -> &Mark;

    /// Replaces the high-water mark, without waiting for the disk. A power failure may bring an earlier mark back,
    /// until [`sync_mark`](Self::sync_mark) has returned.
    fn write_mark(&mut self, mark: &Mark) -> Result<(), LogError>;

    /// Makes the high-water mark durable before returning.
    fn sync_mark(&mut self) -> Result<(), LogError>;
}

/// An error that makes the log store unusable.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// An operating system call failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation that failed and the path involved.
        what: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// Stored data is corrupt or missing.
    #[error(
        "{what} is corrupt: this metadata server can't use its data directory; remove it from the cluster and add a \
         new server with a different id, which will copy the metadata from the other servers. If there are no others, \
         run `cairn meta recover` with the newest backup"
    )]
    Damaged {
        /// Description and location of the corrupt data.
        what: String,
    },
    /// The file is intact but unusable for this metadata server: it was written by a different program version or by a
    /// different server, or it is not a valid backup.
    #[error("{what}")]
    Foreign {
        /// The complete error message.
        what: String,
    },
    /// The file at the given path was written at a feature level (a cluster-wide format version) that this program does
    /// not support.
    #[error("{0}: {1}")]
    Level(String, cairn_proto::level::LevelError),
}

impl LogError {
    /// Creates the error of a failed system call. `what` names the operation and its path.
    pub fn io(what: impl Into<String>, source: std::io::Error) -> LogError {
        LogError::Io {
            what: what.into(),
            source,
        }
    }

    /// Whether the cause is a lack of disk space, inodes, file descriptors or memory.
    pub fn is_exhausted(&self) -> bool {
        matches!(self, LogError::Io { source, .. } if cairn_wire::file_system::is_exhausted(source))
    }

    /// Creates the error for corrupt data. `what` names the data and its location.
    pub fn damaged(what: impl Into<String>) -> LogError {
        LogError::Damaged { what: what.into() }
    }
}
