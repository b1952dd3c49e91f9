//! The NBD transmission phase as a state machine without I/O. It turns requests into volume operations, and their
//! results into replies.

use cairn_client::frontend::Tag;
use cairn_client::volume::api::{StatusExtent, VolumeError, VolumeOp, VolumeReply};
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_wire::outbox::Outbox;
use slab::Slab;

use super::handshake::{CloseReason, Negotiated};
use super::limits::{
    BYTES_IN_FLIGHT_MAX, PAYLOAD_BYTES_MAX, QUEUED_PIECES_MAX, READ_AHEAD_BYTES, REQUESTS_IN_FLIGHT_MAX,
    STATUS_WINDOW_BYTES_MAX, STATUS_WINDOW_BYTES_MIN,
};
use super::reply::{ReplyEncoder, ReplyShape, StatusShape, block_status};
use super::request::{RequestError, RequestHeader, encode_write};
use super::wire::{REQUEST_BYTES, REQUEST_MAGIC, command, command_flag};

/// Token that matches a result to its request. Unique among one connection's in-flight requests, even if the client
/// reuses cookies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestToken(pub usize);

/// The next item parsed from the client's input.
#[derive(Clone, Debug)]
pub enum Input {
    /// A request to execute. Pass its result to [`Transmission::complete`].
    Request {
        /// Identifies the request when its result is delivered.
        token: RequestToken,
        /// The volume operation to execute.
        op: VolumeOp,
    },
    /// End of input. The caller should finish in-flight requests, send queued replies if the client is still connected,
    /// and close.
    End(CloseReason),
}

/// Back-pressure limits for one NBD connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransmissionLimits {
    /// Maximum number of in-flight requests.
    pub requests: usize,
    /// Maximum payload bytes in in-flight requests and unsent replies. One request is always admitted, whatever its
    /// size.
    pub bytes: u64,
    /// Maximum number of unsent reply buffers.
    pub queued_pieces: usize,
}

impl Default for TransmissionLimits {
    fn default() -> TransmissionLimits {
        TransmissionLimits {
            requests: REQUESTS_IN_FLIGHT_MAX,
            bytes: BYTES_IN_FLIGHT_MAX,
            queued_pieces: QUEUED_PIECES_MAX,
        }
    }
}

enum State {
    Header,
    Payload {
        header: RequestHeader,
        data: BlockBuf,
        filled: usize,
    },
    /// Discarding the payload of a rejected write. The error is sent afterwards, because libnbd closes the connection
    /// if it gets a reply to a request that it is still sending.
    Drain {
        remaining: usize,
        cookie: u64,
        refused: RequestError,
    },
    /// Reading is suspended because the socket may be passed to a new export process during a live restart.
    Parked,
    Ended,
}

struct PendingRequest {
    shape: ReplyShape,
    /// Bytes that this request contributes to `bytes_in_flight`.
    cost: u64,
}

/// The state machine of one NBD connection after its handshake. Performs no I/O.
///
/// The owner reads from the socket into [`read_target`](Transmission::read_target), reports the byte count to
/// `received`, and takes parsed requests from [`next_input`](Transmission::next_input). It passes each result to
/// `complete`, and writes the replies queued in [`outbox`](Transmission::outbox) to the socket.
pub struct Transmission {
    negotiated: Negotiated,
    limits: TransmissionLimits,
    state: State,
    is_paused: bool,
    ahead: ReadAhead,
    pending: Slab<PendingRequest>,
    bytes_in_flight: u64,
    replier: ReplyEncoder,
    outbox: Outbox,
    /// Number of bytes of the volume that the next single-extent (`REQ_ONE`) block status request examines at most.
    /// Adapted to the lengths of recently found extents.
    status_window: u32,
    /// Operations for block status requests that still have to query their next metadata context.
    follow_ups: Vec<(RequestToken, VolumeOp)>,
}

impl Transmission {
    /// Starts the transmission phase. `rest` holds any bytes received after the handshake.
    pub fn new(negotiated: Negotiated, rest: &[u8], limits: TransmissionLimits) -> Transmission {
        let replier = ReplyEncoder {
            structured: negotiated.structured,
        };
        Transmission {
            negotiated,
            limits,
            state: State::Header,
            is_paused: false,
            ahead: ReadAhead::new(rest),
            pending: Slab::new(),
            bytes_in_flight: 0,
            replier,
            outbox: Outbox::default(),
            status_window: STATUS_WINDOW_BYTES_MIN,
            follow_ups: Vec::new(),
        }
    }

    /// Returns the parameters agreed in the handshake.
    pub fn negotiated(&self) -> &Negotiated {
        &self.negotiated
    }

    /// Returns the two buffers for the next socket read: the unfilled part of the current write's aligned payload
    /// buffer (possibly empty), then the buffer for subsequent bytes. Returns `None` to apply back-pressure.
    pub fn read_target(&mut self) -> Option<(&mut [u8], &mut [u8])> {
        match &mut self.state {
            State::Header if self.ahead.filled().len() >= REQUEST_BYTES => None,
            State::Header | State::Drain { .. } => Some((&mut [], self.ahead.free())),
            State::Payload { header, data, filled } => {
                let length = header.length as usize;
                (*filled < length).then(|| (&mut data[*filled..length], self.ahead.free()))
            }
            State::Parked | State::Ended => None,
        }
    }

    /// Records that `count` bytes were read into the buffers of [`read_target`](Transmission::read_target), in order.
    pub fn received(&mut self, count: usize) {
        let mut behind = count;
        if let State::Payload { header, filled, .. } = &mut self.state {
            let direct = count.min(header.length as usize - *filled);
            *filled += direct;
            behind -= direct;
        }
        self.ahead.extend(behind);
        self.drain();
    }

    /// Parses the next request. After `None`, the caller should read more input or, if `read_target` does not allow
    /// that, wait for requests to complete and replies to be sent.
    pub fn next_input(&mut self) -> Option<Input> {
        loop {
            match &mut self.state {
                State::Header => {
                    let bytes = self.ahead.filled().first_chunk::<REQUEST_BYTES>()?;
                    let header = RequestHeader::parse(bytes);
                    if !self.admits(&header) {
                        return None;
                    }
                    self.ahead.take(REQUEST_BYTES);
                    if let Some(input) = self.start(header) {
                        return Some(input);
                    }
                }
                State::Payload { header, data, filled } => {
                    let length = header.length as usize;
                    let count = self.ahead.filled().len().min(length - *filled);
                    data[*filled..*filled + count].copy_from_slice(&self.ahead.filled()[..count]);
                    *filled += count;
                    self.ahead.take(count);
                    if *filled < length {
                        return None;
                    }
                    let State::Payload { header, data, .. } = std::mem::replace(&mut self.state, State::Header) else {
                        unreachable!("the state was just matched");
                    };
                    let data = data.freeze().slice(..length);
                    return Some(self.admit(
                        &header,
                        VolumeOp::Write {
                            offset: header.offset,
                            data,
                        },
                    ));
                }
                State::Drain { .. } | State::Parked | State::Ended => return None,
            }
        }
    }

    /// Queues the reply to the request `token`. Call [`next_follow_up`](Self::next_follow_up) afterwards, because the
    /// request may need another operation.
    pub fn complete(&mut self, token: RequestToken, result: Result<VolumeReply, VolumeError>) {
        match (&mut self.pending[token.0].shape, result) {
            (ReplyShape::BlockStatus(shape), Ok(VolumeReply::BlockStatus(extents))) => {
                block_status(&mut self.outbox, *shape, &self.negotiated.contexts, &extents);
                shape.context += 1;
                if let Some(next) = self.negotiated.contexts.get(shape.context) {
                    return self
                        .follow_ups
                        .push((token, next.op(shape.offset, shape.length.into())));
                }
                if shape.single_extent {
                    self.adapt_status_window(&extents);
                }
            }
            (shape, result) => self.replier.reply(&mut self.outbox, *shape, result),
        }
        self.bytes_in_flight -= self.pending.remove(token.0).cost;
    }

    /// Returns the next volume operation for a block status request that has not yet been answered for all selected NBD
    /// metadata contexts, which need one operation each. Pass its result to [`complete`](Self::complete) as well.
    pub fn next_follow_up(&mut self) -> Option<(RequestToken, VolumeOp)> {
        self.follow_ups.pop()
    }

    /// Records that the client will send no more data. A partially received request is discarded.
    pub fn close_input(&mut self) {
        self.state = State::Ended;
    }

    /// Pauses or resumes the admission of new requests. A write whose payload is already arriving continues.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
        if matches!(self.state, State::Parked) && !is_paused {
            self.state = State::Header;
        }
    }

    /// Prepares to pass the socket to a new server process in a live restart. If the connection is between two requests
    /// and idle apart from the writes in `waiting`, stops reading until `set_paused(false)` is called, and returns the
    /// input that the new process passes as `rest` to [new](Self::new): these writes, and then the unparsed bytes.
    /// Otherwise returns `None`. The owner must send no reply while the connection [is parked](Self::is_parked).
    pub fn park(&mut self, waiting: &[(Tag, VolumeOp)]) -> Option<Vec<u8>> {
        let own = || waiting.iter().filter(|(tag, _)| self.pending.contains(tag.0));
        let is_quiet = own().count() == self.pending.len() && self.outbox.is_empty();
        if !is_quiet || !matches!(self.state, State::Header | State::Parked) {
            return None;
        }
        let mut input = Vec::new();
        for (tag, op) in own() {
            encode_write(self.pending[tag.0].shape.cookie(), op, &mut input);
        }
        input.extend_from_slice(self.ahead.filled());
        self.state = State::Parked;
        Some(input)
    }

    /// Returns whether the socket may belong to a new server process. See [`park`](Self::park).
    pub fn is_parked(&self) -> bool {
        matches!(self.state, State::Parked)
    }

    /// Returns whether the thread's memory limit must not hold back the next request: the connection is idle, or it is
    /// paused and only finishes receiving a write.
    pub fn needs_admission(&self) -> bool {
        self.is_idle() || self.is_paused
    }

    /// Returns the number of payload bytes that this connection holds in memory.
    pub fn held_bytes(&self) -> u64 {
        let arriving = match &self.state {
            State::Payload { data, .. } => data.len() as u64,
            State::Header | State::Drain { .. } | State::Parked | State::Ended => 0,
        };
        self.bytes_in_flight + self.outbox.bytes() + arriving
    }

    /// Returns the number of requests that have not completed yet.
    pub fn in_flight(&self) -> usize {
        self.pending.len()
    }

    /// Returns the tokens of the requests that have not completed yet.
    pub fn tokens(&self) -> impl Iterator<Item = RequestToken> {
        self.pending.iter().map(|(index, _)| RequestToken(index))
    }

    /// Returns the queue of reply bytes waiting to be written to the socket.
    pub fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    /// Returns whether all requests have completed and their replies have been sent. A write whose payload is still
    /// arriving does not count.
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.outbox.is_empty()
    }

    /// Returns whether the input has ended and all replies have been sent.
    pub fn is_finished(&self) -> bool {
        matches!(self.state, State::Ended) && self.is_idle()
    }

    /// Returns whether the request fits within the connection's limits. This is checked before its payload is read.
    fn admits(&self, header: &RequestHeader) -> bool {
        let used = self.bytes_in_flight + self.outbox.bytes();
        !self.is_paused
            && self.pending.len() < self.limits.requests
            && self.outbox.pieces() < self.limits.queued_pieces
            && (used == 0 || used + cost(header) <= self.limits.bytes)
    }

    fn start(&mut self, header: RequestHeader) -> Option<Input> {
        if header.magic != REQUEST_MAGIC {
            return Some(self.end(CloseReason::BadMagic {
                message_kind: "request",
                found: header.magic.into(),
            }));
        }
        if header.command == command::DISC {
            return Some(self.end(CloseReason::Finished));
        }
        let payload = if header.command == command::WRITE {
            header.length
        } else {
            0
        };
        let shape = self.shape(&header);
        match header.plan(&self.negotiated) {
            Err(refused) => {
                self.state = State::Drain {
                    remaining: payload as usize,
                    cookie: shape.cookie(),
                    refused,
                };
                self.drain();
                None
            }
            Ok(None) => {
                self.replier.done(&mut self.outbox, shape.cookie());
                None
            }
            Ok(Some(VolumeOp::Write { .. })) => {
                let data = BlockBuf::for_overwrite((payload as usize).div_ceil(BLOCK_BYTES));
                self.state = State::Payload {
                    header,
                    data,
                    filled: 0,
                };
                None
            }
            Ok(Some(op)) => Some(self.admit(&header, op)),
        }
    }

    /// Discards the received part of a rejected write's payload. Discarding needs no memory, so it is done as soon as
    /// bytes arrive. Doing it in `next_input` could stall the connection, because back-pressure may delay that call
    /// until the input buffer is full.
    fn drain(&mut self) {
        let State::Drain {
            remaining,
            cookie,
            refused,
        } = &mut self.state
        else {
            return;
        };
        let count = self.ahead.filled().len().min(*remaining);
        self.ahead.take(count);
        *remaining -= count;
        if *remaining == 0 {
            self.replier
                .error(&mut self.outbox, *cookie, refused.errno, refused.message);
            self.state = State::Header;
        }
    }

    fn admit(&mut self, header: &RequestHeader, mut op: VolumeOp) -> Input {
        let shape = self.shape(header);
        let cost = cost(header);
        if let ReplyShape::BlockStatus(shape) = shape {
            op = self.negotiated.contexts[0].op(shape.offset, shape.length.into());
        }
        self.bytes_in_flight += cost;
        let token = RequestToken(self.pending.insert(PendingRequest { shape, cost }));
        Input::Request { token, op }
    }

    /// Adapts the range examined for single-extent block status requests to the extent lengths just found. Clients such
    /// as QEMU ask for one extent at a time but always up to the end of their copy range; examining all of it each time
    /// would be quadratic in the number of extents.
    fn adapt_status_window(&mut self, extents: &[StatusExtent]) {
        let first = extents.first().map(|extent| extent.data);
        let run = extents.iter().take_while(|extent| Some(extent.data) == first);
        let found: u64 = run.map(|extent| extent.length).sum();
        let window = found
            .saturating_mul(4)
            .next_multiple_of(u64::from(STATUS_WINDOW_BYTES_MIN));
        self.status_window = u32::try_from(window).unwrap_or(STATUS_WINDOW_BYTES_MAX);
    }

    fn shape(&self, header: &RequestHeader) -> ReplyShape {
        let RequestHeader {
            cookie, offset, length, ..
        } = *header;
        match header.command {
            command::READ => {
                let unfragmented = header.has(command_flag::DF);
                ReplyShape::Read {
                    cookie,
                    offset,
                    length,
                    unfragmented,
                }
            }
            command::BLOCK_STATUS => {
                let one = header.has(command_flag::REQ_ONE);
                let length = if one { length.min(self.status_window) } else { length };
                ReplyShape::BlockStatus(StatusShape {
                    cookie,
                    offset,
                    length,
                    single_extent: one,
                    context: 0,
                })
            }
            _ => ReplyShape::Done { cookie },
        }
    }

    fn end(&mut self, reason: CloseReason) -> Input {
        self.state = State::Ended;
        Input::End(reason)
    }
}

/// Returns the payload bytes that a request holds in memory until its reply is sent.
fn cost(header: &RequestHeader) -> u64 {
    match header.command {
        // A longer request is rejected and holds no memory.
        command::READ | command::WRITE if header.length <= PAYLOAD_BYTES_MAX => header.length.into(),
        _ => 0,
    }
}

/// Buffer for input that has been received but not yet parsed.
struct ReadAhead {
    buf: Box<[u8]>,
    start: usize,
    end: usize,
}

impl ReadAhead {
    fn new(rest: &[u8]) -> ReadAhead {
        let mut buf = vec![0; READ_AHEAD_BYTES.max(rest.len())].into_boxed_slice();
        buf[..rest.len()].copy_from_slice(rest);
        ReadAhead {
            buf,
            start: 0,
            end: rest.len(),
        }
    }

    fn filled(&self) -> &[u8] {
        &self.buf[self.start..self.end]
    }

    fn take(&mut self, count: usize) {
        assert!(
            count <= self.end - self.start,
            "{count} bytes taken of {}",
            self.end - self.start
        );
        self.start += count;
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        }
    }

    /// Returns the free space for more input. Called only when less than a request header is buffered, so compacting
    /// the buffer is cheap.
    fn free(&mut self) -> &mut [u8] {
        // Release the memory of the writes that came with a live restart.
        if self.buf.len() > READ_AHEAD_BYTES && self.filled().len() < REQUEST_BYTES {
            *self = ReadAhead::new(self.filled());
        }
        if self.start > 0 {
            self.buf.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut self.buf[self.end..]
    }

    fn extend(&mut self, count: usize) {
        assert!(
            count <= self.buf.len() - self.end,
            "{count} bytes read into {}",
            self.buf.len() - self.end
        );
        self.end += count;
    }
}

impl std::fmt::Debug for Transmission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transmission")
            .field("export", &self.negotiated.export)
            .field("in_flight", &self.pending.len())
            .field("bytes_in_flight", &self.bytes_in_flight)
            .field("queued_bytes", &self.outbox.bytes())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
#[path = "transmission_tests.rs"]
mod tests;
