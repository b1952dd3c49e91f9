//! Notices that this server runs on an old copy of its directory, as after a restore or the rollback of a VM.
//!
//! Such a state would give out ids and generations again. A new volume would read the data of another one, and a
//! holder's writes would lose against older ones. Only a recovery mends that, so the server refuses and says so.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::{HeldGroup, ReportInventoryRequest};
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::time::Time;

use super::driver::{World, unix_ms};
use crate::limits::START_DOUBT_MS;
use crate::state::model::Group;
use crate::state::{Refusal, State};

/// What devices have shown this leader.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// Devices with a volume that this state has not created.
    later_ids: BTreeSet<DeviceId>,
    /// For each device, the volumes of which it has a higher generation, epoch or table than this state.
    later_changes: BTreeMap<DeviceId, BTreeSet<VolumeId>>,
    /// Devices whose whole inventory was compared.
    compared: BTreeSet<DeviceId>,
}

impl Evidence {
    pub(crate) fn heard_last_volume(&mut self, state: &State, device: DeviceId, id: u64) {
        match id > state.last_volume {
            true => self.later_ids.insert(device),
            false => self.later_ids.remove(&device),
        };
    }

    /// Compares a page of an inventory. The state must be read after the page was listed.
    pub(crate) fn heard_inventory(&mut self, state: &State, device: DeviceId, page: &ReportInventoryRequest) {
        if page.page == 0 {
            self.later_changes.remove(&device);
        }
        for held in page.groups.iter().filter(|held| is_later(state, &device, held)) {
            self.later_changes
                .entry(device)
                .or_default()
                .insert(VolumeId(held.volume_id));
        }
        self.compared.extend(page.last.then_some(device));
    }
}

/// Only a member is believed. It could stop the volume anyway.
fn is_later(state: &State, device: &DeviceId, held: &HeldGroup) -> bool {
    let id = VolumeId(held.volume_id);
    let Some(volume) = state.volumes().get(&id).filter(|_| !state.wants_found(device)) else {
        return false;
    };
    let is_granted_again = held.sealed > volume.generation.get() && held.sealed >= volume.generation_floor;
    // The next holder would send the old table, and the devices would free the later snapshots.
    let has_later_table =
        held.table_revision > volume.history.table.revision().0 && held.table_generation >= volume.generation_floor;
    let mut groups = state.groups_of(id).filter(|(_, group)| group.has(device));
    groups.any(|(index, group)| {
        is_granted_again || has_later_table || (held.index == u32::from(index.0) && held.epoch > group.epoch.0)
    })
}

impl World<'_> {
    /// Refuses if any device knows more than the state.
    pub(crate) fn check_not_behind(&self) -> Result<(), Refusal> {
        self.check_ids_are_new()?;
        let later = self.soft.evidence.later_changes.iter();
        self.check_none(later.map(|(device, volumes)| (device, volumes.first().copied())))
    }

    /// Refuses if the next volume would get a used id.
    pub(crate) fn check_ids_are_new(&self) -> Result<(), Refusal> {
        self.check_none(self.soft.evidence.later_ids.iter().map(|device| (device, None)))
    }

    /// Refuses if the next grant of this volume may have been given before. The client waits.
    pub(crate) fn check_grant_is_new(&self, id: VolumeId) -> Result<(), Refusal> {
        let (evidence, volume) = (&self.soft.evidence, &self.state.volumes()[&id]);
        let later = evidence
            .later_changes
            .iter()
            .filter(|(_, volumes)| volumes.contains(&id));
        self.check_none(later.map(|(device, _)| (device, Some(id))))
            .map_err(|why| Refusal::new(Code::Recovering, why.message))?;
        let uptime = self.now.saturating_since(Time::ZERO);
        let is_from_disk = Duration::from_millis(unix_ms().saturating_sub(volume.created_ms)) > uptime;
        let is_compared = |group: &Group| {
            let compared = group.in_sync.iter().filter(|device| evidence.compared.contains(device));
            compared.count() >= volume.quorums().seal(group.in_sync.len())
        };
        let is_in_doubt = is_from_disk && uptime < Duration::from_millis(START_DOUBT_MS);
        match is_in_doubt && !self.state.groups_of(id).any(|(_, group)| is_compared(group)) {
            true => Err(Refusal::new(
                Code::Busy,
                "the volume's devices have not reported yet: try again",
            )),
            false => Ok(()),
        }
    }

    fn check_none<'a>(
        &self,
        mut devices: impl Iterator<Item = (&'a DeviceId, Option<VolumeId>)>,
    ) -> Result<(), Refusal> {
        let known = |id: &DeviceId| self.state.devices().get(id);
        let counts =
            |id: &&DeviceId| known(id).is_some_and(|device| device.is_in_use() && !self.state.is_shut_out(device));
        let Some((device, volume)) = devices.find(|(device, _)| counts(device)) else {
            return Ok(());
        };
        let volume = volume.and_then(|id| self.state.volumes().get(&id));
        let about = volume
            .map(|volume| format!(" about volume `{}`", volume.name))
            .unwrap_or_default();
        let words = format!(
            "device {device} knows more than the metadata{about}. If the metadata is an old copy, stop its servers, \
             and run `cairn meta recover --from-dir` (or `cairn dev --recover`). If not, the device's node lies: \
             revoke it"
        );
        Err(Refusal::new(Code::MetadataBehind, words))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::{Fixture, attach, device};

    #[test]
    fn a_snapshot_of_a_running_guest_shows_that_a_state_is_old() {
        let mut fixture = Fixture::with_volume();
        fixture.apply(attach("v", 1, false)).unwrap();
        let held = HeldGroup {
            volume_id: 1,
            index: 0,
            epoch: 1,
            sealed: 1,
            table_revision: 1,
            table_generation: 1,
        };
        assert!(is_later(&fixture.0, &device(1), &held));
        fixture.take(VolumeId(1), "s");
        assert!(!is_later(&fixture.0, &device(1), &held));
    }
}
