//! The typed fields that an event stores. `render.rs` turns them into text, so rewording a message changes no format.
//!
//! Names are captured when the event is written, because the objects may be renamed or removed before it is shown. The
//! names of the event's own volume and tenant are in [`Event`](super::Event), and are not repeated here.

use cairn_proto::ids::{ClientId, CommitSeq, DeviceUuid, Generation, GroupIndex, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::level::Level;
use cairn_proto::qos::Qos;
use cairn_trust::Roles;

use super::EventKind;
use super::variants::{Truncate, truncate_fields, variants};
use crate::state::backups::JobKind;
use crate::state::codec::record;
use crate::state::compression::{CompactionFailure, Compression};
use crate::state::guest_errors::ErrorCause;
use crate::state::model::Holder;
use crate::state::notifications::{ProblemKey, ReceiverKind};
use crate::state::profiles::Medium;
use crate::state::tenants::Quotas;

record! {
    /// A device as an operator identifies it.
    pub struct DeviceName {
        pub uuid: DeviceUuid,
        /// Name of the storage node that serves the device; empty if unknown.
        pub host: String,
        /// Path of the device on its host; empty until the node has reported its hardware.
        pub path: String,
    }
}

record! {
    /// A client that has attached a volume.
    pub struct ClientName {
        pub id: ClientId,
        /// Host and process of the client, as it reported them; may be empty.
        pub host: String,
        /// Generation of the client's attachment.
        pub generation: Generation,
    }
}

record! {
    /// A job of a mover, and the objects that the job works on.
    pub struct JobName {
        pub id: u64,
        pub kind: JobKind,
        pub store: String,
        /// Name of the volume; empty if the job covers the whole store.
        pub volume: String,
        /// Name of the backup; empty if the job is not about one backup.
        pub backup: String,
        /// Name of the volume that a restore creates.
        pub target: Option<String>,
    }
}

variants! {
    /// The fields of an event, with one variant for each message.
    pub enum EventDetails {
        VolumeCreated { size_bytes: u64, replicas: u8, missing: u64 } = 2,
        VolumeGrown { old_bytes: u64, new_bytes: u64 } = 3,
        VolumeRenamed { old_name: String } = 4,
        VolumeProfileSet { profile: String } = 5,
        VolumeProfileCleared = 6,
        VolumeOnFullSet { value: String } = 7,
        VolumeCompressionSet { value: Compression } = 240,
        MirrorCreated { mirror: String, is_follower: bool } = 120,
        MirrorSet { mirror: String } = 121,
        MirrorJoined { mirror: String } = 122,
        MirrorLeft { mirror: String } = 123,
        MirrorRetired { mirror: String } = 124,
        SwitchoverBegan { mirror: String } = 125,
        SwitchoverEnded { mirror: String } = 126,
        MirrorPromoted { mirror: String, is_forced: bool } = 127,
        MirrorDemoted { mirror: String, is_offer: bool } = 128,
        MirrorDeleted { mirror: String } = 129,
        CompactionStarted = 241,
        CompactionEnded { failure: Option<CompactionFailure> } = 242,
        VolumeReplicasSet { replicas: u8, write_quorum: u8 } = 190,
        VolumeReplicasChanged { replicas: u8, write_quorum: u8 } = 191,
        VolumeLabelsSet = 8,
        VolumeDescriptionSet = 9,
        VolumeSchedulesSet = 10,
        VolumeSharingSet { shared: bool, evicted_guest: Option<String> } = 11,
        VolumeLimited { limits: Qos } = 12,
        FloorRefused { volumes: u64 } = 13,
        VolumeKeySet { kek: String } = 14,
        VolumeRekeyed { old_kek: String, new_kek: String } = 15,
        VolumeTrashed = 16,
        VolumeRetained { retained_as: String } = 17,
        RetentionEnded = 18,
        VolumeRestored = 19,
        VolumeDeleted = 20,
        Attached { client: ClientName } = 21,
        Detached { client: ClientName } = 22,
        ClientTookOver { client: ClientName, previous: ClientName } = 23,
        /// Guests are identified by the descriptions that their exports supply.
        GuestTookOver { guest: String, previous: String } = 24,
        RollbackTookOver = 25,
        /// `guest` is `None` for the target of a live migration, which has no description yet.
        GuestEvicted { guest: Option<String> } = 26,
        GuestRefused { guest: String, owner: String } = 195,
        TcpTakeoverSet { is_allowed: bool } = 196,
        InitiatorAllowed { host: String, is_update: bool } = 200,
        InitiatorDenied { host: String } = 201,
        InitiatorFenced { host: String } = 202,
        TargetMoved { export: String, previous: String } = 203,
        /// `report` is the leader's description of the wait, from the command.
        GuestWaits { report: String } = 27,
        MoreGuestsWait { volumes: u64 } = 28,
        GuestErrors { guest: String, cause: ErrorCause } = 174,
        MoreGuestErrors { guests: u64 } = 175,
        GuestErrorsAcknowledged { errors: u64 } = 176,
        RepairWorkerBegan { worker: ClientName } = 29,
        RepairWorkerDone { worker: ClientName } = 30,
        Probed { reader: String } = 31,
        SnapshotRead { reader: String, snapshot: String } = 32,
        OriginsRead { reader: String } = 33,
        MetadataBackedUp { reader: String } = 34,
        Ejected { device: DeviceName, groups: Vec<GroupIndex> } = 35,
        Joining { device: DeviceName, groups: Vec<GroupIndex> } = 36,
        JoinEnded { device: DeviceName, groups: Vec<GroupIndex> } = 37,
        Admitted { device: DeviceName, groups: Vec<GroupIndex> } = 38,
        Replaced { group: GroupIndex, lost: DeviceName, spare: DeviceName } = 39,
        Released { group: GroupIndex, device: DeviceName } = 40,
        Moving { group: GroupIndex, from: DeviceName, to: DeviceName } = 41,
        DeviceAdded { device: DeviceName } = 42,
        DeviceReformatted { device: DeviceName } = 43,
        DeviceMoved { device: DeviceName } = 44,
        DeviceLostWrites { device: DeviceName } = 45,
        DeviceFailed { device: DeviceName } = 46,
        DeviceRevoked { device: DeviceName } = 47,
        DeviceDeclaredLost { device: DeviceName } = 48,
        DeviceRecovered { device: DeviceName } = 49,
        DeviceDown { device: DeviceName } = 50,
        DeviceBack { device: DeviceName } = 51,
        DeviceDraining { device: DeviceName } = 52,
        DeviceUndrained { device: DeviceName } = 53,
        DeviceRemoved { device: DeviceName } = 54,
        DeviceGrown { device: DeviceName, old_bytes: u64, new_bytes: u64 } = 192,
        DeviceAssigned { device: DeviceName, credential: String } = 55,
        DeviceSet { device: DeviceName, weight: u32, medium: Option<Medium>, iops: u32 } = 56,
        NodeAdded { node: String } = 57,
        NodeDraining { node: String } = 58,
        NodeUndrained { node: String } = 59,
        NodeRemoved { node: String } = 60,
        NodeLabelsSet { node: String } = 61,
        MaintenanceBegan { node: String, duration_ms: u64 } = 62,
        MaintenanceEnded { node: String } = 63,
        HostMaintenanceBegan { host: String, duration_ms: u64 } = 210,
        HostMaintenanceEnded { host: String } = 211,
        HostRemovalBegan { host: String } = 212,
        HostRemovalCancelled { host: String } = 213,
        HostRemoved { host: String } = 214,
        HostAssigned { host: String, credential: String } = 209,
        MemberAdded { id: u64, address: String } = 64,
        MemberRemoved { id: u64, address: String } = 65,
        ExportRegistered { export: String, version: String } = 66,
        ExportRemoved { export: String } = 67,
        /// `process` is an identifier such as `node/n1`.
        VersionChanged { process: String, old: String, new: String } = 68,
        RestartReserved { process: String, duration_ms: u64 } = 69,
        UpgradeFinished { level: Level } = 70,
        /// A duration of `None` means never.
        DurationSet { setting: String, old_ms: Option<u64>, new_ms: Option<u64> } = 71,
        OvercommitSet { percent: u32 } = 72,
        SwitchSet { setting: String, value: String } = 73,
        LabelScheduleSet { schedule: String, key: String, value: String } = 74,
        MetadataScheduleSet { schedule: String } = 75,
        ScheduleRemoved { schedule: String } = 76,
        AllVolumesScheduleSet { schedule: String } = 155,
        /// `deleted` is the name that the deleted volume had.
        ExpiryCancelled { deleted: String } = 156,
        ProblemMuted { problem: String, until_ms: u64, reason: String } = 77,
        MuteEnded { problem: String, reason: String } = 78,
        ProblemStarted { problem: ProblemKey, message: String } = 230,
        ProblemEnded { problem: ProblemKey } = 231,
        ReceiverAdded { receiver: String, kind: ReceiverKind } = 232,
        ReceiverRemoved { receiver: String } = 233,
        ProfileSet { profile: String, is_new: bool } = 79,
        ProfileDeleted { profile: String } = 80,
        TenantSet { is_new: bool, quotas: Quotas, limits: Qos } = 81,
        TenantDeleted = 82,
        BackupQuotaSet { quota_bytes: Option<u64> } = 165,
        TenantFull { used_bytes: u64, quota_bytes: u64 } = 83,
        TenantHasRoom { used_bytes: u64, quota_bytes: u64 } = 84,
        PrincipalCreated { credential: String, key: Fingerprint, roles: Roles } = 85,
        PrincipalReadmitted { credential: String, key: Fingerprint } = 86,
        PrincipalConfirmed { credential: String, key: Fingerprint } = 87,
        PasswordSet { credential: String, is_removed: bool } = 219,
        /// `key` is the key of the session, which the audit log shows for each of its commands.
        SignedIn { credential: String, address: String, key: Fingerprint, used_code: bool } = 216,
        SignedOut { credential: String, key: Fingerprint } = 217,
        SignInFailed { credential: String, address: String } = 218,
        PrincipalRotated { credential: String, key: Fingerprint } = 88,
        RotationFinished { credential: String, old_key: Fingerprint } = 89,
        PrincipalRevoked { credential: String, key: Fingerprint, detached: u64 } = 90,
        RootAnnounced { new_root: Fingerprint } = 91,
        RootSwitched = 92,
        RootRetired { old_root: Fingerprint } = 93,
        SnapshotTaken { snapshot: String, is_frozen: bool, freeze_failure: Option<String> } = 94,
        SnapshotLocked { snapshot: String, until_ms: u64 } = 95,
        SnapshotUnlocked { snapshot: String, until_ms: u64 } = 150,
        /// A schedule has requested a longer lock than the limit, which is `length_ms`.
        LockLimited { snapshot: String, length_ms: u64 } = 151,
        TenantLockLimitSet { limit_ms: Option<u64> } = 152,
        PrincipalAdmitted { credential: String, key: Fingerprint } = 153,
        RekeyUndone { old_kek: String, new_kek: String } = 154,
        SnapshotSet { snapshot: String, public: bool } = 96,
        SnapshotDeleted { snapshot: String, keeps_bookmark: bool } = 97,
        SnapshotHidden { snapshot: String } = 98,
        HiddenSnapshotDeleted { snapshot: String } = 99,
        BookmarkDeleted { bookmark: String } = 100,
        RolledBack { snapshot: String, undo_snapshot: Option<String> } = 101,
        VolumeCloned { origin: String } = 102,
        FlattenBegan = 103,
        Flattened = 104,
        FillBegan { backup: String, store: String } = 250,
        Filled = 251,
        FillDamaged { damage: String, zeroed: bool } = 252,
        JobQueued { job: JobName } = 105,
        JobDone { job: JobName } = 106,
        JobFailed { job: JobName } = 107,
        JobCancelled { job: JobName } = 108,
        StoreForgotten { store: String } = 109,
        RecoveryBegan { incarnation: u64 } = 110,
        RecoveryFinished { recovered: u64, left: u64 } = 111,
        VolumeAdopted = 112,
        NewerReplica { device: DeviceName } = 113,
        AllReplicasDiscarded { id: VolumeId } = 114,
        LateReplicasDiscarded { id: VolumeId } = 115,
    }
}

variants! {
    /// The cause of an event.
    pub enum EventCause {
        /// Free text, such as a reason in a command or an error.
        Text { text: String } = 1,
        Operator = 2,
        NodeRestarted = 3,
        NodeBack = 4,
        MaintenanceExpired = 5,
        RestartCancelled = 6,
        CommitLost { commit: CommitSeq } = 7,
        CredentialRevoked { credential: String } = 8,
        Recovery = 9,
        UncleanDisconnect = 10,
        Reattached = 11,
        WorkerUnresponsive = 12,
        ClientUnresponsive = 13,
        WorkerPreempted = 14,
        ForcedAttach = 15,
        RepairNeeded = 16,
        ReplicasDiffer = 17,
        ForcedDelete { client: ClientName } = 18,
        GuestGone { client: ClientName } = 19,
        RestoreIncomplete = 20,
        ImportIncomplete = 21,
        ImportEnded = 22,
        JobEnded { job: u64 } = 23,
        TakenForClone = 24,
        AdmissionEnded = 50,
        HostBack = 70,
    }
}

truncate_fields! {
    DeviceName { host path }
    ClientName { host }
    ProblemKey { code subject }
    JobName { store volume backup target }
}

// These types contain no strings. A list of groups is bounded by the number of groups in a volume.
impl Truncate for bool {}
impl Truncate for u8 {}
impl Truncate for u32 {}
impl Truncate for u64 {}
impl Truncate for CommitSeq {}
impl Truncate for CompactionFailure {}
impl Truncate for Compression {}
impl Truncate for ErrorCause {}
impl Truncate for Fingerprint {}
impl Truncate for GroupIndex {}
impl Truncate for Level {}
impl Truncate for Medium {}
impl Truncate for Qos {}
impl Truncate for Quotas {}
impl Truncate for ReceiverKind {}
impl Truncate for Roles {}
impl Truncate for Vec<GroupIndex> {}
impl Truncate for VolumeId {}

impl From<&Holder> for ClientName {
    fn from(holder: &Holder) -> ClientName {
        ClientName {
            id: holder.client,
            host: holder.address.clone(),
            generation: holder.generation,
        }
    }
}

impl EventCause {
    /// Wraps free text as a cause. Empty text means that there is no cause.
    pub(in crate::state) fn text(text: &str) -> Option<EventCause> {
        (!text.is_empty()).then(|| EventCause::Text { text: text.to_string() })
    }
}

impl EventDetails {
    /// Returns the kind of an event with these details.
    pub(super) fn kind(&self) -> EventKind {
        match self {
            Self::VolumeCreated { .. } => EventKind::VolumeCreated,
            Self::VolumeGrown { .. } => EventKind::VolumeGrown,
            Self::VolumeRenamed { .. } => EventKind::VolumeRenamed,
            Self::VolumeProfileSet { .. }
            | Self::VolumeProfileCleared
            | Self::VolumeOnFullSet { .. }
            | Self::VolumeCompressionSet { .. }
            | Self::VolumeReplicasSet { .. }
            | Self::VolumeReplicasChanged { .. }
            | Self::VolumeLabelsSet
            | Self::VolumeDescriptionSet
            | Self::VolumeSchedulesSet
            | Self::VolumeSharingSet { .. } => EventKind::VolumeSet,
            Self::VolumeLimited { .. } => EventKind::VolumeLimited,
            Self::MirrorCreated { .. } => EventKind::MirrorCreated,
            Self::MirrorSet { .. }
            | Self::MirrorJoined { .. }
            | Self::MirrorLeft { .. }
            | Self::MirrorRetired { .. }
            | Self::SwitchoverBegan { .. }
            | Self::SwitchoverEnded { .. } => EventKind::MirrorSet,
            Self::MirrorPromoted { .. } => EventKind::MirrorPromoted,
            Self::MirrorDemoted { .. } => EventKind::MirrorDemoted,
            Self::MirrorDeleted { .. } => EventKind::MirrorDeleted,
            Self::CompactionStarted => EventKind::CompactionStarted,
            Self::CompactionEnded { .. } => EventKind::CompactionEnded,
            Self::FloorRefused { .. } => EventKind::FloorRefused,
            Self::VolumeKeySet { .. } => EventKind::VolumeKeySet,
            Self::VolumeRekeyed { .. } => EventKind::VolumeRekeyed,
            Self::VolumeTrashed | Self::VolumeRetained { .. } | Self::RetentionEnded => EventKind::VolumeTrashed,
            Self::VolumeRestored => EventKind::VolumeRestored,
            Self::VolumeDeleted => EventKind::VolumeDeleted,
            Self::Attached { .. } => EventKind::Attached,
            Self::Detached { .. } => EventKind::Detached,
            Self::ClientTookOver { .. } | Self::GuestTookOver { .. } | Self::RollbackTookOver => EventKind::TakenOver,
            Self::GuestEvicted { .. } => EventKind::GuestEvicted,
            Self::GuestRefused { .. } => EventKind::GuestRefused,
            Self::InitiatorAllowed { .. } => EventKind::InitiatorAllowed,
            Self::InitiatorDenied { .. } | Self::InitiatorFenced { .. } => EventKind::InitiatorDenied,
            Self::TargetMoved { .. } => EventKind::TargetMoved,
            Self::TcpTakeoverSet { .. } => EventKind::VolumeSet,
            Self::GuestWaits { .. } | Self::MoreGuestsWait { .. } => EventKind::GuestWaits,
            Self::GuestErrors { .. } | Self::MoreGuestErrors { .. } => EventKind::GuestErrors,
            Self::GuestErrorsAcknowledged { .. } => EventKind::GuestErrorsAcknowledged,
            Self::RepairWorkerBegan { .. } => EventKind::RepairWorkerBegan,
            Self::RepairWorkerDone { .. } => EventKind::RepairWorkerDone,
            Self::Probed { .. } => EventKind::Probed,
            Self::SnapshotRead { .. } | Self::OriginsRead { .. } => EventKind::SnapshotRead,
            Self::MetadataBackedUp { .. } => EventKind::MetadataBackedUp,
            Self::Ejected { .. } => EventKind::Ejected,
            Self::Joining { .. } => EventKind::Joining,
            Self::JoinEnded { .. } => EventKind::JoinEnded,
            Self::Admitted { .. } => EventKind::Admitted,
            Self::Replaced { .. } => EventKind::Replaced,
            Self::Released { .. } => EventKind::Released,
            Self::Moving { .. } => EventKind::Moving,
            Self::DeviceAdded { .. } => EventKind::DeviceAdded,
            Self::DeviceReformatted { .. } => EventKind::DeviceReformatted,
            Self::DeviceMoved { .. } => EventKind::DeviceMoved,
            Self::DeviceLostWrites { .. } => EventKind::DeviceLostWrites,
            Self::DeviceFailed { .. } | Self::DeviceRevoked { .. } | Self::DeviceDeclaredLost { .. } => {
                EventKind::DeviceFailed
            }
            Self::DeviceRecovered { .. } => EventKind::DeviceRecovered,
            Self::DeviceDown { .. } => EventKind::DeviceDown,
            Self::DeviceBack { .. } => EventKind::DeviceBack,
            Self::DeviceDraining { .. } => EventKind::DeviceDraining,
            Self::DeviceUndrained { .. } => EventKind::DeviceUndrained,
            Self::DeviceGrown { .. } => EventKind::DeviceGrown,
            Self::DeviceRemoved { .. } => EventKind::DeviceRemoved,
            Self::DeviceAssigned { .. } => EventKind::DeviceAssigned,
            Self::DeviceSet { .. } => EventKind::DeviceSet,
            Self::NodeAdded { .. } => EventKind::NodeAdded,
            Self::NodeDraining { .. } => EventKind::NodeDraining,
            Self::NodeUndrained { .. } => EventKind::NodeUndrained,
            Self::NodeRemoved { .. } => EventKind::NodeRemoved,
            Self::NodeLabelsSet { .. } => EventKind::NodeSet,
            Self::MaintenanceBegan { .. } => EventKind::MaintenanceBegan,
            Self::MaintenanceEnded { .. } => EventKind::MaintenanceEnded,
            Self::HostMaintenanceBegan { .. } => EventKind::MaintenanceBegan,
            Self::HostMaintenanceEnded { .. } => EventKind::MaintenanceEnded,
            Self::HostRemovalBegan { .. } => EventKind::HostRemovalBegan,
            Self::HostRemovalCancelled { .. } => EventKind::HostRemovalCancelled,
            Self::HostRemoved { .. } => EventKind::HostRemoved,
            Self::HostAssigned { .. } => EventKind::HostAssigned,
            Self::MemberAdded { .. } => EventKind::MemberAdded,
            Self::MemberRemoved { .. } => EventKind::MemberRemoved,
            Self::ExportRegistered { .. } => EventKind::ExportRegistered,
            Self::ExportRemoved { .. } => EventKind::ExportRemoved,
            Self::VersionChanged { .. } => EventKind::VersionChanged,
            Self::RestartReserved { .. } => EventKind::RestartReserved,
            Self::UpgradeFinished { .. } => EventKind::UpgradeFinished,
            Self::DurationSet { .. }
            | Self::OvercommitSet { .. }
            | Self::SwitchSet { .. }
            | Self::LabelScheduleSet { .. }
            | Self::MetadataScheduleSet { .. }
            | Self::AllVolumesScheduleSet { .. }
            | Self::ExpiryCancelled { .. }
            | Self::ScheduleRemoved { .. } => EventKind::SettingChanged,
            Self::ProblemMuted { .. } => EventKind::ProblemMuted,
            Self::MuteEnded { .. } => EventKind::MuteEnded,
            Self::ProblemStarted { .. } => EventKind::ProblemStarted,
            Self::ProblemEnded { .. } => EventKind::ProblemEnded,
            Self::ReceiverAdded { .. } => EventKind::ReceiverAdded,
            Self::ReceiverRemoved { .. } => EventKind::ReceiverRemoved,
            Self::ProfileSet { .. } | Self::ProfileDeleted { .. } => EventKind::ProfileChanged,
            Self::TenantSet { .. } | Self::TenantDeleted => EventKind::TenantChanged,
            Self::BackupQuotaSet { .. } => EventKind::TenantChanged,
            Self::TenantFull { .. } => EventKind::TenantFull,
            Self::TenantHasRoom { .. } => EventKind::TenantHasRoom,
            Self::PrincipalCreated { .. } | Self::PrincipalReadmitted { .. } => EventKind::PrincipalCreated,
            Self::PrincipalConfirmed { .. } => EventKind::PrincipalConfirmed,
            Self::PasswordSet { .. } => EventKind::PasswordSet,
            Self::SignedIn { .. } => EventKind::SignedIn,
            Self::SignedOut { .. } => EventKind::SignedOut,
            Self::SignInFailed { .. } => EventKind::SignInFailed,
            Self::PrincipalRotated { .. } => EventKind::PrincipalRotated,
            Self::RotationFinished { .. } => EventKind::RotationFinished,
            Self::PrincipalRevoked { .. } => EventKind::PrincipalRevoked,
            Self::RootAnnounced { .. } | Self::RootSwitched | Self::RootRetired { .. } => EventKind::RootRotated,
            Self::SnapshotTaken { .. } => EventKind::SnapshotTaken,
            Self::SnapshotLocked { .. } | Self::LockLimited { .. } => EventKind::SnapshotLocked,
            Self::SnapshotUnlocked { .. } => EventKind::SnapshotUnlocked,
            Self::TenantLockLimitSet { .. } => EventKind::TenantChanged,
            Self::PrincipalAdmitted { .. } => EventKind::PrincipalAdmitted,
            Self::RekeyUndone { .. } => EventKind::VolumeRekeyed,
            Self::SnapshotSet { .. } => EventKind::SnapshotSet,
            Self::SnapshotDeleted { .. }
            | Self::SnapshotHidden { .. }
            | Self::HiddenSnapshotDeleted { .. }
            | Self::BookmarkDeleted { .. } => EventKind::SnapshotDeleted,
            Self::RolledBack { .. } => EventKind::RolledBack,
            Self::VolumeCloned { .. } => EventKind::VolumeCloned,
            Self::FlattenBegan | Self::FillBegan { .. } => EventKind::FlattenBegan,
            Self::Flattened | Self::Filled => EventKind::Flattened,
            Self::FillDamaged { .. } => EventKind::JobFailed,
            Self::JobQueued { .. } => EventKind::JobQueued,
            Self::JobDone { .. } => EventKind::JobDone,
            Self::JobFailed { .. } | Self::JobCancelled { .. } => EventKind::JobFailed,
            Self::StoreForgotten { .. } => EventKind::StoreForgotten,
            Self::RecoveryBegan { .. } => EventKind::RecoveryBegan,
            Self::RecoveryFinished { .. } => EventKind::RecoveryFinished,
            Self::VolumeAdopted => EventKind::VolumeAdopted,
            Self::NewerReplica { .. } => EventKind::NewerReplica,
            Self::AllReplicasDiscarded { .. } | Self::LateReplicasDiscarded { .. } => EventKind::FoundDiscarded,
        }
    }
}
