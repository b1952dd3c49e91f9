//! Health check of the regular verification and the expiry of backups.

use cairn_api::Code;
use cairn_api::names::METADATA;

use crate::state::State;
use crate::state::backups::{JobFailureReason, JobKind};
use crate::state::schedules::upkeep::UpkeepTask;

/// A verification or expiry that a schedule requires, and whose last job has failed.
pub(crate) struct FailingTask<'a> {
    pub(super) task: &'a UpkeepTask,
    /// Full name of the volume.
    pub(super) volume: &'a str,
    failure: &'a JobFailureReason,
}

pub(crate) fn failing(state: &State) -> impl Iterator<Item = FailingTask<'_>> {
    let failed = state.upkeep().failed.iter();
    let failing = failed.filter(|(task, (_, failure))| !failure.is(Code::Cancelled) && state.is_required(task));
    failing.map(|(task, (_, failure))| {
        let existing = state.volumes().get(&task.volume).map(|it| it.name.as_str());
        let deleted = state.upkeep().deleted.get(task).map(|it| it.volume.as_str());
        FailingTask {
            task,
            volume: existing.or(deleted).unwrap_or(METADATA),
            failure,
        }
    })
}

impl FailingTask<'_> {
    pub(super) fn message(&self) -> String {
        let work = match self.task.kind {
            JobKind::Verify => "regular verification",
            _ => "expiry",
        };
        format!(
            "the {work} of the backups of `{}` in store `{}` failed: {} ({})",
            self.volume, self.task.store, self.failure.message, self.failure.code
        )
    }
}
