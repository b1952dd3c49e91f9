//! The way in for guests: NBD, vhost-user, the library, and whatever comes next.
//!
//! A [`Frontend`] owns one connection or one listener, and borrows the rest through its [`Context`]. It runs on a
//! thread of the [driver](crate::driver), so it must never block. A connection goes through these steps:
//!
//! 1. [`Context::describe`] finds the volume, asks [`Frontend::may_open`], and gets the key of an encrypted volume.
//! 2. [`Context::open`] moves the frontend to the volume's thread, and opens the volume there.
//! 3. [`Context::begin_session`] tells the [fencing](crate::fencing) which guest this is.
//! 4. While [`Context::has_room`], it [submits](Context::submit). Each result comes to [`Frontend::complete`].
//! 5. It returns [`Flow::Close`]. The driver ends its session, and closes the volume behind its last user.
//!
//! `examples/toy.rs` is a whole frontend.

use std::any::Any;
use std::io;

use cairn_proto::ids::{GuestName, Layer, RingPosition, VolumeId};
pub use mio::Interest;
pub use mio::event::Event as FileEvent;

use crate::core::api::{MetaError, VolumeDescription};
use crate::driver::OpenError;
pub use crate::driver::context::Context;
pub use crate::driver::mailbox::{Address, Waiter};
pub use crate::driver::meta::snapshots::{Base, Bases};
pub use crate::driver::volumes::{DiskId, disk_id};
pub use crate::fencing::api::{DeviceState, Plug};
use crate::volume::api::{VolumeError, VolumeOp, VolumeReply};

/// One connection of a guest, with at most one open volume; or a listener that [adds](Context::add) such connections.
pub trait Frontend: Send + 'static {
    /// Called once, before all else. The place to [watch](Context::watch) files.
    ///
    /// # Errors
    /// The frontend is dropped, and whoever added it gets the error.
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()>;

    /// Acts on an event.
    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow;

    /// Takes the result of an operation. A write is durable by now. [`Event::Resume`] follows a batch of results, so
    /// that their answers can share one system call.
    fn complete(&mut self, _tag: Tag, _result: Result<VolumeReply, VolumeError>) {}

    /// Whether the guest may open this volume. If not, it is [not found](OpenError::NotFound), and no key is fetched.
    fn may_open(&self, _volume: &VolumeDescription) -> bool {
        false
    }

    /// Notes what the kernel reports of a watched file. [`Event::Turn`] follows.
    fn note(&mut self, _file: usize, _event: &FileEvent) {}

    /// Whether it wants a turn that no file will report. Called only after [`Context::keep_polling`].
    fn poll(&self) -> bool {
        false
    }

    /// Polling ends. After one last [`poll`](Self::poll), only a file can wake the frontend.
    fn rest(&mut self) {}
}

/// Pairs a result with its request. The frontend chooses it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tag(pub usize);

/// What a frontend is told.
#[derive(Debug)]
pub enum Event {
    /// It may take a bounded number of new requests. Then the other frontends have their turn.
    Turn,
    /// It may go on with what it has: results have come, there is room again, or the [drain](Context::is_draining) has
    /// begun.
    Resume,
    /// Comes every [`DEADLINE_CHECK`](crate::driver::limits::DEADLINE_CHECK).
    Tick,
    /// The answer to [`Context::describe`].
    Described(Result<Box<VolumeDescription>, OpenError>),
    /// The answer to [`Context::open`].
    Opened(Result<Box<VolumeDescription>, OpenError>),
    /// The answer to [`Context::list`]: volumes and snapshots, with the id of the volume.
    Listed(Result<Vec<(String, VolumeId)>, MetaError>),
    /// The answer to [`Context::list_bases`].
    Bases(Tag, Result<Bases, MetaError>),
    /// Meta has noted the handover with which the last session ended.
    HandedOver,
    /// The state of the [block device](Context::begin_device) has changed.
    Device(DeviceState),
    /// Another thread of this process wants an operation done. Unlike a message, it costs no allocation.
    Request(VolumeOp, Waiter),
    /// From [`Address::send`].
    Message(Box<dyn Any + Send>),
    /// The driver closes the frontend after this event, whatever it returns.
    Close(Cause),
}

/// Why the driver closes a frontend.
#[derive(Debug)]
pub enum Cause {
    /// The time for the drain is over. Open requests get no answer, so that the guest repeats them.
    Shutdown,
    /// A newer connection of the same guest has got the volume (rule D4).
    Outdated,
    /// Its files can't move to the volume's thread.
    Io(io::Error),
}

/// What a frontend wants next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Flow {
    /// Nothing until the next event.
    Wait,
    /// Another [turn](Event::Turn).
    Again,
    /// It is over. Results that are still to come are dropped.
    Close,
}

/// How [`Context::describe`] finds a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lookup {
    /// By its name. While meta does not answer, an open volume of that name will do.
    NameOrOpen,
    /// By its name, and only with an answer of meta.
    Name,
    /// By this id, whatever its name is now.
    Id(VolumeId),
    /// As [`Lookup::Id`], but a volume in the trash is not found.
    LiveId(VolumeId),
    /// The snapshot with this layer, whatever its name is now.
    Snapshot(VolumeId, Layer),
}

/// A block device of the host as a guest (rules D7 and D8).
#[derive(Clone, Debug)]
pub struct BlockDevice {
    /// Drawn when the device is made. It is never used again after the goodbye.
    pub name: GuestName,
    /// Names one run of a VM over all its migrations.
    pub family: Option<String>,
    /// How it comes to the disk.
    pub plug: Plug,
    /// What the platform calls this host. Refusals of other devices show it.
    pub node: Option<String>,
}

/// How a session ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Departure {
    /// The connection is gone, and the guest may come back.
    Lost,
    /// The connection goes on in another process of the export (rule D9).
    Carried,
    /// The guest has given the disk up on purpose (rule D2).
    Goodbye,
    /// The guest has stopped all its rings (rule D6).
    Stopped {
        /// Where they stand.
        rings: Option<RingPosition>,
        /// The guest is migrated, and [`Event::HandedOver`] follows. Otherwise this is a goodbye.
        is_handover: bool,
    },
}
