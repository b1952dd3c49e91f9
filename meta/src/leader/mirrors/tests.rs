//! The assignment of rounds and probes.

use cairn_api::internal::{MirrorTaskResult, PollMirrorsRequest};
use cairn_api::limits::ROUNDS_PER_PEER_MAX;

use super::*;
use crate::health::operator;
use crate::leader::testing::Rig;
use crate::limits::{MIRROR_BURST_MAX, MIRROR_PACE_MS, MIRROR_SLICE_MS, MIRROR_TICKET_MS};
use crate::queries;
use crate::state::history::tests::V;
use crate::state::mirrors::ReleasePoints;
use crate::state::mirrors::tests::{NAME, PEER, create_follower, create_primary};
use crate::state::tests::{GIB, create};

fn empty() -> Rig {
    Rig::new(3)
}

impl Rig {
    /// Returns a cluster whose volume `v` is the only member of a primary.
    pub(crate) fn with_primary() -> Rig {
        let mut rig = empty();
        rig.apply(create("v", GIB));
        rig.apply(create_primary(&[V]));
        rig
    }

    /// Sends a report of `mover` with the result of a task, and returns the mover's tasks.
    pub(crate) fn poll_mirrors(&mut self, mover: u64, ended: Option<(u64, MirrorTaskResult)>) -> Vec<MirrorTask> {
        let request = PollMirrorsRequest {
            mover,
            peers: vec![PEER.into()],
            ended: ended.into_iter().collect(),
            ..Default::default()
        };
        self.call(|leader, cx| {
            leader.handle_mirror_report(cx, &operator(), request).unwrap();
            leader.assign_mirror_tasks(cx, &(String::new(), mover)).unwrap().tasks
        })
    }

    fn rounds_of(&mut self, mover: u64) -> Vec<MirrorTask> {
        self.poll_mirrors(mover, None)
            .into_iter()
            .filter(|it| it.round)
            .collect()
    }

    /// Fetches the due probe, and returns its result for a peer with `role`.
    pub(crate) fn probe_result(&mut self, role: admin::MirrorRole) -> Option<(u64, MirrorTaskResult)> {
        let probe = self.poll_mirrors(1, None).into_iter().find(|it| !it.round).unwrap();
        let peer = PeerMirror {
            id: self.fixture.mirror().id,
            role: role.into(),
            every_ms: 60_000,
            ..Default::default()
        };
        Some((
            probe.id,
            MirrorTaskResult {
                peer: Some(peer),
                ..Default::default()
            },
        ))
    }

    fn shown_mirror(&mut self) -> admin::Mirror {
        self.call(|leader, cx| queries::mirrors::get(&leader.view(cx), &operator(), NAME))
            .unwrap()
    }
}

#[test]
fn round_moves_to_another_mover_after_failure_or_timeout() {
    let mut rig = empty();
    rig.apply(create_follower(NAME));
    let first = rig.rounds_of(1).remove(0);
    assert_eq!(rig.rounds_of(2), []);
    let failure = Some(JobFailure::new(Code::PeerUnreachable, "no route"));
    rig.poll_mirrors(
        1,
        Some((
            first.id,
            MirrorTaskResult {
                failure: failure.clone(),
                ..Default::default()
            },
        )),
    );
    assert_eq!(rig.shown_mirror().failure, failure);
    assert_eq!(rig.rounds_of(2), []);
    rig.pass(1);
    assert_eq!(rig.rounds_of(1), []);
    assert_eq!(rig.rounds_of(2).len(), 1);
    rig.pass(MIRROR_LEASE_MS / 1000);
    assert_eq!(rig.rounds_of(1).len(), 1);
    assert_eq!(rig.rounds_of(2), []);
}

#[test]
fn a_long_round_yields_its_slot_to_a_waiting_mirror() {
    let mut rig = empty();
    for number in 0..=ROUNDS_PER_PEER_MAX {
        rig.apply(create_follower(&format!("m{number}")));
    }
    let first = rig.rounds_of(1);
    assert_eq!(first.len(), ROUNDS_PER_PEER_MAX);
    rig.pass_with(MIRROR_SLICE_MS / 1000, |rig| assert_eq!(rig.rounds_of(1), first));
    let mut second = rig.rounds_of(1);
    assert_eq!(second.pop().unwrap().mirror, format!("m{ROUNDS_PER_PEER_MAX}"));
    assert_eq!(second, first[1..]);
}

#[test]
fn peer_probe_result_from_before_a_mirror_role_change_is_ignored() {
    let mut rig = Rig::with_primary();
    let stale = rig.probe_result(admin::MirrorRole::Follower);
    rig.apply(rig.fixture.demotion());
    rig.poll_mirrors(1, stale);
    assert_eq!(rig.shown_mirror().peer_role(), admin::MirrorRole::Unspecified);
    let current = rig.probe_result(admin::MirrorRole::Primary);
    rig.poll_mirrors(1, current);
    rig.pass(1);
    assert_eq!(rig.shown_mirror().peer_role(), admin::MirrorRole::Primary);
    assert_eq!(rig.fixture.mirror().settings.every_ms, 60_000);
}

#[test]
fn an_expired_ticket_is_closed_with_a_reason() {
    let mut rig = Rig::with_primary();
    rig.apply(rig.fixture.demotion());
    rig.apply(rig.fixture.promotion(false));
    assert_eq!(rig.shown_mirror().switchover(), admin::Switchover::Requested);
    rig.pass_with(MIRROR_TICKET_MS / 1000 + 2, |rig| drop(rig.rounds_of(1)));
    let shown = rig.shown_mirror();
    assert_eq!(shown.switchover(), admin::Switchover::Unspecified);
    assert_eq!(shown.failure.unwrap().known_code(), Code::PeerUnreachable);
}

#[test]
fn mirror_snapshots_are_rate_limited_after_an_initial_burst() {
    let mut rig = Rig::with_primary();
    let seconds = 200;
    let mut taken = 0;
    rig.pass_with(seconds, |rig| {
        match rig.call(|leader, cx| leader.poll_point(cx, NAME, cx.unix_ms)) {
            Ok(point) => {
                taken += 1;
                rig.apply(ReleasePoints {
                    mirror: rig.fixture.mirror().to_ref(),
                    points: vec![point],
                    committed: 0,
                });
            }
            Err(refusal) => assert_eq!(refusal.code, Code::Busy),
        }
    });
    let allowed = MIRROR_BURST_MAX + seconds * 1000 / MIRROR_PACE_MS;
    assert!((allowed - 2..=allowed).contains(&taken), "{taken}");
}
