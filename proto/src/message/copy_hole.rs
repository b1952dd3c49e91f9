//! The `CopyHole` request: a run-length encoded copy of a range that is one hole (absent or zero blocks) on another
//! replica (rules 9, 13 and 21). The response is `Durable`.

use bytes::Bytes;

use super::{CopySource, Holder, get_location, no_data, put_location};
use crate::block::{ApplyMode, BlockState, Content};
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{GroupIndex, Layer, TableNumber};
use crate::units::BlockRange;

/// Request to make a range of blocks a hole (absent or zero), as it is on another replica. As in a
/// [`Copy`](super::Copy), each block is checked separately to decide whether it may be overwritten.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyHole {
    pub holder: Holder,
    pub group: GroupIndex,
    pub layer: Layer,
    /// Blocks of the hole; up to an entire chunk.
    pub range: BlockRange,
    /// Kind of copy, which determines when it overwrites a block.
    pub source: CopySource,
    /// Sequence number of the sender's table of the volume's snapshots. A device with a different table rejects the
    /// copy, because deleting a snapshot changes which snapshot the blocks belong to (rule V16).
    pub table: TableNumber,
    /// New state of every block in the range: `Absent` or `Zero`, with the version of the discard or write that made
    /// the hole. The version is zero if the blocks were never written.
    pub state: BlockState,
}

impl CopyHole {
    /// Returns the condition under which this copy overwrites a block.
    pub fn apply(&self) -> ApplyMode {
        self.source.apply(self.holder)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        assert!(self.state.content.is_hole(), "{:?} is no hole", self.state);
        self.holder.encode(out);
        put_location(out, self.group, self.layer, self.range);
        self.source.encode(out);
        out.put_u32(self.table.0);
        self.state.encode(out);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<CopyHole, DecodeError> {
        no_data(&data)?;
        let holder = Holder::decode(reader)?;
        let (group, layer, range) = get_location(reader)?;
        let source = CopySource::decode(reader)?;
        let table = TableNumber(reader.u32()?);
        let state = BlockState::decode(reader)?;
        match state.content {
            Content::Absent | Content::Zero => Ok(CopyHole {
                holder,
                group,
                layer,
                range,
                source,
                table,
                state,
            }),
            Content::Data(_) | Content::Damaged => Err(DecodeError::Invalid("block kind")),
        }
    }
}
