//! Helpers for the commands that open a local device directly, without contacting the cluster.

use std::path::Path;
use std::time::Instant;

use cairn_ops::{Failure, FailureKind};
use cairn_storage_node::driver::DeviceError;

use crate::limits::{IN_USE_TIMEOUT, POLL_INTERVAL};

/// Calls `open`, retrying for up to `IN_USE_TIMEOUT` while the device is in use. A storage node that was just stopped
/// or killed may still hold the device briefly.
pub(crate) fn retry_while_in_use<T, E>(
    mut open: impl FnMut() -> Result<T, E>,
    in_use: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let end = Instant::now() + IN_USE_TIMEOUT;
    loop {
        match open() {
            Err(error) if in_use(&error) && Instant::now() < end => std::thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// Converts an error from opening the device at `path` into a command failure with the matching exit code.
pub(super) fn failure_of(path: &Path, error: &DeviceError) -> Failure {
    let kind = match error {
        DeviceError::Missing | DeviceError::NoDisk | DeviceError::Kind(_) => FailureKind::NotFound,
        DeviceError::InUse | DeviceError::InUseAs(_) => FailureKind::Occupied,
        DeviceError::TooSmall { .. } | DeviceError::Sectors(_) => FailureKind::Refused,
        DeviceError::Io { .. } => FailureKind::Failed,
    };
    Failure::new(kind, format!("can't use device {}: {error}", path.display()))
}
