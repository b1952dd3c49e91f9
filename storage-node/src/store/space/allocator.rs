//! Which blocks of the space are free, in memory. Long runs are given out first, from where the last one was found.
//!
//! A bit for each block says whether it is taken. A tree over regions of equal size knows the longest free run within
//! each, so that a run is found in logarithmic time however scattered free space is.
//!
//! Regions can be *closed*: compaction clears them, to make long runs of scattered free blocks. Their blocks are free
//! like others, but are given out only to who asks for them; or to anybody, when nothing else is free: then all regions
//! are open again. So closing them never makes a device full.

use std::ops::Range;

use crate::store::format::record::Extent;
use crate::store::space::bitmap::Bitmap;

/// The number of a region: each has as many blocks, counted from the start of the device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Region(pub(crate) u32);

impl Region {
    /// The regions from this one on, before another.
    pub(crate) fn until(self, end: Region) -> impl Iterator<Item = Region> {
        (self.0..end.0).map(Region)
    }

    fn next(self) -> Region {
        Region(self.0 + 1)
    }
}

/// The longest free run within each region, with the maxima of halves, quarters and so on above: a tree in an array,
/// its root at 1, its leaves from `leaves` on.
#[derive(Clone, Debug)]
struct Longest {
    nodes: Vec<u16>,
    leaves: usize,
    /// Regions whose leaf is out of date, each once.
    stale: Vec<Region>,
    is_stale: Bitmap,
}

impl Longest {
    /// All out of date.
    fn new(regions: usize) -> Longest {
        let leaves = regions.next_power_of_two();
        let mut longest = Longest {
            nodes: vec![0; 2 * leaves],
            leaves,
            stale: Vec::new(),
            is_stale: Bitmap::new(regions as u64),
        };
        Region(0)
            .until(Region(regions as u32))
            .for_each(|region| longest.touch(region));
        longest
    }

    fn touch(&mut self, region: Region) {
        if !self.is_stale.set(region.0.into(), true) {
            self.stale.push(region);
        }
    }

    fn set(&mut self, region: Region, longest: u16) {
        let mut node = self.leaves + region.0 as usize;
        self.nodes[node] = longest;
        while node > 1 {
            let above = self.nodes[node & !1].max(self.nodes[node | 1]);
            node /= 2;
            if self.nodes[node] == above {
                break;
            }
            self.nodes[node] = above;
        }
    }

    /// The first region from `from` on, before `end`, with a run of at least `want`.
    fn first(&self, from: Region, end: Region, want: u16) -> Option<Region> {
        if from >= end {
            return None;
        }
        let mut node = self.leaves + from.0 as usize;
        // Up and to the right, until a subtree has one; then down to its first leaf.
        while self.nodes[node] < want {
            while node & 1 == 1 {
                node /= 2;
            }
            if node == 0 {
                return None;
            }
            node += 1;
        }
        while node < self.leaves {
            node *= 2;
            if self.nodes[node] < want {
                node += 1;
            }
        }
        let found = Region((node - self.leaves) as u32);
        (found < end).then_some(found)
    }

    /// The longest run of any region of a range.
    fn max(&self, from: Region, end: Region) -> u16 {
        let (left, right) = (from.0 as usize, end.max(from).0 as usize);
        let (mut left, mut right) = (self.leaves + left, self.leaves + right);
        let mut max = 0;
        while left < right {
            if left & 1 == 1 {
                max = max.max(self.nodes[left]);
                left += 1;
            }
            if right & 1 == 1 {
                right -= 1;
                max = max.max(self.nodes[right]);
            }
            (left, right) = (left / 2, right / 2);
        }
        max
    }
}

/// Gives out blocks and takes them back.
#[derive(Clone, Debug)]
pub(crate) struct Allocator {
    taken: Bitmap,
    longest: Longest,
    space: Range<u64>,
    free: u64,
    hint: u64,
    /// Blocks below it were written before: they are preferred.
    pub(crate) frontier: u64,
    /// From there on nothing is given out for now.
    end: u64,
    /// Free blocks from there on.
    beyond: u64,
    region_blocks: u64,
    /// Regions that are closed.
    closed: Bitmap,
    closed_count: u64,
    /// Free blocks in them.
    closed_free: u64,
    /// Where the next run of closed regions is looked for.
    closed_hint: u64,
    /// Where the next hole is looked for.
    hole_hint: u64,
}

impl Allocator {
    /// What is set in `taken` is taken; it must lie in the space. A region has so many blocks: few enough that looking
    /// through one is quick.
    pub(crate) fn with_taken(space: Range<u64>, taken: &Bitmap, region_blocks: u32) -> Allocator {
        assert!(
            (1..=u32::from(u16::MAX)).contains(&region_blocks),
            "regions of {region_blocks} blocks"
        );
        let count = taken.count();
        let region_blocks = u64::from(region_blocks);
        let regions = space.end.div_ceil(region_blocks);
        Allocator {
            taken: taken.clone(),
            longest: Longest::new(regions as usize),
            free: space.end - space.start - count,
            hint: space.start,
            frontier: space.end,
            end: space.end,
            beyond: 0,
            region_blocks,
            closed: Bitmap::new(regions),
            closed_count: 0,
            closed_free: 0,
            closed_hint: 0,
            hole_hint: space.start,
            space,
        }
    }

    pub(crate) fn free(&self) -> u64 {
        self.free - self.beyond
    }

    /// Free blocks that are not given out for now.
    pub(crate) fn beyond(&self) -> u64 {
        self.beyond
    }

    /// Where what is given out ends for now.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// Nothing is given out from this block on, until that is changed. Opens all regions.
    pub(crate) fn set_end(&mut self, end: u64) {
        let end = end.clamp(self.space.start, self.space.end);
        if end == self.end {
            return;
        }
        self.open_all();
        let old = std::mem::replace(&mut self.end, end);
        let moved = u64::from(self.taken.count_clear(&(old.min(end)..old.max(end))));
        self.beyond = if end < old {
            self.beyond + moved
        } else {
            self.beyond - moved
        };
        // Of those that lie on one side of it the longest run is the same.
        for end in [old, end] {
            self.longest.touch(self.region_of(end - 1));
        }
    }

    /// Free blocks outside of closed regions.
    pub(crate) fn open_free(&self) -> u64 {
        self.free() - self.closed_free
    }

    /// The first region after the last one.
    pub(crate) fn regions_end(&self) -> Region {
        Region(self.space.end.div_ceil(self.region_blocks) as u32)
    }

    /// The region of a block.
    pub(crate) fn region_of(&self, block: u64) -> Region {
        Region((block / self.region_blocks) as u32)
    }

    /// Free blocks of a region.
    pub(crate) fn region_free(&self, region: Region) -> u32 {
        self.taken.count_clear(&self.region(region))
    }

    /// Whether a region can be closed: all of it is given out.
    pub(crate) fn may_close(&self, region: Region) -> bool {
        self.region_of(self.end - 1) > region || self.end == self.space.end
    }

    /// Closes a region that is open.
    pub(crate) fn close(&mut self, region: Region) {
        self.closed_free += u64::from(self.region_free(region));
        assert!(!self.closed.set(region.0.into(), true), "{region:?} is closed already");
        self.closed_count += 1;
        self.closed_hint = 0;
        self.longest.touch(region);
    }

    /// Opens all regions.
    pub(crate) fn open_all(&mut self) {
        let mut from = 0;
        while let Some(region) = self.closed.find(from, self.regions_end().0.into(), true) {
            self.closed.set(region, false);
            self.longest.touch(Region(region as u32));
            from = region + 1;
        }
        (self.closed_count, self.closed_free) = (0, 0);
    }

    /// How many regions are closed.
    pub(crate) fn closed(&self) -> u64 {
        self.closed_count
    }

    pub(crate) fn is_closed(&self, block: u64) -> bool {
        self.closed_count > 0 && self.closed.get(self.region_of(block).0.into())
    }

    pub(crate) fn space(&self) -> Range<u64> {
        self.space.clone()
    }

    /// The first free block of a range with the free ones after it that are given out, at most `want`; they may go on
    /// beyond the range.
    pub(crate) fn first_free(&self, range: Range<u64>, want: u32) -> Option<Extent> {
        let place = self.taken.find(range.start, range.end, false)?;
        let count = self.free_from(place, self.end.min(place + u64::from(want)));
        Some(Extent { place, count })
    }

    pub(crate) fn is_taken(&self, block: u64) -> bool {
        self.taken.get(block)
    }

    /// Takes this block; returns whether it was free.
    pub(crate) fn take(&mut self, block: u64) -> bool {
        let was_free = !self.taken.set(block, true);
        self.free -= u64::from(was_free);
        self.beyond -= u64::from(was_free && block >= self.end);
        self.closed_free -= u64::from(was_free && self.is_closed(block));
        self.longest.touch(self.region_of(block));
        was_free
    }

    /// Gives a block back. Panics if it is free already: something counted it twice.
    pub(crate) fn release(&mut self, block: u64) {
        assert!(self.space.contains(&block), "block {block} is not in the space");
        assert!(self.taken.set(block, false), "block {block} was freed twice");
        self.free += 1;
        self.beyond += u64::from(block >= self.end);
        self.closed_free += u64::from(self.is_closed(block));
        self.longest.touch(self.region_of(block));
    }

    /// Takes a run of `want` blocks, or else one of the longest there are; `None` if nothing is free. Opens all regions
    /// if there is nothing else.
    pub(crate) fn take_run(&mut self, want: u32) -> Option<Extent> {
        let run = self.take_open_run(want);
        if run.is_some() || self.closed_count == 0 {
            return run;
        }
        self.open_all();
        self.take_open_run(want)
    }

    /// Takes up to `want` free blocks of closed regions, at least `least` that follow each other; the first ones there
    /// are after those taken last.
    pub(crate) fn take_closed(&mut self, want: u32, least: u32) -> Option<Extent> {
        let mut at = self.closed_hint;
        while at < self.space.end {
            let regions = self.regions_end().0.into();
            let Some(region) = self.closed.find(self.region_of(at).0.into(), regions, true) else {
                break;
            };
            let within = self.region(Region(region as u32));
            let Some(start) = self.taken.find(at.max(within.start), within.end, false) else {
                at = within.end;
                continue;
            };
            let end = self.same_until(start, (start + u64::from(want)).min(self.space.end), true);
            let count = self.free_from(start, end);
            self.closed_hint = start + u64::from(count);
            if count >= least {
                let place = start;
                let run = Extent { place, count };
                self.mark(run);
                return Some(run);
            }
            at = self.closed_hint;
        }
        self.closed_hint = self.space.end;
        None
    }

    /// The next run of closed regions is looked for in all of them again.
    pub(crate) fn look_again(&mut self) {
        self.closed_hint = 0;
    }

    /// Takes up to `want` free blocks that follow each other: the next ones there are, going round, however few. Leaves
    /// closed regions alone.
    pub(crate) fn take_hole(&mut self, want: u32) -> Option<Extent> {
        self.refresh();
        let hint = self.hole_hint.clamp(self.space.start, self.end - 1);
        let (from, end) = (self.region_of(hint), self.region_of(self.end - 1).next());
        let here = self.region(from);
        let hole = match self.taken.find(hint, here.end, false) {
            Some(hole) if !self.is_closed(hole) => hole,
            _ => {
                let region = self.longest.first(from.next(), end, 1);
                let region = region.or_else(|| self.longest.first(Region(0), from.next(), 1))?;
                let within = self.region(region);
                self.taken.find(within.start, within.end, false)?
            }
        };
        let end = self.same_until(hole, (hole + u64::from(want)).min(self.end), false);
        let (place, count) = (hole, self.free_from(hole, end));
        let (run, hint) = (Extent { place, count }, self.hint);
        self.mark(run);
        // The log goes on where it was.
        self.hint = hint;
        self.hole_hint = hole + u64::from(count);
        Some(run)
    }

    /// Takes a run of `want` blocks of open regions, or else one of the longest there are.
    pub(crate) fn take_open_run(&mut self, want: u32) -> Option<Extent> {
        self.refresh();
        let (start, end, frontier) = (self.space.start, self.end, self.frontier.min(self.end));
        let found = self.find_run(start..frontier, want);
        let found = match found {
            Some(found) if found.count == want || frontier >= end => Some(found),
            found => match (found, self.find_run(frontier..end, want)) {
                // Blocks never written before are slower to write: they are taken only when they save a seek that
                // counts.
                (Some(found), Some(other)) if found.count * 4 >= other.count => Some(found),
                (found, other) => other.or(found),
            },
        }?;
        self.mark(found);
        Some(found)
    }

    /// Extends a run that ends at `end` by free blocks after it; returns how many were taken.
    pub(crate) fn extend(&mut self, end: u64, want: u32) -> u32 {
        let count = self.free_from(end, (end + u64::from(want)).min(self.space.end));
        self.mark(Extent { place: end, count });
        count
    }

    fn mark(&mut self, run: Extent) {
        let end = run.end();
        assert!(
            end <= self.end,
            "{run:?} is not to be given out: that ends at {}",
            self.end
        );
        self.taken.take(run.place, run.count);
        self.free -= u64::from(run.count);
        if self.is_closed(run.place) {
            self.closed_free -= u64::from(run.count);
        } else {
            self.hint = end;
        }
        let (first, last) = (self.region_of(run.place), self.region_of(end.max(1) - 1));
        first.until(last.next()).for_each(|region| self.longest.touch(region));
    }

    /// Where a run that begins in a region that is closed, or open, must end, at `end` at the latest.
    fn same_until(&self, from: u64, end: u64, closed: bool) -> u64 {
        if self.closed_count == 0 || from >= end {
            return end;
        }
        let regions = end.div_ceil(self.region_blocks);
        let other = self.closed.find(from / self.region_blocks, regions, !closed);
        other.map_or(end, |region| (region * self.region_blocks).clamp(from, end))
    }

    /// Free blocks of open regions from `from` on.
    fn open_from(&self, from: u64, end: u64) -> u32 {
        self.free_from(from, self.same_until(from, end, false))
    }

    /// The first free block of a range that lies in an open region.
    fn find_open(&self, range: &Range<u64>) -> Option<u64> {
        let mut from = range.start;
        loop {
            let found = self.taken.find(from, range.end, false)?;
            if !self.is_closed(found) {
                return Some(found);
            }
            from = self.region(self.region_of(found)).end;
        }
    }

    /// Free blocks from `from` on, before `end`, without one that is taken.
    fn free_from(&self, from: u64, end: u64) -> u32 {
        if from >= end {
            return 0;
        }
        (self.taken.find(from, end, true).unwrap_or(end) - from) as u32
    }

    /// Panics if free blocks are miscounted.
    pub(crate) fn check_invariants(&self) {
        let (mut free, mut closed_free, mut closed) = (0, 0, 0);
        for region in Region(0).until(self.region_of(self.end - 1).next()) {
            let count = u64::from(self.region_free(region));
            let is_closed = self.closed.get(region.0.into());
            free += count;
            closed += u64::from(is_closed);
            closed_free += if is_closed { count } else { 0 };
        }
        assert_eq!(
            (free, closed_free, closed),
            (self.free(), self.closed_free, self.closed_count),
            "free blocks, those of closed regions, and closed regions"
        );
        let beyond = self.taken.count_clear(&(self.end..self.space.end));
        assert_eq!(u64::from(beyond), self.beyond, "free blocks that are not given out");
    }

    /// Brings the tree up to date with the blocks taken and given back since.
    fn refresh(&mut self) {
        while let Some(region) = self.longest.stale.pop() {
            self.longest.is_stale.set(region.0.into(), false);
            // In a closed one none is found.
            let longest = match self.closed.get(region.0.into()) {
                true => 0,
                false => self.taken.longest_clear(&self.region(region)),
            };
            self.longest.set(region, longest as u16);
        }
    }

    /// The blocks of a region; of the last one that is given out, those that are.
    fn region(&self, region: Region) -> Range<u64> {
        let start = u64::from(region.0) * self.region_blocks;
        let most = if start < self.end { self.end } else { self.space.end };
        let end = (start + self.region_blocks).min(most);
        start.max(self.space.start).min(end)..end
    }

    /// A run of `want` blocks in a range, looked for from the hint on, or one of the longest.
    fn find_run(&self, range: Range<u64>, want: u32) -> Option<Extent> {
        if range.is_empty() {
            return None;
        }
        let hint = self.hint.clamp(range.start, range.end - 1);
        // Most often the last run goes on.
        let here = Extent {
            place: hint,
            count: self.open_from(hint, (hint + u64::from(want)).min(range.end)),
        };
        if here.count == want {
            return Some(here);
        }
        let found = self.find_in_regions(range, hint, want);
        found
            .filter(|found| found.count >= here.count)
            .or((here.count > 0).then_some(here))
    }

    fn find_in_regions(&self, range: Range<u64>, hint: u64, want: u32) -> Option<Extent> {
        let region = |block: u64| self.region_of(block);
        let (first, end, from) = (region(range.start), region(range.end - 1).next(), region(hint));
        let most = self.longest.max(first, end);
        let enough = most.min(want.min(self.region_blocks as u32) as u16);
        if enough == 0 {
            return None;
        }
        // The hint's own region may have it before the hint. A region that the range ends in may have it beyond the
        // end: then anything will do.
        let found = self.longest.first(from, end, enough);
        let found = found.or_else(|| self.longest.first(first, from, enough))?;
        let blocks = self.region(found);
        let within = blocks.start.max(range.start)..blocks.end.min(range.end);
        let ahead = within.start.max(if found == from { hint } else { 0 })..within.end;
        let enough = u32::from(enough);
        let start = self.taken.find_clear(&ahead, enough);
        let start = start.or_else(|| self.taken.find_clear(&within, enough));
        let start = start.or_else(|| self.find_open(&range))?;
        // It may go on in the next region.
        let count = self.open_from(start, (start + u64::from(want)).min(range.end));
        let place = start;
        Some(Extent { place, count })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Prng;

    const START: u64 = 4;

    fn allocator(blocks: u64) -> Allocator {
        Allocator::with_taken(START..blocks, &Bitmap::new(blocks), 1024)
    }

    /// The longest run of free blocks that lies in one region.
    fn longest(allocator: &Allocator) -> u32 {
        let longest_of = |region| {
            let mut longest = 0;
            let mut run = 0;
            for block in allocator.region(region) {
                run = if allocator.is_taken(block) { 0 } else { run + 1 };
                longest = longest.max(run);
            }
            longest
        };
        Region(0)
            .until(allocator.regions_end())
            .map(longest_of)
            .max()
            .unwrap_or(0)
    }

    #[test]
    fn a_fresh_device_is_given_out_in_order_and_in_full() {
        let mut allocator = allocator(10_000);
        let mut at = START;
        while let Some(run) = allocator.take_run(2048) {
            assert_eq!(run.place, at);
            at = run.end();
        }
        assert_eq!((at, allocator.free()), (10_000, 0));
    }

    #[test]
    fn runs_are_free_and_as_long_as_wanted_or_as_there_are() {
        for seed in 0..20 {
            let mut prng = Prng::new(seed);
            let mut allocator = allocator(prng.between(300, 9000));
            let mut held: Vec<u64> = Vec::new();
            for _ in 0..600 {
                if prng.chance(1, 2) {
                    let want = prng.between(1, 1500) as u32;
                    let most = longest(&allocator);
                    let free = allocator.free();
                    let Some(run) = allocator.take_run(want) else {
                        assert_eq!(free, 0, "something is free");
                        continue;
                    };
                    assert!(
                        run.count >= most.min(want) && run.count <= want,
                        "{run:?} of {want}, longest {most}"
                    );
                    assert_eq!(allocator.free(), free - u64::from(run.count));
                    held.extend(run.places());
                } else {
                    for _ in 0..prng.below(400).min(held.len() as u64) {
                        let at = prng.below(held.len() as u64) as usize;
                        allocator.release(held.swap_remove(at));
                    }
                }
                assert_eq!(allocator.free() + held.len() as u64, allocator.space.end - START);
            }
        }
    }

    #[test]
    fn what_was_written_before_is_preferred_unless_it_is_much_shorter() {
        let mut allocator = allocator(8192);
        allocator.frontier = 2000;
        assert_eq!(allocator.take_run(500).map(|run| run.place), Some(START));
        assert_eq!(
            allocator.take_run(2000).map(|run| run.place),
            Some(504),
            "most of the rest"
        );
        let beyond = allocator.take_run(100).expect("there is space beyond");
        assert!(beyond.place >= allocator.frontier, "{beyond:?}");
        allocator.release(700);
        assert_eq!(allocator.take_run(4), Some(Extent { place: 700, count: 1 }));
    }

    #[test]
    fn nothing_is_given_out_beyond_the_end_wherever_that_moves() {
        for seed in 0..40 {
            let mut prng = Prng::new(seed);
            let blocks = prng.between(200, 3000);
            let region_blocks = prng.between(10, 200) as u32;
            let mut allocator = Allocator::with_taken(START..blocks, &Bitmap::new(blocks), region_blocks);
            let mut held: Vec<u64> = Vec::new();
            for _ in 0..400 {
                let want = prng.between(1, 150) as u32;
                let free = allocator.free();
                let run = match prng.below(6) {
                    0 => {
                        allocator.set_end(prng.between(START + 1, blocks));
                        continue;
                    }
                    1 => allocator.take_hole(want),
                    2..4 => allocator.take_run(want),
                    _ => {
                        for _ in 0..prng.below(200).min(held.len() as u64) {
                            let at = prng.below(held.len() as u64) as usize;
                            allocator.release(held.swap_remove(at));
                        }
                        continue;
                    }
                };
                assert_eq!(run.is_some(), free > 0, "seed {seed}");
                held.extend(run.into_iter().flat_map(|run| run.places()));
                assert!(run.is_none_or(|run| run.end() <= allocator.end()));
                assert_eq!(
                    allocator.free() + allocator.beyond() + held.len() as u64,
                    blocks - START
                );
                allocator.check_invariants();
            }
        }
    }

    #[test]
    fn closed_regions_are_given_out_to_who_asks_for_them_or_at_the_very_last() {
        for seed in 0..40 {
            let mut prng = Prng::new(seed);
            let blocks = prng.between(200, 3000);
            let region_blocks = prng.between(10, 200) as u32;
            let mut allocator = Allocator::with_taken(START..blocks, &Bitmap::new(blocks), region_blocks);
            let mut held: Vec<u64> = Vec::new();
            for _ in 0..400 {
                let regions = allocator.regions_end().0.into();
                let want = prng.between(1, 150) as u32;
                let (open, closed) = (allocator.open_free(), allocator.closed());
                let run = match prng.below(8) {
                    0 => {
                        let region = Region(prng.below(regions) as u32);
                        if !allocator.closed.get(region.0.into()) {
                            allocator.close(region);
                        }
                        None
                    }
                    1 if prng.chance(1, 10) => {
                        allocator.open_all();
                        None
                    }
                    2 => {
                        let least = prng.between(1, want.into()) as u32;
                        let run = allocator.take_closed(want, least);
                        assert!(run.is_none_or(|run| run.count >= least), "{run:?}, least {least}");
                        run.inspect(|run| assert!(run.places().all(|b| allocator.is_closed(b))))
                    }
                    3 => {
                        let hole = allocator.take_hole(want);
                        assert_eq!(hole.is_some(), open > 0);
                        hole.inspect(|run| assert!(run.places().all(|b| !allocator.is_closed(b))))
                    }
                    4..6 => {
                        let free = allocator.free();
                        let run = allocator.take_run(want);
                        assert_eq!(run.is_some(), free > 0);
                        let opened = closed > 0 && allocator.closed() == 0;
                        assert_eq!(opened, closed > 0 && open == 0, "seed {seed}");
                        run.inspect(|run| assert!(run.places().all(|b| !allocator.is_closed(b))))
                    }
                    _ => {
                        for _ in 0..prng.below(200).min(held.len() as u64) {
                            let at = prng.below(held.len() as u64) as usize;
                            allocator.release(held.swap_remove(at));
                        }
                        None
                    }
                };
                held.extend(run.into_iter().flat_map(|run| run.places()));
                assert_eq!(allocator.free() + held.len() as u64, blocks - START);
                allocator.check_invariants();
            }
        }
    }

    #[test]
    #[should_panic(expected = "freed twice")]
    fn a_block_is_given_back_once() {
        let mut allocator = allocator(1000);
        let run = allocator.take_run(3).expect("all is free");
        allocator.release(run.place);
        allocator.release(run.place);
    }
}
