//! The disks' own health, and the room to rebuild a lost host.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::linux::{self, Linux};
use cairn_testkit::process::run;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::balance::grow;
use crate::recover::disk;
use crate::support::cluster::{WHOLE_BOUND, device_file, ends, json, metric, says};
use crate::support::runbook::Runbook;
use crate::support::{cairn, noise, start_with};

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../storage-node/src/smart/samples");
const MIB: usize = 1 << 20;

fn start(nodes: &str) -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["demo:8M"]).device_size("64M");
    start_with(options.args(&["--metas", "1", "--nodes", nodes]))
}

/// Waits until the first disk of the first device of `node` has `condition`, and returns that device.
#[track_caller]
fn wait_condition(dev: &Dev, node: &str, condition: &str) -> Value {
    let device = || json(dev, &["node", "show", node])["devices"][0].clone();
    assert!(
        wait_until(WHOLE_BOUND, || device()["disks"][0]["condition"] == condition),
        "{:#}",
        device()
    );
    device()
}

/// Makes `node` read the reports in its directory `smart`, and runs the collector with a `smartctl` that prints
/// `report` and exits as for a failing disk.
fn collect(dev: &mut Dev, node: &str, report: &str) {
    let config = dev.path().join(format!("conf/{node}.toml"));
    let setting = format!("[node]\nsmart_dir = \"../{node}/smart\"\n");
    fs::write(
        &config,
        fs::read_to_string(&config).unwrap().replace("[node]\n", &setting),
    )
    .unwrap();
    let line = dev.kill(node);
    dev.restart(node, &line);
    let programs = dev.path().join(node);
    let mut collector = Command::new(cairn());
    collector
        .args(["serve", "smart", "--config"])
        .arg(&config)
        .env("PATH", &programs);
    let missing = run(&mut collector);
    assert!(
        !missing.status.success() && missing.err.contains("smartmontools"),
        "{missing:?}"
    );
    let smartctl = programs.join("smartctl");
    fs::write(&smartctl, format!("#!/bin/sh\necho '{report}'\nexit 8\n")).unwrap();
    fs::set_permissions(&smartctl, fs::Permissions::from_mode(0o755)).unwrap();
    run(&mut collector).expect_success();
}

#[test]
fn warnings_and_wear_from_smart_are_reported_and_stale_data_shows_as_unknown() {
    let mut dev = start("5");
    let disks = cairn_storage_node::smart::disks_behind(&device_file(&dev, "node-1")).unwrap();
    if disks.is_empty() && !tools::skip("needs a file system on a block device") {
        return;
    }
    let sample = |name: &str| fs::read_to_string(Path::new(SAMPLES).join(name)).unwrap();
    collect(&mut dev, "node-1", &sample("nvme-warning.json"));
    collect(
        &mut dev,
        "node-2",
        &sample("nvme.json").replace("\"percentage_used\":0", "\"percentage_used\":93"),
    );
    collect(&mut dev, "node-3", &sample("nvme.json"));
    let failing = wait_condition(&dev, "node-1", "warning");
    wait_condition(&dev, "node-2", "worn");
    wait_condition(&dev, "node-3", "good");
    let show = format!("device show {}", failing["uuid"].as_str().unwrap());
    says(&dev, 0, &show, "reliability is degraded");
    says(&dev, 8, "status --check", "93 % of its rated write endurance");
    assert_eq!(
        metric(&dev, "node-1", "cairn_node_disk_warnings"),
        2.0 * disks.len() as f64
    );
    assert!(metric(&dev, "node-2", "cairn_node_disk_wear_ratio") >= 0.93);

    for report in fs::read_dir(dev.path().join("node-3/smart")).unwrap() {
        let report = fs::File::open(report.unwrap().path()).unwrap();
        report.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    wait_condition(&dev, "node-3", "unknown");
    assert!(
        !dev.metrics("node-3")
            .unwrap()
            .contains("cairn_node_disk_temperature_celsius")
    );

    let runbook = Runbook::of(&dev);
    runbook.sees("disk-warning").follow(|| ());
    runbook.sees("disk-worn").follow(|| ());
}

#[test]
fn smartctl_finds_the_warning_of_an_nvme_disk_below_a_mapped_device() {
    let needed = [
        ("/usr/sbin/smartctl", "smartmontools"),
        ("/usr/sbin/dmsetup", "dmsetup"),
    ];
    if !linux::available() || !tools::available(&needed) {
        return;
    }
    let dev = start("3");
    let image = dev.path().join("nvme.raw");
    fs::File::create(&image).unwrap().set_len(128 << 20).unwrap();
    let drive = format!("file={},if=none,id=d,format=raw", image.display());
    let nvme = "nvme,drive=d,serial=S1,smart_critical_warning=4";
    let guest = Linux::boot_with(dev.path(), &["-drive", &drive, "-device", nvme]);
    let credential = dev.path().join("node.cairn");
    guest.sh(&format!(
        r#"modprobe dm-mod
        addpart /dev/nvme0n1 1 2048 200000
        dmsetup create --noudevsync data --table '0 180000 linear /dev/nvme0n1p1 0'
        printf 'version = 1\n[node]\nname = "guest"\nlisten = "10.0.2.15:7402"\ndevices = ["/dev/dm-0"]\n' >/run/c.toml
        export CAIRN_CONFIG=/run/c.toml CAIRN_PLANTED=none
        {program} serve smart
        {program} serve node --io-engine threads --credential {credential} >/dev/console 2>&1 &"#,
        program = cairn(),
        credential = credential.display()
    ));
    let problem = || {
        let problems = json(&dev, &["status"])["problems"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        problems.into_iter().find(|it| it["code"] == "disk-warning")
    };
    assert!(wait_until(linux::BOUND, || problem().is_some()));
    let message = problem().unwrap()["message"].to_string();
    assert!(
        message.contains("disk nvme0n1 reports: reliability is degraded"),
        "{message}"
    );
}

#[test]
fn four_hosts_unable_to_rebuild_after_host_loss_get_a_notice() {
    let dev = start("4");
    let is_noticed = || {
        json(&dev, &["status"])["notices"]
            .to_string()
            .contains("no-rebuild-room")
    };
    assert!(!is_noticed());
    let status = json(&dev, &["status"]);
    let missing_bytes = status["capacity_bytes"].as_u64().unwrap() * 72 / 100 - status["used_bytes"].as_u64().unwrap();
    // Small volumes spread evenly over the devices.
    let volume_bytes = missing_bytes as usize / 3 / 8 / 4096 * 4096;
    for number in 0..8 {
        ends(&dev, 0, &format!("volume create v{number} 8M"));
        let mut guest = disk(&dev, &format!("v{number}"));
        for start in (0..volume_bytes).step_by(MIB) {
            guest.write(start as u64, &noise(1, MIB.min(volume_bytes - start)));
        }
    }
    let seen = Runbook::of(&dev).sees("no-rebuild-room");
    assert!(seen.problem["message"].as_str().unwrap().contains("if host `node-"));
    seen.follow(|| grow(&dev, 6, "64M"));
}
