//! Rolls volumes back to snapshots. The volume's current writable state (its head) is closed like a snapshot, and a new
//! head starts as a child of the target snapshot.

use cairn_api::Code;
use cairn_proto::ids::{Generation, Layer, Version, VolumeId};

use super::{ClosedHead, RequestId, Snapshot, check_distinct, utc_stamp};
use crate::limits::UNDONE_KEPT_MS;
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::EventDetails;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

/// Name reported to a guest as the party that took its volume during a rollback.
const TAKER: &str = "`cairn snapshot rollback`";

record! {
    /// One volume of a rollback request, with the snapshot to return to.
    #[derive(Copy)]
    pub struct RollbackTarget {
        /// The volume to roll back.
        pub volume: VolumeId,
        /// Number of the snapshot to roll back to.
        pub snapshot: Layer,
        /// The volume's fencing number, which grows each time a client attaches it, as the caller read it. The rollback
        /// is refused if a VM has attached the volume since.
        pub generation: Generation,
        /// Number that identifies the volume's current writable state, as the caller read it. Each rollback starts a
        /// state with a higher number, so the command can be refused if another rollback has happened since.
        pub head: Layer,
    }
}

record! {
    /// Command that atomically rolls back one or more volumes to snapshots. Each volume must be detached, and its
    /// in-sync replicas must be known to have identical contents.
    pub struct RollBack {
        /// Request id, used to recognise retries.
        pub id: RequestId,
        /// The volumes and their target snapshots, at most one entry per volume.
        pub targets: Vec<RollbackTarget>,
        /// Whether to take the volumes away from guests that still use them.
        pub force: bool,
        /// Whether to keep each volume's contents from before the rollback as a snapshot, for one day.
        pub keep_undone: bool,
    }
}

record! {
    /// Command that prepares a forced rollback: takes the volumes from the VMs that use them, and lets storage nodes
    /// attach the volumes in order to fence the clients that were writing for those VMs.
    pub struct EvictGuests {
        /// The forced rollback that will follow. If it would be refused, no guest is evicted.
        pub rollback: RollBack,
    }
}

record! {
    /// Record of a volume's most recent rollback.
    pub struct LastRollback {
        /// Id of the rollback request.
        pub request: RequestId,
        /// Number of the snapshot that the volume was rolled back to.
        pub snapshot: Layer,
        /// Number that identified the volume's writable state before the rollback. That state has the most recent
        /// writes that the rollback undid.
        pub undone: Layer,
        /// Number that identifies the new writable state that the rollback started, and that labels the writes made
        /// after it.
        pub head: Layer,
        /// Fencing number of the last client that had attached the volume before the rollback.
        pub generation: Generation,
    }
}

impl State {
    /// Returns whether this rollback request has already been applied.
    pub(crate) fn has_rolled_back(&self, command: &RollBack) -> bool {
        command.targets.iter().any(|target| {
            let last = self
                .volumes
                .get(&target.volume)
                .and_then(|volume| volume.history.rollback.as_ref());
            last.is_some_and(|last| (last.request, last.snapshot) == (command.id, target.snapshot))
        })
    }

    /// Checks all preconditions of a rollback except one, which is checked when it is applied: that each volume is
    /// detached and has identical in-sync replicas.
    pub fn check_rollback(&self, command: &RollBack) -> Result<(), Refusal> {
        check_distinct(command.targets.iter().map(|target| target.volume))?;
        for target in &command.targets {
            let (_, volume) = self.find_live(&VolumeRef::Id(target.volume))?;
            let history = &volume.history;
            volume.check_not_follower()?;
            volume.check_no_import(None)?;
            volume.snapshot(target.snapshot)?;
            // Refuse a stale request. Otherwise:
            //
            // 1. A rollback request is delayed.
            // 2. The VM starts, writes and stops.
            // 3. The request arrives and undoes that work too.
            let is_overtaken = history.rollback.as_ref().is_some_and(|last| last.head > target.head);
            if history.guest_generation > target.generation || is_overtaken {
                let message = format!(
                    "volume `{}` was attached or rolled back since this request was made: check the volume and try \
                     again",
                    volume.name
                );
                return Err(Refusal::new(Code::StaleGeneration, message));
            }
            if !command.force {
                self.check_no_initiators(target.volume)?;
                volume.check_unused(", or evict it with --force")?;
            }
            if command.keep_undone {
                volume.check_snapshot_count()?;
            }
            history.table.roll_back(
                target.snapshot,
                history.next_number()?,
                Version::end_of(volume.generation),
            )?;
        }
        if command.keep_undone {
            self.check_snapshot_count(command.targets.iter().map(|target| target.volume))
                .map_err(|it| {
                    Refusal::new(
                        it.code,
                        format!("{it}. Use --no-undo to roll back without taking a snapshot of the current state"),
                    )
                })
        } else {
            Ok(())
        }
    }

    pub(in crate::state) fn evict_guests(&mut self, time_ms: u64, command: &EvictGuests) -> Result<Outcome, Refusal> {
        self.check_rollback(&command.rollback)?;
        for target in &command.rollback.targets {
            self.deny_initiators(time_ms, target.volume, None);
            let volume = self.volumes.get_mut(&target.volume).expect("it was just found");
            if volume.is_held_for_guest() && !volume.is_evicted() {
                volume.evict(TAKER, time_ms);
                self.log_volume_event(target.volume, time_ms, EventDetails::RollbackTookOver);
            }
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn roll_back(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &RollBack,
    ) -> Result<Outcome, Refusal> {
        if self.has_rolled_back(command) {
            return Ok(Outcome::Done);
        }
        self.check_rollback(command)?;
        let mut changed = Vec::new();
        for target in &command.targets {
            let mut volume = self.volumes[&target.volume].clone();
            if volume.is_rolled_back_to(target.snapshot) {
                continue;
            }
            let closed = volume.closed_at_rest()?;
            let snapshot = volume.snapshot(target.snapshot)?.name.clone();
            let mut undo_snapshot = None;
            if command.keep_undone {
                let name = volume.history.free_name(&format!("undone-{}", utc_stamp(time_ms)));
                undo_snapshot = Some(name.clone());
                let undone = Snapshot {
                    request: command.id,
                    is_multi_volume: command.targets.len() > 1,
                    expires_ms: Some(time_ms.saturating_add(UNDONE_KEPT_MS)),
                    creator: by.to_string(),
                    ..Snapshot::new(name, volume.layer, closed.cut, closed.size_bytes, time_ms)
                };
                volume.history.snapshots.insert(volume.layer, undone);
            }
            volume.open_head(target.snapshot, closed, command)?;
            // A guest that reconnected would write its cached data over the restored disk.
            volume.guests.take_disk(TAKER, time_ms);
            changed.push((
                target.volume,
                volume,
                EventDetails::RolledBack {
                    snapshot,
                    undo_snapshot,
                },
            ));
        }
        for (id, volume, details) in changed {
            self.volumes.insert(id, volume);
            self.reindex_volume(id);
            self.deny_initiators(time_ms, id, None);
            self.log_volume_event(id, time_ms, details);
        }
        Ok(Outcome::Done)
    }
}

impl Volume {
    /// Returns whether an ordinary client has the volume attached, as opposed to a storage node that attached it only
    /// to repair it.
    pub(crate) fn is_held_for_guest(&self) -> bool {
        self.holder.as_ref().is_some_and(|holder| !holder.repair_worker)
    }

    /// Returns whether an eviction or forced rollback has taken the volume from its VM, but that VM's client still has
    /// the volume attached and so has yet to be fenced. False once another VM has been granted the volume.
    pub(crate) fn is_evicted(&self) -> bool {
        self.is_held_for_guest() && self.history.evicted == Some(self.guests.turn)
    }

    /// Returns whether the last rollback went to `snapshot` and the volume has not changed since.
    fn is_rolled_back_to(&self, snapshot: Layer) -> bool {
        let is_untouched =
            |last: &LastRollback| last.snapshot == snapshot && self.history.guest_generation <= last.generation;
        self.history.rollback.as_ref().is_some_and(is_untouched)
            && self.history.snapshots[&snapshot].size_bytes == self.size_bytes
    }

    pub(super) fn open_head(&mut self, snapshot: Layer, closed: ClosedHead, command: &RollBack) -> Result<(), Refusal> {
        let undone = self.layer;
        self.set_table(self.history.table.roll_back(snapshot, closed.number, closed.cut)?);
        if !command.keep_undone {
            self.set_table(self.history.table.delete(undone)?);
        }
        self.history.rollback = Some(LastRollback {
            request: command.id,
            snapshot,
            undone,
            head: closed.number,
            generation: self.generation,
        });
        self.history.changes.count += 1;
        self.history.largest_bytes = self.extent_bytes();
        self.size_bytes = self.history.snapshots[&snapshot].size_bytes;
        Ok(())
    }
}
