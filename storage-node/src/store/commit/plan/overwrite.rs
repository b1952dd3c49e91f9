//! Plans the most frequent change, the overwrite of a single raw block, without the general walk over a range.

use cairn_proto::block::ApplyMode;
use cairn_proto::message::WritePurpose;

use super::{Change, Plan, Planner};
use crate::store::api::{StoreRequest, WriteContent};
use crate::store::format::record::{Record, Target};
use crate::store::index::visible::VisibleEntries;
use crate::store::limits::LEAVES_PER_CHANGE;

impl Planner<'_> {
    /// Returns the plan for a write of one block that replaces an older raw block of the same view, or `None` in any
    /// other case. Such a write frees as much as it takes, so it is no new data, and its index page exists.
    pub(super) fn plan_overwrite(
        &self,
        shown: &VisibleEntries<'_>,
        request: &StoreRequest,
        at: Target,
    ) -> Option<Plan> {
        let StoreRequest::Write {
            version,
            content: WriteContent::Data { .. },
            purpose: WritePurpose::Guest | WritePurpose::Job,
            ..
        } = request
        else {
            return None;
        };
        let held = shown.only_entry(true)?;
        let is_consistent = self.cx.space.marked().get(held.raw_place()?);
        (is_consistent && ApplyMode::IfNewer.applies(held.version(), *version)).then(|| Plan {
            change: Change::Runs([at.range].into()),
            bytes_max: Record::data_bytes(1, 1),
            blocks: 1,
            freed_blocks: 1,
            compressed_blocks: 0,
            new_pages: 0,
            pages: 1 + LEAVES_PER_CHANGE,
            is_repair: false,
            is_replica_copy: false,
            is_undo: false,
            root_bytes: 0,
            is_new_subject: false,
        })
    }
}
