//! Listing what a replica holds.

mod views;

use std::ops::Range;

use cairn_proto::block::{BlockState, Content, Cursor, Run};
use cairn_proto::ids::{GroupId, Layer, Version};
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::units::BlockRange;

use crate::store::api::{StoreError, StoreReply, Ticket};
use crate::store::context::Context;
use crate::store::index::chunk::{Chunk, ChunkKey, PAGE_MEMORY, Page, PageKey};
use crate::store::index::load::For;
use crate::store::index::{Index, Unknown};
use crate::store::limits::{
    COLLECT_LOADS_MAX, COLLECT_LOOKS_AHEAD, COLLECT_PAGES_MAX, COLLECT_PARTS_AHEAD, PAGE_ENTRIES, PAGES_PER_CHUNK,
    StoreLimits,
};

/// What is asked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CollectRequest {
    pub(crate) group: GroupId,
    pub(crate) from: Cursor,
    /// Exclusive.
    pub(crate) to: Cursor,
    pub(crate) above: Version,
    pub(crate) runs_max: usize,
    /// Each block in the view where it was born. Else all that the view `from.layer` shows.
    pub(crate) born_only: bool,
}

/// Which blocks of a page go into the list.
#[derive(Clone, Copy)]
struct Wanted {
    /// The view that they are listed in.
    view: Layer,
    above: Version,
    /// The same for damaged blocks.
    damaged_above: Version,
}

impl Wanted {
    fn of(index: &Index, request: &CollectRequest, view: Layer) -> Wanted {
        let damaged_above = match request.born_only {
            true => index.views(request.group.volume).born_above(view),
            false => request.above,
        };
        Wanted {
            view,
            above: request.above.max(damaged_above),
            damaged_above,
        }
    }
}

/// A listing on its way.
#[derive(Clone, Debug)]
pub(crate) struct Collect {
    request: CollectRequest,
    /// Where it continues. It never starts again: pages that it has seen may be evicted before the next ones have come,
    /// so it might never end.
    at: Cursor,
    found: Runs,
    /// How many replicas had been dropped when it began.
    drops: u64,
    /// What it waits for.
    awaits: Option<Unknown>,
    /// What it needs beside that.
    pins: Vec<PageKey>,
}

/// Runs that grow block by block.
#[derive(Clone, Debug)]
struct Runs {
    runs: Vec<Run>,
    max: usize,
    /// Pages that may be looked at yet: who asks for little that is new may have much looked at that is not.
    pages_left: usize,
}

/// One try of a listing.
struct Listing<'a> {
    found: &'a mut Runs,
    /// Where it stopped for a part of the index that is not in memory. From there on it only looks what else it will
    /// need.
    at: Option<Cursor>,
    /// That part, and the others.
    missing: Vec<Unknown>,
    missing_max: usize,
    /// The leaves of the chunk where it stopped.
    pins: Vec<PageKey>,
    /// Pages that may be looked at beyond that part.
    looks_left: usize,
}

impl Listing<'_> {
    /// Adds blocks; returns whether there was room.
    fn push(&mut self, run: Run) -> bool {
        self.at.is_some() || self.found.push(run)
    }

    /// Looks at a page; returns whether it may.
    fn look(&mut self) -> bool {
        let left = match self.at {
            None => &mut self.found.pages_left,
            Some(_) => &mut self.looks_left,
        };
        let may = *left > 0;
        *left -= usize::from(may);
        may
    }

    fn lacks(&mut self, at: Cursor, part: Unknown) -> Result<(), Stop> {
        self.at.get_or_insert(at);
        self.missing.push(part);
        if self.missing.len() < self.missing_max {
            Ok(())
        } else {
            Err(Stop::Enough)
        }
    }
}

impl Runs {
    fn new(request: &CollectRequest) -> Runs {
        Runs {
            runs: Vec::new(),
            max: request.runs_max,
            pages_left: match request.above {
                Version::ZERO => usize::MAX,
                _ => COLLECT_PAGES_MAX,
            },
        }
    }

    /// Adds blocks; returns whether there was room.
    fn push(&mut self, run: Run) -> bool {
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

/// Why listing stopped early.
enum Stop {
    Full(Cursor),
    /// As many parts of the index are missing as are loaded at a time.
    Enough,
}

impl Collect {
    pub(super) fn new(request: CollectRequest, index: &Index) -> Result<Collect, StoreError> {
        if request.runs_max == 0 || request.from.block >= BLOCKS_PER_CHUNK {
            return Err(StoreError::Invalid(
                "a listing has room for a run and begins at a block",
            ));
        }
        Ok(Collect {
            at: request.from,
            found: Runs::new(&request),
            drops: index.drops(),
            awaits: None,
            pins: Vec::new(),
            request,
        })
    }

    /// Returns whether it was answered; else it waits for parts of the index.
    pub(super) fn try_answer(&mut self, cx: &mut Context, ticket: Ticket) -> bool {
        if self.awaits.is_some_and(|part| cx.index.is_on_its_way(part)) {
            cx.index.pin(For::Read, self.pins.iter().copied());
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
            // What was found may be of a replica that is no more.
            self.drops = cx.index.drops();
            self.at = request.from;
            self.found = Runs::new(&request);
        }
        let mut listing = Listing {
            missing_max: parts_ahead(&cx.limits),
            found: &mut self.found,
            at: None,
            missing: Vec::new(),
            pins: Vec::new(),
            looks_left: COLLECT_LOOKS_AHEAD,
        };
        let request = CollectRequest {
            from: self.at,
            ..request
        };
        let stopped = listing.list(&cx.index, &request).err();
        let next = match (listing.at, stopped) {
            (None, Some(Stop::Full(cursor))) => Some(cursor),
            (None, _) => None,
            (Some(at), _) => match load_missing(cx, &listing.missing) {
                Ok(()) => {
                    self.awaits = listing.missing.first().copied();
                    self.at = at;
                    self.pins = listing.pins;
                    cx.index.pin(For::Read, self.pins.iter().copied());
                    return false;
                }
                // The next request, which continues from here, gets the error.
                Err(_) if !self.found.runs.is_empty() => Some(at),
                Err(error) => {
                    cx.io.fail(ticket, error);
                    return true;
                }
            },
        };
        let runs = std::mem::take(&mut self.found.runs);
        cx.io.reply(ticket, StoreReply::Collected { runs, next });
        true
    }
}

/// Parts of the index that one listing loads at a time: one after the other they would take a read's time each.
fn parts_ahead(limits: &StoreLimits) -> usize {
    let room = limits.index_memory_max / 8 / PAGE_MEMORY;
    COLLECT_PARTS_AHEAD.min(room).max(1)
}

/// Loads the first part, without which a listing can't go on, and those that it will need after that.
fn load_missing(cx: &mut Context, parts: &[Unknown]) -> Result<(), StoreError> {
    let (first, others) = parts.split_first().expect("something is missing");
    if *first == Unknown::Broken {
        return Err(StoreError::IndexDamaged);
    }
    cx.load([*first], For::Read).map_err(StoreError::Unreadable)?;
    cx.index.pin_part(*first);
    if cx.index.loads_in_flight() < COLLECT_LOADS_MAX {
        // One that can't be read is reported when its turn comes.
        others.iter().for_each(|part| _ = cx.load([*part], For::Read));
    }
    Ok(())
}

impl Listing<'_> {
    fn list(&mut self, index: &Index, request: &CollectRequest) -> Result<(), Stop> {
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
        if request.born_only && index.recent().knows(request.group, request.above) {
            // Nobody can say what it holds there, new or old.
            if request.from == Cursor::default() && index.is_index_lost(request.group) {
                return self.lacks(request.from, Unknown::Broken);
            }
            return self.list_changed(index, request, (first, last));
        }
        if !request.born_only || index.has_table(request.group) {
            return self.list_views(index, request);
        }
        let (leaf, _) = index.leaf_of(first);
        for (from, leaf) in index.leaves().range(leaf..=last) {
            if let Some(unknown) = index.unknown_leaf(*from, leaf) {
                let at = first.max(*from);
                let block = if at == first { request.from.block } else { 0 };
                let (chunk, layer) = (at.chunk, at.layer);
                self.lacks(Cursor { chunk, layer, block }, unknown)?;
                continue;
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
                self.list_chunk(index, key, chunk, from..to, Wanted::of(index, request, key.layer))?;
            }
        }
        Ok(())
    }

    /// The same where it is known which pages may have anything to list.
    fn list_changed(
        &mut self,
        index: &Index,
        request: &CollectRequest,
        (first, last): (ChunkKey, ChunkKey),
    ) -> Result<(), Stop> {
        let changed = index.recent().changed(first, request.above);
        for (key, pages) in changed.take_while(|(key, _)| *key <= last) {
            let from = if key == first { request.from.block } else { 0 };
            let to = if key == last {
                request.to.block
            } else {
                BLOCKS_PER_CHUNK
            };
            if index.has_table(key.group) {
                self.list_changed_view(index, request, key, pages)?;
                continue;
            }
            if let Some(unknown) = index.unknown_chunk(key) {
                let (chunk, layer) = (key.chunk, key.layer);
                let block = from;
                self.lacks(Cursor { chunk, layer, block }, unknown)?;
                continue;
            }
            let Some(chunk) = index.chunk(key) else {
                continue;
            };
            for page in (0..PAGES_PER_CHUNK).filter(|page| pages & (1 << page) != 0) {
                let blocks = (page * PAGE_ENTRIES).max(from)..((page + 1) * PAGE_ENTRIES).min(to);
                if !blocks.is_empty() {
                    self.list_chunk(index, &key, chunk, blocks, Wanted::of(index, request, key.layer))?;
                }
            }
        }
        Ok(())
    }

    /// Lists blocks of a chunk: those above a version, and the damaged ones with the version that they had.
    fn list_chunk(
        &mut self,
        index: &Index,
        key: &ChunkKey,
        chunk: &Chunk,
        blocks: Range<u32>,
        wanted: Wanted,
    ) -> Result<(), Stop> {
        let (layer, in_view) = (wanted.view, key.in_layer(wanted.view));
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
                Err(Stop::Full(cursor(start)))
            }
        };
        let mut block = blocks.start;
        while block < blocks.end {
            let page = (block / PAGE_ENTRIES) as u8;
            let end = ((u32::from(page) + 1) * PAGE_ENTRIES).min(blocks.end);
            let state = chunk.pages.get(&page);
            let is_known = !matches!(state, Some(Page::OnDisk(_) | Page::Broken));
            if is_known && !self.look() {
                return Err(Stop::Full(cursor(block)));
            }
            match state {
                Some(Page::Resident(resident)) => {
                    for block in block..end {
                        let mut state = resident.entries[(block % PAGE_ENTRIES) as usize].state();
                        if has_damage && index.is_damaged(in_view, block) {
                            state.content = Content::Damaged;
                        }
                        add(self, block, 1, state)?;
                    }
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
                    self.lacks(cursor(block), Unknown::OnDisk(key.page(page), *home))?;
                    block = end;
                }
                Some(Page::Broken) => {
                    self.lacks(cursor(block), Unknown::Broken)?;
                    block = end;
                }
            }
        }
        Ok(())
    }
}
