//! An entry in the list of recent changes, and its on-disk encoding. The layout is in DESIGN.md, "Block of recent
//! changes".

use std::collections::BinaryHeap;

use bytes::Bytes;
use cairn_proto::block::{BlockState, Content};
use cairn_proto::buffer::BlockBuf;
use cairn_proto::checksum::Checksum;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{ChunkIndex, Layer, Version};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::units::BlockRange;

use crate::store::format::record::Target;
use crate::store::format::slice_writer::SliceWriter;
use crate::store::index::chunk::{PagePointer, page_of};

const MAGIC: [u8; 8] = *b"CAIRNCHG";
const FORMAT: u16 = 1;
const HEADER_BYTES: usize = 16;
/// Size of one entry of the list of recent changes in bytes, both on disk and in memory.
pub(crate) const CHANGE_BYTES: usize = 24;
pub(super) const CHANGES_PER_BLOCK: usize = (BLOCK_BYTES - HEADER_BYTES) / CHANGE_BYTES;
/// Number of bits in a block's index within its chunk.
const BLOCK_BITS: u32 = 14;

const _: () = assert!(size_of::<Change>() == CHANGE_BYTES && BLOCKS_PER_CHUNK == 1 << BLOCK_BITS);

/// Compact id of a replica in the list of recent changes, valid from its first write until it is dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct GroupNumber(pub(super) u32);

/// Kind of change recorded in the list of recent changes: the state that it gave to the blocks in its range, except
/// those that already held a newer write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChangeKind {
    Data = 0,
    Zero = 1,
    Absent = 2,
    /// The blocks were copied to this replica, and their resulting state must be looked up in the index. One list entry
    /// cannot describe it, because each copied block has its own write version and may replace a newer one.
    Lookup = 3,
}

/// An entry in the list of recent changes: a range of blocks in one chunk that a log record has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Change {
    pub(crate) version: Version,
    pub(super) group: GroupNumber,
    pub(super) chunk: ChunkIndex,
    pub(crate) layer: Layer,
    /// Packed fields, from the lowest bit: first block (14 bits), block count minus one (14 bits), and `ChangeKind`.
    bits: u32,
}

impl GroupNumber {
    /// Decodes a replica's compact id in the list of recent changes. Values in the upper half of the `u32` range are
    /// rejected, so that ids for new replicas cannot run out.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<GroupNumber, DecodeError> {
        let number = Some(reader.u32()?).filter(|number| *number <= u32::MAX / 2);
        number.map(GroupNumber).ok_or(DecodeError::Invalid("number of a group"))
    }
}

impl Change {
    pub(super) fn new(group: GroupNumber, at: &Target, kind: ChangeKind, version: Version) -> Change {
        Change {
            version,
            group,
            chunk: at.range.chunk(),
            layer: at.layer,
            bits: at.range.start() | (at.range.count() - 1) << BLOCK_BITS | (kind as u32) << (2 * BLOCK_BITS),
        }
    }

    /// Returns the key by which entries are sorted within a segment of the list of recent changes.
    pub(super) fn key(&self) -> (GroupNumber, ChunkIndex) {
        (self.group, self.chunk)
    }

    pub(crate) fn kind(&self) -> ChangeKind {
        [
            ChangeKind::Data,
            ChangeKind::Zero,
            ChangeKind::Absent,
            ChangeKind::Lookup,
        ][(self.bits >> (2 * BLOCK_BITS)) as usize]
    }

    pub(crate) fn range(&self) -> BlockRange {
        self.checked_range().expect("it was checked")
    }

    fn checked_range(&self) -> Option<BlockRange> {
        let start = self.bits % BLOCKS_PER_CHUNK;
        let count = (self.bits >> BLOCK_BITS) % BLOCKS_PER_CHUNK + 1;
        BlockRange::new(self.chunk, start, count)
    }

    fn state(&self) -> BlockState {
        let content = match self.kind() {
            ChangeKind::Data => Content::Data(Checksum::default()),
            ChangeKind::Zero => Content::Zero,
            ChangeKind::Absent => Content::Absent,
            ChangeKind::Lookup => panic!("{self:?} is not exact"),
        };
        let version = self.version;
        BlockState { content, version }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Change, DecodeError> {
        let change = Change {
            version: Version::from_bits(reader.u64()?),
            group: GroupNumber::decode(reader)?,
            chunk: ChunkIndex(reader.u32()?),
            layer: Layer(reader.u32()?),
            bits: reader.u32()?,
        };
        let is_valid = change.bits >> (2 * BLOCK_BITS) <= ChangeKind::Lookup as u32 && change.checked_range().is_some();
        is_valid.then_some(change).ok_or(DecodeError::Invalid("change"))
    }
}

/// Encodes `changes` into one device block, and returns the block and its CRC.
pub(super) fn encode_block(changes: &[Change]) -> (Bytes, u32) {
    let mut block = BlockBuf::zeroed(1);
    let mut out = SliceWriter(&mut block);
    out.put_bytes(&MAGIC);
    out.put_u16(FORMAT);
    out.put_u16(changes.len() as u16);
    out.put_u32(0);
    for change in changes {
        out.put_u64(change.version.to_bits());
        [change.group.0, change.chunk.0, change.layer.0, change.bits]
            .into_iter()
            .for_each(|field| out.put_u32(field));
    }
    let crc = crc32fast::hash(&block);
    (block.freeze(), crc)
}

/// Decodes a block of recent changes read from `home`. Returns `None` if it is corrupt.
pub(super) fn decode_block(block: &[u8], home: PagePointer) -> Option<Vec<Change>> {
    let mut reader = Reader::new(block);
    if crc32fast::hash(block) != home.crc || reader.array::<8>().ok()? != MAGIC || reader.u16().ok()? != FORMAT {
        return None;
    }
    let count = reader.u16().ok()?;
    reader.zeroes(4).ok()?;
    let changes = (0..count).map(|_| Change::decode(&mut reader).ok()).collect();
    reader.zeroes(reader.remaining()).ok().and(changes)
}

/// Returns the bitmask of the index pages that `range` overlaps.
pub(crate) fn pages_mask(range: BlockRange) -> u64 {
    let first = page_of(range.start());
    let last = page_of(range.end() - 1);
    (u64::MAX >> (63 - (last - first))) << first
}

/// Resolves overlapping `changes` to one chunk of one snapshot or live volume into ordered, disjoint block ranges with
/// their final state. The newest write wins. No change may be a `ChangeKind::Lookup`, whose state is known only to the
/// index.
pub(crate) fn newest_of(mut changes: Vec<Change>) -> Vec<(BlockRange, BlockState)> {
    changes.sort_unstable_by_key(|change| change.range().start());
    let mut found = Vec::with_capacity(changes.len());
    let mut covering = BinaryHeap::new();
    let mut at = 0;
    let mut next = 0;
    loop {
        let start_of = |index: usize| changes.get(index).map(|change| change.range().start());
        while start_of(next).is_some_and(|start| start <= at) {
            covering.push((changes[next].version, next));
            next += 1;
        }
        match (covering.peek().map(|(_, index)| changes[*index]), start_of(next)) {
            (Some(top), _) if top.range().end() <= at => drop(covering.pop()),
            (Some(top), start) => {
                let end = top.range().end().min(start.unwrap_or(BLOCKS_PER_CHUNK));
                let range = BlockRange::new(top.chunk, at, end - at).expect("a part of the change");
                found.push((range, top.state()));
                at = end;
            }
            (None, Some(start)) => at = start,
            (None, None) => return found,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::store::content::{GROUP, range};

    fn changes() -> impl Strategy<Value = Vec<Change>> {
        let all = prop::collection::vec((0..60u32, 1..20u32, 0..3usize), 0..CHANGES_PER_BLOCK);
        let change = |(i, (start, count, kind)): (usize, (u32, u32, usize))| {
            let at = Target::new(GROUP, Layer(2), range(7, BLOCKS_PER_CHUNK - 79 + start, count));
            let version = Version::from_bits(1 + (i as u64 * 73) % 173);
            Change::new(
                GroupNumber(3),
                &at,
                [ChangeKind::Data, ChangeKind::Zero, ChangeKind::Absent][kind],
                version,
            )
        };
        all.prop_map(move |all| all.into_iter().enumerate().map(change).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn change_block_round_trips_and_garbage_is_rejected_without_panic(
            changes in changes(), at in 0..BLOCK_BYTES, bit in 0..8u8,
        ) {
            let (block, crc) = encode_block(&changes);
            prop_assert_eq!(decode_block(&block, PagePointer { place: 7, crc }), Some(changes));
            let mut block = block.to_vec();
            block[at] ^= 1 << bit;
            prop_assert_eq!(decode_block(&block, PagePointer { place: 7, crc }), None);
            let home = PagePointer { place: 7, crc: crc32fast::hash(&block) };
            for change in decode_block(&block, home).into_iter().flatten() {
                let _ = (change.kind(), change.range());
            }
        }

        #[test]
        fn each_block_gets_the_highest_version_that_covers_it(changes in changes()) {
            let blocks = |(range, state): (BlockRange, BlockState)| (range.start()..range.end()).map(move |at| (at, state));
            let mut by_version = changes.clone();
            by_version.sort_by_key(|change| change.version);
            let expected: std::collections::BTreeMap<_, _> =
                by_version.iter().flat_map(|change| blocks((change.range(), change.state()))).collect();
            let found: Vec<_> = newest_of(changes).into_iter().flat_map(blocks).collect();
            prop_assert_eq!(found, expected.into_iter().collect::<Vec<_>>());
        }
    }
}
