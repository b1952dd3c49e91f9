//! Stacks. A stack is the set of index pages that the layers of a replica have for the same 256 blocks.
//!
//! A view may consist of several layers. The highest of them that has a page holds the view's *own* page. A view
//! without an own page reads its parent's. All other pages are *dead* and await removal. Descendants have higher layers
//! than their ancestors, so a search from the top can stop at the page that a view reads.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use cairn_proto::ids::{ChunkIndex, GroupId, Layer};
use cairn_proto::views::ViewTable;
use smallvec::{SmallVec, smallvec};

use crate::store::format::record::Target;
use crate::store::index::chunk::{Chunk, ChunkKey, Page, PageKey};
use crate::store::index::leaf::{Leaf, LeafState};
use crate::store::index::visible::Entries;
use crate::store::index::{Index, MissingPart, missing_page};
use crate::store::limits::PAGES_PER_CHUNK;

/// Position of a 256-block range within a replica, counted across all chunks: chunk index times pages per chunk, plus
/// page number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct StackNumber(pub(crate) u64);

/// The index pages that a replica's layers have for the same 256 blocks, highest layer first. Includes only pages whose
/// leaves are in memory.
#[derive(Debug)]
pub(crate) struct Stack {
    /// Each view that has its own page for these blocks, with that page.
    pub(super) live: SmallVec<[(Layer, PageKey); 2]>,
    pub(super) dead: Vec<PageKey>,
    /// Key range of the layers searched. The stack is complete only if the leaves of this range are in memory.
    pub(super) searched: RangeInclusive<ChunkKey>,
}

/// The index leaves and pages that a read or a change needs in memory.
#[derive(Debug, Default)]
pub(crate) struct RequiredParts {
    pub(crate) leaves: SmallVec<[ChunkKey; 2]>,
    /// Pages without which the operation cannot proceed.
    pub(crate) pages: SmallVec<[PageKey; 2]>,
    /// Pages needed only to determine which blocks to free. If one is lost, the operation proceeds and leaks its
    /// blocks.
    pub(crate) for_freeing: Vec<PageKey>,
}

impl StackNumber {
    pub(crate) fn of(at: PageKey) -> StackNumber {
        StackNumber(u64::from(at.chunk.chunk.0) * u64::from(PAGES_PER_CHUNK) + u64::from(at.page))
    }

    pub(crate) fn after(at: PageKey) -> StackNumber {
        StackNumber(StackNumber::of(at).0 + 1)
    }

    /// Returns the layer 0 page key for this position in `group`, or `None` if it is past the last possible chunk.
    pub(crate) fn key(self, group: GroupId) -> Option<PageKey> {
        let chunk = ChunkIndex(u32::try_from(self.0 / u64::from(PAGES_PER_CHUNK)).ok()?);
        Some(ChunkKey::lowest(group, chunk).page((self.0 % u64::from(PAGES_PER_CHUNK)) as u8))
    }
}

impl Stack {
    /// Returns the page that `view` owns in this stack, as opposed to one that it inherits.
    pub(super) fn own(&self, view: Layer) -> Option<PageKey> {
        self.live
            .iter()
            .find(|(owner, _)| *owner == view)
            .map(|(_, page)| *page)
    }

    /// Returns the page that `view` reads: its own or its nearest ancestor's. `None` means that all blocks are absent.
    pub(super) fn read_by(&self, table: &ViewTable, view: Layer) -> Option<PageKey> {
        self.live
            .iter()
            .find(|(owner, _)| table.descends_from(view, *owner))
            .map(|(_, page)| *page)
    }

    /// Returns each descendant of `view` that has its own page in this stack, with that page.
    pub(super) fn descendants(&self, table: &ViewTable, view: Layer) -> impl Iterator<Item = (Layer, PageKey)> {
        self.live
            .iter()
            .copied()
            .filter(move |(owner, _)| *owner != view && table.descends_from(*owner, view))
    }
}

impl RequiredParts {
    pub(crate) fn add_leaves(&mut self, index: &Index, keys: RangeInclusive<ChunkKey>) {
        self.leaves.extend(index.leaves_over(keys).map(|(from, _)| *from));
        self.leaves.sort_unstable();
        self.leaves.dedup();
    }

    /// Returns the page keys to pin in order to keep all needed pages and leaves in memory.
    pub(crate) fn pins(&self) -> impl Iterator<Item = PageKey> {
        let pages = self.pages.iter().chain(&self.for_freeing).copied();
        pages.chain(self.leaves.iter().map(|from| from.page(0)))
    }
}

impl Index {
    /// Returns the leaves whose key ranges overlap `keys`, in descending order.
    fn leaves_over(&self, keys: RangeInclusive<ChunkKey>) -> impl Iterator<Item = (&ChunkKey, &Leaf)> {
        let mut is_covered = false;
        let leaves = self.leaves.range(..=*keys.end()).rev();
        leaves.take_while(move |(from, _)| !std::mem::replace(&mut is_covered, *from <= keys.start()))
    }

    /// Whether all leaves that overlap `keys` are in memory.
    pub(super) fn are_leaves_loaded(&self, keys: RangeInclusive<ChunkKey>) -> bool {
        self.leaves_over(keys).all(|(_, leaf)| leaf.state == LeafState::Loaded)
    }

    /// Returns the in-memory layers of the chunk of `key`, lowest first.
    pub(crate) fn layers_of(&self, key: ChunkKey) -> impl DoubleEndedIterator<Item = (&ChunkKey, &Chunk)> {
        self.chunks.range(key.all_layers())
    }

    /// Finds the first chunk, from that of `from` up to `last`, that exists in any layer. Also returns the leaves
    /// searched, including those that list its layers. The result is valid only if these leaves are in memory.
    pub(crate) fn next_chunk(&self, from: ChunkKey, last: ChunkIndex) -> (Option<ChunkKey>, RequiredParts) {
        let first = from.in_layer(Layer(0));
        let found = self.chunks_from(first).next().map(|(key, _)| key.in_layer(Layer(0)));
        let found = found.filter(|key| key.chunk <= last);
        let end = *found.unwrap_or(ChunkKey::lowest(from.group, last)).all_layers().end();
        let mut needs = RequiredParts::default();
        for (key, leaf) in self
            .leaves
            .range(self.leaf_of(first).0..)
            .take_while(|(key, _)| **key <= end)
        {
            needs.leaves.push(*key);
            if matches!(leaf.state, LeafState::OnDisk(_)) && found.is_none_or(|found| *key < found) {
                break;
            }
        }
        (found, needs)
    }

    /// Collects the pages of all layers for the same blocks as `at`, separated into live and dead ones.
    pub(super) fn stack(&self, table: &ViewTable, at: PageKey) -> Stack {
        let mut stack = Stack {
            live: SmallVec::new(),
            dead: Vec::new(),
            searched: at.chunk.all_layers(),
        };
        let mut seen = BTreeSet::new();
        for (key, _) in self.layers_of(at.chunk).rev().filter(|(_, chunk)| chunk.has(at.page)) {
            match table.view_of_layer(key.layer) {
                Some(view) if seen.insert(view) => stack.live.push((view, key.page(at.page))),
                _ => stack.dead.push(key.page(at.page)),
            }
        }
        stack
    }

    /// Whether `at` is in the head view and no deleted view has a page for the same blocks. If so, a page in this layer
    /// is the head's own and no other view reads it, so most reads and writes need no search through layers.
    pub(super) fn is_plain_head(&self, table: &ViewTable, at: PageKey) -> bool {
        at.chunk.layer == table.head() && !self.awaits_removal(at)
    }

    /// Returns the chunk that has the head view's own page `at`, if that is found [without a
    /// search](Self::is_plain_head). A lost page is left to the search, because it may belong to a deleted view.
    ///
    /// No change in a batch removes the page from this chunk, so neither planning nor applying a record needs other
    /// leaves.
    fn head_chunk(&self, table: &ViewTable, at: PageKey) -> Option<&Chunk> {
        let chunk = self.is_plain_head(table, at).then(|| self.chunks.get(&at.chunk))??;
        let is_own = chunk.has(at.page) && !matches!(chunk.pages.get(&at.page), Some(Page::Lost));
        debug_assert!(!is_own || self.find(table, at).0 == Some(at), "{at:?} is dead");
        is_own.then_some(chunk)
    }

    /// Returns the head view's own page, if it covers all of `at` and is in memory. Marks it as recently used, which
    /// also keeps its leaf.
    pub(crate) fn resident_head_page(&self, table: &ViewTable, at: &Target) -> Option<Entries<'_>> {
        let key = at.only_page()?;
        let entries = Entries::of(self.head_chunk(table, key)?, key.page)?;
        let Entries::Listed(resident, _) = entries else {
            return None;
        };
        resident.used.set(true);
        Some(entries)
    }

    /// Returns the part of the stack (all layers' pages for the blocks of `at`) that a change to the view of `at` must
    /// examine.
    pub(super) fn stack_to_change(&self, table: &ViewTable, at: PageKey, takes_back: bool) -> Stack {
        if takes_back || self.awaits_removal(at) {
            return self.stack(table, at);
        }
        if self.head_chunk(table, at).is_some() {
            return Stack {
                live: smallvec![(at.chunk.layer, at)],
                dead: Vec::new(),
                searched: at.chunk..=at.chunk,
            };
        }
        let mut stack = Stack {
            live: SmallVec::new(),
            dead: Vec::new(),
            searched: at.chunk.all_layers(),
        };
        for (key, _) in self.layers_of(at.chunk).rev().filter(|(_, chunk)| chunk.has(at.page)) {
            let Some(view) = table.view_of_layer(key.layer) else {
                continue;
            };
            stack.live.push((view, key.page(at.page)));
            if table.descends_from(at.chunk.layer, view) {
                stack.searched = at.chunk.min(*key)..=*stack.searched.end();
                break;
            }
        }
        stack
    }

    /// Returns the pages and leaves needed to change the blocks `at`. With `reverts`, the change reverts blocks to
    /// inherited, and also needs the parent's pages.
    ///
    /// Other changes in the same batch cannot add to these needs: they only create and move pages that are in memory.
    pub(crate) fn needs_to_change(&self, at: &Target, takes_back: bool) -> RequiredParts {
        let table = self.views(at.group.volume);
        let mut needs = RequiredParts::default();
        for key in at.pages() {
            let stack = self.stack_to_change(table, key, takes_back);
            needs.pages.extend(stack.read_by(table, at.layer));
            needs
                .pages
                .extend(stack.descendants(table, at.layer).map(|(_, page)| page));
            if takes_back {
                needs
                    .pages
                    .extend(table.parent(at.layer).and_then(|parent| stack.read_by(table, parent)));
            }
            needs.for_freeing.extend(stack.compared(table));
            needs.add_leaves(self, stack.searched);
        }
        needs
    }

    /// Returns the parts of `needs` that must be loaded or are lost. Missing leaves are reported first, because they
    /// determine which pages are needed.
    pub(crate) fn missing_in(&self, needs: &RequiredParts) -> Vec<MissingPart> {
        let mut unknown = self.missing_leaves(needs);
        if unknown.iter().all(|part| *part == MissingPart::Lost) {
            let for_freeing = needs.for_freeing.iter().filter_map(|key| self.touch_page(*key));
            unknown.extend(for_freeing.filter(|part| *part != MissingPart::Lost));
            unknown.extend(needs.pages.iter().filter_map(|key| self.touch_page(*key)));
        } else {
            // Do not report a lost leaf yet: a leaf still to be loaded may end the search before it.
            unknown.retain(|part| *part != MissingPart::Lost);
        }
        unknown
    }

    fn missing_leaves(&self, needs: &RequiredParts) -> Vec<MissingPart> {
        let unknown = needs.leaves.iter().filter_map(|from| {
            let leaf = &self.leaves[from];
            leaf.used.set(true);
            self.missing_leaf(*from, leaf)
        });
        unknown.collect()
    }

    /// Marks page `key` as recently used. Returns the reason if the page is not in memory.
    fn touch_page(&self, key: PageKey) -> Option<MissingPart> {
        let page = self.chunks.get(&key.chunk)?.pages.get(&key.page)?;
        if let Page::Resident(resident) = page {
            resident.used.set(true);
        }
        missing_page(key, page)
    }
}
