//! The leader's automatic housekeeping: scheduled snapshots, retention, expiry, and purging when space is short. This
//! module does no I/O.
//!
//! All due work is derived from the replicated state, so a new leader continues where the old one stopped. Invariants:
//!
//! 1. The leader deletes only volumes in the trash, expired snapshots, snapshots made by a schedule, and data written
//!    by an abandoned import.
//! 2. It never deletes the newest snapshot of a schedule, a snapshot that is being read, or anything protected by a
//!    lock.
//! 3. Each command targets one volume or snapshot, so a rejected command blocks nothing else.
//! 4. Nothing expires, and no schedule runs, unless a majority of the metadata servers' clocks agree.
//! 5. Nothing is deleted early, unless the operator has allowed that and two nodes are full. The exception is a volume
//!    that was deleted with `when_unused` (rules TR1 and TR2).

mod domains;
pub mod lowering;
mod policy;
mod purge;
mod savings;
mod schedule;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_proto::ids::{DeviceId, Layer, VolumeId};
use cairn_proto::time::Time;
pub use usage::{Usage, ViewBytes};

pub use crate::leader::backups::due::Queues;
use crate::leader::snapshot_jobs::SnapshotJobs;
use crate::limits::{
    FIRST_REPORTS_MS, LOCK_CLOCK_STEP_MS, RECLAIM_INTERVAL_MS, RETENTION_COMMANDS_MAX, ROOM_INTERVAL_MS, UNHEALTHY_MAX,
};
use crate::state::State;
use crate::state::collections::watchlist::SweepCursor;
use crate::state::command::{AdvanceLockClock, Command};
use crate::state::volumes::reclaim::is_shortage;

/// The inputs to one round of retention planning: what the leader knows at that time.
pub struct PlanInputs<'a> {
    /// The replicated metadata state.
    pub state: &'a State,
    /// Space usage of volumes and snapshots, as reported by the nodes.
    pub usage: &'a Usage,
    /// Summary of the unfinished backup jobs of each backup store that has a running mover (a backup worker process).
    /// Decides whether a scheduled backup may start.
    pub queues: &'a Queues,
    /// Returns whether a client has the given snapshot open for reading.
    pub is_read: &'a dyn Fn(VolumeId, Layer) -> bool,
    /// Returns whether this server's metadata about the volume may come from an old copy of its state. Retention skips
    /// such a volume, because the old copy may show it in the trash although it has since been restored.
    pub is_in_doubt: &'a dyn Fn(VolumeId) -> bool,
    /// Current time on the monotonic clock.
    pub now: Time,
    /// Current Unix time in milliseconds, or `None` unless a majority of the metadata servers' clocks agree.
    pub unix_ms: Option<u64>,
}

/// The result of one round of retention planning.
#[derive(Debug, Default)]
pub struct Plan {
    /// Commands for the leader to propose. The leader must wait for their outcomes before it plans again.
    pub commands: Vec<Command>,
    /// Log messages about scheduled snapshots that have failed.
    pub failures: Vec<String>,
}

/// The leader's in-memory state for snapshot schedules, expiry and purging.
#[derive(Debug, Default)]
pub struct Retention {
    scheduler: schedule::Scheduler,
    pub(crate) domains: domains::DomainReads,
    unfinished: SweepCursor<VolumeId>,
    ageing: SweepCursor<VolumeId>,
    locked: SweepCursor<VolumeId>,
    rekeyed: SweepCursor<VolumeId>,
    /// Up to `UNHEALTHY_MAX` volumes whose locked snapshots depend on a node that is not admitted.
    exposed: BTreeSet<VolumeId>,
    /// Monotonic time up to which elapsed time has been added to the lock clock, the replicated counter by which
    /// snapshot locks (protection against deletion) expire.
    counted: Time,
    /// Each storage node's list of volumes whose tenant is over quota and list of public snapshots. The leader sends
    /// them to the node, which enforces them.
    pub(crate) policies: policy::Policies,
    /// Id of the nearly full device at which the next search for trashed volumes and snapshots to delete early resumes.
    full_from: DeviceId,
    /// Time before which no snapshot is taken or deleted automatically, because clients may not yet have told this new
    /// leader which snapshots they are reading.
    plan_from: Time,
    /// Earliest time for the next early deletion of trashed volumes or snapshots from full devices. Before then,
    /// devices may not have reported the space freed by the last such purge, including one by an earlier leader.
    next_purge_at: Time,
    /// Id of the volume at which the next search for scheduled snapshots that the trash blocks resumes.
    blocked_from: VolumeId,
    /// Earliest time for the next plan of early purges for a scheduled snapshot.
    next_unblock_at: Time,
}

impl Retention {
    /// Creates the retention state for a server that became the leader at `now`.
    pub fn new(now: Time) -> Retention {
        Retention {
            plan_from: now + Duration::from_millis(FIRST_REPORTS_MS),
            next_purge_at: now + Duration::from_millis(ROOM_INTERVAL_MS),
            counted: now,
            ..Retention::default()
        }
    }

    /// Iterates over the volumes whose scheduled snapshot has failed, with the error.
    pub fn failing(&self) -> impl Iterator<Item = (VolumeId, &crate::state::Refusal)> {
        self.scheduler.failing.iter().map(|(id, (_, why))| (*id, why))
    }

    /// Iterates over volumes whose locked snapshots recently depended on a node that is not admitted.
    pub(crate) fn exposed(&self) -> impl Iterator<Item = VolumeId> {
        self.exposed.iter().copied()
    }

    fn track_exposed(&mut self, state: &State, locked: &[VolumeId]) {
        let is_exposed = |id: &VolumeId| !state.exposing_principals(*id).is_empty();
        self.exposed.retain(is_exposed);
        for id in locked {
            if self.exposed.len() < UNHEALTHY_MAX && is_exposed(id) {
                self.exposed.insert(*id);
            }
        }
    }

    /// Submits the due scheduled snapshots to `snapshot_jobs`, and returns the deletions and other commands to propose.
    /// Call it about once a second.
    pub fn plan(&mut self, moment: &PlanInputs<'_>, snapshot_jobs: &mut SnapshotJobs) -> Plan {
        if moment.now < self.plan_from {
            return Plan::default();
        }
        let watchlist = moment.state.watchlist();
        let imports = moment.abandoned_imports(self.unfinished.next_of(&watchlist.unfinished));
        let due = imports.chain(moment.outdated(self.ageing.next_of(&watchlist.ageing)));
        let mut commands = Vec::from_iter(due.take(RETENTION_COMMANDS_MAX));
        commands.extend(self.count_time(moment));
        let locked = self.locked.next_of(&watchlist.locked);
        self.track_exposed(moment.state, &locked);
        commands.extend(moment.ended_locks(locked));
        let former_keys = moment.state.protection.former_keys();
        let rekeyed = self.rekeyed.next(|from| former_keys.range(from..).map(|(id, _)| *id));
        commands.extend(moment.outdated_keys(rekeyed));
        if moment.now >= self.next_purge_at && moment.state.settings().purge_when_full {
            self.next_purge_at = moment.now + Duration::from_millis(ROOM_INTERVAL_MS);
            commands.extend(moment.free_space(&mut self.full_from));
            commands.extend(moment.free_quotas());
        }
        commands.extend(self.unblock_schedule(moment));
        let failures = self.scheduler.step(moment, &mut self.domains, snapshot_jobs);
        // Reads end after the scheduler's step, so that a domain is recorded before its set is snapshotted.
        commands.extend(self.domains.finish(moment.state, moment.now));
        Plan { commands, failures }
    }

    /// Returns the early purges for one volume whose scheduled snapshot has failed for lack of resources.
    fn unblock_schedule(&mut self, moment: &PlanInputs<'_>) -> Vec<Command> {
        if moment.now < self.next_unblock_at {
            return Vec::new();
        }
        let mut failing = self.scheduler.failing.range(std::mem::take(&mut self.blocked_from)..);
        let Some((id, _)) = failing.find(|(_, (_, why))| is_shortage(why.code)) else {
            return Vec::new();
        };
        self.next_unblock_at = moment.now + Duration::from_millis(RECLAIM_INTERVAL_MS);
        self.blocked_from = VolumeId(id.0 + 1);
        moment.free_snapshot_place(*id)
    }

    /// Returns a command, if one is due, that adds the elapsed time to the lock clock: the replicated counter by which
    /// snapshot locks (protection against deletion) expire. Losing such a command only makes locks last longer.
    fn count_time(&mut self, moment: &PlanInputs<'_>) -> Option<Command> {
        let passed_ms = moment.now.saturating_since(self.counted).as_millis() as u64;
        let has_locks = !moment.state.watchlist().locked.is_empty();
        if has_locks && passed_ms < LOCK_CLOCK_STEP_MS {
            return None;
        }
        self.counted += Duration::from_millis(passed_ms);
        let clock_ms = moment.state.lock_clock_ms() + passed_ms;
        has_locks.then(|| AdvanceLockClock { clock_ms }.into())
    }
}
