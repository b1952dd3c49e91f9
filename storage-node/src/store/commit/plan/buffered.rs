//! Plans small writes whose index entries go into the chunk's change buffer, so that no index page has to be loaded.

use super::{BatchBuilder, Change, Plan, Planner};
use crate::store::api::{StoreRequest, WriteContent};
use crate::store::format::record::{Record, Target};
use crate::store::limits::{BUFFERED_BLOCKS_MAX, LEAVES_PER_CHANGE};

impl Planner<'_> {
    /// Returns the plan for putting a small write's index entries into its chunk's buffer instead of an index page, or
    /// `None` if the write cannot be buffered.
    ///
    /// The blocks that such a write replaces are not known until the buffer is merged into the index pages, so it
    /// counts as new data. A nearly full device refuses new data but must accept overwrites, and therefore buffers
    /// nothing (rule B4).
    pub(super) fn plan_buffered(&self, building: &BatchBuilder, request: &StoreRequest, at: Target) -> Option<Plan> {
        let StoreRequest::Write {
            version,
            content: WriteContent::Data { .. },
            ..
        } = request
        else {
            return None;
        };
        let blocks = at.range.count();
        let limits = &self.cx.limits;
        let beside = || building.ranges.blocks_in_chunk(&at);
        if blocks > BUFFERED_BLOCKS_MAX
            || self.cx.full_volumes.contains(&at.group.volume)
            || !self.cx.index.may_buffer(&at, *version, limits, beside)
        {
            return None;
        }
        let plan = Plan {
            change: Change::Buffered([at.range].into()),
            bytes_max: Record::data_bytes(blocks as usize, blocks as usize),
            blocks,
            freed_blocks: 0,
            compressed_blocks: 0,
            new_pages: 0,
            pages: LEAVES_PER_CHANGE,
            is_repair: false,
            is_replica_copy: false,
            is_undo: false,
            root_bytes: 0,
            is_new_subject: false,
        };
        let needed = building.blocks_with(&plan) + 2 * limits.overwrite_reserve_blocks + self.headroom(0);
        (self.checkpoints.spare_blocks(self.cx) >= needed).then_some(plan)
    }
}
