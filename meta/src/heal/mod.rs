//! Healing without an operator: what the leader proposes and whom it asks, from the state and what it has heard. Pure.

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
