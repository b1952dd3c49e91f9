//! Moves fragmented data together, so that what is sequential in a volume is sequential on the device.
//!
//! One window (the blocks of an index page) at a time:
//! 1. long runs of free blocks are taken for it;
//! 2. its data is read and compared; what is damaged stays where it is;
//! 3. the data is written to the runs;
//! 4. when all of that is written, a batch takes in records of type move, for the blocks that are still what was read.
//!    Its flush makes data and records durable together.
//!
//! Until the batch is durable the index says the old places, so that a crash at any point loses nothing but the work.
//!
//! Where free space has no long runs, some are made first: see `regions.rs`. What a guest's read has found scattered
//! and has in memory begins with step 3: see `from_read.rs`.

mod from_read;
mod regions;

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::checksum::Checksum;
use cairn_proto::disk::DiskError;
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;
use regions::{Demand, Phase};

use crate::store::api::{StoreError, StoreReply, Ticket};
use crate::store::background::scrub::DamagedBlock;
use crate::store::background::window::{Found, Step, Walk, Walked, Walker, Window};
use crate::store::commit::checkpoint::Checkpoints;
use crate::store::commit::plan::{Building, Draft, pages_for};
use crate::store::context::Context;
use crate::store::format::entry::Entry;
use crate::store::format::record::{Extent, Moved, Record, Target, body_capacity};
use crate::store::format::scrub_state::ScrubCursor;
use crate::store::index::Index;
use crate::store::index::chunk::PageKey;
use crate::store::index::load::For;
use crate::store::io::{Purpose, WriteList};
use crate::store::limits::{MOVE_BATCHES_MAX, MOVE_EXTENT_BLOCKS, MOVE_EXTENTS_MIN, MOVE_PAGES_MAX, MOVE_RUNS_MAX};
use crate::store::space::SpaceMap;
use crate::store::space::allocator::Runs;

/// The compaction of a store.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// One request at a time walks over the device.
    walking: Option<Job>,
    /// Requests that move what a read has returned: a few.
    from_reads: Vec<Job>,
    /// What the walk is for: it goes over all that the device holds once in each phase.
    phase: Phase,
    demand: Demand,
}

/// A request under way.
#[derive(Debug)]
struct Job {
    ticket: Ticket,
    /// The walk has come to what the request moves.
    walk: Walk,
    /// It moves what a read has returned, and does not walk.
    is_from_read: bool,
    result: Outcome,
    stage: Stage,
}

/// What has come of a request so far.
#[derive(Debug, Default)]
struct Outcome {
    moved: u32,
    extents_before: u32,
    extents_after: u32,
    is_full: bool,
    damaged: Vec<DamagedBlock>,
}

#[derive(Debug)]
enum Stage {
    /// Nothing is on its way.
    Idle,
    /// A leaf of the index is being loaded.
    Leaf,
    /// Checkpoints give back what was freed.
    Checkpoint,
    /// The index page is being read, and then, into the places that were taken for it, the data.
    Reading(Box<Window>, VecDeque<u64>),
    /// The data is being written, by so many writes.
    Writing(Move, usize),
    /// It waits for a batch that has room for it; so many have gone without it.
    Waiting(Move, u32),
    /// Its batch is in flight.
    Committing,
}

/// Blocks that stand at their new places too.
#[derive(Debug)]
struct Move {
    /// All of them are of it.
    at: Target,
    blocks: Vec<MovedBlock>,
}

#[derive(Clone, Copy, Debug)]
struct MovedBlock {
    block: u32,
    /// What the index said when the block was read.
    was: Entry,
    to: u64,
}

impl Job {
    fn new(ticket: Ticket, from: ScrubCursor, is_from_read: bool) -> Job {
        Job {
            ticket,
            walk: Walk::new(Walker::Compaction, from),
            is_from_read,
            result: Outcome::default(),
            stage: Stage::Idle,
        }
    }

    fn answer(self, cx: &mut Context, next: Option<ScrubCursor>) {
        let result = self.result;
        let reply = StoreReply::Compacted {
            windows: self.walk.windows() as u32,
            moved: result.moved,
            extents_before: result.extents_before,
            extents_after: result.extents_after,
            is_full: result.is_full,
            damaged: result.damaged,
            next,
        };
        cx.io.reply(self.ticket, reply);
    }

    /// Writes blocks to their new places.
    fn write(&mut self, cx: &mut Context, moved: Move, writes: WriteList) {
        let writes = writes.into_writes();
        cx.space.note_writes(&writes);
        self.stage = Stage::Writing(moved, writes.len());
        for (place, buffers) in writes {
            cx.io.begin_write(Purpose::MoveWrite(self.ticket), place, buffers);
        }
    }
}

impl Move {
    /// The records: one for each run of blocks.
    fn records(&self) -> Vec<Record> {
        let follows = |a: &MovedBlock, b: &MovedBlock| a.block + 1 == b.block;
        let runs = self.blocks.chunk_by(follows).map(|run| {
            let chunk = self.at.range.chunk();
            let range = BlockRange::new(chunk, run[0].block, run.len() as u32).expect("blocks of a chunk");
            let moves = run.iter().map(|moved| Moved {
                from: moved.was.data_place().expect("only data is moved"),
                to: moved.to,
                checksum: Checksum(moved.was.checksum),
            });
            Record::Move {
                at: Target { range, ..self.at },
                moves: moves.collect(),
            }
        });
        runs.collect()
    }

    /// Blocks that are not any more what was read stay where they are. It is not enough that a block is at its place:
    /// it may have been written twice meanwhile, the second time to the place that the first had given back.
    fn drop_changed(&mut self, cx: &mut Context) {
        let key = self.at.key();
        let unchecked = cx.limits.planted.is(Planted::MoveUnchecked);
        let blocks = std::mem::take(&mut self.blocks);
        for block in blocks {
            let now = cx.index.entry(key, block.block);
            let is_data = now.is_some_and(|now| now.data_place().is_some());
            if now == Some(block.was) || (unchecked && is_data) {
                self.blocks.push(block);
            } else {
                cx.space.allocator.release(block.to);
            }
        }
    }
}

impl Compaction {
    pub(crate) fn submit(
        &mut self,
        cx: &mut Context,
        checkpoints: &mut Checkpoints,
        ticket: Ticket,
        from: ScrubCursor,
    ) {
        if let Some(error) = cx.io.failed() {
            return cx.io.fail(ticket, StoreError::Poisoned(error));
        }
        if self.walking.is_some() {
            return cx.io.fail(ticket, StoreError::Busy);
        }
        let from = self.begin_phase(from);
        self.advance(cx, checkpoints, Job::new(ticket, from, false));
    }

    /// Whether a request that begins there begins a walk that compacts.
    pub(crate) fn begins_round(&self, from: ScrubCursor) -> bool {
        from == ScrubCursor::START && matches!(self.phase, Phase::Compact)
    }

    /// Takes out the jobs that are at such a stage.
    fn take(&mut self, which: impl Fn(&Stage) -> bool) -> Vec<Job> {
        if self.walking.is_none() && self.from_reads.is_empty() {
            return Vec::new();
        }
        let is_there = |job: &mut Job| which(&job.stage);
        let walking = self.walking.take_if(is_there).into_iter();
        walking.chain(self.from_reads.extract_if(.., is_there)).collect()
    }

    fn keep(&mut self, job: Job) {
        if job.is_from_read {
            self.from_reads.push(job);
        } else {
            self.walking = Some(job);
        }
    }

    /// Looks at the next windows until something of one is to be moved. A job that does not walk is done.
    fn advance(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, mut job: Job) {
        if job.is_from_read {
            return job.answer(cx, None);
        }
        match self.phase {
            Phase::Compact | Phase::ClearRegions(_) => {}
            Phase::ChooseRegions(_) => return self.choose_regions(cx, checkpoints, job),
            Phase::AwaitCheckpoints(_) => return self.await_checkpoints(cx, checkpoints, job),
        }
        while job.result.moved == 0 && !job.result.is_full {
            match job.walk.next(cx) {
                Found::Over(Walked::All) => return self.phase_over(cx, checkpoints, job),
                Found::Over(Walked::Enough) => break,
                Found::Loading => job.stage = Stage::Leaf,
                // The scrub reports them.
                Found::LostLeaf(..) | Found::LostPage(_) => {}
                Found::Window(window) if window.has_index() => self.consider(cx, checkpoints, &mut job, window),
                Found::Window(window) => job.stage = Stage::Reading(window, VecDeque::new()),
            }
            if !matches!(job.stage, Stage::Idle) {
                self.walking = Some(job);
                return;
            }
        }
        let next = self.pause_phase(job.walk.cursor);
        job.answer(cx, Some(next));
    }

    /// The walking job continues, if it has waited for this.
    fn resume(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, waited: impl Fn(&Stage) -> bool) {
        if let Some(mut job) = self.walking.take_if(|job| waited(&job.stage)) {
            job.stage = Stage::Idle;
            self.advance(cx, checkpoints, job);
        }
    }

    /// A part of the index was loaded, perhaps the leaf that it waits for.
    pub(crate) fn index_loaded(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints) {
        self.resume(cx, checkpoints, |stage| matches!(stage, Stage::Leaf));
    }

    /// A checkpoint is durable, perhaps one that it waits for.
    pub(crate) fn checkpoint_durable(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints) {
        self.resume(cx, checkpoints, |stage| matches!(stage, Stage::Checkpoint));
    }

    /// A read of it has come.
    pub(crate) fn read_done(
        &mut self,
        cx: &mut Context,
        checkpoints: &mut Checkpoints,
        piece: u64,
        result: Result<Bytes, DiskError>,
    ) {
        let mut job = self.walking.take().expect("a move is under way");
        let Stage::Reading(mut window, places) = std::mem::replace(&mut job.stage, Stage::Idle) else {
            panic!("nothing of {job:?} is being read")
        };
        match window.read_done(cx, piece, result) {
            Step::Working => job.stage = Stage::Reading(window, places),
            Step::Indexed => self.consider(cx, checkpoints, &mut job, window),
            Step::Done => return self.write_moved(cx, checkpoints, job, (*window, places)),
            // The scrub reports it.
            Step::IndexDamaged(..) => window.close(cx),
        }
        match job.stage {
            Stage::Idle => self.advance(cx, checkpoints, job),
            _ => self.walking = Some(job),
        }
    }

    /// The index page is known: begins to read what is to be moved, if anything is.
    fn consider(&mut self, cx: &mut Context, checkpoints: &Checkpoints, job: &mut Job, mut window: Box<Window>) {
        let clears = matches!(self.phase, Phase::ClearRegions(_));
        let stays = cx.io.failed().is_some() || is_widely_shared(&cx.index, window.key.in_layer(window.view));
        let runs = match (stays, clears) {
            (true, _) => Vec::new(),
            (false, true) => self.take_holes(cx, checkpoints, &window, &mut job.result),
            (false, false) => self.take_for_window(cx, checkpoints, &window, &mut job.result),
        };
        if runs.is_empty() {
            return window.close(cx);
        }
        let places = runs.into_iter().flat_map(|run| run.places()).collect();
        window.keep_intact();
        let step = window.read(cx, |space, place| !clears || space.allocator.is_closed(place));
        assert_eq!(step, Step::Working, "what is to be moved is to be read");
        job.stage = Stage::Reading(window, places);
    }

    /// Takes a few long runs for all of a window, if that is clearly better than what there is.
    fn take_for_window(
        &mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        window: &Window,
        result: &mut Outcome,
    ) -> Vec<Extent> {
        let (blocks, before) = extents(window.entries().iter().filter_map(Entry::data_place));
        if !is_fragmented(blocks, before) {
            return Vec::new();
        }
        let runs = self.take_long_runs(cx, checkpoints, (blocks, before), result);
        if runs.is_empty() && !result.is_full {
            self.demand.note_stuck(blocks);
        } else if !runs.is_empty() {
            result.extents_before += before;
            result.extents_after += runs.len() as u32;
        }
        runs
    }

    /// Takes a few long runs for so many blocks in so many extents, if that is clearly better than what there is and
    /// leaves enough space.
    fn take_long_runs(
        &mut self,
        cx: &mut Context,
        checkpoints: &Checkpoints,
        (blocks, before): (u32, u32),
        result: &mut Outcome,
    ) -> Vec<Extent> {
        let enough = reserve(cx, checkpoints) + u64::from(blocks);
        if cx.space.free() < enough || cx.space.allocator.free() < u64::from(blocks) {
            result.is_full = true;
            return Vec::new();
        }
        take_runs(&mut cx.space, blocks, MOVE_RUNS_MAX.min(before / 2))
    }

    /// All of the data was read: writes what is intact to its new places.
    fn write_moved(
        &mut self,
        cx: &mut Context,
        checkpoints: &mut Checkpoints,
        mut job: Job,
        (mut window, mut places): (Window, VecDeque<u64>),
    ) {
        job.result.damaged.extend(window.note_found(cx));
        let first = window.range().start();
        let mut writes = WriteList::default();
        let key = window.key.chunk;
        let mut moved = Move {
            at: Target {
                group: key.group,
                layer: window.view,
                range: window.range(),
            },
            blocks: Vec::with_capacity(window.intact.len()),
        };
        for (slot, bytes) in std::mem::take(&mut window.intact) {
            let to = places.pop_front().expect("a place was taken for each block");
            moved.blocks.push(MovedBlock {
                block: first + u32::from(slot),
                was: window.entry(slot),
                to,
            });
            writes.push(to, bytes);
        }
        window.close(cx);
        places.into_iter().for_each(|place| cx.space.allocator.release(place));
        if moved.blocks.is_empty() || cx.io.failed().is_some() {
            return self.give_up(cx, checkpoints, job, moved);
        }
        job.write(cx, moved, writes);
        self.keep(job);
    }

    pub(crate) fn write_done(&mut self, ticket: Ticket) {
        let mut all = self.walking.iter_mut().chain(&mut self.from_reads);
        let job = all.find(|job| job.ticket == ticket).expect("a move is under way");
        job.stage = match std::mem::replace(&mut job.stage, Stage::Idle) {
            Stage::Writing(moved, 1) => Stage::Waiting(moved, 0),
            Stage::Writing(moved, left) => Stage::Writing(moved, left - 1),
            other => panic!("nothing of {other:?} is being written"),
        }
    }

    /// Adds the records of moves that wait to the batch, if they fit beside what it has.
    pub(crate) fn add_to_batch(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, building: &mut Building) {
        for job in self.take(|stage| matches!(stage, Stage::Waiting(..))) {
            self.add_job(cx, checkpoints, building, job);
        }
    }

    fn add_job(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, building: &mut Building, mut job: Job) {
        let Stage::Waiting(mut moved, batches) = std::mem::replace(&mut job.stage, Stage::Idle) else {
            unreachable!("it was looked at")
        };
        job.stage = match moved.add_to_batch(cx, checkpoints, building) {
            Added::Yes => {
                job.result.moved += moved.blocks.len() as u32;
                Stage::Committing
            }
            Added::Later if batches < MOVE_BATCHES_MAX => Stage::Waiting(moved, batches + 1),
            Added::Later | Added::Never => return self.give_up(cx, checkpoints, job, moved),
        };
        self.keep(job);
    }

    /// The batch with the records is durable.
    pub(crate) fn batch_durable(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints) {
        for mut job in self.take(|stage| matches!(stage, Stage::Committing)) {
            job.stage = Stage::Idle;
            cx.io.counters.blocks_moved += u64::from(job.result.moved);
            if !job.is_from_read {
                self.note_cleared(cx, job.result.moved);
            }
            self.advance(cx, checkpoints, job);
        }
    }

    /// Nothing of this window is moved: its new places are free again, and the request continues behind it.
    fn give_up(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints, mut job: Job, moved: Move) {
        if let Some(error) = cx.io.failed() {
            return cx.io.fail(job.ticket, StoreError::Poisoned(error));
        }
        for block in moved.blocks {
            cx.space.allocator.release(block.to);
        }
        job.result.extents_before = 0;
        job.result.extents_after = 0;
        self.advance(cx, checkpoints, job);
    }

    /// The store has stopped writing. What is being read ends by itself.
    pub(crate) fn stop(&mut self, cx: &mut Context, error: DiskError) {
        for job in self.take(|stage| !matches!(stage, Stage::Reading(..))) {
            cx.io.fail(job.ticket, StoreError::Poisoned(error));
        }
    }

    /// Panics if a place that was taken for a move is free, or holds data already.
    pub(crate) fn check_invariants(&self, space: &SpaceMap) {
        let all = self.walking.iter().chain(&self.from_reads);
        let places = all.flat_map(|job| match &job.stage {
            Stage::Reading(_, places) => places.iter().copied().collect(),
            Stage::Writing(moved, _) | Stage::Waiting(moved, _) => moved.blocks.iter().map(|b| b.to).collect(),
            Stage::Idle | Stage::Leaf | Stage::Checkpoint | Stage::Committing => Vec::new(),
        });
        for place in places {
            assert!(space.allocator.is_taken(place), "block {place} of a move is free");
            assert!(!space.is_marked(place), "block {place} of a move holds data");
        }
    }
}

/// Whether a batch takes the records of a move.
enum Added {
    Yes,
    /// Another batch may.
    Later,
    /// The blocks stay where they are.
    Never,
}

impl Move {
    fn add_to_batch(&mut self, cx: &mut Context, checkpoints: &Checkpoints, building: &mut Building) -> Added {
        let (at, key) = (self.at, self.at.key());
        if cx.index.check_view(key).is_err() || at.pages().any(|page| is_widely_shared(&cx.index, page)) {
            return Added::Never;
        }
        if building.touches(&at) {
            return Added::Later;
        }
        let needs = cx.index.needs_to_change(&at, false);
        if let Err(missing) = cx.index.has_all(&needs) {
            return cx.fetch(missing, For::Write).map_or(Added::Never, |()| Added::Later);
        }
        self.drop_changed(cx);
        let records = self.records();
        let bytes: usize = records.iter().map(Record::encoded_bytes).sum();
        let pages = pages_for(building.bytes_max + bytes) as u64;
        let dirty = (needs.pages.len() + needs.leaves.len()) as u64;
        let reserve = checkpoints.reserve(&cx.index, &cx.space);
        let needed = reserve + building.pages + dirty + u64::from(building.blocks) + pages;
        if self.blocks.is_empty() || cx.space.free() < needed || checkpoints.is_late(cx) {
            return Added::Never;
        }
        if building.bytes_max + bytes > body_capacity(cx.limits.batch_record_pages_max) {
            return Added::Later;
        }
        building.bytes_max += bytes;
        building.pages += dirty;
        building.drafts.extend(records.into_iter().map(Draft::Ready));
        // Another move of the same blocks waits: only one of them finds the blocks where they were.
        building.add_range(&at);
        Added::Yes
    }
}

/// Whether too many pages may have the blocks of a view's page.
fn is_widely_shared(index: &Index, at: PageKey) -> bool {
    index.sharing_pages(at) > MOVE_PAGES_MAX
}

/// Blocks that compaction leaves free.
fn reserve(cx: &Context, checkpoints: &Checkpoints) -> u64 {
    let reserve = checkpoints.reserve(&cx.index, &cx.space);
    reserve + cx.limits.overwrite_reserve_blocks + u64::from(cx.limits.run_blocks)
}

/// Takes at most so many runs that together have so many blocks; or none.
fn take_runs(space: &mut SpaceMap, blocks: u32, runs_max: u32) -> Vec<Extent> {
    if !space.want_at_hand(blocks.into()) {
        return Vec::new();
    }
    let mut runs: Vec<Extent> = Vec::with_capacity(1);
    let mut left = blocks;
    while left > 0 && (runs.len() as u32) < runs_max {
        let Some(run) = space.allocator.take_open_run(left, Runs::Any) else {
            break;
        };
        left -= run.count;
        runs.push(run);
    }
    if left > 0 {
        let places = runs.drain(..).flat_map(|run| run.places());
        places.for_each(|place| space.allocator.release(place));
    }
    runs
}

/// Whether so many blocks in so many extents are worth to be moved together.
fn is_fragmented(blocks: u32, extents: u32) -> bool {
    extents >= MOVE_EXTENTS_MIN && extents > blocks.div_ceil(MOVE_EXTENT_BLOCKS)
}

/// Blocks, and runs of places that follow each other.
fn extents(places: impl Iterator<Item = u64>) -> (u32, u32) {
    let (mut blocks, mut extents, mut last) = (0, 0, None);
    for place in places {
        extents += u32::from(last.is_none_or(|last: u64| last + 1 != place));
        last = Some(place);
        blocks += 1;
    }
    (blocks, extents)
}
