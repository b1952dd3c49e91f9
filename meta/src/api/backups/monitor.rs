//! The leader's periodic work for backups: proposes jobs that are due, and reports backup problems and metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;
use cairn_proto::units::{ByteSize, utc};

use crate::backups::due::{Queues, stalled};
use crate::backups::movers::Movers;
use crate::backups::queries::Queries;
use crate::backups::survey::{Finding, Survey};
use crate::limits::{BACKUP_GAUGES_MAX, MOVERS_KNOWN_MS};
use crate::server::driver::Context;
use crate::state::access::{Access, Rpc};
use crate::state::backups::{Series, tenant_of};
use crate::state::command::Command;

/// The leader's in-memory backup state: the running movers (the processes that copy data to and from backup stores),
/// pending requests to list a store, and the results of the periodic check for late or failing backups.
#[derive(Debug, Default)]
pub(crate) struct BackupMonitor {
    pub(crate) movers: Movers,
    pub(crate) queries: Queries,
    pub(crate) survey: Survey,
    /// Handles of each volume's `cairn_backup_age_seconds` gauges. A gauge is removed when its last handle is dropped.
    ages: BTreeMap<VolumeId, Vec<metrics::Gauge>>,
}

impl BackupMonitor {
    pub(crate) fn new(now: Time) -> BackupMonitor {
        BackupMonitor {
            movers: Movers::new(now),
            ..BackupMonitor::default()
        }
    }
}

impl Context<'_> {
    /// Whether this server has been the leader long enough for every running mover (a process that executes backup
    /// jobs) to have reported to it.
    pub(super) fn knows_movers(&self) -> bool {
        self.now.saturating_since(self.leader.heal.leader_since) >= Duration::from_millis(MOVERS_KNOWN_MS)
    }
}

/// Advances the periodic check of the volumes' backups by one step, and returns the commands that the leader should
/// propose.
pub(crate) fn step(world: &mut Context<'_>, queues: &Queues) -> Vec<Command> {
    let state = world.state;
    let clocks = world.clocks();
    let is_sure = world.check_ids_are_new().is_ok() && !state.is_recovering();
    let BackupMonitor {
        movers,
        queries,
        survey,
        ages,
    } = &mut world.leader.backups;
    movers.expire(state, world.now);
    queries.expire(world.now);
    let (visited, orphans) = survey.step(state, movers, clocks.expiry_ms());
    for id in visited {
        let has_room = ages.len() < BACKUP_GAUGES_MAX || ages.contains_key(&id);
        let gauges = Vec::from_iter(survey.of(id).iter().filter(|_| has_room).filter_map(|it| {
            let age_ms = it.age_ms?;
            let labels = [("volume", it.volume.clone()), ("store", it.store.clone())];
            let gauge = metrics::gauge!("cairn_backup_age_seconds", &labels);
            gauge.set((age_ms / 1000) as f64);
            Some(gauge)
        }));
        ages.remove(&id);
        ages.extend((!gauges.is_empty()).then_some((id, gauges)));
    }
    let Some(now_ms) = clocks.agreed_ms().filter(|_| is_sure) else {
        return Vec::new();
    };
    let due = queues.due_jobs(state, now_ms).into_iter().map(Command::from);
    due.chain(stalled(state, now_ms).into_iter().map(Command::from))
        .chain(orphans.map(Command::from))
        .collect()
}

pub(crate) fn update_metrics(world: &Context<'_>) {
    let BackupMonitor { movers, survey, .. } = &world.leader.backups;
    let running: usize = movers.all().map(|mover| mover.jobs.len()).sum();
    let open = if world.is_leader {
        world.state.backups.open.len()
    } else {
        0
    };
    let late = survey
        .troubled()
        .filter(|(_, it)| it.problems.contains(&ProblemCode::BackupLate));
    metrics::gauge!("cairn_meta_jobs", "state" => "running").set(running as f64);
    metrics::gauge!("cairn_meta_jobs", "state" => "queued").set(open.saturating_sub(running) as f64);
    metrics::gauge!("cairn_meta_movers").set(movers.all().count() as f64);
    metrics::gauge!("cairn_meta_backups_late").set(late.count() as f64);
}

/// Returns the backup problems that the caller may see, one per problem code and store. Each message describes the
/// first case and counts the others.
pub(crate) fn problems<'a>(world: &'a Context<'_>, access: &Access) -> Vec<Problem> {
    let backups = &world.state.backups;
    let watch = &world.leader.backups;
    let mut found = BTreeMap::<(&str, &str), Problem>::new();
    let mut say = |code: ProblemCode, store: &'a str, volume: &str, message: &dyn Fn() -> String| {
        let is_true = code != ProblemCode::NoMover || (world.knows_movers() && !watch.movers.serves_store(store));
        if is_true && access.permits(Rpc::ListSeries, tenant_of(volume), false) {
            let new = || Problem::new(code, message()).about(store).with_extent(0);
            found.entry((code.as_str(), store)).or_insert_with(new).extent += 1;
        }
    };
    for (id, finding) in watch.survey.troubled() {
        for code in &finding.problems {
            let message = || describe(*code, finding, backups.series_in(&finding.store, id));
            say(*code, &finding.store, &finding.volume, &message);
        }
    }
    for order in backups.open.values().map(|job| &job.spec) {
        say(ProblemCode::NoMover, &order.store, &order.volume, &|| {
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
            say(ProblemCode::BackupDamaged, name, &damage.volume, &message);
        }
        if let Some(failure) = store.sweep_failure() {
            let message = || format!("the sweep of store `{name}` has failed: {}", failure.message);
            say(ProblemCode::BackupFailing, name, "", &message);
        }
    }
    let counted = found.into_values().map(|mut problem| {
        if problem.code == ProblemCode::NoMover.as_str() {
            problem.extent = 1;
        } else if problem.extent > 1 {
            problem.message = format!("{} cases, such as: {}", problem.extent, problem.message);
        }
        problem
    });
    counted.collect()
}

pub(super) fn no_mover_message(store: &str) -> String {
    format!("no running mover has store `{store}`: start `cairn serve mover` with a section [stores.{store}]")
}

fn describe(code: ProblemCode, Finding { volume, store, .. }: &Finding, series: Option<&Series>) -> String {
    let series = series.cloned().unwrap_or_default();
    match code {
        ProblemCode::BackupLate => {
            let since = series
                .last
                .map(|it| format!(" since {}", utc(it.time_ms)))
                .unwrap_or_default();
            format!("`{volume}` has had no backup in store `{store}`{since}: see `cairn backup jobs`")
        }
        ProblemCode::BackupFailing => {
            let why = series.failure.map(|(_, it)| format!(": {} ({})", it.message, it.code));
            format!(
                "the last backup of `{volume}` to store `{store}` has failed{}",
                why.unwrap_or_default()
            )
        }
        ProblemCode::BackupDamaged => format!(
            "the last backup of `{volume}` in store `{store}` lacks {} that the cluster can't read: keep older backups",
            ByteSize(series.lost_bytes)
        ),
        _ => no_mover_message(store),
    }
}
