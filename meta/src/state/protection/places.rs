//! Reserves the last places of each volume's snapshot list for backups (rule LK4).
//!
//! An ordinary snapshot is taken only while the list is shorter than [`ORDINARY_SNAPSHOTS_MAX`], and a snapshot only
//! moves towards the front of the list. So everything behind that position belongs to a backup, and leaves with its
//! job or its series, provided that nobody locks or clones it.

use cairn_api::Code;
use cairn_proto::ids::{Layer, VolumeId};

use crate::limits::{MANUAL_BACKUP_SNAPSHOTS_MAX, ORDINARY_SNAPSHOTS_MAX};
use crate::state::Refusal;
use crate::state::backups::{JobKind, JobSpec};
use crate::state::model::State;

impl State {
    /// Returns whether the snapshots for `job` may use the reserved places, and exceed the limits of their tenant and
    /// of the cluster. The limits on jobs bound their number.
    pub(in crate::state) fn has_reserved_places(&self, job: &JobSpec) -> bool {
        job.kind == JobKind::Backup
    }

    /// Checks that volume `id` has a place for one more snapshot: for the backup `job`, or else for an ordinary one.
    pub(in crate::state) fn check_free_place(&self, id: VolumeId, job: Option<&JobSpec>) -> Result<(), Refusal> {
        let (limit, owner) = match job {
            None => (ORDINARY_SNAPSHOTS_MAX, "backups"),
            Some(job) if job.schedule.is_empty() => (MANUAL_BACKUP_SNAPSHOTS_MAX, "scheduled backups"),
            Some(_) => return Ok(()),
        };
        let volume = &self.volumes[&id];
        if volume.history.snapshots.len() < limit {
            return Ok(());
        }
        let message = format!(
            "volume `{}` has reached the limit of {limit} snapshots and bookmarks, and its other places are reserved \
             for {owner}: delete some first",
            volume.name
        );
        Err(Refusal::new(Code::TooMany, message))
    }

    /// Fails if the snapshot `layer` of volume `id` is in a reserved place. `action` names the refused operation.
    pub(in crate::state) fn check_ordinary_place(
        &self,
        id: VolumeId,
        layer: Layer,
        action: &str,
    ) -> Result<(), Refusal> {
        let volume = &self.volumes[&id];
        let position = volume.history.snapshots.range(..layer).count();
        if position < ORDINARY_SNAPSHOTS_MAX {
            return Ok(());
        }
        let message = format!(
            "the snapshot cannot be {action}, because it is in a place that is reserved for backups: delete older \
             snapshots of volume `{}` first",
            volume.name
        );
        Err(Refusal::new(Code::TooMany, message))
    }
}
