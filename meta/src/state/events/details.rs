//! Declares each event, with the typed fields that it stores. `render.rs` turns them into text, so rewording a message
//! changes no format. A new event needs its declaration here, and its text there.
//!
//! Names are captured when the event is written, because the objects may be renamed or removed before it is shown. The
//! names of the event's own volume and tenant are in [`Event`](super::Event), and are not repeated here.

use cairn_proto::ids::{ClientId, CommitSeq, DeviceUuid, Generation, GroupIndex, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::level::Level;
use cairn_proto::qos::Qos;
use cairn_trust::Roles;

use super::EventRing;
use super::variants::{Truncate, events, truncate_fields, variants};
use crate::state::backups::JobKind;
use crate::state::codec::record;
use crate::state::model::Holder;
use crate::state::monitoring::guest_errors::ErrorCause;
use crate::state::monitoring::severity::Severity;
use crate::state::notifications::{ProblemKey, ReceiverKind};
use crate::state::policy::profiles::Medium;
use crate::state::policy::tenants::Quotas;
use crate::state::replicas::waits::{AffectedRanges, WaitKind};
use crate::state::volumes::compression::{CompactionFailure, Compression};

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

// Each kind has its name in the API, its severity and its ring, and then its messages with their numbers. The comment
// of a kind is its entry in the reference.
events! {
    /// A volume was created.
    VolumeCreated: "volume-created", Notice, Other {
        VolumeCreated { size_bytes: u64, replicas: u8, missing: u64 } = 1,
    }
    /// A volume was resized.
    VolumeGrown: "volume-resized", Notice, Other {
        VolumeGrown { old_bytes: u64, new_bytes: u64 } = 2,
    }
    /// A setting of a volume was changed.
    VolumeSet: "volume-set", Notice, Other {
        VolumeProfileSet { profile: String } = 3,
        VolumeProfileCleared = 4,
        VolumeOnFullSet { value: String } = 5,
        VolumeCompressionSet { value: Compression } = 6,
        VolumeSerialSet { old: String, new: String } = 165,
        VolumeReplicasSet { replicas: u8, write_quorum: u8 } = 7,
        VolumeReplicasChanged { replicas: u8, write_quorum: u8 } = 8,
        LoweringCancelledByLock { replicas: u8, write_quorum: u8 } = 170,
        LoweringCancelledByRecovery { replicas: u8, write_quorum: u8 } = 171,
        VolumeLabelsSet = 9,
        VolumeDescriptionSet = 10,
        VolumeSchedulesSet = 11,
        VolumeSharingSet { shared: bool, evicted_guest: Option<String> } = 12,
        TcpTakeoverSet { is_allowed: bool } = 13,
        TcpWithoutIdSet { is_allowed: bool } = 230,
    }
    /// A guest was evicted from a volume with `cairn volume evict`.
    GuestEvicted: "guest-evicted", Warning, Other {
        /// `guest` is `None` for the target of a live migration, which has no description yet.
        GuestEvicted { guest: Option<String> } = 14,
    }
    /// A new guest was refused, because a running guest has the volume.
    GuestRefused: "guest-refused", Warning, Access {
        GuestRefused { guest: String, owner: String } = 15,
    }
    /// An NVMe host was allowed to use a volume, or its secret, networks or family were changed.
    InitiatorAllowed: "nvme-host-allowed", Notice, Access {
        InitiatorAllowed { host: String, is_update: bool } = 16,
    }
    /// An NVMe host was denied the use of a volume, or a denial that had to wait is complete.
    InitiatorDenied: "nvme-host-denied", Notice, Access {
        InitiatorDenied { host: String } = 17,
        InitiatorFenced { host: String } = 18,
    }
    /// Another export now serves the NVMe hosts of a volume.
    TargetMoved: "nvme-path-changed", Notice, Other {
        TargetMoved { export: String, previous: String } = 19,
    }
    /// A volume was renamed.
    VolumeRenamed: "volume-renamed", Notice, Other {
        VolumeRenamed { old_name: String } = 20,
    }
    /// A volume was moved to the trash.
    VolumeTrashed: "volume-trashed", Notice, Deletions {
        VolumeTrashed = 21,
        VolumeRetained { retained_as: String } = 22,
        RetentionEnded = 23,
    }
    /// A volume was restored from the trash.
    VolumeRestored: "volume-restored", Notice, Other {
        VolumeRestored = 24,
    }
    /// A volume was permanently deleted.
    VolumeDeleted: "volume-deleted", Notice, Deletions {
        VolumeDeleted = 25,
    }
    /// A client attached a volume.
    Attached: "attached", Routine, Routine {
        Attached { client: ClientName } = 26,
    }
    /// A guest or a client took over a volume from another one.
    TakenOver: "taken-over", Warning, Access {
        ClientTookOver { client: ClientName, previous: ClientName } = 27,
        /// Guests are identified by the descriptions that their exports supply.
        GuestTookOver { guest: String, previous: String } = 28,
        RollbackTookOver = 29,
    }
    /// A client detached a volume.
    Detached: "detached", Routine, Routine {
        Detached { client: ClientName } = 30,
    }
    /// A repair worker attached a volume.
    RepairWorkerBegan: "repair-worker-began", Routine, Routine {
        RepairWorkerBegan { worker: ClientName } = 31,
    }
    /// A repair worker finished and detached a volume.
    RepairWorkerDone: "repair-worker-done", Routine, Routine {
        RepairWorkerDone { worker: ClientName } = 32,
    }
    /// A replica was marked out of sync.
    Ejected: "ejected", Notice, Other {
        Ejected { device: DeviceName, groups: Vec<GroupIndex> } = 33,
    }
    /// A replica started to resync.
    Joining: "joining", Notice, Other {
        Joining { device: DeviceName, groups: Vec<GroupIndex> } = 34,
    }
    /// A replica stopped resyncing before it was in sync.
    JoinEnded: "join-ended", Notice, Other {
        JoinEnded { device: DeviceName, groups: Vec<GroupIndex> } = 35,
    }
    /// A replica finished resyncing and is in sync.
    Admitted: "admitted", Notice, Other {
        Admitted { device: DeviceName, groups: Vec<GroupIndex> } = 36,
    }
    /// A lost replica is being rebuilt on another device.
    Replaced: "replaced", Warning, Other {
        Replaced { group: GroupIndex, lost: DeviceName, spare: DeviceName } = 37,
    }
    /// A replica that is no longer needed was removed.
    Released: "released", Notice, Other {
        Released { group: GroupIndex, device: DeviceName } = 38,
    }
    /// A group has stopped waiting for a device that may have had the only good copy of some blocks, because the
    /// device is lost or the wait has lasted for `rebuild-after`.
    WaitTimedOut: "wait-timed-out", Notice, Other {
        WaitTimedOut { group: GroupIndex, device: DeviceName, kind: WaitKind, ranges: AffectedRanges } = 180,
    }
    /// An operator has given up the data that a volume was waiting for, with `cairn volume adopt --accept-loss`.
    LossAccepted: "loss-accepted", Warning, Deletions {
        LossAccepted { group: GroupIndex, device: DeviceName, ranges: AffectedRanges } = 181,
        LateWritesDismissed = 182,
    }
    /// A device has returned with writes that its group had discarded after a timeout, and its node has saved them.
    WritesSalvaged: "writes-salvaged", Warning, Other {
        WritesSalvaged { device: DeviceName, ranges: AffectedRanges, directory: String } = 183,
    }
    /// A device was added to the cluster.
    DeviceAdded: "device-added", Notice, Other {
        DeviceAdded { device: DeviceName } = 39,
    }
    /// A device went down.
    DeviceDown: "device-down", Warning, Other {
        DeviceDown { device: DeviceName } = 40,
    }
    /// A device that was down is back online.
    DeviceBack: "device-back", Notice, Other {
        DeviceBack { device: DeviceName } = 41,
    }
    /// A device failed and cannot accept writes.
    DeviceFailed: "device-failed", Warning, Other {
        DeviceFailed { device: DeviceName } = 42,
        DeviceRevoked { device: DeviceName } = 43,
        DeviceDeclaredLost { device: DeviceName } = 44,
    }
    /// A failed device is writable again.
    DeviceRecovered: "device-recovered", Notice, Other {
        DeviceRecovered { device: DeviceName } = 45,
    }
    /// A device lost writes that it had acknowledged.
    DeviceLostWrites: "device-lost-writes", Critical, Other {
        DeviceLostWrites { device: DeviceName } = 46,
    }
    /// A device was reformatted, and its previous data is lost.
    DeviceReformatted: "device-reformatted", Warning, Other {
        DeviceReformatted { device: DeviceName } = 47,
    }
    /// A device was moved to another storage node.
    DeviceMoved: "device-moved", Notice, Other {
        DeviceMoved { device: DeviceName } = 48,
    }
    /// A storage node was added to the cluster.
    NodeAdded: "node-added", Notice, Other {
        NodeAdded { node: String } = 49,
    }
    /// A metadata server was added.
    MemberAdded: "member-added", Notice, Credentials {
        MemberAdded { id: u64, address: String } = 50,
    }
    /// A metadata server was removed.
    MemberRemoved: "member-removed", Notice, Credentials {
        MemberRemoved { id: u64, address: String } = 51,
    }
    /// A metadata server lost part of its Raft log or its vote. It catches up by itself, but its disk may be faulty.
    MemberLostWrites: "member-lost-writes", Warning, Other {
        MemberLostWrites { id: u64, address: String } = 184,
    }
    /// A replica is being moved to another device.
    Moving: "moving", Notice, Other {
        Moving { group: GroupIndex, from: DeviceName, to: DeviceName } = 52,
    }
    /// A storage node started draining: its replicas are moved to other nodes.
    NodeDraining: "node-draining", Notice, Other {
        NodeDraining { node: String } = 53,
    }
    /// The drain of a storage node was cancelled.
    NodeUndrained: "node-undrained", Notice, Other {
        NodeUndrained { node: String } = 54,
    }
    /// A device started draining: its replicas are moved to other devices.
    DeviceDraining: "device-draining", Notice, Other {
        DeviceDraining { device: DeviceName } = 55,
    }
    /// The drain of a device was cancelled.
    DeviceUndrained: "device-undrained", Notice, Other {
        DeviceUndrained { device: DeviceName } = 56,
    }
    /// The capacity of a device has risen by at least 5 %, because its disk has grown.
    DeviceGrown: "device-grown", Notice, Other {
        DeviceGrown { device: DeviceName, old_bytes: u64, new_bytes: u64 } = 57,
    }
    /// A device was removed.
    DeviceRemoved: "device-removed", Notice, Deletions {
        DeviceRemoved { device: DeviceName } = 58,
    }
    /// A storage node was removed.
    NodeRemoved: "node-removed", Notice, Deletions {
        NodeRemoved { node: String } = 59,
    }
    /// The removal of a host started with a drain.
    HostRemovalBegan: "host-removal-began", Notice, Other {
        HostRemovalBegan { host: String } = 60,
    }
    /// The removal of a host was cancelled.
    HostRemovalCancelled: "host-removal-cancelled", Notice, Other {
        HostRemovalCancelled { host: String } = 61,
    }
    /// A host was removed, and its credentials were revoked.
    HostRemoved: "host-removed", Notice, Credentials {
        HostRemoved { host: String } = 62,
    }
    /// A credential was assigned to a host.
    HostAssigned: "host-assigned", Notice, Other {
        HostAssigned { host: String, credential: String } = 63,
    }
    /// A host or a storage node entered maintenance.
    MaintenanceBegan: "maintenance-began", Notice, Other {
        MaintenanceBegan { node: String, duration_ms: u64 } = 64,
        HostMaintenanceBegan { host: String, duration_ms: u64 } = 65,
    }
    /// A host or a storage node left maintenance.
    MaintenanceEnded: "maintenance-ended", Notice, Other {
        MaintenanceEnded { node: String } = 66,
        HostMaintenanceEnded { host: String } = 67,
    }
    /// A setting of the cluster was changed.
    SettingChanged: "setting-changed", Notice, Other {
        /// A duration of `None` means never.
        DurationSet { setting: String, old_ms: Option<u64>, new_ms: Option<u64> } = 68,
        OvercommitSet { percent: u32 } = 69,
        SwitchSet { setting: String, value: String } = 70,
        LabelScheduleSet { schedule: String, key: String, value: String } = 71,
        MetadataScheduleSet { schedule: String } = 72,
        ScheduleRemoved { schedule: String } = 73,
        AllVolumesScheduleSet { schedule: String } = 74,
        /// `deleted` is the name that the deleted volume had.
        ExpiryCancelled { deleted: String } = 75,
    }
    /// A health problem was muted.
    ProblemMuted: "problem-muted", Notice, Other {
        ProblemMuted { problem: String, until_ms: u64, reason: String } = 76,
    }
    /// A health problem was unmuted: by an operator, on expiry, or because the problem got worse.
    MuteEnded: "mute-ended", Notice, Other {
        MuteEnded { problem: String, reason: String } = 77,
    }
    /// A health problem started.
    ProblemStarted: "problem-started", Notice, Problems {
        ProblemStarted { problem: ProblemKey, message: String } = 78,
    }
    /// A health problem ended.
    ProblemEnded: "problem-ended", Notice, Problems {
        ProblemEnded { problem: ProblemKey } = 79,
    }
    /// A receiver of notifications was added.
    ReceiverAdded: "receiver-added", Notice, Other {
        ReceiverAdded { receiver: String, kind: ReceiverKind } = 80,
    }
    /// A receiver of notifications was removed.
    ReceiverRemoved: "receiver-removed", Notice, Other {
        ReceiverRemoved { receiver: String } = 81,
    }
    /// A notification was given up, because its receiver keeps rejecting it but accepts others.
    NotificationRejected: "notification-rejected", Warning, Problems {
        NotificationRejected { receiver: String, problem: ProblemKey, error: String } = 247,
    }
    /// A profile was created, changed or deleted.
    ProfileChanged: "profile-changed", Notice, Other {
        ProfileSet { profile: String, is_new: bool } = 82,
        ProfileDeleted { profile: String } = 83,
    }
    /// An export process registered for the first time, or with a different version.
    ExportRegistered: "export-registered", Notice, Other {
        ExportRegistered { export: String, version: String } = 84,
    }
    /// An operator removed an export from the cluster.
    ExportRemoved: "export-removed", Notice, Other {
        ExportRemoved { export: String } = 85,
    }
    /// A metadata server or a storage node restarted with a different version.
    VersionChanged: "version-changed", Notice, Other {
        /// `process` is an identifier such as `node/n1`.
        VersionChanged { process: String, old: String, new: String } = 86,
    }
    /// `cairn upgrade wait` cleared a metadata server or a storage node to restart.
    RestartReserved: "restart-reserved", Notice, Other {
        RestartReserved { process: String, duration_ms: u64 } = 87,
    }
    /// An upgrade finished, and the cluster is at the next feature level.
    UpgradeFinished: "upgrade-finished", Notice, Other {
        UpgradeFinished { level: Level } = 88,
    }
    /// An operator changed the I/O limits, the IOPS floor or the weight of a volume.
    VolumeLimited: "volume-limited", Notice, Other {
        VolumeLimited { limits: Qos } = 89,
    }
    /// A higher default IOPS floor could not be applied to some volumes, which keep their old floor.
    FloorRefused: "floor-refused", Warning, Other {
        FloorRefused { volumes: u64 } = 90,
    }
    /// An operator asked the devices to compress all data of a volume.
    CompactionStarted: "compaction-started", Notice, Other {
        CompactionStarted = 91,
    }
    /// The compaction of a volume has finished or failed.
    CompactionEnded: "compaction-ended", Notice, Other {
        CompactionEnded { failure: Option<CompactionFailure> } = 92,
    }
    /// A tenant was created, changed or deleted.
    TenantChanged: "tenant-changed", Notice, Other {
        TenantSet { is_new: bool, quotas: Quotas, limits: Qos } = 93,
        TenantDeleted = 94,
        TenantLockLimitSet { limit_ms: Option<u64> } = 96,
    }
    /// A tenant reached its quota of used space.
    TenantFull: "tenant-full", Notice, Other {
        TenantFull { used_bytes: u64, quota_bytes: u64 } = 97,
    }
    /// A tenant is below its quota of used space again.
    TenantHasRoom: "tenant-has-room", Notice, Other {
        TenantHasRoom { used_bytes: u64, quota_bytes: u64 } = 98,
    }
    /// The weight, medium or IOPS of a device was changed.
    DeviceSet: "device-set", Notice, Other {
        DeviceSet { device: DeviceName, weight: u32, medium: Option<Medium>, iops: u32 } = 99,
    }
    /// The labels of a storage node were changed.
    NodeSet: "node-set", Notice, Other {
        NodeLabelsSet { node: String } = 100,
    }
    /// The encryption key of a volume was created.
    VolumeKeySet: "volume-key-set", Notice, Other {
        VolumeKeySet { kek: String } = 101,
    }
    /// The encryption key of a volume was rewrapped with a key-encryption key.
    VolumeRekeyed: "volume-rekeyed", Notice, Other {
        VolumeRekeyed { old_kek: String, new_kek: String } = 102,
        RekeyUndone { old_kek: String, new_kek: String } = 103,
    }
    /// A credential was created.
    PrincipalCreated: "credential-created", Notice, Credentials {
        PrincipalCreated { credential: String, key: Fingerprint, roles: Roles } = 104,
        PrincipalReadmitted { credential: String, key: Fingerprint } = 105,
    }
    /// A credential was rotated to a new key.
    PrincipalRotated: "credential-rotated", Notice, Credentials {
        PrincipalRotated { credential: String, key: Fingerprint } = 106,
    }
    /// The old key of a credential was revoked.
    RotationFinished: "rotation-finished", Notice, Credentials {
        RotationFinished { credential: String, old_key: Fingerprint } = 107,
    }
    /// A credential was revoked.
    PrincipalRevoked: "credential-revoked", Notice, Credentials {
        PrincipalRevoked { credential: String, key: Fingerprint, detached: u64 } = 108,
    }
    /// A device was assigned to a different credential.
    DeviceAssigned: "device-assigned", Notice, Credentials {
        DeviceAssigned { device: DeviceName, credential: String } = 109,
    }
    /// A client was granted read access to a volume without attaching it.
    Probed: "probed", Routine, Routine {
        Probed { reader: String } = 110,
    }
    /// A client was granted read access to a snapshot, or to the origin snapshots of a clone.
    SnapshotRead: "snapshot-read", Routine, Routine {
        SnapshotRead { reader: String, snapshot: String } = 111,
        OriginsRead { reader: String } = 112,
    }
    /// A backup of the cluster metadata was requested.
    MetadataBackedUp: "metadata-backed-up", Notice, Access {
        MetadataBackedUp { reader: String } = 113,
    }
    /// A job, such as a backup or a restore, was queued on request.
    JobQueued: "job-queued", Notice, Access {
        JobQueued { job: JobName } = 114,
    }
    /// A job completed. Scheduled jobs that succeed are not logged.
    JobDone: "job-done", Notice, Other {
        JobDone { job: JobName } = 115,
    }
    /// A job failed or was cancelled.
    JobFailed: "job-failed", Warning, Other {
        FillDamaged { damage: String, zeroed: bool } = 116,
        JobFailed { job: JobName } = 117,
        JobCancelled { job: JobName } = 118,
    }
    /// A backup store was removed from the cluster with `cairn store forget`.
    StoreForgotten: "store-forgotten", Notice, Deletions {
        StoreForgotten { store: String } = 119,
    }
    /// A mirror was created, as the primary or as the follower.
    MirrorCreated: "mirror-created", Notice, Access {
        MirrorCreated { mirror: String, is_follower: bool } = 120,
    }
    /// The settings or members of a mirror were changed, or a switchover started or was abandoned.
    MirrorSet: "mirror-set", Notice, Other {
        MirrorSet { mirror: String } = 121,
        MirrorJoined { mirror: String } = 122,
        MirrorLeft { mirror: String } = 123,
        MirrorRetired { mirror: String } = 124,
        SwitchoverBegan { mirror: String } = 125,
        SwitchoverEnded { mirror: String } = 126,
    }
    /// This cluster became the primary of a mirror.
    MirrorPromoted: "mirror-promoted", Notice, Deletions {
        MirrorPromoted { mirror: String, is_forced: bool } = 127,
    }
    /// This cluster became the follower of a mirror.
    MirrorDemoted: "mirror-demoted", Notice, Deletions {
        MirrorDemoted { mirror: String, is_offer: bool } = 128,
    }
    /// This cluster's side of a mirror was deleted.
    MirrorDeleted: "mirror-deleted", Notice, Deletions {
        MirrorDeleted { mirror: String } = 129,
    }
    /// A root key rotation advanced to its next step.
    RootRotated: "root-rotated", Notice, Credentials {
        RootAnnounced { new_root: Fingerprint } = 130,
        RootSwitched = 131,
        RootRetired { old_root: Fingerprint } = 132,
    }
    /// A credential was confirmed after a metadata recovery, which restores its permissions.
    PrincipalConfirmed: "credential-confirmed", Notice, Credentials {
        PrincipalConfirmed { credential: String, key: Fingerprint } = 133,
    }
    /// The password of a person was set or removed.
    PasswordSet: "password-set", Notice, Credentials {
        PasswordSet { credential: String, is_removed: bool } = 134,
    }
    /// A person signed in to a shared console.
    SignedIn: "signed-in", Notice, Access {
        /// `key` is the key of the session, which the audit log shows for each of its commands.
        SignedIn { credential: String, address: String, key: Fingerprint, used_code: bool } = 135,
    }
    /// A person signed out of a shared console.
    SignedOut: "signed-out", Notice, Access {
        SignedOut { credential: String, key: Fingerprint } = 136,
    }
    /// A wrong password was entered for a person.
    SignInFailed: "sign-in-failed", Warning, Other {
        SignInFailed { credential: String, address: String } = 137,
    }
    /// The credential of a storage node was admitted: the node may receive replicas of locked snapshots.
    PrincipalAdmitted: "credential-admitted", Notice, Credentials {
        PrincipalAdmitted { credential: String, key: Fingerprint } = 138,
    }
    /// A guest's I/O has been stalled for over 5 s.
    GuestWaits: "guest-waits", Warning, Other {
        /// `report` is the leader's description of the wait, from the command.
        GuestWaits { report: String } = 139,
        MoreGuestsWait { volumes: u64 } = 140,
    }
    /// A guest has received an I/O error.
    GuestErrors: "guest-errors", Critical, Other {
        GuestErrors { guest: String, cause: ErrorCause } = 141,
        MoreGuestErrors { guests: u64 } = 142,
    }
    /// The I/O errors of a volume's guests were acknowledged.
    GuestErrorsAcknowledged: "guest-errors-acknowledged", Notice, Other {
        GuestErrorsAcknowledged { errors: u64 } = 143,
    }
    /// A metadata recovery started.
    RecoveryBegan: "recovery-began", Warning, Credentials {
        RecoveryBegan { incarnation: u64 } = 144,
    }
    /// A metadata recovery finished.
    RecoveryFinished: "recovery-finished", Notice, Credentials {
        RecoveryFinished { recovered: u64, left: u64 } = 145,
    }
    /// A volume that a metadata recovery had left out was adopted, and is available again.
    VolumeAdopted: "volume-adopted", Notice, Other {
        VolumeAdopted = 146,
    }
    /// A replica that was found after a metadata recovery may be newer than the recovered ones.
    NewerReplica: "newer-replica", Warning, Other {
        NewerReplica { device: DeviceName } = 147,
    }
    /// An operator discarded replicas that a metadata recovery had kept but not used.
    FoundDiscarded: "found-discarded", Notice, Deletions {
        AllReplicasDiscarded { id: VolumeId } = 148,
        LateReplicasDiscarded { id: VolumeId } = 149,
    }
    /// A snapshot was created.
    SnapshotTaken: "snapshot-taken", Notice, Other {
        SnapshotTaken { snapshot: String, is_frozen: bool, freeze_failure: Option<String> } = 150,
    }
    /// A snapshot was locked, or its lock was extended.
    SnapshotLocked: "snapshot-locked", Notice, Other {
        SnapshotLocked { snapshot: String, until_ms: u64 } = 151,
        /// A schedule has requested a longer lock than the limit, which is `length_ms`.
        LockLimited { snapshot: String, length_ms: u64 } = 152,
    }
    /// The lock of a snapshot was ended before its time, with the cluster key.
    SnapshotUnlocked: "snapshot-unlocked", Warning, Deletions {
        SnapshotUnlocked { snapshot: String, until_ms: u64 } = 153,
    }
    /// A snapshot was made public or private.
    SnapshotSet: "snapshot-set", Notice, Other {
        SnapshotSet { snapshot: String, public: bool } = 154,
    }
    /// A snapshot or a bookmark was deleted, or a snapshot was hidden.
    SnapshotDeleted: "snapshot-deleted", Notice, Deletions {
        SnapshotDeleted { snapshot: String, keeps_bookmark: bool } = 155,
        SnapshotHidden { snapshot: String } = 156,
        HiddenSnapshotDeleted { snapshot: String } = 157,
        BookmarkDeleted { bookmark: String } = 158,
    }
    /// A volume was rolled back.
    RolledBack: "rolled-back", Notice, Deletions {
        RolledBack { snapshot: String, undo_snapshot: Option<String> } = 159,
    }
    /// A volume was created as a clone of a snapshot.
    VolumeCloned: "volume-cloned", Notice, Access {
        VolumeCloned { origin: String } = 160,
    }
    /// Flattening of a clone started: the data of its origin snapshot is being copied.
    FlattenBegan: "flatten-began", Notice, Other {
        FlattenBegan = 161,
        FillBegan { backup: String, store: String } = 162,
    }
    /// A clone was flattened, and no longer depends on its origin snapshot.
    Flattened: "flattened", Notice, Other {
        Flattened = 163,
        Filled = 164,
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

// These types contain no strings. Their lists are bounded: a volume has few groups, and few ranges are named.
impl Truncate for bool {}
impl Truncate for u8 {}
impl Truncate for u32 {}
impl Truncate for u64 {}
impl Truncate for AffectedRanges {}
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
impl Truncate for WaitKind {}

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
