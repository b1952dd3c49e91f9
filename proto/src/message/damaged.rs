//! The `Damaged` message, by which a device reports unreadable blocks to the volume's holder. It is unsolicited and has
//! no response; the device repeats it until the blocks are repaired.

use bytes::Bytes;

use super::{Holder, get_group_index, no_data};
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{ChunkIndex, GroupIndex, Layer};
use crate::limits::DAMAGED_RUNS_MAX;
use crate::units::BlockRange;

/// Report of blocks in one replica that the device stores but can't read. The device still knows which write each of
/// them came from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damaged {
    /// The recipient of the report: the client that has the volume attached, identified by the volume id and the newest
    /// fencing token that the device knows.
    pub holder: Holder,
    pub group: GroupIndex,
    /// The damaged blocks, as 1 to 256 extents. More blocks may be damaged than one message lists.
    pub runs: Vec<(Layer, BlockRange)>,
}

impl Damaged {
    /// Returns the report that the replica has lost part of its index, so that the device can't name the blocks. It has
    /// one extent in [`Layer::HEAD`], which no stored block has.
    pub fn lost_index(holder: Holder, group: GroupIndex) -> Damaged {
        let block = BlockRange::new(ChunkIndex(0), 0, 1).expect("a chunk has a first block");
        let runs = vec![(Layer::HEAD, block)];
        Damaged { holder, group, runs }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        let count = self.runs.len();
        assert!((1..=DAMAGED_RUNS_MAX).contains(&count), "{count} runs in one message");
        self.holder.encode(out);
        out.put_u8(self.group.0);
        out.put_bytes(&[0; 3]);
        out.put_u32(count as u32);
        out.put_bytes(&[0; 4]);
        for (layer, range) in &self.runs {
            out.put_u32(layer.0);
            out.put_u32(range.chunk().0);
            out.put_u32(range.start());
            out.put_u32(range.count());
        }
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Damaged, DecodeError> {
        no_data(&data)?;
        let holder = Holder::decode(reader)?;
        let group = get_group_index(reader)?;
        let count = reader.u32()?;
        reader.zeroes(4)?;
        if count == 0 {
            return Err(DecodeError::Invalid("count"));
        }
        if count as usize > DAMAGED_RUNS_MAX {
            let value = count.into();
            let limit = DAMAGED_RUNS_MAX as u64;
            let field = "runs";
            return Err(DecodeError::TooLarge { field, value, limit });
        }
        let mut runs = Vec::with_capacity(count as usize);
        for _ in 0..count {
            let layer = Layer(reader.u32()?);
            let chunk = ChunkIndex(reader.u32()?);
            let range = BlockRange::new(chunk, reader.u32()?, reader.u32()?);
            runs.push((layer, range.ok_or(DecodeError::Invalid("range"))?));
        }
        Ok(Damaged { holder, group, runs })
    }
}
