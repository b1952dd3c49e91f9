//! Decides when an import or an export saves a checkpoint.

use std::time::Instant;

use crate::limits::{CHECKPOINT_INTERVAL, COPY_STAGE_BYTES_MIN, COPY_STAGES_MAX};

/// The work of a job since its last checkpoint.
pub(super) struct Pace {
    stage_bytes: u64,
    bytes: u64,
    since: Instant,
}

impl Pace {
    /// Creates the pace of a job that copies about `total_bytes`.
    pub(super) fn new(total_bytes: u64) -> Pace {
        Pace {
            stage_bytes: COPY_STAGE_BYTES_MIN.max(total_bytes / COPY_STAGES_MAX),
            bytes: 0,
            since: Instant::now(),
        }
    }

    /// Counts `bytes` more copied bytes. Returns whether a checkpoint is due now.
    pub(super) fn add(&mut self, bytes: u64) -> bool {
        self.bytes += bytes;
        let is_due = self.bytes >= self.stage_bytes || self.since.elapsed() >= CHECKPOINT_INTERVAL;
        if is_due {
            self.bytes = 0;
            self.since = Instant::now();
        }
        is_due
    }
}
