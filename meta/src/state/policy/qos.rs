//! QoS settings of volumes (rate limits, weights for sharing a busy device, and floors, which are guaranteed minimum
//! IOPS), and admission control so that no device guarantees more IOPS than it can deliver (rule Q4).
//!
//! Each volume keeps a copy of the defaults that it inherits from its placement profile and tenant. So changing a
//! default raises the revision of each volume's descriptor, which notifies the volume's holder, and the descriptor
//! carries the limits through a metadata recovery. Changed defaults are applied to the volumes in batches (pages), one
//! per command.

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::qos::{Qos, Rate, Rates, Share};

use crate::limits::{ASSUMED_IOPS, FLOORS_PERCENT, INHERIT_PAGE};
use crate::state::codec::{fields, record};
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::{Device, State, Volume};
use crate::state::{Outcome, Refusal};

fields! {
    Rate { per_second burst burst_seconds }
    Rates { iops mib }
    Share { floor_iops weight }
    Qos { rates share }
}

record! {
    /// A volume's QoS settings, split into its own and its inherited values.
    #[derive(Copy, Default)]
    pub struct VolumeQos {
        /// Settings that an operator has made for this volume. They override the inherited ones.
        pub own: Qos,
        /// Default QoS settings, copied from the volume's placement profile and its tenant.
        pub inherited: Qos,
    }
}

record! {
    /// Command that replaces the QoS limits set directly on a volume.
    pub struct SetVolumeLimits {
        /// The volume to change.
        pub volume: VolumeRef,
        /// The volume's new QoS settings. See [`VolumeQos::own`].
        pub own: Qos,
    }
}

record! {
    /// Command that applies changed default QoS limits to the next batch of volumes, in order of volume id.
    pub struct InheritLimits {
        /// Id of the first volume in the batch that gets the new default QoS limits. The command does nothing unless
        /// the previous batch ended here.
        pub from: VolumeId,
    }
}

impl VolumeQos {
    /// Returns the QoS settings in effect: the volume's own, with inherited defaults for the rest. The guaranteed
    /// minimum IOPS is capped at the IOPS limit, since the two may come from different sources and conflict.
    pub fn effective(self) -> Qos {
        let mut qos = self.own.or(self.inherited);
        if let limit @ 1.. = qos.rates.iops.per_second {
            qos.share.floor_iops = qos.share.floor_iops.min(limit);
        }
        qos
    }

    pub(in crate::state) fn floor(self) -> u64 {
        self.effective().share.floor_iops.into()
    }
}

impl Device {
    /// Returns the device's capacity in small requests per second: the operator's value, or else the measured one, or
    /// else `ASSUMED_IOPS`.
    pub fn iops(&self) -> u32 {
        let known = [self.attributes.iops, self.attributes.hardware.iops]
            .into_iter()
            .find(|iops| *iops > 0);
        known.unwrap_or(ASSUMED_IOPS)
    }

    /// Returns the maximum total of guaranteed IOPS (floors) that volumes may reserve on this device.
    pub fn floors_max(&self) -> u64 {
        u64::from(self.iops()) * FLOORS_PERCENT / 100
    }
}

pub(in crate::state) fn check_qos(qos: Qos) -> Result<(), Refusal> {
    qos.check()
        .map_err(|message| Refusal::new(Code::InvalidArgument, message))
}

impl State {
    /// Returns the total guaranteed IOPS (floors) of the volumes that have a group on `device`.
    pub fn floors_on(&self, device: &DeviceId) -> u64 {
        self.device_entry(device).floor_iops
    }

    /// Returns whether `device` can guarantee `floor` IOPS to a volume if it gets one of its replicas. `volume` is
    /// `None` for a new volume.
    pub(in crate::state) fn admits_floor(&self, device: &DeviceId, volume: Option<VolumeId>, floor: u64) -> bool {
        floor == 0
            || volume.is_some_and(|id| self.device_entry(device).has_volume(id))
            || self.floors_on(device) + floor <= self.devices[device].floors_max()
    }

    /// Returns the current default QoS settings for `volume`: those of its placement profile, falling back to those of
    /// its tenant.
    pub(in crate::state) fn defaults_of(&self, volume: &Volume) -> Qos {
        let of_profile = self.settings.profiles.get(&volume.profile).map(|it| it.qos);
        let of_tenant = self.tenants.get(&volume.tenant).map(|it| it.qos);
        of_profile.unwrap_or_default().or(of_tenant.unwrap_or_default())
    }

    /// Checks that the guaranteed minimum IOPS in the settings `new` fits within the tenant's quota and the unreserved
    /// IOPS of the devices of volume `id`. An unchanged or lower guarantee is always allowed.
    pub(super) fn check_floor(&self, id: VolumeId, new: VolumeQos) -> Result<(), Refusal> {
        let volume = &self.volumes[&id];
        let old = volume.qos.floor();
        let new = new.floor();
        if new <= old {
            return Ok(());
        }
        self.check_floor_quota(&volume.tenant, new - old)?;
        let left = |device: &DeviceId| (self.devices[device].floors_max() + old).saturating_sub(self.floors_on(device));
        let devices = self.groups_of(id).flat_map(|(_, group)| group.listed_devices());
        match devices
            .min_by_key(|device| left(device))
            .filter(|device| left(device) < new)
        {
            Some(device) => Err(self.floor_refusal(&volume.name, new, device, self.floors_on(device) - old)),
            None => Ok(()),
        }
    }

    pub(in crate::state) fn floor_refusal(&self, name: &str, floor: u64, id: &DeviceId, taken: u64) -> Refusal {
        let device = self.describe_device(id);
        let max = self.devices[id].floors_max();
        let message = format!(
            "cannot guarantee volume `{name}` a floor of {floor} IOPS: {device} delivers {} IOPS, of which {max} can \
             be reserved, and other volumes (including the trash) have reserved {taken}. Request at most {}, lower \
             other floors, or add devices",
            self.devices[id].iops(),
            max.saturating_sub(taken)
        );
        Refusal::new(Code::FloorTooHigh, message)
    }

    pub(in crate::state) fn set_volume_limits(
        &mut self,
        time_ms: u64,
        command: &SetVolumeLimits,
    ) -> Result<Outcome, Refusal> {
        check_qos(command.own)?;
        let (id, volume) = self.find_live(&command.volume)?;
        let name = volume.name.clone();
        let new = VolumeQos {
            own: command.own,
            ..volume.qos
        };
        if new != volume.qos {
            self.check_floor(id, new)?;
            self.put_qos(id, new, Volume::revise_urgently);
            let details = EventDetails::VolumeLimited {
                limits: new.effective(),
            };
            self.log_event(Event::new(time_ms, details).of_volume(id, &name));
        }
        Ok(Outcome::Volume(id, self.volumes[&id].clone()))
    }

    fn put_qos(&mut self, id: VolumeId, new: VolumeQos, revise: fn(&mut Volume)) {
        let volume = self.volumes.get_mut(&id).expect("the caller has found it");
        revise(volume);
        if std::mem::replace(&mut volume.qos, new).floor() != new.floor() {
            self.reindex_volume(id);
            // Update the tallies now, so that the quota check for the next volume of a page includes this one.
            self.update_lookup();
        }
    }

    /// Applies `change` to the default QoS settings, and propagates it to the first batch of volumes; later commands
    /// update the rest. Fails without any effect if a volume in that batch for which `concerns` is true cannot get its
    /// new guaranteed minimum IOPS.
    pub(super) fn change_defaults(
        &mut self,
        concerns: impl Fn(&Volume) -> bool,
        change: impl FnOnce(&mut State),
    ) -> Result<(), Refusal> {
        let mut next = self.clone();
        change(&mut next);
        let mut refused = next.inherit_from(VolumeId(0)).into_iter();
        if let Some((_, refusal)) = refused.find(|(id, _)| concerns(&self.volumes[id])) {
            return Err(refusal);
        }
        *self = next;
        Ok(())
    }

    /// Returns the command that the leader must propose next while some volumes may still have outdated default limits.
    pub(crate) fn due_inheritance(&self) -> Option<InheritLimits> {
        self.settings.inherit_from.map(|from| InheritLimits { from })
    }

    pub(in crate::state) fn inherit_limits(
        &mut self,
        time_ms: u64,
        command: &InheritLimits,
    ) -> Result<Outcome, Refusal> {
        if self.settings.inherit_from == Some(command.from) {
            let refused = self.inherit_from(command.from);
            if let Some((_, first)) = refused.first() {
                let details = EventDetails::FloorRefused {
                    volumes: refused.len() as u64,
                };
                self.log_event(Event::new(time_ms, details).with_cause(EventCause::text(&first.message)));
            }
        }
        Ok(Outcome::Done)
    }

    /// Applies the current default QoS settings to the batch of volumes that starts at id `from`. Returns the volumes
    /// whose guaranteed minimum IOPS could not be raised and so stays unchanged, each with the reason.
    fn inherit_from(&mut self, from: VolumeId) -> Vec<(VolumeId, Refusal)> {
        let ids = Vec::from_iter(self.volumes.range(from..).map(|(id, _)| *id).take(INHERIT_PAGE + 1));
        self.settings.inherit_from = ids.get(INHERIT_PAGE).copied();
        let mut refused = Vec::new();
        for id in ids.into_iter().take(INHERIT_PAGE) {
            let volume = &self.volumes[&id];
            let mut new = VolumeQos {
                inherited: self.defaults_of(volume),
                ..volume.qos
            };
            if let Err(refusal) = self.check_floor(id, new) {
                // A higher limit can raise a floor that the old limit had capped, so cap the volume's own floor too.
                let old = volume.qos.effective().share.floor_iops;
                new.inherited.share.floor_iops = old;
                new.own.share.floor_iops = new.own.share.floor_iops.min(old);
                refused.push((id, refusal));
            }
            if new != volume.qos {
                // Not `revise_urgently`: every volume without a holder would then need a repair worker.
                self.put_qos(id, new, Volume::revise);
            }
        }
        refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::VolumeSettings;
    use crate::state::command::{CreateVolume, DeleteVolume, GrowVolume, SetProfile, UpdateDevice};
    use crate::state::model::Spread;
    use crate::state::policy::profiles::Profile;
    use crate::state::tests::{Fixture, GIB, by_name, create, device};
    use crate::state::volumes::labels::tests::update;

    fn share(floor_iops: u32, weight: u16) -> Qos {
        Qos {
            share: Share { floor_iops, weight },
            ..Qos::default()
        }
    }

    fn set(name: &str, own: Qos) -> SetVolumeLimits {
        SetVolumeLimits {
            volume: by_name(name),
            own,
        }
    }

    fn gold(qos: Qos) -> SetProfile {
        let profile = Profile {
            medium: None,
            labels: Default::default(),
            replicas: 3,
            write_quorum: 2,
            spread: Spread::Host,
            qos,
            on_full: Default::default(),
            compresses: true,
        };
        SetProfile {
            name: "gold".into(),
            profile: Some(profile),
        }
    }

    fn in_gold(name: &str) -> CreateVolume {
        CreateVolume {
            settings: VolumeSettings {
                profile: "gold".into(),
                ..Default::default()
            },
            ..create(name, GIB)
        }
    }

    fn does(number: u8, iops: u32) -> UpdateDevice {
        UpdateDevice {
            device: device(number),
            weight: None,
            medium: None,
            iops: Some(iops),
        }
    }

    fn effective(fixture: &Fixture, id: usize) -> Qos {
        fixture.0.volumes[&VolumeId(id as u64)].qos.effective()
    }

    #[test]
    fn iops_reservation_counts_once_per_device_and_overbooking_is_refused_with_figures() {
        let mut fixture = Fixture::new(3);
        fixture.apply(does(2, 1000)).unwrap();
        fixture.apply(create("a", 500 * GIB)).unwrap();
        fixture.apply(create("b", GIB)).unwrap();
        fixture.apply(set("a", share(400, 0))).unwrap();
        fixture
            .apply(GrowVolume {
                volume: by_name("a"),
                size_bytes: 5000 * GIB,
                force: true,
                unresponsive: vec![],
            })
            .unwrap();
        let message = fixture.apply(set("b", share(201, 0))).unwrap_err().message;
        for figure in [
            "delivers 1000 IOPS",
            "600 can be reserved",
            "have reserved 400",
            "at most 200",
        ] {
            assert!(message.contains(figure), "{message}");
        }
        fixture.apply(set("b", share(200, 0))).unwrap();
        assert_eq!(fixture.refused(set("b", share(0, 1001))), Code::InvalidArgument);
        fixture.apply(does(2, 10)).unwrap();
        fixture.apply(set("b", share(150, 0))).unwrap();
        fixture
            .apply(DeleteVolume {
                volume: by_name("a"),
                force: true,
            })
            .unwrap();
        assert_eq!(fixture.0.floors_on(&device(2)), 150);
        assert_eq!(State::decode(&fixture.0.encode()), Ok(fixture.0));
    }

    #[test]
    fn profile_supplies_qos_defaults_and_its_iops_reservation_constrains_placement() {
        let mut fixture = Fixture::new(4);
        fixture.apply(does(1, 1000)).unwrap();
        fixture.apply(gold(share(2500, 50))).unwrap();
        fixture.apply(in_gold("a")).unwrap();
        fixture.apply(in_gold("b")).unwrap();
        assert_eq!(fixture.0.floors_on(&device(1)), 0);
        assert_eq!(fixture.refused(in_gold("c")), Code::FloorTooHigh);
        fixture.apply(create("c", GIB)).unwrap();
        assert_eq!(
            fixture.refused(update("c", |it| it.settings.profile = Some("gold".into()))),
            Code::FloorTooHigh
        );
        assert_eq!(fixture.refused(gold(share(3001, 50))), Code::FloorTooHigh);
        fixture.apply(set("a", share(0, 7))).unwrap();
        let before = fixture.0.volumes[&VolumeId(2)].revision;
        fixture.apply(gold(share(3000, 60))).unwrap();
        assert_eq!(
            [1, 2, 3].map(|id| effective(&fixture, id)),
            [share(3000, 7), share(3000, 60), share(0, 0)]
        );
        assert!(fixture.0.volumes[&VolumeId(2)].revision > before);
        fixture
            .apply(update("a", |it| it.settings.profile = Some(String::new())))
            .unwrap();
        assert_eq!(
            (effective(&fixture, 1), fixture.0.floors_on(&device(2))),
            (share(0, 7), 3000)
        );
    }

    #[test]
    fn profile_qos_is_applied_to_volumes_in_batches_without_overbooking_a_device() {
        let mut fixture = Fixture::new(3);
        fixture.apply(gold(Qos::default())).unwrap();
        fixture.apply(in_gold("a")).unwrap();
        fixture.0.repeat_volumes(1201);
        fixture.0.reindex();
        fixture.apply(gold(share(5, 9))).unwrap();
        assert_eq!(effective(&fixture, INHERIT_PAGE + 1), Qos::default());
        while let Some(page) = fixture.0.due_inheritance() {
            fixture.apply(page).unwrap();
        }
        assert_eq!(
            [1200, 1201].map(|id| effective(&fixture, id)),
            [share(5, 9), share(0, 9)]
        );
        assert_eq!(
            fixture.0.events().next_back().unwrap().1.kind(),
            crate::state::events::EventKind::FloorRefused
        );
    }
}
