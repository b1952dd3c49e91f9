//! Whole groups in one thread, on virtual time, over a network and logs that fail.

mod loss;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairn_api::Code;
use cairn_proto::ids::ClusterId;
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::envelope::{Body, Envelope};
use super::*;
use crate::limits::COMMAND_BYTES_MAX;
use crate::log::LogStore as _;
use crate::log::memory::MemoryLogStore;
use crate::state::cluster::upgrade::Program;
use crate::state::command::{
    AddMember, AdvanceLockClock, Attach, Command, InitCluster, NoteProgram, RaiseFeatureLevel, RemoveMember,
    UpdateMember,
};
use crate::state::tests::{GIB, attach, create, node};
use crate::state::{Outcome, Refusal};

/// Numbers that look random and are the same in every run (xorshift64*).
struct Dice(u64);

impl Dice {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) % limit
    }
}

struct World {
    now: Time,
    nodes: BTreeMap<u64, MetaNode<MemoryLogStore>>,
    down: BTreeMap<u64, MemoryLogStore>,
    network: VecDeque<(u64, u64, Vec<u8>)>,
    cut: Vec<u64>,
    /// Of 100 messages this many are lost.
    loss: u64,
    dice: Dice,
    answers: BTreeMap<Ticket, RequestOutcome>,
    last_ticket: u64,
    runs: u64,
    /// Values that were proposed, the highest one known to be applied, and what a read must see at least.
    writes: BTreeMap<Ticket, u32>,
    acknowledged: u32,
    reads: BTreeMap<Ticket, u32>,
    /// Everything that was sent, in order: what two runs with one seed have in common.
    trace: u32,
    /// The bug of the members that start from now on.
    planted: Planted,
    /// Whether the test damages a disk. Otherwise no member may ever believe that it has lost state.
    has_faulty_disk: bool,
}

fn member(id: u64) -> Member {
    Member {
        address: format!("meta-{id}:1"),
        directory: 0,
    }
}

/// The lock clock serves as a register that only rises.
fn raise(value: u32) -> AdvanceLockClock {
    AdvanceLockClock { clock_ms: value.into() }
}

fn register(state: &State) -> u32 {
    state.lock_clock_ms() as u32
}

fn config(id: u64, run: u64) -> NodeConfig {
    NodeConfig {
        snapshot_entries: 20,
        retained_entries: 5,
        ..NodeConfig::new(id, run)
    }
}

/// Encodes `message` as a member would that knows nothing of the recipient.
fn seal(message: &::raft::eraftpb::Message) -> Option<Vec<u8>> {
    let envelope = Envelope {
        to: message.to,
        from: message.from,
        incarnation: Default::default(),
        is_lost: false,
        progress: Default::default(),
        body: Body::Raft {
            matched: Default::default(),
            message: Box::new(message.clone()),
        },
    };
    envelope.encode()
}

/// Returns the Raft message in the encoded envelope `bytes`, if it has one.
fn unseal(bytes: &[u8]) -> Option<::raft::eraftpb::Message> {
    match Envelope::decode(bytes).unwrap().body {
        Body::Raft { message, .. } => Some(*message),
        _ => None,
    }
}

impl World {
    fn new(count: u64, seed: u64) -> World {
        let members: BTreeMap<u64, Member> = (1..=count).map(|id| (id, member(id))).collect();
        let mut world = World {
            now: Time::ZERO,
            nodes: BTreeMap::new(),
            down: BTreeMap::new(),
            network: VecDeque::new(),
            cut: vec![],
            loss: 0,
            dice: Dice(seed * 2 + 1),
            answers: BTreeMap::new(),
            last_ticket: 0,
            runs: 0,
            writes: BTreeMap::new(),
            acknowledged: 0,
            reads: BTreeMap::new(),
            trace: 0,
            planted: Planted::Nothing,
            has_faulty_disk: false,
        };
        for id in 1..=count {
            world.start(id, MemoryLogStore::new(bootstrap(members.clone())));
        }
        world
    }

    fn start(&mut self, id: u64, mut log: MemoryLogStore) {
        self.runs += 1;
        // Members that restart write their snapshots slowly.
        log.delay_snapshots(if self.runs > 3 { 20 } else { 0 });
        let config = NodeConfig {
            planted: self.planted,
            ..config(id, self.runs)
        };
        self.nodes.insert(id, MetaNode::new(config, log).unwrap());
    }

    fn crash(&mut self, id: u64) {
        let mut log = self.nodes.remove(&id).unwrap().into_log();
        let kept = self.dice.below(log.unflushed() as u64 + 1) as usize;
        log.crash(kept);
        self.down.insert(id, log);
    }

    fn restart(&mut self, id: u64) {
        let log = self.down.remove(&id).unwrap();
        self.start(id, log);
    }

    fn collect(&mut self) {
        for (id, node) in &mut self.nodes {
            assert!(self.has_faulty_disk || !node.is_lost(), "member {id} is intact");
            while node.drive().unwrap() {
                while let Some(action) = node.poll_action() {
                    match action {
                        MetaAction::Send { to, message } => {
                            self.trace = crc32fast::hash(&[&self.trace.to_le_bytes()[..], &message].concat());
                            self.network.push_back((*id, to, message));
                        }
                        MetaAction::Completed(ticket, answer) => {
                            if let (Some(floor), RequestOutcome::Readable) = (self.reads.get(&ticket), &answer) {
                                let seen = register(node.state());
                                assert!(seen >= *floor, "a read saw {seen} after {floor} was acknowledged");
                            }
                            if let (Some(value), RequestOutcome::Applied(_)) = (self.writes.get(&ticket), &answer) {
                                self.acknowledged = self.acknowledged.max(*value);
                            }
                            assert_eq!(self.answers.insert(ticket, answer), None, "one answer for each request");
                        }
                        MetaAction::Leader { .. } => {}
                    }
                }
            }
        }
    }

    /// One virtual millisecond.
    fn turn(&mut self) {
        self.now += Duration::from_millis(1);
        for node in self.nodes.values_mut() {
            node.tick(self.now);
        }
        self.collect();
        for _ in 0..self.network.len() {
            let (from, to, message) = self.network.pop_front().unwrap();
            let lost = self.dice.below(100) < self.loss || self.cut.contains(&from) || self.cut.contains(&to);
            if self.loss > 0 && !lost && self.dice.below(10) == 0 {
                // Late, and so out of order.
                self.network.push_back((from, to, message));
            } else if let Some(node) = self.nodes.get_mut(&to).filter(|_| !lost) {
                node.step(&message).unwrap();
            }
        }
        self.collect();
    }

    fn until(&mut self, what: &str, mut done: impl FnMut(&World) -> bool) {
        for _ in 0..120_000 {
            if done(self) {
                return;
            }
            self.turn();
        }
        panic!("two virtual minutes, and still not: {what}");
    }

    fn leader(&self) -> Option<u64> {
        let mut leaders = self
            .nodes
            .iter()
            .filter(|(id, node)| !self.cut.contains(id) && node.is_ready_leader());
        let leader = leaders.next().map(|(id, _)| *id);
        leader.filter(|_| leaders.next().is_none())
    }

    fn await_leader(&mut self) -> u64 {
        self.until("a leader", |world| world.leader().is_some());
        self.leader().unwrap()
    }

    fn send(&mut self, to: u64, command: impl Into<Command>) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.nodes.get_mut(&to).unwrap().propose(ticket, 0, command.into());
        ticket
    }

    fn answer(&mut self, ticket: Ticket) -> RequestOutcome {
        self.until("an answer", |world| world.answers.contains_key(&ticket));
        self.answers[&ticket].clone()
    }

    /// Proposes until it was applied for certain.
    fn apply(&mut self, command: impl Into<Command>) -> Result<Outcome, Refusal> {
        let command = command.into();
        for _ in 0..1000 {
            let leader = self.await_leader();
            let ticket = self.send(leader, command.clone());
            match self.answer(ticket) {
                RequestOutcome::Applied(result) => return *result,
                RequestOutcome::Refused(refusal) if refusal.code == Code::InvalidMember => return Err(refusal),
                _ => self.turn(),
            }
        }
        panic!("never applied: {command:?}");
    }

    fn init(&mut self) {
        self.apply(InitCluster {
            incarnation: Default::default(),
            cluster: ClusterId([1; 16]),
            feature_level: FEATURE_LEVEL.0,
        })
        .unwrap();
    }

    /// Something that can be seen in the state.
    fn write(&mut self, value: u32) {
        self.apply(raise(value)).unwrap();
    }

    fn await_equal(&mut self) {
        self.until("equal states everywhere", |world| {
            let mut states = world.nodes.values().map(|node| node.state().encode());
            let first = states.next();
            states.all(|state| Some(&state) == first.as_ref())
        });
    }
}

#[test]
fn a_single_member_leads_and_survives_its_crash() {
    let mut world = World::new(1, 1);
    world.init();
    world.write(7);
    world.crash(1);
    world.restart(1);
    world.until("the state is back", |world| register(world.nodes[&1].state()) == 7);
}

#[test]
fn previous_release_can_start_on_the_log_until_the_feature_level_is_raised() {
    let mut world = World::new(1, 1);
    let level = Level::TEST_ONLY;
    let log = MemoryLogStore::new(world.nodes[&1].log().durable().clone());
    world
        .nodes
        .insert(1, MetaNode::new(NodeConfig { level, ..config(1, 8) }, log).unwrap());
    let start_old = |world: &World| {
        let log = MemoryLogStore::new(world.nodes[&1].log().durable().clone());
        MetaNode::new(
            NodeConfig {
                level: level.previous(),
                ..config(1, 9)
            },
            log,
        )
    };
    world.init();
    let program = Program {
        level,
        ..Program::default()
    };
    world.apply(NoteProgram { member: 1, program }).unwrap();
    let new = world.nodes[&1].state().due_test_level(level, 1).unwrap();
    let early = world.send(1, new.clone());
    assert!(matches!(world.answer(early), RequestOutcome::Refused(it) if it.code == Code::FeatureLevel));
    (0..20).for_each(|value| world.write(value));
    start_old(&world).unwrap();
    world.apply(RaiseFeatureLevel { level }).unwrap();
    world.apply(new).unwrap();
    assert!(start_old(&world).unwrap_err().to_string().contains("too old"));
}

#[test]
fn three_members_agree_over_a_lossy_network_and_through_crashes() {
    for seed in 1..6 {
        let mut world = World::new(3, seed);
        world.loss = 10;
        world.init();
        for value in 2..40 {
            world.write(value);
            if value % 7 == 0 {
                let victim = 1 + world.dice.below(3);
                world.crash(victim);
                world.write(value);
                world.restart(victim);
            }
        }
        world.loss = 0;
        world.await_equal();
        assert!(world.nodes.values().all(|node| register(node.state()) == 39));
    }
}

#[test]
fn everything_applied_survives_a_power_cut_of_all() {
    for seed in 1..8 {
        let mut world = World::new(3, seed);
        world.init();
        for value in 2..30 {
            world.write(value);
            if value % 5 == 0 {
                for id in 1..=3 {
                    world.crash(id);
                }
                world.network.clear();
                for id in 1..=3 {
                    world.restart(id);
                }
                let leader = world.await_leader();
                assert_eq!(register(world.nodes[&leader].state()), value);
            }
        }
    }
}

#[test]
fn member_restarts_after_a_crash_between_snapshot_and_commit_index_flush() {
    let mut world = World::new(1, 1);
    world.init();
    // A snapshot after each entry: whenever the power fails, the commit index is behind it.
    for round in 0..4 {
        let mut log = world.nodes.remove(&1).unwrap().into_log();
        log.crash(0);
        let every_entry = NodeConfig {
            snapshot_entries: 1,
            retained_entries: 1,
            ..NodeConfig::new(1, 100 + round)
        };
        world.nodes.insert(1, MetaNode::new(every_entry, log).unwrap());
        world.await_leader();
        world.write(1);
    }
}

/// Crashes, cuts and losses at random while every member that believes that it leads is written to and read from.
/// `fault` damages the log of member 1 at each of its crashes.
fn storm(seed: u64, fault: Option<fn(&MemoryLogStore) -> MemoryLogStore>) {
    let mut world = World::new(3 + 2 * (seed % 2), seed);
    world.has_faulty_disk = fault.is_some();
    let count = 3 + 2 * (seed % 2);
    world.init();
    let mut healed_at = 0;
    for step in 2..200 {
        if step >= healed_at {
            world.cut.clear();
        }
        world.loss = [0, 5, 30][world.dice.below(3) as usize];
        let victim = 1 + world.dice.below(count);
        match world.dice.below(8) {
            0 if world.nodes.contains_key(&victim) => {
                world.crash(victim);
                if let Some(fault) = fault.filter(|_| victim == 1) {
                    world.down.insert(victim, fault(&world.down[&victim]));
                }
            }
            1 | 2 if world.down.contains_key(&victim) => world.restart(victim),
            // Often the leader: for a while it will not know that another one is elected.
            3 if step >= healed_at => {
                world.cut = vec![world.leader().unwrap_or(victim)];
                healed_at = step + 1 + world.dice.below(12) as u32;
            }
            _ => {}
        }
        let leaders: Vec<u64> = world
            .nodes
            .iter()
            .filter(|(_, node)| node.is_ready_leader())
            .map(|(id, _)| *id)
            .collect();
        for id in leaders {
            let ticket = world.send(id, raise(step));
            world.writes.insert(ticket, step);
            world.last_ticket += 1;
            let ticket = Ticket(world.last_ticket);
            world.reads.insert(ticket, world.acknowledged);
            world.nodes.get_mut(&id).unwrap().read_index(ticket);
        }
        for _ in 0..world.dice.below(300) {
            world.turn();
        }
    }
    (world.loss, world.cut) = (0, vec![]);
    for id in world.down.keys().copied().collect::<Vec<_>>() {
        world.restart(id);
    }
    world.write(1000);
    world.await_equal();
    let readable = world
        .reads
        .keys()
        .filter(|ticket| world.answers.get(ticket) == Some(&RequestOutcome::Readable))
        .count();
    assert!(world.acknowledged > 0 && readable > 0, "seed {seed}: nothing was done");
}

#[test]
fn reads_see_every_acknowledged_write_under_random_faults() {
    (1..=12).for_each(|seed| storm(seed, None));
}

#[test]
fn same_seed_gives_same_trace() {
    let run = |seed| {
        let mut world = World::new(3, seed);
        world.loss = 5;
        world.init();
        (2..20).for_each(|value| world.write(value));
        (world.trace, world.now)
    };
    assert_eq!(run(3), run(3));
    assert_ne!(run(3), run(4));
}

#[test]
fn a_follower_that_fell_behind_gets_a_snapshot() {
    let mut world = World::new(3, 1);
    world.init();
    let leader = world.await_leader();
    let away = (1..=3).find(|id| *id != leader).unwrap();
    world.crash(away);
    for value in 2..100 {
        world.write(value);
    }
    let now = world.await_leader();
    let log = world.nodes[&now].status().log.0;
    assert!(log < 30, "the log is compacted, it has {log} entries");
    world.restart(away);
    world.loss = 20;
    world.await_equal();
    // And it is as good as the others: with the other follower gone it makes the majority.
    world.loss = 0;
    let other = (1..=3).find(|id| *id != leader && *id != away).unwrap();
    world.crash(other);
    world.write(200);
    world.crash(away);
    world.restart(away);
    world.until("it has kept the snapshot", |world| {
        register(world.nodes[&away].state()) == 200
    });
}

#[test]
fn members_can_be_added_and_removed() {
    let mut world = World::new(3, 1);
    world.init();
    (2..60).for_each(|value| world.write(value));
    world.start(4, MemoryLogStore::default());
    world
        .apply(AddMember {
            level: Default::default(),
            id: 4,
            address: "meta-4:1".into(),
            directory: 9,
        })
        .unwrap();
    world.await_equal();
    assert_eq!(world.nodes[&4].state().members().len(), 4);
    // The same again is no error, another one with the id is.
    world
        .apply(AddMember {
            level: Default::default(),
            id: 4,
            address: "meta-4:1".into(),
            directory: 9,
        })
        .unwrap();
    let again = world.apply(AddMember {
        level: Default::default(),
        id: 4,
        address: "elsewhere:1".into(),
        directory: 9,
    });
    assert_eq!(again.unwrap_err().code, Code::InvalidMember);

    let leader = world.await_leader();
    world.apply(RemoveMember { id: leader }).unwrap();
    world.until("it knows", |world| world.nodes[&leader].is_removed());
    world.crash(leader);
    world.write(100);
    world.crash(4);
    world.restart(4);
    world.await_equal();
    assert!(!world.nodes[&4].state().members().contains_key(&leader));
    let back = world.apply(AddMember {
        level: Default::default(),
        id: leader,
        address: "meta-1:1".into(),
        directory: 9,
    });
    assert_eq!(back.unwrap_err().code, Code::InvalidMember, "an id is never used again");
}

/// As the only one that knows of its removal it would leave the other without a majority.
#[test]
fn leader_transfers_leadership_before_it_is_removed() {
    for seed in 1..8 {
        let mut world = World::new(2, seed);
        world.init();
        let leader = world.await_leader();
        let removal = world.send(leader, RemoveMember { id: leader });
        // Other things go on, in the same round too.
        let other = world.send(leader, raise(2));
        let answer = world.answer(removal);
        assert!(
            matches!(&answer, RequestOutcome::Refused(refusal) if refusal.code == Code::MemberChangePending),
            "{answer:?}"
        );
        world.answer(other);
        world.until("another leader", |world| {
            world.leader().is_some_and(|now| now != leader)
        });
        world.apply(RemoveMember { id: leader }).unwrap();
        world.crash(leader);
        world.write(3);
    }
}

#[test]
fn member_that_lost_its_directory_is_not_mistaken_for_old_one() {
    let mut world = World::new(3, 1);
    world.init();
    world
        .apply(UpdateMember {
            id: 2,
            address: "meta-2:1".into(),
            directory: 5,
        })
        .unwrap();
    let wiped = world.apply(UpdateMember {
        id: 2,
        address: "meta-2:1".into(),
        directory: 6,
    });
    assert_eq!(wiped.unwrap_err().code, Code::InvalidMember);
}

#[test]
fn read_sees_committed_state_and_deposed_leader_serves_none() {
    let mut world = World::new(3, 1);
    world.init();
    let old = world.await_leader();
    world.write(5);
    world.nodes.get_mut(&old).unwrap().read_index(Ticket(1_000_000));
    assert_eq!(world.answer(Ticket(1_000_000)), RequestOutcome::Readable);

    // Cut off, it still believes that it leads; the others have moved on.
    world.cut = vec![old];
    world.nodes.get_mut(&old).unwrap().read_index(Ticket(1_000_001));
    let lost = world.send(old, raise(77));
    world.write(6);
    let answer = world.answer(Ticket(1_000_001));
    assert!(matches!(answer, RequestOutcome::Refused(_)), "{answer:?}");
    let answer = world.answer(lost);
    assert!(matches!(answer, RequestOutcome::Unknown(_)), "{answer:?}");
    world.cut.clear();
    world.await_equal();
    assert_eq!(register(world.nodes[&old].state()), 6, "what no majority had is gone");
    let follower = (1..=3).find(|id| Some(*id) != world.leader()).unwrap();
    world.nodes.get_mut(&follower).unwrap().read_index(Ticket(1_000_002));
    let RequestOutcome::Refused(refusal) = world.answer(Ticket(1_000_002)) else {
        panic!("a follower reads")
    };
    assert_eq!(refusal.code, Code::NotLeader);
}

#[test]
fn stopping_leader_transfers_leadership_immediately() {
    let mut world = World::new(3, 1);
    world.init();
    let leader = world.await_leader();
    let before = world.now;
    world.nodes.get_mut(&leader).unwrap().transfer_leadership();
    world.until("another leader", |world| {
        world.leader().is_some_and(|now| now != leader)
    });
    assert!(
        world.now - before < Duration::from_millis(100),
        "well below an election timeout"
    );
    world.write(3);
}

#[test]
fn proposals_in_flight_are_bounded_and_share_flushes() {
    let mut world = World::new(3, 1);
    world.init();
    let leader = world.await_leader();
    let before = world.nodes[&leader].log().flushes();
    let count = crate::limits::PROPOSALS_MAX as u64 + 10;
    let tickets: Vec<Ticket> = (0..count)
        .map(|value| world.send(leader, raise(value as u32)))
        .collect();
    let mut busy = 0;
    for ticket in tickets {
        match world.answer(ticket) {
            RequestOutcome::Applied(result) => assert_eq!(*result, Ok(Outcome::Done)),
            RequestOutcome::Refused(refusal) if refusal.code == Code::Busy => busy += 1,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(busy, 10);
    let flushes = world.nodes[&leader].log().flushes() - before;
    assert!(flushes <= 3, "{flushes} flushes for one batch");
}

/// An entry that can't be read would stop every member, and again at each start.
#[test]
fn oversized_text_is_rejected_with_message_and_stops_no_member() {
    let mut world = World::new(3, 1);
    world.init();
    let long = || "x".repeat(5000);
    let commands: [(Command, Code); 4] = [
        (create(&long(), GIB).into(), Code::InvalidName),
        (
            Attach {
                address: long(),
                ..attach("v", 1, false)
            }
            .into(),
            Code::InvalidArgument,
        ),
        (node(&long(), [""; 3], vec![]).into(), Code::InvalidArgument),
        (node("n", [&long(), "", ""], vec![]).into(), Code::InvalidArgument),
    ];
    for (command, code) in commands {
        assert_eq!(world.apply(command).unwrap_err().code, code);
    }
    let leader = world.await_leader();
    let larger = world.send(leader, create(&"x".repeat(COMMAND_BYTES_MAX), GIB));
    let answer = world.answer(larger);
    assert!(
        matches!(&answer, RequestOutcome::Refused(refusal) if refusal.code == Code::InvalidArgument),
        "{answer:?}"
    );
    world.write(5);
    world.await_equal();
}

#[test]
fn a_failed_flush_stops_the_node_and_no_dependent_message_leaves_it() {
    let mut world = World::new(3, 1);
    world.init();
    let leader = world.await_leader();
    let node = world.nodes.get_mut(&leader).unwrap();
    node.log_mut().fail_flushes();
    node.propose(Ticket(500), 0, raise(9).into());
    let mut answers = vec![];
    let error = loop {
        while let Some(action) = node.poll_action() {
            if let MetaAction::Completed(ticket, answer) = action {
                answers.push((ticket, answer));
            }
        }
        match node.drive() {
            Ok(true) => {}
            Ok(false) => panic!("it goes on"),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, NodeError::Log(_)), "{error}");
    while let Some(MetaAction::Completed(ticket, answer)) = node.poll_action() {
        answers.push((ticket, answer));
    }
    assert!(
        matches!(&answers[..], [(Ticket(500), RequestOutcome::Unknown(_))]),
        "{answers:?}"
    );
    node.propose(Ticket(501), 0, raise(9).into());
    assert!(matches!(
        node.poll_action(),
        Some(MetaAction::Completed(Ticket(501), RequestOutcome::Refused(_)))
    ));
    world.crash(leader);
    world.write(10);
}

/// Each would end the process if Raft saw it, or does no harm. A member may lie about the future, so the group may lose
/// its leader; what is committed stays.
#[test]
fn no_peer_message_crashes_a_member() {
    use ::raft::eraftpb::{Entry, Message, MessageType};
    const KINDS: [MessageType; 11] = [
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgReadIndex,
        MessageType::MsgReadIndexResp,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgTimeoutNow,
    ];
    let mut refused = 0;
    for seed in 1..=cairn_testkit::seeds(50, 200) {
        let mut world = World::new(3, seed);
        world.init();
        world.write(30);
        let leader = world.await_leader();
        let status = world.nodes[&leader].status();
        let mut dice = Dice(seed * 2 + 1);
        for _ in 0..50 {
            let mut near = |value: u64| match dice.below(8) {
                0 => 0,
                1 => u64::MAX,
                _ => value.saturating_add(dice.below(5)).saturating_sub(2),
            };
            let mut message = Message::default();
            message.set_msg_type(KINDS[near(5) as usize % KINDS.len()]);
            (message.term, message.log_term) = (near(status.term).min(1 << 32), near(status.term));
            (message.index, message.commit) = (near(status.applied), near(status.applied));
            message.reject_hint = near(status.applied);
            message.reject = near(2) == 2;
            let first = near(message.index).min(1 << 32);
            let count = near(2).min(3);
            for index in first..first + count {
                let mut entry = Entry::default();
                (entry.index, entry.term) = (index, near(status.term));
                message.mut_entries().push(entry);
            }
            for to in 1..=3 {
                (message.to, message.from) = (to, to % 3 + 1);
                let Some(bytes) = seal(&message) else {
                    continue;
                };
                let stepped = world.nodes.get_mut(&to).unwrap().step(&bytes);
                refused += u64::from(matches!(stepped, Err(StepError::Contradiction(_))));
            }
        }
    }
    assert!(refused > 1000, "{refused} were refused");
}

#[test]
fn garbage_and_misdirected_messages_change_nothing() {
    let mut world = World::new(3, 1);
    world.init();
    let node = world.nodes.get_mut(&1).unwrap();
    assert!(matches!(node.step(b"nonsense"), Err(StepError::Damaged(_))));
    let mut message = ::raft::eraftpb::Message::default();
    message.set_msg_type(::raft::eraftpb::MessageType::MsgHeartbeat);
    (message.to, message.from) = (2, 3);
    let bytes = seal(&message).unwrap();
    assert_eq!(node.step(&bytes), Err(StepError::Misdirected { from: 3, to: 2 }));
    world.write(3);
}

#[test]
fn a_member_serves_and_keeps_its_log_while_a_snapshot_is_written() {
    let mut world = World::new(1, 1);
    world.init();
    world.nodes.get_mut(&1).unwrap().log_mut().delay_snapshots(u32::MAX);
    (2..100).for_each(|value| world.write(value));
    assert_eq!(world.nodes[&1].log().durable().truncated.0, 1);
    world.crash(1);
    world.restart(1);
    world.until("it has all entries", |world| register(world.nodes[&1].state()) == 99);
}

#[test]
fn leader_delays_log_compaction_for_a_bounded_time_while_a_follower_loads_a_snapshot() {
    let mut world = World::new(3, 1);
    world.init();
    let leader = world.await_leader();
    let away = leader % 3 + 1;
    world.crash(away);
    (2..60).for_each(|value| world.write(value));
    world.restart(away);
    world.until("a snapshot is on its way", |world| {
        let has_snapshot = |bytes: &[u8]| unseal(bytes).unwrap().has_snapshot();
        world.network.iter().any(|(_, _, bytes)| has_snapshot(bytes))
    });
    world.crash(away);
    let snapshot = |world: &World| world.nodes[&leader].log().durable().snapshot.get_metadata().index;
    let offered = snapshot(&world);
    (60..160).for_each(|value| world.write(value));
    assert_eq!(snapshot(&world), offered);
    (160..260).for_each(|value| world.write(value));
    assert!(snapshot(&world) > offered);
}
