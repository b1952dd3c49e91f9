//! The guests of the guest fencing model, and the checks on the responses that they receive.

use std::collections::VecDeque;

use cairn_client::fencing::limits::HANDOVER_TIMEOUT;
use cairn_proto::ids::GuestName;

use super::Rule;
use super::devices::Device;
use super::world::World;

pub(super) const VMS_MAX: usize = 6;
/// Maximum number of attempts, each possibly on a new connection, that a guest may need for one request if there are no
/// further faults.
const ATTEMPTS_MAX: usize = 5;

/// A modelled guest. Its identity is its process or, over TCP, its guest ID.
#[derive(Default)]
pub(super) struct Vm {
    pub(super) export: usize,
    pub(super) device: Option<Device>,
    /// Whether the guest is a tool, which only reads.
    pub(super) is_tool: bool,
    pub(super) is_dead: bool,
    /// Whether an error for this guest is legitimate, for example because another guest has used the disk.
    pub(super) is_excused: bool,
    /// Whether the guest is a second reader of a disk that another guest has (D5). Its access then lasts only as long
    /// as the export's attachment.
    pub(super) is_reader: bool,
    /// The position of the guest's vhost-user ring.
    pub(super) ring_index: u16,
    pub(super) memory: Option<usize>,
    pub(super) open: Option<Request>,
    pub(super) connection: Option<usize>,
    /// The index of the first guest of this VM, which migration targets inherit. It stands in for the VM's UUID.
    pub(super) family: usize,
    /// Whether the VM was started to receive another VM's memory.
    pub(super) is_incoming: bool,
    /// The target of a migration over NBD that has begun.
    pub(super) target: Option<usize>,
    /// Whether the VM's memory has gone to a target.
    pub(super) is_migrated: bool,
    /// Whether the leader considers every other guest dead when this one claims the disk.
    pub(super) finds_owner_dead: bool,
    /// Whether the leader has seen a claim of this guest.
    pub(super) has_waited: bool,
    /// Whether the guest was refused because a living guest had the disk.
    pub(super) is_refused: bool,
}

/// A mounted file system's cached view of the disk, used to detect writes based on stale state.
#[derive(Default)]
pub(super) struct Memory {
    /// Whether another guest has written since this view was cached.
    pub(super) is_outdated: bool,
    /// The number of the last write that was based on this view and has reached the disk.
    landed: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Request {
    number: u32,
    pub(super) connection: usize,
    /// For a write, the index of the cached view ([`Memory`]) on which it is based. `None` for a read.
    pub(super) write: Option<usize>,
}

impl Request {
    /// Returns a read that the export issues itself, in order to claim the disk for an idle guest. The guest gets no
    /// response.
    pub(super) fn of_export(connection: usize) -> Request {
        Request {
            number: 0,
            connection,
            write: None,
        }
    }
}

pub(super) struct Connection {
    pub(super) vm: usize,
    pub(super) export: usize,
    pub(super) inbox: VecDeque<Request>,
    pub(super) is_open: bool,
    pub(super) is_answered: bool,
    /// Requests that the export has read and not answered.
    pub(super) in_flight: u32,
}

pub(super) fn name_of(vm: usize) -> GuestName {
    GuestName([vm as u8 + 1; 16])
}

pub(super) fn vm_of(name: GuestName) -> usize {
    usize::from(name.0[0]) - 1
}

impl World {
    pub(super) fn start_vm(&mut self, export: usize, is_tool: bool, finds_owner_dead: bool) {
        let vm = self.vms.len();
        if vm < VMS_MAX {
            self.vms.push(Vm {
                export,
                is_tool,
                family: vm,
                finds_owner_dead,
                ..Vm::default()
            });
            let kind = if is_tool { "a tool that reads" } else { "a VM" };
            self.say(format_args!("G{vm}, {kind}, starts at E{export}"));
        }
    }

    pub(super) fn connection_of(&self, vm: usize) -> Option<usize> {
        self.vms[vm].connection.filter(|at| self.connections[*at].is_open)
    }

    /// Sends the next request, or repeats the open one over a new connection. A guest reads before it writes.
    pub(super) fn send(&mut self, vm: usize, writes: bool) {
        let connection = self.connection_of(vm).unwrap_or_else(|| self.connect(vm));
        let guest = &mut self.vms[vm];
        self.requests += 1;
        let request = match guest.open {
            Some(open) if open.connection == connection => return,
            Some(open) => Request { connection, ..open },
            None => Request {
                number: self.requests,
                connection,
                write: guest.memory.filter(|_| writes && !guest.is_tool),
            },
        };
        (guest.open, guest.connection) = (Some(request), Some(connection));
        self.connections[connection].inbox.push_back(request);
        let kind = if request.write.is_some() { "write" } else { "read" };
        let number = request.number;
        self.say(format_args!("G{vm} sends {kind} {number} over connection {connection}"));
    }

    /// Runs the model until the open request of `vm` has ended.
    pub(super) fn finish(&mut self, vm: usize) {
        // A vhost-user guest may have to wait for the handover timeout. Each attempt advances the clock by a second, so
        // allow that many more attempts.
        let waits = if self.is_vhost {
            HANDOVER_TIMEOUT.as_secs() as usize
        } else {
            0
        };
        for _ in 0..=ATTEMPTS_MAX + waits {
            if self.vms[vm].open.is_none() {
                return;
            }
            self.send(vm, false);
            self.settle(self.vms[vm].export);
        }
        self.harm.get_or_insert(format!("STALL: G{vm} gets no answer"));
    }

    /// Kills a VM. What it has sent over TCP may still arrive.
    pub(super) fn kill_vm(&mut self, vm: usize) {
        self.say(format_args!("G{vm} is killed"));
        (self.vms[vm].is_dead, self.vms[vm].open) = (true, None);
        if let Some(connection) = self.connection_of(vm).filter(|_| !self.is_tcp) {
            self.close(connection, false);
        }
    }

    /// Lets `vm` unmount the disk and disconnect cleanly. If the disconnect is certain to reach meta, the guest must be
    /// able to use the disk again later without an error.
    pub(super) fn unplug(&mut self, vm: usize, waits: bool) {
        let Some(connection) = self.connection_of(vm).filter(|_| self.vms[vm].open.is_none()) else {
            return;
        };
        self.say(format_args!("G{vm} unmounts the disk, and says goodbye"));
        let export = self.vms[vm].export;
        let run = self.exports[export].run;
        let is_at_other_run = self
            .record
            .lost
            .iter()
            .any(|loser| loser.name == name_of(vm) && loser.last.run != run);
        self.close(connection, true);
        if waits {
            self.settle(export);
        }
        let is_heard = waits && self.connections[connection].is_answered && !is_at_other_run;
        (self.vms[vm].memory, self.vms[vm].is_excused, self.vms[vm].is_reader) = (None, !is_heard, false);
        self.vms[vm].ring_index = 0;
        self.vms[vm].is_incoming = false;
        self.vms[vm].is_refused = false;
    }

    /// Lets `vm` open a second connection and close it cleanly. That must not count as the guest's departure (D2).
    pub(super) fn visit(&mut self, vm: usize) {
        let connection = self.connect(vm);
        self.say(format_args!("G{vm} closes connection {connection} in order"));
        self.close(connection, true);
        if self.lacks(Rule::Last) {
            self.forget(vm);
        }
    }

    /// Moves a guest to another export. Its old connection stays open at the old export.
    pub(super) fn change_path(&mut self, vm: usize, export: usize) {
        self.say(format_args!("G{vm} gives up its connection, and turns to E{export}"));
        (self.vms[vm].export, self.vms[vm].connection) = (export, None);
    }

    /// Migrates a VM over TCP, on a volume that allows takeovers. The platform moves only the guest that has the disk,
    /// and lets nobody else use it meanwhile. The source may wake up later.
    pub(super) fn migrate(&mut self, source: usize, export: usize, writes: bool) {
        let target = self.vms.len();
        let Some(memory) = self.vms[source]
            .memory
            .filter(|_| target < VMS_MAX && !self.vms[source].is_tool)
        else {
            return;
        };
        self.finish(source);
        (0..2).for_each(|export| self.settle(export));
        if self.record.name() != Some(name_of(source)) || self.memories[memory].is_outdated {
            return;
        }
        self.say(format_args!(
            "G{source} stops, and G{target} runs with its memory at E{export}"
        ));
        self.vms.push(Vm {
            export,
            finds_owner_dead: true,
            memory: Some(self.memories.len()),
            ..Vm::default()
        });
        self.memories.push(Memory::default());
        self.send(target, writes);
        self.finish(target);
    }

    /// Allows errors for all guests except `vm`, which has got the disk or has written to it.
    pub(super) fn excuse_all_but(&mut self, vm: usize) {
        for (other, guest) in self.vms.iter_mut().enumerate() {
            guest.is_excused |= other != vm;
        }
    }

    /// Completes a request that has reached the disk, or has failed.
    pub(super) fn answer(&mut self, request: Request, is_done: bool) {
        self.connections[request.connection].in_flight -= 1;
        let vm = self.connections[request.connection].vm;
        let number = request.number;
        self.say(format_args!(
            "request {number} of G{vm} {}",
            if is_done { "is done" } else { "fails" }
        ));
        if let Some(memory) = request.write.filter(|_| is_done) {
            self.write(vm, memory, number);
        }
        if self.connection_of(vm) != Some(request.connection) || self.vms[vm].open != Some(request) {
            return;
        }
        self.connections[request.connection].is_answered = true;
        let minds_errors = self.minds_errors();
        let guest = &mut self.vms[vm];
        // Use the request's unique number as the ring position, so that different states of a VM's memory never have
        // the same position.
        (guest.open, guest.ring_index) = (None, number as u16);
        if !is_done && minds_errors && !guest.is_excused && !guest.is_tool {
            self.harm
                .get_or_insert(format!("NEEDLESS ERROR: no other guest has had the disk of G{vm}"));
        } else if is_done && guest.memory.is_none() {
            guest.memory = Some(self.memories.len());
            self.memories.push(Memory::default());
        }
    }

    fn write(&mut self, vm: usize, memory: usize, number: u32) {
        let known = &mut self.memories[memory];
        if known.is_outdated {
            self.harm
                .get_or_insert(format!("DAMAGE: G{vm} does not know what another guest has written"));
        } else if number < known.landed {
            self.harm
                .get_or_insert(format!("DAMAGE: a late duplicate of G{vm} lands on a later write"));
        }
        known.landed = number;
        for (other, known) in self.memories.iter_mut().enumerate() {
            known.is_outdated |= other != memory && !self.record.shared;
        }
        self.excuse_all_but(vm);
    }
}
