//! The `Describe` and `Incarnation` messages, which give a device the information needed to recover lost metadata
//! (rules 60 and 63).

use bytes::Bytes;

use super::{Holder, no_data};
use crate::codec::{DecodeError, Reader};
use crate::descriptor::Descriptor;
use crate::frame::DataPart;
use crate::incarnation::IncarnationCard;

/// Request to store the volume's descriptor (the signed record of its name, size, key and settings), unless the device
/// already has a newer one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Describe {
    pub holder: Holder,
    /// The record of the volume's name, size, key and settings for the device to store, signed by the root key. Boxed
    /// to keep every [`Message`](super::Message) small.
    pub descriptor: Box<Descriptor>,
}

impl Describe {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        self.descriptor.encode(out);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Describe, DecodeError> {
        no_data(&data)?;
        Ok(Describe {
            holder: Holder::decode(reader)?,
            descriptor: Box::new(Descriptor::decode(reader)?),
        })
    }
}

/// Announcement of the highest cluster incarnation known to the sender. The incarnation increases with each disaster
/// recovery of the metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShownIncarnation {
    /// Signed record that identifies the latest disaster recovery of the cluster's metadata, and lists the metadata
    /// server addresses. The receiver must verify the signature.
    pub card: Box<IncarnationCard>,
}

impl From<IncarnationCard> for ShownIncarnation {
    fn from(card: IncarnationCard) -> ShownIncarnation {
        ShownIncarnation { card: Box::new(card) }
    }
}

impl ShownIncarnation {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.card.encode(out);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<ShownIncarnation, DecodeError> {
        no_data(&data)?;
        IncarnationCard::decode(reader).map(ShownIncarnation::from)
    }
}
