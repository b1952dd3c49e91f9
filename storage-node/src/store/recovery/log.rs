//! Log replay: reads the log after a checkpoint, distinguishes its end from damage, and applies its records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::doubt::Doubt;
use cairn_proto::ids::GroupId;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;

use super::reads::BlockRead;
use super::{Outcome, Phase, Recovery};
use crate::store::commit::LogPosition;
use crate::store::format::entry::Entry;
use crate::store::format::record::{BatchHeader, HeaderError, LogAhead, Record, Tag, Target};
use crate::store::index::chunk::{ChunkKey, PageKey, PagePointer};
use crate::store::index::{Effects, MissingPart};
use crate::store::limits::{RECOVERY_READ_BLOCKS_MAX, REPLAY_BATCHES_MAX};
use crate::store::status::OpenError;

/// A position in the log during recovery, just after the record of one commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogCursor {
    pub(super) position: LogPosition,
    /// Device locations at which the log continues.
    pub(super) ahead: LogAhead,
}

/// Log records that have been read but not yet replayed, and the read-ahead cache.
#[derive(Debug, Default)]
pub(super) struct LogRead {
    /// Log records that are known to have been durable because a later record follows them, oldest first.
    confirmed: VecDeque<ReadRecord>,
    /// The most recently read record, whose successor has not been found yet.
    last: Option<ReadRecord>,
    /// Read-ahead cache of log blocks, by device location.
    cache: BTreeMap<u64, Bytes>,
    pub(super) end: LogEnd,
}

/// The damage that recovery has found at the end of the log. The batch that ends recovery records it.
#[derive(Debug, Default)]
pub(crate) struct LogEnd {
    /// The numbers of the last batch's records whose data is damaged, ascending.
    pub(crate) skipped: Vec<u16>,
    /// Whether a later batch was written completely, and the disk has corrupted or lost it.
    pub(crate) has_lost_commit: bool,
}

#[derive(Clone, Debug)]
pub(super) struct ReadRecord {
    pub(super) header: BatchHeader,
    pub(super) records: Vec<Record>,
    /// The writes that were removed from `records`.
    pub(super) doubts: BTreeMap<GroupId, Vec<Doubt>>,
}

impl ReadRecord {
    /// Removes the data of the records with the numbers `skipped`, so that their blocks keep what they had. The rest of
    /// the batch stays valid, because each record was planned against the index as it was before the batch.
    fn skip(&mut self, skipped: &[u16]) {
        for (record, number) in std::mem::take(&mut self.records).into_iter().zip(0..) {
            match record {
                record if skipped.binary_search(&number).is_err() => self.records.push(record),
                Record::Data { at, version, .. } => {
                    let range = at.range;
                    coverage::hit(Mark::TornWriteInDoubt);
                    self.doubts.entry(at.group).or_default().push(Doubt { range, version });
                }
                Record::Copy { at, entries } => self.skip_copy(at, &entries),
                Record::Move { .. } | Record::Compress { .. } => {}
                record => self.records.push(record),
            }
        }
    }

    /// Keeps the holes and loss markers of a copy, and records a doubt for each run of data with one version.
    fn skip_copy(&mut self, at: Target, entries: &[Entry]) {
        let data_version = |entry: &Entry| entry.location().map(|_| entry.version());
        let mut start = at.range.start();
        for run in entries.chunk_by(|one, next| data_version(one) == data_version(next)) {
            let range = BlockRange::new(at.range.chunk(), start, run.len() as u32).expect("a part of the range");
            start = range.end();
            match data_version(&run[0]) {
                Some(version) => self.doubts.entry(at.group).or_default().push(Doubt { range, version }),
                None => self.records.push(Record::Copy {
                    at: Target { range, ..at },
                    entries: run.to_vec(),
                }),
            }
        }
    }
}

/// An index leaf or page that is being read for replay.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReplayLoad {
    Leaf(ChunkKey, PagePointer),
    Page(PageKey, PagePointer),
}

/// Step with which recovery continues after the queued records have been replayed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NextStep {
    /// Read the next log record.
    Next,
    /// The log appears to end here; search for a later record to rule out damage.
    EndOfLog,
    /// Replay is complete.
    Finish,
}

/// Maximum size in blocks of a batch after which recovery reads the log ahead. After larger batches, read-ahead would
/// mostly fetch the data between the records.
const SHORT_BATCH_BLOCKS: u64 = 4;

type Step = Result<Option<Outcome>, OpenError>;

impl Recovery {
    /// Starts reading the next log record, unless it is already in the read-ahead cache.
    pub(super) fn read_record(&mut self) {
        self.phase = Phase::RecordFirst;
        let next = self.loaded.place.ahead.next;
        let log = &mut self.loaded.log;
        if log.cache.contains_key(&next) {
            return self.read(Vec::new());
        }
        let last = log.last.as_ref().map(|last| &last.header.places);
        let ahead = match last {
            Some(pages) if (pages[0]..=pages[0] + SHORT_BATCH_BLOCKS).contains(&next) => RECOVERY_READ_BLOCKS_MAX,
            _ => last.map_or(1, |pages| pages.len() as u32),
        };
        let end = next.saturating_add(ahead.into()).min(self.end());
        let log = &mut self.loaded.log;
        log.cache.clear();

        self.read((next..end).collect());
    }

    pub(super) fn handle_record_first(&mut self, results: Vec<BlockRead>) -> Step {
        let LogCursor { position, ahead } = self.loaded.place;
        let next = ahead.next;
        let mut first_error = None;
        for (place, result) in (next..).zip(results) {
            match result {
                Ok(block) => drop(self.loaded.log.cache.insert(place, block)),
                Err(error) if place == next => first_error = Some(error),
                // A failed read-ahead block is read again if it is needed.
                Err(_) => {}
            }
        }
        if let Some(error) = first_error {
            return Err(OpenError::LogUnreadable { place: next, error });
        }
        let cache = &self.loaded.log.cache;
        let first = cache.get(&next).expect("it was just read").clone();
        let peek = BatchHeader::peek(&first, self.header().device, self.end());
        let Some(peek) = peek.filter(|peek| (peek.seq, peek.places[0]) == (position.seq + 1, next)) else {
            return self.handle_no_record(&first);
        };
        let rest = &peek.places[1..];
        let cached: Option<Vec<&[u8]>> = rest.iter().map(|place| Some(&cache.get(place)?[..])).collect();
        if let Some(cached) = cached {
            let pages = [&[&first[..]][..], &cached].concat().concat();
            return self.handle_record(&pages);
        }
        let wanted = rest.to_vec();
        self.phase = Phase::RecordRest(peek.places, first);
        self.read(wanted);
        Ok(None)
    }

    pub(super) fn handle_record_rest(&mut self, places: &[u64], first: &Bytes, results: Vec<BlockRead>) -> Step {
        let mut pages = Vec::with_capacity(places.len() * BLOCK_BYTES);
        pages.extend_from_slice(first);
        for (place, result) in places[1..].iter().zip(results) {
            let page = result.map_err(|error| OpenError::LogUnreadable { place: *place, error })?;
            pages.extend_from_slice(&page);
        }
        self.handle_record(&pages)
    }

    fn handle_record(&mut self, pages: &[u8]) -> Step {
        let before = self.loaded.place;
        let (header, crc, records) = match BatchHeader::decode(pages, self.end()) {
            Ok(decoded) => decoded,
            Err(HeaderError::NotARecord) => return self.handle_no_record(pages),
            Err(error) => {
                return Err(OpenError::Damaged {
                    description: format!("commit {} in the write-ahead log: {error}", before.position.seq + 1),
                });
            }
        };
        self.is_second_read = false;
        if header.previous_crc != before.position.crc {
            // The record is intact, but it was written after a different predecessor than the one now in the log.
            let last = self.loaded.log.last.as_ref();
            let place = last.map_or(header.places[0], |last| last.header.places[0]);
            return Err(self.log_damaged(before.position.seq, place, header.seq));
        }
        self.check_checkpoint(&header)?;
        self.loaded.place = LogCursor {
            position: LogPosition { seq: header.seq, crc },
            ahead: header.ahead,
        };
        let record = ReadRecord {
            header,
            records,
            doubts: BTreeMap::new(),
        };
        let log = &mut self.loaded.log;
        if let (Some(last), [Record::Marker { .. }, Record::Skipped(skipped), ..]) =
            (&mut log.last, &record.records[..])
        {
            last.skip(skipped);
        }
        log.confirmed.extend(log.last.replace(record));
        if log.confirmed.len() >= REPLAY_BATCHES_MAX {
            return self.apply_confirmed(NextStep::Next);
        }
        self.read_record();
        Ok(None)
    }

    /// Ends the log at `pages`, which are not a valid record. A torn record was never acknowledged, but a corrupt one
    /// may have been.
    fn handle_no_record(&mut self, pages: &[u8]) -> Step {
        if self.must_read_again(true) {
            self.loaded.log.cache.clear();
            self.read_record();
            return Ok(None);
        }
        let LogPosition { seq, crc } = self.loaded.place.position;
        let header = self.header();
        let tag = |follows_loss| Tag::new(header.device, seq + 1, crc, follows_loss);
        // An earlier recovery may have found the corrupt sector, and overwritten it just before the power failed.
        self.loaded.log.end.has_lost_commit =
            tag(false).is_corrupt(pages) || tag(true).is_on_any(pages) || header.last_durable > seq;
        self.apply_confirmed(NextStep::EndOfLog)
    }

    /// Checks that the record `header` was written when the latest checkpoint was the chosen one or its direct
    /// predecessor or successor. Otherwise blocks that the chosen checkpoint needs may have been overwritten.
    fn check_checkpoint(&self, header: &BatchHeader) -> Result<(), OpenError> {
        let chosen = self.header().sequence;
        if (chosen - 1..=chosen + 1).contains(&header.checkpoint) {
            return Ok(());
        }
        Err(OpenError::Damaged {
            description: format!(
                "commit {} in the write-ahead log requires checkpoint {}, but the newest readable checkpoint is \
                 {chosen}",
                header.seq, header.checkpoint
            ),
        })
    }

    /// Starts replaying the log records that are known to be durable because a later record follows them. First loads
    /// the index pages that they need.
    fn apply_confirmed(&mut self, after: NextStep) -> Step {
        let records = std::mem::take(&mut self.loaded.log.confirmed);
        self.load_pages(records, after);
        Ok(None)
    }

    /// Returns the index leaves and pages that `records` need and that are not in memory, by device location. Pages are
    /// known only once their leaf is loaded.
    fn loads_for<'a>(&self, records: impl IntoIterator<Item = &'a ReadRecord>) -> BTreeMap<u64, ReplayLoad> {
        let records = records.into_iter().flat_map(|record| &record.records);
        let unknown = records.flat_map(|record| self.loaded.index.missing_for(record));
        let wanted = unknown.filter_map(|unknown| match unknown {
            MissingPart::Leaf(key, home) => Some((home.place, ReplayLoad::Leaf(key, home))),
            MissingPart::OnDisk(key, home) => Some((home.place, ReplayLoad::Page(key, home))),
            MissingPart::Lost => None,
        });
        wanted.collect()
    }

    fn load_pages(&mut self, records: VecDeque<ReadRecord>, after: NextStep) {
        let wanted = self.loads_for(&records);
        let places = wanted.keys().copied().collect();
        self.phase = Phase::Pages(wanted.into_values().collect(), records, after);
        self.read(places);
    }

    pub(super) fn handle_pages(
        &mut self,
        wanted: Vec<ReplayLoad>,
        mut records: VecDeque<ReadRecord>,
        after: NextStep,
        results: Vec<BlockRead>,
    ) -> Step {
        let end = self.end();
        self.progress.waits_for = None;
        let is_corrupt = |(load, result): (&ReplayLoad, &BlockRead)| {
            let (ReplayLoad::Leaf(_, home) | ReplayLoad::Page(_, home)) = load;
            result.as_ref().is_ok_and(|block| !home.matches(block))
        };
        if self.must_read_again(wanted.iter().zip(&results).any(is_corrupt)) {
            self.load_pages(records, after);
            return Ok(None);
        }
        let mut effects = Effects::default();
        for (wanted, result) in wanted.into_iter().zip(results) {
            match wanted {
                ReplayLoad::Leaf(key, home) => {
                    let error = result.as_ref().err().copied();
                    let block = result.unwrap_or_default();
                    let lost = effects.stale_leaves.len();
                    self.loaded.index.loaded_leaf(key, home, &block, end, &mut effects);
                    if effects.stale_leaves.len() > lost {
                        self.loaded.lost_parts.note(home.place, error);
                    }
                }
                ReplayLoad::Page(key, home) => {
                    let error = result.as_ref().err().copied();
                    let block = result.unwrap_or_default();
                    let map = self.loaded.map.marked();
                    let index = &mut self.loaded.index;
                    if index.loaded_pages((key.chunk, home), &block, end, |place| map.get(place), &mut effects) {
                        self.loaded.index_lost = true;
                        self.loaded.lost_parts.note(home.place, error);
                    }
                }
            }
        }
        self.loaded.index_lost |= !effects.stale_leaves.is_empty();
        self.loaded.account(effects).map_err(|place| OpenError::Damaged {
            description: format!("the index page at block {place} is not marked as used in the free-space map"),
        })?;
        while let Some(record) = records.front() {
            // More loads may be needed: a loaded leaf reveals its pages, and an earlier record may have moved this
            // record's key range to another leaf.
            if !self.loads_for([record]).is_empty() {
                self.load_pages(records, after);
                return Ok(None);
            }
            let record = records.pop_front().expect("it has a front");
            self.loaded.apply(&record)?;
            self.loaded.index.pack_oldest(self.limits.open_pages_max());
            self.progress.batches += 1;
        }
        match after {
            NextStep::Next => self.read_record(),
            NextStep::EndOfLog => self.probe_ahead(),
            NextStep::Finish => return Ok(self.finish_replay()),
        }
        Ok(None)
    }

    /// Searches for a later record after the expected one was not found. If the expected record was in flight at the
    /// crash, nothing follows it, because only one batch is in flight at a time. If a later record exists, the expected
    /// one is damaged.
    fn probe_ahead(&mut self) {
        let ahead = self.loaded.place.ahead;
        let places: BTreeSet<u64> = ahead.places().chain([ahead.next]).collect();
        self.phase = Phase::ProbeAhead;
        self.read(places.into_iter().collect());
    }

    pub(super) fn handle_probe_ahead(&mut self, results: Vec<BlockRead>) -> Step {
        let here = self.loaded.place;
        let device = self.header().device;
        let end = self.end();
        for result in results {
            // An unreadable block proves nothing: it may be a sector that was being written when power failed.
            let Ok(block) = result else { continue };
            let Some(peek) = BatchHeader::peek(&block, device, end) else {
                continue;
            };
            // Use the record's intended location, not where it was found: a misdirected write may have landed on the
            // missing record.
            if here.ahead.allows(peek.places[0]) && peek.seq >= here.position.seq + 2 {
                return Err(self.log_damaged(here.position.seq + 1, here.ahead.next, peek.seq));
            }
        }
        self.read_last_data();
        Ok(None)
    }

    fn log_damaged(&self, commit: u64, place: u64, seen: u64) -> OpenError {
        OpenError::LogDamaged { place, commit, seen }
    }

    /// Starts reading the data of the last log record, in order to verify it.
    fn read_last_data(&mut self) {
        let mut places = Vec::new();
        for record in self.loaded.log.last.iter().flat_map(|last| &last.records) {
            record.data(|block| places.extend(block.location.places()));
        }
        // Several blocks may share a container.
        places.dedup();
        self.phase = Phase::LastData(places.clone());
        self.read(places);
    }

    pub(super) fn handle_last_data(&mut self, places: Vec<u64>, results: Vec<BlockRead>) -> Step {
        let Some(mut last) = self.loaded.log.last.take() else {
            return Ok(self.finish_replay());
        };
        let here = self.loaded.place;
        let checkpoint = self.header();
        let end = self.end();
        let results: BTreeMap<u64, BlockRead> = places.into_iter().zip(results).collect();
        let read = |place| results[&place].clone().ok();
        let is_next_record = |content: Bytes| {
            BatchHeader::peek(&content, checkpoint.device, end)
                .is_some_and(|peek| peek.seq > here.position.seq && peek.places[0] == here.ahead.next)
        };
        let mut damaged = Vec::new();
        let mut has_mismatch = false;
        let mut has_misdirected_successor = false;
        for (record, number) in last.records.iter().zip(0..) {
            record.data(|block| {
                let is_readable = block.location.places().all(|place| read(place).is_some());
                if !is_readable || !block.is_intact(read) {
                    damaged.push(number);
                    has_mismatch |= is_readable;
                    has_misdirected_successor |= block.location.places().filter_map(read).any(is_next_record);
                }
            });
        }
        if self.must_read_again(has_mismatch) {
            self.loaded.log.last = Some(last);
            self.read_last_data();
            return Ok(None);
        }
        damaged.dedup();
        // If the batch is known to have been durable, its bad data is ordinary damage. Skipping it would also bring
        // back the blocks that it has freed, which the checkpoint may occupy. Read errors alone may be transient, and
        // do not suggest that the batch is torn.
        let was_durable = has_misdirected_successor || checkpoint.last_durable >= last.header.seq;
        self.loaded.log.end.has_lost_commit |= has_misdirected_successor;
        if has_mismatch && !was_durable && !self.limits.planted.is(Planted::SkipDataChecksum) {
            last.skip(&damaged);
            self.loaded.log.end.skipped = damaged;
        }
        self.load_pages(VecDeque::from([last]), NextStep::Finish);
        Ok(None)
    }
}
