//! Ejected members and spares that are up, but fail to join.

use super::*;

/// Device 3 is ejected, and then fails `count` attempts to rejoin, of 4 s each.
fn after_failures(count: u32) -> Story {
    let mut story = Story::new();
    story.attach(1, false);
    story.configure(&[1, 2], &[]);
    fail_to_join(&mut story, 3, count);
    story
}

/// Lets device `number` fail `count` attempts to join, of 4 s each.
fn fail_to_join(story: &mut Story, number: u8, count: u32) {
    for _ in 0..count {
        story.configure(&[1, 2], &[number]);
        story.pass_with(None, 2);
        story.configure(&[1, 2], &[]);
        story.pass_with(None, 2);
    }
}

/// Device 3 is lost, and the spare 4 is to replace it.
fn with_spare() -> Story {
    let mut story = after_failures(0);
    story.dies(3);
    story.pass_with(None, 70);
    assert_eq!(story.group().rebuilding, [device(4)]);
    story
}

#[test]
fn member_that_keeps_failing_to_rejoin_is_replaced_after_timeout() {
    let mut story = after_failures(3);
    story.pass_with(None, 45);
    assert_eq!(story.group().stale, [device(3)]);
    story.pass_with(None, 10);
    assert_eq!(story.group().stale, [device(4)]);
    let says_why = |it: &Command| format!("{it:?}").contains("keeps failing to resync");
    assert!(story.proposed.iter().any(says_why));
}

#[test]
fn member_with_few_failures_or_a_running_attempt_is_not_replaced() {
    let mut story = after_failures(2);
    story.pass_with(None, 100);
    assert_eq!(story.group().stale, [device(3)]);

    let mut story = after_failures(3);
    story.configure(&[1, 2], &[3]);
    story.pass_with(None, 100);
    assert_eq!(story.group().joining, [device(3)]);
}

#[test]
fn member_that_fails_to_rejoin_stays_while_another_replica_is_damaged() {
    let mut story = after_failures(3);
    story.view.record_damaged(NodeId(1), [VolumeId(1)], &story.fixture.0);
    story.pass_with(None, 100);
    assert_eq!(story.group().stale, [device(3)]);
}

#[test]
fn spare_that_keeps_failing_to_join_is_replaced_and_its_successor_gets_more_attempts() {
    let mut story = with_spare();
    fail_to_join(&mut story, 4, 3);
    story.pass_with(None, 60);
    assert_eq!(story.group().rebuilding, [device(5)]);

    fail_to_join(&mut story, 5, 11);
    story.pass_with(None, 60);
    assert_eq!(story.group().rebuilding, [device(5)]);
    fail_to_join(&mut story, 5, 1);
    assert_ne!(story.group().rebuilding, [device(5)]);
}

#[test]
fn rebuild_counts_as_stalled_while_its_attempts_keep_failing() {
    let mut story = with_spare();
    let id = *story.fixture.0.groups().keys().next().unwrap();
    let stalled = |story: &Story| story.view.stalled_copy(&story.fixture.0, id, story.now);
    (5..=NODES).for_each(|node| story.dies(node));
    story.pass_with(None, 10);
    fail_to_join(&mut story, 4, 10);
    assert_eq!(stalled(&story), None);
    fail_to_join(&mut story, 4, 10);
    assert_eq!(stalled(&story), Some(device(4)));
    story.configure(&[1, 2], &[4]);
    story.pass_with(None, 62);
    assert!(!story.view.has_failure_streak(id, &device(4), story.now));
}
