//! Serves `Collect` requests, which list the blocks of a replica and their versions as runs.
//!
//! A scan of the index reads each page only once, however little memory there is: a listing loads a page only if its
//! runs will fit into the response, and pins it until it has been listed.

mod recent;
mod views;

use std::ops::Range;

use cairn_proto::block::{BlockState, Content, Cursor, Run};
use cairn_proto::checksum::Checksum;
use cairn_proto::ids::{GroupId, Layer, Version};
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::units::BlockRange;

use crate::store::api::{StoreError, StoreReply, Ticket};
use crate::store::context::Context;
use crate::store::index::chunk::{Chunk, ChunkKey, Page, PageKey};
use crate::store::index::load::RequestKind;
use crate::store::index::{Index, MissingPart};
use crate::store::limits::{
    COLLECT_LOADS_MAX, COLLECT_LOOKS_AHEAD, COLLECT_PAGES_MAX, COLLECT_PARTS_AHEAD, PAGE_ENTRIES, PAGES_PER_CHUNK,
};

/// Parameters of a `StoreRequest::Collect`, which lists a replica's blocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CollectRequest {
    pub(crate) group: GroupId,
    pub(crate) from: Cursor,
    /// End of the listing, exclusive.
    pub(crate) to: Cursor,
    pub(crate) above: Version,
    pub(crate) runs_max: usize,
    /// If `true`, lists each block once, under the snapshot or live volume state in which it was written. If `false`,
    /// lists every block readable in the one that `from.layer` identifies, including blocks inherited from older
    /// snapshots.
    pub(crate) born_only: bool,
}

/// Filter that selects which blocks of an index page are listed.
#[derive(Clone, Copy)]
struct ListFilter {
    /// Id of the snapshot, or of the live volume state, under which the blocks are reported.
    view: Layer,
    above: Version,
    /// Damaged blocks are listed only if their write version is higher than this. It may be lower than `above`, the
    /// threshold for intact blocks, so that damage to older blocks is reported too.
    damaged_above: Version,
}

impl ListFilter {
    fn of(index: &Index, request: &CollectRequest, view: Layer) -> ListFilter {
        let damaged_above = match request.born_only {
            true => index.views(request.group.volume).born_above(view),
            false => request.above,
        };
        ListFilter {
            view,
            above: request.above.max(damaged_above),
            damaged_above,
        }
    }
}

/// A `Collect` request in progress, which lists the blocks of a replica with their versions.
#[derive(Clone, Debug)]
pub(crate) struct Collect {
    request: CollectRequest,
    /// Position at which the listing continues after a wait. It must not restart on each attempt: earlier pages may be
    /// evicted before the next ones arrive, so it might never finish.
    at: Cursor,
    runs: RunList,
    /// Number of replicas dropped on this device (`Index::drops`) when the listing started. If it changes, the listed
    /// replica may have been replaced, so the listing restarts.
    drops: u64,
    /// Index page or leaf whose load the listing is waiting for.
    awaits: Option<MissingPart>,
    /// Page keys that keep the index leaves of the listing's current chunk from being evicted while it waits for a
    /// load.
    pins: Vec<PageKey>,
    /// Pages that the listing has prefetched and not yet listed.
    prefetched: Vec<PageKey>,
    /// Number of index pages and leaves that this block listing may still load before it must respond with a partial
    /// result.
    loads_left: usize,
}

/// Accumulates the response to a `Collect` request, coalescing adjacent blocks with the same version and kind of
/// content into one range (a `Run`).
#[derive(Clone, Debug)]
struct RunList {
    runs: Vec<Run>,
    max: usize,
    /// Number of index pages that the request may still examine. Bounds the work when few blocks match, in which case
    /// the limit on the response size would not end it soon.
    pages_left: usize,
}

/// One attempt to advance a listing of a replica's blocks (`Collect` request) using only the index pages and leaves
/// that are in memory.
struct Listing<'a> {
    runs: &'a mut RunList,
    /// Position at which the block listing had to stop because an index page or leaf is not in memory, or `None` if it
    /// has not stopped. Beyond this position, the attempt only looks ahead for parts to prefetch.
    at: Option<Cursor>,
    /// Index pages and leaves to load: the one that the block listing is waiting for, followed by those to prefetch.
    missing: Vec<MissingPart>,
    /// Page keys that keep the index leaves of the chunk at which the block listing has stopped from being evicted.
    pins: Vec<PageKey>,
    /// Number of pages that the look-ahead for prefetching may still examine.
    lookahead_left: usize,
    /// Remaining capacity of the response, in block ranges, assuming the worst case for all index pages examined so far
    /// for prefetching. Prefetching stops when it runs out.
    room_ahead: usize,
    /// In-memory pages that this attempt has listed.
    scanned: Vec<PageKey>,
}

impl Listing<'_> {
    /// Adds the block range `run` to the response, or only counts it while looking ahead for pages to prefetch. Returns
    /// `false` if the response is full.
    fn push(&mut self, run: Run) -> bool {
        if self.at.is_none() {
            return self.runs.push(run);
        }
        self.room_ahead = self.room_ahead.saturating_sub(1);
        self.room_ahead > 0
    }

    /// Charges one examined page to the work limit. Returns `false` if the limit is exhausted.
    fn charge_page(&mut self) -> bool {
        let left = match self.at {
            None => &mut self.runs.pages_left,
            Some(_) => &mut self.lookahead_left,
        };
        let may = *left > 0;
        *left -= usize::from(may);
        may
    }

    /// Notes that the index part `part` is not in memory and may contribute up to `runs` block ranges to the response.
    /// It is scheduled for loading only if they will fit.
    fn note_missing(&mut self, at: Cursor, part: MissingPart, runs: u32) -> Result<(), StopReason> {
        let runs = runs as usize;
        let is_page = matches!(part, MissingPart::OnDisk(..));
        if self.at.is_none() {
            self.room_ahead = self.runs.max - self.runs.runs.len();
            if self.room_ahead < runs && !self.runs.runs.is_empty() {
                return Err(StopReason::Full(at));
            }
            self.at = Some(at);
        } else if self.room_ahead < runs || !is_page {
            return Err(StopReason::PrefetchLimit);
        }
        self.room_ahead = self.room_ahead.saturating_sub(runs);
        self.missing.push(part);
        match is_page && self.missing.len() < COLLECT_PARTS_AHEAD {
            true => Ok(()),
            false => Err(StopReason::PrefetchLimit),
        }
    }
}

impl RunList {
    fn new(request: &CollectRequest) -> RunList {
        RunList {
            runs: Vec::new(),
            max: request.runs_max,
            pages_left: match request.above {
                Version::ZERO => usize::MAX,
                _ => COLLECT_PAGES_MAX,
            },
        }
    }

    /// Appends the block range `run` to the response, merging it with the previous one if possible. Returns `false` if
    /// the response is full.
    fn push(&mut self, mut run: Run) -> bool {
        if let Content::Data(checksum) = &mut run.state.content {
            // The list of recent changes has no checksums, and the response must not depend on its source.
            *checksum = Checksum::default();
        }
        let kind = |state: &BlockState| std::mem::discriminant(&state.content);
        if let Some(last) = self.runs.last_mut() {
            let follows = last.layer == run.layer
                && last.range.chunk() == run.range.chunk()
                && last.range.end() == run.range.start()
                && last.state.version == run.state.version
                && kind(&last.state) == kind(&run.state);
            if follows {
                let count = last.range.count() + run.range.count();
                last.range = BlockRange::new(run.range.chunk(), last.range.start(), count).expect("within the chunk");
                return true;
            }
        }
        if self.runs.len() == self.max {
            return false;
        }
        self.runs.push(run);
        true
    }
}

/// Reason why an attempt to list blocks stopped early.
enum StopReason {
    Full(Cursor),
    /// The look-ahead has found enough missing index parts to load in one round.
    PrefetchLimit,
}

impl Collect {
    pub(super) fn new(request: CollectRequest, index: &Index) -> Result<Collect, StoreError> {
        if request.runs_max == 0 || request.from.block >= BLOCKS_PER_CHUNK {
            return Err(StoreError::Invalid(
                "a request to list blocks must allow at least one result and start at a valid block",
            ));
        }
        Ok(Collect {
            at: request.from,
            runs: RunList::new(&request),
            drops: index.drops(),
            awaits: None,
            pins: Vec::new(),
            prefetched: Vec::new(),
            loads_left: COLLECT_LOADS_MAX,
            request,
        })
    }

    /// Continues the listing. Returns `true` if the response was sent, and `false` if it must wait for parts of the
    /// index.
    pub(super) fn try_respond(&mut self, cx: &mut Context, ticket: Ticket) -> bool {
        if self.awaits.is_some_and(|part| cx.index.pin_if_loading(part)) {
            cx.index
                .pin(RequestKind::Read, self.pins.iter().chain(&self.prefetched).copied());
            return false;
        }
        let request = self.request;
        let view = if request.born_only {
            cx.index.views(request.group.volume).head()
        } else {
            request.from.layer
        };
        if let Err(error) = cx
            .index
            .check_view(ChunkKey::lowest(request.group, request.from.chunk).in_layer(view))
        {
            cx.io.fail(ticket, error);
            return true;
        }
        if self.drops != cx.index.drops() {
            // Restart: the runs found so far may belong to a replica that has been dropped.
            self.drops = cx.index.drops();
            self.at = request.from;
            self.runs = RunList::new(&request);
        }
        let next = match self.continue_listing(cx) {
            Ok(next) => next,
            // The load limit is reached. Still, every response must make progress, even if a chunk has very many
            // layers.
            Err(missing) if self.loads_left == 0 && !self.is_prefetched(missing[0]) && self.at > request.from => {
                Some(self.at)
            }
            Err(missing) => match self.load(cx, &missing) {
                Ok(()) => return false,
                // Return the partial result. The next request continues from here and gets the error.
                Err(_) if !self.runs.runs.is_empty() => Some(self.at),
                Err(error) => {
                    cx.io.fail(ticket, error);
                    return true;
                }
            },
        };
        let runs = std::mem::take(&mut self.runs.runs);
        cx.io.reply(ticket, StoreReply::Collected { runs, next });
        true
    }

    /// Lists as much as the in-memory index allows. Returns the cursor for the next request (`None` at the end), or
    /// fails with the index parts to load next.
    fn continue_listing(&mut self, cx: &mut Context) -> Result<Option<Cursor>, Vec<MissingPart>> {
        let mut listing = Listing {
            runs: &mut self.runs,
            at: None,
            missing: Vec::new(),
            pins: Vec::new(),
            lookahead_left: COLLECT_LOOKS_AHEAD,
            room_ahead: 0,
            scanned: Vec::new(),
        };
        let request = CollectRequest {
            from: self.at,
            ..self.request
        };
        let stopped = listing.list(&cx.index, &request).err();
        for page in self.prefetched.extract_if(.., |page| listing.scanned.contains(page)) {
            cx.index.note_scanned(page);
        }
        match (listing.at, stopped) {
            (None, Some(StopReason::Full(cursor))) => Ok(Some(cursor)),
            (None, _) => Ok(None),
            (Some(at), _) => {
                (self.at, self.pins) = (at, listing.pins);
                Err(listing.missing)
            }
        }
    }

    fn is_prefetched(&self, part: MissingPart) -> bool {
        matches!(part, MissingPart::OnDisk(page, _) if self.prefetched.contains(&page))
    }

    /// Starts loading the first of the index parts `parts`, without which the block listing cannot continue, and
    /// prefetches the others.
    fn load(&mut self, cx: &mut Context, parts: &[MissingPart]) -> Result<(), StoreError> {
        let first = *parts.first().expect("something is missing");
        if first == MissingPart::Lost {
            return Err(StoreError::IndexDamaged);
        }
        cx.load([first], RequestKind::Read).map_err(StoreError::Unreadable)?;
        for &part in parts {
            match part {
                _ if self.is_prefetched(part) => continue,
                _ if self.loads_left == 0 && part != first => break,
                MissingPart::OnDisk(page, _) => self.prefetched.push(page),
                _ => {}
            }
            self.loads_left = self.loads_left.saturating_sub(1);
            // A prefetch error is reported when the listing reaches that part.
            let _ = cx.load([part], RequestKind::Read);
        }
        self.awaits = Some(first);
        cx.index.pin_part(first);
        cx.index
            .pin(RequestKind::Read, self.pins.iter().chain(&self.prefetched).copied());
        Ok(())
    }
}

impl Listing<'_> {
    fn list(&mut self, index: &Index, request: &CollectRequest) -> Result<(), StopReason> {
        let first = ChunkKey {
            group: request.group,
            chunk: request.from.chunk,
            layer: request.from.layer,
        };
        let last = ChunkKey {
            chunk: request.to.chunk,
            layer: request.to.layer,
            ..first
        };
        if last < first {
            return Ok(());
        }
        if request.born_only && index.recent().covers(request.group, request.above) {
            // With part of the index lost, the replica's contents are unknown, even for recent changes.
            if request.from == Cursor::default() && index.is_index_lost(request.group) {
                return self.note_missing(request.from, MissingPart::Lost, 0);
            }
            return self.list_recent(index, request);
        }
        if !request.born_only || index.has_table(request.group) {
            return self.list_views(index, request);
        }
        let (leaf, _) = index.leaf_of(first);
        for (from, leaf) in index.leaves().range(leaf..=last) {
            if let Some(unknown) = index.missing_leaf(*from, leaf) {
                let at = first.max(*from);
                let block = if at == first { request.from.block } else { 0 };
                let chunk = at.chunk;
                let layer = at.layer;
                return self.note_missing(Cursor { chunk, layer, block }, unknown, 0);
            }
            let chunks = index.chunks_in(*from).skip_while(|(key, _)| **key < first);
            let chunks = chunks.take_while(|(key, _)| **key <= last);
            for (key, chunk) in chunks {
                let from = if *key == first { request.from.block } else { 0 };
                let to = if *key == last {
                    request.to.block
                } else {
                    BLOCKS_PER_CHUNK
                };
                self.list_chunk(index, key, chunk, from..to, ListFilter::of(index, request, key.layer))?;
            }
        }
        Ok(())
    }

    /// Adds to the response those `blocks` of a chunk that were written after version `wanted.above`. Also adds damaged
    /// blocks, each with the version of the write whose data was lost.
    fn list_chunk(
        &mut self,
        index: &Index,
        key: &ChunkKey,
        chunk: &Chunk,
        blocks: Range<u32>,
        wanted: ListFilter,
    ) -> Result<(), StopReason> {
        let layer = wanted.view;
        let in_view = key.in_layer(wanted.view);
        let has_damage = index.damaged_in(in_view, blocks.clone()).next().is_some();
        let cursor = |block| Cursor {
            chunk: key.chunk,
            layer,
            block,
        };
        let add = |listing: &mut Listing<'_>, start: u32, count: u32, state: BlockState| {
            let above = if state.content == Content::Damaged {
                wanted.damaged_above
            } else {
                wanted.above
            };
            if state.version <= above {
                return Ok(());
            }
            let range = BlockRange::new(key.chunk, start, count).expect("within the chunk");
            if listing.push(Run { layer, range, state }) {
                Ok(())
            } else {
                Err(StopReason::Full(cursor(start)))
            }
        };
        // If the chunk has no new version, only its damaged blocks are listed.
        let is_old = chunk.newest <= wanted.above;
        let mut block = blocks.start;
        let wanted_pages = if is_old {
            index.recent().damaged_pages(in_view)
        } else {
            u64::MAX
        };
        if is_old && !self.charge_page() {
            return Err(StopReason::Full(cursor(block)));
        }
        while block < blocks.end {
            let page = (block / PAGE_ENTRIES) as u8;
            let end = ((u32::from(page) + 1) * PAGE_ENTRIES).min(blocks.end);
            let state = chunk.pages.get(&page);
            if wanted_pages >> page & 1 == 0 && !matches!(state, Some(Page::Lost)) {
                block = end;
                continue;
            }
            let is_known = !matches!(state, Some(Page::OnDisk(_) | Page::Lost));
            if is_known && !self.charge_page() {
                return Err(StopReason::Full(cursor(block)));
            }
            match state {
                Some(Page::Resident(resident)) => {
                    let entries = chunk.buffer.merged(page, resident).entries;
                    for block in block..end {
                        let mut state = entries[(block % PAGE_ENTRIES) as usize].state();
                        if has_damage && index.is_damaged(in_view, block) {
                            state.content = Content::Damaged;
                        }
                        add(self, block, 1, state)?;
                    }
                    self.scanned.extend(self.at.is_none().then(|| key.page(page)));
                    block = end;
                }
                Some(Page::Uniform(uniform)) => {
                    add(self, block, end - block, uniform.entry().state())?;
                    block = end;
                }
                None => {
                    let next = chunk.pages.keys().find(|next| *next > page);
                    let next = next.map_or(PAGES_PER_CHUNK, u32::from);
                    let end = (next * PAGE_ENTRIES).min(blocks.end);
                    add(self, block, end - block, chunk.floor.entry().state())?;
                    block = end;
                }
                Some(Page::OnDisk(home)) => {
                    self.note_missing(cursor(block), MissingPart::OnDisk(key.page(page), *home), end - block)?;
                    block = end;
                }
                Some(Page::Lost) => {
                    self.note_missing(cursor(block), MissingPart::Lost, 0)?;
                    block = end;
                }
            }
        }
        Ok(())
    }
}
