//! Orders the formatting of a node's blank devices, so that a disk is formatted only once even if nothing but its
//! content shows that two paths lead to it. Otherwise:
//!
//! 1. Both paths are found blank.
//! 2. Each is formatted with a UUID of its own, and two stores write to one disk.
//!
//! So one device at a time is inspected again and marked as being formatted. The rest of the work, which takes seconds,
//! runs in parallel.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cairn_proto::ids::DeviceUuid;
use cairn_proto::time::Time;
use cairn_wire::clock;

use super::device::DeviceFile;
use super::limits::{CLAIM_PAUSE, FORMAT_TURN_TIMEOUT};
use super::thread::DriverError;
use crate::store::Probe;

/// The formats that are in progress in this process. The lock is never held during I/O.
static FORMATS: Mutex<BTreeMap<DeviceUuid, Progress>> = Mutex::new(BTreeMap::new());

struct Progress {
    /// Time after which the disk counts as hung, and the others no longer wait for it.
    deadline: Time,
    is_marked: bool,
}

fn formats() -> MutexGuard<'static, BTreeMap<DeviceUuid, Progress>> {
    FORMATS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Permission to format a blank device. Drop it when the formatting has ended.
#[derive(Debug)]
pub(super) struct FormatTurn(DeviceUuid);

impl FormatTurn {
    /// Waits for the turn of `device`, which is to get `uuid`, and checks that it is still blank.
    pub(super) fn take(device: &DeviceFile, uuid: DeviceUuid) -> Result<FormatTurn, DriverError> {
        let mut is_alone = false;
        loop {
            let turn = FormatTurn::wait(uuid, is_alone);
            match device.probe().map_err(DriverError::Probe)? {
                Probe::Blank => return Ok(turn),
                // The wait has timed out, and the slow format may be writing to this very disk.
                Probe::Unfinished if is_alone && formats().len() > 1 => return Err(DriverError::NoLongerBlank),
                Probe::Unfinished if is_alone => return Ok(turn),
                // The marks are of an interrupted format, or of one that is in progress through another path.
                Probe::Unfinished => is_alone = true,
                _ => return Err(DriverError::NoLongerBlank),
            }
        }
    }

    /// Waits until all other formats have written their marks, or with `is_alone` until they have ended.
    #[allow(clippy::disallowed_methods, reason = "other disks take real time")]
    fn wait(uuid: DeviceUuid, is_alone: bool) -> FormatTurn {
        loop {
            let mut all = formats();
            let now = clock::now();
            let is_ahead = |other: &Progress| now < other.deadline && (is_alone || !other.is_marked);
            if !all.values().any(is_ahead) {
                let progress = Progress {
                    deadline: now + FORMAT_TURN_TIMEOUT,
                    is_marked: false,
                };
                all.insert(uuid, progress);
                return FormatTurn(uuid);
            }
            drop(all);
            std::thread::sleep(CLAIM_PAUSE);
        }
    }

    /// Lets the next device begin, because this one no longer reads as blank.
    pub(super) fn set_marked(&self) {
        formats().entry(self.0).and_modify(|own| own.is_marked = true);
    }
}

impl Drop for FormatTurn {
    fn drop(&mut self) {
        formats().remove(&self.0);
    }
}
