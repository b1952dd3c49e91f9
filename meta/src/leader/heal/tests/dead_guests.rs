//! Tests of the conditions under which a guest counts as dead (D7, D10).

use cairn_proto::guests::{Claim, ClaimKind, Guest};
use cairn_proto::ids::Family;

use super::*;
use crate::leader::heal::liveness::ExportEvidence;
use crate::state::guests::Liveness;
use crate::state::tests::forced_claim;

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
        story.fixture.apply(forced_claim(claim)).unwrap();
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
fn guest_is_declared_dead_after_holder_timeout_even_if_a_repair_worker_attaches() {
    let (mut story, generation) = Story::with_device();
    assert!(!story.is_dead_after(3 * DEAD_AFTER_S, Some(generation)));
    assert!(!story.is_dead_after(DEAD_AFTER_S - 2, None));
    assert!(story.is_dead_after(3, None));
    story.attach(9, true);
    assert!(story.is_dead_after(1, None));
}

#[test]
fn dead_guest_timer_starts_at_detach_or_election_and_is_not_reset_by_probes() {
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

impl Story {
    /// Lets a new VM claim the volume once a second, after `each_second` has run. Returns the first certain finding,
    /// and the seconds that it took.
    fn contest(&mut self, each_second: impl FnMut(&mut Story) -> ExportEvidence) -> (Liveness, u64) {
        let claim = Claim {
            run: ClientId([2; 16]),
            number: ClaimNumber(1),
            guest: Guest {
                name: GuestName([2; 16]),
                ..Guest::default()
            },
            kind: ClaimKind::Take,
            turn: GuestTurn(1),
            holds: false,
            known_since: ClaimNumber(1),
            rings: None,
            may_wait: false,
        };
        self.contest_with(&claim, each_second)
    }

    fn contest_with(
        &mut self,
        claim: &Claim,
        mut each_second: impl FnMut(&mut Story) -> ExportEvidence,
    ) -> (Liveness, u64) {
        for seconds in 0..DEAD_AFTER_S {
            let export = each_second(self);
            match self
                .view
                .guest_liveness(&self.fixture.0, VolumeId(1), claim, export, self.now)
            {
                Liveness::Unknown => self.pass(1),
                certain => return (certain, seconds),
            }
        }
        (Liveness::Unknown, DEAD_AFTER_S)
    }

    fn ping(&mut self) -> ExportEvidence {
        self.view
            .record_pings(NodeId(2), [ClientId([1; 16])].into_iter(), self.now);
        ExportEvidence::default()
    }

    /// Returns a story whose guest has had the volume for long, and has just shown a sign of life.
    fn with_old_guest() -> (Story, Generation) {
        let (mut story, generation) = Story::with_device();
        assert!(!story.is_dead_after(2 * DEAD_AFTER_S, Some(generation)));
        story.ping();
        (story, generation)
    }
}

const CONFIRM_S: u64 = GUEST_CONFIRM_MS / 1000;
const SILENCE_S: u64 = GUEST_SILENCE_MS / 1000;

#[test]
fn guest_counts_as_alive_while_its_export_pings_devices_but_not_the_leader() {
    let (mut story, _) = Story::with_old_guest();
    assert_eq!(story.contest(Story::ping), (Liveness::Alive, CONFIRM_S));
}

#[test]
fn guest_of_a_hung_export_is_dead_for_a_competing_claim_despite_open_connections() {
    let (mut story, generation) = Story::with_old_guest();
    let finding = story.contest(|story| {
        story.held(generation);
        ExportEvidence::default()
    });
    assert_eq!(finding, (Liveness::Dead, SILENCE_S));
    assert!(
        !story.is_dead_after(DEAD_AFTER_S, Some(generation)),
        "D7 keeps its own rule"
    );
}

#[test]
fn new_leader_waits_the_full_timeout_before_declaring_a_guest_dead() {
    let (mut story, generation) = Story::with_old_guest();
    assert!(!story.is_dead_after(DEAD_AFTER_S, Some(generation)));
    story.view.reset(story.now);
    let (finding, seconds) = story.contest(|_| ExportEvidence::default());
    assert!(
        finding == Liveness::Dead && seconds >= SILENCE_S,
        "{finding:?} after {seconds} s"
    );
}

#[test]
fn detached_guest_counts_as_alive_until_its_export_reports_its_exit() {
    let (mut story, _) = Story::with_old_guest();
    story.detach(true);
    story.pass(2 * DEAD_AFTER_S);
    let report = |story: &mut Story| ExportEvidence {
        reported_at: Some(story.now),
        has_exited: false,
    };
    assert_eq!(story.contest(report), (Liveness::Alive, CONFIRM_S));
    story.view.record_guest_gone(VolumeId(1), GuestTurn(0), story.now);
    assert_eq!(
        story.contest(report),
        (Liveness::Alive, 0),
        "the report is about an earlier guest"
    );
    story.view.record_guest_gone(VolumeId(1), GuestTurn(1), story.now);
    assert_eq!(story.contest(report), (Liveness::Dead, 0));
}

#[test]
fn guest_is_not_declared_dead_while_the_leader_cannot_reach_its_devices() {
    let (mut story, _) = Story::with_old_guest();
    story.alive = vec![3, 4, 5];
    story.settings.rebuild_after *= 10;
    assert_eq!(story.contest(|_| ExportEvidence::default()).0, Liveness::Unknown);
}

/// The source of a migration has left, and its target never claims the volume.
#[test]
fn only_a_claim_by_the_same_vm_waits_for_a_pending_migration_up_to_a_timeout() {
    let mut story = Story::new();
    let claim = |device: u8, family: u8, kind, turn| Claim {
        run: ClientId([device; 16]),
        number: ClaimNumber(1),
        guest: Guest {
            name: GuestName([device; 16]),
            family: Some(Family([family; 16])),
            ..Guest::default()
        },
        kind,
        turn: GuestTurn(turn),
        holds: false,
        known_since: ClaimNumber(1),
        rings: None,
        may_wait: false,
    };
    for (device, kind, turn) in [
        (1, ClaimKind::Plug, 0),
        (2, ClaimKind::Plug, 1),
        (1, ClaimKind::Exited, 1),
    ] {
        let command = forced_claim(claim(device, 1, kind, turn));
        story.fixture.apply(command).unwrap();
    }
    let mut contest = |claim| story.contest_with(&claim, |_| ExportEvidence::default());
    assert_eq!(contest(claim(3, 2, ClaimKind::Plug, 1)), (Liveness::Alive, 0));
    assert_eq!(
        contest(claim(4, 1, ClaimKind::Plug, 1)),
        (Liveness::Alive, FOLLOWER_CLAIM_WAIT_MS / 1000)
    );
}
