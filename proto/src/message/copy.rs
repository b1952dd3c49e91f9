//! The `Copy` request, which writes blocks read from another replica, each with its original version (rules 9, 13 and
//! 21). The response is `Durable`.

use bytes::Bytes;

use super::{Holder, check_blocks_bounded, data_of_blocks, get_location, put_location};
use crate::block::{ApplyMode, BlockState, Content};
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{GroupIndex, Layer, TableNumber};
use crate::units::BlockRange;

/// Kind of a copy between replicas, which determines when it overwrites the target's block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum CopySource {
    /// Copy to a member that lacks blocks which the others hold. Applied only if newer.
    Repair = 1,
    /// Copy that resynchronizes a rejoining replica, which may hold writes that were never acknowledged. Overwrites any
    /// block written with an older fencing token than the sender's; overwrites other blocks only with newer data.
    Resync = 2,
}

/// Request to write blocks copied from another replica, with their original versions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Copy {
    pub holder: Holder,
    pub group: GroupIndex,
    pub layer: Layer,
    /// Blocks to write; at most 256.
    pub range: BlockRange,
    /// Kind of copy, which determines when it overwrites a block.
    pub source: CopySource,
    /// Sequence number of the sender's table of the volume's snapshots. A device with a different table rejects the
    /// copy, because deleting a snapshot changes which snapshot the blocks belong to (rule V16).
    pub table: TableNumber,
    /// New state of each copied block. `Damaged` means that the block's data is lost: no replica can read it.
    pub blocks: Vec<BlockState>,
    /// Concatenated content of the blocks whose state is `Data`, in order.
    pub bytes: Bytes,
}

impl CopySource {
    /// Returns the condition under which this kind of copy overwrites a stored block. `holder` supplies the sending
    /// client's fencing token.
    pub(super) fn apply(self, holder: Holder) -> ApplyMode {
        match self {
            CopySource::Repair => ApplyMode::IfNewer,
            CopySource::Resync => ApplyMode::Resync(holder.generation),
        }
    }

    /// Encodes the kind as `u8`, followed by three zero bytes.
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        out.put_u8(self as u8);
        out.put_bytes(&[0; 3]);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<CopySource, DecodeError> {
        let source = match reader.u8()? {
            1 => CopySource::Repair,
            2 => CopySource::Resync,
            _ => return Err(DecodeError::Invalid("copy source")),
        };
        reader.zeroes(3)?;
        Ok(source)
    }
}

impl Copy {
    /// Returns the condition under which this copy overwrites a block.
    pub fn apply(&self) -> ApplyMode {
        self.source.apply(self.holder)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        assert_eq!(
            self.blocks.len(),
            self.range.count() as usize,
            "states of {}",
            self.range
        );
        self.holder.encode(out);
        put_location(out, self.group, self.layer, self.range);
        self.source.encode(out);
        out.put_u32(self.table.0);
        self.blocks.iter().for_each(|block| block.encode(out));
        if self.bytes.is_empty() {
            DataPart::new()
        } else {
            [self.bytes.clone()].into()
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Copy, DecodeError> {
        let holder = Holder::decode(reader)?;
        let (group, layer, range) = get_location(reader)?;
        let source = CopySource::decode(reader)?;
        let table = TableNumber(reader.u32()?);
        check_blocks_bounded(range)?;
        let blocks = (0..range.count())
            .map(|_| BlockState::decode(reader))
            .collect::<Result<Vec<_>, _>>()?;
        data_of_blocks(
            &data,
            blocks
                .iter()
                .filter(|block| matches!(block.content, Content::Data(_)))
                .count(),
        )?;
        Ok(Copy {
            holder,
            group,
            layer,
            range,
            source,
            table,
            blocks,
            bytes: data,
        })
    }
}
