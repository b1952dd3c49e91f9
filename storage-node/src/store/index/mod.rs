//! All that the device durably holds: seals, replicas, and the index of blocks. Changed only by records, the same way
//! when a batch has become durable and when it is replayed.

pub(crate) mod apply;
pub(crate) mod buffer;
mod change;
mod check;
pub(crate) mod chunk;
pub(crate) mod counts;
mod damage;
mod pages;
mod put;
mod remove;
pub(crate) mod resident;
pub(crate) mod shown;
pub(crate) mod stack;
pub(crate) mod tables;

pub(crate) mod freeze;
pub(crate) mod leaf;
pub(crate) mod load;
mod notes;
mod page_table;
mod pending_delete;
pub(crate) mod recent;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};

use cairn_proto::block::Apply;
use cairn_proto::ids::{ChunkIndex, Epoch, Generation, GroupId, Layer, Version, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;

use crate::store::format::directory::DirectoryEntry;
use crate::store::format::entry::Entry;
use crate::store::format::record::{Record, Target};
use crate::store::format::scrub_state::ScrubState;
use crate::store::index::change::Cache;
use crate::store::index::chunk::{Chunk, ChunkKey, Home, Page, PageKey, page_of, slot_of};
use crate::store::index::counts::Counts;
use crate::store::index::damage::Damage;
use crate::store::index::freeze::Frozen;
use crate::store::index::leaf::{LEAF_CAPACITY, LEAF_MEMORY, Leaf, LeafSize, LeafState};
use crate::store::index::load::Loads;
use crate::store::index::put::Put;
use crate::store::index::recent::Recent;
use crate::store::index::resident::Resident;
use crate::store::index::shown::Entries;
use crate::store::index::stack::Needs;
use crate::store::limits::{PAGE_ENTRIES, PAGES_PER_CHUNK, StoreLimits};

/// A group's replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Replica {
    pub(crate) role: u8,
    /// Of the configuration that last said so.
    pub(crate) epoch: Epoch,
    /// Blocks of data.
    pub(crate) blocks: u64,
    /// The highest version that it was ever given.
    pub(crate) newest: Version,
    /// The highest layer that was ever written.
    pub(crate) top: Layer,
}

/// What a change did to space.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    /// Blocks that hold data now.
    pub(crate) used: super::Few<u64>,
    /// Blocks whose data nobody needs any more.
    pub(crate) freed: Vec<u64>,
    /// Index pages on the device that the next checkpoint will not have.
    pub(crate) stale: Vec<u64>,
    /// Leaves on the device that the next checkpoint will not have.
    pub(crate) stale_leaves: Vec<u64>,
    /// A replica that would have fewer blocks than none.
    pub(crate) miscounted: Option<GroupId>,
}

impl Effects {
    /// With room for so many blocks that others replace.
    pub(crate) fn with_capacity(blocks: usize) -> Effects {
        Effects {
            used: super::Few::with_capacity(blocks),
            freed: Vec::with_capacity(blocks),
            ..Effects::default()
        }
    }
}

/// The durable state of a device.
///
/// The index has two levels of blocks below the table of leaves: leaves list chunks, and index pages list blocks. Both
/// come into memory when they are needed. A page or leaf that is changed loses its home at once; the next checkpoint
/// gives it a new one.
#[derive(Debug)]
pub(crate) struct Index {
    seals: BTreeMap<VolumeId, Generation>,
    replicas: BTreeMap<GroupId, Replica>,
    notes: notes::Notes,
    tables: tables::Tables,
    /// Replicas dropped since the device was opened.
    drops: u64,
    /// Blocks of data by view, where there are any.
    layers: BTreeMap<(GroupId, Layer), Counts>,
    /// What was dropped and still takes space.
    pending_deletes: BTreeSet<GroupId>,
    /// A part of the index was forgotten that could not be read: the map may have blocks that nobody needs.
    has_orphans: bool,
    /// How far the scrub is; `None` if there never was one.
    scrub: Option<ScrubState>,
    /// The leaves, each under the lowest key it may have; together they cover all keys.
    leaves: BTreeMap<ChunkKey, Leaf>,
    /// The chunks of the leaves that are in memory.
    chunks: BTreeMap<ChunkKey, Chunk>,
    /// Where blocks have changed lately.
    recent: Recent,
    /// Leaves in memory.
    loaded: BTreeSet<ChunkKey>,
    /// Pages in memory.
    cache: Cache,
    /// Chunks whose buffers are nearly full.
    crowded: BTreeSet<ChunkKey>,
    /// Changes from which on a buffer counts as that.
    crowded_from: usize,
    /// Leaves that were changed since the last checkpoint began, or that have such a page.
    dirty_leaves: BTreeSet<ChunkKey>,
    /// Counts the checkpoints that have begun. What is changed is of this epoch.
    epoch: u64,
    /// What was changed in this epoch or before is on the device, where it has a home.
    stored: u64,
    /// What the checkpoint being written has yet to encode.
    frozen: Frozen,
    /// The sizes of all leaves together.
    totals: LeafSize,
    /// Bytes of the chunks in dirty leaves.
    dirty_chunk_memory: usize,
    /// Pages that share a block at the most.
    block_pages_max: u32,
    /// Bytes of chunks above which a leaf is split, if it has more than one.
    leaf_bytes_max: usize,
    planted: Planted,
    /// What was found damaged though the index has data for it.
    damage: Damage,
    /// Parts on their way into memory, and what must stay there.
    loads: Loads,
}

/// Pages and leaves of the index. Those that are dirty are written by the next checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IndexParts {
    pub(crate) leaves: usize,
    pub(crate) leaves_resident: usize,
    pub(crate) leaves_dirty: usize,
    pub(crate) pages_resident: usize,
    pub(crate) pages_dirty: usize,
    /// Blocks that the dirty pages have left, and new pages.
    pub(crate) blocks_dirty: usize,
    /// All pages, also those that are not in memory.
    pub(crate) pages: usize,
}

/// What a hole replaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct GivesWay {
    /// Blocks of data that it gives back.
    pub(crate) data: u32,
    /// Pages that it changes and that stay pages.
    pub(crate) pages: u32,
    /// Those of them that were all one hole before, and took no block.
    pub(crate) new_pages: u32,
}

/// Why a block's entry is not at hand.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unknown {
    /// The leaf under this key must be loaded.
    Leaf(ChunkKey, Home),
    /// Its page must be loaded.
    OnDisk(PageKey, Home),
    /// Its page or leaf is lost.
    Broken,
}

impl Target {
    pub(crate) fn key(&self) -> ChunkKey {
        ChunkKey {
            group: self.group,
            chunk: self.range.chunk(),
            layer: self.layer,
        }
    }

    /// The pages that it lies on.
    pub(crate) fn pages(&self) -> impl Iterator<Item = PageKey> {
        let chunk = self.key();
        (page_of(self.range.start())..=page_of(self.range.end() - 1)).map(move |page| PageKey { chunk, page })
    }

    /// The page that it lies on; `None` if it lies on several.
    pub(crate) fn only_page(&self) -> Option<PageKey> {
        let page = page_of(self.range.start());
        (page == page_of(self.range.end() - 1)).then(|| self.key().page(page))
    }
}

impl Record {
    /// The pages of a chunk whose blocks it changes.
    fn pages(&self) -> Option<(ChunkKey, RangeInclusive<u8>)> {
        match self {
            Record::Data { at, .. }
            | Record::Zero { at, .. }
            | Record::Discard { at, .. }
            | Record::ResyncHole { at, .. }
            | Record::Copy { at, .. }
            | Record::Move { at, .. } => Some((at.key(), page_of(at.range.start())..=page_of(at.range.end() - 1))),
            Record::Floor {
                group, layer, chunk, ..
            } => {
                let key = ChunkKey {
                    group: *group,
                    chunk: *chunk,
                    layer: *layer,
                };
                Some((key, 0..=PAGES_PER_CHUNK as u8 - 1))
            }
            Record::Seal { .. }
            | Record::Replica { .. }
            | Record::Note { .. }
            | Record::DropReplica { .. }
            | Record::Views { .. }
            | Record::Reclaim { .. }
            | Record::Remove { .. }
            | Record::Removed { .. }
            | Record::Merge { .. }
            | Record::Reclaimed { .. }
            | Record::Marker { .. }
            | Record::Scrub(_) => None,
        }
    }
}

impl Index {
    pub(crate) fn new(limits: &StoreLimits) -> Index {
        Index {
            seals: BTreeMap::new(),
            replicas: BTreeMap::new(),
            notes: notes::Notes::default(),
            tables: tables::Tables::default(),
            layers: BTreeMap::new(),
            pending_deletes: BTreeSet::new(),
            has_orphans: false,
            scrub: None,
            leaves: BTreeMap::from([(ChunkKey::MIN, Leaf::empty())]),
            chunks: BTreeMap::new(),
            recent: Recent::new(limits),
            drops: 0,
            loaded: BTreeSet::from([ChunkKey::MIN]),
            cache: Cache::default(),
            crowded: BTreeSet::new(),
            // The rest is for the writes that come while the pages are loaded.
            crowded_from: (limits.chunk_changes_max() * 31 / 32).max(1),
            dirty_leaves: BTreeSet::new(),
            epoch: 1,
            stored: 0,
            frozen: Frozen::default(),
            totals: LeafSize::default(),
            dirty_chunk_memory: 0,
            block_pages_max: limits.block_pages_max,
            leaf_bytes_max: limits.leaf_bytes_max.min(LEAF_CAPACITY),
            planted: limits.planted,
            damage: Damage::default(),
            loads: Loads::default(),
        }
    }

    /// Takes an entry of a checkpoint's root. Returns whether it is allowed there.
    pub(crate) fn restore(&mut self, entry: DirectoryEntry) -> bool {
        match entry {
            DirectoryEntry::Seal(volume, generation) => self.seals.insert(volume, generation).is_none(),
            DirectoryEntry::Replica(group, replica) => self.replicas.insert(group, replica).is_none(),
            DirectoryEntry::Note(subject, note) => self.keep_note(subject, &note),
            DirectoryEntry::Leaf(key, state, size) => {
                self.list_leaf(key, Leaf::listed(state, size));
                true
            }
            DirectoryEntry::Layer(group, layer, counts) => self.layers.insert((group, layer), counts).is_none(),
            DirectoryEntry::Views(entry) => self.tables.restore(entry),
            DirectoryEntry::PendingDelete(pending) => self.pending_deletes.insert(pending),
            DirectoryEntry::Orphans => !std::mem::replace(&mut self.has_orphans, true),
            DirectoryEntry::Recent(entry) => self.recent.restore(entry),
            DirectoryEntry::Scrub(state) => self.scrub.replace(state).is_none(),
            // It belongs to the space.
            DirectoryEntry::MapJournal(..) => false,
        }
    }

    /// The highest generation seen of each volume.
    pub(crate) fn seals(&self) -> &BTreeMap<VolumeId, Generation> {
        &self.seals
    }

    pub(crate) fn replicas(&self) -> &BTreeMap<GroupId, Replica> {
        &self.replicas
    }

    pub(crate) fn has_replica(&self, group: GroupId) -> bool {
        self.replicas.contains_key(&group)
    }

    /// Blocks of data by view, where there are any.
    pub(crate) fn layers(&self) -> &BTreeMap<(GroupId, Layer), Counts> {
        &self.layers
    }

    /// What was deleted and still takes space.
    pub(crate) fn pending_deletes(&self) -> &BTreeSet<GroupId> {
        &self.pending_deletes
    }

    /// Replicas dropped since the device was opened.
    pub(crate) fn drops(&self) -> u64 {
        self.drops
    }

    /// Whether the free-space map may have blocks that nobody needs.
    pub(crate) fn has_orphans(&self) -> bool {
        self.has_orphans
    }

    pub(crate) fn set_has_orphans(&mut self, has_orphans: bool) {
        self.has_orphans = has_orphans;
    }

    /// How far the scrub is; `None` if there never was one.
    pub(crate) fn scrub(&self) -> Option<ScrubState> {
        self.scrub
    }

    /// The leaves, each under the lowest key it may have; together they cover all keys.
    pub(crate) fn leaves(&self) -> &BTreeMap<ChunkKey, Leaf> {
        &self.leaves
    }

    /// What is known of a chunk, if its leaf is in memory.
    pub(crate) fn chunk(&self, key: ChunkKey) -> Option<&Chunk> {
        self.chunks.get(&key)
    }

    #[cfg(test)]
    pub(crate) fn chunk_mut(&mut self, key: ChunkKey) -> Option<&mut Chunk> {
        self.chunks.get_mut(&key)
    }

    #[cfg(test)]
    pub(crate) fn replica_mut(&mut self, group: GroupId) -> &mut Replica {
        self.replicas.get_mut(&group).expect("there is a replica")
    }

    /// Where blocks have changed lately.
    pub(crate) fn recent(&self) -> &Recent {
        &self.recent
    }

    pub(crate) fn recent_mut(&mut self) -> &mut Recent {
        &mut self.recent
    }

    /// How much of it there is, in memory and changed.
    pub(crate) fn parts(&self) -> IndexParts {
        IndexParts {
            leaves: self.leaves.len(),
            leaves_resident: self.loaded.len(),
            leaves_dirty: self.dirty_leaves.len(),
            pages_resident: self.cache.resident.len(),
            pages_dirty: self.cache.dirty.len(),
            blocks_dirty: self.cache.dirty_blocks,
            pages: self.totals.pages,
        }
    }

    /// Whether the device has a page as it is in memory, where it has a home.
    pub(crate) fn is_stored(&self, page: &Resident) -> bool {
        page.epoch <= self.stored
    }

    /// Takes a leaf of the root.
    pub(crate) fn list_leaf(&mut self, from: ChunkKey, leaf: Leaf) {
        if leaf.state == LeafState::Loaded {
            self.loaded.insert(from);
        } else {
            self.loaded.remove(&from);
        }
        let size = leaf.size;
        let old = self.leaves.insert(from, leaf);
        self.totals.replace(old.map(|old| old.size).unwrap_or_default(), size);
    }

    pub(crate) fn seal_of(&self, volume: VolumeId) -> Generation {
        self.seals.get(&volume).copied().unwrap_or(Generation::NONE)
    }

    /// Bytes of memory that the index takes.
    pub(crate) fn memory(&self) -> usize {
        self.cache.memory + self.totals.memory + self.table_memory() + self.frozen.memory()
    }

    /// Bytes by which the index takes more than it may. The table of the leaves always stays. So it counts for half of
    /// the memory at the most: else a large device would have no room for pages.
    pub(crate) fn excess_memory(&self, memory_max: usize) -> usize {
        let table = self.table_memory();
        (self.memory() - table).saturating_sub(memory_max - table.min(memory_max / 2))
    }

    /// Bytes of memory that the table of the leaves takes.
    pub(crate) fn table_memory(&self) -> usize {
        self.leaves.len() * LEAF_MEMORY
    }

    /// Bytes of it that can't be given back before the next checkpoint.
    pub(crate) fn dirty_memory(&self) -> usize {
        self.cache.dirty_memory + self.dirty_chunk_memory
    }

    /// Blocks of pages, and leaves, that were changed since the last durable checkpoint: replay may read as many.
    pub(crate) fn unstored_blocks(&self) -> usize {
        self.frozen.changed + self.cache.dirty_blocks + self.dirty_leaves.len()
    }

    /// Bytes of memory that can't be given back before the checkpoint being written, or the next one, has ended.
    pub(crate) fn unstored_memory(&self) -> usize {
        self.dirty_memory() + self.frozen.held_memory + self.frozen.memory()
    }

    /// The leaf that has a key, and where it begins.
    pub(crate) fn leaf_of(&self, key: ChunkKey) -> (ChunkKey, &Leaf) {
        let found = self.leaves.range(..=key).next_back();
        let (from, leaf) = found.expect("the leaves cover all keys");
        (*from, leaf)
    }

    /// The key after the last one that a leaf may have; `None` if it is the last leaf.
    pub(crate) fn leaf_end(&self, from: ChunkKey) -> Option<ChunkKey> {
        let after = self.leaves.range((Bound::Excluded(from), Bound::Unbounded));
        after.map(|(key, _)| *key).next()
    }

    /// The chunks of a leaf that is in memory.
    pub(crate) fn chunks_in(&self, from: ChunkKey) -> impl Iterator<Item = (&ChunkKey, &Chunk)> {
        let end = self.leaf_end(from);
        self.chunks
            .range((Bound::Included(from), end.map_or(Bound::Unbounded, Bound::Excluded)))
    }

    /// Whether a part of the index of a group's replica is known to be lost. Looks at what of it is in memory.
    pub(crate) fn is_index_lost(&self, group: GroupId) -> bool {
        let first = ChunkKey {
            group,
            chunk: ChunkIndex(0),
            layer: Layer(0),
        };
        let last = ChunkKey {
            chunk: ChunkIndex(u32::MAX),
            layer: Layer(u32::MAX),
            ..first
        };
        let (from, _) = self.leaf_of(first);
        let mut leaves = self.leaves.range(from..=last);
        let is_broken = |page: &Page| matches!(page, Page::Broken);
        self.tables.is_astray(group)
            || leaves.any(|(_, leaf)| leaf.state == LeafState::Broken)
            || self
                .chunks_of(group)
                .any(|(_, chunk)| chunk.pages.values().any(is_broken))
    }

    pub(crate) fn unknown_leaf(&self, from: ChunkKey, leaf: &Leaf) -> Option<Unknown> {
        match leaf.state {
            LeafState::Loaded => None,
            LeafState::OnDisk(home) => Some(Unknown::Leaf(from, home)),
            LeafState::Broken => Some(Unknown::Broken),
        }
    }

    /// Why the chunk's table is not at hand; `None` if it is.
    pub(crate) fn unknown_chunk(&self, key: ChunkKey) -> Option<Unknown> {
        let (from, leaf) = self.leaf_of(key);
        self.unknown_leaf(from, leaf)
    }

    /// The table of a chunk, if anything is known of it, with the pages of a range in memory: they stay there a while.
    /// Or else what must be loaded, or can't be.
    pub(crate) fn at_hand(&self, key: ChunkKey, range: BlockRange) -> Result<Option<&Chunk>, Vec<Unknown>> {
        let chunk = self.chunks.get(&key);
        let (mut unknown, mut holds_leaf) = (Vec::new(), false);
        if let Some(chunk) = chunk {
            for page in page_of(range.start())..=page_of(range.end() - 1) {
                match chunk.pages.get(&page) {
                    Some(Page::Resident(resident)) => {
                        resident.used.set(true);
                        holds_leaf = true;
                    }
                    Some(state) => unknown.extend(unknown_page(key.page(page), state)),
                    None => {}
                }
            }
        }
        if !holds_leaf {
            let (from, leaf) = self.leaf_of(key);
            leaf.used.set(true);
            unknown.extend(self.unknown_leaf(from, leaf));
        }
        if unknown.is_empty() { Ok(chunk) } else { Err(unknown) }
    }

    fn unknown_pages(&self, key: ChunkKey, pages: RangeInclusive<u8>) -> impl Iterator<Item = Unknown> {
        let leaf = self.unknown_chunk(key);
        let chunk = self.chunks.get(&key).filter(|_| leaf.is_none());
        let pages = chunk
            .into_iter()
            .flat_map(move |chunk| chunk.pages.range(pages.clone()));
        let pages = pages.filter_map(move |(page, state)| unknown_page(PageKey { chunk: key, page }, state));
        leaf.into_iter().chain(pages)
    }

    /// What a record needs, if that is more than the pages that it names.
    fn needs_of(&self, record: &Record) -> Option<Needs> {
        let (at, takes_back) = match record {
            Record::Reclaim { key, pages } => return Some(self.needs_to_reclaim(*key, pages.clone())),
            Record::Remove { key, pages } => return Some(self.needs_to_remove(*key, pages.clone())),
            Record::Merge { key, pages } => return Some(self.needs_to_merge(*key, *pages)),
            Record::Data {
                at, is_buffered: true, ..
            } => return Some(self.needs_to_merge(at.key(), 0)),
            Record::Reclaimed { group } => {
                let leaves = self.leaves_of(*group).map(|(from, _)| *from).collect();
                return Some(Needs {
                    leaves,
                    ..Needs::default()
                });
            }
            Record::Data { at, .. }
            | Record::Zero { at, .. }
            | Record::Discard { at, .. }
            | Record::Move { at, .. } => (at, false),
            Record::ResyncHole { at, hole, .. } => (at, hole.version == Version::ZERO),
            Record::Copy { at, entries } => (at, Put::Entries(entries).takes_back()),
            _ => return None,
        };
        self.has_table(at.group).then(|| self.needs_to_change(at, takes_back))
    }

    /// What a record needs and that is not in memory. Once it is loaded there may be more.
    pub(crate) fn unknown_of(&self, record: &Record) -> Vec<Unknown> {
        let mut unknown: Vec<Unknown> = match (self.needs_of(record), record.pages()) {
            (Some(needs), _) => self.unknown_in(&needs),
            (None, Some((key, pages))) => self.unknown_pages(key, pages).collect(),
            (None, None) => Vec::new(),
        };
        unknown.retain(|unknown| *unknown != Unknown::Broken);
        unknown
    }

    /// Pages that must stay in memory, if they are there, until a record is applied; and their leaves with them.
    pub(crate) fn needed_by(&self, record: &Record) -> Vec<PageKey> {
        match (self.needs_of(record), record.pages()) {
            (Some(needs), _) => needs.pins().collect(),
            (None, Some((key, pages))) => pages.map(|page| key.page(page)).collect(),
            (None, None) => Vec::new(),
        }
    }

    /// The chunks of a group, in order.
    pub(crate) fn chunks_of(&self, group: GroupId) -> impl Iterator<Item = (&ChunkKey, &Chunk)> {
        self.chunks_from(ChunkKey {
            group,
            chunk: Default::default(),
            layer: Layer(0),
        })
    }

    /// The chunks of a group from one on, in order.
    pub(crate) fn chunks_from(&self, from: ChunkKey) -> impl Iterator<Item = (&ChunkKey, &Chunk)> {
        let chunks = self.chunks.range((Bound::Included(from), Bound::Unbounded));
        chunks.take_while(move |(key, _)| key.group == from.group)
    }

    /// What in the range gives way to a hole of this version; `None` if nothing does. All of its pages must be in
    /// memory.
    pub(crate) fn gives_way(
        &self,
        key: ChunkKey,
        range: BlockRange,
        version: Version,
        apply: Apply,
    ) -> Option<GivesWay> {
        let never = Chunk::NEVER;
        let chunk = self.chunks.get(&key).unwrap_or(&never);
        let gives = |entry: &Entry| apply.applies(entry.version(), version);
        let mut way = GivesWay::default();
        let mut any = false;
        for (page, blocks) in pages_of(range) {
            let part = blocks.len() < PAGE_ENTRIES as usize;
            match Entries::of(chunk, page).expect("pages are loaded before they are used") {
                Entries::Uniform(entry) => {
                    let gives = gives(&entry);
                    any |= gives;
                    way.pages += u32::from(gives && part);
                    way.new_pages += u32::from(gives && part);
                }
                listed => {
                    let entries = listed.plain();
                    let entries = &entries[slot_of(blocks.start)..=slot_of(blocks.end - 1)];
                    let giving = || entries.iter().filter(|entry| gives(entry));
                    way.data += giving().filter(|entry| entry.data_place().is_some()).count() as u32;
                    let found = giving().count();
                    any |= found > 0;
                    way.pages += u32::from(found > 0 && (part || found < entries.len()));
                }
            }
        }
        any.then_some(way)
    }

    /// Whether a chunk has absent blocks of a lower version. All of its pages must be in memory.
    pub(crate) fn has_lower(&self, key: ChunkKey, version: Version) -> bool {
        let never = Chunk::NEVER;
        let chunk = self.chunks.get(&key).unwrap_or(&never);
        let lower = |entry: &Entry| entry.is_absent() && entry.version() < version;
        let in_page = |page| {
            Entries::of(chunk, page)
                .expect("pages are loaded before they are used")
                .any(lower)
        };
        lower(&chunk.floor.entry()) || chunk.pages.keys().any(in_page)
    }

    /// Whether the blocks of each replica are those of its layers, and there are no others.
    pub(crate) fn layers_are_counted(&self) -> bool {
        let mut left: BTreeMap<GroupId, u64> = BTreeMap::new();
        left.extend(self.replicas.iter().map(|(group, replica)| (*group, replica.blocks)));
        let counted = self.layers.iter().all(|((group, _), counts)| {
            let rest = left
                .get_mut(group)
                .and_then(|left| Some((left.checked_sub(counts.new)?, left)));
            rest.map(|(rest, left)| *left = rest).is_some()
        });
        counted && left.values().all(|left| *left == 0)
    }
}

/// All pages that chunks of a key range can have.
pub(crate) fn pages_between(from: ChunkKey, end: Option<ChunkKey>) -> (Bound<PageKey>, Bound<PageKey>) {
    let first = |chunk| PageKey { chunk, page: 0 };
    let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(first(end)));
    (Bound::Included(first(from)), end)
}

pub(crate) fn unknown_page(key: PageKey, page: &Page) -> Option<Unknown> {
    match page {
        Page::OnDisk(home) => Some(Unknown::OnDisk(key, *home)),
        Page::Broken => Some(Unknown::Broken),
        Page::Uniform(_) | Page::Resident(_) => None,
    }
}

/// The pages of a range, and the blocks of it that each has.
pub(crate) fn pages_of(range: BlockRange) -> impl Iterator<Item = (u8, std::ops::Range<u32>)> {
    (page_of(range.start())..=page_of(range.end() - 1)).map(move |page| {
        let start = u32::from(page) * PAGE_ENTRIES;
        (page, start.max(range.start())..(start + PAGE_ENTRIES).min(range.end()))
    })
}
