//! Block ranges within a chunk, and human-readable byte sizes and timestamps.

use std::fmt;

mod parse;

pub use parse::{ParseByteSizeError, nearest_sizes};

use crate::ids::ChunkIndex;
use crate::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES};

/// A range of consecutive blocks within one chunk; never empty and never past the chunk's end. Ordered by chunk, then
/// start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BlockRange {
    chunk: ChunkIndex,
    start: u32,
    count: u32,
}

impl BlockRange {
    /// Creates a range of `count` blocks from `start`. `None` if it is empty or extends past the end of the chunk.
    pub fn new(chunk: ChunkIndex, start: u32, count: u32) -> Option<BlockRange> {
        let end = start.checked_add(count)?;
        (count > 0 && end <= BLOCKS_PER_CHUNK).then_some(BlockRange { chunk, start, count })
    }

    /// Returns the range that covers an entire chunk.
    pub fn full_chunk(chunk: ChunkIndex) -> BlockRange {
        BlockRange {
            chunk,
            start: 0,
            count: BLOCKS_PER_CHUNK,
        }
    }

    /// Returns the chunk's index within the volume.
    pub fn chunk(&self) -> ChunkIndex {
        self.chunk
    }

    /// Returns the offset of the first block within the chunk.
    pub fn start(&self) -> u32 {
        self.start
    }

    /// Returns the number of blocks; at least one.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the exclusive end offset within the chunk.
    pub fn end(&self) -> u32 {
        self.start + self.count
    }

    /// Returns the size of the range in bytes.
    pub fn bytes(&self) -> usize {
        self.count as usize * BLOCK_BYTES
    }

    /// Returns the volume-wide block number of the range's block `index`, as used in its checksum. Panics if `index` is
    /// outside the range.
    pub fn volume_block(&self, index: u32) -> u64 {
        assert!(index < self.count, "block {index} of a run of {}", self.count);
        u64::from(self.chunk.0) * u64::from(BLOCKS_PER_CHUNK) + u64::from(self.start + index)
    }

    /// Returns true if the two ranges have a block in common.
    #[inline]
    pub fn overlaps(&self, other: &BlockRange) -> bool {
        self.chunk == other.chunk && self.start < other.end() && other.start < self.end()
    }

    /// Returns the blocks that are in both ranges, if any.
    pub fn intersection(&self, other: &BlockRange) -> Option<BlockRange> {
        if !self.overlaps(other) {
            return None;
        }
        let start = self.start.max(other.start);
        BlockRange::new(self.chunk, start, self.end().min(other.end()) - start)
    }
}

impl fmt::Display for BlockRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}+{}", self.chunk, self.start, self.count)
    }
}

/// A byte count with a human-readable text form: `512M`, `1Gi`, `1.5GiB`, `4096`, `1e9`. All units are powers of 1024.
/// Parsing never rounds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ByteSize(pub u64);

impl ByteSize {
    /// Returns the number of chunks in a volume of this size.
    pub fn chunks(self) -> u64 {
        self.0.div_ceil(CHUNK_BYTES)
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [(&str, u32); 5] = [("PiB", 50), ("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
        for (unit, shift) in UNITS {
            let one = 1u64 << shift;
            if self.0 >= one {
                return if self.0.is_multiple_of(one) {
                    write!(f, "{} {unit}", self.0 / one)
                } else {
                    write!(f, "{:.1} {unit}", self.0 as f64 / one as f64)
                };
            }
        }
        write!(f, "{} B", self.0)
    }
}

/// Formats a Unix time in milliseconds as UTC, to the second: `2026-11-21 16:04:25Z`.
pub fn utc(unix_ms: u64) -> String {
    // Clamp, because RFC 3339 ends with the year 9999 and a wrong clock may give any value.
    let seconds = (unix_ms / 1000).min(253_402_300_799);
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
    humantime::format_rfc3339_seconds(time).to_string().replace('T', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_range_must_be_non_empty_and_within_one_chunk() {
        let chunk = ChunkIndex(3);
        assert!(BlockRange::new(chunk, 0, 0).is_none());
        assert!(BlockRange::new(chunk, BLOCKS_PER_CHUNK, 1).is_none());
        assert!(BlockRange::new(chunk, u32::MAX, 2).is_none());
        assert_eq!(
            BlockRange::new(chunk, 0, BLOCKS_PER_CHUNK),
            Some(BlockRange::full_chunk(chunk))
        );
        let range = BlockRange::new(chunk, 5, 2).unwrap();
        assert_eq!(range.volume_block(1), 3 * 16384 + 6);
    }

    #[test]
    fn ranges_overlap_only_where_they_share_blocks() {
        let range = |chunk, start, count| BlockRange::new(ChunkIndex(chunk), start, count).unwrap();
        assert!(!range(0, 0, 4).overlaps(&range(0, 4, 4)));
        assert!(!range(0, 0, 4).overlaps(&range(1, 0, 4)));
        assert_eq!(range(0, 2, 4).intersection(&range(0, 4, 9)), Some(range(0, 4, 2)));
    }

    #[test]
    fn human_readable_sizes_are_parsed() {
        for (text, bytes) in [
            ("4096", 4096),
            ("512M", 512 << 20),
            ("10GiB", 10 << 30),
            ("1 TiB", 1 << 40),
            ("0", 0),
            ("1Gi", 1 << 30),
            ("1.5GiB", 3 << 29),
            ("+.5Ki", 512),
            ("1.50000000000000000000000000000000000000000k", 1536),
            ("1Ei", 1 << 60),
            ("1E", 1 << 60),
            ("1E9", 1_000_000_000),
            ("1.28e+5", 128_000),
            ("5120e-1", 512),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
        for text in [
            "",
            "G",
            "-1",
            ".",
            "1.2.3G",
            "1,5G",
            "1i",
            "1ib",
            "1é",
            "1e99",
            "1e3G",
            "16Ei",
            "0.5",
            "1X",
            "99999999999P",
            "18446744073709551616",
        ] {
            assert!(text.parse::<ByteSize>().is_err(), "{text}");
        }
        let inexact = "1.1Gi".parse::<ByteSize>().unwrap_err().to_string();
        assert!(inexact.ends_with("1181115904 or 1181116416"), "{inexact}");
        assert_eq!(nearest_sizes(100), "512");
        assert_eq!(ByteSize(10 << 30).to_string(), "10 GiB");
        assert_eq!(ByteSize(1536).to_string(), "1.5 KiB");
    }
}
