//! The wait for a silent device, maintenance, the drain of a device, and what health counts.

use super::*;
use crate::leader::heal::condition::{HealthEvaluator, Totals};

/// Device 3 has just died, and the holder has ejected it.
fn without_3() -> Story {
    let mut story = Story::new();
    story.attach(1, false);
    story.dies(3);
    story.configure(&[1, 2], &[]);
    story
}

fn totals(story: &Story) -> Totals {
    let mut conditions = HealthEvaluator::new(&story.fixture.0, &story.view, story.now, &story.settings);
    let mut totals = Totals::default();
    totals.add(&conditions.volume(VolumeId(1)).unwrap());
    totals
}

#[track_caller]
fn assert_replaced_after(story: &mut Story, seconds: u64) {
    story.pass_with(None, seconds - 2);
    assert_eq!(story.count(EventKind::Replaced), 0);
    story.pass_with(None, 3);
    assert_eq!(story.count(EventKind::Replaced), 1);
}

#[test]
fn rebuild_timer_spans_leader_changes_but_pauses_without_leader() {
    let mut story = without_3();
    for _ in 0..3 {
        story.pass_with(None, 15);
        story.now += Duration::from_secs(3600);
        story.view.reset(story.now);
    }
    assert_replaced_after(&mut story, 15);
    story.pass_with(None, 10);
    story.proposed.clear();
    story.pass_with(None, 30);
    assert_eq!(story.proposed, [], "a dead disk does not fill the log");
}

#[test]
fn brief_return_resets_rebuild_timer_for_next_leader_too() {
    let mut story = without_3();
    story.pass_with(None, 50);
    story.alive.push(3);
    story.pass_with(None, 1);
    story.dies(3);
    story.view.reset(story.now);
    assert_replaced_after(&mut story, 60);
}

#[test]
fn rebuild_timer_starts_when_maintenance_ends() {
    let mut story = without_3();
    story
        .fixture
        .apply(SetMaintenance {
            node: NodeId(3),
            duration_ms: 300_000,
            force: false,
            unresponsive: vec![],
        })
        .unwrap();
    story.pass_with(None, 300);
    assert_eq!((totals(&story).degraded, totals(&story).in_maintenance), (1, 1));
    story.fixture.apply(Expire { now_ms: 400_000 }).unwrap();
    assert_eq!(totals(&story).in_maintenance, 0);
    assert_replaced_after(&mut story, 60);
}

#[test]
fn drained_device_is_evacuated_and_dead_one_is_not_waited_for() {
    let drain = DrainDevice {
        device: device(3),
        drain: true,
        unresponsive: vec![],
    };
    let mut story = Story::new();
    story.fixture.apply(drain.clone()).unwrap();
    story.pass(1);
    assert_eq!(story.group().moving.map(|moving| moving.from), Some(device(3)));

    let mut story = Story::new();
    story.dies(3);
    story.pass(15);
    assert_eq!(story.keeper(), None);
    story.fixture.apply(drain).unwrap();
    story.pass(1);
    assert!(story.keeper().is_some());
}

#[test]
fn member_missing_blocks_is_not_a_healthy_replica() {
    let mut story = Story::new();
    let progress = Progress {
        connected: true,
        lacking_blocks: 1,
        ..Progress::default()
    };
    let group = GroupReport {
        compared_percent: 100,
        epoch: story.group().epoch,
        phase: GroupPhase::Serving,
        members: [(device(3), progress)].into(),
    };
    story.attach(1, false);
    story.hear(None, group);
    assert_eq!((totals(&story).degraded, totals(&story).below_quorum), (1, 0));
    story.detach(true);
    assert_eq!((totals(&story).degraded, totals(&story).repairs), (0, 0));
}

#[test]
fn rejoined_replica_is_not_counted_as_degraded_by_an_outdated_report() {
    let mut story = without_3();
    story.alive.push(3);
    story.pass_with(None, 1);
    story.configure(&[1, 2], &[3]);
    story.configure(&[1, 2, 3], &[]);
    assert_eq!(totals(&story).degraded, 0);
}
