//! What the sweep deletes, and what it must not.

use super::*;

#[test]
fn any_backup_can_be_deleted_and_deleting_last_frees_all_data() {
    let mut site = Site::small();
    for number in 2..=15 {
        site.volume.write([number % 3 * CHUNK, number], number);
        site.backup();
    }
    let foreign = format!("{}.tmp", site.objects(".pack")[0]);
    site.set(&foreign, Some(Vec::new()));
    for number in 0..15 {
        site.delete(&format!("b{}", number * 7 % 15 + 1));
        assert!(site.sweep(Duration::ZERO).deleted_bytes > 0);
        site.restore_all();
    }
    assert_eq!(site.objects("/data/"), [foreign]);
    assert_eq!((site.objects("/log/").len(), site.objects("probes/").len()), (2, 0));
}

/// longhorn#612, benji#119
#[test]
fn sweep_paused_at_each_step_is_safe_while_backup_rewrites_same_data() {
    for steps in 0.. {
        let mut site = Site::small();
        site.delete("b1");
        let store = site.store.clone();
        let mut sweep = Box::pin(store.sweep(site.series, Duration::ZERO));
        if (0..steps).any(|_| step(sweep.as_mut()).is_ready()) {
            assert!(steps > 10);
            return;
        }
        site.backup();
        finish(sweep).unwrap();
        site.restore("b2").unwrap();
    }
}

#[test]
fn superseded_deletion_frees_no_data_that_a_newer_backup_needs() {
    let mut site = Site::small();
    let request = site.request();
    let names = ["b1".to_string()];
    let mut deletion = Box::pin(site.store.delete(site.series, &names));
    let mut backup = site.job(&request);
    site.freeze(&mut deletion, 1);
    site.freeze(&mut backup, 1);
    fails(finish(deletion), ErrorKind::Superseded, &[]);
    assert_eq!(site.sweep(Duration::ZERO).deleted_objects, 0);
    finish(backup).unwrap();
    site.restore_all();
}

/// longhorn#1435
#[test]
fn crash_leftovers_are_swept_without_another_backup() {
    let mut site = Site::small();
    let before = site.objects("/data/");
    site.write_all(2);
    let request = site.request();
    site.freeze(&mut site.job(&request), 1);
    assert!(site.sweep(GRACE).skipped.is_some());
    for _ in 0..2 {
        site.wait_days(3);
        site.sweep(GRACE);
    }
    assert_eq!(site.objects("/data/"), before);
}

#[test]
fn a_sweep_that_cannot_read_a_manifest_or_a_map_deletes_nothing() {
    for kind in ["manifest", ".map"] {
        let mut site = Site::small();
        site.write_all(2);
        site.backup();
        site.delete("b1");
        let name = site.objects(kind).pop().unwrap();
        site.set(&name, None);
        let swept = site.sweep(Duration::ZERO);
        assert!(swept.skipped.unwrap().contains(&name));
        assert_eq!((swept.deleted_objects, &swept.damage[0].object), (0, &name));
    }
}

/// longhorn#5500, restic#22057
#[test]
fn an_old_backup_stays_for_the_grace_period_after_its_deletion() {
    let mut site = Site::small();
    let present = site.store.clone();
    site.wait_days(100);
    site.delete("b1");
    site.wait_days(2);
    assert_eq!(site.sweep(GRACE).deleted_objects, 0);
    site.go_back_to(99 * DAY_MS);
    site.restore("b1").unwrap();
    fails(
        finish(site.store.sweep(site.series, GRACE)),
        ErrorKind::Usage,
        &["--as-of"],
    );
    site.store = present;
    site.wait_days(1);
    assert_eq!(site.sweep(GRACE).kept_bytes, 0);
}

#[test]
fn sweep_spares_the_backups_of_lost_catalogs_until_they_are_given_up() {
    let mut site = Site::small();
    site.write_all(2);
    let lost = site.backup().backup;
    let content = site.volume.clone();
    site.objects("/log/").iter().for_each(|name| site.set(name, None));
    let request = site.request();
    site.run(&BackupRequest { full: true, ..request }).unwrap();
    // The first backup after the loss becomes garbage, which the sweep still deletes.
    let request = site.request();
    site.run(&BackupRequest { full: true, ..request }).unwrap();
    site.delete("b3");
    site.wait_days(10);
    let swept = site.sweep(GRACE);
    assert!(swept.deleted_bytes > 0 && swept.lost_backups_of.is_some());
    let is_readable = || content.check(&site.store, site.series.id, &lost, false).is_ok();
    assert!(is_readable());

    assert_eq!(finish(site.store.give_up_lost(site.series)), Ok(true));
    assert_eq!(site.sweep(GRACE).lost_backups_of, None);
    assert!(is_readable(), "the grace period applies");
    site.wait_days(10);
    assert_eq!(site.sweep(GRACE).kept_bytes, site.verify().read_bytes);
    assert!(!is_readable() && site.objects(".lost").is_empty() && site.objects(".released").is_empty());
    site.restore_all();
}
