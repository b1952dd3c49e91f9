//! A page of a backup's block map, which records where each block of one chunk is stored.

use std::collections::BTreeMap;
use std::ops::Range;

use cairn_proto::codec::{Put, Reader};
use cairn_proto::limits::BLOCKS_PER_CHUNK;

use super::{FormatResult, Record, ensure};

/// Location of a block in a backup: the number of the data object that holds it, `ZERO` for an all-zero block, or
/// `LOST` for a block that was unreadable at backup time. Object numbers are local to one block map.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct BlockLocation(pub(crate) u32);

impl BlockLocation {
    pub(crate) const ZERO: BlockLocation = BlockLocation(0);
    /// Marks a block that the cluster could not read at backup time (BK11).
    pub(crate) const LOST: BlockLocation = BlockLocation(1);

    pub(crate) fn is_pack(self) -> bool {
        self > BlockLocation::LOST
    }
}

impl Record for BlockLocation {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(self.0);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(BlockLocation(input.u32()?))
    }
}

/// Run-length encoded table of where a backup stores each block of one 64 MiB chunk. Once fully built, it covers the
/// entire chunk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Page {
    pub(crate) extents: Vec<(Range<u32>, BlockLocation)>,
}

impl Page {
    pub(crate) fn zero() -> Page {
        Page {
            extents: vec![(0..BLOCKS_PER_CHUNK, BlockLocation::ZERO)],
        }
    }

    /// Extends this table of block locations up to block `end` (exclusive), recording that the added blocks are stored
    /// at `place`.
    pub(crate) fn extend_to(&mut self, end: u32, place: BlockLocation) {
        match self.extents.last_mut() {
            Some(last) if last.1 == place => last.0.end = end,
            _ => self.extents.push((self.end()..end, place)),
        }
    }

    pub(crate) fn end(&self) -> u32 {
        self.extents.last().map_or(0, |last| last.0.end)
    }

    pub(crate) fn location_of(&self, block: u32) -> BlockLocation {
        self.extents[self.extents.partition_point(|extent| extent.0.end <= block)].1
    }

    /// Returns how many of the chunk's blocks are in each data object, how many are all zeroes, and how many were
    /// unreadable at backup time.
    pub(crate) fn counts(&self) -> BTreeMap<BlockLocation, u32> {
        let mut counts = BTreeMap::new();
        for (blocks, place) in &self.extents {
            *counts.entry(*place).or_default() += blocks.end - blocks.start;
        }
        counts
    }
}

impl Record for Page {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(self.extents.len() as u32);
        for shift in [0, 8, 16, 24] {
            out.extend(self.extents.iter().map(|(_, place)| (place.0 >> shift) as u8));
        }
        for shift in [0, 8] {
            out.extend(
                self.extents
                    .iter()
                    .map(|(blocks, _)| ((blocks.end - blocks.start) >> shift) as u8),
            );
        }
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        let count = input.count("extents", BLOCKS_PER_CHUNK as usize)?;
        let planes = input.bytes(6 * count)?;
        let mut extents = Vec::with_capacity(count);
        let mut end = 0;
        for at in 0..count {
            let byte = |plane: usize| planes[plane * count + at];
            let length = u32::from_le_bytes([byte(4), byte(5), 0, 0]);
            ensure(length > 0, "lengths")?;
            extents.push((
                end..end + length,
                BlockLocation(u32::from_le_bytes([byte(0), byte(1), byte(2), byte(3)])),
            ));
            end += length;
        }
        ensure(end == BLOCKS_PER_CHUNK, "lengths")?;
        Ok(Page { extents })
    }
}
