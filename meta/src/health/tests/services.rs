//! Problems of services that run without an optional part.

use cairn_api::internal::{Impairment, ReportImpairmentsRequest};

use super::{Case, Cured};
use crate::leader::testing::Rig;

/// Sends a report of node `n1` about `process`. Returns whether the leader accepts it.
fn report(rig: &mut Rig, process: &str, has_fallback: Option<bool>) -> bool {
    let impairment = has_fallback.map(|has_fallback| Impairment {
        message: "the part is broken".into(),
        has_fallback,
    });
    let request = ReportImpairmentsRequest {
        process: process.into(),
        impairments: Vec::from_iter(impairment),
    };
    let caller = rig.node(1).caller.clone();
    rig.call_as(&caller, |leader, cx, access| {
        leader.handle_impairments(cx, access, request)
    })
    .is_ok()
}

pub(super) fn node_service_is_reported_impaired_until_its_failed_component_recovers(case: Case) -> Cured {
    let mut rig = Rig::new(3);
    for foreign in ["node/n2", "node/n9", "meta/1", "export/n1", "n1"] {
        assert!(!report(&mut rig, foreign, Some(false)), "{foreign}");
    }
    case.given(rig)
        .caused_by("node/n1", |rig| assert!(report(rig, "node/n1", Some(false))))
        .mentions("the part is broken")
        .cured_by(|rig| assert!(report(rig, "node/n1", None)))
}

pub(super) fn service_in_fallback_mode_is_reported_until_its_reports_expire(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by("node/n1", |rig| assert!(report(rig, "node/n1", Some(true))))
        .cured_by(|rig| rig.pass(10))
}
