//! Per-view space accounting: how many data blocks each view has, and how many its deletion would free.

use std::collections::BTreeSet;

use cairn_proto::ids::{GroupId, Layer};
use cairn_proto::views::ViewTable;

use crate::store::api::{CompressedUsage, ViewUsage};
use crate::store::index::change::MergeCounts;
use crate::store::index::chunk::{ChunkKey, PageKey};
use crate::store::index::{Effects, Index};

/// Data block counts of one snapshot, or of the live volume state, in one replica. Taking a snapshot does not change
/// any count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Counts {
    /// Number of allocated data blocks that were written in this snapshot or live volume state, rather than inherited
    /// from an older snapshot.
    pub(crate) new: u64,
    /// Number of the parent snapshot's own blocks that this snapshot or live volume state has overwritten or discarded.
    /// Deleting the parent would free them if this is its only child.
    pub(crate) hidden: u64,
    /// Whether `hidden`, the number of overwritten parent blocks, is being recounted after a snapshot deletion. If so,
    /// it covers only the index pages that the background cleanup has reached. A recount is needed when this snapshot
    /// or its parent has taken over the deleted snapshot's blocks.
    pub(crate) is_recounted: bool,
    /// The part of the `new` blocks that is compressed.
    pub(crate) compressed: CompressedUsage,
}

/// The compressed data of all views on a device.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CompressedTotal {
    pub(crate) usage: CompressedUsage,
    /// Number of views that have any.
    pub(crate) views: usize,
}

impl CompressedTotal {
    /// Accounts for a view whose usage changes from `old` to `new`.
    fn replace(&mut self, old: CompressedUsage, new: CompressedUsage) {
        let views = |usage| usize::from(usage != CompressedUsage::default());
        self.usage = self.usage.plus(new).minus(old);
        self.views = self.views + views(new) - views(old);
    }
}

// The arithmetic saturates, because index pages that are lost during replay leave the counts inexact.
impl CompressedUsage {
    pub(super) fn plus(self, other: CompressedUsage) -> CompressedUsage {
        CompressedUsage {
            blocks: self.blocks.saturating_add(other.blocks),
            containers: self.containers.saturating_add(other.containers),
        }
    }

    fn minus(self, other: CompressedUsage) -> CompressedUsage {
        CompressedUsage {
            blocks: self.blocks.saturating_sub(other.blocks),
            containers: self.containers.saturating_sub(other.containers),
        }
    }
}

impl Index {
    pub(crate) fn compressed(&self) -> CompressedTotal {
        self.compressed
    }

    /// Returns the amount of compressed data in the replica of `group`.
    pub(crate) fn compressed_in(&self, group: GroupId) -> CompressedUsage {
        let views = self.layers.range((group, Layer(0))..=(group, Layer(u32::MAX)));
        views.fold(CompressedUsage::default(), |sum, (_, counts)| {
            sum.plus(counts.compressed)
        })
    }

    /// Restores a view's compressed counts from a checkpoint. Returns `false` for an unknown view or a duplicate.
    pub(super) fn restore_compressed(&mut self, group: GroupId, view: Layer, usage: CompressedUsage) -> bool {
        let held = self.layers.get(&(group, view));
        let is_valid = held.is_some_and(|counts| counts.compressed == CompressedUsage::default());
        self.change_counts(group, view, |counts| counts.compressed = usage);
        is_valid
    }

    /// Updates the compressed counts of the view that the layer of `key` belongs to, if there still is one.
    pub(super) fn count_compressed(&mut self, key: ChunkKey, added: CompressedUsage, removed: CompressedUsage) {
        if added != removed
            && self.has_replica(key.group)
            && let Some(view) = self.views(key.group.volume).view_of_layer(key.layer)
        {
            self.change_counts(key.group, view, |counts| {
                counts.compressed = counts.compressed.plus(added).minus(removed)
            });
        }
    }

    /// Lowers the compressed counts of the view that the layer of `key` belongs to.
    pub(super) fn count_released(&mut self, key: ChunkKey, released: CompressedUsage) {
        self.count_compressed(key, CompressedUsage::default(), released);
    }

    pub(super) fn counts(&self, group: GroupId, view: Layer) -> Counts {
        self.layers.get(&(group, view)).copied().unwrap_or_default()
    }

    pub(super) fn change_counts(&mut self, group: GroupId, view: Layer, change: impl FnOnce(&mut Counts)) {
        let counts = self.layers.entry((group, view)).or_default();
        let old = counts.compressed;
        change(counts);
        self.compressed.replace(old, counts.compressed);
        if *counts == Counts::default() {
            self.layers.remove(&(group, view));
        }
    }

    /// Removes and returns the block counts of all views (snapshots and writable head) in the replica of `group`.
    pub(super) fn take_counts(&mut self, group: GroupId) -> Vec<(Layer, Counts)> {
        let all = self.layers.range((group, Layer(0))..=(group, Layer(u32::MAX)));
        let all: Vec<_> = all.map(|((_, view), counts)| (*view, *counts)).collect();
        for (view, _) in &all {
            self.change_counts(group, *view, |counts| *counts = Counts::default());
        }
        all
    }

    /// Adds `delta` to the data block counts of the replica and of the view (snapshot or writable head) that `key`
    /// belongs to.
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

    /// Updates the per-snapshot block counts after buffered small writes of chunk `key` were merged into its index
    /// pages. Snapshots may have been taken or deleted since the writes. Merges run in the background, so a wrong count
    /// is clamped rather than treated as an error.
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

    /// Adds `delta` to the count of parent snapshot blocks that have been overwritten or discarded by the snapshot or
    /// live volume that owns index page `at`. Saturates, because lost index pages may have left the count too low.
    pub(super) fn count_hidden(&mut self, at: PageKey, delta: i64) {
        let ChunkKey { group, layer, .. } = at.chunk;
        if delta != 0 && !(self.awaits_removal(at) && self.counts(group, layer).is_recounted) {
            self.change_counts(group, layer, |counts| {
                counts.hidden = counts.hidden.saturating_add_signed(delta)
            });
        }
    }

    /// Transfers the block counts of deleted snapshots to their children in `merged`, which take over their blocks.
    /// This invalidates some counts of overwritten parent blocks; they are reset here and recounted by the background
    /// cleanup of the deleted snapshots.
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
                counts.new += old.new;
                counts.hidden = old.hidden;
                counts.compressed = counts.compressed.plus(old.compressed);
            });
        }
        for view in recounted {
            self.change_counts(group, view, |counts| (counts.hidden, counts.is_recounted) = (0, true));
        }
        self.replicas.get_mut(&group).expect("only replicas are counted").blocks = blocks;
    }

    /// Returns the block usage of each view (snapshot or writable head) in the replica of `group`. See
    /// [`Store::usage`](crate::store::Store::usage).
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

/// Returns the views whose count of overwritten parent blocks must be recomputed after a snapshot deletion: those in
/// `merged`, which have taken over a deleted snapshot's blocks, and their children.
pub(crate) fn recounted_views(table: &ViewTable, merged: &BTreeSet<Layer>) -> impl Iterator<Item = Layer> {
    let views = table.views().iter();
    views
        .filter(|view| merged.contains(&view.layer) || view.parent.is_some_and(|parent| merged.contains(&parent)))
        .map(|view| view.layer)
}
