//! The final phase of a seed: decides what happens to the volumes, and checks that the cluster converges to full
//! redundancy, whether or not any client still holds them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_meta::state::State;
use cairn_meta::state::model::{DeviceState, Group};
use cairn_proto::ids::{Generation, GroupId, VolumeId};
use cairn_proto::replication::MemberRole;

use super::actors::Actor;
use super::excuses::{DAMAGE_REMAINS, DAMAGE_UNREAD};
use super::inspect::{Held, Inspected, difference};
use super::options::Ending;
use super::process::Process;
use super::swarm::Feature;
use super::world::{SessionPhase, World};
use crate::checker::history::Violation;

/// Virtual time in which replicas must be equal after everything has healed.
const CONVERGE_BOUND: Duration = Duration::from_secs(120);
/// Replaces `CONVERGE_BOUND` if no client holds the volumes. It is longer because the leader waits a minute for a dead
/// holder, and a repair worker that has started too early may have to pause before it retries.
const CONVERGE_UNHELD_BOUND: Duration = Duration::from_secs(420);
/// Virtual time in which all replicas must be placed correctly. The leader separates two replicas once all nodes
/// involved have been up for a minute. It checks every ten seconds and allows two moves at a time, so nine groups take
/// 50 s more. The other half of the bound is for the copying by holders and repair workers.
const PLACES_BOUND: Duration = Duration::from_secs(220);
/// Maximum pause between two checks of a goal.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// Time between the return of the absent nodes and the next check.
const AFTER_RETURN: Duration = Duration::from_secs(12);

/// A convergence condition that the cluster must reach at the end of a seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Goal {
    /// The metadata lists all members of each group as in sync. Their content is not compared.
    Members,
    /// Like `Members`, and all members of a group hold the same blocks.
    Blocks,
    /// Like `Blocks`, and the metadata records that each volume was released with equal replicas.
    Settled,
    /// Members are in distinct failure domains, and not on draining nodes, wherever that is possible.
    Places,
}

impl Goal {
    fn promise(self) -> &'static str {
        match self {
            Goal::Members => "every group regains its replicas",
            Goal::Blocks => "replicas become equal once everything has healed",
            Goal::Settled => "a volume that nobody holds is settled",
            Goal::Places => "replicas stand where they should",
        }
    }
}

impl World {
    /// Keeps, releases or abandons the volumes, as the seed's `Ending` prescribes.
    pub(super) fn end_sessions(&mut self) -> Result<(), Violation> {
        match self.options.ending {
            Ending::Held => Ok(()),
            Ending::Released => {
                for session in 0..self.sessions.len() {
                    self.close(session)?;
                }
                self.complete()
            }
            Ending::Abandoned => {
                for client in 0..self.options.clients {
                    self.kill(Process::Client(client), false);
                }
                Ok(())
            }
        }
    }

    /// Checks that each group regains all possible replicas, whether or not its volume is held. Then brings the absent
    /// nodes and the clients back, and reads everything again.
    pub(super) fn regain_replicas(&mut self) -> Result<(), Violation> {
        let is_held = self.options.ending == Ending::Held;
        let away = self.losses.away.clone();
        if is_held && away.is_empty() {
            return Ok(());
        }
        self.reach(Goal::Members)?;
        for node in &away {
            self.losses.away.remove(node);
            self.start(Process::Node(*node))?;
        }
        if !away.is_empty() {
            self.pass(AFTER_RETURN)?;
            self.come_to_balance()?;
            self.reach(Goal::Members)?;
        }
        if !is_held {
            // Without a holder, repair workers must bring lagging members up to date, and move misplaced replicas.
            self.reach(Goal::Settled)?;
            self.reach(Goal::Places)?;
            self.reach(Goal::Settled)?;
        }
        for client in 0..self.options.clients {
            self.start(Process::Client(client))?;
        }
        self.read_everything()
    }

    /// Waits until all replicas are equal and placed correctly.
    pub(super) fn come_to_rest(&mut self) -> Result<(), Violation> {
        self.reach(Goal::Blocks)?;
        self.reach(Goal::Places)?;
        self.reach(Goal::Blocks)
    }

    /// Runs the simulation for `span`.
    pub(super) fn pass(&mut self, span: Duration) -> Result<(), Violation> {
        let end = self.now() + span;
        self.run_until(span, |_| false)?;
        self.schedule.advance_to(end);
        Ok(())
    }

    /// Runs the simulation until `goal` is reached, and fails if that takes longer than the goal's bound.
    pub(super) fn reach(&mut self, goal: Goal) -> Result<(), Violation> {
        let bound = match (goal, self.options.ending) {
            (Goal::Settled, _) => CONVERGE_UNHELD_BOUND,
            (Goal::Members, Ending::Released | Ending::Abandoned) => CONVERGE_UNHELD_BOUND,
            // No client holds the clones of a volume that remote hosts use.
            (Goal::Members | Goal::Blocks, _) if self.options.initiators && self.volumes.len() > 1 => {
                CONVERGE_UNHELD_BOUND
            }
            (Goal::Members | Goal::Blocks, _) => CONVERGE_BOUND,
            (Goal::Places, _) => PLACES_BOUND,
        };
        let end = self.now() + bound;
        let mut pause = Duration::from_millis(500);
        while let Some(words) = self.what_is_missing(goal)? {
            if self.now() >= end + self.replacement_delay() {
                return Err(self.broken(goal.promise(), words));
            }
            self.pass(pause)?;
            pause = (pause * 2).min(PAUSE_MAX);
        }
        Ok(())
    }

    fn what_is_missing(&mut self, goal: Goal) -> Result<Option<String>, Violation> {
        if let Some(words) = self.metas_differ() {
            return Ok(Some(words));
        }
        let state = self.meta_states().next().map(|(_, state)| state.clone());
        let Some(state) = state else { return Ok(None) };
        let mut groups: Vec<(GroupId, Vec<u8>)> = Vec::new();
        let beyond = self.beyond_help();
        for (id, group) in state.groups().iter().filter(|(id, _)| !beyond.contains_key(id)) {
            let there = self.members_there(group);
            let missing = match goal {
                Goal::Members | Goal::Blocks | Goal::Settled => self.is_short(&state, *id, group, &there),
                Goal::Places => self.is_misplaced(&state, *id, group, &there),
            };
            if missing.is_some() {
                return Ok(missing);
            }
            // Compare only volumes that were ever attached, because devices create their replicas at the first attach.
            if state.volumes()[&id.volume].generation != Generation::NONE {
                groups.push((*id, there));
            }
        }
        if let Some(words) = self.known_damage() {
            return Ok(Some(words));
        }
        match goal {
            Goal::Members | Goal::Places => Ok(None),
            Goal::Blocks => self.blocks_differ(groups),
            Goal::Settled => {
                let is_beyond = |volume: VolumeId| beyond.keys().any(|group| group.volume == volume);
                let mut volumes = state.volumes().iter().filter(|(id, _)| !is_beyond(**id));
                let open = volumes.find(|(_, volume)| volume.holder.is_some() || !volume.replicas_equal);
                match open {
                    Some((id, volume)) => Ok(Some(format!("volume {id} is {volume:?}"))),
                    None => self.blocks_differ(groups),
                }
            }
        }
    }

    /// Returns the nodes of the in-sync members of `group` that are neither lost nor away.
    fn members_there(&self, group: &Group) -> Vec<u8> {
        let known = group.in_sync.iter().filter_map(|member| self.setup.node_of(member));
        known.filter(|node| !self.losses.holds(Process::Node(*node))).collect()
    }

    pub(super) fn domain(&self, node: u8) -> u8 {
        self.setup.rack(node).unwrap_or(node)
    }

    /// Whether `node` may hold replicas: it is part of the cluster, is not lost or kept offline, and is not draining.
    pub(super) fn may_hold(&self, state: &State, node: u8) -> bool {
        !self.losses.holds(Process::Node(node)) && !self.is_draining(state, node)
    }

    /// Counts the failure domains in which a group can have a replica. `there` lists the nodes that have one already.
    pub(super) fn places(&self, state: &State, there: &[u8]) -> usize {
        // A device that has lost writes keeps its replicas, and gets no new ones.
        let is_sound = |node: u8| {
            state
                .devices()
                .get(&self.setup.device(node))
                .is_none_or(|it| !it.lost_writes)
        };
        let may_get_one = |node: u8| self.may_hold(state, node) && is_sound(node);
        let able = (0..self.options.nodes).filter(|node| there.contains(node) || may_get_one(*node));
        let domains: BTreeSet<u8> = able.map(|node| self.domain(node)).collect();
        domains.len()
    }

    /// Describes the replicas that `group` lacks, if any.
    fn is_short(&self, state: &State, id: GroupId, group: &Group, there: &[u8]) -> Option<String> {
        let replicas = usize::from(state.volumes()[&id.volume].replicas);
        let possible = self.places(state, there).min(replicas);
        let is_whole = there.len() >= possible && (possible < replicas || group.in_sync.len() == possible);
        let runs = |node: u8| !self.losses.holds(Process::Node(node));
        let mut joining = group.joining.iter().filter_map(|member| self.setup.node_of(member));
        (!is_whole || joining.any(runs)).then(|| {
            format!(
                "group {id} has replicas on nodes {there:?}, not {possible}: {group:?}{}",
                self.progress()
            )
        })
    }

    /// Describes a replica of `group` that should be on another node, if there is one.
    fn is_misplaced(&self, state: &State, id: GroupId, group: &Group, there: &[u8]) -> Option<String> {
        let domains: BTreeSet<u8> = there.iter().map(|node| self.domain(*node)).collect();
        if domains.len() < self.places(state, there).min(there.len()) {
            return Some(format!(
                "replicas of group {id} on nodes {there:?} share a failure domain: {group:?}"
            ));
        }
        let is_usable = |node: &u8| {
            let device = state.devices().get(&self.setup.device(*node));
            let is_well = device.is_some_and(|device| device.state == DeviceState::Active && !device.lost_writes);
            is_well && self.may_hold(state, *node) && !there.contains(node)
        };
        let replicas = usize::from(state.volumes()[&id.volume].replicas);
        there
            .iter()
            .filter(|node| there.len() >= replicas && !self.may_hold(state, **node))
            .find_map(|node| {
                let others = there.iter().filter(|other| *other != node);
                let taken: BTreeSet<u8> = others.map(|other| self.domain(*other)).collect();
                let mut places = (0..self.options.nodes).filter(is_usable);
                let place = places.find(|place| !taken.contains(&self.domain(*place)))?;
                Some(format!(
                    "a replica of group {id} is still on node-{node}, which is to hold nothing, and could be on node-{place}: {group:?}"
                ))
            })
    }

    fn blocks_differ(&self, groups: Vec<(GroupId, Vec<u8>)>) -> Result<Option<String>, Violation> {
        if let Some(words) = self.open_chore() {
            return Ok(Some(words));
        }
        let mut opened: BTreeMap<u8, Inspected> = BTreeMap::new();
        for (group, members) in groups {
            let mut first: Option<(u8, Held)> = None;
            for node in members {
                let entry = match opened.entry(node) {
                    std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
                    std::collections::btree_map::Entry::Vacant(entry) => {
                        let disk = &self.disks[usize::from(node)];
                        let opened = self.setup.inspect(node, disk);
                        if opened.is_err() && disk.has_lied() {
                            // Skip the faulty disk if it can't be opened, because a fault may have destroyed a part of
                            // its log.
                            continue;
                        }
                        let opened = opened.map_err(|words| {
                            self.broken("a device can be opened again", format!("node-{node}: {words}"))
                        })?;
                        entry.insert(opened)
                    }
                };
                let held = match entry.held(group) {
                    Ok(held) => held,
                    Err(_) if self.has_latent_index_damage(node, group) => continue,
                    Err(words) => return Ok(Some(format!("group {group} on node-{node}: {words}"))),
                };
                if let Some(words) = self.views_differ(node, group, entry, &held) {
                    return Ok(Some(format!("group {group} on node-{node}: {words}")));
                }
                match &first {
                    None => first = Some((node, held)),
                    Some((other, first)) => {
                        let rotten = |node: u8| self.options.rot && node == self.victim();
                        let is_open = |chunk, block| {
                            self.is_unacknowledged_write_harmed(group.volume, chunk, block)
                                && self.may_lose_open_write(group.volume)
                        };
                        if let Some(words) = difference((first, rotten(*other)), (&held, rotten(node)), is_open) {
                            return Ok(Some(format!("group {group} on node-{other} and node-{node}: {words}")));
                        }
                    }
                }
            }
        }
        Ok(None)
    }

    /// Whether a fault may have damaged the index of `group` on `node` without the store knowing, because nothing has
    /// read the damaged page yet. Always false in seeds with scrub, which must find such damage.
    fn has_latent_index_damage(&self, node: u8, group: GroupId) -> bool {
        let host = self.host_of(Process::Node(node));
        let is_unknown = host.is_some_and(|host| !host.store().is_index_lost(group));
        let is_latent = self.may_be_unusable(node) && is_unknown && !self.options.draw.has(Feature::Scrub);
        self.excused.by(DAMAGE_UNREAD, is_latent)
    }

    /// Describes damage that a node knows of, and that must still be repaired.
    pub(super) fn known_damage(&self) -> Option<String> {
        (0..self.options.nodes).map(Process::Node).find_map(|process| {
            let store = self.host_of(process)?.store();
            let excused_reads = |volume: VolumeId| {
                let reads = self.excused.damaged.iter();
                reads.filter(move |(reader, _)| self.history.line_of(*reader).contains(&volume))
            };
            let may_remain = |volume: VolumeId, block: u64| {
                let was_read = excused_reads(volume).any(|(_, blocks)| blocks.contains(&block));
                let is_lost = || {
                    excused_reads(volume).count() > 0
                        && (self.may_inherit_damage(volume, &(block..block + 1))
                            || self.any_layer_has_lost_last_copy(volume, block))
                };
                self.excused.by(DAMAGE_REMAINS, was_read || is_lost())
            };
            let mut lost = store.volumes_with_lost_blocks();
            if let Some(volume) = lost.find(|it| !self.excused.by(DAMAGE_REMAINS, excused_reads(*it).count() > 0)) {
                return Some(format!("{process} has lost blocks of volume {volume}"));
            }
            let (group, layer, range) = store.damage().find(|(group, _, range)| {
                !(0..range.count()).all(|index| may_remain(group.volume, range.volume_block(index)))
            })?;
            Some(format!(
                "{process} knows of damage in group {group}, {layer:?}, blocks {range}"
            ))
        })
    }

    /// Describes the holders' status of the groups that lack a replica, for the report of a failure.
    fn progress(&self) -> String {
        let open = self
            .sessions
            .iter()
            .filter(|session| session.phase == SessionPhase::Open);
        let status = open.filter_map(|session| self.client(session.client)?.status(session.handle));
        let groups = status.flat_map(|status| status.groups);
        let groups = groups.filter(|group| {
            group
                .members
                .iter()
                .any(|m| m.role != MemberRole::InSync || !m.complete)
        });
        groups.map(|group| format!("; {group:?}")).collect()
    }

    pub(super) fn has_leader(&self) -> bool {
        let mut slots = self.slots.range(..Process::OldMeta(0));
        slots.any(|(_, slot)| matches!(&slot.actor, Some(Actor::Meta(meta)) if meta.is_leader()))
    }

    pub(super) fn meta_states(&self) -> impl Iterator<Item = (u64, &cairn_meta::state::State)> + '_ {
        self.slots
            .range(..Process::OldMeta(0))
            .filter_map(|(_, slot)| match slot.actor.as_ref()? {
                Actor::Meta(meta) => Some((meta.applied(), meta.state())),
                _ => None,
            })
    }

    fn metas_differ(&self) -> Option<String> {
        let mut states = self.meta_states();
        let (applied, state) = states.next()?;
        for (other_applied, other) in states {
            if applied != other_applied {
                return Some(format!("metadata servers have applied {applied} and {other_applied}"));
            }
            if state != other {
                return Some(format!("the states of metadata servers differ at {applied}"));
            }
        }
        None
    }
}
