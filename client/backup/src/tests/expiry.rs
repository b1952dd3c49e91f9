//! Backups that expire without a new one.

use cairn_calendar::TimeRules;
use cairn_proto::ids::VolumeId;

use super::{DAY_MS, Site, fails, finish};
use crate::limits::GRACE;
use crate::{ErrorKind, Expiry, Owner, Progress, Retention};

impl Site {
    /// Makes a scheduled backup that is stamped with `day`, and drops none.
    fn back_up_on(&mut self, day: u64) {
        let mut request = self.scheduled(9);
        request.label.taken_unix_ms = day * DAY_MS;
        self.run(&request).unwrap();
    }

    fn expire(&self, owner: &Owner, expiry: &Expiry) -> Vec<String> {
        let expired = finish(self.store.expire(self.series, owner, "nightly", expiry, None)).unwrap();
        expired.map_or(Vec::new(), |(_, dropped)| dropped)
    }
}

fn older_than_a_week(today: u64) -> Expiry {
    Expiry::Outdated(Retention {
        keep: 1,
        rules: TimeRules {
            within_ms: Some(7 * DAY_MS),
            every_ms: DAY_MS,
            now_ms: Some(today * DAY_MS),
            ..TimeRules::default()
        },
        ..Retention::default()
    })
}

#[test]
fn age_never_deletes_the_newest_good_backup() {
    let mut site = Site::small();
    site.back_up_on(1);
    site.back_up_on(2);
    site.write_all(2);
    site.volume.unreadable.insert(0);
    site.back_up_on(3);
    site.back_up_on(4);
    let before = site.catalog();
    assert!(site.expire(&before.owner, &older_than_a_week(7)).is_empty());
    assert_eq!(site.catalog(), before, "a job that drops nothing writes nothing");
    assert_eq!(site.expire(&before.owner, &older_than_a_week(1000)), ["b2", "b4"]);
    assert_eq!(site.listed(), ["b1", "b3", "b5"]);
    site.restore("b3").unwrap();
}

#[test]
fn expiry_keeps_the_latest_backup_even_if_the_clock_went_backwards() {
    let mut site = Site::small();
    site.back_up_on(5);
    site.back_up_on(3);
    assert!(site.expire(&site.catalog().owner, &older_than_a_week(1000)).is_empty());
}

#[test]
fn the_backups_of_a_deleted_volume_expire_unless_they_are_manual_or_taken_over() {
    let mut site = Site::small();
    site.back_up_on(1);
    site.backup();
    site.back_up_on(2);
    let deleted = site.catalog().owner;
    let successor = Owner {
        volume: VolumeId(deleted.volume.0 + 1),
        ..deleted.clone()
    };
    finish(site.store.take_over(site.series, &successor, None)).unwrap();
    assert!(site.expire(&deleted, &Expiry::All).is_empty());
    assert_eq!(site.expire(&successor, &Expiry::All), ["b2", "b4"]);
    assert_eq!(site.listed(), ["b1", "b3"]);
    site.restore_all();
}

const YEAR_MS: u64 = 365 * DAY_MS;

#[test]
fn a_backup_from_a_clock_that_was_ahead_is_ordered_by_when_it_was_made() {
    let mut site = Site::small();
    for day in [1, 366, 3, 4] {
        let mut request = site.scheduled(2);
        request.label.taken_unix_ms = day * DAY_MS;
        site.run(&request).unwrap();
        assert_eq!(site.catalog().find("latest").unwrap().label.name, request.label.name);
    }
    // Nobody knows which clock was wrong, so `b3` stays too, but takes the place of no other.
    assert_eq!(site.listed(), ["b1", "b3", "b4", "b5"]);
}

#[test]
fn deletion_of_a_series_includes_a_backup_from_a_clock_that_was_ahead() {
    let mut site = Site::small();
    for day in [366, 3, 9] {
        site.back_up_on(day);
    }
    finish(site.store.delete_until(site.series, 5 * DAY_MS)).unwrap();
    assert_eq!(site.listed(), ["b4"]);
}

#[test]
fn nothing_expires_by_a_clock_that_is_ahead_of_the_store() {
    let mut site = Site::small();
    site.memory.bucket().now_unix_ms = 4 * DAY_MS;
    (1..=3).for_each(|day| site.back_up_on(day));
    let mut request = site.scheduled(1);
    request.label.taken_unix_ms = YEAR_MS;
    let Expiry::Outdated(retention) = older_than_a_week(365) else {
        unreachable!()
    };
    request.retention = Some(retention);
    let done = site.run(&request).unwrap();
    assert!(done.dropped.is_empty() && done.warnings[0].contains("ahead of the store"));

    let owner = site.catalog().owner;
    let expire = |expiry| {
        finish(
            site.store
                .expire(site.series, &owner, "nightly", &expiry, Some(YEAR_MS)),
        )
    };
    for expiry in [older_than_a_week(365), Expiry::All] {
        fails(expire(expiry), ErrorKind::Refused, &["ahead of the store"]);
    }
    assert_eq!((site.listed().len(), site.sweep(GRACE).skipped), (5, None));
    site.memory.bucket().now_unix_ms = YEAR_MS;
    assert_eq!(expire(older_than_a_week(365)).unwrap().unwrap().1, ["b2", "b3"]);
}

#[test]
fn a_running_backup_applies_the_retention_that_holds_when_it_is_complete() {
    let mut site = Site::small();
    (1..=2).for_each(|day| site.back_up_on(day));
    site.write_all(2);
    let request = site.scheduled(1);
    site.reset_counts();
    let corrected = || {
        let keep = if site.requests("put", ".pack") == 0 { 1 } else { 30 };
        Some(Retention {
            keep,
            ..Retention::default()
        })
    };
    let done = finish(
        site.store
            .backup_with(&request, &site.volume, &Progress::default(), &corrected),
    );
    assert_eq!(done.unwrap().dropped, [""; 0]);
}
