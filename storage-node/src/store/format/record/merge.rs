//! Log record type 20: merges a chunk's buffered changes into some of its index pages.

use cairn_proto::codec::{DecodeError, Put, Reader};

use super::Record;
use crate::store::index::chunk::{ChunkKey, KEY_BYTES};

/// Body size in bytes of a merge record, which moves a chunk's buffered small writes into its index pages: the chunk
/// key and a 64-bit mask of these pages.
pub(crate) const BYTES: usize = KEY_BYTES + 8;

pub(crate) fn encode(out: &mut impl Put, key: ChunkKey, pages: u64) {
    key.encode(out);
    out.put_u64(pages);
}

pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    Ok(Record::Merge {
        key: ChunkKey::decode(reader)?,
        pages: reader.u64()?,
    })
}
