//! The holder's side of replication. `proto/RULES.md` has the rules and the failure that each prevents.
//!
//! Reading order: [`api`] and [`config`]; `attachment`, which takes events; `group`, which decides about I/O and
//! members.

pub mod api;
mod attachment;
pub mod config;
mod group;
pub mod limits;
mod lineage;

pub use api::{
    Action, ChangeOutcome, ConfigChange, Event, GroupPhase, GroupStatus, Listed, MemberRole, MemberStatus, MetaQuery,
    MetaTold, Notice, OpError, OpToken, Operation, Outcome, ReadOutcome, Renewal, RequestId,
};
pub use attachment::Coordinator;
pub use attachment::pace::{GuestLoad, Pace, SMALL_BLOCKS_MAX, Tally};
pub use config::{Grant, GroupConfig, Move, Origin, VolumeSettings};
pub use limits::ReplicationLimits;
pub use lineage::{Amendment, Lineage, OriginBlocks, OriginRead};

#[cfg(test)]
mod tests;
