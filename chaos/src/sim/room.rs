//! Simulation of full devices: decides which I/O must continue regardless, and which may wait for free space.

use std::time::Duration;

use cairn_meta::state::State;

use super::process::Process;
use super::world::{Session, World};
use crate::checker::history::{OpKind, Violation};

/// Virtual time for which the operator waits for a leader, once everything has healed.
const ELECTION_BOUND: Duration = Duration::from_secs(60);

impl World {
    /// Whether a session has a write under way whose quorum needs a device without room. Such a write waits if its
    /// guest cannot see `ENOSPC`, if the leader expects room, or if something of the write may still show ("Full
    /// devices" in proto/DESIGN.md). The guest's other operations may wait behind it.
    pub(super) fn waits_for_room(&self, session: &Session) -> bool {
        let full = self.setup.full_nodes();
        let created = &self.volumes[session.volume].created;
        let quorum = self
            .changes
            .highest_quorum(created.id)
            .unwrap_or(created.volume.write_quorum);
        if full.is_empty() {
            return false;
        }
        let under_way = session.guest.in_flight.values();
        let mut writes = under_way.map(|(number, _)| self.history.op(*number));
        writes.any(|op| {
            let is_on_full = |block| {
                self.in_sync_nodes(self.group_at(session.volume, block))
                    .is_some_and(|members| {
                        let with_room = members.iter().filter(|node| !full.contains(node)).count();
                        with_room < members.len().min(quorum.into())
                    })
            };
            matches!(op.kind, OpKind::Write | OpKind::Zero) && op.blocks().any(is_on_full)
        })
    }

    /// Gives all devices room again.
    pub(super) fn free_all(&mut self) {
        self.setup
            .full_nodes()
            .into_iter()
            .for_each(|node| self.fill(node, false));
    }

    /// Frees the device that stayed full if a loss has left a group without its write quorum. That device may be the
    /// only one that can stand in. Or it has the only replica, which then seems too large for any spare, because most
    /// simulated nodes report only the usage of their whole device.
    pub(super) fn free_devices_for_lost_ones(&mut self) -> Result<(), Violation> {
        if self.setup.full_nodes().is_empty() || !(self.options.loss || self.setup.has_renewed()) {
            return Ok(());
        }
        self.run_until(ELECTION_BOUND, |world| world.has_leader())?;
        let is_there = |node: &u8| !self.losses.holds(Process::Node(*node));
        let is_short = |state: &State| {
            state.groups().iter().any(|(id, group)| {
                let members = group.in_sync.iter().filter_map(|it| self.setup.node_of(it));
                members.filter(is_there).count() < state.volumes()[&id.volume].quorums().write(group.in_sync.len())
            })
        };
        if self.newest_state().is_some_and(is_short) {
            self.free_all();
        }
        Ok(())
    }

    /// The device that stayed full has room again: from here on nothing waits for that, and all replicas must become
    /// equal.
    pub(super) fn free_devices(&mut self) -> Result<(), Violation> {
        if self.setup.full_nodes().is_empty() {
            return Ok(());
        }
        let has_waited = self.sessions.iter().any(|session| self.waits_for_room(session));
        self.free_all();
        self.complete()?;
        if has_waited { self.read_everything() } else { Ok(()) }
    }
}
