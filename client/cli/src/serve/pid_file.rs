//! PID file of a server process.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_api::impairments::{self, OptionalPart};
use cairn_ops::{Failure, FailureKind};

use crate::limits::OPTIONAL_PART_RETRY;

/// Guard for a PID file, which is written at startup and removed when the guard is dropped at a clean exit.
#[derive(Debug)]
pub(crate) struct PidFile {
    path: Arc<PathBuf>,
}

impl PidFile {
    /// Writes this process's id to `path`. Fails if the file names another running process with an identical command
    /// line.
    pub(crate) fn create(path: &Path) -> Result<PidFile, Failure> {
        let own = std::process::id();
        if let Some(other) = read(path).filter(|other| *other != own) {
            let command = command_line(other);
            if command.is_some() && command == command_line(own) {
                return Err(Failure::new(
                    FailureKind::Occupied,
                    format!(
                        "this service is already running as process {other}, according to the PID file {}",
                        path.display()
                    ),
                )
                .hint(format!("Stop it first: kill {other}")));
            }
        }
        Ok(PidFile::replace(path))
    }

    /// Writes this process's id to `path`, even if the file names another running process. A failure is retried in the
    /// background for as long as the guard exists.
    pub(crate) fn replace(path: &Path) -> PidFile {
        let path = Arc::new(path.to_path_buf());
        if !try_write(&path) {
            let wanted = Arc::downgrade(&path);
            std::thread::spawn(move || {
                while wanted.upgrade().is_some_and(|path| !try_write(&path)) {
                    std::thread::sleep(OPTIONAL_PART_RETRY);
                }
            });
        }
        PidFile { path }
    }
}

/// Writes this process's id to `path`, and records the outcome. Returns whether it succeeded.
fn try_write(path: &Path) -> bool {
    let file = cairn_trust::atomic_file::no_follow()
        .write(true)
        .create(true)
        .truncate(true)
        .open(path);
    let written = file.and_then(|mut file| file.write_all(format!("{}\n", std::process::id()).as_bytes()));
    let has_succeeded = written.is_ok();
    let describe = |error| format!("can't write the PID file {}: {error}", path.display());
    impairments::record(OptionalPart::PidFile, written.map_err(describe));
    has_succeeded
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // Leave the file alone if a newer process has written its own id to it.
        if read(&self.path) == Some(std::process::id()) {
            let _ = fs::remove_file(self.path.as_path());
        }
    }
}

/// Reads the process id from the PID file at `path`. Returns `None` if the file is missing or invalid.
pub(crate) fn read(path: &Path) -> Option<u32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Returns the NUL-terminated command-line arguments of process `pid`, or `None` if it is not running.
pub(crate) fn command_line(pid: u32) -> Option<Vec<u8>> {
    fs::read(format!("/proc/{pid}/cmdline"))
        .ok()
        .filter(|line| !line.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_file_lives_as_long_as_process_and_stale_one_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.pid");
        // No process has this id: the kernel's are smaller.
        fs::write(&path, "4194305\n").unwrap();
        let file = PidFile::create(&path).unwrap();
        assert_eq!(read(&path), Some(std::process::id()));
        drop(file);
        assert!(!path.exists());
        // Another program's process has the id by now.
        fs::write(&path, "1\n").unwrap();
        let file = PidFile::create(&path).unwrap();
        fs::write(&path, "1\n").unwrap();
        drop(file);
        assert_eq!(read(&path), Some(1), "it is another process's file by now");
    }
}
