//! The space of a device: what is free, what holds data, where the log goes on, and what is not free yet.
//!
//! A block that nobody needs any more becomes free in two steps at least: the change that says so is durable, and no
//! read is in flight that was sent before. Metadata stays until two checkpoints do without it, so that either
//! checkpoint can be recovered from.

pub(crate) mod allocator;
pub(crate) mod bitmap;
mod fence;
pub(crate) mod map;
mod room;
mod zero_ahead;

use std::collections::VecDeque;

use crate::store::format::record::{Extent, LogAhead};
use crate::store::index::Effects;

use allocator::Allocator;
use bitmap::Bitmap;
use fence::ReadFence;
pub(crate) use fence::ReadNumber;
use map::FreeSpaceMap;
use room::Room;
pub(crate) use room::RoomFor;
use zero_ahead::ZeroAhead;

/// All about the blocks of the device.
///
/// A block goes through it like this: [`SpaceMap::take`] gives it to a batch; [`SpaceMap::settle`] marks it when the
/// batch is durable, and puts it into quarantine when a later batch has superseded it; [`SpaceMap::release_quarantine`]
/// makes it free when no read may be on its way to it.
#[derive(Debug)]
pub(crate) struct SpaceMap {
    pub(crate) allocator: Allocator,
    map: FreeSpaceMap,
    /// Blocks of data.
    data_blocks: u64,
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
    /// Everything but `ahead` is taken.
    pub(crate) allocator: Allocator,
    pub(crate) map: FreeSpaceMap,
    /// So many of its blocks are data, the others are index pages.
    pub(crate) data_blocks: u64,
    /// Metadata that the next checkpoint will not have.
    pub(crate) stale: Vec<u64>,
    /// Where the log goes on.
    pub(crate) ahead: LogAhead,
    /// The block after the highest one used.
    pub(crate) used_end: u64,
}

impl SpaceMap {
    /// Goes on where the last record said. What of the log's run is taken all the same is not used for the log; `None`
    /// if one of the two places that have to be free is not.
    pub(crate) fn new(found: FoundSpace, run_blocks: u32) -> Option<SpaceMap> {
        let FoundSpace {
            mut allocator, ahead, ..
        } = found;
        if !allocator.take(ahead.next) || !allocator.take(ahead.next_run) {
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
        Some(SpaceMap {
            allocator,
            index_blocks: found.map.marked().count() - found.data_blocks,
            map: found.map,
            data_blocks: found.data_blocks,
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
            zero_ahead: ZeroAhead::new(found.used_end),
        })
    }

    /// The first block after the space.
    pub(crate) fn end(&self) -> u64 {
        self.allocator.space().end
    }

    /// Blocks that the index points to: data, and index pages.
    pub(crate) fn marked(&self) -> &Bitmap {
        self.map.marked()
    }

    #[cfg(test)]
    pub(crate) fn marked_mut(&mut self) -> &mut Bitmap {
        self.map.marked_mut()
    }

    pub(crate) fn data_blocks(&self) -> u64 {
        self.data_blocks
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

    /// Blocks that can be taken now.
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

    /// These blocks hold data from now on, or do so no more.
    pub(crate) fn mark_data(&mut self, places: &[u64], value: bool) {
        places.iter().for_each(|place| self.mark(*place, value));
        let count = places.len() as u64;
        self.data_blocks = if value {
            self.data_blocks + count
        } else {
            self.data_blocks - count
        };
    }

    /// These blocks are given back: of data, or else of index pages. Takes those out that are not in the map, and
    /// returns one of them: two parts of the index have claimed it, and the other one has given it back already.
    fn unmark(&mut self, places: &mut Vec<u64>, is_data: bool) -> Option<u64> {
        let mut twice = None;
        places.retain(|place| {
            let is_there = self.marked().get(*place);
            if is_there {
                self.mark(*place, false);
            } else {
                twice = Some(*place);
            }
            is_there
        });
        let count = match is_data {
            true => &mut self.data_blocks,
            false => &mut self.index_blocks,
        };
        *count = count.saturating_sub(places.len() as u64);
        twice
    }

    /// These blocks are index pages of the next checkpoint from now on.
    pub(crate) fn mark_index(&mut self, places: impl IntoIterator<Item = u64>) {
        for place in places {
            self.mark(place, true);
            self.index_blocks += 1;
        }
    }

    fn mark(&mut self, place: u64, value: bool) {
        let old = self.map.set(place, value);
        assert_ne!(old, value, "block {place} is in the map: {old}, and again");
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
        let freed_twice = self.unmark(&mut effects.freed, true);
        let stale_twice = self.unmark(&mut effects.stale, false);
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
            assert!(!self.marked().get(place), "block {place} of the log's runs holds data");
        }
        let mut data = 0;
        for (word, bits) in self.marked().words().iter().enumerate() {
            data += u64::from(bits.count_ones());
            let mut bits = *bits;
            while bits != 0 {
                let place = word as u64 * 64 + u64::from(bits.trailing_zeros());
                assert!(self.allocator.is_taken(place), "block {place} holds data and is free");
                bits &= bits - 1;
            }
        }
        assert_eq!(data, self.data_blocks + self.index_blocks, "blocks in the map");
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
