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
fn members_that_answer_are_read() {
    let mut world = attached(usual());
    read_ahead(&mut world, 0);
    while world.deliver_any() {}
    assert_eq!(outcome(&world), ["read"]);
}

#[test]
fn a_group_that_is_not_served_skips_it_at_once() {
    let mut world = attached(usual());
    let h = world.attach();
    read_ahead(&mut world, h);
    assert_eq!(outcome(&world), ["skipped"]);
}

#[test]
fn it_is_skipped_when_all_members_are_gone() {
    let mut world = attached(usual());
    read_ahead(&mut world, 0);
    (0..3).for_each(|d| world.disconnect(0, d));
    assert_eq!(outcome(&world), ["skipped"]);
}

#[test]
fn it_is_skipped_when_all_members_stay_silent() {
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
