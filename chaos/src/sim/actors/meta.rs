//! A simulated metadata server: production's Raft node, state machine and [`Leader`] on an in-memory log store.
//!
//! This file replaces the server's driver thread, and the module `requests` replaces its gRPC handlers. Both only pass
//! events on: the production code makes all decisions.

pub(crate) mod credentials;
mod requests;

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::{AdoptVolumeRequest, ClusterStatus};
use cairn_meta::health;
use cairn_meta::leader::snapshot_jobs::JobRequest;
use cairn_meta::leader::{Action, Context, Leader, LeaderConfig, MemberInfo, ProposalId, late_writes, replica_waits};
use cairn_meta::log::memory::MemoryLogStore;
use cairn_meta::raft::{MetaAction, MetaNode, NodeConfig, NodeError, RequestOutcome, Ticket};
use cairn_meta::state::Refusal;
use cairn_meta::state::cluster::upgrade::Program;
use cairn_meta::state::command::{
    AcceptLoss, ChangeSettings, Command, InitCluster, Logged, ReplicaCommand, SnapshotCommand,
};
use cairn_meta::state::model::{MovePurpose, State};
use cairn_proto::ids::ClusterId;
use cairn_proto::ids::DeviceUuid;
use cairn_proto::level::Level;
use cairn_proto::planted::Planted;
use cairn_proto::time::{Time, earliest};
use cairn_testkit::rng::Rng;

use super::lies::Lies;
use super::{Ctx, Input, Output, address_of};
use crate::sim::balance::{Sizes, judge_move};
use crate::sim::msg::{Answer, Msg, Request};
use crate::sim::network::Delivery;
use crate::sim::process::Process;
use crate::sim::setup::process_of;

/// A user's request to the metadata leader, which the simulator delivers without the network. It may be retried.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Order {
    /// A request for snapshots or for a rollback, which takes several steps.
    Job(JobRequest),
    /// Any change that is a single command.
    Command(Command),
}

/// Parameters for starting a simulated metadata server.
pub struct MetaSetup {
    /// Index of the server, from 0. Its Raft member id is one more.
    pub index: u8,
    /// Number of earlier starts of the process.
    pub run: u32,
    /// The feature level that the server's software version supports.
    pub level: Level,
    /// Id that the first leader gives to the cluster.
    pub cluster: ClusterId,
    /// Number of log entries between two Raft snapshots, and number of entries retained before a snapshot.
    pub snapshots: (u64, u64),
    /// Typical duration of a log flush.
    pub flush: Duration,
    /// The log that the previous run left.
    pub log: MemoryLogStore,
    /// The cluster setting `rebuild-after` that the operator wants.
    pub rebuild_after: Duration,
    /// Fictitious sizes of devices and groups, in a seed that tests space balancing.
    pub sizes: Option<Sizes>,
    /// Random stream for the duration of flushes.
    pub rng: Rng,
    pub planted: Planted,
    /// Source of false reports, in a seed with a hostile holder and a hostile node.
    pub lies: Option<Lies>,
}

/// The party that waits for the outcome of a Raft proposal or read.
#[expect(clippy::large_enum_variant, reason = "most waiters are of the large kind")]
enum Waiter {
    Caller {
        from: Process,
        id: u64,
        request: Request,
    },
    Leader(ProposalId),
    /// A simulated user, whose `Order` has this number.
    Order(usize),
    /// The server itself, which is setting up a new or recovered cluster.
    Setup,
}

/// A simulated metadata server process.
pub struct MetaActor {
    node: MetaNode<MemoryLogStore>,
    leader: Leader,
    /// The description of this server that accompanies each of its Raft messages. The wall-clock time is sent
    /// separately, because it changes.
    info: Rc<MemberInfo>,
    planted: Planted,
    cluster: ClusterId,
    rebuild_after_ms: u64,
    flush: Duration,
    rng: Rng,
    /// End of the log write in progress. Until then, inputs wait in `inbox`.
    writing_until: Option<Time>,
    inbox: VecDeque<Input>,
    waiters: BTreeMap<Ticket, Waiter>,
    last_ticket: u64,
    /// Earliest time for the next command that sets the cluster up.
    setup_at: Time,
    /// Whether a recovery has replaced this server. It then rejects all requests.
    is_superseded: bool,
    /// Time of the last heartbeat that has listed each disk, under the current leader. It is used to check that a
    /// cloned host (a twin) can't take the device of a running node.
    heartbeats: BTreeMap<DeviceUuid, Time>,
    lies: Option<Lies>,
    sizes: Option<Sizes>,
}

/// Pause between two attempts to set the cluster up.
const SETUP_PAUSE: Duration = Duration::from_millis(200);

impl MetaActor {
    /// Creates a process that is about to start.
    ///
    /// # Panics
    /// If the log is unusable. Nothing in the simulation damages it.
    pub fn new(setup: MetaSetup) -> MetaActor {
        let id = u64::from(setup.index) + 1;
        let run = u64::from(setup.run) + 1;
        let mut config = NodeConfig::new(id, run);
        (config.snapshot_entries, config.retained_entries) = setup.snapshots;
        config.level = setup.level;
        config.planted = setup.planted;
        let mut log = setup.log;
        log.delay_snapshots(8 * u32::from(setup.index));
        let info = MemberInfo {
            address: address_of(Process::Meta(setup.index)),
            directory: id,
            program: Program {
                level: setup.level,
                run,
                ..Program::default()
            },
            ..MemberInfo::default()
        };
        MetaActor {
            node: MetaNode::new(config, log).expect("a log that was only cut off is usable"),
            leader: Leader::default(),
            info: info.into(),
            planted: setup.planted,
            cluster: setup.cluster,
            rebuild_after_ms: setup.rebuild_after.as_millis() as u64,
            flush: setup.flush,
            rng: setup.rng,
            writing_until: None,
            inbox: VecDeque::new(),
            waiters: BTreeMap::new(),
            last_ticket: 0,
            setup_at: Time::ZERO,
            is_superseded: false,
            heartbeats: BTreeMap::new(),
            lies: setup.lies,
            sizes: setup.sizes,
        }
    }

    /// Ends the process, and returns its log.
    pub fn into_log(self) -> MemoryLogStore {
        self.node.into_log()
    }

    pub fn state(&self) -> &State {
        self.node.state()
    }

    /// Returns the index of the last applied log entry.
    pub fn applied(&self) -> u64 {
        self.node.applied()
    }

    /// Returns the Raft term.
    pub fn term(&self) -> u64 {
        self.node.status().term
    }

    /// Whether this server considers itself the leader.
    pub fn is_leader(&self) -> bool {
        self.node.is_ready_leader()
    }

    /// Stops falsifying the requests that reach this server, in a seed with hostile peers.
    pub fn end_lies(&mut self) {
        self.lies = None;
    }

    /// Returns what `cairn status` would show at these readings of the server's clocks. Changes nothing.
    pub fn health(&self, now: Time, unix_ms: u64) -> ClusterStatus {
        health::status(
            &self.leader.view(&Context::of(&self.node, now, unix_ms)),
            &health::operator(),
        )
    }

    /// Returns the result of `request` on the cluster as this server sees it now.
    #[cfg(test)]
    pub fn with_view<T>(
        &self,
        now: Time,
        unix_ms: u64,
        request: impl FnOnce(&cairn_meta::leader::ClusterView<'_>) -> T,
    ) -> T {
        request(&self.leader.view(&Context::of(&self.node, now, unix_ms)))
    }

    /// Returns the commands that `cairn volume adopt --accept-loss` would propose now, one for each volume with a loss
    /// to accept. They discard the replicas that are kept for an operator's inspection only if `with_replicas` is set.
    pub fn acceptable_losses(&self, now: Time, unix_ms: u64, with_replicas: bool) -> Vec<AcceptLoss> {
        let cx = Context::of(&self.node, now, unix_ms);
        let cluster = self.leader.view(&cx);
        let requests = self.state().volumes().keys().map(|id| AdoptVolumeRequest {
            volume_id: id.0,
            accept_loss: true,
            end_waits: Vec::from_iter(replica_waits::of_volume(&cluster, *id).iter().filter_map(|it| it.id)),
            discard_late_writes: late_writes::of_volume(self.state(), *id)
                .iter()
                .filter(|it| with_replicas || !it.directory.is_empty())
                .map(|it| it.id)
                .collect(),
            ..AdoptVolumeRequest::default()
        });
        let requests = requests.filter(|it| !it.end_waits.is_empty() || !it.discard_late_writes.is_empty());
        requests
            .filter_map(|request| replica_waits::accept_loss(&cluster, &request).ok())
            .collect()
    }

    pub(super) fn start(&mut self, ctx: &mut Ctx<'_>) {
        self.leader = Leader::new(LeaderConfig {
            address: self.info.address.clone(),
            directory: self.info.directory,
            program: self.info.program.clone(),
            credential: self.info.credential.clone(),
            started_at: ctx.now,
            started_unix_ms: ctx.unix_ms,
            planted: self.planted,
        });
        self.node.tick(ctx.now);
        self.drive(ctx);
    }

    pub(super) fn handle(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        let own = self.state().incarnation();
        self.is_superseded = ctx.following.incarnation() > own;
        match input {
            Input::Net(Delivery::Message {
                from,
                message: Msg::Call { id, .. },
            }) if self.is_superseded => {
                return ctx.send(
                    from,
                    Msg::Answer {
                        id,
                        answer: Answer::Superseded,
                    },
                );
            }
            Input::Net(Delivery::Message {
                message: Msg::Raft { .. },
                ..
            }) if self.is_superseded || ctx.following.sender != own => return,
            _ => {}
        }
        self.inbox.push_back(input);
        if self.writing_until.is_none_or(|until| until <= ctx.now) {
            self.work(ctx);
        }
    }

    pub(super) fn handle_timeout(&mut self, ctx: &mut Ctx<'_>) {
        if self.writing_until.is_some_and(|until| until > ctx.now) {
            return;
        }
        if self.node.poll_timeout().is_some_and(|at| at <= ctx.now) {
            self.node.tick(ctx.now);
        }
        self.work(ctx);
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        match self.writing_until {
            _ if self.is_superseded => None,
            // The server is blocked while it writes its log, so a tick that is due earlier waits until the write ends.
            Some(until) => Some(until),
            None => earliest([
                self.node.poll_timeout(),
                self.is_leader().then(|| self.leader.poll_timeout()),
            ]),
        }
    }

    /// Finishes the log write in progress, handles all waiting inputs as one batch, and then runs the leader's duties.
    fn work(&mut self, ctx: &mut Ctx<'_>) {
        self.writing_until = None;
        self.drive(ctx);
        while self.writing_until.is_none() && !self.inbox.is_empty() {
            while let Some(input) = self.inbox.pop_front() {
                self.handle_input(ctx, input);
            }
            self.drive(ctx);
        }
        // Only tick `Leader` on the Raft leader. On a follower the tick only updates metrics, which the simulator does
        // not have.
        while self.writing_until.is_none() && self.is_leader() && self.run_leader(ctx) {
            self.drive(ctx);
        }
    }

    fn handle_input(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        match input {
            Input::Order(number, order) => self.handle_order(ctx, number, order),
            Input::Net(Delivery::Message { from, message }) => match message {
                Msg::Raft { bytes, sender, unix_ms } => {
                    let info = MemberInfo {
                        unix_ms,
                        ..MemberInfo::clone(&sender)
                    };
                    // A simulated server's directory id is its member id.
                    let cx = Context::of(&self.node, ctx.now, ctx.unix_ms);
                    if self.leader.screen_member(&cx, info.directory, &info).is_err() {
                        return;
                    }
                    self.leader.handle_member_message(info.directory, info, ctx.now);
                    if let Err(error) = self.node.step(&bytes) {
                        ctx.out.push(Output::Violation(format!(
                            "{} rejects a message of {from}: {error}",
                            ctx.me
                        )));
                    }
                }
                Msg::Call { id, request } => self.handle_request(ctx, from, id, request),
                Msg::TaskAnswer(response) => {
                    let cx = Context::of(&self.node, ctx.now, ctx.unix_ms);
                    if let Ok(access) = self.leader.admit(&cx, &credentials::caller(from)) {
                        self.leader.handle_task_response(&cx, &access, response);
                    }
                }
                Msg::Answer { .. } | Msg::WithCard(..) | Msg::Task(..) => {}
            },
            _ => {}
        }
    }

    /// Ticks the leader and carries out its actions. Returns whether a command was proposed.
    fn run_leader(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let before = self.last_ticket;
        self.set_up(ctx);
        // The simulator writes no metadata backup files. Pretend that one was just made, so that none is ever overdue.
        self.leader.record_metadata_backup(ctx.unix_ms);
        self.leader.tick(&Context::of(&self.node, ctx.now, ctx.unix_ms));
        while let Some(action) = self.leader.poll_action() {
            match action {
                // All simulated servers run the current code. Refuse a command above this server's feature level, which
                // a real old version could not propose.
                Action::Propose { id, entry } if entry.command.level() > self.info.program.level => {
                    self.leader
                        .handle_applied(id, Err(Refusal::new(Code::FeatureLevel, "this program is old")));
                }
                Action::Propose { id, entry } => {
                    ctx.note(format_args!("proposes {:?}", entry.command));
                    self.check_proposal(ctx, &entry.command);
                    self.propose(Waiter::Leader(id), entry);
                }
                Action::SendTask { client, task, .. } => ctx.send(process_of(client), Msg::Task(client, task)),
                // Simulated users poll, so none needs to be woken.
                Action::WakeCallers(_) => {}
            }
        }
        self.last_ticket > before
    }

    /// Checks two kinds of command that the leader proposes by itself: moves that balance space, and confirmations of
    /// snapshots in a seed with hostile peers.
    fn check_proposal(&self, ctx: &mut Ctx<'_>, command: &Command) {
        match (command, &self.sizes, &self.lies) {
            (Command::Replica(ReplicaCommand::MoveMember(moving)), Some(sizes), _)
                if !matches!(moving.purpose, MovePurpose::Safety | MovePurpose::Reinstatement) =>
            {
                ctx.out.push(Output::Moves(judge_move(self.state(), sizes, moving)));
            }
            (Command::Snapshot(SnapshotCommand::ConfirmSnapshots(confirm)), _, Some(lies)) => {
                ctx.out.push(lies.check(self.state(), confirm))
            }
            _ => {}
        }
    }

    /// Does what `cairn meta init` does: gives a new cluster its id, and a new or recovered one its settings and
    /// principals.
    fn set_up(&mut self, ctx: &mut Ctx<'_>) {
        let command: Command = if self.state().cluster().is_none() {
            InitCluster {
                incarnation: Default::default(),
                cluster: self.cluster,
                feature_level: ctx.levels.cluster.0,
            }
            .into()
        } else if self.state().settings().rebuild_after_ms != self.rebuild_after_ms {
            ChangeSettings {
                rebuild_after_ms: Some(self.rebuild_after_ms),
                ..ChangeSettings::default()
            }
            .into()
        } else if let Some(principal) = credentials::missing(self.state()) {
            principal.into()
        } else {
            return;
        };
        if ctx.now >= self.setup_at {
            self.setup_at = ctx.now + SETUP_PAUSE;
            self.propose(
                Waiter::Setup,
                Logged {
                    time_ms: ctx.unix_ms,
                    by: None,
                    command,
                },
            );
        }
    }

    fn wait(&mut self, waiter: Waiter) -> Ticket {
        self.last_ticket += 1;
        self.waiters.insert(Ticket(self.last_ticket), waiter);
        Ticket(self.last_ticket)
    }

    fn propose(&mut self, waiter: Waiter, entry: Logged) {
        let ticket = self.wait(waiter);
        self.node.propose_logged(ticket, entry);
    }

    /// Drives the Raft node until it is idle, or has to wait for its log.
    fn drive(&mut self, ctx: &mut Ctx<'_>) {
        loop {
            let has_more = self.node.drive().unwrap_or_else(|error| {
                ctx.out.push(match error {
                    NodeError::Level(_) => Output::TooOld,
                    NodeError::Command(..) => Output::Unreadable(error.to_string()),
                    _ => Output::Violation(format!("{} has stopped: {error}", ctx.me)),
                });
                false
            });
            let mut has_acted = false;
            while let Some(action) = self.node.poll_action() {
                has_acted = true;
                self.act(ctx, action);
            }
            if !has_more && !has_acted {
                return;
            }
            // Sometimes pause as if the log flush took time. The Raft messages have been sent already, so a crash
            // during the pause can lose entries that peers have received.
            if self.flush > Duration::ZERO && self.rng.permille(300) {
                self.writing_until = Some(ctx.now + self.rng.spread(self.flush));
                return;
            }
        }
    }

    fn act(&mut self, ctx: &mut Ctx<'_>, action: MetaAction) {
        match action {
            MetaAction::Send { to, message } => {
                let to = Process::Meta(u8::try_from(to - 1).expect("few members"));
                ctx.send(
                    to,
                    Msg::Raft {
                        bytes: message.into(),
                        sender: self.info.clone(),
                        unix_ms: ctx.unix_ms,
                    },
                );
            }
            MetaAction::Completed(ticket, outcome) => match (self.waiters.remove(&ticket), outcome) {
                (Some(Waiter::Caller { from, id, request }), outcome) => {
                    let answer = self.complete_request(ctx, request, outcome);
                    ctx.send(from, Msg::Answer { id, answer });
                }
                (Some(Waiter::Leader(id)), outcome) => self.leader.handle_applied(id, outcome.into_result()),
                (Some(Waiter::Order(number)), RequestOutcome::Applied(result)) => match *result {
                    // Users repeat such an order, as clients do.
                    Err(refusal) if refusal.code == Code::Busy => {}
                    result => ctx.out.push(Output::OrderEnded(number, result.map(drop))),
                },
                // Nobody needs this outcome: users repeat an order that has no result, and `set_up` retries by itself.
                (Some(Waiter::Order(_) | Waiter::Setup) | None, _) => {}
            },
            MetaAction::Leader { id, term } => {
                self.heartbeats.clear();
                drop(
                    self.leader
                        .handle_leader_change(&Context::of(&self.node, ctx.now, ctx.unix_ms)),
                );
                ctx.note(format_args!("sees leader {id} in term {term}"));
            }
        }
    }
}
