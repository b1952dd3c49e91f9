//! Who is asked for a read.

use std::time::Duration;

use super::stories::{attached, range};
use super::usual;
use super::world::World;
use crate::replication::Pace;

const STRIPE: u32 = 256;

fn settled() -> World {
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
fn long_reads_are_spread_over_all_members_and_each_place_stays_with_one() {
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
fn a_slow_member_is_not_asked_for_long_reads() {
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
fn of_what_is_listed_by_nobody_it_is_said_that_it_holds_data() {
    let mut world = none_with_all();
    world.ask_status(0, range(0, 16));
    world.run_until("answered", |world| world.is_idle(0));
    assert_eq!(world.last_status, [(8, true), (8, false)]);
    assert_eq!(world.arrived.get("Copy"), None);
}

#[test]
fn what_one_of_several_can_not_read_is_waited_for_and_what_it_gets_meanwhile_is_asked_of_it() {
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
