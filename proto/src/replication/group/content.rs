//! Combines read responses from several members into content that is rewritten under a new version: to make a read's
//! result final while the replicas may still disagree (rule 70), or to undo a write that failed for lack of space (rule
//! 40).

use bytes::Bytes;

use super::flatten::{covered, of_origin, within_origin};
use super::write::block_of;
use crate::block::{BlockState, Content};
use crate::buffer::BlockBuf;
use crate::checksum::Checksum;
use crate::limits::BLOCK_BYTES;
use crate::message::{ReadResponse, WriteData};
use crate::replication::api::ReadOutcome;
use crate::replication::attachment::context::Context;
use crate::replication::lineage::OriginBlocks;
use crate::units::BlockRange;

/// Merged responses of several replicas to one read: for each block of the range, the most recently written state
/// received so far.
#[derive(Default)]
pub(super) struct MergedReads(Vec<NewestBlock>);

/// The most recently written state of one block, among the responses of several replicas to a read.
pub(super) struct NewestBlock {
    pub(super) state: BlockState,
    /// The block's content; empty unless its state is `Data`.
    bytes: Bytes,
    /// True if all responses reported the same state for this block.
    pub(super) is_agreed: bool,
}

impl MergedReads {
    /// Merges in a read response whose checksums have been verified.
    pub(super) fn add(&mut self, response: &ReadResponse) {
        let mut data = 0..;
        for (i, state) in response.blocks.iter().copied().enumerate() {
            let bytes = match state.content {
                Content::Data(_) => data.next().and_then(|index| block_of(&response.bytes, index)),
                _ => None,
            };
            let bytes = bytes.unwrap_or_default();
            let is_agreed = true;
            let Some(known) = self.0.get_mut(i) else {
                self.0.push(NewestBlock {
                    state,
                    bytes,
                    is_agreed,
                });
                continue;
            };
            known.is_agreed &= state == known.state;
            let rank = |state: BlockState| (state.version, state.content != Content::Damaged);
            if rank(state) > rank(known.state) {
                (known.state, known.bytes) = (state, bytes);
            }
        }
    }

    /// Returns true if the latest data of some block is unreadable on every replica that responded.
    pub(super) fn has_damage(&self) -> bool {
        self.0.iter().any(|block| block.state.content == Content::Damaged)
    }

    /// Iterates over the newest state of each block.
    pub(super) fn states(&self) -> impl Iterator<Item = BlockState> {
        self.0.iter().map(|block| block.state)
    }

    pub(super) fn outcome(&self) -> ReadOutcome {
        outcome(&self.0)
    }

    /// Returns the content of the blocks of `range` that `is_wanted` selects for rewriting.
    pub(super) fn content(&self, range: BlockRange, is_wanted: impl Fn(&NewestBlock) -> bool) -> OldContent {
        let mut content = OldContent::default();
        let mut start = range.start();
        for run in self.0.chunk_by(|a, b| is_wanted(a) == is_wanted(b)) {
            let part = BlockRange::new(range.chunk(), start, run.len() as u32).expect("a part of the range");
            start = part.end();
            if is_wanted(&run[0]) {
                let ReadOutcome { blocks, bytes } = outcome(run);
                content.add(part, &blocks, &bytes);
            }
        }
        content
    }
}

fn outcome(blocks: &[NewestBlock]) -> ReadOutcome {
    let data = blocks.iter().filter(|block| !block.bytes.is_empty());
    ReadOutcome {
        blocks: blocks.iter().map(|block| block.state).collect(),
        bytes: data.map(|block| block.bytes.clone()).collect(),
    }
}

/// Existing block content that is to be written again as new writes, to make the replicas agree on it or to undo a
/// failed write. Stored as extents with one write each; `None` marks an extent that was never written.
///
/// In a clone, such an extent is first read from the parent snapshot. Rewriting it as a discard would be wrong, because
/// copying the parent into the clone later (flattening) would then leave the blocks absent.
#[derive(Default)]
pub(super) struct OldContent {
    parts: Vec<(BlockRange, Option<WriteData>)>,
}

impl OldContent {
    /// Adds the blocks of `range`, none of which may be damaged. `bytes` holds the content of the data blocks.
    fn add(&mut self, range: BlockRange, blocks: &[BlockState], bytes: &[Bytes]) {
        let kind = |block: &BlockState| (std::mem::discriminant(&block.content), *block == BlockState::ABSENT);
        let mut start = range.start();
        let mut data_before = 0;
        for run in blocks.chunk_by(|a, b| kind(a) == kind(b)) {
            let data = match run[0].content {
                Content::Absent => WriteData::Discard,
                Content::Zero => WriteData::Zero,
                Content::Data(_) | Content::Damaged => {
                    let mut buffer = BlockBuf::zeroed(run.len());
                    for place in buffer.as_chunks_mut::<BLOCK_BYTES>().0 {
                        place.copy_from_slice(&block_of(bytes, data_before).expect("as many as the states say"));
                        data_before += 1;
                    }
                    WriteData::Data {
                        bytes: buffer.freeze(),
                        checksums: run.iter().map(checksum_of).collect(),
                    }
                }
            };
            let part = BlockRange::new(range.chunk(), start, run.len() as u32).expect("a part of a range");
            self.parts.push((part, (run[0] != BlockState::ABSENT).then_some(data)));
            start = part.end();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the next never-written range whose content must be read from the clone's parent snapshot before it can
    /// be rewritten, if any.
    pub(super) fn next_origin_range(&self, cx: &Context) -> Option<BlockRange> {
        let mut unwritten = self.parts.iter().filter(|(_, data)| data.is_none());
        unwritten.find_map(|(range, _)| within_origin(cx, *range))
    }

    /// Fills in `blocks` read from the clone's parent snapshot. They cover a prefix of `wanted`, a range returned by
    /// [`next_origin_range`](Self::next_origin_range).
    pub(super) fn take_origin(&mut self, wanted: BlockRange, blocks: OriginBlocks) {
        let place = self.parts.iter().position(|(part, _)| part.overlaps(&wanted));
        let (part, _) = self.parts.swap_remove(place.expect("it was wanted"));
        let range = covered(part, &blocks);
        let rest = BlockRange::new(part.chunk(), range.end(), part.end() - range.end());
        self.parts.extend(rest.map(|rest| (rest, None)));
        match blocks {
            OriginBlocks::Zeroes(_) => self.parts.push((range, Some(WriteData::Zero))),
            OriginBlocks::Read(read) => {
                let blocks: Vec<BlockState> = read.blocks.iter().map(of_origin).collect();
                self.add(range, &blocks, &read.bytes);
            }
        }
    }

    /// Converts the existing block content into the writes that store it again. For a clone, call only when nothing
    /// more must be read from its parent snapshot.
    pub(super) fn into_writes(self) -> impl ExactSizeIterator<Item = (BlockRange, WriteData)> {
        let write = |(range, data): (BlockRange, Option<WriteData>)| (range, data.unwrap_or(WriteData::Discard));
        self.parts.into_iter().map(write)
    }
}

fn checksum_of(block: &BlockState) -> Checksum {
    match block.content {
        Content::Data(checksum) => checksum,
        _ => unreachable!("damaged blocks are not written again"),
    }
}
