//! Checkpoints: the state as of one commit, written while batches continue.
//!
//! When a checkpoint begins, between two batches, what it has to write is frozen, not copied (see `freeze.rs`; the
//! free-space map does the same). It is then encoded a few blocks at a time: index pages, leaves, map pages, and the
//! root that lists leaves and map pages. The two checkpoint headers alternate, and what the older of the two needs (its
//! metadata, and the log from it on) is kept until the newer one is replaced. So either of the two recovers the same
//! state, and damage to one loses nothing.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;

use crate::store::commit::LogPosition;
use crate::store::context::Context;
use crate::store::format::checkpoint_header::CheckpointHeader;
use crate::store::format::directory::{DirectoryWriter, blocks_max, recent_blocks_max};
use crate::store::format::record::{Extent, take_first};
use crate::store::index::Index;
use crate::store::index::chunk::{ChunkKey, Home};
use crate::store::index::freeze::LeafRef;
use crate::store::io::Purpose;
use crate::store::limits::{LOG_STRETCH_MAX, RECORD_PAGES_MAX};
use crate::store::space::SpaceMap;
use crate::store::space::map::{MapHome, MapPage};

/// A checkpoint being written.
#[derive(Debug)]
struct Checkpoint {
    header: CheckpointHeader,
    stage: Stage,
    /// Places for its leaves.
    leaf_places: VecDeque<Extent>,
    /// The homes of the leaves that it writes.
    homes: BTreeMap<ChunkKey, Home>,
    writer: DirectoryWriter,
    /// Blocks of the root beyond those that every checkpoint has room for.
    spare_blocks: u64,
    /// Blocks of the root that were encoded.
    directory: Vec<u64>,
    /// Where the next one goes.
    directory_next: Option<u64>,
    /// Blocks of the map that were encoded and have no places yet: whole pages, and blocks of its journal.
    map_pages: Vec<(Option<MapPage>, Bytes)>,
    to_write: VecDeque<ToWrite>,
    in_flight: usize,
    blocks: u64,
    /// Metadata of the checkpoint before it that it does without.
    stale: Vec<u64>,
}

/// A block on its way to the device.
#[derive(Debug)]
struct ToWrite {
    place: u64,
    block: Bytes,
    /// It begins a write of its own: what was queued before it must not share one with it.
    apart: bool,
}

/// What is encoded next. Each stage needs what those before it have found out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Pages,
    Leaves,
    Map,
    /// The map's journal restates pages.
    Restate,
    /// The part of the root that lists leaves, from this one on.
    ListLeaves(ChunkKey),
    /// The part that lists the blocks of that journal, from this one on.
    ListMap(usize),
    /// All is encoded.
    Writing,
    /// All is written: the flush, and then the header.
    Ending,
}

/// The checkpoint being written, and what is kept for and between checkpoints.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    written: Option<Box<Checkpoint>>,
    /// The last durable one.
    sequence: u64,
    /// The last commit that it has.
    covered: u64,
    /// Its directory's blocks.
    directory: Vec<u64>,
    /// Metadata that only the one before the last has.
    held: Vec<u64>,
    /// Record pages that are not free yet, by commit.
    log_pages: VecDeque<(u64, Vec<u64>)>,
    log_page_count: u64,
    /// Record pages since the last checkpoint began.
    log_pages_since: u64,
    /// The other slot is empty, as it is after opening: the last checkpoint is the only one.
    is_alone: bool,
    /// A request waits for the space that checkpoints give back.
    wanted_for_space: bool,
    /// The index takes too much memory, much of it because of changes that no checkpoint has.
    wanted_for_memory: bool,
    /// Somebody waits for a checkpoint that has this commit.
    wanted_commit: u64,
    /// Index pages that removals have looked at since the last one began. Replay has all of them in memory.
    pages_read: usize,
    /// When one begins for the sake of watermarks that have risen, if none does before.
    stable_due: Option<StableDue>,
    /// Blocks of the last one.
    last_blocks: u64,
    /// That time has come, or the device is about to be closed.
    wanted_for_stable: bool,
}

/// When it is decided next whether new watermarks get a checkpoint of their own.
#[derive(Clone, Copy, Debug)]
struct StableDue {
    at: Time,
    /// Which period of waiting ends then, from 1.
    period: u64,
    /// Record pages since the last checkpoint when that period began.
    log_pages: u64,
}

/// The checkpoint that a device was opened from.
#[derive(Debug)]
pub(crate) struct FoundCheckpoint {
    pub(crate) sequence: u64,
    /// The last commit that it has.
    pub(crate) covered: u64,
    /// Its directory's blocks.
    pub(crate) directory: Vec<u64>,
    /// Record pages after it, by commit.
    pub(crate) log_pages: Vec<(u64, Vec<u64>)>,
}

/// Blocks for the log that are never given to anything else: a batch's record and what comes after it.
const LOG_RESERVE_BLOCKS: u64 = 2 * RECORD_PAGES_MAX as u64;

/// Blocks of one write of a checkpoint at the most.
const CHECKPOINT_WRITE_BLOCKS_MAX: usize = 64;

/// Pages of the map that are given their places together: so their copies are written in long runs.
const MAP_PAGES_TOGETHER: usize = CHECKPOINT_WRITE_BLOCKS_MAX / 2;

/// Entries of the root that take as long as a block.
const LIST_STEP: usize = 128;

impl Checkpoints {
    pub(crate) fn new(found: FoundCheckpoint) -> Checkpoints {
        let log_page_count = found.log_pages.iter().map(|(_, pages)| pages.len() as u64).sum();
        Checkpoints {
            written: None,
            sequence: found.sequence,
            covered: found.covered,
            directory: found.directory,
            held: Vec::new(),
            log_pages: found.log_pages.into(),
            log_page_count,
            log_pages_since: log_page_count,
            is_alone: true,
            wanted_for_space: false,
            wanted_for_memory: false,
            wanted_commit: 0,
            pages_read: 0,
            stable_due: None,
            last_blocks: 0,
            wanted_for_stable: false,
        }
    }

    /// The last durable one.
    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The last commit that it has.
    pub(crate) fn covered(&self) -> u64 {
        self.covered
    }

    /// Its directory's blocks.
    pub(crate) fn directory(&self) -> &[u64] {
        &self.directory
    }

    /// Metadata that only the one before the last has.
    pub(crate) fn held(&self) -> &[u64] {
        &self.held
    }

    /// Record pages that are not free yet.
    pub(crate) fn log_pages(&self) -> impl Iterator<Item = u64> {
        self.log_pages.iter().flat_map(|(_, pages)| pages.iter().copied())
    }

    /// Whether one is being written.
    pub(crate) fn is_writing(&self) -> bool {
        self.written.is_some()
    }

    /// Blocks that the log and the next checkpoint need, so that they always can be written; and what the one being
    /// written still needs.
    ///
    /// Overwrites make packed pages grow, until each has a block of its own. A full device must take them, so these
    /// blocks are kept too.
    pub(crate) fn reserve(&self, index: &Index, space: &SpaceMap) -> u64 {
        let parts = index.parts();
        let growth = (parts.pages.saturating_sub(parts.pages_dirty) as u64).saturating_sub(space.index_blocks());
        self.blocks_max(index, space) + growth + LOG_RESERVE_BLOCKS
    }

    /// Free blocks beyond the reserve, with those for which a file will get room.
    pub(crate) fn spare_blocks(&self, cx: &Context) -> u64 {
        (cx.space.free() + cx.space.to_be_promised()).saturating_sub(self.reserve(&cx.index, &cx.space))
    }

    /// Whether there is enough of that for a device to be opened. One that was full has it: a few blocks of the log may
    /// be in use.
    pub(crate) fn has_reserve_to_open(&self, cx: &Context) -> bool {
        cx.space.free() >= self.blocks_max(&cx.index, &cx.space) + LOG_RESERVE_BLOCKS / 2
    }

    /// What of the reserve is for checkpoints.
    fn blocks_max(&self, index: &Index, space: &SpaceMap) -> u64 {
        self.blocks_with_map(index, space, space.map_reserve())
    }

    /// Blocks of the reserve that must be at hand: see `space/paging.rs`.
    pub(crate) fn needs_at_hand(&self, index: &Index, space: &SpaceMap) -> u64 {
        self.blocks_with_map(index, space, space.map_blocks_next()) + LOG_RESERVE_BLOCKS
    }

    /// Blocks that checkpoints need if the next one takes so many for the free-space map.
    fn blocks_with_map(&self, index: &Index, space: &SpaceMap, map_next: u64) -> u64 {
        let parts = index.parts();
        let changed = parts.pages_dirty + parts.leaves_dirty;
        let map = map_next + self.map_blocks_left(space);
        let root = 2 * blocks_max(index, space.map().journal_blocks_max());
        let spare = self.written.as_ref().map_or(0, |written| written.spare_blocks);
        changed as u64 + map + root + spare
    }

    /// Blocks that the checkpoint being written still needs for the map.
    fn map_blocks_left(&self, space: &SpaceMap) -> u64 {
        let waiting = self.written.as_ref().map_or(0, |written| written.map_pages.len());
        2 * waiting as u64 + space.map_blocks_left()
    }

    /// Blocks that become free by the checkpoint being written and the next two.
    pub(crate) fn to_be_freed(&self, space: &SpaceMap) -> u64 {
        let written = self.written.as_ref().map_or(0, |written| written.stale.len());
        // The pages of the map that it has yet to place take as many blocks as they give back. Were those left out, a
        // full device would refuse, while a checkpoint is written, what need only wait for its end.
        let metadata = (space.stale().len() + self.held.len() + written) as u64;
        self.log_page_count + metadata + self.map_blocks_left(space)
    }

    /// A request waits for the space that checkpoints give back.
    pub(crate) fn want_for_space(&mut self) {
        self.wanted_for_space = true;
    }

    /// Whether the index takes too much memory, much of it because of changes that no checkpoint has.
    pub(crate) fn set_wanted_for_memory(&mut self, is_wanted: bool) {
        self.wanted_for_memory = is_wanted;
    }

    /// Somebody waits for a checkpoint that has this durable commit.
    pub(crate) fn want_up_to(&mut self, commit: u64) {
        self.wanted_commit = commit;
    }

    /// A restarted device names the watermarks of its last checkpoint, and is compared above them. So a checkpoint
    /// follows a new watermark soon, however little is written. A busy device waits the longer the more its checkpoints
    /// cost: else those of a large one would outweigh the writes of its guests.
    pub(crate) fn watch_stables(&mut self, now: Time, cx: &Context) {
        let is_waiting = self.stable_due.is_some_and(|due| due.at > now);
        if is_waiting || self.wanted_for_stable || !cx.index.recent().has_new_stable() {
            return;
        }
        let ended = self.stable_due.take();
        self.wanted_for_stable = ended.is_some_and(|due| {
            // One batch confirms the last write.
            let is_idle = self.log_pages_since <= due.log_pages + 1;
            is_idle || self.last_blocks <= due.period * cx.limits.stable_checkpoint_blocks
        });
        self.stable_due = (!self.wanted_for_stable).then(|| StableDue {
            at: now + cx.limits.stable_checkpoint_after,
            period: ended.map_or(1, |due| due.period + 1),
            log_pages: self.log_pages_since,
        });
    }

    /// When [`Checkpoints::watch_stables`] is to be called.
    pub(crate) fn stable_due(&self) -> Option<Time> {
        self.stable_due.map(|due| due.at)
    }

    /// The device is about to be closed. Returns whether a checkpoint with the latest watermarks is durable.
    pub(crate) fn want_stables(&mut self, cx: &Context) -> bool {
        self.wanted_for_stable |= cx.index.recent().has_new_stable();
        !self.wanted_for_stable && !self.is_writing()
    }

    /// A record looks at so many index pages without changing them.
    pub(crate) fn note_pages_read(&mut self, pages: usize) {
        self.pages_read += pages;
    }

    /// Whether one is to begin as soon as it can.
    pub(crate) fn is_wanted(&self, cx: &Context) -> bool {
        let log_pages = self.log_pages_since;
        let parts = cx.index.parts();
        // A large checkpoint is spread over more writes.
        let least = cx.limits.checkpoint_log_pages;
        let large = (parts.leaves_dirty + self.directory.len()) as u64;
        log_pages >= large.clamp(least, least.saturating_mul(LOG_STRETCH_MAX))
            || (log_pages > 0 && cx.space.free() < self.reserve(&cx.index, &cx.space))
            || parts.blocks_dirty.max(parts.leaves_dirty) >= cx.limits.dirty_pages_max()
            || cx.index.dirty_memory() >= cx.limits.unstored_memory_max() / 2
            || self.is_alone
            || cx.space.wants_checkpoint(&cx.limits)
            || self.wanted_for_space
            || self.wanted_for_memory
            || self.wanted_for_stable
            || self.wanted_commit > self.covered
            || self.pages_read >= cx.limits.dirty_pages_max()
    }

    /// Whether further changes of the index wait for the end of the checkpoint being written. What is changed meanwhile
    /// stays in memory until the next one has it, and a slow device may take a batch many times while it writes a
    /// checkpoint.
    pub(crate) fn is_late(&self, cx: &Context) -> bool {
        let is_much = cx.index.unstored_blocks() >= 3 * cx.limits.dirty_pages_max()
            || cx.index.unstored_memory() >= cx.limits.unstored_memory_max();
        self.written.is_some() && is_much
    }

    /// The batch with these record pages is durable.
    pub(crate) fn note_batch(&mut self, commit: u64, record_pages: Vec<u64>) {
        let pages = record_pages.len() as u64;
        self.log_page_count += pages;
        self.log_pages_since += pages;
        self.log_pages.push_back((commit, record_pages));
    }

    /// Begins a checkpoint as of `log` if it is time. No batch may be in flight.
    pub(crate) fn consider(&mut self, cx: &mut Context, log: LogPosition) {
        if self.written.is_some() || !self.is_wanted(cx) {
            return;
        }
        // On a full device the next one may have no place before reads end that hold what the last ones gave back.
        if cx.space.quarantined() > 0 && cx.space.free() < self.blocks_max(&cx.index, &cx.space) {
            return;
        }
        self.wanted_for_space = false;
        self.wanted_for_memory = false;
        self.wanted_for_stable = false;
        self.log_pages_since = 0;
        self.pages_read = 0;
        self.stable_due = None;
        let (recent, spare_blocks) = self.store_recent(cx);
        let parts = cx.index.parts();
        let page_blocks = cx.index.dirty_blocks();
        let page_places = take_metadata(&mut cx.space, page_blocks.len());
        let leaf_places = take_metadata(&mut cx.space, parts.leaves_dirty);
        let places = page_places.iter().flat_map(|extent| extent.places());
        cx.space.mark_index(places);
        cx.space.map_mut().freeze();
        let mut writer = DirectoryWriter::default();
        writer.index(&cx.index);
        if spare_blocks.is_some() {
            writer.recent(cx.index.recent());
        }
        cx.index.freeze(page_blocks, page_places);
        cx.space.add_stale(std::mem::take(&mut self.directory));
        let header = CheckpointHeader {
            device: cx.identity.device,
            sequence: self.sequence + 1,
            covered: log.seq,
            covered_crc: log.crc,
            ahead: cx.space.ahead(),
            directory: 0,
            directory_blocks: 0,
            seals: cx.index.seals().len() as u64,
            replicas: cx.index.replicas().len() as u64,
            leaves: 0,
            map_blocks: 0,
            map_page_blocks: cx.space.map().page_blocks() as u32,
            data_blocks: cx.space.data_blocks(),
            index_blocks: cx.space.index_blocks(),
            used_end: cx.space.used_end(&cx.limits),
        };
        self.written = Some(Box::new(Checkpoint {
            header,
            stage: Stage::Pages,
            leaf_places: leaf_places.into(),

            homes: BTreeMap::new(),
            writer,
            spare_blocks: spare_blocks.unwrap_or(0),
            directory: Vec::new(),
            directory_next: None,
            map_pages: Vec::new(),
            to_write: recent,
            in_flight: 0,
            blocks: 0,
            stale: cx.space.take_stale(),
        }));
    }

    /// Gives what is new in the list of recent changes its places. Returns these blocks, and how many the list takes
    /// in the root at the most. A device that is nearly full does without the list: it only takes longer to compare it
    /// with others after a restart.
    fn store_recent(&self, cx: &mut Context) -> (VecDeque<ToWrite>, Option<u64>) {
        // Compaction clears these regions.
        cx.index
            .recent_mut()
            .rewrite(|place| cx.space.allocator.is_closed(place));
        let (blocks, in_root) = (
            cx.index.recent().blocks_to_write(),
            recent_blocks_max(cx.index.recent()),
        );
        let others = self.reserve(&cx.index, &cx.space) + cx.limits.overwrite_reserve_blocks;
        let has_room = cx.space.free()
            >= others + u64::from(cx.limits.batch_blocks_max) + 2 * (blocks as u64 + in_root)
            && cx.space.want_at_hand(blocks as u64 + in_root);
        let mut to_write = VecDeque::new();
        if has_room {
            let places = take_metadata(&mut cx.space, blocks);
            let blocks = cx.index.recent_mut().store(places.iter().flat_map(|run| run.places()));
            let apart = false;
            to_write.extend(blocks.into_iter().map(|(place, block)| ToWrite { place, block, apart }));
        } else {
            cx.index.recent_mut().give_up_blocks();
        }
        cx.space.add_stale(cx.index.recent_mut().take_stale());
        (to_write, has_room.then_some(in_root))
    }

    /// Continues with the checkpoint: encodes a few blocks and sends them, while not too many writes are in flight.
    pub(crate) fn advance(&mut self, cx: &mut Context) {
        let Some(checkpoint) = &mut self.written else {
            return;
        };
        let mut steps = cx.limits.checkpoint_step_blocks;
        while checkpoint.in_flight < cx.limits.checkpoint_writes_in_flight {
            while steps > 0 && checkpoint.encode_step(cx) {
                steps -= 1;
            }
            let Some((place, buffers)) = checkpoint.next_write() else {
                // Nothing of what was encoded has to be written, or nothing is left.
                if steps == 0 && checkpoint.in_flight == 0 && checkpoint.stage != Stage::Ending {
                    steps = 1;
                    continue;
                }
                break;
            };
            checkpoint.in_flight += 1;
            cx.io.begin_write(Purpose::CheckpointWrite, place, buffers);
        }
        let is_written =
            checkpoint.stage == Stage::Writing && checkpoint.in_flight == 0 && checkpoint.to_write.is_empty();
        if is_written {
            checkpoint.stage = Stage::Ending;
            if cx.has_volatile_cache {
                cx.io.begin_flush(Purpose::CheckpointFlush);
            } else {
                self.flushed(cx);
            }
        }
    }

    fn being_written(&mut self) -> &mut Checkpoint {
        self.written.as_mut().expect("a checkpoint is being written")
    }

    pub(crate) fn write_done(&mut self) {
        self.being_written().in_flight -= 1;
    }

    /// All that the header will point to is durable.
    pub(crate) fn flushed(&mut self, cx: &mut Context) {
        let header = self.being_written().header;
        let place = header.slot().place().0;
        cx.io.begin_write(Purpose::HeaderWrite, place, vec![header.encode()]);
    }

    /// The checkpoint counts. What only the one before the last needed is free.
    pub(crate) fn durable(&mut self, cx: &mut Context) {
        let checkpoint = *self.written.take().expect("a checkpoint was being written");
        let mut free = std::mem::replace(&mut self.held, checkpoint.stale);
        while self.log_pages.front().is_some_and(|(seq, _)| *seq <= self.covered) {
            let (_, pages) = self.log_pages.pop_front().expect("it has a front");
            self.log_page_count -= pages.len() as u64;
            free.extend(pages);
        }
        self.sequence = checkpoint.header.sequence;
        self.covered = checkpoint.header.covered;
        self.directory = checkpoint.directory;
        self.is_alone = false;
        self.last_blocks = checkpoint.blocks;
        cx.index.checkpoint_stored();
        cx.space.map_mut().checkpoint_stored();
        cx.space.free_after_reads(free);
        cx.io.counters.checkpoints += 1;
        cx.io.counters.checkpoint_blocks += checkpoint.blocks + 1;
    }

    /// The device takes no writes any more.
    pub(crate) fn stop(&mut self) {
        self.written = None;
        self.stable_due = None;
    }
}

fn take_metadata(space: &mut SpaceMap, count: usize) -> Vec<Extent> {
    let mut extents = Vec::with_capacity(1);
    let mut left = count as u32;
    while left > 0 {
        let extent = space.take_elsewhere(left);
        left -= extent.count;
        space.note_used(extent.end());
        extents.push(extent);
    }
    extents
}

fn take_one(space: &mut SpaceMap) -> u64 {
    take_metadata(space, 1)[0].place
}

impl Checkpoint {
    /// Encodes a bit more: about a block. Returns false when there is nothing left.
    fn encode_step(&mut self, cx: &mut Context) -> bool {
        match self.stage {
            Stage::Pages => {
                if !cx.index.encode_next_pages() {
                    self.stage = Stage::Leaves;
                }
                for (place, block) in cx.index.take_encoded_pages() {
                    self.queue(place, block);
                }
            }
            Stage::Leaves => match cx.index.encode_next_leaf() {
                Some((key, block, crc)) => {
                    let place = take_first(&mut self.leaf_places).expect("a place for each leaf");
                    let home = Home { place, crc };
                    self.homes.insert(key, home);
                    self.queue(place, block.freeze());
                    if !cx.index.leaf_encoded(key, home) {
                        cx.space.add_stale([place]);
                    }
                }
                None => {
                    // Leaves that had become empty need no place.
                    while let Some(place) = take_first(&mut self.leaf_places) {
                        cx.space.allocator.release(place);
                    }
                    self.stage = Stage::Map;
                }
            },
            Stage::Map | Stage::Restate => self.encode_map(&mut cx.space),
            Stage::ListLeaves(from) => self.list_leaves(cx, from),
            Stage::ListMap(from) => {
                let journal = cx.space.map().journal.blocks();
                let to = journal.len().min(from + LIST_STEP);
                journal
                    .range(from..to)
                    .for_each(|block| self.writer.map_journal(*block));
                self.header.map_blocks = to as u64;
                let is_end = to == journal.len();
                self.write_root(&mut cx.space, is_end);
                self.stage = if is_end { Stage::Writing } else { Stage::ListMap(to) };
            }
            Stage::Writing | Stage::Ending => return false,
        }
        true
    }

    /// Puts some leaves into the root.
    fn list_leaves(&mut self, cx: &mut Context, from: ChunkKey) {
        let mut leaves = cx.index.frozen_leaves(from);
        for (key, found) in leaves.by_ref().take(LIST_STEP) {
            let Some((listed, size)) = found else { continue };
            let listed = match listed {
                LeafRef::Frozen => LeafRef::Stored(self.homes[&key]),
                listed => listed,
            };
            self.writer.leaf(key, listed, size);
            self.header.leaves += 1;
        }
        self.stage = leaves
            .next()
            .map_or(Stage::ListMap(0), |(key, _)| Stage::ListLeaves(key));
        self.write_root(&mut cx.space, false);
    }

    /// Encodes about a block of the free-space map: first what was changed, then what its journal restates.
    fn encode_map(&mut self, space: &mut SpaceMap) {
        let goes_on = match self.stage {
            Stage::Map => space.map_mut().encode_next(),
            _ => space.map_mut().restate_next(),
        };
        if let Some((page, content)) = space.map_mut().take_encoded() {
            match content {
                Some(block) => self.map_pages.push((Some(page), block)),
                None => self.set_map_home(space, page, None),
            }
        }
        while let Some(block) = space.map_mut().journal.take_block() {
            self.map_pages.push((None, block));
        }
        if !goes_on || self.map_pages.len() >= MAP_PAGES_TOGETHER {
            self.place_map_pages(space);
        }
        match (goes_on, self.stage) {
            (true, _) => {}
            (false, Stage::Map) => self.stage = Stage::Restate,
            (false, _) => {
                self.stale.extend(space.map_mut().end_journal());
                self.stage = Stage::ListLeaves(ChunkKey::MIN);
            }
        }
    }

    /// Gives the blocks of the map that were encoded their places, two for each. No write has both copies of one: a
    /// write that is lost or lands elsewhere leaves the other.
    fn place_map_pages(&mut self, space: &mut SpaceMap) {
        let pages = std::mem::take(&mut self.map_pages);
        let mut places: [VecDeque<Extent>; 2] = [(); 2].map(|()| take_metadata(space, pages.len()).into());
        let homes: Vec<[u64; 2]> = pages
            .iter()
            .map(|_| {
                places
                    .each_mut()
                    .map(|places| take_first(places).expect("a place for each page"))
            })
            .collect();
        for copy in 0..2 {
            for (i, (places, (_, block))) in homes.iter().zip(&pages).enumerate() {
                self.to_write.push_back(ToWrite {
                    place: places[copy],
                    block: block.clone(),
                    apart: i == 0,
                });
            }
        }
        for (places, (page, block)) in homes.into_iter().zip(pages) {
            let crc = crc32fast::hash(&block);
            match page {
                Some(page) => self.set_map_home(space, page, Some(MapHome { places, crc })),
                None => space.map_mut().journal.placed(MapHome { places, crc }),
            }
        }
    }

    fn set_map_home(&mut self, space: &mut SpaceMap, page: MapPage, home: Option<MapHome>) {
        let old = space.map_mut().set_home(page, home);
        self.stale.extend(old.into_iter().flat_map(|home| home.places));
    }

    /// Encodes the blocks of the root that are complete; at its end, all.
    fn write_root(&mut self, space: &mut SpaceMap, is_end: bool) {
        while self.writer.blocks() > usize::from(!is_end) {
            let place = self.directory_next.take().unwrap_or_else(|| take_one(space));
            if !is_end || self.writer.blocks() > 1 {
                self.directory_next = Some(take_one(space));
            }
            let index = self.directory.len() as u32;
            let next = self.directory_next.unwrap_or(0);
            let block = self.writer.encode_first(self.header.root_of(), index, next);
            self.queue(place, block);
            self.directory.push(place);
        }
        self.header.directory = self.directory.first().copied().unwrap_or(0);
        self.header.directory_blocks = self.directory.len() as u32;
    }

    fn queue(&mut self, place: u64, block: Bytes) {
        self.to_write.push_back(ToWrite {
            place,
            block,
            apart: false,
        });
    }

    /// The next write: blocks that follow each other.
    fn next_write(&mut self) -> Option<(u64, Vec<Bytes>)> {
        let ToWrite { place, block, .. } = self.to_write.pop_front()?;
        let mut buffers = vec![block];
        while buffers.len() < CHECKPOINT_WRITE_BLOCKS_MAX {
            match self.to_write.front() {
                Some(next) if !next.apart && next.place == place + buffers.len() as u64 => {}
                _ => break,
            }
            buffers.extend(self.to_write.pop_front().map(|next| next.block));
        }
        debug_assert!(buffers.iter().all(|block| block.len() == BLOCK_BYTES));
        self.blocks += buffers.len() as u64;
        Some((place, buffers))
    }
}
