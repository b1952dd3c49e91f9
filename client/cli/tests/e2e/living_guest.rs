//! A new guest never takes a disk from a living one (rules D10 to D12), with QEMU and two exports.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::machine::Monitor;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{self, Guarded, PROGRAM_BOUND, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use crate::one_guest::{Io, port, restart_export, wait_unused};
use crate::support::cluster::{json, log_of};
use crate::support::export::Export;
use crate::support::{cairn, start_with};

const QEMU: &str = "qemu-system-x86_64";

/// A cluster with the volume `v`, its own export, and a second export that stands for another host.
struct Hosts {
    other: Export,
    other_dir: PathBuf,
    dev: Dev,
}

impl Hosts {
    fn start() -> Option<Hosts> {
        if !tools::available(&[("qemu-io", "qemu-utils"), (QEMU, "qemu-system-x86")]) {
            return None;
        }
        let options = DevOptions::new(cairn()).volumes(&["v:2M"]);
        let dev = start_with(options.args(&["--metas", "1", "--nbd-tcp", "127.0.0.1:0"]));
        let other_dir = dev.path().join("x");
        let other = Export::start(dev.cairn(&["serve", "export", "--dir"]).arg(&other_dir));
        Some(Hosts { other, other_dir, dev })
    }

    fn other_socket(&self) -> PathBuf {
        self.other_dir.join("nbd.sock")
    }

    fn open_at_other(&self, export: &str) -> Io {
        Io::start(&format!("path={},export={export}", self.other_socket().display()))
    }

    fn refusals(&self) -> Vec<String> {
        let listed = json(&self.dev, &["events", "--volume", "v"]);
        let events = listed["events"].as_array().unwrap().iter();
        let refusals = events.filter(|event| event["kind"] == "guest-refused");
        refusals.map(|event| event["message"].to_string()).collect()
    }
}

/// Returns the command for a VM that has no devices, and whose CPU does not run.
fn stopped_vm() -> Command {
    let mut command = Command::new(QEMU);
    command.args(["-S", "-m", "32", "-nodefaults", "-no-user-config", "-display", "none"]);
    command
}

fn nbd_node(socket: &Path) -> String {
    format!(
        "driver=nbd,node-name=disk,export=v,server.type=unix,server.path={}",
        socket.display()
    )
}

#[test]
fn second_guest_is_refused_permanently_and_eviction_hands_disk_over() {
    let Some(hosts) = Hosts::start() else { return };
    let mut first = Io::local(&hosts.dev, "v");
    first.does("write", 1);
    let mut second = hosts.open_at_other("v");
    second.is_refused("write");
    first.does("read", 1).does("write", 2);

    let shown = json(&hosts.dev, &["volume", "show", "v"]);
    let owner = shown["guest"]["description"].as_str().unwrap();
    assert!(owner.contains(" at "), "{owner} names no host");
    for text in [hosts.other.log(), hosts.refusals().concat()] {
        assert!(text.contains(owner) && text.contains("cairn volume evict v"), "{text}");
    }

    json(&hosts.dev, &["volume", "evict", "v", "--yes"]);
    let mut third = Io::local(&hosts.dev, "v");
    third.does("read", 2).does("write", 3).quit();
    first.is_refused("write").quit();
    wait_unused(&hosts.dev, "v");
    second.is_refused("write");
}

#[test]
fn guest_keeps_exclusive_access_across_export_and_leader_restarts_until_it_exits() {
    let Some(mut hosts) = Hosts::start() else { return };
    let mut first = Io::local(&hosts.dev, "v");
    first.does("write", 1);
    // The guest hangs, so it does not reconnect.
    process::freeze(first.pid());
    restart_export(&mut hosts.dev);
    let meta = hosts.dev.kill("meta-1");
    hosts.dev.restart("meta-1", &meta);
    hosts.open_at_other("v").is_refused("write");
    process::resume(first.pid());
    first.does("read", 1).does("write", 2);

    let export = hosts.dev.kill("export");
    drop(first);
    hosts.dev.restart("export", &export);
    hosts.open_at_other("v").does("read", 2).does("write", 3);
}

#[test]
fn frozen_export_loses_its_volume_to_another_guest_after_twenty_seconds() {
    let Some(hosts) = Hosts::start() else { return };
    let mut first = Io::local(&hosts.dev, "v");
    let before_grant = Instant::now();
    first.does("write", 1);
    process::freeze(hosts.dev.pid("export"));
    let mut second = hosts.open_at_other("v");
    second.does("write", 2);
    assert!(before_grant.elapsed() >= Duration::from_secs(20));
    process::resume(hosts.dev.pid("export"));
    first.is_refused("write");
    second.does("read", 2);
}

#[test]
fn second_vm_on_the_same_volume_fails_to_start() {
    let Some(hosts) = Hosts::start() else { return };
    let mut first = Io::local(&hosts.dev, "v");
    first.does("write", 1);
    let over_nbd = run(stopped_vm().args(["-blockdev", &nbd_node(&hosts.dev.socket())]));
    assert!(
        !over_nbd.status.success() && over_nbd.err.contains("cairn volume evict v"),
        "{over_nbd:?}"
    );

    run(hosts.dev.cairn(&["attach", "v", "--dir"]).arg(&hosts.other_dir)).expect_success();
    let socket = hosts.other_dir.join("vhost/v.sock");
    let over_vhost = run(stopped_vm()
        .args([
            "-object",
            "memory-backend-memfd,id=ram,size=32M,share=on",
            "-machine",
            "memory-backend=ram",
        ])
        .args([
            "-chardev",
            &format!("socket,id=disk,path={},reconnect=1", socket.display()),
        ])
        .args(["-device", "vhost-user-blk-pci,chardev=disk"]));
    assert!(!over_vhost.status.success(), "{over_vhost:?}");
    hosts.other.expect_log("cairn volume evict v", 1);
    assert_eq!(
        hosts.refusals().len(),
        2,
        "one event for each VM, although QEMU retries"
    );
    first.does("read", 1).does("write", 2);
}

#[test]
fn the_target_vm_of_a_migration_reads_efi_disk_while_source_stays_attached() {
    let Some(hosts) = Hosts::start() else { return };
    let mut source = Io::local(&hosts.dev, "v");
    source.does("write", 1);
    let monitor = hosts.dev.path().join("monitor");
    let mut command = stopped_vm();
    command
        .args([
            "-blockdev",
            "driver=null-co,node-name=code,size=65536,read-zeroes=on,read-only=on",
        ])
        .args(["-blockdev", &nbd_node(&hosts.other_socket())])
        .args(["-machine", "q35,pflash0=code,pflash1=disk", "-incoming", "defer"])
        .args(["-qmp", &Monitor::option(&monitor)]);
    let target = Guarded::new(command.stdin(Stdio::null()).spawn().unwrap());
    Monitor::connect(&monitor).wait_status("query-status", "inmigrate");
    source.does("write", 2).does("read", 2).quit();

    let has_disk = || {
        let shown = json(&hosts.dev, &["volume", "show", "v"]);
        shown["guest"]["process"] == target.pid()
    };
    assert!(
        wait_until(PROGRAM_BOUND, has_disk),
        "an idle target gets the disk when its source ends"
    );
}

#[test]
fn second_tcp_guest_is_refused_at_connect_unless_tcp_takeover_is_set() {
    let Some(hosts) = Hosts::start() else { return };
    let dev = &hosts.dev;
    let mut first = Io::remote(dev, "v:first");
    first.does("write", 1);
    let uri = format!("nbd://127.0.0.1:{}/v:second", port(dev));
    let connect = || run(Command::new("qemu-io").args(["-f", "raw", "-c", "quit", &uri]));
    let refused = connect();
    assert!(
        !refused.status.success() && refused.err.contains("in use by guest `first`"),
        "{refused:?}"
    );
    first.does("write", 2);

    // A guest with an ID ends with its connection, also while a tool keeps the volume attached.
    let mut tool = Io::local(dev, "v");
    tool.does("read", 2);
    drop(first);
    let mut third = Io::remote(dev, "v:third");
    third.does("write", 3);

    json(dev, &["volume", "set", "v", "--tcp-takeover"]);
    assert_eq!(json(dev, &["volume", "show", "v"])["tcp_takeover"], true);
    Io::remote(dev, "v:second").does("read", 3).does("write", 4);
    third.is_refused("write");
}

#[test]
fn tcp_guest_without_an_id_may_write_only_if_the_volume_allows_it() {
    let Some(hosts) = Hosts::start() else { return };
    let dev = &hosts.dev;
    let connect = || Connection::open_tcp(([127, 0, 0, 1], port(dev)).into(), "v").unwrap();
    let mut named = Connection::open(&dev.socket(), "v:first").unwrap();
    named.write(0, b"first");
    drop(named);
    wait_unused(dev, "v");

    let mut unnamed = connect();
    assert!(unnamed.try_write(0, b"stale").unwrap().is_err());
    assert_eq!(unnamed.read(0, 5), b"first");
    assert!(log_of(dev, "export").contains("`cairn volume set v --tcp-without-id`"));
    drop(unnamed);
    json(dev, &["volume", "set", "v", "--tcp-without-id"]);
    connect().write(0, b"again");
}

#[test]
fn a_shared_volume_is_served_by_one_export_at_a_time_and_stale_writes_fail() {
    let Some(hosts) = Hosts::start() else { return };
    let dev = &hosts.dev;
    json(dev, &["volume", "set", "v", "--shared"]);
    // This connection does not reconnect, like a path that its guest has given up.
    let mut stale = Io::with(&[
        "--image-opts",
        &format!("driver=nbd,host=127.0.0.1,port={},export=v:h1", port(dev)),
    ]);
    process::freeze(dev.pid("export"));
    stale.send("write -P 1 1M 4k");
    hosts.open_at_other("v:h1").does("write", 1).does("write", 2).quit();
    wait_unused(dev, "v");
    process::resume(dev.pid("export"));
    assert!(stale.answer().contains("failed"), "{}", log_of(dev, "export"));

    let mut living = hosts.open_at_other("v:h1");
    living.does("read", 2);
    Io::local(dev, "v:h2").is_refused("write");
    living.does("read", 2).does("write", 3).quit();
    Io::local(dev, "v:h2").does("read", 3).does("write", 4);
}
