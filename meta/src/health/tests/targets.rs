//! Problems of remote hosts.

use cairn_proto::guests::ClaimKind;

use super::{Case, Cured};
use crate::leader::testing::Rig;

pub(super) fn missing_nvme_path_is_reported_until_the_host_connects_to_the_serving_export(case: Case) -> Cured {
    let mut rig = Rig::with_portals(true);
    let a = rig.allow("nqn.a");
    let b = rig.allow("nqn.b");
    rig.serve_path(1, a);
    rig.pass_connected(4, &[a], &[b]);
    rig.claim_as(2, b, ClaimKind::Path);
    case.given(rig)
        .caused_by("v", |rig| rig.pass_connected(4, &[a], &[b]))
        .mentions("host `nqn.b` can't access")
        .mentions("export `e2` would cut off host `nqn.a`")
        .cured_by(|rig| rig.pass_connected(1, &[a, b], &[b]))
}

pub(super) fn a_standby_path_is_down_until_its_export_reports(case: Case) -> Cured {
    let mut rig = Rig::with_portals(false);
    rig.allow("nqn.a");
    case.given(rig)
        .caused_by("e2", |rig| rig.pass_with(6, |rig| drop(rig.report_initiators(1, &[]))))
        .mentions("`v`")
        .cured_by(|rig| rig.pass_connected(1, &[], &[]))
}

pub(super) fn initiator_denial_is_reported_pending_until_the_holder_confirms_it(case: Case) -> Cured {
    let mut rig = Rig::with_portals(false);
    let a = rig.allow("nqn.a");
    rig.serve_path(1, a);
    rig.deny("nqn.a");
    case.given(rig)
        .caused_by("v", |rig| rig.pass(11))
        .mentions("`nqn.a`")
        .cured_by(|rig| drop(rig.claim_as(1, a, ClaimKind::Drained)))
}

pub(super) fn a_host_is_unconfirmed_after_a_recovery_until_it_is_allowed_again(case: Case) -> Cured {
    let mut rig = Rig::with_portals(false);
    let backup = rig.state().clone();
    let a = rig.allow("nqn.a");
    rig.serve_path(1, a);
    case.given(rig)
        .caused_by("v", |rig| rig.recover_while_serving(backup, &[a]))
        .mentions("cairn volume allow v")
        .cured_by(|rig| assert_ne!(rig.allow("nqn.a"), a))
}
