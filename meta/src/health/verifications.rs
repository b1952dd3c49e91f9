//! Finds verifications that could not read their store. Such a job has found no damage, but a restore would have
//! failed in the same way (rule BI4).

use cairn_api::Code;

use crate::limits::FAILURE_SHOWN_MS;
use crate::state::backups::{BackupState, Job, JobFailureReason, JobKind, JobSpec};

/// The failures that a store causes. Damage is missing here, because it is a problem of its own.
const STORE_FAILURES: [Code; 9] = [
    Code::BackupArchived,
    Code::StoreMissing,
    Code::StoreBehind,
    Code::StoreDenied,
    Code::StoreUnreachable,
    Code::StoreRefused,
    Code::StoreFormat,
    Code::KeyUnavailable,
    Code::JobFailed,
];

/// Returns the verifications that their store has made fail within the last day, and that no later one has replaced.
pub(super) fn failed(backups: &BackupState, now_ms: u64) -> Vec<(&JobSpec, &JobFailureReason)> {
    let is_relevant = |(id, job): &(&u64, &Job)| {
        let store = backups.stores.get(&job.spec.store);
        // A job with a lower id belongs to a forgotten store of the same name.
        job.spec.kind == JobKind::Verify && store.is_some_and(|store| store.number <= **id)
    };
    let mut failures = Vec::<(&JobSpec, &JobFailureReason)>::new();
    for (_, Job { spec, end, .. }) in backups.ended.iter().filter(is_relevant) {
        let Some(end) = end else { continue };
        let failure = end.failure.as_ref();
        let store_failure = failure.filter(|it| STORE_FAILURES.iter().any(|code| it.is(*code)));
        if store_failure.is_some() || failure.is_none_or(|it| it.is(Code::BackupDamaged)) {
            failures.retain(|(earlier, _)| !covers(spec, earlier));
        }
        let is_recent = now_ms.saturating_sub(end.time_ms) < FAILURE_SHOWN_MS;
        // The failure of a schedule's verification is in the state until a retry succeeds: see `upkeep.rs`.
        let is_shown = is_recent && spec.schedule.is_empty();
        failures.extend(store_failure.filter(|_| is_shown).map(|failure| (spec, failure)));
    }
    failures
}

fn covers(later: &JobSpec, earlier: &JobSpec) -> bool {
    later.store == earlier.store && (later.series.is_empty() || later.series == earlier.series)
}
