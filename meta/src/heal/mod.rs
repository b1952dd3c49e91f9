//! Healing without an operator: what the leader proposes and whom it asks, from the state and what it has heard. Pure.

mod absence;
mod backlog;
mod chores;
pub mod condition;
pub(crate) mod cursor;
pub mod decide;
mod digests;
mod follow;
mod held;
mod late;
mod moves;
#[cfg(test)]
mod tests;
pub mod view;

pub use decide::{HealSettings, decide};
pub use view::{AttachmentReport, GroupReport, Progress, View};
