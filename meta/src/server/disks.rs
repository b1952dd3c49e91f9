//! What the leader hears of the disks behind devices, and which slots an operator wants lit.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::FreeText;
use cairn_api::internal;
use cairn_proto::ids::{DeviceId, NodeId};
use cairn_proto::time::Time;

use crate::limits::{HARDWARE_NOTES_MAX, LOCATE_MS, TEXT_BYTES_MAX};
use crate::state::State;
use crate::state::command::{Command, NoteHardware};
use crate::state::nodes::Hardware;

/// Both maps have only registered devices.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    /// Descriptions that the state lacks. If their proposal is lost, the next heartbeat brings them again.
    news: BTreeMap<DeviceId, Hardware>,
    /// Until when a slot shall be lit, and the answer of its node.
    lights: BTreeMap<DeviceId, (Time, Option<internal::SlotLight>)>,
}

impl Disks {
    /// The node of a device has described its disk.
    pub(crate) fn heard(&mut self, state: &State, id: DeviceId, said: Option<&internal::Hardware>) {
        let Some(said) = said else { return };
        let hardware = Hardware {
            path: printable(&said.path),
            by_id: printable(&said.by_id),
            model: printable(&said.model),
            serial: printable(&said.serial),
            medium: printable(&said.medium),
            size_bytes: said.size_bytes,
            iops: said.iops,
        };
        if state.device(&id).is_ok_and(|known| known.life.hardware != hardware) {
            self.news.insert(id, hardware);
        }
    }

    /// What the leader should write down now.
    pub(crate) fn due(&mut self) -> Option<Command> {
        let devices: BTreeMap<_, _> = std::iter::from_fn(|| self.news.pop_first())
            .take(HARDWARE_NOTES_MAX)
            .collect();
        (!devices.is_empty()).then(|| NoteHardware { devices }.into())
    }

    /// An operator switches a light. Returns the node's answer, once there is one.
    pub(crate) fn switch(&mut self, id: DeviceId, on: bool, now: Time) -> Option<internal::SlotLight> {
        let answer = self.lights.remove(&id).and_then(|(_, answer)| answer);
        // A failure is told once, so the next command tries again.
        if on && answer.as_ref().is_none_or(|answer| answer.trouble.is_empty()) {
            self.lights
                .insert(id, (now + Duration::from_millis(LOCATE_MS), answer.clone()));
        }
        answer.filter(|_| on)
    }

    /// Takes the answers of a node, and returns the devices whose slots it shall light.
    pub(crate) fn lights_of(
        &mut self,
        state: &State,
        node: NodeId,
        said: &[internal::SlotLight],
        now: Time,
    ) -> Vec<internal::DeviceId> {
        self.lights.retain(|_, (until, _)| *until > now);
        let is_own = |id: &DeviceId| state.device(id).is_ok_and(|device| device.node == node);
        let mut wanted = Vec::new();
        for (id, (_, answer)) in self.lights.iter_mut().filter(|(id, _)| is_own(id)) {
            let device = Some(internal::DeviceId::from(*id));
            let trouble = said
                .iter()
                .find(|light| light.device == device)
                .map(|light| printable(&light.trouble));
            *answer = trouble.map(|trouble| internal::SlotLight { device, trouble });
            wanted.push((*id).into());
        }
        wanted
    }
}

/// Bounds a text from a node, and replaces the characters that could control an operator's terminal.
fn printable(text: &str) -> String {
    let fitting = text
        .char_indices()
        .take_while(|(at, c)| at + c.len_utf8() <= TEXT_BYTES_MAX);
    FreeText(&String::from_iter(fitting.map(|(_, c)| c))).to_line()
}
