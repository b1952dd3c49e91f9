//! Detects rebuilds and moves that make no progress, whatever the cause.

use std::time::Duration;

use cairn_proto::ids::{DeviceId, GroupId};
use cairn_proto::time::Time;

use super::Observations;
use crate::limits::{HOLDER_SILENCE_MS, REPAIR_STUCK_MS};
use crate::state::State;

impl Observations {
    /// Returns the device that should receive a replica of group `id`, if it is up and the copy has stalled. A copy
    /// that waits for its turn, or for a device that is down, has not stalled.
    pub(crate) fn stalled_copy(&self, state: &State, id: GroupId, now: Time) -> Option<DeviceId> {
        let group = state.groups().get(&id)?;
        let volume = &state.volumes()[&id.volume];
        let target = group.rebuilding.iter().find(|it| self.served_for(it, now).is_some())?;
        let sources = group.in_sync.iter().filter(|it| self.is_served(it, now));
        if sources.count() < group.seal_quorum(volume) {
            return None;
        }
        // Each new attempt changes the holder's report, which looks like progress below.
        if let Some(failing) = group.rebuilding.iter().find(|it| self.has_failure_streak(id, it, now)) {
            return Some(*failing);
        }
        // The repair worker of a stalled copy is withdrawn for a while, and nothing reports meanwhile.
        let is_paused = self.paused.get(&id.volume).is_some_and(|(until, _)| *until > now);
        if is_paused && !volume.is_held_for_guest() {
            return Some(*target);
        }
        let known = self.attachments.get(&id.volume).filter(|_| volume.holder.is_some())?;
        // An older report may have been unchanged for long before the copy was ordered.
        let is_current = known.report.groups.get(&id.index)?.epoch == group.epoch
            && now.saturating_since(known.last_seen) < Duration::from_millis(HOLDER_SILENCE_MS);
        let (progress_at, is_comparing) = self.progress(id.volume)?;
        let bound_ms = if is_comparing {
            REPAIR_STUCK_MS.1
        } else {
            REPAIR_STUCK_MS.0
        };
        let has_stalled = known.last_seen.saturating_since(progress_at) >= Duration::from_millis(bound_ms);
        (is_current && has_stalled).then_some(*target)
    }
}
