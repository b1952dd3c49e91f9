//! Display text and error codes for backup jobs.

use crate::Code;
use crate::admin::{CloneOrigin, Job, JobFailure, JobKind, JobState, StoredBackup};

impl Job {
    /// Returns a human-readable name of the job's subject, such as `volume@backup`.
    pub fn object(&self) -> String {
        match (&self.volume, &self.backup, &self.target) {
            (None, ..) => "all backups".to_string(),
            (Some(volume), None, _) => volume.clone(),
            (Some(volume), Some(backup), None) => format!("{volume}@{backup}"),
            (Some(volume), Some(backup), Some(target)) => format!("{volume}@{backup} to {target}"),
        }
    }
}

impl StoredBackup {
    /// Formats the cluster that has made the backup. Includes the start of its id, because the cluster that replaces a
    /// lost one often has the same name.
    pub fn made_in(&self) -> String {
        let name = self.former_cluster_name.as_ref().unwrap_or(&self.cluster_name);
        let id = self.former_cluster_id.as_ref().unwrap_or(&self.cluster_id);
        format!("{name} ({id:.8})")
    }

    /// Returns the name of the volume that made the backup. After a take-over it may differ from that of the series.
    pub fn made_as(&self) -> &str {
        self.former_volume.as_deref().unwrap_or(&self.volume)
    }
}

impl CloneOrigin {
    /// Describes the backup from which a volume is being filled. `None` if the origin is a snapshot.
    pub fn filling_text(&self) -> Option<String> {
        let percent = self.filled_bytes().saturating_mul(100) / self.size_bytes.max(1);
        (self.volume_id == 0).then(|| match &self.backup {
            Some(backup) => format!("backup {backup} in store {}, {percent} % filled", self.store()),
            None => "a backup whose location is unknown: see `cairn status`".to_string(),
        })
    }
}

impl JobKind {
    /// Returns the job kind as shown to users.
    pub fn as_str(self) -> &'static str {
        match self {
            JobKind::Unspecified => "unknown",
            JobKind::Backup => "backup",
            JobKind::Restore => "restore",
            JobKind::Delete => "delete",
            JobKind::Verify => "verify",
            JobKind::Sweep => "sweep",
            JobKind::Expire => "expire",
        }
    }
}

impl JobState {
    /// Returns the job state as shown to users.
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
    /// Creates a job failure. `message` should say what failed and what to do about it.
    pub fn new(code: Code, message: impl Into<String>) -> JobFailure {
        JobFailure {
            code: code.as_str().to_string(),
            message: message.into(),
        }
    }

    /// Returns the failure's error code. A code unknown to this version maps to `job-failed`.
    pub fn known_code(&self) -> Code {
        Code::from_text(&self.code).unwrap_or(Code::JobFailed)
    }
}
