//! Keeps the blocks that were last written in part, so that the next write to such a block need not read it (rule RD4).
//!
//! Invariant: unless a write to it is in flight, a cached block holds exactly what a read would return. So blocks are
//! added only when their write is acknowledged, and dropped when another write to them ends or the attachment does.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::units::BlockRange;

use super::limits::CACHED_BLOCKS_MAX;

/// The plaintext of single blocks, least recently written first.
#[derive(Default)]
pub(super) struct BlockCache {
    blocks: VecDeque<(BlockRange, Bytes)>,
    /// Whether a block was added since the last call of [`age`](Self::age).
    is_in_use: bool,
}

impl BlockCache {
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub(super) fn get(&self, block: BlockRange) -> Option<Bytes> {
        let found = self.blocks.iter().rfind(|(cached, _)| *cached == block);
        found.map(|(_, content)| content.clone())
    }

    /// Adds a block that is not cached, and evicts the oldest one if the cache is full.
    pub(super) fn insert(&mut self, block: BlockRange, content: Bytes) {
        if self.blocks.len() == CACHED_BLOCKS_MAX {
            self.blocks.pop_front();
        }
        self.blocks.push_back((block, content));
        self.is_in_use = true;
    }

    /// Drops the cached blocks in `range`.
    pub(super) fn invalidate(&mut self, range: BlockRange) {
        self.blocks.retain(|(cached, _)| !cached.overlaps(&range));
    }

    /// Drops all blocks, unless one was added since the last call.
    pub(super) fn age(&mut self) {
        if !std::mem::take(&mut self.is_in_use) {
            self.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        *self = BlockCache::default();
    }
}
