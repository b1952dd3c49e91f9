//! The journal of the free-space map: where its pages stand, and their edits since. It is all that opening must read
//! of the map, and all that a checkpoint writes for most changes: two bytes for a block, where a page would take 8 KiB.
//!
//! Each checkpoint appends the edits since the last one. Then it *restates* about as much again: the home and all edits
//! of the next pages, going round. Blocks leave the front of the journal when every page was restated after them. So
//! the journal is at most about twice as long as one round.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::format::map_journal::{Base, EDIT_BYTES, HEAD_BYTES_MAX, Head, encode_entry};
use crate::store::space::bitmap::Edit;
use crate::store::space::map::MapHome;

/// A block of the journal on the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct JournalBlock {
    pub(crate) home: MapHome,
    /// Pages that had been restated, in all rounds, when its checkpoint ended.
    pub(crate) turn: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    blocks: VecDeque<JournalBlock>,
    /// Those of the checkpoint being written.
    placed: Vec<MapHome>,
    /// Its blocks that have no places yet, and the one being filled.
    full: VecDeque<Bytes>,
    filling: Vec<u8>,
    /// Bytes of entries that were ever added.
    bytes: u64,
}

impl Journal {
    /// Blocks that so many entries with so many edits take at the most.
    pub(super) fn blocks_max(entries: usize, edits: usize) -> u64 {
        // The end of a block may stay unused, and an entry that continues in the next one has a second head.
        (entries * HEAD_BYTES_MAX + edits * EDIT_BYTES).div_ceil(BLOCK_BYTES - 2 * HEAD_BYTES_MAX) as u64
    }

    pub(crate) fn blocks(&self) -> &VecDeque<JournalBlock> {
        &self.blocks
    }

    /// Pages that were restated, in all rounds.
    pub(super) fn turn(&self) -> u64 {
        self.blocks.back().map_or(0, |block| block.turn)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The checkpoint that is being opened has this block next. Returns whether that makes sense.
    pub(crate) fn restore(&mut self, block: JournalBlock) -> bool {
        let follows = (self.turn()..1 << 62).contains(&block.turn);
        self.blocks.push_back(block);
        follows
    }

    pub(super) fn add(&mut self, mut head: Head, mut edits: &[Edit]) {
        loop {
            if self.filling.len() + HEAD_BYTES_MAX + EDIT_BYTES > BLOCK_BYTES {
                self.end_block();
            }
            let before = self.filling.len();
            let (now, later) = edits.split_at(edits.len().min((BLOCK_BYTES - before - HEAD_BYTES_MAX) / EDIT_BYTES));
            encode_entry(&mut self.filling, head, now);
            self.bytes += (self.filling.len() - before) as u64;
            if later.is_empty() {
                return;
            }
            (head.base, edits) = (Base::Before, later);
        }
    }

    pub(super) fn end_block(&mut self) {
        if !self.filling.is_empty() {
            self.full.push_back(BlockBuf::copied_from(&self.filling).freeze());
            self.filling.clear();
        }
    }

    /// The next block that needs places. [`Journal::placed`] is told them, in the same order.
    pub(crate) fn take_block(&mut self) -> Option<Bytes> {
        self.full.pop_front()
    }

    pub(crate) fn placed(&mut self, home: MapHome) {
        self.placed.push(home);
    }

    /// All blocks of the checkpoint have their places, and it has restated the map of so many pages up to this turn.
    /// Returns the places of the blocks that it does without.
    pub(super) fn end_checkpoint(&mut self, turn: u64, pages: u64) -> Vec<u64> {
        assert!(self.full.is_empty() && self.filling.is_empty(), "all is placed");
        let restated = self.blocks.partition_point(|block| block.turn + pages <= turn);
        let stale = self
            .blocks
            .drain(..restated)
            .flat_map(|block| block.home.places)
            .collect();
        let placed = self.placed.drain(..);
        self.blocks.extend(placed.map(|home| JournalBlock { home, turn }));
        stale
    }
}
