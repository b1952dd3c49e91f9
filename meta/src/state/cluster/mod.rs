//! The cluster as a whole: its settings, its metadata servers and exports, and their restarts and upgrades.

pub mod exports;
pub(super) mod members;
pub mod plugs;
pub mod restarts;
pub mod settings;
pub mod twins;
pub mod upgrade;
#[cfg(test)]
mod upgrade_tests;
pub(super) mod versions;
