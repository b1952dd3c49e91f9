//! Accepts and authenticates HTTP connections. Each connection carries one request.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use cairn_trust::limits::UNAUTHENTICATED_BYTES_MAX;
use cairn_trust::rustls::ServerConfig;
use cairn_trust::tokio_rustls::TlsAcceptor;
use cairn_trust::{Identity, tls};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout};

use super::accept::accept_connections;
use super::limits::{REFUSAL_LOG_PERIOD, RESPONSE_TIMEOUT, RESPONSES_MAX};
use super::port::{HttpPort, Refusal};

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;

/// A connection with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Access policy of an HTTP port: its TLS settings and how it authenticates requests.
pub trait Policy: Send + Sync + 'static {
    /// Timeout for an accepted request, including the time the client takes to read the response.
    const RESPONSE_TIMEOUT: Duration;

    /// Returns the TLS configuration for a new connection, or `None` if the port uses plain HTTP.
    fn tls(&self) -> Option<Arc<ServerConfig>>;

    /// Authenticates an HTTP request from the client at `from`. Returns the request if it is accepted. Otherwise
    /// returns the error response, which is sent under the limits for unauthenticated peers.
    fn admit(&self, request: Request, from: SocketAddr) -> impl Future<Output = Result<Request, Response>> + Send;

    /// Returns the response for a client that sends plain HTTP to a TLS port.
    fn refuse_plain(&self, from: SocketAddr) -> Response;
}

/// State shared by all connections of a port.
struct Shared<P> {
    policy: P,
    response_permits: Semaphore,
    routes: Router,
}

/// Serves `routes` on `listener` forever. Idle sockets cannot lock clients out, because a new connection evicts the
/// oldest unauthenticated one.
pub async fn serve_routes<P: Policy>(listener: TcpListener, policy: P, routes: Router) {
    let turns = Semaphore::new(RESPONSES_MAX);
    let shared = Arc::new(Shared {
        policy,
        response_permits: turns,
        routes,
    });
    let admit = |socket, from| shared.clone().admit(socket, from);
    let respond = |admitted: io::Result<Option<ResponseFuture>>| {
        if let Ok(Some(response)) = admitted {
            tokio::spawn(timeout(P::RESPONSE_TIMEOUT, response));
        }
    };
    match accept_connections(listener, admit, respond).await {}
}

/// Future that finishes serving a connection after its request has been accepted.
type ResponseFuture = std::pin::Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>;

impl<P: Policy> Shared<P> {
    /// Drives the connection until its request is accepted. A rejected client is sent its response here, and the result
    /// is `None`.
    async fn admit(self: Arc<Self>, socket: TcpStream, from: SocketAddr) -> io::Result<Option<ResponseFuture>> {
        let mut first = [0];
        socket.peek(&mut first).await?;
        let (reader, writer) = socket.into_split();
        let bounded = tokio::io::join(reader.take(UNAUTHENTICATED_BYTES_MAX as u64), writer);
        let (stream, lacks_tls): (Box<dyn Stream>, _) = match (self.policy.tls(), first) {
            (Some(config), [TLS_HANDSHAKE]) => (Box::new(TlsAcceptor::from(config).accept(bounded).await?), false),
            (config, _) => (Box::new(bounded), config.is_some()),
        };
        let accepted = Arc::new(Notify::new());
        let shared = self.clone();
        let notify = accepted.clone();
        let guard = middleware::from_fn(move |request: Request, next: Next| {
            let shared = shared.clone();
            let notify = notify.clone();
            async move {
                if lacks_tls {
                    return shared.policy.refuse_plain(from);
                }
                let request = match shared.policy.admit(request, from).await {
                    Ok(request) => request,
                    Err(response) => return response,
                };
                let _turn = shared.response_permits.acquire().await;
                notify.notify_one();
                next.run(request).await
            }
        });
        let service = TowerToHyperService::new(self.routes.clone().layer(guard));
        let connection = http1::Builder::new()
            .keep_alive(false)
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        let mut response: ResponseFuture = Box::pin(connection);
        tokio::select! {
            _ = &mut response => Ok(None),
            () = accepted.notified() => Ok(Some(response)),
        }
    }
}

/// Access policy of the metrics port: bearer token authentication.
pub(super) struct Bearer {
    port: HttpPort,
    identity: Identity,
    next_log: Mutex<Instant>,
}

impl Policy for Bearer {
    const RESPONSE_TIMEOUT: Duration = RESPONSE_TIMEOUT;

    fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.port
            .has_tls()
            .then(|| Arc::new(tls::server_config(&self.identity.key())))
    }

    async fn admit(&self, request: Request, from: SocketAddr) -> Result<Request, Response> {
        match self.port.check_headers(request.headers()) {
            Ok(()) => Ok(request),
            Err(refusal) => Err(self.refuse(from, refusal)),
        }
    }

    fn refuse_plain(&self, from: SocketAddr) -> Response {
        self.refuse(from, Refusal::NoTls)
    }
}

impl Bearer {
    pub(super) fn new(port: HttpPort, identity: Identity) -> Bearer {
        Bearer {
            port,
            identity,
            next_log: Mutex::new(Instant::now()),
        }
    }

    fn refuse(&self, from: SocketAddr, refusal: Refusal) -> Response {
        metrics::counter!("cairn_http_refused_total").increment(1);
        let mut next_log = self.next_log.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if now >= *next_log {
            *next_log = now + REFUSAL_LOG_PERIOD;
            tracing::warn!(%from, "HTTP request rejected: {}", refusal.message().trim_end());
        }
        refusal.into_response()
    }
}
