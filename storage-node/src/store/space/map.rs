//! The free-space map as checkpoints keep it: a bit for each block that the index points to. Blocks of the log, and
//! metadata of checkpoints, are not in it: opening finds them.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::limits::MAP_PAGE_BLOCKS;
use crate::store::space::bitmap::Bitmap;

/// The number of a page of the map. Each describes 32768 blocks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct MapPage(pub(crate) u32);

/// Where the two copies of a page of the map stand, and the CRC of their content. The page is needed by both
/// checkpoints while it is not changed, so one copy would not do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MapHome {
    pub(crate) places: [u64; 2],
    pub(crate) crc: u32,
}

/// A page as a checkpoint has it: its CRC and content, unless it is all clear.
pub(crate) type EncodedPage = (MapPage, Option<(u32, Bytes)>);

/// The map in memory, and what the next checkpoint writes of it.
#[derive(Clone, Debug)]
pub(crate) struct FreeSpaceMap {
    /// Blocks that the index points to: data, and index pages.
    marked: Bitmap,
    /// Pages that were changed since the last checkpoint began.
    dirty: BTreeSet<MapPage>,
    /// Pages that the checkpoint being written has yet to encode: unchanged since it began.
    frozen: BTreeSet<MapPage>,
    /// Pages that were encoded and not taken yet.
    encoded: VecDeque<EncodedPage>,
    /// Where the last checkpoint has each page; `None` where no block of it is marked.
    homes: Vec<Option<MapHome>>,
}

impl MapPage {
    /// The page that describes a block.
    pub(crate) fn of(place: u64) -> MapPage {
        MapPage((place / MAP_PAGE_BLOCKS) as u32)
    }
}

impl FreeSpaceMap {
    /// The map of a device of so many blocks, with none marked.
    pub(crate) fn new(blocks: u64) -> FreeSpaceMap {
        FreeSpaceMap {
            marked: Bitmap::new(blocks),
            dirty: BTreeSet::new(),
            frozen: BTreeSet::new(),
            encoded: VecDeque::new(),
            homes: vec![None; blocks.div_ceil(MAP_PAGE_BLOCKS) as usize],
        }
    }

    pub(crate) fn marked(&self) -> &Bitmap {
        &self.marked
    }

    #[cfg(test)]
    pub(crate) fn marked_mut(&mut self) -> &mut Bitmap {
        &mut self.marked
    }

    /// Marks a block, or clears it. Returns what it was.
    pub(crate) fn set(&mut self, place: u64, value: bool) -> bool {
        let page = MapPage::of(place);
        if self.frozen.remove(&page) {
            self.encode(page);
        }
        self.dirty.insert(page);
        self.marked.set(place, value)
    }

    /// Pages that it has.
    pub(crate) fn pages(&self) -> usize {
        self.homes.len()
    }

    /// Where the last checkpoint has so many pages from one on; those that are all clear are left out.
    pub(crate) fn homes(&self, from: MapPage, pages_max: usize) -> impl Iterator<Item = (MapPage, MapHome)> {
        let homes = (from.0..)
            .map(MapPage)
            .zip(&self.homes[from.0 as usize..])
            .take(pages_max);
        homes.filter_map(|(page, home)| Some((page, (*home)?)))
    }

    /// The checkpoint that is being opened has a page there. Returns whether there is such a page, and it was not
    /// listed before.
    pub(crate) fn list_home(&mut self, page: MapPage, home: MapHome) -> bool {
        let there = self.homes.get_mut(page.0 as usize);
        there.is_some_and(|there| there.replace(home).is_none())
    }

    /// The next checkpoint has a page there. Returns where the last one has it.
    pub(crate) fn set_home(&mut self, page: MapPage, home: Option<MapHome>) -> Option<MapHome> {
        std::mem::replace(&mut self.homes[page.0 as usize], home)
    }

    /// A copy of a page was found damaged: the next checkpoint writes it anew.
    pub(crate) fn rewrite(&mut self, page: MapPage) {
        self.dirty.insert(page);
    }

    /// A checkpoint begins: it has the pages that were changed since the last one, as they are now.
    pub(crate) fn freeze(&mut self) {
        assert!(self.frozen.is_empty() && self.encoded.is_empty());
        self.frozen = std::mem::take(&mut self.dirty);
    }

    /// The next page for the checkpoint, as of when that began; `None` if there are no more.
    pub(crate) fn encode_next(&mut self) -> Option<EncodedPage> {
        if self.encoded.is_empty() {
            let page = self.frozen.pop_first()?;
            self.encode(page);
        }
        self.encoded.pop_front()
    }

    /// Pages that the checkpoint has yet to write.
    pub(crate) fn frozen_left(&self) -> usize {
        self.frozen.len() + self.encoded.len()
    }

    fn encode(&mut self, page: MapPage) {
        let content = &self.marked.words()[self.words_of(page)];
        if content.iter().all(|word| *word == 0) {
            return self.encoded.push_back((page, None));
        }
        let mut block = BlockBuf::zeroed(1);
        for (bytes, word) in block.chunks_exact_mut(8).zip(content) {
            bytes.copy_from_slice(&word.to_le_bytes());
        }
        let crc = crc32fast::hash(&block);
        self.encoded.push_back((page, Some((crc, block.freeze()))));
    }

    /// Reads a copy of a page; false if it is not what was written. Bits outside of the space must be clear.
    pub(crate) fn read_page(&mut self, page: MapPage, block: &[u8], crc: u32) -> bool {
        if block.len() != BLOCK_BYTES || crc32fast::hash(block) != crc {
            return false;
        }
        let words = self.words_of(page);
        for (word, bytes) in self.marked.words_mut()[words].iter_mut().zip(block.chunks_exact(8)) {
            *word = u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
        }
        true
    }

    fn words_of(&self, page: MapPage) -> std::ops::Range<usize> {
        let words = MAP_PAGE_BLOCKS as usize / 64;
        let first = page.0 as usize * words;
        first..(first + words).min(self.marked.words().len())
    }
}
