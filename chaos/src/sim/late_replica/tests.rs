use std::time::Duration;

use cairn_proto::disk::DeviceBlock;
use cairn_proto::planted::Planted;

use super::*;
use crate::checker::history::Violation;
use crate::sim::disk::DiskErrors;
use crate::sim::ending::Goal;
use crate::sim::guest::Plan;
use crate::sim::nemesis::FaultKind;
use crate::sim::network::NetworkOptions;
use crate::sim::options::{Ending, Options};
use crate::sim::process::Process;
use crate::sim::swarm::Scenario;
use crate::sim::trace::{Keep, Trace};

/// Returns a cluster with one spare node, in which a volume was written without faults and then released.
pub(in crate::sim) fn written_cluster(replicas: u8, planted: Planted) -> Result<World, Violation> {
    written_cluster_with(replicas, planted, |_| {})
}

pub(in crate::sim) fn written_cluster_with(
    replicas: u8,
    planted: Planted,
    adjust: impl Fn(&mut Options),
) -> Result<World, Violation> {
    let mut options = Options {
        metas: 1,
        nodes: replicas + 1,
        clients: 1,
        faulty: Duration::from_secs(2),
        rebuild_after: Duration::from_secs(6),
        ending: Ending::Released,
        network: NetworkOptions::calm(Duration::from_micros(100)),
        planted,
        ..Options::new(1, &Scenario::Calm.with(&[]))
    };
    options.volumes.truncate(1);
    options.set_copies(replicas);
    adjust(&mut options);
    options.faults.weights = FaultKind::ALL.map(|_| 0);
    let mut world = World::new(options, Trace::new(Keep::Hash));
    world.set_up()?;
    world.load()?;
    world.heal()?;
    // `heal` schedules a start of every process, which would undo an early kill.
    world.pass(Duration::from_secs(1))?;
    world.complete()?;
    world.end_sessions()?;
    world.reach(Goal::Settled)?;
    Ok(world)
}

/// Flips a bit in each block of `group` on the device of `node`.
pub(in crate::sim) fn corrupt(world: &mut World, node: u8, group: GroupId) {
    let node = usize::from(node);
    for at in (0..world.disks[node].device.geometry().blocks).map(DeviceBlock) {
        let content = content_of(world.disks[node].device.peek(at));
        if let Some(content) = content.filter(|content| world.group_at(0, content.block) == group) {
            world.disks[node].harmed.push(content);
            world.disks[node].device.flip_bit(at, 0);
        }
    }
}

/// Tests that a replaced device can still repair lost blocks. One member goes down, all other replicas are corrupted,
/// and a spare replaces the member. Then the members lose power twice. The replaced device returns `head_start` before
/// the others, and the whole volume is read.
fn return_after_power_cuts(replicas: u8, head_start: Duration, planted: Planted) -> Result<(), Violation> {
    let mut world = written_cluster(replicas, planted)?;
    let group = world.group_at(0, world.options.volumes[0].regions[0].0);
    let mut members = world.in_sync_nodes(group).unwrap();
    let replaced = members.pop().unwrap();
    world.kill(Process::Node(replaced), true);
    members.into_iter().for_each(|node| corrupt(&mut world, node, group));
    world.pass(Duration::from_secs(120))?;
    let members = world.in_sync_nodes(group).unwrap();
    assert!(
        members.len() == usize::from(replicas) && !members.contains(&replaced),
        "{members:?}"
    );

    // The first restart writes a checkpoint, so the second one finds no loss marker in the log.
    for &node in &members {
        world.kill(Process::Node(node), true);
        world.start(Process::Node(node))?;
    }
    world.pass(Duration::from_secs(30))?;
    members.iter().for_each(|node| world.kill(Process::Node(*node), true));
    world.kill(Process::Meta(0), true);
    world.start(Process::Meta(0))?;
    world.start(Process::Node(replaced))?;
    world.pass(head_start)?;
    members.iter().try_for_each(|node| world.start(Process::Node(*node)))?;
    world.pass(Duration::from_secs(120))?;
    world.read_everything()?;
    world.come_to_rest()?;
    world
        .history
        .check(&|_, block| world.group_at(0, block).index.0)
        .map(drop)
}

#[test]
fn a_replaced_device_repairs_lost_blocks_after_the_cluster_has_lost_power() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    for (replicas, head_start_s) in [(2, 0), (2, 60), (3, 0), (3, 60)] {
        let result = return_after_power_cuts(replicas, Duration::from_secs(head_start_s), Planted::Nothing);
        assert!(
            result.is_ok(),
            "{replicas} replicas, {head_start_s} s ahead: {result:?}"
        );
    }
}

#[test]
fn reads_fail_only_until_the_replaced_device_returns() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    let mut world = written_cluster(2, Planted::Nothing)?;
    let group = world.group_at(0, world.options.volumes[0].regions[0].0);
    let [corrupting, replaced] = world.in_sync_nodes(group).unwrap().try_into().unwrap();
    // The checker allows corruption only on the node that `victim` derives from the seed, so find a seed that selects
    // this node.
    world.options.rot = true;
    while world.victim() != corrupting {
        world.options.seed += 1;
    }
    world.pass(Duration::from_secs(1))?;
    world.kill(Process::Node(replaced), true);
    corrupt(&mut world, corrupting, group);
    world.pass(Duration::from_secs(120))?;
    // Read by hand, because `read_everything` would wait for the node that is down.
    let session = world.open(0, 0)?;
    world.collect_network();
    world.pass(Duration::from_secs(10))?;
    let (first, count) = world.options.volumes[0].regions[0];
    for block in first..first + count.min(64) {
        world.submit(session, Plan::read(block, 1))?;
        world.collect_network();
    }
    world.pass(Duration::from_secs(30))?;
    let errors = std::mem::take(&mut world.errors);
    assert!(
        errors.contains_key("DamagedUntilReturn") && !errors.contains_key("Damaged"),
        "{errors:?}"
    );

    world.start(Process::Node(replaced))?;
    world.pass(Duration::from_secs(120))?;
    world.read_everything()?;
    assert!(world.errors.is_empty(), "{:?}", world.errors);
    world
        .history
        .check(&|_, block| world.group_at(0, block).index.0)
        .map(drop)
}

#[test]
#[cfg(feature = "canary")]
fn planted_bug_that_forgets_block_loss_is_detected_as_an_unexplained_error() {
    let result = return_after_power_cuts(2, Duration::ZERO, Planted::LossForgotten);
    let promise = result.err().map(|broken| broken.promise);
    assert_eq!(promise, Some("no error without a cause"));
}

/// What makes the intact replica of a group unreachable, and what else happens until it is reachable again.
#[derive(Clone, Copy, Debug)]
struct Unreachable {
    replicas: u8,
    /// Whether the holder may eject one of two replicas. Meta then replaces a stale member, and does not move one.
    allow_single_replica: bool,
    /// Whether the guest reads before the rebuild, so that the damage is known and the wait is older.
    reads_early: bool,
    /// Whether the leader restarts during the partition, and so forgets all reports.
    restarts_leader: bool,
}

/// Cuts an export off from the only intact replica of a group, for much longer than `rebuild-after`. The group must be
/// rebuilt meanwhile. The guest's reads must wait, and return the right data when the partition heals.
fn read_while_intact_replica_is_unreachable(case: Unreachable, planted: Planted) -> Result<(), Violation> {
    let mut world = written_cluster_with(case.replicas, planted, |options| {
        options.volumes[0].allow_single_replica = case.allow_single_replica;
    })?;
    let (first, count) = world.options.volumes[0].regions[0];
    let group = world.group_at(0, first);
    let mut members = world.in_sync_nodes(group).unwrap();
    let intact = members.pop().unwrap();
    let session = world.open(0, 0)?;
    world.collect_network();
    world.pass(Duration::from_secs(10))?;
    let now = world.now();
    world.net.block(now, Process::Client(0), Process::Node(intact), true);
    members.into_iter().for_each(|node| corrupt(&mut world, node, group));
    let read = |world: &mut World| {
        for block in first..first + count.min(16) {
            world.submit(session, Plan::read(block, 1))?;
            world.collect_network();
        }
        world.pass(Duration::from_secs(60))
    };
    if case.reads_early {
        read(&mut world)?;
    }
    world.pass(Duration::from_secs(60))?;
    if case.restarts_leader {
        world.kill(Process::Meta(0), true);
        world.start(Process::Meta(0))?;
    }
    read(&mut world)?;

    let members = world.in_sync_nodes(group).unwrap();
    assert!(
        members.len() == usize::from(case.replicas) && !members.contains(&intact),
        "{case:?}: {members:?}"
    );
    let problems = world.leader_status().unwrap().1.problems;
    assert!(
        problems.iter().any(|it| it.message.contains("the only good copy")),
        "{case:?}: {problems:?}"
    );

    let now = world.now();
    world.net.heal(now);
    world.collect_network();
    world.pass(Duration::from_secs(60))?;
    world.read_everything()?;
    assert!(world.errors.is_empty(), "{case:?}: {:?}", world.errors);
    world.come_to_rest()?;
    world
        .history
        .check(&|_, block| world.group_at(0, block).index.0)
        .map(drop)
}

#[test]
fn reads_wait_for_an_intact_replica_that_is_up_but_unreachable() {
    for (replicas, allow_single_replica) in [(2, false), (2, true), (3, false)] {
        for (reads_early, restarts_leader) in [(false, false), (true, false), (true, true)] {
            let case = Unreachable {
                replicas,
                allow_single_replica,
                reads_early,
                restarts_leader,
            };
            // Unnoticed damage on two of three replicas takes two faulty disks, and nobody knows to keep the third.
            if replicas == 3 && !reads_early {
                continue;
            }
            let result = read_while_intact_replica_is_unreachable(case, Planted::Nothing);
            assert!(result.is_ok(), "{case:?}: {result:?}");
        }
    }
}

#[test]
#[cfg(feature = "canary")]
fn planted_bug_that_gives_up_on_an_unreachable_replica_is_detected_as_an_unexplained_error() {
    let case = Unreachable {
        replicas: 2,
        allow_single_replica: false,
        reads_early: false,
        restarts_leader: false,
    };
    let result = read_while_intact_replica_is_unreachable(case, Planted::UnreachableNotAwaited);
    let promise = result.err().map(|broken| broken.promise);
    assert_eq!(promise, Some("no error without a cause"));
}

/// The only intact replica is on a device that was ejected, and returns too full to catch up (rule FD18).
#[test]
fn reads_use_an_intact_replica_on_a_full_device_before_and_after_a_spare_replaces_it() -> Result<(), Violation> {
    const UNWRITTEN_BLOCK: u64 = 1000;
    let mut world = written_cluster_with(3, Planted::Nothing, |options| {
        options.rebuild_after = Duration::from_secs(60);
    })?;
    let (first, count) = world.options.volumes[0].regions[0];
    let group = world.group_at(0, first);
    let mut members = world.in_sync_nodes(group).unwrap();
    let intact = members.pop().unwrap();
    let session = world.open(0, 0)?;
    let run = |world: &mut World, plan: Plan, seconds: u64| {
        world.submit(session, plan)?;
        world.collect_network();
        world.pass(Duration::from_secs(seconds))?;
        Ok::<_, Violation>(world.sessions[session].guest.in_flight.is_empty())
    };
    world.collect_network();
    world.pass(Duration::from_secs(10))?;
    world.kill(Process::Node(intact), true);
    world.pass(Duration::from_secs(20))?;
    members.into_iter().for_each(|node| corrupt(&mut world, node, group));
    assert!(run(&mut world, Plan::write(UNWRITTEN_BLOCK, 1), 1)?);
    assert!(!run(&mut world, Plan::read(first, count.min(16)), 5)?, "the read waits");

    world.fill(intact, true);
    world.pass(Duration::from_secs(200))?;
    assert!(run(&mut world, Plan::read(first, count.min(16)), 1)?);
    let members = world.in_sync_nodes(group).unwrap();
    assert!(members.len() == 3 && !members.contains(&intact), "{members:?}");

    world.fill(intact, false);
    world.pass(Duration::from_secs(120))?;
    world.read_everything()?;
    assert!(world.errors.is_empty(), "{:?}", world.errors);
    world.come_to_rest()?;
    world
        .history
        .check(&|_, block| world.group_at(0, block).index.0)
        .map(drop)
}

/// The only intact replica is on a device that fails a write, and that its node reopens later (rule FD20).
fn read_while_intact_replica_has_failed(planted: Planted) -> Result<(), Violation> {
    const UNWRITTEN_BLOCK: u64 = 1000;
    for allow_single_replica in [false, true] {
        let mut world = written_cluster_with(2, planted, |options| {
            options.rebuild_after = Duration::from_secs(600);
            options.volumes[0].allow_single_replica = allow_single_replica;
        })?;
        let (first, count) = world.options.volumes[0].regions[0];
        let group = world.group_at(0, first);
        let [corrupting, intact] = world.in_sync_nodes(group).unwrap().try_into().unwrap();
        let session = world.open(0, 0)?;
        let run = |world: &mut World, plan: Plan| {
            world.submit(session, plan)?;
            world.collect_network();
            world.pass(Duration::from_secs(60))?;
            Ok::<_, Violation>(world.sessions[session].guest.in_flight.is_empty())
        };
        world.collect_network();
        world.pass(Duration::from_secs(10))?;
        corrupt(&mut world, corrupting, group);
        world.disks[usize::from(intact)].set_errors(DiskErrors { reads: 0, writes: 1000 });
        assert!(run(&mut world, Plan::write(UNWRITTEN_BLOCK, 1))?);
        let members = world.in_sync_nodes(group).unwrap();
        assert!(members.len() == 2 && !members.contains(&intact), "{members:?}");
        assert!(!run(&mut world, Plan::read(first, count.min(16)))?, "the read waits");

        world.mend(intact);
        world.pass(Duration::from_secs(120))?;
        world.read_everything()?;
        assert!(world.errors.is_empty(), "{:?}", world.errors);
        world.history.check(&|_, block| world.group_at(0, block).index.0)?;
    }
    Ok(())
}

#[test]
fn reads_wait_for_an_intact_replica_on_a_failed_device_that_a_spare_has_replaced() -> Result<(), Violation> {
    read_while_intact_replica_has_failed(Planted::Nothing)
}

#[test]
#[cfg(feature = "canary")]
fn planted_bug_that_gives_up_on_a_failed_device_is_detected_as_an_unexplained_error() {
    let result = read_while_intact_replica_has_failed(Planted::FailedNotAwaited);
    assert_eq!(
        result.err().map(|broken| broken.promise),
        Some("no error without a cause")
    );
}
