//! When a device is full, and what a guest feels then.

use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::machine::workload::Vm;
use cairn_testkit::machine::{Guest, VHOST_USER};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::process::{self, CommandLine, run};
use cairn_testkit::vhost;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{WHOLE_BOUND, ends, events, json, metric};
use crate::support::export::Export;
use crate::support::{cairn, cluster_dir, noise, start_with};

const MIB: u32 = 1 << 20;
const ENOSPC: u32 = 28;

/// Writes until the first error. Returns how many MiB were written.
fn fill(guest: &mut Connection) -> u64 {
    let data = noise(1, MIB as usize);
    let mut results = (0..).map(|mib| (mib, guest.try_write(mib << 20, &data).unwrap()));
    let (written, error) = results.find(|(_, result)| result.is_err()).unwrap();
    assert_eq!(error, Err(ENOSPC));
    written
}

#[test]
fn device_refuses_new_data_at_95_percent_of_reported_capacity() {
    for mib in [512, 2048] {
        let options = DevOptions::new(cairn())
            .volumes(&["v:2G"])
            .device_size(&format!("{mib}M"));
        let dev = start_with(options.args(&["--metas", "1", "--nodes", "1"]));
        let mut guest = Connection::open(&dev.socket(), "v").unwrap();
        let written = fill(&mut guest);
        assert!(written * 100 >= mib * 92, "{written} of {mib} MiB");
        let level = || {
            let device = &json(&dev, &["node", "show", "node-1"])["devices"][0];
            device["used_bytes"].as_f64().unwrap() / device["capacity_bytes"].as_f64().unwrap()
        };
        assert!(
            wait_until(WHOLE_BOUND, || (0.948..0.955).contains(&level())),
            "{}",
            level()
        );
        assert!(written * 100 <= mib * 95, "{written} of {mib} MiB");
        println!("{written} of {mib} MiB, level {}", level());
        guest.write(0, &noise(2, 32 * MIB as usize));
        guest.trim(0, 8 * MIB);
        guest.write(written << 20, &noise(2, 4 * MIB as usize));
    }
}

/// Writes 8 MiB until that waits, and `status` says so. An export hears of a new setting within seconds.
fn write_until_it_waits(dev: &Dev, guest: &mut Connection, mib: u64) {
    let wait = || json(dev, &["status"])["waits"][0].clone();
    assert!(wait_until(WHOLE_BOUND, || wait().is_null()));
    let data = noise(3, 8 * MIB as usize);
    assert!(wait_until(WHOLE_BOUND, || {
        if guest.under_way() == 0 {
            guest
                .submit(Command::Write { fua: false }, mib << 20, 8 * MIB, &data)
                .unwrap();
        }
        let reply = guest.poll(Duration::from_millis(500)).unwrap();
        reply.inspect(|reply| assert_eq!(reply.error, ENOSPC)).is_none() && wait()["reason"] == "space"
    }));
}

#[test]
fn write_waits_for_space_while_volume_is_set_to_wait() {
    let options = DevOptions::new(cairn()).volumes(&["v:128M"]).device_size("64M");
    let dev = start_with(options.args(&["--metas", "1"]));
    assert_eq!(
        json(&dev, &["volume", "create", "w", "1M", "--on-full", "wait"])["on_full"],
        "wait"
    );
    let set = |what| assert_eq!(json(&dev, &["volume", "set", "v", "--on-full", what])["on_full"], what);
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    fill(&mut guest);
    set("wait");
    assert!(
        run(&mut dev.cairn(&["volume", "show", "v"]))
            .out
            .contains("writes block")
    );
    write_until_it_waits(&dev, &mut guest, 64);
    guest.submit(Command::Trim, 0, 10 * MIB, &[]).unwrap();
    assert_eq!(
        [(); 2].map(|()| guest.poll(WHOLE_BOUND).unwrap().unwrap().error),
        [0, 0]
    );
    assert!(guest.read(64 << 20, 8 * MIB) == noise(3, 8 * MIB as usize));

    // The write of a guest that has died does not keep the next one from making room.
    write_until_it_waits(&dev, &mut guest, 80);
    drop(guest);
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    guest.trim(10 << 20, MIB);

    write_until_it_waits(&dev, &mut guest, 96);
    set("error");
    assert_eq!(guest.poll(WHOLE_BOUND).unwrap().unwrap().error, ENOSPC);
}

/// One device of `size`, and the volumes `v` and `filler`.
fn small_cluster(size: &str) -> Dev {
    let options = DevOptions::new(cairn())
        .volumes(&["v:64M", "filler:1G"])
        .device_size(size);
    start_with(options.args(&["--metas", "1", "--nodes", "1"]))
}

/// Writes to `filler` until not one more block fits.
fn fill_cluster(dev: &Dev) -> Connection {
    let mut filler = Connection::open(&dev.socket(), "filler").unwrap();
    let mut offset = (fill(&mut filler) + 1) << 20;
    for bytes in [128 << 10, 16 << 10, 4 << 10] {
        while filler.try_write(offset, &noise(1, bytes)).unwrap().is_ok() {
            offset += bytes as u64;
        }
    }
    filler
}

#[track_caller]
fn expect_wait_for_space(dev: &Dev, volume: &str) {
    let waits = || json(dev, &["status"])["waits"].take();
    let is_reported = || {
        let mut all = waits().as_array().cloned().into_iter().flatten();
        all.any(|wait| wait["volume"] == volume && wait["reason"] == "space")
    };
    assert!(wait_until(WHOLE_BOUND, is_reported), "{}", waits());
}

/// Replaces the cluster's export by a take-over, and waits until the old process has ended.
fn take_over(dev: &mut Dev) {
    let old = dev.pid("export");
    let mut line = CommandLine::of(old).unwrap();
    line.args.retain(|arg| arg != "--take-over");
    line.args.push("--take-over".into());
    dev.restart("export", &line);
    assert!(wait_until(WHOLE_BOUND, || !process::is_running(old)));
}

#[test]
fn vhost_user_write_waits_for_space_by_default_when_cluster_is_full() {
    let dev = small_cluster("64M");
    let mut guest = vhost::Client::connect(&dev.vhost_socket("v"), 1, 2, MIB as usize).unwrap();
    let mut filler = fill_cluster(&dev);
    guest.buffer(0).fill(9);
    guest.submit(0, vhost::Request::Write, 0, MIB as usize);
    assert_eq!(guest.poll(0, Duration::from_secs(1)).unwrap(), []);
    expect_wait_for_space(&dev, "v");
    assert_eq!(guest.poll(0, Duration::from_millis(10)).unwrap(), []);
    filler.trim(0, 16 * MIB);
    assert_eq!(guest.wait(0, 1, WHOLE_BOUND).unwrap(), [(0, true)]);
    guest.submit(1, vhost::Request::Read, 0, MIB as usize);
    assert_eq!(guest.wait(0, 1, WHOLE_BOUND).unwrap(), [(1, true)]);
    assert!(guest.buffer(1).iter().all(|byte| *byte == 9));
}

#[test]
fn volume_inherits_on_full_policy_from_its_profile() {
    let dev = small_cluster("64M");
    let set = |what| assert_eq!(json(&dev, &["profile", "set", "p", "--on-full", what])["on_full"], what);
    ends(&dev, 0, "profile create p --replicas 1 --on-full wait");
    let shown = json(&dev, &["volume", "set", "v", "--profile", "p"]);
    assert!(
        shown["on_full"] == "auto" && shown["effective_on_full"] == "wait",
        "{shown}"
    );
    let _filler = fill_cluster(&dev);
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    guest
        .submit(Command::Write { fua: false }, 0, MIB, &noise(3, MIB as usize))
        .unwrap();
    expect_wait_for_space(&dev, "v");
    set("auto");
    assert_eq!(guest.poll(WHOLE_BOUND).unwrap().unwrap().error, ENOSPC);
    drop(guest);

    set("error");
    let mut guest = vhost::Client::connect(&dev.vhost_socket("v"), 1, 1, MIB as usize).unwrap();
    guest.buffer(0).fill(9);
    guest.submit(0, vhost::Request::Write, 0, MIB as usize);
    assert_eq!(guest.wait(0, 1, WHOLE_BOUND).unwrap(), [(0, false)]);
}

#[test]
fn writes_waiting_for_space_survive_export_takeover() {
    let mut dev = small_cluster("64M");
    ends(&dev, 0, "volume set v --on-full wait");
    let mut filler = fill_cluster(&dev);
    let mut guest = Connection::open(&dev.socket(), "v").unwrap();
    for mib in 0..8 {
        let data = vec![mib as u8 + 1; MIB as usize];
        guest
            .submit(Command::Write { fua: false }, mib << 20, MIB, &data)
            .unwrap();
    }
    expect_wait_for_space(&dev, "v");
    take_over(&mut dev);
    take_over(&mut dev);
    assert!(guest.poll(Duration::from_millis(10)).unwrap().is_none());
    filler.trim(0, 16 * MIB);
    assert_eq!(
        [(); 8].map(|()| guest.poll(WHOLE_BOUND).unwrap().unwrap().error),
        [0; 8]
    );
    for mib in 0..8 {
        assert!(guest.read(mib << 20, MIB).iter().all(|byte| *byte == mib as u8 + 1));
    }
}

#[test]
fn writes_waiting_for_space_do_not_starve_other_volumes_of_memory() {
    let options = DevOptions::new(cairn())
        .volumes(&["v:64M", "filler:1G"])
        .device_size("64M");
    let options = options.args(&["--metas", "1", "--nodes", "1", "--export-threads", "1"]);
    let dev = Dev::start(options, cluster_dir()).unwrap_or_else(|error| panic!("{error}"));
    let mut reader = Connection::open(&dev.socket(), "v").unwrap();
    reader.write(0, &noise(4, 4 * MIB as usize));
    let open = |number| {
        ends(
            &dev,
            0,
            &format!("volume create w{number} 64M --replicas 1 --on-full wait --force"),
        );
        Connection::open(&dev.socket(), &format!("w{number}")).unwrap()
    };
    let mut waiting = Vec::from_iter((0..9).map(open));
    let _filler = fill_cluster(&dev);
    let data = noise(3, 30 * MIB as usize);
    for guest in &mut waiting {
        guest.submit(Command::Write { fua: false }, 0, 30 * MIB, &data).unwrap();
    }
    expect_wait_for_space(&dev, "w8");
    // The reads stay in flight while the device cannot respond.
    let node = dev.pid("node-1");
    let in_flight = || metric(&dev, "export", "cairn_client_operations_in_flight");
    process::freeze(node);
    for mib in 0..4 {
        reader.submit(Command::Read, mib << 20, MIB, &[]).unwrap();
    }
    assert!(wait_until(WHOLE_BOUND, || in_flight() == 13.0), "{}", in_flight());
    process::resume(node);
}

#[test]
fn vm_with_writes_waiting_for_space_survives_pause_export_takeover_and_migration() {
    take_over_and_migrate_with_waiting_writes(1);
}

#[test]
fn vm_with_blocked_writes_migrates_without_reconnecting_after_export_takeover() {
    take_over_and_migrate_with_waiting_writes(3600);
}

/// The source's QEMU reconnects `reconnect_seconds` after the take-over.
fn take_over_and_migrate_with_waiting_writes(reconnect_seconds: u32) {
    let Some(guest) = Guest::new() else { return };
    let mut dev = small_cluster("128M");
    // Compressing the data of the guest would make room for its writes.
    ends(&dev, 0, "volume set v --compression off");
    let dir = dev.path().join("x");
    let _there = Export::start(dev.cairn(&["serve", "export", "--dir"]).arg(&dir));
    run(dev.cairn(&["attach", "v", "--dir"]).arg(&dir)).expect_success();
    let drive = |socket: &std::path::Path| format!("{VHOST_USER}{}", socket.display());
    let source_drive = format!("{},reconnect={reconnect_seconds}", drive(&dev.vhost_socket("v")));
    let mut source = Vm::on(&guest, &source_drive, &[], false);
    source.expect_work();
    // After a snapshot, the first write to each block needs space. The guest must not make these writes too early.
    source.monitor.run("stop", serde_json::json!({}));
    ends(&dev, 0, "snapshot create v@before");
    let mut filler = fill_cluster(&dev);
    source.monitor.run("cont", serde_json::json!({}));
    expect_wait_for_space(&dev, "v");
    source.monitor.run("stop", serde_json::json!({}));
    source.monitor.run("cont", serde_json::json!({}));
    take_over(&mut dev);

    let mut target = Vm::on(&guest, &drive(&dir.join("vhost/v.sock")), &[], true);
    source.migrate_to(&target, 1 << 30);
    source.monitor.wait_status("query-migrate", "completed");
    filler.trim(0, 32 * MIB);
    target.expect_work();
    target.expect_work();
    assert!(!source.machine.console().contains("I/O error"));
    assert_eq!(events(&dev).get("taken-over"), None);
}
