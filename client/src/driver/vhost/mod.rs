//! vhost-user connections. The [device](crate::vhost::Device) decides; this module moves its messages and files.
//!
//! Reading order: `sockets` and `seat` (where hypervisors connect), this file (one connection), `disk` (its volume),
//! `moving` (to the volume's thread), `channel` and `mapping` (system calls).

mod channel;
mod disk;
mod mapping;
mod moving;
mod seat;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::sync::Arc;
use std::{fmt, io};

use cairn_proto::guests;
use cairn_proto::ids::GuestName;
use cairn_proto::time::Time;
use mio::Interest;
use mio::unix::SourceFd;

use self::channel::Channel;
use self::disk::{Disk, Session};
use self::mapping::Mapping;
use self::seat::{Seat, Sitting};
pub(super) use self::sockets::Socket;
use super::Core;
use super::access::{Pass, volume_of};
use super::guests::naming::split_name;
use super::limits::{GUEST_BYTES_MAX, REMOVED_MEMORY_KEPT, RING_REQUESTS_PER_TURN, ROUNDS_MAX, VHOST_CONNECTIONS_MAX};
use super::socket::{Readiness, Stream};
use super::thread::{Driver, Origin, Phase, Source, kick_token, token_of};
use super::volumes::{DiskId, User};
use crate::fencing::api::ClaimMode;
use crate::vhost::{Action, Device, Header, Message, Token, Violation};
use crate::volume::api::{VolumeError, VolumeReply};

/// What the driver keeps about all of them, by their keys.
#[derive(Default)]
pub(super) struct Vhost {
    pub(super) sockets: BTreeMap<String, usize>,
    pub(super) connections: BTreeSet<usize>,
    /// Connections with rings whose guest may not kick.
    polled: BTreeSet<usize>,
    /// Counts the connections of all threads, for their bound: each connection holds a clone.
    places: Arc<()>,
}

/// The eventfds of one ring.
#[derive(Default)]
struct RingFiles {
    kick: Option<OwnedFd>,
    call: Option<OwnedFd>,
    error: Option<OwnedFd>,
}

/// A hypervisor's connection for one disk.
pub(super) struct Connection {
    pub(super) readiness: Readiness,
    /// Tells it from others that had its key before.
    serial: u64,
    sitting: Sitting,
    _place: Arc<()>,
    /// The name of its socket, with and without the ID.
    name: String,
    disk_name: String,
    channel: Channel,
    /// Whether its memory needs no seal.
    is_trusted: bool,
    guest: guests::Guest,
    mode: ClaimMode,
    device: Device<Mapping>,
    files: BTreeMap<usize, RingFiles>,
    /// The socket for the export's own requests.
    backend: Option<OwnedFd>,
    /// Until when memory stays mapped that the hypervisor has removed.
    removed_until: Option<Time>,
    disk: Disk,
    /// The disk that it has opened. It never gets another one.
    opened: Option<DiskId>,
    session: Session,
    /// Its requests wait for room. Whoever makes room resumes it.
    is_blocked: bool,
    /// A request was given up. The hypervisor must connect again, so that it is taken up.
    is_abandoned: bool,
    /// Its share of the bytes that all guests hold.
    held: u64,
}

/// Why a connection is over.
enum Over {
    /// The hypervisor has closed it.
    Closed,
    Shutdown,
    Refused(String),
    Violation(Violation),
    Io(io::Error),
}

impl fmt::Display for Over {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Over::Closed => f.write_str("the hypervisor has closed it"),
            Over::Shutdown => f.write_str("this export is shutting down"),
            Over::Refused(words) => f.write_str(words),
            Over::Violation(violation) => violation.fmt(f),
            Over::Io(error) => error.fmt(f),
        }
    }
}

impl From<io::Error> for Over {
    fn from(error: io::Error) -> Over {
        Over::Io(error)
    }
}

impl From<Violation> for Over {
    fn from(violation: Violation) -> Over {
        Over::Violation(violation)
    }
}

impl Connection {
    pub(super) fn kicked(&mut self, ring: usize) {
        self.device.kicked(ring);
    }

    /// Takes the result of a guest's request, or without a token that of the export's own first read.
    fn complete(&mut self, token: Option<Token>, result: Result<VolumeReply, VolumeError>) {
        match (token, result, self.session) {
            (_, Err(VolumeError::Shutdown), _) => self.is_abandoned = true,
            (Some(token), result, _) => self.device.complete(token, result),
            // After a refusal the gate refuses each request.
            (None, _, Session::Claiming(session)) => {
                self.session = Session::Serving(session);
                self.device.serve();
            }
            (None, ..) => unreachable!("a session outlasts its first read"),
        }
    }

    fn wants_turn(&self) -> bool {
        let has_message = self.readiness.readable && self.device.wants_message();
        has_message || (!self.is_blocked && self.device.has_requests())
    }

    fn signal(&self, ring: usize, file: impl Fn(&RingFiles) -> &Option<OwnedFd>) {
        if let Some(file) = self.files.get(&ring).and_then(|files| file(files).as_ref()) {
            // It fails only if earlier signals are unread.
            let _ = rustix::io::write(file, &1u64.to_ne_bytes());
        }
    }
}

impl<C: Core> Driver<C> {
    /// Adds a connection that was accepted at the socket of this name. The error says why it is refused.
    fn add_vhost(&mut self, seat: &Seat, name: &str, mut stream: Stream) -> Result<(), String> {
        if let Some(client) = seat.client() {
            return Err(format!("{client} uses the socket"));
        }
        let (disk_name, id) = split_name(name);
        let user = cairn_wire::local::peer_user(&stream).map_err(|error| error.to_string())?;
        let own_user = rustix::process::geteuid().as_raw();
        let pass = Pass::of_user(&self.settings.access, own_user, user)?;
        if !pass.opens(&disk_name, None) {
            return Err(pass.refusal(&disk_name).to_string());
        }
        if Arc::strong_count(&self.vhost.places) > VHOST_CONNECTIONS_MAX {
            return Err(format!(
                "this export has {VHOST_CONNECTIONS_MAX} of them: start another export"
            ));
        }
        let process = cairn_wire::local::peer_process(&stream);
        let guest = self.name_guest(id.as_deref(), process, format_args!("user {user}"));
        if guest.name == GuestName::NONE && !self.settings.read_only {
            let words = &guest.words;
            tracing::warn!("{words} can take back a disk that it has lost: use `cairn attach {name} --guest ID`");
        }
        let serial = self.peers.next_serial();
        let sitting = seat.take(serial, &guest.words, stream.as_fd());
        let sitting = sitting.map_err(|error| error.to_string())?;
        let entry = self.sources.vacant_entry();
        let key = entry.key();
        let watched = self
            .poll
            .registry()
            .register(&mut stream, token_of(key), Interest::READABLE);
        watched.map_err(|error| error.to_string())?;
        entry.insert(Some(Source::Vhost(Box::new(Connection {
            readiness: Readiness::default(),
            serial,
            sitting,
            _place: self.vhost.places.clone(),
            name: name.to_string(),
            channel: Channel::new(stream),
            // These two users can end the export anyway.
            is_trusted: user == 0 || user == own_user || self.settings.access.vhost_unsealed,
            mode: if guest.name == GuestName::NONE {
                ClaimMode::Direct
            } else {
                ClaimMode::Local
            },
            guest,
            device: Device::new(self.settings.read_only || volume_of(&disk_name) != disk_name),
            disk_name,
            files: BTreeMap::new(),
            backend: None,
            removed_until: None,
            disk: Disk::Closed,
            opened: None,
            session: Session::None,
            is_blocked: false,
            is_abandoned: false,
            held: 0,
        }))));
        self.vhost.connections.insert(key);
        Ok(())
    }

    fn connection(&mut self, key: usize) -> Option<&mut Connection> {
        match self.sources.get_mut(key)? {
            Some(Source::Vhost(connection)) => Some(connection),
            _ => None,
        }
    }

    fn take_connection(&mut self, key: usize, serial: u64) -> Option<Box<Connection>> {
        self.connection(key).filter(|connection| connection.serial == serial)?;
        match self.sources[key].take() {
            Some(Source::Vhost(connection)) => Some(connection),
            _ => unreachable!("it was just seen"),
        }
    }

    /// Gives a result to its connection, if that is still there.
    pub(super) fn complete_vhost(
        &mut self,
        (key, serial): (usize, u64),
        token: Option<Token>,
        result: Result<VolumeReply, VolumeError>,
    ) {
        if let Some(connection) = self.connection(key).filter(|connection| connection.serial == serial) {
            connection.complete(token, result);
            self.resumed.insert(key);
        }
    }

    /// Drives a connection that was taken out of the table, and puts it back or ends it. It takes new messages and
    /// requests only in its turn: a guest can fill its ring again as fast as the ring is emptied.
    pub(super) fn with_vhost(&mut self, key: usize, mut connection: Box<Connection>, has_turn: bool) {
        let result = self.drive_vhost(key, &mut connection, has_turn);
        self.account_vhost(&mut connection);
        if let Err(over) = result {
            return self.end_vhost(key, connection, &over);
        }
        if has_turn {
            self.vhost.polled.insert(key);
        }
        if connection.wants_turn() && !std::mem::replace(&mut connection.readiness.queued, true) {
            self.ready.push_back(key);
        }
        self.sources[key] = Some(Source::Vhost(connection));
    }

    fn account_vhost(&mut self, connection: &mut Connection) {
        let held = connection.device.held_bytes();
        self.recount(std::mem::replace(&mut connection.held, held), held);
    }

    fn drive_vhost(&mut self, key: usize, connection: &mut Connection, has_turn: bool) -> Result<(), Over> {
        // Nothing more begins for a hypervisor that has gone. Its guest may be at work elsewhere.
        if connection.readiness.closed {
            return Err(Over::Closed);
        }
        connection.is_blocked = self.phase != Phase::Running;
        if has_turn && connection.readiness.writable && !connection.is_blocked {
            self.open_arrived(key, connection)?;
        }
        // The volume was being closed for another guest, and is open again now.
        if let (Session::Wanted(rings), Disk::Open(_), false) =
            (connection.session, &connection.disk, connection.is_blocked)
        {
            self.begin_session(key, connection, rings);
        }
        if has_turn {
            for _ in 0..ROUNDS_MAX {
                if !self.read_message(key, connection)? {
                    break;
                }
                self.act_for_device(key, connection)?;
            }
            self.take_ring_requests(key, connection);
        }
        connection.device.signal();
        self.act_for_device(key, connection)?;
        match connection.is_abandoned || (self.phase != Phase::Running && connection.device.is_idle()) {
            true => Err(Over::Shutdown),
            false => Ok(()),
        }
    }

    /// Handles one message. Returns false if there is none, or if it must wait.
    fn read_message(&mut self, key: usize, connection: &mut Connection) -> Result<bool, Over> {
        if !connection.readiness.readable || !connection.device.wants_message() {
            return Ok(false);
        }
        let received = connection.channel.receive()?;
        connection.readiness.readable = received.is_some();
        if let Some((header, message, files)) = received {
            self.handle_message(key, connection, header, &message, files)?;
        }
        Ok(connection.readiness.readable)
    }

    fn handle_message(
        &mut self,
        key: usize,
        connection: &mut Connection,
        header: Header,
        message: &Message,
        files: Vec<OwnedFd>,
    ) -> Result<(), Over> {
        let (mut files, mut mappings) = (files.into_iter(), Vec::new());
        for (window, file) in message.windows().into_iter().zip(&mut files) {
            mappings.push(Mapping::new(file, window, connection.is_trusted)?);
        }
        let mut eventfd = || files.next().map(mapping::check_eventfd).transpose();
        match *message {
            Message::SetVringKick(ring) => {
                let slot = &mut connection.files.entry(ring).or_default().kick;
                self.unwatch(std::mem::replace(slot, eventfd()?).as_ref());
                // Each write to the eventfd is an event, so nobody has to read it.
                let mut kick = SourceFd(&slot.as_ref().expect("the message has a file").as_raw_fd());
                let registry = self.poll.registry();
                registry.register(&mut kick, kick_token(key, ring), Interest::READABLE)?;
            }
            Message::SetVringCall(ring) => connection.files.entry(ring).or_default().call = eventfd()?,
            Message::SetVringErr(ring) => connection.files.entry(ring).or_default().error = eventfd()?,
            Message::RemMemReg(_) => connection.removed_until = Some(self.now + REMOVED_MEMORY_KEPT),
            Message::SetBackendReqFd => connection.backend = files.next(),
            _ => {}
        }
        Ok(connection.device.handle(header, message, mappings)?)
    }

    /// Closing is not enough: the kernel watches an eventfd for as long as the hypervisor has it.
    fn unwatch(&self, kick: Option<&OwnedFd>) {
        if let Some(kick) = kick {
            let _ = self.poll.registry().deregister(&mut SourceFd(&kick.as_raw_fd()));
        }
    }

    fn act_for_device(&mut self, key: usize, connection: &mut Connection) -> Result<(), Over> {
        while let Some(action) = connection.device.poll_action() {
            let stream = &connection.channel.stream;
            match action {
                Action::Reply(bytes) => channel::send(stream, &bytes, &[])?,
                Action::ReplyWithFile(bytes, size) => {
                    channel::send(stream, &bytes, &[mapping::new_file(size)?.as_fd()])?
                }
                // A hypervisor that does not read its socket only misses a growth.
                Action::Notify(bytes) => drop(connection.backend.as_ref().map(|to| channel::send(to, &bytes, &[]))),
                Action::NeedDisk => match connection.disk {
                    Disk::Closed => self.open_disk(key, connection),
                    Disk::Gone => return Err(Over::Refused("its volume is gone".to_string())),
                    Disk::Opening(_) | Disk::Arrived(_) | Disk::Open(_) => {}
                },
                Action::Started(rings) => self.begin_session(key, connection, rings),
                Action::HandOver(rings) => self.hand_over(key, connection, rings),
                Action::Interrupt(ring) => connection.signal(ring, |files| &files.call),
                Action::Broken(ring, why) => {
                    self.metrics.rings_broken.increment(1);
                    if self.may_log() {
                        tracing::warn!(
                            socket = connection.name,
                            ring,
                            "a ring stops until its guest resets it: {why}"
                        );
                    }
                    connection.signal(ring, |files| &files.error);
                }
            }
        }
        Ok(())
    }

    fn take_ring_requests(&mut self, key: usize, connection: &mut Connection) {
        let volume = self.volumes.handle_of_user(User::Guest(key));
        for _ in 0..RING_REQUESTS_PER_TURN {
            if connection.is_blocked || !connection.device.has_requests() {
                return;
            }
            // One request is always let in: what others hold may stay for as long as their volumes can't be served.
            let is_starved = self.guest_bytes > GUEST_BYTES_MAX && !connection.device.is_idle();
            if is_starved || volume.is_some_and(|volume| !self.core.has_room(volume)) {
                (if is_starved {
                    &mut self.starved
                } else {
                    &mut self.crowded
                })
                .insert(key);
                connection.is_blocked = true;
                return;
            }
            // A write that has failed in the device may have cost a long copy, and holds nothing. So the turn ends.
            let Some((token, op)) = connection.device.next_request() else {
                return;
            };
            let (Some(volume), Session::Serving(session)) = (volume, connection.session) else {
                let gone = VolumeError::Gone("it does not exist".to_string());
                return connection.device.complete(token, Err(gone));
            };
            let (serial, token) = (connection.serial, Some(token));
            self.submit(
                volume,
                session,
                op,
                self.settings.read_only,
                Origin::Vhost { key, serial, token },
            );
            self.account_vhost(connection);
        }
    }

    /// Gives a turn to each connection with requests in a polled ring. Returns whether there is one.
    pub(super) fn poll_rings(&mut self) -> bool {
        let before = self.ready.len();
        for key in &self.vhost.polled {
            if let Some(Source::Vhost(connection)) = &mut self.sources[*key]
                && !connection.readiness.queued
                && connection.wants_turn()
            {
                connection.readiness.queued = true;
                self.ready.push_back(*key);
            }
        }
        self.ready.len() > before
    }

    /// Has all guests kick again, before the thread sleeps. Returns whether a request came meanwhile.
    pub(super) fn rest_rings(&mut self) -> bool {
        for key in &self.vhost.polled {
            if let Some(Source::Vhost(connection)) = &mut self.sources[*key] {
                connection.device.rest();
            }
        }
        let has_news = self.poll_rings();
        self.vhost.polled.clear();
        has_news
    }

    /// Does what is due for all connections.
    pub(super) fn check_vhost(&mut self) {
        // A thread that never sleeps would poll the rings of idle guests for ever.
        self.rest_rings();
        for key in self.vhost.connections.clone() {
            if let Some(Source::Vhost(mut connection)) = self.sources[key].take() {
                self.check_disk(key, &mut connection);
                self.with_vhost(key, connection, false);
            }
        }
        self.metrics.vhost_connections.set(self.vhost.connections.len() as f64);
    }

    /// Closes all connections. Their open requests stay marked, for the next export.
    pub(super) fn drop_vhost_connections(&mut self) {
        for key in self.vhost.connections.clone() {
            if let Some(Source::Vhost(connection)) = self.sources[key].take() {
                self.end_vhost(key, connection, &Over::Shutdown);
            }
        }
    }

    fn end_vhost(&mut self, key: usize, mut connection: Box<Connection>, over: &Over) {
        let (socket, from) = (&connection.name, &connection.guest.words);
        if matches!(over, Over::Closed | Over::Io(_)) && connection.device.is_unused() && self.may_log() {
            let rings = crate::vhost::limits::RINGS_MAX;
            tracing::warn!(
                socket,
                from,
                "the hypervisor has left before it used the disk. QEMU wants a queue for each CPU, and a disk has at most \
                 {rings}: add `num-queues=4` to its device"
            );
        } else if matches!(over, Over::Closed | Over::Shutdown) {
            tracing::debug!(socket, from, "a vhost-user connection ended: {over}");
        } else if self.may_log() {
            tracing::warn!(socket, from, "a vhost-user connection was closed: {over}");
        }
        self.end_session(key, &connection, over);
        self.forget_vhost(key, &mut connection);
    }

    fn forget_vhost(&mut self, key: usize, connection: &mut Connection) {
        for files in connection.files.values() {
            self.unwatch(files.kick.as_ref());
        }
        self.sources.remove(key);
        for keys in [
            &mut self.vhost.connections,
            &mut self.vhost.polled,
            &mut self.starved,
            &mut self.crowded,
            &mut self.resumed,
        ] {
            keys.remove(&key);
        }
        self.recount(std::mem::take(&mut connection.held), 0);
    }
}
