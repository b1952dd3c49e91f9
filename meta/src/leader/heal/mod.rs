//! Automatic healing. From the replicated state and the heartbeats and reports it has received, the leader decides
//! which replicas to replace or move, and which nodes to assign as repair workers. This module does no I/O.

mod absence;
mod background_tasks;
mod backlog;
pub(crate) mod balance;
pub mod condition;
pub(crate) mod cursor;
pub mod decide;
mod digests;
pub(crate) mod explain;
mod follow;
mod held;
mod late_replicas;
pub(crate) mod liveness;
mod marks;
mod moves;
pub mod observations;
pub(crate) mod paths;
mod rejoins;
pub(crate) mod replica_waits;
mod stalls;
pub(crate) mod survivors;
mod task_slots;
#[cfg(test)]
mod tests;
mod verifications;

pub use decide::{HealSettings, decide};
pub use observations::{AttachmentReport, GroupReport, Observations, Progress};
