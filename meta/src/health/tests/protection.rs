//! The comparison of a volume's protection with what is requested for it.

use cairn_api::admin::SafeguardKind;
use cairn_proto::ids::VolumeId;

use super::*;
use crate::health::protection::of_volume;
use crate::state::history::tests::{V, W, clone};
use crate::state::mirrors::tests::create_primary;
use crate::state::replicas::redundancy::tests::set;

fn with_clone() -> Rig {
    let mut rig = with_volume();
    let layer = rig.fixture.take(V, "s");
    rig.apply(clone(V, layer, "w"));
    rig.pass(2);
    rig
}

/// Returns the shortfalls of volume `id`, and checks that the status has a problem with the code of each.
#[track_caller]
pub(super) fn shortfalls(rig: &mut Rig, id: VolumeId) -> Vec<(SafeguardKind, ProblemCode)> {
    let safeguards = rig.call(|leader, cx| of_volume(&leader.view(cx), &operator(), id));
    let mut all = Vec::new();
    for safeguard in &safeguards {
        for shortfall in &safeguard.shortfalls {
            let code = ProblemCode::parse(&shortfall.code).unwrap();
            assert_ne!(problems(rig, code), [], "{shortfall:?}");
            all.push((safeguard.kind(), code));
        }
    }
    all
}

pub(super) fn a_clone_lacks_protection_while_its_origin_has_fewer_replicas(case: Case) -> Cured {
    case.given(with_clone())
        .caused_by("w", |rig| {
            rig.apply(set(1));
            rig.pass(2);
            assert_eq!(
                shortfalls(rig, W),
                [(SafeguardKind::Replicas, ProblemCode::ProtectionLacking)]
            );
            rig.elect(crate::leader::testing::OWN_ID);
            rig.pass(7);
        })
        .mentions("reads from its origin `v`, which has 1")
        .cured_by(|rig| drop(rig.apply(update("w", |it| it.settings.replicas = Some(1)))))
}

#[test]
fn shortfalls_of_a_volume_are_the_problems_that_concern_it() {
    let mut rig = with_clone();
    assert_eq!(shortfalls(&mut rig, V), []);
    rig.apply(schedule(Some("s3")));
    rig.apply(create_primary(&[V]));
    rig.pass(60);
    stop_nodes(&mut rig, &[1]);
    let degraded = (SafeguardKind::Replicas, ProblemCode::VolumesDegraded);
    let found = shortfalls(&mut rig, V);
    assert_eq!(found[..2], [degraded, (SafeguardKind::Backups, ProblemCode::NoMover)]);
    assert_eq!(found[2..], [(SafeguardKind::Mirror, ProblemCode::MirrorFailing)]);
    assert_eq!(
        shortfalls(&mut rig, W),
        [degraded; 2],
        "its own replica, and that of its origin"
    );
    assert_eq!(
        problems(&mut rig, ProblemCode::ProtectionLacking),
        [],
        "each has a problem already"
    );
}
