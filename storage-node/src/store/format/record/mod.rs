//! The records of a batch: what it changes. One file per type; the layouts are in DESIGN.md, "Record".
//!
//! A record is framed by its type (`u8`), a zero byte, and its length in bytes with this head (`u16`).
//!
//! A new type needs, besides its file:
//! - here: a variant of `Record` with the next free number, and its case in `encoded_bytes`, `encode` and `decode`. If
//!   it says where data stands, also in `data`: an opening believes the last batch only if its data is there. The
//!   compiler does not remind you of `decode` and `data`
//! - `tests.rs`: a case in `record`
//! - `store/index/`: which index pages it changes (`pages` and `needs_of` in `mod.rs`), and how (`apply.rs`)
//! - what makes it: `store/commit/plan.rs` for a request, `store/background/` for work in the background
//! - DESIGN.md, "Record": its number and layout

mod ahead;
mod copy;
mod header;
mod layer;
mod marker;
mod merge;
mod moved;
mod reclaim;
mod replica;
mod scrub;
mod seal;
#[cfg(test)]
mod tests;
mod views;
mod write;

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};

pub(crate) use ahead::LogAhead;
use cairn_proto::checksum::{Checksum, Checksums};
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{ChunkIndex, Epoch, Generation, GroupId, GroupIndex, Layer, Version, VolumeId};
use cairn_proto::units::BlockRange;
use cairn_proto::views::StampedTable;
pub(crate) use header::{BatchHeader, HeaderError, body_capacity};
pub(crate) use marker::MarkerKind;

use crate::store::Few;
use crate::store::format::entry::{Entry, Uniform};
use crate::store::format::note::{Note, Subject};
use crate::store::format::place::check_place;
use crate::store::format::scrub_state::ScrubState;
use crate::store::index::chunk::ChunkKey;

/// Where a record applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Target {
    pub(crate) group: GroupId,
    pub(crate) layer: Layer,
    pub(crate) range: BlockRange,
}

impl Target {
    pub(crate) fn new(group: GroupId, layer: Layer, range: BlockRange) -> Target {
        Target { group, layer, range }
    }
}

/// Device blocks that follow each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Extent {
    pub(crate) place: u64,
    pub(crate) count: u32,
}

impl Extent {
    /// The block after its last.
    pub(crate) fn end(self) -> u64 {
        self.place + u64::from(self.count)
    }

    pub(crate) fn places(self) -> Range<u64> {
        self.place..self.end()
    }
}

/// The first place of these extents, taken out of them.
pub(crate) fn take_first(extents: &mut VecDeque<Extent>) -> Option<u64> {
    let extent = extents.front_mut()?;
    let place = extent.place;
    extent.place += 1;
    extent.count -= 1;
    if extent.count == 0 {
        extents.pop_front();
    }
    Some(place)
}

/// A block that was copied to another place on the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Moved {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) checksum: Checksum,
}

/// One change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Record {
    /// Blocks of data with one version. Applies whatever is there: only blocks that apply are recorded.
    Data {
        at: Target,
        version: Version,
        checksums: Checksums,
        extents: Few<Extent>,
        /// They go into the buffer of their chunk, and lie on one page.
        is_buffered: bool,
    },
    /// Zeroes where what is there is older.
    Zero { at: Target, version: Version },
    /// Absence where what is there is older.
    Discard { at: Target, version: Version },
    /// A hole where what is there gives way to a resync copy of this generation.
    ResyncHole {
        at: Target,
        hole: Uniform,
        generation: Generation,
    },
    /// Blocks each with a version of its own. Applies whatever is there.
    Copy { at: Target, entries: Vec<Entry> },
    /// The highest generation seen of a volume.
    Seal { volume: VolumeId, generation: Generation },
    /// A group has a replica here, with this role since this epoch.
    Replica {
        group: GroupId,
        role: u8,
        epoch: Epoch,
        config: Note,
    },
    /// A note of the host. Applies unless its subject has a newer one, or is gone.
    Note { subject: Subject, note: Note },
    /// A group has no replica here any more.
    DropReplica { group: GroupId },
    /// Blocks that are elsewhere now, where they are still where they were.
    Move { at: Target, moves: Vec<Moved> },
    /// A volume's new table, if it has one, and the versions up to which some of its replicas are whole.
    Views {
        volume: VolumeId,
        table: Option<StampedTable>,
        whole: Vec<(GroupIndex, Version)>,
    },
    /// Nothing changes: the batch before is confirmed.
    Marker { kind: MarkerKind, recovered: u64 },
    /// Absent blocks of a chunk have at least this version.
    Floor {
        group: GroupId,
        layer: Layer,
        chunk: ChunkIndex,
        version: Version,
    },
    /// How far the scrub of the device is.
    Scrub(ScrubState),
    /// Stacks of a dropped replica give their space back. The key is of layer 0.
    Reclaim { key: ChunkKey, pages: RangeInclusive<u8> },
    /// All of a dropped replica has given its space back.
    Reclaimed { group: GroupId },
    /// Stacks lose their dead pages, and those before them have none. The key is of layer 0.
    Remove { key: ChunkKey, pages: RangeInclusive<u8> },
    /// A replica has no dead pages any more.
    Removed { group: GroupId },
    /// Pages of a chunk, a bit for each, get their buffered changes.
    Merge { key: ChunkKey, pages: u64 },
}

const HEAD_BYTES: usize = 4;
pub(crate) const GROUP_BYTES: usize = 12;
const TARGET_BYTES: usize = 28;

impl Record {
    fn number(&self) -> u8 {
        match self {
            Record::Data { .. } => 1,
            Record::Zero { .. } => 2,
            Record::Discard { .. } => 3,
            Record::Copy { .. } => 4,
            Record::Seal { .. } => 5,
            Record::Replica { .. } => 6,
            Record::DropReplica { .. } => 7,
            Record::Move { .. } => 8,
            Record::Marker { .. } => 10,
            Record::Floor { .. } => 11,
            Record::Scrub(_) => 12,
            Record::Reclaim { .. } => 13,
            Record::Reclaimed { .. } => 14,
            Record::ResyncHole { .. } => 15,
            Record::Note { .. } => 16,
            Record::Views { .. } => 17,
            Record::Remove { .. } => 18,
            Record::Removed { .. } => 19,
            Record::Merge { .. } => 20,
        }
    }

    /// Bytes it takes in a batch.
    pub(crate) fn encoded_bytes(&self) -> usize {
        HEAD_BYTES
            + match self {
                Record::Data { checksums, extents, .. } => write::data_bytes(checksums.len(), extents.len()),
                Record::Zero { .. } | Record::Discard { .. } => write::HOLE_BYTES,
                Record::ResyncHole { .. } => write::RESYNC_HOLE_BYTES,
                Record::Copy { entries, .. } => copy::bytes(entries.len()),
                Record::Seal { .. } => seal::BYTES,
                Record::Replica { config, .. } => replica::BYTES + config.encoded_bytes(),
                Record::Note { note, .. } => Subject::BYTES + note.encoded_bytes(),
                Record::DropReplica { .. } => replica::BYTES,
                Record::Move { moves, .. } => moved::bytes(moves.len()),
                Record::Views { table, whole, .. } => views::bytes(table.as_ref(), whole.len()),
                Record::Marker { .. } => marker::BYTES,
                Record::Floor { .. } => layer::FLOOR_BYTES,
                Record::Scrub(_) => scrub::BYTES,
                Record::Reclaim { .. } | Record::Remove { .. } => reclaim::BYTES,
                Record::Reclaimed { .. } | Record::Removed { .. } => GROUP_BYTES,
                Record::Merge { .. } => merge::BYTES,
            }
    }

    /// What a write of so many blocks in so many extents takes.
    pub(crate) fn data_bytes(blocks: usize, extents: usize) -> usize {
        HEAD_BYTES + write::data_bytes(blocks, extents)
    }

    /// What a copy of so many blocks takes.
    pub(crate) fn copy_bytes(blocks: usize) -> usize {
        HEAD_BYTES + copy::bytes(blocks)
    }

    /// Appends the record.
    pub(crate) fn encode(&self, out: &mut impl Put) {
        let bytes = self.encoded_bytes();
        out.put_u8(self.number());
        out.put_u8(0);
        out.put_u16(u16::try_from(bytes).expect("a record is bounded by its request"));
        match self {
            Record::Data {
                at,
                version,
                checksums,
                extents,
                is_buffered,
            } => write::encode_data(out, at, *version, checksums, extents, *is_buffered),
            Record::Zero { at, version } | Record::Discard { at, version } => write::encode_hole(out, at, *version),
            Record::ResyncHole { at, hole, generation } => write::encode_resync_hole(out, at, *hole, *generation),
            Record::Copy { at, entries } => copy::encode(out, at, entries),
            Record::Seal { volume, generation } => seal::encode(out, *volume, *generation),
            Record::Replica {
                group,
                role,
                epoch,
                config,
            } => {
                replica::encode(out, *group, *role, *epoch);
                config.encode(out);
            }
            Record::Note { subject, note } => {
                subject.encode(out);
                note.encode(out);
            }
            Record::DropReplica { group } => replica::encode(out, *group, 0, Epoch(0)),
            Record::Move { at, moves } => moved::encode(out, at, moves),
            Record::Views { volume, table, whole } => views::encode(out, *volume, table.as_ref(), whole),
            Record::Marker { kind, recovered } => marker::encode(out, *kind, *recovered),
            Record::Floor {
                group,
                layer,
                chunk,
                version,
            } => layer::encode_floor(out, *group, *layer, *chunk, *version),
            Record::Scrub(state) => scrub::encode(out, state),
            Record::Reclaim { key, pages } | Record::Remove { key, pages } => reclaim::encode(out, *key, pages),
            Record::Reclaimed { group } | Record::Removed { group } => put_group(out, *group),
            Record::Merge { key, pages } => merge::encode(out, *key, *pages),
        }
    }

    /// Reads a record. `end` is the first block after the space.
    pub(crate) fn decode(reader: &mut Reader<'_>, end: u64) -> Result<Record, DecodeError> {
        let number = reader.u8()?;
        reader.zeroes(1)?;
        let bytes = usize::from(reader.u16()?);
        let body = bytes.checked_sub(HEAD_BYTES).ok_or(DecodeError::Invalid("length"))?;
        let mut body = Reader::new(reader.bytes(body)?);
        let record = match number {
            1 => write::decode_data(&mut body, end),
            2 => write::decode_hole(&mut body).map(|(at, version)| Record::Zero { at, version }),
            3 => write::decode_hole(&mut body).map(|(at, version)| Record::Discard { at, version }),
            4 => copy::decode(&mut body, end),
            5 => seal::decode(&mut body),
            6 => {
                let (group, role, epoch) = replica::decode(&mut body)?;
                Note::decode(&mut body).map(|config| Record::Replica {
                    group,
                    role,
                    epoch,
                    config,
                })
            }
            7 => match replica::decode(&mut body)? {
                (group, 0, Epoch(0)) => Ok(Record::DropReplica { group }),
                _ => Err(DecodeError::Invalid("role or epoch")),
            },
            8 => moved::decode(&mut body, end),
            10 => marker::decode(&mut body),
            11 => layer::decode_floor(&mut body),
            12 => scrub::decode(&mut body),
            13 => reclaim::decode(&mut body).map(|(key, pages)| Record::Reclaim { key, pages }),
            14 => get_group(&mut body).map(|group| Record::Reclaimed { group }),
            15 => write::decode_resync_hole(&mut body),
            16 => Ok(Record::Note {
                subject: Subject::decode(&mut body)?,
                note: Note::decode(&mut body)?,
            }),
            17 => views::decode(&mut body),
            18 => reclaim::decode(&mut body).map(|(key, pages)| Record::Remove { key, pages }),
            19 => get_group(&mut body).map(|group| Record::Removed { group }),
            20 => merge::decode(&mut body),
            _ => Err(DecodeError::Invalid("record type")),
        }?;
        body.finish()?;
        Ok(record)
    }

    /// The blocks of data that it says stand on the device: volume, block of the volume, place, checksum.
    pub(crate) fn data(&self, mut visit: impl FnMut(VolumeId, u64, u64, Checksum)) {
        match self {
            Record::Data {
                at, checksums, extents, ..
            } => {
                let places = extents.iter().flat_map(|extent| extent.places());
                for (i, (place, checksum)) in (0..).zip(places.zip(checksums)) {
                    visit(at.group.volume, at.range.volume_block(i), place, *checksum);
                }
            }
            Record::Copy { at, entries } => {
                for (i, entry) in (0..).zip(entries) {
                    if let Some(place) = entry.data_place() {
                        visit(
                            at.group.volume,
                            at.range.volume_block(i),
                            place,
                            Checksum(entry.checksum),
                        );
                    }
                }
            }
            Record::Move { at, moves } => {
                for (i, moved) in (0..).zip(moves) {
                    visit(at.group.volume, at.range.volume_block(i), moved.to, moved.checksum);
                }
            }
            _ => {}
        }
    }
}

/// Volume `u64`, group `u8`, three zero bytes, layer, chunk, first block, count as `u32`.
fn put_target(out: &mut impl Put, at: &Target) {
    put_group(out, at.group);
    out.put_u32(at.layer.0);
    out.put_u32(at.range.chunk().0);
    out.put_u32(at.range.start());
    out.put_u32(at.range.count());
}

fn get_target(reader: &mut Reader<'_>) -> Result<Target, DecodeError> {
    let group = get_group(reader)?;
    let layer = Layer(reader.u32()?);
    let chunk = ChunkIndex(reader.u32()?);
    let range = BlockRange::new(chunk, reader.u32()?, reader.u32()?).ok_or(DecodeError::Invalid("range"))?;
    Ok(Target { group, layer, range })
}

pub(crate) fn put_group(out: &mut impl Put, group: GroupId) {
    out.put_u64(group.volume.0);
    out.put_u8(group.index.0);
    out.put_bytes(&[0; 3]);
}

pub(crate) fn get_group(reader: &mut Reader<'_>) -> Result<GroupId, DecodeError> {
    let group = GroupId {
        volume: VolumeId(reader.u64()?),
        index: GroupIndex(reader.u8()?),
    };
    reader.zeroes(3)?;
    Ok(group)
}

fn check_extent(extent: Extent, end: u64) -> Result<(), DecodeError> {
    let last = extent
        .count
        .checked_sub(1)
        .and_then(|more| extent.place.checked_add(more.into()));
    check_place(extent.place, end)?;
    check_place(last.ok_or(DecodeError::Invalid("extent"))?, end)
}

/// A count of blocks that a request can have.
fn check_blocks(range: &BlockRange) -> Result<usize, DecodeError> {
    if range.count() > crate::store::limits::REQUEST_BLOCKS_MAX {
        return Err(DecodeError::Invalid("range"));
    }
    Ok(range.count() as usize)
}
