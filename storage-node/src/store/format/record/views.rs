//! Log record type 17: a volume's view table, and the versions through which its replicas are synced.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{GroupIndex, Version, VolumeId};
use cairn_proto::views::{StampedTable, ViewTable};

use super::{Record, body_capacity};
use crate::store::format::views::{STAMP_BYTES, get_flag, table_bytes};
use crate::store::limits::{RECORD_PAGES_MAX, SYNCED_MARKS_MAX};

/// Encoded size in bytes of one replica's sync progress in a log record: a group index, and the write version up to
/// which that group's replica has received every write.
const MARK_BYTES: usize = 9;

const _: () =
    assert!(64 + STAMP_BYTES + SYNCED_MARKS_MAX * MARK_BYTES + ViewTable::BYTES_MAX <= body_capacity(RECORD_PAGES_MAX));

/// Returns the body size in bytes of a `Views` log record, which updates a volume's table of snapshots and the sync
/// progress of `marks` replicas. The body holds the volume id, a flag for whether a table follows, the table, the
/// number of replicas, and for each the version up to which it has every write.
pub(crate) fn bytes(table: Option<&StampedTable>, marks: usize) -> usize {
    16 + table.map_or(0, table_bytes) + marks * MARK_BYTES
}

pub(crate) fn encode(
    out: &mut impl Put,
    volume: VolumeId,
    table: Option<&StampedTable>,
    synced_through: &[(GroupIndex, Version)],
) {
    out.put_u64(volume.0);
    out.put_u32(u32::from(table.is_some()));
    if let Some(table) = table {
        table.encode(out);
    }
    out.put_u32(synced_through.len() as u32);
    for (index, version) in synced_through {
        out.put_u8(index.0);
        out.put_u64(version.to_bits());
    }
}

pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    let volume = VolumeId(reader.u64()?);
    let table = get_flag(reader)?.then(|| StampedTable::decode(reader)).transpose()?;
    let synced_through = (0..reader.count("marks", SYNCED_MARKS_MAX)?)
        .map(|_| Ok((GroupIndex(reader.u8()?), Version::from_bits(reader.u64()?))))
        .collect::<Result<_, DecodeError>>()?;
    Ok(Record::Views {
        volume,
        table,
        synced_through,
    })
}
