//! Slowness alone causes little extra work (rules OL1 to OL4).

use std::collections::BTreeSet;
use std::time::Duration;

use super::readers::{reads_sent, settled};
use super::replacement::exchange;
use super::stories::{attached, range};
use super::usual;
use super::world::{Faults, World};
use crate::planted::{BUILT_IN, Planted};
use crate::replication::limits::STALL_MIN;
use crate::replication::{Operation, ReplicationLimits};

/// Steps of time that are too short to look like a pause of the holder.
const STEP: Duration = Duration::from_millis(5);
/// The response time of all members under overload. It is above `hedge_max`.
const OVERLOADED: Duration = Duration::from_millis(500);
const STRIPE: u32 = 256;

fn wait(world: &mut World, span: Duration) {
    let end = world.now + span;
    while world.now < end {
        world.pass(STEP.min(span));
    }
}

/// Reads `rounds` times three stripes at once, while each member that is not frozen responds after `takes`. Returns the
/// number of requests that each member has received.
fn read_stripes(world: &mut World, rounds: usize, takes: Duration) -> [usize; 3] {
    let mut received = [0; 3];
    let before = reads_sent(world);
    for _ in 0..rounds {
        (0..3).for_each(|stripe| world.read(0, range(stripe * STRIPE, STRIPE)));
        while !world.is_idle(0) {
            wait(world, takes);
            for (d, sent) in reads_sent(world).into_iter().enumerate() {
                received[d] = if world.frozen == Some(d) {
                    sent - before[d]
                } else {
                    received[d] + sent
                };
            }
            while world.deliver_any() {}
        }
    }
    received
}

#[test]
fn reads_are_not_hedged_while_all_members_are_equally_slow() {
    let requests = |planted| {
        let mut world = attached(ReplicationLimits { planted, ..usual() });
        read_stripes(&mut world, 2, STEP);
        read_stripes(&mut world, 4, OVERLOADED);
        read_stripes(&mut world, 10, OVERLOADED).iter().sum::<usize>()
    };
    assert_eq!(requests(Planted::Nothing), 30);
    assert_eq!(requests(Planted::HedgesUnlimited), if BUILT_IN { 90 } else { 30 });
}

#[test]
fn reads_leave_a_frozen_member_within_100_ms_although_the_budget_is_empty() {
    let mut world = settled();
    read_stripes(&mut world, 2, STEP);
    world.frozen = Some(0);
    let began = world.now;
    (0..30).for_each(|stripe| world.read(0, range(stripe * STRIPE, STRIPE)));
    assert_eq!(reads_sent(&world)[0], 10, "the budget pays for two");
    world.run_until("read", |world| world.is_idle(0));
    assert!(world.now.saturating_since(began) < Duration::from_millis(100));
}

#[test]
fn first_read_of_an_attachment_leaves_a_frozen_member_within_100_ms() {
    let mut world = attached(usual());
    let began = world.now;
    world.read(0, range(0, 1));
    world.frozen = reads_sent(&world).iter().position(|sent| *sent > 0);
    assert!(world.frozen.is_some());
    world.run_until("read", |world| world.is_idle(0));
    assert!(world.now.saturating_since(began) < Duration::from_millis(100));
}

#[test]
fn reads_leave_the_queue_of_a_member_that_has_become_slow_within_100_ms() {
    let mut world = settled();
    read_stripes(&mut world, 20, Duration::from_micros(100));
    world.frozen = Some(0);
    let began = world.now;
    (0..32).for_each(|stripe| world.read(0, range(3 * (stripe % 8) * STRIPE + stripe / 8 * 32, 32)));
    assert_eq!(reads_sent(&world), [32, 0, 0]);
    let mut responds_at = began;
    while !world.is_idle(0) {
        world.pass(Duration::from_micros(100));
        while world.deliver_any() {}
        if world.now >= responds_at + Duration::from_millis(30) {
            (responds_at, world.frozen) = (world.now, None);
            world.deliver_to(0, 0);
            world.frozen = Some(0);
        }
    }
    assert!(world.now.saturating_since(began) < Duration::from_millis(100));
}

#[test]
fn block_status_of_a_short_range_leaves_a_frozen_member_within_100_ms() {
    let mut waits = Vec::new();
    for frozen in 0..3 {
        let mut world = settled();
        read_stripes(&mut world, 20, Duration::from_micros(100));
        let began = world.now;
        world.frozen = Some(frozen);
        world.ask_status(0, range(0, 3));
        world.run_until("block status", |world| world.is_idle(0));
        waits.push(world.now.saturating_since(began));
    }
    let longest = waits.into_iter().max().unwrap();
    assert!(
        (STALL_MIN..Duration::from_millis(100)).contains(&longest),
        "{longest:?}"
    );
}

#[test]
fn read_leaves_an_erratic_member_within_100_ms_although_long_delays_are_usual_for_it() {
    const FAST: Duration = Duration::from_micros(100);
    let mut world = settled();
    read_stripes(&mut world, 20, FAST);
    let mut reads_of_paused_member = 0;
    // The member pauses for longer each time, after varying numbers of quick responses.
    for round in 0..40 {
        let began = world.now;
        world.frozen = Some(0);
        world.read(0, range(0, STRIPE));
        reads_of_paused_member += reads_sent(&world)[0];
        world.run_until("read", |world| world.is_idle(0));
        let took = world.now.saturating_since(began);
        assert!(took < Duration::from_millis(100), "round {round}: {took:?}");
        wait(&mut world, Duration::from_millis(20 * round));
        world.frozen = None;
        while world.deliver_any() {}
        read_stripes(&mut world, 10 * round as usize, FAST);
    }
    assert!(reads_of_paused_member > 5, "{reads_of_paused_member}");
}

#[test]
fn frozen_member_gets_no_new_reads_and_causes_no_hedges_during_an_overload() {
    let mut world = settled();
    read_stripes(&mut world, 2, STEP);
    world.frozen = Some(0);
    read_stripes(&mut world, 10, OVERLOADED);
    let [frozen, others @ ..] = read_stripes(&mut world, 10, OVERLOADED);
    assert!(frozen <= 1, "{frozen} reads beyond a trial");
    assert!(others.iter().sum::<usize>() <= 31, "{others:?}");
}

#[test]
fn stripes_of_a_missing_member_are_shared_by_the_others() {
    let mut world = settled();
    world.disconnect(0, 0);
    (0..30).for_each(|stripe| world.read(0, range(stripe * STRIPE, STRIPE)));
    assert_eq!(reads_sent(&world), [0, 15, 15]);
}

#[test]
fn saturated_members_take_turns_with_small_reads() {
    let members_asked = |planted| {
        let mut world = attached(ReplicationLimits { planted, ..usual() });
        read_stripes(&mut world, 3, OVERLOADED);
        let mut asked = BTreeSet::new();
        for _ in 0..3 {
            world.read(0, range(0, 1));
            asked.extend(world.addressed(0).into_iter().filter(|d| reads_sent(&world)[*d] > 0));
            wait(&mut world, STEP);
            while world.deliver_any() {}
        }
        asked.len()
    };
    assert_eq!(members_asked(Planted::Nothing), 3);
    assert_eq!(members_asked(Planted::SaturatedMembersRanked) < 3, BUILT_IN);
}

#[test]
fn read_ahead_of_the_only_member_is_not_given_up_during_an_overload() {
    let mut world = settled();
    (1..3).for_each(|d| world.disconnect(0, d));
    let range = range(0, 64);
    let read_ahead = |world: &mut World| {
        world.results.clear();
        world.submit_unseen(0, range, Operation::ReadAhead { range });
        wait(world, OVERLOADED);
        while world.deliver_any() {}
        Vec::from_iter(world.results.keys().copied())
    };
    assert_eq!(read_ahead(&mut world), ["skipped"], "the member may have stalled");
    // The second one teaches the holder that such a silence is normal now.
    read_ahead(&mut world);
    assert_eq!(read_ahead(&mut world), ["read"]);
}

/// Returns a cluster in which device 0 has the only replica of 32 blocks. Each copy has one block.
fn with_one_replica(planted: Planted, replicas_wanted: u8) -> World {
    let limits = ReplicationLimits {
        planted,
        copy_blocks: 1,
        copies_in_flight: 1,
        ..usual()
    };
    let mut world = World::new(1, Faults::default(), limits);
    world.copies = replicas_wanted;
    world.meta.quorums.allow_single_replica = true;
    for config in &mut world.meta.configs {
        config.in_sync.truncate(1);
    }
    world.attach();
    world.connect(0, 0);
    for block in 0..32 {
        // Separate blocks are copied without a scan for holes.
        world.submit(0, range(2 * block, 1), true);
        world.run_slowly_until("written", Duration::from_micros(100), |world| world.is_idle(0));
    }
    world
}

#[test]
fn late_read_for_a_copy_is_used_if_its_source_has_served_other_reads() {
    let is_used = |planted| {
        let mut world = with_one_replica(planted, 1);
        exchange(&mut world, 0, 0);
        world.run_until("a copy is read", |world| {
            reads_sent(world)[0] == 1 && !world.devices[2].blocks.is_empty()
        });
        while world.deliver_to(0, 0) {}
        let late = world.hold_answers(0, 0);
        for _ in 0..8 {
            world.read(0, range(0, 1));
            wait(&mut world, usual().source_timeout / 4);
            while world.deliver_any() {}
        }
        let copied = world.devices[2].blocks.len();
        world.give_answers(0, 0, late);
        while world.deliver_to(0, 2) {}
        world.devices[2].blocks.len() > copied
    };
    assert!(is_used(Planted::Nothing));
    assert_eq!(is_used(Planted::TimeoutByAge), !BUILT_IN);
}

/// Moves a replica of two to device 2, while a guest writes. Device 0 shares a host with device 2, and responds only
/// after 300 ms while copies arrive there. Returns whether device 0 was ejected.
fn move_ejects_busy_neighbour(planted: Planted) -> bool {
    let limits = ReplicationLimits {
        planted,
        copy_blocks: 1,
        copies_in_flight: 1,
        slow_needed_min: usual().slow_min,
        eject_after: Duration::from_secs(5),
        healthy_after: Duration::from_millis(600),
        ..usual()
    };
    let mut world = World::new(1, Faults::default(), limits);
    world.copies = 2;
    world.meta.quorums.allow_single_replica = true;
    for config in &mut world.meta.configs {
        config.in_sync.truncate(2);
    }
    world.attach();
    (0..2).for_each(|d| world.connect(0, d));
    for block in 0..64 {
        world.submit(0, range(2 * block, 1), true);
        world.run_slowly_until("written", Duration::from_micros(100), |world| world.is_idle(0));
    }
    exchange(&mut world, 0, 1);
    let (neighbour, target) = (world.devices[0].id, world.devices[2].id);
    let deadline = world.now + Duration::from_secs(600);
    while !world.meta.configs[0].in_sync.contains(&target) {
        assert!(world.now < deadline, "the move does not end");
        let copies = world.arrived.get("Copy").copied();
        world.submit(0, range(200, 1), true);
        world.deliver_meta(0);
        for d in [1, 1, 2, 2] {
            world.deliver_to(0, d);
            world.deliver_back(0, d);
        }
        let is_copying = world.arrived.get("Copy").copied() != copies;
        wait(&mut world, if is_copying { Duration::from_millis(300) } else { STEP });
        while world.deliver_to(0, 0) || world.deliver_back(0, 0) {}
        if !world.meta.configs[0].in_sync.contains(&neighbour) {
            return true;
        }
    }
    false
}

#[test]
fn move_pauses_instead_of_getting_a_slow_member_ejected() {
    assert!(!move_ejects_busy_neighbour(Planted::Nothing));
    assert_eq!(move_ejects_busy_neighbour(Planted::CopiesIgnoreSlowMember), BUILT_IN);
}
