//! Two exports of one volume: a guest moves from one to the other while it runs, and others read beside it.

use std::path::Path;
use std::process::Command;

use cairn_testkit::dev::Dev;
use cairn_testkit::machine::Guest;
use cairn_testkit::machine::workload::Vm;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::tools;
use serde_json::json;

use crate::support::cluster::{events, is_held};
use crate::support::export::{Export, guest_certificate, qemu_credentials, qemu_disk};
use crate::support::start;

fn over_tls(guest: &Guest, export: &Export, certificate: &Path, awaits_another: bool) -> Vm {
    let drive = qemu_disk(export.port(), "demo") + ",file.tls-hostname=cairn";
    Vm::on(
        guest,
        &drive,
        &["-object", &qemu_credentials(certificate)],
        awaits_another,
    )
}

/// How often a client took the volume from another one.
fn taken_over(dev: &Dev) -> usize {
    events(dev).get("taken-over").copied().unwrap_or(0)
}

#[test]
fn a_guest_moves_to_another_tls_export_while_it_runs() {
    let Some(guest) = Guest::new() else { return };
    if !tools::available(&[("nbdinfo", "libnbd-bin")]) {
        return;
    }
    let dev = start(&["demo:256M"]);
    run(&mut dev.cairn(&["volume", "set", "demo", "--tcp-takeover", "--tcp-without-id"])).expect_success();
    let here = Export::with_tls(&dev);
    let there = Export::with_tls(&dev);
    let certificate = guest_certificate(&dev, "demo-guest", "demo", &[]);
    let mut source = over_tls(&guest, &here, &certificate, false);
    source.expect_work();
    run(Command::new("nbdinfo").arg(dev.uri("demo"))).expect_success();
    source.expect_work();

    // A migration that comes to nothing: the target has looked at the disk, and is gone again.
    let target = over_tls(&guest, &there, &certificate, true);
    source.expect_work();
    source.migrate_to(&target, 1 << 20);
    source.monitor.wait_status("query-migrate", "active");
    source.expect_work();
    source.monitor.run("migrate_cancel", json!({}));
    source.monitor.wait_status("query-migrate", "cancelled");
    drop(target);
    source.expect_work();
    assert_eq!(taken_over(&dev), 0, "nobody took the disk from the guest that runs");

    let mut target = over_tls(&guest, &there, &certificate, true);
    source.expect_work();
    source.migrate_to(&target, 1 << 30);
    source.monitor.wait_status("query-migrate", "completed");
    target.monitor.wait_status("query-status", "running");
    // The first round that is said there may have been done here.
    target.expect_work();
    target.expect_work();
    assert_eq!(taken_over(&dev), 1);
    let last = source.round();
    assert!(target.round() > last, "it goes on where it was");
    drop(source);
    target.expect_work();
}

#[test]
fn source_vm_resumed_after_migration_gets_io_errors() {
    let Some(guest) = Guest::new() else { return };
    let mut dev = start(&["demo:64M"]);
    let socket = dev.path().join("there.sock");
    let _there = Export::start(dev.cairn(&["serve", "export", "--nbd-unix"]).arg(&socket));
    let [here, there] = [dev.socket(), socket].map(|socket| {
        format!(
            "driver=raw,file.driver=nbd,file.path={},file.export=demo",
            socket.display()
        )
    });
    let mut first = Vm::on(&guest, &here, &[], false);
    first.expect_work();

    let moved = |source: &mut Vm, drive: &str| {
        let mut target = Vm::on(&guest, drive, &[], true);
        source.migrate_to(&target, 1 << 30);
        source.monitor.wait_status("query-migrate", "completed");
        target.expect_work();
        target.expect_work();
        target
    };
    let mut second = moved(&mut first, &here);
    let mut third = moved(&mut second, &there);
    let line = dev.kill("export");
    dev.restart("export", &line);
    for mut zombie in [first, second] {
        zombie.monitor.run("cont", json!({}));
        zombie.expect_message("I/O error");
    }
    third.expect_work();
    third.expect_work();
    assert_eq!(taken_over(&dev), 2);
}

#[test]
fn a_volume_is_copied_through_read_only_export_without_detaching_its_writer() {
    if !tools::available(&[("nbdcopy", "libnbd-bin")]) {
        return;
    }
    let dev = start(&["demo:96M"]);
    let mut holder = Connection::open(&dev.socket(), "demo").unwrap();
    let data: Vec<u8> = (0..8 << 20).map(|i: u32| (i / 4096 % 251) as u8).collect();
    holder.write(63 << 20, &data);
    holder.write(512, &[9; 512]);
    let socket = dev.path().join("beside.sock");
    let _beside = Export::start(
        dev.cairn(&["serve", "export", "--read-only", "--nbd-unix"])
            .arg(&socket),
    );
    let uri = format!("nbd+unix:///demo?socket={}", socket.display());
    let copy = dev.path().join("copy");
    run(Command::new("nbdcopy").arg(uri).arg(&copy)).expect_success();
    let copied = std::fs::read(&copy).unwrap();
    assert_eq!(copied.len(), 96 << 20);
    assert!(copied[63 << 20..][..data.len()] == data && copied[512..1024] == [9; 512]);
    let other = copied.iter().filter(|byte| **byte != 0).count();
    assert_eq!(other, data.iter().filter(|byte| **byte != 0).count() + 512);
    holder.write(0, &[1; 4096]);
    assert!(is_held(&dev, "demo") && taken_over(&dev) == 0);
}
