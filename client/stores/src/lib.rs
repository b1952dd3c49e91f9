//! Where backups go: the `ObjectStore` of `cairn-offsite`, for S3 buckets and directories.
//!
//! Invariants:
//!
//! 1. A put that has returned is durable. A retry sends the same bytes (BK3).
//! 2. "No such object" is the store's own answer. A missing bucket or an unmounted directory is an error (BK9).
//! 3. No error and no log has a secret.
//! 4. Each request to a server has a time limit, and each answer has a bound.
//!
//! Reading order: `remote` (the entry), `link` (rate, time limits, retries), `directory`, `s3`.
//!
//! Absent: multipart uploads, because objects are small; conditional puts, because some servers ignore the condition.

#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    reason = "this crate is the edge: it waits for real servers"
)]

mod directory;
mod keys;
mod limits;
mod link;
mod remote;
mod s3;
mod settings;

pub use link::Traffic;
pub use remote::Remote;
pub use settings::Settings;
