//! The first half of the work on an index page: samples it, reads and compresses what promises a gain, and selects the
//! blocks to rewrite (rule CP7).

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_proto::disk::DiskError;
use cairn_proto::ids::Version;

use super::rewrite::Rewrite;
use crate::store::background::window::{Window, WindowProgress};
use crate::store::codec::{CodecInput, CodecOutput, CodecUser};
use crate::store::context::Context;
use crate::store::format::container::{containers_for, stored_bytes};
use crate::store::format::record::Target;
use crate::store::index::containers::{blocks_vacated, containers_of};
use crate::store::limits::COMPRESSION_SAMPLE_BLOCKS;

/// Blocks are rewritten if that frees at least one in so many of the device blocks that they occupy (rule CP7).
const GAIN_PART: usize = 4;
/// Containers are read in full, and rewritten with raw blocks, only if at least one in so many is garbage.
const GARBAGE_PART: usize = 8;

/// The conditions under which the blocks of a page are rewritten.
#[derive(Clone, Copy, Debug)]
pub(super) struct Criteria {
    /// Highest version of the raw blocks that may be compressed.
    pub(super) cold_through: Version,
    /// Whether writes lack space, so that freeing a single block pays.
    pub(super) takes_any_gain: bool,
    /// Whether all containers are read, instead of a sample first.
    pub(super) is_thorough: bool,
}

impl Criteria {
    /// Whether it pays to write `after` device blocks in order to free `before`.
    pub(super) fn pays(&self, before: usize, after: usize) -> bool {
        after < before && (self.takes_any_gain || (before - after) * GAIN_PART >= before)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The index page is being read.
    Index,
    /// The sample is being read and compressed.
    Sample,
    /// The remaining blocks are being read and compressed.
    Remainder,
    Done,
    /// The index page is damaged. Reporting that is left to the scrub.
    Failed,
}

/// An index page that compression is examining.
#[derive(Debug)]
pub(super) struct Survey {
    pub(super) window: Box<Window>,
    criteria: Criteria,
    stage: Stage,
    /// Slots of the cold raw blocks that have not been read.
    unread_raw: Vec<u8>,
    /// Slots of the compressed blocks that have not been read.
    unread_compressed: Vec<u8>,
    /// Slots whose reads are in flight.
    reading: Vec<u8>,
    /// Number of containers that the page's own blocks touch.
    containers: usize,
    /// Frames of the raw blocks that have turned out compressible, by slot.
    new_frames: BTreeMap<u8, Bytes>,
    /// Frames that were found intact in containers, by slot.
    old_frames: BTreeMap<u8, Bytes>,
}

impl Survey {
    pub(super) fn new(cx: &mut Context, mut window: Box<Window>, criteria: Criteria) -> Survey {
        window.keep_intact();
        let mut survey = Survey {
            window,
            criteria,
            stage: Stage::Index,
            unread_raw: Vec::new(),
            unread_compressed: Vec::new(),
            reading: Vec::new(),
            containers: 0,
            new_frames: BTreeMap::new(),
            old_frames: BTreeMap::new(),
        };
        if survey.window.has_index() {
            survey.next_stage(cx);
        }
        survey
    }

    /// Whether no read or codec job is outstanding, and none will follow.
    pub(super) fn is_finished(&self) -> bool {
        matches!(self.stage, Stage::Done | Stage::Failed)
    }

    pub(super) fn read_done(&mut self, cx: &mut Context, piece: u64, result: Result<Bytes, DiskError>) {
        match self.window.read_done(cx, piece, result) {
            WindowProgress::Pending => {}
            WindowProgress::IndexLoaded => self.next_stage(cx),
            WindowProgress::Done => self.compress_read_blocks(cx),
            WindowProgress::IndexDamaged(..) => self.stage = Stage::Failed,
        }
    }

    pub(super) fn codec_done(&mut self, cx: &mut Context, output: CodecOutput) {
        let CodecOutput::Compressed(frames) = output else {
            self.window.codec_done(output);
            return self.compress_read_blocks(cx);
        };
        for (slot, frame) in frames {
            match frame {
                Some(frame) => drop(self.new_frames.insert(slot, frame)),
                None => cx.io.counters.blocks_incompressible += 1,
            }
        }
        self.next_stage(cx);
    }

    /// Keeps the frames that were just read, and passes the raw blocks to the codec.
    fn compress_read_blocks(&mut self, cx: &mut Context) {
        let read = self
            .reading
            .iter()
            .filter_map(|slot| Some((*slot, self.window.intact.get(slot)?.clone())));
        let (frames, raw): (Vec<_>, Vec<_>) = read.partition(|(slot, _)| self.window.entry(*slot).is_compressed());
        self.old_frames.extend(frames);
        match raw.is_empty() {
            true => self.next_stage(cx),
            false => cx.io.begin_codec(CodecUser::Compression, CodecInput::Compress(raw)),
        }
    }

    fn next_stage(&mut self, cx: &mut Context) {
        (self.stage, self.reading) = match self.stage {
            Stage::Index => (Stage::Sample, self.take_sample()),
            Stage::Sample => (Stage::Remainder, self.take_remainder()),
            Stage::Remainder | Stage::Done | Stage::Failed => (Stage::Done, Vec::new()),
        };
        if self.stage != Stage::Done && self.window.read_slots(cx, &self.reading) == WindowProgress::Done {
            self.next_stage(cx);
        }
    }

    /// Lists the page's candidates. Returns the slots of a few raw blocks, and of those that start in a few containers.
    fn take_sample(&mut self) -> Vec<u8> {
        for (slot, entry) in (0..=u8::MAX).zip(self.window.entries()) {
            if entry.is_compressed() {
                self.unread_compressed.push(slot);
            } else if entry.may_compress() && entry.version() <= self.criteria.cold_through {
                self.unread_raw.push(slot);
            }
        }
        let containers = containers_of(self.window.entries());
        if containers.len() + self.unread_raw.len() < 2 {
            // A single device block can't shrink.
            self.unread_compressed.clear();
            return Vec::new();
        }
        self.containers = containers.len();
        let mut sample = spread(&self.unread_raw);
        self.unread_raw.retain(|slot| !sample.contains(slot));
        let containers = spread(&containers);
        let is_sampled = |slot: &mut u8| containers.contains(&self.window.entry(*slot).places().start);
        sample.extend(self.unread_compressed.extract_if(.., is_sampled));
        sample
    }

    /// Returns the slots that are worth reading, judging by the sample.
    fn take_remainder(&mut self) -> Vec<u8> {
        let mut slots = Vec::new();
        if !self.new_frames.is_empty() {
            slots.append(&mut self.unread_raw);
        }
        let sampled = self.containers.clamp(1, COMPRESSION_SAMPLE_BLOCKS);
        let needed = containers_for(total_bytes(&self.old_frames) * self.containers / sampled);
        if self.criteria.is_thorough || self.is_much_garbage(self.containers.saturating_sub(needed)) {
            slots.append(&mut self.unread_compressed);
        }
        slots
    }

    fn is_much_garbage(&self, blocks: usize) -> bool {
        blocks > 0 && (self.criteria.takes_any_gain || blocks * GARBAGE_PART >= self.containers)
    }

    /// Returns the rewrite that pays, if any: of all frames, or else of the raw blocks alone. The second value says
    /// whether a gain may be left because it is too small.
    pub(super) fn select(self) -> (Option<Rewrite>, bool) {
        if self.new_frames.is_empty() && self.containers == 0 {
            return (None, false);
        }
        let entries = self.window.entries();
        let sizes = |frames: &BTreeMap<u8, Bytes>| {
            (
                blocks_vacated(entries, frames.keys().copied()),
                containers_for(total_bytes(frames)),
            )
        };
        let mut all = self.new_frames.clone();
        if self.unread_compressed.is_empty() {
            all.extend(self.old_frames.clone());
        }
        let (raw_before, raw_after) = sizes(&self.new_frames);
        let (before, after) = sizes(&all);
        let garbage = (before + raw_after).saturating_sub(after + raw_before);
        let (frames, is_gain_left) = if self.is_much_garbage(garbage) && self.criteria.pays(before, after) {
            (Some(all), false)
        } else if self.criteria.pays(raw_before, raw_after) {
            (Some(self.new_frames), self.containers > 0)
        } else {
            (None, true)
        };
        let at = Target::new(self.window.key.chunk.group, self.window.view, self.window.range());
        let rewrite = frames.map(|frames| Rewrite::new(at, entries.to_vec(), frames, self.criteria));
        (rewrite, is_gain_left && !self.criteria.takes_any_gain)
    }
}

fn total_bytes(frames: &BTreeMap<u8, Bytes>) -> usize {
    frames.values().map(stored_bytes).sum()
}

/// Returns a sample of `items`, one from each of equal parts. The offset within the part varies, so that data with a
/// regular pattern, such as database pages whose first block is always full, is not judged by one position alone.
fn spread<T: Copy>(items: &[T]) -> Vec<T> {
    let count = items.len().min(COMPRESSION_SAMPLE_BLOCKS);
    let position = |part: usize| part * items.len() / count + part * 5 % (items.len() / count);
    (0..count).map(|part| items[position(part)]).collect()
}
