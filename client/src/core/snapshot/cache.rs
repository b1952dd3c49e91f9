//! The blocks of origins that clones have read. They are as devices store them, so an encrypted volume has no plaintext
//! here. A snapshot never changes, so no entry becomes wrong.

use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::BlockRange;

use super::blocks::{Block, between};
use super::fetch::SourceKey;
use super::lru::Lru;
use crate::core::limits::CACHE_UNIT_BLOCKS;

/// The cache keeps blocks in units of 64 KiB. Each unit counts with its full size, however few blocks it has. The least
/// recently used unit is dropped first.
pub(super) struct Cache {
    /// By the number of the unit in its volume.
    units: Lru<(SourceKey, u64), Box<Unit>>,
}

type Unit = [Option<Block>; CACHE_UNIT_BLOCKS as usize];

impl Cache {
    pub(super) fn new(bytes: u64) -> Cache {
        let units = bytes / (u64::from(CACHE_UNIT_BLOCKS) * BLOCK_BYTES as u64);
        Cache {
            units: Lru::new(units as usize),
        }
    }

    /// What the cache has of a range within one unit, block by block. Empty if it lacks the unit.
    pub(super) fn get(&mut self, source: SourceKey, range: BlockRange) -> &[Option<Block>] {
        let (number, first) = locate(range);
        let unit = self.units.get((source, number));
        unit.map_or(&[], |unit| &unit[first..][..range.count() as usize])
    }

    /// Keeps the blocks of a range within one unit.
    pub(super) fn insert(&mut self, source: SourceKey, range: BlockRange, blocks: Vec<Block>) {
        let (number, first) = locate(range);
        if self.units.get((source, number)).is_none() {
            self.units.insert((source, number), Box::default());
        }
        let places = self.units.get((source, number)).into_iter();
        for (place, block) in places.flat_map(|unit| &mut unit[first..]).zip(blocks) {
            *place = Some(block);
        }
    }
}

/// Cuts a range where units begin.
pub(super) fn by_units(range: BlockRange) -> impl Iterator<Item = BlockRange> {
    (range.start() / CACHE_UNIT_BLOCKS..range.end().div_ceil(CACHE_UNIT_BLOCKS)).map(move |number| {
        let start = number * CACHE_UNIT_BLOCKS;
        between(
            range,
            start.max(range.start()),
            (start + CACHE_UNIT_BLOCKS).min(range.end()),
        )
    })
}

/// The number of the unit in which a range begins, and the range's first block there.
fn locate(range: BlockRange) -> (u64, usize) {
    let (block, unit) = (range.volume_block(0), u64::from(CACHE_UNIT_BLOCKS));
    (block / unit, (block % unit) as usize)
}
