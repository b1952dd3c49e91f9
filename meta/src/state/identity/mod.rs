//! Gives volumes their disk identities, and passes an identity on to a replacement (rules SN1 to SN7).

#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::identity::{DiskIdentity, Serial};
use cairn_proto::ids::{DiskUuid, VolumeId};
use cairn_proto::planted::Planted;

use crate::state::codec::{fields, variants};
use crate::state::collections::map::Map;
use crate::state::events::EventDetails;
use crate::state::model::{State, Volume};
use crate::state::targets::Target;
use crate::state::{Outcome, Refusal};

fields! { DiskIdentity { uuid serial } }

variants! {
    /// Where a new volume gets its identity from. It has no default, so each way to create a volume must decide.
    #[derive(Copy)]
    pub enum IdentitySource {
        /// An independent volume gets a new identity.
        Fresh = 0,
        /// A volume of a drill, or of a VM from elsewhere, gets this serial number and a new UUID.
        WithSerial(serial: Serial) = 1,
        /// A replacement gets the identity of its original. This never comes from a user's request (rule SN6).
        Inherited(identity: DiskIdentity) = 2,
    }
}

impl Volume {
    /// Returns whether a guest can get the volume, and so see its identity.
    pub(in crate::state) fn shows_identity(&self) -> bool {
        self.trash.is_none() && !self.is_follower()
    }
}

impl State {
    /// Returns the identity that volume `id` of `tenant` gets from `source`.
    pub(in crate::state) fn identity_from(
        &self,
        time_ms: u64,
        id: VolumeId,
        tenant: &str,
        source: IdentitySource,
    ) -> DiskIdentity {
        // The cluster's id is random. The time matters if an old copy of the metadata repeats the counters.
        let counters = [self.incarnation.0, id.0, self.last_event(), time_ms].map(u64::to_le_bytes);
        let cluster = self.cluster.filter(|_| !self.planted.is(Planted::IdentityFromCounters));
        let fresh = DiskIdentity::derive(&[&cluster.unwrap_or_default().0[..], counters.as_flattened()].concat());
        match source {
            IdentitySource::Fresh => fresh,
            IdentitySource::Inherited(old) if self.planted.is(Planted::UuidCrossesTenants) => old,
            IdentitySource::Inherited(old) if self.volumes_with(old.uuid).all(|(_, it)| it.tenant == tenant) => old,
            IdentitySource::Inherited(DiskIdentity { serial, .. }) | IdentitySource::WithSerial(serial) => {
                DiskIdentity { serial, ..fresh }
            }
        }
    }

    /// Iterates over the volumes that have `uuid`, including followers and those in the trash.
    pub(crate) fn volumes_with(&self, uuid: DiskUuid) -> impl Iterator<Item = (VolumeId, &Volume)> {
        let ids = self.lookup().volumes_by_uuid.of(uuid);
        // Within a command the index may be outdated.
        ids.filter_map(move |id| Some((*id, self.volumes.get(id).filter(|it| it.identity.uuid == uuid)?)))
    }

    /// Gives the existing volume `id` its identity from `source`.
    pub(in crate::state) fn change_identity(&mut self, time_ms: u64, id: VolumeId, source: IdentitySource) {
        let old = self.volumes[&id].identity;
        let new = self.identity_from(time_ms, id, &self.volumes[&id].tenant, source);
        if new != old {
            let volume = self.volumes.get_mut(&id).expect("it was just found");
            volume.identity = new;
            volume.revise_urgently();
            self.log_volume_event(id, time_ms, serial_event(old.serial, new.serial));
        }
    }

    /// Gives the follower's volume `id` the identity that its primary has now.
    pub(in crate::state) fn follow_primary_identity(&mut self, time_ms: u64, id: VolumeId, primary: DiskIdentity) {
        if self.planted.is(Planted::FollowerKeepsIdentity) {
            return;
        }
        let source = IdentitySource::Inherited(primary);
        let volume = &self.volumes[&id];
        // Without this check, each round would derive another UUID while a different tenant has the primary's.
        let can_inherit = self.identity_from(time_ms, id, &volume.tenant, source) == primary;
        if can_inherit || volume.identity.serial != primary.serial {
            self.change_identity(time_ms, id, source);
        }
    }

    /// Checks that the serial number of volume `id` may be set (rule SN7).
    pub(in crate::state) fn check_may_set_serial(&self, id: VolumeId, force: bool) -> Result<(), Refusal> {
        let volume = &self.volumes[&id];
        volume.check_not_follower()?;
        if !self.planted.is(Planted::SerialSetWithHosts) {
            self.check_no_initiators(id)?;
        }
        if force {
            return Ok(());
        }
        volume.check_unused(", or use --force and restart that guest")
    }

    /// Checks that the host `nqn` has no other volume that it could take for volume `id` (rule SN5).
    pub(in crate::state) fn check_identity_is_unique(&self, id: VolumeId, nqn: &str) -> Result<(), Refusal> {
        let volume = &self.volumes[&id];
        // A denied host counts too, because it may still be connected.
        let lists_host = |target: &Target| target.initiators.iter().any(|it| it.nqn == nqn);
        let same_uuid = self
            .volumes_with(volume.identity.uuid)
            .filter(|(other, _)| self.target(*other).is_some_and(lists_host))
            .filter(|_| !self.planted.is(Planted::UuidOfferedTwice));
        let offered = self.lookup().targets_by_nqn.of(nqn);
        let same_serial = offered
            .filter_map(|other| Some((*other, self.volumes.get(other)?)))
            .filter(|(_, it)| it.identity.serial == volume.identity.serial && it.tenant == volume.tenant);
        let Some((_, other)) = same_uuid.chain(same_serial).find(|(other, _)| *other != id) else {
            return Ok(());
        };
        let message = format!(
            "host `{nqn}` has volume `{0}`, with the same serial number or UUID as `{1}`: run `cairn volume deny {0} \
             --host {nqn}` first",
            other.name, volume.name
        );
        Err(Refusal::new(Code::VolumeAttached, message))
    }

    /// Enforces rule SN3 after a command, before which the state had `volumes` and `targets`. It compares the states,
    /// because many commands can release a volume or bring one back. Keeps the command's `outcome` up to date.
    pub(in crate::state) fn follow_identities(
        &mut self,
        time_ms: u64,
        volumes: &Map<VolumeId, Volume>,
        targets: &Map<VolumeId, Target>,
        outcome: Option<&mut Outcome>,
    ) {
        let shown = |it: Option<&Volume>| it.filter(|it| it.shows_identity()).map(|it| it.identity.uuid);
        let replaced = |it: Option<&Volume>| shown(it.filter(|it| it.is_replaced));
        let mut uuids = BTreeSet::new();
        let mut arrivals = Vec::new();
        for (id, old, new) in self.volumes.changes_since(volumes) {
            uuids.extend(replaced(new));
            let is_reinstated = replaced(old).is_some() && replaced(new).is_none();
            if shown(old) != shown(new) || is_reinstated {
                uuids.extend(shown(old).into_iter().chain(shown(new)));
                let is_restored = shown(old).is_some();
                let is_promoted = old.is_some_and(Volume::is_follower) && new.is_some_and(|it| it.mirror.is_some());
                arrivals.extend(shown(new).map(|_| (*id, is_restored, is_promoted)));
            }
        }
        let retargeted = self.targets().changes_since(targets);
        uuids.extend(retargeted.filter_map(|(id, ..)| replaced(self.volumes.get(id))));
        if uuids.is_empty() {
            return;
        }
        self.update_lookup();
        for (id, is_restored, is_promoted) in arrivals {
            let owners = self.other_owners(id);
            if is_promoted {
                owners
                    .iter()
                    .for_each(|owner| self.note_identity_lost_to_promotion(*owner));
            }
            if is_restored || is_promoted {
                owners.into_iter().for_each(|owner| self.set_replaced(owner, true));
                self.set_replaced(id, false);
            } else if !owners.is_empty() {
                self.set_replaced(id, true);
            }
        }
        uuids.into_iter().for_each(|uuid| self.renew_replaced(time_ms, uuid));
        if let Some(Outcome::Volume(id, reported)) = outcome
            && let Some(volume) = self.volumes.get(id)
        {
            (reported.identity, reported.is_replaced) = (volume.identity, volume.is_replaced);
        }
    }

    /// Checks that at most one volume owns each UUID (rule SN3).
    pub(in crate::state) fn check_identities(&self) -> Result<(), String> {
        let mut owned = BTreeSet::new();
        for (id, volume) in &self.volumes {
            if volume.shows_identity() && !volume.is_replaced && !owned.insert(volume.identity.uuid) {
                return Err(format!(
                    "volume {id} and another one both own UUID {}",
                    volume.identity.uuid
                ));
            }
        }
        Ok(())
    }

    /// Returns the other volumes that show the UUID of volume `id`, and are not replaced.
    fn other_owners(&self, id: VolumeId) -> Vec<VolumeId> {
        let all = self.volumes_with(self.volumes[&id].identity.uuid);
        let owners = all.filter(|(other, it)| *other != id && it.shows_identity() && !it.is_replaced);
        owners.map(|(other, _)| other).collect()
    }

    /// Gives a new identity to each replaced volume with `uuid` that is detached, unless its replacement is gone.
    fn renew_replaced(&mut self, time_ms: u64, uuid: DiskUuid) {
        if self.planted.is(Planted::ReplacedKeepsIdentity) {
            return;
        }
        let replaced = self
            .volumes_with(uuid)
            .filter(|(_, it)| it.is_replaced && it.shows_identity());
        for id in Vec::from_iter(replaced.map(|(id, _)| id)) {
            if self.other_owners(id).is_empty() {
                // A recovery may not serve the replacement yet, which must keep the identity when it is adopted.
                let is_owner = |it: &Volume| it.identity.uuid == uuid && !it.is_replaced;
                let is_replaced = self
                    .discovered()
                    .values()
                    .any(|it| it.record.as_ref().is_some_and(is_owner));
                self.set_replaced(id, is_replaced);
            } else if self.is_identity_unused(id) || self.planted.is(Planted::IdentityRenewedInUse) {
                self.set_replaced(id, false);
                self.change_identity(time_ms, id, IdentitySource::Fresh);
                self.outdate_backups(id);
            }
        }
    }

    /// Returns whether no guest or NVMe host relies on the identity of volume `id`.
    pub(in crate::state) fn is_identity_unused(&self, id: VolumeId) -> bool {
        let volume = &self.volumes[&id];
        // After a metadata recovery, a volume may have a guest that has not reported yet.
        volume.check_unused("").is_ok() && !volume.unclaimed && self.target(id).is_none()
    }

    /// Marks volume `id` as replaced or not. If a command clears the mark, the volume takes its UUID from the owner.
    pub(in crate::state) fn set_replaced(&mut self, id: VolumeId, is_replaced: bool) {
        if let Some(volume) = self.volumes.get_mut(&id).filter(|it| it.is_replaced != is_replaced) {
            volume.is_replaced = is_replaced;
            volume.revise();
        }
    }
}

/// Returns the event for a change of a volume's identity. It names the old serial number, so that it can be set again.
pub(in crate::state) fn serial_event(old: Serial, new: Serial) -> EventDetails {
    EventDetails::VolumeSerialSet {
        old: old.to_string(),
        new: new.to_string(),
    }
}
