//! The deterministic simulator, which runs an entire cluster on one thread in virtual time and injects faults.
//!
//! Reading order: `swarm` (the scenario and the features of a seed), `options` (the configuration that follows from
//! them), `world` (the event loop), `run` (one seed from start to verdict).

mod accepted_loss;
pub mod actors;
mod answers;
mod bad_disk;
pub mod balance;
mod bandwidth;
pub mod batch;
mod beyond;
mod calendar;
pub mod caller;
pub mod canary;
pub mod clock;
pub mod compression;
pub mod coverage;
mod devices;
pub mod disk;
pub mod disk_faults;
mod disk_growth;
mod ending;
pub mod excuses;
mod faulting;
pub mod guest;
mod guest_health;
mod harm;
mod health;
mod initiators;
pub mod inspect;
pub mod keys;
pub mod lanes;
mod late_replica;
mod loss;
#[cfg(test)]
mod mismatch_tests;
pub mod model_store;
pub mod msg;
pub mod names;
pub mod nemesis;
pub mod network;
mod operations;
pub mod options;
mod outage;
mod overflow;
pub mod overload;
mod partitions;
pub mod power_cuts;
mod probe;
pub mod process;
pub mod qos;
mod recovery;
mod redundancy;
mod room;
pub mod run;
pub mod schedule;
mod schedules;
mod sets;
mod setup;
mod size;
#[cfg(test)]
mod slow_codec_tests;
mod snapshots;
mod split;
pub mod swarm;
pub mod trace;
mod twins;
pub mod upgrade;
pub mod wire;
pub mod world;
