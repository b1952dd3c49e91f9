//! Stores as a whole: bad input, keys, and attacks.

use super::*;

#[test]
fn init_refuses_a_non_empty_location_and_writes_nothing() {
    let site = Site::small();
    let init = || finish(Store::init(site.memory.clone(), SeededHost::new(2), &kek(), "backup"));
    site.reset_counts();
    fails(init(), ErrorKind::Exists, &["a backup store already exists"]);
    site.memory.bucket().objects.clear();
    site.set("keys/holiday.jpg", Some(Vec::new()));
    fails(init(), ErrorKind::Exists, &["keys/holiday.jpg"]);
    assert_eq!(site.requests("put", ""), 0);
}

/// longhorn#9530
#[test]
fn empty_response_is_not_taken_for_empty_store() {
    let mut site = Site::small();
    let other = OpenOptions {
        id: Some(Uuid::default()),
        as_of_unix_ms: None,
    };
    fails(
        site.open(&kek(), other),
        ErrorKind::StoreMissing,
        &[&site.store.id().to_string()],
    );
    let catalog = site.catalog();
    let request = BackupRequest {
        full: true,
        ..site.request()
    };
    site.memory.bucket().objects.clear();
    for result in [
        site.open(&kek(), OpenOptions::default()).map(drop),
        site.run(&request).map(drop),
        finish(site.store.catalogs()).map(drop),
        finish(site.store.sweep(site.series, GRACE)).map(drop),
        finish(site.store.verify(&catalog, None, &Progress::default())).map(drop),
    ] {
        fails(result, ErrorKind::StoreMissing, &["store-missing", "URL", "mounted"]);
    }
    assert!(site.objects("").is_empty());
}

#[test]
fn stale_store_log_refuses_incremental_backup_and_sweep_but_allows_full_backup() {
    let mut site = Site::small();
    site.backup();
    site.objects("/log/0000000002")
        .iter()
        .for_each(|name| site.set(name, None));
    let request = site.request();
    let words = ["store-behind", "--as-of", "--full"];
    fails(site.run(&request), ErrorKind::StoreBehind, &words);
    fails(
        finish(site.store.sweep(site.series, Duration::ZERO)),
        ErrorKind::StoreBehind,
        &words,
    );
    assert_eq!(
        site.run(&BackupRequest { full: true, ..request })
            .unwrap()
            .catalog
            .run
            .number,
        3
    );
    assert_eq!(site.requests("put", ".pack"), 4);
    assert_eq!(site.listed(), ["b1", "b3"]);
}

#[test]
fn newer_store_format_is_reported() {
    let site = Site::small();
    let catalog = site.objects(".catalog").remove(0);
    site.flip(&catalog, site.bytes(&catalog).len() - 11);
    fails(
        finish(site.store.sweep(site.series, GRACE)),
        ErrorKind::UnsupportedFormat,
        &["format version 259"],
    );
    site.set("cairn-store", Some(br#"{"format": 99}"#.to_vec()));
    fails(
        site.open(&kek(), OpenOptions::default()),
        ErrorKind::UnsupportedFormat,
        &["format version 99"],
    );
}

#[test]
fn store_older_than_the_oldest_supported_format_is_refused_and_not_repaired() {
    let site = Site::small();
    let marker = format!(r#"{{"format":1,"id":"{}"}}"#, site.store.id());
    site.set("cairn-store", Some(marker.into_bytes()));
    fails(
        site.open(&kek(), OpenOptions::default()),
        ErrorKind::UnsupportedFormat,
        &["before the first release"],
    );
    let written = finish(Store::repair(
        site.memory.clone(),
        site.store.host.clone(),
        &kek(),
        None,
    ));
    assert_eq!(written, Ok(Vec::new()));
}

/// velero#7525
#[test]
fn only_a_rekey_changes_the_kek() {
    let mut site = Site::small();
    let new = Kek([2; 32].into());
    let options = OpenOptions::default();
    fails(site.open(&new, options), ErrorKind::WrongKek, &["`backup`"]);
    assert_eq!(finish(site.store.rekey(&new, "next-year")).unwrap(), ["backup"]);
    fails(site.open(&kek(), options), ErrorKind::WrongKek, &["`next-year`"]);
    site.store = site.open(&new, options).unwrap();
    site.restore_all();
    site.objects("keys/").iter().for_each(|name| site.set(name, None));
    fails(site.open(&new, options), ErrorKind::Damaged, &["keys/"]);
    assert!(site.objects("keys/").is_empty());
}

#[test]
fn concurrent_rekeys_leave_a_valid_key() {
    for lead in 0..8 {
        let site = Site::new(1);
        let kek = kek();
        let mut one = Box::pin(site.store.rekey(&kek, "one"));
        assert!((0..lead).all(|_| step(one.as_mut()).is_pending()));
        let (one, other) = finish(futures_util::future::join(one, site.store.rekey(&kek, "other")));
        one.or(other).unwrap();
        site.open(&kek, OpenOptions::default()).unwrap();
    }
}

/// longhorn#3505, longhorn#13234
#[test]
fn store_contains_no_plaintext_and_records_whether_the_volume_was_encrypted() {
    let mut site = Site::new(1);
    site.volume.write([0], Volume::RANDOM);
    let mut request = site.request();
    (request.volume.encrypted, request.owner.name) = (true, "payroll".to_string());
    request.volume.settings = b"kek=payroll".to_vec();
    assert!(site.run(&request).unwrap().backup.encrypted);
    assert_eq!(*site.reader("b1", false).volume(), request.volume);
    let all = Vec::from_iter(
        site.objects("")
            .iter()
            .flat_map(|name| [name.clone().into_bytes(), site.bytes(name)].concat()),
    );
    for secret in [b"payroll".to_vec(), site.volume.bytes(0..7)] {
        assert!(all.windows(7).all(|bytes| *bytes != secret[..]));
    }
}

/// kopia#2179
#[test]
fn locked_objects_restore_volume_after_everything_is_overwritten_and_deleted() {
    let mut site = Site::small();
    site.volume.write([0], 2);
    site.backup();
    site.delete("b1");
    assert_eq!(finish(site.store.extend_lock(site.series, 40 * DAY_MS)), Ok(11));
    let Bucket { mut objects, locks, .. } = site.memory.bucket().clone();
    objects.retain(|name, _| locks.get(name) == Some(&(40 * DAY_MS)));
    site.memory.bucket().oldest = Some(objects);
    site.wait_days(2);
    site.delete("b2");
    for name in site.objects("") {
        site.set(&name, Some(b"pay".to_vec()));
        site.set(&name, None);
    }
    site.go_back_to(DAY_MS);
    assert_eq!(finish(site.store.series()).unwrap(), [site.series.id]);
    site.restore("b2").unwrap();
}
