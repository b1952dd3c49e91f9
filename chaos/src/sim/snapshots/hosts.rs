//! Checks the snapshots of a volume that remote hosts write.
//!
//! The usual history checker only compares the reads of a snapshot with each other here. It does not record the
//! commands of remote hosts, because these are retried and include compare-and-write. The snapshots are checked against
//! the hosts' own timeline instead.

use crate::checker::history::Violation;
use crate::checker::history::images::ONE_INSTANT;
use crate::initiators::SnapshotContent;
use crate::sim::world::World;

impl World {
    /// Checks all that was read of each snapshot, also of deleted ones, against the commands of the hosts.
    pub(in crate::sim) fn check_snapshots_of_hosts(&mut self) -> Result<(), Violation> {
        for taken in &self.users.taken {
            let blocks = self.history.seen(taken.image).iter();
            let content = SnapshotContent {
                span: taken.span.clone(),
                blocks: blocks
                    .map(|(block, sectors)| (*block as usize, (sectors[0].into(), sectors[1].into())))
                    .collect(),
            };
            let checker = &mut self.initiators.hosts.checker;
            checker.timeline.cases_of(&content).for_each(|case| checker.count(case));
            if let Err(evidence) = checker.timeline.check_snapshot(&content) {
                return Err(self.broken(ONE_INSTANT, format!("{:?}: {evidence}", taken.image)));
            }
        }
        Ok(())
    }
}
