//! The errors of guests, and the rule that no tenant can raise a critical problem.

use cairn_api::admin::{GuestErrorCause, ListAffectedVolumesRequest, Severity, WaitReason};
use cairn_api::internal::{ErrorReport, ReportAttachmentsRequest, WaitReport};
use cairn_api::{Code, ProblemCode};
use cairn_proto::guests::{Claim, ClaimKind, Guest};
use cairn_proto::ids::{ClaimNumber, ClientId, GuestName, VolumeId};
use cairn_proto::level::FEATURE_LEVEL;
use cairn_trust::Role;

use super::{Case, Cured, all_problems, problems, stop_nodes, with_volume};
use crate::health::operator;
use crate::leader::exports::registration;
use crate::leader::testing::{OWN_ID, Rig, VERSION};
use crate::queries::affected_volumes;
use crate::state::State;
use crate::state::access::Caller;
use crate::state::access::tests::{caller, principal};
use crate::state::cluster::exports::Export;
use crate::state::command::{
    AcknowledgeGuestErrors, ConfigureGroups, CreateVolume, EvictVolume, GroupChange, SetTenant, VolumeSettings,
};
use crate::state::guests::{ArbitrateClaim, Liveness};
use crate::state::history::tests::V;
use crate::state::policy::tenants::Quotas;
use crate::state::tests::{GIB, attach, by_name, create, forced_claim};

/// Returns a cluster in which guest 1 has volume `v`, and the credential of its export.
fn with_guest() -> (Rig, Caller) {
    let mut rig = with_volume();
    let export = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    claim(&mut rig, 1, ClaimKind::Take, false);
    (rig, export)
}

/// Returns a cluster with the volume `acme/v` of a tenant that has a quota, and the credential of the tenant's export.
pub(super) fn with_tenant() -> (Rig, Caller) {
    let mut rig = Rig::new(3);
    rig.apply(SetTenant {
        name: "acme".into(),
        create: true,
        qos: None,
        quotas: Quotas {
            used_bytes: Some(GIB),
            ..Quotas::default()
        },
        max_lock_ms: None,
    });
    rig.apply(CreateVolume {
        tenant: "acme".into(),
        ..create("acme/v", GIB)
    });
    let mut own = principal("acme-host", 101, &[Role::Hypervisor]);
    own.profile.tenants = vec!["acme".into()];
    rig.apply(own);
    rig.pass(1);
    (rig, caller("acme-host", 101))
}

/// Applies a claim of `guest` for volume `v`. With `is_dead`, the leader considers the former guest dead.
fn claim(rig: &mut Rig, guest: u8, kind: ClaimKind, is_dead: bool) {
    let turn = rig.state().volumes()[&V].guests.turn;
    let claim = Claim {
        run: ClientId([guest; 16]),
        number: ClaimNumber(turn.0 + 1),
        guest: Guest {
            name: GuestName([guest; 16]),
            ..Guest::default()
        },
        kind,
        turn,
        holds: false,
        known_since: ClaimNumber(0),
        rings: None,
        may_wait: false,
    };
    let command = ArbitrateClaim {
        liveness: if is_dead { Liveness::Dead } else { Liveness::Unknown },
        turn,
        ..forced_claim(claim)
    };
    rig.fixture.apply(command).unwrap();
}

fn error(number: u64, cause: GuestErrorCause) -> ErrorReport {
    ErrorReport {
        number,
        volume_id: V.0,
        guest_id: vec![1; 16],
        guest: "VM 1".into(),
        reader: false,
        cause: cause.into(),
        count: 2,
    }
}

/// Sends `report` once, lets a second pass, and returns whether the leader has settled it.
fn send(rig: &mut Rig, by: &Caller, report: ErrorReport) -> bool {
    let request = ReportAttachmentsRequest {
        errors: vec![report],
        ..Default::default()
    };
    let response = rig.call_as(by, |leader, cx, access| {
        leader.handle_attachment_reports(cx, access, request)
    });
    rig.pass(1);
    !response.unwrap().settled_errors.is_empty()
}

fn send_wait(rig: &mut Rig, by: &Caller, client: u8, reason: WaitReason) {
    let request = ReportAttachmentsRequest {
        client_id: vec![client; 16],
        waits: vec![WaitReport {
            volume_id: V.0,
            waited_ms: 6000,
            reason: reason.into(),
            progress_percent: None,
        }],
        ..Default::default()
    };
    rig.call_as(by, |leader, cx, access| {
        leader.handle_attachment_reports(cx, access, request)
    })
    .unwrap();
}

fn has_errors(rig: &mut Rig) -> bool {
    !problems(rig, ProblemCode::GuestErrors).is_empty()
}

fn critical_codes(rig: &mut Rig) -> Vec<String> {
    let critical = all_problems(rig)
        .into_iter()
        .filter(|it| it.severity() == Severity::Critical);
    critical.map(|it| it.code).collect()
}

fn acknowledgement(name: &str) -> AcknowledgeGuestErrors {
    AcknowledgeGuestErrors { volume: by_name(name) }
}

pub(super) fn guest_io_error_is_reported_across_leader_changes_until_acknowledged(case: Case) -> Cured {
    let (rig, export) = with_guest();
    case.given(rig)
        .caused_by("v", |rig| {
            assert!(!send(rig, &export, error(1, GuestErrorCause::Space)));
            rig.elect(OWN_ID);
            rig.fixture.0 = State::decode(&rig.state().encode()).unwrap();
            // The new leader commits the retry again.
            assert!(!send(rig, &export, error(1, GuestErrorCause::Space)));
            rig.pass(60);
        })
        .mentions("VM 1 got 2 I/O errors on volume `v`")
        .mentions("devices were full")
        .cured_by(|rig| drop(rig.apply(acknowledgement("v"))))
}

pub(super) fn guest_error_caused_by_tenant_quota_is_a_non_critical_problem_until_acknowledged(case: Case) -> Cured {
    let (mut rig, _) = with_tenant();
    let export = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    case.given(rig)
        .caused_by("acme", |rig| {
            send(rig, &export, error(1, GuestErrorCause::Space));
            assert_eq!(critical_codes(rig), [""; 0]);
        })
        .mentions("on volume `acme/v`")
        .mentions("quota")
        .cured_by(|rig| drop(rig.apply(acknowledgement("acme/v"))))
}

#[test]
fn acknowledged_guest_error_is_raised_again_by_a_new_error_but_not_by_a_duplicate() {
    let (mut rig, export) = with_guest();
    assert_eq!(rig.fixture.refused(acknowledgement("v")), Code::InvalidArgument);
    send(&mut rig, &export, error(1, GuestErrorCause::Damaged));
    rig.apply(acknowledgement("v"));
    assert!(send(&mut rig, &export, error(1, GuestErrorCause::Damaged)));
    assert!(!has_errors(&mut rig));
    send(&mut rig, &export, error(2, GuestErrorCause::Damaged));
    assert!(has_errors(&mut rig));
}

#[test]
fn guest_error_is_cleared_by_a_guest_restart_but_not_by_a_reconnect_or_exit() {
    let (mut rig, export) = with_guest();
    send(&mut rig, &export, error(1, GuestErrorCause::Damaged));
    for kind in [ClaimKind::Take, ClaimKind::Exited] {
        claim(&mut rig, 1, kind, false);
        assert!(has_errors(&mut rig), "after {kind:?}");
    }
    claim(&mut rig, 2, ClaimKind::Take, false);
    assert!(!has_errors(&mut rig));
    assert!(send(&mut rig, &export, error(2, GuestErrorCause::Damaged)));
    assert!(!has_errors(&mut rig), "a late report of the former guest");
}

#[test]
fn fencing_error_is_reported_for_a_guest_presumed_dead_but_not_for_an_evicted_one() {
    let (mut rig, export) = with_guest();
    claim(&mut rig, 2, ClaimKind::Take, true);
    send(&mut rig, &export, error(1, GuestErrorCause::Fenced));
    assert!(has_errors(&mut rig));
    claim(&mut rig, 1, ClaimKind::Exited, false);
    assert!(!has_errors(&mut rig), "the guest was restarted before it stopped");

    let (mut rig, export) = with_guest();
    let turn = rig.state().volumes()[&V].guests.turn;
    rig.apply(EvictVolume {
        volume: by_name("v"),
        turn,
    });
    for (number, cause) in [(1, GuestErrorCause::Fenced), (2, GuestErrorCause::Refused)] {
        assert!(send(&mut rig, &export, error(number, cause)));
    }
    assert!(!has_errors(&mut rig));
}

#[test]
fn volumes_omitted_from_status_are_still_listed() {
    let (mut rig, export) = with_guest();
    let mut errors = Vec::new();
    for number in 1..=130 {
        rig.apply(create(&format!("v{number}"), 1 << 20));
        let volume_id = V.0 + number;
        errors.push(ErrorReport {
            volume_id,
            ..error(number, GuestErrorCause::Damaged)
        });
    }
    for errors in errors.chunks(64).map(<[_]>::to_vec) {
        let request = ReportAttachmentsRequest {
            errors,
            ..Default::default()
        };
        rig.call_as(&export, |leader, cx, access| {
            leader.handle_attachment_reports(cx, access, request)
        })
        .unwrap();
    }
    rig.pass(1);
    let shown = problems(&mut rig, ProblemCode::GuestErrors);
    assert_eq!(shown.iter().map(|it| it.extent).sum::<u64>(), 130);
    assert!(shown.last().unwrap().message.contains("`cairn health guests`"));
    let mut list = |after: VolumeId| {
        let request = ListAffectedVolumesRequest { after: after.0 };
        let page = rig
            .call(|leader, cx| affected_volumes::list(&leader.view(cx), &operator(), &request))
            .unwrap();
        (page.volumes.len(), page.more)
    };
    assert_eq!(list(V), (100, true));
    assert_eq!(list(VolumeId(V.0 + 100)), (30, false));
}

#[test]
fn tenant_error_reports_neither_raise_nor_hide_critical_problems() {
    let (mut rig, tenant) = with_tenant();
    let export = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    let backup = rig.add_principal("backup", 102, Role::Backup);
    assert!(send(&mut rig, &backup, error(1, GuestErrorCause::Damaged)));
    for number in 1..40 {
        let guest_id = vec![number as u8; 16];
        send(
            &mut rig,
            &tenant,
            ErrorReport {
                guest_id,
                ..error(number, GuestErrorCause::Damaged)
            },
        );
        send_wait(&mut rig, &tenant, number as u8, WaitReason::Replicas);
    }
    for reason in [
        WaitReason::Attachment,
        WaitReason::Key,
        WaitReason::Space,
        WaitReason::Origin,
    ] {
        send_wait(&mut rig, &export, 1, reason);
        assert_eq!(critical_codes(&mut rig), [""; 0], "{reason:?}");
    }
    assert_eq!(problems(&mut rig, ProblemCode::TenantGuests).len(), 1);

    send(&mut rig, &export, error(1, GuestErrorCause::Damaged));
    send_wait(&mut rig, &export, 1, WaitReason::Replicas);
    send_wait(&mut rig, &export, 2, WaitReason::Unspecified);
    send_wait(&mut rig, &tenant, 1, WaitReason::Unspecified);
    send(&mut rig, &tenant, error(40, GuestErrorCause::Refused));
    assert_eq!(critical_codes(&mut rig), ["guest-errors", "guest-waits"]);
}

#[test]
fn tenant_stopping_its_export_or_ejecting_a_replica_raises_no_critical_problem() {
    let (mut rig, tenant) = with_tenant();
    rig.apply(CreateVolume {
        tenant: "acme".into(),
        settings: VolumeSettings {
            replicas: 2,
            write_quorum: 2,
            allow_single_replica: true,
            ..Default::default()
        },
        ..create("acme/pair", GIB)
    });
    rig.apply_as(&tenant, attach("acme/pair", 1, false));
    let export = Export {
        principal: tenant.name.clone(),
        host: "host1".into(),
        listen: "/run/cairn".into(),
        from: String::new(),
        version: VERSION.into(),
        level: FEATURE_LEVEL,
        ids: vec![[1; 16]],
    };
    let command = rig.call(|leader, cx| registration(&leader.view(cx), export));
    rig.apply_as(&tenant, command.unwrap());
    let (id, volume) = rig.state().find(&by_name("acme/pair")).unwrap();
    let (index, group) = rig.state().groups_of(id).next().unwrap();
    let ejected = group.in_sync[1].uuid.0[0];
    let change = GroupChange {
        index,
        epoch: group.epoch,
        in_sync: group.in_sync[..1].to_vec(),
        joining: Vec::new(),
        cause: String::new(),
    };
    let command = ConfigureGroups {
        volume: by_name("acme/pair"),
        generation: volume.generation,
        changes: vec![change],
    };
    rig.apply_as(&tenant, command);
    rig.pass(6);
    assert_eq!(problems(&mut rig, ProblemCode::VolumesDegraded).len(), 1);
    assert!(
        problems(&mut rig, ProblemCode::TenantGuests)[0]
            .message
            .contains("export `host1` is down")
    );
    assert_eq!(critical_codes(&mut rig), [""; 0]);

    stop_nodes(&mut rig, &[ejected]);
    assert_eq!(critical_codes(&mut rig), ["one-replica-left"]);
}
