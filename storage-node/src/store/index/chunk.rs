//! The index of one chunk in one layer. It consists of a *floor*, which is a default hole for unlisted pages, and of
//! the pages that differ from the floor.

use std::ops::RangeInclusive;

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{ChunkIndex, GroupId, GroupIndex, Layer, Version, VolumeId};

use crate::store::format::entry::{Entry, UniformHole};
use crate::store::format::page::PlainPage;
use crate::store::format::place::{PLACE_BYTES, check_place, get_place, put_place};
use crate::store::format::record::{get_group, put_group};
use crate::store::index::buffer::{BUFFER_BYTES_MAX, Buffer};
use crate::store::index::page_table::{PageTable, ones};
use crate::store::index::resident::ResidentPage;
use crate::store::index::visible::Entries;
use crate::store::limits::{PAGE_ENTRIES, PAGES_PER_CHUNK};

/// Key of one chunk in the index: its replication group, its number, and the snapshot layer, which holds the writes
/// made between two snapshots. Keys sort in the order in which blocks are listed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ChunkKey {
    pub(crate) group: GroupId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) layer: Layer,
}

/// Key of an index page: the chunk, and the page's number within it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PageKey {
    pub(crate) chunk: ChunkKey,
    pub(crate) page: u8,
}

/// On-disk location and CRC of an index leaf or page. Pages of one chunk may share a device block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PagePointer {
    pub(crate) place: u64,
    pub(crate) crc: u32,
}

impl PagePointer {
    /// Returns whether `block` is the content that this pointer refers to.
    pub(crate) fn matches(&self, block: &[u8]) -> bool {
        crc32fast::hash(block) == self.crc
    }
}

/// State of one index page (256 blocks) of a chunk. A chunk need not list a page whose blocks all have the chunk's
/// default absent or zero state, `Chunk::floor`.
#[derive(Clone, Debug)]
pub(crate) enum Page {
    Uniform(UniformHole),
    Resident(Box<ResidentPage>),
    OnDisk(PagePointer),
    /// The page could not be read back, so the state of its blocks is unknown.
    Lost,
}

impl Page {
    /// Returns the on-disk location of the page's current content, or `None` if the page is dirty, lost, or a single
    /// absent or zero value that needs no device block.
    pub(crate) fn pointer(&self) -> Option<PagePointer> {
        match self {
            Page::OnDisk(home) => Some(*home),
            Page::Resident(resident) => resident.pointer,
            Page::Uniform(_) | Page::Lost => None,
        }
    }
}

/// The index of one chunk in one layer (the writes between two snapshots): its index pages, and the small writes
/// buffered for them.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) floor: UniformHole,
    pub(crate) pages: PageTable,
    /// Bitmask of the index pages that are exempt from `floor`, the chunk's default absent or zero state. If such a
    /// page is not listed in `pages` either, its blocks are inherited from an older snapshot (rule V6).
    off_floor: u64,
    /// Upper bound on the versions of the chunk's blocks.
    pub(crate) newest: Version,
    /// Entries of small writes that are not yet merged into `pages`.
    pub(crate) buffer: Buffer,
}

impl Chunk {
    pub(crate) const NEVER: Chunk = Chunk {
        floor: UniformHole::NEVER,
        pages: PageTable::EMPTY,
        off_floor: 0,
        newest: Version::ZERO,
        buffer: Buffer::EMPTY,
    };

    /// Returns the bitmask of the index pages that are not listed explicitly and whose blocks all have the chunk's
    /// default absent or zero state, `floor`.
    fn at_floor(&self) -> u64 {
        if self.floor == UniformHole::NEVER {
            0
        } else {
            !(self.off_floor | self.pages.mask())
        }
    }

    /// Returns the bitmask of the index pages for which this chunk holds its own state. The blocks of all other pages
    /// are inherited from older snapshots.
    pub(crate) fn mask(&self) -> u64 {
        self.pages.mask() | self.at_floor()
    }

    pub(crate) fn has(&self, page: u8) -> bool {
        self.mask() >> page & 1 == 1
    }

    /// Whether index page `page` has an entry for each block, as opposed to being missing or a single absent or zero
    /// value for all 256 blocks.
    pub(crate) fn is_listed(&self, page: u8) -> bool {
        !matches!(self.pages.get(&page), None | Some(Page::Uniform(_)))
    }

    /// Removes index page `page` from this chunk. Returns the page if it was listed explicitly, rather than implied by
    /// the chunk's default absent or zero state, `floor`.
    pub(crate) fn take(&mut self, page: u8) -> Option<Page> {
        self.off_floor |= 1 << page;
        if self.at_floor() == 0 {
            (self.floor, self.off_floor) = (UniformHole::NEVER, 0);
        }
        self.pages.remove(page)
    }

    /// Adds index page `page` with all its blocks in the absent or zero state `hole`. If the chunk has no default state
    /// for unlisted pages (`floor`) yet, `hole` becomes that default.
    pub(crate) fn add_hole(&mut self, page: u8, hole: UniformHole) {
        self.pages.get_or_insert(page, Page::Uniform(hole));
        if hole == UniformHole::NEVER || ![UniformHole::NEVER, hole].contains(&self.floor) {
            return;
        }
        (self.off_floor, self.floor) = (!self.at_floor(), hole);
        for page in self.pages.keys() {
            if matches!(self.pages.get(&page), Some(Page::Uniform(same)) if *same == hole) {
                self.pages.remove(page);
                self.off_floor &= !(1 << page);
            }
        }
    }

    /// Returns the index entry of `block`, or `None` if its page is not in memory.
    pub(crate) fn entry(&self, block: u32) -> Option<Entry> {
        Some(Entries::of(self, page_of(block))?.get(slot_of(block)))
    }

    /// Returns the entries of index page `page` if they can be modified without further bookkeeping: the page is
    /// already dirty (stamped with the current checkpoint counter `epoch`), is decompressed, and has no buffered
    /// writes.
    pub(crate) fn changed_page(&mut self, page: u8, epoch: u64) -> Option<&mut PlainPage> {
        let has_changes = !self.buffer.of_page(page).is_empty();
        match self.pages.get_mut(&page) {
            Some(Page::Resident(resident)) if resident.epoch == epoch && !has_changes => resident.entries_mut(),
            _ => None,
        }
    }

    /// Returns the in-memory state of `page`. Panics if the page is not in memory.
    pub(super) fn resident_mut(&mut self, page: u8) -> &mut ResidentPage {
        match self.pages.get_mut(&page) {
            Some(Page::Resident(resident)) => resident,
            other => panic!("page {page} is in memory, not {other:?}"),
        }
    }

    /// Returns the bitmask of the chunk's index pages that are stored in the device block `home`.
    pub(crate) fn pages_at(&self, home: PagePointer) -> u64 {
        let pages = self.pages.iter().filter(|(_, page)| page.pointer() == Some(home));
        pages.fold(0, |mask, (number, _)| mask | 1 << number)
    }

    /// Whether the chunk has no index pages and no default zero or discarded state (`floor`), as if never written. Such
    /// a chunk is omitted from its index leaf.
    pub(crate) fn is_unwritten(&self) -> bool {
        self.pages.is_empty() && self.floor == UniformHole::NEVER
    }

    /// Returns the encoded size of the chunk in a leaf, in bytes.
    pub(crate) fn encoded_bytes(&self) -> usize {
        CHUNK_BYTES + self.pages.len() * PAGE_BYTES + self.buffer.encoded_bytes()
    }

    /// Returns the memory used by the chunk in bytes, excluding its resident pages.
    pub(crate) fn memory(&self) -> usize {
        CHUNK_MEMORY + self.pages.memory() + self.buffer.memory()
    }

    /// Appends the chunk's leaf entry to `out`; see DESIGN.md, "Leaf of the directory". For each page that has no
    /// on-disk location yet, calls `unknown` with the offset in `out` to patch later.
    pub(crate) fn encode(&self, key: ChunkKey, out: &mut Vec<u8>, mut unknown: impl FnMut(PageKey, usize)) {
        key.encode(out);
        self.floor.encode(out);
        out.put_u64(self.off_floor);
        out.put_u64(self.newest.to_bits());
        out.put_u64(self.pages.mask());
        for (number, page) in self.pages.iter() {
            match page {
                Page::Uniform(uniform) => uniform.encode(out),
                Page::OnDisk(home) => put_pointer(out, *home),
                Page::Lost => {
                    out.put_u8(3);
                    out.put_bytes(&[0; 11]);
                }
                Page::Resident(resident) => {
                    put_pointer(out, resident.pointer.unwrap_or(PagePointer { place: 0, crc: 0 }));
                    if resident.pointer.is_none() {
                        let page = PageKey {
                            chunk: key,
                            page: number,
                        };
                        unknown(page, out.len() - PLACE_BYTES - 4);
                    }
                }
            }
        }
        self.buffer.encode(out);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>, end: u64) -> Result<(ChunkKey, Chunk), DecodeError> {
        let key = ChunkKey::decode(reader)?;
        let floor = UniformHole::decode(reader)?;
        let off_floor = reader.u64()?;
        let newest = Version::from_bits(reader.u64()?);
        let mask = reader.u64()?;
        let pages = (0..mask.count_ones())
            .map(|_| decode_page(reader, end))
            .collect::<Result<Vec<_>, _>>()?;
        let pages = PageTable::of(mask, pages);
        let chunk = Chunk {
            floor,
            pages,
            off_floor,
            newest,
            buffer: Buffer::decode(reader, end)?,
        };
        if chunk.is_unwritten() || !ones(chunk.buffer.mask()).all(|page| chunk.is_listed(page)) {
            return Err(DecodeError::Invalid("chunk"));
        }
        Ok((key, chunk))
    }
}

/// Encoded size of a `ChunkKey`, in bytes.
pub(crate) const KEY_BYTES: usize = 20;
/// Encoded size in bytes of a chunk in a leaf, excluding its pages and buffered changes.
const CHUNK_BYTES: usize = KEY_BYTES + 12 + 3 * 8;
/// Encoded size in bytes of one page reference in a leaf.
const PAGE_BYTES: usize = 12;
/// Maximum encoded size of a chunk in a leaf, in bytes.
pub(crate) const CHUNK_BYTES_MAX: usize = CHUNK_BYTES + PAGES_PER_CHUNK as usize * PAGE_BYTES + BUFFER_BYTES_MAX;
/// Estimated memory of one chunk, in bytes. Doubled because B-tree nodes are half full when keys are inserted in order.
const CHUNK_MEMORY: usize = (size_of::<ChunkKey>() + size_of::<Chunk>()) * 2;

impl PageKey {
    /// Returns the key of the index page that covers the same blocks at another point in the volume's snapshot history,
    /// identified by `layer`.
    pub(crate) fn in_layer(self, layer: Layer) -> PageKey {
        self.chunk.in_layer(layer).page(self.page)
    }
}

impl ChunkKey {
    /// The smallest possible key.
    pub(crate) const MIN: ChunkKey = ChunkKey {
        group: GroupId {
            volume: VolumeId(0),
            index: GroupIndex(0),
        },
        chunk: ChunkIndex(0),
        layer: Layer(0),
    };

    /// Returns the smallest index key that `chunk` of `group` can have, for use as the start of a range query.
    pub(crate) fn lowest(group: GroupId, chunk: ChunkIndex) -> ChunkKey {
        ChunkKey {
            group,
            chunk,
            layer: Layer(0),
        }
    }

    pub(crate) fn in_layer(self, layer: Layer) -> ChunkKey {
        ChunkKey { layer, ..self }
    }

    pub(crate) fn all_layers(self) -> RangeInclusive<ChunkKey> {
        self.in_layer(Layer(0))..=self.in_layer(Layer(u32::MAX))
    }

    /// Returns the key of this chunk's index page number `page`.
    pub(crate) fn page(self, page: u8) -> PageKey {
        PageKey { chunk: self, page }
    }

    /// Encodes the key as group, chunk and layer.
    pub(crate) fn encode(&self, out: &mut impl Put) {
        put_group(out, self.group);
        out.put_u32(self.chunk.0);
        out.put_u32(self.layer.0);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<ChunkKey, DecodeError> {
        Ok(ChunkKey {
            group: get_group(reader)?,
            chunk: ChunkIndex(reader.u32()?),
            layer: Layer(reader.u32()?),
        })
    }
}

fn put_pointer(out: &mut Vec<u8>, home: PagePointer) {
    out.put_u8(2);
    out.put_u8(0);
    put_place(out, home.place);
    out.put_u32(home.crc);
}

fn decode_page(reader: &mut Reader<'_>, end: u64) -> Result<Page, DecodeError> {
    match reader.clone().u8()? {
        0 | 1 => UniformHole::decode(reader).map(Page::Uniform),
        2 => {
            reader.u8()?;
            reader.zeroes(1)?;
            let home = PagePointer {
                place: get_place(reader)?,
                crc: reader.u32()?,
            };
            check_place(home.place, end)?;
            Ok(Page::OnDisk(home))
        }
        3 => {
            reader.u8()?;
            reader.zeroes(11)?;
            Ok(Page::Lost)
        }
        _ => Err(DecodeError::Invalid("page kind")),
    }
}

/// Returns the number of the index page that covers `block` of a chunk.
pub(crate) fn page_of(block: u32) -> u8 {
    (block / PAGE_ENTRIES) as u8
}

/// Returns the position of `block` within its index page.
pub(crate) fn slot_of(block: u32) -> usize {
    (block % PAGE_ENTRIES) as usize
}
