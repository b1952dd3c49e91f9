//! The assignment of rounds and probes.

use cairn_api::internal::{MirrorTaskResult, PollJobsRequest};
use cairn_api::limits::ROUNDS_PER_PEER_MAX;
use cairn_proto::level::Level;

use super::*;
use crate::health::operator;
use crate::leader::testing::Rig;
use crate::limits::{MIRROR_BURST_MAX, MIRROR_PACE_MS, MIRROR_SLICE_MS, MIRROR_TICKET_MS, MOVER_LEASE_MS};
use crate::queries;
use crate::state::history::tests::V;
use crate::state::mirrors::tests::{NAME, PEER, create_follower, create_primary};
use crate::state::mirrors::{MakeOffer, MirrorSource, ReleasePoints, SkippedVolume};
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
        let request = PollJobsRequest {
            mover,
            peers: vec![PEER.into()],
            ended_tasks: ended.into_iter().collect(),
            ..Default::default()
        };
        self.call(|leader, cx| {
            leader
                .handle_mover_report(cx, &operator(), Level::default(), request)
                .unwrap();
            leader.assign_jobs(cx, &(String::new(), mover)).unwrap().tasks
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
    rig.pass(MOVER_LEASE_MS / 1000);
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

/// Stops the nodes `numbers`, and waits until the leader has noticed that.
fn stop_nodes(rig: &mut Rig, numbers: &[u8]) {
    numbers.iter().for_each(|number| rig.stop_node(*number));
    rig.pass(30);
}

#[test]
fn switchover_is_refused_on_either_side_unless_each_member_has_a_write_quorum_there() {
    let mut follower = empty();
    follower.apply(create_follower(NAME));
    follower.fixture.copy_point(1, &["v"]);
    let mut described = follower.state().mirror_state(NAME, PEER, 0).unwrap().public.unwrap();
    described.set_role(admin::MirrorRole::Primary);
    let source = MirrorSource::of(&described).unwrap();
    let mut primary = Rig::with_primary();
    let mover = primary.add_principal("mover", 9, cairn_trust::Role::Mover);
    let offer = Command::from(MakeOffer {
        mirror: primary.fixture.mirror().to_ref(),
        ticket: 1,
        epoch: primary.fixture.mirror().offer_epoch(),
    });
    for (node, refusal) in [(1, None), (2, Some(Code::SwitchoverRefused))] {
        stop_nodes(&mut follower, &[node]);
        let checked = follower.call(|leader, cx| leader.view(cx).check_can_follow(NAME, &source));
        assert_eq!(checked.err().map(|it| it.code), refusal);
        stop_nodes(&mut primary, &[node]);
        let planned = primary.call_as(&mover, |leader, cx, access| {
            leader.try_mirror_command(cx, (&mover, access), NAME, &offer)
        });
        assert_eq!(planned.err().map(|it| it.code), refusal);
    }
}

#[test]
fn point_leaves_out_a_member_whose_devices_are_down() {
    let mut rig = Rig::with_primary();
    let mut single = create("single", GIB);
    (single.settings.replicas, single.settings.write_quorum) = (1, 1);
    single.settings.allow_single_replica = true;
    rig.apply(single);
    let id = rig.state().names()["single"];
    rig.apply(crate::state::mirrors::UpdateMirror {
        mirror: rig.fixture.mirror().to_ref(),
        add: vec![id],
        ..Default::default()
    });
    let own = rig.state().groups_of(id).next().unwrap().1.in_sync[0];
    let node = (1..=3)
        .find(|number| crate::state::tests::device(*number) == own)
        .unwrap();
    stop_nodes(&mut rig, &[node]);
    rig.pass_with(3, |rig| {
        drop(rig.call(|leader, cx| leader.poll_point(cx, NAME, cx.unix_ms)))
    });
    let point = &rig.fixture.mirror().points[0];
    let skipped = Vec::from_iter(point.skipped.values().map(|it| it.name.as_str()));
    assert_eq!((point.layers.len(), skipped), (1, vec!["single"]));
}

#[test]
fn primary_reports_a_volume_that_the_follower_has_skipped() {
    let mut rig = Rig::with_primary();
    rig.poll_mirrors(1, None);
    let snapshots = rig.fixture.point_snapshots(1);
    rig.apply(snapshots);
    let volume = SkippedVolume {
        name: "v".into(),
        reason: Refusal::new(Code::KeyUnavailable, "no key").into(),
    };
    let key = *rig.fixture.mirror().members.keys().next().unwrap();
    rig.apply(ReleasePoints {
        mirror: rig.fixture.mirror().to_ref(),
        points: Vec::new(),
        committed: 1,
        skipped: [(key, volume)].into(),
    });
    let shown = rig.shown_mirror();
    assert_eq!(shown.condition().text, "incomplete");
    assert_eq!(shown.volumes[0].condition().text, "skipped");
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
                    skipped: Default::default(),
                });
            }
            Err(refusal) => assert_eq!(refusal.code, Code::Busy),
        }
    });
    let allowed = MIRROR_BURST_MAX + seconds * 1000 / MIRROR_PACE_MS;
    assert!((allowed - 2..=allowed).contains(&taken), "{taken}");
}
