//! Reads and lists of a snapshot. They need no seal, because each one brings its capability.

use bytes::Bytes;

use super::{check_blocks_bounded, get_group_index, get_place, no_data, put_place};
use crate::block::Cursor;
use crate::capability::Capability;
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{GroupIndex, Layer, Version};
use crate::units::BlockRange;

/// Read a range as a snapshot shows it. Answered with `ReadAnswer`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadSnapshot {
    /// Names the volume, and grants `layer`.
    pub capability: Box<Capability>,
    /// The snapshot's cut, as meta has it. The device answers only if its copy is whole up to there.
    pub cut: Version,
    /// From which group.
    pub group: GroupIndex,
    /// The snapshot's view.
    pub layer: Layer,
    /// Where; at most 256 blocks.
    pub range: BlockRange,
}

impl ReadSnapshot {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.capability.encode(out);
        out.put_u64(self.cut.to_bits());
        put_place(out, self.group, self.layer, self.range);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<ReadSnapshot, DecodeError> {
        no_data(&data)?;
        let capability = Box::new(Capability::decode(reader)?);
        let cut = Version::from_bits(reader.u64()?);
        let (group, layer, range) = get_place(reader)?;
        check_blocks_bounded(range)?;
        Ok(ReadSnapshot {
            capability,
            cut,
            group,
            layer,
            range,
        })
    }
}

/// List the blocks of a group as a snapshot shows them. Answered with `Collected`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CollectSnapshot {
    /// Names the volume, and grants the layer of `from`.
    pub capability: Box<Capability>,
    /// As in [`ReadSnapshot`].
    pub cut: Version,
    /// Which group.
    pub group: GroupIndex,
    /// Only versions above this one.
    pub above: Version,
    /// From where on. Its layer is the snapshot's view, and that of all runs and of the cursor in the answer.
    pub from: Cursor,
    /// Up to where, exclusive. An answer may go on a little further.
    pub to: Cursor,
}

impl CollectSnapshot {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.capability.encode(out);
        out.put_u64(self.cut.to_bits());
        out.put_u32(self.group.0.into());
        out.put_u64(self.above.to_bits());
        self.from.encode(out);
        self.to.encode(out);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<CollectSnapshot, DecodeError> {
        no_data(&data)?;
        Ok(CollectSnapshot {
            capability: Box::new(Capability::decode(reader)?),
            cut: Version::from_bits(reader.u64()?),
            group: get_group_index(reader)?,
            above: Version::from_bits(reader.u64()?),
            from: Cursor::decode(reader)?,
            to: Cursor::decode(reader)?,
        })
    }
}
