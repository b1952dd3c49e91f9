//! Remembers which schedules a name had, so that a volume that replaces another under its name is reported if it lacks
//! them (rule PC4). The schedules themselves stay with the old volume, because a name may be reused for anything.

use cairn_proto::ids::VolumeId;

use crate::limits::FORMER_NAMES_MAX;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::model::{State, Volume};

record! {
    /// The kinds of schedules that a volume has.
    #[derive(Copy, Default)]
    pub struct ScheduleKinds {
        /// Whether a schedule takes snapshots of the volume.
        pub has_snapshots: bool,
        /// Whether a schedule locks these snapshots.
        pub has_locks: bool,
        /// Whether a schedule backs the volume up.
        pub has_backups: bool,
    }
}

record! {
    /// A name that a volume with schedules has given up by a rename or a deletion.
    pub struct FormerName {
        /// The schedules that the volume had then.
        pub schedules: ScheduleKinds,
        /// The id of the latest event at that time, so that the oldest name can be dropped.
        pub event: u64,
        /// The volume that has taken the name.
        pub replacement: Option<VolumeId>,
    }
}

/// Returns the name under which guests find `volume`.
fn live_name(volume: Option<&Volume>) -> Option<&str> {
    let live = volume.filter(|it| it.trash.is_none() && !it.is_partial());
    live.map(|it| it.name.as_str())
}

impl State {
    /// Returns the kinds of schedules that apply to `volume`, or `None` if it has no schedule.
    fn schedule_kinds(&self, volume: &Volume) -> Option<ScheduleKinds> {
        let schedules = self.schedules_of(volume);
        (!schedules.is_empty()).then(|| ScheduleKinds {
            has_snapshots: schedules.values().any(|it| it.store.is_none()),
            has_locks: schedules.values().any(|it| it.lock_ms.is_some()),
            has_backups: schedules.values().any(|it| it.store.is_some()),
        })
    }

    /// Returns the kinds of schedules of the volume whose name the volume `id` has taken.
    pub(super) fn schedules_of_predecessor(&self, id: VolumeId) -> Option<ScheduleKinds> {
        let former = self.former_names.get(&self.volumes[&id].name)?;
        (former.replacement == Some(id)).then_some(former.schedules)
    }

    /// Updates the former names after a command, before which the state had the volumes `before`. It compares the
    /// states, because many commands can move a name.
    pub(in crate::state) fn follow_names(&mut self, before: &Map<VolumeId, Volume>) {
        let (mut departures, mut arrivals) = (Vec::new(), Vec::new());
        for (id, old, new) in self.volumes.changes_since(before) {
            let (old_name, new_name) = (live_name(old), live_name(new));
            if old_name == new_name {
                continue;
            }
            departures.extend(
                old_name
                    .zip(old)
                    .map(|(name, old)| (name.to_string(), self.schedule_kinds(old))),
            );
            arrivals.extend(new_name.map(|_| (*id, old.is_none())));
        }
        for (name, schedules) in departures {
            self.vacate_name(name, schedules);
        }
        for (id, is_created) in arrivals {
            self.take_name(id, is_created);
        }
    }

    fn take_name(&mut self, id: VolumeId, is_created: bool) {
        let volume = &self.volumes[&id];
        let Some(former) = self.former_names.get(&volume.name) else {
            return;
        };
        // An empty volume, or a clone of an image without schedules, is a new disk that reuses the name.
        let is_new_disk = is_created && self.origin_records(id).all(|it| self.schedule_kinds(it).is_none());
        if is_new_disk || self.schedule_kinds(volume) == Some(former.schedules) {
            self.former_names.remove(&volume.name);
        } else if let Some(former) = self.former_names.get_mut(&volume.name) {
            former.replacement = Some(id);
        }
    }

    fn vacate_name(&mut self, name: String, schedules: Option<ScheduleKinds>) {
        // A replacement without schedules passes on what was expected of it, as in a second attempt at a recovery.
        let inherited = self.former_names.get(&name).map(|it| it.schedules);
        let Some(schedules) = schedules.or(inherited) else {
            return;
        };
        let former = FormerName {
            schedules,
            event: self.last_event(),
            replacement: None,
        };
        self.former_names.insert(name, former);
        if self.former_names.len() > FORMER_NAMES_MAX {
            // Dropping a name that has a replacement might end a problem, so the unused names go first.
            let all = self.former_names.iter();
            let oldest = all.min_by_key(|(_, it)| (it.replacement.is_some(), it.event));
            let oldest = oldest.expect("the table is full").0.clone();
            self.former_names.remove(&oldest);
        }
    }
}
