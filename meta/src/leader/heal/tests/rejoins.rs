//! Ejected members that are up, but fail to rejoin.

use super::*;

/// Device 3 is ejected, and then fails `count` attempts to rejoin, of 4 s each.
fn after_failures(count: u32) -> Story {
    let mut story = Story::new();
    story.attach(1, false);
    story.configure(&[1, 2], &[]);
    for _ in 0..count {
        story.configure(&[1, 2], &[3]);
        story.pass_with(None, 2);
        story.configure(&[1, 2], &[]);
        story.pass_with(None, 2);
    }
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
