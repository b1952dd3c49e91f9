//! Controls which devices a volume may use: storage media, device weights, node labels, and placement profiles.
//!
//! All replicas of a volume are on the same medium. Otherwise:
//!
//! 1. A hard disk is in a group with two flash devices.
//! 2. It lags behind, and the holder ejects it.
//! 3. It joins again, and the cycle repeats.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, NodeId, VolumeId};
use cairn_proto::qos::Qos;
use cairn_proto::replication::OnFull;

use super::qos::check_qos;
use crate::limits::{PROFILE_NAME_BYTES_MAX, PROFILES_MAX, WEIGHT_MAX};
use crate::state::access::principals::check_name;
use crate::state::codec::{numbered, record};
use crate::state::events::{Event, EventDetails};
use crate::state::model::{Device, Spread, State, Volume};
use crate::state::placement::{Obstacles, PlacementRule};
use crate::state::volumes::check_copies;
use crate::state::volumes::labels::{Edits, check_labels, edited};
use crate::state::{Outcome, Refusal};

numbered! {
    /// Type of storage medium behind a device, ordered from fastest to slowest.
    pub enum Medium {
        /// An NVMe flash device.
        Nvme = 1,
        /// A flash device that is not NVMe.
        Ssd = 2,
        /// A rotating disk.
        Hdd = 3,
        /// A file in a file system.
        File = 4,
    }
}

impl Medium {
    /// All storage media, fastest first.
    pub const ALL: [Medium; 4] = [Medium::Nvme, Medium::Ssd, Medium::Hdd, Medium::File];

    /// Returns the user-facing name of the medium, such as `nvme`.
    pub fn as_str(self) -> &'static str {
        match self {
            Medium::Nvme => "nvme",
            Medium::Ssd => "ssd",
            Medium::Hdd => "hdd",
            Medium::File => "file",
        }
    }

    /// Parses a user-facing medium name. Returns `None` if it is unknown.
    pub fn from_name(name: &str) -> Option<Medium> {
        Medium::ALL.into_iter().find(|medium| medium.as_str() == name)
    }
}

impl fmt::Display for Medium {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

record! {
    /// A named placement policy that volumes can share: the devices that they may use, their redundancy, and their
    /// default QoS limits.
    pub struct Profile {
        /// Required storage medium. With `None`, each volume stays on its current medium.
        pub medium: Option<Medium>,
        /// Labels that a node must have, all of them, to hold replicas of the profile's volumes.
        pub labels: BTreeMap<String, String>,
        /// Replication factor `R` of the profile's volumes.
        pub replicas: u8,
        /// Write quorum `W` of the profile's volumes.
        pub write_quorum: u8,
        /// Smallest failure domain that must separate the replicas of a group.
        pub spread: Spread,
        /// Default QoS limits for the profile's volumes.
        pub qos: Qos,
        /// Treatment of writes without room, for the profile's volumes whose own setting is `auto`.
        pub on_full: OnFull,
        /// Whether devices compress the profile's volumes whose own setting is `auto`.
        pub compresses: bool,
    }
}

record! {
    /// Command that creates, replaces or deletes a placement profile.
    pub struct SetProfile {
        /// Name of the placement profile to create, replace or delete.
        pub name: String,
        /// The new definition. `None` deletes the profile, which is refused while a volume uses it.
        pub profile: Option<Profile>,
    }
}

record! {
    /// Command that changes the operator settings of a device. Fields that are `None` are left unchanged.
    pub struct UpdateDevice {
        pub device: DeviceId,
        /// New placement weight: the percentage of the device's capacity that placement and balancing take into
        /// account. See [`Device::weight`].
        pub weight: Option<u32>,
        /// New override of the storage medium. `Some(None)` reverts to the medium that the node detected.
        pub medium: Option<Option<Medium>>,
        /// New override of the device's IOPS capacity; 0 reverts to the measured value. See [`Device::iops`].
        pub iops: Option<u32>,
    }
}

record! {
    /// Command that changes the labels of a storage node.
    pub struct UpdateNode {
        pub node: NodeId,
        /// Labels to set or remove.
        pub labels: Edits<String>,
    }
}

impl Device {
    /// Returns the device's storage medium: the operator's override, or else the one that its node detected. `None`
    /// until the node's first heartbeats.
    pub fn medium(&self) -> Option<Medium> {
        self.attributes
            .medium
            .or_else(|| Medium::from_name(&self.attributes.hardware.medium))
    }

    /// Returns the percentage of the device's capacity that placement and balancing take into account. A device with
    /// weight 0 gets no new replicas.
    pub fn weight(&self) -> u32 {
        self.attributes.weight.unwrap_or(WEIGHT_MAX)
    }

    /// Returns the device's capacity in bytes scaled by its placement weight, the operator-set percentage of the
    /// capacity that placement and balancing take into account. At least 1.
    pub(crate) fn weighted_bytes(&self) -> u64 {
        (self.capacity_bytes / u64::from(WEIGHT_MAX) * u64::from(self.weight())).max(1)
    }
}

impl State {
    /// Looks up a placement profile by name.
    ///
    /// # Errors
    /// `profile-not-found`.
    pub fn profile(&self, name: &str) -> Result<&Profile, Refusal> {
        self.settings.profiles.get(name).ok_or_else(|| {
            let name = String::from_iter(name.escape_debug().take(PROFILE_NAME_BYTES_MAX));
            let text = format!("profile `{name}` not found: see `cairn profile list`");
            Refusal::new(Code::ProfileNotFound, text)
        })
    }

    /// Returns the storage medium that volume `id` belongs on: the one that its placement profile requires, or else
    /// that of a majority of the devices in its first group. `None` if neither exists.
    ///
    /// The medium is deliberately not stored in the volume's record. Otherwise:
    ///
    /// 1. Virtual disks claim to be rotating disks, and a volume is created on them.
    /// 2. An operator corrects their medium.
    /// 3. No device has the volume's medium any more, so no replica is ever rebuilt.
    pub fn medium_of(&self, id: VolumeId) -> Option<Medium> {
        let profile = self.settings.profiles.get(&self.volumes.get(&id)?.profile);
        profile.and_then(|profile| profile.medium).or_else(|| {
            let (_, first) = self.groups_of(id).next()?;
            let members = first
                .listed_devices()
                .filter(|device| !first.rebuilding.contains(device));
            let media = Vec::from_iter(members.filter_map(|device| self.devices.get(device)?.medium()));
            let has_majority =
                |medium: &Medium| media.iter().filter(|other| *other == medium).count() * 2 > media.len();
            media.iter().copied().find(has_majority)
        })
    }

    /// Iterates over the storage media that at least one device in use has, fastest first.
    pub(crate) fn media(&self) -> impl Iterator<Item = Medium> {
        let has_device = |medium: &Medium| self.lookup().devices_by_medium.of(*medium).next().is_some();
        Medium::ALL.into_iter().filter(has_device)
    }

    /// Returns the number of volumes that use the placement profile `name`, including those in the trash.
    pub fn volumes_in_profile(&self, name: &str) -> u64 {
        self.profile_counts(name).map(|(_, count)| count).sum()
    }

    /// Iterates over (replica count, number of volumes) for the volumes that use the placement profile `name`.
    fn profile_counts(&self, name: &str) -> impl Iterator<Item = (u8, u64)> {
        let counts = self
            .lookup()
            .volumes_per_profile
            .range((name.to_string(), 0)..=(name.to_string(), u8::MAX));
        counts.map(|((_, replicas), count)| (*replicas, *count))
    }

    /// Returns the failure domain level that must separate the replicas of `volume`: the one in its placement profile
    /// (a named set of placement settings) if it has one, or else the one in its own record.
    pub fn spread_of(&self, volume: &Volume) -> Spread {
        let profile = self.settings.profiles.get(&volume.profile);
        profile.map_or(volume.spread, |profile| profile.spread)
    }

    pub(in crate::state) fn set_profile(&mut self, time_ms: u64, command: &SetProfile) -> Result<Outcome, Refusal> {
        let name = &command.name;
        let Some(profile) = &command.profile else {
            return self.delete_profile(time_ms, name);
        };
        check_name(name, "profile", PROFILE_NAME_BYTES_MAX)?;
        check_copies(profile.replicas, profile.write_quorum)?;
        check_labels(&profile.labels)?;
        check_qos(profile.qos)?;
        let old = self.settings.profiles.get(name);
        if old == Some(profile) {
            return Ok(Outcome::Done);
        }
        if old.is_none() && self.settings.profiles.len() >= PROFILES_MAX {
            let text =
                format!("the cluster has reached the limit of {PROFILES_MAX} profiles: delete an unused profile");
            return Err(Refusal::new(Code::TooMany, text));
        }
        // Volumes that get the profile's new number of replicas need no place for their present number.
        let is_followed = old.is_some_and(|it| it.redundancy() != profile.redundancy());
        let replicas = self
            .profile_counts(name)
            .map(|(replicas, _)| replicas)
            .filter(|_| !is_followed)
            .fold(profile.replicas, u8::max);
        // A cluster that has lost hosts must still accept the settings that place nothing.
        let differs_in_placement = |old: &Profile| {
            *old != Profile {
                on_full: old.on_full,
                compresses: old.compresses,
                ..profile.clone()
            }
        };
        if old.is_none_or(differs_in_placement) {
            self.check_fit(name, profile, profile.medium, replicas)?;
        }
        let followers = self.plan_profile_redundancy(name, profile)?;
        let details = EventDetails::ProfileSet {
            profile: name.clone(),
            is_new: old.is_none(),
        };
        let insert = |state: &mut State| drop(state.settings.profiles.insert(name.clone(), profile.clone()));
        match old.map(|it| it.qos).unwrap_or_default() == profile.qos {
            true => insert(self),
            false => self.change_defaults(|volume| volume.profile == *name, insert)?,
        }
        self.log_event(Event::new(time_ms, details));
        for id in followers {
            self.change_redundancy(time_ms, id, profile.redundancy());
        }
        Ok(Outcome::Done)
    }

    fn delete_profile(&mut self, time_ms: u64, name: &str) -> Result<Outcome, Refusal> {
        self.profile(name)?;
        if let count @ 1.. = self.volumes_in_profile(name) {
            let text = format!(
                "profile `{name}` is still used by volumes ({count}, including the trash): run `cairn volume set \
                 NAME --no-profile` for each, or delete and purge them"
            );
            return Err(Refusal::new(Code::ProfileInUse, text));
        }
        self.settings.profiles.remove(name);
        let details = EventDetails::ProfileDeleted {
            profile: name.to_string(),
        };
        self.log_event(Event::new(time_ms, details));
        Ok(Outcome::Done)
    }

    /// Assigns the placement profile (a named set of replication, device-selection and QoS settings) `name` to
    /// `volume`, or removes the volume's profile if `name` is empty.
    pub(in crate::state) fn assign_profile(
        &self,
        id: VolumeId,
        volume: &mut Volume,
        name: &str,
    ) -> Result<(), Refusal> {
        volume.spread = self.spread_of(volume);
        if !name.is_empty() {
            let profile = self.profile(name)?;
            self.check_fit(name, profile, profile.medium.or(self.medium_of(id)), profile.replicas)?;
            volume.spread = profile.spread;
        }
        volume.profile = name.to_string();
        volume.qos.inherited = self.defaults_of(volume);
        self.check_floor(id, volume.qos)
    }

    /// Checks that the placement profile can be satisfied: devices of a single storage medium must meet its
    /// requirements in at least `replicas` failure domains. Devices that are currently down or full count too.
    fn check_fit(&self, name: &str, profile: &Profile, medium: Option<Medium>, replicas: u8) -> Result<(), Refusal> {
        let rule = PlacementRule::of_profile(profile, medium);
        let mut obstacles = Obstacles::default();
        let mut most = 0;
        let mut domains: BTreeMap<Option<Medium>, BTreeSet<_>> = BTreeMap::new();
        for (id, device) in self.devices.iter().filter(|(_, device)| device.is_in_use()) {
            if let Some(site) = obstacles.count(rule.admit(self, id, device)) {
                let domain = site.domain(profile.spread);
                domains.entry(device.medium()).or_default().insert(domain);
                // A device that has just registered has not reported its medium yet, so it may have any.
                let unknown = domains.get(&None).cloned().unwrap_or_default();
                most = domains
                    .values()
                    .map(|it| it.union(&unknown).count())
                    .fold(most, usize::max);
            }
            if most >= replicas.into() {
                return Ok(());
            }
        }
        let text = format!(
            "profile `{name}` needs {replicas} {rule}, but the cluster has {most} ({obstacles}): add devices, or see \
             `cairn node set --help` and `cairn device set --help`"
        );
        Err(Refusal::new(Code::NotEnoughDevices, text))
    }

    pub(in crate::state) fn update_device(&mut self, time_ms: u64, command: &UpdateDevice) -> Result<Outcome, Refusal> {
        let id = command.device;
        let before = self
            .device(&id)
            .map(|device| (device.weight(), device.medium(), device.iops()))?;
        if let Some(weight) = command.weight.filter(|weight| *weight > WEIGHT_MAX) {
            let text = format!("invalid device weight {weight}: must be 0 to {WEIGHT_MAX}");
            return Err(Refusal::new(Code::InvalidArgument, text));
        }
        let device = self.devices.get_mut(&id).expect("it was just there");
        device.attributes.weight = command.weight.or(device.attributes.weight);
        device.attributes.medium = command.medium.unwrap_or(device.attributes.medium);
        device.attributes.iops = command.iops.unwrap_or(device.attributes.iops);
        let weight = device.weight();
        let medium = device.medium();
        let iops = device.iops();
        if (weight, medium, iops) != before {
            let details = EventDetails::DeviceSet {
                device: self.device_name(&id),
                weight,
                medium,
                iops,
            };
            self.log_device_event(Event::new(time_ms, details), id);
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn update_node(&mut self, time_ms: u64, command: &UpdateNode) -> Result<Outcome, Refusal> {
        let node = self.node(command.node)?;
        let labels = edited(&node.labels, &command.labels);
        check_labels(&labels)?;
        if labels != node.labels {
            let details = EventDetails::NodeLabelsSet {
                node: node.name.clone(),
            };
            self.nodes.get_mut(&command.node).expect("it was just there").labels = labels;
            self.log_node_event(Event::new(time_ms, details), command.node);
        }
        Ok(Outcome::Done)
    }
}
