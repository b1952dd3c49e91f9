//! Tracks in-flight repair copies of an aborted replica comparison (rule 68).
//!
//! Such a copy may still arrive. It is harmless if the next comparison finds a version at least as new, so that
//! comparison must include the copy's source. If the source is missing, a new attachment takes over: devices reject the
//! copy once they know a newer generation (rule 3).

use std::collections::BTreeMap;

use super::{Group, GroupQuery, ReadFailure, Slot, SlotMask};
use crate::coverage::{self, Mark};
use crate::frame::Class;
use crate::message::Message;
use crate::planted::Planted;
use crate::replication::attachment::context::Context;

/// Tracks the repair copies, sent while reconciling the replicas at startup, that may still reach their targets. If
/// reconciliation restarts, it must include their source replicas, or a late copy could deliver data that it has not
/// seen.
#[derive(Default)]
pub(super) struct Repairs {
    /// Source member of each in-flight copy, by job id.
    open: BTreeMap<u64, Slot>,
    /// Source members of the copies that will never get a response, but may still be applied on their targets.
    orphaned: SlotMask,
    /// True if the source replica of a repair copy that may still be in flight has since lost acknowledged writes.
    /// Inspecting that replica then no longer shows which data the copy may deliver (rule 27).
    source_lost_commits: bool,
}

impl Repairs {
    fn sources(&self) -> SlotMask {
        self.open.values().copied().collect::<SlotMask>().or(self.orphaned)
    }

    /// Stops tracking a copy, because it is durable.
    pub(super) fn done(&mut self, job: u64) {
        self.open.remove(&job);
    }

    /// Handles a copy that was rejected or will get no response. In the latter case it may still be applied, so its
    /// source is remembered.
    pub(super) fn failed(&mut self, job: u64, failure: ReadFailure) {
        if let Some(source) = self.open.remove(&job).filter(|_| failure == ReadFailure::Lost) {
            self.orphaned.insert(source);
        }
    }

    /// Records that the member in `slot` has lost acknowledged writes.
    pub(super) fn note_lost_commits(&mut self, slot: Slot) {
        self.source_lost_commits |= self.sources().contains(slot);
    }

    /// Returns true if `members` includes the source replica of every repair copy that may still be in flight, and none
    /// of these sources has lost writes. A late copy then can't deliver data newer than a comparison of `members`
    /// finds.
    pub(super) fn are_covered_by(&self, members: SlotMask) -> bool {
        !self.source_lost_commits && self.sources().minus(members).is_empty()
    }
}

impl Group {
    /// Sends the request `copy`, which repairs blocks on the replica `target`. While the replicas are being reconciled
    /// at startup, also records the source replica, which must take part if reconciliation restarts.
    pub(crate) fn send_copy(&mut self, cx: &mut Context, target: Slot, job: u64, copy: Message) {
        if !self.phase.is_serving() {
            let source = self.replicas[target].jobs[&job].source;
            self.startup.repairs.open.insert(job, source);
        }
        let what = GroupQuery::CopyWrite { target, job };
        self.send(cx, SlotMask::one(target), Class::Repair, copy, what);
    }

    /// Returns true if it is safe to reconcile only the replicas in `members`: no repair copy still in flight from an
    /// aborted attempt can deliver newer data than they hold. If not, the group waits for the other replicas or has the
    /// client re-attach the volume.
    pub(super) fn may_compare(&mut self, cx: &mut Context, members: SlotMask) -> bool {
        if self.startup.repairs.are_covered_by(members) || cx.has_bug(Planted::LateRepairIgnored) {
            return true;
        }
        coverage::hit(Mark::LateRepairBlocksComparison);
        if !cx.is_meta_fresh() {
            // A new attachment needs meta. Meanwhile the missing member may return.
            cx.meta.needs_refresh = true;
            self.arm_retry(cx);
        } else if !self.awaits_renewal {
            self.await_renewal(cx);
        }
        false
    }
}
