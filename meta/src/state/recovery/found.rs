//! What is known of a volume that is not served, and whether that is enough to serve it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::found::FoundVolume;
use cairn_proto::ids::*;
use cairn_proto::limits::REPLICAS_MAX;
use cairn_proto::replication::{GroupConfig, Origin};

use super::FoundHistory;
use crate::limits::FOUND_REPLICAS_MAX;
use crate::state::codec::record;
use crate::state::model::{Holder, Volume};

record! {
    /// A volume that is not served.
    #[derive(Default)]
    pub struct Found {
        /// The newest record (M6). Its generation and its holder do not count.
        pub record: Option<Volume>,
        /// The incarnation that made that record.
        pub described_by: ClusterIncarnation,
        /// The highest revision that anybody has shown.
        pub revision: Revision,
        /// The devices that have ever served the volume.
        pub sealed_on: BTreeSet<DeviceId>,
        /// The highest generation that anybody has shown (M4).
        pub generation: Generation,
        /// The client that has reported with that generation.
        pub holder: Option<Holder>,
        /// Its table and its snapshots.
        pub history: FoundHistory,
        /// The groups of which a configuration is known.
        pub groups: BTreeMap<GroupIndex, FoundGroup>,
    }
}

record! {
    /// A group of a volume that is not served.
    #[derive(Default)]
    pub struct FoundGroup {
        /// The newest configuration (M5).
        pub config: GroupConfig,
        /// The highest epoch that anybody has shown.
        pub epoch: Epoch,
        /// The devices that have a replica.
        pub copies: BTreeMap<DeviceId, Shown>,
    }
}

record! {
    /// The last configuration that a replica was told.
    pub struct Shown {
        /// Its epoch.
        pub epoch: Epoch,
        /// The incarnation that committed it.
        pub incarnation: ClusterIncarnation,
    }
}

/// How much of a volume the devices have shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sight {
    /// Each acknowledged write is on a device that has reported.
    Whole,
    /// There are replicas, but too few.
    Short,
    /// No device has shown a replica.
    NotSeen,
}

impl Shown {
    pub(super) fn of(config: &GroupConfig) -> Shown {
        Shown {
            epoch: config.epoch,
            incarnation: config.origin.incarnation,
        }
    }

    /// Whether the replica may have writes that a group of this origin lacks (M5).
    pub(super) fn may_be_newer_than(&self, origin: &Origin) -> bool {
        let missed_recovery = origin.is_recovered() && self.incarnation < origin.incarnation;
        missed_recovery && (self.epoch > origin.found || origin.loss_accepted)
    }
}

impl Found {
    /// Its name, if a record is known.
    pub fn name(&self) -> Option<&str> {
        Some(&self.record.as_ref()?.name)
    }

    /// Every device that one of its configurations names.
    pub fn named(&self) -> impl Iterator<Item = DeviceId> {
        let configs = self.groups.values().map(|group| &group.config);
        configs.flat_map(|config| config.named().chain(config.rescue.iter().copied()))
    }

    /// How much of it is there. `heard` are the devices that have reported.
    pub fn sight(&self, heard: &BTreeSet<DeviceId>) -> Sight {
        let is_whole = |volume: &Volume| indexes(volume).all(|index| self.whole(volume, index, heard).is_some());
        if self.record.as_ref().is_some_and(is_whole) {
            Sight::Whole
        } else if self.groups.values().all(|group| group.copies.is_empty()) {
            Sight::NotSeen
        } else {
            Sight::Short
        }
    }

    /// Adds the report of a device, or without one that of a holder.
    pub(super) fn learn(&mut self, report: &FoundVolume, device: Option<DeviceId>) {
        if report.sealed > self.generation {
            (self.generation, self.holder) = (report.sealed, None);
        }
        self.sealed_on.extend(device);
        if let Some(shown) = &report.table {
            self.history.learn(shown);
        }
        if let Some(descriptor) = &report.descriptor
            && let Some(record) = Volume::described(descriptor)
        {
            self.revision = self.revision.max(record.revision);
            if self
                .record
                .as_ref()
                .is_none_or(|known| (self.described_by, known.revision) < descriptor.age())
            {
                // A descriptor has no notes. Those of the backup stay.
                let notes = self.record.take().map(|old| old.notes).unwrap_or_default();
                (self.record, self.described_by) = (Some(Volume { notes, ..record }), descriptor.age().0);
            }
        }
        for (index, config) in &report.groups {
            let copies = &mut self.learn_config(*index, config).copies;
            copies.extend(device.map(|device| (device, Shown::of(config))));
            if copies.len() > FOUND_REPLICAS_MAX {
                let oldest = copies.iter().min_by_key(|(_, shown)| shown.epoch).map(|(id, _)| *id);
                copies.retain(|id, _| Some(*id) != oldest);
            }
        }
    }

    pub(super) fn learn_config(&mut self, index: GroupIndex, config: &GroupConfig) -> &mut FoundGroup {
        let group = self.groups.entry(index).or_default();
        group.epoch = group.epoch.max(config.epoch);
        if config.age() > group.config.age() {
            group.config = config.clone();
        }
        group
    }

    /// The configuration of each group to go on with; `None` if the volume can't be served.
    pub(super) fn configs(&self, heard: &BTreeSet<DeviceId>, accept_loss: bool) -> Option<Vec<GroupConfig>> {
        let volume = self.record.as_ref()?;
        let config = |index| match self.whole(volume, index, heard) {
            None if accept_loss => self.with_loss(index, heard),
            whole => whole.cloned(),
        };
        indexes(volume).map(config).collect()
    }

    /// The group's configuration, if enough of its members show a replica (M7).
    fn whole(&self, volume: &Volume, index: GroupIndex, heard: &BTreeSet<DeviceId>) -> Option<&GroupConfig> {
        let FoundGroup { config, copies, .. } = self.groups.get(&index)?;
        let is_empty = self.generation == Generation::NONE;
        let shows = |device: &DeviceId| heard.contains(device) && (is_empty || copies.contains_key(device));
        let showing = config.in_sync.iter().filter(|device| shows(device)).count();
        let is_whole = match volume.allow_single_replica {
            true => config.in_sync.iter().chain(&config.rescue).all(shows),
            false => showing >= volume.quorums().seal(config.in_sync.len()),
        };
        // A member drops its replica only when a later configuration has left it out.
        let has_dropped = |device: &DeviceId| self.sealed_on.contains(device) && !copies.contains_key(device);
        // 1. Only c has heard that a snapshot is deleted. 2. The snapshot is recovered without c. 3. c returns, and its
        // replica does not fit the table. 4. The holder can't eject c, so the group waits.
        let needs_all = !self.history.table.is_first() && config.in_sync.len() <= volume.quorums().in_sync_min();
        let knows_table = !needs_all || config.in_sync.iter().all(|device| heard.contains(device));
        (is_whole && knows_table && !config.in_sync.iter().any(has_dropped)).then_some(config)
    }

    /// The replicas that were heard become the in-sync set. A group without a replica begins empty.
    fn with_loss(&self, index: GroupIndex, heard: &BTreeSet<DeviceId>) -> Option<GroupConfig> {
        let own = self.groups.get(&index);
        let mut groups = own.into_iter().chain(self.groups.values());
        let (group, in_sync) = groups.find_map(|group| Some((group, group.what_is_left(heard)?)))?;
        let old = &own.unwrap_or(group).config;
        Some(GroupConfig {
            epoch: old.epoch,
            stale: old.named().filter(|device| !in_sync.contains(device)).collect(),
            in_sync,
            origin: Origin {
                loss_accepted: true,
                ..old.origin
            },
            ..GroupConfig::default()
        })
    }
}

impl FoundGroup {
    /// The devices with the newest replicas, or else the members that were heard.
    ///
    /// No other replica stands beside one that was in sync. *Why:* 1. a has all data, and b is joining and empty. 2. Both
    /// count as in sync. 3. The holder hears b alone, and ejects a.
    fn what_is_left(&self, heard: &BTreeSet<DeviceId>) -> Option<Vec<DeviceId>> {
        let mut left: Vec<DeviceId> = self.copies.keys().filter(|id| heard.contains(id)).copied().collect();
        let sets = [&self.config.in_sync, &self.config.rescue];
        if let Some(best) = sets.into_iter().find(|set| left.iter().any(|id| set.contains(id))) {
            left.retain(|id| best.contains(id));
        }
        left.sort_by_key(|id| Reverse(self.copies[id].epoch));
        if left.is_empty() {
            left.extend(self.config.in_sync.iter().filter(|id| heard.contains(id)));
        }
        left.truncate(REPLICAS_MAX);
        (!left.is_empty()).then_some(left)
    }
}

fn indexes(volume: &Volume) -> impl Iterator<Item = GroupIndex> {
    (0..volume.group_count()).map(GroupIndex)
}
