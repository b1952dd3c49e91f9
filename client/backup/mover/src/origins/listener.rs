//! Accepts the TLS connections of clients, and exchanges frames of the data plane with them.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use cairn_backup::origin;
use cairn_proto::frame::FrameHeader;
use cairn_proto::limits::FRAME_HEADER_BYTES;
use cairn_proto::message::{Envelope, Message};
use cairn_trust::limits::UNAUTHENTICATED_BYTES_MAX;
use cairn_trust::tokio_rustls::TlsAcceptor;
use cairn_trust::tokio_rustls::server::TlsStream;
use cairn_trust::{Identity, Peer, tls};
use futures_util::{TryStreamExt as _, stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Join, Take};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{OriginTable, request};
use crate::limits::{
    ORIGIN_CONNECTIONS_MAX, ORIGIN_CONNECTIONS_PER_HOST_MAX, ORIGIN_IDLE_BOUND, ORIGIN_REQUEST_BYTES_MAX,
    ORIGIN_SEND_BOUND,
};
use crate::stores::lock;

/// A connection whose client has shown a certificate of the cluster.
struct Connection {
    stream: TlsStream<Join<Take<OwnedReadHalf>, OwnedWriteHalf>>,
    peer: Peer,
    from: IpAddr,
}

pub(super) async fn accept(socket: TcpListener, identity: Identity, origins: OriginTable) -> Infallible {
    identity.wait_revoked_known().await;
    let mut open = Vec::<(IpAddr, JoinHandle<io::Result<()>>)>::new();
    let admit = |authenticated: io::Result<Connection>| {
        let connection = match authenticated {
            Ok(connection) => connection,
            Err(error) => return tracing::debug!(%error, "refused a connection for reads of backups"),
        };
        let from = connection.from;
        open.retain(|(_, task)| !task.is_finished());
        let of_host = open.iter().filter(|(host, _)| *host == from).count();
        if open.len() >= ORIGIN_CONNECTIONS_MAX || of_host >= ORIGIN_CONNECTIONS_PER_HOST_MAX {
            return tracing::debug!(%from, "too many connections for reads of backups");
        }
        open.push((from, tokio::spawn(serve(connection, identity.clone(), origins.clone()))));
    };
    cairn_http::accept_connections(
        socket,
        |socket, from| authenticate(socket, from.ip(), identity.clone()),
        admit,
    )
    .await
}

async fn authenticate(socket: TcpStream, from: IpAddr, identity: Identity) -> io::Result<Connection> {
    socket.set_nodelay(true)?;
    let (reader, writer) = socket.into_split();
    let bounded = tokio::io::join(reader.take(UNAUTHENTICATED_BYTES_MAX as u64), writer);
    let acceptor = TlsAcceptor::from(Arc::new(tls::server_config(&identity.key())));
    let mut stream = acceptor.accept(bounded).await?;
    let peer = identity
        .check(tls::peer_certificate(stream.get_ref().1))
        .map_err(io::Error::other)?;
    stream.get_mut().0.reader_mut().set_limit(u64::MAX);
    let mut first = receive(&mut stream).await?;
    // A mover serves a bulk connection like any other, because all of its threads have a low CPU weight.
    if matches!(first.message, Message::Bulk(_)) {
        first = receive(&mut stream).await?;
    }
    let Message::Hello(theirs) = first.message else {
        return Err(io::Error::other("the first message is not a hello"));
    };
    let ours = origin::hello(theirs, identity.cluster(), cairn_api::program_level());
    send(&mut stream, &Envelope::new(first.correlation, ours)).await?;
    Ok(Connection { stream, peer, from })
}

async fn serve(connection: Connection, identity: Identity, origins: OriginTable) -> io::Result<()> {
    let (input, output) = tokio::io::split(connection.stream);
    let output = &tokio::sync::Mutex::new(output);
    let requests = stream::try_unfold(input, |mut input| async move {
        let request = timeout(ORIGIN_IDLE_BOUND, receive_request(&mut input)).await??;
        io::Result::Ok(Some((request, input)))
    });
    let serve_one = |request| {
        let responding = respond(&identity, &connection.peer, &origins, request);
        async move {
            let response = responding.await?;
            timeout(ORIGIN_SEND_BOUND, send(&mut *output.lock().await, &response)).await?
        }
    };
    requests
        .try_for_each_concurrent(origin::REQUESTS_MAX as usize, serve_one)
        .await
}

async fn respond(identity: &Identity, peer: &Peer, origins: &OriginTable, request: Envelope) -> io::Result<Envelope> {
    let volume = origin::authorize(
        &request.message,
        peer.fingerprint,
        &identity.roots(),
        identity.cluster(),
    );
    let Some(volume) = volume.filter(|_| identity.recheck(peer).is_ok()) else {
        request::count("denied");
        return Err(io::ErrorKind::PermissionDenied.into());
    };
    let origin = lock(origins).get(&volume.0).cloned();
    Ok(Envelope::new(
        request.correlation,
        request::respond(origin, &request).await,
    ))
}

/// Returns the next frame other than `LaneRequest`. Without an offer of a bulk lane, a client expects long responses on
/// its main lane.
async fn receive_request(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Envelope> {
    loop {
        let envelope = receive(input).await?;
        if !matches!(envelope.message, Message::LaneRequest(_)) {
            return Ok(envelope);
        }
    }
}

async fn receive(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Envelope> {
    let mut start = [0; FRAME_HEADER_BYTES];
    input.read_exact(&mut start).await?;
    let header = FrameHeader::decode(&start).map_err(io::Error::other)?;
    if header.data_bytes > 0 || header.control_bytes > ORIGIN_REQUEST_BYTES_MAX {
        return Err(io::Error::other("the request is too long"));
    }
    let mut head = start.to_vec();
    head.resize(FRAME_HEADER_BYTES + header.control_bytes as usize, 0);
    input.read_exact(&mut head[FRAME_HEADER_BYTES..]).await?;
    Envelope::decode(&header, &head, Bytes::new()).map_err(io::Error::other)
}

async fn send(output: &mut (impl AsyncWrite + Unpin), envelope: &Envelope) -> io::Result<()> {
    let mut frame = envelope.encode();
    frame.data.insert(0, frame.head);
    output.write_all(&frame.data.concat()).await?;
    output.flush().await
}
