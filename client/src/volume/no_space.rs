//! Parks writes that full devices have refused, and retries them until they succeed or may fail. Invariants:
//!
//! 1. A refused piece has left no trace (rule 40), so it can be written later as a new one.
//! 2. No piece is written twice. Otherwise: (1) Half of a write succeeds, and a guest reads it. (2) The guest discards
//!    these blocks. (3) The whole write is repeated, and the blocks come back.
//! 3. A parked operation holds no permit and no blocks, so reads, overwrites and discards can overtake it.
//! 4. A write fails for lack of space only in an attempt that began after room was ruled out. Otherwise: (1) A write is
//!    refused. (2) A move makes room, and no further move is possible. (3) The write fails although it would fit.

use std::collections::VecDeque;

use cairn_proto::ids::ChunkIndex;
use cairn_proto::replication::Room;
use cairn_proto::time::Time;

use super::api::{OpId, VolumeError, VolumeOp};
use super::limits::{SPACE_DOUBT_MAX, SPACE_RETRY_BYTES};
use super::piece::AccessKind;
use super::{Op, OpKey, VolumeLayer};

/// The writes that wait for free space. The frontends bound their number, as for all pending operations.
#[derive(Default)]
pub(super) struct ParkedWrites {
    /// The writes that full devices have refused and that wait to be retried, least recently tried first.
    pub(super) ops: VecDeque<Op>,
    /// Whether a write that was waiting for free space has succeeded since the last round of retries. If so, the next
    /// round retries all waiting writes.
    pub(super) has_found_space: bool,
    /// Whether a write has been refused for the first time since the last call of `take_newly_parked`.
    has_new: bool,
}

/// The state of a write that has been refused at least once.
#[derive(Clone, Copy)]
pub(super) struct SpaceWait {
    /// Time of the first refusal.
    refused_at: Time,
    /// Time of the first refusal, or the last time at which the write had a reason to wait.
    justified_at: Time,
    /// Whether the write fails if its current attempt is refused too.
    is_last_attempt: bool,
}

/// The owner's decision on how long a refused write may wait.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Patience {
    /// The write waits until there is room.
    Unlimited,
    /// The write waits while a replica move can make room.
    WhileRoomExpected,
    /// The write is not retried, and fails with this error.
    Abandoned(VolumeError),
}

impl VolumeLayer {
    /// Returns whether any write waits for free space. If so, [`retry_parked`](Self::retry_parked) must be called
    /// periodically.
    pub fn has_parked(&self) -> bool {
        !self.parked.ops.is_empty()
    }

    /// Returns whether a write has been refused for the first time since the last call.
    pub fn take_newly_parked(&mut self) -> bool {
        std::mem::take(&mut self.parked.has_new)
    }

    /// Returns whether any pending operation has been refused for lack of space.
    pub fn lacks_space(&self) -> bool {
        self.refused().next().is_some()
    }

    /// Returns the pending operations that have been refused for lack of space, as they were submitted.
    pub fn waiting_writes(&self) -> Vec<(OpId, VolumeOp)> {
        let request = |op: &Op| {
            let offset = op.start;
            let length = op.end - op.start;
            match op.work.clone() {
                AccessKind::Write(data) => VolumeOp::Write { offset, data },
                AccessKind::CompareAndWrite(write) => VolumeOp::CompareAndWrite(Box::new(write.request)),
                work => VolumeOp::WriteZeroes {
                    offset,
                    length,
                    may_discard: matches!(work, AccessKind::Discard),
                },
            }
        };
        self.refused().map(|op| (op.id, request(op))).collect()
    }

    fn refused(&self) -> impl Iterator<Item = &Op> {
        let running = self.ops.iter().map(|(_, op)| op);
        running.filter(|op| op.space_wait.is_some()).chain(&self.parked.ops)
    }

    /// Fails the selected writes with [`VolumeError::Shutdown`], except those that are being retried at this moment.
    pub fn withdraw_parked(&mut self, is_selected: impl Fn(OpId) -> bool) {
        for op in std::mem::take(&mut self.parked.ops) {
            match is_selected(op.id) {
                true => self.reply(op.id, Err(VolumeError::Shutdown)),
                false => self.parked.ops.push_back(op),
            }
        }
    }

    /// Retries some of the writes that wait for free space, and all for which this is the last attempt. `room` returns
    /// the forecast for a chunk, given the time of the write's first refusal. Returns whether any write depends on the
    /// forecast.
    pub fn retry_parked(
        &mut self,
        now: Time,
        patience: impl Fn(OpId) -> Patience,
        room: impl Fn(ChunkIndex, Time) -> Room,
    ) -> bool {
        let tries_all = std::mem::take(&mut self.parked.has_found_space);
        let mut needs_forecast = false;
        let mut bytes = 0;
        for mut op in std::mem::take(&mut self.parked.ops) {
            let wait = op.space_wait.as_mut().expect("it was set at the first refusal");
            let forecast = match patience(op.id) {
                Patience::Abandoned(error) => {
                    self.reply(op.id, Err(error));
                    continue;
                }
                Patience::Unlimited => Room::Expected,
                Patience::WhileRoomExpected => {
                    needs_forecast = true;
                    let each = op
                        .undone
                        .iter()
                        .map(|span| room(span.blocks().chunk(), wait.refused_at));
                    each.max().unwrap_or(Room::Unknown)
                }
            };
            match forecast {
                Room::Expected => wait.justified_at = now,
                Room::Unknown => wait.is_last_attempt = now >= wait.justified_at + SPACE_DOUBT_MAX,
                Room::Exhausted => wait.is_last_attempt = true,
            }
            if wait.is_last_attempt || tries_all || bytes < SPACE_RETRY_BYTES {
                bytes += op.permit_bytes;
                self.op_bytes += op.permit_bytes;
                op.error = None;
                self.unsplit.push_back(OpKey(self.ops.insert(op)));
            } else {
                self.parked.ops.push_back(op);
            }
        }
        self.pump();
        needs_forecast
    }

    /// Parks the finished operation `op` if it is a write that full devices have refused, unless that was its last
    /// attempt. Otherwise returns it.
    pub(super) fn park_if_refused(&mut self, mut op: Op) -> Option<Op> {
        let is_refused = op.error == Some(VolumeError::NoSpace) && op.work.writes();
        if !is_refused || op.space_wait.is_some_and(|wait| wait.is_last_attempt) {
            self.parked.has_found_space |= op.space_wait.is_some() && op.error.is_none();
            return Some(op);
        }
        if let AccessKind::CompareAndWrite(write) = &mut op.work {
            // The block is unlocked from now on, so another host may write the same content.
            write.was_sent = false;
        }
        self.parked.has_new |= op.space_wait.is_none();
        op.space_wait.get_or_insert(SpaceWait {
            refused_at: self.now,
            justified_at: self.now,
            is_last_attempt: false,
        });
        self.parked.ops.push_back(op);
        None
    }
}
