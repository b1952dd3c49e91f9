//! An operator protects and restores volumes in the console.

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{PROGRAM_BOUND, run};
use cairn_testkit::wait::wait_until;
use serde_json::{Value, json};

use super::browser::Browser;
use super::stories::act;
use super::{Server, Session, set_up, word_after};
use crate::support::cluster::{ends, json};
use crate::support::{cairn, start_with};

fn start() -> Dev {
    start_with(DevOptions::new(cairn()).volumes(&["demo:8M"]).args(&["--metas", "1"]))
}

fn sign_in(dev: &mut Dev) -> Browser {
    let browser = Browser::start(true);
    browser.open(&word_after("the web console is at ", || dev.output()));
    browser
}

fn write(dev: &Dev, volume: &str, byte: u8) {
    Connection::open(&dev.socket(), volume).unwrap().write(0, &[byte; 4096]);
}

#[track_caller]
fn assert_restored(dev: &Dev, volume: &str, byte: u8) {
    let job = json(dev, &["backup", "jobs", "--all"])["jobs"][0].take();
    assert_eq!(job["kind"], "restore");
    ends(dev, 0, &format!("backup jobs --wait {}", job["id"]));
    assert!(Connection::open(&dev.socket(), volume).unwrap().read(0, 4096) == [byte; 4096]);
}

fn back_up(dev: &Dev, volume: &str) -> String {
    let made = json(dev, &["backup", "create", volume]);
    made["jobs"][0]["backup"].as_str().unwrap().to_string()
}

#[test]
fn an_operator_finds_volumes_without_a_backup_and_restores_backups() {
    if !set_up() {
        return;
    }
    let mut dev = start();
    let browser = &sign_in(&mut dev);
    let dev = &dev;
    for (volume, label) in [("db", "tier=gold"), ("scratch", "cairn/backup=none")] {
        ends(dev, 0, &format!("volume create {volume} 8M"));
        ends(dev, 0, &format!("volume set {volume} --label {label}"));
    }
    browser.click("Backups");
    browser.sees("#missing", "2 volumes without a backup");
    write(dev, "db", 1);
    let first = back_up(dev, "db");
    write(dev, "db", 2);
    let second = back_up(dev, "db");
    browser.sees("#missing", "1 volume without a backup");
    browser.screenshots("backups-missing");
    browser.click("Without backup");
    browser.sees(".switch [aria-current]", "Without backup");
    let rows = browser.text("tbody");
    assert!(
        rows.contains("demo") && !rows.contains("db") && !rows.contains("scratch"),
        "{rows}"
    );

    browser.click("Backups");
    browser.click_in_row("db", "List backups");
    browser.sees("tbody", &second);
    browser.screenshots("series");
    assert_eq!(browser.eval("'live' in document.body.dataset"), false);
    browser.click_in_row(&first, "Restore");
    browser.screenshots("restore");
    browser.submit(&[("name", "old")]);
    browser.sees(".banners", &format!("Done: cairn backup restore db@{first} old"));
    assert_restored(dev, "old", 1);

    // The page is about to show the new volume, which would move the link between the browser's aim and its click.
    browser.click("Backups");
    browser.click_in_row("db", "List backups");
    browser.click_in_row(&first, "Overwrite volume");
    browser.screenshots("overwrite");
    browser.submit(&[("confirm", "db")]);
    browser.sees(".banners", "--in-place");
    assert_restored(dev, "db", 1);

    // The backups of a deleted volume are found in their store.
    ends(dev, 0, "volume delete db --now --yes --force");
    browser.click("local");
    browser.sees("tbody", "db");
    browser.screenshots("store");
    browser.click_in_row("db", "Restore");
    browser.toggle("take-over");
    browser.sees("#command", "--take-over");
    browser.submit(&[("name", "db")]);
    browser.sees(".banners", &format!("Done: cairn backup restore db@{second} db"));
    assert_restored(dev, "db", 2);
    assert_eq!(json(dev, &["volume", "show", "db"])["labels"]["tier"], "gold");
}

fn schedules(dev: &Dev) -> Value {
    json(dev, &["schedule", "list"])["schedules"].take()
}

#[test]
fn an_edit_that_lowers_a_retention_shows_the_loss_and_needs_consent() {
    if !set_up() {
        return;
    }
    let mut dev = start();
    let browser = &sign_in(&mut dev);
    let dev = &dev;
    ends(dev, 0, "schedule set yearly --volume demo --every 366d --keep 3");
    let has_snapshot = || ends(dev, 0, "snapshot list demo").contains("auto-");
    assert!(wait_until(PROGRAM_BOUND, has_snapshot));
    browser.click("Schedules");
    browser.click_in_row("yearly", "Edit");
    browser.clear("keep");
    browser.submit(&[("keep", "1")]);
    browser.sees("#refusal", "deletes 1 of the 1 snapshots");
    assert_eq!(schedules(dev)[0]["keep"], 3);
    browser.toggle("yes");
    browser.submit(&[]);
    browser.sees(".banners", "Done: cairn schedule set yearly");
    assert_eq!(schedules(dev)[0]["keep"], 1);
}

#[test]
fn an_edit_of_a_schedule_changes_only_what_the_operator_has_changed() {
    if !set_up() {
        return;
    }
    let mut dev = start();
    let browser = &sign_in(&mut dev);
    let dev = &dev;
    for options in [
        "weekly --label tier=gold --at 02:30 --on sat --window 90m --time-zone Europe/Berlin --keep 3 \
         --keep-within 36h --keep-daily 7 --keep-weekly 4 --keep-monthly 12 --verify-every 30d --expire-deleted 90d \
         --group-by label:vm --freeze --to local",
        "locked --volume demo --every 90m --keep 3 --lock 1h",
        "catalog --volume _metadata --every 1h --keep 3 --to local",
    ] {
        ends(dev, 0, &format!("schedule set {options}"));
    }
    let mut expected = schedules(dev);
    browser.click("Schedules");
    for schedule in expected.as_array_mut().unwrap() {
        let name = schedule["name"].as_str().unwrap().to_string();
        browser.click_in_row(&name, "Edit");
        browser.clear("keep");
        if name == "weekly" {
            browser.screenshots("schedule-form");
        }
        browser.submit(&[("keep", "5")]);
        browser.sees(".banners", &format!("Done: cairn schedule set {name}"));
        schedule["keep"] = json!(5);
    }
    assert_eq!(schedules(dev), expected);

    browser.click("Set schedule");
    browser.toggle("all");
    browser.submit(&[
        ("schedule", "nightly"),
        ("store", "local"),
        ("at", "25:00"),
        ("keep-daily", "7"),
    ]);
    browser.sees("#refusal", "HH:MM");
    browser.clear("at");
    browser.submit(&[("at", "02:00")]);
    browser.sees("tbody", "All volumes");
    browser.screenshots("schedules");
    browser.click("demo");
    browser.sees("main", "snapshots every 90m");
    browser.screenshots("volume-schedules");
    browser.click("Schedules");
    for name in ["weekly", "locked", "catalog"] {
        browser.click_in_row(name, "Remove");
        browser.submit(&[]);
        browser.sees(".banners", &format!("Done: cairn schedule remove {name}"));
    }
    act(browser, "Remove", &[], "schedule remove nightly");
    assert_eq!(schedules(dev), json!([]));
}

#[test]
fn a_tenant_sees_and_restores_only_its_own_backups() {
    if !set_up() {
        return;
    }
    let dev = &start();
    let file = dev.path().join("team").display().to_string();
    ends(dev, 0, "tenant create alpha");
    ends(dev, 0, "volume create alpha/db 1M");
    ends(
        dev,
        0,
        &format!("access create team --role provisioner --tenant alpha --out {file}"),
    );
    ends(dev, 0, "backup create demo alpha/db");
    ends(dev, 0, "schedule set secret --volume demo --every 1d --keep 1");
    let listed = json(dev, &["backup", "list", "demo"]);
    let other = listed["backups"][0]["series"].as_str().unwrap();
    let console = Server::start(&mut dev.cairn(&["console", "--credential", &file]));
    let session = Session::open(&console.word_after("Open "));
    let own = "what=set-volume-schedule&on=alpha/db&schedule=own&every=1d&keep=2&store=local";
    assert_eq!(session.post("do", own).0, 303);
    for (page, text) in [
        ("backups", "alpha/db"),
        ("store?name=local", "alpha/db"),
        ("schedules", "alpha/db"),
        (&format!("series?store=local&id={other}"), "No backups found"),
    ] {
        let response = session.sees(page, text);
        assert!(
            !response.contains("demo") && !response.contains("what=set-schedule"),
            "{response}"
        );
    }
    let stolen = format!("what=restore-backup&on=demo@latest&name=alpha/stolen&store=local&series={other}");
    assert_eq!(session.post("do", &stolen).0, 400);
    assert_eq!(
        session.post("do", "what=restore-backup&on=alpha/db@latest&name=copy").0,
        303
    );
    let exists = || run(&mut dev.cairn(&["volume", "show", "alpha/copy"])).status.success();
    assert!(wait_until(PROGRAM_BOUND, exists));
    ends(dev, 3, "volume show alpha/stolen");
}
