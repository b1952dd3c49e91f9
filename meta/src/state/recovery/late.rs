//! Handles recovery reports from devices and holders that arrive after their volume is already back in service.

use cairn_proto::guests::{Claim, ClaimKind};
use cairn_proto::ids::*;
use cairn_proto::limits::{GROUPS_PER_VOLUME_MAX, LOST_GUESTS_MAX};
use cairn_proto::planted::Planted;
use cairn_proto::replication::GroupConfig;
use cairn_proto::volume_report::VolumeReport;

use super::ReportedConfig;
use crate::limits::{LATE_EPOCHS_MAX, LATE_GENERATIONS_MAX, RECOVERY_STEP};
use crate::state::events::{Event, EventDetails};
use crate::state::model::{Group, Holder, State, Volume};

impl State {
    pub(super) fn note_late_copy(&mut self, time_ms: u64, device: DeviceId, report: &VolumeReport) {
        self.raise_counters_above(report);
        let volume = report.volume;
        let is_newer = |(index, config): &(GroupIndex, GroupConfig)| {
            let id = GroupId { volume, index: *index };
            match self.groups.get(&id) {
                Some(group) => {
                    !group.has(&device)
                        && (ReportedConfig::of(config).may_be_newer_than(&group.origin)
                            || self.may_have_forgotten_late_writes(id, &device))
                }
                None => self.keeps_missed_groups(),
            }
        };
        if report.groups.iter().any(is_newer) {
            self.keep_newer(time_ms, volume, device);
        }
    }

    /// Whether a replica is kept if the recovery has missed the resize that added its group. Rule G3 makes it likely
    /// that such a group is empty, but the device that knew of the resize may have been reverted since.
    pub(in crate::state) fn keeps_missed_groups(&self) -> bool {
        !self.planted.is(Planted::MissedGroupDropped)
    }

    /// Whether the replica on `device` belongs to a group that a recovery has missed, and an operator has discarded it.
    /// It must go, or a later resize would take it for an empty replica of the new group `id`. `last` is the epoch of
    /// its configuration.
    pub(crate) fn is_discarded_group(&self, id: GroupId, device: &DeviceId, last: Epoch) -> bool {
        let is_kept = self
            .recovery
            .newer
            .get(&id.volume)
            .is_some_and(|it| it.contains(device));
        // A deposed leader may not know of a recent resize, but the groups of that begin at `first_epoch`.
        let is_missed = !self.groups.contains_key(&id)
            && self.first_origin(id.volume).is_recovered()
            && last < self.first_epoch(id.volume);
        // An inventory lists a volume's fencing token under an index that no group has.
        let is_replica = id.index.0 < GROUPS_PER_VOLUME_MAX;
        is_replica && is_missed && !is_kept && !self.awaits_replica_report(device)
    }

    /// Whether the replica of group `id` on `device`, which is no member, may have been kept for its lost or discarded
    /// writes by a record that was lost with the metadata (rules FD9 and FD11).
    pub(super) fn may_have_forgotten_late_writes(&self, id: GroupId, device: &DeviceId) -> bool {
        self.recovery.with_late_writes.contains(&id.volume) && !self.may_have_late_writes(id, device)
    }

    pub(super) fn keep_newer(&mut self, time_ms: u64, id: VolumeId, device: DeviceId) {
        if self
            .recovery
            .newer
            .get_or_insert_with(id, Default::default)
            .insert(device)
        {
            let details = EventDetails::NewerReplica {
                device: self.device_name(&device),
            };
            let name = &self.volumes[&id].name;
            self.log_device_event(Event::new(time_ms, details).of_volume(id, name), device);
        }
    }

    /// Accepts a client that attached a volume before a metadata recovery, but reports this only after the volume is
    /// back in service.
    pub(super) fn note_late_holder(&mut self, time_ms: u64, holder: Holder, report: &VolumeReport) {
        self.raise_counters_above(report);
        let (id, client, is_repair_worker) = (report.volume, holder.client, holder.repair_worker);
        let volume = self.volumes.get_mut(&id).expect("the volume is served");
        (volume.generation, volume.holder, volume.unclaimed) = (report.sealed, Some(holder), false);
        volume.history.guest_generation = report.sealed;
        let current = self.current_record(report);
        let recovered_age = self.recovery.served_from.remove(&id);
        let disconnected = self.recovery.disconnected.remove(&id).unwrap_or_default();
        if let Some(reported) = &current {
            self.note_late_record(report, reported.clone());
            // The devices' own descriptor has nothing new about the guests.
            if recovered_age != report.descriptor.as_ref().map(|it| it.order_key()) {
                let mut guests = reported.guests.clone();
                guests.guest.take_if(|owner| disconnected.contains(&owner.guest.name));
                let first_turn = GuestTurn::after_recovery(self.incarnation);
                let volume = self.volumes.get_mut(&id).expect("the volume is served");
                volume.guests.merge_late(&guests, first_turn, time_ms);
            }
        }
        if let Some(shown) = &report.table {
            self.note_late_table(time_ms, id, &shown.table);
        }
        if let Some(reported) = &current {
            self.restore_late_locks(time_ms, id, reported);
            self.note_late_import(id, client, reported);
            if reported.holder_revoked && reported.generation == report.sealed {
                // No device knew that this attachment awaits a fence (rule M11).
                let volume = self.volumes.get_mut(&id).expect("the volume is served");
                volume.history.evicted = Some(volume.guests.turn);
            }
        }
        // No other client gets the volume during an import, and a rollback would undo its writes (rule M12). That is so
        // however old its descriptor is.
        if !is_repair_worker && self.record_in(report).is_some_and(|it| it.history.import.is_none()) {
            let volume = self.volumes.get_mut(&id).expect("the volume is served");
            if volume.history.import.take_if(|it| it.client != client).is_some() {
                volume.revise_urgently();
            }
        }
    }

    fn record_in(&self, report: &VolumeReport) -> Option<Volume> {
        Volume::from_descriptor(report.descriptor.as_ref()?, self.feature_level)
    }

    /// Returns the record in a late holder's `report`, unless the recovery has found a newer one (rule M6).
    fn current_record(&self, report: &VolumeReport) -> Option<Volume> {
        let age = report.descriptor.as_ref()?.order_key();
        let found = self.recovery.served_from.get(&report.volume);
        self.record_in(report).filter(|_| found.is_none_or(|it| *it <= age))
    }

    /// Remembers a guest that disconnects before its holder has reported, because the descriptor in that report may
    /// still name it. The guest would then block the volume until it counts as dead (rule D7).
    pub(in crate::state) fn note_early_disconnect(&mut self, id: VolumeId, claim: &Claim) {
        if self.volumes[&id].unclaimed && matches!(claim.kind, ClaimKind::Disconnect | ClaimKind::Exited) {
            let names = self.recovery.disconnected.get_or_insert_with(id, Default::default);
            if names.len() < LOST_GUESTS_MAX {
                names.insert(claim.guest.name);
            }
        }
    }

    /// Adopts the volume size and encryption key of a late holder: they may not have reached any device yet, but its VM
    /// is already using them.
    fn note_late_record(&mut self, report: &VolumeReport, reported: Volume) {
        let volume = self.volumes.get_mut(&report.volume).expect("the volume is served");
        let known = volume.group_count();
        volume.size_bytes = volume.size_bytes.max(reported.size_bytes);
        volume.history.largest_bytes = volume.history.largest_bytes.max(reported.history.largest_bytes);
        if let Some((key, reported)) = volume.key.as_mut().filter(|key| !key.is_generated()).zip(reported.key) {
            *key = reported;
        }
        volume.revision = volume.revision.max(reported.revision);
        volume.revise_urgently();
        let added = (known..volume.group_count()).map(GroupIndex);
        self.reindex_volume(report.volume);
        // Reuse the devices of group 0, because a placement could fail. The lost groups are empty (rule G3), unless a
        // disk was reverted. Their replicas are then kept (rule M5), and the holder stops (rule M14).
        let id = |index| GroupId {
            volume: report.volume,
            index,
        };
        let first = self.groups[&id(GroupIndex(0))].clone();
        let group = Group {
            epoch: self.first_epoch(report.volume),
            origin: self.first_origin(report.volume),
            ..first
        };
        added.for_each(|index| self.put_group(id(index), group.clone()));
    }

    /// Adopts an import of which only the late holder `client` knows, unless it has finished it since (rule M12).
    fn note_late_import(&mut self, id: VolumeId, client: ClientId, reported: &Volume) {
        let volume = self.volumes.get_mut(&id).expect("the volume is served");
        let has_finished = volume.history.imported_by == Some(client);
        if !has_finished && reported.history.import.is_some_and(|it| it.client == client) {
            volume.history.import = reported.history.import;
            volume.recover_import();
        }
    }

    /// Raises the volume's next fencing token, next snapshot number and group epochs above the values in `report`, so
    /// that no number is used twice. A report that arrives after a metadata recovery may contain higher values, from an
    /// earlier recovery that the latest one did not know of.
    fn raise_counters_above(&mut self, report: &VolumeReport) {
        let record = self.record_in(report);
        let volume = self.volumes.get_mut(&report.volume).expect("the volume is served");
        // The bounds keep a compromised node from exhausting the generations and epochs of a volume.
        let sealed = report.sealed.get();
        let end = volume.generation.get() + LATE_GENERATIONS_MAX;
        let floor = &mut volume.generation_floor;
        if *floor > 0 && report.sealed > volume.generation && (*floor..end).contains(&sealed) {
            *floor = sealed + self.recovery.generation_step;
            volume.note_rewritten();
        }
        let head = report.table.as_ref().map(|shown| shown.table.head());
        let last = &mut volume.history.last_number.0;
        if let Some(Layer(shown)) = head.max(record.map(|reported| reported.history.last_number))
            && (1..LATE_GENERATIONS_MAX).contains(&shown.saturating_sub(*last))
        {
            *last = shown.saturating_add(self.recovery.generation_step);
        }
        let now = self.incarnation;
        for (index, config) in report
            .groups
            .iter()
            .filter(|(_, config)| config.origin.incarnation < now)
        {
            let id = GroupId {
                volume: report.volume,
                index: *index,
            };
            let behind = self.groups.get(&id).filter(|group| {
                group.origin.is_recovered()
                    && (group.epoch.0..group.epoch.0 + LATE_EPOCHS_MAX).contains(&config.epoch.0)
            });
            if let Some(group) = behind.cloned() {
                self.put_group(
                    id,
                    Group {
                        epoch: Epoch(config.epoch.0 + u64::from(RECOVERY_STEP)),
                        ..group
                    },
                );
            }
        }
    }
}
