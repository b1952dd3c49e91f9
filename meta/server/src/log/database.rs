//! The `sled` database under the Raft log. This file keeps a failed system call from becoming lasting damage (rules F1
//! to F4 in `meta/DESIGN.md`).

use std::any::Any;
use std::fs::{self, File};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_meta::log::LogError;
use rustix::fs::{Advice, FlockOperation, fadvise, flock};
use rustix::io::Errno;
use sled::{Db, IVec, Mode, Tree};

use crate::log::closing::CloseGuard;
use crate::log::durable::SledSyncer;

/// Name of the database's directory in the data directory.
pub(super) const NAME: &str = "log";
/// Name under which the database is created (rule F1).
const DRAFT: &str = "log.new";
/// Name of the file in the database's directory to which `sled` appends.
pub(super) const DATA_FILE: &str = "db";
/// Size limit of the `sled` page cache. The cache is small because the log entries are kept in memory anyway.
const CACHE_BYTES: u64 = 8 << 20;

/// An open `sled` database with one tree. After a crash or an error it holds all changes up to the last flush, and a
/// prefix of the later ones.
#[derive(Debug)]
pub(super) struct Database {
    path: PathBuf,
    /// Always `Some`, except in `drop`.
    handles: Option<Handles>,
    syncer: SledSyncer,
    has_io_error: AtomicBool,
}

#[derive(Debug)]
struct Handles {
    _db: Db,
    tree: Tree,
    /// Fields are dropped in order, so this one must follow the `sled` handles.
    _close_guard: CloseGuard,
}

impl Database {
    /// Opens the database in the data directory `dir`, and creates it if there is none.
    pub(super) fn open(dir: &Path) -> Result<Database, LogError> {
        let path = dir.join(NAME);
        let failed = |error| io_error(&path, error);
        let _lock = File::open(dir).and_then(FileLock::acquire).map_err(failed)?;
        if !path.try_exists().map_err(failed)? {
            create(&dir.join(DRAFT), &path)?;
        }
        prepare_recovery(&path).map_err(failed)?;
        Database::open_at(&path)
    }

    fn open_at(path: &Path) -> Result<Database, LogError> {
        let config = sled::Config::new()
            .path(path)
            .mode(Mode::HighThroughput)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None);
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let db = config.open()?;
            let tree = db.open_tree(b"raft")?;
            Ok((db, tree))
        }));
        // A failed open also holds the lock, unless it failed because the lock was already taken.
        let close_guard = match &opened {
            Ok(Err(sled::Error::Io(source))) if is_locked(source) => None,
            _ => Some(CloseGuard::new(path)),
        };
        let (db, tree) = opened
            .map_err(|panic| panic_error(path, &*panic))?
            .map_err(|error| to_log_error(path, error))?;
        let handles = Handles {
            _db: db,
            tree,
            _close_guard: close_guard.expect("the database is open"),
        };
        match SledSyncer::new(path) {
            Ok(syncer) => Ok(Database {
                path: path.to_path_buf(),
                handles: Some(handles),
                syncer,
                has_io_error: AtomicBool::new(false),
            }),
            Err(error) => {
                handles.close();
                Err(error)
            }
        }
    }

    pub(super) fn tree(&self) -> &Tree {
        &self.handles.as_ref().expect("the database is open").tree
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<IVec>, LogError> {
        self.check(self.tree().get(key))
    }

    /// Returns the keys that start with `prefix` in ascending order, with their values.
    pub(super) fn scan(&self, prefix: u8) -> impl Iterator<Item = Result<(IVec, IVec), LogError>> {
        self.tree().scan_prefix([prefix]).map(|item| self.check(item))
    }

    pub(super) fn insert(&self, key: &[u8], value: Vec<u8>) -> Result<(), LogError> {
        self.check(self.tree().insert(key, value)).map(drop)
    }

    pub(super) fn remove(&self, key: &[u8]) -> Result<(), LogError> {
        self.check(self.tree().remove(key)).map(drop)
    }

    /// Makes all earlier changes durable.
    pub(super) fn flush(&mut self) -> Result<(), LogError> {
        self.check(self.tree().flush())?;
        self.syncer.sync().inspect_err(|_| *self.has_io_error.get_mut() = true)
    }

    fn check<T>(&self, result: sled::Result<T>) -> Result<T, LogError> {
        if matches!(result, Err(sled::Error::Io(_))) {
            self.has_io_error.store(true, Ordering::Relaxed);
        }
        result.map_err(|error| to_log_error(&self.path, error))
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let Some(handles) = self.handles.take() else { return };
        match *self.has_io_error.get_mut() {
            // Rule F4. The database stays locked until the process ends or replaces itself.
            true => std::mem::forget(handles),
            false => handles.close(),
        }
    }
}

impl Handles {
    /// Closes the database. `sled` panics if its last sync fails, but no response depends on that sync.
    fn close(self) {
        let _ = catch_unwind(AssertUnwindSafe(|| drop(self)));
    }
}

/// An exclusive `flock`. Closing the file would not be enough to release it, because a child process that is just
/// starting shares the descriptor.
struct FileLock(File);

impl FileLock {
    fn acquire(file: File) -> io::Result<FileLock> {
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(FileLock(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// Creates an empty database at `draft`, and renames it to `path` (rule F1).
fn create(draft: &Path, path: &Path) -> Result<(), LogError> {
    match fs::remove_dir_all(draft) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error(draft, error)),
        _ => {}
    }
    Database::open_at(draft)?.flush()?;
    fs::rename(draft, path).map_err(|error| io_error(path, error))
}

/// Removes the unfinished snapshots of `sled` (rule F1), and checks that the disk can read the database (rule F2).
fn prepare_recovery(path: &Path) -> io::Result<()> {
    let data = match File::options().read(true).write(true).open(path.join(DATA_FILE)) {
        // The caller finds an empty log, and reports it as missing.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => FileLock::acquire(opened?)?,
    };
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        if file.extension().is_some_and(|extension| extension == "generating") {
            fs::remove_file(file)?;
        }
    }
    read_from_disk(&data.0)?;
    match fs::read_dir(path.join("blobs")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        blobs => blobs?.try_for_each(|blob| read_from_disk(&File::open(blob?.path())?)),
    }
}

/// Reads all of `file` into the page cache. Drops its clean pages first, because after a failed sync the kernel keeps
/// pages that never reached the disk, and treats them as clean.
fn read_from_disk(mut file: &File) -> io::Result<()> {
    // A file system without a page cache may reject the advice.
    let _ = fadvise(file, 0, None, Advice::DontNeed);
    io::copy(&mut file, &mut io::sink()).map(drop)
}

fn is_locked(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::WOULDBLOCK) || error.to_string().contains("could not acquire lock")
}

fn io_error(path: &Path, error: io::Error) -> LogError {
    let path = path.display();
    let what = match is_locked(&error) {
        true => format!("{path} is locked by another process: check whether this metadata server is already running"),
        false => format!("can't access {path}"),
    };
    LogError::io(what, error)
}

fn to_log_error(path: &Path, error: sled::Error) -> LogError {
    match error {
        sled::Error::Io(source) => io_error(path, source),
        other => LogError::damaged(format!("{} ({other})", path.display())),
    }
}

/// Classifies a panic of `sled` during its start. Some kinds of corruption cause one, and so does a failed sync, whose
/// message contains the `Debug` form of the error.
fn panic_error(path: &Path, panic: &(dyn Any + Send)) -> LogError {
    let code = panic.downcast_ref::<String>().and_then(|message| {
        let (_, rest) = message.split_once("Os { code: ")?;
        rest.split(',').next()?.parse().ok()
    });
    match code {
        Some(code) => io_error(path, io::Error::from_raw_os_error(code)),
        None => LogError::damaged(path.display().to_string()),
    }
}
