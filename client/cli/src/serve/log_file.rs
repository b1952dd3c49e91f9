//! The log file of a server. While the file can't be opened or written, lines go to stderr, and the server keeps
//! running.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use cairn_api::impairments::{self, OptionalPart};

use crate::limits::OPTIONAL_PART_RETRY;

pub(super) struct LogFile {
    path: PathBuf,
    /// `None` until the file has been opened for the first time.
    file: Mutex<Option<File>>,
}

impl LogFile {
    pub(super) fn new(path: &Path) -> LogFile {
        LogFile {
            path: path.to_path_buf(),
            file: Mutex::new(None),
        }
    }

    /// Opens the file. A failure is recorded, and retried in the background.
    pub(super) fn open(&'static self) {
        if let Err(message) = self.reopen() {
            impairments::record_unlogged(OptionalPart::LogFile, Err(message));
            std::thread::spawn(move || {
                while self.reopen().is_err() {
                    std::thread::sleep(OPTIONAL_PART_RETRY);
                }
                impairments::record(OptionalPart::LogFile, Ok(()));
            });
        }
    }

    /// Opens the file again, as after a log rotation. On failure the previous file stays in use.
    pub(super) fn reopen(&self) -> Result<(), String> {
        let opened = cairn_trust::atomic_file::no_follow()
            .create(true)
            .append(true)
            .open(&self.path);
        *self.file() = Some(opened.map_err(|error| self.describe(&error))?);
        Ok(())
    }

    fn file(&self) -> MutexGuard<'_, Option<File>> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn describe(&self, error: &io::Error) -> String {
        format!("can't write logs to {}: {error}", self.path.display())
    }
}

impl Write for &LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let written = self.file().as_mut().map(|file| file.write_all(line));
        if let Some(written) = &written {
            // Logging from here would call this function again.
            let outcome = written.as_ref().copied().map_err(|error| self.describe(error));
            impairments::record_unlogged(OptionalPart::LogFile, outcome);
        }
        match written {
            Some(Ok(())) => Ok(line.len()),
            Some(Err(_)) | None => io::stderr().write(line),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
