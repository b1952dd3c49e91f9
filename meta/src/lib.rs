#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

pub mod convert;
pub mod health;
pub mod leader;
pub mod limits;
pub mod log;
pub mod metadata_backup;
pub mod queries;
pub mod raft;
pub mod state;
