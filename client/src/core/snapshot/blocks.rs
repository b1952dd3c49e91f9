//! Blocks, lists and maps that are put together from several answers.

use bytes::Bytes;
use cairn_proto::block::{BlockState, Content};
use cairn_proto::ids::Version;
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::replication::{Listed, ReadOutcome};
use cairn_proto::units::BlockRange;

/// A block and its data.
#[derive(Clone, Debug)]
pub(super) struct Block {
    pub(super) state: BlockState,
    /// The whole buffer in which the data came. So neighbours can be joined again without a copy.
    buffer: Bytes,
    offset: usize,
}

impl Block {
    pub(super) fn without_data(content: Content) -> Block {
        Block {
            state: BlockState {
                content,
                version: Version::ZERO,
            },
            buffer: Bytes::new(),
            offset: 0,
        }
    }

    /// Whether the origin shows through. It does not show through a discard, which has a version.
    pub(super) fn is_unwritten(&self) -> bool {
        self.state == BlockState::ABSENT
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.state.content == Content::Damaged
    }

    /// Empty if the block has no data.
    pub(super) fn data(&self) -> &[u8] {
        self.buffer
            .get(self.offset..self.offset + BLOCK_BYTES)
            .unwrap_or_default()
    }
}

/// Gives each block its data.
pub(super) fn split(states: &[BlockState], buffers: &[Bytes]) -> Vec<Block> {
    let mut data = buffers
        .iter()
        .flat_map(|buffer| (0..buffer.len()).step_by(BLOCK_BYTES).map(|at| (buffer.clone(), at)));
    let block = |state: &BlockState| {
        let (buffer, offset) = match state.content {
            Content::Data(_) => data.next().unwrap_or_default(),
            _ => Default::default(),
        };
        Block {
            state: *state,
            buffer,
            offset,
        }
    };
    states.iter().map(block).collect()
}

/// The opposite of [`split`].
pub(super) fn join(blocks: &[Block]) -> ReadOutcome {
    let with_data: Vec<&Block> = blocks.iter().filter(|block| !block.state.content.is_hole()).collect();
    let runs = with_data.chunk_by(|a, b| std::ptr::eq(&*a.buffer, &*b.buffer) && a.offset + BLOCK_BYTES == b.offset);
    ReadOutcome {
        blocks: blocks.iter().map(|block| block.state).collect(),
        bytes: runs
            .map(|run| {
                run[0]
                    .buffer
                    .slice(run[0].offset..run[0].offset + run.len() * BLOCK_BYTES)
            })
            .collect(),
    }
}

/// The blocks from `start` to `end` in the chunk of `range`.
pub(super) fn between(range: BlockRange, start: u32, end: u32) -> BlockRange {
    BlockRange::new(range.chunk(), start, end - start).expect("some blocks within a chunk")
}

/// Counts of blocks that follow each other, and what they are.
pub(super) type Runs = Vec<(u32, Listed)>;

pub(super) fn push_run(runs: &mut Runs, count: u32, kind: Listed) {
    match runs.last_mut() {
        _ if count == 0 => {}
        Some((last, same)) if *same == kind => *last += count,
        _ => runs.push((count, kind)),
    }
}

/// Fills what `upper` does not list from `lower`. Behind the end of `lower` all is a hole.
pub(super) fn overlay(upper: &[(u32, Listed)], lower: &[(u32, Listed)]) -> Runs {
    let (mut runs, mut lower) = (Runs::new(), lower.iter().copied());
    let (mut left, mut below) = (0, Listed::Hole);
    for (mut count, kind) in upper.iter().copied() {
        while count > 0 {
            if left == 0 {
                (left, below) = lower.next().unwrap_or((count, Listed::Hole));
            }
            let both = count.min(left);
            push_run(&mut runs, both, if kind == Listed::Nothing { below } else { kind });
            (count, left) = (count - both, left - both);
        }
    }
    runs
}

/// The blocks of a chunk that may be written. It may name too many.
pub(super) struct ChunkMap(Box<[u64]>);

impl Default for ChunkMap {
    fn default() -> ChunkMap {
        ChunkMap(vec![0; BLOCKS_PER_CHUNK as usize / 64].into())
    }
}

impl ChunkMap {
    pub(super) fn add(&mut self, blocks: std::ops::Range<u32>) {
        blocks.for_each(|block| self.0[block as usize / 64] |= 1 << (block % 64));
    }

    /// Adds what a list of the whole chunk names.
    pub(super) fn add_listed(&mut self, runs: &[(u32, Listed)]) {
        let mut at = 0;
        for (count, kind) in runs {
            if *kind != Listed::Nothing {
                self.add(at..at + count);
            }
            at += count;
        }
    }

    pub(super) fn has_any(&self, range: BlockRange) -> bool {
        (range.start()..range.end()).any(|block| self.0[block as usize / 64] & (1 << (block % 64)) != 0)
    }
}
