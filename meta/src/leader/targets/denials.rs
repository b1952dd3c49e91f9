//! Completes the denials that no holder confirms, by having a repair worker fence the holder (rule NV2).

use std::time::Duration;

use cairn_proto::ids::{Generation, GuestName, VolumeId};
use cairn_proto::replication::GroupPhase;
use cairn_proto::time::Time;

use crate::leader::{Context, Leader};
use crate::limits::{DENIAL_CONFIRMATION_MS, DENIALS_PER_COMMAND_MAX};
use crate::state::targets::AdvanceDenials;

/// The time by which the holder of `generation` must have confirmed the denial of the initiator `name`.
#[derive(Debug)]
pub(super) struct DenialTimer {
    name: GuestName,
    generation: Generation,
    deadline: Time,
}

impl Leader {
    /// Returns the command that advances pending denials, if any can advance.
    pub(in crate::leader) fn due_denials(&mut self, cx: &Context<'_>) -> Option<AdvanceDenials> {
        let mut timers = std::mem::take(&mut self.term.targets.denials);
        let mut command = AdvanceDenials::default();
        for &id in &cx.state.lookup().targets_with_denials {
            let target = &cx.state.targets()[&id];
            let Some((volume, first)) = cx.state.volumes().get(&id).zip(target.denied().next()) else {
                continue;
            };
            let generation = volume.generation;
            let running = timers
                .remove(&id)
                .filter(|it| it.generation == generation && target.initiator(it.name).is_some());
            let timer = running.unwrap_or(DenialTimer {
                name: first.name,
                generation,
                deadline: cx.now + Duration::from_millis(DENIAL_CONFIRMATION_MS),
            });
            if target.denied().any(|it| it.is_fenced_by(generation)) && self.has_sealed(id, generation) {
                command.sealed.push((id, generation));
            } else if !volume.is_held_for_guest() {
                self.term.observations.request_holder(id, cx.now);
            } else if cx.now >= timer.deadline && !volume.is_evicted() {
                command.overdue.push((id, generation));
            }
            self.term.targets.denials.insert(id, timer);
        }
        command.sealed.truncate(DENIALS_PER_COMMAND_MAX);
        command.overdue.truncate(DENIALS_PER_COMMAND_MAX);
        (command != AdvanceDenials::default()).then_some(command)
    }

    /// Returns whether the holder of `generation` has reported that all groups of volume `id` are sealed.
    pub(super) fn has_sealed(&self, id: VolumeId, generation: Generation) -> bool {
        self.term.observations.attachment(id).is_some_and(|report| {
            let mut phases = report.groups.values().map(|group| group.phase);
            report.generation == generation && !phases.any(|it| matches!(it, GroupPhase::Sealing | GroupPhase::Fenced))
        })
    }
}
