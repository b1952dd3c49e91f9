//! Backup destinations: implementations of the `ObjectStore` trait of `cairn-backup` for S3 buckets and for
//! directories.
//!
//! Invariants:
//!
//! 1. A put is durable once it has returned. A retry sends the same bytes (BK3).
//! 2. "No such object" is reported only if the store itself says so. A missing bucket or an unmounted directory is an
//!    error (BK9).
//! 3. Errors and logs never contain secrets.
//! 4. Every request has a timeout, and every response has a size limit.
//! 5. A store can't direct a request elsewhere: neither symbolic links nor HTTP redirects are followed.
//!
//! Reading order: `remote` (entry point), `link` (rate limit, timeouts, retries), `directory`, `s3`.
//!
//! Deliberately not used: multipart uploads, because objects are small, and conditional puts, because some servers
//! ignore the condition.

#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    reason = "this crate is the edge: it waits for real servers"
)]

mod blocking;
mod directory;
mod keys;
mod limits;
mod link;
mod remote;
mod repair;
mod s3;
mod settings;

pub use directory::FileSystemSpace;
pub use link::Traffic;
pub use remote::Remote;
pub use repair::CheckedStore;
pub use settings::{Addressing, Settings};

/// Advice for an error that a full store has caused.
const FULL_HINT: &str = "Enlarge the store, or delete backups with `cairn backup delete` and then run `cairn backup \
                         sweep --grace 0s`.";
