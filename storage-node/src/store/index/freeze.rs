//! Preserves the index as of a checkpoint's commit while later batches continue to change it.
//!
//! Nothing is copied when a checkpoint starts. Instead, the pages and leaves changed since the previous checkpoint are
//! *frozen*. They are encoded one by one in small steps, and one that a batch is about to change is encoded first. The
//! checkpoint therefore contains each of them exactly as of its commit, and a batch pays for encoding at most one block
//! per page or leaf that it changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::format::page::{PACKED_CAPACITY, PageBlock};
use crate::store::format::record::{Extent, take_first};
use crate::store::index::Index;
use crate::store::index::change::Cache;
use crate::store::index::chunk::{Chunk, ChunkKey, Page, PageKey, PagePointer};
use crate::store::index::leaf::{Leaf, LeafImage, LeafSize, LeafState};
use crate::store::index::page_table::ones;
use crate::store::index::resident::ResidentPage;

/// The index pages and leaves of the checkpoint in progress, both pending and already encoded.
#[derive(Debug, Default)]
pub(crate) struct FrozenIndex {
    /// Index pages yet to be encoded, grouped by the device block that they will share.
    pub(super) blocks: PageBlocks,
    /// Memory used by the dirty pages and leaves when the checkpoint started, in bytes.
    pub(super) held_memory: usize,
    /// Number of device blocks of index pages and leaves that were dirty when the checkpoint started.
    pub(super) changed: usize,
    /// Device blocks allocated for the index pages yet to be encoded.
    places: VecDeque<Extent>,
    /// On-disk locations of the index pages encoded so far.
    pointers: BTreeMap<PageKey, PagePointer>,
    /// Leaves yet to be encoded that are unchanged since the checkpoint started.
    pub(crate) leaves: BTreeSet<ChunkKey>,
    /// Saved content of the leaves yet to be encoded that have changed since the checkpoint started.
    leaf_images: BTreeMap<ChunkKey, LeafImage>,
    /// For each index leaf that has changed since the checkpoint started, the location and size that it had at that
    /// time, for the checkpoint's directory.
    listed: BTreeMap<ChunkKey, (LeafRef, LeafSize)>,
    /// Encoded page blocks with their device locations, waiting to be written.
    encoded: VecDeque<(u64, Bytes)>,
}

/// Assignment of index pages to device blocks. Each entry is one block: the key of its last page, and the bitmask of
/// all its pages.
pub(crate) type PageBlocks = BTreeMap<PageKey, u64>;

/// Reference to an index leaf in a checkpoint's root (its top-level directory).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeafRef {
    /// The leaf's key range contains no chunks.
    Empty,
    Stored(PagePointer),
    Lost,
    /// The leaf is written by the checkpoint in progress. Its device location is assigned only then, and must be looked
    /// up in that checkpoint's `leaf_pointers`.
    Frozen,
}

impl LeafRef {
    pub(crate) fn of(leaf: &Leaf) -> LeafRef {
        match (leaf.state, leaf.pointer) {
            (LeafState::Lost, _) => LeafRef::Lost,
            (LeafState::OnDisk(home), _) | (LeafState::Loaded, Some(home)) => LeafRef::Stored(home),
            (LeafState::Loaded, None) if leaf.size.chunks == 0 => LeafRef::Empty,
            (LeafState::Loaded, None) => LeafRef::Frozen,
        }
    }
}

impl FrozenIndex {
    /// Returns the key in `blocks` of the device block that will hold page `key`, if that block is yet to be encoded.
    pub(super) fn block_of(&self, key: PageKey) -> Option<PageKey> {
        let (last, pages) = self.blocks.range(key..).next()?;
        (last.chunk == key.chunk && pages >> key.page & 1 == 1).then_some(*last)
    }

    /// Encodes, for the checkpoint in progress, the device block that holds index page `key`, unless that is already
    /// done. Assigns the block's on-disk location to all pages in it.
    pub(super) fn encode_block_of(&mut self, key: PageKey, chunk: &mut Chunk, cache: &mut Cache, epoch: u64) {
        let Some(mask) = self.block_of(key).and_then(|last| self.blocks.remove(&last)) else {
            return;
        };
        ones(mask).for_each(|page| cache.convert(chunk.resident_mut(page), epoch, ResidentPage::pack));
        let mut block = BlockBuf::for_overwrite(1);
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
        let home = PagePointer {
            place: take_first(&mut self.places).expect("a place for each block of frozen pages"),
            crc: crc32fast::hash(&block),
        };
        for page in ones(mask) {
            chunk.resident_mut(page).pointer = Some(home);
            self.pointers.insert(key.chunk.page(page), home);
        }
        self.encoded.push_back((home.place, block.freeze()));
    }

    /// Returns the memory used for the checkpoint in bytes, excluding the pages and leaves themselves.
    pub(super) fn memory(&self) -> usize {
        let listed = (self.blocks.len() + self.pointers.len()) * 2 * size_of::<(PageKey, PagePointer)>();
        listed
            + self.listed.len() * 2 * size_of::<(ChunkKey, LeafRef, LeafSize)>()
            + (self.leaf_images.len() + self.encoded.len()) * BLOCK_BYTES
    }

    /// Returns the number of leaves that the checkpoint has yet to encode.
    pub(crate) fn leaves_left(&self) -> usize {
        self.leaves.len() + self.leaf_images.len()
    }
}

impl Index {
    /// Assigns the dirty pages to device blocks. Each block takes as many consecutive pages of one chunk as fit.
    pub(crate) fn dirty_blocks(&self) -> PageBlocks {
        let mut blocks: Vec<(PageKey, u64)> = Vec::with_capacity(self.cache.dirty_blocks);
        let mut chunk = None;
        let mut room = 0;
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

    /// Marks all dirty index pages and leaves as belonging to a new checkpoint, which writes them as they are now, even
    /// if later batches change them. `places` are the device locations for the page [blocks](Index::dirty_blocks).
    pub(crate) fn freeze(&mut self, blocks: PageBlocks, places: Vec<Extent>) {
        let frozen = &self.frozen;
        assert!(frozen.blocks.is_empty() && frozen.leaves_left() == 0 && frozen.encoded.is_empty());
        self.drop_empty_leaves();
        self.frozen = FrozenIndex {
            blocks,
            held_memory: self.dirty_memory(),
            changed: self.cache.dirty_blocks + self.dirty_leaves.len(),
            places: places.into(),
            leaves: std::mem::take(&mut self.dirty_leaves),
            ..FrozenIndex::default()
        };
        self.cache.dirty.clear();
        (
            self.cache.dirty_memory,
            self.cache.dirty_blocks,
            self.dirty_chunk_memory,
        ) = (0, 0, 0);
        self.epoch += 1;
    }

    /// Returns the location and size of each index leaf from key `from` on, as of the start of the checkpoint in
    /// progress, for listing in its directory. `None` marks a leaf that is not part of the checkpoint. Nothing is
    /// copied, because a large device has millions of leaves.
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

    /// Removes empty index leaves and gives their key ranges to the preceding leaf, unless that one is lost.
    ///
    /// This is done only when a checkpoint starts, never while a batch is applied, because the leaves that a batch
    /// needs are loaded before its first record is applied. Otherwise:
    /// 1. One record empties a leaf, while the preceding leaf is only on the device.
    /// 2. The next record writes a chunk in the empty leaf's range, which was in memory when the batch was planned.
    /// 3. That range now belongs to the preceding leaf, which has not been loaded, neither now nor in any replay.
    fn drop_empty_leaves(&mut self) {
        let dirty = self.dirty_leaves.iter().copied();
        let empty: Vec<ChunkKey> = dirty.filter(|from| self.leaves[from].size.chunks == 0).collect();
        for from in empty {
            self.dirty_leaves.remove(&from);
            let before = self.leaves.range(..from).next_back();
            if before.is_some_and(|(_, leaf)| leaf.state != LeafState::Lost) {
                self.leaves.remove(&from);
                self.loaded.remove(&from);
            }
        }
    }

    /// Saves the current state of the leaf at `from` for the checkpoint in progress, before its first change since that
    /// checkpoint started.
    pub(crate) fn preserve_leaf(&mut self, from: ChunkKey) {
        if self.stored + 1 < self.epoch {
            let leaf = &self.leaves[&from];
            self.frozen.listed.insert(from, (LeafRef::of(leaf), leaf.size));
        }

        if self.frozen.leaves.remove(&from) {
            let skeleton = LeafImage::new(self.chunks_in(from));
            self.frozen.leaf_images.insert(from, skeleton);
        }
    }

    /// Removes and returns the encoded page blocks, each with its device location.
    pub(crate) fn take_encoded_pages(&mut self) -> impl Iterator<Item = (u64, Bytes)> {
        self.frozen.encoded.drain(..)
    }

    /// Encodes the next block of the checkpoint's index pages. Returns `false` if none is left.
    pub(crate) fn encode_next_pages(&mut self) -> bool {
        let Some((&key, _)) = self.frozen.blocks.first_key_value() else {
            return false;
        };
        let chunk = self.chunks.get_mut(&key.chunk).expect("a frozen page has a chunk");
        self.frozen.encode_block_of(key, chunk, &mut self.cache, self.epoch);
        true
    }

    /// Encodes the checkpoint's next leaf, and returns its key, block and CRC. All pages must have been encoded first.
    pub(crate) fn encode_next_leaf(&mut self) -> Option<(ChunkKey, BlockBuf, u32)> {
        assert!(self.frozen.blocks.is_empty(), "pages are encoded before leaves");
        let (from, skeleton) = match self.frozen.leaf_images.pop_first() {
            Some(found) => found,
            None => {
                let from = self.frozen.leaves.pop_first()?;
                (from, LeafImage::new(self.chunks_in(from)))
            }
        };
        let (block, crc) = skeleton.finish(|page| self.frozen.pointers[page]);
        Some((from, block, crc))
    }

    /// Records that the checkpoint writes the index leaf at `from` to the device location `home`. Returns `false` if
    /// the leaf has changed since the checkpoint started, in which case the next checkpoint will not use that block.
    pub(crate) fn leaf_encoded(&mut self, from: ChunkKey, home: PagePointer) -> bool {
        let frozen_in = self.epoch - 1;
        match self.leaves.get_mut(&from) {
            Some(leaf) if leaf.epoch == frozen_in && leaf.pointer.is_none() => {
                leaf.pointer = Some(home);
                true
            }
            _ => false,
        }
    }

    /// Marks the index pages and leaves that the checkpoint has written as stored, so that they can be evicted. Called
    /// once the checkpoint is durable.
    pub(crate) fn checkpoint_stored(&mut self) {
        self.stored = self.epoch - 1;
        self.frozen = FrozenIndex::default();
    }
}
