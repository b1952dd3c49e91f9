#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

pub mod backup;
pub mod conductor;
pub mod config;
pub mod heal;
pub mod limits;
pub mod log;
pub mod raft;
mod service;
pub mod state;
pub mod upkeep;

pub use service::{Founding, MetaError, run, run_on};
