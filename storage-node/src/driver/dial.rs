//! Outgoing connections to other devices. A short-lived thread resolves the address and connects; the I/O engine then
//! serves the socket like any other.

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::card::DeviceCard;
use cairn_proto::message::{Envelope, Message};

use super::auth::AuthState;
use super::connection::{Connection, TrustLevel};
use super::control::{ControlMessage, ControlQueue};
use super::limits::{REACH_ADDRESSES_MAX, REACH_THREADS_MAX, REACH_TIMEOUT};
use super::listeners::prepare;
use super::network::next_conn_id;
use super::serve::DeviceLoop;
use crate::host::{HostEvent, PeerId};

impl DeviceLoop {
    /// Starts connecting to another device on a helper thread. `card` is the signed record of that device's address and
    /// keys.
    pub(super) fn dial(&mut self, peer: PeerId, card: Arc<DeviceCard>) {
        let address = card.address().to_string();
        let queue = self.control.clone();
        let spawned = if self.dial_threads < REACH_THREADS_MAX {
            let named = std::thread::Builder::new().name("cairn-reach".to_string());
            named.spawn(move || run(peer, &address, &queue))
        } else {
            Err(io::Error::other("too many connection attempts are in progress"))
        };
        match spawned {
            Ok(_) => {
                self.dial_threads += 1;
                self.dialing.insert(peer, card);
            }
            Err(error) => {
                tracing::warn!(device = %self.device, ?peer, %error, "can't connect to a peer device");
                self.host.handle(self.now, HostEvent::PeerDisconnected { peer });
            }
        }
    }

    /// Handles the result of a connection attempt, and starts the TLS handshake if it succeeded.
    pub(super) fn handle_dialed(&mut self, peer: PeerId, result: io::Result<TcpStream>) {
        self.dial_threads -= 1;
        let Some(card) = self.dialing.remove(&peer).filter(|_| self.stop_deadline.is_none()) else {
            return;
        };
        match result.and_then(|socket| prepare(&socket).map(|()| socket)) {
            Ok(socket) => {
                let conn = next_conn_id();
                let address = socket
                    .peer_addr()
                    .map_or_else(|_| "unknown".to_string(), |at| at.to_string());
                tracing::debug!(device = %self.device, %conn, %address, "connected to a peer device");
                let tls = self.network.auth.start_client_tls(&card);
                let standing = AuthState::Outgoing(peer);
                let mut connection = Connection::remote(self.now, socket.into(), address, tls, standing);
                connection.peer = Some(peer);
                // Once authenticated, the other device may send any response, including data.
                connection.inbox.raise_trust(TrustLevel::Holder);
                self.network.connections.insert(conn, connection);
                self.network.peers.insert(peer, conn);
                self.network.dirty.insert(conn);
            }
            Err(error) => {
                tracing::debug!(device = %self.device, ?peer, %error, "can't connect to a peer device");
                self.host.handle(self.now, HostEvent::PeerDisconnected { peer });
            }
        }
    }

    pub(super) fn send_peer(&mut self, peer: PeerId, envelope: &Envelope) {
        if let Some(conn) = self.network.peers.get(&peer).copied() {
            self.network.enqueue(conn, envelope.encode());
        }
    }

    /// Closes the connection to another device, or cancels the attempt, when the `DeviceHost` no longer needs it.
    pub(super) fn close_peer(&mut self, peer: PeerId) {
        self.dialing.remove(&peer);
        if let Some(conn) = self.network.peers.remove(&peer) {
            let address = self.address(conn);
            tracing::debug!(device = %self.device, %conn, address, "closing the connection to a peer device");
            self.network.close(conn);
        }
    }

    /// Passes a frame received from another device to the `DeviceHost`.
    pub(super) fn handle_peer_frame(&mut self, peer: PeerId, envelope: Envelope) {
        if let Message::ReadAnswer(response) = &envelope.message {
            self.metrics
                .fetched(response.bytes.iter().map(|bytes| bytes.len() as u64).sum());
        }
        self.host.handle(self.now, HostEvent::PeerFrame { peer, envelope });
    }
}

fn run(peer: PeerId, address: &str, queue: &Arc<ControlQueue>) {
    let result = connect(address, REACH_TIMEOUT);
    queue.push_always(ControlMessage::PeerDialed(peer, result));
}

fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name did not resolve to any address");
    for address in address.to_socket_addrs()?.take(REACH_ADDRESSES_MAX) {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(socket) => return Ok(socket),
            Err(error) => last = error,
        }
    }
    Err(last)
}
