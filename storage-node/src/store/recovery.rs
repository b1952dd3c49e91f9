//! Opening a device: superblocks, the newest checkpoint, and the log from it on.
//!
//! It only reads. A record is believed when the record after it is there, for only one batch was ever in flight. The
//! last one is believed if all of its data is: it may be a batch that was being written when power failed. Then it was
//! not acknowledged, and all of it is dropped.

mod log;
mod reads;
mod sweep;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::disk::{DiskDone, DiskGeometry};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;

use self::log::{After, DataBlock, LogPlace, LogRead, ReadRecord, Wanted};
use self::reads::{BlockRead, ReadSet};
use self::sweep::Sweep;
use crate::store::commit::LogPosition;
use crate::store::commit::checkpoint::FoundCheckpoint;
use crate::store::context::Context;
use crate::store::engine::{Engine, Found};
use crate::store::format::checkpoint_header::{CheckpointHeader, HeaderSlot};
use crate::store::format::directory::{DirectoryEntry, decode_block};
use crate::store::format::record::{BatchHeader, LogAhead, Record};
use crate::store::format::superblock::{
    Identity, PROBE_BLOCKS, Probe, SPACE_START, Superblock, is_damaged, probe_places, probe_read,
};
use crate::store::index::chunk::ChunkKey;
use crate::store::index::leaf::LeafState;
use crate::store::index::{Effects, Index};
use crate::store::io::Io;
use crate::store::limits::{REPLAY_READ_PAUSES, StoreLimits};
use crate::store::space::allocator::Allocator;
use crate::store::space::map::{FreeSpaceMap, MapHome, MapPage};
use crate::store::space::{FoundSpace, SpaceMap};
use crate::store::status::{LostParts, OpenError, OpenExpectation, Progress};
use crate::store::upkeep::scrub::Scrub;

/// A store that is being opened.
#[derive(Debug)]
pub(super) struct Recovery {
    expect: OpenExpectation,
    geometry: DiskGeometry,
    limits: StoreLimits,
    pub(super) io: Io,
    pub(super) progress: Progress,
    pub(super) identity: Option<Identity>,
    reads: ReadSet,
    phase: Phase,
    retry: Retry,
    /// Checkpoints that may be tried yet, the next one last.
    candidates: Vec<CheckpointHeader>,
    /// Slots of checkpoint headers that hold anything.
    slots_used: Vec<HeaderSlot>,
    /// Whether blocks that nobody needs are looked for.
    sweeps: bool,
    /// Superblock copies that are to be written anew.
    mends: Vec<(u64, Bytes)>,
    loaded: Loaded,
}

/// What was read of a checkpoint, and of the log after it.
#[derive(Debug)]
struct Loaded {
    header: Option<CheckpointHeader>,
    index: Index,
    map: FreeSpaceMap,
    data_blocks: u64,
    /// The leaf that the root listed last.
    last_leaf: Option<ChunkKey>,
    leaves: u64,
    /// A page or leaf was found broken while the log was read: what it gave back is not known.
    index_lost: bool,
    lost_parts: LostParts,
    directory: Vec<u64>,
    /// Blocks of metadata of the checkpoint.
    metadata: Vec<u64>,
    /// Where the log is read on.
    place: LogPlace,
    log: LogRead,
    log_pages: Vec<(u64, Vec<u64>)>,
    stale: Vec<u64>,
    /// Copies of pages of the map that are not what was written, though the other ones are.
    map_copies_damaged: u64,
}

/// Parts of the index that replay needs and the device failed to read. Without such a part, all that it points to is
/// lost for good, though the device may be able to read it a moment later: so they are tried again.
#[derive(Debug)]
struct Retry {
    pauses: &'static [Duration],
    /// How often the parts that are wanted now were tried again.
    tries: usize,
    /// When they are tried next.
    at: Option<Time>,
}

#[derive(Debug)]
enum Phase {
    Superblocks,
    /// The last superblock copy, where it is not at the end of the device.
    LastCopy(Superblock),
    Directory,
    /// First copies of all pages of the map, then the second ones.
    Map(Vec<(MapPage, MapHome)>),
    /// The list of recent changes.
    Recent,
    RecordFirst,
    RecordRest(Vec<u64>, Bytes),
    /// Leaves and index pages for records that are to be applied.
    Pages(Vec<Wanted>, VecDeque<ReadRecord>, After),
    /// The places where a record may stand that was written after a damaged one.
    Beyond,
    LastData(Vec<DataBlock>),
    /// Blocks that nobody needs are looked for.
    Sweep(Box<Sweep>),
}

/// What opening has come to.
pub(super) enum Outcome {
    Working,
    Refused(OpenError),
    /// The engine, and the checkpoint slot to be erased.
    Ready(Box<Engine>, Option<u64>),
}

impl Recovery {
    pub(super) fn new(expect: OpenExpectation, geometry: DiskGeometry, limits: StoreLimits) -> Recovery {
        let mut recovery = Recovery {
            expect,
            geometry,
            io: Io::default(),
            progress: Progress::default(),
            identity: None,
            reads: ReadSet::default(),
            phase: Phase::Superblocks,
            retry: Retry {
                pauses: &REPLAY_READ_PAUSES,
                tries: 0,
                at: None,
            },
            candidates: Vec::new(),
            slots_used: Vec::new(),
            sweeps: true,
            mends: Vec::new(),
            loaded: Loaded::empty(0, &limits),
            limits,
        };
        if geometry.blocks >= crate::store::limits::DEVICE_BLOCKS_MIN {
            recovery.read(probe_places(geometry).map(|place| place.0).to_vec());
        }
        recovery
    }

    /// The same for a look at a device: what is in the free-space map stays there, and what can't be read is not waited
    /// for.
    pub(super) fn for_a_look(mut self) -> Recovery {
        self.sweeps = false;
        self.retry.pauses = &[];
        self
    }

    /// A device too short to have been formatted.
    pub(super) fn refused_at_once(&self) -> Option<OpenError> {
        (self.geometry.blocks < crate::store::limits::DEVICE_BLOCKS_MIN).then_some(OpenError::Length {
            blocks: self.geometry.blocks,
        })
    }

    fn read(&mut self, places: Vec<u64>) {
        self.reads = ReadSet::new(places);
        self.send_reads();
    }

    fn send_reads(&mut self) {
        self.reads.send(&mut self.io, self.limits.recovery_reads_in_flight);
    }

    pub(super) fn handle_disk(&mut self, now: Time, done: DiskDone) -> Outcome {
        self.reads.done(done.token.0, done.result);
        self.send_reads();
        if self.tries_again(now) {
            return Outcome::Working;
        }
        // A step that wants no reads is followed by the next at once.
        while let Some(results) = self.reads.take() {
            match self.step(results) {
                Ok(Some(outcome)) => return outcome,
                Ok(None) => {}
                Err(error) => return Outcome::Refused(error),
            }
        }
        Outcome::Working
    }

    /// Whether parts of the index that could not be read are tried again after a pause. As long as one of those that
    /// are wanted together fails the next pause is longer, until there is none. From then on no other is waited for
    /// either: a device with many bad places would else take a day to open.
    fn tries_again(&mut self, now: Time) -> bool {
        if !self.reads.is_over() || !matches!(self.phase, Phase::Pages(..)) {
            return false;
        }
        let Some(pause) = self.retry.pauses.get(self.retry.tries) else {
            return false;
        };
        let Some(failed) = self.reads.first_failed() else {
            self.retry.tries = 0;
            return false;
        };
        self.progress.waits_for = Some(failed);
        self.retry.tries += 1;
        self.retry.at = Some(now + *pause);
        self.reads.again();
        true
    }

    /// When [`Recovery::handle_timeout`] is wanted.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.retry.at
    }

    /// Reads again what could not be read.
    pub(super) fn handle_timeout(&mut self, now: Time) {
        if self.retry.at.take_if(|at| *at <= now).is_some() {
            self.send_reads();
        }
    }

    /// Goes on with what was read. `Ok(None)`: further reads are wanted, perhaps none.
    fn step(&mut self, results: Vec<BlockRead>) -> Result<Option<Outcome>, OpenError> {
        match std::mem::replace(&mut self.phase, Phase::RecordFirst) {
            Phase::Superblocks => self.superblocks(results).map(|()| None),
            Phase::LastCopy(superblock) => self.last_copy(&superblock, results).map(|()| None),
            Phase::Directory => self.directory(results).map(|()| None),
            Phase::Map(pages) => self.map(pages, results).map(|()| None),
            Phase::Recent => {
                self.loaded.index.restore_recent(results.into_iter().map(Result::ok));
                self.read_record();
                Ok(None)
            }
            Phase::RecordFirst => self.record_first(results),
            Phase::RecordRest(places, first) => self.record_rest(&places, &first, results),
            Phase::Pages(keys, records, after) => self.pages(keys, records, after, results),
            Phase::Beyond => self.beyond(results),
            Phase::LastData(blocks) => self.last_data(blocks, results),
            Phase::Sweep(sweep) => Ok(self.sweep_on(sweep, results)),
        }
    }

    fn superblocks(&mut self, results: Vec<BlockRead>) -> Result<(), OpenError> {
        // A block that can't be read is as good as one that is damaged: another copy may do.
        let found = probe_read(&results, self.geometry);
        let error = results.iter().find_map(|result| result.as_ref().err().copied());
        let unreadable = Bytes::from(vec![0xff; BLOCK_BYTES]);
        let blocks: Vec<Bytes> = results
            .into_iter()
            .map(|result| result.unwrap_or(unreadable.clone()))
            .collect();
        let superblock = match found {
            Some(Probe::Cairn(superblock)) => superblock,
            None => {
                let doing = "reading the superblocks";
                let error = error.expect("a block could not be read");
                return Err(OpenError::Device { doing, error });
            }
            Some(Probe::Blank | Probe::Unfinished) => return Err(OpenError::Blank),
            Some(Probe::Foreign { words }) => return Err(OpenError::Foreign { words }),
            Some(Probe::Truncated { expected, found }) => return Err(OpenError::Truncated { expected, found }),
            Some(Probe::Damaged { words }) => return Err(OpenError::Damaged { words }),
        };
        let identity = superblock.identity;
        self.identity = Some(identity);
        if let Some(expected) = self.expect.cluster.filter(|expected| *expected != identity.cluster) {
            let found = identity.cluster;
            return Err(OpenError::OtherCluster { expected, found });
        }
        if let Some(expected) = self.expect.device.filter(|expected| *expected != identity.device.uuid) {
            let found = identity.device.uuid;
            return Err(OpenError::OtherDevice { expected, found });
        }
        let end = self.end();
        for slot in HeaderSlot::ALL {
            let block = &blocks[slot.place().0 as usize];
            self.slots_used
                .extend(block.iter().any(|byte| *byte != 0).then_some(slot));
            self.candidates
                .extend(CheckpointHeader::decode(block, slot, identity.device, end));
        }
        self.candidates.sort_by_key(|header| header.sequence);
        self.io.counters.checkpoints_damaged = (self.slots_used.len() - self.candidates.len()) as u64;
        for copy in 0..2 {
            self.look_at_copy(&superblock, copy, &blocks[usize::from(copy)]);
        }
        let last = Superblock::copies(identity.blocks)[2];
        if last == probe_places(self.geometry)[PROBE_BLOCKS as usize] {
            self.look_at_copy(&superblock, 2, &blocks[PROBE_BLOCKS as usize]);
            return self.try_checkpoint("no checkpoint header is valid");
        }
        // The device has grown since it was formatted.
        self.phase = Phase::LastCopy(superblock);
        self.read(vec![last.0]);
        Ok(())
    }

    fn last_copy(&mut self, superblock: &Superblock, results: Vec<BlockRead>) -> Result<(), OpenError> {
        let block = results.into_iter().flatten().next();
        self.look_at_copy(superblock, 2, &block.unwrap_or_default());
        self.try_checkpoint("no checkpoint header is valid")
    }

    fn look_at_copy(&mut self, found: &Superblock, copy: u8, block: &[u8]) {
        let expected = Superblock { copy, ..*found };
        if is_damaged(block, &expected) {
            let place = Superblock::copies(found.identity.blocks)[usize::from(copy)];
            self.mends.push((place.0, expected.encode()));
        }
    }

    /// The first block after the space.
    fn end(&self) -> u64 {
        self.identity.expect("the superblock was read").blocks - 1
    }

    fn try_checkpoint(&mut self, words: &str) -> Result<(), OpenError> {
        self.io.counters.checkpoints_damaged += u64::from(self.loaded.header.is_some());
        let Some(header) = self.candidates.pop() else {
            return Err(OpenError::Damaged {
                words: words.to_string(),
            });
        };
        self.progress.metadata_blocks = 0;
        self.progress.metadata_blocks_in_all =
            u64::from(header.directory_blocks).saturating_add(header.map_pages.saturating_mul(2));
        let blocks = self.identity.expect("the superblock was read").blocks;
        self.loaded = Loaded::empty(blocks, &self.limits);
        self.loaded.place = LogPlace {
            position: LogPosition {
                seq: header.covered,
                crc: header.covered_crc,
            },
            ahead: header.ahead,
        };
        self.loaded.header = Some(header);
        self.phase = Phase::Directory;
        let first = (header.directory_blocks > 0).then_some(header.directory);
        self.read(first.into_iter().collect());
        Ok(())
    }

    fn header(&self) -> CheckpointHeader {
        self.loaded.header.expect("a checkpoint was chosen")
    }

    fn directory(&mut self, mut results: Vec<BlockRead>) -> Result<(), OpenError> {
        let (header, end) = (self.header(), self.end());
        if let Some(result) = results.pop() {
            let index = self.loaded.directory.len() as u32;
            let place = self.reads.first_place();
            let block = result
                .ok()
                .and_then(|block| decode_block(&block, header.root_of(), index, end).ok());
            let Some(block) = block else {
                return self.try_checkpoint("a block of the checkpoint's directory can't be read");
            };
            self.progress.metadata_blocks += 1;
            self.loaded.directory.push(place);
            self.loaded.metadata.push(place);
            if !block.entries.into_iter().all(|entry| self.loaded.add(entry)) {
                return self.try_checkpoint("an entry of the checkpoint's directory is not allowed");
            }
            if block.next != 0 && index + 1 < header.directory_blocks {
                self.phase = Phase::Directory;
                self.read(vec![block.next]);
                return Ok(());
            }
        }
        let found = &self.loaded;
        let homes: Vec<(MapPage, MapHome)> = found.map.homes(MapPage(0), usize::MAX).collect();
        let complete = found.directory.len() as u32 == header.directory_blocks
            && found.index.seals().len() as u64 == header.seals
            && found.index.replicas().len() as u64 == header.replicas
            && found.leaves == header.leaves
            && homes.len() as u64 == header.map_pages;
        if !complete {
            return self.try_checkpoint("the checkpoint's directory is not complete");
        }
        if !found.index.layers_are_counted() {
            return self
                .try_checkpoint("the checkpoint's directory counts blocks of layers that their replica does not have");
        }
        let places = (0..2).flat_map(|copy| homes.iter().map(move |(_, home)| home.places[copy]));
        let places: Vec<u64> = places.collect();
        self.loaded.metadata.extend(&places);
        self.phase = Phase::Map(homes);
        self.read(places);
        Ok(())
    }

    fn map(&mut self, pages: Vec<(MapPage, MapHome)>, mut results: Vec<BlockRead>) -> Result<(), OpenError> {
        self.progress.metadata_blocks += results.len() as u64;
        let second = results.split_off(pages.len());
        for ((page, home), copies) in pages.into_iter().zip(results.into_iter().zip(second)) {
            let map = &mut self.loaded.map;
            let mut is_good = |copy: BlockRead| copy.is_ok_and(|block| map.read_page(page, &block, home.crc));
            match (is_good(copies.0), is_good(copies.1)) {
                (true, true) => {}
                (false, false) => return self.try_checkpoint("a page of the free-space map can't be read"),
                _ => {
                    self.loaded.map_copies_damaged += 1;
                    self.loaded.map.rewrite(page);
                }
            }
        }
        let end = self.end();
        let bits = self.loaded.map.marked().words().len() as u64 * 64;
        let outside = (0..SPACE_START).chain(end..bits);
        let header = self.header();
        let expected = header.data_blocks.checked_add(header.index_blocks);
        self.loaded.data_blocks = header.data_blocks;
        if expected != Some(self.loaded.map.marked().count())
            || outside.into_iter().any(|block| self.loaded.map.marked().get(block))
        {
            return self.try_checkpoint("the free-space map does not agree with its checkpoint");
        }
        let recent: Vec<u64> = self.loaded.index.recent().places().collect();
        self.loaded.metadata.extend(&recent);
        self.phase = Phase::Recent;
        self.read(recent);
        Ok(())
    }

    /// `swept` were in the map, and nobody needs them; `None` if that is not known.
    fn finish(&mut self, discarded: bool, swept: Option<BTreeSet<u64>>) -> Outcome {
        let identity = self.identity.expect("the superblock was read");
        let header = self.header();
        let mut loaded = std::mem::replace(&mut self.loaded, Loaded::empty(0, &self.limits));
        let mut used_end = 0;
        let orphans = swept.unwrap_or_default();
        if loaded.index_lost {
            loaded.forget_reused();
        }
        let mut allocator =
            Allocator::with_taken(SPACE_START..self.end(), loaded.map.marked(), self.limits.region_blocks);
        let log_pages = loaded.log_pages.iter().flat_map(|(_, pages)| pages);
        let metadata = loaded.metadata.iter().chain(&loaded.stale);
        for place in metadata.chain(log_pages) {
            // A page may be listed more than once: it is taken once.
            allocator.take(*place);
            used_end = used_end.max(*place + 1);
        }
        used_end = used_end.max(loaded.map.marked().end());
        used_end = used_end.max(orphans.last().map_or(0, |place| *place + 1));
        // The header counts zeroes too: were they taken for used, each start would write more beyond them.
        let written_end = header.used_end.max(used_end);
        if self.limits.zero_ahead {
            allocator.frontier = written_end;
        } else {
            used_end = written_end;
        }
        let LogPlace { position, ahead } = loaded.place;
        // Not free before two checkpoints do without them: until then, replay still finds them in the map.
        let log = [ahead.next, ahead.next_run];
        let waiting = orphans.iter().copied().filter(|place| !log.contains(place));
        let waiting = waiting.filter(|place| allocator.take(*place));
        loaded.stale.extend(waiting);
        let found = FoundSpace {
            allocator,
            map: loaded.map,
            data_blocks: loaded.data_blocks,
            stale: loaded.stale,
            ahead,
            used_end,
        };
        let Some(space) = SpaceMap::new(found, self.limits.run_blocks) else {
            return Outcome::Refused(OpenError::Damaged {
                words: format!("where its log goes on ({ahead:?}) something else stands"),
            });
        };
        let mut io = std::mem::take(&mut self.io);
        io.counters.replayed = self.progress.batches;
        io.counters.discarded_at_open = u64::from(discarded);
        io.counters.blocks_swept = orphans.len() as u64;
        io.counters.superblocks_damaged = self.mends.len() as u64;
        io.counters.map_copies_damaged = loaded.map_copies_damaged;
        io.counters.index_parts_lost = loaded.lost_parts.count;
        let engine = Engine::new(Found {
            cx: Context {
                identity,
                limits: self.limits.clone(),
                has_volatile_cache: self.geometry.volatile_cache,
                io,
                index: loaded.index,
                space,
            },
            log: position,
            checkpoint: FoundCheckpoint {
                sequence: header.sequence,
                covered: header.covered,
                directory: loaded.directory,
                log_pages: loaded.log_pages,
            },
            scrub: Scrub::new(std::mem::take(&mut self.mends)),
            lost_parts: loaded.lost_parts,
        });
        let other = header.slot().other();
        let erase = self.slots_used.contains(&other).then_some(other.place().0);
        Outcome::Ready(Box::new(engine), erase)
    }
}

impl Loaded {
    fn empty(blocks: u64, limits: &StoreLimits) -> Loaded {
        Loaded {
            header: None,
            index: Index::new(limits),
            map: FreeSpaceMap::new(blocks),
            data_blocks: 0,
            last_leaf: None,
            leaves: 0,
            index_lost: false,
            lost_parts: LostParts::default(),
            directory: Vec::new(),
            metadata: Vec::new(),
            place: LogPlace {
                position: LogPosition { seq: 0, crc: 0 },
                ahead: LogAhead {
                    next: 0,
                    run_left: 0,
                    next_run: 0,
                },
            },
            log: LogRead::default(),
            log_pages: Vec::new(),
            stale: Vec::new(),
            map_copies_damaged: 0,
        }
    }

    /// Takes an entry of the directory; returns whether it makes sense.
    fn add(&mut self, entry: DirectoryEntry) -> bool {
        match entry {
            DirectoryEntry::MapPage(page, home) => self.map.list_home(page, home),
            DirectoryEntry::Leaf(key, state, _) => {
                if let Some(LeafState::OnDisk(home)) = state {
                    self.metadata.push(home.place);
                }
                self.leaves += 1;
                self.index.restore(entry) && self.last_leaf.replace(key).is_none_or(|last| last < key)
            }
            entry => self.index.restore(entry),
        }
    }

    fn apply(&mut self, header: &BatchHeader, records: &[Record]) -> Result<(), OpenError> {
        let mut effects = Effects::default();
        for record in records {
            self.index.apply(record, &mut effects);
            if self.index_lost {
                // Data of a lost page stays taken. Until the next checkpoint, another opening may read that page.
                record.data(|_, _, place, _| effects.used.push(place));
            }
        }
        self.log_pages.push((header.seq, header.places.clone()));
        if let Some(group) = effects.miscounted {
            return Err(OpenError::Damaged {
                words: format!(
                    "commit {} of its log takes more blocks from {group} than it has",
                    header.seq
                ),
            });
        }
        self.account(effects).map_err(|place| OpenError::Damaged {
            words: format!("commit {} of its log counts block {place} twice", header.seq),
        })
    }

    /// What a batch has given back of blocks whose page is lost stays in the map. Where the log has taken such a block
    /// since, it is the log's: else giving back the log's page would free a block of the map.
    fn forget_reused(&mut self) {
        let ahead = self.place.ahead;
        let log = self.log_pages.iter().flat_map(|(_, pages)| pages);
        for place in log.chain([&ahead.next, &ahead.next_run]) {
            if self.map.marked().get(*place) {
                self.map.set(*place, false);
                self.data_blocks = self.data_blocks.saturating_sub(1);
            }
        }
    }

    /// Accounts for what changes did to space. Fails with a block that is counted twice.
    fn account(&mut self, effects: Effects) -> Result<(), u64> {
        let used = effects.used.into_iter().map(|place| (place, true, 1));
        let freed = effects.freed.into_iter().map(|place| (place, false, -1));
        let stale = effects.stale.iter().map(|place| (*place, false, 0));
        for (place, value, count) in used.chain(freed).chain(stale) {
            if self.map.set(place, value) != value {
                self.data_blocks = self.data_blocks.checked_add_signed(count).ok_or(place)?;
            } else if !(value && self.index_lost) {
                return Err(place);
            }
        }
        self.stale.extend(effects.stale);
        self.stale.extend(effects.stale_leaves);
        Ok(())
    }
}
