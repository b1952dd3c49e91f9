//! Applies block changes in a volume that has a view table (snapshots), following rules V1 to V3 and V7.
//!
//! A request that needs a lost index page is refused. During replay, however, a page that a record needed may turn out
//! to be lost:
//! 1. The record replaces block `e` of a snapshot, also in the head's page. The device block of `e` is reused for other
//!    data.
//! 2. Replay cannot read the snapshot's page, and so does not know what to replace.
//! 3. The head still refers to `e`, and frees the other data when `e` is overwritten.
//!
//! To prevent this, replay also marks as lost every page that such a record may have changed.

use std::ops::Range;

use cairn_proto::block::ApplyMode;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{Layer, Version};
use cairn_proto::planted::Planted;
use cairn_proto::views::ViewTable;

use crate::store::InlineVec;
use crate::store::format::entry::{Entry, UniformHole};
use crate::store::format::record::{BlockMove, Target};
use crate::store::index::chunk::{PageKey, slot_of};
use crate::store::index::containers::RemovedEntries;
use crate::store::index::pages::Edit;
use crate::store::index::stack::Stack;
use crate::store::index::visible::Entries;
use crate::store::index::{Effects, HoleEffect, Index, pages_of};
use crate::store::limits::{LEAVES_PER_CHANGE, PAGE_ENTRIES};

/// New content for a range of blocks in a snapshot or in the live volume. Content with write version zero reverts a
/// block, so that it is inherited from the parent snapshot again.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Put<'a> {
    /// One index entry per block, applied regardless of the existing versions.
    Entries(&'a [Entry]),
    /// Zeroes or discards the blocks. The `ApplyMode` decides, by comparing write versions, which existing blocks may
    /// be replaced.
    Hole(UniformHole, ApplyMode),
}

/// A range of slots in an index page that all change from `old` to `new`. Always a single slot if data is involved.
#[derive(Clone, Debug)]
struct Replacement {
    slots: Range<usize>,
    old: Entry,
    new: Entry,
}

/// The part of a block change (`Put`) that falls within one index page (256 blocks).
struct PagePut<'a> {
    table: &'a ViewTable,
    /// Key of the affected index page. Its `layer` field identifies the snapshot or live volume state being written.
    at: PageKey,
    slots: Range<usize>,
    put: Put<'a>,
}

impl Put<'_> {
    pub(crate) fn reverts(self) -> bool {
        match self {
            Put::Entries(entries) => entries.iter().any(|entry| entry.version() == Version::ZERO),
            Put::Hole(hole, _) => hole.version == Version::ZERO,
        }
    }
}

impl<'a> PagePut<'a> {
    fn all(table: &'a ViewTable, at: Target, put: Put<'a>) -> impl Iterator<Item = PagePut<'a>> {
        pages_of(at.range).map(move |(page, blocks)| PagePut {
            table,
            at: at.key().page(page),
            slots: slot_of(blocks.start)..slot_of(blocks.start) + blocks.len(),
            put: match put {
                Put::Entries(all) => Put::Entries(&all[(blocks.start - at.range.start()) as usize..][..blocks.len()]),
                hole @ Put::Hole(..) => hole,
            },
        })
    }

    fn view(&self) -> Layer {
        self.at.chunk.layer
    }

    /// Computes which entries of the index page this change replaces, including entries inherited from older snapshots.
    /// Returns `None` if an index page needed to decide that is lost.
    fn replaced(&self, index: &Index, stack: &Stack) -> Option<InlineVec<Replacement>> {
        let table = self.table;
        let view = self.view();
        let held = index.entries_of(stack.read_by(table, view))?;
        let parent = table.parent(view).filter(|_| self.put.reverts());
        let inherited = index.entries_of(parent.and_then(|parent| stack.read_by(table, parent)))?;
        let born_above = table.born_above(view);
        let is_uniform = held.is_uniform() && inherited.is_uniform() && matches!(self.put, Put::Hole(..));
        let replaced = runs(self.slots.clone(), is_uniform).filter_map(|slots| {
            let old = held.get(slots.start);
            let new = match self.put {
                Put::Entries(entries) => entries[slots.start - self.slots.start],
                Put::Hole(hole, apply) if apply.applies(old.if_above(born_above).version(), hole.version) => {
                    hole.entry()
                }
                Put::Hole(..) => return None,
            };
            let new = if new.version() == Version::ZERO {
                inherited.get(slots.start)
            } else {
                new
            };
            (new != old).then_some(Replacement { slots, old, new })
        });
        Some(replaced.collect())
    }
}

impl Index {
    /// Writes `put` to the blocks `at` of a snapshot or of the live volume, and propagates it to the descendants that
    /// inherit these blocks.
    pub(super) fn put(&mut self, at: &Target, put: Put<'_>, effects: &mut Effects) {
        let table = self.views(at.group.volume).clone();
        for put in PagePut::all(&table, *at, put) {
            if self.put_in_place(&put, effects) {
                continue;
            }
            let Some(stack) = self.prepare(&table, put.at, put.put.reverts(), effects) else {
                continue;
            };
            match put.replaced(self, &stack) {
                Some(replaced) if replaced.is_empty() => {}
                Some(replaced) => self.replace(&put, &stack, &replaced, effects),
                None => {
                    let above = stack.descendants(&table, at.layer).map(|(_, page)| page);
                    self.mark_pages_lost(above.chain([stack.own(at.layer).unwrap_or(put.at)]), effects);
                }
            }
        }
    }

    /// Fast path for writing data into an index page of the volume's writable head that is already dirty. Returns
    /// `false`, without changing anything, for any other change.
    fn put_in_place(&mut self, put: &PagePut<'_>, effects: &mut Effects) -> bool {
        let Put::Entries(entries) = put.put else { return false };
        let is_data = !put.put.reverts() && entries.iter().all(|entry| entry.data_place().is_some());
        if !is_data || !self.is_plain_head(put.table, put.at) {
            return false;
        }
        let Some(chunk) = self.chunks.get_mut(&put.at.chunk) else {
            return false;
        };
        let Some(page) = chunk.changed_page(put.at.page, self.epoch) else {
            return false;
        };
        let exchanged = put.slots.clone().zip(entries).map(|(slot, &new)| Replacement {
            slots: slot..slot + 1,
            old: std::mem::replace(&mut page[slot], new),
            new,
        });
        let replaced: InlineVec<Replacement> = exchanged.filter(|one| one.old != one.new).collect();
        chunk.newest = entries
            .iter()
            .fold(chunk.newest, |newest, entry| newest.max(entry.version()));
        self.account(put, &replaced, effects);
        true
    }

    /// Removes the index pages that deleted snapshots still have for the same blocks as `at`, before these blocks
    /// change. Otherwise the background cleanup could free a block twice (rule V5). Returns the pages that the
    /// remaining snapshots and the live volume have for these blocks, or `None` if an index leaf that lists them is
    /// lost.
    pub(super) fn prepare(
        &mut self,
        table: &ViewTable,
        at: PageKey,
        takes_back: bool,
        effects: &mut Effects,
    ) -> Option<Stack> {
        let stack = self.stack_to_change(table, at, takes_back);
        (self.planted.is(Planted::ChangeBeforeRemove) || self.remove(table, &stack, effects)).then_some(stack)
    }

    fn replace(&mut self, put: &PagePut<'_>, stack: &Stack, replaced: &[Replacement], effects: &mut Effects) {
        let table = put.table;
        let view = put.view();
        let source = stack.read_by(table, view);
        if source != Some(put.at) {
            coverage::hit_if(source.is_some(), Mark::InheritedPageCopied);
            self.copy_page(source, put.at, effects);
            if let Some(own) = stack.own(view) {
                self.drop_page(own, effects);
            }
        }
        let edits: InlineVec<Edit> = replaced.iter().map(|one| (one.slots.clone(), one.new)).collect();
        self.edit_page(put.at, &edits, effects);
        self.account(put, replaced, effects);
        if !self.planted.is(Planted::RepairSkipsDescendants) {
            for (descendant, page) in stack.descendants(table, view) {
                self.propagate(put, (descendant, page), replaced, effects);
            }
        }
    }

    /// Updates used space and block counts for the index entries in `replaced`, which a write has overwritten. Blocks
    /// inherited from an older snapshot are not freed, since they still belong to it (rule V2). Those inherited from
    /// the direct parent are counted in `hidden`.
    fn account(&mut self, put: &PagePut<'_>, replaced: &[Replacement], effects: &mut Effects) {
        let born_above = put.table.born_above(put.view());
        let own = |entry: Entry| entry.if_above(born_above).data_place();
        let of_parent = |entry: Entry| {
            let is_inherited = entry.data_place().is_some() && own(entry).is_none();
            i64::from(is_inherited && put.table.view_of_version(entry.version()) == put.table.parent(put.view()))
        };
        let mut blocks = 0;
        let mut hidden = 0;
        let mut removed = RemovedEntries::default();
        for &Replacement { old, new, .. } in replaced {
            if own(old).is_some() || self.planted.is(Planted::SharedBlockFreed) {
                removed.add(old, effects);
            }
            effects.used.extend(own(new));
            blocks += born_data(new, born_above) - born_data(old, born_above);
            hidden += of_parent(old) - of_parent(new);
        }
        let page = || {
            self.entries_of(Some(put.at))
                .expect("the page was just changed")
                .plain()
        };
        let released = removed.free_containers(page, self.planted, effects);
        self.count_released(put.at.chunk, released);
        self.count_blocks(put.at.chunk, blocks, effects);
        self.count_hidden(put.at, hidden);
    }

    /// Merges the small writes buffered for index page `page` into it and returns its entries. Called before the blocks
    /// that the page inherits from a snapshot are changed. Without the merge, the outdated entries under the buffered
    /// writes would differ from the parent snapshot's page and be miscounted (rule B5).
    pub(super) fn merged_entries(&mut self, page: PageKey, effects: &mut Effects) -> Option<Entries<'_>> {
        if self.entries_of(Some(page))?.has_changes() {
            self.merge(page.chunk, 1 << page.page, effects);
        }
        self.entries_of(Some(page))
    }

    /// Applies the changes `replaced`, made to a snapshot, also to the index page of a descendant, wherever that page
    /// has inherited the old entries. A repair of a snapshot thus reaches all later snapshots and the live volume if
    /// they share the block (rule V1).
    fn propagate(
        &mut self,
        put: &PagePut<'_>,
        (descendant, page): (Layer, PageKey),
        replaced: &[Replacement],
        effects: &mut Effects,
    ) {
        let Some(held) = self.merged_entries(page, effects) else {
            return self.mark_pages_lost([page], effects);
        };
        let born_above = put.table.born_above(put.view());
        let hidden = replaced.iter().filter(|one| held.get(one.slots.start) != one.old);
        let hidden = hidden
            .map(|one| born_data(one.new, born_above) - born_data(one.old, born_above))
            .sum();
        let edits = inherited_edits(held, replaced);
        self.edit_page(page, &edits, effects);
        if put.table.parent(descendant) == Some(put.view()) {
            self.count_hidden(page.in_layer(descendant), hidden);
        }
    }

    /// Applies a compaction move in a volume with snapshots: updates the device locations of the moved blocks in every
    /// index page that shares them (rule V7).
    pub(super) fn move_shared(&mut self, at: &Target, moves: &[BlockMove], effects: &mut Effects) {
        let table = self.views(at.group.volume).clone();
        for (page, blocks) in pages_of(at.range) {
            let Some(stack) = self.prepare(&table, at.key().page(page), false, effects) else {
                continue;
            };
            let moves = &moves[(blocks.start - at.range.start()) as usize..][..blocks.len()];
            let mut is_found = vec![false; moves.len()];
            for page in stack
                .descendants(&table, at.layer)
                .map(|(_, page)| page)
                .chain(stack.own(at.layer))
            {
                let Some(held) = self.merged_entries(page, effects) else {
                    self.mark_pages_lost([page], effects);
                    continue;
                };
                let mut edits = Vec::new();
                for ((slot, moved), is_found) in (slot_of(blocks.start)..).zip(moves).zip(&mut is_found) {
                    if held.get(slot).raw_place() == Some(moved.from) {
                        *is_found = true;
                        edits.push((slot..slot + 1, held.get(slot).moved_to(moved.to)));
                    }
                }
                self.edit_page(page, &edits, effects);
            }
            for (moved, _) in moves.iter().zip(is_found).filter(|(_, is_found)| *is_found) {
                effects.freed.push(moved.from);
                effects.used.push(moved.to);
            }
        }
    }

    /// Returns the number of index pages that may share the blocks of page `at`: that page itself, plus the pages of
    /// later snapshots or the writable head that inherit from it. Considers only index leaves in memory.
    pub(crate) fn sharing_pages(&self, at: PageKey) -> usize {
        let table = self.views(at.chunk.group.volume);
        1 + self
            .stack_to_change(table, at, false)
            .descendants(table, at.chunk.layer)
            .count()
    }

    /// Computes the effect on space of setting the blocks `at` to the absent or zero state `hole`, in a volume with
    /// snapshots. Returns `None` if no block is replaced. All required index pages must be in memory.
    pub(crate) fn cost_of_hole(&self, at: &Target, hole: UniformHole, apply: ApplyMode) -> Option<HoleEffect> {
        let table = self.views(at.group.volume);
        let born_above = table.born_above(at.layer);
        let mut cost = HoleEffect::default();
        let mut layers = Vec::new();
        for put in PagePut::all(table, *at, Put::Hole(hole, apply)) {
            let stack = self.stack_to_change(table, put.at, put.put.reverts());
            let replaced = put
                .replaced(self, &stack)
                .expect("pages are loaded before they are used");
            if replaced.is_empty() {
                continue;
            }
            for old in replaced.iter().map(|one| one.old.if_above(born_above)) {
                cost.data += u32::from(old.raw_place().is_some());
                cost.compressed += u32::from(old.is_compressed());
            }
            let own = (at.layer, stack.read_by(table, at.layer), stack.own(at.layer).is_some());
            let above = stack
                .descendants(table, at.layer)
                .map(|(view, page)| (view, Some(page), true));
            for (view, page, is_own) in above.chain([own]) {
                let held = self.entries_of(page).expect("pages are loaded before they are used");
                let edits = inherited_edits(held, &replaced);
                let same = edits
                    .iter()
                    .filter(|(_, new)| *new == edits[0].1)
                    .map(|(slots, _)| slots.len());
                let stays_page = (1..PAGE_ENTRIES as usize).contains(&same.sum());
                cost.pages += u32::from(stays_page || held.has_changes());
                cost.new_pages += u32::from(stays_page && (held.is_uniform() || !is_own));
                layers.push(page.filter(|_| view != at.layer).map_or(view, |page| page.chunk.layer));
            }
        }
        layers.sort_unstable();
        layers.dedup();
        cost.pages += (layers.len() as u32).checked_sub(1)? * LEAVES_PER_CHANGE;
        Some(cost)
    }
}

/// Returns the edits that carry the changes `replaced` over to an index page with the entries `held`. A slot is edited
/// only if it still has the old entry, which means that it is inherited.
fn inherited_edits(held: Entries<'_>, replaced: &[Replacement]) -> Vec<Edit> {
    let mut edits = Vec::new();
    for one in replaced {
        let same = runs(one.slots.clone(), held.is_uniform()).filter(|slots| held.get(slots.start) == one.old);
        edits.extend(same.map(|slots| (slots, one.new)));
    }
    edits
}

/// Yields `slots` as one range if `is_uniform`, and otherwise slot by slot. Zeroing or discarding an index page whose
/// entries are all equal thus has no per-block cost.
fn runs(slots: Range<usize>, is_uniform: bool) -> impl Iterator<Item = Range<usize>> {
    let step = if is_uniform { slots.len() } else { 1 };
    slots.step_by(step).map(move |slot| slot..slot + step)
}

/// Returns 1 if `entry` has data that is not inherited from a snapshot, and otherwise 0. `born_above` is the version of
/// the last write included in the preceding snapshot.
fn born_data(entry: Entry, born_above: Version) -> i64 {
    i64::from(entry.if_above(born_above).data_place().is_some())
}
