//! `cairn attach` and `cairn detach`, and who gets a socket.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_testkit::nbd::ANSWER_BOUND;
use cairn_testkit::process::run;
use cairn_testkit::tools;
use cairn_testkit::vhost::{Client, Request};
use cairn_testkit::wait::wait_until;

use super::model::{ask, connect_again};
use crate::support::cluster::{json, log_of};
use crate::support::export::Export;
use crate::support::start;

/// From the package libvirt0.
const SCHEMA: &str = "/usr/share/libvirt/schemas/domain.rng";

fn connect(socket: &Path) -> Result<Client, String> {
    Client::connect(socket, 1, 1, 4096)
}

#[test]
fn sockets_persist_across_export_restart_until_detached() {
    let dev = start(&["demo:16M"]);
    let dir = dev.path().join("x");
    let cairn = |line: &str| run(dev.cairn(&line.split(' ').collect::<Vec<_>>()).arg("--dir").arg(&dir));
    let attach = |line: &str| PathBuf::from(cairn(&format!("attach {line}")).expect_success().out.trim());
    let start_export = || Export::start(dev.cairn(&["serve", "export", "--dir"]).arg(&dir));
    assert!(cairn("attach demo").err.contains("cairn serve export --dir"));
    let export = start_export();
    for (line, code) in [
        ("attach nope", 3),
        ("attach demo@nope", 3),
        ("attach demo --guest ../a", 6),
        ("detach demo", 3),
    ] {
        assert_eq!(cairn(line).status.code(), Some(code), "{line}");
    }
    let socket = attach("demo --vhost-user --guest a");
    assert_eq!(
        (&socket, socket.metadata().unwrap().mode() & 0o777),
        (&dir.join("vhost/demo:a.sock"), 0o600)
    );
    drop(export);
    let _export = start_export();

    // Nonsense ends its own connection, and a second client does not disturb the first.
    let mut unauthenticated_peer = UnixStream::connect(&socket).unwrap();
    unauthenticated_peer.write_all(b"IHAVEOPT\0\0\0\x07").unwrap();
    unauthenticated_peer.set_read_timeout(Some(ANSWER_BOUND)).unwrap();
    assert_eq!(unauthenticated_peer.read(&mut [0]).unwrap(), 0);
    let mut first = connect(&socket).unwrap();
    first.buffer(0).fill(1);
    assert!(connect(&socket).is_err());
    assert!(ask(&mut first, Request::Write, 0, 4096));
    assert_eq!(cairn("detach demo --guest a").status.code(), Some(6));

    run(&mut dev.cairn(&["snapshot", "create", "demo@one"])).expect_success();
    let refusal = connect(&attach("demo@one")).unwrap_err();
    assert!(refusal.contains("read-only"), "{refusal}");

    // After an eviction another guest gets the disk. The first one gets errors, also when it connects again.
    run(&mut dev.cairn(&["volume", "evict", "demo", "--yes"])).expect_success();
    let mut second = connect(&dev.vhost_socket("demo")).unwrap();
    assert!(ask(&mut second, Request::Read, 0, 4096) && second.buffer(0) == [1; 4096]);
    assert!(!ask(&mut first, Request::Write, 0, 4096));
    drop(first);
    assert!(!ask(&mut connect_again(|| connect(&socket)), Request::Read, 0, 4096));
    assert!(wait_until(ANSWER_BOUND, || cairn("detach demo --guest a")
        .status
        .success()));
    assert!(!socket.exists());

    // `cairn dev` follows the list of volumes.
    run(&mut dev.cairn(&["volume", "create", "later", "1M"])).expect_success();
    assert!(wait_until(ANSWER_BOUND, || dev.vhost_socket("later").exists()));
    run(&mut dev.cairn(&["volume", "delete", "later", "--yes"])).expect_success();
    assert!(wait_until(ANSWER_BOUND, || !dev.vhost_socket("later").exists()));

    check_xml(
        &json(&dev, &["attach", "demo", "--libvirt", "--target", "vdb"]),
        dev.path(),
    );
}

fn check_xml(attached: &serde_json::Value, dir: &Path) {
    let has_schema = || Path::new(SCHEMA).exists() || tools::skip("needs the package libvirt0");
    if !tools::available(&[("xmllint", "libxml2-utils")]) || !has_schema() {
        return;
    }
    let [memory, disk] = ["libvirt_memory", "libvirt_disk"].map(|key| attached[key].as_str().unwrap());
    let is_valid = |disk: &str| {
        let domain = format!(
            "<domain type='kvm'><name>vm</name><memory>1048576</memory>{memory}<os><type>hvm</type></os>\
             <devices>{disk}</devices></domain>"
        );
        std::fs::write(dir.join("vm.xml"), domain).unwrap();
        let mut xmllint = Command::new("xmllint");
        run(xmllint.args(["--noout", "--relaxng", SCHEMA]).arg(dir.join("vm.xml")))
            .status
            .success()
    };
    assert!(is_valid(disk) && disk.contains("/vhost/demo.sock'"), "{disk}");
    assert!(!is_valid(&disk.replace("reconnect", "retry")));
}

#[test]
fn documented_qemu_command_works_with_65_vcpus_and_missing_num_queues_logs_a_hint() {
    if !tools::available(&[("qemu-system-x86_64", "qemu-system-x86")]) {
        return;
    }
    let dev = start(&["demo:16M"]);
    let (_, line) = include_str!("../../../../guide/use/qemu.md")
        .split_once("\nqemu-system-x86_64 ")
        .unwrap();
    let line = line.split_once("```").unwrap().0.replace("\\\n", "");
    let line = line.replace("/run/cairn/vhost/vm1.sock", dev.vhost_socket("demo").to_str().unwrap());
    let starts = |line: &str| {
        let script =
            format!("echo quit | qemu-system-x86_64 -S -smp 65 -nodefaults -display none -monitor stdio {line}");
        run(Command::new("sh").args(["-c", &script])).status.success()
    };
    let has_cure = || log_of(&dev, "export").contains("add `num-queues=4`");
    assert!(starts(&line) && !has_cure());
    assert!(!starts(&line.replace(",num-queues=4", "")));
    assert!(wait_until(ANSWER_BOUND, has_cure), "{}", log_of(&dev, "export"));
}
