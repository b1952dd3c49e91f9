//! Tests whether the disk of a failed device accepts writes again.
//!
//! A device whose store has failed acknowledges nothing until it is reopened. It still serves reads, because it may
//! hold the last copy of some data, so it is not closed until its disk is writable again. The periodic test reads the
//! first block, a copy of the superblock, and writes it back unchanged.

use cairn_proto::disk::{DeviceBlock, DiskCompletion, DiskError, DiskOp, DiskToken};
use cairn_proto::time::Time;

use super::serve::DeviceLoop;
use crate::host::ReplicaStore;

/// Id of the read and the write that test whether a failed disk works again. It cannot collide with the ids of the
/// store's own disk operations, which count up from 1.
pub(super) const TRIAL: DiskToken = DiskToken(u64::MAX);

/// Disk error numbers that do not clear by themselves: `ENOSPC` (no space for the file) and `EUCLEAN` (the index is
/// inconsistent). After such an error the device stays open for reads, because reopening it would fail and make its
/// data unreadable.
const STAYS: [i32; 2] = [28, 117];

/// State of the periodic test of whether a failed device's disk accepts writes again.
#[derive(Default)]
pub(super) enum DiskTest {
    /// The store has not failed, so no test is scheduled.
    #[default]
    Unneeded,
    /// The next test is due at the given time.
    Due(Time),
    /// The read or write that tests the disk is in flight. No other test is started until it completes.
    InFlight,
}

impl DiskTest {
    /// Returns whether to test now if a failed disk accepts writes again, and updates the state accordingly. `failed`
    /// is the store's disk error, if any. If the failure is new, the first test is scheduled for the time `first`.
    fn should_start(&mut self, now: Time, failed: Option<DiskError>, first: Time) -> bool {
        if failed.is_none_or(|error| STAYS.contains(&error.errno)) {
            return false;
        }
        match self {
            DiskTest::Unneeded => *self = DiskTest::Due(first),
            DiskTest::Due(at) if *at <= now => {
                *self = DiskTest::InFlight;
                return true;
            }
            DiskTest::Due(_) | DiskTest::InFlight => {}
        }
        false
    }
}

impl DeviceLoop {
    /// Starts a test of the disk if the store has failed and a test is due.
    pub(super) fn start_disk_test(&mut self) {
        let failed = self.host.store().failed();
        let first = (self.now + self.limits.disk_test_delay).max(self.opened + self.limits.open_min);
        if self.disk_test.should_start(self.now, failed, first) {
            let token = TRIAL;
            let at = DeviceBlock(0);
            let blocks = 1;
            self.engine
                .disk(self.now, &self.file, DiskOp::Read { token, at, blocks });
        }
    }

    /// Handles a completed operation of the test of whether a failed disk accepts writes again. After the read, writes
    /// the same block back; after a successful write, stops the thread so that the device is reopened.
    pub(super) fn handle_disk_test(&mut self, result: DiskCompletion) {
        match result.result {
            Ok(block) if !block.is_empty() => {
                let write = DiskOp::Write {
                    token: TRIAL,
                    at: DeviceBlock(0),
                    buffers: vec![block],
                    durable: true,
                };
                self.engine.disk(self.now, &self.file, write);
            }
            Ok(_) => {
                tracing::info!(device = %self.device, "the disk accepts writes again: reopening the device");
                self.control.stop();
            }
            Err(error) => {
                tracing::debug!(device = %self.device, %error, "the disk still does not accept writes");
                self.disk_test = DiskTest::Due(self.now + self.limits.disk_test_delay);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_disk_is_retested_after_a_delay_unless_error_is_permanent() {
        let failed = |errno| Some(DiskError { errno });
        let at = Time::from_nanos;
        let mut trial = DiskTest::default();
        assert!(!trial.should_start(at(100), None, at(0)));
        assert!(!trial.should_start(at(100), failed(5), at(130)) && !trial.should_start(at(129), failed(5), at(159)));
        assert!(trial.should_start(at(130), failed(5), at(160)));
        assert!(!trial.should_start(at(500), failed(5), at(530)), "one at a time");
        for errno in STAYS {
            let mut trial = DiskTest::Due(at(0));
            assert!(!trial.should_start(at(100), failed(errno), at(0)));
        }
    }
}
