//! Blocks that the free-space map has and nobody needs, because what pointed to them was lost and then forgotten:
//! opening finds them, when nothing changes. See "Space behind a lost part of the index" in DESIGN.md.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use super::reads::BlockRead;
use super::{Loaded, Outcome, Phase, Recovery};
use crate::store::index::buffer::{Buffer, Merged};
use crate::store::index::chunk::{Chunk, ChunkKey, Home, Page};
use crate::store::index::leaf::{LeafState, decode_leaf};
use crate::store::index::resident::Resident;
use crate::store::limits::{SWEEP_BLOCKS_MAX, SWEEP_INDEX_BLOCKS_MAX, SWEEP_LEAVES, SWEEP_PAGES};
use crate::store::space::bitmap::Bitmap;

/// A walk over all leaves and index pages. It changes nothing before its end.
#[derive(Debug)]
pub(super) struct Sweep {
    /// Whether the last batch of the log was dropped.
    discarded: bool,
    end: u64,
    pass: Pass,
    /// The first leaf that was not looked at; `None` after the last.
    next: Option<ChunkKey>,
    /// Leaves being read.
    leaves: Vec<(ChunkKey, Home)>,
    /// Pages yet to be read, of leaves that were looked at; and whether each may share blocks.
    pages: VecDeque<(Home, bool, u8, Buffer)>,
    /// Pages being read.
    reading: Vec<(Home, bool, u8, Buffer)>,
    /// Places that something was found to need.
    needed: Bitmap,
    /// Index pages on the device.
    index_pages: u64,
    /// How many the first pass has found.
    pages_in_all: u64,
}

/// Leaves are few beside pages, and they tell which pages are known to be lost: they are looked at first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pass {
    Leaves,
    All,
}

/// Something is lost, can't be read, or contradicts the map: nothing can be concluded from what was not seen.
struct Unsure;

impl Sweep {
    fn new(discarded: bool, end: u64) -> Sweep {
        Sweep {
            discarded,
            end,
            pass: Pass::Leaves,
            next: Some(ChunkKey::MIN),
            leaves: Vec::new(),
            pages: VecDeque::new(),
            reading: Vec::new(),
            needed: Bitmap::new(end + 1),
            index_pages: 0,
            pages_in_all: 0,
        }
    }

    fn need(&mut self, map: &Bitmap, place: u64) -> Result<(), Unsure> {
        if !map.get(place) || self.needed.set(place, true) {
            return Err(Unsure);
        }
        Ok(())
    }

    fn entries(&mut self, map: &Bitmap, page: &Merged, may_share: bool) -> Result<(), Unsure> {
        let mut places = page.places();
        places.try_for_each(|place| {
            if may_share && self.needed.get(place) {
                Ok(())
            } else {
                self.need(map, place)
            }
        })
    }

    fn chunk(&mut self, loaded: &Loaded, key: &ChunkKey, chunk: &Chunk) -> Result<(), Unsure> {
        let (map, may_share) = (loaded.map.marked(), loaded.index.may_share(key.group));
        let mut homes = BTreeSet::new();
        for (number, page) in chunk.pages.iter() {
            let (home, resident) = match page {
                Page::Uniform(_) => continue,
                Page::Broken => return Err(Unsure),
                Page::OnDisk(home) => (Some(*home), None),
                Page::Resident(page) => (page.home, Some(page)),
            };
            let block = home.filter(|home| homes.insert(home.place));
            self.index_pages += u64::from(block.is_some());
            if self.pass == Pass::Leaves {
                continue;
            }
            if let Some(home) = block {
                self.need(map, home.place)?;
            }
            match (resident, home) {
                (Some(page), _) => self.entries(map, &chunk.buffer.merged(number, page), may_share)?,
                (None, home) => self
                    .pages
                    .extend(home.map(|home| (home, may_share, number, chunk.buffer.only(number)))),
            }
        }
        Ok(())
    }

    /// Takes what was read: of leaves, or of pages.
    fn take(&mut self, loaded: &Loaded, results: Vec<BlockRead>) -> Result<(), Unsure> {
        let mut results = results.into_iter();
        for (key, home) in std::mem::take(&mut self.leaves) {
            let block = results.next().and_then(Result::ok).ok_or(Unsure)?;
            let range = (key, loaded.index.leaf_end(key));
            let chunks = decode_leaf(&block, home, range, self.end).ok_or(Unsure)?;
            chunks
                .iter()
                .try_for_each(|(key, chunk)| self.chunk(loaded, key, chunk))?;
        }
        for (home, may_share, number, changes) in std::mem::take(&mut self.reading) {
            let block = results.next().and_then(Result::ok).ok_or(Unsure)?;
            let page = Resident::decode(&block, home, number, self.end).ok_or(Unsure)?;
            self.entries(loaded.map.marked(), &changes.merged(number, &page), may_share)?;
        }
        Ok(())
    }

    /// What is to be read next; `None` when all was seen.
    fn wanted(&mut self, loaded: &Loaded) -> Result<Option<Vec<u64>>, Unsure> {
        loop {
            if !self.pages.is_empty() {
                let count = self.pages.len().min(SWEEP_PAGES);
                self.pages.make_contiguous()[..count].sort_by_key(|(home, ..)| home.place);
                self.reading = self.pages.drain(..count).collect();
                return Ok(Some(self.reading.iter().map(|(home, ..)| home.place).collect()));
            }
            let Some(from) = self.next else {
                if self.pass == Pass::All {
                    return Ok(None);
                }
                self.pass = Pass::All;
                self.pages_in_all = std::mem::take(&mut self.index_pages);
                self.next = Some(ChunkKey::MIN);
                continue;
            };
            self.look_at_leaves(loaded, from)?;
            if !self.leaves.is_empty() {
                return Ok(Some(self.leaves.iter().map(|(_, home)| home.place).collect()));
            }
        }
    }

    /// Looks at some leaves: those in memory at once, the others are to be read.
    fn look_at_leaves(&mut self, loaded: &Loaded, from: ChunkKey) -> Result<(), Unsure> {
        let mut leaves = loaded.index.leaves().range((Bound::Included(from), Bound::Unbounded));
        for (key, leaf) in leaves.by_ref().take(SWEEP_LEAVES) {
            match leaf.state {
                LeafState::Broken => return Err(Unsure),
                LeafState::OnDisk(home) => self.leaves.push((*key, home)),
                LeafState::Loaded => {
                    let mut chunks = loaded.index.chunks_in(*key);
                    chunks.try_for_each(|(key, chunk)| self.chunk(loaded, key, chunk))?;
                }
            }
        }
        self.next = leaves.next().map(|(key, _)| *key);
        self.leaves.sort_by_key(|(_, home)| home.place);
        Ok(())
    }
}

impl Recovery {
    /// The log was replayed. What remains is to find what nobody needs, if there may be such blocks.
    pub(super) fn replayed(&mut self, discarded: bool) -> Option<Outcome> {
        // The log goes on in the runs that it has promised; the last page tells how far a file is used.
        let (map, ahead) = (&self.loaded.map, self.loaded.place.ahead);
        let used = map.used().rev().take(if self.is_a_look { usize::MAX } else { 1 });
        let log = [ahead.next, ahead.next_run].map(|place| map.page_of(place));
        let pages = used.map(|(page, ..)| page).chain(log).collect();
        self.loaded.page_in_unstored(pages);
        let (index, map) = (&self.loaded.index, &self.loaded.map);
        let is_small = self.loaded.index_blocks + index.leaves().len() as u64 <= SWEEP_INDEX_BLOCKS_MAX
            && map.used().all(|(page, ..)| map.resident().contains(&page));
        let lost = index.leaves().values().any(|leaf| leaf.state == LeafState::Broken);
        if self.is_a_look || !is_small || !index.has_orphans() || lost {
            return Some(self.finish(discarded, None));
        }
        self.sweep_on(Box::new(Sweep::new(discarded, self.end())), Vec::new())
    }

    pub(super) fn sweep_on(&mut self, mut sweep: Box<Sweep>, results: Vec<BlockRead>) -> Option<Outcome> {
        self.progress.index_pages += sweep.reading.len() as u64;
        let taken = sweep.take(&self.loaded, results);
        match taken.and_then(|()| sweep.wanted(&self.loaded)) {
            Ok(Some(places)) => {
                self.progress.index_pages_in_all = sweep.pages_in_all;
                self.phase = Phase::Sweep(sweep);
                self.read(places);
                None
            }
            Ok(None) => {
                let orphans = self.loaded.forget_orphans(&sweep);
                Some(self.finish(sweep.discarded, Some(orphans)))
            }
            Err(Unsure) => Some(self.finish(sweep.discarded, None)),
        }
    }
}

impl Loaded {
    /// Takes out of the map what nobody needs. Returns these places.
    fn forget_orphans(&mut self, sweep: &Sweep) -> BTreeSet<u64> {
        let orphans = self.map.marked().ones().filter(|place| !sweep.needed.get(*place));
        let mut orphans: BTreeSet<u64> = orphans.take(SWEEP_BLOCKS_MAX + 1).collect();
        // What is too much stays for the next opening.
        let are_left = orphans.len() > SWEEP_BLOCKS_MAX;
        self.index.set_has_orphans(are_left);
        if are_left {
            orphans.pop_last();
        }
        for place in &orphans {
            self.map.set(*place, false);
        }
        // Whatever was counted while parts were lost: this is what is there.
        self.index_blocks = sweep.index_pages;
        orphans
    }
}
