//! The error type of backup, restore and maintenance jobs.

use std::fmt::Display;

use cairn_proto::level::{FEATURE_LEVEL, Level, LevelError};

use crate::limits::{FORMAT, SHOWN_MAX};

/// Result type used throughout this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The advice for [`ErrorKind::Archived`].
pub const ARCHIVED_HINT: &str = "Ask the provider to restore the objects from the archive, and try again when it has. \
     Then remove the bucket's lifecycle rule.";

/// Category of a backup job's failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    /// A failure that fits no other category.
    Failed,
    /// The request is invalid.
    Usage,
    /// The backup, or the series (all backups of one volume), does not exist.
    NotFound,
    /// The name is already in use, or the location for a new store is not empty.
    Exists,
    /// The store or the volume did not respond.
    Unreachable,
    /// The operation is not possible in the current state.
    Refused,
    /// The location holds no store, or a different store than expected (BK9).
    StoreMissing,
    /// The store has lost data: it lacks a change to the volume's backups that is known to have been committed (BK9).
    StoreBehind,
    /// The store has no space left, or its quota is used up.
    StoreFull,
    /// None of the available key-encryption keys opens the store.
    WrongKek,
    /// The data was written by another version of Cairn, in a format that this version cannot read.
    UnsupportedFormat,
    /// The backup series (the backup history of one volume) has been taken over by another volume, which alone may add
    /// backups to it (BK14).
    TakenOver,
    /// Another job has since started to change the same volume's backups, and supersedes this job (BK2).
    Superseded,
    /// An object is missing, modified, truncated or swapped, or a backup lacks blocks that the cluster could not read
    /// when it was made.
    Damaged,
    /// An object is in an archive storage class, from which the store serves no reads. It is not damaged (BI6).
    Archived,
    /// The store rejected the credentials.
    Denied,
}

impl ErrorKind {
    /// Returns the stable, machine-readable name of this error kind.
    pub fn name(self) -> &'static str {
        match self {
            ErrorKind::Failed => "failed",
            ErrorKind::Usage => "usage",
            ErrorKind::NotFound => "not-found",
            ErrorKind::Exists => "exists",
            ErrorKind::Unreachable => "unreachable",
            ErrorKind::Refused => "refused",
            ErrorKind::StoreMissing => "store-missing",
            ErrorKind::StoreBehind => "store-behind",
            ErrorKind::StoreFull => "store-full",
            ErrorKind::WrongKek => "wrong-kek",
            ErrorKind::UnsupportedFormat => "unsupported-format",
            ErrorKind::TakenOver => "series-taken-over",
            ErrorKind::Superseded => "overtaken",
            ErrorKind::Damaged => "backup-damaged",
            ErrorKind::Archived => "backup-archived",
            ErrorKind::Denied => "denied",
        }
    }
}

/// Error from a backup, restore or maintenance job.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what}")]
pub struct Error {
    /// Machine-readable category of the error.
    pub kind: ErrorKind,
    /// Human-readable description of the failure and the object that it concerns.
    pub what: String,
    /// Suggested next step for the user, if any.
    pub hint: Option<String>,
}

impl Error {
    /// Creates an error without a hint.
    pub fn new(kind: ErrorKind, what: impl Into<String>) -> Error {
        Error {
            kind,
            what: what.into(),
            hint: None,
        }
    }

    /// Adds a suggested next step for the user.
    pub fn hint(mut self, hint: impl Into<String>) -> Error {
        self.hint = Some(hint.into());
        self
    }

    /// Creates an error whose message includes the name of its kind, so that users can look it up in the guide.
    pub(crate) fn with_code(kind: ErrorKind, what: impl Display) -> Error {
        Error::new(kind, format!("{what} ({})", kind.name()))
    }

    /// Returns whether the error says nothing about the other series of the store, so that a job can go on with them.
    pub fn concerns_one_series(&self) -> bool {
        matches!(
            self.kind,
            ErrorKind::Damaged | ErrorKind::Archived | ErrorKind::UnsupportedFormat
        )
    }

    /// Returns whether this failure of a read may be a fault of that one object, such as an I/O error or a missing
    /// permission.
    pub(crate) fn may_concern_one_object(&self) -> bool {
        matches!(self.kind, ErrorKind::Failed | ErrorKind::Denied | ErrorKind::Refused)
    }

    /// Creates the error for the archived object `name`.
    pub(crate) fn archived(name: &str) -> Error {
        let what = format!("the backup is archived: object {name} is in a storage class that can't be read directly");
        Error::with_code(ErrorKind::Archived, what).hint(ARCHIVED_HINT)
    }

    /// Creates the error for a store whose `format` is below the baseline.
    pub(crate) fn earlier_build(format: u32) -> Error {
        let error = LevelError {
            program: FEATURE_LEVEL,
            found: Level(format),
            subject: "the backup store".to_string(),
        };
        Error::new(ErrorKind::UnsupportedFormat, error.to_string())
            .hint("For new backups, create a store in an empty prefix or directory.")
    }

    pub(crate) fn newer_format(object: &str, format: u64) -> Error {
        let what =
            format!("{object} has format version {format}, but this Cairn release only reads versions up to {FORMAT}");
        Error::new(ErrorKind::UnsupportedFormat, what)
            .hint(format!("Upgrade to a version with feature level {format} or higher."))
    }
}

/// Joins the first few `items` for an error message, appending "and more" if some are omitted.
pub(crate) fn join_truncated(items: impl IntoIterator<Item = impl Display>) -> String {
    let mut shown: Vec<String> = items
        .into_iter()
        .take(SHOWN_MAX + 1)
        .map(|item| item.to_string())
        .collect();
    if let Some(further) = shown.get_mut(SHOWN_MAX) {
        *further = "and more".to_string();
    }
    shown.join(", ")
}
