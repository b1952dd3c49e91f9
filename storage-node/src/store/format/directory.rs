//! The root of a checkpoint: a linked chain of blocks that lists seals, replicas, index leaves and other metadata. No
//! entry crosses a block boundary. The layout is in DESIGN.md, "Root of the directory".

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::doubt::{Doubt, Doubts};
use cairn_proto::ids::{
    CommitSeq, DeviceId, DeviceUuid, Epoch, Generation, GroupId, Incarnation, Layer, Version, VolumeId,
};
use cairn_proto::limits::BLOCK_BYTES;

use super::crc;
use crate::store::api::CompressedUsage;
use crate::store::doubts::{CommitCheck, DoubtEntry, DoubtTable};
use crate::store::format::map_journal::{HOME_BYTES, get_pointer, put_pointer};
use crate::store::format::note::{Note, NoteSubject};
use crate::store::format::place::{check_place, get_place, put_place};
use crate::store::format::record::{GROUP_BYTES, get_group, put_group};
use crate::store::format::scrub_state::ScrubState;
use crate::store::format::views::{VIEWS_ENTRY_BYTES_MAX, ViewsEntry, get_flag};
use crate::store::index::chunk::{ChunkKey, KEY_BYTES, PagePointer};
use crate::store::index::counts::Counts;
use crate::store::index::freeze::LeafRef;
use crate::store::index::leaf::{LeafSize, LeafState};
use crate::store::index::recent::{RecentChanges, RecentEntry};
use crate::store::index::{Index, Replica};
use crate::store::limits::NOTE_BYTES_MAX;
use crate::store::space::journal::JournalBlock;

const MAGIC: [u8; 8] = *b"CAIRNDIR";
const FORMAT: u16 = 1;
const CRC_FIELD: usize = 12;
const HEADER_BYTES: usize = 72;
const PAYLOAD_BYTES: usize = BLOCK_BYTES - HEADER_BYTES;
/// Size of an entry header: type, a zero byte, and the entry's length including the header.
const HEAD_BYTES: usize = 4;

/// A decoded entry of a checkpoint's top-level directory, which lists the device's replicas, index leaves and other
/// metadata.
#[derive(Clone, Debug)]
pub(crate) enum DirectoryEntry {
    Seal(VolumeId, Generation),
    /// A replica, and whether it may have loss markers on pages that the checkpoint does not list.
    Replica(GroupId, Replica, bool),
    /// An opaque metadata blob, such as a volume's descriptor or a group's configuration. Stored after the directory
    /// entry of the volume or replica that it describes.
    Note(NoteSubject, Note),
    /// An index leaf, keyed by the start of its key range. The state is `None` for an empty leaf.
    Leaf(ChunkKey, Option<LeafState>, LeafSize),
    /// A block of the free-space map's journal. These entries are in journal order.
    MapJournal(JournalBlock),
    Scrub(ScrubState),
    /// Data block counts of one snapshot, or of the live volume state, in one replica.
    Layer(GroupId, Layer, Counts),
    /// The compressed part of the counts in the preceding `Layer` entry.
    Compressed(GroupId, Layer, CompressedUsage),
    Views(ViewsEntry),
    /// A dropped replica whose space has not been fully reclaimed.
    PendingDelete(GroupId),
    /// Flag: the free-space map may contain leaked blocks, which are marked as used but not referenced.
    Orphans,
    Recent(RecentEntry),
    Doubts(DoubtEntry),
}

/// Packs the entries of a checkpoint's root (its top-level directory) into blocks, before device locations are assigned
/// to them.
#[derive(Debug, Default)]
pub(crate) struct DirectoryWriter {
    payloads: VecDeque<(Vec<u8>, u32)>,
    scratch: Vec<u8>,
}

impl DirectoryWriter {
    /// Adds the entries of `index`, except for its leaves. The replicas in `flagged` may have unlisted loss markers.
    pub(crate) fn index(&mut self, index: &Index, flagged: &BTreeSet<GroupId>) {
        for (volume, generation) in index.seals() {
            self.add(1, |out| {
                out.put_u64(volume.0);
                out.put_u32(generation.get());
            });
        }
        for (group, replica) in index.replicas() {
            self.add(2, |out| {
                put_group(out, *group);
                out.put_u8(replica.role);
                out.put_u8(flagged.contains(group).into());
                out.put_bytes(&[0; 2]);
                out.put_u64(replica.epoch.0);
                out.put_u64(replica.blocks);
                out.put_u64(replica.newest.to_bits());
                out.put_u32(replica.top.0);
            });
        }
        for (subject, note) in index.notes().iter() {
            self.add(11, |out| {
                subject.encode(out);
                note.encode(out);
            });
        }
        for entry in index.tables().entries() {
            self.add(entry.number(), |out| entry.encode(out));
        }
        for ((group, layer), counts) in index.layers() {
            self.add(6, |out| {
                put_group(out, *group);
                out.put_u32(layer.0);
                out.put_u64(counts.new);
                out.put_u64(counts.hidden);
                out.put_u32(u32::from(counts.is_recounted));
            });
            if counts.compressed != CompressedUsage::default() {
                self.add(21, |out| {
                    put_group(out, *group);
                    out.put_u32(layer.0);
                    out.put_u64(counts.compressed.blocks);
                    out.put_u64(counts.compressed.containers);
                });
            }
        }
        for group in index.pending_deletes() {
            self.add(7, |out| put_group(out, *group));
        }
        if index.has_orphans() {
            self.add(8, |_| {});
        }
        if let Some(state) = index.scrub() {
            self.add(5, |out| state.encode(out));
        }
        self.doubts(index.doubts());
    }

    fn doubts(&mut self, table: &DoubtTable) {
        let check = table.check();
        if check != CommitCheck::default() {
            self.add(22, |out| {
                out.put_u64(check.unverified_since.map_or(0, |since| since.0));
                out.put_u8(check.unverified_since.is_some().into());
                out.put_u8(check.has_unreported_loss.into());
                out.put_u8(check.has_ever_lost.into());
            });
        }
        for (group, doubts) in table.iter() {
            self.add(23, |out| {
                put_group(out, *group);
                out.put_u64(doubts.recorded_at.0);
                out.put_u8(doubts.has_lost_commits.into());
                out.put_u64(doubts.merged_from.unwrap_or_default().to_bits());
            });
            for write in &doubts.writes {
                self.add(24, |out| {
                    put_group(out, *group);
                    write.encode(out);
                });
            }
        }
    }

    /// Adds the directory entries with which a checkpoint persists the list of recent changes (the store's bounded log
    /// of its latest writes).
    pub(crate) fn recent(&mut self, recent: &RecentChanges) {
        for entry in recent.entries() {
            self.add(entry.number(), |out| entry.encode(out));
        }
    }

    /// Adds the index pages with loss markers to a checkpoint that omits the list of recent changes, which would
    /// otherwise name them.
    pub(crate) fn loss_markers(&mut self, index: &Index) {
        for entry in index.loss_markers.reserved_entries() {
            self.add(entry.number(), |out| entry.encode(out));
        }
    }

    /// Adds the directory entry of the index leaf that starts at `key`. Panics if `listed` is `Frozen`, because such a
    /// leaf has not been written yet and has no device location.
    pub(crate) fn leaf(&mut self, key: ChunkKey, listed: LeafRef, size: LeafSize) {
        let (kind, home) = match listed {
            LeafRef::Empty => (0, PagePointer { place: 0, crc: 0 }),
            LeafRef::Stored(home) => (1, home),
            LeafRef::Lost => (2, PagePointer { place: 0, crc: 0 }),
            LeafRef::Frozen => panic!("leaf {key:?} has no home yet"),
        };
        self.add(3, |out| {
            key.encode(out);
            out.put_u8(kind);
            out.put_u8(0);
            put_place(out, home.place);
            out.put_u32(home.crc);
            out.put_u16(size.pages as u16);
            out.put_u16(size.changes as u16);
        });
    }

    pub(crate) fn map_journal(&mut self, block: JournalBlock) {
        self.add(4, |out| {
            put_pointer(out, block.pointer);
            out.put_u64(block.rejournaled);
        });
    }

    fn add(&mut self, number: u8, encode: impl FnOnce(&mut Vec<u8>)) {
        self.scratch.clear();
        self.scratch.put_bytes(&[number, 0, 0, 0]);
        encode(&mut self.scratch);
        let bytes = u16::try_from(self.scratch.len()).expect("an entry fits a block");
        self.scratch[2..4].copy_from_slice(&bytes.to_le_bytes());
        match self.payloads.back_mut() {
            Some((payload, count)) if payload.len() + self.scratch.len() <= PAYLOAD_BYTES => {
                payload.extend_from_slice(&self.scratch);
                *count += 1;
            }
            _ => {
                let mut payload = Vec::with_capacity(PAYLOAD_BYTES);
                payload.extend_from_slice(&self.scratch);
                self.payloads.push_back((payload, 1));
            }
        }
    }

    /// Returns the number of directory blocks that `encode_first` has not yet taken. The last one may be only partly
    /// filled.
    pub(crate) fn blocks(&self) -> usize {
        self.payloads.len()
    }

    /// Removes the oldest pending directory block and encodes it as block `index` of the checkpoint's chain of such
    /// blocks. `next` is the device location of its successor, or zero.
    pub(crate) fn encode_first(&mut self, of: RootId, index: u32, next: u64) -> Bytes {
        let (payload, count) = self.payloads.pop_front().expect("a block is left");
        encode_block(of, index, next, &payload, count)
    }
}

/// Identifies the checkpoint attempt that a block of a checkpoint's root (its top-level directory) belongs to. An
/// attempt interrupted by a power failure has the same sequence number as the first attempt after recovery. They differ
/// in their last commit, because recovery commits a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RootId {
    pub(crate) device: DeviceId,
    /// Sequence number of the checkpoint.
    pub(crate) sequence: u64,
    /// Last commit covered by the checkpoint.
    pub(crate) covered: u64,
}

fn encode_block(of: RootId, index: u32, next: u64, payload: &[u8], entries: u32) -> Bytes {
    let mut out = Vec::with_capacity(BLOCK_BYTES);
    out.put_bytes(&MAGIC);
    out.put_u16(FORMAT);
    out.put_u16(0);
    out.put_u32(0);
    out.put_bytes(&of.device.uuid.0);
    out.put_u64(of.device.incarnation.0);
    out.put_u64(of.sequence);
    out.put_u32(index);
    put_place(&mut out, next);
    out.put_u16(payload.len() as u16);
    out.put_u32(entries);
    out.put_u64(of.covered);
    out.put_bytes(payload);
    let mut block = BlockBuf::copied_from(&out);
    crc::put(&mut block, CRC_FIELD);
    block.freeze()
}

/// A decoded block of a checkpoint's root (its top-level directory).
#[derive(Clone, Debug)]
pub(crate) struct DirectoryBlock {
    /// Device location of the next block in the chain, or zero for the last block.
    pub(crate) next: u64,
    pub(crate) entries: Vec<DirectoryEntry>,
}

/// Decodes block `index` of the root of checkpoint `of`. `end` is the exclusive upper bound for valid device block
/// numbers.
pub(crate) fn decode_block(block: &[u8], of: RootId, index: u32, end: u64) -> Result<DirectoryBlock, DecodeError> {
    if block.len() != BLOCK_BYTES || !block.starts_with(&MAGIC) {
        return Err(DecodeError::Invalid("magic"));
    }
    if !crc::matches(block, CRC_FIELD) {
        return Err(DecodeError::Invalid("crc"));
    }
    let mut reader = Reader::new(block);
    reader.array::<8>()?;
    if reader.u16()? != FORMAT {
        return Err(DecodeError::Invalid("format"));
    }
    reader.zeroes(2)?;
    reader.u32()?;
    let written_by = DeviceId {
        uuid: DeviceUuid(reader.array()?),
        incarnation: Incarnation(reader.u64()?),
    };
    if written_by != of.device || (reader.u64()?, reader.u32()?) != (of.sequence, index) {
        return Err(DecodeError::Invalid("place in the chain"));
    }
    let next = get_place(&mut reader)?;
    if next != 0 {
        check_place(next, end)?;
    }
    let bytes = usize::from(reader.u16()?);
    let count = reader.u32()?;
    if reader.u64()? != of.covered {
        return Err(DecodeError::Invalid("commit of the checkpoint"));
    }
    let mut payload = Reader::new(reader.bytes(bytes)?);
    let mut entries = Vec::new();
    while payload.remaining() > 0 {
        entries.push(decode_entry(&mut payload, end)?);
    }
    reader.zeroes(reader.remaining())?;
    if entries.len() != count as usize {
        return Err(DecodeError::Invalid("number of entries"));
    }
    Ok(DirectoryBlock { next, entries })
}

pub(crate) fn decode_entry(reader: &mut Reader<'_>, end: u64) -> Result<DirectoryEntry, DecodeError> {
    let number = reader.u8()?;
    reader.zeroes(1)?;
    let bytes = usize::from(reader.u16()?);
    let body = bytes.checked_sub(HEAD_BYTES).ok_or(DecodeError::Invalid("length"))?;
    let mut body = Reader::new(reader.bytes(body)?);
    let entry = match number {
        1 => {
            let volume = VolumeId(body.u64()?);
            let generation = Generation::new(body.u32()?).ok_or(DecodeError::Invalid("generation"))?;
            DirectoryEntry::Seal(volume, generation)
        }
        2 => decode_replica(&mut body)?,
        3 => {
            let key = ChunkKey::decode(&mut body)?;
            let kind = body.u8()?;
            body.zeroes(1)?;
            let place = get_place(&mut body)?;
            let crc = body.u32()?;
            let size = LeafSize {
                pages: body.u16()?.into(),
                changes: body.u16()?.into(),
                ..LeafSize::default()
            };
            let state = match kind {
                1 => {
                    check_place(place, end)?;
                    Some(LeafState::OnDisk(PagePointer { place, crc }))
                }
                0 | 2 if (place, crc, size) == (0, 0, LeafSize::default()) => (kind == 2).then_some(LeafState::Lost),
                _ => return Err(DecodeError::Invalid("leaf kind")),
            };
            DirectoryEntry::Leaf(key, state, size)
        }
        4 => DirectoryEntry::MapJournal(JournalBlock {
            pointer: get_pointer(&mut body, end)?,
            rejournaled: body.u64()?,
        }),
        6 => decode_counts(&mut body)?,
        21 => decode_compressed(&mut body)?,
        7 => DirectoryEntry::PendingDelete(get_group(&mut body)?),
        8 => DirectoryEntry::Orphans,
        RecentEntry::GROUP | RecentEntry::DAMAGED | RecentEntry::SEGMENT => {
            DirectoryEntry::Recent(RecentEntry::decode(number, &mut body, end)?)
        }
        11 => DirectoryEntry::Note(NoteSubject::decode(&mut body)?, Note::decode(&mut body)?),
        5 => DirectoryEntry::Scrub(ScrubState::decode(&mut body)?),
        22..=24 => DirectoryEntry::Doubts(decode_doubts(number, &mut body)?),
        _ => DirectoryEntry::Views(ViewsEntry::decode(number, &mut body)?),
    };
    body.finish()?;
    Ok(entry)
}

fn decode_replica(body: &mut Reader<'_>) -> Result<DirectoryEntry, DecodeError> {
    let group = get_group(body)?;
    let role = body.u8()?;
    let is_flagged = match body.u8()? {
        0 => false,
        1 => true,
        _ => return Err(DecodeError::Invalid("replica flag")),
    };
    body.zeroes(2)?;
    let replica = Replica {
        role,
        epoch: Epoch(body.u64()?),
        blocks: body.u64()?,
        newest: Version::from_bits(body.u64()?),
        top: Layer(body.u32()?),
    };
    Ok(DirectoryEntry::Replica(group, replica, is_flagged))
}

fn decode_doubts(number: u8, body: &mut Reader<'_>) -> Result<DoubtEntry, DecodeError> {
    if number == 22 {
        let since = CommitSeq(body.u64()?);
        return Ok(DoubtEntry::Check(CommitCheck {
            unverified_since: body.bool("unverified")?.then_some(since),
            has_unreported_loss: body.bool("unreported loss")?,
            has_ever_lost: body.bool("former loss")?,
        }));
    }
    let group = get_group(body)?;
    if number == 24 {
        return Ok(DoubtEntry::Write(group, Doubt::decode(body)?));
    }
    let doubts = Doubts {
        recorded_at: CommitSeq(body.u64()?),
        has_lost_commits: body.bool("lost commits")?,
        merged_from: Doubts::decode_merged_from(body)?,
        writes: Vec::new(),
    };
    Ok(DoubtEntry::Replica(group, doubts))
}

fn decode_counts(body: &mut Reader<'_>) -> Result<DirectoryEntry, DecodeError> {
    let group = get_group(body)?;
    let view = Layer(body.u32()?);
    let counts = Counts {
        new: body.u64()?,
        hidden: body.u64()?,
        is_recounted: get_flag(body)?,
        compressed: CompressedUsage::default(),
    };
    Ok(DirectoryEntry::Layer(group, view, counts))
}

fn decode_compressed(body: &mut Reader<'_>) -> Result<DirectoryEntry, DecodeError> {
    let group = get_group(body)?;
    let view = Layer(body.u32()?);
    let usage = CompressedUsage {
        blocks: body.u64()?,
        containers: body.u64()?,
    };
    Ok(DirectoryEntry::Compressed(group, view, usage))
}

/// Returns an upper bound on the number of blocks in a checkpoint's root (its top-level directory), given `index` and a
/// free-space map journal of `map_blocks` blocks.
pub(crate) fn blocks_max(index: &Index, map_blocks: usize) -> u64 {
    let bytes = index.seals().len() * 16
        // A full device must be able to mark all its replicas.
        + index.replicas().len() * (REPLICA_ENTRY_BYTES + DOUBTS_ENTRY_BYTES)
        + index.doubts().writes() * DOUBT_ENTRY_BYTES
        + CHECK_ENTRY_BYTES
        + index.notes().root_bytes()
        + index.layers().len() * VIEWS_ENTRY_BYTES_MAX
        + index.compressed().views * COMPRESSED_ENTRY_BYTES
        + index.tables().root_bytes()
        + index.pending_deletes().len() * (HEAD_BYTES + GROUP_BYTES)
        + index.leaves().len() * LEAF_ENTRY_BYTES
        + index.loss_markers.reserved_entries().len() * (HEAD_BYTES + KEY_BYTES + 8)
        + map_blocks * MAP_ENTRY_BYTES
        + HEAD_BYTES
        + ScrubState::BYTES
        + HEAD_BYTES;
    // A block is closed only when the next entry does not fit, so at least this much of it is used.
    let used = PAYLOAD_BYTES - ENTRY_BYTES_MAX;
    (bytes / used + 1) as u64
}

/// Returns the maximum number of bytes that the metadata blob `note` adds to a checkpoint's directory. This is twice
/// its size: an entry cannot cross a block boundary, so up to that much may be left unused in the preceding block.
pub(crate) fn note_bytes_max(note: &Note) -> usize {
    2 * (HEAD_BYTES + NoteSubject::BYTES + note.encoded_bytes())
}

/// Returns the maximum cost in device blocks of growing the checkpoint's root (its top-level directory) by `bytes`. The
/// growth counts four times: in the two stored checkpoints, and in the space reserved for two more.
pub(crate) fn growth_blocks_max(bytes: usize) -> u64 {
    4 * bytes.div_ceil(PAYLOAD_BYTES - ENTRY_BYTES_MAX) as u64
}

const _: () = assert!(HEAD_BYTES + NoteSubject::BYTES + Note::HEAD_BYTES + NOTE_BYTES_MAX <= PAYLOAD_BYTES);

/// Returns the maximum number of directory blocks that a checkpoint needs to describe the list of recent changes (the
/// store's bounded log of its latest writes).
pub(crate) fn recent_blocks_max(recent: &RecentChanges) -> u64 {
    (recent.root_bytes(HEAD_BYTES) / (PAYLOAD_BYTES - HEAD_BYTES - RecentEntry::BYTES_MAX) + 1) as u64
}

const LEAF_ENTRY_BYTES: usize = HEAD_BYTES + KEY_BYTES + 16;
const REPLICA_ENTRY_BYTES: usize = HEAD_BYTES + GROUP_BYTES + 32;
const CHECK_ENTRY_BYTES: usize = HEAD_BYTES + 11;
const DOUBTS_ENTRY_BYTES: usize = HEAD_BYTES + GROUP_BYTES + 17;
const DOUBT_ENTRY_BYTES: usize = HEAD_BYTES + GROUP_BYTES + Doubt::WIRE_BYTES;
const COMPRESSED_ENTRY_BYTES: usize = HEAD_BYTES + GROUP_BYTES + 20;
const MAP_ENTRY_BYTES: usize = HEAD_BYTES + HOME_BYTES + 8;
/// Size in bytes of the largest entry of a checkpoint's directory, apart from the variable-length ones for metadata
/// blobs (notes) and tables of snapshots.
const ENTRY_BYTES_MAX: usize = REPLICA_ENTRY_BYTES;

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{ChunkIndex, GroupIndex};
    use proptest::prelude::*;

    use super::*;
    use crate::store::limits::StoreLimits;

    const END: u64 = 10_000;

    fn device() -> DeviceId {
        DeviceId {
            uuid: DeviceUuid([5; 16]),
            incarnation: Incarnation(2),
        }
    }

    fn root() -> RootId {
        RootId {
            device: device(),
            sequence: 4,
            covered: 77,
        }
    }

    fn group(index: u8) -> GroupId {
        GroupId {
            volume: VolumeId(9),
            index: GroupIndex(index),
        }
    }

    /// An index with leaves of all kinds, larger than one block of directory.
    fn index(seed: u64, leaves: u32) -> Index {
        let mut prng = crate::testing::Prng::new(seed);
        let mut index = Index::new(&StoreLimits::tiny());
        let mut restore = |entry| assert!(index.restore(entry));
        if prng.chance(1, 2) {
            restore(DirectoryEntry::Orphans);
        }
        restore(DirectoryEntry::Seal(VolumeId(9), Generation::new(77).unwrap()));
        let replica = Replica {
            role: 2,
            epoch: Epoch(6),
            blocks: 12345,
            newest: Version::from_bits(99),
            top: Layer(3),
        };
        restore(DirectoryEntry::Replica(group(1), replica, false));
        restore(DirectoryEntry::Layer(
            group(1),
            Layer(3),
            Counts {
                compressed: Default::default(),
                new: 12345,
                hidden: 7,
                is_recounted: true,
            },
        ));
        restore(DirectoryEntry::PendingDelete(group(2)));
        restore(DirectoryEntry::Scrub(ScrubState {
            pass: 3,
            ..ScrubState::default()
        }));
        restore(DirectoryEntry::Leaf(ChunkKey::MIN, None, LeafSize::default()));
        for chunk in 0..leaves {
            let state = match prng.below(5) {
                0 => None,
                1 => Some(LeafState::Lost),
                _ => Some(LeafState::OnDisk(PagePointer {
                    place: prng.between(4, END - 1),
                    crc: prng.next_u64() as u32,
                })),
            };
            let key = ChunkKey {
                group: group(1),
                chunk: ChunkIndex(chunk),
                layer: Layer(3),
            };
            let is_stored = usize::from(matches!(state, Some(LeafState::OnDisk(_))));
            let size = LeafSize {
                pages: 64 * is_stored,
                changes: 180 * is_stored,
                ..LeafSize::default()
            };
            restore(DirectoryEntry::Leaf(key, state, size));
        }
        index
    }

    fn blocks(index: &Index) -> Vec<Bytes> {
        let mut writer = DirectoryWriter::default();
        writer.index(index, &BTreeSet::new());
        for (key, leaf) in index.leaves() {
            writer.leaf(*key, LeafRef::of(leaf), leaf.size);
        }
        let places = [55, 77];
        let home = crate::store::space::map::MapPointer { places, crc: 66 };
        writer.map_journal(JournalBlock {
            pointer: home,
            rejournaled: 2,
        });
        assert!(
            writer.blocks() as u64 <= blocks_max(index, 1),
            "{} blocks",
            writer.blocks()
        );
        let count = writer.blocks() as u32;
        let next = |i| if i + 1 < count { 101 + u64::from(i) } else { 0 };
        (0..count).map(|i| writer.encode_first(root(), i, next(i))).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn directory_round_trips(seed in any::<u64>(), leaves in 0..300u32) {
            let index = index(seed, leaves);
            let blocks = blocks(&index);
            let mut found = Index::new(&StoreLimits::tiny());
            let mut map_pages = 0;
            for (i, block) in blocks.iter().enumerate() {
                let read = decode_block(block, root(), i as u32, END).unwrap();
                prop_assert_eq!(read.next, if i + 1 < blocks.len() { 101 + i as u64 } else { 0 });
                for entry in read.entries {
                    match entry {
                        DirectoryEntry::MapJournal(JournalBlock { pointer: home, rejournaled: turn }) => {
                            map_pages += 1;
                            prop_assert_eq!((turn, home.places, home.crc), (2, [55, 77], 66));
                        }
                        entry => prop_assert!(found.restore(entry)),
                    }
                }
            }
            prop_assert_eq!(map_pages, 1);
            prop_assert_eq!(format!("{:?}", found.leaves()), format!("{:?}", index.leaves()));
            prop_assert_eq!(found.scrub(), index.scrub());
            prop_assert_eq!(found.has_orphans(), index.has_orphans());
            prop_assert_eq!((found.layers(), found.pending_deletes()), (index.layers(), index.pending_deletes()));
            prop_assert_eq!((found.seals(), found.replicas()), (index.seals(), index.replicas()));
        }

        #[test]
        fn directory_detects_bit_flips(at in 0..BLOCK_BYTES, bit in 0..8u8) {
            let mut block = blocks(&index(1, 2))[0].to_vec();
            block[at] ^= 1 << bit;
            prop_assert!(decode_block(&block, root(), 0, END).is_err());
        }

        #[test]
        fn valid_crc_garbage_is_rejected_without_panic(at in HEADER_BYTES..BLOCK_BYTES, value in any::<u32>()) {
            let mut block = blocks(&index(1, 2))[0].to_vec();
            let at = at.min(BLOCK_BYTES - 4);
            block[at..at + 4].copy_from_slice(&value.to_le_bytes());
            crc::put(&mut block, CRC_FIELD);
            if let Ok(read) = decode_block(&block, root(), 0, END) {
                prop_assert!(read.entries.len() <= PAYLOAD_BYTES / HEAD_BYTES);
            }
        }
    }

    #[test]
    fn block_from_another_checkpoint_or_location_is_rejected() {
        let blocks = blocks(&index(1, 200));
        assert!(blocks.len() > 1);
        let refused = |of: RootId, index| decode_block(&blocks[0], of, index, END).is_err();
        assert!(!refused(root(), 0));
        assert!(refused(RootId { sequence: 5, ..root() }, 0));
        assert!(refused(RootId { covered: 78, ..root() }, 0));
        assert!(refused(root(), 1));
        assert!(decode_block(&blocks[0][..512], root(), 0, END).is_err());
    }
}
