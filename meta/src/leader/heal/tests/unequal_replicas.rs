//! Attachments that end with copies that are not equal.

use super::*;

const PAUSE: u64 = UNEQUAL_REPLICAS_PAUSE_MS / 1000;

#[test]
fn volume_released_with_unequal_replicas_gets_repair_worker_after_delay() {
    let mut story = Story::new();
    story.attach(1, false);
    story.pass_with(None, 20);
    story.detach(true);
    story.pass(200);
    assert_eq!(story.keeper(), None, "its copies are equal");

    story.attach(1, false);
    story.detach(false);
    story.pass(PAUSE - 1);
    assert_eq!(story.keeper(), None, "somebody may attach it at once");
    story.pass(2);
    assert_eq!(story.keeper(), Some(NodeId(1)));
    story.attach(8, true);
    story.pass_with(Some(1), 3);
    assert_eq!(story.keeper(), Some(NodeId(1)), "it is at work");
    story.detach(true);
    story.pass(1);
    assert_eq!(story.keeper(), None, "it has made them equal");
    story.pass(REPAIR_STUCK_MS.0 / 1000 + REPAIR_PAUSE_MS.0 / 1000);
    assert_eq!(story.keeper(), None);
}

#[test]
fn repair_worker_is_restarted_until_replicas_are_equal() {
    let mut story = Story::new();
    story.attach(1, false);
    story.detach(false);
    story.pass(PAUSE + 1);
    story.attach(8, true);
    story.pass_with(Some(1), 3);
    story.detach(false);
    story.pass(PAUSE + 1);
    assert!(story.keeper().is_some());
    story.attach(8, true);
    story.pass_with(Some(1), 2);
    // It dies without a word.
    story.dies(1);
    story.pass(8);
    story.alive.push(1);
    story.pass(REPAIR_WORKER_SILENCE_MS / 1000 + 1);
    assert!(story.keeper().is_some());
}

#[test]
fn dead_holder_triggers_repair_and_live_holder_does_not() {
    let mut story = Story::new();
    let generation = story.attach(1, false);
    for _ in 0..300 {
        story.held(generation);
        story.pass(1);
        assert_eq!(story.keeper(), None, "its connections live");
    }
    story.pass(HOLDER_SILENCE_MS / 1000 - 2);
    assert_eq!(story.keeper(), None, "it may be alive");
    story.pass(3);
    assert_eq!(story.keeper(), Some(NodeId(1)));
    // The guest comes back before the repair worker has attached.
    story.attach(1, false);
    story.pass(1);
    assert_eq!(story.keeper(), None);
    story.pass_with(None, 200);
    assert_eq!(story.keeper(), None);
}

#[test]
fn offline_member_is_awaited_before_replicas_are_reconciled() {
    let mut story = Story::new();
    story.attach(1, false);
    story.dies(2);
    story.pass_with(None, 10);
    story.detach(false);
    story.pass(30);
    assert_eq!(story.keeper(), None, "a repair worker would eject it");
    story.alive.push(2);
    story.pass(2);
    assert!(story.keeper().is_some());
}

#[test]
fn new_leader_knows_of_unequal_replicas() {
    let mut story = Story::new();
    story.attach(1, false);
    story.detach(false);
    story.view.reset(story.now);
    story.pass(1);
    assert_eq!(story.keeper(), None);
    story.pass(PAUSE + 1);
    assert!(story.keeper().is_some());
}

#[test]
fn revoked_holder_gets_a_repair_worker_to_fence_it_even_with_a_replica_offline() {
    use crate::state::access::tests::{apply, principal, revoke};
    let mut story = Story::new();
    story.dies(2);
    story.pass(10);
    let state = &mut story.fixture.0;
    let attach = crate::state::tests::attach(&state.volumes()[&VolumeId(1)].name, 1, false);
    apply(state, None, principal("h", 1, &[cairn_trust::Role::Hypervisor])).unwrap();
    apply(state, Some(("h", 1)), attach).unwrap();
    apply(state, None, revoke("h", false)).unwrap();
    story.pass(PAUSE + 2);
    assert!(story.keeper().is_some());
}

#[test]
fn repair_worker_of_a_degraded_volume_has_repairs_only_while_the_missing_member_is_up() {
    let mut story = Story::new();
    story.attach(1, false);
    story.dies(3);
    story.pass_with(None, 6);
    story.configure(&[1, 2], &[]);
    story.detach(false);
    story.pass(PAUSE + 1);
    assert!(story.view.has_task_without_repairs(VolumeId(1)));
    story.attach(8, true);
    story.pass_with(Some(1), 2);
    assert!(story.view.has_task_without_repairs(VolumeId(1)));

    story.alive.push(3);
    story.pass_with(Some(1), 2);
    assert_eq!(story.keeper(), Some(NodeId(1)));
    assert!(!story.view.has_task_without_repairs(VolumeId(1)));
}
