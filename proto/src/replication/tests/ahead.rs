//! A read ahead never waits for long, because writes wait for it (rule 67).

use super::stories::{attached, range};
use super::usual;
use super::world::World;
use crate::replication::Operation;

fn read_ahead(world: &mut World, h: usize) {
    world.results.clear();
    let range = range(0, 4);
    world.submit_unseen(h, range, Operation::ReadAhead { range });
}

fn outcome(world: &World) -> Vec<&'static str> {
    world.results.keys().copied().collect()
}

#[test]
fn read_ahead_reads_from_responsive_members() {
    let mut world = attached(usual());
    read_ahead(&mut world, 0);
    while world.deliver_any() {}
    assert_eq!(outcome(&world), ["read"]);
}

#[test]
fn read_ahead_is_skipped_immediately_while_group_is_not_serving() {
    let mut world = attached(usual());
    let h = world.attach();
    read_ahead(&mut world, h);
    assert_eq!(outcome(&world), ["skipped"]);
}

#[test]
fn read_ahead_is_skipped_when_all_members_are_disconnected() {
    let mut world = attached(usual());
    read_ahead(&mut world, 0);
    (0..3).for_each(|d| world.disconnect(0, d));
    assert_eq!(outcome(&world), ["skipped"]);
}

#[test]
fn read_ahead_is_skipped_when_all_members_are_unresponsive() {
    let mut world = attached(usual());
    while world.deliver_any() {}
    read_ahead(&mut world, 0);
    for _ in 0..20 {
        world.pass(usual().hedge_max / 21);
    }
    assert!(!world.is_idle(0), "they may only be slow");
    for _ in 0..3 {
        world.pass(usual().hedge_max);
    }
    assert_eq!(outcome(&world), ["skipped"]);
}
