//! The commands of the state machine and their encoding, final since format 1.
//!
//! `u8` format (1), `u16` tag, `u64` the proposer's Unix time in milliseconds, the caller, then the record's fields.
//! A command that needs other fields gets a new tag and a new feature level; tags are never used again. An unknown tag
//! in the log stops the member, because skipping it would let members differ.

use std::collections::BTreeMap;

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::*;
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;

pub use super::history::{AdvanceLockClock, ConfirmSnapshots, EndLocks, LockSnapshot, PublishSnapshot, UndoImport};
use crate::limits::COMMAND_BYTES_MAX;
use crate::state::access::Caller;
use crate::state::codec::{Code, record};
pub use crate::state::events::NoteWaits;
pub use crate::state::exports::{RegisterExport, RemoveExport};
pub use crate::state::guests::{ClaimVolume, EvictVolume, SetVolume};
pub use crate::state::history::{
    CloneHead, CloneVolume, CloseSpans, CreateSnapshots, DeleteSnapshots, EndAttempt, EndOrigin, EvictGuests,
    FlattenVolume, NumberLayers, RollBack,
};
pub use crate::state::labels::{ChangeSchedules, UpdateVolume};
use crate::state::model::{FailureDomain, Purpose, Spread, VolumeKey};
pub use crate::state::mutes::{EndMute, MuteProblem};
pub use crate::state::nodes::{DrainDevice, Expire, NoteHardware, RemoveDevice, RemoveNode, SetMaintenance};
pub use crate::state::offsite::{CancelJob, DropSeries, FinishJob, ForgetStore, QueueJob};
pub use crate::state::principals::{
    AssignDevice, CreatePrincipal, FinishRotation, NoteKeyUsed, RevokePrincipal, RotatePrincipal,
};
pub use crate::state::profiles::{SetProfile, UpdateDevice, UpdateNode};
pub use crate::state::qos::{InheritLimits, SetVolumeLimits};
pub use crate::state::recovery::{
    AdoptVolume, ConfirmPrincipal, DiscardFound, FinishRecovery, NoteFound, NoteHolding, ReadmitPrincipal,
    RestoreRevoked,
};
pub use crate::state::restarts::{CancelRestart, ReserveRestart};
pub use crate::state::root::{EndRootStep, NoteRootStep, RotateRoot};
pub use crate::state::settings::ChangeSettings;
pub use crate::state::tenants::{DeleteTenant, NoteTenantUsage, SetTenant};
pub use crate::state::trail::{NoteBackup, NoteRead};
pub use crate::state::trash::{PurgeVolume, RestoreVolume, TrashVolume};
pub use crate::state::upgrade::{NoteProgram, NoteReady, RaiseFeatureLevel};
pub use crate::state::versions::NoteVersion;

/// The format of every command so far.
pub const COMMAND_FORMAT: u8 = 1;

/// A volume, by id or by name. Encoded as a byte 1 or 2 and the one or the other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Selector {
    /// By id.
    Id(VolumeId),
    /// By name.
    Name(String),
}

impl std::fmt::Display for Selector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Selector::Id(id) => write!(f, "with id {id}"),
            Selector::Name(name) => write!(f, "`{name}`"),
        }
    }
}

impl Code for Selector {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Selector::Id(id) => {
                out.push(1);
                id.encode(out);
            }
            Selector::Name(name) => {
                out.push(2);
                name.encode(out);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match reader.u8()? {
            1 => Code::decode(reader).map(Selector::Id),
            2 => Code::decode(reader).map(Selector::Name),
            _ => Err(DecodeError::Invalid("selector")),
        }
    }
}

record! {
    /// Gives the cluster its id. The second one changes nothing.
    pub struct InitCluster {
        /// Drawn at random by the proposer.
        pub cluster: ClusterId,
        /// Its first incarnation.
        pub incarnation: ClusterIncarnation,
        /// Where the cluster begins.
        pub feature_level: u32,
    }
}

record! {
    /// A device as its node registers it.
    pub struct DeviceRegistration {
        /// Which one.
        pub id: DeviceId,
        /// `host:port`, best first.
        pub addresses: Vec<String>,
        /// Bytes that it can hold.
        pub capacity_bytes: u64,
        /// Bytes that are taken.
        pub used_bytes: u64,
        /// As recovered.
        pub commit_seq: CommitSeq,
        /// What cluster it belongs to, if any yet.
        pub cluster: Option<ClusterId>,
        /// The proposer holds the node that it was registered from for dead, so it may be taken over.
        pub displace: bool,
        /// Meta has told this run that the device is behind. So the run is no earlier one, and the device has lost data.
        pub confirms_forgot: bool,
    }
}

record! {
    /// Makes a node and its devices known.
    pub struct RegisterNode {
        /// As the operator names hosts apart.
        pub name: String,
        /// This run of its process.
        pub run: [u8; 16],
        /// Where its devices stand.
        pub domain: FailureDomain,
        /// The version of its program.
        pub version: String,
        /// The highest feature level that it understands.
        pub feature_level: u32,
        /// Its devices.
        pub devices: Vec<DeviceRegistration>,
    }
}

record! {
    /// How a device is, in passing.
    pub struct DeviceReport {
        /// Which one.
        pub id: DeviceId,
        /// Bytes that it can hold.
        pub capacity_bytes: u64,
        /// Bytes that are taken.
        pub used_bytes: u64,
        /// The highest that was durable.
        pub commit_seq: CommitSeq,
        /// It can't acknowledge writes.
        pub failed: bool,
        /// What is wrong, for people.
        pub trouble: String,
    }
}

record! {
    /// What the leader has gathered from heartbeats, now and then.
    pub struct ReportDevices {
        /// Those that have changed.
        pub devices: Vec<DeviceReport>,
    }
}

record! {
    /// Creates a volume and places its groups.
    pub struct CreateVolume {
        /// Its name.
        pub name: String,
        /// Its tenant; empty for none.
        pub tenant: String,
        /// A multiple of 512.
        pub size_bytes: u64,
        /// `None` lets the size of its groups follow the devices.
        pub layout: Option<Layout>,
        /// `R`.
        pub replicas: u8,
        /// `W`.
        pub write_quorum: u8,
        /// Whether writes go on with a single in-sync replica.
        pub allow_single_replica: bool,
        /// Whether writes wait for space instead of failing.
        pub waits_when_full: bool,
        /// The KEK that will wrap its key; `None` for no encryption.
        pub kek: Option<String>,
        /// How far apart the replicas stand at least.
        pub spread: Spread,
        /// The name of its profile; empty for none.
        pub profile: String,
        /// Even beyond the overcommit.
        pub force: bool,
        /// Whether all guests of one export may write.
        pub shared: bool,
        /// Notes for programs.
        pub labels: BTreeMap<String, String>,
        /// Devices that the proposer holds for dead: nothing is placed there.
        pub silent: Vec<DeviceId>,
    }
}

record! {
    /// Makes a volume larger.
    pub struct GrowVolume {
        /// Which one.
        pub volume: Selector,
        /// Not below what it is.
        pub size_bytes: u64,
        /// Even beyond the overcommit.
        pub force: bool,
        /// Devices that the proposer holds for dead: no new group is placed there.
        pub silent: Vec<DeviceId>,
    }
}

record! {
    /// Deletes a volume.
    pub struct DeleteVolume {
        /// Which one.
        pub volume: Selector,
        /// Even when a client holds it, or a guest may come back.
        pub force: bool,
    }
}

record! {
    /// Grants the right to write under the next generation.
    pub struct Attach {
        /// To which volume.
        pub volume: Selector,
        /// To whom.
        pub client: ClientId,
        /// What it says of itself.
        pub address: String,
        /// Even when another client holds it. Of no meaning for a repair worker.
        pub force: bool,
        /// Only to repair it: a guest takes over from it without force.
        pub repair_worker: bool,
        /// The generation that a repair worker may take over from: the proposer holds its holder for dead.
        pub displace: Option<Generation>,
        /// The last generation that was granted when the client decided to ask; refused when another was granted since.
        /// Without it a request that comes late takes the volume from whoever has it by then.
        pub after: Option<Generation>,
        /// For a guest: the turn in the ruling on its claim. Refused in any other turn.
        pub turn: Option<GuestTurn>,
        /// Where the client runs.
        pub process: super::model::Process,
    }
}

record! {
    /// Gives the right to write back.
    pub struct Detach {
        /// Of which volume.
        pub volume: Selector,
        /// Which was granted.
        pub generation: Generation,
        /// Every in-sync replica of every group holds all that was written.
        pub replicas_equal: bool,
        /// Of the descriptor that all in-sync members have.
        pub revision: Revision,
        /// The table for which [`History::told`](super::history::History::told) holds, if any.
        pub told: Option<TableRevision>,
        /// The write number at which a snapshot would be cut now. Without it the attachment may have written.
        pub next_write: Option<u64>,
    }
}

record! {
    /// Stores the key that the first holder of an encrypted volume has drawn.
    pub struct SetVolumeKey {
        /// Of which volume.
        pub volume: Selector,
        /// The proposer's grant.
        pub generation: Generation,
        /// Wrapped under the KEK that the volume names.
        pub key: VolumeKey,
    }
}

record! {
    /// Replaces the wrapping of a volume's key, by compare-and-set.
    pub struct RekeyVolume {
        /// Of which volume.
        pub volume: Selector,
        /// What the proposer has read.
        pub old: VolumeKey,
        /// The same key in its new wrapping.
        pub new: VolumeKey,
    }
}

record! {
    /// A change of one group.
    pub struct GroupChange {
        /// Which group.
        pub index: GroupIndex,
        /// What it is to replace.
        pub epoch: Epoch,
        /// `I′`.
        pub in_sync: Vec<DeviceId>,
        /// `J′`.
        pub joining: Vec<DeviceId>,
        /// Why, for people; may be empty.
        pub cause: String,
    }
}

record! {
    /// Changes configurations of groups, each by compare-and-set on (generation, epoch).
    pub struct ConfigureGroups {
        /// Of which volume.
        pub volume: Selector,
        /// The proposer's grant.
        pub generation: Generation,
        /// Each of another group.
        pub changes: Vec<GroupChange>,
    }
}

record! {
    /// Adds a metadata server. Travels as a Raft configuration change.
    pub struct AddMember {
        /// An id that was never used.
        pub id: u64,
        /// `host:port`.
        pub address: String,
        /// Of its directory; 0 while not known.
        pub directory: u64,
        /// Of its program.
        pub level: Level,
    }
}

record! {
    /// Removes a metadata server. Travels as a Raft configuration change.
    pub struct RemoveMember {
        /// Which one.
        pub id: u64,
    }
}

record! {
    /// Learns where a metadata server is and what directory it has.
    pub struct UpdateMember {
        /// Which one.
        pub id: u64,
        /// `host:port`.
        pub address: String,
        /// Of its directory. Once known it never changes.
        pub directory: u64,
    }
}

record! {
    /// Takes a member of a group out that is lost, and puts another device in its place, to be filled.
    pub struct ReplaceMember {
        /// Of which volume.
        pub volume: VolumeId,
        /// Which group.
        pub index: GroupIndex,
        /// Of the configuration that is to be replaced.
        pub epoch: Epoch,
        /// Who is lost: joining or stale, never in sync.
        pub lost: DeviceId,
        /// Who takes its place; nobody where enough others are left.
        pub spare: Option<DeviceId>,
        /// Why, for people.
        pub cause: String,
    }
}

record! {
    /// Whether a device is heard of.
    pub struct DeviceNote {
        /// Which one.
        pub id: DeviceId,
        /// It is not.
        pub silent: bool,
        /// How long leaders have waited for it, in milliseconds.
        pub absent_ms: u64,
        /// Why that is thought, for people.
        pub cause: String,
    }
}

record! {
    /// Which devices have fallen silent, and which are back.
    pub struct NoteDevices {
        /// Those that have changed.
        pub devices: Vec<DeviceNote>,
    }
}

record! {
    /// Has another device take the place of a member that is in sync, without a moment in which a replica is missing.
    pub struct MoveMember {
        /// Of which volume.
        pub volume: VolumeId,
        /// Which group.
        pub index: GroupIndex,
        /// Of the configuration that is to be replaced.
        pub epoch: Epoch,
        /// Who is to leave.
        pub from: DeviceId,
        /// Who takes its place.
        pub to: DeviceId,
        /// Why.
        pub purpose: Purpose,
        /// Why, for people.
        pub cause: String,
    }
}

record! {
    /// Empties a node, or ends that.
    pub struct DrainNode {
        /// Which one.
        pub node: NodeId,
        /// Whether it is to hold nothing.
        pub drain: bool,
        /// Devices that the proposer holds for dead: they can't take anything.
        pub silent: Vec<DeviceId>,
    }
}

record! {
    /// Writes an event: the caller reads a volume beside its holder.
    pub struct NoteProbe {
        /// Which volume.
        pub volume: Selector,
    }
}

macro_rules! commands {
    ($($(#[$doc:meta])* $name:ident = $tag:literal $(since $level:literal)?,)*) => {
        /// A change of the state.
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum Command {
            $($(#[$doc])* $name($name),)*
        }

        impl Command {
            /// Its number in the log, and what it is called in metrics.
            pub fn tag(&self) -> (u16, &'static str) {
                match self { $(Command::$name(_) => ($tag, stringify!($name)),)* }
            }

            /// From which level on it may be proposed: `since` in the table of commands, or else the first.
            pub fn level(&self) -> Level {
                match self { $(Command::$name(_) => Level::FIRST$(.max(Level($level)))?,)* }
            }

            /// One of each.
            pub(super) fn samples(facts: &mut super::samples::Facts) -> Vec<Command> {
                vec![$(Command::$name(super::samples::Sample::sample(1, facts)),)*]
            }

            fn encode_body(&self, out: &mut Vec<u8>) {
                match self { $(Command::$name(body) => body.encode(out),)* }
            }

            fn decode_body(tag: u16, reader: &mut Reader<'_>) -> Result<Command, CommandError> {
                match tag {
                    $($tag => Ok(Command::$name(Code::decode(reader)?)),)*
                    tag => Err(CommandError::Unknown { format: COMMAND_FORMAT, tag }),
                }
            }
        }

        $(impl From<$name> for Command {
            fn from(body: $name) -> Command {
                Command::$name(body)
            }
        })*
    };
}

commands! {
    /// Gives the cluster its id.
    InitCluster = 1,
    /// Makes a node and its devices known.
    RegisterNode = 2,
    /// How devices are.
    ReportDevices = 3,
    /// Creates a volume.
    CreateVolume = 4,
    /// Makes a volume larger.
    GrowVolume = 5,
    /// Deletes a volume.
    DeleteVolume = 6,
    /// Grants the right to write.
    Attach = 7,
    /// Gives it back.
    Detach = 8,
    /// Judges a guest.
    ClaimVolume = 90,
    /// Changes the settings of a volume.
    SetVolume = 91,
    /// Takes the disk from its guest.
    EvictVolume = 92,
    /// Changes the name or the notes of a volume.
    UpdateVolume = 170,
    /// Puts a volume into the trash.
    TrashVolume = 171,
    /// Takes a volume out of the trash.
    RestoreVolume = 172,
    /// Deletes a volume that is in the trash.
    PurgeVolume = 173,
    /// Changes the schedules that stand on labels.
    ChangeSchedules = 174,
    /// Changes configurations of groups.
    ConfigureGroups = 9,
    /// Finishes an upgrade.
    RaiseFeatureLevel = 10,
    /// Notes a new run of a metadata server.
    NoteProgram = 300,
    /// Notes whether all processes have the next level.
    NoteReady = 301,
    /// Adds a version to the history.
    NoteVersion = 304 since 2,
    /// Lets the servers of a host restart.
    ReserveRestart = 302,
    /// Takes that back.
    CancelRestart = 303,
    /// Adds a metadata server.
    AddMember = 11,
    /// Removes a metadata server.
    RemoveMember = 12,
    /// Learns of a metadata server.
    UpdateMember = 13,
    /// Puts a spare in the place of a member that is lost.
    ReplaceMember = 14,
    /// Writes down who is silent, and who is back.
    NoteDevices = 15,
    /// Has another device take the place of a member in sync.
    MoveMember = 16,
    /// Empties a node, or ends that.
    DrainNode = 17,
    /// Empties a device, or ends that.
    DrainDevice = 100,
    /// Removes a node that holds nothing.
    RemoveNode = 101,
    /// Removes a device that holds nothing.
    RemoveDevice = 102,
    /// Begins or ends the maintenance of a node.
    SetMaintenance = 103,
    /// Ends what has had its time.
    Expire = 104,
    /// Writes down which disks devices are.
    NoteHardware = 105,
    /// Writes down that guests wait.
    NoteWaits = 107,
    /// Mutes a problem.
    MuteProblem = 110,
    /// Ends a mute.
    EndMute = 111,
    /// Changes settings of the cluster.
    ChangeSettings = 106,
    /// Stores the key of an encrypted volume.
    SetVolumeKey = 18,
    /// Replaces the wrapping of that key.
    RekeyVolume = 19,
    /// Registers a principal.
    CreatePrincipal = 20,
    /// Gives a principal a second key.
    RotatePrincipal = 21,
    /// Notes that the new key is in use.
    NoteKeyUsed = 22,
    /// Revokes the old key.
    FinishRotation = 23,
    /// Shuts a principal out.
    RevokePrincipal = 24,
    /// Lets another principal serve a device.
    AssignDevice = 25,
    /// Notes who reads a volume beside its holder.
    NoteProbe = 26,
    /// Makes an export known.
    RegisterExport = 290,
    /// Forgets an export.
    RemoveExport = 291,
    /// Notes who reads a snapshot.
    NoteRead = 238,
    /// Notes who gets a backup of the metadata.
    NoteBackup = 239,
    /// Queues a job that needs no snapshot.
    QueueJob = 150,
    /// Ends a job, as its mover reports.
    FinishJob = 151,
    /// Cancels a job.
    CancelJob = 152,
    /// Forgets a store.
    ForgetStore = 153,
    /// Forgets the series of deleted volumes and forgotten stores.
    DropSeries = 154,
    /// Begins to replace the root.
    RotateRoot = 240,
    /// Notes that a credential file has taken a step to the new root.
    NoteRootStep = 241,
    /// Ends a step to the new root.
    EndRootStep = 242,
    /// Revokes keys again after a recovery.
    RestoreRevoked = 243,
    /// Gives a principal its rights back after a recovery.
    ConfirmPrincipal = 244,
    /// Tells a recovered cluster what a device holds.
    NoteFound = 60,
    /// Tells a recovered cluster who holds a volume.
    NoteHolding = 61,
    /// Lists the owner of a certificate again.
    ReadmitPrincipal = 62,
    /// Ends a recovery.
    FinishRecovery = 63,
    /// Serves a volume that came too late for a recovery.
    AdoptVolume = 64,
    /// Gives up replicas that a recovery has kept.
    DiscardFound = 65,
    /// Gives out layer numbers.
    NumberLayers = 140,
    /// Ends an attempt at a snapshot.
    EndAttempt = 141,
    /// Commits snapshots of one instant.
    CreateSnapshots = 142,
    /// Notes that devices have frozen snapshots.
    ConfirmSnapshots = 229,
    /// Deletes snapshots and bookmarks.
    DeleteSnapshots = 143,
    /// Locks a snapshot.
    LockSnapshot = 225,
    /// Advances the lock clock.
    AdvanceLockClock = 226,
    /// Removes locks that are over.
    EndLocks = 227,
    /// Makes a snapshot public or private.
    PublishSnapshot = 228,
    /// Gives the layers of deleted lines to a view again.
    CloseSpans = 144,
    /// Takes disks from their guests, for a forced rollback.
    EvictGuests = 145,
    /// Rolls volumes back.
    RollBack = 146,
    /// Creates a volume from a snapshot.
    CloneVolume = 147,
    /// Creates a volume from another one as it is now.
    CloneHead = 130,
    /// Has the origin of a clone copied.
    FlattenVolume = 148,
    /// Makes a clone a volume like any other.
    EndOrigin = 149,
    /// Undoes an import whose client has gone.
    UndoImport = 180,
    /// Creates, replaces or deletes a profile.
    SetProfile = 181,
    /// Replaces the own limits of a volume.
    SetVolumeLimits = 216,
    /// Brings changed default limits to a page of volumes.
    InheritLimits = 217,
    /// Creates or changes a tenant.
    SetTenant = 222,
    /// Deletes a tenant.
    DeleteTenant = 223,
    /// Notes that a tenant is full, or has room again.
    NoteTenantUsage = 224,
    /// Changes the weight, the medium or the IOPS of a device.
    UpdateDevice = 182,
    /// Changes the labels of a node.
    UpdateNode = 183,
}

/// Why bytes are no command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// They are damaged.
    #[error("the command is damaged: {0}")]
    Damaged(#[from] DecodeError),
    /// A later version wrote it.
    #[error("the command has format {format} and tag {tag}, which this version does not know: run a newer one")]
    Unknown {
        /// Of the command.
        format: u8,
        /// Of the command.
        tag: u16,
    },
    /// It is larger than a command may be.
    #[error("the command has {0} bytes, at most {COMMAND_BYTES_MAX} are allowed")]
    TooLarge(usize),
}

/// A command as it stands in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Logged {
    /// The proposer's Unix time in milliseconds: the only time the state machine knows.
    pub time_ms: u64,
    /// Who asked for it; `None` for the leader's own work.
    pub by: Option<Caller>,
    /// What to do.
    pub command: Command,
}

impl Logged {
    /// # Errors
    /// It would be too large for the log, or could not be read there.
    pub fn encode(&self) -> Result<Vec<u8>, CommandError> {
        let mut out = vec![COMMAND_FORMAT];
        out.put_u16(self.command.tag().0);
        out.put_u64(self.time_ms);
        self.by.encode(&mut out);
        self.command.encode_body(&mut out);
        if out.len() > COMMAND_BYTES_MAX {
            return Err(CommandError::TooLarge(out.len()));
        }
        // What stands in the log and can't be read stops every member for good.
        Logged::decode(&out)?;
        Ok(out)
    }

    /// # Errors
    /// The bytes are damaged, or of a later version.
    pub fn decode(bytes: &[u8]) -> Result<Logged, CommandError> {
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(CommandError::TooLarge(bytes.len()));
        }
        let mut reader = Reader::new(bytes);
        let (format, tag) = (reader.u8()?, reader.u16()?);
        if format != COMMAND_FORMAT {
            return Err(CommandError::Unknown { format, tag });
        }
        let time_ms = reader.u64()?;
        let by = Code::decode(&mut reader)?;
        let command = Command::decode_body(tag, &mut reader)?;
        reader.finish()?;
        Ok(Logged { time_ms, by, command })
    }
}
