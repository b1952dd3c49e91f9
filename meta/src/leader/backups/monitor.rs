//! The leader's periodic work for backups: proposes the jobs that are due, and checks for late or failing backups.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::upkeep::UpkeepPlanner;
use crate::health::protection::ShortfallSurvey;
use crate::leader::backups::due::{Queues, over_quota, stalled};
use crate::leader::backups::movers::Movers;
use crate::leader::backups::queries::Queries;
use crate::leader::backups::survey::Survey;
use crate::leader::backups::suspects::Suspects;
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{BACKUP_GAUGES_MAX, MOVERS_KNOWN_MS};
use crate::state::State;
use crate::state::command::Command;

/// The leader's in-memory backup state: the running movers (the processes that copy data to and from backup stores),
/// pending requests to list a store, and the results of the periodic check for late or failing backups.
#[derive(Debug, Default)]
pub(crate) struct BackupMonitor {
    pub(crate) movers: Movers,
    pub(crate) queries: Queries,
    pub(crate) survey: Survey,
    /// Finds the volumes that lack some other protection, at the pace of `survey`.
    pub(crate) shortfalls: ShortfallSurvey,
    pub(crate) suspects: Suspects,
    upkeep: UpkeepPlanner,
    /// Handles of each volume's `cairn_backup_age_seconds` gauges. A gauge is removed when its last handle is dropped.
    ages: BTreeMap<VolumeId, Vec<metrics::Gauge>>,
    /// Handles of the gauges of the stores' sizes.
    sizes: Vec<metrics::Gauge>,
}

impl BackupMonitor {
    pub(crate) fn new(now: Time, planted: Planted) -> BackupMonitor {
        BackupMonitor {
            movers: Movers::new(now).with_planted(planted),
            ..BackupMonitor::default()
        }
    }
}

fn size_gauges(state: &State) -> Vec<metrics::Gauge> {
    let mut gauges = Vec::new();
    for store in state.backups.stores.keys() {
        let usage = state.store_usage.totals(store);
        let values = [
            ("cairn_meta_store_bytes", usage.map(|it| it.stored_bytes())),
            ("cairn_meta_store_free_bytes", usage.and_then(|it| it.free_bytes())),
        ];
        for (name, bytes) in values {
            let Some(bytes) = bytes else { continue };
            let gauge = metrics::gauge!(name, "store" => store.clone());
            gauge.set(bytes as f64);
            gauges.push(gauge);
        }
    }
    gauges
}

impl ClusterView<'_> {
    /// Whether this server has been the leader long enough for every running mover (a process that executes backup
    /// jobs) to have reported to it.
    pub(crate) fn knows_movers(&self) -> bool {
        self.now.saturating_since(self.leader.term.observations.leader_since) >= Duration::from_millis(MOVERS_KNOWN_MS)
    }
}

impl Leader {
    /// Advances the periodic check of the volumes' backups by one step, and returns the commands that the leader should
    /// propose.
    pub(in crate::leader) fn plan_backups(&mut self, cx: &Context<'_>, queues: &Queues) -> Vec<Command> {
        let state = cx.state;
        let clocks = self.view(cx).clocks();
        let is_sure = self.view(cx).check_ids_are_new().is_ok() && !state.is_recovering();
        let knows_movers = self.view(cx).knows_movers();
        let BackupMonitor {
            movers,
            queries,
            survey,
            shortfalls,
            suspects,
            upkeep,
            ages,
            sizes,
        } = &mut self.term.backups;
        *sizes = size_gauges(state);
        movers.expire(state, cx.now);
        queries.expire(cx.now);
        shortfalls.step(state);
        let (visited, orphans) = survey.step(state, movers, clocks.expiry_ms());
        for id in visited {
            let has_slot = ages.len() < BACKUP_GAUGES_MAX || ages.contains_key(&id);
            let gauges = Vec::from_iter(survey.of(id).iter().filter(|_| has_slot).filter_map(|it| {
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
        // A new leader can't yet distinguish a queued job from a running one.
        let over_quota = if knows_movers {
            over_quota(state, movers)
        } else {
            Vec::new()
        };
        let due = queues.due_jobs(state, now_ms).into_iter();
        let due = due.chain(upkeep.step(state, movers, now_ms)).map(Command::from);
        due.chain(stalled(state, now_ms).into_iter().map(Command::from))
            .chain(over_quota.into_iter().map(Command::from))
            .chain(orphans.map(Command::from))
            .chain(suspects.take_jobs(state, now_ms).into_iter().map(Command::from))
            .collect()
    }
}
