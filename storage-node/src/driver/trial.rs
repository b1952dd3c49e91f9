//! A device whose store has failed acknowledges nothing until it is opened anew. Until then it is read from: what it
//! holds may be the last copy. So it is not given up before its disk takes writes again. That is tried now and then
//! with the first block, a copy of the superblock, which is written as it stands there.

use cairn_proto::disk::{DeviceBlock, DiskDone, DiskError, DiskOp, DiskToken};
use cairn_proto::time::Time;

use super::serve::Serving;
use crate::host::ReplicaStore;

/// Of no operation of a store: those are numbered from one on.
pub(super) const TRIAL: DiskToken = DiskToken(u64::MAX);

/// What does not pass by itself: `ENOSPC`, there is no room for the file, and `EUCLEAN`, the index contradicts itself.
/// With them it could not be opened, and nothing could be read from it any more.
const STAYS: [i32; 2] = [28, 117];

/// When a disk is tried.
#[derive(Default)]
pub(super) enum Trial {
    /// Nothing has failed.
    #[default]
    Unneeded,
    /// At this time.
    Due(Time),
    /// It owes an answer: nothing more is asked of it.
    UnderWay,
}

impl Trial {
    /// Whether the disk is to be tried now. `first` says when it is if it has failed just now.
    fn begins(&mut self, now: Time, failed: Option<DiskError>, first: Time) -> bool {
        if failed.is_none_or(|error| STAYS.contains(&error.errno)) {
            return false;
        }
        match self {
            Trial::Unneeded => *self = Trial::Due(first),
            Trial::Due(at) if *at <= now => {
                *self = Trial::UnderWay;
                return true;
            }
            Trial::Due(_) | Trial::UnderWay => {}
        }
        false
    }
}

impl Serving {
    /// Tries the disk if its store has failed, and it is time.
    pub(super) fn try_disk(&mut self) {
        let failed = self.host.store().failed();
        let first = (self.now + self.limits.trial_pause).max(self.opened + self.limits.open_min);
        if self.trial.begins(self.now, failed, first) {
            let (token, at, blocks) = (TRIAL, DeviceBlock(0), 1);
            self.engine
                .disk(self.now, &self.file, DiskOp::Read { token, at, blocks });
        }
    }

    /// The first block was read, or written.
    pub(super) fn tried(&mut self, result: DiskDone) {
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
                tracing::info!(device = %self.device, "the disk takes writes again: the device is closed, to be opened anew");
                self.control.stop();
            }
            Err(error) => {
                tracing::debug!(device = %self.device, %error, "the disk takes no writes yet");
                self.trial = Trial::Due(self.now + self.limits.trial_pause);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_tried_when_it_was_left_alone_for_a_while_unless_that_is_no_use() {
        let failed = |errno| Some(DiskError { errno });
        let at = Time::from_nanos;
        let mut trial = Trial::default();
        assert!(!trial.begins(at(100), None, at(0)));
        assert!(!trial.begins(at(100), failed(5), at(130)) && !trial.begins(at(129), failed(5), at(159)));
        assert!(trial.begins(at(130), failed(5), at(160)));
        assert!(!trial.begins(at(500), failed(5), at(530)), "one at a time");
        for errno in STAYS {
            let mut trial = Trial::Due(at(0));
            assert!(!trial.begins(at(100), failed(errno), at(0)));
        }
    }
}
