//! The input events and output actions of [`ClientCore`](super::ClientCore): its interface to the driver and to the
//! simulator.

use std::sync::Arc;

use cairn_crypt::VolumeKey;
use cairn_proto::capability::Capability;
use cairn_proto::card::DeviceCard;
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::guests::Guest;
use cairn_proto::identity::Serial;
use cairn_proto::ids::{
    ClientId, ClusterId, CommitSeq, DeviceId, Generation, GroupIndex, GuestName, GuestTurn, Layer, Revision,
    TableRevision, Version, VolumeId,
};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;
use cairn_proto::message::{Envelope, Purpose};
use cairn_proto::quorum::Quorums;
pub use cairn_proto::replication::{
    Amendment, ChangeOutcome, ConfigChange, Grant, GroupConfig, GroupPhase, GroupStatus, Lineage, MemberRole,
    MemberStatus, Move, Notice,
};
use cairn_proto::tasks::{Task, TaskResponse};
use cairn_proto::units::ByteSize;
use cairn_proto::volume_report::VolumeReport;

pub use super::errors::{ErrorCause, ErrorReport, MonitorEvent};
pub use super::jobs::{CoreJob, CoreJobResult};
use crate::fencing::api::{Arrival, GuestAction, GuestEvent, SessionId};
use crate::volume::api::{OpId, VolumeError, VolumeOp, VolumeReply};
pub use crate::volume::crypt::Encryption;

/// Identifies a connection attempt and the resulting connection. Assigned by the core and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnId(pub u64);

/// Client-local id of an open volume. Assigned by the I/O driver that runs the client core, and reusable after
/// [`Action::Closed`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct VolumeHandle(pub u32);

/// Matches a response of the metadata servers to its request. Assigned by the core and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MetaRequestId(pub u64);

/// The identity and limits of a client core.
#[derive(Clone, Copy, Debug)]
pub struct CoreConfig {
    /// Id of the cluster to which the client belongs.
    pub cluster: ClusterId,
    /// Id of this client instance, chosen at random at each start.
    pub client: ClientId,
    /// Feature level of the program, which determines the protocol versions that it offers.
    pub level: Level,
    /// Timeouts and resource limits of the core.
    pub limits: super::limits::CoreLimits,
}

/// An input that the driver passes to the client core.
#[derive(Clone, Debug)]
pub enum Event {
    /// A connection to a device was established. The core sends its `Hello` next.
    Connected {
        /// The connection's id, from [`Action::Connect`].
        conn: ConnId,
    },
    /// A connection has closed or could not be established, and the driver has dropped its state. Not needed, and
    /// ignored, after [`Action::Disconnect`].
    Disconnected {
        /// The connection that has ended.
        conn: ConnId,
        /// Whether the connection attempt failed, as opposed to an established connection closing.
        refused: bool,
    },
    /// The driver has observed a fault on the socket of a connection: heavy packet loss, or the reason for the
    /// [`Event::Disconnected`] that may follow.
    PathFault {
        /// The connection on which the fault was observed.
        conn: ConnId,
        /// The kind of fault.
        fault: cairn_api::internal::PathFault,
    },
    /// A frame was received from a device. Frames of one connection are delivered in the order in which they were sent,
    /// except that a long response to a read may come earlier or later (rule BL1 in `proto/DESIGN.md`).
    Frame {
        /// The connection on which the frame arrived.
        conn: ConnId,
        /// The decoded message with its frame header.
        envelope: Envelope,
    },
    /// Opens a volume for I/O. Exclusive write access is requested from the metadata servers only at the first
    /// operation.
    OpenVolume {
        /// The handle that the driver assigns to the volume.
        volume: VolumeHandle,
        /// The volume's properties, as fetched from the metadata servers.
        description: VolumeDescription,
    },
    /// Opens a volume only to repair its replicas. The core requests exclusive write access at once, without ever
    /// taking it from a VM, makes all replication groups healthy, and then releases the volume. [`Action::Closed`]
    /// follows the release, a refusal of access, or a takeover by another client.
    RepairVolume {
        /// The handle that the driver assigns to the volume.
        volume: VolumeHandle,
        /// The volume's properties, as fetched from the metadata servers.
        description: VolumeDescription,
    },
    /// The metadata servers' response to the volume status reports of an [`Action::Report`]: per volume, instructions
    /// such as to refetch the configuration.
    Advice(Vec<Advice>),
    /// The metadata servers' response to an [`Action::Digest`]: their own checksum of the last status reports of this
    /// client's healthy volumes. If it differs from the client's checksum, their records are out of date.
    Digest(u64),
    /// An input for the reports about blocked and failed guest I/O.
    Monitor(MonitorEvent),
    /// A task, such as taking a snapshot, that the metadata leader sends to the client that has the volume attached for
    /// writing. Tasks may be lost, delayed or duplicated.
    Task(Task),
    /// Closes a volume: the core finishes the submitted operations, gives up its write access, and then emits
    /// [`Action::Closed`].
    CloseVolume {
        /// The volume to close.
        volume: VolumeHandle,
    },
    /// A volume has grown. A size below the known one is ignored.
    Grown {
        /// The volume that has grown.
        volume: VolumeHandle,
        /// The volume's new size.
        size: ByteSize,
    },
    /// This client has changed the volume's record at the metadata servers. Later operations wait for the new
    /// descriptor (rule M12).
    Revised {
        /// The volume whose record has changed.
        volume: VolumeHandle,
    },
    /// Supplies the key of an encrypted volume that was opened without it. Must be delivered before the metadata
    /// response that lets I/O proceed: the grant of write access, or the confirmation of a read made without write
    /// access.
    Unlocked {
        /// The volume to which the key belongs.
        volume: VolumeHandle,
        /// The volume's data key, as committed by the metadata servers.
        key: VolumeKey,
    },
    /// An event for the state machine that decides which VM or tool may use the volume, such as a VM connecting or
    /// disconnecting. Every connected session must be reported as ended before the volume is closed.
    Guest(VolumeId, Box<GuestEvent>),
    /// Registers a host block device as a user of an open volume. Unlike a session registered with
    /// [`GuestEvent::Arrived`], it requests ownership of the volume at once, without waiting for its first I/O request.
    Plugged(VolumeHandle, SessionId, Box<Arrival>),
    /// The session's protocol has no error code for a lack of space, so under `on_full = auto` its writes wait for
    /// room. Implied by [`Plugged`](Self::Plugged).
    HidesNoSpace(VolumeId, SessionId),
    /// Ends writes that wait for free space with [`VolumeError::Shutdown`], so that their guest can repeat them
    /// elsewhere. Skips a write that is being retried at this moment.
    Withdraw {
        /// The volume to which the writes were submitted.
        volume: VolumeHandle,
        /// The writes to end.
        ops: Vec<OpId>,
    },
    /// Performs an I/O operation for a VM or tool, subject to the [fencing check](crate::fencing) that only one of them
    /// uses a volume at a time. Results in exactly one [`Action::Reply`].
    Request {
        /// The volume on which to operate.
        volume: VolumeHandle,
        /// The guest session that submitted the operation.
        session: SessionId,
        /// Operation id assigned by the driver; unique among the volume's operations in flight.
        op: OpId,
        /// The I/O operation to perform.
        request: VolumeOp,
        /// Whether the operation is a [`Probe`](Self::Probe): a read that does not take write access away from the
        /// client that has it.
        is_probe: bool,
    },
    /// Performs an I/O operation without checking which VM owns the volume. If this client lacks write access, it takes
    /// that access from any other client. Results in exactly one [`Action::Reply`].
    Submit {
        /// The volume on which to operate.
        volume: VolumeHandle,
        /// Operation id assigned by the driver; unique among the volume's operations in flight.
        op: OpId,
        /// The I/O operation to perform.
        request: VolumeOp,
    },
    /// Performs a read or block status query without taking write access away from the client that has it; see
    /// DESIGN.md, "Probes". Behaves like [`Submit`](Self::Submit) once this client has write access itself.
    Probe {
        /// The volume to read.
        volume: VolumeHandle,
        /// Operation id assigned by the driver.
        op: OpId,
        /// The read or block status query to perform.
        request: VolumeOp,
    },
    /// The result of the job of an [`Action::Compute`]. Results may arrive in any order, and after their volume has
    /// closed.
    Computed(CoreJobResult),
    /// A response from the metadata servers. Every [`Action::Meta`] gets exactly one, which is `MetaError::Unreachable`
    /// if no server responded.
    Meta(MetaResponse),
    /// The client's credential was rotated to the key with this fingerprint. Must be delivered before any metadata
    /// response that names the new key.
    Rotated(Fingerprint),
    /// Announces that this cluster signing key is being retired, so that devices will soon refuse access tokens signed
    /// with it.
    RootRetires(cairn_proto::keys::PublicKey),
    /// The cluster refuses the client's newest key, for the given reason. All open volumes fail with an error.
    Revoked(String),
    /// Delivers a signed statement, already verified by the driver, of the cluster's incarnation: a number that rises
    /// each time lost metadata is recovered. Must be delivered before the metadata response that carried the statement.
    Incarnation(IncarnationCard),
}

/// A list of connections, stored inline for up to three, so that a write to three replicas needs no allocation.
pub type Conns = smallvec::SmallVec<ConnId, 3>;

/// An output of the client core. The driver must execute actions in the order in which they are returned.
#[derive(Clone, Debug)]
pub enum Action {
    /// Connect to a device, trying its addresses in order. Results in [`Event::Connected`] or [`Event::Disconnected`].
    Connect {
        /// The id that the core has assigned to the connection.
        conn: ConnId,
        /// The device to connect to.
        device: DeviceId,
        /// The kind of traffic that the connection will carry.
        purpose: Purpose,
        /// Candidate addresses (`host:port`), as registered by the device's node. Never empty.
        addresses: Vec<String>,
        /// Fingerprints of the keys accepted for the device; it must authenticate with one of them.
        keys: Vec<Fingerprint>,
        /// Fingerprint of the key with which the client authenticates; `None` selects its newest key.
        own_key: Option<Fingerprint>,
        /// Whether the connection is for bulk reads, which must not delay guest requests.
        is_bulk: bool,
    },
    /// Close a connection or abort a connection attempt. The driver must deliver no further events for it.
    Disconnect {
        /// The connection to close.
        conn: ConnId,
    },
    /// Send one frame on several connections, so that it is encoded only once. The core respects each peer's
    /// flow-control limits, which bounds what the driver must buffer per connection.
    Send {
        /// The connections on which to send the frame.
        to: Conns,
        /// The message to send, with its frame header.
        envelope: Envelope,
    },
    /// Deliver the result of a completed I/O operation.
    Reply {
        /// The volume on which the operation was submitted.
        volume: VolumeHandle,
        /// The id under which the operation was submitted.
        op: OpId,
        /// The operation's result or error.
        result: Result<VolumeReply, VolumeError>,
    },
    /// Run a job, preferably on another thread, and deliver its result as [`Event::Computed`]. Later actions need not
    /// wait for it.
    Compute {
        /// The volume whose request waits for the job.
        volume: VolumeHandle,
        /// The work to do.
        job: CoreJob,
    },
    /// Send a request to the metadata servers.
    Meta(MetaRequest),
    /// Verify this signed statement, received from a device, that the cluster's metadata has been lost and recovered
    /// more recently than this client knew. If it is valid, the driver adopts it and delivers [`Event::Incarnation`].
    Incarnation(IncarnationCard),
    /// Execute an action requested by the state machine that decides which VM or tool may use the volume.
    Guest(VolumeId, Box<GuestAction>),
    /// A volume is closed, and all of its operations have been replied to.
    Closed {
        /// The volume that was closed.
        volume: VolumeHandle,
    },
    /// Send status reports for at most `REPORTS_MAX` volumes to the metadata servers. The response, if any, arrives as
    /// [`Event::Advice`].
    Report(Vec<AttachmentReport>),
    /// Send the metadata servers one checksum in place of the unchanged status reports of all healthy volumes. The
    /// checksum is the sum of the reports' hashes. The response, if any, arrives as [`Event::Digest`].
    Digest(u64),
    /// Notify the metadata servers of guests whose I/O is stalled, or no longer stalled. There is no response.
    Waits(Vec<WaitReport>),
    /// Report the failing network paths to devices. The driver adds the name of its process, and its node. There is no
    /// response.
    Paths(Box<cairn_api::internal::ReportPathsRequest>),
    /// Notify the metadata servers of errors that guests have received. The response, if any, arrives as
    /// [`MonitorEvent::Settled`].
    Errors(Vec<ErrorReport>),
    /// Send the response to an [`Event::Task`] without delay. Delivery is best effort.
    TaskResponse(TaskResponse),
    /// Log an event of a volume's replication protocol.
    Notice {
        /// The volume that the event concerns.
        volume: VolumeHandle,
        /// The event to log.
        notice: Notice,
    },
    /// Log an event of the connection to a device.
    DeviceNotice {
        /// The device that the message concerns.
        device: DeviceId,
        /// The human-readable log message.
        message: String,
    },
}

/// A request from the client core to the metadata servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaRequest {
    /// Id that matches the response to this request.
    pub request: MetaRequestId,
    /// Local handle of the volume that the request concerns.
    pub volume: VolumeHandle,
    /// Cluster-wide id of the volume that the request concerns.
    pub id: VolumeId,
    /// The kind of request, with its arguments.
    pub call: MetaCall,
}

/// The kinds of request that the client core sends to the metadata servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetaCall {
    /// Requests exclusive write access to the volume. Each grant has a new generation number, which fences earlier
    /// writers. The replica sets in the response must have been read at or after the grant's commit (rule 2).
    Attach,
    /// Requests exclusive write access like `Attach`, but only if the volume's counter of ownership changes still has
    /// this value, so that a delayed request can't displace a VM that has acquired the volume since. Otherwise fails
    /// with [`MetaError::Superseded`]. If a block device owns the disk, its name follows. A metadata recovery that has
    /// found this owner then does not count as a change (rule D7).
    AttachFor(GuestTurn, Option<GuestName>),
    /// Requests exclusive write access like [`Attach`](Self::Attach), but only to repair replicas. Not granted while a
    /// client has the volume attached for a VM or tool.
    AttachForRepair,
    /// Reports that this client has cleanly given up its write access to the volume.
    Detach {
        /// Generation number (fencing token) of the write access that was given up.
        generation: Generation,
        /// Whether every in-sync replica of the volume has received all writes. If not, a background repair must
        /// reconcile the replicas.
        replicas_equal: bool,
        /// Revision of the record of the volume's name, size and settings that all in-sync replicas store; zero if
        /// unknown.
        revision: Revision,
        /// Revision of the volume's table of snapshots that every in-sync replica has. `None` while any replica still
        /// lacks writes that belong to a snapshot, or still has to remove data that no snapshot needs any more.
        table_revision: Option<TableRevision>,
        /// Sequence number that this client would have given its next write. The metadata servers use it to detect
        /// whether the client wrote anything while it had the volume attached.
        next_write: Option<cairn_proto::ids::Seq>,
    },
    /// Commits a change to the metadata of the volume's snapshots or clone origin. Whether or not the change is
    /// accepted, the response is the volume's current state, as for [`Refresh`](Self::Refresh).
    Amend {
        /// Generation number (fencing token) of the requesting client's write access to the volume.
        generation: Generation,
        /// The change to commit.
        amendment: Amendment,
    },
    /// Reports that this client has write access to the volume, to metadata servers that are rebuilding lost metadata.
    /// The response is [`MetaReply::HolderRecorded`] or [`MetaError::Superseded`].
    ReportHolder(Box<HolderState>),
    /// Fetches the volume's current group configurations and device addresses. The response is at least as recent as
    /// the request.
    Refresh,
    /// Requests exclusive write access, but only if no other client has the volume attached for a VM or tool. Otherwise
    /// fails with [`MetaError::Superseded`].
    AttachFree,
    /// Renews this client's write access under a new generation number. Fails with [`MetaError::Superseded`] if another
    /// client has had write access in the meantime.
    Renew,
    /// Fetches what is needed to read the volume without acquiring write access: its current writer, replica sets and
    /// device addresses. The response is at least as recent as the request.
    Probe,
    /// Fetches the snapshots from which a clone or snapshot reads, with their locations. The response is
    /// [`MetaReply::Sources`].
    Sources {
        /// Number of the open snapshot within its volume; `None` if the volume itself is open rather than a snapshot.
        snapshot: Option<Layer>,
        /// Whether the driver must unwrap the keys of encrypted source snapshots. The core caches the keys.
        with_keys: bool,
    },
    /// Changes the configurations (membership) of groups. Idempotent.
    Configure {
        /// Generation number (fencing token) of the requesting client's write access to the volume.
        generation: Generation,
        /// The changes to commit, at most one per group.
        changes: Vec<ConfigChange>,
    },
}

/// The state that a client with write access to a volume reports to the metadata servers, so that they can rebuild lost
/// metadata (rule 66).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HolderState {
    /// The signed capability that proves that this client was granted the volume.
    pub capability: Capability,
    /// Whether the reporting client has attached the volume only to repair it.
    pub is_repair_worker: bool,
    /// The volume's settings and the committed membership of its replication groups.
    pub volume: VolumeReport,
}

/// A volume's descriptor (the signed record of its settings that devices store), together with the volume size recorded
/// in it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SizedDescriptor {
    /// The signed record of the volume's settings that devices store for metadata recovery. Only the metadata servers
    /// interpret it.
    pub descriptor: Descriptor,
    /// The volume size recorded in the descriptor. After the volume grows, writes beyond this size wait until the
    /// client has a newer descriptor.
    pub size: ByteSize,
}

/// The response of the metadata servers to a `MetaRequest`.
#[derive(Clone, Debug)]
pub struct MetaResponse {
    /// Id of the request to which this responds.
    pub request: MetaRequestId,
    /// The reply, or the reason why the request failed.
    pub result: Result<MetaReply, MetaError>,
}

impl MetaCall {
    /// Returns the value that the volume's counter of ownership changes must still have for an `AttachFor` request to
    /// succeed; `None` for other requests.
    pub fn turn(&self) -> Option<GuestTurn> {
        match self {
            MetaCall::AttachFor(turn, _) => Some(*turn),
            _ => None,
        }
    }

    /// Returns the name of the block device for which an `AttachFor` request is made, if any.
    pub fn device(&self) -> Option<GuestName> {
        match self {
            MetaCall::AttachFor(_, device) => *device,
            _ => None,
        }
    }

    /// Returns whether granting this request would fence off the VM or tool that currently uses the volume, because it
    /// asks for exclusive write access.
    ///
    /// The driver cancels such a request when its volume is closed or issues another request. It checks for that
    /// between looking up the volume and requesting the grant. *Why:* (1) A request for write access, made only to
    /// serve a read, is delayed. (2) A VM of the same client attaches the volume. (3) The request arrives, and fences
    /// the VM for access that is never used.
    pub fn may_fence(&self) -> bool {
        use MetaCall::{Attach, AttachFor, AttachFree, Renew};
        matches!(self, Attach | AttachFor(..) | AttachFree | Renew)
    }

    /// Returns whether `client` may proceed with this request for write access, given that the client `holder`
    /// currently has the volume attached for a VM or tool. The driver then requests exactly the next generation number
    /// after `holder`'s, so that no other client can attach in between.
    pub fn may_attach(&self, client: ClientId, holder: Option<ClientId>) -> bool {
        match self {
            MetaCall::AttachFree => holder.is_none_or(|holder| holder == client),
            MetaCall::Renew => holder == Some(client),
            _ => true,
        }
    }
}

/// Describes how a clone's chain of origins (its origin snapshot, that snapshot's origin, and so on) ends: either it is
/// complete, or the next origin is unavailable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChainEnd {
    /// The chain is complete: blocks that are in none of its snapshots read as zeroes.
    Complete,
    /// The next origin snapshot, which has this size, is missing because a recovery of lost metadata has not restored
    /// it yet. Reads that need its data wait.
    Missing(ByteSize),
    /// The next origin snapshot in the clone's chain, which has this size, is permanently lost. Reads that need its
    /// data fail.
    Gone(ByteSize),
}

impl ChainEnd {
    /// Determines what a clone reads where none of its available parent snapshots has data: zeroes, or a further parent
    /// that is missing for now or, if `is_gone`, lost for good. `origin_size` is the size of that further parent, or
    /// `None` if there is none.
    pub fn of(origin_size: Option<ByteSize>, is_gone: bool) -> ChainEnd {
        match (origin_size, is_gone) {
            (None, _) => ChainEnd::Complete,
            (Some(size), false) => ChainEnd::Missing(size),
            (Some(size), true) => ChainEnd::Gone(size),
        }
    }
}

/// A successful response from the metadata servers.
#[derive(Clone, Debug)]
pub enum MetaReply {
    /// Exclusive write access to the volume was granted.
    Attached {
        /// The generation number (fencing token) of the new write access, and the signed token that proves it to
        /// devices.
        grant: Grant,
        /// The signed record of the volume's settings, as of the grant of write access or later. For an encrypted
        /// volume it includes the key with which this client writes.
        descriptor: SizedDescriptor,
        /// The volume's snapshots and clone origin, as of the grant of write access or later.
        lineage: Box<Lineage>,
        /// The configuration of each group, in order of the group index.
        groups: Vec<GroupConfig>,
        /// Addresses and keys of the volume's devices.
        devices: Vec<DeviceEntry>,
    },
    /// The metadata servers have recorded that this client has given up its write access.
    Detached,
    /// The metadata servers, which are rebuilding lost metadata, have recorded that this client has write access to the
    /// volume.
    HolderRecorded,
    /// The volume's current state, in response to `Refresh` or `Amend`.
    Refreshed {
        /// The volume's current size.
        size: ByteSize,
        /// The signed token that lets this client write to the volume's devices; `None` unless this client currently
        /// has write access.
        capability: Option<Capability>,
        /// The signed record of the volume's settings, including `size`, for this client to store on the devices;
        /// `None` unless this client currently has write access.
        descriptor: Option<Descriptor>,
        /// The volume's snapshots and origin.
        lineage: Box<Lineage>,
        /// Generation number (fencing token) of the most recent grant of write access to the volume, to any client.
        generation: Generation,
        /// The configuration of each group, in order of the group index.
        groups: Vec<GroupConfig>,
        /// Addresses and keys of the devices of the volume's groups.
        devices: Vec<DeviceEntry>,
    },
    /// Response to `Probe`: the metadata needed to read the volume while another client keeps write access. `None` if
    /// the volume is not attached, or is attached only for repair, so that the reader may attach it itself.
    Probed(Option<HeldVolume>),
    /// The snapshots from which a clone or snapshot reads.
    Sources {
        /// The open snapshot itself, if any, followed by its origins, nearest first.
        chain: Vec<Source>,
        /// Whether `chain` lists all origin snapshots of the clone, or stops at an origin that is unavailable.
        end: ChainEnd,
    },
    /// The outcome of each requested configuration change, in request order.
    Configured(Vec<ChangeOutcome>),
}

/// The metadata needed to read one snapshot from its devices.
#[derive(Clone, Debug)]
pub struct Source {
    /// The volume to which the snapshot belongs.
    pub volume: VolumeId,
    /// Number that identifies the snapshot within its volume.
    pub layer: Layer,
    /// Position in the volume's sequence of writes at which the snapshot was taken. It separates the writes that the
    /// snapshot includes from later ones.
    pub cut: Version,
    /// Size of the snapshot's disk.
    pub size: ByteSize,
    /// Encryption state and key of the snapshot's volume.
    pub encryption: Encryption,
    /// The signed capability that allows this client to read the snapshot.
    pub capability: Capability,
    /// The mapping of chunks to groups in the snapshot's volume.
    pub layout: Layout,
    /// The configuration of each group of the snapshot's volume, in order of the group index.
    pub groups: Vec<GroupConfig>,
    /// Addresses and keys of the devices that store the snapshot.
    pub devices: Vec<DeviceEntry>,
}

/// Distinguishes plain volumes, clones and snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskKind {
    /// An ordinary volume, which is not a clone.
    #[default]
    Plain,
    /// A clone: the volume had an origin snapshot when its description was fetched.
    Clone,
    /// A read-only snapshot, with its number within its volume and the position in the volume's sequence of writes at
    /// which it was taken. Reading it needs no exclusive access.
    Snapshot(Layer, Version),
}

impl DiskKind {
    /// Returns the number that identifies the snapshot within its volume; `None` for a volume or clone.
    pub fn snapshot(self) -> Option<Layer> {
        match self {
            DiskKind::Snapshot(layer, _) => Some(layer),
            DiskKind::Plain | DiskKind::Clone => None,
        }
    }
}

/// The metadata needed to read a volume while another client has exclusive write access to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeldVolume {
    /// Generation number (fencing token) of the client that currently has write access, which is the latest one
    /// granted.
    pub generation: Generation,
    /// Number of the volume's writable copy-on-write layer according to the metadata servers; each snapshot or rollback
    /// starts a new layer. A device that knows only an older layer refuses the read, because it may have missed a
    /// rollback. A device that already has a newer one, after a snapshot, reads from that.
    pub head: Layer,
    /// The volume's quorums, which may have changed since it was opened (rule RC5).
    pub quorums: Quorums,
    /// The signed token that lets this client read from the devices under the current writer's generation number.
    pub capability: Capability,
    /// The configuration of each group, in order of the group index.
    pub groups: Vec<GroupConfig>,
    /// Addresses and keys of the volume's devices.
    pub devices: Vec<DeviceEntry>,
}

/// The reason why a request to the metadata servers failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MetaError {
    /// No metadata server responded, or no leader was found. The core retries later.
    #[error("the metadata servers can't be reached: {0}")]
    Unreachable(String),
    /// The metadata servers are rebuilding lost metadata. If this client has write access to the volume, it reports
    /// that to them. The core retries later.
    #[error("{0}")]
    Recovering(String),
    /// The metadata servers don't know the client's key. A recovery may have lost it, so the core retries unless the
    /// key is revoked.
    #[error("{0}")]
    UnknownKey(String),
    /// Write access to the volume has been granted again since, under this newer generation number, so the request is
    /// stale.
    #[error("a newer attachment (generation {0}) has taken over the volume")]
    Superseded(Generation),
    /// The volume does not exist, or has been deleted.
    #[error("rejected by the metadata servers: {0}")]
    NotFound(String),
    /// The request was permanently refused for this client. The core does not retry.
    #[error("rejected by the metadata servers: {0}")]
    Refused(String),
    /// The volume is encrypted, and this client can't obtain its key. The core does not retry.
    #[error("{0}")]
    KeyUnavailable(String),
}

/// The status of a volume, which the client that has it attached for writing reports periodically to the metadata
/// servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttachmentReport {
    /// Id of the reported volume.
    pub id: VolumeId,
    /// Generation number (fencing token) of the reporting client's write access to the volume.
    pub generation: Generation,
    /// Whether the reporting client has attached the volume only to repair it.
    pub is_repair_worker: bool,
    /// Whether the volume was granted to the reporting client for remote hosts.
    pub serves_initiators: bool,
    /// For a healthy volume, a hash of this report; otherwise 0. While nothing changes, the client sends only the sum
    /// of these hashes instead of repeating the reports.
    pub mark: u64,
    /// Revision of the reporting client's copy of the signed record of the volume's name, size and settings.
    pub revision: Revision,
    /// For a clone that is being flattened (filled with the data of its origin snapshot), the progress in bytes.
    pub flattened_bytes: u64,
    /// For such a clone, the number of passes over the origin that have left only blocks which can't be read.
    pub failed_flatten_passes: u32,
    /// For each group, the progress of comparing its replicas, in percent.
    pub compared_percents: Vec<u8>,
    /// The status of each of the volume's groups.
    pub groups: Vec<GroupStatus>,
}

/// A report to the metadata servers about the oldest pending operation of a stalled guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WaitReport {
    /// Id of the volume on which the operation waits.
    pub id: VolumeId,
    /// Time since the operation was submitted.
    pub waited: std::time::Duration,
    /// The cause of the stall; `None` reports that a previously reported stall has ended.
    pub reason: Option<WaitReason>,
}

/// The reason why a guest's I/O is stalled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WaitReason {
    /// Waiting for the metadata servers to grant access to the volume.
    Attachment,
    /// Waiting for the key of an encrypted volume.
    Key,
    /// Too few replicas are reachable.
    Replicas,
    /// The I/O waits while the client compares the volume's replicas and copies blocks between them until their content
    /// is identical.
    Comparison {
        /// Progress of the replica comparison, in percent.
        percent: u8,
    },
    /// Waiting for the metadata servers to commit a change of a group's membership, or to confirm the volume's size.
    Metadata,
    /// Full devices have refused a write, and the volume is configured to wait for free space.
    Space,
    /// Waiting for responses from devices that are reachable.
    Devices,
    /// Waiting for a read of a snapshot or of a clone's origin.
    Origin,
    /// Waiting for a bulk thread of this process to copy, encrypt or checksum the request's data.
    Export,
}

/// The metadata servers' response to a client's status report for one volume that it has attached for writing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Advice {
    /// Id of the volume that the response concerns.
    pub id: VolumeId,
    /// Whether the client should release the volume, if it has attached it only for repair.
    pub should_release: bool,
    /// Whether a repair worker has no replica to fill, eject or repair, and so should release the volume as soon as its
    /// other work is done.
    pub should_release_when_done: bool,
    /// Generation number (fencing token) of the most recent grant of write access to the volume, to any client.
    pub generation: Generation,
    /// Whether the membership of some replication group is newer than the client reported, so that the client should
    /// refetch it.
    pub should_refresh: bool,
    /// Whether the metadata servers are rebuilding lost metadata, or have done so without learning that this client has
    /// write access to the volume. The client must then report its access to them.
    pub recovering: bool,
    /// Current revision of the signed record of the volume's name, size and settings. A client with an older revision
    /// fetches the new one.
    pub revision: Revision,
    /// The waits for devices that the metadata servers have ended, as (group, number of the wait). They belong to the
    /// attachment with `generation` (rule FD8).
    pub ended_waits: Vec<(GroupIndex, u32)>,
}

/// The addresses and keys needed to connect to a device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeviceEntry {
    /// Id of the device.
    pub device: DeviceId,
    /// Addresses (`host:port`) of the node that serves the device, the most likely first.
    pub addresses: Vec<String>,
    /// Key fingerprints of the device's node: two during a credential rotation, none if the credential is revoked.
    pub keys: Vec<Fingerprint>,
    /// Signed record of this device's addresses and keys, with which other devices connect to it to copy blocks
    /// directly during a repair. Without it, those blocks pass through the client.
    pub card: Option<Arc<DeviceCard>>,
    /// The highest commit that the metadata servers know the device to have reached (rule FD3).
    pub known_commit: CommitSeq,
    /// The highest commit that they have stored, so that they know it after a power failure too (rule FD16).
    pub stored_commit: CommitSeq,
}

/// The properties of a volume, as provided by the metadata servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeDescription {
    /// Cluster-wide id of the volume.
    pub id: VolumeId,
    /// Name of the volume.
    pub name: String,
    /// The serial number that guests see.
    pub serial: Serial,
    /// Size of the volume; a multiple of the sector size.
    pub size: ByteSize,
    /// The mapping of the volume's chunks to replication groups.
    pub layout: Layout,
    /// Target number of replicas for each group.
    pub replicas: u8,
    /// The quorum settings of the volume's groups.
    pub quorums: Quorums,
    /// Number of the volume's writable copy-on-write layer, which receives new writes. Each snapshot or rollback starts
    /// a new layer.
    pub layer: Layer,
    /// Whether this is a plain volume, a clone or a snapshot.
    pub kind: DiskKind,
    /// The algorithm for the volume's block checksums.
    pub checksum: ChecksumAlgorithm,
    /// Whether the volume is encrypted, and with which key.
    pub encryption: Encryption,
    /// Counter that increases each time ownership of the volume is granted to a VM or tool.
    pub turn: GuestTurn,
    /// The guest that is using the volume or may still reconnect to it, if any.
    pub guest: Option<Box<Guest>>,
    /// Whether a guest that connects over TCP without an ID may write (rule D13).
    pub allows_unnamed_writers: bool,
}

/// The state of this client's exclusive write access to a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttachmentPhase {
    /// Write access has not been requested: there have been no operations yet, or only reads that do not need it.
    Idle,
    /// Write access has been requested from the metadata servers.
    Attaching,
    /// Write access was granted under this generation number. Whether each replication group can serve I/O yet is
    /// reported separately.
    Attached(Generation),
    /// This client has lost its write access, because the metadata servers have since granted the volume again.
    Fenced,
    /// The metadata servers refused write access to the volume, for the given reason.
    Gone(String),
}

/// The status of an open volume, for metrics and logs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeStatus {
    /// The state of this client's exclusive write access to the volume.
    pub attachment: AttachmentPhase,
    /// The status of each group; empty until the volume is attached.
    pub groups: Vec<GroupStatus>,
    /// Number of operations submitted and not yet replied to.
    pub operations: usize,
    /// Number of operations that wait to be admitted, because the volume has reached its limit on operations or bytes
    /// in flight, or its rate limit.
    pub waiting: usize,
    /// Total payload bytes of the operations that have been admitted and are in flight.
    pub permit_bytes: u64,
}
