//! The journal of the free-space map, which records where each map page is stored and its edits since then. It is the
//! only part of the map that recovery must read. For most changes it is also all that a checkpoint writes: two bytes
//! per block, compared with 8 KiB for a page.
//!
//! Each checkpoint appends the edits made since the previous one. It then *restates* about as much again: it repeats
//! the location and all edits of the next pages, in round-robin order. A block is dropped from the front of the journal
//! once every page has been restated after it. The journal is therefore at most about twice as long as one round.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::format::map_journal::{EDIT_BYTES, EntryHeader, HEAD_BYTES_MAX, PageBase, encode_entry};
use crate::store::space::bitmap::Edit;
use crate::store::space::map::MapPointer;

/// Reference to an on-disk block of the free-space map's journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct JournalBlock {
    pub(crate) pointer: MapPointer,
    /// Position in the round-robin rewriting of free-space map pages into the journal, as of the end of the checkpoint
    /// that wrote this journal block. Counts the pages rewritten so far. Once the count has grown by the number of
    /// pages in the map, every page has newer state in the journal, and this block is obsolete.
    pub(crate) rejournaled: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    blocks: VecDeque<JournalBlock>,
    /// Locations of the journal blocks written by the checkpoint in progress.
    placed: Vec<MapPointer>,
    /// Completed journal blocks of the checkpoint in progress that have no device location yet.
    full: VecDeque<Bytes>,
    filling: Vec<u8>,
    /// Total size in bytes of all entries added to the free-space map's journal since the store was opened.
    bytes: u64,
}

impl Journal {
    /// Returns the maximum number of journal blocks needed for `entries` entries with `edits` edits in total.
    pub(super) fn blocks_max(entries: usize, edits: usize) -> u64 {
        // The end of a block may stay unused, and an entry that continues in the next block needs a second header.
        (entries * HEAD_BYTES_MAX + edits * EDIT_BYTES).div_ceil(BLOCK_BYTES - 2 * HEAD_BYTES_MAX) as u64
    }

    pub(crate) fn blocks(&self) -> &VecDeque<JournalBlock> {
        &self.blocks
    }

    /// Returns the cumulative number of free-space map pages whose full state the journal has repeated. Pages are
    /// repeated in round-robin order so that old journal blocks can be dropped.
    pub(super) fn rejournaled(&self) -> u64 {
        self.blocks.back().map_or(0, |block| block.rejournaled)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends a journal block listed in the checkpoint being recovered. Returns `false` if its cumulative page counter
    /// `rejournaled` is lower than the previous block's, or implausibly high.
    pub(crate) fn restore(&mut self, block: JournalBlock) -> bool {
        let follows = (self.rejournaled()..1 << 62).contains(&block.rejournaled);
        self.blocks.push_back(block);
        follows
    }

    pub(super) fn add(&mut self, mut head: EntryHeader, mut edits: &[Edit]) {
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
            (head.base, edits) = (PageBase::Previous, later);
        }
    }

    pub(super) fn end_block(&mut self) {
        if !self.filling.is_empty() {
            self.full.push_back(BlockBuf::copied_from(&self.filling).freeze());
            self.filling.clear();
        }
    }

    /// Removes the next completed journal block. The caller allocates its locations and reports them to
    /// [`Journal::placed`], in the same order.
    pub(crate) fn take_block(&mut self) -> Option<Bytes> {
        self.full.pop_front()
    }

    pub(crate) fn placed(&mut self, home: MapPointer) {
        self.placed.push(home);
    }

    /// Finishes a checkpoint whose journal blocks all have device locations. `turn` is the cumulative number of
    /// free-space map pages whose full state the journal has repeated, and `pages` is the number of pages in the map.
    /// Returns the locations of the old journal blocks that are now obsolete, because every page has been repeated
    /// after them.
    pub(super) fn end_checkpoint(&mut self, turn: u64, pages: u64) -> Vec<u64> {
        assert!(self.full.is_empty() && self.filling.is_empty(), "all is placed");
        let restated = self.blocks.partition_point(|block| block.rejournaled + pages <= turn);
        let stale = self
            .blocks
            .drain(..restated)
            .flat_map(|block| block.pointer.places)
            .collect();
        let placed = self.placed.drain(..);
        self.blocks.extend(placed.map(|home| JournalBlock {
            pointer: home,
            rejournaled: turn,
        }));
        stale
    }
}
