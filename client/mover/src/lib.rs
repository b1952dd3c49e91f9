//! The mover takes jobs from the leader, and runs them between the cluster and a store. `cairn-offsite` decides what
//! is copied, and `cairn-stores` reaches the stores. Invariants:
//!
//! 1. It keeps nothing on disk. A job may stop anywhere, run twice, or run beside its successor (BK2).
//! 2. It takes and deletes no snapshot, and writes only volumes that it has created itself.
//! 3. A restore is an import: the leader gives the volume its name when all is durable, or else deletes it.
//!
//! Reading order: `attend` (the loop), `job` (attempts and the report), `backup`, `restore`, `care` (what needs only
//! the store), `disk` (snapshots and volumes), `stores`.

#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    reason = "jobs wait for real clusters and stores in real time"
)]

mod attend;
mod backup;
mod care;
mod disk;
mod fault;
mod job;
mod limits;
mod restore;
mod stores;

use std::time::Duration;

use cairn_api::MetaClient;
use cairn_client::keys::Keks;
pub use care::{stored, sweep, verify};
pub use stores::Stores;

/// What a mover needs. Clones share their connections and stores.
#[derive(Clone)]
pub struct Mover {
    /// Has a credential with role `mover`.
    pub meta: MetaClient,
    /// What people call it.
    pub name: String,
    /// Open stores and encrypted volumes.
    pub keys: Keks,
    /// Where backups go.
    pub stores: Stores,
    /// How often a long backup saves its progress (BK7), if that is not the default.
    pub commit_interval: Option<Duration>,
}
