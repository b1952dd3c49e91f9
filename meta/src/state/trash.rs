//! The trash. A volume there has no name and no guest. It keeps its id and its replicas, and the cluster still heals it.

use cairn_api::Code;
use cairn_api::names::full_name;
use cairn_proto::ids::VolumeId;

use super::codec::record;
use super::command::{DeleteVolume, Selector};
use super::events::{Event, EventKind};
use super::model::{State, Volume};
use super::tenants::check_volume_name;
use super::{Outcome, Refusal};

record! {
    /// A volume's stay in the trash. Times are Unix times of the proposer.
    #[derive(Copy)]
    pub struct Trashed {
        /// When it began.
        pub since_ms: u64,
        /// When the leader deletes the volume. `None` after a recovery, which may have missed a restore.
        pub until_ms: Option<u64>,
    }
}

record! {
    /// Puts a volume into the trash.
    pub struct TrashVolume {
        /// Which one.
        pub volume: Selector,
        /// Even when a client holds it, or a guest may come back.
        pub force: bool,
    }
}

record! {
    /// Takes a volume out of the trash.
    pub struct RestoreVolume {
        /// Which one.
        pub volume: Selector,
        /// `None` for the name that it had.
        pub name: Option<String>,
    }
}

record! {
    /// Deletes a volume that is in the trash.
    ///
    /// *Why not [`DeleteVolume`]:* 1. The leader decides to purge. 2. A restore is committed first. 3. The deletion
    /// destroys the restored volume.
    pub struct PurgeVolume {
        /// Which one.
        pub volume: Selector,
        /// The stay that the proposer has seen.
        pub stay: Option<Trashed>,
        /// Why, for people.
        pub cause: String,
    }
}

impl Volume {
    /// Its name in reports. Another volume may have the name of one in the trash.
    pub(crate) fn shown_name(&self) -> String {
        format!(
            "{}{}",
            self.name,
            if self.trash.is_some() { " (in the trash)" } else { "" }
        )
    }
}

impl State {
    /// As [`find`](Self::find), for everything but healing.
    ///
    /// # Errors
    /// There is no such volume, or it is in the trash.
    pub fn find_live(&self, selector: &Selector) -> Result<(VolumeId, &Volume), Refusal> {
        let (id, volume) = self.find(selector)?;
        if volume.trash.is_none() {
            return Ok((id, volume));
        }
        let words = format!(
            "volume `{}` was deleted: `cairn trash restore --id {id}` brings it back",
            volume.name
        );
        Err(Refusal::new(Code::VolumeNotFound, words))
    }

    pub(super) fn trash_volume(&mut self, time_ms: u64, command: &TrashVolume) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        if volume.trash.is_some() {
            return Ok(Outcome::Volume(id, volume.clone()));
        }
        self.check_may_delete(id, command.force)?;
        let until_ms = Some(time_ms.saturating_add(self.settings.trash_keep_ms));
        let (_, volume) = self.find_mut(&command.volume)?;
        volume.trash = Some(Trashed {
            since_ms: time_ms,
            until_ms,
        });
        volume.history.flatten = false;
        volume.guests.take_disk("`cairn volume delete --force`", time_ms);
        // A repair worker seals a newer generation soon, which ends the I/O of this holder.
        let holder = volume.holder.take_if(|holder| !holder.repair_worker);
        volume.holder_revoked |= holder.is_some();
        volume.revise_at_once();
        let volume = volume.clone();
        self.names.remove(&volume.name);
        let message = format!("volume `{}` was put into the trash", volume.name);
        let cause = holder.map(|holder| format!("by force: {} held it", holder.address));
        let event = Event::new(time_ms, EventKind::VolumeTrashed, message).because(cause.unwrap_or_default());
        self.note(event.of_volume(id, &volume.name));
        Ok(Outcome::Volume(id, volume))
    }

    pub(super) fn restore_volume(&mut self, time_ms: u64, command: &RestoreVolume) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        let name = full_name(&volume.tenant, command.name.as_ref().unwrap_or(&volume.name));
        match volume.trash {
            None if name == volume.name => return Ok(Outcome::Volume(id, volume.clone())),
            None => return Err(not_in_trash(volume)),
            Some(_) => {}
        }
        check_volume_name(&name, &volume.tenant)?;
        self.check_name_is_free(&name)?;
        let named = (self.incarnation, self.last_event);
        let (_, volume) = self.find_mut(&command.volume)?;
        (volume.trash, volume.name, volume.named) = (None, name.clone(), named);
        volume.revise_at_once();
        let volume = volume.clone();
        let message = format!("volume `{name}` was taken out of the trash");
        self.note(Event::new(time_ms, EventKind::VolumeRestored, message).of_volume(id, &name));
        self.names.insert(name, id);
        Ok(Outcome::Volume(id, volume))
    }

    pub(super) fn purge_volume(&mut self, time_ms: u64, command: &PurgeVolume) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        if volume.trash.is_none() || volume.trash != command.stay {
            return Err(not_in_trash(volume));
        }
        // What needs force was decided when the volume went into the trash.
        let outcome = self.delete_volume(
            time_ms,
            &DeleteVolume {
                volume: Selector::Id(id),
                force: true,
            },
        )?;
        self.give_cause(&command.cause);
        Ok(outcome)
    }

    /// Says of the last event why it has happened.
    pub(super) fn give_cause(&mut self, cause: &str) {
        if let Some(event) = self.events.get_mut(&self.last_event) {
            event.cause = cause.to_string();
        }
    }
}

fn not_in_trash(volume: &Volume) -> Refusal {
    let words = format!("volume `{}` is not in the trash: see `cairn trash list`", volume.name);
    Refusal::new(Code::InvalidArgument, words)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::state::command::Attach;
    use crate::state::tests::{Fixture, GIB, attach, by_name, create};

    const FIRST: Selector = Selector::Id(VolumeId(1));

    pub(crate) fn trash(name: &str, force: bool) -> TrashVolume {
        TrashVolume {
            volume: by_name(name),
            force,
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
        let stay = fixture.0.find(&FIRST).unwrap().1.trash;
        (
            fixture,
            PurgeVolume {
                volume: FIRST,
                stay,
                cause: String::new(),
            },
        )
    }

    #[test]
    fn only_repair_workers_attach_what_is_in_the_trash() {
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
    fn a_purge_leaves_the_name_to_its_new_owner() {
        let (mut fixture, purge) = replaced();
        fixture.apply(purge).unwrap();
        assert!(fixture.0.is_deleted(VolumeId(1)));
        assert_eq!(fixture.0.names["v"], VolumeId(2));
    }

    #[test]
    fn a_late_purge_spares_a_restored_volume() {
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
