//! Removes the pages of deleted views, and frees the blocks that only they had (rule V5).

use std::ops::RangeInclusive;

use cairn_proto::ids::{GroupId, Layer};
use cairn_proto::views::ViewTable;

use crate::store::index::chunk::{ChunkKey, PageKey};
use crate::store::index::counts::Counts;
use crate::store::index::stack::{Needs, Stack, StackNumber};
use crate::store::index::{Effects, Index};

impl Stack {
    /// The dead pages, and the pages of the views that took them over.
    pub(super) fn compared(&self, table: &ViewTable) -> impl Iterator<Item = PageKey> {
        let heirs = self
            .dead
            .iter()
            .filter_map(|dead| self.own(table.view_of_layer(dead.chunk.layer)?));
        heirs.chain(self.dead.iter().copied())
    }
}

impl Index {
    /// Whether the stack of a page may have dead pages.
    pub(super) fn awaits_removal(&self, at: PageKey) -> bool {
        self.tables
            .removals
            .get(&at.chunk.group)
            .is_some_and(|removal| removal.next <= StackNumber::of(at))
    }

    /// Those of some stacks of a chunk that have a page.
    pub(crate) fn stacks_in(&self, key: ChunkKey, pages: RangeInclusive<u8>) -> impl Iterator<Item = PageKey> + use<> {
        let mask = self.layers_of(key).fold(0, |mask, (_, chunk)| mask | chunk.mask());
        pages
            .filter(move |page| mask >> page & 1 == 1)
            .map(move |page| key.page(page))
    }

    /// Removes the dead pages of a stack. Returns false if one of its leaves is lost: then all its pages are.
    ///
    /// No page of a stack changes while it has dead ones. So what a dead page has inherited still stands in the page of
    /// its birth, and only the blocks that were born in the dead page's view or line can become free.
    pub(super) fn remove(&mut self, table: &ViewTable, stack: &Stack, effects: &mut Effects) -> bool {
        if !self.knows(stack.searched.clone()) {
            self.lose_pages(
                stack.live.iter().map(|(_, page)| page).chain(&stack.dead).copied(),
                effects,
            );
            return false;
        }
        let mut freed: Vec<(Option<Layer>, u64)> = Vec::new();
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
                    freed.extend(gone.map(|(_, entry)| (view, entry.place())));
                }
                None => self.has_orphans = true,
            }
            self.drop_page(*dead, effects);
        }
        freed.sort_unstable();
        freed.dedup();
        effects.freed.extend(freed.iter().map(|(_, place)| place));
        for of_view in freed.chunk_by(|one, other| one.0 == other.0) {
            let Some(view) = of_view[0].0 else { continue };
            let key = stack.searched.start().in_layer(view);
            // Removal runs unasked, so a wrong count must not stop it.
            let blocks = self.counts(key.group, view).new.min(of_view.len() as u64);
            self.count_blocks(key, -(blocks as i64), effects);
        }
        true
    }

    /// Each view whose hidden blocks are counted anew in this stack, with its page and that of its parent.
    fn recounted(&self, table: &ViewTable, stack: &Stack) -> Vec<(Layer, [PageKey; 2])> {
        let views = stack
            .live
            .iter()
            .filter(|(view, page)| self.counts(page.chunk.group, *view).is_recounted);
        views
            .filter_map(|(view, page)| Some((*view, [*page, stack.own(table.parent(*view)?)?])))
            .collect()
    }

    /// What a record of type remove needs.
    pub(crate) fn needs_to_remove(&self, key: ChunkKey, pages: RangeInclusive<u8>) -> Needs {
        let table = self.views(key.group.volume);
        let mut needs = Needs::default();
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

    /// Applies a record of type remove.
    pub(super) fn remove_stacks(&mut self, key: ChunkKey, pages: RangeInclusive<u8>, effects: &mut Effects) {
        if !self.tables.removals.contains_key(&key.group) {
            return;
        }
        let table = self.views(key.group.volume).clone();
        // The position moves on only afterwards: a dead page is merged as it goes, and must count nothing as hidden.
        for at in self.stacks_in(key, pages.clone()) {
            let stack = self.stack(&table, at);
            self.remove(&table, &stack, effects);
        }
        let removal = self.tables.removals.get_mut(&key.group).expect("it was just found");
        removal.next = StackNumber::behind(key.page(*pages.end()));
        for at in self.stacks_in(key, pages) {
            let stack = self.stack(&table, at);
            for (view, pages) in self.recounted(&table, &stack) {
                let [Some(own), Some(parent)] = pages.map(|page| self.entries_of(Some(page))) else {
                    continue;
                };
                // What buffered changes hide is counted when they are merged (rule B5).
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

    /// Applies a record of type removed.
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
