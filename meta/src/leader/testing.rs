//! A test rig that runs a [`Leader`] and its state on virtual clocks, without Raft or sockets.
//!
//! The rig is metadata server 1 of three. It also plays the other servers and the storage nodes, and uses only the
//! leader's public inputs to do so, so that a test covers the same path as a running server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::internal::{DeviceHeartbeat, Hardware, HeartbeatRequest, HeartbeatResponse};
use cairn_proto::ids::{CommitSeq, VolumeId};
use cairn_proto::level::Level;
use cairn_proto::tasks::Task;
use cairn_proto::time::Time;
use cairn_trust::Role;

use crate::convert::device_id;
use crate::health;
use crate::leader::{Action, Context, Leader, LeaderConfig, MemberInfo, ProposalId};
use crate::raft::{MetaStatus, PeerProgress};
use crate::state::access::tests::{caller, principal};
use crate::state::access::{Access, Caller};
use crate::state::cluster::upgrade::Program;
use crate::state::command::{Command, DeviceRegistration, Logged, RegisterNode};
use crate::state::model::Member;
use crate::state::recovery::RecoveryParams;
use crate::state::recovery::tests::restart;
use crate::state::tests::{Fixture, device, node, registration};
use crate::state::{Outcome, Refusal, State, samples};

/// Raft member id of the server under test.
pub(crate) const OWN_ID: u64 = 1;
/// The software version that every process runs at first.
pub(crate) const VERSION: &str = "1";
/// Number of ticks in each second of virtual time, which matches the leader's housekeeping interval.
const TICKS_PER_SECOND: u32 = 5;

/// A simulated storage node. A test changes its fields to change what it reports.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) caller: Caller,
    pub(crate) is_running: bool,
    /// The software version that the node reports at its next start.
    pub(crate) version: String,
    /// The message that the node sends every second. Its devices are also those that the node registers.
    pub(crate) heartbeat: HeartbeatRequest,
    /// The leader's response to the last heartbeat.
    pub(crate) response: HeartbeatResponse,
    starts: u8,
}

/// A metadata server with a simulated cluster around it.
pub(crate) struct Rig {
    pub(crate) fixture: Fixture,
    pub(crate) leader: Leader,
    pub(crate) now: Time,
    pub(crate) unix_ms: u64,
    /// The other metadata servers that send no Raft messages.
    pub(crate) stopped_members: BTreeSet<u64>,
    /// How often another metadata server has restarted, by member id.
    pub(crate) member_restarts: BTreeMap<u64, u64>,
    /// Milliseconds by which the wall clock of another metadata server is ahead, by member id.
    pub(crate) clock_skew_ms: BTreeMap<u64, u64>,
    /// Whether the leader's own proposals stay in flight, as they do while Raft can't commit.
    pub(crate) is_log_stalled: bool,
    /// Every command that the leader has proposed on its own.
    pub(crate) proposed: Vec<Command>,
    /// The tasks that the leader has sent to holders, and that the test has not taken yet.
    pub(crate) tasks: Vec<Task>,
    /// Number of healing rounds that the leader has run.
    pub(crate) healing_rounds: u64,
    in_flight: Vec<(ProposalId, Logged)>,
    nodes: BTreeMap<u8, Node>,
    status: MetaStatus,
}

/// Returns the heartbeat of the empty and healthy disk `device(number)`.
pub(crate) fn disk(number: u8) -> DeviceHeartbeat {
    DeviceHeartbeat {
        id: Some(device(number).into()),
        capacity_bytes: registration(device(number)).capacity_bytes,
        hardware: Some(Hardware {
            path: "/dev/sdb".into(),
            medium: "ssd".into(),
            ..Hardware::default()
        }),
        ..DeviceHeartbeat::default()
    }
}

/// Returns the record of metadata server `id`.
pub(crate) fn member(id: u64) -> Member {
    Member {
        address: format!("meta{id}:7000"),
        directory: id,
    }
}

fn program(id: u64) -> Program {
    Program {
        host: format!("meta{id}"),
        version: VERSION.into(),
        level: Level::FIRST,
        run: 1,
    }
}

impl Rig {
    /// Returns a healthy cluster with the nodes `n1` to `n{nodes}` of one device each. Its leader is past the grace
    /// period that follows an election.
    pub(crate) fn new(nodes: u8) -> Rig {
        let members = BTreeMap::from([1, 2, 3].map(|id| (id, member(id))));
        let mut rig = Rig {
            fixture: Fixture(samples::with_nodes(members, 0)),
            leader: Leader::default(),
            now: Time::ZERO,
            unix_ms: 1_800_000_000_000,
            stopped_members: BTreeSet::new(),
            member_restarts: BTreeMap::new(),
            clock_skew_ms: BTreeMap::new(),
            is_log_stalled: false,
            proposed: Vec::new(),
            tasks: Vec::new(),
            healing_rounds: 0,
            in_flight: Vec::new(),
            nodes: BTreeMap::new(),
            status: MetaStatus {
                id: OWN_ID,
                leader: 0,
                term: 0,
                commit: 0,
                applied: 0,
                log: (0, 0),
                peers: Vec::new(),
                lost: Vec::new(),
                losses_seen: Vec::new(),
            },
        };
        rig.start_server();
        (1..=nodes).for_each(|number| rig.add_node(number));
        rig.pass(6);
        rig
    }

    /// Returns a copy of the cluster, whose leader has just been elected.
    pub(crate) fn fork(&self) -> Rig {
        let mut rig = Rig {
            fixture: Fixture(self.state().clone()),
            leader: Leader::new(self.leader.config.clone()),
            stopped_members: self.stopped_members.clone(),
            member_restarts: self.member_restarts.clone(),
            clock_skew_ms: self.clock_skew_ms.clone(),
            proposed: Vec::new(),
            tasks: Vec::new(),
            in_flight: Vec::new(),
            nodes: self.nodes.clone(),
            status: self.status.clone(),
            ..*self
        };
        rig.elect(OWN_ID);
        rig
    }

    pub(crate) fn state(&self) -> &State {
        &self.fixture.0
    }

    /// Calls `input` with the leader and the current context.
    pub(crate) fn call<T>(&mut self, input: impl FnOnce(&mut Leader, &Context<'_>) -> T) -> T {
        let cx = Context {
            state: &self.fixture.0,
            status: self.status.clone(),
            is_leader: self.status.leader == OWN_ID,
            now: self.now,
            unix_ms: self.unix_ms,
        };
        input(&mut self.leader, &cx)
    }

    /// Like [`call`](Self::call), for a request that `caller` sends.
    pub(crate) fn call_as<T>(
        &mut self,
        caller: &Caller,
        input: impl FnOnce(&mut Leader, &Context<'_>, &Access) -> T,
    ) -> T {
        self.call(|leader, cx| {
            let access = leader.admit(cx, caller).unwrap();
            input(leader, cx, &access)
        })
    }

    /// Prepares and applies an operator's command, which must succeed.
    pub(crate) fn apply(&mut self, command: impl Into<Command>) -> Outcome {
        self.try_apply(command).unwrap()
    }

    /// Prepares and applies an operator's command.
    pub(crate) fn try_apply(&mut self, command: impl Into<Command>) -> Result<Outcome, Refusal> {
        self.commit(None, &health::operator(), command.into())
    }

    /// Prepares and applies a command of `caller`, which must succeed.
    pub(crate) fn apply_as(&mut self, caller: &Caller, command: impl Into<Command>) -> Outcome {
        self.try_apply_as(caller, command).unwrap()
    }

    /// Prepares and applies a command of `caller`.
    pub(crate) fn try_apply_as(&mut self, caller: &Caller, command: impl Into<Command>) -> Result<Outcome, Refusal> {
        let access = self.call_as(caller, |_, _, access| access.clone());
        self.commit(Some(caller.clone()), &access, command.into())
    }

    /// Applies a command of a holder without the leader's checks, which need the digests of real replicas.
    pub(crate) fn apply_unprepared(&mut self, command: impl Into<Command>) -> Outcome {
        let logged = Logged {
            time_ms: self.unix_ms,
            by: None,
            command: command.into(),
        };
        self.fixture.0.apply(&logged).unwrap()
    }

    fn commit(&mut self, by: Option<Caller>, access: &Access, mut command: Command) -> Result<Outcome, Refusal> {
        self.call(|leader, cx| leader.prepare_command(cx, access, &mut command))?;
        let time_ms = self.unix_ms;
        self.fixture.0.apply(&Logged { time_ms, by, command })
    }

    /// Creates a principal. `key` must be unique: nodes use their numbers.
    pub(crate) fn add_principal(&mut self, name: &str, key: u8, role: Role) -> Caller {
        self.apply(principal(name, key, &[role]));
        caller(name, key)
    }

    /// Starts the new node `n{number}` with the disk `device(number)`. The node gets a principal of its own, because
    /// health checks treat a node without one as revoked.
    pub(crate) fn add_node(&mut self, number: u8) {
        let node = Node {
            caller: self.add_principal(&format!("n{number}"), number, Role::Node),
            is_running: false,
            version: VERSION.into(),
            heartbeat: HeartbeatRequest {
                devices: vec![disk(number)],
                ..HeartbeatRequest::default()
            },
            response: HeartbeatResponse::default(),
            starts: 0,
        };
        self.nodes.insert(number, node);
        self.start_node(number);
    }

    pub(crate) fn node(&mut self, number: u8) -> &mut Node {
        self.nodes.get_mut(&number).unwrap()
    }

    /// Returns what node `number` reports about its first device.
    pub(crate) fn disk(&mut self, number: u8) -> &mut DeviceHeartbeat {
        &mut self.node(number).heartbeat.devices[0]
    }

    /// Stops node `number` without a shutdown notice, like a crash.
    pub(crate) fn stop_node(&mut self, number: u8) {
        self.node(number).is_running = false;
    }

    /// Starts or restarts node `number`, which registers its devices.
    pub(crate) fn start_node(&mut self, number: u8) {
        self.node(number).starts += 1;
        self.node(number).is_running = true;
        // The state records lost writes only once the node has confirmed them in a second registration.
        if self.register(number, false) {
            self.register(number, true);
        }
    }

    /// Registers node `number`. Returns whether the leader suspects that a device has lost writes.
    pub(crate) fn register(&mut self, number: u8, confirms_lost_writes: bool) -> bool {
        let feature_level = self.state().feature_level().0;
        let sender = self.node(number);
        let caller = sender.caller.clone();
        let run = [sender.starts; 16];
        let disks = sender.heartbeat.devices.iter();
        let last_volumes = Vec::from_iter(
            disks
                .clone()
                .map(|disk| (disk.last_volume_id > 0).then_some(VolumeId(disk.last_volume_id))),
        );
        let devices = disks.map(|disk| DeviceRegistration {
            used_bytes: disk.used_bytes,
            commit_seq: CommitSeq(disk.commit_seq),
            confirms_lost_writes,
            is_unverified: true,
            ..registration(device_id(disk.id.as_ref()).unwrap())
        });
        let command = RegisterNode {
            run,
            version: sender.version.clone(),
            feature_level,
            ..node(&caller.name, [""; 3], devices.collect())
        };
        let outcome = self.apply_as(&caller, command);
        let response = self.call(|leader, cx| leader.handle_registered(cx, outcome, run, last_volumes));
        assert!(response.devices.iter().all(|it| it.code.is_empty()), "{response:?}");
        let heartbeat = &mut self.node(number).heartbeat;
        heartbeat.node_id = response.node_id;
        heartbeat.run_id = run.to_vec();
        response.devices.iter().any(|it| it.lost_writes)
    }

    /// Starts a new Raft term in which server `id` is the leader. With 0, there is no leader.
    pub(crate) fn elect(&mut self, id: u64) {
        self.status.leader = id;
        self.status.term += 1;
        self.call(|leader, cx| drop(leader.handle_leader_change(cx)));
    }

    /// Makes Raft report that exactly the metadata servers `ids` have lost state.
    pub(crate) fn set_lost_members(&mut self, ids: &[u64]) {
        self.status.lost = ids.to_vec();
        if !ids.is_empty() {
            self.status.applied += 1;
            self.status.losses_seen = Vec::from_iter(ids.iter().map(|id| (*id, self.status.applied)));
        }
    }

    /// Makes Raft report that metadata server `id` has the complete log.
    pub(crate) fn replicate_to(&mut self, id: u64) {
        self.status.peers.push(PeerProgress {
            id,
            matched: self.status.applied,
            active: true,
        });
    }

    fn start_server(&mut self) {
        let Member { address, directory } = member(OWN_ID);
        self.leader = Leader::new(LeaderConfig {
            address,
            directory,
            program: program(OWN_ID),
            started_at: self.now,
            started_unix_ms: self.unix_ms,
            ..LeaderConfig::default()
        });
        self.in_flight.clear();
        self.elect(OWN_ID);
    }

    /// Replaces the metadata by `backup`, and restarts the server in recovery mode. Stops all nodes, so that a test
    /// decides which of them take part in the recovery.
    pub(crate) fn recover(&mut self, backup: State) {
        let params = RecoveryParams {
            members: self.state().members().clone(),
            ..restart(self.unix_ms / 1000)
        };
        self.fixture = Fixture(backup.recover(params).unwrap());
        self.nodes.values_mut().for_each(|node| node.is_running = false);
        self.start_server();
    }

    /// Lets `seconds` pass, in which the running servers and nodes report and the leader does its duties.
    pub(crate) fn pass(&mut self, seconds: u64) {
        self.pass_with(seconds, |_| ());
    }

    /// Like [`pass`](Self::pass), and calls `each_second` to send the reports of further processes.
    pub(crate) fn pass_with(&mut self, seconds: u64, mut each_second: impl FnMut(&mut Rig)) {
        let step = Duration::from_secs(1) / TICKS_PER_SECOND;
        for _ in 0..seconds {
            self.send_member_messages();
            self.send_heartbeats();
            each_second(self);
            for _ in 0..TICKS_PER_SECOND {
                self.tick_after(step);
            }
        }
    }

    /// Lets `duration` pass with one report of each server and node, and one tick. That is much cheaper than
    /// [`pass`](Self::pass). From three seconds on, the leader would conclude that it has been paused.
    pub(crate) fn pass_in_one_tick(&mut self, duration: Duration) {
        self.send_member_messages();
        self.send_heartbeats();
        self.tick_after(duration);
    }

    fn tick_after(&mut self, duration: Duration) {
        self.now += duration;
        self.unix_ms += duration.as_millis() as u64;
        self.tick();
    }

    fn send_member_messages(&mut self) {
        let members = self.fixture.0.members().keys();
        for &id in members.filter(|id| **id != OWN_ID && !self.stopped_members.contains(id)) {
            let Member { address, directory } = member(id);
            let info = MemberInfo {
                address,
                directory,
                unix_ms: self.unix_ms + self.clock_skew_ms.get(&id).unwrap_or(&0),
                program: Program {
                    run: 1 + self.member_restarts.get(&id).unwrap_or(&0),
                    ..program(id)
                },
                ..MemberInfo::default()
            };
            self.leader.handle_member_message(id, info, self.now);
        }
    }

    fn send_heartbeats(&mut self) {
        if self.status.leader != OWN_ID {
            return;
        }
        let running = self.nodes.iter().filter(|(_, node)| node.is_running);
        let requests = running.map(|(number, node)| (*number, node.caller.clone(), node.heartbeat.clone()));
        for (number, caller, request) in Vec::from_iter(requests) {
            let response = self.call(|leader, cx| {
                // A revoked node keeps sending heartbeats, but they no longer pass authentication.
                let access = leader.admit(cx, &caller).ok()?;
                Some(leader.handle_heartbeat(cx, &access, &request, Vec::new()).unwrap())
            });
            self.node(number).response = response.unwrap_or_default();
        }
    }

    /// Ticks the leader and applies its proposals, until it has no more.
    pub(crate) fn tick(&mut self) {
        loop {
            let tick = self.call(|leader, cx| leader.tick(cx));
            self.healing_rounds += u64::from(tick.ran_healing);
            while let Some(action) = self.leader.poll_action() {
                match action {
                    Action::Propose { id, entry } => {
                        self.proposed.push(entry.command.clone());
                        self.in_flight.push((id, entry));
                    }
                    Action::SendTask { task, .. } => self.tasks.push(task),
                    // The rig's callers poll.
                    Action::WakeCallers(_) => {}
                }
            }
            if self.is_log_stalled || self.in_flight.is_empty() {
                return;
            }
            for (id, entry) in std::mem::take(&mut self.in_flight) {
                let result = self.fixture.0.apply(&entry);
                self.leader.handle_applied(id, result);
            }
        }
    }
}
