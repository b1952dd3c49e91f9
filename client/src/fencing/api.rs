//! What a [`Gate`](super::Gate) is told, and what it wants done.

use cairn_proto::guests::{Claim, Guest, Ruling};
use cairn_proto::ids::{Generation, GuestName, GuestTurn, RingPosition};

use crate::core::api::MetaError;
use crate::volume::api::{VolumeError, VolumeOp};

/// One connection of a guest, or one volume handle of the library. Later sessions have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SessionId(pub u64);

/// How a session gets the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimMode {
    /// A named guest on a Unix socket. It may read beside another guest (D5).
    Local,
    /// A named guest over TCP. Each connection claims for itself (D4).
    Remote,
    /// The library, or a guest without a name. Its first operation takes the disk.
    Direct,
    /// A command that writes. It takes only a disk that is not in use (D3).
    Command,
    /// A block device of the host. It claims at once, and keeps the volume attached (D7, D8).
    Device(Plug),
}

/// How a block device comes to its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Plug {
    /// It takes the disk from no living guest (D7), and follows one of its own family (D8).
    New,
    /// It takes the disk from whoever has it.
    Forced,
    /// It was served in an earlier session, and gets only what meta still knows as its own.
    Resumed,
    /// It reads by probes, and takes nothing.
    ReadOnly,
}

/// How a block device is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeviceState {
    /// Its requests wait for meta.
    Waiting,
    /// It has the disk, or is read-only.
    Serving,
    /// It reads by probes. Its first write takes the disk (D8).
    Following,
    /// It is new, and a living guest keeps the disk (D7). The words say who, and what to do. This is final.
    Busy(String),
    /// All its requests fail, for this reason. This is final.
    Lost(String),
}

impl DeviceState {
    /// What commands call it.
    pub fn as_str(&self) -> &'static str {
        match self {
            DeviceState::Waiting => "waiting",
            DeviceState::Serving => "serving",
            DeviceState::Following => "following",
            DeviceState::Busy(_) | DeviceState::Lost(_) => "lost",
        }
    }
}

/// A new session.
#[derive(Clone, Debug)]
pub struct Arrival {
    /// Whose it is.
    pub guest: Guest,
    /// How it gets the disk.
    pub mode: ClaimMode,
    /// A turn that meta named before the guest could send a request.
    pub turn: GuestTurn,
    /// Whether the guest has a mark: see [`GuestAction::Mark`].
    pub is_marked: bool,
    /// Where its rings begin, if not at zero (D6).
    pub rings: Option<RingPosition>,
}

/// The standing of a session that goes from one run of its export to the next (D9).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Carried {
    /// All its operations fail.
    pub is_refused: bool,
    /// It has the disk, as far as its run knows.
    pub has_disk: bool,
    /// It may claim only in this turn.
    pub turn: Option<GuestTurn>,
}

/// What an operation needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    /// Nothing: it is a probe or a flush.
    Nothing,
    /// The right to read.
    Read,
    /// The disk.
    Write,
}

impl Need {
    /// What this operation needs.
    pub fn of(op: &VolumeOp, is_probe: bool) -> Need {
        match op {
            VolumeOp::Write { .. } | VolumeOp::Discard { .. } | VolumeOp::WriteZeroes { .. } => Need::Write,
            VolumeOp::Read { .. } | VolumeOp::BlockStatus { .. } | VolumeOp::Changes { .. } if !is_probe => Need::Read,
            _ => Need::Nothing,
        }
    }
}

/// What the driver tells about the guests of a volume.
#[derive(Clone, Debug)]
pub enum GuestEvent {
    /// A session begins.
    Arrived(SessionId, Arrival),
    /// The session that has just arrived comes from the former run.
    CarriedIn(SessionId, Carried),
    /// A session goes on in the next run.
    CarriedOut(SessionId),
    /// A session has ended.
    Left {
        /// Which one.
        session: SessionId,
        /// Whether the guest ended it on purpose (D2).
        said_goodbye: bool,
    },
    /// A session has ended after its guest had stopped all its rings (D6).
    Stopped {
        /// Which one.
        session: SessionId,
        /// Where the rings stand.
        rings: Option<RingPosition>,
        /// The guest is migrated, and may come back. [`GuestAction::HandedOver`] follows. Otherwise this is a goodbye.
        is_handover: bool,
    },
    /// The process of this name has ended.
    Ended(GuestName),
    /// The answer to [`GuestAction::Claim`].
    Ruled(Result<Ruling, MetaError>),
    /// [`GuestAction::Mark`] has succeeded.
    Marked(GuestName),
}

/// What the driver is to do for the guests of a volume.
#[derive(Clone, Debug)]
pub enum GuestAction {
    /// Ask meta, and answer with exactly one [`GuestEvent::Ruled`]. A volume has one claim in flight at a time.
    Claim(Claim),
    /// Close this connection without an answer (D4).
    Close(SessionId),
    /// Meta has heard the handover of this session, or need not hear it.
    HandedOver(SessionId),
    /// The state of this block device has changed.
    Device(SessionId, DeviceState),
    /// Tell when this process has ended.
    Watch(GuestName, u32),
    /// Meta is silent. Leave word for the export's next run that this process reads beside another guest.
    Mark(GuestName, u32),
    /// Remove that mark.
    Unmark(GuestName),
    /// Log a warning.
    Warn(String),
}

/// What the gate wants done, in this order. `T` is the caller's operation.
#[derive(Clone, Debug)]
pub enum Effect<T> {
    /// Start the operation. Tell [`Gate::written`](super::Gate::written) when one with [`Need::Write`] has ended.
    Start(SessionId, Need, T),
    /// End the operation with this error.
    Fail(T, VolumeError),
    /// Get an attachment. Then tell [`Gate::attached`](super::Gate::attached), or
    /// [`Gate::detached`](super::Gate::detached) if meta refuses it.
    Attach {
        /// Meta must grant it in this turn only.
        turn: GuestTurn,
        /// An attachment of this generation will do.
        held: Option<Generation>,
    },
    /// End the attachment: meta knows another holder.
    Fence,
    /// For the driver.
    Driver(GuestAction),
}
