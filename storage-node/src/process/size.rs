//! Measures the disk of an open device periodically, because nothing notifies a process when a disk is resized.

use std::fs::File;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::swap::LOOK_INTERVAL;
use crate::driver::DiskSize;

/// Background task that measures a disk. The device's thread does not do that, since the call may hang with the disk.
/// The task keeps the device open, so it must be dropped before the device is reopened.
#[derive(Debug)]
pub(crate) struct SizeWatcher {
    task: JoinHandle<()>,
    latest: watch::Receiver<Option<DiskSize>>,
}

impl SizeWatcher {
    /// Starts measuring `file`. Requires a tokio runtime. Returns `None` if the process is out of file descriptors.
    pub(super) fn begin(file: &File) -> Option<SizeWatcher> {
        let file = Arc::new(file.try_clone().ok()?);
        let (sender, latest) = watch::channel(None);
        let task = tokio::spawn(async move {
            loop {
                tokio::time::sleep(LOOK_INTERVAL).await;
                let file = file.clone();
                let size = tokio::task::spawn_blocking(move || DiskSize::measure(&file)).await;
                sender.send_replace(size.ok().flatten());
            }
        });
        Some(SizeWatcher { task, latest })
    }

    /// Returns the latest measurement, if there is one.
    pub(crate) fn latest(&self) -> Option<DiskSize> {
        *self.latest.borrow()
    }
}

impl Drop for SizeWatcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}
