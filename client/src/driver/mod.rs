//! The driver: a thread that runs the client's [core](crate::core) and its [frontends](crate::frontend), and owns the
//! sockets to devices. An export has several such threads, each with its own core and volumes.
//!
//! All decisions are made in the core, without I/O. The driver performs the I/O: an epoll loop over non-blocking
//! sockets, vectored reads directly into block-aligned memory, vectored writes of queued frames, and deadlines on a
//! clock that keeps running during suspend. Work that may block (metadata requests, host name lookups) is sent to the
//! tokio runtime through a bounded channel. Its results return through a mailbox that wakes the thread. With
//! TLS, `helpers` borrow a connection's `transport` for long frames.
//!
//! Reading order: `thread` (the loop), `frontends` and `context` (the guest side), `nodes`, `channels` and
//! `dedicated` (the device side), `volumes` (open volumes and their users), `meta`, `unlock` and `mailbox` (work on
//! other threads), [`library`] (the frontend for programs). `sessions` and `host` identify guests. `running` starts the
//! threads; `peers` and `directory` are their only shared state, besides the counters of the
//! [window](crate::core::window).

pub mod library;
pub mod limits;
pub mod socket;
#[cfg(any(test, debug_assertions, feature = "testing"))]
pub mod testing;

mod bulk;
mod channels;
pub(crate) mod context;
mod dedicated;
mod directory;
mod frontends;
mod host;
mod keyring;
mod lanes;
mod load;
mod loss;
pub(crate) mod mailbox;
pub(crate) mod meta;
mod metrics;
mod monitor;
mod nodes;
mod peers;
mod running;
mod sessions;
mod snapshots;
mod stalls;
mod thread;
mod transport;
mod unlock;
mod volume_metrics;
pub(crate) mod volumes;

use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;
use host::own_process;
pub use host::{QemuProcess, has_ended, has_guest_ended, qemu_options};
pub(crate) use mailbox::RepairOutcome;
pub use meta::OpenError;
pub(crate) use meta::describe_id;
#[cfg(any(test, debug_assertions, feature = "testing"))]
pub(crate) use running::spawn;
pub use running::{DriverHandle, Settings, StartError, ThreadDied};
pub use stalls::StalledVolumes;
pub use thread::ShutdownSummary;

use crate::core::api::{Action, Event, VolumeHandle};
use crate::core::{ClientCore, LatencyStats};
use crate::fencing::api::{SessionId, TakeoverState};
use crate::volume::api::{OpId, ReadAheadBytes, VolumeOp, Waiver};

/// The state machine that a driver thread runs: [`ClientCore`], or a mock in tests.
pub trait Core: Send + 'static {
    /// Processes one event at time `now`.
    fn handle(&mut self, now: Time, event: Event);
    /// Runs expired timers. Called at or after the time returned by [`poll_timeout`](Core::poll_timeout).
    fn handle_timeout(&mut self, now: Time);
    /// Returns the next action that the driver must execute, if any.
    fn poll_action(&mut self) -> Option<Action>;
    /// Returns the time at which `handle_timeout` should next be called, if any.
    fn poll_timeout(&self) -> Option<Time>;
    /// Returns whether the volume's frontends may submit more operations. If not, they wait for the next reply.
    fn has_room(&self, volume: VolumeHandle) -> bool;
    /// Returns whether this client has permanently lost or been refused write access to the volume, so that all
    /// operations fail until the volume is reopened.
    fn has_ended(&self, volume: VolumeHandle) -> bool;
    /// Returns whether any attached volume still uses an access token signed by the cluster signing key that is being
    /// retired.
    fn needs_old_root(&self) -> bool;
    /// The size of an open volume, in bytes.
    fn size(&self, volume: VolumeHandle) -> Option<u64>;
    /// Returns the state that a new export process needs to continue serving a guest session. See
    /// [`Gate::takeover_state`](crate::fencing::Gate::takeover_state).
    fn takeover_state(&self, _volume: VolumeId, _session: SessionId) -> Option<TakeoverState> {
        Some(TakeoverState::default())
    }
    /// Returns whether any pending operation of the volume has been refused for lack of space.
    fn lacks_space(&self, _volume: VolumeHandle) -> bool {
        false
    }
    /// Returns the pending operations of the volume that have been refused for lack of space.
    fn waiting_writes(&self, _volume: VolumeHandle) -> Vec<(OpId, VolumeOp)> {
        Vec::new()
    }
    /// Returns and resets the latency statistics of an attached volume.
    fn take_latency_stats(&mut self, _volume: VolumeHandle) -> Option<(VolumeId, LatencyStats)> {
        None
    }
    /// Lets the operations that are queued for a volume exceed its rate limits.
    fn waive_limits(&mut self, _now: Time, _volume: VolumeHandle, _waiver: Waiver) {}
    /// Returns the counts of device connections and requests, for metrics.
    fn device_load(&self) -> DeviceLoad;
    /// Returns and resets the counts of bytes read ahead and used, for metrics.
    fn take_read_ahead_bytes(&mut self) -> ReadAheadBytes;
    /// Returns and resets, for metrics, the number of blocks that reads have written back to the replicas. A read that
    /// is served before the replicas have been compared does this, so that later reads can't return older data (rule
    /// 70).
    fn take_written_back_blocks(&mut self) -> u64;
    /// Returns and resets the number of operations delayed by rate limits, for metrics.
    fn take_throttled(&mut self) -> u64;
    /// Returns and resets the number of requests that have waited for the export's window, for metrics.
    fn take_window_waits(&mut self) -> u64 {
        0
    }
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

    fn has_ended(&self, volume: VolumeHandle) -> bool {
        self.has_ended(volume)
    }

    fn needs_old_root(&self) -> bool {
        self.needs_old_root()
    }

    fn size(&self, volume: VolumeHandle) -> Option<u64> {
        self.size(volume)
    }

    fn takeover_state(&self, volume: VolumeId, session: SessionId) -> Option<TakeoverState> {
        self.takeover_state(volume, session)
    }

    fn lacks_space(&self, volume: VolumeHandle) -> bool {
        self.lacks_space(volume)
    }

    fn waiting_writes(&self, volume: VolumeHandle) -> Vec<(OpId, VolumeOp)> {
        self.waiting_writes(volume)
    }

    fn take_latency_stats(&mut self, volume: VolumeHandle) -> Option<(VolumeId, LatencyStats)> {
        self.take_latency_stats(volume)
    }

    fn waive_limits(&mut self, now: Time, volume: VolumeHandle, waiver: Waiver) {
        self.waive_limits(now, volume, waiver);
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

    fn take_read_ahead_bytes(&mut self) -> ReadAheadBytes {
        self.take_read_ahead_bytes()
    }

    fn take_written_back_blocks(&mut self) -> u64 {
        self.take_written_back_blocks()
    }

    fn take_throttled(&mut self) -> u64 {
        self.take_throttled()
    }

    fn take_window_waits(&mut self) -> u64 {
        self.take_window_waits()
    }
}

/// Counts of a client's device connections and of the requests on them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeviceLoad {
    /// Number of connected devices.
    pub up: usize,
    /// Number of devices that are not connected.
    pub down: usize,
    /// Number of requests in flight.
    pub in_flight: usize,
    /// Number of requests queued by flow control.
    pub queued: usize,
}

#[cfg(test)]
mod tests;
