//! Finds the volumes whose backups need an operator's attention, such as late or failing ones. Each step inspects one
//! batch of the volumes.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::names::METADATA;
use cairn_api::{Code, ProblemCode};
use cairn_proto::ids::VolumeId;

use super::movers::Movers;
use crate::limits::FAILURE_SHOWN_MS;
use crate::state::State;
use crate::state::backups::{DropSeries, METADATA_ID, SeriesKey};
use crate::state::collections::watchlist::SweepCursor;

/// Status of one volume's backups in one store.
#[derive(Debug)]
pub(crate) struct Finding {
    pub(crate) volume: String,
    pub(crate) store: String,
    /// Age of the last backup: 0 if the volume has not changed since, `None` if there is no backup.
    pub(crate) age_ms: Option<u64>,
    pub(crate) problems: Vec<ProblemCode>,
    /// Unix time in milliseconds at which the last backup was last known to match the volume's content. Lateness is
    /// measured from here, so a volume that was idle for a month does not count as late as soon as its VM starts.
    safe_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Survey {
    findings: BTreeMap<VolumeId, Vec<Finding>>,
    troubled: BTreeSet<VolumeId>,
    scheduled: SweepCursor<VolumeId>,
    known: SweepCursor<VolumeId>,
    series: SweepCursor<SeriesKey>,
}

impl Survey {
    /// Checks the next batch of volumes for late or failing backups. Returns the volumes checked and, if the batch has
    /// backup records whose volume or store no longer exists, a command that deletes those records.
    pub(crate) fn step(
        &mut self,
        state: &State,
        movers: &Movers,
        now_ms: u64,
    ) -> (BTreeSet<VolumeId>, Option<DropSeries>) {
        let mut keys = self
            .series
            .next(|from| state.backups.series.range(from..).map(|(key, _)| *key));
        let mut ids = BTreeSet::from_iter(keys.iter().map(|(id, _)| *id).chain([METADATA_ID]));
        ids.extend(self.scheduled.next_of(state.maybe_scheduled()));
        ids.extend(self.known.next(|from| self.findings.range(from..).map(|(id, _)| *id)));
        for id in &ids {
            self.visit(state, movers, *id, now_ms);
        }
        keys.retain(|key| state.is_orphan(*key));
        (ids, (!keys.is_empty()).then_some(DropSeries { keys }))
    }

    pub(crate) fn of(&self, id: VolumeId) -> &[Finding] {
        self.findings.get(&id).map_or(&[], Vec::as_slice)
    }

    /// Iterates over the backup status of each volume that has a backup problem.
    pub(crate) fn troubled(&self) -> impl Iterator<Item = (VolumeId, &Finding)> {
        self.troubled
            .iter()
            .flat_map(|id| self.of(*id).iter().map(|it| (*id, it)))
    }

    pub(crate) fn visit(&mut self, state: &State, movers: &Movers, id: VolumeId, now_ms: u64) {
        let before = self.findings.remove(&id).unwrap_or_default();
        self.troubled.remove(&id);
        let volume = state.volumes().get(&id).filter(|it| it.trash.is_none());
        if volume.is_none() && id != METADATA_ID {
            return;
        }
        let schedules = state.backup_schedules(id);
        let used = state.backups.series_of(id).map(|(store, _)| store);
        let stores = BTreeSet::from_iter(used.chain(schedules.iter().map(|(_, store, _)| *store)));
        let findings = Vec::from_iter(stores.into_iter().map(|store| {
            let late_after_ms = schedules
                .iter()
                .filter(|it| it.1 == store)
                .map(|it| it.2.late_after_ms())
                .min();
            let series = state.backups.series_in(store, id);
            let last = series.and_then(|it| it.last.as_ref());
            let saved_ms = last.map(|it| if it.is_current(volume) { now_ms } else { it.time_ms });
            let seen_ms = before.iter().find(|it| it.store == store).map(|it| it.safe_ms);
            let safe_ms = saved_ms
                .max(seen_ms)
                .or(series.map(|it| it.since_ms))
                .unwrap_or(now_ms)
                .min(now_ms);
            let failure = series.and_then(|it| it.failing()).filter(|(time_ms, _)| {
                // Without a schedule no later success clears the problem, so it expires instead.
                late_after_ms.is_some() || now_ms.saturating_sub(*time_ms) < FAILURE_SHOWN_MS
            });
            let is_full = failure.is_some_and(|(_, it)| it.is(Code::StoreFull));
            let problems = [
                (
                    ProblemCode::BackupLate,
                    late_after_ms.is_some_and(|it| now_ms - safe_ms > it),
                ),
                (ProblemCode::BackupFailing, failure.is_some() && !is_full),
                (ProblemCode::StoreFull, is_full),
                (
                    ProblemCode::BackupUnscheduled,
                    series.is_some_and(|it| state.is_unscheduled(id, it)),
                ),
                (ProblemCode::BackupDamaged, series.is_some_and(|it| it.lost_bytes > 0)),
                (
                    ProblemCode::NoMover,
                    late_after_ms.is_some() && !movers.serves_store(store),
                ),
            ];
            Finding {
                volume: volume.map_or(METADATA, |it| &it.name).to_string(),
                store: store.to_string(),
                age_ms: saved_ms.map(|it| now_ms.saturating_sub(it)),
                problems: problems
                    .into_iter()
                    .filter_map(|(code, has)| has.then_some(code))
                    .collect(),
                safe_ms,
            }
        }));
        self.troubled
            .extend(findings.iter().any(|it| !it.problems.is_empty()).then_some(id));
        self.findings.extend((!findings.is_empty()).then_some((id, findings)));
    }
}
