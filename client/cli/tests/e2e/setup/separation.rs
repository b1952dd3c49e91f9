//! `cairn setup` keeps the services of a host apart: each has its own key, and the configuration keeps its permissions.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use cairn_testkit::addresses::Loopback;
use cairn_testkit::nbd::Connection;
use cairn_testkit::stamped::Stamped;
use cairn_testkit::tools::available;
use cairn_trust::Credential;

use super::{Host, cut_off, ends};

/// Asserts that the node and the export of `host` have valid credentials with different keys and one role each, and
/// that the credential `shared` is revoked.
#[track_caller]
fn assert_separate(host: &Host, shared: &str) {
    let load = |service: &str| Credential::load(host.path(&format!("etc/cairn/{service}.cairn"))).unwrap();
    assert_ne!(load("node").key.public(), load("export").key.public());
    for (service, role) in [("node", "node"), ("export", "hypervisor")] {
        let claims = load(service).owner().unwrap().claims;
        assert_eq!(claims.name, format!("{shared}-{service}"));
        assert_eq!(claims.roles.to_string(), role);
        let list = format!("volume list --credential etc/cairn/{service}.cairn");
        host.cairn(&list).expect_success();
    }
    ends(
        host.cairn(&format!("volume list --credential {shared}.cairn")),
        10,
        shared,
    );
    let files = host.files("etc");
    assert!(!files.contains("etc/cairn/."), "a secret is left over: {files}");
}

#[test]
fn node_and_export_get_their_own_keys_even_if_setup_is_killed() {
    if !available(&[("strace", "strace")]) {
        return;
    }
    let network = Loopback::lease();
    let mut leader = Host::new(&network, 1);
    leader.setup("new --role meta").expect_success();
    leader.start("meta");
    for nth in 1.. {
        let host = Host::new(&network, 2);
        let name = format!("try{nth}");
        leader.invite(&host, &name, "node,hypervisor");
        let join = format!("join {name}.cairn --device disk");
        let was_killed = cut_off(&host, &join, nth);
        host.setup(&join).expect_success();
        assert_separate(&host, &name);
        if !was_killed {
            host.leaves_all(&format!("{join} --json"), 0, "\"changed\": false");
            return assert!(nth > 10, "{nth}");
        }
    }
}

#[test]
fn credential_shared_by_node_and_export_is_reported_and_split_once_they_are_stopped() {
    let network = Loopback::lease();
    let mut first = Host::new(&network, 1);
    let mut second = Host::new(&network, 2);
    first.setup("new --device disk").expect_success();
    for service in ["meta", "node", "export"] {
        first.start(service);
    }
    // An operator gives both services of the second host the same credential.
    first.invite(&second, "node", "node");
    first.invite(&second, "export", "hypervisor");
    first.invite(&second, "host2", "node,hypervisor");
    second
        .setup("join node.cairn export.cairn --device disk")
        .expect_success();
    for service in ["node", "export"] {
        let file = second.path(&format!("etc/cairn/{service}.cairn"));
        fs::copy(second.path("host2.cairn"), file).unwrap();
        second.start(service);
    }
    first.eventually("volume create vm 8MiB --replicas 2");
    let mut guest = Connection::open(&first.path("run/cairn/nbd.sock"), "vm").unwrap();
    let mut region = Stamped::new(0, 20, 1);
    region.write_all(&mut guest).unwrap();

    let doctor = "doctor --prefix . --skip space";
    ends(second.cairn(doctor), 8, "systemctl stop cairn-node cairn-export");
    ends(second.setup("join"), 0, "is not split while they run");
    second.servers.clear();
    second.setup("join").expect_success();
    assert_separate(&second, "host2");
    second.start("node");
    second.start("export");
    second.eventually(doctor);
    // Both replicas are needed, so the guest's export has learned the node's new key.
    region.write_all(&mut guest).unwrap();

    first.cairn("volume create secret 1MiB --replicas 1").expect_success();
    let read_as = |service: &str| {
        second.cairn(&format!(
            "volume export secret --format raw -o {service}.raw --credential etc/cairn/{service}.cairn"
        ))
    };
    read_as("export").expect_success();
    assert!(!read_as("node").status.success());
}

#[test]
fn setup_preserves_config_file_permissions() {
    let network = Loopback::lease();
    let host = Host::new(&network, 1);
    host.setup("new --device disk").expect_success();
    fs::set_permissions(host.path("etc/cairn/cairn.toml"), Permissions::from_mode(0o640)).unwrap();
    File::create(host.path("second")).unwrap().set_len(256 << 20).unwrap();
    host.setup("join --device second").expect_success();
    assert!(host.read("etc/cairn/cairn.toml").contains("second"));
    for file in ["etc/cairn/cairn.toml", "etc/cairn/cairn.toml.old"] {
        assert_eq!(host.path(file).metadata().unwrap().mode() & 0o777, 0o640, "{file}");
    }
}
