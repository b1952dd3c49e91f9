//! The phases of a group, from attach to normal service. State that only one phase needs is stored in that phase's
//! variant.

use std::collections::{BTreeSet, VecDeque};

use super::SlotMask;
use super::blank::BlankCache;
use super::compare::Comparison;
use super::early::EarlyIo;
use super::read::ReadState;
use super::repairs::Repairs;
use super::write::WriteState;
use crate::collections::SeqMap;
use crate::replication::api::{GroupPhase, OpToken, Operation};
use crate::time::Time;
use crate::units::BlockRange;

pub(super) enum Phase {
    /// The group can't be used yet, because too few replicas have stored this client's fencing token to lock out
    /// earlier clients of the volume (rule 6).
    Sealing,
    /// Enough replicas have fenced off earlier clients of the volume. The group is waiting for the remaining replicas,
    /// or for the outcome of a configuration change, before it compares their contents.
    Waiting,
    /// The group's replicas are being compared, and blocks on which they differ are being copied (rules 9 to 11).
    Comparing(Comparison),
    /// The replica comparison has finished, and guest I/O is served normally.
    Serving,
    /// A newer client session has taken over the volume, so this group serves no more I/O (rule 5).
    Fenced,
}

impl Phase {
    /// Returns the phase as reported in logs and metrics.
    pub(super) fn name(&self) -> GroupPhase {
        match self {
            Phase::Sealing => GroupPhase::Sealing,
            Phase::Waiting => GroupPhase::Waiting,
            Phase::Comparing(_) => GroupPhase::Reconciling,
            Phase::Serving => GroupPhase::Serving,
            Phase::Fenced => GroupPhase::Fenced,
        }
    }

    pub(super) fn is_serving(&self) -> bool {
        matches!(self, Phase::Serving)
    }

    /// Returns true if fencing is complete: enough replicas reject earlier clients of the volume (rule 6), and no newer
    /// client has taken over.
    pub(super) fn is_complete(&self) -> bool {
        !matches!(self, Phase::Sealing | Phase::Fenced)
    }

    pub(super) fn is_comparing(&self) -> bool {
        matches!(self, Phase::Comparing(_))
    }

    /// Returns the replica comparison in progress, if any.
    pub(super) fn comparison(&self) -> Option<&Comparison> {
        match self {
            Phase::Comparing(comparison) => Some(comparison),
            _ => None,
        }
    }

    pub(super) fn comparison_mut(&mut self) -> Option<&mut Comparison> {
        match self {
            Phase::Comparing(comparison) => Some(comparison),
            _ => None,
        }
    }
}

/// State that a group needs only from attach until its replica comparison has finished.
#[derive(Default)]
pub(super) struct StartupState {
    /// Time since which enough in-sync replicas have been reachable to start the group without the missing ones. The
    /// timeout for the missing replicas counts from here.
    pub(super) enough_since: Option<Time>,
    /// Number of times the replica comparison at attach restarted because a member arrived late.
    pub(super) restarts: u32,
    pub(super) repairs: Repairs,
    /// Time from which guest I/O is served even though the replica comparison at attach has not finished (rule 69).
    pub(super) early_at: Option<Time>,
    /// True if a caller is waiting for an operation, such as a snapshot, that needs the replica comparison to finish.
    /// Missing members then get shorter timeouts.
    pub(super) is_awaited: bool,
    /// Missing members that are no longer awaited for undecided writes, because the wait was ended (rule FD8).
    pub(super) given_up: SlotMask,
    /// Devices that are no longer awaited for the writes that other members have lost, because an operator has accepted
    /// that loss (rule FD8).
    pub(super) loss_accepted: SlotMask,
    /// True if this holder had written when a wait was ended, so that a device may have writes of this generation which
    /// the group has dropped.
    pub(super) may_have_dropped_own_writes: bool,
    /// Time before which no review of a damaged write starts, because the last one failed.
    pub(super) review_paused: Time,
    /// True if the group has been served before, so that this comparison interrupts a running guest.
    pub(super) is_repeated: bool,
}

/// A group's queued and in-flight guest operations.
#[derive(Default)]
pub(super) struct Io {
    /// Operations waiting for the group to start serving I/O, or for an overlapping read that began during the replica
    /// comparison to finish.
    pub(super) queued: VecDeque<(OpToken, Operation)>,
    pub(super) early: EarlyIo,
    /// In-flight writes by sequence number, kept until they are acknowledged and every recipient has responded.
    pub(super) writes: SeqMap<WriteState>,
    /// The ranges of all unacknowledged writes.
    pub(super) open_writes: Vec<BlockRange>,
    /// Id to assign to the next read.
    pub(super) next_read: u64,
    pub(super) reads: SeqMap<ReadState>,
    /// Ids of the reads that have their result and are waiting for a quorum to confirm that no other client has taken
    /// over the volume.
    pub(super) held_reads: BTreeSet<u64>,
    /// The range most recently found to be blank (absent or zero), cached for later checks (rule 54).
    pub(super) blank: Option<BlankCache>,
    /// True if some read has no member that it can be sent to.
    pub(super) reads_wait: bool,
    /// True while the group is draining its in-flight writes in order to compare its members again.
    pub(super) draining: bool,
}
