//! Bad input gets its exit code and the next step, and changes nothing.

use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;

use super::{BLOCK, filled, last_point, show, sites, sync_and_compare};
use crate::recover::ask;
use crate::support::cluster::says;
use crate::support::model::MIB;
use crate::support::runbook::Runbook;

/// Checks the exit code and a part of the message of each command, and reports all that differ.
#[track_caller]
fn assert_refusals(cases: &[(&Dev, &str, i32, &str)]) {
    let mut wrong = String::new();
    for (dev, line, code, text) in cases {
        let ran = run(dev.cairn(&[]).args(line.split(' ')).current_dir(dev.path()));
        if ran.status.code() != Some(*code) || !ran.err.contains(text) {
            wrong += &format!("{line}: expected {code} and `{text}`: {ran:?}\n");
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

#[test]
fn bad_input_is_refused_and_the_mirror_continues() {
    let (a, b, link) = &sites(1);
    let mut db = filled(a, "db", 2 * MIB);
    ask(a, "mirror create shop db --peer b --every 1d");
    ask(a, "mirror create clash local --peer b --every 1d");
    says(b, 6, "mirror follow shop --peer a --max-size 1M", "--max-size");
    ask(b, "mirror follow shop --peer a --max-size 3M");
    let point = last_point(b, "db");
    assert_refusals(&[
        (a, "mirror create shop db --peer b", 4, "already exists"),
        (a, "mirror create other db --peer b", 2, "is in mirror `shop`"),
        (a, "mirror create other missing --peer b", 3, "missing"),
        (a, "mirror create other --label no=volume --peer b", 2, "no volumes"),
        (a, "mirror set shop --every 1s", 2, "1m"),
        (a, "mirror sync shop", 2, "follower"),
        (a, "mirror demote shop --yes", 6, "primary"),
        (a, "mirror delete shop", 6, "--yes"),
        (a, "mirror show missing", 3, "cairn mirror list"),
        (b, "mirror follow missing --peer a", 3, "missing"),
        (b, "mirror follow clash --peer nowhere", 6, "cairn mirror pair"),
        (b, "mirror follow clash --peer a", 4, "--prefix"),
        (b, "mirror add shop local", 6, "not the primary"),
        (b, "mirror promote shop --force", 6, "--yes"),
        (b, "attach db", 6, "cairn mirror test"),
        (b, "snapshot create db@mine", 6, "cairn mirror test"),
        (
            b,
            &format!("snapshot rollback {point} --yes --force"),
            6,
            "cairn mirror promote",
        ),
        (b, &format!("snapshot delete {point} --yes"), 6, "mirror"),
        (b, "volume resize db 3M", 6, "follows mirror"),
        (b, "volume export db -o db.raw", 6, "follows mirror"),
        (b, "volume copy db copy", 6, "follows mirror"),
        (b, "volume delete db --now --yes", 6, "follows mirror"),
        (b, "volume delete db --yes --force", 6, "follows mirror"),
    ]);
    let error = Connection::open(&b.socket(), "db").err().unwrap().to_string();
    assert!(error.contains("cairn mirror test"), "{error}");

    link.cut();
    assert_refusals(&[
        (b, "mirror promote shop", 5, "--force"),
        (b, "mirror promote shop", 5, "last point"),
    ]);
    link.heal();
    ask(a, "volume resize db 4M");
    db.bytes.resize(4 * MIB, 0);
    says(b, 6, "mirror sync shop", "--max-size");
    assert_eq!(last_point(b, "db"), point);
    ask(b, "mirror set shop --max-size 4M");
    sync_and_compare(b, &db);
    assert_eq!(show(a)["role"], "primary", "a refused switchover is not resumed (MR12)");

    db.write(0, BLOCK);
    ask(a, "mirror demote shop --force --yes");
    Runbook::of(a).sees("mirror-no-primary").follow(|| ());
    db.assert_is("db");
    sync_and_compare(b, &db);
}
