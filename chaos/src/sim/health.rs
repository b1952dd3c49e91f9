//! Compares the leader's health status with what the simulator knows to be true, at the end of each seed.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_api::admin::ClusterStatus;
use cairn_meta::state::model::{State, Volume};
use cairn_proto::ids::DeviceId;

use super::actors::Actor;
use super::actors::node::NodeActor;
use super::process::Process;
use super::world::World;
use crate::checker::history::Violation;

/// Virtual time in which the status must catch up with a cluster at rest. It covers the longest interval of a report.
const STATUS_BOUND: Duration = Duration::from_secs(90);
const STATUS_POLL: Duration = Duration::from_secs(1);

impl World {
    /// Checks that the status reports degraded groups exactly if there are any, and no problem without a lasting cause.
    pub(super) fn check_health(&mut self) -> Result<(), Violation> {
        // Stop the false reports of hostile peers first. The leader trusts a holder's report on its own volume, so the
        // status can't be correct while a holder lies.
        for slot in self.slots.values_mut() {
            if let Some(Actor::Meta(meta)) = &mut slot.actor {
                meta.end_lies();
            }
        }
        self.await_error_checks()?;
        self.await_promise(
            "health reports the nodes that are down, and no others",
            STATUS_BOUND,
            STATUS_POLL,
            World::wrong_down_nodes,
        )?;
        self.await_promise(
            "health reports degraded volumes, and no others",
            STATUS_BOUND,
            STATUS_POLL,
            World::wrong_degraded_count,
        )?;
        self.discard_replicas_given_up()?;
        self.await_promise(
            "all problems clear once everything has healed",
            STATUS_BOUND,
            STATUS_POLL,
            World::unexplained_problem,
        )
    }

    /// Runs the simulation until `obstacle` returns `None`, and polls it every `pause`. If that takes longer than
    /// `bound`, fails the seed with `promise` and the obstacle's description.
    pub(super) fn await_promise(
        &mut self,
        promise: &'static str,
        bound: Duration,
        pause: Duration,
        obstacle: fn(&World) -> Option<String>,
    ) -> Result<(), Violation> {
        let end = self.now() + bound;
        while let Some(message) = obstacle(self) {
            if self.now() >= end {
                return Err(self.broken(promise, message));
            }
            self.pass(pause)?;
        }
        Ok(())
    }

    /// Returns the leader's state and status.
    pub(super) fn leader_status(&self) -> Result<(&State, ClusterStatus), String> {
        let now = self.now();
        let status = self
            .slots
            .range(..Process::OldMeta(0))
            .find_map(|(_, slot)| match &slot.actor {
                Some(Actor::Meta(meta)) if meta.is_leader() => Some((
                    meta.state(),
                    meta.health(slot.clock.local(now), slot.clock.unix_ms(now)),
                )),
                _ => None,
            });
        status.ok_or_else(|| "there is no leader".to_string())
    }

    /// Counts the groups that have fewer working replicas than their volume wants. As in the API, these include the
    /// unavailable groups.
    fn degraded_groups(&self, state: &State) -> u64 {
        self.groups_below(state, |volume, _| usize::from(volume.replicas))
    }

    /// Counts the groups that have fewer replicas in sync, on running nodes with working disks, than `required` returns
    /// for their volume and the size of their in-sync set.
    fn groups_below(&self, state: &State, required: fn(&Volume, usize) -> usize) -> u64 {
        let is_working = |node: &u8| match &self
            .slots
            .get(&Process::Node(*node))
            .and_then(|slot| slot.actor.as_ref())
        {
            Some(Actor::Node(node)) => node.status().is_some_and(|status| status.failed.is_none()),
            _ => false,
        };
        let groups = state.groups().iter().filter(|(id, group)| {
            let nodes = group.in_sync.iter().filter_map(|device| self.setup.node_of(device));
            nodes.filter(is_working).count() < required(&state.volumes()[&id.volume], group.in_sync.len())
        });
        groups.count() as u64
    }

    fn wrong_degraded_count(&self) -> Option<String> {
        let (state, status) = match self.leader_status() {
            Ok(found) => found,
            Err(message) => return Some(message),
        };
        let unavailable = self.groups_below(state, |volume, in_sync| volume.quorums().write(in_sync));
        let expected = (self.degraded_groups(state), unavailable);
        let reported = (status.groups_degraded, status.groups_unavailable);
        (reported != expected).then(|| {
            format!(
                "{expected:?} groups are (degraded, unavailable), and the status counts {reported:?}: {:?}",
                status.unhealthy
            )
        })
    }

    fn wrong_down_nodes(&self) -> Option<String> {
        let (state, status) = match self.leader_status() {
            Ok(found) => found,
            Err(message) => return Some(message),
        };
        let running = self.slots.iter().filter(|(_, slot)| slot.actor.is_some());
        let running = BTreeSet::from_iter(running.map(|(process, _)| process.to_string()));
        let names = state.nodes().values().map(|node| &node.name);
        let expected = BTreeSet::from_iter(names.filter(|name| !running.contains(*name)));
        let down = status
            .problems
            .iter()
            .filter(|it| it.code == ProblemCode::NodeDown.as_str());
        let reported = BTreeSet::from_iter(down.map(|problem| &problem.subject));
        (reported != expected).then(|| format!("{expected:?} are down, and the status names {reported:?}"))
    }

    fn unexplained_problem(&self) -> Option<String> {
        let (state, status) = match self.leader_status() {
            Ok(found) => found,
            Err(message) => return Some(message),
        };
        let is_explained = |code: &str, subject: &str| {
            ProblemCode::parse(code).is_some_and(|code| self.has_lasting_cause(state, code, subject))
        };
        let problem = status
            .problems
            .iter()
            .find(|problem| !is_explained(&problem.code, &problem.subject))?;
        Some(format!("{}: {}", problem.code, problem.message))
    }

    fn running_nodes(&self) -> impl Iterator<Item = &NodeActor> {
        self.slots.values().filter_map(|slot| match slot.actor.as_ref()? {
            Actor::Node(node) => Some(&**node),
            _ => None,
        })
    }

    /// Whether a replicated group has no device to rebuild a replica on, however little data it has: each running
    /// device is a member already, shares a failure domain with another member, or accepts no replicas, for example
    /// because it is drained.
    fn has_group_without_spare(&self, state: &State) -> bool {
        let is_running = |node: u8| {
            self.slots
                .get(&Process::Node(node))
                .is_some_and(|it| it.actor.is_some())
        };
        let open = state.devices().iter().filter(|(id, device)| {
            self.setup.node_of(id).is_some_and(is_running) && !state.is_draining(id) && !device.lost_writes
        });
        let open = Vec::from_iter(open.map(|(id, _)| *id));
        let domain = |id: &DeviceId| self.setup.node_of(id).map(|node| self.domain(node));
        let mut replicated = state.groups().values().filter(|group| group.in_sync.len() > 1);
        replicated.any(|group| {
            group.in_sync.iter().any(|lost| {
                let taken = Vec::from_iter(group.in_sync.iter().filter(|id| *id != lost).map(domain));
                open.iter().all(|id| id == lost || taken.contains(&domain(id)))
            })
        })
    }

    /// Whether the problem `code` about `subject` may rightly remain after all faults have ended, because the seed has
    /// left a cause that only an operator could remove.
    fn has_lasting_cause(&self, state: &State, code: ProblemCode, subject: &str) -> bool {
        use ProblemCode::*;
        let has_lost_devices = self.options.loss || self.setup.has_renewed();
        match code {
            MetaFew => self.options.metas < 3,
            FewReplicas => state
                .volumes()
                .values()
                .any(|it| it.replicas < cairn_meta::limits::DEFAULT_REPLICAS || it.replica_change.is_some()),
            // The seed may leave a clone with more replicas than one of its origins.
            ProtectionLacking => state.names().get(subject).is_some_and(|id| {
                let wanted = state.volumes()[id].target_redundancy().replicas;
                let mut origins = state.origins_of(*id).into_iter().map(|it| &state.volumes()[&it.volume]);
                origins.any(|it| it.replicas.min(it.target_redundancy().replicas) < wanted)
            }),
            // The seed may end before the operator has upgraded every process.
            VersionsMixed => self.options.upgrade,
            // A metadata recovery may have dropped a volume's schedules, or an increase of its replicas (rule M13).
            VolumeUnfinished => {
                let mut live = state.volumes().values().filter(|it| it.trash.is_none());
                self.options.recoveries > 0 && live.any(|it| it.name == subject && it.losses.any())
            }
            NearlyFull => self.running_nodes().any(|node| node.used_percent() >= 80),
            PoolFull => self.running_nodes().any(|node| node.used_percent() >= 90),
            // A rebuild may fill a device only to 90 %, and may have to put all replicas of another device there. So
            // room can be short from 45 % on.
            NoRebuildRoom => {
                self.options.sizes.is_some()
                    || self.running_nodes().any(|node| node.used_percent() >= 45)
                    || self.has_group_without_spare(state)
            }
            VolumesDegraded | VolumesUnavailable | OneReplicaLeft | NoSpare | CopyStalled => {
                self.degraded_groups(state) > 0
            }
            DeviceDown | DeviceFailed | NodeWithoutDevice => has_lost_devices,
            DeviceLostWrites => {
                let is_faulty = |node: u8| {
                    let disk = &self.disks[usize::from(node)];
                    disk.has_lied() || disk.reverted_at.is_some()
                };
                // The metadata keeps the flag `lost_writes` of a faulty disk even after the disk was replaced.
                let mut flagged = state.devices().iter().filter(|(_, device)| device.lost_writes);
                flagged.all(|(id, _)| self.setup.node_of(id).map_or(self.options.has_bad_disk(), is_faulty))
            }
            NodeDown => self.wrong_down_nodes().is_none(),
            GuestErrors => self.guest_health.has_errors,
            GuestWaits => self.guest_health.oldest_request().is_some(),
            VolumesDamaged => {
                let has_damage = |node: &NodeActor| node.status().is_some_and(|it| !it.damaged_volumes.is_empty());
                self.running_nodes().any(has_damage) && self.known_damage().is_none()
            }
            _ => false,
        }
    }
}
