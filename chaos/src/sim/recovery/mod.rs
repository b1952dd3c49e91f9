//! Seeds in which all metadata is lost under load, in addition to the seed's other faults.
//!
//! Each round has these steps:
//! 1. The metadata is backed up, and volumes are created and grown.
//! 2. Some nodes lose power.
//! 3. The metadata is lost and recovered. The old servers may come back.
//! 4. The operator finishes the recovery, and volumes are created and grown.
//! 5. The nodes return, and the operator adopts what they hold.
//!
//! `checks` has the invariants specific to these seeds. Data loss is never excused.

mod checks;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use cairn_meta::state::State;
use cairn_meta::state::command::{Command, UnlockSnapshots};
use cairn_meta::state::recovery::{AdoptVolume, Coverage, DiscardFound, FinishRecovery};
use cairn_proto::ids::{ClusterIncarnation, DeviceUuid, Generation, VolumeId};
use cairn_proto::incarnation::IncarnationCard;
use cairn_testkit::rng::Rng;

use super::actors::following::Following;
use super::actors::meta::Order;
use super::actors::{Actor, Input, operator};
use super::msg::{Msg, Request};
use super::nemesis::FaultKind;
use super::network::Delivery;
use super::operations::DRAINING_MAX;
use super::options::Options;
use super::process::Process;
use super::world::World;
use crate::checker::history::Violation;

/// Interval at which the operator checks the progress of a recovery.
const LOOK: Duration = Duration::from_millis(200);
/// Number of operations that the guests together may begin in each `LOOK` interval.
const OPS_PER_LOOK: u32 = 10;
/// Once the operator has waited this long for a step of the recovery, no new faults are injected until the step is
/// done.
const TIMEOUT: Duration = Duration::from_secs(3);
/// A seed fails if the operator waits longer than this for a step of the recovery. The bound is high because a fault
/// that has begun may last for minutes.
const WAIT_BOUND: Duration = Duration::from_secs(300);
/// If a new volume could not be placed for this long, the operator cancels all drains to make nodes available.
const UNDRAIN_AFTER: Duration = Duration::from_secs(20);
/// Time after which the operator brings back or replaces missing nodes, if a new volume is refused or unavailable.
const ADD_NODES_AFTER: Duration = Duration::from_secs(120);
/// Once the operator has waited this long for a step of the recovery, all full devices get free space again.
const FREE_AFTER: Duration = Duration::from_secs(10);
/// Time after which the operator repeats a growth that has not taken effect.
const GROW_AGAIN_AFTER: Duration = Duration::from_secs(15);
/// The operator creates no further volume once a seed has this many.
const VOLUMES_MAX: usize = 4;

/// Longest time for which `work_at_length` runs the simulation before it lets the guests begin more operations.
const SLOW_LOOK: Duration = Duration::from_secs(4);

/// The position of a metadata state among all states of a seed: its incarnation, and its index in that incarnation's
/// log.
pub(super) type LogPosition = (ClusterIncarnation, u64);

/// State of the metadata recoveries in one simulation.
pub(super) struct Recoveries {
    rng: Rng,
    /// The signed announcements (cards) of the current metadata incarnation and of the previous one. The original
    /// incarnation has no card.
    cards: [Option<Rc<IncarnationCard>>; 2],
    /// The newest state of each incarnation of the metadata that was lost.
    pub(super) lost_states: Vec<State>,
    /// The processes that, after each start, call the servers from before the recovery until one of those responds that
    /// it was replaced.
    misled: BTreeSet<Process>,
    backups: Vec<State>,
    /// The state from which the last recovery has started.
    source: State,
    /// Whether the injection of new faults is paused, because the operator has waited for longer than `TIMEOUT`.
    pub(super) is_calm: bool,
    pub(super) seen: checks::Seen,
}

impl Recoveries {
    pub(super) fn new(options: &Options) -> Recoveries {
        Recoveries {
            rng: Rng::stream(options.seed, "recoveries"),
            cards: [None, None],
            lost_states: Vec::new(),
            misled: BTreeSet::new(),
            backups: Vec::new(),
            source: State::default(),
            is_calm: false,
            seen: checks::Seen::default(),
        }
    }

    /// Returns what `process` knows about metadata incarnations when it starts, and whether it calls the replaced
    /// servers.
    pub(super) fn following(&self, process: Process) -> Following {
        let (card, is_misled) = match process {
            Process::Meta(_) => (self.cards[0].clone(), false),
            Process::OldMeta(_) => (self.cards[1].clone(), true),
            _ => (None, self.misled.contains(&process)),
        };
        Following {
            card,
            is_misled,
            ..Following::default()
        }
    }

    /// Returns the card of `incarnation`, if that is the current or the previous one, and not the original.
    pub(super) fn card_of(&self, incarnation: ClusterIncarnation) -> Option<Rc<IncarnationCard>> {
        let mut cards = self.cards.iter().flatten();
        cards.find(|card| card.incarnation() == incarnation).cloned()
    }

    /// Returns the current incarnation of the metadata.
    pub(super) fn incarnation(&self) -> ClusterIncarnation {
        self.following(Process::Meta(0)).incarnation()
    }
}

impl World {
    /// Runs the phase with load and faults, in which all metadata is lost and recovered `Options::recoveries` times.
    pub(super) fn load_with_recoveries(&mut self) -> Result<(), Violation> {
        let mut is_finished = true;
        for left in (0..self.options.recoveries).rev() {
            if is_finished {
                self.work_before_loss()?;
            }
            self.lose_metadata()?;
            // Sometimes the next loss comes in the middle of this recovery.
            is_finished = left == 0 || self.chance(750);
            if is_finished {
                self.finish_recovery()?;
                self.work_after_finish()?;
            }
            self.stop_old_servers();
            if is_finished {
                self.adopt_the_rest()?;
            }
        }
        self.users.is_careful = false;
        self.work_at_length()?;
        self.work_up_to(1000)
    }

    /// Returns the state of `process` and its position, if `process` is a current metadata server that is ahead of
    /// `seen`.
    pub(super) fn state_after(&self, process: Process, seen: LogPosition) -> Option<(LogPosition, &State)> {
        let (Process::Meta(_), Some(Actor::Meta(meta))) = (process, &self.slots[&process].actor) else {
            return None;
        };
        let position = (meta.state().incarnation(), meta.applied());
        (position > seen).then(|| (position, meta.state()))
    }

    /// Runs a share of the phase with faults, if the seed has schedules or remote hosts. These change the metadata only
    /// rarely, and must do so before each backup, between the backup and the loss, and after the last recovery.
    fn work_at_length(&mut self) -> Result<(), Violation> {
        if !self.options.schedules && !self.options.initiators {
            return Ok(());
        }
        let end = self.now() + self.options.faulty / (2 * u32::from(self.options.recoveries) + 1);
        while self.now() < end {
            self.work(end.saturating_since(self.now()).min(SLOW_LOOK))?;
        }
        Ok(())
    }

    fn work_before_loss(&mut self) -> Result<(), Violation> {
        self.users.is_careful = false;
        let with_users_ms = if self.options.snapshots { 2000 } else { 700 };
        self.work_up_to(with_users_ms)?;
        self.work_at_length()?;
        self.recoveries.backups.extend(self.newest_state().cloned());
        self.create_and_grow()?;
        self.work_at_length()?;
        if self.options.snapshots {
            self.work_up_to(with_users_ms)?;
        }
        self.users.is_careful = true;
        // Wait until each volume has been used. Devices know nothing of a volume that was never attached, so a recovery
        // could not restore it.
        self.wait_until("each volume is used", |world| {
            let is_used = |volume| world.was_used_after(volume, Generation::NONE);
            Ok((0..world.options.volumes.len()).all(is_used) && world.are_restores_on_devices())
        })?;
        self.work_up_to(1000)?;
        self.switch_nodes_off();
        // The longest of these delays lets the holders eject the nodes that are off, and the leader replace them.
        let most_ms = *self.recoveries.rng.pick(&[0, 0, 1000, 3000, 12_000]);
        self.work_up_to(most_ms)?;
        if most_ms > 0 && self.chance(400) {
            // Swap the absent nodes: those with the oldest configurations return, and others are switched off.
            let back = self.losses.away.clone();
            self.switch_nodes_off();
            back.into_iter().for_each(|node| self.come_back(node));
        }
        self.stir()?;
        if self.chance(400) {
            // Lose the metadata right after a group's configuration is committed, before its members have received it.
            let before = self.recoveries.seen.configurations();
            self.collect_network();
            self.run_until(TIMEOUT, |world| world.recoveries.seen.configurations() > before)?;
            return Ok(());
        }
        self.work_up_to(20)
    }

    /// Whether the devices know the volume with the index `volume` from an attachment later than generation `before`.
    pub(super) fn was_used_after(&self, volume: usize, before: Generation) -> bool {
        if !self.options.initiators {
            let mut sessions = self.sessions.iter();
            return sessions.any(|it| it.volume == volume && it.seal_probed > Some(before));
        }
        // Remote hosts have no sessions that would show this, so look at the devices.
        let id = self.volumes[volume].created.id;
        let Some(record) = self.newest_state().and_then(|state| state.volumes().get(&id)) else {
            return false;
        };
        let head = record.history.rollback.as_ref().map(|it| it.head);
        let listings = (0..self.options.nodes).filter_map(|node| self.listing(node));
        let reports = Vec::from_iter(listings.flat_map(|(_, all)| all).filter(|it| {
            let has_head = it.table.as_ref().map(|it| it.table.head()) >= head;
            it.volume == id && it.sealed > before && it.descriptor.is_some() && has_head
        }));
        (0..record.layout.stripes()).all(|index| {
            let has_group = reports
                .iter()
                .filter(|it| it.groups.iter().any(|(of, _)| of.0 == index));
            has_group.count() >= record.quorums().in_sync_min()
        })
    }

    /// Randomly starts a growth, a take-over or the crash of a client, so that the next step of the recovery is likely
    /// to race with a change of a size, a grant or a configuration.
    fn stir(&mut self) -> Result<(), Violation> {
        for kind in [FaultKind::Grow, FaultKind::TakeOver, FaultKind::KillClient] {
            // A take-over needs ordinary guests.
            if kind == FaultKind::TakeOver && self.options.initiators {
                continue;
            }
            if self.chance(350) && (kind == FaultKind::Grow || self.options.has_faults()) {
                self.inject(kind)?;
            }
        }
        Ok(())
    }

    fn create_and_grow(&mut self) -> Result<(), Violation> {
        let count = self.options.volumes.len();
        if self.chance(600) && count < VOLUMES_MAX && count == self.volumes.len() && !self.options.initiators {
            let mut volume = self.options.volumes[0].clone();
            let may_drain = self.options.faults.weights[FaultKind::Drain as usize] > 0;
            let places = BTreeSet::from_iter(self.present_nodes().into_iter().map(|node| self.domain(node)))
                .len()
                .saturating_sub(if may_drain { DRAINING_MAX } else { 0 })
                // Do not count the faulty disk, because a device that has lost writes gets no new replicas.
                .saturating_sub(self.options.has_bad_disk().into());
            if places < self.options.copies_min().into() && self.options.copies_min() > 1 {
                return self.inject(FaultKind::Grow);
            }
            volume.set_copies(volume.copies.min(places.max(1) as u8));
            self.options.volumes.push(volume.clone());
            self.deliver(
                Process::Operator,
                Input::Operator(operator::OperatorRequest::Create(vec![volume], Vec::new())),
            )?;
        }
        self.inject(FaultKind::Grow)
    }

    /// Cancels all drains. Concurrent drains may leave too few nodes for a new volume, or for a growth.
    pub(super) fn make_room(&mut self) -> Result<(), Violation> {
        let state = self.newest_state();
        let nodes = state.into_iter().flat_map(State::nodes);
        let draining: Vec<_> = nodes
            .filter(|(_, node)| node.draining.is_some())
            .map(|(id, _)| *id)
            .collect();
        draining.into_iter().try_for_each(|node| self.drain(node, false))
    }

    fn present_nodes(&self) -> Vec<u8> {
        (0..self.options.nodes)
            .filter(|node| !self.losses.holds(Process::Node(*node)))
            .collect()
    }

    /// Cuts the power of some nodes, and keeps them offline: none, one, a random subset, or all members of the newest
    /// volume's first group. At least one node stays on.
    fn switch_nodes_off(&mut self) {
        let present = self.present_nodes();
        let mut absent: Vec<u8> = match self.recoveries.rng.below(6) {
            0 | 1 => Vec::new(),
            2 | 3 => vec![*self.recoveries.rng.pick(&present)],
            4 => present.iter().copied().filter(|_| self.chance(400)).collect(),
            _ => self
                .in_sync_nodes(self.group_at(self.volumes.len() - 1, 0))
                .unwrap_or_default(),
        };
        absent.retain(|node| present.contains(node));
        absent.truncate(present.len() - 1);
        for node in absent {
            self.kill(Process::Node(node), true);
            self.losses.away.insert(node);
        }
    }

    fn switch_nodes_on(&mut self) {
        self.losses
            .away
            .clone()
            .into_iter()
            .for_each(|node| self.come_back(node));
    }

    /// Chooses the state from which the metadata is recovered: that of the running server which has applied the fewest
    /// entries, a backup, or an empty one.
    fn choose_source(&mut self) -> State {
        let survivor = self
            .meta_states()
            .min_by_key(|(applied, _)| *applied)
            .map(|(_, state)| state.clone());
        let Recoveries { rng, backups, .. } = &mut self.recoveries;
        let (name, state) = match (rng.below(3), survivor) {
            (0, Some(state)) => ("recover-survivor", state),
            (1, _) if !backups.is_empty() => ("recover-backup", rng.pick(backups).clone()),
            _ => ("recover-nothing", State::default()),
        };
        self.count(name);
        state
    }

    fn lose_metadata(&mut self) -> Result<(), Violation> {
        let source = self.choose_source();
        let newest = self.newest_state().cloned();
        self.recoveries.lost_states.extend(newest);
        let metas = 0..self.options.metas;
        metas.clone().for_each(|index| self.kill(Process::Meta(index), true));
        self.users.lose_metadata();
        self.recoveries.source = source.clone();
        let time_ms = self.true_ms();
        let second = (time_ms / 1000).max(self.recoveries.incarnation().unix_s() + 1);
        let incarnation = ClusterIncarnation::at(second, self.recoveries.rng.word() as u32);
        let card = self.setup.recover(source, incarnation, time_ms, self.levels.cluster);
        let card = card.map_err(|refusal| self.broken("lost metadata is recovered", refusal.message))?;
        self.recoveries.cards = [Some(card.into()), self.recoveries.cards[0].take()];
        self.recoveries.seen.listings.clear();
        if self.chance(400) {
            self.start_old_servers()?;
        }
        self.work_up_to(1000)?;
        metas
            .into_iter()
            .try_for_each(|index| self.start(Process::Meta(index)))?;
        self.work_up_to(2500)?;
        // Nodes try all server addresses sooner or later, so they now find the recovered servers. Other processes may
        // keep calling the old ones.
        self.mislead(|world, process| {
            !matches!(process, Process::Node(_)) && world.recoveries.misled.contains(&process)
        });
        Ok(())
    }

    fn start_old_servers(&mut self) -> Result<(), Violation> {
        self.count("old-servers-return");
        self.initiators.hosts.checker.may_meet_old_servers = true;
        (0..self.options.metas).try_for_each(|index| self.start(Process::OldMeta(index)))?;
        let others = *self.recoveries.rng.pick(&[0, 0, 400]);
        self.mislead(|world, process| {
            world.chance(if matches!(process, Process::Client(_)) {
                700
            } else {
                others
            })
        });
        Ok(())
    }

    fn stop_old_servers(&mut self) {
        (0..self.options.metas).for_each(|index| self.kill(Process::OldMeta(index), true));
        self.mislead(|_, _| false);
    }

    fn mislead(&mut self, mut chosen: impl FnMut(&mut World, Process) -> bool) {
        let callers = self
            .processes()
            .into_iter()
            .filter(|process| !matches!(process, Process::Meta(_)));
        self.recoveries.misled = callers.clone().filter(|process| chosen(self, *process)).collect();
        for process in callers {
            if let Some(slot) = self.slots.get_mut(&process) {
                slot.following.is_misled = self.recoveries.misled.contains(&process);
            }
        }
    }

    /// Returns the newest state of the metadata servers, if each node that is not lost or kept offline has reported its
    /// replicas to the recovery.
    fn state_with_all_reports(&self) -> Option<&State> {
        let has_all = |state: &&State| {
            self.present_nodes()
                .iter()
                .all(|node| !state.awaits_replica_report(&self.setup.device(*node)))
        };
        self.newest_state().filter(has_all)
    }

    /// Returns the devices that are permanently lost or were replaced, and so will never report to a recovery.
    fn destroyed_devices(&self) -> Vec<DeviceUuid> {
        let gone = self.losses.gone.iter().map(|node| self.setup.device(*node).uuid);
        gone.chain(self.setup.replaced_devices()).collect()
    }

    fn finish_recovery(&mut self) -> Result<(), Violation> {
        self.stir()?;
        self.wait_until("the recovery is finished", |world| {
            let Some(state) = world.state_with_all_reports() else {
                return Ok(false);
            };
            if !state.is_recovering() {
                return Ok(true);
            }
            if world.recoveries.seen.is_double_loss(state) {
                world.count("nodes-called-back");
                world.switch_nodes_on();
                return Ok(false);
            }
            let away = world.losses.away.iter().map(|node| world.setup.device(*node).uuid);
            let lost = away.chain(world.destroyed_devices()).collect();
            world.command(
                FinishRecovery {
                    lost,
                    accept_loss: Vec::new(),
                }
                .into(),
            )?;
            Ok(false)
        })?;
        if !self.losses.away.is_empty() {
            self.count("finish-with-lost");
        }
        self.check_and_grow_again()
    }

    fn work_after_finish(&mut self) -> Result<(), Violation> {
        if self.chance(200) {
            self.start_old_servers()?;
        }
        self.create_and_grow()?;
        self.stir()?;
        self.work_up_to(2500)
    }

    /// Brings all nodes back. The operator then adopts each volume that is only found now, and discards the newer
    /// replicas that have appeared for volumes which are already served.
    fn adopt_the_rest(&mut self) -> Result<(), Violation> {
        self.switch_nodes_on();
        self.wait_until("all volumes are served", |world| {
            let Some(state) = world.state_with_all_reports().cloned() else {
                return Ok(false);
            };
            // A fault may take a node away again before it has reported. The refusal of the adoption then tells the
            // operator to start that node.
            let is_awaited = |node: &u8| state.awaits_replica_report(&world.setup.device(*node));
            if !state.discovered().is_empty() && world.losses.away.iter().any(is_awaited) {
                world.count("nodes-called-back");
                world.switch_nodes_on();
                return Ok(false);
            }
            // Skip a volume whose descriptor needs the next feature level. It can be adopted only after the leader has
            // raised the level (rule U4).
            for (&volume, found) in state.discovered().iter().filter(|(_, it)| it.deferred.is_none()) {
                // The users of schedules purge volumes, which an older source of the recovery still lists.
                if !world.has_guest(volume) && found.coverage(&state) == Coverage::Missing {
                    world.count("discard-not-seen");
                    world.command(DiscardFound { volume }.into())?;
                    continue;
                }
                // A volume can look incomplete because a member never got its replica. All surviving devices have
                // reported, so accepting the loss must not lose any data.
                let accept_loss = found.coverage(&state) != Coverage::Complete;
                world.count(if accept_loss { "adopt-short" } else { "adopt" });
                world.command(
                    AdoptVolume {
                        volume,
                        lost: world.destroyed_devices(),
                        accept_loss,
                        acknowledge: Default::default(),
                    }
                    .into(),
                )?;
            }
            for &volume in state.recovery().newer.keys() {
                world.unlock_for_discard(&state, volume)?;
                world.command(DiscardFound { volume }.into())?;
            }
            let served = world
                .volumes
                .iter()
                .filter(|it| state.volumes().contains_key(&it.created.id));
            let has_others = state
                .discovered()
                .iter()
                .any(|(id, it)| !world.has_guest(*id) && it.deferred.is_none());
            Ok(served.count() == world.options.volumes.len() && state.recovery().newer.is_empty() && !has_others)
        })?;
        self.check_and_grow_again()
    }

    /// Lets the operator discard the replicas that a device brings back after the end of the recovery, if it was down
    /// when the loss of its writes was accepted.
    pub(super) fn discard_replicas_given_up(&mut self) -> Result<(), Violation> {
        let given_up = |state: &State| {
            let has_lost = |id: &VolumeId| state.groups_of(*id).any(|(_, group)| group.origin.loss_accepted);
            Vec::from_iter(state.recovery().newer.keys().copied().filter(has_lost))
        };
        if self.newest_state().is_none_or(|state| given_up(state).is_empty()) {
            return Ok(());
        }
        self.wait_until("the replicas that were given up are discarded", |world| {
            let Some(state) = world.newest_state().cloned() else {
                return Ok(false);
            };
            for volume in given_up(&state) {
                world.unlock_for_discard(&state, volume)?;
                world.command(DiscardFound { volume }.into())?;
            }
            Ok(given_up(&state).is_empty())
        })
    }

    /// Unlocks the snapshots that keep the newer replicas of `volume` from being discarded. After an accepted loss,
    /// these replicas may be the last ones of the snapshots from before the recovery.
    fn unlock_for_discard(&mut self, state: &State, volume: VolumeId) -> Result<(), Violation> {
        let has_lost = state.groups_of(volume).any(|(_, group)| group.origin.loss_accepted);
        let Some(record) = state.volumes().get(&volume).filter(|_| has_lost) else {
            return Ok(());
        };
        let locked = record.history.snapshots.iter().filter(|(_, it)| it.lock.is_some());
        let at_risk = locked.filter(|(_, it)| it.cut.generation().get() < record.generation_floor);
        let snapshots = Vec::from_iter(at_risk.map(|(layer, _)| (volume, *layer)));
        if snapshots.is_empty() {
            return Ok(());
        }
        self.users.unlocked.extend(&snapshots);
        self.tell_leader(Order::Command(UnlockSnapshots { snapshots }.into()))
    }

    fn check_and_grow_again(&mut self) -> Result<(), Violation> {
        if self.check_records().is_err() {
            // A server that has just restarted shows an old state until there is a leader, so wait for one and check
            // again.
            self.run_until(WAIT_BOUND, |world| world.has_leader())?;
            self.check_records()?;
        }
        self.grow_again()
    }

    /// Repeats the growths that the recovery has lost. A recovery may lose a new size if no guest has written beyond
    /// the old one, but the guests still expect the new size.
    fn grow_again(&mut self) -> Result<(), Violation> {
        self.lost_growths()
            .into_iter()
            .try_for_each(|(id, bytes)| self.grow_to(id, bytes))
    }

    pub(super) fn lost_growths(&self) -> Vec<(VolumeId, u64)> {
        let known = self.volumes.iter().zip(&self.options.volumes);
        known
            .map(|(volume, options)| (volume.created.id, options.bytes))
            .filter(|&(id, bytes)| self.served_bytes(id).is_some_and(|served| served < bytes))
            .collect()
    }

    /// Repeats the growths that a recovery has lost, because guests wait for them. Cancels all drains first, since the
    /// metadata servers refuse a growth while too many devices drain.
    pub(super) fn make_room_for_lost_growths(&mut self) -> Result<(), Violation> {
        if self.options.recoveries == 0 || self.lost_growths().is_empty() {
            return Ok(());
        }
        // A growth is refused on full devices too.
        self.free_all();
        let has_no_drain = |state: &State| state.nodes().values().all(|node| node.draining.is_none());
        let end = self.now() + WAIT_BOUND;
        // An earlier request to drain a node may still be in flight, and take effect after the first attempt.
        loop {
            self.make_room()?;
            if self.run_until(UNDRAIN_AFTER, |world| world.newest_state().is_some_and(has_no_drain))? {
                break;
            }
            if self.now() >= end {
                return Err(self.broken("an operator can end a drain", "a node still drains".to_string()));
            }
        }
        self.grow_again()?;
        // The metadata servers also refuse a growth while devices that have just returned still count as unresponsive,
        // so the operator retries.
        while !self.run_until(GROW_AGAIN_AFTER, |world| world.lost_growths().is_empty())? && self.now() < end {
            self.grow_again()?;
        }
        // If permanent losses have left too few devices, the refusal tells the operator to add nodes.
        if !self.lost_growths().is_empty() && self.replace_lost_nodes() {
            return self.make_room_for_lost_growths();
        }
        Ok(())
    }

    fn served_bytes(&self, id: VolumeId) -> Option<u64> {
        Some(self.newest_state()?.volumes().get(&id)?.size_bytes)
    }

    pub(super) fn newest_state(&self) -> Option<&State> {
        Some(self.meta_states().max_by_key(|(applied, _)| *applied)?.1)
    }

    /// Delivers an operator's `command` to all metadata servers. It bypasses the network, so that it can't be delayed
    /// into a later recovery.
    fn command(&mut self, command: Command) -> Result<(), Violation> {
        self.note(format_args!("the operator says {command:?}"));
        let from = Process::Operator;
        let message = Msg::Call {
            id: 0,
            request: Request::Command(command),
        };
        let input = Input::Net(Delivery::Message { from, message });
        (0..self.options.metas).try_for_each(|index| self.deliver(Process::Meta(index), input.clone()))
    }

    fn wait_until(
        &mut self,
        what: &str,
        mut is_so: impl FnMut(&mut World) -> Result<bool, Violation>,
    ) -> Result<(), Violation> {
        let began = self.now();
        while !is_so(self)? {
            let waited = self.now().saturating_since(began);
            if waited > WAIT_BOUND {
                let words = format!(
                    "it is never true that {what}: {:?}",
                    self.newest_state().map(|state| (state.recovery(), state.devices()))
                );
                return Err(self.broken("lost metadata is recovered", words));
            }
            self.recoveries.is_calm = waited > TIMEOUT;
            if waited > UNDRAIN_AFTER && self.volumes.len() < self.options.volumes.len() {
                self.make_room()?;
            }
            // A node may be lost after a volume was requested. The refusal then tells the operator to add one.
            if waited > ADD_NODES_AFTER && self.volumes.len() < self.options.volumes.len() {
                self.switch_nodes_on();
                self.replace_lost_nodes();
            }
            if waited > ADD_NODES_AFTER && self.is_new_volume_unavailable() {
                self.switch_nodes_on();
            }
            if waited > FREE_AFTER {
                self.free_all();
            }
            self.work(LOOK)?;
        }
        self.recoveries.is_calm = false;
        self.note(format_args!("{what}"));
        Ok(())
    }

    /// Whether a volume was never used, and has a group with too few members present for an attachment. It was then
    /// placed on nodes whose absence the leader had not noticed yet.
    fn is_new_volume_unavailable(&self) -> bool {
        let Some(state) = self.newest_state() else { return false };
        let mut unused = (0..self.volumes.len()).filter(|index| !self.was_used_after(*index, Generation::NONE));
        unused.any(|index| {
            let created = &self.volumes[index].created;
            let mut groups = state.groups_of(created.id);
            groups.any(|(_, group)| self.present_members(group).len() < group.seal_quorum(&created.volume))
        })
    }

    fn work_up_to(&mut self, most_ms: u64) -> Result<(), Violation> {
        let end = self.now() + self.recoveries.rng.span(Duration::ZERO, Duration::from_millis(most_ms));
        while self.now() < end {
            self.work(end.saturating_since(self.now()).min(LOOK))?;
        }
        Ok(())
    }

    /// Runs the simulation for `span`, and lets the guests begin up to `OPS_PER_LOOK` operations at random moments in
    /// it.
    fn work(&mut self, span: Duration) -> Result<(), Violation> {
        self.options.ops_max = self.history.ops().len() as u32 + OPS_PER_LOOK;
        for index in self.open_sessions() {
            let client = self.sessions[index].client;
            let volume = self.sessions[index].handle;
            let at = self.now() + self.recoveries.rng.span(Duration::ZERO, span);
            self.schedule.at(
                at,
                super::world::Event::Guest {
                    client,
                    volume,
                    session: index as u32,
                },
            );
        }
        self.collect_network();
        self.pass(span)?;
        self.check_listings()
    }

    fn chance(&mut self, permille: u32) -> bool {
        self.recoveries.rng.permille(permille)
    }

    fn count(&mut self, name: &'static str) {
        self.note(format_args!("recovery: {name}"));
        *self.faulting.counts.entry(name).or_default() += 1;
    }
}

#[cfg(test)]
mod creation_tests;
#[cfg(test)]
mod last_copy_tests;
#[cfg(test)]
mod reverted_growth_tests;
