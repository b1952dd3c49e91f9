#![doc = include_str!("../DESIGN.md")]
#![forbid(unsafe_code)]

mod api;
mod backups;
pub mod config;
pub mod heal;
pub mod limits;
mod load;
pub mod log;
pub mod metadata_backup;
pub mod raft;
pub mod retention;
mod server;
pub mod snapshot_jobs;
pub mod state;

pub use server::audit::AuditChain;
pub use server::{Bootstrap, MetaError, run, run_on};
