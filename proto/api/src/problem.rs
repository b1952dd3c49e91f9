//! The problems that `cairn status` can report. A test wants a section in the guide for each.

use crate::admin::Problem;

macro_rules! problems {
    ($($name:ident = $text:literal,)*) => {
        /// The stable code of a [`Problem`].
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum ProblemCode {
            $(#[doc = concat!("`", $text, "`")] $name,)*
        }

        impl ProblemCode {
            /// Every code.
            pub const ALL: &[ProblemCode] = &[$(ProblemCode::$name,)*];

            /// The text that users see.
            pub fn as_str(self) -> &'static str {
                match self { $(ProblemCode::$name => $text,)* }
            }
        }
    };
}

problems! {
    NoLeader = "no-leader",
    HealthUnknown = "health-unknown",
    MetaDown = "meta-down",
    ClockWrong = "clock-wrong",
    BackupOld = "backup-old",
    NodeDown = "node-down",
    NodeWithoutDevice = "node-without-device",
    DeviceDown = "device-down",
    DeviceFailed = "device-failed",
    DeviceLostWrites = "device-lost-writes",
    DeviceRevoked = "device-revoked",
    DeviceDamaged = "device-damaged",
    NearlyFull = "nearly-full",
    PoolFull = "pool-full",
    ReplicasMisplaced = "replicas-misplaced",
    ScrubOverdue = "scrub-overdue",
    VolumesUnavailable = "volumes-unavailable",
    VolumesDegraded = "volumes-degraded",
    NoSpare = "no-spare",
    VolumesDamaged = "volumes-damaged",
    RepairWorkerAtWork = "repair-worker-at-work",
    GuestWaits = "guest-waits",
    OriginUnreachable = "origin-unreachable",
    ScheduleFailing = "schedule-failing",
    TenantFull = "tenant-full",
    VolumeUnfinished = "volume-unfinished",
    Recovering = "recovering",
    MetadataBehind = "metadata-behind",
    VolumesNotServed = "volumes-not-served",
    NewerReplica = "newer-replica",
    OriginMissing = "origin-missing",
    AttachmentUnknown = "attachment-unknown",
}

impl Problem {
    /// `message` says what is wrong, and what to do.
    pub fn new(code: ProblemCode, message: impl Into<String>) -> Problem {
        Problem {
            code: code.as_str().to_string(),
            message: message.into(),
        }
    }
}
