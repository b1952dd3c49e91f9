//! When a guest counts as dead (D7).

use cairn_proto::guests::{Claim, ClaimKind, Guest};

use super::*;

const DEAD_AFTER_S: u64 = HOLDER_SILENCE_MS / 1000;

impl Story {
    /// Client 1 holds the volume for a block device.
    fn with_device() -> (Story, Generation) {
        let mut story = Story::new();
        let guest = Guest {
            name: GuestName([1; 16]),
            ..Guest::default()
        };
        let claim = Claim {
            run: ClientId([1; 16]),
            number: ClaimNumber(1),
            guest,
            kind: ClaimKind::Plug,
            turn: GuestTurn(0),
            holds: false,
            known_since: ClaimNumber(1),
            rings: None,
            may_wait: false,
        };
        story
            .fixture
            .apply(ClaimVolume {
                volume: by_name("v"),
                claim,
                dead: None,
            })
            .unwrap();
        let generation = story.attach(1, false);
        (story, generation)
    }

    /// `held` is an attachment that lives meanwhile.
    fn is_dead_after(&mut self, seconds: u64, held: Option<Generation>) -> bool {
        for _ in 0..seconds {
            if let Some(generation) = held {
                self.held(generation);
            }
            self.pass(1);
        }
        self.view.dead_guest(VolumeId(1), &self.fixture.0, self.now).is_some()
    }
}

#[test]
fn a_guest_dies_with_its_holder_and_a_repair_worker_does_not_prolong_that() {
    let (mut story, generation) = Story::with_device();
    assert!(!story.is_dead_after(3 * DEAD_AFTER_S, Some(generation)));
    assert!(!story.is_dead_after(DEAD_AFTER_S - 2, None));
    assert!(story.is_dead_after(3, None));
    story.attach(9, true);
    assert!(story.is_dead_after(1, None));
}

#[test]
fn a_guest_without_a_holder_counts_from_the_release_and_the_election_whoever_probes() {
    let (mut story, generation) = Story::with_device();
    assert!(!story.is_dead_after(2 * DEAD_AFTER_S, Some(generation)));
    story.detach(true);
    assert!(!story.is_dead_after(0, None) && !story.is_dead_after(DEAD_AFTER_S - 2, None));
    let probe = Some(story.attach(2, false));
    assert!(story.is_dead_after(4, probe));
    story.view.reset(story.now);
    assert!(!story.is_dead_after(0, None) && !story.is_dead_after(DEAD_AFTER_S - 2, probe));
    assert!(story.is_dead_after(4, probe));
}
