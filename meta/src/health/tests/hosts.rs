//! Problems of hosts, and their absence during a planned downtime.

use cairn_api::admin::SetHostMaintenanceRequest;
use cairn_proto::keys::PublicKey;
use cairn_trust::Role;

use super::{Case, Cured, all_problems, eject_device_1, with_volume};
use crate::leader::testing::Rig;
use crate::limits::HOST_SETTLE_MS;
use crate::state::command::{EndRootStep, NoteMemberCredential, RegisterHost, RotateRoot};
use crate::state::hosts::tests::{remove, request_removal};

/// Returns a cluster with volume `v`, in which host `n1` has a node and metadata server 3.
fn with_metadata_host() -> Rig {
    let mut rig = with_volume();
    rig.add_principal("m3", 50, Role::Meta);
    rig.apply(RegisterHost {
        host: "n1".into(),
        credentials: ["m3".into()].into(),
    });
    rig.apply(NoteMemberCredential {
        member: 3,
        credential: "m3".into(),
    });
    rig
}

fn stop_host(rig: &mut Rig) {
    rig.stop_node(1);
    rig.stopped_members.insert(3);
    rig.pass(10);
}

fn begin_rotation(rig: &mut Rig, old: u8, new: u8) {
    rig.apply(RotateRoot {
        old: PublicKey([old; 32]),
        new: PublicKey([new; 32]),
        certificates: Vec::new(),
    });
}

fn finish_rotation(rig: &mut Rig) {
    while let Some(step) = rig.state().root_step() {
        rig.apply(EndRootStep { step });
    }
}

fn codes(rig: &mut Rig) -> Vec<String> {
    Vec::from_iter(all_problems(rig).into_iter().map(|problem| problem.code))
}

fn start_maintenance(rig: &mut Rig, seconds: u64) {
    let request = SetHostMaintenanceRequest {
        name: "n1".into(),
        duration_ms: seconds * 1000,
        force: false,
    };
    let command = rig.call(|leader, cx| leader.view(cx).host_maintenance_command(&request));
    rig.apply(command.unwrap());
}

pub(super) fn root_key_is_reported_exposed_after_metadata_host_removal_until_it_is_rotated(case: Case) -> Cured {
    case.given(with_metadata_host())
        .caused_by("n1", |rig| {
            stop_host(rig);
            rig.replicate_to(2);
            request_removal(rig, remove("n1")).unwrap();
            begin_rotation(rig, 1, 2);
        })
        .mentions("rotate-root --finish")
        .cured_by(finish_rotation)
}

#[test]
fn root_exposed_problem_is_cleared_only_by_a_rotation_begun_after_the_revocation() {
    let mut rig = with_metadata_host();
    begin_rotation(&mut rig, 1, 2);
    rig.apply(crate::state::access::tests::revoke("m3", false));
    finish_rotation(&mut rig);
    assert_eq!(codes(&mut rig), ["root-exposed"]);
    begin_rotation(&mut rig, 2, 3);
    finish_rotation(&mut rig);
    assert_eq!(codes(&mut rig), [""; 0]);
}

#[test]
fn a_host_in_maintenance_raises_no_problem_until_the_time_is_over() {
    let mut rig = with_metadata_host();
    start_maintenance(&mut rig, 60);
    stop_host(&mut rig);
    assert_eq!(codes(&mut rig), [""; 0]);
    rig.pass(55);
    let mut codes = codes(&mut rig);
    codes.sort();
    assert_eq!(codes, ["meta-down", "node-down", "volumes-degraded"]);
}

#[test]
fn maintenance_ends_only_when_the_restarted_host_has_caught_up() {
    let mut rig = with_volume();
    let settle = 2 * HOST_SETTLE_MS / 1000;
    let is_open = |rig: &Rig| rig.state().hosts.maintenance.contains_key("n1");
    start_maintenance(&mut rig, 3600);
    rig.pass(settle);
    assert!(is_open(&rig), "the host has not restarted");

    rig.stop_node(1);
    eject_device_1(&mut rig);
    rig.start_node(1);
    rig.pass(settle);
    assert!(is_open(&rig), "the replica is out of sync");
    assert_eq!(codes(&mut rig), [""; 0]);

    assert_eq!(rig.fixture.configure(1, 2, &[2, 3], &[1]), Ok(None));
    assert_eq!(rig.fixture.configure(1, 3, &[1, 2, 3], &[]), Ok(None));
    rig.pass(2);
    assert!(!is_open(&rig));
    assert!(
        rig.state()
            .nodes()
            .values()
            .all(|node| node.maintenance_until_ms.is_none())
    );
}
