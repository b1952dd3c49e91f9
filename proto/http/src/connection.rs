//! The connections of the HTTP port. Each carries one request.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use axum::Router;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::IntoResponse as _;
use cairn_proto::collections::Map;
use cairn_trust::limits::{UNAUTHENTICATED_BYTES_MAX, UNAUTHENTICATED_TIMEOUT};
use cairn_trust::pending_connections::PendingConnections;
use cairn_trust::tokio_rustls::TlsAcceptor;
use cairn_trust::{Identity, tls};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::limits::{ACCEPT_PAUSE, ANSWER_TIMEOUT, ANSWERS_MAX, REFUSAL_LOG_PERIOD};
use super::port::{HttpPort, Refusal};

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;

/// A connection with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// What all connections of a port share.
struct Shared {
    port: HttpPort,
    identity: Identity,
    turns: Semaphore,
    next_log: Mutex<Instant>,
    routes: Router,
}

/// Serves the port for ever. Idle sockets keep nobody out, because a newcomer takes the place of the oldest
/// unauthenticated peer.
pub(super) async fn serve(listener: TcpListener, port: HttpPort, identity: Identity, routes: Router) {
    let shared = Arc::new(Shared {
        routes,
        port,
        identity,
        turns: Semaphore::new(ANSWERS_MAX),
        next_log: Mutex::new(Instant::now()),
    });
    let (mut unauthenticated_peers, mut pending_connections, mut handles) =
        (JoinSet::new(), PendingConnections::default(), Map::default());
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, from)) => {
                    let handle = unauthenticated_peers.spawn(timeout(UNAUTHENTICATED_TIMEOUT, shared.clone().admit(socket, from)));
                    let displaced = pending_connections.enter(handle.id(), from.ip());
                    handles.insert(handle.id(), handle);
                    if let Some(handle) = displaced.and_then(|id| handles.remove(&id)) {
                        handle.abort();
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "the metrics endpoint can't accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(ended) = unauthenticated_peers.join_next_with_id() => {
                let id = ended.as_ref().map_or_else(|error| error.id(), |(id, _)| *id);
                pending_connections.leave(&id);
                handles.remove(&id);
                if let Ok((_, Ok(Ok(Some(answer))))) = ended {
                    tokio::spawn(timeout(ANSWER_TIMEOUT, answer));
                }
            }
        }
    }
}

/// The rest of a connection whose request was accepted.
type Answer = std::pin::Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>;

impl Shared {
    /// Drives the connection until its request is accepted. A refused client gets its answer here.
    async fn admit(self: Arc<Shared>, socket: TcpStream, from: SocketAddr) -> io::Result<Option<Answer>> {
        let mut first = [0];
        socket.peek(&mut first).await?;
        let (reader, writer) = socket.into_split();
        let bounded = tokio::io::join(reader.take(UNAUTHENTICATED_BYTES_MAX as u64), writer);
        let (stream, transport): (Box<dyn Stream>, _) = match (self.port.has_tls(), first) {
            (true, [TLS_HANDSHAKE]) => {
                let acceptor = TlsAcceptor::from(Arc::new(tls::server_config(&self.identity.key())));
                (Box::new(acceptor.accept(bounded).await?), Ok(()))
            }
            (true, _) => (Box::new(bounded), Err(Refusal::NoTls)),
            (false, _) => (Box::new(bounded), Ok(())),
        };
        let (accepted, shared) = (Arc::new(Notify::new()), self.clone());
        let notify = accepted.clone();
        let guard = middleware::from_fn(move |request: Request, next: Next| {
            let (shared, notify) = (shared.clone(), notify.clone());
            async move {
                if let Err(refusal) = transport.and_then(|()| shared.port.judge(request.headers())) {
                    shared.note_refusal(from, refusal.message().trim_end());
                    return refusal.into_response();
                }
                let _turn = shared.turns.acquire().await;
                notify.notify_one();
                next.run(request).await
            }
        });
        let service = TowerToHyperService::new(self.routes.clone().layer(guard));
        let connection = http1::Builder::new()
            .keep_alive(false)
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service);
        let mut answer: Answer = Box::pin(connection);
        tokio::select! {
            _ = &mut answer => Ok(None),
            () = accepted.notified() => Ok(Some(answer)),
        }
    }

    fn note_refusal(&self, from: SocketAddr, words: &str) {
        metrics::counter!("cairn_http_refused_total").increment(1);
        let mut next_log = self.next_log.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if now >= *next_log {
            *next_log = now + REFUSAL_LOG_PERIOD;
            tracing::warn!(%from, "an HTTP request is refused: {words}");
        }
    }
}
