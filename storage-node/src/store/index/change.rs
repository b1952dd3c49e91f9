//! How the pages of a chunk are changed: they leave their homes, are opened, and get their buffered changes.

use std::collections::{BTreeSet, VecDeque};

use cairn_proto::ids::Version;
use cairn_proto::planted::Planted;

use crate::store::format::page::Plain;
use crate::store::index::Effects;
use crate::store::index::chunk::{Chunk, ChunkKey, Home, Page, PageKey};
use crate::store::index::freeze::Frozen;
use crate::store::index::page_table::ones;
use crate::store::index::resident::Resident;

/// The pages in memory.
#[derive(Debug, Default)]
pub(super) struct Cache {
    pub(super) resident: BTreeSet<PageKey>,
    /// Those that were changed since the last checkpoint began.
    pub(super) dirty: BTreeSet<PageKey>,
    /// Those that were opened, the oldest first. Some may be packed again, or gone.
    pub(super) opened: VecDeque<PageKey>,
    /// Bytes that they take.
    pub(super) memory: usize,
    /// Bytes that the dirty ones take.
    pub(super) dirty_memory: usize,
    /// Blocks that dirty pages have left, and new pages. So many blocks replay reads at the most.
    pub(super) dirty_blocks: usize,
}

/// What is at hand while the pages of a chunk are changed.
pub(crate) struct Pages<'a> {
    pub(super) chunk: ChunkKey,
    pub(super) epoch: u64,
    pub(super) planted: Planted,
    pub(super) cache: &'a mut Cache,
    pub(super) frozen: &'a mut Frozen,
    pub(super) merges: &'a mut MergeCounts,
    pub(crate) effects: &'a mut Effects,
}

/// What merges have found behind buffered changes.
#[derive(Debug, Default)]
pub(super) struct MergeCounts {
    /// Blocks of data that they have freed.
    pub(super) freed: u64,
    /// The page and version of each inherited block of data that they have replaced.
    pub(super) hidden: Vec<(u8, Version)>,
}

impl Cache {
    /// Changes the form of a page, and counts its memory anew. `epoch` is that of dirty pages.
    pub(super) fn reform(&mut self, page: &mut Resident, epoch: u64, reform: fn(&mut Resident)) {
        let before = page.memory();
        reform(page);
        self.memory = self.memory + page.memory() - before;
        if page.epoch == epoch {
            self.dirty_memory = self.dirty_memory + page.memory() - before;
        }
    }

    pub(super) fn add(&mut self, key: PageKey, page: &Resident) {
        self.resident.insert(key);
        self.memory += page.memory();
    }

    pub(super) fn remove(&mut self, key: PageKey, page: &Resident) {
        self.resident.remove(&key);
        self.memory -= page.memory();
        if self.dirty.remove(&key) {
            self.dirty_memory -= page.memory();
        }
    }
}

impl Pages<'_> {
    /// A page in memory is about to be changed, or to go. The other pages of its block go along if they are in memory:
    /// so the block becomes free, and they share a new one.
    pub(super) fn begin_change(&mut self, chunk: &mut Chunk, page: u8) {
        let resident = chunk.resident_mut(page);
        resident.used.set(true);
        if resident.epoch == self.epoch {
            return;
        }
        self.frozen
            .encode_block_of(self.chunk.page(page), chunk, self.cache, self.epoch);
        let home = chunk.resident_mut(page).home;
        let mut is_left = true;
        for page in ones(home.map_or(1 << page, |home| chunk.pages_at(home))) {
            let Some(Page::Resident(resident)) = chunk.pages.get_mut(&page) else {
                is_left = false;
                continue;
            };
            (resident.home, resident.epoch) = (None, self.epoch);
            self.cache.dirty.insert(self.chunk.page(page));
            self.cache.dirty_memory += resident.memory();
        }
        self.cache.dirty_blocks += 1;
        self.effects
            .stale
            .extend(home.filter(|_| is_left).map(|home| home.place));
    }

    /// The entries of a page that is about to be changed, whatever it was. Its buffered changes are merged first (rule
    /// B2). `None` if it is lost.
    pub(super) fn materialise<'c>(&mut self, chunk: &'c mut Chunk, page: u8) -> Option<&'c mut Plain> {
        let key = self.chunk.page(page);
        let changes = chunk.buffer.take(page);
        let state = chunk.pages.get_or_insert(page, Page::Uniform(chunk.floor));
        match state {
            Page::Uniform(uniform) => {
                let resident = Box::new(Resident::new(*uniform));
                self.cache.add(key, &resident);
                *state = Page::Resident(resident);
            }
            Page::Resident(_) => {}
            Page::Broken => return None,
            Page::OnDisk(_) => panic!("{key:?} is loaded before it is used"),
        }
        self.begin_change(chunk, page);
        let resident = chunk.resident_mut(page);
        if resident.entries_mut().is_none() {
            self.cache.reform(resident, self.epoch, Resident::open);
            self.cache.opened.push_back(key);
        }
        for change in changes {
            let entries = chunk.resident_mut(page).entries_mut().expect("it was just opened");
            let old = std::mem::replace(&mut entries[change.slot()], change.entry);
            let Some(place) = old.data_place() else { continue };
            if chunk.buffer.owns(old) || self.planted.is(Planted::MergeFreesInherited) {
                self.effects.freed.push(place);
                self.merges.freed += 1;
            } else {
                self.merges.hidden.push((page, old.version()));
            }
        }
        chunk.resident_mut(page).entries_mut()
    }

    /// The layer does not have a page any more. The data that it shows is not freed.
    pub(super) fn take_out(&mut self, chunk: &mut Chunk, page: u8) {
        self.release(chunk, page);
        chunk.take(page);
    }

    /// Gives back the memory and the home of a page, and what its buffered changes have replaced. A lost page stands in
    /// its place until the caller says what it becomes.
    pub(super) fn release(&mut self, chunk: &mut Chunk, page: u8) {
        match chunk.pages.get(&page) {
            None | Some(Page::Uniform(_)) => return,
            Some(Page::Resident(_)) if chunk.buffer.of_page(page).is_empty() => self.begin_change(chunk, page),
            Some(Page::Resident(_)) => _ = self.materialise(chunk, page),
            Some(Page::OnDisk(_) | Page::Broken) => _ = chunk.buffer.take(page),
        }
        match std::mem::replace(chunk.pages.get_or_insert(page, Page::Broken), Page::Broken) {
            Page::Resident(resident) => self.cache.remove(self.chunk.page(page), &resident),
            Page::OnDisk(home) => self.leave(chunk, home),
            Page::Uniform(_) | Page::Broken => {}
        }
    }

    /// A page has left its home. The next checkpoint does without that block if no other page stands there.
    pub(super) fn leave(&mut self, chunk: &Chunk, home: Home) {
        if chunk.pages_at(home) == 0 {
            self.effects.stale.push(home.place);
        }
    }
}
