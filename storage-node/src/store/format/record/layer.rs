//! Log record type 11: sets the floor (minimum version) of a chunk's absent blocks.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{ChunkIndex, GroupId, Layer, Version};

use super::{Record, get_group, put_group};
use crate::store::format::entry::get_version;

/// Body size in bytes of a `Floor` log record, which replaces the tombstones of a chunk's old discards with one minimum
/// version. Its fields are group, layer, chunk, four zero bytes and version.
pub(crate) const FLOOR_BYTES: usize = 32;

pub(crate) fn encode_floor(out: &mut impl Put, group: GroupId, layer: Layer, chunk: ChunkIndex, version: Version) {
    put_group(out, group);
    out.put_u32(layer.0);
    out.put_u32(chunk.0);
    out.put_u32(0);
    out.put_u64(version.to_bits());
}

pub(crate) fn decode_floor(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    let group = get_group(reader)?;
    let layer = Layer(reader.u32()?);
    let chunk = ChunkIndex(reader.u32()?);
    reader.zeroes(4)?;
    Ok(Record::Floor {
        group,
        layer,
        chunk,
        version: get_version(reader)?,
    })
}
