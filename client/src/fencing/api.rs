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
    /// A named guest that connects over TCP. Each of its connections asks the metadata servers for the disk separately,
    /// so that a stale connection can't replay old writes (D4).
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
    /// The block device has been served before, and now asks for the disk again. It gets the disk only if the metadata
    /// servers still record it as the volume's guest, so it never displaces another guest.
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
    /// The volume's guest turn (the number of times it has been granted to a guest), as fetched before this guest could
    /// send a request. A later change shows that another guest has had the disk since.
    pub turn: GuestTurn,
    /// Whether a local marker file records that this guest has read the volume while another guest owned it; see
    /// [`GuestAction::Mark`].
    pub is_marked: bool,
    /// The position at which the guest's vhost-user request queues (rings) start; `None` if they start at zero. A
    /// non-zero position marks the target of a live migration, which gets the disk only if the source stopped at that
    /// position (D6).
    pub rings: Option<RingPosition>,
}

/// The access state of a session that is handed from one process of an export to its successor (D9).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TakeoverState {
    /// Whether all operations of the session fail.
    pub is_refused: bool,
    /// Whether the session owns the disk, as far as the old process knows.
    pub has_disk: bool,
    /// The volume's guest turn (its count of grants to guests) that must still be current for the new process to claim
    /// the disk for this session. A different count means that another guest has had the disk. `None` if there is no
    /// such restriction.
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
    /// A session has ended after its guest stopped all its vhost-user request queues (rings), for a shutdown or a live
    /// migration (D6).
    Stopped {
        /// The session that has ended.
        session: SessionId,
        /// The position at which the guest's vhost-user request queues (rings) stopped. The target of a live migration
        /// must start from this position.
        rings: Option<RingPosition>,
        /// Whether the guest is being migrated and may return; if so, [`GuestAction::HandedOver`] follows. Otherwise
        /// the guest has given up the disk.
        is_handover: bool,
    },
    /// The process of the guest with this name has exited.
    Ended(GuestName),
    /// The metadata servers' decision on whether a guest may use the disk, in response to a [`GuestAction::Claim`].
    Ruling(Result<Ruling, MetaError>),
    /// The local marker file that [`GuestAction::Mark`] requested for this guest was created, so the guest may read
    /// while another guest owns the disk.
    Marked(GuestName),
}

/// An action that a volume's gate (the state machine that decides which guest may use the volume) asks the driver to
/// perform.
#[derive(Clone, Debug)]
pub enum GuestAction {
    /// Send the metadata servers a guest's claim (a request to use the disk, or a notice that the guest has left), and
    /// deliver their response as exactly one [`GuestEvent::Ruling`]. A volume has at most one claim in flight.
    Claim(Claim),
    /// Close this session's connection without responding to its requests. Its guest has moved on to a newer
    /// connection, so the old requests must not be executed (D4).
    Close(SessionId),
    /// Notify the session of a live migration's source that the metadata servers have recorded where its request queues
    /// stopped (the handover), or need no such record. The migration's target can then get the disk.
    HandedOver(SessionId),
    /// Notify the session of a block device that its state has changed.
    Device(SessionId, DeviceState),
    /// Watch the guest's process with this id, and deliver `GuestEvent::Ended` when it exits.
    Watch(GuestName, u32),
    /// Create a local marker file recording that this guest, with this process id, reads the volume while another guest
    /// owns it. Used when the metadata servers are too slow to record that. After a restart, the export refuses a
    /// marked guest, whose reads may be stale.
    Mark(GuestName, u32),
    /// Remove the local marker file that recorded this guest as reading the volume while another guest owned it.
    Unmark(GuestName),
    /// Log a warning.
    Warn(String),
}

/// An output of the gate (the state machine that decides which guest may use a volume), to be executed in the order
/// returned. `T` is the caller's operation type.
#[derive(Clone, Debug)]
pub enum Effect<T> {
    /// Start the operation. If it has [`RequiredAccess::Write`], call [`Gate::written`](super::Gate::written) when it has ended.
    Start(SessionId, RequiredAccess, T),
    /// Fail the operation with this error.
    Fail(T, VolumeError),
    /// Attach the volume. Then call [`Gate::attached`](super::Gate::attached), or
    /// [`Gate::detached`](super::Gate::detached) if the metadata servers refuse.
    Attach {
        /// The volume's guest turn (its count of grants to guests) when the guest was granted the disk. The attachment
        /// may be granted only while that count is unchanged, so that a late request can't displace a newer guest.
        turn: GuestTurn,
        /// If the volume is already attached with this generation, that attachment can be reused.
        held: Option<Generation>,
    },
    /// End the attachment, because the metadata servers have another holder on record.
    Fence,
    /// Pass this action on to the driver.
    Driver(GuestAction),
}
