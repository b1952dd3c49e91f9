//! The driver: a thread that runs the client's [core](crate::core) and its [frontends](crate::frontend), and owns the
//! sockets to devices. An export has several such threads, each with its own core and volumes.
//!
//! Everything that decides is in the core, without I/O. Here bytes are moved: an epoll loop over non-blocking sockets,
//! vectored reads straight into block-aligned memory, vectored writes of what was queued, deadlines by a clock that
//! goes on while the machine sleeps. What may wait for long (metadata servers, names of hosts) is sent to the tokio
//! runtime, through a bounded channel, and answered through a mailbox that wakes the thread.
//!
//! Reading order: `thread` (the loop), `frontends` and `context` (the guests' side), `nodes` and `channels`,
//! `volumes` (who uses which), `meta`, `unlock` and `mailbox` (the other threads), [`library`] (the frontend for
//! programs). `sessions` and `host` give guests their names. `running` starts the threads; `peers` and `directory` are
//! all that they share.

pub mod library;
pub mod limits;
pub mod socket;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

mod channels;
pub(crate) mod context;
mod directory;
mod frontends;
mod host;
mod keyring;
mod load;
pub(crate) mod mailbox;
pub(crate) mod meta;
mod metrics;
mod nodes;
mod peers;
mod running;
mod sessions;
mod snapshots;
mod thread;
mod unlock;
mod volume_metrics;
pub(crate) mod volumes;

use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;
use host::own_process;
pub use host::{has_ended, has_guest_ended, qemu_options};
pub(crate) use mailbox::RepairEnded;
pub use meta::OpenError;
pub(crate) use meta::describe_id;
#[cfg(any(test, feature = "testing"))]
pub(crate) use running::spawn;
pub use running::{Died, Running, Settings, StartError};
pub use thread::Ended;

use crate::core::api::{Action, Event, VolumeHandle};
use crate::core::{ClientCore, Trips};
use crate::fencing::api::{Carried, SessionId};
use crate::volume::api::AheadBytes;

/// What the driver drives: [`ClientCore`], or a stand-in in tests.
pub trait Core: Send + 'static {
    /// Takes an event.
    fn handle(&mut self, now: Time, event: Event);
    /// Takes the passing of time, at or after [`poll_timeout`](Core::poll_timeout).
    fn handle_timeout(&mut self, now: Time);
    /// The next thing to do.
    fn poll_action(&mut self) -> Option<Action>;
    /// When it wants to be told of the passing of time.
    fn poll_timeout(&self) -> Option<Time>;
    /// Whether the frontends of a volume should go on to submit. If not they wait for the next reply.
    fn has_room(&self, volume: VolumeHandle) -> bool;
    /// Whether the attachment of a volume has ended for good: everything ends with an error until the volume is opened
    /// anew.
    fn is_over(&self, volume: VolumeHandle) -> bool;
    /// Whether an attachment still has a capability of the root that retires.
    fn needs_old_root(&self) -> bool;
    /// The size of an open volume, in bytes.
    fn size(&self, volume: VolumeHandle) -> Option<u64>;
    /// See [`Gate::carried`](crate::fencing::Gate::carried).
    fn carried(&self, _volume: VolumeId, _session: SessionId) -> Option<Carried> {
        Some(Carried::default())
    }
    /// Where the time of an attached volume has gone since the last call.
    fn take_trips(&mut self, _volume: VolumeHandle) -> Option<(VolumeId, Trips)> {
        None
    }
    /// How it stands with the devices, for metrics.
    fn device_load(&self) -> DeviceLoad;
    /// How much was read ahead and used since the last call, for metrics.
    fn take_ahead_bytes(&mut self) -> AheadBytes;
    /// Blocks that early reads have written back since the last call, for metrics.
    fn take_written_back_blocks(&mut self) -> u64;
    /// Operations that limits have delayed since the last call, for metrics.
    fn take_throttled(&mut self) -> u64;
}

impl Core for ClientCore {
    fn handle(&mut self, now: Time, event: Event) {
        self.handle(now, event);
    }

    fn handle_timeout(&mut self, now: Time) {
        self.handle_timeout(now);
    }

    fn poll_action(&mut self) -> Option<Action> {
        self.poll_action()
    }

    fn poll_timeout(&self) -> Option<Time> {
        self.poll_timeout()
    }

    fn has_room(&self, volume: VolumeHandle) -> bool {
        self.has_room(volume)
    }

    fn is_over(&self, volume: VolumeHandle) -> bool {
        self.is_over(volume)
    }

    fn needs_old_root(&self) -> bool {
        self.needs_old_root()
    }

    fn size(&self, volume: VolumeHandle) -> Option<u64> {
        self.size(volume)
    }

    fn carried(&self, volume: VolumeId, session: SessionId) -> Option<Carried> {
        self.carried(volume, session)
    }

    fn take_trips(&mut self, volume: VolumeHandle) -> Option<(VolumeId, Trips)> {
        self.take_trips(volume)
    }

    fn device_load(&self) -> DeviceLoad {
        let mut load = DeviceLoad::default();
        for (_, is_up, in_flight, queued) in self.device_load() {
            *(if is_up { &mut load.up } else { &mut load.down }) += 1;
            load.in_flight += in_flight;
            load.queued += queued;
        }
        load
    }

    fn take_ahead_bytes(&mut self) -> AheadBytes {
        self.take_ahead_bytes()
    }

    fn take_written_back_blocks(&mut self) -> u64 {
        self.take_written_back_blocks()
    }

    fn take_throttled(&mut self) -> u64 {
        self.take_throttled()
    }
}

/// How it stands with the devices of a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeviceLoad {
    /// Devices whose connection stands.
    pub up: usize,
    /// Devices that can't be reached.
    pub down: usize,
    /// Requests on their way.
    pub in_flight: usize,
    /// Requests that wait for room on a connection.
    pub queued: usize,
}

#[cfg(test)]
mod tests;
