//! Requests to read and list a snapshot. They need no prior `Seal`, because each request carries its own capability.

use bytes::Bytes;

use super::{check_blocks_bounded, get_group_index, get_location, no_data, put_location};
use crate::block::Cursor;
use crate::capability::Capability;
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{GroupIndex, Layer, Version};
use crate::units::BlockRange;

/// Request to read a range of a snapshot. The response is `ReadAnswer`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadSnapshot {
    /// Signed access token that identifies the volume and grants access to the snapshot being read.
    pub capability: Box<Capability>,
    /// Version of the last write that the snapshot includes, as recorded by the metadata service. The device serves the
    /// read only if its replica has every write up to this one.
    pub cut: Version,
    /// True if the reader takes the blocks that the snapshot lacks from its volume's origin. Otherwise it may rely on
    /// blocks that flattening has copied into the snapshot.
    pub reads_origin: bool,
    pub group: GroupIndex,
    /// Number that identifies the snapshot within its volume.
    pub layer: Layer,
    /// Blocks to read; at most 256.
    pub range: BlockRange,
}

impl ReadSnapshot {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.capability.encode(out);
        out.put_u64(self.cut.to_bits());
        out.put_u8(self.reads_origin.into());
        put_location(out, self.group, self.layer, self.range);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<ReadSnapshot, DecodeError> {
        no_data(&data)?;
        let capability = Box::new(Capability::decode(reader)?);
        let cut = Version::from_bits(reader.u64()?);
        let reads_origin = reader.bool("reads origin")?;
        let (group, layer, range) = get_location(reader)?;
        check_blocks_bounded(range)?;
        Ok(ReadSnapshot {
            capability,
            cut,
            reads_origin,
            group,
            layer,
            range,
        })
    }
}

/// Request to list the blocks of a group that are visible in a snapshot. The response is `Collected`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CollectSnapshot {
    /// Signed access token that identifies the volume and grants access to the snapshot being listed.
    pub capability: Box<Capability>,
    /// The last write version that the snapshot includes. As for [`ReadSnapshot`], the device serves the request only
    /// if its replica has every write up to this version.
    pub cut: Version,
    /// See [`ReadSnapshot::reads_origin`].
    pub reads_origin: bool,
    pub group: GroupIndex,
    /// Filter for the listing: only blocks written after the write with this version are listed.
    pub above: Version,
    /// Start position of the listing, inclusive. Its `layer` field is the number of the snapshot to list; all extents
    /// and the cursor in the response carry that number too.
    pub from: Cursor,
    /// End position, exclusive. The response may extend slightly beyond it.
    pub to: Cursor,
}

impl CollectSnapshot {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.capability.encode(out);
        out.put_u64(self.cut.to_bits());
        out.put_u8(self.reads_origin.into());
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
            reads_origin: reader.bool("reads origin")?,
            group: get_group_index(reader)?,
            above: Version::from_bits(reader.u64()?),
            from: Cursor::decode(reader)?,
            to: Cursor::decode(reader)?,
        })
    }
}
