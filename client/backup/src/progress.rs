//! Progress reporting for backup, restore and verify jobs.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::SeriesId;
use crate::cursor::{Cursor, Position};

/// The stage that a job is currently in.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Phase {
    /// The job is reading the store to find the current list of the volume's backups.
    #[default]
    Starting,
    /// The backup is uploading blocks.
    Copying,
    /// The job is reading the entire volume to find the blocks that differ from a backup.
    Comparing,
    /// The backup is writing its final metadata: its manifest (top-level index) and the catalog that lists it.
    Committing,
    /// The restore is writing to the volume.
    Restoring,
    /// The job is reading objects from the store to check them.
    Verifying,
}

impl Phase {
    /// Returns the stable, machine-readable name of this phase.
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
    /// The stage that the job is currently in.
    pub phase: Phase,
    /// Progress in bytes: for a backup the current offset in the volume, for a restore the data written, and for a
    /// verify the size of the objects checked.
    pub done_bytes: u64,
    /// Value that `done_bytes` reaches when the phase is complete.
    pub total_bytes: u64,
    /// Bytes read from the snapshot so far.
    pub read_bytes: u64,
    /// Bytes uploaded to or downloaded from the store so far.
    pub transferred_bytes: u64,
}

/// Shared progress of a job. The job updates it, and any thread may read it.
#[derive(Debug, Default)]
pub struct Progress {
    status: Mutex<Status>,
    cursor: Mutex<Cursor>,
}

impl Progress {
    /// Returns a copy of the current progress.
    pub fn get(&self) -> Status {
        *self.status()
    }

    /// Returns the position from which another attempt can continue the job.
    pub fn cursor(&self) -> Cursor {
        self.cursor.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets the position from which the next job with this progress starts. The target of a restore must be the one
    /// that the cursor's job has written.
    pub fn set_cursor(&self, cursor: Cursor) {
        *self.cursor.lock().unwrap_or_else(PoisonError::into_inner) = cursor;
    }

    pub(crate) fn position_in(&self, series: SeriesId) -> Option<Position> {
        let (own, position) = self.cursor().0?;
        (own == series).then_some(position)
    }

    pub(crate) fn set_position(&self, series: SeriesId, position: Position) {
        self.set_cursor(Cursor(Some((series, position))));
    }

    pub(crate) fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts `bytes` as sent or received.
    pub fn add_transferred(&self, bytes: u64) {
        self.status().transferred_bytes += bytes;
    }

    /// Sets the phase, and the position in bytes within it.
    pub fn enter(&self, phase: Phase, done_bytes: u64, total_bytes: u64) {
        let mut status = self.status();
        (status.phase, status.done_bytes, status.total_bytes) = (phase, done_bytes.min(total_bytes), total_bytes);
    }
}
