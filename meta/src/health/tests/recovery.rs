//! Problems of a metadata recovery, and of metadata that is an old copy.

use cairn_api::ProblemCode;
use cairn_api::admin::WaitReason;
use cairn_api::held::digest;
use cairn_api::internal::{HeldChanges, HeldVolume};
use cairn_proto::ids::VolumeId;
use cairn_proto::level::Level;
use cairn_proto::message::Holder;
use cairn_proto::volume_report::VolumeReport;
use cairn_trust::Role;

use super::guests::report_wait_for;
use super::{Case, Cured, DEVICE_1, problems, start_nodes};
use crate::leader::testing::Rig;
use crate::limits::UNFOUND_WAITS_MAX;
use crate::state::State;
use crate::state::access::Caller;
use crate::state::cluster::upgrade::{NoteProgram, Program};
use crate::state::command::{AdoptVolume, CreateVolume, DiscardFound, NoteFound, RegisterNode};
use crate::state::history::tests::{V, W, clone};
use crate::state::recovery::tests::{finish, holding, told};
use crate::state::tests::{GIB, attach, create, device, node, registration};

/// Returns a cluster in which client 1 has attached volume `v`, and a backup of its metadata from before `v` existed.
fn with_backup() -> (Rig, State) {
    let mut rig = Rig::new(3);
    let backup = rig.state().clone();
    rig.apply(create("v", GIB));
    rig.apply(attach("v", 1, false));
    (rig, backup)
}

/// Returns a cluster whose metadata recovery has just begun, and what each device stores of the lost volume `v`.
fn in_recovery() -> (Rig, VolumeReport) {
    let (mut rig, backup) = with_backup();
    let replica = told(&rig.fixture, V);
    rig.recover(backup);
    (rig, replica)
}

/// Starts the nodes `numbers`, and makes their devices report `replicas` to the recovery.
pub(super) fn report_replicas(rig: &mut Rig, numbers: &[u8], replicas: &[&VolumeReport]) {
    start_nodes(rig, numbers);
    for &number in numbers {
        let caller = rig.node(number).caller.clone();
        let found = NoteFound {
            level: Level::FIRST,
            device: device(number),
            incarnation: rig.state().incarnation(),
            volumes: replicas.iter().copied().cloned().collect(),
            last: true,
        };
        rig.apply_as(&caller, found);
    }
    rig.pass(1);
}

fn finish_recovery(rig: &mut Rig, lost: &[u8]) {
    rig.apply(finish(lost, &[]));
    rig.pass(1);
}

fn adopt_volume(rig: &mut Rig) {
    rig.apply(AdoptVolume {
        volume: V,
        lost: Vec::new(),
        accept_loss: false,
        acknowledge: Default::default(),
    });
    rig.pass(1);
}

pub(super) fn a_recovery_is_reported_until_the_operator_finishes_it(case: Case) -> Cured {
    let (rig, backup) = with_backup();
    let replica = told(&rig.fixture, V);
    case.given(rig)
        .caused_by("", |rig| {
            rig.recover(backup);
            report_replicas(rig, &[1, 2, 3], &[&replica]);
        })
        .cured_by(|rig| finish_recovery(rig, &[]))
}

pub(super) fn metadata_is_reported_stale_until_recovery_if_a_device_has_a_newer_volume_id(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by("", |rig| {
            rig.disk(1).last_volume_id = V.0;
            start_nodes(rig, &[1]);
        })
        .mentions(DEVICE_1)
        .cured_by(|rig| {
            rig.recover(rig.state().clone());
            report_replicas(rig, &[1, 2, 3], &[]);
            finish_recovery(rig, &[]);
        })
}

pub(super) fn a_volume_with_too_few_recovered_replicas_is_not_served_until_it_is_adopted(case: Case) -> Cured {
    let (mut rig, replica) = in_recovery();
    report_replicas(&mut rig, &[1], &[&replica]);
    case.given(rig)
        .caused_by("", |rig| finish_recovery(rig, &[2, 3]))
        .cured_by(|rig| {
            report_replicas(rig, &[2, 3], &[&replica]);
            adopt_volume(rig);
        })
}

pub(super) fn replica_returning_after_accepted_loss_is_reported_as_possibly_newer_until_discarded(case: Case) -> Cured {
    let (mut rig, replica) = in_recovery();
    report_replicas(&mut rig, &[1], &[&replica]);
    rig.apply(finish(&[2, 3], &[V]));
    case.given(rig)
        .caused_by("", |rig| report_replicas(rig, &[2], &[&replica]))
        .cured_by(|rig| {
            rig.apply(DiscardFound { volume: V });
        })
}

pub(super) fn the_origin_of_a_recovered_clone_is_missing_until_its_volume_is_adopted(case: Case) -> Cured {
    let mut rig = Rig::new(6);
    let backup = rig.state().clone();
    // The clone is on other devices than its origin, so that the recovery can find one without the other.
    rig.apply(CreateVolume {
        unresponsive: [4, 5, 6].map(device).into(),
        ..create("v", GIB)
    });
    rig.apply(attach("v", 1, false));
    let mut command = clone(V, rig.fixture.take(V, "s"), "w");
    command.volume.unresponsive = [1, 2, 3].map(device).into();
    rig.apply(command);
    let origin = told(&rig.fixture, V);
    let clone = told(&rig.fixture, W);
    rig.recover(backup);
    report_replicas(&mut rig, &[4, 5, 6], &[&clone]);
    case.given(rig)
        .caused_by("", |rig| finish_recovery(rig, &[1, 2, 3]))
        .cured_by(|rig| {
            report_replicas(rig, &[1, 2, 3], &[&origin]);
            adopt_volume(rig);
        })
}

pub(super) fn attachment_known_only_to_nodes_after_recovery_is_reported_until_its_client_reports(case: Case) -> Cured {
    let (mut rig, replica) = in_recovery();
    report_replicas(&mut rig, &[1, 2, 3], &[&replica]);
    finish_recovery(&mut rig, &[]);
    let connected = HeldChanges {
        added: vec![HeldVolume {
            volume_id: V.0,
            generation: replica.sealed.get(),
        }],
        digest: digest(&[Holder {
            volume: V,
            generation: replica.sealed,
        }]),
        ..HeldChanges::default()
    };
    case.given(rig)
        .caused_by("", |rig| {
            rig.node(1).heartbeat.held = Some(connected);
            rig.pass(1);
        })
        .cured_by(|rig| {
            rig.apply(holding(1, &replica));
        })
}

fn register_node_at(rig: &mut Rig, number: u8, level: Level) {
    rig.apply(RegisterNode {
        feature_level: level.0,
        ..node(&format!("n{number}"), [""; 3], vec![registration(device(number))])
    });
}

/// Returns a cluster whose recovery has begun at the baseline and has just finished. Its metadata servers support the
/// next level. `nodes` has the level of each node's program, and that of its device.
fn recovered_with_levels(nodes: [(Level, Level); 2]) -> Rig {
    let mut rig = Rig::new(0);
    rig.recover(rig.state().clone());
    for member in Vec::from_iter(rig.state().members().keys().copied()) {
        let program = Program {
            level: Level::TEST_ONLY,
            ..Program::default()
        };
        rig.apply(NoteProgram { member, program });
    }
    for (number, (program, level)) in (1..).zip(nodes) {
        register_node_at(&mut rig, number, program);
        rig.apply(NoteFound {
            level,
            device: device(number),
            incarnation: rig.state().incarnation(),
            volumes: Vec::new(),
            last: true,
        });
    }
    assert_eq!(rig.state().feature_level(), Level::FIRST);
    rig.apply(finish(&[], &[]));
    rig
}

#[test]
fn recovery_raises_the_feature_level_only_if_a_device_is_already_at_that_level() {
    let (old, new) = (Level::FIRST, Level::TEST_ONLY);
    for (nodes, expected) in [
        ([(new, new), (new, old)], new),
        // The upgrade was not finished, so the way back stays open.
        ([(new, old), (new, old)], old),
        // A node claims a device that it could not open.
        ([(old, new), (old, old)], old),
    ] {
        let rig = recovered_with_levels(nodes);
        assert_eq!(
            (rig.state().feature_level(), rig.state().level_to_regain()),
            (expected, None)
        );
    }
}

#[test]
fn outdated_node_is_reported_and_holds_back_the_feature_level_after_a_recovery() {
    let (old, new) = (Level::FIRST, Level::TEST_ONLY);
    let rig = &mut recovered_with_levels([(new, new), (old, old)]);
    let is_reported = |rig: &mut Rig| {
        let found = problems(rig, ProblemCode::VersionsMixed);
        found
            .iter()
            .any(|it| it.message.contains("can't return to it: node/n2"))
    };
    assert_eq!(rig.state().feature_level(), old);
    assert!(is_reported(rig));
    assert_eq!(
        State::decode(&rig.state().encode()).unwrap().level_to_regain(),
        Some(new)
    );

    rig.fixture.0.settings.finish_upgrade_after_ms = 0;
    register_node_at(rig, 2, new);
    rig.apply(rig.state().due_upgrade(true, 0).unwrap());
    let now_ms = rig.state().upgrade.ready_ms.unwrap();
    rig.apply(rig.state().due_upgrade(true, now_ms).unwrap());
    assert_eq!(rig.state().feature_level(), new);
    assert!(!is_reported(rig));
}

/// Starts a recovery in which no device has reported yet. Also returns the holder of volume `v`, and a replica of it.
fn recovering_with_guest() -> (Rig, Caller, VolumeReport) {
    let mut rig = Rig::new(3);
    let hypervisor = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    let backup = rig.state().clone();
    rig.apply(create("v", GIB));
    rig.apply_as(&hypervisor, attach("v", 1, false));
    let replica = told(&rig.fixture, V);
    rig.recover(backup);
    (rig, hypervisor, replica)
}

#[test]
fn blocked_guest_is_reported_before_and_after_a_recovery_finds_its_volume() {
    let subjects =
        |rig: &mut Rig| Vec::from_iter(problems(rig, ProblemCode::GuestWaits).into_iter().map(|it| it.subject));
    let (mut rig, hypervisor, replica) = recovering_with_guest();
    report_wait_for(&mut rig, &hypervisor, V, WaitReason::Replicas);
    assert_eq!(subjects(&mut rig), [V.to_string()]);
    let message = problems(&mut rig, ProblemCode::GuestWaits).remove(0).message;
    assert!(message.contains("`cairn meta recover status`"), "{message}");

    report_replicas(&mut rig, &[1], &[&replica]);
    assert_eq!(subjects(&mut rig), ["v"]);
}

#[test]
fn number_of_tracked_waits_for_unrecovered_volumes_is_limited() {
    let (mut rig, hypervisor, replica) = recovering_with_guest();
    report_replicas(&mut rig, &[1], &[&replica]);
    for id in (V.0..).take(UNFOUND_WAITS_MAX + 2) {
        report_wait_for(&mut rig, &hypervisor, VolumeId(id), WaitReason::Replicas);
    }
    let (volumes, _) = rig.call(|leader, _| leader.waits().totals());
    assert_eq!(volumes, 1 + UNFOUND_WAITS_MAX);
}
