//! Problems of network paths, and what healing does about them.

use cairn_api::ProblemCode;
use cairn_api::admin::Severity;
use cairn_api::internal::{PathFailure, PathFault, ReportPathsRequest, ReportPathsResponse};
use cairn_api::{Code, internal};
use cairn_proto::ids::{DeviceId, NodeId};
use cairn_trust::Role;

use super::{Case, Cured, problems, with_volume};
use crate::leader::testing::Rig;
use crate::state::Refusal;
use crate::state::access::Caller;
use crate::state::command::{ChangeSettings, DrainNode};
use crate::state::history::tests::V;
use crate::state::model::Group;
use crate::state::tests::{attach, device};

const REBUILD_AFTER_S: u64 = 30;

/// Returns a cluster of five nodes with volume `v` on the first three.
fn with_spares() -> Rig {
    let mut rig = with_volume();
    rig.add_node(4);
    rig.add_node(5);
    rig.apply(ChangeSettings {
        rebuild_after_ms: Some(REBUILD_AFTER_S * 1000),
        ..ChangeSettings::default()
    });
    rig
}

/// Returns [`with_spares`] after client 1 of the returned hypervisor has attached `v` and ejected device 1.
fn with_ejected_replica() -> (Rig, Caller) {
    let mut rig = with_spares();
    let hypervisor = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    rig.apply_as(&hypervisor, attach("v", 1, false));
    assert_eq!(rig.fixture.configure(1, 1, &[2, 3], &[]), Ok(None));
    (rig, hypervisor)
}

fn group(rig: &Rig) -> Group {
    rig.state().groups_of(V).next().unwrap().1.clone()
}

fn address(rig: &Rig, id: DeviceId) -> String {
    rig.state().devices()[&id].addresses[0].clone()
}

fn failures(rig: &Rig, devices: &[u8]) -> Vec<PathFailure> {
    let failure = |number: &u8| PathFailure {
        device: Some(device(*number).into()),
        address: address(rig, device(*number)),
        fault: PathFault::LargePackets.into(),
        ..PathFailure::default()
    };
    devices.iter().map(failure).collect()
}

pub(super) fn send(
    rig: &mut Rig,
    caller: &Caller,
    request: &ReportPathsRequest,
) -> Result<ReportPathsResponse, Refusal> {
    rig.call_as(caller, |leader, cx, access| {
        leader.handle_path_report(cx, access, request)
    })
}

/// Returns the report of client 1, which fails to reach `devices` and reaches `nodes_reached` others.
pub(super) fn of_client(rig: &Rig, devices: &[u8], nodes_reached: u32) -> ReportPathsRequest {
    ReportPathsRequest {
        name: "the export on host1".into(),
        client_ids: vec![vec![1; 16]],
        failures: failures(rig, devices),
        nodes_reached,
        ..ReportPathsRequest::default()
    }
}

fn repeat(rig: &mut Rig, seconds: u64, caller: &Caller, request: &ReportPathsRequest) {
    rig.pass_with(seconds, |rig| drop(send(rig, caller, request).unwrap()));
}

/// Sends the result of a round of checks, in which node `number` has failed to reach `devices`.
fn report_checks(rig: &mut Rig, number: u8, devices: &[u8]) -> ReportPathsResponse {
    let request = ReportPathsRequest {
        node_id: rig.node(number).heartbeat.node_id,
        failures: failures(rig, devices),
        check_round: Some(0),
        ..ReportPathsRequest::default()
    };
    let caller = rig.node(number).caller.clone();
    send(rig, &caller, &request).unwrap()
}

fn drain_node_1(rig: &mut Rig) {
    rig.apply(DrainNode {
        node: NodeId(1),
        drain: true,
        unresponsive: Vec::new(),
    });
    rig.pass(2);
}

pub(super) fn a_path_fails_until_its_client_reaches_the_node_again(case: Case) -> Cured {
    let (rig, hypervisor) = with_ejected_replica();
    let failing = of_client(&rig, &[1], 2);
    let working = of_client(&rig, &[], 3);
    let address = address(&rig, device(1));
    case.given(rig)
        .caused_by("n1", |rig| repeat(rig, 12, &hypervisor, &failing))
        .mentions("node `n1`")
        .mentions("the export on host1")
        .mentions(&address)
        .mentions("MTU")
        .cured_by(|rig| repeat(rig, 1, &hypervisor, &working))
}

pub(super) fn replica_copy_without_progress_is_reported_stalled_until_its_target_goes_down(case: Case) -> Cured {
    let mut rig = with_spares();
    drain_node_1(&mut rig);
    rig.pass(50);
    case.given(rig)
        .caused_by("v", |rig| rig.pass(15))
        .mentions("node `n4`")
        .cured_by(|rig| {
            rig.stop_node(4);
            rig.pass(6);
        })
}

#[test]
fn an_unreachable_replica_moves_after_the_set_time_to_a_device_that_the_client_reaches() {
    let (mut rig, hypervisor) = with_ejected_replica();
    let connections = of_client(&rig, &[1], 2);
    let checks = ReportPathsRequest {
        check_round: Some(0),
        ..of_client(&rig, &[1, 4], 0)
    };
    let report = |rig: &mut Rig| {
        send(rig, &hypervisor, &connections).unwrap();
        send(rig, &hypervisor, &checks).unwrap();
    };
    rig.pass_with(REBUILD_AFTER_S - 1, report);
    assert_eq!(group(&rig).stale, [device(1)]);
    rig.pass_with(4, report);
    assert_eq!(group(&rig).stale, [device(5)]);
}

#[test]
fn rebuild_timer_for_a_failing_path_starts_only_when_the_client_regains_quorum() {
    let (mut rig, hypervisor) = with_ejected_replica();
    let cut_off = of_client(&rig, &[1, 2], 1);
    repeat(&mut rig, 3 * REBUILD_AFTER_S, &hypervisor, &cut_off);
    let found = problems(&mut rig, ProblemCode::PathFailing);
    assert_eq!(
        Vec::from_iter(found.iter().map(|it| it.subject.as_str())),
        ["hypervisor"]
    );
    assert!(found[0].message.contains("is cut off"), "{found:?}");
    let returning = of_client(&rig, &[1], 2);
    repeat(&mut rig, REBUILD_AFTER_S - 2, &hypervisor, &returning);
    assert_eq!(group(&rig).stale, [device(1)]);
}

#[test]
fn flapping_path_is_reported_but_its_uptime_does_not_count_toward_a_rebuild() {
    let (mut rig, hypervisor) = with_ejected_replica();
    let mut request = of_client(&rig, &[1], 2);
    repeat(&mut rig, 12, &hypervisor, &request);
    request.failures[0].fault = PathFault::Flapping.into();
    rig.pass_with(REBUILD_AFTER_S, |rig| {
        request.failures[0].working_ms += 1000;
        send(rig, &hypervisor, &request).unwrap();
    });
    assert_eq!(problems(&mut rig, ProblemCode::PathFailing).len(), 1);
    assert_eq!(group(&rig).stale, [device(1)]);
}

#[test]
fn path_failure_is_not_reported_for_a_down_node_or_an_outdated_address() {
    let (mut rig, hypervisor) = with_ejected_replica();
    let mut request = of_client(&rig, &[1, 2], 3);
    request.failures[1].address = "former:1".into();
    rig.stop_node(1);
    repeat(&mut rig, 20, &hypervisor, &request);
    assert_eq!(problems(&mut rig, ProblemCode::PathFailing), []);
}

#[test]
fn drain_picks_another_target_if_no_repair_worker_can_reach_the_first() {
    let mut rig = with_spares();
    drain_node_1(&mut rig);
    assert_eq!(group(&rig).stale, [device(4)]);
    rig.pass_with(REBUILD_AFTER_S + 3, |rig| {
        for number in 1..=3 {
            let targets = report_checks(rig, number, &[4]).targets;
            let id = Some(internal::DeviceId::from(device(4)));
            assert!(
                targets.iter().any(|it| it.device == id),
                "a failing path is checked again"
            );
        }
    });
    assert_eq!(group(&rig).stale, [device(5)]);
    let found = problems(&mut rig, ProblemCode::PathFailing);
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!((found[0].extent, found[0].severity()), (3, Severity::Warning));
}

#[test]
fn repair_is_reassigned_to_a_node_that_can_reach_the_replicas() {
    let mut rig = with_spares();
    drain_node_1(&mut rig);
    let is_assigned = |rig: &Rig, node| rig.leader.observations().is_repaired_by(V, NodeId(node));
    assert!(is_assigned(&rig, 1));
    rig.pass_with(13, |rig| drop(report_checks(rig, 1, &[4])));
    assert!(is_assigned(&rig, 2));
    assert_eq!(group(&rig).stale, [device(4)]);
}

#[test]
fn a_repair_that_a_path_has_stalled_resumes_when_the_path_works() {
    let mut rig = with_volume();
    rig.add_node(4);
    drain_node_1(&mut rig);
    let has_worker = |rig: &Rig| (1..=3).any(|node| rig.leader.observations().is_repaired_by(V, NodeId(node)));
    rig.pass_with(70, |rig| {
        (1..=3).for_each(|number| drop(report_checks(rig, number, &[4])))
    });
    assert!(!has_worker(&rig));
    rig.pass_with(2, |rig| drop(report_checks(rig, 2, &[])));
    assert!(has_worker(&rig));
}

#[test]
fn path_report_on_behalf_of_another_node_or_server_is_denied() {
    let (mut rig, hypervisor) = with_ejected_replica();
    for (node_id, member_id) in [(1, 0), (0, 2)] {
        let request = ReportPathsRequest {
            node_id,
            member_id,
            ..ReportPathsRequest::default()
        };
        assert_eq!(send(&mut rig, &hypervisor, &request).unwrap_err().code, Code::Denied);
    }
}
