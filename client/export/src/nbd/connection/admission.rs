//! Authentication of NBD connections: how a connection obtains and loses its [`Authorization`], the set of volumes that
//! it may open.
//!
//! A connection without an authorization is an *unauthenticated peer*. Such peers are subject to
//! [`cairn_trust::limits`] and do not count against the limit for authorized connections.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::{fmt, io};

use cairn_client::driver::socket::{ReadOutcome, Stream};
use cairn_client::frontend::{Address, Context};
use cairn_proto::time::Time;
use cairn_trust::limits::{UNAUTHENTICATED_BYTES_MAX, UNAUTHENTICATED_TIMEOUT};
use cairn_trust::pending_connections::PendingConnections;
use cairn_trust::tls::server_config;
use cairn_wire::tls::Tls;

use super::{Connection, EndReason};
use crate::access::{Access, Authorization, no_domain_message};
use crate::guests::{DomainCheck, DomainVerdict, LocalPeer};
use crate::limits::{HANDSHAKE_IDLE, HANDSHAKE_READ_BYTES, NBD_CONNECTIONS_DEFAULT, TLS_STEPS_MAX};
use crate::nbd::protocol::TlsMode;
use crate::nbd::slots::{Client, ConnectionSlots};

/// The peer of a connection, as reported by the kernel.
#[derive(Clone, Copy, Debug)]
pub(super) enum PeerOrigin {
    /// A local user on a Unix socket, by user id.
    User(u32),
    Tcp(SocketAddr),
}

impl PeerOrigin {
    pub(super) fn of(stream: &Stream) -> io::Result<PeerOrigin> {
        Ok(match stream {
            Stream::Tcp(stream) => PeerOrigin::Tcp(stream.peer_addr()?),
            Stream::Unix(stream) => PeerOrigin::User(cairn_wire::local::peer_user(stream)?),
        })
    }

    pub(super) fn tls_mode(self, access: &Access) -> TlsMode {
        match self {
            PeerOrigin::User(_) => TlsMode::Off,
            PeerOrigin::Tcp(_) if access.plain_tcp => TlsMode::Optional,
            PeerOrigin::Tcp(_) => TlsMode::Required,
        }
    }

    /// Returns the IP address under which an unauthenticated peer counts against the per-address connection limit. All
    /// local users share one address.
    fn address(self) -> IpAddr {
        match self {
            PeerOrigin::User(_) => Ipv4Addr::UNSPECIFIED.into(),
            PeerOrigin::Tcp(address) => address.ip(),
        }
    }
}

impl fmt::Display for PeerOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PeerOrigin::User(id) => write!(f, "user {id}"),
            PeerOrigin::Tcp(address) => address.fmt(f),
        }
    }
}

/// State shared by all NBD connections of an export for enforcing its limits on connections and TLS handshakes.
#[derive(Default)]
pub(crate) struct Admission {
    /// Connections that have not authenticated. All of them run on the first I/O thread.
    pending: PendingConnections<Address>,
    /// Counts the authorized connections against the connection limits. These connections may have moved to other I/O
    /// threads.
    pub(super) slots: ConnectionSlots,
    /// Number of TLS handshake steps in the current event loop iteration, and the start time of that iteration.
    tls_steps: (u32, Time),
    /// Earliest time for the next log warning that clients are waiting for the metadata servers.
    pub(super) next_wait_log: Time,
}

/// Message that tells an unauthenticated peer's connection to close, because a newer peer has taken its slot.
pub(super) struct EvictionNotice;

impl Admission {
    /// Counts one TLS handshake step. Returns false if the step must wait for the next event loop iteration.
    fn take_tls_step(&mut self, now: Time) -> bool {
        let (count, turn) = self.tls_steps;
        self.tls_steps = (if turn == now { count + 1 } else { 1 }, now);
        self.tls_steps.0 <= TLS_STEPS_MAX
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.release_slot();
    }
}

impl Connection {
    /// Describes the client for log messages.
    pub(super) fn describe_client(&self) -> String {
        match self.authorization.peer() {
            Some(peer) => format!("`{}` at {}", peer.claims.name, self.caller),
            None => self.caller.to_string(),
        }
    }

    fn acquire_slot(&mut self, pass: &Authorization) -> Result<(), String> {
        let (client, process) = match (pass.peer(), self.caller) {
            (Some(peer), _) => (Client::Certificate(peer.fingerprint), None),
            (None, PeerOrigin::User(id)) => (Client::User(id), cairn_wire::local::peer_process(&self.channel.stream)),
            (None, PeerOrigin::Tcp(address)) => (Client::Address(address.ip()), None),
        };
        let total = self.export.config.nbd_connections.unwrap_or(NBD_CONNECTIONS_DEFAULT);
        let place = self.export.admission().slots.acquire(total, client, process);
        self.slot = Some(place.map_err(|why| match pass.peer() {
            Some(peer) => format!("`{}`: {why}", peer.claims.name),
            None => why,
        })?);
        Ok(())
    }

    fn release_slot(&mut self) {
        if let Some(place) = self.slot.take() {
            self.export.admission().slots.release(place);
        }
    }

    pub(super) fn is_unauthenticated(&self) -> bool {
        matches!(self.authorization, Authorization::NoVolumes)
    }

    /// Authorizes a new connection if it needs no certificate, and otherwise registers it as unauthenticated.
    pub(super) fn begin_admission(&mut self, cx: &mut Context<'_>) {
        let access = &self.export.config.access;
        match self.caller {
            PeerOrigin::User(user) => {
                self.admit(cx, self.export.authorize_user(user));
                self.start_domain_check(user);
            }
            PeerOrigin::Tcp(_) if access.plain_tcp => self.admit(cx, Ok(Authorization::AllVolumes)),
            PeerOrigin::Tcp(_) => {}
        }
        if self.is_unauthenticated() {
            self.enter_pending(cx);
        }
    }

    fn start_domain_check(&mut self, user: u32) {
        if !self.authorization.depends_on_domain() {
            return;
        }
        let process = cairn_wire::local::peer_process(&self.channel.stream);
        self.domain_check = Some(DomainCheck::start(&self.export.domains, LocalPeer { user, process }));
        // An inherited connection keeps its disk until the verdict, so that a take-over does not wait for it.
        if self.adopted.is_some() {
            self.authorization.set_domain_disks(BTreeSet::from([self.name.clone()]));
        }
    }

    /// Completes the authorization once the libvirt domain of the client's process is known.
    pub(super) fn poll_domain(&mut self, cx: &mut Context<'_>) -> Result<(), EndReason> {
        let (Some(check), PeerOrigin::User(user)) = (&self.domain_check, self.caller) else {
            return Ok(());
        };
        let is_inherited = self.description.is_some();
        let has_patterns = self.authorization.has_patterns();
        let disks = match check.verdict() {
            DomainVerdict::Domain(disks) => Some(disks.nbd_disks.clone()),
            DomainVerdict::NoDomain => None,
            DomainVerdict::Unavailable if has_patterns && !is_inherited => None,
            // QEMU does not retry after a rejection, so it waits.
            DomainVerdict::Pending | DomainVerdict::Unavailable => {
                if !self.readiness.closed {
                    self.deadline = cx.now() + HANDSHAKE_IDLE;
                }
                return Ok(());
            }
        };
        self.domain_check = None;
        let has_nothing = disks.is_none() && !has_patterns;
        self.authorization.set_domain_disks(disks.unwrap_or_default());
        if is_inherited && !self.authorization.may_open(&self.name, None) {
            return Err(EndReason::Denied(self.authorization.denial_message(&self.name)));
        }
        if has_nothing {
            self.enter_pending(cx);
            self.admit(cx, Err(no_domain_message(user)));
        }
        Ok(())
    }

    fn enter_pending(&mut self, cx: &Context<'_>) {
        self.authorization = Authorization::NoVolumes;
        self.release_slot();
        self.deadline = cx.now() + UNAUTHENTICATED_TIMEOUT;
        let displaced = self
            .export
            .admission()
            .pending
            .admit(cx.address(), self.caller.address());
        if let Some(displaced) = displaced {
            displaced.send(EvictionNotice);
        }
    }

    pub(super) fn leave_pending(&self, cx: &Context<'_>) {
        self.export.admission().pending.remove(&cx.address());
    }

    /// Grants the connection the authorization in `pass`. If `pass` is an error or a connection limit is reached, all
    /// further NBD handshake options are rejected with the error message.
    fn admit(&mut self, cx: &mut Context<'_>, pass: Result<Authorization, String>) {
        match pass.and_then(|pass| self.acquire_slot(&pass).map(|()| pass)) {
            Ok(pass) => {
                self.leave_pending(cx);
                (self.authorization, self.deadline) = (pass, cx.now() + HANDSHAKE_IDLE);
            }
            Err(message) => {
                self.record_refusal(cx, &message);
                self.was_refused = true;
                self.handshake().deny(message);
            }
        }
    }

    /// Starts TLS with this process's newest key. Any earlier authorization is dropped; only the client's certificate
    /// counts from now on.
    pub(super) fn start_tls(&mut self, cx: &Context<'_>) {
        let tls = Tls::server(server_config(&cx.identity().key()));
        self.channel.start_tls(tls, std::mem::take(&mut self.outbox));
        if !self.is_unauthenticated() {
            self.enter_pending(cx);
        }
    }

    /// Performs one read during the NBD handshake. Returns `None` if the connection must wait for the next event loop
    /// iteration.
    pub(super) fn read_options(&mut self, cx: &mut Context<'_>) -> Result<Option<ReadOutcome>, EndReason> {
        let was_handshaking = self.channel.is_tls_handshaking();
        if was_handshaking && !self.export.admission().take_tls_step(cx.now()) {
            return Ok(None);
        }
        let mut buf = [0; HANDSHAKE_READ_BYTES];
        let outcome = self.channel.read_into(&mut buf, &mut [], cx.calls())?;
        if was_handshaking && !self.channel.is_tls_handshaking() {
            let certificate = self.channel.tls().and_then(Tls::peer_certificate);
            let pass = Authorization::for_certificate(cx.identity(), certificate);
            self.admit(cx, pass);
        }
        if self.is_unauthenticated() {
            if self.channel.received_bytes() > UNAUTHENTICATED_BYTES_MAX as u64 {
                return Err(EndReason::Unauthenticated(
                    "the client sent too much data before authenticating",
                ));
            }
            if self.channel.received_bytes() > 0 {
                self.export.admission().pending.mark_active(&cx.address());
            }
        } else if outcome.count() > 0 {
            self.deadline = cx.now() + HANDSHAKE_IDLE;
        }
        self.handshake().receive(&buf[..outcome.count()]);
        Ok(Some(outcome))
    }

    pub(super) fn record_refusal(&self, cx: &mut Context<'_>, message: &dyn fmt::Display) {
        if self.export.count_refusal(cx) {
            tracing::warn!(from = %self.describe_client(), "NBD client rejected: {message}");
        }
    }
}
