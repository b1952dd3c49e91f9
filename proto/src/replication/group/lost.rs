//! Tracks lost blocks: those whose newest version in some view (a snapshot or the writable head) is damaged on every
//! member that has it (rule 37).
//!
//! When a snapshot is deleted, its blocks pass to the following view. That view may have overwritten a lost block with
//! a good version, but the holder does not know. The block is therefore *presumed* lost: it counts as lost until a
//! member reports a version newer than any in the deleted snapshot. This also applies to a block that a replica
//! comparison finds lost while concurrent guest writes may have replaced it.

use super::DirtyMap;
use crate::ids::{Layer, Version};
use crate::replication::limits::{BURIED_MAX, LOST_RUNS_MAX};
use crate::units::BlockRange;
use crate::views::ViewTable;

/// The blocks of a group whose newest version no replica can read, each recorded under the snapshot or head in which it
/// was written.
pub(super) struct LostBlocks {
    definite: DirtyMap,
    /// Blocks that no replica could read but that may have been overwritten since, grouped by a version bound. If a
    /// member reports a version above the bound, the block was overwritten and is not lost.
    presumed: Vec<(Version, DirtyMap)>,
}

impl LostBlocks {
    pub(super) fn new() -> LostBlocks {
        LostBlocks {
            definite: DirtyMap::new(LOST_RUNS_MAX),
            presumed: Vec::new(),
        }
    }

    fn maps(&self) -> impl Iterator<Item = &DirtyMap> {
        std::iter::once(&self.definite).chain(self.presumed.iter().map(|(_, blocks)| blocks))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.definite.is_empty() && self.presumed.is_empty()
    }

    pub(super) fn insert(&mut self, layer: Layer, range: BlockRange) {
        self.definite.insert(layer, range);
    }

    /// Marks blocks as presumed lost (unreadable on every replica), until a member reports a version of them above
    /// `cut`, which shows that they were overwritten since.
    pub(super) fn presume_lost(&mut self, cut: Version, layer: Layer, range: BlockRange) {
        if self.presumed.len() < BURIED_MAX && self.presumed.iter().all(|(known, _)| *known != cut) {
            self.presumed.push((cut, DirtyMap::new(LOST_RUNS_MAX)));
        }
        let buried = self.presumed.iter_mut().find(|(known, _)| *known == cut);
        buried
            .map_or(&mut self.definite, |(_, blocks)| blocks)
            .insert(layer, range);
    }

    pub(super) fn remove(&mut self, layer: Layer, range: BlockRange) {
        self.definite.remove(layer, range);
        self.observe_version(layer, range, Version::MAX);
    }

    /// Records that an in-sync member has `version` of these blocks. Blocks that were only presumed lost at a lower
    /// version have been overwritten since, and are no longer treated as lost.
    pub(super) fn observe_version(&mut self, layer: Layer, range: BlockRange, version: Version) {
        self.presumed.retain_mut(|(cut, blocks)| {
            if version > *cut {
                blocks.remove(layer, range);
            }
            !blocks.is_empty()
        });
    }

    /// Returns true if a block of `range` is known or presumed to be lost (unreadable on every replica) in the snapshot
    /// or head `layer`.
    pub(super) fn intersects(&self, layer: Layer, range: BlockRange) -> bool {
        self.maps().any(|blocks| blocks.intersects(layer, range))
    }

    /// Returns true if a block of `range` is known or presumed to be lost (unreadable on every replica) in any snapshot
    /// or the head.
    pub(super) fn touches(&self, range: BlockRange) -> bool {
        self.maps().any(|blocks| blocks.intersects_any(range, |_| true))
    }

    /// Returns true if a block of `range` is definitely lost (unreadable on every replica) in the snapshot or head
    /// `layer`. Excludes blocks that may have been overwritten since they were found lost.
    pub(super) fn is_definite(&self, layer: Layer, range: BlockRange) -> bool {
        self.definite.intersects(layer, range)
    }

    /// Moves the lost (unreadable) blocks of snapshots that were deleted between the tables `old` and `new` to the
    /// snapshot or head that inherits their blocks.
    pub(super) fn merge_views(&mut self, old: &ViewTable, new: &ViewTable) {
        let heir = |layer: Layer| new.view_of_layer(layer);
        for view in old.views() {
            let meets_later = || old.children(view.layer).any(|child| heir(child) == heir(view.layer));
            // Beyond `BURIED_MAX`, blocks stay marked as definitely lost. The next comparison corrects that.
            if self.definite.layers().any(|layer| layer == view.layer)
                && meets_later()
                && self.presumed.len() < BURIED_MAX
            {
                let mut blocks = self.definite.clone();
                blocks.move_layers(|layer| (layer == view.layer).then_some(layer));
                self.definite
                    .move_layers(|layer| (layer != view.layer).then_some(layer));
                self.presumed.push((view.cut, blocks));
            }
        }
        self.definite.move_layers(heir);
        self.presumed.retain_mut(|(_, blocks)| {
            blocks.move_layers(heir);
            !blocks.is_empty()
        });
    }
}
