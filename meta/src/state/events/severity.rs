//! The severity of each event. A kind that is not listed here is a notice.
//!
//! The severity is not stored. But it selects the ring of an event, so from feature level 2 on a change of this table
//! is a change of what `apply` does.

use super::{Event, EventCause, EventDetails, EventKind};
use crate::state::severity::Severity;

impl Event {
    /// Returns the urgency of the event. The end of a health problem has the same severity as its start, so that a
    /// filter shows both or neither.
    pub fn severity(&self) -> Severity {
        match (&self.details, &self.cause) {
            (EventDetails::ProblemStarted { problem, .. } | EventDetails::ProblemEnded { problem }, _) => {
                problem.severity
            }
            (EventDetails::ClientTookOver { .. }, Some(EventCause::WorkerPreempted)) => Severity::Routine,
            (EventDetails::JobCancelled { .. }, _) => Severity::Notice,
            (EventDetails::CompactionEnded { failure: Some(_) }, _) => Severity::Warning,
            (EventDetails::MirrorPromoted { is_forced: true, .. } | EventDetails::MirrorRetired { .. }, _) => {
                Severity::Warning
            }
            _ => self.severity_of_kind(),
        }
    }

    fn severity_of_kind(&self) -> Severity {
        use EventKind::*;
        match self.kind {
            Attached | Detached | Probed | SnapshotRead | RepairWorkerBegan | RepairWorkerDone => Severity::Routine,
            // Schedules take and delete snapshots all day.
            SnapshotTaken | SnapshotDeleted if self.by.is_none() && self.cause.is_none() => Severity::Routine,
            TakenOver | GuestRefused | GuestEvicted | GuestWaits | JobFailed | FloorRefused | NewerReplica => {
                Severity::Warning
            }
            DeviceDown | DeviceFailed | DeviceReformatted | Replaced | RecoveryBegan => Severity::Warning,
            SnapshotUnlocked => Severity::Warning,
            SignInFailed => Severity::Warning,
            DeviceLostWrites | GuestErrors => Severity::Critical,
            _ => Severity::Notice,
        }
    }
}
