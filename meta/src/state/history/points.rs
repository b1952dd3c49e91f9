//! The operations of mirrors on a volume's history. They log no events, because a mirror repeats them every few
//! minutes. A caller must discard the volume's record after an error.

use cairn_api::Code;
use cairn_proto::ids::{Layer, VolumeId};

use super::{DeleteSnapshots, RequestId, RollBack, Snapshot, SnapshotOptions};
use crate::state::Refusal;
use crate::state::model::{State, Volume};

/// The value of `Snapshot::schedule` that marks a snapshot as owned by a mirror. No schedule can have this name.
pub(in crate::state) const POINT_SCHEDULE: &str = "_mirror";

impl Snapshot {
    /// Returns whether the snapshot belongs to the volume's mirror, which alone deletes it.
    pub fn is_point(&self) -> bool {
        self.schedule == POINT_SCHEDULE
    }

    /// Fails if the snapshot belongs to a mirror. `action` names the refused operation.
    pub(in crate::state) fn check_not_point(&self, volume: &str, action: &str) -> Result<(), Refusal> {
        if !self.is_point() {
            return Ok(());
        }
        let message = format!(
            "snapshot `{volume}@{}` can't be {action}, because it is a point of a mirror. The mirror replaces it in \
             each round, and deletes it when the volume leaves: see `cairn mirror list`",
            self.name
        );
        Err(Refusal::new(Code::SnapshotInUse, message))
    }
}

impl SnapshotOptions {
    pub(in crate::state) fn is_point(&self) -> bool {
        self.schedule == POINT_SCHEDULE
    }
}

impl Volume {
    /// Takes a snapshot for a mirror. Fails with `busy` unless the volume is at rest.
    pub(in crate::state) fn take_point_at_rest(&mut self, name: &str, taken_ms: u64) -> Result<Layer, Refusal> {
        self.check_snapshot_count()?;
        let closed = self.closed_at_rest()?;
        let layer = self.layer;
        let snapshot = Snapshot {
            changes: Some(self.history.changes.count),
            schedule: POINT_SCHEDULE.to_string(),
            ..Snapshot::new(
                self.history.free_name(name),
                layer,
                closed.cut,
                closed.size_bytes,
                taken_ms,
            )
        };
        self.history.snapshots.insert(layer, snapshot);
        self.set_table(self.history.table.snapshot(closed.number, closed.cut)?);
        Ok(layer)
    }

    /// Rolls the volume back to the snapshot `layer`. Fails with `busy` unless the volume is at rest.
    pub(in crate::state) fn return_to_point(&mut self, layer: Layer) -> Result<(), Refusal> {
        let rollback = RollBack {
            id: RequestId::default(),
            targets: Vec::new(),
            force: true,
            keep_undone: false,
        };
        self.open_head(layer, self.closed_at_rest()?, &rollback)
    }
}

impl State {
    /// Deletes the point snapshot `layer` of volume `id`, or hides it if it has clones. Right after a metadata recovery
    /// no snapshot can be deleted, so it is left to expire.
    pub(in crate::state) fn delete_point_snapshot(&mut self, id: VolumeId, layer: Layer) {
        let Some(snapshot) = self
            .volumes
            .get_mut(&id)
            .and_then(|it| it.history.snapshots.get_mut(&layer))
        else {
            return;
        };
        snapshot.schedule.clear();
        snapshot.expires_ms = Some(snapshot.taken_ms);
        self.try_delete(
            id,
            layer,
            &DeleteSnapshots {
                when_unused: true,
                ..Default::default()
            },
        );
    }

    /// Turns the point snapshot `layer` of volume `id` into a bookmark, unless it has clones.
    pub(in crate::state) fn bookmark_point_snapshot(&mut self, id: VolumeId, layer: Layer) {
        self.try_delete(
            id,
            layer,
            &DeleteSnapshots {
                keep_bookmark: true,
                ..Default::default()
            },
        );
    }

    fn try_delete(&mut self, id: VolumeId, layer: Layer, options: &DeleteSnapshots) {
        let mut volume = self.volumes[&id].clone();
        if let Some(snapshot) = volume.history.snapshots.get(&layer).cloned()
            && self.delete_one(&mut volume, layer, snapshot, options).is_ok()
        {
            self.volumes.insert(id, volume);
        }
    }
}
