//! Health checks of backups: late, failing or damaged backups, and stores that no mover serves.

use std::collections::BTreeMap;

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;
use cairn_proto::units::{ByteSize, utc};

use crate::leader::ClusterView;
use crate::leader::backups::survey::Finding;
use crate::state::access::{Access, Rpc};
use crate::state::backups::{Series, tenant_of};

/// Returns the backup problems that the caller may see, one per problem code and store. Each message describes the
/// first case and counts the others.
pub(super) fn check<'a>(cluster: &'a ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let backups = &cluster.state.backups;
    let watch = cluster.leader.backups();
    let mut found = BTreeMap::<(&str, &str), Problem>::new();
    let mut report = |code: ProblemCode, store: &'a str, volume: &str, message: &dyn Fn() -> String| {
        let is_true = code != ProblemCode::NoMover || (cluster.knows_movers() && !watch.movers.serves_store(store));
        if is_true && access.permits(Rpc::ListSeries, tenant_of(volume), false) {
            let new = || Problem::new(code, message()).about(store).with_extent(0);
            found.entry((code.as_str(), store)).or_insert_with(new).extent += 1;
        }
    };
    for (id, finding) in watch.survey.troubled() {
        for code in &finding.problems {
            let message = || describe(*code, finding, backups.series_in(&finding.store, id));
            report(*code, &finding.store, &finding.volume, &message);
        }
    }
    for order in backups.open.values().map(|job| &job.spec) {
        report(ProblemCode::NoMover, &order.store, &order.volume, &|| {
            no_mover_message(&order.store)
        });
    }
    for (name, store) in &backups.stores {
        for (series, damage) in &store.damaged {
            let which = if damage.volume.is_empty() {
                series
            } else {
                &damage.volume
            };
            let message = || format!("backups of `{which}` in store `{name}` are damaged: {}", damage.message);
            report(ProblemCode::BackupDamaged, name, &damage.volume, &message);
        }
        if let Some(failure) = store.sweep_failure() {
            let message = || {
                format!(
                    "the sweep (garbage collection) of backup store `{name}` failed: {}",
                    failure.message
                )
            };
            report(ProblemCode::BackupFailing, name, "", &message);
        }
    }
    let counted = found.into_values().map(|mut problem| {
        if problem.code == ProblemCode::NoMover.as_str() {
            problem.extent = 1;
        } else if problem.extent > 1 {
            problem.message = format!("{} occurrences, for example: {}", problem.extent, problem.message);
        }
        problem
    });
    counted.collect()
}

pub(crate) fn no_mover_message(store: &str) -> String {
    format!(
        "no running mover is configured for backup store `{store}`: start `cairn serve mover` with a \
         [stores.{store}] section in its configuration"
    )
}

fn describe(code: ProblemCode, Finding { volume, store, .. }: &Finding, series: Option<&Series>) -> String {
    let series = series.cloned().unwrap_or_default();
    match code {
        ProblemCode::BackupLate => {
            let since = series
                .last
                .map(|it| format!(" since {}", utc(it.time_ms)))
                .unwrap_or_default();
            format!("`{volume}` has not been backed up to store `{store}`{since}: see `cairn backup jobs`")
        }
        ProblemCode::BackupFailing => {
            let why = series.failure.map(|(_, it)| format!(": {} ({})", it.message, it.code));
            format!(
                "the last backup of `{volume}` to store `{store}` failed{}",
                why.unwrap_or_default()
            )
        }
        ProblemCode::BackupDamaged => format!(
            "the last backup of `{volume}` in store `{store}` is missing {} of data that the cluster could not read: \
             keep the older backups",
            ByteSize(series.lost_bytes)
        ),
        _ => no_mover_message(store),
    }
}
