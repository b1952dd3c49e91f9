//! The protocol data units (PDUs) of NVMe/TCP: validation of their headers, and encoding.

use bytes::Bytes;
use cairn_wire::outbox::Outbox;

use super::command::{COMMAND_BYTES, Fields};
use super::limits::{CAPSULE_DATA_BYTES_MAX, TRANSFER_BYTES_MAX};

pub(super) const COMMON_HEADER_BYTES: usize = 8;
pub(super) const DIGEST_BYTES: usize = 4;
/// Size of the headers of all PDUs except commands and the first two.
const SHORT_HEADER_BYTES: usize = 24;
pub(super) const INITIALIZE_BYTES: usize = 128;

pub(super) const INITIALIZE_REQUEST: u8 = 0x00;
const INITIALIZE_RESPONSE: u8 = 0x01;
const HOST_TERMINATION: u8 = 0x02;
const CONTROLLER_TERMINATION: u8 = 0x03;
pub(super) const COMMAND: u8 = 0x04;
pub(super) const RESPONSE: u8 = 0x05;
const HOST_DATA: u8 = 0x06;
const CONTROLLER_DATA: u8 = 0x07;
pub(super) const READY_TO_TRANSFER: u8 = 0x09;

const FLAG_HEADER_DIGEST: u8 = 1;
const FLAG_DATA_DIGEST: u8 = 2;
const FLAG_LAST: u8 = 4;

/// The reason why a connection must end at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Termination {
    /// The header field at this offset is invalid.
    #[error("a PDU has an invalid header field at offset {0}")]
    Field(u8),
    /// A PDU is not allowed in the connection's state, or exceeds the queue depth.
    #[error("a PDU is out of sequence, or exceeds the queue depth")]
    Sequence,
    /// A header does not match its checksum.
    #[error("a header digest is wrong: check the network")]
    HeaderDigest,
    /// Data does not match its checksum.
    #[error("a data digest is wrong: check the network")]
    DataDigest,
    /// Data does not continue the transfer that was requested.
    #[error("data lies outside the requested range")]
    DataRange,
    /// A PDU has more data than the target has announced to accept.
    #[error("a PDU has too much data")]
    DataLimit,
    /// The host speaks an unknown version of the transport.
    #[error("the host's version of NVMe/TCP is not supported")]
    Version,
    /// The host has sent a termination request.
    #[error("the host has reported a protocol error")]
    ByHost,
}

impl Termination {
    /// Queues the termination request, which quotes `header`, the start of the offending PDU.
    pub(super) fn send(self, header: &[u8], outbox: &mut Outbox) {
        let (status, offset) = match self {
            Termination::Field(offset) => (1, offset),
            Termination::Sequence => (2, 0),
            // The specification has no fatal status for a data digest.
            Termination::HeaderDigest | Termination::DataDigest => (3, 0),
            Termination::DataRange => (4, 0),
            Termination::DataLimit => (5, 0),
            Termination::Version => (6, 8),
            Termination::ByHost => return,
        };
        let mut pdu = vec![0; SHORT_HEADER_BYTES];
        pdu.put(0, [CONTROLLER_TERMINATION, 0, SHORT_HEADER_BYTES as u8]);
        pdu.put(4, ((SHORT_HEADER_BYTES + header.len()) as u32).to_le_bytes());
        pdu.put(8, [status, 0, offset]);
        pdu.extend(header);
        outbox.push(pdu.into());
    }
}

/// The parameters that the first two PDUs of a connection have set.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Framing {
    /// The digests in use, as PDU flags.
    digests: u8,
    /// The multiple of bytes at which the host wants data to begin within a PDU. Zero before the first PDU.
    alignment: usize,
}

/// The sizes of an incoming PDU.
#[derive(Clone, Copy)]
pub(super) struct PduLayout {
    /// Size of the header with its digest.
    pub(super) header_bytes: usize,
    /// Size of the data without its digest.
    pub(super) data_bytes: usize,
}

impl Framing {
    /// Accepts the parameters in the connection's first PDU, `request`, and queues the response.
    pub(super) fn negotiate(request: &[u8], outbox: &mut Outbox) -> Result<Framing, Termination> {
        if request.u16_at(8) != 0 {
            return Err(Termination::Version);
        }
        if request[10] > 31 {
            return Err(Termination::Field(10));
        }
        let digests = request[11] & (FLAG_HEADER_DIGEST | FLAG_DATA_DIGEST);
        let mut response = vec![0; INITIALIZE_BYTES];
        response.put(
            0,
            [
                INITIALIZE_RESPONSE,
                0,
                INITIALIZE_BYTES as u8,
                0,
                INITIALIZE_BYTES as u8,
            ],
        );
        response[11] = digests;
        response.put(12, (TRANSFER_BYTES_MAX as u32).to_le_bytes());
        outbox.push(response.into());
        let alignment = 4 * (usize::from(request[10]) + 1);
        Ok(Framing { digests, alignment })
    }

    pub(super) fn header_digest_bytes(self) -> usize {
        DIGEST_BYTES * usize::from(self.digests & FLAG_HEADER_DIGEST != 0)
    }

    pub(super) fn data_digest_bytes(self) -> usize {
        DIGEST_BYTES * usize::from(self.digests & FLAG_DATA_DIGEST != 0)
    }

    /// Validates the common header of an incoming PDU.
    pub(super) fn layout(self, header: &[u8]) -> Result<PduLayout, Termination> {
        let (fixed_bytes, data_bytes_max) = match header[0] {
            INITIALIZE_REQUEST => (INITIALIZE_BYTES, 0),
            COMMAND => (COMMON_HEADER_BYTES + COMMAND_BYTES, CAPSULE_DATA_BYTES_MAX),
            HOST_DATA => (SHORT_HEADER_BYTES, TRANSFER_BYTES_MAX),
            HOST_TERMINATION => return Err(Termination::ByHost),
            _ => return Err(Termination::Field(0)),
        };
        if (header[0] == INITIALIZE_REQUEST) != (self.alignment == 0) {
            return Err(Termination::Sequence);
        }
        if usize::from(header[2]) != fixed_bytes {
            return Err(Termination::Field(2));
        }
        let header_bytes = fixed_bytes + self.header_digest_bytes();
        let rest = (header.u32_at(4) as usize).checked_sub(header_bytes);
        let (data_bytes, checked_flags) = match rest {
            Some(0) if header[0] != HOST_DATA => (0, FLAG_HEADER_DIGEST),
            Some(rest) if rest > self.data_digest_bytes() && data_bytes_max > 0 => {
                (rest - self.data_digest_bytes(), FLAG_HEADER_DIGEST | FLAG_DATA_DIGEST)
            }
            _ => return Err(Termination::Field(4)),
        };
        if (header[1] ^ self.digests) & checked_flags != 0 {
            return Err(Termination::Field(1));
        }
        if data_bytes > data_bytes_max {
            return Err(Termination::DataLimit);
        }
        if data_bytes > 0 && usize::from(header[3]) != header_bytes {
            return Err(Termination::Field(3));
        }
        Ok(PduLayout {
            header_bytes,
            data_bytes,
        })
    }

    /// Queues a PDU without data. `fields` follow the common header.
    pub(super) fn send(self, kind: u8, fields: [u8; 16], outbox: &mut Outbox) {
        let start = [kind, self.digests & FLAG_HEADER_DIGEST, SHORT_HEADER_BYTES as u8, 0];
        self.send_header(start, SHORT_HEADER_BYTES + self.header_digest_bytes(), fields, outbox);
    }

    /// Queues all `data` of the command `id` as one PDU.
    pub(super) fn send_data(self, id: u16, data: Vec<Bytes>, outbox: &mut Outbox) {
        let data_bytes: usize = data.iter().map(Bytes::len).sum();
        let header_bytes = SHORT_HEADER_BYTES + self.header_digest_bytes();
        let data_offset = header_bytes.next_multiple_of(self.alignment);
        let mut fields = [0; 16];
        fields.put(0, id.to_le_bytes());
        fields.put(8, (data_bytes as u32).to_le_bytes());
        let start = [
            CONTROLLER_DATA,
            self.digests | FLAG_LAST,
            SHORT_HEADER_BYTES as u8,
            data_offset as u8,
        ];
        self.send_header(
            start,
            data_offset + data_bytes + self.data_digest_bytes(),
            fields,
            outbox,
        );
        outbox.push(Bytes::from_static(&[0; 128][header_bytes..data_offset]));
        let digest = (self.data_digest_bytes() > 0).then(|| {
            data.iter()
                .fold(0, |digest, piece| crc32c::crc32c_append(digest, piece))
        });
        data.into_iter().for_each(|piece| outbox.push(piece));
        if let Some(digest) = digest {
            outbox.push_small(&digest.to_le_bytes());
        }
    }

    fn send_header(self, start: [u8; 4], total_bytes: usize, fields: [u8; 16], outbox: &mut Outbox) {
        let mut header = [0; SHORT_HEADER_BYTES];
        header.put(0, start);
        header.put(4, (total_bytes as u32).to_le_bytes());
        header.put(COMMON_HEADER_BYTES, fields);
        outbox.push_small(&header);
        if self.header_digest_bytes() > 0 {
            outbox.push_small(&crc32c::crc32c(&header).to_le_bytes());
        }
    }
}

/// Returns whether `digest` is the checksum of `bytes`, or is empty because digests are not in use.
pub(super) fn matches_digest(bytes: &[u8], digest: &[u8]) -> bool {
    digest.is_empty() || crc32c::crc32c(bytes) == digest.u32_at(0)
}
