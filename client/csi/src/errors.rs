//! The specification's codes, with words.

use cairn_api::{ClientError, Code};
use tonic::{Response, Status};

/// The result of a call.
pub type Answer<T> = Result<Response<T>, Status>;

/// `INVALID_ARGUMENT` for a field that the specification requires.
pub fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("the request lacks `{field}`"))
}

/// The text of a required field.
///
/// # Errors
/// It is empty.
pub fn required<'a>(field: &str, text: &'a str) -> Result<&'a str, Status> {
    if text.is_empty() { Err(missing(field)) } else { Ok(text) }
}

/// What the metadata servers said, or that they said nothing.
pub fn of_meta(error: ClientError) -> Status {
    let code = match error.code {
        // After any other code, a caller may conclude that nothing was made, and never clean up.
        _ if error.outcome_unknown => tonic::Code::Unavailable,
        Code::InvalidSize => tonic::Code::OutOfRange,
        // `NOT_FOUND` would speak of the volume or its source. These are parameters.
        Code::ProfileNotFound | Code::TenantNotFound => tonic::Code::InvalidArgument,
        Code::NotEnoughDevices => tonic::Code::ResourceExhausted,
        code => code.grpc(),
    };
    Status::new(code, error.message)
}
