//! The longest free run of each region, so that a run is found in logarithmic time however scattered free space is.

use std::ops::Range;

use crate::store::space::allocator::{Region, Runs};
use crate::store::space::max_tree::MaxTree;

/// Regions that are looked through one by one. A group without free runs takes no memory.
const GROUP: u32 = 32;

#[derive(Clone, Debug)]
pub(super) struct Longest {
    groups: Vec<Option<Box<[u16; GROUP as usize]>>>,
    /// By [`Runs`]: the longest run of each group.
    trees: [MaxTree; 2],
    /// A run of so many blocks is long.
    long_min: u16,
    /// The sum of those that are long.
    long_blocks: u64,
}

impl Longest {
    /// No region has a run.
    pub(super) fn new(regions: u32, long_min: u16) -> Longest {
        let groups = regions.div_ceil(GROUP) as usize;
        Longest {
            groups: vec![None; groups],
            trees: [(); 2].map(|()| MaxTree::new(groups)),
            long_min,
            long_blocks: 0,
        }
    }

    pub(super) fn long_blocks(&self) -> u64 {
        self.long_blocks
    }

    /// What of a run counts as long: all or nothing.
    pub(super) fn long_part(&self, run: u16) -> u16 {
        if run >= self.long_min { run } else { 0 }
    }

    /// The longest run of a region; zero if it is not of this kind.
    pub(super) fn get(&self, region: Region, runs: Runs) -> u16 {
        let group = self.groups[(region.0 / GROUP) as usize].as_ref();
        let run = group.map_or(0, |group| group[(region.0 % GROUP) as usize]);
        match runs {
            Runs::Any => run,
            Runs::Short => run - self.long_part(run),
        }
    }

    pub(super) fn set(&mut self, region: Region, run: u16) {
        let (number, old) = (region.0 / GROUP, self.get(region, Runs::Any));
        if old == run {
            return;
        }
        self.long_blocks = self.long_blocks + u64::from(self.long_part(run)) - u64::from(self.long_part(old));
        let slot = &mut self.groups[number as usize];
        let group = slot.get_or_insert_default();
        group[(region.0 % GROUP) as usize] = run;
        let short = |run: &u16| if *run < self.long_min { *run } else { 0 };
        let most = group.iter().copied().fold(0, u16::max);
        self.trees[Runs::Any as usize].set(number, most);
        self.trees[Runs::Short as usize].set(number, group.iter().map(short).fold(0, u16::max));
        slot.take_if(|_| most == 0);
    }

    /// The first region from `from` on, before `end`, with a run of at least `want`.
    pub(super) fn first(&self, from: Region, end: Region, want: u16, runs: Runs) -> Option<Region> {
        let within = |regions: Range<u32>| regions.map(Region).find(|region| self.get(*region, runs) >= want);
        let [head, groups, tail] = split(from, end);
        within(head).or_else(
            || match self.trees[runs as usize].first(groups.start, groups.end, want) {
                Some(group) => within(group * GROUP..(group + 1) * GROUP),
                None => within(tail),
            },
        )
    }

    /// The longest run of any region of a range.
    pub(super) fn max(&self, from: Region, end: Region, runs: Runs) -> u16 {
        let [head, groups, tail] = split(from, end);
        let edges = head.chain(tail).map(|region| self.get(Region(region), runs));
        edges.fold(self.trees[runs as usize].max(groups.start, groups.end), u16::max)
    }
}

/// The regions before the first whole group, the whole groups, and the regions after them.
fn split(Region(from): Region, Region(end): Region) -> [Range<u32>; 3] {
    let (first, last) = (from.div_ceil(GROUP), end / GROUP);
    if first >= last {
        return [from..end, 0..0, 0..0];
    }
    [from..first * GROUP, first..last, last * GROUP..end]
}
