//! The input events and output effects of a [`Gate`](super::Gate), which decides which guest may use a volume.

use cairn_proto::guests::{Claim, ClaimTerms, Guest, Ruling};
use cairn_proto::ids::{ClusterIncarnation, Generation, GuestName, GuestTurn, RingPosition};

use crate::core::api::MetaError;
use crate::volume::api::{VolumeError, VolumeOp};

/// Identifies one connection of a guest, or one volume handle of the library. Later sessions have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SessionId(pub u64);

/// The policy by which a session obtains access to the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimMode {
    /// A VM with a known identity that connects over a Unix socket. It may read the disk while another VM owns it (rule
    /// D5).
    Local,
    /// A VM with a known identity that connects over TCP. Each of its connections asks the metadata servers for the
    /// disk separately, so that a stale connection can't replay old writes (rule D4).
    Remote,
    /// A program that uses the client library, or a VM that can't be identified. Its first operation acquires ownership
    /// of the disk, unless a living guest has it (D10).
    Direct,
    /// An administrative command that writes. It takes the disk only if no guest is using it (D3).
    Command,
    /// A block device exposed on the host. It requests ownership of the disk without waiting for I/O, and keeps write
    /// access while it exists (rules D7 and D8).
    Device(PlugPolicy),
    /// One path of a remote host that is on the volume's list of hosts (rules NV2 to NV5). The host must retry an
    /// operation that fails with [`VolumeError::Fenced`], on this path or another one.
    Initiator,
}

/// Identifies a request to prove that a remote host still uses a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Challenge(pub u64);

/// A notification for the session of a remote host's path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathNotice {
    /// Send the host a message on this path, and deliver [`PathEvent::Responded`] when it has reacted to that very
    /// message. Replaces an earlier challenge.
    Challenge(Challenge),
    /// Whether the host should prefer this path, because this export serves the volume. Initially false.
    Preferred(bool),
}

/// An event about the remote hosts of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathEvent {
    /// The host of this session has responded to a challenge.
    Responded(SessionId, Challenge),
    /// The metadata servers have removed this host from the volume's list, so its paths are to be closed.
    Denied(GuestName),
    /// The metadata servers wait for the confirmation that the writes of this denied host have ended. Repeat the event
    /// until they have recorded that.
    ConfirmationAwaited(GuestName),
    /// The metadata servers have indicated that another export holds the volume. The information may be outdated.
    HolderInDoubt,
}

impl PathEvent {
    /// Returns the events for the `denied` hosts in one response of the metadata servers.
    ///
    /// All paths are closed before any denial is confirmed. After a metadata recovery a host may be connected under a
    /// lost name, and nobody knows which of the denied names is the same host (rule NV2).
    pub fn of_denials(denied: &[GuestName]) -> impl Iterator<Item = PathEvent> {
        let names = denied.iter().copied();
        let confirmations = names.clone().map(PathEvent::ConfirmationAwaited);
        names.map(PathEvent::Denied).chain(confirmations)
    }
}

/// Returns whether a recovery of the metadata may lie between two turns of a volume. A recovery raises the turn by
/// thousands, and anything else by one.
pub fn may_span_recovery(earlier: GuestTurn, later: GuestTurn) -> bool {
    earlier.0.abs_diff(later.0) >= GuestTurn::after_recovery(ClusterIncarnation(1)).0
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
    /// The block device only reads, and never takes write access away from another client.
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
    /// The volume's counter of ownership changes, as fetched before this VM or tool could send a request. A different
    /// value later shows that another one has had the disk since.
    pub turn: GuestTurn,
    /// Whether a local marker file records that this guest has read the volume while another guest owned it; see
    /// [`GuestAction::Mark`].
    pub is_marked: bool,
    /// The position at which the guest's vhost-user request queues (rings) start; `None` if they start at zero. A
    /// non-zero position marks the target of a live migration, which gets the disk only if the source stopped at that
    /// position (D6).
    pub rings: Option<RingPosition>,
    /// The circumstances that decide whether the guest may take the disk from a living guest (D10, D11).
    pub terms: ClaimTerms,
}

/// A connection's access to its disk, as passed from an export process to its replacement in a live restart (rule D9).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TakeoverState {
    /// Whether all operations of the session fail.
    pub is_refused: bool,
    /// Whether the session owns the disk, as far as the old process knows.
    pub has_disk: bool,
    /// The value that the volume's counter of ownership changes must still have for the new export process to request
    /// the disk for this connection. A different value means that another VM has had the disk. `None` if there is no
    /// such restriction.
    pub turn: Option<GuestTurn>,
}

/// The access to the disk that an operation requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredAccess {
    /// The operation needs no ownership of the disk: it is a flush, or a read that is served without taking write
    /// access from another client.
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
            _ if op.writes() => RequiredAccess::Write,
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
    /// An event about remote hosts.
    Path(PathEvent),
}

/// An action that the I/O driver must perform for the state machine that decides which VM or tool may use a volume.
#[derive(Clone, Debug)]
pub enum GuestAction {
    /// Send the metadata servers a VM's request to use the disk, or a notice that it has left, and deliver their
    /// response as exactly one [`GuestEvent::Ruling`]. A volume has at most one such message in flight.
    Claim(Claim, ClaimTerms),
    /// Close this session's connection without responding to its requests. Its guest has moved on to a newer
    /// connection, so the old requests must not be executed (D4).
    Close(SessionId),
    /// Notify the session of a live migration's source that the metadata servers have recorded where its request queues
    /// stopped (the handover), or need no such record. The migration's target can then get the disk.
    HandedOver(SessionId),
    /// Notify the session of a block device that its state has changed.
    Device(SessionId, DeviceState),
    /// Notify the session of a remote host's path.
    Path(SessionId, PathNotice),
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

/// An output of the state machine that decides which VM or tool may use a volume. Outputs must be executed in the order
/// returned. `T` is the caller's operation type.
#[derive(Clone, Debug)]
pub enum Effect<T> {
    /// Start the operation. If it has [`RequiredAccess::Write`], call [`Gate::written`](super::Gate::written) when it
    /// has ended.
    Start(SessionId, RequiredAccess, T),
    /// Fail the operation with this error.
    Fail(T, VolumeError),
    /// Request exclusive write access to the volume. Then call [`Gate::attached`](super::Gate::attached), or
    /// [`Gate::detached`](super::Gate::detached) if the metadata servers refuse.
    Attach {
        /// The volume's counter of ownership changes at the time when this VM became the owner. Write access may be
        /// granted only while the counter is unchanged, so that a late request can't displace a newer owner.
        turn: GuestTurn,
        /// Generation number of the write access that the metadata servers have on record for this client, if any. If
        /// the client still has that access, it is reused instead of being requested again.
        held: Option<Generation>,
    },
    /// Stop writing to the volume, because the metadata servers no longer record this client as having write access.
    Fence,
    /// Pass this action on to the driver.
    Driver(GuestAction),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_all_denied_names_are_closed_before_any_denial_is_confirmed() {
        use PathEvent::{ConfirmationAwaited, Denied};
        let [restored, lost] = [1, 2].map(|byte| GuestName([byte; 16]));
        let events = Vec::from_iter(PathEvent::of_denials(&[restored, lost]));
        let confirmations = [ConfirmationAwaited(restored), ConfirmationAwaited(lost)];
        assert_eq!(events, [[Denied(restored), Denied(lost)], confirmations].concat());
    }

    #[test]
    fn only_a_recovery_separates_two_turns() {
        let [first, second] =
            [1_700_000_000, 1_700_000_060].map(|at| GuestTurn::after_recovery(ClusterIncarnation::at(at, 7)));
        assert!(!may_span_recovery(GuestTurn(3), GuestTurn(100)));
        assert!(!may_span_recovery(first, GuestTurn(first.0 + 100)));
        assert!(may_span_recovery(GuestTurn(100), first));
        assert!(may_span_recovery(GuestTurn(first.0 + 100), second));
    }
}
