//! Deletes snapshots. A deleted snapshot is removed, or hidden until its last clone is gone, or reduced to a bookmark:
//! a marker without data, kept for listing the blocks changed since.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::{Generation, Layer, TableRevision, VolumeId};

use super::{Snapshot, SnapshotKind};
use crate::limits::DELETIONS_AT_ONCE_MAX;
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

record! {
    /// Command that atomically deletes snapshots and bookmarks (markers of deleted snapshots). Entries that are already
    /// gone are ignored.
    #[derive(Default)]
    pub struct DeleteSnapshots {
        /// The snapshots, and bookmarks left by deleted snapshots, to delete, as (volume id, snapshot number).
        pub snapshots: Vec<(VolumeId, Layer)>,
        /// Whether to keep a bookmark of each deleted snapshot: its name and its position in the volume's sequence of
        /// writes, for listing the blocks changed since.
        pub keep_bookmark: bool,
        /// Whether a snapshot that has clones is hidden and deleted after its last clone, instead of failing the
        /// command.
        pub when_unused: bool,
        /// Whether to delete even if a metadata recovery may have missed a clone.
        pub force: bool,
        /// Human-readable reason for the deletion; may be empty.
        pub cause: String,
    }
}

record! {
    /// Command that finishes the cleanup of deleted snapshot branches, such as those that a rollback abandoned. Until
    /// all replicas have removed the data of such a branch, reads must exclude its range of writes. The attached client
    /// then sends this command, which merges those now empty ranges into the volume's current state (rule V15).
    pub struct CloseSpans {
        /// The volume whose deleted snapshot branches have been cleaned up.
        pub volume: VolumeRef,
        /// Fencing number that the requesting client got when it attached the volume. The command is refused if another
        /// client has attached it since.
        pub generation: Generation,
        /// Revision of the volume's snapshot tree under which the client verified that no replica still has index pages
        /// of deleted snapshots. Must be the current revision.
        pub table_revision: TableRevision,
    }
}

impl State {
    pub(in crate::state) fn delete_snapshots(
        &mut self,
        time_ms: u64,
        command: &DeleteSnapshots,
    ) -> Result<Outcome, Refusal> {
        self.delete_snapshots_with_cause(time_ms, command, EventCause::text(&command.cause))
    }

    /// Deletes snapshots as a step of another command, whose typed `cause` replaces the free text in `command`.
    pub(in crate::state) fn delete_snapshots_with_cause(
        &mut self,
        time_ms: u64,
        command: &DeleteSnapshots,
        cause: Option<EventCause>,
    ) -> Result<Outcome, Refusal> {
        if !(1..=DELETIONS_AT_ONCE_MAX).contains(&command.snapshots.len()) {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!("specify 1 to {DELETIONS_AT_ONCE_MAX} snapshots"),
            ));
        }
        if command.keep_bookmark && command.when_unused {
            return Err(Refusal::new(
                Code::InvalidArgument,
                "--keep-bookmark and --when-unused cannot be used together",
            ));
        }
        let mut changed = BTreeMap::new();
        let mut events = Vec::new();
        for (id, layer) in &command.snapshots {
            let (_, known) = self.find(&VolumeRef::Id(*id))?;
            let volume = changed.entry(*id).or_insert_with(|| known.clone());
            let Some(snapshot) = volume.history.snapshots.get(layer).cloned() else {
                continue;
            };
            snapshot.check_not_point(&volume.name, "deleted")?;
            if let Some(details) = self.delete_one(volume, *layer, snapshot, command)? {
                let event = Event::new(time_ms, details);
                events.push(event.of_volume(*id, &volume.name).with_cause(cause.clone()));
            }
        }
        let mut retained = Vec::new();
        for (id, _) in &command.snapshots {
            if self.may_end_retention(*id) && !retained.contains(id) {
                retained.push(*id);
            }
        }
        self.volumes.extend(changed);
        events.into_iter().for_each(|event| self.log_event(event));
        retained.into_iter().for_each(|id| self.end_retention(time_ms, id));
        Ok(Outcome::Done)
    }

    /// Deletes one snapshot from `volume`, a copy of the volume's record. Returns the event's details, or `None` if
    /// nothing changed.
    pub(super) fn delete_one(
        &self,
        volume: &mut Volume,
        layer: Layer,
        mut snapshot: Snapshot,
        command: &DeleteSnapshots,
    ) -> Result<Option<EventDetails>, Refusal> {
        let name = snapshot.name.clone();
        match snapshot.kind {
            SnapshotKind::Hidden => return Ok(None),
            SnapshotKind::Bookmark if command.keep_bookmark => return Ok(None),
            SnapshotKind::Bookmark => {
                return Ok(volume
                    .history
                    .snapshots
                    .remove(&layer)
                    .map(|_| EventDetails::BookmarkDeleted { bookmark: name }));
            }
            SnapshotKind::Live => {}
        }
        snapshot.check_unlocked(&volume.name, "it cannot be deleted before then")?;
        if volume.history.import.is_some_and(|import| import.undo == Some(layer)) {
            volume.check_no_import(None)?;
        }
        // A holder from before the metadata recovery may still report a newer table, which would replace this one.
        if volume.unclaimed {
            let message = format!(
                "volume `{}` has not been attached since the metadata recovery: try again in two minutes",
                volume.name
            );
            return Err(Refusal::new(Code::Recovering, message));
        }
        if !command.when_unused {
            self.check_no_clones(volume, &snapshot)?;
        }
        volume.check_clones_known(&snapshot, command.force)?;
        (snapshot.may_have_clones, snapshot.public, snapshot.expires_ms) = (false, false, None);
        if snapshot.is_cloned() {
            volume.history.snapshots.insert(
                layer,
                Snapshot {
                    kind: SnapshotKind::Hidden,
                    ..snapshot
                },
            );
            return Ok(Some(EventDetails::SnapshotHidden { snapshot: name }));
        }
        match command.keep_bookmark {
            true => volume.history.snapshots.insert(
                layer,
                Snapshot {
                    kind: SnapshotKind::Bookmark,
                    ..snapshot
                },
            ),
            false => volume.history.snapshots.remove(&layer),
        };
        volume.set_table(volume.history.table.delete(layer)?);
        Ok(Some(EventDetails::SnapshotDeleted {
            snapshot: name,
            keeps_bookmark: command.keep_bookmark,
        }))
    }

    pub(in crate::state) fn close_spans(&mut self, command: &CloseSpans) -> Result<Outcome, Refusal> {
        let (id, volume) = self.held_mut(&command.volume, command.generation)?;
        if volume.history.table.revision() != command.table_revision {
            let message = format!(
                "the snapshots of volume `{}` were changed concurrently: reload them and try again",
                volume.name
            );
            return Err(Refusal::new(Code::StaleTable, message));
        }
        volume.set_table(volume.history.table.close_spans()?);
        volume.note_rewritten();
        Ok(self.outcome_of(id))
    }
}
