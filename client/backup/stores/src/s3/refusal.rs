//! The error responses of S3 servers, and the advice for each. Servers use status 403 for many causes that have nothing
//! to do with the secret, so the advice depends on the error code.

use std::fmt;

use cairn_backup::{ARCHIVED_HINT, ErrorKind};
use http::StatusCode;
use serde::Deserialize;

use crate::FULL_HINT;

/// An S3 error response, reduced to its status, code and message. The rest is dropped because it may echo the request,
/// including its session token.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ErrorResponse {
    #[serde(skip)]
    pub(super) status: StatusCode,
    pub(super) code: String,
    pub(super) message: String,
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.code {
            "" => write!(f, "the server returned HTTP status {}", self.status),
            code => write!(f, "the server returned {code}: {}", self.message),
        }
    }
}

impl std::error::Error for ErrorResponse {}

impl ErrorResponse {
    /// Returns the kind of the error, and a hint.
    pub(super) fn classify(&self) -> (ErrorKind, &'static str) {
        self.by_code().unwrap_or_else(|| self.by_status())
    }

    fn by_code(&self) -> Option<(ErrorKind, &'static str)> {
        let message = self.message.to_lowercase();
        let mentions = |texts: &[&str]| texts.iter().any(|text| message.contains(text));
        let virtual_host = "This server needs the bucket in the host name: set `addressing = \"virtual\"`, or pass \
                            `--addressing virtual`.";
        let signature = "Check the secret access key, and that no proxy changes the requests.";
        Some(match &*self.code {
            "NoSuchBucket" => (ErrorKind::StoreMissing, "Check the URL. Cairn does not create buckets."),
            "SecondLevelDomainForbidden" | "PathStyleDomainForbidden" | "VirtualHostDomainRequired" => {
                (ErrorKind::Usage, virtual_host)
            }
            _ if mentions(&["virtual host", "virtual-host"]) => (ErrorKind::Usage, virtual_host),
            "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded" | "XMinioStorageFull" | "InsufficientStorageSpace" => {
                (ErrorKind::StoreFull, FULL_HINT)
            }
            // Garage and Backblaze report these causes as `AccessDenied`.
            "AccessDenied" if mentions(&["quota is reached", "storage cap"]) => (ErrorKind::StoreFull, FULL_HINT),
            "AccessDenied" if mentions(&["invalid signature"]) => (ErrorKind::Denied, signature),
            "SignatureDoesNotMatch" => (ErrorKind::Denied, signature),
            "AccessDenied" => (
                ErrorKind::Denied,
                "Check that the permissions of the access key and the bucket's policy allow this request.",
            ),
            "InvalidAccessKeyId" => (
                ErrorKind::Denied,
                "Check the access key id, and that it belongs to this endpoint.",
            ),
            "ExpiredToken" | "InvalidToken" => (ErrorKind::Denied, "Renew the session token."),
            "RequestTimeTooSkewed" => (ErrorKind::Denied, "Synchronize this host's clock."),
            "AccountProblem" | "AllAccessDisabled" | "NotSignedUp" | "UserDisable" | "UserSuspended" => (
                ErrorKind::Denied,
                "The provider has disabled the account or the bucket. Check the billing, or contact the provider.",
            ),
            "InvalidObjectState" => (ErrorKind::Archived, ARCHIVED_HINT),
            "AuthorizationHeaderMalformed" => (ErrorKind::Usage, "Check the region and the endpoint."),
            "RequestTimeout" | "IncompleteBody" | "OperationAborted" => (ErrorKind::Unreachable, ""),
            _ => return None,
        })
    }

    fn by_status(&self) -> (ErrorKind, &'static str) {
        match self.status.as_u16() {
            300..=399 => (
                ErrorKind::Usage,
                "Cairn does not follow redirects. Check the region and the endpoint.",
            ),
            401 | 403 if self.code.is_empty() => (
                ErrorKind::Denied,
                "The response has no S3 error code. Check the endpoint, and any proxy or firewall in front of it.",
            ),
            401 | 403 => (
                ErrorKind::Denied,
                "Look up this error code in the provider's documentation.",
            ),
            408 | 429 | 500 | 502..=504 => (ErrorKind::Unreachable, ""),
            507 => (ErrorKind::StoreFull, FULL_HINT),
            _ => (ErrorKind::Failed, "Check the endpoint, and the server's log."),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_of_status_403_has_its_own_advice() {
        for (code, message, kind, advice) in [
            ("SecondLevelDomainForbidden", "", ErrorKind::Usage, "addressing"),
            (
                "InvalidRequest",
                "Use virtual hosted style",
                ErrorKind::Usage,
                "addressing",
            ),
            ("QuotaExceeded", "", ErrorKind::StoreFull, "--grace"),
            (
                "AccessDenied",
                "Bucket size quota is reached",
                ErrorKind::StoreFull,
                "--grace",
            ),
            ("AccessDenied", "", ErrorKind::Denied, "policy"),
            ("SignatureDoesNotMatch", "", ErrorKind::Denied, "secret"),
            ("InvalidAccessKeyId", "", ErrorKind::Denied, "key id"),
            ("InvalidObjectState", "", ErrorKind::Archived, "archive"),
            ("UserSuspended", "", ErrorKind::Denied, "billing"),
            ("", "", ErrorKind::Denied, "proxy"),
        ] {
            let response = ErrorResponse {
                status: StatusCode::FORBIDDEN,
                code: code.into(),
                message: message.into(),
            };
            let (found, hint) = response.classify();
            assert!(found == kind && hint.contains(advice), "{code}: {found:?} {hint}");
            assert_eq!(hint.contains("secret"), advice == "secret", "{code}");
        }
    }
}
