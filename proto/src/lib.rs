#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

pub mod block;
pub mod buffer;
pub mod capability;
pub mod card;
pub mod checksum;
pub mod codec;
pub mod collections;
#[cfg(feature = "control")]
pub mod control;
pub mod disk;
pub mod frame;
pub mod guests;
pub mod ids;
pub mod keys;
pub mod limits;
pub mod message;
pub mod planted;
pub mod quorum;
pub mod replica;
pub mod replication;
pub mod table;
pub mod time;
pub mod timers;
pub mod units;
