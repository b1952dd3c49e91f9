//! Buffers and state of one connection: parses received bytes into frames, and queues outgoing bytes.

use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::codec::DecodeError;
use cairn_proto::frame::{ChannelId, EncodedFrame, FrameError, FrameHeader};
use cairn_proto::limits::FRAME_HEADER_BYTES;
use cairn_proto::message::Envelope;
use cairn_proto::time::Time;
use cairn_trust::pool::Share;
use cairn_wire::frames::{FrameProgress, FrameReader};
use cairn_wire::limits::{RECEIVE_BYTES_MAX, RECORDS_PER_KEY};
use cairn_wire::outbox::Outbox;
use cairn_wire::tls::{Encryption, RecordBuffer, Tls, TlsError};

use super::auth::AuthState;
use super::budget::{Budget, BudgetBuf, Owner};
use super::limits::{DriverLimits, PROGRESS_BYTES_MIN, SEND_PIECES_MAX, STAGE_BYTES_PEER, STAGE_BYTES_UNAUTHENTICATED};
use crate::host::{ConnId, PeerId, RemotePeer};

/// Frame types of `Hello`, `Accept` and `Bulk`, the only frames with which a connection may begin.
const OPENING_KINDS: [u8; 3] = [0x01, 0x0b, 0x30];

/// Result of trying to parse the next frame from a connection.
#[derive(Debug)]
pub(super) enum ParseOutcome {
    /// A complete frame.
    Frame(Envelope),
    /// The received bytes are not a valid frame. Parsing must stop.
    Invalid(FrameError),
    /// The next frame is incomplete: more bytes must be received.
    Incomplete,
    /// No memory is available for the data part of the next frame. Retry later.
    NoMemory,
}

/// The kinds of frames that a peer is allowed to send.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum TrustLevel {
    /// The peer may send only the short frames with which a connection begins.
    Unauthenticated,
    /// The peer's hello was accepted. It may send frames without a data part, which need no allocation.
    HelloAccepted,
    /// The peer has proved on this connection that it has attached a volume for writing. It may send any frame,
    /// including frames with block data.
    Holder,
}

/// The buffers that the kernel receives into. They are on the heap, so they stay in place when this value moves.
#[derive(Debug)]
pub(super) enum ReceiveTarget {
    /// Plaintext buffers, used for a Unix socket.
    Frames(FrameReader<BudgetBuf>),
    /// Buffer of encrypted TLS records, used for a TCP socket.
    Records(RecordBuffer),
}

impl ReceiveTarget {
    /// Returns the two buffers to receive into, to be filled in order.
    pub(super) fn spare_buffers(&mut self) -> [&mut [u8]; 2] {
        match self {
            ReceiveTarget::Frames(reader) => reader.spare_buffers(),
            ReceiveTarget::Records(records) => [&mut [], records.spare_buffer()],
        }
    }
}

/// The receiving side of a connection.
#[derive(Debug)]
pub(super) struct Inbox {
    /// The frame parser. `None` while its buffers are lent to the kernel for a receive.
    reader: Option<FrameReader<BudgetBuf>>,
    /// Received TLS records. `None` without TLS, and while the buffer is lent to the kernel for a receive.
    pub(super) records: Option<RecordBuffer>,
    is_receiving: bool,
    /// Whether a data buffer has been allocated for a frame that is still incomplete.
    has_partial_frame: bool,
    trust: TrustLevel,
    /// Arrival time of the first byte of the current incomplete frame.
    since: Option<Time>,
    /// Time at which receiving last made progress, used to detect a stalled peer. Progress means that another
    /// `PROGRESS_BYTES_MIN` bytes have arrived, or that a data buffer was allocated for a new frame.
    progress: Time,
    /// Bytes received since receiving last counted as making progress. When this reaches `PROGRESS_BYTES_MIN`, it is
    /// reset and the stall timer restarts.
    trickled: usize,
    /// The part of the device's receive memory budget that this connection is charged to. There is one part per client
    /// credential, and one for all clients on the Unix socket.
    pub(super) share: Option<Share>,
}

impl Inbox {
    pub(super) fn new() -> Inbox {
        Inbox {
            reader: Some(FrameReader::new(STAGE_BYTES_UNAUTHENTICATED)),
            records: None,
            is_receiving: false,
            has_partial_frame: false,
            trust: TrustLevel::Unauthenticated,
            since: None,
            progress: Time::ZERO,
            trickled: 0,
            share: None,
        }
    }

    /// Raises the peer's trust level to `trust`, which allows more kinds of frames and larger buffers.
    pub(super) fn raise_trust(&mut self, trust: TrustLevel) {
        self.trust = self.trust.max(trust);
    }

    pub(super) fn trust(&self) -> TrustLevel {
        self.trust
    }

    /// Restarts the stall timer after a pause in receiving that was not the peer's fault.
    pub(super) fn reset_stall_timer(&mut self, now: Time) {
        self.progress = now;
    }

    /// Whether no receive is in flight.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_receiving
    }

    /// Whether received bytes are waiting to be decrypted. No new receive starts until they are.
    pub(super) fn has_records(&self) -> bool {
        self.records.as_ref().is_some_and(|records| !records.is_empty())
    }

    /// Takes back the buffers lent by `take_target`, after `count` bytes were received into them.
    pub(super) fn received(&mut self, now: Time, target: ReceiveTarget, count: usize) {
        (self.is_receiving, self.trickled) = (false, self.trickled + count);
        if self.trickled >= PROGRESS_BYTES_MIN {
            (self.progress, self.trickled) = (now, 0);
        }
        match target {
            ReceiveTarget::Frames(reader) => {
                self.since = self.since.or(Some(now));
                self.reader.insert(reader).received(count);
            }
            ReceiveTarget::Records(records) => self.records.insert(records).received(count),
        }
    }

    /// Lends out the buffers for one receive operation.
    pub(super) fn take_target(&mut self) -> ReceiveTarget {
        assert!(
            !std::mem::replace(&mut self.is_receiving, true),
            "one receive at a time"
        );
        self.grow();
        match self.records.take() {
            Some(records) => ReceiveTarget::Records(records),
            None => ReceiveTarget::Frames(self.reader.take().expect("nothing is being received")),
        }
    }

    /// Enlarges the receive buffers if the peer's hello has been accepted.
    fn grow(&mut self) {
        if self.trust > TrustLevel::Unauthenticated {
            self.reader.iter_mut().for_each(|reader| reader.grow(STAGE_BYTES_PEER));
            self.records
                .iter_mut()
                .for_each(|records| records.grow(RECEIVE_BYTES_MAX));
        }
    }

    /// Decrypts as many bytes as fit in the frame parser's buffers. Returns whether there is new plaintext to parse.
    pub(super) fn decrypt(&mut self, now: Time, wire: &mut Encryption) -> Result<bool, TlsError> {
        let Encryption::Tls(tls) = wire else { return Ok(false) };
        self.grow();
        let (Some(records), Some(reader)) = (&mut self.records, &mut self.reader) else {
            return Ok(false);
        };
        let count = tls.read(records, reader.direct_buffers())?;
        reader.received(count);
        self.since = self.since.or((count > 0).then_some(now));
        Ok(count > 0)
    }

    /// Parses the next frame. Call repeatedly until it returns `ParseOutcome::Incomplete`.
    pub(super) fn parse(&mut self, now: Time, conn: ConnId, budget: &mut Budget) -> ParseOutcome {
        let Some(reader) = &mut self.reader else {
            return ParseOutcome::Incomplete;
        };
        if reader.is_empty() {
            self.since = None;
        }
        let trust = self.trust;
        let share = self.share.get_or_insert_with(|| budget.share(None));
        let next = reader.next_frame(
            |header| admit(header, trust),
            |bytes| budget.allocate(conn, share, bytes),
        );
        let had_begun = std::mem::replace(&mut self.has_partial_frame, reader.has_partial_frame());
        match next {
            Ok(FrameProgress::Frame(envelope)) => {
                self.since = Some(now);
                ParseOutcome::Frame(envelope)
            }
            Ok(FrameProgress::Incomplete) => {
                if self.has_partial_frame && !had_begun {
                    self.progress = now;
                }
                ParseOutcome::Incomplete
            }
            Ok(FrameProgress::NoMemory) => {
                // Waiting for memory is not the peer's fault, so stop the frame timeout.
                self.since = None;
                ParseOutcome::NoMemory
            }
            Err(error) => ParseOutcome::Invalid(error),
        }
    }

    /// Returns the channel id (the session within the connection) and the length in bytes of the frame that was just
    /// parsed.
    pub(super) fn last_frame(&self) -> (ChannelId, usize) {
        self.reader.as_ref().expect("it has just parsed").last_frame()
    }

    /// Whether a frame that holds a data buffer has made no progress for `stall_timeout`.
    pub(super) fn is_stalled(&self, now: Time, limits: &DriverLimits) -> bool {
        self.has_partial_frame && now.saturating_since(self.progress) >= limits.stall_timeout
    }

    /// Whether an incomplete frame has exceeded its timeout.
    pub(super) fn is_late(&self, now: Time, limits: &DriverLimits) -> bool {
        let timeout = if self.has_partial_frame {
            limits.frame_timeout
        } else {
            limits.head_timeout
        };
        self.since.is_some_and(|since| now.saturating_since(since) >= timeout)
    }
}

/// Checks that a peer at level `trust` may send a frame with this header.
fn admit(header: &FrameHeader, trust: TrustLevel) -> Result<(), FrameError> {
    let refuse = |why| Err(FrameError::Header(DecodeError::Invalid(why)));
    // Unauthenticated peers get no memory: a hello is short and has no data.
    let head_bytes = FRAME_HEADER_BYTES + header.control_bytes as usize;
    let is_short = header.data_bytes == 0 && head_bytes <= STAGE_BYTES_UNAUTHENTICATED;
    if trust == TrustLevel::Unauthenticated && !(is_short && OPENING_KINDS.contains(&header.kind)) {
        return refuse("type (the first frame must be a handshake)");
    }
    if trust < TrustLevel::Holder && header.data_bytes > 0 {
        return refuse("data (no volume is attached on this connection)");
    }
    Ok(())
}

/// The sending side of a connection.
#[derive(Debug, Default)]
pub(super) struct SendState {
    /// Plaintext waiting to be encrypted or sent. Only these bytes count towards the device-wide limit on unsent bytes,
    /// because the TLS layer (`wire`) limits its encrypted bytes itself.
    queue: Outbox,
    pub(super) wire: Encryption,
    in_flight: bool,
    discarded: bool,
    /// Time of the last completed send, or at which the queue became non-empty. Used for the send timeout.
    progress: Time,
}

impl SendState {
    pub(super) fn push(&mut self, now: Time, frame: EncodedFrame) {
        if self.bytes() == 0 {
            self.progress = now;
        }
        self.queue.push_frame(frame);
    }

    /// Returns the number of unsent bytes, both plaintext and encrypted.
    pub(super) fn bytes(&self) -> usize {
        self.wire.unsent_bytes(&self.queue) as usize
    }

    /// Returns the number of unsent bytes that are not yet encrypted.
    pub(super) fn plain_bytes(&self) -> usize {
        self.queue.bytes() as usize
    }

    /// Whether bytes are ready for the socket, and no asynchronous send is in flight.
    pub(super) fn can_send(&self) -> bool {
        !self.in_flight && self.wire.has_output(&self.queue)
    }

    /// Encrypts the next bytes, and offers them to `write`, a non-blocking send. Returns whether it accepted them all.
    pub(super) fn send_now(&mut self, now: Time, write: impl FnOnce(&[IoSlice<'_>]) -> io::Result<usize>) -> bool {
        assert!(!self.in_flight, "one send at a time");
        let mut offered = 0;
        let result = self.wire.send(&mut self.queue, |slices| {
            offered = slices.iter().map(|slice| slice.len()).sum();
            write(slices)
        });
        let Ok(count @ 1..) = result else { return false };
        self.progress = now;
        count == offered
    }

    /// Returns buffers of the bytes that the socket has refused, for an asynchronous send, and marks that as in flight.
    /// Returns `None` if nothing is ready or a send is already in flight.
    pub(super) fn next(&mut self) -> Option<Vec<Bytes>> {
        if !self.can_send() {
            return None;
        }
        let pieces = self.wire.lend_front(&self.queue, SEND_PIECES_MAX);
        self.in_flight = !pieces.is_empty();
        self.in_flight.then_some(pieces)
    }

    /// Records that an asynchronous send of `count` bytes has completed. Returns the number of bytes removed from the
    /// plaintext queue.
    pub(super) fn sent(&mut self, now: Time, count: usize) -> usize {
        self.in_flight = false;
        self.progress = now;
        if self.discarded {
            return 0;
        }
        let before = self.plain_bytes();
        self.wire.advance(&mut self.queue, count);
        before - self.plain_bytes()
    }

    /// Whether no send is in flight.
    pub(super) fn is_idle(&self) -> bool {
        !self.in_flight
    }

    /// Whether bytes are queued and the peer has accepted none for `timeout`.
    pub(super) fn is_stuck(&self, now: Time, timeout: Duration) -> bool {
        self.bytes() > 0 && now.saturating_since(self.progress) >= timeout
    }

    /// Discards all unsent bytes of a closed connection, including those of a send in flight. Returns the number of
    /// plaintext bytes discarded.
    pub(super) fn discard(&mut self) -> usize {
        self.discarded = true;
        let bytes = self.plain_bytes();
        self.wire.discard(&mut self.queue);
        bytes
    }
}

/// State of one socket connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: Rc<OwnedFd>,
    /// Description of the peer, for logs.
    pub(super) address: String,
    /// Id by which the `DeviceHost` knows this connection, if it is an outgoing connection to another device.
    pub(super) peer: Option<PeerId>,
    pub(super) auth_state: AuthState,
    /// The peer of an incoming TCP connection, once it has authenticated.
    pub(super) remote: Option<RemotePeer>,
    pub(super) inbox: Inbox,
    pub(super) outgoing: SendState,
    /// Whether the connection's requests are paused because too many of its responses are unsent.
    pub(super) congested: bool,
    /// Whether parsing is blocked until memory is available for a frame's data.
    pub(super) starved: bool,
    /// Whether the connection is neither read nor parsed, because earlier frames of its session are still to arrive on
    /// a channel (rules DE1 and BL1).
    pub(super) paused: bool,
    /// Set once the `DeviceHost` has closed the connection or it has failed. Holds the deadline for sending the
    /// remaining bytes before the socket is closed.
    pub(super) closing: Option<Time>,
    /// Whether the socket has been shut down. The connection is removed once no operation is in flight.
    pub(super) shut: bool,
}

impl Connection {
    /// Creates a TCP connection at the start of its TLS handshake.
    pub(super) fn remote(now: Time, socket: OwnedFd, address: String, tls: Tls, standing: AuthState) -> Connection {
        let mut connection = Connection {
            address,
            auth_state: standing,
            ..Connection::local(socket)
        };
        connection.inbox.records = Some(RecordBuffer::new(STAGE_BYTES_UNAUTHENTICATED));
        connection.outgoing.wire = Encryption::Tls(Box::new(tls.renewing_keys_after(RECORDS_PER_KEY)));
        connection.outgoing.progress = now;
        connection
    }

    /// A connection over the Unix socket.
    pub(super) fn local(socket: OwnedFd) -> Connection {
        Connection {
            socket: Rc::new(socket),
            address: "this machine".to_string(),
            auth_state: AuthState::Local,
            remote: None,
            peer: None,
            inbox: Inbox::new(),
            outgoing: SendState::default(),
            congested: false,
            starved: false,
            paused: false,
            closing: None,
            shut: false,
        }
    }

    /// Stops reading and parsing, until `paused` is reset.
    pub(super) fn pause(&mut self) {
        self.paused = true;
        // The pause is not the peer's fault, so it does not count towards the frame timeout.
        self.inbox.since = None;
    }

    /// Prepares the connection for another thread. Returns it unchanged if it is still in use by this one.
    pub(super) fn detach(self) -> Result<DetachedConnection, Box<Connection>> {
        if !self.inbox.is_idle() || !self.outgoing.is_idle() || self.outgoing.plain_bytes() > 0 {
            return Err(Box::new(self));
        }
        match Rc::try_unwrap(self.socket) {
            Ok(socket) => Ok(DetachedConnection {
                socket,
                address: self.address,
                auth_state: self.auth_state,
                remote: self.remote,
                inbox: self.inbox,
                outgoing: self.outgoing,
            }),
            Err(socket) => Err(Box::new(Connection { socket, ..self })),
        }
    }
}

/// An authenticated connection on its way from one thread to another. Dropping it closes the socket.
pub(super) struct DetachedConnection {
    socket: OwnedFd,
    address: String,
    auth_state: AuthState,
    pub(super) remote: Option<RemotePeer>,
    inbox: Inbox,
    outgoing: SendState,
}

impl DetachedConnection {
    /// Returns the key with which the peer has authenticated.
    pub(super) fn owner(&self) -> Owner {
        self.remote.map(|remote| remote.key)
    }

    /// Returns the connection for the calling thread, paused. `budget` is that thread's.
    pub(super) fn attach(mut self, budget: &Budget) -> Connection {
        self.inbox.share = Some(budget.share(self.owner()));
        let mut connection = Connection {
            address: self.address,
            auth_state: self.auth_state,
            remote: self.remote,
            inbox: self.inbox,
            outgoing: self.outgoing,
            ..Connection::local(self.socket)
        };
        connection.pause();
        connection
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::buffer::BlockBuf;
    use cairn_proto::checksum::range_checksums;
    use cairn_proto::frame::Class;
    use cairn_proto::ids::*;
    use cairn_proto::limits::BLOCK_BYTES;
    use cairn_proto::message::*;
    use cairn_proto::units::BlockRange;
    use proptest::prelude::*;

    use super::*;

    const CONN: ConnId = ConnId(1);

    fn write(correlation: u64, blocks: u32) -> Envelope {
        let holder = Holder {
            volume: VolumeId(1),
            generation: Generation::new(1).unwrap(),
        };
        let range = BlockRange::new(ChunkIndex(0), 0, blocks.max(1)).unwrap();
        let data = if blocks == 0 {
            WriteData::Zero
        } else {
            let bytes = BlockBuf::copied_from(&vec![correlation as u8; range.bytes()]).freeze();
            let checksums = range_checksums(holder.volume, range, &bytes);
            WriteData::Data { bytes, checksums }
        };
        let write = Write {
            holder,
            group: GroupIndex(0),
            layer: Layer(0),
            range,
            version: Version::new(holder.generation, Seq::new(correlation).unwrap()),
            stable: Version::ZERO,
            data,
            purpose: WritePurpose::Guest,
        };
        Envelope {
            class: Class::Repair,
            ..Envelope::new(Correlation(correlation), Message::Write(write))
        }
    }

    fn bytes_of(frame: EncodedFrame) -> Vec<u8> {
        let mut bytes = frame.head.to_vec();
        frame.data.iter().for_each(|piece| bytes.extend_from_slice(piece));
        bytes
    }

    /// Feeds as many bytes at a time as `chunks` says, as a socket would.
    fn feed(inbox: &mut Inbox, budget: &mut Budget, mut bytes: &[u8], chunks: &[usize]) -> Vec<Envelope> {
        let now = Time::from_nanos(1);
        let mut frames = Vec::new();
        let mut chunks = chunks.iter().cycle();
        while !bytes.is_empty() {
            let chunk = *chunks.next().expect("it goes round");
            let count = receive(inbox, now, &bytes[..chunk.min(bytes.len())]);
            bytes = &bytes[count..];
            loop {
                match inbox.parse(now, CONN, budget) {
                    ParseOutcome::Frame(envelope) => frames.push(envelope),
                    ParseOutcome::Incomplete => break,
                    other => panic!("{other:?}"),
                }
            }
        }
        frames
    }

    /// Receives as much of it as there is room for, and says how much that was.
    fn receive(inbox: &mut Inbox, now: Time, mut bytes: &[u8]) -> usize {
        let mut reader = inbox.take_target();
        let mut count = 0;
        for room in reader.spare_buffers() {
            let part = room.len().min(bytes.len());
            room[..part].copy_from_slice(&bytes[..part]);
            (bytes, count) = (&bytes[part..], count + part);
        }
        assert!(count > 0 || bytes.is_empty(), "there is always room");
        inbox.received(now, reader, count);
        count
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn frames_round_trip_across_any_split(
            sizes in prop::collection::vec(0u32..20, 1..12),
            chunks in prop::collection::vec(1usize..30_000, 1..6),
        ) {
            let sent: Vec<_> = sizes.iter().zip(1..).map(|(blocks, i)| write(i, *blocks)).collect();
            let stream: Vec<u8> = sent.iter().flat_map(|envelope| bytes_of(envelope.encode())).collect();
            // One key gets half of it.
            let mut budget = Budget::new(2 << 20);
            let mut inbox = Inbox::new();
            inbox.raise_trust(TrustLevel::Holder);
            let got = feed(&mut inbox, &mut budget, &stream, &chunks);
            for envelope in &got {
                if let Message::Write(Write { data: WriteData::Data { bytes, .. }, .. }) = &envelope.message {
                    prop_assert!(cairn_proto::buffer::is_aligned(bytes));
                }
            }
            prop_assert_eq!(got, sent);
            prop_assert_eq!(budget.used(), 0);
            prop_assert!(!inbox.is_late(Time::MAX, &DriverLimits::default()));
        }

        #[test]
        fn send_preserves_order_across_partial_writes(
            sizes in prop::collection::vec(0u32..3, 1..8),
            counts in prop::collection::vec(1usize..5000, 1..5),
        ) {
            let mut outgoing = SendState::default();
            let mut expected = Vec::new();
            for (blocks, i) in sizes.iter().zip(1..) {
                let frame = write(i, *blocks).encode();
                expected.extend(bytes_of(frame.clone()));
                outgoing.push(Time::ZERO, frame);
            }
            let mut got = Vec::new();
            for count in counts.iter().cycle() {
                let Some(pieces) = outgoing.next() else { break };
                prop_assert!(outgoing.next().is_none(), "one send at a time");
                let pieces: Vec<u8> = pieces.concat();
                let count = (*count).min(pieces.len());
                got.extend_from_slice(&pieces[..count]);
                outgoing.sent(Time::ZERO, count);
            }
            prop_assert_eq!(got, expected);
            prop_assert_eq!(outgoing.bytes(), 0);
        }

        #[test]
        fn garbage_input_is_rejected_without_panic(garbage in prop::collection::vec(any::<u8>(), 0..5000)) {
            let mut budget = Budget::new(1 << 20);
            for trust in [TrustLevel::Unauthenticated, TrustLevel::HelloAccepted, TrustLevel::Holder] {
                let mut inbox = Inbox::new();
                inbox.raise_trust(trust);
                receive(&mut inbox, Time::ZERO, &garbage);
                let parsed = inbox.parse(Time::ZERO, CONN, &mut budget);
                prop_assert!(matches!(parsed, ParseOutcome::Invalid(_) | ParseOutcome::Incomplete), "{:?}", parsed);
            }
        }
    }

    #[test]
    fn pending_sends_are_dropped_on_close() {
        let mut outgoing = SendState::default();
        outgoing.push(Time::ZERO, write(1, 1).encode());
        let waiting = outgoing.bytes();
        let pieces = outgoing.next().unwrap();
        assert_eq!(outgoing.discard(), waiting);
        assert!(!outgoing.is_idle());
        assert_eq!(outgoing.sent(Time::ZERO, pieces.concat().len()), 0);
        assert!(outgoing.is_idle());
        assert!(outgoing.next().is_none());
    }

    #[test]
    fn connection_without_a_sealed_volume_gets_no_memory() {
        for trust in [TrustLevel::Unauthenticated, TrustLevel::HelloAccepted] {
            let mut inbox = Inbox::new();
            inbox.raise_trust(trust);
            receive(&mut inbox, Time::ZERO, &write(1, 1).encode().head);
            let mut budget = Budget::new(1 << 20);
            let parsed = inbox.parse(Time::ZERO, CONN, &mut budget);
            assert!(
                matches!(parsed, ParseOutcome::Invalid(FrameError::Header(_))),
                "{parsed:?}"
            );
            assert_eq!(budget.used(), 0);
        }
    }

    #[test]
    fn frame_that_holds_memory_but_arrives_slowly_counts_as_stalled() {
        let mut inbox = Inbox::new();
        let limits = DriverLimits::default();
        inbox.raise_trust(TrustLevel::Holder);
        let mut budget = Budget::new(BLOCK_BYTES);
        let held = budget.allocate(ConnId(2), &budget.share(None), BLOCK_BYTES);
        let frame = bytes_of(write(1, 256).encode());
        let (head, data) = frame.split_at(frame.len() - 256 * BLOCK_BYTES);
        receive(&mut inbox, Time::ZERO, head);
        assert!(matches!(
            inbox.parse(Time::ZERO, CONN, &mut budget),
            ParseOutcome::NoMemory
        ));
        let later = Time::ZERO + limits.stall_timeout * 3;
        assert!(!inbox.is_stalled(later, &limits), "it has none");
        drop(held);
        assert!(matches!(
            inbox.parse(later, CONN, &mut budget),
            ParseOutcome::Incomplete
        ));
        assert!(!inbox.is_stalled(later, &limits), "it has just got it");
        assert!(inbox.is_stalled(later + limits.stall_timeout, &limits));
        receive(&mut inbox, later + limits.stall_timeout, &data[..1]);
        assert!(
            inbox.is_stalled(later + limits.stall_timeout, &limits),
            "a byte is no progress"
        );
        receive(&mut inbox, later + limits.stall_timeout, &data[1..PROGRESS_BYTES_MIN]);
        assert!(!inbox.is_stalled(later + limits.stall_timeout, &limits));
    }

    #[test]
    fn frame_waiting_for_memory_does_not_time_out() {
        let mut inbox = Inbox::new();
        inbox.raise_trust(TrustLevel::Holder);
        let mut budget = Budget::new(BLOCK_BYTES);
        let held = budget.allocate(ConnId(2), &budget.share(None), BLOCK_BYTES);
        receive(&mut inbox, Time::ZERO, &bytes_of(write(1, 1).encode()));
        assert!(matches!(
            inbox.parse(Time::ZERO, CONN, &mut budget),
            ParseOutcome::NoMemory
        ));
        assert!(!inbox.is_late(Time::MAX, &DriverLimits::default()));
        drop(held);
        assert!(matches!(
            inbox.parse(Time::ZERO, CONN, &mut budget),
            ParseOutcome::Frame(_)
        ));
    }

    #[test]
    fn incomplete_frame_header_times_out() {
        let mut inbox = Inbox::new();
        let mut budget = Budget::new(BLOCK_BYTES);
        assert!(!inbox.is_late(Time::MAX, &DriverLimits::default()), "nothing has begun");
        receive(&mut inbox, Time::ZERO, &write(1, 0).encode().head[..20]);
        assert!(matches!(
            inbox.parse(Time::ZERO, CONN, &mut budget),
            ParseOutcome::Incomplete
        ));
        let limits = DriverLimits::default();
        assert!(!inbox.is_late(Time::ZERO, &limits));
        receive(&mut inbox, Time::ZERO + limits.head_timeout / 2, &[0; 1]);
        let end = Time::ZERO + limits.head_timeout;
        assert!(inbox.is_late(end, &limits), "a byte now and then does not help");
    }
}
