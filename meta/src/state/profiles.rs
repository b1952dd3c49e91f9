//! Which devices a volume may use: media, weights, labels of nodes, and profiles.
//!
//! The replicas of a volume share one medium. *Why:* 1. A hard disk stands beside two flash devices. 2. It lags, and
//! the holder ejects it. 3. It joins again, and so on.
//!
//! A volume keeps the number of replicas and the write quorum that it was created with, whatever its profile says
//! later.
//! *Why:* 1. With `W` = 2, a and b acknowledge a write. 2. `W` becomes 3, so one sealed member is enough for the next
//! holder. 3. That holder hears only c, and the write is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, NodeId, VolumeId};
use cairn_proto::qos::Qos;

use super::codec::{numbered, record};
use super::events::{Event, EventKind};
use super::labels::{Edits, check_labels, edited};
use super::model::{Device, Spread, State, Volume};
use super::placement::{Obstacles, Rule};
use super::principals::check_name;
use super::qos::check_qos;
use super::volumes::check_copies;
use super::{Outcome, Refusal};
use crate::limits::{PROFILE_NAME_BYTES_MAX, PROFILES_MAX, WEIGHT_MAX};

numbered! {
    /// What a device stores its data on, the fastest first.
    pub enum Medium {
        /// Flash behind NVMe.
        Nvme = 1,
        /// Other flash.
        Ssd = 2,
        /// A rotating disk.
        Hdd = 3,
        /// A file in a file system.
        File = 4,
    }
}

impl Medium {
    /// All of them.
    pub const ALL: [Medium; 4] = [Medium::Nvme, Medium::Ssd, Medium::Hdd, Medium::File];

    /// The name that users see.
    pub fn as_str(self) -> &'static str {
        match self {
            Medium::Nvme => "nvme",
            Medium::Ssd => "ssd",
            Medium::Hdd => "hdd",
            Medium::File => "file",
        }
    }

    /// The medium of this name.
    pub fn named(name: &str) -> Option<Medium> {
        Medium::ALL.into_iter().find(|medium| medium.as_str() == name)
    }
}

impl fmt::Display for Medium {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

record! {
    /// Where volumes are kept, and how safely.
    pub struct Profile {
        /// `None` leaves each volume on its medium.
        pub medium: Option<Medium>,
        /// A node must have all of these.
        pub labels: BTreeMap<String, String>,
        /// `R` of new volumes.
        pub replicas: u8,
        /// `W` of new volumes.
        pub write_quorum: u8,
        /// How far apart the replicas stand at least.
        pub spread: Spread,
        /// The default limits of its volumes.
        pub qos: Qos,
    }
}

record! {
    /// Creates, replaces or deletes a profile.
    pub struct SetProfile {
        /// Its name.
        pub name: String,
        /// `None` deletes it, unless a volume has it.
        pub profile: Option<Profile>,
    }
}

record! {
    /// Changes what it names.
    pub struct UpdateDevice {
        /// Which device.
        pub device: DeviceId,
        /// See [`Device::weight`].
        pub weight: Option<u32>,
        /// `Some(None)` returns to the medium that its node has detected.
        pub medium: Option<Option<Medium>>,
        /// See [`Device::iops`]. 0 returns to the measured figure.
        pub iops: Option<u32>,
    }
}

record! {
    /// Changes the labels of a node.
    pub struct UpdateNode {
        /// Which node.
        pub node: NodeId,
        /// The changes.
        pub labels: Edits<String>,
    }
}

impl Device {
    /// As an operator has told, else as its node has detected. `None` until the node's first heartbeats.
    pub fn medium(&self) -> Option<Medium> {
        self.life.medium.or_else(|| Medium::named(&self.life.hardware.medium))
    }

    /// The part of its capacity that placement and balancing count, in percent. With 0 it gets no more replicas.
    pub fn weight(&self) -> u32 {
        self.life.weight.unwrap_or(WEIGHT_MAX)
    }

    /// Its capacity times its weight; at least 1.
    pub(crate) fn weighted_bytes(&self) -> u64 {
        (self.capacity_bytes / u64::from(WEIGHT_MAX) * u64::from(self.weight())).max(1)
    }
}

impl State {
    /// A profile.
    ///
    /// # Errors
    /// `profile-not-found`.
    pub fn profile(&self, name: &str) -> Result<&Profile, Refusal> {
        self.settings.profiles.get(name).ok_or_else(|| {
            let name = String::from_iter(name.escape_debug().take(PROFILE_NAME_BYTES_MAX));
            let words = format!("there is no profile `{name}`: `cairn profile list` shows those that exist");
            Refusal::new(Code::ProfileNotFound, words)
        })
    }

    /// The medium on which a volume belongs: that of its profile, else the one that most devices of its first group
    /// have.
    /// `None` if there is no such medium.
    ///
    /// The volume's record does not name it. *Why:* 1. Virtual disks claim to rotate, and a volume is created on them.
    /// 2. An operator tells their true medium. 3. No device has the volume's medium, so no replica is ever rebuilt.
    pub fn medium_of(&self, id: VolumeId) -> Option<Medium> {
        let profile = self.settings.profiles.get(&self.volumes.get(&id)?.profile);
        profile.and_then(|profile| profile.medium).or_else(|| {
            let (_, first) = self.groups_of(id).next()?;
            let members = first.named().filter(|device| !first.rebuilding.contains(device));
            let media = Vec::from_iter(members.filter_map(|device| self.devices.get(device)?.medium()));
            let has_majority =
                |medium: &Medium| media.iter().filter(|other| *other == medium).count() * 2 > media.len();
            media.iter().copied().find(has_majority)
        })
    }

    /// The known media of the devices, the fastest first.
    pub(crate) fn media(&self) -> impl Iterator<Item = Medium> {
        let has_device = |medium: &Medium| self.lookup().devices_by_medium.of(*medium).next().is_some();
        Medium::ALL.into_iter().filter(has_device)
    }

    /// How many volumes have the profile, the trash included.
    pub fn volumes_in_profile(&self, name: &str) -> u64 {
        self.profile_counts(name).map(|(_, count)| count).sum()
    }

    /// How many volumes of the profile have each number of replicas.
    fn profile_counts(&self, name: &str) -> impl Iterator<Item = (u8, u64)> {
        let counts = self
            .lookup()
            .volumes_per_profile
            .range((name.to_string(), 0)..=(name.to_string(), u8::MAX));
        counts.map(|((_, replicas), count)| (*replicas, *count))
    }

    /// How far apart the replicas of a volume must stand.
    pub fn spread_of(&self, volume: &Volume) -> Spread {
        let profile = self.settings.profiles.get(&volume.profile);
        profile.map_or(volume.spread, |profile| profile.spread)
    }

    pub(super) fn set_profile(&mut self, time_ms: u64, command: &SetProfile) -> Result<Outcome, Refusal> {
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
            let words = format!("the cluster has {PROFILES_MAX} profiles, and that is the limit: delete one");
            return Err(Refusal::new(Code::TooMany, words));
        }
        let replicas = self
            .profile_counts(name)
            .map(|(replicas, _)| replicas)
            .fold(profile.replicas, u8::max);
        self.check_fit(name, profile, profile.medium, replicas)?;
        let message = format!("profile `{name}` was {}", old.map_or("created", |_| "changed"));
        let insert = |state: &mut State| drop(state.settings.profiles.insert(name.clone(), profile.clone()));
        match old.map(|it| it.qos).unwrap_or_default() == profile.qos {
            true => insert(self),
            false => self.change_defaults(|volume| volume.profile == *name, insert)?,
        }
        self.note(Event::new(time_ms, EventKind::ProfileChanged, message));
        Ok(Outcome::Done)
    }

    fn delete_profile(&mut self, time_ms: u64, name: &str) -> Result<Outcome, Refusal> {
        self.profile(name)?;
        if let count @ 1.. = self.volumes_in_profile(name) {
            let words = format!(
                "volumes have profile `{name}` ({count}, the trash included): run `cairn volume set NAME --no-profile` \
                 for each, or delete and purge them"
            );
            return Err(Refusal::new(Code::ProfileInUse, words));
        }
        self.settings.profiles.remove(name);
        let message = format!("profile `{name}` was deleted");
        self.note(Event::new(time_ms, EventKind::ProfileChanged, message));
        Ok(Outcome::Done)
    }

    /// Gives a volume another profile, or none if the name is empty.
    pub(super) fn assign_profile(&self, id: VolumeId, volume: &mut Volume, name: &str) -> Result<(), Refusal> {
        volume.spread = self.spread_of(volume);
        if !name.is_empty() {
            let profile = self.profile(name)?;
            if (profile.replicas, profile.write_quorum) != (volume.replicas, volume.write_quorum) {
                let words = format!(
                    "profile `{name}` has {} replicas and a write quorum of {}, and a volume keeps its {} and {}: run \
                     `cairn volume copy {} NEW --profile {name}`",
                    profile.replicas, profile.write_quorum, volume.replicas, volume.write_quorum, volume.name
                );
                return Err(Refusal::new(Code::InvalidArgument, words));
            }
            self.check_fit(name, profile, profile.medium.or(self.medium_of(id)), volume.replicas)?;
            volume.spread = profile.spread;
        }
        volume.profile = name.to_string();
        volume.qos.inherited = self.defaults_of(volume);
        self.check_floor(id, volume.qos)
    }

    /// Checks that devices of one medium fit the profile in so many failure domains. They may be down or full now.
    fn check_fit(&self, name: &str, profile: &Profile, medium: Option<Medium>, replicas: u8) -> Result<(), Refusal> {
        let rule = Rule::of_profile(profile, medium);
        let (mut obstacles, mut most) = (Obstacles::default(), 0);
        let mut domains: BTreeMap<Option<Medium>, BTreeSet<_>> = BTreeMap::new();
        for (id, device) in self.devices.iter().filter(|(_, device)| device.is_in_use()) {
            if let Some(site) = obstacles.count(rule.admit(self, id, device)) {
                let domains = domains.entry(device.medium()).or_default();
                domains.insert(site.domain(profile.spread));
                most = most.max(domains.len());
            }
            if most >= replicas.into() {
                return Ok(());
            }
        }
        let words = format!(
            "profile `{name}` needs {replicas} {rule}, and there are {most} ({obstacles}): add devices, or see \
             `cairn node set --help` and `cairn device set --help`"
        );
        Err(Refusal::new(Code::NotEnoughDevices, words))
    }

    pub(super) fn update_device(&mut self, time_ms: u64, command: &UpdateDevice) -> Result<Outcome, Refusal> {
        let id = command.device;
        let before = self
            .device(&id)
            .map(|device| (device.weight(), device.medium(), device.iops()))?;
        if let Some(weight) = command.weight.filter(|weight| *weight > WEIGHT_MAX) {
            let words = format!("a device can't have the weight {weight}: give 0 to {WEIGHT_MAX}");
            return Err(Refusal::new(Code::InvalidArgument, words));
        }
        let device = self.devices.get_mut(&id).expect("it was just there");
        device.life.weight = command.weight.or(device.life.weight);
        device.life.medium = command.medium.unwrap_or(device.life.medium);
        device.life.iops = command.iops.unwrap_or(device.life.iops);
        let (weight, medium, iops) = (device.weight(), device.medium(), device.iops());
        if (weight, medium, iops) != before {
            let (device, medium) = (self.device_message(&id), medium.map_or("unknown", Medium::as_str));
            let message = format!("{device} has the weight {weight}, the medium {medium} and {iops} IOPS now");
            self.note_device(Event::new(time_ms, EventKind::DeviceSet, message), id);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn update_node(&mut self, time_ms: u64, command: &UpdateNode) -> Result<Outcome, Refusal> {
        let node = self.node(command.node)?;
        let labels = edited(&node.labels, &command.labels);
        check_labels(&labels)?;
        if labels != node.labels {
            let message = format!("storage node `{}` has other labels now", node.name);
            self.nodes.get_mut(&command.node).expect("it was just there").labels = labels;
            self.note_node(Event::new(time_ms, EventKind::NodeSet, message), command.node);
        }
        Ok(Outcome::Done)
    }
}
