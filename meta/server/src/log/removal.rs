//! Frees large files in steps, so that the flushes of the Raft log do not wait for the file system (rule PA1).
//!
//! A file system frees all blocks of a deleted file at once, and may discard them at the drive. The log's next flush
//! waits for that: 200 ms and more for a snapshot of 400 MiB.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use cairn_meta::limits::{FREE_STEP_BYTES, FREE_STEP_PAUSE_MS};
use cairn_trust::atomic_file::no_follow;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

/// Number of times that a reader opens a file which is replaced before the reader has locked it.
const OPEN_ATTEMPTS_MAX: usize = 3;

/// A file that is about to lose its name. The open descriptor keeps its blocks allocated.
#[derive(Debug)]
pub(crate) struct ObsoleteFile(File);

impl ObsoleteFile {
    /// Opens the file at `path`. Returns `None` if it does not exist, or can't be opened for writing.
    pub(crate) fn open(path: &Path) -> Option<ObsoleteFile> {
        no_follow().write(true).open(path).ok().map(ObsoleteFile)
    }

    /// Frees the blocks of the file, and blocks meanwhile. The removal of its name must be durable, or a power failure
    /// could leave a truncated file under that name.
    pub(crate) fn free(self) {
        #[expect(clippy::disallowed_methods, reason = "only background threads free files")]
        let pause = || std::thread::sleep(Duration::from_millis(FREE_STEP_PAUSE_MS));
        // After an error, closing the file frees the rest.
        let _ = self.shrink(pause);
    }

    /// Truncates the file until at most one step is left, and calls `pause` after each step. Leaves a file alone that
    /// still has a name, such as an operator's hard link.
    fn shrink(&self, mut pause: impl FnMut()) -> io::Result<()> {
        let metadata = self.0.metadata()?;
        let mut bytes = metadata.len();
        if metadata.nlink() > 0 || bytes <= FREE_STEP_BYTES {
            return Ok(());
        }
        // A follower may still be fetching the file.
        flock(&self.0, FlockOperation::LockExclusive)?;
        while bytes > FREE_STEP_BYTES {
            bytes -= FREE_STEP_BYTES;
            self.0.set_len(bytes)?;
            // A journal would otherwise gather the steps into one commit.
            self.0.sync_data()?;
            pause();
        }
        Ok(())
    }
}

/// Opens `path` for reading. The file keeps its content until it is closed, even if it is replaced meanwhile.
pub(crate) fn open_pinned(path: &Path) -> io::Result<File> {
    for _ in 0..OPEN_ATTEMPTS_MAX {
        let file = File::open(path)?;
        match flock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) if file.metadata()?.nlink() > 0 => return Ok(file),
            Ok(()) | Err(Errno::WOULDBLOCK) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(io::Error::other("the file is being replaced: try again"))
}

/// Removes the file at `path`, and frees its blocks in steps. Blocks until they are free.
pub(crate) fn remove_gradually(path: &Path) -> io::Result<()> {
    let file = ObsoleteFile::open(path);
    fs::remove_file(path)?;
    let sync_parent = || File::open(path.with_file_name("."))?.sync_all();
    if let Some(file) = file
        && sync_parent().is_ok()
    {
        file.free();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    const BYTES: u64 = 3 * FREE_STEP_BYTES + 1;

    fn large_file(dir: &Path) -> PathBuf {
        let path = dir.join("large");
        File::create(&path).unwrap().set_len(BYTES).unwrap();
        path
    }

    #[test]
    fn a_large_file_is_freed_in_bounded_steps() {
        let dir = tempfile::tempdir().unwrap();
        let path = large_file(dir.path());
        let file = ObsoleteFile::open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let mut lengths = Vec::new();
        file.shrink(|| lengths.push(file.0.metadata().unwrap().len())).unwrap();
        assert_eq!(lengths, [2 * FREE_STEP_BYTES + 1, FREE_STEP_BYTES + 1, 1]);
    }

    #[test]
    fn hard_linked_file_keeps_its_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = large_file(dir.path());
        let link = dir.path().join("link");
        fs::hard_link(&path, &link).unwrap();
        remove_gradually(&path).unwrap();
        assert!(!path.exists());
        assert_eq!(link.metadata().unwrap().len(), BYTES);
    }

    #[test]
    fn a_pinned_file_is_freed_only_after_its_reader_has_finished() {
        let dir = tempfile::tempdir().unwrap();
        let path = large_file(dir.path());
        let observer = File::open(&path).unwrap();
        let mut reader = open_pinned(&path).unwrap();
        let file = ObsoleteFile::open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let lock = flock(&file.0, FlockOperation::NonBlockingLockExclusive);
        assert_eq!(lock, Err(Errno::WOULDBLOCK));
        let freeing = std::thread::spawn(|| file.free());
        assert_eq!(io::copy(&mut reader, &mut io::sink()).unwrap(), BYTES);
        drop(reader);
        freeing.join().unwrap();
        assert_eq!(observer.metadata().unwrap().len(), 1);
    }
}
