//! The holder's side of replication: the client state machine that replicates a volume's writes and keeps its replicas
//! in sync. `proto/RULES.md` has the rules and the failure that each prevents.
//!
//! Reading order: [`api`] and [`config`]; `attachment`, which receives events for the entire volume; `group`, which
//! handles the I/O and membership of one group.

pub mod api;
mod attachment;
pub mod config;
mod group;
mod hedging;
pub mod limits;
mod lineage;
mod wait;

pub use api::{
    Action, BlockChange, ChangeOutcome, ConfigChange, Event, GroupPhase, GroupStatus, MemberRole, MemberStatus,
    MetaQuery, MetaQueryResult, Notice, OpError, OpToken, Operation, Outcome, ReadOutcome, Renewal, RequestId,
};
pub use attachment::Coordinator;
pub use attachment::members::SeenCommits;
pub use attachment::pace::{GuestLoad, OpStats, Pace, SMALL_BLOCKS_MAX};
pub use attachment::written::WrittenConfigs;
pub use config::{Grant, GroupConfig, Move, Provenance, VolumeSettings};
pub use hedging::{ConnectionTimes, HedgeBudget, ResponseTimes};
pub use limits::ReplicationLimits;
pub use lineage::{Amendment, Lineage, OnFull, OriginBlocks, OriginRead, ReplicaPolicy, Room};
pub use wait::{GroupWait, WAIT_WRITES_MAX, WaitCause};

#[cfg(test)]
mod tests;
