//! Finds ejected members that are up but keep failing to rejoin their group, for example because a sector of their
//! index is unreadable. A holder does not report why it gave up on a joining member, so the leader counts how often
//! one leaves the joining set without being admitted.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::{DeviceId, GroupId};
use cairn_proto::time::Time;

use super::Observations;
use crate::state::State;

/// Number of failed attempts from which a member is taken as unable to rejoin. Fewer may be bad luck.
const FAILURES_MIN: u32 = 3;

/// One member's attempts to rejoin, while its device has been up without interruption.
#[derive(Clone, Copy, Debug)]
struct Attempts {
    first_at: Time,
    failures: u32,
    is_joining: bool,
}

/// The ejected members that have tried to rejoin, and were not admitted yet.
#[derive(Debug, Default)]
pub(super) struct Rejoins {
    attempts: BTreeMap<(GroupId, DeviceId), Attempts>,
    /// The members that must be replaced, as of the last healing round.
    pub(super) overdue: BTreeSet<(GroupId, DeviceId)>,
}

impl Observations {
    /// Records the attempts to rejoin the groups in `visited`, and finds the members that must be replaced.
    pub(super) fn review_rejoins(&mut self, state: &State, visited: &BTreeSet<GroupId>, now: Time) {
        let mut attempts = std::mem::take(&mut self.rejoins.attempts);
        for (id, _, group) in state.resolve(visited) {
            // Spares are left out: if the fault is the holder's, one would replace the other without end.
            for device in group.joining.iter().filter(|it| !group.rebuilding.contains(it)) {
                attempts.entry((id, *device)).or_insert(Attempts {
                    first_at: now,
                    failures: 0,
                    is_joining: true,
                });
            }
        }
        let mut overdue = BTreeSet::new();
        attempts.retain(|&(id, device), tried| {
            let Some(group) = state.groups().get(&id) else {
                return false;
            };
            let is_joining = group.joining.contains(&device);
            let is_outside = is_joining || group.stale.contains(&device);
            // Outages of devices and of paths have their own timeouts.
            if !is_outside
                || group.rebuilding.contains(&device)
                || !self.is_served(&device, now)
                || state.is_in_maintenance(&device)
                || self.is_unreachable(state, id, &device, now)
            {
                return false;
            }
            tried.failures += u32::from(tried.is_joining && !is_joining);
            tried.is_joining = is_joining;
            // A running attempt may succeed, however long it takes.
            if !is_joining
                && tried.failures >= FAILURES_MIN
                && now.saturating_since(tried.first_at) >= self.timeout
                && !group.rescue.contains(&device)
                && !self.may_have_needed_data(state, id, &device)
            {
                overdue.insert((id, device));
            }
            true
        });
        self.rejoins = Rejoins { attempts, overdue };
    }

    /// Whether the ejected member `device` may have data that group `id` lacks (rules FD7, FD9 and FD11).
    fn may_have_needed_data(&self, state: &State, id: GroupId, device: &DeviceId) -> bool {
        self.is_damage_reported(state, id, device)
            || self.may_repair(id, device)
            || self.open_wait(id, state).is_some()
            || state.may_be_newer(id, device)
            || state.may_have_late_writes(id, device)
    }

    /// Whether the ejected member `device` has failed repeatedly to rejoin group `id`, and is not trying now.
    pub(super) fn fails_to_rejoin(&self, id: GroupId, device: &DeviceId) -> bool {
        let tried = self.rejoins.attempts.get(&(id, *device));
        tried.is_some_and(|it| it.failures >= FAILURES_MIN && !it.is_joining)
    }
}
