//! The pack object, which holds block data: a sequence of frames (groups of blocks compressed together), followed by an
//! index.

use bytes::Bytes;
use cairn_proto::codec::{Put, Reader};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};

use super::key::StoreKey;
use super::seal::{Kind, ObjectKey, ObjectShape, SealedBytes, Sealer, compress, decompress};
use super::{FormatResult, Record, ensure, put_pairs, take_pairs, volume_block};
use crate::limits::{FRAME_BLOCKS_MAX, PACK_BLOCKS_MAX, PACK_BYTES_MAX};

/// A group of blocks from one chunk, in ascending order, that are compressed and encrypted together.
#[derive(Default)]
pub(crate) struct Frame {
    pub(crate) chunk: u32,
    pub(crate) blocks: Vec<u32>,
    pub(crate) data: Vec<u8>,
}

impl Frame {
    pub(crate) fn open(pack: &SealedBytes, offset: u32) -> FormatResult<Frame> {
        Frame::decode(&decompress(&pack.open(Kind::Frame, offset)?)?)
    }

    /// Iterates over the frame's blocks, yielding each block's index in the volume and its data.
    pub(crate) fn contents(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.blocks
            .iter()
            .map(|block| volume_block(self.chunk, *block))
            .zip(self.data.chunks(BLOCK_BYTES))
    }
}

impl Record for Frame {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(self.chunk);
        out.put_u32(self.blocks.len() as u32);
        self.blocks.iter().for_each(|block| out.put_u16(*block as u16));
        out.put_bytes(&self.data);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        let chunk = input.u32()?;
        let count = input.count("blocks", FRAME_BLOCKS_MAX)?;
        let blocks: Vec<u32> = (0..count)
            .map(|_| input.u16().map(u32::from))
            .collect::<Result<_, _>>()?;
        ensure(blocks.is_sorted_by(|a, b| a < b), "blocks")?;
        ensure(blocks.last().is_some_and(|last| *last < BLOCKS_PER_CHUNK), "blocks")?;
        let data = input.bytes(count * BLOCK_BYTES)?.to_vec();
        Ok(Frame { chunk, blocks, data })
    }
}

/// The index at the end of a backup's data object. Lists the hash of each block and the byte offset of each compressed
/// group of blocks. Blocks are identified by their index in the volume.
#[derive(PartialEq, Eq, Default)]
pub(crate) struct PackIndex {
    /// For each block in the pack (data object), its index in the volume and its hash, in ascending block order.
    pub(crate) hashes: Vec<(u64, u64)>,
    /// For each frame (group of blocks compressed together), the volume index of its first block and the frame's byte
    /// offset in the pack object.
    pub(crate) frames: Vec<(u64, u32)>,
}

impl PackIndex {
    pub(crate) fn hash_of(&self, block: u64) -> Option<u64> {
        let at = self.hashes.binary_search_by_key(&block, |(block, _)| *block).ok()?;
        Some(self.hashes[at].1)
    }

    fn add(&mut self, frame: &Frame, offset: u32, key: &StoreKey) {
        self.frames.push((volume_block(frame.chunk, frame.blocks[0]), offset));
        self.hashes
            .extend(frame.contents().map(|(block, data)| (block, key.hash(data))));
    }
}

impl Record for PackIndex {
    fn put(&self, out: &mut Vec<u8>) {
        put_pairs(out, self.hashes.iter().map(|(block, hash)| (block, hash)));
        put_pairs(out, self.frames.iter().map(|(block, offset)| (block, offset)));
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        let hashes = take_pairs(input, "hashes", PACK_BLOCKS_MAX)?;
        let frames: Vec<(u64, u32)> = take_pairs(input, "frames", PACK_BLOCKS_MAX)?;
        ensure(frames.is_sorted_by(|a, b| a.1 < b.1), "frames")?;
        Ok(PackIndex { hashes, frames })
    }
}

/// Verifies a complete data object of a backup: decrypts all its blocks, and checks them against the hashes in the
/// object's index.
pub(crate) fn check(pack: &SealedBytes, key: &StoreKey) -> FormatResult<()> {
    let index = pack.decode_last::<PackIndex>(Kind::PackIndex)?;
    let mut found = PackIndex::default();
    for (_, offset) in &index.frames {
        found.add(&Frame::open(pack, *offset)?, *offset, key);
    }
    ensure(found == index, "hashes")
}

/// Returns the byte offset of every compressed group of blocks in a complete data object. If the object's index is
/// damaged, finds the groups by following their length fields.
pub(crate) fn frame_offsets(pack: &SealedBytes, shape: ObjectShape) -> Vec<u32> {
    match pack.decode_last::<PackIndex>(Kind::PackIndex) {
        Ok(index) => index.frames.iter().map(|(_, offset)| *offset).collect(),
        Err(_) => std::iter::successors(Some(0), |offset| pack.part_end(*offset))
            .take_while(|offset| *offset < shape.index_offset)
            .take(PACK_BLOCKS_MAX)
            .collect(),
    }
}

/// Builder for a pack, the object that holds a backup's block data. Blocks must be added in ascending order.
pub(crate) struct PackWriter<'a> {
    key: &'a StoreKey,
    sealer: Sealer,
    index: PackIndex,
    frame: Frame,
}

impl<'a> PackWriter<'a> {
    pub(crate) fn new(key: &'a StoreKey, object: ObjectKey) -> Self {
        PackWriter {
            key,
            sealer: Sealer::new(object),
            index: PackIndex::default(),
            frame: Frame::default(),
        }
    }

    pub(crate) fn blocks(&self) -> usize {
        self.index.hashes.len() + self.frame.blocks.len()
    }

    /// Returns whether one more block might exceed the pack object's limit on size or block count. The size estimate
    /// includes the buffered blocks and the trailing index, and assumes no compression.
    pub(crate) fn is_full(&self) -> bool {
        let rest = (FRAME_BLOCKS_MAX + 2) * BLOCK_BYTES + 30 * self.blocks();
        self.blocks() == PACK_BLOCKS_MAX || self.sealer.offset() as usize + rest > PACK_BYTES_MAX
    }

    pub(crate) fn add(&mut self, chunk: u32, block: u32, data: &[u8]) {
        if self.frame.chunk != chunk || self.frame.blocks.len() == FRAME_BLOCKS_MAX {
            self.end_frame();
        }
        self.frame.chunk = chunk;
        self.frame.blocks.push(block);
        self.frame.data.extend_from_slice(data);
    }

    fn end_frame(&mut self) {
        if !self.frame.blocks.is_empty() {
            let offset = self.sealer.add(Kind::Frame, &compress(&self.frame.encode()));
            self.index.add(&self.frame, offset, self.key);
            self.frame.blocks.clear();
            self.frame.data.clear();
        }
    }

    pub(crate) fn finish(mut self) -> (Bytes, ObjectShape) {
        self.end_frame();
        let index_offset = self.sealer.offset();
        let bytes = self.sealer.finish(Kind::PackIndex, &self.index);
        assert!(bytes.len() <= PACK_BYTES_MAX, "a pack of {} bytes", bytes.len());
        let length = bytes.len() as u32;
        (bytes, ObjectShape { length, index_offset })
    }
}
