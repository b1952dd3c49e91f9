//! Removes the index pages of deleted views (*dead* pages), and frees the data blocks that only they referenced (rule
//! V5).

use std::ops::RangeInclusive;

use cairn_proto::ids::{GroupId, Layer};
use cairn_proto::views::ViewTable;

use crate::store::format::entry::Entry;
use crate::store::index::chunk::{ChunkKey, PageKey};
use crate::store::index::containers::RemovedEntries;
use crate::store::index::counts::Counts;
use crate::store::index::stack::{RequiredParts, Stack, StackNumber};
use crate::store::index::{Effects, Index};

impl Stack {
    /// Returns the index pages that must be compared to find the blocks that a snapshot deletion frees: the pages of
    /// the deleted snapshots, and those of the children that take over their blocks.
    pub(super) fn compared(&self, table: &ViewTable) -> impl Iterator<Item = PageKey> {
        let heirs = self
            .dead
            .iter()
            .filter_map(|dead| self.own(table.view_of_layer(dead.chunk.layer)?));
        heirs.chain(self.dead.iter().copied())
    }
}

impl Index {
    /// Returns and forgets the stacks in which removals have freed data, each as its page in layer 0. The freed blocks
    /// may be the homes of newer ones (rule HM5).
    pub(crate) fn take_vacated(&mut self) -> Vec<PageKey> {
        std::mem::take(&mut self.vacated)
    }

    /// Returns the stacks that the next [`Index::take_vacated`] will return.
    pub(crate) fn vacated(&self) -> &[PageKey] {
        &self.vacated
    }

    /// Whether deleted snapshots may still have index pages for the same blocks as page `at`, because the background
    /// cleanup has not reached them yet.
    pub(super) fn awaits_removal(&self, at: PageKey) -> bool {
        self.tables
            .removals
            .get(&at.chunk.group)
            .is_some_and(|removal| removal.next <= StackNumber::of(at))
    }

    /// Returns a page key for each page number in `pages` for which chunk `key` has an index page anywhere in its
    /// snapshot history.
    pub(crate) fn stacks_in(&self, key: ChunkKey, pages: RangeInclusive<u8>) -> impl Iterator<Item = PageKey> + use<> {
        let mask = self.layers_of(key).fold(0, |mask, (_, chunk)| mask | chunk.mask());
        pages
            .filter(move |page| mask >> page & 1 == 1)
            .map(move |page| key.page(page))
    }

    /// Removes the index pages of deleted snapshots from `stack`, the pages that all snapshots have for the same 256
    /// blocks, and frees the data that only they referenced. If an index leaf that lists these pages is lost, marks
    /// them all as lost and returns `false`.
    ///
    /// No page of `stack` changes while it still has pages of deleted snapshots. A block that such a page inherited is
    /// therefore still referenced by the page in which it was written. A block can become free only if it was written
    /// in a deleted snapshot, or in the child that has taken over that snapshot's blocks.
    pub(super) fn remove(&mut self, table: &ViewTable, stack: &Stack, effects: &mut Effects) -> bool {
        if !self.are_leaves_loaded(stack.searched.clone()) {
            self.mark_pages_lost(
                stack.live.iter().map(|(_, page)| page).chain(&stack.dead).copied(),
                effects,
            );
            return false;
        }
        let mut freed: Vec<(Option<Layer>, usize, Entry)> = Vec::new();
        for dead in &stack.dead {
            let view = table.view_of_layer(dead.chunk.layer);
            match self
                .entries_of(Some(*dead))
                .zip(self.entries_of(view.and_then(|view| stack.own(view))))
            {
                Some((dead, live)) => {
                    let gone = dead.data().filter(|(slot, entry)| {
                        live.get(*slot) != *entry && table.view_of_version(entry.version()) == view
                    });
                    freed.extend(gone.map(|(slot, entry)| (view, slot, entry)));
                }
                None => self.has_orphans = true,
            }
            self.drop_page(*dead, effects);
        }
        freed.sort_unstable_by_key(|(view, slot, entry)| (*view, entry.data_place(), *slot));
        freed.dedup();
        if !freed.is_empty() {
            self.vacated.push(stack.dead[0].in_layer(Layer(0)));
        }

        for of_view in freed.chunk_by(|one, other| one.0 == other.0) {
            let mut removed = RemovedEntries::default();
            of_view.iter().for_each(|(.., entry)| removed.add(*entry, effects));
            let heir = of_view[0].0.and_then(|view| stack.own(view));
            let page = || self.entries_of(heir).expect("the page was just compared").plain();
            let released = removed.free_containers(page, self.planted, effects);
            let Some(view) = of_view[0].0 else { continue };
            let key = stack.searched.start().in_layer(view);
            self.count_released(key, released);
            // Removal runs in the background, so clamp a wrong count instead of failing.
            let blocks = self.counts(key.group, view).new.min(of_view.len() as u64);
            self.count_blocks(key, -(blocks as i64), effects);
        }
        true
    }

    /// Returns the snapshots, and the live volume if affected, whose count of overwritten parent blocks is being
    /// recomputed after a snapshot deletion. Each comes with its own index page and its parent's, and is omitted unless
    /// both are in `stack`, the index pages for one range of 256 blocks.
    fn recounted(&self, table: &ViewTable, stack: &Stack) -> Vec<(Layer, [PageKey; 2])> {
        let views = stack
            .live
            .iter()
            .filter(|(view, page)| self.counts(page.chunk.group, *view).is_recounted);
        views
            .filter_map(|(view, page)| Some((*view, [*page, stack.own(table.parent(*view)?)?])))
            .collect()
    }

    /// Returns the index pages and leaves that must be in memory to remove the pages of deleted snapshots with the page
    /// numbers `pages` from chunk `key`.
    pub(crate) fn needs_to_remove(&self, key: ChunkKey, pages: RangeInclusive<u8>) -> RequiredParts {
        let table = self.views(key.group.volume);
        let mut needs = RequiredParts::default();
        needs.add_leaves(self, key.all_layers());
        for at in self.stacks_in(key, pages) {
            let stack = self.stack(table, at);
            needs.for_freeing.extend(stack.compared(table));
            needs
                .for_freeing
                .extend(self.recounted(table, &stack).into_iter().flat_map(|(_, pages)| pages));
        }
        needs.for_freeing.sort_unstable();
        needs.for_freeing.dedup();
        needs
    }

    /// Applies a `Remove` log record: removes the index pages of deleted snapshots with the page numbers `pages` from
    /// chunk `key`. Also recounts how many parent blocks in these pages have been overwritten by each snapshot or live
    /// volume that the deletion affects.
    pub(super) fn remove_stacks(&mut self, key: ChunkKey, pages: RangeInclusive<u8>, effects: &mut Effects) {
        if !self.tables.removals.contains_key(&key.group) {
            return;
        }
        let table = self.views(key.group.volume).clone();
        // Advance the position only afterwards: a dead page is merged when it is removed, and must not count any blocks
        // as hidden.
        for at in self.stacks_in(key, pages.clone()) {
            let stack = self.stack(&table, at);
            self.remove(&table, &stack, effects);
        }
        let removal = self.tables.removals.get_mut(&key.group).expect("it was just found");
        removal.next = StackNumber::after(key.page(*pages.end()));
        for at in self.stacks_in(key, pages) {
            let stack = self.stack(&table, at);
            for (view, pages) in self.recounted(&table, &stack) {
                let [Some(own), Some(parent)] = pages.map(|page| self.entries_of(Some(page))) else {
                    continue;
                };
                // Blocks hidden by buffered changes are counted when these are merged (rule B5).
                let own = own.without_changes();
                let born_above = table.born_above(table.parent(view).expect("it has the parent's page"));
                let hidden = parent
                    .data()
                    .filter(|(slot, entry)| entry.version() > born_above && own.get(*slot) != *entry);
                let hidden = hidden.count() as i64;
                self.count_hidden(at.in_layer(view), hidden);
            }
        }
    }

    /// Applies a `Removed` log record, which ends the background removal of deleted snapshots' index pages from the
    /// replica of `group`.
    pub(super) fn end_removal(&mut self, group: GroupId) {
        self.tables.removals.remove(&group);
        for (view, old) in self.take_counts(group) {
            self.change_counts(group, view, |counts| {
                *counts = Counts {
                    is_recounted: false,
                    ..old
                }
            });
        }
    }
}
