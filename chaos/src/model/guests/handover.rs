//! Live migrations over vhost-user in the guest fencing model (D6). The modelled platform is careless: it migrates any
//! VM at any time, and lets both source and target keep running.

use cairn_client::fencing::api::{GuestEvent, SessionId};
use cairn_proto::ids::RingPosition;

use super::vms::{Memory, VMS_MAX, Vm, name_of};
use super::world::World;

impl World {
    pub(super) fn rings_of(&self, vm: usize) -> Option<RingPosition> {
        RingPosition::of(&[self.vms[vm].ring_index]).filter(|_| self.is_vhost)
    }

    /// Migrates the VM `source` to `export`, whether or not it has the disk. The source stops its rings. The target
    /// gets a copy of the source's memory, and starts to run with its first request.
    pub(super) fn move_carelessly(&mut self, source: usize, export: usize, pick: usize) {
        self.finish(source);
        let target = self.vms.len();
        let is_saved = pick.is_multiple_of(4);
        let is_prompt = pick.is_multiple_of(3);
        let (Some(memory), None, true) = (self.vms[source].memory, self.vms[source].open, target < VMS_MAX) else {
            return;
        };
        if is_prompt {
            (0..2).for_each(|export| self.settle(export));
        }
        let connection = self.connection_of(source);
        let has_disk = connection.is_some() && self.record.name() == Some(name_of(source));
        let how = if is_saved { "is saved, and ends" } else { "stops" };
        self.say(format_args!("G{source} {how}. G{target} has its memory at E{export}"));
        if let Some(connection) = connection {
            let event = GuestEvent::Stopped {
                session: SessionId(connection as u64),
                rings: self.rings_of(source),
                is_handover: !is_saved,
            };
            self.close_with(connection, event);
        }
        // When a session ends, the export forgets that its guest was a second reader (D5), so that guest may get an
        // error later.
        self.vms[source].is_excused |= self.vms[source].is_reader;
        self.vms[source].is_dead = is_saved;
        let mut moved = Vm::default();
        (moved.export, moved.ring_index) = (export, self.vms[source].ring_index);
        (moved.memory, moved.is_excused) = (Some(self.memories.len()), !(is_prompt && has_disk));
        moved.family = self.vms[source].family;
        moved.is_incoming = true;
        self.vms.push(moved);
        let mut copy = Memory::default();
        copy.is_outdated = self.memories[memory].is_outdated;
        self.memories.push(copy);
        if is_prompt {
            self.settle(self.vms[source].export);
            self.send(target, true);
            self.finish(target);
        }
    }
}
