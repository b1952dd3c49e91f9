use cairn_api::Code;
use cairn_api::internal::{AdmitInitiatorRequest, DiscoverTargetsRequest, InitiatorGrant};
use cairn_proto::guests::ClaimKind::{self, Disconnect, Drained, Path, Take};
use cairn_proto::guests::Verdict::{Busy, Contested, Granted, Lost};
use cairn_proto::ids::{Epoch, GroupIndex, GuestName};
use cairn_proto::replication::GroupPhase;
use proptest::prelude::*;

use super::testing::{exporter, forced_attach};
use crate::health::operator;
use crate::leader::heal::{AttachmentReport, GroupReport};
use crate::leader::testing::{OWN_ID, Rig};
use crate::state::State;
use crate::state::command::*;
use crate::state::events::EventKind;
use crate::state::history::tests::V;
use crate::state::notifications::Secret;
use crate::state::targets::parse_network;
use crate::state::tests::by_name;
use crate::state::volumes::trash::tests::{retain, trash};

/// Returns a cluster in which export 1 has just begun to serve the first of two hosts of a shared volume.
fn served() -> (Rig, GuestName, GuestName) {
    let mut rig = Rig::with_portals(true);
    let a = rig.allow("nqn.a");
    let b = rig.allow("nqn.b");
    rig.serve_path(1, a);
    (rig, a, b)
}

/// Prepares and applies a command, and checks its encoding and that a refusal changes nothing.
fn attempt(rig: &mut Rig, command: impl Into<Command>) -> Result<(), Code> {
    let mut command = command.into();
    rig.call(|leader, cx| leader.prepare_command(cx, &operator(), &mut command))
        .map_err(|it| it.code)?;
    crate::state::access::tests::apply(&mut rig.fixture.0, None, command).map(drop)
}

fn allowance(nqn: &str, family: &str) -> AllowInitiator {
    AllowInitiator {
        family: family.into(),
        ..AllowInitiator::new(by_name("v"), nqn)
    }
}

fn is_listed(rig: &Rig, name: GuestName) -> bool {
    rig.state().target(V).is_some_and(|it| it.initiator(name).is_some())
}

fn count_events(rig: &Rig, kind: EventKind) -> usize {
    rig.state().events().filter(|(_, event)| event.kind() == kind).count()
}

fn admit(rig: &mut Rig, export: u8, host: &str, address: &str) -> Result<Option<InitiatorGrant>, Code> {
    let request = AdmitInitiatorRequest {
        ids: vec![vec![export; 16]],
        subsystem: rig
            .state()
            .volumes()
            .get(&V)
            .map_or(String::new(), |it| it.identity.uuid.subsystem_nqn()),
        host: host.into(),
        address: address.into(),
    };
    let response = rig.call_as(&exporter(export), |leader, cx, access| {
        leader.view(cx).admit_initiator(access, &request)
    });
    response.map(|it| it.grant).map_err(|it| it.code)
}

fn discover(rig: &mut Rig, export: u8, address: &str) -> Vec<String> {
    let request = DiscoverTargetsRequest {
        host: "nqn.a".into(),
        address: address.into(),
    };
    let response = rig.call_as(&exporter(export), |leader, cx, access| {
        leader.view(cx).discover_targets(access, &request)
    });
    response.unwrap().paths.into_iter().map(|it| it.address).collect()
}

fn bind_to_other_tenant(rig: &mut Rig, export: u8) {
    let principal = rig.fixture.0.principals.get_mut(&exporter(export).name).unwrap();
    principal.profile.tenants = vec!["other".into()];
}

/// Makes the holder report `phase`, and lets the leader act on it.
fn report_phase(rig: &mut Rig, phase: GroupPhase) {
    report_attachment(rig, phase, false);
}

fn report_attachment(rig: &mut Rig, phase: GroupPhase, serves_initiators: bool) {
    let group = GroupReport {
        epoch: Epoch(1),
        phase,
        compared_percent: 0,
        members: Default::default(),
    };
    let report = AttachmentReport {
        generation: rig.state().volumes[&V].generation,
        repair_worker: None,
        groups: [(GroupIndex(0), group)].into(),
        damaged_blocks: 0,
        repaired_blocks: 0,
        serves_initiators,
    };
    assert!(rig.call(|leader, cx| leader.term.observations.record_attachment(V, report, cx.state, cx.now)));
    rig.pass(1);
}

#[test]
fn second_initiator_is_allowed_only_for_the_same_vm_or_after_the_first_is_fenced() {
    let mut rig = Rig::with_portals(false);
    rig.apply(allowance("nqn.a", "vm"));
    let a = rig.allow("nqn.a");
    assert_eq!(count_events(&rig, EventKind::InitiatorAllowed), 1);
    assert_eq!(
        attempt(&mut rig, allowance("nqn.b", "other")),
        Err(Code::VolumeAttached)
    );
    assert_eq!(attempt(&mut rig, allowance("nqn.b", "vm")), Ok(()));
    rig.serve_path(1, a);
    rig.apply(DenyInitiator::new(by_name("v"), None));
    assert_eq!(attempt(&mut rig, allowance("nqn.b", "")), Err(Code::VolumeAttached));
    rig.claim_as(1, a, Drained);
    assert_eq!(
        attempt(&mut rig, allowance("nqn.b", "")),
        Ok(()),
        "the former holder need not have detached"
    );
}

#[test]
fn volume_cannot_be_used_by_nvme_initiators_and_other_guests_at_once() {
    let (mut rig, ..) = served();
    for kind in [Take, ClaimKind::Read, ClaimKind::Query, ClaimKind::Plug] {
        let mut claim = rig.new_claim(1, GuestName::NONE, kind);
        claim.terms.is_forced = true;
        assert!(matches!(rig.send_claim(claim), Busy(text) if text.contains("cairn volume deny v")));
    }
    assert_eq!(count_events(&rig, EventKind::GuestRefused), 1);
    assert_eq!(attempt(&mut rig, forced_attach(9)), Err(Code::VolumeAttached));
    rig.fixture.release(V, true);
    assert_eq!(
        attempt(&mut rig, forced_attach(9)),
        Ok(()),
        "a probe attaches a volume that has no holder"
    );

    let mut rig = Rig::with_portals(false);
    assert_eq!(rig.claim_as(1, GuestName::NONE, Take), Granted);
    assert_eq!(attempt(&mut rig, allowance("nqn.a", "")), Err(Code::VolumeAttached));
}

#[test]
fn volume_with_an_allowed_initiator_needs_force_to_delete_share_or_roll_back() {
    let commands: [fn(&mut Rig, bool) -> Command; 5] = [
        |_, force| trash("v", force).into(),
        |_, force| TrashVolume { force, ..retain("v") }.into(),
        |_, force| {
            DeleteVolume {
                volume: by_name("v"),
                force,
            }
            .into()
        },
        |_, force| {
            UpdateVolume {
                force,
                ..UpdateVolume::new(
                    by_name("v"),
                    SettingsPatch {
                        shared: Some(true),
                        ..Default::default()
                    },
                )
            }
            .into()
        },
        |rig, force| {
            let snapshot = rig.fixture.take(V, &force.to_string());
            rig.fixture.rollback(snapshot, force).into()
        },
    ];
    for make in commands {
        let mut rig = Rig::with_portals(false);
        rig.allow("nqn.a");
        for (force, expected) in [(false, Err(Code::VolumeAttached)), (true, Ok(()))] {
            let command = make(&mut rig, force);
            assert_eq!(attempt(&mut rig, command.clone()), expected, "{command:?}");
        }
        assert_eq!(rig.state().target(V), None);
    }
}

#[test]
fn target_moves_to_another_export_only_after_a_delay_and_if_all_initiators_reach_it() {
    let (mut rig, a, b) = served();
    rig.pass_connected(1, &[a], &[a, b]);
    assert!(matches!(rig.claim_as(2, b, Path), Busy(_)));
    rig.pass_connected(3, &[a], &[b]);
    assert!(matches!(rig.claim_as(2, b, Path), Busy(_)));
    let can_stop = |rig: &mut Rig| rig.call(|leader, cx| leader.view(cx).can_fail_over(V, &[&cx.state.exports["e1"]]));
    assert!(!can_stop(&mut rig));
    rig.report_initiators(2, &[a]);
    assert!(can_stop(&mut rig));
    rig.serve_path(2, b);
    let kinds = [EventKind::TargetMoved, EventKind::TakenOver, EventKind::GuestRefused];
    assert_eq!(kinds.map(|kind| count_events(&rig, kind)), [1, 0, 0]);
    rig.claim_as(2, GuestName::NONE, Disconnect);
    rig.serve_path(1, a);
}

#[test]
fn target_stays_after_a_grant_even_if_the_last_report_lists_no_initiator() {
    let (mut rig, _, b) = served();
    rig.pass_connected(1, &[], &[b]);
    assert!(matches!(rig.claim_as(2, b, Path), Busy(_)));
    rig.pass_connected(3, &[], &[b]);
    assert_eq!(rig.claim_as(2, b, Path), Granted);
}

#[test]
fn a_new_leader_gives_the_serving_export_time_to_report() {
    let (mut rig, _, b) = served();
    rig.pass(10);
    rig.elect(OWN_ID);
    rig.pass(4);
    assert_eq!(rig.claim_as(2, b, Path), Contested);
    rig.pass(1);
    assert_eq!(rig.claim_as(2, b, Path), Granted);
}

#[test]
fn initiator_denial_completes_only_on_an_up_to_date_confirmation_by_the_holder() {
    let (mut rig, a, _) = served();
    let granted = rig.new_claim(1, a, Path);
    assert_eq!(rig.send_claim(granted.clone()), Granted);
    let early = rig.new_claim(1, a, Drained);
    rig.deny("nqn.a");
    assert!(matches!(rig.send_claim(granted), Lost(_)));
    assert_eq!(rig.report_initiators(1, &[a]).denied, [a.to_string()]);
    rig.send_claim(early);
    rig.claim_as(2, a, Drained);
    rig.claim_as(1, GuestName::NONE, Drained);
    assert!(is_listed(&rig, a));
    let again = rig.allow("nqn.a");
    assert_eq!(rig.claim_as(1, again, Path), Contested);
    rig.claim_as(1, a, Drained);
    assert_eq!(rig.report_initiators(1, &[a, again]).unlisted, [a.to_string()]);
    assert_eq!(rig.claim_as(1, again, Path), Granted);
}

#[test]
fn repair_worker_fences_a_holder_that_does_not_confirm_an_initiator_denial() {
    let (mut rig, a, b) = served();
    rig.deny("nqn.a");
    rig.apply_as(&exporter(1), forced_attach(1));
    report_phase(&mut rig, GroupPhase::Serving);
    assert!(is_listed(&rig, a) && !rig.state().volumes[&V].is_evicted());
    rig.elect(OWN_ID);
    rig.pass(8);
    assert_eq!(rig.claim_as(1, b, Path), Granted);
    let node = rig.leader.term.observations.tasks[&V].node;
    let worker = rig.node(node.0 as u8).caller.clone();
    rig.apply_as(
        &worker,
        Attach {
            repair_worker: true,
            ..forced_attach(9)
        },
    );
    report_phase(&mut rig, GroupPhase::Sealing);
    assert!(is_listed(&rig, a));
    report_phase(&mut rig, GroupPhase::Reconciling);
    assert!(!is_listed(&rig, a) && is_listed(&rig, b));
}

#[test]
fn eviction_denies_all_initiators_and_completes_only_after_a_clean_detach() {
    for replicas_equal in [false, true] {
        let (mut rig, a, b) = served();
        let turn = rig.state().volumes[&V].guests.turn;
        rig.apply(EvictVolume {
            volume: by_name("v"),
            turn,
        });
        assert!(is_listed(&rig, a) && !is_listed(&rig, b));
        rig.fixture.release(V, replicas_equal);
        assert_eq!(is_listed(&rig, a), !replicas_equal);
    }
}

#[test]
fn paths_are_spread_over_hosts_and_only_dead_ones_are_replaced() {
    let mut rig = Rig::with_portals(false);
    for (number, host) in [(3, "e1"), (4, "e4"), (5, "e5"), (6, "e6")] {
        rig.add_portal(number, host);
    }
    bind_to_other_tenant(&mut rig, 4);
    rig.report_initiators(4, &[]);
    let a = rig.allow("nqn.a");
    assert_eq!(rig.state().targets()[&V].paths, ["e1", "e2", "e5", "e6"]);
    assert!(matches!(rig.claim_as(3, a, Path), Lost(_)));
    assert_eq!(admit(&mut rig, 3, "nqn.a", "10.1.0.1"), Err(Code::ExportNotFound));
    rig.pass_connected(6, &[], &[]);
    rig.report_initiators(3, &[]);
    rig.allow("nqn.a");
    assert_eq!(rig.state().targets()[&V].paths, ["e1", "e2", "e1:2", "e6"]);
    rig.apply(RemoveExport { name: "e6".into() });
    assert_eq!(rig.state().targets()[&V].paths, ["e1", "e2", "e1:2"]);
}

#[test]
fn chap_secret_is_given_only_to_the_tenants_exports_for_an_allowed_network() {
    let mut rig = Rig::with_portals(false);
    rig.apply(AllowInitiator {
        secret: Some(Secret::new("sesame".into())),
        networks: Vec::from_iter(parse_network("10.1.0.0/16")),
        ..allowance("nqn.a", "")
    });
    let grant = admit(&mut rig, 2, "nqn.a", "::ffff:10.1.0.1").unwrap().unwrap();
    assert_eq!((grant.secret.as_str(), grant.export_number), ("sesame", 2));
    assert_eq!(discover(&mut rig, 2, "10.1.0.1"), ["10.0.0.1:4420", "10.0.0.2:4420"]);
    assert_eq!(admit(&mut rig, 2, "nqn.b", "10.1.0.1"), Ok(None));
    bind_to_other_tenant(&mut rig, 2);
    for (export, address) in [(1, "10.2.0.1"), (2, "10.1.0.1")] {
        assert_eq!(admit(&mut rig, export, "nqn.a", address), Ok(None));
        assert!(discover(&mut rig, export, address).is_empty());
    }
    assert!(!format!("{:?}", rig.state()).contains("sesame"));
    let has_secret = |state: &State| String::from_utf8_lossy(&state.encode()).contains("sesame");
    assert!(has_secret(rig.state()) && !has_secret(&rig.state().without_secrets()));
}

#[test]
fn initiator_recovered_from_a_backup_must_be_allowed_again_to_reconnect() {
    let (mut rig, a, _) = served();
    rig.recover_while_serving(rig.state().without_secrets(), &[a]);
    assert_eq!(admit(&mut rig, 1, "nqn.c", "10.1.0.1"), Err(Code::Recovering));
    assert_eq!(rig.claim_as(1, a, Path), Granted);
    rig.unix_ms += 25 * 3600 * 1000;
    rig.pass_connected(1, &[a], &[]);
    assert_eq!(admit(&mut rig, 1, "nqn.c", "10.1.0.1"), Ok(None));
    assert_eq!(admit(&mut rig, 1, "nqn.a", "10.1.0.1"), Err(Code::Recovering));
    assert_eq!(rig.allow("nqn.a"), a);
    assert!(admit(&mut rig, 1, "nqn.a", "10.1.0.1").unwrap().is_some());
}

#[test]
fn initiator_unknown_after_recovery_keeps_the_volume_until_allow_or_deny_fences_it() {
    for command in [
        Command::from(allowance("nqn.a", "")),
        DenyInitiator::new(by_name("v"), None).into(),
    ] {
        let mut rig = Rig::with_portals(false);
        let backup = rig.state().clone();
        let a = rig.allow("nqn.a");
        rig.serve_path(1, a);
        rig.recover_while_serving(backup, &[a]);
        let intruder = rig.new_claim(2, GuestName::NONE, Take);
        assert_eq!(attempt(&mut rig, intruder), Err(Code::VolumeAttached));
        rig.apply(command);
        assert_eq!(rig.report_initiators(1, &[a]).denied, [a.to_string()]);
        rig.claim_as(1, a, Drained);
        assert!(!is_listed(&rig, a));
    }
}

#[test]
fn denial_after_recovery_covers_strays_that_are_reported_later() {
    for is_in_backup in [false, true] {
        let mut rig = Rig::with_portals(true);
        let b = rig.allow("nqn.b");
        let backup = rig.state().clone();
        let stray = rig.allow("nqn.a");
        rig.serve_path(1, stray);
        rig.recover_while_serving(backup, &[]);
        let (nqn, name) = match is_in_backup {
            true => ("nqn.b", b),
            false => ("nqn.a", rig.allow("nqn.a")),
        };
        rig.deny(nqn);
        assert!(is_listed(&rig, name));
        let update = rig.report_initiators(1, &[stray]);
        assert_eq!(update.denied, [stray.to_string(), name.to_string()]);
        rig.claim_as(1, name, Drained);
        assert!(!is_listed(&rig, name));
    }
}

#[test]
fn denied_stray_is_reported_to_its_export_however_many_other_denials_are_pending() {
    let mut rig = Rig::with_portals(true);
    for host in 0..=crate::limits::DENIALS_PER_UPDATE_MAX {
        rig.allow(&format!("nqn.{host}"));
    }
    let backup = rig.state().clone();
    let stray = rig.allow("nqn.a");
    rig.serve_path(1, stray);
    rig.recover_while_serving(backup, &[]);
    rig.report_initiators(1, &[stray]);
    rig.apply(DenyInitiator::new(by_name("v"), None));
    assert!(is_listed(&rig, stray));
    let denied = rig.report_initiators(1, &[stray]).denied;
    assert_eq!(denied.len(), crate::limits::DENIALS_PER_UPDATE_MAX + 1);
    assert!(denied.contains(&stray.to_string()));
}

/// Checks that the only denial from after the recovery is for `nqn`, closes `stray`, and ends with its confirmation.
#[track_caller]
fn confirm_placeholder(rig: &mut Rig, nqn: &str, stray: GuestName) {
    let pending = Vec::from_iter(rig.state().targets()[&V].denied().filter(|it| !it.is_unconfirmed));
    assert_eq!(Vec::from_iter(pending.iter().map(|it| it.nqn.as_str())), [nqn]);
    let name = pending[0].name;
    let update = rig.report_initiators(1, &[stray]);
    assert_eq!(update.denied, [stray.to_string(), name.to_string()]);
    rig.claim_as(1, name, Drained);
    assert!(!is_listed(rig, name));
}

#[test]
fn denial_of_an_unlisted_host_after_recovery_waits_for_a_holder_that_serves_initiators() {
    for nqn in [Some("nqn.a"), None] {
        let mut rig = Rig::with_portals(false);
        let backup = rig.state().clone();
        let stray = rig.allow("nqn.a");
        rig.serve_path(1, stray);
        rig.recover_while_serving(backup, &[]);
        let deny = DenyInitiator::new(by_name("v"), nqn.map(String::from));
        assert_eq!(attempt(&mut rig, deny.clone()), Err(Code::Busy));
        report_attachment(&mut rig, GroupPhase::Serving, true);
        rig.apply(deny.clone());
        rig.apply(deny);
        confirm_placeholder(&mut rig, nqn.unwrap_or("nqn.unknown"), stray);
        assert_eq!(rig.state().target(V), None);
    }
}

#[test]
fn denial_after_recovery_waits_for_strays_if_the_host_has_no_entry_or_only_a_restored_denial() {
    for nqn in ["nqn.a", "nqn.c"] {
        let (mut rig, a, b) = served();
        rig.deny("nqn.a");
        let backup = rig.state().clone();
        rig.claim_as(1, a, Drained);
        let stray = rig.allow(nqn);
        rig.serve_path(1, stray);
        rig.recover_while_serving(backup, &[]);
        rig.deny(nqn);
        rig.claim_as(1, a, Drained);
        assert!(!is_listed(&rig, a));
        confirm_placeholder(&mut rig, nqn, stray);
        assert!(is_listed(&rig, b) && !rig.state().volumes[&V].is_evicted());
    }
}

#[test]
fn denial_after_recovery_leaves_other_guests_and_idle_volumes_alone() {
    fn assert_no_effect(rig: &mut Rig) {
        let before = rig.state().volumes[&V].clone();
        rig.deny("nqn.a");
        rig.apply(DenyInitiator::new(by_name("v"), None));
        assert_eq!((rig.state().target(V), &rig.state().volumes[&V]), (None, &before));
    }
    let mut rig = Rig::with_portals(false);
    rig.apply_as(&exporter(1), forced_attach(1));
    rig.recover_while_serving(rig.state().clone(), &[]);
    report_phase(&mut rig, GroupPhase::Serving);
    assert_no_effect(&mut rig);
    rig.apply_as(&exporter(1), forced_attach(1));
    rig.fixture.release(V, true);
    assert_no_effect(&mut rig);
    assert_eq!(rig.claim_as(1, GuestName::NONE, Take), Granted);
    rig.apply_as(&exporter(1), forced_attach(1));
    // Only the new guest's seal fences the strays.
    assert_eq!(
        attempt(&mut rig, DenyInitiator::new(by_name("v"), None)),
        Err(Code::Busy)
    );
    report_phase(&mut rig, GroupPhase::Serving);
    assert_no_effect(&mut rig);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn only_allowed_hosts_are_granted_a_target(steps in proptest::collection::vec((0..7u8, 1..3u8, 0..8usize), 0..40)) {
        let (mut rig, a, b) = served();
        let mut names = vec![GuestName::NONE, a, b];
        for (step, export, pick) in steps {
            let nqn = ["nqn.a", "nqn.b"][pick % 2];
            let name = names[pick % names.len()];
            match step {
                0 if attempt(&mut rig, allowance(nqn, "")).is_ok() => names.push(rig.allow(nqn)),
                0 | 1 => rig.deny(nqn),
                2 => rig.fixture.release(V, export == 1),
                _ => {
                    let kind = [Path, Drained, Disconnect, Take][usize::from(step - 3)];
                    let is_entitled = match rig.state().target(V) {
                        Some(target) => kind == Path && target.allowed().any(|it| it.name == name),
                        None => kind == Take,
                    };
                    prop_assert!(rig.claim_as(export, name, kind) != Granted || is_entitled);
                }
            }
            prop_assert_eq!(&State::decode(&rig.state().encode()).unwrap(), rig.state());
        }
    }
}
