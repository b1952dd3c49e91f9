//! Block checksums: CRC-32 over volume id, block number and content, so that a reader also detects intact content at
//! the wrong location.

use std::sync::LazyLock;

use smallvec::SmallVec;

use crate::ids::VolumeId;
use crate::limits::BLOCK_BYTES;
use crate::units::BlockRange;

/// Algorithm of block checksums. Its numeric id is stored in superblocks and volume descriptions, and is never reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ChecksumAlgorithm {
    /// CRC-32 (IEEE 802.3, reflected, polynomial 0xEDB88320) over volume id, block number, content.
    Crc32 = 1,
}

impl ChecksumAlgorithm {
    /// Returns the algorithm with id `number`, or `None` if this version does not know it.
    pub fn from_u8(number: u8) -> Option<ChecksumAlgorithm> {
        (number == 1).then_some(ChecksumAlgorithm::Crc32)
    }
}

/// A block's checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Hash)]
pub struct Checksum(pub u32);

/// Checksums of consecutive blocks, in order. Up to four are stored inline, so small requests need no allocation.
pub type Checksums = SmallVec<[Checksum; 4]>;

/// Returns a fresh CRC-32 hasher. Clones a cached one, because CPU feature detection costs as much as hashing a short
/// message.
#[inline]
pub fn crc32() -> crc32fast::Hasher {
    static EMPTY: LazyLock<crc32fast::Hasher> = LazyLock::new(crc32fast::Hasher::new);
    EMPTY.clone()
}

/// Computes the checksum of block number `volume_block` of `volume`. Panics unless `content` is exactly one block.
pub fn block_checksum(volume: VolumeId, volume_block: u64, content: &[u8]) -> Checksum {
    assert_eq!(content.len(), BLOCK_BYTES, "a checksum is of one block");
    let mut hasher = crc32();
    let mut place = [0; 16];
    place[..8].copy_from_slice(&volume.0.to_le_bytes());
    place[8..].copy_from_slice(&volume_block.to_le_bytes());
    hasher.update(&place);
    hasher.update(content);
    Checksum(hasher.finalize())
}

/// Computes the checksum of each block of `range`, in order.
pub fn range_checksums(volume: VolumeId, range: BlockRange, content: &[u8]) -> Checksums {
    assert_eq!(content.len(), range.bytes(), "content of {range}");
    let blocks = content.chunks_exact(BLOCK_BYTES).zip(0..);
    blocks
        .map(|(block, i)| block_checksum(volume, range.volume_block(i), block))
        .collect()
}

/// Hashes `numbers` to a nonzero value. The wrapping sum of such hashes serves as the digest of a set. Not
/// cryptographically secure.
pub fn element_hash(numbers: impl IntoIterator<Item = u64>) -> u64 {
    let round = |hash: u64, _| (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let step = |hash: u64, number| (0..3).fold(hash.wrapping_add(number), round);
    numbers.into_iter().fold(1, step).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_depends_on_block_location() {
        let content = [9; BLOCK_BYTES];
        let here = block_checksum(VolumeId(1), 5, &content);
        assert_ne!(here, block_checksum(VolumeId(1), 6, &content));
        assert_ne!(here, block_checksum(VolumeId(2), 5, &content));
        assert_eq!(here, block_checksum(VolumeId(1), 5, &content));
    }
}
