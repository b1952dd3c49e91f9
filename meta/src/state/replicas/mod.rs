//! Replica groups: changes of their members and of a volume's redundancy, and the effects of an outage.

pub mod abandon;
mod groups;
mod healing;
#[cfg(test)]
mod healing_tests;
pub mod late_writes;
pub mod outage;
pub mod redundancy;
pub mod waits;
