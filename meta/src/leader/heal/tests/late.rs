//! Devices that come back when their place is taken, and may have what all others have lost.

use super::moving::{degraded_group_that_loses_its_quorum, put_on_one_host};
use super::*;
use crate::leader::retention::ViewBytes;
use crate::state::recovery::tests::{finish, recovered};

const FIRST: GroupId = GroupId {
    volume: VolumeId(1),
    index: GroupIndex(0),
};

/// Device 4 has taken the place of 3, and 3 is back.
fn with_one_back() -> Story {
    let mut story = Story::new();
    story.attach(1, false);
    story.dies(3);
    story.pass_with(None, 12);
    story.configure(&[1, 2], &[]);
    story.pass_with(None, 60);
    assert_eq!(story.group().stale, [device(4)]);
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    story.alive.push(3);
    story.pass_with(None, 2);
    story
}

/// Node 1 can't read some block of the volume, or can again.
fn damage(story: &mut Story, is_there: bool) {
    let damaged = is_there.then_some(VolumeId(1));
    let state = &story.fixture.0;
    story.view.record_damaged(NodeId(1), damaged, state);
}

/// The holder says that so many members have the configuration of this epoch.
fn tell(story: &mut Story, epoch: Epoch, count: usize) {
    let progress = Progress {
        connected: true,
        complete: true,
        ..Progress::default()
    };
    let members = story
        .group()
        .in_sync
        .iter()
        .take(count)
        .map(|device| (*device, progress))
        .collect();
    let report = AttachmentReport {
        generation: story.fixture.0.volumes()[&FIRST.volume].generation,
        repair_worker: None,
        groups: [(
            FIRST.index,
            GroupReport {
                compared_percent: 100,
                epoch,
                phase: GroupPhase::Serving,
                members,
            },
        )]
        .into(),
        damaged_blocks: 0,
        repaired_blocks: 0,
        serves_initiators: false,
    };
    story
        .view
        .record_attachment(FIRST.volume, report, &story.fixture.0, story.now);
}

fn drops(story: &mut Story, number: u8) -> bool {
    let epoch = story.group().epoch;
    tell(story, epoch, 3);
    let last = Epoch(story.group().epoch.0 - 1);
    let state = &story.fixture.0;
    let now = story.now;
    story.view.is_unneeded(state, FIRST, &device(number), last, now)
}

#[test]
fn replaced_device_that_returns_rejoins_once_if_the_group_has_lost_blocks() {
    let mut story = with_one_back();
    damage(&mut story, true);
    assert!(!drops(&mut story, 3), "it may have what the others have lost");
    story.pass_with(None, 6);
    let moving = story.group().moving.expect("it takes a place");
    assert_eq!(moving.to, device(3));
    story.pass_with(None, 30);
    assert_eq!(
        story.group().moving,
        Some(moving.clone()),
        "the rest is the holder's business"
    );
    let left: Vec<u8> = [1, 2, 3, 4].into_iter().filter(|n| device(*n) != moving.from).collect();
    story.configure(&[1, 2, 4], &[3]);
    story.configure(&left, &[]);
    // The block is lost for good. Who has left has nothing that was not seen.
    story.pass_with(None, 5);
    assert!(story.group().stale.is_empty());
    assert!(drops(&mut story, moving.from.uuid.0[0]));
    story.pass_with(None, 30);
    assert_eq!((story.group().moving, story.group().in_sync.len()), (None, 3));
}

#[test]
fn damage_that_comes_and_goes_does_not_bring_back_a_replaced_device() {
    let mut story = with_one_back();
    let epoch = story.group().epoch;
    for _ in 0..5 {
        damage(&mut story, true);
        assert!(!drops(&mut story, 3));
        story.pass_with(None, 3);
        damage(&mut story, false);
        story.pass_with(None, 1);
    }
    assert_eq!(story.group().epoch, epoch);
}

/// Device 3 is down and ejected, and the volume has damage. A move to device 4 has completed the group without 3.
fn with_one_absent() -> Story {
    let mut story = Story::new();
    story.attach(1, false);
    story.dies(3);
    story.pass_with(None, 12);
    let command = MoveMember {
        volume: FIRST.volume,
        index: FIRST.index,
        epoch: story.group().epoch,
        from: device(2),
        to: device(4),
        purpose: MovePurpose::Safety,
        cause: String::new(),
    };
    story.fixture.apply(command).unwrap();
    story.configure(&[1, 2, 3], &[4]);
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    damage(&mut story, true);
    story.pass_with(None, 10);
    assert_eq!(story.group().stale, [device(3)], "reads may wait for it");
    story
}

#[test]
fn absent_member_of_a_damaged_volume_stays_listed_until_it_is_compared() {
    let mut story = with_one_absent();
    let epoch = story.group().epoch;
    story.alive.push(3);
    for _ in 0..5 {
        story.pass_with(None, 1);
        assert_eq!(story.group().stale, [device(3)]);
    }
    let moving = story.group().moving.expect("it takes a place");
    assert_eq!(moving.to, device(3));
    assert_eq!(story.group().epoch.0, epoch.0 + 1, "no configuration lacks it");
    let left: Vec<u8> = [1, 2, 3, 4].into_iter().filter(|n| device(*n) != moving.from).collect();
    story.configure(&[1, 2, 4], &[3]);
    story.configure(&left, &[]);
    story.pass_with(None, 5);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![]));
}

#[test]
fn former_member_that_returns_after_a_recovery_stays_listed_before_it_has_reported_its_replicas() {
    let mut story = with_one_absent();
    let replica = story.fixture.replica(VolumeId(1));
    story.fixture = recovered(&story.fixture.0, 10);
    story.fixture.hear(&[1, 2, 4, 5], &[&replica]);
    story.fixture.apply(finish(&[3], &[])).unwrap();
    let registration = node("n3", [""; 3], vec![registration(device(3))]);
    story.fixture.apply(registration).unwrap();
    story.view.reset(story.now);
    story.alive.push(3);
    damage(&mut story, true);
    let epoch = story.group().epoch;
    story.pass_with(None, 10);
    story.fixture.hear(&[3], &[]);
    story.pass_with(None, 5);
    assert_eq!(story.group().moving.map(|it| it.to), Some(device(3)));
    assert_eq!(story.group().epoch.0, epoch.0 + 1, "no configuration lacks it");
}

#[test]
fn full_former_member_of_a_damaged_volume_stays_listed_and_rejoins_when_it_has_room() {
    let mut story = with_one_absent();
    let epoch = story.group().epoch;
    story.fixture.apply(Story::uses(3, 1024 * GIB)).unwrap();
    story.alive.push(3);
    story.pass_with(None, 200);
    assert_eq!((story.group().epoch, story.group().stale), (epoch, vec![device(3)]));
    story.fixture.apply(Story::uses(3, GIB)).unwrap();
    story.pass_with(None, 2);
    assert_eq!(story.group().moving.map(|it| it.to), Some(device(3)));
}

#[test]
fn full_former_member_of_a_damaged_volume_stays_listed_beside_its_replacement() {
    let mut story = Story::new();
    story.attach(1, false);
    story.configure(&[1, 2], &[]);
    damage(&mut story, true);
    story.fixture.apply(Story::uses(3, 1024 * GIB)).unwrap();
    story.pass_with(None, 200);
    assert_eq!(story.group().stale, [device(3), device(4)]);
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    story.pass_with(None, 200);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![device(3)]));
    damage(&mut story, false);
    story.pass_with(None, 5);
    assert_eq!(story.group().stale, []);
}

/// The volume has damage, and its former member 3 is full. Device 4 of the same host is the spare. Device 5 is on the
/// host of device `neighbour`.
fn with_spare_beside_full_former_member(neighbour: u8) -> Story {
    let mut story = Story::new();
    put_on_one_host(&mut story, "a", [3, 4]);
    put_on_one_host(&mut story, if neighbour == 3 { "a" } else { "b" }, [neighbour, 5]);
    story.attach(1, false);
    story.configure(&[1, 2], &[]);
    damage(&mut story, true);
    story.fixture.apply(Story::uses(3, 1024 * GIB)).unwrap();
    story.pass_with(None, 20);
    assert_eq!(story.group().stale, [device(3), device(4)]);
    story
}

#[test]
fn full_former_member_of_a_damaged_volume_may_not_rejoin_beside_the_spare_of_its_host() {
    let mut story = with_spare_beside_full_former_member(2);
    story.configure(&[1, 2], &[4]);
    let refusal = story.try_configure(&[1, 2], &[3, 4]).expect("both are on one host");
    assert!(refusal.message.contains("failure domain"), "{refusal:?}");
}

#[test]
fn full_spare_beside_a_full_former_member_is_replaced_by_a_third_device_of_their_host() {
    let mut story = with_spare_beside_full_former_member(3);
    story.fixture.apply(Story::uses(4, 1024 * GIB)).unwrap();
    story.pass_with(None, 5);
    assert_eq!(story.group().stale, [device(3), device(5)]);
}

#[test]
fn former_member_that_has_room_again_takes_the_place_of_its_spare_in_a_degraded_group() {
    let mut story = with_spare_beside_full_former_member(2);
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    story.dies(2);
    story.configure(&[1, 4], &[]);
    story.fixture.apply(Story::uses(3, GIB)).unwrap();
    story.pass_with(None, 6);
    let moving = story.group().moving.expect("3 may have the lost blocks");
    assert_eq!((moving.from, moving.to), (device(4), device(3)));
}

#[test]
fn replaced_device_that_returns_to_a_degraded_group_with_damage_takes_the_place_of_its_spare_once() {
    let mut story = degraded_group_that_loses_its_quorum();
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 4], &[]);
    damage(&mut story, true);
    story.pass_with(None, 5);
    story.alive.push(2);
    story.pass_with(None, 1);
    assert!(!drops(&mut story, 2));
    story.pass_with(None, 6);
    let moving = story.group().moving.expect("2 may have the lost blocks");
    assert_eq!((moving.from, moving.to), (device(4), device(2)));
    story.configure(&[1, 4], &[2]);
    story.configure(&[1, 2], &[]);
    story.pass_with(None, 5);
    assert!(!drops(&mut story, 4));
    story.pass_with(None, 30);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![device(3)]));
}

/// Returns the cluster at the moment at which a move from device 3 to device 4 has completed.
fn with_completed_move() -> Story {
    let mut story = Story::new();
    story.attach(1, false);
    story.pass_with(None, 10);
    let command = MoveMember {
        volume: FIRST.volume,
        index: FIRST.index,
        epoch: story.group().epoch,
        from: device(3),
        to: device(4),
        purpose: MovePurpose::Safety,
        cause: String::new(),
    };
    story.fixture.apply(command).unwrap();
    story.configure(&[1, 2, 3], &[4]);
    story.configure(&[1, 2, 3, 4], &[]);
    story.configure(&[1, 2, 4], &[]);
    story
}

#[test]
fn former_member_stays_listed_if_the_next_heartbeat_reports_damage() {
    let mut story = with_completed_move();
    let epoch = story.group().epoch;
    story.pass_with(None, 1);
    assert_eq!(story.group().stale, [device(3)]);
    damage(&mut story, true);
    story.pass_with(None, 5);
    assert_eq!(story.group().moving.map(|it| it.to), Some(device(3)));
    assert_eq!(story.group().epoch.0, epoch.0 + 1, "no configuration lacks it");
}

#[test]
fn former_member_is_removed_once_heartbeats_report_no_damage() {
    let mut story = with_completed_move();
    story.pass_with(None, 2);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![]));
}

#[test]
fn new_leader_keeps_a_former_member_listed_until_a_late_member_has_reported() {
    let mut story = with_one_absent();
    story.dies(1);
    story.view.reset(story.now);
    story.pass_with(None, 20);
    assert_eq!(story.group().stale, [device(3)], "only device 1 knows of the damage");
    story.alive.push(1);
    story.pass_with(None, 3);
    assert_eq!(story.group().stale, []);
}

#[test]
fn new_leader_continues_the_move_that_brings_back_an_absent_member() {
    let mut story = with_one_absent();
    story.alive.push(3);
    story.pass_with(None, 5);
    let moving = story.group().moving.expect("the returned member takes a place");
    let drain = DrainNode {
        node: NodeId(3),
        drain: true,
        unresponsive: Vec::new(),
    };
    story.fixture.apply(drain).unwrap();
    story.view.reset(story.now);
    damage(&mut story, true);
    story.pass_with(None, 20);
    assert_eq!(story.group().moving, Some(moving));
}

#[test]
fn drain_continues_in_a_group_that_lists_an_absent_member() {
    let mut story = with_one_absent();
    let drain = DrainNode {
        node: NodeId(2),
        drain: true,
        unresponsive: Vec::new(),
    };
    story.fixture.apply(drain).unwrap();
    story.pass_with(None, 3);
    let group = story.group();
    assert_eq!(group.moving.map(|it| (it.from, it.to)), Some((device(2), device(5))));
    assert!(group.stale.contains(&device(3)));
}

#[test]
fn member_that_is_ejected_just_after_its_restart_does_not_count_as_compared() {
    let mut story = with_one_back();
    damage(&mut story, true);
    assert!(!drops(&mut story, 3));
    story.pass_with(None, 6);
    let leaving = story.group().moving.expect("device 3 takes a place").from.uuid.0[0];
    story.dies(leaving);
    story.pass_with(None, 8);
    story.alive.push(leaving);
    story.pass_with(None, 1);
    let left: Vec<u8> = [1, 2, 3, 4].into_iter().filter(|it| *it != leaving).collect();
    story.configure(&[1, 2, 4], &[3]);
    story.configure(&left, &[]);
    // Device 1 is the one that leaves, and its own damage would be no reason to keep it.
    story.view.record_damaged(NodeId(2), [FIRST.volume], &story.fixture.0);
    story.pass_with(None, 5);
    assert_eq!(story.group().moving.map(|it| it.to), Some(device(leaving)));
}

#[test]
fn absent_member_of_a_damaged_volume_is_removed_once_it_is_lost() {
    let mut story = with_one_absent();
    story.pass_with(None, 60);
    assert!(story.group().stale.is_empty());
    assert_eq!(story.view.kept_for_lost_blocks(&story.fixture.0).count(), 0);
}

#[test]
fn absent_member_is_removed_once_the_damage_is_repaired() {
    let mut story = with_one_absent();
    damage(&mut story, false);
    story.pass_with(None, 2);
    assert!(story.group().stale.is_empty());
}

#[test]
fn late_replica_is_dropped_only_when_no_block_is_lost() {
    let mut story = with_one_back();
    assert!(drops(&mut story, 3));
    damage(&mut story, true);
    assert!(!drops(&mut story, 3));
    damage(&mut story, false);
    story.pass_with(None, 1);
    assert!(drops(&mut story, 3), "it was repaired");
    damage(&mut story, true);
    assert!(!drops(&mut story, 3));
    story.now += Duration::from_secs(30 * 86_400);
    assert!(!drops(&mut story, 3), "time does not bring lost blocks back");
}

#[test]
fn drained_device_keeps_its_replica_and_rejoins_if_the_group_has_lost_blocks() {
    let mut story = with_one_back();
    let device = device(3);
    let drain = true;
    let unresponsive = vec![];
    story
        .fixture
        .apply(DrainDevice {
            device,
            drain,
            unresponsive,
        })
        .unwrap();
    damage(&mut story, true);
    assert!(!drops(&mut story, 3));
    assert!(story.view.kept_for_lost_blocks(&story.fixture.0).eq([&device]));
    story.pass_with(None, 30);
    let moving = story.group().moving.expect("it takes a place");
    assert_eq!((moving.to, story.group().stale), (device, vec![device]));
}

#[test]
fn replica_is_not_retained_because_of_its_own_damage() {
    let mut story = with_one_back();
    let state = &story.fixture.0;
    let node = state.devices()[&device(3)].node;
    story.view.record_damaged(node, [VolumeId(1)], state);
    assert!(drops(&mut story, 3));
    damage(&mut story, true);
    assert!(!drops(&mut story, 3), "a member has damage too");
}

#[test]
fn new_leader_keeps_possibly_needed_replicas_until_damage_reports_arrive() {
    let mut story = with_one_back();
    story.view.reset(story.now);
    assert!(!drops(&mut story, 3));
    story.pass_with(None, 1);
    assert!(drops(&mut story, 3), "all say that they have no damage");
}

#[test]
fn new_leader_keeps_but_does_not_readmit_an_old_replica_while_a_member_is_silent() {
    let mut story = with_one_back();
    story.dies(1);
    story.view.reset(story.now);
    for _ in 0..3 {
        assert!(!drops(&mut story, 3));
        story.pass_with(None, 1);
        assert_eq!(story.group().moving, None);
    }
}

#[test]
fn replaced_replica_stays_until_quorum_has_configuration_without_it() {
    let mut story = with_one_back();
    let current = story.group().epoch;
    let last = Epoch(current.0 - 1);
    for (epoch, count, may_go) in [(last, 3, false), (current, 1, false), (current, 2, true)] {
        tell(&mut story, epoch, count);
        assert_eq!(
            story
                .view
                .is_unneeded(&story.fixture.0, FIRST, &device(3), last, story.now),
            may_go
        );
    }
}

#[test]
fn a_late_replica_is_kept_until_each_member_has_sent_a_heartbeat() {
    let mut story = with_one_back();
    story.dies(4);
    story.view.reset(story.now);
    story.pass_with(None, 8);
    assert!(!drops(&mut story, 3), "member 4 is down, and may have loss markers");
    let state = &story.fixture.0;
    let node = state.devices()[&device(4)].node;
    story.view.handle_start(node, &[device(4)].into(), state, story.now);
    assert!(!drops(&mut story, 3), "a registration does not report damage");
    story.alive.push(4);
    story.pass_with(None, 1);
    assert!(drops(&mut story, 3));
}

#[test]
fn replica_replaced_during_its_outage_is_kept_while_the_group_has_lost_blocks() {
    let mut story = with_one_back();
    damage(&mut story, true);
    assert!(!drops(&mut story, 3));
    story.pass_with(None, 6);
    story.configure(&[1, 2, 4], &[3]);
    story.dies(2);
    story.pass_with(None, 8);
    story.configure(&[1, 3, 4], &[]);
    story.pass_with(None, 5);
    assert_eq!(story.group().stale, [device(2)], "reads may wait for it");
    story.alive.push(2);
    story.pass_with(None, 1);
    assert!(!drops(&mut story, 2), "the others may have lost more blocks meanwhile");
}

/// Device `number`, of 1024 GiB, reports that it stores `used_gib`, of which the group's replica takes `replica_gib`.
fn report_usage(story: &mut Story, number: u8, used_gib: u64, replica_gib: Option<u64>) {
    story.fixture.apply(Story::uses(number, used_gib * GIB)).unwrap();
    let usage = &mut story.view.usage;
    usage.begin_report(device(number));
    // Other replicas that leave the device must not crowd out this one.
    for volume in (100..).map(VolumeId).take(crate::limits::LEAVING_REPLICAS_MAX) {
        usage.record_leaving(device(number), GroupId { volume, ..FIRST }, 0);
    }
    if let Some(gib) = replica_gib {
        let views = vec![(
            Layer(0),
            ViewBytes {
                new: gib * GIB,
                exclusive: 0,
            },
        )];
        usage.record(&story.fixture.0, &device(number), FIRST, views, None, story.now);
    }
    usage.end_report(device(number));
}

#[test]
fn former_member_is_chosen_as_spare_if_its_old_replica_plus_free_space_suffices() {
    for (kept_gib, expected) in [(Some(600), 3), (Some(100), 4), (None, 4)] {
        let mut story = with_one_back();
        story.dies(4);
        story.dies(5);
        story.configure(&[1, 2], &[]);
        report_usage(&mut story, 1, 600, Some(600));
        report_usage(&mut story, 3, 600, Some(600));
        assert!(!drops(&mut story, 3), "the group is degraded");
        report_usage(&mut story, 3, 600, kept_gib);
        story.pass_with(None, 80);
        assert_eq!(story.group().stale, [device(expected)], "{kept_gib:?} GiB kept");
    }
}

#[test]
fn the_leader_requests_the_size_of_an_old_replica_of_a_degraded_group() {
    let mut story = with_one_back();
    report_usage(&mut story, 3, 600, None);
    story.configure(&[1, 2], &[]);
    for is_wanted in [true, false] {
        assert!(!drops(&mut story, 3));
        assert_eq!(story.view.usage.wants_full_report(&device(3)), is_wanted);
        report_usage(&mut story, 3, 600, Some(600));
    }
}

#[test]
fn damage_report_of_a_dead_node_is_forgotten_once_its_replica_is_replaced() {
    let mut story = Story::new();
    story.attach(1, false);
    damage(&mut story, true);
    story.dies(1);
    story.pass_with(None, 12);
    story.configure(&[2, 3], &[]);
    story.pass_with(None, 30);
    assert!(story.view.is_damaged(FIRST.volume), "the replica may still return");
    story.pass_with(None, 30);
    assert_eq!(story.group().stale, [device(4)]);
    assert!(!story.view.is_damaged(FIRST.volume));
}

#[test]
fn lost_member_that_blocks_writes_is_replaced_while_an_absent_member_stays_listed() {
    let mut volume = create("v", GIB);
    (volume.settings.replicas, volume.settings.write_quorum) = (2, 2);
    let mut story = Story::of(volume);
    story.attach(1, false);
    story.dies(2);
    story.pass_with(None, 8);
    let command = MoveMember {
        volume: FIRST.volume,
        index: FIRST.index,
        epoch: story.group().epoch,
        from: device(2),
        to: device(3),
        purpose: MovePurpose::Safety,
        cause: String::new(),
    };
    story.fixture.apply(command).unwrap();
    story.configure(&[1, 2], &[3]);
    story.configure(&[1, 2, 3], &[]);
    story.configure(&[1, 3], &[]);
    damage(&mut story, true);
    story.pass_with(None, 5);
    let mut failure = Story::uses(3, 0);
    failure.devices[0].failed = true;
    story.fixture.apply(failure).unwrap();
    story.pass_with(None, 3);
    let group = story.group();
    assert_eq!(group.moving.as_ref().map(|it| it.from), Some(device(3)));
    assert!(group.stale.contains(&device(2)), "{group:?}");
}

#[test]
fn old_replica_counts_as_reusable_while_a_member_that_is_still_in_sync_is_down() {
    let mut story = with_one_back();
    report_usage(&mut story, 3, 600, None);
    story.dies(4);
    story.pass_with(None, 12);
    assert!(!drops(&mut story, 3));
    assert!(story.view.usage.wants_full_report(&device(3)));
    report_usage(&mut story, 3, 600, Some(600));
    let kept = story.view.usage.kept_replicas(&story.fixture.0, FIRST);
    assert_eq!(Vec::from_iter(kept), [(device(3), 600 * GIB)]);
}

#[test]
fn ejected_member_of_a_damaged_volume_is_not_replaced_because_of_a_drain() {
    let mut story = Story::new();
    story.attach(1, false);
    story.configure(&[1, 2], &[]);
    let drain = DrainNode {
        node: NodeId(3),
        drain: true,
        unresponsive: Vec::new(),
    };
    story.fixture.apply(drain).unwrap();
    // A new leader hears of the damage only when node 1 sends its first heartbeat.
    story.view.reset(story.now);
    story.dies(1);
    story.pass_with(None, 2);
    story.alive.push(1);
    damage(&mut story, true);
    story.pass_with(None, 20);
    assert_eq!(story.group().stale, [device(3)]);
    damage(&mut story, false);
    story.pass_with(None, 2);
    assert_eq!(story.group().stale, [device(4)]);
}

#[test]
fn damage_on_a_node_outside_the_group_does_not_undo_a_move() {
    let mut story = with_completed_move();
    story.view.record_damaged(NodeId(5), [FIRST.volume], &story.fixture.0);
    story.pass_with(None, 5);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![]));
    assert!(drops(&mut story, 3));
}

fn set_failed(story: &mut Story, number: u8, failed: bool) {
    let mut report = Story::uses(number, GIB);
    report.devices[0].failed = failed;
    story.fixture.apply(report).unwrap();
}

#[test]
fn failed_member_of_a_damaged_volume_stays_listed_beside_the_spare_of_its_host_and_rejoins() {
    let mut story = Story::new();
    put_on_one_host(&mut story, "a", [3, 4]);
    put_on_one_host(&mut story, "b", [2, 5]);
    story.attach(1, false);
    story.configure(&[1, 2], &[]);
    damage(&mut story, true);
    set_failed(&mut story, 3, true);
    story.pass_with(None, 5);
    assert_eq!(story.group().stale, [device(3), device(4)]);
    story.configure(&[1, 2], &[4]);
    story.configure(&[1, 2, 4], &[]);
    story.pass_with(None, 200);
    assert_eq!((story.group().moving, story.group().stale), (None, vec![device(3)]));

    set_failed(&mut story, 3, false);
    story.pass_with(None, 5);
    assert_eq!(story.group().moving.map(|it| it.to), Some(device(3)));
}

#[test]
fn two_failed_former_members_of_one_host_are_replaced_by_a_third_device_of_that_host() {
    let mut volume = create("v", GIB);
    (volume.settings.replicas, volume.settings.write_quorum) = (2, 2);
    volume.settings.allow_single_replica = true;
    let mut story = Story::of(volume);
    put_on_one_host(&mut story, "a", [2, 3]);
    put_on_one_host(&mut story, "a", [4, 5]);
    story.attach(1, false);
    damage(&mut story, true);
    let mut member = 2;
    for _ in 0..2 {
        set_failed(&mut story, member, true);
        story.configure(&[1], &[]);
        story.pass_with(None, 5);
        let spares = story.group().rebuilding;
        member = (3..=5).find(|it| spares.contains(&device(*it))).expect("a spare");
        story.configure(&[1], &[member]);
        story.configure(&[1, member], &[]);
    }
}
