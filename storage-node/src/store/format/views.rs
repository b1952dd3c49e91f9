//! Entry types 12 to 15 of a checkpoint's root: view tables, and the per-replica state of views. The layouts are in
//! DESIGN.md.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{GroupId, Version, VolumeId};
use cairn_proto::views::StampedTable;

use crate::store::format::record::{get_group, put_group};
use crate::store::index::stack::StackNumber;
use crate::store::index::tables::Removal;

/// Maximum size in bytes of a snapshot-related entry in a checkpoint's directory, including its header but excluding
/// any fragment of a snapshot table that it carries. Also bounds the entry with a snapshot's block counts.
pub(crate) const VIEWS_ENTRY_BYTES_MAX: usize = 40;
/// Maximum number of bytes of a volume's encoded table of snapshots in one entry of a checkpoint's directory. Tables
/// are split because an entry cannot cross a block boundary.
const PIECE_BYTES_MAX: usize = 512;
/// Encoded size in bytes of the stamp that orders and authenticates successive versions of a volume's table of
/// snapshots: writer generation, sequence number and signed proof.
pub(super) const STAMP_BYTES: usize = 8 + cairn_proto::signed::TableProof::BYTES;

/// An entry in a checkpoint's directory that concerns snapshots: a fragment of a volume's table of snapshots, or
/// snapshot-related state of one replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ViewsEntry {
    /// A fragment of an encoded view table (a volume's table of snapshots). The fragments of one table are stored
    /// consecutively.
    TablePiece {
        volume: VolumeId,
        is_last: bool,
        bytes: Vec<u8>,
    },
    SyncedThrough(GroupId, Version),
    Removal(GroupId, Removal),
    Inconsistent(GroupId),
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
            ViewsEntry::SyncedThrough(..) => 13,
            ViewsEntry::Removal(..) => 14,
            ViewsEntry::Inconsistent(_) => 15,
        }
    }

    pub(super) fn encode(&self, out: &mut impl Put) {
        match self {
            ViewsEntry::TablePiece { volume, is_last, bytes } => {
                out.put_u64(volume.0);
                out.put_u32(u32::from(*is_last));
                out.put_bytes(bytes);
            }
            ViewsEntry::SyncedThrough(group, version) => {
                put_group(out, *group);
                out.put_u64(version.to_bits());
            }
            ViewsEntry::Removal(group, removal) => {
                put_group(out, *group);
                out.put_u64(removal.next.0);
                out.put_u32(u32::from(removal.has_dead_branch));
            }
            ViewsEntry::Inconsistent(group) => put_group(out, *group),
        }
    }

    pub(super) fn decode(number: u8, body: &mut Reader<'_>) -> Result<ViewsEntry, DecodeError> {
        Ok(match number {
            12 => ViewsEntry::TablePiece {
                volume: VolumeId(body.u64()?),
                is_last: get_flag(body)?,
                bytes: body.bytes(body.remaining())?.to_vec(),
            },
            13 => ViewsEntry::SyncedThrough(get_group(body)?, Version::from_bits(body.u64()?)),
            14 => ViewsEntry::Removal(
                get_group(body)?,
                Removal {
                    next: StackNumber(body.u64()?),
                    has_dead_branch: get_flag(body)?,
                },
            ),
            15 => ViewsEntry::Inconsistent(get_group(body)?),
            _ => return Err(DecodeError::Invalid("entry type")),
        })
    }
}

/// Decodes a boolean stored as a `u32` that must be 0 or 1.
pub(super) fn get_flag(reader: &mut Reader<'_>) -> Result<bool, DecodeError> {
    Ok(reader.count("flag", 1)? == 1)
}

/// Returns the encoded size in bytes of `table`, a volume's table of snapshots, including the stamp that orders and
/// authenticates it.
pub(super) fn table_bytes(table: &StampedTable) -> usize {
    STAMP_BYTES + table.table.encoded_bytes()
}

/// Returns the maximum number of bytes that `table`, a volume's table of snapshots, adds to a checkpoint's directory.
/// This is twice its size: it is stored in fragments that cannot cross a block boundary, so each may leave as much
/// unused in the preceding block.
pub(crate) fn table_bytes_max(table: &StampedTable) -> usize {
    let bytes = table_bytes(table);
    2 * (bytes + bytes.div_ceil(PIECE_BYTES_MAX) * VIEWS_ENTRY_BYTES_MAX)
}
