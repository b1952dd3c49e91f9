//! Serves `Collect` requests that involve views: lists either the blocks written in each view, or all blocks visible in
//! one view.

use std::cmp::Ordering;
use std::ops::Range;

use cairn_proto::block::Cursor;
use cairn_proto::ids::{ChunkIndex, Layer};
use cairn_proto::limits::BLOCKS_PER_CHUNK;

use super::{CollectRequest, ListFilter, Listing, StopReason};
use crate::store::index::Index;
use crate::store::index::chunk::{Chunk, ChunkKey};
use crate::store::index::stack::RequiredParts;
use crate::store::limits::PAGE_ENTRIES;

/// One input of a block listing: the index of a chunk for one interval between snapshots. Holds the id of the snapshot
/// or live volume state under which its blocks are reported, its key, and the index itself.
type Source<'a> = (Layer, &'a ChunkKey, &'a Chunk);

impl Listing<'_> {
    /// Lists the requested blocks chunk by chunk, attributing each index page to the snapshot or live volume state that
    /// owns it.
    pub(super) fn list_views(&mut self, index: &Index, request: &CollectRequest) -> Result<(), StopReason> {
        let mut next = Some(request.from.chunk);
        while let Some(chunk) = next.filter(|chunk| request.start_of(*chunk) < request.to) {
            let (found, needs) = index.next_chunk(ChunkKey::lowest(request.group, chunk), request.to.chunk);
            self.enter(index, &needs, request.start_of(chunk))?;
            let Some(key) = found else { break };
            for of_view in sources(index, request, key).chunk_by(|one, other| one.0 == other.0) {
                self.list_view(index, request, of_view, u64::MAX)?;
            }
            next = key.chunk.0.checked_add(1).map(ChunkIndex);
        }
        Ok(())
    }

    /// Lists the blocks of chunk `key` that are not inherited from an older snapshot, restricted to the index pages in
    /// the bitmask `pages`.
    pub(super) fn list_own_pages(
        &mut self,
        index: &Index,
        request: &CollectRequest,
        key: ChunkKey,
        pages: u64,
    ) -> Result<(), StopReason> {
        let mut needs = RequiredParts::default();
        needs.add_leaves(index, key.all_layers());
        self.enter(
            index,
            &needs,
            request.from.max(Cursor {
                chunk: key.chunk,
                layer: key.layer,
                block: 0,
            }),
        )?;
        let mut sources = sources(index, request, key);
        sources.retain(|(view, ..)| *view == key.layer);
        self.list_view(index, request, &sources, pages)
    }

    /// Prepares to list a chunk: stops the block listing at `at` unless the chunk's index leaves in `needs` are in
    /// memory. The leaves stay pinned while the listing waits in this chunk.
    fn enter(&mut self, index: &Index, needs: &RequiredParts, at: Cursor) -> Result<(), StopReason> {
        if self.at.is_none() {
            self.pins = needs.pins().collect();
        }
        if let Err(missing) = index.check_resident(needs) {
            missing
                .parts
                .into_iter()
                .try_for_each(|part| self.note_missing(at, part, 0))?;
            return Err(StopReason::PrefetchLimit);
        }
        if self.charge_page() {
            Ok(())
        } else {
            Err(StopReason::Full(at))
        }
    }

    /// Lists a chunk's blocks for one snapshot or for the live volume, restricted to the index pages in the bitmask
    /// `pages`. `sources` are the chunk's indexes from the relevant snapshot history, newest first; each page is taken
    /// from the first that has it.
    fn list_view(
        &mut self,
        index: &Index,
        request: &CollectRequest,
        sources: &[Source<'_>],
        mut pages: u64,
    ) -> Result<(), StopReason> {
        let mut runs = Vec::new();
        for source @ (_, _, chunk) in sources {
            let mut own = chunk.mask() & pages;
            pages &= !own;
            // A listing of visible changes skips layers without new versions. A `born_only` listing must still visit
            // them, to report damage.
            while own != 0 && (request.born_only || chunk.newest > request.above) {
                let first = own.trailing_zeros();
                let end = first + (own >> first).trailing_ones();
                own &= u64::MAX.checked_shl(end).unwrap_or(0);
                runs.push((first * PAGE_ENTRIES, end * PAGE_ENTRIES, *source));
            }
        }
        runs.sort_unstable_by_key(|(start, ..)| *start);
        for (start, end, (view, key, chunk)) in runs {
            let requested = request.blocks_in(key.in_layer(view));
            let blocks = start.max(requested.start)..end.min(requested.end);
            if !blocks.is_empty() {
                self.list_chunk(index, key, chunk, blocks, ListFilter::of(index, request, view))?;
            }
        }
        Ok(())
    }
}

impl CollectRequest {
    /// Returns the blocks of chunk `key` that lie between the request's `from` and `to` cursors.
    pub(super) fn blocks_in(&self, key: ChunkKey) -> Range<u32> {
        let bound = |cursor: Cursor| match (cursor.chunk, cursor.layer).cmp(&(key.chunk, key.layer)) {
            Ordering::Less => 0,
            Ordering::Equal => cursor.block,
            Ordering::Greater => BLOCKS_PER_CHUNK,
        };
        bound(self.from)..bound(self.to)
    }

    /// Returns the cursor at which the listing starts within `chunk`.
    fn start_of(&self, chunk: ChunkIndex) -> Cursor {
        let layer = if self.born_only { Layer(0) } else { self.from.layer };
        self.from.max(Cursor { chunk, layer, block: 0 })
    }
}

/// Returns the indexes of chunk `key`, one per interval between snapshots, that the block listing `request` must read.
/// The indexes are sorted by the snapshot or live volume state that they are reported under, and then newest first.
fn sources<'a>(index: &'a Index, request: &CollectRequest, key: ChunkKey) -> Vec<Source<'a>> {
    let table = index.views(key.group.volume);
    let view = |layer| match request.born_only {
        true => table.view_of_layer(layer),
        false => table
            .reads_layer(request.from.layer, layer)
            .then_some(request.from.layer),
    };
    let layers = index.layers_of(key).rev();
    let mut sources: Vec<_> = layers
        .filter_map(|(key, chunk)| Some((view(key.layer)?, key, chunk)))
        .collect();
    sources.sort_by_key(|(view, ..)| *view);
    sources
}
