//! Faults in which a device is lost permanently, or returns empty, in another node, or after its replicas were rebuilt.
//! The volume's holder or a repair worker must rebuild the lost replicas wherever there is free space.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_meta::limits::NODE_SILENCE_MS;
use cairn_meta::state::State;
use cairn_meta::state::model::Group;
use cairn_proto::ids::{GroupId, VolumeId};
use cairn_proto::time::Time;

use super::faulting::Strike;
use super::nemesis::FaultKind;
use super::options::Options;
use super::process::Process;
use super::world::{SessionPhase, World};

/// Time that the cluster gets to notice the loss of a device. Meanwhile `must_wait` suppresses the faults that could
/// get another member ejected, unless the seed has `Options::race`.
const NOTICED_AFTER: Duration = Duration::from_secs(8);

/// Interval at which `race` polls for an ejection in progress, in order to lose a device at that moment.
const RACE_LOOK: Duration = Duration::from_millis(5);
/// Maximum number of times that `race` polls again before it gives the loss up.
const RACE_LOOKS_MAX: u32 = 2000;

/// The nodes that are down and are not restarted when all other faults are healed.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The nodes that are lost permanently.
    pub(super) gone: BTreeSet<u8>,
    /// The nodes that are kept offline for a long time, and return later.
    pub(super) away: BTreeSet<u8>,
    /// The nodes that the operator has not added to the cluster yet. Some are never added.
    pub(super) to_come: BTreeSet<u8>,
    /// The time by which the cluster is assumed to have noticed the last loss of a device.
    noticed_at: Time,
}

impl Losses {
    /// Returns the state at the start of a simulation: no node is lost, and the late nodes are still to be added.
    pub(super) fn new(options: &Options) -> Losses {
        Losses {
            to_come: (options.nodes.saturating_sub(options.late_nodes)..options.nodes).collect(),
            ..Losses::default()
        }
    }

    /// Whether `process` must stay down, because its node is lost, is kept offline, or has not been added yet.
    pub(super) fn holds(&self, process: Process) -> bool {
        match process {
            Process::Node(node) | Process::RepairWorker(node) => [&self.gone, &self.away, &self.to_come]
                .iter()
                .any(|held| held.contains(&node)),
            _ => false,
        }
    }
}

impl World {
    /// Injects the loss `kind` on a random node, if every group can survive it. With `Options::race`, often delays the
    /// loss until another member is being ejected. Returns whether the loss was injected or scheduled.
    pub(super) fn lose(&mut self, kind: FaultKind) -> bool {
        let node = self.faulting.rng.index(self.disks.len()) as u8;
        if self.options.race && self.faulting.rng.permille(600) {
            return self.begin_race(kind, node);
        }
        self.lose_now(kind, node)
    }

    fn lost_with(&self, kind: FaultKind, node: u8) -> Vec<u8> {
        let same_rack = |other: &u8| self.setup.rack(*other) == self.setup.rack(node);
        match kind {
            FaultKind::DomainGone => (0..self.options.nodes).filter(same_rack).collect(),
            _ => vec![node],
        }
    }

    /// Kills another node for some seconds, so that it is ejected, and schedules the loss of `node` for the moment of
    /// that ejection. Returns false, and does nothing, if a group could not survive the loss.
    fn begin_race(&mut self, kind: FaultKind, node: u8) -> bool {
        let nodes = self.lost_with(kind, node);
        if !self.can_lose(kind, &nodes) {
            return false;
        }
        let others = (0..self.options.nodes)
            .filter(|other| !nodes.contains(other) && !self.losses.holds(Process::Node(*other)))
            .collect::<Vec<u8>>();
        let other = Process::Node(*self.faulting.rng.pick(&others));
        self.note(format_args!(
            "{other} goes away, and when it is ejected, {}: node {node}",
            kind.name()
        ));
        self.kill(other, false);
        let away = self.faulting.rng.span(Duration::from_secs(2), Duration::from_secs(9));
        self.later(away, Strike::Restart(other));
        let looks = RACE_LOOKS_MAX;
        self.later(RACE_LOOK, Strike::Race { kind, node, looks });
        true
    }

    /// Injects the loss `kind` on `node` if a group is changing its members now. Otherwise polls again, up to `looks`
    /// times.
    pub(super) fn race(&mut self, kind: FaultKind, node: u8, looks: u32) {
        let changing = self
            .open_statuses()
            .any(|status| status.groups.iter().any(|group| group.changing));
        if changing {
            // Wait for another poll half of the time, so that the loss can hit any stage of the change: while the
            // request is in flight, while it is committed, or while the response is in flight.
            let late = self.faulting.rng.permille(500);
            if !late {
                self.lose_now(kind, node);
                return;
            }
        }
        if looks > 0 {
            let looks = looks - 1;
            self.later(RACE_LOOK, Strike::Race { kind, node, looks });
        }
    }

    fn lose_now(&mut self, kind: FaultKind, node: u8) -> bool {
        let nodes = self.lost_with(kind, node);
        if !self.can_lose(kind, &nodes) {
            return false;
        }
        self.note(format_args!("{}: nodes {nodes:?}", kind.name()));
        self.losses.noticed_at = self.now() + NOTICED_AFTER;
        self.count_loss_during_change(kind, &nodes);
        let pause = self.span();
        match kind {
            FaultKind::Wiped | FaultKind::Replaced => {
                self.kill(Process::Node(node), true);
                let disk = &mut self.disks[usize::from(node)];
                self.setup.renew(node, kind == FaultKind::Replaced, disk);
                self.later(pause, Strike::Restart(Process::Node(node)));
            }
            FaultKind::Swapped => self.swap(node, pause),
            FaultKind::NodeBack => {
                self.kill(Process::Node(node), true);
                self.losses.away.insert(node);
                if self.faulting.rng.permille(500) {
                    let after = self.options.rebuild_after + Duration::from_millis(2 * NODE_SILENCE_MS);
                    self.later(after + pause, Strike::Return(node));
                }
            }
            _ => {
                for node in nodes {
                    self.kill(Process::Node(node), true);
                    self.losses.gone.insert(node);
                }
            }
        }
        true
    }

    /// Exchanges the disks of `node` and the next node, which both restart after `pause`.
    pub(super) fn swap(&mut self, node: u8, pause: Duration) {
        let other = (node + 1) % self.options.nodes;
        if self.losses.holds(Process::Node(other)) {
            return;
        }
        for node in [node, other] {
            self.kill(Process::Node(node), true);
            self.disks[usize::from(node)].heal();
            self.later(pause, Strike::Restart(Process::Node(node)));
        }
        self.disks.swap(usize::from(node), usize::from(other));
        self.setup.swap((node, other));
    }

    /// Restarts `node` if it was being kept offline.
    pub(super) fn come_back(&mut self, node: u8) {
        if self.losses.away.remove(&node) {
            self.note(format_args!("node-{node} is back"));
            self.later(Duration::ZERO, Strike::Restart(Process::Node(node)));
        }
    }

    /// Starts each permanently lost node again, with a new disk. Returns whether there was one.
    pub(super) fn replace_lost_nodes(&mut self) -> bool {
        let gone = std::mem::take(&mut self.losses.gone);
        for &node in &gone {
            self.note(format_args!("node-{node} is replaced"));
            self.setup.renew(node, true, &mut self.disks[usize::from(node)]);
            self.later(Duration::ZERO, Strike::Restart(Process::Node(node)));
        }
        !gone.is_empty()
    }

    /// Whether a fault of this `kind` must be skipped now, because it could affect another node before the cluster has
    /// noticed the last loss of a device.
    pub(super) fn must_wait(&self, kind: FaultKind) -> bool {
        use FaultKind as F;
        let spares_nodes = matches!(
            kind,
            F::Drain | F::AddNode | F::KillMeta | F::KillClient | F::TakeOver | F::HandOver | F::Release | F::Reset
        );
        self.options.loss && !self.options.race && self.now() < self.losses.noticed_at && !spares_nodes
    }

    /// Whether every group can survive the loss `kind` of `nodes`. Unless its number of replicas is changing, each
    /// group must have all its replicas now. Afterwards it needs a write quorum, or a spare device for its one missing
    /// replica. Cairn promises nothing for larger losses, which may destroy acknowledged data or leave no quorum.
    fn can_lose(&self, kind: FaultKind, nodes: &[u8]) -> bool {
        let quiet = self.options.race || self.all_is_well();
        if !quiet || nodes.iter().any(|node| self.losses.holds(Process::Node(*node))) {
            return false;
        }
        // A wiped or replaced device comes back empty, so its node can still take the rebuilt replicas.
        let without = match kind {
            FaultKind::Wiped | FaultKind::Replaced => &[],
            _ => nodes,
        };
        let state = self.meta_states().max_by_key(|(applied, _)| *applied);
        let (Some(groups), Some((_, state))) = (self.newest_groups(), state) else {
            return false;
        };
        if !self.can_recovery_bear(state, without, nodes) {
            return false;
        }
        groups.iter().all(|(id, group)| {
            let Some(volume) = self.volumes.iter().find(|known| known.created.id == id.volume) else {
                return false;
            };
            let volume = match self
                .changes
                .highest_quorum(id.volume)
                .and(state.volumes().get(&id.volume))
            {
                Some(changed) => changed,
                None => &volume.created.volume,
            };
            let replicas = usize::from(volume.replicas);
            let quorum = usize::from(volume.write_quorum);
            if volume.replica_change.is_some() {
                // While the number of replicas changes, the remaining members must be a write quorum under both the old
                // and the new settings.
                let left = group.in_sync.iter().filter_map(|member| self.setup.node_of(member));
                let left = left.filter(|node| !self.losses.holds(Process::Node(*node)) && !nodes.contains(node));
                let highest = self.changes.highest_quorum(id.volume).unwrap_or_default();
                let left = left.count();
                return left + 1 >= group.in_sync.len() && left >= usize::from(highest).max(2);
            }
            let on: Vec<u8> = group
                .in_sync
                .iter()
                .filter_map(|member| self.setup.node_of(member))
                .filter(|node| !self.losses.holds(Process::Node(*node)))
                .collect();
            let left: Vec<u8> = on.iter().filter(|node| !nodes.contains(node)).copied().collect();
            let can_go_on =
                left.len() >= quorum || (left.len() + 1 == replicas && self.has_place(state, without, &left));
            on.len() == replicas && group.in_sync.len() == on.len() && group.joining.is_empty() && can_go_on
        })
    }

    /// Like [`can_lose`](Self::can_lose), for the groups that a recovery has not brought back into `state` yet. They
    /// are judged by their last configuration.
    fn can_recovery_bear(&self, state: &State, without: &[u8], nodes: &[u8]) -> bool {
        let mut groups = self.recoveries.seen.last_configurations();
        groups.retain(|id, _| !state.groups().contains_key(id));
        groups.iter().all(|(id, in_sync)| {
            let Some(known) = self.volumes.iter().find(|known| known.created.id == id.volume) else {
                return false;
            };
            let volume = &known.created.volume;
            let quorum = self.changes.highest_quorum(id.volume).unwrap_or(volume.write_quorum);
            let on = in_sync.iter().filter_map(|member| self.setup.node_of(member));
            let on = Vec::from_iter(on.filter(|node| !self.losses.holds(Process::Node(*node))));
            let left = Vec::from_iter(on.iter().copied().filter(|node| !nodes.contains(node)));
            let can_go_on =
                left.len() >= quorum.into() || (left.len() + 1 == on.len() && self.has_place(state, without, &left));
            on.len() == in_sync.len() && on.len() >= volume.replicas.max(quorum).into() && can_go_on
        })
    }

    /// Whether a node that is not in `without` can take one more replica, in a failure domain that none of the
    /// remaining members (`left`) is in.
    fn has_place(&self, state: &State, without: &[u8], left: &[u8]) -> bool {
        let others = (0..self.options.nodes).filter(|node| !without.contains(node));
        let mut able = others.filter(|node| self.may_hold(state, *node));
        able.any(|node| left.iter().all(|known| self.domain(*known) != self.domain(node)))
    }

    fn open_statuses(&self) -> impl Iterator<Item = cairn_client::core::api::VolumeStatus> + '_ {
        let sessions = self.sessions.iter();
        let open = sessions.filter(|session| session.phase == SessionPhase::Open);
        open.filter_map(|session| self.client(session.client)?.status(session.handle))
    }

    /// Whether no member is about to be ejected: each holder is connected to all its members, and they are up to date.
    /// A loss during an ejection can leave a group without a quorum, so only seeds with `Options::race` allow that.
    pub(super) fn all_is_well(&self) -> bool {
        self.open_statuses().all(|status| {
            let mut groups = status.groups.iter();
            groups
                .all(|group| !group.changing && group.members.iter().all(|member| member.connected && member.complete))
        })
    }

    /// Returns the newest configuration of each group that any metadata server has applied. Returns `None` while a
    /// server is down, because it may have applied a newer one.
    pub(super) fn newest_groups(&self) -> Option<BTreeMap<GroupId, &Group>> {
        if self.meta_states().count() < usize::from(self.options.metas) {
            return None;
        }
        let mut newest: BTreeMap<GroupId, &Group> = BTreeMap::new();
        for (id, group) in self.meta_states().flat_map(|(_, state)| state.groups()) {
            let known = newest.entry(*id).or_insert(group);
            if known.epoch < group.epoch {
                *known = group;
            }
        }
        Some(newest)
    }

    /// Returns how many copies of an acknowledged write to `volume` may have been destroyed: 1 if one of its groups
    /// still lists a wiped or replaced device as in sync, and otherwise 0. The simulator destroys only one replica at a
    /// time.
    pub(super) fn replicas_lost(&self, volume: VolumeId) -> usize {
        let is_known = self.meta_states().count() == usize::from(self.options.metas)
            && self
                .meta_states()
                .all(|(_, state)| state.volumes().contains_key(&volume));
        if !is_known {
            // The in-sync sets are unknown, so assume that any wiped or replaced device was a member.
            return usize::from(self.setup.has_renewed());
        }
        let groups = self.meta_states().flat_map(|(_, state)| state.groups_of(volume));
        let mut members = groups.flat_map(|(_, group)| &group.in_sync);
        let is_lost = members.any(|member| self.setup.node_of(member).is_none());
        usize::from(is_lost)
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::planted::Planted;

    use super::*;
    use crate::checker::history::Violation;
    use crate::sim::late_replica::tests::written_cluster_with;

    #[test]
    fn operator_replaces_lost_nodes_if_too_few_are_left_to_repeat_a_growth() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        let mut world = written_cluster_with(3, Planted::Nothing, |options| {
            options.nodes = 3;
            options.volumes[0].gains_groups = true;
        })?;
        for node in [1, 2] {
            world.kill(Process::Node(node), true);
            world.losses.gone.insert(node);
        }
        world.pass(Duration::from_secs(20))?;
        // As after a recovery that has lost a growth, the guests expect a larger volume than the metadata has.
        world.options.recoveries = 1;
        world.options.volumes[0].bytes *= 2;
        world.make_room_for_lost_growths()?;
        assert!(world.losses.gone.is_empty(), "the growth has needed no new node");
        assert_eq!(world.lost_growths(), []);
        Ok(())
    }
}
