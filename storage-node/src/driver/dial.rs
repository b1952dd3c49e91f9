//! Outgoing connections to other devices. A short-lived thread resolves the address and connects; a bulk relay then
//! serves the socket.

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::card::DeviceCard;
use cairn_proto::frame::ChannelId;
use cairn_proto::message::Envelope;

use super::control::{ControlMessage, ControlQueue};
use super::limits::{REACH_ADDRESSES_MAX, REACH_THREADS_MAX, REACH_TIMEOUT};
use super::listeners::prepare;
use super::mailbox::{RelayMessage, ReturnPath};
use super::network::next_conn_id;
use super::relay::{DialedPeer, PeerRoute};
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

    /// Handles the result of a connection attempt, and passes the socket to a bulk relay if it succeeded.
    pub(super) fn handle_dialed(&mut self, peer: PeerId, result: io::Result<TcpStream>) {
        self.dial_threads -= 1;
        let Some(card) = self.dialing.remove(&peer).filter(|_| self.stop_deadline.is_none()) else {
            return;
        };
        match result.and_then(|socket| prepare(&socket).and_then(|()| Ok((socket, self.bulk_relays.next()?)))) {
            Ok((socket, relay)) => {
                let conn = next_conn_id();
                let route = PeerRoute {
                    peer,
                    device: self.mail.mailbox.clone(),
                    backlog: self.peer_backlog.share(card.keys().first().copied()),
                };
                let dialed = DialedPeer {
                    conn,
                    socket,
                    card,
                    route,
                };
                relay.send(RelayMessage::Dialed(Box::new(dialed)));
                let channel = ChannelId::FIRST;
                self.peers.insert(
                    peer,
                    ReturnPath {
                        id: conn,
                        channel,
                        relay,
                    },
                );
            }
            Err(error) => {
                tracing::debug!(device = %self.device, ?peer, %error, "can't connect to a peer device");
                self.host.handle(self.now, HostEvent::PeerDisconnected { peer });
            }
        }
    }

    pub(super) fn send_peer(&mut self, peer: PeerId, envelope: &Envelope) {
        if let Some(path) = self.peers.get(&peer) {
            self.batch
                .push(&path.relay, RelayMessage::Frame(path.id, envelope.encode()));
        }
    }

    /// Closes the connection to another device, or cancels the attempt, when the `DeviceHost` no longer needs it.
    pub(super) fn close_peer(&mut self, peer: PeerId) {
        self.dialing.remove(&peer);
        if let Some(path) = self.peers.remove(&peer) {
            tracing::debug!(device = %self.device, conn = %path.id, "closing the connection to a peer device");
        }
    }

    /// Passes an event of a connection to another device to the `DeviceHost`.
    pub(super) fn handle_peer_event(&mut self, event: HostEvent) {
        match &event {
            HostEvent::PeerFrame { envelope, .. } => self.metrics.fetched(envelope.message.data_bytes() as u64),
            HostEvent::PeerDisconnected { peer } => drop(self.peers.remove(peer)),
            _ => {}
        }
        self.host.handle(self.now, event);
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
