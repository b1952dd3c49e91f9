//! Ids and block content for tests. Each block's content encodes its address and the version that wrote it.

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::checksum::{ChecksumAlgorithm, range_checksums};
use cairn_proto::ids::{ChunkIndex, ClusterId, DeviceUuid, GroupId, GroupIndex, Incarnation, Layer, Version, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::WritePurpose;
use cairn_proto::units::BlockRange;

use crate::store::FormatParams;
use crate::store::api::{StoreRequest, WriteContent};
use crate::testing::Prng;

/// The group that most tests write to.
pub const GROUP: GroupId = GroupId {
    volume: VolumeId(7),
    index: GroupIndex(1),
};

/// Bytes at the start of each test block that hold its block number and its write version.
const LABEL_BYTES: usize = 16;

/// How well the content of test blocks compresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataKind {
    /// The label is repeated, as in [`content`]. Dozens of such blocks fit into one container.
    Repeated,
    /// The blocks vary: tiny, about half, on either side of the least saving that counts, and random.
    Mixed,
    /// No block compresses.
    Random,
}

impl DataKind {
    /// Returns the content of block `volume_block` in the write version `version`.
    pub fn block(self, volume_block: u64, version: Version) -> Vec<u8> {
        let mut block = content(volume_block, version);
        let mut prng = Prng::new(volume_block.rotate_left(24) ^ version.to_bits());
        let random_end = match (self, prng.below(10)) {
            (DataKind::Repeated, _) | (DataKind::Mixed, 0..3) => LABEL_BYTES,
            (DataKind::Mixed, 3..8) => prng.between(1000, 2600) as usize,
            (DataKind::Mixed, 8) => prng.between(3300, 3700) as usize,
            (DataKind::Mixed | DataKind::Random, _) => BLOCK_BYTES,
        };
        for word in block[LABEL_BYTES..random_end].as_chunks_mut::<8>().0 {
            word.copy_from_slice(&prng.next_u64().to_le_bytes());
        }
        block
    }

    /// Returns the content of all blocks of `range` in the write version `version`.
    pub fn blocks(self, range: BlockRange, version: Version) -> Bytes {
        let mut buf = BlockBuf::zeroed(range.count() as usize);
        for (i, block) in (0..).zip(buf.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut()) {
            block.copy_from_slice(&self.block(range.volume_block(i), version));
        }
        buf.freeze()
    }

    /// Builds the payload of a write to `range` in the write version `version`, with its checksums.
    pub fn data(self, range: BlockRange, version: Version) -> WriteContent {
        let bytes = self.blocks(range, version);
        WriteContent::Data {
            checksums: range_checksums(GROUP.volume, range, &bytes),
            bytes,
        }
    }
}

/// Returns the block number and the write version of `block`, if it is intact test content of any [`DataKind`].
pub fn label_of(block: &[u8]) -> Option<(u64, Version)> {
    let word = |at: usize| u64::from_le_bytes(block[at..at + 8].try_into().expect("eight bytes"));
    let volume_block = word(0);
    let version = Version::from_bits(word(8));
    let mut kinds = [DataKind::Repeated, DataKind::Mixed, DataKind::Random].into_iter();
    let is_intact = kinds.any(|kind| kind.block(volume_block, version) == block);
    is_intact.then_some((volume_block, version))
}

/// Returns the fixed format parameters of test devices.
pub fn params() -> FormatParams {
    FormatParams {
        cluster: ClusterId([1; 16]),
        device: DeviceUuid([2; 16]),
        incarnation: Incarnation(3),
        program_level: cairn_proto::level::FEATURE_LEVEL,
        checksum: ChecksumAlgorithm::Xxh3,
    }
}

/// Builds a range of `blocks` blocks from `start` in `chunk`. Panics if it does not fit in the chunk.
pub fn range(chunk: u32, start: u32, blocks: u32) -> BlockRange {
    BlockRange::new(ChunkIndex(chunk), start, blocks).expect("a range within a chunk")
}

/// Returns the test content of block `volume_block`, derived deterministically from that block number and the write
/// version `version`.
pub fn content(volume_block: u64, version: Version) -> Vec<u8> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    block.extend_from_slice(&volume_block.to_le_bytes());
    block.extend_from_slice(&version.to_bits().to_le_bytes());
    while block.len() < BLOCK_BYTES {
        block.extend_from_within(..);
    }
    block
}

/// Returns the test content of all blocks of `range`, derived deterministically from each block number and the write
/// version `version`.
pub fn contents(range: BlockRange, version: Version) -> Bytes {
    DataKind::Repeated.blocks(range, version)
}

/// Builds the payload of a test write to `range`: deterministic content derived from the write version `version`, and
/// its checksums.
pub fn data(range: BlockRange, version: Version) -> WriteContent {
    DataKind::Repeated.data(range, version)
}

/// Builds a write request for the test group [`GROUP`].
pub fn write(layer: Layer, range: BlockRange, version: Version, content: WriteContent) -> StoreRequest {
    StoreRequest::Write {
        group: GROUP,
        layer,
        range,
        version,
        content,
        purpose: WritePurpose::Guest,
    }
}
