//! Prepares the index pages of a chunk for modification: marks them dirty, releases their on-disk locations, unpacks
//! them, and merges their buffered changes.

use std::collections::{BTreeSet, VecDeque};

use cairn_proto::ids::Version;
use cairn_proto::planted::Planted;

use crate::store::api::CompressedUsage;
use crate::store::format::page::PlainPage;
use crate::store::index::Effects;
use crate::store::index::chunk::{Chunk, ChunkKey, Page, PageKey, PagePointer};
use crate::store::index::containers::RemovedEntries;
use crate::store::index::freeze::FrozenIndex;
use crate::store::index::page_table::ones;
use crate::store::index::resident::ResidentPage;

/// Accounting of the index pages that are in memory.
#[derive(Debug, Default)]
pub(super) struct Cache {
    pub(super) resident: BTreeSet<PageKey>,
    /// Pages changed since the last checkpoint started.
    pub(super) dirty: BTreeSet<PageKey>,
    /// Index pages that were decompressed for modification, oldest first. Some may since have been recompressed or
    /// removed.
    pub(super) opened: VecDeque<PageKey>,
    /// Memory used by all resident pages, in bytes.
    pub(super) memory: usize,
    /// Memory used by the dirty pages, in bytes.
    pub(super) dirty_memory: usize,
    /// Number of device blocks that the dirty index pages occupied before they were changed, plus one for each new
    /// page. Bounds the number of such blocks that log replay must read after a crash.
    pub(super) dirty_blocks: usize,
}

/// Index state borrowed while the pages of one chunk are being modified.
pub(crate) struct PageEditor<'a> {
    pub(super) chunk: ChunkKey,
    pub(super) epoch: u64,
    pub(super) planted: Planted,
    pub(super) cache: &'a mut Cache,
    pub(super) frozen: &'a mut FrozenIndex,
    pub(super) merges: &'a mut MergeCounts,
    /// Compressed blocks that the modification has removed so far, and the containers that it has freed.
    pub(super) released: CompressedUsage,
    pub(crate) effects: &'a mut Effects,
}

/// Tally of the index entries that were replaced when buffered small writes were merged into their pages. Used to
/// update the per-snapshot block counts.
#[derive(Debug, Default)]
pub(super) struct MergeCounts {
    /// Number of data blocks freed by merging buffered small writes into their index pages.
    pub(super) freed: u64,
    /// Index page number and version of each data block that was inherited from an older snapshot and has been replaced
    /// by a merged write. Such a block is not freed.
    pub(super) hidden: Vec<(u8, Version)>,
}

impl Cache {
    /// Compresses or decompresses `page` with `reform`, and updates the memory accounting. `epoch` is the index's
    /// current checkpoint counter; a page stamped with that value is dirty.
    pub(super) fn convert(&mut self, page: &mut ResidentPage, epoch: u64, reform: fn(&mut ResidentPage)) {
        let before = page.memory();
        reform(page);
        self.memory = self.memory + page.memory() - before;
        if page.epoch == epoch {
            self.dirty_memory = self.dirty_memory + page.memory() - before;
        }
    }

    pub(super) fn add(&mut self, key: PageKey, page: &ResidentPage) {
        self.resident.insert(key);
        self.memory += page.memory();
    }

    pub(super) fn remove(&mut self, key: PageKey, page: &ResidentPage) {
        self.resident.remove(&key);
        self.memory -= page.memory();
        if self.dirty.remove(&key) {
            self.dirty_memory -= page.memory();
        }
    }
}

impl PageEditor<'_> {
    /// Marks the in-memory index page `page` dirty before it is modified or removed. Other in-memory pages stored in
    /// the same device block become dirty too, so that the next checkpoint rewrites them together and the old block can
    /// be freed.
    pub(super) fn begin_change(&mut self, chunk: &mut Chunk, page: u8) {
        let resident = chunk.resident_mut(page);
        resident.used.set(true);
        if resident.epoch == self.epoch {
            return;
        }
        self.frozen
            .encode_block_of(self.chunk.page(page), chunk, self.cache, self.epoch);
        let home = chunk.resident_mut(page).pointer;
        let mut is_left = true;
        for page in ones(home.map_or(1 << page, |home| chunk.pages_at(home))) {
            let Some(Page::Resident(resident)) = chunk.pages.get_mut(&page) else {
                is_left = false;
                continue;
            };
            (resident.pointer, resident.epoch) = (None, self.epoch);
            self.cache.dirty.insert(self.chunk.page(page));
            self.cache.dirty_memory += resident.memory();
        }
        self.cache.dirty_blocks += 1;
        self.effects
            .stale
            .extend(home.filter(|_| is_left).map(|home| home.place));
    }

    /// Returns the 256 entries of index page `page` in modifiable form, creating them if the page was a single absent
    /// or zero value. Small writes buffered for the page are merged into it first (rule B2). Returns `None` if the page
    /// is lost.
    pub(super) fn materialise<'c>(&mut self, chunk: &'c mut Chunk, page: u8) -> Option<&'c mut PlainPage> {
        let key = self.chunk.page(page);
        let changes = chunk.buffer.take(page);
        let state = chunk.pages.get_or_insert(page, Page::Uniform(chunk.floor));
        match state {
            Page::Uniform(uniform) => {
                let resident = Box::new(ResidentPage::new(*uniform));
                self.cache.add(key, &resident);
                *state = Page::Resident(resident);
            }
            Page::Resident(_) => {}
            Page::Lost => return None,
            Page::OnDisk(_) => panic!("{key:?} is loaded before it is used"),
        }
        self.begin_change(chunk, page);
        let resident = chunk.resident_mut(page);
        if resident.entries_mut().is_none() {
            self.cache.convert(resident, self.epoch, ResidentPage::unpack);
            self.cache.opened.push_back(key);
        }
        let mut removed = RemovedEntries::default();
        for change in changes {
            let entries = chunk.resident_mut(page).entries_mut().expect("it was just opened");
            let old = std::mem::replace(&mut entries[change.slot()], change.entry);
            if old.location().is_none() {
                continue;
            }
            if chunk.buffer.owns(old) || self.planted.is(Planted::MergeFreesInherited) {
                removed.add(old, self.effects);
                self.merges.freed += 1;
            } else {
                self.merges.hidden.push((page, old.version()));
            }
        }
        let entries = chunk.resident_mut(page).entries_mut()?;
        self.free_containers(removed, entries);
        Some(entries)
    }

    /// Frees the containers that only `removed` entries touched. `page` has the entries after the change.
    pub(super) fn free_containers(&mut self, removed: RemovedEntries, page: &PlainPage) {
        let released = removed.free_containers(|| page, self.planted, self.effects);
        self.released = self.released.plus(released);
    }

    /// Removes index page `page` from `chunk`. The data blocks that it references are not freed, because pages of other
    /// snapshots may share them.
    pub(super) fn detach(&mut self, chunk: &mut Chunk, page: u8) {
        self.release(chunk, page);
        chunk.take(page);
    }

    /// Releases the memory and on-disk location of index page `page`, and the data blocks that small writes buffered
    /// for it have replaced. Leaves `Page::Lost` as a placeholder for the caller to replace.
    pub(super) fn release(&mut self, chunk: &mut Chunk, page: u8) {
        match chunk.pages.get(&page) {
            None | Some(Page::Uniform(_)) => return,
            Some(Page::Resident(_)) if chunk.buffer.of_page(page).is_empty() => self.begin_change(chunk, page),
            Some(Page::Resident(_)) => _ = self.materialise(chunk, page),
            Some(Page::OnDisk(_) | Page::Lost) => _ = chunk.buffer.take(page),
        }
        match std::mem::replace(chunk.pages.get_or_insert(page, Page::Lost), Page::Lost) {
            Page::Resident(resident) => self.cache.remove(self.chunk.page(page), &resident),
            Page::OnDisk(home) => self.release_block(chunk, home),
            Page::Uniform(_) | Page::Lost => {}
        }
    }

    /// Marks the device block `home` as unused by the next checkpoint, unless another index page of `chunk` is still
    /// stored in it.
    pub(super) fn release_block(&mut self, chunk: &Chunk, home: PagePointer) {
        if chunk.pages_at(home) == 0 {
            self.effects.stale.push(home.place);
        }
    }
}
