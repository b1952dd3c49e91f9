//! A minimal client of the Kubernetes API server, which authenticates with the service account of this pod.

use std::error::Error;
use std::sync::Arc;

use http_body_util::{BodyExt as _, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::limits::{API_RESPONSE_BYTES_MAX, API_SERVER_TIME_MAX};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The failure of a request to the API server.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The object, or its kind, does not exist.
    #[error("the API server has no {0}")]
    NotFound(String),
    /// The service account is not accepted, or lacks the permission.
    #[error("the API server has denied the request: {0}")]
    Denied(String),
    /// Any other failure, such as a timeout or a conflict. A change may have been applied.
    #[error("{0}")]
    Failed(String),
}

/// Returns the object or the list at `path`.
///
/// # Errors
/// See [`ApiError`].
pub async fn get(path: &str) -> Result<Value, ApiError> {
    request(Method::GET, path, None).await
}

/// Creates `object` in the collection at `path`.
///
/// # Errors
/// See [`ApiError`]. An object of that name must not exist.
pub async fn create(path: &str, object: &Value) -> Result<Value, ApiError> {
    request(Method::POST, path, Some(("application/json", object))).await
}

/// Replaces the object at `path`.
///
/// # Errors
/// See [`ApiError`]. The object must still have the `resourceVersion` that `object` names.
pub async fn replace(path: &str, object: &Value) -> Result<Value, ApiError> {
    request(Method::PUT, path, Some(("application/json", object))).await
}

/// Sets the fields of `object` at `path` by server-side apply, whether or not the object exists.
///
/// # Errors
/// See [`ApiError`].
pub async fn apply(path: &str, object: &Value) -> Result<Value, ApiError> {
    let path = format!("{path}?fieldManager=cairn&force=true");
    request(Method::PATCH, &path, Some(("application/apply-patch+yaml", object))).await
}

/// Returns the current token of this pod's service account, which the kubelet rotates.
///
/// # Errors
/// The pod has no service account.
pub fn token() -> Result<String, ApiError> {
    Ok(read("token")?.trim().to_string())
}

fn read(name: &str) -> Result<String, ApiError> {
    let path = format!("{SERVICE_ACCOUNT}/{name}");
    std::fs::read_to_string(&path).map_err(|error| ApiError::Failed(format!("{path}: {error}")))
}

async fn request(method: Method, path: &str, body: Option<(&str, &Value)>) -> Result<Value, ApiError> {
    let (status, response) = match tokio::time::timeout(API_SERVER_TIME_MAX, exchange(method, path, body)).await {
        Ok(Ok(exchanged)) => exchanged,
        Ok(Err(error)) => return Err(ApiError::Failed(error.to_string())),
        Err(_) => return Err(ApiError::Failed("the API server has not responded in time".to_string())),
    };
    let message = || response["message"].as_str().unwrap_or(path).to_string();
    match status {
        _ if status.is_success() && response.is_object() => Ok(response),
        StatusCode::NOT_FOUND => Err(ApiError::NotFound(path.to_string())),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(ApiError::Denied(message())),
        _ => Err(ApiError::Failed(format!(
            "the API server returned {status}: {}",
            message()
        ))),
    }
}

/// Sends one request on a new connection. A body that is not JSON is returned as `null`.
async fn exchange(
    method: Method,
    path: &str,
    body: Option<(&str, &Value)>,
) -> Result<(StatusCode, Value), Box<dyn Error + Send + Sync>> {
    let variable = |name: &str| std::env::var(name).map_err(|_| format!("{name} is not set: run this in a pod"));
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port: u16 = variable("KUBERNETES_SERVICE_PORT")?.parse()?;
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(read("ca.crt")?.as_bytes()).flatten());
    #[expect(deprecated, reason = "`ring` has no post-quantum key exchange")]
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect((host.as_str(), port)).await?;
    let name = ServerName::try_from(host)?;
    let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(tokio::time::timeout(API_SERVER_TIME_MAX, connection));
    let head = hyper::Request::builder()
        .method(method)
        .uri(path)
        .header(HOST, "kubernetes.default.svc")
        .header(AUTHORIZATION, format!("Bearer {}", token()?));
    let request = match body {
        Some((content_type, object)) => head.header(CONTENT_TYPE, content_type).body(object.to_string())?,
        None => head.body(String::new())?,
    };
    let response = sender.send_request(request).await?;
    let status = response.status();
    let body = Limited::new(response.into_body(), API_RESPONSE_BYTES_MAX)
        .collect()
        .await?;
    Ok((status, serde_json::from_slice(&body.to_bytes()).unwrap_or_default()))
}
