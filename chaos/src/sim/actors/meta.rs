//! A simulated metadata server: the production Raft node and state machine on an in-memory log store. The gRPC service
//! is not simulated, so this file takes its place: it proposes commands, and answers queries after a linearizable read.

mod orders;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use cairn_api::Code;
use cairn_meta::leader::heal::HealSettings;
use cairn_meta::log::memory::MemoryLogStore;
use cairn_meta::raft::{self, MetaAction, MetaNode, NodeConfig, NodeError, Ticket};
use cairn_meta::state::Outcome;
use cairn_meta::state::command::{Command, InitCluster, VolumeRef};
use cairn_meta::state::model::{Device, Group, MovePurpose, State};
use cairn_proto::ids::{ClusterId, DeviceId, VolumeId};
use cairn_proto::level::Level;
use cairn_proto::planted::Planted;
use cairn_proto::time::{Time, earliest};
use cairn_storage_node::host::HeldReplica;
use cairn_testkit::rng::Rng;

pub use self::orders::Order;
use super::healing::Healing;
use super::lies::Lies;
use super::{Ctx, Input, Output};
use crate::sim::balance::{Sizes, judge_move};
use crate::sim::msg::{Answer, Msg, Placed, Request};
use crate::sim::network::Delivery;
use crate::sim::process::Process;

/// Parameters for starting a simulated metadata server.
pub struct MetaSetup {
    /// Which one, from 0 on; its id in the group is one more.
    pub index: u8,
    /// How often the process has been started.
    pub run: u32,
    /// Of its program.
    pub level: Level,
    /// The cluster that it founds, if nobody has.
    pub cluster: ClusterId,
    /// After how many entries there is a snapshot, and how many are kept behind it.
    pub snapshots: (u64, u64),
    /// How long a flush of the log takes about.
    pub flush: Duration,
    /// What an earlier run left.
    pub log: MemoryLogStore,
    /// How the cluster heals.
    pub heal: HealSettings,
    /// Of a seed about space.
    pub sizes: Option<Sizes>,
    /// For the time of flushes.
    pub rng: Rng,
    /// A planted bug of healing.
    pub planted: Planted,
    /// Of a seed with a hostile holder and a hostile node.
    pub lies: Option<Lies>,
}

/// A pending request and its sender, kept until the request's ticket completes.
struct Asked {
    from: Process,
    id: u64,
    request: Request,
}

/// A simulated metadata server process.
pub struct MetaActor {
    node: MetaNode<MemoryLogStore>,
    cluster: ClusterId,
    flush: Duration,
    rng: Rng,
    /// It is writing to its log until then, and sees nothing that comes.
    writing_until: Option<Time>,
    waiting: VecDeque<Input>,
    asked: BTreeMap<Ticket, Asked>,
    next_ticket: u64,
    bootstrap: bool,
    /// Whether it has heard of a later incarnation. Then it only says so.
    is_superseded: bool,
    healing: Healing,
    lies: Option<Lies>,
    sizes: Option<Sizes>,
    orders: orders::Orders,
    programs: upgrade::Programs,
}

impl MetaActor {
    /// A process that has just started. Panics when the log can't be used: nothing in the simulation damages it.
    pub fn new(setup: MetaSetup) -> MetaActor {
        let mut config = NodeConfig::new(u64::from(setup.index) + 1, u64::from(setup.run) + 1);
        (config.snapshot_entries, config.retained_entries) = setup.snapshots;
        (config.level, config.planted) = (setup.level, setup.planted);
        let mut log = setup.log;
        log.delay_snapshots(8 * u32::from(setup.index));
        let node = MetaNode::new(config, log).expect("a log that was only cut off is usable");
        let healing = Healing::new(setup.heal, setup.planted);
        MetaActor {
            node,
            cluster: setup.cluster,
            flush: setup.flush,
            sizes: setup.sizes,
            lies: setup.lies,
            rng: setup.rng,
            writing_until: None,
            waiting: VecDeque::new(),
            asked: BTreeMap::new(),
            next_ticket: 0,
            bootstrap: false,
            is_superseded: false,
            healing,
            orders: Default::default(),
            programs: Default::default(),
        }
    }

    /// What is left when the process ends.
    pub fn into_log(self) -> MemoryLogStore {
        self.node.into_log()
    }

    /// The state machine.
    pub fn state(&self) -> &State {
        self.node.state()
    }

    /// How far it has applied.
    pub fn applied(&self) -> u64 {
        self.node.status().applied
    }

    pub(super) fn start(&mut self, ctx: &mut Ctx<'_>) {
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
                let answer = Answer::Superseded;
                return ctx.send(from, Msg::Answer { id, answer });
            }
            Input::Net(Delivery::Message {
                message: Msg::Raft(_), ..
            }) if self.is_superseded || ctx.following.sender != own => return,
            _ => {}
        }
        self.waiting.push_back(input);
        if self.writing_until.is_none_or(|until| until <= ctx.now) {
            self.go_on(ctx);
        }
    }

    pub(super) fn handle_timeout(&mut self, ctx: &mut Ctx<'_>) {
        if self.writing_until.is_some_and(|until| until > ctx.now) {
            return;
        }
        if self.node.poll_timeout().is_some_and(|at| at <= ctx.now) {
            self.node.tick(ctx.now);
        }
        self.go_on(ctx);
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        match self.writing_until {
            _ if self.is_superseded => None,
            // A tick that is due meanwhile comes late.
            Some(until) => Some(until),
            None => earliest([
                self.node.poll_timeout(),
                self.node.is_ready_leader().then(|| self.healing.due()),
            ]),
        }
    }

    fn ticket(&mut self) -> Ticket {
        self.next_ticket += 1;
        Ticket(self.next_ticket)
    }

    /// Finishes what was begun, then takes everything that has come meanwhile together.
    fn go_on(&mut self, ctx: &mut Ctx<'_>) {
        self.writing_until = None;
        self.drive(ctx);
        while self.writing_until.is_none() && !self.waiting.is_empty() {
            while let Some(input) = self.waiting.pop_front() {
                self.take(ctx, input);
            }
            self.drive(ctx);
        }
        if self.writing_until.is_none() && self.node.is_ready_leader() {
            self.heal(ctx);
            self.run_snapshot_jobs(ctx);
            self.lead_upgrade(ctx);
        }
    }

    /// Does what the leader should do about devices that are lost.
    fn heal(&mut self, ctx: &mut Ctx<'_>) {
        let state = self.node.state();
        let is_due = self.healing.due() <= ctx.now;
        let mut commands = self.healing.decide(state, ctx.now);
        if let Some(lies) = self.lies.as_ref().filter(|_| is_due)
            && let Some(confirm) = self.healing.view.confirm_snapshots(state, ctx.now)
        {
            ctx.out.push(lies.check(state, &confirm));
            commands.push(confirm.into());
        }
        if commands.is_empty() {
            return;
        }
        for command in commands {
            ctx.note(format_args!("heals: {command:?}"));
            if let (Command::MoveMember(moving), Some(sizes)) = (&command, &self.sizes)
                && moving.purpose != MovePurpose::Safety
            {
                ctx.out
                    .push(Output::Moves(judge_move(self.node.state(), sizes, moving)));
            }
            let ticket = self.ticket();
            self.healing.proposed(ticket);
            self.node.propose(ticket, unix_ms(ctx.now), command);
        }
        self.drive(ctx);
    }

    fn take(&mut self, ctx: &mut Ctx<'_>, input: Input) {
        if let Input::Order(number, order) = input {
            return self.take_order(ctx, number, order);
        }
        let Input::Net(Delivery::Message { from, message }) = input else {
            return;
        };
        match message {
            Msg::Raft(bytes) => {
                self.programs.heard.insert(from, ctx.levels.of(from));
                if let Err(error) = self.node.step(&bytes) {
                    ctx.out.push(Output::Broken(format!(
                        "{} refuses a message of {from}: {error}",
                        ctx.me
                    )));
                }
            }
            Msg::Call { id, mut request } => {
                if let Some(lies) = self.lies.as_mut().filter(|_| self.node.is_ready_leader()) {
                    lies.tell(ctx, self.node.state(), &mut self.healing.view, from, &mut request);
                }
                if self.node.is_ready_leader()
                    && let Some(answer) = self
                        .healing
                        .heard(self.node.state(), ctx.now, &request)
                        .or_else(|| self.healing.judge(self.node.state(), ctx.now, &mut request))
                {
                    let msg = Msg::Answer { id, answer };
                    return ctx.send(from, msg);
                }
                // A new leader takes proposals before its state is complete. The server checks those too.
                if self.lies.is_some()
                    && !self.node.is_ready_leader()
                    && self.node.status().leader == self.node.status().id
                    && let Some(answer) = self.healing.judge(self.node.state(), ctx.now, &mut request)
                {
                    return ctx.send(from, Msg::Answer { id, answer });
                }
                let ticket = self.ticket();
                match &request {
                    Request::Command(command) => {
                        let mut command = self.healing.complete(self.node.state(), ctx.now, command.clone());
                        upgrade::stamp(&mut command, ctx.levels.of(from));
                        self.node.propose(ticket, unix_ms(ctx.now), command);
                    }
                    _ => self.node.read_index(ticket),
                }
                self.asked.insert(ticket, Asked { from, id, request });
            }
            Msg::TaskAnswer(answer) => self.orders.snapshot_jobs.handle_response(answer),
            Msg::Answer { .. } | Msg::WithCard(..) | Msg::Task(..) => {}
        }
    }

    /// Lets the node work until it is done, or has to wait for its log.
    fn drive(&mut self, ctx: &mut Ctx<'_>) {
        loop {
            let more = match self.node.drive() {
                Ok(more) => more,
                Err(error) => {
                    ctx.out.push(match error {
                        NodeError::Level(_) => Output::TooOld,
                        NodeError::Command(..) => Output::Unreadable(error.to_string()),
                        _ => Output::Broken(format!("{} has stopped: {error}", ctx.me)),
                    });
                    false
                }
            };
            let mut acted = false;
            while let Some(action) = self.node.poll_action() {
                acted = true;
                self.act(ctx, action);
            }
            if !more && !acted {
                break;
            }
            // What `drive` sent went out before its log was written: the process may die here.
            if self.flush > Duration::ZERO && self.rng.permille(300) {
                self.writing_until = Some(ctx.now + self.rng.spread(self.flush));
                return;
            }
        }
        self.found(ctx);
    }

    /// The first leader gives the cluster its id.
    fn found(&mut self, ctx: &mut Ctx<'_>) {
        if self.bootstrap || !self.node.is_ready_leader() || self.node.state().cluster().is_some() {
            return;
        }
        self.bootstrap = true;
        let ticket = self.ticket();
        let command = InitCluster {
            incarnation: Default::default(),
            cluster: self.cluster,
            feature_level: ctx.levels.cluster.0,
        };
        self.node
            .propose(ticket, unix_ms(ctx.now), Command::InitCluster(command));
        self.drive(ctx);
    }

    fn act(&mut self, ctx: &mut Ctx<'_>, action: MetaAction) {
        match action {
            MetaAction::Send { to, message } => {
                let to = Process::Meta(u8::try_from(to - 1).expect("few members"));
                ctx.send(to, Msg::Raft(message.into()));
            }
            MetaAction::Completed(ticket, answer) => {
                if let Some(proposer) = self.orders.proposed.remove(&ticket) {
                    return self.proposal_ended(ctx, proposer, answer);
                }
                if self.healing.ended(ticket) {
                    return;
                }
                let Some(asked) = self.asked.remove(&ticket) else {
                    self.bootstrap = false;
                    return;
                };
                let mut answer = self.answer(&asked.request, answer);
                self.healing
                    .keep(self.node.state(), ctx.now, &asked.request, &mut answer);
                self.healing.answered(self.node.state(), &answer, ctx.now);
                let msg = Msg::Answer { id: asked.id, answer };
                ctx.send(asked.from, msg);
            }
            MetaAction::Leader { id, term } => {
                self.healing.reset(ctx.now);
                self.programs.heard.clear();
                self.orders.snapshot_jobs.reset(self.node.state());
                ctx.note(format_args!("sees {id} lead in term {term}"));
            }
        }
    }

    fn answer(&self, request: &Request, answer: raft::RequestOutcome) -> Answer {
        let state = self.node.state();
        match answer {
            raft::RequestOutcome::Applied(result) => match *result {
                Ok(outcome) => Answer::Done {
                    cluster: state.cluster().unwrap_or_default(),
                    devices: match &outcome {
                        Outcome::Attached { groups, .. } => devices_of(state, groups),
                        _ => Vec::new(),
                    },
                    outcome,
                },
                Err(refusal) if matches!(refusal.code, Code::NotReady | Code::Busy) => Answer::Unknown,
                // The level has just risen. The caller counts as upgraded, and asks again.
                Err(refusal) if refusal.code == Code::FeatureLevel => Answer::Unknown,
                Err(refusal) => Answer::Refused(refusal),
            },
            raft::RequestOutcome::Readable => look(state, request),
            raft::RequestOutcome::Refused(refusal) if refusal.code == Code::NotLeader => {
                let leader = self.node.status().leader;
                Answer::NotLeader((leader > 0).then(|| (leader - 1) as u8))
            }
            raft::RequestOutcome::Refused(refusal) if refusal.code == Code::InvalidArgument => Answer::Refused(refusal),
            raft::RequestOutcome::Refused(_) | raft::RequestOutcome::Unknown(_) => Answer::Unknown,
        }
    }
}

/// Unix time as this process sees it: any fixed origin will do.
pub(crate) fn unix_ms(now: Time) -> u64 {
    1_700_000_000_000 + now.as_nanos() / 1_000_000
}

fn look(state: &State, request: &Request) -> Answer {
    if let Request::Volume(id) = request
        && let Err(refusal) = state.find(&VolumeRef::Id(*id))
        && refusal.code == Code::Recovering
    {
        return Answer::Refused(refusal);
    }
    match request {
        Request::Volume(id) => Answer::Volume(placed(state, *id)),
        Request::Sources(id, snapshot) => orders::sources(state, *id, *snapshot).unwrap_or_else(Answer::Refused),
        Request::Volumes => Answer::Volumes(state.volumes().iter().map(|(id, v)| (*id, v.clone())).collect()),
        Request::Inventory(device, held) => {
            let unneeded = |held: &&HeldReplica| {
                state.is_deleted(held.group.volume) || state.may_drop_replica(held.group, device, held.epoch)
            };
            Answer::Unneeded(held.iter().filter(unneeded).copied().collect())
        }
        // Only a leader says anything about these, and by itself.
        Request::Heartbeat(_) | Request::Report(..) | Request::Digest(..) | Request::RepairTasks(_) => Answer::Unknown,
        Request::Command(_) => unreachable!("a command is proposed"),
    }
}

fn placed(state: &State, id: VolumeId) -> Option<Placed> {
    let groups: Vec<Group> = state.groups_of(id).map(|(_, group)| group.clone()).collect();
    Some(Placed {
        id,
        volume: state.volumes().get(&id)?.clone(),
        devices: devices_of(state, &groups),
        groups,
    })
}

fn devices_of(state: &State, groups: &[Group]) -> Vec<(DeviceId, Device)> {
    let named: BTreeSet<&DeviceId> = groups.iter().flat_map(Group::listed_devices).collect();
    let known = named
        .into_iter()
        .filter_map(|id| Some((*id, state.devices().get(id)?.clone())));
    known.collect()
}
