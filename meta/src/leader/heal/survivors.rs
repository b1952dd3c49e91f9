//! Remembers the survivors of an accepted loss that block their group by rejecting its comparison (rule FD21).
//!
//! Only a holder can report that. But a repair worker that makes no progress is withdrawn for minutes or hours, during
//! which the volume would look available, and the operator could not give up the survivor.

use std::time::Duration;

use cairn_proto::ids::{DeviceId, GroupId, VolumeId};
use cairn_proto::replication::GroupPhase;
use cairn_proto::time::Time;

use super::{AttachmentReport, Observations};
use crate::state::State;
use crate::state::nodes::space::Fullness;

/// Time after its grant by which a holder has reported a member that rejects its requests. It does so after 10 s of
/// rejections, so its first reports don't show that a survivor has recovered.
const REJECTION_REPORTED_WITHIN: Duration = Duration::from_secs(30);

/// Why a survivor rejects the comparison of its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rejection {
    /// Its device has no room for the blocks that only other survivors have.
    Full,
    /// Its device has room, so it probably can't read the replica.
    Unreadable,
}

fn needs_survivor(state: &State, id: GroupId, device: &DeviceId) -> bool {
    let group = state.groups().get(&id);
    group.is_some_and(|it| it.origin.must_compare_all && it.in_sync.contains(device))
}

fn is_full(state: &State, device: &DeviceId) -> bool {
    let known = state.devices().get(device);
    known.is_some_and(|it| it.fullness() == Fullness::Full)
}

impl Observations {
    /// Returns the survivors that have rejected the comparison which their group still needs, in the order of groups.
    pub(crate) fn rejecting_survivors(&self) -> impl Iterator<Item = (GroupId, DeviceId, Rejection)> {
        let all = self.rejecting_survivors.iter();
        all.map(|((id, device), (why, _))| (*id, *device, *why))
    }

    /// Updates the rejecting survivors of `volume` from its holder's `report`.
    pub(super) fn note_rejecting_survivors(
        &mut self,
        volume: VolumeId,
        report: &AttachmentReport,
        state: &State,
        now: Time,
    ) {
        let granted_at = self.grants.get(&volume).copied().unwrap_or(now);
        let has_tried = now.saturating_since(granted_at) >= REJECTION_REPORTED_WITHIN;
        for (&index, group) in &report.groups {
            let id = GroupId { volume, index };
            if !state.groups().get(&id).is_some_and(|it| it.origin.must_compare_all) {
                continue;
            }
            let is_served = group.phase == GroupPhase::Serving;
            for (device, member) in group.members.iter().filter(|(it, _)| needs_survivor(state, id, it)) {
                if member.refuses && !is_served {
                    let why = match is_full(state, device) {
                        true => Rejection::Full,
                        false => Rejection::Unreadable,
                    };
                    self.rejecting_survivors.insert((id, *device), (why, now));
                } else if is_served || (member.connected && has_tried) {
                    self.rejecting_survivors.remove(&(id, *device));
                }
            }
        }
    }

    /// Forgets the survivors that were compared or given up, have room again, or have been down since their rejection.
    /// The repair of their volumes may then be tried again at once.
    pub(super) fn follow_rejecting_survivors(&mut self, state: &State, now: Time) {
        let mut rejecting = std::mem::take(&mut self.rejecting_survivors);
        rejecting.retain(|(id, device), (why, at)| {
            let is_blocking = needs_survivor(state, *id, device)
                && (*why != Rejection::Full || is_full(state, device))
                && self.served_for(device, now) >= Some(now.saturating_since(*at));
            if !is_blocking {
                self.paused.remove(&id.volume);
            }
            is_blocking
        });
        self.rejecting_survivors = rejecting;
    }
}
