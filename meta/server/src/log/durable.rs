//! Makes the writes of `sled` survive a power failure.
//!
//! On Linux, `sled` 0.34 ends its `flush` with `sync_file_range`, which only sends pages to the device. It neither
//! flushes the device's write cache nor persists the file's size and extents. Large values, which `sled` stores in
//! separate blob files, are not synced at all. So after each `flush` this module syncs, in order:
//!
//! 1. every file in `blobs` that has not been synced yet, and then that directory, so that blobs are durable before the
//!    log that refers to them;
//! 2. the log file `db`, which was completely written before `flush` returned.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use cairn_meta::log::LogError;

/// The files of one `sled` database that must be synced after each flush.
#[derive(Debug)]
pub(super) struct SledSyncer {
    blobs: PathBuf,
    log: File,
    log_path: PathBuf,
    /// Names of the blob files that are already durable. Blobs are immutable, so each needs only one sync.
    synced: BTreeSet<OsString>,
}

impl SledSyncer {
    /// Syncs the files and parent directories of a newly opened database, so that they still exist after a power
    /// failure.
    pub(super) fn new(database: &Path) -> Result<SledSyncer, LogError> {
        let log_path = database.join("db");
        let open = || -> io::Result<SledSyncer> {
            let log = File::open(&log_path)?;
            let mut durable = SledSyncer {
                blobs: database.join("blobs"),
                log,
                log_path: log_path.clone(),
                synced: BTreeSet::new(),
            };
            durable.sync_blobs()?;
            durable.log.sync_all()?;
            for dir in [
                Some(database),
                database.parent(),
                database.parent().and_then(Path::parent),
            ] {
                if let Some(dir) = dir.filter(|dir| !dir.as_os_str().is_empty()) {
                    File::open(dir)?.sync_all()?;
                }
            }
            Ok(durable)
        };
        open().map_err(|error| LogError::io(format!("can't sync {} to disk", log_path.display()), error))
    }

    /// Syncs new blob files and the log file. Everything that `sled` has written is durable on return.
    pub(super) fn sync(&mut self) -> Result<(), LogError> {
        let synced = self.sync_blobs().and_then(|()| self.log.sync_data());
        synced.map_err(|error| LogError::io(format!("can't sync {} to disk", self.log_path.display()), error))
    }

    fn sync_blobs(&mut self) -> io::Result<()> {
        let mut there = BTreeSet::new();
        let mut is_new = false;
        for entry in self.blobs.read_dir()? {
            let entry = entry?;
            let name = entry.file_name();
            if !self.synced.contains(&name) {
                match File::open(entry.path()) {
                    Ok(blob) => blob.sync_all()?,
                    // `sled` has just deleted the blob, because nothing refers to it any more.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    Err(error) => return Err(error),
                }
                is_new = true;
            }
            there.insert(name);
        }
        self.synced = there;
        if is_new {
            File::open(&self.blobs)?.sync_all()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncer_finds_and_syncs_the_blob_files_of_sled() {
        let dir = tempfile::tempdir().unwrap();
        let db = sled::Config::new().path(dir.path().join("log")).open().unwrap();
        let mut durable = SledSyncer::new(&dir.path().join("log")).unwrap();
        assert!(durable.synced.is_empty());
        // Larger than what the log takes in: it becomes a file.
        db.insert(b"large", vec![7; 1 << 20]).unwrap();
        db.flush().unwrap();
        durable.sync().unwrap();
        assert!(!durable.synced.is_empty());
        assert!(durable.log.metadata().unwrap().len() > 0);
    }
}
