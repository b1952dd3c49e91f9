//! Compare and write: reads a block, and writes part of it only if that part has the expected content (rule NV7).
//!
//! Invariant: a write is sent only after a comparison under the same attachment, and the block was locked in between.
//! So an operation that is repeated, after a new attachment or a wait for free space, compares again.

use cairn_proto::limits::BLOCK_BYTES;

use super::api::{Comparison, VolumeError};
use super::assemble::with_old_blocks;
use super::piece::AccessKind;
use super::{PieceKey, VolumeLayer};

/// The state of an admitted compare-and-write operation.
#[derive(Clone, Debug)]
pub(super) struct ConditionalWrite {
    pub(super) request: Comparison,
    /// Whether the write was sent, and the block has been locked ever since.
    pub(super) was_sent: bool,
    pub(super) is_mismatch: bool,
}

impl ConditionalWrite {
    pub(super) fn new(request: Comparison) -> ConditionalWrite {
        ConditionalWrite {
            request,
            was_sent: false,
            is_mismatch: false,
        }
    }
}

impl Comparison {
    pub(super) fn check(&self) -> Result<(), VolumeError> {
        let room = BLOCK_BYTES - (self.offset % BLOCK_BYTES as u64) as usize;
        match (1..=room).contains(&self.data.len()) && self.expected.len() == self.data.len() {
            true => Ok(()),
            false => Err(VolumeError::Invalid(
                "a compare-and-write request must have two buffers of equal length, within one block of 4 KiB",
            )),
        }
    }
}

impl VolumeLayer {
    /// Returns whether the piece `key`, which has read its blocks, may write. Only a compare-and-write may not.
    pub(super) fn passes_comparison(&mut self, key: PieceKey) -> bool {
        let piece = &self.pieces[key.0];
        let AccessKind::CompareAndWrite(write) = &mut self.ops[piece.op.0].work else {
            return true;
        };
        let partial = piece.partial.as_ref().expect("the block was read");
        let block = with_old_blocks(piece.span.blocks(), &partial.before);
        let found = &block[piece.span.head()..][..write.request.data.len()];
        // An operation is repeated only if no other client has had the volume, so the new content can only be its own.
        // A mismatch would make the host believe that it has lost a lock which it holds.
        let has_landed = write.was_sent && write.request.data == found;
        write.is_mismatch = write.request.expected != found && !has_landed;
        // A write that has landed is not sent again: full devices could refuse it, and its next comparison would fail.
        write.was_sent = !write.is_mismatch && !has_landed;
        write.was_sent
    }
}
