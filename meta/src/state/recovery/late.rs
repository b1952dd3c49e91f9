//! Handles recovery reports from devices and holders that arrive after their volume is already back in service.

use cairn_proto::ids::*;
use cairn_proto::replication::GroupConfig;
use cairn_proto::volume_report::VolumeReport;

use super::{NoteHolding, ReportedConfig};
use crate::limits::{LATE_EPOCHS_MAX, LATE_GENERATIONS_MAX, RECOVERY_STEP};
use crate::state::events::{Event, EventDetails};
use crate::state::model::{Group, Holder, State, Volume};

impl State {
    pub(super) fn note_late_copy(&mut self, time_ms: u64, device: DeviceId, report: &VolumeReport) {
        self.raise_counters_above(report);
        let volume = report.volume;
        let is_newer = |(index, config): &(GroupIndex, GroupConfig)| {
            let group = self.groups.get(&GroupId { volume, index: *index });
            match group {
                Some(group) => !group.has(&device) && ReportedConfig::of(config).may_be_newer_than(&group.origin),
                // The recovery has missed a resize that added this group. Such a group can have data only if a loss was
                // accepted (rule G3).
                None => self.groups_of(volume).any(|(_, group)| group.origin.loss_accepted),
            }
        };
        if report.groups.iter().any(is_newer) {
            self.keep_newer(time_ms, volume, device);
        }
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
    /// back in service. Adopts the volume size and encryption key that the client reports: they may not have reached
    /// any device yet, but the client's VM is already using them.
    pub(super) fn note_late_holder(&mut self, holder: Holder, report: &VolumeReport) {
        self.raise_counters_above(report);
        let level = self.feature_level;
        let volume = self.volumes.get_mut(&report.volume).expect("the volume is served");
        (volume.generation, volume.holder, volume.unclaimed) = (report.sealed, Some(holder), false);
        volume.history.guest_generation = report.sealed;
        let Some(reported) = report
            .descriptor
            .as_ref()
            .and_then(|it| Volume::from_descriptor(it, level))
        else {
            return;
        };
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
        // These groups were never written (rule G3), so any devices will do. Reuse those of group 0, because a
        // placement could fail.
        let id = |index| GroupId {
            volume: report.volume,
            index,
        };
        let first = self.groups[&id(GroupIndex(0))].clone();
        let after_loss = Some(self.first_origin(report.volume)).filter(|origin| origin.loss_accepted);
        let group = Group {
            epoch: self.first_epoch(report.volume),
            origin: after_loss.unwrap_or(first.origin),
            ..first
        };
        added.for_each(|index| self.put_group(id(index), group.clone()));
    }

    /// Adopts the start or the end of an import of which only a late holder knows (rule M12).
    pub(super) fn note_late_import(&mut self, id: VolumeId, holding: &NoteHolding, reported: &Volume) {
        let volume = self.volumes.get_mut(&id).expect("the volume is served");
        let is_own = |volume: &Volume| volume.history.import.is_some_and(|it| it.client == holding.client);
        if is_own(reported) {
            volume.history.import = reported.history.import;
            volume.recover_import();
        } else if reported.history.import.is_none() && !is_own(volume) && !holding.repair_worker {
            // No other client gets the volume before the import has ended, and a rollback would undo its writes.
            volume.history.import = None;
        }
    }

    /// Raises the volume's next fencing token, next snapshot number and group epochs above the values in `report`, so
    /// that no number is used twice. A report that arrives after a metadata recovery may contain higher values, from an
    /// earlier recovery that the latest one did not know of.
    fn raise_counters_above(&mut self, report: &VolumeReport) {
        let level = self.feature_level;
        let volume = self.volumes.get_mut(&report.volume).expect("the volume is served");
        // The bounds keep a compromised node from exhausting the generations and epochs of a volume.
        let sealed = report.sealed.get();
        let end = volume.generation.get() + LATE_GENERATIONS_MAX;
        let floor = &mut volume.generation_floor;
        if *floor > 0 && report.sealed > volume.generation && (*floor..end).contains(&sealed) {
            *floor = sealed + self.recovery.generation_step;
            volume.note_rewritten();
        }
        let record = report
            .descriptor
            .as_ref()
            .and_then(|it| Volume::from_descriptor(it, level));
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
