//! Zeroes written ahead of the allocator: the first write to an unwritten extent of a file costs a commit of the file
//! system's journal, so it is made in the background. The allocator prefers blocks that were written before.

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::format::record::Extent;
use crate::store::io::{Io, Purpose};
use crate::store::limits::StoreLimits;
use crate::store::space::SpaceMap;

/// How far the device was written.
#[derive(Debug, Default)]
pub(super) struct ZeroAhead {
    /// The block after the highest one used.
    used_end: u64,
    /// Blocks of the write in flight.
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
    /// The block after the highest one ever used or known to have been written.
    pub(crate) fn used_end(&self, limits: &StoreLimits) -> u64 {
        let written = if limits.zero_ahead { self.allocator.frontier } else { 0 };
        self.zero_ahead.used_end.max(written)
    }

    /// Blocks before this one are used.
    pub(crate) fn note_used(&mut self, end: u64) {
        self.zero_ahead.used_end = self.zero_ahead.used_end.max(end);
    }

    /// These writes use blocks.
    pub(crate) fn note_writes(&mut self, writes: &[(u64, Vec<Bytes>)]) {
        for (place, buffers) in writes {
            let bytes: usize = buffers.iter().map(Bytes::len).sum();
            self.note_used(*place + (bytes / BLOCK_BYTES) as u64);
        }
    }

    /// Blocks that are taken only while zeroes are written to them.
    pub(crate) fn being_zeroed(&self) -> u64 {
        u64::from(self.zero_ahead.in_flight.unwrap_or(0))
    }

    /// Where zeroes are to be written next, beyond everything used and taken; `None` if not now.
    pub(crate) fn next_zeroes(&mut self, limits: &StoreLimits) -> Option<Extent> {
        if self.zero_ahead.in_flight.is_some() {
            return None;
        }
        let want = limits.zero_ahead_blocks;
        let ahead = u64::from(want) * u64::from(limits.zero_ahead_runs);
        let end = self.allocator.end().min(self.zero_ahead.used_end + ahead);
        let from = self.allocator.frontier.max(self.zero_ahead.used_end);
        // Not a few blocks for every few that are used.
        if from + u64::from(want) > end {
            return None;
        }
        // What is taken beyond the frontier is written by whoever took it, and a gap between two such is not worth a
        // write.
        let run = self.allocator.first_free(from..end, want);
        let whole = run.filter(|run| run.count == want);
        if whole.is_none() {
            self.allocator.frontier = run.map_or(end, |run| run.end());
        }
        whole
    }

    /// Writes zeroes there. The blocks are taken until that has ended.
    pub(crate) fn write_zeroes(&mut self, run: Extent, io: &mut Io) {
        for block in run.places() {
            self.allocator.take(block);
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

    /// Returns how many blocks were zeroed.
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
