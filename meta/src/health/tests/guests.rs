//! Problems of guests and of the exports that serve them.

use cairn_api::admin::WaitReason;
use cairn_api::internal::{ReportAttachmentsRequest, WaitReport};
use cairn_proto::level::Level;
use cairn_trust::Role;

use super::{Case, Cured, with_volume};
use crate::leader::exports::registration;
use crate::leader::testing::{Rig, VERSION};
use crate::state::access::Caller;
use crate::state::exports::Export;
use crate::state::history::tests::V;
use crate::state::tests::attach;

/// Returns a cluster in which client 1 of the returned hypervisor has attached volume `v`.
fn with_guest() -> (Rig, Caller) {
    let mut rig = with_volume();
    let hypervisor = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    rig.apply_as(&hypervisor, attach("v", 1, false));
    (rig, hypervisor)
}

pub(super) fn a_silent_export_with_guests_is_down_until_it_reports_again(case: Case) -> Cured {
    let (mut rig, hypervisor) = with_guest();
    let export = Export {
        principal: hypervisor.name.clone(),
        host: "host1".into(),
        listen: "/run/cairn".into(),
        from: String::new(),
        version: VERSION.into(),
        level: Level::FIRST,
        ids: vec![[1; 16]],
    };
    let command = rig.call(|leader, cx| registration(&leader.view(cx), export.clone()));
    rig.apply_as(&hypervisor, command.unwrap());
    let report = |rig: &mut Rig| {
        rig.call(|leader, cx| leader.handle_export_report(cx, &export, false))
            .unwrap();
    };
    rig.pass_with(10, report);
    case.given(rig)
        .caused_by("host1", |rig| rig.pass(6))
        .mentions("`v`")
        .cured_by(report)
}

pub(super) fn a_guest_waits_until_its_client_reports_that_io_has_resumed(case: Case) -> Cured {
    let (rig, hypervisor) = with_guest();
    let report = |rig: &mut Rig, reason: WaitReason| {
        let request = ReportAttachmentsRequest {
            waits: vec![WaitReport {
                volume_id: V.0,
                waited_ms: 6000,
                reason: reason.into(),
                progress_percent: None,
            }],
            ..ReportAttachmentsRequest::default()
        };
        rig.call_as(&hypervisor, |leader, cx, access| {
            leader.handle_attachment_reports(cx, access, request)
        })
        .unwrap();
    };
    case.given(rig)
        .caused_by("v", |rig| report(rig, WaitReason::Replicas))
        .cured_by(|rig| report(rig, WaitReason::Unspecified))
}
