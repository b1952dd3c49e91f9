//! The HTTP layer beneath the `object_store` crate. It limits the size of each response and preserves the server's
//! error code. `object_store` discards that code, which makes a missing bucket look like a missing object.

use std::path::Path;
use std::{fmt, iter};

use cairn_backup::{Error, ErrorKind, Result, async_trait};
use http::StatusCode;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{Certificate, ClientOptions};
use serde::Deserialize;
use tokio_stream::StreamExt as _;

use crate::limits::{MESSAGE_CHARS_MAX, RESPONSE_BYTES_MAX};
use crate::settings::Address;

/// HTTP client for S3 requests. Copies made with `clone` share one connection pool.
#[derive(Clone, Debug)]
pub(super) struct Transport(HttpClient);

impl Transport {
    pub(super) fn new(address: &Address, ca_file: Option<&Path>) -> Result<Transport> {
        // `reqwest` uses the process-wide crypto provider. Installing it fails only if one is already installed.
        #[expect(deprecated, reason = "the other provider needs the C library aws-lc")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let is_plain = address.endpoint.starts_with("http:");
        let options = ClientOptions::new()
            .with_timeout_disabled()
            .with_allow_http(is_plain)
            .with_no_system_certificates(is_plain || ca_file.is_some());
        let roots = ca_file.map(certificates).transpose()?.into_iter().flatten();
        let client = ReqwestConnector::default().connect(&roots.fold(options, ClientOptions::with_root_certificate));
        client.map(Transport).map_err(|error| {
            Error::new(
                ErrorKind::Usage,
                format!("can't set up TLS: {}", AttemptError::from(error).cause()),
            )
            .hint("Install the ca-certificates package, or set `ca_file`.")
        })
    }
}

fn certificates(path: &Path) -> Result<Vec<Certificate>> {
    let wrong = |why: &str| Error::new(ErrorKind::Usage, format!("can't read {}: {why}", path.display()));
    let text = std::fs::read(path).map_err(|error| wrong(&error.to_string()))?;
    let found = Certificate::from_pem_bundle(&text)
        .ok()
        .filter(|found| !found.is_empty());
    found.ok_or_else(|| wrong("the file must contain certificates in PEM format"))
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        let header = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
        let requested = header("range").and_then(length_of);
        let token = header("x-amz-security-token").map(String::from);
        let (head, body) = self.0.execute(request).await?.into_parts();
        let bound = requested.unwrap_or(0).max(RESPONSE_BYTES_MAX);
        let reported = head
            .headers
            .get("content-length")
            .and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
        let mut pieces = body.bytes_stream();
        let mut bytes = Vec::with_capacity(reported.unwrap_or(0).min(bound) as usize);
        while let Some(piece) = pieces.try_next().await? {
            if (bytes.len() + piece.len()) as u64 > bound {
                return Err(HttpError::new_boxed(
                    HttpErrorKind::Decode,
                    "the response is too large".into(),
                ));
            }
            bytes.extend_from_slice(&piece);
        }
        let mut refusal = ErrorResponse::default();
        match head.status {
            // Some servers ignore the range of an empty object.
            StatusCode::OK if requested.is_some() && bytes.is_empty() => refusal.code = "InvalidRange".into(),
            status if status.is_success() => return Ok(HttpResponse::from_parts(head, bytes.into())),
            _ => refusal = quick_xml::de::from_reader(&*bytes).unwrap_or_default(),
        }
        refusal.status = head.status;
        if let Some(token) = token {
            refusal.message = refusal.message.replace(&token, "…");
        }
        Err(HttpError::new(HttpErrorKind::Unknown, refusal))
    }
}

fn length_of(range: &str) -> Option<u64> {
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    last.parse::<u64>()
        .ok()?
        .checked_sub(first.parse().ok()?)?
        .checked_add(1)
}

/// An S3 error response, reduced to its status, code and message. The rest is dropped because it may echo the request,
/// including its session token.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ErrorResponse {
    #[serde(skip)]
    status: StatusCode,
    code: String,
    message: String,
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
    fn classify(&self) -> (ErrorKind, &'static str) {
        match (&*self.code, self.status.as_u16()) {
            ("NoSuchBucket", _) => (ErrorKind::StoreMissing, "Check the URL. Cairn does not create buckets."),
            ("RequestTimeTooSkewed", _) => (ErrorKind::Denied, "Synchronize this host's clock."),
            ("AuthorizationHeaderMalformed", _) | (_, 301) => (ErrorKind::Usage, "Check the region and the endpoint."),
            ("ExpiredToken" | "InvalidToken", _) | (_, 401 | 403) => (
                ErrorKind::Denied,
                "Check the S3 credentials, their permissions, and this host's clock.",
            ),
            ("RequestTimeout" | "IncompleteBody" | "OperationAborted", _) | (_, 408 | 429 | 500 | 502..=504) => {
                (ErrorKind::Unreachable, "")
            }
            _ => (ErrorKind::Failed, "Check the endpoint, and the server's log."),
        }
    }
}

/// Error from a single attempt of an S3 request.
pub(super) struct AttemptError(Box<dyn std::error::Error + Send + Sync>);

impl<E: std::error::Error + Send + Sync + 'static> From<E> for AttemptError {
    fn from(error: E) -> AttemptError {
        AttemptError(Box::new(error))
    }
}

impl AttemptError {
    /// Returns whether the server rejected the request with the S3 error code `code`.
    pub(super) fn has_code(&self, code: &str) -> bool {
        self.find::<ErrorResponse>().is_some_and(|refusal| refusal.code == code)
    }

    pub(super) fn to_error(&self, url: &str, doing: &str) -> Error {
        if let Some(own) = self.find::<Error>() {
            return own.clone();
        }
        let (kind, hint) = match self.find::<ErrorResponse>() {
            Some(refusal) => refusal.classify(),
            None if self.find::<HttpError>().is_some() => (ErrorKind::Unreachable, ""),
            None => (ErrorKind::Failed, "Check that the endpoint is an S3 server."),
        };
        Error::new(kind, format!("{url}: can't {doing}: {}", self.cause())).hint(hint)
    }

    /// Returns the message of the innermost error. The outer errors only repeat it.
    pub(super) fn cause(&self) -> String {
        let text = self.chain().last().map(ToString::to_string).unwrap_or_default();
        text.chars().take(MESSAGE_CHARS_MAX).collect()
    }

    fn find<E: std::error::Error + 'static>(&self) -> Option<&E> {
        self.chain().find_map(|error| error.downcast_ref())
    }

    fn chain(&self) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
        let first: &(dyn std::error::Error + 'static) = &*self.0;
        iter::successors(Some(first), |&error| error.source())
    }
}
