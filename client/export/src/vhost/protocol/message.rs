//! Encoding and decoding of vhost-user control messages. Each has a header, a payload and optional file descriptors.
//! All integers are little-endian.

use cairn_proto::codec::{DecodeError, Put, Reader};

use super::inflight;
use super::limits::{CONFIG_BYTES_MAX, FILES_MAX, PAYLOAD_BYTES_MAX, RING_SIZE_MAX, RINGS_MAX};

/// Size in bytes of a message header, which holds the request type, flags and payload length.
pub const HEADER_BYTES: usize = 12;

const VERSION: u32 = 1;
const VERSION_MASK: u32 = 3;
const IS_REPLY: u32 = 4;
const NEEDS_REPLY: u32 = 8;
/// Flag next to a virtqueue index, meaning that no file descriptor is attached to the message.
const HAS_NO_FILE: u64 = 0x100;
/// Type of the back-end request that notifies the hypervisor of a change in the configuration space.
const CONFIG_CHANGED: u32 = 2;

/// A vhost-user protocol violation by the hypervisor, with a description. The connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("vhost-user protocol error from the hypervisor: {0}")]
pub struct ProtocolViolation(pub &'static str);

impl From<DecodeError> for ProtocolViolation {
    fn from(_: DecodeError) -> ProtocolViolation {
        ProtocolViolation("truncated vhost-user message")
    }
}

/// The header of a vhost-user control request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    request: u32,
    pub(super) needs_reply: bool,
    /// Size in bytes of the payload that follows the header; at most [`PAYLOAD_BYTES_MAX`].
    pub payload_bytes: usize,
}

/// A byte range of a file that is to be memory-mapped. `offset + bytes` does not overflow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Window {
    /// Start of the range in the file, in bytes.
    pub offset: u64,
    /// Length of the range in bytes; never zero.
    pub bytes: u64,
}

/// Location and size of one region of guest memory. Its end address does not overflow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RegionLayout {
    pub(super) address: u64,
    pub(super) bytes: u64,
    /// Start address of the region in the hypervisor's process.
    pub(super) host_address: u64,
    file_offset: u64,
}

/// A vhost-user control request from the hypervisor. All virtqueue indexes are below [`RINGS_MAX`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Message {
    GetFeatures,
    SetFeatures(u64),
    SetMemTable(Vec<RegionLayout>),
    SetLogBase(Window),
    SetVringNum(usize, u16),
    /// Sets a virtqueue's descriptor table, used ring and available ring, given as addresses in the hypervisor's
    /// process.
    SetVringAddr(usize, [u64; 3]),
    SetVringBase(usize, u16),
    GetVringBase(usize),
    SetVringKick(usize),
    SetVringCall(usize),
    SetVringErr(usize),
    GetProtocolFeatures,
    SetProtocolFeatures(u64),
    GetQueueNum,
    SetVringEnable(usize, bool),
    SetBackendReqFd,
    /// Reads a range of the virtio configuration space. The range lies within [`CONFIG_BYTES_MAX`].
    GetConfig {
        offset: usize,
        bytes: usize,
    },
    GetInflightFd {
        rings: u16,
        ring_size: u16,
    },
    SetInflightFd {
        window: Window,
        rings: u16,
        ring_size: u16,
    },
    GetMaxMemSlots,
    AddMemReg(RegionLayout),
    RemMemReg(RegionLayout),
    /// One of `SET_OWNER`, `RESET_OWNER`, `SET_LOG_FD` and `SET_CONFIG`, which have no effect on this back end.
    Ignored,
}

impl Header {
    /// Parses a message header.
    ///
    /// # Errors
    /// The header has an unsupported version, belongs to a reply, or announces a payload that is too long.
    pub fn decode(bytes: &[u8]) -> Result<Header, ProtocolViolation> {
        let mut reader = Reader::new(bytes);
        let request = reader.u32()?;
        let flags = reader.u32()?;
        let payload_bytes = reader.u32()? as usize;
        if flags & (VERSION_MASK | IS_REPLY) != VERSION || payload_bytes > PAYLOAD_BYTES_MAX {
            return Err(ProtocolViolation(
                "invalid vhost-user message header; is this an NBD client?",
            ));
        }
        Ok(Header {
            request,
            needs_reply: flags & NEEDS_REPLY != 0,
            payload_bytes,
        })
    }

    /// Encodes the reply to this request: a header followed by `payload`.
    pub(super) fn reply(&self, payload: &[u8]) -> Vec<u8> {
        frame(self.request, IS_REPLY, payload)
    }
}

fn frame(request: u32, flags: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES + payload.len());
    for number in [request, VERSION | flags, payload.len() as u32] {
        out.put_u32(number);
    }
    out.extend_from_slice(payload);
    out
}

/// Encodes the message that tells the hypervisor to reread the configuration space.
pub(super) fn config_changed() -> Vec<u8> {
    frame(CONFIG_CHANGED, 0, &[])
}

impl Window {
    fn new(offset: u64, bytes: u64) -> Result<Window, ProtocolViolation> {
        match offset.checked_add(bytes) {
            Some(_) if bytes > 0 => Ok(Window { offset, bytes }),
            _ => Err(ProtocolViolation(
                "a guest memory region is empty or overflows the address space",
            )),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Window, ProtocolViolation> {
        let bytes = reader.u64()?;
        Window::new(reader.u64()?, bytes)
    }
}

impl RegionLayout {
    fn decode(reader: &mut Reader<'_>) -> Result<RegionLayout, ProtocolViolation> {
        let place = RegionLayout {
            address: reader.u64()?,
            bytes: reader.u64()?,
            host_address: reader.u64()?,
            file_offset: reader.u64()?,
        };
        Window::new(place.address.max(place.file_offset), place.bytes)?;
        Ok(place)
    }

    pub(super) fn end(&self) -> u64 {
        self.address + self.bytes
    }

    fn window(&self) -> Window {
        Window {
            offset: self.file_offset,
            bytes: self.bytes,
        }
    }
}

impl Message {
    /// Parses a request's payload. `files` is the number of file descriptors that were attached to the request.
    ///
    /// # Errors
    /// The request type is unknown, a value is out of range, or a file descriptor is missing.
    pub fn decode(header: Header, payload: &[u8], files: usize) -> Result<Message, ProtocolViolation> {
        let reader = &mut Reader::new(payload);
        let message = match header.request {
            1 => Message::GetFeatures,
            2 => Message::SetFeatures(reader.u64()?),
            3 | 4 | 7 | 25 => Message::Ignored,
            5 => {
                let count = (reader.u64()? as u32 as usize).min(FILES_MAX + 1);
                Message::SetMemTable(
                    (0..count)
                        .map(|_| RegionLayout::decode(reader))
                        .collect::<Result<_, _>>()?,
                )
            }
            6 => Message::SetLogBase(Window::decode(reader)?),
            8 => Message::SetVringNum(ring(reader.u32()?)?, ring_size(reader.u32()?)?),
            9 => {
                let number = ring(reader.u32()?)?;
                let _flags = reader.u32()?;
                Message::SetVringAddr(number, [reader.u64()?, reader.u64()?, reader.u64()?])
            }
            10 => Message::SetVringBase(ring(reader.u32()?)?, reader.u32()? as u16),
            11 => Message::GetVringBase(ring(reader.u32()?)?),
            12 if files == 0 => return Err(ProtocolViolation("a virtqueue has no kick eventfd")),
            12 => Message::SetVringKick(ring_with_file(reader, files)?),
            13 => Message::SetVringCall(ring_with_file(reader, files)?),
            14 => Message::SetVringErr(ring_with_file(reader, files)?),
            15 => Message::GetProtocolFeatures,
            16 => Message::SetProtocolFeatures(reader.u64()?),
            17 => Message::GetQueueNum,
            18 => Message::SetVringEnable(ring(reader.u32()?)?, reader.u32()? != 0),
            21 => Message::SetBackendReqFd,
            24 => match (reader.u32()? as usize, reader.u32()? as usize) {
                (offset, bytes) if offset + bytes <= CONFIG_BYTES_MAX => Message::GetConfig { offset, bytes },
                _ => return Err(ProtocolViolation("read past the end of the virtio configuration space")),
            },
            31 => {
                let _bytes = reader.u64()?;
                let _offset = reader.u64()?;
                let (rings, ring_size) = inflight_dimensions(reader)?;
                Message::GetInflightFd { rings, ring_size }
            }
            32 => {
                let window = Window::decode(reader)?;
                let (rings, ring_size) = inflight_dimensions(reader)?;
                if window.bytes < inflight::bytes_for(rings, ring_size) {
                    return Err(ProtocolViolation(
                        "the shared memory for tracking in-flight requests is too small",
                    ));
                }
                Message::SetInflightFd {
                    window,
                    rings,
                    ring_size,
                }
            }
            36 => Message::GetMaxMemSlots,
            37 => Message::AddMemReg(reader.u64().map(|_padding| RegionLayout::decode(reader))??),
            38 => Message::RemMemReg(reader.u64().map(|_padding| RegionLayout::decode(reader))??),
            _ => {
                return Err(ProtocolViolation(
                    "the hypervisor uses a feature that the export did not offer",
                ));
            }
        };
        match message.windows().len() {
            count if count == 0 || count == files => Ok(message),
            _ => Err(ProtocolViolation(
                "a memory region was sent without its file descriptor",
            )),
        }
    }

    /// Returns the range to map for each attached file, in order. Empty if the message shares no memory.
    pub fn windows(&self) -> Vec<Window> {
        match self {
            Message::SetMemTable(places) => places.iter().map(RegionLayout::window).collect(),
            Message::AddMemReg(place) => vec![place.window()],
            Message::SetLogBase(window) | Message::SetInflightFd { window, .. } => vec![*window],
            _ => Vec::new(),
        }
    }
}

fn ring(number: u32) -> Result<usize, ProtocolViolation> {
    let number = number as usize;
    (number < RINGS_MAX)
        .then_some(number)
        .ok_or(ProtocolViolation("too many virtqueues"))
}

fn ring_size(size: u32) -> Result<u16, ProtocolViolation> {
    (size.is_power_of_two() && size <= RING_SIZE_MAX.into())
        .then_some(size as u16)
        .ok_or(ProtocolViolation(
            "the virtqueue size must be a power of two, at most 1024",
        ))
}

fn ring_with_file(reader: &mut Reader<'_>, files: usize) -> Result<usize, ProtocolViolation> {
    let word = reader.u64()?;
    match files == usize::from(word & HAS_NO_FILE == 0) {
        true => ring(u32::from(word as u8)),
        false => Err(ProtocolViolation("a message has the wrong number of eventfds")),
    }
}

fn inflight_dimensions(reader: &mut Reader<'_>) -> Result<(u16, u16), ProtocolViolation> {
    let rings = reader.u16()?;
    ring(u32::from(rings).wrapping_sub(1))?;
    Ok((rings, ring_size(reader.u16()?.into())?))
}
