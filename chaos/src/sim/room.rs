//! Simulation of full devices: decides which I/O must continue regardless, and which may wait for free space.

use std::time::Duration;

use cairn_meta::state::State;

use super::process::Process;
use super::world::{Session, World};
use crate::checker::history::{OpKind, Violation};

/// Virtual time for which the operator waits for a leader, once everything has healed.
const ELECTION_BOUND: Duration = Duration::from_secs(60);

impl World {
    /// Whether `session` has a write in flight that can't reach a quorum without a full device. Such a write may wait
    /// instead of failing: if its guest can't be told `ENOSPC`, if the leader expects to free space, or if a part of
    /// the write may still take effect ("Full devices" in proto/DESIGN.md). The guest's other operations may queue
    /// behind it.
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

    /// Gives the device that is still full free space again, if the loss of another device has left a group without a
    /// write quorum. The full device may be the only possible substitute.
    pub(super) fn free_devices_for_lost_ones(&mut self) -> Result<(), Violation> {
        if self.setup.full_nodes().is_empty() || !(self.options.loss || self.setup.has_renewed()) {
            return Ok(());
        }
        self.run_until(ELECTION_BOUND, |world| world.has_leader())?;
        self.free_devices_if_quorum_is_lost();
        Ok(())
    }

    /// Applies the rule of `free_devices_for_lost_ones` to the faulty disk. Its store may fail, or refuse to open it,
    /// at any time after everything has healed, so one look at that moment is not enough.
    pub(super) fn free_devices_for_replaced_disk(&mut self) {
        if self.faulting.healed_at.is_some() && self.setup.has_renewed() && self.has_leader() {
            self.free_devices_if_quorum_is_lost();
        }
    }

    fn free_devices_if_quorum_is_lost(&mut self) {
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
    }

    /// Gives the device that is still full free space again, and waits for all I/O. Reads everything again if a write
    /// had been waiting for space.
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
