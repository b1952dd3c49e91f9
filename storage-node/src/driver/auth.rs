//! Authentication of connections: TLS handshakes, limits for unauthenticated peers, and revoked keys.
//!
//! The `DeviceHost` is notified of a TCP connection only after the peer has authenticated.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use cairn_proto::card::DeviceCard;
use cairn_proto::ids::Correlation;
use cairn_proto::keys::{RevokedKeys, Roots};
use cairn_proto::message::{Envelope, Failed, FailureKind, Message};
use cairn_proto::time::Time;
use cairn_trust::limits::UNAUTHENTICATED_TIMEOUT;
use cairn_trust::pending_connections::PendingConnections;
use cairn_trust::tls::{ServerIdentity, client_config, server_config};
use cairn_trust::{Identity, Peer, Role, RootProgress};
use cairn_wire::local::check_owner;
use cairn_wire::tls::{Encryption, Tls, TlsError};

use super::connection::Connection;
use super::limits::HANDSHAKE_STEPS_MAX;
use super::network::Network;
use crate::host::{ConnId, HostEvent, PeerId, RemotePeer};

/// Authentication state of the peer of a connection.
#[derive(Debug)]
pub(super) enum AuthState {
    /// The peer is connected over the Unix socket, and runs as the node's user or as root.
    Local,
    /// An incoming connection that has not authenticated yet, with its source address and the time it was accepted.
    Unauthenticated(IpAddr, Time),
    /// An outgoing connection to another device that has not authenticated yet. The device's request handler
    /// (`DeviceHost`) enforces the timeout for connecting.
    Outgoing(PeerId),
    /// The peer has authenticated with a valid certificate.
    Authenticated(Box<Peer>),
}

/// Authentication state of one thread: the node's identity and the TLS handshakes in progress.
pub(super) struct Auth {
    identity: Identity,
    progress: RootProgress,
    /// The list of revoked keys that was last passed to the device's request handler (`DeviceHost`), kept to detect
    /// changes.
    revoked: Arc<RevokedKeys>,
    pub(super) pending_connections: PendingConnections<ConnId>,
    /// Connections with received handshake bytes that are waiting to be processed. They receive nothing more until
    /// then.
    pub(super) waiting: VecDeque<ConnId>,
}

impl Auth {
    pub(super) fn new(identity: Identity) -> Auth {
        Auth {
            progress: identity.progress(),
            identity,
            revoked: Arc::default(),
            pending_connections: PendingConnections::default(),
            waiting: VecDeque::new(),
        }
    }

    /// Passes the currently trusted root keys to the callback `publish`, which applies them to the device. Only
    /// afterwards does this thread report that it has completed the current step of a root key replacement.
    pub(super) fn publish_roots(&self, publish: impl FnOnce(Roots)) {
        let key = self.identity.key();
        publish(key.roots().clone());
        self.progress.set(key.step);
    }

    /// The revoked keys, if the list has changed since the last call.
    pub(super) fn newly_revoked(&mut self) -> Option<Arc<RevokedKeys>> {
        let before = std::mem::replace(&mut self.revoked, self.identity.revoked());
        (!Arc::ptr_eq(&before, &self.revoked)).then(|| self.revoked.clone())
    }

    /// Starts a TLS client session to another device. The session accepts only the server keys listed in `card`, the
    /// signed record of that device's address and keys.
    pub(super) fn start_client_tls(&self, card: &DeviceCard) -> Tls {
        let expect = ServerIdentity::Keys(card.keys().to_vec());
        Tls::client(client_config(&self.identity, &self.identity.key(), expect))
    }
}

impl Network {
    /// Accepts a connection from the Unix socket, unless the peer runs as a user other than the node's or root.
    pub(super) fn admit_local(&mut self, conn: ConnId, socket: OwnedFd) {
        if let Err(error) = check_owner(&socket) {
            tracing::debug!(device = %self.device, %conn, %error, "rejected a connection on the Unix socket");
            return self.count_closed("other-user");
        }
        self.connections.insert(conn, Connection::local(socket));
        self.events.push_back(HostEvent::Connected { conn, remote: None });
    }

    /// Registers a new TCP connection as unauthenticated, evicting another unauthenticated connection if a limit is
    /// reached.
    pub(super) fn admit_unauthenticated_peer(&mut self, conn: ConnId, socket: OwnedFd, from: SocketAddr) {
        let tls = Tls::server(server_config(&self.auth.identity.key()));
        let standing = AuthState::Unauthenticated(from.ip(), self.now);
        self.connections.insert(
            conn,
            Connection::remote(self.now, socket, from.to_string(), tls, standing),
        );
        if let Some(displaced) = self.auth.pending_connections.admit(conn, from.ip()) {
            self.count_closed("displaced");
            self.abort(displaced);
        }
    }

    /// Processes up to `HANDSHAKE_STEPS_MAX` TLS handshake steps. The rest wait for the next loop iteration, so that a
    /// connection flood cannot stall guest I/O.
    pub(super) fn poll_handshakes(&mut self) {
        for _ in 0..HANDSHAKE_STEPS_MAX {
            let Some(conn) = self.auth.waiting.pop_front() else {
                return;
            };
            self.advance_handshake(conn);
        }
    }

    fn advance_handshake(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.get_mut(&conn).filter(|it| it.closing.is_none()) else {
            return;
        };
        let (Encryption::Tls(tls), Some(records)) = (&mut connection.outgoing.wire, &mut connection.inbox.records)
        else {
            unreachable!("{conn} waits with a part of a handshake")
        };
        self.dirty.insert(conn);
        match tls.advance_handshake(records) {
            Ok(true) => self.auth.pending_connections.remove(&conn),
            Ok(false) => return,
            Err(error) => return self.tls_failed(conn, &error),
        }
        let peer =
            match self.auth.identity.check(tls.peer_certificate()) {
                Ok(peer) if peer.claims.roles.iter().any(|role| role != Role::Guest) => peer,
                Ok(peer) => return self.refuse(
                    conn,
                    format!(
                        "`{}` is a guest credential, which can't access storage nodes directly: connect to an export",
                        peer.claims.name
                    ),
                ),
                Err(why) => return self.refuse(conn, why.to_string()),
            };
        let key = peer.fingerprint;
        let is_node = peer.claims.roles.has(Role::Node);
        tracing::debug!(device = %self.device, %conn, name = peer.claims.name, %key, "TLS handshake completed");
        connection.address = format!("`{}` at {}", peer.claims.name, connection.address);
        connection.inbox.share = Some(self.budget.share(Some(key)));
        let event = match std::mem::replace(&mut connection.auth_state, AuthState::Authenticated(Box::new(peer))) {
            AuthState::Unauthenticated(address, _) => {
                connection.remote = Some(RemotePeer { address, key, is_node });
                let remote = connection.remote;
                HostEvent::Connected { conn, remote }
            }
            AuthState::Outgoing(peer) => HostEvent::PeerConnected { peer },
            other => unreachable!("{conn} has no handshake to finish: {other:?}"),
        };
        self.events.push_back(event);
        self.readable.push_back(conn);
    }

    /// Sends the peer the reason why its certificate was rejected, and closes the connection.
    fn refuse(&mut self, conn: ConnId, message: String) {
        let connection = self.connections.get_mut(&conn).expect("the caller has looked");
        if connection.peer.is_some() {
            return self.abort(conn);
        }
        // Debug level, so that unauthenticated peers cannot flood the log. A metric counts the rejections, and the peer
        // receives the reason.
        tracing::debug!(device = %self.device, %conn, address = connection.address, "connection rejected: {message}");
        self.count_closed("unauthenticated");
        let failed = Failed::new(FailureKind::Unauthorized, message);
        self.enqueue(conn, Envelope::new(Correlation(0), Message::Failed(failed)).encode());
        self.close(conn);
    }

    /// Closes a connection whose TLS session has ended or failed.
    pub(super) fn tls_failed(&mut self, conn: ConnId, error: &TlsError) {
        let Connection {
            address,
            auth_state: standing,
            ..
        } = &self.connections[&conn];
        match (error, standing) {
            (TlsError::Closed, _) => {}
            (TlsError::Untrusted(why), _) => {
                tracing::warn!(
                    device = %self.device,
                    "the peer at {address} failed to authenticate as the expected device: {why}"
                );
                self.count_closed("wrong-key");
            }
            // Debug level: any peer can trigger this, and must not be able to flood the log.
            (_, AuthState::Unauthenticated(..)) => {
                tracing::debug!(device = %self.device, %conn, address, "closing the connection: {error}");
                self.count_closed("bad-handshake");
            }
            _ => {
                tracing::warn!(device = %self.device, %conn, address, "closing the connection: {error}");
                self.count_closed("bad-record");
            }
        }
        self.abort(conn);
    }

    /// Closes connections that did not authenticate in time, and those whose credential is revoked or has expired.
    pub(super) fn sweep_auth(&mut self) {
        let open = self.connections.iter().filter(|(_, it)| it.closing.is_none());
        let over = open.filter_map(|(conn, connection)| match &connection.auth_state {
            AuthState::Unauthenticated(_, since) => {
                (*since + UNAUTHENTICATED_TIMEOUT <= self.now).then_some((*conn, "no-handshake"))
            }
            AuthState::Authenticated(peer) => {
                let why = self.auth.identity.recheck(peer).err()?;
                tracing::info!(
                    device = %self.device, %conn, address = connection.address,
                    "closing the connection: {why}"
                );
                Some((*conn, "revoked"))
            }
            AuthState::Local | AuthState::Outgoing(_) => None,
        });
        for (conn, why) in over.collect::<Vec<_>>() {
            self.count_closed(why);
            self.abort(conn);
        }
    }
}
