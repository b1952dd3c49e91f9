//! Locked snapshots. Invariants:
//!
//! 1. No command deletes or hides a snapshot that has a lock, deletes its volume, or replaces the wrapping of its key.
//! 2. A lock only grows. Only the leader's [`EndLocks`] removes it.
//! 3. A lock ends when its date has passed by a majority of the clocks, and its length has passed by the *lock clock*.
//!    That clock counts the monotonic time for which the cluster had a leader.
//! 4. The descriptor covers each lock, so a recovery without a backup brings it back.
//!
//! *Why two clocks:* 1. All metadata servers trust one time server, or there is only one of them. 2. The time jumps a
//! year ahead. 3. All locks end, and the schedules delete their snapshots.

use cairn_api::Code;
use cairn_proto::ids::{Layer, VolumeId};
use cairn_proto::units::utc;

use super::{History, Kind, Snapshot};
use crate::limits::{LOCK_MS_MAX, LOCK_SPANS_MAX};
use crate::state::codec::record;
use crate::state::command::Selector;
use crate::state::events::EventKind;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

record! {
    /// Until when nobody deletes a snapshot.
    #[derive(Copy, Default)]
    pub struct Lock {
        /// As Unix time in milliseconds.
        pub until_ms: u64,
        /// By the lock clock.
        pub until_clock_ms: u64,
    }
}

record! {
    /// In a descriptor: the snapshots of some layers are locked.
    #[derive(Copy)]
    pub struct LockSpan {
        /// The first layer.
        pub first: Layer,
        /// The last layer.
        pub last: Layer,
        /// The latest [`Lock::until_ms`] among them.
        pub until_ms: u64,
    }
}

record! {
    /// Locks a snapshot, or makes its lock longer.
    pub struct LockSnapshot {
        /// Which one.
        pub snapshot: (VolumeId, Layer),
        /// For how long from now on.
        pub length_ms: u64,
    }
}

record! {
    /// Advances the lock clock.
    pub struct AdvanceLockClock {
        /// To this reading.
        pub clock_ms: u64,
    }
}

record! {
    /// Removes the locks of a volume that are over.
    pub struct EndLocks {
        /// The volume.
        pub volume: VolumeId,
        /// The Unix time in milliseconds on which a majority of the clocks agree.
        pub agreed_ms: u64,
    }
}

impl Lock {
    pub(crate) fn is_over(&self, agreed_ms: u64, clock_ms: u64) -> bool {
        self.until_ms <= agreed_ms && self.until_clock_ms <= clock_ms
    }
}

impl Snapshot {
    fn extend_lock(&mut self, new: Lock) {
        let lock = self.lock.get_or_insert_default();
        lock.until_ms = lock.until_ms.max(new.until_ms);
        lock.until_clock_ms = lock.until_clock_ms.max(new.until_clock_ms);
    }

    /// `effect` tells what the lock forbids.
    pub(in crate::state) fn check_unlocked(&self, volume: &str, effect: &str) -> Result<(), Refusal> {
        let Some(lock) = self.lock else { return Ok(()) };
        let words = format!(
            "snapshot `{volume}@{}` is locked until {}: {effect}",
            self.name,
            utc(lock.until_ms)
        );
        Err(Refusal::new(Code::SnapshotLocked, words))
    }
}

impl History {
    /// The Unix time in milliseconds at which its last lock ends.
    pub fn locked_until_ms(&self) -> Option<u64> {
        self.snapshots.values().filter_map(|it| Some(it.lock?.until_ms)).max()
    }

    /// Its locks for a descriptor. If they are too many, neighbours share a span, which errs on the side of keeping.
    pub(in crate::state) fn lock_spans(&self) -> Vec<LockSpan> {
        let locks = Vec::from_iter(
            self.snapshots
                .iter()
                .filter_map(|(layer, it)| Some((*layer, it.lock?.until_ms))),
        );
        let spans = locks
            .chunks(locks.len().div_ceil(LOCK_SPANS_MAX).max(1))
            .map(|part| LockSpan {
                first: part[0].0,
                last: part[part.len() - 1].0,
                until_ms: part.iter().fold(0, |latest, (_, until_ms)| latest.max(*until_ms)),
            });
        spans.collect()
    }
}

impl Volume {
    /// Refuses if one of its snapshots is locked, and names the lock that ends last.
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
            until_clock_ms: self.lock_clock_ms.saturating_add(length_ms),
        }
    }

    pub(in crate::state) fn lock_snapshot(&mut self, time_ms: u64, command: &LockSnapshot) -> Result<Outcome, Refusal> {
        check_lock_length(command.length_ms)?;
        let ((id, layer), lock) = (command.snapshot, self.new_lock(time_ms, command.length_ms));
        let (_, volume) = self.find_mut(&Selector::Id(id))?;
        let mut snapshot = volume.snapshot(layer)?.clone();
        if snapshot.lock.is_some_and(|old| old.until_ms > lock.until_ms) {
            snapshot.check_unlocked(&volume.name, "a lock only grows, so give a longer time")?;
        }
        snapshot.extend_lock(lock);
        let message = format!(
            "snapshot `{}@{}` is locked until {}",
            volume.name,
            snapshot.name,
            utc(lock.until_ms)
        );
        volume.history.snapshots.insert(layer, snapshot);
        volume.revise_at_once();
        self.note_of(id, time_ms, EventKind::SnapshotLocked, message);
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn advance_lock_clock(&mut self, command: &AdvanceLockClock) -> Result<Outcome, Refusal> {
        self.lock_clock_ms = self.lock_clock_ms.max(command.clock_ms);
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn end_locks(&mut self, command: &EndLocks) -> Result<Outcome, Refusal> {
        let clock_ms = self.lock_clock_ms;
        let (_, volume) = self.find_mut(&Selector::Id(command.volume))?;
        for snapshot in volume.history.snapshots.values_mut() {
            snapshot.lock.take_if(|lock| lock.is_over(command.agreed_ms, clock_ms));
        }
        volume.revise();
        Ok(Outcome::Done)
    }

    /// Locks what a descriptor covers, in a volume that is served again.
    pub(in crate::state) fn restore_locks(&mut self, time_ms: u64, id: VolumeId, spans: &[LockSpan]) {
        for span in spans
            .iter()
            .filter(|span| span.first <= span.last && span.until_ms > time_ms)
        {
            let lock = self.new_lock(time_ms, (span.until_ms - time_ms).min(LOCK_MS_MAX));
            let history = &mut self.volumes.get_mut(&id).expect("the volume is served").history;
            let covered = history.snapshots.range_mut(span.first..=span.last);
            covered
                .filter(|(_, it)| it.kind == Kind::Kept)
                .for_each(|(_, it)| it.extend_lock(lock));
        }
    }

    /// Refuses to discard replicas that a recovery has kept, if they may be the last ones of a locked snapshot.
    pub(in crate::state) fn check_found_unlocked(&self, time_ms: u64, id: VolumeId) -> Result<(), Refusal> {
        if let Some(volume) = self.volumes.get(&id) {
            let has_lost =
                self.recovery.newer.contains_key(&id) && self.groups_of(id).any(|(_, it)| it.origin.loss_accepted);
            let snapshots = volume.history.snapshots.values();
            let mut at_risk = snapshots.filter(|it| has_lost && it.cut.generation().get() < volume.generation_floor);
            return at_risk.try_for_each(|it| it.check_unlocked(&volume.name, "keep the late replicas until then"));
        }
        let Some(found) = self.found().get(&id) else {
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
                let words = format!(
                    "a snapshot of volume {id} is locked until {}: use `cairn volume adopt`",
                    utc(until_ms)
                );
                Err(Refusal::new(Code::SnapshotLocked, words))
            }
            _ => Ok(()),
        }
    }
}

pub(in crate::state) fn check_lock_length(length_ms: u64) -> Result<(), Refusal> {
    if (1..=LOCK_MS_MAX).contains(&length_ms) {
        return Ok(());
    }
    let words = format!(
        "give a lock a time above zero, and of at most {}d",
        LOCK_MS_MAX / 86_400_000
    );
    Err(Refusal::new(Code::InvalidArgument, words))
}
