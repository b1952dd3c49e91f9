//! The on-disk log store of a metadata server. Log entries and hard state are in `sled`; the snapshot is a plain file.
//!
//! Changes are made one key at a time, in an order in which every prefix is a valid log (rule F3 in `meta/DESIGN.md`).
//! Each value is followed by a CRC-32 of key and value. The keys are:
//!
//! - `i`: identity: `u16` format (1), `u64` member id, `u64` directory id;
//! - `h`: hard state;
//! - `t`: `u64` index and `u64` term of the last entry removed by compaction;
//! - `e` followed by the index, big-endian so that keys sort in log order: a log entry.
//!
//! There are also two plain files. Each is replaced atomically: written under another name, synced, and renamed.
//!
//! - `snapshot`: see `snapshot_file.rs`;
//! - `vote`: `b"CAIRNVOT"`, `u16` format (1), `u64` term, `u64` vote, `u64` member id, `u64` directory id, `u32` CRC-32
//!   of all preceding bytes.
//!
//! The vote is stored twice because `sled` silently truncates a torn log, and a forgotten vote could elect two leaders
//! in one term. The file becomes durable before the copy in the log, so at startup its term is never the lower one, and
//! it takes precedence. A directory with a vote file but no log has lost its log, and does not count as new.
//!
//! A third file, `mark`, shows when the log has lost its end: see `mark_file.rs`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairn_proto::codec::{DecodeError, Put, Reader};
use raft::eraftpb::{Entry, HardState, Snapshot};
use sled::IVec;

use crate::log::database::{self, Database};
use crate::log::mark_file::MarkFile;
use crate::log::snapshot_file::{self, SnapshotWriteTask};
use crate::log::{file, reserve};
use cairn_meta::log::mark::Mark;
use cairn_meta::log::{LogContents, LogError, LogStore};
use cairn_meta::raft::message::{decode_entry, decode_hard_state, encode_entry, encode_hard_state};
use cairn_meta::state::State;

const IDENTITY_KEY: &[u8] = b"i";
const HARD_STATE_KEY: &[u8] = b"h";
const TRUNCATED_KEY: &[u8] = b"t";
const ENTRY_PREFIX: u8 = b'e';
const IDENTITY_FORMAT: u16 = 1;

pub(super) const VOTE_FILE: &str = "vote";
const VOTE_MAGIC: &[u8; 8] = b"CAIRNVOT";
const VOTE_FORMAT: u16 = 1;
/// Size from which on the entries of a write may make `sled` create a file, for which the log's reserve is no use.
const LARGE_WRITE_BYTES: u64 = 64 << 10;

/// Identifies a metadata server's data directory and the Raft member that owns it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// Raft member id of the directory's owner.
    pub id: u64,
    /// Random non-zero id, generated when the directory was created.
    pub directory: u64,
}

/// A Raft term, and the id of the member voted for in that term.
type Vote = (u64, u64);

/// A `sled`-based log store in a data directory. The directory can be reopened as soon as the store has been dropped.
/// After an I/O error, however, it may stay locked until the process ends.
#[derive(Debug)]
pub struct SledLogStore {
    dir: PathBuf,
    /// The background snapshot write, if any. Declared before the database so that its thread exits before the
    /// directory is unlocked.
    writing: Option<SnapshotWriteTask>,
    mark: MarkFile,
    database: Database,
    identity: Option<Identity>,
    /// Term and vote currently stored in the `vote` file.
    vote: Vote,
    /// Index of the last entry removed by compaction, and index of the last entry in the log.
    bounds: (u64, u64),
    /// Time spent waiting for the disk since the last call of `take_flush_time`.
    flush_time: Duration,
}

impl SledLogStore {
    /// Returns whether a log store has ever been opened in `dir`. A failing disk does not count as empty.
    pub fn exists(dir: &Path) -> bool {
        let found = dir.join(database::NAME).try_exists();
        found.unwrap_or_else(|error| cairn_wire::file_system::is_transient(&error))
    }

    /// Opens the log store in `dir`, creating the directory if it does not exist.
    ///
    /// # Errors
    /// Another process is using the directory, the directory cannot be read, or this program does not support its
    /// feature level.
    pub fn open(dir: &Path) -> Result<SledLogStore, LogError> {
        // Check the feature level first, because `sled` writes as soon as it opens its files.
        snapshot_file::check_level(dir)?;
        std::fs::create_dir_all(dir).map_err(|error| LogError::io(format!("can't create {}", dir.display()), error))?;
        let database = Database::open(dir)?;
        snapshot_file::remove_unfinished(dir);
        let mut store = SledLogStore {
            dir: dir.to_path_buf(),
            mark: MarkFile::default(),
            database,
            writing: None,
            identity: None,
            vote: (0, 0),
            bounds: (0, 0),
            flush_time: Duration::ZERO,
        };
        store.identity = store.read_identity()?;
        store.mark = MarkFile::open(dir, store.identity)?;
        match (store.identity, store.read_vote()?) {
            (None, None) => {}
            (Some(identity), Some((voter, vote))) if identity == voter => store.vote = vote,
            (Some(_), None) if store.is_untouched()? => {}
            (None, Some(_)) => return Err(store.damaged("the Raft log", "it existed before, but is now missing")),
            (Some(_), _) => {
                return Err(store.damaged(
                    "the Raft vote file",
                    "it is missing, or belongs to a different data directory",
                ));
            }
        }
        Ok(store)
    }

    /// Returns the member id and directory id stored in this directory, or `None` if it has not been initialised yet.
    pub fn identity(&self) -> Option<Identity> {
        self.identity
    }

    /// Returns the time that the caller has waited for data to become durable since the last call.
    pub(crate) fn take_flush_time(&mut self) -> Duration {
        std::mem::take(&mut self.flush_time)
    }

    /// Runs `sync`, and counts its duration as flush time.
    #[expect(clippy::disallowed_methods, reason = "the duration only goes into metrics")]
    fn timed<T>(&mut self, sync: impl FnOnce(&mut SledLogStore) -> T) -> T {
        let began = Instant::now();
        let result = sync(self);
        self.flush_time += began.elapsed();
        result
    }

    fn read_identity(&self) -> Result<Option<Identity>, LogError> {
        let Some(value) = self.get(IDENTITY_KEY)? else {
            return Ok(None);
        };
        let mut reader = Reader::new(&value);
        let read =
            |reader: &mut Reader<'_>| -> Result<_, DecodeError> { Ok((reader.u16()?, reader.u64()?, reader.u64()?)) };
        let (format, id, directory) =
            read(&mut reader).map_err(|error| self.damaged("the server identity record", error))?;
        if format != IDENTITY_FORMAT {
            let what = format!(
                "{} has format version {format}, but this version of Cairn reads format {IDENTITY_FORMAT}: run the \
                 version that wrote it",
                self.dir.display()
            );
            return Err(LogError::Foreign { what });
        }
        Ok(Some(Identity { id, directory }))
    }

    /// Initialises a new directory for the member `identity`, with `stored` as its initial contents. Durable on return.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn initialise(&mut self, identity: Identity, stored: &LogContents) -> Result<(), LogError> {
        assert!(
            stored.entries.is_empty(),
            "a log begins with a snapshot or with nothing"
        );
        if !stored.snapshot.data.is_empty() {
            snapshot_file::replace(&self.dir, &stored.snapshot, None)?;
        }
        // Write the vote file last, because a vote without a log would be mistaken for a lost log.
        self.put_hard_state(&stored.hard_state)?;
        self.put_truncated(stored.truncated)?;
        let mut value = Vec::new();
        value.put_u16(IDENTITY_FORMAT);
        value.put_u64(identity.id);
        value.put_u64(identity.directory);
        // The identity record marks the directory as initialised, so it follows the other records.
        self.put(IDENTITY_KEY, value)?;
        self.flush()?;
        self.identity = Some(identity);
        self.persist_vote(&stored.hard_state)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, LogError> {
        let value = self.database.get(key)?;
        value.map(|value| self.verify(key, &value)).transpose()
    }

    fn verify(&self, key: &[u8], value: &IVec) -> Result<Vec<u8>, LogError> {
        let (body, checksum) = value
            .split_last_chunk::<4>()
            .ok_or_else(|| self.damaged("a Raft log record", "the file is truncated"))?;
        if checksum_of(key, body) != u32::from_le_bytes(*checksum) {
            return Err(self.damaged(&format!("record {}", key.escape_ascii()), "checksum mismatch"));
        }
        Ok(body.to_vec())
    }

    fn damaged(&self, what: &str, why: impl std::fmt::Display) -> LogError {
        LogError::damaged(format!("{what} in {} ({why})", self.dir.display()))
    }

    fn put(&self, key: &[u8], mut value: Vec<u8>) -> Result<(), LogError> {
        let checksum = checksum_of(key, &value);
        value.put_u32(checksum);
        self.database.insert(key, value)
    }

    fn put_hard_state(&self, hard_state: &HardState) -> Result<(), LogError> {
        let mut value = Vec::new();
        encode_hard_state(&mut value, hard_state);
        self.put(HARD_STATE_KEY, value)
    }

    fn put_truncated(&self, (index, term): (u64, u64)) -> Result<(), LogError> {
        let mut value = Vec::new();
        value.put_u64(index);
        value.put_u64(term);
        self.put(TRUNCATED_KEY, value)
    }

    fn read_entries(&self, truncated: u64) -> Result<Vec<Entry>, LogError> {
        let mut entries: Vec<Entry> = Vec::new();
        for item in self.database.scan(ENTRY_PREFIX) {
            let (key, value) = item?;
            if key[..] <= entry_key(truncated)[..] {
                // A compaction was interrupted.
                self.database.remove(&key)?;
                continue;
            }
            let body = self.verify(&key, &value)?;
            let mut reader = Reader::new(&body);
            let entry = decode_entry(&mut reader).and_then(|entry| reader.finish().map(|()| entry));
            let entry = entry.map_err(|error| self.damaged("a Raft log entry", error))?;
            let expected = entries.last().map_or(truncated, |last| last.index) + 1;
            if entry.index != expected || key[..] != entry_key(entry.index) {
                return Err(self.damaged("the Raft log", format!("entry {expected} is missing")));
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn read_vote(&self) -> Result<Option<(Identity, Vote)>, LogError> {
        let Some(body) = file::read(&self.dir, VOTE_FILE, VOTE_MAGIC, VOTE_FORMAT)? else {
            return Ok(None);
        };
        let mut reader = Reader::new(&body);
        let read = |reader: &mut Reader<'_>| -> Result<_, DecodeError> {
            let vote = (reader.u64()?, reader.u64()?);
            let id = reader.u64()?;
            let directory = reader.u64()?;
            Ok((Identity { id, directory }, vote))
        };
        read(&mut reader)
            .map(Some)
            .map_err(|error| self.damaged("the Raft vote file", error))
    }

    fn owner(&self) -> Identity {
        self.identity
            .expect("only a directory that was initialised is written to")
    }

    /// Durably writes the term and vote of `hard_state` to the `vote` file, if they have changed.
    fn persist_vote(&mut self, hard_state: &HardState) -> Result<(), LogError> {
        let vote = (hard_state.term, hard_state.vote);
        if vote == self.vote {
            return Ok(());
        }
        let identity = self.owner();
        let mut body = Vec::new();
        for number in [vote.0, vote.1, identity.id, identity.directory] {
            body.put_u64(number);
        }
        self.timed(|store| file::write(&store.dir, VOTE_FILE, VOTE_MAGIC, VOTE_FORMAT, &body))?;
        self.vote = vote;
        Ok(())
    }

    fn read_hard_state(&self) -> Result<HardState, LogError> {
        let Some(value) = self.get(HARD_STATE_KEY)? else {
            return Ok(HardState::default());
        };
        decode_hard_state(&mut Reader::new(&value)).map_err(|error| self.damaged("the Raft hard state", error))
    }

    /// Returns whether the log has neither a vote nor entries, as in a newly created data directory. Only such a
    /// directory may lack its `vote` file without being considered damaged.
    fn is_untouched(&self) -> Result<bool, LogError> {
        Ok(self.read_hard_state()?.vote == 0 && self.database.scan(ENTRY_PREFIX).next().transpose()?.is_none())
    }

    /// Durably removes all log entries, so that the log continues after the snapshot whose index and term are
    /// `truncated`.
    fn reset(&mut self, truncated: (u64, u64), hard_state: &HardState) -> Result<(), LogError> {
        self.persist_vote(hard_state)?;
        let keys = self.database.scan(ENTRY_PREFIX).map(|item| item.map(|(key, _)| key));
        for key in keys.collect::<Result<Vec<_>, _>>()?.iter().rev() {
            self.database.remove(key)?;
        }
        self.put_truncated(truncated)?;
        self.put_hard_state(hard_state)?;
        self.bounds = (truncated.0, truncated.0);
        self.flush()
    }
}

impl LogStore for SledLogStore {
    fn load(&mut self) -> Result<LogContents, LogError> {
        if let Some(identity) = self.identity {
            // The first write needs space and a descriptor, which may be short later.
            self.mark.write(identity, &self.mark.mark().clone())?;
        }
        let mut hard_state = self.read_hard_state()?;
        if self.vote.0 < hard_state.term {
            if !self.is_untouched()? {
                let why = format!("it has term {}, but the log has term {}", self.vote.0, hard_state.term);
                return Err(self.damaged("the Raft vote file", why));
            }
            self.persist_vote(&hard_state)?;
        }
        if self.vote == (hard_state.term, 0) && hard_state.vote != 0 {
            let why = format!("it lacks the vote of term {}", hard_state.term);
            return Err(self.damaged("the Raft vote file", why));
        }
        (hard_state.term, hard_state.vote) = self.vote;
        let truncated = match self.get(TRUNCATED_KEY)? {
            Some(value) => {
                let mut reader = Reader::new(&value);
                reader.u64().and_then(|index| Ok((index, reader.u64()?)))
            }
            None => Ok((0, 0)),
        };
        let truncated = truncated.map_err(|error| self.damaged("the start of the Raft log", error))?;
        let entries = self.read_entries(truncated.0)?;
        let snapshot = snapshot_file::load_head(&self.dir)?;
        let index = snapshot.get_metadata().index;
        let term = snapshot.get_metadata().term;
        if index < truncated.0 {
            return Err(self.damaged(
                "the Raft snapshot",
                format!(
                    "it ends at index {index}, but the log starts after index {}",
                    truncated.0
                ),
            ));
        }
        let last = entries.last().map_or(truncated.0, |entry| entry.index);
        let at_snapshot = if index == truncated.0 {
            Some(truncated.1)
        } else {
            entries.get((index - truncated.0 - 1) as usize).map(|entry| entry.term)
        };
        if at_snapshot != Some(term) {
            // A snapshot from the leader became durable, but power failed before the old log was discarded. Discard it
            // now.
            hard_state.term = hard_state.term.max(term);
            hard_state.commit = hard_state.commit.max(index);
            self.reset((index, term), &hard_state)?;
            hard_state.commit = index;
            return Ok(LogContents {
                hard_state,
                snapshot,
                truncated: (index, term),
                entries: vec![],
            });
        }
        if hard_state.commit > last {
            let why = format!("it ends at index {last}, but index {} was committed", hard_state.commit);
            return Err(self.damaged("the Raft log", why));
        }
        self.bounds = (truncated.0, last);
        Ok(LogContents {
            hard_state,
            snapshot,
            truncated,
            entries,
        })
    }

    fn write(&mut self, entries: &[Entry], hard_state: Option<&HardState>) -> Result<(), LogError> {
        if let Some(hard_state) = hard_state {
            self.persist_vote(hard_state)?;
        }
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            assert!(
                first.index > self.bounds.0 && first.index <= self.bounds.1 + 1,
                "a log without gaps"
            );
            let bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
            reserve::make_room_in_log(&self.dir, bytes);
            if bytes >= LARGE_WRITE_BYTES {
                reserve::make_room(&self.dir, 2 * bytes);
            }
            for index in (first.index..=self.bounds.1).rev() {
                self.database.remove(&entry_key(index))?;
            }
            for entry in entries {
                let mut value = Vec::with_capacity(64 + entry.data.len());
                encode_entry(&mut value, entry);
                self.put(&entry_key(entry.index), value)?;
            }
            self.bounds.1 = last.index;
        }
        hard_state.map_or(Ok(()), |hard_state| self.put_hard_state(hard_state))
    }

    fn compact(&mut self, index: u64, term: u64) -> Result<(), LogError> {
        assert!(index <= self.bounds.1, "only what is there can be compacted");
        self.put_truncated((index, term))?;
        for index in self.bounds.0 + 1..=index {
            self.database.remove(&entry_key(index))?;
        }
        self.bounds.0 = self.bounds.0.max(index);
        Ok(())
    }

    fn load_state(&mut self) -> Result<State, LogError> {
        snapshot_file::load_state(&self.dir)
    }

    fn begin_snapshot(&mut self, snapshot: Snapshot, state: &State) -> Result<(), LogError> {
        self.writing = Some(SnapshotWriteTask::begin(&self.dir, snapshot, state.clone())?);
        Ok(())
    }

    fn poll_snapshot(&mut self) -> Result<Option<Snapshot>, LogError> {
        match self.writing.take_if(|writing| writing.is_finished()) {
            Some(writing) => self.timed(|store| writing.finish(&store.dir)).map(Some),
            None => Ok(None),
        }
    }

    fn snapshot_bytes(&self) -> u64 {
        let bytes = snapshot_file::size(&self.dir);
        metrics::gauge!("cairn_meta_snapshot_bytes").set(bytes as f64);
        bytes
    }

    fn release(&mut self, state: State) {
        snapshot_file::drop_in_background(state);
    }

    fn install_snapshot(&mut self, snapshot: &Snapshot, hard_state: &HardState) -> Result<(), LogError> {
        self.writing = None;
        self.timed(|store| match snapshot.data.is_empty() {
            true => snapshot_file::rename_into_place(&store.dir, snapshot_file::RECEIVED),
            false => snapshot_file::replace(&store.dir, snapshot, None),
        })?;
        metrics::counter!("cairn_meta_snapshots_installed_total").increment(1);
        self.reset(
            (snapshot.get_metadata().index, snapshot.get_metadata().term),
            hard_state,
        )
    }

    fn flush(&mut self) -> Result<(), LogError> {
        self.timed(|store| store.database.flush())
    }

    fn mark(&self) -> &Mark {
        self.mark.mark()
    }

    fn write_mark(&mut self, mark: &Mark) -> Result<(), LogError> {
        self.mark.write(self.owner(), mark)
    }

    fn sync_mark(&mut self) -> Result<(), LogError> {
        self.timed(|store| store.mark.sync(store.owner()))
    }
}

fn entry_key(index: u64) -> [u8; 9] {
    let mut key = [ENTRY_PREFIX; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

fn checksum_of(key: &[u8], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(body);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::ConfState;

    use super::*;

    const IDENTITY: Identity = Identity { id: 3, directory: 77 };

    fn entry(index: u64, term: u64) -> Entry {
        let data = format!("data {index}").into_bytes().into();
        Entry {
            index,
            term,
            data,
            ..Entry::default()
        }
    }

    fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
        indexes.map(|index| entry(index, term)).collect()
    }

    fn hard_state(term: u64, commit: u64) -> HardState {
        HardState {
            term,
            vote: 2,
            commit,
            ..HardState::default()
        }
    }

    fn snapshot(index: u64, term: u64) -> Snapshot {
        let mut snapshot = Snapshot {
            data: format!("state {index}").into_bytes().into(),
            ..Snapshot::default()
        };
        (snapshot.mut_metadata().index, snapshot.mut_metadata().term) = (index, term);
        let conf_state = ConfState {
            voters: vec![1, 2, 3],
            ..ConfState::default()
        };
        snapshot.mut_metadata().set_conf_state(conf_state);
        snapshot
    }

    fn fresh(dir: &Path) -> SledLogStore {
        let mut store = SledLogStore::open(dir).unwrap();
        assert_eq!(store.identity(), None);
        store
            .initialise(IDENTITY, &LogContents::bootstrap(snapshot(1, 1)))
            .unwrap();
        store.load().unwrap();
        store
    }

    fn reopen(store: SledLogStore, dir: &Path) -> (SledLogStore, LogContents) {
        drop(store);
        let mut store = SledLogStore::open(dir).unwrap();
        assert_eq!(store.identity(), Some(IDENTITY));
        let stored = store.load().unwrap();
        (store, stored)
    }

    #[test]
    fn flushed_entries_survive_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = fresh(dir.path());
        store.write(&entries(2..=9, 1), Some(&hard_state(1, 5))).unwrap();
        // A new leader replaces the end of the log.
        store.write(&entries(7..=8, 2), Some(&hard_state(2, 5))).unwrap();
        store.flush().unwrap();
        let (mut store, stored) = reopen(store, dir.path());
        assert_eq!(stored.hard_state, hard_state(2, 5));
        assert_eq!((stored.truncated, &stored.snapshot), ((1, 1), &snapshot(1, 1)));
        assert_eq!(stored.entries, [entries(2..=6, 1), entries(7..=8, 2)].concat());

        snapshot_file::replace(dir.path(), &snapshot(6, 1), None).unwrap();
        store.compact(4, 1).unwrap();
        store.write(&[], Some(&hard_state(2, 8))).unwrap();
        store.flush().unwrap();
        let (_, stored) = reopen(store, dir.path());
        assert_eq!((stored.truncated, stored.entries.len()), ((4, 1), 4));
        assert_eq!(stored.snapshot, snapshot(6, 1));
        assert_eq!(stored.hard_state.commit, 8);
    }

    #[test]
    fn an_interrupted_compaction_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = fresh(dir.path());
        store.write(&entries(2..=9, 1), Some(&hard_state(1, 9))).unwrap();
        snapshot_file::replace(dir.path(), &snapshot(6, 1), None).unwrap();
        store.put_truncated((5, 1)).unwrap();
        store.database.remove(&entry_key(2)).unwrap();
        let (store, stored) = reopen(store, dir.path());
        assert_eq!(stored.entries, entries(6..=9, 1));
        assert_eq!(store.database.scan(ENTRY_PREFIX).count(), 4);
    }

    #[test]
    fn leader_snapshot_replaces_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = fresh(dir.path());
        store.write(&entries(2..=9, 1), Some(&hard_state(1, 5))).unwrap();
        store.flush().unwrap();
        store.install_snapshot(&snapshot(50, 4), &hard_state(4, 50)).unwrap();
        store.write(&entries(51..=52, 4), None).unwrap();
        store.flush().unwrap();
        let (_, stored) = reopen(store, dir.path());
        assert_eq!((stored.truncated, &stored.entries), ((50, 4), &entries(51..=52, 4)));
    }

    #[test]
    fn late_local_snapshot_does_not_replace_leader_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let leader = tempfile::tempdir().unwrap();
        let mut store = fresh(dir.path());
        let state = cairn_meta::state::samples::with_nodes(Default::default(), 3);
        let sent = Snapshot {
            data: Default::default(),
            ..snapshot(50, 4)
        };
        snapshot_file::replace(leader.path(), &sent, Some(&state)).unwrap();
        let bytes = std::fs::read(leader.path().join("snapshot")).unwrap();
        store.begin_snapshot(snapshot(1, 1), &State::default()).unwrap();
        assert!(snapshot_file::receive(dir.path(), &mut &bytes[..bytes.len() - 1]).is_err());
        let received = snapshot_file::receive(dir.path(), &mut &bytes[..]).unwrap();
        store.install_snapshot(&received.0, &hard_state(4, 50)).unwrap();
        assert_eq!(store.poll_snapshot().unwrap(), None);
        let (mut store, stored) = reopen(store, dir.path());
        assert_eq!((stored.snapshot, store.load_state().unwrap()), (sent, state));
    }

    #[test]
    fn log_survives_power_cut_between_snapshot_and_log_update() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = fresh(dir.path());
        store.write(&entries(2..=9, 1), Some(&hard_state(1, 5))).unwrap();
        store.flush().unwrap();
        // The file is in its place, and the log still is what it was.
        snapshot_file::replace(dir.path(), &snapshot(50, 4), None).unwrap();
        let (store, stored) = reopen(store, dir.path());
        assert_eq!(
            (stored.truncated, stored.entries.len(), stored.hard_state.commit),
            ((50, 4), 0, 50)
        );
        assert_eq!(stored.hard_state.term, 4);
        let (_, again) = reopen(store, dir.path());
        assert_eq!(again, stored);
        // An own snapshot that the log goes beyond is no reason to drop the log.
        let dir = tempfile::tempdir().unwrap();
        let mut store = fresh(dir.path());
        store.write(&entries(2..=9, 1), Some(&hard_state(1, 9))).unwrap();
        store.flush().unwrap();
        snapshot_file::replace(dir.path(), &snapshot(8, 1), None).unwrap();
        let (_, stored) = reopen(store, dir.path());
        assert_eq!((stored.truncated, stored.entries.len()), ((1, 1), 8));
    }

    /// Changes a record behind the store's back, opens it again, and gives the error's words.
    fn tampered(tamper: impl FnOnce(&SledLogStore)) -> String {
        let dir = tempfile::tempdir().unwrap();
        let mut store = fresh(dir.path());
        store.write(&entries(2..=9, 1), Some(&hard_state(1, 5))).unwrap();
        store.flush().unwrap();
        tamper(&store);
        store.flush().unwrap();
        drop(store);
        SledLogStore::open(dir.path())
            .and_then(|mut store| store.load())
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn log_damage_is_detected_and_reported() {
        let flip = |key: &[u8], store: &SledLogStore| {
            let mut value = store.database.tree().get(key).unwrap().unwrap().to_vec();
            value[3] ^= 1;
            store.database.tree().insert(key, value).unwrap();
        };
        for key in [&entry_key(5)[..], IDENTITY_KEY, HARD_STATE_KEY, TRUNCATED_KEY] {
            let error = tampered(|store| flip(key, store));
            assert!(
                error.contains("checksum") && error.contains("remove it from the cluster"),
                "{error}"
            );
        }
        let error = tampered(|store| drop(store.database.tree().remove(entry_key(5)).unwrap()));
        assert!(error.contains("entry 5 is missing"), "{error}");
        let error = tampered(|store| {
            let value = store.database.tree().get(entry_key(5)).unwrap().unwrap();
            store.database.tree().insert(entry_key(6), value).unwrap();
        });
        assert!(error.contains("checksum"), "a record in the wrong place: {error}");
        let error =
            tampered(|store| (3..=9).for_each(|index| drop(store.database.tree().remove(entry_key(index)).unwrap())));
        assert!(error.contains("but index 5 was committed"), "{error}");
        let error = tampered(|store| {
            let path = store.dir.join("snapshot");
            let mut bytes = std::fs::read(&path).unwrap();
            let place = bytes.len() / 2;
            bytes[place] ^= 1;
            std::fs::write(path, bytes).unwrap();
        });
        assert!(error.contains("snapshot") && error.contains("checksum"), "{error}");
        let error = tampered(|store| std::fs::remove_file(store.dir.join("snapshot")).unwrap());
        assert!(error.contains("the Raft snapshot"), "{error}");
        let error = tampered(|store| {
            let mut value = Vec::new();
            value.put_u16(9);
            value.put_bytes(&[0; 16]);
            store.put(IDENTITY_KEY, value).unwrap();
        });
        assert!(error.contains("format version 9"), "{error}");
    }

    #[test]
    fn corrupt_sled_file_fails_to_load_or_loads_the_original_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = fresh(dir.path());
        store.write(&entries(2..=9, 1), Some(&hard_state(1, 9))).unwrap();
        store.flush().unwrap();
        let (store, intact) = reopen(store, dir.path());
        drop(store);
        let file = dir.path().join("log").join("db");
        let bytes = std::fs::read(&file).unwrap();
        let mut refused = 0;
        for place in (0..bytes.len().min(8192)).step_by(97) {
            let mut damaged = bytes.clone();
            damaged[place] ^= 0x40;
            std::fs::write(&file, damaged).unwrap();
            let opened = SledLogStore::open(dir.path());
            let found = opened.and_then(|mut store| {
                // It lost its identity: then it is not this member's directory any more, and is not started as such.
                let identity = store.identity().ok_or_else(|| LogError::damaged("the identity"))?;
                assert_eq!(identity, IDENTITY);
                store.load()
            });
            match found {
                Ok(stored) => assert_eq!(stored, intact, "byte {place}"),
                Err(error) => {
                    assert!(!error.to_string().contains("is locked"), "byte {place}: {error}");
                    refused += 1;
                }
            }
        }
        assert!(refused > 0, "some of it must have mattered");
    }

    #[test]
    fn vote_is_durable_before_log_flush_and_vote_file_tampering_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = fresh(dir.path());
        store.write(&entries(2..=3, 1), Some(&hard_state(1, 2))).unwrap();
        store.flush().unwrap();
        // The vote's file is durable before the log's flush, which the power cut prevents here.
        store.persist_vote(&hard_state(8, 2)).unwrap();
        let (store, stored) = reopen(store, dir.path());
        assert_eq!(
            (stored.hard_state.term, stored.hard_state.vote, stored.hard_state.commit),
            (8, 2, 2)
        );
        drop(store);
        std::fs::remove_dir_all(dir.path().join("log")).unwrap();
        let error = SledLogStore::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("it existed before, but is now missing"), "{error}");

        let error = tampered(|store| std::fs::remove_file(store.dir.join("vote")).unwrap());
        assert!(error.contains("the Raft vote file"), "{error}");
        let error = tampered(|store| store.put_hard_state(&hard_state(9, 5)).unwrap());
        assert!(error.contains("has term 1, but the log has term 9"), "{error}");
        let error = tampered(|store| {
            let body = [1, 0, IDENTITY.id, IDENTITY.directory].map(u64::to_le_bytes).concat();
            file::write(&store.dir, VOTE_FILE, VOTE_MAGIC, VOTE_FORMAT, &body).unwrap();
        });
        assert!(error.contains("lacks the vote of term 1"), "{error}");
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test plays a slow thread")]
    fn dropping_the_store_waits_until_sled_is_released_so_it_can_be_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let store = fresh(dir.path());
        let held = store.database.tree().clone();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                std::thread::sleep(std::time::Duration::from_millis(200));
                drop(held);
            });
            reopen(store, dir.path());
        });
    }

    #[test]
    fn directory_of_a_newer_feature_level_is_refused_before_sled_opens_it() {
        let dir = tempfile::tempdir().unwrap();
        let state = cairn_meta::state::samples::empty_at(cairn_proto::level::FEATURE_LEVEL.next());
        snapshot_file::replace(dir.path(), &Snapshot::default(), Some(&state)).unwrap();
        let error = crate::MetaError::from(SledLogStore::open(dir.path()).unwrap_err());
        assert!(
            error.needs_other_version() && error.to_string().contains("too old"),
            "{error}"
        );
        assert!(!SledLogStore::exists(dir.path()));
    }

    #[test]
    fn directory_is_locked_by_one_process() {
        let dir = tempfile::tempdir().unwrap();
        let _store = fresh(dir.path());
        let error = SledLogStore::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("is locked"), "{error}");
    }
}
