//! Volumes that were created while a replica had no place.

use super::*;

/// Nodes 3 to 5 are down, and volume `w` is on 1 and 2. Returns its group.
fn created_short() -> (Story, GroupId) {
    let mut story = Story::new();
    story.alive = vec![1, 2];
    story.pass(6);
    let unresponsive = [3, 4, 5].map(device).to_vec();
    story
        .fixture
        .apply(CreateVolume {
            unresponsive,
            ..create("w", GIB)
        })
        .unwrap();
    story.pass(2);
    let id = *story.fixture.0.unhealthy_groups().get_min().unwrap();
    assert_eq!(story.fixture.0.groups()[&id].stale, [device(4)]);
    assert!(story.view.tasks.is_empty());
    (story, id)
}

#[test]
fn volume_created_degraded_is_rebuilt_on_the_first_device_that_returns() {
    for returns in [4, 5] {
        let (mut story, id) = created_short();
        story.alive.push(returns);
        story.pass(2);
        assert_eq!(story.fixture.0.groups()[&id].stale, [device(returns)]);
        assert!(story.view.tasks.contains_key(&id.volume), "a node fills it");
        assert_eq!(story.group().epoch, Epoch(1), "the older volume waits for node 3");
    }
}
