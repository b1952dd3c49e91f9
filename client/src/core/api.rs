//! What [`ClientCore`](super::ClientCore) is told and what it wants done: the seam to the driver and to the simulator.

use std::sync::Arc;

use cairn_crypt::VolumeKey;
use cairn_proto::capability::Capability;
use cairn_proto::card::DeviceCard;
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::descriptor::Descriptor;
use cairn_proto::found::FoundVolume;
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
use cairn_proto::tasks::{Task, TaskAnswer};
use cairn_proto::units::ByteSize;

use crate::fencing::api::{Arrival, GuestAction, GuestEvent, SessionId};
use crate::volume::api::{OpId, VolumeError, VolumeOp, VolumeReply};
pub use crate::volume::crypt::Encryption;

/// One attempt to connect, and the connection that comes of it. Chosen by the core, never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnId(pub u64);

/// A volume that was opened. Chosen by the driver; free again after [`Action::Closed`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct VolumeHandle(pub u32);

/// Pairs an answer of meta with its request. Chosen by the core, never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MetaRequestId(pub u64);

/// Who this client is.
#[derive(Clone, Copy, Debug)]
pub struct CoreConfig {
    /// Its cluster.
    pub cluster: ClusterId,
    /// This run of the process: drawn at random at its start.
    pub client: ClientId,
    /// Bounds.
    pub limits: super::limits::CoreLimits,
}

/// What the core is told.
#[derive(Clone, Debug)]
pub enum Event {
    /// A connection stands. The core says hello next.
    Connected {
        /// Which one, of [`Action::Connect`].
        conn: ConnId,
    },
    /// A connection is over, or could not be made. The driver has forgotten it. Not needed, and ignored, after
    /// [`Action::Disconnect`].
    Disconnected {
        /// Which one.
        conn: ConnId,
        /// Whether it never stood.
        refused: bool,
    },
    /// A frame came in. Frames of one connection come in the order in which they were sent.
    Frame {
        /// On which connection.
        conn: ConnId,
        /// What.
        envelope: Envelope,
    },
    /// Serve a volume. It is attached at its first operation, not before.
    OpenVolume {
        /// What the driver calls it.
        volume: VolumeHandle,
        /// What it is.
        description: VolumeDescription,
    },
    /// Repair a volume: it is attached at once, as a repair worker, which no guest loses it to. Its groups are made
    /// whole, then it is released; then, or when it can't be had, or when anybody else takes it over,
    /// [`Action::Closed`].
    RepairVolume {
        /// What the driver calls it.
        volume: VolumeHandle,
        /// What it is.
        description: VolumeDescription,
    },
    /// What meta says to an [`Action::Report`].
    Advice(Vec<Advice>),
    /// Meta's own sum, in answer to an [`Action::Digest`].
    Digest(u64),
    /// What the leader wants of the holder of a volume. Tasks may be lost, late or repeated.
    Task(Task),
    /// Stop serving a volume: what was submitted is finished, the attachment is released, then [`Action::Closed`].
    CloseVolume {
        /// Which one.
        volume: VolumeHandle,
    },
    /// A volume has grown. A smaller size is ignored.
    Grown {
        /// Which one.
        volume: VolumeHandle,
        /// Its size now.
        size: ByteSize,
    },
    /// The key of an encrypted volume that was opened without it. It comes before the answer of meta that needs it: a
    /// grant, or the end of a probe.
    Unlocked {
        /// Of which volume.
        volume: VolumeHandle,
        /// The key that meta has committed.
        key: VolumeKey,
    },
    /// Something about the guests of a volume. Its sessions must have left before it is closed.
    Guest(VolumeId, Box<GuestEvent>),
    /// The session of a block device begins on this open volume. It takes the place of [`GuestEvent::Arrived`].
    Plugged(VolumeHandle, SessionId, Box<Arrival>),
    /// Do this for a guest, if the volume's [gate](crate::fencing) allows it. Answered with exactly one [`Action::Reply`].
    Request {
        /// On which volume.
        volume: VolumeHandle,
        /// Who asks.
        session: SessionId,
        /// What the driver calls it; unique among the operations of the volume without a reply.
        op: OpId,
        /// What.
        request: VolumeOp,
        /// Whether it is a [`Probe`](Self::Probe).
        is_probe: bool,
    },
    /// Do this in no guest's name, and attach by force. Answered with exactly one [`Action::Reply`].
    Submit {
        /// On which volume.
        volume: VolumeHandle,
        /// What the driver calls it; unique among the operations of the volume without a reply.
        op: OpId,
        /// What.
        request: VolumeOp,
    },
    /// Do this, a read or a block status, without taking the volume from whoever holds it; see DESIGN.md, "Probes".
    /// Like [`Submit`](Self::Submit) once the volume is attached here.
    Probe {
        /// On which volume.
        volume: VolumeHandle,
        /// What the driver calls it.
        op: OpId,
        /// What.
        request: VolumeOp,
    },
    /// An answer of meta. Every [`Action::Meta`] gets exactly one, `MetaError::Unreachable` if nothing better.
    Meta(MetaAnswer),
    /// The client has this key from now on. The core must hear that before an answer of meta names the key.
    Rotated(Fingerprint),
    /// Devices will soon refuse what this root has signed.
    RootRetires(cairn_proto::keys::PublicKey),
    /// The cluster refuses the client's newest key, for this reason. All open volumes end with an error.
    Revoked(String),
    /// The cluster has this incarnation. The driver has verified the card. It comes before the answer of meta that
    /// brought it.
    Incarnation(IncarnationCard),
}

/// Some connections. Those of a write to three replicas need no allocation.
pub type Conns = smallvec::SmallVec<[ConnId; 3]>;

/// What the core wants done, in this order.
#[derive(Clone, Debug)]
pub enum Action {
    /// Connect to a device, trying its addresses in turn; ends in [`Event::Connected`] or [`Event::Disconnected`].
    Connect {
        /// What the connection is called.
        conn: ConnId,
        /// Which device.
        device: DeviceId,
        /// What for.
        purpose: Purpose,
        /// Where it may be: `host:port`, as the device's node registered them. Never empty.
        addresses: Vec<String>,
        /// The device must prove one of these keys.
        keys: Vec<Fingerprint>,
        /// The key that the client proves; `None` for its newest one.
        own_key: Option<Fingerprint>,
        /// Whether it is for long reads that no guest may wait behind.
        is_bulk: bool,
    },
    /// Close a connection or give up an attempt; nothing of it may be delivered from now on.
    Disconnect {
        /// Which one.
        conn: ConnId,
    },
    /// Send the same frame on each of these connections: one encoding serves all of them. The core keeps within the
    /// peer's limits, so what the driver must buffer per connection is bounded by those.
    Send {
        /// On which connections.
        to: Conns,
        /// What.
        envelope: Envelope,
    },
    /// An operation has ended.
    Reply {
        /// Of which volume.
        volume: VolumeHandle,
        /// Which one.
        op: OpId,
        /// How.
        result: Result<VolumeReply, VolumeError>,
    },
    /// Ask meta.
    Meta(MetaRequest),
    /// A device has shown a higher incarnation. If its card is valid, follow it and give [`Event::Incarnation`].
    Incarnation(IncarnationCard),
    /// Do something for the guests of a volume.
    Guest(VolumeId, Box<GuestAction>),
    /// A volume is closed, every one of its operations replied to.
    Closed {
        /// Which one.
        volume: VolumeHandle,
    },
    /// Tell meta how volumes are: at most 64 of them. It is answered with [`Event::Advice`], or not at all.
    Report(Vec<AttachmentReport>),
    /// Tell meta the sum of the marks of all healthy volumes. It is answered with [`Event::Digest`], or not at all.
    Digest(u64),
    /// Tell meta of guests that wait for long, or no longer. Nothing comes back.
    Waits(Vec<WaitReport>),
    /// Answer an [`Event::Task`] without delay. The answer may be lost.
    Answer(TaskAnswer),
    /// Something that a log should have.
    Notice {
        /// About which volume.
        volume: VolumeHandle,
        /// What.
        notice: Notice,
    },
    /// Something about a device's connection that a log should have.
    DeviceNotice {
        /// Which device.
        device: DeviceId,
        /// What, for people.
        words: String,
    },
}

/// A question to meta.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaRequest {
    /// Pairs the answer with it.
    pub request: MetaRequestId,
    /// For which volume it is asked.
    pub volume: VolumeHandle,
    /// That volume's id.
    pub id: VolumeId,
    /// What.
    pub question: MetaCall,
}

/// What is asked of meta.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetaCall {
    /// Grant the right to write the volume: a new generation each time. The group map of the answer must have been read
    /// at or after the grant's commit (rule 2).
    Attach,
    /// The same for the guest of this turn: [`MetaError::Superseded`] in any other turn.
    AttachFor(GuestTurn),
    /// Grant the right to repair the volume, if no guest holds it; else like [`Attach`](Self::Attach).
    AttachForRepair,
    /// The attachment was released in order.
    Detach {
        /// Which attachment.
        generation: Generation,
        /// Whether every in-sync replica of every group holds all that was written. Else somebody must make them equal.
        replicas_equal: bool,
        /// The revision of the descriptor that all in-sync members have; zero if that is not known.
        revision: Revision,
        /// The table that every in-sync replica has, if each is whole up to every cut and has no pages left to remove.
        told: Option<TableRevision>,
        /// The write number at which a snapshot would be cut now. It tells meta whether anything was written.
        next_write: Option<cairn_proto::ids::Seq>,
    },
    /// Commit a change of the lineage. Done or refused, it is answered like a later [`Refresh`](Self::Refresh).
    Amend {
        /// The grant under which it is asked.
        generation: Generation,
        /// What.
        amendment: Amendment,
    },
    /// This client holds the volume. Answered with [`MetaReply::Noted`], or [`MetaError::Superseded`].
    Holding(Box<Holding>),
    /// Where are the volume's devices now, and how are its groups? Answered as meta is after the question.
    Refresh,
    /// The right to write the volume, if no guest has it: else [`MetaError::Superseded`].
    AttachFree,
    /// The right to write the volume once more, for who has it: [`MetaError::Superseded`] if somebody has had it since.
    Renew,
    /// Who holds the volume, how are its groups, and where are its devices? Answered as meta is after the question.
    Probe,
    /// Which snapshots does this disk read, and where are they? Answered with [`MetaReply::Sources`].
    Sources {
        /// The disk, if it is a snapshot of the volume.
        snapshot: Option<Layer>,
        /// Whether the keys of encrypted sources must be unwrapped. The core keeps them.
        with_keys: bool,
    },
    /// Change configurations of groups. Asking twice for the same is harmless.
    Configure {
        /// The grant under which it is asked.
        generation: Generation,
        /// Each of another group.
        changes: Vec<ConfigChange>,
    },
}

/// What a holder tells metadata servers that recover (rule 66).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holding {
    /// Proves the grant.
    pub capability: Capability,
    /// Whether the holder is a repair worker.
    pub is_repair_worker: bool,
    /// The descriptor and the committed configurations.
    pub volume: FoundVolume,
}

/// A volume's descriptor, and the size that stands in it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Described {
    /// What devices keep. Only meta reads it.
    pub descriptor: Descriptor,
    /// Writes beyond it wait for another descriptor.
    pub size: ByteSize,
}

/// An answer of meta.
#[derive(Clone, Debug)]
pub struct MetaAnswer {
    /// To which question.
    pub request: MetaRequestId,
    /// What.
    pub result: Result<MetaReply, MetaError>,
}

impl MetaCall {
    /// The turn in which alone the attachment may be granted.
    pub fn turn(&self) -> Option<GuestTurn> {
        match self {
            MetaCall::AttachFor(turn) => Some(*turn),
            _ => None,
        }
    }

    /// Whether it asks for a grant that can fence a guest.
    ///
    /// The driver withdraws such a question when its volume is closed, or asks another one. It checks that between its
    /// look at the volume and its request for the grant. *Why:* 1. A probe's question is delayed. 2. A guest of the
    /// same client attaches. 3. The question arrives, and fences the guest for a grant that nobody uses.
    pub fn may_fence(&self) -> bool {
        use MetaCall::{Attach, AttachFor, AttachFree, Renew};
        matches!(self, Attach | AttachFor(_) | AttachFree | Renew)
    }

    /// Whether an attachment may be asked for by `client` while this guest holds the volume. Meta is then asked for the
    /// generation after that guest's, so nobody can come in between.
    pub fn may_attach(&self, client: ClientId, holder: Option<ClientId>) -> bool {
        match self {
            MetaCall::AttachFree => holder.is_none_or(|holder| holder == client),
            MetaCall::Renew => holder == Some(client),
            _ => true,
        }
    }
}

/// What lies behind the last snapshot that a disk can read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChainEnd {
    /// Nothing: blocks that no snapshot has are zeroes.
    Whole,
    /// An origin of this size that a recovery has not brought back yet. Reads that need it wait.
    Missing(ByteSize),
    /// An origin of this size that can't come back. Reads that need it fail.
    Gone(ByteSize),
}

impl ChainEnd {
    /// By the size of the last volume's origin if it has one, and whether meta says that this origin is gone.
    pub fn of(origin_size: Option<ByteSize>, is_gone: bool) -> ChainEnd {
        match (origin_size, is_gone) {
            (None, _) => ChainEnd::Whole,
            (Some(size), false) => ChainEnd::Missing(size),
            (Some(size), true) => ChainEnd::Gone(size),
        }
    }
}

/// What meta answered.
#[derive(Clone, Debug)]
pub enum MetaReply {
    /// The right was granted.
    Attached {
        /// The right.
        grant: Grant,
        /// The volume at the grant or later. Of an encrypted volume it has the key that the holder writes with.
        described: Described,
        /// Its views and its origin, at the grant or later.
        lineage: Box<Lineage>,
        /// The configuration of each group, in order of the group index.
        groups: Vec<GroupConfig>,
        /// Where the devices are.
        devices: Vec<DeviceEntry>,
    },
    /// The attachment is recorded as released.
    Detached,
    /// The recovery knows the holder.
    Noted,
    /// Where the devices are now.
    Refreshed {
        /// The volume's size now.
        size: ByteSize,
        /// The right to write under the last generation, if this client is the holder.
        capability: Option<Capability>,
        /// The descriptor with that size, if this client is the holder.
        descriptor: Option<Descriptor>,
        /// The volume's views and its origin.
        lineage: Box<Lineage>,
        /// The last generation that was granted.
        generation: Generation,
        /// The configuration of each group, in order of the group index.
        groups: Vec<GroupConfig>,
        /// The devices of the volume's groups.
        devices: Vec<DeviceEntry>,
    },
    /// Who holds the volume; `None` if there is nobody who must not be disturbed.
    Probed(Option<HeldVolume>),
    /// The snapshots that a disk reads.
    Sources {
        /// The disk itself if it is a snapshot, then the origins, the nearest first.
        chain: Vec<Source>,
        /// What lies behind the last of them.
        end: ChainEnd,
    },
    /// What became of each change, in their order.
    Configured(Vec<ChangeOutcome>),
}

/// All that is needed to read one snapshot.
#[derive(Clone, Debug)]
pub struct Source {
    /// Its volume.
    pub volume: VolumeId,
    /// Its view.
    pub layer: Layer,
    /// Its cut.
    pub cut: Version,
    /// Its size.
    pub size: ByteSize,
    /// Of its volume.
    pub encryption: Encryption,
    /// The proof that this client may read it.
    pub capability: Capability,
    /// Of its volume.
    pub layout: Layout,
    /// The configuration of each group of its volume, in order of the group index.
    pub groups: Vec<GroupConfig>,
    /// Where the devices are.
    pub devices: Vec<DeviceEntry>,
}

/// Where the blocks of a disk come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskKind {
    /// A volume without an origin.
    #[default]
    Plain,
    /// A volume that had an origin when it was described.
    Clone,
    /// The snapshot with this view and this cut. It is only read, and has neither guests nor an attachment.
    Snapshot(Layer, Version),
}

impl DiskKind {
    /// The view, if it is a snapshot.
    pub fn snapshot(self) -> Option<Layer> {
        match self {
            DiskKind::Snapshot(layer, _) => Some(layer),
            DiskKind::Plain | DiskKind::Clone => None,
        }
    }
}

/// A volume that another client holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeldVolume {
    /// Its grant, the last one.
    pub generation: Generation,
    /// The head in meta's table. A device reads its own head, which a snapshot may have made newer. It refuses if its
    /// head is older: it may have missed a rollback.
    pub head: Layer,
    /// The proof that one may read under it.
    pub capability: Capability,
    /// The configuration of each group, in order of the group index.
    pub groups: Vec<GroupConfig>,
    /// Where the devices are.
    pub devices: Vec<DeviceEntry>,
}

/// Why meta did not do it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MetaError {
    /// No metadata server answered, or no leader was found: the core asks again later.
    #[error("the metadata servers can't be reached: {0}")]
    Unreachable(String),
    /// The metadata is being recovered: a holder reports, and the core asks again later.
    #[error("{0}")]
    Recovering(String),
    /// Meta does not know the client's key. A recovery may have lost it, so the core asks again unless it is revoked.
    #[error("{0}")]
    UnknownKey(String),
    /// A newer generation than that of the question was granted.
    #[error("generation {0} has taken the volume over")]
    Superseded(Generation),
    /// The volume does not exist, or no more.
    #[error("refused by the metadata servers: {0}")]
    NotFound(String),
    /// This client may not have it: the core does not ask again.
    #[error("refused by the metadata servers: {0}")]
    Refused(String),
    /// The volume is encrypted, and this client can't get its key: the core does not ask again.
    #[error("{0}")]
    KeyUnavailable(String),
}

/// A volume as its holder sees it, for meta.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttachmentReport {
    /// Which volume.
    pub id: VolumeId,
    /// The grant.
    pub generation: Generation,
    /// Whether it is a repair worker's.
    pub is_repair_worker: bool,
    /// Of a healthy volume: what stands for this report in the client's digest. Else 0.
    pub mark: u64,
    /// Of the descriptor that the holder has.
    pub revision: Revision,
    /// How far the flattening of a clone is.
    pub flattened_bytes: u64,
    /// For each group, how much of its comparison is done, in percent.
    pub compared_percents: Vec<u8>,
    /// All of its groups.
    pub groups: Vec<GroupStatus>,
}

/// A guest's oldest open operation, for meta.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WaitReport {
    /// Of which volume.
    pub id: VolumeId,
    /// Its age.
    pub waited: std::time::Duration,
    /// What it waits for; `None` when the wait that was reported has ended.
    pub reason: Option<WaitReason>,
}

/// What a guest waits for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WaitReason {
    /// The right to use the volume.
    Attachment,
    /// The key of an encrypted volume.
    Key,
    /// Too few replicas are within reach.
    Replicas,
    /// The replicas are compared, or made equal.
    Comparison {
        /// How much of it is done.
        percent: u8,
    },
    /// A change of a group's members.
    Metadata,
    /// Devices have refused a write, and the volume lets it wait.
    Space,
    /// Answers of devices that are within reach.
    Devices,
    /// A snapshot, or the origin of a clone.
    Origin,
}

/// What meta says to the holder of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Advice {
    /// Which volume.
    pub id: VolumeId,
    /// A repair worker shall release it.
    pub give_way: bool,
    /// The volume's last grant.
    pub generation: Generation,
    /// Some group has a newer configuration than was reported.
    pub look: bool,
    /// The metadata is being recovered, or the recovery has not heard of this holder.
    pub recovering: bool,
    /// The revision of the volume's descriptor.
    pub revision: Revision,
}

/// A device and where it is.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeviceEntry {
    /// Which device.
    pub device: DeviceId,
    /// `host:port` of the node that serves it, the likeliest first.
    pub addresses: Vec<String>,
    /// The keys of that node: two while its credential is rotated, none when it is revoked.
    pub keys: Vec<Fingerprint>,
    /// How other devices reach it. Without a card, copies from it go through the client.
    pub card: Option<Arc<DeviceCard>>,
}

/// What a volume is, as meta describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeDescription {
    /// Its id.
    pub id: VolumeId,
    /// Its name.
    pub name: String,
    /// Its size: a multiple of a sector.
    pub size: ByteSize,
    /// Which chunk is in which group.
    pub layout: Layout,
    /// Copies that each group should have.
    pub replicas: u8,
    /// How many copies its groups need for what.
    pub quorums: Quorums,
    /// The layer that is written.
    pub layer: Layer,
    /// Whether it is a clone or a snapshot.
    pub kind: DiskKind,
    /// How its block checksums are computed.
    pub checksum: ChecksumAlgorithm,
    /// Whether it is encrypted, and with which key.
    pub encryption: Encryption,
    /// Grows with each grant to a guest.
    pub turn: GuestTurn,
    /// The guest that uses it, or may come back.
    pub guest: Option<Box<Guest>>,
}

/// How far a volume's attachment is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttachmentPhase {
    /// No operation has asked for it yet, or all have only probed.
    Idle,
    /// Meta has been asked.
    Asking,
    /// It was granted; each group says how far it is.
    Attached(Generation),
    /// A newer attachment has taken over.
    Fenced,
    /// Meta refused it.
    Gone(String),
}

/// A volume as metrics and logs see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeStatus {
    /// How far the attachment is.
    pub attachment: AttachmentPhase,
    /// One per group, once attached.
    pub groups: Vec<GroupStatus>,
    /// Operations without a reply.
    pub operations: usize,
    /// Operations that wait for a permit.
    pub waiting: usize,
    /// Bytes of permits taken.
    pub permit_bytes: u64,
}
