//! Restores whose volume is usable at once. Nobody fills an unused encrypted volume, and the store `slow` lets a used
//! one advance by only one unit in minutes, so the tests decide when the filling ends.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::{self, Guarded, run};
use cairn_testkit::wait::wait_until;

use super::resume::start_with_slow_store;
use super::{MIB, Model};
use crate::support::cairn;
use crate::support::cluster::{WHOLE_BOUND, ends, json, says};

const RESTORE: &str = "backup restore vm@latest copy --now --store slow";
const RESUME: &str = "backup restore vm@latest copy --now --resume --store local";

/// Starts a cluster with a backup of `vm`, which has holes and a partial last block. Returns the model of `copy`.
fn backed_up(options: &str) -> (Dev, Model) {
    let dev = start_with_slow_store("1G", "16KiB");
    let size = 24 * MIB + 512;
    ends(&dev, 0, &format!("volume create vm {size}{options}"));
    let mut model = Model::new(&dev.socket(), "vm", size);
    model.write(0, 10 * MIB);
    model.write(20 * MIB, 4 * MIB + 512);
    ends(&dev, 0, "backup create vm --to local");
    (dev, model.named("copy"))
}

fn is_filling(dev: &Dev) -> bool {
    json(dev, &["volume", "show", "copy"])["origin"]["volume_id"] == 0
}

fn objects(dev: &Dev, pattern: &str) -> Vec<PathBuf> {
    let found = run(Command::new("find")
        .arg(dev.path().join("backups"))
        .args(["-name", pattern]));
    found.out.lines().map(PathBuf::from).collect()
}

#[track_caller]
fn await_problem(dev: &Dev, code: &str) {
    let problems = || json(dev, &["status"])["problems"].to_string();
    assert!(wait_until(WHOLE_BOUND, || problems().contains(code)), "{}", problems());
}

/// Waits until `copy` is filled, and then kills the mover.
fn fill(dev: &mut Dev) {
    ends(dev, 0, "volume flatten copy");
    assert!(wait_until(WHOLE_BOUND, || objects(dev, "*.pin.*").is_empty()));
    says(dev, 0, "events --volume copy", "no longer depends on its backup");
    dev.kill("mover");
}

#[test]
fn instant_restore_volume_is_usable_while_it_is_filled() {
    let (mut dev, mut model) = backed_up(" --encrypt");
    let dev = &mut dev;
    says(dev, 0, RESTORE, "is usable");
    says(dev, 0, "volume show copy", "in store slow");
    says(
        dev,
        6,
        "backup delete vm@latest --store slow --yes",
        "still being filled",
    );
    model.write(21 * MIB + 512, 1024);
    model.discard(22 * MIB, 8192);
    ends(dev, 0, "snapshot create copy@early");
    ends(dev, 0, "volume clone copy@early clone");
    let early = model.clone();
    ends(dev, 0, "volume resize copy 25M");
    model.bytes.resize(25 * MIB, 0);
    model.write(9 * MIB, 2 * MIB);
    let assert_all = || {
        model.assert_is("copy");
        early.assert_is("copy@early");
        early.assert_is("clone");
    };
    assert_all();
    assert!(is_filling(dev));

    ends(dev, 0, RESUME);
    ends(dev, 0, "backup create copy --to local");
    ends(dev, 0, "backup restore copy@latest again --store local");
    let restored = json(dev, &["volume", "show", "again"]);
    assert_eq!(
        restored.get("guest"),
        Some(&serde_json::Value::Null),
        "the mover has kept its claim: {restored}"
    );
    model.assert_is("again");
    fill(dev);
    assert_all();
}

#[test]
fn instant_restore_with_takeover_backs_up_incrementally_and_fills_without_a_guest() {
    let (mut dev, model) = backed_up("");
    ends(
        &dev,
        0,
        "backup restore vm@latest copy --now --store local --take-over --yes",
    );
    let next = json(&dev, &["backup", "create", "copy", "--to", "local"]);
    assert!(
        next["jobs"][0]["result"]["store_bytes"].as_u64().unwrap() < MIB as u64,
        "{next}"
    );
    assert!(wait_until(WHOLE_BOUND, || !is_filling(&dev)));
    fill(&mut dev);
    model.assert_is("copy");
}

#[test]
fn damaged_backup_block_returns_eio_until_user_accepts_zeroes_and_the_rest_is_filled() {
    let (mut dev, mut model) = backed_up("");
    let dev = &mut dev;
    let pack = &objects(dev, "0.pack")[0];
    let mut bytes = fs::read(pack).unwrap();
    bytes[100] ^= 1;
    fs::write(pack, bytes).unwrap();
    ends(dev, 0, "backup restore vm@latest copy --now --store local");
    model.bytes[..128 << 10].fill(0);
    model.write(4096, 4096);
    let mut guest = model.connect();
    assert_eq!(guest.try_read(0, 4096).unwrap(), Err(5));
    assert!(guest.read(128 << 10, 4096) == model.bytes[128 << 10..][..4096]);
    drop(guest);
    await_problem(dev, "backup-damaged");
    says(
        dev,
        9,
        "backup restore vm@latest other --now --store local",
        "--skip-damaged",
    );

    says(dev, 9, "volume flatten copy", "--now --resume --skip-damaged");
    let origin = json(dev, &["volume", "show", "copy"])["origin"].take();
    assert!(origin["filled_bytes"].as_u64().unwrap() >= 23 * MIB as u64, "{origin}");

    says(dev, 6, &format!("{RESUME} --skip-damaged"), "--yes");
    ends(dev, 0, &format!("{RESUME} --skip-damaged --yes"));
    fill(dev);
    says(dev, 0, "events --volume copy", "ZEROES");
    model.assert_is("copy");
}

#[test]
fn instant_restore_resumes_after_backup_deletion_and_metadata_loss() {
    let (dev, mut model) = backed_up(" --encrypt");
    ends(&dev, 0, RESTORE);
    let first = json(&dev, &["volume", "show", "copy"])["origin"]["backup"].clone();
    model.named("vm").write(0, 24 * MIB);
    model.write(MIB, 8192);
    ends(&dev, 0, "backup create vm demo --to local");
    // The cluster does not know that its two stores are the same, so it acts as another cluster would.
    ends(
        &dev,
        0,
        &format!("backup delete {} --store local --yes", first.as_str().unwrap()),
    );
    ends(&dev, 0, "backup sweep --store local --grace 0s");

    let dir = dev.kill_all();
    fs::remove_dir_all(dir.path().join("meta-1")).unwrap();
    let options = DevOptions::new(cairn())
        .volumes(&[])
        .args(&["--metas", "1", "--recover"]);
    let dev = &mut Dev::start(options, dir).unwrap();
    await_problem(dev, "origin-missing");
    says(dev, 3, &RESUME.replace("vm@", "demo@"), "was not restored from");
    ends(dev, 0, RESUME);
    model.assert_is("copy");
    fill(dev);
    model.assert_is("copy");
}

#[test]
fn reads_fail_over_to_another_mover_and_block_while_none_is_running() {
    let (mut dev, model) = backed_up("");
    let dev = &mut dev;
    let config = fs::read_to_string(dev.path().join("conf/mover.toml")).unwrap();
    let shared = config
        .lines()
        .filter(|line| !["metrics", "pid_file", "peer"].iter().any(|key| line.starts_with(key)));
    let path = dev.path().join("conf/second.toml");
    fs::write(&path, Vec::from_iter(shared).join("\n")).unwrap();
    let second = Command::new(cairn())
        .args(["serve", "mover", "--name", "second", "--config"])
        .arg(path)
        .spawn();
    let second = Guarded::new(second.unwrap());
    assert!(wait_until(WHOLE_BOUND, || ends(dev, 0, "store list").contains("second")));
    ends(dev, 0, RESTORE);

    let mut guest = model.connect();
    let mut read = |mib: usize| assert!(guest.read((mib * MIB) as u64, 4096) == model.bytes[mib * MIB..][..4096]);
    read(20);
    for (pid, mib) in [(dev.pid("mover"), 21), (second.pid(), 22)] {
        process::freeze(pid);
        read(mib);
        process::resume(pid);
    }
    drop(second);
    let line = dev.kill("mover");
    await_problem(dev, "origin-unreachable");
    std::thread::scope(|scope| {
        scope.spawn(|| read(23));
        dev.restart("mover", &line);
    });
    assert!(is_filling(dev));
}
