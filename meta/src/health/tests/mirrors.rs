//! Scenarios for the problems of mirrors.

use cairn_api::admin::MirrorRole;

use super::{Case, Cured};
use crate::leader::testing::Rig;
use crate::limits::{MIRROR_EVERY_DEFAULT_MS, MOVER_LEASE_MS};
use crate::state::mirrors::ReleasePoints;
use crate::state::mirrors::tests::NAME;

fn find_peer(rig: &mut Rig, role: MirrorRole) {
    let result = rig.probe_result(role);
    rig.poll_mirrors(1, result);
}

pub(super) fn a_mirror_is_late_after_two_intervals_until_its_follower_commits(case: Case) -> Cured {
    case.given(Rig::with_primary())
        .caused_by(NAME, |rig| rig.pass(2 * MIRROR_EVERY_DEFAULT_MS / 1000 + 2))
        .cured_by(|rig| {
            let snapshots = rig.fixture.point_snapshots(1);
            rig.apply(snapshots);
            rig.apply(ReleasePoints {
                mirror: rig.fixture.mirror().to_ref(),
                points: Vec::new(),
                committed: 1,
                skipped: Default::default(),
            });
        })
}

pub(super) fn mirror_is_reported_failing_while_no_mover_serves_its_peer_cluster(case: Case) -> Cured {
    let mut rig = Rig::with_primary();
    find_peer(&mut rig, MirrorRole::Follower);
    case.given(rig)
        .caused_by(NAME, |rig| rig.pass(MOVER_LEASE_MS / 1000 + 1))
        .mentions("no mover has the peer")
        .cured_by(|rig| drop(rig.poll_mirrors(1, None)))
}

pub(super) fn two_primaries_are_a_split_brain_until_one_is_demoted(case: Case) -> Cured {
    case.given(Rig::with_primary())
        .caused_by(NAME, |rig| find_peer(rig, MirrorRole::Primary))
        .cured_by(|rig| drop(rig.apply(rig.fixture.demotion())))
}

pub(super) fn mirror_with_two_followers_is_reported_until_one_is_promoted(case: Case) -> Cured {
    let mut rig = Rig::with_primary();
    rig.apply(rig.fixture.demotion());
    case.given(rig)
        .caused_by(NAME, |rig| find_peer(rig, MirrorRole::Follower))
        .cured_by(|rig| drop(rig.apply(rig.fixture.promotion(true))))
}
