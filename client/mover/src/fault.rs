//! Job failures in the form reported to the metadata leader: an error code and a message.

use cairn_api::limits::JOB_TEXT_BYTES_MAX;
use cairn_api::{ClientError, Code, admin};
use cairn_client::driver::OpenError;
use cairn_offsite::{Error, ErrorKind};

#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl Fault {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Fault {
        Fault {
            code,
            message: message.into(),
        }
    }

    /// Returns whether the failure is transient, so that the job should be retried. Store errors are not, because store
    /// requests have already been retried.
    pub(crate) fn may_pass(&self) -> bool {
        matches!(
            self.code,
            Code::Unreachable | Code::Timeout | Code::NotLeader | Code::NotReady | Code::Busy
        )
    }
}

/// Truncates `text` to the maximum length that the metadata leader stores.
pub(crate) fn shortened(mut text: String) -> String {
    let end = (0..=JOB_TEXT_BYTES_MAX).rev().find(|at| text.is_char_boundary(*at));
    text.truncate(end.unwrap_or(0));
    text
}

impl From<Fault> for admin::JobFailure {
    fn from(fault: Fault) -> admin::JobFailure {
        admin::JobFailure::new(fault.code, shortened(fault.message))
    }
}

impl From<ClientError> for Fault {
    fn from(error: ClientError) -> Fault {
        Fault::new(error.code, error.message)
    }
}

impl From<OpenError> for Fault {
    fn from(error: OpenError) -> Fault {
        let code = match error {
            OpenError::Unreachable(_) => Code::Unreachable,
            // The job has just found the disk by its id, so it has since been renamed or deleted. The next attempt
            // shows which.
            OpenError::NotFound(_) => Code::Busy,
            OpenError::KeyUnavailable(_) => Code::KeyUnavailable,
            _ => Code::JobFailed,
        };
        Fault::new(code, error.to_string())
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        let code = match error.kind {
            ErrorKind::Failed => Code::JobFailed,
            ErrorKind::Usage => Code::InvalidArgument,
            ErrorKind::NotFound => Code::BackupNotFound,
            ErrorKind::Exists => Code::NameTaken,
            ErrorKind::Unreachable => Code::StoreUnreachable,
            ErrorKind::Refused => Code::StoreRefused,
            ErrorKind::StoreMissing => Code::StoreMissing,
            ErrorKind::StoreBehind => Code::StoreBehind,
            ErrorKind::WrongKek => Code::KeyUnavailable,
            ErrorKind::NewerFormat => Code::StoreFormat,
            ErrorKind::TakenOver => Code::SeriesTakenOver,
            // A mover that has lost this job may start one more backup run before it notices, so retry.
            ErrorKind::Overtaken => Code::Busy,
            ErrorKind::Damaged => Code::BackupDamaged,
            ErrorKind::Denied => Code::StoreDenied,
        };
        match error.hint {
            Some(hint) => Fault::new(code, format!("{}. {hint}", error.what)),
            None => Fault::new(code, error.what),
        }
    }
}
