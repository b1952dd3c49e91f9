//! Waits until `sled` has closed a database.
//!
//! `sled` 0.34 locks the file `db`, and the jobs of its thread pool share that file. Nothing joins them:
//!
//! 1. A job writes the last buffer, and wakes the thread that drops the database.
//! 2. The drop returns. The job has not ended yet, so the file is still locked.
//! 3. The next opening is told that the directory is in use.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::limits::LOG_CLOSE_MS;

/// Its drop waits until the database is unlocked, for [`LOG_CLOSE_MS`] at the most. Drop the database first.
#[derive(Debug)]
pub(super) struct Closing(PathBuf);

impl Closing {
    /// Of a database that this process has locked.
    pub(super) fn new(database: &Path) -> Closing {
        Closing(database.join("db"))
    }
}

impl Drop for Closing {
    #[expect(clippy::disallowed_methods, reason = "a store waits here, not a core")]
    fn drop(&mut self) {
        let Ok(file) = File::open(&self.0) else { return };
        for _ in 0..LOG_CLOSE_MS {
            if flock(&file, FlockOperation::NonBlockingLockExclusive) != Err(Errno::WOULDBLOCK) {
                // Closing the file is not enough: a child process that is just starting shares it.
                let _ = flock(&file, FlockOperation::Unlock);
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        tracing::warn!("{} is still locked after it was closed", self.0.display());
    }
}
