//! The metadata server's process. It connects the pure core in `cairn-meta` to sockets, disks, threads and clocks.
//!
//! - `process` starts and stops the server, and `bootstrap` creates the data directory of a new or recovered cluster.
//! - `driver` is the thread that owns the Raft node and the leader. `turns` measures its pauses.
//! - `api` has the gRPC services. A handler decodes its request, authorizes the caller, calls the core on the driver
//!   thread, and encodes the response.
//! - `log` stores the Raft log in sled, and snapshots in files. `disk_space` watches their file system.
//! - `notifier` sends notifications to webhooks and mail servers.
//! - `listener` accepts TLS connections, and `transport` sends Raft messages to the other members.
//!
//! The design is described in `meta/DESIGN.md`.
#![forbid(unsafe_code)]

mod api;
mod audit;
mod backups;
mod bootstrap;
pub mod config;
mod discovery;
mod disk_space;
mod driver;
mod fair_queue;
mod listener;
pub mod log;
mod notifier;
mod process;
mod signer;
mod streams;
mod succession;
#[cfg(test)]
mod tests;
mod transport;
mod turns;
mod waiters;

pub use audit::AuditChain;
pub use bootstrap::{Bootstrap, read_committed_state};
pub use process::{MetaError, run, run_on};
