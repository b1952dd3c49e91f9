//! The HTTP layer beneath the `object_store` crate. It limits the size of each response and preserves the server's
//! error code. `object_store` discards that code, which makes a missing bucket look like a missing object.

use std::iter;
use std::path::Path;

use cairn_backup::{Error, ErrorKind, Result, async_trait};
use http::StatusCode;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::Certificate;
use tokio_stream::StreamExt as _;

use super::refusal::ErrorResponse;
use crate::limits::{CONNECT_TIMEOUT, MESSAGE_CHARS_MAX, RESPONSE_BYTES_MAX};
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
        let builder = reqwest::Client::builder()
            // A redirect would let the server send requests, with their bodies and session token, to any address that
            // this host can reach.
            .redirect(reqwest::redirect::Policy::none())
            .user_agent("cairn")
            .connect_timeout(CONNECT_TIMEOUT)
            .http1_only()
            .https_only(!is_plain);
        let client = match ca_file {
            Some(path) => builder.tls_certs_only(certificates(path)?),
            None if is_plain => builder.tls_certs_only([]),
            None => builder,
        };
        let client = client.build().map(HttpClient::new);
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
        // The text may come from the server, which must not be able to forge log lines or control a terminal.
        let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
        printable.take(MESSAGE_CHARS_MAX).collect()
    }

    fn find<E: std::error::Error + 'static>(&self) -> Option<&E> {
        self.chain().find_map(|error| error.downcast_ref())
    }

    fn chain(&self) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
        let first: &(dyn std::error::Error + 'static) = &*self.0;
        iter::successors(Some(first), |&error| error.source())
    }
}
