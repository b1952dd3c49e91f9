//! The file `mark`, which holds the high-water mark of the Raft log (rules RL1 and RL2 in `meta/DESIGN.md`).
//!
//! It has the layout of `file.rs`, with the magic `CAIRNMRK` and format 1. The body is `u64` member id, `u64` directory
//! id, the [`Mark`], and zeroes up to a fixed size.
//!
//! The mark is synced after each flush of the log. To keep that cheap, the file is overwritten in place, which changes
//! no metadata of the file system. It fits into one sector, which a power failure does not tear.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use cairn_meta::log::LogError;
use cairn_meta::log::mark::Mark;
use cairn_proto::codec::{DecodeError, Put, Reader};

use crate::log::file;
use crate::log::sled::Identity;

pub(crate) const NAME: &str = "mark";
const MAGIC: &[u8; 8] = b"CAIRNMRK";
const FORMAT: u16 = 1;
const BODY_BYTES: usize = 16 + Mark::BYTES_MAX;
const _: () = assert!(MAGIC.len() + 2 + BODY_BYTES + 4 <= 512);

/// The mark of an open log store.
#[derive(Debug, Default)]
pub(super) struct MarkFile {
    dir: PathBuf,
    mark: Mark,
    /// `None` until the first write.
    file: Option<File>,
}

impl MarkFile {
    /// Reads the mark in `dir`. It is empty unless the file belongs to `identity`.
    pub(super) fn open(dir: &Path, identity: Option<Identity>) -> Result<MarkFile, LogError> {
        let own = read(dir)?.filter(|(owner, _)| Some(*owner) == identity);
        Ok(MarkFile {
            dir: dir.to_path_buf(),
            mark: own.map(|(_, mark)| mark).unwrap_or_default(),
            file: None,
        })
    }

    pub(super) fn mark(&self) -> &Mark {
        &self.mark
    }

    /// Writes `mark` without waiting for the disk.
    pub(super) fn write(&mut self, identity: Identity, mark: &Mark) -> Result<(), LogError> {
        self.mark.clone_from(mark);
        let written = match &self.file {
            Some(file) => file.write_all_at(&file::encode(MAGIC, FORMAT, &body(identity, mark)), 0),
            None => {
                // The file may be missing, or have another length.
                replace(&self.dir, identity, mark)?;
                let opened = cairn_trust::atomic_file::no_follow()
                    .write(true)
                    .open(self.dir.join(NAME));
                opened.map(|file| self.file = Some(file))
            }
        };
        written.map_err(|error| self.failed(error))
    }

    /// Makes the mark durable before returning.
    pub(super) fn sync(&mut self, identity: Identity) -> Result<(), LogError> {
        match &self.file {
            Some(file) => file.sync_data().map_err(|error| self.failed(error)),
            // The process that wrote the file may have ended before it synced it.
            None => replace(&self.dir, identity, &self.mark),
        }
    }

    fn failed(&self, error: io::Error) -> LogError {
        LogError::io(format!("can't write {}", self.dir.join(NAME).display()), error)
    }
}

fn body(identity: Identity, mark: &Mark) -> Vec<u8> {
    let mut body = Vec::with_capacity(BODY_BYTES);
    body.put_u64(identity.id);
    body.put_u64(identity.directory);
    mark.encode(&mut body);
    body.resize(BODY_BYTES, 0);
    body
}

/// Replaces the file in `dir` atomically. Durable on return.
pub(super) fn replace(dir: &Path, identity: Identity, mark: &Mark) -> Result<(), LogError> {
    file::write(dir, NAME, MAGIC, FORMAT, &body(identity, mark))
}

/// Reads the file in `dir`. Returns `None` if it is missing or corrupt: the log does not depend on it.
pub(super) fn read(dir: &Path) -> Result<Option<(Identity, Mark)>, LogError> {
    let decode = |body: Vec<u8>| -> Result<_, DecodeError> {
        let mut reader = Reader::new(&body);
        let (id, directory) = (reader.u64()?, reader.u64()?);
        Ok((Identity { id, directory }, Mark::decode(&mut reader)?))
    };
    match file::read(dir, NAME, MAGIC, FORMAT) {
        Err(LogError::Damaged { what }) => {
            tracing::warn!("{what} is corrupt, and is written anew: check the disk");
            Ok(None)
        }
        body => Ok(body?.and_then(|body| decode(body).ok())),
    }
}
