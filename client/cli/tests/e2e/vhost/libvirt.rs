//! What an export does for libvirt, with QEMU alone. `.ci/hosts/run` has the real libvirt.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use cairn_testkit::dev::Dev;
use cairn_testkit::process::{Guarded, PROGRAM_BOUND, run};
use cairn_testkit::tools;
use cairn_testkit::vhost::{Client, Request};
use cairn_testkit::wait::wait_until;

use super::model::{ask, connect_again};
use crate::support::cluster::json;
use crate::support::export::Export;
use crate::support::start;

fn start_export(dev: &Dev) -> Export {
    let dir = dev.path().display();
    let file = dev.path().join("x.toml");
    let common = fs::read_to_string(dev.path().join("cairn.toml")).unwrap();
    let own = format!("[export]\nlibvirt = true\ndir = '{dir}/x'\nhelper_socket = '{dir}/freeze.sock'");
    fs::write(&file, format!("{common}\n{own}\n")).unwrap();
    let mut export = Command::new(dev.cairn(&[]).get_program());
    Export::start(
        export
            .args(["serve", "export", "--config"])
            .arg(file)
            .env("STATE_DIRECTORY", dev.path()),
    )
}

fn socket(dev: &Dev, volume: &str) -> PathBuf {
    dev.path().join(format!("x/vhost/{volume}.sock"))
}

/// A paused VM, with its monitor on standard input.
fn qemu_line(dev: &Dev, volume: &str) -> String {
    format!(
        "exec qemu-system-x86_64 -name guest=web,,1,debug-threads=on -S -nodefaults -display none -monitor stdio \
         -m 32M -object memory-backend-memfd,id=m,size=32M,share=on -machine memory-backend=m \
         -chardev socket,id=c,path={},reconnect=1 -device vhost-user-blk-pci,chardev=c",
        socket(dev, volume).display()
    )
}

fn starts(dev: &Dev, volume: &str) -> bool {
    let line = format!("echo quit | {}", qemu_line(dev, volume));
    run(Command::new("sh").args(["-c", &line])).status.success()
}

#[test]
fn domain_gets_sockets_automatically_even_while_metadata_servers_are_down() {
    if !tools::available(&[("qemu-system-x86_64", "qemu-system-x86")]) {
        return;
    }
    let mut dev = start(&["demo:16M"]);
    let export = start_export(&dev);
    assert!(!starts(&dev, "typo"));
    json(&dev, &["volume", "create", "later", "1M"]);
    let later = socket(&dev, "later");
    assert!(wait_until(PROGRAM_BOUND, || later.exists()));
    fs::set_permissions(&later, Permissions::from_mode(0o400)).unwrap();
    assert!(wait_until(PROGRAM_BOUND, || later.metadata().unwrap().mode() & 0o777 == 0o600));

    let mut qemu = Command::new("sh");
    qemu.args(["-c", &qemu_line(&dev, "later")])
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut vm = Guarded::new(qemu.spawn().unwrap());
    let is_refused = |args: &[&str]| {
        run(&mut dev.cairn(args))
            .err
            .contains("in use by domain web,1 (process")
    };
    let guest = || json(&dev, &["volume", "show", "later"])["guest"].clone();
    // The name is taken, so this changes nothing while the VM is still starting.
    assert!(wait_until(PROGRAM_BOUND, || is_refused(&[
        "volume", "rename", "later", "demo"
    ])));
    assert!(is_refused(&["volume", "delete", "later", "--yes"]) && guest().is_null());

    writeln!(vm.child().stdin.as_mut().unwrap(), "cont").unwrap();
    assert!(
        wait_until(PROGRAM_BOUND, || guest()["state"] == "served"),
        "{}",
        guest()
    );
    let is_saved = || fs::read_to_string(dev.path().join("guests")).is_ok_and(|text| text.contains("size later"));
    assert!(wait_until(PROGRAM_BOUND, is_saved));
    drop((export, vm));
    let export = start_export(&dev);
    assert!(wait_until(PROGRAM_BOUND, || guest()["state"] == "dead"), "{}", guest());

    // The host boots before the others.
    drop(export);
    fs::remove_dir_all(dev.path().join("x")).unwrap();
    for part in dev.pids().keys().filter(|part| part.starts_with("meta")) {
        dev.kill(part);
    }
    let _export = start_export(&dev);
    assert!(starts(&dev, "later"));
}

#[test]
fn snapshot_is_taken_while_guest_is_frozen_or_reports_why_freeze_failed() {
    let dev = start(&["demo:16M", "log:16M"]);
    let _export = start_export(&dev);
    let take = |names: &[&str]| json(&dev, &[&["snapshot", "create", "--freeze"], names].concat())["snapshots"].clone();
    let failure = |name| take(&[name])[0]["freeze_failure"].as_str().unwrap().to_string();
    assert_eq!(failure("demo@unused"), "no guest is using the volume");
    let mut disks = ["demo", "log"].map(|name| connect_again(|| Client::connect(&socket(&dev, name), 1, 1, 4096)));
    let mut write = |byte| {
        for disk in &mut disks {
            disk.buffer(0).fill(byte);
            assert!(ask(disk, Request::Write, 0, 4096));
        }
    };
    write(1);
    assert!(failure("demo@alone").contains("cairn-libvirt.socket"));

    // This plays the service, and a guest that writes when it is frozen and when it is thawed.
    let service = UnixListener::bind(dev.path().join("freeze.sock")).unwrap();
    rustix::net::sockopt::set_socket_timeout(&service, rustix::net::sockopt::Timeout::Recv, Some(PROGRAM_BOUND))
        .unwrap();
    let mut serve = |last_word: &str| {
        let stream = service.accept().unwrap().0;
        let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap(), format!("freeze {}", std::process::id()));
        write(2);
        writeln!(&stream, "frozen").unwrap();
        assert_eq!(lines.next().unwrap(), "thaw");
        write(3);
        writeln!(&stream, "{last_word}").unwrap();
    };
    let mut take_with = |names: &[&str], last_word| {
        let mut command = dev.cairn(&["snapshot", "create", "--freeze"]);
        command.args(names);
        let taking = std::thread::spawn(move || run(&mut command));
        serve(last_word);
        taking.join().unwrap()
    };
    assert!(
        take_with(&["demo@both", "log@both"], "thawed")
            .out
            .contains(", with guest file systems frozen")
    );
    assert!(
        take_with(&["demo@late"], "too late")
            .err
            .contains("could not be frozen: too late")
    );
    let image = dev.path().join("both.raw");
    run(dev.cairn(&["volume", "export", "log@both", "-o"]).arg(&image)).expect_success();
    assert_eq!(fs::read(image).unwrap()[..4096], [2; 4096]);

    json(
        &dev,
        &[
            "schedule", "set", "yearly", "--volume", "log", "--every", "365d", "--keep", "1", "--freeze",
        ],
    );
    serve("thawed");
    let listed = || run(&mut dev.cairn(&["snapshot", "list", "log"])).out;
    assert!(
        wait_until(PROGRAM_BOUND, || listed().contains("frozen; schedule yearly")),
        "{}",
        listed()
    );
}
