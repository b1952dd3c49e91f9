//! The retention of scheduled backups: the rules that a job applies, and the job that only deletes expired backups.

use cairn_api::internal::{FinishJobRequest, MoverJob};
use cairn_backup::{Expiry, Retention, Store};

use crate::backup::owner_of;
use crate::job::{Job, with_retention};
use crate::job_error::JobError;
use crate::maintenance::{append_note, confirm, series_of};

/// Returns the rules by which the job drops older backups of its schedule. `None` if it drops none.
pub(crate) fn retention_of(order: &MoverJob) -> Option<Retention> {
    (order.keep > 0).then(|| Retention {
        keep: order.keep,
        rules: order.retention.as_ref().map(|it| it.time_rules()).unwrap_or_default(),
        protect_group: order.complete_set_id.as_ref().and_then(|id| id.parse().ok()),
        latest_group: order.latest_set_id.as_ref().and_then(|id| id.parse().ok()),
        superseded_group: order.superseded_set_id.as_ref().and_then(|id| id.parse().ok()),
    })
}

/// Deletes the backups that the job's schedule no longer keeps.
pub(crate) async fn run(job: &Job, store: &Store, report: &mut FinishJobRequest) -> Result<(), JobError> {
    let order = &with_retention(&job.order, &job.retention);
    let expiry = match retention_of(order) {
        _ if order.retention.as_ref().is_some_and(|it| it.drop_all) => Expiry::All,
        Some(retention) => Expiry::Outdated(retention),
        None => {
            append_note(
                report,
                "deleted no backups, because the schedule has changed or a restore needs them",
            );
            return Ok(());
        }
    };
    let owner = owner_of(job, order.volume_id);
    let now_ms = order.retention.as_ref().and_then(|it| it.now_unix_ms);
    let expired = store
        .expire(series_of(order)?, &owner, &order.schedule, &expiry, now_ms)
        .await?;
    if let Some((catalog, _)) = &expired {
        confirm(report, catalog);
    }
    let count = expired.map_or(0, |(_, dropped)| dropped.len());
    append_note(report, format_args!("backups deleted: {count}"));
    Ok(())
}
