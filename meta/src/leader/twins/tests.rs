use cairn_api::Code;
use cairn_api::internal::PollJobsRequest;
use cairn_proto::ids::CommitSeq;
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_trust::Role;

use super::{Screening, Sender};
use crate::leader::MemberInfo;
use crate::leader::testing::{OWN_ID, Rig, member};
use crate::state::Refusal;
use crate::state::access::Caller;
use crate::state::cluster::upgrade::Program;
use crate::state::command::{AssignDevice, DeviceRegistration, RegisterNode};
use crate::state::tests::{GIB, create, device, node, registration};

const COMMIT: u64 = 100;
const ORIGINAL: &str = "10.0.0.1:7000";
const ELSEWHERE: &str = "10.0.0.9:7000";

/// Returns a cluster whose node `n1` has the instance id 1, a replica, and `COMMIT` commits.
fn cluster() -> Rig {
    let mut rig = Rig::new(3);
    rig.apply(create("v", GIB));
    rig.disk(1).commit_seq = COMMIT;
    rig.node(1).heartbeat.instance_id = 1;
    rig.elect(OWN_ID);
    rig.pass(40);
    rig
}

/// A node process with the credential of `n1`.
#[derive(Clone, Copy)]
struct Process {
    name: &'static str,
    address: &'static str,
    instance_id: u64,
    device: u8,
    commit: u64,
}

const RESTARTED: Process = Process {
    name: "n1",
    address: ORIGINAL,
    instance_id: 1,
    device: 1,
    commit: COMMIT,
};
const CLONE: Process = Process {
    address: ELSEWHERE,
    instance_id: 2,
    ..RESTARTED
};
const RENAMED: Process = Process { name: "other", ..CLONE };

fn sender(instance_id: u64) -> Sender {
    let address = format!("10.0.1.{instance_id}:40000");
    Sender { instance_id, address }
}

impl Process {
    fn command(self) -> RegisterNode {
        let disk = DeviceRegistration {
            addresses: vec![self.address.into()],
            commit_seq: CommitSeq(self.commit),
            ..registration(device(self.device))
        };
        RegisterNode {
            run: [100 + self.instance_id as u8; 16],
            feature_level: FEATURE_LEVEL.0,
            ..node(self.name, [""; 3], vec![disk])
        }
    }

    /// Claims the name and the device. Returns the error code, or `None` if both are admitted.
    fn claim(self, rig: &mut Rig) -> Option<Code> {
        let caller = rig.node(1).caller.clone();
        let screening = rig.call_as(&caller, |leader, cx, access| {
            leader.screen_registration(cx, access, &sender(self.instance_id), &self.command())
        });
        match screening {
            Ok(Screening { admitted, withheld }) => {
                assert_eq!(admitted.is_some(), withheld.is_empty());
                withheld.first().map(|(_, refusal)| refusal.code)
            }
            Err(refusal) => Some(refusal.code),
        }
    }

    /// Claims once a second. Returns the last error code; no claim may be admitted.
    #[track_caller]
    fn fails_for(self, rig: &mut Rig, seconds: u64) -> Code {
        let mut last = None;
        rig.pass_with(seconds, |rig| {
            last = Some(self.claim(rig).expect("the claim is admitted"))
        });
        last.unwrap()
    }
}

fn messages(rig: &Rig) -> Vec<String> {
    Vec::from_iter(rig.leader.twin_problems(rig.now).into_iter().map(|it| it.message))
}

fn confirm_move(rig: &mut Rig) {
    let device = device(1).uuid;
    rig.apply(AssignDevice {
        device,
        name: "n1".into(),
    });
}

#[test]
fn restarted_node_is_admitted_immediately_even_with_lost_writes() {
    assert_eq!(RESTARTED.claim(&mut cluster()), None);
    assert_eq!(Process { commit: 1, ..RESTARTED }.claim(&mut cluster()), None);
}

#[test]
fn node_restarting_below_its_last_heartbeat_commit_is_marked_as_having_lost_writes() {
    let mut rig = cluster();
    let known = |rig: &mut Rig| rig.call(|leader, cx| leader.known_commit(cx.state, &device(1))).0;
    rig.disk(1).commit_seq = COMMIT + 5;
    rig.pass(1);
    rig.disk(1).commit_seq = COMMIT + 9;
    rig.pass(1);
    assert!(rig.state().devices()[&device(1)].commit_seq.0 <= COMMIT + 5);
    // The device is reopened, and its heartbeat overtakes its registration.
    rig.disk(1).commit_seq = COMMIT + 7;
    rig.pass(1);
    assert_eq!(known(&mut rig), COMMIT + 9);
    rig.start_node(1);
    assert!(rig.state().devices()[&device(1)].lost_writes);
    assert_eq!(known(&mut rig), COMMIT + 7);
}

#[test]
fn heartbeat_below_the_known_commit_makes_the_node_register_again() {
    let mut rig = cluster();
    for (commit, is_reverted) in [(COMMIT + 9, false), (COMMIT + 9, false), (COMMIT + 7, true)] {
        rig.disk(1).commit_seq = commit;
        let (node, request) = (rig.node(1).caller.clone(), rig.node(1).heartbeat.clone());
        let response = rig.call_as(&node, |leader, cx, access| {
            leader.handle_heartbeat(cx, access, &request, Vec::new())
        });
        assert_eq!(response.unwrap().register_again, is_reverted);
    }
}

#[test]
fn device_with_lost_writes_is_told_to_mark_its_replicas_at_every_start() {
    let mut rig = cluster();
    rig.disk(1).commit_seq = COMMIT - 2;
    rig.start_node(1);
    let for_holder = rig.call(|leader, cx| leader.commit_for_holder(cx.state, &device(1)));
    assert_eq!(for_holder, CommitSeq::UNPROVABLE);
    // The operator tries a newer snapshot of the disk, which has no marks.
    rig.disk(1).commit_seq = COMMIT - 1;
    assert!(rig.register(1, false));
}

#[test]
fn rebooted_or_moved_node_is_admitted_once_the_old_process_stops_reporting() {
    let rebooted = Process {
        instance_id: 2,
        ..RESTARTED
    };
    for successor in [rebooted, CLONE, RENAMED] {
        let mut rig = cluster();
        rig.stop_node(1);
        assert_eq!(successor.fails_for(&mut rig, 4), Code::Busy);
        assert_eq!(successor.claim(&mut rig), None);
        assert_eq!(messages(&rig), [""; 0]);
    }
}

#[test]
fn duplicate_node_stays_rejected_after_the_original_stops_and_the_leader_changes() {
    let same_address = Process {
        instance_id: 2,
        ..RESTARTED
    };
    for twin in [CLONE, RENAMED, same_address] {
        let mut rig = cluster();
        assert_eq!(twin.fails_for(&mut rig, 6), Code::Duplicate);
        rig.stop_node(1);
        rig.elect(OWN_ID);
        assert_eq!(twin.fails_for(&mut rig, 60), Code::Duplicate);
        let [message] = messages(&rig).try_into().unwrap();
        for part in ["device 01010101", ORIGINAL, twin.address, "10.0.1.2"] {
            assert!(message.contains(part), "{message}");
        }
        assert_eq!(RESTARTED.claim(&mut rig), None);
    }
}

#[test]
fn duplicate_node_is_rejected_and_reported_only_after_that_is_committed() {
    let mut rig = cluster();
    let mut last = None;
    rig.pass_with(8, |rig| {
        last = CLONE.claim(rig);
        let is_announced = last == Some(Code::Duplicate) || !messages(rig).is_empty();
        assert!(!is_announced || !rig.fixture.0.twins().is_empty());
    });
    assert_eq!(last, Some(Code::Duplicate));
}

#[test]
fn node_that_briefly_overlapped_the_old_process_is_admitted_after_the_restart_timeout() {
    let mut rig = cluster();
    CLONE.fails_for(&mut rig, 2);
    rig.stop_node(1);
    assert_eq!(CLONE.fails_for(&mut rig, 29), Code::Busy);
    assert_eq!(CLONE.claim(&mut rig), None);
}

#[test]
fn of_two_concurrent_claims_only_the_first_is_admitted() {
    let mut rig = cluster();
    rig.stop_node(1);
    rig.pass(10);
    assert_eq!(RESTARTED.claim(&mut rig), None);
    assert_eq!(CLONE.claim(&mut rig), Some(Code::Busy));
    assert_eq!(RENAMED.claim(&mut rig), Some(Code::Busy));
}

#[test]
fn process_whose_registration_is_refused_does_not_become_the_incumbent() {
    let mut rig = cluster();
    rig.stop_node(1);
    rig.pass(10);
    let misnamed = Process {
        name: "no name",
        ..CLONE
    };
    assert_eq!(misnamed.fails_for(&mut rig, 3), Code::InvalidArgument);
    assert_eq!(RESTARTED.claim(&mut rig), None);
}

#[test]
fn outdated_or_duplicate_device_copy_is_admitted_only_after_operator_confirmation() {
    let outdated = Process {
        commit: COMMIT - 1,
        ..CLONE
    };
    for (process, overlap_s) in [(outdated, 1), (CLONE, 6)] {
        let mut rig = cluster();
        process.fails_for(&mut rig, overlap_s);
        rig.stop_node(1);
        assert_eq!(process.fails_for(&mut rig, 60), Code::Duplicate);
        assert_eq!(messages(&rig).len(), 1);
        confirm_move(&mut rig);
        assert_eq!(process.claim(&mut rig), None);
    }
}

#[test]
fn device_that_two_successors_wait_for_goes_to_the_one_with_more_commits() {
    let moved = Process {
        name: "new-host",
        address: "10.0.0.8:7000",
        instance_id: 3,
        commit: COMMIT + 1,
        ..RESTARTED
    };
    let mut rig = cluster();
    rig.stop_node(1);
    assert_eq!([RENAMED, moved].map(|it| it.claim(&mut rig)), [Some(Code::Busy); 2]);
    rig.pass(6);
    assert_eq!(RENAMED.claim(&mut rig), Some(Code::Busy));
    assert_eq!(moved.claim(&mut rig), None);
}

#[test]
fn outdated_device_copy_is_rejected_even_if_the_device_has_lost_writes_before() {
    let mut rig = cluster();
    rig.disk(1).commit_seq = COMMIT - 1;
    rig.start_node(1);
    assert!(rig.state().devices()[&device(1)].lost_writes);
    rig.stop_node(1);
    rig.pass(10);
    assert_eq!(Process { commit: 1, ..CLONE }.fails_for(&mut rig, 60), Code::Duplicate);
}

#[test]
fn node_with_the_replicas_wins_a_name_conflict_against_a_node_with_other_disks() {
    let namesake = Process { device: 9, ..CLONE };
    let mut rig = cluster();
    assert_eq!(namesake.fails_for(&mut rig, 6), Code::Duplicate);
    assert!(messages(&rig)[0].contains("the node name `n1`"));

    let mut rig = cluster();
    rig.stop_node(1);
    rig.pass(10);
    assert_eq!(namesake.claim(&mut rig), None);
    let caller = rig.node(1).caller.clone();
    rig.apply_as(&caller, namesake.command());
    assert_eq!(RESTARTED.claim(&mut rig), None);
}

#[test]
fn a_node_that_still_reports_a_moved_device_must_register_again() {
    let mut rig = cluster();
    rig.stop_node(1);
    rig.pass(10);
    let caller = rig.node(1).caller.clone();
    rig.apply_as(&caller, RENAMED.command());
    let request = rig.node(1).heartbeat.clone();
    let response = rig.call_as(&caller, |leader, cx, access| {
        leader.handle_heartbeat(cx, access, &request, Vec::new())
    });
    assert!(response.unwrap().register_again);
}

fn mover_claim(rig: &mut Rig, caller: &Caller, instance_id: u64) -> Result<(), Code> {
    let report = PollJobsRequest {
        host: "backup-1".into(),
        ..PollJobsRequest::default()
    };
    let result = rig.call_as(caller, |leader, cx, access| {
        leader.screen_mover(cx, access, &sender(instance_id), &report)
    });
    result.map_err(|refusal| refusal.code)
}

#[test]
fn duplicate_mover_is_admitted_only_after_the_original_is_down_past_the_restart_timeout() {
    let mut rig = cluster();
    let caller = rig.add_principal("mover", 100, Role::Mover);
    let mut last = Ok(());
    rig.pass_with(6, |rig| {
        mover_claim(rig, &caller, 1).unwrap();
        last = mover_claim(rig, &caller, 2);
    });
    assert_eq!(last, Err(Code::Duplicate));
    let [message] = messages(&rig).try_into().unwrap();
    assert!(
        message.contains("10.0.1.1") && message.contains("10.0.1.2"),
        "{message}"
    );
    rig.elect(OWN_ID);
    rig.pass_with(30, |rig| assert_eq!(mover_claim(rig, &caller, 2), Err(Code::Duplicate)));
    assert_eq!(mover_claim(&mut rig, &caller, 2), Ok(()));
}

/// Sends a Raft message as server `id`, from a new process at `address`.
fn member_claim(rig: &mut Rig, id: u64, address: &str) -> Result<(), Code> {
    let info = MemberInfo {
        address: address.into(),
        program: Program {
            run: 77,
            level: Level::FIRST,
            ..Program::default()
        },
        ..MemberInfo::default()
    };
    let result = rig.call(|leader, cx| leader.screen_member(cx, id, &info));
    result.map_err(|refusal: Refusal| refusal.code)
}

#[test]
fn duplicate_metadata_server_is_never_admitted() {
    for id in [OWN_ID, 2] {
        let mut rig = cluster();
        rig.pass_with(6, |rig| assert!(member_claim(rig, id, ELSEWHERE).is_err()));
        let [message] = messages(&rig).try_into().unwrap();
        assert!(
            message.contains(ELSEWHERE) && message.contains(&member(id).address),
            "{message}"
        );
        rig.stopped_members.insert(id);
        rig.elect(0);
        rig.pass(60);
        assert_eq!(member_claim(&mut rig, id, ELSEWHERE), Err(Code::Duplicate));
    }
}

#[test]
fn a_metadata_server_may_restart_and_move() {
    let mut rig = cluster();
    assert_eq!(member_claim(&mut rig, 2, &member(2).address), Ok(()));
    rig.stopped_members.insert(2);
    assert_eq!(member_claim(&mut rig, 2, ELSEWHERE), Err(Code::Busy));
    rig.pass(5);
    assert_eq!(member_claim(&mut rig, 2, ELSEWHERE), Ok(()));
    rig.elect(3);
    rig.pass(10);
    assert_eq!(
        member_claim(&mut rig, 2, ELSEWHERE),
        Err(Code::Busy),
        "only the leader can judge"
    );
}
