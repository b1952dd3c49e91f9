//! The stable codes of errors, and the keys of gRPC metadata.

/// Metadata key of the stable code that every error carries.
pub const CODE_KEY: &str = "cairn-code";
/// Metadata key of the leader's address, in errors with code [`Code::NotLeader`].
pub const LEADER_KEY: &str = "cairn-leader";
/// Metadata key that is present if the caller's key is revoked, and not just unknown.
pub const REVOKED_KEY: &str = "cairn-revoked";
/// Metadata key of an incarnation card: the highest known to a caller, or the one that supersedes a server.
pub const INCARNATION_KEY: &str = "cairn-incarnation-bin";
/// Metadata key that requests a dry run. If the change would succeed, the response is [`Code::Checked`].
pub const CHECK_KEY: &str = "cairn-check";

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal / $grpc:ident,)*) => {
        /// A machine-readable error code. The string forms are stable.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum Code {
            $($(#[$doc])* $name,)*
        }

        impl Code {
            /// The string form that is sent on the wire.
            pub fn as_str(self) -> &'static str {
                match self { $(Code::$name => $text,)* }
            }

            /// Parses the string form. Returns `None` for a code of a later version.
            pub fn from_text(text: &str) -> Option<Code> {
                match text { $($text => Some(Code::$name),)* _ => None }
            }

            /// The corresponding gRPC status code.
            pub fn grpc(self) -> tonic::Code {
                match self { $(Code::$name => tonic::Code::$grpc,)* }
            }

            /// Every code of this version.
            pub const ALL: &'static [Code] = &[$(Code::$name,)*];
        }
    };
}

codes! {
    /// The request would succeed. Nothing was changed, because the caller requested a dry run.
    Checked = "checked" / Aborted,
    /// A field of the request has an invalid value.
    InvalidArgument = "invalid-argument" / InvalidArgument,
    /// The volume name contains invalid characters, or is too long.
    InvalidName = "invalid-name" / InvalidArgument,
    /// The size is zero, not a multiple of 512, too large, or smaller than the current size.
    InvalidSize = "invalid-size" / InvalidArgument,
    /// The name is already used by another volume or principal.
    NameTaken = "name-taken" / AlreadyExists,
    /// The volume does not exist.
    VolumeNotFound = "volume-not-found" / NotFound,
    /// The volume is attached by a client.
    VolumeAttached = "volume-attached" / FailedPrecondition,
    /// Another guest has taken over the volume.
    LostDisk = "lost-disk" / FailedPrecondition,
    /// There are too few devices in distinct failure domains.
    NotEnoughDevices = "not-enough-devices" / FailedPrecondition,
    /// A limit of the cluster has been reached.
    TooMany = "too-many" / ResourceExhausted,
    /// The volume has been attached again since, under a newer generation.
    StaleGeneration = "stale-generation" / FailedPrecondition,
    /// The group's replica set has changed since the caller read it.
    StaleEpoch = "stale-epoch" / FailedPrecondition,
    /// A newer layer number, which identifies a snapshot or rollback, has already been assigned.
    StaleNumber = "stale-number" / FailedPrecondition,
    /// The volume's table of snapshots has changed since the caller read it.
    StaleTable = "stale-table" / FailedPrecondition,
    /// The snapshot does not exist.
    SnapshotNotFound = "snapshot-not-found" / NotFound,
    /// A client has the snapshot open.
    SnapshotInUse = "snapshot-in-use" / FailedPrecondition,
    /// A clone depends on the snapshot.
    HasClones = "has-clones" / FailedPrecondition,
    /// The chain of origins (clones of clones) would be too long.
    TooDeep = "too-deep" / FailedPrecondition,
    /// The snapshot is locked, which protects it and its volume, origins, keys and replicas.
    SnapshotLocked = "snapshot-locked" / FailedPrecondition,
    /// The snapshot can't be made public, because its volume is a clone of a private snapshot.
    PrivateOrigin = "private-origin" / FailedPrecondition,
    /// The backup does not exist.
    BackupNotFound = "backup-not-found" / NotFound,
    /// An object of the backup is missing or was modified.
    BackupDamaged = "backup-damaged" / DataLoss,
    /// An object of the backup is in an archive storage class. The provider must restore it before it can be read.
    BackupArchived = "backup-archived" / FailedPrecondition,
    /// The change would let a schedule delete existing snapshots or backups, and was not confirmed.
    WouldDelete = "would-delete" / FailedPrecondition,
    /// There is no backup store at the configured URL, or the URL points to a different store.
    StoreMissing = "store-missing" / FailedPrecondition,
    /// The backup store is missing a backup run that was already confirmed.
    StoreBehind = "store-behind" / FailedPrecondition,
    /// The backup store has a format that this version of Cairn can't read.
    StoreFormat = "store-format" / FailedPrecondition,
    /// The backup store or series does not allow the operation.
    StoreRefused = "store-refused" / FailedPrecondition,
    /// The backup store's server rejects the mover's credentials or its clock time.
    StoreDenied = "store-denied" / FailedPrecondition,
    /// The backup store has no space left, or its quota is used up.
    StoreFull = "store-full" / FailedPrecondition,
    /// The backup store's server is not responding.
    StoreUnreachable = "store-unreachable" / FailedPrecondition,
    /// Another volume has taken over the backup series.
    SeriesTakenOver = "series-taken-over" / FailedPrecondition,
    /// A take-over of the backup series would stop the backups of a volume that may still exist, and was not confirmed.
    SeriesInUse = "series-in-use" / FailedPrecondition,
    /// A volume is still being filled from the backup.
    BackupInUse = "backup-in-use" / FailedPrecondition,
    /// No running mover is configured for the backup store.
    NoMover = "no-mover" / FailedPrecondition,
    /// The job does not exist, or is not assigned to this mover.
    JobNotFound = "job-not-found" / NotFound,
    /// The job failed on a mover, for a reason that has no more specific code.
    JobFailed = "job-failed" / Aborted,
    /// The job was cancelled.
    Cancelled = "cancelled" / Aborted,
    /// The mirror does not exist.
    MirrorNotFound = "mirror-not-found" / NotFound,
    /// The volume follows a mirror, so it takes no guests, and only the mirror changes its contents.
    IsFollower = "is-follower" / FailedPrecondition,
    /// The request needs the primary of the mirror, and that side has another role.
    NotPrimary = "not-primary" / FailedPrecondition,
    /// The roles of the mirror can't change in its current state.
    SwitchoverRefused = "switchover-refused" / FailedPrecondition,
    /// No mover of the peer cluster is responding.
    PeerUnreachable = "peer-unreachable" / FailedPrecondition,
    /// The peer cluster has violated the protocol, or has another mirror of that name.
    PeerInvalid = "peer-invalid" / FailedPrecondition,
    /// The peer cluster has refused a request, for a reason that its operator must remove.
    PeerRefused = "peer-refused" / FailedPrecondition,
    /// A block of a mirror's point can't be read.
    PointDamaged = "point-damaged" / DataLoss,
    /// The tenant does not exist.
    TenantNotFound = "tenant-not-found" / NotFound,
    /// The tenant still has volumes or credentials.
    TenantInUse = "tenant-in-use" / FailedPrecondition,
    /// The request would exceed a quota of the tenant.
    QuotaExceeded = "quota-exceeded" / ResourceExhausted,
    /// The profile does not exist.
    ProfileNotFound = "profile-not-found" / NotFound,
    /// A device can't guarantee the IOPS floor in addition to its existing reservations.
    FloorTooHigh = "floor-too-high" / ResourceExhausted,
    /// A volume still uses the profile.
    ProfileInUse = "profile-in-use" / FailedPrecondition,
    /// The provisioned space would exceed the overcommit limit.
    Overcommitted = "overcommitted" / ResourceExhausted,
    /// A device of the volume is nearly full, or too few devices have free space for the volume.
    NoSpace = "no-space" / ResourceExhausted,
    /// The volume can't be compacted, for example because its compression is off or all replicas are down.
    CannotCompact = "cannot-compact" / FailedPrecondition,
    /// The volumes' clients did not respond in time to take all snapshots at the same instant.
    NotAtOneInstant = "not-at-one-instant" / Aborted,
    /// A group of the volume is waiting for its replicas to become available.
    GroupWaits = "group-waits" / FailedPrecondition,
    /// The bookmark is on another branch of the volume's history, so a full backup is required. Raised by the client.
    MarkUnusable = "bookmark-unusable" / FailedPrecondition,
    /// The volume's key or its wrapping has changed since the caller read it.
    StaleKey = "stale-key" / FailedPrecondition,
    /// The client's key-encryption key (KEK) for the volume is missing or wrong. Never returned by metadata servers.
    KeyUnavailable = "key-unavailable" / FailedPrecondition,
    /// The proposed replica set of a group violates a replication rule.
    InvalidConfiguration = "invalid-configuration" / InvalidArgument,
    /// The volume has reached the maximum attachment generation.
    GenerationsExhausted = "generations-exhausted" / ResourceExhausted,
    /// A group or device in the request does not exist.
    DeviceNotFound = "device-not-found" / NotFound,
    /// The device is served by another node that is up.
    DeviceElsewhere = "device-elsewhere" / FailedPrecondition,
    /// The device was reformatted and registered again, or it was removed from the cluster.
    DeviceSuperseded = "device-superseded" / FailedPrecondition,
    /// The device belongs to another cluster.
    ForeignDevice = "foreign-device" / FailedPrecondition,
    /// The device, or a device of the node, still holds replicas.
    HoldsReplicas = "holds-replicas" / FailedPrecondition,
    /// A volume would become unavailable without the node.
    WouldStop = "would-stop" / FailedPrecondition,
    /// The node is not registered. It must register again.
    NodeNotFound = "node-not-found" / NotFound,
    /// Another process has since registered as the same node.
    NodeSuperseded = "node-superseded" / FailedPrecondition,
    /// Another process has the name, device or id that the caller claims, as after a host was cloned.
    Duplicate = "duplicate" / FailedPrecondition,
    /// The host does not exist.
    HostNotFound = "host-not-found" / NotFound,
    /// The export does not exist.
    ExportNotFound = "export-not-found" / NotFound,
    /// The receiver of notifications does not exist.
    ReceiverNotFound = "receiver-not-found" / NotFound,
    /// A receiver did not accept a test notification.
    DeliveryFailed = "delivery-failed" / FailedPrecondition,
    /// The export is still up.
    ExportUp = "export-up" / FailedPrecondition,
    /// This metadata server is not the leader. The gRPC metadata contains the leader's address, if known.
    NotLeader = "not-leader" / Unavailable,
    /// Too many requests are in progress. Try again.
    Busy = "busy" / Unavailable,
    /// The request timed out. The change may or may not have been applied.
    Timeout = "timeout" / DeadlineExceeded,
    /// The cluster has not been initialised yet. Try again.
    NotReady = "not-ready" / Unavailable,
    /// The metadata is being recovered, or the volume is not back online yet. The volume may still exist.
    Recovering = "recovering" / Unavailable,
    /// The metadata is older than the state stored on the devices.
    MetadataBehind = "metadata-behind" / FailedPrecondition,
    /// No metadata recovery is in progress.
    NotRecovering = "not-recovering" / FailedPrecondition,
    /// The cluster was recovered without this metadata server.
    Superseded = "superseded" / Unavailable,
    /// The metadata server id was used before, or is invalid.
    InvalidMember = "invalid-member" / InvalidArgument,
    /// Removing the metadata server would leave too few running servers for a quorum.
    MemberNeeded = "member-needed" / FailedPrecondition,
    /// Another membership change of the metadata servers is in progress. Try again.
    MemberChangePending = "member-change-pending" / Unavailable,
    /// The leader can't reach the new metadata server at its address.
    MemberUnreachable = "member-unreachable" / FailedPrecondition,
    /// The caller's roles do not permit the request.
    Denied = "denied" / PermissionDenied,
    /// The server is not a metadata server of this cluster. Raised by the client, which sends no request.
    Impostor = "impostor" / Unauthenticated,
    /// The principal does not exist.
    PrincipalNotFound = "principal-not-found" / NotFound,
    /// A host has not used its new key yet, so the key rotation can't be finished.
    KeyNotUsed = "key-not-used" / FailedPrecondition,
    /// The caller has no credential, or one that is unknown, revoked or expired.
    Unauthenticated = "unauthenticated" / Unauthenticated,
    /// The caller belongs to another cluster.
    ForeignCluster = "foreign-cluster" / FailedPrecondition,
    /// The feature level of the process or the cluster is too low for the request.
    FeatureLevel = "feature-level" / FailedPrecondition,
    /// The metadata server has stopped because its Raft log or state is unusable.
    Internal = "internal" / Internal,
    /// No metadata server could be reached.
    Unreachable = "unreachable" / Unavailable,
}

impl Code {
    /// Returns whether a mirror's next round can succeed without an operator, after one has failed with this code: the
    /// cause is an outage, a race with another change, or unknown.
    pub fn is_transient_in_round(self) -> bool {
        matches!(
            self,
            Code::Unreachable
                | Code::PeerUnreachable
                | Code::StoreUnreachable
                | Code::Timeout
                | Code::NotLeader
                | Code::NotReady
                | Code::NoMover
                | Code::NotEnoughDevices
                | Code::GroupWaits
                | Code::Busy
                | Code::NotAtOneInstant
                | Code::SnapshotInUse
                | Code::SnapshotNotFound
                | Code::VolumeNotFound
                | Code::VolumeAttached
                | Code::StaleEpoch
                | Code::StaleGeneration
                | Code::StaleNumber
                | Code::StaleTable
                | Code::JobFailed
                | Code::Internal
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_are_distinct_and_round_trip() {
        for code in Code::ALL {
            assert_eq!(Code::from_text(code.as_str()), Some(*code));
        }
        assert_eq!(Code::from_text("of a later version"), None);
    }
}
