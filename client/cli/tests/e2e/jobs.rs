//! What the cluster does for backups in stores: commands, bad input, tenants, schedules and problems.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::tools::available;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::runbook::with_clock;
use crate::support::cluster::{WHOLE_BOUND, ends, json, says, wait_healthy};
use crate::support::runbook::Runbook;
use crate::support::{cairn, start_with};
use crate::tenants::{by, run_all, start};

const MIB: u32 = 1 << 20;

fn write(dev: &Dev, volume: &str, byte: u8, mib: u64) {
    let mut disk = Connection::open(&dev.socket(), volume).unwrap();
    (0..mib).for_each(|at| disk.write(at << 20, &vec![byte; MIB as usize]));
}

#[track_caller]
fn assert_has(dev: &Dev, volume: &str, byte: u8) {
    let data = Connection::open(&dev.socket(), volume).unwrap().read(0, MIB);
    assert!(data == vec![byte; MIB as usize], "{volume} begins with {}", data[0]);
}

fn backups(dev: &Dev, volume: &str) -> Vec<Value> {
    json(dev, &["backup", "list", volume])["backups"]
        .as_array()
        .unwrap()
        .clone()
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap()
}

fn replace(target: &Path, source: &Path) {
    run(Command::new("rm").arg("-rf").arg(target)).expect_success();
    run(Command::new("cp").arg("-a").args([source, target])).expect_success();
}

fn packs(dir: &Path) -> Vec<PathBuf> {
    let found = run(Command::new("find").arg(dir).args(["-name", "*.pack"])).expect_success();
    found.out.lines().map(PathBuf::from).collect()
}

#[test]
fn tenants_access_only_their_own_backups_even_from_a_new_cluster() {
    let old = start();
    for (volume, byte) in [("alpha/db", 1), ("alpha/log", 2), ("beta/db", 3)] {
        ends(&old, 0, &format!("volume create {volume} 2M"));
        write(&old, volume, byte, 1);
    }
    write(&old, "demo", 4, 32);
    ends(&old, 0, &by(&old, "alpha", "backup create alpha/db alpha/log"));
    says(
        &old,
        3,
        &by(&old, "beta", "backup create alpha/db"),
        "volume `alpha/db` not found",
    );
    says(&old, 10, &by(&old, "beta", "backup create _metadata"), "operator");
    run_all(&old, &["backup create beta/db demo", "backup create _metadata"]);
    let [db, log] = ["alpha/db", "alpha/log"].map(|volume| backups(&old, volume).remove(0));
    for key in ["name", "consistency_group_id"] {
        assert_eq!(text(&db, key), text(&log, key));
    }
    for list in ["backup list", "backup jobs --all", "events --all"] {
        let seen = ends(&old, 0, &by(&old, "beta", list));
        assert!(
            seen.contains("beta/db@") && !seen.contains("alpha") && !seen.contains("_metadata"),
            "{seen}"
        );
    }

    let old = old.kill_all();
    let mut new = start();
    let mover = new.kill("mover");
    for kept in ["backups", "keys/backup.kek"] {
        replace(&new.path().join(kept), &old.path().join(kept));
    }
    new.restart("mover", &mover);
    let beta = |code, line: &str, words: &str| says(&new, code, &by(&new, "beta", line), words);
    beta(
        3,
        "backup restore alpha/db@latest beta/stolen",
        "backup alpha/db@latest not found",
    );
    beta(
        3,
        &format!("backup verify --series {}", text(&db, "series")),
        "backup not found",
    );
    beta(10, "backup verify", "tenants");
    beta(10, "backup restore beta/db@latest alpha/planted", "tenants");
    beta(0, "backup restore beta/db@latest db --take-over --yes", "to beta/db");
    beta(4, "backup restore beta/db@latest db", "--in-place");
    beta(0, "backup create beta/db", "created backup");
    let both = backups(&new, "beta/db");
    assert_eq!(text(&both[0], "series"), text(&both[1], "series"));
    assert_has(&new, "beta/db", 3);

    // The new cluster has a `demo` of its own, which leaves no room for the old one.
    let series = text(&backups(&new, "demo")[0], "series").to_string();
    ends(&new, 0, "backup create demo");
    says(
        &new,
        2,
        "backup restore demo@latest x",
        &format!("--series {series}   20"),
    );
    write(&new, "demo", 5, 32);
    let room = || json(&new, &["status"])["pools"][0]["writable_bytes"].as_u64().unwrap();
    assert!(wait_until(WHOLE_BOUND, || room() < 32 << 20));
    ends(&new, 0, "profile create raw --compression off");
    says(
        &new,
        6,
        &format!("backup restore demo@latest x --series {series} --profile raw"),
        "has free space for only",
    );
    assert!(!ends(&new, 0, "events --all --limit 1000").contains("x.restoring"));
}

#[test]
fn runbook_resolves_damaged_failing_and_late_backups_and_missing_mover() {
    if !available(&[("faketime", "faketime")]) {
        return;
    }
    let mut dev = start_with(DevOptions::new(cairn()).volumes(&["demo:8M"]).args(&["--metas", "1"]));
    let set_clock = with_clock(&mut dev, "meta-1");
    wait_healthy(&dev);
    let runbook = Runbook::of(&dev);
    let store = dev.path().join("backups");
    let aside = dev.path().join("aside");
    write(&dev, "demo", 1, 1);
    says(
        &dev,
        6,
        "schedule set hourly --volume demo --every 1h --keep 2 --to lokal",
        "choose one of these stores: local",
    );
    ends(
        &dev,
        0,
        "schedule set hourly --volume demo --every 1h --keep 2 --to local",
    );
    says(
        &dev,
        6,
        "schedule set hourly --volume demo --every 1h --keep 3",
        "--to local",
    );
    assert!(wait_until(WHOLE_BOUND, || ends(&dev, 0, "backup jobs --all").contains("done")));
    let age = r#"cairn_backup_age_seconds{volume="demo",store="local"}"#;
    assert!(wait_until(WHOLE_BOUND, || dev.metrics("meta-1").unwrap().contains(age)));

    fs::write(&packs(&store)[0], "rubbish").unwrap();
    let first = format!("demo@{}", text(&backups(&dev, "demo")[0], "name"));
    says(&dev, 9, "backup verify", ".pack");
    says(&dev, 9, &format!("backup restore {first} copy"), "--skip-damaged");
    says(
        &dev,
        0,
        &format!("backup restore {first} copy --skip-damaged"),
        "1 MiB of unreadable data was replaced with ZEROES",
    );
    runbook
        .sees("backup-damaged")
        .with("VOLUME", "demo")
        .with("BACKUP", &first)
        .follow(|| ());

    fs::rename(&store, &aside).unwrap();
    says(&dev, 6, "backup list", "store-missing");
    says(&dev, 6, "backup create demo", "store-missing");
    let failing = runbook.sees("backup-failing").with("VOLUME", "demo");
    failing.follow(|| replace(&store, &aside));
    replace(&store, &aside);
    for line in ["backup create demo", "backup restore demo@latest x"] {
        says(&dev, 6, line, "store-behind");
    }
    run_all(
        &dev,
        &[
            "backup restore demo@latest past --as-of 0s",
            "backup create demo --full",
        ],
    );
    assert_has(&dev, "past", 1);

    ends(&dev, 0, "backup verify demo --against-volume");
    cairn_testkit::process::signal(dev.pid("mover"), rustix::process::Signal::TERM);
    let no_mover = runbook.sees("no-mover").on("mover");
    says(&dev, 6, "backup create demo", "cairn serve mover");
    write(&dev, "demo", 2, 1);
    set_clock("+3h");
    let late = runbook.sees("backup-late").with("VOLUME", "demo");
    late.follow(|| no_mover.follow(|| ()));
    ends(&dev, 0, "backup restore demo@latest last");
    assert_has(&dev, "last", 2);
}
