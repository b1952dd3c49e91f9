//! Restores snapshots and clones in a metadata recovery. Each volume's view table (the tree of its snapshots) comes
//! from the devices, a clone's link to its source snapshot from the volume descriptor, and snapshot names from a
//! metadata backup.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{Generation, Layer, TableRevision, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::tasks::CloneOrigin;
use cairn_proto::views::{StampedTable, View, ViewTable, Visibility};

use crate::limits::RECOVERY_STEP;
use crate::state::Refusal;
use crate::state::codec::record;
use crate::state::history::{History, RequestId, Snapshot, SnapshotKind};
use crate::state::model::{State, Volume};

record! {
    /// Everything that a metadata recovery has learned about the snapshots of a volume that is not back in service.
    #[derive(Default)]
    pub struct DiscoveredHistory {
        /// The newest tree of the volume's snapshots that the metadata recovery has found. It may contain a snapshot
        /// that was attempted but never committed.
        pub table: ViewTable,
        /// Fencing token of the volume's writer at the time when the snapshot tree in `table` was valid. Tokens
        /// increase with each attach, so the recovery uses it to pick the newest of the reported trees.
        pub generation: Generation,
        /// Highest snapshot number of the volume in any report to the metadata recovery. Each snapshot attempt takes a
        /// new number, and none may be allocated twice.
        pub last_number: Layer,
        /// The records of snapshots and bookmarks (markers of deleted snapshots) from the metadata backup, keyed by
        /// snapshot number.
        pub snapshots: BTreeMap<Layer, Snapshot>,
    }
}

impl DiscoveredHistory {
    /// Moves the snapshot tree and the snapshot records out of `volume` at the start of a metadata recovery. They are
    /// kept separately because the volume's record may be replaced by a newer one from a device, which contains
    /// neither.
    pub(super) fn take(volume: &mut Volume) -> DiscoveredHistory {
        DiscoveredHistory {
            table: std::mem::take(&mut volume.history.table),
            generation: volume.generation,
            last_number: volume.history.last_number,
            snapshots: std::mem::take(&mut volume.history.snapshots),
        }
    }

    pub(super) fn merge_table(&mut self, shown: &StampedTable) {
        let age = |generation: Generation, table: &ViewTable| (generation, table.revision(), table.head());
        self.last_number = self.last_number.max(shown.table.head());
        if age(shown.stamp.generation, &shown.table) > age(self.generation, &self.table) {
            coverage::hit_if(!self.table.is_first(), Mark::NewerTableTaken);
            (self.generation, self.table) = (shown.stamp.generation, shown.table.clone());
        }
    }
}

impl History {
    /// Returns the part of the snapshot history that is stored in the volume's descriptor, the summary that devices
    /// keep for metadata recovery.
    pub(super) fn for_descriptor(&self) -> History {
        // No `..` here: each new field needs a decision (rule M11).
        History {
            // Recovered from the descriptor.
            last_number: self.last_number,
            origin: self.origin,
            flatten: self.flatten,
            largest_bytes: self.largest_bytes,
            import: self.import,
            undone_import: self.undone_import,
            has_late_writes: self.has_late_writes,
            // Recovered: the caller fills the rest of the descriptor with these.
            described_locks: Vec::new(),
            // Recovered from the devices' own tables (M10).
            table: ViewTable::default(),
            // Derived from the table. Names, labels and expiries need a backup; without one nothing expires.
            snapshots: BTreeMap::new(),
            // Derived in `restore_history`, which assumes that anything may have changed.
            table_applied: false,
            guest_generation: Default::default(),
            found_revision: Default::default(),
            rewritten: Default::default(),
            changes: Default::default(),
            // Lost: these only recognise retries.
            rollback: None,
            imported_by: None,
            // Recovered as `Volume::holder_revoked`, which also sends a repair worker to fence the client.
            evicted: None,
        }
    }
}

impl State {
    /// Restores the snapshot tree and the snapshot records of `volume` from `found`, the information that a metadata
    /// recovery has collected. The caller must then call [`link_clones`](Self::link_clones).
    pub(super) fn restore_history(&self, time_ms: u64, id: VolumeId, volume: &mut Volume, found: DiscoveredHistory) {
        let undo = volume.history.import.and_then(|import| import.undo);
        let table = self.committed(id, &found.table, undo);
        // The descriptor and the table may be from different sides of a rollback. Using the larger size loses no data.
        if volume.layer != table.head() {
            volume.size_bytes = volume.extent_bytes();
        }
        // Rule V11: a device that has not reported may have pages under higher layer numbers.
        let last_number = found
            .last_number
            .max(volume.history.last_number)
            .0
            .saturating_add(self.recovery.generation_step);
        volume.layer = table.head();
        volume.history = History {
            last_number: Layer(last_number),
            guest_generation: volume.generation,
            changes: crate::state::history::Changes::after_recovery(Layer(last_number)),
            found_revision: table.revision(),
            imported_by: volume.history.imported_by,
            snapshots: surviving(found.snapshots, &table),
            ..volume.history.for_descriptor()
        };
        volume.note_rewritten();
        // The table may predate a clone, and all replicas of that clone may be on devices that were declared lost.
        let may_hide_clones = self.recovery.lost.len() >= usize::from(volume.replicas);
        for view in table
            .views()
            .iter()
            .filter(|view| view.visibility != Visibility::Hidden && view.layer != table.head())
        {
            let name = volume.history.free_name(&format!("recovered-{}", view.layer));
            let nameless = Snapshot {
                request: RequestId(self.cluster.unwrap_or_default().0),
                ..Snapshot::new(name, view.layer, view.cut, volume.extent_bytes(), time_ms)
            };
            let snapshot = volume.history.snapshots.entry(view.layer).or_insert(nameless);
            snapshot.clones.clear();
            // The snapshot may have been made private after the backup.
            snapshot.public = false;
            snapshot.may_have_clones = view.visibility == Visibility::WithClones || may_hide_clones;
        }
        if !table.is_first() {
            volume.history.table = table.with_revision(TableRevision(table.revision().0.saturating_add(RECOVERY_STEP)));
        }
        volume.recover_import();
        if self.planted.is(Planted::ImportNotRecovered) {
            volume.history.import = None;
        }
    }

    /// Returns the snapshot tree `table` without its snapshot that was attempted but is not known to be committed, if
    /// it has one. That snapshot is kept if a clone of it exists, or if it is `undo`, that of an import. Either proves
    /// that it was committed after all.
    fn committed(&self, id: VolumeId, table: &ViewTable, undo: Option<Layer>) -> ViewTable {
        let is_cloned = |view: &&View| {
            self.origins_in(id)
                .map(|(_, origin)| origin)
                .any(|it| (it.volume, it.layer, it.cut) == (id, view.layer, view.cut))
        };
        let before = table.abort_attempt();
        let proven = table
            .uncommitted()
            .filter(|view| is_cloned(view) || Some(view.layer) == undo);
        proven
            .and_then(|view| before.snapshot(table.head(), view.cut).ok())
            .unwrap_or(before)
    }

    /// Adopts the snapshot tree `table` from a client that has volume `id` attached but reports only after the metadata
    /// recovery has finished. Does so only if the tree is newer than the one that the recovery found on the devices.
    pub(super) fn note_late_table(&mut self, time_ms: u64, id: VolumeId, table: &ViewTable) {
        let mut volume = self.volumes[&id].clone();
        if table.revision() > volume.history.found_revision {
            let mut found = DiscoveredHistory::take(&mut volume);
            (found.table, found.last_number) = (table.clone(), found.last_number.max(table.head()));
            self.restore_history(time_ms, id, &mut volume, found);
            volume.revise();
            self.volumes.insert(id, volume);
            self.reindex_volume(id);
            self.link_clones(id);
        }
    }

    /// Iterates over the clones of the snapshots of volume `id`, as (clone's volume id, the snapshot that it was cloned
    /// from). The id is `None` for a clone that a metadata recovery has found but not put back into service.
    fn origins_in(&self, id: VolumeId) -> impl Iterator<Item = (Option<VolumeId>, CloneOrigin)> {
        let ids = self
            .lookup()
            .volumes_by_origin
            .of(id)
            .chain(self.lookup().discovered_by_origin.of(id));
        // The command being applied may already have put a clone into service, which the indexes do not show yet.
        ids.filter_map(|id| match self.volumes.get(id) {
            Some(volume) => Some((Some(*id), volume.history.origin?)),
            None => Some((None, self.discovered().get(id)?.record.as_ref()?.history.origin?)),
        })
    }

    /// Restores the links between snapshots and their clones for volume `id`, which a metadata recovery has just put
    /// back into service: both to the snapshot that it was cloned from, and to its own clones. Both directions are
    /// needed, because volumes return to service in any order.
    pub(super) fn link_clones(&mut self, id: VolumeId) {
        let own = self.volumes[&id].history.origin.map(|origin| (Some(id), origin));
        for (clone, origin) in Vec::from_iter(self.origins_in(id).chain(own)) {
            self.change_source(&origin, |source| {
                source.clones.extend(clone);
                source.may_have_clones |= clone.is_none();
            });
        }
    }

    /// Checks that volume `id`, which a metadata recovery found but did not put into service, can be discarded. Fails
    /// if a volume in service is a clone of one of its snapshots.
    pub(super) fn check_is_no_origin(&self, id: VolumeId) -> Result<(), Refusal> {
        let clone = self.lookup().volumes_by_origin.of(id).next();
        match clone
            .map(|clone| &self.volumes[clone])
            .filter(|_| self.discovered().contains_key(&id))
        {
            Some(clone) => {
                let message = format!(
                    "`{}` is a clone of volume {id}: adopt that volume, or delete the clone first",
                    clone.name
                );
                Err(Refusal::new(Code::HasClones, message))
            }
            None => Ok(()),
        }
    }
}

/// Returns the snapshot records from a metadata backup that still match `table`, the snapshot tree found by the
/// recovery. The record of a deleted snapshot that was kept only for its clones is dropped, and later recreated as a
/// normal snapshot. The recovery may have missed some of its clones, so only an operator may delete it now.
fn surviving(mut snapshots: BTreeMap<Layer, Snapshot>, table: &ViewTable) -> BTreeMap<Layer, Snapshot> {
    snapshots.retain(|layer, snapshot| {
        // If a bookmark's view is gone, it is unknown whether another view inherited its blocks.
        snapshot.view = snapshot.view.filter(|view| table.view_of_layer(*layer) == Some(*view));
        let view = table.view(*layer).filter(|view| view.visibility != Visibility::Hidden);
        match snapshot.kind {
            SnapshotKind::Live => view.is_some_and(|view| view.cut == snapshot.cut),
            SnapshotKind::Hidden => false,
            SnapshotKind::Bookmark => view.is_none() && *layer < table.head(),
        }
    });
    snapshots
}
