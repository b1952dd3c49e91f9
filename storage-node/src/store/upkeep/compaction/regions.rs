//! Makes long runs of scattered free blocks, so that compaction has where to move windows.
//!
//! When windows were found for which there are no long runs, it goes through these phases:
//! 1. *Choose regions*: those with the most free blocks are closed to the allocator: no more than half of what can be
//!    used, and no more than what is needed. If free space gets short, all are opened at once.
//! 2. *Clear regions*: a walk over the whole index moves what stands in them into holes elsewhere, window by window.
//! 3. *Await checkpoints*: two of them give back the metadata that stood there.
//! 4. *Compact*: a walk moves fragmented windows into the cleared regions. All are opened at its end.
//!
//! This repeats while it pays. The device keeps nothing of it: after a restart it begins anew, with a device that is in
//! better order than before. A block is moved out of a region like any other (see `mod.rs`), so a crash harms nothing.

use crate::store::commit::checkpoint::Checkpoints;
use crate::store::context::Context;
use crate::store::format::entry::Entry;
use crate::store::format::record::Extent;
use crate::store::format::scrub_state::ScrubCursor;
use crate::store::limits::{CLEAR_FREE_PART, PAGE_ENTRIES, SURVEY_REGIONS_MAX};
use crate::store::space::SpaceMap;
use crate::store::space::allocator::Region;
use crate::store::upkeep::compaction::{Compaction, Job, Outcome, Stage, reserve};
use crate::store::upkeep::window::Window;

/// What the walk of compaction is for.
#[derive(Debug, Default)]
pub(super) enum Phase {
    /// Fragmented windows are moved together.
    #[default]
    Compact,
    ChooseRegions(Survey),
    /// They are emptied: the walk continues here.
    ClearRegions(ScrubCursor),
    /// So many checkpoints must have been since the store was opened.
    AwaitCheckpoints(u64),
}

/// What is known of the need for long runs, and of what clearing regions has brought.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// Blocks of windows that stay fragmented, of those that this walk has come to.
    stuck: u64,
    /// What was cleared for this walk; `None` if nothing was since it last did not pay.
    last: Option<Cleared>,
    /// Blocks that had been written when it did not pay.
    given_up_at: Option<u64>,
    /// The smallest window for which what was cleared did not do; zero if nothing was cleared.
    too_large: u32,
}

#[derive(Clone, Copy, Debug)]
struct Cleared {
    /// Blocks that were moved out of regions.
    moved: u64,
    /// The stuck blocks before that.
    stuck_before: u64,
}

impl Demand {
    /// Nothing was found for a fragmented window of so many blocks.
    pub(super) fn note_stuck(&mut self, blocks: u32) {
        self.stuck += u64::from(blocks);
    }

    /// Whether what was cleared may do for a window of so many blocks.
    pub(super) fn may_take(&self, blocks: u32) -> bool {
        blocks < self.too_large
    }

    /// What was cleared does not do for a window of so many blocks.
    pub(super) fn note_too_large(&mut self, blocks: u32) {
        self.too_large = blocks;
    }

    /// Clearing regions has paid if at least one block is in order for every four that it moved.
    fn has_paid(&self) -> bool {
        self.last
            .is_none_or(|last| last.stuck_before.saturating_sub(self.stuck) * 4 >= last.moved.max(1))
    }

    /// Whether regions are to be cleared: if something needs it, and it has paid, or much was written since it did not.
    fn wants_regions(&mut self, written: u64) -> bool {
        if !self.has_paid() {
            self.given_up_at = Some(written);
        }
        let stuck = self.stuck;
        if self.given_up_at.is_some_and(|at| written - at >= stuck.max(1)) {
            self.given_up_at = None;
        }
        self.last = None;
        stuck > 0 && self.given_up_at.is_none()
    }

    fn give_up(&mut self, written: u64) {
        self.given_up_at = Some(written);
        self.last = None;
    }
}

/// Chooses regions, some at a time: it counts how many there are with how many free blocks, and then closes the freest.
#[derive(Debug)]
pub(super) struct Survey {
    /// Blocks of windows that need long runs.
    need: u64,
    /// The region to be looked at next.
    next: Region,
    /// How many regions have so many free blocks.
    by_free: Vec<u32>,
    choice: Option<Choice>,
}

/// Which regions are closed.
#[derive(Clone, Copy, Debug)]
struct Choice {
    /// Those with more free blocks than this, …
    free: u32,
    /// … and so many with exactly that.
    equal: u32,
    /// So many in all at the most.
    left: u64,
}

impl Survey {
    fn new(need: u64, region_blocks: u32) -> Survey {
        Survey {
            need,
            next: Region(0),
            by_free: vec![0; region_blocks as usize + 1],
            choice: None,
        }
    }

    /// The freest regions, so many at the most.
    fn choose(&self, regions_max: u64) -> Choice {
        let least = (self.by_free.len() as u32 - 1).div_ceil(CLEAR_FREE_PART).max(1);
        let mut choice = Choice {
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

impl Choice {
    fn has(&mut self, free: u32) -> bool {
        if self.left == 0 || free < self.free || (free == self.free && self.equal == 0) {
            return false;
        }
        self.equal -= u32::from(free == self.free);
        self.left -= 1;
        true
    }
}

impl Compaction {
    /// Where a request that is to begin at `from` begins in the phase.
    pub(super) fn begin_phase(&mut self, from: ScrubCursor) -> ScrubCursor {
        match self.phase {
            Phase::ClearRegions(cursor) => cursor,
            Phase::ChooseRegions(_) | Phase::AwaitCheckpoints(_) => from,
            Phase::Compact => {
                if from == ScrubCursor::START {
                    self.demand.stuck = 0;
                }
                from
            }
        }
    }

    /// A request ends before its phase does; `next` is where the walk continues. Returns what the next one is to begin
    /// at.
    pub(super) fn pause_phase(&mut self, next: ScrubCursor) -> ScrubCursor {
        match &mut self.phase {
            Phase::ClearRegions(cursor) => {
                *cursor = next;
                ScrubCursor::START
            }
            _ => next,
        }
    }

    /// A walk has come to its end: begins the next phase, if there is any.
    pub(super) fn phase_over(&mut self, cx: &mut Context, checkpoints: &Checkpoints, job: Job) {
        if matches!(self.phase, Phase::ClearRegions(_)) {
            // One that is being written may have begun before the last blocks were moved.
            let under_way = u64::from(checkpoints.is_writing());
            self.phase = Phase::AwaitCheckpoints(cx.io.counters.checkpoints + 2 + under_way);
            return job.answer(cx, Some(ScrubCursor::START));
        }
        cx.space.allocator.open_all();
        self.demand.note_too_large(0);
        let next = self.demand.wants_regions(cx.io.counters.blocks_written).then(|| {
            let stuck = self.demand.stuck;
            self.phase = Phase::ChooseRegions(Survey::new(stuck, cx.limits.region_blocks));
            self.demand.last = Some(Cleared {
                moved: 0,
                stuck_before: stuck,
            });
            ScrubCursor::START
        });
        job.answer(cx, next);
    }

    /// Chooses regions and closes them, a bounded number at a time.
    pub(super) fn choose_regions(&mut self, cx: &mut Context, checkpoints: &Checkpoints, job: Job) {
        let Phase::ChooseRegions(mut survey) = std::mem::take(&mut self.phase) else {
            unreachable!("it was looked at")
        };
        let regions = cx.space.allocator.regions_end();
        let end = Region(survey.next.0 + SURVEY_REGIONS_MAX).min(regions);
        for region in survey.next.until(end) {
            if !may_close(&cx.space, region) {
                continue;
            }
            let free = cx.space.allocator.region_free(region);
            match &mut survey.choice {
                None => survey.by_free[free as usize] += 1,
                Some(choice) => {
                    if choice.has(free) {
                        cx.space.allocator.close(region);
                    }
                }
            }
        }
        survey.next = end;
        if end == regions && survey.choice.is_none() {
            survey.choice = Some(survey.choose(regions_to_clear(cx, checkpoints, survey.need)));
            survey.next = Region(0);
        } else if end == regions {
            if cx.space.allocator.closed() == 0 {
                return self.give_up_regions(cx, job);
            }
            self.phase = Phase::ClearRegions(ScrubCursor::START);
            return job.answer(cx, Some(ScrubCursor::START));
        }
        self.phase = Phase::ChooseRegions(survey);
        job.answer(cx, Some(ScrubCursor::START));
    }

    /// No room can be made for now.
    fn give_up_regions(&mut self, cx: &mut Context, mut job: Job) {
        self.open_regions(cx);
        job.result.is_full = true;
        job.answer(cx, None);
    }

    fn open_regions(&mut self, cx: &mut Context) {
        cx.space.allocator.open_all();
        self.phase = Phase::Compact;
        self.demand.give_up(cx.io.counters.blocks_written);
    }

    /// Takes holes for what of a window stands in closed regions. Sets `is_full`, and opens them, when space has become
    /// short.
    pub(super) fn take_holes(
        &mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        window: &Window,
        result: &mut Outcome,
    ) -> Vec<Extent> {
        let allocator = &cx.space.allocator;
        let places = window.entries().iter().filter_map(Entry::data_place);
        let mut left = places.filter(|place| allocator.is_closed(*place)).count() as u32;
        let has_space = allocator.open_free() > u64::from(left) + reserve(cx, checkpoints);
        if allocator.closed() == 0 || !has_space {
            self.open_regions(cx);
            result.is_full = true;
            return Vec::new();
        }
        let mut holes = Vec::new();
        while left > 0 {
            let hole = cx.space.allocator.take_hole(left).expect("open blocks were counted");
            left -= hole.count;
            holes.push(hole);
        }
        holes
    }

    /// So many blocks were moved, perhaps out of closed regions.
    pub(super) fn note_cleared(&mut self, cx: &mut Context, blocks: u32) {
        if let (Phase::ClearRegions(_), Some(last)) = (&self.phase, &mut self.demand.last) {
            last.moved += u64::from(blocks);
            cx.io.counters.blocks_moved_for_room += u64::from(blocks);
        }
    }

    /// Waits for the checkpoints that give back what stood in closed regions and was freed.
    pub(super) fn await_checkpoints(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, mut job: Job) {
        let Phase::AwaitCheckpoints(count) = self.phase else {
            unreachable!("it was looked at")
        };
        if cx.io.counters.checkpoints >= count {
            self.phase = Phase::Compact;
            self.demand.note_too_large(PAGE_ENTRIES + 1);
            return job.answer(cx, Some(ScrubCursor::START));
        }
        checkpoints.want_for_space();
        job.stage = Stage::Checkpoint;
        self.keep(job);
    }
}

/// How many regions are cleared together.
fn regions_to_clear(cx: &Context, checkpoints: &Checkpoints, need: u64) -> u64 {
    let usable = cx.space.free().saturating_sub(reserve(cx, checkpoints));
    let region = u64::from(cx.limits.region_blocks);
    // Some blocks of a region stay where they are, and runs too short for a window are left.
    (usable / 2).min(need + need / 4 + region) / region
}

/// Whether a region can be cleared: not where the log goes on, nor where nothing was written yet.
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
