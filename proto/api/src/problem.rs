//! The problems that `cairn status` can report. Each needs a section of the runbook, an alert, and a test.

use crate::admin::{Problem, Severity};

macro_rules! problems {
    ($($name:ident = $text:literal: $severity:ident,)*) => {
        /// The stable code of a [`Problem`].
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum ProblemCode {
            $(#[doc = concat!("`", $text, "`")] $name,)*
        }

        impl ProblemCode {
            /// All problem codes.
            pub const ALL: &[ProblemCode] = &[$(ProblemCode::$name,)*];

            /// Parses a problem code from its text form. `None` if it is unknown.
            pub fn parse(text: &str) -> Option<ProblemCode> {
                ProblemCode::ALL.iter().copied().find(|code| code.as_str() == text)
            }

            /// Returns the severity of this kind of problem for an operator.
            pub fn severity(self) -> Severity {
                match self { $(ProblemCode::$name => Severity::$severity,)* }
            }

            /// Returns the problem code as shown to users.
            pub fn as_str(self) -> &'static str {
                match self { $(ProblemCode::$name => $text,)* }
            }
        }
    };
}

problems! {
    NoLeader = "no-leader": Critical,
    HealthUnknown = "health-unknown": Warning,
    WrongCluster = "wrong-cluster": Critical,
    MetaDown = "meta-down": Warning,
    MetaFew = "meta-few": Warning,
    RootExposed = "root-exposed": Warning,
    MetaSlow = "meta-slow": Warning,
    MetaDiskLow = "meta-disk-low": Warning,
    MetaDiskFull = "meta-disk-full": Critical,
    ClockWrong = "clock-wrong": Warning,
    VersionsMixed = "versions-mixed": Notice,
    BackupOld = "backup-old": Warning,
    ReceiverFailing = "receiver-failing": Warning,
    BackupLate = "backup-late": Warning,
    BackupUnscheduled = "backup-unscheduled": Warning,
    BackupFailing = "backup-failing": Warning,
    BackupDamaged = "backup-damaged": Warning,
    StoreNearlyFull = "store-nearly-full": Warning,
    StoreFull = "store-full": Warning,
    NoMover = "no-mover": Warning,
    MirrorLate = "mirror-late": Warning,
    MirrorFailing = "mirror-failing": Warning,
    MirrorSplit = "mirror-split": Critical,
    MirrorNoPrimary = "mirror-no-primary": Warning,
    ServiceImpaired = "service-impaired": Warning,
    ServiceFallback = "service-fallback": Notice,
    NodeDown =  "node-down": Warning,
    NodeWithoutDevice = "node-without-device": Warning,
    PathFailing = "path-failing": Warning,
    DeviceDown = "device-down": Warning,
    DeviceFailed = "device-failed": Warning,
    DeviceLostWrites = "device-lost-writes": Critical,
    DeviceRevoked = "device-revoked": Warning,
    DeviceDamaged = "device-damaged": Warning,
    DeviceSlow = "device-slow": Warning,
    DiskWarning = "disk-warning": Warning,
    DiskWorn = "disk-worn": Warning,
    DuplicateIdentity = "duplicate-identity": Warning,
    NoRebuildRoom = "no-rebuild-room": Notice,
    NoOverwriteRoom = "no-overwrite-room": Notice,
    NearlyFull = "nearly-full": Warning,
    PoolFull = "pool-full": Critical,
    ReplicasMisplaced = "replicas-misplaced": Warning,
    ScrubOverdue = "scrub-overdue": Warning,
    CompressionBehind = "compression-behind": Warning,
    VolumesUnavailable = "volumes-unavailable": Critical,
    WritesMissing = "writes-missing": Critical,
    OneReplicaLeft = "one-replica-left": Critical,
    VolumesDegraded = "volumes-degraded": Warning,
    NoSpare = "no-spare": Warning,
    AdmissionNeeded = "admission-needed": Warning,
    CopyStalled = "copy-stalled": Warning,
    VolumesDamaged = "volumes-damaged": Warning,
    FewReplicas = "few-replicas": Notice,
    ProtectionLacking = "protection-lacking": Warning,
    RepairWorkerAtWork = "repair-worker-at-work": Notice,
    ExportDown = "export-down": Critical,
    NvmePathMissing = "nvme-path-missing": Critical,
    NvmePathDown = "nvme-path-down": Warning,
    NvmeDenialPending = "nvme-denial-pending": Warning,
    NvmeHostsUnconfirmed = "nvme-hosts-unconfirmed": Warning,
    GuestWaits = "guest-waits": Critical,
    VolumeSlow = "volume-slow": Warning,
    GuestErrors = "guest-errors": Critical,
    OriginUnreachable = "origin-unreachable": Critical,
    ScheduleFailing = "schedule-failing": Warning,
    TenantFull = "tenant-full": Notice,
    TenantGuests = "tenant-guests": Notice,
    VolumeUnfinished = "volume-unfinished": Warning,
    Recovering = "recovering": Critical,
    MetadataBehind = "metadata-behind": Critical,
    VolumesNotServed = "volumes-not-served": Warning,
    NewerReplica = "newer-replica": Warning,
    OriginMissing = "origin-missing": Warning,
    AttachmentUnknown = "attachment-unknown": Warning,
}

impl Problem {
    /// Creates a problem report. `message` should say what is wrong and what to do about it.
    pub fn new(code: ProblemCode, message: impl Into<String>) -> Problem {
        Problem {
            code: code.as_str().to_string(),
            message: message.into(),
            severity: code.severity().into(),
            extent: 1,
            ..Problem::default()
        }
    }

    /// Sets the affected object, in the form that CLI commands accept as an argument.
    #[must_use]
    pub fn about(self, subject: impl ToString) -> Problem {
        Problem {
            subject: subject.to_string(),
            ..self
        }
    }

    /// Sets the problem's magnitude, such as the number of affected objects. A problem that an operator has muted is
    /// reported again when this value increases.
    #[must_use]
    pub fn with_extent(self, extent: u64) -> Problem {
        Problem { extent, ..self }
    }
}

impl Severity {
    /// Returns the severity as shown to users.
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Unspecified => "unknown",
            Severity::Notice => "notice",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}
