//! The sweep for *orphans*: blocks that the free-space map marks as used but that nothing references, because the index
//! part that pointed to them was lost and then discarded. It runs during recovery, while nothing else changes. See
//! "Space behind a lost part of the index" in DESIGN.md.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use super::reads::BlockRead;
use super::{Outcome, Phase, Recovery, ReplayState};
use crate::store::index::buffer::{Buffer, MergedPage};
use crate::store::index::chunk::{Chunk, ChunkKey, Page, PagePointer};
use crate::store::index::leaf::{LeafState, decode_leaf};
use crate::store::index::resident::ResidentPage;
use crate::store::limits::{SWEEP_BLOCKS_MAX, SWEEP_INDEX_BLOCKS_MAX, SWEEP_LEAVES, SWEEP_PAGES};
use crate::store::space::bitmap::Bitmap;

/// A scan of all index leaves and pages to find leaked blocks. It changes nothing until it is complete.
#[derive(Debug)]
pub(super) struct Sweep {
    end: u64,
    pass: Pass,
    /// Key of the next leaf to examine, or `None` after the last one.
    next: Option<ChunkKey>,
    /// Index leaves whose reads are in flight.
    leaves: Vec<(ChunkKey, PagePointer)>,
    /// Index pages yet to be read, as (location, whether the page may share data blocks with other snapshots, page
    /// number, small writes buffered for it).
    pages: VecDeque<(PagePointer, bool, u8, Buffer)>,
    /// Index pages whose reads are in flight, in the same form as `pages`.
    reading: Vec<(PagePointer, bool, u8, Buffer)>,
    /// Device blocks found so far to be referenced.
    referenced: Bitmap,
    /// Number of device blocks with index pages found so far in the current pass over the index.
    index_pages: u64,
    /// Number of index page blocks found by the first pass, for progress reporting.
    pages_total: u64,
}

/// Stage of recovery's two-pass index scan for leaked blocks. The first pass reads only the index leaves, which are few
/// and reveal whether any index page is known to be lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pass {
    Leaves,
    All,
}

/// Error that aborts the sweep: part of the index is lost, unreadable or inconsistent with the free-space map, so
/// unseen blocks cannot be assumed to be leaked.
struct SweepError;

impl Sweep {
    fn new(end: u64) -> Sweep {
        Sweep {
            end,
            pass: Pass::Leaves,
            next: Some(ChunkKey::MIN),
            leaves: Vec::new(),
            pages: VecDeque::new(),
            reading: Vec::new(),
            referenced: Bitmap::new(end + 1),
            index_pages: 0,
            pages_total: 0,
        }
    }

    fn mark_referenced(&mut self, map: &Bitmap, place: u64) -> Result<(), SweepError> {
        if !map.get(place) || self.referenced.set(place, true) {
            return Err(SweepError);
        }
        Ok(())
    }

    fn entries(&mut self, map: &Bitmap, page: &MergedPage, may_share: bool) -> Result<(), SweepError> {
        let mut places = page.places();
        places.try_for_each(|place| {
            if may_share && self.referenced.get(place) {
                Ok(())
            } else {
                self.mark_referenced(map, place)
            }
        })
    }

    fn chunk(&mut self, loaded: &ReplayState, key: &ChunkKey, chunk: &Chunk) -> Result<(), SweepError> {
        let map = loaded.map.marked();
        let may_share = loaded.index.may_share(key.group);
        let mut homes = BTreeSet::new();
        for (number, page) in chunk.pages.iter() {
            let (home, resident) = match page {
                Page::Uniform(_) => continue,
                Page::Lost => return Err(SweepError),
                Page::OnDisk(home) => (Some(*home), None),
                Page::Resident(page) => (page.pointer, Some(page)),
            };
            let block = home.filter(|home| homes.insert(home.place));
            self.index_pages += u64::from(block.is_some());
            if self.pass == Pass::Leaves {
                continue;
            }
            if let Some(home) = block {
                self.mark_referenced(map, home.place)?;
            }
            match (resident, home) {
                (Some(page), _) => self.entries(map, &chunk.buffer.merged(number, page), may_share)?,
                (None, home) => self
                    .pages
                    .extend(home.map(|home| (home, may_share, number, chunk.buffer.clone_page(number)))),
            }
        }
        Ok(())
    }

    /// Processes the `results` of the index leaf or page reads that the scan for leaked blocks has issued, noting the
    /// device blocks that they reference.
    fn handle_results(&mut self, loaded: &ReplayState, results: Vec<BlockRead>) -> Result<(), SweepError> {
        let mut results = results.into_iter();
        for (key, home) in std::mem::take(&mut self.leaves) {
            let block = results.next().and_then(Result::ok).ok_or(SweepError)?;
            let range = (key, loaded.index.leaf_end(key));
            let chunks = decode_leaf(&block, home, range, self.end).ok_or(SweepError)?;
            chunks
                .iter()
                .try_for_each(|(key, chunk)| self.chunk(loaded, key, chunk))?;
        }
        for (home, may_share, number, changes) in std::mem::take(&mut self.reading) {
            let block = results.next().and_then(Result::ok).ok_or(SweepError)?;
            let page = ResidentPage::decode(&block, home, number, self.end).ok_or(SweepError)?;
            self.entries(loaded.map.marked(), &changes.merged(number, &page), may_share)?;
        }
        Ok(())
    }

    /// Returns the device blocks that the scan for leaked blocks must read next, or `None` when it has seen the entire
    /// index.
    fn next_reads(&mut self, loaded: &ReplayState) -> Result<Option<Vec<u64>>, SweepError> {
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
                self.pages_total = std::mem::take(&mut self.index_pages);
                self.next = Some(ChunkKey::MIN);
                continue;
            };
            self.scan_leaves(loaded, from)?;
            if !self.leaves.is_empty() {
                return Ok(Some(self.leaves.iter().map(|(_, home)| home.place).collect()));
            }
        }
    }

    /// Examines the next leaves, starting at `from`: processes those in memory immediately, and queues the others for
    /// reading.
    fn scan_leaves(&mut self, loaded: &ReplayState, from: ChunkKey) -> Result<(), SweepError> {
        let mut leaves = loaded.index.leaves().range((Bound::Included(from), Bound::Unbounded));
        for (key, leaf) in leaves.by_ref().take(SWEEP_LEAVES) {
            match leaf.state {
                LeafState::Lost => return Err(SweepError),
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
    /// Continues after log replay: starts the sweep for leaked blocks if there may be any, and otherwise finishes
    /// recovery.
    pub(super) fn finish_replay(&mut self) -> Option<Outcome> {
        // Load the map pages of the runs in which the log continues, and the last used page, which shows how much of a
        // file is in use.
        let map = &self.loaded.map;
        let ahead = self.loaded.place.ahead;
        let used = map.used().rev().take(if self.is_inspection { usize::MAX } else { 1 });
        let log = [ahead.next, ahead.next_run].map(|place| map.page_of(place));
        let pages = used.map(|(page, ..)| page).chain(log).collect();
        self.loaded.page_in_unstored(pages);
        let index = &self.loaded.index;
        let map = &self.loaded.map;
        let is_small = self.loaded.index_blocks + index.leaves().len() as u64 <= SWEEP_INDEX_BLOCKS_MAX
            && map.used().all(|(page, ..)| map.resident().contains(&page));
        let lost = index.leaves().values().any(|leaf| leaf.state == LeafState::Lost);
        if self.is_inspection || !is_small || !index.has_orphans() || lost {
            return Some(self.finish(None));
        }
        self.continue_sweep(Box::new(Sweep::new(self.end())), Vec::new())
    }

    pub(super) fn continue_sweep(&mut self, mut sweep: Box<Sweep>, results: Vec<BlockRead>) -> Option<Outcome> {
        self.progress.index_pages += sweep.reading.len() as u64;
        let taken = sweep.handle_results(&self.loaded, results);
        match taken.and_then(|()| sweep.next_reads(&self.loaded)) {
            Ok(Some(places)) => {
                self.progress.index_pages_total = sweep.pages_total;
                self.phase = Phase::Sweep(sweep);
                self.read(places);
                None
            }
            Ok(None) => {
                let orphans = self.loaded.unmark_orphans(&sweep);
                Some(self.finish(Some(orphans)))
            }
            Err(SweepError) => Some(self.finish(None)),
        }
    }
}

impl ReplayState {
    /// Unmarks the blocks in the free-space map that `sweep` found unreferenced, and returns them.
    fn unmark_orphans(&mut self, sweep: &Sweep) -> BTreeSet<u64> {
        let orphans = self.map.marked().ones().filter(|place| !sweep.referenced.get(*place));
        let mut orphans: BTreeSet<u64> = orphans.take(SWEEP_BLOCKS_MAX + 1).collect();
        // Blocks beyond the limit are left for the next recovery.
        let are_left = orphans.len() > SWEEP_BLOCKS_MAX;
        self.index.set_has_orphans(are_left);
        if are_left {
            orphans.pop_last();
        }
        for place in &orphans {
            self.map.set(*place, false);
        }
        // The count may have drifted while index parts were lost; the sweep's count is exact.
        self.index_blocks = sweep.index_pages;
        orphans
    }
}
