//! Helpers that build the gRPC status codes required by the CSI specification, with readable messages.

use cairn_api::{ClientError, Code};
use tonic::{Response, Status};

/// Result of a CSI gRPC call.
pub type RpcResult<T> = Result<Response<T>, Status>;

/// Returns an `INVALID_ARGUMENT` status saying that the required `field` is missing.
pub fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("the required field `{field}` is missing from the request"))
}

/// Returns `text`, the value of the required request field `field`, after checking that it is not empty.
///
/// # Errors
/// `INVALID_ARGUMENT` if `text` is empty.
pub fn required<'a>(field: &str, text: &'a str) -> Result<&'a str, Status> {
    if text.is_empty() { Err(missing(field)) } else { Ok(text) }
}

/// Prepares `status` for the events of a claim or pod. Their reader has no credential for Cairn, so a message that
/// advises a command or one of its flags must say who can follow that advice.
pub fn for_platform_user(status: Status) -> Status {
    let message = status.message();
    if !message.contains("cairn ") || message.contains("administrator") {
        return status;
    }
    let message = format!("{message} (`cairn` commands are for the storage administrator)");
    Status::new(status.code(), message)
}

/// Converts an error or timeout of a metadata server request into a gRPC status.
pub fn from_meta_error(error: ClientError) -> Status {
    let code = match error.code {
        // With any other code, the caller may conclude that nothing was created and never clean up.
        _ if error.outcome_unknown => tonic::Code::Unavailable,
        Code::InvalidSize => tonic::Code::OutOfRange,
        // `NOT_FOUND` would refer to the volume or its source, whereas these are storage class parameters.
        Code::ProfileNotFound | Code::TenantNotFound => tonic::Code::InvalidArgument,
        Code::NotEnoughDevices => tonic::Code::ResourceExhausted,
        code => code.grpc(),
    };
    Status::new(code, error.message)
}
