//! What the leader does unasked: scheduled snapshots, retention, expiry, and purging when space is short. Pure.
//!
//! All that is due follows from the state, so a new leader goes on where the old one stopped. Invariants:
//!
//! 1. It deletes only volumes in the trash, expired snapshots, snapshots that a schedule has made, and what an
//!    abandoned import has written.
//! 2. It never deletes the newest snapshot of a schedule, a snapshot that somebody reads, or what a lock keeps.
//! 3. Each command names one volume or snapshot, so a refusal holds up nothing else.
//! 4. Nothing expires, and no schedule runs, unless a majority of the metadata servers' clocks agree.
//! 5. Nothing goes before its time, unless the operator has allowed that and two nodes are full.

mod policy;
mod purge;
mod schedule;
#[cfg(test)]
mod tests;
mod usage;

use std::time::Duration;

use cairn_proto::ids::{DeviceId, Layer, VolumeId};
use cairn_proto::time::Time;
pub(crate) use schedule::slot;
pub use usage::{Usage, ViewBytes};

use crate::limits::{FIRST_REPORTS_MS, LOCK_CLOCK_STEP_MS, RETENTION_COMMANDS_MAX, ROOM_INTERVAL_MS};
pub use crate::offsite::due::Queues;
use crate::snapshot_jobs::SnapshotJobs;
use crate::state::State;
use crate::state::command::{AdvanceLockClock, Command};
use crate::state::watchlist::Sweep;

/// What the leader knows at one moment.
pub struct Moment<'a> {
    /// The state.
    pub state: &'a State,
    /// What the nodes have reported.
    pub usage: &'a Usage,
    /// The stores that can take backups.
    pub queues: &'a Queues,
    /// Whether somebody reads a snapshot.
    pub is_read: &'a dyn Fn(VolumeId, Layer) -> bool,
    /// Whether the state of a volume may be an old copy. Such a volume is left alone: it may have left the trash.
    pub is_in_doubt: &'a dyn Fn(VolumeId) -> bool,
    /// The monotonic clock.
    pub now: Time,
    /// The Unix time in milliseconds, if a majority of the clocks agree on it.
    pub unix_ms: Option<u64>,
}

/// What the leader shall do.
#[derive(Debug, Default)]
pub struct Plan {
    /// To propose. The next plan must wait for their outcomes.
    pub commands: Vec<Command>,
    /// Why scheduled snapshots have failed, for the log.
    pub failures: Vec<String>,
}

/// The memory of one leader.
#[derive(Debug, Default)]
pub struct Retention {
    scheduler: schedule::Scheduler,
    unfinished: Sweep<VolumeId>,
    ageing: Sweep<VolumeId>,
    locked: Sweep<VolumeId>,
    /// The lock clock has counted the time up to then.
    counted: Time,
    /// What the nodes must know of tenants.
    pub(crate) policies: policy::Policies,
    /// The full device with which the next search for room begins.
    full_from: DeviceId,
    /// Until then readers may not have reported.
    begins: Time,
    /// Until then the devices may not have reported what the last purge has freed, also that of another leader.
    makes_room_from: Time,
}

impl Retention {
    /// For a member that leads from now on.
    pub fn new(now: Time) -> Retention {
        Retention {
            begins: now + Duration::from_millis(FIRST_REPORTS_MS),
            makes_room_from: now + Duration::from_millis(ROOM_INTERVAL_MS),
            counted: now,
            ..Retention::default()
        }
    }

    /// The volumes whose scheduled snapshot has failed, and why.
    pub fn failing(&self) -> impl Iterator<Item = (VolumeId, &crate::state::Refusal)> {
        self.scheduler.failing.iter().map(|(id, (_, why))| (*id, why))
    }

    /// Asks the snapshot scheduler for the snapshots that are due, and returns the deletions. Call it about once a
    /// second.
    pub fn plan(&mut self, moment: &Moment<'_>, snapshot_jobs: &mut SnapshotJobs) -> Plan {
        if moment.now < self.begins {
            return Plan::default();
        }
        let watchlist = moment.state.watchlist();
        let imports = moment.abandoned_imports(self.unfinished.next_of(&watchlist.unfinished));
        let due = imports.chain(moment.outdated(self.ageing.next_of(&watchlist.ageing)));
        let mut commands = Vec::from_iter(due.take(RETENTION_COMMANDS_MAX));
        commands.extend(self.count_time(moment));
        commands.extend(moment.ended_locks(self.locked.next_of(&watchlist.locked)));
        if moment.now >= self.makes_room_from && moment.state.settings().purge_when_full {
            self.makes_room_from = moment.now + Duration::from_millis(ROOM_INTERVAL_MS);
            commands.extend(moment.make_room(&mut self.full_from));
        }
        Plan {
            commands,
            failures: self.scheduler.step(moment, snapshot_jobs),
        }
    }

    /// Advances the lock clock. A step that is lost only makes the locks longer.
    fn count_time(&mut self, moment: &Moment<'_>) -> Option<Command> {
        let passed_ms = moment.now.saturating_since(self.counted).as_millis() as u64;
        let has_locks = !moment.state.watchlist().locked.is_empty();
        if has_locks && passed_ms < LOCK_CLOCK_STEP_MS {
            return None;
        }
        self.counted += Duration::from_millis(passed_ms);
        let clock_ms = moment.state.lock_clock_ms + passed_ms;
        has_locks.then(|| AdvanceLockClock { clock_ms }.into())
    }
}
