//! The content of a modelled device. Guests write only zeroes, so their data takes no memory and is never copied.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

/// Size of [`ZEROES`], and so of the largest read or write of a guest.
pub(super) const ZEROES_BYTES: usize = 8 << 20;

/// The data of all writes of guests, and of all reads that find no stored block.
pub(super) static ZEROES: LazyLock<Bytes> = LazyLock::new(|| BlockBuf::zeroed(ZEROES_BYTES / BLOCK_BYTES).freeze());

/// Start of a record of the store's log. Only recovery reads records, and the model never restarts a store.
const RECORD_MAGIC: &[u8] = b"CAIRNREC";

/// The blocks of a device that are neither zeroes nor records of the log.
pub(super) struct HollowContent {
    stored: BTreeMap<u64, Bytes>,
    /// For each block, whether it was written and not discarded since.
    is_mapped: Vec<bool>,
    mapped_blocks: u64,
}

impl HollowContent {
    pub(super) fn new(blocks: u64) -> HollowContent {
        HollowContent {
            stored: BTreeMap::new(),
            is_mapped: vec![false; blocks as usize],
            mapped_blocks: 0,
        }
    }

    /// Returns the number of blocks that were written and not discarded since.
    pub(super) fn mapped_blocks(&self) -> u64 {
        self.mapped_blocks
    }

    pub(super) fn read(&self, places: Range<u64>) -> Bytes {
        let blocks = (places.end - places.start) as usize;
        let mut stored = self.stored.range(places.clone()).peekable();
        if stored.peek().is_none() && blocks * BLOCK_BYTES <= ZEROES_BYTES {
            return ZEROES.slice(..blocks * BLOCK_BYTES);
        }
        let mut buffer = BlockBuf::zeroed(blocks);
        for (place, block) in stored {
            buffer[(place - places.start) as usize * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(block);
        }
        buffer.freeze()
    }

    /// Writes `buffers` one after the other, which together cover `places`.
    pub(super) fn write(&mut self, places: Range<u64>, buffers: &[Bytes]) {
        self.erase(places.clone(), true);
        let mut start = places.start;
        for buffer in buffers {
            if !ZEROES.as_ptr_range().contains(&buffer.as_ptr()) && !buffer.starts_with(RECORD_MAGIC) {
                for (place, block) in (start..).zip(buffer.as_chunks::<BLOCK_BYTES>().0.iter()) {
                    if block != &ZEROES[..BLOCK_BYTES] {
                        self.stored.insert(place, buffer.slice_ref(block));
                    }
                }
            }
            start += (buffer.len() / BLOCK_BYTES) as u64;
        }
    }

    pub(super) fn discard(&mut self, places: Range<u64>) {
        self.erase(places, false);
    }

    fn erase(&mut self, places: Range<u64>, is_mapped: bool) {
        while let Some((&place, _)) = self.stored.range(places.clone()).next() {
            self.stored.remove(&place);
        }
        for flag in &mut self.is_mapped[places.start as usize..places.end as usize] {
            self.mapped_blocks = self.mapped_blocks + u64::from(is_mapped) - u64::from(*flag);
            *flag = is_mapped;
        }
    }
}
