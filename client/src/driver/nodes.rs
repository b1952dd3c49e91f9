//! The driver's connections to storage nodes. Each carries the core's sessions with one or more devices.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsFd;

use cairn_api::internal::PathFault;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::frame::{EncodedFrame, FrameError};
use cairn_proto::ids::Correlation;
use cairn_proto::keys::Fingerprint;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::{Envelope, Hello, Message, Purpose, features};
use cairn_proto::time::Time;
use cairn_trust::TrustError;
use cairn_wire::fan_out::{FAN_OUT_MAX, FAN_OUT_PIECES_MAX};
use cairn_wire::frames::{FrameProgress, FrameReader};
use cairn_wire::limits::RECEIVE_BYTES_MAX;
use cairn_wire::local::{check_same_user, prepare_local, socket_names};
use cairn_wire::outbox::Outbox;
use cairn_wire::tcp::disable_send_delay;
use cairn_wire::tls::{Encryption, RecordBuffer, TlsError};
use mio::Interest;
use mio::net::{TcpStream, UnixStream};

use super::channels::{Channels, Session, Sharing};
use super::limits::{
    ADDRESS_TIMEOUT, ADDRESSES_MAX, FRAME_READ_AHEAD_BYTES, LOST_LATELY, LOST_MAX, RECONNECT_JITTER_MAX, ROUNDS_MAX,
};
use super::loss::LossSampler;
use super::meta::Job;
use super::socket::{ReadOutcome, Readiness, Stream};
use super::thread::{Driver, Source, token_of};
use crate::core::api::{ConnId, Event};

enum Stage {
    /// The node's host names are being resolved.
    Resolving,
    /// The connection was lost recently, so the attempt waits for a random delay. This keeps all clients from
    /// reconnecting at the same instant.
    Delayed {
        addresses: VecDeque<SocketAddr>,
        until: Time,
    },
    /// Connecting to `address`. The addresses in `rest` are tried next.
    Connecting {
        stream: Stream,
        address: SocketAddr,
        rest: VecDeque<SocketAddr>,
        deadline: Time,
    },
    /// The socket is connected. The addresses in `rest` are tried if the peer fails authentication.
    Up {
        stream: Stream,
        reader: FrameReader<BlockBuf>,
        address: SocketAddr,
        rest: VecDeque<SocketAddr>,
    },
}

/// The parameters of a connection to a storage node. The client's sessions with several devices share one connection if
/// these parameters are equal. All devices of a node have the same addresses and keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) addresses: Vec<String>,
    pub(super) keys: Vec<Fingerprint>,
    pub(super) own_key: Fingerprint,
    pub(super) purpose: Purpose,
    pub(super) is_bulk: bool,
}

/// A connection to a node, or an attempt to make one.
pub(super) struct Link {
    pub(super) readiness: Readiness,
    target: Target,
    /// The logical connection to one device for which this connection to the node was opened. Other devices of the node
    /// may share it later.
    first: Session,
    channels: Channels,
    stage: Stage,
    /// The keys accepted for the node. After the TLS handshake, only the key with which it authenticated.
    keys: Vec<Fingerprint>,
    wire: Encryption,
    records: RecordBuffer,
    outbox: Outbox,
    /// The request whose round-trip time is being sampled, with its send time. Only one at a time, to keep the overhead
    /// low.
    measured: Option<(Correlation, Time)>,
    loss: LossSampler,
}

/// The reason why a connection to a node has ended.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    #[error("the storage node closed the connection")]
    Closed,
    #[error("{0}")]
    Lost(io::Error),
    #[error("{0}")]
    Frame(FrameError),
    #[error("{0}")]
    Tls(TlsError),
    #[error("the storage node's credential was revoked")]
    Revoked,
    /// The node is not reading, and the send queue has exceeded its limit.
    #[error("the send queue is over its limit: the storage node is not reading from the connection")]
    Stuck,
}

impl Link {
    /// Returns the time until which the connection attempt is delayed, if it is.
    pub(super) fn delayed_until(&self) -> Option<Time> {
        match self.stage {
            Stage::Delayed { until, .. } => Some(until),
            _ => None,
        }
    }

    /// Returns whether the socket is connected and writable.
    fn is_writable(&self) -> bool {
        matches!(self.stage, Stage::Up { .. }) && self.readiness.writable
    }

    pub(super) fn is_overdue(&self, now: Time) -> bool {
        match &self.stage {
            Stage::Connecting { deadline: at, .. } | Stage::Delayed { until: at, .. } => now >= *at,
            Stage::Resolving | Stage::Up { .. } => false,
        }
    }
}

impl Driver {
    /// Opens `session`, the core's logical connection to one device. Multiplexes it onto an existing connection to the
    /// device's node if one fits `target`, or else opens a new connection.
    pub(super) fn connect(&mut self, session: Session, target: Target) {
        for (_, key) in self.links.range((target.clone(), 0)..=(target.clone(), usize::MAX)) {
            if let Some(Source::Node(link)) = &mut self.sources[*key]
                && link.channels.admits(session.device)
            {
                self.by_conn.insert(session.conn, (*key, link.channels.add(session)));
                if link.channels.sharing == Sharing::Shared {
                    self.core.handle(self.now, Event::Connected { conn: session.conn });
                }
                return;
            }
        }
        let key = self.sources.insert(None);
        self.links.insert((target.clone(), key));
        let conn = session.conn;
        let addresses = target.addresses.clone();
        let mut link = Box::new(Link {
            readiness: Readiness::default(),
            first: session,
            channels: Channels::default(),
            stage: Stage::Resolving,
            keys: target.keys.clone(),
            target,
            wire: Encryption::Plain,
            records: RecordBuffer::default(),
            outbox: Outbox::default(),
            measured: None,
            loss: LossSampler::default(),
        });
        self.by_conn.insert(conn, (key, link.channels.add(session)));
        if self.keyring.are_revoked(&link.keys) {
            return self.link_gone(key, &link, true);
        }
        let literal = addresses.iter().take(ADDRESSES_MAX).map(|address| address.parse().ok());
        match literal.collect() {
            Some(addresses) => self.begin(key, link, addresses),
            None => match self.enqueue_job(Job::Resolve { conn, addresses }) {
                Ok(()) => self.sources[key] = Some(Source::Node(link)),
                Err(_) => self.link_gone(key, &link, true),
            },
        }
    }

    pub(super) fn resolved(&mut self, conn: ConnId, addresses: Vec<SocketAddr>) {
        let Some(&(key, _)) = self.by_conn.get(&conn) else {
            return;
        };
        if let Some(Source::Node(link)) = self.sources[key].take() {
            self.begin(key, link, addresses.into());
        }
    }

    /// Starts connecting, after a random delay if the device's connection was lost recently.
    fn begin(&mut self, key: usize, mut link: Box<Link>, addresses: VecDeque<SocketAddr>) {
        let lost_lately = self
            .lost
            .get(&link.first.device)
            .is_some_and(|at| self.now < *at + LOST_LATELY);
        if !lost_lately {
            return self.try_addresses(key, link, addresses);
        }
        let [drawn] = *cairn_trust::random();
        let until = self.now + RECONNECT_JITTER_MAX * u32::from(drawn) / u32::from(u8::MAX);
        self.next_check = self.next_check.min(until);
        link.stage = Stage::Delayed { addresses, until };
        self.sources[key] = Some(Source::Node(link));
    }

    /// Starts connecting to the first address in `rest` that does not fail immediately.
    fn try_addresses(&mut self, key: usize, mut link: Box<Link>, mut rest: VecDeque<SocketAddr>) {
        while let Some(address) = rest.pop_front() {
            let interests = Interest::READABLE | Interest::WRITABLE;
            let stream = connect(address, self.keyring.is_tls_only).and_then(|mut stream| {
                self.poll.registry().register(&mut stream, token_of(key), interests)?;
                Ok(stream)
            });
            match stream {
                Ok(stream) => {
                    let deadline = self.now + ADDRESS_TIMEOUT;
                    link.readiness = Readiness {
                        queued: link.readiness.queued,
                        ..Readiness::default()
                    };
                    link.stage = Stage::Connecting {
                        stream,
                        address,
                        rest,
                        deadline,
                    };
                    self.sources[key] = Some(Source::Node(link));
                    return;
                }
                Err(error) => tracing::debug!(
                    device = %link.first.device, %address, %error,
                    "can't connect to the storage node"
                ),
            }
        }
        self.link_gone(key, &link, true);
    }

    /// Tries the next address, after the current attempt has failed or timed out, or the reconnect delay has elapsed.
    pub(super) fn try_next_address(&mut self, key: usize, mut link: Box<Link>) {
        match std::mem::replace(&mut link.stage, Stage::Resolving) {
            Stage::Connecting { rest, .. } => self.try_addresses(key, link, rest),
            Stage::Delayed { addresses, .. } => self.try_addresses(key, link, addresses),
            Stage::Resolving | Stage::Up { .. } => panic!("no address of {} is being tried", link.first.device),
        }
    }

    /// Handles the readiness of a connection that the caller has taken out of the table, and then puts it back or
    /// closes it.
    pub(super) fn with_link(&mut self, key: usize, mut link: Box<Link>) {
        if let Stage::Connecting { stream, .. } = &link.stage {
            if !link.readiness.writable {
                self.sources[key] = Some(Source::Node(link));
                return;
            }
            match connected(stream) {
                Ok(true) => self.link_up(&mut link),
                Ok(false) => {
                    link.readiness.writable = false;
                    self.sources[key] = Some(Source::Node(link));
                    return;
                }
                Err(error) => {
                    tracing::debug!(device = %link.first.device, %error, "can't connect to the storage node");
                    return self.try_next_address(key, link);
                }
            }
        }
        match self.receive(&mut link) {
            Err(CloseReason::Tls(TlsError::Untrusted(why))) => self.handle_unauthenticated_peer(key, link, &why),
            result => self.put_back(key, link, result),
        }
    }

    /// Handles a peer that failed to authenticate with the device's key, and tries the next address. No requests were
    /// sent to that peer.
    fn handle_unauthenticated_peer(&mut self, key: usize, mut link: Box<Link>, why: &TrustError) {
        let Stage::Up { address, rest, .. } = std::mem::replace(&mut link.stage, Stage::Resolving) else {
            unreachable!("a handshake was under way")
        };
        self.metrics.device_wrong_key.increment(1);
        self.report_fault(&link, PathFault::WrongPeer);
        if self.keyring.impersonated.len() >= LOST_MAX {
            self.keyring.impersonated.clear();
        }
        if self.keyring.impersonated.insert(link.first.device) {
            let advice = "using the other replicas; check which process listens on that address";
            tracing::warn!(
                %why,
                "the peer at {address} failed to authenticate as device {}: {advice}", link.first.device
            );
        }
        link.wire = Encryption::Plain;
        self.try_addresses(key, link, rest);
    }

    /// Handles a newly connected socket. For TCP, the core is notified only after the TLS handshake.
    fn link_up(&mut self, link: &mut Link) {
        let stage = std::mem::replace(&mut link.stage, Stage::Resolving);
        let Stage::Connecting {
            stream, address, rest, ..
        } = stage
        else {
            unreachable!("it was being connected")
        };
        match stream {
            Stream::Unix(_) => self.core.handle(self.now, Event::Connected { conn: link.first.conn }),
            Stream::Tcp(_) => {
                link.wire = self.keyring.client_session(link.target.own_key, &link.keys);
                link.records = RecordBuffer::new(RECEIVE_BYTES_MAX);
                // The core forgets this cause when the hellos have been exchanged.
                self.report_fault(link, PathFault::Handshake);
            }
        }
        let reader = FrameReader::new(FRAME_READ_AHEAD_BYTES);
        link.stage = Stage::Up {
            stream,
            reader,
            address,
            rest,
        };
    }

    fn receive(&mut self, link: &mut Link) -> Result<(), CloseReason> {
        for _ in 0..ROUNDS_MAX {
            let Stage::Up { stream, reader, .. } = &mut link.stage else {
                return Ok(());
            };
            if !link.readiness.readable {
                return Ok(());
            }
            let [data, ahead] = match link.wire {
                Encryption::Plain => reader.spare_buffers(),
                Encryption::Tls(_) => [&mut [], link.records.spare_buffer()],
            };
            let outcome = stream
                .read_into(data, ahead, &mut self.calls)
                .map_err(CloseReason::Lost)?;
            link.readiness.after_read(outcome);
            let count = match outcome {
                ReadOutcome::End => return Err(CloseReason::Closed),
                ReadOutcome::WouldBlock => return Ok(()),
                ReadOutcome::Bytes(count) | ReadOutcome::Drained(count) => count,
            };
            self.metrics.device_received_bytes.increment(count as u64);
            let Encryption::Tls(tls) = &mut link.wire else {
                reader.received(count);
                self.deliver(link)?;
                continue;
            };
            link.records.received(count);
            if tls.is_handshaking() && tls.advance_handshake(&mut link.records).map_err(CloseReason::Tls)? {
                let peer = self.keyring.identity.check(tls.peer_certificate());
                link.keys = vec![peer.map_err(|_| CloseReason::Revoked)?.fingerprint];
                self.keyring.impersonated.remove(&link.first.device);
                self.metrics.device_handshakes.increment(1);
                self.core.handle(self.now, Event::Connected { conn: link.first.conn });
            }
            while let (Encryption::Tls(tls), Stage::Up { reader, .. }) = (&mut link.wire, &mut link.stage)
                && let count @ 1.. = tls
                    .read(&mut link.records, reader.spare_buffers())
                    .map_err(CloseReason::Tls)?
            {
                reader.received(count);
                self.deliver(link)?;
            }
        }
        Ok(())
    }

    /// Passes all completely received frames to the core, except channel control frames, which are handled here.
    fn deliver(&mut self, link: &mut Link) -> Result<(), CloseReason> {
        while let Stage::Up { reader, .. } = &mut link.stage
            && let Some(envelope) = next_frame(reader)?
        {
            let (channel, _) = reader.last_frame();
            link.channels.is_suspect = false;
            if link.channels.sharing == Sharing::Unknown {
                for session in link.channels.detect_sharing(&envelope.message) {
                    match link.channels.sharing {
                        Sharing::Shared => self.core.handle(self.now, Event::Connected { conn: session.conn }),
                        _ => self.connect(session, link.target.clone()),
                    }
                }
            }
            // The node may have sent the frame before it learned that the channel was closed.
            let Some(Session { conn, device }) = link.channels.session(channel) else {
                continue;
            };
            match &envelope.message {
                Message::Credit(credit) => link.channels.credit(channel, credit.bytes, &mut link.outbox),
                Message::Close(_) => {
                    link.channels.closed(channel);
                    link.measured = None;
                    self.session_gone(conn, false);
                }
                message => {
                    self.metrics.record_response(message);
                    if let Message::Durable(done) = message {
                        self.busy_poll.record_write(self.now, done.device_time());
                    }
                    if let Some((_, since)) = link.measured.take_if(|(sent, _)| *sent == envelope.correlation) {
                        self.metrics.round_trip(device.uuid, self.now.saturating_since(since));
                    }
                    self.core.handle(self.now, Event::Frame { conn, envelope });
                }
            }
        }
        link.channels.is_used().then_some(()).ok_or(CloseReason::Closed)
    }

    /// Notifies the core of `fault` for each session that `link` carries.
    fn report_fault(&mut self, link: &Link, fault: PathFault) {
        for Session { conn, .. } in link.channels.sessions() {
            self.core.handle(self.now, Event::PathFault { conn, fault });
        }
    }

    /// Notifies the core of the connections that have lost many packets.
    pub(super) fn sample_packet_loss(&mut self) {
        let fault = PathFault::PacketLoss;
        for (_, key) in &self.links {
            if let Some(Source::Node(link)) = &mut self.sources[*key]
                && let Stage::Up { stream, .. } = &link.stage
                && link.loss.poll(self.now, stream)
            {
                for Session { conn, .. } in link.channels.sessions() {
                    self.core.handle(self.now, Event::PathFault { conn, fault });
                }
            }
        }
    }

    /// Closes the connections to devices whose keys are revoked.
    pub(super) fn leave_revoked_devices(&mut self) {
        for key in self.links.iter().map(|(_, key)| *key).collect::<Vec<_>>() {
            let is_revoked =
                |source: &mut Source| matches!(source, Source::Node(it) if self.keyring.are_revoked(&it.keys));
            if let Some(Source::Node(link)) = self.sources[key].take_if(is_revoked) {
                self.put_back(key, link, Err(CloseReason::Revoked));
            }
        }
    }

    /// Encodes `envelope` once, and queues it on each connection in `to`.
    pub(super) fn send(&mut self, to: &[ConnId], envelope: &Envelope) {
        let frame = encode(envelope);
        for conn in to {
            let Some(&(key, channel)) = self.by_conn.get(conn) else {
                continue;
            };
            let Some(Some(Source::Node(link))) = self.sources.get_mut(key) else {
                continue;
            };
            if link.measured.is_none() && envelope.message.is_request() {
                link.measured = Some((envelope.correlation, self.now));
            }
            self.metrics.sent(&envelope.message);
            link.channels.send(channel, frame.clone(), &mut link.outbox);
            self.unsent.insert(key);
        }
    }

    /// Writes queued frames to the node connections, up to `FAN_OUT_MAX` connections per call.
    pub(super) fn flush_devices(&mut self) {
        let mut links = Vec::with_capacity(FAN_OUT_MAX);
        while links.len() < FAN_OUT_MAX
            && let Some(key) = self.unsent.pop_first()
        {
            match self.sources.get_mut(key).and_then(Option::take) {
                Some(Source::Node(link)) => links.push((key, link)),
                Some(other) => self.sources[key] = Some(other),
                None => {}
            }
        }
        if links.len() > 1 {
            self.send_together(&mut links);
        }
        for (key, mut link) in links {
            let result = self.transmit(&mut link);
            self.put_back(key, link, result);
        }
    }

    /// Sends on all `links` with a single system call, as much as the sockets accept immediately. Remaining data and
    /// errors are left to each connection's next write.
    fn send_together(&mut self, links: &mut [(usize, Box<Link>)]) {
        let Some(fan_out) = self
            .fan_out
            .take_if(|_| links.iter().all(|(_, link)| link.is_writable()))
        else {
            return;
        };
        for (_, link) in links.iter_mut() {
            link.wire.encrypt(&mut link.outbox);
        }
        let mut slices = [[IoSlice::new(&[]); FAN_OUT_PIECES_MAX]; FAN_OUT_MAX];
        let mut sends = Vec::with_capacity(FAN_OUT_MAX);
        for ((_, link), slices) in links.iter().zip(&mut slices) {
            if let Stage::Up { stream, .. } = &link.stage {
                let used = link.wire.ready(&link.outbox).slices(slices);
                sends.push((stream.as_fd(), &slices[..used]));
            }
        }
        self.calls.io_uring_enter += 1;
        match fan_out.send(&sends) {
            Ok((fan_out, sent)) => {
                self.fan_out = Some(fan_out);
                for ((_, link), count) in links.iter_mut().zip(sent) {
                    link.wire.ready_mut(&mut link.outbox).advance(count);
                    self.metrics.device_sent_bytes.increment(count as u64);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "batched sends with io_uring failed; falling back to one send per device")
            }
        }
    }

    fn transmit(&mut self, link: &mut Link) -> Result<(), CloseReason> {
        let Stage::Up { stream, .. } = &mut link.stage else {
            return Ok(());
        };
        while link.readiness.writable {
            link.wire.encrypt(&mut link.outbox);
            let ready = link.wire.ready_mut(&mut link.outbox);
            let before = ready.bytes();
            if before == 0 {
                break;
            }
            link.readiness.writable = stream.write_from(ready, &mut self.calls).map_err(CloseReason::Lost)?;
            self.metrics.device_sent_bytes.increment(before - ready.bytes());
        }
        match link.channels.is_overfull(&link.outbox) {
            true => Err(CloseReason::Stuck),
            false => Ok(()),
        }
    }

    fn put_back(&mut self, key: usize, mut link: Box<Link>, result: Result<(), CloseReason>) {
        let watched = match &mut link.stage {
            Stage::Up { stream, .. } => link.readiness.watch(stream, self.poll.registry(), token_of(key)),
            _ => Ok(()),
        };
        if let Err(over) = result.and(watched.map_err(CloseReason::Lost)) {
            tracing::info!(addresses = ?link.target.addresses, "connection to a storage node closed: {over}");
            if self.lost.len() >= LOST_MAX {
                self.lost.clear();
            }
            self.lost
                .extend(link.channels.sessions().map(|it| (it.device, self.now)));
            return self.link_gone(key, &link, false);
        }
        link.wire.encrypt(&mut link.outbox);
        if link.readiness.writable && !link.wire.ready(&link.outbox).is_empty() {
            self.unsent.insert(key);
        }
        if link.readiness.readable && !std::mem::replace(&mut link.readiness.queued, true) {
            self.ready.push_back(key);
        }
        self.sources[key] = Some(Source::Node(link));
    }

    /// Closes the core's session `conn`. The connection is closed with its last session.
    pub(super) fn disconnect(&mut self, conn: ConnId) {
        let Some((key, channel)) = self.by_conn.remove(&conn) else {
            return;
        };
        let Some(Source::Node(mut link)) = self.sources[key].take() else {
            unreachable!("{conn:?} has a connection")
        };
        link.channels.close(channel, &mut link.outbox);
        link.measured = None;
        if link.channels.is_used() {
            self.unsent.insert(key);
            self.sources[key] = Some(Source::Node(link));
            return;
        }
        self.remove_link(key, &link);
        for waiting in link.channels.sessions() {
            self.connect(waiting, link.target.clone());
        }
    }

    fn remove_link(&mut self, key: usize, link: &Link) {
        self.sources.remove(key);
        self.links.remove(&(link.target.clone(), key));
        self.unsent.remove(&key);
    }

    fn link_gone(&mut self, key: usize, link: &Link, refused: bool) {
        self.remove_link(key, link);
        link.channels
            .sessions()
            .for_each(|session| self.session_gone(session.conn, refused));
    }

    fn session_gone(&mut self, conn: ConnId, refused: bool) {
        self.by_conn.remove(&conn);
        if refused {
            self.metrics.device_refused.increment(1);
        }
        self.core.handle(self.now, Event::Disconnected { conn, refused });
    }
}

/// Encodes a frame. In a `Hello`, adds the feature flag that offers to multiplex the connection.
fn encode(envelope: &Envelope) -> EncodedFrame {
    let Message::Hello(hello) = &envelope.message else {
        return envelope.encode();
    };
    let features = hello.features | features::CHANNELS;
    let message = Message::Hello(Hello {
        features,
        ..hello.clone()
    });
    Envelope { message, ..*envelope }.encode()
}

fn next_frame(reader: &mut FrameReader<BlockBuf>) -> Result<Option<Envelope>, CloseReason> {
    let buffer = |bytes: usize| Some(BlockBuf::for_overwrite(bytes / BLOCK_BYTES));
    match reader.next_frame(|_| Ok(()), buffer).map_err(CloseReason::Frame)? {
        FrameProgress::Frame(envelope) => Ok(Some(envelope)),
        FrameProgress::Incomplete | FrameProgress::NoMemory => Ok(None),
    }
}

/// Starts a non-blocking connect to `address`, preferring the device's Unix socket if it is on this machine.
fn connect(address: SocketAddr, is_tls_only: bool) -> io::Result<Stream> {
    for name in socket_names(address).into_iter().filter(|_| !is_tls_only) {
        let local = UnixStream::connect_addr(&name).and_then(|stream| {
            check_same_user(&stream)?;
            prepare_local(&stream)?;
            Ok(stream)
        });
        match local {
            Ok(stream) => return Ok(Stream::Unix(stream)),
            Err(error) => tracing::trace!(%address, %error, "can't connect to the storage node's local Unix socket"),
        }
    }
    let stream = TcpStream::connect(address)?;
    disable_send_delay(&stream)?;
    Ok(Stream::Tcp(stream))
}

/// Returns whether a non-blocking connect has completed, or the error if it has failed.
fn connected(stream: &Stream) -> io::Result<bool> {
    let Stream::Tcp(stream) = stream else {
        return Ok(true);
    };
    if let Some(error) = stream.take_error()? {
        return Err(error);
    }
    match stream.peer_addr() {
        // Reject a TCP self-connection: the kernel may assign the unused destination port as this socket's source port.
        Ok(peer) if stream.local_addr()? == peer => Err(io::ErrorKind::ConnectionRefused.into()),
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
        Err(error) => Err(error),
    }
}
