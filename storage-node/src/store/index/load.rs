//! Index pages and leaves come into memory when they are needed, and leave it when they take too much.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use cairn_proto::disk::DiskError;
use slab::Slab;

use crate::store::format::entry::Entry;
use crate::store::format::page::PageBlock;
use crate::store::format::record::Record;
use crate::store::index::chunk::{ChunkKey, Home, Page, PageKey};
use crate::store::index::leaf::{LeafSize, LeafState, decode_leaf};
use crate::store::index::page_table::ones;
use crate::store::index::resident::Resident;
use crate::store::index::{Effects, Index, Unknown, pages_between};
use crate::store::io::{Io, Purpose};
use crate::store::limits::COLLECT_PASSED_MAX;
use crate::store::space::{ReadNumber, SpaceMap};
use crate::store::status::Counters;

/// A part of the index that can be loaded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Part {
    Leaf(ChunkKey),
    /// The pages of a chunk in the block at this place.
    Pages(ChunkKey, u64),
}

impl Part {
    /// What to load, and from where.
    fn of(unknown: Unknown) -> Option<(Part, Home)> {
        match unknown {
            Unknown::Leaf(key, home) => Some((Part::Leaf(key), home)),
            Unknown::OnDisk(key, home) => Some((Part::Pages(key.chunk, home.place), home)),
            Unknown::Broken => None,
        }
    }
}

/// Names a load in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LoadKey(usize);

/// Pages and leaves on their way, and what of the index has to stay in memory.
#[derive(Debug, Default)]
pub(super) struct Loads {
    in_flight: Slab<(Part, Home, ReadNumber)>,
    parts: BTreeSet<Part>,
    reads: Waiting,
    writes: Waiting,
    /// The page that eviction looked at last.
    hand: Option<PageKey>,
    /// The leaf that eviction looked at last.
    leaf_hand: Option<ChunkKey>,
    /// Pages that listings have loaded and are done with, the oldest first.
    passed: VecDeque<PageKey>,
}

/// Which requests wait for a part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum For {
    Read,
    Write,
}

/// What reads, or writes, wait for.
#[derive(Debug, Default)]
struct Waiting {
    /// What could not be read, until those that wait for it have been told.
    failed: BTreeMap<Part, DiskError>,
    /// Pages that requests wait for, with those that came already: they and their leaves stay in memory until the
    /// requests have had a try.
    pinned: BTreeSet<PageKey>,
}

impl Loads {
    fn waiting(&mut self, purpose: For) -> &mut Waiting {
        match purpose {
            For::Read => &mut self.reads,
            For::Write => &mut self.writes,
        }
    }
}

/// The records of the batch in flight. What of the index they need stays in memory until they are applied.
#[derive(Debug)]
pub(crate) struct PendingRecords {
    records: Vec<Record>,
    /// Found out when something is to leave memory.
    needs: OnceCell<BTreeSet<PageKey>>,
}

impl PendingRecords {
    pub(crate) fn new(records: Vec<Record>) -> PendingRecords {
        PendingRecords {
            records,
            needs: OnceCell::new(),
        }
    }

    pub(crate) fn records(&self) -> &[Record] {
        &self.records
    }

    /// Pages that must not leave memory, nor their leaves.
    fn needs(&self, index: &Index) -> &BTreeSet<PageKey> {
        let needed = |record| index.needed_by(record);
        self.needs
            .get_or_init(|| self.records.iter().flat_map(needed).collect())
    }
}

impl Index {
    /// See [`Context::load`](crate::store::context::Context::load).
    pub(crate) fn load(
        &mut self,
        unknown: impl IntoIterator<Item = Unknown>,
        purpose: For,
        space: &mut SpaceMap,
        io: &mut Io,
    ) -> Result<bool, DiskError> {
        let mut is_all_there = true;
        for unknown in unknown {
            let Some((part, home)) = Part::of(unknown) else {
                continue;
            };
            if let Some(error) = self.loads.waiting(purpose).failed.get(&part) {
                return Err(*error);
            }
            is_all_there = false;
            if !self.loads.parts.insert(part) {
                continue;
            }
            let key = self.loads.in_flight.insert((part, home, space.begin_read()));
            io.begin_read(Purpose::Load(LoadKey(key)), home.place, 1);
            match part {
                Part::Leaf(_) => io.counters.leaf_loads += 1,
                Part::Pages(..) => io.counters.index_loads += 1,
            }
        }
        Ok(is_all_there)
    }

    /// A part has come. One that can't be read may be readable later: who waits for it gets the error. One that is not
    /// what was written is lost.
    pub(crate) fn loaded(
        &mut self,
        LoadKey(key): LoadKey,
        result: Result<Bytes, DiskError>,
        space: &mut SpaceMap,
    ) -> Effects {
        let (part, home, number) = self.loads.in_flight.remove(key);
        self.loads.parts.remove(&part);
        space.end_read(number);
        let end = space.end();
        let mut effects = Effects::default();
        match (result, part) {
            (Ok(block), Part::Pages(key, _)) => {
                let map = space.marked();
                self.loaded_pages((key, home), &block, end, |place| map.get(place), &mut effects);
                // A broken page gives its place back only if the map knows that it was there.
                effects.stale.retain(|place| map.get(*place));
            }
            (Ok(block), Part::Leaf(key)) => self.loaded_leaf(key, home, &block, end, &mut effects),
            (Err(error), part) => {
                self.loads.reads.failed.insert(part, error);
                self.loads.writes.failed.insert(part, error);
            }
        }
        effects
    }

    /// Puts the pages of a block that was loaded into memory, or notes that they are lost. Returns whether any is.
    ///
    /// A page whose CRC is right is as good as lost if the map does not know its block and all of its data.
    pub(crate) fn loaded_pages(
        &mut self,
        (key, home): (ChunkKey, Home),
        block: &[u8],
        end: u64,
        is_marked: impl Fn(u64) -> bool,
        effects: &mut Effects,
    ) -> bool {
        let view = self.views(key.group.volume).view_of_layer(key.layer);
        let Some(chunk) = self.chunks.get_mut(&key) else {
            return false;
        };
        let block = PageBlock::decode(block, home.crc).filter(|_| is_marked(home.place));
        let mut lost = 0;
        for number in chunk.pages.keys() {
            let Some(page @ Page::OnDisk(_)) = chunk.pages.get_mut(&number) else {
                continue;
            };
            if page.home() != Some(home) {
                continue;
            }
            let found = block
                .as_ref()
                .and_then(|block| Resident::in_block(block, home, number, end));
            let found = found.map(|found| (chunk.buffer.merged(number, &found), found));
            let Some((merged, resident)) = found.filter(|(merged, _)| merged.places().all(&is_marked)) else {
                lost |= 1 << number;
                continue;
            };
            // Lists of what is new name all damage, also what was known before the device was opened.
            if let Some(view) = view
                && merged.entries.iter().any(Entry::is_damaged)
            {
                self.recent.note_damage(key.in_layer(view), 1 << number);
            }
            self.cache.add(key.page(number), &resident);
            *page = Page::Resident(Box::new(resident));
        }
        if lost != 0 {
            // The leaf is written anew, so that it stays known. Buffered changes stay: replay may be able to read the
            // page, and must find no more of them than there is room for.
            self.change(key, effects, |chunk, pages| {
                ones(lost).for_each(|page| *chunk.pages.get_or_insert(page, Page::Broken) = Page::Broken);
                pages.leave(chunk, home);
                0
            });
        }
        lost != 0
    }

    /// Puts a leaf that was loaded into memory, or notes that it is broken. `block` is what was read.
    pub(crate) fn loaded_leaf(&mut self, from: ChunkKey, home: Home, block: &[u8], end: u64, effects: &mut Effects) {
        let range = (from, self.leaf_end(from));
        let Some(leaf) = self.leaves.get_mut(&from) else { return };
        if leaf.state != LeafState::OnDisk(home) {
            return;
        }
        self.totals.replace(std::mem::take(&mut leaf.size), LeafSize::default());
        let Some(chunks) = decode_leaf(block, home, range, end) else {
            leaf.state = LeafState::Broken;
            leaf.home = None;
            effects.stale_leaves.push(home.place);
            return;
        };
        leaf.state = LeafState::Loaded;
        leaf.used.set(true);
        chunks.iter().for_each(|(_, chunk)| leaf.size.add(chunk));
        self.totals.replace(LeafSize::default(), leaf.size);
        self.chunks.extend(chunks);
        self.loaded.insert(from);
    }

    /// Drops a page from memory if the device has it as it is. Returns whether it was dropped.
    pub(crate) fn evict(&mut self, key: PageKey) -> bool {
        let chunk = self.chunks.get_mut(&key.chunk).expect("a resident page has a chunk");
        let page = chunk.pages.get_mut(&key.page).expect("a resident page has its place");
        let Page::Resident(resident) = page else {
            panic!("{key:?} is listed as resident")
        };
        let (Some(home), true) = (resident.home, resident.epoch <= self.stored) else {
            return false;
        };
        if resident.used.take() {
            return false;
        }
        self.cache.remove(key, resident);
        *page = Page::OnDisk(home);
        // While it had a page in memory, nobody said that it was used.
        self.leaf_of(key.chunk).1.used.set(true);
        true
    }

    /// Drops a leaf from memory if the device has it as it is and none of its pages is in memory. Returns whether it
    /// was dropped.
    pub(crate) fn evict_leaf(&mut self, from: ChunkKey) -> bool {
        let end = self.leaf_end(from);
        let leaf = self.leaves.get_mut(&from).expect("a loaded leaf is listed");
        let (Some(home), true) = (leaf.home, leaf.epoch <= self.stored) else {
            return false;
        };
        if leaf.used.take() || self.cache.resident.range(pages_between(from, end)).next().is_some() {
            return false;
        }
        leaf.state = LeafState::OnDisk(home);
        self.totals.replace(leaf.size, leaf.size.stored());
        leaf.size = leaf.size.stored();
        let last = end.map_or(Bound::Unbounded, Bound::Excluded);
        let keys: Vec<ChunkKey> = self
            .chunks
            .range((Bound::Included(from), last))
            .map(|(key, _)| *key)
            .collect();
        keys.iter().for_each(|key| drop(self.chunks.remove(key)));
        self.loaded.remove(&from);
        true
    }

    /// Whether a part has yet to come. It stays until the read that waits for it has had a try.
    pub(crate) fn is_on_its_way(&mut self, part: Unknown) -> bool {
        let is_on_its_way = Part::of(part).is_some_and(|(part, _)| self.loads.parts.contains(&part));
        if is_on_its_way {
            self.pin_part(part);
        }
        is_on_its_way
    }

    /// Keeps pages, and their leaves, for requests that wait.
    pub(crate) fn pin(&mut self, purpose: For, pages: impl IntoIterator<Item = PageKey>) {
        self.loads.waiting(purpose).pinned.extend(pages);
    }

    /// Keeps a part, and the leaf that has it, for a read that waits.
    pub(crate) fn pin_part(&mut self, part: Unknown) {
        match part {
            Unknown::OnDisk(key, _) => self.pin(For::Read, [key]),
            Unknown::Leaf(chunk, _) => self.pin(For::Read, [chunk.page(0)]),
            Unknown::Broken => {}
        }
    }

    /// The requests that wait are looked at again: each pins anew what it still waits for.
    pub(crate) fn unpin(&mut self, purpose: For) {
        self.loads.waiting(purpose).pinned.clear();
    }

    /// All requests that wait have been told what could not be read: it is tried again from now on.
    pub(crate) fn forget_failed(&mut self, purpose: For) {
        self.loads.waiting(purpose).failed.clear();
    }

    /// Drops pages and leaves from memory while they take more than `memory_max`: those that the device has as they
    /// are, that were not used since eviction last came by, and that nobody waits for. Looks at so many of them at the
    /// most.
    ///
    /// Leaves stay while unchanged pages take more than they do: a read that misses its leaf costs three accesses of
    /// the device.
    pub(crate) fn make_room(
        &mut self,
        looks_max: usize,
        memory_max: usize,
        pending: Option<&PendingRecords>,
        counters: &mut Counters,
    ) {
        while self.excess_memory(memory_max) > 0
            && let Some(key) = self.loads.passed.pop_front()
        {
            self.evict_passed(key, pending, counters);
        }
        let parts = self.cache.resident.len() + self.loaded.len();
        let mut looks = 2 * parts.min(looks_max);
        while looks > 0 && self.excess_memory(memory_max) > 0 {
            looks -= 1;
            counters.index_evictions += u64::from(self.evict_next_page(pending));
            let clean = self.cache.memory - self.cache.dirty_memory;
            if self.excess_memory(memory_max) > 0 && self.totals.memory > clean {
                counters.leaf_evictions += u64::from(self.evict_next_leaf(pending));
            }
        }
    }

    /// A listing has loaded this page, and is done with it. Unless somebody uses it, it leaves memory before all
    /// others: so a walk over the index does not push out the pages of guests.
    pub(crate) fn note_passed(&mut self, key: PageKey) {
        let Some(Page::Resident(page)) = self.chunks.get(&key.chunk).and_then(|chunk| chunk.pages.get(&key.page))
        else {
            return;
        };
        page.used.set(false);
        if self.loads.passed.len() == COLLECT_PASSED_MAX {
            self.loads.passed.pop_front();
        }
        self.loads.passed.push_back(key);
    }

    /// Drops such a page, and the leaf before its own: the walk has left that one.
    fn evict_passed(&mut self, key: PageKey, pending: Option<&PendingRecords>, counters: &mut Counters) {
        if self.cache.resident.contains(&key) && !self.is_pinned(key..=key, pending) {
            counters.index_evictions += u64::from(self.evict(key));
        }
        let (own, _) = self.leaf_of(key.chunk);
        let Some((&from, leaf)) = self.leaves.range(..own).next_back() else {
            return;
        };
        if leaf.state == LeafState::Loaded && !self.is_pinned(pages_between(from, Some(own)), pending) {
            leaf.used.set(false);
            counters.leaf_evictions += u64::from(self.evict_leaf(from));
        }
    }

    /// Whether a request, or the batch in flight, needs one of these pages, or the leaf that has them.
    fn is_pinned(&self, pages: impl RangeBounds<PageKey> + Clone, pending: Option<&PendingRecords>) -> bool {
        let waiting = [&self.loads.reads.pinned, &self.loads.writes.pinned];
        let pending = pending.map(|pending| pending.needs(self));
        let mut pins = waiting.into_iter().chain(pending);
        pins.any(|pins| pins.range(pages.clone()).next().is_some())
    }

    fn evict_next_page(&mut self, pending: Option<&PendingRecords>) -> bool {
        let Some(key) = next_of(&self.cache.resident, self.loads.hand) else {
            return false;
        };
        self.loads.hand = Some(key);
        !self.is_pinned(key..=key, pending) && self.evict(key)
    }

    fn evict_next_leaf(&mut self, pending: Option<&PendingRecords>) -> bool {
        let Some(from) = next_of(&self.loaded, self.loads.leaf_hand) else {
            return false;
        };
        self.loads.leaf_hand = Some(from);
        let pages = pages_between(from, self.leaf_end(from));
        !self.is_pinned(pages, pending) && self.evict_leaf(from)
    }
}

/// The element after one; after the last comes the first.
fn next_of<T: Ord + Copy>(all: &BTreeSet<T>, hand: Option<T>) -> Option<T> {
    let after = hand.map_or(Bound::Unbounded, Bound::Excluded);
    let next = all.range((after, Bound::Unbounded)).next();
    next.or(all.first()).copied()
}

/// Pages, and leaves, looked at between two batches at the most.
pub(crate) const EVICTION_LOOKS_MAX: usize = 256;
/// The same for each part of the index that comes while a batch is in flight. Several, so that reads load no more than
/// there may be however long the batch takes; few, for there may be nothing that can go.
pub(crate) const EVICTION_LOOKS_PER_LOAD: usize = 8;
