//! Who is asked for a read.

use std::time::Duration;

use super::stories::{attached, range};
use super::usual;
use super::world::World;
use crate::message::Message;
use crate::replication::limits::{TRIAL_INTERVAL, TRIAL_READS_MIN};
use crate::replication::{Operation, Pace, ReplicationLimits};

const STRIPE: u32 = 256;

pub(super) fn settled() -> World {
    let mut world = attached(usual());
    while world.deliver_any() {}
    world
}

/// Reads that, and gives the one device that was asked.
fn reader(world: &mut World, start: u32, count: u32, takes: Duration) -> usize {
    assert!(world.submit(0, range(start, count), false));
    let asked = world.addressed(0);
    world.pass(takes);
    while world.deliver_any() {}
    assert!(world.is_idle(0));
    assert_eq!(asked.len(), 1, "one member is asked first");
    asked[0]
}

#[test]
fn large_reads_are_spread_over_members_with_stable_offset_affinity() {
    let mut world = settled();
    let takes = Duration::from_micros(100);
    let pass =
        |world: &mut World, count| -> Vec<usize> { (0..9).map(|i| reader(world, i * STRIPE, count, takes)).collect() };
    let first = pass(&mut world, STRIPE);
    assert_eq!(first[..3], first[3..6]);
    assert!((0..3).all(|d| first[..3].contains(&d)), "{first:?}");
    assert_eq!(pass(&mut world, STRIPE), first);
    assert_eq!(pass(&mut world, 32), first, "by place, whatever the length");
}

#[test]
fn slow_member_gets_no_large_reads() {
    let mut world = settled();
    let usual = reader(&mut world, 0, STRIPE, Duration::from_micros(100));
    for _ in 0..40 {
        let takes = |d| Duration::from_micros(if d == usual { 250 } else { 100 });
        for stripe in 0..3 {
            assert!(world.submit(0, range(stripe * STRIPE, STRIPE), false));
            let asked = world.addressed(0)[0];
            world.pass(takes(asked));
            while world.deliver_any() {}
        }
    }
    assert_ne!(reader(&mut world, 0, STRIPE, Duration::from_micros(100)), usual);
}

fn begin_read(world: &mut World, start: u32, count: u32) {
    let range = range(start, count);
    world.submit_unseen(0, range, Operation::Read { range });
}

/// Returns the number of reads that are on their way to each device.
pub(super) fn reads_sent(world: &World) -> [usize; 3] {
    [0, 1, 2].map(|d| {
        let sent = world.holders[0].links[d].to_device.iter();
        sent.filter(|(_, message)| matches!(message, Message::Read(_))).count()
    })
}

/// Runs `reads` reads of `count` blocks, one at a time, while each device responds after its time in `micros`. Returns
/// the number of reads that each device has received.
fn timed_reads(world: &mut World, reads: u32, count: u32, micros: [u64; 3]) -> [usize; 3] {
    let mut received = [0; 3];
    let mut devices = [0, 1, 2];
    devices.sort_by_key(|d| micros[*d]);
    for read in 0..reads {
        begin_read(world, read % 3 * STRIPE, count);
        let began = world.now;
        for d in devices {
            world.pass((began + Duration::from_micros(micros[d])).saturating_since(world.now));
            received[d] += reads_sent(world)[d];
            while world.deliver_to(0, d) || world.deliver_back(0, d) {}
        }
        while world.deliver_any() {}
        assert!(world.is_idle(0));
    }
    received
}

#[test]
fn member_regains_its_share_of_reads_after_a_stall() {
    for (count, micros, share) in [(1, [100, 600, 600], 60), (32, [500, 600, 600], 20)] {
        let mut world = settled();
        timed_reads(&mut world, 9, count, micros);
        timed_reads(&mut world, 3, count, [50_000, 600, 600]);
        world.pass(TRIAL_INTERVAL);
        timed_reads(&mut world, TRIAL_READS_MIN + 1, count, micros);
        assert_eq!(timed_reads(&mut world, 60, count, micros)[0], share, "{count} blocks");
    }
}

#[test]
fn a_burst_of_small_reads_is_spread_over_equal_members_but_stays_with_a_much_faster_one() {
    for (micros, expected) in [([200; 3], [10; 3]), ([100, 600, 600], [30, 0, 0])] {
        let mut world = settled();
        timed_reads(&mut world, 3, 1, micros);
        (0..30).for_each(|block| begin_read(&mut world, block, 1));
        assert_eq!(reads_sent(&world), expected);
    }
}

#[test]
fn infrequent_reads_cause_few_latency_probes() {
    let mut world = settled();
    timed_reads(&mut world, 3, 1, [100, 600, 600]);
    let mut trials = 0;
    for _ in 0..2 * TRIAL_READS_MIN {
        world.pass(TRIAL_INTERVAL);
        trials += timed_reads(&mut world, 1, 1, [100, 600, 600])[1];
    }
    assert_eq!(trials, 2);
}

#[test]
fn frozen_member_gets_one_probe_and_delays_no_read() {
    let mut world = settled();
    timed_reads(&mut world, 3, 1, [100, 600, 600]);
    world.frozen = Some(2);
    for _ in 0..10 * TRIAL_READS_MIN {
        world.pass(TRIAL_INTERVAL / 32);
        begin_read(&mut world, 0, 1);
        while world.deliver_any() {}
        assert!(world.is_idle(0));
    }
    assert_eq!(reads_sent(&world)[2], 1);
}

/// A member is away for a moment, in which these blocks are written.
fn misses(world: &mut World, d: usize, blocks: &[u32]) {
    world.disconnect(0, d);
    for block in blocks {
        world.submit(0, range(*block, 1), true);
        world.run_until("written", |world| world.is_idle(0));
    }
    while world.deliver_any() {}
    world.connect(0, d);
    while world.deliver_any() {}
}

/// Members 1 and 2 lack different blocks, which are not copied for now, and 0 is gone.
fn none_with_all() -> World {
    let mut world = settled();
    world.submit(0, range(0, 8), true);
    world.run_until("written", |world| world.is_idle(0));
    world.pace(0, Pace::Paused);
    misses(&mut world, 2, &[1, 2, 6]);
    misses(&mut world, 1, &[0, 4]);
    world.crash(0);
    world
}

#[test]
fn blocks_that_no_single_member_holds_are_read_from_several() {
    let mut world = none_with_all();
    for _ in 0..8 {
        world.submit(0, range(0, 8), false);
        let began = world.now;
        world.run_until("read", |world| world.is_idle(0));
        assert!(world.now.saturating_since(began) < Duration::from_millis(100));
    }
    assert_eq!(world.arrived.get("Copy"), None, "no replica had to come first");
    world.history.check().unwrap();
}

#[test]
fn read_that_all_overflowed_maps_list_waits_neither_for_paused_nor_for_failed_copies() {
    for has_failed_copy in [false, true] {
        let mut world = attached(ReplicationLimits {
            dirty_runs_max: 1,
            ..usual()
        });
        world.pace(0, Pace::Paused);
        misses(&mut world, 0, &[0, 2]);
        if has_failed_copy {
            world.pace(0, Pace::Unlimited);
            world.pace(0, Pace::Paused);
            let source = world.addressed(0)[0];
            misses(&mut world, source, &[]);
        }
        misses(&mut world, 1, &[4, 6]);
        misses(&mut world, 2, &[8, 10]);
        world.read(0, range(20, 1));
        while world.deliver_any() {}
        assert!(world.is_idle(0), "a copy has failed: {has_failed_copy}");
    }
}

#[test]
fn range_that_no_member_can_list_is_reported_as_allocated() {
    let mut world = none_with_all();
    world.ask_status(0, range(0, 16));
    world.run_until("answered", |world| world.is_idle(0));
    assert_eq!(world.last_status, [(8, true), (8, false)]);
    assert_eq!(world.arrived.get("Copy"), None);
}

#[test]
fn read_waits_until_the_only_member_with_a_good_block_returns() {
    let mut world = none_with_all();
    world.rot(1, 2);
    while !world.results.contains_key("read") {
        world.submit(0, range(0, 8), false);
        for _ in 0..3 {
            while world.deliver_any() {}
            world.pass(Duration::from_millis(100));
        }
        assert!(!world.results.contains_key("read"), "only member 0 can read block 2");
        world.restart(0);
        world.connect(0, 0);
        world.run_until("ended", |world| world.is_idle(0));
    }
    world.history.check().unwrap();
}
