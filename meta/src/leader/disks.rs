//! Tracks the hardware details and the health that nodes report for their disks, and the drive bay LEDs that an
//! operator has switched on.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::admin::{DiskCondition, DiskHealth};
use cairn_api::limits::{DISK_WARNINGS_MAX, DISKS_PER_DEVICE_MAX};
use cairn_api::{FreeText, internal};
use cairn_proto::ids::{DeviceId, NodeId};
use cairn_proto::time::Time;

use crate::leader::{ClusterView, Leader};
use crate::limits::{HARDWARE_NOTES_MAX, LOCATE_MS, TEXT_BYTES_MAX};
use crate::state::State;
use crate::state::command::{Command, NoteHardware};
use crate::state::nodes::Hardware;

/// Pending hardware updates, disk health and locator LED requests. The maps contain only registered devices.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    /// Hardware details that are not in the replicated state yet. If their proposal is lost, the next heartbeat
    /// supplies them again.
    pending: BTreeMap<DeviceId, Hardware>,
    /// The health of each device's disks, from its latest heartbeat.
    health: BTreeMap<DeviceId, Vec<DiskHealth>>,
    /// For each requested locator LED: the time until which it stays on, and the node's response.
    leds: BTreeMap<DeviceId, (Time, Option<internal::SlotLight>)>,
}

impl Disks {
    /// Records the hardware details that a node reports for device `id`, if they differ from the state.
    pub(crate) fn record_hardware(&mut self, state: &State, id: DeviceId, reported: Option<&internal::Hardware>) {
        let Some(reported) = reported else { return };
        let hardware = Hardware {
            path: printable(&reported.path),
            by_id: printable(&reported.by_id),
            model: printable(&reported.model),
            serial: printable(&reported.serial),
            medium: printable(&reported.medium),
            size_bytes: reported.size_bytes,
            iops: reported.iops,
        };
        if state
            .device(&id)
            .is_ok_and(|known| known.attributes.hardware != hardware)
        {
            self.pending.insert(id, hardware);
        }
    }

    /// Records the health that a node reports for the disks of device `id`.
    pub(crate) fn record_health(&mut self, id: DeviceId, reported: &[DiskHealth]) {
        if self.health.get(&id).map_or(&[][..], Vec::as_slice) == reported {
            return;
        }
        let bounded = reported.iter().take(DISKS_PER_DEVICE_MAX).map(|disk| DiskHealth {
            disk: printable(&disk.disk),
            warnings: Vec::from_iter(disk.warnings.iter().take(DISK_WARNINGS_MAX).map(|it| printable(it))),
            unknown_reason: disk.unknown_reason.as_deref().map(printable),
            ..*disk
        });
        self.health.insert(id, bounded.collect());
    }

    /// Returns a command that records pending hardware details, if there are any.
    pub(crate) fn due(&mut self) -> Option<Command> {
        let devices: BTreeMap<_, _> = std::iter::from_fn(|| self.pending.pop_first())
            .take(HARDWARE_NOTES_MAX)
            .collect();
        (!devices.is_empty()).then(|| NoteHardware { devices }.into())
    }

    /// Switches the locator LED of device `id` on or off. Returns the node's response once there is one.
    pub(crate) fn switch_led(&mut self, id: DeviceId, on: bool, now: Time) -> Option<internal::SlotLight> {
        let response = self.leds.remove(&id).and_then(|(_, response)| response);
        // Drop a failed request once it has been reported, so that the next command retries.
        if on && response.as_ref().is_none_or(|response| response.error.is_empty()) {
            self.leds
                .insert(id, (now + Duration::from_millis(LOCATE_MS), response.clone()));
        }
        response.filter(|_| on)
    }

    /// Records the responses `reported` from `node` about locator LEDs, and returns its devices whose LEDs should be
    /// on.
    pub(crate) fn sync_leds(
        &mut self,
        state: &State,
        node: NodeId,
        reported: &[internal::SlotLight],
        now: Time,
    ) -> Vec<internal::DeviceId> {
        self.leds.retain(|_, (until, _)| *until > now);
        let is_own = |id: &DeviceId| state.device(id).is_ok_and(|device| device.node == node);
        let mut wanted = Vec::new();
        for (id, (_, response)) in self.leds.iter_mut().filter(|(id, _)| is_own(id)) {
            let device = Some(internal::DeviceId::from(*id));
            let error = reported
                .iter()
                .find(|light| light.device == device)
                .map(|light| printable(&light.error));
            *response = error.map(|error| internal::SlotLight { device, error });
            wanted.push((*id).into());
        }
        wanted
    }
}

impl Leader {
    /// Iterates over the devices whose latest heartbeat had a worn disk or one with a warning.
    pub(crate) fn disks_with_findings(&self) -> impl Iterator<Item = &DeviceId> {
        let has_finding = |disk: &DiskHealth| disk.condition() >= DiskCondition::Worn;
        let all = self.term.disks.health.iter();
        all.filter(move |(_, disks)| disks.iter().any(has_finding))
            .map(|(id, _)| id)
    }
}

impl ClusterView<'_> {
    /// Returns the health of the disks behind device `id`. Empty if it is unknown, as for a device that is down.
    pub(crate) fn disk_health(&self, id: &DeviceId) -> &[DiskHealth] {
        let health = self
            .leader
            .term
            .disks
            .health
            .get(id)
            .filter(|_| self.is_device_live(id));
        health.map_or(&[], Vec::as_slice)
    }
}

/// Truncates a string from a node, and replaces characters that could control an operator's terminal.
fn printable(text: &str) -> String {
    let fitting = text
        .char_indices()
        .take_while(|(at, c)| at + c.len_utf8() <= TEXT_BYTES_MAX);
    FreeText(&String::from_iter(fitting.map(|(_, c)| c))).to_line()
}
