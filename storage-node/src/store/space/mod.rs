//! The space of a device: what is free, what holds data, where the log goes on, and what is not free yet.
//!
//! A block that nobody needs any more becomes free in two steps at least: the change that says so is durable, and no
//! read is in flight that was sent before. Metadata stays until two checkpoints do without it, so that either
//! checkpoint can be recovered from.

pub(crate) mod allocator;
mod away;
pub(crate) mod bitmap;
mod fence;
pub(crate) mod journal;
mod longest;
pub(crate) mod map;
mod max_tree;
mod paging;
mod room;
mod zero_ahead;

use std::collections::VecDeque;

use allocator::{Allocator, Runs};
use bitmap::Bitmap;
use fence::ReadFence;
pub(crate) use fence::ReadNumber;
use map::FreeSpaceMap;
pub(crate) use paging::PageRead;
use paging::Paging;
use room::Room;
pub(crate) use room::RoomFor;
use zero_ahead::ZeroAhead;

use crate::store::format::record::{Extent, LogAhead};
use crate::store::format::superblock::SPACE_START;
use crate::store::index::Effects;
use crate::store::limits::StoreLimits;

/// All about the blocks of the device.
///
/// A block goes through it like this: [`SpaceMap::take`] gives it to a batch; [`SpaceMap::settle`] marks it when the
/// batch is durable, and puts it into quarantine when a later batch has superseded it; [`SpaceMap::release_quarantine`]
/// makes it free when no read may be on its way to it.
#[derive(Debug)]
pub(crate) struct SpaceMap {
    pub(crate) allocator: Allocator,
    map: FreeSpaceMap,
    paging: Paging,
    /// Index pages. These and the data are marked in the map.
    index_blocks: u64,
    /// What the last record built says of where the log goes on.
    promised: LogAhead,
    /// Where the next record goes. Taken.
    next: u64,
    /// What is left of the log's run after `next`. Taken.
    run: Extent,
    /// Where the log goes on when the run is used up. Taken; never empty.
    reserved: Extent,
    run_blocks: u32,
    /// Reads in flight: blocks that were given back are not reused before those end.
    reads: ReadFence,
    /// Blocks to be freed when all reads before the number have ended.
    quarantine: VecDeque<(ReadNumber, Vec<u64>)>,
    quarantined: u64,
    /// Metadata that the last checkpoint has and the next will not.
    stale: Vec<u64>,
    /// A block that was given back twice: the index contradicts itself, and nothing can be said of what stands there.
    claimed_twice: Option<u64>,
    room: Room,
    zero_ahead: ZeroAhead,
}

/// What opening has found of the space.
#[derive(Debug)]
pub(crate) struct FoundSpace {
    /// The first block after the space.
    pub(crate) end: u64,
    pub(crate) map: FreeSpaceMap,
    /// So many of its blocks are index pages, the others are data.
    pub(crate) index_blocks: u64,
    /// Blocks that are taken though they are not in the map, in any order and any number of times; without `ahead`.
    pub(crate) taken: Vec<u64>,
    /// Metadata that the next checkpoint will not have.
    pub(crate) stale: Vec<u64>,
    /// Where the log goes on.
    pub(crate) ahead: LogAhead,
    /// The block after the highest one that the checkpoint knew to be used or zeroed.
    pub(crate) written_end: u64,
}

impl SpaceMap {
    /// Goes on where the last record said. What of the log's run is taken all the same, or is not in memory, is not
    /// used for the log; `None` if one of the two places that have to be free is not.
    pub(crate) fn new(mut found: FoundSpace, limits: &StoreLimits) -> Option<SpaceMap> {
        let (ahead, run_blocks) = (found.ahead, limits.run_blocks);
        let sizes = (found.map.page_blocks(), limits.region_blocks);
        let mut allocator = Allocator::new(SPACE_START..found.end, sizes, found.map.used());
        for page in found.map.resident() {
            allocator.page_in(*page, found.map.marked().page(page.0).expect("it is in memory"));
        }
        found.taken.sort_unstable();
        found.taken.dedup();
        found.taken.iter().for_each(|place| _ = allocator.take(*place));
        let mut used_end = (found.map.marked_end()).max(found.taken.last().map_or(0, |place| place + 1));
        // The header counts zeroes too: were they taken for used, each start would write more beyond them.
        let written_end = found.written_end.max(used_end);
        if limits.zero_ahead {
            allocator.frontier = written_end;
        } else {
            used_end = written_end;
        }
        let mut take = |place| found.taken.binary_search(&place).is_err() && allocator.take(place);
        if !take(ahead.next) || !take(ahead.next_run) {
            return None;
        }
        let run = Extent {
            place: ahead.next + 1,
            count: allocator.extend(ahead.next + 1, ahead.run_left),
        };
        let reserved = Extent {
            place: ahead.next_run,
            count: 1 + allocator.extend(ahead.next_run + 1, run_blocks.saturating_sub(1)),
        };
        allocator.refresh();
        Some(SpaceMap {
            allocator,
            index_blocks: found.index_blocks,
            map: found.map,
            paging: Paging::default(),
            promised: ahead,
            next: ahead.next,
            run,
            reserved,
            run_blocks,
            reads: ReadFence::default(),
            quarantine: VecDeque::new(),
            quarantined: 0,
            stale: found.stale,
            claimed_twice: None,
            room: Room::default(),
            zero_ahead: ZeroAhead::new(used_end),
        })
    }

    /// The first block after the space.
    pub(crate) fn end(&self) -> u64 {
        self.allocator.space().end
    }

    /// Blocks that the index points to: data, and index pages. All blocks of a page that is not in memory read as
    /// marked.
    pub(crate) fn marked(&self) -> &Bitmap {
        self.map.marked()
    }

    /// Whether a block is known to be marked.
    pub(crate) fn is_marked(&self, place: u64) -> bool {
        self.map.get(place) == Some(true)
    }

    #[cfg(test)]
    pub(crate) fn marked_mut(&mut self) -> &mut Bitmap {
        self.map.marked_mut()
    }

    pub(crate) fn data_blocks(&self) -> u64 {
        self.map.count().saturating_sub(self.index_blocks)
    }

    pub(crate) fn index_blocks(&self) -> u64 {
        self.index_blocks
    }

    pub(crate) fn map(&self) -> &FreeSpaceMap {
        &self.map
    }

    pub(crate) fn map_mut(&mut self) -> &mut FreeSpaceMap {
        &mut self.map
    }

    /// Blocks that can be taken now, or when their pages of the map are in memory.
    pub(crate) fn free(&self) -> u64 {
        self.allocator.free() + u64::from(self.run.count) + u64::from(self.reserved.count - 1)
    }

    /// Blocks that the log has taken for what comes next.
    pub(crate) fn log_runs(&self) -> [Extent; 3] {
        let next = Extent {
            place: self.next,
            count: 1,
        };
        [next, self.run, self.reserved]
    }

    /// The end of the two places where the log goes on for certain.
    pub(crate) fn log_end(&self) -> u64 {
        self.next.max(self.reserved.place) + 1
    }

    /// Gives back what the log has taken from `end` on. Returns whether the places where it goes on lie before that.
    pub(crate) fn cut_log(&mut self, end: u64) -> bool {
        if self.log_end() > end {
            return false;
        }
        for run in [&mut self.run, &mut self.reserved] {
            while run.count > 0 && run.end() > end {
                run.count -= 1;
                self.allocator.release(run.end());
            }
        }
        true
    }

    /// Where the next record goes.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Where the log goes on after the last record built.
    pub(crate) fn ahead(&self) -> LogAhead {
        LogAhead {
            next: self.next,
            run_left: self.run.count,
            next_run: self.reserved.place,
        }
    }

    /// Takes up to `want` blocks for the batch being built: what is left of the run first. Panics if nothing is free:
    /// admission keeps a reserve.
    pub(crate) fn take(&mut self, want: u32) -> Extent {
        if self.run.count == 0 {
            return self.take_elsewhere(want);
        }
        let taken = Extent {
            place: self.run.place,
            count: want.min(self.run.count),
        };
        self.run.place = taken.end();
        self.run.count -= taken.count;
        taken
    }

    /// Decides where the record after the one being built goes: in the run while it lasts, else at the start of the
    /// reserved one. The record before the one being built has promised just that, so that recovery knows where to look
    /// when the one being built is damaged.
    pub(crate) fn advance(&mut self) -> LogAhead {
        if self.run.count > 0 {
            self.next = self.take(1).place;
        } else {
            self.next = self.reserved.place;
            self.run = tail(self.reserved);
            self.reserved = match self.allocator.take_run(self.run_blocks.max(1)) {
                Some(run) => run,
                None => take_last(&mut self.run, 1),
            };
        }
        let (promised, next) = (self.promised, self.next);
        assert!(
            promised.allows(next),
            "the log goes on at {next}, promised was {promised:?}"
        );
        self.promised = self.ahead();
        self.promised
    }

    /// Takes up to `want` blocks away from the log's run if possible; else from the ends of its runs.
    pub(crate) fn take_elsewhere(&mut self, want: u32) -> Extent {
        if let Some(extent) = self.allocator.take_run(want) {
            return extent;
        }
        if self.reserved.count > 1 {
            let want = want.min(self.reserved.count - 1);
            return take_last(&mut self.reserved, want);
        }
        let want = want.min(self.run.count);
        take_last(&mut self.run, want)
    }

    /// Whether long runs are kept for long writes now.
    pub(crate) fn spares_long_runs(&self) -> bool {
        self.allocator.runs_for_small() == Runs::Short
    }

    /// Takes up to `want` blocks for a long write while long runs are spared.
    pub(crate) fn take_long(&mut self, want: u32) -> Extent {
        let run = self.allocator.take_open_run(want, Runs::Any);
        run.unwrap_or_else(|| self.take(want))
    }

    /// These blocks hold data from now on, or do so no more.
    pub(crate) fn mark_data(&mut self, places: &[u64], value: bool) {
        for place in places {
            let is_change = self.mark(*place, value);
            assert!(is_change, "block {place} is in the map: {value}, and again");
        }
    }

    /// These blocks are given back. Takes those out that are not in the map, and returns one of them: two parts of the
    /// index have claimed it, and the other one has given it back already.
    fn unmark(&mut self, places: &mut Vec<u64>) -> Option<u64> {
        let mut twice = None;
        places.retain(|place| {
            let was_there = self.mark(*place, false);
            twice = twice.or((!was_there).then_some(*place));
            was_there
        });
        twice
    }

    /// These blocks are index pages of the next checkpoint from now on.
    pub(crate) fn mark_index(&mut self, places: impl IntoIterator<Item = u64>) {
        for place in places {
            self.mark_data(&[place], true);
            self.index_blocks += 1;
        }
    }

    /// Returns whether that is a change, as far as is known.
    fn mark(&mut self, place: u64, value: bool) -> bool {
        let is_change = self.map.set(place, value);
        if is_change {
            self.allocator.note_marked(place, value);
        }
        is_change
    }

    /// A read is sent. What is given back from now on is not reused before it has ended.
    pub(crate) fn begin_read(&mut self) -> ReadNumber {
        self.reads.begin()
    }

    pub(crate) fn end_read(&mut self, read: ReadNumber) {
        self.reads.end(read);
    }

    /// Accounts for what a change of the index did to space. Returns how many blocks of data it gave back.
    pub(crate) fn settle(&mut self, mut effects: Effects) -> u64 {
        let miscounted = effects.miscounted;
        assert!(miscounted.is_none(), "the blocks of {miscounted:?} are miscounted");
        // A block that was used and freed by the same batch is in both lists.
        self.mark_data(&effects.used, true);
        let freed_twice = self.unmark(&mut effects.freed);
        let stale_twice = self.unmark(&mut effects.stale);
        self.index_blocks = self.index_blocks.saturating_sub(effects.stale.len() as u64);
        self.claimed_twice = self.claimed_twice.or(freed_twice).or(stale_twice);
        let freed = effects.freed.len() as u64;
        self.free_after_reads(effects.freed);
        self.stale.extend(effects.stale);
        self.stale.extend(effects.stale_leaves);
        freed
    }

    /// Whether a block was given back twice since this was last asked.
    pub(crate) fn take_contradiction(&mut self) -> bool {
        self.claimed_twice.take().is_some()
    }

    /// Metadata that the next checkpoint does without.
    pub(crate) fn stale(&self) -> &[u64] {
        &self.stale
    }

    pub(crate) fn add_stale(&mut self, places: impl IntoIterator<Item = u64>) {
        self.stale.extend(places);
    }

    /// A checkpoint begins that does without these.
    pub(crate) fn take_stale(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.stale)
    }

    /// Nobody needs these blocks any more, but reads may be on their way to them.
    pub(crate) fn free_after_reads(&mut self, places: Vec<u64>) {
        let after = self.reads.cut();
        if !places.is_empty() {
            self.quarantined += places.len() as u64;
            self.quarantine.push_back((after, places));
        }
    }

    /// Blocks that become free when reads end.
    pub(crate) fn quarantined(&self) -> u64 {
        self.quarantined
    }

    /// Frees the blocks that no read may be on its way to any more.
    pub(crate) fn release_quarantine(&mut self) {
        let oldest = self.reads.oldest();
        while self.quarantine.front().is_some_and(|(before, _)| *before <= oldest) {
            let (_, places) = self.quarantine.pop_front().expect("it has a front");
            self.quarantined -= places.len() as u64;
            places.into_iter().for_each(|place| self.allocator.release(place));
        }
    }

    /// Panics if a block is counted twice, or data stands on a free block.
    pub(crate) fn check_invariants(&self) {
        self.allocator.check_invariants();
        let log = [self.run, self.reserved].into_iter();
        for place in log.flat_map(|run| run.places()).chain([self.next]) {
            assert!(
                self.allocator.is_taken(place),
                "block {place} of the log's runs is free"
            );
            assert!(!self.is_marked(place), "block {place} of the log's runs holds data");
        }
        let mut marked = 0;
        for place in self.marked().ones() {
            assert!(self.allocator.is_taken(place), "block {place} holds data and is free");
            marked += 1;
        }
        let away = self.map.used().filter(|(page, ..)| !self.map.resident().contains(page));
        let away: u64 = away.map(|(_, marked, _)| u64::from(marked)).sum();
        assert_eq!(marked + away, self.map.count(), "blocks in the map");
    }
}

/// What follows the first block of a run.
fn tail(run: Extent) -> Extent {
    Extent {
        place: run.place + 1,
        count: run.count - 1,
    }
}

/// Cuts blocks from the end of a run.
fn take_last(run: &mut Extent, count: u32) -> Extent {
    assert!(count > 0 && count <= run.count, "the reserve keeps blocks for the log");
    run.count -= count;
    Extent {
        place: run.end(),
        count,
    }
}
