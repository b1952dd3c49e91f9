//! The events whose severity depends on their contents. All others have the severity that their kind declares.
//!
//! The severity is not stored. But it selects the ring of an event, so changing it to or from `Routine` changes what
//! `apply` does.

use super::{Event, EventCause, EventDetails, EventKind};
use crate::state::monitoring::severity::Severity;

impl Event {
    /// Returns the urgency of the event. The end of a health problem has the same severity as its start, so that a
    /// filter shows both or neither.
    pub fn severity(&self) -> Severity {
        let is_snapshot = matches!(self.kind(), EventKind::SnapshotTaken | EventKind::SnapshotDeleted);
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
            // Schedules take and delete snapshots all day.
            (_, None) if is_snapshot && self.by.is_none() => Severity::Routine,
            _ => self.kind().severity(),
        }
    }
}
