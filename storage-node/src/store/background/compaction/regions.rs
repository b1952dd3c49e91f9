//! Defragments free space into long runs. This is done for large writes, once they have used half of the long runs kept
//! for them, and for compaction, when it has found windows (the blocks of one index page) for which no long run is
//! free.
//!
//! 1. *Choose regions*: the regions with the most free blocks are closed to the allocator, up to half of the usable
//!    free space and no more than needed. If free space runs low, all are reopened at once.
//! 2. *Clear regions*: a scan of the entire index moves the data in these regions into holes elsewhere, window by
//!    window. One scan serves all regions: for large writes they make up at least 1/64 of the device, and the index is
//!    far smaller.
//! 3. *Await checkpoints*: two checkpoints release the metadata stored in the regions. Then the regions are reopened.
//! 4. *Compact*: another scan moves fragmented windows into the long runs.
//!
//! The cycle repeats while it is worthwhile. Its state is not persisted: after a restart it starts over, on a device
//! that is less fragmented than before. A block leaves a region by an ordinary move (see `mod.rs`), so a crash does no
//! harm.

use crate::store::api::Ticket;
use crate::store::background::compaction::{Compaction, CompactionStats, Job, Stage, may_move, reserve};
use crate::store::background::window::Window;
use crate::store::commit::checkpoint::Checkpoints;
use crate::store::context::Context;
use crate::store::format::entry::Entry;
use crate::store::format::record::Extent;
use crate::store::format::scrub_state::ScrubCursor;
use crate::store::limits::{CLEAR_FREE_PART, CLEAR_REGIONS_MAX, CLEAR_REST_PART, PAGE_ENTRIES, SURVEY_REGIONS_MAX};
use crate::store::space::SpaceMap;
use crate::store::space::allocator::Region;

/// Phase of the compaction cycle.
#[derive(Debug, Default)]
pub(super) enum Phase {
    /// Moving fragmented data into large free extents, one index page at a time.
    #[default]
    Compact,
    SelectRegions(RegionSelector),
    /// Moving data out of the device regions selected to be emptied, in which nothing is allocated meanwhile. The index
    /// scan that finds this data continues at this cursor.
    ClearRegions(ScrubCursor),
    /// Waiting for checkpoints to release the blocks in the emptied regions. The wait ends when the number of
    /// checkpoints since the store was opened reaches this value.
    AwaitCheckpoints(u64),
}

/// Tracks the demand for large free extents, and whether creating them, by moving data out of regions of the device,
/// has been worthwhile.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// Number of *stuck* blocks seen by the current compaction scan of the index: blocks that stay fragmented because
    /// no large free extent was available to move them to.
    stuck: u64,
    /// Cost of the latest round of emptying device regions to create large free extents, which preceded the current
    /// compaction scan. `None` if there has been no such round since one was last found not worthwhile.
    last: Option<ClearingCost>,
    /// Value of the `blocks_written` counter when compaction stopped emptying device regions because that was not
    /// worthwhile. It resumes only after enough further blocks have been written.
    abandoned_at: Option<u64>,
    /// Number of blocks moved so far out of device regions in order to create contiguous free space for large writes.
    /// `None` if no regions are being emptied for that purpose.
    for_writes: Option<u64>,
    /// Backoff after a round that moved much data but created little contiguous free space: no device regions are
    /// emptied for large writes until the `blocks_written` counter reaches this value.
    backoff_until: u64,
}

#[derive(Clone, Copy, Debug)]
struct ClearingCost {
    /// Number of blocks moved out of the cleared regions.
    moved: u64,
    /// Number of blocks that compaction could not defragment for lack of large free extents, counted before it emptied
    /// device regions to create such extents. Taken from `Demand::stuck`.
    stuck_before: u64,
}

impl Demand {
    /// Records that `blocks` fragmented blocks could not be compacted for lack of large free extents.
    pub(super) fn note_stuck(&mut self, blocks: u32) {
        self.stuck += u64::from(blocks);
    }

    /// Whether the last round of emptying device regions was worthwhile: it allowed compaction to defragment at least
    /// one block for every four that it moved.
    fn was_worthwhile(&self) -> bool {
        self.last
            .is_none_or(|last| last.stuck_before.saturating_sub(self.stuck) * 4 >= last.moved.max(1))
    }

    /// Whether to start emptying device regions to create large free extents. Requires that some blocks stayed
    /// fragmented for lack of such extents, and that the last round was worthwhile or at least that number of blocks
    /// has been written since. `written` is the `blocks_written` counter.
    fn wants_regions(&mut self, written: u64) -> bool {
        if !self.was_worthwhile() {
            self.abandoned_at = Some(written);
        }
        let stuck = self.stuck;
        if self.abandoned_at.is_some_and(|at| written - at >= stuck.max(1)) {
            self.abandoned_at = None;
        }
        self.last = None;
        stuck > 0 && self.abandoned_at.is_none()
    }

    fn abandon(&mut self, written: u64) {
        self.abandoned_at = Some(written);
        self.last = None;
    }
}

/// Incremental selection of the device regions to empty in order to create large free extents. A first pass builds a
/// histogram of free blocks per region. A second pass selects the emptiest regions and stops the allocator from using
/// them.
#[derive(Debug)]
pub(super) struct RegionSelector {
    /// Number of blocks of large free extents that emptying the selected regions should create.
    need: u64,
    /// Next region to examine.
    next: Region,
    /// Histogram: element `n` is the number of regions with `n` free blocks.
    by_free: Vec<u32>,
    threshold: Option<RegionThreshold>,
}

/// Threshold on the number of free blocks that selects the device regions to empty.
#[derive(Clone, Copy, Debug)]
struct RegionThreshold {
    /// Regions with more free blocks than this are selected.
    free: u32,
    /// Number of regions with exactly `free` free blocks that may still be selected.
    equal: u32,
    /// Maximum number of regions that may still be selected in total.
    left: u64,
}

impl RegionSelector {
    fn new(need: u64, region_blocks: u32) -> RegionSelector {
        RegionSelector {
            need,
            next: Region(0),
            by_free: vec![0; region_blocks as usize + 1],
            threshold: None,
        }
    }

    /// Computes the threshold that selects the emptiest regions, at most `regions_max` of them.
    fn choose(&self, regions_max: u64) -> RegionThreshold {
        let least = (self.by_free.len() as u32 - 1).div_ceil(CLEAR_FREE_PART).max(1);
        let mut choice = RegionThreshold {
            free: self.by_free.len() as u32 - 1,
            equal: 0,
            left: regions_max,
        };
        let mut chosen = 0;
        for free in (least..self.by_free.len() as u32).rev() {
            let count = self.by_free[free as usize];
            if chosen == regions_max {
                break;
            }
            choice.free = free;
            choice.equal = u64::from(count).min(regions_max - chosen) as u32;
            chosen += u64::from(choice.equal);
        }
        choice
    }
}

impl RegionThreshold {
    fn select(&mut self, free: u32) -> bool {
        if self.left == 0 || free < self.free || (free == self.free && self.equal == 0) {
            return false;
        }
        self.equal -= u32::from(free == self.free);
        self.left -= 1;
        true
    }
}

impl Compaction {
    /// Whether device regions are being emptied, or should be, to create contiguous free space for large writes.
    pub(crate) fn wants_clearing(&self, cx: &Context) -> bool {
        let long = cx.space.allocator.long_blocks();
        let spared = cx.space.allocator.long_reserve();
        let is_low = long < spared / 2 && spared >= u64::from(cx.limits.region_blocks);
        let has_rested = cx.io.counters.blocks_written >= self.demand.backoff_until;
        cx.io.failed().is_none() && (self.demand.for_writes.is_some() || (is_low && has_rested))
    }

    /// Handles a `ClearRegions` request: continues emptying device regions if that is in progress, or else starts a
    /// round if large writes need more contiguous free space.
    pub(crate) fn submit_clearing(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, ticket: Ticket) {
        if matches!(self.phase, Phase::Compact) && self.scanning.is_none() {
            cx.space.allocator.refresh();
            if !self.wants_clearing(cx) {
                return Job::new(ticket, ScrubCursor::START, false).respond(cx, None);
            }
            let need = cx.space.allocator.long_reserve() - cx.space.allocator.long_blocks();
            self.phase = Phase::SelectRegions(RegionSelector::new(need, cx.limits.region_blocks));
            self.demand.for_writes = Some(0);
        }
        self.submit(cx, checkpoints, ticket, ScrubCursor::START);
    }

    /// Ends a round of emptying device regions, and lets the allocator use them again. If the round was meant to create
    /// contiguous free space for large writes, and gained at most one block of such space for every two blocks moved,
    /// the next one is delayed.
    fn end_clearing(&mut self, cx: &mut Context) {
        let allocator = &mut cx.space.allocator;
        allocator.refresh();
        // Cleared regions whose map pages are not in memory already count as long runs, so all long runs on such pages
        // count as gained.
        let before = allocator.long_available();
        allocator.open_all();
        self.phase = Phase::Compact;
        let gained = allocator.long_blocks().saturating_sub(before);
        if (self.demand.for_writes.take()).is_some_and(|moved| gained * 2 <= moved || gained == 0) {
            self.demand.backoff_until = cx.io.counters.blocks_written + cx.space.end() / CLEAR_REST_PART;
        }
    }

    /// Returns the cursor at which a compaction request starts scanning the index. That is the caller's cursor `from`,
    /// except while regions are being emptied, when the store keeps the position itself.
    pub(super) fn begin_phase(&mut self, from: ScrubCursor) -> ScrubCursor {
        match self.phase {
            Phase::ClearRegions(cursor) => cursor,
            Phase::SelectRegions(_) | Phase::AwaitCheckpoints(_) => from,
            Phase::Compact => {
                if from == ScrubCursor::START {
                    self.demand.stuck = 0;
                }
                from
            }
        }
    }

    /// Ends a compaction request in the middle of an index scan that continues at `next`. Returns the cursor that the
    /// caller passes in its next request: `next`, or `START` while regions are being emptied, when the store keeps the
    /// position itself.
    pub(super) fn pause_phase(&mut self, next: ScrubCursor) -> ScrubCursor {
        match &mut self.phase {
            Phase::ClearRegions(cursor) => {
                *cursor = next;
                ScrubCursor::START
            }
            _ => next,
        }
    }

    /// Handles the end of an index scan: starts the next phase, if any, and responds to `job`.
    pub(super) fn finish_phase(&mut self, cx: &mut Context, checkpoints: &Checkpoints, job: Job) {
        if matches!(self.phase, Phase::ClearRegions(_)) {
            cx.space.rewrite_map_in_closed_regions();
            // A checkpoint in progress does not count, because it may have started before the last blocks were moved.
            let under_way = u64::from(checkpoints.is_writing());
            self.phase = Phase::AwaitCheckpoints(cx.io.counters.checkpoints + 2 + under_way);
            return job.respond(cx, Some(ScrubCursor::START));
        }
        self.homing.survey_complete();
        let next = self.demand.wants_regions(cx.io.counters.blocks_written).then(|| {
            let stuck = self.demand.stuck;
            self.phase = Phase::SelectRegions(RegionSelector::new(stuck, cx.limits.region_blocks));
            self.demand.last = Some(ClearingCost {
                moved: 0,
                stuck_before: stuck,
            });
            ScrubCursor::START
        });
        job.respond(cx, next);
    }

    /// Selects the device regions to empty and stops the allocator from using them. Examines a bounded number of
    /// regions per call.
    pub(super) fn select_regions(&mut self, cx: &mut Context, checkpoints: &Checkpoints, job: Job) {
        let Phase::SelectRegions(mut survey) = std::mem::take(&mut self.phase) else {
            unreachable!("it was looked at")
        };
        let regions = cx.space.allocator.regions_end();
        let end = Region(survey.next.0 + SURVEY_REGIONS_MAX).min(regions);
        for region in survey.next.until(end) {
            if !may_close(&cx.space, region) {
                continue;
            }
            let (free, has_long_run) = cx.space.allocator.region_free(region);
            if has_long_run && self.demand.for_writes.is_some() {
                continue;
            }
            match &mut survey.threshold {
                None => survey.by_free[free as usize] += 1,
                Some(choice) => {
                    if choice.select(free) {
                        cx.space.allocator.close(region);
                    }
                }
            }
        }
        survey.next = end;
        if end == regions && survey.threshold.is_none() {
            survey.threshold = Some(survey.choose(regions_to_clear(cx, checkpoints, survey.need)));
            survey.next = Region(0);
        } else if end == regions {
            if cx.space.allocator.closed() == 0 {
                return self.abort_clearing(cx, job);
            }
            self.phase = Phase::ClearRegions(ScrubCursor::START);
            return job.respond(cx, Some(ScrubCursor::START));
        }
        self.phase = Phase::SelectRegions(survey);
        job.respond(cx, Some(ScrubCursor::START));
    }

    /// Abandons emptying device regions for now, and responds to `job` that there is too little free space.
    fn abort_clearing(&mut self, cx: &mut Context, mut job: Job) {
        self.open_regions(cx);
        job.result.is_full = true;
        job.respond(cx, None);
    }

    fn open_regions(&mut self, cx: &mut Context) {
        self.end_clearing(cx);
        self.demand.abandon(cx.io.counters.blocks_written);
    }

    /// Allocates small free extents (holes) elsewhere on the device for those blocks of `window`, one index page's
    /// worth of data, that lie in regions being emptied. If free space has run low, returns the regions to the
    /// allocator and sets `is_full` instead.
    pub(super) fn allocate_holes(
        &mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        window: &Window,
        result: &mut CompactionStats,
    ) -> Vec<Extent> {
        let allocator = &cx.space.allocator;
        let places = window.entries().iter().filter_map(Entry::raw_place);
        let mut left = places.filter(|place| allocator.is_closed(*place)).count() as u32;
        let has_space = allocator.open_free() > u64::from(left) + reserve(cx, checkpoints);
        let is_allowed = self.demand.for_writes.is_some() || may_move(cx, left);
        if allocator.closed() == 0 || !has_space || !is_allowed {
            self.open_regions(cx);
            result.is_full = true;
            return Vec::new();
        }
        let mut holes = Vec::new();
        // Skipping these blocks is harmless: they only prevent one long run from forming.
        if !cx.space.request_available(left.into()) || cx.space.allocator.open_available() < left.into() {
            return holes;
        }
        while left > 0 {
            let hole = cx
                .space
                .allocator
                .allocate_hole(left)
                .expect("open blocks were counted");
            left -= hole.count;
            holes.push(hole);
        }
        holes
    }

    /// Adds `blocks` moved blocks to the cost of emptying device regions, if that is the current phase of compaction.
    pub(super) fn note_cleared(&mut self, cx: &mut Context, blocks: u32) {
        if matches!(self.phase, Phase::ClearRegions(_)) {
            let last = self.demand.last.as_mut().map(|last| &mut last.moved);
            if let Some(moved) = self.demand.for_writes.as_mut().or(last) {
                *moved += u64::from(blocks);
            }
            cx.io.counters.blocks_moved_for_runs += u64::from(blocks);
        }
    }

    /// Waits until checkpoints have released the blocks that compaction freed by emptying device regions, then lets the
    /// allocator use these regions again.
    pub(super) fn await_checkpoints(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, mut job: Job) {
        let Phase::AwaitCheckpoints(count) = self.phase else {
            unreachable!("it was looked at")
        };
        if cx.io.counters.checkpoints >= count {
            self.end_clearing(cx);
            return job.respond(cx, Some(ScrubCursor::START));
        }
        checkpoints.request_for_space();
        job.stage = Stage::Checkpoint;
        self.insert_job(job);
    }
}

/// Returns the number of device regions to empty in one round in order to gain `need` blocks of large free extents.
fn regions_to_clear(cx: &Context, checkpoints: &Checkpoints, need: u64) -> u64 {
    let usable = cx.space.free().saturating_sub(reserve(cx, checkpoints));
    let region = u64::from(cx.limits.region_blocks);
    // Clear more than `need`: some blocks of a region cannot be moved, which leaves runs that are too short for a
    // window.
    ((usable / 2).min(need + need / 4 + region) / region).min(CLEAR_REGIONS_MAX)
}

/// Whether the data in `region` may be moved out to create a large free extent. Excludes regions reserved for the next
/// log records, and regions that have never been written.
fn may_close(space: &SpaceMap, region: Region) -> bool {
    let allocator = &space.allocator;
    let has = |run: &Extent| {
        let last = run.place + u64::from(run.count.max(1)) - 1;
        (allocator.region_of(run.place)..=allocator.region_of(last)).contains(&region)
    };
    let is_written = allocator.region_of(allocator.frontier.max(1) - 1) >= region;
    is_written && allocator.may_close(region) && !space.log_runs().iter().any(has)
}

const _: () = assert!(CLEAR_FREE_PART <= PAGE_ENTRIES);
