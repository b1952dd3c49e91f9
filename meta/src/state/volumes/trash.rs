//! The trash for deleted volumes. A volume in the trash cannot be found by name and has no guest. It keeps its id and
//! its replicas, and the cluster still heals it.
//!
//! A volume deleted with `when_unused` is *retained* while it has snapshots (rule C7). Invariants:
//!
//! 1. A retained volume is never purged. Its snapshots can be listed, read, cloned and deleted, and they expire as
//!    usual.
//! 2. A retained volume is called `NAME~ID`, which no other volume can be. If it kept `NAME`: (1) A new volume takes
//!    that name, and gets a snapshot of the same name. (2) A user deletes a snapshot seen in an earlier listing, and
//!    hits the new one.

use cairn_api::Code;
use cairn_api::names::full_name;
use cairn_proto::ids::{GuestTurn, VolumeId};
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;

use crate::state::codec::record;
use crate::state::command::{DeleteVolume, VolumeRef};
use crate::state::events::{ClientName, Event, EventCause, EventDetails};
use crate::state::history::SnapshotKind;
use crate::state::model::{State, Volume};
use crate::state::policy::tenants::check_volume_name;
use crate::state::{Outcome, Refusal};

record! {
    /// Details of a volume's stay in the trash. Times are the proposer's Unix times in milliseconds.
    #[derive(Copy)]
    pub struct TrashRecord {
        /// Unix time in milliseconds at which the volume was moved to the trash.
        pub since_ms: u64,
        /// Unix time in milliseconds at which the leader purges the volume. `None` (never) after a metadata recovery,
        /// which may have missed that the volume was restored.
        pub until_ms: Option<u64>,
        /// Whether the deleted volume is kept, with its snapshots still usable, for as long as it has snapshots. The
        /// countdown to its purge restarts when the last one is deleted. The flag remains
        /// set without snapshots, and allows an early purge (rule TR1).
        pub when_unused: bool,
    }
}

record! {
    /// Command that moves a volume to the trash.
    pub struct TrashVolume {
        /// The volume to move to the trash.
        pub volume: VolumeRef,
        /// Whether to proceed even if a client has the volume attached, or a VM that was using it may still reconnect.
        pub force: bool,
        /// Whether to retain the volume, with its snapshots still usable, for as long as it has snapshots.
        pub when_unused: bool,
        /// Set if the proposer considers the VM that uses the volume to be dead (rule D7). The value is the sequence
        /// number of the grant by which that VM got the volume, so that the finding is ignored if the volume has been
        /// granted again since.
        pub dead: Option<GuestTurn>,
    }
}

record! {
    /// Command that restores a volume from the trash.
    pub struct RestoreVolume {
        /// The volume to restore.
        pub volume: VolumeRef,
        /// New name for the restored volume; `None` keeps its former name.
        pub name: Option<String>,
    }
}

record! {
    /// Command that permanently deletes a volume that is in the trash.
    ///
    /// A plain [`DeleteVolume`] would be unsafe here:
    ///
    /// 1. The leader decides to purge the volume.
    /// 2. A restore is committed first.
    /// 3. The deletion destroys the restored volume.
    pub struct PurgeVolume {
        /// The volume to purge.
        pub volume: VolumeRef,
        /// The volume's trash record as the proposer saw it. The command is refused if the record has changed.
        pub trash_record: Option<TrashRecord>,
        /// Human-readable reason for the purge.
        pub cause: String,
    }
}

impl Volume {
    /// Returns whether the volume has snapshots that postpone its purge from the trash, if it was deleted with the
    /// `when_unused` option. Snapshots with clones count, as do undeleted ones taken by hand. Other scheduled snapshots
    /// do not, because a deleted volume gets no new ones to displace them, so they would keep it forever. So would the
    /// snapshot from before an unfinished import, which is rolled back only outside the trash.
    pub(crate) fn has_lasting_snapshots(&self) -> bool {
        let undo = self.history.import.and_then(|it| it.undo);
        self.history.snapshots.iter().any(|(layer, it)| {
            it.is_cloned() || (it.kind == SnapshotKind::Live && it.schedule.is_empty() && Some(*layer) != undo)
        })
    }

    pub(crate) fn is_retained(&self) -> bool {
        self.trash.is_some_and(|stay| stay.when_unused) && self.has_lasting_snapshots()
    }

    /// Returns whether users may list, read and clone the volume's snapshots: the volume is outside the trash, or was
    /// deleted with `when_unused` and is still kept for its snapshots.
    pub fn offers_snapshots(&self) -> bool {
        self.trash.is_none() || self.is_retained()
    }

    /// Returns the volume's name in the API, which is `NAME~ID` for a deleted volume retained for its snapshots.
    pub fn api_name(&self, id: VolumeId) -> String {
        if !self.is_retained() {
            return self.name.clone();
        }
        let end = format!("~{id}");
        format!("{:.*}{end}", VOLUME_NAME_BYTES_MAX - end.len(), self.name)
    }

    pub(super) fn check_not_retained(&self, id: VolumeId) -> Result<(), Refusal> {
        if !self.is_retained() {
            return Ok(());
        }
        let name = self.api_name(id);
        let message = format!(
            "deleted volume `{name}` is retained because its snapshots or their clones still need it: see `cairn \
                 snapshot list {name}`"
        );
        Err(Refusal::new(Code::SnapshotInUse, message))
    }

    /// Returns the volume's name for reports. A volume in the trash is marked as such, because another volume may have
    /// its name.
    pub fn display_name(&self) -> String {
        format!(
            "{}{}",
            self.name,
            if self.trash.is_some() { " (in the trash)" } else { "" }
        )
    }
}

impl State {
    /// Looks up a volume by id or name like [`find`](Self::find), but excludes volumes in the trash. Used for every
    /// operation except replica repair.
    ///
    /// # Errors
    /// The volume does not exist, or is in the trash.
    pub fn find_live(&self, selector: &VolumeRef) -> Result<(VolumeId, &Volume), Refusal> {
        let (id, volume) = self.find(selector)?;
        if volume.trash.is_none() {
            return Ok((id, volume));
        }
        let message = format!(
            "volume `{}` is in the trash: restore it with `cairn trash restore --id {id}`",
            volume.name
        );
        Err(Refusal::new(Code::VolumeNotFound, message))
    }

    /// Looks up volume `id` for an operation on its snapshots. Unlike [`find_live`](Self::find_live), also finds a
    /// deleted volume that is retained for its snapshots.
    pub fn find_for_snapshot(&self, id: VolumeId) -> Result<&Volume, Refusal> {
        match self.volumes.get(&id) {
            Some(volume) if volume.is_retained() => Ok(volume),
            _ => Ok(self.find_live(&VolumeRef::Id(id))?.1),
        }
    }

    /// Returns whether anybody can read the data of volume `id` without restoring something from the trash: through the
    /// volume itself, one of its snapshots, or a clone.
    pub(crate) fn is_readable(&self, id: VolumeId) -> bool {
        let is_visible = |id: VolumeId| {
            self.volumes.get(&id).is_some_and(|volume| {
                let mut snapshots = volume.history.snapshots.values();
                volume.trash.is_none() || (volume.is_retained() && snapshots.any(|it| it.kind == SnapshotKind::Live))
            })
        };
        is_visible(id) || self.clones_of([id]).into_iter().any(is_visible)
    }

    /// Resolves a name of the form `NAME~ID` to the deleted volume that is retained under it.
    pub(super) fn retained_as(&self, name: &str) -> Option<VolumeId> {
        let id = VolumeId(name.split_once('~')?.1.parse().ok()?);
        (self.volumes.get(&id)?.api_name(id) == name).then_some(id)
    }

    /// Returns whether the deletion of a snapshot or clone of volume `id` must be followed by
    /// [`end_retention`](Self::end_retention). Call it before the deletion.
    pub(in crate::state) fn may_end_retention(&self, id: VolumeId) -> bool {
        self.volumes.get(&id).is_some_and(Volume::is_retained)
    }

    /// Called after a snapshot of volume `id` was deleted. If the volume itself was deleted earlier and kept only for
    /// its snapshots, and this was the last of them, starts the normal countdown to its purge from the trash.
    pub(in crate::state) fn end_retention(&mut self, time_ms: u64, id: VolumeId) {
        if let Some(volume) = self.volumes.get_mut(&id)
            && let Some(stay) = volume.trash.filter(|stay| stay.when_unused && !volume.is_retained())
        {
            volume.trash = Some(TrashRecord {
                // Early purges follow the order of the deletions.
                since_ms: stay.since_ms,
                until_ms: stay
                    .until_ms
                    .and(Some(time_ms.saturating_add(self.settings.trash_keep_ms))),
                when_unused: true,
            });
            volume.history.flatten = false;
            volume.revise();
            let event = Event::new(time_ms, EventDetails::RetentionEnded).of_volume(id, &volume.name);
            self.log_event(event);
        }
    }

    pub(in crate::state) fn trash_volume(&mut self, time_ms: u64, command: &TrashVolume) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        if volume.trash.is_some() {
            return Ok(Outcome::Volume(id, volume.clone()));
        }
        if !command.force {
            self.check_all_denied(id)?;
        }
        let is_dead = command.dead == Some(volume.guests.turn);
        if !command.when_unused {
            self.check_may_delete(id, command.force)?;
        } else if !(command.force || is_dead || volume.is_evicted()) {
            volume.check_unused(&format!(", or run `cairn volume evict {}`", volume.name))?;
        }
        if command.when_unused && !command.force {
            self.check_no_requested_backup(id)?;
        }
        let is_retained = command.when_unused && volume.has_lasting_snapshots();
        let when_unused = command.when_unused;
        let until_ms = Some(time_ms.saturating_add(self.settings.trash_keep_ms));
        self.deny_initiators(time_ms, id, None);
        self.leave_mirror(time_ms, id);
        let (_, volume) = self.find_mut(&command.volume)?;
        volume.trash = Some(TrashRecord {
            since_ms: time_ms,
            until_ms,
            when_unused,
        });
        // Otherwise the snapshots and clones that retain the volume would depend on its backup forever (rule IR8).
        volume.history.flatten &= is_retained && volume.is_filling();
        let by = match command.force {
            true => "`cairn volume delete --force`",
            false => "`cairn volume delete --when-unused`",
        };
        volume.guests.take_disk(by, time_ms);
        // A repair worker soon seals a newer generation, which fences this holder.
        let holder = volume.holder.take_if(|holder| !holder.repair_worker);
        volume.holder_revoked |= holder.is_some();
        volume.revise_urgently();
        let volume = volume.clone();
        self.names.remove(&volume.name);
        let details = match is_retained {
            true => EventDetails::VolumeRetained {
                retained_as: volume.api_name(id),
            },
            false => EventDetails::VolumeTrashed,
        };
        let cause = holder.as_ref().map(ClientName::from).map(|client| match command.force {
            true => EventCause::ForcedDelete { client },
            false => EventCause::GuestGone { client },
        });
        let event = Event::new(time_ms, details).with_cause(cause);
        self.log_event(event.of_volume(id, &volume.name));
        Ok(Outcome::Volume(id, volume))
    }

    pub(in crate::state) fn restore_volume(
        &mut self,
        time_ms: u64,
        command: &RestoreVolume,
    ) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        let name = full_name(&volume.tenant, command.name.as_ref().unwrap_or(&volume.name));
        match volume.trash {
            None if name == volume.name => return Ok(Outcome::Volume(id, volume.clone())),
            None => return Err(not_in_trash(volume)),
            Some(_) => {}
        }
        check_volume_name(&name, &volume.tenant)?;
        self.check_name_is_free(&name)?;
        let named = (self.incarnation, self.last_event());
        let (_, volume) = self.find_mut(&command.volume)?;
        (volume.trash, volume.name, volume.named) = (None, name.clone(), named);
        volume.history.flatten |= volume.is_filling();
        volume.revise_urgently();
        let volume = volume.clone();
        self.log_event(Event::new(time_ms, EventDetails::VolumeRestored).of_volume(id, &name));
        self.names.insert(name, id);
        Ok(Outcome::Volume(id, volume))
    }

    pub(in crate::state) fn purge_volume(&mut self, time_ms: u64, command: &PurgeVolume) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        if volume.trash.is_none() || volume.trash != command.trash_record {
            return Err(not_in_trash(volume));
        }
        // The checks that need `force` were already passed when the volume was moved to the trash.
        let outcome = self.delete_volume(
            time_ms,
            &DeleteVolume {
                volume: VolumeRef::Id(id),
                force: true,
            },
        )?;
        self.set_last_event_cause(EventCause::text(&command.cause));
        Ok(outcome)
    }
}

fn not_in_trash(volume: &Volume) -> Refusal {
    let message = format!("volume `{}` is not in the trash: see `cairn trash list`", volume.name);
    Refusal::new(Code::InvalidArgument, message)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::state::command::{Attach, DeleteSnapshots};
    use crate::state::history::tests::{V, W, clone, delete};
    use crate::state::tests::{Fixture, GIB, attach, by_name, create};

    const FIRST: VolumeRef = VolumeRef::Id(VolumeId(1));

    pub(crate) fn trash(name: &str, force: bool) -> TrashVolume {
        TrashVolume {
            volume: by_name(name),
            force,
            when_unused: false,
            dead: None,
        }
    }

    pub(crate) fn retain(name: &str) -> TrashVolume {
        TrashVolume {
            when_unused: true,
            ..trash(name, false)
        }
    }

    fn purge(fixture: &Fixture, id: VolumeId) -> PurgeVolume {
        PurgeVolume {
            volume: VolumeRef::Id(id),
            trash_record: fixture.0.volumes[&id].trash,
            cause: String::new(),
        }
    }

    /// Volume 1 is in the trash, and volume 2 has its name.
    fn replaced() -> (Fixture, PurgeVolume) {
        let mut fixture = Fixture::new(3);
        fixture.apply(create("v", GIB)).unwrap();
        fixture.apply(attach("v", 1, false)).unwrap();
        assert_eq!(fixture.refused(trash("v", false)), Code::VolumeAttached);
        fixture.apply(trash("v", true)).unwrap();
        fixture.apply(create("v", GIB)).unwrap();
        let purge = purge(&fixture, V);
        (fixture, purge)
    }

    #[test]
    fn a_volume_is_retained_until_its_last_snapshot_and_clone_are_gone() {
        let mut fixture = Fixture::with_volume();
        let layer = fixture.take(V, "s");
        fixture.apply(retain("v")).unwrap();
        fixture.apply(clone(V, layer, "v")).unwrap();
        let found = ["v", "v~1", "v~2", "w~1"].map(|name| Some(fixture.0.find(&by_name(name)).ok()?.0));
        assert_eq!(found, [Some(W), Some(V), None, None]);
        assert_eq!(fixture.refused(attach("v~1", 1, true)), Code::VolumeNotFound);
        fixture
            .apply(DeleteSnapshots {
                when_unused: true,
                ..delete(layer)
            })
            .unwrap();
        fixture.apply(retain("v")).unwrap();
        assert_eq!(fixture.refused(purge(&fixture, V)), Code::SnapshotInUse);
        assert_eq!(State::decode(&fixture.0.encode()).as_ref(), Ok(&fixture.0));
        fixture.apply(purge(&fixture, W)).unwrap();
        assert!(!fixture.0.volumes[&V].is_retained());
        fixture.apply(purge(&fixture, V)).unwrap();
    }

    #[test]
    fn delete_when_unused_evicts_only_the_guest_that_was_believed_dead() {
        let mut fixture = Fixture::with_volume();
        fixture.apply(attach("v", 1, false)).unwrap();
        let turn = fixture.0.volumes[&V].guests.turn;
        let believing = |dead| TrashVolume { dead, ..retain("v") };
        for dead in [None, Some(GuestTurn(turn.0 + 1))] {
            assert_eq!(fixture.refused(believing(dead)), Code::VolumeAttached);
        }
        fixture.apply(believing(Some(turn))).unwrap();
        assert!(fixture.0.volumes[&V].holder_revoked);
    }

    #[test]
    fn only_repair_workers_can_attach_trashed_volumes() {
        let (mut fixture, _) = replaced();
        let by = |repair_worker| Attach {
            volume: FIRST,
            repair_worker,
            ..attach("", 2, true)
        };
        assert_eq!(fixture.refused(by(false)), Code::VolumeNotFound);
        fixture.apply(by(true)).unwrap();
        assert!(!fixture.0.is_deleted(VolumeId(1)));
        assert_eq!(State::decode(&fixture.0.encode()), Ok(fixture.0));
    }

    #[test]
    fn purging_a_trashed_volume_does_not_affect_a_new_volume_of_the_same_name() {
        let (mut fixture, purge) = replaced();
        fixture.apply(purge).unwrap();
        assert!(fixture.0.is_deleted(VolumeId(1)));
        assert_eq!(fixture.0.names["v"], VolumeId(2));
    }

    #[test]
    fn purge_is_refused_once_the_volume_is_restored_from_the_trash() {
        let (mut fixture, purge) = replaced();
        let restore = |name| RestoreVolume { volume: FIRST, name };
        assert_eq!(fixture.refused(restore(None)), Code::NameTaken);
        for _ in 0..2 {
            fixture.apply(restore(Some("old".into()))).unwrap();
        }
        assert_eq!(fixture.refused(purge), Code::InvalidArgument);
        fixture.apply(attach("old", 2, false)).unwrap();
    }
}
