//! The input events and output actions of [`ClientCore`](super::ClientCore): its interface to the driver and to the
//! simulator.

use std::sync::Arc;

use cairn_crypt::VolumeKey;
use cairn_proto::capability::Capability;
use cairn_proto::card::DeviceCard;
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::guests::Guest;
use cairn_proto::ids::{
    ClientId, ClusterId, DeviceId, Generation, GuestTurn, Layer, Revision, TableRevision, Version, VolumeId,
};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::message::{Envelope, Purpose};
use cairn_proto::quorum::Quorums;
pub use cairn_proto::replication::{
    Amendment, ChangeOutcome, ConfigChange, Grant, GroupConfig, GroupPhase, GroupStatus, Lineage, MemberRole,
    MemberStatus, Move, Notice,
};
use cairn_proto::tasks::{Task, TaskResponse};
use cairn_proto::units::ByteSize;
use cairn_proto::volume_report::VolumeReport;

use crate::fencing::api::{Arrival, GuestAction, GuestEvent, SessionId};
use crate::volume::api::{OpId, VolumeError, VolumeOp, VolumeReply};
pub use crate::volume::crypt::Encryption;

/// Identifies a connection attempt and the resulting connection. Assigned by the core and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnId(pub u64);

/// Identifies an open volume. Assigned by the driver, and reusable after [`Action::Closed`].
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
    /// A frame was received from a device. Frames of one connection are delivered in the order in which they were sent.
    Frame {
        /// The connection on which the frame arrived.
        conn: ConnId,
        /// The decoded message with its frame header.
        envelope: Envelope,
    },
    /// Opens a volume for I/O. The volume is attached lazily, at its first operation.
    OpenVolume {
        /// The handle that the driver assigns to the volume.
        volume: VolumeHandle,
        /// The volume's properties, as fetched from the metadata servers.
        description: VolumeDescription,
    },
    /// Opens a volume and attaches it at once as a repair worker: a client that holds the volume only to repair it, and
    /// never displaces a guest. The core makes all groups healthy and then releases the volume. [`Action::Closed`]
    /// follows the release, a refused attachment, or a takeover by another client.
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
    /// A task, such as taking a snapshot, from the metadata leader for the holder of a volume. Tasks may be lost,
    /// delayed or duplicated.
    Task(Task),
    /// Closes a volume: the core finishes the submitted operations, releases the attachment, and then emits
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
    /// Supplies the key of an encrypted volume that was opened without it. Must precede the metadata response that
    /// needs the key: an attachment grant, or the final response of a probe.
    Unlocked {
        /// The volume to which the key belongs.
        volume: VolumeHandle,
        /// The volume's data key, as committed by the metadata servers.
        key: VolumeKey,
    },
    /// An event about a guest of the volume, such as its arrival or departure, for the state machine that decides which
    /// guest may use the volume (the gate). All of a volume's guest sessions must have left before it is closed.
    Guest(VolumeId, Box<GuestEvent>),
    /// Starts a guest session for a block device on an open volume. Such a session claims the volume without waiting
    /// for its first I/O request. Used instead of [`GuestEvent::Arrived`].
    Plugged(VolumeHandle, SessionId, Box<Arrival>),
    /// Performs a guest's I/O operation, if the volume's [gate](crate::fencing) (the check that only one guest uses a
    /// volume at a time) allows it. Results in exactly one [`Action::Reply`].
    Request {
        /// The volume on which to operate.
        volume: VolumeHandle,
        /// The guest session that submitted the operation.
        session: SessionId,
        /// Operation id assigned by the driver; unique among the volume's operations in flight.
        op: OpId,
        /// The I/O operation to perform.
        request: VolumeOp,
        /// Whether the operation is a [`Probe`](Self::Probe): a read that does not take the volume from its holder.
        is_probe: bool,
    },
    /// Performs an I/O operation without a guest session, attaching the volume by force if needed. Results in exactly
    /// one [`Action::Reply`].
    Submit {
        /// The volume on which to operate.
        volume: VolumeHandle,
        /// Operation id assigned by the driver; unique among the volume's operations in flight.
        op: OpId,
        /// The I/O operation to perform.
        request: VolumeOp,
    },
    /// Performs a read or block status query without taking the volume from its current holder; see DESIGN.md,
    /// "Probes". Behaves like [`Submit`](Self::Submit) once this client has attached the volume.
    Probe {
        /// The volume to read.
        volume: VolumeHandle,
        /// Operation id assigned by the driver.
        op: OpId,
        /// The read or block status query to perform.
        request: VolumeOp,
    },
    /// A response from the metadata servers. Every [`Action::Meta`] gets exactly one, which is `MetaError::Unreachable`
    /// if no server responded.
    Meta(MetaResponse),
    /// The client's credential was rotated to the key with this fingerprint. Must be delivered before any metadata
    /// response that names the new key.
    Rotated(Fingerprint),
    /// This root key is being retired: devices will soon refuse capabilities signed with it.
    RootRetires(cairn_proto::keys::PublicKey),
    /// The cluster refuses the client's newest key, for the given reason. All open volumes fail with an error.
    Revoked(String),
    /// Announces the cluster's incarnation, a number that rises with each recovery of lost metadata. The card is a
    /// signed statement of that number, which the driver has verified. Must precede the metadata response that carried
    /// the card.
    Incarnation(IncarnationCard),
}

/// A list of connections, stored inline for up to three, so that a write to three replicas needs no allocation.
pub type Conns = smallvec::SmallVec<[ConnId; 3]>;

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
    /// Send a request to the metadata servers.
    Meta(MetaRequest),
    /// A device has presented a signed statement (card) of a higher cluster incarnation, which means that the metadata
    /// has been recovered since the client last learned of it. The driver should verify the card, adopt it, and deliver
    /// [`Event::Incarnation`].
    Incarnation(IncarnationCard),
    /// Execute an action requested by the volume's gate, the state machine that decides which guest may use the volume.
    Guest(VolumeId, Box<GuestAction>),
    /// A volume is closed, and all of its operations have been replied to.
    Closed {
        /// The volume that was closed.
        volume: VolumeHandle,
    },
    /// Send status reports for at most `REPORTS_MAX` volumes to the metadata servers. The response, if any, arrives as
    /// [`Event::Advice`].
    Report(Vec<AttachmentReport>),
    /// Send the metadata servers one checksum in place of the unchanged status reports of all healthy volumes. It is
    /// the sum of the reports' hashes (their `mark` fields). The response, if any, arrives as [`Event::Digest`].
    Digest(u64),
    /// Notify the metadata servers of guests whose I/O is stalled, or no longer stalled. There is no response.
    Waits(Vec<WaitReport>),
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
    /// Requests the exclusive right to write the volume; each grant has a new generation. The group configurations in
    /// the response must have been read at or after the grant's commit (rule 2).
    Attach,
    /// Like `Attach`, but granted only if the volume's guest turn (the number of times it has been granted to a guest)
    /// still has this value, so that a delayed request can't displace a newer guest. Otherwise fails with
    /// [`MetaError::Superseded`].
    AttachFor(GuestTurn),
    /// Like [`Attach`](Self::Attach), but for a repair worker: granted only if no guest holds the volume.
    AttachForRepair,
    /// Reports that the attachment was released cleanly.
    Detach {
        /// Generation of the released attachment.
        generation: Generation,
        /// Whether every in-sync replica of every group has all writes. If not, a repair worker must make the replicas
        /// equal.
        replicas_equal: bool,
        /// Revision of the volume's descriptor (the copy of its name, size and settings that devices store) that all
        /// in-sync replicas have; zero if unknown.
        revision: Revision,
        /// Revision of the volume's table of snapshots that every in-sync replica has. `None` while any replica still
        /// lacks writes that belong to a snapshot, or still has to remove data that no snapshot needs any more.
        table_revision: Option<TableRevision>,
        /// The sequence number of the attachment's next write, which is where a snapshot taken now would end. The
        /// metadata servers use it to detect whether the attachment wrote anything.
        next_write: Option<cairn_proto::ids::Seq>,
    },
    /// Commits a change to the volume's lineage (its snapshots and origin). Whether or not it is accepted, the response
    /// is that of a subsequent [`Refresh`](Self::Refresh).
    Amend {
        /// Generation of the attachment that requests the change.
        generation: Generation,
        /// The change to commit.
        amendment: Amendment,
    },
    /// Reports that this client holds the volume, to metadata servers that are rebuilding lost metadata. The response
    /// is [`MetaReply::HolderRecorded`] or [`MetaError::Superseded`].
    ReportHolder(Box<HolderState>),
    /// Fetches the volume's current group configurations and device addresses. The response is at least as recent as
    /// the request.
    Refresh,
    /// Requests the right to write the volume only if no guest holds it. Otherwise fails with
    /// [`MetaError::Superseded`].
    AttachFree,
    /// Requests a new generation for the current holder. Fails with [`MetaError::Superseded`] if another client has
    /// held the volume in the meantime.
    Renew,
    /// Fetches the volume's current holder, group configurations and device addresses, without attaching. The response
    /// is at least as recent as the request.
    Probe,
    /// Fetches the snapshots from which a clone or snapshot reads, with their locations. The response is
    /// [`MetaReply::Sources`].
    Sources {
        /// The layer number that identifies the open snapshot within its volume; `None` if the volume itself is open.
        snapshot: Option<Layer>,
        /// Whether the driver must unwrap the keys of encrypted source snapshots. The core caches the keys.
        with_keys: bool,
    },
    /// Changes the configurations (membership) of groups. Idempotent.
    Configure {
        /// Generation of the attachment that requests the changes.
        generation: Generation,
        /// The changes to commit, at most one per group.
        changes: Vec<ConfigChange>,
    },
}

/// The state that a volume's holder reports to metadata servers that are recovering lost metadata (rule 66).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HolderState {
    /// The signed capability that proves that this client was granted the volume.
    pub capability: Capability,
    /// Whether the holder is a repair worker.
    pub is_repair_worker: bool,
    /// The volume's descriptor and its committed group configurations.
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
    /// Returns the guest turn (the number of grants of the volume to guests) that must still be current for an
    /// `AttachFor` request to succeed; `None` for other requests.
    pub fn turn(&self) -> Option<GuestTurn> {
        match self {
            MetaCall::AttachFor(turn) => Some(*turn),
            _ => None,
        }
    }

    /// Returns whether this request asks for an attachment, whose grant would fence the guest that currently uses the
    /// volume.
    ///
    /// The driver cancels such a request when its volume is closed or issues another request. It checks for that
    /// between looking up the volume and requesting the grant. *Why:* (1) The attach request made for a probe (a read
    /// that must not disturb the holder) is delayed. (2) A guest of the same client attaches. (3) The request arrives,
    /// and fences the guest for an attachment that is never used.
    pub fn may_fence(&self) -> bool {
        use MetaCall::{Attach, AttachFor, AttachFree, Renew};
        matches!(self, Attach | AttachFor(_) | AttachFree | Renew)
    }

    /// Returns whether `client` may proceed with this attach request while `holder` holds the volume for a guest. The
    /// driver then requests exactly the generation after `holder`'s, so that no other client can attach in between.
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
    /// Determines how a clone's chain of origin snapshots ends. `origin_size` is the size of the origin that the
    /// chain's last available volume refers to, or `None` if that volume is not a clone. `is_gone` says whether that
    /// origin is permanently lost.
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
    /// The attachment (the right to write the volume) was granted.
    Attached {
        /// The attachment's generation and the capability that proves it to devices.
        grant: Grant,
        /// The volume's descriptor (the signed record of its settings), as of the grant or later. For an encrypted
        /// volume it includes the key with which the holder writes.
        descriptor: SizedDescriptor,
        /// The volume's snapshots and origin, as of the grant or later.
        lineage: Box<Lineage>,
        /// The configuration of each group, in order of the group index.
        groups: Vec<GroupConfig>,
        /// Addresses and keys of the volume's devices.
        devices: Vec<DeviceEntry>,
    },
    /// The release of the attachment was recorded.
    Detached,
    /// The recovering metadata servers have recorded this client as the holder.
    HolderRecorded,
    /// The volume's current state, in response to `Refresh` or `Amend`.
    Refreshed {
        /// The volume's current size.
        size: ByteSize,
        /// The write capability for the latest generation; `None` unless this client is the holder.
        capability: Option<Capability>,
        /// The signed record of the volume's settings, including `size`, for the holder to store on the devices; `None`
        /// unless this client is the holder.
        descriptor: Option<Descriptor>,
        /// The volume's snapshots and origin.
        lineage: Box<Lineage>,
        /// The last generation that was granted.
        generation: Generation,
        /// The configuration of each group, in order of the group index.
        groups: Vec<GroupConfig>,
        /// Addresses and keys of the devices of the volume's groups.
        devices: Vec<DeviceEntry>,
    },
    /// Response to `Probe`: the client that holds the volume, and the data needed to read the volume without displacing
    /// it. `None` if no client, or only a repair worker, holds the volume, so that the reader may attach it.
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
    /// The layer number, which identifies the snapshot within its volume. A layer holds the writes between two
    /// snapshots.
    pub layer: Layer,
    /// The snapshot's cut: the write version at which it was taken, which separates the writes that it includes from
    /// later ones.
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
    /// A snapshot, with its layer (the number that identifies it within its volume) and its cut (the write version at
    /// which it was taken). Read-only; has neither guests nor an attachment.
    Snapshot(Layer, Version),
}

impl DiskKind {
    /// Returns the layer number that identifies the snapshot within its volume; `None` for a volume or clone.
    pub fn snapshot(self) -> Option<Layer> {
        match self {
            DiskKind::Snapshot(layer, _) => Some(layer),
            DiskKind::Plain | DiskKind::Clone => None,
        }
    }
}

/// The metadata needed to probe (read without attaching) a volume that another client holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeldVolume {
    /// Generation of the holder's attachment, which is the latest one granted.
    pub generation: Generation,
    /// Number of the layer that receives the volume's writes, according to the metadata servers; each snapshot or
    /// rollback starts a new layer. A device serves the read from its own newest layer, which may be newer after a
    /// snapshot. A device whose newest layer is older refuses the read, because it may have missed a rollback.
    pub head: Layer,
    /// The signed capability that allows reading under the holder's generation.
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
    /// The metadata is being recovered. A holder reports its attachment, and the core retries later.
    #[error("{0}")]
    Recovering(String),
    /// The metadata servers don't know the client's key. A recovery may have lost it, so the core retries unless the
    /// key is revoked.
    #[error("{0}")]
    UnknownKey(String),
    /// A newer generation than the request's has been granted.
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

/// The status of an attached volume, which its holder reports periodically to the metadata servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttachmentReport {
    /// Id of the reported volume.
    pub id: VolumeId,
    /// Generation of the reporting client's attachment.
    pub generation: Generation,
    /// Whether the holder is a repair worker.
    pub is_repair_worker: bool,
    /// For a healthy volume, a hash of this report; otherwise 0. While nothing changes, the client sends only the sum
    /// of these hashes instead of repeating the reports.
    pub mark: u64,
    /// Revision of the holder's copy of the volume descriptor (the signed record of the volume's name, size and
    /// settings).
    pub revision: Revision,
    /// For a clone that is being flattened (filled with the data of its origin snapshot), the progress in bytes.
    pub flattened_bytes: u64,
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
    /// Waiting for the metadata servers to commit a change of a group's membership.
    Metadata,
    /// Full devices have refused a write, and the volume is configured to wait for free space.
    Space,
    /// Waiting for responses from devices that are reachable.
    Devices,
    /// Waiting for a read of a snapshot or of a clone's origin.
    Origin,
}

/// The metadata servers' response to a holder's status report for one volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Advice {
    /// Id of the volume that the response concerns.
    pub id: VolumeId,
    /// Whether a repair worker that holds the volume should release it.
    pub should_release: bool,
    /// The latest generation granted for the volume.
    pub generation: Generation,
    /// Whether some group has a newer configuration than was reported, so that the holder should refetch them.
    pub should_refresh: bool,
    /// Whether the metadata servers are rebuilding lost metadata, or have done so without a record of this holder. The
    /// holder must then report its attachment to them.
    pub recovering: bool,
    /// The current revision of the volume's descriptor (the signed record of its name, size and settings). A holder
    /// with an older revision fetches the new one.
    pub revision: Revision,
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
    /// The signed record with which other devices connect to this one. Without it, repair copies from this device pass
    /// through the client.
    pub card: Option<Arc<DeviceCard>>,
}

/// The properties of a volume, as provided by the metadata servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeDescription {
    /// Cluster-wide id of the volume.
    pub id: VolumeId,
    /// Name of the volume.
    pub name: String,
    /// Size of the volume; a multiple of the sector size.
    pub size: ByteSize,
    /// The mapping of the volume's chunks to replication groups.
    pub layout: Layout,
    /// Target number of replicas for each group.
    pub replicas: u8,
    /// The quorum settings of the volume's groups.
    pub quorums: Quorums,
    /// Number of the layer that receives new writes. A layer holds the writes between two snapshots.
    pub layer: Layer,
    /// Whether this is a plain volume, a clone or a snapshot.
    pub kind: DiskKind,
    /// The algorithm for the volume's block checksums.
    pub checksum: ChecksumAlgorithm,
    /// Whether the volume is encrypted, and with which key.
    pub encryption: Encryption,
    /// Counter that increases each time the volume is granted to a guest.
    pub turn: GuestTurn,
    /// The guest that is using the volume or may still reconnect to it, if any.
    pub guest: Option<Box<Guest>>,
}

/// The state of a volume's attachment (this client's right to write it).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttachmentPhase {
    /// Not attached: there have been no operations yet, or only probes.
    Idle,
    /// The attachment has been requested from the metadata servers.
    Attaching,
    /// Attached with this generation. Each group reports its own readiness.
    Attached(Generation),
    /// A newer attachment has taken the volume over.
    Fenced,
    /// The metadata servers refused the attachment, for the given reason.
    Gone(String),
}

/// The status of an open volume, for metrics and logs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeStatus {
    /// The state of the volume's attachment.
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
