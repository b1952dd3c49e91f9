//! The framing of NVMe/TCP: protocol data units (PDUs) and their digests.

use super::{number, put};

/// Initialize Connection Request.
pub const IC_REQUEST: u8 = 0;
/// Initialize Connection Response.
pub const IC_RESPONSE: u8 = 1;
/// Termination request of the controller.
pub const C2H_TERMINATION: u8 = 3;
/// Command capsule.
pub const COMMAND: u8 = 4;
/// Response capsule.
pub const RESPONSE: u8 = 5;
/// Data from the host.
pub const H2C_DATA: u8 = 6;
/// Data from the controller.
pub const C2H_DATA: u8 = 7;
/// Ready to Transfer.
pub const R2T: u8 = 9;

const FLAG_HEADER_DIGEST: u8 = 1;
const FLAG_DATA_DIGEST: u8 = 2;
pub(super) const FLAG_LAST: u8 = 4;
pub(super) const FLAG_SUCCESS: u8 = 8;

const COMMON_HEADER_BYTES: usize = 8;
const DIGEST_BYTES: usize = 4;

/// One protocol data unit.
#[derive(Clone, Debug)]
pub struct Pdu {
    /// The PDU type.
    pub kind: u8,
    /// The flags. [`Pdu::encode`] adds those of the digests.
    pub flags: u8,
    /// The part of the header that is specific to the type.
    pub header: Vec<u8>,
    /// The payload.
    pub data: Vec<u8>,
}

impl Pdu {
    /// Returns a PDU without flags.
    pub fn new(kind: u8, header: &[u8], data: &[u8]) -> Pdu {
        Pdu {
            kind,
            flags: 0,
            header: header.to_vec(),
            data: data.to_vec(),
        }
    }

    /// Returns the first PDU of a connection, which requests both digests or none.
    pub fn ic_request(has_digests: bool) -> Pdu {
        let mut header = [0; 120];
        header[3] = if has_digests {
            FLAG_HEADER_DIGEST | FLAG_DATA_DIGEST
        } else {
            0
        };
        Pdu::new(IC_REQUEST, &header, &[])
    }

    /// Returns an H2CData PDU in response to `r2t`. `offset` is the position of `data` in the command's buffer.
    pub fn h2c_data(r2t: &Pdu, offset: usize, data: &[u8], is_last: bool) -> Pdu {
        let mut pdu = Pdu::new(H2C_DATA, &r2t.header, data);
        put(&mut pdu.header, 4, &(offset as u32).to_le_bytes());
        put(&mut pdu.header, 8, &(data.len() as u32).to_le_bytes());
        pdu.flags = if is_last { FLAG_LAST } else { 0 };
        pdu
    }

    /// Returns the bytes on the wire.
    pub fn encode(&self, has_digests: bool) -> Vec<u8> {
        let header_bytes = COMMON_HEADER_BYTES + self.header.len();
        let digest_bytes = if has_digests { DIGEST_BYTES } else { 0 };
        let (flags, data_offset, trailer_bytes) = match self.data.is_empty() {
            true => (FLAG_HEADER_DIGEST, 0, 0),
            false => (
                FLAG_HEADER_DIGEST | FLAG_DATA_DIGEST,
                header_bytes + digest_bytes,
                digest_bytes,
            ),
        };
        let flags = self.flags | if has_digests { flags } else { 0 };
        let length = header_bytes + digest_bytes + self.data.len() + trailer_bytes;
        let mut bytes = Vec::with_capacity(length);
        bytes.extend([self.kind, flags, header_bytes as u8, data_offset as u8]);
        bytes.extend((length as u32).to_le_bytes());
        bytes.extend(&self.header);
        if has_digests {
            bytes.extend(digest(&bytes));
        }
        bytes.extend(&self.data);
        if trailer_bytes > 0 {
            bytes.extend(digest(&self.data));
        }
        bytes
    }

    /// Returns the first PDU of `bytes` and its length, or `None` if it is incomplete. Panics if it is malformed.
    pub(super) fn decode(bytes: &[u8], has_digests: bool) -> Option<(Pdu, usize)> {
        let length = number(bytes.get(4..COMMON_HEADER_BYTES)?) as usize;
        let (header, mut data) = bytes.get(..length)?.split_at(bytes[2].into());
        let kind = header[0];
        let mut digest_flags = 0;
        if has_digests && !matches!(kind, IC_RESPONSE | C2H_TERMINATION) {
            assert_eq!(data[..DIGEST_BYTES], digest(header), "the header digest of {header:?}");
            data = &data[DIGEST_BYTES..];
            digest_flags = FLAG_HEADER_DIGEST;
        }
        if kind == C2H_DATA {
            assert_eq!(
                usize::from(header[3]),
                length - data.len(),
                "the data offset of {header:?}"
            );
            if has_digests {
                let (payload, trailer) = data.split_at(data.len() - DIGEST_BYTES);
                assert_eq!(trailer, digest(payload), "the data digest of {header:?}");
                data = payload;
                digest_flags |= FLAG_DATA_DIGEST;
            }
        }
        let mut pdu = Pdu::new(kind, &header[COMMON_HEADER_BYTES..], data);
        pdu.flags = header[1];
        assert_eq!(
            pdu.flags & (FLAG_HEADER_DIGEST | FLAG_DATA_DIGEST),
            digest_flags,
            "{header:?}"
        );
        Some((pdu, length))
    }
}

fn digest(bytes: &[u8]) -> [u8; DIGEST_BYTES] {
    crc32c::crc32c(bytes).to_le_bytes()
}
