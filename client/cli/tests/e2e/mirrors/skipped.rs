//! One volume that can't be copied does not stop the others (MR18 to MR20), and the ways out of a mirror work.

use super::{BLOCK, assert_point, at, filled, member, show, sites, snapshot_names, start_mirror, sync_and_compare};
use crate::recover::ask;
use crate::support::cluster::{ends, json, says};
use crate::support::model::MIB;

#[test]
fn volume_that_the_follower_refuses_is_reported_at_both_sites_and_by_a_failover() {
    let (a, b, _link) = sites(1);
    let [mut db, mut log] = ["db", "log"].map(|name| filled(&a, name, MIB));
    start_mirror(&a, &b, "db log");
    ask(&a, "volume create vault 1M --encrypt");
    ask(&a, "mirror add shop vault");
    db.write(0, BLOCK);
    says(&b, 2, "mirror sync shop", "--kek");
    assert_point(&b, &db);
    for site in [&a, &b] {
        says(site, 0, "mirror show shop", "incomplete");
        let problems = json(site, &["status"])["problems"].to_string();
        assert!(problems.contains("rounds skip `vault`"), "{problems}");
    }
    says(&b, 6, "mirror promote shop", "lacks volume `vault`");

    // The round finds out only at its first write that no mover has this key.
    ask(&b, "mirror set shop --kek second");
    db.write(BLOCK, BLOCK);
    says(&b, 6, "mirror sync shop", "but skipped");
    assert_point(&b, &db);
    ask(&b, "key create keys/second.kek");
    sync_and_compare(&b, &db);
    assert_eq!([&a, &b].map(|site| show(site)["skipped"].to_string()), ["[]", "[]"]);

    let complete = [&db, &log].map(|disk| at(&b, disk));
    ask(&b, "mirror set shop --max-size 3M");
    ask(&a, "volume resize log 2M");
    db.write(0, BLOCK);
    log.write(0, BLOCK);
    says(&b, 6, "mirror sync shop", "--max-size");
    assert_eq!(snapshot_names(&a, "log").len(), 2, "the common point of `log` stays");
    assert_eq!(member(&b, "log")["retired"], false);
    let text = ends(&b, 0, "mirror promote shop --force --yes");
    assert!(text.contains("LACKS `log`"), "{text}");
    at(&b, &db).assert_is("db");
    let hint = text
        .lines()
        .find_map(|line| line.trim().strip_prefix("cairn "))
        .unwrap();
    ends(&b, 0, &format!("{hint} --yes"));
    complete.iter().for_each(|disk| disk.assert_is(&disk.name));
}

#[test]
fn copy_does_not_join_and_members_can_leave_and_return() {
    let (a, b, _link) = sites(1);
    let [mut db, log] = ["db", "log"].map(|name| filled(&a, name, MIB));
    ask(&a, "volume set db --label tier=gold --label team=shop");
    start_mirror(&a, &b, "log --label tier=gold");
    says(&a, 0, "volume copy db copy", "would join mirror `shop`");
    assert_eq!(ask(&a, "volume show copy")["labels"].to_string(), r#"{"team":"shop"}"#);

    ask(&a, "snapshot create db@mine");
    says(&a, 0, "snapshot delete --all db --yes", "keeping db@mirror-");
    assert_eq!(snapshot_names(&a, "db").len(), 1);

    ask(&a, "mirror remove shop log");
    ask(&b, "mirror sync shop");
    ask(&b, "mirror remove shop log");
    ask(&a, "mirror add shop log");
    db.write(0, BLOCK);
    says(&b, 4, "mirror sync shop", "rename or delete it");
    assert_point(&b, &db);
    ask(&b, "volume rename log log-old");
    sync_and_compare(&b, &log);

    ask(&a, "volume set db --remove-label tier");
    says(&a, 0, "mirror remove shop db log", "The mirror is empty");
    ask(&b, "mirror sync shop");
    ask(&b, "mirror remove shop db log");
    at(&b, &db).assert_is("db");
}
