//! Log record type 4: blocks copied from another replica, each with its own version.

use cairn_proto::codec::{DecodeError, Put, Reader};

use super::{Record, TARGET_BYTES, Target, check_blocks, get_target, put_target};
use crate::store::format::entry::Entry;
use crate::store::limits::ENTRY_BYTES;

/// Returns the body size in bytes of a log record for `blocks` copied blocks: the target block range, and one index
/// entry per block.
pub(crate) fn bytes(blocks: usize) -> usize {
    TARGET_BYTES + blocks * ENTRY_BYTES
}

pub(crate) fn encode(out: &mut impl Put, at: &Target, entries: &[Entry]) {
    assert_eq!(entries.len(), at.range.count() as usize, "entries of {}", at.range);
    put_target(out, at);
    entries.iter().for_each(|entry| entry.encode(out));
}

pub(crate) fn decode(reader: &mut Reader<'_>, end: u64) -> Result<Record, DecodeError> {
    let at = get_target(reader)?;
    let blocks = check_blocks(&at.range)?;
    let entries = (0..blocks)
        .map(|_| Entry::decode(reader, end))
        .collect::<Result<Vec<_>, _>>()?;
    if entries.iter().any(Entry::is_compressed) {
        return Err(DecodeError::Invalid("compressed copy"));
    }
    Ok(Record::Copy { at, entries })
}
