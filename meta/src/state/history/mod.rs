//! The history of a volume: its table, snapshots and bookmarks, and the origin of a clone. Invariants:
//!
//! 1. Each layer number is given out once (rule V11).
//! 2. The snapshots that are no marks are exactly the kept views of the table, without the head.
//! 3. A snapshot lists its clones, and is not deleted while it has one.
//! 4. Each change of the table clears `told`, and raises the revision of the descriptor. So a holder that has missed
//!    a task hears of the change in the answer to its next report.
//! 5. A command with a list computes all new records before it stores one.

mod changes;
mod clones;
mod delete;
mod import;
mod locks;
mod public;
mod rollback;
mod take;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::{ClientId, Generation, GuestTurn, Layer, TableRevision, Version, VolumeId};
use cairn_proto::signed::{OriginUse, TableProof};
use cairn_proto::tasks::{CloneOrigin, VolumeViews};
use cairn_proto::units::utc;
use cairn_proto::views::{Kept, TableError, ViewTable};
pub use changes::Changes;
pub use clones::{CloneHead, CloneVolume, EndOrigin, FlattenVolume};
pub use delete::{CloseSpans, DeleteSnapshots};
pub use import::{Import, ImportStep, UndoImport};
pub(super) use locks::check_lock_length;
pub use locks::{AdvanceLockClock, EndLocks, Lock, LockSnapshot, LockSpan};
pub use public::PublishSnapshot;
pub use rollback::{EvictGuests, LastRollback, RollBack, Target};
pub use take::{Closed, ConfirmSnapshots, CreateSnapshots, Details, EndAttempt, NewSnapshot, NumberLayers};

use super::codec::{numbered, record};
use super::command::Selector;
use super::events::{Event, EventKind};
use super::model::{State, Volume};
use super::{Outcome, Refusal};
use crate::limits::VOLUMES_AT_ONCE_MAX;

/// Tells the repetition of a request from a new request. The caller draws it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RequestId(pub [u8; 16]);

record! {
    /// What a volume has besides its head.
    #[derive(Default)]
    pub struct History {
        /// Its views.
        pub table: ViewTable,
        /// The last layer number that was given out.
        pub last_number: Layer,
        /// Each in-sync replica has this table, is whole up to each cut, and has no pages left to remove.
        pub told: bool,
        /// Its snapshots and bookmarks.
        pub snapshots: BTreeMap<Layer, Snapshot>,
        /// Only in a descriptor, which has no room for `snapshots`: their locks.
        pub described_locks: Vec<LockSpan>,
        /// What it was cloned from, until it is flattened.
        pub origin: Option<CloneOrigin>,
        /// Its holders shall copy the origin.
        pub flatten: bool,
        /// The largest size that a rollback has undone.
        pub largest_bytes: u64,
        /// The last generation that was granted to a client other than a repair worker.
        pub guest_generation: Generation,
        /// The last rollback.
        pub rollback: Option<LastRollback>,
        /// In this turn a forced rollback has taken the disk from its guest. A repair worker must fence the holder.
        pub evicted: Option<GuestTurn>,
        /// The revision of the table that the last recovery has found.
        pub found_revision: TableRevision,
        /// See [`VolumeViews::rewritten`].
        pub rewritten: Generation,
        /// What is known of its writes.
        pub changes: Changes,
        /// The import that has begun, and has not ended.
        pub import: Option<Import>,
        /// Who has finished the last import.
        pub imported_by: Option<ClientId>,
    }
}

numbered! {
    /// What is left of a snapshot.
    pub enum Kind {
        /// All of it.
        Kept = 1,
        /// Its data, until its last clone is gone. Its name is free.
        Hidden = 2,
        /// Its name and its cut.
        Mark = 3,
    }
}

record! {
    /// A snapshot, or its mark.
    pub struct Snapshot {
        /// Unique among the snapshots and bookmarks of the volume that are not hidden.
        pub name: String,
        /// What is left of it.
        pub kind: Kind,
        /// The request that made it.
        pub request: RequestId,
        /// Whether that request named several volumes.
        pub is_of_several: bool,
        /// The guest's file systems were frozen at the cut.
        pub is_frozen: bool,
        /// Why they were not, if that was asked for.
        pub freeze_failure: Option<String>,
        /// The view that has its layer. `None` for a mark on a deleted line.
        pub view: Option<Layer>,
        /// It has the newest version of each block up to this one.
        pub cut: Version,
        /// The size of the volume at the cut.
        pub size_bytes: u64,
        /// Unix time of the proposer, in milliseconds.
        pub taken_ms: u64,
        /// When the leader deletes it, as Unix time in milliseconds.
        pub expires_ms: Option<u64>,
        /// While it has one, nobody deletes it.
        pub lock: Option<Lock>,
        /// Whether all tenants may read and clone it.
        pub public: bool,
        /// Whether its devices have frozen it (rule T2).
        pub confirmed: bool,
        /// The schedule that made it; empty for none.
        pub schedule: String,
        /// Notes for programs.
        pub labels: BTreeMap<String, String>,
        /// The principal that took it; empty for the leader.
        pub creator: String,
        /// The volumes whose origin it is.
        pub clones: BTreeSet<VolumeId>,
        /// It had clones before a recovery, which may not have found them all.
        pub may_have_clones: bool,
        /// The volume's [`Changes::count`] at the cut, if it is known.
        pub changes: Option<u64>,
    }
}

impl Snapshot {
    pub(super) fn new(name: String, view: Layer, cut: Version, size_bytes: u64, taken_ms: u64) -> Snapshot {
        Snapshot {
            name,
            kind: Kind::Kept,
            request: RequestId::default(),
            is_of_several: false,
            is_frozen: false,
            freeze_failure: None,
            view: Some(view),
            cut,
            size_bytes,
            taken_ms,
            expires_ms: None,
            lock: None,
            public: false,
            // Before the first attachment no device knows the volume, and none will join it without the table.
            confirmed: cut.generation() == Generation::NONE,
            schedule: String::new(),
            labels: BTreeMap::new(),
            creator: String::new(),
            clones: BTreeSet::new(),
            may_have_clones: false,
            changes: None,
        }
    }

    /// Its id. A later snapshot under the same name and request id has another layer, and so another id.
    pub fn id(&self, volume: VolumeId, layer: Layer) -> [u8; 16] {
        (u128::from_be_bytes(self.request.0) ^ ((u128::from(volume.0) << 64) | u128::from(layer.0))).to_be_bytes()
    }

    /// Whether it is known to show the same disk as another snapshot of its volume.
    pub fn equals(&self, other: &Snapshot) -> bool {
        self.changes.is_some() && (self.changes, self.size_bytes) == (other.changes, other.size_bytes)
    }

    /// Whether it has data that its devices have not confirmed.
    pub fn is_unconfirmed(&self) -> bool {
        !self.confirmed && self.kind != Kind::Mark
    }

    /// The request of a caller that has taken it, while users have it.
    pub(crate) fn open_request(&self) -> Option<RequestId> {
        (self.kind == Kind::Kept && !self.creator.is_empty()).then_some(self.request)
    }

    /// Whether a clone may need it.
    pub fn is_cloned(&self) -> bool {
        self.may_have_clones || !self.clones.is_empty()
    }
}

impl History {
    /// The snapshot or bookmark with this name.
    pub fn named(&self, name: &str) -> Option<(Layer, &Snapshot)> {
        let mut all = self.snapshots.iter().map(|(layer, snapshot)| (*layer, snapshot));
        all.find(|(_, snapshot)| snapshot.name == name && snapshot.kind != Kind::Hidden)
    }

    /// Whether the devices lack something that only a holder can tell them.
    pub fn is_untold(&self) -> bool {
        !self.told && !self.table.is_first()
    }

    /// The name itself if it is free, else `NAME-2`, `NAME-3` and so on.
    pub(crate) fn free_name(&self, name: &str) -> String {
        let mut names = std::iter::once(name.to_string()).chain((2u32..).map(|n| format!("{name}-{n}")));
        names
            .find(|name| self.named(name).is_none())
            .expect("there are more suffixes than snapshots")
    }

    pub(super) fn granted(&mut self, generation: Generation, is_repair_worker: bool) {
        (self.told, self.evicted) = (false, None);
        self.changes.begin(generation, is_repair_worker);
        if !is_repair_worker {
            self.guest_generation = generation;
        }
    }

    fn next_number(&self) -> Result<Layer, Refusal> {
        let words = "the volume has used up its layer numbers: export it, and import it as a new one";
        let next = Some(Layer(self.last_number.0.saturating_add(1))).filter(|next| *next != Layer::HEAD);
        next.ok_or_else(|| Refusal::new(Code::TooMany, words))
    }
}

impl Volume {
    /// What its holder must know of its views.
    pub fn views(&self) -> VolumeViews {
        VolumeViews {
            table: self.history.table.clone(),
            last_number: self.history.last_number,
            extent_bytes: self.extent_bytes(),
            is_untold: self.history.is_untold(),
            rewritten: self.history.rewritten,
            proof: Box::new(TableProof {
                last_number: self.history.last_number,
                generation_floor: self.generation_floor,
                origin: match self.history.origin {
                    None => OriginUse::None,
                    Some(_) if self.history.flatten => OriginUse::Flattens,
                    Some(_) => OriginUse::Reads,
                },
                ..TableProof::default()
            }),
        }
    }

    /// Blocks have changed without getting a newer version, in the current generation or in one that a recovery has
    /// not seen.
    pub(in crate::state) fn note_rewritten(&mut self) {
        let unseen = Generation::new(self.generation_floor).unwrap_or(Generation::MAX);
        self.history.rewritten = self.generation.max(unseen);
    }

    /// No view has data beyond this offset.
    pub fn extent_bytes(&self) -> u64 {
        self.size_bytes.max(self.history.largest_bytes)
    }

    /// Whether nobody holds it and its replicas are equal. Only then can meta close its head alone.
    pub fn is_at_rest(&self) -> bool {
        self.holder.is_none() && self.replicas_equal
    }

    /// Whether a guest may have written since the snapshot, or the volume has grown or was rolled back.
    pub fn may_differ_from(&self, snapshot: &Snapshot) -> bool {
        let Changes { count, open } = self.history.changes;
        open.is_some() || snapshot.changes != Some(count) || self.size_bytes != snapshot.size_bytes
    }

    /// The snapshot of this layer, if users may still use its data.
    ///
    /// # Errors
    /// `snapshot-not-found`.
    pub fn snapshot(&self, layer: Layer) -> Result<&Snapshot, Refusal> {
        match self.history.snapshots.get(&layer) {
            Some(snapshot) if snapshot.kind == Kind::Kept => Ok(snapshot),
            Some(gone) => Err(self.no_snapshot(&format!("`{}` any more", gone.name))),
            None => Err(self.no_snapshot(&format!("with layer {layer}"))),
        }
    }

    pub(crate) fn no_snapshot(&self, which: &str) -> Refusal {
        let name = &self.name;
        Refusal::new(
            Code::SnapshotNotFound,
            format!("volume `{name}` has no snapshot {which}: see `cairn snapshot list {name}`"),
        )
    }

    pub(super) fn set_table(&mut self, table: ViewTable) {
        if table == self.history.table {
            return;
        }
        // A mark without a view never gets one again: `CloseSpans` may give its layer to an unrelated view.
        for snapshot in self.history.snapshots.values_mut() {
            snapshot.view = snapshot.view.and_then(|view| table.view_of_layer(view));
        }
        self.layer = table.head();
        self.history.last_number = self.history.last_number.max(table.head());
        (self.history.table, self.history.told) = (table, false);
        self.revise();
    }

    /// Rule V10: only the present holder speaks for the devices.
    fn check_held_under(&self, generation: Generation) -> Result<(), Refusal> {
        if self.holder.is_some() && self.generation == generation {
            return Ok(());
        }
        let words = format!(
            "generation {generation} of volume `{}` has ended: attach the volume anew",
            self.name
        );
        Err(Refusal::new(Code::StaleGeneration, words))
    }

    fn not_at_rest(&self) -> Refusal {
        Refusal::new(
            Code::Busy,
            format!(
                "volume `{}` was attached meanwhile, or its replicas may differ: try again",
                self.name
            ),
        )
    }
}

impl State {
    /// The volume, if it is held under this grant.
    fn held_mut(&mut self, selector: &Selector, grant: Generation) -> Result<(VolumeId, &mut Volume), Refusal> {
        self.find_for_holder(selector, grant)?.1.check_held_under(grant)?;
        self.find_mut(selector)
    }

    fn note_of(&mut self, id: VolumeId, time_ms: u64, kind: EventKind, message: String) {
        self.note(Event::new(time_ms, kind, message).of_volume(id, &self.volumes[&id].name));
    }

    fn outcome_of(&self, id: VolumeId) -> Outcome {
        Outcome::Volume(id, self.volumes[&id].clone())
    }

    pub(super) fn check_history(&self, id: VolumeId, volume: &Volume) -> Result<(), String> {
        let History {
            table,
            last_number,
            snapshots,
            origin,
            ..
        } = &volume.history;
        let views = table
            .views()
            .iter()
            .filter(|view| view.kept != Kept::No && view.layer != table.head());
        let with_data = snapshots.iter().filter(|(_, snapshot)| snapshot.kind != Kind::Mark);
        let is_equal = views
            .map(|view| (view.layer, view.cut))
            .eq(with_data.map(|(layer, it)| (*layer, it.cut)));
        if !is_equal || volume.layer != table.head() || *last_number < table.head() || table.uncommitted().is_some() {
            return Err(format!("the snapshots of volume {id} do not match its table {table:?}"));
        }
        let origin_of = |clone: &VolumeId| self.volumes.get(clone)?.history.origin.map(|it| (it.volume, it.layer));
        let are_clones = snapshots
            .iter()
            .all(|(layer, it)| it.clones.iter().all(|clone| origin_of(clone) == Some((id, *layer))));
        let source = origin.and_then(|origin| self.source_of(&origin));
        if !are_clones || source.is_some_and(|source| !source.clones.contains(&id)) {
            return Err(format!("volume {id} does not match its clones or its origin"));
        }
        Ok(())
    }
}

impl From<TableError> for Refusal {
    fn from(error: TableError) -> Refusal {
        let code = match error {
            TableError::NoSnapshot(_) => Code::SnapshotNotFound,
            TableError::StaleNumber(_) => Code::StaleNumber,
            TableError::BadCut(_) => Code::InvalidArgument,
            TableError::TooMany => Code::TooMany,
        };
        Refusal::new(code, error.to_string())
    }
}

/// Unix time in milliseconds as a part of a name: `20261223T010000Z`.
pub fn utc_stamp(unix_ms: u64) -> String {
    utc(unix_ms).replace(['-', ':'], "").replace(' ', "T")
}

fn check_distinct(volumes: impl ExactSizeIterator<Item = VolumeId>) -> Result<(), Refusal> {
    let count = volumes.len();
    if (1..=VOLUMES_AT_ONCE_MAX).contains(&count) && BTreeSet::from_iter(volumes).len() == count {
        return Ok(());
    }
    Err(Refusal::new(
        Code::InvalidArgument,
        format!("name 1 to {VOLUMES_AT_ONCE_MAX} snapshots, each of another volume"),
    ))
}
