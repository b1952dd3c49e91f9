//! Waits until `sled` has released the lock of a closed database.
//!
//! `sled` 0.34 locks the file `db`, and the jobs in its thread pool share that file handle. Nothing joins those jobs,
//! so without this wait:
//!
//! 1. A job writes the last buffer and wakes the thread that is dropping the database.
//! 2. The drop returns. The job has not finished yet, so the file is still locked.
//! 3. The next attempt to open the database fails because the directory is in use.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use cairn_meta::limits::LOG_CLOSE_MS;

/// Guard whose `drop` blocks until the `sled` database is unlocked, for at most [`LOG_CLOSE_MS`]. The database must be
/// dropped before the guard.
#[derive(Debug)]
pub(super) struct CloseGuard(PathBuf);

impl CloseGuard {
    /// Creates the guard for the database at `database`, which this process has locked.
    pub(super) fn new(database: &Path) -> CloseGuard {
        CloseGuard(database.join("db"))
    }
}

impl Drop for CloseGuard {
    #[expect(clippy::disallowed_methods, reason = "a store waits here, not a core")]
    fn drop(&mut self) {
        let Ok(file) = File::open(&self.0) else { return };
        for _ in 0..LOG_CLOSE_MS {
            if flock(&file, FlockOperation::NonBlockingLockExclusive) != Err(Errno::WOULDBLOCK) {
                // Unlock explicitly: closing the file is not enough, because a child process that is just starting
                // shares the descriptor.
                let _ = flock(&file, FlockOperation::Unlock);
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        tracing::warn!("{} is still locked after it was closed", self.0.display());
    }
}
