//! Simulation of full devices: decides which I/O must continue regardless, and which may wait for free space.

use super::world::{Session, World};
use crate::checker::history::{Broken, OpKind};

impl World {
    /// Whether a session has a write under way that needs a device without room. Where each write needs all replicas
    /// the guest is told so; but if something of the write may still show, it waits for room ("Full devices" in
    /// proto/DESIGN.md), and whatever the guest asks for waits behind it.
    pub(super) fn waits_for_room(&self, session: &Session) -> bool {
        let full = self.setup.full_nodes();
        let volume = &self.volumes[session.volume].created.volume;
        if full.is_empty() || volume.write_quorum < volume.replicas {
            return false;
        }
        let under_way = session.guest.in_flight.values();
        let mut writes = under_way.map(|(number, _)| self.history.op(*number));
        writes.any(|op| {
            let is_on_full = |block| {
                let members = self.in_sync_nodes(self.group_at(session.volume, block));
                members.is_some_and(|members| members.iter().any(|node| full.contains(node)))
            };
            op.kind == OpKind::Write && op.blocks().any(is_on_full)
        })
    }

    /// The device that stayed full has room again: from here on nothing waits for that, and all replicas must become
    /// equal.
    pub(super) fn free_devices(&mut self) -> Result<(), Broken> {
        let full = self.setup.full_nodes();
        if full.is_empty() {
            return Ok(());
        }
        let has_waited = self.sessions.iter().any(|session| self.waits_for_room(session));
        full.into_iter().for_each(|node| self.fill(node, false));
        self.complete()?;
        if has_waited { self.read_everything() } else { Ok(()) }
    }
}
