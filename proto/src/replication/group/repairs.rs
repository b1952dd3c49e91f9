//! Repair copies of a comparison that was given up (rule 68).
//!
//! Such a copy may still arrive. It does no harm while the base is at least as new as the copy. So the next comparison
//! needs the member from which the copy came. Without that member another attachment follows: devices refuse the copy
//! once they know a newer generation (rule 3).

use std::collections::BTreeMap;

use super::{Ask, Group, Mask, ReadFailure, Slot};
use crate::frame::Class;
use crate::message::Message;
use crate::replication::attachment::context::Context;

/// The copies that were sent before the group is served, and may still arrive.
#[derive(Default)]
pub(super) struct Repairs {
    /// The source of each one that is awaited, by its job.
    open: BTreeMap<u64, Slot>,
    /// The sources of those whose answer will not come.
    unanswered: Mask,
    /// Whether one of these sources has lost some of what it had (rule 27).
    has_source_forgotten: bool,
}

impl Repairs {
    fn sources(&self) -> Mask {
        self.open.values().copied().collect::<Mask>().or(self.unanswered)
    }

    /// A copy is durable.
    pub(super) fn done(&mut self, job: u64) {
        self.open.remove(&job);
    }

    /// A copy was refused, or will not be answered.
    pub(super) fn failed(&mut self, job: u64, failure: ReadFailure) {
        if let Some(source) = self.open.remove(&job).filter(|_| failure == ReadFailure::Lost) {
            self.unanswered.insert(source);
        }
    }

    /// A member has less than it had.
    pub(super) fn forgot(&mut self, slot: Slot) {
        self.has_source_forgotten |= self.sources().contains(slot);
    }

    /// Whether a comparison of these members finds a base that no late replica can raise.
    pub(super) fn are_covered_by(&self, members: Mask) -> bool {
        !self.has_source_forgotten && self.sources().minus(members).is_empty()
    }
}

impl Group {
    /// Sends the copy of a job to its target.
    pub(crate) fn send_copy(&mut self, cx: &mut Context, target: Slot, job: u64, copy: Message) {
        if !self.phase.is_serving() {
            let source = self.replicas[target].jobs[&job].source;
            self.opening.repairs.open.insert(job, source);
        }
        let what = Ask::CopyWrite { target, job };
        self.send(cx, Mask::one(target), Class::Repair, copy, what);
    }

    /// Whether these members may be compared. If not, the group waits for the others, or for the next attachment.
    pub(super) fn may_compare(&mut self, cx: &mut Context, members: Mask) -> bool {
        if self.opening.repairs.are_covered_by(members) || cx.limits.late_repair_ignored() {
            return true;
        }
        if !cx.is_meta_fresh() {
            // Without meta no attachment can follow, and the missing member may return.
            cx.meta.is_wanted = true;
            self.arm_retry(cx);
        } else if !self.awaits_renewal {
            self.await_renewal(cx);
        }
        false
    }
}
