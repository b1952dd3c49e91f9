//! How far a job is.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// What a job does now.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Phase {
    /// It reads the log.
    #[default]
    Starting,
    /// It uploads blocks.
    Copying,
    /// It reads the whole volume to find what differs.
    Comparing,
    /// It puts manifest and catalog.
    Committing,
    /// It writes a volume.
    Restoring,
    /// It reads objects to check them.
    Verifying,
}

impl Phase {
    /// The stable name.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Starting => "starting",
            Phase::Copying => "copying",
            Phase::Comparing => "comparing",
            Phase::Committing => "committing",
            Phase::Restoring => "restoring",
            Phase::Verifying => "verifying",
        }
    }
}

/// A job's progress at one instant.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// What it does.
    pub phase: Phase,
    /// The position in the volume of a backup; the data that a restore has written; the objects that are verified.
    pub done_bytes: u64,
    /// Where `done_bytes` ends.
    pub total_bytes: u64,
    /// Read from the snapshot.
    pub read_bytes: u64,
    /// Sent to the store, or fetched from it.
    pub transferred_bytes: u64,
}

/// Where a job tells its progress, for any thread to read.
#[derive(Debug, Default)]
pub struct Progress(Mutex<Status>);

impl Progress {
    /// The progress now.
    pub fn get(&self) -> Status {
        *self.status()
    }

    pub(crate) fn status(&self) -> MutexGuard<'_, Status> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn enter(&self, phase: Phase, done_bytes: u64, total_bytes: u64) {
        let mut status = self.status();
        (status.phase, status.done_bytes, status.total_bytes) = (phase, done_bytes.min(total_bytes), total_bytes);
    }
}
