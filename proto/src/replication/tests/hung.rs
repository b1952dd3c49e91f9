//! Stories of members whose device hangs while their connection stands.

use std::time::Duration;

use super::damage::tell_for_a_while;
use super::model::Device;
use super::replacement::{check_exchanged, exchange, knows_configs, with_both_needed};
use super::stories::{attached, is_served, range};
use super::usual;
use super::world::{Faults, Link, World};
use crate::limits::BLOCKS_PER_CHUNK;
use crate::message::{CopySource, Message};
use crate::planted::{BUILT_IN, Planted};
use crate::replication::limits::BLOCKED_READ_TIMEOUT;
use crate::replication::{GroupPhase, MemberRole, Notice, Pace, ReplicationLimits};

/// What a message takes: how long devices take for writes is measured.
const MESSAGE: Duration = Duration::from_micros(100);

/// Two copies, one of which is enough to go on; all is well, and has been for long.
fn with_two_copies() -> World {
    let mut world = World::new(1, Faults::default(), usual());
    world.meta.quorums.allow_single_replica = true;
    for config in &mut world.meta.configs {
        config.in_sync.truncate(2);
    }
    world.attach();
    (0..2).for_each(|d| world.connect(0, d));
    world
}

fn goes_on_with_one_copy(world: &mut World) {
    world.frozen = Some(1);
    let began = world.now;
    world.submit(0, range(0, 1), true);
    world.run_slowly_until("the write is done", MESSAGE, |world| world.is_idle(0));
    let waited = world.now.saturating_since(began);
    assert!(waited < usual().eject_after * 2, "{waited:?}");
    assert_eq!(world.meta.configs[0].in_sync, [world.devices[0].id]);
}

#[test]
fn hung_member_of_two_is_ejected_if_single_replica_is_allowed() {
    let mut world = with_two_copies();
    world.submit(0, range(0, 1), true);
    world.run_slowly_until("written on both", MESSAGE, |world| world.is_idle(0));
    for _ in 0..100 {
        while world.deliver_any() {}
        world.pass(Duration::from_millis(100));
    }
    goes_on_with_one_copy(&mut world);
}

#[test]
fn member_of_two_that_hangs_from_its_first_write_is_ejected() {
    let mut world = with_two_copies();
    world.run_until("served", |world| {
        world.status(0).iter().all(|group| group.phase == GroupPhase::Serving)
    });
    goes_on_with_one_copy(&mut world);
}

#[test]
fn earlier_slowness_does_not_delay_ejection_of_a_hung_member() {
    let mut world = with_two_copies();
    world.run_until("served", |world| world.status(0)[0].phase == GroupPhase::Serving);
    world.frozen = Some(1);
    world.submit(0, range(0, 1), true);
    let answered = world.now + Duration::from_millis(600);
    world.run_slowly_until("its first write is late", MESSAGE, |world| world.now >= answered);
    world.frozen = None;
    world.run_slowly_until("written on both", MESSAGE, |world| world.is_idle(0));
    assert_eq!(world.meta.configs[0].in_sync.len(), 2);
    world.frozen = Some(1);
    let began = world.now;
    world.submit(0, range(0, 1), true);
    world.run_slowly_until("the write is done", MESSAGE, |world| world.is_idle(0));
    let waited = world.now.saturating_since(began);
    assert!(waited < usual().slow_needed_min + usual().eject_after * 2, "{waited:?}");
}

#[test]
fn allocation_query_fails_over_from_a_hung_member() {
    for d in 0..3 {
        let mut world = attached(usual());
        // Every second block: a list of several pages.
        for block in (0..16).step_by(2) {
            world.submit(0, range(block, 1), true);
        }
        world.run_until("written", |world| world.is_idle(0));
        world.meta.down = true;
        world.ask_status(0, range(0, 16));
        // It hangs in the middle of its list.
        for _ in 0..d {
            world.deliver_any();
        }
        world.frozen = Some(d);
        let began = world.now;
        world.run_until("answered", |world| world.is_idle(0));
        let waited = world.now.saturating_since(began);
        assert!(waited < Duration::from_secs(1), "{waited:?}");
        let expected: Vec<_> = (0..16).map(|block| (1, block % 2 == 0)).collect();
        assert_eq!(world.last_status, expected);
    }
}

#[test]
fn member_hanging_during_full_comparison_causes_only_one_extra_comparison() {
    let mut world = attached(usual());
    world.submit(0, range(0, 4), true);
    world.run_until("written", |world| world.is_idle(0));
    assert!(world.release(0));
    let h = world.attach();
    (0..3).for_each(|d| world.connect(h, d));
    let compared = |world: &World| {
        let is_phase = |notice: &&Notice| matches!(notice, Notice::Phase { phase: GroupPhase::Reconciling, group, .. } if group.0 == 0);
        world.notices.iter().filter(is_phase).count()
    };
    let before = compared(&world);
    world.run_until("comparing", |world| world.status(h)[0].phase == GroupPhase::Reconciling);
    world.frozen = Some(2);
    world.submit(h, range(0, 1), false);
    world.run_until("read", |world| world.is_idle(h) && is_served(world, h));
    assert_eq!(compared(&world) - before, 2, "with all, and without the one that hangs");
}

/// Of three members one was ejected, and is back: it could stand in for another, once it were filled. Of the two that
/// are in sync one hangs in mid-comparison.
fn hanging_where_another_could_stand_in(limits: ReplicationLimits) -> (World, usize) {
    let mut world = attached(limits);
    world.submit(0, range(0, 4), true);
    world.run_until("written", |world| world.is_idle(0));
    world.crash(2);
    world.run_until("ejected", |world| {
        world.meta.configs.iter().all(|config| config.in_sync.len() == 2)
    });
    assert!(world.release(0));
    world.restart(2);
    let h = world.attach();
    (0..3).for_each(|d| world.connect(h, d));
    world.submit(h, range(0, 1), false);
    world.run_until("comparing", |world| world.status(h)[0].phase == GroupPhase::Reconciling);
    world.frozen = Some(1);
    (world, h)
}

#[test]
fn briefly_unresponsive_member_of_two_in_sync_is_not_replaced() {
    let patient = ReplicationLimits {
        eject_after: Duration::from_secs(5),
        ..usual()
    };
    let (mut world, h) = hanging_where_another_could_stand_in(patient);
    for _ in 0..40 {
        while world.deliver_any() {}
        world.pass(Duration::from_millis(100));
    }
    assert!(!world.is_idle(h));
    // Now the third one hangs.
    world.frozen = Some(2);
    world.run_until("read", |world| world.is_idle(h));
    let is_skipped = |notice: &Notice| matches!(notice, Notice::Skipped { .. });
    assert!(!world.notices.iter().any(is_skipped), "{:?}", world.notices);
}

#[test]
fn long_hung_member_of_two_in_sync_gets_a_substitute() {
    let (mut world, h) = hanging_where_another_could_stand_in(usual());
    world.run_until("read", |world| world.is_idle(h) && is_served(world, h));
    assert_eq!(
        world.meta.configs[0].in_sync,
        [world.devices[0].id, world.devices[2].id]
    );
    world.history.check().unwrap();
}

/// Two copies, both of which acknowledge each write, and one hangs: writes go on when another device has taken its
/// place, and that one can be filled from the other replica only.
#[test]
fn rebuild_does_not_copy_from_a_hung_member() {
    for hangs in 0..2 {
        let mut world = with_both_needed();
        world.frozen = Some(hangs);
        world.submit(0, range(3, 1), true);
        exchange(&mut world, 0, hangs);
        check_exchanged(&mut world, 0, 1 - hangs);
    }
}

/// All must be compared, as nobody can read block 3; and one of them hangs, with a write that the others have
/// acknowledged.
#[test]
fn draining_group_does_not_wait_for_a_hung_member() {
    let mut world = attached(usual());
    world.submit(0, range(0, 8), true);
    world.run_until("written on all", |world| world.is_idle(0) && world.is_complete(0));
    while world.deliver_any() {}
    world.frozen = Some(2);
    world.submit(0, range(0, 1), true);
    world.run_until("written on the others", |world| world.is_idle(0));
    (0..3).for_each(|d| world.rot(d, 3));
    (0..3).for_each(|d| world.tell_damage(0, d));
    world.may_be_lost = true;
    for _ in 0..40 {
        let began = world.now;
        world.submit(0, range(5, 1), false);
        world.run_until("read", |world| world.is_idle(0));
        assert!(world.now.saturating_since(began) < Duration::from_secs(1));
        world.pass(Duration::from_millis(50));
    }
    assert_eq!(world.meta.configs[0].in_sync.len(), 2, "they were compared without it");
    world.history.check().unwrap();
}

/// The worst of both: what the good copy can't read only the one that hangs could give.
#[test]
fn bad_sector_with_a_hung_member_loses_only_that_block() {
    for hangs in 0..2 {
        let mut world = with_both_needed();
        world.frozen = Some(hangs);
        world.rot(1 - hangs, 6);
        world.may_be_lost = true;
        world.submit(0, range(3, 1), true);
        exchange(&mut world, 0, hangs);
        tell_for_a_while(&mut world, 0);
        check_exchanged(&mut world, 0, 1 - hangs);
    }
}

#[test]
fn members_busy_with_reads_are_not_ejected() {
    let mut world = attached(usual());
    world.submit(0, range(0, 4), true);
    world.run_slowly_until("written", MESSAGE, |world| world.is_idle(0));
    while world.deliver_any() {}
    let config = world.meta.configs[0].clone();
    let end = world.now + usual().eject_after * 10;
    // Other volumes fill all queues. Each answer takes longer than a read grant lasts.
    while world.now < end {
        world.submit(0, range(0, 1), false);
        (0..3).for_each(|d| while world.deliver_to(0, d) {});
        let answers = [0, 1, 2].map(|d| world.hold_answers(0, d));
        for _ in 0..60 {
            world.pass(Duration::from_millis(20));
            world.deliver_meta(0);
        }
        for (d, answers) in answers.into_iter().enumerate() {
            world.give_answers(0, d, answers);
        }
        assert_eq!(world.meta.configs[0], config);
    }
}

/// Crashes member 2, which then misses a write to block 0 and is ejected.
fn eject_last_member(world: &mut World) {
    world.crash(2);
    world.submit(0, range(0, 1), true);
    world.run_slowly_until("ejected", MESSAGE, |world| world.meta.configs[0].in_sync.len() == 2);
}

fn readmit_last_member(world: &mut World) {
    world.restart(2);
    world.connect(0, 2);
    world.run_until("admitted", |world| world.meta.configs[0].in_sync.len() == 3);
}

/// Member 2 falls behind while its admission is proposed. Copies are paused, so its resync does not end.
fn readmit_last_member_while_behind(world: &mut World) {
    world.restart(2);
    world.connect(0, 2);
    world.run_until("the admission is proposed", |world| {
        let group = &world.status(0)[0];
        group.changing && group.members[2].role == MemberRole::Joining
    });
    world.pace(0, Pace::Paused);
    for block in 13..16 {
        world.submit(0, range(block, 1), true);
        (0..2).for_each(|d| while world.deliver_to(0, d) || world.deliver_back(0, d) {});
    }
    world.run_until("admitted", |world| world.meta.configs[0].in_sync.len() == 3);
    assert!(!world.status(0)[0].members[2].complete);
}

/// A blocked read waits for resync copies (rule 75), so they must end with the resync.
#[test]
fn readmitted_member_that_falls_behind_gets_repair_copies() {
    let mut world = attached(ReplicationLimits {
        lag_ops_max: 1,
        ..ReplicationLimits::DEFAULT
    });
    eject_last_member(&mut world);
    readmit_last_member(&mut world);
    while world.deliver_any() {}
    world.frozen = Some(2);
    for block in 0..4 {
        world.submit(0, range(block, 1), true);
        while world.deliver_any() {}
    }
    world.frozen = None;
    let copy_in_flight = |world: &World| {
        let mut requests = world.holders[0].links[2].to_device.iter();
        requests.find_map(|(_, request)| match request {
            Message::Copy(copy) => Some(copy.source),
            _ => None,
        })
    };
    world.run_until("a copy is in flight", |world| copy_in_flight(world).is_some());
    assert_eq!(copy_in_flight(&world), Some(CopySource::Repair));
}

#[test]
fn returning_member_does_not_resync_from_a_member_that_hangs() {
    for hung in 0..2 {
        let mut world = attached(ReplicationLimits::DEFAULT);
        eject_last_member(&mut world);
        while world.deliver_any() {}
        world.frozen = Some(hung);
        let began = world.now;
        // This write has no quorum until the third member is back in sync.
        world.submit(0, range(8, 1), true);
        readmit_last_member(&mut world);
        world.run_until("written", |world| world.is_idle(0));
        let waited = world.now.saturating_since(began);
        assert!(waited < Duration::from_secs(3), "member {hung} hangs: {waited:?}");
        world.history.check().unwrap();
    }
}

/// Returns a group in which the dirty maps of the first `count` members list all of chunk 0. Member 2 hangs. If its map
/// has overflowed too, it is behind; otherwise it is the only known source of reads and copies.
fn with_overflowed_maps(count: usize, is_readmitted: bool, planted: Planted) -> World {
    let mut world = attached(ReplicationLimits {
        lag_ops_max: 1,
        dirty_runs_max: 1,
        planted,
        ..ReplicationLimits::DEFAULT
    });
    if is_readmitted {
        eject_last_member(&mut world);
        readmit_last_member_while_behind(&mut world);
    }
    while world.deliver_any() {}
    for block in 0..6 {
        world.submit(0, range(2 * block, 1), true);
    }
    (0..3).for_each(|d| while world.deliver_to(0, d) {});
    // Member `d` responds too late to the writes `2d` and `2d + 1`, which the other two acknowledge.
    let mut late = Vec::new();
    let mut answers = [0, 1, 2].map(|d| world.hold_answers(0, d));
    for (d, answers) in answers.iter_mut().enumerate().take(count) {
        late.push(answers.drain(2 * d..2 * d + 2).collect());
    }
    // Member 2 is the first to fall behind.
    answers
        .iter_mut()
        .for_each(|answers| answers.make_contiguous().reverse());
    for write in (0..6).rev() {
        for d in (0..3).filter(|d| *d >= count || write / 2 != *d) {
            world.give_answers(0, d, answers[d].drain(..1).collect());
        }
    }
    world.frozen = Some(2);
    for (d, answers) in late.into_iter().enumerate().take(2) {
        world.give_answers(0, d, answers);
    }
    assert!(world.is_idle(0));
    for member in &world.status(0)[0].members[..count] {
        assert!(member.lacking_blocks > u64::from(BLOCKS_PER_CHUNK) / 2, "{member:?}");
    }
    world
}

#[test]
fn read_does_not_wait_for_a_hung_member_when_dirty_maps_have_overflowed() {
    for (overflowed, is_readmitted) in [(2, false), (3, false), (3, true)] {
        let is_prompt = |planted| {
            let mut world = with_overflowed_maps(overflowed, is_readmitted, planted);
            let deadline = world.now + Duration::from_secs(3);
            world.submit(0, range(1, 2), false);
            world.run_until("read, or too late", |world| world.is_idle(0) || world.now > deadline);
            world.history.check().unwrap();
            world.is_idle(0)
        };
        let case = format!("{overflowed} maps, readmitted: {is_readmitted}");
        assert!(is_prompt(Planted::Nothing), "{case}");
        assert_eq!(is_prompt(Planted::BlockedReadWaits), !BUILT_IN, "{case}");
    }
}

/// Returns a world whose group is being compared again, and serves a read that awaits a hung member.
fn in_repeated_comparison() -> World {
    let mut world = with_overflowed_maps(3, false, Planted::Nothing);
    world.read(0, range(1, 2));
    let is_read_sent = |world: &World| {
        let mut sent = world.holders[0].links[2].to_device.iter();
        sent.any(|(_, message)| matches!(message, Message::Read(read) if read.range == range(1, 2)))
    };
    world.run_until("the read is served early", is_read_sent);
    assert_eq!(world.status(0)[0].phase, GroupPhase::Reconciling);
    world
}

#[test]
fn block_status_does_not_wait_for_a_repeated_comparison() {
    let mut world = in_repeated_comparison();
    world.ask_status(0, range(20, 4));
    assert_eq!(world.last_status, [(4, true)]);
}

#[test]
fn read_during_a_repeated_comparison_waits_under_100_ms_for_a_hung_member() {
    let mut world = in_repeated_comparison();
    let began = world.now;
    world.run_until("read", |world| world.is_idle(0));
    assert!(world.now.saturating_since(began) < Duration::from_millis(100));
    world.history.check().unwrap();
}

#[test]
fn blocked_read_does_not_stop_writes_while_a_membership_change_is_unresolved() {
    let mut world = with_overflowed_maps(2, false, Planted::Nothing);
    // No member can be ejected, but the destination of a move can join. Meta fails when that is proposed.
    world.devices.push(Device::new(4));
    world.holders[0].links.push(Link::default());
    world.move_copy(2, 3);
    world.run_until("looked", |world| knows_configs(world, 0));
    world.connect(0, 3);
    world.run_until("proposed", |world| world.status(0)[0].changing);
    world.meta.down = true;

    let overdue = world.now + BLOCKED_READ_TIMEOUT * 2;
    world.submit(0, range(1, 2), false);
    world.run_until("the read is overdue", |world| world.now > overdue);
    assert!(world.submit(0, range(12, 1), true));
    while world.deliver_any() {}
    let group = &world.status(0)[0];
    assert!(group.changing);
    assert_eq!(
        (group.reads, group.writes, group.queued),
        (1, 0, 0),
        "only the read waits"
    );

    world.meta.down = false;
    world.run_until("read", |world| world.is_idle(0));
    world.history.check().unwrap();
}
