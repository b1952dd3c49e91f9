//! The index as of the commit that a checkpoint covers, while batches change it.
//!
//! When a checkpoint begins, nothing is copied: the pages and leaves that were changed since the last one are *frozen*.
//! They are encoded one by one, in small steps; one that a batch is about to change is encoded before it is changed. So
//! the checkpoint has each of them exactly as of its commit, and a batch pays for at most one block for each page and
//! leaf that it changes itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::format::page::{PACKED_CAPACITY, PageBlock};
use crate::store::format::record::{Extent, take_first};
use crate::store::index::Index;
use crate::store::index::change::Cache;
use crate::store::index::chunk::{Chunk, ChunkKey, Home, Page, PageKey};
use crate::store::index::leaf::{Leaf, LeafSize, LeafState, Skeleton};
use crate::store::index::page_table::ones;
use crate::store::index::resident::Resident;

/// What the checkpoint being written has yet to encode, and what it has encoded.
#[derive(Debug, Default)]
pub(crate) struct Frozen {
    /// Pages yet to be encoded.
    pub(super) blocks: PageBlocks,
    /// Bytes of memory that the frozen pages and leaves took when the checkpoint began.
    pub(super) held_memory: usize,
    /// Blocks of pages, and leaves, that were changed when it began.
    pub(super) changed: usize,
    /// Places for them.
    places: VecDeque<Extent>,
    /// Where pages that were encoded are.
    homes: BTreeMap<PageKey, Home>,
    /// Leaves yet to be encoded, unchanged since the checkpoint began.
    pub(crate) leaves: BTreeSet<ChunkKey>,
    /// Leaves that were changed since, as they were.
    skeletons: BTreeMap<ChunkKey, Skeleton>,
    /// How the root lists the leaves that were changed since.
    listed: BTreeMap<ChunkKey, (LeafRef, LeafSize)>,
    /// Pages that were encoded and not taken yet.
    encoded: VecDeque<(u64, Bytes)>,
}

/// Pages that share a block: each block under its last page, with a bit for each of its pages.
pub(crate) type PageBlocks = BTreeMap<PageKey, u64>;

/// A leaf as the root lists it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeafRef {
    /// Nothing is in its range.
    Empty,
    Stored(Home),
    Broken,
    /// It is among those of the checkpoint that are yet to be written.
    Frozen,
}

impl LeafRef {
    pub(crate) fn of(leaf: &Leaf) -> LeafRef {
        match (leaf.state, leaf.home) {
            (LeafState::Broken, _) => LeafRef::Broken,
            (LeafState::OnDisk(home), _) | (LeafState::Loaded, Some(home)) => LeafRef::Stored(home),
            (LeafState::Loaded, None) if leaf.size.chunks == 0 => LeafRef::Empty,
            (LeafState::Loaded, None) => LeafRef::Frozen,
        }
    }
}

impl Frozen {
    /// The block that is to have a page, if that is yet to be encoded.
    pub(super) fn block_of(&self, key: PageKey) -> Option<PageKey> {
        let (last, pages) = self.blocks.range(key..).next()?;
        (last.chunk == key.chunk && pages >> key.page & 1 == 1).then_some(*last)
    }

    /// Encodes the block of a page if that is yet to be done, and gives all its pages their home.
    pub(super) fn encode_block_of(&mut self, key: PageKey, chunk: &mut Chunk, cache: &mut Cache, epoch: u64) {
        let Some(mask) = self.block_of(key).and_then(|last| self.blocks.remove(&last)) else {
            return;
        };
        ones(mask).for_each(|page| cache.reform(chunk.resident_mut(page), epoch, Resident::pack));
        let mut block = BlockBuf::to_be_filled(1);
        if chunk.resident_mut(key.page).packed().is_some() {
            let pages = ones(mask).map(|page| match chunk.pages.get(&page) {
                Some(Page::Resident(page)) => page.packed().expect("only packed pages share a block"),
                other => panic!("{key:?} is frozen and in memory, not {other:?}"),
            });
            PageBlock::encode_packed(&mut block, mask, pages);
        } else {
            assert_eq!(mask, 1 << key.page, "a plain page has a block of its own");
            PageBlock::encode_plain(&mut block, &chunk.resident_mut(key.page).entries());
        }
        let home = Home {
            place: take_first(&mut self.places).expect("a place for each block of frozen pages"),
            crc: crc32fast::hash(&block),
        };
        for page in ones(mask) {
            chunk.resident_mut(page).home = Some(home);
            self.homes.insert(key.chunk.page(page), home);
        }
        self.encoded.push_back((home.place, block.freeze()));
    }

    /// Bytes of memory that it takes beside the pages and leaves themselves.
    pub(super) fn memory(&self) -> usize {
        let listed = (self.blocks.len() + self.homes.len()) * 2 * size_of::<(PageKey, Home)>();
        listed
            + self.listed.len() * 2 * size_of::<(ChunkKey, LeafRef, LeafSize)>()
            + (self.skeletons.len() + self.encoded.len()) * BLOCK_BYTES
    }

    /// Leaves that are yet to be written.
    pub(crate) fn leaves_left(&self) -> usize {
        self.leaves.len() + self.skeletons.len()
    }
}

impl Index {
    /// Puts the dirty pages into blocks: those of a chunk in order, as many as fit.
    pub(crate) fn dirty_blocks(&self) -> PageBlocks {
        let mut blocks: Vec<(PageKey, u64)> = Vec::with_capacity(self.cache.dirty_blocks);
        let (mut chunk, mut room) = (None, 0);
        for key in &self.cache.dirty {
            if blocks.last().is_none_or(|(last, _)| last.chunk != key.chunk) {
                (chunk, room) = (self.chunks.get(&key.chunk), 0);
            }
            let Some(Page::Resident(page)) = chunk.and_then(|chunk| chunk.pages.get(&key.page)) else {
                panic!("{key:?} is dirty and not in memory");
            };
            let bytes = page.packed_bytes().unwrap_or(BLOCK_BYTES);
            match blocks.last_mut() {
                Some((last, mask)) if bytes <= room && mask.count_ones() < self.block_pages_max => {
                    (*last, *mask) = (*key, *mask | 1 << key.page);
                }
                _ => {
                    blocks.push((*key, 1 << key.page));
                    room = PACKED_CAPACITY;
                }
            }
            room = room.saturating_sub(bytes);
        }
        blocks.into_iter().collect()
    }

    /// Freezes what was changed since the last checkpoint began. `places` are for the [blocks](Index::dirty_blocks) of
    /// its pages.
    pub(crate) fn freeze(&mut self, blocks: PageBlocks, places: Vec<Extent>) {
        let frozen = &self.frozen;
        assert!(frozen.blocks.is_empty() && frozen.leaves_left() == 0 && frozen.encoded.is_empty());
        self.drop_empty_leaves();
        self.frozen = Frozen {
            blocks,
            held_memory: self.dirty_memory(),
            changed: self.cache.dirty_blocks + self.dirty_leaves.len(),
            places: places.into(),
            leaves: std::mem::take(&mut self.dirty_leaves),
            ..Frozen::default()
        };
        self.cache.dirty.clear();
        (
            self.cache.dirty_memory,
            self.cache.dirty_blocks,
            self.dirty_chunk_memory,
        ) = (0, 0, 0);
        self.epoch += 1;
    }

    /// The leaves from a key on, as they were when the checkpoint began; `None` for one that it does not have. Nothing
    /// is copied for that: a large device has millions.
    pub(crate) fn frozen_leaves(
        &self,
        from: ChunkKey,
    ) -> impl Iterator<Item = (ChunkKey, Option<(LeafRef, LeafSize)>)> {
        self.leaves.range(from..).map(|(key, leaf)| {
            let listed = match leaf.epoch == self.epoch {
                true => self.frozen.listed.get(key).copied(),
                false => Some((LeafRef::of(leaf), leaf.size)),
            };
            (
                *key,
                listed.filter(|(listed, _)| *key != ChunkKey::MIN || *listed != LeafRef::Empty),
            )
        })
    }

    /// Gives the ranges of leaves that have become empty to those before them, where these can take them.
    ///
    /// Not as soon as a leaf is empty. What a batch needs was looked for before its first record is applied:
    /// 1. One record empties a leaf, and the one before it is on the device only.
    /// 2. The next record writes a chunk of the empty leaf's range, which was in memory when the batch was judged.
    /// 3. Were that the range of the leaf before by now, nobody would have loaded it: neither now nor at each replay.
    fn drop_empty_leaves(&mut self) {
        let dirty = self.dirty_leaves.iter().copied();
        let empty: Vec<ChunkKey> = dirty.filter(|from| self.leaves[from].size.chunks == 0).collect();
        for from in empty {
            self.dirty_leaves.remove(&from);
            let before = self.leaves.range(..from).next_back();
            if before.is_some_and(|(_, leaf)| leaf.state != LeafState::Broken) {
                self.leaves.remove(&from);
                self.loaded.remove(&from);
            }
        }
    }

    /// Keeps a leaf as it is now for the checkpoint being written: it is about to be changed for the first time since.
    pub(crate) fn preserve_leaf(&mut self, from: ChunkKey) {
        if self.stored + 1 < self.epoch {
            let leaf = &self.leaves[&from];
            self.frozen.listed.insert(from, (LeafRef::of(leaf), leaf.size));
        }

        if self.frozen.leaves.remove(&from) {
            let skeleton = Skeleton::new(self.chunks_in(from));
            self.frozen.skeletons.insert(from, skeleton);
        }
    }

    /// Pages that were encoded, and where they go.
    pub(crate) fn take_encoded_pages(&mut self) -> impl Iterator<Item = (u64, Bytes)> {
        self.frozen.encoded.drain(..)
    }

    /// Encodes the next block of frozen pages; false if there is none.
    pub(crate) fn encode_next_pages(&mut self) -> bool {
        let Some((&key, _)) = self.frozen.blocks.first_key_value() else {
            return false;
        };
        let chunk = self.chunks.get_mut(&key.chunk).expect("a frozen page has a chunk");
        self.frozen.encode_block_of(key, chunk, &mut self.cache, self.epoch);
        true
    }

    /// Encodes the next frozen leaf, when all frozen pages are; returns its key, block and CRC.
    pub(crate) fn encode_next_leaf(&mut self) -> Option<(ChunkKey, BlockBuf, u32)> {
        assert!(self.frozen.blocks.is_empty(), "pages are encoded before leaves");
        let (from, skeleton) = match self.frozen.skeletons.pop_first() {
            Some(found) => found,
            None => {
                let from = self.frozen.leaves.pop_first()?;
                (from, Skeleton::new(self.chunks_in(from)))
            }
        };
        let (block, crc) = skeleton.finish(|page| self.frozen.homes[page]);
        Some((from, block, crc))
    }

    /// The frozen leaf under this key goes to `home`. Returns whether that is its home from now on; else it was changed
    /// since, and the next checkpoint does without what is written there.
    pub(crate) fn leaf_encoded(&mut self, from: ChunkKey, home: Home) -> bool {
        let frozen_in = self.epoch - 1;
        match self.leaves.get_mut(&from) {
            Some(leaf) if leaf.epoch == frozen_in && leaf.home.is_none() => {
                leaf.home = Some(home);
                true
            }
            _ => false,
        }
    }

    /// All that was frozen is on the device, and counts.
    pub(crate) fn checkpoint_stored(&mut self) {
        self.stored = self.epoch - 1;
        self.frozen = Frozen::default();
    }
}
