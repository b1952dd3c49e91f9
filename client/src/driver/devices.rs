//! Connections to devices.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsFd;

use cairn_proto::buffer::BlockBuf;
use cairn_proto::frame::FrameError;
use cairn_proto::ids::{Correlation, DeviceId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::{Envelope, Message};
use cairn_proto::time::Time;
use cairn_trust::Distrust;
use cairn_wire::fan_out::{FAN_OUT_MAX, FAN_OUT_PIECES_MAX};
use cairn_wire::frames::{FrameReader, Next};
use cairn_wire::limits::RECEIVE_BYTES_MAX;
use cairn_wire::local::{check_same_user, names_at, prepare_local};
use cairn_wire::outbox::Outbox;
use cairn_wire::tcp::send_at_once;
use cairn_wire::tls::{Records, TlsError, Wire};
use mio::Interest;
use mio::net::{TcpStream, UnixStream};

use super::limits::{
    ADDRESS_TIMEOUT, ADDRESSES_MAX, DEVICE_OUTBOX_BYTES_MAX, FRAME_READ_AHEAD_BYTES, LOST_LATELY, LOST_MAX,
    RECONNECT_JITTER_MAX, ROUNDS_MAX,
};
use super::meta::Job;
use super::socket::{ReadOutcome, Readiness, Stream};
use super::thread::{Driver, Source, token_of};
use crate::core::api::{ConnId, Event};

enum Stage {
    /// Its addresses are names that are being looked up.
    Resolving,
    /// It was lost a moment ago; so that not all clients of a node that comes back do so at the same instant.
    Holding {
        addresses: VecDeque<SocketAddr>,
        until: Time,
    },
    /// One address is tried, the rest come after it.
    Connecting {
        stream: Stream,
        address: SocketAddr,
        rest: VecDeque<SocketAddr>,
        deadline: Time,
    },
    /// The socket is connected. The rest is tried if an unauthenticated peer answers the handshake.
    Up {
        stream: Stream,
        reader: FrameReader<BlockBuf>,
        address: SocketAddr,
        rest: VecDeque<SocketAddr>,
    },
}

/// A connection to a device, or an attempt to make one.
pub(super) struct Device {
    pub(super) readiness: Readiness,
    conn: ConnId,
    id: DeviceId,
    stage: Stage,
    /// The keys that the device may have. After a handshake only the one that it has proved.
    keys: Vec<Fingerprint>,
    own_key: Option<Fingerprint>,
    wire: Wire,
    records: Records,
    outbox: Outbox,
    /// A request whose round trip is being measured: one at a time, so that measuring costs next to nothing.
    measured: Option<(Correlation, Time)>,
}

/// Why a connection is over.
#[derive(Debug, thiserror::Error)]
enum Over {
    #[error("the node closed it")]
    Closed,
    #[error("{0}")]
    Lost(io::Error),
    #[error("{0}")]
    Frame(FrameError),
    #[error("{0}")]
    Tls(TlsError),
    #[error("the key of its node is revoked")]
    Revoked,
    /// It takes nothing.
    #[error("{0} bytes wait to be sent, more than any device may ask for")]
    Stuck(u64),
}

impl Device {
    /// Until when the attempt is put off, if it is.
    pub(super) fn held_until(&self) -> Option<Time> {
        match self.stage {
            Stage::Holding { until, .. } => Some(until),
            _ => None,
        }
    }

    /// Whether its socket would take something now.
    fn takes_more(&self) -> bool {
        matches!(self.stage, Stage::Up { .. }) && self.readiness.writable
    }

    pub(super) fn is_overdue(&self, now: Time) -> bool {
        match &self.stage {
            Stage::Connecting { deadline: at, .. } | Stage::Holding { until: at, .. } => now >= *at,
            Stage::Resolving | Stage::Up { .. } => false,
        }
    }
}

impl Driver {
    pub(super) fn connect(
        &mut self,
        conn: ConnId,
        id: DeviceId,
        addresses: Vec<String>,
        keys: Vec<Fingerprint>,
        own_key: Option<Fingerprint>,
    ) {
        let device = Device {
            readiness: Readiness::default(),
            conn,
            id,
            stage: Stage::Resolving,
            keys,
            own_key,
            wire: Wire::Plain,
            records: Records::default(),
            outbox: Outbox::default(),
            measured: None,
        };
        let key = self.sources.insert(None);
        self.by_conn.insert(conn, key);
        if self.keyring.are_revoked(&device.keys) {
            return self.device_gone(key, conn, true);
        }
        let literal: Option<Vec<SocketAddr>> = addresses
            .iter()
            .take(ADDRESSES_MAX)
            .map(|address| address.parse().ok())
            .collect();
        match literal {
            Some(addresses) => self.begin(key, Box::new(device), addresses.into()),
            None => {
                self.sources[key] = Some(Source::Device(Box::new(device)));
                if self.ask(Job::Resolve { conn, addresses }).is_err() {
                    self.device_gone(key, conn, true);
                }
            }
        }
    }

    pub(super) fn resolved(&mut self, conn: ConnId, addresses: Vec<SocketAddr>) {
        let Some(&key) = self.by_conn.get(&conn) else { return };
        if let Some(Source::Device(device)) = self.sources[key].take() {
            self.begin(key, device, addresses.into());
        }
    }

    /// Connects at once, or a moment later to a device that was lost lately.
    fn begin(&mut self, key: usize, mut device: Box<Device>, addresses: VecDeque<SocketAddr>) {
        let lost_lately = self.lost.get(&device.id).is_some_and(|at| self.now < *at + LOST_LATELY);
        if !lost_lately {
            return self.try_addresses(key, device, addresses);
        }
        let [drawn] = *cairn_trust::random();
        let until = self.now + RECONNECT_JITTER_MAX * u32::from(drawn) / u32::from(u8::MAX);
        self.next_check = self.next_check.min(until);
        device.stage = Stage::Holding { addresses, until };
        self.sources[key] = Some(Source::Device(device));
    }

    /// Tries the first address that does not fail at once.
    fn try_addresses(&mut self, key: usize, mut device: Box<Device>, mut rest: VecDeque<SocketAddr>) {
        while let Some(address) = rest.pop_front() {
            let interests = Interest::READABLE | Interest::WRITABLE;
            let stream = connect(address, self.keyring.is_tls_only).and_then(|mut stream| {
                self.poll.registry().register(&mut stream, token_of(key), interests)?;
                Ok(stream)
            });
            match stream {
                Ok(stream) => {
                    let deadline = self.now + ADDRESS_TIMEOUT;
                    device.readiness = Readiness {
                        queued: device.readiness.queued,
                        ..Readiness::default()
                    };
                    device.stage = Stage::Connecting {
                        stream,
                        address,
                        rest,
                        deadline,
                    };
                    self.sources[key] = Some(Source::Device(device));
                    return;
                }
                Err(error) => tracing::debug!(device = %device.id, %address, %error, "can't connect"),
            }
        }
        self.device_gone(key, device.conn, true);
    }

    /// The address that is being tried does not answer, or it is time to try the first.
    pub(super) fn try_next_address(&mut self, key: usize, mut device: Box<Device>) {
        match std::mem::replace(&mut device.stage, Stage::Resolving) {
            Stage::Connecting { rest, .. } => self.try_addresses(key, device, rest),
            Stage::Holding { addresses, .. } => self.try_addresses(key, device, addresses),
            Stage::Resolving | Stage::Up { .. } => panic!("no address of {} is being tried", device.id),
        }
    }

    /// Drives a connection that was taken out of the table, and puts it back or ends it.
    pub(super) fn with_device(&mut self, key: usize, mut device: Box<Device>) {
        if let Stage::Connecting { stream, .. } = &device.stage {
            if !device.readiness.writable {
                self.sources[key] = Some(Source::Device(device));
                return;
            }
            match connected(stream) {
                Ok(true) => self.device_up(&mut device),
                Ok(false) => {
                    device.readiness.writable = false;
                    self.sources[key] = Some(Source::Device(device));
                    return;
                }
                Err(error) => {
                    tracing::debug!(device = %device.id, %error, "can't connect");
                    return self.try_next_address(key, device);
                }
            }
        }
        match self.receive(&mut device) {
            Err(Over::Tls(TlsError::Distrust(why))) => self.met_unauthenticated_peer(key, device, &why),
            result => self.put_back(key, device, result),
        }
    }

    /// Somebody without the device's key has answered. Nothing was sent to it. The next address may be the right one.
    fn met_unauthenticated_peer(&mut self, key: usize, mut device: Box<Device>, why: &Distrust) {
        let Stage::Up { address, rest, .. } = std::mem::replace(&mut device.stage, Stage::Resolving) else {
            unreachable!("a handshake was under way")
        };
        self.metrics.device_wrong_key.increment(1);
        if self.keyring.impersonated.len() >= LOST_MAX {
            self.keyring.impersonated.clear();
        }
        if self.keyring.impersonated.insert(device.id) {
            let advice = "using the other replicas; find out who listens at that address";
            tracing::warn!(%why, "an unknown peer answers for device {} at {address}: {advice}", device.id);
        }
        device.wire = Wire::Plain;
        self.try_addresses(key, device, rest);
    }

    /// The socket is connected. The core hears of a TCP connection only after the handshake.
    fn device_up(&mut self, device: &mut Device) {
        let stage = std::mem::replace(&mut device.stage, Stage::Resolving);
        let Stage::Connecting {
            stream, address, rest, ..
        } = stage
        else {
            unreachable!("it was being connected")
        };
        match stream {
            Stream::Unix(_) => self.core.handle(self.now, Event::Connected { conn: device.conn }),
            Stream::Tcp(_) => {
                device.wire = self.keyring.call(device.own_key, &device.keys);
                device.records = Records::new(RECEIVE_BYTES_MAX);
            }
        }
        let reader = FrameReader::new(FRAME_READ_AHEAD_BYTES);
        device.stage = Stage::Up {
            stream,
            reader,
            address,
            rest,
        };
    }

    fn receive(&mut self, device: &mut Device) -> Result<(), Over> {
        for _ in 0..ROUNDS_MAX {
            let Stage::Up { stream, reader, .. } = &mut device.stage else {
                return Ok(());
            };
            if !device.readiness.readable {
                return Ok(());
            }
            let [data, ahead] = match device.wire {
                Wire::Plain => reader.room(),
                Wire::Tls(_) => [&mut [], device.records.room()],
            };
            let outcome = stream.read_into(data, ahead, &mut self.calls).map_err(Over::Lost)?;
            device.readiness.after_read(outcome);
            let count = match outcome {
                ReadOutcome::End => return Err(Over::Closed),
                ReadOutcome::Nothing => return Ok(()),
                ReadOutcome::Bytes(count) | ReadOutcome::BytesThenNothing(count) => count,
            };
            self.metrics.device_received_bytes.increment(count as u64);
            let Wire::Tls(tls) = &mut device.wire else {
                reader.received(count);
                self.deliver(device.conn, reader, &mut device.measured)?;
                continue;
            };
            device.records.received(count);
            if tls.is_handshaking() && tls.shake(&mut device.records).map_err(Over::Tls)? {
                let peer = self.keyring.identity.check(tls.peer_certificate());
                device.keys = vec![peer.map_err(|_| Over::Revoked)?.fingerprint];
                self.keyring.impersonated.remove(&device.id);
                self.metrics.device_handshakes.increment(1);
                self.core.handle(self.now, Event::Connected { conn: device.conn });
            }
            while let count @ 1.. = tls.read(&mut device.records, reader.room()).map_err(Over::Tls)? {
                reader.received(count);
                self.deliver(device.conn, reader, &mut device.measured)?;
            }
        }
        Ok(())
    }

    /// Gives the core every frame that is complete.
    fn deliver(
        &mut self,
        conn: ConnId,
        reader: &mut FrameReader<BlockBuf>,
        measured: &mut Option<(Correlation, Time)>,
    ) -> Result<(), Over> {
        while let Some(envelope) = next_frame(reader)? {
            self.metrics.answer(&envelope.message);
            if let Message::Durable(done) = &envelope.message {
                self.busy_poll.wrote(self.now, done.device_time());
            }
            if let Some((_, since)) = measured.take_if(|(sent, _)| *sent == envelope.correlation) {
                self.metrics.round_trip(self.now.saturating_since(since));
            }
            self.core.handle(self.now, Event::Frame { conn, envelope });
        }
        Ok(())
    }

    /// Closes the connections to devices whose keys are revoked.
    pub(super) fn leave_revoked_devices(&mut self) {
        for key in self.by_conn.values().copied().collect::<Vec<_>>() {
            let is_revoked =
                |source: &mut Source| matches!(source, Source::Device(it) if self.keyring.are_revoked(&it.keys));
            if let Some(Source::Device(device)) = self.sources[key].take_if(is_revoked) {
                self.put_back(key, device, Err(Over::Revoked));
            }
        }
    }

    /// Queues one encoding for all of them.
    pub(super) fn send(&mut self, to: &[ConnId], envelope: &Envelope) {
        let frame = envelope.encode();
        for conn in to {
            let Some(&key) = self.by_conn.get(conn) else { continue };
            let Some(Some(Source::Device(device))) = self.sources.get_mut(key) else {
                continue;
            };
            if device.measured.is_none() && envelope.message.is_request() {
                device.measured = Some((envelope.correlation, self.now));
            }
            self.metrics.sent(&envelope.message);
            device.outbox.push(frame.head.clone());
            frame.data.iter().for_each(|piece| device.outbox.push(piece.clone()));
            self.unsent.insert(key);
        }
    }

    /// Writes to all devices that something is queued for.
    pub(super) fn flush_devices(&mut self) {
        let mut devices = Vec::with_capacity(FAN_OUT_MAX);
        while devices.len() < FAN_OUT_MAX
            && let Some(key) = self.unsent.pop_first()
        {
            match self.sources.get_mut(key).and_then(Option::take) {
                Some(Source::Device(device)) => devices.push((key, device)),
                Some(other) => self.sources[key] = Some(other),
                None => {}
            }
        }
        if devices.len() > 1 {
            self.send_together(&mut devices);
        }
        for (key, mut device) in devices {
            let result = self.transmit(&mut device);
            self.put_back(key, device, result);
        }
    }

    /// Sends with one call what the sockets take at once. The rest, and what is wrong with a connection, is left to its
    /// own next write.
    fn send_together(&mut self, devices: &mut [(usize, Box<Device>)]) {
        let Some(fan_out) = self
            .fan_out
            .take_if(|_| devices.iter().all(|(_, device)| device.takes_more()))
        else {
            return;
        };
        for (_, device) in devices.iter_mut() {
            device.wire.seal(&mut device.outbox);
        }
        let mut slices = [[IoSlice::new(&[]); FAN_OUT_PIECES_MAX]; FAN_OUT_MAX];
        let mut sends = Vec::with_capacity(FAN_OUT_MAX);
        for ((_, device), slices) in devices.iter().zip(&mut slices) {
            if let Stage::Up { stream, .. } = &device.stage {
                let used = device.wire.ready(&device.outbox).slices(slices);
                sends.push((stream.as_fd(), &slices[..used]));
            }
        }
        self.calls.io_uring_enter += 1;
        match fan_out.send(&sends) {
            Ok((fan_out, sent)) => {
                self.fan_out = Some(fan_out);
                for ((_, device), count) in devices.iter_mut().zip(sent) {
                    device.wire.ready_mut(&mut device.outbox).advance(count);
                    self.metrics.device_sent_bytes.increment(count as u64);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "can't send to several devices at once any more; going on with one after the other")
            }
        }
    }

    fn transmit(&mut self, device: &mut Device) -> Result<(), Over> {
        let Stage::Up { stream, .. } = &mut device.stage else {
            return Ok(());
        };
        while device.readiness.writable {
            device.wire.seal(&mut device.outbox);
            let ready = device.wire.ready_mut(&mut device.outbox);
            let before = ready.bytes();
            if before == 0 {
                break;
            }
            device.readiness.writable = stream.write_from(ready, &mut self.calls).map_err(Over::Lost)?;
            self.metrics.device_sent_bytes.increment(before - ready.bytes());
        }
        match device.outbox.bytes() {
            bytes if bytes > DEVICE_OUTBOX_BYTES_MAX => Err(Over::Stuck(bytes)),
            _ => Ok(()),
        }
    }

    fn put_back(&mut self, key: usize, mut device: Box<Device>, result: Result<(), Over>) {
        let watched = match &mut device.stage {
            Stage::Up { stream, .. } => device.readiness.watch(stream, self.poll.registry(), token_of(key)),
            _ => Ok(()),
        };
        if let Err(over) = result.and(watched.map_err(Over::Lost)) {
            tracing::info!(device = %device.id, "the connection to a device ended: {over}");
            if self.lost.len() >= LOST_MAX {
                self.lost.clear();
            }
            self.lost.insert(device.id, self.now);
            return self.device_gone(key, device.conn, false);
        }
        device.wire.seal(&mut device.outbox);
        if device.readiness.writable && !device.wire.ready(&device.outbox).is_empty() {
            self.unsent.insert(key);
        }
        if device.readiness.readable && !std::mem::replace(&mut device.readiness.queued, true) {
            self.ready.push_back(key);
        }
        self.sources[key] = Some(Source::Device(device));
    }

    /// The core wants it closed.
    pub(super) fn disconnect(&mut self, conn: ConnId) {
        if let Some(key) = self.by_conn.remove(&conn) {
            self.sources.remove(key);
            self.unsent.remove(&key);
        }
    }

    fn device_gone(&mut self, key: usize, conn: ConnId, refused: bool) {
        self.sources.remove(key);
        self.by_conn.remove(&conn);
        self.unsent.remove(&key);
        if refused {
            self.metrics.device_refused.increment(1);
        }
        self.core.handle(self.now, Event::Disconnected { conn, refused });
    }
}

fn next_frame(reader: &mut FrameReader<BlockBuf>) -> Result<Option<Envelope>, Over> {
    let buffer = |bytes: usize| Some(BlockBuf::to_be_filled(bytes / BLOCK_BYTES));
    match reader.next_frame(|_| Ok(()), buffer).map_err(Over::Frame)? {
        Next::Frame(envelope) => Ok(Some(envelope)),
        Next::More | Next::NoMemory => Ok(None),
    }
}

/// Begins to connect: to a device on this machine by its Unix socket, if it has one.
fn connect(address: SocketAddr, is_tls_only: bool) -> io::Result<Stream> {
    for name in names_at(address).into_iter().filter(|_| !is_tls_only) {
        let local = UnixStream::connect_addr(&name).and_then(|stream| {
            check_same_user(&stream)?;
            prepare_local(&stream)?;
            Ok(stream)
        });
        match local {
            Ok(stream) => return Ok(Stream::Unix(stream)),
            Err(error) => tracing::trace!(%address, %error, "no Unix socket"),
        }
    }
    let stream = TcpStream::connect(address)?;
    send_at_once(&stream)?;
    Ok(Stream::Tcp(stream))
}

/// Whether an attempt has come to a good end; an error if to a bad one.
fn connected(stream: &Stream) -> io::Result<bool> {
    let Stream::Tcp(stream) = stream else {
        return Ok(true);
    };
    if let Some(error) = stream.take_error()? {
        return Err(error);
    }
    match stream.peer_addr() {
        // A port nobody listens on may be given to the very socket that asks for it.
        Ok(peer) if stream.local_addr()? == peer => Err(io::ErrorKind::ConnectionRefused.into()),
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
        Err(error) => Err(error),
    }
}
