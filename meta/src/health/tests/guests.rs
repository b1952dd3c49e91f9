//! Problems of guests and of the exports that serve them.

use cairn_api::admin::WaitReason;
use cairn_api::internal::{ReportAttachmentsRequest, WaitReport};
use cairn_proto::ids::VolumeId;
use cairn_proto::level::Level;
use cairn_trust::Role;

use super::recovery::report_replicas;
use super::{Case, Cured, all_problems, with_volume};
use crate::leader::exports::registration;
use crate::leader::testing::{Rig, VERSION};
use crate::limits::SNAPSHOT_FREE_PERCENT_MIN;
use crate::state::access::Caller;
use crate::state::cluster::exports::Export;
use crate::state::history::tests::V;
use crate::state::recovery::tests::{finish, holding, told};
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

/// Reports that the guest of volume `v` has waited for 6 s. Without a reason, reports that its I/O has resumed.
fn report_wait(rig: &mut Rig, hypervisor: &Caller, reason: WaitReason) {
    report_wait_for(rig, hypervisor, V, reason);
}

/// Like [`report_wait`], for any volume.
pub(super) fn report_wait_for(rig: &mut Rig, hypervisor: &Caller, volume: VolumeId, reason: WaitReason) {
    let request = ReportAttachmentsRequest {
        waits: vec![WaitReport {
            volume_id: volume.0,
            waited_ms: 6000,
            reason: reason.into(),
            progress_percent: None,
        }],
        ..ReportAttachmentsRequest::default()
    };
    rig.call_as(hypervisor, |leader, cx, access| {
        leader.handle_attachment_reports(cx, access, request)
    })
    .unwrap();
}

pub(super) fn a_guest_waits_until_its_client_reports_that_io_has_resumed(case: Case) -> Cured {
    let (rig, hypervisor) = with_guest();
    case.given(rig)
        .caused_by("v", |rig| report_wait(rig, &hypervisor, WaitReason::Replicas))
        .cured_by(|rig| report_wait(rig, &hypervisor, WaitReason::Unspecified))
}

#[test]
fn wait_of_a_mover_is_no_wait_of_a_guest() {
    let (mut rig, hypervisor) = with_guest();
    let mover = rig.add_principal("mover", 101, Role::Mover);
    let mut is_reported = |caller| {
        report_wait(&mut rig, caller, WaitReason::Origin);
        all_problems(&mut rig).iter().any(|it| it.code == "guest-waits")
    };
    assert!(!is_reported(&mover));
    assert!(is_reported(&hypervisor));
}

#[test]
fn guest_blocked_on_metadata_gets_a_resize_hint_only_after_a_recovery() {
    for was_recovered in [false, true] {
        let (mut rig, hypervisor) = with_guest();
        if was_recovered {
            let replica = told(&rig.fixture, V);
            rig.recover(rig.state().clone());
            report_replicas(&mut rig, &[1, 2, 3], &[&replica]);
            rig.apply_as(&hypervisor, holding(1, &replica));
            rig.apply(finish(&[], &[]));
        }
        report_wait(&mut rig, &hypervisor, WaitReason::Metadata);
        let problems = all_problems(&mut rig);
        let wait = problems.iter().find(|it| it.code == "guest-waits").unwrap();
        assert_eq!(wait.message.contains("cairn volume resize"), was_recovered);
    }
}

/// A device rejects the write that would take it past 95 %, so its usage stays just below that.
#[test]
fn status_waits_and_snapshots_agree_on_whether_a_device_is_full() {
    for (used_per_mille, is_full) in [(944, false), (946, true), (949, true), (951, true)] {
        let (mut rig, hypervisor) = with_guest();
        let disk = rig.disk(1);
        disk.used_bytes = disk.capacity_bytes / 1000 * used_per_mille;
        rig.pass(2);
        report_wait(&mut rig, &hypervisor, WaitReason::Devices);

        let problems = all_problems(&mut rig);
        let is_reported = |text: &str| problems.iter().any(|problem| problem.message.contains(text));
        let findings = [
            is_reported("rejects new data"),
            is_reported("free space on a full device"),
            rig.state().check_space(V, SNAPSHOT_FREE_PERCENT_MIN).is_err(),
        ];
        assert_eq!(findings, [is_full; 3], "at {used_per_mille} per mille: {problems:?}");
    }
}
