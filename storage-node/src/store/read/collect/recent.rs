//! Serves `Collect` requests from the list of recent changes, avoiding a scan of the index.

use std::collections::BTreeMap;

use cairn_proto::block::{Cursor, Run};
use cairn_proto::ids::Layer;
use cairn_proto::units::BlockRange;
use cairn_proto::views::ViewTable;

use super::{CollectRequest, Listing, StopReason};
use crate::store::index::Index;
use crate::store::index::chunk::ChunkKey;
use crate::store::index::recent::{Change, ChangeKind, ChangedChunk, newest_of, pages_mask};
use crate::store::limits::{PAGE_ENTRIES, PAGES_PER_CHUNK};

/// The recent changes to one chunk of one snapshot or of the live volume.
#[derive(Default)]
struct ViewChanges {
    /// Bitmask of the chunk's index pages that must be read, because the list of recent changes does not give the exact
    /// state of their blocks.
    lookups: u64,
    /// Recent changes that give the exact new state of their blocks. They suffice for the index pages that are not in
    /// the bitmask `lookups`.
    exact: Vec<Change>,
}

impl Listing<'_> {
    /// Lists the changed blocks from the in-memory list of recent changes, each under the snapshot or live volume state
    /// in which it was written. That list must include all writes newer than version `request.above`.
    pub(super) fn list_recent(&mut self, index: &Index, request: &CollectRequest) -> Result<(), StopReason> {
        let chunks = request.from.chunk..=request.to.chunk;
        for changed in index.recent().changed(request.group, chunks, request.above) {
            let key = ChunkKey::lowest(request.group, changed.chunk);
            for (view, news) in by_view(index.views(request.group.volume), changed) {
                self.list_changes(index, request, key.in_layer(view), news)?;
            }
        }
        Ok(())
    }

    fn list_changes(
        &mut self,
        index: &Index,
        request: &CollectRequest,
        key: ChunkKey,
        news: ViewChanges,
    ) -> Result<(), StopReason> {
        let chunk = key.chunk;
        let layer = key.layer;
        let requested = request.blocks_in(key);
        let cursor = |block| Cursor { chunk, layer, block };
        let exact = newest_of(news.exact);
        let mut page = 0;
        while page < PAGES_PER_CHUNK {
            let rest = news.lookups >> page;
            let pages = rest
                .trailing_ones()
                .max(rest.trailing_zeros())
                .min(PAGES_PER_CHUNK - page);
            let start = page * PAGE_ENTRIES;
            let end = (page + pages) * PAGE_ENTRIES;
            let start = start.max(requested.start);
            let end = end.min(requested.end);
            page += pages;
            let Some(part) = BlockRange::new(chunk, start, end.saturating_sub(start)) else {
                continue;
            };
            if rest & 1 == 1 {
                let from = cursor(start);
                self.list_own_pages(index, &CollectRequest { from, ..*request }, key, pages_mask(part))?;
                continue;
            }
            let later = &exact[exact.partition_point(|(range, _)| range.end() <= start)..];
            for (range, state) in later
                .iter()
                .map_while(|(range, state)| Some((range.intersection(&part)?, *state)))
            {
                if !self.push(Run { layer, range, state }) {
                    return Err(StopReason::Full(cursor(range.start())));
                }
            }
        }
        Ok(())
    }
}

/// Groups a chunk's recent changes by the snapshot or live volume state that they belong to. A change in a deleted
/// snapshot is attributed to the child that took over its blocks, and must be looked up in the index, since that child
/// may have overwritten them.
fn by_view(table: &ViewTable, changed: ChangedChunk) -> BTreeMap<Layer, ViewChanges> {
    let mut views: BTreeMap<Layer, ViewChanges> = BTreeMap::new();
    for (view, pages) in changed.damaged {
        views.entry(view).or_default().lookups |= pages;
    }
    let Some(changes) = changed.changes else {
        for view in table.views() {
            views.entry(view.layer).or_default().lookups = u64::MAX;
        }
        return views;
    };
    for change in changes {
        let owners = [table.view_of_layer(change.layer), table.view_of_version(change.version)];
        if change.kind() != ChangeKind::Lookup && owners == [Some(change.layer); 2] {
            views.entry(change.layer).or_default().exact.push(change);
            continue;
        }
        for view in owners.into_iter().flatten() {
            views.entry(view).or_default().lookups |= pages_mask(change.range());
        }
    }
    views
}
