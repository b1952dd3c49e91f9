//! Imports: a volume has its old content or the whole new one, whenever the importing process dies. Invariants:
//!
//! 1. From the begin of an import to its end, no other client gets or grows the volume, and no snapshot shows it.
//! 2. The snapshot with the state before stays until then.
//! 3. An import is either finished by its client, or undone by the leader.
//!
//! *Why the leader:* 1. Half of an increment is written. 2. The command is killed. 3. A VM starts on a disk that is in
//! a state that never was.

use cairn_api::Code;
use cairn_proto::ids::{ClientId, Layer, Version, VolumeId};

use super::{DeleteSnapshots, RequestId, RollBack, Target};
use crate::state::codec::record;
use crate::state::command::{DeleteVolume, Selector};
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

const UNDONE: &str = "its import has ended before it was complete";

record! {
    /// An import that has begun.
    #[derive(Copy)]
    pub struct Import {
        /// Who imports.
        pub client: ClientId,
        /// The snapshot with the state before. `None` for a new volume.
        pub undo: Option<Layer>,
    }
}

record! {
    /// The begin or the end of an import.
    #[derive(Copy)]
    pub struct ImportStep {
        /// Which one.
        pub import: Import,
        /// Whether all data is written.
        pub finish: bool,
        /// A smaller volume grows to this size.
        pub size_bytes: u64,
    }
}

record! {
    /// Deletes the new volume of an import, or rolls the old one back.
    pub struct UndoImport {
        /// The volume.
        pub volume: VolumeId,
        /// The import, as the proposer has seen it.
        pub import: Import,
    }
}

impl Volume {
    /// The import that the leader can undo now: its client has gone, and the replicas are equal for a rollback.
    pub(crate) fn abandoned_import(&self) -> Option<Import> {
        let import = self.history.import.filter(|_| self.trash.is_none())?;
        (self.is_at_rest() || (import.undo.is_none() && !self.is_held_for_guest())).then_some(import)
    }

    /// Refuses all clients but the importing one. They ask again, so a guest waits.
    pub(in crate::state) fn check_no_import(&self, client: Option<ClientId>) -> Result<(), Refusal> {
        if self.history.import.is_none_or(|import| Some(import.client) == client) {
            return Ok(());
        }
        let words = format!(
            "an import into volume `{}` is under way, or is being undone: try again",
            self.name
        );
        Err(Refusal::new(Code::Recovering, words))
    }

    /// Takes a step. A step that is sent twice takes effect once.
    pub(in crate::state) fn step_import(&mut self, step: ImportStep) -> Result<(), Refusal> {
        let (client, history) = (step.import.client, &self.history);
        let is_possible = match (history.import, step.finish) {
            (Some(import), _) => import.client == client,
            (None, true) => history.imported_by == Some(client),
            (None, false) => {
                history.imported_by != Some(client) && self.holder.as_ref().is_some_and(|it| it.client == client)
            }
        };
        if !is_possible {
            let words = format!("the import has lost volume `{}`: begin it again", self.name);
            return Err(Refusal::new(Code::StaleGeneration, words));
        }
        if step.finish {
            self.history.imported_by = Some(client);
            self.end_import();
            return Ok(());
        }
        if let Some(undo) = step.import.undo {
            self.snapshot(undo)?;
            // Nothing begins that could not be undone.
            let (number, cut) = (history.next_number()?, Version::end_of(self.generation));
            history.table.roll_back(undo, number, cut)?;
            self.set_expiry(undo, None);
        }
        self.history.import = Some(step.import);
        Ok(())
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
        let (id, volume) = self.find(&Selector::Id(command.volume))?;
        if volume.abandoned_import() != Some(command.import) {
            return Err(volume.not_at_rest());
        }
        let Some(undo) = command.import.undo else {
            let (volume, force) = (Selector::Id(id), true);
            let outcome = self.delete_volume(time_ms, &DeleteVolume { volume, force })?;
            self.give_cause(UNDONE);
            return Ok(outcome);
        };
        let rollback = RollBack {
            id: RequestId(command.import.client.0),
            targets: vec![Target {
                volume: id,
                snapshot: undo,
                generation: volume.generation,
                head: volume.layer,
            }],
            force: true,
            keep_undone: false,
        };
        let before = volume.clone();
        self.find_mut(&Selector::Id(id))?.1.end_import();
        if let Err(refusal) = self.roll_back(time_ms, "", &rollback) {
            self.volumes.insert(id, before);
            return Err(refusal);
        }
        self.give_cause(UNDONE);
        self.drop_undo(time_ms, id, undo);
        Ok(Outcome::Done)
    }

    /// Deletes the snapshot of an import that has ended. If that is refused, the snapshot expires.
    pub(in crate::state) fn drop_undo(&mut self, time_ms: u64, id: VolumeId, undo: Layer) {
        let delete = DeleteSnapshots {
            snapshots: vec![(id, undo)],
            when_unused: true,
            cause: "the import has ended".to_string(),
            ..Default::default()
        };
        let _ = self.delete_snapshots(time_ms, &delete);
    }
}
