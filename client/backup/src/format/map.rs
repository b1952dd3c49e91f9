//! The map object, which locates every block of one 64 GiB section. It has one page per chunk, and a list of the packs
//! (data objects) that the pages reference.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use cairn_proto::codec::{Put, Reader};
use cairn_proto::limits::BLOCKS_PER_CHUNK;

use super::manifest::Section;
use super::names::{Item, ObjectId, RunId};
use super::page::{BlockLocation, Page};
use super::seal::{Kind, ObjectKey, ObjectShape, SealedBytes, Sealer, compress, decompress};
use super::{FormatResult, Record, byte_range, ensure, invalid, put_pairs, take_pairs};
use crate::limits::{PACK_BLOCKS_MAX, SECTION_CHUNKS, SECTION_PACKS_MAX};

/// A block map's reference to a pack, the object that holds block data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Pack {
    pub(crate) run: RunId,
    pub(crate) number: u32,
    pub(crate) shape: ObjectShape,
    pub(crate) blocks: u32,
    /// Number of blocks in this pack (data object) that the block map still references. The others are stale.
    pub(crate) live: u32,
}

impl Pack {
    pub(crate) fn id(&self) -> ObjectId {
        self.run.object(Item::Pack(self.number))
    }
}

impl Record for Pack {
    fn put(&self, out: &mut Vec<u8>) {
        self.run.put(out);
        out.put_u32(self.number);
        self.shape.put(out);
        out.put_u32(self.blocks);
        out.put_u32(self.live);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        let pack = Pack {
            run: Record::take(input)?,
            number: input.u32()?,
            shape: Record::take(input)?,
            blocks: input.count("blocks", PACK_BLOCKS_MAX)? as u32,
            live: input.u32()?,
        };
        ensure((1..=pack.blocks).contains(&pack.live), "live")?;
        Ok(pack)
    }
}

/// The index at the end of a backup's block map object. Lists the data objects that the map references, and the offset
/// of each chunk's table of block locations.
pub(crate) struct MapIndex {
    pub(crate) packs: BTreeMap<BlockLocation, Pack>,
    /// Byte offset of each chunk's page (its table of block locations) within the block map object, keyed by chunk
    /// index.
    pub(crate) pages: BTreeMap<u32, u32>,
    pub(crate) lost: u32,
}

impl Record for MapIndex {
    fn put(&self, out: &mut Vec<u8>) {
        put_pairs(out, self.packs.iter());
        put_pairs(out, self.pages.iter());
        out.put_u32(self.lost);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        let index = MapIndex {
            packs: take_pairs(input, "packs", SECTION_PACKS_MAX)?,
            pages: take_pairs(input, "pages", SECTION_CHUNKS as usize)?,
            lost: input.count("lost", (SECTION_CHUNKS * BLOCKS_PER_CHUNK) as usize)? as u32,
        };
        ensure(index.packs.keys().all(|place| place.is_pack()), "packs")?;
        ensure(index.pages.values().is_sorted_by(|a, b| a < b), "pages")?;
        Ok(index)
    }
}

/// The in-memory block map of one 64 GiB section of a volume, which records the pack (data object) that holds each
/// block. Its per-chunk pages are kept compressed.
#[derive(Default)]
pub(crate) struct Map {
    pub(crate) packs: BTreeMap<BlockLocation, Pack>,
    /// Compressed table of block locations (page) for each chunk, keyed by chunk index. All-zero chunks have no entry.
    pub(crate) pages: BTreeMap<u32, Box<[u8]>>,
    pub(crate) lost: u32,
}

impl Map {
    pub(crate) fn open(object: &SealedBytes, section: u32) -> FormatResult<Map> {
        let index: MapIndex = object.decode_last(Kind::MapIndex)?;
        let mut pages = BTreeMap::new();
        for (chunk, offset) in index.pages {
            ensure(chunk / SECTION_CHUNKS == section, "pages")?;
            pages.insert(chunk, object.open(Kind::Page, offset)?.into());
        }
        Ok(Map {
            packs: index.packs,
            pages,
            lost: index.lost,
        })
    }

    /// Encodes and encrypts the block map. Returns the object's bytes, and the entry by which the backup's manifest
    /// refers to it.
    pub(crate) fn seal(mut self, run: RunId, key: ObjectKey) -> (Bytes, Section) {
        self.packs.retain(|_, pack| pack.live > 0);
        let (stored, live) = self.stored_and_live();
        let mut sealer = Sealer::new(key);
        let pages = self
            .pages
            .into_iter()
            .map(|(chunk, page)| (chunk, sealer.add(Kind::Page, &page)))
            .collect();
        let packs = self.packs;
        let lost = self.lost;
        let index_offset = sealer.offset();
        let bytes = sealer.finish(Kind::MapIndex, &MapIndex { packs, pages, lost });
        let shape = ObjectShape {
            length: bytes.len() as u32,
            index_offset,
        };
        (
            bytes,
            Section {
                run,
                shape,
                stored,
                live: live as u32,
                lost,
            },
        )
    }

    /// Returns the total number of blocks in the packs (data objects) that this map uses, and the number of those
    /// blocks that the map still references.
    pub(crate) fn stored_and_live(&self) -> (u64, u64) {
        let add = |(stored, live), pack: &Pack| (stored + u64::from(pack.blocks), live + u64::from(pack.live));
        self.packs.values().fold((0, 0), add)
    }

    pub(crate) fn page(&self, chunk: u32) -> FormatResult<Page> {
        self.pages
            .get(&chunk)
            .map_or_else(|| Ok(Page::zero()), |page| Page::decode(&decompress(page)?))
    }

    /// Replaces the table of block locations for `chunk`, `old`, with `new`. Updates the number of live blocks in each
    /// data object, and the number of blocks that were unreadable at backup time.
    pub(crate) fn replace(&mut self, chunk: u32, old: &Page, new: &Page) -> FormatResult<()> {
        assert_eq!(new.end(), BLOCKS_PER_CHUNK, "the page of chunk {chunk}");
        for (page, sign) in [(old, -1), (new, 1)] {
            for (place, blocks) in page.counts() {
                let count = match place {
                    BlockLocation::ZERO => continue,
                    BlockLocation::LOST => &mut self.lost,
                    _ => &mut self.packs.get_mut(&place).ok_or(invalid("places"))?.live,
                };
                *count = count.checked_add_signed(sign * blocks as i32).ok_or(invalid("live"))?;
            }
        }
        if *new == Page::zero() {
            self.pages.remove(&chunk);
        } else {
            self.pages.insert(chunk, compress(&new.encode())[..].into());
        }
        Ok(())
    }

    /// Calls `visitor`, in order, with each volume byte range that is not mapped to zeroes, and with its location in
    /// the backup. Ranges are clamped to the volume's `size`.
    pub(crate) fn visit(&self, size: u64, mut visitor: impl FnMut(Range<u64>, BlockLocation)) -> FormatResult<()> {
        for chunk in self.pages.keys() {
            for (blocks, place) in self.page(*chunk)?.extents {
                if place != BlockLocation::ZERO {
                    visitor(byte_range(*chunk, &blocks, size), place);
                }
            }
        }
        Ok(())
    }

    /// Checks that the block map's counters, of live blocks per data object and of unreadable blocks, match its
    /// per-chunk location tables, for a volume of `size` bytes. A restore relies on these counters, and would miss
    /// blocks if they were wrong.
    pub(crate) fn check(&self, size: u64) -> FormatResult<()> {
        let mut left: BTreeMap<BlockLocation, i64> =
            self.packs.iter().map(|(at, pack)| (*at, pack.live.into())).collect();
        left.insert(BlockLocation::LOST, self.lost.into());
        let mut is_listed = true;
        self.visit(size, |bytes, place| match left.get_mut(&place) {
            Some(left) => *left -= (bytes.end - bytes.start).div_ceil(super::BLOCK) as i64,
            None => is_listed = false,
        })?;
        ensure(is_listed && left.values().all(|left| *left == 0), "live")
    }
}
