//! The words for jobs.

use crate::Code;
use crate::admin::{Job, JobFailure, JobKind, JobState};

impl Job {
    /// What it is about, for people.
    pub fn object(&self) -> String {
        match (&self.volume, &self.backup, &self.target) {
            (None, ..) => "all backups".to_string(),
            (Some(volume), None, _) => volume.clone(),
            (Some(volume), Some(backup), None) => format!("{volume}@{backup}"),
            (Some(volume), Some(backup), Some(target)) => format!("{volume}@{backup} to {target}"),
        }
    }
}

impl JobKind {
    /// The text that users see.
    pub fn as_str(self) -> &'static str {
        match self {
            JobKind::Unspecified => "unknown",
            JobKind::Backup => "backup",
            JobKind::Restore => "restore",
            JobKind::Delete => "delete",
            JobKind::Verify => "verify",
            JobKind::Sweep => "sweep",
        }
    }
}

impl JobState {
    /// The text that users see.
    pub fn as_str(self) -> &'static str {
        match self {
            JobState::Unspecified => "unknown",
            JobState::Queued => "queued",
            JobState::Running => "running",
            JobState::Done => "done",
            JobState::Failed => "failed",
            JobState::Cancelled => "cancelled",
        }
    }
}

impl JobFailure {
    /// `message` says what has failed, and what to do.
    pub fn new(code: Code, message: impl Into<String>) -> JobFailure {
        JobFailure {
            code: code.as_str().to_string(),
            message: message.into(),
        }
    }

    /// Its code. That of a later version counts as `job-failed`.
    pub fn known_code(&self) -> Code {
        Code::from_text(&self.code).unwrap_or(Code::JobFailed)
    }
}
