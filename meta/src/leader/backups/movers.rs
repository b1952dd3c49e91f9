//! Tracks the running movers (the processes that copy data to and from backup stores and other clusters) and leases
//! backup jobs to them. A lease only avoids duplicate work: the store stays consistent even if two movers run the same
//! job (rule BK2). The tasks of mirrors last as long as their mover's entry here.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::JobProgress;
use cairn_api::limits::JOBS_PER_STORE_MAX;
use cairn_proto::ids::VolumeId;
use cairn_proto::level::Level;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::shares::{JobClass, Share, Slots};
use crate::limits::{FIRST_REPORTS_MS, MOVER_ATTENTIVE_MS, MOVER_LEASE_MS, MOVERS_MAX};
use crate::state::backups::{Job, JobKind, JobSpec};
use crate::state::cluster::upgrade::{ProcessRef, ProcessVersion};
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
    /// The names of the clusters that the mover is paired with.
    pub(crate) peers: BTreeSet<String>,
    pub(crate) jobs: BTreeMap<u64, JobProgress>,
    /// Address at which the mover serves backups to volumes that are being filled; empty if it does not.
    pub(crate) restore_address: String,
    /// The reason why reads wait, for each volume whose backup the mover can't read.
    pub(crate) origin_errors: BTreeMap<u64, String>,
    pub(crate) last_seen: Time,
}

impl Mover {
    fn is_attentive(&self, now: Time) -> bool {
        now.saturating_since(self.last_seen) < Duration::from_millis(MOVER_ATTENTIVE_MS)
    }

    fn slots<'a>(&self, state: &'a State) -> Slots<'a> {
        let jobs = self.jobs.keys().filter_map(|id| state.backups.open.get(id));
        Slots {
            used: jobs.map(Share::of).collect(),
        }
    }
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

    pub(crate) fn planted(&self) -> Planted {
        self.planted
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Mover> {
        self.all.values()
    }

    /// Iterates over the movers, each with the name of its principal.
    pub(crate) fn by_principal(&self) -> impl Iterator<Item = (&str, &Mover)> {
        self.all
            .iter()
            .map(|((principal, _), mover)| (principal.as_str(), mover))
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

    pub(crate) fn serves_peer(&self, peer: &str) -> bool {
        self.all().any(|mover| mover.peers.contains(peer))
    }

    /// Returns whether a responsive mover other than `id` has `peer`.
    pub(crate) fn has_alternative(&self, id: &MoverId, peer: &str, now: Time) -> bool {
        self.all
            .iter()
            .any(|(other, it)| other != id && it.peers.contains(peer) && it.is_attentive(now))
    }

    /// Iterates over the movers from which clients can read the backups in `store`.
    pub(crate) fn listening_for<'a>(&'a self, store: &'a str) -> impl Iterator<Item = (&'a MoverId, &'a Mover)> {
        self.all
            .iter()
            .filter(move |(_, it)| it.stores.contains(store) && !it.restore_address.is_empty())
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
                format!("a cluster supports at most {MOVERS_MAX} movers: stop some of them"),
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
            let has_room = jobs.len() < JOBS_PER_STORE_MAX * report.stores.len();
            let is_free = has_room && is_able(job) && self.holder_of(*job).is_none();
            if is_free || jobs.contains_key(job) {
                jobs.insert(*job, progress.clone());
            }
        }
        report.jobs = jobs;
        self.all.insert(id.clone(), report);
        Ok(())
    }

    /// Assigns queued jobs to the mover `id` while it has slots for them, and returns the ids of all its jobs.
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
        if now >= self.assign_from {
            self.fill_slots(state, now, &mut mover, is_ready);
        }
        let jobs = mover.jobs.keys().copied().collect();
        self.all.insert(id.clone(), mover);
        jobs
    }

    /// Leases jobs to `mover`, which is not in `all`. The tenant with the fewest running jobs in the store comes first.
    /// Then come restores, then other requested jobs, then the scheduled backups of the volumes whose last backup is
    /// oldest. A job is left to another responsive mover that has fewer jobs in its store.
    fn fill_slots(&self, state: &State, now: Time, mover: &mut Mover, is_ready: impl Fn(&Job) -> bool) {
        let mut slots = mover.slots(state);
        let leased = BTreeSet::from_iter(self.all().chain([&*mover]).flat_map(|it| it.jobs.keys().copied()));
        let mut running = BTreeMap::<(&str, &str), usize>::new();
        for share in leased.iter().filter_map(|id| state.backups.open.get(id)).map(Share::of) {
            *running.entry((share.store, share.tenant)).or_default() += 1;
        }
        let mut queued = Vec::from_iter(first_in_lane(state).filter(|(id, job)| {
            !leased.contains(id) && mover.stores.contains(&job.spec.store) && slots.admits(Share::of(job))
        }));
        queued.sort_by_cached_key(|(_, job)| priority(state, job));
        let attentive = self.all().filter(|it| it.is_attentive(now));
        let others = Vec::from_iter(attentive.map(|it| (&it.stores, it.slots(state))));
        queued.retain(|(_, job)| is_ready(job));
        loop {
            queued.retain(|(_, job)| slots.admits(Share::of(job)));
            let is_left_to_other = |share: Share<'_>| {
                others.iter().any(|(stores, other)| {
                    stores.contains(share.store)
                        && other.used_in(share.store) < slots.used_in(share.store)
                        && other.admits(share)
                })
            };
            let shares = queued.iter().map(|(_, job)| Share::of(job)).enumerate();
            let next = shares
                .filter(|(_, share)| !is_left_to_other(*share))
                .min_by_key(|(_, share)| running.get(&(share.store, share.tenant)).copied());
            let Some((index, _)) = next else { return };
            let (id, job) = queued.remove(index);
            let share = Share::of(job);
            mover.jobs.insert(*id, JobProgress::default());
            slots.used.push(share);
            *running.entry((share.store, share.tenant)).or_default() += 1;
        }
    }
}

/// Returns the sort key of a queued job among those of its tenant.
fn priority(state: &State, job: &Job) -> (JobClass, Option<u64>) {
    let class = Share::of(job).class;
    let owner = job.spec.owner.filter(|_| class == JobClass::Scheduled);
    let series = owner.and_then(|id| state.backups.series_in(&job.spec.store, id));
    (class, series.and_then(|it| it.last.as_ref()).map(|it| it.time_ms))
}
