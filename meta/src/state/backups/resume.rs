//! Lets a job outlive its mover (rules JC1 to JC3). The state keeps the last checkpoint of each open job, and keeps the
//! target volume of a restore for as long as its job is open.

use cairn_api::Code;
use cairn_proto::ids::{ClientId, VolumeId};

use super::no_job;
use crate::limits::JOB_CHECKPOINT_BYTES_MAX;
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::{Outcome, Refusal, State};

record! {
    /// Command that replaces the checkpoint of an open job.
    pub struct SaveCheckpoint {
        /// Id of the job.
        pub id: u64,
        /// The checkpoint, which only movers interpret.
        pub checkpoint: Vec<u8>,
    }
}

record! {
    /// Command that hands the import into the target volume of a restore over to another client. Idempotent.
    pub struct ClaimTarget {
        /// Id of the restore job.
        pub id: u64,
        /// The client that will attach the volume.
        pub client: ClientId,
    }
}

pub(crate) fn check_checkpoint(checkpoint: &[u8]) -> Result<(), Refusal> {
    if checkpoint.len() <= JOB_CHECKPOINT_BYTES_MAX {
        return Ok(());
    }
    let message = format!("the checkpoint of a job must be at most {JOB_CHECKPOINT_BYTES_MAX} bytes long");
    Err(Refusal::new(Code::InvalidArgument, message))
}

impl State {
    pub(in crate::state) fn save_checkpoint(&mut self, command: &SaveCheckpoint) -> Result<Outcome, Refusal> {
        if !self.backups.open.contains_key(&command.id) {
            return Err(no_job(command.id));
        }
        check_checkpoint(&command.checkpoint)?;
        self.backups.checkpoints.insert(command.id, command.checkpoint.clone());
        Ok(Outcome::Done)
    }

    /// Returns the job's target volume, or `Outcome::Done` if the job has no volume that it can continue to fill.
    pub(in crate::state) fn claim_target(&mut self, time_ms: u64, command: &ClaimTarget) -> Result<Outcome, Refusal> {
        let job = self.backups.open.get(&command.id).ok_or_else(|| no_job(command.id))?;
        let id = match self.overwritten_by(command.id) {
            Some(id) => Some(self.find_live(&VolumeRef::Id(id))?.0),
            None => job.spec.target().and_then(|target| self.partial_volume(target)),
        };
        // Without an import, a guest may have written to the volume.
        let Some(id) = id.filter(|id| self.volumes[id].history.import.is_some()) else {
            return Ok(Outcome::Done);
        };
        let volume = self.volumes.get_mut(&id).expect("it was just found");
        volume.hand_over_import(command.client, time_ms);
        Ok(Outcome::Volume(id, volume.clone()))
    }

    /// Returns whether an open restore job fills volume `id`, so that the leader must not undo its import (rule JC2).
    pub(crate) fn is_restore_target(&self, id: VolumeId) -> bool {
        let is_partial = || self.volumes.get(&id).is_some_and(|it| self.is_being_restored(id, it));
        self.backups.overwrites.contains_key(&id) || is_partial()
    }

    /// Drops the checkpoint of a job that has ended, and releases the volume that it was overwriting.
    pub(super) fn release_job(&mut self, job: u64) {
        self.backups.checkpoints.remove(&job);
        if let Some(id) = self.overwritten_by(job) {
            self.backups.overwrites.remove(&id);
        }
    }
}
