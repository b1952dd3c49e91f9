//! Opening a device: superblocks, the newest checkpoint, and the log from it on.
//!
//! It only reads. A record is believed when the record after it is there, for only one batch was ever in flight. The
//! last one is believed if all of its data is: it may be a batch that was being written when power failed. Then it was
//! not acknowledged, and all of it is dropped.

mod log;
mod map;
mod reads;
mod sweep;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::disk::{DiskDone, DiskGeometry};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;

use self::log::{After, DataBlock, LogPlace, LogRead, ReadRecord, Wanted};
use self::map::MapRead;
use self::reads::{BlockRead, ReadSet};
use self::sweep::Sweep;
use crate::store::background::mend::Mends;
use crate::store::background::scrub::Scrub;
use crate::store::commit::LogPosition;
use crate::store::commit::checkpoint::FoundCheckpoint;
use crate::store::context::Context;
use crate::store::engine::{Engine, Found};
use crate::store::format::checkpoint_header::{CheckpointHeader, HeaderSlot};
use crate::store::format::directory::{DirectoryEntry, decode_block};
use crate::store::format::record::{BatchHeader, LogAhead, Record};
use crate::store::format::superblock::{
    Identity, PROBE_BLOCKS, Probe, Superblock, is_damaged, probe_places, probe_read,
};
use crate::store::index::chunk::ChunkKey;
use crate::store::index::leaf::LeafState;
use crate::store::index::{Effects, Index};
use crate::store::io::Io;
use crate::store::limits::{REPLAY_READ_PAUSES, StoreLimits};
use crate::store::space::map::FreeSpaceMap;
use crate::store::space::{FoundSpace, SpaceMap};
use crate::store::status::{LostParts, OpenError, OpenExpectation, Progress};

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
    /// The device is only looked at: all of its map is read, and nothing leaves the map.
    is_a_look: bool,
    superblock: Option<Superblock>,
    /// The numbers of its copies that are to be written anew.
    mends: Vec<u8>,
    loaded: Loaded,
}

/// What was read of a checkpoint, and of the log after it.
#[derive(Debug)]
struct Loaded {
    header: Option<CheckpointHeader>,
    index: Index,
    map: FreeSpaceMap,
    /// So many blocks of the map are index pages.
    index_blocks: u64,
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
    Map(MapRead),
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
            is_a_look: false,
            superblock: None,
            mends: Vec::new(),
            loaded: Loaded::empty(&limits),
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
        self.is_a_look = true;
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
            Phase::Map(read) => self.map(read, results).map(|()| None),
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
        superblock.check_level()?;
        self.superblock = Some(superblock);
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
            self.mends.push(copy);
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
        self.progress.metadata_blocks_in_all = u64::from(header.directory_blocks).saturating_add(header.map_blocks);
        self.loaded = Loaded::empty(&self.limits);
        let page_blocks = match header.map_page_blocks {
            0 => self.limits.map_page_blocks,
            blocks => blocks.into(),
        };
        self.loaded.map = FreeSpaceMap::new(self.end(), page_blocks, self.limits.planted);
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
        let complete = found.directory.len() as u32 == header.directory_blocks
            && found.index.seals().len() as u64 == header.seals
            && found.index.replicas().len() as u64 == header.replicas
            && found.leaves == header.leaves
            && found.map.journal.blocks().len() as u64 == header.map_blocks;
        if !complete {
            return self.try_checkpoint("the checkpoint's directory is not complete");
        }
        if !found.index.layers_are_counted() {
            return self
                .try_checkpoint("the checkpoint's directory counts blocks of layers that their replica does not have");
        }
        self.read_journal(0)
    }

    fn read_recent(&mut self) {
        let recent: Vec<u64> = self.loaded.index.recent().places().collect();
        self.loaded.metadata.extend(&recent);
        self.phase = Phase::Recent;
        self.read(recent);
    }

    /// `swept` were in the map, and nobody needs them; `None` if that is not known.
    fn finish(&mut self, discarded: bool, swept: Option<BTreeSet<u64>>) -> Outcome {
        let superblock = self.superblock.expect("the superblock was read");
        let header = self.header();
        let mut loaded = std::mem::replace(&mut self.loaded, Loaded::empty(&self.limits));
        let orphans = swept.unwrap_or_default();
        if loaded.index_lost {
            loaded.forget_reused();
        }
        let LogPlace { position, ahead } = loaded.place;
        let mut taken = std::mem::take(&mut loaded.metadata);
        taken.extend(
            loaded
                .log_pages
                .iter()
                .flat_map(|(_, pages)| pages)
                .chain(&loaded.stale),
        );
        // Not free before two checkpoints do without them: until then, replay still finds them in the map.
        let mut waiting = orphans.clone();
        (taken.iter().chain(&[ahead.next, ahead.next_run])).for_each(|place| _ = waiting.remove(place));
        taken.extend(&waiting);
        loaded.stale.extend(waiting);
        let found = FoundSpace {
            end: self.end(),
            map: loaded.map,
            index_blocks: loaded.index_blocks,
            taken,
            stale: loaded.stale,
            ahead,
            written_end: header.used_end,
        };
        let Some(space) = SpaceMap::new(found, &self.limits) else {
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
                identity: superblock.identity,
                level: superblock.level(),
                full_volumes: Default::default(),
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
            scrub: Scrub::new(Mends::new(superblock, &self.mends)),
            lost_parts: loaded.lost_parts,
        });
        let other = header.slot().other();
        let erase = self.slots_used.contains(&other).then_some(other.place().0);
        Outcome::Ready(Box::new(engine), erase)
    }
}

impl Loaded {
    fn empty(limits: &StoreLimits) -> Loaded {
        Loaded {
            header: None,
            index: Index::new(limits),
            map: FreeSpaceMap::new(0, limits.map_page_blocks, limits.planted),
            index_blocks: 0,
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
            DirectoryEntry::MapJournal(block) => self.map.journal.restore(block),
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
            self.map.forget(*place);
        }
    }

    /// Accounts for what changes did to space. Fails with a block that is known to be counted twice.
    fn account(&mut self, effects: Effects) -> Result<(), u64> {
        for place in effects.used {
            if !self.map.set(place, true) && !self.index_lost {
                return Err(place);
            }
        }
        for place in effects.freed.iter().chain(&effects.stale) {
            if !self.map.set(*place, false) {
                return Err(*place);
            }
        }
        self.index_blocks = self.index_blocks.saturating_sub(effects.stale.len() as u64);
        self.stale.extend(effects.stale);
        self.stale.extend(effects.stale_leaves);
        Ok(())
    }
}
