//! The connections of the HTTP port. Each carries one request.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use cairn_proto::collections::Map;
use cairn_trust::limits::{STRANGER_BYTES_MAX, STRANGER_TIMEOUT};
use cairn_trust::lobby::Lobby;
use cairn_trust::tokio_rustls::TlsAcceptor;
use cairn_trust::{Identity, tls};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::limits::{ACCEPT_PAUSE, ANSWER_TIMEOUT, ANSWERS_MAX, REFUSAL_LOG_PERIOD};
use super::port::{HttpPort, Refusal};
use super::registry::Registry;

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 22;

/// A connection with or without TLS.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A client that may have the metrics now.
struct Admitted {
    stream: Box<dyn Stream>,
    _turn: OwnedSemaphorePermit,
}

/// What all connections of a port share.
struct Door {
    port: HttpPort,
    identity: Identity,
    turns: Arc<Semaphore>,
    next_log: Mutex<Instant>,
}

/// Serves the port for ever. Idle sockets keep nobody out, because a newcomer takes the place of the oldest stranger.
pub(super) async fn serve(listener: TcpListener, port: HttpPort, identity: Identity, registry: Registry) {
    let door = Arc::new(Door {
        port,
        identity,
        turns: Arc::new(Semaphore::new(ANSWERS_MAX)),
        next_log: Mutex::new(Instant::now()),
    });
    let (mut strangers, mut lobby, mut handles) = (JoinSet::new(), Lobby::default(), Map::default());
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, from)) => {
                    let handle = strangers.spawn(timeout(STRANGER_TIMEOUT, door.clone().admit(socket, from)));
                    let displaced = lobby.enter(handle.id(), from.ip());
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
            Some(ended) = strangers.join_next_with_id() => {
                let id = ended.as_ref().map_or_else(|error| error.id(), |(id, _)| *id);
                lobby.leave(&id);
                handles.remove(&id);
                if let Ok((_, Ok(Ok(admitted)))) = ended {
                    tokio::spawn(timeout(ANSWER_TIMEOUT, send_metrics(admitted, registry.clone())));
                }
            }
        }
    }
}

impl Door {
    /// Reads and judges the request. A refused client gets its answer here.
    async fn admit(self: Arc<Door>, socket: TcpStream, from: SocketAddr) -> io::Result<Admitted> {
        let mut first = [0];
        socket.peek(&mut first).await?;
        let (reader, writer) = socket.into_split();
        let bounded = tokio::io::join(reader.take(STRANGER_BYTES_MAX as u64), writer);
        let (mut stream, transport): (Box<dyn Stream>, _) = match (self.port.has_tls(), first) {
            (true, [TLS_HANDSHAKE]) => {
                let acceptor = TlsAcceptor::from(Arc::new(tls::server_config(&self.identity.key())));
                (Box::new(acceptor.accept(bounded).await?), Ok(()))
            }
            (true, _) => (Box::new(bounded), Err(Refusal::NoTls)),
            (false, _) => (Box::new(bounded), Ok(())),
        };
        let mut head = Vec::with_capacity(1024);
        while !head.windows(4).any(|window| window == b"\r\n\r\n") {
            if stream.read_buf(&mut head).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        if let Err(refusal) = transport.and_then(|()| self.port.judge(&String::from_utf8_lossy(&head))) {
            let (status, words) = refusal.answer();
            self.note_refusal(from, words.trim_end());
            send(&mut *stream, status, words).await?;
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let _turn = self.turns.clone().acquire_owned().await.map_err(io::Error::other)?;
        Ok(Admitted { stream, _turn })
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

async fn send_metrics(mut client: Admitted, registry: Registry) -> io::Result<()> {
    send(&mut *client.stream, "200 OK", &registry.to_string()).await
}

async fn send(stream: &mut dyn Stream, status: &str, body: &str) -> io::Result<()> {
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(body.as_bytes()).await?;
    stream.shutdown().await
}
