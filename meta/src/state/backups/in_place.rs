//! Restores into an existing volume (rule JC4). Such a restore is an import with a snapshot of the previous contents.
//! After a failure the leader rolls the volume back to that snapshot. After a success the user can do so for a day.

use cairn_proto::ids::{ClientId, VolumeId};

use super::JobSpec;
use crate::limits::UNDONE_KEPT_MS;
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::history::{CreateSnapshots, NewSnapshot, RequestId, SnapshotOptions, utc_stamp};
use crate::state::{Outcome, Refusal, State};

record! {
    /// Command that queues a restore into an existing volume, and reserves that volume. Idempotent by request id.
    pub struct QueueRestoreInPlace {
        /// Request id, used to recognise retries.
        pub request: RequestId,
        /// The parameters of the restore job.
        pub spec: Box<JobSpec>,
        /// The volume to overwrite. It must be unused, and its replicas must be known to be equal.
        pub volume: VolumeId,
        /// Size in bytes of the volume in the backup.
        pub size_bytes: u64,
    }
}

record! {
    /// The open restore job that overwrites a volume.
    #[derive(Copy)]
    pub struct Overwrite {
        /// Id of the job.
        pub job: u64,
        /// Size in bytes of the volume in the backup.
        pub size_bytes: u64,
    }
}

impl State {
    pub(in crate::state) fn queue_restore_in_place(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &QueueRestoreInPlace,
    ) -> Result<Outcome, Refusal> {
        if !self.backups.jobs_of(by, command.request).is_empty() {
            return Ok(Outcome::Done);
        }
        // The check of a restore's options requires a free name.
        let without_target = JobSpec {
            restore: None,
            ..JobSpec::clone(&command.spec)
        };
        self.check_job_spec(&without_target, &[&command.spec.volume])?;
        // A refused command must change nothing, and the later steps depend on the earlier ones.
        let mut changed = self.clone();
        changed.reserve_volume(time_ms, by, command)?;
        *self = changed;
        self.queue(
            time_ms,
            by,
            command.request,
            vec![(JobSpec::clone(&command.spec), None)],
        );
        let overwrite = Overwrite {
            job: self.backups.last_job,
            size_bytes: command.size_bytes,
        };
        self.backups.overwrites.insert(command.volume, overwrite);
        Ok(Outcome::Done)
    }

    /// Takes the snapshot of the previous contents, begins the import, and grows the volume if the backup is larger.
    fn reserve_volume(&mut self, time_ms: u64, by: &str, command: &QueueRestoreInPlace) -> Result<(), Refusal> {
        let (id, volume) = self.find_live(&VolumeRef::Id(command.volume))?;
        volume.check_no_import(None)?;
        self.check_all_denied(id)?;
        // An evicted guest is about to be fenced. Until then the snapshot is refused with a transient error.
        if !volume.is_evicted() {
            volume.check_unused(&format!(", or evict it with `cairn volume evict {}`", volume.name))?;
        }
        let undo = volume.layer;
        let must_grow = command.size_bytes > volume.size_bytes;
        let snapshot = CreateSnapshots {
            snapshots: vec![NewSnapshot {
                volume: id,
                name: volume.history.free_name(&format!("undone-{}", utc_stamp(time_ms))),
                generation: volume.generation,
                head: undo,
                closed: None,
            }],
            details: SnapshotOptions {
                id: command.request,
                ..SnapshotOptions::default()
            },
        };
        self.create_snapshots(time_ms, by, &snapshot)?;
        // No client has this id, so nobody can attach the volume until a mover claims it.
        let placeholder = ClientId(command.request.0);
        let (_, volume) = self.find_mut(&VolumeRef::Id(id))?;
        volume.reserve_for_import(placeholder, undo, time_ms)?;
        if must_grow {
            let unresponsive = self.devices.iter().filter(|(_, it)| it.unresponsive);
            let unresponsive = Vec::from_iter(unresponsive.map(|(id, _)| *id));
            let growth = self.plan_growth(id, command.size_bytes, false, &unresponsive)?;
            self.grow(time_ms, id, growth);
        }
        Ok(())
    }

    /// Returns the volume that the open job `job` overwrites.
    pub(crate) fn overwritten_by(&self, job: u64) -> Option<VolumeId> {
        let found = self.backups.overwrites.iter().find(|(_, it)| it.job == job);
        found.map(|(id, _)| *id)
    }

    /// Ends the import into volume `id`, which a mover has overwritten, and gives the volume the backup's size.
    pub(super) fn finish_in_place(&mut self, time_ms: u64, id: VolumeId) -> Result<(), Refusal> {
        self.find_live(&VolumeRef::Id(id))?;
        let size_bytes = self.backups.overwrites[&id].size_bytes;
        let (_, volume) = self.find_mut(&VolumeRef::Id(id))?;
        volume.finish_import_keeping_undo(time_ms.saturating_add(UNDONE_KEPT_MS));
        // The mover has cleared the rest, so a later growth shows zeroes. A clone can't be smaller than its origin.
        let origin_bytes = volume.history.origin.map_or(0, |origin| origin.size_bytes);
        volume.history.largest_bytes = volume.extent_bytes();
        volume.size_bytes = volume.size_bytes.min(size_bytes.max(origin_bytes));
        volume.revise_urgently();
        self.reindex_volume(id);
        Ok(())
    }
}
