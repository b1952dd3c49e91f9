//! Extends the random workload with snapshots, deletions, rollbacks, and requests to all views.

use cairn_proto::block::ApplyMode;
use cairn_proto::ids::{Generation, Layer, Seq, Version};
use cairn_proto::views::{StampedTable, ViewTable, Visibility};

use super::Workload;
use crate::store::{Store, StoreRequest};
use crate::testing::Prng;
use crate::testing::store::content::{GROUP, range};

/// Number of write sequence numbers that the workload leaves unused whenever it takes a snapshot. They fall within the
/// snapshot, so that later test writes and copies into that snapshot can use them.
const GAP: u64 = 1 << 16;
/// Number of snapshots, counting the live volume as one, at which the workload stops creating snapshots and only
/// deletes them.
const VIEWS_MAX: usize = 6;

impl Workload {
    /// Like [`Workload::request`], for a volume with snapshots. Requests are based on the store's current table of
    /// snapshots. `may_change_table` means that no other change to that table is in flight.
    pub fn request_with_views(
        &mut self,
        prng: &mut Prng,
        store: &Store,
        alone: bool,
        may_change_table: bool,
    ) -> StoreRequest {
        let table = store.table(GROUP.volume).cloned().unwrap_or_default().table;
        if let [.., closed, _] = table.spans() {
            self.generation = self.generation.max(closed.last_version.generation().get());
            self.seq = self.seq.max(closed.last_version.seq().get() / 16 + 8);
        }
        if may_change_table && prng.chance(1, 4) {
            // Sometimes apply two changes at once, as if the store had missed a table.
            let may_close = !store.has_dead_pages(GROUP.volume) && table.can_close_spans();
            let mut table = if may_close {
                table.close_spans().expect("small numbers")
            } else {
                self.change(prng, &table)
            };
            if prng.chance(1, 4) {
                table = self.change(prng, &table);
            }
            return StoreRequest::SetViews {
                volume: GROUP.volume,
                synced_through: vec![(GROUP.index, table.last_cut())],
                table: StampedTable {
                    proof: Default::default(),
                    table,
                    ..Default::default()
                },
                wants_checkpoint: prng.chance(1, 8),
            };
        }
        let views = table.views();
        let view = views[(prng.below(2 * views.len() as u64) as usize).min(views.len() - 1)];
        self.view = Some(view);
        if prng.chance(1, 6) {
            let (chunk, start, count) = self.pick_range(prng);
            let at = range(chunk, start, count);
            let apply = ApplyMode::Resync(Generation::new(self.generation + 1).expect("small numbers"));
            return if prng.chance(1, 2) {
                self.copy(prng, view.layer, at, apply)
            } else {
                self.copy_hole(prng, view.layer, at, apply)
            };
        }
        self.request(prng, alone)
    }

    /// Returns a random write version that belongs to the snapshot targeted by the next request, just below the last
    /// version that the snapshot includes. Returns `None` if the request targets the live volume.
    pub(super) fn old_version(&self, prng: &mut Prng) -> Option<Version> {
        let view = self.view?;
        (view.cut != Version::MAX).then(|| Version::from_bits(view.cut.to_bits() - prng.below(GAP / 2)))
    }

    /// Chooses the write version of a block in a generated copy request. It may also be one of two special versions:
    /// "never written", or the one for blocks copied from a clone's source snapshot.
    pub(super) fn copied_version(&mut self, prng: &mut Prng) -> Version {
        match self.view {
            Some(_) if prng.chance(1, 6) => Version::ZERO,
            Some(view) if view.parent.is_none() && prng.chance(1, 4) => Version::OF_ORIGIN,
            _ => self.version(prng),
        }
    }

    fn change(&mut self, prng: &mut Prng, table: &ViewTable) -> ViewTable {
        if let Some(closed) = table.uncommitted() {
            return match prng.chance(1, 2) {
                true => table.abort_attempt(),
                false => table
                    .abort_attempt()
                    .snapshot(table.head(), closed.cut)
                    .expect("it was closed so"),
            };
        }
        self.seq += GAP / 16;
        let number = Layer(self.seq as u32);
        let cut = Version::new(
            Generation::new(self.generation).expect("small numbers"),
            Seq::new(self.seq * 16).expect("small numbers"),
        );
        let snapshots: Vec<_> = table
            .views()
            .iter()
            .rev()
            .skip(1)
            .filter(|view| view.visibility != Visibility::Hidden)
            .collect();
        let snapshot = snapshots
            .get(prng.below(snapshots.len().max(1) as u64) as usize)
            .map(|view| view.layer);
        let changed = match (
            snapshot,
            prng.below(if table.views().len() < VIEWS_MAX { 10 } else { 4 }),
        ) {
            (Some(snapshot), 0..4) => table.delete(snapshot),
            (Some(snapshot), 4..6) => table.roll_back(snapshot, number, cut),
            (_, 6..8) => table.close_head(number, cut),
            _ => table.snapshot(number, cut),
        };
        changed.expect("numbers and cuts grow")
    }
}
