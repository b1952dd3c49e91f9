//! The connections of one task to its peer. Each request in flight has its own, which also helps on a link with a
//! long round trip.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use cairn_api::Code;
use cairn_backup::{Progress, async_trait};
use cairn_mirror::limits::RESPONSE_BYTES_MAX;
use cairn_mirror::{Error, Link, Result};
use cairn_trust::tls;
use cairn_trust::tokio_rustls::TlsConnector;
use cairn_trust::tokio_rustls::client::TlsStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::framing::{ACCEPTED, MAGIC, read_message, write_message};
use super::limits::{CONNECT_TIMEOUT, IDLE_REUSE};
use super::pacer::Pacer;
use super::peers::PeerEntry;
use crate::limits::{CALL_INTERVAL_MIN, IO_BOUND};

type Connection = TlsStream<TcpStream>;

pub(super) struct PeerLink<'a> {
    peer: &'a PeerEntry,
    progress: &'a Progress,
    rate: Pacer,
    /// The unused connections, with the time of their last use.
    idle: RefCell<Vec<(Connection, Instant)>>,
}

impl<'a> PeerLink<'a> {
    pub(super) fn new(peer: &'a PeerEntry, bytes_per_second: u64, progress: &'a Progress) -> Self {
        PeerLink {
            peer,
            progress,
            rate: Pacer::new(bytes_per_second),
            idle: RefCell::default(),
        }
    }

    fn reuse(&self) -> Option<Connection> {
        let mut idle = self.idle.borrow_mut();
        idle.retain(|(_, since)| since.elapsed() < IDLE_REUSE);
        idle.pop().map(|(connection, _)| connection)
    }

    async fn connect(&self) -> Result<Connection> {
        let addresses = self.peer.pairing.addresses();
        let first = self.peer.preferred_address.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        for index in (first..first + addresses.len()).map(|index| index % addresses.len()) {
            let address = &addresses[index];
            match timeout(CONNECT_TIMEOUT, self.connect_to(address)).await {
                Ok(Ok(connection)) => {
                    self.peer.preferred_address.store(index, Ordering::Relaxed);
                    return Ok(connection);
                }
                Ok(Err(error)) => failures.push(format!("{address}: {error}")),
                Err(_) => failures.push(format!("{address}: no response within {CONNECT_TIMEOUT:?}")),
            }
        }
        Err(self.unreachable(&failures.join("; ")))
    }

    async fn connect_to(&self, address: &str) -> io::Result<Connection> {
        let PeerEntry { pairing, identity, .. } = self.peer;
        let mut socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        socket.write_all(&[&MAGIC[..], &pairing.id().0].concat()).await?;
        let config = tls::client_config(
            identity,
            &identity.key(),
            tls::ServerIdentity::Named(pairing.counterpart()),
        );
        let handshake = TlsConnector::from(Arc::new(config))
            .connect(tls::server_name(), socket)
            .await;
        let unpaired = |error| io::Error::other(format!("no mover with the other side of this pairing ({error})"));
        let mut connection = handshake.map_err(unpaired)?;
        match connection.read_u8().await {
            Ok(ACCEPTED) => Ok(connection),
            _ => Err(io::Error::other("the mover closed the connection")),
        }
    }

    fn unreachable(&self, cause: &str) -> Error {
        let message = format!(
            "can't reach peer `{}` ({cause}): check that its movers run and are paired, and that the port is open",
            self.peer.name
        );
        Error::new(Code::PeerUnreachable, message)
    }
}

#[async_trait(?Send)]
impl Link for PeerLink<'_> {
    async fn call(&self, request: Vec<u8>) -> Result<Vec<u8>> {
        if !self.peer.is_paired() {
            return Err(self.unreachable("the pairing was removed or replaced"));
        }
        let mut connection = match self.reuse() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let exchanged = timeout(IO_BOUND, exchange(&mut connection, &request)).await;
        let response = exchanged
            .unwrap_or_else(|late| Err(late.into()))
            .map_err(|error| self.unreachable(&error.to_string()))?;
        self.idle.borrow_mut().push((connection, Instant::now()));
        self.peer.count_traffic(request.len(), response.len());
        let bytes = (request.len() + response.len()) as u64;
        self.progress.add_transferred(bytes);
        self.rate.consume(bytes).await;
        Ok(response)
    }
}

async fn exchange(connection: &mut Connection, request: &[u8]) -> io::Result<Vec<u8>> {
    write_message(connection, request).await?;
    loop {
        match read_message(connection, RESPONSE_BYTES_MAX).await? {
            Some(response) => return Ok(response),
            // Without a pause, a flood of keepalives would occupy a CPU.
            None => sleep(CALL_INTERVAL_MIN).await,
        }
    }
}
