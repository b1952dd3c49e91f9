//! The second half of the work on an index page: packs frames into new containers, checks and writes these, and commits
//! the record that points the index to them (rules CP2, CP3, CP6 and CP12).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_proto::checksum::Checksum;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::planted::Planted;

use super::queue::PageSet;
use super::survey::Criteria;
use crate::store::background::compaction::{AddResult, add_records, dirtied_parts};
use crate::store::codec::{CodecInput, CodecOutput, CodecUser};
use crate::store::commit::checkpoint::Checkpoints;
use crate::store::commit::plan::BatchBuilder;
use crate::store::context::Context;
use crate::store::format::container::{containers_for, pack, stored_bytes};
use crate::store::format::entry::Entry;
use crate::store::format::record::{ContainerMove, Record, Target};
use crate::store::index::containers::blocks_vacated;
use crate::store::io::{Purpose, WriteList};
use crate::store::limits::{CHECKPOINTS_FOR_SPACE, MOVE_BATCHES_MAX, RECORD_PAGES_MAX};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// Waiting for the end of the batch in flight, or for free space.
    Allocating,
    /// The codec is checking the containers.
    Verifying,
    /// This many writes of containers are in flight.
    Writing(usize),
    /// Waiting for a batch to take the record. The number counts the batches missed so far.
    Waiting(u32),
    /// The batch with the record is in flight.
    Committing,
    /// The record is durable and applied.
    Committed,
    /// The rewrite was given up, and its containers are free again.
    Abandoned,
}

/// The move of some blocks of one index page into new containers.
#[derive(Debug)]
pub(super) struct Rewrite {
    pub(super) at: Target,
    pub(super) stage: Stage,
    pub(super) criteria: Criteria,
    /// The page's own entries at the time that its blocks were read.
    entries: Vec<Entry>,
    /// The frames to store, sorted by slot.
    frames: Vec<(u8, Bytes)>,
    pub(super) moves: Vec<ContainerMove>,
    /// Content of the containers that are allocated and not yet in the index, by place.
    pub(super) containers: BTreeMap<u64, Bytes>,
    /// Whether so many blocks have changed since they were read that the others are not worth a rewrite.
    is_obsolete: bool,
    /// Number of frames for which the allocated containers had no room.
    unpacked: usize,
    /// Whether the rewrite first waits for checkpoints, which free the blocks that split the free space (rule CP13).
    pub(super) awaits_checkpoints: bool,
    /// Value of the checkpoint counter when the rewrite first found too little space.
    waits_since_checkpoint: Option<u64>,
}

impl Rewrite {
    pub(super) fn new(at: Target, entries: Vec<Entry>, frames: BTreeMap<u8, Bytes>, criteria: Criteria) -> Rewrite {
        Rewrite {
            at,
            stage: Stage::Allocating,
            criteria,
            entries,
            frames: frames.into_iter().collect(),
            moves: Vec::new(),
            containers: BTreeMap::new(),
            is_obsolete: false,
            unpacked: 0,
            awaits_checkpoints: false,
            waits_since_checkpoint: None,
        }
    }

    /// Allocates and fills the containers, and starts their check. No batch may be in flight, because its changes would
    /// be missing from the checkpoints' reserve.
    ///
    /// A rewrite frees more than it takes, so it may use the reserve for overwrites (rule CP12).
    pub(super) fn allocate(&mut self, cx: &mut Context, checkpoints: &mut Checkpoints) {
        let needed = blocks_for(&self.frames);
        let reserve = checkpoints.reserve(&cx.index, &cx.space) + RECORD_PAGES_MAX as u64;
        let spare = cx.space.free().saturating_sub(reserve);
        let lacks_space = spare < u64::from(needed);
        if lacks_space || self.awaits_checkpoints {
            let done = cx.io.counters.checkpoints;
            if done < *self.waits_since_checkpoint.get_or_insert(done) + CHECKPOINTS_FOR_SPACE {
                return checkpoints.request_for_space();
            }
        }
        if lacks_space {
            return self.abandon(cx);
        }
        let budget = spare.min(self.frames.len() as u64);
        if !cx.space.request_available(budget) {
            return;
        }
        self.fill_containers(cx, budget as u32);
        self.unpacked = self.frames.len() - self.moves.len();
        // Short runs hold less than the survey has assumed (rule CP6).
        if !self.criteria.pays(self.vacates(&self.entries), self.containers.len()) {
            return self.abandon(cx);
        }
        let encoded = self.moves.iter().map(|moved| {
            let block = self
                .at
                .stored_block(moved.slot.into(), moved.destination(), moved.checksum);
            block.encoded(|place| self.containers.get(&place).cloned())
        });
        cx.io
            .begin_codec(CodecUser::Compression, CodecInput::Verify(encoded.collect()));
        self.stage = Stage::Verifying;
    }

    /// Packs the frames into the longest free runs, until all are packed or `budget` device blocks are used.
    fn fill_containers(&mut self, cx: &mut Context, mut budget: u32) {
        while self.moves.len() < self.frames.len() && budget > 0 {
            let frames = &self.frames[self.moves.len()..];
            let run = cx.space.allocate_longest(blocks_for(frames).min(budget));
            let mut packed = pack(frames, run.count);
            for ((slot, _), (number, continues)) in frames.iter().zip(packed.locations) {
                let old = self.entries[usize::from(*slot)];
                self.moves.push(ContainerMove {
                    slot: *slot,
                    from: old.places().start,
                    to: run.place + u64::from(number),
                    continues,
                    checksum: Checksum(old.checksum),
                });
            }
            for place in run.places() {
                match packed.content.is_empty() {
                    true => cx.space.allocator.release(place),
                    false => drop(self.containers.insert(place, packed.content.split_to(BLOCK_BYTES))),
                }
            }
            budget -= run.count;
        }
    }

    /// Writes the containers, if all their blocks have decoded to the original content (rule CP2).
    pub(super) fn codec_done(&mut self, cx: &mut Context, output: CodecOutput) {
        let CodecOutput::Verified(intact) = output else {
            unreachable!("a rewrite only verifies")
        };
        let mismatches = intact.iter().filter(|is_intact| !**is_intact).count() as u64;
        cx.io.counters.codec_mismatches += mismatches;
        if cx.io.failed().is_some() || (mismatches > 0 && !cx.limits.planted.is(Planted::CompressUnverified)) {
            return self.abandon(cx);
        }
        let mut writes = WriteList::default();
        for (place, content) in &self.containers {
            writes.push(*place, content.clone());
        }
        let writes = writes.into_writes();
        cx.space.note_writes(&writes);
        cx.io.counters.containers_written += self.containers.len() as u64;
        self.stage = Stage::Writing(writes.len());
        for (place, buffers) in writes {
            cx.io.begin_write(Purpose::ContainerWrite, place, buffers);
        }
    }

    pub(super) fn write_done(&mut self) {
        self.stage = match self.stage {
            Stage::Writing(1) => Stage::Waiting(0),
            Stage::Writing(left) => Stage::Writing(left - 1),
            other => unreachable!("no container is being written: {other:?}"),
        };
    }

    /// Adds the record to the batch being built, if the containers are written.
    pub(super) fn add_to_batch(&mut self, cx: &mut Context, checkpoints: &Checkpoints, building: &mut BatchBuilder) {
        let Stage::Waiting(batches) = self.stage else { return };
        if checkpoints.needs_backpressure(cx) {
            return;
        }
        let result = match dirtied_parts(cx, building, &self.at) {
            Ok(dirty) if self.drop_changed(cx) => {
                let record = Record::Compress {
                    at: self.at,
                    moves: self.moves.clone(),
                };
                add_records(cx, checkpoints, building, &self.at, dirty, vec![record])
            }
            Ok(_) => {
                self.is_obsolete = true;
                AddResult::Abort
            }
            Err(result) => result,
        };
        match result {
            AddResult::Added => self.stage = Stage::Committing,
            AddResult::Retry if batches < MOVE_BATCHES_MAX => {}
            AddResult::Retry | AddResult::Abort => self.abandon(cx),
        }
    }

    /// Excludes the blocks that have changed since they were read (rule CP3), and frees the containers that only they
    /// would have used. Returns whether the rest still frees space.
    fn drop_changed(&mut self, cx: &mut Context) -> bool {
        let Ok(current) = cx
            .index
            .visible_entries(&self.at)
            .map(|shown| shown.entries(true).collect::<Vec<_>>())
        else {
            return false;
        };
        let is_unchecked = cx.limits.planted.is(Planted::CompressStale);
        self.moves.retain(|moved| {
            let slot = usize::from(moved.slot);
            current[slot] == self.entries[slot] || (is_unchecked && current[slot].may_compress())
        });
        let used: BTreeSet<u64> = self.moves.iter().flat_map(|it| it.destination().places()).collect();
        let unused = self.containers.keys().filter(|place| !used.contains(place));
        unused.for_each(|place| cx.space.allocator.release(*place));
        self.containers.retain(|place, _| used.contains(place));
        self.containers.len() < self.vacates(&current)
    }

    /// Returns the number of device blocks that the moves free in `page`.
    fn vacates(&self, page: &[Entry]) -> usize {
        blocks_vacated(page, self.moves.iter().map(|moved| moved.slot))
    }

    pub(super) fn batch_durable(&mut self, cx: &mut Context) {
        match self.stage {
            Stage::Waiting(batches) => self.stage = Stage::Waiting(batches + 1),
            Stage::Committing => {
                for moved in &self.moves {
                    match self.entries[usize::from(moved.slot)].is_compressed() {
                        true => cx.io.counters.blocks_repacked += 1,
                        false => cx.io.counters.blocks_compressed += 1,
                    }
                }
                self.stage = Stage::Committed;
            }
            _ => {}
        }
    }

    /// Returns the number of blocks that the ended rewrite has left, although they are worth compressing.
    pub(super) fn left_blocks(&self) -> u64 {
        match self.stage {
            Stage::Committed => self.unpacked as u64,
            _ if self.is_obsolete => 0,
            _ => self.frames.len() as u64,
        }
    }

    /// Returns the rewrite's page, for another visit.
    pub(super) fn page(&self) -> PageSet {
        let page = self.at.only_page().expect("a rewrite covers one page");
        PageSet::of_chunk(page.chunk, 1 << page.page, self.criteria.cold_through)
    }

    fn abandon(&mut self, cx: &mut Context) {
        for place in std::mem::take(&mut self.containers).into_keys() {
            cx.space.allocator.release(place);
        }
        self.stage = Stage::Abandoned;
    }
}

/// Returns the length of a run that holds `frames`.
fn blocks_for(frames: &[(u8, Bytes)]) -> u32 {
    containers_for(frames.iter().map(|(_, frame)| stored_bytes(frame)).sum()) as u32
}
