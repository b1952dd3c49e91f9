//! Finds ejected members and spares that are up but keep failing to join their group, for example because a sector of
//! their index is unreadable. A holder does not report why it gave up on a joining member, so the leader counts how
//! often one leaves the joining set without being admitted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::ids::{DeviceId, GroupId};
use cairn_proto::time::Time;

use super::Observations;
use crate::limits::REPAIR_STUCK_MS;
use crate::state::State;

/// Number of failed attempts from which a member is taken as unable to rejoin. Fewer may be bad luck.
const FAILURES_MIN: u32 = 3;
/// The factor by which each further spare of a rebuild may fail more often than the one that it has replaced. The fault
/// may be the holder's, and each replacement starts the copy over.
const FAILURES_GROWTH: u32 = 4;
/// An attempt that lasts this long has made progress. A streak of shorter ones that lasts this long is a stall.
const STALL_BOUND: Duration = Duration::from_millis(REPAIR_STUCK_MS.0);

/// One member's attempts to rejoin, while its device has been up without interruption.
#[derive(Clone, Copy, Debug)]
struct Attempts {
    first_at: Time,
    failures: u32,
    /// Time of the failure since which all attempts have been short.
    failing_since: Option<Time>,
    /// Start of the running attempt.
    joining_since: Option<Time>,
}

impl Attempts {
    /// Records whether the member is in the joining set `now`.
    fn follow(&mut self, is_joining: bool, now: Time) {
        if self
            .joining_since
            .is_some_and(|it| now.saturating_since(it) >= STALL_BOUND)
        {
            self.failing_since = None;
        }
        if is_joining {
            self.joining_since.get_or_insert(now);
        } else if self.joining_since.take().is_some() {
            self.failures += 1;
            self.failing_since.get_or_insert(now);
        }
    }
}

/// The ejected members and spares that have tried to join, and were not admitted yet.
#[derive(Debug, Default)]
pub(super) struct Rejoins {
    attempts: BTreeMap<(GroupId, DeviceId), Attempts>,
    /// The members that must be replaced, as of the last healing round.
    pub(super) overdue: BTreeSet<(GroupId, DeviceId)>,
    /// For each group that is being rebuilt, the number of devices that this rebuild has given up for their failures.
    replaced: BTreeMap<GroupId, u32>,
}

impl Observations {
    /// Records the attempts to rejoin the groups in `visited`, and finds the members that must be replaced.
    pub(super) fn review_rejoins(&mut self, state: &State, visited: &BTreeSet<GroupId>, now: Time) {
        let mut attempts = std::mem::take(&mut self.rejoins.attempts);
        let mut replaced = std::mem::take(&mut self.rejoins.replaced);
        for (id, device) in &self.rejoins.overdue {
            let group = state.groups().get(id);
            if group.is_some_and(|it| it.listed_devices().all(|listed| listed != device)) {
                *replaced.entry(*id).or_default() += 1;
            }
        }
        replaced.retain(|id, _| state.groups().get(id).is_some_and(|it| !it.rebuilding.is_empty()));
        for (id, _, group) in state.resolve(visited) {
            for device in &group.joining {
                attempts.entry((id, *device)).or_insert(Attempts {
                    first_at: now,
                    failures: 0,
                    failing_since: None,
                    joining_since: Some(now),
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
                || !self.is_served(&device, now)
                || state.is_in_maintenance(&device)
                || self.is_unreachable(state, id, &device, now)
            {
                return false;
            }
            tried.follow(is_joining, now);
            let growth = FAILURES_GROWTH.saturating_pow(replaced.get(&id).copied().unwrap_or(0));
            // A running attempt may succeed, however long it takes.
            if !is_joining
                && tried.failures >= FAILURES_MIN.saturating_mul(growth)
                && now.saturating_since(tried.first_at) >= self.timeout
                && !group.rescue.contains(&device)
                && !self.may_have_needed_data(state, id, &device)
            {
                overdue.insert((id, device));
            }
            true
        });
        self.rejoins = Rejoins {
            attempts,
            overdue,
            replaced,
        };
    }

    /// Whether the ejected member `device` may have data that group `id` lacks (rules FD7, FD9 and FD11).
    fn may_have_needed_data(&self, state: &State, id: GroupId, device: &DeviceId) -> bool {
        self.is_damage_reported(state, id, device)
            || self.may_repair(id, device)
            || self.open_wait(id, state).is_some()
            || state.may_be_newer(id, device)
            || state.may_have_late_writes(id, device)
    }

    /// Whether each attempt of `device` to join group `id` has failed quickly, for at least a minute.
    pub(super) fn has_failure_streak(&self, id: GroupId, device: &DeviceId, now: Time) -> bool {
        let tried = self.rejoins.attempts.get(&(id, *device));
        let since = tried
            .filter(|it| it.failures >= FAILURES_MIN)
            .and_then(|it| it.failing_since);
        since.is_some_and(|it| now.saturating_since(it) >= STALL_BOUND)
    }

    /// Whether `device` has failed repeatedly to join group `id`, and is not trying now.
    pub(super) fn fails_to_rejoin(&self, id: GroupId, device: &DeviceId) -> bool {
        let tried = self.rejoins.attempts.get(&(id, *device));
        tried.is_some_and(|it| it.failures >= FAILURES_MIN && it.joining_since.is_none())
    }
}
