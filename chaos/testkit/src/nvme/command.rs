//! Commands and their responses. Offsets and lengths are in bytes, and I/O commands address namespace 1.

use std::fmt;

use super::limits::CAPSULE_DATA_BYTES_MAX;
use super::pdu::{self, Pdu};
use super::{Error, put};

/// The size of a logical block.
pub const SECTOR_BYTES: usize = 512;

const FLAG_SGL: u8 = 0x40;
const SGL_IN_CAPSULE: u8 = 0x01;
const SGL_TRANSPORT: u8 = 0x5a;

/// A submission queue entry with its data. The queue fills in the command id and the data pointer.
#[derive(Clone, Debug)]
pub struct Command {
    entry: [u8; 64],
    pub(super) data: Vec<u8>,
    pub(super) receive_bytes: usize,
}

impl Command {
    /// Returns a command whose other fields are zero.
    pub fn new(opcode: u8) -> Command {
        let mut entry = [0; 64];
        put(&mut entry, 0, &[opcode, FLAG_SGL]);
        Command {
            entry,
            data: Vec::new(),
            receive_bytes: 0,
        }
    }

    /// Sets the command dword `index`.
    pub fn dword(mut self, index: usize, value: u32) -> Command {
        put(&mut self.entry, 4 * index, &value.to_le_bytes());
        self
    }

    /// Sets the namespace id.
    pub fn namespace(self, id: u32) -> Command {
        self.dword(1, id)
    }

    /// Sets the data for the controller.
    pub fn sending(mut self, data: &[u8]) -> Command {
        self.data = data.to_vec();
        self
    }

    /// Sets the amount of data that is expected from the controller.
    pub fn receiving(mut self, bytes: usize) -> Command {
        self.receive_bytes = bytes;
        self
    }

    fn on_range(opcode: u8, offset: u64, bytes: usize) -> Command {
        let mut command = Command::new(opcode).namespace(1);
        put(&mut command.entry, 40, &(offset / SECTOR_BYTES as u64).to_le_bytes());
        command.dword(12, (bytes / SECTOR_BYTES - 1) as u32)
    }

    /// Flush.
    pub fn flush() -> Command {
        Command::new(0x00).namespace(1)
    }

    /// Write.
    pub fn write(offset: u64, data: &[u8]) -> Command {
        Command::on_range(0x01, offset, data.len()).sending(data)
    }

    /// Read.
    pub fn read(offset: u64, bytes: usize) -> Command {
        Command::on_range(0x02, offset, bytes).receiving(bytes)
    }

    /// Compare.
    pub fn compare(offset: u64, expected: &[u8]) -> Command {
        Command::on_range(0x05, offset, expected.len()).sending(expected)
    }

    /// The fused pair Compare and Write.
    pub fn compare_and_write(offset: u64, expected: &[u8], data: &[u8]) -> [Command; 2] {
        let mut pair = [Command::compare(offset, expected), Command::write(offset, data)];
        pair[0].entry[1] |= 1;
        pair[1].entry[1] |= 2;
        pair
    }

    /// Write Zeroes.
    pub fn write_zeroes(offset: u64, bytes: usize) -> Command {
        Command::on_range(0x08, offset, bytes)
    }

    /// Dataset Management with the attribute Deallocate, for ranges of an offset and a length.
    pub fn deallocate(ranges: &[(u64, usize)]) -> Command {
        let mut data = Vec::new();
        for (offset, bytes) in ranges {
            data.extend([0; 4]);
            data.extend(((bytes / SECTOR_BYTES) as u32).to_le_bytes());
            data.extend((offset / SECTOR_BYTES as u64).to_le_bytes());
        }
        let command = Command::new(0x09).namespace(1).sending(&data);
        command.dword(10, ranges.len() as u32 - 1).dword(11, 4)
    }

    /// Get Log Page, which also clears the page's asynchronous event.
    pub fn get_log(page: u8, bytes: usize) -> Command {
        let dwords = (bytes / 4 - 1) as u32;
        let command = Command::new(0x02).namespace(u32::MAX).receiving(bytes);
        command
            .dword(10, u32::from(page) | (dwords << 16))
            .dword(11, dwords >> 16)
    }

    /// Identify, for the data structure with the number `cns`.
    pub fn identify(cns: u8, namespace: u32) -> Command {
        Command::new(0x06)
            .namespace(namespace)
            .dword(10, cns.into())
            .receiving(4096)
    }

    /// Set Features.
    pub fn set_feature(feature: u8, value: u32) -> Command {
        Command::new(0x09).dword(10, feature.into()).dword(11, value)
    }

    /// Get Features, for the current value.
    pub fn get_feature(feature: u8) -> Command {
        Command::new(0x0a).dword(10, feature.into())
    }

    /// Asynchronous Event Request.
    pub fn event_request() -> Command {
        Command::new(0x0c)
    }

    /// Keep Alive.
    pub fn keep_alive() -> Command {
        Command::new(0x18)
    }

    /// A Fabrics command of the type `kind`.
    pub fn fabrics(kind: u8) -> Command {
        Command::new(0x7f).dword(1, kind.into())
    }

    /// Property Set, for a property of four bytes.
    pub fn set_property(offset: u32, value: u32) -> Command {
        Command::fabrics(0x00).dword(11, offset).dword(12, value)
    }

    /// Property Get, for a property of four bytes.
    pub fn get_property(offset: u32) -> Command {
        Command::fabrics(0x04).dword(11, offset)
    }

    /// Returns the capsule that submits the command under `id`.
    pub fn capsule(&self, id: u16) -> Pdu {
        let (descriptor, data) = match self.data.len() {
            1..=CAPSULE_DATA_BYTES_MAX => (SGL_IN_CAPSULE, &self.data[..]),
            _ => (SGL_TRANSPORT, &[][..]),
        };
        let mut entry = self.entry;
        put(&mut entry, 2, &id.to_le_bytes());
        put(
            &mut entry,
            32,
            &((self.data.len() + self.receive_bytes) as u32).to_le_bytes(),
        );
        entry[39] = descriptor;
        Pdu::new(pdu::COMMAND, &entry, data)
    }
}

/// A completion queue entry with its data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Response {
    /// The id of the command.
    pub id: u16,
    /// The status.
    pub status: Status,
    /// The dwords 0 and 1, whose meaning depends on the command.
    pub result: u64,
    /// The data from the controller.
    pub data: Vec<u8>,
}

impl Response {
    /// Turns a status other than success into an error.
    pub fn checked(self) -> Result<Response, Error> {
        match self.status {
            Status::SUCCESS => Ok(self),
            status => Err(Error::Failed(status)),
        }
    }
}

/// The status field without the phase tag, as Linux prints it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Status(pub u16);

impl Status {
    /// Successful Completion.
    pub const SUCCESS: Status = Status(0);
    /// Command Aborted due to Failed Fused Command.
    pub const FUSED_FAILED: Status = Status(0x009);
    /// Command Aborted due to Missing Fused Command.
    pub const FUSED_MISSING: Status = Status(0x00a);
    /// Controller Busy, for a Connect.
    pub const CONNECT_BUSY: Status = Status(0x181);
    /// Connect Invalid Host, with the bit "do not retry".
    pub const HOST_REFUSED: Status = Status(0x4184);
    /// Authentication Required, with the bit "do not retry".
    pub const AUTHENTICATION_REQUIRED: Status = Status(0x4191);
    /// Compare Failure.
    pub const MISMATCH: Status = Status(0x285);
    /// Asymmetric Access Transition.
    pub const ANA_TRANSITION: Status = Status(0x303);

    /// Returns the status code and its type, without the other bits.
    pub fn code(self) -> Status {
        Status(self.0 & 0x7ff)
    }

    /// Returns whether the bit "do not retry" (DNR) is set.
    pub fn is_final(self) -> bool {
        self.0 & 0x4000 != 0
    }

    /// Returns whether a multipath host retries the command on another path.
    pub fn is_path_error(self) -> bool {
        self.0 & 0x700 == 0x300 && !self.is_final()
    }
}

impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#x}", self.0)
    }
}
