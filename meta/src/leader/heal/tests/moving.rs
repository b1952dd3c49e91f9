//! Replicas that are to be elsewhere: nodes that are emptied, and devices that have moved.

use cairn_proto::replication::{GroupWait, WaitCause};

use super::*;
use crate::leader::heal::condition::{HealthEvaluator, RepairState};
use crate::state::Refusal;
use crate::state::command::{MoveMember, VolumeSettings};
use crate::state::model::MovePurpose;
use crate::state::replicas::redundancy::ConfirmQuorum;
use crate::state::replicas::redundancy::tests::{create_with, set};

pub(super) fn drain(story: &mut Story, number: u8, drain: bool) -> Result<(), Refusal> {
    let command = DrainNode {
        node: NodeId(number.into()),
        drain,
        unresponsive: vec![],
    };
    story.fixture.apply(command).map(drop)
}

/// The holder lets who is to take a place join, and then exchanges the two.
fn exchange(story: &mut Story) {
    let number = |device: &DeviceId| device.uuid.0[0];
    let group = story.group();
    let moving = group.moving.expect("a replica moves");
    let before: Vec<u8> = group.in_sync.iter().map(number).collect();
    story.configure(&before, &[number(&moving.to)]);
    assert!(story.group().moving.is_some(), "it is not done yet");
    let mut after: Vec<u8> = before.into_iter().filter(|n| *n != number(&moving.from)).collect();
    after.push(number(&moving.to));
    story.configure(&after, &[]);
}

fn left_on(story: &Story, number: u8) -> usize {
    story.fixture.0.replicas_on(NodeId(number.into())).count()
}

#[test]
fn drained_node_loses_replicas_one_by_one_and_gets_no_new_ones() {
    let mut story = Story::new();
    story.attach(1, false);
    drain(&mut story, 2, true).unwrap();
    drain(&mut story, 2, true).unwrap();
    assert_eq!(story.count(EventKind::NodeDraining), 1, "once is enough");
    story.pass_with(None, 2);
    let group = story.group();
    let moving = group.moving.clone().expect("its replica moves");
    assert_eq!((moving.from, moving.to), (device(2), device(4)));
    assert_eq!((group.in_sync.len(), group.stale), (3, vec![device(4)]));
    story.pass_with(None, 100);
    assert_eq!(story.group().epoch, group.epoch, "the rest is the holder's business");
    exchange(&mut story);
    assert_eq!(story.group().in_sync, [device(1), device(3), device(4)]);
    assert_eq!(
        (story.group().moving, left_on(&story, 2)),
        (None, 1),
        "stale, and named still"
    );
    story.pass_with(None, 2);
    assert_eq!((left_on(&story, 2), story.group().stale.len()), (0, 0));
    // The device is registered anew; the node stays as it is.
    let again = node("n2", [""; 3], vec![registration(device(2))]);
    story.fixture.apply(again).unwrap();
    for number in 0..8 {
        story.fixture.apply(create(&format!("w{number}"), GIB)).unwrap();
    }
    assert_eq!(left_on(&story, 2), 0, "nothing new is put there");
    drain(&mut story, 2, false).unwrap();
    story.fixture.apply(create("x", GIB)).unwrap();
    assert_eq!(left_on(&story, 2), 1);
}

#[test]
fn drain_is_refused_if_replicas_have_no_target() {
    let mut story = Story::new();
    for number in [4, 5] {
        drain(&mut story, number, true).unwrap();
    }
    let before = story.fixture.0.clone();
    let refusal = drain(&mut story, 2, true).unwrap_err();
    assert_eq!(refusal.code, cairn_api::Code::NotEnoughDevices);
    assert!(
        refusal.message.contains("`v`") && refusal.message.contains("add a host, or run `cairn node undrain n5`"),
        "{refusal}"
    );
    assert!(story.fixture.0 == before, "nothing was changed");
    drain(&mut story, 4, false).unwrap();
    drain(&mut story, 2, true).unwrap();
}

#[test]
fn cancelled_drain_leaves_replicas_in_place() {
    let mut story = Story::new();
    story.attach(1, false);
    drain(&mut story, 2, true).unwrap();
    story.pass_with(None, 2);
    assert!(story.group().moving.is_some());
    drain(&mut story, 2, false).unwrap();
    story.pass_with(None, 2);
    let group = story.group();
    assert_eq!(
        (group.moving, group.stale.len(), group.in_sync.contains(&device(2))),
        (None, 0, true)
    );
    assert_eq!(story.count(EventKind::Released), 1);
}

/// Device 1 was away when device 4 was ready to take the place of 2, which was needed still.
#[test]
fn move_stays_recorded_until_the_surplus_replica_leaves_the_group() {
    let mut story = Story::new();
    story.attach(1, false);
    drain(&mut story, 2, true).unwrap();
    story.pass_with(None, 2);
    story.configure(&[1, 2, 3], &[4]);
    story.configure(&[1, 2, 3, 4], &[]);
    let moving = Move {
        purpose: MovePurpose::Safety,
        from: device(2),
        to: device(4),
    };
    assert_eq!(story.group().moving, Some(moving.clone()));
    // Whether it is wanted or not: somebody has to go.
    drain(&mut story, 2, false).unwrap();
    story.pass_with(None, 30);
    assert_eq!((story.group().moving, story.group().in_sync.len()), (Some(moving), 4));
    let mut other = story.fixture.0.clone();
    story.configure(&[1, 3, 4], &[]);
    assert_eq!(story.group().moving, None);
    // If another one leaves the replica stays where it is, until it is looked anew.
    std::mem::swap(&mut story.fixture.0, &mut other);
    story.configure(&[2, 3, 4], &[]);
    assert_eq!(story.group().moving, None);
}

#[test]
fn move_in_a_group_with_a_surplus_member_is_started_only_once() {
    let mut story = Story::new();
    story.attach(1, false);
    // The group has one member too many, as after the return of a member that was already replaced.
    let id = *story.fixture.0.groups().keys().next().unwrap();
    let in_sync = [1, 2, 3, 4].map(device).to_vec();
    story.fixture.0.put_group(
        id,
        Group {
            in_sync,
            ..story.group()
        },
    );
    drain(&mut story, 2, true).unwrap();
    story.pass_with(None, 10);
    assert_eq!(
        (story.count(EventKind::Moving), story.count(EventKind::Released)),
        (1, 0)
    );
    story.configure(&[1, 2, 3], &[]);
    exchange(&mut story);
    assert_eq!(story.group().in_sync, [1, 3, 5].map(device));
}

#[test]
fn lost_spare_is_replaced_and_no_move_starts_while_degraded() {
    let mut story = Story::new();
    story.attach(1, false);
    drain(&mut story, 2, true).unwrap();
    story.pass_with(None, 2);
    story.dies(4);
    story.pass_with(None, 70);
    let moving = story.group().moving.expect("it goes on");
    assert_eq!((moving.from, moving.to), (device(2), device(5)));
    exchange(&mut story);
    story.pass_with(None, 2);

    let mut story = Story::new();
    story.attach(1, false);
    story.dies(3);
    story.pass_with(None, 10);
    story.configure(&[1, 2], &[]);
    drain(&mut story, 2, true).unwrap();
    story.pass_with(None, 20);
    assert_eq!(story.group().moving, None, "the third replica comes first");
    story.pass_with(None, 50);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![device(4)]));
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    story.pass_with(None, 2);
    assert!(story.group().moving.is_some());
}

#[test]
fn move_with_lost_target_restarts_to_another_device_of_source_host() {
    let mut story = Story::new();
    story.attach(1, false);
    let drain = DrainDevice {
        device: device(2),
        drain: true,
        unresponsive: vec![],
    };
    story.fixture.apply(drain).unwrap();
    story.pass_with(None, 2);
    story.dies(4);
    story.dies(5);
    let devices = vec![registration(device(2)), registration(device(6))];
    story.fixture.apply(node("n2", [""; 3], devices)).unwrap();
    story.pass_with(None, 80);
    assert_eq!(story.group().moving.map(|moving| moving.to), Some(device(6)));
}

pub(super) fn put_on_one_host(story: &mut Story, host: &str, numbers: [u8; 2]) {
    for number in numbers {
        let devices = vec![registration(device(number))];
        let registered = node(&format!("n{number}"), ["", "", host], devices);
        story.fixture.apply(registered).unwrap();
    }
}

#[test]
fn the_lost_target_of_a_drain_does_not_block_the_rebuild_of_another_replica() {
    let mut story = Story::new();
    put_on_one_host(&mut story, "a", [2, 4]);
    put_on_one_host(&mut story, "b", [3, 5]);
    story.attach(1, false);
    drain(&mut story, 2, true).unwrap();
    story.pass_with(None, 2);
    story.dies(3);
    story.dies(4);
    story.configure(&[1, 2], &[]);
    assert_eq!(story.group().moving.map(|moving| moving.to), Some(device(4)));
    story.pass_with(None, 70);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![device(5)]));
}

/// Source and target of a move are both lost. Device 5 shares a host with the source, so it can replace only that one.
#[test]
fn a_lost_member_without_a_spare_does_not_block_the_rebuild_of_another_replica() {
    let mut story = Story::new();
    put_on_one_host(&mut story, "a", [3, 5]);
    story.attach(1, false);
    drain(&mut story, 3, true).unwrap();
    story.pass_with(None, 2);
    story.dies(3);
    story.dies(4);
    story.configure(&[1, 2], &[]);
    drain(&mut story, 3, false).unwrap();
    assert_eq!(
        (story.group().moving, story.group().stale),
        (None, vec![device(4), device(3)])
    );
    story.pass_with(None, 70);
    assert_eq!(story.group().stale, [device(5)]);
}

/// The source and the target of a move within one host are both lost, and that host gets another device.
#[test]
fn two_lost_devices_of_one_host_are_replaced_by_a_third_device_of_that_host() {
    let mut story = Story::new();
    put_on_one_host(&mut story, "a", [3, 4]);
    put_on_one_host(&mut story, "a", [4, 5]);
    story.attach(1, false);
    story.dies(5);
    story.pass_with(None, 8);
    drain(&mut story, 3, true).unwrap();
    story.pass_with(None, 2);
    story.dies(3);
    story.dies(4);
    story.configure(&[1, 2], &[]);
    drain(&mut story, 3, false).unwrap();
    assert_eq!(story.group().stale, [device(4), device(3)]);
    story.pass_with(None, 70);
    story.alive.push(5);
    story.pass_with(None, 20);
    assert_eq!(story.group().stale, [device(5)]);
}

/// Device 3 is lost and ejected, and no host is free for its replica. Then device 2 is lost too, which blocks writes.
/// Only device 4 is left, on the host of device 2.
pub(super) fn degraded_group_that_loses_its_quorum() -> Story {
    let mut story = Story::new();
    put_on_one_host(&mut story, "a", [2, 4]);
    put_on_one_host(&mut story, "b", [3, 5]);
    story.attach(1, false);
    story.dies(3);
    story.dies(5);
    story.configure(&[1, 2], &[]);
    story.pass_with(None, 70);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![device(3)]));
    story.dies(2);
    story.pass_with(None, 70);
    story
}

#[test]
fn lost_member_that_blocks_a_degraded_group_is_replaced_within_its_failure_domain() {
    let mut story = degraded_group_that_loses_its_quorum();
    let moving = story.group().moving.expect("writes wait for a replacement");
    assert_eq!((moving.from, moving.to), (device(2), device(4)));
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    story.pass_with(None, 5);
    assert_eq!(story.group().moving, Some(moving), "2 must still leave");
    story.configure(&[1, 4], &[]);
    assert!(story.try_configure(&[1, 4], &[2]).is_some(), "2 and 4 are on one host");
    story.pass_with(None, 5);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![device(3)]));
    story.alive.push(5);
    story.pass_with(None, 20);
    assert_eq!(story.group().stale, [device(5)]);
}

#[test]
fn move_within_a_host_stays_open_while_its_two_devices_are_the_only_members() {
    let mut story = degraded_group_that_loses_its_quorum();
    story.alive.push(2);
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    story.configure(&[2, 4], &[]);
    story.pass_with(None, 5);
    story.configure(&[2, 4], &[1]);
    story.configure(&[1, 2, 4], &[]);
    assert_eq!(story.group().moving.map(|it| it.from), Some(device(2)));

    // No guest is needed to eject the source.
    story.detach(true);
    story.pass_with(None, 5);
    assert!(story.view.tasks.contains_key(&VolumeId(1)));
}

#[test]
fn volume_gains_a_replica_while_the_source_of_a_move_is_needed_for_its_new_quorum() {
    let mut story = Story::of(create_with(2));
    assert_eq!(story.group().in_sync, [device(1), device(2)]);
    put_on_one_host(&mut story, "a", [2, 4]);
    story.attach(1, false);
    let (volume, epoch) = (VolumeId(1), story.group().epoch);
    let start_move = MoveMember {
        volume,
        index: GroupIndex(0),
        epoch,
        from: device(2),
        to: device(4),
        purpose: MovePurpose::Safety,
        cause: String::new(),
    };
    story.fixture.apply(start_move).unwrap();
    story.fixture.apply(set(4)).unwrap();
    let record = &story.fixture.0.volumes()[&volume];
    let confirmation = ConfirmQuorum {
        volume: by_name("v"),
        generation: record.generation,
        revision: record.revision,
        is_damaged: false,
    };
    story.fixture.apply(confirmation).unwrap();
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    assert!(story.group().moving.is_some(), "the quorum of three needs the source");
    story.pass_with(None, 5);
    assert_eq!(story.group().rebuilding.len(), 1, "{:?}", story.group());
}

#[test]
fn move_whose_target_is_in_sync_is_not_cancelled_if_that_becomes_full() {
    let mut story = degraded_group_that_loses_its_quorum();
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    story.fixture.apply(Story::uses(4, 1024 * GIB)).unwrap();
    story.pass_with(None, 5);
    assert!(story.group().moving.is_some());
}

#[test]
fn move_in_a_degraded_group_is_cancelled_if_its_target_is_lost() {
    let mut story = degraded_group_that_loses_its_quorum();
    assert!(story.group().moving.is_some());
    story.dies(4);
    story.pass_with(None, 70);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![device(3)]));
}

#[test]
fn move_in_a_degraded_group_is_cancelled_if_its_target_becomes_full() {
    let mut story = degraded_group_that_loses_its_quorum();
    assert!(story.group().moving.is_some());
    story.fixture.apply(Story::uses(4, 1024 * GIB)).unwrap();
    story.pass_with(None, 5);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![device(3)]));
}

#[test]
fn the_only_replica_of_a_thin_volume_is_drained_to_a_device_smaller_than_the_volume() {
    let mut story = Story::of(single_replica(GIB));
    let report = |number| DeviceReport {
        id: device(number),
        capacity_bytes: GIB / 2,
        used_bytes: GIB / 16,
        commit_seq: CommitSeq(0),
        failed: false,
        error: String::new(),
    };
    let devices = (1..=NODES).map(report).collect();
    story.fixture.apply(ReportDevices { devices }).unwrap();
    drain(&mut story, 1, true).unwrap();
    story.pass(3);
    assert_eq!(story.group().moving.map(|moving| moving.from), Some(device(1)));
}

#[test]
fn detached_volume_is_moved_by_repair_worker() {
    let mut story = Story::new();
    drain(&mut story, 2, true).unwrap();
    story.pass(3);
    assert!(story.group().moving.is_some() && story.keeper().is_some());
    let keeper = story.keeper().unwrap().0 as u8;
    story.attach(8, true);
    exchange(&mut story);
    story.detach(true);
    story.pass_with(Some(keeper), 3);
    assert_eq!((story.keeper(), left_on(&story, 2)), (None, 0));
}

/// Racks a, b and c.
fn in_racks(story: &mut Story) {
    for (number, rack) in [(1, "a"), (2, "b"), (3, "c"), (4, "c"), (5, "b")] {
        let domain = ["", rack, ""];
        let registered = node(&format!("n{number}"), domain, vec![registration(device(number))]);
        story.fixture.apply(registered).unwrap();
    }
}

#[test]
fn replica_violating_failure_domains_moves_once_to_free_space() {
    let mut story = Story::new();
    in_racks(&mut story);
    story.attach(1, false);
    story.pass_with(None, 100);
    assert_eq!(story.group().moving, None, "a, b and c: as far apart as can be");
    // The device of rack c is put into a host of rack b, and there is still another one in c.
    let moved = node("n3", ["", "b", ""], vec![registration(device(3))]);
    story.fixture.apply(moved).unwrap();
    story.pass_with(None, SPREAD_INTERVAL_MS / 1000 + 1);
    let moving = story.group().moving.expect("rack c has room");
    assert!([device(2), device(3)].contains(&moving.from), "{moving:?}");
    assert_eq!(moving.to, device(4));
    exchange(&mut story);
    let epoch = story.group().epoch;
    story.pass_with(None, 200);
    assert_eq!(story.group().moving, None);
    assert_eq!(
        story.group().epoch.0,
        epoch.0 + 1,
        "the former one is let go, and that is all"
    );
    assert_eq!(story.count(EventKind::Moving), 1);
}

#[test]
fn device_flapping_between_racks_triggers_no_replica_moves() {
    let mut story = Story::new();
    in_racks(&mut story);
    story.attach(1, false);
    for round in 0..20 {
        let rack = if round % 2 == 0 { "b" } else { "c" };
        story.dies(3);
        story.pass_with(None, 8);
        let moved = node("n3", ["", rack, ""], vec![registration(device(3))]);
        story.fixture.apply(moved).unwrap();
        story.alive.push(3);
        story.pass_with(None, 20);
    }
    assert_eq!(story.count(EventKind::Moving), 0);
}

#[test]
fn replicas_are_spread_while_a_node_stays_drained_indefinitely() {
    let mut story = Story::new();
    in_racks(&mut story);
    story.attach(1, false);
    story.pass_with(None, 100);
    drain(&mut story, 5, true).unwrap();
    let moved = node("n3", ["", "b", ""], vec![registration(device(3))]);
    story.fixture.apply(moved).unwrap();
    story.pass_with(None, SPREAD_INTERVAL_MS / 1000 + 1);
    assert_eq!(story.group().moving.map(|moving| moving.to), Some(device(4)));
}

#[test]
fn repair_task_is_reissued_if_the_worker_detaches_with_a_move_pending() {
    let mut story = Story::new();
    drain(&mut story, 2, true).unwrap();
    story.pass(3);
    let keeper = story.keeper().expect("its replica moves").0 as u8;
    story.attach(8, true);
    exchange(&mut story);
    // Another replica is to move now; the repair worker has not looked since, and gives the volume back.
    drain(&mut story, 3, true).unwrap();
    story.pass_with(Some(keeper), 3);
    assert!(story.group().moving.is_some());
    story.detach(true);
    let given_back = story.fixture.0.volumes()[&VolumeId(1)].generation;
    story.pass(UNEQUAL_REPLICAS_PAUSE_MS / 1000 + 1);
    let task = story.view.tasks.get(&VolumeId(1)).copied();
    assert_eq!(
        task.map(|task| task.generation_seen),
        Some(given_back),
        "it is told anew"
    );
}

/// Of replicas that are on their way the others of their groups are lost, and they will never arrive.
#[test]
fn stuck_moves_do_not_block_node_drain() {
    let mut story = Story::new();
    for number in [6, 7] {
        let more = node(&format!("n{number}"), [""; 3], vec![registration(device(number))]);
        story.fixture.apply(more).unwrap();
        story.alive.push(number);
    }
    let create_apart = |name: &str, apart: [u8; 4]| CreateVolume {
        unresponsive: apart.map(device).to_vec(),
        ..create(name, GIB)
    };
    for number in 1..DRAINS_MAX {
        let volume = create_apart(&format!("w{number}"), [4, 5, 6, 7]);
        story.fixture.apply(volume).unwrap();
    }
    story.fixture.apply(create_apart("x", [1, 2, 3, 7])).unwrap();
    drain(&mut story, 2, true).unwrap();
    story.pass(10);
    let groups = story.fixture.0.groups().values();
    assert_eq!(groups.filter(|group| group.moving.is_some()).count(), DRAINS_MAX);
    story.dies(1);
    story.dies(3);
    story.pass(10);
    drain(&mut story, 4, true).unwrap();
    story.pass(2);
    let id = story.fixture.0.find(&by_name("x")).unwrap().0;
    let (_, group) = story.fixture.0.groups_of(id).next().unwrap();
    assert_eq!(group.moving.as_ref().map(|moving| moving.to), Some(device(7)));
}

/// Twelve volumes that could grow to the size of the device on which they take a quarter together.
#[test]
fn drain_needs_only_the_space_that_replicas_use() {
    for (used, free, is_possible) in [(10, 30, true), (10, 9, false), (40, 15, false), (40, 40, true)] {
        let mut story = Story::new();
        story.attach(1, false);
        for number in 0..11 {
            let volume = CreateVolume {
                unresponsive: vec![device(4), device(5)],
                ..create(&format!("w{number}"), 10 * GIB)
            };
            story.fixture.apply(volume).unwrap();
            story.fixture.apply(attach(&format!("w{number}"), 1, false)).unwrap();
        }
        let report = |number: u8| DeviceReport {
            id: device(number),
            capacity_bytes: (used + free) * GIB,
            used_bytes: used * GIB,
            commit_seq: CommitSeq(0),
            failed: false,
            error: String::new(),
        };
        let devices = (1..=NODES).map(report).collect();
        story.fixture.apply(ReportDevices { devices }).unwrap();
        assert_eq!(
            drain(&mut story, 2, true).is_ok(),
            is_possible,
            "{free} GiB are free on each of two, for {used} GiB"
        );
    }
}

/// Both replicas acknowledge each write, so the one that is lost can't be ejected before another device has taken its
/// place.
#[test]
fn lost_replica_is_replaced_by_spare_when_quorum_is_all_replicas() {
    let mut story = Story::of(CreateVolume {
        settings: VolumeSettings {
            replicas: 2,
            ..Default::default()
        },
        ..create("v", GIB)
    });
    story.attach(1, false);
    story.dies(2);
    story.pass_with(None, 50);
    assert_eq!(story.group().moving, None, "it has time to come back");
    story.pass_with(None, 15);
    let moving = story.group().moving.expect("it is not waited for any more");
    assert_eq!((moving.from, moving.to), (device(2), device(3)));
    let epoch = story.group().epoch;
    story.view.reset(story.now);
    story.pass_with(None, 100);
    assert_eq!(story.group().epoch, epoch, "a new leader leaves it at that");
    exchange(&mut story);
    story.pass_with(None, 2);
    let group = story.group();
    assert_eq!((group.in_sync, group.stale), (vec![device(1), device(3)], vec![]));
}

/// A volume with two replicas and a holder.
fn held_pair() -> Story {
    let mut story = Story::of(CreateVolume {
        settings: VolumeSettings {
            replicas: 2,
            ..Default::default()
        },
        ..create("v", GIB)
    });
    story.attach(1, false);
    story
}

/// The holder says whether the replica on device 2 refuses to be compared.
fn hear_refuses(story: &mut Story, refuses: bool) {
    let progress = Progress {
        refuses,
        ..Progress::default()
    };
    let group = GroupReport {
        compared_percent: 100,
        epoch: story.group().epoch,
        phase: GroupPhase::Waiting,
        members: [(device(2), progress)].into(),
    };
    story.hear(None, group);
    story.pass(5);
}

#[test]
fn replica_needed_for_quorum_is_moved_only_while_reported_as_refusing_writes() {
    let mut story = held_pair();
    let mut moving_after = |refuses| {
        hear_refuses(&mut story, refuses);
        story.group().moving.map(|moving| (moving.from, moving.to))
    };
    assert_eq!(moving_after(false), None);
    assert_eq!(moving_after(true), Some((device(2), device(3))));
    assert_eq!(moving_after(false), None);
    if cairn_proto::planted::BUILT_IN {
        story.view.planted = cairn_proto::planted::Planted::LeftRefusing;
        hear_refuses(&mut story, true);
        assert_eq!(story.group().moving, None, "the bug is caught");
    }
}

#[test]
fn refusing_replica_is_moved_even_if_it_is_complete_and_its_group_is_served() {
    let mut story = held_pair();
    let progress = |refuses| Progress {
        connected: true,
        complete: true,
        refuses,
        ..Progress::default()
    };
    let group = GroupReport {
        compared_percent: 100,
        epoch: story.group().epoch,
        phase: GroupPhase::Serving,
        members: [(device(1), progress(false)), (device(2), progress(true))].into(),
    };
    story.hear(None, group);
    story.pass(5);
    let moving = story.group().moving.map(|moving| (moving.from, moving.to));
    assert_eq!(moving, Some((device(2), device(3))));
}

#[test]
fn refusing_replica_without_spare_is_reported() {
    let mut story = held_pair();
    (3..=NODES).for_each(|node| story.dies(node));
    story.pass(10);
    hear_refuses(&mut story, true);
    let conditions = crate::leader::heal::condition::HealthEvaluator::new;
    let (totals, unwell) = conditions(&story.fixture.0, &story.view, story.now, &story.settings).survey();
    assert_eq!((totals.no_spare, unwell.len()), (1, 1));
}

#[test]
fn lost_replica_returning_before_replacement_stays_a_member() {
    let mut story = Story::of(CreateVolume {
        settings: VolumeSettings {
            replicas: 2,
            ..Default::default()
        },
        ..create("v", GIB)
    });
    story.dies(2);
    story.pass(65);
    assert!(story.group().moving.is_some() && story.keeper().is_some());
    story.alive.push(2);
    story.pass(2);
    let group = story.group();
    assert_eq!((group.in_sync, group.stale), (vec![device(1), device(2)], vec![]));
}

/// The replica that leaves can't be exchanged: of those that would be in sync then too few answer.
#[test]
fn lost_replica_needed_for_quorum_is_replaced_before_a_draining_replica() {
    let mut story = Story::of(CreateVolume {
        settings: VolumeSettings {
            replicas: 2,
            ..Default::default()
        },
        ..create("v", GIB)
    });
    story.attach(1, false);
    drain(&mut story, 1, true).unwrap();
    story.pass_with(None, 2);
    assert_eq!(story.group().moving.map(|moving| moving.from), Some(device(1)));
    story.dies(2);
    story.pass_with(None, 65);
    assert_eq!(story.group().moving.map(|moving| moving.from), Some(device(2)));
    exchange(&mut story);
    story.pass_with(None, 3);
    assert_eq!(story.group().moving.map(|moving| moving.from), Some(device(1)));
}

#[test]
fn lost_unejectable_replica_without_spare_is_reported() {
    let volume = CreateVolume {
        settings: VolumeSettings {
            write_quorum: 3,
            ..Default::default()
        },
        ..create("v", GIB)
    };
    let mut story = Story::of(volume);
    let state = |story: &Story| {
        let mut conditions = HealthEvaluator::new(&story.fixture.0, &story.view, story.now, &story.settings);
        conditions.volume(VolumeId(1)).unwrap().repairs[0].state
    };
    story.dies(4);
    story.dies(5);
    story.dies(3);
    story.pass(65);
    assert_eq!(state(&story), RepairState::NoSpare);
    story.alive.push(5);
    story.pass(2);
    assert_eq!(story.group().moving.map(|moving| moving.to), Some(device(5)));
    assert_eq!(state(&story), RepairState::Waiting);
}

/// With two hosts there is no other place for the second replica.
#[test]
fn reformatted_device_replaces_its_former_incarnation() {
    let mut story = Story::of(CreateVolume {
        settings: VolumeSettings {
            replicas: 2,
            ..Default::default()
        },
        ..create("v", GIB)
    });
    let anew = DeviceId {
        incarnation: Incarnation(2),
        ..device(2)
    };
    let registration = node("n2", [""; 3], vec![registration(anew)]);
    story.fixture.apply(registration).unwrap();
    (3..=5).for_each(|node| story.dies(node));
    story.pass(65);
    let moving = story.group().moving.map(|moving| (moving.from, moving.to));
    assert_eq!(moving, Some((device(2), anew)));
}

/// Node 4 has taken the place of node 2, which was needed still: another one was away.
#[test]
fn repair_worker_removes_surplus_replica_of_detached_volume() {
    let mut story = Story::new();
    story.attach(1, false);
    drain(&mut story, 2, true).unwrap();
    story.pass_with(None, 3);
    story.configure(&[1, 2, 3], &[4]);
    story.configure(&[1, 2, 3, 4], &[]);
    drain(&mut story, 2, false).unwrap();
    story.detach(true);
    story.pass(3);
    assert!(story.keeper().is_some());
    story.attach(8, true);
    story.configure(&[1, 2, 3], &[]);
    story.detach(true);
    story.pass(3);
    assert_eq!((story.keeper(), left_on(&story, 4)), (None, 0));
}

#[test]
fn move_is_not_cancelled_while_the_group_waits_for_its_destination() {
    let mut story = Story::new();
    let generation = story.attach(1, false);
    drain(&mut story, 2, true).unwrap();
    story.pass_with(None, 2);
    story.configure(&[1, 2, 3], &[4]);
    drain(&mut story, 2, false).unwrap();
    let report = AttachmentReport {
        generation,
        repair_worker: None,
        groups: Default::default(),
        damaged_blocks: 0,
        repaired_blocks: 0,
        serves_initiators: false,
    };
    let wait = GroupWait {
        number: 1,
        cause: WaitCause::LostCommits,
        awaited: vec![device(4)],
        lost_commits: vec![device(2)],
        writes: Vec::new(),
        blocks: 0,
        waited: Duration::ZERO,
    };
    for wait in [Some(wait), None] {
        let waits = std::collections::BTreeMap::from_iter(wait.map(|wait| (GroupIndex(0), wait)));
        story
            .view
            .record_waits(VolumeId(1), &report, &waits, &story.fixture.0, story.now);
        story.pass_with(None, 3);
        assert_eq!(story.group().moving.is_some(), !waits.is_empty());
    }
}

#[test]
fn volume_that_was_never_attached_needs_no_room_to_be_drained() {
    let mut story = Story::of(create("v", 16 * 1024 * GIB));
    for number in 1..=NODES {
        story.fixture.apply(Story::uses(number, 700 * GIB)).unwrap();
    }
    let drain = DrainNode {
        node: NodeId(1),
        drain: true,
        unresponsive: Vec::new(),
    };
    story.fixture.apply(drain).unwrap();
    story.pass(2);
    let mut groups = story.fixture.0.groups().values();
    assert!(groups.any(|group| group.moving.as_ref().is_some_and(|it| it.from == device(1))));
}

#[test]
fn lost_stand_in_is_replaced_in_its_own_failure_domain_and_must_leave_too() {
    let mut volume = create("v", GIB);
    volume.settings.write_quorum = 3;
    let mut story = Story::of(volume);
    put_on_one_host(&mut story, "h", [3, 4]);
    put_on_one_host(&mut story, "h", [3, 5]);
    story.attach(1, false);
    let ends = |story: &Story| story.group().moving.map(|it| (it.from, it.to));
    story.dies(3);
    story.pass_with(None, 70);
    assert_eq!(ends(&story), Some((device(3), device(4))));
    story.configure(&[1, 2, 3], &[4]);
    story.configure(&[1, 2, 3, 4], &[]);
    story.dies(4);
    story.pass_with(None, 70);
    assert_eq!(ends(&story), Some((device(3), device(5))));

    // Device 4 has returned, so the holder ejects only device 3.
    story.configure(&[1, 2, 3, 4], &[5]);
    story.configure(&[1, 2, 4, 5], &[]);
    assert_eq!(ends(&story), Some((device(4), device(5))));
}
