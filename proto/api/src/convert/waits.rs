//! Conversions of a group's wait for devices (rule FD8).

use std::time::Duration;

use cairn_proto::codec::DecodeError;
use cairn_proto::doubt::Doubt;
use cairn_proto::ids::{ChunkIndex, DeviceId, Version};
use cairn_proto::limits::{MEMBERS_MAX, STALE_MAX};
use cairn_proto::replication::{GroupWait, WAIT_WRITES_MAX, WaitCause};
use cairn_proto::units::BlockRange;

use crate::admin::ReplicaWaitCause;
use crate::internal;

impl From<WaitCause> for ReplicaWaitCause {
    fn from(cause: WaitCause) -> ReplicaWaitCause {
        match cause {
            WaitCause::DamagedBlocks => ReplicaWaitCause::DamagedBlocks,
            WaitCause::UndecidedWrites => ReplicaWaitCause::UndecidedWrites,
            WaitCause::LostCommits => ReplicaWaitCause::LostCommits,
            WaitCause::NewerReplica => ReplicaWaitCause::NewerReplica,
        }
    }
}

impl From<&Doubt> for internal::WriteInDoubt {
    fn from(write: &Doubt) -> internal::WriteInDoubt {
        internal::WriteInDoubt {
            chunk: write.range.chunk().0,
            start: write.range.start(),
            blocks: write.range.count(),
            version: write.version.to_bits(),
        }
    }
}

impl internal::WriteInDoubt {
    /// Converts a list of these messages.
    ///
    /// # Errors
    /// The list has more than [`WAIT_WRITES_MAX`] entries, or a range is empty or not within one chunk.
    pub fn to_doubts(writes: &[internal::WriteInDoubt]) -> Result<Vec<Doubt>, DecodeError> {
        if writes.len() > WAIT_WRITES_MAX {
            return Err(DecodeError::Invalid("number of writes"));
        }
        let doubt = |write: &internal::WriteInDoubt| {
            let range = BlockRange::new(ChunkIndex(write.chunk), write.start, write.blocks);
            Ok(Doubt {
                range: range.ok_or(DecodeError::Invalid("range"))?,
                version: Version::from_bits(write.version),
            })
        };
        writes.iter().map(doubt).collect()
    }
}

impl From<&GroupWait> for internal::GroupWait {
    fn from(wait: &GroupWait) -> internal::GroupWait {
        let list = |devices: &[DeviceId]| devices.iter().copied().map(internal::DeviceId::from).collect();
        internal::GroupWait {
            number: wait.number,
            cause: ReplicaWaitCause::from(wait.cause).into(),
            awaited: list(&wait.awaited),
            lost_commits: list(&wait.lost_commits),
            writes: wait.writes.iter().map(Into::into).collect(),
            blocks: wait.blocks,
            waited_ms: u64::try_from(wait.waited.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

impl internal::GroupWait {
    /// Converts this protobuf message to a wait. Its lists of devices are sorted, and have no duplicates.
    ///
    /// # Errors
    /// The cause is unknown, no device is awaited, a list is too long, or an entry is malformed.
    pub fn to_wait(&self) -> Result<GroupWait, DecodeError> {
        let devices = |list: &[internal::DeviceId]| {
            if list.len() > MEMBERS_MAX + STALE_MAX {
                return Err(DecodeError::Invalid("number of devices"));
            }
            let devices: Result<Vec<DeviceId>, _> = list.iter().map(DeviceId::try_from).collect();
            let mut devices = devices.map_err(|_| DecodeError::Invalid("device"))?;
            devices.sort_unstable();
            devices.dedup();
            Ok(devices)
        };
        if self.awaited.is_empty() {
            return Err(DecodeError::Invalid("number of devices"));
        }
        Ok(GroupWait {
            number: self.number,
            cause: match self.cause() {
                ReplicaWaitCause::Unspecified => return Err(DecodeError::Invalid("cause")),
                ReplicaWaitCause::DamagedBlocks => WaitCause::DamagedBlocks,
                ReplicaWaitCause::UndecidedWrites => WaitCause::UndecidedWrites,
                ReplicaWaitCause::LostCommits => WaitCause::LostCommits,
                ReplicaWaitCause::NewerReplica => WaitCause::NewerReplica,
            },
            awaited: devices(&self.awaited)?,
            lost_commits: devices(&self.lost_commits)?,
            writes: internal::WriteInDoubt::to_doubts(&self.writes)?,
            blocks: self.blocks,
            waited: Duration::from_millis(self.waited_ms),
        })
    }
}
