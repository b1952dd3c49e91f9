//! Health checks of backups: late, failing or damaged backups, and stores that no mover serves.

use std::collections::BTreeMap;

use cairn_api::admin::Problem;
use cairn_api::names::KEY_DAMAGE;
use cairn_api::{Code, ProblemCode};
use cairn_proto::ids::VolumeId;
use cairn_proto::units::{ByteSize, utc};

use crate::leader::ClusterView;
use crate::leader::backups::survey::Finding;
use crate::limits::JOB_STALL_S;
use crate::state::access::{Access, Rpc};
use crate::state::backups::usage::StoreUsage;
use crate::state::backups::{Series, tenant_of};

/// Returns the backup problems that the caller may see, one per problem code and store. Each message describes the
/// first case and counts the others.
pub(super) fn check<'a>(cluster: &'a ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let backups = &cluster.state.backups;
    let watch = cluster.leader.backups();
    let mut found = BTreeMap::<(&str, &str), Problem>::new();
    let mut report = |code: ProblemCode, store: &'a str, volume: &str, message: &dyn Fn() -> String| {
        if is_certain(cluster, code, store) && access.permits(Rpc::ListSeries, tenant_of(volume), false) {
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
    for (id, progress) in watch.movers.all().flat_map(|mover| &mover.jobs) {
        if let Some(job) = backups.open.get(id).filter(|_| progress.stalled_seconds >= JOB_STALL_S) {
            let minutes = progress.stalled_seconds / 60;
            let message = || {
                format!(
                    "job {id} has made no progress for {minutes} minutes, and is being retried: {}",
                    progress.retry_reason()
                )
            };
            report(ProblemCode::BackupFailing, &job.spec.store, &job.spec.volume, &message);
        }
    }
    for (spec, failure) in super::verifications::failed(backups, cluster.clocks().expiry_ms()) {
        let message = || {
            format!(
                "a verification of backup store `{}` failed: {} ({})",
                spec.store, failure.message, failure.code
            )
        };
        report(ProblemCode::BackupFailing, &spec.store, &spec.volume, &message);
    }
    for it in super::filling::findings(cluster) {
        report(it.code, it.subject, it.volume, &|| it.message.clone());
    }
    for it in super::upkeep::failing(cluster.state) {
        report(ProblemCode::BackupFailing, &it.task.store, it.volume, &|| it.message());
    }
    for (name, store) in &backups.stores {
        for (series, damage) in BTreeMap::from_iter(store.needs_full_backup.iter().chain(&store.damaged)) {
            let which = if damage.volume.is_empty() {
                series
            } else {
                &damage.volume
            };
            let message = || match series.as_str() {
                KEY_DAMAGE => format!(
                    "in backup store `{name}`, {}. Find out what deletes or changes objects there, and run `cairn \
                     backup verify --store {name}`",
                    damage.message
                ),
                _ => format!("backups of `{which}` in store `{name}` are damaged: {}", damage.message),
            };
            report(ProblemCode::BackupDamaged, name, &damage.volume, &message);
        }
        if let Some(failure) = store.sweep_failure() {
            let message = || {
                format!(
                    "the sweep (garbage collection) of backup store `{name}` failed: {}",
                    failure.message
                )
            };
            let code = match failure.is(Code::StoreFull) {
                true => ProblemCode::StoreFull,
                false => ProblemCode::BackupFailing,
            };
            report(code, name, "", &message);
        }
        if let Some(usage) = cluster.state.store_usage.totals(name).filter(|it| it.is_nearly_full()) {
            report(ProblemCode::StoreNearlyFull, name, "", &|| {
                nearly_full_message(name, usage)
            });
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

/// Returns the problems that [`check`] counts for the backups of volume `id`.
pub(super) fn of_volume(cluster: &ClusterView<'_>, id: VolumeId) -> Vec<Problem> {
    let findings = cluster.leader.backups().survey.of(id).iter();
    let problems = findings.flat_map(|finding| {
        let series = cluster.state.backups.series_in(&finding.store, id);
        let codes = finding.problems.iter();
        let codes = codes.filter(|code| is_certain(cluster, **code, &finding.store));
        codes.map(move |code| Problem::new(*code, describe(*code, finding, series)))
    });
    problems.collect()
}

/// Returns false for `no-mover` while a mover of `store` may have yet to report, or is in maintenance.
fn is_certain(cluster: &ClusterView<'_>, code: ProblemCode, store: &str) -> bool {
    let movers = &cluster.leader.backups().movers;
    let is_served = || movers.serves_store(store) || cluster.state.is_store_in_maintenance(store);
    code != ProblemCode::NoMover || (cluster.knows_movers() && !is_served())
}

fn nearly_full_message(store: &str, usage: &StoreUsage) -> String {
    format!(
        "backup store `{store}` holds {} and has only {} free: enlarge it or delete backups, then run `cairn backup \
         sweep --store {store}`",
        ByteSize(usage.stored_bytes()),
        ByteSize(usage.free_bytes().unwrap_or(0))
    )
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
        ProblemCode::BackupUnscheduled => {
            let (key, value) = cairn_api::names::NO_BACKUP_LABEL;
            format!(
                "`{volume}` had scheduled backups in store `{store}`, and has no backup schedule now: set one with \
                 `cairn schedule set`, or give the volume the label {key}={value}"
            )
        }
        ProblemCode::BackupFailing | ProblemCode::StoreFull => {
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
