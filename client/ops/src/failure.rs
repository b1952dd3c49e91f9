//! The error type of commands: a message and a hint for the user, and a category that determines the exit code.

use std::fmt;

use cairn_api::{ClientError, Code};
use cairn_trust::secret_file::SecretError;
use serde_json::json;

/// Kinds of failure. The numbers and texts are stable: programs rely on them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum FailureKind {
    /// Any failure that fits no other category.
    Failed = 1,
    /// The command line or the configuration file is wrong.
    Usage = 2,
    /// The named object (volume, snapshot, device and so on) does not exist.
    NotFound = 3,
    /// An object with the requested name already exists.
    Exists = 4,
    /// No server that could handle the request responded in time.
    Unreachable = 5,
    /// The operation is not possible in the current state of the cluster.
    Refused = 6,
    /// A port, socket or directory is used by another process.
    Occupied = 7,
    /// The cluster is reachable but unhealthy.
    Unhealthy = 8,
    /// Damaged data was found on a device or in a backup.
    Damaged = 9,
    /// The credential is missing or does not permit the operation.
    Denied = 10,
}

impl FailureKind {
    /// Returns the process exit code for this kind of failure.
    pub fn exit_code(self) -> u8 {
        self as u8
    }

    /// Returns the name of this kind of failure in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            FailureKind::Failed => "failed",
            FailureKind::Usage => "usage",
            FailureKind::NotFound => "not_found",
            FailureKind::Exists => "exists",
            FailureKind::Unreachable => "unreachable",
            FailureKind::Refused => "refused",
            FailureKind::Occupied => "occupied",
            FailureKind::Unhealthy => "unhealthy",
            FailureKind::Damaged => "damaged",
            FailureKind::Denied => "denied",
        }
    }
}

/// The error of a failed command: category, message and optional hint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// Machine-readable category of the failure; determines the exit code.
    pub kind: FailureKind,
    /// Human-readable message that names the failed operation and its object.
    pub message: String,
    /// Advice to the user on how to proceed.
    pub hint: Option<String>,
}

impl Failure {
    /// Creates a failure without a hint.
    pub fn new(kind: FailureKind, what: impl Into<String>) -> Failure {
        Failure {
            kind,
            message: what.into(),
            hint: None,
        }
    }

    /// Creates a failure of kind [`FailureKind::Usage`].
    pub fn usage(what: impl Into<String>) -> Failure {
        Failure::new(FailureKind::Usage, what)
    }

    /// Creates a failure of kind [`FailureKind::Failed`].
    pub fn failed(what: impl Into<String>) -> Failure {
        Failure::new(FailureKind::Failed, what)
    }

    /// Creates the failure for an I/O error while writing the file at `path`.
    pub fn unwritable(path: &std::path::Path, error: &std::io::Error) -> Failure {
        Failure::failed(format!("can't write {}: {error}", path.display()))
    }

    /// Creates the failure for a configured file that can't be read because of `cause`. A fault of the host is no usage
    /// error, because systemd does not restart a service after one.
    pub fn unreadable(what: impl Into<String>, cause: &std::io::Error) -> Failure {
        match cairn_wire::file_system::is_transient(cause) {
            true => Failure::failed(what),
            false => Failure::usage(what),
        }
    }

    /// Sets the hint that advises the user how to proceed.
    pub fn hint(self, hint: impl Into<String>) -> Failure {
        Failure {
            hint: Some(hint.into()),
            ..self
        }
    }

    /// Appends the sentence `more` to the failure's hint.
    pub fn add_hint(self, more: String) -> Failure {
        let first = self.hint.as_ref().map(|hint| format!("{hint} ")).unwrap_or_default();
        self.hint(first + &more)
    }

    /// Converts an error or timeout of a metadata request into a failure. `doing` describes the attempted operation;
    /// `endpoints` are the servers that were tried.
    pub fn of_meta(doing: &str, endpoints: &[String], error: &ClientError) -> Failure {
        let kind = kind_of(error.code);
        let tried = endpoints.join(", ");
        match error.code {
            Code::Unreachable => Failure::new(
                kind,
                format!("can't {doing}: no metadata server is reachable ({tried})"),
            )
            .hint(format!("{}\n  {OTHER_CLUSTER}", error.message)),
            Code::Timeout | Code::NotReady | Code::NotLeader | Code::Busy => {
                let unknown = if error.outcome_unknown {
                    "; the operation may still have taken effect: check before you retry"
                } else {
                    ""
                };
                Failure::new(
                    kind,
                    format!("can't {doing}: the request to the metadata servers ({tried}) timed out{unknown}"),
                )
                .hint(match error.code {
                    Code::NotLeader | Code::NotReady => format!("The metadata servers have no leader: {MAJORITY}"),
                    _ => format!("{}\n  Run `cairn status` to see which servers are down.", error.message),
                })
            }
            _ if error.is_access_error() => Failure::new(kind, &error.message),
            _ => Failure::new(kind, format!("can't {doing}: {error}")),
        }
    }

    /// Converts the failure that the cluster reports for a job. `job` is the job's human-readable name.
    pub fn of_job(job: &str, failure: &cairn_api::admin::JobFailure) -> Failure {
        Failure::new(
            kind_of(failure.known_code()),
            format!("{job} failed: {} ({})", failure.message, failure.code),
        )
    }

    /// Returns the failure as a JSON object, for machine-readable output.
    pub fn to_json(&self) -> serde_json::Value {
        json!({ "error": { "kind": self.kind.name(), "message": self.message, "hint": self.hint } })
    }
}

/// Hint text that explains that the metadata servers need a quorum.
const MAJORITY: &str = "a majority of them must be running and able to reach each other. Run `cairn status` to see \
     which are down. Running guests continue only if their hosts can reach the storage nodes.";
const OTHER_CLUSTER: &str = "Check that the cluster is running. Start a local one with `cairn dev`, or select \
    another one with --credential or --config.";

fn kind_of(code: Code) -> FailureKind {
    match code {
        Code::InvalidArgument | Code::InvalidName | Code::InvalidSize | Code::InvalidMember => FailureKind::Usage,
        Code::VolumeNotFound
        | Code::SnapshotNotFound
        | Code::BackupNotFound
        | Code::JobNotFound
        | Code::MirrorNotFound
        | Code::DeviceNotFound
        | Code::NodeNotFound
        | Code::HostNotFound
        | Code::ExportNotFound
        | Code::ProfileNotFound
        | Code::ReceiverNotFound
        | Code::TenantNotFound
        | Code::PrincipalNotFound => FailureKind::NotFound,
        Code::NameTaken => FailureKind::Exists,
        Code::BackupDamaged | Code::PointDamaged => FailureKind::Damaged,
        Code::StoreDenied => FailureKind::Denied,
        Code::StoreUnreachable | Code::PeerUnreachable | Code::DeliveryFailed => FailureKind::Unreachable,
        Code::Unreachable | Code::Timeout | Code::NotLeader | Code::NotReady | Code::Busy => FailureKind::Unreachable,
        Code::VolumeAttached
        | Code::Checked
        | Code::HasClones
        | Code::StoreMissing
        | Code::StoreBehind
        | Code::StoreFull
        | Code::StoreFormat
        | Code::StoreRefused
        | Code::SeriesTakenOver
        | Code::SeriesInUse
        | Code::BackupInUse
        | Code::BackupArchived
        | Code::WouldDelete
        | Code::NoMover
        | Code::IsFollower
        | Code::NotPrimary
        | Code::SwitchoverRefused
        | Code::PeerInvalid
        | Code::PeerRefused
        | Code::SnapshotInUse
        | Code::SnapshotLocked
        | Code::PrivateOrigin
        | Code::TenantInUse
        | Code::QuotaExceeded
        | Code::NoSpace
        | Code::FloorTooHigh
        | Code::ProfileInUse
        | Code::Overcommitted
        | Code::TooDeep
        | Code::NotAtOneInstant
        | Code::GroupWaits
        | Code::StaleNumber
        | Code::StaleTable
        | Code::MarkUnusable
        | Code::LostDisk
        | Code::NotEnoughDevices
        | Code::HoldsReplicas
        | Code::WouldStop
        | Code::Recovering
        | Code::MetadataBehind
        | Code::NotRecovering
        | Code::Superseded
        | Code::TooMany
        | Code::ExportUp
        | Code::StaleGeneration
        | Code::StaleEpoch
        | Code::StaleKey
        | Code::KeyUnavailable
        | Code::DeviceElsewhere
        | Code::DeviceSuperseded
        | Code::ForeignDevice
        | Code::NodeSuperseded
        | Code::Duplicate
        | Code::MemberChangePending
        | Code::MemberNeeded
        | Code::KeyNotUsed
        | Code::FeatureLevel => FailureKind::Refused,
        Code::Unauthenticated | Code::Denied | Code::ForeignCluster | Code::Impostor => FailureKind::Denied,
        _ => FailureKind::Failed,
    }
}

impl From<cairn_backup::Error> for Failure {
    fn from(cairn_backup::Error { kind, what, hint }: cairn_backup::Error) -> Failure {
        use cairn_backup::ErrorKind;
        let kind = match kind {
            ErrorKind::Failed => FailureKind::Failed,
            ErrorKind::Usage => FailureKind::Usage,
            ErrorKind::NotFound => FailureKind::NotFound,
            ErrorKind::Exists => FailureKind::Exists,
            ErrorKind::Unreachable => FailureKind::Unreachable,
            ErrorKind::Refused
            | ErrorKind::StoreMissing
            | ErrorKind::StoreBehind
            | ErrorKind::StoreFull
            | ErrorKind::Archived
            | ErrorKind::WrongKek
            | ErrorKind::UnsupportedFormat
            | ErrorKind::TakenOver
            | ErrorKind::Superseded => FailureKind::Refused,
            ErrorKind::Damaged => FailureKind::Damaged,
            ErrorKind::Denied => FailureKind::Denied,
        };
        Failure {
            kind,
            message: what,
            hint,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cairn: {}", self.message)?;
        match &self.hint {
            Some(hint) => write!(f, "\n  {hint}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Failure {}

impl From<SecretError> for Failure {
    fn from(error: SecretError) -> Failure {
        match error {
            SecretError::Unreadable(_, ref source) => Failure::unreadable(error.to_string(), source),
            SecretError::Refused { what, hint } => Failure::usage(what).hint(hint),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_error_maps_to_failure_kind_and_message() {
        let error = |code, message: &str| ClientError {
            code,
            message: message.to_string(),
            outcome_unknown: false,
        };
        let endpoints = ["a:1".to_string(), "b:2".to_string()];
        let failure = Failure::of_meta(
            "create volume `demo`",
            &endpoints,
            &error(Code::NameTaken, "another volume is named `demo`: choose another name"),
        );
        assert_eq!(failure.kind.exit_code(), 4);
        assert_eq!(
            failure.to_string(),
            "cairn: can't create volume `demo`: another volume is named `demo`: choose another name"
        );
        let failure = Failure::of_meta("list volumes", &endpoints, &error(Code::Unreachable, "no one answers."));
        assert_eq!(failure.kind.exit_code(), 5);
        let text = failure.to_string();
        assert!(
            text.starts_with(
                "cairn: can't list volumes: no metadata server is reachable (a:1, b:2)\n  no one answers."
            )
        );
        assert_eq!(failure.to_json()["error"]["kind"], "unreachable");
    }

    #[test]
    fn every_kind_has_its_own_code_and_name() {
        use FailureKind::*;
        let kinds = [
            Failed,
            Usage,
            NotFound,
            Exists,
            Unreachable,
            Refused,
            Occupied,
            Unhealthy,
            Damaged,
            Denied,
        ];
        for (i, kind) in kinds.iter().enumerate() {
            assert_eq!(usize::from(kind.exit_code()), i + 1);
            assert!(kinds.iter().all(|other| other == kind || other.name() != kind.name()));
        }
    }
}
