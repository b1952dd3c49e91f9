//! A group's part in a change of the volume's number of replicas and write quorum (rules RC2 and RC3).

use super::Group;
use crate::replication::attachment::context::Context;

impl Group {
    /// Returns true if the group's members were compared and are equal (rule 11).
    pub(crate) fn is_serving(&self) -> bool {
        self.phase.is_serving()
    }

    /// Re-evaluates open operations and the membership after the number of replicas or the quorums have changed.
    pub(crate) fn handle_new_settings(&mut self, cx: &mut Context) {
        self.abandon_change(cx);
        self.recheck_quorums(cx);
        self.touch(cx);
        self.schedule_health_check(cx);
    }

    /// Returns true if every write that any holder has acknowledged is known to be durable on as many members as the
    /// highest write quorum needs, or on all if they are fewer.
    pub(crate) fn has_writes_on_quorum(&self, cx: &Context) -> bool {
        let is_known = self.phase.is_serving() && !self.io.draining && !self.awaits_renewal;
        let needed = cx.settings.quorums.propose(self.in_sync.len());
        is_known && self.change.is_none() && self.has_acknowledged_writes(self.in_sync, needed)
    }
}
