//! Job failures in the form reported to the metadata leader: an error code and a message.

use cairn_api::limits::JOB_TEXT_BYTES_MAX;
use cairn_api::{ClientError, Code, admin};
use cairn_backup::{Error, ErrorKind};
use cairn_client::driver::OpenError;

#[derive(Clone, Debug)]
pub(crate) struct JobError {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl JobError {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> JobError {
        JobError {
            code,
            message: message.into(),
        }
    }

    /// Returns whether the failure is a transient one of the cluster. `Retries` decides about failures of the store.
    pub(crate) fn is_retryable(&self) -> bool {
        matches!(
            self.code,
            Code::Unreachable | Code::Timeout | Code::NotLeader | Code::NotReady | Code::Busy
        )
    }
}

/// Truncates `text` to the maximum length that the metadata leader stores.
pub(crate) fn truncate(mut text: String) -> String {
    let end = (0..=JOB_TEXT_BYTES_MAX).rev().find(|at| text.is_char_boundary(*at));
    text.truncate(end.unwrap_or(0));
    text
}

impl From<JobError> for admin::JobFailure {
    fn from(fault: JobError) -> admin::JobFailure {
        admin::JobFailure::new(fault.code, truncate(fault.message))
    }
}

impl From<ClientError> for JobError {
    fn from(error: ClientError) -> JobError {
        JobError::new(error.code, error.message)
    }
}

impl From<OpenError> for JobError {
    fn from(error: OpenError) -> JobError {
        let code = match error {
            OpenError::Unreachable(_) => Code::Unreachable,
            // The job has just found the disk by its id, so it has since been renamed or deleted. The next attempt
            // shows which.
            OpenError::NotFound(_) => Code::Busy,
            // A later round or an operator has fenced this round.
            OpenError::IsFollower(..) => Code::StaleGeneration,
            OpenError::KeyUnavailable(_) => Code::KeyUnavailable,
            _ => Code::JobFailed,
        };
        // The client's message may end with the code, which is appended again wherever a job's error is shown.
        let suffix = format!(" ({})", code.as_str());
        JobError::new(code, error.to_string().trim_end_matches(&suffix))
    }
}

impl From<Error> for JobError {
    fn from(error: Error) -> JobError {
        let code = match error.kind {
            ErrorKind::Failed => Code::JobFailed,
            ErrorKind::Usage => Code::InvalidArgument,
            ErrorKind::NotFound => Code::BackupNotFound,
            ErrorKind::Exists => Code::NameTaken,
            ErrorKind::Unreachable => Code::StoreUnreachable,
            ErrorKind::Refused => Code::StoreRefused,
            ErrorKind::StoreMissing => Code::StoreMissing,
            ErrorKind::StoreBehind => Code::StoreBehind,
            ErrorKind::StoreFull => Code::StoreFull,
            ErrorKind::WrongKek => Code::KeyUnavailable,
            ErrorKind::UnsupportedFormat => Code::StoreFormat,
            ErrorKind::TakenOver => Code::SeriesTakenOver,
            // A mover that has lost this job may start one more backup run before it notices, so retry.
            ErrorKind::Superseded => Code::Busy,
            ErrorKind::Damaged => Code::BackupDamaged,
            ErrorKind::Archived => Code::BackupArchived,
            ErrorKind::Denied => Code::StoreDenied,
        };
        match error.hint {
            Some(hint) => JobError::new(code, format!("{}. {hint}", error.what)),
            None => JobError::new(code, error.what),
        }
    }
}
