//! The driver: the single thread that owns the Raft node, the replicated state and the leader's soft state. Everything
//! that touches them runs here, one event at a time.
//!
//! `Driver` owns the `MetaNode`, the `Leader`, the `Transport` to the other members, the audit log, and the
//! callbacks of all proposals and reads in flight. Other threads send it an `Event` through a `Handle`: a Raft message,
//! a proposal, a linearizable read, a local read, or a control signal. Its outputs are Raft messages, responses to
//! callers, snapshot tasks for holders, audit lines and metrics.
//!
//! Each iteration of `Driver::run`:
//! 1. Waits for an event or for Raft's next timeout.
//! 2. Handles queued events for a bounded time, so that they share one flush. Raft messages go first; callers' requests
//!    wait in `FairQueue`, which gives each key equal time.
//! 3. Ticks Raft, and publishes metrics.
//! 4. Drives the Raft node, ticks the `Leader` at most once, and carries out their actions until both are idle.
//!
//! Example, a request that changes the state:
//! 1. A gRPC handler calls `Handle::propose`, which enqueues `Event::Propose` and waits.
//! 2. On the caller's turn, the driver checks that it is the leader, builds the command with the handler's `make`
//!    closure, and proposes it under a new `Ticket`.
//! 3. The node flushes, replicates and applies the entry. The driver publishes new revocations and audit lines.
//! 4. The node emits `MetaAction::Completed` for the ticket. The driver runs the handler's `then` closure, and sends
//!    the result back to the handler.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use cairn_api::internal::DiskSpace;
use cairn_api::{CODE_KEY, Code, LEADER_KEY};
use cairn_meta::leader::{Action, Context, Leader, LeaderConfig, MemberInfo, ProposalId};
use cairn_meta::limits::{EVENTS_MAX, LOOKS_MAX, PROPOSALS_MAX, READS_MAX, REQUEST_TIMEOUT_MS};
use cairn_meta::raft::{MetaAction, MetaNode, NodeError, RequestOutcome, StepError, Ticket};
use cairn_meta::state::access::Caller;
use cairn_meta::state::cluster::upgrade::Program;
use cairn_meta::state::command::{Command, Logged};
use cairn_meta::state::{Outcome, Refusal};
use cairn_proto::keys::Fingerprint;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;
use cairn_trust::Identity;
use cairn_trust::pool::{Charge, Pool};
use cairn_wire::histogram::DurationHistogram;
use tokio::sync::{oneshot, watch};
use tonic::Status;

use crate::audit::AuditLog;
use crate::fair_queue::FairQueue;
use crate::log::sled::SledLogStore;
use crate::log::snapshot_file::ReceivedSnapshot;
use crate::process::lock;
use crate::succession::Succession;
use crate::transport::Transport;
use crate::turns::{TurnMeter, TurnTimes};
use crate::waiters::Waiters;

/// Interval at which the driver publishes its metrics and cleans up after disconnected clients.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(200);

/// Interval at which a server without a leader sends a message to its own recorded address.
const TWIN_PROBE_INTERVAL: Duration = Duration::from_millis(1500);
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

type CommandBuilder = Box<dyn FnOnce(&mut Leader, &Context<'_>) -> Result<Command, Refusal> + Send>;

type OnApplied = Box<dyn FnOnce(Result<Outcome, Failure>, &mut Leader, &Context<'_>) + Send>;

type Query = Box<dyn FnOnce(Result<(), Failure>, &mut Leader, &Context<'_>) + Send>;

type LocalRead = Box<dyn FnOnce(&mut Leader, &Context<'_>) + Send>;

pub(crate) enum Event {
    /// A Raft message from another metadata server.
    Message {
        from: u64,
        sender: MemberInfo,
        space: Option<DiskSpace>,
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
/// lost their log. Keyed by the sender's member id and the id of its data directory. A twin has the directory id of its
/// original, so its key has the id of its run instead.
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
    pub(crate) waiters: Arc<Mutex<Waiters>>,
    pub(crate) audit_limiter: Arc<super::audit::AuditRateLimiter>,
    /// Set to true when the process shuts down, which ends all streams.
    stopping: Arc<watch::Sender<bool>>,
}

/// Limits on the number of requests that the Raft driver thread has accepted but not completed. A request still counts
/// after its caller times out, because it is still queued.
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
            waiters: Arc::default(),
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
            let is_leader = self
                .read_local(|_, cx| Ok(cx.is_leader && cx.status.peers.len() > 1))
                .await;
            if !matches!(is_leader, Ok(true)) {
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
        make: impl FnOnce(&mut Leader, &Context<'_>) -> Result<Command, Refusal> + Send + 'static,
        then: impl FnOnce(Outcome, &mut Leader, &Context<'_>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let (sender, receiver) = oneshot::channel();
        let place = self.reserve_slot(&self.pools.proposals)?;
        let then: OnApplied = Box::new(move |outcome, leader, cx| {
            drop(place);
            // The caller may have timed out or disconnected.
            let _ = sender.send(outcome.map(|outcome| then(outcome, leader, cx)));
        });
        self.request(Event::Propose(by, Box::new(make), then), receiver).await
    }

    /// Runs `query` against the replicated state as a linearizable read, on the Raft driver thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut Leader, &Context<'_>) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Status> {
        let (sender, receiver) = oneshot::channel();
        let place = self.reserve_slot(&self.pools.reads)?;
        let query: Query = Box::new(move |readable, leader, cx| {
            drop(place);
            let result = readable.and_then(|()| query(leader, cx).map_err(Failure::from));
            let _ = sender.send(result);
        });
        self.request(Event::Read(self.caller, query), receiver).await
    }

    /// Runs `look` on the Raft driver thread against this server's local state, which may be stale.
    pub(crate) async fn read_local<T: Send + 'static>(
        &self,
        look: impl FnOnce(&mut Leader, &Context<'_>) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Status> {
        let (sender, receiver) = oneshot::channel();
        let place = self.reserve_slot(&self.pools.local_reads)?;
        let look: LocalRead = Box::new(move |leader, cx| {
            drop(place);
            let result = look(leader, cx).map_err(|refusal| failure(refusal, cx));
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
                "this metadata server stopped while handling the request: try another server",
            ),
            Err(_) => Refusal::new(
                Code::Timeout,
                "the request timed out: check that a majority of the metadata servers is running",
            ),
        };
        Err(Failure::from(refusal).into())
    }
}

/// Wraps a linearizable read that Raft has confirmed, so that it can wait in the fair queue until its caller is served.
/// Reading a later state is still linearizable. If this server was the leader (`has_led`) and no longer is, the read
/// fails, because it may need the leader's in-memory state.
fn deferred(query: Query, has_led: bool) -> Event {
    Event::LocalRead(Box::new(move |leader, cx| match cx.check_leader() {
        Err(refusal) if has_led => query(Err(failure(refusal, cx)), leader, cx),
        _ => query(Ok(()), leader, cx),
    }))
}

/// Converts `refusal` to a `Failure`, adding the leader's address to a `NotLeader` error.
fn failure(refusal: Refusal, cx: &Context<'_>) -> Failure {
    let leader = cx.state.members().get(&cx.status.leader);
    let leader = leader
        .filter(|_| refusal.code == Code::NotLeader)
        .map(|member| member.address.clone());
    Failure { refusal, leader }
}

/// This metadata server's own ids, address, version and identity.
#[derive(Clone, Debug)]
pub(crate) struct LocalMember {
    pub(crate) id: u64,
    /// Distinguishes a restart of this server from a twin.
    pub(crate) instance_id: u64,
    pub(crate) address: String,
    pub(crate) directory: u64,
    pub(crate) dir: std::path::PathBuf,
    /// Latest measurement of the file system that holds `dir`.
    pub(crate) space: watch::Receiver<Option<DiskSpace>>,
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
    waiters: Arc<Mutex<Waiters>>,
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
    /// Time of the next message to this server's own recorded address, if it still has no leader then.
    twin_probe_at: Time,
    /// The leader's own proposals in flight: maps each Raft ticket to the id under which the leader expects the
    /// outcome.
    own_proposals: BTreeMap<Ticket, ProposalId>,
    /// Metric for the duration of the Raft processing passes that had work to do.
    drive_seconds: DurationHistogram,
    /// Metric for the time from proposing a command to its outcome.
    proposal_seconds: DurationHistogram,
    turns: TurnMeter,
    heal_seconds: DurationHistogram,
}

#[expect(clippy::disallowed_methods, reason = "the driver is where clocks are read")]
impl Driver {
    pub(crate) fn new(
        local: LocalMember,
        node: MetaNode<SledLogStore>,

        events: Receiver<Event>,
        transport: Transport,
        handle: &Handle,
        audit: Option<AuditLog>,
        planted: Planted,
    ) -> Driver {
        let leader = Leader::new(LeaderConfig {
            address: local.address.clone(),
            directory: local.directory,
            program: local.program.clone(),
            credential: local.identity.key().claims.credential().to_string(),
            started_at: Time::ZERO,
            started_unix_ms: unix_ms(),
            planted,
        });
        Driver {
            leader,
            local,
            node,
            events,
            transport,
            rejections: handle.rejections.clone(),
            waiters: handle.waiters.clone(),
            audit,
            revoked_published: 0,
            is_fetching: false,
            origin: Instant::now(),
            last_ticket: 0,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            fair_queue: FairQueue::new(),
            last_housekeeping: Time::ZERO,
            twin_probe_at: Time::ZERO + TWIN_PROBE_INTERVAL,
            own_proposals: BTreeMap::new(),
            drive_seconds: DurationHistogram::new("cairn_meta_drive_seconds", Vec::new()),
            turns: TurnMeter::new(),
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
        self.turns.start();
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
            // Batch the queued events into one flush.
            while woken.elapsed() < self.turns.request_budget() {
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
            let requests = woken.elapsed();
            self.node.tick(self.now());
            self.housekeep();
            if let Err(error) = self.work() {
                return ExitReason::Failed(error);
            }
            let times = TurnTimes {
                total: woken.elapsed(),
                requests,
                flush: self.node.log_mut().take_flush_time(),
            };
            self.turns.finish(times, self.now());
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
                sender,
                space,
                bytes,
            } => self.handle_message(from, sender, space, &bytes),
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
            Event::LocalRead(look) => {
                let cx = Context::of(&self.node, self.now(), unix_ms());
                look(&mut self.leader, &cx);
            }
            // Only the probe for twins goes to this server's own id, and always to its recorded address.
            Event::Unreachable(id) | Event::MemberLocated(id, _) if id == self.local.id => {}
            Event::Unreachable(id) => self.node.report_unreachable(id),
            Event::MemberLocated(id, address) => self.transport.record_address(id, &address),
            Event::TransferLeadership => self.node.transfer_leadership(),
            Event::Rejected(refusal) => return Some(ExitReason::Rejected(refusal)),
            Event::Stop => return Some(ExitReason::Stopped),
        }
        None
    }

    fn handle_message(&mut self, from: u64, sender: MemberInfo, space: Option<DiskSpace>, bytes: &[u8]) {
        let directory = sender.directory;
        if let Some(refusal) = self.reject(from, directory) {
            tracing::warn!(from, "{refusal}");
            self.rejections
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert((from, directory), refusal);
            return;
        }
        let cx = Context::of(&self.node, self.now(), unix_ms());
        if let Err(refusal) = self.leader.screen_member(&cx, from, &sender) {
            if refusal.code == Code::Duplicate {
                lock(&self.rejections).insert((from, sender.program.run), refusal);
            }
            return;
        }
        let address = sender.address.clone();
        self.transport.record_address(from, &address);
        self.leader.handle_member_message(from, sender, self.now());
        self.leader.record_disk_space(from, space);
        match self.node.step(bytes) {
            Ok(()) => {}
            Err(StepError::WithoutState) if self.is_fetching => {}
            Err(StepError::WithoutState) => {
                self.is_fetching = true;
                self.transport.fetch_snapshot(address, bytes.to_vec());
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
            Err(status) => tracing::warn!("can't fetch the Raft snapshot from the leader: {}", status.message()),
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
                "metadata server {from} has a different data directory than the one registered in the cluster, so it \
                 has lost its Raft log: remove it from the cluster, and add it again with a different id"
            )),
            None if state.was_member(from) => refuse(format!(
                "metadata server {from} was removed from the cluster: stop it; to rejoin, add it again with a \
                 different id"
            )),
            _ => None,
        }
    }

    fn propose(&mut self, by: Caller, make: CommandBuilder, then: OnApplied) {
        let cx = Context::of(&self.node, self.now(), unix_ms());
        let time_ms = self.leader.view(&cx).clocks().stamp_ms();
        let made = cx.check_leader().and_then(|()| make(&mut self.leader, &cx));
        match made.and_then(|command| cx.state.authorize(&by, time_ms, &command).map(|()| command)) {
            Ok(command) => {
                let ticket = self.append(Logged {
                    time_ms,
                    by: Some(by),
                    command,
                });
                self.proposals.insert(ticket, (Instant::now(), then));
            }
            Err(refusal) => then(Err(failure(refusal, &cx)), &mut self.leader, &cx),
        }
    }

    /// Proposes `entry` to Raft, and returns the ticket under which its outcome will be reported.
    fn append(&mut self, entry: Logged) -> Ticket {
        metrics::counter!("cairn_meta_proposals_total", "command" => entry.command.tag().1).increment(1);
        let ticket = self.ticket();
        self.node.propose_logged(ticket, entry);
        ticket
    }

    fn ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        Ticket(self.last_ticket)
    }

    /// Runs the leader and the Raft node until both are idle. Snapshot jobs go first, so that their tasks do not wait
    /// for a log flush. The periodic duties run at most once, after Raft's heartbeats have been sent (rule PA5).
    fn work(&mut self) -> Result<(), NodeError> {
        self.run_snapshot_jobs();
        self.pump()?;
        let mut has_proposed = match self.turns.may_run_duties(self.now()) {
            true => self.tick_leader(),
            false => self.run_snapshot_jobs(),
        };
        while has_proposed {
            self.pump()?;
            has_proposed = self.run_snapshot_jobs();
        }
        Ok(())
    }

    /// Advances the leader's snapshot jobs and carries out their actions. Returns whether they proposed a command.
    fn run_snapshot_jobs(&mut self) -> bool {
        let cx = Context::of(&self.node, self.now(), unix_ms());
        self.leader.run_snapshot_jobs(&cx);
        self.process_leader_actions()
    }

    /// Ticks the leader and carries out its actions. Returns whether it proposed a command.
    fn tick_leader(&mut self) -> bool {
        let began = Instant::now();
        let cx = Context::of(&self.node, self.now(), unix_ms());
        let tick = self.leader.tick(&cx);
        let duration = began.elapsed();
        self.turns.record_duties(tick, duration, self.now());
        if tick.ran_healing {
            self.heal_seconds.record(duration);
        }
        self.process_leader_actions()
    }

    /// Returns whether one of the actions was a proposal.
    fn process_leader_actions(&mut self) -> bool {
        let mut has_proposed = false;
        while let Some(action) = self.leader.poll_action() {
            match action {
                Action::Propose { id, entry } => {
                    let ticket = self.append(entry);
                    self.own_proposals.insert(ticket, id);
                    has_proposed = true;
                }
                Action::SendTask {
                    client,
                    principal,
                    task,
                } => lock(&self.waiters).send_task(client, principal, task),
                Action::WakeCallers(id) => lock(&self.waiters).wake(id),
            }
        }
        has_proposed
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
                    let cx = Context::of(&self.node, self.now(), unix_ms());
                    let discarded = self.leader.handle_leader_change(&cx);
                    // If the thread fails to start, the old reports are freed here.
                    drop(std::thread::Builder::new().spawn(move || drop(discarded)));
                    lock(&self.waiters).wake_all();
                    metrics::counter!("cairn_meta_leader_changes_total").increment(1);
                    tracing::info!(leader = id, term, is_leader = id == self.local.id, "leader changed");
                }
            }
        }
    }

    fn complete_request(&mut self, ticket: Ticket, response: RequestOutcome) {
        let cx = Context::of(&self.node, self.now(), unix_ms());
        if let Some(id) = self.own_proposals.remove(&ticket) {
            self.leader.handle_applied(id, response.into_result());
        } else if let Some((caller, query)) = self.reads.remove(&ticket) {
            match (caller, response) {
                (Some(key), RequestOutcome::Readable) => self.fair_queue.push(key, deferred(query, cx.is_leader)),
                (None, RequestOutcome::Readable) => query(Ok(()), &mut self.leader, &cx),
                (_, RequestOutcome::Refused(refusal) | RequestOutcome::Unknown(refusal)) => {
                    query(Err(failure(refusal, &cx)), &mut self.leader, &cx);
                }
                (_, RequestOutcome::Applied(_)) => unreachable!("a read has the outcome of a command"),
            }
        } else if let Some((since, then)) = self.proposals.remove(&ticket) {
            self.proposal_seconds.record(since.elapsed());
            if matches!(response, RequestOutcome::Applied(_)) {
                self.leader.record_commit_latency(since.elapsed(), cx.now);
            }
            let result = response.into_result().map_err(|refusal| failure(refusal, &cx));
            then(result, &mut self.leader, &cx);
        }
    }

    fn housekeep(&mut self) {
        let now = self.now();
        if now.saturating_since(self.last_housekeeping) < HOUSEKEEPING_INTERVAL {
            return;
        }
        self.last_housekeeping = now;
        self.node.campaign_early();
        self.probe_for_twin(now);
        self.leader.record_disk_space(self.local.id, *self.local.space.borrow());
        self.update_metrics();
        self.leader
            .record_root_step(self.local.id, self.transport.succession().signer.step());
        for (client, principal) in lock(&self.waiters).take_closed_streams() {
            self.leader.handle_watch_closed(client, principal);
        }
    }

    /// Reveals this server to its original, if it runs on a copy of the leader's directory. Raft never sends to its own
    /// id, so the leader would not learn of such a twin. The receiver drops the message unread.
    fn probe_for_twin(&mut self, now: Time) {
        if self.node.status().leader != 0 {
            self.twin_probe_at = now + TWIN_PROBE_INTERVAL;
            return self.transport.disconnect(self.local.id);
        }
        let state = self.node.state();
        if let Some(own) = state
            .members()
            .get(&self.local.id)
            .filter(|_| now >= self.twin_probe_at)
        {
            self.twin_probe_at = now + TWIN_PROBE_INTERVAL;
            self.transport
                .send(self.local.id, Some(&own.address), state.cluster(), vec![0]);
        }
    }

    fn update_metrics(&mut self) {
        self.drive_seconds.publish();
        self.turns.publish();
        self.heal_seconds.publish();
        self.proposal_seconds.publish();
        let status = self.node.status();
        metrics::gauge!("cairn_meta_leader").set(f64::from(u8::from(status.leader == self.local.id)));
        let root_change = self.node.state().root().change.as_ref();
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
