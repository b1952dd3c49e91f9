//! Configuration, actions, errors and status types of `MetaNode`, one member of the metadata Raft group.

use std::time::Duration;

use cairn_api::Code;
use cairn_proto::codec::DecodeError;
use cairn_proto::level::{FEATURE_LEVEL, Level, LevelError};
use cairn_proto::planted::Planted;

use crate::limits::*;
use crate::log::LogError;
use crate::state::codec::snapshot::StateError;
use crate::state::command::{CommandError, Logged};
use crate::state::{Outcome, Refusal};

/// Id that matches the outcome of a proposal or read to its request. Chosen by the caller; must be unique during the
/// lifetime of one `MetaNode`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// Configuration of one Raft member (`MetaNode`).
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Raft member id. Must not be 0.
    pub id: u64,
    /// Id of this process lifetime; must differ each time the member starts. Proposed log entries are tagged with it,
    /// so that entries proposed before a restart are not matched to current requests.
    pub run: u64,
    /// Interval between two Raft ticks.
    pub tick: Duration,
    /// Number of log entries after which a Raft snapshot is taken. Scaled up when the state is large.
    pub snapshot_entries: u64,
    /// Number of log entries retained before the latest snapshot, for lagging followers.
    pub retained_entries: u64,
    /// Whether the member records what it applies, for the audit log. [`take_applied`](super::MetaNode::take_applied)
    /// drains the records.
    pub audit: bool,
    /// Highest feature level (cluster-wide version of formats and commands) that this program supports.
    pub level: Level,
    /// The deliberate bug to enable, for checking that tests detect it. Normally `Planted::Nothing`.
    pub planted: Planted,
}

impl NodeConfig {
    /// Creates a configuration with the default tick interval and limits.
    pub fn new(id: u64, run: u64) -> NodeConfig {
        NodeConfig {
            id,
            run,
            tick: Duration::from_millis(100),
            snapshot_entries: SNAPSHOT_ENTRIES,
            retained_entries: KEPT_ENTRIES,
            audit: false,
            level: FEATURE_LEVEL,
            planted: Planted::Nothing,
        }
    }

    /// Returns this member's election timeout in ticks. The timeout is derived from the member id instead of being
    /// random, and differs for up to [`ELECTION_SPREAD`] members.
    fn election_ticks(&self) -> usize {
        ELECTION_TICKS + 2 * (self.id % ELECTION_SPREAD) as usize
    }

    pub(super) fn raft(&self, applied: u64) -> raft::Config {
        let ticks = self.election_ticks();
        raft::Config {
            id: self.id,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            min_election_tick: ticks,
            max_election_tick: ticks + 1,
            applied,
            max_size_per_msg: APPEND_BYTES_MAX,
            max_inflight_msgs: APPENDS_IN_FLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            ..raft::Config::default()
        }
    }
}

/// An action that `MetaNode` asks its owner to perform.
#[derive(Clone, PartialEq, Debug)]
pub enum MetaAction {
    /// Send a Raft message to another member. Delivery is best effort.
    Send {
        /// Member id of the recipient.
        to: u64,
        /// Encoded message, to be passed to the recipient's [`step`](super::MetaNode::step).
        message: Vec<u8>,
    },
    /// The proposal or read with this ticket has completed with the given result.
    Completed(Ticket, RequestOutcome),
    /// The leader or the term has changed.
    Leader {
        /// Member id of the new leader, or 0 if none is known.
        id: u64,
        /// The current Raft term.
        term: u64,
    },
}

/// Record of one change applied to the state machine, for the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AppliedChange {
    /// A snapshot has replaced the state.
    Snapshot {
        /// Index of the last log entry that the snapshot covers.
        index: u64,
    },
    /// A command was applied.
    Command {
        /// Index of the command's log entry.
        index: u64,
        /// The applied command, with its proposal time and the client that requested it.
        logged: Box<Logged>,
        /// Error code if the command was refused and so changed nothing; `None` if it succeeded.
        refused: Option<Code>,
        /// Message texts of the cluster events that the command produced.
        events: Vec<String>,
    },
}

/// Final result of a proposal or a linearizable read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RequestOutcome {
    /// The command was committed and applied. Holds the result of applying it.
    Applied(Box<Result<Outcome, Refusal>>),
    /// The read may proceed: the local state includes everything that was committed when the read was requested.
    Readable,
    /// The request was rejected and had no effect.
    Refused(Refusal),
    /// The outcome is unknown: the command may have been committed, or may still be committed later.
    Unknown(Refusal),
}

impl RequestOutcome {
    /// Returns the result of a proposal. An unknown outcome becomes an error, which tells the caller to retry.
    ///
    /// # Panics
    /// This is the outcome of a read.
    pub fn into_result(self) -> Result<Outcome, Refusal> {
        match self {
            RequestOutcome::Applied(result) => *result,
            RequestOutcome::Refused(refusal) | RequestOutcome::Unknown(refusal) => Err(refusal),
            RequestOutcome::Readable => unreachable!("a proposal has the outcome of a read"),
        }
    }
}

/// Reason why an incoming Raft message was rejected.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum StepError {
    /// The message cannot be decoded.
    #[error("malformed Raft message: {0}")]
    Damaged(DecodeError),
    /// The message is addressed to another member, or has an invalid sender id.
    #[error(
        "received a Raft message from server {from} that is addressed to server {to}: check the configured addresses"
    )]
    Misdirected {
        /// Sender id stated in the message.
        from: u64,
        /// Recipient id stated in the message.
        to: u64,
    },
    /// The message claims something that no correct member could claim. Holds a description of the contradiction.
    #[error("rejected a Raft message: {0}; the sending server may have lost part of its log")]
    Contradiction(&'static str),
    /// The message offers a snapshot that this member needs, but does not contain the state. Fetch the snapshot and
    /// call [`step_snapshot`](super::MetaNode::step_snapshot).
    #[error("received a Raft snapshot from the leader without its state data")]
    WithoutState,
    /// The snapshot in the message cannot be decoded.
    #[error("invalid Raft snapshot from the leader: {0}")]
    Snapshot(StateError),
}

/// A fatal error that has permanently stopped a `MetaNode`.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The log store has failed.
    #[error("{0}")]
    Log(#[from] LogError),

    /// This program version cannot decode the committed command at the given log index.
    #[error("can't apply Raft log entry {0}: {1}")]
    Command(u64, CommandError),
    /// This program version does not support the cluster's feature level: it is too old or too new.
    #[error("{0}")]
    Level(#[from] LevelError),
    /// The member has lost log entries or its vote, and knows no other member that has them.
    #[error(
        "this metadata server has lost part of its Raft log or its vote, and its data directory lists no other server \
         to catch up with: recover the metadata with `cairn meta recover --from-dir` and that directory. If the \
         cluster does have other servers, remove this one and add a new one with a different id instead"
    )]
    LostAlone,
    /// The Raft library returned a fatal error.
    #[error("fatal Raft error: {0}")]
    Raft(#[from] raft::Error),
}

/// Raft status of one metadata server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MetaStatus {
    /// Raft member id of this server.
    pub id: u64,
    /// Member id of the current leader, or 0 if none is known.
    pub leader: u64,
    /// The current Raft term.
    pub term: u64,
    /// Index of the last committed log entry.
    pub commit: u64,
    /// Index of the last applied log entry.
    pub applied: u64,
    /// Number of retained log entries, and their total size in bytes.
    pub log: (u64, u64),
    /// Replication progress of each member, sorted by id. Empty unless this member is the leader.
    pub peers: Vec<PeerProgress>,
    /// The running members that have lost part of their log or their vote and have not caught up yet, sorted by id.
    pub lost: Vec<u64>,
    /// The members that have been `lost` since this server started, each with the value of `applied` when this server
    /// noticed that.
    pub losses_seen: Vec<(u64, u64)>,
}

/// The leader's view of one member's replication progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerProgress {
    /// Raft member id of the peer.
    pub id: u64,
    /// Highest index up to which the peer's log is known to match the leader's.
    pub matched: u64,
    /// Whether the leader has received a message from the peer within roughly the last election timeout.
    pub active: bool,
}
