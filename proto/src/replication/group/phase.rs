//! The phases of a group. Data that only one phase needs lives in it, and ends with it.

use std::collections::{BTreeSet, VecDeque};

use super::blank::Finding;
use super::compare::Comparison;
use super::early::Early;
use super::read::ReadState;
use super::repairs::Repairs;
use super::write::WriteState;
use crate::collections::Numbered;
use crate::replication::api::{GroupPhase, OpToken, Operation};
use crate::time::Time;
use crate::units::BlockRange;

pub(super) enum Phase {
    /// Too few members are sealed for the attachment to be complete (rule 6).
    Sealing,
    /// Enough members are sealed. The group waits for others, or for the outcome of a change.
    Waiting,
    /// Members are compared and made equal (rules 9 to 11).
    Comparing(Comparison),
    /// Guests' I/O is served.
    Serving,
    /// A newer attachment has taken over (rule 5).
    Fenced,
}

impl Phase {
    /// As logs and metrics see it.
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

    /// Whether the attachment is complete (rule 6), and not over.
    pub(super) fn is_complete(&self) -> bool {
        !matches!(self, Phase::Sealing | Phase::Fenced)
    }

    pub(super) fn is_comparing(&self) -> bool {
        matches!(self, Phase::Comparing(_))
    }

    /// The comparison that is under way.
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

/// What is remembered until a group is served.
#[derive(Default)]
pub(super) struct Opening {
    /// Since when enough members of `I` are there to go on without the others.
    pub(super) enough_since: Option<Time>,
    /// How often the comparison began anew because a member came late.
    pub(super) restarts: u32,
    pub(super) repairs: Repairs,
    /// From when on guests are served early (rule 69).
    pub(super) early_at: Option<Time>,
    /// Whether somebody waits for what can't be done early.
    pub(super) is_awaited: bool,
}

/// Guests' operations.
#[derive(Default)]
pub(super) struct Io {
    /// Operations that wait until the group is served or serves early, or until an early read of their blocks ends.
    pub(super) queued: VecDeque<(OpToken, Operation)>,
    pub(super) early: Early,
    /// Writes by number, until they are acknowledged and answered by every member that got them.
    pub(super) writes: Numbered<WriteState>,
    /// The ranges of writes that are not acknowledged.
    pub(super) open_writes: Vec<BlockRange>,
    /// The number of the next read.
    pub(super) next_read: u64,
    pub(super) reads: Numbered<ReadState>,
    /// Reads that have their result and wait until enough members vouch for it.
    pub(super) held_reads: BTreeSet<u64>,
    /// What was found blank last (rule 54).
    pub(super) blank: Option<Finding>,
    /// Whether some read has no member to ask.
    pub(super) reads_wait: bool,
    /// Whether the group stops serving, to compare its members again.
    pub(super) draining: bool,
}
