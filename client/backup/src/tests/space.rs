//! A full store, and the ways out of it. restic#1153, borg#239

use super::*;

impl Site {
    fn stored_bytes(&self) -> u64 {
        let size = finish(self.store.measure(self.series.id, SeriesSize::default(), None));
        size.unwrap().stored_bytes
    }

    /// Limits the store to its present size plus `free_bytes`.
    fn leave_free(&self, free_bytes: u64) {
        let mut bucket = self.memory.bucket();
        bucket.capacity_bytes = Some(bucket.stored_bytes() + free_bytes);
    }

    fn abandon(&self, drop_unfinished: bool) -> u64 {
        finish(self.store.abandon_runs(self.series, drop_unfinished)).unwrap()
    }
}

#[test]
fn a_backup_that_does_not_fit_removes_what_it_has_written() {
    let mut site = Site::small();
    let before = site.objects("/data/");
    site.leave_free(site.stored_bytes() / 2);
    site.write_all(2);
    let request = site.request();
    fails(site.run(&request), ErrorKind::StoreFull, &[]);
    assert!(site.requests("delete", ".pack") > 0);
    assert_eq!(site.objects("/data/"), before);
    site.restore_all();
}

#[test]
fn full_store_lets_deletions_but_not_backups_use_the_reserved_space() {
    let mut site = Site::small();
    finish(site.store.fill_reserve()).unwrap();
    site.leave_free(0);
    site.write_all(2);
    let request = site.request();
    fails(site.run(&request), ErrorKind::StoreFull, &[]);
    assert_eq!(site.objects("reserve/").len(), RESERVE_OBJECTS);
    site.delete("b1");
    assert_eq!(site.objects("reserve/").len(), RESERVE_OBJECTS - 2);
    assert_eq!(site.sweep(Duration::ZERO).kept_bytes, 0);
}

#[test]
fn a_sweep_without_a_grace_period_writes_nothing() {
    let site = Site::small();
    site.delete("b1");
    site.memory.bucket().capacity_bytes = Some(0);
    assert_eq!(site.sweep(GRACE).deleted_objects, 0);
    assert_eq!(site.sweep(Duration::ZERO).kept_bytes, 0);
}

#[test]
fn abandoning_a_run_deletes_its_garbage_and_drops_its_checkpoint_only_on_request() {
    let mut site = Site::small();
    let before = site.stored_bytes();
    site.write_all(2);
    let request = site.request();
    site.interrupt(&request, 1);
    let swept = site.sweep(GRACE);
    assert!(swept.open_run_age.is_some() && swept.unfinished_age.is_some());
    site.set(&site.objects("manifest").pop().unwrap(), None);
    let with_garbage = site.stored_bytes();
    let deleted = site.abandon(false);
    assert!(deleted > 0);
    assert_eq!(site.stored_bytes(), with_garbage - deleted);
    assert!(site.sweep(Duration::ZERO).kept_bytes > before);
    site.abandon(true);
    assert_eq!(site.sweep(Duration::ZERO).kept_bytes, before);
    site.backup();
    site.restore_all();
}

#[test]
fn a_backup_whose_catalog_is_lost_keeps_its_grace_period() {
    let mut site = Site::small();
    site.write_all(2);
    site.backup();
    site.set(&site.objects(".catalog").pop().unwrap(), None);
    site.series.confirmed = None;
    assert_eq!(site.abandon(true), 0);
    assert_eq!(site.sweep(GRACE).deleted_objects, 0);
}

#[test]
fn abandoned_first_backup_is_deleted_only_if_it_has_no_manifest() {
    let mut site = Site::new(8);
    site.volume.write([0, 1], 1);
    let request = site.request();
    site.freeze(&mut site.job(&request), 1);
    assert_eq!(site.abandon(true), 0);
    site.set(&site.objects("manifest")[0], None);
    assert!(site.sweep(GRACE).open_run_age.is_some());
    assert!(site.abandon(true) > 0);
    assert_eq!(site.stored_bytes(), 0);
    site.backup();
    site.restore_all();
}

#[test]
fn backup_paused_at_each_step_is_safe_while_its_run_is_abandoned() {
    for steps in 0.. {
        let mut site = Site::small();
        site.write_all(2);
        let request = site.request();
        let mut sleeper = site.job(&request);
        if (0..steps).any(|_| step(sleeper.as_mut()).is_ready()) {
            assert!(steps > 20);
            return;
        }
        site.abandon(true);
        match finish(sleeper) {
            Ok(_) => assert_eq!(site.listed(), ["b1", "b2"]),
            failed => fails(failed, ErrorKind::Superseded, &[]),
        }
        site.restore_all();
    }
}

#[test]
fn incremental_size_measurement_matches_the_stored_bytes() {
    let mut site = Site::small();
    let mut size = SeriesSize::default();
    for content in 2..5 {
        site.write_all(content);
        let request = site.request();
        site.freeze(&mut site.job(&request), 1);
        size = finish(site.store.measure(site.series.id, size, None)).unwrap();
        assert_eq!(size.stored_bytes, site.stored_bytes());
        let run = site.backup().catalog.run;
        size = finish(site.store.measure(site.series.id, size, Some(run))).unwrap();
        assert_eq!([size.stored_bytes, size.settled_bytes], [site.stored_bytes(); 2]);
    }
}
