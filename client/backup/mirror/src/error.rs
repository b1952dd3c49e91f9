//! The error type of rounds, probes and responses.

use std::fmt::Display;

use cairn_api::limits::JOB_TEXT_BYTES_MAX;
use cairn_api::{ClientError, Code, FreeText, admin};

/// Result type used throughout this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure of the local cluster, the link or the peer.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The stable code of the failure.
    pub code: Code,
    /// A description for the operator, with the next step if there is one.
    pub message: String,
}

impl Error {
    /// Creates an error.
    pub fn new(code: Code, message: impl Into<String>) -> Error {
        Error {
            code,
            message: message.into(),
        }
    }

    /// Creates the error for a message of the peer that violates the protocol in the named `part`.
    pub fn invalid(part: impl Display) -> Error {
        let message = format!("invalid {part} in the mirror protocol: check the versions and the logs of both movers");
        Error::new(Code::PeerInvalid, message)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        Error::new(error.code, error.message)
    }
}

impl From<Error> for admin::JobFailure {
    fn from(error: Error) -> admin::JobFailure {
        admin::JobFailure::new(
            error.code,
            FreeText(&error.message).truncate(JOB_TEXT_BYTES_MAX).to_line(),
        )
    }
}

/// Fails with [`Error::invalid`] unless `is_valid`.
pub(crate) fn ensure(is_valid: bool, part: &str) -> Result<()> {
    if is_valid { Ok(()) } else { Err(Error::invalid(part)) }
}
