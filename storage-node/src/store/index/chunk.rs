//! The index of one chunk in one layer: a floor, and pages where it is more than that.

use std::ops::RangeInclusive;

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{ChunkIndex, GroupId, GroupIndex, Layer, Version, VolumeId};

use crate::store::format::entry::{Entry, Uniform};
use crate::store::format::page::Plain;
use crate::store::format::place::{PLACE_BYTES, check_place, get_place, put_place};
use crate::store::format::record::{get_group, put_group};
use crate::store::index::buffer::{BUFFER_BYTES_MAX, Buffer};
use crate::store::index::page_table::{PageTable, ones};
use crate::store::index::resident::Resident;
use crate::store::index::shown::Entries;
use crate::store::limits::{PAGE_ENTRIES, PAGES_PER_CHUNK};

/// Names a chunk; in the order in which blocks are listed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ChunkKey {
    pub(crate) group: GroupId,
    pub(crate) chunk: ChunkIndex,
    pub(crate) layer: Layer,
}

/// Names an index page.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PageKey {
    pub(crate) chunk: ChunkKey,
    pub(crate) page: u8,
}

/// The block in which a leaf or an index page stands, and its CRC. Pages of one chunk may share a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Home {
    pub(crate) place: u64,
    pub(crate) crc: u32,
}

/// One page of a chunk. A page that is not listed is uniform at the floor, if the layer has it.
#[derive(Clone, Debug)]
pub(crate) enum Page {
    Uniform(Uniform),
    Resident(Box<Resident>),
    OnDisk(Home),
    /// It could not be read back, so nothing is known about its blocks.
    Broken,
}

impl Page {
    /// Where the device has it as it is.
    pub(crate) fn home(&self) -> Option<Home> {
        match self {
            Page::OnDisk(home) => Some(*home),
            Page::Resident(resident) => resident.home,
            Page::Uniform(_) | Page::Broken => None,
        }
    }
}

/// All that is known of a chunk in one layer.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) floor: Uniform,
    pub(crate) pages: PageTable,
    /// The floor does not hold for these pages: unless they are listed, the layer does not have them (rule V6).
    off_floor: u64,
    /// No block has a higher version.
    pub(crate) newest: Version,
    /// Changes that its listed pages do not have yet.
    pub(crate) buffer: Buffer,
}

impl Chunk {
    pub(crate) const NEVER: Chunk = Chunk {
        floor: Uniform::NEVER,
        pages: PageTable::EMPTY,
        off_floor: 0,
        newest: Version::ZERO,
        buffer: Buffer::EMPTY,
    };

    /// A bit for each page that is at the floor.
    fn at_floor(&self) -> u64 {
        if self.floor == Uniform::NEVER {
            0
        } else {
            !(self.off_floor | self.pages.mask())
        }
    }

    /// A bit for each page that the layer has. Any other page is as in the layers below.
    pub(crate) fn mask(&self) -> u64 {
        self.pages.mask() | self.at_floor()
    }

    pub(crate) fn has(&self, page: u8) -> bool {
        self.mask() >> page & 1 == 1
    }

    /// Whether a page is more than one hole.
    pub(crate) fn is_listed(&self, page: u8) -> bool {
        !matches!(self.pages.get(&page), None | Some(Page::Uniform(_)))
    }

    /// The layer does not have this page any more. Returns it if it was not at the floor.
    pub(crate) fn take(&mut self, page: u8) -> Option<Page> {
        self.off_floor |= 1 << page;
        if self.at_floor() == 0 {
            (self.floor, self.off_floor) = (Uniform::NEVER, 0);
        }
        self.pages.remove(page)
    }

    /// Adds a page that is all one hole. That hole becomes the floor if there is none.
    pub(crate) fn add_hole(&mut self, page: u8, hole: Uniform) {
        self.pages.get_or_insert(page, Page::Uniform(hole));
        if hole == Uniform::NEVER || ![Uniform::NEVER, hole].contains(&self.floor) {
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

    /// The entry of a block; `None` if its page is not in memory.
    pub(crate) fn entry(&self, block: u32) -> Option<Entry> {
        Some(Entries::of(self, page_of(block))?.get(slot_of(block)))
    }

    /// The entries of a page that was changed in this epoch, is open, and has no buffered changes.
    pub(crate) fn changed_page(&mut self, page: u8, epoch: u64) -> Option<&mut Plain> {
        let has_changes = !self.buffer.of_page(page).is_empty();
        match self.pages.get_mut(&page) {
            Some(Page::Resident(resident)) if resident.epoch == epoch && !has_changes => resident.entries_mut(),
            _ => None,
        }
    }

    /// A page that is known to be in memory.
    pub(super) fn resident_mut(&mut self, page: u8) -> &mut Resident {
        match self.pages.get_mut(&page) {
            Some(Page::Resident(resident)) => resident,
            other => panic!("page {page} is in memory, not {other:?}"),
        }
    }

    /// A bit for each page that stands in this block.
    pub(crate) fn pages_at(&self, home: Home) -> u64 {
        let pages = self.pages.iter().filter(|(_, page)| page.home() == Some(home));
        pages.fold(0, |mask, (number, _)| mask | 1 << number)
    }

    /// Whether nothing is known of it: such a chunk is not listed.
    pub(crate) fn is_never(&self) -> bool {
        self.pages.is_empty() && self.floor == Uniform::NEVER
    }

    /// Bytes that it takes in a leaf.
    pub(crate) fn encoded_bytes(&self) -> usize {
        CHUNK_BYTES + self.pages.len() * PAGE_BYTES + self.buffer.encoded_bytes()
    }

    /// Bytes that it takes in memory, without its resident pages.
    pub(crate) fn memory(&self) -> usize {
        CHUNK_MEMORY + self.pages.memory() + self.buffer.memory()
    }

    /// Appends its leaf entry: see DESIGN.md, "Leaf of the directory". `unknown` is told which pages have no home yet,
    /// and where in `out` it belongs.
    pub(crate) fn encode(&self, key: ChunkKey, out: &mut Vec<u8>, mut unknown: impl FnMut(PageKey, usize)) {
        key.encode(out);
        self.floor.encode(out);
        out.put_u64(self.off_floor);
        out.put_u64(self.newest.to_bits());
        out.put_u64(self.pages.mask());
        for (number, page) in self.pages.iter() {
            match page {
                Page::Uniform(uniform) => uniform.encode(out),
                Page::OnDisk(home) => put_home(out, *home),
                Page::Broken => {
                    out.put_u8(3);
                    out.put_bytes(&[0; 11]);
                }
                Page::Resident(resident) => {
                    put_home(out, resident.home.unwrap_or(Home { place: 0, crc: 0 }));
                    if resident.home.is_none() {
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
        let floor = Uniform::decode(reader)?;
        let (off_floor, newest) = (reader.u64()?, Version::from_bits(reader.u64()?));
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
        if chunk.is_never() || !ones(chunk.buffer.mask()).all(|page| chunk.is_listed(page)) {
            return Err(DecodeError::Invalid("chunk"));
        }
        Ok((key, chunk))
    }
}

/// Bytes of a key.
pub(crate) const KEY_BYTES: usize = 20;
/// Bytes of a chunk in a leaf, without its pages.
const CHUNK_BYTES: usize = KEY_BYTES + 12 + 3 * 8;
/// Bytes of a page of a chunk in a leaf.
const PAGE_BYTES: usize = 12;
/// The largest chunk in a leaf.
pub(crate) const CHUNK_BYTES_MAX: usize = CHUNK_BYTES + PAGES_PER_CHUNK as usize * PAGE_BYTES + BUFFER_BYTES_MAX;
/// Memory of a chunk: it stands in a B-tree, whose nodes are half full when keys come in order.
const CHUNK_MEMORY: usize = (size_of::<ChunkKey>() + size_of::<Chunk>()) * 2;

impl PageKey {
    /// The page of another layer in the same stack.
    pub(crate) fn in_layer(self, layer: Layer) -> PageKey {
        self.chunk.in_layer(layer).page(self.page)
    }
}

impl ChunkKey {
    /// Before all others.
    pub(crate) const MIN: ChunkKey = ChunkKey {
        group: GroupId {
            volume: VolumeId(0),
            index: GroupIndex(0),
        },
        chunk: ChunkIndex(0),
        layer: Layer(0),
    };

    /// A chunk in layer 0.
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

    /// One of its pages.
    pub(crate) fn page(self, page: u8) -> PageKey {
        PageKey { chunk: self, page }
    }

    /// Group, chunk, layer.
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

fn put_home(out: &mut Vec<u8>, home: Home) {
    out.put_u8(2);
    out.put_u8(0);
    put_place(out, home.place);
    out.put_u32(home.crc);
}

fn decode_page(reader: &mut Reader<'_>, end: u64) -> Result<Page, DecodeError> {
    match reader.clone().u8()? {
        0 | 1 => Uniform::decode(reader).map(Page::Uniform),
        2 => {
            reader.u8()?;
            reader.zeroes(1)?;
            let home = Home {
                place: get_place(reader)?,
                crc: reader.u32()?,
            };
            check_place(home.place, end)?;
            Ok(Page::OnDisk(home))
        }
        3 => {
            reader.u8()?;
            reader.zeroes(11)?;
            Ok(Page::Broken)
        }
        _ => Err(DecodeError::Invalid("page kind")),
    }
}

/// The page of a block.
pub(crate) fn page_of(block: u32) -> u8 {
    (block / PAGE_ENTRIES) as u8
}

/// The block's place in its page.
pub(crate) fn slot_of(block: u32) -> usize {
    (block % PAGE_ENTRIES) as usize
}
