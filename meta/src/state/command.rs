//! The commands of the metadata state machine and their encoding in the Raft log.
//!
//! Layout: `u8` format, `u32` feature level, `u64` Unix time of the proposer in milliseconds, the caller, `u16` tag,
//! then the command's fields. An entry has the lowest level that can represent it. Tags are never reused. An unknown
//! level in the log stops the member, because skipping the entry would make the members diverge.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::*;
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;

pub use super::history::{
    AdvanceLockClock, ConfirmSnapshots, EndLocks, LockSnapshot, PublishSnapshot, UndoImport, UnlockSnapshots,
};
use crate::limits::COMMAND_BYTES_MAX;
use crate::state::access::Caller;
pub use crate::state::access::logins::{CloseSession, CreateSignInCode, NoteFailedSignIn, OpenSession, SetPassword};
pub use crate::state::access::principals::{
    AssignDevice, CreatePrincipal, FinishRotation, NoteKeyUsed, RevokePrincipal, RotatePrincipal,
};
pub use crate::state::access::root::{EndRootStep, NoteRootStep, RotateRoot};
pub use crate::state::access::split::SplitPrincipal;
pub use crate::state::backups::instant::{FinishInstantRestore, NoteOriginDamage, QueueInstantRestore};
pub use crate::state::backups::usage::{NoteUsage, QueueSweep};
pub use crate::state::backups::{CancelJob, DropSeries, ExpectBackups, FinishJob, ForgetStore, QueueJob};
pub use crate::state::backups::{ClaimTarget, QueueRestoreInPlace, SaveCheckpoint};
pub use crate::state::cluster::exports::{RegisterExport, RemoveExport};
pub use crate::state::cluster::plugs::NotePlugs;
pub use crate::state::cluster::restarts::{CancelRestart, ReserveRestart};
pub use crate::state::cluster::settings::ChangeSettings;
pub use crate::state::cluster::twins::NoteTwin;
pub use crate::state::cluster::upgrade::{NoteProgram, NoteReady, NoteTestLevel, RaiseFeatureLevel};
pub use crate::state::cluster::versions::NoteVersion;
use crate::state::codec::{Codec, Decoder, Encoder, TEST_LEVEL, record, variants};
pub use crate::state::events::NoteWaits;
pub use crate::state::guests::{ArbitrateClaim, EvictVolume};
pub use crate::state::history::{
    CloneHead, CloneVolume, CloseSpans, CreateSnapshots, DeleteSnapshots, EndAttempt, EndOrigin, EvictGuests,
    FlattenVolume, NumberLayers, RollBack,
};
pub use crate::state::hosts::{DrainHost, FinishHostDrain, RemoveHost};
pub use crate::state::hosts::{EndHostMaintenance, NoteMemberCredential, RegisterHost, StartHostMaintenance};
use crate::state::identity::IdentitySource;
pub use crate::state::mirrors::{
    AdoptInterval, BeginPoint, BookmarkPoints, ClaimMirror, CloseTicket, CommitPoint, CreateMirror, DeleteMirror,
    DemoteMirror, FenceMirror, FinishSwitchover, MakeOffer, PreparePoint, PromoteMirror, ReleasePoints,
    RemoveMirrorVolumes, SaveCursor, SkipMember, SyncMirror, TakeOffer, TestMirror, UpdateMirror,
};
use crate::state::model::{FailureDomain, MovePurpose, VolumeKey};
pub use crate::state::monitoring::audit_events::{NoteBackup, NoteRead};
pub use crate::state::monitoring::guest_errors::{AcknowledgeGuestErrors, NoteGuestErrors};
pub use crate::state::monitoring::load_archive::NoteLoad;
pub use crate::state::monitoring::mutes::{EndMute, MuteProblem};
pub use crate::state::nodes::{DrainDevice, Expire, NoteHardware, RemoveDevice, RemoveNode, SetMaintenance};
pub use crate::state::notifications::{AddReceiver, NoteDelivery, NoteProblems, RemoveReceiver};
pub use crate::state::policy::profiles::{SetProfile, UpdateDevice, UpdateNode};
pub use crate::state::policy::qos::{InheritLimits, SetVolumeLimits};
pub use crate::state::policy::tenants::{DeleteTenant, NoteTenantUsage, SetTenant};
pub use crate::state::protection::{AdmitPrincipal, DropFormerKeys};
pub use crate::state::recovery::{
    AdoptVolume, ConfirmPrincipal, DiscardFound, FinishRecovery, NoteFound, NoteHolding, ReadmitPrincipal,
    RestoreRevoked,
};
pub use crate::state::replicas::abandon::AbandonReplicas;
pub use crate::state::replicas::late_writes::NoteWriteChecks;
pub use crate::state::replicas::redundancy::{AddReplica, ConfirmQuorum, FinishVerification};
pub use crate::state::replicas::waits::{AcceptLoss, EndWaits};
pub use crate::state::schedules::ChangeSchedules;
pub use crate::state::schedules::upkeep::CancelExpiry;
pub use crate::state::sets::NoteDomain;
pub use crate::state::targets::{AdvanceDenials, AllowInitiator, DenyInitiator, RegisterPortal};
pub use crate::state::volumes::compression::{EndCompaction, StartCompaction};
pub use crate::state::volumes::labels::UpdateVolume;
pub use crate::state::volumes::settings::{SettingsPatch, VolumeSettings};
pub use crate::state::volumes::trash::{PurgeVolume, RestoreVolume, TrashVolume};

/// Version of the command encoding; the first byte of every command.
pub const COMMAND_FORMAT: u8 = 2;

variants! {
    /// Selects a volume by id or by name.
    pub enum VolumeRef {
        /// The volume's id.
        Id(id: VolumeId) = 1,
        /// The volume's full name, including its tenant.
        Name(name: String) = 2,
    }
}

impl std::fmt::Display for VolumeRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            VolumeRef::Id(id) => write!(f, "with id {id}"),
            VolumeRef::Name(name) => write!(f, "`{name}`"),
        }
    }
}

record! {
    /// Command that initialises the cluster with its id. Only the first one has an effect.
    pub struct InitCluster {
        /// Cluster id, generated at random by the proposer.
        pub cluster: ClusterId,
        /// Initial value of the cluster's incarnation number, which increases with each disaster recovery of the
        /// metadata so that metadata servers left over from before it can be recognised.
        pub incarnation: ClusterIncarnation,
        /// Initial feature level of the cluster, which determines the formats and commands that may be used.
        pub feature_level: u32,
    }
}

record! {
    /// One device in a storage node's registration.
    pub struct DeviceRegistration {
        pub id: DeviceId,
        /// Data-plane addresses of the device as `host:port`, most preferred first.
        pub addresses: Vec<String>,
        /// Total capacity of the device in bytes.
        pub capacity_bytes: u64,
        /// Bytes in use on the device.
        pub used_bytes: u64,
        /// The lowest commit with which the device has started since it was last checked, or else its current commit. A
        /// value lower than one reported earlier means that the device has lost writes.
        pub commit_seq: CommitSeq,
        /// Cluster that the device belongs to, or `None` if it has not joined one yet.
        pub cluster: Option<ClusterId>,
        /// Whether the device may be taken over from the node that registered it before, because the proposer considers
        /// that node dead.
        pub displace: bool,
        /// Whether the device has accepted that it has lost writes, and has marked its replicas. This rules out a
        /// delayed registration, whose commit is merely out of date.
        pub confirms_lost_writes: bool,
        /// Whether the device has started since the metadata servers last checked its commit.
        pub is_unverified: bool,
        /// The highest commit of the device that the proposer knows. Heartbeats are ahead of the replicated state.
        pub known_commit: CommitSeq,
    }
}

record! {
    /// Command that registers a storage node and its devices.
    pub struct RegisterNode {
        /// Unique node name, chosen by the operator.
        pub name: String,
        /// Id of the current lifetime of the node's process; differs after each restart.
        pub run: [u8; 16],
        /// Failure domain (room, rack, host) of the node's devices.
        pub domain: FailureDomain,
        /// Software version of the node.
        pub version: String,
        /// Highest feature level (cluster-wide version of formats and commands) that the node's program supports.
        pub feature_level: u32,
        /// The devices that the node serves.
        pub devices: Vec<DeviceRegistration>,
    }
}

record! {
    /// Current usage and health of one device, as reported in heartbeats.
    pub struct DeviceReport {
        pub id: DeviceId,
        /// Total capacity of the device in bytes.
        pub capacity_bytes: u64,
        /// Bytes in use on the device.
        pub used_bytes: u64,
        /// Highest commit sequence number that is durable on the device.
        pub commit_seq: CommitSeq,
        /// Whether the device has failed and cannot acknowledge writes.
        pub failed: bool,
        /// Human-readable description of the device's problem, if any.
        pub error: String,
    }
}

record! {
    /// Command with which the leader periodically records the device usage and health collected from heartbeats.
    pub struct ReportDevices {
        /// Reports for the devices whose status has changed.
        pub devices: Vec<DeviceReport>,
    }
}

record! {
    /// Creates a volume and places its groups.
    pub struct CreateVolume {
        /// Name of the new volume.
        pub name: String,
        /// Whether the volume gets a new disk identity, or keeps one.
        pub identity: IdentitySource,
        /// Tenant that owns the volume; empty for none.
        pub tenant: String,
        /// Size of the volume in bytes; a multiple of 512.
        pub size_bytes: u64,
        /// Mapping of the volume's chunks to its replication groups. With `None`, the group size is derived from the
        /// capacities of the devices.
        pub layout: Option<Layout>,
        /// The settings of the new volume.
        pub settings: VolumeSettings,
        /// Whether to create the volume even if that exceeds the overcommit limit.
        pub force: bool,
        /// Devices that the proposer considers dead. Placement avoids them.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// Command that increases the size of a volume.
    pub struct GrowVolume {
        /// The volume to grow.
        pub volume: VolumeRef,
        /// New size in bytes; must not be less than the current size.
        pub size_bytes: u64,
        /// Whether to grow the volume even if that exceeds the overcommit limit.
        pub force: bool,
        /// Devices that the proposer considers dead. Placement of new groups avoids them.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// Deletes a volume.
    pub struct DeleteVolume {
        /// The volume to delete.
        pub volume: VolumeRef,
        /// Whether to delete the volume even if a client has it attached, or a guest may reconnect.
        pub force: bool,
    }
}

record! {
    /// Command that attaches a volume: grants a client the exclusive right to write to it, with a new fencing number
    /// (generation) that supersedes all earlier clients.
    pub struct Attach {
        /// The volume to attach.
        pub volume: VolumeRef,
        /// The client that requests the exclusive right to write to the volume.
        pub client: ClientId,
        /// The client's self-reported address, for display.
        pub address: String,
        /// Whether to take the volume even if another client has it attached. Ignored if `repair_worker` is set.
        pub force: bool,
        /// Whether the client attaches only to repair the volume. A VM can take the volume over from such a client
        /// without `force`.
        pub repair_worker: bool,
        /// Fencing number of an attached client that the proposer considers dead. A client that attaches in order to
        /// repair the volume may take it over from that client.
        pub displace: Option<Generation>,
        /// The volume's latest fencing number (generation) when the client decided to attach. The command is refused if
        /// another client has got a higher one since. Without this check, a delayed request would take the volume from
        /// a newer client.
        pub after: Option<Generation>,
        /// If the client attaches on behalf of a VM: the sequence number that the VM got when it became the volume's
        /// owner. The command is refused if the volume's number has changed since, because another VM may own the
        /// volume by now.
        pub turn: Option<GuestTurn>,
        /// The name of that VM's block device, if it uses one. Such a guest keeps its right to attach through a metadata
        /// recovery, although that changes the sequence number (rule D7).
        pub device: Option<GuestName>,
        /// Description of the client's process.
        pub process: super::model::Process,
    }
}

record! {
    /// Command that detaches a client from a volume, giving up its exclusive right to write.
    pub struct Detach {
        /// The volume to detach.
        pub volume: VolumeRef,
        /// Fencing number that the detaching client got when it attached the volume.
        pub generation: Generation,
        /// Whether every in-sync replica of every group has all writes.
        pub replicas_equal: bool,
        /// Revision of the volume's name, size, key and settings that all in-sync replicas have stored on their
        /// devices.
        pub revision: Revision,
        /// Revision of the volume's snapshot list that all in-sync replicas have fully applied, if any. See
        /// [`History::table_applied`](super::history::History::table_applied).
        pub table_revision: Option<TableRevision>,
        /// Sequence number that the detaching client's next write would have got, which shows whether the client has
        /// written since the last snapshot. If `None`, the client must be assumed to have written.
        pub next_write: Option<u64>,
    }
}

record! {
    /// Command that stores the encryption key of a volume, generated by the first client to attach it.
    pub struct SetVolumeKey {
        /// The encrypted volume.
        pub volume: VolumeRef,
        /// Fencing number that the requesting client got when it attached the volume. The command is refused if another
        /// client has attached it since.
        pub generation: Generation,
        /// The new key, wrapped with the key-encryption key (KEK) named in the volume's record.
        pub key: VolumeKey,
    }
}

record! {
    /// Command that replaces a volume's wrapped key with another wrapping of the same key, by compare-and-set.
    pub struct RekeyVolume {
        /// The volume to rekey.
        pub volume: VolumeRef,
        /// The wrapped key that the caller read; must match the stored one.
        pub old: VolumeKey,
        /// The unchanged volume key in its new wrapping.
        pub new: VolumeKey,
    }
}

record! {
    /// A requested change to the membership of one group.
    pub struct GroupChange {
        /// Index of the group within its volume.
        pub index: GroupIndex,
        /// Epoch of the configuration to replace; must match the group's current epoch.
        pub epoch: Epoch,
        /// The new set of in-sync members (`I′`).
        pub in_sync: Vec<DeviceId>,
        /// The new set of joining members (`J′`), which are still being filled.
        pub joining: Vec<DeviceId>,
        /// Human-readable reason for the change; may be empty.
        pub cause: String,
    }
}

record! {
    /// Command that changes the membership of a volume's replica groups. Each change is a compare-and-set: it applies
    /// only if the client's fencing number and the group's configuration epoch are still current.
    pub struct ConfigureGroups {
        /// The volume that the groups belong to.
        pub volume: VolumeRef,
        /// Fencing number that the requesting client got when it attached the volume. The command is refused if another
        /// client has attached it since.
        pub generation: Generation,
        /// The requested changes, at most one per group.
        pub changes: Vec<GroupChange>,
    }
}

record! {
    /// Command that adds a metadata server. Proposed as a Raft configuration change.
    pub struct AddMember {
        /// Raft member id of the new server; must never have been used before.
        pub id: u64,
        /// Address of the new server, as `host:port`.
        pub address: String,
        /// Id of the new server's data directory; 0 if not yet known.
        pub directory: u64,
        /// Highest feature level (cluster-wide version of formats and commands) that the new server's program supports.
        pub level: Level,
    }
}

record! {
    /// Command that removes a metadata server. Proposed as a Raft configuration change.
    pub struct RemoveMember {
        /// Raft member id of the server to remove.
        pub id: u64,
    }
}

record! {
    /// Command that records the observed address and data directory id of a metadata server.
    pub struct UpdateMember {
        /// Raft member id of the server.
        pub id: u64,
        /// Current address of the server, as `host:port`.
        pub address: String,
        /// Id of the server's data directory. It never changes once recorded.
        pub directory: u64,
    }
}

record! {
    /// Command that logs that a metadata server has lost part of its Raft log or its vote.
    pub struct NoteMemberLoss {
        /// Raft member id of the server.
        pub id: u64,
        /// The last log index that the leader had applied. Losses that were seen up to then count as logged.
        pub index: u64,
    }
}

record! {
    /// Command that removes a lost member from a group and assigns a spare device to be filled in its place.
    pub struct ReplaceMember {
        /// The volume that the group belongs to.
        pub volume: VolumeId,
        /// Index of the group within its volume.
        pub index: GroupIndex,
        /// Epoch of the configuration to replace; must match the group's current epoch.
        pub epoch: Epoch,
        /// The lost device. It must be a joining member (being filled) or a stale one (out of sync), never an in-sync
        /// one.
        pub lost: DeviceId,
        /// The replacement device, or `None` if the group has enough members without one.
        pub spare: Option<DeviceId>,
        /// Whether `lost` stays listed as a stale member, so that reads of lost blocks keep waiting for it (rule FD7).
        pub keeps_listed: bool,
        /// Human-readable reason for the replacement.
        pub cause: String,
    }
}

record! {
    /// A change in whether one device is responsive.
    pub struct DeviceNote {
        pub id: DeviceId,
        /// Whether the device is unresponsive.
        pub unresponsive: bool,
        /// Total time for which successive leaders have waited for the device to return, in milliseconds.
        pub absent_ms: u64,
        /// Human-readable reason why the device is considered unresponsive, or responsive again.
        pub cause: String,
    }
}

record! {
    /// Command that records which devices have become unresponsive and which have returned.
    pub struct NoteDevices {
        /// Notes for the devices whose responsiveness has changed.
        pub devices: Vec<DeviceNote>,
    }
}

record! {
    /// Command that starts moving a replica from an in-sync member to another device, without reducing redundancy at
    /// any point.
    pub struct MoveMember {
        /// The volume that the group belongs to.
        pub volume: VolumeId,
        /// Index of the group within its volume.
        pub index: GroupIndex,
        /// Epoch of the configuration to replace; must match the group's current epoch.
        pub epoch: Epoch,
        /// The in-sync device that the replica moves away from.
        pub from: DeviceId,
        /// The device that the replica moves to.
        pub to: DeviceId,
        /// Category of the reason for the move, which determines its priority.
        pub purpose: MovePurpose,
        /// Human-readable reason for the move.
        pub cause: String,
    }
}

record! {
    /// Command that starts or cancels draining a node, which moves all its replicas to other nodes.
    pub struct DrainNode {
        pub node: NodeId,
        /// `true` to start draining the node, `false` to cancel.
        pub drain: bool,
        /// Devices that the proposer considers dead, and that therefore cannot receive the drained replicas.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// Command that logs an audit event saying that the caller reads a volume without attaching it, and so without
    /// displacing the client that is writing to it.
    pub struct NoteProbe {
        /// The volume being read.
        pub volume: VolumeRef,
    }
}

/// Defines `Command`, and one enum for each subject. The subject is not encoded, so a command can move to another one.
macro_rules! commands {
    ($($(#[doc = $subject_doc:literal])* $subject:ident($enum:ident) {
        $($(#[doc = $doc:literal])* $(#[since($since:expr)])? $name:ident = $tag:literal,)*
    })*) => {
        /// A command of the replicated state machine. Every change to the metadata is one of these.
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[allow(clippy::large_enum_variant, reason = "few commands exist at a time, and patterns can't match a box")]
        pub enum Command {
            $($(#[doc = $subject_doc])* $subject($enum),)*
        }

        $(
            $(#[doc = $subject_doc])*
            #[derive(Clone, PartialEq, Eq, Debug)]
            #[allow(clippy::large_enum_variant, reason = "as for `Command`")]
            pub enum $enum {
                $($(#[doc = $doc])* $name($name),)*
            }
        )*

        impl Command {
            /// One generator of random values for each command.
            #[cfg(test)]
            pub(super) const GENERATORS: &[fn(&mut super::properties::Source<'_>) -> Command] =
                &[$($(|source| source.draw::<$name>("").into(),)*)*];

            /// The name of each command.
            #[cfg(test)]
            pub(crate) const NAMES: &[&str] = &[$($(stringify!($name),)*)*];

            /// Returns the command's numeric tag in the Raft log, and its name for metrics.
            pub fn tag(&self) -> (u16, &'static str) {
                match self { $($(Command::$subject($enum::$name(_)) => ($tag, stringify!($name)),)*)* }
            }

            /// Returns the lowest cluster feature level at which this command may be proposed, so that all metadata
            /// servers can decode it.
            pub fn level(&self) -> Level {
                Codec::level(self)
            }

            /// Returns one sample value of each command.
            pub(super) fn samples(facts: &mut super::samples::SchemaFacts) -> Vec<Command> {
                let mut all = Vec::new();
                $($(if facts.has(&[$($since)?]) {
                    all.push(<$name as super::samples::Sample>::sample(1, facts).into());
                })*)*
                all
            }
        }

        impl Codec for Command {
            fn encode(&self, out: &mut Encoder) {
                out.put_u16(self.tag().0);
                match self {
                    $($(Command::$subject($enum::$name(body)) => {
                        $(out.require($since);)?
                        body.encode(out);
                    })*)*
                }
            }

            fn decode(reader: &mut Decoder<'_>) -> Result<Command, DecodeError> {
                match reader.u16()? {
                    $($($tag $(if reader.has($since))? => <$name as Codec>::decode(reader).map(Command::from),)*)*
                    _ => Err(DecodeError::Invalid("command")),
                }
            }
        }

        $($(impl From<$name> for Command {
            fn from(body: $name) -> Command {
                Command::$subject($enum::$name(body))
            }
        })*)*
    };
}

commands! {
    /// A command about the cluster as a whole: its metadata servers, exports, settings and upgrades.
    Cluster(ClusterCommand) {
        /// Initialises the cluster with its id.
        InitCluster = 1,
        /// Finishes a rolling upgrade by raising the cluster's feature level, which enables the new formats and
        /// commands.
        RaiseFeatureLevel = 10,
        /// Records that a metadata server's process has started, and which program version it runs.
        NoteProgram = 300,
        /// Records whether all processes support the next feature level, so that a rolling upgrade can be finished.
        NoteReady = 301,
        /// Appends a software version to the cluster's version history.
        NoteVersion = 304,
        /// Uses the formats of the test-only feature level.
        #[since(TEST_LEVEL)]
        NoteTestLevel = 65535,
        /// Reserves the right to restart the servers of one host.
        ReserveRestart = 302,
        /// Cancels a restart reservation.
        CancelRestart = 303,
        /// Adds a metadata server.
        AddMember = 11,
        /// Removes a metadata server.
        RemoveMember = 12,
        /// Records the address and directory id of a metadata server.
        UpdateMember = 13,
        /// Logs that a metadata server has lost part of its Raft log or its vote.
        NoteMemberLoss = 1203,
        /// Changes settings of the cluster.
        ChangeSettings = 106,
        /// Ends time-limited records, such as maintenance windows, whose deadline has passed.
        Expire = 104,
        /// Registers an export process (which serves volumes to guests) each time it starts.
        RegisterExport = 290,
        /// Removes the record of an export process.
        RemoveExport = 291,
        /// Records the volumes that the VMs of an export have plugged in, but not claimed.
        NotePlugs = 292,
        /// Records the address at which an export accepts remote hosts.
        RegisterPortal = 653,
        /// Records a process that has claimed the identity of another running process.
        NoteTwin = 310,
    }
    /// A command about the rules for many volumes: tenants, profiles and schedules.
    Policy(PolicyCommand) {
        /// Creates or changes a tenant.
        SetTenant = 222,
        /// Deletes a tenant.
        DeleteTenant = 223,
        /// Records that a tenant has reached its quota of used bytes, or is below it again.
        NoteTenantUsage = 224,
        /// Creates, replaces or deletes a placement profile: a named set of replication and device-selection settings
        /// for volumes.
        SetProfile = 181,
        /// Applies changed default QoS limits to the next batch of volumes that inherit them.
        InheritLimits = 217,
        /// Changes the schedules that belong to the cluster instead of one volume.
        ChangeSchedules = 174,
        /// Cancels the expiry of a deleted volume's backups.
        CancelExpiry = 455,
    }
    /// A command about the existence, contents, settings and keys of a volume.
    Volume(VolumeCommand) {
        /// Creates a volume.
        CreateVolume = 4,
        /// Increases the size of a volume.
        GrowVolume = 5,
        /// Deletes a volume.
        DeleteVolume = 6,
        /// Changes the name, serial number or settings of a volume.
        UpdateVolume = 170,
        /// Moves a volume to the trash.
        TrashVolume = 171,
        /// Restores a volume from the trash.
        RestoreVolume = 172,
        /// Permanently deletes a volume that is in the trash.
        PurgeVolume = 173,
        /// Creates a volume from a snapshot.
        CloneVolume = 147,
        /// Creates a volume from the current contents of another volume.
        CloneHead = 130,
        /// Starts flattening a clone: copying the remaining data of its origin snapshot into it.
        FlattenVolume = 148,
        /// Finishes flattening: removes the clone's link to its origin snapshot.
        EndOrigin = 149,
        /// Rolls back an unfinished import of data into a volume, after the importing client has disappeared.
        UndoImport = 180,
        /// Rolls volumes back to snapshots.
        RollBack = 146,
        /// Stores the key of an encrypted volume.
        SetVolumeKey = 18,
        /// Replaces a volume's wrapped key with another wrapping of the same key.
        RekeyVolume = 19,
        /// Drops the replaced wrappings of a volume's key whose time is over.
        DropFormerKeys = 53,
        /// Replaces the QoS limits set directly on a volume.
        SetVolumeLimits = 216,
        /// Asks the devices to compress all data of a volume now.
        StartCompaction = 642,
        /// Records the end of a compaction.
        EndCompaction = 643,
    }
    /// A command about the right to use a volume: attachments, claims and remote hosts.
    Guest(GuestCommand) {
        /// Grants a client the exclusive right to write to a volume, with a new fencing number that supersedes all
        /// earlier clients.
        Attach = 7,
        /// Releases a client's right to write to a volume.
        Detach = 8,
        /// Takes a volume away from the guest that is using it.
        EvictVolume = 92,
        /// Decides whether a guest may use a volume, without taking it from a living guest.
        ArbitrateClaim = 93,
        /// Allows a remote host to use a volume.
        AllowInitiator = 650,
        /// Begins to fence remote hosts from a volume.
        DenyInitiator = 651,
        /// Has the holders fenced that don't confirm a denial, and completes the denials that a fence enforces.
        AdvanceDenials = 652,
        /// Takes volumes away from their guests before a forced rollback.
        EvictGuests = 145,
    }
    /// A command about snapshots and their locks.
    Snapshot(SnapshotCommand) {
        /// Starts an attempt to take a snapshot, by allocating for each volume the number that will label its writes
        /// after the snapshot.
        NumberLayers = 140,
        /// Abandons an uncommitted attempt to take a snapshot.
        EndAttempt = 141,
        /// Commits snapshots of one or more volumes, taken at the same instant.
        CreateSnapshots = 142,
        /// Records that enough devices have stored all writes of the given snapshots and made the snapshots immutable.
        ConfirmSnapshots = 229,
        /// Deletes snapshots and bookmarks (markers of deleted snapshots, kept for listing changed blocks).
        DeleteSnapshots = 143,
        /// Locks a snapshot against deletion.
        LockSnapshot = 225,
        /// Advances the replicated clock that snapshot locks expire by.
        AdvanceLockClock = 226,
        /// Removes expired snapshot locks.
        EndLocks = 227,
        /// Ends snapshot locks before their time.
        UnlockSnapshots = 50,
        /// Makes a snapshot public or private.
        PublishSnapshot = 228,
        /// Records that all replicas have removed the data of a volume's deleted snapshot branches, so that reads no
        /// longer have to exclude the writes made on those branches.
        CloseSpans = 144,
    }
    /// A command about the members of replica groups.
    Replica(ReplicaCommand) {
        /// Changes the membership of a volume's replica groups, at the request of the client that has attached the
        /// volume.
        ConfigureGroups = 9,
        /// Replaces a lost group member with a spare device.
        ReplaceMember = 14,
        /// Starts moving a replica from an in-sync member to another device.
        MoveMember = 16,
        /// Confirms an announced change of a volume's number of replicas and write quorum.
        ConfirmQuorum = 491,
        /// Assigns one more device to a group whose volume gets more replicas.
        AddReplica = 492,
        /// Ends the waits of groups for devices that have been away for too long.
        EndWaits = 1200,
        /// Records which writes devices have brought back after the wait for them had timed out.
        NoteWriteChecks = 1202,
        /// Announces fewer replicas for a volume, because its devices have verified all in-sync replicas.
        FinishVerification = 493,
    }
    /// A command about storage nodes, their devices and their hosts.
    Node(NodeCommand) {
        /// Registers a storage node and its devices.
        RegisterNode = 2,
        /// Records the usage and health of devices.
        ReportDevices = 3,
        /// Records which devices are unresponsive and which have returned.
        NoteDevices = 15,
        /// Starts or cancels draining a node.
        DrainNode = 17,
        /// Starts or cancels draining a device.
        DrainDevice = 100,
        /// Removes a node that has no replicas.
        RemoveNode = 101,
        /// Removes a device that has no replicas.
        RemoveDevice = 102,
        /// Starts or ends maintenance mode for a node.
        SetMaintenance = 103,
        /// Records the path, model and serial number of the disks behind devices.
        NoteHardware = 105,
        /// Changes a device's placement weight (its relative share of data), its storage medium or its IOPS capacity.
        UpdateDevice = 182,
        /// Changes the labels of a node.
        UpdateNode = 183,
        /// Assigns a device to another principal (a storage host's identity), which may then serve it.
        AssignDevice = 25,
        /// Records that credentials belong to a host.
        RegisterHost = 700,
        /// Records the credential that a metadata server runs with.
        NoteMemberCredential = 701,
        /// Starts the maintenance of a host.
        StartHostMaintenance = 702,
        /// Ends the maintenance of a host.
        EndHostMaintenance = 703,
        /// Starts or cancels the removal of a running host.
        DrainHost = 704,
        /// Removes a host whose drain is complete.
        FinishHostDrain = 705,
        /// Removes a host at once.
        RemoveHost = 706,
    }
    /// A command about credentials and the root key.
    Access(AccessCommand) {
        /// Registers a principal: a host, person or tool that may authenticate to the cluster.
        CreatePrincipal = 20,
        /// Starts a key rotation by giving a principal a second key.
        RotatePrincipal = 21,
        /// Records that a principal has started using its new key.
        NoteKeyUsed = 22,
        /// Finishes a key rotation by revoking the principal's old key.
        FinishRotation = 23,
        /// Revokes a principal and its keys.
        RevokePrincipal = 24,
        /// Registers a key for each service of a host, or revokes the credential that they have shared.
        SplitPrincipal = 1050,
        /// Admits the credential of a storage node, which may then receive replicas of locked snapshots.
        AdmitPrincipal = 52,
        /// Restores the rights of a principal (a registered host, person or tool) after a metadata recovery.
        ConfirmPrincipal = 244,
        /// Starts replacing the cluster's root key.
        RotateRoot = 240,
        /// Records that a credential file has completed a step of the root key rotation.
        NoteRootStep = 241,
        /// Finishes one step of the root key rotation.
        EndRootStep = 242,
    }
    /// A command about the passwords and sessions of the console.
    Login(LoginCommand) {
        /// Sets or removes the password of a person.
        SetPassword = 950,
        /// Gives the caller a one-time code for signing in to a console.
        CreateSignInCode = 951,
        /// Opens a person's session in a console.
        OpenSession = 952,
        /// Ends a session in a console.
        CloseSession = 953,
        /// Logs a wrong password.
        NoteFailedSignIn = 954,
    }
    /// A command about backup stores and their jobs.
    Backup(BackupCommand) {
        /// Queues a job on an external backup store that needs no volume snapshot, such as a restore or a verification.
        QueueJob = 150,
        /// Finishes a job on an external backup store, with the result reported by the backup worker that executed it.
        FinishJob = 151,
        /// Queues a restore into an existing volume.
        QueueRestoreInPlace = 450,
        /// Records how far a job has come.
        SaveCheckpoint = 451,
        /// Hands the target volume of a restore over to another client.
        ClaimTarget = 452,
        /// Queues a restore whose volume is usable at once.
        QueueInstantRestore = 1100,
        /// Links the volume of such a restore to its backup, and finishes the job.
        FinishInstantRestore = 1101,
        /// Records damage in the backup from which a volume is being filled.
        NoteOriginDamage = 1102,
        /// Cancels a backup-store job.
        CancelJob = 152,
        /// Removes the record of a backup store.
        ForgetStore = 153,
        /// Removes the backup records of volumes that were deleted, or of backup stores that were removed.
        DropSeries = 154,
        /// Records the sizes that a mover has measured in a backup store.
        NoteUsage = 160,
        /// Queues a sweep of a backup store with its own grace period.
        QueueSweep = 161,
        /// Records that a restored volume replaces one that had scheduled backups.
        ExpectBackups = 440,
        /// Records the name, volumes and XML of a libvirt domain for its backups.
        NoteDomain = 460,
    }
    /// A command about mirrors in a second cluster.
    Mirror(MirrorCommand) {
        /// Creates a primary or a follower of a mirror.
        CreateMirror = 720,
        /// Changes the settings of a mirror, or adds members.
        UpdateMirror = 721,
        /// Removes members from a mirror.
        RemoveMirrorVolumes = 722,
        /// Deletes this side of a mirror.
        DeleteMirror = 723,
        /// Requests a round of a mirror.
        SyncMirror = 724,
        /// Clones the last point of a mirror.
        TestMirror = 725,
        /// Starts a switchover, withdraws an offer, or forces a promotion.
        PromoteMirror = 726,
        /// Makes this side of a mirror the follower.
        DemoteMirror = 727,
        /// Ends the round of a mirror.
        FenceMirror = 728,
        /// Starts a round of a mirror.
        ClaimMirror = 729,
        /// Prepares a follower for copying a point.
        BeginPoint = 730,
        /// Records the progress of a round.
        SaveCursor = 731,
        /// Completes a point at a follower.
        CommitPoint = 732,
        /// Adds the selected volumes to a primary before a point.
        PreparePoint = 733,
        /// Deletes points of a primary.
        ReleasePoints = 734,
        /// Makes a primary the follower in a switchover.
        MakeOffer = 735,
        /// Makes the offer of a switchover final.
        TakeOffer = 736,
        /// Makes a follower the primary in a switchover.
        FinishSwitchover = 737,
        /// Abandons a switchover.
        CloseTicket = 738,
        /// Turns the points of a primary into bookmarks.
        BookmarkPoints = 739,
        /// Gives a follower the interval of its primary.
        AdoptInterval = 740,
        /// Leaves a member out of the point that a round copies.
        SkipMember = 748,
    }
    /// A command about the recovery from lost metadata or lost writes.
    Recovery(RecoveryCommand) {
        /// Records which replicas a device holds, for a metadata recovery.
        NoteFound = 60,
        /// Records which client has a volume attached, for a recovery of lost metadata.
        NoteHolding = 61,
        /// Registers a principal (a host, person or tool) again from its certificate, during a recovery of lost
        /// metadata.
        ReadmitPrincipal = 62,
        /// Restores the list of revoked keys after a metadata recovery.
        RestoreRevoked = 243,
        /// Finishes a metadata recovery.
        FinishRecovery = 63,
        /// Puts into service a volume whose replicas were reported too late for a metadata recovery.
        AdoptVolume = 64,
        /// Discards replicas that a metadata recovery found on devices and kept, but did not put into service.
        DiscardFound = 65,
        /// Ends the waits of an online volume for devices, and gives up the data that only they may have.
        AcceptLoss = 1201,
        /// Lets an online volume continue from its surviving replicas, although lost devices may have newer data.
        AbandonReplicas = 1204,
    }
    /// A command about problems, notifications, load and the audit trail.
    Monitoring(MonitoringCommand) {
        /// Logs events about guests whose I/O is stalled.
        NoteWaits = 107,
        /// Adds the I/O of a period to the load archive.
        NoteLoad = 500,
        /// Records the I/O errors that guests have received.
        NoteGuestErrors = 414,
        /// Removes the recorded I/O errors of a volume's guests.
        AcknowledgeGuestErrors = 415,
        /// Mutes a health problem, like silencing an alert.
        MuteProblem = 110,
        /// Unmutes a health problem.
        EndMute = 111,
        /// Records that health problems have started or ended.
        NoteProblems = 112,
        /// Adds a receiver of notifications.
        AddReceiver = 113,
        /// Removes a receiver of notifications.
        RemoveReceiver = 114,
        /// Records which notifications a receiver has accepted, and whether deliveries to it fail.
        NoteDelivery = 115,
        /// Logs an audit event saying that a caller reads a volume without attaching it.
        NoteProbe = 26,
        /// Logs that a caller reads a snapshot.
        NoteRead = 238,
        /// Logs that a caller fetches a backup of the metadata.
        NoteBackup = 239,
    }
}

/// Error in encoding or decoding a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// The bytes are not a valid encoding of a command.
    #[error("corrupt Raft log command: {0}")]
    Damaged(#[from] DecodeError),
    /// The entry has a layout that this program does not read.
    #[error("the Raft log command has format {0}, not {COMMAND_FORMAT}: run the version that wrote it")]
    Format(u8),
    /// The entry has a feature level that this program does not support.
    #[error("the Raft log command has feature level {0}: upgrade this server to a newer version")]
    TooNew(Level),
    /// The encoded command, of the given size in bytes, exceeds `COMMAND_BYTES_MAX`.
    #[error("the Raft log command is too large: {0} bytes, the limit is {COMMAND_BYTES_MAX}")]
    TooLarge(usize),
}

/// A command as stored in the Raft log, with its timestamp and caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Logged {
    /// The proposer's Unix time in milliseconds. This is the state machine's only source of time.
    pub time_ms: u64,
    /// The caller that requested the command; `None` if the leader issued it itself.
    pub by: Option<Caller>,
    pub command: Command,
}

impl Logged {
    /// Encodes the command for the Raft log.
    ///
    /// # Errors
    /// The encoding is too large for the log, or would fail to decode.
    pub fn encode(&self) -> Result<Vec<u8>, CommandError> {
        let mut out = vec![COMMAND_FORMAT];
        out.extend(self.encode_with_level());
        if out.len() > COMMAND_BYTES_MAX {
            return Err(CommandError::TooLarge(out.len()));
        }
        // Verify the encoding, because a log entry that cannot be decoded stops every member permanently.
        Logged::decode(&out)?;
        Ok(out)
    }

    /// Decodes a command from a Raft log entry.
    ///
    /// # Errors
    /// The bytes are malformed, or were written by a newer program version.
    pub fn decode(bytes: &[u8]) -> Result<Logged, CommandError> {
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(CommandError::TooLarge(bytes.len()));
        }
        let mut reader = Reader::new(bytes);
        match (reader.u8()?, Level(reader.u32()?)) {
            (COMMAND_FORMAT, level) if level > Level::TEST_ONLY => Err(CommandError::TooNew(level)),
            (COMMAND_FORMAT, _) => Ok(Logged::decode_with_level(&bytes[1..])?),
            (format, _) => Err(CommandError::Format(format)),
        }
    }
}

impl Codec for Logged {
    fn encode(&self, out: &mut Encoder) {
        self.time_ms.encode(out);
        self.by.encode(out);
        self.command.encode(out);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Logged, DecodeError> {
        let ((time_ms, by), command) = Codec::decode(reader)?;
        Ok(Logged { time_ms, by, command })
    }
}
