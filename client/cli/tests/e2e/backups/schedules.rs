//! Schedules with start times, for all volumes, with retention by age, regular verification and expiry.

use std::time::Duration;

use cairn_testkit::wait::wait_until;
use serde_json::Value;

use super::{Shell, share_a_cluster};

/// The shortest interval and age of a schedule are a minute, and a check of the age follows within half a minute.
const SCHEDULE_BOUND: Duration = Duration::from_secs(200);

#[test]
fn a_schedule_for_all_volumes_runs_in_the_window_of_its_time_zone() {
    share_a_cluster(&[bad_schedules_are_refused, only_open_windows_run]);
}

#[test]
fn backups_expire_and_are_verified_as_their_schedule_says() {
    share_a_cluster(&[
        age_deletes_all_but_the_newest,
        the_backups_of_a_deleted_volume_expire,
        a_regular_verification_finds_damage,
    ]);
}

#[track_caller]
fn eventually(sh: &Shell, condition: impl Fn() -> bool) {
    let has_happened = wait_until(SCHEDULE_BOUND, condition);
    assert!(
        has_happened,
        "{}",
        sh.ok("cairn schedule list; cairn backup jobs --all; cairn backup list")
    );
}

/// Returns the text `field` of the items in `list` that belong to `volume`, or "" where it is absent.
fn fields(list: &Value, volume: &str, field: &str) -> Vec<String> {
    let own = list.as_array().unwrap().iter().filter(|it| it["volume"] == volume);
    own.map(|it| it[field].as_str().unwrap_or("").to_string()).collect()
}

fn backups(sh: &Shell, volume: &str, field: &str) -> Vec<String> {
    fields(&sh.json("backup list")["backups"], volume, field)
}

fn create_with_data(sh: &Shell, volume: &str) {
    sh.ok(&format!(
        "cairn volume create {volume} 8M; truncate -s 8M {volume}.raw; io {volume} 'write -P 1 0 64k'"
    ));
}

fn bad_schedules_are_refused(sh: &Shell) {
    for (options, message) in [
        ("--at 25:00 --keep 1", "HH:MM"),
        ("--at 02:00 --time-zone Europe/Atlantis --keep 1", "unknown time zone"),
        ("--at 02:00 --every 5h --keep 1", "a number of days"),
        ("--at 02:00 --window 2d --keep 1", "at most the interval"),
        ("--every 1m --keep-within 30d", "the limit is 200"),
    ] {
        let ran = sh.run(&format!("cairn schedule set bad --all {options}"));
        assert!(
            !ran.status.success() && ran.err.contains(message),
            "{options}: {}",
            ran.err
        );
    }
}

fn only_open_windows_run(sh: &Shell) {
    // India is 5:30 ahead of UTC all year. By a reading of UTC, its window is closed.
    sh.ok(
        "open=$(TZ=IST-5:30 date -d '-1 hour' +%H:%M); closed=$(date -u -d '-1 hour' +%H:%M)
           set='cairn schedule set --all --time-zone Asia/Kolkata --window 2h --keep-daily 7 --keep-monthly 3'
           $set closed-backups --at $closed --to local; $set closed-snapshots --at $closed
           $set open-backups --at $open --to local; $set open-snapshots --at $open
           cairn volume create later 8M",
    );
    // The leader takes a volume's due schedules in the order of their names, so the closed ones would have come first.
    for volume in ["demo", "later"] {
        let snapshots = || fields(&sh.json("snapshot list")["snapshots"], volume, "schedule");
        eventually(sh, || snapshots().contains(&"open-snapshots".into()));
        assert!(!snapshots().contains(&"closed-snapshots".into()));
        eventually(sh, || !backups(sh, volume, "schedule").is_empty());
        assert_eq!(backups(sh, volume, "schedule"), ["open-backups"]);
    }
    let weekly = sh.json("schedule set weekly --volume later --at 2:00 --on Saturday --keep-weekly 4");
    assert!(weekly["at"] == "02:00" && weekly["weekday"] == "sat", "{weekly}");
    let listed = sh.ok("cairn schedule list");
    for text in [
        "(all)",
        "Asia/Kolkata, within 2h",
        "7 daily, 3 monthly",
        "every 7d on sat at 02:00 UTC, within 4h",
    ] {
        assert!(listed.contains(text), "{listed}");
    }
}

fn age_deletes_all_but_the_newest(sh: &Shell) {
    for volume in ["idle", "aged"] {
        create_with_data(sh, volume);
        sh.ok(&format!(
            "cairn schedule set brief --volume {volume} --every 1m --keep-within 1m --to local"
        ));
        eventually(sh, || !backups(sh, volume, "name").is_empty());
    }
    let first = backups(sh, "aged", "name").remove(0);
    sh.ok("io aged 'write -P 2 0 8k'");
    eventually(sh, || !backups(sh, "aged", "name").contains(&first));
    sh.ok("cairn backup restore aged@latest aged2; same aged.raw aged2");

    let listed = sh.json("backup list idle");
    let expired_ms = listed["backups"][0]["taken_unix_ms"].as_u64().unwrap() + 60_000;
    eventually(sh, || {
        let jobs = sh.json("backup jobs --all");
        jobs["jobs"].as_array().unwrap().iter().any(|job| {
            let is_later = job["created_unix_ms"].as_u64().unwrap() > expired_ms;
            job["volume"] == "idle" && job["kind"] == "expire" && job["state"] == "done" && is_later
        })
    });
    sh.ok("cairn backup restore idle@latest idle2; same idle.raw idle2");
}

fn the_backups_of_a_deleted_volume_expire(sh: &Shell) {
    let volumes = ["unset", "cancelled", "trashed", "gone"];
    for volume in volumes {
        let expiry = if volume == "unset" { "" } else { "--expire-deleted 1m" };
        sh.ok(&format!(
            "cairn volume create {volume} 8M
             cairn schedule set yearly --volume {volume} --every 366d --keep 1 --to local {expiry}"
        ));
    }
    eventually(sh, || {
        let jobs = sh.json("backup jobs --all");
        volumes.iter().all(|it| fields(&jobs["jobs"], it, "state") == ["done"])
    });
    sh.ok("cairn backup create gone; cairn volume delete trashed -y
           for volume in unset cancelled; do cairn volume delete $volume --now -y; done
           cairn schedule cancel-expiry cancelled; cairn volume delete gone --now -y");
    sh.fails(
        "cairn schedule cancel-expiry unset",
        3,
        "no backups of a deleted volume",
    );
    let pending = || sh.json("schedule list")["expiries"].clone();
    assert_eq!(pending().as_array().unwrap().len(), 1);
    assert_eq!(backups(sh, "gone", "schedule"), ["yearly", ""]);
    eventually(sh, || pending().as_array().unwrap().is_empty());
    assert_eq!(backups(sh, "gone", "schedule"), [""], "the manual backup stays");
    for volume in ["unset", "cancelled", "trashed"] {
        assert_eq!(backups(sh, volume, "schedule"), ["yearly"], "{volume}");
    }
    assert!(sh.ok("cairn events").contains("(expire "));
}

fn a_regular_verification_finds_damage(sh: &Shell) {
    create_with_data(sh, "rotten");
    sh.ok("cairn schedule set yearly --volume rotten --every 366d --keep 2 --verify-every 1m --to local");
    eventually(sh, || !backups(sh, "rotten", "series").is_empty());
    let series = backups(sh, "rotten", "series").remove(0);
    sh.ok(&format!(
        "for pack in backups/{series}/data/*/*.pack; do printf rot | dd of=$pack conv=notrunc; done"
    ));
    eventually(sh, || {
        let status = sh.run("cairn status").out;
        status.contains("backup-damaged") && status.contains("rotten")
    });
}

#[test]
fn a_lower_retention_says_what_it_deletes_and_asks() {
    share_a_cluster(&[lower_retention_asks]);
}

fn lower_retention_asks(sh: &Shell) {
    create_with_data(sh, "asked");
    let snapshots = "cairn schedule set snaps --volume asked --every 366d";
    let saved = "cairn schedule set saved --label tier=asked --every 366d --to local";
    sh.ok(&format!(
        "cairn volume set asked --label tier=asked; {snapshots} --keep 9; {saved} --keep 9"
    ));
    let snapshot = || {
        let all = fields(&sh.json("snapshot list asked")["snapshots"], "asked", "name");
        all.into_iter().find(|name| name.starts_with("auto-"))
    };
    eventually(sh, || {
        let jobs = sh.json("backup jobs --all");
        snapshot().is_some() && fields(&jobs["jobs"], "asked", "state") == ["done"]
    });
    let backup = backups(sh, "asked", "name").remove(0);
    let before = sh.json("schedule list");
    sh.fails(&format!("{snapshots} --keep-within 1m"), 6, &snapshot().unwrap());
    sh.fails(&format!("{saved} --keep 1"), 6, &backup);
    sh.fails(&format!("{saved} --keep 0"), 2, "keep 1 to");
    assert_eq!(sh.json("schedule list"), before);

    sh.ok(&format!(
        "{snapshots} --keep 10; {saved} --keep 1 --yes; cairn volume set asked --remove-label tier --yes"
    ));
    sh.fails("cairn volume set asked --label tier=asked", 6, &backup);
    sh.ok("cairn volume set asked --label tier=asked --yes");
    sh.fails("cairn backup delete asked@lost", 6, "whose catalogs were lost");
    sh.ok("cairn backup delete asked@lost --yes");
    assert_eq!(backups(sh, "asked", "name"), [backup]);
}
