//! Stacks. A stack is the set of index pages that the layers of a replica have for the same 256 blocks.
//!
//! A view may consist of several layers. The highest of them that has a page holds the view's *own* page. A view
//! without an own page reads its parent's. All other pages are *dead* and await removal. Descendants have higher layers
//! than their ancestors, so a search from the top can stop at the page that a view reads.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use cairn_proto::ids::{ChunkIndex, GroupId, Layer};
use cairn_proto::views::ViewTable;
use smallvec::SmallVec;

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

/// All index pages that a replica has for one range of 256 blocks across the volume's snapshot history, in descending
/// order of `Layer`. Includes only pages whose index leaves are in memory.
#[derive(Debug)]
pub(crate) struct Stack {
    /// The index pages for these 256 blocks that belong to an existing snapshot or to the live volume, each with its
    /// owner's id.
    pub(super) live: SmallVec<(Layer, PageKey), 2>,
    pub(super) dead: Vec<PageKey>,
    /// Range of index keys that was searched for these pages. The result is complete only if the index leaves of this
    /// range are in memory.
    pub(super) searched: RangeInclusive<ChunkKey>,
}

/// The index leaves and pages that a read or a change needs in memory.
#[derive(Debug, Default)]
pub(crate) struct RequiredParts {
    pub(crate) leaves: SmallVec<ChunkKey, 2>,
    /// Pages without which the operation cannot proceed.
    pub(crate) pages: SmallVec<PageKey, 2>,
    /// Index pages needed only to determine which data blocks to free. If one is lost, the operation proceeds, and that
    /// page's data blocks stay allocated.
    pub(crate) for_freeing: Vec<PageKey>,
}

impl StackNumber {
    pub(crate) fn of(at: PageKey) -> StackNumber {
        StackNumber(u64::from(at.chunk.chunk.0) * u64::from(PAGES_PER_CHUNK) + u64::from(at.page))
    }

    pub(crate) fn after(at: PageKey) -> StackNumber {
        StackNumber(StackNumber::of(at).0 + 1)
    }

    /// Converts this position in the replica of `group` to an index page key, with the `layer` field set to 0. Returns
    /// `None` if the position is past the last possible chunk.
    pub(crate) fn key(self, group: GroupId) -> Option<PageKey> {
        let chunk = ChunkIndex(u32::try_from(self.0 / u64::from(PAGES_PER_CHUNK)).ok()?);
        Some(ChunkKey::lowest(group, chunk).page((self.0 % u64::from(PAGES_PER_CHUNK)) as u8))
    }
}

impl Stack {
    /// Returns the index page that `view` (a snapshot or the writable head) has of its own for these 256 blocks, or
    /// `None` if it only inherits one.
    pub(super) fn own(&self, view: Layer) -> Option<PageKey> {
        self.live
            .iter()
            .find(|(owner, _)| *owner == view)
            .map(|(_, page)| *page)
    }

    /// Returns the index page from which `view` (a snapshot or the writable head) reads these 256 blocks: its own, or
    /// that of its nearest ancestor snapshot that has one. `None` means that all blocks are absent.
    pub(super) fn read_by(&self, table: &ViewTable, view: Layer) -> Option<PageKey> {
        self.live
            .iter()
            .find(|(owner, _)| table.descends_from(view, *owner))
            .map(|(_, page)| *page)
    }

    /// Returns each descendant of the snapshot `view` that has its own index page for these 256 blocks, with that page.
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

    /// Returns all in-memory indexes of the chunk of `key` across the volume's snapshot history, oldest first. There is
    /// at most one for each interval between two snapshots.
    pub(crate) fn layers_of(&self, key: ChunkKey) -> impl DoubleEndedIterator<Item = (&ChunkKey, &Chunk)> {
        self.chunks.range(key.all_layers())
    }

    /// Finds the first chunk, from that of `from` up to `last`, that has index pages in any snapshot or the writable
    /// head. Also returns the index leaves searched, including all that list this chunk. The result is valid only if
    /// these leaves are in memory.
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

    /// Collects all index pages that cover the same blocks as `at`, across the volume's snapshot history. Separates the
    /// live pages, which belong to an existing snapshot or to the live volume, from the dead ones left over from
    /// deleted snapshots.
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

    /// Whether index page `at` belongs to the live volume, and no deleted snapshot still has a page for the same
    /// blocks. If so, no snapshot reads a page found under this key, so most reads and writes need not search the pages
    /// of snapshots.
    pub(super) fn is_plain_head(&self, table: &ViewTable, at: PageKey) -> bool {
        at.chunk.layer == table.head() && !self.awaits_removal(at)
    }

    /// Returns the chunk that holds the live volume's own index page `at`, if that is found [without searching the
    /// snapshots' pages](Self::is_plain_head). Returns `None` for a lost page, because it may belong to a deleted
    /// snapshot and needs the full search.
    ///
    /// No change in a batch removes the page from this chunk, so neither planning nor applying a record needs other
    /// index leaves.
    fn head_chunk(&self, table: &ViewTable, at: PageKey) -> Option<&Chunk> {
        let chunk = self.is_plain_head(table, at).then(|| self.chunks.get(&at.chunk))??;
        let is_own = chunk.has(at.page) && !matches!(chunk.pages.get(&at.page), Some(Page::Lost));
        debug_assert!(!is_own || self.find(table, at).0 == Some(at), "{at:?} is dead");
        is_own.then_some(chunk)
    }

    /// Returns the index page of the volume's writable head, if the head has its own page that covers all of `at` and
    /// is in memory. Marks the page as recently used, which also keeps its leaf from being evicted.
    pub(crate) fn resident_head_page(&self, table: &ViewTable, at: &Target) -> Option<Entries<'_>> {
        let key = at.only_page()?;
        let entries = Entries::of(self.head_chunk(table, key)?, key.page)?;
        let Entries::Listed(resident, _) = entries else {
            return None;
        };
        resident.used.set(true);
        Some(entries)
    }

    /// Returns those index pages, out of all that snapshots and the writable head have for the blocks of `at`, that a
    /// change to page `at` must examine. `takes_back` says that the change reverts blocks to the content inherited from
    /// the parent snapshot.
    pub(super) fn stack_to_change(&self, table: &ViewTable, at: PageKey, takes_back: bool) -> Stack {
        if takes_back || self.awaits_removal(at) {
            return self.stack(table, at);
        }
        if self.head_chunk(table, at).is_some() {
            return Stack {
                live: [(at.chunk.layer, at)].into(),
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

    /// Returns the index pages and leaves that must be in memory to change the blocks `at`. With `takes_back`, the
    /// change reverts blocks to the content inherited from the parent snapshot, and so also needs the parent's pages.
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
