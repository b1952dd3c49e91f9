//! Why a job has failed, as the leader hears it.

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

    /// Whether another attempt may succeed by itself. Requests to a store were repeated already.
    pub(crate) fn may_pass(&self) -> bool {
        matches!(
            self.code,
            Code::Unreachable | Code::Timeout | Code::NotLeader | Code::NotReady | Code::Busy
        )
    }
}

/// As much of a text as the leader keeps.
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
            // The job has just found it by its id, so it was renamed or deleted. The next attempt tells which.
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
            // A mover that has lost this job may begin one more run before it hears of that.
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
