//! The driver: the single thread that owns the Raft node, the replicated state and the leader's soft state. Everything
//! that touches them runs here, one event at a time.
//!
//! `Driver` owns the `MetaNode`, the `Leader` state, the `Transport` to the other members, the audit log, and the
//! callbacks of all proposals and reads in flight. Other threads send it an `Event` through a `Handle`: a Raft message,
//! a proposal, a linearizable read, a local read, or a control signal. Its outputs are Raft messages, responses to
//! callers, snapshot tasks for holders, audit lines and metrics.
//!
//! Each iteration of `Driver::run`:
//! 1. Waits for an event or for Raft's next timeout.
//! 2. Handles queued events for a bounded time, so that they share one flush. Raft messages go first; callers' requests
//!    wait in `FairQueue`, which gives each key equal time.
//! 3. Ticks Raft and runs periodic work, such as healing, retention and metrics.
//! 4. Runs the snapshot scheduler and the Raft node until both are idle, and carries out their actions.
//!
//! Example, a request that changes the state:
//! 1. A gRPC handler calls `Handle::propose`, which enqueues `Event::Propose` and waits.
//! 2. On the caller's turn, the driver checks that it is the leader, builds the command with the handler's `make`
//!    closure, and proposes it under a new `Ticket`.
//! 3. The node flushes, replicates and applies the entry. The driver publishes new revocations and audit lines.
//! 4. The node emits `MetaAction::Completed` for the ticket. The driver runs the handler's `then` closure, and sends the
//!    result back to the handler.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use cairn_api::{CODE_KEY, Code, LEADER_KEY};
use cairn_proto::keys::Fingerprint;
use cairn_proto::time::Time;
use cairn_trust::Identity;
use cairn_trust::pool::{Charge, Pool};
use cairn_wire::histogram::DurationHistogram;
use tokio::sync::{oneshot, watch};
use tonic::Status;

use super::audit::AuditLog;
use super::fair_queue::FairQueue;
use super::leader::{Leader, SeenMember};
use super::succession::Succession;
use super::transport::Transport;
use crate::api::status;
use crate::heal;
use crate::limits::{
    CONDITION_INTERVAL_MS, EVENTS_MAX, HEAL_INTERVAL_MS, LOOKS_MAX, PROPOSALS_MAX, READS_MAX, REQUEST_TIMEOUT_MS,
    SURVEY_INTERVAL_MS, TURN_MS,
};
use crate::log::sled::SledLogStore;
use crate::log::snapshot_file::ReceivedSnapshot;
use crate::raft::{MetaAction, MetaNode, MetaStatus, NodeError, RequestOutcome, StepError, Ticket};
use crate::snapshot_jobs::{Action, Proposal};
use crate::state::access::Caller;
use crate::state::command::{Command, Logged, ReportDevices};
use crate::state::model::State;
use crate::state::upgrade::Program;
use crate::state::{Outcome, Refusal};

/// Interval at which the driver checks for periodic work that is due.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(200);

/// Number of times that a stopping leader checks whether another server has taken over, with `HAND_OVER_PAUSE` between
/// checks.
const HAND_OVER_CHECKS: u32 = 20;
const HAND_OVER_PAUSE: Duration = Duration::from_millis(20);

/// A request's error, with the leader's address if the caller should retry there.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) refusal: Refusal,
    pub(crate) leader: Option<String>,
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        Failure { refusal, leader: None }
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Status {
        let code = failure.refusal.code;
        metrics::counter!("cairn_meta_request_errors_total", "code" => code.as_str()).increment(1);
        let mut status = Status::new(code.grpc(), failure.refusal.message);
        let metadata = status.metadata_mut();
        metadata.insert(CODE_KEY, tonic::metadata::MetadataValue::from_static(code.as_str()));
        if let Some(leader) = failure.leader.and_then(|leader| leader.parse().ok()) {
            metadata.insert(LEADER_KEY, leader);
        }
        status
    }
}

/// The context of a request on the driver thread: the replicated state, the leader's in-memory state, the Raft status
/// and the current time.
pub(crate) struct Context<'a> {
    pub(crate) state: &'a State,
    pub(crate) leader: &'a mut Leader,
    pub(crate) status: MetaStatus,
    pub(crate) is_leader: bool,
    pub(crate) now: Time,
}

impl Context<'_> {
    /// Fails unless this server is the leader and is ready to serve.
    pub(crate) fn check_leader(&self) -> Result<(), Refusal> {
        if self.is_leader {
            return Ok(());
        }
        if self.status.leader == self.status.id {
            return Err(Refusal::new(
                Code::NotReady,
                "a new leader is just taking over: try again",
            ));
        }
        Err(Refusal::new(
            Code::NotLeader,
            "this metadata server does not lead: ask the leader",
        ))
    }
}

type CommandBuilder = Box<dyn FnOnce(&mut Context<'_>) -> Result<Command, Refusal> + Send>;
type OnApplied = Box<dyn FnOnce(Result<Outcome, Failure>, &mut Context<'_>) + Send>;
type Query = Box<dyn FnOnce(Result<&mut Context<'_>, Failure>) + Send>;
type LocalRead = Box<dyn FnOnce(&mut Context<'_>) + Send>;

pub(crate) enum Event {
    /// A Raft message from another metadata server.
    Message {
        from: u64,
        address: String,
        directory: u64,
        /// The sender's wall clock, as Unix time in milliseconds.
        unix_ms: u64,
        program: Program,
        root_step: cairn_trust::RootStep,
        bytes: Vec<u8>,
    },
    /// A Raft snapshot download has finished: the message that offered the snapshot, and the result.
    SnapshotFetched(Vec<u8>, Result<ReceivedSnapshot, Status>),
    /// A request to propose a command: the caller, a closure that builds the command on the driver thread, and a
    /// callback for the outcome.
    Propose(Caller, CommandBuilder, OnApplied),
    /// A linearizable read, with the caller's key (`None` for the server's own reads).
    Read(Option<Fingerprint>, Query),
    /// A read of this server's local state, which may be stale.
    LocalRead(LocalRead),
    /// A `Propose`, `Read` or `LocalRead` from the caller with this key, to be queued for fair scheduling.
    FromCaller(Fingerprint, Box<Event>),
    /// The connection to the Raft member with this id has failed.
    Unreachable(u64),
    /// The Raft member with this id was found at this address.
    MemberLocated(u64, String),
    /// Another metadata server has rejected this one as a member of the cluster.
    Rejected(Refusal),
    /// Requests a transfer of leadership to another server.
    TransferLeadership,
    /// Requests that the driver thread exit.
    Stop,
}

/// The errors with which this server has rejected other metadata servers that were removed from the cluster or have
/// lost their log. Keyed by the sender's member id and the id of its data directory.
pub(crate) type Rejections = Arc<Mutex<BTreeMap<(u64, u64), Refusal>>>;

/// A handle through which other threads send events and requests to the driver thread.
#[derive(Clone)]
pub(crate) struct Handle {
    events: SyncSender<Event>,
    /// Key of the caller whose limits and fair share apply to requests through this handle. `None` for the metadata
    /// servers' own work, which has priority.
    pub(crate) caller: Option<Fingerprint>,
    pools: Arc<Pools>,
    pub(crate) rejections: Rejections,
    pub(crate) succession: Arc<Succession>,
    pub(crate) audit_limiter: Arc<super::audit::AuditRateLimiter>,
    /// Set to true when the process shuts down, which ends all streams.
    stopping: Arc<watch::Sender<bool>>,
}

/// Limits on the requests that the driver has not completed. A request still counts after its caller times out, because
/// it is still queued.
struct Pools {
    proposals: Pool<Fingerprint>,
    reads: Pool<Fingerprint>,
    local_reads: Pool<Fingerprint>,
}

fn overloaded() -> Refusal {
    Refusal::new(Code::Busy, "the metadata server is overloaded: try again")
}

/// Creates the event queue for a driver that has yet to be started.
pub(crate) fn channel(succession: Succession) -> (Handle, Receiver<Event>) {
    let (events, receiver) = std::sync::mpsc::sync_channel(EVENTS_MAX);
    (
        Handle {
            events,
            caller: None,
            pools: Arc::new(Pools {
                proposals: Pool::new(PROPOSALS_MAX),
                reads: Pool::new(READS_MAX),
                local_reads: Pool::new(LOOKS_MAX),
            }),
            rejections: Rejections::default(),
            succession: Arc::new(succession),
            audit_limiter: Arc::default(),
            stopping: Arc::default(),
        },
        receiver,
    )
}

impl Handle {
    /// Enqueues `event` without blocking. Fails if the queue is full or the driver has exited.
    pub(crate) fn try_send(&self, event: Event) -> Result<(), Refusal> {
        self.events.try_send(event).map_err(|error| match error {
            TrySendError::Full(_) => overloaded(),
            TrySendError::Disconnected(_) => {
                Refusal::new(Code::Internal, "this metadata server has stopped: see its log")
            }
        })
    }

    /// Enqueues an event that must not be lost. Blocks until the queue has space or the driver has exited.
    pub(crate) fn deliver(&self, event: Event) {
        drop(self.events.send(event));
    }

    /// Begins shutdown: tries to transfer leadership, waits briefly for that, and then ends all streams.
    pub(crate) async fn begin_shutdown(&self) {
        // If the driver is overloaded or gone, the other members elect a leader after their timeout.
        let _ = self.try_send(Event::TransferLeadership);
        for _ in 0..HAND_OVER_CHECKS {
            let leads = self
                .read_local(|world| Ok(world.is_leader && world.status.peers.len() > 1))
                .await;
            if !matches!(leads, Ok(true)) {
                break;
            }
            tokio::time::sleep(HAND_OVER_PAUSE).await;
        }
        self.stopping.send_replace(true);
    }

    /// Completes when the server starts to shut down.
    pub(crate) async fn stopping(&self) {
        // The sender lives as long as this handle, so there is no error.
        let _ = self.stopping.subscribe().wait_for(|stopping| *stopping).await;
    }

    /// Proposes the command that `make` builds, on behalf of `by`. Once it is applied, returns the value that `then`
    /// computes from its outcome.
    pub(crate) async fn propose<T: Send + 'static>(
        &self,
        by: Caller,
        make: impl FnOnce(&mut Context<'_>) -> Result<Command, Refusal> + Send + 'static,
        then: impl FnOnce(Outcome, &mut Context<'_>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (sender, receiver) = oneshot::channel();
        let place = self.reserve_slot(&self.pools.proposals)?;
        let then: OnApplied = Box::new(move |outcome, world| {
            drop(place);
            // The caller may have timed out or disconnected.
            let _ = sender.send(outcome.map(|outcome| then(outcome, world)));
        });
        self.request(Event::Propose(by, Box::new(make), then), receiver).await
    }

    /// Runs `query` against the replicated state as a linearizable read, on the Raft driver thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut Context<'_>) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Status> {
        let (sender, receiver) = oneshot::channel();
        let place = self.reserve_slot(&self.pools.reads)?;
        let query: Query = Box::new(move |world| {
            drop(place);
            let result = world.and_then(|world| query(world).map_err(Failure::from));
            let _ = sender.send(result);
        });
        self.request(Event::Read(self.caller, query), receiver).await
    }

    /// Runs `look` on the Raft driver thread against this server's local state, which may be stale.
    pub(crate) async fn read_local<T: Send + 'static>(
        &self,
        look: impl FnOnce(&mut Context<'_>) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Status> {
        let (sender, receiver) = oneshot::channel();
        let place = self.reserve_slot(&self.pools.local_reads)?;
        let look: LocalRead = Box::new(move |world| {
            drop(place);
            let result = look(world).map_err(|refusal| failure(refusal, world));
            let _ = sender.send(result);
        });
        self.request(Event::LocalRead(look), receiver).await
    }

    fn reserve_slot(&self, pool: &Pool<Fingerprint>) -> Result<Option<Charge>, Failure> {
        let place = self
            .caller
            .map(|key| pool.share(key).try_charge(1).ok_or_else(overloaded));
        Ok(place.transpose()?)
    }

    async fn request<T>(&self, event: Event, receiver: oneshot::Receiver<Result<T, Failure>>) -> Result<T, Status> {
        let event = match self.caller {
            Some(key) => Event::FromCaller(key, Box::new(event)),
            None => event,
        };
        self.try_send(event).map_err(Failure::from)?;
        let timeout = Duration::from_millis(REQUEST_TIMEOUT_MS);
        let refusal = match tokio::time::timeout(timeout, receiver).await {
            Ok(Ok(result)) => return result.map_err(Status::from),
            Ok(Err(_)) => Refusal::new(
                Code::Timeout,
                "this metadata server stopped while it was asked: ask another one",
            ),
            Err(_) => Refusal::new(Code::Timeout, "no answer in time: are enough metadata servers running?"),
        };
        Err(Failure::from(refusal).into())
    }
}

/// Wraps a linearizable read that Raft has confirmed, so that it can wait in the fair queue until its caller's turn.
/// Reading a later state is still linearizable. If this server was the leader (`has_led`) and no longer is, the read
/// fails, because it may need the leader's in-memory state.
fn deferred(query: Query, has_led: bool) -> Event {
    Event::LocalRead(Box::new(move |world| match world.check_leader() {
        Err(refusal) if has_led => query(Err(failure(refusal, world))),
        _ => query(Ok(world)),
    }))
}

/// Converts `refusal` to a `Failure`, adding the leader's address to a `NotLeader` error.
fn failure(refusal: Refusal, world: &Context<'_>) -> Failure {
    let leader = world.state.members().get(&world.status.leader);
    let leader = leader
        .filter(|_| refusal.code == Code::NotLeader)
        .map(|member| member.address.clone());
    Failure { refusal, leader }
}

/// This metadata server's own ids, address, version and identity.
#[derive(Clone, Debug)]
pub(crate) struct LocalMember {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) directory: u64,
    pub(crate) dir: std::path::PathBuf,
    pub(crate) program: Program,
    /// TLS identity (key and certificate) of this server process.
    pub(crate) identity: Identity,
}

/// The reason why the driver thread exited.
#[derive(Debug)]
pub(crate) enum ExitReason {
    Stopped,
    Removed,
    Rejected(Refusal),
    Failed(NodeError),
}

pub(crate) struct Driver {
    local: LocalMember,
    node: MetaNode<SledLogStore>,
    events: Receiver<Event>,
    transport: Transport,
    rejections: Rejections,
    audit: Option<AuditLog>,
    /// Number of entries of the replicated list of revoked keys that have already been passed to this server's TLS
    /// layer, which rejects peers with those keys.
    revoked_published: usize,
    /// Whether a Raft snapshot is being downloaded from the leader.
    is_fetching: bool,
    leader: Leader,
    origin: Instant,
    last_ticket: u64,
    proposals: BTreeMap<Ticket, (Instant, OnApplied)>,
    reads: BTreeMap<Ticket, (Option<Fingerprint>, Query)>,
    fair_queue: FairQueue<Fingerprint, Event>,
    last_housekeeping: Time,
    /// Ticket (request id) of the leader's own periodic proposal that is in flight, such as one that records device
    /// reports or a key rotation. There is at most one.
    housekeeping: Option<Ticket>,
    last_heal: Time,
    /// Time of the next step of the incremental scan that computes cluster health when very many volumes are unhealthy.
    survey_at: Time,
    /// Time at which the health metrics were last computed.
    last_metrics: Time,
    /// Tickets (request ids) of the Raft proposals in flight that healing and retention have made. Their next round
    /// waits until this is empty.
    healing: BTreeSet<Ticket>,
    /// The snapshot scheduler's Raft proposals in flight: maps each Raft ticket (request id) to the id under which the
    /// scheduler expects the outcome.
    job_outputs: BTreeMap<Ticket, Proposal>,
    /// Metric for the duration of the Raft processing passes that had work to do.
    drive_seconds: DurationHistogram,
    /// Metric for the time from proposing a command to its outcome.
    proposal_seconds: DurationHistogram,
    turn_seconds: DurationHistogram,
    heal_seconds: DurationHistogram,
}

#[expect(clippy::disallowed_methods, reason = "the driver is where clocks are read")]
impl Driver {
    pub(crate) fn new(
        local: LocalMember,
        node: MetaNode<SledLogStore>,
        backups: Arc<super::backups::Backups>,
        events: Receiver<Event>,
        transport: Transport,
        rejections: Rejections,
        audit: Option<AuditLog>,
    ) -> Driver {
        let mut leader = Leader::new(local.address.clone());
        leader.problems.backups = Some(backups);
        leader.program = local.program.clone();
        Driver {
            leader,
            local,
            node,
            events,
            transport,
            rejections,
            audit,
            revoked_published: 0,
            is_fetching: false,
            origin: Instant::now(),
            last_ticket: 0,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            fair_queue: FairQueue::new(),
            last_housekeeping: Time::ZERO,
            housekeeping: None,
            last_heal: Time::ZERO,
            survey_at: Time::ZERO,
            last_metrics: Time::ZERO,
            healing: BTreeSet::new(),
            job_outputs: BTreeMap::new(),
            drive_seconds: DurationHistogram::new("cairn_meta_drive_seconds", Vec::new()),
            turn_seconds: DurationHistogram::new("cairn_meta_turn_seconds", Vec::new()),
            heal_seconds: DurationHistogram::new("cairn_meta_heal_seconds", Vec::new()),
            proposal_seconds: DurationHistogram::new("cairn_meta_proposal_seconds", Vec::new()),
        }
    }

    fn now(&self) -> Time {
        Time::ZERO + self.origin.elapsed()
    }

    /// Runs the event loop until the server is stopped, removed or rejected, or fails.
    pub(crate) fn run(mut self) -> ExitReason {
        self.node.tick(self.now());
        let pulse = cairn_wire::liveness::ThreadLiveness::register_essential();
        let mut own_work = Duration::ZERO;
        loop {
            pulse.beat();
            let timeout = self
                .node
                .poll_timeout()
                .map_or(HOUSEKEEPING_INTERVAL, |due| due.saturating_since(self.now()));
            let timeout = if self.fair_queue.len() > 0 {
                Duration::ZERO
            } else {
                timeout
            };
            let first = self.events.recv_timeout(timeout);
            let woken = Instant::now();
            match first {
                Ok(event) => {
                    if let Some(end) = self.handle(event) {
                        return end;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return ExitReason::Stopped,
            }
            // Batch the queued events into one flush. Requests get half of the thread's time even on a slow disk.
            while woken.elapsed() < own_work.max(Duration::from_millis(TURN_MS)) {
                let Ok(event) = self.events.try_recv() else {
                    match self.serve_caller() {
                        true => continue,
                        false => break,
                    }
                };
                if let Some(end) = self.handle(event) {
                    return end;
                }
            }
            let taken = Instant::now();
            self.node.tick(self.now());
            self.housekeep();
            if let Err(error) = self.work() {
                return ExitReason::Failed(error);
            }
            own_work = taken.elapsed();
            self.turn_seconds.record(woken.elapsed());
            if self.node.is_removed() {
                return ExitReason::Removed;
            }
        }
    }

    /// Serves one queued request from the caller whose turn it is. Returns false if no request is waiting.
    fn serve_caller(&mut self) -> bool {
        let Some((key, request)) = self.fair_queue.pop() else {
            return false;
        };
        let began = Instant::now();
        let end = self.handle(request);
        assert!(end.is_none(), "a request has ended the server: {end:?}");
        self.fair_queue.served(key, began.elapsed());
        true
    }

    fn handle(&mut self, event: Event) -> Option<ExitReason> {
        match event {
            Event::Message {
                from,
                address,
                directory,
                unix_ms,
                root_step,
                program,
                bytes,
            } => {
                self.leader.root_steps.members.insert(from, root_step);
                self.handle_message(from, address, directory, unix_ms, program, &bytes);
            }
            Event::SnapshotFetched(offer, received) => {
                return self.install(&offer, received).err().map(ExitReason::Failed);
            }
            Event::Propose(by, make, then) => self.propose(by, make, then),
            Event::FromCaller(key, request) => self.fair_queue.push(key, *request),
            Event::Read(caller, query) => {
                let ticket = self.ticket();
                self.reads.insert(ticket, (caller, query));
                self.node.read_index(ticket);
            }
            Event::LocalRead(look) => look(&mut self.context()),
            Event::Unreachable(id) => self.node.report_unreachable(id),
            Event::MemberLocated(id, address) => self.transport.record_address(id, &address),
            Event::TransferLeadership => self.node.transfer_leadership(),
            Event::Rejected(refusal) => return Some(ExitReason::Rejected(refusal)),
            Event::Stop => return Some(ExitReason::Stopped),
        }
        None
    }

    fn handle_message(
        &mut self,
        from: u64,
        address: String,
        directory: u64,
        unix_ms: u64,
        program: Program,
        bytes: &[u8],
    ) {
        if let Some(refusal) = self.reject(from, directory) {
            tracing::warn!(from, "{refusal}");
            self.rejections
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert((from, directory), refusal);
            return;
        }
        let last_seen = self.now();
        self.transport.record_address(from, &address);
        self.leader.members.insert(
            from,
            SeenMember {
                address,
                directory,
                last_seen,
                unix_ms,
                program,
            },
        );
        match self.node.step(bytes) {
            Ok(()) => {}
            Err(StepError::WithoutState) if self.is_fetching => {}
            Err(StepError::WithoutState) => {
                self.is_fetching = true;
                self.transport
                    .fetch_snapshot(self.leader.members[&from].address.clone(), bytes.to_vec());
            }
            Err(error) => tracing::error!(from, "{error}"),
        }
    }

    /// Passes a downloaded Raft snapshot to the Raft node, together with the leader's message (`offer`) that announced
    /// it. A failed download is only logged, because the leader announces its snapshot again.
    fn install(&mut self, offer: &[u8], received: Result<ReceivedSnapshot, Status>) -> Result<(), NodeError> {
        match received.map(|it| self.node.step_snapshot(offer, it.0, it.1)) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!("{error}"),
            Err(status) => tracing::warn!("can't fetch the leader's snapshot: {}", status.message()),
        }
        self.is_fetching = false;
        // The file must be renamed into place before another message starts the next download.
        self.pump()
    }

    /// Returns the error with which to reject messages from member `from`: it was removed, or it has lost its log (its
    /// directory id changed). `None` if it is accepted.
    fn reject(&self, from: u64, directory: u64) -> Option<Refusal> {
        let state = self.node.state();
        let refuse = |message: String| Some(Refusal::new(Code::InvalidMember, message));
        match state.members().get(&from) {
            Some(member) if member.directory != 0 && member.directory != directory => refuse(format!(
                "metadata server {from} comes with another directory than the one that the cluster knows, so it has lost \
                 its log: remove it from the cluster, and add it anew with another id"
            )),
            None if state.was_member(from) => refuse(format!(
                "metadata server {from} was removed from the cluster: stop it; to have it back add it anew with another id"
            )),
            _ => None,
        }
    }

    fn propose(&mut self, by: Caller, make: CommandBuilder, then: OnApplied) {
        let time_ms = self.stamp_ms();
        let mut world = self.context();
        let made = world.check_leader().and_then(|()| make(&mut world));
        match made.and_then(|command| world.state.authorize(&by, time_ms, &command).map(|()| command)) {
            Ok(command) => {
                metrics::counter!("cairn_meta_proposals_total", "command" => command.tag().1).increment(1);
                let ticket = self.ticket();
                self.proposals.insert(ticket, (Instant::now(), then));
                self.node.propose_logged(
                    ticket,
                    Logged {
                        time_ms,
                        by: Some(by),
                        command,
                    },
                );
            }
            Err(refusal) => {
                let failure = failure(refusal, &world);
                then(Err(failure), &mut world);
            }
        }
    }

    /// Returns the timestamp for a new proposal, as Unix time in milliseconds.
    fn stamp_ms(&mut self) -> u64 {
        self.context().clocks().stamp_ms()
    }

    fn ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    fn context(&mut self) -> Context<'_> {
        let now = self.now();
        let status = self.node.status();
        let leads = self.node.is_ready_leader();
        Context {
            state: self.node.state(),
            leader: &mut self.leader,
            status,
            is_leader: leads,
            now,
        }
    }

    /// Runs the snapshot scheduler and the Raft node until both are idle. The scheduler goes first, so that its tasks
    /// do not wait for a log flush.
    fn work(&mut self) -> Result<(), NodeError> {
        self.run_snapshot_jobs();
        self.pump()?;
        while self.run_snapshot_jobs() {
            self.pump()?;
        }
        Ok(())
    }

    /// Runs one step of the snapshot scheduler and carries out its actions. Returns whether it proposed a command.
    fn run_snapshot_jobs(&mut self) -> bool {
        if !self.node.is_ready_leader() {
            return false;
        }
        let now = self.now();
        let before = self.last_ticket;
        for action in self
            .leader
            .snapshot_jobs
            .step(self.node.state(), &mut self.leader.heal, now)
        {
            match action {
                Action::Propose { proposal, by, command } => {
                    metrics::counter!("cairn_meta_proposals_total", "command" => command.tag().1).increment(1);
                    let ticket = self.ticket();
                    let time_ms = self.stamp_ms();
                    self.job_outputs.insert(ticket, proposal);
                    self.node.propose_logged(ticket, Logged { time_ms, by, command });
                }
                Action::SendTask {
                    client,
                    principal,
                    task,
                } => self.leader.listeners.send_task(principal, client, task),
                Action::Ended(id) => drop(self.leader.listeners.callers.remove(&id)),
            }
        }
        self.last_ticket > before
    }

    fn pump(&mut self) -> Result<(), NodeError> {
        let started = Instant::now();
        let mut worked = false;
        let result = loop {
            match self.node.drive() {
                Ok(true) => worked = true,
                Ok(false) => break Ok(()),
                Err(error) => break Err(error),
            }
            self.process_actions();
        };
        self.process_actions();
        if worked {
            self.drive_seconds.record(started.elapsed());
        }
        result
    }

    /// Publishes the effects of applied commands, such as revoked keys, to the connection listener and the audit log.
    /// Runs before any caller gets its response.
    fn publish(&mut self) {
        self.transport.succession().follow(self.node.state());
        let (before, news) = self.node.state().revoked_after(self.revoked_published);
        if !news.is_empty() {
            self.local.identity.revoke(news.iter().copied());
            self.revoked_published = before + news.len();
        }
        if let Some(audit) = &mut self.audit {
            audit.append(self.node.take_applied());
        }
    }

    fn process_actions(&mut self) {
        self.publish();
        while let Some(action) = self.node.poll_action() {
            match action {
                MetaAction::Send { to, message } => {
                    let member = self.node.state().members().get(&to);
                    let address = member.map(|member| member.address.clone());
                    self.transport
                        .send(to, address.as_deref(), self.node.state().cluster(), message);
                }
                MetaAction::Completed(ticket, response) => self.complete_request(ticket, response),
                MetaAction::Leader { id, term } => {
                    let now = self.now();
                    self.leader.reset(now);
                    self.leader.snapshot_jobs.reset(self.node.state());
                    metrics::counter!("cairn_meta_leader_changes_total").increment(1);
                    tracing::info!(
                        leader = id,
                        term,
                        leads = id == self.local.id,
                        "the leader is known anew"
                    );
                }
            }
        }
    }

    fn complete_request(&mut self, ticket: Ticket, response: RequestOutcome) {
        if self.housekeeping == Some(ticket) {
            self.housekeeping = None;
            return;
        }
        if let Some(proposal) = self.job_outputs.remove(&ticket) {
            let outcome = match response {
                RequestOutcome::Applied(result) => *result,
                RequestOutcome::Refused(refusal) | RequestOutcome::Unknown(refusal) => Err(refusal),
                RequestOutcome::Readable => unreachable!("a command is no read"),
            };
            return self.leader.snapshot_jobs.applied(proposal, outcome);
        }
        if self.healing.remove(&ticket) {
            match response {
                RequestOutcome::Applied(result) => {
                    if let Err(refusal) = *result {
                        // Another change got in first. Healing re-evaluates in a second.
                        tracing::debug!("not healed: {refusal}");
                    }
                }
                RequestOutcome::Refused(_) | RequestOutcome::Unknown(_) | RequestOutcome::Readable => {}
            }
            return;
        }
        if let Some((caller, query)) = self.reads.remove(&ticket) {
            if let (Some(key), RequestOutcome::Readable) = (caller, &response) {
                return self.fair_queue.push(key, deferred(query, self.node.is_ready_leader()));
            }
            let mut world = self.context();
            match response {
                RequestOutcome::Readable => query(Ok(&mut world)),
                RequestOutcome::Refused(refusal) | RequestOutcome::Unknown(refusal) => {
                    query(Err(failure(refusal, &world)))
                }
                RequestOutcome::Applied(_) => unreachable!("a read is no command"),
            }
        } else if let Some((since, then)) = self.proposals.remove(&ticket) {
            self.proposal_seconds.record(since.elapsed());
            let mut world = self.context();
            if matches!(response, RequestOutcome::Applied(_)) {
                world.leader.problems.changes.record(since.elapsed(), world.now);
            }
            let result = match response {
                RequestOutcome::Applied(result) => result.map_err(Failure::from),
                RequestOutcome::Refused(refusal) | RequestOutcome::Unknown(refusal) => Err(failure(refusal, &world)),
                RequestOutcome::Readable => unreachable!("a command is no read"),
            };
            then(result, &mut world);
        }
    }

    fn housekeep(&mut self) {
        let now = self.now();
        if now >= self.survey_at && self.node.is_ready_leader() {
            let has_backlog = status::advance_survey(&mut self.context());
            self.survey_at = self.now()
                + Duration::from_millis(if has_backlog {
                    SURVEY_INTERVAL_MS
                } else {
                    HEAL_INTERVAL_MS
                });
        }
        if now.saturating_since(self.last_housekeeping) < HOUSEKEEPING_INTERVAL {
            return;
        }
        self.last_housekeeping = now;
        self.node.campaign_early();
        self.update_metrics();
        if now.saturating_since(self.last_metrics) >= Duration::from_millis(CONDITION_INTERVAL_MS) {
            self.last_metrics = now;
            status::update_metrics(&self.context());
            crate::api::problems::review(&mut self.context());
        }
        self.heal(now);
        if self.housekeeping.is_some() || !self.node.is_ready_leader() {
            return;
        }
        if let Some(command) = self.due() {
            let ticket = self.ticket();
            let time_ms = self.stamp_ms();
            self.housekeeping = Some(ticket);
            self.node.propose(ticket, time_ms, command);
        }
    }

    /// Runs one round of healing and retention on the leader if it is due, and proposes the resulting commands.
    fn heal(&mut self, now: Time) {
        let is_due = now.saturating_since(self.last_heal) >= Duration::from_millis(HEAL_INTERVAL_MS);
        let is_able = self.node.is_ready_leader() && self.node.state().cluster().is_some() && self.healing.is_empty();
        if !is_due || !is_able {
            return;
        }
        self.last_heal = now;
        let began = Instant::now();
        let settings = heal::HealSettings::of(self.node.state());
        let commands = heal::decide(self.node.state(), &mut self.leader.heal, now, &settings);
        for command in commands
            .into_iter()
            .chain(crate::api::volumes::retention(&mut self.context()))
        {
            metrics::counter!("cairn_meta_proposals_total", "command" => command.tag().1).increment(1);
            let ticket = self.ticket();
            let time_ms = self.stamp_ms();
            self.healing.insert(ticket);
            self.node.propose(ticket, time_ms, command);
        }
        self.heal_seconds.record(began.elapsed());
    }

    /// Returns the next housekeeping command that the leader should propose, if any.
    fn due(&mut self) -> Option<Command> {
        self.leader
            .root_steps
            .members
            .insert(self.local.id, self.transport.succession().signer.step());
        if let Some(end) = self.context().due_root_step() {
            return Some(end.into());
        }
        if let Some(step) = self.context().due_upgrade() {
            return Some(step);
        }
        if let Some(note) = self.node.state().due_version().map(Command::from)
            && self.node.check_may_propose(&note).is_ok()
        {
            return Some(note);
        }
        let clocks = self.context().clocks();
        let state = self.node.state();
        for id in state.members().keys() {
            let (address, directory) = if *id == self.local.id {
                (&self.local.address, self.local.directory)
            } else if let Some(seen) = self.leader.members.get(id) {
                (&seen.address, seen.directory)
            } else {
                continue;
            };
            if let Some(update) = state.member_update(*id, address, directory) {
                return Some(update.into());
            }
        }
        let now = self.now();
        if let Some(expire) = clocks.agreed_ms().and_then(|now_ms| state.due_expiry(now_ms)) {
            return Some(expire.into());
        }
        if let Some(end) = self.leader.problems.ended.pop() {
            return Some(end.into());
        }
        if let Some(waits) = self.leader.waits.due(now, clocks.stamp_ms()) {
            return Some(waits);
        }
        // A large cluster always has usage to record, so that comes last unless it is urgent.
        if !self.leader.has_urgent_report()
            && let Some(command) = self
                .leader
                .keys
                .due(state, now)
                .or_else(|| self.leader.disks.due())
                .or_else(|| state.due_inheritance().map(Command::from))
        {
            return Some(command);
        }
        let devices = self.leader.due_reports(state, now);
        (!devices.is_empty()).then(|| ReportDevices { devices }.into())
    }

    fn update_metrics(&mut self) {
        self.drive_seconds.publish();
        self.turn_seconds.publish();
        self.heal_seconds.publish();
        self.proposal_seconds.publish();
        let status = self.node.status();
        metrics::gauge!("cairn_meta_leader").set(f64::from(u8::from(status.leader == self.local.id)));
        let root_change = self.node.state().root.change.as_ref();
        metrics::gauge!("cairn_meta_root_step").set(root_change.map_or(0, |change| change.number()));
        metrics::gauge!("cairn_meta_term").set(status.term as f64);
        metrics::gauge!("cairn_meta_commit_index").set(status.commit as f64);
        metrics::gauge!("cairn_meta_applied_index").set(status.applied as f64);
        metrics::gauge!("cairn_meta_log_entries").set(status.log.0 as f64);
        metrics::gauge!("cairn_meta_log_bytes").set(status.log.1 as f64);
        metrics::gauge!("cairn_meta_volumes").set(self.node.state().volumes().len() as f64);
        let waiting = self.proposals.len() + self.reads.len() + self.fair_queue.len();
        metrics::gauge!("cairn_meta_requests_waiting").set(waiting as f64);
    }
}

#[expect(clippy::disallowed_methods, reason = "the driver is where clocks are read")]
pub(crate) fn unix_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}
