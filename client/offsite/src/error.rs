//! Why a job failed.

use std::fmt::Display;

use crate::limits::{FORMAT, SHOWN_MAX};

/// The result of all that this crate does.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Kinds of failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    /// Anything else.
    Failed,
    /// The request is wrong.
    Usage,
    /// There is no such series or backup.
    NotFound,
    /// The name is taken, or the place of a new store is not empty.
    Exists,
    /// The store or the volume did not answer.
    Unreachable,
    /// It can't be done as things are now.
    Refused,
    /// There is no store, or another one (BK9).
    StoreMissing,
    /// The log lacks a run that was confirmed (BK9).
    StoreBehind,
    /// No KEK opens the store.
    WrongKek,
    /// A newer Cairn has written it.
    NewerFormat,
    /// The series has another owner (BK14).
    TakenOver,
    /// A higher run has begun (BK2).
    Overtaken,
    /// An object is missing, changed, cut or swapped; or a backup has lost blocks.
    Damaged,
    /// The store refuses the credentials.
    Denied,
}

impl ErrorKind {
    /// The stable name.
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
            ErrorKind::WrongKek => "wrong-kek",
            ErrorKind::NewerFormat => "newer-format",
            ErrorKind::TakenOver => "series-taken-over",
            ErrorKind::Overtaken => "overtaken",
            ErrorKind::Damaged => "backup-damaged",
            ErrorKind::Denied => "denied",
        }
    }
}

/// Why a job failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what}")]
pub struct Error {
    /// For programs.
    pub kind: ErrorKind,
    /// What failed, and on what.
    pub what: String,
    /// What to do next.
    pub hint: Option<String>,
}

impl Error {
    /// An error without a hint.
    pub fn new(kind: ErrorKind, what: impl Into<String>) -> Error {
        Error {
            kind,
            what: what.into(),
            hint: None,
        }
    }

    /// With what to do next.
    pub fn hint(mut self, hint: impl Into<String>) -> Error {
        self.hint = Some(hint.into());
        self
    }

    /// An error whose message names its kind, so that a reader finds it in the guide.
    pub(crate) fn coded(kind: ErrorKind, what: impl Display) -> Error {
        Error::new(kind, format!("{what} ({})", kind.name()))
    }

    pub(crate) fn newer_format(object: &str, format: u64) -> Error {
        let what = format!("{object} has format {format}, and this version of Cairn reads up to format {FORMAT}");
        Error::new(ErrorKind::NewerFormat, what)
            .hint(format!("Upgrade to a version with feature level {format} or higher."))
    }
}

/// The first few of a list, for a message.
pub(crate) fn some_of(items: impl IntoIterator<Item = impl Display>) -> String {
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
