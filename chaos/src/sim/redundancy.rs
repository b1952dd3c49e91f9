//! Seeds in which the operator changes the number of replicas of volumes, beside the seed's other faults (rules RC1 to
//! RC5).
//!
//! The checkers hold such a volume to the lowest number of replicas and the lowest write quorum that were ever
//! requested for it. The durability check in `probe` also uses the quorum that the metadata servers rely on at that
//! moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_meta::limits::CLOSED_PERCENT;
use cairn_meta::state::State;
use cairn_meta::state::command::{SettingsPatch, UpdateVolume, VolumeRef};
use cairn_meta::state::model::{DeviceState, Group};
use cairn_meta::state::replicas::redundancy::Redundancy;
use cairn_proto::ids::{GroupId, VolumeId};
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::actors::{Input, operator};
use super::bad_disk::QUIET_SPAN;
use super::faulting::Strike;
use super::nemesis::FaultKind;
use super::options::Options;
use super::process::Process;
use super::snapshots::Turn;
use super::swarm::Feature;
use super::world::{Event, World};
use crate::checker::history::Violation;

/// Virtual time in which a change of the number of replicas must finish once all faults have ended. It includes the
/// minute for which the leader waits for a dead holder.
const FINISH_BOUND: Duration = Duration::from_secs(480);
/// Virtual time for which the operator lets a change wait for an unreadable index, before replacing that disk.
const DAMAGE_PATIENCE: Duration = Duration::from_secs(120);
/// Virtual time after which no request of the operator is in flight any more.
const REQUEST_LIFETIME: Duration = Duration::from_secs(10);
/// Maximum time from a request to change the replicas until a user locks a snapshot, in a seed with locks. The lock
/// must cancel a reduction that is in progress (rule RC7).
const LOCK_DELAY_MAX: Duration = Duration::from_secs(1);
/// Maximum time from a request to change the replicas until the loss of a device that is aimed at that change.
const LOSS_DELAY_MAX: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_secs(1);

/// The changes of redundancy that the operator of one simulation has requested.
pub(super) struct Changes {
    rng: Rng,
    /// The highest write quorum that each changed volume may have had.
    highest_quorum: BTreeMap<VolumeId, u8>,
    /// For each changed volume: its initial replicas and write quorum, and then each requested setting with the time of
    /// its request.
    requests: BTreeMap<VolumeId, Vec<(Time, Redundancy)>>,
}

impl Changes {
    pub(super) fn new(options: &Options) -> Changes {
        Changes {
            rng: Rng::stream(options.seed, "replica-changes"),
            highest_quorum: BTreeMap::new(),
            requests: BTreeMap::new(),
        }
    }

    /// Returns the initial redundancy of volume `id` and each that was requested until `end`, oldest first. `None` if no
    /// change of it was requested.
    pub(super) fn redundancies_until(&self, id: VolumeId, end: Time) -> Option<Vec<Redundancy>> {
        let requests = self.requests.get(&id)?.iter().filter(|(at, _)| *at <= end);
        Some(requests.map(|(_, it)| *it).collect())
    }

    /// Returns the highest write quorum of volume `id`, or `None` if no change of it was requested.
    pub(super) fn highest_quorum(&self, id: VolumeId) -> Option<u8> {
        self.highest_quorum.get(&id).copied()
    }
}

impl Options {
    pub(super) fn change_replicas(&mut self) {
        self.changes_replicas = true;
        // A change takes seconds, because a holder learns of each step only with its next periodic report. So extend
        // the phase with faults.
        let longer = Duration::from_secs(20);
        if self.faulty < longer && self.recoveries == 0 {
            self.faulty = longer;
            self.faults.interval *= 2;
            self.pace();
        }
    }

    /// Returns the lowest number of replicas that the operator requests. Nothing is promised about the only replica on
    /// a device that fails to read.
    fn requested_replicas_min(&self) -> u8 {
        let has_read_errors = self.faults.weights[FaultKind::ReadError as usize] > 0;
        let least = if self.has_bad_disk() { 1 } else { self.copies_min() };
        least.max(1 + u8::from(has_read_errors))
    }
}

/// Returns the redundancy that an operator requests when there are too few devices for `target`. If the volume was
/// being lowered before, that is its `former` one first, as the guide advises: a lock forbids anything less (rule RC7).
fn fallback(current: Redundancy, former: Redundancy, target: Redundancy) -> Redundancy {
    let is_below_former = current.lower_bound(former) != former;
    match is_below_former && target != former {
        true => former,
        false => current,
    }
}

impl World {
    pub(super) fn begin_replica_changes(&mut self) {
        if self.options.changes_replicas {
            let pause = self.changes.rng.span(Duration::ZERO, Duration::from_secs(2));
            self.later(pause, Strike::ChangeReplicas);
        }
    }

    /// Requests another redundancy for some volume, and schedules the next request. Some requests come before the
    /// previous change has finished.
    pub(super) fn change_replicas(&mut self) -> Result<(), Violation> {
        let rng = &mut self.changes.rng;
        let pause_ms = *rng.pick(&[500, 3000, 8000, 12_000]);
        let pause = rng.spread(Duration::from_millis(pause_ms));
        let volume = rng.index(self.volumes.len());
        let least = self.options.requested_replicas_min();
        let most = self.options.nodes.clamp(least, 5);
        let mut replicas = rng.within(least.into(), most.into()) as u8;
        // Only a reduction to one replica can lose a block that one disk has corrupted (rule RC6), so make that common.
        // It ends the faults of the disk, which seeds with outages need.
        let has = |feature| self.options.draw.has(feature);
        let has_latent_damage = has(Feature::CorruptData) && !has(Feature::CorruptStore) && !has(Feature::Outages);
        if has_latent_damage && self.changes.highest_quorum.is_empty() && rng.permille(500) {
            replicas = least;
        }
        let mut target = Redundancy::majority(replicas);
        // Require all replicas for a write only in seeds that lose no devices. After a loss, such a group could not
        // continue without a spare.
        if !self.options.loss && rng.permille(100) {
            target.write_quorum = replicas;
        }
        let is_single_beside_bad_disk = target.write_quorum == 1 && self.options.has_bad_disk();
        let lock_at = self.schedule.now() + rng.span(Duration::ZERO, LOCK_DELAY_MAX);
        if self.options.draw.has(Feature::Locks) {
            self.schedule.at(lock_at, Event::Users(Turn::Lock));
        }
        let pause = if is_single_beside_bad_disk {
            pause.max(QUIET_SPAN)
        } else {
            pause
        };
        self.later(pause, Strike::ChangeReplicas);
        let created = &self.volumes[volume].created.volume;
        let may_have_only_copy = created.replicas == 1 || created.allow_single_replica;
        if may_have_only_copy && self.options.faults.weights[FaultKind::ReadError as usize] > 0 {
            return Ok(());
        }
        if is_single_beside_bad_disk && !self.spare_bad_disk() {
            return Ok(());
        }
        *self.faulting.counts.entry("set-replicas").or_default() += 1;
        if self.options.loss && self.changes.rng.permille(500) {
            let delay = self.changes.rng.span(Duration::ZERO, LOSS_DELAY_MAX);
            self.later(delay, Strike::LoseDuringChange);
        }
        self.request_redundancy(volume, target)
    }

    /// Tries to lose a device while the number of replicas changes. Random losses rarely hit that period, because
    /// `can_lose` seldom allows one then.
    pub(super) fn lose_during_change(&mut self) -> Result<(), Violation> {
        let kinds = [FaultKind::Wiped, FaultKind::Replaced, FaultKind::NodeLost];
        let kind = *self.changes.rng.pick(&kinds);
        if self.must_wait(kind) || self.recoveries.is_calm {
            Ok(())
        } else {
            self.inject(kind)
        }
    }

    pub(super) fn request_redundancy(&mut self, volume: usize, target: Redundancy) -> Result<(), Violation> {
        let created = &mut self.volumes[volume].created;
        let id = created.id;
        let highest = self
            .changes
            .highest_quorum
            .entry(id)
            .or_insert(created.volume.write_quorum);
        *highest = target.write_quorum.max(*highest);
        let first = (Time::ZERO, created.volume.redundancy());
        let requests = self.changes.requests.entry(id).or_insert_with(|| vec![first]);
        requests.push((self.schedule.now(), target));
        let lowest = created.volume.redundancy().lower_bound(target);
        created.volume.replicas = lowest.replicas;
        created.volume.write_quorum = lowest.write_quorum;
        self.note(format_args!("volume {id} is to have {target:?}"));
        let command = UpdateVolume {
            force: true,
            unresponsive: self.gone_devices(),
            ..UpdateVolume::new(
                VolumeRef::Id(id),
                SettingsPatch {
                    replicas: Some(target.replicas),
                    write_quorum: Some(target.write_quorum),
                    ..Default::default()
                },
            )
        };
        let request = operator::OperatorRequest::Try(Box::new(command.into()));
        self.deliver(Process::Operator, Input::Operator(request))?;
        self.collect_network();
        Ok(())
    }

    /// Counts the fault `kind` on `nodes`, if it destroys an in-sync replica of a volume whose change is in progress.
    pub(super) fn count_loss_during_change(&mut self, kind: FaultKind, nodes: &[u8]) {
        let is_hit = |group: &Group| nodes.iter().any(|it| group.in_sync.contains(&self.setup.device(*it)));
        let is_change_hit = self.newest_state().is_some_and(|state| {
            let mut groups = state.changing_volumes().flat_map(|id| state.groups_of(id));
            groups.any(|(_, group)| is_hit(group))
        });
        if is_change_hit && !matches!(kind, FaultKind::Swapped | FaultKind::NodeBack) {
            *self.faulting.counts.entry("device-lost-during-change").or_default() += 1;
        }
    }

    /// Waits until all changes of the number of replicas have finished. The operator cancels those for which the
    /// cluster has too few usable nodes with room, and replaces a disk whose unreadable index keeps one waiting.
    pub(super) fn finish_replica_changes(&mut self) -> Result<(), Violation> {
        if self.changes.highest_quorum.is_empty() {
            return Ok(());
        }
        // A new member on a disk that was replaced gets a spare only when the leader stops waiting for that disk.
        let mut end = self.now() + FINISH_BOUND + self.replacement_delay();
        let patient_until = self.now() + DAMAGE_PATIENCE;
        self.pass(REQUEST_LIFETIME)?;
        loop {
            let state = self.newest_state().filter(|_| self.has_leader()).cloned();
            let beyond = self.beyond_help();
            let changing = state
                .iter()
                .flat_map(|state| state.changing_volumes().map(move |id| (state, id)));
            let open = Vec::from_iter(changing.filter(|(_, id)| beyond.keys().all(|group| group.volume != *id)));
            if state.is_some() && open.is_empty() {
                return Ok(());
            }
            if self.now() >= end {
                let describe = |(state, id): &(&State, VolumeId)| {
                    let groups = Vec::from_iter(state.groups_of(*id));
                    format!("volume {id} is at {:?}: {groups:?}", state.volumes()[id].replica_change)
                };
                let message = Vec::from_iter(open.iter().map(describe)).join("; ");
                return Err(self.broken("a change of the number of replicas finishes", message));
            }
            let mut pause = POLL;
            for (state, id) in open {
                if !self.has_places_for_target(state, id) {
                    *self.faulting.counts.entry("replicas-taken-back").or_default() += 1;
                    let volume = &state.volumes()[&id];
                    let former = volume.replica_change.map_or(volume.redundancy(), |it| it.former);
                    let next = fallback(volume.redundancy(), former, volume.target_redundancy());
                    self.request_redundancy(self.index_of(id), next)?;
                    pause = REQUEST_LIFETIME;
                }
            }
            if self.now() >= patient_until && self.is_bad_disk_blocking_verification() {
                self.restart_with_new_disk();
                end += self.replacement_delay();
            }
            self.pass(pause)?;
        }
    }

    /// Whether each group of volume `id` could have the members that its change needs.
    fn has_places_for_target(&self, state: &State, id: VolumeId) -> bool {
        let volume = &state.volumes()[&id];
        let target = volume.target_redundancy();
        let is_usable = |group: &Group, node: u8| {
            let device = self.setup.device(node);
            let record = state.devices().get(&device);
            // Most simulated nodes report only the usage of their whole device, which then bounds a replica's size.
            let members = group.in_sync.iter().filter_map(|it| state.devices().get(it));
            let replica_bytes = members.map(|it| it.used_bytes).min().unwrap_or(0);
            let is_sound = record.is_some_and(|it| {
                let has_room = (it.used_bytes + replica_bytes) * 100 < it.capacity_bytes * CLOSED_PERCENT;
                it.state == DeviceState::Active && !it.lost_writes && has_room
            });
            let is_member = group.in_sync.contains(&device) && !self.losses.holds(Process::Node(node));
            is_member || (is_sound && self.may_hold(state, node) && state.kept_copies().all(|it| *it != device))
        };
        let has_places = |group: &Group| {
            let nodes = (0..self.options.nodes).filter(|node| is_usable(group, *node));
            BTreeSet::from_iter(nodes.map(|node| self.domain(node))).len() >= target.replicas.into()
        };
        volume.redundancy().lower_bound(target) == target || state.groups_of(id).all(|(_, group)| has_places(group))
    }

    /// Returns the in-sync nodes of `group`, and the number of them on which the metadata servers expect each
    /// acknowledged write. `None` if the running servers may not have applied the newest state.
    pub(super) fn guaranteed_quorum(&self, group: GroupId) -> Option<(Vec<u8>, usize)> {
        let nodes = self.in_sync_nodes(group)?;
        let age = |state: &State| {
            let revision = state.volumes().get(&group.volume)?.revision;
            Some((state.incarnation(), state.groups().get(&group)?.epoch, revision))
        };
        let state = self.newest_state()?;
        if self.states_at_death.values().any(|dead| age(dead) > age(state)) {
            return None;
        }
        let quorum = usize::from(state.volumes().get(&group.volume)?.quorums().write_quorum);
        Some((nodes.clone(), quorum.min(nodes.len())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operator_takes_a_raise_back_to_the_redundancy_from_before_an_unfinished_lowering() {
        let [two, three, four] = [2, 3, 4].map(Redundancy::majority);
        assert_eq!(fallback(two, three, four), three);
        assert_eq!(fallback(two, three, three), two, "three are too many as well");
        assert_eq!(fallback(three, two, four), three);
    }
}
