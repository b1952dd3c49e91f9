//! Changes of the number of replicas, in the state machine and with the leader.

use cairn_api::internal::{HeartbeatResponse, VerificationProgress};
use cairn_proto::ids::NodeId;
use cairn_proto::keys::ClusterKey;
use cairn_proto::marks::Mark;
use cairn_proto::planted::{BUILT_IN, Planted};
use cairn_proto::time::Time;

use super::*;
use crate::leader::heal::Observations;
use crate::leader::heal::explain::explain;
use crate::leader::testing::{OWN_ID, Rig};
use crate::state::command::{
    Command, CreateVolume, ReplaceMember, SetProfile, SettingsPatch, UpdateVolume, VolumeSettings,
};
use crate::state::history::tests::{V, W, clone};
use crate::state::model::Spread;
use crate::state::protection::tests::lock;
use crate::state::recovery::tests::{finish, recovered, restart, told};
use crate::state::tests::{Fixture, GIB, attach, by_name, create, device};
use crate::state::volumes::labels::tests::update;

/// Returns the command that gives volume `v` this number of replicas.
pub(crate) fn set(replicas: u8) -> UpdateVolume {
    UpdateVolume::new(
        by_name("v"),
        SettingsPatch {
            replicas: Some(replicas),
            ..Default::default()
        },
    )
}

/// Returns the command that creates volume `v` with this number of replicas.
pub(crate) fn create_with(replicas: u8) -> CreateVolume {
    CreateVolume {
        settings: VolumeSettings {
            replicas,
            write_quorum: replicas / 2 + 1,
            ..Default::default()
        },
        ..create("v", GIB)
    }
}

pub(crate) fn profile(replicas: u8) -> SetProfile {
    let profile = Profile {
        medium: None,
        labels: Default::default(),
        replicas,
        write_quorum: replicas / 2 + 1,
        spread: Spread::Host,
        qos: Default::default(),
        on_full: Default::default(),
        compresses: true,
    };
    SetProfile {
        name: "p".into(),
        profile: Some(profile),
    }
}

/// Returns a cluster of three nodes with the attached volume `v`.
fn attached(replicas: u8) -> Fixture {
    let mut fixture = Fixture::new(3);
    fixture.apply(create_with(replicas)).unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    fixture
}

fn volume(fixture: &Fixture) -> &Volume {
    &fixture.0.volumes[&V]
}

fn group(fixture: &Fixture) -> Group {
    fixture.0.groups_of(V).next().unwrap().1.clone()
}

fn confirmation(fixture: &Fixture) -> ConfirmQuorum {
    ConfirmQuorum {
        volume: by_name("v"),
        generation: volume(fixture).generation,
        revision: volume(fixture).revision,
        is_damaged: false,
    }
}

fn confirm(fixture: &mut Fixture) {
    fixture.apply(confirmation(fixture)).unwrap();
}

fn verification(fixture: &Fixture) -> FinishVerification {
    FinishVerification {
        volume: V,
        revision: volume(fixture).verification().unwrap(),
        epochs: vec![group(fixture).epoch],
    }
}

fn verify(fixture: &mut Fixture) {
    fixture.apply(verification(fixture)).unwrap();
}

fn has_event(fixture: &Fixture, details: &EventDetails) -> bool {
    fixture.0.events().any(|(_, event)| event.details == *details)
}

/// Lets the holder change the members of the only group.
fn configure(fixture: &mut Fixture, in_sync: &[DeviceId], joining: &[DeviceId]) {
    let numbers = |devices: &[DeviceId]| Vec::from_iter(devices.iter().map(|it| it.uuid.0[0]));
    let generation = volume(fixture).generation.get();
    let refusal = fixture.configure(generation, group(fixture).epoch.0, &numbers(in_sync), &numbers(joining));
    assert_eq!(refusal, Ok(None));
}

/// Lets the holder fill and admit `spare`.
fn admit(fixture: &mut Fixture, spare: DeviceId) {
    let members = group(fixture).in_sync;
    configure(fixture, &members, &[spare]);
    configure(fixture, &[&members[..], &[spare]].concat(), &[]);
}

/// Returns a healthy cluster whose leader has assigned the spares for raising volume `v` from 1 to 3 replicas.
fn being_raised() -> Rig {
    let mut rig = Rig::new(3);
    rig.apply(create_with(1));
    rig.apply(attach("v", 1, false));
    rig.apply(set(3));
    rig.pass(3);
    assert_eq!(group(&rig.fixture).stale, [], "no spare comes before the confirmation");
    confirm(&mut rig.fixture);
    rig.pass(3);
    rig
}

#[test]
fn replica_increase_finishes_when_spares_are_in_sync() {
    let mut fixture = being_raised().fixture;
    let spares = group(&fixture).rebuilding;
    assert_eq!(spares.len(), 2);
    admit(&mut fixture, spares[0]);
    let quorums = volume(&fixture).quorums();
    assert_eq!((quorums.write(2), quorums.seal(2), quorums.in_sync_min()), (2, 1, 1));
    assert_eq!(volume(&fixture).redundancy(), Redundancy::majority(1));
    assert_eq!(State::decode(&fixture.0.encode()).unwrap(), fixture.0);
    admit(&mut fixture, spares[1]);
    assert_eq!(volume(&fixture).redundancy(), Redundancy::majority(3));
    assert_eq!(volume(&fixture).replica_change, None);
    assert_eq!(volume(&fixture).revision_needed, volume(&fixture).revision);
}

#[test]
fn replica_increase_can_be_reverted_without_holder() {
    let mut fixture = being_raised().fixture;
    fixture.apply(set(1)).unwrap();
    assert_eq!(volume(&fixture).replica_change, None);
    assert_eq!(group(&fixture).listed_devices().count(), 1);
}

#[test]
fn quorum_change_is_confirmed_only_by_the_current_holder_for_the_current_revision() {
    let mut fixture = attached(1);
    fixture.apply(set(2)).unwrap();
    let early = confirmation(&fixture);
    fixture.apply(set(3)).unwrap();
    fixture.apply(early).unwrap();
    let former = confirmation(&fixture);
    fixture.apply(attach("v", 2, true)).unwrap();
    assert_eq!(fixture.refused(former), Code::StaleGeneration);
    assert_eq!(volume(&fixture).quorums().write_quorum, 1);
    let epoch = group(&fixture).epoch;
    confirm(&mut fixture);
    assert_eq!(volume(&fixture).quorums().write_quorum, 2);
    assert!(group(&fixture).epoch > epoch, "probes must start over");
}

#[test]
fn detach_confirms_a_replica_reduction_only_if_replicas_are_equal() {
    for are_equal in [false, true] {
        let mut fixture = attached(3);
        fixture.apply(set(1)).unwrap();
        verify(&mut fixture);
        fixture.release(V, are_equal);
        assert_eq!(volume(&fixture).replica_policy().needs_confirmation, !are_equal);
    }
}

#[test]
fn lower_quorum_is_put_in_descriptor_before_it_is_used() {
    let mut fixture = attached(3);
    fixture.apply(set(1)).unwrap();
    verify(&mut fixture);
    let before = fixture.0.clone();
    fixture.apply(set(1)).unwrap();
    assert_eq!(fixture.0, before, "the command can be repeated");
    assert_eq!(volume(&fixture).quorums().in_sync_min(), 2);
    let descriptor = fixture.0.descriptor(V, &ClusterKey([1; 32]).root()).unwrap();
    let described = Volume::from_descriptor(&descriptor, fixture.0.feature_level).unwrap();
    assert_eq!(described.redundancy(), Redundancy::majority(1));
    let recovered = fixture.0.clone().recover(restart(1000)).unwrap();
    let found = recovered.discovered()[&V].record.clone().unwrap();
    assert_eq!(
        (found.redundancy(), found.replica_change),
        (Redundancy::majority(1), None)
    );

    confirm(&mut fixture);
    configure(&mut fixture, &[device(1), device(2)], &[]);
    assert_eq!(volume(&fixture).quorums().write(2), 2);
    configure(&mut fixture, &[device(1)], &[]);
    assert_eq!(volume(&fixture).quorums().write_quorum, 1);
    assert_eq!(volume(&fixture).replica_change, None);
}

#[test]
fn infeasible_replica_change_is_refused_with_what_is_missing() {
    let mut fixture = attached(3);
    assert_eq!(fixture.refused(set(0)), Code::InvalidArgument);
    let too_many = fixture.apply(set(4)).unwrap_err();
    assert!(too_many.message.contains("but the cluster has 3"), "{too_many}");
    let with_down = |replicas, down: &[u8]| UpdateVolume {
        unresponsive: Vec::from_iter(down.iter().copied().map(device)),
        ..set(replicas)
    };
    let too_few = fixture.apply(with_down(1, &[2, 3])).unwrap_err();
    assert_eq!(too_few.code, Code::NotEnoughDevices);
    assert!(too_few.message.contains("`n2`"), "{too_few}");
    fixture.apply(with_down(2, &[3])).unwrap();
}

#[test]
fn lock_blocks_every_way_to_reduce_replicas() {
    let mut fixture = attached(3);
    fixture.apply(profile(3)).unwrap();
    fixture
        .apply(update("v", |it| it.settings.profile = Some("p".into())))
        .unwrap();
    let smaller = SetProfile {
        name: "small".into(),
        ..profile(2)
    };
    fixture.apply(smaller).unwrap();
    let layer = fixture.take(V, "kept");
    fixture.apply(lock(V, layer, 1)).unwrap();
    assert_eq!(fixture.refused(set(2)), Code::SnapshotLocked);
    assert_eq!(fixture.refused(profile(2)), Code::SnapshotLocked);
    let assignment = update("v", |it| it.settings.profile = Some("small".into()));
    assert_eq!(fixture.refused(assignment), Code::SnapshotLocked);
}

#[test]
fn volume_replica_count_tracks_changes_to_its_profile() {
    let assignment = || update("v", |it| it.settings.profile = Some("p".into()));
    let mut fixture = attached(1);
    fixture.apply(profile(2)).unwrap();
    fixture.apply(assignment()).unwrap();
    assert_eq!(volume(&fixture).target_redundancy(), Redundancy::majority(2));
    fixture.apply(profile(3)).unwrap();
    assert_eq!(volume(&fixture).target_redundancy(), Redundancy::majority(3));
}

#[test]
fn replica_count_is_not_reduced_before_the_replicas_are_verified() {
    for planted in [Planted::Nothing, Planted::LowerUnverified] {
        let mut fixture = attached(3);
        fixture.0.planted = planted;
        fixture.apply(set(1)).unwrap();
        confirm(&mut fixture);
        fixture.release(V, true);
        let volume = volume(&fixture);
        let is_kept = [
            volume.replicas,
            volume.desired_replicas(),
            volume.for_recovery().replicas,
        ] == [3; 3];
        assert_eq!(is_kept, !planted.is(Planted::LowerUnverified), "{planted}");
    }
}

#[test]
fn replica_verification_is_refused_if_the_request_or_membership_has_changed() {
    let mut fixture = attached(3);
    fixture.apply(set(2)).unwrap();
    let earlier = verification(&fixture);
    fixture.apply(set(1)).unwrap();
    assert_eq!(fixture.refused(earlier), Code::StaleEpoch);
    configure(&mut fixture, &[device(2), device(3)], &[]);
    let without_first = verification(&fixture);
    admit(&mut fixture, device(1));
    assert_eq!(fixture.refused(without_first), Code::StaleEpoch);
    verify(&mut fixture);
    assert!(volume(&fixture).replica_policy().needs_confirmation);
}

/// Returns a volume whose lowering to one replica is announced, and whose first device was not verified.
fn announced_without_first() -> Fixture {
    let mut fixture = attached(3);
    configure(&mut fixture, &[device(2), device(3)], &[]);
    fixture.apply(set(1)).unwrap();
    verify(&mut fixture);
    fixture
}

#[test]
fn member_joining_after_verification_makes_a_replica_reduction_verify_again() {
    let mut fixture = announced_without_first();
    admit(&mut fixture, device(1));
    confirm(&mut fixture);
    assert_eq!(volume(&fixture).desired_replicas(), 3);
    verify(&mut fixture);
    confirm(&mut fixture);
    assert_eq!(volume(&fixture).desired_replicas(), 1);
}

#[test]
fn confirming_a_replica_reduction_removes_an_unverified_joining_member() {
    let mut fixture = announced_without_first();
    configure(&mut fixture, &[device(2), device(3)], &[device(1)]);
    confirm(&mut fixture);
    assert!(group(&fixture).listed_devices().all(|it| *it != device(1)));
}

#[test]
fn damage_after_the_verification_makes_a_replica_reduction_verify_again() {
    let mut rig = Rig::new(3);
    rig.apply(create_with(3));
    rig.apply(attach("v", 1, false));
    configure(&mut rig.fixture, &[device(2), device(3)], &[]);
    rig.apply(set(1));
    verify(&mut rig.fixture);
    rig.node(2).heartbeat.damaged = vec![V.0];
    rig.pass(1);
    let mut command = Command::from(confirmation(&rig.fixture));
    let prepared = rig.call(|leader, cx| leader.prepare_command(cx, &crate::health::operator(), &mut command));
    prepared.unwrap();
    rig.apply(command);
    assert!(volume(&rig.fixture).verification().is_some());
    assert!(group(&rig.fixture).listed_devices().any(|it| *it == device(1)));
}

#[test]
fn reverting_a_replica_increase_needs_verification_once_a_replica_was_added() {
    let mut fixture = being_raised().fixture;
    let spare = group(&fixture).rebuilding[0];
    admit(&mut fixture, spare);
    fixture.apply(set(1)).unwrap();
    assert_eq!(volume(&fixture).desired_replicas(), 3);
    verify(&mut fixture);
    assert_eq!(volume(&fixture).desired_replicas(), 1);
}

/// Lets node `number` send a heartbeat, and then report `progress` for the task in the response.
fn report_verification(rig: &mut Rig, number: u8, progress: VerificationProgress) {
    let node = rig.node(number);
    let (caller, request) = (node.caller.clone(), node.heartbeat.clone());
    let response: HeartbeatResponse = rig.call_as(&caller, |leader, cx, access| {
        leader.handle_heartbeat(cx, access, &request, Vec::new()).unwrap()
    });
    let [task] = &response.verify[..] else {
        panic!("{response:?}")
    };
    rig.disk(number).verifications = vec![VerificationProgress {
        volume_id: task.volume_id,
        index: task.index,
        revision: task.revision,
        total_blocks: 100,
        ..progress
    }];
}

fn reasons(rig: &Rig) -> Vec<&'static str> {
    let (found, _) = explain(rig.state(), rig.leader.observations(), rig.now, Some(V), |_| true);
    found.iter().map(|it| it.diagnosis.reason).collect()
}

#[test]
fn replica_reduction_proceeds_only_when_every_device_reports_its_replica_intact() {
    let read = |checked_blocks, damaged, intact| VerificationProgress {
        checked_blocks,
        damaged,
        intact,
        ..Default::default()
    };
    let mut rig = Rig::new(3);
    rig.apply(create_with(3));
    rig.apply(attach("v", 1, false));
    rig.apply(set(2));
    rig.pass(2);
    // These reports answer an earlier request.
    (1..=3).for_each(|number| report_verification(&mut rig, number, read(100, false, true)));
    rig.apply(set(1));
    rig.pass(3);
    assert_eq!(reasons(&rig), ["verifying"; 3]);

    report_verification(&mut rig, 1, read(100, false, true));
    report_verification(&mut rig, 2, read(100, true, false));
    report_verification(&mut rig, 3, read(40, false, false));
    rig.pass(3);
    assert_eq!(reasons(&rig), ["damaged", "verifying"]);
    assert_eq!(rig.leader.observations().verifications.percent(rig.state(), V), 80);

    // The first response of a new leader repeats the tasks.
    rig.elect(OWN_ID);
    report_verification(&mut rig, 3, read(100, false, true));
    rig.pass(3);
    assert!(volume(&rig.fixture).verification().is_some());
    report_verification(&mut rig, 2, read(100, false, true));
    rig.pass(3);
    assert!(volume(&rig.fixture).replica_policy().needs_confirmation);
}

/// Moves the only replica of a volume. Returns the former device, and the number of the new one.
fn move_only_replica(rig: &mut Rig) -> (DeviceId, u8) {
    rig.apply(create_with(1));
    rig.apply(attach("v", 1, false));
    rig.pass(2);
    let (id, before) = (*rig.state().groups().keys().next().unwrap(), group(&rig.fixture));
    let from = before.in_sync[0];
    let number = (1..=3).find(|it| device(*it) != from).unwrap();
    configure(&mut rig.fixture, &[from], &[device(number)]);
    rig.pass(1);
    configure(&mut rig.fixture, &[device(number)], &[]);
    // The leader releases the former device only after another heartbeat of the new one.
    rig.pass(4);
    assert!(rig.state().may_drop_replica(id, &from, before.epoch) && is_kept(rig, from));
    (from, number)
}

fn is_kept(rig: &Rig, device: DeviceId) -> bool {
    rig.leader
        .observations()
        .kept_for_lost_blocks(rig.state())
        .eq([&device])
}

fn report_intact(rig: &mut Rig, number: u8, intact: bool) {
    let progress = VerificationProgress {
        intact,
        ..Default::default()
    };
    report_verification(rig, number, progress);
    rig.pass(3);
}

#[test]
fn moved_only_replica_is_verified_before_the_former_one_is_dropped() {
    let mut rig = Rig::new(3);
    let (from, number) = move_only_replica(&mut rig);
    for intact in [false, true] {
        report_intact(&mut rig, number, intact);
        assert_eq!(is_kept(&rig, from), !intact);
    }
}

#[test]
fn former_only_replica_is_kept_if_the_new_device_has_lost_writes() {
    let mut rig = Rig::new(3);
    let (from, number) = move_only_replica(&mut rig);
    rig.disk(number).commit_seq += 100;
    rig.pass(2);
    rig.disk(number).commit_seq -= 50;
    rig.start_node(number);
    assert!(rig.state().devices()[&device(number)].lost_writes);
    rig.pass(2);
    report_intact(&mut rig, number, true);
    assert!(is_kept(&rig, from));
}

#[test]
fn snapshot_lock_cancels_a_replica_reduction_at_any_step() {
    let steps: [fn(&mut Fixture); 4] = [
        |it| drop(it.apply(set(1)).unwrap()),
        verify,
        confirm,
        |it| configure(it, &[device(1), device(2)], &[]),
    ];
    let cancelled = EventDetails::LoweringCancelledByLock {
        replicas: 3,
        write_quorum: 2,
    };
    for planted in [Planted::Nothing, Planted::LowerDespiteLock] {
        for taken in 1..=steps.len() {
            let mut fixture = attached(3);
            fixture.0.planted = planted;
            let layer = fixture.take(V, "kept");
            steps[..taken].iter().for_each(|step| step(&mut fixture));
            fixture.apply(lock(V, layer, 1)).unwrap();
            let is_cancelled = volume(&fixture).target_redundancy() == Redundancy::majority(3);
            assert_eq!(is_cancelled, !planted.is(Planted::LowerDespiteLock), "{taken}");
            if is_cancelled {
                assert!(has_event(&fixture, &cancelled));
                assert_eq!(volume(&fixture).desired_replicas(), 3);
                assert_eq!(fixture.refused(set(1)), Code::SnapshotLocked, "{taken}");
            }
        }
    }
}

#[test]
fn snapshot_lock_on_a_clone_cancels_a_replica_reduction_of_its_origin() {
    let mut fixture = attached(3);
    let base = fixture.take(V, "base");
    fixture.apply(clone(V, base, "w")).unwrap();
    fixture.apply(attach("w", 2, false)).unwrap();
    let layer = fixture.take(W, "kept");
    fixture.apply(set(1)).unwrap();
    fixture.apply(lock(W, layer, 1)).unwrap();
    assert_eq!(volume(&fixture).target_redundancy(), Redundancy::majority(3));
}

#[test]
fn snapshot_lock_keeps_a_replica_that_was_removed_but_not_yet_deleted() {
    let mut fixture = attached(3);
    let layer = fixture.take(V, "kept");
    fixture.apply(set(1)).unwrap();
    verify(&mut fixture);
    confirm(&mut fixture);
    let last = group(&fixture).epoch;
    configure(&mut fixture, &[device(1), device(2)], &[]);
    let id = GroupId {
        volume: V,
        index: Default::default(),
    };
    let removal = ReplaceMember {
        volume: V,
        index: id.index,
        epoch: group(&fixture).epoch,
        lost: device(3),
        spare: None,
        keeps_listed: false,
        cause: String::new(),
    };
    fixture.apply(removal).unwrap();
    assert!(fixture.0.may_drop_replica(id, &device(3), last));
    fixture.apply(lock(V, layer, 1)).unwrap();
    assert!(!fixture.0.may_drop_replica(id, &device(3), last));
}

#[test]
fn replica_that_is_kept_for_a_cancelled_lowering_counts_as_room_for_its_group() {
    let mut fixture = attached(3);
    fixture.apply(set(1)).unwrap();
    verify(&mut fixture);
    confirm(&mut fixture);
    configure(&mut fixture, &[device(1), device(2)], &[]);
    let id = GroupId {
        volume: V,
        index: Default::default(),
    };
    let removal = ReplaceMember {
        volume: V,
        index: id.index,
        epoch: group(&fixture).epoch,
        lost: device(3),
        spare: None,
        keeps_listed: false,
        cause: String::new(),
    };
    fixture.apply(removal).unwrap();
    let mut usage = Observations::default().usage;
    usage.record_leaving(device(3), id, GIB);
    assert!(usage.kept_replicas(&fixture.0, id).is_empty());
    assert_eq!(usage.leftover_bytes(&fixture.0, &device(3)), GIB);

    fixture.apply(set(3)).unwrap();
    assert_eq!(usage.kept_replicas(&fixture.0, id).get(&device(3)), Some(&GIB));
    assert_eq!(usage.leftover_bytes(&fixture.0, &device(3)), 0);
}

/// Recovers the metadata from `backup` and from devices that have the descriptor of `described`.
fn recover(planted: Planted, backup: &State, described: &Fixture, second: u64) -> Fixture {
    let mut new = recovered(backup, second);
    new.hear(&[1, 2, 3], &[&told(described, V)]);
    new.0.planted = planted;
    new.apply(finish(&[], &[])).unwrap();
    new
}

#[test]
fn recovery_cancels_an_unconfirmed_replica_reduction() {
    let all = Redundancy {
        replicas: 3,
        write_quorum: 3,
    };
    let mut create = create_with(3);
    create.settings.write_quorum = 3;
    let mut old = Fixture::new(3);
    old.apply(create).unwrap();
    old.apply(attach("v", 1, false)).unwrap();
    let before = Fixture(old.0.clone());
    old.apply(set(1)).unwrap();
    verify(&mut old);
    let needed = |fixture: &Fixture| {
        let quorums = volume(fixture).quorums();
        (quorums.write(3), quorums.in_sync_min(), quorums.seal(3))
    };
    for (backup, described) in [(&old.0, &before), (&State::default(), &old)] {
        let planted = recover(Planted::RecoveryLowersQuorum, backup, described, 10);
        assert_eq!(needed(&planted).0 == 1, BUILT_IN);

        let first = recover(Planted::Nothing, backup, described, 10);
        let mut second = recover(Planted::Nothing, &first.0, &first, 20);
        for new in [&first, &second] {
            assert_eq!((volume(new).target_redundancy(), needed(new)), (all, (3, 3, 3)));
            assert!(!volume(new).losses.any());
        }
        second.apply(attach("v", 2, true)).unwrap();
        confirm(&mut second);
        assert_eq!((volume(&second).replica_change, needed(&second)), (None, (3, 3, 1)));
    }
}

#[test]
fn snapshot_needs_the_former_write_quorum_after_a_recovery_has_cancelled_a_replica_reduction() {
    let mut old = attached(3);
    old.apply(set(1)).unwrap();
    verify(&mut old);
    let mut new = recover(Planted::Nothing, &State::default(), &old, 10);
    new.apply(attach("v", 2, true)).unwrap();
    new.take(V, "s");
    assert_eq!((volume(&new).write_quorum, volume(&new).quorums().write_quorum), (2, 1));

    let cut = volume(&new).history.table.last_cut();
    let mark = Mark {
        group: GroupId {
            volume: V,
            index: Default::default(),
        },
        range: None,
        frozen: cut,
        digest: None,
        is_obsolete: false,
    };
    let mut view = Observations::default();
    view.request_frozen(&new.0, V, Time::ZERO);
    for (number, is_confirmed) in [(1_u8, false), (2, true)] {
        view.handle_marks(&new.0, NodeId(number.into()), [(device(number), mark)], Time::ZERO);
        assert_eq!(view.frozen_cut(&new.0, V) == cut, is_confirmed);
    }
}

#[test]
fn recovery_cancels_an_unverified_replica_reduction_and_logs_an_event() {
    let mut old = attached(3);
    old.apply(set(1)).unwrap();
    let cancelled = EventDetails::LoweringCancelledByRecovery {
        replicas: 3,
        write_quorum: 2,
    };
    for backup in [&old.0, &State::default()] {
        let new = recover(Planted::Nothing, backup, &old, 10);
        assert_eq!((volume(&new).replicas, volume(&new).replica_change), (3, None));
        assert!(has_event(&new, &cancelled));
    }
}

#[test]
fn recovery_during_a_replica_increase_keeps_the_added_replica_until_verification() {
    let mut old = being_raised().fixture;
    let spare = group(&old).rebuilding[0];
    admit(&mut old, spare);
    let mut new = recover(Planted::Nothing, &State::default(), &old, 10);
    assert_eq!((volume(&new).replicas, volume(&new).desired_replicas()), (1, 2));
    assert!(volume(&new).losses.redundancy);
    verify(&mut new);
    assert_eq!(volume(&new).desired_replicas(), 1);
}
