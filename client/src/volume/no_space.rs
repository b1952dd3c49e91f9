//! Parks writes that full devices have refused, and retries them instead of failing (`on_full = wait`). Invariants:
//!
//! 1. A refused piece has left no trace (rule 40), so it can be written later as a new one.
//! 2. No piece is written twice. Otherwise: (1) Half of a write succeeds, and a guest reads it. (2) The guest discards
//!    these blocks. (3) The whole write is repeated, and the blocks come back.
//! 3. A parked operation holds no permit and no blocks, so reads, overwrites and discards can overtake it.

use std::collections::VecDeque;

use cairn_proto::time::Time;

use super::api::{OpId, VolumeError};
use super::limits::{SPACE_RETRY_BYTES, SPACE_WAIT_MAX};
use super::{Op, OpKey, VolumeLayer};

/// The writes that wait for free space. The frontends bound their number, as for all pending operations.
#[derive(Default)]
pub(super) struct ParkedWrites {
    pub(super) is_allowed: bool,
    /// The writes that full devices have refused and that wait to be retried, least recently tried first.
    pub(super) ops: VecDeque<Op>,
    /// Whether a write that was waiting for free space has succeeded since the last round of retries. If so, the next
    /// round retries all waiting writes.
    pub(super) has_found_space: bool,
}

impl VolumeLayer {
    /// Sets whether writes wait, rather than fail, when devices are full. Writes that are already parked follow the new
    /// setting at their next retry.
    pub fn wait_when_full(&mut self, waits: bool) {
        self.parked.is_allowed = waits;
    }

    /// Returns whether any write waits for free space. If so, [`retry_parked`](Self::retry_parked) must be called
    /// periodically.
    pub fn has_parked(&self) -> bool {
        !self.parked.ops.is_empty()
    }

    /// Returns whether any pending operation has been refused for lack of space.
    pub fn lacks_space(&self) -> bool {
        self.has_parked() || self.ops.iter().any(|(_, op)| op.space_deadline.is_some())
    }

    /// Retries some of the writes that wait for free space. Fails those that have waited too long, or for which
    /// `is_abandoned` returns true.
    pub fn retry_parked(&mut self, now: Time, is_abandoned: impl Fn(OpId) -> bool) {
        let tries_all = std::mem::take(&mut self.parked.has_found_space);
        let mut bytes = 0;
        for mut op in std::mem::take(&mut self.parked.ops) {
            let deadline = *op.space_deadline.get_or_insert(now + SPACE_WAIT_MAX);
            if deadline <= now || !self.parked.is_allowed || is_abandoned(op.id) {
                self.reply(op.id, Err(VolumeError::NoSpace));
            } else if tries_all || bytes < SPACE_RETRY_BYTES {
                bytes += op.permit_bytes;
                self.op_bytes += op.permit_bytes;
                op.error = None;
                self.unsplit.push_back(OpKey(self.ops.insert(op)));
            } else {
                self.parked.ops.push_back(op);
            }
        }
        self.pump();
    }
}
