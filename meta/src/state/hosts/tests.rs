//! The derivation of hosts, and their maintenance and removal, with a simulated leader.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_api::admin::{RemoveHostRequest, SetHostMaintenanceRequest};
use cairn_proto::ids::NodeId;
use cairn_proto::level::FEATURE_LEVEL;
use cairn_trust::Role;

use super::*;
use crate::leader::testing::{Rig, VERSION};
use crate::state::access::Caller;
use crate::state::access::tests::{self as access_tests, caller, principal};
use crate::state::cluster::exports::Export;
use crate::state::command::{Command, CreateVolume, NodeCommand, RegisterExport, VolumeSettings};
use crate::state::protection::tests::key_owner;
use crate::state::tests::{GIB, attach, create, device, node, registration};

pub(crate) fn remove(host: &str) -> RemoveHostRequest {
    RemoveHostRequest {
        name: host.into(),
        ..RemoveHostRequest::default()
    }
}

fn plan_removal(rig: &mut Rig, by: &Caller, request: &RemoveHostRequest) -> Result<Option<Command>, Refusal> {
    rig.call_as(by, |leader, cx, access| {
        leader.view(cx).host_removal_command(by, access, request)
    })
}

/// Handles `request` of the owner of the cluster key, as the server does.
pub(crate) fn request_removal(rig: &mut Rig, request: RemoveHostRequest) -> Result<(), Refusal> {
    if let Some(command) = plan_removal(rig, &key_owner(), &request)? {
        rig.fixture.apply(command)?;
    }
    assert_eq!(State::decode(&rig.state().encode()).as_ref(), Ok(rig.state()));
    Ok(())
}

/// Returns `nodes` hosts, the first three with a replica of volume `v`. Host `n1` also has the credentials `n1-export`
/// and `n1-mover`.
fn cluster(nodes: u8) -> Rig {
    let mut rig = Rig::new(3);
    rig.apply(create("v", GIB));
    (4..=nodes).for_each(|number| rig.add_node(number));
    rig.add_principal("n1-export", 101, Role::Hypervisor);
    rig.add_principal("n1-mover", 102, Role::Mover);
    rig.pass(1);
    rig
}

fn export(principal: &str, host: &str, from: &str) -> RegisterExport {
    let export = Export {
        principal: principal.into(),
        host: host.into(),
        listen: "/run/cairn".into(),
        from: from.into(),
        version: VERSION.into(),
        level: FEATURE_LEVEL,
        ids: vec![[1; 16]],
    };
    RegisterExport { export, evict: None }
}

fn credentials_of(rig: &Rig, host: &str) -> Vec<String> {
    let inventory = Inventory::of(rig.state(), &[]);
    inventory.hosts[host].credentials.iter().cloned().collect()
}

fn register(host: &str, credential: &str) -> RegisterHost {
    RegisterHost {
        host: host.into(),
        credentials: [credential.into()].into(),
    }
}

#[test]
fn credentials_are_mapped_to_hosts_by_registration_name_prefix_or_service_reports() {
    let mut rig = cluster(3);
    for (name, key, role) in [
        ("n1-console", 103, Role::Observer),
        ("anna-console", 104, Role::Observer),
        ("kvm", 105, Role::Hypervisor),
        ("script", 106, Role::Backup),
        ("fleet", 107, Role::Hypervisor),
    ] {
        rig.add_principal(name, key, role);
    }
    rig.apply(register("n2", "script"));
    rig.apply(register("n3", "n3"));
    rig.apply(export("n1-export", "another-hostname", "10.9.0.1:1"));
    rig.apply(export("kvm", "hv", "10.9.0.5:1"));
    rig.apply(export("fleet", "hv", "10.9.0.5:2"));
    rig.apply(export("fleet", "hv2", "10.9.0.6:1"));
    assert_eq!(
        credentials_of(&rig, "n1"),
        ["n1", "n1-console", "n1-export", "n1-mover"]
    );
    assert_eq!(credentials_of(&rig, "n2"), ["n2", "script"]);
    assert_eq!(credentials_of(&rig, "hv"), ["kvm"]);
    let inventory = Inventory::of(rig.state(), &[]);
    assert!(!inventory.users.contains_key("anna-console"));
    assert_eq!(
        inventory.users["fleet"],
        BTreeSet::from(["hv".to_string(), "hv2".to_string()])
    );

    let refusal = request_removal(&mut rig, remove("hv")).unwrap_err();
    assert!(
        refusal.message.contains("`fleet` is also used by host `hv2`"),
        "{refusal}"
    );
    let request = RemoveHostRequest {
        keep_shared_credentials: true,
        ..remove("hv")
    };
    request_removal(&mut rig, request).unwrap();
    let is_valid = ["kvm", "fleet"].map(|name| rig.state().principals.contains_key(name));
    assert_eq!(is_valid, [false, true]);
}

#[test]
fn service_may_register_only_its_own_credential_and_for_only_one_host() {
    let mut state = cluster(3).fixture.0;
    let mut send = |command| access_tests::apply(&mut state, Some(("n1", 1)), command).map(drop);
    assert_eq!(send(register("a", "n2")), Err(Code::Denied));
    assert_eq!(send(register("a b", "n1")), Err(Code::InvalidName));
    assert_eq!(send(register("a", "n1")), Ok(()));
    assert_eq!(send(register("a", "n1")), Ok(()));
    assert_eq!(send(register("b", "n1")), Err(Code::Denied));
}

#[test]
fn running_host_is_not_removed_if_replicas_have_no_target_or_guests_run() {
    let mut rig = cluster(3);
    let refusal = request_removal(&mut rig, remove("n1")).unwrap_err();
    assert_eq!(refusal.code, Code::NotEnoughDevices);

    let mut rig = cluster(4);
    rig.apply_as(&caller("n1-export", 101), attach("v", 1, false));
    let refusal = request_removal(&mut rig, remove("n1")).unwrap_err();
    assert!(refusal.message.contains("still serves volume `v`"), "{refusal}");
    assert_eq!(
        request_removal(&mut rig, remove("n9")).unwrap_err().code,
        Code::HostNotFound
    );
}

#[test]
fn a_removal_is_refused_with_a_credential_of_the_host_itself() {
    let mut rig = cluster(4);
    let by = Caller {
        name: "n1@cluster-key".into(),
        ..key_owner()
    };
    let refusal = plan_removal(&mut rig, &by, &remove("n1")).unwrap_err();
    assert!(refusal.message.contains("on another metadata host"), "{refusal}");
}

#[test]
fn host_removal_revokes_its_credentials_only_after_the_drain_completes() {
    let mut rig = cluster(4);
    request_removal(&mut rig, remove("n1")).unwrap();
    let cancel = RemoveHostRequest {
        cancel: true,
        ..remove("n1")
    };
    request_removal(&mut rig, cancel).unwrap();
    assert!(!rig.state().is_draining(&device(1)) && rig.state().hosts.drains.is_empty());

    request_removal(&mut rig, remove("n1")).unwrap();
    rig.elect(crate::leader::testing::OWN_ID);
    rig.pass(10);
    assert_eq!(credentials_of(&rig, "n1").len(), 3, "the replica has not moved");
    rig.apply(crate::state::command::DeleteVolume {
        volume: crate::state::tests::by_name("v"),
        force: true,
    });
    rig.pass(2);
    let state = rig.state();
    assert_eq!(Vec::from_iter(state.principals.keys()), ["n2", "n3", "n4"]);
    assert_eq!((state.revoked().len(), state.nodes.len()), (3, 3));
    assert_eq!(state.root_exposures().count(), 0);
    assert_eq!(request_removal(&mut rig, remove("n1")), Ok(()), "a repeated request");
}

#[test]
fn removing_a_host_that_went_down_during_its_drain_needs_force() {
    let mut rig = cluster(4);
    request_removal(&mut rig, remove("n1")).unwrap();
    rig.stop_node(1);
    rig.pass(10);
    let refusal = request_removal(&mut rig, remove("n1")).unwrap_err();
    assert_eq!(refusal.code, Code::HoldsReplicas, "{refusal}");
    let forced = RemoveHostRequest {
        force: true,
        ..remove("n1")
    };
    request_removal(&mut rig, forced).unwrap();
    assert!(!rig.state().principals.contains_key("n1"));
}

#[test]
fn finishing_a_host_drain_that_is_not_in_progress_revokes_nothing() {
    let mut rig = cluster(4);
    let Ok(Some(Command::Node(NodeCommand::RemoveHost(removal)))) = plan_removal(&mut rig, &key_owner(), &remove("n4"))
    else {
        panic!("an empty host needs no drain")
    };
    rig.apply(FinishHostDrain { removal });
    assert!(rig.state().principals.contains_key("n4"));
}

#[test]
fn removing_a_dead_host_revokes_it_immediately_and_frees_its_names() {
    let mut rig = cluster(3);
    rig.apply(NoteMemberCredential {
        member: 3,
        credential: "n1".into(),
    });
    rig.stop_node(1);
    rig.stopped_members.insert(3);
    rig.pass(10);
    let refusal = request_removal(&mut rig, remove("n1")).unwrap_err();
    assert_eq!(refusal.code, Code::MemberNeeded, "server 2 lacks the log");
    rig.replicate_to(2);
    request_removal(&mut rig, remove("n1")).unwrap();
    assert_eq!(Vec::from_iter(rig.state().principals.keys()), ["n2", "n3"]);
    assert_eq!(rig.state().nodes[&NodeId(1)].name, "n1.removed-1");
    assert_eq!(Vec::from_iter(rig.state().root_exposures()), ["n1"]);
    assert!(!Inventory::of(rig.state(), &[]).hosts.contains_key("n1"));

    rig.apply(principal("n1", 11, &[Role::Node]));
    let successor = node("n1", [""; 3], vec![registration(device(11))]);
    rig.apply_as(&caller("n1", 11), successor);
    let state = rig.state();
    assert_eq!(state.devices[&device(11)].node, NodeId(4));
    assert!(state.is_device_revoked(&state.devices[&device(1)]));

    rig.apply(crate::state::command::DeleteVolume {
        volume: crate::state::tests::by_name("v"),
        force: true,
    });
    rig.pass(2);
    assert!(!rig.state().nodes.contains_key(&NodeId(1)) && rig.state().hosts.retired_nodes.is_empty());
    assert_eq!(Vec::from_iter(rig.state().members().keys().copied()), [1, 2]);
}

#[test]
fn the_last_replica_is_given_up_only_with_accept_loss() {
    let mut rig = Rig::new(1);
    rig.apply(CreateVolume {
        settings: VolumeSettings {
            replicas: 1,
            write_quorum: 1,
            ..Default::default()
        },
        ..create("single", GIB)
    });
    rig.stop_node(1);
    rig.pass(10);
    let mut request = RemoveHostRequest {
        force: true,
        ..remove("n1")
    };
    let refusal = request_removal(&mut rig, request.clone()).unwrap_err();
    assert!(
        refusal.message.contains("too few replicas of volume `single`"),
        "{refusal}"
    );
    request.accept_loss = true;
    assert_eq!(request_removal(&mut rig, request), Ok(()));
}

#[test]
fn of_two_concurrent_requests_for_maintenance_only_one_keeps_the_quorum() {
    for hosts in [["n1", "n2"], ["meta2", "meta3"]] {
        let mut rig = cluster(3);
        let [first, second] = hosts.map(|host| {
            let request = SetHostMaintenanceRequest {
                name: host.into(),
                duration_ms: 1000,
                force: false,
            };
            rig.call(|leader, cx| leader.view(cx).host_maintenance_command(&request))
                .unwrap()
        });
        rig.apply(first);
        assert_eq!(rig.fixture.refused(second), Code::WouldStop);
    }
}

#[test]
fn one_of_three_metadata_hosts_is_not_removed_while_it_runs() {
    let mut rig = cluster(3);
    rig.apply(NoteMemberCredential {
        member: 3,
        credential: "n1".into(),
    });
    rig.replicate_to(2);
    let message = request_removal(&mut rig, remove("n1")).unwrap_err().message;
    assert!(
        message.contains("add a host with the role meta") && message.contains("add a host, and try again"),
        "{message}"
    );
}
