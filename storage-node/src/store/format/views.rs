//! Entries 12 to 15 of the root: tables, and the state of a replica's views. The layouts are in DESIGN.md.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{GroupId, Version, VolumeId};
use cairn_proto::views::StampedTable;

use crate::store::format::record::{get_group, put_group};
use crate::store::index::stack::StackNumber;
use crate::store::index::tables::Removal;

/// Bytes of an entry with its head at the most, without the bytes of a table. It also holds for the counts of a view.
pub(crate) const VIEWS_ENTRY_BYTES_MAX: usize = 40;
/// Bytes of a table in one entry at the most: an entry does not cross blocks.
const PIECE_BYTES_MAX: usize = 512;
/// Generation, number and proof.
pub(super) const STAMP_BYTES: usize = 8 + cairn_proto::signed::TableProof::BYTES;

/// One entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ViewsEntry {
    /// The pieces of a table follow each other.
    TablePiece {
        volume: VolumeId,
        is_last: bool,
        bytes: Vec<u8>,
    },
    Whole(GroupId, Version),
    Removal(GroupId, Removal),
    Astray(GroupId),
}

impl ViewsEntry {
    pub(crate) fn pieces(volume: VolumeId, table: &StampedTable) -> Vec<ViewsEntry> {
        let mut all = Vec::new();
        table.encode(&mut all);
        let piece = |(count, bytes): (usize, &[u8])| ViewsEntry::TablePiece {
            volume,
            is_last: count * PIECE_BYTES_MAX >= all.len(),
            bytes: bytes.to_vec(),
        };
        (1..).zip(all.chunks(PIECE_BYTES_MAX)).map(piece).collect()
    }

    pub(super) fn number(&self) -> u8 {
        match self {
            ViewsEntry::TablePiece { .. } => 12,
            ViewsEntry::Whole(..) => 13,
            ViewsEntry::Removal(..) => 14,
            ViewsEntry::Astray(_) => 15,
        }
    }

    pub(super) fn encode(&self, out: &mut impl Put) {
        match self {
            ViewsEntry::TablePiece { volume, is_last, bytes } => {
                out.put_u64(volume.0);
                out.put_u32(u32::from(*is_last));
                out.put_bytes(bytes);
            }
            ViewsEntry::Whole(group, version) => {
                put_group(out, *group);
                out.put_u64(version.to_bits());
            }
            ViewsEntry::Removal(group, removal) => {
                put_group(out, *group);
                out.put_u64(removal.next.0);
                out.put_u32(u32::from(removal.has_dead_line));
            }
            ViewsEntry::Astray(group) => put_group(out, *group),
        }
    }

    pub(super) fn decode(number: u8, body: &mut Reader<'_>) -> Result<ViewsEntry, DecodeError> {
        Ok(match number {
            12 => ViewsEntry::TablePiece {
                volume: VolumeId(body.u64()?),
                is_last: get_flag(body)?,
                bytes: body.bytes(body.remaining())?.to_vec(),
            },
            13 => ViewsEntry::Whole(get_group(body)?, Version::from_bits(body.u64()?)),
            14 => ViewsEntry::Removal(
                get_group(body)?,
                Removal {
                    next: StackNumber(body.u64()?),
                    has_dead_line: get_flag(body)?,
                },
            ),
            15 => ViewsEntry::Astray(get_group(body)?),
            _ => return Err(DecodeError::Invalid("entry type")),
        })
    }
}

/// A `u32` that is 0 or 1.
pub(super) fn get_flag(reader: &mut Reader<'_>) -> Result<bool, DecodeError> {
    Ok(reader.count("flag", 1)? == 1)
}

/// Bytes of an encoded table.
pub(super) fn table_bytes(table: &StampedTable) -> usize {
    STAMP_BYTES + table.table.encoded_bytes()
}

/// Bytes that a table takes in the root at the most. The block before a piece may leave as much unused as it is long.
pub(crate) fn table_bytes_max(table: &StampedTable) -> usize {
    let bytes = table_bytes(table);
    2 * (bytes + bytes.div_ceil(PIECE_BYTES_MAX) * VIEWS_ENTRY_BYTES_MAX)
}
