//! The phases of a group, from attach to normal service. State that only one phase needs is stored in that phase's
//! variant.

use std::collections::{BTreeSet, VecDeque};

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
    /// Too few members have recorded this holder's generation to fence older holders, so the group can't be used yet
    /// (rule 6).
    Sealing,
    /// Enough members have recorded this holder's generation to fence older holders. The group is waiting for the
    /// others, or for the outcome of a configuration change, before it compares its replicas.
    Waiting,
    /// The group's replicas are being compared, and blocks on which they differ are being copied (rules 9 to 11).
    Comparing(Comparison),
    /// The replica comparison has finished, and guest I/O is served normally.
    Serving,
    /// A newer attachment has taken over (rule 5).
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

    /// Returns true if enough members have recorded this holder's generation to fence older holders (rule 6), and no
    /// newer holder has taken over.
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
    /// Time since which enough in-sync members have been available to continue without the others.
    pub(super) enough_since: Option<Time>,
    /// Number of times the replica comparison at attach restarted because a member arrived late.
    pub(super) restarts: u32,
    pub(super) repairs: Repairs,
    /// Time from which guest I/O is served even though the replica comparison at attach has not finished (rule 69).
    pub(super) early_at: Option<Time>,
    /// True if a caller is waiting for an operation, such as a snapshot, that needs the replica comparison to finish.
    /// Missing members then get shorter timeouts.
    pub(super) is_awaited: bool,
}

/// A group's queued and in-flight guest operations.
#[derive(Default)]
pub(super) struct Io {
    /// Operations waiting for the group to start serving I/O, or for an overlapping read that began during the replica
    /// comparison to finish.
    pub(super) queued: VecDeque<(OpToken, Operation)>,
    pub(super) early: EarlyIo,
    /// Writes by write number, kept until they are acknowledged and every recipient has responded.
    pub(super) writes: SeqMap<WriteState>,
    /// The ranges of all unacknowledged writes.
    pub(super) open_writes: Vec<BlockRange>,
    /// Id to assign to the next read.
    pub(super) next_read: u64,
    pub(super) reads: SeqMap<ReadState>,
    /// Ids of the reads that have their result and are waiting for enough members to confirm that no newer holder
    /// exists.
    pub(super) held_reads: BTreeSet<u64>,
    /// The range most recently found to be blank (absent or zero), cached for later checks (rule 54).
    pub(super) blank: Option<BlankCache>,
    /// True if some read has no member that it can be sent to.
    pub(super) reads_wait: bool,
    /// True while the group is draining its in-flight writes in order to compare its members again.
    pub(super) draining: bool,
}
