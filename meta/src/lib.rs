#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

mod api;
pub mod backup;
pub mod conductor;
pub mod config;
pub mod heal;
pub mod limits;
pub mod log;
pub mod raft;
mod server;
pub mod state;
pub mod upkeep;

pub use server::{Founding, MetaError, run, run_on};
