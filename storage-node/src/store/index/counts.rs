//! Per-view space accounting: how many data blocks each view has, and how many its deletion would free.

use std::collections::BTreeSet;

use cairn_proto::ids::{GroupId, Layer};
use cairn_proto::views::ViewTable;

use crate::store::api::ViewUsage;
use crate::store::index::change::MergeCounts;
use crate::store::index::chunk::{ChunkKey, PageKey};
use crate::store::index::{Effects, Index};

/// Data block counts of one view in one replica. Taking a snapshot does not change any count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Counts {
    /// Number of blocks written in this view and not yet freed.
    pub(crate) new: u64,
    /// Number of blocks written in the parent view that this view has overwritten or discarded.
    pub(crate) hidden: u64,
    /// Whether `hidden` is being recounted after this view or its parent absorbed a deleted view. If so, it covers only
    /// the pages that the removal scan has passed.
    pub(crate) is_recounted: bool,
}

impl Index {
    pub(super) fn counts(&self, group: GroupId, view: Layer) -> Counts {
        self.layers.get(&(group, view)).copied().unwrap_or_default()
    }

    pub(super) fn change_counts(&mut self, group: GroupId, view: Layer, change: impl FnOnce(&mut Counts)) {
        let counts = self.layers.entry((group, view)).or_default();
        change(counts);
        if *counts == Counts::default() {
            self.layers.remove(&(group, view));
        }
    }

    /// Removes and returns the block counts of all views in the replica of `group`.
    pub(super) fn take_counts(&mut self, group: GroupId) -> Vec<(Layer, Counts)> {
        let all = self.layers.range((group, Layer(0))..=(group, Layer(u32::MAX)));
        let all: Vec<_> = all.map(|((_, view), counts)| (*view, *counts)).collect();
        for (view, _) in &all {
            self.layers.remove(&(group, *view));
        }
        all
    }

    /// Adds `delta` to the data block counts of the replica and the view that `key` belongs to.
    pub(super) fn count_blocks(&mut self, key: ChunkKey, delta: i64, effects: &mut Effects) {
        if delta == 0 {
            return;
        }
        let Some(replica) = self.replicas.get_mut(&key.group) else {
            return;
        };
        let mut add = |count: &mut u64| match count.checked_add_signed(delta) {
            Some(changed) => *count = changed,
            None => effects.miscounted = Some(key.group),
        };
        add(&mut replica.blocks);
        self.change_counts(key.group, key.layer, |counts| add(&mut counts.new));
    }

    /// Updates the view's block counts after buffered changes of chunk `key` were merged. The view table may have
    /// changed since the writes. Merges run in the background, so a wrong count is clamped rather than treated as an
    /// error.
    pub(super) fn count_merges(&mut self, key: ChunkKey, merges: MergeCounts, effects: &mut Effects) {
        if merges.freed == 0 && merges.hidden.is_empty() {
            return;
        }
        let table = self.views(key.group.volume).clone();
        let Some(view) = table.view_of_layer(key.layer).filter(|_| self.has_replica(key.group)) else {
            return;
        };
        let (key, freed) = (key.in_layer(view), merges.freed.min(self.counts(key.group, view).new));
        self.count_blocks(key, -(freed as i64), effects);
        for (page, version) in merges.hidden {
            let is_of_parent = table.parent(view).is_some() && table.view_of_version(version) == table.parent(view);
            self.count_hidden(key.page(page), is_of_parent.into());
        }
    }

    /// Adds `delta` to the number of parent blocks hidden by the view of page `at`. Saturates, because lost pages may
    /// have left the count too low.
    pub(super) fn count_hidden(&mut self, at: PageKey, delta: i64) {
        let ChunkKey { group, layer, .. } = at.chunk;
        if delta != 0 && !(self.awaits_removal(at) && self.counts(group, layer).is_recounted) {
            self.change_counts(group, layer, |counts| {
                counts.hidden = counts.hidden.saturating_add_signed(delta)
            });
        }
    }

    /// Transfers the block counts of deleted views to the views in `merged`, which inherit their blocks. The removal
    /// scan restarts, and recounts the hidden blocks.
    pub(super) fn merge_counts(&mut self, group: GroupId, table: &ViewTable, merged: &BTreeSet<Layer>) {
        let mut recounted: Vec<Layer> = recounted_views(table, merged).collect();
        let mut blocks = 0;
        for (layer, old) in self.take_counts(group) {
            let Some(view) = table.view_of_layer(layer) else {
                continue;
            };
            blocks += old.new;
            recounted.extend(old.is_recounted.then_some(view));
            self.change_counts(group, view, |counts| {
                (counts.new, counts.hidden) = (counts.new + old.new, old.hidden)
            });
        }
        for view in recounted {
            self.change_counts(group, view, |counts| (counts.hidden, counts.is_recounted) = (0, true));
        }
        self.replicas.get_mut(&group).expect("only replicas are counted").blocks = blocks;
    }

    /// See [`Store::usage`](crate::store::Store::usage).
    pub(crate) fn usage(&self, group: GroupId) -> Vec<ViewUsage> {
        let table = self.views(group.volume);
        let usage = |view: Layer| {
            let new = self.counts(group, view).new;
            let mut children = table.children(view);
            let exclusive = match (children.next(), children.next()) {
                (None, _) => new,
                (Some(heir), None) => self.counts(group, heir).hidden.min(new),
                (Some(_), Some(_)) => 0,
            };
            ViewUsage { view, new, exclusive }
        };
        table.views().iter().map(|view| usage(view.layer)).collect()
    }
}

/// Returns the views whose hidden blocks must be recounted: those in `merged`, and their children.
pub(crate) fn recounted_views(table: &ViewTable, merged: &BTreeSet<Layer>) -> impl Iterator<Item = Layer> {
    let views = table.views().iter();
    views
        .filter(|view| merged.contains(&view.layer) || view.parent.is_some_and(|parent| merged.contains(&parent)))
        .map(|view| view.layer)
}
