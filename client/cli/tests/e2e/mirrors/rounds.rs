//! The schedule of rounds, their cursor, and what the operator sees of them.

use super::{BLOCK, assert_point, await_mirror, filled, show, sites, snapshot_names, start_mirror, sync_and_compare};
use crate::recover::ask;
use crate::support::cluster::{events, metric, says, wait_healthy};
use crate::support::model::MIB;
use crate::support::runbook::Runbook;

#[test]
fn rounds_follow_the_interval_and_their_failure_is_reported() {
    let (a, b, link) = sites(1);
    let mut db = filled(&a, "db", MIB);
    ask(&a, "mirror create shop db --peer b --every 1m");
    let first = ask(&b, "mirror follow shop --peer a")["last_point"]["id"].take();
    db.write(0, BLOCK);
    await_mirror(&b, |it| it["last_point"].is_object() && it["last_point"]["id"] != first);
    assert_point(&b, &db);

    link.cut();
    db.write(0, BLOCK);
    let failing = Runbook::of(&b).sees("mirror-failing");
    assert!(
        failing.problem["message"]
            .as_str()
            .unwrap()
            .contains("can't reach peer `a`"),
        "{}",
        failing.problem
    );
    let late = Runbook::of(&b).sees("mirror-late");
    assert_eq!(Runbook::of(&a).sees("mirror-late").subject(), "shop");
    assert!(metric(&b, "meta-1", "cairn_mirror_lag_seconds") > 60.0);
    late.follow(|| failing.follow(|| link.heal()));
    assert_point(&b, &db);
    wait_healthy(&a);
    wait_healthy(&b);
}

#[test]
fn sync_rounds_log_no_events_and_delete_old_snapshots() {
    let (a, b, _link) = sites(1);
    let mut db = filled(&a, "db", MIB);
    ask(&a, "volume create idle 1M");
    let mut guest = db.connect();
    guest.write(0, &[0; BLOCK]);
    start_mirror(&a, &b, "db idle");
    let before = [&a, &b].map(events);
    for round in 1..=4 {
        db.bytes[..BLOCK].fill(round);
        guest.write(0, &db.bytes[..BLOCK]);
        ask(&b, "mirror sync shop");
    }
    let point = show(&b)["last_point"]["id"].take();
    await_mirror(&a, |it| it["last_point"]["id"] == point);
    assert_eq!([&a, &b].map(events), before);
    assert_point(&b, &db);
    assert_eq!([&a, &b].map(|dev| snapshot_names(dev, "db").len()), [1, 2]);
}

/// MR2
#[test]
fn interrupted_sync_round_resumes_from_the_same_recovery_point() {
    let (a, b, link) = sites(1);
    let mut db = filled(&a, "db", 48 * MIB);
    let point = db.clone();
    ask(&a, "mirror create shop db --peer b --every 1d");
    ask(&b, "mirror follow shop --peer a --rate 1MiB --no-wait");
    // At this rate, the cursor was saved at least once.
    await_mirror(&b, |it| it["round"]["done_bytes"].as_u64() >= Some(18 << 20));
    link.cut();
    says(&b, 6, "mirror promote shop --force --yes", "no complete point");
    says(&b, 6, "mirror test shop", "no complete point");
    await_mirror(&b, |it| it["failure"].is_object());
    db.write(0, BLOCK);
    db.write(47 * MIB, BLOCK);
    ask(&b, "mirror set shop --rate 0");

    let before = link.bytes();
    link.heal();
    await_mirror(&b, |it| it["last_point"].is_object());
    let resumed = link.bytes() - before;
    assert!(resumed < db.bytes.len() as u64, "{resumed} bytes");
    assert_point(&b, &point);
    sync_and_compare(&b, &db);
}
