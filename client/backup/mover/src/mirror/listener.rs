//! The port for peers: authenticates each connection, and serves it on a thread of its own.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use cairn_mirror::Responder;
use cairn_mirror::limits::REQUEST_BYTES_MAX;
use cairn_trust::limits::UNAUTHENTICATED_BYTES_MAX;
use cairn_trust::tls;
use cairn_trust::tokio_rustls::TlsAcceptor;
use cairn_trust::tokio_rustls::server::TlsStream;
use tokio::io::{AsyncReadExt as _, Join, Take};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::framing::{ACCEPTED, MAGIC, read_message, write_bytes, write_keepalive, write_message};
use super::limits::{KEEPALIVE_INTERVAL, RELOAD_INTERVAL};
use super::peers::{PeerEntry, PeerTable};
use super::site::ClusterSite;
use crate::Mover;
use crate::scheduler::spawn;

/// A connection whose input is limited until it has authenticated.
type Connection = TlsStream<Join<Take<OwnedReadHalf>, OwnedWriteHalf>>;

/// Listens on `address` whenever there is a peer. A port that is in use is retried, and does not stop the backups.
pub(super) async fn serve(mover: &Mover, address: SocketAddr, peers: watch::Receiver<PeerTable>) -> Infallible {
    let mut changes = peers.clone();
    let mut logged = None;
    loop {
        drop(changes.wait_for(|table| !table.is_empty()).await);
        let listener = match TcpListener::bind(address).await {
            Ok(listener) => listener,
            Err(error) => {
                if logged.replace(error.kind()) != Some(error.kind()) {
                    tracing::error!("can't listen for peers on {address} ({error}): change `peer_listen`");
                }
                sleep(RELOAD_INTERVAL).await;
                continue;
            }
        };
        logged = None;
        tracing::info!(%address, "listening for peers");
        let accepting = cairn_http::accept_connections(
            listener,
            |socket, _| authenticate(socket, peers.clone()),
            |authenticated| match authenticated {
                Ok((peer, connection)) => start_session(mover.clone(), peer, connection),
                Err(error) => tracing::debug!(%error, "refused a connection to the port for peers"),
            },
        );
        tokio::select! {
            never = accepting => match never {},
            _ = changes.wait_for(PeerTable::is_empty) => {}
        }
    }
}

async fn authenticate(
    mut socket: TcpStream,
    peers: watch::Receiver<PeerTable>,
) -> io::Result<(Arc<PeerEntry>, Connection)> {
    socket.set_nodelay(true)?;
    let mut preamble = [0; MAGIC.len() + 16];
    socket.read_exact(&mut preamble).await?;
    let id = preamble.strip_prefix(&MAGIC).unwrap_or_default();
    let found = peers.borrow().values().find(|peer| peer.pairing.id().0 == id).cloned();
    let peer = found.ok_or_else(|| io::Error::other("unknown pairing"))?;
    let (reader, writer) = socket.into_split();
    let bounded = tokio::io::join(reader.take(UNAUTHENTICATED_BYTES_MAX as u64), writer);
    let acceptor = TlsAcceptor::from(Arc::new(tls::server_config(&peer.identity.key())));
    let mut connection = acceptor.accept(bounded).await?;
    let certificate = tls::peer_certificate(connection.get_ref().1);
    if peer.identity.check(certificate).map_err(io::Error::other)?.claims.name != peer.pairing.counterpart() {
        return Err(io::Error::other("the client has this cluster's side of the pairing"));
    }
    connection.get_mut().0.reader_mut().set_limit(u64::MAX);
    Ok((peer, connection))
}

fn start_session(mover: Mover, peer: Arc<PeerEntry>, connection: Connection) {
    let Ok(permit) = peer.connections.clone().try_acquire_owned() else {
        return tracing::debug!(peer = peer.name, "the peer has too many connections");
    };
    spawn(async move || {
        let site = ClusterSite::for_peer(&mover, &peer);
        if let Err(error) = serve_requests(&site, &peer, connection).await {
            tracing::debug!(peer = peer.name, %error, "a connection from the peer ended");
        }
        site.shut_down().await;
        drop(permit);
    });
}

async fn serve_requests(site: &ClusterSite<'_>, peer: &PeerEntry, mut connection: Connection) -> io::Result<()> {
    let mut responder = Responder::new(site, &peer.name);
    write_bytes(&mut connection, &[ACCEPTED]).await?;
    while let Some(request) = read_message(&mut connection, REQUEST_BYTES_MAX)
        .await?
        .filter(|_| peer.is_paired())
    {
        let mut responding = pin!(responder.respond(&request));
        let response = loop {
            match timeout(KEEPALIVE_INTERVAL, &mut responding).await {
                Ok(response) => break response,
                Err(_) => write_keepalive(&mut connection).await?,
            }
        };
        peer.count_traffic(response.len(), request.len());
        write_message(&mut connection, &response).await?;
    }
    Ok(())
}
