//! Detects that the disk at a device's path has been replaced. This needs polling, because an idle device has no I/O
//! that would fail.

use std::fs::{File, Metadata};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_proto::buffer::BlockBuf;
use tokio::task::JoinHandle;

/// Interval between checks of a device's path.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// Identity of a disk (its device number) or a file (its file system and inode). A disk keeps it when its node in
/// `/dev` is recreated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DiskIdentity {
    Disk(u64),
    File(u64, u64),
}

impl DiskIdentity {
    pub(super) fn of(metadata: &Metadata) -> DiskIdentity {
        match metadata.file_type().is_block_device() {
            true => DiskIdentity::Disk(metadata.rdev()),
            false => DiskIdentity::File(metadata.dev(), metadata.ino()),
        }
    }

    /// Returns the identity of the disk or file now at `path`, if there is one.
    pub(super) async fn at(path: &Path) -> Option<DiskIdentity> {
        Some(DiskIdentity::of(&tokio::fs::metadata(path).await.ok()?))
    }
}

/// Background task that watches an open device's path for a replacement disk. It keeps the device open, so it must be
/// dropped before the device is reopened.
#[derive(Debug)]
pub(crate) struct SwapWatcher(JoinHandle<()>);

impl SwapWatcher {
    /// Starts watching `path`, which is open as `file`. Requires a tokio runtime. Returns `None` if the process is out
    /// of file descriptors.
    pub(super) fn begin(path: &Path, file: &File) -> Option<SwapWatcher> {
        let file = file.try_clone().ok()?;
        Some(SwapWatcher(tokio::spawn(until_replaced(path.to_path_buf(), file))))
    }

    /// Whether the original disk is gone and a different one is at its path.
    pub(super) fn is_replaced(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for SwapWatcher {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn until_replaced(path: PathBuf, file: File) {
    let own = file.metadata().ok().map(|it| DiskIdentity::of(&it));
    let file = std::sync::Arc::new(file);
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        if DiskIdentity::at(&path).await.is_none_or(|there| Some(there) == own) {
            continue;
        }
        // Keep a device that still works, even if its path has changed: it may hold the last copy of some data.
        let file = file.clone();
        if matches!(tokio::task::spawn_blocking(move || is_gone(&file)).await, Ok(true)) {
            return;
        }
    }
}

/// Whether `file` has been deleted or can no longer be read.
fn is_gone(file: &File) -> bool {
    let is_deleted = file.metadata().is_ok_and(|it| it.is_file() && it.nlink() == 0);
    is_deleted || file.read_exact_at(&mut BlockBuf::zeroed(1), 0).is_err()
}
