//! Operators stop, maintain, empty and remove nodes and devices, and the cluster tells them the truth.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{self, CommandLine, run};
use cairn_testkit::wait::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::{
    WHOLE_BOUND, device_file, ends, events, json, log_of, says, settled_hosts, wait_healthy,
};
use crate::support::runbook::Runbook;
use crate::support::{cairn, noise, start, start_with, start_with_one_group};

/// Waits for a status of which `holds` is true.
#[track_caller]
fn wait_status(dev: &Dev, holds: impl Fn(&Value) -> bool) -> Value {
    let mut last = Value::Null;
    let has_come = wait_until(WHOLE_BOUND, || {
        last = json(dev, &["status"]);
        holds(&last)
    });
    assert!(has_come, "{last:#}");
    last
}

/// Stops a part in good order.
fn stop(dev: &Dev, part: &str) -> CommandLine {
    let pid = dev.pid(part);
    let line = CommandLine::of(pid).unwrap();
    process::signal(pid, Signal::TERM);
    assert!(wait_until(WHOLE_BOUND, || process::is_gone(pid)));
    line
}

/// A cluster whose volume `demo` has data, a guest, and the nodes with its replicas.
fn cluster(nodes: &str) -> (Dev, Connection, [String; 3]) {
    let dev = start_with_one_group("256M", &["--metas", "1", "--nodes", nodes]);
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    guest.write(0, &[7; 8192]);
    wait_healthy(&dev);
    let hosts = Vec::from_iter(settled_hosts(&dev, "demo").unwrap());
    (dev, guest, hosts.try_into().unwrap())
}

#[test]
fn stopped_node_is_reported_immediately_unless_in_maintenance() {
    let (mut dev, mut guest, [a, b, _]) = cluster("4");
    let more = json(&dev, &["explain", "stop", &a, "--more"]);
    assert_eq!(more["more"].as_array().unwrap().len(), 1, "only the empty node: {more}");
    says(&dev, 6, &format!("explain stop {a} {b}"), "demo");

    let line = stop(&dev, &a);
    says(&dev, 8, "status --check", "node-down");
    says(
        &dev,
        6,
        &format!("node maintenance {b} 1h"),
        "`demo` would become unavailable",
    );
    dev.restart(&a, &line);
    wait_healthy(&dev);

    ends(&dev, 0, &format!("node maintenance {a} 1h"));
    ends(&dev, 6, &format!("node maintenance {b} 1h"));
    ends(&dev, 2, "setting set rebuild-after 1ms");
    ends(&dev, 0, "setting set rebuild-after 6s");
    stop(&dev, &a);
    guest.write(4096, &[8; 4096]);
    // Both events come later than `rebuild-after`.
    let is_overdue = || {
        ["ejected", "device-down"]
            .iter()
            .all(|kind| events(&dev).contains_key(*kind))
    };
    assert!(wait_until(WHOLE_BOUND, is_overdue));
    says(&dev, 0, "status --check", "is in maintenance");
    assert_eq!(
        json(&dev, &["status"])["unhealthy"][0]["repairs"][0]["state"],
        "awaiting_return"
    );
    dev.restart(&a, &line);
    wait_status(&dev, |status| {
        status["maintenance"] == json!([]) && status["problems"] == json!([])
    });
    assert_eq!(events(&dev).get("replaced"), None);

    ends(&dev, 0, &format!("node maintenance {b} 1s"));
    wait_status(&dev, |status| status["maintenance"] == json!([]));
}

#[test]
fn device_is_found_drained_and_removed_and_removed_node_raises_no_alert() {
    let (mut dev, mut guest, [a, ..]) = cluster("4");
    let device = || json(&dev, &["node", "show", &a])["devices"][0].clone();
    assert!(wait_until(WHOLE_BOUND, || device()["medium"] == "file"));
    let uuid = device()["uuid"].as_str().unwrap()[..8].to_string();
    let path = device_file(&dev, &a).display().to_string();
    says(&dev, 0, "device list", &path);
    says(&dev, 6, &format!("device locate {uuid}"), "found no locate LED");
    says(&dev, 6, &format!("device remove {uuid} --yes"), "cairn device drain");
    says(&dev, 6, &format!("node remove {a} --yes"), "cairn node drain");

    ends(&dev, 0, &format!("device drain {uuid} --yes"));
    let before = wait_status(&dev, |status| status["drains"][0]["state"] == "empty");
    let line = stop(&dev, &a);
    // A new leader has never heard the device, and still knows its disk.
    let meta = dev.kill("meta-1");
    dev.restart("meta-1", &meta);
    wait_status(&dev, |status| status["devices_up"] == 3);
    says(&dev, 0, &format!("device show {uuid}"), &path);

    says(&dev, 6, &format!("device remove {uuid}"), "confirmation required");
    ends(&dev, 0, &format!("device remove {uuid} --yes"));
    ends(&dev, 3, &format!("device show {uuid}"));
    let after = json(&dev, &["status"]);
    let share = after["capacity_bytes"].as_f64().unwrap() / before["capacity_bytes"].as_f64().unwrap();
    // The capacity of a device moves by a few blocks while it is used.
    assert!((0.74..0.76).contains(&share), "{share}");
    says(&dev, 8, "status --check", "node-down");
    ends(&dev, 0, &format!("node remove {a} --yes"));
    wait_healthy(&dev);

    dev.restart(&a, &line);
    assert!(wait_until(WHOLE_BOUND, || log_of(&dev, &a)
        .contains("was removed from the cluster by an operator")));
    says(&dev, 0, "status --check", "3 nodes, 3 of 3 devices up");
    assert_eq!(guest.read(0, 8192), [7; 8192]);
}

#[test]
fn new_leader_keeps_dead_device_down_and_continues_its_rebuild_timer() {
    let mut dev = start(&["demo:64M"]);
    ends(&dev, 0, "setting set rebuild-after 1000s");
    let waited_ms = |status: &Value| Some(1_000_000 - status["unhealthy"][0]["repairs"][0]["remaining_ms"].as_u64()?);
    dev.kill("node-3");
    assert!(wait_until(WHOLE_BOUND, || events(&dev).contains_key("device-down")));
    let old = wait_status(&dev, |status| status["leader_id"].is_u64())["leader_id"].clone();
    let line = dev.kill(&format!("meta-{old}"));
    dev.restart(&format!("meta-{old}"), &line);

    let mut check = dev.cairn(&["status", "--check"]);
    let check = std::thread::spawn(move || run(&mut check));
    let known = wait_status(&dev, |status| {
        assert!(status["devices_up"] != 3 && status["problems"] != json!([]), "{status}");
        status["state"] != "unknown"
    });
    // The old leader has waited for 10 s, the new one for 5 s.
    assert!(waited_ms(&known) >= Some(15_000), "{known}");
    let check = check.join().unwrap();
    assert!(
        check.status.code() == Some(8) && check.out.contains("node-down"),
        "{check:#?}"
    );
    says(&dev, 0, "setting list", "1000s");

    dev.kill("meta-1");
    dev.kill("meta-2");
    let alone = wait_status(&dev, |status| status["problems"][0]["code"] == "no-leader");
    assert_eq!(alone["devices_up"], Value::Null);
    says(&dev, 5, "status", "3 devices (state unknown");
}

#[test]
fn replica_on_full_device_is_not_in_sync() {
    let options = DevOptions::new(cairn()).volumes(&["demo:64M"]).device_size("64M");
    let dev = start_with(options.args(&["--metas", "1"]));
    // A volume with a single replica fills one device.
    ends(&dev, 0, "volume create filler 64M --replicas 1");
    let mut filler = Connection::open(&dev.socket(), "filler").unwrap();
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    guest.write(0, &[1; 4096]);
    let data = noise(2, 1 << 20);
    assert!((0..64).any(|mib| filler.try_write(mib << 20, &data).unwrap().is_err()));
    // More than the device keeps for copies.
    (0..8).for_each(|mib| guest.write(mib << 20, &data));

    // The holder ejects the copy later. The truth must not wait for that.
    let status = wait_status(&dev, |status| status["groups_degraded"] == 1);
    let group = &status["unhealthy"][0]["groups"][0];
    assert!(
        group["replicas_in_sync"] == 2 && group["stale"] == 0 && group["joining"] == 0,
        "{group}"
    );
    says(&dev, 0, "volume show demo", "degraded: replicas are missing");
    says(
        &dev,
        0,
        "volume show filler",
        "device full: writes that need new space are rejected",
    );
    ends(&dev, 0, "volume delete filler --now --force --yes");
    wait_healthy(&dev);
}

/// Runs the command that `status` advises, once it advises one that begins so.
#[track_caller]
fn follow_hint(dev: &Dev, begin: &str) {
    let hint = |status: &Value| {
        let problems = status["problems"].to_string();
        problems.split('`').find(|it| it.starts_with(begin)).map(String::from)
    };
    let hint = hint(&wait_status(dev, |status| hint(status).is_some())).unwrap();
    ends(dev, 0, &format!("{} --yes", hint.strip_prefix("cairn ").unwrap()));
}

#[test]
fn swapped_in_blank_disk_is_detected_and_status_hints_remove_the_old_device() {
    let (mut dev, mut guest, [a, b, _]) = cluster("4");
    let uuid = |dev: &Dev, node: &str| {
        let devices = json(dev, &["node", "show", node])["devices"].clone();
        let working = devices.as_array().unwrap().iter().find(|it| it["state"] == "up");
        working.map(|it| it["uuid"].clone())
    };
    let path = device_file(&dev, &a);
    let old = uuid(&dev, &a).unwrap();
    let swap = |path: &std::path::Path| {
        let blank = path.with_extension("blank");
        std::fs::File::create(&blank).unwrap().set_len(1 << 30).unwrap();
        std::fs::rename(blank, path).unwrap();
    };
    swap(&path);
    assert!(wait_until(WHOLE_BOUND, || uuid(&dev, &a).is_some_and(|new| new != old)));
    says(&dev, 8, "status --check", "a different disk is now at its path");
    follow_hint(&dev, "cairn device remove");
    wait_healthy(&dev);

    // The other disk is lost while its node is down, so it keeps its copy.
    let path = device_file(&dev, &b);
    let line = dev.kill(&b);
    swap(&path);
    dev.restart(&b, &line);
    follow_hint(&dev, "cairn device drain");
    wait_healthy(&dev);

    let last = uuid(&dev, &a).unwrap();
    ends(&dev, 0, &format!("device drain {} --yes", last.as_str().unwrap()));
    wait_status(&dev, |status| {
        status["drains"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["state"] == "empty")
    });
    ends(&dev, 0, &format!("device remove {} --yes", last.as_str().unwrap()));
    says(&dev, 8, "status --check", "node-without-device");
    Runbook::of(&dev).sees("node-without-device").on(&a).follow(|| ());
    assert_eq!(guest.read(0, 8192), [7; 8192]);
}
