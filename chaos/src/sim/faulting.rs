//! Injects faults into the simulated cluster, and ends them.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::ids::{DeviceId, NodeId, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::time::Time;
use cairn_testkit::rng::{Rng, mix};

use super::actors::{Actor, Input, operator};
use super::disk::DiskErrors;
use super::nemesis::FaultKind;
use super::options::Options;
use super::overflow;
use super::process::Process;
use super::split::Play;
use super::world::{Event, GROWN_BLOCKS, SessionPhase, World};
use crate::checker::history::Violation;

/// Seeds with full devices in which all devices fill at once, per thousand. Guests then wait or get `ENOSPC`.
const ALL_FULL_PERMILLE: u32 = 500;
/// Interval at which the simulator starts a guest for each unused volume.
const KEEP_INTERVAL: Duration = Duration::from_millis(150);

/// Time for which a node is down when its device becomes full, or gets room again.
const RESTART_PAUSE: Duration = Duration::from_millis(50);

/// A volume is not grown if guests use more block ranges (regions) of it than this. Each growth adds ranges.
const GROWN_REGIONS_MAX: usize = 7;

/// A scheduled event that starts or ends a fault.
#[derive(Clone, Debug)]
pub(super) enum Strike {
    /// Inject the next random fault.
    Next,
    /// Start a guest for each unused volume.
    Keep,
    Restart(Process),
    /// The power of a process's host fails for a moment.
    Power(Process),
    Thaw(Process),
    Unblock(Vec<(Process, Process)>),
    Flap {
        way: (Process, Process),
        blocked: bool,
        turns: u32,
    },
    Unslow(Process),
    UnslowDisk(u8),
    Unstick(u8),
    /// The I/O errors of this node's disk end. If the node has marked its device as failed, it is restarted.
    Mend(u8),
    /// A device has room again.
    Free(u8),
    /// A node that was away is back.
    Return(u8),
    /// The drain of a node ends.
    Undrain(NodeId),
    /// Inject the loss `kind` on `node` as soon as a group is changing its members, as during an ejection. `looks` is
    /// the number of polls that are left.
    Race {
        kind: FaultKind,
        node: u8,
        looks: u32,
    },
    /// Continue the current scripted fault sequence (see `split`).
    Play,
    /// The disk of a node gains blocks.
    GrowDisk {
        node: u8,
        blocks: u64,
    },
    /// Possibly change the compression policy, or damage compressed data.
    Compression,
    /// A node's host is cloned, and the copy (the twin) starts.
    Twin,
    /// The operator takes the next step of a rolling upgrade.
    Upgrade,
    /// The operator changes the number of replicas of a volume.
    ChangeReplicas,
    /// A device is lost shortly after a request to change the number of replicas, if every group can survive the loss.
    LoseDuringChange,
    /// The operator checks the faulty disk, and replaces it if necessary.
    TendBadDisk,
    /// The next step of an outage.
    Outage(super::outage::Step),
}

/// The fault generator of one simulation.
pub(super) struct Faulting {
    pub(super) active: bool,
    /// The time at which all faults were ended.
    pub(super) healed_at: Option<Time>,
    pub(super) rng: Rng,
    weights: [u32; FaultKind::COUNT],
    interval: Duration,
    span: Duration,
    /// The scripted fault sequence (see `split`) that is in progress, if any.
    pub(super) play: Option<Play>,
    /// Number of faults and other counted events, by name.
    pub(super) counts: BTreeMap<&'static str, u64>,
}

impl Faulting {
    pub(super) fn new(options: &Options) -> Faulting {
        Faulting {
            active: false,
            healed_at: None,
            rng: Rng::stream(options.seed, "faults"),
            weights: options.faults.weights,
            interval: options.faults.interval,
            span: options.faults.span,
            play: None,
            counts: BTreeMap::new(),
        }
    }
}

impl World {
    /// Starts the guests and the injection of faults.
    pub(super) fn begin_faults(&mut self) {
        self.faulting.active = true;
        let now = self.now();
        self.schedule.at(now, Event::Nemesis(Strike::Keep));
        if self.options.has_faults() {
            self.schedule.at(now, Event::Nemesis(Strike::Next));
        }
    }

    /// Ends all faults and the load, and restarts the processes that are down.
    pub(super) fn heal(&mut self) -> Result<(), Violation> {
        self.faulting.active = false;
        self.faulting.play = None;
        for session in &mut self.sessions {
            session.guest.aim = None;
        }
        self.busy = false;
        self.end_followers();
        let now = self.now();
        self.faulting.healed_at = Some(now);
        self.trace.event(now, &[50], format_args!("everything heals"));
        self.net.heal(now);
        self.collect_network();
        // Leave one device full, to test that guests can work with the replicas on the other devices.
        let full = self.setup.full_nodes();
        full.into_iter().skip(1).for_each(|node| self.fill(node, false));
        for node in 0..self.options.nodes {
            let tokens = self.disks[usize::from(node)].heal();
            self.unstick(node, tokens);
            self.end_of_failed(node);
        }
        // The phase with faults may end before its time, when the guests have done all their operations.
        self.setup.movers_fail_until = Time::ZERO;
        for slot in self.slots.values_mut() {
            if let Some(Actor::Mover(mover)) = &mut slot.actor {
                mover.heal();
            }
        }
        for process in self.processes() {
            if let Some(slot) = self.slots.get_mut(&process)
                && std::mem::take(&mut slot.frozen) > 0
            {
                self.thaw(process)?;
            }
            let late = self.faulting.rng.span(Duration::ZERO, Duration::from_millis(200));
            self.schedule.at(now + late, Event::Nemesis(Strike::Restart(process)));
        }
        Ok(())
    }

    pub(super) fn strike(&mut self, strike: Strike) -> Result<(), Violation> {
        if !self.faulting.active && !matches!(strike, Strike::Restart(_) | Strike::TendBadDisk) {
            return Ok(());
        }
        match strike {
            Strike::Next if self.awaits_overflow() => self.later(overflow::POLL_INTERVAL, Strike::Next),
            Strike::Next => {
                self.inject_any()?;
                let pause = self.faulting.rng.spread(self.faulting.interval);
                self.later(pause, Strike::Next);
            }
            Strike::Keep => {
                self.keep_volumes_in_use()?;
                self.later(KEEP_INTERVAL, Strike::Keep);
            }
            Strike::Restart(process) => self.start(process)?,
            Strike::TendBadDisk => self.tend_bad_disk()?,
            Strike::Outage(step) => self.continue_outage(step)?,
            Strike::Power(process) => {
                self.kill(process, true);
                let span = self.span();
                self.later(span, Strike::Restart(process));
            }
            Strike::Thaw(process) => {
                if let Some(slot) = self.slots.get_mut(&process) {
                    slot.frozen = slot.frozen.saturating_sub(1);
                }
                self.note(format_args!("{process} goes on"));
                self.thaw(process)?;
            }
            Strike::Unblock(ways) => {
                let now = self.now();
                self.note(format_args!("ways open again: {ways:?}"));
                for (from, to) in ways {
                    self.net.block(now, from, to, false);
                }
            }
            Strike::Flap { way, blocked, turns } => self.flap(way, blocked, turns),
            Strike::Unslow(process) => {
                self.net.slow(process, Duration::ZERO);
                self.net.limit_bandwidth(process, None);
            }
            Strike::UnslowDisk(node) => self.disks[usize::from(node)].slow(false),
            Strike::Unstick(node) => {
                let tokens = self.disks[usize::from(node)].stuck(false);
                self.unstick(node, tokens);
            }
            Strike::Mend(node) => self.mend(node),
            Strike::Free(node) => self.fill(node, false),
            Strike::Return(node) => self.come_back(node),
            Strike::Undrain(node) => self.drain(node, false)?,
            Strike::Race { kind, node, looks } => self.race(kind, node, looks),
            Strike::Compression => self.compression_turn()?,
            Strike::Play => self.go_on_playing()?,
            Strike::GrowDisk { node, blocks } => self.grow_disk(node, blocks)?,
            Strike::Twin => self.start_twin()?,
            Strike::Upgrade => self.install_next()?,
            Strike::ChangeReplicas => self.change_replicas()?,
            Strike::LoseDuringChange => self.lose_during_change()?,
        }
        Ok(())
    }

    pub(super) fn note(&mut self, words: std::fmt::Arguments<'_>) {
        let now = self.now();
        self.trace.note(now, words);
    }

    pub(super) fn later(&mut self, span: Duration, strike: Strike) {
        let at = self.now() + span;
        self.schedule.at(at, Event::Nemesis(strike));
    }

    pub(super) fn span(&mut self) -> Duration {
        self.faulting.rng.spread(self.faulting.span)
    }

    /// Draws one of the seed's faults, and injects it unless faults are paused.
    pub(super) fn inject_any(&mut self) -> Result<(), Violation> {
        let kind = FaultKind::ALL[self.faulting.rng.weighted(&self.faulting.weights)];
        if self.must_wait(kind) || self.recoveries.is_calm || self.outages.is_degraded_pending {
            return Ok(());
        }
        self.inject(kind)
    }

    pub(super) fn inject(&mut self, kind: FaultKind) -> Result<(), Violation> {
        let now = self.now();
        self.trace
            .event(now, &[51, kind as u64], format_args!("fault: {}", kind.name()));
        *self.faulting.counts.entry(kind.name()).or_default() += 1;
        match kind {
            FaultKind::KillMeta => self.kill_one(|p| matches!(p, Process::Meta(_)), false),
            FaultKind::KillNode => self.kill_one(|p| matches!(p, Process::Node(_)), false),
            FaultKind::KillClient => self.kill_one(|p| matches!(p, Process::Client(_)), false),
            FaultKind::PowerNode => self.kill_one(|p| matches!(p, Process::Node(_)), true),
            FaultKind::KillAll => self.kill_all(false),
            FaultKind::PowerAll => self.kill_all(true),
            FaultKind::Freeze => self.freeze(),
            FaultKind::Isolate => self.isolate(),
            FaultKind::OneWay if self.faulting.rng.permille(300) => self.cut_data_path(),
            FaultKind::OneWay => {
                if let Some((a, b)) = self.pair() {
                    self.block(vec![(a, b)]);
                }
            }
            FaultKind::Flapping => {
                if let Some(way) = self.pair() {
                    let turns = self.faulting.rng.within(4, 20) as u32;
                    self.flap(way, true, turns);
                }
            }
            FaultKind::SplitMeta => self.split_meta(),
            FaultKind::SlowNetwork => {
                let process = *self.faulting.rng.pick(&self.processes());
                let extra = self
                    .faulting
                    .rng
                    .span(Duration::from_millis(1), Duration::from_millis(300));
                // In half of the seeds the cause is a narrow link, on which a block takes about a tenth of that time.
                match Rng::stream(self.options.seed, "narrow-links").permille(500) {
                    true => self
                        .net
                        .limit_bandwidth(process, Some(40_000_000 / extra.as_millis() as u64)),
                    false => self.net.slow(process, extra),
                }
                let span = self.span();
                self.later(span, Strike::Unslow(process));
            }
            FaultKind::Reset => {
                let links = self.net.established();
                if !links.is_empty() {
                    let link = *self.faulting.rng.pick(&links);
                    self.net.reset(now, link);
                }
            }
            FaultKind::HalfOpen => {
                let links = self.net.established();
                if !links.is_empty() {
                    let link = *self.faulting.rng.pick(&links);
                    self.net.silence(link);
                }
            }
            FaultKind::SlowDisk => {
                let node = self.faulting.rng.index(self.disks.len()) as u8;
                self.disks[usize::from(node)].slow(true);
                let span = self.span();
                self.later(span, Strike::UnslowDisk(node));
            }
            FaultKind::StuckDisk => {
                let node = self.faulting.rng.index(self.disks.len()) as u8;
                let tokens = self.disks[usize::from(node)].stuck(true);
                self.unstick(node, tokens);
                let span = self.span();
                self.later(span, Strike::Unstick(node));
            }
            FaultKind::Drain => self.drain_one()?,
            FaultKind::AddNode => self.add_node()?,
            FaultKind::NodeGone => self.node_gone(),
            FaultKind::GreyNode => self.grey_node(),
            FaultKind::TakeOver => self.take_over()?,
            FaultKind::Zombie => self.zombie()?,
            FaultKind::Split => self.begin_play(),
            FaultKind::HandOver => self.hand_over()?,
            FaultKind::Grow => self.grow()?,
            FaultKind::ClockJump => self.jump_clock()?,
            FaultKind::ReadError => self.device_errors(true),
            FaultKind::WriteError => self.device_errors(false),
            FaultKind::Full => self.fill_devices(),
            FaultKind::BitRot
            | FaultKind::LostWrite
            | FaultKind::Misdirected
            | FaultKind::StaleSector
            | FaultKind::MisdirectedRead
            | FaultKind::BadSector => {
                let blocks = if kind == FaultKind::BitRot { 8 } else { 1 };
                for _ in 0..self.faulting.rng.within(1, blocks) {
                    let recent = *self.faulting.rng.pick(&[4, 64, usize::MAX, usize::MAX]);
                    self.corrupt_disk(
                        kind,
                        if self.options.has_bad_disk() {
                            recent
                        } else {
                            usize::MAX
                        },
                    );
                }
            }
            FaultKind::Reverted => self.revert_disk(),
            FaultKind::Outage => self.begin_outage(),
            FaultKind::Wiped
            | FaultKind::Swapped
            | FaultKind::Replaced
            | FaultKind::NodeLost
            | FaultKind::NodeBack
            | FaultKind::DomainGone => {
                if !self.lose(kind) {
                    *self.faulting.counts.entry(kind.name()).or_default() -= 1;
                }
            }
            FaultKind::Release => {
                let open: Vec<usize> = self.open_sessions();
                if !open.is_empty() {
                    let session = *self.faulting.rng.pick(&open);
                    self.close(session)?;
                }
            }
        }
        self.collect_network();
        Ok(())
    }

    /// Returns the node that stays away, is slow, or has the faulty disk. It is the same for the whole seed, so that
    /// these faults never hit two nodes.
    pub(super) fn victim(&self) -> u8 {
        let first = self.options.nodes - self.options.late_nodes;
        (mix(self.options.seed) % u64::from(first)) as u8
    }

    fn node_gone(&mut self) {
        let node = self.victim();
        let victim = Process::Node(node);
        // The node often stays away for the rest of the run.
        let span = match self.faulting.rng.below(3) {
            0 => self.options.faulty,
            _ => self.span(),
        };
        match self.faulting.rng.below(4) {
            0 => {
                let power_too = self.faulting.rng.permille(500);
                self.kill(victim, power_too);
                self.later(span, Strike::Restart(victim));
            }
            1 => {
                if let Some(slot) = self.slots.get_mut(&victim) {
                    slot.frozen += 1;
                }
                self.later(span, Strike::Thaw(victim));
            }
            2 => {
                let tokens = self.disks[usize::from(node)].stuck(true);
                self.unstick(node, tokens);
                self.later(span, Strike::Unstick(node));
            }
            _ => {
                let now = self.now();
                let others = self.processes().into_iter().filter(|other| *other != victim);
                let ways: Vec<_> = others.flat_map(|other| [(victim, other), (other, victim)]).collect();
                for (from, to) in &ways {
                    self.net.block(now, *from, *to, true);
                }
                self.later(span, Strike::Unblock(ways));
            }
        }
    }

    fn grey_node(&mut self) {
        let node = self.victim();
        let span = self.span() * 3;
        if self.faulting.rng.permille(500) {
            self.disks[usize::from(node)].slow(true);
            return self.later(span, Strike::UnslowDisk(node));
        }
        let extra = self
            .faulting
            .rng
            .span(Duration::from_millis(20), Duration::from_millis(2000));
        self.net.slow(Process::Node(node), extra);
        self.later(span, Strike::Unslow(Process::Node(node)));
    }

    fn alive(&self, of: impl Fn(&Process) -> bool) -> Vec<Process> {
        let alive = self.slots.iter().filter(|(_, slot)| slot.actor.is_some());
        alive
            .map(|(process, _)| *process)
            .filter(|process| {
                !matches!(process, Process::Operator | Process::OldMeta(_) | Process::Twin) && of(process)
            })
            .collect()
    }

    fn kill_one(&mut self, of: impl Fn(&Process) -> bool, power_too: bool) {
        let candidates = self.alive(of);
        if candidates.is_empty() {
            return;
        }
        let process = *self.faulting.rng.pick(&candidates);
        self.kill(process, power_too);
        let span = self.span();
        self.later(span, Strike::Restart(process));
    }

    fn kill_all(&mut self, power_too: bool) {
        let span = self.span();
        for process in self.alive(|_| true) {
            self.kill(process, power_too);
            let late = self.faulting.rng.span(Duration::ZERO, span + Duration::from_millis(50));
            self.later(late, Strike::Restart(process));
        }
    }

    fn freeze(&mut self) {
        let candidates = self.alive(|_| true);
        if candidates.is_empty() {
            return;
        }
        let process = *self.faulting.rng.pick(&candidates);
        self.note(format_args!("{process} is frozen"));
        if let Some(slot) = self.slots.get_mut(&process) {
            slot.frozen += 1;
        }
        let span = match self.faulting.rng.below(4) {
            0 => Duration::from_millis(5000),
            1 => Duration::from_millis(1200),
            _ => self.span(),
        };
        self.later(span, Strike::Thaw(process));
    }

    pub(super) fn block(&mut self, ways: Vec<(Process, Process)>) {
        let now = self.now();
        self.note(format_args!("ways are cut: {ways:?}"));
        for (from, to) in &ways {
            self.net.block(now, *from, *to, true);
        }
        let span = self.span();
        self.later(span, Strike::Unblock(ways));
    }

    /// Cuts one direction between a node and a client, a repair worker or another node. The cut lasts until the phase
    /// with faults ends.
    fn cut_data_path(&mut self) {
        let rng = &mut self.faulting.rng;
        let node = rng.index(self.options.nodes.into()) as u8;
        let other = (node + 1 + rng.index(usize::from(self.options.nodes).max(2) - 1) as u8) % self.options.nodes;
        let client = Process::Client(rng.index(self.options.clients.into()) as u8);
        let peer = *rng.pick(&[client, client, Process::RepairWorker(other), Process::Node(other)]);
        let node = Process::Node(node);
        let (from, to) = *rng.pick(&[(peer, node), (node, peer)]);
        self.note(format_args!(
            "the path from {from} to {to} is cut until everything heals"
        ));
        let now = self.now();
        self.net.block(now, from, to, true);
        // Seeds with a metadata recovery wait for guests and nodes during the phase with faults. There the cut must end
        // by itself, or that wait could last forever.
        if self.options.recoveries > 0 {
            self.later(self.options.faulty, Strike::Unblock(vec![(from, to)]));
        }
    }

    fn isolate(&mut self) {
        let processes = self.processes();
        let isolated = *self.faulting.rng.pick(&processes);
        let others = processes.into_iter().filter(|other| *other != isolated);
        let ways = others
            .flat_map(|other| [(isolated, other), (other, isolated)])
            .collect();
        self.block(ways);
    }

    fn pair(&mut self) -> Option<(Process, Process)> {
        let processes = self.processes();
        for _ in 0..8 {
            let a = *self.faulting.rng.pick(&processes);
            let b = *self.faulting.rng.pick(&processes);
            let speak = match (a, b) {
                (Process::Meta(a), Process::Meta(b)) => a != b,
                (Process::Node(a), Process::Node(b)) => a != b,
                (Process::Client(_), Process::Client(_)) => false,
                _ => true,
            };
            if speak {
                return Some((a, b));
            }
        }
        None
    }

    fn flap(&mut self, way: (Process, Process), block: bool, turns: u32) {
        let now = self.now();
        self.net.block(now, way.0, way.1, block);
        if turns == 0 && !block {
            return;
        }
        let pause = self
            .faulting
            .rng
            .span(Duration::from_millis(5), Duration::from_millis(400));
        let next = Strike::Flap {
            way,
            blocked: !block,
            turns: turns.saturating_sub(1),
        };
        self.later(pause, next);
    }

    fn split_meta(&mut self) {
        let (left, right): (Vec<u8>, Vec<u8>) = (0..self.options.metas).partition(|_| self.faulting.rng.permille(500));
        let ways = left
            .iter()
            .flat_map(|a| right.iter().map(move |b| (Process::Meta(*a), Process::Meta(*b))));
        let ways: Vec<_> = ways.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
        if !ways.is_empty() {
            self.block(ways);
        }
    }

    /// Migrates a guest: opens its volume at a target, closes it at the source, and lets the guest continue at the
    /// target.
    fn hand_over(&mut self) -> Result<(), Violation> {
        let open = self.open_sessions();
        if open.is_empty() {
            return Ok(());
        }
        let source = *self.faulting.rng.pick(&open);
        let volume = self.sessions[source].volume;
        let free = self.free_clients(volume);
        if free.is_empty() {
            return Ok(());
        }
        let client = *self.faulting.rng.pick(&free);
        self.name_target(source)?;
        let target = self.open(client, volume)?;
        self.sessions[target].after = Some(source);
        self.close(source)
    }

    fn grow(&mut self) -> Result<(), Violation> {
        let volume = self.faulting.rng.index(self.volumes.len());
        let blocks = self.faulting.rng.within(GROWN_BLOCKS, u64::from(BLOCKS_PER_CHUNK));
        let blocks = blocks
            * if self.options.volumes[volume].gains_groups {
                3
            } else {
                1
            };
        let bytes = self.options.volumes[volume].bytes + blocks * BLOCK_BYTES as u64;
        if self.options.volumes[volume].regions.len() > GROWN_REGIONS_MAX {
            return Ok(());
        }
        let id = self.volumes[volume].created.id;
        self.grow_to(id, bytes)
    }

    pub(super) fn grow_to(&mut self, id: VolumeId, bytes: u64) -> Result<(), Violation> {
        let request = operator::OperatorRequest::Grow(id, bytes, self.gone_devices());
        self.deliver(Process::Operator, Input::Operator(request))
    }

    /// Returns the devices that are lost or away, and so must get no new groups.
    pub(super) fn gone_devices(&self) -> Vec<DeviceId> {
        let newest = self.meta_states().max_by_key(|(applied, _)| *applied);
        let devices = newest
            .into_iter()
            .flat_map(|(_, state)| state.devices().keys().copied());
        let is_gone = |node| self.losses.holds(Process::Node(node));
        devices
            .filter(|device| self.setup.node_of(device).is_none_or(is_gone))
            .collect()
    }

    /// Makes the clock of a random process jump forward. Nodes are exempt, because read grants assume that a node's
    /// clock advances only with real time.
    fn jump_clock(&mut self) -> Result<(), Violation> {
        let candidates = self.alive(|process| !matches!(process, Process::Node(_)));
        if candidates.is_empty() {
            return Ok(());
        }
        let process = *self.faulting.rng.pick(&candidates);
        let most = *self.faulting.rng.pick(&[50, 2000, 60_000]);
        let span = self
            .faulting
            .rng
            .span(Duration::from_millis(1), Duration::from_millis(most));
        self.note(format_args!("the clock of {process} jumps by {span:?}"));
        self.jump(process, span)
    }

    /// Makes reads or writes of one disk fail for a while. Does nothing if nodes use the model store, or if a disk is
    /// failing already.
    fn device_errors(&mut self, of_reads: bool) {
        let hurt = |disk: &super::disk::Disk| disk.is_hurt() || disk.has_errors();
        if self.options.model_store || self.disks.iter().any(hurt) {
            return;
        }
        let node = self.faulting.rng.index(self.disks.len()) as u8;
        let odds = *self.faulting.rng.pick(&[20, 200, 1000]);
        let errors = match of_reads {
            true => DiskErrors { reads: odds, writes: 0 },
            false => DiskErrors { reads: 0, writes: odds },
        };
        self.note(format_args!("node-{node}: {errors:?}"));
        self.disks[usize::from(node)].set_errors(errors);
        let span = self.span();
        self.later(span, Strike::Mend(node));
    }

    /// Makes the device of `node` full, or gives it room again. Production's store reads that setting when it opens the
    /// device, so its node is restarted.
    pub(super) fn fill(&mut self, node: u8, is_full: bool) {
        if !self.setup.fill(node, is_full) {
            return;
        }
        let words = if is_full { "is full" } else { "has room again" };
        self.note(format_args!("the device of node-{node} {words}"));
        if !self.options.model_store {
            let process = Process::Node(node);
            self.kill(process, false);
            let at = self.now() + RESTART_PAUSE;
            self.schedule.at(at, Event::Nemesis(Strike::Restart(process)));
        }
    }

    /// Fills one device or all of them, often for the rest of the run.
    fn fill_devices(&mut self) {
        let chosen = self.faulting.rng.index(self.disks.len()) as u8;
        let span = self.span() * *self.faulting.rng.pick(&[1, 4, 100]);
        let fills_all = Rng::stream(self.options.seed, "all-full").permille(ALL_FULL_PERMILLE);
        for node in (0..self.disks.len() as u8).filter(|node| fills_all || *node == chosen) {
            self.fill(node, true);
            self.later(span, Strike::Free(node));
        }
    }

    pub(super) fn mend(&mut self, node: u8) {
        self.disks[usize::from(node)].set_errors(DiskErrors::default());
        if self.end_of_failed(node) {
            let span = self.span();
            self.later(span, Strike::Restart(Process::Node(node)));
        }
    }

    /// Kills `node` if it has marked its device as failed, as an operator would. Returns whether it was killed.
    fn end_of_failed(&mut self, node: u8) -> bool {
        let process = Process::Node(node);
        let slot = self.slots.get(&process).and_then(|slot| slot.actor.as_ref());
        let failed = match slot {
            Some(Actor::Node(actor)) => actor.status().is_some_and(|status| status.failed.is_some()),
            _ => false,
        };
        if failed {
            self.kill(process, false);
        }
        failed
    }

    pub(super) fn open_sessions(&self) -> Vec<usize> {
        let open = self.sessions.iter().enumerate();
        open.filter(|(_, session)| session.phase == SessionPhase::Open)
            .map(|(i, _)| i)
            .collect()
    }

    /// Returns the running clients that have no session on `volume`.
    pub(super) fn free_clients(&self, volume: usize) -> Vec<u8> {
        let alive = self.alive(|process| matches!(process, Process::Client(_)));
        let alive = alive.into_iter().filter_map(|process| match process {
            Process::Client(client) => Some(client),
            _ => None,
        });
        let taken = |client: u8| {
            let mut of_client = self
                .sessions
                .iter()
                .filter(|s| s.client == client && s.volume == volume);
            of_client.any(|session| session.phase != SessionPhase::Over)
        };
        alive.filter(|client| !taken(*client)).collect()
    }

    pub(super) fn take_over(&mut self) -> Result<(), Violation> {
        let volume = self.faulting.rng.index(self.volumes.len());
        let free = self.free_clients(volume);
        if !free.is_empty() {
            let client = *self.faulting.rng.pick(&free);
            self.open(client, volume)?;
        }
        Ok(())
    }

    /// Lets another client take a volume from a holder that is cut off or frozen with I/O in flight. Meanwhile a device
    /// may be stuck, or lose its power just after the new holder has sealed it.
    fn zombie(&mut self) -> Result<(), Violation> {
        let rng = &mut self.faulting.rng;
        let held: Vec<(u8, usize)> = self
            .sessions
            .iter()
            .filter(|session| session.phase == SessionPhase::Open && !session.guest.in_flight.is_empty())
            .map(|session| (session.client, session.volume))
            .collect();
        if held.is_empty() {
            return Ok(());
        }
        let (old, volume) = *rng.pick(&held);
        let nodes: Vec<Process> = (0..self.options.nodes)
            .map(Process::Node)
            .filter(|_| rng.permille(700))
            .collect();
        let old = Process::Client(old);
        let ways: Vec<(Process, Process)> = match rng.below(4) {
            0 => nodes.iter().map(|node| (old, *node)).collect(),
            1 => nodes.iter().map(|node| (*node, old)).collect(),
            2 => nodes.iter().flat_map(|node| [(old, *node), (*node, old)]).collect(),
            _ => Vec::new(),
        };
        if rng.permille(300) {
            let node = rng.index(self.disks.len()) as u8;
            let span = rng.span(Duration::from_millis(500), Duration::from_millis(2500));
            let tokens = self.disks[usize::from(node)].stuck(true);
            self.unstick(node, tokens);
            self.later(span, Strike::Unstick(node));
        }
        let rng = &mut self.faulting.rng;
        if rng.permille(400) {
            // The power fails at once, or when the first holder's read grants have expired.
            let node = Process::Node(rng.index(self.disks.len()) as u8);
            let (low, high) = *rng.pick(&[(0, 30), (900, 1300)]);
            let after = rng.span(Duration::from_millis(low), Duration::from_millis(high));
            self.later(after, Strike::Power(node));
        }
        let cut_off = !ways.is_empty();
        self.block(ways);
        if !cut_off && let Some(slot) = self.slots.get_mut(&old) {
            slot.frozen += 1;
            let span = self.span();
            self.later(span + Duration::from_secs(1), Strike::Thaw(old));
        }
        let free = self.free_clients(volume);
        if !free.is_empty() {
            let client = *self.faulting.rng.pick(&free);
            self.open(client, volume)?;
        }
        Ok(())
    }

    fn keep_volumes_in_use(&mut self) -> Result<(), Violation> {
        self.bring_guest_back()?;
        self.tend_devices()?;
        let played = self.faulting.play.as_ref().map(Play::volume);
        for volume in (0..self.volumes.len()).filter(|volume| Some(*volume) != played) {
            let in_use = self.sessions.iter().any(|session| {
                session.volume == volume && matches!(session.phase, SessionPhase::Open | SessionPhase::Opening)
            });
            let free = self.free_clients(volume);
            if !in_use && !free.is_empty() && !self.users.is_resting(self.volumes[volume].created.id, self.now()) {
                let client = *self.faulting.rng.pick(&free);
                self.open(client, volume)?;
            }
        }
        Ok(())
    }

    /// Closes the volume of a session whose attachment was fenced, as its platform would.
    pub(super) fn close_fenced(&mut self, index: usize) {
        let session = &mut self.sessions[index];
        if session.phase == SessionPhase::Open {
            session.phase = SessionPhase::Fenced;
            let client = session.client;
            let volume = session.handle;
            self.schedule.at(self.schedule.now(), Event::Close { client, volume });
        }
    }
}
