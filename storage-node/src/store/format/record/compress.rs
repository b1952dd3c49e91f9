//! Log record type 21: blocks of one index page moved into containers, with unchanged versions and checksums.

use cairn_proto::checksum::Checksum;
use cairn_proto::codec::{DecodeError, Put, Reader};

use super::{Record, TARGET_BYTES, Target, get_target, put_target};
use crate::store::format::location::Location;
use crate::store::format::place::{PLACE_BYTES, check_place, get_place, put_place};
use crate::store::limits::PAGE_ENTRIES;

/// A block that was copied into a new container, from its raw form or from an older container.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ContainerMove {
    /// Position of the block in its index page.
    pub(crate) slot: u8,
    /// First device block of the old location.
    pub(crate) from: u64,
    /// The container in which the block's frame starts.
    pub(crate) to: u64,
    /// Whether the frame continues in the device block after `to`.
    pub(crate) continues: bool,
    pub(crate) checksum: Checksum,
}

impl ContainerMove {
    pub(crate) fn destination(&self) -> Location {
        Location::Compressed {
            place: self.to,
            continues: self.continues,
        }
    }
}

/// Returns the body size in bytes of the record for `blocks` blocks.
pub(crate) fn bytes(blocks: usize) -> usize {
    TARGET_BYTES + blocks * (2 + 2 * PLACE_BYTES + 4)
}

pub(crate) fn encode(out: &mut impl Put, at: &Target, moves: &[ContainerMove]) {
    put_target(out, at);
    for moved in moves {
        out.put_u8(moved.slot);
        out.put_u8(moved.continues.into());
        put_place(out, moved.from);
        put_place(out, moved.to);
        out.put_u32(moved.checksum.0);
    }
}

pub(crate) fn decode(reader: &mut Reader<'_>, end: u64) -> Result<Record, DecodeError> {
    let at = get_target(reader)?;
    if at.range.count() != PAGE_ENTRIES || at.only_page().is_none() {
        return Err(DecodeError::Invalid("range"));
    }
    let mut moves: Vec<ContainerMove> = Vec::new();
    while reader.remaining() > 0 {
        let slot = reader.u8()?;
        let flag = reader.u8()?;
        if flag > 1 || moves.last().is_some_and(|last| last.slot >= slot) {
            return Err(DecodeError::Invalid("slot"));
        }
        let moved = ContainerMove {
            slot,
            continues: flag == 1,
            from: get_place(reader)?,
            to: get_place(reader)?,
            checksum: Checksum(reader.u32()?),
        };
        let mut places = moved.destination().places().chain([moved.from]);
        places.try_for_each(|place| check_place(place, end))?;
        moves.push(moved);
    }
    Ok(Record::Compress { at, moves })
}
