//! Flattens a clone, which makes it independent of its origin snapshot: each block missing from the clone's oldest view
//! (its oldest snapshot, or else its head) is copied from the origin, as version 1.
//!
//! Version 1 is older than every write, so these copies need no locking against guest I/O. While the origin exists, the
//! replica comparison at attach never covers version 1, even if it covers all other versions. Therefore *each* member
//! lists its own holes and must accept every copy. The walk over the origin restarts whenever a member's content is
//! unknown.
//!
//! The walk skips what the origin can't supply, so that a damaged block does not keep the others from being copied. It
//! then repeats that part, and the origin ends only after a pass that has skipped nothing.

use std::ops::Range;

use super::{DirtyMap, Group, GroupQuery, Slot, SlotMask};
use crate::block::{BlockState, Content, Cursor};
use crate::buffer::concat;
use crate::frame::Class;
use crate::ids::{ChunkIndex, CommitSeq, Version};
use crate::limits::{BLOCKS_PER_CHUNK, FRAME_BLOCKS_MAX, VOLUME_BYTES_MAX};
use crate::message::{Blocks, Collect, Collected, Copy, CopyHole, CopySource, Message};
use crate::planted::Planted;
use crate::replication::api::{Action, Notice};
use crate::replication::attachment::context::Context;
use crate::replication::attachment::pace::CopyPurpose;
use crate::replication::limits::FLATTEN_PASS_PAUSE;
use crate::replication::lineage::{OriginBlocks, OriginRead};
use crate::time::Time;
use crate::units::BlockRange;

/// Progress of flattening a clone in one group: a walk that copies the origin snapshot's blocks to wherever the clone
/// has not written its own.
#[derive(Default)]
pub(super) struct Flatten {
    /// Progress of copying a clone's origin snapshot into the clone: the number of blocks, from the start of this
    /// group's part of the volume, that need no further copying on any replica, except for those in `skipped`.
    done: u64,
    step: Option<Step>,
    /// Time before which no new step of copying the origin into the clone starts, because the last one failed.
    paused: Time,
    /// The part of the walk, in the unit of `done`, in which this pass has skipped blocks.
    skipped: Option<Range<u64>>,
    /// The number of blocks that the first pass has skipped, and no later one has copied.
    skipped_blocks: u64,
    retry: Option<Retry>,
    /// Set once all blocks of the clone's origin snapshot have been copied into the clone. Holds each device's commit
    /// sequence number at that time; a checkpoint at or after that number includes all the copies.
    filled: Option<Vec<(Slot, CommitSeq)>>,
}

/// A further pass over the part of the walk in which blocks were skipped.
struct Retry {
    /// The position at which this pass ends. Earlier passes have copied everything beyond it.
    end: u64,
    /// The position at which the first pass has ended.
    total: u64,
    /// The number of passes that have skipped blocks.
    failed_passes: u32,
}

/// One step of copying a clone's origin into it (flattening): the members list one range, and the blocks that any of
/// them lacks there are copied.
struct Step {
    /// Id of this step of copying the clone's origin, which distinguishes its responses from those to an earlier step.
    id: u64,
    range: BlockRange,
    /// Blocks of the clone's origin that some member lacks and that have not been sent yet.
    holes: DirtyMap,
    /// Members that have not yet responded to this step's request to list their blocks, or to its latest copy of origin
    /// blocks.
    awaited: SlotMask,
    /// The in-flight read from the origin, and its range.
    reading: Option<(OriginRead, BlockRange)>,
}

impl Flatten {
    /// Discards the current step of flattening (copying a clone's origin into it), so that its responses are ignored
    /// and it is repeated.
    pub(super) fn repeat_step(&mut self) {
        self.step = None;
    }

    /// Returns true if flattening (copying a clone's origin into it) has requests in flight to members.
    pub(super) fn is_copying(&self) -> bool {
        self.step.as_ref().is_some_and(|step| !step.awaited.is_empty())
    }

    pub(super) fn is_busy(&self) -> bool {
        self.step.is_some()
    }
}

impl Group {
    /// Returns the number of origin blocks that flattening (copying a clone's origin into it) has processed in this
    /// group.
    pub(crate) fn flattened_blocks(&self) -> u64 {
        let passed = |step: &Step| u64::from(step.range.count()).saturating_sub(step.holes.blocks());
        let filling = self.flatten.step.as_ref().filter(|step| !step.holes.is_empty());
        let walked = match &self.flatten.retry {
            Some(retry) => retry.total,
            None => self.flatten.done + filling.map_or(0, passed),
        };
        walked.saturating_sub(self.flatten.skipped_blocks)
    }

    /// Returns the number of passes over the origin that have left unreadable blocks, or `None` once all are copied.
    pub(crate) fn failed_flatten_passes(&self) -> Option<u32> {
        let passes = self.flatten.retry.as_ref().map_or(0, |it| it.failed_passes);
        self.flatten.filled.is_none().then_some(passes)
    }

    /// Returns true if this group of a cloned volume no longer needs the snapshot it was cloned from: all blocks have
    /// been copied to every replica, and no pending rollback of a failed write may need to read the snapshot.
    pub(crate) fn is_filled(&self) -> bool {
        self.flatten.filled.is_some()
            && self.knows_members()
            && self.io.writes.values().all(|write| write.undo.is_none())
    }

    /// Returns the replicas whose devices are not yet known to have checkpointed the blocks copied from the clone's
    /// origin snapshot. Until the checkpoint, a disk that ignores flushes could lose these blocks unnoticed.
    pub(crate) fn without_checkpoint(&self, cx: &Context) -> SlotMask {
        let filled = self.flatten.filled.iter().flatten();
        let safe = filled.filter(|(slot, commit)| cx.members[self.member_at(*slot)].view_sync.has_checkpoint(*commit));
        self.members_to_fill(cx).minus(safe.map(|(slot, _)| *slot).collect())
    }

    fn knows_members(&self) -> bool {
        self.phase.is_serving() && self.joining.is_empty() && self.slots(|replica| replica.stale).is_empty()
    }

    /// Advances flattening (copying a clone's origin into it): reads the next missing extent from the origin, or moves
    /// on to the next range.
    pub(super) fn advance_flatten(&mut self, cx: &mut Context) {
        if !cx.flattens() || !cx.is_active() || !self.knows_members() {
            self.flatten = Flatten::default();
            return;
        }
        // Wait for resyncs to finish, because a resync copy may still turn a block into a hole.
        let able =
            self.slots(|replica| replica.joined && !replica.unresponsive && (!replica.resync || replica.is_complete()));
        if self.flatten.filled.is_some() || !self.in_sync.minus(able).is_empty() {
            return;
        }
        if cx.now < self.flatten.paused {
            return self.arm_retry(cx);
        }
        if let Some(step) = &mut self.flatten.step {
            if !step.awaited.is_empty() || step.reading.is_some() {
                return;
            }
            let holes = step
                .holes
                .run_from(step.range.chunk(), cx.views.table.oldest(), 0, BLOCKS_PER_CHUNK);
            if let Some(range) = holes.and_then(|(_, run)| run.intersection(&step.range)) {
                if cx.may_copy(self.index, CopyPurpose::Optional, true) {
                    let read = self.read_origin(cx, range);
                    self.flatten.step.as_mut().expect("it was there").reading = Some((read, range));
                }
                return;
            }
            self.flatten.done += u64::from(step.range.count());
            self.flatten.step = None;
        }
        self.list_holes(cx);
    }

    /// Starts the next step of flattening (copying a clone's origin into it) by requesting the members' block lists for
    /// the next range. Records completion if no range is left.
    fn list_holes(&mut self, cx: &mut Context) {
        let per_chunk = u64::from(BLOCKS_PER_CHUNK);
        let mut chunks = cx.settings.layout.chunks(self.index, VOLUME_BYTES_MAX);
        let chunk = chunks.nth((self.flatten.done / per_chunk) as usize).map(ChunkIndex);
        let block = (self.flatten.done % per_chunk) as u32;
        let rest = chunk.and_then(|chunk| BlockRange::new(chunk, block, BLOCKS_PER_CHUNK - block));
        let rest = rest.filter(|_| self.flatten.retry.as_ref().is_none_or(|it| self.flatten.done < it.end));
        let Some(range) = rest.and_then(|rest| within_origin(cx, rest)) else {
            if let Some(skipped) = self.flatten.skipped.take() {
                return self.retry_skipped(cx, skipped);
            }
            let commit = |slot| (slot, cx.members[self.member_at(slot)].commit);
            self.flatten.filled = Some(self.in_sync.iter().map(commit).collect());
            return cx.schedule_view_check();
        };
        let id = self.next_job;
        let layer = cx.views.table.oldest();
        let awaited = self.members_to_fill(cx);
        self.next_job += 1;
        let list = Collect {
            holder: cx.holder,
            group: self.index,
            from: Cursor {
                chunk: range.chunk(),
                layer,
                block,
            },
            to: Cursor::after(layer, &range),
            above: Version::ZERO,
            blocks: Blocks::Born(cx.views.number),
        };
        self.flatten.step = Some(Step {
            id,
            range,
            holes: DirtyMap::new(BLOCKS_PER_CHUNK as usize),
            awaited,
            reading: None,
        });
        self.send(
            cx,
            awaited,
            Class::Repair,
            Message::Collect(list),
            GroupQuery::Holes { id },
        );
        self.schedule_health_check(cx);
    }

    /// Ends a pass that has skipped blocks, and schedules another one over the part `skipped` of the walk.
    fn retry_skipped(&mut self, cx: &mut Context, skipped: Range<u64>) {
        let earlier = self.flatten.retry.as_ref();
        self.flatten.retry = Some(Retry {
            end: skipped.end,
            total: earlier.map_or(self.flatten.done, |it| it.total),
            failed_passes: earlier.map_or(0, |it| it.failed_passes).saturating_add(1),
        });
        self.flatten.done = skipped.start;
        self.flatten.paused = cx.now + FLATTEN_PASS_PAUSE;
        self.arm_retry(cx);
    }

    /// Leaves the blocks that one read of `requested` covers to the next pass.
    fn skip_unreadable(&mut self, cx: &mut Context, requested: BlockRange) {
        let count = requested.count().min(FRAME_BLOCKS_MAX);
        let range = BlockRange::new(requested.chunk(), requested.start(), count).expect("a part of the range");
        let flatten = &mut self.flatten;
        let step = flatten.step.as_mut().expect("it has asked");
        step.holes.remove(cx.views.table.oldest(), range);
        if flatten.retry.is_none() {
            flatten.skipped_blocks += u64::from(count);
            if flatten.skipped.is_none() {
                cx.notice(Notice::OriginUnreadable(range));
            }
        }
        let end = flatten.done + u64::from(step.range.count());
        let known = flatten.skipped.take().unwrap_or(flatten.done..end);
        flatten.skipped = Some(known.start..known.end.max(end));
        flatten.paused = cx.now + cx.limits.retry_pause;
        self.arm_retry(cx);
    }

    fn members_to_fill(&self, cx: &Context) -> SlotMask {
        match cx.has_bug(Planted::OriginEndedEarly) {
            true => self
                .in_sync
                .iter()
                .take(cx.settings.quorums.write(self.in_sync.len()))
                .collect(),
            false => self.in_sync,
        }
    }

    /// Handles a member's block list for a step of flattening (copying a clone's origin into it), and notes the blocks
    /// that the member lacks. The step's range is truncated to the end of the shortest list.
    pub(super) fn holes_listed(&mut self, cx: &mut Context, id: u64, slot: Slot, page: &Collected) {
        let Some(step) = self.flatten.step.as_mut().filter(|step| step.id == id) else {
            return;
        };
        let layer = cx.views.table.oldest();
        let chunk = step.range.chunk();
        let start = step.range.start();
        let between = |start: u32, end: u32| BlockRange::new(chunk, start, end.saturating_sub(start));
        if let Some(next) = page.next.filter(|next| *next < Cursor::after(layer, &step.range)) {
            let Some(listed) = between(start, next.block).filter(|_| (next.chunk, next.layer) == (chunk, layer)) else {
                return self.flatten_failed(cx, id);
            };
            step.range = listed;
        }
        // A damaged block that came from the origin can be repaired by copying it from the origin again.
        let is_hole = |state: BlockState| {
            state.version == Version::ZERO || (state.version == Version::OF_ORIGIN && state.content == Content::Damaged)
        };
        let runs = page.runs.iter().filter(|run| run.layer == layer && !is_hole(run.state));
        let runs = runs.filter_map(|run| run.range.intersection(&step.range));
        let mut known = start;
        for (from, to) in runs
            .map(|run| (run.start(), run.end()))
            .chain([(step.range.end(), step.range.end())])
        {
            if let Some(hole) = between(known, from) {
                step.holes.insert(layer, hole);
            }
            known = known.max(to);
        }
        self.handle_flatten_response(cx, id, slot);
    }

    /// Requests `range` from the clone's origin, and returns the id of that read.
    pub(super) fn read_origin(&mut self, cx: &mut Context, range: BlockRange) -> OriginRead {
        let read = OriginRead {
            group: self.index,
            number: self.next_job,
        };
        self.next_job += 1;
        cx.actions.push_back(Action::ReadOrigin { read, range });
        read
    }

    /// Passes the result of a read from a clone's origin snapshot to the task that requested it: copying the origin
    /// into the clone, serving a guest read, or rolling back a failed write.
    pub(crate) fn origin_read(&mut self, cx: &mut Context, read: OriginRead, blocks: Option<OriginBlocks>) {
        if let Some(requester) = self.early_read_for_origin(read) {
            return self.early_origin_read(cx, requester, blocks);
        }
        let to = self.members_to_fill(cx);
        let can_send = to.minus(self.joined()).is_empty() && cx.is_active();
        let is_requester = |step: &&mut Step| step.reading.is_some_and(|(requested, _)| requested == read);
        let Some(step) = self.flatten.step.as_mut().filter(is_requester) else {
            return self.undo_origin_read(cx, read, blocks);
        };
        let id = step.id;
        let (_, requested) = step.reading.take().expect("it has asked");
        let Some(blocks) = blocks else {
            return self.skip_unreadable(cx, requested);
        };
        if !can_send {
            return self.flatten_failed(cx, id);
        }
        let range = covered(requested, &blocks);
        let layer = cx.views.table.oldest();
        let table = cx.views.number;
        step.holes.remove(layer, range);
        step.awaited = to;
        if self.flatten.retry.is_some() {
            self.flatten.skipped_blocks = self.flatten.skipped_blocks.saturating_sub(range.count().into());
        }
        let holder = cx.holder;
        let group = self.index;
        let source = CopySource::Repair;
        let copy = match blocks {
            OriginBlocks::Zeroes(_) => {
                cx.note_copy(1);
                let state = of_origin(&BlockState::ABSENT);
                Message::CopyHole(CopyHole {
                    holder,
                    group,
                    layer,
                    range,
                    source,
                    state,
                    table,
                })
            }
            OriginBlocks::Read(read) => {
                cx.note_copy(range.count());
                let blocks = read.blocks.iter().map(of_origin).collect();
                let bytes = concat(read.bytes);
                Message::Copy(Copy {
                    holder,
                    group,
                    layer,
                    range,
                    source,
                    blocks,
                    bytes,
                    table,
                })
            }
        };
        self.send(cx, to, Class::Repair, copy, GroupQuery::Fill { id });
    }

    /// Records that a member has responded in step `id` of flattening (copying a clone's origin into it): it has listed
    /// its blocks, or has made the latest copy durable.
    pub(super) fn handle_flatten_response(&mut self, cx: &mut Context, id: u64, slot: Slot) {
        if let Some(step) = self.flatten.step.as_mut().filter(|step| step.id == id) {
            step.awaited.remove(slot);
            self.touch(cx);
        }
    }

    /// Abandons a failed step of flattening (copying a clone's origin into it), and retries it after a pause.
    pub(super) fn flatten_failed(&mut self, cx: &mut Context, id: u64) {
        if self.flatten.step.take_if(|step| step.id == id).is_some() {
            self.flatten.paused = cx.now + cx.limits.retry_pause;
            self.arm_retry(cx);
        }
    }
}

/// Returns the part of `range` that lies within the size of the clone's origin snapshot, if any.
pub(super) fn within_origin(cx: &Context, range: BlockRange) -> Option<BlockRange> {
    let count = cx
        .origin_blocks()
        .saturating_sub(range.volume_block(0))
        .min(range.count().into());
    BlockRange::new(range.chunk(), range.start(), count as u32)
}

/// Returns the prefix of `requested` that is covered by `blocks`, the response to a read from the clone's origin
/// snapshot.
pub(super) fn covered(requested: BlockRange, blocks: &OriginBlocks) -> BlockRange {
    let (count, most) = match blocks {
        OriginBlocks::Zeroes(count) => (*count, requested.count()),
        OriginBlocks::Read(read) => (read.blocks.len() as u32, requested.count().min(FRAME_BLOCKS_MAX)),
    };
    assert!(
        (1..=most).contains(&count),
        "the origin answered {requested} with {count} blocks"
    );
    BlockRange::new(requested.chunk(), requested.start(), count).expect("a part of the range")
}

/// Converts the state of a block in a clone's origin snapshot to the state stored when it is copied into the clone.
/// Absent blocks become zero blocks, because an absent block would be read from the origin again.
pub(super) fn of_origin(block: &BlockState) -> BlockState {
    let content = if block.content.is_hole() {
        Content::Zero
    } else {
        block.content
    };
    BlockState {
        content,
        version: Version::OF_ORIGIN,
    }
}
