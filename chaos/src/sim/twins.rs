//! Seeds in which a node's host is cloned, so that a second process (the twin) tries to register the same device (rules
//! W1 to W3).
//!
//! The leader can't distinguish a twin from a disk that has moved to another host, if the twin's copy is current and
//! the leader never saw both running. It may then admit the twin. The simulator ends such a twin without registering
//! it, because `sim::loss` already tests disks that move.

use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_meta::limits::NODE_SILENCE_MS;
use cairn_meta::state::cluster::twins::IdentityKind;
use cairn_meta::state::command::{DeviceRegistration, Logged, RegisterNode};
use cairn_meta::state::{Outcome, Refusal, State};
use cairn_proto::ids::CommitSeq;
use cairn_testkit::rng::Rng;

use super::actors::{Actor, address_of};
use super::faulting::Strike;
use super::options::Options;
use super::process::Process;
use super::world::World;
use crate::checker::history::Violation;

/// Virtual time in which the status must report a twin, once all other faults have ended.
const REPORT_BOUND: Duration = Duration::from_secs(60);
/// Time for which the original node is down while its twin keeps trying to register. It is longer than a leader
/// election plus the silence after which the leader lets a disk move to another node.
const DOWNTIME: Duration = Duration::from_secs(9);

/// The random choices that determine when a seed's twin starts, and how it differs from the original node.
struct Plan {
    start_after: Duration,
    /// Whether the twin starts only when the original is down. Its copy is outdated then.
    is_late: bool,
    is_outdated: bool,
    has_same_name: bool,
    has_same_address: bool,
    /// Whether the twin and the leader restart together with the original.
    restarts_all: bool,
}

impl Plan {
    fn of(options: &Options) -> Plan {
        let mut rng = Rng::stream(options.seed, "twin");
        let is_late = rng.permille(250);
        let has_same_name = rng.permille(700);
        Plan {
            start_after: rng.span(Duration::ZERO, options.faulty),
            is_late,
            is_outdated: is_late || rng.permille(300),
            has_same_name,
            has_same_address: has_same_name && !is_late && rng.permille(300),
            restarts_all: rng.permille(600),
        }
    }
}

/// Returns the promise that the leader has broken by admitting the twin's `registration`, if any. `silence` is the time
/// since this leader's last heartbeat that has listed the original disk.
pub(super) fn judge_admission(
    state: &State,
    registration: &RegisterNode,
    silence: Option<Duration>,
) -> Option<&'static str> {
    let copy = &registration.devices[0];
    let original = state.devices().get(&copy.id)?;
    let has_moved = original.addresses != copy.addresses;
    if silence.is_some_and(|silence| silence < Duration::from_millis(NODE_SILENCE_MS)) {
        Some("a running node keeps its device")
    } else if state.twins().iter().any(|twin| twin.kind == IdentityKind::Device) {
        Some("a known twin never gets the device")
    } else if has_moved && copy.commit_seq < original.commit_seq {
        Some("an outdated copy does not move a device")
    } else {
        None
    }
}

/// Applies a twin's `registration` to a copy of the metadata, and returns the refusal if the state machine rejects its
/// device. This is needed because the leader leaves some decisions to the state machine, such as for a disk that its
/// node reports as failed.
pub(super) fn check_registers(mut state: State, registration: &Logged) -> Result<(), Refusal> {
    match state.apply(registration)? {
        Outcome::Registered { devices, .. } => devices.into_iter().find_map(|it| it.refusal).map_or(Ok(()), Err),
        _ => Ok(()),
    }
}

impl World {
    /// Schedules the start of the twin among the other faults.
    pub(super) fn begin_twin(&mut self) {
        let plan = Plan::of(&self.options);
        if self.options.twins && !plan.is_late {
            self.later(plan.start_after, Strike::Twin);
        }
    }

    /// Clones the host of the node that `victim` returns, and starts the twin. Does nothing if the seed has already had
    /// its twin, or if the device is not registered.
    pub(super) fn start_twin(&mut self) -> Result<(), Violation> {
        let plan = Plan::of(&self.options);
        let id = self.setup.device(self.victim());
        let Some(state) = self.newest_state().filter(|_| self.setup.twin.is_none()) else {
            return Ok(());
        };
        let Some(device) = state.devices().get(&id) else {
            return Ok(());
        };
        // A recovery of the metadata may know the device before its node has registered.
        let Some(node) = state.nodes().get(&device.node) else {
            return Ok(());
        };
        let copy = DeviceRegistration {
            id,
            addresses: match plan.has_same_address {
                true => device.addresses.clone(),
                false => vec![address_of(Process::Twin)],
            },
            capacity_bytes: device.capacity_bytes,
            used_bytes: device.used_bytes,
            // A current copy reports a very high commit number, because a running clone makes commits of its own and
            // can overtake the original.
            commit_seq: CommitSeq(if plan.is_outdated { 0 } else { u32::MAX.into() }),
            cluster: state.cluster(),
            displace: false,
            confirms_lost_writes: false,
            is_unverified: false,
            known_commit: Default::default(),
        };
        let registration = RegisterNode {
            name: match plan.has_same_name {
                true => node.name.clone(),
                false => Process::Twin.to_string(),
            },
            run: node.run,
            domain: node.domain.clone(),
            version: node.version.clone(),
            feature_level: node.feature_level,
            devices: vec![copy],
        };
        self.setup.twin = Some(registration);
        *self.faulting.counts.entry("twin").or_default() += 1;
        self.start(Process::Twin)
    }

    /// Returns the node that has the device which the twin claims, or will claim. Disks may have been swapped.
    fn original(&self) -> u8 {
        let claimed = self.setup.twin.as_ref().map(|twin| &twin.devices[0].id);
        claimed.and_then(|id| self.setup.node_of(id)).unwrap_or(self.victim())
    }

    /// Kills the twin, and removes it so that it is never restarted.
    pub(super) fn end_twin(&mut self) {
        self.kill(Process::Twin, false);
        self.slots.remove(&Process::Twin);
    }

    /// Checks that the status reports the twin, and restarts the original while the twin keeps claiming its device.
    pub(super) fn outlast_twin(&mut self) -> Result<(), Violation> {
        if !self.options.twins {
            return Ok(());
        }
        let plan = Plan::of(&self.options);
        let original = Process::Node(self.original());
        if !plan.is_late {
            self.start_twin()?;
            let pause = Duration::from_secs(1);
            self.await_promise("a problem names a twin", REPORT_BOUND, pause, World::unreported_twin)?;
        }
        self.kill(original, false);
        self.start_twin()?;
        if plan.restarts_all {
            let restarts = |actor: &Actor| match actor {
                Actor::Meta(meta) => meta.is_leader(),
                other => matches!(other, Actor::Twin(_)),
            };
            let slots = self.slots.iter();
            let chosen = slots.filter(|(_, slot)| slot.actor.as_ref().is_some_and(restarts));
            for process in Vec::from_iter(chosen.map(|(process, _)| *process)) {
                self.kill(process, false);
                self.start(process)?;
            }
        }
        self.pass(DOWNTIME)?;
        self.end_twin();
        self.start(original)?;
        self.pass(DOWNTIME)?;
        self.complete()
    }

    fn unreported_twin(&self) -> Option<String> {
        let twin = self
            .setup
            .twin
            .as_ref()
            .filter(|_| self.slots.contains_key(&Process::Twin) && !self.setup.has_replaced_twin_device())?;
        let original = Process::Node(self.original());
        // If the original node is lost or offline, only the twin claims the device, so there is no conflict to report.
        if self.losses.holds(original) {
            return None;
        }
        let status = match self.leader_status() {
            Ok((_, status)) => status,
            Err(message) => return Some(message),
        };
        let addresses = [&address_of(original), &twin.devices[0].addresses[0]];
        let is_reported = status.problems.iter().any(|problem| {
            problem.code == ProblemCode::DuplicateIdentity.as_str()
                && addresses.iter().all(|address| problem.message.contains(*address))
        });
        (!is_reported).then(|| format!("the problems are {:?}", status.problems))
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::planted::Planted;

    use super::*;
    use crate::sim::late_replica::tests::written_cluster_with;

    #[test]
    fn copy_of_a_disk_that_has_left_its_running_node_counts_as_moved() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        let mut world = written_cluster_with(3, Planted::Nothing, |options| {
            options.rebuild_after = Duration::from_secs(600);
            while let Plan { is_outdated: true, .. }
            | Plan {
                has_same_name: true, ..
            } = Plan::of(options)
            {
                options.seed += 1;
            }
        })?;
        // The disk goes to a host that stays off, and its former node runs on with another disk.
        let receiver = world.victim();
        let former = (receiver + world.options.nodes - 1) % world.options.nodes;
        world.swap(former, Duration::from_secs(1));
        world.losses.away.insert(receiver);
        world.pass(Duration::from_secs(20))?;
        assert!(world.slots[&Process::Node(former)].actor.is_some());
        assert!(world.slots[&Process::Node(receiver)].actor.is_none());

        world.start_twin()?;
        assert!(world.slots.contains_key(&Process::Twin));
        world.pass(Duration::from_secs(20))?;
        assert!(!world.slots.contains_key(&Process::Twin), "the twin was not admitted");
        Ok(())
    }
}
