//! How an NBD connection gets its [`Pass`], and loses it.
//!
//! A connection without a pass is a *stranger*. Strangers wait in a lobby, within the bounds of
//! [`cairn_trust::limits`], and take no place from other connections.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::{fmt, io};

use cairn_proto::time::Time;
use cairn_trust::limits::{STRANGER_BYTES_MAX, STRANGER_TIMEOUT};
use cairn_trust::lobby::Lobby;
use cairn_trust::tls::server_config;
use cairn_wire::tls::Tls;

use super::{Guest, Over, Stage};
use crate::driver::Core;
use crate::driver::access::{Access, Pass};
use crate::driver::limits::{
    GUESTS_MAX, GUESTS_PER_KEY_MAX, GUESTS_PER_USER_MAX, HANDSHAKE_IDLE, HANDSHAKE_READ_BYTES, REFUSAL_LOG_PERIOD,
    REFUSALS_LOGGED_MAX, TLS_STEPS_MAX,
};
use crate::driver::socket::{ReadOutcome, Stream};
use crate::driver::thread::{Driver, Source};
use crate::nbd::TlsMode;

/// The other end of a connection, as the kernel tells it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Caller {
    /// The id of a user of this host.
    User(u32),
    Tcp(SocketAddr),
}

impl Caller {
    pub(super) fn of(stream: &Stream) -> io::Result<Caller> {
        Ok(match stream {
            Stream::Tcp(stream) => Caller::Tcp(stream.peer_addr()?),
            Stream::Unix(stream) => Caller::User(cairn_wire::local::peer_user(stream)?),
        })
    }

    pub(super) fn tls_mode(self, access: &Access) -> TlsMode {
        match self {
            Caller::User(_) => TlsMode::Off,
            Caller::Tcp(_) if access.plain_tcp => TlsMode::Optional,
            Caller::Tcp(_) => TlsMode::Required,
        }
    }

    /// In the lobby all refused users of this host share one address.
    fn address(self) -> IpAddr {
        match self {
            Caller::User(_) => Ipv4Addr::UNSPECIFIED.into(),
            Caller::Tcp(address) => address.ip(),
        }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Caller::User(id) => write!(f, "user {id}"),
            Caller::Tcp(address) => address.fmt(f),
        }
    }
}

/// What the driver keeps about all strangers.
#[derive(Default)]
pub(in crate::driver) struct Strangers {
    pub(super) lobby: Lobby<usize>,
    /// The passes that were given out. Their connections may have moved to other threads.
    admitted: Vec<Weak<Pass>>,
    /// Steps of TLS handshakes in this turn of the loop.
    tls_steps: u32,
    /// Refusals that were logged in the period that ends at `log_until`.
    logged: u32,
    log_until: Time,
}

impl Strangers {
    /// The driver's loop begins another turn.
    pub(in crate::driver) fn next_turn(&mut self) {
        self.tls_steps = 0;
    }
}

impl<C: Core> Driver<C> {
    /// Gives a new connection what it may have without a certificate.
    pub(super) fn welcome(&mut self, key: usize, guest: &mut Guest) {
        let access = &self.settings.access;
        match guest.caller {
            Caller::User(user) => {
                let pass = Pass::of_user(access, rustix::process::geteuid().as_raw(), user);
                self.admit(key, guest, pass);
            }
            Caller::Tcp(_) if access.plain_tcp => self.admit(key, guest, Ok(Pass::Everything)),
            Caller::Tcp(_) => {}
        }
        if guest.is_stranger() {
            self.enter_lobby(key, guest);
        }
    }

    fn enter_lobby(&mut self, key: usize, guest: &mut Guest) {
        guest.pass = Arc::new(Pass::Nothing);
        guest.deadline = self.now + STRANGER_TIMEOUT;
        if let Some(displaced) = self.strangers.lobby.enter(key, guest.caller.address()) {
            self.expel(displaced, &Over::Stranger("a newer connection took its place"));
        }
    }

    /// Lets a stranger in, or has all its options refused in words.
    fn admit(&mut self, key: usize, guest: &mut Guest, pass: Result<Pass, String>) {
        match pass.and_then(|pass| self.check_room(&pass).map(|()| pass)) {
            Ok(pass) => {
                self.strangers.lobby.leave(&key);
                guest.pass = Arc::new(pass);
                self.strangers.admitted.push(Arc::downgrade(&guest.pass));
                guest.deadline = self.now + HANDSHAKE_IDLE;
            }
            Err(words) => {
                self.note_refusal(guest.caller, &words);
                guest.was_refused = true;
                if let Stage::Handshake(handshake) = &mut guest.stage {
                    handshake.deny(words);
                }
            }
        }
    }

    fn check_room(&mut self, pass: &Pass) -> Result<(), String> {
        self.strangers.admitted.retain(|pass| pass.strong_count() > 0);
        let passes = || self.strangers.admitted.iter().filter_map(Weak::upgrade);
        if passes().count() >= GUESTS_MAX {
            return Err(format!(
                "this export has {GUESTS_MAX} connections already: close some, or start another export"
            ));
        }
        if matches!(pass, Pass::User(..)) && passes().filter(|other| **other == *pass).count() >= GUESTS_PER_USER_MAX {
            return Err(format!(
                "this user has {GUESTS_PER_USER_MAX} connections already: close some"
            ));
        }
        if pass.peer().is_some() && passes().filter(|other| **other == *pass).count() >= GUESTS_PER_KEY_MAX {
            return Err(format!(
                "this certificate has {GUESTS_PER_KEY_MAX} connections already: close some"
            ));
        }
        Ok(())
    }

    pub(super) fn all_guests(&self) -> impl Iterator<Item = (usize, &Guest)> {
        self.sources.iter().filter_map(|(key, source)| match source {
            Some(Source::Guest(guest)) => Some((key, &**guest)),
            _ => None,
        })
    }

    /// Starts TLS with the newest key of this process. From now on only the client's certificate counts.
    pub(super) fn start_tls(&mut self, key: usize, guest: &mut Guest) {
        let tls = Tls::server(server_config(&self.keyring.identity.key()));
        guest.channel.start_tls(tls, std::mem::take(&mut guest.outbox));
        if !guest.is_stranger() {
            self.enter_lobby(key, guest);
        }
    }

    /// Reads once during the NBD handshake. Returns `None` if the connection must wait for the next turn.
    pub(super) fn read_options(&mut self, key: usize, guest: &mut Guest) -> Result<Option<ReadOutcome>, Over> {
        let was_handshaking = guest.channel.is_tls_handshaking();
        if was_handshaking && self.strangers.tls_steps >= TLS_STEPS_MAX {
            return Ok(None);
        }
        self.strangers.tls_steps += u32::from(was_handshaking);
        let mut buf = [0; HANDSHAKE_READ_BYTES];
        let outcome = guest.channel.read_into(&mut buf, &mut [], &mut self.calls)?;
        if was_handshaking && !guest.channel.is_tls_handshaking() {
            let certificate = guest.channel.tls().and_then(Tls::peer_certificate);
            let pass = Pass::of_certificate(&self.keyring.identity, certificate);
            self.admit(key, guest, pass);
        }
        if guest.is_stranger() {
            if guest.channel.received_bytes() > STRANGER_BYTES_MAX as u64 {
                return Err(Over::Stranger("it sent too much"));
            }
            self.strangers.lobby.heard(&key);
        } else if outcome.count() > 0 {
            guest.deadline = self.now + HANDSHAKE_IDLE;
        }
        if let Stage::Handshake(handshake) = &mut guest.stage {
            handshake.receive(&buf[..outcome.count()]);
        }
        Ok(Some(outcome))
    }

    /// Closes the connections whose certificates were revoked or have expired.
    pub(in crate::driver) fn expel_distrusted_guests(&mut self) {
        let distrust =
            |(key, guest): (usize, &Guest)| Some((key, self.keyring.identity.recheck(guest.pass.peer()?).err()?));
        let distrusted: Vec<_> = self.all_guests().filter_map(distrust).collect();
        for (key, why) in distrusted {
            self.expel(key, &Over::Distrusted(Box::new(why)));
        }
    }

    pub(super) fn note_refusal(&mut self, from: Caller, words: &dyn fmt::Display) {
        if self.count_refusal() {
            tracing::warn!(%from, "an NBD client is refused: {words}");
        }
    }

    /// Counts a refusal. Returns whether to log it.
    pub(in crate::driver) fn count_refusal(&mut self) -> bool {
        self.metrics.guests_refused.increment(1);
        self.may_log()
    }

    /// Whether to log one more warning that a client can repeat at will. Clients must not fill the disk.
    pub(in crate::driver) fn may_log(&mut self) -> bool {
        let strangers = &mut self.strangers;
        if self.now >= strangers.log_until {
            (strangers.logged, strangers.log_until) = (0, self.now + REFUSAL_LOG_PERIOD);
        }
        strangers.logged = strangers.logged.saturating_add(1);
        strangers.logged <= REFUSALS_LOGGED_MAX
    }
}
