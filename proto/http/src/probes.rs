//! The port for the liveness and readiness probes of an orchestrator. A kubelet can't present a secret, so this port
//! has neither TLS nor a token, and its responses must not name a volume or a device.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use cairn_trust::rustls::ServerConfig;
use tokio::net::TcpListener;

use crate::connection::{Policy, serve_routes};
use crate::limits::{BIND_PAUSE, RESPONSE_TIMEOUT};

/// The checks behind the probe port. Each must not block, and returns the reason if it fails.
#[derive(Clone, Copy, Debug)]
pub struct Probes {
    /// `GET /livez`: fails if the process should be restarted.
    pub liveness: fn() -> Result<(), &'static str>,
    /// `GET /readyz`: fails while the process does not do its job yet.
    pub readiness: fn() -> Result<(), &'static str>,
    /// Whether the port also serves `GET /metrics`. Only for a process whose metrics contain no names.
    pub has_public_metrics: bool,
}

/// Serves `probes` on `address` forever. A failed check gets the status 503. Retries an address that can't be bound.
pub async fn serve_probes(address: SocketAddr, probes: Probes) {
    let mut is_logged = false;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) if !is_logged => tracing::warn!("can't serve probes on {address} ({error}); retrying"),
            Err(_) => {}
        }
        is_logged = true;
        tokio::time::sleep(BIND_PAUSE).await;
    };
    let address = listener.local_addr().unwrap_or(address);
    tracing::info!("serving probes on http://{address}/livez and /readyz");
    let route = |check: fn() -> Result<(), &'static str>| {
        get(move || async move {
            match check() {
                Ok(()) => (StatusCode::OK, "ok\n".to_string()),
                Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
            }
        })
    };
    let base = match crate::recorder() {
        Ok(registry) if probes.has_public_metrics => crate::routes(registry),
        _ => Router::new(),
    };
    let routes = base
        .route("/livez", route(probes.liveness))
        .route("/readyz", route(probes.readiness));
    serve_routes(listener, Unauthenticated, routes).await;
}

struct Unauthenticated;

impl Policy for Unauthenticated {
    const RESPONSE_TIMEOUT: Duration = RESPONSE_TIMEOUT;

    fn tls(&self) -> Option<Arc<ServerConfig>> {
        None
    }

    async fn admit(&self, request: Request, _: SocketAddr) -> Result<Request, Response> {
        Ok(request)
    }

    fn refuse_plain(&self, _: SocketAddr) -> Response {
        StatusCode::BAD_REQUEST.into_response()
    }
}
