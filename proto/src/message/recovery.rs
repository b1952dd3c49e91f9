//! Describe and Incarnation: what a device must know so that lost metadata can be recovered (rules 60 and 63).

use bytes::Bytes;

use super::{Holder, no_data};
use crate::codec::{DecodeError, Reader};
use crate::descriptor::Descriptor;
use crate::frame::DataPart;
use crate::incarnation::IncarnationCard;

/// Keep the volume's descriptor, unless you have a newer one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Describe {
    /// Who asks.
    pub holder: Holder,
    /// What the root has signed. It is boxed to keep every [`Message`](super::Message) small.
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

/// The highest incarnation of the cluster that the sender knows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShownIncarnation {
    /// The receiver must verify its signature.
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
