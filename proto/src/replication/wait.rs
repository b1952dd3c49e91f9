//! A group's wait for a device that may have the only good copy of some data (rule FD8).

use std::time::Duration;

use crate::doubt::Doubt;
use crate::ids::DeviceId;

/// Maximum number of writes that a [`GroupWait`] lists.
pub const WAIT_WRITES_MAX: usize = 64;

/// The reason why a group waits for a device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WaitCause {
    /// A read needs a block that is damaged on all available members. An unavailable device may have it (rule FD7).
    DamagedBlocks,
    /// No available member has a good copy of some recent writes. Only a missing member knows whether they were
    /// acknowledged (rules FD5 and FD6).
    UndecidedWrites,
    /// Members have lost commits, and the other available members are too few to have all acknowledged writes (rule
    /// FD4). Or the only in-sync member has lost acknowledged writes, and is itself named as awaited (rule FD12).
    LostCommits,
    /// A device has returned with acknowledged writes that the group has lost. Its replica is kept as it is (rule FD9).
    NewerReplica,
}

impl WaitCause {
    /// Returns true if a loss is likely or certain, so that only an operator may end the wait. The other waits also
    /// follow ordinary power cuts, and end when their devices have been away for too long.
    pub fn needs_operator(self) -> bool {
        match self {
            WaitCause::DamagedBlocks | WaitCause::UndecidedWrites => false,
            WaitCause::LostCommits | WaitCause::NewerReplica => true,
        }
    }
}

/// A wait that a holder reports to the metadata servers. It ends when the devices return, or by
/// [`Event::WaitEnded`](super::Event::WaitEnded).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupWait {
    /// Identifies the wait within its attachment and group. A wait with another cause or other devices gets the next
    /// number, so that the end of one wait never applies to another.
    pub number: u32,
    pub cause: WaitCause,
    /// The devices that may have the data. Never empty.
    pub awaited: Vec<DeviceId>,
    /// The in-sync members that have lost commits.
    pub lost_commits: Vec<DeviceId>,
    /// The first [`WAIT_WRITES_MAX`] affected writes, oldest first. Empty if the affected blocks are unknown. The
    /// version is zero for damaged blocks.
    pub writes: Vec<Doubt>,
    /// Number of blocks in all affected writes, including those that are not listed.
    pub blocks: u64,
    /// Time since the wait began.
    pub waited: Duration,
}

impl GroupWait {
    /// Returns true if the group's only in-sync member has lost writes, so that no device can bring them back (rule
    /// FD12). In any other wait for lost commits, some member that has lost them is present, and so is not awaited.
    pub fn is_loss_of_only_member(&self) -> bool {
        self.cause == WaitCause::LostCommits && self.awaited == self.lost_commits
    }
}
