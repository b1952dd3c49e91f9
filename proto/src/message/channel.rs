//! Messages about the paths that a session's frames take. Only the I/O drivers handle them; the state machines never
//! see them. See DESIGN.md, "Channels", "Dedicated connections" and "The bulk lane".

use bytes::Bytes;

use super::no_data;
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::DeviceUuid;

/// Flow-control credit: the device has consumed frames of this channel (one session on a shared connection), so the
/// client may send more.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Credit {
    /// Total [`window_cost`](crate::frame::window_cost) of the frames that the device has consumed. Zero instead
    /// confirms that a new session with the device is open on the shared connection.
    pub bytes: u64,
}

impl Credit {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        out.put_u64(self.bytes);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Credit, DecodeError> {
        no_data(&data)?;
        Ok(Credit { bytes: reader.u64()? })
    }
}

/// The permission to open one dedicated connection, or the bulk lane, for an existing session with a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    /// The device that has issued the ticket.
    pub device: DeviceUuid,
    /// A random number by which the device finds the session.
    pub nonce: [u8; 16],
}

impl Ticket {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        out.put_bytes(&self.device.0);
        out.put_bytes(&self.nonce);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Ticket, DecodeError> {
        no_data(&data)?;
        Ok(Ticket {
            device: DeviceUuid(reader.array()?),
            nonce: reader.array()?,
        })
    }
}

/// An ordering constraint between the two lanes of a session; see [`crate::lane`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct After {
    /// The number of frames of the other lane that the device must have handled before it continues with this one.
    pub frames: u64,
}

impl After {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        out.put_u64(self.frames);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<After, DecodeError> {
        no_data(&data)?;
        Ok(After { frames: reader.u64()? })
    }
}
