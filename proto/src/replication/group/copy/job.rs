//! State of one in-flight copy to a member.

use crate::ids::Layer;
use crate::replication::group::Slot;
use crate::units::BlockRange;

/// An in-flight copy to a member, or an in-flight scan for holes (absent or zero blocks) in a range that the member
/// lacks.
pub(crate) struct CopyJob {
    pub(crate) layer: Layer,
    pub(crate) range: BlockRange,
    pub(crate) source: Slot,
    /// True if this job copies nothing, and only lists the range on the source to find its absent or zero blocks.
    pub(crate) is_hole_scan: bool,
    /// True if the target fetches the blocks directly from the source.
    pub(crate) is_fetch: bool,
    /// True if the target was copying directly from a source that has since disconnected or left, and so may have lost
    /// writes. The blocks then count as missing regardless of the response (rule 42).
    pub(crate) abandoned: bool,
    /// Bitmap of the blocks that guest writes have made durable on the target since the job started.
    superseded: Vec<u64>,
}

impl CopyJob {
    pub(crate) fn new(layer: Layer, range: BlockRange, source: Slot) -> CopyJob {
        CopyJob {
            layer,
            range,
            source,
            is_hole_scan: false,
            is_fetch: false,
            abandoned: false,
            superseded: vec![0; range.count().div_ceil(64) as usize],
        }
    }

    /// Records that a write of these blocks is durable on the target, so that they don't become dirty again if the copy
    /// fails.
    pub(crate) fn supersede(&mut self, layer: Layer, range: BlockRange) {
        if layer != self.layer {
            return;
        }
        if let Some(part) = self.range.intersection(&range) {
            for block in part.start() - self.range.start()..part.end() - self.range.start() {
                self.superseded[(block / 64) as usize] |= 1 << (block % 64);
            }
        }
    }

    fn is_superseded(&self, block: u32) -> bool {
        let block = block - self.range.start();
        self.superseded[(block / 64) as usize] >> (block % 64) & 1 != 0
    }

    /// Returns the extents of `part` that the target still lacks if the copy fails.
    pub(crate) fn lacking(&self, part: BlockRange) -> Vec<BlockRange> {
        self.runs(part, false)
    }

    /// Returns the extents of `part` that guest writes have brought up to date on the target since the copy started.
    pub(crate) fn written(&self, part: BlockRange) -> Vec<BlockRange> {
        self.runs(part, true)
    }

    fn runs(&self, part: BlockRange, superseded: bool) -> Vec<BlockRange> {
        let mut runs = Vec::new();
        let mut start = part.start();
        for block in part.start()..=part.end() {
            if block == part.end() || self.is_superseded(block) != superseded {
                runs.extend(BlockRange::new(part.chunk(), start, block - start));
                start = block + 1;
            }
        }
        runs
    }
}
