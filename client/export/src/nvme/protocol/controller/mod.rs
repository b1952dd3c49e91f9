//! A controller: the admin queue and the I/O queues that connect one host to one subsystem.
//!
//! Invariants:
//!
//! 1. Each command gets one completion, unless its queue ends.
//! 2. The admin queue never waits for I/O, so keep-alives and challenges pass while the volume is unavailable.
//! 3. The I/O queues end together. No challenge is confirmed afterwards (rule NV3).
//!
//! Reading order: this file, `admin`, `events` (asynchronous events and challenges), `request` (the meaning of I/O
//! commands), `io` (their order and memory).

mod admin;
mod events;
mod io;
mod request;

use std::time::Duration;

use cairn_client::frontend::{Challenge, PathNotice};
use cairn_client::volume::api::{VolumeError, VolumeOp, VolumeReply};
use cairn_proto::identity::DiskIdentity;
use cairn_proto::time::Time;

use self::admin::Settings;
use self::events::AsyncEvents;
use self::io::IoQueues;
use super::handshake::ConnectRequest;
use super::limits::{DISCOVERY_TRANSFER_BYTES_MAX, KEEP_ALIVE_GRACE, SHUTDOWN_TIMEOUT, TRANSFER_BYTES_MAX};
use super::logs::DiscoveryEntry;
use super::pdu::Termination;
use super::queue::{Input, Queue};

/// The subsystem to which a controller belongs.
#[derive(Clone, Debug)]
pub enum Subsystem {
    /// The discovery subsystem, with the paths that this host may see.
    Discovery(Vec<DiscoveryEntry>),
    /// A volume.
    Volume {
        /// The volume's identity.
        id: DiskIdentity,
        /// The volume's size.
        size_bytes: u64,
    },
}

impl Subsystem {
    pub(super) fn transfer_bytes_max(&self) -> usize {
        match self {
            Subsystem::Discovery(_) => DISCOVERY_TRANSFER_BYTES_MAX,
            Subsystem::Volume { .. } => TRANSFER_BYTES_MAX,
        }
    }
}

/// Matches the result of an operation to its command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestToken(pub usize);

/// An output of a controller.
#[derive(Debug)]
pub enum ControllerEvent {
    /// Execute the operation, and pass its result to [`Controller::complete`].
    Submit(RequestToken, VolumeOp),
    /// Memory was reserved for the data of a command. Check again whether there is room for more.
    Reserved,
    /// The host has responded to this challenge.
    Responded(Challenge),
    /// The host has disabled the controller, or has disconnected a queue. Send the outboxes, and call
    /// [`Controller::end_io`].
    Disabled,
}

/// The state of one controller. The owner moves bytes between the sockets and the [queues](Self::queue), and calls
/// [`poll`](Self::poll) until it returns `None` after each input, result or write to a socket.
pub struct Controller {
    id: u16,
    host_id: [u8; 16],
    subsystem: Subsystem,
    admin: Queue,
    io: IoQueues,
    settings: Settings,
    events: AsyncEvents,
    keep_alive: Duration,
    /// Time of the last admin command.
    heard_at: Time,
    /// Time at which the I/O queues have ended.
    io_ended_at: Option<Time>,
}

impl Controller {
    /// Creates the controller for the established admin queue `admin`.
    pub fn new(now: Time, admin: Queue, request: &ConnectRequest, subsystem: Subsystem) -> Controller {
        Controller {
            id: request.controller,
            host_id: request.host_id,
            subsystem,
            admin,
            io: IoQueues::default(),
            settings: Settings::default(),
            events: AsyncEvents::default(),
            keep_alive: request.keep_alive,
            heard_at: now,
            io_ended_at: None,
        }
    }

    /// Adds an established I/O queue. Returns false, and drops it, if its id is taken or the controller is not enabled.
    pub fn add_queue(&mut self, queue: Queue) -> bool {
        let is_volume = matches!(self.subsystem, Subsystem::Volume { .. });
        is_volume && self.settings.is_ready() && self.io_ended_at.is_none() && self.io.add(queue)
    }

    /// Returns the transport of the queue `id`, if there is one.
    pub fn queue(&mut self, id: u16) -> Option<&mut Queue> {
        match id {
            0 => Some(&mut self.admin),
            _ => self.io.queue(id),
        }
    }

    /// Processes input up to the next event. No further I/O command is started unless `has_room`.
    ///
    /// # Errors
    /// The host has violated the transport protocol. Send the outboxes, and close all connections.
    pub fn poll(&mut self, now: Time, has_room: bool) -> Result<Option<ControllerEvent>, Termination> {
        while let Some(Input::Command(command)) = self.admin.next_input()? {
            self.heard_at = now;
            let event = self.handle_admin(&command);
            self.events.deliver(&mut self.admin);
            if event.is_some() && self.io_ended_at.is_none() {
                return Ok(event);
            }
        }
        match self.subsystem {
            Subsystem::Volume { size_bytes, .. } => self.io.poll(now, size_bytes, has_room),
            Subsystem::Discovery(_) => Ok(None),
        }
    }

    /// Stops or resumes the submission of operations. A host could otherwise keep the controller
    /// [executing](Self::is_executing) for a long time, with late data or with a large deallocation.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.io.is_paused = is_paused;
    }

    /// Delivers the result of a submitted operation.
    pub fn complete(&mut self, token: RequestToken, result: Result<VolumeReply, VolumeError>) {
        if self.io_ended_at.is_none() {
            self.io.complete(token, result);
        }
    }

    /// Drops all I/O queues with their commands, for good. Call it when any of them has ended.
    pub fn end_io(&mut self, now: Time) {
        self.io = IoQueues::default();
        self.io_ended_at.get_or_insert(now);
    }

    /// Passes a notice of the volume's gate on to the host.
    pub fn notify(&mut self, notice: PathNotice) {
        self.events.notify(notice);
        self.events.deliver(&mut self.admin);
    }

    /// Raises the volume's size to `bytes`, and notifies the host. A smaller size is ignored.
    pub fn grow(&mut self, bytes: u64) {
        if let Subsystem::Volume { size_bytes, .. } = &mut self.subsystem
            && bytes > *size_bytes
        {
            *size_bytes = bytes;
            if self.settings.is_ready() {
                self.events.note_growth();
                self.events.deliver(&mut self.admin);
            }
        }
    }

    /// Runs the timers; call it several times a second. Returns false if the controller has expired.
    pub fn tick(&mut self, now: Time) -> bool {
        self.io.expire_fused(now);
        let is_silent = !self.keep_alive.is_zero() && now > self.heard_at + self.keep_alive + KEEP_ALIVE_GRACE;
        !is_silent && self.io_ended_at.is_none_or(|at| now < at + SHUTDOWN_TIMEOUT)
    }

    /// Returns whether the host is told to prefer this controller.
    pub fn is_optimized(&self) -> bool {
        self.events.is_optimized
    }

    /// Returns whether the host has responded to a challenge, and this controller has been optimized ever since.
    pub fn is_active(&self) -> bool {
        self.events.is_optimized && self.events.has_responded
    }

    /// Returns whether no I/O command is started, and all responses to I/O commands are sent.
    pub fn is_idle(&self) -> bool {
        self.io.is_idle()
    }

    /// Returns whether the result of an operation is awaited.
    pub fn is_executing(&self) -> bool {
        self.io.is_executing()
    }

    /// Returns the number of bytes that the controller buffers or has reserved for data.
    pub fn held_bytes(&self) -> u64 {
        self.admin.unsent_bytes() + self.io.held_bytes()
    }
}
