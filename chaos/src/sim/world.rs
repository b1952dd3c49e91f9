//! The simulator's event loop and state for one seed: processes, network, disks and guests in virtual time. Execution
//! is fully determined by the seed.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use cairn_client::core::api::VolumeHandle;
use cairn_proto::disk::{DiskOp, DiskToken};
use cairn_proto::ids::{Generation, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;
use cairn_testkit::rng::{Rng, mix};

use super::actors::client::ClientRequest;
use super::actors::following::Following;
use super::actors::operator::Created;
use super::actors::{Actor, Ctx, Input, Output};
use super::clock::Clock;
use super::disk::Disk;
use super::guest::Guest;
use super::lanes::BulkLanes;
use super::msg::Msg;
use super::network::{Delivery, NetEvent, Network};
use super::options::Options;
use super::process::Process;
use super::schedule::Schedule;
use super::setup::Setup;
use super::trace::Trace;
use crate::checker::history::{History, Violation};

/// Maximum number of timers that one process may handle at one instant of virtual time. A seed fails if there are more,
/// because the process is then stuck in a loop.
const TIMERS_AT_ONCE_MAX: u32 = 10_000;

/// Number of blocks around the former end of a grown volume that are added to the blocks that guests use.
pub(super) const GROWN_BLOCKS: u64 = 6;

/// Time after which a process that has exited by itself is restarted.
const EXIT_PAUSE: Duration = Duration::from_millis(500);

/// The order number for requests to the leader (`Input::Order`) whose result is only written to the trace.
pub(super) const UNTRACKED_ORDER: usize = usize::MAX;

/// An event in the simulator's schedule.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "most events are of the large kind")]
pub(super) enum Event {
    Net(NetEvent<Msg>),
    /// The latency of a disk operation has passed. `run` identifies the run of the node process that submitted the
    /// operation, so that the event is dropped if the node has restarted since.
    Disk {
        node: u8,
        run: u32,
        token: DiskToken,
    },
    /// The timer of a process may have expired.
    Timer {
        process: Process,
        run: u32,
    },
    /// A guest may submit its next operation.
    Guest {
        client: u8,
        volume: VolumeHandle,
        session: u32,
    },
    /// The virtualization platform closes a volume on a client, because the guest has lost its disk or can't get it.
    Close {
        client: u8,
        volume: VolumeHandle,
    },
    /// A fault starts or ends.
    Nemesis(super::faulting::Strike),
    /// The simulated users take the next step of the snapshot workload.
    Users(super::snapshots::Turn),
    /// The next action of the users, or the next fault, in a seed that tests snapshot and backup schedules.
    Schedules,
    /// The simulated remote hosts (NVMe initiators) send and receive their next messages.
    Initiators,
}

/// The simulator's state for one process: its actor if it is running, its clock, timer and freeze state.
pub(super) struct Slot {
    pub(super) actor: Option<Actor>,
    pub(super) clock: Clock,
    pub(super) following: Following,
    /// Number of faults that currently freeze the process.
    pub(super) frozen: u32,
    inbox: VecDeque<Input>,
    timer_at: Option<Time>,
    pub(super) run: u32,
    /// When this run of the process began.
    pub(super) started_at: Time,
    timers_at_once: (Time, u32),
}

/// The simulator's record of one volume.
pub(super) struct VolumeState {
    pub(super) created: Created,
}

/// Lifecycle phase of a session, which is one client's use of one volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SessionPhase {
    Opening,
    Open,
    Closing,
    /// A newer attachment has taken over, and the volume is being closed.
    Fenced,
    /// The volume is closed, or the client has died.
    Over,
}

pub(super) struct Session {
    pub(super) client: u8,
    pub(super) handle: VolumeHandle,
    pub(super) volume: usize,
    pub(super) phase: SessionPhase,
    pub(super) opened_at: Time,
    pub(super) guest: Guest,
    pub(super) generation: Option<Generation>,
    /// Number of operations that have succeeded.
    pub(super) done: u64,
    /// The size of the volume in bytes that the session's client was last told.
    pub(super) told_bytes: u64,
    /// For the target of a migration: the index of the source session. The guest begins I/O once that session is over.
    pub(super) after: Option<usize>,
    /// The last generation for which `probe_seal` has checked that enough devices store it durably.
    pub(super) seal_probed: Option<Generation>,
}

/// One deterministic simulation of an entire cluster, on one thread in virtual time.
///
/// The world owns:
/// - the `schedule` of future events, which also defines the virtual clock;
/// - one `Slot` per process (metadata servers, nodes, repair workers, clients, operator), whose `Actor` wraps
///   production code;
/// - the simulated network and disks, and the `Setup` state that survives restarts;
/// - the guests' `sessions`, and the `history` of their operations for the checker;
/// - the fault and scenario generators, with random streams derived from the seed, and the `trace`.
///
/// `step` takes the next `Event`: a network arrival, a disk completion, a timer, a guest's turn, or a fault or user
/// action. Events for a process reach its actor as an `Input`; a frozen process queues them and a dead one drops them.
/// The actor sends through the network and returns `Output`s, such as disk operations and results. The world turns
/// these into new events or checks them. A violated guarantee ends the run with a `Violation`.
///
/// `run` creates the world and calls `live`, whose phases advance it with `run_until`:
/// 1. `set_up` starts the processes and creates the volumes.
/// 2. `load` runs the guests while faults are injected.
/// 3. `heal` ends the faults, and `complete` waits for all I/O to finish.
/// 4. `read_everything` reads back all blocks in use.
/// 5. The cluster must restore all replicas and converge, and finally the history is checked.
///
/// A guest's write proceeds as follows:
/// 1. On `Event::Guest`, the guest picks an operation. The world records its invocation and delivers it to the client.
/// 2. The client sends frames, each of which reaches a node through `Event::Net`.
/// 3. Each node emits `Output::Disk`. After the simulated latency, `Event::Disk` completes the operation, and the node
///    responds once the write is durable.
/// 4. When a quorum has responded, the client emits `Output::Reply`, and the world records the result in the history.
///
/// The other files of `sim` add `impl World` blocks for individual faults, scenarios and checks.
pub struct World {
    pub(super) options: Options,
    pub(super) setup: Setup,
    pub(super) schedule: Schedule<Event>,
    pub(super) net: Network<Msg>,
    pub(super) slots: BTreeMap<Process, Slot>,
    /// The state of each metadata server when it last stopped. Checkers use it while servers are down.
    pub(super) states_at_death: BTreeMap<Process, cairn_meta::state::State>,
    pub(super) disks: Vec<Disk>,
    pub(super) volumes: Vec<VolumeState>,
    pub(super) sessions: Vec<Session>,
    /// The index of the session, by client and handle.
    pub(super) handles: BTreeMap<(u8, VolumeHandle), usize>,
    pub(super) history: History,
    /// The times at which a guest's client attached a volume, or a volume grew. I/O may be slower after both events, so
    /// `check_waits` allows it more time.
    pub(super) attaches: Vec<(VolumeId, Time)>,
    /// The end of the seed's lasting partition, if more than one node was at fault in it.
    pub(super) healed: Option<super::partitions::Healed>,
    pub(super) names: super::names::Names,
    pub(super) devices: super::devices::Devices,
    pub(super) faulting: super::faulting::Faulting,
    pub(super) bad_disk: super::bad_disk::BadDisk,
    pub(super) outages: super::outage::Outages,
    pub(super) changes: super::redundancy::Changes,
    pub(super) compression: super::compression::Compression,
    pub(super) guest_health: super::guest_health::GuestHealth,
    pub(super) waits: super::accepted_loss::Waits,
    pub(super) levels: super::upgrade::Levels,
    pub(super) losses: super::loss::Losses,
    pub(super) recoveries: super::recovery::Recoveries,
    pub(super) users: super::snapshots::Users,
    pub(super) schedules: super::schedules::Schedules,
    pub(super) calendar: super::calendar::Calendar,
    pub(super) sets: super::sets::Sets,
    pub(super) initiators: super::initiators::Initiators,
    pub(super) rng: Rng,
    pub(super) probe_rng: Rng,
    pub(super) probed_devices: BTreeMap<u8, super::probe::ProbedDevice>,
    pub(super) probes: u64,
    /// Whether guests begin new operations.
    pub(super) busy: bool,
    pub(super) ops_done: u64,
    pub(super) errors: BTreeMap<String, u64>,
    pub(super) excused: super::excuses::Excused,
    /// The processes that have exited during the current event.
    exits: Vec<Process>,
    set_up: bool,
    pub(super) trace: Trace,
    out: Vec<Output>,
}

impl World {
    /// Creates a world in which no process runs yet.
    pub fn new(options: Options, trace: Trace) -> World {
        let seed = options.seed;
        let setup = Setup::new(&options);
        let disk = |i: u8| Disk::new(options.disk, Rng::stream(seed, &format!("disk-{i}")));
        let disks = (0..options.nodes).map(disk).collect();
        let mut net: Network<Msg> = Network::new(options.network, Rng::stream(seed, "network"));
        let bulk_lanes = |lanes| BulkLanes::new(lanes, options.planted, Rng::stream(seed, "bulk-lanes"));
        net.bulk_lanes = options.lanes.map(bulk_lanes);
        World {
            schedule: Schedule::default(),
            net,
            slots: BTreeMap::new(),
            states_at_death: BTreeMap::new(),
            disks,
            volumes: Vec::new(),
            sessions: Vec::new(),
            handles: BTreeMap::new(),
            history: History::default(),
            attaches: Vec::new(),
            healed: None,
            names: super::names::Names::new(seed),
            devices: super::devices::Devices::new(seed),
            faulting: super::faulting::Faulting::new(&options),
            bad_disk: super::bad_disk::BadDisk::new(seed),
            outages: super::outage::Outages::new(seed),
            changes: super::redundancy::Changes::new(&options),
            compression: super::compression::Compression::new(seed),
            guest_health: Default::default(),
            waits: Default::default(),
            levels: super::upgrade::Levels::new(&options),
            losses: super::loss::Losses::new(&options),
            recoveries: super::recovery::Recoveries::new(&options),
            users: super::snapshots::Users::new(&options),
            schedules: super::schedules::Schedules::new(&options),
            calendar: super::calendar::Calendar::new(options.seed),
            sets: super::sets::Sets::new(options.seed),
            initiators: super::initiators::Initiators::new(&options),
            rng: Rng::stream(seed, "world"),
            probe_rng: Rng::stream(seed, "probes"),
            probed_devices: BTreeMap::new(),
            probes: 0,
            busy: false,
            ops_done: 0,
            errors: BTreeMap::new(),
            excused: Default::default(),
            exits: Vec::new(),
            set_up: false,
            trace,
            out: Vec::new(),
            setup,
            options,
        }
    }

    /// Returns the current virtual time.
    pub fn now(&self) -> Time {
        self.schedule.now()
    }

    /// Ends the simulation, and returns its trace.
    pub fn into_trace(self) -> Trace {
        self.trace
    }

    /// Returns all processes that are started with the cluster, in a fixed order.
    pub(super) fn processes(&self) -> Vec<Process> {
        let metas = (0..self.options.metas).map(Process::Meta);
        let nodes = (0..self.options.nodes).map(Process::Node);
        let clients = (0..self.options.clients).map(Process::Client);
        let repair_workers = (0..self.options.nodes).map(Process::RepairWorker);
        let movers = (0..super::schedules::MOVERS)
            .filter(|_| self.options.schedules)
            .map(Process::Mover);
        metas
            .chain(nodes)
            .chain(clients)
            .chain(repair_workers)
            .chain(movers)
            .collect()
    }

    /// Handles the next event. Returns `Ok(false)` if none is scheduled.
    pub(super) fn step(&mut self) -> Result<bool, Violation> {
        let Some(event) = self.schedule.next_event() else {
            return Ok(false);
        };
        match event {
            Event::Net(event) => {
                if let Some((process, delivery)) = self.net.handle(self.schedule.now(), event) {
                    if let Delivery::Message { message, .. } = &delivery {
                        self.before_message(process, message)?;
                    }
                    self.trace_delivery(process, &delivery);
                    self.deliver(process, Input::Net(delivery))?;
                }
            }
            Event::Disk { node, run, token } => self.disk_done(node, run, token)?,
            Event::Timer { process, run } => self.timer(process, run)?,
            Event::Guest {
                client,
                volume,
                session,
            } => self.guest_turn(client, volume, session)?,
            Event::Close { client, volume } => {
                if self.handles.contains_key(&(client, volume)) {
                    self.deliver(Process::Client(client), Input::Guest(ClientRequest::Close(volume)))?;
                }
            }
            Event::Nemesis(strike) => self.strike(strike)?,
            Event::Users(turn) => self.users_turn(turn)?,
            Event::Schedules => self.schedules_turn()?,
            Event::Initiators => self.initiators_turn()?,
        }
        for process in std::mem::take(&mut self.exits) {
            self.kill(process, false);
            let at = self.now() + EXIT_PAUSE;
            self.schedule
                .at(at, Event::Nemesis(super::faulting::Strike::Restart(process)));
        }
        self.accept_losses()?;
        self.collect_network();
        self.check_guest_health()?;
        Ok(true)
    }

    pub(super) fn collect_network(&mut self) {
        for (at, event) in self.net.take_events() {
            self.schedule.at(at, Event::Net(event));
        }
    }

    fn trace_delivery(&mut self, to: Process, delivery: &Delivery<Msg>) {
        let now = self.schedule.now();
        match delivery {
            Delivery::Frame { link, frame, .. } => {
                let crc = crc32fast::hash(&frame.head);
                let numbers = [1, to.number(), link.0, crc.into(), frame.len() as u64];
                let kind = frame.head.get(5).copied().unwrap_or_default();
                self.trace.event(
                    now,
                    &numbers,
                    format_args!(
                        "{to} gets frame 0x{kind:02x} of {} bytes on {link:?} crc {crc:08x}",
                        frame.len()
                    ),
                );
            }
            Delivery::Message { from, message } => {
                let words = Summary(message);
                let numbers = [2, to.number(), from.number(), digest_of(message)];
                self.trace
                    .event(now, &numbers, format_args!("{to} gets {words} from {from}"));
            }
            Delivery::Accepted { link, from } => {
                let numbers = [3, to.number(), link.0];
                self.trace
                    .event(now, &numbers, format_args!("{to} is connected to by {from}: {link:?}"));
            }
            Delivery::Connected { link } => {
                self.trace.event(
                    now,
                    &[4, to.number(), link.0],
                    format_args!("{to} is connected: {link:?}"),
                );
            }
            Delivery::Closed { link, refused } => {
                let numbers = [5, to.number(), link.0, u64::from(*refused)];
                let words = if *refused { "is refused" } else { "loses" };
                self.trace.event(now, &numbers, format_args!("{to} {words} {link:?}"));
            }
        }
    }

    /// Delivers `input` to `process`. A frozen process gets it when it thaws, and a dead one never does.
    pub(super) fn deliver(&mut self, process: Process, input: Input) -> Result<(), Violation> {
        let Some(slot) = self.slots.get_mut(&process).filter(|slot| slot.actor.is_some()) else {
            return Ok(());
        };
        if let (Process::Client(client), Input::Guest(request)) = (process, &input) {
            self.guest_health.observe_request(self.schedule.now(), client, request);
        }
        if slot.frozen > 0 {
            slot.inbox.push_back(input);
            return Ok(());
        }
        self.run_actor(process, |actor, ctx| actor.handle(ctx, input))
    }

    pub(super) fn run_actor(
        &mut self,
        process: Process,
        act: impl FnOnce(&mut Actor, &mut Ctx<'_>),
    ) -> Result<(), Violation> {
        let world = self.schedule.now();
        let slot = self.slots.get_mut(&process).expect("the caller looked it up");
        let actor = slot.actor.as_mut().expect("the caller looked it up");
        let mut out = std::mem::take(&mut self.out);
        let mut ctx = Ctx {
            world,
            now: slot.clock.local(world),
            unix_ms: slot.clock.unix_ms(world),
            me: process,
            following: &mut slot.following,
            levels: &self.levels,
            compression_policy: &self.compression.policy,
            decompressions: &mut self.compression.decompressions,
            net: &mut self.net,
            out: &mut out,
            trace: &mut self.trace,
        };
        act(actor, &mut ctx);
        let timeout = actor.timeout().map(|local| slot.clock.world(local));
        if let Some(at) = timeout
            && slot.timer_at.is_none_or(|planned| at < planned)
        {
            slot.timer_at = Some(at);
            let run = slot.run;
            self.schedule.at(at, Event::Timer { process, run });
        }
        if self.options.upgrade {
            self.watch_level(process)?;
        }
        if self.options.compression.is_some() {
            self.watch_compression(process)?;
        }
        if self.options.recoveries > 0 || self.options.rot {
            self.watch_meta(process)?;
            self.record_last_copies();
        }
        if self.options.snapshots {
            self.watch_snapshots(process)?;
        }
        if self.options.schedules {
            self.watch_schedules(process)?;
        }
        if self.options.devices && matches!(process, Process::Meta(_)) {
            self.watch_guests()?;
        }
        if self.options.initiators {
            self.watch_target(process)?;
        }
        for output in out.drain(..) {
            self.output(process, output)?;
        }
        self.out = out;
        Ok(())
    }

    fn timer(&mut self, process: Process, run: u32) -> Result<(), Violation> {
        let now = self.schedule.now();
        let Some(slot) = self.slots.get_mut(&process).filter(|slot| slot.run == run) else {
            return Ok(());
        };
        // Ignore an outdated timer event: the process has set a later timer since.
        if slot.timer_at.is_some_and(|at| at > now) {
            return Ok(());
        }
        slot.timer_at = None;
        let Some(actor) = &slot.actor else { return Ok(()) };
        if slot.frozen > 0 {
            return Ok(());
        }
        let local = slot.clock.local(now);
        let due = actor.timeout().is_some_and(|at| at <= local);
        if !due {
            return self.run_actor(process, |_, _| ());
        }
        if slot.timers_at_once.0 != now {
            slot.timers_at_once = (now, 0);
        }
        slot.timers_at_once.1 += 1;
        if slot.timers_at_once.1 > TIMERS_AT_ONCE_MAX {
            return Err(self.broken(
                "timers make progress",
                format!("{process} is always due for another timer"),
            ));
        }
        self.trace
            .event(now, &[6, process.number()], format_args!("{process} is woken"));
        self.run_actor(process, |actor, ctx| actor.handle_timeout(ctx))
    }

    /// Resumes a process after a freeze, and delivers all inputs that have waited for it.
    pub(super) fn thaw(&mut self, process: Process) -> Result<(), Violation> {
        while let Some(slot) = self.slots.get_mut(&process)
            && slot.frozen == 0
            && slot.actor.is_some()
            && let Some(input) = slot.inbox.pop_front()
        {
            self.run_actor(process, |actor, ctx| actor.handle(ctx, input))?;
        }
        let alive = self
            .slots
            .get(&process)
            .is_some_and(|slot| slot.actor.is_some() && slot.frozen == 0);
        if alive {
            self.run_actor(process, |_, _| ())?;
        }
        Ok(())
    }

    fn output(&mut self, process: Process, output: Output) -> Result<(), Violation> {
        self.observe_reply(process, &output);
        match output {
            Output::Disk(op) => self.disk_submit(process, op),
            Output::SetUp(created) => {
                self.set_up = true;
                self.volumes
                    .extend(created.into_iter().map(|created| VolumeState { created }));
                self.check_new_id()?;
            }
            Output::Export(event) => self.handle_export_event(process, event)?,
            Output::Grown(id, bytes) => self.grown(id, bytes),
            Output::Unusable(words) => {
                let Process::Node(node) = process else {
                    unreachable!("only nodes have devices");
                };
                if self.may_be_unusable(node) {
                    self.note(format_args!("{words}"));
                    self.disks[usize::from(node)].is_unusable = true;
                } else if !self.disks[usize::from(node)].is_hurt() {
                    return Err(self.broken("components agree with each other", words));
                }
                self.exits.push(process);
            }
            Output::TooOld => {
                *self.faulting.counts.entry("shut-out").or_default() += 1;
                self.exits.push(process);
            }
            Output::Unreadable(what) => {
                return Err(self.broken("no old program meets a new format", format!("{process} meets {what}")));
            }
            Output::Count(what) => *self.faulting.counts.entry(what).or_default() += 1,
            Output::Moves(None) => *self.faulting.counts.entry("balancing-moves").or_default() += 1,
            Output::Moves(Some(words)) => return Err(self.broken("balancing makes no group less safe", words)),
            Output::Attacked(None) => *self.faulting.counts.entry("attacks").or_default() += 1,
            Output::Attacked(Some(words)) => return Err(self.broken("a hostile peer is refused", words)),
            Output::TwinAdmitted(None) => self.end_twin(),
            // Admitting the twin (a cloned host) is correct if the operator has replaced the original disk, because the
            // twin then has the only copy of that disk.
            Output::TwinAdmitted(Some(_)) if self.setup.has_replaced_twin_device() => self.end_twin(),
            Output::TwinAdmitted(Some(promise)) => {
                return Err(self.broken(promise, format!("{process} admits {:?}", self.setup.twin)));
            }
            Output::Stolen(words) => return Err(self.broken("a capability serves one key", words)),
            Output::Crossed(words) => return Err(self.broken("no replica crosses a change of the table", words)),
            Output::NotWhole(words) => return Err(self.broken("only a whole copy serves a snapshot", words)),
            Output::NoSpace(fault) => return Err(self.broken("writes wait for room", fault)),
            Output::Violation(words) => return Err(self.broken("components agree with each other", words)),
            Output::Opened(handle) => {
                if let Some(session) = self.session_mut(process, handle) {
                    if session.phase == SessionPhase::Opening {
                        session.phase = SessionPhase::Open;
                    }
                    self.wake_guest(process, handle);
                }
            }
            Output::Attached(handle, generation) => {
                if let Some(session) = self.session_mut(process, handle) {
                    session.generation = Some(generation);
                    let (number, volume) = (session.guest.session, session.volume);
                    self.history.attached(number, generation);
                    self.attaches.push((self.volumes[volume].created.id, self.now()));
                }
            }
            Output::Device(handle, state) => self.device_told(handle.0 as usize, &state)?,
            Output::WritesBack(handle) => {
                if let Some(number) = self.session_mut(process, handle).map(|session| session.guest.session) {
                    self.history.writes_back(number);
                }
            }
            Output::HoldsBack(id, number) => self.hold_begins(process, id, number),
            Output::LetsGo(id, number) => self.recoveries.seen.hold_ends(process, id, number),
            Output::JobDone { job, .. } if self.options.sets => self.store_set_job(&job)?,
            Output::JobDone { job, lost_bytes } => self.store_job(&job, lost_bytes)?,
            Output::OrderEnded(UNTRACKED_ORDER, result) => self.note(format_args!("order: {result:?}")),
            Output::OrderEnded(number, result) => self.order_ended(number, result)?,
            Output::Reply { volume, op, result, .. } if self.users.is_reader(volume) => {
                self.reader_replied(volume, op, result)?
            }
            Output::Closed(handle) => {
                self.users.closed(handle);
                if let Some(session) = self.session_mut(process, handle) {
                    session.phase = SessionPhase::Over;
                    let left = session.guest.in_flight.len();
                    if left > 0 {
                        let words = format!("{process} closed {handle:?} with {left} operations unanswered");
                        return Err(self.broken("every operation is answered", words));
                    }
                }
            }
            Output::Reply {
                volume,
                op,
                result,
                generation,
            } => self.replied(process, volume, op, result, generation)?,
        }
        Ok(())
    }

    /// Records the growth of a volume, and lets guests use its new blocks and those around its former end.
    fn grown(&mut self, id: VolumeId, bytes: u64) {
        let Some(volume) = self.volumes.iter().position(|volume| volume.created.id == id) else {
            return;
        };
        // A growth counts as an attach, because the holder must attach to any new groups before it can use them.
        self.attaches.push((id, self.schedule.now()));
        let layout = self.volumes[volume].created.volume.layout;
        let volume = &mut self.options.volumes[volume];
        if layout.group_count(bytes) > layout.group_count(volume.bytes) {
            *self.faulting.counts.entry("new-groups").or_default() += 1;
        }
        if bytes > volume.bytes {
            let former_end = volume.bytes / BLOCK_BYTES as u64;
            volume.regions.push((former_end - 2, GROWN_BLOCKS));
            if volume.gains_groups {
                volume
                    .regions
                    .push((bytes / BLOCK_BYTES as u64 - GROWN_BLOCKS, GROWN_BLOCKS));
            }
            volume.bytes = bytes;
        }
    }

    pub(super) fn is_set_up(&self) -> bool {
        self.set_up
    }

    pub(super) fn broken(&self, promise: &'static str, message: String) -> Violation {
        Violation {
            promise,
            message,
            at: self.now(),
            story: Vec::new(),
        }
    }

    // Disks.

    fn disk_submit(&mut self, process: Process, op: DiskOp) {
        const DISCARD_EVENT: u64 = 110;
        let Process::Node(node) = process else {
            unreachable!("only nodes have devices");
        };
        let now = self.schedule.now();
        let (kind, place) = match &op {
            DiskOp::Read { at, blocks, .. } => (10, (at.0, u64::from(*blocks))),
            DiskOp::Write { at, buffers, .. } => (11, (at.0, buffers.iter().map(|b| b.len() as u64 / 4096).sum())),
            DiskOp::Flush { .. } => (12, (0, 0)),
            DiskOp::Discard { at, blocks, .. } => (DISCARD_EVENT, (at.0, u64::from(*blocks))),
        };
        let digest = match &op {
            // The first sector is enough to notice a difference between runs, and is cheap to hash.
            DiskOp::Write { buffers, .. } => crc32fast::hash(&buffers[0][..512]),
            _ => 0,
        };
        // A discard transfers no data.
        let (name, transferred) = match kind {
            DISCARD_EVENT => ("discards", 0),
            _ => (["reads", "writes", "flushes"][kind as usize - 10], place.1 as u32),
        };
        let numbers = [kind, process.number(), place.0, place.1, digest.into()];
        self.trace.event(
            now,
            &numbers,
            format_args!("{process} {name} @{}+{} {digest:08x}", place.0, place.1),
        );
        let (token, latency) = self.disks[usize::from(node)].submit(op);
        let run = self.slots[&process].run;
        let begins = self.disks[usize::from(node)].line_up(now, transferred);
        self.schedule.at(begins + latency, Event::Disk { node, run, token });
    }

    fn disk_done(&mut self, node: u8, run: u32, token: DiskToken) -> Result<(), Violation> {
        let process = Process::Node(node);
        let same_run = self
            .slots
            .get(&process)
            .is_some_and(|slot| slot.run == run && slot.actor.is_some());
        if !same_run {
            return Ok(());
        }
        let may_fail = self.disks[usize::from(node)].may_fail(token);
        let Some(done) = self.disks[usize::from(node)].complete(token) else {
            return Ok(());
        };
        let now = self.schedule.now();
        let numbers = [13, process.number(), token.0];
        self.trace
            .event(now, &numbers, format_args!("{process} disk done {token:?}"));
        let failed = done.result.is_err();
        self.deliver(process, Input::Disk(done))?;
        if let Some(host) = self.host_of(process) {
            self.disks[usize::from(node)].durable_commit = host.store().commit_seq();
        }
        if failed && !may_fail {
            self.check_failure_is_reported(node)
        } else {
            Ok(())
        }
    }

    /// Checks that a node reports its device as failed after a write or a flush has failed.
    fn check_failure_is_reported(&self, node: u8) -> Result<(), Violation> {
        let slot = self.slots.get(&Process::Node(node)).filter(|slot| slot.frozen == 0);
        let Some(Actor::Node(actor)) = slot.and_then(|slot| slot.actor.as_ref()) else {
            return Ok(());
        };
        match actor.status() {
            Some(status) if status.failed.is_none() => Err(self.broken(
                "a failed device is reported",
                format!("node-{node} had a write or a flush that failed, and goes on"),
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn unstick(&mut self, node: u8, tokens: Vec<DiskToken>) {
        let now = self.schedule.now();
        let run = self.slots.get(&Process::Node(node)).map_or(0, |slot| slot.run);
        for token in tokens {
            self.schedule.at(now, Event::Disk { node, run, token });
        }
    }

    // Processes.

    /// Starts a new run of `process`. Does nothing if the process is running, or if its node is lost, is being kept
    /// offline, or has not been added yet.
    pub(super) fn start(&mut self, process: Process) -> Result<(), Violation> {
        let now = self.schedule.now();
        let run = self.slots.get(&process).map_or(0, |slot| slot.run + 1);
        let runs = self.slots.get(&process).is_some_and(|slot| slot.actor.is_some());
        if runs || self.losses.holds(process) {
            return Ok(());
        }
        self.trace.event(
            now,
            &[20, process.number(), run.into()],
            format_args!("{process} starts, run {run}"),
        );
        if let Process::Node(node) = process {
            self.screen_bad_disk(node);
        }
        let clock = match self.slots.get(&process) {
            Some(slot) => slot.clock,
            None => match process {
                // A new clock would lack the days that the seed has skipped.
                Process::OldMeta(index) if self.options.calendar => self.slots[&Process::Meta(index)].clock,
                _ => self.setup.clock(process, &self.options),
            },
        };
        let frozen = self.slots.get(&process).map_or(0, |slot| slot.frozen);
        let former_level = self.levels.of(process);
        let level = self.levels.start(process, &self.options);
        let actor = self.setup.actor(process, run, level, &self.disks, clock.local(now));
        let slot = Slot {
            actor: Some(actor),
            following: self.recoveries.following(process),
            clock,
            frozen,
            inbox: VecDeque::new(),
            timer_at: None,
            run,
            started_at: now,
            timers_at_once: (now, 0),
        };
        self.slots.insert(process, slot);
        self.net.process_back(now, process);
        self.run_actor(process, |actor, ctx| actor.start(ctx))?;
        self.collect_network();
        match process {
            Process::Node(node) => {
                // A repair worker is part of its node's program. One that was started while the node was down has the
                // node's former level, and must not outlive a downgrade.
                if level < former_level {
                    self.kill(Process::RepairWorker(node), false);
                }
                self.start(Process::RepairWorker(node))
            }
            Process::Client(client) if self.options.initiators => self.start_portal(client),
            _ => Ok(()),
        }
    }

    /// Kills `process`. With `power_too`, its host also loses the content of its volatile caches.
    pub(super) fn kill(&mut self, process: Process, power_too: bool) {
        let now = self.schedule.now();
        let Some(slot) = self.slots.get_mut(&process) else {
            return;
        };
        let Some(actor) = slot.actor.take() else { return };
        slot.inbox.clear();
        slot.timer_at = None;
        let words = if power_too { "loses its power" } else { "is killed" };
        self.trace.event(
            now,
            &[21, process.number(), power_too.into()],
            format_args!("{process} {words}"),
        );
        self.net.process_down(now, process, power_too);
        self.compression.keep_counts(&actor);
        if let Actor::Meta(meta) = &actor {
            self.states_at_death.insert(process, meta.state().clone());
        }
        match process {
            Process::Node(node) if power_too => self.disks[usize::from(node)].power_cut(),
            Process::Node(node) => self.disks[usize::from(node)].process_killed(),
            Process::Client(client) => self.client_died(client),
            Process::Meta(_) | Process::OldMeta(_) => self.setup.meta_stopped(process, actor, &mut self.rng),
            Process::Operator | Process::RepairWorker(_) | Process::Mover(_) | Process::Twin => {}
        }
        self.collect_network();
        if let Process::Node(node) = process {
            self.kill(Process::RepairWorker(node), power_too);
        }
    }

    fn client_died(&mut self, client: u8) {
        for session in self.sessions.iter_mut().filter(|session| session.client == client) {
            session.phase = SessionPhase::Over;
            session.guest.in_flight.clear();
        }
        self.users.client_died(client);
        self.initiators.hosts.reset_paths(self.schedule.now(), client.into());
        self.guest_health.client_died(client);
        self.handles.retain(|(of, _), _| *of != client);
    }

    /// Advances the clock of `process` by `span`, and reschedules its timer.
    pub(super) fn jump(&mut self, process: Process, span: Duration) -> Result<(), Violation> {
        let Some(slot) = self.slots.get_mut(&process) else {
            return Ok(());
        };
        slot.clock.jump(span);
        if slot.actor.is_some() && slot.frozen == 0 {
            self.run_actor(process, |_, _| ())?;
        }
        Ok(())
    }
}

/// Returns the number that stands for a message in the trace's hash chain.
fn digest_of(message: &Msg) -> u64 {
    match message {
        Msg::Raft { bytes, .. } => crc32fast::hash(bytes).into(),
        Msg::Call { id, .. } => mix(*id),
        Msg::Answer { id, .. } => mix(mix(*id)),
        Msg::Task(_, task) => task.volume.0,
        Msg::TaskAnswer(answer) => answer.volume.0,
        Msg::WithCard(_, message) => digest_of(message),
    }
}

/// A message in the text of the trace. It is formatted only if that text is kept.
struct Summary<'a>(&'a Msg);

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Msg::Raft { bytes, .. } => write!(f, "Raft of {} bytes", bytes.len()),
            Msg::Call { request, .. } => write!(f, "call {}", request.name()),
            Msg::Answer { answer, .. } => write!(f, "answer {}", answer.name()),
            Msg::Task(..) => f.write_str("a task"),
            Msg::TaskAnswer(answer) => write!(f, "{answer:?}"),
            Msg::WithCard(_, message) => Summary(message).fmt(f),
        }
    }
}
