//! Log record type 8: blocks moved to new device locations, with unchanged versions and checksums.

use cairn_proto::checksum::Checksum;
use cairn_proto::codec::{DecodeError, Put, Reader};

use super::{BlockMove, Record, TARGET_BYTES, Target, check_blocks, get_target, put_target};
use crate::store::format::place::{PLACE_BYTES, check_place, get_place, put_place};

/// Returns the body size in bytes of the log record for `blocks` blocks moved by compaction: the target block range,
/// then each block's old location, new location and checksum.
pub(crate) fn bytes(blocks: usize) -> usize {
    TARGET_BYTES + blocks * (2 * PLACE_BYTES + 4)
}

pub(crate) fn encode(out: &mut impl Put, at: &Target, moves: &[BlockMove]) {
    assert_eq!(moves.len(), at.range.count() as usize, "moves of {}", at.range);
    put_target(out, at);
    for moved in moves {
        put_place(out, moved.from);
        put_place(out, moved.to);
        out.put_u32(moved.checksum.0);
    }
}

pub(crate) fn decode(reader: &mut Reader<'_>, end: u64) -> Result<Record, DecodeError> {
    let at = get_target(reader)?;
    let blocks = check_blocks(&at.range)?;
    let moves = (0..blocks)
        .map(|_| {
            let from = get_place(reader)?;
            let to = get_place(reader)?;
            let checksum = Checksum(reader.u32()?);
            check_place(from, end)?;
            check_place(to, end)?;
            Ok(BlockMove { from, to, checksum })
        })
        .collect::<Result<_, _>>()?;
    Ok(Record::Move { at, moves })
}
