//! The number of replicas and the write quorum change under an attachment (rules RC1 to RC4).

use std::time::Duration;

use super::stories::{attached, is_served, range};
use super::usual;
use super::world::{Faults, World};
use crate::ids::{ClusterIncarnation, Revision};
use crate::planted::{BUILT_IN, Planted};
use crate::quorum::Quorums;
use crate::replication::{Event, ReplicaPolicy, ReplicationLimits};

const MAJORITY: Quorums = Quorums {
    write_quorum: 2,
    allow_single_replica: false,
    change: None,
};

fn limits(planted: Planted) -> ReplicationLimits {
    ReplicationLimits {
        planted,
        ..ReplicationLimits::DEFAULT
    }
}

/// Returns the policy that announces the write quorum `target` for three replicas with a quorum of two.
fn announced(revision: u32, target: u8) -> ReplicaPolicy {
    ReplicaPolicy {
        revision: Revision(revision),
        replicas: 3,
        quorums: MAJORITY.changing(2, target),
        needs_confirmation: true,
    }
}

fn is_confirmed(world: &World) -> bool {
    world.meta.lineage.policy.is_some_and(|it| !it.needs_confirmation)
}

/// Lets two seconds pass, which is too short for an ejection.
fn settle(world: &mut World) {
    for _ in 0..20 {
        while world.deliver_any() {}
        world.pass(Duration::from_millis(100));
    }
}

/// Checks that `is_kept` holds for correct code, and does not hold with the bug `planted`.
#[track_caller]
fn assert_kept_unless(planted: Planted, is_kept: impl Fn(World) -> bool) {
    assert!(is_kept(attached(limits(Planted::Nothing))));
    assert_eq!(is_kept(attached(limits(planted))), !BUILT_IN, "with {planted}");
}

#[test]
fn an_attachment_starts_with_the_quorums_of_its_grant() {
    assert_kept_unless(Planted::QuorumOfOpen, |mut world| {
        world.meta.lineage.policy = Some(announced(2, 3));
        let h = world.attach();
        world.settings(h).quorums.write(3) == 3
    });
}

#[test]
fn a_late_response_does_not_bring_back_older_quorums() {
    let mut world = attached(limits(Planted::Nothing));
    world.send_policy(0, announced(3, 3));
    world.send_policy(0, announced(2, 1));
    assert_eq!(world.settings(0).quorums, announced(3, 3).quorums);
}

#[test]
fn writes_need_the_higher_quorum_from_the_announcement_on() {
    assert_kept_unless(Planted::RaisedQuorumIgnored, |mut world| {
        world.send_policy(0, announced(2, 3));
        world.frozen = Some(2);
        world.submit(0, range(0, 1), true);
        settle(&mut world);
        let has_waited = !world.is_idle(0);
        world.frozen = None;
        world.run_until("the write is acknowledged", |world| world.is_idle(0));
        has_waited
    });
}

#[test]
fn quorum_increase_is_confirmed_only_after_earlier_writes_reach_the_new_quorum() {
    assert_kept_unless(Planted::ConfirmedUncopied, |mut world| {
        world.send_descriptor(0, Revision(2));
        settle(&mut world);
        world.frozen = Some(2);
        world.submit(0, range(0, 1), true);
        world.run_until("the write is acknowledged", |world| world.is_idle(0));
        world.send_policy(0, announced(2, 3));
        settle(&mut world);
        let has_waited = !is_confirmed(&world);
        world.frozen = None;
        world.run_until("the change is confirmed", is_confirmed);
        has_waited
    });
}

#[test]
fn quorum_decrease_is_confirmed_only_after_devices_store_the_new_descriptor() {
    assert_kept_unless(Planted::ConfirmedUndescribed, |mut world| {
        world.send_descriptor(0, Revision(1));
        world.send_policy(0, announced(2, 1));
        settle(&mut world);
        let has_waited = !is_confirmed(&world);
        world.send_descriptor(0, Revision(2));
        world.run_until("the change is confirmed", is_confirmed);
        has_waited
    });
}

#[test]
fn quorum_lowered_by_metadata_recovery_is_not_used_before_devices_store_it() {
    let mut world = attached(limits(Planted::Nothing));
    world.send_descriptor(0, Revision(1));
    settle(&mut world);
    world.meta.lineage.policy = Some(ReplicaPolicy {
        revision: Revision(1),
        replicas: 1,
        quorums: Quorums {
            write_quorum: 1,
            ..MAJORITY
        },
        needs_confirmation: false,
    });
    world.tell(0, Event::Lineage(ClusterIncarnation(7), world.meta.lineage.clone()));
    assert_eq!(world.renewals, 0);
    assert_eq!(world.settings(0).quorums, MAJORITY);
}

#[test]
fn new_quorums_during_a_comparison_need_a_new_attachment() {
    let mut world = World::new(1, Faults::default(), limits(Planted::Nothing));
    let h = world.attach();
    world.connect(h, 0);
    settle(&mut world);
    assert!(!is_served(&world, h));
    world.send_policy(h, announced(2, 3));
    assert!(world.renewals > 0);
    assert_eq!(world.settings(h).quorums, MAJORITY);
}

#[test]
fn stale_device_substitutes_for_a_lost_member_during_a_quorum_increase() {
    let mut world = World::new(1, Faults::default(), limits(Planted::Nothing));
    for config in &mut world.meta.configs {
        config.stale = Vec::from_iter(config.in_sync.pop());
    }
    let guaranteed = Quorums {
        write_quorum: 3,
        ..MAJORITY
    };
    world.meta.lineage.policy = Some(ReplicaPolicy {
        revision: Revision(2),
        replicas: 4,
        quorums: guaranteed.changing(2, 3),
        needs_confirmation: false,
    });
    world.crash(1);
    let h = world.attach();
    (0..3).for_each(|d| world.connect(h, d));
    world.submit(h, range(0, 1), true);
    world.run_until("it is served", |world| world.is_idle(h) && is_served(world, h));
    assert_eq!(world.meta.configs[0].in_sync, [0, 2].map(|d| world.devices[d].id));
}

#[test]
fn group_that_is_raised_to_a_quorum_of_three_replaces_one_of_its_two_members_that_is_unreadable() {
    let mut world = World::new(1, Faults::default(), usual());
    let ids = Vec::from_iter(world.devices.iter().map(|device| device.id));
    let confirmed = Quorums {
        write_quorum: 3,
        ..MAJORITY.changing(2, 3)
    };
    (world.copies, world.meta.copies, world.meta.quorums) = (4, 4, confirmed);
    for config in &mut world.meta.configs {
        (config.in_sync, config.stale) = (ids[..2].to_vec(), ids[2..].to_vec());
    }
    let h = world.attach();
    [0, 1].into_iter().for_each(|d| world.connect(h, d));
    world.run_until("served", |world| is_served(world, h));
    world.submit(h, range(0, 1), true);
    world.run_until("written", |world| world.is_idle(h));

    // The refill of the member never ends, because it can't list its blocks.
    world.crash(0);
    world.devices[0].mark_lost_commits();
    world.devices[0].unlisted = true;
    world.restart(0);
    [0, 2].into_iter().for_each(|d| world.connect(h, d));
    world.run_until("replaced", |world| world.meta.configs[0].in_sync == ids[1..]);
    world.submit(h, range(0, 1), true);
    world.run_until("written", |world| world.is_idle(h));
}
