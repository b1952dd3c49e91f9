//! A device in the snapshot model. It stores one index page for each layer that has been written.

use std::collections::{BTreeMap, BTreeSet};

use super::table::{GENERATION, HOLE, Layer, ORIGIN, Table, Version};

pub(super) const BLOCKS: usize = 2;
pub(super) type Page = [Version; BLOCKS];
/// Version of a view table: the generation of the holder that sent it, and that holder's table number.
pub(super) type Stamp = (u32, u32);

#[derive(Default)]
pub(super) struct Device {
    pub(super) seal: u32,
    pub(super) stamp: Stamp,
    pub(super) table: Table,
    /// The mark up to which the device has every version. The device serves reads of the snapshots whose cut is at or
    /// below it.
    pub(super) whole: Version,
    pages: BTreeMap<Layer, Page>,
    /// The pages whose removal is not durable yet, so that a power cut brings them back.
    pub(super) removed: BTreeMap<Layer, Page>,
    /// The removed pages whose removal meta has not stored a commit for, so that a faulty disk can bring them back
    /// unnoticed.
    pub(super) unreported: BTreeMap<Layer, Page>,
    /// Blocks that were copied from the origin after the last checkpoint.
    pub(super) fresh: BTreeSet<usize>,
}

impl Device {
    /// Returns the layer whose index page `view` reads: the newest page of the view itself, or else of its nearest
    /// ancestor that has one.
    fn layer_of(&self, view: Layer) -> Option<Layer> {
        let own = |view| {
            self.pages
                .keys()
                .copied()
                .rfind(|layer| self.table.owner(*layer) == Some(view))
        };
        self.table.path(view).find_map(own)
    }

    pub(super) fn shown(&self, view: Layer) -> Page {
        self.layer_of(view).map_or([HOLE; BLOCKS], |layer| self.pages[&layer])
    }

    /// Returns the blocks of `view` as lists and copies see them: inherited blocks count as never written (V13).
    pub(super) fn born(&self, view: Layer) -> Page {
        self.shown(view).map(|version| {
            if version > self.table.floor(view) {
                version
            } else {
                HOLE
            }
        })
    }

    /// The layers of the pages that no view reads.
    pub(super) fn pages_left(&self) -> Vec<Layer> {
        let is_dead = |layer: &Layer| self.table.owner(*layer).and_then(|view| self.layer_of(view)) != Some(*layer);
        self.pages.keys().copied().filter(is_dead).collect()
    }

    pub(super) fn remove(&mut self) {
        for layer in self.pages_left() {
            let page = self.pages.remove_entry(&layer);
            self.removed.extend(page);
            self.unreported.extend(page);
        }
    }

    pub(super) fn checkpoint(&mut self) {
        self.removed.clear();
        self.fresh.clear();
    }

    pub(super) fn lose_power(&mut self) {
        self.pages.append(&mut self.removed);
    }

    /// Loses the removals of which meta has not heard, as a disk that ignores flushes would.
    pub(super) fn lose_cleanup(&mut self) {
        self.pages.append(&mut self.unreported);
    }

    /// Loses the blocks that were copied from the origin since the last checkpoint, as a disk that ignores flushes
    /// would. No comparison of the members can notice that loss.
    pub(super) fn forget(&mut self) {
        for block in std::mem::take(&mut self.fresh) {
            self.pages
                .values_mut()
                .filter(|page| page[block] == ORIGIN)
                .for_each(|page| page[block] = HOLE);
        }
    }

    pub(super) fn drop_replica(&mut self) {
        self.pages.clear();
        self.unreported.clear();
        self.checkpoint();
    }

    pub(super) fn set_table(&mut self, stamp: Stamp, table: Table, whole: Version) {
        (self.stamp, self.table, self.whole) = (stamp, table, whole);
        self.removed.clear();
    }

    /// Applies a write or a copy by rules 13 and 21, and V1 to V5.
    pub(super) fn put(&mut self, view: Layer, block: usize, version: Version, is_resync: bool) {
        let had = self.born(view)[block];
        if version == had || (version < had && !(is_resync && had / GENERATION < self.seal)) {
            return;
        }
        self.remove();
        self.removed.clear();
        // A disk that loses the removal loses this write too, which is the subject of the model of faulty disks.
        self.unreported.clear();
        let new = match self.table.views[&view].parent {
            Some(parent) if version == HOLE => self.shown(parent)[block],
            _ => version,
        };
        let page = self.shown(view);
        self.pages.retain(|layer, _| self.table.owner(*layer) != Some(view));
        self.pages.insert(view, page);
        for (layer, other) in &mut self.pages {
            let descends = |owner| self.table.path(owner).any(|ancestor| ancestor == view);
            if other[block] == page[block] && self.table.owner(*layer).is_some_and(descends) {
                other[block] = new;
            }
        }
        self.fresh.extend((version == ORIGIN).then_some(block));
    }
}
