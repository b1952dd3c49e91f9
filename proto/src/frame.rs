//! Framing of the data plane: a fixed 64-byte header, a control part and a data part. DESIGN.md, "Frame", has the byte
//! layout.
//!
//! A receiver reads the header and validates it with [`FrameHeader::decode`], which bounds both lengths before anything
//! is allocated. It then reads the control part, reads the data into block-aligned memory, and passes all three to
//! [`Envelope::decode`](crate::message::Envelope::decode).

use bytes::Bytes;
use smallvec::SmallVec;

use crate::codec::{DecodeError, Reader};
use crate::ids::Correlation;
use crate::limits::{
    BLOCK_BYTES, FRAME_CONTROL_BYTES_MAX, FRAME_DATA_BYTES_MAX, FRAME_HEADER_BYTES, FRAME_OVERHEAD_BYTES,
};

/// The first four bytes of every frame.
pub const FRAME_MAGIC: [u8; 4] = *b"CRNF";
/// Version of the frame layout. The version of the messages is negotiated separately, in `Hello`.
pub const FRAME_VERSION: u8 = 1;
/// Offset of the CRC in the header. The CRC covers the preceding header bytes and the control part.
const CRC_AT: usize = FRAME_HEADER_BYTES - 4;

/// Byte range of the channel id in the header.
const CHANNEL_AT: std::ops::Range<usize> = 32..36;

/// Id of a session with one device, multiplexed on a connection to the device's node. The client assigns ids in
/// increasing order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ChannelId(pub u32);

impl ChannelId {
    /// The first channel of a connection, and the only one unless the connection is shared.
    pub const FIRST: ChannelId = ChannelId(0);
    /// Not a channel: the frame concerns a bulk connection as a whole (rule BL4).
    pub const CONNECTION: ChannelId = ChannelId(u32::MAX);
}

/// Returns the flow-control credit, in bytes, that a frame of `frame_bytes` bytes consumes on its channel (the session
/// with one device on a shared connection).
pub fn window_cost(frame_bytes: usize) -> usize {
    frame_bytes + FRAME_OVERHEAD_BYTES
}

/// Traffic class of a frame, used for I/O scheduling.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(u8)]
pub enum Class {
    /// Guest I/O, and any request that guest I/O waits for.
    #[default]
    Guest = 0,
    /// Copies between replicas.
    Repair = 1,
    /// Background verification of stored data.
    Scrub = 2,
}

/// Flag bits in a frame header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Flags {
    /// If set, every process that handles the frame logs its steps under the frame's trace id.
    pub trace: bool,
    /// In a response: the device grants the client that has the volume attached a read lease of `READ_GRANT_MS`
    /// milliseconds. During the lease, the client may read without checking that no other client has taken over the
    /// volume (rule 8).
    pub grant: bool,
    /// In a request of the repair class: data is at risk, or guests may be waiting, so the device does not hold the
    /// request in the pauses that it makes for quiet guests (rule DS9). All other limits of the class still apply.
    pub urgent: bool,
}

/// The data part of a frame, as buffers of whole blocks. Almost always zero or one buffer.
pub type DataPart = SmallVec<Bytes, 1>;

/// The header of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameHeader {
    /// Message type number.
    pub kind: u8,
    /// Traffic class for I/O scheduling.
    pub class: Class,
    pub flags: Flags,
    /// Length in bytes of the frame's control part, which holds the encoded message without its block data.
    pub control_bytes: u32,
    /// Length of the data part in bytes; a multiple of the block size.
    pub data_bytes: u32,
    /// Id that matches a response to its request.
    pub correlation: Correlation,
    /// Id under which a traced frame is logged; zero unless the trace flag is set.
    pub trace_id: u64,
    /// Channel (session with one device) that the frame belongs to.
    pub channel: ChannelId,
    /// CRC-32 over the first 60 bytes of the header and the control part.
    pub crc: u32,
}

/// A received frame is malformed. The connection is unusable afterwards and must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The frame does not start with `FRAME_MAGIC`.
    #[error("the peer is not using the Cairn protocol: its frame starts with {0:02x?}")]
    Magic([u8; 4]),
    /// The frame's layout version is not supported by this program.
    #[error("unsupported frame version {0} (this process supports {FRAME_VERSION}): upgrade the older side")]
    Version(u8),
    /// The header's CRC does not match.
    #[error("frame corrupted in transit: expected CRC {stored:08x}, computed {computed:08x}")]
    Crc {
        /// CRC found in the header.
        stored: u32,
        /// CRC computed over the received bytes.
        computed: u32,
    },
    /// The message type is unknown to this program.
    #[error("unknown message type 0x{0:02x}")]
    Kind(u8),
    /// The frame's control part (the encoded message) or data part (the block data) exceeds its size limit.
    #[error("the frame's {part} part is {bytes} bytes long, which exceeds the limit of {limit}")]
    TooLong {
        /// Name of the part: `control` or `data`.
        part: &'static str,
        /// Length of the part in bytes.
        bytes: u32,
        /// Maximum allowed length in bytes.
        limit: u32,
    },
    /// The length of the frame's block data is not a multiple of the block size, or does not match the number of blocks
    /// that the message describes.
    #[error("the frame's data length ({0} bytes) does not match its message")]
    DataLength(u32),
    /// The frame's control part (the encoded message fields) can't be decoded.
    #[error("can't decode a message of type 0x{kind:02x}: {error}")]
    Control {
        /// Message type number.
        kind: u8,
        error: DecodeError,
    },
    /// A header field has an invalid value.
    #[error("invalid frame header: {0}")]
    Header(DecodeError),
}

/// A frame ready to be sent: header and control part in one buffer, followed by the uncopied data buffers.
#[derive(Clone, Debug)]
pub struct EncodedFrame {
    /// The frame header, followed by the control part (the encoded message without its block data).
    pub head: Bytes,
    /// The block data that follows `head` on the wire.
    pub data: DataPart,
}

impl EncodedFrame {
    /// Assigns a freshly encoded frame to `channel` (the session with one device on a shared connection), updating the
    /// header and its CRC. Never copies the block data, and changes nothing for the first channel.
    #[must_use]
    #[inline]
    pub fn on_channel(mut self, channel: ChannelId) -> EncodedFrame {
        if channel != ChannelId::FIRST {
            let mut head = Vec::from(self.head);
            head[CHANNEL_AT].copy_from_slice(&channel.0.to_le_bytes());
            let crc = frame_crc(&head[..CRC_AT], &head[FRAME_HEADER_BYTES..]);
            head[CRC_AT..FRAME_HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
            self.head = head.into();
        }
        self
    }

    /// Returns the total length of the frame in bytes.
    pub fn len(&self) -> usize {
        self.head.len() + self.data.iter().map(Bytes::len).sum::<usize>()
    }

    /// Always false, because every frame has a header.
    pub fn is_empty(&self) -> bool {
        false
    }
}

impl FrameHeader {
    /// Decodes a header and validates everything except the CRC, which also covers the control part.
    pub fn decode(bytes: &[u8; FRAME_HEADER_BYTES]) -> Result<FrameHeader, FrameError> {
        let header = FrameHeader::decode_fields(bytes)?;
        let too_long = |part, bytes, limit| Err(FrameError::TooLong { part, bytes, limit });
        if header.control_bytes > FRAME_CONTROL_BYTES_MAX as u32 {
            return too_long("control", header.control_bytes, FRAME_CONTROL_BYTES_MAX as u32);
        }
        if header.data_bytes > FRAME_DATA_BYTES_MAX as u32 {
            return too_long("data", header.data_bytes, FRAME_DATA_BYTES_MAX as u32);
        }
        if !(header.data_bytes as usize).is_multiple_of(BLOCK_BYTES) {
            return Err(FrameError::DataLength(header.data_bytes));
        }
        Ok(header)
    }

    fn decode_fields(bytes: &[u8; FRAME_HEADER_BYTES]) -> Result<FrameHeader, FrameError> {
        let mut reader = Reader::new(bytes);
        let magic = reader.array().map_err(FrameError::Header)?;
        if magic != FRAME_MAGIC {
            return Err(FrameError::Magic(magic));
        }
        // Check the version first, because a later version may change the layout of all following fields.
        let version = reader.u8().map_err(FrameError::Header)?;
        if version != FRAME_VERSION {
            return Err(FrameError::Version(version));
        }
        FrameHeader::decode_version_1(&mut reader).map_err(FrameError::Header)
    }

    fn decode_version_1(reader: &mut Reader<'_>) -> Result<FrameHeader, DecodeError> {
        let kind = reader.u8()?;
        let class = match reader.u8()? {
            0 => Class::Guest,
            1 => Class::Repair,
            2 => Class::Scrub,
            _ => return Err(DecodeError::Invalid("class")),
        };
        let flags = match reader.u8()? {
            bits @ 0..=7 => Flags {
                trace: bits & 1 != 0,
                grant: bits & 2 != 0,
                urgent: bits & 4 != 0,
            },
            _ => return Err(DecodeError::Invalid("flags")),
        };
        let control_bytes = reader.u32()?;
        let data_bytes = reader.u32()?;
        let correlation = Correlation(reader.u64()?);
        let trace_id = reader.u64()?;
        let channel = ChannelId(reader.u32()?);
        reader.zeroes(24)?;
        Ok(FrameHeader {
            kind,
            class,
            flags,
            control_bytes,
            data_bytes,
            correlation,
            trace_id,
            channel,
            crc: reader.u32()?,
        })
    }

    /// Placeholder for a frame's header, overwritten once the control part has been appended.
    pub(crate) const UNWRITTEN: [u8; FRAME_HEADER_BYTES] = [0; FRAME_HEADER_BYTES];

    /// Writes the header over the [placeholder](Self::UNWRITTEN) at the start of `head`, whose remainder is the control
    /// part. Computes the control length and the CRC over both.
    pub(crate) fn encode_before_control(mut self, head: &mut [u8]) {
        let (header, control) = head
            .split_first_chunk_mut::<FRAME_HEADER_BYTES>()
            .expect("the header has its place");
        self.control_bytes = u32::try_from(control.len()).expect("a control part is bounded");
        assert!(
            control.len() <= FRAME_CONTROL_BYTES_MAX,
            "control part of {} bytes",
            control.len()
        );
        assert!(
            self.data_bytes as usize <= FRAME_DATA_BYTES_MAX,
            "data part of {} bytes",
            self.data_bytes
        );
        header[..4].copy_from_slice(&FRAME_MAGIC);
        header[4] = FRAME_VERSION;
        header[5] = self.kind;
        header[6] = self.class as u8;
        header[7] = u8::from(self.flags.trace) | u8::from(self.flags.grant) << 1 | u8::from(self.flags.urgent) << 2;
        header[8..12].copy_from_slice(&self.control_bytes.to_le_bytes());
        header[12..16].copy_from_slice(&self.data_bytes.to_le_bytes());
        header[16..24].copy_from_slice(&self.correlation.0.to_le_bytes());
        header[24..32].copy_from_slice(&self.trace_id.to_le_bytes());
        header[CHANNEL_AT].copy_from_slice(&self.channel.0.to_le_bytes());
        let crc = frame_crc(&header[..CRC_AT], control);
        header[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    }

    /// Verifies the CRC against the received header bytes and control part.
    pub(crate) fn check_crc(&self, head: &[u8; FRAME_HEADER_BYTES], control: &[u8]) -> Result<(), FrameError> {
        let computed = frame_crc(&head[..CRC_AT], control);
        if computed == self.crc {
            Ok(())
        } else {
            Err(FrameError::Crc {
                stored: self.crc,
                computed,
            })
        }
    }
}

fn frame_crc(header_start: &[u8], control: &[u8]) -> u32 {
    let mut hasher = crate::checksum::crc32();
    hasher.update(header_start);
    hasher.update(control);
    hasher.finalize()
}
