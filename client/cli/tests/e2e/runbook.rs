//! Causes problems, and ends them as the runbook says. Tests of other files do so for the problems that they cause.

use std::fs;
use std::process::{Command, Stdio};

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::{Guarded, freeze, resume, run};
use cairn_testkit::scrape::sum;
use cairn_testkit::tools::available;
use cairn_testkit::wait::wait_until;
use serde_json::json;

use crate::balance::grow;
use crate::recover::{ask, copy, disk, recover, wait_for, wait_heard};
use crate::support::cluster::{WHOLE_BOUND, device_file, ends, is_held, metric, says, wait_healthy};
use crate::support::runbook::{Runbook, section};
use crate::support::{cairn, noise, start_with};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/prometheus");
const MIB: usize = 1 << 20;

fn start(metas: &str, nodes: &str) -> (Dev, Runbook) {
    let options = DevOptions::new(cairn()).volumes(&["demo:8M"]).device_size("64M");
    let dev = start_with(options.args(&["--metas", metas, "--nodes", nodes]));
    disk(&dev, "demo").write(0, &[1; 4096]);
    let runbook = Runbook::of(&dev);
    (dev, runbook)
}

#[track_caller]
fn run_all(dev: &Dev, lines: &[&str]) {
    for line in lines {
        ask(dev, line);
    }
}

fn restart(dev: &mut Dev, part: &str) {
    let line = dev.kill(part);
    dev.restart(part, &line);
}

fn configure(dev: &Dev, part: &str, old: &str, new: &str) {
    let path = dev.path().join(format!("conf/{part}.toml"));
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains(old), "{text}");
    fs::write(path, text.replace(old, new)).unwrap();
}

/// Restarts a part. Returns what sets its wall clock while it runs, to an offset such as `+2d`.
pub(crate) fn with_clock(dev: &mut Dev, part: &str) -> impl Fn(&str) + use<> {
    let file = dev.path().join("clock");
    let mut env = crate::clocks::wrong_by("");
    env.retain(|(name, _)| *name != "FAKETIME");
    env.push(("FAKETIME_TIMESTAMP_FILE", file.display().to_string()));
    env.push(("FAKETIME_CACHE_DURATION", "1".into()));
    let set = move |offset: &str| {
        fs::write(file.with_extension("new"), offset).unwrap();
        fs::rename(file.with_extension("new"), &file).unwrap();
    };
    set("+0");
    let line = dev.kill(part).with_env(&env);
    dev.restart(part, &line);
    set
}

#[track_caller]
fn wait_gauge(dev: &Dev, code: &str, count: f64) {
    let gauge = || {
        sum(
            &dev.metrics("meta-1").unwrap(),
            "cairn_meta_problem",
            &format!("code=\"{code}\""),
        )
    };
    assert!(wait_until(WHOLE_BOUND, || gauge() == count), "{code}: {}", gauge());
}

#[test]
fn each_alert_rule_fires_and_resolves() {
    if available(&[("promtool", "prometheus")]) {
        run(Command::new("promtool")
            .args(["test", "rules", "cairn.rules.test.yml"])
            .current_dir(RULES))
        .expect_success();
    }
}

#[test]
fn runbook_resolves_metadata_server_outage_count_and_clock_problems() {
    if !available(&[("faketime", "faketime")]) {
        return;
    }
    let (mut dev, runbook) = start("3", "1");
    let set_clock = with_clock(&mut dev, "meta-3");
    set_clock("+2d");
    let wrong = runbook.sees("clock-wrong");
    assert_eq!(wrong.subject(), "3");
    wrong.follow(|| set_clock("+0"));

    dev.kill("meta-2");
    dev.kill("meta-3");
    wait_gauge(&dev, "no-leader", 1.0);
    runbook.sees("no-leader").on("meta-2").follow(|| ());
    runbook.sees("meta-down").on("meta-3").follow(|| ());

    ask(&dev, "meta remove 3 --yes");
    runbook.sees("meta-few").on("meta-3").follow(|| {
        // A removed server ends by itself.
        assert!(wait_until(WHOLE_BOUND, || !dev
            .pids()
            .get("meta-3")
            .is_some_and(|pid| cairn_testkit::process::is_running(*pid))));
        configure(&dev, "meta-3", "id = 3", "id = 4");
        configure(&dev, "meta-3", "/meta-3\"", "/meta-4\"");
    });
    wait_healthy(&dev);
}

#[test]
fn runbook_resolves_slow_metadata_disk_and_old_backup() {
    if !available(&[("faketime", "faketime"), ("strace", "strace")]) {
        return;
    }
    let (mut dev, runbook) = start("1", "1");
    let mut strace = Command::new("strace");
    strace.args([
        "-f",
        "-e",
        "trace=fsync,fdatasync",
        "-e",
        "inject=fsync,fdatasync:delay_enter=600ms",
        "-p",
    ]);
    let slow_disk = Guarded::new(
        strace
            .arg(dev.pid("meta-1").to_string())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    assert!(wait_until(WHOLE_BOUND, || {
        run(&mut dev.cairn(&["balance", "resume"]));
        run(&mut dev.cairn(&["status"])).out.contains("meta-slow")
    }));
    runbook.sees("meta-slow").follow(|| drop(slow_disk));

    let safe = dev.path().join("safe");
    configure(&dev, "meta-1", "[meta]", &format!("[meta]\nbackup_to = {safe:?}"));
    let set_clock = with_clock(&mut dev, "meta-1");
    wait_healthy(&dev);
    set_clock("+27h");
    runbook
        .sees("backup-old")
        .on("meta-1")
        .follow(|| fs::create_dir(&safe).unwrap());
    assert!(wait_until(WHOLE_BOUND, || safe.read_dir().unwrap().count() > 0));
}

#[test]
fn runbook_resolves_node_outages() {
    let (mut dev, runbook) = start("1", "3");
    run_all(&dev, &["snapshot create demo@s", "volume clone demo@s clone"]);
    for node in ["node-1", "node-2", "node-3"] {
        dev.kill(node);
    }
    runbook.sees("origin-unreachable").on("node-1").follow(|| ());
    runbook.sees("one-replica-left").on("node-2").follow(|| ());
    dev.kill("node-2");
    runbook.sees("volumes-unavailable").on("node-2").follow(|| ());
    runbook.sees("volumes-degraded").on("node-3").follow(|| ());
    ask(&dev, "setting set rebuild-after 1s");
    dev.kill("node-3");
    runbook.sees("no-spare").on("node-3").follow(|| ());
    assert_eq!(disk(&dev, "clone").read(0, 4096), [1; 4096]);

    let rules = fs::read_to_string(format!("{RULES}/cairn.rules.yml")).unwrap();
    let served = || {
        ["meta-1", "node-1", "export"]
            .map(|part| dev.metrics(part).unwrap())
            .concat()
    };
    let words = rules.split(|c: char| !c.is_alphanumeric() && c != '_');
    // `cairn_console` is an external label of Prometheus.
    for name in words.filter(|word| word.starts_with("cairn_") && *word != "cairn_console") {
        assert!(
            wait_until(WHOLE_BOUND, || served().contains(&format!("# TYPE {name} "))),
            "{name}"
        );
    }
}

#[test]
fn muted_problem_stays_muted_across_leader_restart_until_it_gets_worse() {
    let (mut dev, runbook) = start("1", "3");
    says(
        &dev,
        2,
        "health mute node-down 1h --why x",
        "health problem `node-down` is not currently active",
    );
    dev.kill("node-3");
    let down = runbook.sees("node-down");
    assert!(
        down.subject() == "node-3" && down.problem["severity"] == "warning" && down.problem["since_unix_ms"].is_u64()
    );
    wait_gauge(&dev, "volumes-degraded", 1.0);
    wait_gauge(&dev, "node-down", 1.0);
    for (line, words) in [
        ("mute node-down:node-1 1h --why x", "is not currently active"),
        ("mute node-down: 1h --why x", "after the colon"),
        ("mute node-down 400d --why x", "366 days"),
        ("mute node-down 1h --why=", "a reason is required"),
        ("mute node-down 1h --why \x1b[2J", "control characters"),
        ("unmute node-down", "is not muted"),
    ] {
        says(&dev, 2, &format!("health {line}"), words);
    }
    down.run(&section("Mute a problem"));
    wait_gauge(&dev, "node-down", 0.0);
    let status = ask(&dev, "status --check");
    assert_eq!(status["state"], "degraded");
    assert_eq!(status["notices"][0]["since_unix_ms"], down.problem["since_unix_ms"]);

    restart(&mut dev, "meta-1");
    runbook.sees("health-unknown").follow(|| ());
    says(&dev, 0, "status --check", "waits for a power supply");
    run_all(
        &dev,
        &[
            "tenant create shop",
            "access create shop --role observer --tenant shop --out shop",
        ],
    );
    assert!(
        !ask(&dev, "--credential shop status")
            .to_string()
            .contains("power supply")
    );
    ask(&dev, "health unmute node-down:node-3");
    ends(&dev, 8, "status --check");

    ask(&dev, "health mute node-down 1s --why brief");
    wait_for(&dev, "events", |said| {
        said.to_string().contains("no longer muted: the mute expired")
    });
    ask(&dev, "health mute node-down 1h --why known");
    let line = dev.kill("node-2");
    wait_for(&dev, "events", |said| {
        said.to_string()
            .contains("`node-down` is no longer muted: the problem got worse")
    });
    dev.restart("node-2", &line);
    wait_gauge(&dev, "node-down", 1.0);
    down.on("node-3").follow(|| ());
}

/// Puts a blank disk in place of a node's disk.
fn swap(dev: &Dev, node: &str) {
    let blank = dev.path().join("blank");
    fs::File::create(&blank).unwrap().set_len(64 << 20).unwrap();
    fs::rename(blank, device_file(dev, node)).unwrap();
}

#[test]
fn runbook_resolves_lost_disks_and_lost_writes() {
    let (mut dev, runbook) = start("1", "3");
    let mut guest = disk(&dev, "demo");
    let device = device_file(&dev, "node-3");
    let image = dev.path().join("image");
    let line = dev.kill("node-3");
    copy(&device, &image);
    dev.restart("node-3", &line);
    wait_healthy(&dev);
    (1..100).for_each(|block| guest.write(block * 4096, &[2; 4096]));
    let wait_new_disk = |dev: &Dev| wait_for(dev, "status", |said| said["devices"] == 4);

    let other = dev.kill("node-2");
    swap(&dev, "node-2");
    dev.restart("node-2", &other);
    runbook.sees("device-down").follow(|| wait_new_disk(&dev));
    wait_healthy(&dev);

    swap(&dev, "node-1");
    runbook.sees("device-failed").follow(|| wait_new_disk(&dev));
    wait_healthy(&dev);

    // Meta writes down how far the device is when its node registers.
    restart(&mut dev, "node-3");
    let passes = |dev: &Dev| ask(dev, "node show node-3")["devices"][0]["scrub"]["finished_pass"].as_u64();
    let before = passes(&dev);
    ask(&dev, "node scrub node-3");
    assert!(wait_until(WHOLE_BOUND, || passes(&dev) > before));
    dev.kill("node-3");
    fs::rename(image, device).unwrap();
    dev.restart("node-3", &line);
    runbook.sees("device-lost-writes").follow(|| {
        grow(&dev, 4, "64M");
        wait_new_disk(&dev);
    });
    assert_eq!(guest.read(4096, 4096), [2; 4096]);
}

#[test]
fn runbook_resolves_revoked_node() {
    let (mut dev, runbook) = start("1", "3");
    ask(&dev, "access create stolen --role node --out stolen.cairn");
    let mut node = Command::new(cairn());
    node.args(
        "serve node --credential stolen.cairn --name stolen --listen 127.0.0.1:0 --device-size 64M --device".split(' '),
    );
    let _node = Guarded::new(
        node.arg(dev.path().join("disk"))
            .current_dir(dev.path())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    wait_for(&dev, "status", |said| said["devices_up"] == 4);
    ask(&dev, "node drain node-3 --yes");
    wait_for(&dev, "status", |said| said["drains"][0]["state"] == "empty");
    ask(&dev, "access revoke stolen --yes");
    runbook
        .sees("device-revoked")
        .follow(|| drop(ask(&dev, "node undrain node-3")));
    wait_healthy(&dev);
    dev.kill("node-1");
    assert_eq!(disk(&dev, "demo").read(0, 4096), [1; 4096]);
}

#[test]
fn runbook_resolves_late_scrub_and_lost_block() {
    let (mut dev, runbook) = start("1", "3");
    ask(&dev, "volume create left.copying 1M");
    disk(&dev, "demo").write(4096, &vec![2; 4 * MIB]);
    run_all(
        &dev,
        &[
            "snapshot create demo@s",
            "volume export demo@s -o demo.qcow2",
            "snapshot delete demo@s --yes",
        ],
    );
    let slow = "[node]\nscrub_rate = \"64K\"\nscrub_interval = \"2s\"";
    configure(&dev, "node-1", "[node]", slow);
    restart(&mut dev, "node-1");
    runbook
        .sees("scrub-overdue")
        .on("node-1")
        .follow(|| configure(&dev, "node-1", slow, "[node]"));
    runbook.sees("volume-unfinished").follow(|| ());

    for node in ["node-1", "node-2", "node-3"] {
        crate::damage::rot(&device_file(&dev, node), &[&[1; 4096]]);
    }
    ask(&dev, "node scrub node-1");
    runbook.sees("repair-worker-at-work").follow(|| {
        let damaged = runbook.sees("device-damaged");
        let device = ask(&dev, &format!("device show {}", damaged.subject()));
        damaged.with("NODE", device["node"].as_str().unwrap()).follow(|| {
            runbook
                .sees("volumes-damaged")
                .with("VOLUME", "demo")
                .with("BACKUP", "demo.qcow2")
                .follow(|| ());
        });
    });
    assert_eq!(disk(&dev, "demo-restored").read(0, 4096), [1; 4096]);
}

#[test]
fn runbook_resolves_full_device() {
    let (dev, runbook) = start("1", "1");
    let capacity_mib = ask(&dev, "status")["capacity_bytes"].as_u64().unwrap() >> 20;
    for (name, mib) in [("large", capacity_mib * 85 / 100), ("rest", 64)] {
        ask(&dev, &format!("volume create {name} 64M --replicas 1"));
        let mut guest = disk(&dev, name);
        let is_full = (0..mib * 16).any(|at| guest.try_write(at << 16, &noise(2, 1 << 16)).unwrap().is_err());
        assert_eq!(is_full, name == "rest");
        ask(&dev, &format!("volume delete {name} --yes --force"));
    }
    let full = runbook.sees("pool-full").with("VOLUME", "rest");
    wait_for(&dev, "status", |said| said.to_string().contains("rejects new data"));
    ask(&dev, "schedule set hourly --volume demo --every 1h --keep 2");
    runbook.sees("schedule-failing").with("VOLUME", "demo").follow(|| {
        full.follow(|| ());
        runbook.sees("nearly-full").with("VOLUME", "large").follow(|| ());
    });
    wait_healthy(&dev);
}

#[test]
fn tenant_at_quota_raises_no_operator_problem() {
    let (dev, runbook) = start("1", "1");
    run_all(
        &dev,
        &[
            "tenant create shop --used 1M --snapshots 1",
            "access create shop --role observer --tenant shop --out shop",
            "volume create shop/v 8M --replicas 1 --on-full wait",
            "snapshot create shop/v@only",
        ],
    );
    let is_only_the_tenants = |codes: &[&str]| {
        let operator = ask(&dev, "status --check");
        let tenant = ask(&dev, "--credential shop status");
        assert!(
            operator["state"] == "healthy" && operator["notices"][0]["subject"] == "shop",
            "{operator}"
        );
        let has = |(index, code): (usize, &&str)| tenant["problems"][index]["code"] == *code;
        assert!(
            tenant["state"] == "degraded" && codes.iter().enumerate().all(has),
            "{tenant}"
        );
    };
    let mut guest = disk(&dev, "shop/v");
    guest.write(0, &vec![2; 2 * MIB]);
    let full = runbook.sees("tenant-full");
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let writer = std::thread::spawn(move || {
        while stopped.recv_timeout(std::time::Duration::from_millis(200)).is_err() {
            guest.trim(4 << 20, 4096);
            guest.write(4 << 20, &[3; 4096]);
        }
    });
    wait_for(&dev, "status", |said| said["waits"][0]["reason"] == "space");
    is_only_the_tenants(&["tenant-guests", "tenant-full"]);
    full.with("SIZE", "1G").follow(|| ());
    stop.send(()).unwrap();
    writer.join().unwrap();

    ask(&dev, "schedule set hourly --volume shop/v --every 1h --keep 2");
    wait_for(&dev, "status", |said| {
        said.to_string()
            .contains("scheduled snapshots of volume `shop/v` are failing")
            && said["waits"] == json!([])
    });
    is_only_the_tenants(&["tenant-full"]);
}

#[test]
fn runbook_resolves_two_metadata_losses() {
    let (mut dev, runbook) = start("1", "3");
    run_all(&dev, &["snapshot create demo@s", "volume clone demo@s clone"]);
    disk(&dev, "clone").write(4096, &[2; 4096]);
    assert!(wait_until(WHOLE_BOUND, || !is_held(&dev, "clone") && !is_held(&dev, "demo")));
    ask(&dev, "meta backup safe");

    // Somebody creates another cluster, while two nodes are away.
    let line = dev.kill("meta-1");
    let away = ["node-2", "node-3"].map(|node| (node, dev.kill(node)));
    fs::remove_dir_all(dev.path().join("meta-1")).unwrap();
    configure(&dev, "meta-1", "operator.cairn", "other.cairn");
    run(Command::new(cairn())
        .args(["meta", "init", "--config", "conf/meta-1.toml"])
        .current_dir(dev.path()))
    .expect_success();
    dev.restart("meta-1", &line);
    let wait_told = |value| {
        assert!(wait_until(WHOLE_BOUND, || metric(
            &dev,
            "node-1",
            "cairn_node_wrong_cluster"
        ) == value))
    };
    wait_told(1.0);
    runbook
        .sees("wrong-cluster")
        .on("meta-1")
        .with("BACKUP", "safe")
        .follow(|| configure(&dev, "meta-1", "other.cairn", "operator.cairn"));
    wait_told(0.0);
    wait_heard(&dev, 1);
    let status = ask(&dev, "meta recover status");
    let [a, b] = [0, 1].map(|at| status["missing_devices"][at]["uuid"].as_str().unwrap());
    ask(
        &dev,
        &format!("meta recover finish --lost {a} --lost {b} --accept-loss clone --yes"),
    );
    runbook.sees("origin-missing").with("VOLUME", "demo").follow(|| {
        away.iter().for_each(|(node, line)| dev.restart(node, line));
        wait_heard(&dev, 3);
    });
    ask(&dev, "meta recover discard clone --yes");
    assert_eq!(disk(&dev, "clone").read(0, 4096), [1; 4096]);
    wait_healthy(&dev);

    // The export misses a recovery without a backup.
    let mut guest = disk(&dev, "demo");
    guest.write(0, &[3; 4096]);
    freeze(dev.pid("export"));
    recover(&mut dev, "");
    wait_heard(&dev, 3);
    ask(&dev, "meta recover finish");
    resume(dev.pid("export"));
    guest.write(0, &[4; 4096]);
    runbook
        .sees("attachment-unknown")
        .on("export")
        .with("NAME", "export")
        .follow(|| ());
    assert_eq!(disk(&dev, "demo").read(0, 4096), [4; 4096]);
}
