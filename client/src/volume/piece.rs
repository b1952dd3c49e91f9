//! Splits an operation into pieces, each of which lies in one chunk and fits in one message.

use bytes::Bytes;
use cairn_proto::ids::{ChunkIndex, Version};
use cairn_proto::limits::{BLOCK_BYTES, CHUNK_BYTES, FRAME_DATA_BYTES_MAX};
use cairn_proto::units::BlockRange;

use super::compare::ConditionalWrite;

/// The kind of access that an operation performs on its byte range.
#[derive(Clone, Debug)]
pub(super) enum AccessKind {
    Read,
    /// A write, with the data of the whole operation.
    Write(Bytes),
    CompareAndWrite(Box<ConditionalWrite>),
    Zero,
    Discard,
    Status,
    /// A query for the blocks written after this position in the volume's sequence of writes.
    Changes(Version),
}

/// A byte range that lies within one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Span {
    /// Byte offset from the start of the volume.
    pub(super) offset: u64,
    pub(super) length: u64,
}

impl Span {
    pub(super) fn end(&self) -> u64 {
        self.offset + self.length
    }

    /// Returns the byte range from the start of this one up to the offset `end`.
    pub(super) fn extended_to(&self, end: u64) -> Span {
        Span {
            offset: self.offset,
            length: end - self.offset,
        }
    }

    /// Returns the number of bytes by which this byte range overlaps `other`.
    pub(super) fn common_bytes(&self, other: Span) -> u64 {
        self.end()
            .min(other.end())
            .saturating_sub(self.offset.max(other.offset))
    }

    pub(super) fn overlaps(&self, other: Span) -> bool {
        self.common_bytes(other) > 0
    }

    /// Returns the range of blocks that this byte range overlaps.
    pub(super) fn blocks(&self) -> BlockRange {
        let chunk = self.offset / CHUNK_BYTES;
        let first = (self.offset % CHUNK_BYTES) / BLOCK_BYTES as u64;
        let end = ((self.end() - 1) % CHUNK_BYTES) / BLOCK_BYTES as u64 + 1;
        let chunk = ChunkIndex(u32::try_from(chunk).expect("a volume has fewer chunks"));
        BlockRange::new(chunk, first as u32, (end - first) as u32).expect("a span lies within its chunk")
    }

    /// Returns the number of bytes between the start of this byte range's first block and the start of the range.
    pub(super) fn head(&self) -> usize {
        (self.offset % BLOCK_BYTES as u64) as usize
    }

    /// Returns the number of bytes between the end of this byte range and the end of its last block.
    pub(super) fn tail(&self) -> usize {
        (self.end().next_multiple_of(BLOCK_BYTES as u64) - self.end()) as usize
    }

    /// Returns the blocks at the ends of this byte range that it covers only partly.
    pub(super) fn partial_blocks(&self) -> Vec<BlockRange> {
        let blocks = self.blocks();
        let one = |block| BlockRange::new(blocks.chunk(), block, 1).expect("within the chunk");
        let mut partial = Vec::new();
        if self.head() > 0 {
            partial.push(one(blocks.start()));
        }
        if self.tail() > 0 && (self.head() == 0 || blocks.count() > 1) {
            partial.push(one(blocks.end() - 1));
        }
        partial
    }
}

impl AccessKind {
    /// Whether a piece is ordered with the overlapping ones. A list of changes is not, because it may wait for a whole
    /// comparison of the replicas, and writes must not wait behind it.
    pub(super) fn needs_lock(&self) -> bool {
        !matches!(self, AccessKind::Changes(_))
    }

    /// Returns whether the access modifies the volume.
    pub(super) fn writes(&self) -> bool {
        matches!(
            self,
            AccessKind::Write(_) | AccessKind::CompareAndWrite(_) | AccessKind::Zero | AccessKind::Discard
        )
    }

    /// Returns the byte range of an operation's next piece: the longest prefix of the remaining range `offset..end`
    /// that lies in one chunk and can be sent as one request.
    pub(super) fn next_span(&self, offset: u64, end: u64) -> Span {
        let chunk_end = (offset / CHUNK_BYTES + 1) * CHUNK_BYTES;
        let limit = end.min(chunk_end);
        let block = BLOCK_BYTES as u64;
        let until = match self {
            AccessKind::Read | AccessKind::Write(_) => limit.min(offset / block * block + FRAME_DATA_BYTES_MAX as u64),
            AccessKind::CompareAndWrite(_) | AccessKind::Status | AccessKind::Changes(_) => limit,
            // Whole blocks are zeroed as one run. Partial blocks at the ends become separate pieces, which need a
            // merge.
            AccessKind::Zero | AccessKind::Discard => {
                let aligned = offset.next_multiple_of(block);
                if aligned > offset {
                    limit.min(aligned)
                } else if limit / block * block > offset {
                    limit / block * block
                } else {
                    limit
                }
            }
        };
        Span {
            offset,
            length: until - offset,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn spans(work: &AccessKind, offset: u64, length: u64) -> Vec<Span> {
        let mut at = offset;
        let end = offset + length;
        let mut spans = Vec::new();
        while at < end {
            let span = work.next_span(at, end);
            assert_eq!(span.offset, at);
            assert!(span.length > 0);
            at = span.end();
            spans.push(span);
        }
        spans
    }

    #[test]
    fn chunk_discard_is_one_piece_and_unaligned_ends_are_separate() {
        assert_eq!(spans(&AccessKind::Discard, 0, 3 * CHUNK_BYTES).len(), 3);
        let ragged = spans(&AccessKind::Discard, 512, CHUNK_BYTES);
        let lengths: Vec<u64> = ragged.iter().map(|span| span.length).collect();
        assert_eq!(lengths, [3584, CHUNK_BYTES - 4096, 512]);
        assert_eq!(ragged[0].partial_blocks(), [ragged[0].blocks()]);
        assert!(ragged[1].partial_blocks().is_empty());
    }

    proptest! {
        #[test]
        fn pieces_cover_the_request_and_respect_the_frame_size_limit(
            sector in 0u64..400_000, sectors in 1u64..20_000, kind in 0..3
        ) {
            let work = [AccessKind::Read, AccessKind::Zero, AccessKind::Status][kind as usize].clone();
            let offset = sector * 512;
            let length = sectors * 512;
            let spans = spans(&work, offset, length);
            prop_assert_eq!(spans.iter().map(|span| span.length).sum::<u64>(), length);
            for span in spans {
                let blocks = span.blocks();
                prop_assert_eq!(span.head() + span.length as usize + span.tail(), blocks.bytes());
                prop_assert!(kind != 0 || blocks.bytes() <= FRAME_DATA_BYTES_MAX);
                prop_assert!(kind != 1 || span.partial_blocks().is_empty() || blocks.count() == 1);
            }
        }
    }
}
