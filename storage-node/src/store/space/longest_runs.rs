//! Tracks the longest free run of each region, so that a run is found in logarithmic time however fragmented the free
//! space is.

use std::ops::Range;

use crate::store::space::allocator::{Region, RunKind};
use crate::store::space::max_tree::MaxTree;

/// Number of device regions that form one leaf of the search tree and are searched linearly. A group of regions without
/// free blocks takes no memory.
const GROUP: u32 = 32;

#[derive(Clone, Debug)]
pub(super) struct LongestRuns {
    groups: Vec<Option<Box<[u16; GROUP as usize]>>>,
    /// For each [`RunKind`] (any free extent, or only small ones), a search tree over the length of the longest such
    /// extent in each group of regions.
    trees: [MaxTree; 2],
    /// Minimum length in blocks for a free extent to count as long, that is, as suitable for large writes.
    long_min: u16,
    /// Sum of the lengths of each region's longest free extent, counting only extents of at least `long_min` blocks.
    long_blocks: u64,
}

impl LongestRuns {
    /// Creates the table of each region's longest free extent for `regions` regions, initially without any free blocks.
    pub(super) fn new(regions: u32, long_min: u16) -> LongestRuns {
        let groups = regions.div_ceil(GROUP) as usize;
        LongestRuns {
            groups: vec![None; groups],
            trees: [(); 2].map(|()| MaxTree::new(groups)),
            long_min,
            long_blocks: 0,
        }
    }

    /// Extends the table to `regions` regions. The new ones have no free blocks yet.
    pub(super) fn grow(&mut self, regions: u32) {
        let groups = regions.div_ceil(GROUP) as usize;
        self.groups.resize(groups, None);
        self.trees.iter_mut().for_each(|tree| tree.grow(groups));
    }

    pub(super) fn long_blocks(&self) -> u64 {
        self.long_blocks
    }

    /// Returns the extent length `run` if it is at least `long_min` blocks, and otherwise zero.
    pub(super) fn long_part(&self, run: u16) -> u16 {
        if run >= self.long_min { run } else { 0 }
    }

    /// Returns the length in blocks of the longest free extent in `region`. Returns zero if `runs` allows only small
    /// extents and that one is large.
    pub(super) fn get(&self, region: Region, runs: RunKind) -> u16 {
        let group = self.groups[(region.0 / GROUP) as usize].as_ref();
        let run = group.map_or(0, |group| group[(region.0 % GROUP) as usize]);
        match runs {
            RunKind::Any => run,
            RunKind::Short => run - self.long_part(run),
        }
    }

    pub(super) fn set(&mut self, region: Region, run: u16) {
        let number = region.0 / GROUP;
        let old = self.get(region, RunKind::Any);
        if old == run {
            return;
        }
        self.long_blocks = self.long_blocks + u64::from(self.long_part(run)) - u64::from(self.long_part(old));
        let slot = &mut self.groups[number as usize];
        let group = slot.get_or_insert_default();
        group[(region.0 % GROUP) as usize] = run;
        let short = |run: &u16| if *run < self.long_min { *run } else { 0 };
        let most = group.iter().copied().fold(0, u16::max);
        self.trees[RunKind::Any as usize].set(number, most);
        self.trees[RunKind::Short as usize].set(number, group.iter().map(short).fold(0, u16::max));
        slot.take_if(|_| most == 0);
    }

    /// Returns the first device region in `from..end` with a free extent of at least `want` blocks. If `runs` is
    /// `Short`, skips regions that have a large free extent.
    pub(super) fn first(&self, from: Region, end: Region, want: u16, runs: RunKind) -> Option<Region> {
        let within = |regions: Range<u32>| regions.map(Region).find(|region| self.get(*region, runs) >= want);
        let [head, groups, tail] = split(from, end);
        within(head).or_else(
            || match self.trees[runs as usize].first(groups.start, groups.end, want) {
                Some(group) => within(group * GROUP..(group + 1) * GROUP),
                None => within(tail),
            },
        )
    }

    /// Returns the length in blocks of the longest free extent in the device regions `from..end`. If `runs` is `Short`,
    /// ignores regions that have a large free extent.
    pub(super) fn max(&self, from: Region, end: Region, runs: RunKind) -> u16 {
        let [head, groups, tail] = split(from, end);
        let edges = head.chain(tail).map(|region| self.get(Region(region), runs));
        edges.fold(self.trees[runs as usize].max(groups.start, groups.end), u16::max)
    }
}

/// Splits the regions `from..end` at the boundaries of the search tree's leaves, each a group of `GROUP` regions.
/// Returns the leading regions, the complete groups (as group numbers), and the trailing regions.
fn split(Region(from): Region, Region(end): Region) -> [Range<u32>; 3] {
    let first = from.div_ceil(GROUP);
    let last = end / GROUP;
    if first >= last {
        return [from..end, 0..0, 0..0];
    }
    [from..first * GROUP, first..last, last * GROUP..end]
}
