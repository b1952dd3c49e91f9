//! The allocator's summaries of free-space map pages that are not in memory. They suffice to count free blocks, to
//! choose the next page to load, and to free blocks.

use std::collections::BTreeMap;

use crate::store::space::allocator::RunKind;
use crate::store::space::bitmap::Edit;
use crate::store::space::map::MapPage;
use crate::store::space::max_tree::MaxTree;

/// Free block counts of one free-space map page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PageSummary {
    pub(crate) free: u16,
    /// Approximate number of the `free` blocks that are in large contiguous extents.
    pub(crate) long: u16,
}

impl PageSummary {
    /// Returns the number of useful free blocks that loading this free-space map page would provide: those in large
    /// extents for `RunKind::Any`, and the others for `RunKind::Short`.
    pub(super) fn benefit(self, runs: RunKind) -> u16 {
        match runs {
            RunKind::Any => self.long,
            RunKind::Short => self.free - self.long,
        }
    }
}

/// Blocks that are allocated but not recorded in the free-space map, tracked for a map page that is not in memory. They
/// hold the log, index leaves or the map itself, or are waiting to be freed.
#[derive(Clone, Debug, Default)]
struct BusyBlocks {
    edits: Vec<Edit>,
    /// Approximate number of this free-space map page's blocks that are allocated but not recorded in the map, such as
    /// log blocks, after applying `edits`.
    count: usize,
}

#[derive(Clone, Debug)]
pub(super) struct NonResidentPages {
    /// Free block counts of each map page. Zero for pages that are in memory.
    pages: Vec<PageSummary>,
    /// For each [`RunKind`] of allocation, the number of useful free blocks that loading each map page would provide.
    /// Zero for pages that must not be chosen.
    offered: [MaxTree; 2],
    busy: BTreeMap<MapPage, BusyBlocks>,
    edits: usize,
    long_blocks: u64,
}

impl NonResidentPages {
    pub(super) fn new(pages: usize) -> NonResidentPages {
        NonResidentPages {
            pages: vec![PageSummary::default(); pages],
            offered: [(); 2].map(|()| MaxTree::new(pages)),
            busy: BTreeMap::new(),
            edits: 0,
            long_blocks: 0,
        }
    }

    /// Extends the table to `pages` pages. The new ones have no free blocks yet.
    pub(super) fn grow(&mut self, pages: usize) {
        self.pages.resize(pages, PageSummary::default());
        self.offered.iter_mut().for_each(|tree| tree.grow(pages));
    }

    pub(super) fn get(&self, page: MapPage) -> PageSummary {
        self.pages[page.0 as usize]
    }

    pub(super) fn set(&mut self, page: MapPage, mut summary: PageSummary, is_offered: bool) {
        summary.long = summary.long.min(summary.free);
        let old = std::mem::replace(&mut self.pages[page.0 as usize], summary);
        self.long_blocks = self.long_blocks + u64::from(summary.long) - u64::from(old.long);
        for runs in [RunKind::Any, RunKind::Short] {
            self.offered[runs as usize].set(page.0, if is_offered { summary.benefit(runs) } else { 0 });
        }
    }

    pub(super) fn long_blocks(&self) -> u64 {
        self.long_blocks
    }

    /// Returns the best free-space map page before `end` to load. When large free extents are wanted, a good early page
    /// beats the best later one: the start of a hard disk is its fastest part, and the start of a file has been written
    /// before.
    pub(super) fn best(&self, end: MapPage, runs: RunKind) -> Option<MapPage> {
        let tree = &self.offered[runs as usize];
        let most = tree.max(0, end.0);
        let enough = if runs == RunKind::Any { most / 4 } else { most };
        tree.first(0, end.0, enough.max(1)).map(MapPage)
    }

    /// Records that a block of map page `page`, which is not in memory, has started or stopped being allocated without
    /// being recorded in the free-space map, as log blocks are.
    pub(super) fn edit(&mut self, page: MapPage, edit: Edit) {
        let busy = self.busy.entry(page).or_default();
        self.edits -= busy.edits.len();
        busy.edits.push(edit);
        busy.count = busy.count.saturating_add_signed(if edit.value() { 1 } else { -1 });
        // Compact the list when half of the edits cancel out, which keeps the amortized cost constant.
        if busy.edits.len() > 2 * busy.count {
            busy.edits.reverse();
            busy.edits.sort_by_key(|edit| edit.bit());
            busy.edits.dedup_by_key(|edit| edit.bit());
            busy.edits.retain(|edit| edit.value());
            busy.edits.shrink_to(2 * busy.edits.len());
            busy.count = busy.edits.len();
        }
        self.edits += busy.edits.len();
        if busy.edits.is_empty() {
            self.busy.remove(&page);
        }
    }

    /// Sets in `bits` the blocks of map page `page` that are allocated but not recorded in the free-space map, such as
    /// log blocks. `bits` must be all zero.
    pub(super) fn fill_busy(&self, page: MapPage, bits: &mut [u64]) {
        let edits = self.busy.get(&page).into_iter().flat_map(|busy| &busy.edits);
        edits.for_each(|edit| edit.apply(bits));
    }

    /// Discards the summary and edits of `page`, because it has been loaded.
    pub(super) fn remove(&mut self, page: MapPage) {
        self.set(page, PageSummary::default(), false);
        self.edits -= self.busy.remove(&page).map_or(0, |busy| busy.edits.len());
    }

    /// Returns the memory used in bytes, excluding the fixed cost per map page.
    pub(super) fn memory(&self) -> usize {
        self.busy.len() * 2 * size_of::<(MapPage, BusyBlocks)>() + self.edits * 2 * size_of::<Edit>()
    }
}
