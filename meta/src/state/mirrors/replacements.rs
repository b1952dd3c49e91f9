//! Gives the place of a member to the volume that replaces it (MR22).
//!
//! A volume that has the UUID of a former member is the same disk, and joins. One that only has its name may be
//! anything, so it is reported: no data leaves the cluster because of a name.

use std::collections::BTreeMap;

use cairn_proto::ids::{DiskUuid, VolumeId};
use cairn_proto::planted::Planted;

use super::{Mirror, MirrorRole};
use crate::limits::MIRROR_VACANCIES_MAX;
use crate::state::Outcome;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::model::{State, Volume};

record! {
    /// What the members of a primary have given up by a rename, a deletion or a take-over. Each entry has the id of the
    /// latest event at that time, so that the oldest can be dropped.
    #[derive(Default)]
    pub struct Vacancies {
        pub names: BTreeMap<String, u64>,
        pub uuids: BTreeMap<DiskUuid, u64>,
    }
}

impl Vacancies {
    /// Returns whether `volume` has the name or the UUID that a member has given up.
    pub(in crate::state) fn matches(&self, volume: &Volume) -> bool {
        self.names.contains_key(&volume.name) || volume.owned_uuid().is_some_and(|it| self.uuids.contains_key(&it))
    }

    /// Records that an operator does not want `volume` in the mirror.
    pub(super) fn forget(&mut self, volume: &Volume) {
        self.names.remove(&volume.name);
        if let Some(uuid) = volume.owned_uuid() {
            self.uuids.remove(&uuid);
        }
    }
}

fn remember<K: Ord + Clone>(entries: &mut BTreeMap<K, u64>, key: Option<K>, event: u64) {
    entries.extend(key.map(|key| (key, event)));
    if entries.len() > MIRROR_VACANCIES_MAX {
        let oldest = entries.iter().min_by_key(|(_, event)| **event);
        let oldest = oldest.expect("the list is full").0.clone();
        entries.remove(&oldest);
    }
}

impl Volume {
    /// Returns the UUID, if guests get this volume and no other one by it.
    fn owned_uuid(&self) -> Option<DiskUuid> {
        (self.shows_identity() && !self.is_replaced && !self.is_partial()).then_some(self.identity.uuid)
    }

    /// Returns whether the volume has the label `selector`, which is `KEY=VALUE`.
    pub(super) fn has_selector(&self, selector: &str) -> bool {
        let label = selector.split_once('=');
        label.is_some_and(|(key, value)| self.attributes.labels.get(key).is_some_and(|own| own == value))
    }
}

impl Mirror {
    /// Returns whether this side is the primary, and could add `volume`.
    pub(in crate::state) fn could_add(&self, volume: &Volume) -> bool {
        self.role == MirrorRole::Primary && self.tenant == volume.tenant && volume.mirror.is_none()
    }

    /// Returns whether this side's label or VM adds `volume` with the next point.
    pub(in crate::state) fn will_add(&self, volume: &Volume) -> bool {
        let has_vm = self.settings.family.is_some() && self.settings.family == volume.guests.last_family;
        self.could_add(volume) && (has_vm || volume.has_selector(&self.settings.label))
    }
}

impl State {
    /// Enforces MR22 after a command, before which the state had the volumes `before`. It compares the states, because
    /// many commands can move a name or a UUID. Keeps the command's `outcome` up to date.
    pub(in crate::state) fn follow_replacements(
        &mut self,
        time_ms: u64,
        before: &Map<VolumeId, Volume>,
        outcome: Option<&mut Outcome>,
    ) {
        if self.mirrors.by_name.is_empty() || self.planted.is(Planted::ReplacementUnmirrored) {
            return;
        }
        let event = self.last_event();
        let mut arrivals = Vec::new();
        for (id, old, new) in self.volumes.changes_since(before) {
            let [old_uuid, new_uuid] = [old, new].map(|it| it?.owned_uuid());
            arrivals.extend(new_uuid.filter(|_| new_uuid != old_uuid).map(|uuid| (*id, uuid)));
            let Some((old, member)) = old.and_then(|it| Some((it, it.mirror.as_ref()?))) else {
                continue;
            };
            let keeps_name = new.is_some_and(|it| it.trash.is_none() && it.name == old.name);
            let name = (!keeps_name).then(|| old.name.clone());
            // A demotion hides the UUID, but gives it to no other volume.
            let uuid = old_uuid.filter(|_| new_uuid != old_uuid && !new.is_some_and(Volume::is_follower));
            if !member.is_follower
                && (name.is_some() || uuid.is_some())
                && let Some(mirror) = self.mirrors.by_name.get_mut(&member.mirror.name)
            {
                remember(&mut mirror.vacancies.names, name, event);
                remember(&mut mirror.vacancies.uuids, uuid, event);
            }
        }
        for (id, uuid) in arrivals {
            let awaits = |it: &&Mirror| it.vacancies.uuids.contains_key(&uuid) && it.could_add(&self.volumes[&id]);
            let found = self.mirrors.by_name.values().find(awaits).cloned();
            // If the mirror is full, the vacancy has the volume reported.
            if let Some(mut mirror) = found
                && self.add_to_mirror(time_ms, &mut mirror, id).is_ok()
            {
                self.store_mirror(time_ms, mirror);
            }
        }
        if let Some(Outcome::Volume(id, reported)) = outcome
            && let Some(volume) = self.volumes.get(id)
        {
            reported.mirror.clone_from(&volume.mirror);
        }
    }
}
