//! Credentials as an operator meets them: a cluster by hand, and every wrong credential.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use cairn_proto::keys::ClusterKey;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Guarded, Ran, run};
use cairn_testkit::wait::{wait_for, wait_until};
use cairn_trust::{Authority, Claims, Credential, Role};
use serde_json::Value;

use crate::support::{cairn, cluster_dir, start};

const BOUND: Duration = Duration::from_secs(60);

/// `cairn LINE` in a shell in this directory, so that `>` works as it does for people.
fn command(dir: &Path, line: &str) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("umask 022; exec \"$0\" {line}"), cairn()])
        .current_dir(dir);
    command
        .env("HOME", dir)
        .env_remove("CAIRN_CONFIG")
        .env_remove("CAIRN_CREDENTIAL");
    command
}

fn ask(dir: &Path, line: &str) -> Ran {
    run(&mut command(dir, line))
}

#[test]
fn each_invalid_credential_fails_with_its_exit_code_and_message() {
    let dev = start(&["demo:64M"]);
    let dir = dev.path();
    for line in [
        "access create prometheus --role observer > prometheus",
        "access create shop --role provisioner --tenant shop > shop",
        "access create host-4 --role hypervisor --out revoked",
        "access revoke host-4 --yes",
        "access create csi --role provisioner --expires 1ms --out expired",
        "access create vm --role guest --volume demo --out guest",
        "access create anna --role operator --out replaced",
        "access create anna --role operator --replace --out open",
    ] {
        ask(dir, &format!("--config cairn.toml {line}")).expect_success();
    }
    fs::set_permissions(dir.join("open"), fs::Permissions::from_mode(0o644)).unwrap();
    let operator = Credential::load(dir.join("operator.cairn")).unwrap();
    for (file, authority) in [
        ("unknown", operator.authority().unwrap()),
        ("foreign", Authority::new(Default::default(), &ClusterKey([1; 32]))),
        ("other-root", Authority::new(operator.cluster, &ClusterKey([1; 32]))),
    ] {
        let issued = authority.issue(&Claims::new("operator", &[Role::Operator]), &[]);
        Credential {
            meta: operator.meta.clone(),
            ..issued
        }
        .save(&dir.join(file))
        .unwrap();
    }
    for (file, code, words) in [
        ("unknown", 10, "credential `operator` (key ck1-"),
        ("revoked", 10, "credential `host-4` (key ck1-"),
        ("replaced", 10, "credential `anna` (key ck1-"),
        ("expired", 10, "credential `csi` expired on 20"),
        ("foreign", 10, "a credential for cluster 00000000-"),
        (
            "other-root",
            10,
            "failed to authenticate as a metadata server of this cluster, so no request was sent",
        ),
        (
            "prometheus",
            10,
            "`prometheus` has role observer and is not permitted to delete volumes",
        ),
        ("guest", 10, "`vm` has role guest and is not permitted to"),
        ("shop", 3, "volume `demo` not found"),
        ("open", 2, "open can be read by others\n  chmod 600 open"),
        ("missing", 2, "can't read missing"),
    ] {
        let ran = ask(dir, &format!("--credential {file} volume delete demo --yes --force"));
        print!("{file:12} {:2} {}", ran.status.code().unwrap(), ran.err);
        assert!(
            ran.status.code() == Some(code) && ran.err.contains(words),
            "{file}: {ran:?}"
        );
    }
    for line in [
        "serve export --nbd-unix s --credential revoked",
        "serve node --device d --listen 127.0.0.1:0 --credential shop",
    ] {
        assert_eq!(ask(dir, line).status.code(), Some(10), "{line}");
    }
    // The advice for an expired credential works, and the volume is still there.
    ask(dir, "--config cairn.toml access rotate csi --expires 1d --out expired").expect_success();
    ask(dir, "--credential expired volume show demo").expect_success();
    let kept = ask(dir, "--config cairn.toml access rotate csi --out operator.cairn");
    assert_eq!(kept.status.code(), Some(4), "{kept:?}");
}

#[test]
fn revoked_host_loses_snapshot_access_and_other_readers_continue() {
    let dev = start(&["demo:8M"]);
    let dir = dev.path();
    Connection::open(&dev.socket(), "demo").unwrap().write(0, &[7; 4096]);
    for line in [
        "snapshot create demo@s",
        "access create host --role hypervisor --out host",
    ] {
        ask(dir, &format!("--config cairn.toml {line}")).expect_success();
    }
    let mut export = command(dir, "serve export --nbd-unix s --credential host");
    let _export = Guarded::new(export.stderr(Stdio::null()).spawn().unwrap());
    let mut stolen = wait_for(BOUND, || Connection::open(&dir.join("s"), "demo@s").ok()).unwrap();
    let mut other = Connection::open(&dev.socket(), "demo@s").unwrap();
    assert_eq!(stolen.read(0, 4096), [7; 4096]);

    ask(dir, "--config cairn.toml access revoke host --yes").expect_success();
    let has_ended = || match stolen.try_read(0, 4096) {
        Ok(answer) => answer.is_err(),
        Err(error) => !matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock),
    };
    assert!(wait_until(BOUND, has_ended), "the revoked host still reads, or waits");
    assert_eq!(other.read(0, 4096), [7; 4096]);
}

#[test]
fn cluster_bootstraps_only_once_and_services_join_with_one_credential_file() {
    let dir = cluster_dir();
    let dir = dir.path();
    let [first, second] = [(); 2].map(|()| cairn_testkit::addresses::unused());
    let serve = |line: &str| Guarded::new(command(dir, line).stderr(Stdio::null()).spawn().unwrap());
    let soon = |line: &str| {
        assert!(
            wait_until(BOUND, || ask(dir, line).status.success()),
            "{:?}",
            ask(dir, line)
        )
    };
    let init = |meta, file| {
        ask(
            dir,
            &format!("meta init --dir {meta} --advertise {first} --credential {file}"),
        )
        .status
        .code()
    };
    assert_eq!(
        [init("m1", "one"), init("m1", "other"), init("other", "one")],
        [0, 4, 4].map(Some)
    );
    assert!(!dir.join("other").exists());

    let _first = serve(&format!(
        "serve meta --dir m1 --listen {first} --credential one --audit-log audit-1"
    ));
    soon("--credential one access create host-2 --role meta > two");
    soon("--credential one access create node-2 --role node > node");
    let _second = serve(&format!(
        "serve meta --join --id 2 --dir m2 --listen {second} --credential two --audit-log audit-2"
    ));
    let _node = serve("serve node --device disk --device-size 256M --listen 127.0.0.1:0 --credential node");
    let knows_both = |file| Credential::load(dir.join(file)).unwrap().meta.len() == 2;
    assert!(wait_until(BOUND, || ["one", "two", "node"].into_iter().all(knows_both)));

    soon("--credential two tenant create shop");
    soon("--credential two access create csi --role provisioner --tenant shop > csi");
    soon("--credential csi volume create vm1 64M --replicas 1");
    let events = ask(dir, "--credential one events --by csi").expect_success().out;
    assert!(
        events.lines().count() == 1 && events.contains("[by csi from 127.0.0.1:"),
        "{events}"
    );
    let audited = |file, is_it: fn(&Value) -> bool| {
        let text = fs::read_to_string(dir.join(file)).unwrap();
        text.lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .any(|line| is_it(&line))
    };
    let is_creation =
        |line: &Value| line["by"] == "csi" && line["command"] == "CreateVolume" && line["refused"].is_null();
    assert!(wait_until(BOUND, || audited("audit-1", is_creation)
        && audited("audit-2", is_creation)));
    let has_gap = |file| audited(file, |line| line["gap_from"].is_u64());
    assert!(!has_gap("audit-1") && has_gap("audit-2"));
}
