//! Tracks the running movers (the processes that copy data to and from backup stores) and leases backup jobs to them. A
//! lease only avoids duplicate work: the store stays consistent even if two movers run the same job (rule BK2).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::JobProgress;
use cairn_api::limits::JOBS_PER_MOVER_MAX;
use cairn_proto::ids::VolumeId;
use cairn_proto::level::Level;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use crate::limits::{FIRST_REPORTS_MS, MOVER_ATTENTIVE_MS, MOVER_LEASE_MS, MOVERS_MAX};
use crate::state::backups::{Job, JobKind, JobSpec};
use crate::state::upgrade::{ProcessRef, ProcessVersion};
use crate::state::{Refusal, State};

/// Identifies a mover (a process that executes backup jobs) by its principal's name and an id that the process chooses
/// each time it starts.
pub(crate) type MoverId = (String, u64);

#[derive(Clone, Debug, Default)]
pub(crate) struct Mover {
    pub(crate) host: String,
    pub(crate) version: String,
    pub(crate) level: Level,
    pub(crate) stores: BTreeSet<String>,
    pub(crate) jobs: BTreeMap<u64, JobProgress>,
    pub(crate) last_seen: Time,
}

#[derive(Debug, Default)]
pub(crate) struct Movers {
    all: BTreeMap<MoverId, Mover>,
    /// Time before which this new leader assigns no backup jobs, because the backup workers may not yet have reported
    /// which jobs they are already executing.
    assign_from: Time,
    planted: Planted,
}

/// Key by which backup jobs are serialized. Jobs in one store that have the same key (the same volume, the same backup
/// series, or the same kind of store-wide job) run one at a time, in id order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Lane<'a> {
    Volume(VolumeId),
    Series(&'a str),
    Store(JobKind),
}

/// Returns the store name and serialization key (`Lane`) of the backup job `order`. Jobs for which both are equal run
/// one at a time. Returns `None` for a restore that only reads the store, which must not wait for a long backup.
fn lane(order: &JobSpec) -> Option<(&str, Lane<'_>)> {
    let lane = match order.owner {
        _ if order.restore.as_ref().is_some_and(|it| !it.take_over) => return None,
        Some(owner) => Lane::Volume(owner),
        None if order.series.is_empty() => Lane::Store(order.kind),
        None => Lane::Series(&order.series),
    };
    Some((&order.store, lane))
}

/// Iterates over the unfinished backup jobs that no earlier job blocks. Jobs in the same lane (the same store, and the
/// same volume, backup series or kind of store-wide job) run one at a time, in id order.
pub(crate) fn first_in_lane(state: &State) -> impl Iterator<Item = (&u64, &Job)> {
    let mut lanes = BTreeSet::new();
    let open = state.backups.open.iter();
    open.filter(move |&(_, job)| lane(&job.spec).is_none_or(|lane| lanes.insert(lane)))
}

impl Movers {
    /// Creates the empty table of movers (processes that execute backup jobs) for a server that became the leader at
    /// `now`.
    pub(crate) fn new(now: Time) -> Movers {
        Movers {
            all: BTreeMap::new(),
            assign_from: now + Duration::from_millis(FIRST_REPORTS_MS),
            planted: Planted::Nothing,
        }
    }

    pub(crate) fn with_planted(self, planted: Planted) -> Movers {
        Movers { planted, ..self }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Mover> {
        self.all.values()
    }

    pub(crate) fn reported(&self) -> impl Iterator<Item = ProcessVersion<'_>> {
        self.all.iter().map(|((_, run), it)| ProcessVersion {
            process: ProcessRef::Mover(&it.host, *run),
            host: &it.host,
            version: &it.version,
            level: it.level,
        })
    }

    pub(crate) fn get(&self, id: &MoverId) -> Option<&Mover> {
        self.all.get(id)
    }

    pub(crate) fn principal_on(&self, host: &str) -> Option<&String> {
        self.all
            .iter()
            .find(|(_, it)| it.host == host)
            .map(|((principal, _), _)| principal)
    }

    pub(crate) fn serves_store(&self, store: &str) -> bool {
        self.all().any(|mover| mover.stores.contains(store))
    }

    pub(crate) fn holder_of(&self, job: u64) -> Option<(&MoverId, &Mover)> {
        self.all.iter().find(|(_, mover)| mover.jobs.contains_key(&job))
    }

    /// Forgets the movers (processes that execute backup jobs) that have not reported for `MOVER_LEASE_MS`, which frees
    /// their jobs for reassignment. Also drops the leases on finished jobs.
    pub(crate) fn expire(&mut self, state: &State, now: Time) {
        self.all.retain(|_, mover| {
            mover.jobs.retain(|id, _| state.backups.open.contains_key(id));
            now.saturating_since(mover.last_seen) < Duration::from_millis(MOVER_LEASE_MS)
                || self.planted.is(Planted::MoverLeaseKept)
        });
    }

    pub(crate) fn leave(&mut self, id: &MoverId) {
        self.all.remove(id);
    }

    /// Records the `report` in which the backup worker `id` lists its backup stores and the jobs that it is executing.
    /// The worker keeps the lease on each reported job that no other worker has, even if the lease came from an earlier
    /// leader or has expired.
    pub(crate) fn record_report(&mut self, state: &State, id: &MoverId, mut report: Mover) -> Result<(), Refusal> {
        self.expire(state, report.last_seen);
        let mut jobs = self.all.remove(id).unwrap_or_default().jobs;
        if self.all.len() >= MOVERS_MAX {
            return Err(Refusal::new(
                Code::TooMany,
                format!("a cluster supports at most {MOVERS_MAX} backup movers: stop some of them"),
            ));
        }
        let is_able = |job: &u64| {
            state
                .backups
                .open
                .get(job)
                .is_some_and(|it| report.stores.contains(&it.spec.store))
        };
        jobs.retain(|job, _| is_able(job));
        for (job, progress) in &report.jobs {
            let is_free = jobs.len() < JOBS_PER_MOVER_MAX && is_able(job) && self.holder_of(*job).is_none();
            if is_free || jobs.contains_key(job) {
                jobs.insert(*job, progress.clone());
            }
        }
        report.jobs = jobs;
        self.all.insert(id.clone(), report);
        Ok(())
    }

    /// Assigns queued backup jobs to the backup worker `id`, up to `JOBS_PER_MOVER_MAX`, and returns the ids of all its
    /// jobs. Restores come first, then manually requested jobs, then scheduled backups of the volumes whose last backup
    /// is oldest.
    pub(crate) fn assign(
        &mut self,
        state: &State,
        now: Time,
        id: &MoverId,
        is_ready: impl Fn(&Job) -> bool,
    ) -> Vec<u64> {
        self.expire(state, now);
        let Some(mut mover) = self.all.remove(id) else {
            return Vec::new();
        };
        if now >= self.assign_from && mover.jobs.len() < JOBS_PER_MOVER_MAX {
            let leased = BTreeSet::from_iter(self.all().chain([&mover]).flat_map(|it| it.jobs.keys().copied()));
            let free =
                first_in_lane(state).filter(|(id, job)| !leased.contains(id) && mover.stores.contains(&job.spec.store));
            let mut free = Vec::from_iter(free);
            free.sort_by_cached_key(
                |(
                    _,
                    Job {
                        spec: order, creator, ..
                    },
                )| {
                    let series = order
                        .owner
                        .filter(|_| creator.is_empty())
                        .and_then(|id| state.backups.series_in(&order.store, id));
                    let saved_ms = series.and_then(|it| it.last.as_ref()).map(|it| it.time_ms);
                    (order.restore.is_none(), creator.is_empty(), saved_ms)
                },
            );
            for (id, job) in free {
                let is_better = |other: &Mover| {
                    other.jobs.len() < mover.jobs.len()
                        && other.stores.contains(&job.spec.store)
                        && now.saturating_since(other.last_seen) < Duration::from_millis(MOVER_ATTENTIVE_MS)
                };
                if mover.jobs.len() < JOBS_PER_MOVER_MAX && !self.all().any(is_better) && is_ready(job) {
                    mover.jobs.insert(*id, JobProgress::default());
                }
            }
        }
        self.all
            .entry(id.clone())
            .or_insert(mover)
            .jobs
            .keys()
            .copied()
            .collect()
    }
}
