//! Checks each view (head or snapshot) of a store against the model: a view must show the blocks written in it and in
//! its ancestors.

use cairn_proto::block::{BlockState, Content};
use cairn_proto::ids::{Layer, Version};
use cairn_proto::views::ViewTable;

use super::blocks::Blocks;
use super::content::GROUP;
use super::model::{Model, list};
use super::rig::Rig;
use crate::store::{StoreRequest, ViewUsage};

impl Model {
    /// Returns the volume's table of snapshots, or the initial table without snapshots if none has been stored.
    pub fn views(&self) -> &ViewTable {
        self.table.as_ref().map_or(ViewTable::first(), |held| &held.table)
    }

    /// Returns all blocks of the snapshot or live volume state `view`, including those inherited from older snapshots.
    /// All are keyed as if they had been written in `view`.
    pub fn visible_blocks(&self, view: Layer) -> Blocks {
        self.blocks
            .merged(|layer| self.views().path(view).any(|on_path| on_path == layer).then_some(view))
    }

    /// Whether `request` is inconsistent with the model's table of snapshots: it targets a snapshot or live volume
    /// state that does not exist, or carries a write version that belongs to a different one.
    pub fn is_of_other_table(&self, request: &StoreRequest) -> bool {
        let (StoreRequest::Write { layer, .. }
        | StoreRequest::Copy { layer, .. }
        | StoreRequest::CopyHole { layer, .. }
        | StoreRequest::Read { layer, .. }
        | StoreRequest::RaiseFloor { layer, .. }) = request
        else {
            return false;
        };
        let is_foreign = |version| version != Version::ZERO && self.views().view_of_version(version) != Some(*layer);
        self.views().view(*layer).is_none() || request.versions().any(is_foreign)
    }

    /// Checks each snapshot and the live volume in the store against the model: each must show the blocks written in it
    /// and in its ancestors, list its changed blocks correctly, and have correct usage counts.
    pub(super) fn check_views(&self, rig: &mut Rig) -> Result<(), String> {
        let table = self.views();
        for view in table.views().iter().map(|view| view.layer) {
            let shown = self.visible_blocks(view);
            // Also list above a version that is not a cut in the table, as a bookmark would.
            let middle = shown.runs().nth(shown.runs().count() / 2).map(|run| run.state.version);
            for above in middle.into_iter().chain([Version::ZERO]) {
                let expected = versions(&shown, above);
                let found = versions(&list(rig, Some(view), above)?, Version::ZERO);
                if let Some(key) = expected.difference(&found) {
                    let expected = expected.get(&key);
                    let found = found.get(&key);
                    return Err(format!(
                        "above {above}, block {key:?} shows {found:?}, expected {expected:?}; {table:?}"
                    ));
                }
            }
        }
        let expected: Vec<_> = table.views().iter().map(|view| self.usage(view.layer)).collect();
        let found = rig.store.usage(GROUP);
        // Each buffered change may count one block too many as new, and one too few as hidden.
        let buffered = rig.store.counters().changes_buffered;
        let is_near = |(found, expected): (&ViewUsage, &ViewUsage)| {
            (expected.new..=expected.new + buffered).contains(&found.new)
                && found.exclusive.abs_diff(expected.exclusive) <= buffered
        };
        let is_right = found.len() == expected.len() && found.iter().zip(&expected).all(is_near);
        if !is_right && !rig.store.has_dead_pages(GROUP.volume) {
            return Err(format!("{found:?} is counted, expected {expected:?}; {table:?}"));
        }
        Ok(())
    }

    fn usage(&self, view: Layer) -> ViewUsage {
        let stored = |blocks: &Blocks| -> u64 {
            blocks
                .runs()
                .filter(|run| !run.state.content.is_hole())
                .map(|run| u64::from(run.range.count()))
                .sum()
        };
        let exclusive = match self.views().children(view).collect::<Vec<_>>()[..] {
            [_, _, ..] => 0,
            ref heir => {
                let without = self.blocks.merged(|layer| {
                    if layer == view {
                        heir.first().copied()
                    } else {
                        Some(layer)
                    }
                });
                stored(&self.blocks) - stored(&without)
            }
        };
        ViewUsage {
            view,
            new: stored(&self.blocks.merged(|layer| (layer == view).then_some(view))),
            exclusive,
        }
    }
}

/// Returns the blocks with versions above `above`. Data and damaged blocks are treated as equal, because a read may
/// discover damage or find it gone.
fn versions(blocks: &Blocks, above: Version) -> Blocks {
    let mut kept = Blocks::NONE;
    for run in blocks.runs().filter(|run| run.state.version > above) {
        let content = if run.state.content.is_hole() {
            run.state.content
        } else {
            Content::Data(Default::default())
        };
        kept.set(run.layer.0, run.range, BlockState { content, ..run.state });
    }
    kept
}
