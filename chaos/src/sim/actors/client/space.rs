//! Checks that an operation fails for lack of space only if its guest can see `ENOSPC`, and only after the leader has
//! ruled out making room, or has been unable to promise any for a long time.

use std::collections::{BTreeMap, BTreeSet};

use cairn_client::core::api::VolumeHandle;
use cairn_client::volume::api::{OpId, VolumeError, VolumeReply};
use cairn_client::volume::limits::SPACE_DOUBT_MAX;
use cairn_proto::replication::Room;
use cairn_proto::time::Time;

#[derive(Default)]
pub(super) struct SpaceChecker {
    /// The sessions whose guests would see a lack of space as a generic I/O error.
    pub(super) hiding: BTreeSet<VolumeHandle>,
    submitted_at: BTreeMap<(VolumeHandle, u64), Time>,
    /// For each handle, the last time at which the leader reported that it can't free space for one of the volume's
    /// groups.
    exhausted_at: BTreeMap<VolumeHandle, Time>,
}

impl SpaceChecker {
    pub(super) fn note_submitted(&mut self, now: Time, volume: VolumeHandle, op: OpId) {
        self.submitted_at.insert((volume, op.0), now);
    }

    pub(super) fn note_forecast(&mut self, now: Time, volume: VolumeHandle, groups: Vec<Room>) -> Vec<Room> {
        if groups.contains(&Room::Exhausted) {
            self.exhausted_at.insert(volume, now);
        }
        groups
    }

    /// Returns a description of the violation if the operation has failed for lack of space when it should have waited.
    pub(super) fn check_reply(
        &mut self,
        now: Time,
        volume: VolumeHandle,
        op: OpId,
        result: &Result<VolumeReply, VolumeError>,
    ) -> Option<String> {
        let since = self.submitted_at.remove(&(volume, op.0))?;
        let exhausted_at = self.exhausted_at.get(&volume);
        let fault = if !matches!(result, Err(VolumeError::NoSpace)) {
            return None;
        } else if self.hiding.contains(&volume) {
            "its guest cannot see ENOSPC"
        } else if now < since + SPACE_DOUBT_MAX && exhausted_at.is_none_or(|at| *at < since) {
            "the leader has not ruled out making room"
        } else {
            return None;
        };
        Some(format!(
            "{op:?} of {volume:?} has failed for lack of space, but {fault}"
        ))
    }
}
