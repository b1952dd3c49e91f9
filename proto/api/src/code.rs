//! The stable codes of errors, and the keys of gRPC metadata.

/// Metadata key of the stable code that every error carries.
pub const CODE_KEY: &str = "cairn-code";
/// Metadata key of the leader's address, in errors with code [`Code::NotLeader`].
pub const LEADER_KEY: &str = "cairn-leader";
/// Metadata key that is present if the caller's key is revoked, and not just unknown.
pub const REVOKED_KEY: &str = "cairn-revoked";
/// Metadata key of an incarnation card: the highest that a caller knows, or the one that supersedes a server.
pub const INCARNATION_KEY: &str = "cairn-incarnation-bin";
/// Metadata key by which a caller asks only whether a change would be made. If so, the answer is [`Code::Checked`].
pub const CHECK_KEY: &str = "cairn-check";

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal / $grpc:ident,)*) => {
        /// What went wrong, for programs. The texts are stable.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[$doc])* $name,)*
        }

        impl Code {
            /// The text that travels.
            pub fn as_str(self) -> &'static str {
                match self { $(Code::$name => $text,)* }
            }

            /// `None` for a code of a later version.
            pub fn from_text(text: &str) -> Option<Code> {
                match text { $($text => Some(Code::$name),)* _ => None }
            }

            /// The gRPC status code that goes with it.
            pub fn grpc(self) -> tonic::Code {
                match self { $(Code::$name => tonic::Code::$grpc,)* }
            }

            /// Every code of this version.
            pub const ALL: &'static [Code] = &[$(Code::$name,)*];
        }
    };
}

codes! {
    /// The change would be made. Nothing was changed, because the caller only asked for a check.
    Checked = "checked" / Aborted,
    /// A field has a value that is not allowed.
    InvalidArgument = "invalid-argument" / InvalidArgument,
    /// A volume's name has other characters than allowed, or too many.
    InvalidName = "invalid-name" / InvalidArgument,
    /// A size is zero, no multiple of 512, too large, or smaller than now.
    InvalidSize = "invalid-size" / InvalidArgument,
    /// Another volume or principal has the name.
    NameTaken = "name-taken" / AlreadyExists,
    /// There is no such volume.
    VolumeNotFound = "volume-not-found" / NotFound,
    /// The volume is attached by a client.
    VolumeAttached = "volume-attached" / FailedPrecondition,
    /// Another guest has taken the volume.
    LostDisk = "lost-disk" / FailedPrecondition,
    /// There are too few devices in distinct failure domains.
    NotEnoughDevices = "not-enough-devices" / FailedPrecondition,
    /// A bound of the cluster is reached.
    TooMany = "too-many" / ResourceExhausted,
    /// A newer grant exists.
    StaleGeneration = "stale-generation" / FailedPrecondition,
    /// The group has another configuration by now.
    StaleEpoch = "stale-epoch" / FailedPrecondition,
    /// A newer layer number was given out.
    StaleNumber = "stale-number" / FailedPrecondition,
    /// The volume has another table by now.
    StaleTable = "stale-table" / FailedPrecondition,
    /// There is no such snapshot.
    SnapshotNotFound = "snapshot-not-found" / NotFound,
    /// Somebody reads the snapshot.
    SnapshotInUse = "snapshot-in-use" / FailedPrecondition,
    /// A clone needs the snapshot.
    HasClones = "has-clones" / FailedPrecondition,
    /// The clone would have too many origins.
    TooDeep = "too-deep" / FailedPrecondition,
    /// A lock keeps the snapshot, its volume and its key.
    SnapshotLocked = "snapshot-locked" / FailedPrecondition,
    /// The snapshot can't be public, because its volume is a clone of a private one.
    PrivateOrigin = "private-origin" / FailedPrecondition,
    /// There is no such backup.
    BackupNotFound = "backup-not-found" / NotFound,
    /// An object of a backup is missing or changed.
    BackupDamaged = "backup-damaged" / DataLoss,
    /// There is no store at its URL, or another one.
    StoreMissing = "store-missing" / FailedPrecondition,
    /// The store lacks a run that was confirmed.
    StoreBehind = "store-behind" / FailedPrecondition,
    /// A later version has written the store.
    StoreFormat = "store-format" / FailedPrecondition,
    /// The store or the series does not allow it.
    StoreRefused = "store-refused" / FailedPrecondition,
    /// The store's server refuses the mover's secret or clock.
    StoreDenied = "store-denied" / FailedPrecondition,
    /// The store's server does not answer.
    StoreUnreachable = "store-unreachable" / FailedPrecondition,
    /// Another volume owns the series now.
    SeriesTakenOver = "series-taken-over" / FailedPrecondition,
    /// No running mover has the store.
    NoMover = "no-mover" / FailedPrecondition,
    /// There is no such job, or it is not this mover's.
    JobNotFound = "job-not-found" / NotFound,
    /// A mover has failed for a reason that has no code of its own.
    JobFailed = "job-failed" / Aborted,
    /// The job was cancelled.
    Cancelled = "cancelled" / Aborted,
    /// There is no such tenant.
    TenantNotFound = "tenant-not-found" / NotFound,
    /// The tenant has a volume or a credential.
    TenantInUse = "tenant-in-use" / FailedPrecondition,
    /// The tenant would have more than its quota.
    QuotaExceeded = "quota-exceeded" / ResourceExhausted,
    /// There is no such profile.
    ProfileNotFound = "profile-not-found" / NotFound,
    /// A device can't keep the floor beside those that it has.
    FloorTooHigh = "floor-too-high" / ResourceExhausted,
    /// A volume has the profile.
    ProfileInUse = "profile-in-use" / FailedPrecondition,
    /// More would be promised to volumes than the overcommit allows.
    Overcommitted = "overcommitted" / ResourceExhausted,
    /// A device of the volume is nearly full, or too few devices have room for it.
    NoSpace = "no-space" / ResourceExhausted,
    /// The clients of the volumes did not take the snapshot in time.
    NotAtOneInstant = "not-at-one-instant" / Aborted,
    /// A group of the volume waits for its replicas.
    GroupWaits = "group-waits" / FailedPrecondition,
    /// The bookmark is on another line, so a full backup is due. The client finds that.
    MarkUnusable = "bookmark-unusable" / FailedPrecondition,
    /// The volume has another key or wrapping by now.
    StaleKey = "stale-key" / FailedPrecondition,
    /// The client lacks the KEK of an encrypted volume, or has a wrong one. Metadata servers never say this.
    KeyUnavailable = "key-unavailable" / FailedPrecondition,
    /// The proposed configuration breaks a rule of replication.
    InvalidConfiguration = "invalid-configuration" / InvalidArgument,
    /// All generations of the volume are used up.
    GenerationsExhausted = "generations-exhausted" / ResourceExhausted,
    /// A group or device that the call names is not known.
    DeviceNotFound = "device-not-found" / NotFound,
    /// The device is served by another node that is up.
    DeviceElsewhere = "device-elsewhere" / FailedPrecondition,
    /// A later format of the device is registered, or it was taken out.
    DeviceSuperseded = "device-superseded" / FailedPrecondition,
    /// The device belongs to another cluster.
    ForeignDevice = "foreign-device" / FailedPrecondition,
    /// A group still names the device, or a device of the node.
    HoldsReplicas = "holds-replicas" / FailedPrecondition,
    /// A volume would stop without the node.
    WouldStop = "would-stop" / FailedPrecondition,
    /// The node is not registered: register again.
    NodeNotFound = "node-not-found" / NotFound,
    /// Another run of the same node has registered since.
    NodeSuperseded = "node-superseded" / FailedPrecondition,
    /// There is no export of this name.
    ExportNotFound = "export-not-found" / NotFound,
    /// The export still reports.
    ExportUp = "export-up" / FailedPrecondition,
    /// The member does not lead; the metadata names who does, if known.
    NotLeader = "not-leader" / Unavailable,
    /// Too many proposals are in flight: try again.
    Busy = "busy" / Unavailable,
    /// No answer in time. A change may have been made or not.
    Timeout = "timeout" / DeadlineExceeded,
    /// The cluster has not been initialised yet: try again.
    NotReady = "not-ready" / Unavailable,
    /// The metadata is being recovered, or the volume is not served again yet. The volume may well exist.
    Recovering = "recovering" / Unavailable,
    /// The metadata is older than what the devices hold.
    MetadataBehind = "metadata-behind" / FailedPrecondition,
    /// No recovery is under way.
    NotRecovering = "not-recovering" / FailedPrecondition,
    /// The cluster was recovered without this metadata server.
    Superseded = "superseded" / Unavailable,
    /// The member id was used before, or is not allowed.
    InvalidMember = "invalid-member" / InvalidArgument,
    /// Without the member too few of the others would answer.
    MemberNeeded = "member-needed" / FailedPrecondition,
    /// Another change of members is not finished yet: try again.
    MemberChangePending = "member-change-pending" / Unavailable,
    /// The leader does not reach the new member at its address.
    MemberUnreachable = "member-unreachable" / FailedPrecondition,
    /// The caller's roles do not allow the call.
    Denied = "denied" / PermissionDenied,
    /// The server is no metadata server of this cluster. The client finds that, and sends nothing.
    Impostor = "impostor" / Unauthenticated,
    /// There is no such principal.
    PrincipalNotFound = "principal-not-found" / NotFound,
    /// A host has not used its new key yet.
    KeyNotUsed = "key-not-used" / FailedPrecondition,
    /// The caller has no credential, or one that is unknown, revoked or expired.
    Unauthenticated = "unauthenticated" / Unauthenticated,
    /// The caller belongs to another cluster.
    ForeignCluster = "foreign-cluster" / FailedPrecondition,
    /// The process or the cluster is too old for this.
    FeatureLevel = "feature-level" / FailedPrecondition,
    /// The member has stopped because its own log or state can't be used.
    Internal = "internal" / Internal,
    /// No metadata server could be reached.
    Unreachable = "unreachable" / Unavailable,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_distinct_and_round_trip() {
        for code in Code::ALL {
            assert_eq!(Code::from_text(code.as_str()), Some(*code));
        }
        assert_eq!(Code::from_text("of a later version"), None);
    }
}
