//! Members whose disk has lost log entries or a vote (rules RL1 to RL7).

use ::raft::eraftpb::{Entry, Message, MessageType};
use cairn_proto::planted::BUILT_IN;

use super::*;
use crate::limits::ELECTION_OVER_TICKS;
use crate::log::mark::{Mark, Standing};

/// The value that only the good and the faulty member have acknowledged.
const VALUE: u32 = 100;
/// Longer than an election.
const ELECTION_MS: u32 = 3000;

/// The state that the log store of the faulty member finds at its next start.
#[derive(Clone, Copy, Debug)]
enum Fault {
    LastEntryLost,
    LogReverted,
    LogAndVoteReverted,
    /// The log or the vote was corrupt, and was discarded.
    LogDiscarded,
    /// The snapshot was corrupt, and was discarded with the log.
    SnapshotDiscarded,
    DirectoryReverted,
    MarkReverted,
    MarkLost,
}

const FAULTS: [Fault; 8] = [
    Fault::LastEntryLost,
    Fault::LogReverted,
    Fault::LogAndVoteReverted,
    Fault::LogDiscarded,
    Fault::SnapshotDiscarded,
    Fault::DirectoryReverted,
    Fault::MarkReverted,
    Fault::MarkLost,
];
const ORDERS: [[u64; 3]; 6] = [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]];

#[derive(PartialEq, Debug)]
enum Verdict {
    Healed,
    /// A leader was elected that lacks a committed entry.
    EntryLost,
    Stuck,
}

fn store(contents: LogContents, mark: &Mark) -> MemoryLogStore {
    let mut log = MemoryLogStore::new(contents);
    log.write_mark(mark).unwrap();
    log.sync_mark().unwrap();
    log
}

/// Returns `log` without its last `count` entries. Entries that the snapshot covers stay.
fn truncated(log: &MemoryLogStore, count: u64) -> MemoryLogStore {
    let mut contents = log.durable().clone();
    let last = contents.truncated.0 + contents.entries.len() as u64;
    let last = last.saturating_sub(count).max(contents.snapshot.get_metadata().index);
    contents.entries.retain(|entry| entry.index <= last);
    contents.hard_state.commit = contents.hard_state.commit.min(last);
    store(contents, log.mark())
}

impl Fault {
    /// Returns the store `now` with this fault. `old` is an earlier copy of it.
    fn apply(self, now: &MemoryLogStore, old: &MemoryLogStore) -> MemoryLogStore {
        let lost = Mark {
            standing: Standing::Lost,
            ..now.mark().clone()
        };
        match self {
            Fault::LastEntryLost => truncated(now, 1),
            Fault::LogReverted => {
                let (mut contents, vote) = (old.durable().clone(), &now.durable().hard_state);
                (contents.hard_state.term, contents.hard_state.vote) = (vote.term, vote.vote);
                store(contents, now.mark())
            }
            Fault::LogAndVoteReverted => store(old.durable().clone(), now.mark()),
            Fault::LogDiscarded => store(LogContents::bootstrap(now.durable().snapshot.clone()), &lost),
            Fault::SnapshotDiscarded => store(LogContents::default(), &lost),
            Fault::DirectoryReverted => store(old.durable().clone(), old.mark()),
            Fault::MarkReverted => store(now.durable().clone(), old.mark()),
            Fault::MarkLost => store(now.durable().clone(), &Mark::default()),
        }
    }
}

impl World {
    /// Returns a group that has a leader, in which disks may be damaged.
    fn faulty(count: u64, planted: Planted) -> World {
        let mut world = World::new(count, 1);
        (world.has_faulty_disk, world.planted) = (true, planted);
        for id in 1..=count {
            world.crash(id);
            world.restart(id);
        }
        world.init();
        world
    }

    /// Runs until `done`, for at most `ms`. Returns whether it was reached.
    fn within(&mut self, ms: u32, done: impl Fn(&World) -> bool) -> bool {
        (0..ms).any(|_| {
            self.turn();
            done(self)
        })
    }

    /// Writes `values`, and lets heartbeats tell every member how far the others have got.
    fn write_all(&mut self, values: std::ops::Range<u32>) {
        values.for_each(|value| self.write(value));
        self.within(500, |_| false);
    }

    /// Crashes member `id`, and gives it `fault`.
    fn damage(&mut self, id: u64, fault: Fault, old: &MemoryLogStore) {
        self.crash(id);
        self.down.insert(id, fault.apply(&self.down[&id], old));
        self.network.clear();
    }

    fn has_lost_value(&self) -> bool {
        let mut leaders = self.nodes.values().filter(|node| node.is_ready_leader());
        leaders.any(|node| register(node.state()) < VALUE)
    }

    fn is_healed(&self) -> bool {
        let is_whole = |node: &MetaNode<_>| !node.is_lost() && register(node.state()) == VALUE;
        self.leader().is_some() && self.nodes.values().all(is_whole)
    }

    /// Starts the members of `order` that are down, with time for an election after each.
    fn bring_back(&mut self, order: [u64; 3]) -> Verdict {
        for id in order {
            if self.down.contains_key(&id) {
                self.restart(id);
                if self.within(ELECTION_MS, World::has_lost_value) {
                    return Verdict::EntryLost;
                }
            }
        }
        match self.within(10 * ELECTION_MS, World::is_healed) {
            true => Verdict::Healed,
            false => Verdict::Stuck,
        }
    }
}

/// Commits [`VALUE`] without the lagging member, and then damages the faulty one. Only the good member still runs.
fn damaged_group([_, faulty, lagging]: [u64; 3], fault: Fault, planted: Planted) -> World {
    let mut world = World::faulty(3, planted);
    world.write_all(2..10);
    let old = world.nodes[&faulty].log().clone();
    world.write_all(10..25);
    world.crash(lagging);
    world.write(VALUE);
    world.damage(faulty, fault, &old);
    world
}

/// Asserts that `run` gives `right`, and `wrong` with the planted `bug`.
#[track_caller]
fn assert_needs<T: PartialEq + std::fmt::Debug>(bug: Planted, right: T, wrong: T, run: impl Fn(Planted) -> T) {
    assert_eq!(run(Planted::Nothing), right, "without {bug}");
    if BUILT_IN {
        assert_eq!(run(bug), wrong, "with {bug}");
    }
}

fn request(kind: MessageType, from: u64, term: u64, (log_term, index): (u64, u64)) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    (message.to, message.from, message.term) = (2, from, term);
    (message.log_term, message.index) = (log_term, index);
    message
}

/// Member 1 leads at first, so each role is that of the leader in turn.
#[test]
fn committed_entries_survive_any_single_member_fault_in_any_restart_order() {
    // The quick tier gives each fault one assignment of the roles.
    let cases = (0..cairn_testkit::seeds(1, 6).min(6) as usize).flat_map(|round| FAULTS.into_iter().zip(round..));
    for (fault, number) in cases {
        let roles = ORDERS[number % ORDERS.len()];
        let [good, faulty, lagging] = roles;
        let after_power_cut = ORDERS.map(|order| (true, order));
        let while_good_runs = [[good, faulty, lagging], [good, lagging, faulty]].map(|order| (false, order));
        for (is_power_cut, order) in after_power_cut.into_iter().chain(while_good_runs) {
            let mut world = damaged_group(roles, fault, Planted::Nothing);
            if is_power_cut {
                world.crash(good);
            }
            let case = format!("{fault:?}, roles {roles:?}, order {order:?}, power cut: {is_power_cut}");
            assert_eq!(world.bring_back(order), Verdict::Healed, "{case}");
            // The faulty member counts for the quorum again.
            world.crash(good);
            world.write(VALUE + 1);
        }
    }
}

#[test]
fn a_damaged_member_and_a_lagging_one_elect_no_leader() {
    for (bug, fault) in [
        (Planted::LogMarkIgnored, Fault::LastEntryLost),
        (Planted::PeerEvidenceIgnored, Fault::DirectoryReverted),
        (Planted::LostMemberVotes, Fault::LastEntryLost),
        (Planted::OneReportSuffices, Fault::DirectoryReverted),
    ] {
        assert_needs(bug, Verdict::Healed, Verdict::EntryLost, |planted| {
            let mut world = damaged_group([1, 2, 3], fault, planted);
            world.crash(1);
            world.bring_back([2, 3, 1])
        });
    }
}

#[test]
fn member_that_lost_log_entries_is_reported_and_stays_marked_across_a_restart() {
    let mut world = damaged_group([1, 2, 3], Fault::DirectoryReverted, Planted::Nothing);
    world.crash(1);
    world.restart(2);
    world.restart(3);
    world.until("both know", |world| {
        world.nodes.values().all(|it| it.status().lost == [2])
    });
    world.crash(2);
    world.until("it counts as down", |world| world.nodes[&3].status().lost.is_empty());
    world.restart(2);
    assert!(world.nodes[&2].is_lost());
}

/// Returns a group whose member 2 has the reports of the others, but none of the entries that it has lost.
fn refilling_group(planted: Planted) -> World {
    let mut world = damaged_group([1, 2, 3], Fault::LastEntryLost, planted);
    world.crash(1);
    (1..=3).for_each(|id| world.restart(id));
    world.until("it refills", |world| {
        matches!(world.nodes[&2].log().mark().standing, Standing::Refilling(_))
    });
    world.crash(2);
    world
}

#[test]
fn member_that_lost_entries_votes_only_for_candidates_that_have_them_all() {
    let bug = Planted::RefillingMemberVotes;
    assert_needs(bug, Verdict::Healed, Verdict::EntryLost, |planted| {
        let mut world = refilling_group(planted);
        world.crash(1);
        world.bring_back([2, 3, 1])
    });
    let mut world = refilling_group(Planted::Nothing);
    world.crash(3);
    assert_eq!(world.bring_back([2; 3]), Verdict::Healed);
}

#[test]
fn a_member_that_lost_its_vote_does_not_vote_twice_in_a_term() {
    assert_needs(Planted::LostVoteCastAgain, false, true, |planted| {
        let mut world = World::faulty(3, planted);
        world.write_all(2..4);
        (1..=3).for_each(|id| world.crash(id));
        let mut contents = world.down[&2].durable().clone();
        assert_eq!(std::mem::take(&mut contents.hard_state.vote), 1);
        let term = contents.hard_state.term;
        world.down.insert(2, store(contents, world.down[&2].mark()));
        (1..=3).for_each(|id| world.restart(id));
        assert!(world.nodes[&2].is_lost());
        world.until("it has caught up", |world| !world.nodes[&2].is_lost());

        let delayed = seal(&request(MessageType::MsgRequestVote, 3, term, (term, 1000))).unwrap();
        world.nodes.get_mut(&2).unwrap().step(&delayed).unwrap();
        world.collect();
        let mut sent = world.network.iter().filter_map(|(_, _, bytes)| unseal(bytes));
        sent.any(|it| it.get_msg_type() == MessageType::MsgRequestVoteResponse && !it.reject)
    });
}

#[test]
fn the_leader_sends_again_what_a_follower_has_lost() {
    assert_needs(Planted::LostProgressKept, Verdict::Healed, Verdict::Stuck, |planted| {
        let mut world = World::faulty(3, planted);
        world.write_all(VALUE..VALUE + 1);
        let old = world.nodes[&2].log().clone();
        world.damage(2, Fault::LastEntryLost, &old);
        world.bring_back([2; 3])
    });
}

/// No progress table shows this loss: the follower never learned that the entry was committed.
#[test]
fn follower_that_lost_its_last_acknowledged_entry_is_detected_and_repaired() {
    let mut world = World::faulty(3, Planted::Nothing);
    world.write_all(2..4);
    let old = world.nodes[&2].log().clone();
    world.write(VALUE);
    world.damage(2, Fault::DirectoryReverted, &old);
    world.restart(2);
    assert!(world.within(ELECTION_MS, |world| world.nodes[&2].is_lost()));
    assert!(world.within(ELECTION_MS, World::is_healed));
}

#[test]
fn power_cut_while_overwriting_conflicting_entries_does_not_mark_the_member_lost() {
    assert_needs(Planted::LogMarkNotLowered, false, true, |planted| {
        let settings = || NodeConfig {
            planted,
            ..config(2, 1)
        };
        let log = MemoryLogStore::new(bootstrap((1..=3).map(|id| (id, member(id))).collect()));
        let mut node = MetaNode::new(settings(), log).unwrap();
        for (leader, term) in [(1, 2), (3, 3)] {
            let mut append = request(MessageType::MsgAppend, leader, term, (1, 1));
            let mut entry = Entry::default();
            (entry.index, entry.term) = (2, term);
            append.mut_entries().push(entry);
            node.step(&seal(&append).unwrap()).unwrap();
            while matches!(node.drive(), Ok(true)) {
                while node.poll_action().is_some() {}
            }
            if term == 2 {
                node.log_mut().fail_flushes();
            }
        }
        let log = node.into_log();
        (0..=log.unflushed()).any(|kept| {
            let mut log = log.clone();
            log.crash(kept);
            MetaNode::new(settings(), log).unwrap().is_lost()
        })
    });
}

/// `World::collect` asserts that no member takes the power cut for a loss.
#[test]
fn two_of_three_members_elect_a_leader_without_data_loss_after_a_power_cut() {
    for seed in 1..=30 {
        let mut world = World::new(3, seed);
        world.init();
        (2..10 + seed as u32).for_each(|value| world.write(value));
        world.write(VALUE);
        let leader = world.await_leader();
        world.send(leader, raise(VALUE + 1));
        (0..seed % 5).for_each(|_| world.turn());
        (1..=3).for_each(|id| world.crash(id));
        (1..=3)
            .filter(|id| *id != 1 + seed % 3)
            .for_each(|id| world.restart(id));
        world.await_leader();
        assert!(!world.has_lost_value(), "seed {seed}");
    }
}

#[test]
fn rolled_back_member_of_five_recovers_with_another_down_after_the_election_timeout() {
    let mut world = World::faulty(5, Planted::Nothing);
    let old = world.nodes[&2].log().clone();
    world.write_all(VALUE - 30..VALUE + 1);
    world.crash(5);
    world.damage(2, Fault::DirectoryReverted, &old);
    world.restart(2);
    assert!(!world.within(ELECTION_OVER_TICKS as u32 * 100, World::is_healed));
    assert!(world.within(ELECTION_MS, World::is_healed));
}

#[test]
fn rolled_back_member_of_a_two_member_group_recovers_from_the_other() {
    for faulty in [1, 2] {
        let mut world = World::faulty(2, Planted::Nothing);
        let old = world.nodes[&faulty].log().clone();
        world.write_all(VALUE..VALUE + 1);
        world.damage(faulty, Fault::DirectoryReverted, &old);
        assert_eq!(world.bring_back([faulty; 3]), Verdict::Healed);
    }
}

#[test]
fn member_rolled_back_to_before_a_membership_change_recovers() {
    let mut world = World::faulty(3, Planted::Nothing);
    let old = world.nodes[&2].log().clone();
    world.start(4, MemoryLogStore::default());
    let added = AddMember {
        level: Default::default(),
        id: 4,
        address: member(4).address,
        directory: 9,
    };
    world.apply(added).unwrap();
    world.apply(RemoveMember { id: 3 }).unwrap();
    world.crash(3);
    world.write_all(VALUE..VALUE + 1);
    world.damage(2, Fault::DirectoryReverted, &old);
    assert_eq!(world.bring_back([2; 3]), Verdict::Healed);
}

#[test]
fn the_only_member_does_not_lead_with_a_shortened_log() {
    let mut world = World::faulty(1, Planted::Nothing);
    let old = world.nodes[&1].log().clone();
    world.write(VALUE);
    world.damage(1, Fault::LastEntryLost, &old);
    assert_eq!(world.bring_back([1; 3]), Verdict::Stuck);
    assert!(matches!(world.nodes[&1].check_recoverable(), Err(NodeError::LostAlone)));
}

#[test]
fn message_from_another_cluster_incarnation_does_not_mark_the_member_lost() {
    let mut world = World::faulty(3, Planted::Nothing);
    world.crash(1);
    let mut mark = world.down[&1].mark().clone();
    mark.incarnation.0 = 1;
    let mut node = MetaNode::new(config(1, 9), store(world.down[&1].durable().clone(), &mark)).unwrap();
    let [mut foreign, ..] = envelope::samples();
    foreign
        .progress
        .raise(1, crate::log::mark::Reached { term: 99, commit: 99 });
    let stepped = node.step(&foreign.encode().unwrap());
    assert!(matches!(stepped, Err(StepError::Contradiction(_))) && !node.is_lost());
}

/// The limit that the guide states. Members 2 and 3 are exactly as if member 1 had failed before the write.
#[test]
fn log_rollback_goes_undetected_if_no_running_member_saw_the_lost_entries() {
    let mut world = World::faulty(3, Planted::Nothing);
    world.write_all(2..4);
    world.crash(3);
    let old = world.nodes[&2].log().clone();
    world.write(VALUE);
    world.damage(2, Fault::DirectoryReverted, &old);
    world.crash(1);
    assert_eq!(world.bring_back([2, 3, 1]), Verdict::EntryLost);
}

#[test]
fn reads_see_all_acknowledged_writes_while_one_member_loses_its_log_tail_on_crashes() {
    for seed in 1..=cairn_testkit::seeds(6, 50) {
        storm(seed, Some(|log| truncated(log, 3)));
    }
}
