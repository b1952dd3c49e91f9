//! The leader's periodic work for backups: proposes the jobs that are due, and checks for late or failing backups.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use crate::leader::backups::due::{Queues, stalled};
use crate::leader::backups::movers::Movers;
use crate::leader::backups::queries::Queries;
use crate::leader::backups::survey::Survey;
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{BACKUP_GAUGES_MAX, MOVERS_KNOWN_MS};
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
    pub(crate) fn new(now: Time, planted: Planted) -> BackupMonitor {
        BackupMonitor {
            movers: Movers::new(now).with_planted(planted),
            ..BackupMonitor::default()
        }
    }
}

impl ClusterView<'_> {
    /// Whether this server has been the leader long enough for every running mover (a process that executes backup
    /// jobs) to have reported to it.
    pub(crate) fn knows_movers(&self) -> bool {
        self.now.saturating_since(self.leader.observations.leader_since) >= Duration::from_millis(MOVERS_KNOWN_MS)
    }
}

impl Leader {
    /// Advances the periodic check of the volumes' backups by one step, and returns the commands that the leader should
    /// propose.
    pub(in crate::leader) fn plan_backups(&mut self, cx: &Context<'_>, queues: &Queues) -> Vec<Command> {
        let state = cx.state;
        let clocks = self.view(cx).clocks();
        let is_sure = self.view(cx).check_ids_are_new().is_ok() && !state.is_recovering();
        let BackupMonitor {
            movers,
            queries,
            survey,
            ages,
        } = &mut self.backups;
        movers.expire(state, cx.now);
        queries.expire(cx.now);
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
        let due = queues.due_jobs(state, now_ms).into_iter().map(Command::from);
        due.chain(stalled(state, now_ms).into_iter().map(Command::from))
            .chain(orphans.map(Command::from))
            .collect()
    }
}
