//! Automatic healing. From the replicated state and the heartbeats and reports it has received, the leader decides
//! which replicas to replace or move, and which nodes to assign as repair workers. This module does no I/O.

mod absence;
mod backlog;
pub(crate) mod balance;
mod chores;
pub mod condition;
pub(crate) mod cursor;
pub mod decide;
mod digests;
pub(crate) mod explain;
mod follow;
mod held;
mod late;
mod marks;
mod moves;
#[cfg(test)]
mod tests;
pub mod view;

pub use decide::{HealSettings, decide};
pub use view::{AttachmentReport, GroupReport, Progress, View};
