//! Reads and writes the `snapshot` file of a metadata server. The file holds a stream of checksummed parts with the
//! magic `CAIRNSNP` and Raft's snapshot record, followed by the encoded state.
//!
//! Background threads write new snapshots under temporary names, but only the owner of the log renames one into place.
//! Otherwise:
//!
//! 1. A member starts writing its own snapshot.
//! 2. It installs a later snapshot from the leader and discards its log.
//! 3. The writer thread finishes and renames the older snapshot into place.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use cairn_proto::level::Level;
use raft::eraftpb::Snapshot;

use crate::log::removal::ObsoleteFile;
use crate::log::reserve;
use cairn_meta::limits::{SNAPSHOT_SPACE_PAUSES_MS, UNSYNCED_BYTES_MAX, WRITE_BYTES};
use cairn_meta::log::LogError;
use cairn_meta::state::State;
use cairn_meta::state::codec::parts::{PartReader, PartWriter};
use cairn_meta::state::codec::snapshot::{StateError, read_level};

const MAGIC: &[u8; 8] = b"CAIRNSNP";
pub(crate) const CURRENT: &str = "snapshot";
const OWN: &str = "snapshot.new";
pub(super) const RECEIVED: &str = "snapshot.received";

/// A decoded snapshot fetched from another member. Its file is durable under the name [`RECEIVED`].
pub(crate) type ReceivedSnapshot = Box<(Snapshot, State)>;

/// Handle of a snapshot that a background thread is writing. Dropping the handle cancels and joins the thread.
#[derive(Debug)]
pub(super) struct SnapshotWriteTask {
    thread: Option<JoinHandle<Result<Snapshot, LogError>>>,
    is_cancelled: Arc<AtomicBool>,
}

impl SnapshotWriteTask {
    pub(super) fn begin(dir: &Path, snapshot: Snapshot, state: State) -> Result<SnapshotWriteTask, LogError> {
        let is_cancelled = Arc::<AtomicBool>::default();
        let dir = dir.to_path_buf();
        let flag = is_cancelled.clone();
        let work = move || write_when_possible(&dir, &snapshot, &state, &flag).map(|()| snapshot);
        let thread = thread::Builder::new().name("snapshot".into()).spawn(work);
        let thread = Some(thread.map_err(|error| LogError::io("can't start a thread", error))?);
        Ok(SnapshotWriteTask { thread, is_cancelled })
    }

    /// Whether the writer thread has ended.
    pub(super) fn is_finished(&self) -> bool {
        self.thread.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Waits for the writer thread, renames the snapshot file into place, and returns the snapshot.
    pub(super) fn finish(mut self, dir: &Path) -> Result<Snapshot, LogError> {
        let thread = self
            .thread
            .take()
            .expect("only this function and `drop` take the thread");
        let snapshot = thread.join().expect("writing a snapshot does not panic")?;
        rename_into_place(dir, OWN)?;
        metrics::counter!("cairn_meta_snapshots_written_total").increment(1);
        Ok(snapshot)
    }
}

impl Drop for SnapshotWriteTask {
    fn drop(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        if let Some(writer) = self.thread.take() {
            writer.thread().unpark();
            drop(writer.join());
        }
    }
}

/// Returns the size in bytes of the snapshot file in `dir`, or 0 if there is none.
pub(crate) fn size(dir: &Path) -> u64 {
    dir.join(CURRENT).metadata().map_or(0, |file| file.len())
}

/// Frees the space of snapshots that an earlier process has not put into place. The caller must own the log.
pub(crate) fn remove_unfinished(dir: &Path) {
    for name in [OWN, RECEIVED] {
        let _ = fs::remove_file(dir.join(name));
    }
}

/// Writes a snapshot, and repeats that for as long as space or descriptors are lacking. The server goes on meanwhile,
/// with a longer log.
fn write_when_possible(
    dir: &Path,
    snapshot: &Snapshot,
    state: &State,
    is_cancelled: &AtomicBool,
) -> Result<(), LogError> {
    let (mut pause_ms, longest_ms) = SNAPSHOT_SPACE_PAUSES_MS;
    loop {
        match write(dir, snapshot, Some(state), Some(is_cancelled)) {
            Err(error) if error.is_exhausted() && !is_cancelled.load(Ordering::Relaxed) => {
                tracing::warn!("{error}: the Raft snapshot is postponed");
                thread::park_timeout(Duration::from_millis(pause_ms));
                pause_ms = longest_ms.min(2 * pause_ms);
            }
            written => return written,
        }
    }
}

/// Replaces the snapshot file synchronously. `state` may be `None` if `snapshot.data` already contains the encoded
/// state.
pub(crate) fn replace(dir: &Path, snapshot: &Snapshot, state: Option<&State>) -> Result<(), LogError> {
    write(dir, snapshot, state, None)?;
    rename_into_place(dir, OWN)
}

fn write(
    dir: &Path,
    snapshot: &Snapshot,
    state: Option<&State>,
    is_cancelled: Option<&AtomicBool>,
) -> Result<(), LogError> {
    create(dir, OWN, is_cancelled, |out| {
        let mut head = PartWriter::new(out, MAGIC)?;
        head.record(snapshot)?;
        head.finish()?;
        state.map_or(Ok(()), |state| state.write(out))
    })
}

fn create(
    dir: &Path,
    name: &str,
    is_cancelled: Option<&AtomicBool>,
    fill: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<(), LogError> {
    let path = &dir.join(name);
    // Unlink instead of truncating: a thread of a server that has just stopped may still be writing to the old file.
    let _ = fs::remove_file(path);
    reserve::make_room(dir, size(dir) + WRITE_BYTES);
    let written = File::create_new(path).and_then(|file| {
        fill(&mut PacedWriter::new(&file, is_cancelled))?;
        file.sync_all()
    });
    if let Err(error) = &written {
        // A partial file that has filled the disk would make other writes fail.
        let _ = fs::remove_file(path);
        // The state has grown, or a quota applies. The next attempt gets more space.
        if cairn_wire::file_system::is_full(error) {
            reserve::release(dir);
        }
    }
    written.map_err(|error| LogError::io(format!("can't write {}", path.display()), error))
}

/// Saves another member's snapshot file from `input` to `snapshot.received` in `dir`, and decodes it.
pub(crate) fn receive(dir: &Path, input: &mut dyn Read) -> Result<ReceivedSnapshot, LogError> {
    let path = dir.join(RECEIVED);
    let stored = create(dir, RECEIVED, None, |out| io::copy(input, out).map(drop));
    let unusable = |error| LogError::io("can't read the received Raft snapshot", io::Error::other(error));
    let received = stored.and_then(|()| read(&path).map(Box::new).map_err(unusable));
    received.inspect_err(|_| drop(fs::remove_file(&path)))
}

pub(super) fn rename_into_place(dir: &Path, name: &str) -> Result<(), LogError> {
    let path = dir.join(CURRENT);
    // The last close of the old file blocks until its blocks are freed, so keep it open and free it on another thread.
    let old = ObsoleteFile::open(&path);
    let renamed = fs::rename(dir.join(name), &path).and_then(|()| File::open(dir)?.sync_all());
    if let Some(old) = old.filter(|_| renamed.is_ok()) {
        run_in_background(|| old.free());
    }
    renamed.map_err(|error| LogError::io(format!("can't write {}", path.display()), error))
}

/// Reads Raft's snapshot record from the head of the snapshot file. Returns an empty snapshot if there is no file.
pub(crate) fn load_head(dir: &Path) -> Result<Snapshot, LogError> {
    match File::open(dir.join(CURRENT)) {
        Ok(mut file) => read_head(&mut file).map_err(|error| to_log_error(dir, error)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Snapshot::default()),
        Err(error) => Err(to_log_error(dir, error.into())),
    }
}

/// Fails if the Raft snapshot file in `dir` was written at a feature level (a cluster-wide format version) that this
/// program does not support. Other errors are ignored here, and reported when the snapshot is loaded.
pub(crate) fn check_level(dir: &Path) -> Result<(), LogError> {
    let peek = || -> Result<(), StateError> {
        let mut file = File::open(dir.join(CURRENT))?;
        let snapshot = read_head(&mut file)?;
        let level = read_level(&mut snapshot.data[..].chain(file))?.1;
        // A state has no level before its first command.
        if level != Level::default() {
            cairn_api::program_level().check(level, "the metadata")?;
        }
        Ok(())
    };
    match peek() {
        Err(error @ StateError::Level(_)) => Err(to_log_error(dir, error)),
        _ => Ok(()),
    }
}

pub(super) fn load_state(dir: &Path) -> Result<State, LogError> {
    Ok(read(&dir.join(CURRENT)).map_err(|error| to_log_error(dir, error))?.1)
}

fn read(path: &Path) -> Result<(Snapshot, State), StateError> {
    let mut file = File::open(path)?;
    let snapshot = read_head(&mut file)?;
    let state = State::read(&mut snapshot.data[..].chain(file))?;
    Ok((snapshot, state))
}

fn read_head(file: &mut File) -> Result<Snapshot, StateError> {
    let mut head = PartReader::new(file, MAGIC)?;
    let snapshot = head.record()?;
    head.finish().map(|()| snapshot)
}

fn to_log_error(dir: &Path, error: StateError) -> LogError {
    let path = dir.join(CURRENT).display().to_string();
    match error {
        StateError::Io(why) => LogError::io(format!("can't read {path}"), io::Error::other(why)),
        StateError::Level(error) => LogError::Level(path, error),
        StateError::Format(_) => LogError::Foreign {
            what: format!("{path}: {error}"),
        },
        _ => LogError::damaged(format!("{path} ({error})")),
    }
}

/// Drops a large value on a background thread, or on the calling thread if no thread can be spawned.
pub(super) fn drop_in_background(large: impl Send + 'static) {
    run_in_background(|| drop(large));
}

/// Runs `release` on a new thread. If none can be spawned, drops it with the values that it owns.
fn run_in_background(release: impl FnOnce() + Send + 'static) {
    drop(thread::Builder::new().name("release".into()).spawn(release));
}

/// A file writer that syncs after every `UNSYNCED_BYTES_MAX` bytes and can be cancelled. Used for large files written
/// next to the Raft log.
pub(crate) struct PacedWriter<'a> {
    file: &'a File,
    unsynced_bytes: usize,
    is_cancelled: Option<&'a AtomicBool>,
}

impl<'a> PacedWriter<'a> {
    pub(crate) fn new(file: &'a File, is_cancelled: Option<&'a AtomicBool>) -> Self {
        PacedWriter {
            file,
            unsynced_bytes: 0,
            is_cancelled,
        }
    }
}

impl Write for PacedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_cancelled.is_some_and(|flag| flag.load(Ordering::Relaxed)) {
            return Err(io::Error::other("the Raft snapshot file is no longer needed"));
        }
        if self.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            self.flush()?;
        }
        self.file.write(bytes).inspect(|count| self.unsynced_bytes += count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unsynced_bytes = 0;
        self.file.sync_data()
    }
}
