//! A cache of the blocks that clones have read from their origin snapshots. Blocks are kept as devices store them, so
//! the cache holds no plaintext of encrypted volumes. Snapshots never change, so entries never become stale.
//!
//! An *extent* is the result of one fetch. Its blocks share their buffers, so they are evicted together. Invariant: no
//! two extents overlap.

use cairn_proto::ids::ChunkIndex;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::BlockRange;

use super::blocks::{Block, between};
use super::fetch::SourceKey;
use super::lru::Lru;

/// An LRU cache of extents of origin snapshots.
pub(super) struct Cache {
    extents: Lru<Key, Vec<Block>>,
}

/// Cache key of an extent: its snapshot, its chunk, and its first block within the chunk.
type Key = (SourceKey, ChunkIndex, u32);

impl Cache {
    pub(super) fn new(bytes: u64) -> Cache {
        Cache {
            extents: Lru::new(bytes as usize / BLOCK_BYTES),
        }
    }

    /// Returns the cached parts of `range`, in order.
    pub(super) fn get(&mut self, source: SourceKey, range: BlockRange) -> Vec<(BlockRange, Vec<Block>)> {
        let keys = overlapping(&self.extents, source, range);
        let part = |key: Key| {
            let blocks = self.extents.get(key).expect("it was just seen");
            let start = key.2.max(range.start());
            let end = range.end().min(key.2 + blocks.len() as u32);
            let part = &blocks[(start - key.2) as usize..(end - key.2) as usize];
            (between(range, start, end), part.to_vec())
        };
        keys.into_iter().rev().map(part).collect()
    }

    /// Caches the blocks of `range`, evicting all extents that overlap it.
    pub(super) fn insert(&mut self, source: SourceKey, range: BlockRange, blocks: Vec<Block>) {
        for key in overlapping(&self.extents, source, range) {
            self.extents.remove(key);
        }
        // A buffer may be larger than its blocks, by at most this rounding.
        let weight = blocks.len().next_power_of_two();
        self.extents
            .insert_weighted((source, range.chunk(), range.start()), blocks, weight);
    }
}

/// Returns the keys of the extents that overlap `range`, in descending order.
fn overlapping(extents: &Lru<Key, Vec<Block>>, source: SourceKey, range: BlockRange) -> Vec<Key> {
    let before_end = extents.range((source, range.chunk(), 0)..(source, range.chunk(), range.end()));
    let overlapping = before_end
        .rev()
        .take_while(|(key, blocks)| key.2 + blocks.len() as u32 > range.start());
    overlapping.map(|(key, _)| key).collect()
}

#[cfg(test)]
mod tests {
    use cairn_proto::block::Content;
    use cairn_proto::ids::{Layer, Version, VolumeId};

    use super::*;

    const SOURCE: SourceKey = SourceKey {
        volume: VolumeId(1),
        layer: Layer(0),
        cut: Version::ZERO,
        has_origin: false,
        while_public: false,
    };

    fn blocks(start: u32, end: u32) -> BlockRange {
        between(BlockRange::full_chunk(ChunkIndex(1)), start, end)
    }

    /// Each block has its number as its version.
    fn insert(cache: &mut Cache, start: u32, end: u32) {
        let numbered = (start..end).map(|at| {
            let mut block = Block::without_data(Content::Zero);
            block.state.version = Version::from_bits(at.into());
            block
        });
        cache.insert(SOURCE, blocks(start, end), numbered.collect());
    }

    fn found(cache: &mut Cache, start: u32, end: u32) -> Vec<u32> {
        let mut found = Vec::new();
        for (part, blocks) in cache.get(SOURCE, blocks(start, end)) {
            assert_eq!(blocks.len(), part.count() as usize);
            for (at, block) in (part.start()..).zip(blocks) {
                assert_eq!(block.state.version, Version::from_bits(at.into()));
                found.push(at);
            }
        }
        found
    }

    #[test]
    fn cached_extent_replaces_overlaps_and_oldest_are_evicted() {
        let mut cache = Cache::new(8 * BLOCK_BYTES as u64);
        for (start, end) in [(0, 3), (4, 6), (6, 7)] {
            insert(&mut cache, start, end);
        }
        assert_eq!(found(&mut cache, 2, 5), [2, 4]);
        insert(&mut cache, 2, 4);
        assert_eq!(found(&mut cache, 0, 20), [2, 3, 4, 5, 6]);
        assert_eq!(found(&mut cache, 3, 4), [3]);
        insert(&mut cache, 10, 13);
        assert_eq!(found(&mut cache, 0, 20), [2, 3, 6, 10, 11, 12]);
        insert(&mut cache, 20, 29);
        assert!(found(&mut cache, 20, 29).is_empty(), "it is larger than the cache");
    }
}
