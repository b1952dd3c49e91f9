//! Log record types 13 and 18: reclaim a range of a chunk's index pages in all layers, for a dropped replica or deleted
//! views. Types 14 and 19, which mark completion, contain only a group.

use std::ops::RangeInclusive;

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::ChunkIndex;

use super::{GROUP_BYTES, get_group, put_group};
use crate::store::index::chunk::ChunkKey;
use crate::store::limits::PAGES_PER_CHUNK;

/// Body size in bytes of a log record that frees index pages of a dropped replica (`Reclaim`) or of deleted snapshots
/// (`Remove`): group, chunk, first and last page, two zero bytes.
pub(crate) const BYTES: usize = GROUP_BYTES + 8;

pub(crate) fn encode(out: &mut impl Put, key: ChunkKey, pages: &RangeInclusive<u8>) {
    put_group(out, key.group);
    out.put_u32(key.chunk.0);
    out.put_bytes(&[*pages.start(), *pages.end(), 0, 0]);
}

pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<(ChunkKey, RangeInclusive<u8>), DecodeError> {
    let key = ChunkKey::lowest(get_group(reader)?, ChunkIndex(reader.u32()?));
    let first = reader.u8()?;
    let last = reader.u8()?;
    reader.zeroes(2)?;
    if first > last || u32::from(last) >= PAGES_PER_CHUNK {
        return Err(DecodeError::Invalid("pages"));
    }
    Ok((key, first..=last))
}
