//! Seeds in which a node fails while the dirty maps of the other two members have overflowed (rule 75). A dirty map
//! lists the blocks that a member lacks, and after an overflow it lists whole chunks. That state is short, so faults at
//! random times rarely meet it.

use std::time::Duration;

use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::replication::{MemberRole, MemberStatus};
use cairn_testkit::rng::Rng;

use super::options::Options;
use super::world::World;

/// Interval at which the next fault checks whether the dirty maps have overflowed, while it waits for that.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Options {
    /// Configures one faulty node, and one volume with three replicas whose dirty maps overflow.
    pub(super) fn use_overflows(&mut self, rng: &mut Rng) {
        self.use_single_fault(rng);
        (self.nodes, self.overflows, self.tiny_limits) = (3, true, true);
        // A fault must last longer than the latency bound of `check_waits`. Otherwise I/O that waits for the faulty
        // node would go unnoticed.
        (self.faulty, self.faults.span) = (Duration::from_secs(10), Duration::from_secs(20));
        // A member falls behind if many writes are in flight and its latency varies.
        self.network.delay = Duration::from_millis(2);
        self.volumes.truncate(1);
        let volume = &mut self.volumes[0];
        (volume.depth, volume.think) = (8, Duration::from_millis(40));
        (volume.regions, volume.blocks_max) = (vec![(0, 64)], volume.blocks_max.min(3));
    }
}

impl World {
    /// Whether the next fault must wait, because no group has two healthy members whose dirty maps list a whole chunk.
    pub(super) fn awaits_overflow(&self) -> bool {
        let has_overflowed = |member: &&MemberStatus| {
            member.role == MemberRole::InSync
                && member.device != self.setup.device(self.victim())
                && member.lacking_blocks > u64::from(BLOCKS_PER_CHUNK) / 2
        };
        let sessions = self.sessions.iter();
        let mut groups = sessions
            .filter_map(|session| self.client(session.client)?.status(session.handle))
            .flat_map(|status| status.groups);
        self.options.overflows && groups.all(|group| group.members.iter().filter(has_overflowed).count() < 2)
    }
}
