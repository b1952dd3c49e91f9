//! The mover: a worker that receives backup and restore jobs from the metadata leader and runs them between the cluster
//! and an object store. `cairn-backup` decides what is copied, and `cairn-stores` accesses the stores. The module
//! `mirror` copies volumes from and to other clusters.
//!
//! Invariants:
//!
//! 1. The mover keeps no state on disk. A job may stop at any point, run twice, or run concurrently with its successor
//!    (BK2). The successor continues from the checkpoint that the leader has stored (JC1).
//! 2. The mover never creates or deletes a snapshot, and writes only to the targets of open restore jobs, and to the
//!    followers of mirrors.
//! 3. A restore is an import: the leader gives the new volume its name once all data is durable, and otherwise deletes
//!    it. It rolls an existing volume back instead (JC4).
//!
//! Reading order: `scheduler` (main loop), `job` (retries and the final report), `backup`, `restore`, `maintenance`
//! (jobs that need only the store), `adapter` (access to snapshots and volumes), `stores`.
//! `instant` and `origins` implement `restore --now`.

#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    reason = "jobs wait for real clusters and stores in real time"
)]

mod adapter;
mod backup;
mod checkpoint;
mod evidence;
mod expiry;
mod instant;
mod job;
mod job_error;
mod limits;
mod maintenance;
mod meter;
mod mirror;
mod origins;
mod restore;
mod retry;
mod scheduler;
mod sets;
mod settings;
mod space;
mod stores;
mod target;

use std::time::Duration;

use cairn_api::MetaClient;
use cairn_client::keys::Keks;
pub use checkpoint::Checkpoints;
pub use evidence::record_findings;
pub use maintenance::{sweep, to_stored_backups, verify};
pub use mirror::{Pairing, PeerSettings};
pub use origins::RestoreListener;
pub use stores::Stores;

/// Configuration of a mover, the worker that runs backup and restore jobs. Copies made with `clone` share their
/// connections and stores.
#[derive(Clone)]
pub struct Mover {
    /// Client for the metadata servers. Its credential must have the role `mover`, the role of backup workers.
    pub meta: MetaClient,
    /// Human-readable name of this backup worker.
    pub name: String,
    /// Key-encryption keys for opening backup stores and encrypted volumes.
    pub keys: Keks,
    /// The backup stores that this worker can access.
    pub stores: Stores,
    /// The settings for mirrors. `None` if the mover takes no part in them.
    pub peers: Option<PeerSettings>,
    /// Interval at which a long backup records its progress in the store, so that it can resume after an interruption
    /// (BK7). `None` uses the default of 5 minutes.
    pub commit_interval: Option<Duration>,
    /// The port at which volumes read the backups from which they are being filled. `None` serves none.
    pub restore_listener: Option<RestoreListener>,
}
