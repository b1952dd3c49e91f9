//! Flow-control message for the channels of a shared connection. Only the I/O drivers handle it; the state machines
//! never see it. See DESIGN.md, "Channels".

use bytes::Bytes;

use super::no_data;
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;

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
