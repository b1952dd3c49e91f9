//! Lasting one-way partitions, and the promises about them (rules NP1 to NP5).
//!
//! Random faults end within seconds, which is too short for the leader to act on a failing network path. So some seeds
//! cut paths in a separate final phase, when the cluster is healthy and its guests are idle.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_meta::state::model::{DeviceState, Group};
use cairn_proto::ids::{GroupId, VolumeId};
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::actors::address_of;
use super::ending::Goal;
use super::options::{Ending, Options};
use super::process::Process;
use super::swarm::Feature;
use super::world::{SessionPhase, World};
use crate::checker::history::{Op, Violation};

/// Virtual time in which the health status must name a failing network path. It is long enough for a node to check each
/// of its paths once.
const REPORT_BOUND: Duration = Duration::from_secs(70);
/// Virtual time in which a replica must move off an unreachable node. The checks also watch for this long that no wrong
/// move happens. It includes `REBUILD_AFTER_MAX`.
const MOVE_BOUND: Duration = Duration::from_secs(90);
/// Virtual time in which the leader acts on a client's failing path: the client notices the failure, and then reports
/// it for 10 s.
const NOTICE_BOUND: Duration = Duration::from_secs(20);
/// Upper limit on the setting `rebuild-after` in these seeds, unless a faulty disk needs a longer one.
const REBUILD_AFTER_MAX: Duration = Duration::from_secs(10);
/// Virtual time in which a client replaces the connections that it has lost.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_secs(1);

/// The paths that a seed cuts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Partition {
    /// Between a client and one node of its volume.
    OneNode,
    /// Between a client, one node of its volume, and all nodes that could take that replica.
    NoSpare,
    /// Between a client and all nodes.
    ClientCutOff,
    /// Between the node that would repair a volume and all other nodes.
    NodeCutOff,
}

impl Partition {
    /// Returns the partition of a seed.
    pub(super) fn of(options: &Options) -> Option<Partition> {
        let kinds = [
            Partition::OneNode,
            Partition::NoSpare,
            Partition::ClientCutOff,
            Partition::NodeCutOff,
        ];
        let kind = *Rng::stream(options.seed, "partition").pick(&kinds);
        options.draw.has(Feature::LastingPartition).then_some(kind)
    }
}

impl Options {
    pub(super) fn use_lasting_partition(&mut self) {
        // Shorten `rebuild-after`, so that an unreachable replica moves within `MOVE_BOUND`.
        self.rebuild_after = self.rebuild_after.min(REBUILD_AFTER_MAX);
        // `NodeCutOff` tests the choice of a repair worker, and only a volume without a holder gets one.
        if Partition::of(self) == Some(Partition::NodeCutOff) && self.ending == Ending::Held {
            self.ending = Ending::Released;
        }
    }
}

/// The target of a partition: a healthy group, the idle client that holds it, and the member whose paths are cut.
struct Subject {
    group: GroupId,
    client: Process,
    node: u8,
    /// The nodes that could take the replica of `node`.
    spares: Vec<u8>,
    /// The direction of the cut: whether packets from the cut-off client or node are lost (true), or packets to it
    /// (false).
    is_outbound: bool,
}

/// The end of a partition that has cut a client off from several nodes.
pub(super) struct Healed {
    client: Process,
    at: Time,
    /// The volumes with a group of which the client lacked more than one replica.
    volumes: BTreeSet<VolumeId>,
}

impl World {
    /// Cuts the seed's partition, if it has one, checks the promises about it, and heals it.
    pub(super) fn check_partition(&mut self) -> Result<(), Violation> {
        let Some((kind, subject)) = Partition::of(&self.options).zip(self.partition_subject()) else {
            return Ok(());
        };
        *self.faulting.counts.entry("lasting-partition").or_default() += 1;
        self.note(format_args!("{kind:?}: {} and node-{}", subject.client, subject.node));
        match kind {
            Partition::OneNode => self.cut_one_node(&subject)?,
            Partition::NoSpare => self.cut_node_and_spares(&subject)?,
            Partition::ClientCutOff => self.cut_client_off(&subject)?,
            Partition::NodeCutOff => self.cut_node_off(&subject)?,
        }
        self.healed = self.healed_now(kind, &subject);
        self.net.heal(self.now());
        self.collect_network();
        for client in 0..self.options.clients {
            self.start(Process::Client(client))?;
        }
        self.read_everything()?;
        self.reach(Goal::Members)?;
        self.check_health()
    }

    /// Describes the partition that is about to heal, if it has cut its client off from several nodes.
    fn healed_now(&self, kind: Partition, subject: &Subject) -> Option<Healed> {
        let cut: Vec<u8> = match kind {
            Partition::NoSpare if !subject.spares.is_empty() => {
                subject.spares.iter().copied().chain([subject.node]).collect()
            }
            Partition::ClientCutOff => (0..self.options.nodes).collect(),
            Partition::NoSpare | Partition::OneNode | Partition::NodeCutOff => return None,
        };
        let state = self.newest_state()?;
        let mut volumes = BTreeSet::new();
        for (id, group) in state.groups().iter() {
            let members = group.in_sync.iter().filter_map(|it| self.setup.node_of(it));
            let reachable = members.filter(|it| !cut.contains(it)).count();
            if reachable + 1 < usize::from(state.volumes()[&id.volume].replicas) {
                volumes.insert(id.volume);
            }
        }
        Some(Healed {
            client: subject.client,
            at: self.now(),
            volumes,
        })
    }

    /// Whether `op`, which ended at `end`, may have waited for its client to reconnect to several replicas after the
    /// partition. The client can't know that the paths work again before its next attempt. `usual` is the time that
    /// the operation may take once the client is connected.
    pub(super) fn awaits_reconnect(&self, op: &Op, end: Time, usual: Duration) -> bool {
        self.healed.as_ref().is_some_and(|healed| {
            let line = self.history.line_of(op.volume);
            Process::Client(self.sessions[op.session as usize].client) == healed.client
                && healed.volumes.iter().any(|id| line.contains(id))
                && healed.at <= op.called.1
                && end <= healed.at + RECONNECT_DELAY + usual
        })
    }

    fn partition_subject(&self) -> Option<Subject> {
        let state = self.newest_state()?;
        // Skip clusters that have a volume with one replica: that replica can't be rebuilt from another, and only its
        // own node can repair it.
        let is_healthy = state.unhealthy_groups().is_empty() && state.volumes().values().all(|it| it.replicas > 1);
        let is_sound = |node: u8| {
            let device = state.devices().get(&self.setup.device(node));
            self.may_hold(state, node) && device.is_some_and(|it| it.state == DeviceState::Active && !it.lost_writes)
        };
        if !is_healthy || !(0..self.options.nodes).all(is_sound) || !self.setup.full_nodes().is_empty() {
            return None;
        }
        let (id, client) = self.sessions.iter().find_map(|session| {
            let id = self.volumes[session.volume].created.id;
            let volume = state.volumes().get(&id)?;
            // An evicted guest keeps its generation until a repair worker fences it. Its client then has no paths.
            let is_evicted = volume.history.evicted == Some(volume.guests.turn);
            let holds = session.generation == Some(volume.generation) && !is_evicted;
            (holds && session.phase == SessionPhase::Open).then_some((id, session.client))
        })?;
        let (index, group) = state.groups_of(id).next()?;
        let first = group.in_sync.iter().min_by_key(|it| state.devices()[*it].node)?;
        let node = self.setup.node_of(first)?;
        let members = Vec::from_iter(group.in_sync.iter().filter_map(|it| self.setup.node_of(it)));
        let taken = BTreeSet::from_iter(members.iter().filter(|it| **it != node).map(|it| self.domain(*it)));
        let spares = (0..self.options.nodes).filter(|it| !members.contains(it) && !taken.contains(&self.domain(*it)));
        Some(Subject {
            group: GroupId { volume: id, index },
            client: Process::Client(client),
            node,
            spares: spares.collect(),
            is_outbound: Rng::stream(self.options.seed, "direction").permille(500),
        })
    }

    fn cut_path(&mut self, subject: &Subject, near: Process, node: u8) {
        let far = Process::Node(node);
        let (from, to) = if subject.is_outbound { (near, far) } else { (far, near) };
        let now = self.now();
        self.net.block(now, from, to, true);
    }

    fn move_bound(&self) -> Duration {
        MOVE_BOUND + self.options.rebuild_after.saturating_sub(REBUILD_AFTER_MAX)
    }

    fn group_of(&self, subject: &Subject) -> Group {
        self.newest_state().expect("all servers run").groups()[&subject.group].clone()
    }

    fn is_listed(&self, subject: &Subject) -> bool {
        let device = self.setup.device(subject.node);
        self.group_of(subject).listed_devices().any(|it| *it == device)
    }

    /// Runs the simulation until `is_done` holds, for at most `bound`. Returns whether it holds.
    fn pass_until(&mut self, bound: Duration, is_done: impl Fn(&World) -> bool) -> Result<bool, Violation> {
        let end = self.now() + bound;
        while !is_done(self) && self.now() < end {
            self.pass(POLL)?;
        }
        Ok(is_done(self))
    }

    /// Waits until the health status reports a failing path between the process named `near` and the node `far`, with
    /// the address of `far`. Fails after `REPORT_BOUND`.
    fn await_path_problem(&mut self, near: &str, far: u8) -> Result<(), Violation> {
        let far = Process::Node(far);
        let names = [near.to_string(), format!("`{far}`"), address_of(far)];
        let problems = |world: &World| world.leader_status().map(|(_, it)| it.problems).unwrap_or_default();
        let is_reported = |world: &World| {
            problems(world).iter().any(|it| {
                it.code == ProblemCode::PathFailing.as_str() && names.iter().all(|name| it.message.contains(name))
            })
        };
        if self.pass_until(REPORT_BOUND, is_reported)? {
            return Ok(());
        }
        let message = format!("no problem names {names:?}: {:?}", problems(self));
        Err(self.broken("health names both ends of a failing path", message))
    }

    fn cut_one_node(&mut self, subject: &Subject) -> Result<(), Violation> {
        self.cut_path(subject, subject.client, subject.node);
        self.await_path_problem(&subject.client.to_string(), subject.node)?;
        let replicas = self
            .newest_state()
            .map(|it| usize::from(it.volumes()[&subject.group.volume].replicas));
        let has_moved = |world: &World| {
            let members = world.group_of(subject).in_sync;
            Some(members.len()) == replicas && !members.contains(&world.setup.device(subject.node))
        };
        if subject.spares.is_empty() || self.pass_until(self.move_bound(), has_moved)? {
            return Ok(());
        }
        let message = format!("node-{} is cut off from {:?}", subject.node, self.group_of(subject));
        Err(self.broken("a replica that its client can't reach moves", message))
    }

    fn cut_node_and_spares(&mut self, subject: &Subject) -> Result<(), Violation> {
        for node in subject.spares.iter().chain([&subject.node]) {
            self.cut_path(subject, subject.client, *node);
        }
        if !self.pass_until(self.move_bound(), |world| !world.is_listed(subject))? {
            return Ok(());
        }
        if self.pass_until(self.move_bound(), |world| world.is_listed(subject))? {
            let message = format!("node-{} is back in {:?}", subject.node, self.group_of(subject));
            return Err(self.broken("no replica moves to a device that its client can't reach", message));
        }
        Ok(())
    }

    fn cut_client_off(&mut self, subject: &Subject) -> Result<(), Violation> {
        // Reset the client's connections first, so that all of them test their paths at the same time. Otherwise one
        // path could fail before the others, and the leader would rightly move that replica.
        self.net.reset_all_of(self.now(), subject.client);
        self.collect_network();
        self.pass(RECONNECT_DELAY)?;
        for node in 0..self.options.nodes {
            self.cut_path(subject, subject.client, node);
        }
        self.check_no_replica_moves(subject)
    }

    /// Checks that the group of `subject` gets no new device, after its client has just been cut off. The leader learns
    /// of that only after `NOTICE_BOUND`, and until then it may still choose the target of a balancing move (rules NP1
    /// and NP2). That target must never take the place of a member.
    fn check_no_replica_moves(&mut self, subject: &Subject) -> Result<(), Violation> {
        let listed = |world: &World| BTreeSet::from_iter(world.group_of(subject).listed_devices().copied());
        let before = listed(self);
        let mut allowed = before.clone();
        let cut_at = self.now();
        while self.now() < cut_at + self.move_bound() {
            self.pass(POLL)?;
            if self.now() <= cut_at + NOTICE_BOUND {
                allowed.extend(self.group_of(subject).optional_move().map(|it| it.to));
            }
            let has_moved = self.group_of(subject).in_sync.iter().any(|it| !before.contains(it));
            if has_moved || !listed(self).is_subset(&allowed) {
                let message = format!("{before:?} has become {:?}", self.group_of(subject));
                return Err(self.broken("a client that is cut off moves no replica", message));
            }
        }
        Ok(())
    }

    fn cut_node_off(&mut self, subject: &Subject) -> Result<(), Violation> {
        let others = Vec::from_iter((0..self.options.nodes).filter(|it| *it != subject.node));
        for node in &others {
            self.cut_path(subject, Process::RepairWorker(subject.node), *node);
            self.cut_path(subject, Process::Node(subject.node), *node);
        }

        self.await_path_problem(&format!("`{}`", Process::Node(subject.node)), others[0])?;
        // Rule NP5 applies only once the node has checked all its paths. That takes longer than the short `dead-after`
        // of seeds with block devices, so wait for it.
        if self.options.devices {
            self.pass(REPORT_BOUND)?;
        }
        // Kill all clients, so that their volumes need a repair worker. The leader must choose a node that is not cut
        // off.
        for client in 0..self.options.clients {
            self.kill(Process::Client(client), false);
        }
        self.reach(Goal::Settled)
    }
}

#[cfg(test)]
mod tests {
    use cairn_meta::state::command::{EvictVolume, VolumeRef};
    use cairn_proto::planted::Planted;

    use super::*;
    use crate::sim::late_replica::tests::written_cluster;

    #[test]
    fn partition_spares_a_client_whose_guest_is_evicted_but_not_yet_fenced() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        let mut world = written_cluster(3, Planted::Nothing)?;
        world.read_everything()?;
        let id = world
            .partition_subject()
            .expect("the reader holds the volume")
            .group
            .volume;
        let record = |world: &World| world.newest_state().unwrap().volumes()[&id].clone();
        let before = record(&world);
        let (volume, turn) = (VolumeRef::Id(id), before.guests.turn);
        world.try_command(EvictVolume { volume, turn }.into())?;
        world.collect_network();
        assert!(world.run_until(POLL, |world| record(world).history.evicted.is_some())?);
        assert_eq!(record(&world).generation, before.generation);
        assert!(world.partition_subject().is_none());
        Ok(())
    }
}
