//! One TCP connection, which carries one pair of a submission and a completion queue.
//!
//! Invariants:
//!
//! 1. Data is passed on only when it is complete and matches its digest.
//! 2. Memory for data is allocated only within a command's PDU, or for a transfer that the controller has requested.
//! 3. After a termination no input is parsed.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_wire::outbox::Outbox;

use super::command::{COMMAND_BYTES, Command, Fields, Status, field};
use super::limits::{ADMIN_INPUT_BYTES, ADMIN_OUTPUT_BYTES_MAX, IO_INPUT_BYTES, OUTPUT_PIECES_MAX};
use super::pdu::{self, COMMON_HEADER_BYTES, Framing, INITIALIZE_BYTES, PduLayout, Termination, matches_digest};

/// The transport state of one connection. The owner reads from the socket into [`read_target`](Self::read_target),
/// calls [`received`](Self::received), and writes the [`outbox`](Self::outbox) to the socket.
pub struct Queue {
    /// The queue id of the Connect command; 0 is the admin queue.
    id: u16,
    depth: u16,
    /// The submission queue's head pointer, which each completion reports.
    head: u16,
    /// Number of commands that have arrived and are not completed.
    in_flight: u16,
    framing: Framing,
    input: Vec<u8>,
    /// The part of `input` that is not parsed yet.
    unparsed: Range<usize>,
    /// The data that the current PDU continues with.
    incoming: Option<Payload>,
    /// The requested transfers by their tag, except the one in `incoming`.
    transfers: BTreeMap<u16, Payload>,
    outbox: Outbox,
    output_bytes_max: u64,
    termination: Option<Termination>,
}

/// A complete unit of a queue's input.
pub(super) enum Input {
    Command(Command),
    /// All data of the transfer with this tag.
    Transfer(u16, Bytes),
}

/// The data of one command, while it arrives.
struct Payload {
    owner: PayloadOwner,
    buffer: BlockBuf,
    total_bytes: usize,
    filled_bytes: usize,
    /// The part of `buffer` that the current PDU carries.
    current: Range<usize>,
}

enum PayloadOwner {
    Capsule([u8; COMMAND_BYTES]),
    Transfer { command: u16, tag: u16 },
}

impl Payload {
    fn new(owner: PayloadOwner, bytes: usize) -> Payload {
        Payload {
            owner,
            buffer: BlockBuf::for_overwrite(bytes.div_ceil(BLOCK_BYTES)),
            total_bytes: bytes,
            filled_bytes: 0,
            current: 0..bytes,
        }
    }

    fn missing(&mut self) -> &mut [u8] {
        &mut self.buffer[self.filled_bytes..self.current.end]
    }
}

impl Default for Queue {
    fn default() -> Queue {
        Queue {
            id: 0,
            depth: 2,
            head: 0,
            in_flight: 0,
            framing: Framing::default(),
            input: vec![0; ADMIN_INPUT_BYTES],
            unparsed: 0..0,
            incoming: None,
            transfers: BTreeMap::new(),
            outbox: Outbox::default(),
            output_bytes_max: ADMIN_OUTPUT_BYTES_MAX,
            termination: None,
        }
    }
}

impl Queue {
    /// Returns the queue's id within its controller; 0 is the admin queue.
    pub fn id(&self) -> u16 {
        self.id
    }

    /// Returns the bytes that wait to be written to the socket.
    pub fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    /// Returns two buffers to fill from the socket, in this order, or `None` if the queue can't take input now.
    pub fn read_target(&mut self) -> Option<(&mut [u8], &mut [u8])> {
        // More than a header is left only while the queue's owner has stopped taking commands.
        if self.termination.is_some() || self.unparsed.len() >= INITIALIZE_BYTES {
            return None;
        }
        self.input.copy_within(self.unparsed.clone(), 0);
        self.unparsed = 0..self.unparsed.len();
        let direct = self.incoming.as_mut().map_or(&mut [][..], Payload::missing);
        Some((direct, &mut self.input[self.unparsed.end..]))
    }

    /// Records that `count` bytes were read into the buffers of [`read_target`](Self::read_target).
    pub fn received(&mut self, mut count: usize) {
        if let Some(payload) = &mut self.incoming {
            let direct = count.min(payload.missing().len());
            payload.filled_bytes += direct;
            count -= direct;
        }
        self.unparsed.end += count;
    }

    pub(super) fn set_connected(&mut self, id: u16, depth: u16) {
        self.id = id;
        self.depth = depth;
    }

    /// Gives an authenticated I/O queue its larger buffer. The controller bounds its output from now on.
    pub(super) fn begin_io(&mut self) {
        self.input.resize(IO_INPUT_BYTES, 0);
        self.output_bytes_max = u64::MAX;
    }

    pub(super) fn unsent_bytes(&self) -> u64 {
        self.outbox.bytes()
    }

    /// Returns whether data is expected for a command that has already arrived.
    pub(super) fn awaits_data(&self) -> bool {
        self.incoming.is_some() || !self.transfers.is_empty()
    }

    /// Parses the next command or transfer. Returns `None` if more bytes are needed, or the host must first read its
    /// responses. On an error, the termination request is in the outbox.
    pub(super) fn next_input(&mut self) -> Result<Option<Input>, Termination> {
        if let Some(termination) = self.termination {
            return Err(termination);
        }
        if self.outbox.bytes() > self.output_bytes_max || self.outbox.pieces() > OUTPUT_PIECES_MAX {
            return Ok(None);
        }
        self.parse().inspect_err(|termination| {
            let unparsed = &self.input[self.unparsed.clone()];
            termination.send(&unparsed[..unparsed.len().min(INITIALIZE_BYTES)], &mut self.outbox);
            self.termination = Some(*termination);
        })
    }

    fn parse(&mut self) -> Result<Option<Input>, Termination> {
        loop {
            let unparsed = &self.input[self.unparsed.clone()];
            let input = if let Some(payload) = &mut self.incoming {
                let count = unparsed.len().min(payload.missing().len());
                payload.missing()[..count].copy_from_slice(&unparsed[..count]);
                payload.filled_bytes += count;
                self.unparsed.start += count;
                if !payload.missing().is_empty() || self.unparsed.len() < self.framing.data_digest_bytes() {
                    return Ok(None);
                }
                self.finish_data()?
            } else {
                let layout = unparsed.get(..COMMON_HEADER_BYTES).map(|it| self.framing.layout(it));
                let Some(layout) = layout.transpose()?.filter(|it| it.header_bytes <= unparsed.len()) else {
                    return Ok(None);
                };
                let input = self.parse_header(layout)?;
                self.unparsed.start += layout.header_bytes;
                input
            };
            if input.is_some() {
                return Ok(input);
            }
        }
    }

    fn parse_header(&mut self, layout: PduLayout) -> Result<Option<Input>, Termination> {
        let header = &self.input[self.unparsed.start..][..layout.header_bytes];
        let (header, digest) = header.split_at(layout.header_bytes - self.framing.header_digest_bytes());
        if !matches_digest(header, digest) {
            return Err(Termination::HeaderDigest);
        }
        match header[0] {
            pdu::INITIALIZE_REQUEST => self.framing = Framing::negotiate(header, &mut self.outbox)?,
            pdu::COMMAND if self.in_flight >= self.depth => return Err(Termination::Sequence),
            pdu::COMMAND => {
                self.in_flight += 1;
                self.head = (self.head + 1) % self.depth;
                let entry = field(header, COMMON_HEADER_BYTES);
                if layout.data_bytes == 0 {
                    let data = Bytes::new();
                    return Ok(Some(Input::Command(Command { entry, data })));
                }
                self.incoming = Some(Payload::new(PayloadOwner::Capsule(entry), layout.data_bytes));
            }
            _ => {
                let mut payload = self
                    .transfers
                    .remove(&header.u16_at(10))
                    .ok_or(Termination::Field(10))?;
                if !matches!(payload.owner, PayloadOwner::Transfer { command, .. } if command == header.u16_at(8)) {
                    return Err(Termination::Field(8));
                }
                if header.u32_at(16) as usize != layout.data_bytes {
                    return Err(Termination::Field(16));
                }
                payload.current = payload.filled_bytes..payload.filled_bytes + layout.data_bytes;
                if header.u32_at(12) as usize != payload.filled_bytes || payload.current.end > payload.total_bytes {
                    return Err(Termination::DataRange);
                }
                self.incoming = Some(payload);
            }
        }
        Ok(None)
    }

    /// Ends the current PDU, whose data and digest have arrived.
    fn finish_data(&mut self) -> Result<Option<Input>, Termination> {
        let payload = self.incoming.take().expect("data has arrived");
        let digest = &self.input[self.unparsed.start..][..self.framing.data_digest_bytes()];
        if !matches_digest(&payload.buffer[payload.current.clone()], digest) {
            return Err(Termination::DataDigest);
        }
        self.unparsed.start += digest.len();
        if let PayloadOwner::Transfer { tag, .. } = payload.owner
            && payload.filled_bytes < payload.total_bytes
        {
            self.transfers.insert(tag, payload);
            return Ok(None);
        }
        let mut data = payload.buffer.freeze();
        data.truncate(payload.total_bytes);
        Ok(Some(match payload.owner {
            PayloadOwner::Capsule(entry) => Input::Command(Command { entry, data }),
            PayloadOwner::Transfer { tag, .. } => Input::Transfer(tag, data),
        }))
    }

    /// Requests `bytes` bytes for the command `command`. They arrive as [`Input::Transfer`] with `tag`.
    pub(super) fn request_data(&mut self, command: u16, tag: u16, bytes: usize) {
        let mut fields = [0; 16];
        fields.put(0, command.to_le_bytes());
        fields.put(2, tag.to_le_bytes());
        fields.put(8, (bytes as u32).to_le_bytes());
        self.framing.send(pdu::READY_TO_TRANSFER, fields, &mut self.outbox);
        self.transfers
            .insert(tag, Payload::new(PayloadOwner::Transfer { command, tag }, bytes));
    }

    /// Completes the command `id`. `result` is specific to the command.
    pub(super) fn complete(&mut self, id: u16, status: Status, result: u64) {
        self.in_flight -= 1;
        let mut fields = [0; 16];
        fields.put(0, result.to_le_bytes());
        fields.put(8, self.head.to_le_bytes());
        fields.put(10, self.id.to_le_bytes());
        fields.put(12, id.to_le_bytes());
        fields.put(14, (status.0 << 1).to_le_bytes());
        self.framing.send(pdu::RESPONSE, fields, &mut self.outbox);
    }

    /// Sends `data`, which must not be empty, and completes the command `id` successfully.
    pub(super) fn complete_with_data(&mut self, id: u16, data: Vec<Bytes>) {
        self.framing.send_data(id, data, &mut self.outbox);
        self.complete(id, Status::SUCCESS, 0);
    }
}
