//! `chaos live`: fault injection on a cluster of real processes, built on `cairn-testkit`.
//!
//! Reading order: [`guest`] and [`ledger`] (a workload in which every sector identifies its writer, and the history of
//! its operations), [`run`] (injects faults and checks the invariants after each), [`steps`] and [`scenarios`] (the
//! faults), [`scenario`], [`operators`], [`report`], [`stop`]. [`size`] has the scenarios at production scale,
//! and [`random_operator`] the one with two clusters.

#![allow(
    clippy::disallowed_methods,
    reason = "this part watches real processes in real time; nothing of it runs in the simulator"
)]

mod foreign;
pub mod frontend;
pub mod guest;
pub mod ledger;
pub mod operators;
pub mod planted;
pub mod random_operator;
mod recover;
mod rekey;
pub mod report;
pub mod run;
pub mod scenario;
pub mod scenarios;
pub mod size;
mod snapshots;
pub mod steps;
pub mod stop;
pub mod upgrade;
pub mod vm;
mod zombie;
