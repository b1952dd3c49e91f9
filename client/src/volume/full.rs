//! Writes that wait for space instead of failing (`on_full = wait`).
//!
//! 1. A refused piece has left no trace (rule 40), so it can be written later as a new one.
//! 2. No piece is written twice. *Why:* 1. Half of a write succeeds, and a guest reads it. 2. It discards these blocks.
//!    3. The whole write is repeated, and the blocks come back.
//! 3. A parked operation holds no permit and no blocks, so reads, overwrites and discards pass it.

use std::collections::VecDeque;

use cairn_proto::time::Time;

use super::api::{OpId, VolumeError};
use super::limits::{SPACE_RETRY_BYTES, SPACE_WAIT_MAX};
use super::{Op, OpKey, VolumeLayer};

/// The operations that wait for space. The frontends bound them, as all operations without a reply.
#[derive(Default)]
pub(super) struct Parked {
    pub(super) is_allowed: bool,
    /// The one that was tried longest ago is first.
    pub(super) ops: VecDeque<Op>,
    /// One of them has succeeded since the last retry.
    pub(super) has_found_space: bool,
}

impl VolumeLayer {
    /// Whether writes wait when devices are full. Those that wait already follow at the next retry.
    pub fn wait_when_full(&mut self, waits: bool) {
        self.parked.is_allowed = waits;
    }

    /// Whether [`retry_parked`](Self::retry_parked) must be called now and then.
    pub fn has_parked(&self) -> bool {
        !self.parked.ops.is_empty()
    }

    /// Whether an open operation was refused for lack of space.
    pub fn lacks_space(&self) -> bool {
        self.has_parked() || self.ops.iter().any(|(_, op)| op.space_deadline.is_some())
    }

    /// Tries some parked operations again. Fails those that have waited too long, or that nobody waits for.
    pub fn retry_parked(&mut self, now: Time, is_abandoned: impl Fn(OpId) -> bool) {
        let (tries_all, mut bytes) = (std::mem::take(&mut self.parked.has_found_space), 0);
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
