//! Writes zeroes ahead of the allocator. The first write to an unwritten extent of a file costs a commit of the file
//! system's journal, so it is done in the background. The allocator prefers blocks that have been written before.

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::format::record::Extent;
use crate::store::io::{Io, Purpose};
use crate::store::limits::StoreLimits;
use crate::store::space::SpaceMap;

/// State of pre-zeroing a backing file ahead of the allocator.
#[derive(Debug, Default)]
pub(super) struct ZeroAhead {
    /// One past the highest block that has been used.
    used_end: u64,
    /// Size in blocks of the zeroing write in flight, if any.
    in_flight: Option<u32>,
    zeroes: Bytes,
}

impl ZeroAhead {
    pub(super) fn new(used_end: u64) -> ZeroAhead {
        ZeroAhead {
            used_end,
            ..ZeroAhead::default()
        }
    }

    pub(super) fn used_end(&self) -> u64 {
        self.used_end
    }
}

impl SpaceMap {
    /// Returns one past the highest block that has ever been used or zeroed.
    pub(crate) fn used_end(&self, limits: &StoreLimits) -> u64 {
        let written = if limits.zero_ahead { self.allocator.frontier } else { 0 };
        self.zero_ahead.used_end.max(written)
    }

    /// Extends the used area of the device to include all blocks before `end`.
    pub(crate) fn note_used(&mut self, end: u64) {
        self.zero_ahead.used_end = self.zero_ahead.used_end.max(end);
    }

    /// Extends the used area of the device to cover `writes`.
    pub(crate) fn note_writes(&mut self, writes: &[(u64, Vec<Bytes>)]) {
        for (place, buffers) in writes {
            let bytes: usize = buffers.iter().map(Bytes::len).sum();
            self.note_used(*place + (bytes / BLOCK_BYTES) as u64);
        }
    }

    /// Returns the number of blocks that are temporarily allocated for the zeroing write in flight.
    pub(crate) fn being_zeroed(&self) -> u64 {
        u64::from(self.zero_ahead.in_flight.unwrap_or(0))
    }

    /// Returns the next extent to zero, beyond all used and allocated blocks, or `None` if no zeroing is due.
    pub(crate) fn next_zeroes(&mut self, limits: &StoreLimits) -> Option<Extent> {
        if self.zero_ahead.in_flight.is_some() {
            return None;
        }
        let want = limits.zero_ahead_blocks;
        let ahead = u64::from(want) * u64::from(limits.zero_ahead_runs);
        let end = self.allocator.end().min(self.zero_ahead.used_end + ahead);
        let from = self.allocator.frontier.max(self.zero_ahead.used_end);
        // Wait until a full write is due, rather than zeroing a few blocks at a time.
        if from + u64::from(want) > end {
            return None;
        }
        // Allocated blocks beyond the frontier are written by their owners, and a small gap between them is not worth a
        // write.
        let run = self.allocator.first_free(from..end, want);
        let full_run = run.filter(|run| run.count == want);
        if full_run.is_none() {
            self.allocator.frontier = run.map_or(end, |run| run.end());
        }
        full_run
    }

    /// Issues a write of zeroes to `run`. Its blocks stay allocated until the write completes.
    pub(crate) fn write_zeroes(&mut self, run: Extent, io: &mut Io) {
        for block in run.places() {
            self.allocator.allocate(block);
        }
        self.allocator.frontier = run.place;
        let bytes = run.count as usize * BLOCK_BYTES;
        if self.zero_ahead.zeroes.len() < bytes {
            self.zero_ahead.zeroes = BlockBuf::zeroed(run.count as usize).freeze();
        }
        self.zero_ahead.in_flight = Some(run.count);
        let zeroes = self.zero_ahead.zeroes.slice(..bytes);
        io.begin_write(Purpose::ZeroAhead, run.place, vec![zeroes]);
    }

    /// Handles the completion of the zeroing write: frees its blocks, and returns their number.
    pub(crate) fn zeroes_written(&mut self) -> u64 {
        let blocks = self.zero_ahead.in_flight.take().expect("zeroes were being written");
        let from = self.allocator.frontier;
        for block in from..from + u64::from(blocks) {
            self.allocator.release(block);
        }
        self.allocator.frontier = from + u64::from(blocks);
        blocks.into()
    }
}
