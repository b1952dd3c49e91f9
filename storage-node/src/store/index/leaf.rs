//! Index leaves. Each is one device block that lists the chunks of a key range and their index pages. The layout is in
//! DESIGN.md, "Leaf of the directory".

use std::cell::Cell;

use cairn_proto::buffer::BlockBuf;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::format::place::{PLACE_BYTES, place_bytes};
use crate::store::index::chunk::{CHUNK_BYTES_MAX, Chunk, ChunkKey, Page, PageKey, PagePointer};

const MAGIC: [u8; 8] = *b"CAIRNLEF";
const FORMAT: u16 = 1;
const HEADER_BYTES: usize = 16;
/// Number of bytes available for encoded chunk entries in one index leaf, which occupies one device block.
pub(crate) const LEAF_CAPACITY: usize = BLOCK_BYTES - HEADER_BYTES;

/// Estimated memory of a leaf in bytes, excluding its chunks: its entries in the table of leaves and in at most two
/// sets.
pub(crate) const LEAF_MEMORY: usize = (size_of::<Leaf>() + 3 * size_of::<ChunkKey>()) * 2;

const _: () = assert!(CHUNK_BYTES_MAX <= LEAF_CAPACITY);

/// Whether an index leaf's chunks are in memory, on disk only, or lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeafState {
    /// The leaf's chunks are in memory.
    Loaded,
    /// The leaf exists only on the device, at this location.
    OnDisk(PagePointer),
    /// The leaf could not be read back, so its chunks are unknown.
    Lost,
}

/// An index leaf, which lists the chunks from its own key in `Index::leaves` up to the next leaf's key.
#[derive(Clone, Debug)]
pub(crate) struct Leaf {
    pub(crate) state: LeafState,
    /// On-disk location of the leaf's current content, or `None` if the leaf is dirty or empty.
    pub(crate) pointer: Option<PagePointer>,
    /// Value of the checkpoint counter `Index::epoch` at the leaf's last change, or zero if it is unchanged since it
    /// was read.
    pub(crate) epoch: u64,
    /// Recently-used bit for eviction. Accesses to the leaf's pages do not set it, because a leaf with a resident page
    /// is never evicted.
    pub(crate) used: Cell<bool>,
    /// Size of the leaf. Only `pages` and `changes` are filled in while the leaf is not loaded.
    pub(crate) size: LeafSize,
}

/// Size statistics of one index leaf, or of all leaves together.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct LeafSize {
    pub(crate) chunks: usize,
    /// Encoded size of the chunks, in bytes.
    pub(crate) bytes: usize,
    /// Memory used by the chunks in bytes, excluding their resident pages.
    pub(crate) memory: usize,
    /// Number of index pages that have an entry for each block, as opposed to a single absent or zero value for
    /// all 256.
    pub(crate) pages: usize,
    /// Number of index entries of small writes that are buffered and not yet merged into their index pages.
    pub(crate) changes: usize,
}

impl Leaf {
    /// Creates an in-memory leaf with no chunks and no on-disk copy.
    pub(crate) fn empty() -> Leaf {
        Leaf {
            state: LeafState::Loaded,
            pointer: None,
            epoch: 0,
            used: Cell::new(true),
            size: LeafSize::default(),
        }
    }

    /// Creates an index leaf from its entry in a checkpoint's directory. A `state` of `None` means an empty leaf.
    pub(crate) fn listed(state: Option<LeafState>, size: LeafSize) -> Leaf {
        let mut leaf = Leaf { size, ..Leaf::empty() };
        leaf.used.set(false);
        leaf.state = state.unwrap_or(LeafState::Loaded);
        if let LeafState::OnDisk(home) = leaf.state {
            leaf.pointer = Some(home);
        }
        leaf
    }
}

impl LeafSize {
    /// Returns the contribution of `chunk` to its leaf's size. Zero for a never-written chunk, which is not listed.
    pub(crate) fn of(chunk: &Chunk) -> LeafSize {
        if chunk.is_unwritten() {
            return LeafSize::default();
        }
        LeafSize {
            chunks: 1,
            bytes: chunk.encoded_bytes(),
            memory: chunk.memory(),
            pages: chunk
                .pages
                .values()
                .filter(|page| !matches!(page, Page::Uniform(_)))
                .count(),
            changes: chunk.buffer.len(),
        }
    }

    /// Returns only the counts that a checkpoint's directory stores for a leaf (pages and buffered changes), which stay
    /// known while the leaf is not in memory.
    pub(crate) fn stored(self) -> LeafSize {
        LeafSize {
            pages: self.pages,
            changes: self.changes,
            ..LeafSize::default()
        }
    }

    pub(crate) fn add(&mut self, chunk: &Chunk) {
        self.replace(LeafSize::default(), LeafSize::of(chunk));
    }

    /// Updates the totals after one chunk's size has changed from `before` to `after`.
    pub(crate) fn replace(&mut self, before: LeafSize, after: LeafSize) {
        self.chunks = self.chunks + after.chunks - before.chunks;
        self.bytes = self.bytes + after.bytes - before.bytes;
        self.memory = self.memory + after.memory - before.memory;
        self.pages = self.pages + after.pages - before.pages;
        self.changes = self.changes + after.changes - before.changes;
    }
}

/// Encoded point-in-time copy of an index leaf, for a checkpoint. The locations of index pages that have not been
/// encoded yet are filled in later.
#[derive(Debug)]
pub(crate) struct LeafImage {
    content: Vec<u8>,
    missing: Vec<(PageKey, usize)>,
}

impl LeafImage {
    pub(crate) fn new<'a>(chunks: impl Iterator<Item = (&'a ChunkKey, &'a Chunk)>) -> LeafImage {
        let mut content = Vec::with_capacity(BLOCK_BYTES);
        let mut missing = Vec::new();
        content.put_bytes(&MAGIC);
        content.put_u16(FORMAT);
        content.put_bytes(&[0; 6]);
        let mut count = 0u16;
        for (key, chunk) in chunks {
            count += 1;
            chunk.encode(*key, &mut content, |page, at| missing.push((page, at)));
        }
        assert!(content.len() <= BLOCK_BYTES, "a leaf of {} bytes", content.len());
        let bytes = (content.len() - HEADER_BYTES) as u16;
        content[10..12].copy_from_slice(&count.to_le_bytes());
        content[12..14].copy_from_slice(&bytes.to_le_bytes());
        LeafImage { content, missing }
    }

    /// Fills in the missing index page locations by calling `home`, and returns the leaf's encoded block and its CRC.
    pub(crate) fn finish(mut self, home: impl Fn(&PageKey) -> PagePointer) -> (BlockBuf, u32) {
        for (page, at) in self.missing {
            let home = home(&page);
            self.content[at..][..PLACE_BYTES].copy_from_slice(&place_bytes(home.place));
            self.content[at + PLACE_BYTES..][..4].copy_from_slice(&home.crc.to_le_bytes());
        }
        let block = BlockBuf::copied_from(&self.content);
        let crc = crc32fast::hash(&block);
        (block, crc)
    }
}

/// Decodes the index leaf read from `home`. Returns `None` if it is corrupt, or if its keys are not ascending within
/// `from..to`. `end` is the exclusive upper bound for valid device block numbers.
pub(crate) fn decode_leaf(
    block: &[u8],
    home: PagePointer,
    (from, to): (ChunkKey, Option<ChunkKey>),
    end: u64,
) -> Option<Vec<(ChunkKey, Chunk)>> {
    if block.len() != BLOCK_BYTES || crc32fast::hash(block) != home.crc {
        return None;
    }
    let chunks = decode_chunks(block, end).ok()?;
    let ascending = chunks.windows(2).all(|pair| pair[0].0 < pair[1].0);
    let inside = |key: &ChunkKey| *key >= from && to.is_none_or(|to| *key < to);
    (ascending && chunks.iter().all(|(key, _)| inside(key))).then_some(chunks)
}

fn decode_chunks(block: &[u8], end: u64) -> Result<Vec<(ChunkKey, Chunk)>, DecodeError> {
    let mut reader = Reader::new(block);
    if reader.array::<8>()? != MAGIC || reader.u16()? != FORMAT {
        return Err(DecodeError::Invalid("leaf"));
    }
    let count = reader.u16()?;
    let bytes = usize::from(reader.u16()?);
    reader.zeroes(2)?;
    let mut body = Reader::new(reader.bytes(bytes)?);
    let mut chunks = Vec::new();
    while body.remaining() > 0 {
        chunks.push(Chunk::decode(&mut body, end)?);
    }
    reader.zeroes(reader.remaining())?;
    if chunks.len() != usize::from(count) {
        return Err(DecodeError::Invalid("number of chunks"));
    }
    Ok(chunks)
}

#[cfg(test)]
pub(crate) mod tests {
    use cairn_proto::ids::{ChunkIndex, GroupId, GroupIndex, Layer, Version, VolumeId};
    use proptest::prelude::*;

    use super::*;
    use crate::store::format::entry::{Hole, UniformHole};
    use crate::store::index::resident::ResidentPage;
    use crate::store::limits::PAGES_PER_CHUNK;
    use crate::testing::Prng;

    const END: u64 = 10_000;

    fn key(chunk: u32) -> ChunkKey {
        ChunkKey {
            group: GroupId {
                volume: VolumeId(9),
                index: GroupIndex(1),
            },
            chunk: ChunkIndex(chunk),
            layer: Layer(3),
        }
    }

    /// Chunks with all kinds of pages, as many as fit.
    fn chunks(seed: u64) -> Vec<(ChunkKey, Chunk)> {
        let mut prng = Prng::new(seed);
        let sparse = prng.between(1, 40);
        let mut chunks = Vec::new();
        let mut bytes = 0;
        loop {
            let mut chunk = Chunk::NEVER;
            chunk.floor.version = Version::from_bits(prng.next_u64() >> 4 | 1);
            for page in 0..PAGES_PER_CHUNK as u8 {
                let state = match prng.below(3 + sparse) {
                    0 => Page::Lost,
                    1 => Page::Uniform(UniformHole {
                        hole: Hole::Zero,
                        version: Version::from_bits(prng.next_u64() >> 4),
                    }),
                    2 => Page::OnDisk(PagePointer {
                        place: prng.between(4, END - 1),
                        crc: prng.next_u64() as u32,
                    }),
                    _ => continue,
                };
                chunk.pages.get_or_insert(page, state);
            }
            bytes += chunk.encoded_bytes();
            if bytes > LEAF_CAPACITY {
                return chunks;
            }
            chunks.push((key(chunks.len() as u32), chunk));
        }
    }

    fn block(chunks: &[(ChunkKey, Chunk)]) -> (BlockBuf, PagePointer) {
        let skeleton = LeafImage::new(chunks.iter().map(|(key, chunk)| (key, chunk)));
        let (block, crc) = skeleton.finish(|page| panic!("{page:?} is missing"));
        (block, PagePointer { place: 7, crc })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn leaf_round_trips(seed in any::<u64>()) {
            let chunks = chunks(seed);
            let (block, home) = block(&chunks);
            let read = decode_leaf(&block, home, (ChunkKey::MIN, None), END).unwrap();
            prop_assert_eq!(format!("{read:?}"), format!("{chunks:?}"));
            prop_assert!(decode_leaf(&block, home, (key(1), None), END).is_none(), "a key before the range");
            prop_assert!(decode_leaf(&block, home, (key(0), Some(key(chunks.len() as u32 - 1))), END).is_none());
            prop_assert!(decode_leaf(&block[..512], home, (ChunkKey::MIN, None), END).is_none());
        }

        #[test]
        fn leaf_detects_bit_flips(seed in any::<u64>(), at in 0..BLOCK_BYTES, bit in 0..8u8) {
            let (block, home) = block(&chunks(seed));
            let mut block = block.to_vec();
            block[at] ^= 1 << bit;
            prop_assert!(decode_leaf(&block, home, (ChunkKey::MIN, None), END).is_none());
        }

        #[test]
        fn leaf_rejects_valid_crc_garbage(seed in any::<u64>(), at in 0..BLOCK_BYTES - 4, value in any::<u32>()) {
            let (block, home) = block(&chunks(seed));
            let mut block = block.to_vec();
            block[at..at + 4].copy_from_slice(&value.to_le_bytes());
            let home = PagePointer { crc: crc32fast::hash(&block), ..home };
            if let Some(read) = decode_leaf(&block, home, (ChunkKey::MIN, None), END) {
                prop_assert!(read.len() <= LEAF_CAPACITY / 40);
            }
        }
    }

    #[test]
    fn leaf_image_fills_in_page_pointers_at_finish() {
        let mut chunk = Chunk::NEVER;
        chunk
            .pages
            .get_or_insert(5, Page::Resident(Box::new(ResidentPage::new(UniformHole::NEVER))));
        let skeleton = LeafImage::new([(&key(1), &chunk)].into_iter());
        let later = PagePointer { place: 77, crc: 88 };
        let (block, crc) = skeleton.finish(|page| {
            assert_eq!((page.chunk, page.page), (key(1), 5));
            later
        });
        let read = decode_leaf(&block, PagePointer { place: 7, crc }, (ChunkKey::MIN, None), END).unwrap();
        assert!(matches!(read[0].1.pages.get(&5), Some(Page::OnDisk(home)) if *home == later));
    }
}
