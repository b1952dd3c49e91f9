//! Decides which pages of the free-space map are in memory.
//!
//! A page is loaded either for its free blocks, or because it has so many edits that it should be written in full.
//! Loads run ahead of demand, so that a write rarely waits for one. No allocation may leave fewer free blocks on
//! resident pages than the next checkpoint needs, because a checkpoint cannot pause to wait for a page.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_proto::disk::DiskError;

use crate::store::io::{Io, Purpose};
use crate::store::limits::{MAP_LOADS_MAX, MAP_LOOKS_MAX, MAP_PAGE_MEMORY, MAP_SLACK_PART, StoreLimits};
use crate::store::space::SpaceMap;
use crate::store::space::allocator::RunKind;
use crate::store::space::map::MapPage;
use crate::store::space::non_resident::PageSummary;

#[derive(Debug, Default)]
pub(super) struct Paging {
    /// Number of free blocks that must stay available on resident map pages for the log and checkpoints.
    need: u64,
    /// Size in blocks of the largest allocation that has had to wait for a free-space map page to be loaded. Pages in
    /// memory should have this much free space in addition to `need`.
    extra: u64,
    /// Map pages being read, each with the copy being read (0 or 1) and its expected free block counts.
    loading: BTreeMap<MapPage, (usize, PageSummary)>,
    /// Value of `Allocator::total_allocated` at which the free blocks of the most recently chosen free-space map page
    /// will be used up, so that the next page is due to be loaded.
    supplied: u64,
    /// Clock hand for eviction: the free-space map page that was examined last. Likewise, `edits_hand` is the last page
    /// selected to be written in full.
    hand: MapPage,
    edits_hand: MapPage,
    /// The last page, while a growth needs it in memory.
    pinned: Option<MapPage>,
    /// The page whose free blocks are being discarded, which stays in memory meanwhile.
    discarding: Option<MapPage>,
}

/// Result of handling a completed read of a free-space map page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PageRead {
    Done,
    /// Neither copy is usable. The page's blocks now count as used, which leaks those that were free.
    Lost,
}

impl SpaceMap {
    /// Whether the free-space map needs paging: some page is not in memory, or too many are.
    pub(crate) fn is_paged(&self, limits: &StoreLimits) -> bool {
        let resident = self.map.resident().len();
        resident < self.map.pages() || resident > limits.map_pages_max()
    }

    /// Whether allocating `blocks` blocks needs no wait for a map page to load. Does not check that the device has
    /// enough free space.
    pub(crate) fn is_available(&self, blocks: u64) -> bool {
        let at_hand = self.allocator.available();
        at_hand >= self.paging.need + blocks || at_hand == self.allocator.free()
    }

    /// Returns the largest number of blocks that can be allocated without a wait for a map page to load.
    pub(super) fn available_spare(&self) -> u64 {
        let available = self.allocator.available();
        match available == self.allocator.free() {
            true => available,
            false => available.saturating_sub(self.paging.need),
        }
    }

    /// Like `is_available`, but if the result is `false`, also requests that map pages be loaded for `blocks` blocks.
    pub(crate) fn request_available(&mut self, blocks: u64) -> bool {
        let is_at_hand = self.is_available(blocks);
        if !is_at_hand {
            self.paging.extra = self.paging.extra.max(blocks);
        }
        is_at_hand
    }

    /// Returns the maximum number of blocks that the free-space map takes in the next checkpoint, whichever pages are
    /// resident then. Includes some slack; otherwise the last free blocks of a large device might be spread over more
    /// pages than fit in memory.
    pub(crate) fn map_reserve(&self) -> u64 {
        let pages = self.map.pages();
        let slack = if pages > 1 { self.end() / MAP_SLACK_PART } else { 0 };
        self.map.blocks_max(pages, pages) + slack
    }

    /// Returns the maximum number of blocks that the free-space map takes in a checkpoint that starts now.
    pub(crate) fn map_blocks_next(&self) -> u64 {
        let resident = self.map.resident().len();
        let used = (self.map.used_pages().0 + resident).min(self.map.pages());
        self.map.blocks_max(used, resident)
    }

    /// Returns the maximum number of blocks that the free-space map still needs in the checkpoint in progress.
    pub(crate) fn map_blocks_left(&self) -> u64 {
        let left = self.map.full_writes_left();
        left.map_or(0, |full_writes| {
            self.map.blocks_max(self.map.used_pages().0, full_writes)
        })
    }

    /// Returns the memory used by the free-space map and the allocator, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let bits = self.map.resident().len() * 2 * self.map.page_blocks().min(self.end()) as usize / 8;
        self.map.pages() * MAP_PAGE_MEMORY + bits + self.map.memory() + self.allocator.memory()
    }

    /// Returns the total number of pending free-space map edits above which map pages are loaded just so that a
    /// checkpoint can write them in full, which retires their edits. It deliberately ignores the current memory limit:
    /// if that shrank, batches would stall for minutes.
    fn edits_max(&self, limits: &StoreLimits) -> usize {
        limits.map_pages_resident * self.map.edits_max()
    }

    /// Whether batches must wait, because map edits accumulate faster than checkpoints write them into their pages.
    pub(crate) fn needs_backpressure(&self, limits: &StoreLimits) -> bool {
        self.map.edits().0 > 2 * self.edits_max(limits)
    }

    /// Whether a checkpoint is needed to reduce the memory use of the free-space map by writing out its pages.
    pub(crate) fn wants_checkpoint(&self, limits: &StoreLimits) -> bool {
        let full_writes = self.map.used_pages().1;
        let most = limits.map_pages_max();
        let is_stuck = full_writes >= most && self.map.edits().1 > self.edits_max(limits);
        is_stuck
            || full_writes >= 2 * most
            || (full_writes > 0 && self.needs_backpressure(limits) && self.paging.loading.is_empty())
    }

    /// Evicts map pages and starts loading others, so that resident pages have at least `need` free blocks plus a
    /// margin. Returns whether a page became resident without a read.
    pub(crate) fn balance_pages(&mut self, need: u64, limits: &StoreLimits, io: &mut Io) -> bool {
        self.paging.need = need;
        let long = 4 * u64::from(limits.run_blocks);
        let want = need + need / 2 + self.paging.extra + long;
        while self.map.resident().len() > limits.map_pages_max() && self.evict(want, long) {
            io.counters.map_evictions += 1;
        }
        for _ in 0..MAP_LOOKS_MAX {
            if self.paging.loading.len() >= MAP_LOADS_MAX {
                break;
            }
            let page = self.page_for_space(want, long);
            let Some(page) = page.or_else(|| self.page_for_edits(limits)) else {
                break;
            };
            if self.map.pointer(page).is_none() {
                self.page_in(page, None);
                return true;
            }
            if !self.paging.loading.contains_key(&page) {
                self.read_page(page, 0, io);
            }
        }
        false
    }

    /// Chooses a free-space map page to load if the pages in memory or being loaded have too few free blocks. The
    /// targets are `want` free blocks, and `long` blocks in large extents.
    fn page_for_space(&mut self, want: u64, long: u64) -> Option<MapPage> {
        let coming = |of: fn(PageSummary) -> u16| -> u64 {
            let loading = self.paging.loading.values();
            loading.map(|(_, summary)| u64::from(of(*summary))).sum()
        };
        let free_coming = coming(|page| page.free);
        let long_coming = coming(|page| page.long);
        let is_short = self.allocator.open_available() + free_coming < want;
        // Also load once the last page's worth is allocated. Otherwise the last short runs in memory would be used up
        // before any better page is loaded.
        let given_out = self.allocator.total_allocated();
        let is_due = given_out >= self.paging.supplied;
        let runs = self.allocator.runs_for_small();
        let other = if runs == RunKind::Any {
            RunKind::Short
        } else {
            RunKind::Any
        };
        let lacks_long = self.allocator.long_available() + long_coming < long;
        let may_be_short = is_short || self.allocator.long_blocks() == 0;
        let tries = [
            (RunKind::Any, lacks_long),
            (runs, is_short || is_due),
            (other, is_short || (is_due && may_be_short)),
        ];
        let mut tries = tries.into_iter().filter(|(_, is_wanted)| *is_wanted);
        let Some((page, summary)) = tries.find_map(|(runs, _)| self.allocator.choose_page(runs)) else {
            if self.paging.loading.is_empty() && !self.is_available(self.paging.extra) && self.allocator.closed() > 0 {
                self.allocator.open_all();
                return self.page_for_space(want, long);
            }
            return None;
        };
        self.paging.supplied = given_out + u64::from(summary.free);
        Some(page)
    }

    /// Chooses a free-space map page with many pending edits to load, so that a checkpoint can write it in full and
    /// retire them. Candidates that are already in memory are only flagged for writing.
    fn page_for_edits(&mut self, limits: &StoreLimits) -> Option<MapPage> {
        let (used, full_writes) = self.map.used_pages();
        if full_writes + self.paging.loading.len() >= limits.map_pages_max() {
            return None;
        }
        let is_idle = |page: &MapPage| !self.paging.loading.contains_key(page);
        let overdue = self.map.overdue().iter().copied().find(is_idle);
        let edits = self.map.edits().1;
        if overdue.is_some() || edits <= self.edits_max(limits) {
            return overdue;
        }
        // In round-robin order the next page has waited longest. Skip pages with far fewer edits than average.
        let mut pages = self.map.edits_after(self.paging.edits_hand);
        let (page, _) = pages.find(|(page, count)| *count > edits / used / 2 && is_idle(page))?;
        drop(pages);
        self.paging.edits_hand = page;
        self.map.schedule_full_write(page);
        match self.map.resident().contains(&page) {
            true => self.page_for_edits(limits),
            false => Some(page),
        }
    }

    /// Evicts the fullest of the next few free-space map pages, provided that the pages left in memory keep `want` free
    /// blocks and `long` blocks in large extents. Returns whether a page was evicted.
    fn evict(&mut self, want: u64, long: u64) -> bool {
        let resident = self.map.resident();
        let hand = self.paging.hand;
        let pinned = [self.paging.pinned, self.paging.discarding];
        let next = resident.range(MapPage(hand.0 + 1)..).chain(resident.range(..=hand));
        let next = next.take(MAP_LOOKS_MAX).inspect(|page| self.paging.hand = **page);

        let unpinned = next.filter(|page| !pinned.contains(&Some(**page)));
        let may_leave = unpinned.filter(|page| self.map.can_evict(**page) && self.allocator.can_evict(**page));
        let Some(page) = may_leave.copied().max_by_key(|page| self.map.marked_in(*page)) else {
            return false;
        };
        let summary = self.allocator.summary(page);
        let keeps = |at_hand: u64, leaving: u16, least: u64| leaving == 0 || at_hand >= least + u64::from(leaving);
        let leaves = keeps(self.allocator.open_available(), summary.free, want)
            && keeps(self.allocator.long_available(), summary.long, long);
        if leaves {
            let marked = self.map.page_out(page);
            self.allocator.page_out(page, &marked);
        }
        leaves
    }

    /// Starts reading copy number `copy` of map page `page`. The read needs no protection against block reuse, because
    /// a page is never relocated while it is not in memory.
    fn read_page(&mut self, page: MapPage, copy: usize, io: &mut Io) {
        let home = self.map.pointer(page).expect("a page that is read has a home");
        self.paging.loading.insert(page, (copy, self.allocator.summary(page)));
        io.counters.map_loads += 1;
        io.begin_read(Purpose::MapLoad(page), home.places[copy], 1);
    }

    /// Handles a completed read of map page `page`. If the first copy is bad, tries the second.
    pub(crate) fn page_read(&mut self, page: MapPage, result: Result<Bytes, DiskError>, io: &mut Io) -> PageRead {
        let (copy, _) = self.paging.loading.remove(&page).expect("it was being read");
        let home = self.map.pointer(page).expect("a page that is read has a home");
        if let Some(block) = result.ok().filter(|block| home.matches(block)) {
            self.page_in(page, Some(&block));
            return PageRead::Done;
        }
        io.counters.map_copies_damaged += 1;
        if copy == 0 {
            self.map.rewrite(page);
            self.read_page(page, 1, io);
            return PageRead::Done;
        }
        self.map.page_in_lost(page, &self.allocator.busy(page));
        self.give_to_allocator(page);
        PageRead::Lost
    }

    fn page_in(&mut self, page: MapPage, block: Option<&[u8]>) {
        self.map.page_in(page, block);
        self.give_to_allocator(page);
    }

    fn give_to_allocator(&mut self, page: MapPage) {
        let marked = self.map.marked().page(page.0).expect("it is in memory");
        self.allocator.page_in(page, marked);
    }

    /// Brings the last map page into memory, and keeps it there until [`SpaceMap::grow`]. Returns whether it is there.
    pub(crate) fn pin_last_page(&mut self, io: &mut Io) -> bool {
        let page = self.map.page_of(self.end() - 1);
        self.paging.pinned = Some(page);
        self.request_page(page, io)
    }

    /// Brings map page `page` into memory, and keeps it there instead of the page of the previous call.
    pub(super) fn pin_discard_page(&mut self, page: MapPage, io: &mut Io) {
        self.paging.discarding = Some(page);
        self.request_page(page, io);
    }

    pub(super) fn unpin_discard_page(&mut self) {
        self.paging.discarding = None;
    }

    /// Starts bringing the map page that describes `block` into memory, unless too many loads are in flight.
    pub(crate) fn request_page_of(&mut self, block: u64, io: &mut Io) {
        if self.paging.loading.len() < MAP_LOADS_MAX {
            self.request_page(self.map.page_of(block), io);
        }
    }

    /// Whether the map page that describes `block` is being read.
    pub(crate) fn is_loading_page_of(&self, block: u64) -> bool {
        self.paging.loading.contains_key(&self.map.page_of(block))
    }

    /// Starts bringing map page `page` into memory, unless it is there or on its way. Returns whether it is there.
    fn request_page(&mut self, page: MapPage, io: &mut Io) -> bool {
        if !self.map.resident().contains(&page) && !self.paging.loading.contains_key(&page) {
            match self.map.pointer(page) {
                Some(_) => self.read_page(page, 0, io),
                None => self.page_in(page, None),
            }
        }
        self.map.resident().contains(&page)
    }

    /// Extends the allocatable area to the blocks before `end`. The last map page must be in memory, and no checkpoint
    /// may be in progress. In a sparse file, the new blocks are allocated only once they are preallocated.
    pub(crate) fn grow(&mut self, end: u64, limits: &StoreLimits) {
        self.paging.pinned = None;
        self.map.grow(end);
        self.allocator.grow(end);
        self.discards.grow(self.allocator.regions_end().0.into());
        if !limits.zero_ahead {
            self.allocator.frontier = end;
        }
        if !limits.preallocates {
            self.set_end(end);
        }
    }

    /// Schedules a rewrite of the map blocks stored in regions that compaction is clearing. Otherwise they might stay
    /// there for months.
    pub(crate) fn rewrite_map_in_closed_regions(&mut self) {
        let homes = self.map.pointers(MapPage(0));
        let closed = homes.filter(|(_, home)| home.places.iter().any(|place| self.allocator.is_closed(*place)));
        let closed: Vec<MapPage> = closed.map(|(number, _)| number).collect();
        closed.into_iter().for_each(|number| self.map.rewrite(number));
    }

    /// Brings all map pages of a freshly formatted device into memory.
    #[cfg(test)]
    pub(crate) fn page_in_all(&mut self) {
        for page in (0..self.map.pages() as u32).map(MapPage) {
            if !self.map.resident().contains(&page) {
                self.page_in(page, None);
            }
        }
    }

    /// Sets the block number `end` from which nothing may be allocated, because the backing file is not preallocated
    /// there. `end` lies beyond all used blocks, so its free-space map page can be brought into memory without a read.
    pub(super) fn set_end(&mut self, end: u64) {
        if end < self.end() && !end.is_multiple_of(self.map.page_blocks()) && !self.map.marked().has(end) {
            self.page_in(self.map.page_of(end), None);
        }
        self.allocator.set_end(end);
    }
}
