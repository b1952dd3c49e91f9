//! Plans requests that replace a volume's view table, and block changes in volumes that have a view table.

use cairn_proto::ids::{GroupId, GroupIndex, Version, VolumeId};
use cairn_proto::views::StampedTable;

use super::{BatchBuilder, Change, Plan, Planner, Verdict};
use crate::store::api::{StoreError, StoreRequest};
use crate::store::format::record::{Record, Target};
use crate::store::format::views::{VIEWS_ENTRY_BYTES_MAX, table_bytes_max};
use crate::store::index::counts::recounted_views;
use crate::store::index::stack::RequiredParts;
use crate::store::index::tables::merged_views;
use crate::store::limits::LEAVES_PER_CHANGE;

impl Planner<'_> {
    /// Plans a `SetViews` request, which replaces a volume's table of snapshots. A new table never shares a batch with
    /// changes to the volume's blocks, because the table determines which index pages these changes need.
    pub(super) fn plan_views(
        &mut self,
        building: &BatchBuilder,
        volume: VolumeId,
        table: &StampedTable,
        synced_through: &[(GroupIndex, Version)],
    ) -> Verdict {
        let index = &self.cx.index;
        let held = index.tables().get(volume);
        let is_new = held != Some(table);
        if building.pending_views.contains(&volume)
            || building.created_or_dropped.iter().any(|group| group.volume == volume)
            || (is_new && building.ranges.has_volume(volume))
        {
            return Verdict::Wait;
        }
        // The sender is out of date here, not the replica, so refuse the table and keep the replica's blocks.
        if table.table.revision() < index.views(volume).revision()
            && !index.inconsistent_with(volume, &table.table).is_empty()
        {
            return Verdict::Respond(Err(StoreError::UnknownView));
        }
        index.groups_of(volume).for_each(|group| _ = self.reclaim.retry(group));
        let changes = |mark: &(GroupIndex, Version)| {
            let group = GroupId { volume, index: mark.0 };
            index.has_replica(group) && index.tables().synced_through(group) != mark.1
        };
        let synced_through: Vec<_> = synced_through.iter().copied().filter(changes).collect();
        if !is_new && synced_through.is_empty() {
            return Verdict::Respond(Ok(()));
        }
        let recounted = recounted_views(&table.table, &merged_views(index.views(volume), &table.table)).count();
        let entries = synced_through.len() + index.groups_of(volume).count() * (recounted + 1);
        let growth = table_bytes_max(table).saturating_sub(held.map_or(0, table_bytes_max));
        let table = is_new.then(|| table.clone());
        Verdict::Accept(Plan {
            root_bytes: growth + entries * VIEWS_ENTRY_BYTES_MAX,
            ..Plan::of(Record::Views {
                volume,
                table,
                synced_through,
            })
        })
    }

    /// Plans a change to the blocks `at` in a volume that has a table of snapshots. Snapshots share blocks, so the
    /// change may also modify index pages of other snapshots or of the live volume.
    pub(super) fn plan_in_view(&mut self, request: &StoreRequest, at: Target) -> Verdict {
        // Raising the floor version would hide the blocks that the view inherits (rule V6).
        if matches!(request, StoreRequest::RaiseFloor { .. }) {
            return Verdict::Respond(Ok(()));
        }
        let index = &self.cx.index;
        let table = index.views(at.group.volume);
        let is_foreign = |version| version != Version::ZERO && table.view_of_version(version) != Some(at.layer);
        if request.versions().any(is_foreign) {
            return Verdict::Respond(Err(StoreError::UnknownView));
        }
        let takes_back = request.versions().any(|version| version == Version::ZERO);
        let is_at_hand = !takes_back && index.resident_head_page(table, &at).is_some();
        let needs = match is_at_hand {
            true => RequiredParts::default(),
            false => index.needs_to_change(&at, takes_back),
        };
        let planned = index
            .check_resident(&needs)
            .and_then(|()| self.plan_content(request, at));
        let mut verdict = planned.unwrap_or_else(|missing| self.wait_for(missing));
        if let Verdict::Accept(plan) = &mut verdict {
            // Moving or removing pages dirties the leaves that listed them. A change to the head's own page dirties one
            // leaf.
            plan.pages += needs.leaves.len().max(1) as u32;
            if matches!(plan.change, Change::Runs(_)) {
                let others = needs.pages.iter().filter(|page| page.chunk.layer != at.layer).count() as u32;
                plan.pages += others * LEAVES_PER_CHANGE;
                plan.new_pages += others;
            }
        }
        verdict
    }
}
