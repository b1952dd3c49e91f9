//! The input events and output effects of a [`Gate`](super::Gate), which decides which guest may use a volume.

use cairn_proto::guests::{Claim, Guest, Ruling};
use cairn_proto::ids::{Generation, GuestName, GuestTurn, RingPosition};

use crate::core::api::MetaError;
use crate::volume::api::{VolumeError, VolumeOp};

/// Identifies one connection of a guest, or one volume handle of the library. Later sessions have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SessionId(pub u64);

/// The policy by which a session obtains access to the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimMode {
    /// A named guest on a Unix socket. It may read while another guest owns the disk (D5).
    Local,
    /// A named guest over TCP. Each of its connections claims the disk separately (D4).
    Remote,
    /// The library, or a guest without a name. Its first operation takes the disk.
    Direct,
    /// An administrative command that writes. It takes the disk only if no guest is using it (D3).
    Command,
    /// A block device of the host. It claims the disk immediately, and keeps the volume attached (D7, D8).
    Device(PlugPolicy),
}

/// The policy by which a host block device obtains its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlugPolicy {
    /// A new device. It never takes the disk from a live guest (D7), but may read alongside another instance of the
    /// same VM during migration (D8).
    New,
    /// The device takes the disk from any current guest.
    Forced,
    /// The device was served in an earlier session, and gets the disk only if the metadata servers still record it as
    /// the user.
    Resumed,
    /// The device only reads, and never takes the disk from its holder.
    ReadOnly,
}

/// The state of a host block device's access to its volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeviceState {
    /// The device's requests wait for the metadata servers.
    Waiting,
    /// The device serves I/O: it owns the disk, or is read-only.
    Serving,
    /// The device reads while another instance of the same VM owns the disk. Its first write takes the disk (D8).
    Following,
    /// The new device was refused because a live guest keeps the disk (D7). The message names that guest and gives
    /// advice. This state is final.
    Busy(String),
    /// All requests of the device fail, for the given reason. This state is final.
    Lost(String),
}

impl DeviceState {
    /// Returns the name of the state in command output.
    pub fn as_str(&self) -> &'static str {
        match self {
            DeviceState::Waiting => "waiting",
            DeviceState::Serving => "serving",
            DeviceState::Following => "following",
            DeviceState::Busy(_) | DeviceState::Lost(_) => "lost",
        }
    }
}

/// The description of a new guest session.
#[derive(Clone, Debug)]
pub struct Arrival {
    /// The guest to which the session belongs.
    pub guest: Guest,
    /// The policy by which the session obtains the disk.
    pub mode: ClaimMode,
    /// The volume's guest turn (its count of grants to guests), as fetched before the guest could send a request.
    pub turn: GuestTurn,
    /// Whether a marker file records the guest as a reader; see [`GuestAction::Mark`].
    pub is_marked: bool,
    /// The starting position of the guest's vhost-user rings; `None` if they start at zero (D6).
    pub rings: Option<RingPosition>,
}

/// The access state of a session that is handed from one process of an export to its successor (D9).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TakeoverState {
    /// Whether all operations of the session fail.
    pub is_refused: bool,
    /// Whether the session owns the disk, as far as the old process knows.
    pub has_disk: bool,
    /// The only guest turn in which the session may claim the disk; `None` if unrestricted.
    pub turn: Option<GuestTurn>,
}

/// The access to the disk that an operation requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredAccess {
    /// No access rights are needed: the operation is a flush, or a probe (a read without an attachment).
    Nothing,
    /// The operation needs the right to read.
    Read,
    /// The operation needs ownership of the disk.
    Write,
}

impl RequiredAccess {
    /// Returns the access that `op` requires.
    pub fn of(op: &VolumeOp, is_probe: bool) -> RequiredAccess {
        match op {
            VolumeOp::Write { .. } | VolumeOp::Discard { .. } | VolumeOp::WriteZeroes { .. } => RequiredAccess::Write,
            VolumeOp::Read { .. } | VolumeOp::BlockStatus { .. } | VolumeOp::Changes { .. } if !is_probe => {
                RequiredAccess::Read
            }
            _ => RequiredAccess::Nothing,
        }
    }
}

/// An event from the driver about the guests of a volume.
#[derive(Clone, Debug)]
pub enum GuestEvent {
    /// A guest session has begun.
    Arrived(SessionId, Arrival),
    /// The session that has just arrived was handed over by the export's previous process.
    TransferredIn(SessionId, TakeoverState),
    /// The session was handed over to the export's next process.
    TransferredOut(SessionId),
    /// A guest session has ended.
    Left {
        /// The session that has ended.
        session: SessionId,
        /// Whether the guest ended the session deliberately, giving up the disk (D2).
        clean_exit: bool,
    },
    /// A session has ended after its guest stopped all its vhost-user rings (D6).
    Stopped {
        /// The session that has ended.
        session: SessionId,
        /// The position at which the guest's rings stopped.
        rings: Option<RingPosition>,
        /// Whether the guest is being migrated and may return; if so, [`GuestAction::HandedOver`] follows. Otherwise
        /// the guest has given up the disk.
        is_handover: bool,
    },
    /// The process of the guest with this name has exited.
    Ended(GuestName),
    /// The metadata servers' response to a [`GuestAction::Claim`].
    Ruling(Result<Ruling, MetaError>),
    /// The marker file requested by [`GuestAction::Mark`] was created.
    Marked(GuestName),
}

/// An action that a volume's gate asks the driver to perform.
#[derive(Clone, Debug)]
pub enum GuestAction {
    /// Send a guest's claim to the metadata servers, and deliver exactly one [`GuestEvent::Ruling`]. A volume has at
    /// most one claim in flight.
    Claim(Claim),
    /// Close this session's connection without responding to its requests (D4).
    Close(SessionId),
    /// Notify the session that the metadata servers have recorded its migration handover, or need no record of it.
    HandedOver(SessionId),
    /// Notify the session of a block device that its state has changed.
    Device(SessionId, DeviceState),
    /// Watch the guest's process with this id, and deliver `GuestEvent::Ended` when it exits.
    Watch(GuestName, u32),
    /// Create a marker file that tells the export's next run that this process reads alongside another guest. Used when
    /// the metadata servers are unresponsive.
    Mark(GuestName, u32),
    /// Remove the marker file that `Mark` created for this guest.
    Unmark(GuestName),
    /// Log a warning.
    Warn(String),
}

/// An output of the gate, to be executed in the order returned. `T` is the caller's operation type.
#[derive(Clone, Debug)]
pub enum Effect<T> {
    /// Start the operation. If it has [`RequiredAccess::Write`], call [`Gate::written`](super::Gate::written) when it has ended.
    Start(SessionId, RequiredAccess, T),
    /// Fail the operation with this error.
    Fail(T, VolumeError),
    /// Attach the volume. Then call [`Gate::attached`](super::Gate::attached), or
    /// [`Gate::detached`](super::Gate::detached) if the metadata servers refuse.
    Attach {
        /// The attachment may be granted only while the volume's guest turn has this value.
        turn: GuestTurn,
        /// If the volume is already attached with this generation, that attachment can be reused.
        held: Option<Generation>,
    },
    /// End the attachment, because the metadata servers have another holder on record.
    Fence,
    /// Pass this action on to the driver.
    Driver(GuestAction),
}
