//! Makes imports atomic: whenever the importing process dies, the volume ends up with either its old contents or the
//! complete new ones. Invariants:
//!
//! 1. From the start of an import to its end, no other client attaches or grows the volume, and no snapshot captures
//!    it.
//! 2. The snapshot of the contents before the import is kept until the import ends.
//! 3. An import is either finished by its client or rolled back by the leader. The import of an open restore job
//!    passes from one client to the next instead (rule JC2).
//! 4. The start and the end of an import raise the revision of the descriptor (rule M12).
//!
//! The leader must do the rollback, because otherwise:
//!
//! 1. Half of an incremental import is written.
//! 2. The import command is killed.
//! 3. A VM starts on a disk in a state that never existed.

use cairn_api::Code;
use cairn_proto::ids::{ClientId, Layer, Version, VolumeId};

use super::{DeleteSnapshots, RequestId, RollBack, RollbackTarget};
use crate::state::codec::record;
use crate::state::command::{DeleteVolume, VolumeRef};
use crate::state::events::EventCause;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

/// Name reported to a guest as the party that took its volume for a restore.
const RESTORE_TAKER: &str = "`cairn backup restore`";

record! {
    /// An import into a volume that is in progress.
    #[derive(Copy)]
    pub struct Import {
        /// The client that performs the import.
        pub client: ClientId,
        /// Number of the snapshot to roll back to if the import fails. `None` if the import created the volume.
        pub undo: Option<Layer>,
    }
}

record! {
    /// A request to start or finish an import.
    #[derive(Copy)]
    pub struct ImportStep {
        /// The import to start or finish.
        pub import: Import,
        /// `true` to finish the import because all data is written; `false` to start it.
        pub finish: bool,
        /// Minimum size of the volume in bytes. A smaller volume is grown to this size.
        pub size_bytes: u64,
    }
}

record! {
    /// Command that undoes an abandoned import: deletes the volume if the import created it, and otherwise rolls it
    /// back.
    pub struct UndoImport {
        /// The volume that was being imported into.
        pub volume: VolumeId,
        /// The import as the proposer saw it; must still be the volume's current import.
        pub import: Import,
    }
}

impl Volume {
    /// Returns the unfinished import into this volume if the leader can undo it now: the importing client is gone and,
    /// if a rollback is needed, all in-sync replicas are known to have identical contents.
    pub(crate) fn abandoned_import(&self) -> Option<Import> {
        let import = self.history.import.filter(|_| self.trash.is_none())?;
        (self.is_at_rest() || (import.undo.is_none() && !self.is_held_for_guest())).then_some(import)
    }

    /// Fails if a client other than `client` is importing data into the volume. Clients retry on this error, so a guest
    /// waits until the import has ended.
    pub(in crate::state) fn check_no_import(&self, client: Option<ClientId>) -> Result<(), Refusal> {
        if self.history.import.is_none_or(|import| Some(import.client) == client) {
            return Ok(());
        }
        if self.trash.is_some() {
            let message = format!(
                "volume `{}` was deleted during an import, and keeps the snapshot from before that until it is \
                 purged: delete only its other snapshots, or run `cairn trash restore` to roll the import back",
                self.name
            );
            return Err(Refusal::new(Code::SnapshotInUse, message));
        }
        let message = format!(
            "an import into volume `{}` is in progress or is being rolled back: try again later",
            self.name
        );
        Err(Refusal::new(Code::Recovering, message))
    }

    /// Starts or finishes an import, as `step` says. Idempotent.
    pub(in crate::state) fn step_import(&mut self, step: ImportStep) -> Result<(), Refusal> {
        let client = step.import.client;
        let history = &self.history;
        let is_possible = match (history.import, step.finish) {
            (Some(import), _) => import.client == client,
            (None, true) => history.imported_by == Some(client),
            (None, false) => {
                history.imported_by != Some(client) && self.holder.as_ref().is_some_and(|it| it.client == client)
            }
        };
        if !is_possible {
            let message = format!(
                "the import is no longer attached to volume `{}`: restart the import",
                self.name
            );
            return Err(Refusal::new(Code::StaleGeneration, message));
        }
        if step.finish {
            if self.history.import.is_some() {
                self.revise_urgently();
            }
            self.history.imported_by = Some(client);
            self.end_import();
            return Ok(());
        }
        self.begin_import(step.import)
    }

    fn begin_import(&mut self, import: Import) -> Result<(), Refusal> {
        if let Some(undo) = import.undo {
            self.snapshot(undo)?;
            // Try the rollback first, so that no import starts that could not be undone.
            let number = self.history.next_number()?;
            let cut = Version::end_of(self.generation);
            self.history.table.roll_back(undo, number, cut)?;
            self.set_expiry(undo, None);
        }
        if self.history.import.replace(import) != Some(import) {
            self.revise();
        }
        Ok(())
    }

    /// Begins an import into a volume that no client has attached. `undo` is the snapshot of its current contents.
    pub(in crate::state) fn reserve_for_import(
        &mut self,
        client: ClientId,
        undo: Layer,
        time_ms: u64,
    ) -> Result<(), Refusal> {
        self.begin_import(Import {
            client,
            undo: Some(undo),
        })?;
        // A guest that has only read the volume must not continue with what it has cached.
        self.guests.take_disk(RESTORE_TAKER, time_ms);
        self.revise();
        Ok(())
    }

    /// Makes `client` the one that performs the import. Its attachment will fence the previous client.
    pub(in crate::state) fn hand_over_import(&mut self, client: ClientId, time_ms: u64) {
        let Some(import) = self.history.import.as_mut().filter(|it| it.client != client) else {
            return;
        };
        import.client = client;
        self.guests.take_disk(RESTORE_TAKER, time_ms);
        self.holder_revoked |= self.holder.take_if(|holder| !holder.repair_worker).is_some();
        self.revise();
    }

    /// Finishes the import, and keeps the snapshot of the previous contents until the Unix time `expires_ms`.
    pub(in crate::state) fn finish_import_keeping_undo(&mut self, expires_ms: u64) {
        if let Some(import) = self.history.import.take() {
            self.history.imported_by = Some(import.client);
            import
                .undo
                .into_iter()
                .for_each(|undo| self.set_expiry(undo, Some(expires_ms)));
        }
    }

    /// Keeps a recovered import only if its rollback is possible. Call it once the snapshots are recovered.
    ///
    /// A table without the snapshot of the old contents is from before the first write or from after the end, so the
    /// contents are whole. A new volume has no such snapshot. It may be complete, so the leader must not delete it: it
    /// keeps its temporary name, which is a health problem.
    pub(in crate::state) fn recover_import(&mut self) {
        let undone = self.history.undone_import.filter(|(_, head)| *head == self.layer);
        let mut known = undone.map(|(import, _)| import).into_iter().chain(self.history.import);
        let import = known.find(|it| it.undo.is_some_and(|undo| self.snapshot(undo).is_ok()));
        self.history.import = import;
        if let Some(undo) = import.and_then(|it| it.undo) {
            self.set_expiry(undo, None);
        }
    }

    fn end_import(&mut self) {
        if let Some(undo) = self.history.import.take().and_then(|import| import.undo) {
            self.set_expiry(undo, Some(0));
        }
    }

    fn set_expiry(&mut self, layer: Layer, expires_ms: Option<u64>) {
        let snapshot = self.history.snapshots.get_mut(&layer);
        snapshot.expect("invariant 2").expires_ms = expires_ms;
    }
}

impl State {
    pub(in crate::state) fn undo_import(&mut self, time_ms: u64, command: &UndoImport) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&VolumeRef::Id(command.volume))?;
        if volume.abandoned_import() != Some(command.import) || self.is_restore_target(id) {
            return Err(volume.not_at_rest());
        }
        let Some(undo) = command.import.undo else {
            let volume = VolumeRef::Id(id);
            let force = true;
            let outcome = self.delete_volume(time_ms, &DeleteVolume { volume, force })?;
            self.set_last_event_cause(EventCause::ImportIncomplete);
            return Ok(outcome);
        };
        let rollback = RollBack {
            id: RequestId(command.import.client.0),
            targets: vec![RollbackTarget {
                volume: id,
                snapshot: undo,
                generation: volume.generation,
                head: volume.layer,
            }],
            force: true,
            keep_undone: false,
        };
        let before = volume.clone();
        let (_, volume) = self.find_mut(&VolumeRef::Id(id))?;
        volume.end_import();
        volume.history.undone_import = Some((command.import, volume.layer));
        if let Err(refusal) = self.roll_back(time_ms, "", &rollback) {
            self.volumes.insert(id, before);
            return Err(refusal);
        }
        self.set_last_event_cause(EventCause::ImportIncomplete);
        self.drop_undo(time_ms, id, undo);
        Ok(Outcome::Done)
    }

    /// Deletes the rollback snapshot `undo` of an import that has ended. If the deletion is refused, the snapshot is
    /// left to expire.
    pub(in crate::state) fn drop_undo(&mut self, time_ms: u64, id: VolumeId, undo: Layer) {
        let delete = DeleteSnapshots {
            snapshots: vec![(id, undo)],
            when_unused: true,
            ..Default::default()
        };
        let _ = self.delete_snapshots_with_cause(time_ms, &delete, Some(EventCause::ImportEnded));
    }
}
