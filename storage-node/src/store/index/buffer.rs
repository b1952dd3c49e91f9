//! Buffered changes: the index entries of small writes are held in their chunk's leaf, and merged into the index pages
//! later, as in a Bε-tree. The rules B1 to B5 are in DESIGN.md, "Buffered changes".

use std::ops::Range;

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::Version;
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::planted::Planted;

use crate::store::format::entry::Entry;
use crate::store::format::page::PlainPage;
use crate::store::format::record::Target;
use crate::store::index::chunk::{Chunk, ChunkKey, Page, page_of, slot_of};
use crate::store::index::containers::containers_of;
use crate::store::index::page_table::ones;
use crate::store::index::resident::{ResidentPage, allocated};
use crate::store::index::stack::RequiredParts;
use crate::store::index::{Effects, Index};
use crate::store::limits::{CHUNK_CHANGES_MAX, ENTRY_BYTES, PAGES_PER_CHUNK, StoreLimits};

/// The newest index entry of one block, not yet merged into its index page. Always a data entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Change {
    block: u16,
    pub(crate) entry: Entry,
}

/// Per-chunk buffer of index entries from small writes that are not yet merged into the chunk's index pages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Buffer {
    /// Version of the last write included in the snapshot that preceded the buffered writes. When they are merged into
    /// the index pages, a block that they replace is freed only if it is newer, since older blocks belong to a
    /// snapshot. The value is saved here because deleting a snapshot later would change it, and the merge would then
    /// free a block twice (rule B3).
    born_above: Version,
    /// Buffered entries, sorted by block.
    changes: Vec<Change>,
}

/// The entries of an index page after applying the small writes that are still buffered for it.
#[derive(Debug)]
pub(crate) struct MergedPage {
    pub(crate) entries: PlainPage,
    /// Entries whose data the buffered small writes have replaced. That data stays allocated until these writes are
    /// merged into the index page.
    pub(crate) replaced: Vec<Entry>,
}

/// Maximum encoded size of a chunk's change buffer in a leaf, in bytes.
pub(super) const BUFFER_BYTES_MAX: usize = 2 + 8 + CHUNK_CHANGES_MAX * CHANGE_BYTES;
const CHANGE_BYTES: usize = 2 + ENTRY_BYTES;
/// Number of entries by which a change buffer's capacity grows and shrinks.
const GROWTH: usize = 16;

impl Change {
    pub(crate) fn slot(&self) -> usize {
        slot_of(self.block.into())
    }

    fn page(&self) -> u8 {
        page_of(self.block.into())
    }
}

impl Buffer {
    pub(crate) const EMPTY: Buffer = Buffer {
        born_above: Version::ZERO,
        changes: Vec::new(),
    };

    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns the bitmask of the index pages that have buffered changes.
    pub(crate) fn mask(&self) -> u64 {
        self.changes.iter().fold(0, |mask, change| mask | 1 << change.page())
    }

    fn range_of(&self, page: u8) -> Range<usize> {
        let start = self.changes.partition_point(|change| change.page() < page);
        let changes = self.changes[start..].iter().take_while(|change| change.page() == page);
        start..start + changes.count()
    }

    pub(crate) fn of_page(&self, page: u8) -> &[Change] {
        &self.changes[self.range_of(page)]
    }

    /// Returns a copy with only the changes of `page`, for a caller that reads that page later.
    pub(crate) fn clone_page(&self, page: u8) -> Buffer {
        Buffer {
            born_above: self.born_above,
            changes: self.of_page(page).to_vec(),
        }
    }

    /// Removes and returns the buffered changes of `page`.
    pub(super) fn take(&mut self, page: u8) -> Vec<Change> {
        let taken = self.changes.drain(self.range_of(page)).collect();
        self.changes.shrink_to(self.len().next_multiple_of(GROWTH));
        taken
    }

    /// Whether the entry `hidden`, which a buffered write replaces, was written after the preceding snapshot, so that
    /// merging the buffer frees its data. Otherwise it is inherited from a snapshot, and its device block may have been
    /// freed and reused by now.
    pub(super) fn owns(&self, hidden: Entry) -> bool {
        hidden.version() > self.born_above
    }

    /// Returns the entries of `base`, which is index page number `page`, with the buffered changes applied.
    pub(crate) fn merged(&self, page: u8, base: &ResidentPage) -> MergedPage {
        let mut entries = base.entries();
        let mut replaced = Vec::new();
        for change in self.of_page(page) {
            let hidden = std::mem::replace(&mut entries[change.slot()], change.entry);
            replaced.extend((hidden.location().is_some() && self.owns(hidden)).then_some(hidden));
        }
        MergedPage { entries, replaced }
    }

    /// Whether the buffer can take `count` more small-write entries. It must stay within `changes_max` entries, and all
    /// of them must have been written after the same snapshot, which `born_above` identifies by the version of its last
    /// write.
    fn can_accept(&self, count: usize, born_above: Version, changes_max: usize) -> bool {
        self.len() + count <= changes_max && (self.changes.is_empty() || self.born_above == born_above)
    }

    /// Buffers `entry` for `block`, and returns the block's previously buffered entry, if any.
    fn insert(&mut self, block: u32, entry: Entry) -> Option<Entry> {
        let block = u16::try_from(block).expect("a block of a chunk");
        match self.changes.binary_search_by_key(&block, |change| change.block) {
            Ok(found) => Some(std::mem::replace(&mut self.changes[found].entry, entry)),
            Err(at) => {
                if self.len() == self.changes.capacity() {
                    self.changes.reserve_exact(GROWTH);
                }
                self.changes.insert(at, Change { block, entry });
                None
            }
        }
    }

    /// Returns the heap memory used by the buffer, in bytes.
    pub(super) fn memory(&self) -> usize {
        allocated(self.changes.capacity() * size_of::<Change>())
    }

    pub(super) fn encoded_bytes(&self) -> usize {
        2 + if self.changes.is_empty() { 0 } else { 8 } + self.len() * CHANGE_BYTES
    }

    pub(super) fn encode(&self, out: &mut impl Put) {
        out.put_u16(self.len() as u16);
        if !self.changes.is_empty() {
            out.put_u64(self.born_above.to_bits());
        }
        for change in &self.changes {
            out.put_u16(change.block);
            change.entry.encode(out);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>, end: u64) -> Result<Buffer, DecodeError> {
        let count = usize::from(reader.u16()?);
        if count == 0 {
            return Ok(Buffer::EMPTY);
        }
        if count > CHUNK_CHANGES_MAX {
            return Err(DecodeError::Invalid("number of changes"));
        }
        let born_above = Version::from_bits(reader.u64()?);
        let mut changes: Vec<Change> = Vec::with_capacity(count);
        for _ in 0..count {
            let block = reader.u16()?;
            let entry = Entry::decode(reader, end)?;
            let ascends = changes.last().is_none_or(|last| last.block < block);
            if !ascends || u32::from(block) >= BLOCKS_PER_CHUNK || entry.raw_place().is_none() {
                return Err(DecodeError::Invalid("change"));
            }
            changes.push(Change { block, entry });
        }
        Ok(Buffer { born_above, changes })
    }
}

impl MergedPage {
    /// Returns all data blocks that the page keeps allocated, including those replaced by buffered changes.
    pub(crate) fn places(&self) -> impl Iterator<Item = u64> {
        let raw = self.entries.iter().chain(&self.replaced).filter_map(Entry::raw_place);
        raw.chain(self.containers())
    }

    /// Returns the containers that the page keeps allocated, each once.
    pub(crate) fn containers(&self) -> Vec<u64> {
        containers_of(self.entries.iter().chain(&self.replaced))
    }
}

impl Chunk {
    /// Returns the bitmask of the index pages into which merging the chunk's buffered small writes is most profitable:
    /// those stored in the device block with the most buffered entries, plus pages with buffered entries that currently
    /// have no device block.
    ///
    /// A page that is alone in its block is merged together with a second such page, so that the two can share a block
    /// afterwards. Otherwise blocks would only ever split.
    pub(crate) fn pages_to_merge(&self) -> u64 {
        let mut counts = [0; PAGES_PER_CHUNK as usize];
        for change in &self.buffer.changes {
            counts[usize::from(change.page())] += 1;
        }
        let mut homeless = 0;
        let mut homes = Vec::with_capacity(self.pages.len());
        for (number, page) in self.pages.iter() {
            match page.pointer() {
                Some(home) => homes.push((home.place, number)),
                None => homeless |= u64::from(counts[usize::from(number)] > 0) << number,
            }
        }
        homes.sort_unstable();
        let blocks = || {
            let totals = homes.chunk_by(|one, other| one.0 == other.0).map(|pages| {
                let add = |(count, mask), (_, page): &(u64, u8)| (count + counts[usize::from(*page)], mask | 1 << page);
                pages.iter().fold((0u32, 0u64), add)
            });
            totals.filter(|(count, _)| *count > 0)
        };
        let fullest = blocks().max().map_or(0, |(_, mask)| mask);
        let single = |(_, mask): &(u32, u64)| *mask != fullest && (mask | fullest).count_ones() == 2;
        homeless | fullest | blocks().filter(single).max().map_or(0, |(_, mask)| mask)
    }
}

impl Index {
    /// Returns the number of small-write index entries that are buffered and not yet merged into their index pages,
    /// including those in leaves that are not in memory.
    pub(crate) fn changes_buffered(&self) -> u64 {
        self.totals.changes as u64
    }

    /// Whether the index entries of a data write to `at` may be buffered in its chunk instead of updating the index
    /// page, and would benefit from that. The write must go to the volume's writable head and be newer than everything
    /// in the chunk (rule B1). `beside` returns how many other entries the buffer may receive before this write.
    pub(crate) fn may_buffer(
        &self,
        at: &Target,
        version: Version,
        limits: &StoreLimits,
        beside: impl FnOnce() -> usize,
    ) -> bool {
        // If buffered changes pushed leaves out of memory, each read would need a third device access.
        if self.totals.pages < limits.buffer_from_pages || self.totals.memory > limits.index_memory_max / 8 * 3 {
            return false;
        }
        let Some((key, chunk)) = at.only_page().zip(self.chunks.get(&at.key())) else {
            return false;
        };
        let is_clean = match chunk.pages.get(&key.page) {
            Some(Page::OnDisk(_)) => true,
            Some(Page::Resident(page)) => page.epoch != self.epoch,
            None | Some(Page::Uniform(_) | Page::Lost) => false,
        };
        let table = self.views(at.group.volume);
        let count = at.range.count() as usize;
        is_clean
            && (version > chunk.newest || self.planted.is(Planted::LateWriteBuffered))
            && self.is_plain_head(table, key)
            && table.view_of_version(version) == Some(at.layer)
            && chunk
                .buffer
                .can_accept(count + beside(), table.born_above(at.layer), limits.chunk_changes_max())
    }

    /// Adds the entries of a write to its chunk's change buffer. The leaf must be in memory, but the index page need
    /// not be.
    pub(super) fn buffer(&mut self, at: &Target, entries: impl Iterator<Item = Entry> + Clone, effects: &mut Effects) {
        let key = at.only_page().expect("a buffered write lies on one page");
        let born_above = self.views(at.group.volume).born_above(at.layer);
        let chunk = self.chunks.get(&key.chunk);
        let fits = chunk.is_some_and(|chunk| {
            let count = at.range.count() as usize;
            chunk.buffer.can_accept(count, born_above, CHUNK_CHANGES_MAX)
        });
        match chunk.and_then(|chunk| chunk.pages.get(&key.page)) {
            Some(Page::OnDisk(_) | Page::Resident(_)) if fits => {}
            // An earlier record in the batch has turned the page into a uniform hole.
            None | Some(Page::Uniform(_) | Page::Resident(_)) => return self.set(at, entries, effects),
            // The page was lost after the write was planned, or replay has kept the changes of another lost page. The
            // data stays allocated, because a later replay may be able to read everything.
            Some(Page::OnDisk(_) | Page::Lost) => {
                effects.used.extend(entries.filter_map(|entry| entry.raw_place()));
                return self.mark_pages_lost([key], effects);
            }
        }
        let mut len = 0;
        self.change(key.chunk, effects, |chunk, pages| {
            chunk.buffer.born_above = born_above;
            let mut delta = 0;
            for (block, entry) in (at.range.start()..).zip(entries) {
                chunk.newest = chunk.newest.max(entry.version());
                pages.effects.used.extend(entry.raw_place());
                match chunk.buffer.insert(block, entry) {
                    Some(old) => pages.effects.freed.extend(old.raw_place()),
                    None => delta += 1,
                }
            }
            len = chunk.buffer.len();
            delta
        });
        if len >= self.nearly_full_threshold {
            self.nearly_full.insert(key.chunk);
        }
    }

    /// Returns the index parts that must be in memory to merge the buffered small writes of chunk `key` into the pages
    /// in the bitmask `pages`. With `pages` zero, returns only the chunk's leaf, which is all that buffering a write
    /// needs.
    pub(super) fn needs_to_merge(&self, key: ChunkKey, pages: u64) -> RequiredParts {
        let mut needs = RequiredParts::default();
        needs.add_leaves(self, key..=key);
        needs.for_freeing.extend(ones(pages).map(|page| key.page(page)));
        needs
    }

    /// Moves the buffered small writes of chunk `key` into the index pages in the bitmask `pages`, which is the effect
    /// of a `Merge` log record. The buffered writes of a lost page are dropped.
    pub(super) fn merge(&mut self, key: ChunkKey, pages: u64, effects: &mut Effects) {
        let changed = self.chunks.get(&key).map_or(0, |chunk| chunk.buffer.mask() & pages);
        if changed != 0 {
            self.change(key, effects, |chunk, pages| {
                ones(changed).for_each(|page| _ = pages.materialise(chunk, page));
                0
            });
        }
        if self
            .chunks
            .get(&key)
            .is_none_or(|chunk| chunk.buffer.len() < self.nearly_full_threshold)
        {
            self.nearly_full.remove(&key);
        }
    }

    /// Removes and returns up to `count_max` chunks whose buffer of small writes is nearly full. The caller merges
    /// these buffers into the index pages, and puts back any chunk that it cannot merge yet.
    pub(crate) fn take_nearly_full(&mut self, count_max: usize) -> Vec<ChunkKey> {
        let crowded = std::iter::from_fn(|| self.nearly_full.pop_first()).take(count_max);
        let is_crowded = |key: &ChunkKey| {
            let chunk = self.chunks.get(key);
            chunk.is_some_and(|chunk| chunk.buffer.len() >= self.nearly_full_threshold)
        };
        crowded.filter(is_crowded).collect()
    }

    pub(crate) fn requeue_nearly_full(&mut self, key: ChunkKey) {
        self.nearly_full.insert(key);
    }
}
