//! Makes long runs of scattered free blocks: for long writes, when these have used up half of what is kept for them,
//! and for compaction, when it has found windows for which there are none.
//!
//! 1. *Choose regions*: those with the most free blocks are closed to the allocator: no more than half of what can be
//!    used, and no more than what is needed. If free space gets short, all are opened at once.
//! 2. *Clear regions*: a walk over the whole index moves what stands in them into holes elsewhere, window by window.
//!    One walk serves all regions: for long writes that is 1/64 of the device or more, and the index is far smaller.
//! 3. *Await checkpoints*: two of them give back the metadata that stood there. Then the regions are opened.
//! 4. *Compact*: a walk moves fragmented windows into long runs.
//!
//! This repeats while it pays. The device keeps nothing of it: after a restart it begins anew, with a device that is in
//! better order than before. A block is moved out of a region like any other (see `mod.rs`), so a crash harms nothing.

use crate::store::api::Ticket;
use crate::store::background::compaction::{Compaction, Job, Outcome, Stage, reserve};
use crate::store::background::window::Window;
use crate::store::commit::checkpoint::Checkpoints;
use crate::store::context::Context;
use crate::store::format::entry::Entry;
use crate::store::format::record::Extent;
use crate::store::format::scrub_state::ScrubCursor;
use crate::store::limits::{CLEAR_FREE_PART, CLEAR_REGIONS_MAX, CLEAR_REST_PART, PAGE_ENTRIES, SURVEY_REGIONS_MAX};
use crate::store::space::SpaceMap;
use crate::store::space::allocator::Region;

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
    /// Blocks that were moved out of regions, while they are cleared for long writes.
    for_writes: Option<u64>,
    /// None are cleared for long writes before so many blocks were written: it did not pay.
    rests_until: u64,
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
    /// Whether regions are being cleared for long writes, or should be.
    pub(crate) fn wants_clearing(&self, cx: &Context) -> bool {
        let (long, spared) = (cx.space.allocator.long_blocks(), cx.space.allocator.spared_max());
        let is_low = long < spared / 2 && spared >= u64::from(cx.limits.region_blocks);
        let has_rested = cx.io.counters.blocks_written >= self.demand.rests_until;
        cx.io.failed().is_none() && (self.demand.for_writes.is_some() || (is_low && has_rested))
    }

    /// Goes on with clearing regions, for whomever; or begins with it for long writes.
    pub(crate) fn submit_clearing(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, ticket: Ticket) {
        if matches!(self.phase, Phase::Compact) && self.walking.is_none() {
            cx.space.allocator.refresh();
            if !self.wants_clearing(cx) {
                return Job::new(ticket, ScrubCursor::START, false).answer(cx, None);
            }
            let need = cx.space.allocator.spared_max() - cx.space.allocator.long_blocks();
            self.phase = Phase::ChooseRegions(Survey::new(need, cx.limits.region_blocks));
            self.demand.for_writes = Some(0);
        }
        self.submit(cx, checkpoints, ticket, ScrubCursor::START);
    }

    /// Opens the regions. Clearing them for long writes has paid if that gives a block of long runs for every two that
    /// were moved.
    fn end_clearing(&mut self, cx: &mut Context) {
        let allocator = &mut cx.space.allocator;
        allocator.refresh();
        // Cleared regions that are not in memory count as long already. So all long runs there count as gained.
        let before = allocator.long_at_hand();
        allocator.open_all();
        self.phase = Phase::Compact;
        let gained = allocator.long_blocks().saturating_sub(before);
        if (self.demand.for_writes.take()).is_some_and(|moved| gained * 2 <= moved || gained == 0) {
            self.demand.rests_until = cx.io.counters.blocks_written + cx.space.end() / CLEAR_REST_PART;
        }
    }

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
            cx.space.rewrite_map_in_closed_regions();
            // One that is being written may have begun before the last blocks were moved.
            let under_way = u64::from(checkpoints.is_writing());
            self.phase = Phase::AwaitCheckpoints(cx.io.counters.checkpoints + 2 + under_way);
            return job.answer(cx, Some(ScrubCursor::START));
        }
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
            let (free, has_long_run) = cx.space.allocator.region_free(region);
            if has_long_run && self.demand.for_writes.is_some() {
                continue;
            }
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
        self.end_clearing(cx);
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
        // What is not moved now only stands in the way of one long run.
        if !cx.space.want_at_hand(left.into()) || cx.space.allocator.open_at_hand() < left.into() {
            return holes;
        }
        while left > 0 {
            let hole = cx.space.allocator.take_hole(left).expect("open blocks were counted");
            left -= hole.count;
            holes.push(hole);
        }
        holes
    }

    /// So many blocks were moved, perhaps out of closed regions.
    pub(super) fn note_cleared(&mut self, cx: &mut Context, blocks: u32) {
        if matches!(self.phase, Phase::ClearRegions(_)) {
            let last = self.demand.last.as_mut().map(|last| &mut last.moved);
            if let Some(moved) = self.demand.for_writes.as_mut().or(last) {
                *moved += u64::from(blocks);
            }
            cx.io.counters.blocks_moved_for_room += u64::from(blocks);
        }
    }

    /// Waits for the checkpoints that give back what stood in closed regions and was freed.
    pub(super) fn await_checkpoints(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, mut job: Job) {
        let Phase::AwaitCheckpoints(count) = self.phase else {
            unreachable!("it was looked at")
        };
        if cx.io.counters.checkpoints >= count {
            self.end_clearing(cx);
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
    ((usable / 2).min(need + need / 4 + region) / region).min(CLEAR_REGIONS_MAX)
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
