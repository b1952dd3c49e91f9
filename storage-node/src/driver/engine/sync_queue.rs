//! Serialises the flushes of a device that is used through the page cache.
//!
//! Linux reports a writeback error only once for each open file. Without this queue: 1. The writes of a commit
//! complete. 2. The commit's flush and a checkpoint's flush run concurrently. 3. Writeback fails, and the checkpoint's
//! flush takes the error. 4. The commit's flush succeeds first, and the store acknowledges data that is not on disk.
//! With the queue, the store receives the error before any later success, and acknowledges nothing after it.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use cairn_proto::disk::{DiskOp, DiskToken};
use cairn_proto::time::Time;

/// A disk operation with its submission time and its file.
pub(super) struct Submission {
    pub(super) since: Time,
    pub(super) file: Arc<OwnedFd>,
    pub(super) op: DiskOp,
}

/// Keeps at most one flush or durable write in flight. Other operations pass through.
#[derive(Default)]
pub(super) struct SyncQueue {
    in_flight: Option<DiskToken>,
    waiting: VecDeque<Submission>,
}

impl SyncQueue {
    /// Returns the submission if it may start now, and queues it otherwise.
    pub(super) fn admit(&mut self, submission: Submission) -> Option<Submission> {
        let (DiskOp::Flush { token }
        | DiskOp::Write {
            token, durable: true, ..
        }) = submission.op
        else {
            return Some(submission);
        };
        if self.in_flight.is_some() {
            self.waiting.push_back(submission);
            return None;
        }
        self.in_flight = Some(token);
        Some(submission)
    }

    /// Records the completion of any disk operation. Returns the queued submission that may start now.
    pub(super) fn complete(&mut self, token: DiskToken) -> Option<Submission> {
        self.in_flight.take_if(|in_flight| *in_flight == token)?;
        let next = self.waiting.pop_front()?;
        self.admit(next)
    }
}
