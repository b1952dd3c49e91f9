//! Runs one seed from start to verdict: sets up the cluster, applies load with faults, ends all faults, and checks that
//! the cluster recovers and the history is consistent.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use cairn_meta::state::State;
use cairn_proto::coverage;
use cairn_proto::ids::{ChunkIndex, VolumeId};
use cairn_proto::limits::{BLOCKS_PER_CHUNK, FRAME_BLOCKS_MAX};
use cairn_proto::time::Time;

use super::actors::operator::OperatorRequest;
use super::actors::{Actor, Input};
use super::excuses::{
    GROUP_UNAVAILABLE, NO_SPACE, ORIGIN_HOLDER_DEAD, SLOW_SECOND_REPLICA, SLOW_UNTIL_EJECTION, SLOW_UNTIL_RECONNECT,
    SLOW_WITH_ONE_FAULT, SLOW_WITH_SINGLE_ORIGIN,
};
use super::guest::Plan;
use super::options::Options;
use super::process::Process;
use super::qos::QosLoad;
use super::swarm::{Draw, Overrides};
use super::trace::{Keep, Trace};
use super::world::{Event, SessionPhase, Slot, World};
use crate::checker::history::{Checked, Op, OpKind, Violation};
use crate::checker::pattern::SECTORS_PER_BLOCK;

/// Virtual time in which the cluster must start and create its volumes.
const SET_UP_BOUND: Duration = Duration::from_secs(60);
/// Virtual time in which, after everything has healed, all I/O must complete.
const COMPLETE_BOUND: Duration = Duration::from_secs(60);
/// Additional time for the I/O of a clone whose origin volume is still attached by a dead client. The metadata servers
/// need a minute to declare that client dead.
const DISPLACED_BOUND: Duration = Duration::from_secs(20);
/// Virtual time that an operation may take around an attach, in a seed in which only one node is faulty. A new holder
/// must wait for old read grants to expire and for unresponsive members, and must call the metadata servers.
const WAIT_BOUND: Duration = Duration::from_secs(5);
/// Extra latency that one faulty node may add to an operation, unless the volume is being attached.
const FAULT_DELAY_MAX: Duration = Duration::from_millis(100);
/// Number of durable-write round trips that count as the normal latency of one operation. The number is generous
/// because an operation may queue behind others on its blocks, read before it writes, and meet slow outliers.
const ROUND_TRIPS_MAX: u32 = 32;
/// Maximum number of events in one simulation. More indicate an endless loop.
const EVENTS_MAX: u64 = 20_000_000;
/// A seed fails if more bytes than this are queued in one direction of a connection. Flow control keeps a correct peer
/// below it.
const LINK_BYTES_MAX: usize = 80 << 20;
/// A seed fails if more events than this are still scheduled at its end, which indicates a leak.
const SCHEDULE_MAX: usize = 200_000;

/// Result of running one seed.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed that was run.
    pub seed: u64,
    /// The violation that the seed has found, or `None` if it has passed.
    pub broken: Option<Violation>,
    /// The seed's scenario and features.
    pub draw: Draw,
    /// A description of the seed's configuration.
    pub options: String,
    /// The counts of the seed's work and faults.
    pub stats: Stats,
    /// The hash of the entire trace. Two runs of a seed must give the same one.
    pub hash: u64,
}

/// Virtual time in which all block fetches from one node to another must end, once the faults have ended.
const FETCHES_BOUND: Duration = Duration::from_secs(10);

/// Statistics of one simulation.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// Number of events in the trace.
    pub events: u64,
    /// Number of operations that guests have submitted.
    pub ops: u64,
    /// Number of operations that have succeeded.
    pub done: u64,
    /// Number of operations that have failed, by kind of error.
    pub errors: BTreeMap<String, u64>,
    /// Number of sessions, each of which is one client's use of one volume.
    pub sessions: u64,
    /// Number of frames that have arrived.
    pub frames: u64,
    /// Number of repair and resync copies that a node has received from the client that holds the volume.
    pub copies: u64,
    /// Number of repair and resync copies that went directly from node to node.
    pub fetched: u64,
    /// Number of faults and other counted events, by name.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of snapshot operations, by kind.
    pub snapshots: BTreeMap<&'static str, u64>,
    /// Counts of the work of compression, and of the faults injected into it.
    pub compression: BTreeMap<&'static str, u64>,
    /// How often each coverage mark (an instrumented branch of the production code) was reached.
    pub marks: BTreeMap<&'static str, u64>,
    /// How often a checker accepted an apparent violation, by the name of the exception in `excuses`.
    pub excuses: BTreeMap<&'static str, u64>,
    /// Virtual time, in milliseconds.
    pub virtual_ms: u64,
    /// Number of writes that were checked to be durable on a quorum at the moment of their acknowledgement.
    pub probes: u64,
    /// Number of blocks whose history was checked.
    pub blocks: u64,
    /// CPU time, in microseconds.
    pub cpu_us: u64,
}

impl Stats {
    /// Returns the value of the counter `name`, summed over the tables of faults, snapshots, compression, coverage
    /// marks and excuses.
    pub fn count(&self, name: &str) -> u64 {
        let tables = [
            &self.faults,
            &self.snapshots,
            &self.compression,
            &self.marks,
            &self.excuses,
        ];
        tables.iter().filter_map(|table| table.get(name)).sum()
    }
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Silences panics inside a simulation, and records them for its verdict. Other panics are printed as usual.
pub fn install_panic_hook() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let inside = PANIC.with_borrow_mut(|slot| match slot {
                Some(words) => {
                    *words = info.to_string();
                    true
                }
                None => false,
            });
            if !inside {
                before(info);
            }
        }));
    });
}

/// Runs a seed, and returns its report and its trace. `keep` selects how much text the trace has.
pub fn run_seed(seed: u64, overrides: &Overrides, keep: Keep) -> (Report, Trace) {
    run(Options::new(seed, overrides), keep)
}

/// Runs one simulation with `options`.
pub fn run(options: Options, keep: Keep) -> (Report, Trace) {
    run_script(options, keep, World::live)
}

/// Like [`run`], with `script` in place of the usual phases.
pub(super) fn run_script(
    options: Options,
    keep: Keep,
    script: impl FnOnce(&mut World) -> Result<Checked, Violation>,
) -> (Report, Trace) {
    install_panic_hook();
    let began = cpu_time();
    #[cfg(feature = "canary")]
    let _signatures = cairn_proto::keys::cache::SignatureCache::enable();
    let words = options.to_string();
    let seed = options.seed;
    let draw = options.draw.clone();
    // Discard the coverage marks that earlier seeds have left on this thread.
    coverage::take();
    let mut world = World::new(options, Trace::new(keep));
    PANIC.set(Some(String::new()));
    let result = catch_unwind(AssertUnwindSafe(|| script(&mut world)));
    let panic = PANIC.take().unwrap_or_default();
    let result = result.unwrap_or_else(|_| Err(world.broken("assertions of the code hold", panic)));
    let mut stats = world.stats();
    let broken = match result {
        Ok(checked) => {
            stats.blocks = checked.blocks as u64;
            None
        }
        Err(broken) => Some(broken),
    };
    stats.cpu_us = u64::try_from((cpu_time() - began).as_micros()).unwrap_or(u64::MAX);
    let trace = world.into_trace();
    let report = Report {
        seed,
        broken,
        draw,
        options: words,
        stats,
        hash: trace.hash(),
    };
    (report, trace)
}

/// CPU time of this thread.
fn cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl World {
    fn live(&mut self) -> Result<Checked, Violation> {
        self.set_up()?;
        if self.options.initiators {
            return self.serve_initiators();
        }
        self.load()?;
        self.prolong_faults()?;
        self.heal()?;
        if self.options.loss {
            // Wait for all metadata servers. Only then are the in-sync sets certain, which determine the absent nodes
            // that must be brought back.
            self.run_until(COMPLETE_BOUND, |world| world.newest_groups().is_some())?;
            self.call_back_who_is_needed();
            self.undrain_for_lost_devices()?;
        }
        self.free_devices_for_lost_ones()?;
        self.complete()?;
        self.outlast_twin()?;
        let restores = self.restores();
        self.read_everything()?;
        // No snapshot is taken while a device is full, so the schedules can finish only afterwards.
        self.free_devices()?;
        self.finish_schedules()?;
        self.finish_orders(restores)?;
        self.end_sessions()?;
        self.finish_features()?;
        self.check_health()?;
        self.check_partition()?;
        self.count_operations();
        self.check_survivors()?;
        self.check_bounds()?;
        self.check_disk_growth()?;
        self.check_waits()?;
        self.check_history()
    }

    /// Checks that all reads so far are linearizable, and that no acknowledged write is missing from them.
    pub(super) fn check_history(&self) -> Result<Checked, Violation> {
        let volumes = &self.volumes;
        let group_of = |volume: VolumeId, block: u64| {
            let known = volumes.iter().find(|known| known.created.id == volume);
            let chunk = ChunkIndex((block / u64::from(BLOCKS_PER_CHUNK)) as u32);
            known.map_or(0, |known| known.created.volume.layout.group_of(chunk).0)
        };
        let checked = self.history.check(&group_of)?;
        if checked.undecided > 0 {
            let message = format!("the search gave up for {} blocks", checked.undecided);
            return Err(self.broken("the checker decides each history", message));
        }
        Ok(checked)
    }

    fn stats(&self) -> Stats {
        let mut faults = self.faulting.counts.clone();
        faults.insert("vhost-migrations", self.names.served_targets());
        if let Some(bulk_lanes) = &self.net.bulk_lanes {
            faults.extend(bulk_lanes.counts.clone());
        }
        Stats {
            events: self.trace.events(),
            ops: self.history.ops().len() as u64,
            done: self.ops_done,
            errors: self.errors.clone(),
            sessions: self.sessions.len() as u64,
            frames: self.net.counts.frames,
            copies: self.net.counts.copies,
            fetched: self.net.counts.fetched,
            faults,
            snapshots: self.users.counts.clone(),
            compression: self.compression_counts(),
            marks: coverage::take(),
            excuses: self.excused.counts(),
            virtual_ms: self.now().as_nanos() / 1_000_000,
            probes: self.probes,
            blocks: 0,
            cpu_us: 0,
        }
    }

    /// Runs the simulation until `done` holds. Returns `Ok(false)` if that does not happen within `span`.
    pub(super) fn run_until(
        &mut self,
        span: Duration,
        mut done: impl FnMut(&mut World) -> bool,
    ) -> Result<bool, Violation> {
        let end = self.now() + span;
        loop {
            if done(self) {
                return Ok(true);
            }
            if self.schedule.next_at().is_none_or(|at| at > end) {
                return Ok(false);
            }
            self.step()?;
            if self.trace.events() > EVENTS_MAX {
                return Err(self.broken("time goes on", format!("more than {EVENTS_MAX} events")));
            }
        }
    }

    pub(super) fn set_up(&mut self) -> Result<(), Violation> {
        for node in 0..self.options.nodes {
            self.setup.format(node, &mut self.disks[usize::from(node)]);
        }
        let now = self.now();
        for process in self.processes() {
            let late = self.rng.span(Duration::ZERO, Duration::from_millis(300));
            self.schedule
                .at(now + late, Event::Nemesis(super::faulting::Strike::Restart(process)));
        }
        self.start(Process::Operator)?;
        let volumes = self.options.volumes.clone();
        let unresponsive = self
            .options
            .silent_at_creation()
            .map(|node| self.setup.device(node))
            .collect();
        self.deliver(
            Process::Operator,
            Input::Operator(OperatorRequest::Create(volumes, unresponsive)),
        )?;
        self.collect_network();
        if !self.run_until(SET_UP_BOUND, |world| world.is_set_up())? {
            return Err(self.broken("a cluster gets up", "the volumes could not be created".to_string()));
        }
        let is_degraded = |state: &State| {
            let mut groups = state.groups().iter();
            groups.any(|(id, group)| group.in_sync.len() < state.volumes()[&id.volume].replicas.into())
        };
        if self.newest_state().is_some_and(is_degraded) {
            self.faulting.counts.insert("created-degraded", 1);
        }
        Ok(())
    }

    pub(super) fn load(&mut self) -> Result<(), Violation> {
        if self.options.size {
            return self.load_at_size();
        }
        match self.options.qos {
            Some(QosLoad::Saturated) => return self.saturate(),
            Some(QosLoad::WithFaults) => self.limit_at_random()?,
            None => {}
        }
        self.begin_devices()?;
        self.busy = true;
        self.begin_faults();
        self.begin_features()?;
        if self.options.recoveries > 0 {
            return self.load_with_recoveries();
        }
        let span = self.options.faulty;
        self.run_until(span, |world| {
            world.history.ops().len() >= world.options.ops_max as usize
        })?;
        Ok(())
    }

    /// Starts the features that run beside any workload.
    pub(super) fn begin_features(&mut self) -> Result<(), Violation> {
        self.begin_snapshots();
        self.begin_bad_disk();
        self.begin_outages();
        self.begin_twin();
        self.begin_disk_growth();
        self.begin_compression()?;
        self.begin_replica_changes();
        if self.options.schedules {
            self.begin_schedules();
        }
        if self.options.upgrade {
            self.begin_upgrade();
        }
        Ok(())
    }

    /// Lets the work of the features end after the faults, and checks its result and that the replicas are equal.
    pub(super) fn finish_features(&mut self) -> Result<(), Violation> {
        self.take_last_snapshot()?;
        self.finish_replica_changes()?;
        self.come_to_balance()?;
        self.regain_replicas()?;
        self.finish_compression()?;
        self.come_to_rest()?;
        self.end_snapshots()?;
        self.check_compression()
    }

    /// Waits until all operations, opens and closes have ended. Fails if one stays pending, unless an exception in
    /// `excuses` allows that.
    pub(super) fn complete(&mut self) -> Result<(), Violation> {
        let unfinished = |world: &World, excuses_clones: bool| {
            let ended = |(process, slot): (&Process, &Slot)| {
                slot.actor.is_none() && !world.losses.holds(*process) && !matches!(process, Process::OldMeta(_))
            };
            if world.slots.iter().any(ended) {
                return true;
            }
            let beyond = world.beyond_help();
            let mut sessions = world.sessions.iter();
            sessions.any(|session| {
                let under_way = session
                    .guest
                    .in_flight
                    .values()
                    .map(|(number, _)| world.history.op(*number));
                let mut under_way = under_way.peekable();
                let is_settled = matches!(session.phase, SessionPhase::Over | SessionPhase::Open);
                session.phase != SessionPhase::Over
                    && match under_way.peek() {
                        None => !is_settled,
                        Some(_) => {
                            let can_not_end = under_way.all(|op| world.can_not_end(&beyond, session.volume, op));
                            !world.excused.by(GROUP_UNAVAILABLE, can_not_end)
                        }
                    }
                    && !world.excused.by(NO_SPACE, world.waits_for_room(session))
                    && !(excuses_clones
                        && world
                            .excused
                            .by(ORIGIN_HOLDER_DEAD, world.has_orphaned_origin(session.volume)))
            })
        };
        self.make_room_for_lost_growths()?;
        if self.run_until(COMPLETE_BOUND, |world| !unfinished(world, false))?
            || self.run_until(self.replacement_delay(), |world| !unfinished(world, false))?
            || (!unfinished(self, true) && self.run_until(DISPLACED_BOUND, |world| !unfinished(world, false))?)
        {
            return Ok(());
        }
        let words: Vec<String> = self
            .sessions
            .iter()
            .enumerate()
            .filter_map(|(i, s)| self.waits(i, s))
            .collect();
        Err(self.broken("all I/O completes once everything has healed", words.join("; ")))
    }

    /// Whether the clone `volume` may have to wait for one of its origin volumes: the origin's recorded holder is not
    /// an open session, and its devices may not have received its current list of snapshots.
    fn has_orphaned_origin(&self, volume: usize) -> bool {
        let Some(state) = self.newest_state() else { return false };
        let origin_of = |id: &VolumeId| Some(state.volumes().get(id)?.history.origin?.volume);
        std::iter::successors(origin_of(&self.volumes[volume].created.id), origin_of).any(|id| {
            let Some(origin) = state.volumes().get(&id) else {
                return false;
            };
            let lives = self.sessions.iter().any(|session| {
                let is_holder =
                    self.volumes[session.volume].created.id == id && session.generation == Some(origin.generation);
                is_holder && session.phase == SessionPhase::Open
            });
            origin.holder.is_some() && origin.history.is_table_pending() && !lives
        })
    }

    fn waits(&self, index: usize, session: &super::world::Session) -> Option<String> {
        let idle = session.phase == SessionPhase::Open && session.guest.in_flight.is_empty();
        if session.phase == SessionPhase::Over || idle {
            return None;
        }
        let ops: Vec<String> = session.guest.in_flight.values().map(|(n, _)| n.to_string()).collect();
        let status = self
            .client(session.client)
            .and_then(|client| client.status(session.handle));
        Some(format!(
            "session {index} of client {} is {:?}, operations {} wait, the core says {status:?}",
            session.client,
            session.phase,
            ops.join(", ")
        ))
    }

    /// Reads all blocks that guests have used, so that the history shows any lost write.
    pub(super) fn read_everything(&mut self) -> Result<(), Violation> {
        for volume in 0..self.volumes.len() {
            let mut attempts = 0;
            loop {
                attempts += 1;
                let session = self.session_for(volume, attempts > 1)?;
                if self.read_volume(volume, session)? {
                    break;
                }
                if attempts > 5 {
                    return Err(self.broken(
                        "all I/O completes once everything has healed",
                        format!("volume {volume} is always fenced, though nobody attaches it any more"),
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the open session that attached `volume` last, or opens a new one. With `fresh`, opens a new one if any
    /// client is free.
    fn session_for(&mut self, volume: usize, fresh: bool) -> Result<usize, Violation> {
        let of_volume = self.sessions.iter().enumerate();
        let open = of_volume.filter(|(_, s)| s.volume == volume && s.phase == SessionPhase::Open);
        let newest = open.max_by_key(|(_, session)| session.generation).map(|(i, _)| i);
        let fresh = fresh || self.rng.permille(500);
        let fresh = fresh || newest.is_some_and(|newest| self.waits_for_room(&self.sessions[newest]));
        if newest.is_none() {
            // No session is open. Wait until a client has no session on the volume any more, and so can open it.
            self.run_until(COMPLETE_BOUND, |world| !world.free_clients(volume).is_empty())?;
        }
        let free = self.free_clients(volume);
        match newest {
            Some(newest) if !fresh || free.is_empty() => Ok(newest),
            _ => {
                assert!(!free.is_empty(), "no session, and no client without one");
                let client = *self.rng.pick(&free);
                self.open(client, volume)
            }
        }
    }

    /// Reads all regions of `volume` in `session`. Returns `Ok(false)` if another attachment has taken over.
    fn read_volume(&mut self, volume: usize, session: usize) -> Result<bool, Violation> {
        let opened = self.run_until(COMPLETE_BOUND, |world| {
            world.sessions[session].phase != SessionPhase::Opening
        })?;
        if !opened {
            let words = format!("session {session} can't open its volume");
            return Err(self.broken("all I/O completes once everything has healed", words));
        }
        let mut plans = Vec::new();
        for (first, count) in self.options.volumes[volume].regions.clone() {
            let mut at = first;
            while at < first + count {
                let blocks = (first + count - at).min(u64::from(FRAME_BLOCKS_MAX) / 4);
                plans.push(Plan::read(at, blocks));
                at += blocks;
            }
        }
        for plan in plans {
            if self.sessions[session].phase == SessionPhase::Open {
                self.submit(session, plan)?;
                self.collect_network();
            }
        }
        self.complete()?;
        Ok(self.sessions[session].phase == SessionPhase::Open)
    }

    /// Describes a node that still waits for fetches from other nodes, if there is one.
    fn fetching(&self) -> Option<String> {
        self.slots.iter().find_map(|(process, slot)| {
            let Actor::Node(actor) = slot.actor.as_ref()? else {
                return None;
            };
            let status = actor.status()?;
            let open = status.fetching > 0 || status.fetching_bytes > 0;
            open.then(|| {
                let fetches = status.fetching;
                let bytes = status.fetching_bytes;
                format!("{process} still waits for {fetches} fetches and {bytes} bytes of other nodes")
            })
        })
    }

    /// Returns how long an operation on volume `id` that ends at `end` may take while one node is faulty. Returns
    /// `None` if a write may need all replicas, because it must then wait for the faulty node.
    fn wait_bound(&self, id: VolumeId, end: Time) -> Option<Duration> {
        let known = self.volumes.iter().find(|known| known.created.id == id)?;
        let volume = &known.created.volume;
        let until_ejection = WAIT_BOUND + self.setup.eject_after();
        let all = self.changes.redundancies_until(id, end);
        let (mut longest, mut fewest_replicas) = (WAIT_BOUND, u8::MAX);
        for it in all.unwrap_or_else(|| vec![volume.redundancy()]) {
            fewest_replicas = fewest_replicas.min(it.replicas);
            let may_eject = it.replicas > it.write_quorum || (volume.allow_single_replica && it.replicas > 1);
            if !may_eject {
                return None;
            }
            // A holder uses a higher quorum before the new replicas are there (rule RC2).
            if fewest_replicas <= it.write_quorum {
                longest = until_ejection;
            }
        }
        Some(longest)
    }

    /// Whether `op`, which ends at `end`, may wait for an origin whose only replica is on the faulty node. A write of
    /// whole blocks reads nothing from the origin, but waits for an earlier operation on the same blocks that does.
    fn may_await_single_origin(&self, op: &Op, end: Time) -> bool {
        let has_one_replica = |id: &VolumeId| {
            let initial = self.volumes[self.index_of(*id)].created.volume.redundancy();
            let all = self.changes.redundancies_until(*id, end).unwrap_or(vec![initial]);
            all.iter().any(|it| it.replicas == 1)
        };
        let reads_origin = |it: &Op| {
            let per_block = SECTORS_PER_BLOCK as u64;
            let is_partial = !it.sector.is_multiple_of(per_block) || !it.sectors.is_multiple_of(per_block);
            is_partial || !matches!(it.kind, OpKind::Write | OpKind::Zero)
        };
        let is_ahead = |it: &Op| {
            let is_open = it.ended.as_ref().is_none_or(|(at, ..)| *at > op.called.0);
            let overlaps = it.blocks().any(|block| op.blocks().contains(&block));
            it.volume == op.volume && it.number <= op.number && is_open && overlaps
        };
        self.history.line_of(op.volume)[1..].iter().any(has_one_replica)
            && self.history.ops().iter().any(|it| is_ahead(it) && reads_origin(it))
    }

    /// Returns how long `op`, which ends at `end`, has waited for a node without a fault to decompress one of its
    /// blocks. A job that was still running at `end` does not count, because the operation did without it.
    fn decompression_wait(&self, op: &Op, end: Time) -> Duration {
        let line = self.history.line_of(op.volume);
        let is_needed = |(volume, block): &(VolumeId, u64)| line.contains(volume) && op.blocks().contains(block);
        let jobs = self.compression.decompressions.iter();
        jobs.filter(|job| job.node != self.victim() && job.period.end <= end && job.blocks.iter().any(is_needed))
            .map(|job| job.period.end.saturating_since(job.period.start.max(op.called.1)))
            .max()
            .unwrap_or_default()
    }

    /// Checks that no operation has waited for long, in a seed in which only one node is ever at fault.
    pub(super) fn check_waits(&mut self) -> Result<(), Violation> {
        if !self.options.single_fault {
            return Ok(());
        }
        let disk = self.options.disk;
        let usual = (self.options.network.delay * 2 + disk.latency + disk.flush_latency) * ROUND_TRIPS_MAX;
        let usual = usual + FAULT_DELAY_MAX;
        let may_wait = |op: &Op, bound: Duration| {
            let ended = op.ended.as_ref().map_or(self.now(), |(_, at, _)| *at);
            let line = self.history.line_of(op.volume);
            let overlaps =
                |(id, at): &(VolumeId, Time)| line.contains(id) && *at <= ended && op.called.1 <= *at + bound;
            self.attaches.iter().any(overlaps)
        };
        let waited = |op: &Op| {
            let end = op.ended.as_ref()?.1;
            let span = end.saturating_since(op.called.1);
            let bound = self.wait_bound(op.volume, end)?;
            let is_excused = span <= usual
                || self
                    .excused
                    .by(SLOW_WITH_ONE_FAULT, span <= WAIT_BOUND && may_wait(op, WAIT_BOUND))
                || self
                    .excused
                    .by(SLOW_UNTIL_EJECTION, bound > WAIT_BOUND && span <= bound)
                || self
                    .excused
                    .by(SLOW_UNTIL_RECONNECT, self.awaits_reconnect(op, end, usual))
                || self
                    .excused
                    .by(SLOW_WITH_SINGLE_ORIGIN, self.may_await_single_origin(op, end))
                || self
                    .excused
                    .by(SLOW_SECOND_REPLICA, span <= usual + self.decompression_wait(op, end));
            (!is_excused).then_some((span, op.number))
        };
        let Some((span, number)) = self.history.ops().iter().filter_map(waited).max() else {
            return Ok(());
        };
        let words = format!(
            "operation {number} took {span:?} with one node at fault: {:?}",
            self.history.op(number)
        );
        Err(self.broken("with one node at fault nothing waits for long", words))
    }

    /// Checks that no queue has grown beyond its bound, and that all fetches end.
    fn check_bounds(&mut self) -> Result<(), Violation> {
        let promise = "queues are bounded";
        if self.net.bytes_max > LINK_BYTES_MAX {
            let words = format!("{} bytes waited on one connection", self.net.bytes_max);
            return Err(self.broken(promise, words));
        }
        if self.schedule.len() > SCHEDULE_MAX {
            return Err(self.broken(promise, format!("{} events are to come", self.schedule.len())));
        }
        let ended = self.run_until(FETCHES_BOUND, |world| world.fetching().is_none())?;
        match self.fetching().filter(|_| !ended) {
            Some(words) => Err(self.broken(promise, words)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::nemesis::FaultKind;
    use crate::sim::network::NetworkOptions;
    use crate::sim::options::{Ending, FaultOptions, UNWRITTEN};
    use crate::sim::swarm::Scenario;

    #[test]
    fn cluster_without_nodes_fails_to_start_and_verdict_reports_it() {
        let options = Options {
            nodes: 0,
            metas: 3,
            ..Options::new(1, &Scenario::Calm.with(&[]))
        };
        let (report, _) = run(options, Keep::Hash);
        assert_eq!(report.broken.map(|broken| broken.promise), Some("a cluster gets up"));
    }

    const CALM: NetworkOptions = NetworkOptions::calm(Duration::from_micros(100));

    #[test]
    fn full_device_blocks_no_volume_while_others_have_space() {
        if !cairn_testkit::runs_long_tests() {
            return;
        }
        let mut full = 0;
        for seed in 1..7 {
            let mut options = Options {
                nodes: 3,
                clients: 2,
                network: CALM,
                ..Options::new(seed, &Scenario::Calm.with(&[]))
            };
            options.set_copies(3);
            options.faults = FaultOptions {
                interval: Duration::from_millis(500),
                span: Duration::from_millis(1000),
                weights: FaultKind::ALL.map(|kind| match kind {
                    FaultKind::Full => 2,
                    FaultKind::KillClient | FaultKind::TakeOver => 1,
                    _ => 0,
                }),
            };
            for volume in &mut options.volumes {
                volume.regions = vec![UNWRITTEN];
            }
            let (report, _) = run(options, Keep::Hash);
            assert!(report.broken.is_none(), "seed {seed}: {:?}", report.broken);
            full += report.stats.faults.get("full").copied().unwrap_or_default();
        }
        assert!(full > 0, "no device was ever full");
    }

    /// Returns the options of a seed whose only fault is the loss of one of four nodes, and whose volume is released at
    /// the end.
    fn with_a_node_lost(rebuild_after: Duration) -> Options {
        let weights = FaultKind::ALL.map(|kind| u32::from(kind == FaultKind::NodeLost));
        let mut options = Options {
            metas: 1,
            nodes: 4,
            clients: 1,
            loss: true,
            faulty: Duration::from_secs(8),
            rebuild_after,
            ending: Ending::Released,
            ..Options::new(1, &Scenario::Calm.with(&[]))
        };
        options.volumes.truncate(1);
        options.set_copies(3);
        options.volumes[0].allow_single_replica = false;
        options.volumes[0].think = Duration::from_millis(100);
        options.network = CALM;
        options.faults = FaultOptions {
            interval: Duration::from_secs(1),
            span: Duration::from_millis(100),
            weights,
        };
        options
    }

    #[test]
    fn lost_node_is_rebuilt_and_missing_rebuild_is_detected() {
        if !cairn_testkit::runs_long_tests() {
            return;
        }
        let lost = |report: &Report| report.stats.faults.get("node-lost").copied();
        let (report, _) = run(with_a_node_lost(Duration::from_secs(6)), Keep::Hash);
        assert_eq!(lost(&report), Some(1), "one more would be too many");
        assert!(report.broken.is_none(), "{:?}", report.broken);
        let (report, _) = run(with_a_node_lost(Duration::from_secs(3600)), Keep::Hash);
        assert_eq!(lost(&report), Some(1));
        let promise = report.broken.map(|broken| broken.promise);
        assert_eq!(promise, Some("every group regains its replicas"));
    }
}
