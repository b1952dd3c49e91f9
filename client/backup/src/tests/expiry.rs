//! Backups that expire without a new one.

use cairn_calendar::TimeRules;
use cairn_proto::ids::VolumeId;

use super::{DAY_MS, Site, finish};
use crate::{Expiry, Owner, Retention};

impl Site {
    /// Makes a scheduled backup that is stamped with `day`, and drops none.
    fn back_up_on(&mut self, day: u64) {
        let mut request = self.scheduled(9);
        request.label.taken_unix_ms = day * DAY_MS;
        self.run(&request).unwrap();
    }

    fn expire(&self, owner: &Owner, expiry: &Expiry) -> Vec<String> {
        let expired = finish(self.store.expire(self.series, owner, "nightly", expiry)).unwrap();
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
