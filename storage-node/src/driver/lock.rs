//! The lock that keeps a device to one process.

use std::fs::File;

use rustix::fs::{FlockOperation, flock};

use super::device::{DeviceError, io_error};

/// Dropping it unlocks the device at once.
///
/// Closing the file is not enough, since the lock lasts until the last reference to the open file is gone:
/// 1. A worker of the kernel does a write of the ring, and reports its end. It lets go of the file later.
/// 2. The process closes ring and file, and opens the device again: it is "in use".
///
/// A child process has such a reference too, between its fork and its exec.
#[derive(Debug)]
pub(super) struct DeviceLock(Option<File>);

impl DeviceLock {
    /// Locks the device, or fails at once. `how` does not block.
    pub(super) fn take(file: &File, how: FlockOperation) -> Result<DeviceLock, DeviceError> {
        let file = file.try_clone().map_err(io_error("locking it"))?;
        match flock(&file, how) {
            Ok(()) => Ok(DeviceLock(Some(file))),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(DeviceError::InUse),
            Err(errno) => Err(io_error("locking it")(errno.into())),
        }
    }

    /// The device stays locked until the kernel has ended all operations on it.
    pub(super) fn leave_to_kernel(mut self) {
        self.0 = None;
    }
}

impl Drop for DeviceLock {
    fn drop(&mut self) {
        if let Some(file) = &self.0 {
            // If it fails, the lock ends with the file.
            let _ = flock(file, FlockOperation::Unlock);
        }
    }
}
