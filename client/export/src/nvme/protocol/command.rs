//! NVMe commands and their status codes.

use bytes::Bytes;

/// Size of a submission queue entry.
pub(super) const COMMAND_BYTES: usize = 64;

/// The id of a subsystem's only namespace, and of its only ANA group.
pub(super) const NAMESPACE: u32 = 1;

/// The namespace id that stands for all namespaces.
pub(super) const ALL_NAMESPACES: u32 = u32::MAX;

const FABRICS_OPCODE: u8 = 0x7f;
const SGL_IN_CAPSULE: u8 = 0x01;
const SGL_TRANSPORT: u8 = 0x5a;

/// The types of Fabrics commands.
pub(super) mod fabrics {
    pub(crate) const PROPERTY_SET: u8 = 0x00;
    pub(crate) const CONNECT: u8 = 0x01;
    pub(crate) const PROPERTY_GET: u8 = 0x04;
    pub(crate) const AUTHENTICATION_SEND: u8 = 0x05;
    pub(crate) const AUTHENTICATION_RECEIVE: u8 = 0x06;
    pub(crate) const DISCONNECT: u8 = 0x08;
}

/// The opcodes of admin commands.
pub(super) mod admin {
    pub(crate) const GET_LOG_PAGE: u8 = 0x02;
    pub(crate) const IDENTIFY: u8 = 0x06;
    pub(crate) const ABORT: u8 = 0x08;
    pub(crate) const SET_FEATURES: u8 = 0x09;
    pub(crate) const GET_FEATURES: u8 = 0x0a;
    pub(crate) const ASYNC_EVENT: u8 = 0x0c;
    pub(crate) const KEEP_ALIVE: u8 = 0x18;
}

/// The opcodes of I/O commands.
pub(super) mod nvm {
    pub(crate) const FLUSH: u8 = 0x00;
    pub(crate) const WRITE: u8 = 0x01;
    pub(crate) const READ: u8 = 0x02;
    pub(crate) const COMPARE: u8 = 0x05;
    pub(crate) const WRITE_ZEROES: u8 = 0x08;
    pub(crate) const DATASET_MANAGEMENT: u8 = 0x09;
}

/// The status field of a completion, without the phase bit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Status(pub(super) u16);

impl Status {
    pub(super) const SUCCESS: Status = Status(0);
    pub(super) const INVALID_OPCODE: Status = Status::permanent(0x001);
    pub(super) const INVALID_FIELD: Status = Status::permanent(0x002);
    pub(super) const FUSED_FAILED: Status = Status::permanent(0x009);
    pub(super) const FUSED_MISSING: Status = Status::permanent(0x00a);
    pub(super) const INVALID_NAMESPACE: Status = Status::permanent(0x00b);
    pub(super) const SEQUENCE_ERROR: Status = Status::permanent(0x00c);
    pub(super) const SGL_LENGTH: Status = Status::permanent(0x00f);
    pub(super) const SGL_TYPE: Status = Status::permanent(0x011);
    pub(super) const ATOMIC_UNIT_EXCEEDED: Status = Status::permanent(0x014);
    pub(super) const SGL_OFFSET: Status = Status::permanent(0x016);
    pub(super) const OUT_OF_RANGE: Status = Status::permanent(0x080);
    pub(super) const CAPACITY_EXCEEDED: Status = Status::permanent(0x081);
    pub(super) const ASYNC_EVENT_LIMIT: Status = Status::permanent(0x105);
    pub(super) const NOT_SAVEABLE: Status = Status::permanent(0x10d);
    pub(super) const CONNECT_FORMAT: Status = Status::permanent(0x180);
    pub(super) const CONNECT_BUSY: Status = Status(0x181);
    pub(super) const CONNECT_PARAMETERS: Status = Status::permanent(0x182);
    pub(super) const CONNECT_HOST: Status = Status::permanent(0x184);
    pub(super) const AUTHENTICATION_REQUIRED: Status = Status::permanent(0x191);
    pub(super) const AUTHENTICATE_AGAIN: Status = Status(0x191);
    pub(super) const UNRECOVERED_READ: Status = Status::permanent(0x281);
    pub(super) const COMPARE_FAILED: Status = Status::permanent(0x285);
    /// The path error that makes a host retry a command without limit (rule NV6).
    pub(super) const ANA_TRANSITION: Status = Status(0x303);

    /// Returns the status `code` with the bit "do not retry".
    const fn permanent(code: u16) -> Status {
        Status(code | 1 << 14)
    }
}

/// Little-endian fields at fixed offsets. The caller has checked the length.
pub(super) trait Fields {
    fn u16_at(&self, offset: usize) -> u16;
    fn u32_at(&self, offset: usize) -> u32;
    fn u64_at(&self, offset: usize) -> u64;
    fn put(&mut self, offset: usize, value: impl AsRef<[u8]>);
}

impl Fields for [u8] {
    fn u16_at(&self, offset: usize) -> u16 {
        u16::from_le_bytes(field(self, offset))
    }

    fn u32_at(&self, offset: usize) -> u32 {
        u32::from_le_bytes(field(self, offset))
    }

    fn u64_at(&self, offset: usize) -> u64 {
        u64::from_le_bytes(field(self, offset))
    }

    fn put(&mut self, offset: usize, value: impl AsRef<[u8]>) {
        self[offset..][..value.as_ref().len()].copy_from_slice(value.as_ref());
    }
}

pub(super) fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    *bytes[offset..].first_chunk().expect("the length was checked")
}

/// The position of a command in a fused pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fuse {
    None,
    First,
    Second,
    Reserved,
}

/// A command with the data that its host has sent for it.
pub(super) struct Command {
    pub(super) entry: [u8; COMMAND_BYTES],
    pub(super) data: Bytes,
}

impl Command {
    pub(super) fn opcode(&self) -> u8 {
        self.entry[0]
    }

    /// Returns the type of a Fabrics command, or `None` for any other command.
    pub(super) fn fabrics_type(&self) -> Option<u8> {
        (self.opcode() == FABRICS_OPCODE).then_some(self.entry[4])
    }

    pub(super) fn fuse(&self) -> Fuse {
        [Fuse::None, Fuse::First, Fuse::Second, Fuse::Reserved][usize::from(self.entry[1] & 3)]
    }

    pub(super) fn id(&self) -> u16 {
        self.entry.u16_at(2)
    }

    pub(super) fn namespace(&self) -> u32 {
        self.dword(1)
    }

    /// Returns the field that the specification calls "Command Dword `index`".
    pub(super) fn dword(&self, index: usize) -> u32 {
        self.entry.u32_at(4 * index)
    }

    /// Returns the size of the host's buffer.
    pub(super) fn buffer_bytes(&self) -> usize {
        self.dword(8) as usize
    }

    /// Checks that the host has provided a buffer for exactly `bytes` bytes, outside the command's PDU.
    pub(super) fn check_buffer(&self, bytes: usize) -> Result<(), Status> {
        if self.buffer_bytes() != bytes {
            return Err(Status::SGL_LENGTH);
        }
        match self.data.is_empty() && (bytes == 0 || self.entry[39] == SGL_TRANSPORT) {
            true => Ok(()),
            false => Err(Status::SGL_TYPE),
        }
    }

    /// Checks that the host has sent exactly `bytes` bytes with the command, or offers to transfer them.
    pub(super) fn check_payload(&self, bytes: usize) -> Result<(), Status> {
        match self.entry[39] {
            SGL_IN_CAPSULE if self.entry.u64_at(24) != 0 => Err(Status::SGL_OFFSET),
            SGL_IN_CAPSULE if self.data.len() != bytes || self.buffer_bytes() != bytes => Err(Status::SGL_LENGTH),
            SGL_IN_CAPSULE => Ok(()),
            _ => self.check_buffer(bytes),
        }
    }
}
