//! The `Echo` request and its response, which test whether a network path carries large packets.

use bytes::Bytes;

use super::no_data;
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;

/// Zeroes that make a message larger than one packet. They are in the frame's control part, which a peer may send
/// without a capability.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Padding {
    /// Number of zeroes; at most that of [`Padding::LARGE`].
    pub bytes: u16,
}

impl Padding {
    /// The largest padding. It fills a jumbo frame of 9000 bytes.
    pub const LARGE: Padding = Padding { bytes: 12 << 10 };

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        out.put_u32(self.bytes.into());
        out.resize(out.len() + usize::from(self.bytes), 0);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Padding, DecodeError> {
        no_data(&data)?;
        let bytes = reader.count("padding", Padding::LARGE.bytes.into())?;
        reader.zeroes(bytes)?;
        Ok(Padding { bytes: bytes as u16 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(padding: Padding) -> Result<Padding, DecodeError> {
        let mut bytes = Vec::new();
        padding.encode(&mut bytes);
        assert_eq!(bytes.len(), 4 + usize::from(padding.bytes));
        Padding::decode(&mut Reader::new(&bytes), Bytes::new())
    }

    #[test]
    fn padding_is_decoded_up_to_its_limit() {
        assert_eq!(round_trip(Padding::LARGE), Ok(Padding::LARGE));
        let bytes = Padding::LARGE.bytes + 1;
        assert!(round_trip(Padding { bytes }).is_err());
    }
}
