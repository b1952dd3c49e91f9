//! The HTTP server that serves `GET /metrics` in every kind of Cairn process.
//!
//! Metrics reveal the names of volumes and devices, so every address except loopback requires TLS and a bearer token:
//! see [`HttpPort`].

mod accept;
pub mod catalog;
mod connection;
mod limits;
mod port;
mod probes;
mod registry;

use std::net::SocketAddr;
use std::sync::OnceLock;

pub use accept::accept_connections;
use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use cairn_api::impairments::{self, OptionalPart};
use cairn_trust::Identity;
pub use connection::{Policy, serve_routes};
pub use port::{HttpPort, TokenHash, header, is_loopback_host};
pub use probes::{Probes, serve_probes};
use registry::Registry;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// Error from starting the metrics endpoint.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    /// Another recorder of metrics is installed in this process.
    #[error("can't record metrics in this process: {0}")]
    Recorder(String),
}

/// A running metrics endpoint. Dropping the value stops the server but keeps the recorded metrics.
#[derive(Debug)]
pub struct MetricsServer {
    local_addr: SocketAddr,
    task: JoinHandle<()>,
}

impl MetricsServer {
    /// Returns the listening address, with the port that the OS assigned if port 0 was requested.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }
}

impl Drop for MetricsServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Starts recording this process's metrics and serves them at `/metrics`. TLS uses the newest key of `identity`. May be
/// called again for another address, because the recorder is shared. Must be called within a tokio runtime.
///
/// A process that serves VM disks must not stop because of its metrics. So if the address can't be bound, or the token
/// can't be read, the port stays closed, the failure is recorded as an impairment, and both are retried.
///
/// # Errors
/// A different metrics recorder is already installed.
pub async fn serve_metrics(port: HttpPort, identity: &Identity) -> Result<MetricsServer, MetricsError> {
    let registry = recorder()?;
    let mut opened = try_open(&port).await;
    let local_addr = opened.as_ref().map_or(port.address, |(_, address)| *address);
    let identity = identity.clone();
    let task = tokio::spawn(async move {
        let (listener, address) = loop {
            if let Some(opened) = opened {
                break opened;
            }
            tokio::time::sleep(limits::BIND_PAUSE).await;
            opened = try_open(&port).await;
        };
        let scheme = if port.has_tls() { "https" } else { "http" };
        tracing::info!("serving metrics on {scheme}://{address}/metrics");
        serve_routes(listener, connection::Bearer::new(port, identity), routes(registry)).await;
    });
    Ok(MetricsServer { local_addr, task })
}

/// Starts recording this process's metrics even if no port serves them, because support bundles include them.
///
/// # Errors
/// A different metrics recorder is already installed.
pub fn record_metrics(service: &'static str, version: &'static str) -> Result<(), MetricsError> {
    recorder()?;
    metrics::gauge!("cairn_build_info", "service" => service, "version" => version).set(1);
    Ok(())
}

/// Returns the current metrics in Prometheus text format, as served by `GET /metrics`.
pub fn metrics_text() -> String {
    recorder().map(|registry| registry.to_string()).unwrap_or_default()
}

fn routes(registry: Registry) -> Router {
    let format = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    let metrics = get(move || std::future::ready((format.clone(), registry.to_string())));
    Router::new()
        .route("/metrics", metrics)
        .fallback(async || (StatusCode::NOT_FOUND, "not found: metrics are at /metrics\n"))
}

/// Reads the token of `port`, binds its address, and records the outcome.
async fn try_open(port: &HttpPort) -> Option<(TcpListener, SocketAddr)> {
    let open = async {
        let reader = port.clone();
        let token = tokio::task::spawn_blocking(move || reader.read_token()).await?;
        token.map_err(std::io::Error::other)?;
        let listener = TcpListener::bind(port.address).await?;
        let address = listener.local_addr()?;
        Ok::<_, std::io::Error>((listener, address))
    };
    let opened = open.await;
    let describe = |error: &std::io::Error| {
        format!(
            "can't serve metrics on {} ({error}); the process keeps running and will retry the port",
            port.address
        )
    };
    impairments::record(OptionalPart::Metrics, opened.as_ref().map(|_| ()).map_err(describe));
    opened.ok()
}

fn recorder() -> Result<Registry, MetricsError> {
    static REGISTRY: OnceLock<Result<Registry, String>> = OnceLock::new();
    let registry = REGISTRY.get_or_init(|| {
        let registry = Registry::default();
        let installed = metrics::set_global_recorder(registry.clone());
        installed.map(|()| registry).map_err(|error| error.to_string())
    });
    registry.clone().map_err(MetricsError::Recorder)
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::ClusterId;
    use cairn_proto::keys::ClusterKey;
    use cairn_trust::limits::{UNAUTHENTICATED_BYTES_MAX, UNAUTHENTICATED_PER_ADDRESS_MAX};
    use cairn_trust::{Authority, Claims, Role};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    const REQUEST: &[u8] = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n";

    async fn serve(address: SocketAddr) -> Result<MetricsServer, MetricsError> {
        let authority = Authority::new(ClusterId([1; 16]), &ClusterKey([1; 32]));
        let identity = Identity::new(&authority.issue(&Claims::new("n", &[Role::Node]), &[]));
        serve_metrics(HttpPort::new(address, None).unwrap(), &identity).await
    }

    async fn send_request(address: SocketAddr, request: &[u8]) -> String {
        send_request_on(TcpStream::connect(address).await.unwrap(), request).await
    }

    /// The answer is empty if the server just closes the connection.
    async fn send_request_on(mut stream: TcpStream, request: &[u8]) -> String {
        stream.write_all(request).await.unwrap();
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response).await;
        response
    }

    #[tokio::test]
    async fn idle_sockets_block_no_client_and_oversized_request_gets_no_response() {
        let server = serve("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let mut idle = Vec::new();
        for _ in 0..UNAUTHENTICATED_PER_ADDRESS_MAX {
            idle.push(TcpStream::connect(server.local_addr()).await.unwrap());
        }
        assert!(
            send_request(server.local_addr(), REQUEST)
                .await
                .starts_with("HTTP/1.1 200")
        );
        assert_eq!(
            send_request_on(idle.remove(0), REQUEST).await,
            "",
            "the oldest lost its place"
        );
        assert!(
            send_request_on(idle.remove(0), REQUEST)
                .await
                .starts_with("HTTP/1.1 200")
        );
        let long = format!(
            "GET /metrics?{} HTTP/1.1\r\nHost: localhost\r\n\r\n",
            "x".repeat(UNAUTHENTICATED_BYTES_MAX)
        );
        assert_eq!(send_request(server.local_addr(), long.as_bytes()).await, "");
    }

    #[tokio::test]
    async fn metrics_are_served_and_garbage_closes_only_its_connection() {
        let server = serve("127.0.0.1:0".parse().unwrap()).await.unwrap();
        metrics::counter!("cairn_metrics_test_total").increment(3);
        let garbage = send_request(server.local_addr(), b"\x00\xff\r\n\r\n").await;
        assert!(garbage.starts_with("HTTP/1.1 400"), "{garbage}");
        let response = send_request(server.local_addr(), REQUEST).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.contains("cairn_metrics_test_total 3"), "{response}");
        assert!(serve(server.local_addr()).await.is_ok(), "it waits for the port");
    }
}
