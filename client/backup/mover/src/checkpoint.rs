//! The checkpoint of a running job: the work that another attempt, on any mover, need not repeat (rule JC1).

use std::sync::Mutex;

use cairn_api::internal::{FinishJobRequest, JobCheckpoint};
use cairn_backup::{Cursor, Progress, Result, SeriesId};

use crate::job_error::JobError;
use crate::stores::lock;

/// The completed steps of a job. The position within the current step is the cursor of the job's [`Progress`]. The
/// default value is the start of any job.
#[derive(Debug, Default)]
pub struct Checkpoints(Mutex<JobCheckpoint>);

impl Checkpoints {
    /// Continues from `saved`, and sets the cursor of `progress` accordingly.
    pub(crate) fn resume(saved: JobCheckpoint, progress: &Progress) -> Checkpoints {
        progress.set_cursor(Cursor::from_bytes(&saved.cursor));
        Checkpoints(Mutex::new(saved))
    }

    pub(crate) fn current(&self, progress: &Progress) -> JobCheckpoint {
        JobCheckpoint {
            cursor: progress.cursor().to_bytes(),
            ..lock(&self.0).clone()
        }
    }

    /// Returns the report of the completed steps, with which the next attempt begins.
    pub(crate) fn report(&self) -> FinishJobRequest {
        lock(&self.0).report.clone().unwrap_or_default()
    }

    /// Fails if the job has found a fault in a completed series.
    pub(crate) fn verdict(&self) -> Result<(), JobError> {
        match &lock(&self.0).failure {
            Some(failure) => Err(JobError::new(failure.known_code(), &failure.message)),
            None => Ok(()),
        }
    }

    /// Returns the last completed series. Jobs visit series in the order of their ids.
    pub(crate) fn finished_series(&self) -> Option<SeriesId> {
        lock(&self.0).finished_series.parse().ok()
    }

    /// Records that all series up to `id` are complete, with the `report` and the `verdict` so far.
    pub(crate) fn finish_series(&self, id: SeriesId, report: &FinishJobRequest, verdict: &Result<()>) {
        let mut checkpoint = lock(&self.0);
        checkpoint.finished_series = id.to_string();
        checkpoint.report = Some(report.clone());
        if let (None, Err(error)) = (&checkpoint.failure, verdict) {
            checkpoint.failure = Some(JobError::from(error.clone()).into());
        }
    }

    /// Returns the id of the volume that a restore has begun to fill, or 0.
    pub(crate) fn volume_id(&self) -> u64 {
        lock(&self.0).volume_id
    }

    /// Records that a restore starts to fill the volume `id` from the beginning.
    pub(crate) fn begin_volume(&self, id: u64, report: &FinishJobRequest, progress: &Progress) {
        progress.set_cursor(Cursor::default());
        let mut checkpoint = lock(&self.0);
        checkpoint.volume_id = id;
        checkpoint.report = Some(report.clone());
    }
}
