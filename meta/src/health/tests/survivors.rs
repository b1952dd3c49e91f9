//! A survivor of an accepted loss rejects the comparison of its group (rule FD21).

use cairn_api::ProblemCode;
use cairn_api::admin::GroupPhase;
use cairn_api::internal::{AttachmentReport, GroupReport, MemberReport, MemberRole, ReportAttachmentsRequest};
use cairn_trust::Role;

use super::{DEVICE_1, fill_device_1, problems, start_nodes, stop_nodes};
use crate::leader::replica_waits::abandon_replicas;
use crate::leader::testing::Rig;
use crate::limits::HOLDER_SILENCE_MS;
use crate::state::access::Caller;
use crate::state::command::AbandonReplicas;
use crate::state::history::tests::V;
use crate::state::replicas::redundancy::tests::create_with;
use crate::state::tests::{attach, device};

/// Returns a cluster in which only the devices 1 and 2 have survived. A holder has reported that device 1, which is
/// `used_percent` full, rejects their comparison, and has then fallen silent.
fn with_rejecting_survivor(used_percent: u64) -> (Rig, Caller) {
    let mut rig = Rig::new(5);
    let mut volume = create_with(5);
    volume.settings.allow_single_replica = true;
    rig.apply(volume);
    stop_nodes(&mut rig, &[3, 4, 5]);
    rig.pass(10);
    fill_device_1(&mut rig, used_percent);
    rig.apply(AbandonReplicas {
        volume: V,
        lost: [3, 4, 5].map(|number| device(number).uuid).to_vec(),
        rejecting: Vec::new(),
    });
    assert_eq!(advice(&mut rig), None);

    let hypervisor = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    rig.apply_as(&hypervisor, attach("v", 1, true));
    report(&mut rig, &hypervisor, true);
    rig.pass(HOLDER_SILENCE_MS / 1000 + 1);
    (rig, hypervisor)
}

/// Sends a report of `holder`, in which device 1 `refuses` the comparison or takes part in it.
fn report(rig: &mut Rig, holder: &Caller, refuses: bool) {
    let member = MemberReport {
        device: Some(device(1).into()),
        role: MemberRole::InSync.into(),
        connected: true,
        refuses,
        ..Default::default()
    };
    let group = GroupReport {
        epoch: 2,
        phase: GroupPhase::Waiting.into(),
        members: vec![member],
        ..Default::default()
    };
    let report = AttachmentReport {
        volume_id: V.0,
        generation: rig.state().volumes()[&V].generation.get(),
        groups: vec![group],
        ..Default::default()
    };
    let request = ReportAttachmentsRequest {
        reports: vec![report],
        ..Default::default()
    };
    let response = rig.call_as(holder, |leader, cx, access| {
        leader.handle_attachment_reports(cx, access, request)
    });
    response.unwrap();
}

fn advice(rig: &mut Rig) -> Option<String> {
    problems(rig, ProblemCode::VolumesUnavailable)
        .pop()
        .map(|it| it.message)
}

#[test]
fn unreadable_survivor_is_reported_after_its_holder_has_left() {
    let advice = advice(&mut with_rejecting_survivor(10).0).unwrap();
    assert!(
        advice.contains("--lost 01010101") && !advice.contains("back online"),
        "{advice}"
    );
}

#[test]
fn full_survivor_is_reported_until_it_has_room() {
    let (mut rig, _) = with_rejecting_survivor(100);
    let said = advice(&mut rig).unwrap();
    assert!(
        said.contains(&format!("{DEVICE_1} is too full")) && !said.contains("--lost"),
        "{said}"
    );
    fill_device_1(&mut rig, 10);
    assert_eq!(advice(&mut rig), None);
}

#[test]
fn survivor_that_has_recovered_cannot_be_given_up() {
    let can_be_given_up =
        |rig: &mut Rig| rig.call(|leader, cx| abandon_replicas(&leader.view(cx), V, vec![device(1).uuid]).is_ok());
    let (mut rig, holder) = with_rejecting_survivor(10);
    assert!(can_be_given_up(&mut rig));
    report(&mut rig, &holder, false);
    assert!(!can_be_given_up(&mut rig));
    assert_eq!(advice(&mut rig), None);
}

#[test]
fn survivor_that_is_down_is_awaited_and_tried_again_when_it_returns() {
    let (mut rig, _) = with_rejecting_survivor(10);
    stop_nodes(&mut rig, &[1]);
    rig.pass(1);
    assert!(advice(&mut rig).unwrap().contains("back online"));
    start_nodes(&mut rig, &[1]);
    assert_eq!(advice(&mut rig), None);
}
