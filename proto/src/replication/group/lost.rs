//! Tracks lost blocks: those whose newest version in some view is damaged on every member that has it (rule 37).
//!
//! When a view merges with a later one, the later one may have a good version of a lost block, but the holder does not
//! know that. The block is therefore kept as *buried*: it counts as lost until a member reports a version above the old
//! cut. This also applies to a block that a comparison finds lost while early writes may have replaced it.

use super::DirtyMap;
use crate::ids::{Layer, Version};
use crate::replication::limits::{BURIED_MAX, LOST_RUNS_MAX};
use crate::units::BlockRange;
use crate::views::ViewTable;

/// The lost blocks of a group, each recorded under the view in which it was written.
pub(super) struct LostBlocks {
    definite: DirtyMap,
    /// Blocks that are presumed lost, keyed by a cut. A version above the cut proves that a block was overwritten
    /// since.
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

    /// Marks blocks as presumed lost, until a member reports a version of them above `cut`.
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

    /// Records that an in-sync member has `version` of these blocks, which clears those presumed lost below that
    /// version.
    pub(super) fn observe_version(&mut self, layer: Layer, range: BlockRange, version: Version) {
        self.presumed.retain_mut(|(cut, blocks)| {
            if version > *cut {
                blocks.remove(layer, range);
            }
            !blocks.is_empty()
        });
    }

    /// Returns true if a block of `range` is lost or presumed lost in the view `layer`.
    pub(super) fn intersects(&self, layer: Layer, range: BlockRange) -> bool {
        self.maps().any(|blocks| blocks.intersects(layer, range))
    }

    /// Returns true if a block of `range` is lost or presumed lost in any view.
    pub(super) fn touches(&self, range: BlockRange) -> bool {
        self.maps().any(|blocks| blocks.intersects_any(range, |_| true))
    }

    /// Returns true if a block of `range` is definitely lost in the view `layer`, not just presumed lost.
    pub(super) fn is_definite(&self, layer: Layer, range: BlockRange) -> bool {
        self.definite.intersects(layer, range)
    }

    /// Moves the lost blocks of views that were deleted between `old` and `new` to the views that inherit their blocks.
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
