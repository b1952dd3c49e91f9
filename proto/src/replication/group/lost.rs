//! Blocks whose newest version in some view is damaged on every member that has it (rule 37).
//!
//! When a view merges with a later one, the later one may have a good version of a lost block. The holder does not
//! know that. So the block stays *buried*: it counts as lost until a member shows a version above the old cut.
//! The same holds for a block that a comparison finds lost, while early writes may have replaced it.

use super::DirtyMap;
use crate::ids::{Layer, Version};
use crate::replication::limits::{BURIED_MAX, LOST_RUNS_MAX};
use crate::units::BlockRange;
use crate::views::ViewTable;

/// The lost blocks of a group, each in the view in which it was born.
pub(super) struct Lost {
    sure: DirtyMap,
    /// Blocks that are lost unless they have a version above the cut.
    buried: Vec<(Version, DirtyMap)>,
}

impl Lost {
    pub(super) fn new() -> Lost {
        Lost {
            sure: DirtyMap::new(LOST_RUNS_MAX),
            buried: Vec::new(),
        }
    }

    fn maps(&self) -> impl Iterator<Item = &DirtyMap> {
        std::iter::once(&self.sure).chain(self.buried.iter().map(|(_, blocks)| blocks))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sure.is_empty() && self.buried.is_empty()
    }

    pub(super) fn insert(&mut self, layer: Layer, range: BlockRange) {
        self.sure.insert(layer, range);
    }

    /// These blocks are lost, unless they were written since with a version above the cut.
    pub(super) fn bury(&mut self, cut: Version, layer: Layer, range: BlockRange) {
        if self.buried.len() < BURIED_MAX && self.buried.iter().all(|(known, _)| *known != cut) {
            self.buried.push((cut, DirtyMap::new(LOST_RUNS_MAX)));
        }
        let buried = self.buried.iter_mut().find(|(known, _)| *known == cut);
        buried.map_or(&mut self.sure, |(_, blocks)| blocks).insert(layer, range);
    }

    pub(super) fn remove(&mut self, layer: Layer, range: BlockRange) {
        self.sure.remove(layer, range);
        self.saw(layer, range, Version::MAX);
    }

    /// An in-sync member has this version of the blocks.
    pub(super) fn saw(&mut self, layer: Layer, range: BlockRange, version: Version) {
        self.buried.retain_mut(|(cut, blocks)| {
            if version > *cut {
                blocks.remove(layer, range);
            }
            !blocks.is_empty()
        });
    }

    /// Whether a block of the range is lost or buried in this view.
    pub(super) fn intersects(&self, layer: Layer, range: BlockRange) -> bool {
        self.maps().any(|blocks| blocks.intersects(layer, range))
    }

    /// The same in any view.
    pub(super) fn touches(&self, range: BlockRange) -> bool {
        self.maps().any(|blocks| blocks.intersects_any(range, |_| true))
    }

    /// Whether a block of the range is lost in this view, and not just buried.
    pub(super) fn is_sure(&self, layer: Layer, range: BlockRange) -> bool {
        self.sure.intersects(layer, range)
    }

    /// Gives the blocks of views that are gone to their heirs.
    pub(super) fn merge_views(&mut self, old: &ViewTable, new: &ViewTable) {
        let heir = |layer: Layer| new.view_of_layer(layer);
        for view in old.views() {
            let meets_later = || old.children(view.layer).any(|child| heir(child) == heir(view.layer));
            // Beyond the bound a block stays lost for sure. The next comparison corrects that.
            if self.sure.layers().any(|layer| layer == view.layer) && meets_later() && self.buried.len() < BURIED_MAX {
                let mut blocks = self.sure.clone();
                blocks.move_layers(|layer| (layer == view.layer).then_some(layer));
                self.sure.move_layers(|layer| (layer != view.layer).then_some(layer));
                self.buried.push((view.cut, blocks));
            }
        }
        self.sure.move_layers(heir);
        self.buried.retain_mut(|(_, blocks)| {
            blocks.move_layers(heir);
            !blocks.is_empty()
        });
    }
}
