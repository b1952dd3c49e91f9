//! Snapshot locks, which protect a snapshot from deletion for a fixed time. Invariants:
//!
//! 1. No command deletes or hides a locked snapshot, deletes its volume, or rewraps the volume's key.
//!    `state/protection/` guards everything else that the snapshot depends on.
//! 2. A lock can only be extended. Only the leader's [`EndLocks`] removes it, or [`UnlockSnapshots`] with the
//!    cluster key.
//! 3. A lock expires when its end date has passed according to a majority of the servers' clocks, and its duration has
//!    also elapsed on the *lock clock*. The lock clock counts the monotonic time during which the cluster had a leader.
//! 4. The volume descriptor covers every lock, so even a metadata recovery without a backup restores the locks.
//! 5. A recovery restores no lock that has ended (rule LK7).
//!
//! Two clocks are needed because otherwise:
//!
//! 1. All metadata servers trust one time server, or there is only one metadata server.
//! 2. The time jumps a year ahead.
//! 3. All locks expire, and the schedules delete their snapshots.

use cairn_api::Code;
use cairn_proto::ids::{Layer, VolumeId};
use cairn_proto::units::utc;

use super::{History, Snapshot, SnapshotKind};
use crate::limits::{DELETIONS_AT_ONCE_MAX, LOCK_MS_MAX};
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::command::VolumeRef;
use crate::state::events::EventDetails;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

record! {
    /// A deletion lock on a snapshot. It has a deadline on the wall clock and one on a monotonic clock, and expires
    /// only when both have passed.
    #[derive(Copy, Default)]
    pub struct Lock {
        /// Wall-clock deadline of the lock, as Unix time in milliseconds.
        pub until_ms: u64,
        /// Deadline in milliseconds on the cluster's lock clock: a replicated monotonic clock that runs while the
        /// cluster has a leader, and is unaffected by wall-clock jumps.
        pub until_clock_ms: u64,
    }
}

record! {
    /// A range of snapshots that are locked against deletion. Locks are stored on the volume's devices in this compact
    /// form, so that they survive a loss of the metadata.
    #[derive(Copy)]
    pub struct LockSpan {
        /// Number of the first locked snapshot in the range.
        pub first: Layer,
        /// Number of the last locked snapshot in the range, inclusive.
        pub last: Layer,
        /// The latest [`Lock::until_ms`] of the snapshots in the range.
        pub until_ms: u64,
    }
}

record! {
    /// Command that locks a snapshot against deletion, or extends its lock.
    pub struct LockSnapshot {
        /// The snapshot to lock against deletion, as (volume id, snapshot number).
        pub snapshot: (VolumeId, Layer),
        /// Duration of the lock in milliseconds, counted from now.
        pub length_ms: u64,
    }
}

record! {
    /// Command that advances the lock clock, the replicated monotonic clock that snapshot locks expire by.
    pub struct AdvanceLockClock {
        /// New reading, in milliseconds, of the replicated monotonic clock that snapshot locks expire by. A value below
        /// the current reading is ignored.
        pub clock_ms: u64,
    }
}

record! {
    /// Command that removes the expired snapshot locks of a volume.
    pub struct EndLocks {
        /// The volume whose locks are checked.
        pub volume: VolumeId,
        /// Current Unix time in milliseconds, as agreed by a majority of the metadata servers' clocks.
        pub agreed_ms: u64,
    }
}

record! {
    /// Command that atomically ends snapshot locks before their time. Needs the cluster key. Snapshots without a lock
    /// are ignored.
    pub struct UnlockSnapshots {
        /// The snapshots to unlock, as (volume id, snapshot number).
        pub snapshots: Vec<(VolumeId, Layer)>,
    }
}

impl LockSpan {
    /// Size of an encoded span.
    pub(in crate::state) const BYTES: usize = 16;

    /// Returns the span that covers all of `spans`, which must be in order and not empty.
    fn covering(spans: &[LockSpan]) -> LockSpan {
        LockSpan {
            first: spans[0].first,
            last: spans[spans.len() - 1].last,
            until_ms: spans.iter().fold(0, |latest, span| latest.max(span.until_ms)),
        }
    }
}

impl Lock {
    pub(crate) fn is_over(&self, agreed_ms: u64, clock_ms: u64) -> bool {
        self.until_ms <= agreed_ms && self.until_clock_ms <= clock_ms
    }
}

impl Snapshot {
    /// Returns whether the snapshot is locked, or will be if a flattening ends at the Unix time `now_ms`. If the time
    /// is unknown, each deferred lock counts.
    pub(crate) fn is_or_will_be_locked(&self, now_ms: Option<u64>) -> bool {
        self.lock.is_some() || self.deferred_lock_ms > now_ms
    }

    fn extend_lock(&mut self, new: Lock) {
        let lock = self.lock.get_or_insert_default();
        lock.until_ms = lock.until_ms.max(new.until_ms);
        lock.until_clock_ms = lock.until_clock_ms.max(new.until_clock_ms);
    }

    /// Fails with `snapshot-locked` if the snapshot is locked. `effect` explains in the error message what the lock
    /// forbids.
    pub(in crate::state) fn check_unlocked(&self, volume: &str, effect: &str) -> Result<(), Refusal> {
        let Some(lock) = self.lock else { return Ok(()) };
        let message = format!(
            "snapshot `{volume}@{}` is locked until {}: {effect}",
            self.name,
            utc(lock.until_ms)
        );
        Err(Refusal::new(Code::SnapshotLocked, message))
    }
}

impl History {
    /// Returns the Unix time in milliseconds at which the volume's last snapshot lock expires, or `None` if no snapshot
    /// is locked.
    pub fn locked_until_ms(&self) -> Option<u64> {
        self.snapshots.values().filter_map(|it| Some(it.lock?.until_ms)).max()
    }

    /// Summarises the snapshots' locks as at most `spans_max` ranges, for the volume descriptor stored on the devices.
    ///
    /// If there are more locks, each run of locked snapshots shares a range with its latest deadline. Only if there are
    /// more runs too does a range include snapshots without a lock.
    pub(in crate::state) fn lock_spans(&self, spans_max: usize) -> Vec<LockSpan> {
        let with_data = self
            .snapshots
            .iter()
            .filter(|(_, it)| it.kind != SnapshotKind::Bookmark);
        let locks = Vec::from_iter(with_data.map(|(layer, it)| {
            it.lock.map(|lock| LockSpan {
                first: *layer,
                last: *layer,
                until_ms: lock.until_ms,
            })
        }));
        let exact = Vec::from_iter(locks.iter().flatten().copied());
        if exact.len() <= spans_max {
            return exact;
        }
        let runs = locks.split(Option::is_none).filter(|run| !run.is_empty());
        let runs = Vec::from_iter(runs.map(|run| LockSpan::covering(&Vec::from_iter(run.iter().flatten().copied()))));
        let parts = runs.chunks(runs.len().div_ceil(spans_max.max(1)));
        parts.map(LockSpan::covering).collect()
    }
}

impl Volume {
    /// Fails if any snapshot of the volume is locked. The error names the lock that expires last.
    pub(in crate::state) fn check_unlocked(&self, effect: &str) -> Result<(), Refusal> {
        let last = self
            .history
            .snapshots
            .values()
            .max_by_key(|it| it.lock.map(|lock| lock.until_ms));
        last.map_or(Ok(()), |snapshot| snapshot.check_unlocked(&self.name, effect))
    }
}

impl State {
    pub(super) fn new_lock(&self, time_ms: u64, length_ms: u64) -> Lock {
        Lock {
            until_ms: time_ms.saturating_add(length_ms),
            until_clock_ms: self.lock_clock_ms().saturating_add(length_ms),
        }
    }

    pub(in crate::state) fn lock_snapshot(&mut self, time_ms: u64, command: &LockSnapshot) -> Result<Outcome, Refusal> {
        check_lock_length(command.length_ms)?;
        let (id, layer) = command.snapshot;
        let lock = self.new_lock(time_ms, command.length_ms);
        let (_, volume) = self.find(&VolumeRef::Id(id))?;
        let mut snapshot = volume.snapshot(layer)?.clone();
        self.check_lock_limit(&volume.tenant, command.length_ms)?;
        self.check_ordinary_place(id, layer, "locked")?;
        let (_, volume) = self.find_mut(&VolumeRef::Id(id))?;
        if snapshot.lock.is_some_and(|old| old.until_ms > lock.until_ms) {
            snapshot.check_unlocked(&volume.name, "a lock can only be extended, so specify a later time")?;
        }
        snapshot.extend_lock(lock);
        let details = EventDetails::SnapshotLocked {
            snapshot: snapshot.name.clone(),
            until_ms: lock.until_ms,
        };
        volume.history.snapshots.insert(layer, snapshot);
        volume.revise_urgently();
        self.log_volume_event(id, time_ms, details);
        Ok(Outcome::Done)
    }

    /// Sets the deferred locks that no flattening prevents any more (rule LK8). `before` has the volumes before the
    /// command.
    pub(in crate::state) fn follow_flattenings(&mut self, time_ms: u64, before: &Map<VolumeId, Volume>) {
        // A deleted volume may still be filled, which defers the locks of its clones (rule IR8).
        let has_ended = |old: &Volume, new: &Volume| match old.history.flatten {
            true => !new.history.flatten || old.trash != new.trash,
            false => old.trash.is_some() && old.trash != new.trash,
        };
        let changes = self.volumes.changes_since(before);
        let ended = changes.filter(|(_, old, new)| old.zip(*new).is_some_and(|(old, new)| has_ended(old, new)));
        let ended = Vec::from_iter(ended.map(|(id, ..)| *id));
        for id in self.clones_of(ended.iter().copied()).into_iter().chain(ended) {
            // A lock would keep a deleted volume from being purged.
            let Some(volume) = self.volumes.get(&id).filter(|it| it.trash.is_none()) else {
                continue;
            };
            let snapshots = volume.history.snapshots.iter();
            let deferred = Vec::from_iter(snapshots.filter_map(|(layer, it)| Some((*layer, it.deferred_lock_ms?))));
            if deferred.is_empty() || self.check_not_flattening(id).is_err() {
                continue;
            }
            let limit_ms = self.lock_limit_ms(&volume.tenant);
            for (layer, until_ms) in deferred {
                let snapshots = &mut self.volumes.get_mut(&id).expect("it was just found").history.snapshots;
                snapshots.get_mut(&layer).expect("it was just found").deferred_lock_ms = None;
                let lock = LockSnapshot {
                    snapshot: (id, layer),
                    length_ms: until_ms.saturating_sub(time_ms).min(limit_ms),
                };
                // This is refused if the time is over, or if the snapshot was deleted or has a longer lock.
                let _ = self.lock_snapshot(time_ms, &lock);
            }
        }
    }

    pub(in crate::state) fn advance_lock_clock(&mut self, command: &AdvanceLockClock) -> Result<Outcome, Refusal> {
        self.protection.advance_lock_clock(command.clock_ms);
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn end_locks(&mut self, command: &EndLocks) -> Result<Outcome, Refusal> {
        let clock_ms = self.lock_clock_ms();
        let (_, volume) = self.find_mut(&VolumeRef::Id(command.volume))?;
        let mut has_ended = false;
        for snapshot in volume.history.snapshots.values_mut() {
            has_ended |= snapshot
                .lock
                .take_if(|lock| lock.is_over(command.agreed_ms, clock_ms))
                .is_some();
        }
        volume.revise();
        if has_ended {
            self.note_lock_end(command.volume);
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn unlock_snapshots(
        &mut self,
        time_ms: u64,
        command: &UnlockSnapshots,
    ) -> Result<Outcome, Refusal> {
        if !(1..=DELETIONS_AT_ONCE_MAX).contains(&command.snapshots.len()) {
            let message = format!("specify 1 to {DELETIONS_AT_ONCE_MAX} snapshots");
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        for (id, layer) in &command.snapshots {
            self.find(&VolumeRef::Id(*id))?.1.snapshot(*layer)?;
        }
        for (id, layer) in &command.snapshots {
            let volume = self.volumes.get_mut(id).expect("it was just found");
            let snapshot = volume.history.snapshots.get_mut(layer).expect("it was just found");
            if let Some(lock) = snapshot.lock.take() {
                let details = EventDetails::SnapshotUnlocked {
                    snapshot: snapshot.name.clone(),
                    until_ms: lock.until_ms,
                };
                self.note_lock_end(*id);
                self.log_volume_event(*id, time_ms, details);
            }
        }
        Ok(Outcome::Done)
    }

    /// Has the devices of volume `id` learn promptly that a lock has ended, and marks older descriptors as outdated.
    fn note_lock_end(&mut self, id: VolumeId) {
        let volume = self.volumes.get_mut(&id).expect("the volume had a lock");
        volume.revise_urgently();
        self.protection.note_lock_end(id, volume.revision);
    }

    /// Restores the locks in `reported`, the record of volume `id` from a holder that reports after a recovery has
    /// finished. Ignores a record that is older than the end of a lock.
    pub(in crate::state) fn restore_late_locks(&mut self, time_ms: u64, id: VolumeId, reported: &Volume) {
        if self.protection.lock_end(id).is_none_or(|end| reported.revision >= *end) {
            self.restore_locks(time_ms, id, &reported.history.described_locks);
        }
    }

    /// Takes note that a recovery has found a newer descriptor of volume `id` than the record `old`. Drops the locks
    /// from the metadata backup that have ended since, and keeps the old wrapping of a key that was changed since.
    pub(in crate::state) fn note_newer_record(&mut self, time_ms: u64, id: VolumeId, old: &Volume) {
        let found = self
            .recovery
            .discovered
            .get_mut(&id)
            .expect("the record was just replaced");
        let Some(record) = &found.record else { return };
        for (layer, snapshot) in &mut found.history.snapshots {
            let mut spans = record.history.described_locks.iter();
            let span = spans.find(|span| (span.first..=span.last).contains(layer));
            snapshot
                .lock
                .take_if(|lock| span.is_none_or(|span| span.until_ms < lock.until_ms));
        }
        if let Some((old, new)) = old
            .key
            .as_ref()
            .zip(record.key.clone())
            .filter(|(old, new)| *old != new)
        {
            // A full list must not stop the recovery.
            let _ = self.keep_former_key(time_ms, id, old, &new);
        }
    }

    /// Restores the snapshot deletion locks of a volume that a metadata recovery has put back into service. `spans` are
    /// the ranges of locked snapshots from the volume descriptor that its devices have kept.
    pub(in crate::state) fn restore_locks(&mut self, time_ms: u64, id: VolumeId, spans: &[LockSpan]) {
        for span in spans
            .iter()
            .filter(|span| span.first <= span.last && span.until_ms > time_ms)
        {
            let lock = self.new_lock(time_ms, (span.until_ms - time_ms).min(LOCK_MS_MAX));
            let history = &mut self.volumes.get_mut(&id).expect("the volume is served").history;
            let covered = history.snapshots.range_mut(span.first..=span.last);
            covered
                .filter(|(_, it)| it.kind == SnapshotKind::Live)
                .for_each(|(_, it)| it.extend_lock(lock));
        }
    }

    /// Checks that an operator may discard the replicas of volume `id` that a metadata recovery found on devices but
    /// did not put into service. Fails if they may be the last replicas of a snapshot that is locked against deletion.
    pub(in crate::state) fn check_discovered_unlocked(&self, time_ms: u64, id: VolumeId) -> Result<(), Refusal> {
        if let Some(volume) = self.volumes.get(&id) {
            let has_lost =
                self.recovery.newer.contains_key(&id) && self.groups_of(id).any(|(_, it)| it.origin.loss_accepted);
            let snapshots = volume.history.snapshots.values();
            let mut at_risk = snapshots.filter(|it| has_lost && it.cut.generation().get() < volume.generation_floor);
            return at_risk.try_for_each(|it| {
                it.check_unlocked(
                    &volume.name,
                    "the replicas that the metadata recovery found may be its last ones, so they \
                     can't be discarded yet",
                )
            });
        }
        let Some(found) = self.discovered().get(&id) else {
            return Ok(());
        };
        let described = found.record.iter().flat_map(|it| &it.history.described_locks);
        let backed_up = found
            .history
            .snapshots
            .values()
            .filter_map(|it| Some(it.lock?.until_ms));
        match described.map(|span| span.until_ms).chain(backed_up).max() {
            Some(until_ms) if until_ms > time_ms => {
                let message = format!(
                    "a snapshot of volume {id} is locked until {}: use `cairn volume adopt`",
                    utc(until_ms)
                );
                Err(Refusal::new(Code::SnapshotLocked, message))
            }
            _ => Ok(()),
        }
    }
}

pub(in crate::state) fn check_lock_length(length_ms: u64) -> Result<(), Refusal> {
    if (1..=LOCK_MS_MAX).contains(&length_ms) {
        return Ok(());
    }
    let message = format!(
        "the lock duration must be greater than zero and at most {}d",
        LOCK_MS_MAX / 86_400_000
    );
    Err(Refusal::new(Code::InvalidArgument, message))
}
