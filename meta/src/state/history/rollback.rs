//! Rollbacks: the head becomes a snapshot, and a new head begins as the child of an older one.

use cairn_api::Code;
use cairn_proto::ids::{Generation, Layer, Version, VolumeId};

use super::{Closed, RequestId, Snapshot, check_distinct, utc_stamp};
use crate::limits::UNDONE_KEPT_MS;
use crate::state::codec::record;
use crate::state::command::Selector;
use crate::state::events::EventKind;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

/// What a guest is told of who took its disk.
const TAKER: &str = "`cairn snapshot rollback`";

record! {
    /// One volume of a rollback.
    #[derive(Copy)]
    pub struct Target {
        /// The volume.
        pub volume: VolumeId,
        /// The snapshot to which it goes back.
        pub snapshot: Layer,
        /// Its last grant, as the caller has read it.
        pub generation: Generation,
        /// Its head, as the caller has read it.
        pub head: Layer,
    }
}

record! {
    /// Rolls volumes back that are at rest: all or none.
    pub struct RollBack {
        /// The request.
        pub id: RequestId,
        /// Each of another volume.
        pub targets: Vec<Target>,
        /// Takes the disks from their guests.
        pub force: bool,
        /// Keeps the undone states as snapshots for a day.
        pub keep_undone: bool,
    }
}

record! {
    /// Takes the disks from the guests that hold them, and lets repair workers fence these holders.
    pub struct EvictGuests {
        /// The forced rollback that follows. If it would be refused, no guest loses its disk.
        pub rollback: RollBack,
    }
}

record! {
    /// What a volume remembers of its last rollback.
    pub struct LastRollback {
        /// The request.
        pub request: RequestId,
        /// The snapshot to which it went back.
        pub snapshot: Layer,
        /// The head that it closed.
        pub undone: Layer,
        /// The head that it opened.
        pub head: Layer,
        /// The last grant before it.
        pub generation: Generation,
    }
}

impl State {
    /// Whether this request was carried out already.
    pub(crate) fn has_rolled_back(&self, command: &RollBack) -> bool {
        command.targets.iter().any(|target| {
            let last = self
                .volumes
                .get(&target.volume)
                .and_then(|volume| volume.history.rollback.as_ref());
            last.is_some_and(|last| (last.request, last.snapshot) == (command.id, target.snapshot))
        })
    }

    /// Checks all but that the volumes are at rest.
    pub(crate) fn check_rollback(&self, command: &RollBack) -> Result<(), Refusal> {
        check_distinct(command.targets.iter().map(|target| target.volume))?;
        for target in &command.targets {
            let (_, volume) = self.find_live(&Selector::Id(target.volume))?;
            let history = &volume.history;
            volume.check_no_import(None)?;
            volume.snapshot(target.snapshot)?;
            // 1. A request is delayed. 2. The VM starts, writes and stops. 3. The request would undo that work too.
            let is_overtaken = history.rollback.as_ref().is_some_and(|last| last.head > target.head);
            if history.guest_generation > target.generation || is_overtaken {
                let words = format!(
                    "volume `{}` was attached or rolled back since this request: look at it, and ask again",
                    volume.name
                );
                return Err(Refusal::new(Code::StaleGeneration, words));
            }
            if !command.force {
                volume.check_unused(", or take the disk from it with --force")?;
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
                .map_err(|it| Refusal::new(it.code, format!("{it}. With --no-undo a rollback takes no snapshot")))
        } else {
            Ok(())
        }
    }

    pub(in crate::state) fn evict_guests(&mut self, time_ms: u64, command: &EvictGuests) -> Result<Outcome, Refusal> {
        self.check_rollback(&command.rollback)?;
        for target in &command.rollback.targets {
            let volume = self.volumes.get_mut(&target.volume).expect("it was just found");
            if volume.is_held_for_guest() && !volume.is_evicted() {
                volume.evict(TAKER, time_ms);
                let message = format!("a forced rollback takes volume `{}` from its guest", volume.name);
                self.note_of(target.volume, time_ms, EventKind::TakenOver, message);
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
            let mut message = format!(
                "volume `{}` was rolled back to `{}`",
                volume.name,
                volume.snapshot(target.snapshot)?.name
            );
            if command.keep_undone {
                let name = volume.history.free_name(&format!("undone-{}", utc_stamp(time_ms)));
                message += &format!("; snapshot `{name}` has the undone state");
                let undone = Snapshot {
                    request: command.id,
                    is_of_several: command.targets.len() > 1,
                    expires_ms: Some(time_ms.saturating_add(UNDONE_KEPT_MS)),
                    creator: by.to_string(),
                    ..Snapshot::new(name, volume.layer, closed.cut, closed.size_bytes, time_ms)
                };
                volume.history.snapshots.insert(volume.layer, undone);
            }
            volume.open_head(target.snapshot, closed, command)?;
            // A guest that came back would write what it has cached over the restored disk.
            volume.guests.take_disk(TAKER, time_ms);
            changed.push((target.volume, volume, message));
        }
        for (id, volume, message) in changed {
            self.volumes.insert(id, volume);
            self.reindex_volume(id);
            self.note_of(id, time_ms, EventKind::RolledBack, message);
        }
        Ok(Outcome::Done)
    }
}

impl Volume {
    /// Whether a client other than a repair worker holds it.
    pub(crate) fn is_held_for_guest(&self) -> bool {
        self.holder.as_ref().is_some_and(|holder| !holder.repair_worker)
    }

    /// Whether its holder serves only guests from which an eviction or a forced rollback has taken the disk.
    pub(crate) fn is_evicted(&self) -> bool {
        self.is_held_for_guest() && self.history.evicted == Some(self.guests.turn)
    }

    /// Whether the last rollback went to this snapshot, and nothing has changed since.
    fn is_rolled_back_to(&self, snapshot: Layer) -> bool {
        let is_untouched =
            |last: &LastRollback| last.snapshot == snapshot && self.history.guest_generation <= last.generation;
        self.history.rollback.as_ref().is_some_and(is_untouched)
            && self.history.snapshots[&snapshot].size_bytes == self.size_bytes
    }

    fn open_head(&mut self, snapshot: Layer, closed: Closed, command: &RollBack) -> Result<(), Refusal> {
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
