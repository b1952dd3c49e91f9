//! A volume that replaces another one: its settings, the ownership of its series, and the restore of a whole store.

use std::fs;
use std::process::Command;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::run;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use super::{MIB, Model};
use crate::identity::guest_serial;
use crate::support::cluster::{WHOLE_BOUND, ends, json, says};
use crate::support::runbook::Runbook;
use crate::support::{cairn, start_with};

fn start() -> Dev {
    start_with(DevOptions::new(cairn()).volumes(&["demo:1M"]).args(&["--metas", "1"]))
}

/// Starts a second cluster that has the store of `first` under the name `shared`.
fn start_beside(first: &Dev) -> Dev {
    let mut second = start();
    let kek = "keys/backup.kek";
    fs::copy(first.path().join(kek), second.path().join(kek)).unwrap();
    let store = first.path().join("backups");
    second.add_store(
        "shared",
        &format!("\n[stores.shared]\nurl = 'file://{}'\n", store.display()),
    );
    second
}

fn run_all(dev: &Dev, lines: &[&str]) {
    for line in lines {
        ends(dev, 0, line);
    }
}

fn create(dev: &Dev, name: &str) -> Model {
    ends(dev, 0, &format!("volume create {name} 1M"));
    let mut model = Model::new(&dev.socket(), name, MIB);
    model.write(0, 8192);
    model
}

#[track_caller]
fn assert_restored(dev: &Dev, volume: &str, model: &Model) {
    let socket = dev.socket();
    Model {
        socket,
        ..model.clone()
    }
    .assert_is(volume);
}

/// Returns the settings of `volume` that its replacement must have.
fn settings(dev: &Dev, volume: &str) -> Value {
    let mut shown = json(dev, &["volume", "show", volume]);
    for schedule in shown["schedules"].as_array_mut().unwrap() {
        schedule["volume"] = Value::Null;
    }
    let keys = ["labels", "description", "own_limits", "schedules", "tcp_takeover"];
    Value::Object(keys.iter().map(|key| (key.to_string(), shown[key].clone())).collect())
}

fn backups(dev: &Dev, store: &str, volume: &str) -> Vec<Value> {
    let listed = json(dev, &["backup", "list", volume, "--store", store]);
    listed["backups"].as_array().unwrap().clone()
}

/// Waits until `volume` has `count` backups in `store`, and all jobs have ended.
#[track_caller]
fn await_backups(dev: &Dev, store: &str, volume: &str, count: usize) {
    let is_idle = || json(dev, &["backup", "jobs"])["jobs"].as_array().unwrap().is_empty();
    let is_done = || backups(dev, store, volume).len() == count && is_idle();
    assert!(
        wait_until(WHOLE_BOUND, is_done),
        "{}",
        ends(dev, 0, "backup jobs --all")
    );
}

#[test]
fn copy_or_restore_that_replaces_a_volume_keeps_its_settings() {
    let dev = &start();
    let model = create(dev, "v");
    ends(dev, 0, "backup create v");
    let first = format!("v@{}", backups(dev, "local", "v")[0]["name"].as_str().unwrap());
    run_all(
        dev,
        &[
            "volume set v --label tier=gold --description database",
            "volume set v --tcp-takeover",
            "volume limit v --iops 3000 --weight 200",
            "schedule set nightly --volume v --every 1d --keep 7 --to local",
        ],
    );
    await_backups(dev, "local", "v", 2);
    let original = settings(dev, "v");
    assert!(
        original["own_limits"]["iops"] == 3000 && original["tcp_takeover"] == true,
        "{original}"
    );

    run_all(dev, &["volume copy v copied", "volume copy v encrypted --encrypt"]);
    for copy in ["copied", "encrypted"] {
        assert_eq!(settings(dev, copy), original, "{copy}");
    }
    ends(dev, 0, "volume copy v bare --no-settings");
    says(dev, 0, "backup restore v@latest trial", "--settings");
    for plain in ["bare", "trial"] {
        assert_eq!(settings(dev, plain), settings(dev, "demo"), "{plain}");
    }

    // The first backup is older than the settings.
    ends(dev, 0, "volume delete v --force --yes");
    ends(dev, 0, &format!("backup restore {first} v --take-over"));
    assert_eq!(settings(dev, "v"), original);
    assert_restored(dev, "v", &model);
    await_backups(dev, "local", "v", 3);

    run_all(dev, &["volume delete v --force --yes", "backup restore v@latest v"]);
    assert_eq!(settings(dev, "v"), original);
}

#[test]
fn volume_that_lost_its_backup_schedule_is_reported() {
    let dev = &start();
    let runbook = Runbook::of(dev);
    let has_problem = || ends(dev, 0, "status").contains("backup-unscheduled");
    create(dev, "v");
    run_all(
        dev,
        &[
            "volume set v --label tier=gold",
            "schedule set gold --label tier=gold --every 1d --keep 7 --to local",
        ],
    );
    await_backups(dev, "local", "v", 1);
    assert!(!has_problem());
    run_all(dev, &["schedule remove gold", "backup create v"]);
    assert!(wait_until(WHOLE_BOUND, has_problem));

    // The replacement has the label, but no schedule selects it.
    ends(dev, 0, "volume delete v --force --yes");
    assert!(wait_until(WHOLE_BOUND, || !has_problem()));
    ends(dev, 0, "backup restore v@latest v --take-over");
    runbook.sees("backup-unscheduled").with("VOLUME", "v").follow(|| ());
}

#[test]
fn backup_series_takeover_by_another_cluster_needs_confirmation_and_can_be_undone() {
    let production = &start();
    let mut model = create(production, "v");
    ends(
        production,
        0,
        "schedule set nightly --volume v --every 1d --keep 1 --to local",
    );
    await_backups(production, "local", "v", 1);
    says(production, 6, "backup restore v@latest w --take-over", "still exists");

    let drill = &start_beside(production);
    let take_over = "backup restore v@latest drill --store shared --take-over";
    says(drill, 6, take_over, "another cluster");
    says(drill, 0, "backup list --store shared", "cluster dev (");
    ends(drill, 0, &format!("{take_over} --yes"));
    // The drill's schedule keeps one backup, but must not drop that of production.
    await_backups(drill, "shared", "drill", 2);
    let mut scribbled = Model {
        socket: drill.socket(),
        ..model.named("drill")
    };
    scribbled.write(0, 4096);
    ends(drill, 0, "backup create drill --to shared");

    ends(production, 0, "backup restore v@latest old");
    assert_restored(production, "old", &model);
    says(production, 6, "backup delete v --all --yes", "has taken over");
    run_all(drill, &["volume rename drill v --force", "backup create v --to shared"]);
    says(production, 2, "backup restore v@latest wrong", "from another cluster");

    model.write(4096, 4096);
    says(production, 6, "backup create v", "cairn backup create v --take-back");
    run_all(
        production,
        &[
            "backup create v --take-back",
            "backup create v",
            "backup restore v@latest new",
        ],
    );
    assert_restored(production, "new", &model);
    says(drill, 6, "backup create v --to shared", "taken over");
}

#[test]
fn one_command_restores_all_volumes_of_a_lost_cluster() {
    let lost = start();
    ends(&lost, 0, "tenant create shop");
    create(&lost, "db");
    run_all(&lost, &["backup create db", "volume delete db --force --yes"]);
    let mut db = create(&lost, "db");
    db.write(8192, 4096);
    let web = create(&lost, "shop/web");
    run_all(
        &lost,
        &[
            "volume set db --label tier=gold",
            "volume limit db --iops 3000",
            "schedule set gold --label tier=gold --every 1d --keep 7 --to local",
            "schedule set own --volume shop/web --every 1d --keep 3 --to local",
            "schedule set metadata --volume _metadata --every 1d --keep 3 --to local",
        ],
    );
    for (volume, count) in [("db", 2), ("shop/web", 1), ("_metadata", 1)] {
        await_backups(&lost, "local", volume, count);
    }
    let original = settings(&lost, "db");
    let serial = guest_serial(&lost, "db");
    let dev = &start_beside(&lost);
    let _kept = lost.kill_all();

    let all = "backup restore --all --store shared --take-over";
    says(dev, 6, all, "Restore 2 volumes");
    let without_tenant = run(&mut restore_all(dev, all));
    assert!(
        !without_tenant.status.success() && without_tenant.err.contains("shop"),
        "{without_tenant:?}"
    );
    assert_eq!(settings(dev, "db"), original);
    assert_restored(dev, "db", &db);

    ends(dev, 0, "tenant create shop");
    run(&mut restore_all(dev, all)).expect_success();
    assert_restored(dev, "shop/web", &web);
    let listed = json(dev, &["schedule", "list"]);
    let schedules = listed["schedules"].as_array().unwrap();
    assert_eq!(
        Vec::from_iter(schedules.iter().map(|it| &it["name"])),
        ["gold", "metadata", "own"]
    );
    assert!(schedules.iter().all(|it| it["store"] == "shared"), "{listed}");
    await_backups(dev, "shared", "db", 3);
    await_backups(dev, "shared", "shop/web", 2);
    assert_eq!(guest_serial(dev, "db"), serial);
}

fn restore_all(dev: &Dev, line: &str) -> Command {
    dev.cairn(&Vec::from_iter(line.split(' ').chain(["--yes"])))
}

#[test]
fn one_command_deletes_all_backups_of_a_volume() {
    let dev = &start();
    let model = create(dev, "v");
    run_all(dev, &["backup create v demo", "backup create v"]);
    says(dev, 2, "backup delete v --yes", "--all");
    says(dev, 2, "backup delete v@latest --all --yes", "--all");
    says(dev, 6, "backup delete v --all", "ALL backups of `v` (2)");
    says(dev, 0, "backup delete v --all --yes", "deleted all backups of v");
    assert_eq!(["v", "demo"].map(|it| backups(dev, "local", it).len()), [0, 1]);
    run_all(dev, &["backup create v", "backup restore v@latest again"]);
    assert_restored(dev, "again", &model);
}

#[test]
fn restore_under_the_old_name_in_another_cluster_keeps_the_serial() {
    let first = &start();
    create(first, "db");
    ends(first, 0, "backup create db");
    let second = &start_beside(first);
    ends(second, 0, "backup restore db@latest db --store shared");
    assert_eq!(guest_serial(second, "db"), guest_serial(first, "db"));
}

/// ID6
#[test]
fn backup_of_a_renamed_volume_is_not_taken_for_that_of_its_successor() {
    let dev = &start();
    let [old, new] = ["db", "v"].map(|name| create(dev, name));
    ends(dev, 0, "backup create db v");
    let [of_old, of_new] =
        ["db", "v"].map(|name| backups(dev, "local", name)[0]["series"].as_str().unwrap().to_string());
    run_all(dev, &["volume rename db db-old --force", "volume rename v db --force"]);
    says(dev, 2, "backup restore db@latest r", "now called `db-old`");
    says(dev, 2, "backup restore db@latest r", &of_new);
    says(dev, 2, "backup delete db --all --yes", &of_old);
    says(dev, 0, &format!("backup list --series {of_new}"), "v@");
    ends(dev, 0, &format!("backup restore db@latest r --series {of_old}"));
    assert_restored(dev, "r", &old);
    ends(dev, 0, "backup restore v@latest s");
    assert_restored(dev, "s", &new);
}

/// ID1
#[test]
fn take_over_finds_its_backup_although_the_renamed_volume_was_backed_up_since_the_question() {
    let dev = &start();
    let old = create(dev, "db");
    run_all(dev, &["backup create db", "volume rename db db-old --force"]);
    let take_over = "backup restore db@latest db --take-over";
    says(dev, 6, take_over, "confirmation required");
    old.named("db-old").write(0, 4096);
    ends(dev, 0, "backup create db-old");
    ends(dev, 0, &format!("{take_over} --yes"));
    assert_restored(dev, "db", &old);

    // The name passes to a volume with a series of its own, and then means that one.
    run_all(dev, &["volume rename db first --force", "backup create first"]);
    let new = create(dev, "db");
    run_all(dev, &["backup create db", "backup restore db@latest r"]);
    assert_restored(dev, "r", &new);
}
