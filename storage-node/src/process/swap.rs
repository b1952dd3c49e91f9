//! Notices that another disk stands at the path of a device. An idle device has no I/O that would fail.

use std::fs::{File, Metadata};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairn_proto::buffer::BlockBuf;
use tokio::task::JoinHandle;

/// How often a path is looked at.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// Tells disks and files apart. A disk keeps it when its node in `/dev` is made anew.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Medium {
    Disk(u64),
    File(u64, u64),
}

impl Medium {
    fn of(metadata: &Metadata) -> Medium {
        match metadata.file_type().is_block_device() {
            true => Medium::Disk(metadata.rdev()),
            false => Medium::File(metadata.dev(), metadata.ino()),
        }
    }

    /// What stands at a path now.
    pub(super) async fn at(path: &Path) -> Option<Medium> {
        Some(Medium::of(&tokio::fs::metadata(path).await.ok()?))
    }
}

/// Watches the path of an open device. It keeps the device open, so it must go before the device is opened anew.
#[derive(Debug)]
pub(crate) struct Watch(JoinHandle<()>);

impl Watch {
    /// Needs a runtime. `None` if the process has no descriptor left.
    pub(super) fn begin(path: &Path, file: &File) -> Option<Watch> {
        let file = file.try_clone().ok()?;
        Some(Watch(tokio::spawn(until_replaced(path.to_path_buf(), file))))
    }

    /// Whether the device is gone, and another one has its path.
    pub(super) fn is_replaced(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn until_replaced(path: PathBuf, file: File) {
    let (own, file) = (
        file.metadata().ok().map(|it| Medium::of(&it)),
        std::sync::Arc::new(file),
    );
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        if Medium::at(&path).await.is_none_or(|there| Some(there) == own) {
            continue;
        }
        // A device that still works may have the last copy of something, whatever has become of its name.
        let file = file.clone();
        if matches!(tokio::task::spawn_blocking(move || is_gone(&file)).await, Ok(true)) {
            return;
        }
    }
}

/// Whether a disk can't be read, or a file was deleted.
fn is_gone(file: &File) -> bool {
    let is_deleted = file.metadata().is_ok_and(|it| it.is_file() && it.nlink() == 0);
    is_deleted || file.read_exact_at(&mut BlockBuf::zeroed(1), 0).is_err()
}
