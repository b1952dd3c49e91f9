//! What the allocator knows of the pages of the map that are not in memory: enough to count their free blocks, to
//! choose the next one to be loaded, and to take blocks back.

use std::collections::BTreeMap;

use crate::store::space::allocator::Runs;
use crate::store::space::bitmap::Edit;
use crate::store::space::map::MapPage;
use crate::store::space::max_tree::MaxTree;

/// The free blocks of a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Summary {
    pub(crate) free: u16,
    /// About so many of them are in long runs.
    pub(crate) long: u16,
}

impl Summary {
    /// The blocks for which the page is worth loading: those of long runs for who takes any run.
    pub(super) fn worth(self, runs: Runs) -> u16 {
        match runs {
            Runs::Any => self.long,
            Runs::Short => self.free - self.long,
        }
    }
}

/// Blocks of a page that are taken and not marked: log, leaves, the map itself, and what is not free yet.
#[derive(Clone, Debug, Default)]
struct Busy {
    edits: Vec<Edit>,
    /// About how many the edits leave.
    count: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Away {
    /// Zero for the pages in memory.
    pages: Vec<Summary>,
    /// By [`Runs`]: what each page is worth; zero if it is not to be chosen.
    offered: [MaxTree; 2],
    busy: BTreeMap<MapPage, Busy>,
    edits: usize,
    long_blocks: u64,
}

impl Away {
    pub(super) fn new(pages: usize) -> Away {
        Away {
            pages: vec![Summary::default(); pages],
            offered: [(); 2].map(|()| MaxTree::new(pages)),
            busy: BTreeMap::new(),
            edits: 0,
            long_blocks: 0,
        }
    }

    pub(super) fn get(&self, page: MapPage) -> Summary {
        self.pages[page.0 as usize]
    }

    pub(super) fn set(&mut self, page: MapPage, mut summary: Summary, is_offered: bool) {
        summary.long = summary.long.min(summary.free);
        let old = std::mem::replace(&mut self.pages[page.0 as usize], summary);
        self.long_blocks = self.long_blocks + u64::from(summary.long) - u64::from(old.long);
        for runs in [Runs::Any, Runs::Short] {
            self.offered[runs as usize].set(page.0, if is_offered { summary.worth(runs) } else { 0 });
        }
    }

    pub(super) fn long_blocks(&self) -> u64 {
        self.long_blocks
    }

    /// The page before `end` that is best to be loaded. For long runs a low one is good enough: the start of a hard
    /// disk is its fastest part, and that of a file was written before.
    pub(super) fn best(&self, end: MapPage, runs: Runs) -> Option<MapPage> {
        let tree = &self.offered[runs as usize];
        let most = tree.max(0, end.0);
        let enough = if runs == Runs::Any { most / 4 } else { most };
        tree.first(0, end.0, enough.max(1)).map(MapPage)
    }

    /// A block becomes busy, or is not any more.
    pub(super) fn edit(&mut self, page: MapPage, edit: Edit) {
        let busy = self.busy.entry(page).or_default();
        self.edits -= busy.edits.len();
        busy.edits.push(edit);
        busy.count = busy.count.saturating_add_signed(if edit.value() { 1 } else { -1 });
        // Edits that undo each other go when they are half of all: that is a constant effort for each.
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

    /// Sets the busy blocks of a page in words that are all clear.
    pub(super) fn fill_busy(&self, page: MapPage, words: &mut [u64]) {
        let edits = self.busy.get(&page).into_iter().flat_map(|busy| &busy.edits);
        edits.for_each(|edit| edit.apply(words));
    }

    /// The page is in memory from now on.
    pub(super) fn forget(&mut self, page: MapPage) {
        self.set(page, Summary::default(), false);
        self.edits -= self.busy.remove(&page).map_or(0, |busy| busy.edits.len());
    }

    /// Bytes, beyond those that it takes for every page.
    pub(super) fn memory(&self) -> usize {
        self.busy.len() * 2 * size_of::<(MapPage, Busy)>() + self.edits * 2 * size_of::<Edit>()
    }
}
