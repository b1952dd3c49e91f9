//! Collects what a metadata recovery learns about a volume that is out of service, and decides whether that is enough
//! to serve the volume again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::coverage::{self, Mark};
use cairn_proto::descriptor::Descriptor;
use cairn_proto::ids::*;
use cairn_proto::level::Level;
use cairn_proto::limits::REPLICAS_MAX;
use cairn_proto::replication::{GroupConfig, Provenance};
use cairn_proto::volume_report::VolumeReport;

use super::DiscoveredHistory;
use super::descriptor::level_of;
use crate::limits::FOUND_REPLICAS_MAX;
use crate::state::State;
use crate::state::codec::record;
use crate::state::model::{Device, Holder, Volume};

record! {
    /// Everything that a metadata recovery has learned about a volume that is not back in service.
    #[derive(Default)]
    pub struct DiscoveredVolume {
        /// The newest metadata record of the volume that the recovery has found, if any (rule M6). Its `generation` and
        /// `holder` fields are ignored.
        pub record: Option<Volume>,
        /// A descriptor that is newer than `record`, but has the next feature level. The volume is not served until the
        /// cluster has reached that level (rule U4).
        pub deferred: Option<Descriptor>,
        /// Incarnation of the cluster's metadata (it increases with each recovery) in which `record` was written. Used
        /// with the revision to pick the newest record.
        pub described_by: ClusterIncarnation,
        /// Highest revision of the volume's descriptor (the summary of its record that devices store) in any report to
        /// the recovery.
        pub revision: Revision,
        /// Devices that have reported the volume, and so have served it at some time.
        pub sealed_on: BTreeSet<DeviceId>,
        /// Highest fencing token for the volume that any device or client has reported to the metadata recovery. Tokens
        /// granted to future writers must exceed it (rule M4).
        pub generation: Generation,
        /// The client that has reported having the volume attached for writing with the highest known fencing token, if
        /// any.
        pub holder: Option<Holder>,
        /// The volume's snapshot tree and snapshot records, as far as the recovery has found them.
        pub history: DiscoveredHistory,
        /// The groups for which a configuration is known, by index.
        pub groups: BTreeMap<GroupIndex, DiscoveredGroup>,
    }
}

record! {
    /// Everything that a metadata recovery has learned about one group of a volume that is not back in service.
    #[derive(Default)]
    pub struct DiscoveredGroup {
        /// The newest membership configuration of the replica group that the metadata recovery has found (rule M5).
        pub config: GroupConfig,
        /// Highest configuration epoch of the replica group that any device or client has reported to the metadata
        /// recovery.
        pub epoch: Epoch,
        /// The devices that have reported a replica of the group, each with the last configuration that it knows.
        pub copies: BTreeMap<DeviceId, ReportedConfig>,
    }
}

record! {
    /// Identifies the last group configuration that a replica received, as reported to a metadata recovery.
    pub struct ReportedConfig {
        /// Epoch of the replica's last configuration.
        pub epoch: Epoch,
        /// Incarnation of the cluster's metadata (it increases with each recovery) that committed the configuration.
        pub incarnation: ClusterIncarnation,
    }
}

/// Degree to which the replicas reported in a metadata recovery cover a volume's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coverage {
    /// Every acknowledged write is on a device that has reported.
    Complete,
    /// Some replicas were reported, but too few to rule out data loss.
    Partial,
    /// No device has reported a replica.
    Missing,
}

impl ReportedConfig {
    pub(super) fn of(config: &GroupConfig) -> ReportedConfig {
        ReportedConfig {
            epoch: config.epoch,
            incarnation: config.origin.incarnation,
        }
    }

    /// Returns whether a replica that last knew this configuration may have writes that its group lost in a metadata
    /// recovery (rule M5). That is so if the replica did not take part in the recovery, and either has a
    /// configuration that the recovery has missed, or the recovery accepted data loss. `origin` describes how the group
    /// was recovered.
    pub(super) fn may_be_newer_than(&self, origin: &Provenance) -> bool {
        let missed_recovery = origin.is_recovered() && self.incarnation < origin.incarnation;
        missed_recovery && (origin.has_missed(self.epoch) || origin.loss_accepted)
    }
}

impl DiscoveredVolume {
    /// Returns the volume's name, if a record of it is known.
    pub fn name(&self) -> Option<&str> {
        Some(&self.record.as_ref()?.name)
    }

    /// Iterates over every device listed in any of the volume's known group configurations.
    pub fn listed_devices(&self) -> impl Iterator<Item = DeviceId> {
        let configs = self.groups.values().map(|group| &group.config);
        configs.flat_map(|config| config.devices().chain(config.rescue.iter().copied()))
    }

    /// Returns how completely the reported replicas cover the volume, in the recovery that `state` is in.
    pub fn coverage(&self, state: &State) -> Coverage {
        let is_complete =
            |volume: &Volume| indexes(volume).all(|index| self.complete_config(volume, index, state).is_some());
        if self.record.as_ref().is_some_and(is_complete) {
            Coverage::Complete
        } else if self.groups.values().all(|group| group.copies.is_empty()) {
            Coverage::Missing
        } else {
            Coverage::Partial
        }
    }

    /// Adds `report` to the information that the metadata recovery has about the volume. The report comes from `device`
    /// or, if that is `None`, from a client that has the volume attached. Returns the record that a newer descriptor in
    /// the report has replaced, if any.
    pub(super) fn merge_report(
        &mut self,
        report: &VolumeReport,
        device: Option<DeviceId>,
        level: Level,
    ) -> Option<Volume> {
        if report.sealed > self.generation {
            (self.generation, self.holder) = (report.sealed, None);
        }
        self.sealed_on.extend(device);
        if let Some(shown) = &report.table {
            self.history.merge_table(shown);
        }
        for (index, config) in &report.groups {
            let copies = &mut self.merge_config(*index, config).copies;
            copies.extend(device.map(|device| (device, ReportedConfig::of(config))));
            if copies.len() > FOUND_REPLICAS_MAX {
                let oldest = copies.iter().min_by_key(|(_, shown)| shown.epoch).map(|(id, _)| *id);
                copies.retain(|id, _| Some(*id) != oldest);
            }
        }
        self.merge_descriptor(report.descriptor.as_ref()?, level)
    }

    /// Keeps `descriptor` if it is the newest one. `level` is the cluster's. Returns the record that it replaces.
    pub(super) fn merge_descriptor(&mut self, descriptor: &Descriptor, level: Level) -> Option<Volume> {
        let order = descriptor.order_key();
        let is_newer = self
            .record
            .as_ref()
            .is_none_or(|known| (self.described_by, known.revision) < order);
        if level_of(descriptor) == level.next() {
            if is_newer && self.deferred.as_ref().is_none_or(|known| known.order_key() < order) {
                self.deferred = Some(descriptor.clone());
            }
            return None;
        }
        let record = Volume::from_descriptor(descriptor, level)?;
        self.revision = self.revision.max(record.revision);
        if !is_newer {
            return None;
        }
        self.deferred.take_if(|known| known.order_key() <= order);
        coverage::hit_if(self.record.is_some(), Mark::NewerDescriptorTaken);
        self.described_by = order.0;
        // A descriptor contains no attributes, so keep those from the backup.
        let attributes = self
            .record
            .as_ref()
            .map(|old| old.attributes.clone())
            .unwrap_or_default();
        self.record.replace(Volume { attributes, ..record })
    }

    pub(super) fn merge_config(&mut self, index: GroupIndex, config: &GroupConfig) -> &mut DiscoveredGroup {
        let group = self.groups.entry(index).or_default();
        group.epoch = group.epoch.max(config.epoch);
        coverage::hit_if(
            config.order_key() < group.config.order_key(),
            Mark::OlderConfigurationIgnored,
        );
        if config.order_key() > group.config.order_key() {
            group.config = config.clone();
        }
        group
    }

    /// Returns the configuration that each group should continue with, or `None` if the volume cannot be served.
    /// `accepted_loss` has the devices that the operator has declared lost, if they accept a loss in this volume.
    pub(super) fn configs(&self, state: &State, accepted_loss: Option<&[DeviceUuid]>) -> Option<Vec<GroupConfig>> {
        let volume = self.record.as_ref()?;
        let config = |index| match self.complete_config(volume, index, state) {
            Some(complete) => Some(complete.clone()),
            None => self.with_loss(index, state, accepted_loss?),
        };
        indexes(volume).map(config).collect()
    }

    /// Returns the newest known configuration of group `index` if enough of its members have reported a replica to the
    /// recovery that they must have every acknowledged write between them (M7).
    fn complete_config(&self, volume: &Volume, index: GroupIndex, state: &State) -> Option<&GroupConfig> {
        let reported = &state.recovery.reported;
        let DiscoveredGroup { config, copies, .. } = self.groups.get(&index)?;
        let is_empty = self.generation == Generation::NONE;
        let shows = |device: &DeviceId| reported.contains(device) && (is_empty || copies.contains_key(device));
        let showing = config.in_sync.iter().filter(|device| shows(device)).count();
        // A device that has lost writes may have forgotten a later configuration or size too. As in rule FD4, it counts
        // only if no member is missing.
        let is_witness = |id: &&DeviceId| shows(id) && !state.devices.get(*id).is_some_and(|it| it.lost_writes);
        let counted = match config.in_sync.iter().all(|device| reported.contains(device)) {
            true => showing,
            false => config.in_sync.iter().filter(is_witness).count(),
        };
        let is_complete = match volume.allow_single_replica {
            true => config.in_sync.iter().chain(&config.rescue).all(shows),
            false => counted >= config.seal_quorum(volume.quorums()),
        };
        coverage::hit_if(showing > 0 && !is_complete, Mark::TooFewReplicasReported);
        // A member drops its replica only when a later configuration excludes it, so a dropped replica means that this
        // one is outdated.
        let has_dropped = |device: &DeviceId| self.sealed_on.contains(device) && !copies.contains_key(device);
        // All members that the holder could not eject must have reported. Otherwise:
        //
        // 1. Only c has learned that a snapshot was deleted.
        // 2. The snapshot is recovered without c.
        // 3. c returns, and its replica does not match the table.
        // 4. The holder cannot eject c, so the group stalls.
        let needs_all = !self.history.table.is_first() && config.in_sync.len() <= volume.quorums().in_sync_min();
        let knows_table = !needs_all || config.in_sync.iter().all(|device| reported.contains(device));
        (is_complete && knows_table && !config.in_sync.iter().any(has_dropped)).then_some(config)
    }

    /// Builds a configuration that accepts data loss: the reported replicas become the in-sync set. A group without any
    /// replica starts empty.
    fn with_loss(&self, index: GroupIndex, state: &State, lost: &[DeviceUuid]) -> Option<GroupConfig> {
        let reported = &state.recovery.reported;
        let own = self.groups.get(&index);
        let mut groups = own.into_iter().chain(self.groups.values());
        let (group, mut in_sync) = groups.find_map(|group| Some((group, group.surviving_devices(reported)?)))?;
        // The group would wait for a device that was lost after it had reported (rule FD21).
        let is_gone = |id: &DeviceId| lost.contains(&id.uuid) && state.devices.get(id).is_none_or(Device::is_absent);
        if !in_sync.iter().all(is_gone) {
            in_sync.retain(|id| !is_gone(id));
        }
        let old = &own.unwrap_or(group).config;
        let has_data = own.is_some_and(|own| in_sync.iter().any(|it| own.copies.contains_key(it)));
        Some(GroupConfig {
            epoch: old.epoch,
            stale: old.devices().filter(|device| !in_sync.contains(device)).collect(),
            origin: Provenance {
                loss_accepted: true,
                must_compare_all: has_data && state.must_compare_survivors(&in_sync),
                ..old.origin
            },
            in_sync,
            ..GroupConfig::default()
        })
    }
}

impl DiscoveredGroup {
    /// Chooses the in-sync set for a group that is recovered with possible data loss: the devices with the newest
    /// reported replicas or, if there are none, the former in-sync members that have reported without a replica.
    ///
    /// Replicas that were in sync are never mixed with others. Otherwise:
    ///
    /// 1. a has all data, and b is joining and empty.
    /// 2. Both count as in sync.
    /// 3. The holder reaches only b, and ejects a.
    fn surviving_devices(&self, reported: &BTreeSet<DeviceId>) -> Option<Vec<DeviceId>> {
        let mut left: Vec<DeviceId> = self.copies.keys().filter(|id| reported.contains(id)).copied().collect();
        let sets = [&self.config.in_sync, &self.config.rescue];
        if let Some(best) = sets.into_iter().find(|set| left.iter().any(|id| set.contains(id))) {
            left.retain(|id| best.contains(id));
        }
        left.sort_by_key(|id| Reverse(self.copies[id].epoch));
        if left.is_empty() {
            left.extend(self.config.in_sync.iter().filter(|id| reported.contains(id)));
        }
        left.truncate(REPLICAS_MAX);
        (!left.is_empty()).then_some(left)
    }
}

fn indexes(volume: &Volume) -> impl Iterator<Item = GroupIndex> {
    (0..volume.group_count()).map(GroupIndex)
}
