//! The gate between the store and the device, which keeps bulk I/O out of the device's queue while a quiet guest is
//! active (rules DS2 and DS3).
//!
//! The gate cuts an operation into slices, and submits only as many as keep the device busy. The owner of the operation
//! sees one completion.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::collections::Map;
use cairn_proto::disk::{DeviceBlock, DiskCompletion, DiskError, DiskOp, DiskToken};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;

use crate::store::limits::{GATE_GUEST_WEIGHT, GATE_HOLD_MAX};
use crate::store::profile::{Direction, Window};

/// The tokens of slices lie above this number, which those of whole operations never reach.
const SLICE_TOKENS: u64 = 1 << 62;

/// Priority of a bulk operation at the gate, highest first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lane {
    /// The batch in flight, for which all later writes wait.
    Batch,
    /// Long requests of guests, and checkpoints, without which their writes would stop.
    Guest,
    /// Repairs and the device's own work.
    Background,
}

#[derive(Debug, Default)]
pub(super) struct Gate {
    queues: [Queue; 2],
    /// The operations that have entered the gate and are not complete, by their token.
    operations: Map<u64, Operation>,
    /// The slices at the device, by their token.
    slices: Map<u64, Slice>,
    slices_submitted: u64,
}

/// The waiting operations of one direction.
#[derive(Debug, Default)]
struct Queue {
    /// For each lane, the unsubmitted rest of each operation, with the time at which it entered the gate.
    lanes: [VecDeque<(Time, DiskOp)>; 3],
    cost_at_device: u32,
    /// Cost that the background lane is owed, because it has waited for the others. Negative if it owes them.
    background_credit: i64,
}

#[derive(Debug)]
struct Operation {
    blocks: u32,
    /// Number of blocks that have been submitted in slices.
    submitted_blocks: u32,
    slices_in_flight: u32,
    /// The data of the completed slices of a read.
    content: Option<BlockBuf>,
    error: Option<DiskError>,
}

#[derive(Debug)]
struct Slice {
    operation: DiskToken,
    direction: Direction,
    /// Position in the operation, in blocks.
    offset: u32,
    cost: u32,
}

/// Returns the number of blocks that `op` transfers.
pub(crate) fn blocks_of(op: &DiskOp) -> u32 {
    match op {
        DiskOp::Read { blocks, .. } => *blocks,
        DiskOp::Write { buffers, .. } => (buffers.iter().map(Bytes::len).sum::<usize>() / BLOCK_BYTES) as u32,
        DiskOp::Flush { .. } | DiskOp::Discard { .. } => 0,
    }
}

fn token_of(op: &mut DiskOp) -> &mut DiskToken {
    match op {
        DiskOp::Read { token, .. }
        | DiskOp::Write { token, .. }
        | DiskOp::Flush { token }
        | DiskOp::Discard { token, .. } => token,
    }
}

/// Removes and returns the first `count` blocks of `op`, which has more than that.
fn split_front(op: &mut DiskOp, count: u32) -> DiskOp {
    let advance = |at: &mut DeviceBlock| std::mem::replace(at, DeviceBlock(at.0 + u64::from(count)));
    match op {
        DiskOp::Read { token, at, blocks } => {
            *blocks -= count;
            DiskOp::Read {
                token: *token,
                at: advance(at),
                blocks: count,
            }
        }
        DiskOp::Write {
            token,
            at,
            buffers,
            durable,
        } => {
            let mut front = Vec::new();
            let mut missing = count as usize * BLOCK_BYTES;
            for buffer in buffers.iter_mut() {
                let part = buffer.split_to(missing.min(buffer.len()));
                missing -= part.len();
                front.push(part);
                if missing == 0 {
                    break;
                }
            }
            buffers.retain(|buffer| !buffer.is_empty());
            DiskOp::Write {
                token: *token,
                at: advance(at),
                buffers: front,
                durable: *durable,
            }
        }
        DiskOp::Flush { .. } | DiskOp::Discard { .. } => unreachable!("{op:?} transfers no blocks"),
    }
}

impl Gate {
    pub(super) fn has_waiting(&self) -> bool {
        let mut lanes = self.queues.iter().flat_map(|queue| &queue.lanes);
        !self.operations.is_empty() && lanes.any(|lane| !lane.is_empty())
    }

    pub(super) fn push(&mut self, now: Time, lane: Lane, mut op: DiskOp) {
        let operation = Operation {
            blocks: blocks_of(&op),
            submitted_blocks: 0,
            slices_in_flight: 0,
            content: None,
            error: None,
        };
        self.operations.insert(token_of(&mut op).0, operation);
        let direction = match op {
            DiskOp::Read { .. } => Direction::Read,
            _ => Direction::Write,
        };
        self.queues[direction as usize].lanes[lane as usize].push_back((now, op));
    }

    /// Returns the next slice that fits into `window`. Without a window, returns the whole rest of an operation.
    pub(super) fn pop(&mut self, now: Time, direction: Direction, window: Option<Window>) -> Option<DiskOp> {
        let (mut op, cost) = self.queues[direction as usize].pop(now, window)?;
        self.slices_submitted += 1;
        let token = SLICE_TOKENS + self.slices_submitted;
        let whole = std::mem::replace(token_of(&mut op), DiskToken(token));
        let operation = self.operations.get_mut(&whole.0).expect("it has entered the gate");
        let slice = Slice {
            operation: whole,
            direction,
            offset: operation.submitted_blocks,
            cost,
        };
        operation.submitted_blocks += blocks_of(&op);
        operation.slices_in_flight += 1;
        self.slices.insert(token, slice);
        Some(op)
    }

    /// Handles a completion from the device, and returns that of a whole operation if there is one now.
    ///
    /// The first failed slice of a write fails the operation at once, so that the store acknowledges nothing after it.
    /// The caller must then call [`Gate::cancel_writes`].
    pub(super) fn complete(&mut self, done: DiskCompletion) -> Option<DiskCompletion> {
        if done.token.0 < SLICE_TOKENS {
            return Some(done);
        }
        let slice = self.slices.remove(&done.token.0);
        let slice = slice.unwrap_or_else(|| panic!("{:?} is not in flight", done.token));
        self.queues[slice.direction as usize].cost_at_device -= slice.cost;
        let token = slice.operation;
        // The operation is gone if it is a write that has failed or was cancelled.
        let operation = self.operations.get_mut(&token.0)?;
        operation.slices_in_flight -= 1;
        let is_last = operation.slices_in_flight == 0 && operation.submitted_blocks == operation.blocks;
        let result = match (slice.direction, done.result) {
            (Direction::Write, Err(error)) => Err(error),
            (Direction::Write, Ok(empty)) => is_last.then_some(Ok(empty))?,
            (Direction::Read, result) => operation.add_read(slice.offset, result, is_last)?,
        };
        self.operations.remove(&token.0);
        Some(DiskCompletion { token, result })
    }

    /// Forgets the writes that are not fully submitted, and returns their tokens. These get no completion.
    pub(super) fn cancel_writes(&mut self) -> Vec<DiskToken> {
        let lanes = self.queues[Direction::Write as usize].lanes.iter_mut();
        let waiting = lanes.flat_map(|lane| lane.drain(..));
        let tokens = waiting.map(|(_, mut op)| *token_of(&mut op));
        tokens
            .filter(|token| self.operations.remove(&token.0).is_some())
            .collect()
    }
}

impl Operation {
    /// Adds the result of a slice of a read. Returns the result of the whole read with the last one.
    fn add_read(
        &mut self,
        offset: u32,
        result: Result<Bytes, DiskError>,
        is_last: bool,
    ) -> Option<Result<Bytes, DiskError>> {
        match result {
            Ok(bytes) if bytes.len() == self.blocks as usize * BLOCK_BYTES => return Some(Ok(bytes)),
            Ok(bytes) => {
                let blocks = self.blocks as usize;
                let content = self.content.get_or_insert_with(|| BlockBuf::for_overwrite(blocks));
                content[offset as usize * BLOCK_BYTES..][..bytes.len()].copy_from_slice(&bytes);
            }
            Err(error) => self.error = Some(error),
        }
        is_last.then(|| match self.error {
            Some(error) => Err(error),
            None => Ok(self.content.take().expect("all slices have been read").freeze()),
        })
    }
}

impl Queue {
    /// Removes the next slice, and returns it with its cost.
    fn pop(&mut self, now: Time, window: Option<Window>) -> Option<(DiskOp, u32)> {
        let is_overdue = |lane: &VecDeque<(Time, DiskOp)>| lane.front().is_some_and(|it| now >= it.0 + GATE_HOLD_MAX);
        let overdue = self.lanes.iter().position(is_overdue);
        let lane = overdue.or_else(|| self.next_lane())?;
        let (_, front) = self.lanes[lane].front_mut()?;
        let rest = blocks_of(front);
        let (blocks, cost) = match window.filter(|_| overdue.is_none()) {
            Some(window) => {
                let blocks = rest.min(window.slice_blocks);
                let cost = blocks.max(window.request_cost);
                if self.cost_at_device > 0 && self.cost_at_device + cost > window.blocks {
                    return None;
                }
                (blocks, cost)
            }
            None => (rest, rest),
        };
        let slice = match blocks < rest {
            true => split_front(front, blocks),
            false => self.lanes[lane].pop_front()?.1,
        };
        self.cost_at_device += cost;
        self.background_credit = match self.has_contention() {
            true if lane == Lane::Background as usize => self.background_credit - i64::from(cost * GATE_GUEST_WEIGHT),
            true => self.background_credit + i64::from(cost),
            false => 0,
        };
        Some((slice, cost))
    }

    fn next_lane(&self) -> Option<usize> {
        match self.has_contention() && self.background_credit > 0 {
            true => Some(Lane::Background as usize),
            false => self.lanes.iter().position(|lane| !lane.is_empty()),
        }
    }

    /// Whether both the background lane and another one have waiting operations.
    fn has_contention(&self) -> bool {
        let [batch, guest, background] = self.lanes.each_ref().map(|lane| !lane.is_empty());
        background && (batch || guest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Option<Window> = Some(Window {
        blocks: 8,
        slice_blocks: 4,
        request_cost: 2,
    });

    fn read(place: u64, blocks: u32) -> DiskOp {
        DiskOp::Read {
            token: DiskToken(place),
            at: DeviceBlock(place),
            blocks,
        }
    }

    /// Takes the reads that the gate releases: for each, its token, place and length.
    fn release(gate: &mut Gate, now: Time, window: Option<Window>) -> Vec<(DiskToken, u64, u32)> {
        let describe = |op| match op {
            DiskOp::Read { token, at, blocks } => (token, at.0, blocks),
            other => panic!("{other:?}"),
        };
        Vec::from_iter(std::iter::from_fn(|| gate.pop(now, Direction::Read, window)).map(describe))
    }

    /// Completes a read. Each block is filled with its place.
    fn complete(gate: &mut Gate, (token, place, blocks): (DiskToken, u64, u32)) -> Option<DiskCompletion> {
        let content = (place..place + u64::from(blocks)).flat_map(|place| [place as u8; BLOCK_BYTES]);
        let result = Ok(Bytes::from_iter(content));
        gate.complete(DiskCompletion { token, result })
    }

    #[test]
    fn read_is_reassembled_from_slices_that_complete_out_of_order() {
        let mut gate = Gate::default();
        gate.push(Time::ZERO, Lane::Guest, read(10, 11));
        let first = release(&mut gate, Time::ZERO, WINDOW);
        assert_eq!(Vec::from_iter(first.iter().map(|it| (it.1, it.2))), [(10, 4), (14, 4)]);
        assert!(complete(&mut gate, first[1]).is_none());
        let last = release(&mut gate, Time::ZERO, WINDOW)[0];
        assert!(complete(&mut gate, last).is_none());
        let done = complete(&mut gate, first[0]).unwrap();
        assert_eq!(done.token, DiskToken(10));
        assert!(done.result.unwrap().iter().step_by(BLOCK_BYTES).copied().eq(10..21));
        assert!(gate.operations.is_empty() && gate.slices.is_empty());
    }

    #[test]
    fn failed_slice_fails_the_read_only_after_all_slices_have_completed() {
        let mut gate = Gate::default();
        gate.push(Time::ZERO, Lane::Guest, read(10, 8));
        let slices = release(&mut gate, Time::ZERO, WINDOW);
        let failure = DiskCompletion {
            token: slices[0].0,
            result: Err(DiskError { errno: 5 }),
        };
        assert!(gate.complete(failure).is_none());
        assert_eq!(
            complete(&mut gate, slices[1]).unwrap().result,
            Err(DiskError { errno: 5 })
        );
    }

    #[test]
    fn guest_io_has_priority_and_background_io_gets_20_percent() {
        let mut gate = Gate::default();
        gate.push(Time::ZERO, Lane::Background, read(1000, 400));
        gate.push(Time::ZERO, Lane::Guest, read(1, 400));
        let mut places = Vec::new();
        while places.len() < 50 {
            for slice in release(&mut gate, Time::ZERO, WINDOW) {
                places.push(slice.1);
                complete(&mut gate, slice);
            }
        }
        assert_eq!(places[0], 1);
        assert_eq!(places.iter().filter(|place| **place >= 1000).count(), 10);
    }

    #[test]
    fn rest_of_a_sliced_read_is_submitted_whole_when_overdue_or_throttling_ends() {
        for (now, window) in [(Time::ZERO + GATE_HOLD_MAX, WINDOW), (Time::ZERO, None)] {
            let mut gate = Gate::default();
            gate.push(Time::ZERO, Lane::Background, read(1, 100));
            release(&mut gate, Time::ZERO, WINDOW);
            assert!(matches!(release(&mut gate, now, window)[..], [(_, 9, 92)]));
            assert!(!gate.has_waiting());
        }
    }
}
