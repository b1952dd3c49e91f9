//! Simulates the operator who runs `cairn volume adopt --accept-loss` when a group waits for data that no device can
//! supply any more (rule FD8), or for a survivor of an earlier loss that has been destroyed since (rule FD21).
//!
//! An accepted loss excuses no stale read: the history is checked as in any other seed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_meta::state::command::AbandonReplicas;
use cairn_meta::state::events::EventDetails;
use cairn_meta::state::replicas::waits::{WaitEnd, WaitKind};
use cairn_proto::ids::{DeviceId, DeviceUuid, VolumeId};
use cairn_proto::time::Time;

use super::actors::{Actor, Input, operator};
use super::excuses::{LATE_WRITES_DISMISSED, OPERATOR_NEEDED, SURVIVOR_DESTROYED};
use super::process::Process;
use super::world::World;
use crate::checker::history::Violation;

/// Interval at which the operator looks for groups that wait for a device.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The operator's knowledge of the groups that wait for a device.
#[derive(Default)]
pub(super) struct Waits {
    next_poll: Time,
    /// The volumes for which the leader has ever reported that a group waits for a device.
    pub(super) volumes: BTreeSet<VolumeId>,
}

impl World {
    /// Lets the operator accept the losses that a faulty disk has caused, and dismiss the reports of discarded writes
    /// that a node has saved to files (rule FD11). Any other wait must end without an operator, or the seed fails.
    pub(super) fn accept_losses(&mut self) -> Result<(), Violation> {
        let now = self.now();
        if now < self.waits.next_poll {
            return Ok(());
        }
        self.waits.next_poll = now + POLL_INTERVAL;
        let has_lost_commits = self.disks.iter().any(|disk| disk.may_have_lost_commits);
        let mut servers = self.slots.range(..Process::OldMeta(0));
        let of_leader = servers.find_map(|(_, slot)| match &slot.actor {
            Some(Actor::Meta(meta)) if meta.is_leader() => {
                Some(meta.acceptable_losses(slot.clock.local(now), slot.clock.unix_ms(now), has_lost_commits))
            }
            _ => None,
        });
        for mut command in of_leader.unwrap_or_default() {
            if !command.waits.is_empty() {
                self.waits.volumes.insert(command.volume);
            }
            command.waits.retain(|wait| has_lost_commits && self.is_futile(wait));
            let accepts = self.excused.by(OPERATOR_NEEDED, !command.waits.is_empty());
            if self.excused.by(LATE_WRITES_DISMISSED, !command.late_writes.is_empty()) || accepts {
                self.note(format_args!("the operator accepts a loss: {command:?}"));
                let request = operator::OperatorRequest::Try(Box::new(command.into()));
                self.deliver(Process::Operator, Input::Operator(request))?;
            }
        }
        self.give_up_destroyed_survivors()
    }

    /// Lets the operator declare the destroyed survivors lost (rule FD19). The metadata servers refuse that until they
    /// have noticed the loss, so each poll repeats the request.
    fn give_up_destroyed_survivors(&mut self) -> Result<(), Violation> {
        for (volume, lost) in self.destroyed_survivors() {
            self.excused.by(SURVIVOR_DESTROYED, true);
            let command = AbandonReplicas {
                volume,
                lost: Vec::from_iter(lost),
                rejecting: Vec::new(),
            };
            self.note(format_args!("the operator declares survivors lost: {command:?}"));
            self.devices.note_evicted(volume);
            let request = operator::OperatorRequest::Try(Box::new(command.into()));
            self.deliver(Process::Operator, Input::Operator(request))?;
        }
        Ok(())
    }

    /// Returns the destroyed members of each volume's groups that need all their members for a comparison, and have one
    /// left. Leaves out the volumes with a group that is [beyond help](Self::beyond_help), whose remaining members may
    /// lack writes. Empty while a metadata server is down.
    fn destroyed_survivors(&self) -> BTreeMap<VolumeId, BTreeSet<DeviceUuid>> {
        let mut destroyed: BTreeMap<VolumeId, BTreeSet<DeviceUuid>> = BTreeMap::new();
        for (id, group) in self.newest_groups().unwrap_or_default() {
            if !group.origin.must_compare_all || group.in_sync.iter().all(|member| self.is_destroyed(member)) {
                continue;
            }
            for member in group.in_sync.iter().filter(|member| self.is_destroyed(member)) {
                destroyed.entry(id.volume).or_default().insert(member.uuid);
            }
        }
        if !destroyed.is_empty() {
            for group in self.beyond_help().keys() {
                destroyed.remove(&group.volume);
            }
        }
        destroyed
    }

    /// Whether `device` was wiped or replaced, or is in a node that never returns.
    fn is_destroyed(&self, device: &DeviceId) -> bool {
        let node = self.setup.node_of(device);
        node.is_none_or(|node| self.losses.gone.contains(&node))
    }

    /// Whether `wait` is for lost commits, so that only an operator can end it, and each device that it waits for is
    /// gone, may have lost commits itself, or is still receiving its copy and so can't take over.
    fn is_futile(&self, wait: &WaitEnd) -> bool {
        let is_gone_or_faulty = |device: &DeviceId| {
            let is_faulty = |node: u8| self.disks[usize::from(node)].may_have_lost_commits;
            self.is_destroyed(device) || self.setup.node_of(device).is_some_and(is_faulty)
        };
        let group = self.newest_state().and_then(|state| state.groups().get(&wait.group));
        let group = group.filter(|it| matches!(&it.in_sync[..], [only] if is_gone_or_faulty(only)));
        let is_joining = |device| group.is_some_and(|it| it.joining.contains(device));
        let mut awaited = wait.subject.awaited.iter();
        wait.subject.kind == WaitKind::LostCommits && awaited.all(|it| is_gone_or_faulty(it) || is_joining(it))
    }

    /// Whether the leader has logged an event about `volume` that `is_wanted` accepts.
    pub(super) fn has_event(&self, volume: VolumeId, is_wanted: impl Fn(&EventDetails) -> bool) -> bool {
        let mut events = self.newest_state().into_iter().flat_map(|state| state.events());
        events.any(|(_, event)| event.volume == Some(volume) && is_wanted(&event.details))
    }

    /// Whether a wait of `volume` for a missing device has timed out.
    pub(super) fn has_wait_timed_out(&self, volume: VolumeId) -> bool {
        self.has_event(volume, |it| matches!(it, EventDetails::WaitTimedOut { .. }))
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::planted::Planted;

    use super::*;
    use crate::sim::late_replica::tests::written_cluster;
    use crate::sim::operations::id_of;

    #[test]
    fn operator_ends_the_wait_for_the_destination_of_an_only_replica_that_has_lost_commits() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        let mut world = written_cluster(1, Planted::Nothing)?;
        let group = world.group_at(0, world.options.volumes[0].regions[0].0);
        let [member] = world.in_sync_nodes(group).unwrap().try_into().unwrap();
        let image = world.disks[usize::from(member)].device.clone();
        // Reads attach the volume, so the disk later loses commits, but no write of a guest.
        world.read_everything()?;
        world.end_sessions()?;
        world.pass(Duration::from_secs(10))?;

        world.drain(id_of(world.newest_state().unwrap(), member).unwrap(), true)?;
        let is_moving = |world: &mut World| !world.newest_groups().unwrap()[&group].joining.is_empty();
        assert!(world.run_until(Duration::from_secs(120), is_moving)?);
        world.kill(Process::Node(member), true);
        let now = world.now();
        world.disks[usize::from(member)].revert(now, image);
        world.start(Process::Node(member))?;

        world.read_everything()?;
        assert!(world.has_event(group.volume, |it| matches!(it, EventDetails::LossAccepted { .. })));
        assert!(world.errors.is_empty(), "{:?}", world.errors);
        Ok(())
    }
}
