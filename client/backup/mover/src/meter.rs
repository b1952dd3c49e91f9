//! Estimates the rate and the remaining time of a job or a round.

use std::collections::VecDeque;
use std::time::Instant;

use cairn_api::admin::JobProgress;
use cairn_backup::Status;

use crate::limits::RATE_SAMPLES_MAX;

/// The recent samples of one job's status, oldest first.
#[derive(Default)]
pub(crate) struct ProgressMeter(VecDeque<(Instant, Status)>);

impl ProgressMeter {
    /// Records the current status, and returns it as a report for the leader.
    pub(crate) fn sample(&mut self, now: Status) -> JobProgress {
        if self.0.len() == RATE_SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((Instant::now(), now));
        let (since, oldest) = self.0[0];
        let rate = |new: u64, old: u64| (new.saturating_sub(old) as f64 / since.elapsed().as_secs_f64()) as u64;
        let bytes_left = now.total_bytes.saturating_sub(now.done_bytes);
        JobProgress {
            phase: now.phase.name().to_string(),
            done_bytes: now.done_bytes,
            total_bytes: now.total_bytes,
            bytes_per_second: rate(now.transferred_bytes, oldest.transferred_bytes),
            seconds_left: bytes_left.checked_div(rate(now.done_bytes, oldest.done_bytes)),
            ..JobProgress::default()
        }
    }
}
