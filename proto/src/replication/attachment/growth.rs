//! Handling of groups added by growing the volume (rules G1 to G3). The attachment brings them up while its other
//! groups keep serving.
//!
//! An added group is *open* once an older group has stored the volume's new size, so that a recovery of lost metadata
//! from the devices would look for the added group too. Operations are passed only to open groups.

use super::Coordinator;
use crate::coverage::{self, Mark};
use crate::ids::{GroupIndex, Seq};
use crate::limits::GROUPS_PER_VOLUME_MAX;
use crate::planted::Planted;
use crate::replication::api::{OpToken, Operation, Outcome};
use crate::replication::config::GroupConfig;
use crate::replication::group::Group;
use crate::table::Key;

/// State for bringing up the groups that a volume resize has added.
#[derive(Default)]
pub(super) struct Growth {
    /// Groups below this index may receive I/O. A group added by a resize may do so only once a recovery of lost
    /// metadata would know of it; otherwise its writes could be lost.
    pub(super) open: usize,
    /// Operations queued for groups that a resize has added and that may not receive I/O yet.
    pub(super) waiting: Vec<(OpToken, Operation)>,
    /// Highest write sequence number that falls within the last snapshot taken by this client. A replica group that a
    /// resize adds later must number its writes above it, or they would appear to belong to that snapshot.
    pub(super) last_cut: Option<Seq>,
}

impl Coordinator {
    /// Returns the replica group of each operation that is queued because a resize has added the group and it may not
    /// receive I/O yet. The client may not have these groups' configurations.
    pub fn awaited_groups(&self) -> impl Iterator<Item = GroupIndex> {
        let layout = self.cx.settings.layout;
        let waiting = self.growth.waiting.iter();
        waiting.map(move |(_, operation)| layout.group_of(operation.range().chunk()))
    }

    /// Processes the metadata service's list of replica group configurations, and creates the groups that a resize has
    /// added.
    pub(super) fn handle_groups(&mut self, configs: Vec<GroupConfig>) {
        if !self.cx.may_inform() {
            return;
        }
        if configs.len() < self.groups.len() {
            // A metadata recovery has lost the resize.
            return self.leave_to_next_attachment();
        }
        for (g, config) in self.groups.keys().zip(&configs) {
            self.groups[g].renew_proof(&mut self.cx, config);
        }
        let new = configs
            .into_iter()
            .take(GROUPS_PER_VOLUME_MAX.into())
            .skip(self.groups.len());
        for config in new.take_while(|config| config.validation_error().is_none()) {
            let g = GroupIndex::from_index(self.groups.len());
            let mut group = Group::new(&mut self.cx, g, config);
            if let Some(cut) = self
                .growth
                .last_cut
                .filter(|_| !self.cx.has_bug(Planted::NewGroupBelowCut))
            {
                // New writes must get versions above the last snapshot's cut (rule G2).
                group.continue_above(&mut self.cx, cut);
            }
            group.join_sealed_members(&mut self.cx);
            self.groups.push(group);
            coverage::hit(Mark::AddedGroupAdopted);
            self.cx.arm_health();
        }
    }

    /// Queues an operation until its group, added by a resize, may receive I/O. A read-ahead is skipped instead.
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

    /// Allows I/O to the replica groups added by a resize, once the devices of an older group have stored the volume's
    /// new size. A recovery of lost metadata would then find the added groups (rule G3).
    pub(super) fn open_groups(&mut self) {
        let open = self.growth.open;
        if open == self.groups.len() {
            return;
        }
        // A watermark proves that an earlier holder had opened the group.
        let is_sought = |g: GroupIndex| g.index() < open || self.groups[g].has_watermark();
        let is_announced = self
            .groups
            .keys()
            .any(|g| is_sought(g) && self.groups[g].is_described(&self.cx));
        if is_announced || self.cx.has_bug(Planted::NewGroupUnannounced) {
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
