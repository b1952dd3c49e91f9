//! A host is cloned, so that two processes claim one identity. The original keeps it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_api::internal::{PollJobsRequest, ReportExportRequest};
use cairn_api::{Code, MetaClient};
use cairn_testkit::addresses::unused;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::{Guarded, freeze, resume};
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;
use serde_json::Value;

use crate::recover::{copy, disk};
use crate::support::cluster::{WHOLE_BOUND, device_file, ends, events, json, leader, wait_healthy};
use crate::support::runbook::Runbook;
use crate::support::{cairn, start_with};

fn start(metas: &str) -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["demo:8M"]).device_size("64M");
    let dev = start_with(options.args(&["--metas", metas]));
    disk(&dev, "demo").write(0, &[1; 4096]);
    dev
}

/// A second process with the configuration of a part, but with its own address and data.
struct Twin {
    address: String,
    log: PathBuf,
    _process: Guarded,
}

impl Twin {
    fn start(dev: &Dev, part: &str, data: &Path, args: &[&str]) -> Twin {
        let role = part.split('-').next().unwrap();
        let address = unused().to_string();
        let config = fs::read_to_string(dev.path().join(format!("conf/{part}.toml"))).unwrap();
        let is_shared = |line: &&str| !line.starts_with("metrics") && !line.starts_with("pid_file");
        let own_config = data.with_extension("toml");
        fs::write(&own_config, Vec::from_iter(config.lines().filter(is_shared)).join("\n")).unwrap();
        let log = dev.path().join(format!("log/twin-{address}.log"));
        let mut command = Command::new(cairn());
        command.args(["serve", role, "--listen", &address]).args(args);
        command.arg("--config").arg(own_config);
        command.arg(if role == "node" { "--device" } else { "--dir" }).arg(data);
        let process = command.stderr(File::create(&log).unwrap()).spawn().unwrap();
        Twin {
            address,
            log,
            _process: Guarded::new(process),
        }
    }

    #[track_caller]
    fn wait_logged(&self, text: &str) {
        let log = || fs::read_to_string(&self.log).unwrap();
        assert!(wait_until(WHOLE_BOUND, || log().contains(text)), "{}", log());
    }
}

/// Copies `from` while the process of `part` stands still, as a snapshot of its host would.
fn clone_data(dev: &Dev, part: &str, from: &Path) -> PathBuf {
    let to = dev.path().join(format!("copy-of-{part}"));
    freeze(dev.pid(part));
    copy(from, &to);
    resume(dev.pid(part));
    to
}

fn device_of(dev: &Dev, node: &str) -> Value {
    json(dev, &["node", "show", node])["devices"][0].clone()
}

fn address_of(dev: &Dev, node: &str) -> String {
    device_of(dev, node)["addresses"][0]
        .as_str()
        .unwrap_or_default()
        .to_string()
}

/// Waits for a problem `duplicate-identity` whose message has all `parts`. Also waits for the problems `others`.
#[track_caller]
fn wait_reported(dev: &Dev, parts: &[&str], others: &[&str]) {
    let mut status = Value::Null;
    let is_reported = wait_until(WHOLE_BOUND, || {
        status = json(dev, &["status"]);
        let problems = status["problems"].as_array().cloned().unwrap_or_default();
        let names_all = |it: &Value| parts.iter().all(|part| it["message"].as_str().unwrap().contains(part));
        problems
            .iter()
            .any(|it| it["code"] == "duplicate-identity" && names_all(it))
            && others.iter().all(|code| problems.iter().any(|it| it["code"] == *code))
    });
    assert!(is_reported, "{status:#}");
}

#[test]
fn the_twin_of_a_device_with_duplicate_id_is_rejected_even_while_original_and_leader_restart() {
    let mut dev = start("1");
    let original = address_of(&dev, "node-1");
    let data = clone_data(&dev, "node-1", &device_file(&dev, "node-1"));
    let twin = Twin::start(&dev, "node-1", &data, &[]);
    wait_reported(&dev, &[&original, &twin.address, "at the same time"], &[]);
    twin.wait_logged("is claimed twice");

    let node = dev.kill("node-1");
    let meta = dev.kill("meta-1");
    dev.restart("meta-1", &meta);
    wait_reported(&dev, &[&original, &twin.address], &["node-down"]);
    assert_eq!(address_of(&dev, "node-1"), original);
    dev.restart("node-1", &node);
    assert!(wait_until(WHOLE_BOUND, || device_of(&dev, "node-1")["state"] == "up"));

    Runbook::of(&dev).sees("duplicate-identity").follow(|| drop(twin));
    wait_healthy(&dev);
    assert_eq!(address_of(&dev, "node-1"), original);
    assert_eq!(events(&dev).get("device-lost-writes"), None);
    assert_eq!(disk(&dev, "demo").read(0, 4096), [1; 4096]);
}

#[test]
fn a_moved_disk_is_admitted_and_an_outdated_copy_is_not() {
    let mut dev = start("1");
    let file = device_file(&dev, "node-1");
    let outdated = clone_data(&dev, "node-1", &file);
    let used_bytes = || device_of(&dev, "node-1")["used_bytes"].as_u64().unwrap();
    let before = used_bytes();
    let mut guest = disk(&dev, "demo");
    (0..64).for_each(|index| guest.write(index << 16, &[2; 1 << 16]));
    assert!(wait_until(WHOLE_BOUND, || used_bytes() >= before + (3 << 20)));
    drop(guest);
    dev.kill("node-1");

    let twin = Twin::start(&dev, "node-1", &outdated, &[]);
    wait_reported(&dev, &[&twin.address, "its copy is outdated"], &["node-down"]);
    drop(twin);

    let moved = dev.path().join("moved");
    fs::rename(file, &moved).unwrap();
    let new_host = Twin::start(&dev, "node-1", &moved, &["--name", "node-9"]);
    assert!(wait_until(WHOLE_BOUND, || address_of(&dev, "node-9") == new_host.address));
    ends(&dev, 0, "node remove node-1 --yes");
    wait_healthy(&dev);
    assert_eq!(disk(&dev, "demo").read(0, 4096), [2; 4096]);
}

#[test]
fn cloned_leader_and_follower_are_rejected_as_duplicates() {
    let dev = start("3");
    let addresses = |dev: &Dev| {
        let members = json(dev, &["meta", "list"])["members"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        Vec::from_iter(members.iter().map(|it| it["address"].as_str().unwrap().to_string()))
    };
    let before = addresses(&dev);
    let leader = leader(&dev);
    let follower = if leader == "meta-1" { "meta-2" } else { "meta-1" };
    let twins = [follower, &leader].map(|part| {
        let data = clone_data(&dev, part, &dev.path().join(part));
        (part, Twin::start(&dev, part, &data, &[]))
    });
    for (part, twin) in &twins {
        let index = part["meta-".len()..].parse::<usize>().unwrap() - 1;
        wait_reported(&dev, &[&before[index], &twin.address], &[]);
        twin.wait_logged("is claimed twice");
    }
    ends(&dev, 0, "volume create next 1M");
    assert_eq!(addresses(&dev), before);
}

/// All processes of this machine have one boot id, so the test sends the reports of the cloned host itself.
#[test]
fn cloned_export_and_mover_are_rejected_as_duplicates() {
    let dev = start("1");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _context = runtime.enter();
    let client = |file: &str| MetaClient::of(&Credential::load(dev.path().join(file)).unwrap());
    let listed = || json(&dev, &["export", "list"])["exports"][0].clone();
    assert!(wait_until(WHOLE_BOUND, || listed()["state"] == "up"));
    let original = listed();
    let export = ReportExportRequest {
        host: original["host"].as_str().unwrap().into(),
        listen: original["listen"].as_str().unwrap().into(),
        version: "twin".into(),
        ids: vec![vec![9; 16]],
        first: true,
        instance_id: 1,
        ..Default::default()
    };
    let meta = client("export.cairn");
    let code = || runtime.block_on(meta.report_export(export.clone())).unwrap_err().code;
    assert!(wait_until(WHOLE_BOUND, || code() == Code::Duplicate));
    wait_reported(&dev, &["the export name"], &[]);
    assert_eq!(listed()["version"], original["version"]);

    let meta = client("mover.cairn");
    let report = |instance_id| PollJobsRequest {
        mover: instance_id,
        host: "backup-1".into(),
        instance_id,
        ..Default::default()
    };
    runtime.block_on(meta.poll_jobs(report(1))).unwrap();
    let original = meta.clone();
    runtime.spawn(async move { while original.poll_jobs(report(1)).await.is_ok() {} });
    let code = || runtime.block_on(meta.poll_jobs(report(2))).unwrap_err().code;
    assert!(wait_until(WHOLE_BOUND, || code() == Code::Duplicate));
    wait_reported(&dev, &["the mover name `backup-1`"], &[]);
}
