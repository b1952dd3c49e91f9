//! Groups that wait for a device which may have the only good copy of some data: what the operator sees, and what ends
//! the wait.

use std::time::Duration;

use cairn_api::admin::{AdoptVolumeRequest, GroupPhase, Health, ReplicaWaitId, WaitReason};
use cairn_api::internal::{self, AttachmentAdvice, ReportAttachmentsRequest};
use cairn_api::{Code, ProblemCode};
use cairn_proto::doubt::Doubt;
use cairn_proto::ids::{ChunkIndex, Epoch, Generation, GroupId, GroupIndex, NodeId, Seq, Version, VolumeId};
use cairn_proto::replication::{GroupWait, WaitCause};
use cairn_proto::units::BlockRange;
use cairn_trust::Role;

use super::guest_errors::with_tenant;
use super::guests::report_wait_for;
use super::paths::{of_client, send};
use super::{Case, Cured, DEVICE_1, problems, start_nodes, stop_nodes, with_volume};
use crate::health::volumes;
use crate::leader::heal::HealSettings;
use crate::leader::heal::explain::explain;
use crate::leader::testing::{OWN_ID, Rig};
use crate::leader::{late_writes, replica_waits};
use crate::limits::{DEFERRED_ACCEPTANCE_MS, REPAIR_STUCK_MS, TENANT_WAIT_MIN_MS, WAIT_OMITTED_MS};
use crate::state::Refusal;
use crate::state::access::Caller;
use crate::state::access::tests::caller;
use crate::state::command::{
    AcceptLoss, Attach, ConfigureGroups, Detach, EndWaits, GroupChange, NoteWriteChecks, TrashVolume, VolumeRef,
};
use crate::state::events::EventKind;
use crate::state::history::tests::{V, W, clone};
use crate::state::protection::tests::{key_owner, lock};
use crate::state::replicas::late_writes::CheckResult;
use crate::state::replicas::waits::{WaitEnd, WaitEnding};
use crate::state::tests::{Fixture, attach, by_name, device};

/// Returns a cluster whose node 1 is down, and in which the returned hypervisor has attached volume `v`.
fn with_holder() -> (Rig, Caller) {
    let mut rig = with_volume();
    let hypervisor = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    rig.apply_as(&hypervisor, attach("v", 1, false));
    stop_nodes(&mut rig, &[1]);
    (rig, hypervisor)
}

/// Returns the first wait of a holder for device 1. Unless any block may be affected, it concerns blocks 2 and 3.
fn wait(cause: WaitCause) -> GroupWait {
    let write = Doubt {
        range: BlockRange::new(ChunkIndex(0), 2, 2).unwrap(),
        version: Version::new(Generation::new(1).unwrap(), Seq::new(7).unwrap()),
    };
    let is_lost_commits = cause == WaitCause::LostCommits;
    GroupWait {
        number: 1,
        cause,
        awaited: vec![device(1)],
        lost_commits: Vec::from_iter(is_lost_commits.then_some(device(2))),
        writes: Vec::from_iter((!is_lost_commits).then_some(write)),
        blocks: if is_lost_commits { 0 } else { 2 },
        waited: Duration::ZERO,
    }
}

fn try_report(rig: &mut Rig, holder: &Caller, wait: Option<internal::GroupWait>) -> Result<AttachmentAdvice, Refusal> {
    let volume = &rig.state().volumes()[&V];
    let is_worker = volume.holder.as_ref().is_some_and(|it| it.repair_worker);
    let phase = if wait.is_some() {
        GroupPhase::Waiting
    } else {
        GroupPhase::Serving
    };
    let report = internal::AttachmentReport {
        volume_id: V.0,
        generation: volume.generation.get(),
        repair_worker: is_worker,
        node_id: if is_worker {
            holder.name[1..].parse().unwrap()
        } else {
            0
        },
        groups: vec![internal::GroupReport {
            epoch: 1,
            phase: phase.into(),
            wait,
            ..Default::default()
        }],
        ..Default::default()
    };
    let request = ReportAttachmentsRequest {
        reports: vec![report],
        ..Default::default()
    };
    let response = rig.call_as(holder, |leader, cx, access| {
        leader.handle_attachment_reports(cx, access, request)
    });
    Ok(response?.advice.remove(0))
}

/// Reports `wait` for group 0. Returns whether the leader says that it is over.
fn report(rig: &mut Rig, holder: &Caller, wait: &GroupWait) -> bool {
    let advice = try_report(rig, holder, Some(wait.into())).unwrap();
    advice.ended_waits.get(&0) == Some(&wait.number)
}

/// Reports `wait` every second. Returns whether the leader has ended it after `seconds`.
fn keep_waiting(rig: &mut Rig, holder: &Caller, wait: &GroupWait, seconds: u64) -> bool {
    let mut wait = wait.clone();
    rig.pass_with(seconds, |rig| {
        report(rig, holder, &wait);
        wait.waited += Duration::from_secs(1);
    });
    report(rig, holder, &wait)
}

fn shown_waits(rig: &mut Rig) -> Vec<ReplicaWaitId> {
    let waits = rig.call(|leader, cx| replica_waits::of_volume(&leader.view(cx), V));
    waits.iter().filter_map(|wait| wait.id).collect()
}

fn requested_checks(rig: &mut Rig, number: u8) -> Vec<internal::WriteCheck> {
    let (node, request) = (rig.node(number).caller.clone(), rig.node(number).heartbeat.clone());
    let response = rig.call_as(&node, |leader, cx, access| {
        leader.handle_heartbeat(cx, access, &request, Vec::new())
    });
    response.unwrap().write_checks
}

fn acceptance(rig: &mut Rig, end_waits: &[ReplicaWaitId]) -> Result<AcceptLoss, Code> {
    let request = AdoptVolumeRequest {
        volume_id: V.0,
        accept_loss: true,
        end_waits: end_waits.to_vec(),
        ..Default::default()
    };
    let command = rig.call(|leader, cx| replica_waits::accept_loss(&leader.view(cx), &request));
    command.map_err(|refusal| refusal.code)
}

fn accept_shown_waits(rig: &mut Rig) {
    let shown = shown_waits(rig);
    let command = acceptance(rig, &shown).unwrap();
    rig.apply(command);
}

fn messages(rig: &Rig, kind: EventKind) -> Vec<String> {
    let events = rig.state().events().filter(|(_, event)| event.kind() == kind);
    events.map(|(_, event)| event.message()).collect()
}

fn timeout_s(rig: &Rig) -> u64 {
    HealSettings::of(rig.state()).timeout().as_secs()
}

fn detach(rig: &mut Rig, holder: &Caller) {
    let generation = rig.state().volumes()[&V].generation;
    rig.apply_as(
        holder,
        Detach {
            volume: by_name("v"),
            generation,
            replicas_equal: false,
            revision: Default::default(),
            table_revision: None,
            next_write: None,
        },
    );
}

/// Returns the number of the node that is assigned to repair the volume.
fn assigned_node(rig: &Rig) -> Option<u8> {
    (1..=3).find(|number| rig.leader.observations().is_repaired_by(V, NodeId((*number).into())))
}

/// Lets the assigned node attach the volume as a repair worker, and returns the node's credential.
fn start_worker(rig: &mut Rig) -> Caller {
    let number = assigned_node(rig).expect("a repair worker is assigned");
    let node = rig.node(number).caller.clone();
    let command = Attach {
        repair_worker: true,
        ..attach("v", 9, false)
    };
    rig.apply_as(&node, command);
    node
}

pub(super) fn writes_are_missing_until_an_operator_accepts_the_loss(case: Case) -> Cured {
    let (rig, holder) = with_holder();
    let wait = wait(WaitCause::LostCommits);
    let longer_than_any_timeout = timeout_s(&rig) + 10;
    case.given(rig)
        .caused_by("v", |rig| {
            assert!(!keep_waiting(rig, &holder, &wait, longer_than_any_timeout))
        })
        .mentions(DEVICE_1)
        .mentions("`cairn volume adopt v --accept-loss`")
        .cured_by(|rig| {
            accept_shown_waits(rig);
            assert!(report(rig, &holder, &wait));
            assert!(messages(rig, EventKind::LossAccepted)[0].contains("any block"));
        })
}

#[test]
fn lost_writes_on_the_only_replica_suggest_accepting_the_loss_instead_of_waiting() {
    let (mut rig, holder) = with_holder();
    let wait = GroupWait {
        lost_commits: vec![device(1)],
        ..wait(WaitCause::LostCommits)
    };
    assert!(!keep_waiting(&mut rig, &holder, &wait, 2));
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing).len(), 1);
    let shown = rig.call(|leader, cx| replica_waits::of_volume(&leader.view(cx), V));
    assert!(shown[0].message.contains("its only in-sync replica"));
    assert!(shown[0].remedy.starts_with("To continue with older data"));
    accept_shown_waits(&mut rig);
    assert!(report(&mut rig, &holder, &wait));
}

#[test]
fn wait_for_undecided_writes_times_out_with_an_event_once_the_device_is_lost() {
    let (mut rig, holder) = with_holder();
    let wait = wait(WaitCause::UndecidedWrites);
    let seconds = timeout_s(&rig) - 10;
    // The wait begins long after the device has gone down.
    rig.pass_with(seconds, |rig| drop(try_report(rig, &holder, None)));
    assert!(!keep_waiting(&mut rig, &holder, &wait, 2));
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing), []);
    let before = rig.state().volumes()[&V].clone();

    assert!(keep_waiting(&mut rig, &holder, &wait, 10));
    let [event] = &messages(&rig, EventKind::WaitTimedOut)[..] else {
        panic!("there is not one event")
    };
    for part in ["`v`", DEVICE_1, "8 KiB at offset 8192"] {
        assert!(event.contains(part), "{event}");
    }
    let volume = &rig.state().volumes()[&V];
    assert!(before.history.rewritten < volume.generation && before.revision < volume.revision);
    assert_eq!(volume.history.rewritten, volume.generation);
    assert_eq!(shown_waits(&mut rig), []);

    rig.elect(OWN_ID);
    assert!(report(&mut rig, &holder, &wait), "a new leader knows of the end");
    assert!(!report(&mut rig, &holder, &GroupWait { number: 2, ..wait }));
}

#[test]
fn wait_for_an_online_device_ends_only_after_its_timeout_is_committed() {
    let (mut rig, holder) = with_holder();
    start_nodes(&mut rig, &[1]);
    let mut wait = wait(WaitCause::DamagedBlocks);
    let seconds = timeout_s(&rig) - 2;
    assert!(!keep_waiting(&mut rig, &holder, &wait, seconds));
    wait.waited = Duration::from_secs(seconds);
    rig.is_log_stalled = true;
    assert!(!keep_waiting(&mut rig, &holder, &wait, 10));
    rig.is_log_stalled = false;
    assert!(keep_waiting(&mut rig, &holder, &wait, 1));
}

#[test]
fn volume_waiting_for_a_replica_is_degraded_and_the_problem_names_the_device() {
    let (mut rig, holder) = with_holder();
    start_nodes(&mut rig, &[1]);
    let state = |rig: &mut Rig| {
        rig.call(|leader, cx| volumes::volume(&leader.view(cx), V))
            .unwrap()
            .state()
    };
    report(&mut rig, &holder, &wait(WaitCause::DamagedBlocks));
    assert_eq!(state(&mut rig), Health::Degraded);
    report_wait_for(&mut rig, &holder, V, WaitReason::Devices);
    let message = problems(&mut rig, ProblemCode::GuestWaits).remove(0).message;
    assert!(
        message.contains(DEVICE_1) && message.contains("`rebuild-after`"),
        "{message}"
    );

    report_wait_for(&mut rig, &holder, V, WaitReason::Unspecified);
    try_report(&mut rig, &holder, None).unwrap();
    assert_eq!(state(&mut rig), Health::Healthy);
}

#[test]
fn explain_heal_names_the_awaited_device_and_the_remedy() {
    for (cause, remedy, count) in [
        (WaitCause::LostCommits, "--accept-loss", 1),
        (WaitCause::UndecidedWrites, "`rebuild-after`", 2),
        (WaitCause::DamagedBlocks, "`rebuild-after`", 2),
    ] {
        let (mut rig, holder) = with_holder();
        report(&mut rig, &holder, &wait(cause));
        let (found, _) = explain(rig.state(), rig.leader.observations(), rig.now, None, |_| true);
        let of_device = Vec::from_iter(found.iter().filter(|it| it.device == device(1)));
        assert_eq!(
            of_device.len(),
            count,
            "only a wait for lost writes rules out a rebuild"
        );
        let first = &of_device[0].diagnosis;
        assert_eq!(first.reason, "awaits-device");
        assert!(first.message.contains(DEVICE_1), "{first:?}");
        assert!(first.advice.as_ref().unwrap().contains(remedy), "{first:?}");
    }
}

#[test]
fn damage_problem_promises_other_replicas_only_if_one_can_serve_the_reads() {
    let (mut rig, holder) = with_holder();
    let message = |rig: &mut Rig| problems(rig, ProblemCode::VolumesDamaged).remove(0).message;
    for (node, effect) in [
        (2, "reads use the other replicas"),
        (3, "all available replicas have damage"),
    ] {
        rig.node(node).heartbeat.damaged = vec![V.0];
        rig.pass(2);
        assert!(message(&mut rig).contains(effect), "{effect}");
    }
    report(&mut rig, &holder, &wait(WaitCause::DamagedBlocks));
    assert!(message(&mut rig).contains("may wait for a device"));
}

#[test]
fn problem_for_a_read_blocked_on_a_damaged_origin_names_the_down_device() {
    let mut rig = with_volume();
    let reader = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    let layer = rig.fixture.take(V, "s");
    rig.apply(clone(V, layer, "w"));
    stop_nodes(&mut rig, &[1]);
    for is_damaged in [false, true] {
        rig.node(2).heartbeat.damaged = Vec::from_iter(is_damaged.then_some(V.0));
        rig.pass(2);
        report_wait_for(&mut rig, &reader, W, WaitReason::Origin);
        let message = problems(&mut rig, ProblemCode::GuestWaits).remove(0).message;
        assert_eq!(message.contains(DEVICE_1), is_damaged, "{message}");
    }
}

#[test]
fn remedy_suggests_bringing_the_device_online_only_if_it_is_not_ejected() {
    let (mut rig, holder) = with_holder();
    for is_ejected in [false, true] {
        if is_ejected {
            assert_eq!(rig.fixture.configure(1, 1, &[2, 3], &[]), Ok(None));
        }
        report(&mut rig, &holder, &wait(WaitCause::LostCommits));
        let waits = rig.call(|leader, cx| replica_waits::of_volume(&leader.view(cx), V));
        assert_eq!(
            waits[0].remedy.contains("back online"),
            !is_ejected,
            "{}",
            waits[0].remedy
        );
    }
}

#[test]
fn awaited_joining_device_is_not_replaced_and_the_remedy_describes_its_copy() {
    let (mut rig, holder) = with_holder();
    rig.add_node(4);
    assert_eq!(rig.fixture.configure(1, 1, &[2, 3], &[1]), Ok(None));
    let seconds = timeout_s(&rig) + 10;
    assert!(!keep_waiting(&mut rig, &holder, &wait(WaitCause::LostCommits), seconds));
    assert_eq!(rig.state().groups()[&GROUP].joining, [device(1)]);
    let waits = rig.call(|leader, cx| replica_waits::of_volume(&leader.view(cx), V));
    assert!(waits[0].remedy.contains("still receiving"), "{}", waits[0].remedy);
}

#[test]
fn accept_loss_applies_only_to_the_wait_and_holder_shown_to_the_operator() {
    let (mut rig, holder) = with_holder();
    let first = wait(WaitCause::LostCommits);
    let second = GroupWait {
        number: 2,
        ..first.clone()
    };
    report(&mut rig, &holder, &first);
    let shown = shown_waits(&mut rig);
    report(&mut rig, &holder, &second);
    assert_eq!(acceptance(&mut rig, &shown), Err(Code::StaleGeneration));

    // Another holder takes over while the command is on its way into the log.
    let shown = shown_waits(&mut rig);
    let command = acceptance(&mut rig, &shown).unwrap();
    rig.apply_as(&holder, attach("v", 2, true));
    assert_eq!(rig.fixture.refused(command), Code::StaleGeneration);
    assert!(!keep_waiting(&mut rig, &holder, &second, 3));

    let shown = shown_waits(&mut rig);
    for _retry in 0..2 {
        let command = acceptance(&mut rig, &shown).unwrap();
        rig.apply(command);
    }
    assert_eq!(messages(&rig, EventKind::LossAccepted).len(), 1);
    rig.apply_as(&holder, attach("v", 3, true));
    assert!(
        !keep_waiting(&mut rig, &holder, &second, 3),
        "the numbers of each holder are its own"
    );
}

#[test]
fn accepting_data_loss_needs_the_cluster_key_if_a_snapshot_is_locked() {
    let mut rig = with_volume();
    let operator = rig.add_principal("eve", 99, Role::Operator);
    let holder = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    let layer = rig.fixture.take(V, "s");
    rig.apply(lock(V, layer, 1));
    rig.apply_as(&holder, attach("v", 1, true));
    report(&mut rig, &holder, &wait(WaitCause::LostCommits));
    let shown = shown_waits(&mut rig);
    let command = acceptance(&mut rig, &shown).unwrap();
    assert_eq!(rig.fixture.send(&holder, command.clone()), Err(Code::Denied));
    assert_eq!(rig.fixture.send(&operator, command.clone()), Err(Code::SnapshotLocked));
    assert_eq!(rig.fixture.send(&key_owner(), command), Ok(()));
}

/// Returns a cluster in which a holder has reported `wait`, and has then left the volume for a long time.
fn with_abandoned_wait(wait: &GroupWait) -> Rig {
    let (mut rig, holder) = with_holder();
    report(&mut rig, &holder, wait);
    detach(&mut rig, &holder);
    for _ in 0..REPAIR_STUCK_MS.0 / 1000 + 20 {
        rig.pass(1);
        assert_eq!(problems(&mut rig, ProblemCode::WritesMissing).len(), 1);
    }
    assert_eq!(
        assigned_node(&rig),
        None,
        "a wait for an operator occupies no repair worker"
    );
    rig
}

#[test]
fn loss_accepted_while_detached_ends_one_matching_wait_of_the_next_holder() {
    let wait = wait(WaitCause::LostCommits);
    let mut rig = with_abandoned_wait(&wait);
    accept_shown_waits(&mut rig);
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing), []);
    rig.pass(2);
    let worker = start_worker(&mut rig);
    let other = GroupWait {
        awaited: vec![device(3)],
        ..wait.clone()
    };
    assert!(!keep_waiting(&mut rig, &worker, &other, 2), "another loss was accepted");
    assert!(keep_waiting(
        &mut rig,
        &worker,
        &GroupWait {
            number: 2,
            ..wait.clone()
        },
        2
    ));
    assert!(
        assigned_node(&rig).is_some(),
        "the worker stays until it has received the end"
    );
    assert!(!keep_waiting(&mut rig, &worker, &GroupWait { number: 3, ..wait }, 2));
    assert_eq!(messages(&rig, EventKind::LossAccepted).len(), 1);
}

#[test]
fn a_loss_that_is_accepted_without_a_holder_expires() {
    let wait = wait(WaitCause::LostCommits);
    let mut rig = with_abandoned_wait(&wait);
    accept_shown_waits(&mut rig);
    rig.pass(DEFERRED_ACCEPTANCE_MS / 1000 + 1);
    let holder = caller("hypervisor", 100);
    rig.apply_as(&holder, attach("v", 2, false));
    assert!(!keep_waiting(&mut rig, &holder, &wait, 3));
}

#[test]
fn repair_worker_rechecks_missing_writes_of_a_detached_volume_when_the_device_returns() {
    let mut rig = with_abandoned_wait(&wait(WaitCause::LostCommits));
    start_nodes(&mut rig, &[1]);
    rig.pass(2);
    let worker = start_worker(&mut rig);
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing).len(), 1);
    try_report(&mut rig, &worker, None).unwrap();
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing), []);
}

#[test]
fn writes_missing_problem_stays_open_for_a_grace_period_after_a_holder_change() {
    let (mut rig, holder) = with_holder();
    report(&mut rig, &holder, &wait(WaitCause::NewerReplica));
    rig.apply_as(&holder, attach("v", 2, true));
    for (seconds, count) in [(WAIT_OMITTED_MS / 1000 - 1, 1), (3, 0)] {
        rig.pass_with(seconds, |rig| drop(try_report(rig, &holder, None)));
        assert_eq!(problems(&mut rig, ProblemCode::WritesMissing).len(), count);
    }
}

#[test]
fn repair_worker_waiting_for_a_replica_is_not_cancelled_as_stuck() {
    let (mut rig, holder) = with_holder();
    start_nodes(&mut rig, &[1]);
    detach(&mut rig, &holder);
    rig.pass(20);
    let worker = start_worker(&mut rig);
    let wait = wait(WaitCause::DamagedBlocks);
    assert!(!keep_waiting(&mut rig, &worker, &wait, REPAIR_STUCK_MS.0 / 1000 + 20));
    assert!(assigned_node(&rig).is_some());
}

#[test]
fn tenant_wait_reports_raise_no_critical_problem_and_cannot_time_out_early() {
    let (mut rig, tenant) = with_tenant();
    rig.apply_as(&tenant, attach("acme/v", 1, false));
    report(&mut rig, &tenant, &wait(WaitCause::NewerReplica));
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing), []);
    assert!(
        problems(&mut rig, ProblemCode::TenantGuests)[0]
            .message
            .contains("--accept-loss")
    );

    // A wait for a device that is up would not time out this soon anyway (rule FD17).
    stop_nodes(&mut rig, &[1]);
    let mut overdue = wait(WaitCause::DamagedBlocks);
    overdue.waited = Duration::from_millis(u64::MAX);
    for _ in 0..5 {
        overdue.number += 1;
        assert!(!keep_waiting(
            &mut rig,
            &tenant,
            &overdue,
            TENANT_WAIT_MIN_MS / 1000 - 2
        ));
    }
    assert!(keep_waiting(&mut rig, &tenant, &overdue, 4));
}

#[test]
fn kept_replica_of_a_tenant_is_critical_only_once_a_device_has_confirmed_a_loss() {
    let (mut rig, tenant) = with_tenant();
    rig.apply_as(&tenant, attach("acme/v", 1, false));
    let join = ConfigureGroups {
        volume: VolumeRef::Id(V),
        generation: rig.state().volumes()[&V].generation,
        changes: vec![GroupChange {
            index: GROUP.index,
            epoch: rig.state().groups()[&GROUP].epoch,
            in_sync: vec![device(2), device(3)],
            joining: vec![device(1)],
            cause: String::new(),
        }],
    };
    rig.apply_as(&tenant, join);
    keep_waiting(&mut rig, &tenant, &wait(WaitCause::NewerReplica), 2);
    let refusal = |rig: &Rig| {
        let result = rig.state().check_has_no_late_writes(|it| *it == device(1));
        result.unwrap_err().message
    };
    let origin = "it may be real, or an export of tenant `acme` may have forged it";
    assert!(refusal(&rig).contains(origin), "{}", refusal(&rig));
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing), []);
    assert_eq!(problems(&mut rig, ProblemCode::TenantGuests).len(), 1);

    rig.register(2, true);
    assert!(!refusal(&rig).contains(origin), "{}", refusal(&rig));
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing).len(), 1);
}

#[test]
fn wait_report_is_refused_if_malformed_and_ignored_if_not_from_the_holder() {
    let (mut rig, holder) = with_holder();
    let good = internal::GroupWait::from(&wait(WaitCause::NewerReplica));
    let flaws: [fn(&mut internal::GroupWait); 6] = [
        |it| it.cause = 99,
        |it| it.awaited.clear(),
        |it| it.awaited[0].uuid.clear(),
        |it| it.lost_commits = vec![it.awaited[0].clone(); 100],
        |it| it.writes = vec![it.writes[0]; 65],
        |it| it.writes[0].blocks = u32::MAX,
    ];
    for flaw in flaws {
        let mut wait = good.clone();
        flaw(&mut wait);
        assert_eq!(
            try_report(&mut rig, &holder, Some(wait)).unwrap_err().code,
            Code::InvalidArgument
        );
    }
    let other = rig.add_principal("other", 101, Role::Hypervisor);
    try_report(&mut rig, &other, Some(good)).unwrap();
    assert_eq!(shown_waits(&mut rig), []);
}

const GROUP: GroupId = GroupId {
    volume: V,
    index: GroupIndex(0),
};

/// Returns a cluster in which `wait` has timed out, and device 1 was ejected and has returned. Also returns the result
/// with which its node would say that it has none of the writes.
fn with_late_device(wait: &GroupWait) -> (Rig, internal::WriteCheckResult) {
    let (mut rig, holder) = with_holder();
    let seconds = timeout_s(&rig);
    assert!(keep_waiting(&mut rig, &holder, wait, seconds));
    assert_eq!(rig.fixture.configure(1, 1, &[2, 3], &[]), Ok(None));
    try_report(&mut rig, &holder, None).unwrap();
    start_nodes(&mut rig, &[1]);
    let result = internal::WriteCheckResult {
        id: requested_checks(&mut rig, 1)[0].id,
        device: Some(device(1).into()),
        volume_id: V.0,
        ..Default::default()
    };
    (rig, result)
}

fn report_check(rig: &mut Rig, node: u8, result: &internal::WriteCheckResult) {
    rig.node(node).heartbeat.checked_writes = vec![result.clone()];
    rig.pass(2);
}

fn may_rejoin(rig: &Rig) -> bool {
    let epoch = rig.state().groups()[&GROUP].epoch.0;
    Fixture(rig.state().clone()).configure(1, epoch, &[2, 3], &[1]) == Ok(None)
}

fn discard_shown_late_writes(rig: &mut Rig) {
    let late_writes = late_writes::of_volume(rig.state(), V).iter().map(|it| it.id).collect();
    rig.apply(AcceptLoss {
        volume: V,
        waits: Vec::new(),
        late_writes,
    });
}

#[test]
fn returning_device_may_rejoin_once_its_check_finds_no_discarded_writes() {
    let (mut rig, nothing) = with_late_device(&wait(WaitCause::UndecidedWrites));
    assert_eq!(requested_checks(&mut rig, 1)[0].unlisted_from, None);
    assert_eq!(requested_checks(&mut rig, 2), []);
    report_check(&mut rig, 2, &nothing);
    report_check(
        &mut rig,
        1,
        &internal::WriteCheckResult {
            id: nothing.id + 1,
            ..nothing.clone()
        },
    );
    assert!(!may_rejoin(&rig));

    report_check(&mut rig, 1, &nothing);
    assert!(may_rejoin(&rig));
    assert_eq!(problems(&mut rig, ProblemCode::NewerReplica), []);
}

#[test]
fn returning_device_with_discarded_writes_may_rejoin_once_they_are_salvaged() {
    let wait = wait(WaitCause::UndecidedWrites);
    let (mut rig, nothing) = with_late_device(&wait);
    report_check(
        &mut rig,
        1,
        &internal::WriteCheckResult {
            error: "the disk is full".into(),
            ..nothing.clone()
        },
    );
    assert!(!may_rejoin(&rig));
    assert!(
        problems(&mut rig, ProblemCode::NewerReplica)[0]
            .message
            .contains("the disk is full")
    );

    let saved = internal::WriteCheckResult {
        found: vec![(&wait.writes[0]).into()],
        blocks: 2,
        directory: "/salvage/one".into(),
        ..nothing
    };
    report_check(&mut rig, 1, &saved);
    assert!(may_rejoin(&rig));
    let message = problems(&mut rig, ProblemCode::NewerReplica).remove(0).message;
    for part in ["`v`", DEVICE_1, "8 KiB at offset 8192", "/salvage/one"] {
        assert!(message.contains(part), "{message}");
    }
    assert_eq!(messages(&rig, EventKind::WritesSalvaged).len(), 1);
    discard_shown_late_writes(&mut rig);
    assert_eq!(problems(&mut rig, ProblemCode::NewerReplica), []);
}

#[test]
fn replaced_device_keeps_its_replica_while_its_check_for_discarded_writes_fails() {
    let (mut rig, nothing) = with_late_device(&wait(WaitCause::UndecidedWrites));
    rig.add_node(4);
    report_check(
        &mut rig,
        1,
        &internal::WriteCheckResult {
            error: "the disk is full".into(),
            ..nothing
        },
    );
    rig.pass(10);
    let group = rig.state().groups()[&GROUP].clone();
    assert_eq!(group.stale, [device(4)], "a spare takes its place");
    assert_eq!(rig.fixture.configure(1, group.epoch.0, &[2, 3], &[4]), Ok(None));
    assert_eq!(rig.fixture.configure(1, group.epoch.0 + 1, &[2, 3, 4], &[]), Ok(None));
    assert!(!rig.state().may_drop_replica(GROUP, &device(1), Epoch(1)));

    discard_shown_late_writes(&mut rig);
    assert!(rig.state().may_drop_replica(GROUP, &device(1), Epoch(1)));
}

#[test]
fn a_truncated_list_of_writes_extends_the_check_to_all_later_versions() {
    let wait = GroupWait {
        blocks: 1000,
        ..wait(WaitCause::UndecidedWrites)
    };
    let (mut rig, _) = with_late_device(&wait);
    assert_eq!(
        requested_checks(&mut rig, 1)[0].unlisted_from,
        Some(wait.writes[0].version.to_bits())
    );
}

/// Returns a cluster in which the returned holder has reported that the joining device 1 has newer writes.
fn with_newer_replica() -> (Rig, Caller) {
    let (mut rig, holder) = with_holder();
    start_nodes(&mut rig, &[1]);
    assert_eq!(rig.fixture.configure(1, 1, &[2, 3], &[1]), Ok(None));
    assert!(!keep_waiting(&mut rig, &holder, &wait(WaitCause::NewerReplica), 2));
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing).len(), 1);
    assert_eq!(problems(&mut rig, ProblemCode::NewerReplica), []);
    (rig, holder)
}

#[test]
fn replica_with_newer_writes_is_kept_and_reported_after_its_replacement() {
    let (mut rig, holder) = with_newer_replica();
    rig.add_node(4);
    let epoch = |rig: &Rig| rig.state().groups()[&GROUP].epoch.0;
    assert_eq!(rig.state().groups()[&GROUP].joining, [], "no later holder resyncs it");
    assert!(!may_rejoin(&rig));
    rig.pass_with(WAIT_OMITTED_MS / 1000 + 5, |rig| drop(try_report(rig, &holder, None)));
    assert_eq!(
        rig.state().groups()[&GROUP].stale,
        [device(4)],
        "a spare takes its place"
    );
    assert_eq!(rig.fixture.configure(1, epoch(&rig), &[2, 3], &[4]), Ok(None));
    assert_eq!(rig.fixture.configure(1, epoch(&rig), &[2, 3, 4], &[]), Ok(None));
    assert!(!rig.state().may_drop_replica(GROUP, &device(1), Epoch(1)));
    assert!(
        problems(&mut rig, ProblemCode::WritesMissing)[0]
            .message
            .contains(DEVICE_1)
    );

    discard_shown_late_writes(&mut rig);
    assert!(rig.state().may_drop_replica(GROUP, &device(1), Epoch(1)));
    assert_eq!(problems(&mut rig, ProblemCode::WritesMissing), []);
}

#[test]
fn device_with_a_newer_replica_can_be_removed_only_after_the_loss_is_accepted() {
    let (mut rig, _) = with_newer_replica();
    rig.pass(2);
    let check = |rig: &Rig| rig.state().check_has_no_late_writes(|it| *it == device(1));
    assert!(
        check(&rig)
            .unwrap_err()
            .message
            .contains("volume adopt v --accept-loss")
    );
    discard_shown_late_writes(&mut rig);
    rig.pass(2);
    assert_eq!(check(&rig), Ok(()));
    assert!(may_rejoin(&rig));
}

#[test]
fn command_that_frees_a_kept_replica_names_a_volume_in_the_trash_by_its_id() {
    let (mut rig, _) = with_newer_replica();
    rig.apply(TrashVolume {
        volume: by_name("v"),
        force: true,
        when_unused: false,
        dead: None,
    });
    let command = format!("`cairn volume adopt id:{} --accept-loss`", V.0);
    let refusal = rig.state().check_has_no_late_writes(|it| *it == device(1)).unwrap_err();
    assert!(refusal.message.contains(&command), "{}", refusal.message);
    assert!(late_writes::of_volume(rig.state(), V)[0].remedy.contains(&command));
}

#[test]
fn tenant_wait_report_cannot_trigger_a_write_check_on_an_online_device() {
    let (mut rig, tenant) = with_tenant();
    rig.apply_as(&tenant, attach("acme/v", 1, false));
    let mut overdue = wait(WaitCause::UndecidedWrites);
    overdue.waited = Duration::from_secs(timeout_s(&rig));
    assert!(!keep_waiting(
        &mut rig,
        &tenant,
        &overdue,
        TENANT_WAIT_MIN_MS / 1000 + 4
    ));
    assert_eq!(requested_checks(&mut rig, 1), []);
}

#[test]
fn joining_device_of_a_tenant_volume_is_checked_for_discarded_writes_only_once() {
    let (mut rig, tenant) = with_tenant();
    rig.apply_as(&tenant, attach("acme/v", 1, false));
    let mut fixture = Fixture(rig.state().clone());
    let epoch = |fixture: &Fixture| fixture.0.groups()[&GROUP].epoch.0;
    for (number, is_searched) in [(1, true), (2, false)] {
        let join = ConfigureGroups {
            volume: VolumeRef::Id(V),
            generation: fixture.0.volumes()[&V].generation,
            changes: vec![GroupChange {
                index: GROUP.index,
                epoch: Epoch(epoch(&fixture)),
                in_sync: vec![device(1), device(2)],
                joining: vec![device(3)],
                cause: String::new(),
            }],
        };
        let generation = join.generation;
        fixture.apply(join).unwrap();
        assert_eq!(fixture.0.groups()[&GROUP].joining, [device(3)]);
        let wait = wait(WaitCause::UndecidedWrites);
        let end = WaitEnd {
            group: GROUP,
            generation,
            number,
            subject: (&wait).into(),
            writes: wait.writes,
            blocks: wait.blocks,
            ending: WaitEnding::TimedOut,
        };
        let (waits, newer_replicas) = (vec![end], Vec::new());
        fixture.apply(EndWaits { waits, newer_replicas }).unwrap();
        let key = (device(3), GROUP);
        let check = fixture.0.write_checks().get(&key).map(|it| it.id);
        assert_eq!(check.is_some(), is_searched);
        let nothing = check.map(|id| {
            (
                key,
                CheckResult {
                    id,
                    ..Default::default()
                },
            )
        });
        fixture
            .apply(NoteWriteChecks {
                results: Vec::from_iter(nothing),
            })
            .unwrap();
    }
}

/// Whether changes can be listed since all snapshots and bookmarks of volume `id`.
fn has_usable_bases(rig: &Rig, id: VolumeId) -> bool {
    let snapshots = &rig.state().volumes()[&id].history.snapshots;
    assert!(!snapshots.is_empty());
    snapshots.values().all(|it| it.view.is_some())
}

#[test]
fn accepted_loss_invalidates_incremental_backup_bases_of_the_volume_and_its_clone() {
    let mut rig = with_volume();
    let holder = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    let layer = rig.fixture.take(V, "s");
    rig.apply(clone(V, layer, "w"));
    rig.fixture.take(W, "s");
    rig.apply_as(&holder, attach("v", 1, true));
    report(&mut rig, &holder, &wait(WaitCause::LostCommits));
    assert!(has_usable_bases(&rig, V) && has_usable_bases(&rig, W));
    let count = rig.fixture.history().changes.count;

    accept_shown_waits(&mut rig);
    assert!(!has_usable_bases(&rig, V) && !has_usable_bases(&rig, W));
    assert!(rig.fixture.history().changes.count > count, "no schedule skips it");
    let later = rig.fixture.take(V, "later");
    assert!(rig.fixture.history().snapshots[&later].view.is_some());
}

#[test]
fn discarding_a_newer_replica_invalidates_incremental_backup_bases() {
    let (mut rig, _) = with_newer_replica();
    rig.fixture.take(V, "s");
    assert!(has_usable_bases(&rig, V));
    discard_shown_late_writes(&mut rig);
    assert!(!has_usable_bases(&rig, V));
}

#[test]
fn discarding_writes_made_after_a_snapshot_keeps_it_as_incremental_backup_base() {
    let mut rig = with_volume();
    let holder = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    rig.fixture.take(V, "s");
    rig.apply_as(&holder, attach("v", 1, true));
    stop_nodes(&mut rig, &[1]);
    let seconds = timeout_s(&rig);
    assert!(keep_waiting(
        &mut rig,
        &holder,
        &wait(WaitCause::UndecidedWrites),
        seconds
    ));
    assert!(has_usable_bases(&rig, V));
}

#[test]
fn joining_device_is_removed_and_checked_before_the_holder_discards_writes() {
    let (mut rig, holder) = with_holder();
    assert_eq!(rig.fixture.configure(1, 1, &[1, 2], &[3]), Ok(None));
    let seconds = timeout_s(&rig);
    // The reports have an older epoch, in which device 3 is still a member.
    assert!(!keep_waiting(
        &mut rig,
        &holder,
        &wait(WaitCause::UndecidedWrites),
        seconds
    ));
    assert_eq!(rig.state().groups()[&GROUP].joining, []);
    assert_eq!(requested_checks(&mut rig, 3).len(), 1);
}

#[test]
fn only_an_awaited_device_is_checked_for_the_content_that_a_damaged_write_has_replaced() {
    let (mut rig, holder) = with_holder();
    assert_eq!(rig.fixture.configure(1, 1, &[1, 2], &[3]), Ok(None));
    let mut wait = wait(WaitCause::UndecidedWrites);
    let discarded = wait.writes[0];
    let replaced = Doubt {
        version: Version::ZERO,
        ..discarded
    };
    wait.writes.push(replaced);
    let seconds = timeout_s(&rig);
    keep_waiting(&mut rig, &holder, &wait, seconds);
    let checks = rig.state().write_checks();
    assert_eq!(checks[&(device(1), GROUP)].writes, [replaced, discarded]);
    assert_eq!(checks[&(device(3), GROUP)].writes, [discarded]);
}

#[test]
fn idle_volume_gets_a_repair_worker_when_one_of_its_devices_has_lost_writes() {
    let mut rig = with_volume();
    rig.apply(attach("v", 1, false));
    rig.fixture.release(V, true);
    rig.disk(1).commit_seq = 9;
    start_nodes(&mut rig, &[1]);
    rig.pass(30);
    assert_eq!(assigned_node(&rig), None);
    rig.disk(1).commit_seq = 8;
    start_nodes(&mut rig, &[1]);
    rig.pass(10);
    assert!(assigned_node(&rig).is_some());
}

/// Returns a cluster whose hypervisor has waited for damaged blocks for twice the timeout, and its wait. Device 1 is up,
/// but the hypervisor reports that it can't reach it.
fn with_wait_for_unreachable_device() -> (Rig, Caller, GroupWait) {
    let mut rig = with_volume();
    let hypervisor = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    rig.apply_as(&hypervisor, attach("v", 1, false));
    let (failing, mut wait) = (of_client(&rig, &[1], 2), wait(WaitCause::DamagedBlocks));
    rig.pass_with(2 * timeout_s(&rig), |rig| {
        send(rig, &hypervisor, &failing).unwrap();
        assert!(!report(rig, &hypervisor, &wait), "ended after {:?}", wait.waited);
        wait.waited += Duration::from_secs(1);
    });
    (rig, hypervisor, wait)
}

#[test]
fn timeout_of_a_wait_for_an_unreachable_device_starts_when_the_path_works_again() {
    let (mut rig, hypervisor, wait) = with_wait_for_unreachable_device();
    let (working, timeout) = (of_client(&rig, &[], 3), timeout_s(&rig));
    send(&mut rig, &hypervisor, &working).unwrap();
    assert!(!keep_waiting(&mut rig, &hypervisor, &wait, timeout - 5));
    assert!(keep_waiting(&mut rig, &hypervisor, &wait, 10));
}

#[test]
fn operator_can_end_a_wait_for_an_unreachable_device() {
    let (mut rig, hypervisor, wait) = with_wait_for_unreachable_device();
    let shown = rig.call(|leader, cx| replica_waits::of_volume(&leader.view(cx), V));
    let remedy = &shown[0].remedy;
    assert!(
        remedy.contains("repair that network path") && remedy.contains("--accept-loss"),
        "{remedy}"
    );
    accept_shown_waits(&mut rig);
    assert!(report(&mut rig, &hypervisor, &wait));
}

#[test]
fn wait_for_a_full_device_asks_for_space_and_times_out() {
    let mut rig = with_volume();
    let hypervisor = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    rig.apply_as(&hypervisor, attach("v", 1, false));
    rig.disk(1).used_bytes = rig.disk(1).capacity_bytes;
    let (wait, seconds) = (wait(WaitCause::DamagedBlocks), timeout_s(&rig));
    assert!(!keep_waiting(&mut rig, &hypervisor, &wait, seconds / 2));
    let shown = rig.call(|leader, cx| replica_waits::of_volume(&leader.view(cx), V));
    assert!(shown[0].remedy.contains("free up space"), "{shown:?}");
    assert!(keep_waiting(&mut rig, &hypervisor, &wait, 2 * seconds));
}
