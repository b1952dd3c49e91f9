//! Accepts connections on the metadata server's port: performs the TLS handshake, limits unauthenticated peers, and
//! identifies the peer of each connection.
//!
//! A rejected peer still reaches the gRPC server, so that it receives the reason. The limits for unauthenticated peers
//! continue to apply to it.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use cairn_api::client::ALPN;
use cairn_proto::keys::Fingerprint;
use cairn_trust::limits::{UNAUTHENTICATED_BYTES_MAX, UNAUTHENTICATED_TIMEOUT};
use cairn_trust::pending_connections::PendingConnections;
use cairn_trust::tokio_rustls::TlsAcceptor;
use cairn_trust::tokio_rustls::server::TlsStream;
use cairn_trust::{Identity, Peer, Role, TrustError, tls};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::transport::server::Connected;

use crate::process::lock;
use cairn_meta::limits::{CONNECTIONS_MAX, CONNECTIONS_PER_KEY_MAX};

/// Delay after `accept` fails, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Time for which a connection stays open after its key is revoked. Its requests are rejected meanwhile, so the peer
/// learns the reason.
const REVOKED_GRACE: Duration = Duration::from_secs(1);

/// The remote end of a connection: its address, and its verified identity or the reason why it is not trusted.
#[derive(Debug)]
pub(crate) struct RemotePeer {
    pub(crate) from: SocketAddr,
    pub(crate) peer: Result<Peer, TrustError>,
}

/// Accepts connections forever, and sends each to `to` after its TLS handshake.
pub(crate) async fn run(listener: TcpListener, identity: Identity, to: mpsc::Sender<io::Result<Connection>>) {
    let places = Arc::<Mutex<ConnectionSlots>>::default();
    let mut handshakes = JoinSet::new();
    for number in 0..=u64::MAX {
        let Ok((tcp, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // A response is two frames, and the second must not wait 40 ms for a delayed ACK of the first.
        let _ = tcp.set_nodelay(true);
        let mut config = tls::server_config(&identity.key());
        config.alpn_protocols = vec![ALPN.to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let handshake = acceptor.accept(Socket::of_unauthenticated_peer(tcp, from, number, &places));
        let identity = identity.clone();
        let to = to.clone();
        while handshakes.try_join_next().is_some() {}
        handshakes.spawn(async move {
            match handshake.await.and_then(|stream| authenticate(stream, from, &identity)) {
                // The send fails only when the server is shutting down.
                Ok(connection) => drop(to.send(Ok(connection)).await),
                Err(error) => tracing::debug!(%from, %error, "connection closed before its first request"),
            }
        });
    }
}

fn authenticate(mut stream: TlsStream<Socket>, from: SocketAddr, identity: &Identity) -> io::Result<Connection> {
    let (socket, session) = stream.get_mut();
    let peer = identity.check_with_sessions(tls::peer_certificate(session));
    if let Some(peer) = peer.as_ref().ok().filter(|peer| !peer.claims.roles.has(Role::Guest)) {
        socket.admit(peer, identity)?;
    }
    let visitor = Arc::new(RemotePeer { from, peer });
    Ok(Connection {
        stream,
        remote: visitor,
    })
}

/// Accounting of all connections on the listening port, used to enforce the connection limits.
#[derive(Default)]
struct ConnectionSlots {
    pending_connections: PendingConnections<u64>,
    /// One sender for each unauthenticated connection. Dropping the sender closes that connection.
    unauthenticated_peers: BTreeMap<u64, oneshot::Sender<()>>,
    authenticated: BTreeMap<Fingerprint, usize>,
    authenticated_count: usize,
}

#[derive(Clone, Copy)]
enum ConnectionSlot {
    Unauthenticated { number: u64, bytes_left: usize },
    Authenticated(Fingerprint),
}

impl ConnectionSlots {
    fn release(&mut self, place: ConnectionSlot) {
        match place {
            ConnectionSlot::Unauthenticated { number, .. } => {
                self.pending_connections.remove(&number);
                self.unauthenticated_peers.remove(&number);
            }
            ConnectionSlot::Authenticated(key) => {
                self.authenticated_count -= 1;
                if let Some(count) = self.authenticated.remove(&key).filter(|count| *count > 1) {
                    self.authenticated.insert(key, count - 1);
                }
            }
        }
    }
}

/// A TCP stream whose I/O fails once the connection is evicted, times out unauthenticated, or loses its authorization.
struct Socket {
    tcp: TcpStream,
    slot: ConnectionSlot,
    slots: Arc<Mutex<ConnectionSlots>>,
    /// Future that completes when the connection must be closed. `None` once it has completed.
    end: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Socket {
    fn of_unauthenticated_peer(
        tcp: TcpStream,
        from: SocketAddr,
        number: u64,
        places: &Arc<Mutex<ConnectionSlots>>,
    ) -> Socket {
        let (keep, displaced) = oneshot::channel();
        let mut all = lock(places);
        all.unauthenticated_peers.insert(number, keep);
        if let Some(other) = all.pending_connections.admit(number, from.ip()) {
            all.unauthenticated_peers.remove(&other);
        }
        let end = tokio::time::timeout(UNAUTHENTICATED_TIMEOUT, displaced);
        Socket {
            tcp,
            slot: ConnectionSlot::Unauthenticated {
                number,
                bytes_left: UNAUTHENTICATED_BYTES_MAX,
            },
            slots: places.clone(),
            end: Some(Box::pin(async { drop(end.await) })),
        }
    }

    /// Lifts the limits for unauthenticated peers from this connection. It then stays open as long as the peer's key is
    /// not revoked and the root key that signed its certificate is trusted. Fails if there are too many connections.
    fn admit(&mut self, peer: &Peer, identity: &Identity) -> io::Result<()> {
        let key = peer.fingerprint;
        let mut places = lock(&self.slots);
        let count = places.authenticated.get(&key).copied().unwrap_or(0);
        let is_full = places.authenticated_count >= CONNECTIONS_MAX || count >= CONNECTIONS_PER_KEY_MAX;
        // Always admit Raft peers, and an operator who connects to revoke a flooding key.
        if is_full && !peer.claims.is_self_issued() {
            return Err(io::Error::other("too many connections"));
        }
        places.release(std::mem::replace(&mut self.slot, ConnectionSlot::Authenticated(key)));
        places.authenticated.insert(key, count + 1);
        places.authenticated_count += 1;
        let mut revoked = identity.watch_revoked();
        let mut own = identity.watch_key();
        let issuer = peer.issuer;
        self.end = Some(Box::pin(async move {
            tokio::select! {
                () = async { drop(revoked.wait_for(|revoked| revoked.contains(&key)).await) } => {}
                () = async { drop(own.wait_for(|own| !own.roots().0.contains(&issuer)).await) } => {}
            }
            tokio::time::sleep(REVOKED_GRACE).await;
        }));
        Ok(())
    }

    fn open(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        self.end.take_if(|end| end.as_mut().poll(cx).is_ready());
        match self.end {
            Some(_) => Ok(Pin::new(&mut self.tcp)),
            None => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        lock(&self.slots).release(self.slot);
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let ConnectionSlot::Unauthenticated { number, bytes_left } = self.slot else {
            return self.open(cx)?.poll_read(cx, buf);
        };
        if bytes_left == 0 {
            return Poll::Ready(Err(io::Error::other("an unauthenticated peer sent too much data")));
        }
        let mut allowed = ReadBuf::new(buf.initialize_unfilled_to(bytes_left.min(buf.remaining())));
        ready!(self.open(cx)?.poll_read(cx, &mut allowed))?;
        let count = allowed.filled().len();
        buf.advance(count);
        self.slot = ConnectionSlot::Unauthenticated {
            number,
            bytes_left: bytes_left - count,
        };
        lock(&self.slots).pending_connections.mark_active(&number);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.open(cx)?.poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.open(cx)?.poll_shutdown(cx)
    }
}

/// A connection that has completed its TLS handshake. Tonic attaches its `RemotePeer` to each request.
pub(crate) struct Connection {
    stream: TlsStream<Socket>,
    remote: Arc<RemotePeer>,
}

impl Connected for Connection {
    type ConnectInfo = Arc<RemotePeer>;

    fn connect_info(&self) -> Arc<RemotePeer> {
        self.remote.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::ClusterId;
    use cairn_proto::keys::ClusterKey;
    use cairn_trust::limits::UNAUTHENTICATED_PER_ADDRESS_MAX;
    use cairn_trust::tokio_rustls::{TlsConnector, client};
    use cairn_trust::{Authority, Claims};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn identity(role: Role) -> Identity {
        let authority = Authority::new(ClusterId([1; 16]), &ClusterKey([1; 32]));
        Identity::new(&authority.issue(&Claims::new("a", &[role]), &[]))
    }

    /// Both ends of a connection that is made while idle sockets have all places of its address.
    async fn connect(peer: &Identity, server: &Identity) -> (client::TlsStream<TcpStream>, Connection) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (to, mut served) = mpsc::channel(1);
        tokio::spawn(run(listener, server.clone(), to));
        let mut idle = Vec::new();
        for _ in 0..=UNAUTHENTICATED_PER_ADDRESS_MAX {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let displaced = tokio::time::timeout(UNAUTHENTICATED_TIMEOUT / 2, idle[0].read_u8()).await;
        assert!(displaced.unwrap().is_err());
        let config = tls::client_config(
            peer,
            &peer.key(),
            tls::ServerIdentity::Keys(vec![server.key().fingerprint]),
        );
        let tcp = TcpStream::connect(address).await.unwrap();
        let stream = TlsConnector::from(Arc::new(config))
            .connect(tls::server_name(), tcp)
            .await;
        (stream.unwrap(), served.recv().await.unwrap().unwrap())
    }

    #[tokio::test]
    async fn authenticated_connection_has_no_byte_limit_and_lasts_until_revoked() {
        let peer = identity(Role::Observer);
        let server = identity(Role::Meta);
        let (mut stream, mut served) = connect(&peer, &server).await;
        assert!(
            served.stream.get_ref().0.tcp.nodelay().unwrap(),
            "answers wait for acknowledgements"
        );
        stream.write_all(&[0; 2 * UNAUTHENTICATED_BYTES_MAX]).await.unwrap();
        served
            .read_exact(&mut [0; 2 * UNAUTHENTICATED_BYTES_MAX])
            .await
            .unwrap();
        server.revoke([peer.key().fingerprint]);
        let read = tokio::time::timeout(Duration::from_secs(30), served.read_u8()).await;
        assert_eq!(read.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn guest_role_connection_is_subject_to_the_unauthenticated_byte_limit() {
        let (mut stream, mut served) = connect(&identity(Role::Guest), &identity(Role::Meta)).await;
        stream.write_all(&[0; UNAUTHENTICATED_BYTES_MAX]).await.unwrap();
        let error = served
            .read_exact(&mut [0; UNAUTHENTICATED_BYTES_MAX])
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "an unauthenticated peer sent too much data");
    }
}
