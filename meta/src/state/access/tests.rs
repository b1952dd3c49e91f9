//! Principals, and what their commands may do.

use cairn_api::Code;
use cairn_proto::keys::{Fingerprint, REVOKED_KEYS_MAX};
use cairn_trust::Role::{self, *};
use cairn_trust::Roles;

use super::principals::PrincipalProfile;
use crate::state::access::Caller;
use crate::state::command::*;
use crate::state::model::DeviceState;
use crate::state::tests::{Fixture, GIB, attach, by_name, create, device, node, registration};
use crate::state::*;

pub(crate) fn caller(name: &str, key: u8) -> Caller {
    Caller {
        name: name.into(),
        key: Fingerprint([key; 32]),
        from: "10.0.0.9:1".into(),
        own_roles: None,
    }
}

pub(crate) fn principal(name: &str, key: u8, roles: &[Role]) -> CreatePrincipal {
    CreatePrincipal {
        name: name.into(),
        key: Fingerprint([key; 32]),
        profile: PrincipalProfile {
            roles: Roles::of(roles),
            ..PrincipalProfile::default()
        },
        lifetime_ms: None,
        replace: false,
        force: false,
        unresponsive: vec![],
    }
}

pub(crate) fn rotate(name: &str, key: u8) -> RotatePrincipal {
    RotatePrincipal {
        name: name.into(),
        key: Fingerprint([key; 32]),
        lifetime_ms: None,
    }
}

pub(crate) fn revoke(name: &str, force: bool) -> RevokePrincipal {
    RevokePrincipal {
        name: name.into(),
        force,
        unresponsive: vec![],
    }
}

/// Applies a command as the log carries it, and checks what holds for every command.
pub(crate) fn apply(state: &mut State, by: Option<(&str, u8)>, command: impl Into<Command>) -> Result<Outcome, Code> {
    let logged = Logged {
        time_ms: 5,
        by: by.map(|(name, key)| caller(name, key)),
        command: command.into(),
    };
    let before = state.clone();
    let result = state.apply(&Logged::decode(&logged.encode().unwrap()).unwrap());
    assert!(result.is_ok() || *state == before, "a refused command changes nothing");
    assert_eq!(State::decode(&state.encode()).unwrap(), *state);
    result.map_err(|refusal| refusal.code)
}

/// Nodes `n1` to `n3` with keys 1 to 3, hypervisors `a` and `b` with keys 4 and 5, and the volume `v`.
pub(crate) fn cluster() -> State {
    let mut state = Fixture::new(0).0;
    for (name, key) in [("n1", 1), ("n2", 2), ("n3", 3)] {
        apply(&mut state, None, principal(name, key, &[Node])).unwrap();
        apply(
            &mut state,
            Some((name, key)),
            node(name, [""; 3], vec![registration(device(key))]),
        )
        .unwrap();
    }
    apply(&mut state, None, principal("a", 4, &[Hypervisor])).unwrap();
    apply(&mut state, None, principal("b", 5, &[Hypervisor])).unwrap();
    apply(&mut state, None, create("v", GIB)).unwrap();
    state
}

const A: Option<(&str, u8)> = Some(("a", 4));
const B: Option<(&str, u8)> = Some(("b", 5));
const N1: Option<(&str, u8)> = Some(("n1", 1));

#[test]
fn a_revoked_holder_loses_its_volume_and_its_late_commands_do_nothing() {
    let state = &mut cluster();
    apply(state, A, attach("v", 1, false)).unwrap();
    assert_eq!(state.events().last().unwrap().1.by, Some(caller("a", 4)));
    apply(state, None, revoke("a", false)).unwrap();
    let volume = state.find(&by_name("v")).unwrap().1;
    assert!(volume.holder.is_none() && !volume.replicas_equal);
    assert_eq!(state.revoked(), [Fingerprint([4; 32])]);
    assert_eq!(apply(state, A, attach("v", 1, true)), Err(Code::Unauthenticated));
    assert_eq!(
        apply(state, None, principal("a", 4, &[Hypervisor])),
        Err(Code::InvalidArgument)
    );
    apply(state, None, principal("a", 6, &[Hypervisor])).unwrap();
    assert_eq!(apply(state, A, attach("v", 1, true)), Err(Code::Unauthenticated));
}

#[test]
fn only_the_attaching_principal_may_detach_or_reconfigure_a_volume() {
    let state = &mut cluster();
    apply(state, A, attach("v", 1, false)).unwrap();
    let generation = Generation::new(1).unwrap();
    let detach = Detach {
        table_revision: None,
        revision: Default::default(),
        volume: by_name("v"),
        generation,
        replicas_equal: true,
        next_write: None,
    };
    let configure = ConfigureGroups {
        volume: by_name("v"),
        generation,
        changes: vec![],
    };
    for other in [B, N1] {
        assert_eq!(apply(state, other, detach.clone()), Err(Code::Denied));
        assert_eq!(apply(state, other, configure.clone()), Err(Code::Denied));
    }
    assert_eq!(
        apply(state, B, attach("v", 1, false)),
        Err(Code::VolumeAttached),
        "a copied client id"
    );
    assert_eq!(
        apply(state, N1, attach("v", 2, true)),
        Err(Code::VolumeNotFound),
        "a node as a guest"
    );
    apply(state, A, detach.clone()).unwrap();
    apply(state, A, detach).unwrap();
}

#[test]
fn node_cannot_take_name_or_unresponsive_device_of_another() {
    let state = &mut cluster();
    assert_eq!(apply(state, N1, node("n2", [""; 3], vec![])), Err(Code::Denied));
    let take = |state: &mut State, incarnation| {
        let id = DeviceId {
            incarnation: Incarnation(incarnation),
            ..device(2)
        };
        let taken = DeviceRegistration {
            displace: true,
            ..registration(id)
        };
        match apply(state, N1, node("n1", [""; 3], vec![taken])).unwrap() {
            Outcome::Registered { devices, .. } => devices[0].refusal.as_ref().map(|refusal| refusal.code),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!([take(state, 1), take(state, 2)], [Some(Code::Denied); 2]);
    apply(
        state,
        None,
        AssignDevice {
            device: device(2).uuid,
            name: "n1".into(),
        },
    )
    .unwrap();
    assert_eq!(take(state, 1), None);
    apply(state, None, revoke("n3", true)).unwrap();
    assert_eq!(
        apply(state, N1, node("n3", [""; 3], vec![])),
        Err(Code::Denied),
        "it would get its repair tasks"
    );
    let invented = (1..100).find(|number| apply(state, N1, node(&format!("x{number}"), [""; 3], vec![])).is_err());
    assert_eq!(invented, Some(crate::limits::NODES_PER_PRINCIPAL_MAX));
}

#[test]
fn a_node_is_revoked_only_by_force_if_a_volume_would_stop() {
    let state = &mut cluster();
    let while_one_is_dead = RevokePrincipal {
        unresponsive: vec![device(2)],
        ..revoke("n1", false)
    };
    assert_eq!(apply(state, None, while_one_is_dead), Err(Code::NotEnoughDevices));
    apply(state, None, revoke("n1", false)).unwrap();
    let late = DeviceReport {
        id: device(1),
        capacity_bytes: 1,
        used_bytes: 0,
        commit_seq: CommitSeq(1),
        failed: false,
        error: String::new(),
    };
    apply(state, None, ReportDevices { devices: vec![late] }).unwrap();
    assert_eq!(state.devices[&device(1)].state, DeviceState::Failed);
    let replace = CreatePrincipal {
        replace: true,
        ..principal("n2", 9, &[Node])
    };
    assert_eq!(apply(state, None, replace), Err(Code::NotEnoughDevices));
    assert_eq!(apply(state, None, revoke("n2", false)), Err(Code::NotEnoughDevices));
    apply(state, None, revoke("n2", true)).unwrap();
}

#[test]
fn a_second_rotation_keeps_the_key_that_is_in_use() {
    let state = &mut cluster();
    let valid = |state: &State| {
        (4..10)
            .filter(|key| state.access(&caller("a", *key), 0).is_ok())
            .collect::<Vec<_>>()
    };
    for key in [6, 7, 7] {
        apply(state, None, rotate("a", key)).unwrap();
        assert_eq!(valid(state), [4, key]);
    }
    let name = "a".to_string();
    let key = Fingerprint([7; 32]);
    apply(
        state,
        None,
        NoteKeyUsed {
            name: name.clone(),
            key,
        },
    )
    .unwrap();
    apply(state, None, rotate("a", 8)).unwrap();
    apply(state, None, FinishRotation { name, key }).unwrap();
    assert_eq!(valid(state), [7, 8], "the end of an earlier rotation came late");
    assert_eq!(state.revoked(), [6, 4].map(|key| Fingerprint([key; 32])));
}

#[test]
fn key_rotation_is_refused_if_it_would_fill_the_revocation_list() {
    let state = &mut cluster();
    state.trust.revoke(vec![Fingerprint([99; 32]); REVOKED_KEYS_MAX - 1]);
    assert_eq!(apply(state, None, rotate("a", 6)), Err(Code::TooMany));
    apply(state, None, revoke("a", false)).unwrap();
    assert_eq!(apply(state, None, revoke("b", false)), Err(Code::TooMany));
}

#[test]
fn service_credentials_cannot_expire_and_creating_role_meta_needs_the_cluster_key() {
    let state = &mut cluster();
    let brief = |role| CreatePrincipal {
        lifetime_ms: Some(1000),
        ..principal("p", 6, &[role])
    };
    for role in [Meta, Node, Hypervisor] {
        assert_eq!(apply(state, None, brief(role)), Err(Code::InvalidArgument));
    }
    apply(state, None, brief(Operator)).unwrap();
    assert!(state.access(&caller("p", 6), 1004).is_ok() && state.access(&caller("p", 6), 1005).is_err());
    assert!(state.access(&caller("a", 4), u64::MAX).is_ok());
    assert_eq!(
        apply(state, Some(("p", 6)), principal("m", 7, &[Meta])),
        Err(Code::Denied)
    );
    apply(state, None, principal("m", 7, &[Meta])).unwrap();
    assert_eq!(apply(state, Some(("m", 7)), RemoveMember { id: 1 }), Err(Code::Denied));
}
