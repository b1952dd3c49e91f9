//! Decides whether a failed attempt of a job is repeated (rule JC3).
//!
//! A job that has not begun loses nothing by failing, and its error may be a wrong setting, so it fails soon. A job
//! that has begun waits for the store, the keys and the cluster, because a failure would discard its work.

use std::time::{Duration, Instant};

use cairn_api::Code;
use cairn_api::admin::JobKind;

use crate::job_error::{JobError, truncate};
use crate::limits::{ATTEMPT_PAUSE, ATTEMPTS_MAX, JOB_PATIENCE, RESTORE_PATIENCE, SPACE_RETRIES_MAX, START_PATIENCE};

/// The failures of one job since its last progress.
#[derive(Debug)]
pub(crate) struct Retries {
    kind: JobKind,
    has_begun: bool,
    /// Time of the last progress, or of the job's start on this mover.
    advanced_at: Instant,
    failures: u32,
    last_error: Option<String>,
}

impl Retries {
    pub(crate) fn new(kind: JobKind, has_begun: bool, now: Instant) -> Retries {
        Retries {
            kind,
            has_begun,
            advanced_at: now,
            failures: 0,
            last_error: None,
        }
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub(crate) fn record_progress(&mut self, now: Instant) {
        *self = Retries::new(self.kind, true, now);
    }

    /// Returns the pause before the next attempt, or `None` if the job must fail with `error`.
    pub(crate) fn record_failure(&mut self, error: &JobError, now: Instant) -> Option<Duration> {
        self.failures += 1;
        self.last_error = Some(truncate(error.message.clone()));
        let is_transient = match error.code {
            Code::StoreUnreachable | Code::StoreMissing | Code::KeyUnavailable => self.has_begun,
            // The secret may have been rotated. The next attempt reads it again.
            Code::StoreDenied => self.has_begun && self.failures == 1,
            // The devices may need a little longer to compress what the restore has written.
            Code::NoSpace => self.failures <= SPACE_RETRIES_MAX,
            _ => error.is_retryable(),
        };
        let patience = match (self.has_begun, self.kind) {
            (false, _) if self.failures >= ATTEMPTS_MAX => Duration::ZERO,
            (false, _) => START_PATIENCE,
            (true, JobKind::Restore) => RESTORE_PATIENCE,
            (true, _) => JOB_PATIENCE,
        };
        let may_wait = now.saturating_duration_since(self.advanced_at) < patience;
        (is_transient && may_wait).then(|| ATTEMPT_PAUSE * self.failures.min(ATTEMPTS_MAX))
    }

    /// Returns the last error and the time without progress, if the job has made no progress since a failure.
    pub(crate) fn stall(&self, now: Instant) -> Option<(String, Duration)> {
        let error = self.last_error.clone()?;
        Some((error, now.saturating_duration_since(self.advanced_at)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the time after which a job that always fails with `code` gives up.
    fn endurance(kind: JobKind, has_begun: bool, code: Code) -> Duration {
        let start = Instant::now();
        let mut retries = Retries::new(kind, has_begun, start);
        let mut now = start;
        while let Some(pause) = retries.record_failure(&JobError::new(code, "down"), now) {
            now += pause;
        }
        now - start
    }

    #[test]
    fn unavailable_store_is_retried_only_after_the_job_has_started() {
        for code in [Code::StoreUnreachable, Code::StoreMissing, Code::KeyUnavailable] {
            assert_eq!(endurance(JobKind::Restore, false, code), Duration::ZERO);
            assert!(endurance(JobKind::Restore, true, code) >= RESTORE_PATIENCE);
            assert!((JOB_PATIENCE..2 * JOB_PATIENCE).contains(&endurance(JobKind::Sweep, true, code)));
        }
        assert!((ATTEMPT_PAUSE..START_PATIENCE).contains(&endurance(JobKind::Backup, false, Code::NotLeader)));
        assert_eq!(endurance(JobKind::Restore, true, Code::StoreDenied), ATTEMPT_PAUSE);
        assert_eq!(endurance(JobKind::Restore, true, Code::NoSpace), 3 * ATTEMPT_PAUSE);
        assert_eq!(endurance(JobKind::Restore, true, Code::BackupDamaged), Duration::ZERO);
    }

    #[test]
    fn progress_resets_retry_deadline_and_ends_stall() {
        let start = Instant::now();
        let error = JobError::new(Code::StoreUnreachable, "down");
        let mut retries = Retries::new(JobKind::Verify, true, start);
        let later = start + JOB_PATIENCE / 2;
        assert!(retries.record_failure(&error, later).is_some());
        assert_eq!(retries.stall(later), Some(("down".to_string(), JOB_PATIENCE / 2)));
        retries.record_progress(later);
        assert_eq!(retries.stall(later), None);
        assert!(retries.record_failure(&error, start + JOB_PATIENCE).is_some());
        assert!(retries.record_failure(&error, later + JOB_PATIENCE).is_none());
    }
}
