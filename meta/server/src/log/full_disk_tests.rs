//! The space runs out at each write of the log store in turn: during the first start, appends, snapshots and a restart.
#![expect(clippy::disallowed_methods, reason = "the test waits for the snapshot thread")]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use cairn_meta::log::{LogContents, LogError, LogStore as _};
use cairn_meta::state::{State, samples};
use cairn_testkit::inject::full_disk::{FullDisk, Shortage};
use raft::eraftpb::{Entry, HardState, Snapshot};

use super::sled::{Identity, SledLogStore};
use super::snapshot_file;

const IDENTITY: Identity = Identity { id: 3, directory: 77 };
/// `sled` stores an entry of this size in a file of its own.
const BLOB_BYTES: usize = 200 << 10;
/// Six entries of this size fill a segment of `sled`.
const LARGE_BYTES: usize = 90 << 10;

/// The promises that the store has made through calls that succeeded.
#[derive(Default, Debug)]
struct Promises {
    is_initialised: bool,
    term: u64,
    /// Term and size of each flushed entry, by index, unless a later leader has begun to replace it.
    entries: BTreeMap<u64, (u64, usize)>,
    snapshot_index: u64,
}

fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    Entry {
        index,
        term,
        data: vec![(index + term) as u8; bytes].into(),
        ..Entry::default()
    }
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
    let mut snapshot = Snapshot::default();
    snapshot.mut_metadata().index = index;
    snapshot.mut_metadata().term = term;
    snapshot
}

fn start(dir: &Path) -> Result<(SledLogStore, LogContents), LogError> {
    let mut store = SledLogStore::open(dir)?;
    if store.identity().is_none() {
        store.initialise(IDENTITY, &LogContents::bootstrap(snapshot(1, 1)))?;
    }
    let contents = store.load()?;
    Ok((store, contents))
}

/// Appends entries of these `sizes` from the index `first` on, and marks all earlier entries as committed.
fn append(
    store: &mut SledLogStore,
    promises: &mut Promises,
    (first, term): (u64, u64),
    sizes: &[usize],
) -> Result<(), LogError> {
    let entries = Vec::from_iter((first..).zip(sizes).map(|(index, bytes)| entry(index, term, *bytes)));
    promises.entries.split_off(&first);
    store.write(&entries, Some(&hard_state(term, first - 1)))?;
    store.flush()?;
    promises.term = term;
    promises
        .entries
        .extend(entries.iter().map(|it| (it.index, (term, it.data.len()))));
    Ok(())
}

fn live(disk: &FullDisk, dir: &Path, state: &State, sent: &[u8], promises: &mut Promises) -> Result<(), LogError> {
    let (mut store, _) = start(dir)?;
    promises.is_initialised = true;
    append(&mut store, promises, (2, 1), &[100; 5])?;
    // A new leader replaces two entries. The write crosses a segment before it needs a new file.
    let sizes = [[LARGE_BYTES; 6].as_slice(), &[BLOB_BYTES, 100]].concat();
    append(&mut store, promises, (5, 2), &sizes)?;

    store.begin_snapshot(snapshot(4, 1), state)?;
    while store.poll_snapshot()?.is_none() {
        // A snapshot waits for space, and the store goes on afterwards.
        if disk.has_failed() {
            disk.free_space();
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    promises.snapshot_index = 4;
    store.compact(3, 1)?;
    append(&mut store, promises, (13, 2), &[100])?;

    drop(store);
    let (mut store, _) = start(dir)?;
    append(&mut store, promises, (14, 3), &[100])?;

    let received = snapshot_file::receive(dir, &mut &sent[..])?;
    store.install_snapshot(&received.0, &hard_state(4, 50))?;
    promises.snapshot_index = 50;
    append(&mut store, promises, (51, 4), &[100])
}

fn check(dir: &Path, state: &State, promises: &Promises) -> Result<(), LogError> {
    assert!(!promises.is_initialised || SledLogStore::open(dir)?.identity() == Some(IDENTITY));
    let (mut store, contents) = start(dir)?;
    let snapshot_index = contents.snapshot.get_metadata().index;
    assert!(snapshot_index >= promises.snapshot_index && contents.hard_state.term >= promises.term);
    assert!(store.load_state()? == *state);
    for (index, (term, bytes)) in promises.entries.range(snapshot_index + 1..) {
        assert!(
            contents.entries.contains(&entry(*index, *term, *bytes)),
            "entry {index} is lost"
        );
    }
    let is_stale = |it: &Entry| it.term == 1 && (5..=contents.hard_state.commit).contains(&it.index);
    assert!(
        !contents.entries.iter().any(is_stale),
        "a replaced entry counts as committed"
    );

    let next = contents.entries.last().map_or(contents.truncated.0, |last| last.index) + 1;
    append(&mut store, &mut Promises::default(), (next, 9), &[BLOB_BYTES])?;
    drop(store);
    assert!(start(dir)?.1.entries.last() == Some(&entry(next, 9, BLOB_BYTES)));
    Ok(())
}

fn run_out_at_each_write(shortage: Shortage) {
    let Some(disk) = FullDisk::mount() else { return };
    let state = samples::with_nodes(Default::default(), 3);
    let leader = tempfile::tempdir().unwrap();
    snapshot_file::replace(leader.path(), &snapshot(50, 4), Some(&state)).unwrap();
    let sent = std::fs::read(leader.path().join(snapshot_file::CURRENT)).unwrap();
    for step in 0.. {
        let name = step.to_string();
        let backing = disk.backing().join(&name);
        std::fs::create_dir(&backing).unwrap();
        snapshot_file::replace(&backing, &snapshot(1, 1), Some(&state)).unwrap();
        let mut promises = Promises::default();
        disk.run_out_after(step, shortage);
        let lived = live(&disk, &disk.path().join(&name), &state, &sent, &mut promises);
        let has_run_out = disk.has_run_out();
        // The process ends here. The threads of an abandoned database must not write any more.
        disk.run_out_after(0, Shortage::Lasting);
        if let Err(error) = &lived {
            assert!(has_run_out && error.is_exhausted(), "step {step}: {error}");
        }
        println!("step {step}: {lived:?}");
        check(&backing, &state, &promises).unwrap_or_else(|error| panic!("step {step}, after {lived:?}: {error}"));
        std::fs::remove_dir_all(backing).unwrap();
        if !has_run_out {
            assert!(step > 100 && promises.snapshot_index == 50, "only {step} steps");
            return;
        }
    }
}

#[test]
fn no_entry_is_lost_when_disk_fills_at_any_write() {
    run_out_at_each_write(Shortage::Lasting);
}

#[test]
fn no_entry_is_lost_when_any_single_write_finds_no_space() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    run_out_at_each_write(Shortage::Momentary);
}

#[test]
fn a_read_error_during_the_start_does_not_truncate_the_log() {
    let Some(disk) = FullDisk::mount() else { return };
    let state = samples::with_nodes(Default::default(), 3);
    snapshot_file::replace(disk.backing(), &snapshot(1, 1), Some(&state)).unwrap();
    let mut promises = Promises::default();
    let (mut store, _) = start(disk.backing()).unwrap();
    append(&mut store, &mut promises, (2, 2), &[100, BLOB_BYTES, 100]).unwrap();
    drop(store);
    for file in ["log/blobs", "log/db"] {
        disk.fail_reads_of(Some(file));
        let error = start(disk.path()).map(drop).unwrap_err();
        assert!(matches!(error, LogError::Io { .. }), "{file}: {error}");
    }
    check(disk.backing(), &state, &promises).unwrap();
}
