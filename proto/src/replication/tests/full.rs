//! Stories of members that have no room left.

use std::time::Duration;

use super::stories::{attached, is_served, range};
use super::world::{Faults, World};
use super::{ReplicationLimits, tiny, usual};
use crate::replication::{MemberRole, MemberStatus, Move, Notice};

/// Member 1 is full, and lacks the `count` blocks that were written since.
fn one_full(limits: ReplicationLimits, before: u32, count: u32) -> World {
    let mut world = attached(limits);
    for block in count..count + before {
        world.submit(0, range(block, 1), true);
    }
    world.run_until("written on all", |world| {
        world.is_idle(0)
            && world
                .devices
                .iter()
                .all(|device| device.blocks.len() == before as usize)
    });
    world.devices[1].full = true;
    for block in 0..count {
        world.submit(0, range(block, 1), true);
    }
    world.run_until("the others make a quorum", |world| world.is_idle(0));
    world
}

/// The next attachment, which writes and reads though member 1 stays full; when that has room again it is in sync
/// again.
fn is_served_without_the_full_one(world: &mut World, message_takes: Duration) {
    assert!(world.release(0));
    let h = world.attach();
    (0..3).for_each(|d| world.connect(h, d));
    world.submit(h, range(0, 1), false);
    world.submit(h, range(1, 1), true);
    world.run_slowly_until("it is served", message_takes, |world| {
        world.is_idle(h) && is_served(world, h)
    });
    let full = world.devices[1].id;
    assert!(world.meta.configs[0].stale.contains(&full) || world.meta.configs[0].joining.contains(&full));
    let told = |notice: &&Notice| matches!(notice, Notice::Skipped { device, .. } if *device == full);
    assert_eq!(world.notices.iter().filter(told).count(), 1, "{:?}", world.notices);
    world.devices[1].full = false;
    world.run_until("all are in sync", |world| world.is_complete(h));
    assert!(world.meta.configs.iter().all(|config| config.in_sync.len() == 3));
    world.check_convergence();
    world.history.check().unwrap();
}

#[test]
fn a_full_member_that_lacks_blocks_does_not_keep_the_next_attachment_from_being_served() {
    let mut world = one_full(usual(), 2, 4);
    is_served_without_the_full_one(&mut world, Duration::ZERO);
}

/// It goes on listing what it holds, and gives copies, after it was skipped: that is no sign that it has room.
#[test]
fn full_member_stays_excluded_from_comparison_although_it_responds() {
    for before in 50..60 {
        let mut world = one_full(usual(), before, 2);
        is_served_without_the_full_one(&mut world, Duration::from_millis(10));
    }
}

#[test]
fn returning_member_replaces_a_full_one_that_blocks_the_comparison() {
    let mut world = one_full(usual(), 2, 4);
    assert!(world.release(0));
    world.crash(2);
    let h = world.attach();
    (0..3).for_each(|d| world.connect(h, d));
    world.submit(h, range(0, 1), false);
    for _ in 0..30 {
        while world.deliver_any() {}
        world.pass(Duration::from_millis(100));
    }
    assert!(!is_served(&world, h), "one replica is not enough");
    world.restart(2);
    world.connect(h, 2);
    world.run_until("the two others are served", |world| {
        world.is_idle(h) && is_served(world, h)
    });
    assert_eq!(world.meta.configs[0].in_sync, [0, 2].map(|d| world.devices[d].id));
    world.history.check().unwrap();
}

/// Of two members in sync the first one alone has a write that nobody was told of, and the second one has no room for
/// it. A third device was ejected, and is back.
fn attach_with_one_of_two_full(world: &mut World) -> usize {
    world.crash(2);
    world.run_until("ejected", |world| {
        world.meta.configs.iter().all(|config| config.in_sync.len() == 2)
    });
    world.devices[1].full = true;
    world.submit(0, range(1, 1), true);
    while world.deliver_to(0, 0) {}
    world.abandon(0);
    assert_eq!(world.devices[0].blocks.len(), world.devices[1].blocks.len() + 1);
    world.restart(2);
    let h = world.attach();
    (0..3).for_each(|d| world.connect(h, d));
    world.submit(h, range(2, 1), false);
    h
}

#[test]
fn ejected_member_substitutes_for_a_full_one_of_two_in_sync() {
    let mut world = attached(usual());
    world.submit(0, range(0, 1), true);
    world.run_until("written", |world| world.is_idle(0));
    let h = attach_with_one_of_two_full(&mut world);
    assert_eq!((world.devices[0].blocks.len(), world.devices[1].blocks.len()), (2, 1));
    world.run_until("it is served", |world| world.is_idle(h) && is_served(world, h));
    assert!(!world.meta.configs[0].in_sync.contains(&world.devices[1].id));
    world.devices[1].full = false;
    world.run_until("all are in sync", |world| world.is_complete(h));
    world.check_convergence();
    world.history.check().unwrap();
}

/// The same, but who could stand in goes away again.
#[test]
fn full_member_is_retried_when_its_substitute_is_lost() {
    let mut world = attached(usual());
    let h = attach_with_one_of_two_full(&mut world);
    let is_skipped = |notice: &Notice| matches!(notice, Notice::Skipped { .. });
    world.run_until("skipped", |world| world.notices.iter().any(is_skipped));
    world.crash(2);
    world.devices[1].full = false;
    world.run_until("the two that are left are served", |world| {
        world.is_idle(h) && is_served(world, h)
    });
    world.history.check().unwrap();
}

/// Member 2 is behind, as it has left too much unanswered, and says nothing.
fn one_behind() -> World {
    let limits = ReplicationLimits {
        eject_after: Duration::from_secs(1000),
        eject_inexact_after: Duration::from_secs(1000),
        ..tiny()
    };
    let mut world = attached(limits);
    world.frozen = Some(2);
    for block in 0..6 {
        world.submit(0, range(block, 1), true);
        world.run_until("written on a quorum", |world| world.is_idle(0));
    }
    world
}

fn ends_soon(world: &mut World) {
    let began = world.now;
    world.run_until("the write has ended", |world| world.is_idle(0));
    let took = world.now.saturating_since(began);
    assert!(took < Duration::from_secs(2), "it took {took:?}");
    assert_eq!(world.results.get("no space"), None, "two of three have room");
    world.history.check().unwrap();
}

#[test]
fn write_refused_by_a_full_member_goes_to_a_lagging_member() {
    let mut world = one_behind();
    world.devices[1].full = true;
    world.submit(0, range(7, 1), true);
    while world.deliver_any() {}
    assert!(!world.is_idle(0), "one replica is not enough");
    world.frozen = None;
    ends_soon(&mut world);
}

#[test]
fn write_blocked_on_unresponsive_member_goes_to_lagging_member_once_it_catches_up() {
    let mut world = one_behind();
    world.frozen = Some(1);
    world.submit(0, range(7, 1), true);
    ends_soon(&mut world);
}

#[test]
fn write_blocked_on_offline_member_completes_when_a_full_member_has_space_again() {
    let mut world = attached(usual());
    world.meta.down = true;
    world.crash(2);
    world.devices[1].full = true;
    world.submit(0, range(0, 1), true);
    for _ in 0..20 {
        while world.deliver_any() {}
        world.pass(Duration::from_millis(100));
    }
    assert!(!world.is_idle(0), "who is away may have room");
    world.devices[1].full = false;
    ends_soon(&mut world);
}

/// The old content needs a quorum, the quorum needs the joiner, and the joiner needs copies of the same blocks.
#[test]
fn joiner_is_filled_from_a_member_whose_rejected_write_is_being_undone() {
    let limits = ReplicationLimits {
        dirty_runs_max: 1,
        eject_after: Duration::from_secs(1000),
        ..usual()
    };
    let mut world = World::new(1, Faults::default(), limits);
    world.copies = 2;
    let [a, b, c] = [0, 1, 2].map(|d| world.devices[d].id);
    for config in &mut world.meta.configs {
        (config.in_sync, config.stale) = (vec![a, b], vec![c]);
        config.moving = Some(Move { from: a, to: c });
    }
    world.attach();
    (0..3).for_each(|d| world.connect(0, d));
    world.run_until("it joins", |world| {
        let joins = |member: &MemberStatus| member.role == MemberRole::Joining;
        world.status(0)[0].members.iter().any(joins)
    });
    // Two missed writes overflow the joiner's dirty map, so that it lacks the whole chunk.
    world.disconnect(0, 2);
    for block in [0, 5] {
        world.submit(0, range(block, 1), true);
        world.run_until("written", |world| world.is_idle(0));
    }
    world.devices[1].full = true;
    world.submit(0, range(2, 1), true);
    while world.deliver_to(0, 0) {}
    world.crash(0);
    world.run_until("the old content is being written", |world| {
        world.status(0)[0].writes == 2
    });
    world.devices[1].full = false;
    world.connect(0, 2);
    world.run_until("the write has ended", |world| world.is_idle(0));
    assert_eq!(world.results.get("no space"), Some(&1));
    assert!(world.meta.configs[0].in_sync.contains(&c));
    world.submit(0, range(2, 1), false);
    world.run_until("read", |world| world.is_idle(0));
    world.history.check().unwrap();
}
