//! Groups that a growth has added (rules G1 to G3). The attachment takes them up while its other groups go on.
//!
//! A group is *open* when a recovery of the metadata would look for it. Operations reach only open groups.

use super::Coordinator;
use crate::ids::{GroupIndex, Seq};
use crate::limits::GROUPS_PER_VOLUME_MAX;
use crate::replication::api::{OpToken, Operation, Outcome};
use crate::replication::config::GroupConfig;
use crate::replication::group::Group;
use crate::table::Key;

/// How far an attachment is with added groups.
#[derive(Default)]
pub(super) struct Growth {
    /// The groups below this index are open.
    pub(super) open: usize,
    /// Operations for other groups.
    pub(super) waiting: Vec<(OpToken, Operation)>,
    /// Where this attachment has last closed the head.
    pub(super) last_cut: Option<Seq>,
}

impl Coordinator {
    /// The groups for which operations wait that no group has taken yet. The holder may not know these groups.
    pub fn awaited_groups(&self) -> impl Iterator<Item = GroupIndex> {
        let (layout, waiting) = (self.cx.settings.layout, self.growth.waiting.iter());
        waiting.map(move |(_, operation)| layout.group_of(operation.range().chunk()))
    }

    /// Takes up those of meta's groups that are new.
    pub(super) fn take_groups(&mut self, configs: Vec<GroupConfig>) {
        if !self.cx.may_inform() {
            return;
        }
        if configs.len() < self.groups.len() {
            // A recovery has lost the growth.
            return self.leave_to_next_attachment();
        }
        for (g, config) in self.groups.keys().zip(&configs) {
            self.groups[g].renew_proof(&mut self.cx, config);
        }
        let new = configs
            .into_iter()
            .take(GROUPS_PER_VOLUME_MAX.into())
            .skip(self.groups.len());
        for config in new.take_while(|config| config.problem().is_none()) {
            let g = GroupIndex::at(self.groups.len());
            let mut group = Group::new(&mut self.cx, g, config);
            if let Some(cut) = self.growth.last_cut.filter(|_| !self.cx.limits.new_group_below_cut()) {
                // Rule G2.
                group.continue_above(&mut self.cx, cut);
            }
            group.meet_sealed(&mut self.cx);
            self.groups.push(group);
            self.cx.arm_health();
        }
    }

    /// Keeps an operation until its group is open.
    pub(super) fn await_group(&mut self, op: OpToken, operation: Operation) {
        if matches!(operation, Operation::ReadAhead { .. }) {
            return self.cx.done(op, Ok(Outcome::Skipped));
        }
        assert!(
            self.growth.waiting.len() < self.cx.limits.queued_max,
            "more operations wait than are ever admitted"
        );
        self.growth.waiting.push((op, operation));
    }

    /// Opens all groups once a group that a recovery looks for has the descriptor (rule G3).
    pub(super) fn open_groups(&mut self) {
        let open = self.growth.open;
        if open == self.groups.len() {
            return;
        }
        // Only a holder that had opened a group has told it a watermark.
        let is_sought = |g: GroupIndex| g.place() < open || self.groups[g].has_watermark();
        let is_announced = self
            .groups
            .keys()
            .any(|g| is_sought(g) && self.groups[g].is_described(&self.cx));
        if is_announced || self.cx.limits.new_group_unannounced() {
            self.growth.open = self.groups.len();
            self.submit_waiting();
        }
    }

    pub(super) fn submit_waiting(&mut self) {
        for (op, operation) in std::mem::take(&mut self.growth.waiting) {
            self.submit(op, operation);
        }
    }
}
