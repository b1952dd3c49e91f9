//! The codec of compressed blocks, and the jobs that let other threads run it (rule CP5).
//!
//! Each block is compressed alone into one zstd *frame* (RFC 8878), so a small read decodes only what it returns.

use std::cell::RefCell;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::checksum::{Checksum, block_checksum};
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::ReadData;
use zstd::bulk::{Compressor, Decompressor};

use crate::store::limits::FRAME_BYTES_MAX;
use crate::store::read::ReadKey;

/// On single blocks, level 3 gains 2 % over this level and takes 40 % longer.
const ZSTD_LEVEL: i32 = 1;

thread_local! {
    // Creating a context costs more than coding a block. No output depends on a context's earlier use.
    static COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(ZSTD_LEVEL).expect("the level is valid"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Compresses one block. Returns `None` if the frame would exceed [`FRAME_BYTES_MAX`].
pub(crate) fn compress(block: &[u8]) -> Option<Bytes> {
    let frame = COMPRESSOR.with_borrow_mut(|codec| codec.compress(block)).ok()?;
    (frame.len() <= FRAME_BYTES_MAX).then(|| frame.into())
}

/// Decodes `frame` into `block`. Returns `false` if the frame is malformed or does not fill `block` exactly. No memory
/// is allocated according to the sizes that the frame claims.
pub(crate) fn decompress(frame: &[u8], block: &mut [u8]) -> bool {
    let decoded = DECOMPRESSOR.with_borrow_mut(|codec| codec.decompress_to_buffer(frame, block));
    decoded.is_ok_and(|bytes| bytes == block.len())
}

/// A compressed block, with the checksum that its decoded content must have.
#[derive(Debug)]
pub(crate) struct EncodedBlock {
    /// The zstd frame, or `None` if its container is unreadable or malformed.
    pub(crate) frame: Option<Bytes>,
    pub(crate) volume: VolumeId,
    pub(crate) volume_block: u64,
    pub(crate) checksum: Checksum,
}

impl EncodedBlock {
    /// Decodes the block into `out`, and returns whether the content matches the checksum.
    fn decode_into(&self, out: &mut [u8]) -> bool {
        self.frame.as_ref().is_some_and(|frame| decompress(frame, out))
            && block_checksum(self.volume, self.volume_block, out) == self.checksum
    }

    /// Whether the block decodes to content that matches the checksum.
    pub(crate) fn is_intact(&self) -> bool {
        self.decode_into(&mut [0; BLOCK_BYTES])
    }
}

/// The component of the store that waits for a codec job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CodecUser {
    Read(ReadKey),
    Scrub,
    Compression,
}

/// Input of the codec: at most 256 blocks.
#[derive(Debug)]
pub(crate) enum CodecInput {
    /// Compress these raw blocks, each given with its slot in the index page.
    Compress(Vec<(u8, Bytes)>),
    /// Decode these blocks into the buffer, which has one block for each.
    Decode(Vec<EncodedBlock>, BlockBuf),
    /// Decode these blocks only to check them.
    Verify(Vec<EncodedBlock>),
    /// Hash these raw blocks, so that the device's thread can verify them without touching the data.
    Hash(ReadData),
}

/// Output of the codec, in the order of the input.
#[derive(Debug)]
pub(crate) enum CodecOutput {
    /// The slot and frame of each block. An incompressible block has no frame.
    Compressed(Vec<(u8, Option<Bytes>)>),
    /// Whether each block is intact, and the content of all. The content of a damaged block is undefined.
    Decoded(Vec<bool>, Bytes),
    /// Whether each block is intact.
    Verified(Vec<bool>),
    /// The raw blocks, which now have their hashes.
    Hashed(ReadData),
}

impl CodecInput {
    pub(crate) fn run(self) -> CodecOutput {
        match self {
            CodecInput::Compress(blocks) => {
                CodecOutput::Compressed(blocks.iter().map(|(slot, block)| (*slot, compress(block))).collect())
            }
            CodecInput::Decode(blocks, mut content) => {
                let pairs = blocks.iter().zip(content.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut());
                let intact = pairs.map(|(block, out)| block.decode_into(out)).collect();
                CodecOutput::Decoded(intact, content.freeze())
            }
            CodecInput::Verify(blocks) => CodecOutput::Verified(blocks.iter().map(EncodedBlock::is_intact).collect()),
            CodecInput::Hash(mut data) => {
                data.hash_in_advance();
                CodecOutput::Hashed(data)
            }
        }
    }
}

/// Compression, decompression or hashing of up to 1 MiB, which takes up to a few milliseconds and may run on any
/// thread.
#[derive(Debug)]
pub struct CodecJob {
    pub(crate) user: CodecUser,
    pub(crate) input: CodecInput,
}

impl CodecJob {
    /// Whether a read request waits for this job. Other jobs are background work.
    pub fn serves_read(&self) -> bool {
        matches!(self.user, CodecUser::Read(_))
    }

    /// Returns the blocks that the job decompresses for a read request, each as its volume and its number in that
    /// volume. The simulator uses them to tell which operations wait for the job.
    #[cfg(any(test, debug_assertions, feature = "testing"))]
    pub fn decompressed_blocks(&self) -> Vec<(VolumeId, u64)> {
        match &self.input {
            CodecInput::Decode(blocks, _) if self.serves_read() => {
                blocks.iter().map(|it| (it.volume, it.volume_block)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Runs the job. Pass the result to [`Store::handle_codec`](super::Store::handle_codec) of the same store.
    pub fn run(self) -> CodecResult {
        CodecResult {
            user: self.user,
            output: self.input.run(),
        }
    }
}

/// The outcome of a [`CodecJob`].
#[derive(Debug)]
pub struct CodecResult {
    pub(crate) user: CodecUser,
    pub(crate) output: CodecOutput,
}

#[cfg(any(test, debug_assertions, feature = "testing"))]
impl CodecResult {
    /// Flips one bit of a compressed frame, chosen by `noise`, as a faulty codec might. Leaves other results unchanged.
    pub fn corrupt(&mut self, noise: u64) {
        let CodecOutput::Compressed(blocks) = &mut self.output else {
            return;
        };
        let mut frames: Vec<&mut Bytes> = blocks.iter_mut().filter_map(|(_, frame)| frame.as_mut()).collect();
        if let Some(chosen) = (noise as usize).checked_rem(frames.len()) {
            let mut frame = frames[chosen].to_vec();
            let bit = (noise >> 8) as usize % (frame.len() * 8);
            frame[bit / 8] ^= 1 << (bit % 8);
            *frames[chosen] = frame.into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_must_decode_to_exactly_one_block() {
        for bytes in [0, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 1 << 20] {
            let frame = compress(&vec![7; bytes]).unwrap();
            assert_eq!(
                decompress(&frame, &mut [0; BLOCK_BYTES]),
                bytes == BLOCK_BYTES,
                "{bytes} bytes"
            );
        }
    }
}
